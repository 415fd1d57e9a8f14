//! Transactions with an epoch each (KAFKA-40), which Kafka calls version 2. Their producers add no
//! partitions: the front end that gets a batch does it for them.
//!
//! Source: KIP-890.

use std::time::Duration;

use milonga_store::topics::catalog::PartitionName;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::partition::{Partition, PartitionUpdate};
use milonga_store::topics::partitions::partition_handle::AppendResult;
use milonga_store::topics::records::batch::BatchHeader;
use milonga_store::topics::transaction_table::{
    EpochEnd, ProducerName, TransactionTable, TransactionUpdate,
};
use tokio::sync::oneshot;

use super::{Transactions, check_writable};
use crate::service::access::Access;

/// The updates that begin a transaction in partitions. Each is queued in front of the partition's
/// batch, so both share one append.
#[derive(Default)]
pub(crate) struct QueuedBegins(Vec<oneshot::Receiver<AppendResult>>);

impl QueuedBegins {
    /// False if a `Begin` may be missing. A batch that finds no transaction must then be retried.
    pub(crate) async fn are_written(self) -> bool {
        for begin in self.0 {
            if !matches!(begin.await, Ok(Ok(_))) {
                return false;
            }
        }
        true
    }
}

impl Transactions {
    /// Adds the partitions of a request's batches to the transaction of their producer, unless they
    /// belong to it. After an error no batch may be written. Partitions that cannot be written are
    /// left out, and so are the batches of a second producer: their writes fail by themselves.
    ///
    /// This front end's copy of a partition may be old. That costs a needless record at most, since
    /// the partition checks each batch again.
    pub(crate) async fn add_partitions_of(
        &self,
        access: &Access,
        id: &str,
        batches: Vec<(PartitionName, BatchHeader)>,
    ) -> Result<QueuedBegins, KafkaError> {
        let mut producer = None;
        let mut missing = vec![];
        for (name, header) in batches {
            let sender = ProducerName {
                id: header.producer,
                epoch: header.epoch,
            };
            if !header.is_transactional() || *producer.get_or_insert(sender) != sender {
                continue;
            }

            let partition = match self.partitions.open(&name.0, name.1).await {
                Ok(partition) => partition,
                Err(KafkaError::UnknownTopic) => continue,
                Err(error) => return Err(error),
            };
            let is_added = |it: &Partition| it.is_in_transaction(&header);
            if !partition.view.read_local(is_added).unwrap_or(false) {
                missing.push(name);
            }
        }

        let Some(producer) = producer.filter(|_| !missing.is_empty()) else {
            return Ok(QueuedBegins::default());
        };
        let added = Box::pin(self.add_to_epoch(access, id, producer, missing)).await;
        added.map_err(|error| match error {
            // The client repeats its batches, of which none is written.
            KafkaError::NotCoordinator | KafkaError::TimedOut | KafkaError::UnknownTopic => {
                KafkaError::NotWritten
            }
            other => other,
        })
    }

    /// Like [`Transactions::add_partitions`], without reading the entry first. The epoch names the
    /// transaction, so the table can check the update alone, and the front ends that get batches of
    /// one transaction at the same time do not conflict.
    async fn add_to_epoch(
        &self,
        access: &Access,
        id: &str,
        producer: ProducerName,
        added: Vec<PartitionName>,
    ) -> Result<QueuedBegins, KafkaError> {
        check_writable(access, &added)?;
        let arrival = self.arrival();
        self.check_cluster(id).await?;
        self.check_timely(arrival, None)?;

        let transactions = &self.namespace.transactions;
        // This also brings the catalogue up to date.
        let (at, extended) = transactions
            .update(&self.extension(id, producer, added.clone()))
            .await?;
        let began = transactions.read_local(|all| all.of(id, producer).ok()?.began);
        match (extended, began) {
            (Ok(()), Ok(Some(began))) if began <= at => {
                let begin = PartitionUpdate::Begin {
                    producer: producer.id,
                    epoch: producer.epoch,
                    transaction: began,
                };
                let mut queued = vec![];
                for (topic, number) in &added {
                    let partition = self.partitions.open(topic, *number).await?;
                    // A front end that has the entry must also know the topic, or its marker would
                    // go to an earlier one of that name. The retry changes the entry again.
                    if partition.created > at {
                        return Err(KafkaError::NotWritten);
                    }
                    queued.push(self.partitions.enqueue(&partition, &begin, Duration::MAX)?);
                }
                Ok(QueuedBegins(queued))
            }
            // The previous transaction lacks its markers, or this one has ended.
            _ => self
                .add_partitions(access, id, producer, added)
                .await
                .map(|()| QueuedBegins::default()),
        }
    }

    /// Commits or aborts the transaction of a producer, and ends its epoch. Returns its next name,
    /// once all markers are written. A repeated request gets the same answer.
    pub(crate) async fn end_epoch(
        &self,
        access: &Access,
        id: &str,
        producer: ProducerName,
        committed: bool,
    ) -> Result<ProducerName, KafkaError> {
        self.check_cluster(id).await?;
        let transactions = &self.namespace.transactions;
        let find = |all: &TransactionTable| all.get(id).cloned();
        // The decision checks its entry in the log, so an old copy costs an attempt at most.
        let mut known = transactions
            .read_stale(find)
            .filter(|it| it.producer == producer && it.began.is_some());

        loop {
            let found = match known.take() {
                Some(known) => Some(known),
                None => transactions.read(find).await?,
            };
            let found = found.ok_or(KafkaError::UnknownProducer)?;
            match found.check_epoch_end(producer, committed)? {
                EpochEnd::Repeated => {
                    self.finish(id, found.ending).await?;
                    return Ok(found.producer);
                }
                EpochEnd::TooLate if self.is_refused(id) => {
                    return Err(KafkaError::TransactionAbortable);
                }
                // Kafka Streams recovers from being fenced, but ends at an invalid state.
                EpochEnd::TooLate => return Err(KafkaError::InvalidProducerEpoch),
                EpochEnd::Due => {
                    let next = producer.next(self.fresh_producer_id());
                    let end = TransactionUpdate::End {
                        id: id.to_owned(),
                        committed,
                        next: Some(next),
                    };
                    if self.write_end(access, found, &end).await? {
                        return Ok(next);
                    }
                }
            }
        }
    }
}
