//! Roll-back: resets objects to an earlier state with a new record. The history in between stays in
//! the log.
//!
//! ```text
//!  … state at P … later updates … parts, manifests (state at P) … reset to those …
//! ```
//! First, a snapshot of each object as of the requested position is written. Then one record resets
//! all objects to these snapshots at once. Replicas that apply the record need the snapshots, so
//! retention keeps them (R3). A pin protects them until retention can find them.

use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::Position;

use crate::codec::{AbortReason, ObjectId, TransactionOutcome};
use crate::error::{AtError, DecideError, OpenError, PlayError, SnapshotError, UpdateError};
use crate::image::ImageWriter;
use crate::lock::LockState;
use crate::map::MapState;
use crate::map::in_log;
use crate::replay::any_object::ObjectKind;
use crate::replay::player::Player;
use crate::snapshot;
use crate::transaction::read_write_set::Writes;
use crate::untyped_view::UntypedView;
use crate::{Object, Objects, RetentionPolicy};

/// Lifetime of the pin, if its process dies.
const PIN_LEASE: Duration = Duration::from_secs(3_600);

/// Reason why objects were not rolled back.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RollBackError {
    /// No name was given.
    #[error("no object was named; name at least one")]
    Nothing,
    /// There is no object of that name.
    #[error("there is no object `{0}`; see `milonga object list`")]
    NotFound(String),
    /// The object's kind is unknown to this program.
    #[error(
        "`{name}` is of the kind `{kind}`, which this program cannot roll back; nothing was changed"
    )]
    UnknownKind {
        /// The object's name.
        name: String,
        /// Its kind.
        kind: String,
    },
    /// An earlier holder must not hold a lock again.
    #[error("`{0}` is a lock, which cannot be rolled back; release it instead")]
    Lock(String),
    /// The directory could not be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The earlier state is not available. Nothing was changed.
    #[error(transparent)]
    At(#[from] AtError),
    /// A record could not be appended, or is not known to have been.
    #[error(transparent)]
    Update(#[from] UpdateError),
    /// The record is in the log, but its outcome could not be replayed here.
    #[error("the outcome of the roll-back at position {position} is not known ({why})")]
    Undecided {
        /// Position of the record.
        position: Position,
        /// Reason why it could not be replayed.
        why: PlayError,
    },
    /// Definite: too much time or log growth lay between the snapshots and the reset, or another
    /// snapshot overtook them. Nothing was changed. Try again.
    #[error("the roll-back took too long and changed nothing; try again")]
    Late,
}

impl From<PlayError> for RollBackError {
    fn from(error: PlayError) -> Self {
        Self::At(error.into())
    }
}

impl From<DecideError> for RollBackError {
    fn from(error: DecideError) -> Self {
        match error {
            DecideError::Update(error) => error.into(),
            DecideError::Undecided { why, .. } => why.into(),
        }
    }
}

impl From<SnapshotError> for RollBackError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Play(error) => error.into(),
            SnapshotError::Update(error) => error.into(),
        }
    }
}

impl Objects {
    /// Resets the named objects to their state after `to`, all at once, with a new record. Returns
    /// its position. Later updates stay in the log, and a second roll-back can restore them.
    /// Versions of keys do not go back: changed keys get the position of the new record.
    ///
    /// A second index over the stream of one of the objects ([`Objects::host`]) stops there with a
    /// typed error, since no snapshot holds its earlier state.
    ///
    /// # Errors
    /// [`RollBackError`].
    pub async fn roll_back(
        &self,
        names: &[impl AsRef<str>],
        to: Position,
    ) -> Result<Position, RollBackError> {
        if names.is_empty() {
            return Err(RollBackError::Nothing);
        }

        let mut all: Vec<(ObjectId, ObjectKind)> = vec![];
        for name in names.iter().map(AsRef::as_ref) {
            let not_found = || RollBackError::NotFound(name.to_owned());
            let listed = self.look_up(name).await?.ok_or_else(not_found)?;
            let stream = listed.stream;
            let kind = listed.kind;
            if kind == LockState::KIND {
                return Err(RollBackError::Lock(name.to_owned()));
            }
            let known = self.kind(&kind).ok_or_else(|| RollBackError::UnknownKind {
                name: name.to_owned(),
                kind: kind.clone(),
            })?;
            all.push((ObjectId { stream, kind }, known));
        }

        // A trim that does not know of this pin goes no further than the current end, and
        // everything that follows lies above.
        let end = self.log().end().await.map_err(PlayError::from)?.counter;
        let policy = RetentionPolicy::of(self);
        let began = self.log().host().clock.now();
        let pin = policy.pin(end, PIN_LEASE).await?;

        let result = Box::pin(self.write_roll_back(&all, to, began)).await;
        if let Err(error) = policy.unpin(pin).await {
            tracing::debug!(%error, "could not remove a pin; it will expire");
        }
        result
    }

    async fn write_roll_back(
        &self,
        all: &[(ObjectId, ObjectKind)],
        to: Position,
        began: Moment,
    ) -> Result<Position, RollBackError> {
        let images = self.snapshots_at(all, to).await?;
        let view =
            |(object, kind): &(ObjectId, ObjectKind)| UntypedView::new(self, object.stream, *kind);
        let views: Vec<UntypedView> = all.iter().map(view).collect();

        let mut writes = Writes::new();
        for (view, (image, refers_to)) in views.iter().zip(images) {
            view.check_image(&image)?;
            let object = view.object().clone();
            let log = self.log();
            let as_of = to.next();
            let written = snapshot::write(log, object, as_of, true, image, refers_to).await?;
            let listed = snapshot::list(log, view.object()).await?;
            if let Some(why) = listed.gap() {
                return Err(why.into());
            }
            if !listed.keeps_past(written.manifest) {
                // Later records were written for this roll-back, and the next one does so again.
                let old = refers_to.filter(|lowest| *lowest <= to);
                return Err(
                    old.map_or(RollBackError::Late, |it| PlayError::ValueTrimmed(it).into())
                );
            }
            writes.reset(view.object(), written.manifest);
        }

        // Otherwise the pin may have expired before the snapshots could be found.
        if self.log().host().clock.now().since(began) > PIN_LEASE / 2 {
            return Err(RollBackError::Late);
        }

        let record = writes.encode(vec![], None)?;
        self.sync().await?;
        let (position, outcome) = match Box::pin(self.commit(&record)).await {
            Err(DecideError::Undecided { position, why }) => {
                return Err(RollBackError::Undecided { position, why });
            }
            decided => decided?,
        };

        match outcome {
            TransactionOutcome::Committed => Ok(position),
            TransactionOutcome::Aborted(AbortReason::Late) => Err(RollBackError::Late),
            TransactionOutcome::Aborted(AbortReason::Changed { .. } | AbortReason::Repeated(_)) => {
                unreachable!("it checks nothing")
            }
        }
    }

    /// Snapshots of several objects as of `position`, each with the lowest position that it refers
    /// to. Values stored in the log are copied first.
    async fn snapshots_at(
        &self,
        objects: &[(ObjectId, ObjectKind)],
        position: Position,
    ) -> Result<Vec<(ImageWriter, Option<Position>)>, RollBackError> {
        let end = self.end_above(position).await?;
        let mut player = Player::new(self.log(), self.registry(), None);
        for (object, kind) in objects {
            player
                .add_restored(object.stream, *kind, position.next())
                .await?;
        }
        player.play_to(position.next(), end.term).await?;

        for (object, _) in objects {
            if object.kind == MapState::KIND {
                in_log::copy_for_roll_back(self, &player, object.stream, position).await?;
            }
        }

        let state = player.replay_state.lock();
        let images = objects.iter().map(|(object, _)| {
            let object = state.any_playable(object)?;
            Ok((object.snapshot(), object.refers_to()))
        });
        Ok(images.collect::<Result<_, PlayError>>()?)
    }
}

#[cfg(test)]
mod tests;
