//! Cluster status: the newest layout, the state of each server, and a fix for each issue.

mod archive;
mod front_ends;
mod histories;
mod issues;
mod machines;
mod space;

use std::fmt;
use std::time::Duration;

use futures_util::future::{join, join3};
use milonga_client::control::caretaking::{
    self, ClusterProbe, ProbedServer, UpgradeObstacles, probe_all,
};
use milonga_client::{Log, Unavailable};
use milonga_wire::{
    Address, Chain, FeatureLevel, Layout, ServerEntry, ServerKind, ServerState, Span, Spread,
    WriteMode,
};
use serde::Serialize;

use self::archive::find_archive_issues;
use self::front_ends::FrontendSurvey;
use self::histories::{find_dissent_issues, find_history_issues};
pub use self::issues::{ClusterIssue, crowded_chains, describe_overflow, missing_copies};
use self::issues::{
    chain_limit, expiring_certificates, failing_caretakers, find_issues, issue, lost_positions,
    shared_places, stale_layouts, unemptied_unit, unfinished_replacement, wasteful_writers,
    wrong_clocks,
};
pub use self::machines::{MachineRow, machine_rows};
use self::machines::{advise_by_machines, explain_by_machines};
use crate::probe::{self, ServerMetrics};
use milonga_archive::archive::{ArchiveReport, BaseArchiveReport};

/// Timeout of a server's description, and of the confirmation of the end.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Codes of the issues that stop the log until a server is back, or is given up.
const OUTAGES: [&str; 6] = [
    "handed-over",
    "inconsistent",
    "no-end",
    "chain-down",
    "waits",
    "too-few-units",
];

/// The summary of all issues.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterHealth {
    /// There is no issue.
    Ok,
    /// There are issues, but the log is in service.
    Degraded,
    /// Appends or current reads fail.
    #[default]
    Unavailable,
}

impl fmt::Display for ClusterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The state of a cluster at one moment. A value is `None` if it could not be read.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ClusterStatus {
    /// The summary of `issues`.
    pub health: ClusterHealth,
    /// The term of the newest layout.
    pub term: Option<u64>,
    /// The newest formats that the cluster may write.
    pub feature_level: Option<FeatureLevel>,
    /// The confirmed end of the log.
    pub end: Option<u64>,
    /// Everything below this position is on every replica of its chain.
    pub watermark: Option<u64>,
    /// The first position that is not trimmed.
    pub trimmed: Option<u64>,
    /// Wanted units per chain.
    pub replicas: Option<u16>,
    /// Units that a chain needs to acknowledge appends.
    pub min_replicas: Option<u16>,
    /// Order in which clients write new records to the units of a chain.
    pub writes: Option<WriteMode>,
    /// The regions and zones that each chain must cover, if more than one.
    pub spread: Option<String>,
    /// The cluster copies another one, and takes no appends.
    pub mirror: bool,
    /// The archive, if the cluster keeps one.
    pub archive: Option<ArchiveReport>,
    /// The archive of its original, if the cluster was restored, and still reads old records there.
    pub base_archive: Option<BaseArchiveReport>,
    /// The machines, if the cluster consists of such.
    pub machines: Vec<MachineRow>,
    /// The servers that vote on layouts.
    pub layout_servers: Vec<ServerRow>,
    /// The sequencer of this term.
    pub sequencer: Option<ServerRow>,
    /// The sequencers that can take over.
    pub standbys: Vec<ServerRow>,
    /// The ranges of the log with their chains, oldest first.
    pub segments: Vec<SegmentRow>,
    /// The log units that are in a chain.
    pub units: Vec<ServerRow>,
    /// The log units that can replace a failed one.
    pub spares: Vec<ServerRow>,
    /// The log units that were taken out of their chains.
    pub removed: Vec<RemovedUnit>,
    /// Start and end of each range that was declared lost.
    pub lost: Vec<[u64; 2]>,
    /// Everything that is wrong, with its fix.
    pub issues: Vec<ClusterIssue>,
    /// Possible improvements; nothing is wrong.
    pub advice: Vec<ClusterIssue>,
    /// The counters of all servers that answered.
    #[serde(skip)]
    pub metrics: ServerMetrics,
}

/// A server of the layout, as it describes itself.
#[derive(Clone, Debug, Serialize)]
pub struct ServerRow {
    /// Its name in the layout.
    pub name: String,
    /// Its address in the layout.
    pub address: String,
    /// Its state, such as `serving`, or `silent` if it does not answer.
    pub state: String,
    /// The highest term that it knows.
    pub term: Option<u64>,
    /// The highest position that it holds or has issued.
    pub highest: Option<u64>,
    /// The size of a log unit's data.
    pub bytes: Option<u64>,
    /// The share of the last ten seconds in which a log unit's disk was busy.
    pub busy_per_mille: Option<u32>,
}

/// A removed unit that may come back. The cluster works without it, so it is not an issue.
#[derive(Clone, Debug, Serialize)]
pub struct RemovedUnit {
    /// Its name in the layout.
    pub name: String,
    /// Its last known address.
    pub address: String,
    /// Its state, or `silent` if it does not answer.
    pub state: String,
    /// Its condition, as a sentence that continues its name.
    pub text: String,
    /// The steps that bring it back.
    pub fix: String,
}

/// A range of the log, and the chains that store it.
#[derive(Clone, Debug, Serialize)]
pub struct SegmentRow {
    /// Its first position.
    pub start: u64,
    /// The first position above it; `None` for the open segment, which takes appends.
    pub end: Option<u64>,
    /// Consecutive positions that go to one chain.
    pub stripe_width: u32,
    /// The write mode in which its records were appended.
    pub writes: WriteMode,
    /// The names of each chain's units, head first.
    pub chains: Vec<Vec<String>>,
}

impl SegmentRow {
    /// The units of each chain, head first.
    pub fn chain_names(&self) -> String {
        let chains: Vec<String> = self.chains.iter().map(|chain| chain.join(" > ")).collect();
        chains.join("   ")
    }

    /// The positions as `start..end`, or `start..` for the open segment.
    pub fn range(&self) -> String {
        let end = self.end.map_or(String::new(), |end| end.to_string());
        format!("{}..{end}", self.start)
    }
}

impl fmt::Display for SegmentRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}  {}   ({} writes)",
            self.range(),
            self.chain_names(),
            self.writes
        )
    }
}

/// The issue of a log whose end is unknown. If the cluster `waits` for servers, no term is advised.
fn missing_end(probe: &ClusterProbe, waits: bool, error: &Unavailable) -> ClusterIssue {
    let fix = if probe.lacks_sequencer() {
        "start one of the sequencers"
    } else if probe.needs_new_term() && !waits {
        "wait for a caretaker, or run `milonga cluster rebuild-sequencer`"
    } else {
        "start the servers named here"
    };
    let what = format!("has no confirmed end: {error}");
    issue("no-end", "the log", what, fix)
}

fn find_advice(
    layout: &Layout,
    probe: &ClusterProbe,
    front_ends: &FrontendSurvey,
) -> Vec<ClusterIssue> {
    let mut advice: Vec<_> = chain_limit(layout, probe)
        .into_iter()
        .chain(shared_places(layout))
        .chain(expiring_certificates(probe))
        .chain(failing_caretakers(probe))
        .chain(wasteful_writers(probe))
        // etcd's clients choose their endpoints, so a difference may be meant.
        .chain(front_ends.mismatches("etcd"))
        .collect();

    if layout.has_machines() {
        advise_by_machines(&mut advice);
    }
    advice
}

impl ClusterStatus {
    /// Reads the newest layout, and asks all its servers. Silent servers are issues, not errors.
    ///
    /// # Errors
    /// [`Unavailable`] if the layout servers refuse this client, or contradict each other.
    pub async fn of(log: &Log) -> Result<Self, Unavailable> {
        let decided = match log.newest_layout().await {
            Ok(decided) => decided,
            Err(Unavailable::Deadline(_, last)) => {
                return Ok(Self::without_majority(log, last).await);
            }
            Err(error) => return Err(error),
        };

        let layout = &decided.layout;
        let quick = log.with_deadline(ANSWER_TIMEOUT).with_outdated_reads();
        let (machines, probe, removed, metrics, end, watermark, alone, others) = tokio::join!(
            biased;
            machine_rows(log, layout),
            ClusterProbe::of(log, layout, ANSWER_TIMEOUT),
            probe_all(log, &layout.removed, ServerKind::LogUnit, ANSWER_TIMEOUT),
            probe::metrics(log, layout, ANSWER_TIMEOUT),
            quick.end(),
            quick.watermark(),
            caretaking::find_sole_copies(&quick, ANSWER_TIMEOUT),
            join3(
                find_history_issues(log, layout),
                FrontendSurvey::of(log, layout),
                join(ArchiveReport::of(log, layout), BaseArchiveReport::of(log, layout))
            )
        );
        let (histories, front_ends, (archive, base)) = others;

        let mut issues = find_issues(layout, &probe);
        // Another history explains why a server is silent, or lags behind.
        issues.retain(|issue| {
            !["silent", "lagging"].contains(&issue.code)
                || histories.iter().all(|it| it.subject != issue.subject)
        });
        issues.extend(histories);

        // Terms may have passed between the first read of the layout and the probe.
        if stale_layouts(&probe, layout.term).is_some()
            && let Ok(again) = quick.newest_layout().await
            && let Some(stale) = stale_layouts(&probe, again.layout.term)
        {
            issues.retain(|issue| !["half-done", "restarted"].contains(&issue.code));
            issues.push(stale);
        }

        // No term can begin while servers are awaited, so none is advised.
        let waits = issues
            .iter()
            .any(|issue| ["waits", "too-few-units"].contains(&issue.code));
        issues.retain(|issue| !waits || !["half-done", "restarted"].contains(&issue.code));

        if let Err(error) = &end {
            issues.push(missing_end(&probe, waits, error));
        }
        issues.extend(wrong_clocks(layout, &probe));
        issues.extend(lost_positions(layout, &probe));
        issues.extend(
            alone
                .iter()
                .map(|(unit, holds)| unemptied_unit(unit, holds)),
        );
        if layout.has_machines() {
            explain_by_machines(layout, &machines, &mut issues);
        }

        // Any other issue may be the cause, and a mirror runs only some front ends.
        if !has_fault(&issues) && !layout.settings.is_mirror() {
            issues.extend(front_ends.failures());
        }
        issues.extend(front_ends.mismatches("kafka"));
        issues.extend(unfinished_replacement(layout));
        issues.extend(find_archive_issues(layout, archive.as_ref(), base.as_ref()));

        // The issue of a machine that is down covers its units, which return by themselves.
        let is_on_machine = |unit: &&ProbedServer| layout.machines.host_of(&unit.listed).is_some();
        let removed = removed.iter().filter(|unit| !is_on_machine(unit));
        let bounds = |lost: &Span| [lost.start.0, lost.end.0];

        Ok(Self {
            machines,
            health: health(layout, &probe, &issues),
            term: Some(layout.term.0),
            feature_level: Some(layout.level),
            end: end.ok().map(|end| end.position.0),
            watermark: watermark.ok().map(|watermark| watermark.0),
            trimmed: probe.trimmed().map(|trimmed| trimmed.0),
            replicas: Some(layout.settings.replicas),
            min_replicas: Some(layout.settings.needed()),
            writes: Some(layout.writes()),
            spread: Some(layout.settings.spread)
                .filter(|rule| *rule != Spread::default())
                .map(|rule| rule.to_string()),
            mirror: layout.settings.is_mirror(),
            archive,
            base_archive: base,
            layout_servers: rows(&probe.layout_servers),
            sequencer: Some(ServerRow::of(&probe.sequencer)),
            standbys: rows(&probe.standbys),
            segments: segments(layout),
            units: rows(&probe.units),
            spares: probe.spares.iter().map(ServerRow::of_spare).collect(),
            removed: removed
                .map(|probed| {
                    let is_set_aside = alone.iter().any(|(unit, _)| *unit == probed.listed);
                    RemovedUnit::of(layout, probed, is_set_aside)
                })
                .collect(),
            lost: layout.lost.iter().map(bounds).collect(),
            issues,
            advice: find_advice(layout, &probe, &front_ends),
            metrics,
        })
    }

    /// Advice for a cluster below the feature level of this program: to raise it, or to remove the
    /// `obstacles` first.
    pub fn upgrade_advice(&self, obstacles: &UpgradeObstacles) -> Option<ClusterIssue> {
        let newest = FeatureLevel::NEWEST;
        let level = self.feature_level.filter(|level| *level < newest)?;
        let text = format!("has feature level {level} of {newest}");

        Some(match obstacles.remedy() {
            Some(remedy) => issue(
                "upgrade-waits",
                "the cluster",
                text,
                format!("to raise it, first {remedy}"),
            ),
            None => issue(
                "upgrade-ready",
                "the cluster",
                text,
                "all servers and front ends are ready for `milonga cluster upgrade`, after which older programs are refused",
            ),
        })
    }

    /// Advice about a topic whose `min.insync.replicas` is `demanded`, if it gets fewer copies.
    pub fn topic_advice(&self, topic: &str, demanded: u32) -> Option<ClusterIssue> {
        let wanted = usize::from(self.replicas?);
        let chains = self.segments.last()?.chains.iter();
        let copies = chains.map(Vec::len).min()?.max(self.min_replicas?.into());
        if copies >= demanded as usize {
            return None;
        }

        let (effect, fix) = if copies < wanted {
            (
                "and refuses writes with acks=all",
                "wait for the missing copies, or lower it with `milonga topic set NAME min.insync.replicas=N`",
            )
        } else if self.machines.is_empty() {
            (
                "which is capped",
                "for more copies, add log units, and run `milonga cluster set replicas=N`",
            )
        } else {
            (
                "which is capped",
                "for more copies, add machines with `milonga node token`, or run `milonga cluster set replicas=N`",
            )
        };
        let text = format!("has min.insync.replicas={demanded}, {effect}: the log makes {copies}");
        Some(issue(
            "topic-copies",
            format!("the topic {topic}"),
            text,
            fix,
        ))
    }

    /// The status after a read of the layout has run out of time, with its `last` error.
    async fn without_majority(log: &Log, last: String) -> Self {
        if let Some(addresses) = caretaking::moved_layout_servers(log).await {
            return Self::moved(&addresses);
        }

        let mut status = Self::unreadable(last);
        status.issues.extend(find_dissent_issues(log).await);
        status
    }

    /// The status without a readable layout.
    pub fn unreadable(why: String) -> Self {
        Self::without_layout(
            format!("are too few: {why}"),
            "start a majority of the layout servers; compare `layout` and `ca` in the cluster file with theirs; if most of their directories are lost, see `milonga cluster backup --help`",
        )
    }

    /// The status while the layout servers answer at `addresses` that the layout does not list.
    fn moved(addresses: &[Address]) -> Self {
        let at = addresses
            .iter()
            .map(Address::as_str)
            .collect::<Vec<_>>()
            .join(" ");
        Self::without_layout(
            format!(
                "answer at {at}, but the layout lists other addresses; if servers were moved, run `milonga cluster relocate {at} …` with the new address of each server"
            ),
            "update `layout` in the configuration of servers and in the cluster files of clients",
        )
    }

    fn without_layout(text: String, fix: &str) -> Self {
        Self {
            health: ClusterHealth::Unavailable,
            issues: vec![issue("no-majority", "the layout servers", text, fix)],
            ..Self::default()
        }
    }
}

impl ServerRow {
    fn of(probed: &ProbedServer) -> Self {
        let description = probed.answer();
        let unit = description.filter(|_| probed.kind == ServerKind::LogUnit);
        Self {
            name: probed.listed.name.to_string(),
            address: probed.listed.address.to_string(),
            state: state(probed),
            term: description.map(|description| description.term.0),
            highest: description.and_then(|description| description.end.0.checked_sub(1)),
            bytes: unit.map(|unit| unit.bytes),
            busy_per_mille: unit.map(|unit| unit.busy_per_mille),
        }
    }

    /// A spare takes part in no term, so sealed means ready.
    fn of_spare(probed: &ProbedServer) -> Self {
        let row = Self::of(probed);
        let is_ready = matches!(
            listed_state(probed),
            Some(ServerState::Restarted | ServerState::Sealed)
        );
        Self {
            state: if is_ready {
                "ready".to_owned()
            } else {
                row.state
            },
            ..row
        }
    }
}

impl RemovedUnit {
    fn of(layout: &Layout, probed: &ProbedServer, is_set_aside: bool) -> Self {
        let state = probed
            .description
            .as_ref()
            .map(|description| description.state);
        let has_other_data = probed.is_replaced()
            && !probed.answer().is_some_and(|now| {
                caretaking::is_empty(now) || caretaking::is_rewound(now, &probed.listed)
            });
        let (text, fix) = match state {
            Err(why) => (
                format!("does not answer: {why}"),
                "start it, or check its log; it then returns to its chain, or is emptied and becomes a spare",
            ),
            Ok(ServerState::Failed) => (
                "takes no writes: its disk failed".to_owned(),
                "check or replace its disk, then restart it; it then returns to its chain, or is emptied and becomes a spare",
            ),
            Ok(ServerState::Full) => (
                "takes no new records: its disk is full".to_owned(),
                "add space, and it returns to its chain or becomes a spare; or run `milonga cluster reset-unit ADDRESS`",
            ),
            Ok(_) if has_other_data => (
                "answers with another directory than it had last".to_owned(),
                "it is not emptied automatically; check its mount, or run `milonga cluster reset-unit ADDRESS`, then `milonga cluster add spare ADDRESS`",
            ),
            Ok(_) if is_set_aside => (
                "answers again".to_owned(),
                "it is not emptied while it may hold records that the log lacks",
            ),
            Ok(_) if layout.ejection_of(&probed.listed.name).is_some() => (
                "is ejected".to_owned(),
                "it returns once it works like the others",
            ),
            Ok(_) => (
                "answers again".to_owned(),
                "after answering and writing for a while it returns to its chain or becomes a spare, unless it may hold missing records",
            ),
        };

        let ServerEntry { name, address, .. } = &probed.listed;
        Self {
            name: name.to_string(),
            address: address.to_string(),
            state: state.map_or_else(|_| "silent".to_owned(), |state| state.to_string()),
            text,
            fix: fix.replace("ADDRESS", address.as_str()),
        }
    }
}

/// A restored cluster that lacks an archive is as healthy as any other without one.
fn has_fault(issues: &[ClusterIssue]) -> bool {
    issues.iter().any(|issue| issue.code != "unrestored")
}

fn health(layout: &Layout, probe: &ClusterProbe, issues: &[ClusterIssue]) -> ClusterHealth {
    let open = &layout.open_segment().chains;
    let is_too_short = |chain: &Chain| chain.units.len() < layout.settings.needed().into();
    let is_full = |unit| probe.unit(unit).and_then(listed_state) == Some(ServerState::Full);
    if !has_fault(issues) {
        ClusterHealth::Ok
    } else if issues.iter().any(|issue| OUTAGES.contains(&issue.code))
        || open.iter().any(is_too_short)
        || open.iter().all(|chain| layout.units_of(chain).any(is_full))
    {
        ClusterHealth::Unavailable
    } else {
        ClusterHealth::Degraded
    }
}

/// Sorts by name, with `unit-10` after `unit-9`.
fn rows(probed: &[ProbedServer]) -> Vec<ServerRow> {
    let mut rows: Vec<ServerRow> = probed.iter().map(ServerRow::of).collect();
    rows.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
    rows
}

/// The state of a server, if it answers with the directory that the layout lists.
fn listed_state(probed: &ProbedServer) -> Option<ServerState> {
    probed
        .answer()
        .filter(|_| !probed.is_replaced())
        .map(|answer| answer.state)
}

fn state(probed: &ProbedServer) -> String {
    match &probed.description {
        Err(_) => "silent".to_owned(),
        Ok(_) if probed.is_replaced() => "replaced".to_owned(),
        Ok(description) => description.state.to_string(),
    }
}

/// The segments of `layout`, oldest first.
pub fn segments(layout: &Layout) -> Vec<SegmentRow> {
    let names = |chain| {
        let units = layout.units_of(chain);
        units.map(|unit| unit.name.to_string()).collect()
    };
    layout
        .segments
        .iter()
        .map(|segment| SegmentRow {
            start: segment.start.0,
            end: segment.end.map(|end| end.0),
            stripe_width: segment.stripe_width,
            writes: segment.writes(),
            chains: segment.chains.iter().map(names).collect(),
        })
        .collect()
}
