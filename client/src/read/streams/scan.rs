//! Scans read every position of a part of the log, and select the entries of one stream.

use milonga_wire::{Backpointers, Position, Span};

use super::pick::Picker;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::tombstones::KnownTrim;

/// One round reads spans up to this length.
pub(super) const SCAN_POSITIONS: u64 = 4_096;

/// A scan for one stream. Dropping a pending call loses nothing.
pub(super) struct StreamScan {
    log: Log,
    rest: Span,
    /// The last positions of the stream at the end of the span, if known.
    last: Option<Backpointers>,
    trim: KnownTrim,
    picker: Picker,
}

impl StreamScan {
    pub(super) fn new(log: &Log, trim: KnownTrim, span: Span, last: Option<Backpointers>) -> Self {
        Self {
            log: log.clone(),
            rest: span,
            last,
            trim,
            picker: Picker::new(trim.stream),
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
}
