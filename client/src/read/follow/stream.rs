//! The source of a follower of one stream: a subscription, and a reader of its moves.

use std::collections::{BTreeMap, VecDeque};

use milonga_wire::{Position, Span, StreamId, Term};

use crate::cluster::options::Options;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::end::End;
use crate::read::entry::{Entry, EntryKind};
use crate::read::streams::MergedReader;
use crate::read::subscription::Subscription;

/// Positions of other streams after which the follower moves past them. Its cursor would otherwise
/// hold back trims; with few, saving that cursor would be a reason to move again.
const SKIPPED_MIN: u64 = 1_000;

pub(super) struct FollowedStream {
    log: Log,
    stream: StreamId,
    subscription: Subscription,
    reading: Option<(MergedReader, End)>,
    /// The end of the last complete read. A later term may issue lower positions again (7.4).
    read_to: (Term, Position),
    /// The end at the last attempt to move past other streams.
    skipped_at: Position,
}

impl FollowedStream {
    pub(super) fn new(log: &Log, stream: StreamId) -> Self {
        let log = log.with_options(Options {
            resolve_holes: true,
            ..log.options().clone()
        });
        let subscription = log.subscribe();
        subscription.add(stream);
        Self {
            log,
            stream,
            subscription,
            reading: None,
            read_to: (Term::GENESIS, Position::FIRST),
            skipped_at: Position::FIRST,
        }
    }

    /// The next entries from `next` on; none at an end that is confirmed after this call. May move
    /// `next` past positions of other streams.
    pub(super) async fn read(
        &mut self,
        next: &mut Position,
    ) -> Result<VecDeque<Entry>, Unavailable> {
        let mut is_confirmed = false;
        loop {
            let Some((reader, end)) = &mut self.reading else {
                let end = self.subscription.end().await?;
                self.begin(*next, end);
                is_confirmed = true;
                continue;
            };

            if let Some(found) = reader.next().await? {
                let entries: VecDeque<_> = found.into_iter().map(|it| it.entry).collect();
                let is_later = |it: &Entry| matches!(it.kind, EntryKind::Data { term, .. } | EntryKind::Withheld { term, .. } if term > end.term);
                if !entries.iter().any(is_later) {
                    return Ok(entries);
                }
                // That term may have given the stream lower positions, which were not listed.
                self.reading = None;
                continue;
            }

            self.read_to = (end.term, end.counter);
            self.reading = None;
            if is_confirmed {
                self.skip_others(next).await?;
                return Ok(VecDeque::new());
            }
        }
    }

    /// Waits until the stream has moved, or the log has left `next` far behind.
    pub(super) async fn wait(&mut self, next: Position) -> Result<(), Unavailable> {
        while self.reading.is_none() {
            let end = self.subscription.moved_or_idle().await?;
            let is_new = (end.term, end.counter) > self.read_to;
            if is_new && (!end.streams.is_empty() || self.is_skip_due(next, end.counter)) {
                self.begin(next, end);
            }
        }
        Ok(())
    }

    fn begin(&mut self, next: Position, end: End) {
        let (term, read_to) = self.read_to;
        let from = if term == end.term {
            next.max(read_to)
        } else {
            next
        };
        self.subscription.release_below(end.term, from);
        let starts = BTreeMap::from([(self.stream, from)]);
        let span = Span::new(from, end.counter);
        self.reading = Some((self.subscription.reader(&starts, span, end.term), end));
    }

    fn is_skip_due(&self, next: Position, end: Position) -> bool {
        end.since(next.max(self.skipped_at)) >= SKIPPED_MIN
    }

    /// Moves `next` as far as the stream was read, but only past positions that were written in the
    /// same term or before, since those are never issued again.
    async fn skip_others(&mut self, next: &mut Position) -> Result<(), Unavailable> {
        let (term, end) = self.read_to;
        if self.is_skip_due(*next, end) {
            let watermark = self.log.watermark().await?;
            if !self.log.is_newer_than(term) {
                *next = watermark.min(end).max(*next);
            }
            self.skipped_at = end;
        }
        Ok(())
    }
}
