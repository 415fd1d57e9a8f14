//! The directory: names of objects.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId};
use serde::{Deserialize, Serialize};

use crate::error::OpenError;
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::replay::any_object::AnyObject;
use crate::replay::state::ReplayState;
use crate::{Object, ObjectPart, Objects, PartVersion, View};

/// Bytes of the longest name.
pub const NAME_BYTES_MAX: usize = 255;
/// Prefix of the names of Milonga's own objects. Users' objects must not have it.
pub const INTERNAL_PREFIX: &str = "milonga/";
/// Pause between two checks of [`View::removed`].
const REMOVAL_PAUSE: Duration = Duration::from_millis(500);

/// An object with a name.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    /// Its kind.
    pub kind: String,
    /// The stream that feeds it.
    pub stream: StreamId,
    /// Position at which it got its name.
    pub since: Position,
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
    /// Frees a name. The next object of that name is a new one.
    Remove(String),
}

/// State of the directory.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DirectoryState {
    names: BTreeMap<String, DirectoryEntry>,
    /// Index of `names`: the `since` of each stream.
    created: BTreeMap<StreamId, Position>,
}

impl DirectoryState {
    /// The position at which the object of `stream` got its name, if the directory in `state` lists
    /// it.
    pub(crate) fn created(state: &ReplayState, stream: StreamId) -> Option<Position> {
        let directory = state.typed::<Self>(StreamId::of_name(Self::KIND))?;
        directory.state.created.get(&stream).copied()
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
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The names follow.
    V1,
}

impl Object for DirectoryState {
    const KIND: &'static str = "directory";
    type Update = DirectoryUpdate;
    type Outcome = Option<DirectoryEntry>;

    fn apply(&mut self, since: Position, update: DirectoryUpdate) -> Option<DirectoryEntry> {
        match update {
            DirectoryUpdate::Open { name, kind } => {
                // An object that reuses a freed name gets a stream of its own.
                let stream = StreamId::of_name(&format!("{kind}/{name}/{since}"));
                let new = || DirectoryEntry {
                    kind,
                    stream,
                    since,
                };
                let listed = self.names.entry(name).or_insert_with(new);
                self.created.insert(listed.stream, listed.since);
                Some(listed.clone())
            }
            DirectoryUpdate::Remove(name) => {
                let removed = self.names.remove(&name)?;
                self.created.remove(&removed.stream);
                Some(removed)
            }
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&SnapshotHead::V1);
        self.names.iter().for_each(|listed| to.write(&listed));
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1 = from.read_required()?;
        let names: BTreeMap<String, DirectoryEntry> = from.read_rest()?;
        let created = names.values().map(|it| (it.stream, it.since)).collect();
        Ok(Self { names, created })
    }

    fn part(update: &DirectoryUpdate) -> ObjectPart {
        let (DirectoryUpdate::Open { name, .. } | DirectoryUpdate::Remove(name)) = update;
        ObjectPart::Key(name.clone().into_bytes().into())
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
        let directory = state.typed::<DirectoryState>(StreamId::of_name(DirectoryState::KIND));
        // A stopped copy may be empty.
        let directory = directory.filter(|directory| directory.stopped().is_none());
        let named = self.name.as_ref().zip(directory);
        named.is_some_and(|(name, directory)| {
            let listed = directory.state.get(name);
            listed.is_none_or(|listed| listed.stream != self.stream())
        })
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
    /// object.
    pub async fn removed(&self) {
        while !self.is_removed() {
            self.log().host().clock.sleep(REMOVAL_PAUSE).await;
            if let Err(error) = self.objects().directory().sync().await {
                tracing::debug!(%error, "the directory cannot be read");
            }
        }
    }
}

impl Objects {
    pub(crate) fn directory(&self) -> View<DirectoryState> {
        let stream = StreamId::of_name(DirectoryState::KIND);
        let view: View<DirectoryState> = self.host(stream);
        self.keep_loaded(view.named());
        view
    }

    /// Opens the object of type `O` with this name. Creates it if the name is free.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open<O: Object>(&self, name: &str) -> Result<View<O>, OpenError> {
        if name.len() > NAME_BYTES_MAX {
            return Err(OpenError::TooLong {
                asked: name.len(),
                limit: NAME_BYTES_MAX,
            });
        }
        if let Some(listed) = self.listed(name).await? {
            return self.host_listed(name, listed);
        }
        if name.is_empty() {
            return Err(OpenError::EmptyName);
        }
        let update = DirectoryUpdate::Open {
            name: name.to_owned(),
            kind: O::KIND.to_owned(),
        };
        let (position, listed) = self.directory().update(&update).await?;
        self.host_listed(name, listed.ok_or(crate::PlayError::Lost(position))?)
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
        // removal, and removed objects must not be in use ([`Objects::remove`]).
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
        view.name = Some(name.into());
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

    /// Removes a name and returns its object. The object must not be in use: later writes to it are
    /// invisible to clients that open the name ([`View::is_removed`]). If transactions on other
    /// objects checked it, call
    /// [`RetentionPolicy::decide_checks_of`](crate::RetentionPolicy::decide_checks_of) first.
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
}
