//! A replicated, ordered map from byte keys to byte values, each with the position of its last
//! write.
//!
//! Every key is allowed, including the empty one. Reads are linearizable unless documented
//! otherwise. Every process that opens a map holds all of it in memory: about 230 bytes per key
//! beside key and value, and 130 more for keys bound to a lease ([`lease`]). Maps larger than
//! memory can leave values in the log ([`Map::keep_in_log`]).

pub(crate) mod in_log;
pub mod lease;
mod leases;
pub(super) mod shared;
mod state;
mod transaction;
mod update;
pub(crate) mod value;
mod watch;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::Position;

pub use crate::Keys;
pub use lease::{Lease, LeaseError, LeaseState};
pub use state::{MapState, Page};
pub use update::{ExpectedValue, KEY_BYTES_MAX, MapOutcome, MapUpdate};
pub use value::{MapValue, MovedValue, StoredEntry, StoredValue, VersionedValue};
pub use watch::{KeyChange, Watch};

use crate::{AtError, DecideError, PlayError, UpdateError, View};

/// Result of a conditional write.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CasResult {
    /// The expectation held, and the write took place at this position, the key's new version.
    Done(Position),
    /// The expectation did not hold. Nothing changed.
    Conflict {
        /// Position at which the write was decided.
        position: Position,
        /// Current content of the key; `None` if it is absent. If the value is stored in the log,
        /// [`Map::fetch`] reads it.
        found: Option<StoredEntry>,
    },
}

impl CasResult {
    /// `None` for updates of leases, and for writes that need a lease that had ended.
    fn of(position: Position, outcome: MapOutcome) -> Option<Self> {
        match outcome {
            MapOutcome::Conflict(found) => Some(Self::Conflict { position, found }),
            MapOutcome::Put | MapOutcome::Deleted { .. } => Some(Self::Done(position)),
            MapOutcome::LeaseAlive { .. }
            | MapOutcome::Ended { .. }
            | MapOutcome::NoLease(_)
            | MapOutcome::Kept => None,
        }
    }
}

/// A replicated map.
///
/// ```no_run
/// use milonga_objects::{Map, Objects};
/// use milonga_objects::map::{CasResult, ExpectedValue, Keys};
///
/// # async fn use_it(log: milonga_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// let map = Map::open(&Objects::new(&log), "default").await?;
/// let version = map.put("colour", "red").await?;
/// assert_eq!(map.get(b"colour").await?.map(|found| found.version), Some(version));
///
/// match map.cas("colour", ExpectedValue::value("red"), "blue").await? {
///     CasResult::Done(position) => println!("blue as of {position}"),
///     CasResult::Conflict { found, .. } => println!("another client wrote {found:?}"),
/// }
/// for (key, found) in map.scan(&Keys::prefix("col"), 100).await?.entries {
///     println!("{key:?} is {:?}", found.value);
/// }
/// # Ok(())
/// # }
/// ```
pub type Map = View<MapState>;

impl Map {
    /// Sets `key` to `value`. Returns the position of the write, which is the key's new version.
    ///
    /// Key and value together must fit a record: 1 MiB, less a few bytes.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Position, UpdateError> {
        let key = checked(key)?;
        let value = value.into();
        self.append(&MapUpdate::Put { key, value }).await
    }

    /// Removes `key`, if present. Returns the position of the write.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Position, UpdateError> {
        let key = checked(key)?;
        self.append(&MapUpdate::Delete(key)).await
    }

    /// Sets `key` to `value` if `expect` holds at the position of the write. Every replica decides
    /// that alike (O6); this call replays the map up to there and returns the result.
    ///
    /// # Errors
    /// [`DecideError`]. A conflict is not an error.
    pub async fn cas(
        &self,
        key: impl Into<Bytes>,
        expect: ExpectedValue,
        value: impl Into<Bytes>,
    ) -> Result<CasResult, DecideError> {
        self.decide(checked(key)?, expect, Some(value.into())).await
    }

    /// Removes `key` if `expect` holds at the position of the write, like [`Map::cas`].
    ///
    /// # Errors
    /// [`DecideError`]. A conflict is not an error.
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        expect: ExpectedValue,
    ) -> Result<CasResult, DecideError> {
        self.decide(checked(key)?, expect, None).await
    }

    async fn decide(
        &self,
        key: Bytes,
        expect: ExpectedValue,
        value: Option<Bytes>,
    ) -> Result<CasResult, DecideError> {
        let update = MapUpdate::Cas { key, expect, value };
        let (position, outcome) = self.update(&update).await?;
        Ok(CasResult::of(position, outcome).expect("it names no lease"))
    }

    /// Returns the value of `key`, with everything acknowledged before this call applied.
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn get(&self, key: &[u8]) -> Result<Option<VersionedValue>, PlayError> {
        let found = self.read(|state| state.get(key)).await?;
        match self.fetch_one(key, found).await {
            Err(PlayError::ValueTrimmed(_)) => {
                let one = |state: &MapState| Page::one(key, state.get(key));
                let found = Box::pin(self.read_fetched(one)).await?;
                Ok(found.into_one())
            }
            done => done,
        }
    }

    /// Returns the content of `key` in this process's copy, however old. Sends no request.
    pub fn get_stale(&self, key: &[u8]) -> Option<StoredEntry> {
        self.read_stale(|state| state.get(key))
    }

    /// Returns the value of `key` as of `position`. For several keys, use [`Map::at`].
    ///
    /// # Errors
    /// [`AtError`].
    pub fn get_at<'a>(
        &'a self,
        key: &'a [u8],
        position: Position,
    ) -> BoxFuture<'a, Result<Option<VersionedValue>, AtError>> {
        Box::pin(async move {
            let found = self.at(position).await?.get(key);
            Ok(self.fetch_one(key, found).await?)
        })
    }

    /// Returns the first `limit` of `keys`, in order, as of one position reached after this call
    /// began.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn scan<'a>(
        &'a self,
        keys: &'a Keys,
        limit: usize,
    ) -> BoxFuture<'a, Result<Page, PlayError>> {
        Box::pin(async move { self.read_fetched(|state| state.scan(keys, limit)).await })
    }
}

fn checked(key: impl Into<Bytes>) -> Result<Bytes, UpdateError> {
    let key = key.into();
    UpdateError::check_size("a key", key.len(), KEY_BYTES_MAX)?;
    Ok(key)
}

#[cfg(test)]
mod tests;
