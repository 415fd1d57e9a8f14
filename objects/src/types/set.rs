//! A replicated, ordered set of byte strings.

use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::{Position, SpaceClass};
use serde::{Deserialize, Serialize};

use crate::error::{DecideError, PlayError, UpdateError};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::state_machine::estimate_image;
use crate::{Keys, Object, ObjectPart, PartVersion, View};

/// Update of a set, as encoded in the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum SetUpdate {
    /// Adds an element.
    Add(Bytes),
    /// Removes an element.
    Remove(Bytes),
}

/// State of a set.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SetState {
    /// Elements with the positions at which they were added.
    elements: BTreeMap<Bytes, Position>,
}

impl SetState {
    /// True if the set contains `element`.
    pub fn contains(&self, element: &[u8]) -> bool {
        self.elements.contains_key(element)
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// True if there are no elements.
    pub fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    /// Elements in the range `keys`, in order.
    pub fn range<'a>(&'a self, keys: &'a Keys) -> impl Iterator<Item = &'a Bytes> {
        self.within(keys).map(|(element, _)| element)
    }

    fn within<'a>(&'a self, keys: &'a Keys) -> impl Iterator<Item = (&'a Bytes, &'a Position)> {
        let range = keys
            .bounds()
            .map(|bounds| self.elements.range::<Bytes, _>(bounds));
        range.into_iter().flatten()
    }
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The elements follow.
    V1,
}

impl Object for SetState {
    const KIND: &'static str = "set";
    type Update = SetUpdate;
    /// True if the set changed.
    type Outcome = bool;

    fn apply(&mut self, position: Position, update: SetUpdate) -> bool {
        match update {
            SetUpdate::Add(element) => {
                let is_new = !self.elements.contains_key(&element);
                if is_new {
                    self.elements.insert(element, position);
                }
                is_new
            }
            SetUpdate::Remove(element) => self.elements.remove(&element).is_some(),
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&SnapshotHead::V1);
        for element in &self.elements {
            to.write_sharing(&element, element.0);
        }
    }

    fn space(update: &SetUpdate) -> SpaceClass {
        match update {
            SetUpdate::Add(_) => SpaceClass::Bulk,
            SetUpdate::Remove(_) => SpaceClass::Essential,
        }
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        Some(estimate_image(self.elements.keys().map(Bytes::len)))
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1 = from.read_required()?;
        let elements = from.read_rest()?;
        Ok(Self { elements })
    }

    fn part(update: &SetUpdate) -> ObjectPart {
        let (SetUpdate::Add(element) | SetUpdate::Remove(element)) = update;
        ObjectPart::Key(element.clone())
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        part.keys_version(|keys| PartVersion::all(self.within(keys).map(|(_, position)| *position)))
    }

    fn reset(&mut self, position: Position, to: Self) {
        let mut elements = to.elements;
        for (element, since) in &mut elements {
            *since = self.elements.get(element).copied().unwrap_or(position);
        }
        self.elements = elements;
    }
}

/// A replicated set.
pub type Set = View<SetState>;

impl Set {
    /// Adds `element`, without waiting for the outcome.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub async fn add(&self, element: impl Into<Bytes>) -> Result<Position, UpdateError> {
        self.append(&SetUpdate::Add(element.into())).await
    }

    /// Removes `element`, if present.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub async fn remove(&self, element: impl Into<Bytes>) -> Result<Position, UpdateError> {
        self.append(&SetUpdate::Remove(element.into())).await
    }

    /// Adds `element`. Returns true if it is new; of concurrent callers, only one gets true.
    ///
    /// # Errors
    /// [`DecideError`].
    pub async fn insert(&self, element: impl Into<Bytes>) -> Result<bool, DecideError> {
        let (_, is_new) = self.update(&SetUpdate::Add(element.into())).await?;
        Ok(is_new)
    }

    /// Removes `element`. Returns true if it was present.
    ///
    /// # Errors
    /// [`DecideError`].
    pub async fn take(&self, element: impl Into<Bytes>) -> Result<bool, DecideError> {
        let (_, was_there) = self.update(&SetUpdate::Remove(element.into())).await?;
        Ok(was_there)
    }

    /// Returns true if the set contains `element`, with everything acknowledged before this call
    /// applied.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn contains<'a>(&'a self, element: &'a [u8]) -> BoxFuture<'a, Result<bool, PlayError>> {
        Box::pin(async move { self.read(|state| state.contains(element)).await })
    }
}
