//! A namespace: the topics, groups and transactions that front ends of the same name share.

use milonga_client::Log;
use milonga_host::Clock;
use milonga_objects::{Objects, OpenError, PlayError, View};
use milonga_store::DEFAULT_KEYSPACE;
use milonga_store::topics::catalog::{Catalog, CatalogOutcome, CatalogUpdate, TopicEntry};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::transaction_table::TransactionTable;
use milonga_store::transaction::{Transactor, TransactorLifetime};
use milonga_wire::Position;

use crate::state::replicas::ReplicaCounts;

/// This front end's copies of the two objects that every namespace has.
pub(crate) struct Namespace {
    pub(crate) name: String,
    pub(crate) catalog: View<Catalog>,
    pub(crate) transactions: View<TransactionTable>,
    /// Writes keys for writable change feeds. It loads the keyspace at its first use.
    pub(crate) keys: Transactor,
}

impl Namespace {
    /// Loads both objects, and creates those that do not exist.
    pub(crate) async fn open(objects: &Objects, name: String) -> Result<Self, OpenError> {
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
        })
    }

    /// The objects that this front end has open.
    pub(crate) fn objects(&self) -> &Objects {
        self.catalog.objects()
    }

    pub(crate) fn log(&self) -> &Log {
        self.catalog.log()
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.log().host().clock
    }

    /// Reads this front end's copy of the catalogue, however old.
    pub(crate) fn read_stale<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.catalog.read_stale(read)
    }

    /// Reads a topic in that copy.
    pub(crate) fn topic<T>(&self, name: &str, read: impl FnOnce(&TopicEntry) -> T) -> Option<T> {
        self.read_stale(|catalog| catalog.topics.get(name).map(read))
    }

    /// Reads the catalogue with everything acknowledged before this call.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&Catalog) -> T) -> Result<T, KafkaError> {
        let found = self.catalog.read(read).await?;
        let is_valid = !self.is_removed();
        is_valid.then_some(found).ok_or(KafkaError::NotReadable)
    }

    /// A topic, with every change that was acknowledged before this call.
    pub(crate) async fn current_topic(&self, name: &str) -> Result<TopicEntry, KafkaError> {
        self.read(|catalog| catalog.topics.get(name).cloned())
            .await?
            .ok_or(KafkaError::UnknownTopic)
    }

    /// Updates the catalogue, and returns the outcome.
    pub(crate) async fn change(
        &self,
        update: &CatalogUpdate,
    ) -> Result<CatalogOutcome, KafkaError> {
        Ok(self.change_at(update).await?.1)
    }

    /// Like [`Namespace::change`], and also returns the position of the update.
    pub(crate) async fn change_at(
        &self,
        update: &CatalogUpdate,
    ) -> Result<(Position, CatalogOutcome), KafkaError> {
        let (at, outcome) = self.catalog.update(update).await?;
        if self.is_removed() {
            return Err(KafkaError::NotWritten);
        }
        Ok((at, outcome?))
    }

    /// The number of copies that the log guarantees for each acknowledged record.
    pub(crate) async fn log_replicas(&self) -> Result<u16, KafkaError> {
        let decided = self.log().layout().await.map_err(PlayError::from)?;
        Ok(decided.layout.settings.needed())
    }

    /// The copies that the log should make of each new record, and those that it makes.
    pub(crate) async fn replica_counts(&self) -> ReplicaCounts {
        let decided = self.log().layout().await;
        decided.map_or(ReplicaCounts::SINGLE, |it| ReplicaCounts::of(&it.layout))
    }

    /// Waits until the catalogue or the transactions are removed, or lost by a forced trim. Front
    /// ends that start later serve others, so this one must stop.
    pub(crate) async fn removed(&self) {
        tokio::select! {
            biased;
            () = self.catalog.removed() => {}
            () = self.transactions.removed() => {}
        }
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.catalog.is_removed() || self.transactions.is_removed()
    }

    /// Loads the transactions again if a trim has overtaken this copy: only its own sync does that.
    pub(crate) async fn reload_transactions(&self) {
        let transactions = &self.transactions;
        if transactions.read_local(|_| ()).is_err()
            && let Err(error) = transactions.sync().await
        {
            tracing::debug!(%error, "the transactions cannot be followed");
        }
    }
}
