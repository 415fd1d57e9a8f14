//! Locks with leases, held by one owner at a time. Leader elections use the same type.
//!
//! ```text
//! owner     acquire ──▶ log … renew ──▶ … renew ──▶ (dies)
//! another   acquire … sees no renewal for a whole lease ──▶ expire(fence, last renewal)
//! log       renewal and expiry both have positions: the first one counts
//! ```
//! The log alone decides who holds a lock. A holder cannot be sure at every moment that it still
//! does. So actions that must not happen twice belong in transactions that check the fence
//! ([`crate::Transaction::fence`]).
//!
//! - J1 At every position at most one owner holds a lock. Its fence is the position at which it
//!   acquired the lock.
//! - J2 A holder that renewed is not expired by an observer that missed the renewal.
//! - J3 Waiting owners get the lock in the order in which they asked, with the lease that they
//!   first asked for.
//!
//! Source: Burrows, *The Chubby lock service* (OSDI '06), "Locks and sequencers", for fences; Tango
//! (SOSP '13) for the rest.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::clock::millis;
use milonga_host::observed_leases::ObservedLeases;
use milonga_host::{BoxFuture, Moment};
use milonga_wire::{Position, SpaceClass};
use serde::{Deserialize, Serialize};

use crate::error::{DecideError, PlayError};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::types::lease_renewal::LeaseRenewal;
use crate::{Object, ObjectPart, PartVersion, View};

pub use crate::types::lease_renewal::LEASE_MIN;

/// The holder of a lock, or an owner that waits for it.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct LockOwner {
    /// Name that the owner chose, visible to all clients. Different owners need different names.
    pub owner: Bytes,
    /// Position at which it acquired the lock, or began to wait.
    pub fence: Position,
    /// Position of its last renewal.
    pub renewed: Position,
    /// Lifetime without renewal, in milliseconds.
    pub lease_ms: u64,
}

/// Update of a lock, as encoded in the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum LockUpdate {
    /// Acquires the lock if it is free; otherwise waits for it, or not. Renews it if the owner
    /// holds it already.
    Acquire {
        /// Name of the owner.
        owner: Bytes,
        /// Lifetime without renewal, in milliseconds.
        lease_ms: u64,
        /// True to wait for the lock.
        waits: bool,
    },
    /// Renews the lock, if it is held by this fence.
    Renew(Position),
    /// Releases the lock, or stops waiting for it.
    Release(Position),
    /// Expires the holder with this fence, if `renewed` was its last renewal.
    Expire {
        /// The fence.
        fence: Position,
        /// The last renewal that was seen.
        renewed: Position,
    },
}

/// Outcome of an update.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum LockOutcome {
    /// The caller holds the lock by this fence, or did until it released it.
    Held(Position),
    /// The caller waits since this position, or did until it stopped.
    Waits(Position),
    /// The caller does not hold the lock; this owner does, if any.
    NotHeld(Option<LockOwner>),
}

/// State of a lock.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LockState {
    holder: Option<LockOwner>,
    waiting: VecDeque<LockOwner>,
}

impl LockState {
    /// The current holder.
    pub fn holder(&self) -> Option<&LockOwner> {
        self.holder.as_ref()
    }

    /// Waiting owners, in order.
    pub fn waiting(&self) -> impl Iterator<Item = &LockOwner> {
        self.waiting.iter()
    }

    fn is_held_by(&self, fence: Position) -> bool {
        self.holder
            .as_ref()
            .is_some_and(|holder| holder.fence == fence)
    }

    fn not_held(&self) -> LockOutcome {
        let by = self.holder.clone();
        LockOutcome::NotHeld(by)
    }

    /// Passes the lock to the next waiting owner.
    fn pass_on(&mut self, position: Position) {
        self.holder = self.waiting.pop_front().map(|next| LockOwner {
            fence: position,
            renewed: position,
            ..next
        });
    }

    fn acquire(
        &mut self,
        position: Position,
        owner: Bytes,
        lease_ms: u64,
        waits: bool,
    ) -> LockOutcome {
        let asked = LockOwner {
            owner,
            fence: position,
            renewed: position,
            lease_ms,
        };

        match &mut self.holder {
            None => {
                self.holder = Some(asked);
                LockOutcome::Held(position)
            }
            Some(holder) if holder.owner == asked.owner => {
                (holder.renewed, holder.lease_ms) = (position, lease_ms);
                LockOutcome::Held(holder.fence)
            }
            Some(_) if !waits => self.not_held(),
            Some(_) => {
                let mut waiting = self.waiting.iter();
                if let Some(own) = waiting.find(|waiting| waiting.owner == asked.owner) {
                    return LockOutcome::Waits(own.fence);
                }
                self.waiting.push_back(asked);
                LockOutcome::Waits(position)
            }
        }
    }
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The holder; the waiting clients follow.
    V1(Option<LockOwner>),
}

impl Object for LockState {
    const KIND: &'static str = "lock";
    type Update = LockUpdate;
    type Outcome = LockOutcome;

    fn apply(&mut self, position: Position, update: LockUpdate) -> LockOutcome {
        match update {
            LockUpdate::Acquire {
                owner,
                lease_ms,
                waits,
            } => return self.acquire(position, owner, lease_ms, waits),
            LockUpdate::Renew(fence) => {
                if let Some(holder) = self.holder.as_mut().filter(|holder| holder.fence == fence) {
                    holder.renewed = position;
                    return LockOutcome::Held(fence);
                }
            }
            LockUpdate::Release(fence) => {
                if self.is_held_by(fence) {
                    self.pass_on(position);
                    return LockOutcome::Held(fence);
                }
                let before = self.waiting.len();
                self.waiting.retain(|waiting| waiting.fence != fence);
                if self.waiting.len() < before {
                    return LockOutcome::Waits(fence);
                }
            }
            LockUpdate::Expire { fence, renewed } => {
                // J2.
                let holder = self.holder.as_ref();
                if holder.is_some_and(|holder| (holder.fence, holder.renewed) == (fence, renewed)) {
                    self.pass_on(position);
                }
            }
        }
        self.not_held()
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&SnapshotHead::V1(self.holder.clone()));
        self.waiting.iter().for_each(|waiting| to.write(waiting));
    }

    fn is_named_by_position(update: &LockUpdate) -> bool {
        matches!(update, LockUpdate::Acquire { .. })
    }

    fn space(_: &LockUpdate) -> SpaceClass {
        SpaceClass::Essential
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1(holder) = from.read_required()?;
        let waiting = from.read_rest()?;
        Ok(Self { holder, waiting })
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        // The only key is the fence, which renewals don't change.
        part.keys_version(|_| PartVersion::one(self.holder.as_ref().map(|holder| holder.fence)))
    }

    fn reset(&mut self, _: Position, _: Self) {
        // A roll-back leaves locks as they are: an earlier holder must not hold the lock again.
    }
}

/// A replicated lock.
pub type Lock = View<LockState>;

/// Reason why a lock was not acquired.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The lease is too short.
    #[error(
        "a lease of {0:?} is too short to survive a server crash; the minimum is {LEASE_MIN:?}"
    )]
    TooShort(Duration),
    /// The lock's name was removed, so other clients may hold another lock of that name.
    #[error("the lock was removed; open it again")]
    Removed,
    /// The lock could not be replayed.
    #[error(transparent)]
    Play(PlayError),
    /// The update is not known to have taken place.
    #[error(transparent)]
    Decide(DecideError),
}

impl From<PlayError> for LockError {
    fn from(error: PlayError) -> Self {
        if matches!(error, PlayError::Removed) {
            return Self::Removed;
        }
        Self::Play(error)
    }
}

impl From<DecideError> for LockError {
    fn from(error: DecideError) -> Self {
        if matches!(error, DecideError::Update(crate::UpdateError::Removed)) {
            return Self::Removed;
        }
        Self::Decide(error)
    }
}

impl Lock {
    /// Returns the holder, with everything acknowledged before this call applied. In an election,
    /// that is the leader.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn holder(&self) -> BoxFuture<'_, Result<Option<LockOwner>, PlayError>> {
        Box::pin(async move { self.read(|state| state.holder.clone()).await })
    }

    /// Acquires the lock if it is free. Returns `None` if it is held, even by a process that died:
    /// its lease must expire first. Caretakers and waiting clients ([`Lock::acquire`]) expire it.
    /// Calls with the same `owner` share the lock, and must use the same `lease`.
    ///
    /// # Errors
    /// [`LockError`].
    pub async fn try_acquire(
        &self,
        owner: impl Into<Bytes>,
        lease: Duration,
    ) -> Result<Option<LockGuard>, LockError> {
        let request = request(owner.into(), lease, false)?;
        let began = self.now();
        let (_, outcome) = self.update_leased(&request).await?;
        self.check_named()?;
        Ok(match outcome {
            LockOutcome::Held(fence) => Some(LockGuard::new(self, fence, lease, began)),
            LockOutcome::Waits(_) | LockOutcome::NotHeld(_) => None,
        })
    }

    /// Acquires the lock, and waits for it as long as necessary, behind earlier callers. Holders
    /// that don't renew lose the lock when their lease expires. After dropping this future, call
    /// [`Lock::forget`]; otherwise the owner still gets its turn, for one lease. Calls with the
    /// same `owner` share the lock, and must use the same `lease`.
    ///
    /// # Errors
    /// [`LockError`].
    pub async fn acquire(
        &self,
        owner: impl Into<Bytes>,
        lease: Duration,
    ) -> Result<LockGuard, LockError> {
        let owner = owner.into();
        let request = request(owner.clone(), lease, true)?;
        let mut observed = ObservedLeases::default();
        // The request itself is the first change.
        let mut changes = self.changes();

        let mut began = self.now();
        let (_, outcome) = self.update_leased(&request).await?;
        self.check_named()?;
        if let LockOutcome::Held(fence) = outcome {
            return Ok(LockGuard::new(self, fence, lease, began));
        }

        loop {
            let check = observed.next_check().unwrap_or(lease / 4);
            changes.wait_within(Some(check)).await?;
            began = self.now();
            let found = |state: &LockState| {
                let waits = state.waiting().any(|waiting| waiting.owner == owner);
                (state.holder.clone(), waits)
            };
            let (holder, waits) = self.read(found).await?;
            self.check_named()?;

            match holder {
                Some(holder) if holder.owner == owner => {
                    // An owner that was waiting already keeps its first lease (J3).
                    let lease = Duration::from_millis(holder.lease_ms);
                    let held = LockGuard::new(self, holder.fence, lease, began);
                    // The turn may have expired before this client noticed it. Then it asks again.
                    if held.renew().await? {
                        return Ok(held);
                    }
                }
                // The owner no longer waits: it was expired, or released by another client under
                // its name.
                Some(_) | None if !waits => drop(self.update_leased(&request).await?),
                Some(holder) => self.expire_unrenewed(&holder, &mut observed).await?,
                None => {}
            }
        }
    }

    /// Releases the lock if `owner` holds it, and removes it from the queue. Necessary after an
    /// [`Lock::acquire`] that was dropped.
    ///
    /// # Errors
    /// [`LockError`]; the lock is then free when the lease expires.
    pub fn forget<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<(), LockError>> {
        Box::pin(async move {
            let own = |state: &LockState| {
                let mut all = state.holder.iter().chain(&state.waiting);
                all.find(|one| one.owner == owner).map(|one| one.fence)
            };
            while let Some(fence) = self.read(own).await? {
                self.update(&LockUpdate::Release(fence)).await?;
            }
            Ok(())
        })
    }

    fn check_named(&self) -> Result<(), LockError> {
        if self.is_removed() {
            return Err(LockError::Removed);
        }
        Ok(())
    }

    fn now(&self) -> Moment {
        self.log().host().clock.now()
    }

    /// Expires a holder that did not renew for its whole lease, by the local clock.
    pub(crate) async fn expire_unrenewed(
        &self,
        holder: &LockOwner,
        observed: &mut ObservedLeases,
    ) -> Result<(), LockError> {
        let lease = (holder.fence, holder.renewed);
        observed.observe(
            self.now(),
            [(lease, Duration::from_millis(holder.lease_ms))],
        );
        for (fence, renewed) in observed.unrenewed() {
            self.update(&LockUpdate::Expire { fence, renewed }).await?;
        }
        Ok(())
    }
}

/// The update that acquires a lock.
fn request(owner: Bytes, lease: Duration, waits: bool) -> Result<LockUpdate, LockError> {
    if lease < LEASE_MIN {
        return Err(LockError::TooShort(lease));
    }
    Ok(LockUpdate::Acquire {
        owner,
        lease_ms: millis(lease),
        waits,
    })
}

/// A held lock, renewed in the background until this is dropped. After that it is free when the
/// lease expires, or at once after [`LockGuard::release`].
pub struct LockGuard {
    lock: Lock,
    fence: Position,
    renewal: LeaseRenewal,
}

impl LockGuard {
    fn new(lock: &Lock, fence: Position, lease: Duration, began: Moment) -> Self {
        let renewed = lock.clone();
        let renew = move || Box::pin(renew(renewed.clone(), fence)) as _;
        Self {
            lock: lock.clone(),
            fence,
            renewal: LeaseRenewal::new(lock.log().host(), lease, began, Box::new(renew)),
        }
    }

    /// Position at which the lock was acquired. Transactions check it, so that earlier holders
    /// cannot write.
    pub fn fence(&self) -> Position {
        self.fence
    }

    /// True if, by the local clock, no other client can hold the lock yet. A process that is
    /// suspended after this check may act too late: see [`crate::Transaction::fence`].
    pub fn is_held(&self) -> bool {
        self.renewal.is_held()
    }

    /// Time until another client may hold the lock, by the local clock, if it is not renewed again.
    pub fn remaining(&self) -> Duration {
        self.renewal.remaining()
    }

    /// Renews the lock now. Returns false if it is lost.
    ///
    /// # Errors
    /// [`DecideError`].
    pub fn renew(&self) -> BoxFuture<'_, Result<bool, DecideError>> {
        Box::pin(self.renewal.renew())
    }

    /// Releases the lock. Returns false if it was lost before.
    ///
    /// # Errors
    /// [`DecideError`]; the lock is then free when the lease expires, at the latest.
    pub fn release(self) -> BoxFuture<'static, Result<bool, DecideError>> {
        Box::pin(async move {
            self.renewal.cancel();
            let fence = self.fence;
            let (_, outcome) = self.lock.update(&LockUpdate::Release(fence)).await?;
            Ok(!matches!(outcome, LockOutcome::NotHeld(_)))
        })
    }
}

async fn renew(lock: Lock, fence: Position) -> Result<bool, DecideError> {
    let (_, outcome) = lock.update_leased(&LockUpdate::Renew(fence)).await?;
    Ok(matches!(outcome, LockOutcome::Held(_)) && !lock.is_removed())
}

impl crate::Transaction<'_> {
    /// Commits the transaction only if `lock` is held by this fence at the transaction's position.
    /// Otherwise every attempt is a conflict. A transaction without writes has no position, and is
    /// not checked.
    pub fn fence(&mut self, lock: &Lock, fence: Position) {
        self.expect(
            lock,
            ObjectPart::Key(Bytes::new()),
            PartVersion::one(Some(fence)),
        );
    }
}

#[cfg(test)]
mod tests;
