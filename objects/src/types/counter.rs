//! A replicated counter.

use milonga_host::BoxFuture;
use milonga_wire::{Position, SpaceClass};
use serde::{Deserialize, Serialize};

use crate::error::{DecideError, PlayError, UpdateError};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::{Object, View};

/// Update of a counter, as encoded in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum CounterUpdate {
    /// Adds to the value, which saturates at the limits of `i64`.
    Add(i64),
    /// Sets the value.
    Set(i64),
}

/// State of a counter.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct CounterState(i64);

impl CounterState {
    /// The value.
    pub fn value(self) -> i64 {
        self.0
    }
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The value.
    V1(i64),
}

impl Object for CounterState {
    const KIND: &'static str = "counter";
    type Update = CounterUpdate;
    type Outcome = i64;

    fn apply(&mut self, _: Position, update: CounterUpdate) -> i64 {
        self.0 = match update {
            CounterUpdate::Add(by) => self.0.saturating_add(by),
            CounterUpdate::Set(to) => to,
        };
        self.0
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&SnapshotHead::V1(self.0));
    }

    fn space(_: &Self::Update) -> SpaceClass {
        SpaceClass::Essential
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1(value) = from.read_required()?;
        Ok(Self(value))
    }
}

/// A replicated counter, 0 at first.
pub type Counter = View<CounterState>;

impl Counter {
    /// Adds `by` and returns the position of the update, without waiting for the new value.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn add(&self, by: i64) -> BoxFuture<'_, Result<Position, UpdateError>> {
        Box::pin(async move { self.append(&CounterUpdate::Add(by)).await })
    }

    /// Adds `by` and returns the new value.
    ///
    /// # Errors
    /// [`DecideError`].
    pub fn add_and_get(&self, by: i64) -> BoxFuture<'_, Result<i64, DecideError>> {
        Box::pin(async move {
            let (_, value) = self.update(&CounterUpdate::Add(by)).await?;
            Ok(value)
        })
    }

    /// Sets the value.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn set(&self, to: i64) -> BoxFuture<'_, Result<Position, UpdateError>> {
        Box::pin(async move { self.append(&CounterUpdate::Set(to)).await })
    }

    /// Returns the value, with everything acknowledged before this call counted.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn get(&self) -> BoxFuture<'_, Result<i64, PlayError>> {
        Box::pin(async move { self.read(|counter| counter.value()).await })
    }
}
