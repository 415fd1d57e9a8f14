//! Durable named cursors: the position at which a reader continues.
//!
//! A cursor is the first position still to be read, under a name. It moves forwards or backwards. A
//! move may be conditional on the cursor's version: if several readers share a cursor, the first
//! move wins, and the others learn that they are not alone.
//!
//! A cursor keeps the records of its stream from its position on. One without a stream keeps those
//! of all streams, so it can fill the disks.

use std::collections::BTreeMap;

use milonga_host::BoxFuture;
use milonga_wire::{Position, SpaceClass, StreamId};
use serde::{Deserialize, Serialize};

use crate::directory::INTERNAL_PREFIX;
use crate::full_disk::TABLE_ENTRY_BYTES;
use crate::{
    DecideError, ImageError, ImageReader, ImageWriter, Object, ObjectPart, Objects, PartVersion,
    PlayError, UpdateError, View,
};

/// Bytes of the longest name.
pub const NAME_BYTES_MAX: usize = 255;

/// Progress of a reader.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Cursor {
    /// The first position that is still to be read.
    pub position: Position,
    /// Position of the cursor's last move. The next move can be conditional on it.
    pub version: Position,
}

/// Condition of a move.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum CursorCondition {
    /// No condition.
    Always,
    /// There is no cursor of that name.
    Absent,
    /// The cursor's last move was at this position.
    Version(Position),
}

impl CursorCondition {
    fn holds(self, found: Option<&Cursor>) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => found.is_none(),
            Self::Version(version) => found.is_some_and(|found| found.version == version),
        }
    }
}

/// Update of the cursors, as encoded in the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum CursorUpdate {
    /// Sets a cursor, and creates it if necessary.
    Move {
        /// Its name.
        name: String,
        /// The first position that is still to be read.
        to: Position,
        /// Condition.
        expect: CursorCondition,
    },
    /// Removes a cursor.
    Remove {
        /// Its name.
        name: String,
        /// Condition.
        expect: CursorCondition,
    },
    /// Like `Move`, and sets the stream that the cursor keeps.
    MoveIn {
        /// Its name.
        name: String,
        /// The stream; `None` for all.
        stream: Option<StreamId>,
        /// The first position that is still to be read.
        to: Position,
        /// Condition.
        expect: CursorCondition,
    },
}

impl CursorUpdate {
    fn name_and_condition(&self) -> (&str, CursorCondition) {
        let (Self::Move { name, expect, .. }
        | Self::MoveIn { name, expect, .. }
        | Self::Remove { name, expect }) = self;
        (name, *expect)
    }
}

/// Outcome of an update.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum CursorOutcome {
    /// The update took place.
    Done,
    /// The condition did not hold for the current cursor, if there is one. Nothing changed.
    Conflict(Option<Cursor>),
}

/// State of all cursors.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CursorsState {
    cursors: BTreeMap<String, Cursor>,
    /// The streams of the cursors that have one.
    streams: BTreeMap<String, StreamId>,
    /// The last update that kept more records than before.
    widened: Option<Position>,
}

impl CursorsState {
    /// The part that changes when a cursor is created, moves back, or gets another stream. Moves
    /// forward leave it alone. Its key is not UTF-8, so no cursor has it.
    pub(crate) fn reach() -> ObjectPart {
        ObjectPart::Key(bytes::Bytes::from_static(b"\xff"))
    }

    /// The stream that the cursor of that name keeps; `None` if it keeps all, or does not exist.
    pub fn stream_of(&self, name: &str) -> Option<StreamId> {
        self.streams.get(name).copied()
    }

    /// The cursor of that name.
    pub fn get(&self, name: &str) -> Option<Cursor> {
        self.cursors.get(name).copied()
    }

    /// All cursors, ordered by name.
    pub fn all(&self) -> impl Iterator<Item = (&str, Cursor)> {
        self.cursors
            .iter()
            .map(|(name, cursor)| (name.as_str(), *cursor))
    }
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The cursors follow.
    V1 { widened: Option<Position> },
}

impl Object for CursorsState {
    const KIND: &'static str = "cursors";
    type Update = CursorUpdate;
    type Outcome = CursorOutcome;

    fn apply(&mut self, version: Position, update: CursorUpdate) -> CursorOutcome {
        let (name, expect) = update.name_and_condition();
        let found = self.get(name);
        if !expect.holds(found.as_ref()) {
            return CursorOutcome::Conflict(found);
        }

        let before = self.streams.remove(name);
        let (name, stream, position) = match update {
            CursorUpdate::Move { name, to, .. } => (name, before, to),
            CursorUpdate::MoveIn {
                name, stream, to, ..
            } => (name, stream, to),
            CursorUpdate::Remove { name, .. } => {
                self.cursors.remove(&name);
                return CursorOutcome::Done;
            }
        };

        if stream != before || found.is_none_or(|found| position < found.position) {
            self.widened = Some(version);
        }
        self.streams.extend(stream.map(|it| (name.clone(), it)));
        self.cursors.insert(name, Cursor { position, version });
        CursorOutcome::Done
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        let widened = self.widened;
        to.write(&SnapshotHead::V1 { widened });
        for (name, cursor) in &self.cursors {
            to.write(&(name, cursor, self.stream_of(name)));
        }
    }

    fn space(update: &CursorUpdate) -> SpaceClass {
        if matches!(update, CursorUpdate::Remove { .. }) {
            SpaceClass::Reserve
        } else {
            SpaceClass::Essential
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1 { widened } = from.read_required()?;
        let mut state = Self {
            widened,
            ..Self::default()
        };
        while let Some((name, cursor, stream)) = from.read::<(String, _, Option<_>)>()? {
            state.streams.extend(stream.map(|it| (name.clone(), it)));
            state.cursors.insert(name, cursor);
        }
        Ok(state)
    }

    fn part(update: &CursorUpdate) -> ObjectPart {
        let (name, _) = update.name_and_condition();
        ObjectPart::Key(name.to_owned().into())
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        if *part == Self::reach() {
            return Some(PartVersion::all(self.widened.into_iter()));
        }
        part.keys_version(|keys| {
            let all = self
                .cursors
                .iter()
                .filter(|(name, _)| keys.contains(&name.as_bytes().to_vec().into()));
            PartVersion::all(all.map(|(_, cursor)| cursor.version))
        })
    }
}

/// The cursors of a log.
///
/// ```no_run
/// use milonga_objects::Objects;
/// use milonga_objects::cursors::{Cursors, CursorCondition, CursorOutcome};
///
/// # async fn use_it(log: milonga_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// let cursors = Cursors::of(&Objects::new(&log));
/// let stopped = cursors.get("billing").await?;
/// let (from, expect) = match stopped {
///     Some(cursor) => (cursor.position, CursorCondition::Version(cursor.version)),
///     None => (milonga_client::Position::FIRST, CursorCondition::Absent),
/// };
/// let mut follower = log.follow(from);
/// let entry = follower.next().await?;
/// // … process the entry, then:
/// match cursors.move_to("billing", entry.position.next(), expect).await? {
///     (version, CursorOutcome::Done) => println!("moved; the next move asks for {version}"),
///     (_, CursorOutcome::Conflict(found)) => println!("another reader moved it: {found:?}"),
/// }
/// # Ok(())
/// # }
/// ```
pub type Cursors = View<CursorsState>;

impl Cursors {
    /// Opens the cursors of this log.
    pub fn of(objects: &Objects) -> Self {
        objects.host(StreamId::of_name(CursorsState::KIND))
    }

    /// Returns the cursor of that name, with everything acknowledged before this call applied.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Cursor>, PlayError>> {
        Box::pin(async move { self.read(|state| state.get(name)).await })
    }

    /// Returns all cursors, ordered by name.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn all(&self) -> BoxFuture<'_, Result<Vec<(String, Cursor)>, PlayError>> {
        Box::pin(async move {
            let all = |state: &CursorsState| {
                let all = state.all();
                all.map(|(name, cursor)| (name.to_owned(), cursor))
                    .collect()
            };
            self.read(all).await
        })
    }

    /// Moves a cursor to `to`, and creates it if necessary, if `expect` holds when the log reaches
    /// the update. Returns the update's position, which is the cursor's new version, and the
    /// outcome. The cursor keeps its stream; a new one keeps all streams.
    ///
    /// # Errors
    /// [`DecideError`]. A conflict is not an error.
    pub fn move_to<'a>(
        &'a self,
        name: &'a str,
        to: Position,
        expect: CursorCondition,
    ) -> BoxFuture<'a, Result<(Position, CursorOutcome), DecideError>> {
        Box::pin(async move {
            let name = checked(name)?;
            self.check_room(&name).await?;
            self.update(&CursorUpdate::Move { name, to, expect }).await
        })
    }

    /// Like [`Cursors::move_to`], for a cursor that keeps only `stream`, or all with `None`. In the
    /// stream of an object, it also keeps the snapshot from which a watch can start there.
    ///
    /// A trim may have passed `to` before. Once this call has returned, no trim of a stream does,
    /// so [`RetentionPolicy::trim_point`](crate::RetentionPolicy::trim_point) tells which was
    /// first. A trim of the whole log that is already running may still pass it.
    ///
    /// # Errors
    /// [`DecideError`]. A conflict is not an error.
    pub fn move_in<'a>(
        &'a self,
        name: &'a str,
        stream: Option<StreamId>,
        to: Position,
        expect: CursorCondition,
    ) -> BoxFuture<'a, Result<(Position, CursorOutcome), DecideError>> {
        Box::pin(async move {
            let name = checked(name)?;
            self.check_room(&name).await?;
            self.update(&CursorUpdate::MoveIn {
                name,
                stream,
                to,
                expect,
            })
            .await
        })
    }

    /// Removes a cursor if `expect` holds, like [`Cursors::move_to`]. Removing a missing cursor
    /// succeeds.
    ///
    /// # Errors
    /// [`DecideError`]. A conflict is not an error.
    pub fn remove<'a>(
        &'a self,
        name: &'a str,
        expect: CursorCondition,
    ) -> BoxFuture<'a, Result<(Position, CursorOutcome), DecideError>> {
        Box::pin(async move {
            let name = checked(name)?;
            self.update(&CursorUpdate::Remove { name, expect }).await
        })
    }

    /// Removes many cursors, with less space and time than one call for each would take.
    ///
    /// # Errors
    /// [`DecideError`]. Some may have been removed, and the call can be repeated.
    pub fn remove_all(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), DecideError>> {
        let expect = CursorCondition::Always;
        let updates: Vec<_> = names
            .into_iter()
            .map(|name| CursorUpdate::Remove { name, expect })
            .collect();
        Box::pin(async move { self.delete_in_batches(&updates).await.map(drop) })
    }

    /// Refuses a new cursor if the table of cursors has reached its limit (R15).
    async fn check_room(&self, name: &str) -> Result<(), UpdateError> {
        let bytes_after = |state: &CursorsState| {
            if is_managed_cursor(name) || state.cursors.contains_key(name) {
                return 0;
            }
            (state.cursors.len() as u64 + 1) * TABLE_ENTRY_BYTES
        };
        self.check_table("cursors", bytes_after).await
    }
}

/// True for the cursors of the cluster itself, of mirrors and of change feeds. They protect records
/// that no application asks for, so no limit refuses them.
pub fn is_managed_cursor(name: &str) -> bool {
    name.starts_with(INTERNAL_PREFIX) || is_feed_cursor(name)
}

/// True for the form `NAMESPACE/TOPIC/0@POSITION`: a change feed names its cursor after its first
/// partition.
pub fn is_feed_cursor(name: &str) -> bool {
    name.rsplit_once("/0@")
        .is_some_and(|(_, created)| created.parse::<u64>().is_ok())
}

fn checked(name: &str) -> Result<String, UpdateError> {
    UpdateError::check_size("a cursor's name", name.len(), NAME_BYTES_MAX)?;
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::testing::Cluster;

    fn at(position: u64, version: u64) -> Cursor {
        let position = Position(position);
        let version = Position(version);
        Cursor { position, version }
    }

    /// Of two readers that share a cursor, one moves it, and the other learns its position.
    #[tokio::test(start_paused = true)]
    async fn the_first_of_a_group_to_move_a_cursor_wins() {
        let cluster = Cluster::new(1, 2, 1);
        let [one, other] =
            [0, 1].map(|_| Cursors::of(&Objects::new(&cluster.client(Role::Trusted))));
        let moved = one
            .move_to("c", Position(7), CursorCondition::Absent)
            .await
            .unwrap();
        assert_eq!(moved, (Position(0), CursorOutcome::Done));
        assert_eq!(other.get("c").await.unwrap(), Some(at(7, 0)));

        let expect = CursorCondition::Version(Position(0));
        let moved = other.move_to("c", Position(9), expect).await.unwrap();
        assert_eq!(moved, (Position(1), CursorOutcome::Done));
        let found = Some(at(9, 1));
        for expect in [expect, CursorCondition::Absent] {
            let (_, late) = one.move_to("c", Position(8), expect).await.unwrap();
            assert_eq!(late, CursorOutcome::Conflict(found));
            let (_, late) = one.remove("c", expect).await.unwrap();
            assert_eq!(late, CursorOutcome::Conflict(found));
        }
        assert_eq!(one.all().await.unwrap(), [("c".to_owned(), at(9, 1))]);
    }

    /// A cursor can move backwards, and a removed one does not exist.
    #[tokio::test(start_paused = true)]
    async fn a_cursor_moves_where_it_is_told_and_is_removed() {
        let cluster = Cluster::new(1, 2, 1);
        let cursors = Cursors::of(&Objects::new(&cluster.client(Role::Trusted)));
        for to in [9, 3] {
            cursors
                .move_to("c", Position(to), CursorCondition::Always)
                .await
                .unwrap();
        }
        assert_eq!(cursors.get("c").await.unwrap(), Some(at(3, 1)));
        cursors
            .remove("c", CursorCondition::Version(Position(1)))
            .await
            .unwrap();
        assert_eq!(cursors.get("c").await.unwrap(), None);
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        let refused = cursors
            .move_to(&long, Position(1), CursorCondition::Always)
            .await;
        assert!(matches!(
            refused,
            Err(DecideError::Update(UpdateError::TooLarge { .. }))
        ));
    }
}
