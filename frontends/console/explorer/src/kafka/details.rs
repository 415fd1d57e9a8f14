//! The totals and the main settings of topics.

use milonga_objects::users::Operation::DescribeConfigs;
use milonga_objects::users::ResourceKind;
use milonga_store::topics::browse::{CatalogReader, TopicInfo};
use milonga_store::topics::config::settings::CHANGES;

use super::topics::OpenNamespace;
use crate::api::error::Answer;
use crate::api::kafka::{TopicDetails, TopicRetention, TopicTotals};
use crate::inquiry::read_together;

/// Partitions that one query opens for totals (EXPLORE-4).
const TOTALS_PARTITIONS_MAX: i32 = 250;

impl OpenNamespace<'_> {
    pub(super) async fn details(&self, topics: &[TopicInfo]) -> Answer<Vec<TopicDetails>> {
        let mut left = TOTALS_PARTITIONS_MAX;
        let mut reads = vec![];
        for topic in topics {
            let is_counted = topic.partitions <= left;
            left -= if is_counted { topic.partitions } else { 0 };
            reads.push(self.details_of(topic, is_counted));
        }
        read_together(reads).await
    }

    async fn details_of(&self, topic: &TopicInfo, is_counted: bool) -> Answer<TopicDetails> {
        let mut details = TopicDetails::default();
        if self
            .viewer
            .may(DescribeConfigs, ResourceKind::Topic, &topic.name)
        {
            details = self.read(|it| read_settings(it, &topic.name)).await?;
        }

        if is_counted {
            // One unreadable partition must not hide the list.
            details.totals = self.totals(topic).await.ok();
        }
        Ok(details)
    }

    async fn totals(&self, topic: &TopicInfo) -> Answer<TopicTotals> {
        let reads = (0..topic.partitions).map(|it| self.partition_info(topic, it));
        let mut totals = TopicTotals::default();
        for partition in read_together(reads.collect()).await? {
            let kept = partition.offsets;
            totals.kept = totals.kept.saturating_add(kept.end - kept.start);
            totals.written = totals.written.saturating_add(kept.end);
            totals.bytes += partition.bytes;
        }
        Ok(totals)
    }
}

fn read_settings(catalog: CatalogReader<'_>, topic: &str) -> TopicDetails {
    let all: Vec<_> = catalog.settings(topic).collect();
    let value = |wanted| {
        all.iter()
            .find(|(name, ..)| *name == wanted)
            .map(|(_, value, _)| value)
    };
    // Kafka writes -1 for no limit.
    let limit = |name| value(name)?.parse().ok();
    let has_policy = |name| value("cleanup.policy").is_some_and(|it| it.contains(name));

    let deletes = has_policy("delete");
    TopicDetails {
        totals: None,
        retention: Some(TopicRetention {
            is_compacted: has_policy("compact"),
            age_ms: limit("retention.ms").filter(|_| deletes),
            partition_bytes: limit("retention.bytes").filter(|_| deletes),
        }),
        source: value(CHANGES).cloned(),
    }
}
