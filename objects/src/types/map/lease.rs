//! Leases of a map: all keys bound to a lease are removed when it ends.
//!
//! ```text
//! owner     grant ──▶ put (bound) ──▶ renew ──▶ … renew ──▶ (dies)
//! another   has the map open … sees no renewal for a whole lease ──▶ expire(lease, last renewal)
//! log       renewal and expiry both have positions: the first one counts
//! ```
//! The position of its grant names a lease. It lives until an entry ends it. Only positions of
//! entries count, so every replica and every replay has the same keys at the same position. Time
//! only determines when a client appends that entry.
//!
//! Any process that has the map open, and may write, appends it. With such a process, an unrenewed
//! lease ends between once and about twice its lifetime after the last renewal. Caretakers open
//! every map that has leases ([`crate::retention::LeaseWatch`]). The cost is a few queries
//! for the end of the log per lifetime of the shortest lease, and nothing for maps without leases.
//!
//! - Y1 A key is bound to one live lease, or to none.
//! - Y2 An ended lease does not come back, nor do the keys that were bound to it: neither by a
//!   renewal nor by a roll-back.
//! - Y3 A renewed lease is not expired by an observer that missed the renewal.
//! - Y4 All keys bound to a lease are removed at the position where it ends.
//!
//! Source: etcd's leases, for their interface; Tango (SOSP '13) for the rest.

mod expiry;

use std::time::Duration;

use bytes::Bytes;
use milonga_host::clock::millis;
use milonga_host::{BoxFuture, Moment};
use milonga_wire::Position;

use super::{CasResult, ExpectedValue, Map, MapOutcome, MapUpdate, checked};
use crate::error::{DecideError, PlayError, UpdateError};
use crate::types::lease_renewal::LeaseRenewal;

pub use super::leases::LeaseState;
pub use crate::types::lease_renewal::LEASE_MIN;

/// Reason why an operation with a lease failed, or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseError {
    /// Definite: nothing was appended. The lease is too short.
    #[error(
        "a lease of {0:?} is too short to survive a server crash; the minimum is {LEASE_MIN:?}"
    )]
    TooShort(Duration),
    /// Definite: nothing was changed. The lease has ended permanently, with all its keys. Grant
    /// another one, and write the keys again.
    #[error("lease {0} has ended, and nothing was changed; grant another")]
    Ended(Position),
    /// The update is not known to be in the log, or its outcome is unknown. If
    /// [`milonga_client::Log::resume`] finds a grant, [`Map::keep`] renews that lease. Without
    /// renewal it expires.
    #[error(transparent)]
    Decide(#[from] DecideError),
}

impl From<UpdateError> for LeaseError {
    fn from(error: UpdateError) -> Self {
        Self::Decide(error.into())
    }
}

impl Map {
    /// Grants a lease that lives for `ttl` without renewal, and renews it in the background until
    /// the handle is dropped.
    ///
    /// # Errors
    /// [`LeaseError::TooShort`], or [`LeaseError::Decide`]: then a lease may exist that nothing
    /// renews, and expires.
    pub fn grant(&self, ttl: Duration) -> BoxFuture<'_, Result<Lease, LeaseError>> {
        Box::pin(async move {
            if ttl < LEASE_MIN {
                return Err(LeaseError::TooShort(ttl));
            }
            let ttl_ms = millis(ttl);
            let began = self.now();
            let (lease, _) = self.update_leased(&MapUpdate::Grant { ttl_ms }).await?;
            Ok(Lease::new(self, lease, ttl, began))
        })
    }

    /// Renews an existing lease, now and in the background until the handle is dropped.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub fn keep(&self, lease: Position) -> BoxFuture<'_, Result<Lease, LeaseError>> {
        Box::pin(async move {
            let began = self.now();
            let ttl = self.renew(lease).await?;
            Ok(Lease::new(self, lease, ttl, began))
        })
    }

    /// Renews a lease once. Returns its lifetime from then on.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub fn renew(&self, lease: Position) -> BoxFuture<'_, Result<Duration, LeaseError>> {
        Box::pin(async move {
            let renewed = self.update_leased(&MapUpdate::Renew(lease)).await;
            if self.is_removed() {
                return Err(LeaseError::Ended(lease));
            }
            match renewed?.1 {
                MapOutcome::LeaseAlive { ttl_ms, .. } => Ok(Duration::from_millis(ttl_ms)),
                _ => Err(LeaseError::Ended(lease)),
            }
        })
    }

    /// Ends a lease and removes all its keys at one position. Returns their number.
    ///
    /// # Errors
    /// [`LeaseError`]. After [`LeaseError::Ended`] the keys are removed, too. A retry after a lost
    /// reply gets this error.
    pub fn revoke(&self, lease: Position) -> BoxFuture<'_, Result<u64, LeaseError>> {
        Box::pin(async move {
            match self.update(&MapUpdate::Revoke(lease)).await?.1 {
                MapOutcome::Ended { keys } => Ok(keys),
                _ => Err(LeaseError::Ended(lease)),
            }
        })
    }

    /// Returns a lease, with everything acknowledged before this call applied; `None` if it has
    /// ended.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn lease(&self, lease: Position) -> BoxFuture<'_, Result<Option<LeaseState>, PlayError>> {
        Box::pin(async move { self.read(|state| state.lease(lease).cloned()).await })
    }

    /// Returns all live leases, oldest first.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn leases(&self) -> BoxFuture<'_, Result<Vec<(Position, LeaseState)>, PlayError>> {
        Box::pin(async move {
            let all = |(lease, state): (Position, &LeaseState)| (lease, state.clone());
            self.read(|state| state.leases().map(all).collect()).await
        })
    }

    /// Sets `key` to `value` and binds it to `lease`, if that is alive at the position of the
    /// write. Replays the map up to there and returns the position. Replaces an earlier binding. A
    /// later write of the key without a lease removes the binding.
    ///
    /// # Errors
    /// [`LeaseError`]. After [`LeaseError::Ended`] the key is as it was.
    pub async fn put_leased(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: Position,
    ) -> Result<Position, LeaseError> {
        let key = checked(key)?;
        let value = value.into();
        let decided = self.decide_leased(key, value, lease, None).await?;
        let (CasResult::Done(position) | CasResult::Conflict { position, .. }) = decided;
        Ok(position)
    }

    /// Like [`Map::put_leased`], if `expect` holds, too, as in [`Map::cas`].
    ///
    /// # Errors
    /// [`LeaseError`]. A conflict is not an error.
    pub async fn cas_leased(
        &self,
        key: impl Into<Bytes>,
        expect: ExpectedValue,
        value: impl Into<Bytes>,
        lease: Position,
    ) -> Result<CasResult, LeaseError> {
        let key = checked(key)?;
        let value = value.into();
        self.decide_leased(key, value, lease, Some(expect)).await
    }

    async fn decide_leased(
        &self,
        key: Bytes,
        value: Bytes,
        lease: Position,
        expect: Option<ExpectedValue>,
    ) -> Result<CasResult, LeaseError> {
        let update = MapUpdate::PutLeased {
            key,
            value,
            lease,
            expect,
        };
        let (position, outcome) = self.update(&update).await?;
        CasResult::of(position, outcome).ok_or(LeaseError::Ended(lease))
    }

    fn now(&self) -> Moment {
        self.log().host().clock.now()
    }
}

/// A lease that is renewed in the background, at a third of its lifetime, until this is dropped.
/// After that it expires, or ends at once after [`Lease::revoke`].
///
/// ```no_run
/// # async fn use_it(map: milonga_objects::Map) -> Result<(), Box<dyn std::error::Error>> {
/// let lease = map.grant(std::time::Duration::from_secs(10)).await?;
/// map.put_leased("worker/7", "10.0.0.7:80", lease.id()).await?;
/// // The key exists while this process renews the lease, and is removed soon after it dies.
/// lease.lost().await;
/// # Ok(())
/// # }
/// ```
pub struct Lease {
    map: Map,
    id: Position,
    ttl: Duration,
    renewal: LeaseRenewal,
}

impl Lease {
    fn new(map: &Map, id: Position, ttl: Duration, began: Moment) -> Self {
        let renewed = map.clone();
        let renew = move || Box::pin(renew(renewed.clone(), id)) as _;
        Self {
            map: map.clone(),
            id,
            ttl,
            renewal: LeaseRenewal::new(map.log().host(), ttl, began, Box::new(renew)),
        }
    }

    /// Position of the grant, which names the lease in [`Map::put_leased`].
    pub fn id(&self) -> Position {
        self.id
    }

    /// Lifetime without renewal.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// True if, by the local clock, the lease cannot have expired yet.
    pub fn is_held(&self) -> bool {
        self.renewal.is_held()
    }

    /// Waits until the lease has ended, or may have ([`Lease::is_held`] is false).
    pub fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.renewal.lost().await;
        })
    }

    /// Renews the lease now. Returns false if it has ended.
    ///
    /// # Errors
    /// [`DecideError`].
    pub fn renew(&self) -> BoxFuture<'_, Result<bool, DecideError>> {
        Box::pin(self.renewal.renew())
    }

    /// Ends the lease and removes all its keys at one position. Succeeds if the lease had ended
    /// before.
    ///
    /// # Errors
    /// [`DecideError`]; the lease then expires at the latest.
    pub fn revoke(self) -> BoxFuture<'static, Result<(), DecideError>> {
        Box::pin(async move {
            self.renewal.cancel();
            let lease = self.id;
            self.map.update(&MapUpdate::Revoke(lease)).await?;
            Ok(())
        })
    }
}

async fn renew(map: Map, lease: Position) -> Result<bool, DecideError> {
    let (_, outcome) = map.update_leased(&MapUpdate::Renew(lease)).await?;
    Ok(matches!(outcome, MapOutcome::LeaseAlive { .. }) && !map.is_removed())
}

#[cfg(test)]
mod tests;
