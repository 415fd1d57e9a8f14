//! The directory: names of objects, and their parents.
//!
//! A removed object stays listed apart until retention has freed and forgotten its streams.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::{Position, SpaceClass, StreamId};
use serde::{Deserialize, Serialize};

use crate::codec::ObjectId;
use crate::error::{DecideError, OpenError};
use crate::full_disk::TABLE_ENTRY_BYTES;
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::replay::any_object::AnyObject;
use crate::replay::state::ReplayState;
use crate::{Object, ObjectPart, Objects, PartVersion, Transaction, View};

/// Bytes of the longest name.
pub const NAME_BYTES_MAX: usize = 255;
/// Prefix of the names of Milonga's own objects. Users' objects must not have it.
pub const INTERNAL_PREFIX: &str = "milonga/";
/// Age of the copies at which [`View::removed`] syncs them itself.
const REMOVAL_AGE_MAX: Duration = Duration::from_secs(3);
/// Shortest pause between two syncs of [`View::removed`].
const REMOVAL_PAUSE: Duration = Duration::from_millis(500);
/// Parts are created on first use, when a refusal would stop their parent. So their owners limit
/// them earlier, and the directory only at this multiple of its limit.
const PARTS_FACTOR: u64 = 3;
/// The stream of the directory. Each check for a removal needs it.
static STREAM: LazyLock<StreamId> = LazyLock::new(|| StreamId::of_name(DirectoryState::KIND));

/// An object with a name.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    /// Its kind.
    pub kind: String,
    /// The stream that feeds it.
    pub stream: StreamId,
    /// Position at which it got its name.
    pub since: Position,
    /// The stream of the object that it is a part of, and is removed with.
    pub parent: Option<StreamId>,
}

impl DirectoryEntry {
    pub(crate) fn id(&self) -> ObjectId {
        ObjectId {
            stream: self.stream,
            kind: self.kind.clone(),
        }
    }
}

/// An object that has lost its name.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct RemovedObject {
    pub(crate) name: String,
    pub(crate) entry: DirectoryEntry,
    /// Position of the removal.
    pub(crate) at: Position,
}

/// An object without content. It is the parent of others, as a topic is of its partitions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Folder;

impl Object for Folder {
    const KIND: &'static str = "folder";
    type Update = ();
    type Outcome = ();

    fn apply(&mut self, _: Position, (): ()) {}

    fn snapshot(&self, _: &mut ImageWriter) {}

    fn restore(_: &mut ImageReader) -> Result<Self, ImageError> {
        Ok(Self)
    }
}

/// Update of the directory, as encoded in the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum DirectoryUpdate {
    /// Creates an object of this kind and name, unless the name is taken.
    Open {
        /// Its name.
        name: String,
        /// Kind of the new object.
        kind: String,
    },
    /// Frees a name, and those of the object's descendants. The next object of such a name is a new
    /// one.
    Remove(String),
    /// Like `Open`, for a part of another object. Creates nothing if that does not exist.
    OpenUnder {
        /// Its name.
        name: String,
        /// Kind of the new object.
        kind: String,
        /// The stream of the other object.
        parent: StreamId,
    },
    /// Drops the removed objects of these streams, which the units have forgotten.
    Forget(Vec<StreamId>),
}

/// State of the directory.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DirectoryState {
    names: BTreeMap<String, DirectoryEntry>,
    /// Index of `names`: the `since` of each stream.
    created: BTreeMap<StreamId, Position>,
    /// Index of `names`: the names under each parent.
    children: BTreeMap<StreamId, BTreeSet<String>>,
    removed: BTreeMap<StreamId, RemovedObject>,
    /// Replaced whenever a name is removed. A restored state has a new one, too.
    generation: Arc<()>,
}

impl DirectoryState {
    pub(crate) fn id() -> ObjectId {
        ObjectId {
            stream: *STREAM,
            kind: Self::KIND.to_owned(),
        }
    }

    /// The position at which the object of `stream` got its name, if the directory in `state` lists
    /// it.
    pub(crate) fn created(state: &ReplayState, stream: StreamId) -> Option<Position> {
        let directory = state.typed::<Self>(*STREAM)?;
        directory.state.created.get(&stream).copied()
    }

    /// A value that stays the same allocation while the directory in `state` only gains names.
    pub(crate) fn generation(state: &ReplayState) -> Arc<()> {
        let directory = state.typed::<Self>(*STREAM);
        directory.map_or_default(|it| Arc::clone(&it.state.generation))
    }

    /// The object of that name.
    pub fn get(&self, name: &str) -> Option<&DirectoryEntry> {
        self.names.get(name)
    }

    /// All objects, ordered by name.
    pub fn all(&self) -> impl Iterator<Item = (&str, &DirectoryEntry)> {
        self.names
            .iter()
            .map(|(name, listed)| (name.as_str(), listed))
    }

    /// The removed objects whose streams are not forgotten yet.
    pub(crate) fn removed(&self) -> impl Iterator<Item = &RemovedObject> {
        self.removed.values()
    }

    /// The former names and the entries of the removed objects that may still have records.
    pub fn former(&self) -> impl Iterator<Item = (&str, &DirectoryEntry)> {
        self.removed().map(|it| (it.name.as_str(), &it.entry))
    }

    /// The size that counts for R15 with one more object. Removed objects stay listed for a while.
    /// They have an allowance of their own, so that a removal makes room at once.
    fn bytes_with_another(&self) -> u64 {
        let named = self.names.len() + 1;
        named.max(named.midpoint(self.removed.len())) as u64 * TABLE_ENTRY_BYTES
    }

    fn open(
        &mut self,
        since: Position,
        name: String,
        kind: String,
        parent: Option<StreamId>,
    ) -> Option<DirectoryEntry> {
        if let Some(listed) = self.names.get(&name) {
            return Some(listed.clone());
        }
        if parent.is_some_and(|parent| !self.created.contains_key(&parent)) {
            return None;
        }

        // An object that reuses a freed name gets a stream of its own.
        let stream = StreamId::of_name(&format!("{kind}/{name}/{since}"));
        let listed = DirectoryEntry {
            kind,
            stream,
            since,
            parent,
        };

        // One transaction may remove a name, and open it again.
        self.removed.remove(&stream);
        self.insert(name, listed.clone());
        Some(listed)
    }

    fn insert(&mut self, name: String, listed: DirectoryEntry) {
        self.created.insert(listed.stream, listed.since);
        if let Some(parent) = listed.parent {
            self.children
                .entry(parent)
                .or_default()
                .insert(name.clone());
        }
        self.names.insert(name, listed);
    }

    fn remove(&mut self, at: Position, name: String) -> Option<DirectoryEntry> {
        let listed = self.names.get(&name)?.clone();
        if let Some(parent) = listed.parent
            && let Some(siblings) = self.children.get_mut(&parent)
        {
            siblings.remove(&name);
            if siblings.is_empty() {
                self.children.remove(&parent);
            }
        }

        self.generation = Arc::default();
        let mut left = vec![name];
        while let Some(name) = left.pop() {
            if let Some(entry) = self.names.remove(&name) {
                self.created.remove(&entry.stream);
                left.extend(self.children.remove(&entry.stream).unwrap_or_default());
                self.removed
                    .insert(entry.stream, RemovedObject { name, entry, at });
            }
        }
        Some(listed)
    }
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// This number of `names` follows, then the removed objects.
    V1 { names: u64 },
}

impl Object for DirectoryState {
    const KIND: &'static str = "directory";
    type Update = DirectoryUpdate;
    type Outcome = Option<DirectoryEntry>;

    fn apply(&mut self, at: Position, update: DirectoryUpdate) -> Option<DirectoryEntry> {
        match update {
            DirectoryUpdate::Open { name, kind } => self.open(at, name, kind, None),
            DirectoryUpdate::OpenUnder { name, kind, parent } => {
                self.open(at, name, kind, Some(parent))
            }
            DirectoryUpdate::Remove(name) => self.remove(at, name),
            DirectoryUpdate::Forget(streams) => {
                for stream in streams {
                    self.removed.remove(&stream);
                }
                None
            }
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        let names = self.names.len() as u64;
        to.write(&SnapshotHead::V1 { names });
        self.names.iter().for_each(|listed| to.write(&listed));
        self.removed.iter().for_each(|removed| to.write(&removed));
    }

    fn space(update: &DirectoryUpdate) -> SpaceClass {
        if matches!(
            update,
            DirectoryUpdate::Remove(_) | DirectoryUpdate::Forget(_)
        ) {
            SpaceClass::Reserve
        } else {
            SpaceClass::Essential
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1 { names } = from.read_required()?;
        let mut state = Self::default();
        for _ in 0..names {
            let (name, listed): (_, DirectoryEntry) = from.read_required()?;
            // AUTH-42: an entry decides where replay starts, and when a stream is freed.
            if !listed.stream.is_secret() {
                state.insert(name, listed);
            }
        }
        state.removed = from.read_rest()?;
        state.removed.retain(|_, it| !it.entry.stream.is_secret());
        Ok(state)
    }

    fn part(update: &DirectoryUpdate) -> ObjectPart {
        match update {
            DirectoryUpdate::Open { name, .. } | DirectoryUpdate::OpenUnder { name, .. } => {
                ObjectPart::Key(name.clone().into_bytes().into())
            }
            DirectoryUpdate::Remove(_) | DirectoryUpdate::Forget(_) => ObjectPart::Whole,
        }
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        part.keys_version(|keys| {
            let all = self
                .names
                .iter()
                .filter(|(name, _)| keys.contains(&name.as_bytes().to_vec().into()));
            PartVersion::all(all.map(|(_, listed)| listed.since))
        })
    }
}

impl<O: Object> View<O> {
    /// True if the name under which this object was opened has been removed, or lost by a forced
    /// trim. Sends no request: the directory is replayed with the object, so `false` after an
    /// update means that the update took place before any removal. A copy that a forced trim has
    /// overtaken learns of it later, in [`View::removed`].
    pub fn is_removed(&self) -> bool {
        let state = self.objects().replay_state();
        let directory = state.typed::<DirectoryState>(*STREAM);
        // A stopped copy may be empty.
        let directory = directory.filter(|directory| directory.stopped().is_none());
        self.removal.is_some()
            && directory.is_some_and(|it| !it.state.created.contains_key(&self.stream()))
    }

    /// Like [`View::is_removed`], with everything acknowledged before this call applied.
    ///
    /// # Errors
    /// [`crate::PlayError`].
    pub async fn check_removed(&self) -> Result<bool, crate::PlayError> {
        self.objects().directory().read(|_| ()).await?;
        Ok(self.is_removed())
    }

    /// Waits until [`View::is_removed`] is true. Clients that open the name then get another
    /// object. It learns of that with the next read or change of any object in this process, and
    /// else within about three seconds.
    pub async fn removed(&self) {
        let directory = self.objects().directory();
        let is_missing = |it: &DirectoryState| {
            self.removal.is_some() && !it.created.contains_key(&self.stream())
        };
        while !self.is_removed() {
            let age = self.objects().age().unwrap_or(REMOVAL_AGE_MAX);
            let pause = REMOVAL_AGE_MAX.saturating_sub(age).max(REMOVAL_PAUSE);
            let clock = &self.log().host().clock;
            if clock
                .within(pause, directory.wait_local(is_missing))
                .await
                .is_err()
                && let Err(error) = directory.read_within(REMOVAL_AGE_MAX, |_| ()).await
            {
                tracing::debug!(%error, "the directory cannot be read");
            }
        }
    }
}

impl Transaction<'_> {
    /// The stream of the object of type `O` with this name, for [`Transaction::update_stream`].
    /// `None` unless this process's copy of the directory lists one. The object is not loaded.
    pub fn stream_of<O: Object>(&self, name: &str) -> Option<StreamId> {
        let directory = self.replay_state.typed::<DirectoryState>(*STREAM)?;
        let listed = directory.state.get(name)?;
        (directory.stopped().is_none() && listed.kind == O::KIND).then_some(listed.stream)
    }
}

impl Objects {
    pub(crate) fn directory(&self) -> View<DirectoryState> {
        let stream = *STREAM;
        let view: View<DirectoryState> = self.host(stream);
        self.keep_loaded(view.named());
        view
    }

    /// Opens the object of type `O` with this name. Creates it if the name is free.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open<O: Object>(&self, name: &str) -> Result<View<O>, OpenError> {
        self.open_with(name, None).await
    }

    /// Like [`Objects::open`], for a part of the object that the stream `parent` feeds. A new part
    /// is removed with its parent, counts towards its bytes, and follows its retention and cursors.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open_under<O: Object>(
        &self,
        parent: StreamId,
        name: &str,
    ) -> Result<View<O>, OpenError> {
        self.open_with(name, Some(parent)).await
    }

    async fn open_with<O: Object>(
        &self,
        name: &str,
        parent: Option<StreamId>,
    ) -> Result<View<O>, OpenError> {
        let listed = Box::pin(self.find_or_create(name, O::KIND, parent)).await?;
        self.host_listed(name, listed)
    }

    async fn find_or_create(
        &self,
        name: &str,
        kind: &str,
        parent: Option<StreamId>,
    ) -> Result<DirectoryEntry, OpenError> {
        if name.len() > NAME_BYTES_MAX {
            return Err(OpenError::TooLong {
                asked: name.len(),
                limit: NAME_BYTES_MAX,
            });
        }
        if let Some(listed) = self.listed(name).await? {
            return Ok(listed);
        }
        if name.is_empty() {
            return Err(OpenError::EmptyName);
        }

        // Internal objects are exempt from the limit, since snapshots need one as their lock.
        let directory = self.directory();
        if !name.starts_with(INTERNAL_PREFIX) {
            let factor = parent.map_or(1, |_| PARTS_FACTOR);
            let checked = directory.check_table("objects", |all| all.bytes_with_another() / factor);
            checked.await.map_err(DecideError::from)?;
        }

        let kind = kind.to_owned();
        let update = match (name.to_owned(), parent) {
            (name, None) => DirectoryUpdate::Open { name, kind },
            (name, Some(parent)) => DirectoryUpdate::OpenUnder { name, kind, parent },
        };
        let (_, listed) = directory.update(&update).await?;
        listed.ok_or_else(|| OpenError::NoParent(name.to_owned()))
    }

    /// Opens the object of type `O` with this name, if there is one.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn find<O: Object>(&self, name: &str) -> Result<Option<View<O>>, OpenError> {
        let listed = self.listed(name).await?;
        listed
            .map(|listed| self.host_listed(name, listed))
            .transpose()
    }

    async fn listed(&self, name: &str) -> Result<Option<DirectoryEntry>, OpenError> {
        let directory = self.directory();
        // A stale copy that knows the name is good enough: a name changes its object only after a
        // removal, which the first read reports (REMOVED-1).
        let known = directory.read_stale(|names| names.get(name).cloned());
        Ok(match known {
            Some(listed) => Some(listed),
            None => self.look_up(name).await?,
        })
    }

    fn host_listed<O: Object>(
        &self,
        name: &str,
        listed: DirectoryEntry,
    ) -> Result<View<O>, OpenError> {
        if listed.kind != O::KIND {
            return Err(OpenError::OtherKind {
                name: name.to_owned(),
                asked: O::KIND,
                found: listed.kind,
            });
        }
        let mut view = self.host(listed.stream);
        view.removal = self.mark_named(view.named());
        Ok(view)
    }

    /// Looks up a name, with everything acknowledged before this call applied.
    ///
    /// # Errors
    /// [`crate::PlayError`].
    pub fn look_up<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<DirectoryEntry>, crate::PlayError>> {
        Box::pin(async move {
            let find = |names: &DirectoryState| names.get(name).cloned();
            self.directory().read(find).await
        })
    }

    /// Lists all named objects, with everything acknowledged before this call applied.
    ///
    /// # Errors
    /// [`crate::PlayError`].
    pub fn all(&self) -> BoxFuture<'_, Result<Vec<(String, DirectoryEntry)>, crate::PlayError>> {
        Box::pin(async move {
            let all = |names: &DirectoryState| {
                let all = names.all();
                all.map(|(name, listed)| (name.to_owned(), listed.clone()))
                    .collect()
            };
            self.directory().read(all).await
        })
    }

    /// Lists the parts of the object that the stream `parent` feeds, like [`Objects::all`].
    ///
    /// # Errors
    /// [`crate::PlayError`].
    pub fn children(
        &self,
        parent: StreamId,
    ) -> BoxFuture<'_, Result<Vec<(String, DirectoryEntry)>, crate::PlayError>> {
        Box::pin(async move {
            let all = |state: &DirectoryState| {
                let names = state.children.get(&parent).into_iter().flatten();
                names
                    .filter_map(|name| Some((name.clone(), state.get(name)?.clone())))
                    .collect()
            };
            self.directory().read(all).await
        })
    }

    /// Removes the object of a name with all its parts, and returns it. Caretakers then free their
    /// space. Reads of their views fail with [`crate::PlayError::Removed`]. It works on a full
    /// disk.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn remove<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<DirectoryEntry>, OpenError>> {
        Box::pin(async move {
            let name = name.to_owned();
            let (_, removed) = self
                .directory()
                .update(&DirectoryUpdate::Remove(name))
                .await?;
            Ok(removed)
        })
    }

    /// Like [`Objects::remove`] for many objects, with less space and time than one call for each
    /// would take. Returns the number of those that existed.
    ///
    /// # Errors
    /// [`DecideError`]. Some may have been removed, and the call can be repeated.
    pub fn remove_all(&self, names: Vec<String>) -> BoxFuture<'_, Result<usize, DecideError>> {
        let updates: Vec<_> = names.into_iter().map(DirectoryUpdate::Remove).collect();
        Box::pin(async move {
            let removed = self.directory().delete_in_batches(&updates).await?;
            Ok(removed.iter().flatten().count())
        })
    }
}
