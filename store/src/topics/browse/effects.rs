//! The updates of a namespace's objects, described for people. Pure.

use milonga_objects::Object;
use milonga_objects::inspect::{Effect, Inspect, Observation, Subject, Verdict};
use milonga_wire::Position;

use crate::topics::catalog::{Catalog, CatalogUpdate, PartitionName};
use crate::topics::error::KafkaError;
use crate::topics::groups::share::group::ShareGroupChange;
use crate::topics::groups::share::partition::{DeliveryOutcome, SharePartition, ShareUpdate};
use crate::topics::partitions::partition::{Partition, PartitionUpdate};
use crate::topics::transaction_table::{TransactionTable, TransactionUpdate};

/// The action of an effect whose value is a batch of records.
pub const PRODUCE: &str = "produce";

/// The producer whose transaction this update of a partition commits. The number in its
/// [`Observation`] is the first offset of that transaction.
pub fn committing_producer(update: &[u8]) -> Option<i64> {
    match postcard::from_bytes::<PartitionUpdate>(update) {
        Ok(PartitionUpdate::End {
            producer,
            committed,
            ..
        }) => committed.then_some(producer),
        _ => None,
    }
}

/// For an update by which a change feed advances, true if this partition gets records by it.
/// `None` for any other update of a partition.
pub fn feeds_records(update: &[u8]) -> Option<bool> {
    match postcard::from_bytes::<PartitionUpdate>(update) {
        Ok(PartitionUpdate::Feed { batch, .. }) => Some(batch.is_some()),
        _ => None,
    }
}

fn observation<T>(result: Result<T, KafkaError>) -> Observation {
    match result {
        Ok(_) => Observation::default(),
        Err(error) => Observation::rejected(format!("Kafka's error {}, {error:?}", error.code())),
    }
}

fn ending(committed: bool) -> &'static str {
    if committed {
        "commit transaction"
    } else {
        "abort transaction"
    }
}

impl Inspect for Partition {
    const IS_SMALL: bool = true;

    fn describe(update: PartitionUpdate) -> Vec<Effect> {
        vec![match update {
            PartitionUpdate::Append { batch, .. }
            | PartitionUpdate::Feed {
                batch: Some(batch), ..
            } => Effect::whole(PRODUCE).with_value(batch),
            PartitionUpdate::Trim { below } => {
                Effect::whole("delete records").with_detail(format!("below offset {below}"))
            }
            PartitionUpdate::End { committed, .. } => Effect::whole(ending(committed)),
            PartitionUpdate::Begin { .. } => Effect::whole("join transaction").housekeeping(),
            PartitionUpdate::Feed { .. } => Effect::whole("advance feed").housekeeping(),
            PartitionUpdate::Store { .. } => Effect::whole("copy batch").housekeeping(),
            PartitionUpdate::Page { .. } | PartitionUpdate::Narrow(_) => {
                Effect::whole("write index").housekeeping()
            }
            PartitionUpdate::Compacted(_) => Effect::whole("finish compaction").housekeeping(),
        }]
    }

    fn observe(&mut self, position: Position, update: PartitionUpdate) -> Observation {
        let (start, next) = self.bounds();
        let first = match &update {
            PartitionUpdate::End { producer, .. } => self.open_offsets().remove(producer),
            _ => None,
        };

        if let refusal @ Err(_) = self.apply(position, update.clone()) {
            return observation(refusal);
        }

        let number = (self.bounds().1 > next).then_some(next);
        match update {
            PartitionUpdate::Append { .. } | PartitionUpdate::Feed { batch: Some(_), .. } => {
                Observation {
                    verdict: number.map_or(Verdict::Duplicate, |_| Verdict::Applied),
                    number,
                    effects: None,
                }
            }
            PartitionUpdate::End { committed, .. } => match number.and(first) {
                Some(first) => {
                    let detail = format!("offsets {first} to {}", next - 1);
                    let effect = Effect::whole(ending(committed)).with_detail(detail);
                    Observation {
                        number: Some(first),
                        ..Observation::of(vec![effect])
                    }
                }
                None => Observation::rejected("the transaction had no open records here"),
            },
            PartitionUpdate::Trim { .. } => {
                Observation::applied_if(self.bounds().0 > start, "there were no such records")
            }
            _ => Observation::default(),
        }
    }
}

fn of_offset(
    action: &'static str,
    group: &str,
    (topic, number): &PartitionName,
    offset: Option<impl ToString>,
) -> Effect {
    let effect = Effect::new(
        action,
        Subject::GroupOffset(group.to_owned(), topic.clone()),
    );
    Effect {
        value: offset.map(|it| it.to_string().into()),
        ..effect.with_detail(format!("{topic}/{number}"))
    }
}

fn of_setting(topic: &str, name: &str, value: Option<&str>) -> Effect {
    let effect = Effect::new("configure topic", Subject::TopicSettings(topic.to_owned()));
    effect.with_detail(format!("{name}={}", value.unwrap_or("(default)")))
}

/// The group and the offsets of a commit.
fn committed_by(update: &CatalogUpdate) -> Option<(String, Vec<(PartitionName, i64)>)> {
    match update {
        CatalogUpdate::Commit { group, offsets, .. } => Some((
            group.clone(),
            offsets
                .iter()
                .map(|(name, it)| (name.clone(), it.offset))
                .collect(),
        )),
        CatalogUpdate::SetOffset(name, offset) => Some((
            name.group.clone(),
            vec![((name.topic.clone(), name.partition), *offset)],
        )),
        CatalogUpdate::CommitTransaction { group, offsets } => Some((
            group.clone(),
            offsets
                .iter()
                .map(|(name, it)| (name.clone(), it.offset.offset))
                .collect(),
        )),
        _ => None,
    }
}

fn describe_commit((group, offsets): (String, Vec<(PartitionName, i64)>)) -> Vec<Effect> {
    offsets
        .iter()
        .map(|(name, it)| of_offset("commit offset", &group, name, Some(it)))
        .collect()
}

impl Inspect for Catalog {
    fn describe(update: CatalogUpdate) -> Vec<Effect> {
        let of_topic = |action, name| Effect::new(action, Subject::Topic(name));
        let of_group = |action, name| Effect::new(action, Subject::Group(name));
        let sized = |action, name, count| {
            of_topic(action, name).with_detail(format!("partitions: {count}"))
        };

        vec![match update {
            CatalogUpdate::CreateTopic {
                name,
                partitions,
                settings,
            } => {
                let settings = settings
                    .iter()
                    .map(|(key, it)| of_setting(&name, key, Some(it)));
                return [sized("create topic", name.clone(), partitions)]
                    .into_iter()
                    .chain(settings)
                    .collect();
            }
            CatalogUpdate::Configure { name, settings } => {
                return settings
                    .iter()
                    .map(|(key, it)| of_setting(&name, key, it.as_deref()))
                    .collect();
            }
            CatalogUpdate::Commit { .. }
            | CatalogUpdate::SetOffset(..)
            | CatalogUpdate::CommitTransaction { .. } => {
                return committed_by(&update).map_or_default(describe_commit);
            }
            CatalogUpdate::DeleteOffsets { group, partitions } => {
                return partitions
                    .iter()
                    .map(|it| of_offset("delete offset", &group, it, None::<i64>))
                    .collect();
            }
            CatalogUpdate::CreateOnUse { name, partitions } => {
                sized("create topic", name, partitions)
            }
            CatalogUpdate::AddPartitions { name, partitions } => {
                sized("grow topic", name, partitions)
            }
            CatalogUpdate::DeleteTopic { name, .. } => of_topic("delete topic", name),
            CatalogUpdate::RefuseTopic { name } => of_topic("refuse topic", name).housekeeping(),
            CatalogUpdate::SaveGeneration { group, generation } => {
                let detail = format!(
                    "generation {}, members: {}",
                    generation.number,
                    generation.members.len()
                );
                of_group("rebalance", group).with_detail(detail)
            }
            CatalogUpdate::ChangeShareGroup {
                group,
                change: ShareGroupChange::Reset { .. } | ShareGroupChange::Forget(_),
            } => of_group("reset offsets", group),
            CatalogUpdate::RenameMember { group, .. }
            | CatalogUpdate::ChangeConsumers { group, .. }
            | CatalogUpdate::ChangeShareGroup { group, .. } => of_group("change members", group),
            CatalogUpdate::DeleteGroup { group, .. } => of_group("delete group", group),
            CatalogUpdate::ConfigureGroup { group, .. } => of_group("configure group", group),
            CatalogUpdate::AnnounceOffsets { group, .. } => {
                of_group("announce offsets", group).housekeeping()
            }
            CatalogUpdate::ExpireGroups { .. } | CatalogUpdate::ExpirePlainGroups(_) => {
                Effect::whole("expire groups")
            }
            CatalogUpdate::ConfigureNamespace(update) => update.describe(),
            CatalogUpdate::Join { .. } | CatalogUpdate::JoinDescribed { .. } => {
                Effect::whole("heartbeat").heartbeat()
            }
            CatalogUpdate::Leave { .. } => Effect::whole("report stopped front end").housekeeping(),
            CatalogUpdate::Adopt { .. } => Effect::whole("adopt namespace").housekeeping(),
            CatalogUpdate::MarkTime(_) | CatalogUpdate::MarkTimeAfterPause(_) => {
                Effect::whole("mark time").heartbeat()
            }
        }]
    }

    fn observe(&mut self, position: Position, update: CatalogUpdate) -> Observation {
        let commit = committed_by(&update);
        let result = self.apply(position, update);
        let Some((group, mut offsets)) = commit.filter(|_| result.is_ok()) else {
            return observation(result);
        };

        // Offsets of deleted topics are dropped without an error, and so are late ones (KAFKA-70).
        let count = offsets.len();
        let saved = |name: &PartitionName| Some(self.groups.get(&group)?.offsets.get(name)?.offset);
        offsets.retain(|(name, offset)| saved(name) == Some(*offset));
        match offsets.len() {
            kept if kept == count => Observation::default(),
            0 => Observation::rejected("the offsets were replaced or deleted meanwhile"),
            _ => Observation::of(describe_commit((group, offsets))),
        }
    }
}

impl Inspect for TransactionTable {
    fn describe(update: TransactionUpdate) -> Vec<Effect> {
        let of_id = |action| Effect::new(action, Subject::TransactionalId(update.id().to_owned()));
        vec![match &update {
            TransactionUpdate::Begin { producer, .. } => {
                of_id("start producer").with_detail(format!("epoch {}", producer.epoch))
            }
            TransactionUpdate::End { committed, .. } => of_id(ending(*committed)),
            TransactionUpdate::Extend { .. } => of_id("extend transaction").housekeeping(),
            TransactionUpdate::Forget { .. } => of_id("expire producer").housekeeping(),
            TransactionUpdate::Stage { .. } => of_id("stage keys").housekeeping(),
            TransactionUpdate::Count(_) => Effect::whole("count batch").housekeeping(),
            TransactionUpdate::Refuse { .. } => {
                of_id("refuse commit").with_detail("its keys could not be written")
            }
            TransactionUpdate::ExpireIds { .. } => Effect::whole("expire producers"),
            TransactionUpdate::Finish { .. } => of_id("finish transaction").housekeeping(),
        }]
    }

    fn observe(&mut self, position: Position, update: TransactionUpdate) -> Observation {
        let id = update.id().to_owned();
        let has_no_entry = matches!(
            update,
            TransactionUpdate::Forget { .. }
                | TransactionUpdate::ExpireIds { .. }
                | TransactionUpdate::Count(_)
        );
        match self.apply(position, update) {
            Ok(()) => {
                Observation::applied_if(self.get(&id).is_none() == has_no_entry, "it came too late")
            }
            refusal => observation(refusal),
        }
    }
}

impl Inspect for SharePartition {
    const IS_SMALL: bool = true;

    fn describe(update: ShareUpdate) -> Vec<Effect> {
        let ShareUpdate::End(ended) = update else {
            return vec![Effect::whole("advance share group").housekeeping()];
        };
        let effects = ended.into_iter().map(|(delivery, outcome)| {
            let action = match outcome {
                DeliveryOutcome::Accepted => "accept records",
                DeliveryOutcome::Released => "release records",
                DeliveryOutcome::Rejected => "reject records",
                DeliveryOutcome::Exhausted => "give up records",
            };
            Effect::whole(action).with_detail(format!("offsets {:?}", delivery.offsets))
        });
        effects.collect()
    }

    fn observe(&mut self, position: Position, update: ShareUpdate) -> Observation {
        observation(self.apply(position, update))
    }
}
