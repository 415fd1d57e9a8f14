//! Reads positions in either direction, within limits.

use std::collections::VecDeque;

use milonga_client::{Entry, EntryKind, Log};
use milonga_wire::{Position, Span};

use crate::api::error::Answer;
use crate::paging::SCAN_BYTES_MAX;

/// Positions after which a page reads no more.
const SCAN_POSITIONS_MAX: usize = 20_000;
/// Positions of the first read, and of the longest. Each has twice as many as the one before.
const WINDOWS: (u64, u64) = (64, 4_096);

pub(super) struct LogScan<'a> {
    log: &'a Log,
    is_forward: bool,
    /// The positions that were not returned yet.
    pub(super) left: Span,
    /// A position whose record may still come. Only a client that may not fill holes meets one.
    pub(super) lowest_hole: Option<Position>,
    /// A position of the first trimmed run that it has met.
    first_trimmed: Option<Position>,
    ready: VecDeque<Entry>,
    window: u64,
    positions: usize,
    bytes: usize,
}

impl<'a> LogScan<'a> {
    pub(super) fn new(log: &'a Log, left: Span, is_forward: bool) -> Self {
        Self {
            log,
            is_forward,
            left,
            lowest_hole: None,
            first_trimmed: None,
            ready: VecDeque::new(),
            window: WINDOWS.0,
            positions: 0,
            bytes: 0,
        }
    }

    /// The next entry that is not trimmed; `None` at the end, or at a limit.
    pub(super) async fn next(&mut self) -> Answer<Option<Entry>> {
        while !self.left.is_empty()
            && self.positions < SCAN_POSITIONS_MAX
            && self.bytes < SCAN_BYTES_MAX
        {
            let next = if self.is_forward {
                self.ready.pop_front()
            } else {
                self.ready.pop_back()
            };
            let Some(entry) = next else {
                self.fetch().await?;
                continue;
            };

            if entry.kind == EntryKind::Unwritten {
                self.lowest_hole = Some(entry.position);
            }
            if !self.is_forward {
                self.left.end = entry.position;
            } else if self.lowest_hole.is_some() {
                break;
            } else {
                self.left.start = entry.position.next();
            }

            self.positions += 1;
            self.charge(entry.payload().map_or(0, bytes::Bytes::len));
            if !entry.is_trimmed() {
                return Ok(Some(entry));
            }
            self.first_trimmed.get_or_insert(entry.position);
        }
        Ok(None)
    }

    pub(super) fn has_passed_trimmed(&self) -> bool {
        self.first_trimmed
            .is_some_and(|it| it < self.left.start || it >= self.left.end)
    }

    /// Counts bytes that were read for this page.
    pub(super) fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Makes the next page begin with a position that was returned.
    pub(super) fn put_back(&mut self, position: Position) {
        if self.is_forward {
            self.left.start = position;
        } else {
            self.left.end = position.next();
        }
    }

    async fn fetch(&mut self) -> Answer<()> {
        let span = self.nearest(self.window);
        let entries = self.log.read_some(span).await?;
        let count = entries.len() as u64;
        if count == 0 {
            // A new term has given these positions up.
            self.left.end = span.start;
        } else if count < span.len() && !self.is_forward {
            // A read returns the lowest positions, as far as their bytes fit.
            self.window = count.min(span.len() - count);
        } else if count == span.len() && entries.iter().all(Entry::is_trimmed) {
            self.positions += entries.len();
            self.first_trimmed.get_or_insert(span.start);
            self.skip_trimmed(span).await?;
        } else {
            self.window = (2 * count).min(WINDOWS.1);
            self.ready = entries.into();
        }
        Ok(())
    }

    /// Passes trimmed positions, and most of those that adjoin them. They may be billions.
    async fn skip_trimmed(&mut self, mut span: Span) -> Answer<()> {
        if self.is_forward {
            self.left.start = self.log.skip_trimmed(self.left).await?.max(span.end);
            return Ok(());
        }
        loop {
            self.left.end = span.start;
            span = self.nearest(span.len().saturating_mul(2));
            if span.is_empty() || self.log.skip_trimmed(span).await? < span.end {
                return Ok(());
            }
        }
    }

    fn nearest(&self, count: u64) -> Span {
        let count = count.min(self.left.len());
        let start = if self.is_forward {
            self.left.start
        } else {
            Position(self.left.end.0 - count)
        };
        Span::new(start, start.plus(count))
    }
}
