//! A namespace: the topics, groups and transactions that front ends of the same name share.
//!
//! Front ends and commands change it by the same code. That checks no grants.

mod groups;
mod offsets;
mod reader;
mod tiering;
mod topics;
mod writer;

use milonga_client::Log;
use milonga_host::Clock;
use milonga_objects::{Objects, OpenError, PlayError, View};
use milonga_wire::Position;

pub use self::groups::OffsetReset;
pub use self::offsets::OffsetChoice;
pub use self::reader::{PartitionRecords, TopicReader};
pub use self::topics::OtherSettings;
pub use self::writer::{PackedRecords, TopicWriter, WriteFailure};
use crate::keys::DEFAULT_KEYSPACE;
use crate::topics::catalog::{Catalog, CatalogOutcome, CatalogUpdate, TopicEntry};
use crate::topics::error::KafkaError;
use crate::topics::replicas::{AssuredCopies, ReplicaCounts};
use crate::topics::traffic::{RecordVolume, TopicTraffic, TrafficDirection};
use crate::topics::transaction_table::TransactionTable;
use crate::transaction::{Transactor, TransactorLifetime};

/// This process's copies of the two objects that every namespace has.
pub struct Namespace {
    /// The name of the catalogue.
    pub name: String,
    /// The topics, groups and front ends.
    pub catalog: View<Catalog>,
    /// The transactions of producers.
    pub transactions: View<TransactionTable>,
    /// Writes keys for writable change feeds. It loads the keyspace at its first use.
    pub keys: Transactor,
    traffic: TopicTraffic,
}

impl Namespace {
    /// Loads both objects, and creates those that do not exist.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(objects: &Objects, name: String) -> Result<Self, OpenError> {
        let catalog = objects.open::<Catalog>(&name).await?;
        catalog.sync().await?;
        let transactions = objects
            .open_under::<TransactionTable>(catalog.stream(), &format!("{name}/transactions"))
            .await?;
        // Loaded from the start: it decides what partitions hold, and when transactions take too
        // long.
        transactions.sync().await?;
        Ok(Self {
            name,
            catalog,
            transactions,
            keys: Transactor::new(objects, DEFAULT_KEYSPACE, TransactorLifetime::Server),
            traffic: TopicTraffic::default(),
        })
    }

    /// The objects that this process has open.
    pub fn objects(&self) -> &Objects {
        self.catalog.objects()
    }

    /// The log of those objects.
    pub fn log(&self) -> &Log {
        self.catalog.log()
    }

    /// The clock of this process.
    pub fn clock(&self) -> &Clock {
        &self.log().host().clock
    }

    /// Reads this process's copy of the catalogue, however old.
    pub fn read_stale<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.catalog.read_stale(read)
    }

    /// Reads a topic in that copy.
    pub fn topic<T>(&self, name: &str, read: impl FnOnce(&TopicEntry) -> T) -> Option<T> {
        self.read_stale(|catalog| catalog.topics.get(name).map(read))
    }

    /// Counts a write or a read of one partition for the metrics of its topic.
    pub fn count_traffic(
        &self,
        topic: &str,
        direction: TrafficDirection,
        outcome: Result<RecordVolume, KafkaError>,
    ) {
        self.traffic.count(&self.catalog, topic, direction, outcome);
    }

    /// Adds those counts to the metrics: see [`TopicTraffic::report`].
    pub fn report_traffic(&self) {
        self.traffic.report(&self.catalog);
    }

    /// Reads the catalogue with everything acknowledged before this call.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`].
    pub async fn read<T>(&self, read: impl FnOnce(&Catalog) -> T) -> Result<T, KafkaError> {
        let found = self.catalog.read(read).await?;
        let is_valid = !self.is_removed();
        is_valid.then_some(found).ok_or(KafkaError::NotReadable)
    }

    /// A topic, with every change that was acknowledged before this call.
    ///
    /// # Errors
    /// [`KafkaError::UnknownTopic`] or [`KafkaError::NotReadable`].
    pub async fn current_topic(&self, name: &str) -> Result<TopicEntry, KafkaError> {
        self.read(|catalog| catalog.topics.get(name).cloned())
            .await?
            .ok_or(KafkaError::UnknownTopic)
    }

    /// Updates the catalogue, and returns the outcome.
    ///
    /// # Errors
    /// The refusal of the catalogue or the log. After [`KafkaError::TimedOut`] the update may
    /// have taken place.
    pub async fn change(&self, update: &CatalogUpdate) -> Result<CatalogOutcome, KafkaError> {
        Ok(self.change_at(update).await?.1)
    }

    /// Like [`Namespace::change`], and also returns the position of the update.
    ///
    /// # Errors
    /// The same.
    pub async fn change_at(
        &self,
        update: &CatalogUpdate,
    ) -> Result<(Position, CatalogOutcome), KafkaError> {
        let (at, outcome) = self.catalog.update(update).await?;
        if self.is_removed() {
            return Err(KafkaError::NotWritten);
        }
        Ok((at, outcome?))
    }

    /// The copies that records have under the newest layout that this process knows.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`].
    pub async fn assured_copies(&self) -> Result<AssuredCopies, KafkaError> {
        let decided = self.log().layout().await.map_err(PlayError::from)?;
        Ok(AssuredCopies::of(&decided.layout))
    }

    /// The copies that the log should make of each new record, and those that it makes.
    pub async fn replica_counts(&self) -> ReplicaCounts {
        let decided = self.log().layout().await;
        decided.map_or(ReplicaCounts::SINGLE, |it| ReplicaCounts::of(&it.layout))
    }

    /// Waits until the catalogue or the transactions are removed, or lost by a forced trim. Front
    /// ends that start later serve others, so this one must stop.
    pub async fn removed(&self) {
        tokio::select! {
            biased;
            () = self.catalog.removed() => {}
            () = self.transactions.removed() => {}
        }
    }

    /// True once [`Namespace::removed`] would return.
    pub fn is_removed(&self) -> bool {
        self.catalog.is_removed() || self.transactions.is_removed()
    }

    /// Loads the transactions again if a trim has overtaken this copy: only its own sync does that.
    pub async fn reload_transactions(&self) {
        let transactions = &self.transactions;
        if transactions.read_local(|_| ()).is_err()
            && let Err(error) = transactions.sync().await
        {
            tracing::debug!(%error, "the transactions cannot be followed");
        }
    }
}
