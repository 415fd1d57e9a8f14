//! The requests of a share session, which acquire and acknowledge records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use milonga_objects::limits::Hold;
use milonga_objects::users::Operation;
use milonga_store::namespace::Namespace;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::groups::consumer_group::PartitionId;
use milonga_store::topics::groups::share::partition::length;
use milonga_store::topics::names::TopicKey;
use milonga_store::topics::open::CONCURRENT_PARTITIONS_MAX;
use milonga_store::topics::records::batch;
use milonga_store::topics::traffic::{RecordVolume, TrafficDirection};

use crate::protocol::messages::share_groups::{
    AcknowledgedTopic, AcknowledgementBatch, AcquiredRecords, PartitionReceipt, RECORD_LIMIT,
    ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
    ShareFetchedPartition, ShareFetchedTopic, TopicReceipts,
};
use crate::protocol::schema::ByteParts;
use crate::service::access::Permission;
use crate::service::guard::AccessGuard;
use crate::service::requests::by_topic::by_topic_id;
use crate::service::requests::consumer_groups::is_valid_id;
use crate::service::requests::context::RequestContext;
use crate::service::requests::fetch::{CHECK_INTERVAL, WAIT_MAX};
use crate::service::shares::handle::ShareHandle;
use crate::service::user_quotas::limit_fetch;
use crate::state::share::acknowledgements::parse_acknowledgements;
use crate::state::share::locks::{Acquisition, FetchRoom};
use crate::state::share::sessions::{CLOSING, OPENING, SessionStep, ShareClient};

/// The partitions that a request names, each with its acknowledgements.
type NamedPartitions = BTreeMap<PartitionId, Vec<AcknowledgementBatch>>;
/// The partitions in which a fetch has records or an error.
type Acquisitions = BTreeMap<PartitionId, Result<Acquisition, KafkaError>>;

/// Carries out acknowledgements, and then locks records, waiting for some if there are none. Puts
/// the response's share of the budget into `memory`.
pub(super) async fn fetch(
    context: RequestContext<'_>,
    mut request: ShareFetchRequest,
    memory: &mut Option<Hold>,
) -> ShareFetchResponse {
    let named = collect_by_partition(std::mem::take(&mut request.topics));
    let begun = async {
        check_fetch(&request, &named)?;
        let forgotten = request.forgotten_topics.drain(..);
        let step = SessionStep {
            connection: context.connection,
            user: context.access.account().map(|it| it.name().clone()),
            epoch: request.share_session_epoch,
            // A renewal of locks must not advance the rotation of partitions.
            is_fetch: request.max_records > 0 || request.share_session_epoch == OPENING,
            added: named.keys().copied().collect(),
            forgotten: forgotten
                .flat_map(|it| std::iter::repeat(it.topic_id).zip(it.partitions))
                .collect(),
        };
        SessionTurn::begin(
            context,
            request.group_id.take(),
            request.member_id.take(),
            step,
        )
        .await
    };
    let turn = match begun.await {
        Ok(turn) => turn,
        Err(refusal) => {
            let (error_code, error_message) = AdminError::code_and_message(Err(refusal));
            return ShareFetchResponse {
                error_code,
                error_message,
                ..Default::default()
            };
        }
    };

    let mut receipts = turn.acknowledge(named, request.is_renew_ack).await;

    request.max_bytes = limit_fetch(context.access, request.max_bytes);
    let mut found = turn.acquire(&request).await;
    for (id, taken) in found.iter_mut().filter(|(_, it)| it.is_ok()) {
        if let Err(error) = turn.check_rights(*id) {
            *taken = Err(error);
        }
    }

    count_traffic(&context.services.namespace, &found);
    let batches = found.values().flatten().flat_map(|it| &it.batches);
    let bytes = batches.map(|(_, it)| it.len()).sum();
    let account = context.access.account();
    *memory = Some(
        context
            .services
            .response_budget
            .force(account.as_ref(), bytes),
    );

    for id in receipts.keys() {
        found
            .entry(*id)
            .or_insert_with(|| Ok(Acquisition::default()));
    }
    let answers = found.into_iter().map(|(id, found)| {
        (
            id.0,
            describe(id.1, found, receipts.remove(&id).unwrap_or(Ok(()))),
        )
    });
    ShareFetchResponse {
        throttle_time_ms: context
            .services
            .user_quotas
            .charge_fetch(context.access, bytes),
        acquisition_lock_timeout_ms: turn.lock_duration_ms(),
        topics: by_topic_id(answers)
            .into_iter()
            .map(|(topic_id, partitions)| ShareFetchedTopic {
                topic_id,
                partitions,
            })
            .collect(),
        ..Default::default()
    }
}

pub(super) async fn acknowledge(
    context: RequestContext<'_>,
    request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let step = SessionStep {
        connection: context.connection,
        user: context.access.account().map(|it| it.name().clone()),
        epoch: request.share_session_epoch,
        ..SessionStep::default()
    };
    let turn = match SessionTurn::begin(context, request.group_id, request.member_id, step).await {
        Ok(turn) => turn,
        Err(refusal) => {
            let (error_code, error_message) = AdminError::code_and_message(Err(refusal));
            return ShareAcknowledgeResponse {
                error_code,
                error_message,
                ..Default::default()
            };
        }
    };

    let receipts = turn
        .acknowledge(collect_by_partition(request.topics), request.is_renew_ack)
        .await;
    let answers = receipts.into_iter().map(|((topic, partition), receipt)| {
        let (error_code, error_message) = AdminError::code_and_message(receipt);
        (
            topic,
            PartitionReceipt {
                partition,
                error_code,
                error_message,
                ..Default::default()
            },
        )
    });
    ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms: turn.lock_duration_ms(),
        topics: by_topic_id(answers)
            .into_iter()
            .map(|(topic_id, partitions)| TopicReceipts {
                topic_id,
                partitions,
            })
            .collect(),
        ..Default::default()
    }
}

/// A request that its session has admitted.
struct SessionTurn<'a> {
    context: RequestContext<'a>,
    client: ShareClient,
    /// The partitions of the session.
    partitions: Vec<PartitionId>,
    is_last: bool,
    /// `Ok` if this front end has synced with the log since the request arrived (KAFKA-51).
    synced: Result<(), KafkaError>,
}

impl<'a> SessionTurn<'a> {
    async fn begin(
        context: RequestContext<'a>,
        group: Option<String>,
        member: Option<String>,
        step: SessionStep,
    ) -> Result<Self, AdminError> {
        let [Some(group), Some(member)] = [group, member].map(|id| id.filter(|it| is_valid_id(it)))
        else {
            let why = "the id of the group or the member is missing or too long";
            return Err(KafkaError::InvalidRequest.because(why.to_owned()));
        };
        let client = ShareClient {
            group,
            member: member.into(),
        };

        let services = context.services;
        let is_last = step.epoch == CLOSING;
        let partitions = services.shares.advance_session(&client, step)?;
        let synced = services.namespace.read(|_| ()).await;
        Ok(Self {
            context,
            client,
            partitions,
            is_last,
            synced,
        })
    }

    fn lock_duration_ms(&self) -> i32 {
        let settings = self
            .context
            .services
            .namespace
            .read_stale(|it| it.group_settings(&self.client.group));
        i32::try_from(settings.share.lock_duration.as_millis()).unwrap_or(i32::MAX)
    }

    /// Checks the client's rights as they are now (AUTH-12, AUTH-14).
    fn check_rights(&self, (topic, _): PartitionId) -> Permission {
        let access = self.context.known_access()?;
        if access.rights().is_none() {
            return Ok(());
        }
        let guard = AccessGuard::new(&access, &self.context.services.namespace);
        // Clients do not handle `GroupForbidden` as the error of a partition.
        guard
            .group(Operation::Read, &self.client.group)
            .map_err(|_| KafkaError::TopicForbidden)?;
        let (name, created) = guard.find_topic(&TopicKey::Id(topic))?;
        guard.records(&name, created)
    }

    async fn open(&self, id: PartitionId) -> Result<Arc<ShareHandle>, KafkaError> {
        self.synced?;
        self.check_rights(id)?;
        Box::pin(self.context.services.shares.open(&self.client.group, id)).await
    }

    /// Carries out acknowledgements. The last request of a session then releases the other records.
    async fn acknowledge(
        &self,
        named: NamedPartitions,
        has_renewals: bool,
    ) -> BTreeMap<PartitionId, Result<(), AdminError>> {
        let acknowledge = |(id, batches): (PartitionId, Vec<AcknowledgementBatch>)| async move {
            let receipt = async {
                let verdicts = parse_acknowledgements(&batches, has_renewals)?;
                if verdicts.is_empty() {
                    return Ok(());
                }
                self.open(id)
                    .await?
                    .acknowledge(&self.client.member, &verdicts)
                    .await
            };
            (id, receipt.await)
        };
        let receipts = stream::iter(named)
            .map(acknowledge)
            .buffer_unordered(CONCURRENT_PARTITIONS_MAX)
            .collect()
            .await;
        if self.is_last {
            self.context.services.shares.release(&self.client).await;
        }
        receipts
    }

    async fn acquire(&self, request: &ShareFetchRequest) -> Acquisitions {
        let services = self.context.services;
        let mut room = FetchRoom {
            records: u64::try_from(request.max_records).unwrap_or_default(),
            bytes: usize::try_from(request.max_bytes).unwrap_or_default(),
            is_exact: request.share_acquire_mode == RECORD_LIMIT,
            is_unused: true,
        };
        if room.is_full() || self.partitions.is_empty() {
            return Acquisitions::new();
        }

        let clock = services.namespace.clock();
        let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or_default());
        let until = clock.now().plus(wait.min(WAIT_MAX));
        let _following = services.follower.follow_closely();
        loop {
            let (handles, mut found) = self.open_all().await;
            // A member that has connected again never reads this response.
            if !services
                .shares
                .has_session(&self.client, self.context.connection)
            {
                return found;
            }

            let mut changes: FuturesUnordered<_> =
                handles.iter().map(|(_, it)| it.next_change()).collect();
            let left = until.since(clock.now());
            let (budget, account) = (&services.response_budget, self.context.access.account());
            room.bytes = room.bytes.min(budget.share(account.as_ref()));
            if (left.is_zero()
                || !found.is_empty()
                || have_bytes(&handles, request.min_bytes).await)
                && let Ok(_reading) = budget.take(account.as_ref(), room.bytes)
            {
                for (id, handle) in &handles {
                    match handle.acquire(&self.client.member, &mut room).await {
                        Ok(taken) if taken.batches.is_empty() => {}
                        taken => drop(found.insert(*id, taken)),
                    }
                    if room.is_full() {
                        break;
                    }
                }
            }

            if left.is_zero() || !found.is_empty() {
                return found;
            }
            let changed = services
                .membership
                .shutdown()
                .run_until_cancelled(changes.next());
            let _ = clock.within(left.min(CHECK_INTERVAL), changed).await;
        }
    }

    /// The partitions of the session that are served here, and the errors of the others.
    async fn open_all(&self) -> (Vec<(PartitionId, Arc<ShareHandle>)>, Acquisitions) {
        let open = |id| async move {
            let started = async {
                let handle = self.open(id).await?;
                Box::pin(handle.start()).await.map(|()| handle)
            };
            (id, started.await)
        };
        let mut opened = stream::iter(self.partitions.clone())
            .map(open)
            .buffered(CONCURRENT_PARTITIONS_MAX);

        let mut handles = vec![];
        let mut failed = Acquisitions::new();
        while let Some((id, handle)) = opened.next().await {
            match handle {
                Ok(handle) => handles.push((id, handle)),
                Err(error) => drop(failed.insert(id, Err(error))),
            }
            tokio::task::coop::consume_budget().await;
        }
        (handles, failed)
    }
}

/// Counts only the records that were acquired, although their batches may hold more.
fn count_traffic(namespace: &Namespace, found: &Acquisitions) {
    for ((id, _), taken) in found {
        let key = TopicKey::Id(*id);
        let topic = namespace.read_stale(|it| Some(it.find_topic(&key).ok()?.0.to_owned()));
        let volume = taken.as_ref().map_err(|it| *it).map(|it| RecordVolume {
            bytes: it.batches.iter().map(|(_, it)| it.len() as u64).sum(),
            records: it.counts.iter().map(|(offsets, _)| length(offsets)).sum(),
        });
        namespace.count_traffic(&topic.unwrap_or_default(), TrafficDirection::Out, volume);
    }
}

/// False if a fetch should wait for more records before it locks any.
async fn have_bytes(handles: &[(PartitionId, Arc<ShareHandle>)], bytes_min: i32) -> bool {
    let mut missing = u64::try_from(bytes_min).unwrap_or_default();
    for (_, handle) in handles {
        // Any batch meets a minimum of one byte, so that needs no lookup.
        if missing > 1 {
            missing = missing.saturating_sub(handle.available_bytes().await.unwrap_or(u64::MAX));
        }
    }
    missing <= 1
}

fn check_fetch(request: &ShareFetchRequest, named: &NamedPartitions) -> Result<(), AdminError> {
    let limits = [
        request.max_wait_ms,
        request.min_bytes,
        request.max_bytes,
        request.max_records,
    ];
    let fault = if request.is_renew_ack && limits != [0; 4] {
        "a request that renews locks fetches nothing, so its limits must be 0"
    } else if request.share_session_epoch == OPENING && named.values().any(|it| !it.is_empty()) {
        "the request that opens a session cannot acknowledge records"
    } else {
        return Ok(());
    };
    Err(KafkaError::InvalidRequest.because(fault.to_owned()))
}

fn collect_by_partition(topics: Vec<AcknowledgedTopic>) -> NamedPartitions {
    let mut named = NamedPartitions::new();
    for topic in topics {
        for entry in topic.partitions {
            named
                .entry((topic.topic_id, entry.partition))
                .or_default()
                .extend(entry.batches);
        }
    }
    named
}

fn describe(
    partition: i32,
    found: Result<Acquisition, KafkaError>,
    receipt: Result<(), AdminError>,
) -> ShareFetchedPartition {
    let found = found.map_err(|error| match error {
        KafkaError::UnknownTopic | KafkaError::TopicForbidden | KafkaError::UnknownTopicId => error,
        // The client gets a code that makes it look for another front end.
        _ => KafkaError::NotReadable,
    });
    let error_code = KafkaError::code_of(&found);
    let (acknowledge_error_code, acknowledge_error_message) = AdminError::code_and_message(receipt);
    let taken = found.unwrap_or_default();
    let batches = taken.batches.iter().map(|(offset, it)| (*offset, it));
    let acquired = taken.counts.iter().map(|(offsets, count)| AcquiredRecords {
        first_offset: offsets.start.cast_signed(),
        last_offset: (offsets.end - 1).cast_signed(),
        delivery_count: *count,
    });
    ShareFetchedPartition {
        partition,
        error_code,
        acknowledge_error_code,
        acknowledge_error_message,
        records: ByteParts(batch::with_offsets(batches)),
        acquired_records: acquired.collect(),
        ..Default::default()
    }
}
