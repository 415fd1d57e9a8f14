//! Resets and deletes groups of all three kinds. The catalogue refuses that while they have
//! members. Also tells which groups may expire.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use milonga_wire::Position;

use super::Namespace;
use super::offsets::{OffsetChoice, find_with};
use crate::topics::browse::CatalogReader;
use crate::topics::catalog::{Catalog, CatalogUpdate, CommittedOffset, PartitionName};
use crate::topics::error::KafkaError;
use crate::topics::groups::share::group::ShareGroupChange;
use crate::topics::open::CONCURRENT_PARTITIONS_MAX;
use crate::topics::partitions::partition::Partition;
use crate::transaction::error::StoreError;
use crate::transaction::plan::GROUP_BYTES_MAX;

/// Kafka's id for no broker. No failure of a front end voids a commit with it.
const NO_BROKER: i32 = -1;

/// New offsets of a group, which take effect together.
pub struct OffsetReset {
    /// The next offset to read in each partition.
    pub offsets: Vec<(PartitionName, u64)>,
    /// True if the group is a share group. Set it to create one.
    pub is_for_share_group: bool,
    /// A topic that is created after this position keeps its offsets.
    newest_topic: Position,
}

impl Namespace {
    /// True if a partition still has a record at or below an offset that a transaction has
    /// committed for `group`, which must then not expire (KAFKA-95).
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn has_needed_offset(&self, group: &str) -> Result<bool, StoreError> {
        let offsets: Vec<_> = self.read_stale(|catalog| {
            let offsets = catalog.transactional_offsets(group);
            offsets
                .filter_map(|(name, offset)| {
                    Some((name.clone(), catalog.topics.get(&name.0)?.created, offset))
                })
                .collect()
        });

        for ((topic, number), created, offset) in offsets {
            let partition = self.load_partition((&topic, created), number).await?;
            let (start, end) =
                partition.map_or_default(|one| one.view.read_stale(Partition::bounds));
            if start < end && start.cast_signed() <= offset {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the offsets for a reset, and changes nothing. Without `topics`, they are those of the
    /// group, and it may have none. Without `numbers`, it takes all their partitions.
    ///
    /// # Errors
    /// [`StoreError`], also if a topic or a partition does not exist.
    pub async fn plan_reset(
        &self,
        group: &str,
        mut topics: BTreeSet<String>,
        numbers: &[i32],
        to: OffsetChoice,
    ) -> Result<OffsetReset, StoreError> {
        if topics.is_empty() {
            let list = |catalog: &Catalog| {
                let offsets = CatalogReader(catalog).offsets(group, PartitionName::default());
                offsets.map(|it| it.topic.name).collect()
            };
            topics = self.catalog.read(list).await?;
        }

        // All from one state of the catalogue, so that no successor of one is older than another.
        let find_all = |catalog: &Catalog| -> Result<Vec<_>, StoreError> {
            topics
                .iter()
                .map(|it| Ok((it.as_str(), find_with(catalog, it, numbers)?)))
                .collect()
        };
        let mut reset = OffsetReset {
            offsets: vec![],
            is_for_share_group: self
                .catalog
                .read(|it| it.shares.find(group).is_ok())
                .await?,
            newest_topic: Position::FIRST,
        };
        for (topic, entry) in self.catalog.read(find_all).await?? {
            let find = async |number: &i32| {
                let partition = self.load_partition((topic, entry.created), *number).await?;
                let offset = to.rest_of(partition.as_ref()).await?.start;
                Ok::<_, StoreError>(((topic.to_owned(), *number), offset))
            };

            let chosen: Vec<_> = (0..entry.partitions)
                .filter(|it| numbers.is_empty() || numbers.contains(it))
                .collect();
            for some in chosen.chunks(CONCURRENT_PARTITIONS_MAX) {
                reset
                    .offsets
                    .extend(try_join_all(some.iter().map(find)).await?);
            }
            reset.newest_topic = reset.newest_topic.max(entry.created);
        }
        Ok(reset)
    }

    /// Sets the offsets of a group, and creates it if there is none.
    ///
    /// # Errors
    /// [`KafkaError::NonEmptyGroup`], [`KafkaError::InvalidGroup`] for an empty or a long name, or
    /// see [`Namespace::change`].
    pub async fn reset_group(&self, group: &str, reset: &OffsetReset) -> Result<(), KafkaError> {
        if !(1..=GROUP_BYTES_MAX).contains(&group.len()) {
            return Err(KafkaError::InvalidGroup);
        }

        let (offsets, newest_topic) = (reset.offsets.iter().cloned(), reset.newest_topic);
        let update = if reset.is_for_share_group {
            let offsets = offsets.map(|(name, offset)| (name, Some(offset))).collect();
            CatalogUpdate::ChangeShareGroup {
                group: group.to_owned(),
                change: ShareGroupChange::Reset {
                    offsets,
                    newest_topic,
                },
            }
        } else {
            let committed = |offset: u64| CommittedOffset::bare(offset.cast_signed());
            CatalogUpdate::Commit {
                broker: NO_BROKER,
                received: self.catalog.played(),
                group: group.to_owned(),
                member: String::new(),
                generation: None,
                offsets: offsets
                    .map(|(name, offset)| (name, committed(offset)))
                    .collect(),
                newest_topic: Some(newest_topic),
            }
        };

        match self.change(&update).await {
            Err(KafkaError::UnknownMember) => Err(KafkaError::NonEmptyGroup),
            other => other.map(drop),
        }
    }

    /// Deletes a group with its offsets.
    ///
    /// # Errors
    /// [`KafkaError::GroupNotFound`], [`KafkaError::NonEmptyGroup`], or see [`Namespace::change`].
    pub async fn delete_group(&self, group: &str) -> Result<(), KafkaError> {
        let delete = CatalogUpdate::DeleteGroup {
            group: group.to_owned(),
            unchanged_since: None,
        };
        self.change(&delete).await.map(drop)
    }
}
