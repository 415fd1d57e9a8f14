//! Metrics of a front end.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use milonga_store::topics::partition::Partition;

use crate::protocol::request::ApiKey;
use crate::service::services::Services;

const FEED_DELAY: &str = "milonga_kafka_feed_delay_seconds";
/// Feeds whose delays are shown at one front end, the longest first.
const FEED_SERIES_MAX: usize = 2_000;

/// A group, and topic and number of a partition that it reads.
type GroupPartition = (String, String, i32);

/// Describes the metrics. Call it once a recorder is installed.
pub(crate) fn describe() {
    metrics::describe_histogram!(
        "milonga_kafka_request_duration_seconds",
        "Time to answer a request, by its kind. Fetch and JoinGroup wait for others."
    );
}

pub(crate) fn count_request(api: ApiKey, took: Duration) {
    metrics::histogram!("milonga_kafka_request_duration_seconds", "request" => api.name())
        .record(took.as_secs_f64());
}

/// Records that each consumer group has not read, in the partitions that this front end serves.
pub(crate) fn group_lag(services: &Services) -> BTreeMap<String, u64> {
    let mut total = BTreeMap::new();
    for ((group, ..), records) in lag(services) {
        *total.entry(group).or_default() += records;
    }
    total
}

/// Sets the metrics that name topics and groups. Those come and go, so use a new recorder each
/// time.
pub(crate) fn report(services: &Services) {
    metrics::describe_gauge!(FEED_DELAY, "Time by which a change feed is behind.");
    services.namespace.report_traffic();
    metrics::describe_gauge!(
        "milonga_kafka_group_lag",
        "Records that a consumer group has not read, by partition."
    );
    for ((group, topic, partition), records) in lag(services) {
        let partition = partition.to_string();
        let labels = [("group", group), ("topic", topic), ("partition", partition)];
        // Exact up to 2^53.
        #[allow(clippy::cast_precision_loss)]
        metrics::gauge!("milonga_kafka_group_lag", &labels).set(records as f64);
    }

    // Another front end runs its feeds while it is offline.
    if !services.membership.is_offline() {
        let mut delays = services.feeds.delays();
        delays.sort_by_key(|(_, delay)| Reverse(*delay));
        for (topic, delay) in delays.into_iter().take(FEED_SERIES_MAX) {
            metrics::gauge!(FEED_DELAY, "topic" => topic).set(delay);
        }
    }
}

/// Lag of each group, by partition.
fn lag(services: &Services) -> Vec<(GroupPartition, u64)> {
    let mut all = vec![];
    for (partition, handle) in services.partitions.list() {
        let topic = &handle.topic;
        if !services.membership.leads(topic, partition) {
            continue;
        }

        let (_, end) = handle.view.read_stale(Partition::bounds);
        let name = (topic.clone(), partition);
        services.namespace.read_stale(|catalog| {
            let found = catalog.topics.get(topic);
            let is_same = found.is_some_and(|topic| topic.created == handle.created);
            let groups = catalog.groups.iter().filter(|_| is_same);
            all.extend(groups.filter_map(|(group, saved)| {
                // Some clients commit numbers with a special meaning.
                let offset = u64::try_from(saved.offsets.get(&name)?.offset).unwrap_or(0);
                let name = (group.clone(), topic.clone(), partition);
                Some((name, end.saturating_sub(offset)))
            }));
        });
    }

    for share in services.shares.list() {
        let name = &share.name;
        all.push((
            (name.group.to_string(), name.topic.clone(), name.number),
            share.lag(),
        ));
    }
    all
}
