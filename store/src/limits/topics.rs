//! Measures the partitions, groups and transactional ids of users.

use std::sync::Arc;

use milonga_host::BoxFuture;
use milonga_host::sync::Mutex;
use milonga_objects::limits::{Account, DiskRoom, Meter, Room};
use milonga_objects::users::{Operation, Resource, ResourceKind};
use milonga_objects::{Objects, OpenError, TABLE_ENTRY_BYTES, View};

use crate::topics::catalog::{Catalog, TOTAL_PARTITIONS_MAX};
use crate::topics::transaction_table::TransactionTable;

/// The bytes of groups that users share. Every front end has them in memory, and no table of the
/// catalogue or the transactions that members can fill has a lower limit.
const GROUP_BYTES_MAX: u64 = 96 << 20;
/// Small disks keep at most this fraction of their reserve in groups, so that a snapshot fits.
const RESERVE_DIVISOR: u64 = 4;

type Views = (View<Catalog>, View<TransactionTable>);

/// The two objects of a namespace, which are opened at their first use.
#[derive(Clone)]
pub(super) struct NamespaceViews {
    objects: Objects,
    name: Arc<str>,
    opened: Arc<Mutex<Option<Views>>>,
}

impl NamespaceViews {
    pub(super) fn new(objects: &Objects, name: &str) -> Self {
        Self {
            objects: objects.clone(),
            name: name.into(),
            opened: Arc::default(),
        }
    }

    /// Counts something in the catalogue and in the transactions. 0 if there is no such namespace.
    async fn count(
        &self,
        in_catalog: impl FnOnce(&Catalog) -> u64,
        in_transactions: impl FnOnce(&TransactionTable) -> u64,
    ) -> Result<u64, OpenError> {
        let Some((catalog, transactions)) = self.open().await? else {
            return Ok(0);
        };
        Ok(catalog.read(in_catalog).await? + transactions.read(in_transactions).await?)
    }

    async fn open(&self) -> Result<Option<Views>, OpenError> {
        let known = self.opened.lock().clone();
        if let Some(views) = known.filter(|(catalog, _)| !catalog.is_removed()) {
            return Ok(Some(views));
        }

        let catalog = self.objects.find(&self.name).await?;
        let transactions = format!("{}/transactions", self.name);
        let found = catalog.zip(self.objects.find(&transactions).await?);
        self.opened.lock().clone_from(&found);
        Ok(found)
    }
}

/// Each topic and each partition takes an object, and so does each partition of a share group.
pub(super) struct PartitionMeter(pub(super) NamespaceViews);

impl Meter for PartitionMeter {
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async {
            let disks = DiskRoom::measure(self.0.objects.log()).await?;
            let objects_max = disks.table_bytes() / TABLE_ENTRY_BYTES;
            let count = |catalog: &Catalog| catalog.count_partitions(|_| true, |_| true);
            Ok(Room::within(
                objects_max.min(TOTAL_PARTITIONS_MAX.cast_unsigned()),
                self.0.count(count, |_| 0).await?,
            ))
        })
    }

    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        let creates_all = account.allows(Operation::Create, Resource::CLUSTER);
        let has_topic = move |name: &str| {
            let topic = Resource::named(ResourceKind::Topic, name);
            let allows = |operation| account.allows(operation, topic);
            creates_all || allows(Operation::Create) || allows(Operation::Alter)
        };
        let count = move |it: &Catalog| it.count_partitions(has_topic, |it| has_group(account, it));
        Box::pin(self.0.count(count, |_| 0))
    }
}

pub(super) struct GroupBytesMeter(pub(super) NamespaceViews);

impl Meter for GroupBytesMeter {
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async {
            let disks = DiskRoom::measure(self.0.objects.log()).await?;
            let used = self.0.count(
                |catalog| catalog.count_group_bytes(|_| true),
                |transactions| transactions.count_bytes(|_| true),
            );
            let capacity = GROUP_BYTES_MAX.min(disks.reserve_bytes / RESERVE_DIVISOR);
            Ok(Room::within(capacity, used.await?))
        })
    }

    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        let has_id = |id: &str| {
            let id = Resource::named(ResourceKind::TransactionalId, id);
            account.allows(Operation::Write, id)
        };
        Box::pin(self.0.count(
            |catalog| catalog.count_group_bytes(|it| has_group(account, it)),
            move |transactions| transactions.count_bytes(has_id),
        ))
    }
}

fn has_group(account: &Account, name: &str) -> bool {
    account.allows(Operation::Read, Resource::named(ResourceKind::Group, name))
}
