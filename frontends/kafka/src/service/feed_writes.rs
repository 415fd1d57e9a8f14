//! Batches for writable change feeds, whose records put and delete etcd's keys (TXN-5).

use milonga_frontend_server::login::ServedData;
use milonga_objects::users::Resource;
use milonga_objects::{Transaction, View};
use milonga_store::StoreError;
use milonga_store::keys::keyspace::Keyspace;
use milonga_store::limits::{Demand, StoreLimits};
use milonga_store::namespace::Namespace;
use milonga_store::topics::config::settings::writable_prefix;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::key_writes::{BatchSequence, KeyWriteError, KeyWrites};
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_store::topics::partitions::producers::SendOrder;
use milonga_store::topics::records::batch::{BatchHeader, BatchRules};
use milonga_store::topics::transaction_table::{ProducerName, StagedBatch, TransactionUpdate};
use milonga_store::transaction::Transactor;
use milonga_wire::Position;

use crate::service::access::Access;

/// A batch that a producer has sent to a change feed.
pub(crate) struct FeedBatch<'a> {
    pub(crate) partition: &'a PartitionHandle,
    pub(crate) number: i32,
    pub(crate) batch: &'a bytes::Bytes,
    pub(crate) order: SendOrder,
    pub(crate) rules: BatchRules,
    /// The position since which the transactions are this cluster's.
    pub(crate) adopted: Position,
}

/// Writes the keys of a batch, or adds them to its transaction. A retry changes nothing.
pub(crate) async fn write_batch(
    namespace: &Namespace,
    limits: &StoreLimits,
    access: &Access,
    sent: FeedBatch<'_>,
) -> Result<(), AdminError> {
    let name = &sent.partition.topic;
    let topic = namespace.current_topic(name).await?;
    if topic.created != sent.partition.created {
        return Err(KafkaError::NotWritten.into());
    }

    // A retry is acknowledged, even if the settings or the grants have changed since.
    let header = BatchHeader::parse(sent.batch).ok_or(KafkaError::CorruptBatch)?;
    let sequence = BatchSequence::of(&header, sent.partition.view.stream(), sent.order);
    let original = namespace
        .transactions
        .read_stale(|all| all.original_of(&sequence?));
    if let Some(position) = original.filter(|_| !header.is_transactional()) {
        return namespace
            .log()
            .await_replicas(position)
            .await
            .or(Err(KafkaError::TimedOut.into()));
    }

    let prefix = writable_prefix(&topic.settings).ok_or_else(|| {
        let why = "a change feed takes records only with `milonga.writable=true`";
        KafkaError::TopicForbidden.because(why.to_owned())
    })?;
    let mut all =
        KeyWrites::decode(&sent.rules.prepare(sent.batch)?, prefix).map_err(|it| explain(&it))?;
    let keyspace = namespace.keys.keyspace().await.map_err(refusal)?;
    for writes in &all {
        check_rights(access, &keyspace, writes).map_err(refusal)?;
    }

    let bytes: usize = all.iter().map(KeyWrites::bytes).sum();
    let demand = Demand {
        key_bytes: all.iter().map(KeyWrites::put_bytes).sum(),
        group_bytes: if header.is_transactional() {
            bytes as u64
        } else {
            0
        },
        ..Demand::of_update(bytes)
    };
    let _admitted = limits.admit(access.account().as_ref(), || demand).await?;

    if !header.is_transactional() {
        return write_at_once(namespace, &keyspace, sequence, &all).await;
    }
    let batch = StagedBatch {
        producer: ProducerName {
            id: header.producer,
            epoch: header.epoch,
        },
        partition: (name.clone(), sent.number),
        sequence: sequence.ok_or(KafkaError::UnknownProducer)?,
        writes: all.pop().unwrap_or_default(),
    };
    stage(namespace, batch, sent.adopted).await
}

/// Adds the keys that a transaction has staged to the record of its commit.
///
/// # Errors
/// [`KafkaError::TransactionAbortable`] if a revision, the quota or the grants rule that out.
pub(crate) fn commit_staged(
    namespace: &Namespace,
    access: &Access,
    write: &mut Transaction<'_>,
    keyspace: &View<Keyspace>,
    writes: &KeyWrites,
) -> Result<(), KafkaError> {
    let written = check_rights(access, keyspace, writes)
        .and_then(|()| namespace.keys.write_keys(write, keyspace, writes));
    written.map_err(|error| match error {
        StoreError::Open(_) => KafkaError::NotReadable,
        StoreError::OtherRevision(_) => KafkaError::TransactionAbortable,
        _ => {
            // The response to a commit has no place for a message.
            tracing::warn!(%error, "a transaction cannot write its keys");
            KafkaError::TransactionAbortable
        }
    })
}

async fn stage(
    namespace: &Namespace,
    batch: StagedBatch,
    adopted: Position,
) -> Result<(), AdminError> {
    let table = &namespace.transactions;
    let id = table
        .read_local(|all| all.id_of(batch.producer.id).cloned())
        .map_err(KafkaError::from)?;
    let id = id.ok_or(KafkaError::UnknownProducer)?;
    // KAFKA-9: a change of its entry would let a producer of the original cluster commit.
    if table.read_stale(|all| all.get(&id).is_none_or(|it| it.is_older_than(adopted))) {
        return Err(KafkaError::InvalidProducerEpoch.into());
    }

    let (_, staged) = table
        .update(&TransactionUpdate::Stage { id, batch })
        .await
        .map_err(KafkaError::from)?;
    staged.map_err(|error| match error {
        KafkaError::PolicyViolation => explain(&KeyWriteError::TooLarge),
        other => other.into(),
    })
}

async fn write_at_once(
    namespace: &Namespace,
    keyspace: &View<Keyspace>,
    sequence: Option<BatchSequence>,
    all: &[KeyWrites],
) -> Result<(), AdminError> {
    let table = &namespace.transactions;
    let transaction = namespace.objects().transaction().publish_together();
    let written = transaction.run(|write| {
        if let Some(sequence) = sequence {
            match write.state_of(table)?.is_next(&sequence) {
                Ok(true) => {}
                // The original has just arrived, and the next retry finds it.
                Ok(false) => return Ok(Err(KafkaError::TimedOut)),
                Err(gap) => return Ok(Err(gap)),
            }
            write.require(table, &sequence);
            write.update(table, &TransactionUpdate::Count(sequence));
        }

        all.iter()
            .try_for_each(|writes| namespace.keys.write_keys(write, keyspace, writes))
            .map(Ok)
    });
    Ok(written
        .await
        .map_err(|error| refusal(error.into()))?
        .value?)
}

fn check_rights(
    access: &Access,
    keyspace: &View<Keyspace>,
    writes: &KeyWrites,
) -> Result<(), StoreError> {
    let Some(rights) = access.rights() else {
        return Ok(());
    };
    let rights = rights.serving(ServedData::Keyspace(
        keyspace.stream(),
        milonga_store::DEFAULT_KEYSPACE.to_owned(),
    ));
    Transactor::check_key_rights(writes, &|action, it: Resource<'_>| {
        rights.require(action, it)
    })
}

fn explain(error: &KeyWriteError) -> AdminError {
    error.code().because(error.to_string())
}

fn refusal(error: StoreError) -> AdminError {
    let code = match error {
        StoreError::Write(error) => return KafkaError::from(error).into(),
        StoreError::OverLimit(refusal) => return refusal.into(),
        StoreError::Open(_) | StoreError::Unavailable(_) => KafkaError::NotWritten,
        StoreError::UnderReplicated(_) => KafkaError::NotEnoughReplicasAfterAppend,
        StoreError::Denied(_) => KafkaError::TopicForbidden,
        StoreError::UnknownTopic(_) => KafkaError::UnknownTopic,
        StoreError::Invalid(_) | StoreError::OtherRevision(_) => KafkaError::InvalidRecord,
        StoreError::Keys(_) | StoreError::ReusedKey => KafkaError::PolicyViolation,
    };
    code.because(error.to_string())
}
