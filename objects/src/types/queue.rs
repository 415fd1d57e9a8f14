//! A replicated FIFO queue. Each element is taken by one client, permanently or with a lease.
//!
//! ```text
//! push ──▶ ready ── pop ──▶ removed
//!            ▲ │
//!            │ └─ claim ──▶ claimed ── done ──▶ removed
//!            └── release, or lease expired ┘
//! ```
//! At every position an element is either ready or claimed once. A returned element gets its old
//! place back.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::Unavailable;
use milonga_host::BoxFuture;
use milonga_host::clock::millis;
use milonga_host::observed_leases::ObservedLeases;
use milonga_wire::{Position, SpaceClass};
use serde::{Deserialize, Serialize};

use crate::error::{DecideError, PlayError, UpdateError};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::lock::LockError;
use crate::map::VersionedValue;
use crate::state_machine::estimate_image;
use crate::types::lease_renewal::{LEASE_MIN, LeaseRenewal};
use crate::{Object, ObjectPart, PartVersion, Transaction, View};

/// Update of a queue, as encoded in the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum QueueUpdate {
    /// Appends an element.
    Push(Bytes),
    /// Takes the first element.
    Pop,
    /// Removes the first element if it was pushed at this position.
    PopIf(Position),
    /// Claims the first element with a lease. The position of this update names the claim.
    Claim {
        /// Name of the worker, for display.
        owner: Bytes,
        /// Lifetime without renewal, in milliseconds.
        lease_ms: u64,
    },
    /// Renews a claim.
    Renew(Position),
    /// Removes the claimed element, since the work is done.
    Done(Position),
    /// Returns the claimed element to the queue.
    Release(Position),
    /// Expires a claim, if `renewed` was its last renewal.
    Expire {
        /// The claim.
        claim: Position,
        /// The last renewal that was seen.
        renewed: Position,
    },
}

/// An element that a worker has claimed.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct QueueClaim {
    /// The element, and the position of its push.
    pub element: VersionedValue,
    /// Name of the worker.
    pub owner: Bytes,
    /// Lifetime without renewal, in milliseconds.
    pub lease_ms: u64,
    /// Position of the last renewal.
    pub renewed: Position,
    /// Number of claims of this element, including this one.
    pub tries: u32,
}

/// State of a queue.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct QueueState {
    /// Ready elements, by rising version.
    elements: VecDeque<VersionedValue>,
    claims: BTreeMap<Position, QueueClaim>,
    /// Earlier claims of returned elements, by version.
    tries: BTreeMap<Position, u32>,
}

impl QueueState {
    /// The first ready element, and the position of its push.
    pub fn front(&self) -> Option<&VersionedValue> {
        self.elements.front()
    }

    /// All ready elements, in order.
    pub fn ready(&self) -> impl Iterator<Item = &VersionedValue> {
        self.elements.iter()
    }

    /// Number of earlier claims of the ready element that was pushed at `version`.
    pub fn tries(&self, version: Position) -> u32 {
        self.tries.get(&version).copied().unwrap_or(0)
    }

    /// All claims, by name.
    pub fn claims(&self) -> impl Iterator<Item = (Position, &QueueClaim)> {
        self.claims.iter().map(|(claim, of)| (*claim, of))
    }

    /// The claim of that name, if it is valid.
    pub fn claim(&self, claim: Position) -> Option<&QueueClaim> {
        self.claims.get(&claim)
    }

    /// Number of ready elements.
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// True if no element is ready.
    pub fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    fn pop(&mut self) -> Option<VersionedValue> {
        let element = self.elements.pop_front()?;
        self.tries.remove(&element.version);
        Some(element)
    }

    fn claim_first(&mut self, at: Position, owner: Bytes, lease_ms: u64) -> Option<VersionedValue> {
        let element = self.elements.pop_front()?;
        let before = self.tries.remove(&element.version).unwrap_or(0);
        let claim = QueueClaim {
            element: element.clone(),
            owner,
            lease_ms,
            renewed: at,
            tries: before.saturating_add(1),
        };
        self.claims.insert(at, claim);
        Some(element)
    }

    fn release(&mut self, claim: Position) -> Option<VersionedValue> {
        let QueueClaim { element, tries, .. } = self.claims.remove(&claim)?;
        self.tries.insert(element.version, tries);
        let earlier = |one: &VersionedValue| one.version < element.version;
        let place = self.elements.partition_point(earlier);
        self.elements.insert(place, element.clone());
        Some(element)
    }
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The `ready` elements follow, then the claims.
    V1 {
        ready: u64,
        tries: BTreeMap<Position, u32>,
    },
}

impl Object for QueueState {
    const KIND: &'static str = "queue";
    type Update = QueueUpdate;
    /// The element that was taken, renewed, finished or returned; `None` if the queue was empty or
    /// the claim invalid.
    type Outcome = Option<VersionedValue>;

    fn apply(&mut self, version: Position, update: QueueUpdate) -> Option<VersionedValue> {
        match update {
            QueueUpdate::Push(value) => {
                self.elements.push_back(VersionedValue { value, version });
                None
            }
            QueueUpdate::Pop => self.pop(),
            QueueUpdate::PopIf(expected) => {
                let is_first = self.front().is_some_and(|front| front.version == expected);
                is_first.then(|| self.pop()).flatten()
            }
            QueueUpdate::Claim { owner, lease_ms } => self.claim_first(version, owner, lease_ms),
            QueueUpdate::Renew(claim) => {
                let claim = self.claims.get_mut(&claim)?;
                claim.renewed = version;
                Some(claim.element.clone())
            }
            QueueUpdate::Done(claim) => Some(self.claims.remove(&claim)?.element),
            QueueUpdate::Release(claim) => self.release(claim),
            QueueUpdate::Expire { claim, renewed } => {
                let is_expired = self.claims.get(&claim)?.renewed == renewed;
                is_expired.then(|| self.release(claim)).flatten()
            }
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&SnapshotHead::V1 {
            ready: self.elements.len() as u64,
            tries: self.tries.clone(),
        });
        for element in &self.elements {
            to.write_sharing(element, &element.value);
        }
        self.claims.iter().for_each(|claim| to.write(&claim));
    }

    fn is_named_by_position(update: &QueueUpdate) -> bool {
        matches!(update, QueueUpdate::Claim { .. })
    }

    fn space(update: &QueueUpdate) -> SpaceClass {
        if matches!(update, QueueUpdate::Push(_)) {
            SpaceClass::Bulk
        } else {
            SpaceClass::Essential
        }
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        let claimed = self.claims.values().map(|claim| &claim.element);
        let all = self.elements.iter().chain(claimed);
        Some(estimate_image(all.map(|element| element.value.len())))
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let SnapshotHead::V1 { ready, tries } = from.read_required()?;
        Ok(Self {
            elements: (0..ready)
                .map(|_| from.read_required())
                .collect::<Result<_, _>>()?,
            claims: from.read_rest()?,
            tries,
        })
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        // The keys are claims. They never come back after they end.
        part.keys_version(|keys| {
            let in_range = |claim: &Position| keys.contains(&key_of(*claim));
            PartVersion::all(self.claims.keys().copied().filter(in_range))
        })
    }

    fn reset(&mut self, _: Position, mut to: Self) {
        // A roll-back returns claimed elements to the queue.
        while let Some((claim, _)) = to.claims.first_key_value() {
            let claim = *claim;
            to.release(claim);
        }
        *self = to;
    }
}

fn key_of(claim: Position) -> Bytes {
    Bytes::copy_from_slice(&claim.0.to_be_bytes())
}

/// A replicated queue.
///
/// A popped element is lost if its worker dies. Work that must be done is claimed
/// ([`Queue::claim`]): if the worker dies, the element returns to the queue, so the work may be
/// done twice. To record its result only once, write it in the transaction that ends the claim
/// ([`Transaction::done`]).
pub type Queue = View<QueueState>;

impl Queue {
    /// Appends an element. Returns its position.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub async fn push(&self, value: impl Into<Bytes>) -> Result<Position, UpdateError> {
        self.append(&QueueUpdate::Push(value.into())).await
    }

    /// Removes and returns the first element, if there is one. Appends nothing if the queue is
    /// empty, or cannot be read. Dropping this future may lose the element; use a claim to avoid
    /// that.
    ///
    /// # Errors
    /// [`DecideError`]; after [`DecideError::Undecided`] an element may have been taken:
    /// [`View::outcome_at`] returns it.
    pub fn pop(&self) -> BoxFuture<'_, Result<Option<VersionedValue>, DecideError>> {
        Box::pin(async move {
            // A queue that cannot be read would lose an element to each attempt.
            let is_empty = self.read(QueueState::is_empty).await.map_err(|error| {
                UpdateError::NotAppended(match error {
                    PlayError::Unavailable(unavailable) => unavailable,
                    other => Unavailable::Protocol(other.to_string()),
                })
            })?;
            if is_empty {
                return Ok(None);
            }
            let (_, taken) = self.update(&QueueUpdate::Pop).await?;
            Ok(taken)
        })
    }

    /// Removes and returns the first element, and waits for one if necessary. If the future is
    /// dropped, an element may be lost.
    ///
    /// # Errors
    /// As [`Queue::pop`].
    pub fn wait(&self) -> BoxFuture<'_, Result<VersionedValue, DecideError>> {
        Box::pin(self.wait_for(None, || self.pop()))
    }

    /// Like [`Queue::wait`], but returns `None` if the queue stays empty for `timeout`. An attempt
    /// that has begun by then is finished, so no element is lost.
    ///
    /// # Errors
    /// As [`Queue::pop`].
    pub async fn wait_within(
        &self,
        timeout: Duration,
    ) -> Result<Option<VersionedValue>, DecideError> {
        self.wait_for_within(timeout, || self.pop()).await
    }

    /// Claims the first element; `None` if there is none. The claim is renewed until the returned
    /// handle is dropped. If the worker dies, the element returns to the queue when `lease`
    /// expires.
    ///
    /// # Errors
    /// [`LockError`]; an element that was claimed all the same returns when its lease expires.
    pub async fn claim(
        &self,
        owner: impl Into<Bytes>,
        lease: Duration,
    ) -> Result<Option<ClaimedElement>, LockError> {
        if lease < LEASE_MIN {
            return Err(LockError::TooShort(lease));
        }
        if self.read(QueueState::is_empty).await? {
            return Ok(None);
        }

        let owner = owner.into();
        let lease_ms = millis(lease);
        let began = self.log().host().clock.now();
        let update = QueueUpdate::Claim { owner, lease_ms };
        let (position, taken) = self.update_leased(&update).await?;
        let Some(element) = taken else {
            return Ok(None);
        };

        let tries = |state: &QueueState| state.claim(position).map(|claim| claim.tries);
        let tries = self.read(tries).await?.unwrap_or(1);
        let renewed = self.clone();
        let renew = move || Box::pin(renewed.clone().renew(position)) as _;
        let host = self.log().host();
        Ok(Some(ClaimedElement {
            queue: self.clone(),
            element,
            claim: position,
            tries,
            renewal: LeaseRenewal::new(host, lease, began, Box::new(renew)),
        }))
    }

    /// Like [`Queue::claim`], but waits for an element.
    ///
    /// # Errors
    /// As [`Queue::claim`].
    pub async fn wait_to_claim(
        &self,
        owner: impl Into<Bytes>,
        lease: Duration,
    ) -> Result<ClaimedElement, LockError> {
        let owner = owner.into();
        self.wait_for(None, || self.claim(owner.clone(), lease))
            .await
    }

    /// Like [`Queue::wait_to_claim`], with a timeout as in [`Queue::wait_within`].
    ///
    /// # Errors
    /// As [`Queue::claim`].
    pub async fn claim_within(
        &self,
        owner: impl Into<Bytes>,
        lease: Duration,
        timeout: Duration,
    ) -> Result<Option<ClaimedElement>, LockError> {
        let owner = owner.into();
        self.wait_for_within(timeout, || self.claim(owner.clone(), lease))
            .await
    }

    /// [`Queue::wait_for`], until an attempt finds no element after `timeout`.
    async fn wait_for_within<T, E, F>(
        &self,
        timeout: Duration,
        take: impl Fn() -> F,
    ) -> Result<Option<T>, E>
    where
        F: Future<Output = Result<Option<T>, E>>,
    {
        let clock = &self.log().host().clock;
        let began = clock.now();
        let attempt = || async {
            let taken = take().await?;
            Ok((taken.is_some() || clock.now().since(began) >= timeout).then_some(taken))
        };
        self.wait_for(Some(timeout), attempt).await
    }

    /// Repeats `take` until there is an element, and expires unrenewed claims meanwhile. One
    /// attempt is made when `timeout` has passed.
    async fn wait_for<T, E, F>(
        &self,
        timeout: Option<Duration>,
        take: impl Fn() -> F,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<Option<T>, E>>,
    {
        let clock = &self.log().host().clock;
        let began = clock.now();
        let mut changes = self.changes();
        let mut observed = ObservedLeases::default();

        loop {
            if let Some(taken) = take().await? {
                return Ok(taken);
            }
            if let Err(error) = self.expire_unrenewed(&mut observed).await {
                tracing::debug!(%error, "could not check claims");
            }

            let left = timeout.map(|it| it.saturating_sub(clock.now().since(began)));
            let time = left.into_iter().chain(observed.next_check()).min();
            // The next attempt reports an error that lasts.
            let _ = changes.wait_within(time).await;
        }
    }

    async fn renew(self, claim: Position) -> Result<bool, DecideError> {
        let (_, element) = self.update_leased(&QueueUpdate::Renew(claim)).await?;
        Ok(element.is_some() && !self.is_removed())
    }

    /// Expires claims that were not renewed for their whole lease, by the local clock. Call it
    /// after a sync.
    pub(crate) async fn expire_unrenewed(
        &self,
        observed: &mut ObservedLeases,
    ) -> Result<(), LockError> {
        let claims = |state: &QueueState| -> Vec<_> {
            let claims = state.claims();
            let lease = |claim: &QueueClaim| Duration::from_millis(claim.lease_ms);
            claims
                .map(|(at, claim)| ((at, claim.renewed), lease(claim)))
                .collect()
        };
        let claims = self.read_local(claims)?;
        observed.observe(self.log().host().clock.now(), claims);
        for (claim, renewed) in observed.unrenewed() {
            self.update(&QueueUpdate::Expire { claim, renewed }).await?;
        }
        Ok(())
    }
}

/// A claimed element, renewed in the background until this is dropped. After that it returns to the
/// queue when the lease expires, or at once after [`ClaimedElement::release`].
pub struct ClaimedElement {
    queue: Queue,
    element: VersionedValue,
    claim: Position,
    tries: u32,
    renewal: LeaseRenewal,
}

impl ClaimedElement {
    /// The element, and the position of its push.
    pub fn element(&self) -> &VersionedValue {
        &self.element
    }

    /// Position of the claim, which names it for other processes.
    pub fn claim(&self) -> Position {
        self.claim
    }

    /// Number of claims of this element, including this one. A high number reveals work that makes
    /// every worker fail.
    pub fn tries(&self) -> u32 {
        self.tries
    }

    /// True if, by the local clock, no other worker can have the element yet.
    pub fn is_held(&self) -> bool {
        self.renewal.is_held()
    }

    /// Removes the element, since the work is done. Returns false if the claim had ended.
    ///
    /// # Errors
    /// [`DecideError`]; unless the removal took place, the element returns when the lease expires.
    pub fn done(self) -> BoxFuture<'static, Result<bool, DecideError>> {
        self.end(QueueUpdate::Done)
    }

    /// Returns the element to the queue at once. Returns false if the claim had ended.
    ///
    /// # Errors
    /// [`DecideError`]; the element then returns when the lease expires.
    pub fn release(self) -> BoxFuture<'static, Result<bool, DecideError>> {
        self.end(QueueUpdate::Release)
    }

    fn end(
        self,
        update: fn(Position) -> QueueUpdate,
    ) -> BoxFuture<'static, Result<bool, DecideError>> {
        Box::pin(async move {
            self.renewal.cancel();
            let (_, element) = self.queue.update(&update(self.claim)).await?;
            Ok(element.is_some())
        })
    }
}

impl Transaction<'_> {
    /// Ends a claim of `queue` together with the transaction, which commits only if the claim is
    /// valid at its position. Otherwise every attempt is a conflict.
    pub fn done(&mut self, queue: &Queue, claim: Position) {
        let part = ObjectPart::Key(key_of(claim));
        self.expect(queue, part, PartVersion::one(Some(claim)));
        self.update(queue, &QueueUpdate::Done(claim));
    }
}

#[cfg(test)]
mod tests;
