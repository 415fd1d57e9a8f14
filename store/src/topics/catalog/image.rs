//! The catalogue in a snapshot of the log. Pure.
//!
//! The head is followed by so many topics, refused topics, settings of groups and share groups as
//! it says, and then by each other group with its offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_objects::retention::Pauses;
use milonga_objects::{ImageError, ImageReader, ImageWriter};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::shares::ShareGroupTable;
use super::{
    BrokerDescription, BrokerEntry, Catalog, OwningCluster, SavedGroup, TopicEntry, WorkDivision,
};
use crate::settings::SettingTable;
use crate::topics::groups::consumer_group::ConsumerGroup;
use crate::topics::time_marks::TimeMarks;

#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    V1(HeadV1),
    /// Written only if an update of feature level 2 has left a trace.
    V2(HeadV1, HeadAdditions),
    /// Written only once there was a pause.
    V3(HeadV1, HeadAdditions, Pauses),
}

#[derive(Serialize, Deserialize)]
struct HeadV1 {
    owner: Option<OwningCluster>,
    brokers: Vec<BrokerEntry>,
    topics: u64,
    refused: u64,
    configured_groups: u64,
    share_groups: u64,
    times: TimeMarks,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct HeadAdditions {
    settings: SettingTable,
    /// By the index of their front ends.
    descriptions: BTreeMap<usize, BrokerDescription>,
}

impl Catalog {
    pub(super) fn write_image(&self, to: &mut ImageWriter) {
        let head = HeadV1 {
            owner: self.owner,
            times: self.times.clone(),
            brokers: self.brokers.clone(),
            topics: self.topics.len() as u64,
            refused: self.refused.len() as u64,
            configured_groups: self.configured_groups.len() as u64,
            share_groups: self.shares.all().len() as u64,
        };
        let brokers = self.brokers.iter().enumerate();
        let descriptions = brokers.filter_map(|(index, it)| Some((index, it.description.clone()?)));
        let additions = HeadAdditions {
            descriptions: descriptions.collect(),
            settings: self.settings.clone(),
        };
        to.write(&if !self.pauses.is_empty() {
            SnapshotHead::V3(head, additions, self.pauses.clone())
        } else if additions == HeadAdditions::default() {
            SnapshotHead::V1(head)
        } else {
            SnapshotHead::V2(head, additions)
        });

        self.topics.iter().for_each(|topic| to.write(&topic));
        self.refused.iter().for_each(|topic| to.write(&topic));
        self.configured_groups.iter().for_each(|it| to.write(&it));
        self.shares.all().iter().for_each(|it| to.write(&it));

        for (name, group) in &self.groups {
            to.write(&(
                name,
                (group.changed, group.revision),
                &group.generation,
                group.consumers.as_deref(),
                (group.offsets.len() as u64, group.orders.len() as u64),
            ));
            group.offsets.iter().for_each(|offset| to.write(&offset));
            group.orders.iter().for_each(|order| to.write(&order));
        }
    }

    pub(super) fn read_image(from: &mut ImageReader) -> Result<Self, ImageError> {
        let (head, mut additions, pauses) = match from.read_required()? {
            SnapshotHead::V1(head) => (head, HeadAdditions::default(), Pauses::default()),
            SnapshotHead::V2(head, additions) => (head, additions, Pauses::default()),
            SnapshotHead::V3(head, additions, pauses) => (head, additions, pauses),
        };
        let HeadV1 {
            owner,
            times,
            mut brokers,
            topics,
            refused,
            configured_groups,
            share_groups,
        } = head;
        for (index, broker) in brokers.iter_mut().enumerate() {
            broker.description = additions.descriptions.remove(&index);
        }

        let topics: BTreeMap<String, TopicEntry> = read_entries(from, topics)?;
        let ids = topics.iter().map(|(name, it)| (it.id(name), name.clone()));
        let mut restored = Self {
            owner,
            times,
            pauses,
            division: Arc::new(WorkDivision::of(&brokers)),
            brokers,
            names_by_id: ids.collect(),
            topics,
            refused: read_entries(from, refused)?,
            configured_groups: read_entries(from, configured_groups)?,
            groups: BTreeMap::new(),
            shares: ShareGroupTable::default(),
            settings: additions.settings,
        };

        for (name, group) in read_entries(from, share_groups)? {
            restored.shares.insert(name, group);
        }

        while let Some((name, (changed, revision), generation, consumers, (offsets, orders))) =
            from.read::<(String, _, _, Option<ConsumerGroup>, _)>()?
        {
            let group = SavedGroup {
                changed,
                revision,
                generation,
                consumer_bytes: consumers.as_ref().map_or(0, ConsumerGroup::bytes),
                consumers: consumers.map(Arc::new),
                offsets: read_entries(from, offsets)?,
                orders: read_entries(from, orders)?,
            };
            restored.groups.insert(name, group);
        }
        Ok(restored)
    }
}

/// Reads so many items of a snapshot, each a key and its value.
fn read_entries<K: DeserializeOwned + Ord, V: DeserializeOwned>(
    from: &mut ImageReader,
    count: u64,
) -> Result<BTreeMap<K, V>, ImageError> {
    (0..count).map(|_| from.read_required()).collect()
}
