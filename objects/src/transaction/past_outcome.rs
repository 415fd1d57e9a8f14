//! Outcome of an earlier transaction, determined by replay and not published.

use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId, Term};

use crate::codec::{CommitRecord, TransactionOutcome, WideRecord};
use crate::error::PlayError;
use crate::objects::Objects;
use crate::replay::player::{Player, ReplayedDecision};
use crate::snapshot::readable;
use crate::wide::groups::GroupHold;
use crate::wide::lookahead::{StreamRecord, find_decision};
use crate::wide::parts;

impl Objects {
    /// Returns the outcome of the transaction at `position`; `None` if there is none. Replays the
    /// objects that it checked, separately from the loaded ones, which may take a while.
    ///
    /// # Errors
    /// [`PlayError::Undecided`] if a checked object is of an unknown kind, or was trimmed together
    /// with the outcome.
    pub fn transaction_outcome(
        &self,
        position: Position,
    ) -> BoxFuture<'_, Result<Option<TransactionOutcome>, PlayError>> {
        Box::pin(async move {
            let end = self.log().end().await?;
            let entry = readable(self.log().read(position).await?)?;
            let Some(record) = StreamRecord::of(&entry) else {
                return Ok(None);
            };

            for stream in &record.streams {
                match self.outcome_in(*stream, &record, end.term).await {
                    Err(PlayError::Trimmed(_)) => {}
                    found => return found,
                }
            }

            if record.streams.is_empty() {
                return Ok(None);
            }
            let why = "a checked object was trimmed since".to_owned();
            Err(PlayError::Undecided { position, why })
        })
    }

    /// The outcome of the transaction that has `record` at its position, with the help of `stream`.
    async fn outcome_in(
        &self,
        stream: StreamId,
        record: &StreamRecord,
        term: Term,
    ) -> Result<Option<TransactionOutcome>, PlayError> {
        let log = self.log();
        let position = record.position;
        let undecided = |why| PlayError::Undecided { position, why };
        if let Some(WideRecord::Hold(id)) = WideRecord::peek(&record.payload) {
            let streams = record.streams.clone();
            let hold = GroupHold {
                id,
                position,
                streams,
            };
            let share = hold.find_share(log, stream).await?;
            let share = share.ok_or_else(|| undecided("waiting for its writer".to_owned()))?;
            return Ok(share
                .outcome
                .is_at(position)
                .then_some(share.outcome.verdict));
        }

        let whole = parts::read(log, stream, record).await?;
        let commit = whole.and_then(|whole| CommitRecord::parse(&whole));
        let Some(commit) = commit.filter(|it| it.is_within(&record.streams)) else {
            return Ok(None);
        };

        let player = Player::new(log, self.registry(), None);
        match player.replay_decision(position, &commit, term).await? {
            ReplayedDecision::Decided(outcome) => Ok(Some(outcome)),
            ReplayedDecision::Trimmed(at) => {
                let published = find_decision(log, stream, position, &record.streams).await?;
                published.map(Some).ok_or(PlayError::Trimmed(at))
            }
            ReplayedDecision::Impossible(why) => Err(undecided(why)),
        }
    }
}
