//! Live cluster status, with rates between observations.
//!
//! Each observation reads descriptions, counters and cursors: it costs little and changes nothing.
//! While a disk is full, some also survey the streams.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use milonga_client::Log;
use milonga_frontend_server::login::Rights;
use milonga_frontend_server::registry::{FrontEndList, FrontEndRow};
use milonga_host::Moment;
use milonga_node::history::{self, PastLayout};
use milonga_node::probe::ServerMetrics;
use milonga_node::status::{ClusterHealth, ClusterIssue, ClusterStatus};
use milonga_objects::users::{Operation, Resource, ResourceKind};
use milonga_objects::{Cursors, Objects};
use serde::Serialize;

use crate::samples::ClusterSample;

/// Observations with remembered rates.
const SAMPLES_MAX: usize = 120;
const TERMS: u64 = 50;
/// Age from which an unwritten position counts as a hole, not as an append in flight.
const HOLE_AGE_MIN: Duration = Duration::from_secs(5);
/// Time for which the advice for a full disk is reused: it asks all units about all streams.
const SPACE_ADVICE_AGE_MAX: Duration = Duration::from_secs(10);
const SPACE_ADVICE_TIMEOUT: Duration = Duration::from_secs(5);

/// One observation of a cluster. The page reads it as JSON.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ClusterView {
    at_ms: u64,
    #[serde(flatten)]
    status: ClusterStatus,
    /// Advice that names streams and cursors. Those who may see all get it with the other advice.
    #[serde(skip)]
    space_advice: Vec<ClusterIssue>,
    /// The front ends that serve clients of etcd and Kafka.
    front_ends: Vec<FrontEndRow>,
    /// Positions issued per second, oldest first.
    appends: VecDeque<u64>,
    /// Reads answered per second, oldest first.
    reads: VecDeque<u64>,
    /// Rates of each server since the previous observation.
    paces: BTreeMap<String, ServerRate>,
    /// Commit latency (p99) and free space of each unit that reports them.
    disks: BTreeMap<String, DiskUsage>,
    /// Streams known to the sequencer.
    streams: Option<u64>,
    /// Positions of readers with a cursor.
    cursors: Vec<CursorLag>,
    /// A hole that holds back the watermark.
    hole: Option<OldHole>,
    /// Newest terms, latest first.
    history: Vec<PastLayout>,
}

impl ClusterView {
    pub(crate) fn health(&self) -> ClusterHealth {
        self.status.health
    }

    /// True if the log can be read, and full disks are its only issue.
    pub(crate) fn is_only_full(&self) -> bool {
        is_full(&self.status) && self.status.issues.iter().all(|it| it.code == "disk-full")
    }

    /// A copy with only those groups, cursors and streams that `rights` may describe.
    pub(crate) fn visible_with(&self, rights: Option<&Rights>) -> Self {
        let is_visible = |name: &str| {
            let group = Resource::named(ResourceKind::Group, name);
            rights.is_some_and(|it| it.allows(Operation::Describe, group))
        };

        let mut view = self.clone();
        view.cursors.retain(|it| is_visible(&it.name));
        for front_end in &mut view.front_ends {
            front_end.lag.retain(|group, _| is_visible(group));
        }
        if rights.is_some_and(sees_all_names) {
            view.status.advice.append(&mut view.space_advice);
        }
        view
    }

    pub(crate) fn sample(&self) -> ClusterSample {
        let status = &self.status;
        let units = status.units.iter();
        let rates = units.clone().filter_map(|it| self.paces.get(&it.name));
        let sequencer = status
            .sequencer
            .as_ref()
            .and_then(|it| self.paces.get(&it.name));
        ClusterSample {
            at_ms: self.at_ms,
            appends: status.end.and(self.appends.back().copied()),
            reads: rates.clone().map(|it| it.reads).reduce(u64::saturating_add),
            commit_us: rates.filter_map(|it| it.mean_us).max(),
            confirm_us: sequencer.and_then(|it| it.mean_us),
            stored_bytes: units.filter_map(|it| it.bytes).reduce(u64::saturating_add),
            free_bytes: self.disks.values().filter_map(|it| it.free_bytes).min(),
        }
    }
}

fn is_full(status: &ClusterStatus) -> bool {
    status.end.is_some() && status.issues.iter().any(|it| it.code == "disk-full")
}

fn sees_all_names(rights: &Rights) -> bool {
    [
        ResourceKind::Topic,
        ResourceKind::Group,
        ResourceKind::Stream,
        ResourceKind::Object,
    ]
    .into_iter()
    .all(|kind| rights.allows(Operation::Read, Resource::Range(kind, &[], None)))
}

/// Disk metrics of a unit.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
struct DiskUsage {
    p99_us: Option<u64>,
    free_bytes: Option<u64>,
}

/// A cursor and its distance from the end.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
struct CursorLag {
    name: String,
    position: u64,
    behind: u64,
}

/// Operations of a server per second, and their duration.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
struct ServerRate {
    /// Durable entries (log unit), or issued batches (sequencer).
    writes: u64,
    reads: u64,
    /// Mean microseconds of a commit (log unit) or of a confirmation of the end (sequencer); `None`
    /// without any.
    mean_us: Option<u64>,
}

/// An unwritten position below the end, older than any append in flight.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
struct OldHole {
    position: u64,
    seconds: u64,
}

struct ClusterCounters {
    at: Moment,
    end: Option<u64>,
    by_server: ServerMetrics,
}

/// Observes a cluster, and remembers its recent rates and terms.
pub(crate) struct Watcher {
    log: Log,
    cursors: Cursors,
    front_ends: FrontEndList,
    before: Option<ClusterCounters>,
    space_advice: Option<(Moment, Vec<ClusterIssue>)>,
    /// The watermark while it is below the end, and the moment at which it was first seen so.
    watermark: Option<(u64, Moment)>,
    appends: VecDeque<u64>,
    reads: VecDeque<u64>,
    history: Vec<PastLayout>,
}

impl Watcher {
    /// Creates a watcher that reads through `log`. That client should repair nothing, and have a
    /// short deadline: an outage shows only after it.
    pub(crate) fn new(log: Log) -> Self {
        let objects = Objects::new(&log);
        Self {
            cursors: Cursors::of(&objects),
            front_ends: FrontEndList::new(&objects),
            log,
            before: None,
            space_advice: None,
            watermark: None,
            appends: VecDeque::new(),
            reads: VecDeque::new(),
            history: vec![],
        }
    }

    /// Asks all servers once. Failures become issues in the view.
    pub(crate) async fn observe(&mut self) -> ClusterView {
        let clock = self.log.host().clock.clone();
        let fetched = ClusterStatus::of(&self.log).await;
        let mut status =
            fetched.unwrap_or_else(|error| ClusterStatus::unreadable(error.to_string()));
        self.remember_terms(status.term).await;

        let counted = ClusterCounters {
            at: clock.now(),
            end: status.end,
            by_server: std::mem::take(&mut status.metrics),
        };
        let now = counted.at;
        let disks = disk_usages(&counted.by_server);
        let mut streams = counted.by_server.values();
        let streams = streams.find_map(|metrics| metrics.get("streams").copied());

        let front_ends = match status.end {
            Some(_) => self.front_ends.read().await,
            None => vec![],
        };
        let cursors = self
            .cursors
            .all()
            .await
            .unwrap_or_default()
            .into_iter()
            .map(|(name, cursor)| CursorLag {
                name,
                position: cursor.position.0,
                behind: status.end.unwrap_or(0).saturating_sub(cursor.position.0),
            })
            .collect();

        let before = self.before.replace(counted);
        let mut paces = BTreeMap::new();
        if let (Some(before), Some(counted)) = (before, &self.before) {
            let passed = now.since(before.at);
            let issued = counted
                .end
                .zip(before.end)
                .map_or(0, |(end, start)| end.saturating_sub(start));
            paces = rates_of(&before, counted, passed);
            push_sample(&mut self.appends, per_second(issued, passed));
            push_sample(&mut self.reads, paces.values().map(|pace| pace.reads).sum());
        }

        ClusterView {
            at_ms: clock.wall_ms(),
            appends: self.appends.clone(),
            reads: self.reads.clone(),
            paces,
            disks,
            streams,
            cursors,
            space_advice: self.space_advice(&status).await,
            hole: self.hole(&status, now),
            history: self.history.clone(),
            status,
            front_ends,
        }
    }

    /// The largest streams, while a disk is full.
    async fn space_advice(&mut self, status: &ClusterStatus) -> Vec<ClusterIssue> {
        if !is_full(status) {
            return vec![];
        }

        let clock = &self.log.host().clock;
        if let Some((taken, advice)) = &self.space_advice
            && clock.now().since(*taken) < SPACE_ADVICE_AGE_MAX
        {
            return advice.clone();
        }

        let survey = status.space_advice(self.cursors.objects());
        let advice = clock
            .within(SPACE_ADVICE_TIMEOUT, survey)
            .await
            .unwrap_or_default();
        self.space_advice = Some((clock.now(), advice.clone()));
        advice
    }

    /// Fetches the terms since the previous observation.
    async fn remember_terms(&mut self, newest: Option<u64>) {
        let known = self.history.first().map(|past| past.term);
        if newest.is_none() || newest == known {
            return;
        }
        let Ok(decided) = self.log.layout().await else {
            return;
        };

        let oldest = (decided.layout.term.0 + 1).saturating_sub(TERMS);
        let from = known.map_or(oldest, |known| oldest.max(known + 1));
        let mut terms = history::list_layouts(&self.log, &decided.layout, from).await;
        terms.reverse();
        terms.append(&mut self.history);
        terms.truncate(TERMS as usize);
        self.history = terms;
    }

    /// The first unwritten position, if it is older than any append in flight.
    fn hole(&mut self, status: &ClusterStatus, now: Moment) -> Option<OldHole> {
        let (watermark, end) = status.watermark.zip(status.end)?;
        let since = match self.watermark {
            Some((before, since)) if before == watermark => since,
            Some(_) | None => now,
        };
        self.watermark = (watermark < end).then_some((watermark, since));
        let open = now.since(since);
        (watermark < end && open >= HOLE_AGE_MIN).then_some(OldHole {
            position: watermark,
            seconds: open.as_secs(),
        })
    }
}

fn disk_usages(metrics: &ServerMetrics) -> BTreeMap<String, DiskUsage> {
    metrics
        .iter()
        .filter_map(|(name, metrics)| {
            let free_bytes = metrics.get("disk-free-bytes").copied();
            let p99_us = metrics.get("commit-p99-us").copied();
            let disk = DiskUsage {
                p99_us: p99_us.filter(|took| *took > 0),
                free_bytes,
            };
            (free_bytes.is_some() || p99_us.is_some()).then(|| (name.to_string(), disk))
        })
        .collect()
}

fn push_sample(past: &mut VecDeque<u64>, newest: u64) {
    if past.len() == SAMPLES_MAX {
        past.pop_front();
    }
    past.push_back(newest);
}

fn per_second(count: u64, passed: Duration) -> u64 {
    let millis = passed.as_millis().max(1);
    (u128::from(count) * 1_000 / millis) as u64
}

/// Rates of the servers with two observations.
fn rates_of(
    before: &ClusterCounters,
    now: &ClusterCounters,
    passed: Duration,
) -> BTreeMap<String, ServerRate> {
    now.by_server
        .iter()
        .filter_map(|(name, metrics)| {
            let before = before.by_server.get(name)?;
            Some((name.to_string(), rate_of(before, metrics, passed)))
        })
        .collect()
}

fn rate_of(
    before: &BTreeMap<String, u64>,
    now: &BTreeMap<String, u64>,
    passed: Duration,
) -> ServerRate {
    // The counters of a restarted server start from zero.
    let counted = |name: &str| {
        let now = now.get(name).copied().unwrap_or(0);
        let before = before.get(name).copied().unwrap_or(0);
        now.checked_sub(before).unwrap_or(now)
    };
    let mean = |micros: &str, count: &str| counted(micros).checked_div(counted(count));
    ServerRate {
        writes: per_second(counted("entries") + counted("runs"), passed),
        reads: per_second(counted("reads"), passed),
        mean_us: mean("commit-us", "commits").or_else(|| mean("confirm-us", "confirms")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics(all: &[(&str, u64)]) -> BTreeMap<String, u64> {
        all.iter()
            .map(|(name, count)| ((*name).to_owned(), *count))
            .collect()
    }

    #[test]
    fn rates_are_per_second_even_across_a_restart() {
        let before = metrics(&[
            ("entries", 1_000),
            ("reads", 10),
            ("commits", 100),
            ("commit-us", 20_000),
        ]);
        let now = metrics(&[
            ("entries", 3_000),
            ("reads", 10),
            ("commits", 110),
            ("commit-us", 25_000),
        ]);
        let passed = Duration::from_secs(2);
        let long = Duration::from_secs(1);
        let worked = ServerRate {
            writes: 1_000,
            reads: 0,
            mean_us: Some(500),
        };
        assert_eq!(rate_of(&before, &now, passed), worked);
        assert_eq!(rate_of(&now, &now, passed), ServerRate::default());
        let restarted = metrics(&[
            ("entries", 50),
            ("reads", 5),
            ("commits", 1),
            ("commit-us", 300),
        ]);
        let began = ServerRate {
            writes: 50,
            reads: 5,
            mean_us: Some(300),
        };
        assert_eq!(rate_of(&now, &restarted, long), began);
        let confirmed = metrics(&[("runs", 7), ("confirms", 2), ("confirm-us", 500)]);
        let issued = ServerRate {
            writes: 7,
            reads: 0,
            mean_us: Some(250),
        };
        assert_eq!(rate_of(&BTreeMap::new(), &confirmed, long), issued);
    }

    /// Regression: the first append in flight after a pause was shown as an old hole.
    #[tokio::test(start_paused = true)]
    async fn a_hole_ages_only_from_when_its_position_is_issued() {
        let cluster = miniature::Cluster::new(1, 1, 64, 1);
        let (host, caller) = cluster.connect(milonga_wire::Role::Trusted);
        let began = host.clock.now();
        let options = milonga_client::Options::default();
        let mut watcher = Watcher::new(Log::new(host, caller, vec![cluster.address()], options));
        let mut status = ClusterStatus::unreadable(String::new());
        status.watermark = Some(7);

        for (seconds, end, age) in [(0, 7, None), (60, 8, None), (66, 8, Some(6))] {
            status.end = Some(end);
            let hole = watcher.hole(&status, began.plus(Duration::from_secs(seconds)));
            assert_eq!(hole.map(|hole| hole.seconds), age);
        }
    }
}
