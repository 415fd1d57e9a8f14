//! Summary of a layout change, as `cluster layouts` shows it.

use std::collections::BTreeSet;

use milonga_wire::{ClusterMode, Identity, Layout, ServerEntry, TrustRecord, truncate};

use crate::chain::spans;
use crate::control::request::lookup::names;

/// Summarizes the differences between two layouts.
pub(crate) fn summarize(old: &Layout, new: &Layout) -> String {
    let mut words = vec![];
    let found = spans::subtract(&new.found_lost, &new.sought());
    if found != spans::subtract(&old.found_lost, &old.sought()) {
        words.push("records were lost by every unit that had held them".to_owned());
    }
    if !spans::subtract(&new.sought(), &old.sought()).is_empty() {
        words.push("records are missing on all their listed units".to_owned());
    }
    words.extend(machines(old, new));
    words.extend(units(old, new));
    words.extend(chains(old, new));
    words.extend(copies(old, new));
    words.extend(servers(old, new));
    words.extend(settings(old, new));
    words.extend(trust(&old.trust, &new.trust));
    if old.archive != new.archive {
        words.push(match &new.archive {
            Some(archive) => format!("the archive is at {}", archive.url),
            None => "no archive".to_owned(),
        });
    }
    if let (Some(base), None) = (&old.restore.base, &new.restore.base) {
        words.push(format!("no records are read from {} any more", base.url));
    }
    if words.is_empty() {
        words.push("same servers".to_owned());
    }
    words.push(format!("{} issues positions", new.sequencer.name));
    truncate(words.join("; "))
}

/// The names of the servers in `of` that are not in `not`.
fn names_missing(of: &[ServerEntry], not: &[ServerEntry]) -> Vec<String> {
    let is_missing = |one: &&ServerEntry| not.iter().all(|other| other.identity != one.identity);
    let only = of.iter().filter(is_missing);
    only.map(|server| server.name.to_string()).collect()
}

fn phrase(names: &[String], verb: &str) -> Option<String> {
    (!names.is_empty()).then(|| format!("{} {verb}", names.join(", ")))
}

fn machines(old: &Layout, new: &Layout) -> Vec<String> {
    let state = |name| old.machines.get(name).map(|machine| machine.state);
    let entries = new.machines.entries.iter();
    let changed = entries.filter(|machine| state(&machine.name) != Some(machine.state));
    changed
        .map(|it| format!("{} is {}", it.name, it.state))
        .collect()
}

fn trust(old: &TrustRecord, new: &TrustRecord) -> Vec<String> {
    let pins = new.pins.iter().filter(|it| !old.pins.contains(it));
    let revoked = new.revoked.iter().filter(|it| !old.is_revoked(it.key));
    let retired = new.retired.iter().filter(|it| !old.is_retired(**it));
    let current = |record: &TrustRecord| record.current().map(|it| it.key);
    let added = current(new).filter(|key| current(old) != Some(*key));

    let mut words = vec![];
    words.extend(pins.map(|it| format!("{} has the key {}", it.machine, it.key)));
    words.extend(revoked.map(|it| format!("the key {} is revoked", it.key)));
    words.extend(added.map(|key| format!("the authority {key} is current")));
    words.extend(retired.map(|key| format!("the authority {key} is retired")));
    words
}

fn units(old: &Layout, new: &Layout) -> Vec<String> {
    let open = |layout: &Layout| -> BTreeSet<Identity> {
        layout
            .open_segment()
            .chains
            .iter()
            .flat_map(|chain| chain.units.iter().copied())
            .collect()
    };
    let before = open(old);
    let after = open(new);
    let closed_only: Vec<String> = before
        .difference(&after)
        .filter_map(|unit| new.unit(*unit))
        .map(|unit| unit.name.to_string())
        .collect();
    let all = |layout: &Layout| [layout.units.clone(), layout.spares.clone()].concat();
    let ready = names_missing(&new.spares, &all(old));
    // A unit that returns has a new identity.
    let is_known = |unit: &&ServerEntry| {
        let mut known = new.all_servers().chain(&new.removed);
        known.any(|known| known.address == unit.address || known.identity == unit.identity)
    };
    let dismissed: Vec<String> = old
        .removed
        .iter()
        .filter(|unit| !is_known(unit))
        .map(|unit| unit.name.to_string())
        .collect();

    [
        phrase(&names_missing(&new.units, &old.units), "added"),
        phrase(&names_missing(&old.units, &all(new)), "removed"),
        phrase(&ready, "stands ready"),
        phrase(&names_missing(&old.spares, &all(new)), "removed"),
        phrase(&dismissed, "stays out"),
        phrase(
            &closed_only,
            if closed_only.len() == 1 {
                "keeps only older records"
            } else {
                "keep only older records"
            },
        ),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn chains(old: &Layout, new: &Layout) -> Vec<String> {
    let before = old.open_segment();
    let after = new.open_segment();
    let mut words = vec![];
    if before.chains.len() != after.chains.len() {
        let from = before.chains.len();
        let to = after.chains.len();
        let chains = if to == 1 { "chain" } else { "chains" };
        words.push(format!("{to} {chains} instead of {from}"));
    }
    if before.stripe_width != after.stripe_width {
        words.push(format!("stripes of {}", after.stripe_width));
    }
    words
}

/// The units that are new in closed chains.
fn copies(old: &Layout, new: &Layout) -> Option<String> {
    let mut listed = BTreeSet::new();
    for segment in new.segments.iter().filter(|segment| segment.end.is_some()) {
        let before = old.segment_of(segment.start);
        if before.chains.len() != segment.chains.len() || before.end.is_none() {
            continue;
        }
        for (chain, before) in segment.chains.iter().zip(&before.chains) {
            let is_new = |unit: &&Identity| !before.units.contains(unit);
            listed.extend(chain.units.iter().filter(is_new));
        }
    }

    let names: Vec<String> = listed
        .iter()
        .filter_map(|unit: &&Identity| new.unit(**unit))
        .map(|unit| unit.name.to_string())
        .collect();
    let has = if names.len() == 1 { "has" } else { "have" };
    phrase(&names, &format!("{has} copied the older records"))
}

fn servers(old: &Layout, new: &Layout) -> Vec<String> {
    let mut words = vec![];
    let identities = |layout: &Layout| -> Vec<Identity> {
        layout
            .layout_servers
            .iter()
            .map(|server| server.identity)
            .collect()
    };
    if identities(old) != identities(new) {
        let names = names(&new.layout_servers).join(", ");
        words.push(format!("layout servers {names}"));
    }

    let sequencers =
        |layout: &Layout| [vec![layout.sequencer.clone()], layout.standbys.clone()].concat();
    let before = sequencers(old);
    let after = sequencers(new);
    words.extend(phrase(&names_missing(&after, &before), "stands by"));
    words.extend(phrase(
        &names_missing(&before, &after),
        "no longer stands by",
    ));

    let was = |new: &ServerEntry| {
        let mut all = old.all_servers().chain(&old.removed);
        all.find(|old| old.identity == new.identity)
    };
    let moved = new
        .all_servers()
        .chain(&new.removed)
        .filter(|new| was(new).is_some_and(|old| old.address != new.address));
    words.extend(moved.map(|new| format!("{} is at {}", new.name, new.address)));
    words
}

fn settings(old: &Layout, new: &Layout) -> Vec<String> {
    let before = &old.settings;
    let after = &new.settings;
    let mut words = vec![];
    if old.level != new.level {
        words.push(format!("feature level {}", new.level));
    }
    if old.writes() != new.writes() {
        words.push(format!("writes {}", new.writes()));
    }
    if before.replicas != after.replicas {
        words.push(format!("replicas {}", after.replicas));
    }
    if before.min_replicas != after.min_replicas {
        words.push(format!("min-replicas {}", after.needed()));
    }
    if before.trust_restarted != after.trust_restarted {
        words.push(format!("trust-restarted {}", after.trust_restarted));
    }
    if before.spread != after.spread {
        words.push(format!("spread {}", after.spread));
    }
    if before.rebuild_after_seconds != after.rebuild_after_seconds {
        words.push(format!("rebuild-after {}s", after.rebuild_after_seconds));
    }
    if before.mode != after.mode {
        words.push(match after.mode {
            ClusterMode::Primary => "no longer a mirror".to_owned(),
            ClusterMode::Mirror => "a mirror from now on".to_owned(),
            ClusterMode::Inconsistent { below } => {
                format!("inconsistent until position {below} is reached")
            }
            ClusterMode::HandedOver { to, .. } => format!("handed over to cluster {to}"),
        });
    }
    if old.lost != new.lost {
        let lost: Vec<String> = new
            .lost
            .iter()
            .filter(|span| !old.lost.contains(span))
            .map(ToString::to_string)
            .collect();
        words.push(format!("declared lost: {}", lost.join(", ")));
    }
    words
}
