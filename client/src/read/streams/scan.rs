//! Scans read every position of a part of the log, and select the entries of one stream.

use bytes::Bytes;
use milonga_wire::{Backpointers, Position, Span};

use super::pick::Picker;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::tombstones::KnownTrim;

/// Spans up to this length are scanned: one round reads them.
pub(super) const SCAN_POSITIONS: u64 = 4_096;

/// Mean entry size above which the indexes are used, so that entries of other streams are not
/// transferred.
const LARGE_BYTES: u64 = 4 << 10;

/// True if the entries of a round are large.
pub(super) fn are_large(entries: &[Entry]) -> bool {
    mean_bytes(entries) > LARGE_BYTES
}

/// Mean size of the payloads; an entry without one counts as 0.
pub(super) fn mean_bytes(entries: &[Entry]) -> u64 {
    let sizes = entries.iter().filter_map(Entry::payload).map(Bytes::len);
    (sizes.sum::<usize>() / entries.len().max(1)) as u64
}

/// A scan for one stream. Dropping a pending call loses nothing.
pub(super) struct StreamScan {
    log: Log,
    rest: Span,
    /// The last positions of the stream at the end of the span, if known.
    last: Option<Backpointers>,
    trim: KnownTrim,
    picker: Picker,
    has_large_entries: bool,
}

impl StreamScan {
    pub(super) fn new(log: &Log, trim: KnownTrim, span: Span, last: Option<Backpointers>) -> Self {
        Self {
            log: log.clone(),
            rest: span,
            last,
            trim,
            picker: Picker::new(trim.stream),
            has_large_entries: false,
        }
    }

    /// Reads one round. Returns the stream's entries in it, perhaps none, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Entry>>, Unavailable> {
        if self.rest.is_empty() {
            let last = self.last.take().unwrap_or(Backpointers::Unknown);
            return Ok(self.picker.end(&last).map(|gap| vec![gap]));
        }
        let mut some = self.log.read_some(self.rest).await?;
        let is_deleted = some.len() as u64 >= SCAN_POSITIONS && some.iter().all(Entry::is_trimmed);
        self.trim.apply(&self.log, &mut some).await?;
        self.has_large_entries |= are_large(&some);
        // Without an entry, a later term has begun, and the rest was never written.
        let end = some
            .last()
            .map_or(self.rest.end, |entry| entry.position.next());
        let mut rest = Span::new(end, self.rest.end);
        if is_deleted {
            rest.start = self.trim.skip(&self.log, rest).await?;
        }
        // Billions of trimmed positions may follow. For the picker, two stand for all between them.
        let kept = self.trim.to.min(rest.end);
        if kept > end {
            let trimmed = |position| Entry {
                position,
                kind: EntryKind::Trimmed,
            };
            some.extend([end, Position(kept.0 - 1)].map(trimmed));
        }
        self.rest.start = rest.start.max(kept);
        Ok(Some(self.picker.pick(some)))
    }

    /// True at the end if only the last positions of the stream tell whether trimmed ones were part
    /// of it, and they are not known.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.rest.is_empty() && self.last.is_none() && self.picker.doubted().is_some()
    }

    pub(super) fn set_last(&mut self, last: Backpointers) {
        self.last = Some(last);
    }

    /// The start of the rest, if there are large entries. Trimmed positions that may have belonged
    /// to the stream are part of it: no entry was returned after them (C9).
    pub(super) fn rest_of_large(&self) -> Option<Position> {
        let is_left = self.has_large_entries && !self.rest.is_empty();
        is_left.then(|| self.picker.doubted().unwrap_or(self.rest.start))
    }
}
