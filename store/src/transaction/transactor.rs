//! Runs transactions: opens their objects, and appends their plans.

mod partitions;

use std::sync::Arc;

use futures_util::future::try_join_all;
use milonga_host::BoxFuture;
use milonga_host::sync::Mutex;
use milonga_objects::limits::Account;
use milonga_objects::users::Operation::{Read, Write};
use milonga_objects::users::{Resource, ResourceKind};
use milonga_objects::{DecideError, Objects, PlayError, Transaction, TransactionBuilder, View};

use self::partitions::PartitionTable;
use super::branches::StoreTransaction;
use super::error::{StoreError, shown};
use super::outcome::StoreOutcome;
use super::plan::{self, PlanInputs, PlannedBatch, TransactionPlan};
use super::records::confirm_copies;
use super::request::{AccessCheck, require};
use crate::keys::error::EtcdError;
use crate::keys::keyspace::{KeyCondition, Keyspace, KeyspaceUpdate, UpdateEffect, has_put};
use crate::keys::loss::check_whole;
use crate::keys::messages::{Compare, CompareResult, Operation, TxnRequest};
use crate::limits::{Admitted, StoreLimits};
use crate::settings::{Configurable, StoreSetting};
use crate::topics::catalog::{Catalog, CatalogUpdate, GroupPartition, object_of};
use crate::topics::key_writes::KeyWrites;
use crate::topics::open::open_partition;
use crate::topics::partitions::partition::{Partition, PartitionUpdate};
use crate::topics::partitions::producers::SendOrder;
use crate::topics::replicas::AssuredCopies;
use crate::topics::traffic::{RecordVolume, TopicTraffic, TrafficDirection};
use crate::topics::transaction_table::TransactionTable;
use crate::topics::{DEFAULT_NAMESPACE, namespace_admin};

/// Times that one transaction creates the objects of partitions. More than one needs a race.
const OPENINGS_MAX: usize = 8;

/// Runs transactions on one keyspace, and the topics of the default namespace. It loads both at
/// their first use, and then keeps them.
pub struct Transactor {
    objects: Objects,
    keyspace_name: String,
    lifetime: TransactorLifetime,
    keyspace: Mutex<Option<View<Keyspace>>>,
    /// Without the table, replay would wait for each of Kafka's transactions that has offsets.
    namespace: Mutex<Option<(View<Catalog>, View<TransactionTable>)>>,
    partitions: Arc<PartitionTable>,
    traffic: TopicTraffic,
    limits: StoreLimits,
}

/// The kind of process that runs transactions.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TransactorLifetime {
    /// It may end after any of them, so each waits until its outcome is published.
    Program,
    /// It keeps running, and publishes outcomes in the background.
    Server,
}

/// The objects and the settings with which a transaction is planned.
struct AttemptContext<'a> {
    keyspace: &'a View<Keyspace>,
    catalog: Option<&'a View<Catalog>>,
    allows: AccessCheck<'a>,
    copies: AssuredCopies,
}

enum AttemptResult {
    /// It writes nothing, and has its answer.
    Answered(StoreOutcome),
    /// It writes. The flag is set if the keyspace gets an update, which has the missing results.
    /// The list has the topic and the volume of each batch.
    Planned(StoreOutcome, bool, Vec<(String, RecordVolume)>),
    /// It writes nothing, since these partitions have no objects yet.
    Unopened(Vec<PlannedBatch>),
}

impl Transactor {
    /// Creates a transactor for the keyspace `name`. Sends no request.
    pub fn new(objects: &Objects, name: &str, lifetime: TransactorLifetime) -> Self {
        namespace_admin::register(objects);
        Self {
            objects: objects.clone(),
            keyspace_name: name.to_owned(),
            lifetime,
            keyspace: Mutex::default(),
            namespace: Mutex::default(),
            partitions: Arc::default(),
            traffic: TopicTraffic::default(),
            limits: StoreLimits::new(objects, name, DEFAULT_NAMESPACE),
        }
    }

    /// The objects on which it runs.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// The limits of users on its keys and topics.
    pub fn limits(&self) -> &StoreLimits {
        &self.limits
    }

    /// Applies the limits of a user to a transaction. Keep the result until that has ended.
    ///
    /// # Errors
    /// [`StoreError::OverLimit`], unless the transaction repeats one that has taken place; or
    /// [`StoreError::Open`].
    pub async fn admit(
        &self,
        transaction: &StoreTransaction,
        account: Option<&Account>,
    ) -> Result<Admitted, StoreError> {
        if account.is_none() {
            return Ok(Admitted::default());
        }

        let view = Box::pin(self.keyspace()).await?;
        let demand = || view.read_stale(|keyspace| transaction.demand(keyspace));
        let refusal = match self.limits.admit(account, demand).await {
            Ok(admitted) => return Ok(admitted),
            Err(refusal) => refusal,
        };

        let is_repeated = |it: &Keyspace| {
            transaction
                .once
                .is_some_and(|key| it.receipt(&key).is_some())
        };
        if Box::pin(view.read(is_repeated)).await? {
            return Ok(Admitted::default());
        }
        Err(refusal.into())
    }

    /// Opens the keyspace, and creates it if there is none.
    ///
    /// # Errors
    /// [`StoreError::Open`].
    pub async fn keyspace(&self) -> Result<View<Keyspace>, StoreError> {
        let known = self.keyspace.lock().clone();
        if let Some(view) = known.filter(|it| !it.is_removed()) {
            return Ok(view);
        }

        let view = View::open(&self.objects, &self.keyspace_name).await?;
        // It is kept from now on, so that its load outlasts callers that time out.
        *self.keyspace.lock() = Some(view.clone());
        Ok(view)
    }

    /// Runs a transaction from Rust or JSON, and finds the offsets of its records.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn transact<'a>(
        &'a self,
        transaction: &'a StoreTransaction,
        allows: AccessCheck<'a>,
    ) -> BoxFuture<'a, Result<StoreOutcome, StoreError>> {
        Box::pin(async move {
            transaction.check_limits()?;
            let mut outcome = self.commit(transaction, allows).await?;
            if let Some(position) = outcome.position.filter(|_| outcome.is_repeated) {
                // This acknowledges the first run, which may have had too few copies for that.
                let replicated = self.objects.log().await_replicas(position).await;
                replicated.map_err(|why| DecideError::Undecided {
                    position,
                    why: why.into(),
                })?;
            }

            self.find_offsets(&mut outcome).await;
            Ok(outcome)
        })
    }

    /// Runs a transaction whose limits were checked. Its records have no offsets in the outcome, so
    /// no partition is loaded.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn commit(
        &self,
        transaction: &StoreTransaction,
        allows: AccessCheck<'_>,
    ) -> Result<StoreOutcome, StoreError> {
        transaction.check_rights(allows)?;
        let log = self.objects.log();

        let keyspace = &self.keyspace().await?;
        let catalog = if transaction.has_topics() {
            self.catalog().await?
        } else {
            None
        };
        if keyspace.read_local(|_| ()).is_err() {
            // Objects that are loaded together decide each other's transactions.
            Box::pin(self.objects.sync()).await?;
        }
        check_whole::<StoreError>(keyspace).await?;
        let decided = log.layout().await.map_err(PlayError::from)?;
        let context = AttemptContext {
            keyspace,
            catalog: catalog.as_ref(),
            allows,
            copies: AssuredCopies::of(&decided.layout),
        };

        let outcome = self.attempt_until_decided(transaction, &context).await?;
        if let (Some(catalog), Some(position)) = (&catalog, outcome.position) {
            let topics: Vec<_> = outcome.records.iter().map(|it| &*it.topic).collect();
            confirm_copies(catalog, &topics, position).await?;
        }
        Ok(outcome)
    }

    async fn attempt_until_decided(
        &self,
        transaction: &StoreTransaction,
        context: &AttemptContext<'_>,
    ) -> Result<StoreOutcome, StoreError> {
        let keyspace = context.keyspace;
        for _ in 0..OPENINGS_MAX {
            let waiter = keyspace.expect_outcome();
            let done = self
                .builder()
                .run(|write| self.attempt(write, transaction, context))
                .await?;
            let (mut outcome, has_update, sent) = match done.value {
                AttemptResult::Answered(outcome) => {
                    check_whole::<StoreError>(keyspace).await?;
                    return Ok(outcome);
                }
                AttemptResult::Planned(outcome, has_update, sent) => (outcome, has_update, sent),
                AttemptResult::Unopened(batches) => {
                    Box::pin(open_partitions(context.catalog, &batches)).await?;
                    continue;
                }
            };

            if let Some(catalog) = context.catalog {
                for (topic, volume) in sent {
                    self.traffic
                        .count(catalog, &topic, TrafficDirection::In, Ok(volume));
                }
            }

            outcome.position = done.position;
            match done.position.filter(|_| has_update) {
                Some(position) => {
                    let applied = waiter.outcome_at(position).await?;
                    let Ok(UpdateEffect::Txn(response)) = applied.result else {
                        unreachable!("TXN-1: the conditions rule out a refusal");
                    };
                    plan::complete(&mut outcome, applied.revision, response.responses);
                }
                None => plan::complete(
                    &mut outcome,
                    keyspace.read_stale(Keyspace::revision),
                    vec![],
                ),
            }
            return Ok(outcome);
        }
        Err(StoreError::Unavailable(
            "the partitions of the records kept changing".to_owned(),
        ))
    }

    /// Adds the records that its transactions have sent to the metrics of their topics: see
    /// [`TopicTraffic::report`].
    pub fn report_traffic(&self) {
        let namespace = self.namespace.lock().clone();
        if let Some((catalog, _)) = namespace {
            self.traffic.report(&catalog);
        }
    }

    /// Reads a committed offset, with everything acknowledged before this call.
    pub(crate) async fn offset_of(&self, name: &GroupPartition) -> Result<Option<i64>, StoreError> {
        let read = |catalog: &Catalog| {
            plan::find_topic(catalog, &name.topic, Some(name.partition))?;
            Ok(catalog.offset_of(name))
        };
        self.catalog_with(&name.topic).await?.read(read).await?
    }

    /// Checks the grants for the records of a writable change feed.
    ///
    /// # Errors
    /// [`StoreError::Denied`].
    pub fn check_key_rights(writes: &KeyWrites, allows: AccessCheck<'_>) -> Result<(), StoreError> {
        let check =
            |action, key: &[u8]| require(allows, action, Resource::Named(ResourceKind::Key, key));
        writes.keys().try_for_each(|key| check(Write, key))?;
        writes.compared_keys().try_for_each(|key| check(Read, key))
    }

    /// Adds the records of a writable change feed to a transaction, as one revision of `view`.
    ///
    /// # Errors
    /// [`StoreError::OtherRevision`], [`StoreError::Keys`] or [`StoreError::Open`]. The body of the
    /// transaction must then write nothing.
    pub fn write_keys(
        &self,
        write: &mut Transaction<'_>,
        view: &View<Keyspace>,
        writes: &KeyWrites,
    ) -> Result<(), StoreError> {
        let keyspace = write.state_of(view)?;
        let operations = writes
            .values
            .iter()
            .map(|(key, value)| Operation::write(key.clone(), value.clone()).into());
        let request = TxnRequest {
            success: operations.collect(),
            ..TxnRequest::default()
        };
        Self::check_quota(keyspace, &request)?;

        let mut conditions = vec![keyspace.accept(&request.success, &|_| true)?];
        for (key, revision) in &writes.revisions {
            let compare = Compare::of_revision(key.clone(), CompareResult::Equal, *revision);
            if !keyspace.holds(&compare) {
                return Err(StoreError::OtherRevision(shown(key)));
            }
            conditions.push(KeyCondition::Compare(compare, true));
        }

        write.require(view, &conditions);
        write.update(
            view,
            &KeyspaceUpdate::Planned {
                request,
                receipt: None,
            },
        );
        Ok(())
    }

    /// The body of a transaction: plans it on the local state, and hands the plan to `write`.
    fn attempt(
        &self,
        write: &mut Transaction<'_>,
        transaction: &StoreTransaction,
        context: &AttemptContext<'_>,
    ) -> Result<AttemptResult, StoreError> {
        let keyspace = write.state_of(context.keyspace)?;
        if let Some(stored) = transaction.once.and_then(|key| keyspace.receipt(&key)) {
            return plan::recall(transaction, stored).map(AttemptResult::Answered);
        }

        let no_topics = Catalog::default();
        let inputs = PlanInputs {
            keyspace,
            catalog: context
                .catalog
                .map_or(Ok(&no_topics), |it| write.state_of(it))?,
            allows: context.allows,
            now_ms: self.objects.log().host().clock.wall_ms().cast_signed(),
            copies: context.copies,
        };
        let mut plan = TransactionPlan::new(transaction, &inputs)?;
        if plan.is_read_only() {
            let results = keyspace.read(&plan.keys)?.responses;
            plan::complete(&mut plan.outcome, keyspace.revision(), results);
            return Ok(AttemptResult::Answered(plan.outcome));
        }
        Self::check_quota(keyspace, &plan.keys)?;

        let names = plan
            .batches
            .iter()
            .map(|it| object_of(DEFAULT_NAMESPACE, &it.topic, it.partition, it.created));
        let streams: Option<Vec<_>> = names.map(|it| write.stream_of::<Partition>(&it)).collect();
        let Some(streams) = streams else {
            return Ok(AttemptResult::Unopened(plan.batches));
        };

        let has_update = plan.updates_keyspace();
        if has_update {
            write.require(context.keyspace, &plan.key_conditions);
            write.update(
                context.keyspace,
                &KeyspaceUpdate::Planned {
                    request: plan.keys,
                    receipt: plan.receipt,
                },
            );
        }
        let mut sent = vec![];
        for (stream, PlannedBatch { topic, batch, .. }) in streams.into_iter().zip(plan.batches) {
            sent.push((topic, RecordVolume::of_batch(&batch)));
            let order = SendOrder::Unknown;
            write.update_stream::<Partition>(stream, &PartitionUpdate::Append { batch, order });
        }
        if let Some(catalog) = context
            .catalog
            .filter(|_| !plan.topic_conditions.is_empty())
        {
            write.require(catalog, &plan.topic_conditions);
            for (name, offset) in plan.offsets {
                // This marks the offset as that of a transaction, which keeps it (KAFKA-95).
                let announcement = CatalogUpdate::AnnounceOffsets {
                    group: name.group.clone(),
                    partitions: vec![(name.topic.clone(), name.partition)],
                };
                write.update(catalog, &announcement);
                write.update(catalog, &CatalogUpdate::SetOffset(name, offset));
            }
        }
        Ok(AttemptResult::Planned(plan.outcome, has_update, sent))
    }

    /// The name of its keyspace.
    pub fn keyspace_name(&self) -> &str {
        &self.keyspace_name
    }

    /// As at etcd's front ends, transactions in flight may exceed the quota.
    fn check_quota(keyspace: &Keyspace, request: &TxnRequest) -> Result<(), EtcdError> {
        let chosen = keyspace.settings().chosen(StoreSetting::QuotaBytes);
        if has_put(request) && keyspace.is_full(chosen) {
            return Err(EtcdError::NoSpace);
        }
        Ok(())
    }

    fn builder(&self) -> TransactionBuilder {
        match self.lifetime {
            TransactorLifetime::Program => self.objects.transaction(),
            TransactorLifetime::Server => self.objects.transaction().publish_together(),
        }
    }

    /// Opens the catalogue; `None` if no front end for Kafka has ever run.
    async fn catalog(&self) -> Result<Option<View<Catalog>>, StoreError> {
        let known = self.namespace.lock().clone();
        if let Some((catalog, _)) = known.filter(|(catalog, _)| !catalog.is_removed()) {
            return Ok(Some(catalog));
        }

        let Some(catalog) = Box::pin(self.objects.find::<Catalog>(DEFAULT_NAMESPACE)).await? else {
            return Ok(None);
        };
        let name = format!("{DEFAULT_NAMESPACE}/transactions");
        let table = self.objects.open_under(catalog.stream(), &name).await?;
        *self.namespace.lock() = Some((catalog.clone(), table));
        Ok(Some(catalog))
    }

    async fn catalog_with(&self, topic: &str) -> Result<View<Catalog>, StoreError> {
        self.catalog()
            .await?
            .ok_or_else(|| StoreError::UnknownTopic(shown(topic)))
    }
}

/// Creates the objects of partitions, without loading them.
async fn open_partitions(
    catalog: Option<&View<Catalog>>,
    batches: &[PlannedBatch],
) -> Result<(), StoreError> {
    let Some(catalog) = catalog else {
        return Ok(());
    };
    let open = async |it: &PlannedBatch| {
        open_partition(
            catalog,
            DEFAULT_NAMESPACE,
            &it.topic,
            it.partition,
            it.created,
        )
        .await
        .map(drop)
    };
    try_join_all(batches.iter().map(open)).await?;
    Ok(())
}
