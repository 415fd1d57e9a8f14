//! Metrics of a front end.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_store::topics::browse::CatalogReader;
use milonga_store::topics::catalog::PartitionName;
use milonga_store::topics::partitions::partition::Partition;

use crate::protocol::request::ApiKey;
use crate::service::services::Services;
use crate::state::lag_series::{GroupLags, series_of, total_lag};

const LAG: &str = "milonga_kafka_group_lag";
const FEED_DELAY: &str = "milonga_kafka_feed_delay_seconds";
/// Series of lags at one front end.
const LAG_SERIES_MAX: usize = 10_000;
/// Feeds whose delays are shown at one front end, the longest first.
const FEED_SERIES_MAX: usize = 2_000;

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

/// Sets the metrics that name topics and groups. Those come and go, so use a new recorder each
/// time.
pub(crate) fn report(services: &Services) {
    metrics::describe_gauge!(LAG, "Records that a group has not read, by partition.");
    metrics::describe_gauge!(FEED_DELAY, "Time by which a change feed is behind.");
    services.namespace.report_traffic();

    for ([group, topic, partition], records) in series_of(lags(services), LAG_SERIES_MAX) {
        let labels = [("group", group), ("topic", topic), ("partition", partition)];
        // Exact up to 2^53.
        #[allow(clippy::cast_precision_loss)]
        metrics::gauge!(LAG, &labels).increment(records as f64);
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

/// Records that each group has not read, in the partitions that this front end leads.
pub(crate) fn group_lag(services: &Services) -> BTreeMap<String, u64> {
    let mut total = BTreeMap::<_, u64>::new();
    for ((group, _), partitions) in lags(services) {
        let sum = total.entry(group.to_string()).or_default();
        *sum = sum.saturating_add(total_lag(&partitions));
    }
    total
}

/// The lags in the partitions that this front end leads, so that each is reported once. It has none
/// while it is offline, since the others then take its partitions over.
fn lags(services: &Services) -> GroupLags {
    let mut lags = GroupLags::new();
    if services.membership.is_offline() {
        return lags;
    }
    let mut add = |group, topic, lag| lags.entry((group, topic)).or_default().push(lag);

    // The cleaner opens each led partition that was ever used.
    let bounds: BTreeMap<_, _> = services
        .partitions
        .list()
        .into_iter()
        .filter(|(number, handle)| services.partitions.leads(*number, handle))
        .filter_map(|(number, handle)| {
            let bounds = handle.view.read_local(Partition::bounds).ok()?;
            Some(((handle.created, number), bounds))
        })
        .collect();

    // One group at a time, since requests wait for the lock of the catalogue.
    let namespace = &services.namespace;
    let groups: Vec<Arc<str>> =
        namespace.read_stale(|it| it.groups.keys().map(|name| Arc::from(&**name)).collect());
    for group in groups {
        let offsets: Vec<_> = namespace.read_stale(|catalog| {
            let all = CatalogReader::new(catalog).offsets(&group, PartitionName::default());
            all.filter(|it| bounds.contains_key(&(it.topic.created, it.partition)))
                .collect()
        });
        for info in offsets {
            let (start, end) = bounds[&(info.topic.created, info.partition)];
            let lag = (info.partition, info.lag(&(start..end)));
            add(group.clone(), info.topic.name, lag);
        }
    }

    for (name, lag) in services.shares.lags(&bounds) {
        add(name.group, name.topic, (name.number, lag));
    }
    lags
}
