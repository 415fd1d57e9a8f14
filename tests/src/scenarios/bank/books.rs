//! The bank's keys, topic and group, and the ways to read them.

use bytes::Bytes;
use milonga_client::Log;
use milonga_objects::{AtError, View};
use milonga_store::keys::keyspace::Keyspace;
use milonga_store::keys::messages::RangeRequest;
use milonga_store::topics::catalog::{Catalog, CatalogUpdate};
use milonga_store::topics::open::open_partition;
use milonga_store::topics::partitions::partition::Partition;
use milonga_store::{DEFAULT_KEYSPACE, DEFAULT_NAMESPACE, GroupPartition, Store, StoreError};
use milonga_wire::Position;

use crate::invariants::bank::{BankState, PartitionState};

pub(super) const TOPIC: &str = "transfers";
pub(super) const PARTITIONS: i32 = 2;

pub(super) fn account_key(account: usize) -> String {
    format!("/account/{account}")
}

pub(super) fn total_key(partition: i32) -> String {
    format!("/total/{partition}")
}

pub(super) fn progress(partition: i32) -> GroupPartition {
    GroupPartition::new("audit", TOPIC, partition)
}

/// A number with so many spaces that a few of them are worth a trim.
pub(super) fn padded(number: i64) -> String {
    format!("{number:700}")
}

/// The number in a value; 0 without one.
pub(super) fn number_in(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |it| {
        String::from_utf8_lossy(it)
            .trim()
            .parse()
            .expect("all values are numbers")
    })
}

/// The number in a key, and the revision of its last change.
pub(super) fn read_key(keyspace: &Keyspace, key: String) -> (i64, i64) {
    let request = RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    let found = keyspace.range(&request).expect("no import runs").kvs.pop();
    found.map_or((0, 0), |it| (number_in(Some(&it.value)), it.mod_revision))
}

/// Creates the topic, unless it exists.
pub(super) async fn found_bank(log: &Log) -> Result<(), StoreError> {
    let catalog: View<Catalog> = Store::new(log).objects().open(DEFAULT_NAMESPACE).await?;
    let create = CatalogUpdate::CreateTopic {
        name: TOPIC.into(),
        partitions: PARTITIONS,
        settings: [].into(),
    };
    let _ = catalog.update(&create).await?;
    Ok(())
}

/// Reads the transfers of each partition, and the state, of a quiet cluster.
pub(super) async fn read_bank(
    log: &Log,
) -> Result<(Vec<Vec<usize>>, BankState), Box<dyn std::error::Error>> {
    // A copy of the log may end before the topic.
    found_bank(log).await?;

    let store = Store::new(log);
    let mut records = vec![];
    for partition in 0..PARTITIONS {
        let mut numbers = vec![];
        while let some @ [_, ..] = &store
            .read(TOPIC, partition, numbers.len().try_into()?)
            .await?[..]
        {
            numbers.extend(
                some.iter()
                    .map(|(_, it)| number_in(it.value.as_ref()).unsigned_abs() as usize),
            );
        }
        records.push(numbers);
    }

    let books = BankBooks::open(&store).await?;
    let last = log.append("audit").await?;
    Ok((records, books.state_at(last).await?))
}

/// All objects of the bank.
pub(super) struct BankBooks {
    pub(super) keyspace: View<Keyspace>,
    pub(super) catalog: View<Catalog>,
    pub(super) partitions: Vec<View<Partition>>,
}

impl BankBooks {
    pub(super) async fn open(store: &Store) -> Result<Self, StoreError> {
        let catalog: View<Catalog> = store.objects().open(DEFAULT_NAMESPACE).await?;
        let created = catalog.read(|it| it.topics[TOPIC].created).await?;

        let mut partitions = vec![];
        for number in 0..PARTITIONS {
            partitions
                .push(open_partition(&catalog, DEFAULT_NAMESPACE, TOPIC, number, created).await?);
        }
        Ok(Self {
            keyspace: store.objects().open(DEFAULT_KEYSPACE).await?,
            catalog,
            partitions,
        })
    }

    /// Replays each object by itself, so that none helps to decide the transactions of another.
    pub(super) async fn state_at(&self, position: Position) -> Result<BankState, AtError> {
        let keyspace = self.keyspace.at(position).await?;
        let catalog = self.catalog.at(position).await?;

        let mut partitions = vec![];
        for (number, partition) in (0..).zip(&self.partitions) {
            partitions.push(PartitionState {
                end: partition.at(position).await?.bounds().1 as usize,
                offset: catalog
                    .offset_of(&progress(number))
                    .unwrap_or(0)
                    .unsigned_abs() as usize,
                total: read_key(&keyspace, total_key(number)).0,
            });
        }
        Ok(BankState {
            balances: std::array::from_fn(|account| read_key(&keyspace, account_key(account)).0),
            partitions,
        })
    }
}
