//! Transactions with an epoch each (KAFKA-40), which Kafka calls version 2. Their producers add no
//! partitions: the front end that gets a batch does it for them.
//!
//! Source: KIP-890.

use super::Transactions;
use crate::protocol::batch::BatchHeader;
use crate::protocol::error::KafkaError;
use crate::service::access::Access;
use crate::state::catalog::PartitionName;
use crate::state::partition::Partition;
use crate::state::transaction_table::{
    EpochEnd, ProducerName, TransactionTable, TransactionUpdate,
};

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
    ) -> Result<(), KafkaError> {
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
            return Ok(());
        };
        let added = Box::pin(self.add_partitions(access, id, producer, missing)).await;
        added.map_err(|error| match error {
            // The client repeats its batches, of which none is written.
            KafkaError::NotCoordinator | KafkaError::TimedOut | KafkaError::UnknownTopic => {
                KafkaError::NotWritten
            }
            other => other,
        })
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
        loop {
            let find = |all: &TransactionTable| all.get(id).cloned();
            let found = self.namespace.transactions.read(find).await?;
            let found = found.ok_or(KafkaError::UnknownProducer)?;
            match found.check_epoch_end(producer, committed)? {
                EpochEnd::Repeated => {
                    self.finish(id, found.ending).await?;
                    return Ok(found.producer);
                }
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
