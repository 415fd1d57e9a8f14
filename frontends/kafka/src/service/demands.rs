//! The amounts that requests about groups, transactions and settings may add, for the limits of
//! their users. Pure. Handlers state the demands of records and of new partitions themselves.
//!
//! A request that ends or deletes something has no demand, so a user at its limit can make room.

use milonga_objects::limits::{Limit, LimitError};
use milonga_store::limits::Demand;
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{Catalog, ENTRY_BYTES};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::consumer_group::JOINING;
use milonga_store::topics::records::codec::Malformed;

use crate::protocol::messages::consumer_groups::ConsumerGroupHeartbeatRequest;
use crate::protocol::messages::groups::{JoinGroupRequest, SyncGroupRequest};
use crate::protocol::messages::offsets::OffsetCommitRequest;
use crate::protocol::messages::share_groups::{
    AlterShareOffsetsRequest, ShareGroupHeartbeatRequest,
};
use crate::protocol::messages::transactions::InitProducerIdRequest;
use crate::protocol::request::{ApiKey, RequestFrame};

/// The demand of a request, by this front end's copies.
pub(crate) fn demand_of(frame: &RequestFrame, namespace: &Namespace) -> Result<Demand, Malformed> {
    let update = Demand::of_update(frame.bytes);
    let adding = |group_bytes| Demand {
        group_bytes,
        ..update
    };
    let bytes = frame.bytes as u64;
    let adding_itself = adding(ENTRY_BYTES + bytes);
    // Members fail if they are refused, so those that only join again must not be.
    let joining = |group: &str, member: &str| {
        let known = namespace.read_stale(|it| it.member_bytes(group, member));
        known.map_or(adding_itself, |it| adding(bytes.saturating_sub(it)))
    };
    let sharing = |base: Demand, group: &str, topics: &mut dyn Iterator<Item = &str>| {
        let partitions = namespace.read_stale(|it| it.partitions_added_by(group, topics));
        Demand {
            partitions,
            ..adding(base.group_bytes + partitions * ENTRY_BYTES)
        }
    };

    Ok(match frame.header.api {
        ApiKey::OffsetCommit => {
            let request = frame.decode()?;
            adding(namespace.read_stale(|catalog| bytes_added_by(&request, catalog)))
        }
        ApiKey::TxnOffsetCommit => adding_itself,
        ApiKey::JoinGroup => {
            let it: JoinGroupRequest = frame.decode()?;
            joining(&it.group_id, &it.member_id)
        }
        ApiKey::SyncGroup => {
            let group = frame.decode::<SyncGroupRequest>()?.group_id;
            let replaced = namespace.read_stale(|it| it.assignment_bytes(&group));
            adding(bytes.saturating_sub(ENTRY_BYTES + replaced))
        }
        ApiKey::ConsumerGroupHeartbeat => {
            let it: ConsumerGroupHeartbeatRequest = frame.decode()?;
            let subscribes =
                it.subscribed_topic_names.is_some() || it.subscribed_topic_regex.is_some();
            if it.member_epoch == JOINING || (it.member_epoch > JOINING && subscribes) {
                joining(&it.group_id, &it.member_id)
            } else {
                Demand::default()
            }
        }
        ApiKey::ShareGroupHeartbeat => {
            let it: ShareGroupHeartbeatRequest = frame.decode()?;
            let topics = it.subscribed_topic_names.as_ref();
            let topics = topics.filter(|_| it.member_epoch >= JOINING);
            topics.map_or(Demand::default(), |topics| {
                let member = joining(&it.group_id, &it.member_id);
                sharing(member, &it.group_id, &mut topics.iter().map(String::as_str))
            })
        }
        ApiKey::AlterShareGroupOffsets => {
            let it: AlterShareOffsetsRequest = frame.decode()?;
            let mut topics = it.topics.iter().map(|it| it.name.as_str());
            sharing(adding_itself, &it.group_id, &mut topics)
        }
        ApiKey::InitProducerId => {
            let id = frame.decode::<InitProducerIdRequest>()?.transactional_id;
            let table = &namespace.transactions;
            let is_new = id.is_some_and(|id| table.read_stale(|it| it.get(&id).is_none()));
            if is_new { adding_itself } else { update }
        }
        ApiKey::AddPartitionsToTxn
        | ApiKey::CreateTopics
        | ApiKey::AlterConfigs
        | ApiKey::IncrementalAlterConfigs => update,
        _ => Demand::default(),
    })
}

/// The error with which a request of this kind is refused. Kafka has no code for such limits, so
/// it is the nearest one that clients expect there. They retry only `CoordinatorBusy`.
pub(crate) fn error_for(api: ApiKey, refusal: &LimitError) -> KafkaError {
    match api {
        ApiKey::CreateTopics
        | ApiKey::AlterConfigs
        | ApiKey::IncrementalAlterConfigs
        | ApiKey::AlterShareGroupOffsets => KafkaError::PolicyViolation,
        _ if refusal.limit == Limit::UpdateBytes => KafkaError::CoordinatorBusy,
        ApiKey::OffsetCommit | ApiKey::TxnOffsetCommit => KafkaError::CommitTooLarge,
        ApiKey::InitProducerId => KafkaError::PolicyViolation,
        _ => KafkaError::GroupTooLarge,
    }
}

fn bytes_added_by(request: &OffsetCommitRequest, catalog: &Catalog) -> u64 {
    let known = request.topics.iter().filter_map(|it| {
        let (name, _) = catalog.find_topic(&it.topic).ok()?;
        Some((name, &it.partitions))
    });
    let offsets = known.flat_map(|(topic, partitions)| {
        let all = partitions.iter();
        all.map(move |it| {
            (
                topic,
                it.partition,
                it.metadata.as_deref().unwrap_or_default(),
            )
        })
    });
    catalog.bytes_added_by(&request.group_id, offsets)
}
