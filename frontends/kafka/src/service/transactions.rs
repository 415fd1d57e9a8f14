//! Transactions of producers at a front end. Any front end may serve any transaction: the log
//! decides. The partitions of a transaction are not loaded for that: they only get records, in
//! groups, and each ignores those that come late or twice.

mod epochs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_objects::users::Operation;
use milonga_objects::{DecideError, TransactError, View, Writes};
use milonga_store::namespace::Namespace;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use milonga_wire::{Position, StreamId};

pub(crate) use self::epochs::QueuedBegins;
use milonga_store::topics::catalog::{
    CatalogUpdate, CommittedOffset, PartitionName, check_metadata,
};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::partition::{Partition, PartitionUpdate};
use milonga_store::topics::transaction_table::{
    PendingMarkers, ProducerName, ProducerTransaction, TransactionTable, TransactionUpdate, part_of,
};

use crate::service::access::Access;
use crate::service::feed_writes::commit_staged;
use crate::service::groups::{Groups, MemberName};
use crate::service::log_follower::LogFollower;
use crate::service::membership::Membership;
use crate::service::partitions::Partitions;

/// Markers that fit into the record of a decision, beside the transactions, catalogue and keys.
const MARKERS_WITH_DECISION: usize = STREAMS_PER_ENTRY_MAX - 3;
/// Groups of partitions that are written to at the same time.
const CONCURRENT_GROUPS: usize = 32;
/// Time after a decision from which any front end writes its missing markers.
const MARKERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time that a transaction may stay open, as in Kafka.
pub(crate) const TIMEOUT_MS_MAX: i32 = 900_000;
/// Time after which a client may have repeated its request at another front end, and gone on.
const LATE_AFTER: Duration = Duration::from_secs(1);

/// The state of a front end when a request arrived. Requests do not name their transaction, so this
/// is needed to keep a delayed one from changing the next transaction.
#[derive(Clone, Copy)]
pub(crate) struct RequestArrival {
    at: Moment,
    period: Option<u64>,
    /// The transactions had been replayed up to here.
    played: Position,
}

/// Begins, extends and ends the transactions of producers, and aborts those that take too long.
pub(crate) struct Transactions {
    namespace: Arc<Namespace>,
    follower: Arc<LogFollower>,
    membership: Arc<Membership>,
    partitions: Arc<Partitions>,
    groups: Arc<Groups>,
    /// Transactions that are not finished, each with the position at which it began unless it is
    /// decided, and with the moment at which that was first seen here.
    open_since: Mutex<BTreeMap<String, (Option<Position>, Moment)>>,
}

impl Transactions {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        follower: Arc<LogFollower>,
        membership: Arc<Membership>,
        partitions: Arc<Partitions>,
        groups: Arc<Groups>,
    ) -> Self {
        Self {
            namespace,
            follower,
            membership,
            partitions,
            groups,
            open_since: Mutex::default(),
        }
    }

    /// An id for a new producer. It is random, so that no two front ends assign the same one.
    pub(crate) fn fresh_producer_id(&self) -> i64 {
        (self.namespace.log().host().random.next() >> 1).cast_signed()
    }

    /// Assigns a producer id and epoch, and aborts the transaction of the previous producer.
    pub(crate) async fn begin_producer(
        &self,
        access: &Access,
        id: &str,
        timeout_ms: i32,
        expected: Option<ProducerName>,
    ) -> Result<ProducerName, KafkaError> {
        if id.is_empty() {
            return Err(KafkaError::InvalidRequest);
        }
        if !(1..=TIMEOUT_MS_MAX).contains(&timeout_ms) {
            return Err(KafkaError::InvalidTransactionTimeout);
        }

        let fresh = self.fresh_producer_id();
        let arrival = self.arrival();
        let adopted = self.adopted()?;
        loop {
            let find = |all: &TransactionTable| all.get(id).cloned();
            let before = self.namespace.transactions.read(find).await?;
            self.check_timely(arrival, before.as_ref())?;

            if let (Some(before), Some(_)) = (&before, expected)
                && Some(before.producer) != expected
            {
                // The request may be repeated, or the transaction has timed out.
                if before.before != expected {
                    return Err(KafkaError::InvalidProducerEpoch);
                }
                // A name that the original cluster has issued is fenced here (KAFKA-9).
                if !before.is_older_than(adopted) {
                    self.finish(id, before.ending.clone()).await?;
                    return Ok(before.producer);
                }
            }

            let next = before.as_ref().map(|it| it.next_producer(adopted, fresh));
            let producer = next.unwrap_or(ProducerName::first(fresh));
            let begin = TransactionUpdate::Begin {
                id: id.to_owned(),
                producer,
                timeout_ms: timeout_ms.unsigned_abs(),
                before: expected,
            };
            if self
                .write_end(access, before.unwrap_or_default(), &begin)
                .await?
            {
                return Ok(producer);
            }
        }
    }

    /// Adds partitions to the transaction of a producer, which may write to them from then on.
    pub(crate) async fn add_partitions(
        &self,
        access: &Access,
        id: &str,
        producer: ProducerName,
        added: Vec<PartitionName>,
    ) -> Result<(), KafkaError> {
        check_writable(access, &added)?;
        let arrival = self.arrival();
        self.check_cluster(id).await?;
        // Another front end may have created a topic again.
        self.namespace.catalog.sync().await?;
        let streams = self.existing_streams(&added).await?;

        let began = self
            .extend(arrival, producer, &self.extension(id, producer, added))
            .await?;
        self.begin_in(&streams, producer, began).await
    }

    async fn existing_streams(&self, names: &[PartitionName]) -> Result<Vec<StreamId>, KafkaError> {
        let streams = self.partitions.streams_of(names).await?.into_iter();
        streams
            .map(|it| it.ok_or(KafkaError::UnknownTopic))
            .collect()
    }

    /// The update that adds `partitions` to the entry `id`.
    fn extension(
        &self,
        id: &str,
        producer: ProducerName,
        partitions: Vec<PartitionName>,
    ) -> TransactionUpdate {
        TransactionUpdate::Extend {
            id: id.to_owned(),
            producer,
            partitions,
            group: None,
            newest_topic: None,
            time_ms: self.now_ms(),
        }
    }

    /// Begins a transaction in partitions. Its entry must list them already, so that each gets a
    /// marker.
    async fn begin_in(
        &self,
        streams: &[StreamId],
        producer: ProducerName,
        transaction: Position,
    ) -> Result<(), KafkaError> {
        let begin = PartitionUpdate::Begin {
            producer: producer.id,
            epoch: producer.epoch,
            transaction,
        };
        self.write_to_all(streams, &begin).await
    }

    /// Extends the transaction of a producer, or begins one. Returns the position at which it
    /// began.
    async fn extend(
        &self,
        arrival: RequestArrival,
        producer: ProducerName,
        update: &TransactionUpdate,
    ) -> Result<Position, KafkaError> {
        let id = update.id();
        let transactions = &self.namespace.transactions;
        loop {
            let extended = transactions.objects().transact(|write| {
                let check = |all: &TransactionTable| {
                    let entry = all.of(id, producer)?;
                    self.check_timely(arrival, Some(entry))?;
                    Ok::<_, KafkaError>((entry.began, entry.ending.clone()))
                };
                let (began, ending) = write.read_part(transactions, part_of(id), check)??;
                if ending.is_none() {
                    write.update(transactions, update);
                    if let Some(announcement) = update.announcement() {
                        write.update(&self.namespace.catalog, &announcement);
                    }
                }
                Ok::<_, KafkaError>((began, ending))
            });

            let extended = extended.await?;
            let (began, ending) = extended.value;
            match extended.position {
                Some(position) => return Ok(began.unwrap_or(position)),
                None => self.finish(id, ending).await?,
            }
        }
    }

    /// Adds offsets of a group to the transaction of a producer. They never count for a topic that
    /// was created after `newest_topic`.
    pub(crate) async fn add_offsets(
        &self,
        arrival: RequestArrival,
        id: &str,
        producer: ProducerName,
        group: String,
        offsets: Vec<(PartitionName, CommittedOffset)>,
        newest_topic: Option<Position>,
    ) -> Result<(), KafkaError> {
        self.check_cluster(id).await?;
        let extend = TransactionUpdate::Extend {
            id: id.to_owned(),
            producer,
            partitions: vec![],
            group: Some((group, offsets)),
            newest_topic,
            time_ms: self.now_ms(),
        };
        self.extend(arrival, producer, &extend).await.map(drop)
    }

    /// Checks that a producer has added a group to its transaction. Otherwise a delayed request
    /// with offsets would begin a transaction of which the producer knows nothing.
    pub(crate) async fn check_group(
        &self,
        id: &str,
        producer: ProducerName,
        group: &str,
    ) -> Result<(), KafkaError> {
        let check = |all: &TransactionTable| {
            let has_group = all.of(id, producer)?.offsets.contains_key(group);
            has_group
                .then_some(())
                .ok_or(KafkaError::InvalidTransactionState)
        };
        self.namespace.transactions.read(check).await?
    }

    /// Adds the offsets of a group's member to the transaction of a producer. After an error the
    /// producer must abort it.
    pub(crate) async fn add_member_offsets(
        &self,
        arrival: RequestArrival,
        id: &str,
        producer: ProducerName,
        name: MemberName,
        mut offsets: Vec<(PartitionName, CommittedOffset)>,
        newest_topic: Option<Position>,
    ) -> Result<(), KafkaError> {
        let checked = self.groups.check_offsets(&name, &offsets).await?;
        offsets.retain(|(_, it)| check_metadata(&it.metadata).is_ok());
        let partitions: Vec<_> = offsets.iter().map(|(it, _)| it.clone()).collect();
        self.add_offsets(
            arrival,
            id,
            producer,
            name.group.clone(),
            offsets,
            newest_topic,
        )
        .await?;

        // Members of a generation that was saved meanwhile may have read the old offsets.
        self.groups
            .recheck_offsets(&name, checked, &partitions)
            .await
    }

    /// Commits or aborts the transaction of a producer, which keeps its epoch.
    pub(crate) async fn end(
        &self,
        access: &Access,
        id: &str,
        producer: ProducerName,
        committed: bool,
    ) -> Result<(), KafkaError> {
        let arrival = self.arrival();
        let mut began = None;
        self.check_cluster(id).await?;
        loop {
            let find = |all: &TransactionTable| all.of(id, producer).cloned();
            let found = self.namespace.transactions.read(find).await??;
            self.check_timely(arrival, Some(&found))?;

            if found.began.is_none() {
                // The answer to an earlier request may have been lost, or its front end.
                self.finish(id, found.ending).await?;
                let is_repeated = found.committed.unwrap_or(false) == committed;
                return is_repeated
                    .then_some(())
                    .ok_or(KafkaError::InvalidTransactionState);
            }

            // A repeated request has ended it meanwhile, and this is the producer's next one.
            if *began.get_or_insert(found.began) != found.began {
                return Err(KafkaError::NotCoordinator);
            }
            let id = id.to_owned();
            let end = TransactionUpdate::End {
                id,
                committed,
                next: None,
            };
            if self.write_end(access, found, &end).await? {
                return Ok(());
            }
        }
    }

    /// The partitions for which an open transaction is about to change the offset of a group.
    pub(crate) async fn pending_offsets(
        &self,
        group: &str,
    ) -> Result<BTreeSet<PartitionName>, KafkaError> {
        let find = |table: &TransactionTable| {
            let offsets = table.all().filter_map(|(_, it)| it.offsets.get(group));
            offsets.flat_map(Clone::clone).collect::<Vec<_>>()
        };
        let mut pending = self.namespace.transactions.read(find).await?;
        let _ = self.namespace.catalog.read_local(|catalog| {
            pending.retain(|(name, offset)| catalog.is_pending(group, name, offset));
        });
        Ok(pending.into_iter().map(|(name, _)| name).collect())
    }

    fn now_ms(&self) -> i64 {
        self.namespace.clock().wall_ms().cast_signed()
    }

    /// The position since which the transactions are this cluster's.
    fn adopted(&self) -> Result<Position, KafkaError> {
        self.membership.adopted().ok_or(KafkaError::NotCoordinator)
    }

    /// Checks that the producer with this id began in this cluster (KAFKA-9). Producers of the
    /// original cluster change no entry here, so their entries stay older than the adoption.
    async fn check_cluster(&self, id: &str) -> Result<(), KafkaError> {
        let adopted = self.adopted()?;
        let is_foreign = |all: &TransactionTable| all.get(id).map(|it| it.is_older_than(adopted));
        let transactions = &self.namespace.transactions;
        if transactions.read_stale(is_foreign) != Some(false)
            && transactions.read(is_foreign).await? == Some(true)
        {
            return Err(KafkaError::InvalidProducerEpoch);
        }
        Ok(())
    }

    /// Captures the state against which `check_timely` later checks a request.
    pub(crate) fn arrival(&self) -> RequestArrival {
        RequestArrival {
            at: self.namespace.clock().now(),
            period: self.follower.online_period(),
            played: self.namespace.transactions.played(),
        }
    }

    /// Refuses a request whose `entry` may be of a later transaction or producer: this front end
    /// has lost the log meanwhile, or was slow while the entry changed. The client's retry finds
    /// the entry unchanged.
    fn check_timely(
        &self,
        arrival: RequestArrival,
        entry: Option<&ProducerTransaction>,
    ) -> Result<(), KafkaError> {
        let is_online = arrival.period.is_some() && arrival.period == self.follower.online_period();
        let is_late = self.namespace.clock().now().since(arrival.at) >= LATE_AFTER
            && entry.is_some_and(|entry| !entry.is_older_than(arrival.played));
        (is_online && !is_late)
            .then_some(())
            .ok_or(KafkaError::NotCoordinator)
    }

    /// Decides a transaction, and writes its markers (KAFKA-5): at its producer's request, or
    /// because another producer begins. Returns false if it has changed since `known`.
    ///
    /// A commit whose keys cannot be written becomes an abort at once. Otherwise a delayed copy of
    /// its request could still commit, after the producer was told of the failure.
    async fn write_end(
        &self,
        access: &Access,
        known: ProducerTransaction,
        update: &TransactionUpdate,
    ) -> Result<bool, KafkaError> {
        let decided = self.write_decision(access, &known, update, None).await;
        let (Err(KafkaError::TransactionAbortable), TransactionUpdate::End { id, next, .. }) =
            (decided, update)
        else {
            return decided;
        };

        let abort = TransactionUpdate::End {
            id: id.clone(),
            committed: false,
            next: *next,
        };
        let refusal = TransactionUpdate::Refuse { id: id.clone() };
        let is_aborted =
            Box::pin(self.write_decision(access, &known, &abort, Some(&refusal))).await?;
        if is_aborted { decided } else { Ok(false) }
    }

    /// True if the last commit of `id` became an abort. A repeated request must hear that again.
    pub(crate) fn is_refused(&self, id: &str) -> bool {
        self.namespace
            .transactions
            .read_stale(|all| all.is_refused(id))
    }

    /// Like [`Transactions::write_end`]. The record of the decision also gets `refusal`.
    async fn write_decision(
        &self,
        access: &Access,
        known: &ProducerTransaction,
        update: &TransactionUpdate,
        refusal: Option<&TransactionUpdate>,
    ) -> Result<bool, KafkaError> {
        let committed = matches!(
            update,
            TransactionUpdate::End {
                committed: true,
                ..
            }
        );
        // A user may abort all that its transactional id has. A certificate names only topics.
        if committed || access.user().is_none() {
            for (topic, _) in &known.partitions {
                access.check_topic(Operation::Write, topic)?;
            }
            for group in known.offsets.keys() {
                access.check_group(Operation::Read, group)?;
            }
        }
        if committed {
            for (topic, _) in known.offsets.values().flat_map(BTreeMap::keys) {
                access.check_topic(Operation::Read, topic)?;
            }
        }

        let mut markers = known.markers_after(update);
        let with_decision = match markers.take_if(|it| it.partitions.len() <= MARKERS_WITH_DECISION)
        {
            Some(few) => Some((self.streams_of(&few).await?, few)),
            None => None,
        };

        let transactions = &self.namespace.transactions;
        let catalog = &self.namespace.catalog;
        let mut keyspace = None;
        if committed && transactions.read_stale(|all| all.staged(update.id()).is_some()) {
            keyspace = Some(
                self.namespace
                    .keys
                    .keyspace()
                    .await
                    .or(Err(KafkaError::NotReadable))?,
            );
        }

        let decision = catalog.objects().transaction().publish_in_background();
        let ended = decision.run(|write| {
            let same = |all: &TransactionTable| {
                all.get(update.id())
                    .map_or(*known == ProducerTransaction::default(), |now| now == known)
            };
            if !write.read_part(transactions, part_of(update.id()), same)? {
                return Ok(false);
            }
            if let Some(writes) = write
                .state_of(transactions)?
                .staged(update.id())
                .filter(|_| committed)
            {
                let Some(keyspace) = &keyspace else {
                    return Ok(false);
                };
                commit_staged(&self.namespace, access, write, keyspace, writes)?;
            }
            for (group, offsets) in known.offsets.iter().filter(|_| committed) {
                let commit = CatalogUpdate::CommitTransaction {
                    group: group.clone(),
                    offsets: offsets.clone().into_iter().collect(),
                };
                write.update(catalog, &commit);
            }
            write.update(transactions, update);
            if let Some(refusal) = refusal {
                write.update(transactions, refusal);
            }
            if let Some((streams, markers)) = &with_decision {
                for stream in streams {
                    write.update_stream::<Partition>(*stream, &markers.marker());
                }
                write.update(transactions, &markers.finish(update.id()));
            }
            Ok(true)
        });

        match ended.await {
            Ok(ended) if ended.value => self.finish(update.id(), markers).await.map(|()| true),
            Ok(_) | Err(TransactError::Conflict(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the markers of a decided transaction. Several front ends may do that at once.
    async fn finish(&self, id: &str, markers: Option<PendingMarkers>) -> Result<(), KafkaError> {
        let Some(markers) = markers else {
            return Ok(());
        };
        let streams = self.streams_of(&markers).await?;
        self.write_to_all(&streams, &markers.marker()).await?;
        self.namespace
            .transactions
            .update(&markers.finish(id))
            .await?
            .1
    }

    /// The streams that get markers. Topics may have been deleted meanwhile.
    async fn streams_of(&self, markers: &PendingMarkers) -> Result<Vec<StreamId>, KafkaError> {
        let names: Vec<_> = markers.partitions.iter().cloned().collect();
        let streams = self.partitions.streams_of(&names).await?;
        Ok(streams.into_iter().flatten().collect())
    }

    /// Appends an update to partitions, with one record for each group. Unlike one wide transaction
    /// of the objects, this holds up no partition if the front end dies.
    async fn write_to_all(
        &self,
        streams: &[StreamId],
        update: &PartitionUpdate,
    ) -> Result<(), KafkaError> {
        for groups in streams.chunks(CONCURRENT_GROUPS * STREAMS_PER_ENTRY_MAX) {
            let appends = groups.chunks(STREAMS_PER_ENTRY_MAX).map(|group| {
                let mut writes = Writes::new();
                for stream in group {
                    writes.update_stream::<Partition>(*stream, update);
                }
                self.namespace.objects().append(writes)
            });
            try_join_all(appends).await.map_err(DecideError::from)?;
        }
        Ok(())
    }

    /// Aborts transactions of a partition that no entry knows, as after a forced trim has lost the
    /// entries. They would hide all later records from consumers of committed ones.
    pub(crate) async fn abort_orphans(
        &self,
        partition: &View<Partition>,
    ) -> Result<(), KafkaError> {
        let mut orphans = partition.read_stale(Partition::open_transactions);
        if orphans.is_empty() {
            return Ok(());
        }

        // In this order: an entry knows a transaction from before its begin until after its marker.
        // If the marker has come meanwhile, the abort has no effect.
        let spare_known = |all: &TransactionTable| {
            for transaction in all.all().filter_map(|(_, entry)| entry.unfinished()) {
                orphans.remove(&transaction);
            }
        };
        self.namespace.transactions.read(spare_known).await?;
        if self.namespace.is_removed() {
            return Ok(());
        }

        for (transaction, producer) in orphans {
            let abort = PartitionUpdate::End {
                producer,
                // The producer may have gone on, and must not be fenced.
                epoch: 0,
                transaction,
                committed: false,
            };
            partition.update(&abort).await?.1?;
        }
        Ok(())
    }

    /// Aborts transactions that exceed their timeout, and ends their epochs. Finishes those
    /// whose front end has failed after the decision.
    pub(crate) async fn abort_timed_out(&self) {
        let Ok(adopted) = self.adopted() else {
            return;
        };
        let now = self.namespace.clock().now();
        let open: BTreeMap<String, ProducerTransaction> =
            self.namespace.transactions.read_stale(|all| {
                let open = all.all().filter(|(_, entry)| entry.unfinished().is_some());
                open.map(|(id, entry)| (id.clone(), entry.clone()))
                    .collect()
            });

        let due: Vec<_> = {
            let mut seen = self.open_since.lock();
            seen.retain(|id, _| open.contains_key(id));
            let is_due = |(id, entry): &(String, ProducerTransaction)| {
                let since = seen.entry(id.clone()).or_insert((entry.began, now));
                if since.0 != entry.began {
                    *since = (entry.began, now);
                }
                // Transactions of the original cluster cannot commit, and block readers (KAFKA-9).
                entry.is_older_than(adopted)
                    || now.since(since.1)
                        >= entry.began.map_or(MARKERS_TIMEOUT, |_| entry.timeout())
            };
            open.into_iter().filter(is_due).collect()
        };

        for (id, entry) in due {
            if entry.ending.is_some() {
                let finished = self.finish(&id, entry.ending).await;
                tracing::info!(id, ?finished, "a transaction lacked its markers");
                continue;
            }

            if !self.membership.owns(&format!("transaction/{id}")) {
                continue;
            }
            let abort = entry.expire(id.clone(), adopted, self.fresh_producer_id());
            let aborted = self.write_end(&Access::Unrestricted, entry, &abort).await;
            tracing::info!(id, ?aborted, "a transaction timed out");
        }
    }
}

fn check_writable(access: &Access, partitions: &[PartitionName]) -> Result<(), KafkaError> {
    partitions
        .iter()
        .try_for_each(|(topic, _)| access.check_topic(Operation::Write, topic))
}
