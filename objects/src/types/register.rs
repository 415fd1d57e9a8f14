//! A replicated register: one value.

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::error::{DecideError, PlayError, UpdateError};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::map::VersionedValue;
use crate::{Object, View};

/// Update of a register, as encoded in the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum RegisterUpdate {
    /// Sets the value.
    Set(Bytes),
    /// Sets the value if the last write is at this position; `None` if there must be none.
    SetIf(Option<Position>, Bytes),
}

/// State of a register.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RegisterState {
    held: Option<VersionedValue>,
}

impl RegisterState {
    /// The value and its version; `None` if it was never written.
    pub fn get(&self) -> Option<&VersionedValue> {
        self.held.as_ref()
    }
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The value.
    V1(Option<VersionedValue>),
}

impl Object for RegisterState {
    const KIND: &'static str = "register";
    type Update = RegisterUpdate;
    /// After a failed conditional write, the current value.
    type Outcome = Result<(), Option<VersionedValue>>;

    fn apply(&mut self, version: Position, update: RegisterUpdate) -> Self::Outcome {
        let value = match update {
            RegisterUpdate::Set(value) => value,
            RegisterUpdate::SetIf(expected, value) => {
                if self.held.as_ref().map(|held| held.version) != expected {
                    return Err(self.held.clone());
                }
                value
            }
        };
        self.held = Some(VersionedValue { value, version });
        Ok(())
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&SnapshotHead::V1(self.held.clone()));
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1(held) = from.read_required()?;
        Ok(Self { held })
    }

    fn reset(&mut self, version: Position, to: Self) {
        let value = |held: &Option<VersionedValue>| held.as_ref().map(|held| held.value.clone());
        if value(&self.held) != value(&to.held) {
            self.held = value(&to.held).map(|value| VersionedValue { value, version });
        }
    }
}

/// A replicated register.
pub type Register = View<RegisterState>;

impl Register {
    /// Sets the value. Returns the position of the write, which is its new version.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub async fn set(&self, value: impl Into<Bytes>) -> Result<Position, UpdateError> {
        self.append(&RegisterUpdate::Set(value.into())).await
    }

    /// Sets the value if the last write is at `expected`; `None` if there must be none. Otherwise
    /// returns the current value.
    ///
    /// # Errors
    /// [`DecideError`]. A conflict is not an error.
    pub async fn set_if(
        &self,
        expected: Option<Position>,
        value: impl Into<Bytes>,
    ) -> Result<Result<Position, Option<VersionedValue>>, DecideError> {
        let update = RegisterUpdate::SetIf(expected, value.into());
        let (position, outcome) = self.update(&update).await?;
        Ok(outcome.map(|()| position))
    }

    /// Returns the value, with everything acknowledged before this call applied; `None` if it was
    /// never written.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn get(&self) -> BoxFuture<'_, Result<Option<VersionedValue>, PlayError>> {
        Box::pin(async move { self.read(|state| state.held.clone()).await })
    }
}
