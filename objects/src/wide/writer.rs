//! The writer's side of large updates and wide transactions.

use bytes::Bytes;
use futures_util::future::join_all;
use milonga_client::{AppendError, EntryKind, Log};
use milonga_host::{BoxFuture, run_unpaused};
use milonga_wire::{Position, StreamId};

use super::{groups, parts};
use crate::codec::{
    self, AbortReason, CommitRecord, TransactionOutcome, TransactionPlace, WideId, WideOutcome,
    WideRecord,
};
use crate::error::{DecideError, UpdateError};
use crate::objects::Objects;
use crate::replay::player::{OwnRecords, Player, ReplayedDecision};

impl Objects {
    /// Appends an encoding in parts, and applies it if that needs no confirmed end.
    pub(crate) fn append_and_apply_large(
        &self,
        log: &Log,
        encoding: Bytes,
        streams: &[StreamId],
    ) -> BoxFuture<'static, Result<Position, DecideError>> {
        let objects = self.clone();
        let log = log.clone();
        let streams = streams.to_vec();
        Box::pin(run_unpaused(Box::pin(async move {
            let _update = objects.begin_large_update();
            let mut appends = parts::append_large(&log, &encoding, &streams).await?;
            let position = appends[0].0.positions[0];
            let last = appends.iter().flat_map(|(it, _)| &it.positions).max();
            objects
                .replay_state()
                .wide
                .note_read(*last.unwrap_or(&position));

            // Replay then need not read the parts back.
            appends[0].1[0] = encoding;
            for (appended, records) in appends {
                let applied = objects
                    .apply_own(OwnRecords::new(appended, &streams, records))
                    .await;
                applied.map_err(|why| DecideError::Undecided { position, why })?;
            }
            Ok(position)
        })))
    }

    /// Appends the encoding of a transaction as a wide one. Returns its position and outcome.
    pub(crate) fn commit_wide(
        &self,
        log: &Log,
        encoding: Bytes,
    ) -> BoxFuture<'static, Result<(Position, TransactionOutcome), UpdateError>> {
        let objects = self.clone();
        let log = log.clone();
        Box::pin(run_unpaused(Box::pin(async move {
            let commit = CommitRecord::parse(&encoding).expect("it was just encoded");
            let home = commit.written_streams()[0];
            let begin = codec::wide(WideRecord::Begin, &encoding);
            let begin = parts::append(&log, begin, &[home])
                .await
                .map_err(before_vote)?;
            let id = WideId { begin, home };

            let vote = match objects.prepare_vote(&log, id, commit).await {
                Ok(vote) => vote,
                Err(error) => {
                    // Spares the replicas their wait.
                    let _ = groups::finish(&log, id).await;
                    return Err(error);
                }
            };

            let decided = groups::decide(&log, id, vote, None).await;
            let (commit, first) = decided
                .map_err(UpdateError::unresolved)?
                .ok_or_else(|| UpdateError::unresolved("its records were trimmed meanwhile"))?;

            if let Err(error) = groups::write_shares(&log, id, groups::split(&commit), &first).await
            {
                tracing::debug!(%error, "replicas will finish a transaction");
            }
            let place = first.place.ok_or_else(parts::too_slow)?;
            Ok((place.position, first.verdict))
        })))
    }

    /// Writes the holds, and makes the checks at the last one (WIDE-3).
    async fn prepare_vote(
        &self,
        log: &Log,
        id: WideId,
        commit: CommitRecord,
    ) -> Result<WideOutcome, UpdateError> {
        let groups = groups::split(&commit);
        let position = append_to_each(log, WideRecord::Hold(id), &groups).await?;
        let entry = log.read(position).await.map_err(UpdateError::NotAppended)?;
        let EntryKind::Data { term, .. } = entry.kind else {
            return Err(parts::too_slow());
        };
        let place = TransactionPlace { position, term };

        let verdict = if commit.is_late(position) {
            TransactionOutcome::Aborted(AbortReason::Late)
        } else if commit.decided_by().is_empty() {
            TransactionOutcome::Committed
        } else {
            let checked = self.replay_state().wide.check_at(position, commit.clone());
            // Other writers must be able to replay up to their own, lower places.
            append_to_each(log, WideRecord::Place(id.begin, place), &groups).await?;
            let verdict = tokio::select! {
                biased;
                verdict = checked => verdict.ok(),
                _ = self.round() => None,
            };
            match verdict {
                Some(verdict) => verdict,
                None => self.check_separately(place, &commit).await?,
            }
        };

        Ok(WideOutcome {
            begin: id.begin,
            place: Some(place),
            verdict,
        })
    }

    /// Makes the checks if the loaded objects have not: none of them is written, or one has
    /// stopped.
    async fn check_separately(
        &self,
        place: TransactionPlace,
        commit: &CommitRecord,
    ) -> Result<TransactionOutcome, UpdateError> {
        let player = Player::new(self.log(), self.registry(), None);
        match player
            .replay_decision(place.position, commit, place.term)
            .await
        {
            Ok(ReplayedDecision::Decided(verdict)) => Ok(verdict),
            Ok(_) | Err(_) => Err(parts::too_slow()),
        }
    }
}

/// Appends a record to each group. Returns the highest position.
async fn append_to_each(
    log: &Log,
    head: WideRecord,
    groups: &[CommitRecord],
) -> Result<Position, UpdateError> {
    let record = codec::wide(head, b"");
    let streams: Vec<_> = groups.iter().map(CommitRecord::written_streams).collect();
    let appends = streams.iter().map(|it| log.append_to(record.clone(), it));
    let positions: Result<Vec<_>, AppendError> = join_all(appends).await.into_iter().collect();
    let positions = positions.map_err(|error| before_vote(error.into()))?;
    Ok(positions.into_iter().max().unwrap_or_default())
}

/// Without its writer's vote a transaction never commits, whichever records are in the log.
fn before_vote(error: UpdateError) -> UpdateError {
    match error {
        UpdateError::Unknown { why, .. } => UpdateError::NotAppended(why),
        UpdateError::Unresolved(_) => parts::too_slow(),
        definite => definite,
    }
}
