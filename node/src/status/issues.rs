//! Issues and advice of the cluster's status, each with its fix. `docs/failures.md` has a section
//! for each code.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use milonga_client::control::caretaking::{ClusterProbe, ProbedServer};
use milonga_client::control::{caretaking, transfer};
use milonga_client::{CLOCKS_APART_MAX, agreed_by_machines};
use milonga_wire::limits::KEPT_MAX;
use milonga_wire::{
    Chain, ClusterMode, Ejection, Layout, ServerEntry, ServerKind, ServerName, ServerState, Span,
    Spread, Stripes, Symptom, Term, TrustRecord, UnrestoredProtection,
};
use serde::Serialize;

/// Busy time of disks, per mille, from which chains limit throughput: the rest is needed for
/// receiving.
const CHAIN_BUSY_MIN: u32 = 700;

/// A problem of the cluster, or a possible improvement.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterIssue {
    /// The stable name of this kind of issue, for scripts and alerts.
    pub code: &'static str,
    /// The server, chain or other part that has the issue.
    pub subject: String,
    /// The problem, as a sentence that continues `subject`.
    pub text: String,
    /// The steps that end it.
    pub fix: String,
}

impl fmt::Display for ClusterIssue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}; {}", self.subject, self.text, self.fix)
    }
}

pub(super) fn issue(
    code: &'static str,
    subject: impl Into<String>,
    text: impl Into<String>,
    fix: impl Into<String>,
) -> ClusterIssue {
    ClusterIssue {
        code,
        subject: subject.into(),
        text: text.into(),
        fix: fix.into(),
    }
}

/// Advises another chain if in every chain a disk is busy nearly all the time. No advice while
/// copies keep disks busy.
pub(super) fn chain_limit(layout: &Layout, probe: &ClusterProbe) -> Option<ClusterIssue> {
    if caretaking::needs_healing(layout) {
        return None;
    }

    let busy = |unit| Some(probe.unit(unit)?.answer()?.busy_per_mille);
    let chains = &layout.open_segment().chains;
    let chains = chains
        .iter()
        .map(|chain| layout.units_of(chain).filter_map(busy).collect());
    let least = least_busy(&chains.collect::<Vec<_>>()).filter(|least| *least >= CHAIN_BUSY_MIN)?;

    let units = vec!["ADDRESS"; layout.settings.replicas.into()].join(",");
    Some(issue(
        "chains-limit",
        "the chains",
        format!(
            "may limit appends: in each, the disk of a unit was busy for {} % or more of the last ten seconds",
            least / 10
        ),
        format!(
            "start the units of another chain, on separate disks, then run `milonga cluster add chain {units} --plan`"
        ),
    ))
}

/// Servers whose certificates expire soon.
pub(super) fn expiring_certificates(probe: &ClusterProbe) -> Vec<ClusterIssue> {
    probe.answers().filter_map(|server| {
        let name = &server.name;
        let days = server.certificate_ends_in?.as_secs() / 86_400;
        Some(issue(
            "certificate-ends",
            name.as_str(),
            format!("has a certificate that expires in {days} days"),
            format!("run `milonga certs issue --force --name {name}` with its role, and copy both files to it; no restart is needed"),
        ))
    }).collect()
}

/// A replacement of the authority that has not finished.
pub(super) fn unfinished_replacement(layout: &Layout) -> Option<ClusterIssue> {
    let record = &layout.trust;
    let lagging = record.lagging(&layout.machines);
    let lagging: Vec<&str> = lagging.into_iter().map(ServerName::as_str).collect();
    let fix = if record.is_replacement_due {
        "wait for a machine to make the new one; if none does, see their logs".to_owned()
    } else if let Some(overflow) = describe_overflow(record) {
        overflow
    } else {
        let names = lagging.join(", ");
        format!(
            "wait for {names}; start or remove each that is down, or run `milonga certs replace --now`"
        )
    };

    let text = "is being replaced, and the former key still gives access";
    let found = issue("old-authority", "the authority", text, fix);
    record.is_replacing().then_some(found)
}

/// The cause and the remedy, if the room in `record` keeps a replacement from ending.
pub fn describe_overflow(record: &TrustRecord) -> Option<String> {
    let names: Vec<&str> = record.overflowing.iter().map(ServerName::as_str).collect();
    let text = format!(
        "the cluster keeps at most {KEPT_MAX} certificates of former authorities, which leaves out some that were issued on {}; \
         give their clients new ones, and run `milonga certs replace --now`",
        names.join(", ")
    );
    (!names.is_empty() && !record.is_replacement_due).then_some(text)
}

/// Caretakers that cannot replace failed servers, now or soon. Their certificates are not those of
/// their layout servers, and easily forgotten.
pub(super) fn failing_caretakers(probe: &ClusterProbe) -> Vec<ClusterIssue> {
    let failing = probe.answers().filter_map(|server| {
        let name = &server.name;
        let text = if let Some(time) = server.caretaker.failing_for {
            let seconds = time.as_secs();
            format!("has a caretaker that has not read the layout for {seconds} s, and replaces no failed server")
        } else {
            let days = server.caretaker.certificate_ends_in?.as_secs() / 86_400;
            format!("has a caretaker whose certificate expires in {days} days")
        };
        let fix = "renew its `caretaker-cert` and `caretaker-key` with the current authority, and check its `layout`";
        Some(issue("caretaker", name.as_str(), text, fix))
    });
    failing.collect()
}

/// Clients that take positions, and do not write them.
pub(super) fn wasteful_writers(probe: &ClusterProbe) -> Vec<ClusterIssue> {
    let clients: BTreeSet<&str> = probe
        .answers()
        .flat_map(|server| &server.wasteful_writers)
        .map(ServerName::as_str)
        .collect();
    clients.into_iter().map(|client| {
        issue(
            "unused-positions", client, "takes many positions without writing them, which slows readers of the whole log", "check the program with this certificate, and that it reaches the log units; the sequencer limits it meanwhile",
        )
    }).collect()
}

/// Busy time, per mille, of the least busy chain. A chain is as busy as its busiest unit, or idle
/// if no unit answers.
fn least_busy(chains: &[Vec<u32>]) -> Option<u32> {
    let busiest = chains.iter().map(|units| units.iter().copied().max());
    busiest.map(Option::unwrap_or_default).min()
}

/// Issues by server, then by chain. Each fix names its command.
pub(super) fn find_issues(layout: &Layout, probe: &ClusterProbe) -> Vec<ClusterIssue> {
    let deciding =
        "or replace it: `milonga cluster set layout-servers=A,B,C` with all layout servers";
    let no_standby = probe.lacks_sequencer();
    let issuing = if no_standby {
        "no standby answers; add a new sequencer with `milonga cluster add standby ADDRESS`"
    } else {
        "or let a standby take over: `milonga cluster rebuild-sequencer`"
    };

    let with = |probed: &ProbedServer, otherwise: String| {
        silent_server(probed, &otherwise).or_else(|| replaced_server(probed, layout))
    };
    let named = |probed: &ProbedServer, commands: &str| {
        let commands = commands.replace("NAME", probed.listed.name.as_str());
        format!("or continue without it: {commands}")
    };

    let mut found: Vec<ClusterIssue> = layout.active_ejections().map(ejected_site).collect();
    for probed in &probe.layout_servers {
        found.extend(with(probed, deciding.to_owned()));
        found.extend(lagging_server(probed, layout));
    }
    found.extend(with(&probe.sequencer, issuing.to_owned()));
    for probed in &probe.standbys {
        let without = if no_standby {
            issuing.to_owned()
        } else {
            named(probed, "`milonga cluster remove standby NAME`")
        };
        found.extend(with(probed, without));
    }

    let chains = layout.open_segment().chains.iter().enumerate();
    let down: Vec<(usize, &Chain)> = chains
        .filter(|(_, chain)| !layout.units_of(chain).any(|unit| answers(probe, unit)))
        .collect();
    let closed = closed_chains_down(layout, probe, &down);
    for probed in &probe.units {
        let commands =
            "`milonga cluster remove unit NAME --now` or `milonga cluster replace NAME ADDRESS`";
        let identity = &probed.listed.identity;
        let mut chains = down
            .iter()
            .map(|it| it.1)
            .chain(closed.iter().map(|it| it.1));
        let without = if chains.any(|chain| chain.units.contains(identity)) {
            "its whole chain is down".to_owned()
        } else if is_awaited(layout, probe, &probed.listed) {
            "its chain waits for it".to_owned()
        } else {
            named(probed, commands)
        };
        found.extend(with(probed, without));
    }

    for probed in &probe.spares {
        found.extend(with(
            probed,
            named(probed, "`milonga cluster remove spare NAME`"),
        ));
    }

    found.extend(
        probe
            .units
            .iter()
            .filter_map(|unit| idle_server(unit, probe)),
    );
    found.extend(probe.units.iter().filter_map(damaged_unit));
    found.extend(idle_server(&probe.sequencer, probe));
    found.extend(blocked_chains(layout, probe, &down));
    found.extend(restarted_chains(layout, probe));
    found.extend(restarted_cluster(layout, probe));
    found.extend(stopped_chains(layout, probe));
    found.extend(unreachable_chains(layout, probe, &closed));
    found.extend(missing_copies(layout));
    found.extend(crowded_chains(layout));
    found.extend(shared_hosts(layout));
    found.extend(find_unrestored(layout));
    found.extend(handed_over(layout));
    found.extend(inconsistent_mirror(layout));
    found
}

fn ejected_site(ejection: &Ejection) -> ClusterIssue {
    let cure = match ejection.symptom {
        Symptom::SlowDisk { .. } => "check its disk, and other programs that use it".to_owned(),
        Symptom::Stalls { .. } => "check its processors, its memory and its network".to_owned(),
        Symptom::Unreachable => {
            format!("check the link (UDP) between it and {}", ejection.observer)
        }
        Symptom::FullDisk => {
            "free space there, or give it a disk as large as the others".to_owned()
        }
    };

    issue(
        "ejected",
        ejection.site.as_str(),
        format!("is left out, since it {ejection}"),
        format!("{cure}; it returns by itself once it works like the others"),
    )
}

fn inconsistent_mirror(layout: &Layout) -> Option<ClusterIssue> {
    let ClusterMode::Inconsistent { below } = layout.settings.mode else {
        return None;
    };
    let text =
        format!("is a mirror that cannot be read or promoted until it reaches position {below}");
    let fix = "wait for `milonga cluster mirror`, or start it again";
    Some(issue("inconsistent", "the cluster", text, fix))
}

/// An issue for each protection of the original that is neither set again nor given up.
fn find_unrestored(layout: &Layout) -> impl Iterator<Item = ClusterIssue> {
    layout.restore.unrestored.iter().map(|protection| {
        let (lack, command) = match protection {
            UnrestoredProtection::Archive(url) => (
                format!("keeps no archive, while its original kept one at {url}"),
                "archive enable NEW-URL".to_owned(),
            ),
            UnrestoredProtection::Spread(spread) => (
                format!("does not spread its chains like its original, over `{spread}`"),
                format!("cluster set spread={spread}"),
            ),
            UnrestoredProtection::Replicas(count) => (
                format!("makes fewer copies than the {count} of its original"),
                format!("cluster set replicas={count}"),
            ),
        };
        issue(
            "unrestored",
            "the restored cluster",
            lack,
            format!("run `milonga {command}`, or do without: `milonga cluster accept-restore`"),
        )
    })
}

fn handed_over(layout: &Layout) -> Option<ClusterIssue> {
    let ClusterMode::HandedOver { to, .. } = layout.settings.mode else {
        return None;
    };
    let text = format!("has handed over to cluster {to}, and serves nothing as current");
    let fix = "send clients there; to make this cluster its mirror, run `milonga cluster mirror --to FILE` there with the cluster file of this one";
    Some(issue("handed-over", "the cluster", text, fix))
}

/// True if `unit` answers with the directory that the layout lists.
fn answers(probe: &ClusterProbe, unit: &ServerEntry) -> bool {
    let probed = probe.unit(unit);
    probed.is_some_and(|probed| probed.description.is_ok() && !probed.is_replaced())
}

/// Names of the units of `chain` that do not answer.
fn silent_units<'a>(layout: &'a Layout, probe: &ClusterProbe, chain: &'a Chain) -> Vec<&'a str> {
    let silent = layout.units_of(chain).filter(|unit| !answers(probe, unit));
    silent.map(|unit| unit.name.as_str()).collect()
}

/// The command that gives up the silent units of `chains`.
fn give_up_units<'a>(
    layout: &'a Layout,
    probe: &ClusterProbe,
    chains: impl Iterator<Item = &'a Chain>,
) -> String {
    let names = chains.flat_map(|chain| silent_units(layout, probe, chain));
    let names = Vec::from_iter(names.collect::<BTreeSet<_>>()).join(",");
    format!("milonga cluster remove unit {names} --now --force-lose-data")
}

/// Open chains that are `down`, or wait for another unit. No term begins while one of them is left,
/// so one command gives up the silent units of all.
fn blocked_chains(
    layout: &Layout,
    probe: &ClusterProbe,
    down: &[(usize, &Chain)],
) -> Vec<ClusterIssue> {
    let open = &layout.open_segment().chains;
    let waits = |(_, chain): &(usize, &Chain)| waiting_unit(layout, probe, chain).is_some();
    let waiting: Vec<(usize, &Chain)> = open.iter().enumerate().filter(waits).collect();
    let all = [&waiting, down].concat();
    let numbers = |chains: &[(usize, &Chain)]| {
        let numbers: Vec<String> = chains.iter().map(|it| it.0.to_string()).collect();
        numbers.join(",")
    };

    // Another unit must take over the lost positions of each chain that is down.
    let has_spares = layout.spares.len() >= down.len();
    let command = if has_spares && !waiting.is_empty() {
        give_up_units(layout, probe, all.iter().map(|it| it.1))
    } else {
        let units = vec!["ADDRESS"; layout.settings.replicas.into()].join(",");
        let instead =
            (!has_spares || all.len() == open.len()).then(|| format!(" --instead {units}"));
        let chains = numbers(&all);
        let instead = instead.unwrap_or_default();
        format!("milonga cluster remove chain {chains} --force-lose-data{instead}")
    };
    let otherwise = give_up_advice(&command);

    let down = (!down.is_empty()).then(|| {
        let text =
            "has no unit that answers with its directory: appends and reads fail at its positions";
        let fix = format!("start its units; {otherwise}");
        issue("chain-down", format!("chain {}", numbers(down)), text, fix)
    });

    let waiting = waiting.iter().filter_map(|(_, chain)| {
        let silent = silent_units(layout, probe, chain);
        let (doubt, joint, which) = if trusts_restarts(layout, probe) {
            (
                "may have lost records, as its directory shows",
                " or ",
                "one of them".to_owned(),
            )
        } else {
            (
                "cannot prove alone that it has every acknowledged record",
                " and ",
                silent.join(" and "),
            )
        };
        let text = format!(
            "was restarted, and {doubt}: its chain waits for {}",
            silent.join(joint)
        );
        let name = waiting_unit(layout, probe, chain)?.name.as_str();
        Some(issue(
            "waits",
            name,
            text,
            format!("start {which}; {otherwise}"),
        ))
    });
    down.into_iter().chain(waiting).collect()
}

/// Open chains in which several units answer, but wait for the others since all have restarted.
fn restarted_chains(layout: &Layout, probe: &ClusterProbe) -> Vec<ClusterIssue> {
    let chains = layout.open_segment().chains.iter().enumerate();
    let issues = chains.filter_map(|(number, chain)| {
        let silent = silent_units(layout, probe, chain);
        let has_pair = chain.units.len() - silent.len() >= 2;
        if silent.is_empty() || !has_pair || has_witness(layout, probe, chain) || trusts_restarts(layout, probe) {
            return None;
        }

        let silent = silent.join(" and ");
        let text = format!(
            "waits for {silent}: all its units were down, and those that are back cannot prove that they have the newest records"
        );
        Some(issue("waits", format!("chain {number}"), text, trust_advice(&silent)))
    });
    issues.collect()
}

/// A cluster that has all its units back after a full restart, but not all layout servers.
fn restarted_cluster(layout: &Layout, probe: &ClusterProbe) -> Option<ClusterIssue> {
    let has_restarted =
        |chain| silent_units(layout, probe, chain).is_empty() && !has_witness(layout, probe, chain);
    let silent: Vec<&str> = probe
        .layout_servers
        .iter()
        .filter(|it| it.answer().is_none())
        .map(|it| it.listed.name.as_str())
        .collect();
    let waits = layout.open_segment().chains.iter().all(has_restarted)
        && !probe.sequencer.runs_as_listed()
        && !trusts_restarts(layout, probe)
        && !silent.is_empty();

    let silent = silent.join(" and ");
    let text = format!(
        "waits for {silent}: after a full restart, the other layout servers cannot prove that they know the newest layout"
    );
    waits.then(|| issue("waits", "the cluster", text, trust_advice(&silent)))
}

fn trust_advice(silent: &str) -> String {
    format!(
        "start {silent}, with the same data as before; or go on without: `milonga cluster heal --trust-restarted`, at the risk that acknowledged records are lost and their positions issued again, if a machine came back with older data"
    )
}

/// Open chains that keep their silent units, since the others are fewer than `min-replicas`.
fn stopped_chains(layout: &Layout, probe: &ClusterProbe) -> Vec<ClusterIssue> {
    let needed = usize::from(layout.settings.needed());
    let chains = layout.open_segment().chains.iter().enumerate();
    let issues = chains.filter_map(|(number, chain)| {
        let can_write = |unit: &&ServerEntry| {
            let answer = probe.unit(unit).and_then(ProbedServer::answer);
            answers(probe, unit) && answer.is_some_and(|now| now.state != ServerState::Failed)
        };
        let (working, failed): (Vec<_>, Vec<_>) = layout.units_of(chain).partition(can_write);
        let has = working.len();
        if failed.is_empty() || has == 0 || has >= needed {
            return None;
        }

        let names: Vec<&str> = failed.iter().map(|unit| unit.name.as_str()).collect();
        let text = format!(
            "has {has} of the {needed} working units that min-replicas asks for: appends wait, and so may reads"
        );
        let fix = format!(
            "start {}; or add units with `milonga cluster add spare ADDRESS,…`; or accept fewer copies with `milonga cluster set min-replicas={has}`",
            names.join(" or ")
        );
        has_witness(layout, probe, chain).then(|| issue("too-few-units", format!("chain {number}"), text, fix))
    });
    issues.collect()
}

/// True if the open chain of `unit` cannot simply go on without it.
fn is_awaited(layout: &Layout, probe: &ClusterProbe, unit: &ServerEntry) -> bool {
    let chains = &layout.open_segment().chains;
    let chain = chains.iter().find(|it| it.units.contains(&unit.identity));
    chain.is_some_and(|chain| {
        let answering = chain.units.len() - silent_units(layout, probe, chain).len();
        !has_witness(layout, probe, chain)
            || answering + layout.spares.len() < layout.settings.needed().into()
    })
}

/// True if a unit of `chain` has all acknowledged records: it has run since it was listed, or is
/// trusted.
fn has_witness(layout: &Layout, probe: &ClusterProbe, chain: &Chain) -> bool {
    let is_trusted = |unit: &ProbedServer| {
        let is_intact = unit
            .answer()
            .is_some_and(|now| now.damaged == 0 && !unit.knows_loss);
        trusts_restarts(layout, probe) && is_intact && !unit.is_replaced()
    };

    let mut units = layout.units_of(chain).filter_map(|unit| probe.unit(unit));
    units.any(|unit| unit.runs_as_listed() || is_trusted(unit))
}

/// True if the setting, and the boots of the units that answer, let a restarted unit vouch.
fn trusts_restarts(layout: &Layout, probe: &ClusterProbe) -> bool {
    let answers = probe.units.iter().chain(&probe.spares);
    let answers = answers.filter_map(ProbedServer::answer);
    let answering = answers.map(|now| (now.identity, now.incarnation));
    layout.settings.trust_restarted.holds(layout, answering)
}

fn give_up_advice(command: &str) -> String {
    format!(
        "if all are permanently lost, `{command} --plan` shows what it costs to continue without them"
    )
}

/// A restarted unit of `chain` that must wait for a silent one, unless [`restarted_chains`] says
/// so.
fn waiting_unit<'a>(
    layout: &'a Layout,
    probe: &ClusterProbe,
    chain: &'a Chain,
) -> Option<&'a ServerEntry> {
    let mut up = layout.units_of(chain).filter(|unit| answers(probe, unit));
    let first = up.next()?;
    let count = 1 + up.count();

    let waits = count < chain.units.len() && !has_witness(layout, probe, chain);
    (waits && (count == 1 || trusts_restarts(layout, probe))).then_some(first)
}

/// Untrimmed closed chains without an answering unit, each with its first part of the log. No term
/// marks them as unreachable while appends need none of their units.
fn closed_chains_down<'a>(
    layout: &'a Layout,
    probe: &ClusterProbe,
    open: &[(usize, &Chain)],
) -> Vec<(Stripes, &'a Chain)> {
    let mut found: Vec<(Stripes, &Chain)> = vec![];
    for (chain, stripes) in layout.chains() {
        let is_named = |other: &Chain| chain.units.iter().all(|it| other.units.contains(it));
        if !chain.unreachable
            && Some(stripes.span.end) > probe.trimmed()
            && !layout.units_of(chain).any(|unit| answers(probe, unit))
            && !open.iter().any(|it| is_named(it.1))
            && !found.iter().any(|it| is_named(it.1))
        {
            found.push((stripes, chain));
        }
    }
    found
}

/// One command gives up all of `closed`: healing would take the spares between two.
fn unreachable_chains(
    layout: &Layout,
    probe: &ClusterProbe,
    closed: &[(Stripes, &Chain)],
) -> Vec<ClusterIssue> {
    let command = give_up_units(layout, probe, closed.iter().map(|it| it.1));
    let mut fix = format!("start its units; {}", give_up_advice(&command));
    if layout.spares.len() < closed.len() {
        fix += "; that may need a spare for each such chain: `milonga cluster add spare ADDRESS`";
    }
    closed
        .iter()
        .map(|(stripes, _)| {
            let subject = format!("chain {} of {}", stripes.index, stripes.span);
            let text = "cannot be read: none of its units answers with its directory";
            issue("unreachable", subject, text, &fix)
        })
        .collect()
}

/// Servers whose clock differs from most others.
pub(super) fn wrong_clocks(layout: &Layout, probe: &ClusterProbe) -> Vec<ClusterIssue> {
    let all: BTreeMap<&ServerName, u64> = probe
        .answers()
        .map(|server| (&server.name, server.clock_ms))
        .collect();
    if all.is_empty() {
        return vec![];
    }

    let fix =
        "set it by NTP; retention by age follows the majority of clocks, and pauses without one";
    let servers = layout
        .layout_servers
        .iter()
        .chain(&layout.units)
        .chain([&layout.sequencer]);
    let clocks = servers.map(|server| {
        let clock = all.get(&server.name).copied();
        (server.address.host().to_owned(), clock)
    });
    let Some(time) = agreed_by_machines(clocks) else {
        let text = "do not agree on the time";
        return vec![issue("clock", "the servers", text, fix)];
    };

    let apart = CLOCKS_APART_MAX.as_millis() as u64;
    let off = all
        .into_iter()
        .filter(|(_, clock)| clock.abs_diff(time) > apart);
    off.map(|(name, clock)| {
        let by = humantime::format_duration(Duration::from_secs(clock.abs_diff(time) / 1_000));
        let way = if clock > time { "ahead of" } else { "behind" };
        issue(
            "clock",
            name.as_str(),
            format!("has a clock that is {by} {way} most others"),
            fix,
        )
    })
    .collect()
}

/// A removed unit that holds records which the log lacks, and is therefore not emptied.
pub(super) fn unemptied_unit(unit: &ServerEntry, holds: &str) -> ClusterIssue {
    let address = &unit.address;
    issue(
        "set-aside",
        unit.name.as_str(),
        format!("was removed, and {holds}"),
        format!(
            "`milonga cluster reset-unit {address} --plan` shows their positions; after a mere power cut they are usually writes that were never acknowledged: keep a copy of the unit's directory, and discard them with `--force-lose-data`; after a loss of data, a restored disk or another history, `--append` appends them again; then the unit can come back"
        ),
    )
}

/// Lost acknowledged records that were neither declared lost nor trimmed.
pub(super) fn lost_positions(layout: &Layout, probe: &ClusterProbe) -> Option<ClusterIssue> {
    let trimmed = probe.trimmed();
    let list = |spans: &[Span]| {
        let kept = spans.iter().filter(|lost| Some(lost.end) > trimmed);
        let kept: Vec<String> = kept.map(ToString::to_string).collect();
        (!kept.is_empty()).then(|| kept.join(", "))
    };
    if let Some(sought) = list(&layout.sought()) {
        return Some(issue(
            "lost",
            "the log",
            format!("no listed unit has the records in {sought}"),
            "a caretaker searches the removed units once all listed ones answer, and so does `milonga cluster heal`",
        ));
    }

    let end = layout.found_lost.last()?.end;
    Some(issue(
        "lost",
        "the log",
        format!("lost records in {}", list(&layout.found_lost)?),
        format!(
            "no unit that answered had them; if a removed one may, start it and run `milonga cluster reset-unit ADDRESS --append` first; `milonga log trim {end} --snapshots` clears this issue, once the records below are not needed"
        ),
    ))
}

/// Everything that is under-replicated.
pub fn missing_copies(layout: &Layout) -> Vec<ClusterIssue> {
    let mut found = short_chains(layout);
    found.extend(short_ranges(layout));
    found
}

/// Layout servers that have lost layouts: a term begins only after the one before it is decided.
pub(super) fn stale_layouts(probe: &ClusterProbe, decided: Term) -> Option<ClusterIssue> {
    let units = probe.units.iter().filter(|unit| !unit.is_replaced());
    let terms = units.filter_map(|unit| Some((unit.answer()?.term, &unit.listed.name)));
    let (term, name) = terms.max().filter(|(term, _)| *term > decided.next())?;
    Some(issue(
        "old-layouts",
        "the layout servers",
        format!(
            "know only term {decided}, but {name} is in term {term}: their directories are older copies"
        ),
        "stop them, and start them with their newest directories; keep those of all log units",
    ))
}

/// A layout server without the newest layout, which does not vote, or with a failed or full disk.
fn lagging_server(probed: &ProbedServer, layout: &Layout) -> Option<ClusterIssue> {
    let description = probed.answer()?;
    if description.state == ServerState::Failed {
        return Some(issue(
            "disk-failed",
            probed.listed.name.as_str(),
            "does not vote: its disk failed",
            "check its disk, then restart it on the same directory",
        ));
    }
    if description.state == ServerState::Full {
        return Some(issue(
            "disk-full",
            probed.listed.name.as_str(),
            "may not vote: its disk is full",
            "free space there, and it votes again; a trim helps only if log units share the disk",
        ));
    }

    probed.lags(layout.term).then(|| {
        issue(
            "lagging",
            probed.listed.name.as_str(),
            format!(
                "knows the layouts up to term {} of {}",
                description.term, layout.term
            ),
            "wait for a caretaker, or run `milonga cluster rebuild-sequencer`",
        )
    })
}

/// Under-replicated chains of the open segment.
fn short_chains(layout: &Layout) -> Vec<ClusterIssue> {
    let replicas = usize::from(layout.settings.replicas);
    let missing_copies = layout
        .open_segment()
        .chains
        .iter()
        .enumerate()
        .filter(|(_, chain)| chain.units.len() < replicas);
    let issues = missing_copies.map(|(number, chain)| {
        let needed = usize::from(layout.settings.needed());
        let mut text = format!("has {} of {replicas} units", chain.units.len());
        if chain.units.len() < needed {
            text += &format!(
                ": no record is acknowledged until it has {needed}, or `milonga cluster set min-replicas={}`",
                chain.units.len()
            );
        }
        let fix = if layout.spares.is_empty() {
            format!(
                "start a new log unit, then run `milonga cluster add unit ADDRESS --chain {number} --wait`; or, if removed units answer again, `milonga cluster heal --wait`; or `milonga cluster set replicas=N`"
            )
        } else {
            "wait for a caretaker to add a spare, or run `milonga cluster heal --wait`".to_owned()
        };
        issue("short-chain", format!("chain {number}"), text, fix)
    });
    issues.collect()
}

/// Chains that violate the spread rule.
pub fn crowded_chains(layout: &Layout) -> Vec<ClusterIssue> {
    let text = format!("does not cover `{}`", layout.settings.spread);
    layout.badly_spread_chains().into_iter().map(|number| {
        let fix = match better_spare(layout, &layout.open_segment().chains[number]) {
            Some((unit, spare)) => {
                format!("run `milonga cluster replace {} {} --wait`", unit.name, spare.name)
            }
            None => "start a log unit in a missing place, then run `milonga cluster replace UNIT ADDRESS --wait` for one that shares its place".to_owned(),
        };
        issue("spread", format!("chain {number}"), text.clone(), fix)
    }).collect()
}

/// Units of one chain that would fail with one machine. A cluster on loopback addresses is on one
/// machine by intent.
fn shared_hosts(layout: &Layout) -> Vec<ClusterIssue> {
    let mut by_host: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (chain, _) in layout.chains() {
        let units = layout
            .units_of(chain)
            .filter(|unit| !layout.is_placeholder(unit));
        for unit in units.clone() {
            let host = unit.address.host();
            let there = units.clone().filter(|other| other.address.host() == host);
            if there.count() > 1 && !is_loopback(host) {
                by_host.entry(host).or_default().insert(unit.name.as_str());
            }
        }
    }
    by_host.into_iter().map(|(host, names)| {
        let names = Vec::from_iter(names).join(", ");
        let text = format!("runs several units of one chain, which would fail together: {names}");
        let fix = "start a log unit on another machine, then run `milonga cluster replace UNIT ADDRESS --wait`";
        issue("shared-host", host, text, fix)
    }).collect()
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// A unit of `chain`, and a spare that would cover a missing place instead.
fn better_spare<'a>(
    layout: &'a Layout,
    chain: &'a Chain,
) -> Option<(&'a ServerEntry, &'a ServerEntry)> {
    let spread = layout.settings.spread;
    let uncovered = layout.uncovered(chain);
    let mut units = layout.units_of(chain);
    units.find_map(|unit| {
        let others: Vec<_> = layout
            .units_of(chain)
            .filter(|it| it.identity != unit.identity)
            .collect();
        let spare = spread.choose(&others, &layout.spares)?;
        let names = others.iter().copied().chain([spare]).map(|it| &it.name);
        (spread.uncovered(names) < uncovered).then_some((unit, spare))
    })
}

/// Layout servers and sequencers that would not survive the loss of one place, although the chains
/// must.
pub(super) fn shared_places(layout: &Layout) -> Vec<ClusterIssue> {
    let spread = layout.settings.spread;
    let sequencers = std::iter::once(&layout.sequencer).chain(&layout.standbys);
    let all = [
        (
            layout.layout_servers.iter().collect::<Vec<_>>(),
            layout.majority(),
            "the layout servers",
            "every layout change needs their quorum: put one into each of three places with `milonga cluster set layout-servers=A,B,C`",
        ),
        (
            sequencers.collect(),
            1,
            "the sequencers",
            "start one elsewhere, then run `milonga cluster add standby ADDRESS`",
        ),
    ];

    let issues = all
        .into_iter()
        .filter_map(|(servers, needed, subject, fix)| {
            let place = |server: &ServerEntry| {
                let place = server.name.place()?;
                let zone = place
                    .zone
                    .filter(|_| spread.regions == 1)
                    .map_or_default(|zone| format!(".{zone}"));
                Some(format!("{}{zone}", place.region))
            };
            let rest =
                |lost: &Option<String>| servers.iter().filter(|it| place(it) != *lost).count();
            let mut places = servers.iter().map(|server| place(server));
            let lost = places.find(|lost| rest(lost) < needed)?;
            let text = match lost {
                Some(place) => format!("would not survive the loss of {place}"),
                None => "have no place in their names".to_owned(),
            };
            Some(issue("spread", subject, text, fix))
        });
    issues.filter(|_| spread != Spread::default()).collect()
}

/// Under-replicated or unreachable chains of closed segments.
fn short_ranges(layout: &Layout) -> Vec<ClusterIssue> {
    let replicas = usize::from(layout.settings.replicas);
    let can_heal = caretaking::gaps(layout);
    let pending_restore = transfer::pending_restore(layout);
    let mut issues = vec![];
    for segment in layout
        .segments
        .iter()
        .filter(|segment| segment.end.is_some())
    {
        let span = segment.span();
        for (number, chain) in segment.chains.iter().enumerate() {
            let subject = format!("chain {number} of {span}");
            if chain.unreachable && pending_restore == Some(span) {
                let text = "is being restored from a backup".to_owned();
                let fix = "wait for the restore, or repeat its command if it was interrupted";
                issues.push(issue("restoring", subject, text, fix));
                continue;
            }

            let names = layout
                .units_of(chain)
                .map(|unit| unit.name.to_string())
                .collect::<Vec<_>>()
                .join(", ");
            if chain.unreachable {
                let text =
                    format!("cannot be read: {names} did not answer when the layout was made");
                let fix = format!(
                    "start {names} again; if none of them comes back, start all other machines and units, and run `milonga cluster declare-lost {span} --plan`: it keeps the records that any of them has"
                );
                issues.push(issue("unreachable", subject, text, fix));
            } else if chain.units.len() < replicas {
                let copies = chain.units.len();
                let text = format!("has {copies} of {replicas} copies");
                let here = |gap: &caretaking::MissingCopy| {
                    (gap.segment, gap.chain) == (segment.start, number)
                };
                let fix = if can_heal.iter().any(here) {
                    "wait for a caretaker to copy it, or run `milonga cluster heal --wait`"
                } else {
                    "start a new log unit, then run `milonga cluster add spare ADDRESS` and `milonga cluster heal --wait`; or `milonga cluster set replicas=N`"
                };
                issues.push(issue("short-range", subject, text, fix));
            }
        }
    }
    issues
}

/// `otherwise` is the fix if the server does not come back.
fn silent_server(probed: &ProbedServer, otherwise: &str) -> Option<ClusterIssue> {
    let why = probed.description.as_ref().err()?;
    let fix = format!(
        "start it, or check its log; if it was moved, `milonga cluster relocate ADDRESS`; {otherwise}"
    );
    Some(issue(
        "silent",
        probed.listed.name.as_str(),
        format!("does not answer: {why}"),
        fix,
    ))
}

fn replaced_server(probed: &ProbedServer, layout: &Layout) -> Option<ClusterIssue> {
    let name = &probed.listed.name;
    let address = &probed.listed.address;
    let instead = match probed.kind {
        ServerKind::LogUnit if layout.unit(probed.listed.identity).is_none() => {
            format!("`milonga cluster remove spare {name}`, then `add spare {address}`")
        }
        ServerKind::LogUnit => format!("`milonga cluster replace {name} {address}`"),
        ServerKind::Layout => {
            "`milonga cluster set layout-servers=A,B,C` with all names".to_owned()
        }
        ServerKind::Sequencer => "`milonga cluster rebuild-sequencer`".to_owned(),
    };

    let fix = format!("start it on its old directory, or add it as a new server: {instead}");
    probed.is_replaced().then(|| {
        issue(
            "replaced",
            probed.listed.name.as_str(),
            "runs on another directory than the layout lists",
            fix,
        )
    })
}

fn damaged_unit(probed: &ProbedServer) -> Option<ClusterIssue> {
    let description = probed
        .answer()
        .filter(|description| description.damaged > 0)?;
    let text = format!("has {} damaged records", description.damaged);
    let fix = "wait for a caretaker, or run `milonga cluster repair`; check its disk";
    Some(issue("damaged", probed.listed.name.as_str(), text, fix))
}

fn idle_server(probed: &ProbedServer, probe: &ClusterProbe) -> Option<ClusterIssue> {
    let description = probed.answer()?;
    let new_term =
        "wait for a caretaker to start a new term, or run `milonga cluster rebuild-sequencer`";
    let name = probed.listed.name.as_str();
    if probed.is_replaced() {
        return None;
    }

    match description.state {
        ServerState::Failed => {
            let fix = format!(
                "check its disk, then restart it; or `milonga cluster remove unit {name} --now`, or `milonga cluster replace {name} ADDRESS`"
            );
            Some(issue(
                "disk-failed",
                name,
                "takes no writes: its disk failed",
                fix,
            ))
        }
        ServerState::Full => {
            let fix = "trim or delete one of the largest streams or topics (`milonga stream list`, `milonga stream delete NAME`), stop other programs that fill the disk, add space or inodes, or `milonga cluster replace UNIT ADDRESS`; with other chains, `milonga cluster remove chain CHAIN` sends new records to those";
            Some(issue(
                "disk-full",
                name,
                "refuses appends and producers: its disk is full",
                fix,
            ))
        }
        _ if !probed.runs_as_listed() => Some(issue(
            "restarted",
            name,
            "was restarted after the layout was decided",
            new_term,
        )),
        ServerState::Serving if description.term == probe.term => None,
        state => {
            let text = format!(
                "is {state} in term {}, the layout has term {}",
                description.term, probe.term
            );
            Some(issue("half-done", name, text, new_term))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chains_are_at_their_limit_when_none_has_time_to_spare() {
        for (chains, busy) in [
            (vec![vec![100, 900], vec![800]], Some(800)),
            (vec![vec![900], vec![100, 200]], Some(200)),
            (vec![vec![900], vec![]], Some(0)),
            (vec![], None),
        ] {
            assert_eq!(least_busy(&chains), busy, "{chains:?}");
        }
    }

    #[test]
    fn shared_places_are_reported_with_a_fix() {
        let mut layout = miniature::sample_layout(
            &["l1@eu", "l2@eu", "l3@us"],
            &["s1@eu", "s2@us"],
            &["u1@eu", "u2@eu"],
            &["u3@eu", "u4@us"],
        );
        assert!(crowded_chains(&layout).is_empty() && shared_places(&layout).is_empty());
        layout.settings.spread = "region=2".parse().unwrap();
        let [chain] = &crowded_chains(&layout)[..] else {
            panic!("one chain has units in one region only");
        };
        assert!(chain.fix.contains("replace u1@eu u4@us"), "{chain}");
        let [servers] = &shared_places(&layout)[..] else {
            panic!("one region has most layout servers, and none has all sequencers");
        };
        assert!(servers.text.contains("the loss of eu"), "{servers}");
    }

    /// Regression: three copies on one machine were reported as healthy.
    #[test]
    fn units_of_a_chain_on_one_host_are_an_issue_unless_it_is_loopback() {
        for (hosts, shared) in [
            (["10.0.0.1"; 3], Some("10.0.0.1")),
            (["db-1", "db-2", "db-1"], Some("db-1")),
            (["db-1", "db-2", "db-3"], None),
            (["127.0.0.2"; 3], None),
            (["[::1]"; 3], None),
            (["localhost"; 3], None),
        ] {
            let mut layout = miniature::sample_layout(&[], &["s"], &["a", "b", "c"], &[]);
            for (port, (unit, host)) in layout.units.iter_mut().zip(hosts).enumerate() {
                unit.address = format!("{host}:{port}").parse().unwrap();
            }

            let subject = shared_hosts(&layout).pop().map(|issue| issue.subject);

            assert_eq!(subject.as_deref(), shared, "{hosts:?}");
        }
    }
}
