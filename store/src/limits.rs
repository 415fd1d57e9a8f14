//! The limits of users on keys, topics and groups, for all protocols.
//!
//! A front end describes a request as a [`Demand`], and keeps the [`Admitted`] that it gets for it
//! until the write has ended. [`milonga_objects::limits`] has the rules.

mod keys;
mod topics;

use std::sync::Arc;

use milonga_host::Clock;
use milonga_objects::limits::{
    Account, Charge, Limit, LimitError, LimitUsage, MeteredPool, RECORD_OVERHEAD_BYTES,
};
use milonga_objects::{Objects, OpenError};

use self::keys::{KeyBytesMeter, KeyspaceView, LeaseHolders, LeaseMeter};
use self::topics::{GroupBytesMeter, NamespaceViews, PartitionMeter};
use crate::topics::catalog::PARTITIONS_MAX;

/// The amounts that a request may add.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Demand {
    /// Records of topics and streams.
    pub stored_bytes: u64,
    /// Keys and values.
    pub key_bytes: u64,
    /// Groups, members, offsets and transactional ids.
    pub group_bytes: u64,
    /// The record that changes keys, groups or cursors, even if that adds nothing to them.
    pub update_bytes: u64,
    /// Topics and partitions.
    pub partitions: u64,
    /// Leases. Tell their ids to [`StoreLimits::note_lease`].
    pub leases: u64,
}

impl Demand {
    /// The demand of so many records, with these bytes together.
    pub fn of_records(count: usize, bytes: usize) -> Self {
        Self {
            stored_bytes: bytes as u64 + count as u64 * RECORD_OVERHEAD_BYTES,
            ..Self::default()
        }
    }

    /// The demand of an update of so many bytes that adds nothing.
    pub fn of_update(bytes: usize) -> Self {
        Self {
            update_bytes: bytes as u64 + RECORD_OVERHEAD_BYTES,
            ..Self::default()
        }
    }

    /// The demand of a topic. A number of partitions that no topic may have is left to the checks
    /// of the topic, which refuse it better.
    pub fn of_new_topic(partitions: i32) -> Self {
        let added = Self::of_more_partitions(0, partitions).partitions;
        Self {
            partitions: added + u64::from(added > 0),
            ..Self::default()
        }
    }

    /// Like [`Demand::of_new_topic`], for a topic that grows.
    pub fn of_more_partitions(before: i32, after: i32) -> Self {
        let is_valid = (before..=PARTITIONS_MAX).contains(&after);
        Self {
            partitions: if is_valid {
                after.abs_diff(before).into()
            } else {
                0
            },
            ..Self::default()
        }
    }
}

/// An admitted [`Demand`]. Drop it once its write has ended, with whatever outcome.
#[derive(Default)]
#[must_use]
pub struct Admitted {
    _charges: Vec<Charge>,
}

/// The pools of one keyspace and one namespace. It loads neither until a limit depends on it.
#[derive(Clone)]
pub struct StoreLimits {
    stored: MeteredPool,
    keys: MeteredPool,
    groups: MeteredPool,
    updates: MeteredPool,
    partitions: MeteredPool,
    leases: MeteredPool,
    lease_holders: LeaseHolders,
    clock: Clock,
}

impl StoreLimits {
    /// Creates the pools. Sends no request.
    pub fn new(objects: &Objects, keyspace: &str, namespace: &str) -> Self {
        let log = objects.log();
        let views = NamespaceViews::new(objects, namespace);
        let keys = KeyBytesMeter {
            keyspace: KeyspaceView::new(objects, keyspace),
        };
        let leases = LeaseMeter {
            keyspace: keys.keyspace.clone(),
            holders: LeaseHolders::default(),
        };

        Self {
            stored: MeteredPool::of_stored_bytes(objects),
            keys: MeteredPool::new(Limit::KeyBytes, log, keys),
            clock: log.host().clock.clone(),
            lease_holders: Arc::clone(&leases.holders),
            leases: MeteredPool::new(Limit::Leases, log, leases),
            groups: MeteredPool::new(Limit::GroupBytes, log, GroupBytesMeter(views.clone())),
            updates: MeteredPool::of_update_bytes(log),
            partitions: MeteredPool::new(Limit::Partitions, log, PartitionMeter(views)),
        }
    }

    /// Admits a request. `demand` runs only if the client has limits.
    ///
    /// # Errors
    /// [`LimitError`].
    pub async fn admit(
        &self,
        account: Option<&Account>,
        demand: impl FnOnce() -> Demand,
    ) -> Result<Admitted, LimitError> {
        match account {
            Some(account) => Box::pin(self.admit_limited(account, demand())).await,
            None => Ok(Admitted::default()),
        }
    }

    /// Counts a lease for a user, for as long as it exists. Call it before the grant, which may
    /// take place although its caller is cancelled.
    pub fn note_lease(&self, account: Option<&Account>, lease: i64) {
        if let Some(account) = account {
            let mut holders = self.lease_holders.lock();
            let own = holders.entry(Arc::clone(account.name())).or_default();
            own.insert(lease, self.clock.now());
        }
    }

    /// True if records of so many bytes would wait for a measurement. Let the earlier writes of the
    /// connection end before that.
    pub fn would_delay_records(&self, account: Option<&Account>, bytes: usize) -> bool {
        let amount = Demand::of_records(1, bytes).stored_bytes;
        account.is_some_and(|it| self.stored.would_wait(it, amount))
    }

    /// Measures what a user has of each thing, and its limits.
    ///
    /// # Errors
    /// [`OpenError`] if the log cannot be read.
    pub async fn usage(&self, account: &Account) -> Result<Vec<LimitUsage>, OpenError> {
        let mut all = vec![];
        for (pool, _) in self.pools(Demand::default()) {
            all.push(pool.usage(account).await?);
        }
        Ok(all)
    }

    async fn admit_limited(
        &self,
        account: &Account,
        demand: Demand,
    ) -> Result<Admitted, LimitError> {
        let mut charges = vec![];
        for (pool, amount) in self.pools(demand) {
            if amount > 0 {
                charges.push(pool.take(Some(account), amount).await?);
            }
        }
        Ok(Admitted { _charges: charges })
    }

    /// Updates come last: no measurement would take back the charge of a refused request.
    fn pools(&self, demand: Demand) -> [(&MeteredPool, u64); 6] {
        [
            (&self.stored, demand.stored_bytes),
            (&self.keys, demand.key_bytes),
            (&self.groups, demand.group_bytes),
            (&self.partitions, demand.partitions),
            (&self.leases, demand.leases),
            (&self.updates, demand.update_bytes),
        ]
    }
}
