//! Commands about trims of single streams: the unit's part of GC-1, GC-2, GC-6 and GC-10.
//!
//! A trim point may lie above the unit's end: other chains may be ahead, and so may the source of a
//! mirror. None of these commands is refused for its class of space.

use std::collections::BTreeSet;

use milonga_wire::limits::{SPANS_MAX, STREAM_TAILS_PAGE_MAX};
use milonga_wire::{
    Backpointers, Position, PositionHolder, Refusal, Span, StreamId, StreamTrim, Term, UnitReply,
    WriteKind,
};

use super::batch::{CommandBatch, PositionContent};
use super::write::{WriteBounds, check_room};
use crate::storage::{FreeSpace, StorageChange, StreamChange};

impl CommandBatch<'_> {
    /// Raises trim points, if none passes the watermark (GC-1).
    pub(super) fn trim_streams(
        &mut self,
        term: Term,
        trims: Vec<StreamTrim>,
        watermark: Position,
    ) -> Result<UnitReply, Refusal> {
        self.check_page(term, trims.len())?;
        if let Some(trim) = trims.iter().find(|trim| trim.to > watermark) {
            return Err(Refusal::AboveWatermark {
                asked: trim.to,
                limit: watermark,
            });
        }
        let without_tail = |trim| (trim, Backpointers::Known(vec![]));
        self.learn_trims(term, trims.into_iter().map(without_tail).collect())
    }

    /// Raises trim points to those of another unit, and adds its tails.
    pub(super) fn learn_trims(
        &mut self,
        term: Term,
        trims: Vec<(StreamTrim, Backpointers)>,
    ) -> Result<UnitReply, Refusal> {
        self.check_page(term, trims.len())?;
        for (trim, tail) in trims {
            self.note(StreamChange::Trim(trim, tail));
        }
        Ok(UnitReply::StreamsTrimmed)
    }

    /// Stores tombstones at the positions of `spans` that the unit lacks.
    pub(super) fn copy_tombstones(
        &mut self,
        term: Term,
        spans: &[Span],
    ) -> Result<UnitReply, Refusal> {
        let start = self.state.announced_in(term)?;
        Refusal::check_count("spans of tombstones", spans.len(), 0..=SPANS_MAX)?;
        // A mirror copies into its open segment.
        let bounds = WriteBounds::of(WriteKind::Follow, &self.state, start);
        spans
            .iter()
            .try_for_each(|span| bounds.check_window(*span))?;
        check_room(self, FreeSpace::Little)?;

        for mut rest in spans.iter().copied() {
            while !rest.is_empty() {
                let (content, run) = self.look(rest);
                match content {
                    PositionContent::Absent
                    | PositionContent::Unknown
                    | PositionContent::Damaged => {
                        self.take(run, PositionHolder::Collected);
                        self.note(StreamChange::Tombstones(run));
                    }
                    PositionContent::Data
                    | PositionContent::Junk(_)
                    | PositionContent::Collected
                    | PositionContent::Trimmed
                    | PositionContent::Waiting(_) => {}
                }
                rest.start = run.end;
            }
        }
        Ok(UnitReply::TombstonesCopied)
    }

    /// Returns the streams of which nothing is left but the named trim point, and drops that unless
    /// `check_only`.
    pub(super) fn forget_streams(
        &mut self,
        term: Term,
        mut trims: Vec<StreamTrim>,
        check_only: bool,
    ) -> Result<UnitReply, Refusal> {
        self.check_page(term, trims.len())?;
        let changing = self.changing_streams();
        trims.retain(|StreamTrim { stream, to }| {
            [*to, Position::FIRST].contains(&self.storage.stream_trim(*stream))
                && !self.storage.holds_stream(*stream)
                && !changing.contains(stream)
        });

        for trim in trims.iter().filter(|_| !check_only) {
            self.note(StreamChange::Forget(*trim));
        }
        Ok(UnitReply::StreamsForgotten(
            trims.iter().map(|trim| trim.stream).collect(),
        ))
    }

    /// Streams that get a record or a trim point in this batch, which the store does not show yet.
    fn changing_streams(&self) -> BTreeSet<StreamId> {
        let mut streams = BTreeSet::new();
        for change in &self.changes {
            if let StorageChange::Entry { head, .. } = change {
                streams.extend(head.streams.iter().map(|link| link.stream));
            } else if let StorageChange::Streams(StreamChange::Trim(trim, _)) = change {
                streams.insert(trim.stream);
            }
        }
        streams
    }

    fn check_page(&self, term: Term, streams: usize) -> Result<(), Refusal> {
        self.state.check_term(term)?;
        Refusal::check_count(
            "streams in a page",
            streams,
            0..=STREAM_TAILS_PAGE_MAX as usize,
        )
    }

    fn note(&mut self, change: StreamChange) {
        self.state.blank = false;
        self.changes.push(StorageChange::Streams(change));
    }
}
