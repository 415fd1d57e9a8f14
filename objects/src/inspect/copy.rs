//! A copy of one object that moves only when it is told to.

use milonga_client::Log;
use milonga_host::BoxFuture;
use milonga_wire::{Position, Span, StreamId, Term};

use super::effect::{Effect, Inspect, Observation};
use super::journal::{Journal, JournaledObject};
use crate::codec::{ObjectId, decode};
use crate::directory::DirectoryEntry;
use crate::replay::any_object::ObjectKind;
use crate::replay::player::Player;
use crate::replay::state::ReplayState;
use crate::{Objects, PlayError, snapshot};

/// An [`Inspect`] type as a value. The type itself may be private.
#[derive(Clone, Copy)]
pub struct Inspector {
    kind: ObjectKind,
    is_small: bool,
    describe: fn(&[u8]) -> Option<Vec<Effect>>,
    journal: fn(&mut ReplayState, StreamId) -> Option<&mut Journal>,
}

impl Inspector {
    /// The inspector of a type.
    pub fn of<O: Inspect>() -> Self {
        Self {
            kind: ObjectKind::of::<JournaledObject<O>>(),
            is_small: O::IS_SMALL,
            describe: |update| decode(update).ok().map(O::describe),
            journal: |state, stream| {
                Some(&mut state.typed_mut::<JournaledObject<O>>(stream)?.state.journal)
            },
        }
    }

    /// See [`Object::KIND`](crate::Object::KIND).
    pub fn kind(&self) -> &'static str {
        self.kind.name
    }

    /// See [`Inspect::IS_SMALL`].
    pub fn is_small(&self) -> bool {
        self.is_small
    }

    /// The changes that an encoded update asks for; `None` if it is malformed.
    pub fn describe(&self, update: &[u8]) -> Option<Vec<Effect>> {
        (self.describe)(update)
    }
}

/// The state of an object below some position, with observations of its last updates.
pub struct ObjectCopy {
    player: Player,
    object: ObjectId,
    inspector: Inspector,
    reached: (Term, Position),
}

impl ObjectCopy {
    /// Loads the newest snapshot that holds nothing at or above `limit`, or else the empty state.
    /// `objects` gives the client, and the types that may be needed to decide transactions.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn load<'a>(
        objects: &'a Objects,
        inspector: Inspector,
        entry: &'a DirectoryEntry,
        limit: Position,
    ) -> BoxFuture<'a, Result<Self, PlayError>> {
        Box::pin(async move {
            let (log, kind) = (objects.log(), inspector.kind);
            let cache = kind.temporary_cache(log);
            let restored =
                snapshot::newest(log, entry.stream, kind, entry.since, limit, cache.as_ref())
                    .await?;
            let from = restored.as_ref().map_or(Position::FIRST, |it| it.start());

            let mut player = Player::new(log, objects.registry(), None);
            player.add(
                entry.stream,
                restored.unwrap_or_else(|| kind.empty(entry.since, cache)),
            );

            let copy = Self {
                player,
                object: kind.named(entry.stream),
                inspector,
                reached: (Term::GENESIS, from),
            };
            copy.with_journal(|it| it.from = from);
            Ok(copy)
        })
    }

    /// Replays all below the end of `wanted`, which must not exceed a confirmed end of `term`.
    /// Keeps more observations than usual if they lie in `wanted`.
    ///
    /// # Errors
    /// [`PlayError`]. Load a new copy then.
    pub fn advance(&mut self, wanted: Span, term: Term) -> BoxFuture<'_, Result<(), PlayError>> {
        Box::pin(async move {
            // A later term may have written below the position that was reached (O5).
            let is_due = term > self.reached.0 || wanted.end > self.reached.1;
            if is_due && self.changed() < Some(wanted.end) {
                let term = term.max(self.reached.0);
                self.with_journal(|it| it.wanted_from = wanted.start);
                self.player.play_to(wanted.end, term).await?;
                self.reached = (term, wanted.end);
            }
            self.player
                .replay_state
                .lock()
                .any_playable(&self.object)
                .map(drop)
        })
    }

    /// True if a copy that is loaded with `limit` would start at least `distance` positions further
    /// on than this one.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn has_shortcut(
        &self,
        limit: Position,
        distance: u64,
    ) -> BoxFuture<'_, Result<bool, PlayError>> {
        Box::pin(async move {
            let useful = self.reached.1.plus(distance)..=limit;
            if useful.is_empty() {
                return Ok(false);
            }
            let manifests = snapshot::manifests(self.log(), &self.object).await?;
            Ok(manifests
                .values()
                .any(|it| !it.is_past && useful.contains(&it.as_of)))
        })
    }

    /// The client in use.
    pub fn log(&self) -> &Log {
        self.player.playback.log()
    }

    /// The stream of the object.
    pub fn stream(&self) -> StreamId {
        self.object.stream
    }

    /// The position of the last update in this state.
    pub fn changed(&self) -> Option<Position> {
        self.player
            .replay_state
            .lock()
            .object(&self.object)?
            .changed()
    }

    /// Reads the state. `O` must be the type of the copy's inspector.
    pub fn read<O: Inspect, T>(&self, read: impl FnOnce(&O) -> T) -> T {
        let state = self.player.replay_state.lock();
        let typed = state.typed::<JournaledObject<O>>(self.object.stream);
        read(&typed.expect("the caller has checked the kind").state.state)
    }

    /// The position from which on each applied update has an observation.
    pub fn observed_from(&self) -> Position {
        self.with_journal(|it| it.from)
    }

    /// Visits the observations in order. Aborted transactions and repeated updates have none.
    pub fn visit_observations(&self, mut visit: impl FnMut(Position, &Observation)) {
        self.with_journal(|it| it.entries.iter().for_each(|(at, seen)| visit(*at, seen)));
    }

    /// True if an update below `position` is known to have had this idempotency key.
    pub fn is_repeated(&self, position: Position, key: &[u8]) -> bool {
        let state = self.player.replay_state.lock();
        let first = state
            .object(&self.object)
            .and_then(|it| it.find_key(position, key));
        first.is_some_and(|first| first < position)
    }

    fn with_journal<T>(&self, work: impl FnOnce(&mut Journal) -> T) -> T {
        let mut state = self.player.replay_state.lock();
        work(
            (self.inspector.journal)(&mut state, self.object.stream)
                .expect("it was added by `load`"),
        )
    }
}

/// The end of the oldest snapshot from which an object can be replayed, if there is one.
///
/// # Errors
/// [`PlayError`].
pub fn oldest_state<'a>(
    log: &'a Log,
    entry: &'a DirectoryEntry,
) -> BoxFuture<'a, Result<Option<Position>, PlayError>> {
    Box::pin(async move {
        let object = entry.id();
        let updates_from = log.stream_trimmed(entry.stream).await?;
        let parts_from = log
            .stream_trimmed(snapshot::parts_stream_of(&object))
            .await?;
        let manifests = snapshot::manifests(log, &object).await?;
        let usable = manifests.values().filter(|it| {
            !it.is_past
                && it.as_of >= updates_from
                && it.lowest_part().is_none_or(|part| part >= parts_from)
        });
        Ok(usable.map(|it| it.as_of).min())
    })
}
