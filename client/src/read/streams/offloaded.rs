//! Reads the part of one stream that only the archive has.

use milonga_wire::{Backpointers, Position, Span, StreamId};

use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::archive::read_page;
use crate::read::entry::{Entry, EntryKind};

/// A reader of offloaded records. Dropping a pending call loses nothing.
pub(super) struct OffloadedReader {
    stream: StreamId,
    /// The unread positions below the offload point.
    pub(super) rest: Span,
    /// The start of trimmed positions that it has passed, until it knows if they had a record (C9).
    passed: Option<Position>,
}

impl OffloadedReader {
    /// A reader of `span` as far as the offload point; `None` if none of it is offloaded. Call it
    /// after the units have called the start of `span` trimmed (TIER-3).
    pub(super) async fn open(
        log: &Log,
        stream: StreamId,
        span: Span,
    ) -> Result<Option<Self>, Unavailable> {
        if log.tier().is_none() {
            return Ok(None);
        }

        let rest = log.offloaded(stream).await?.intersect(span);
        Ok((!rest.is_empty()).then(|| Self {
            stream,
            rest,
            passed: (span.start < rest.start).then_some(span.start),
        }))
    }

    /// Reads one page, and returns its entries, perhaps none.
    pub(super) async fn next(&mut self, log: &Log) -> Result<Vec<Entry>, Unavailable> {
        let page = read_page(log, Some(self.stream), vec![self.rest]).await?;

        // A trim has overtaken this reader.
        if page.offloaded.start > self.rest.start || page.offloaded.end < self.rest.end {
            self.passed.get_or_insert(self.rest.start);
        }
        self.rest.start = page.next.min(self.rest.end);

        let mut entries = page.records;
        entries.extend(page.lost.map(|lost| Entry {
            position: lost.start,
            kind: EntryKind::Unknown,
        }));
        if (!entries.is_empty() || self.rest.is_empty())
            && let Some(position) = self.passed.take()
            && !entries
                .first()
                .is_some_and(|it| self.is_first_from(it, position))
        {
            let kind = EntryKind::Trimmed;
            entries.insert(0, Entry { position, kind });
        }
        Ok(entries)
    }

    /// True if the backpointers of `entry` prove that no record from `position` on precedes it.
    fn is_first_from(&self, entry: &Entry, position: Position) -> bool {
        let before = entry.link_to(self.stream).map(|it| &it.backpointers);
        matches!(before, Some(Backpointers::Known(named)) if named.iter().all(|it| *it < position))
    }
}
