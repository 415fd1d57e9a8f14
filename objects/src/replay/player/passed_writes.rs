//! Passes own writes in progress, and applies them later. `lag.rs` has the rules.

use futures_util::future::try_join_all;
use milonga_client::{Entry, EntryKind, PassedWrite};
use milonga_wire::{Position, StreamId, Term};

use super::Player;
use crate::error::PlayError;

impl Player {
    /// Takes own writes in progress out of the read that has just been prepared.
    pub(super) fn pass_own_writes(&mut self) {
        let mut state = self.replay_state.lock();
        if !state.may_pass_writes() {
            return;
        }

        let passed = self
            .playback
            .pass_own_writes(|it| state.passed.of(it).is_none());
        state.passed.add(passed);
    }

    /// Forgets the writes that a failed or cancelled read has not reached. The next one has them.
    pub(super) fn forget_unreached(&mut self) {
        self.replay_state
            .lock()
            .passed
            .retain(|it| self.playback.is_beyond(it));
    }

    /// Prepares for a read in `term`, which may have issued the positions of older writes again.
    pub(super) async fn catch_up_before(&mut self, term: Term) -> Result<(), PlayError> {
        self.catch_up_passed(|it| it.term() < term).await
    }

    /// Applies the passed write of `stream` if it is at or below `own`, between two reads.
    pub(super) async fn catch_up_own(
        &mut self,
        stream: StreamId,
        own: Position,
    ) -> Result<(), PlayError> {
        let passed = self.replay_state.lock().passed.of(stream).cloned();
        match passed {
            Some(write) if !self.playback.is_beyond(&write) => self.forget_unreached(),
            Some(write) if write.span().start <= own => {
                Box::pin(self.apply_between_reads(vec![write])).await?;
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    /// Applies some of the passed writes, between two reads.
    pub(crate) async fn catch_up_passed(
        &mut self,
        is_due: impl Fn(&PassedWrite) -> bool,
    ) -> Result<(), PlayError> {
        self.forget_unreached();
        let due = self.replay_state.lock().passed.select(is_due);
        if due.is_empty() {
            return Ok(());
        }
        Box::pin(self.apply_between_reads(due)).await
    }

    async fn apply_between_reads(&mut self, mut writes: Vec<PassedWrite>) -> Result<(), PlayError> {
        // The last read may have been cancelled at a wide transaction below these writes.
        if self.play_wide().await? {
            let state = self.replay_state.lock();
            writes.retain(|it| state.passed.of(it.stream()).is_some());
        }
        self.read_and_apply(writes).await
    }

    /// Applies the passed write of `stream`. Replay must have reached its positions.
    pub(super) async fn await_passed(&mut self, stream: StreamId) -> Result<(), PlayError> {
        let due = self.replay_state.lock().passed.of(stream).cloned();
        self.read_and_apply(due.into_iter().collect()).await
    }

    async fn read_and_apply(&mut self, writes: Vec<PassedWrite>) -> Result<(), PlayError> {
        let log = self.playback.log();
        let found = loop {
            let term = log.layout().await?.layout.term;
            let found = try_join_all(writes.iter().map(|it| it.entries(log))).await?;
            // A later layout may declare lost what was found (O12).
            if log.layout().await?.layout.term == term {
                break found;
            }
        };

        if let Some(lost) = found
            .iter()
            .flatten()
            .find(|it| it.kind == EntryKind::Unknown)
        {
            return Err(PlayError::Lost(lost.position));
        }

        for (write, entries) in writes.iter().zip(found) {
            self.apply_passed(write, &entries);
        }
        Ok(())
    }

    fn apply_passed(&mut self, write: &PassedWrite, entries: &[Entry]) {
        let stream = write.stream();
        let mut state = self.replay_state.lock();
        state.passed.remove(stream);

        for &Entry { position, ref kind } in entries {
            match kind {
                // The replay of that term begins behind the last applied record (O5).
                EntryKind::Data { term, .. } | EntryKind::Withheld { term, .. }
                    if *term > write.term() =>
                {
                    break;
                }
                EntryKind::Data {
                    time_ms,
                    streams,
                    payload,
                    ..
                } => {
                    state.apply_passed(position, *time_ms, streams, payload);
                    self.playback.consume_passed(position);
                }
                EntryKind::Withheld { .. } => {
                    state.stop_affected(&[stream], position, &PlayError::Withheld(position));
                }
                EntryKind::Trimmed | EntryKind::Collected => {
                    state.stop_trimmed(Some(stream), position);
                }
                EntryKind::Junk { .. } | EntryKind::Unwritten | EntryKind::Unknown => {}
            }
        }
    }
}
