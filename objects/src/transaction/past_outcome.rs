//! Outcome of an earlier transaction, determined by replay and not published.

use milonga_host::BoxFuture;
use milonga_wire::Position;

use crate::codec::TransactionOutcome;
use crate::error::PlayError;
use crate::objects::Objects;
use crate::replay::player::{Player, ReplayedDecision, parse_commit};
use crate::snapshot::readable;

impl Objects {
    /// Returns the outcome of the transaction at `position`; `None` if there is none. Replays the
    /// objects that it checked, separately from the loaded ones, which may take a while.
    ///
    /// # Errors
    /// [`PlayError::Undecided`] if a checked object was trimmed since, or is of an unknown kind.
    pub fn transaction_outcome(
        &self,
        position: Position,
    ) -> BoxFuture<'_, Result<Option<TransactionOutcome>, PlayError>> {
        Box::pin(async move {
            let end = self.log().end().await?;
            let entry = readable(self.log().read(position).await?)?;
            if parse_commit(&entry).is_none() {
                return Ok(None);
            }
            let player = Player::new(self.log(), self.registry(), None);
            let why = match player.replay_decision(&entry, end.term).await? {
                ReplayedDecision::Decided(outcome) => return Ok(Some(outcome)),
                ReplayedDecision::Trimmed => "a checked object was trimmed since".to_owned(),
                ReplayedDecision::Impossible(why) => why,
            };
            Err(PlayError::Undecided { position, why })
        })
    }
}
