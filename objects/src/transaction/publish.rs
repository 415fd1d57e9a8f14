//! Outcomes that must be in the log before the history of an object may go (GC-11, WIDE-5).
//!
//! A replica that lacks an outcome replays the objects that the transaction has read. After their
//! trim it could not, and the written objects would be stuck.

use std::collections::{BTreeMap, BTreeSet};

use milonga_host::BoxFuture;
use milonga_wire::{Position, SpaceClass, StreamId};

use crate::codec::{
    self, CommitRecord, ObjectRecord, PartHead, TransactionDecision, WideId, WideRecord,
    is_same_set,
};
use crate::error::{PlayError, SnapshotError, UpdateError};
use crate::objects::Objects;
use crate::replay::player::{Player, ReplayedDecision, WRITER_TIMEOUT, append_decisions};
use crate::replay::record_feed::read_stream;
use crate::snapshot::readable;
use crate::wide::lookahead::{
    Lookahead, PROGRESS_TIMEOUT, StreamRecord, WriterSilence, find_decision,
};
use crate::wide::{groups, parts};

/// Open transactions whose outcomes a snapshot searches one by one.
const SEARCHES_MAX: usize = 8;

impl Objects {
    /// Publishes the missing outcomes of the transactions that depend on `stream`, which is read
    /// from `from` on.
    ///
    /// Snapshots and [`Objects::end_stream`] do the same. `from` is the position as
    /// of which the newest snapshot was made, or any lower one.
    ///
    /// # Errors
    /// [`SnapshotError`], also if an outcome is missing that depends on an unknown kind of object.
    pub fn publish_outcomes(
        &self,
        stream: StreamId,
        from: Position,
    ) -> BoxFuture<'_, Result<(), SnapshotError>> {
        Box::pin(async move {
            let mut open = BTreeMap::new();
            self.scan_open(stream, from, &mut open).await?;
            self.close_all(
                stream,
                open.into_keys().collect(),
                &mut WriterSilence::default(),
            )
            .await
        })
    }

    /// Stops all copies of the object of `stream` forever, and then acts like
    /// [`Objects::publish_outcomes`]. After that, the stream may be trimmed up to where it ended
    /// before this call. Retention does this for removed objects (10.4 in
    /// `docs/design/protocol.md`).
    ///
    /// # Errors
    /// [`SnapshotError`]. Call it again: it appends only what is missing.
    pub fn end_stream(
        &self,
        stream: StreamId,
        from: Position,
    ) -> BoxFuture<'_, Result<(), SnapshotError>> {
        Box::pin(async move {
            let mut open = BTreeMap::new();
            if let Some(rest) = self.scan_open(stream, from, &mut open).await? {
                let log = self.log_for(SpaceClass::Reserve);
                log.append_to(codec::end(), &[stream])
                    .await
                    .map_err(UpdateError::from)?;
                self.scan_open(stream, rest, &mut open).await?;
            }
            self.close_all(
                stream,
                open.into_keys().collect(),
                &mut WriterSilence::default(),
            )
            .await
        })
    }

    /// Tracks the open transactions of `stream`. Returns the position after its last record; `None`
    /// if it has an end record.
    async fn scan_open(
        &self,
        stream: StreamId,
        from: Position,
        open: &mut BTreeMap<Position, Vec<StreamId>>,
    ) -> Result<Option<Position>, PlayError> {
        let end = codec::end();
        let mut rest = Some(from);
        let mut reader = read_stream(self.log(), stream, from).await?;
        while let Some(entries) = reader.next().await? {
            for entry in entries {
                if let Some(record) = StreamRecord::of(&readable(entry)?) {
                    rest = rest.and((record.payload != end).then_some(record.position.next()));
                    track_open(open, record);
                }
            }
        }
        Ok(rest)
    }

    /// Like [`Objects::publish_outcomes`], for the snapshot of a loaded object. It sends no request
    /// unless replay has missed an outcome below `as_of`.
    pub(crate) async fn publish_outcomes_below(
        &self,
        stream: StreamId,
        as_of: Position,
    ) -> Result<(), SnapshotError> {
        let (known, mut open) = {
            let state = self.replay_state();
            let known = state.unpublished(Some(stream), as_of);
            (known, state.open_transactions(stream, as_of))
        };
        append_decisions(self.log(), known).await?;

        let mut silence = WriterSilence::default();
        if open.len() > SEARCHES_MAX {
            // Outcomes are published in batches. Once the last is there, a round finds the others.
            let last = open.last().into_iter().copied().collect();
            self.close_all(stream, last, &mut silence).await?;
            self.round().await?;
            open = self.replay_state().open_transactions(stream, as_of);
        }
        self.close_all(stream, open, &mut silence).await
    }

    fn close_all<'a>(
        &'a self,
        stream: StreamId,
        open: BTreeSet<Position>,
        silence: &'a mut WriterSilence,
    ) -> BoxFuture<'a, Result<(), SnapshotError>> {
        Box::pin(async move {
            for of in open {
                match self.close(stream, of, silence).await {
                    // Another snapshot has allowed a trim, so its writer has closed this
                    // transaction.
                    Ok(()) | Err(SnapshotError::Play(PlayError::Trimmed(_))) => {}
                    Err(error) => return Err(error),
                }
                self.replay_state().note_closed(stream, of);
            }
            Ok(())
        })
    }

    /// Makes the transaction that begins at `of` independent of the history of `stream`.
    async fn close(
        &self,
        stream: StreamId,
        of: Position,
        silence: &mut WriterSilence,
    ) -> Result<(), SnapshotError> {
        let log = self.log();
        let mut ahead = Lookahead::new(log, stream, of);
        let Some(record) = ahead.next().await?.filter(|it| it.position == of) else {
            return Ok(());
        };

        if WideRecord::peek(&record.payload) == Some(WideRecord::Begin) {
            let id = WideId {
                begin: of,
                home: stream,
            };
            return Ok(self.close_wide(id, ahead, silence).await?);
        }

        let (whole, _) = parts::resolve(log, stream, &record, silence).await?;
        let commit = whole.and_then(|whole| CommitRecord::parse(&whole));
        let Some(commit) =
            commit.filter(|it| it.is_within(&record.streams) && it.depends_on(stream))
        else {
            return Ok(());
        };

        while find_decision(log, stream, of, &record.streams)
            .await?
            .is_none()
        {
            if silence.pause(log, of, WRITER_TIMEOUT).await {
                continue;
            }

            let end = log.end().await.map_err(PlayError::from)?;
            let player = Player::new(log, self.registry(), None);
            let (decided, mut found) = player.replay_decisions(of, &commit, &end).await?;
            return match decided {
                ReplayedDecision::Decided(verdict) => {
                    found.push((record.streams, TransactionDecision { of, verdict }));
                    Ok(append_decisions(log, found).await?)
                }
                // It is published by now, or this history cannot help to decide it.
                ReplayedDecision::Trimmed(_) => Ok(()),
                ReplayedDecision::Impossible(why) => {
                    Err(PlayError::Undecided { position: of, why }.into())
                }
            };
        }
        Ok(())
    }

    /// Waits for the writer of a wide transaction to finish it, or else does that.
    async fn close_wide(
        &self,
        id: WideId,
        mut home: Lookahead,
        silence: &mut WriterSilence,
    ) -> Result<(), PlayError> {
        while silence.pause(self.log(), id.begin, PROGRESS_TIMEOUT).await {
            while let Some(record) = home.next().await? {
                if WideRecord::peek(&record.payload) == Some(WideRecord::Finished(id.begin)) {
                    return Ok(());
                }
            }
        }
        groups::finish(self.log(), id).await
    }
}

/// Keeps in `open` the positions and streams of the records that may begin a transaction whose
/// outcome is missing.
fn track_open(open: &mut BTreeMap<Position, Vec<StreamId>>, record: StreamRecord) {
    let mut close = |of, published: &[StreamId]| {
        if open.get(&of).is_some_and(|it| is_same_set(published, it)) {
            open.remove(&of);
        }
    };

    let first_part = PartHead::of_first(&record.payload).map(|(_, part)| part);
    let may_begin = match ObjectRecord::parse(first_part.unwrap_or(&record.payload)) {
        Ok(ObjectRecord::Commit(commit)) => !commit.needs_no_decision(),
        Ok(ObjectRecord::Wide(WideRecord::Begin, _)) => true,
        Ok(ObjectRecord::Wide(WideRecord::Finished(of), _)) => return close(of, &record.streams),
        Ok(other) => {
            for (published, decision) in other.decisions(record.streams) {
                close(decision.of, &published);
            }
            return;
        }
        // Unlike an update, a transaction cannot be parsed from its first part.
        Err(_) => first_part.is_some(),
    };

    if may_begin {
        open.insert(record.position, record.streams);
    }
}
