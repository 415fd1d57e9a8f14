//! The entry point for programs and tools.

use std::sync::Arc;

use milonga_client::Log;
use milonga_objects::{Objects, OpenError};

use crate::key_client::KeyClient;
use crate::keys::DEFAULT_KEYSPACE;
use crate::topics::DEFAULT_NAMESPACE;
use crate::topics::catalog::GroupPartition;
use crate::topics::outbox::Topic;
use crate::topics::records::batch::TopicRecord;
use crate::transaction::branches::StoreTransaction;
use crate::transaction::error::StoreError;
use crate::transaction::outcome::StoreOutcome;
use crate::transaction::{Transactor, TransactorLifetime};

/// The keys and topics of one cluster. Clones share the copies that this process has replayed.
#[derive(Clone)]
pub struct Store {
    objects: Objects,
    transactor: Arc<Transactor>,
}

impl Store {
    /// Creates a store on `log`. Sends no request.
    pub fn new(log: &Log) -> Self {
        let objects = Objects::new(log);
        let transactor = Transactor::new(&objects, DEFAULT_KEYSPACE, TransactorLifetime::Program);
        Self {
            objects,
            transactor: Arc::new(transactor),
        }
    }

    /// Runs a transaction over keys, records and offsets. All steps of one branch take place, or
    /// none. Afterwards every request at any front end sees them.
    ///
    /// The first call loads the keyspace and the list of topics into this process. The transaction
    /// may take place although this future was dropped.
    ///
    /// # Errors
    /// [`StoreError`]. Nothing was changed, unless [`StoreError::is_unknown`].
    pub async fn transact(
        &self,
        transaction: &StoreTransaction,
    ) -> Result<StoreOutcome, StoreError> {
        self.transactor.transact(transaction, &|_, _| true).await
    }

    /// Returns the offset that a group has committed in a partition; `None` if it has none.
    ///
    /// # Errors
    /// [`StoreError`], also if the topic or the partition does not exist.
    pub async fn committed_offset(&self, name: &GroupPartition) -> Result<Option<i64>, StoreError> {
        Box::pin(self.transactor.offset_of(name)).await
    }

    /// Reads up to about 1 MiB of records with their offsets, from the offset `from` on, or from
    /// the oldest that the partition keeps. Returns none at its end, and does not wait for more.
    ///
    /// It reads as a `read_committed` consumer does: it skips aborted records, and stops before an
    /// open transaction. It joins no group, and a header without a value gets an empty one.
    ///
    /// # Errors
    /// [`StoreError`], also if the partition does not exist, or ends below `from`.
    pub async fn read(
        &self,
        topic: &str,
        partition: i32,
        from: i64,
    ) -> Result<Vec<(i64, TopicRecord)>, StoreError> {
        Box::pin(
            self.transactor
                .read(topic, partition, from.max(0).cast_unsigned()),
        )
        .await
    }

    /// The objects of the log, for transactions, and for maps or locks beside the keys and topics.
    /// They can decide the transactions of front ends, and write snapshots of all but partitions.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// Opens the default keyspace, and creates it if there is none. [`KeyClient::open`] opens
    /// others.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn keys(&self) -> Result<KeyClient, OpenError> {
        KeyClient::open(&self.objects, DEFAULT_KEYSPACE).await
    }

    /// Opens a topic of the default namespace; `None` if there is none.
    /// [`Topic::open`] opens those of others.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn topic(&self, name: &str) -> Result<Option<Topic>, OpenError> {
        Topic::open(&self.objects, DEFAULT_NAMESPACE, name).await
    }
}
