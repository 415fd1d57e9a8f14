//! Network failures between real processes, in network namespaces made by the test: cuts that only
//! one client sees, one-way cuts, a flapping link. No server is removed on one client's word, and
//! no acknowledged record is lost.
//!
//! Needs root and `ip`: without them, each test prints `skipped` and passes.

use std::time::Duration;

use crate::support::link::Slow;
use crate::support::load::{is_full, layout, lists, names};
use crate::support::machines::{Machines, Placed};
use crate::support::net::Way;
use futures_util::future::join_all;
use milonga_client::{AppendError, Log, Position, RecordOutcome};

const LAYOUT: [&str; 3] = ["layout-1", "layout-2", "layout-3"];
const SEQUENCERS: [&str; 2] = ["sequencer-1", "sequencer-2"];
/// A chain of three, and two spares.
const UNITS: [&str; 5] = ["unit-1", "unit-2", "unit-3", "unit-4", "unit-5"];
/// Nodes of clients.
const CLIENTS: [&str; 4] = ["client-1", "client-2", "client-3", "office"];
const PORT: u16 = 7_000;
/// Deadline of appends that cannot succeed.
const SHORT: Duration = Duration::from_secs(5);
/// Half a period of a flapping link, and the number of halves.
const FLAP: (Duration, u32) = (Duration::from_secs(1), 20);

/// A cluster with each server in its own namespace.
struct Field(Machines);

impl std::ops::Deref for Field {
    type Target = Machines;

    fn deref(&self) -> &Machines {
        &self.0
    }
}

impl Field {
    fn new() -> Option<Self> {
        let server = |role: &'static str, names: &[&'static str]| {
            names
                .iter()
                .map(|name| Placed {
                    role,
                    name: (*name).to_owned(),
                    node: name,
                    port: PORT,
                    options: &[],
                })
                .collect::<Vec<_>>()
        };
        let servers = [
            server("layout", &LAYOUT),
            server("sequencer", &SEQUENCERS),
            server("logunit", &UNITS),
        ];
        let machines = Machines::start(servers.concat(), &CLIENTS)?;
        let [sequencers, units] = ["sequencer", "logunit"].map(|role| machines.addresses(role));
        let (sequencer, standby) = sequencers.split_once(',').unwrap();
        let (third, _) = units.match_indices(',').nth(2).unwrap();
        let chain = &units[..third];
        let spares = &units[third + 1..];
        let init = ["cluster", "init", "--layout", &machines.addresses("layout")];
        let servers = ["--sequencer", sequencer, "--standby", standby];
        let units = ["--chain", chain, "--spare", spares];
        machines.run(&[&init[..], &servers, &units].concat()).done();
        Some(Self(machines))
    }

    /// True if `name` was ever removed from a chain. It must not have returned since.
    fn was_removed(&self, name: &str) -> bool {
        let layouts = self.layouts();
        let changes = layouts.iter().filter_map(|past| past["change"].as_str());
        let clauses = changes.flat_map(|change| change.split("; "));
        let mut is_removed = false;
        for clause in clauses.filter(|clause| clause.contains(name)) {
            let is_back = clause.ends_with("added") || clause.ends_with("ready");
            assert!(!(is_removed && is_back), "{layouts:?}");
            is_removed |= clause.ends_with("removed") || clause.contains("kept");
        }
        is_removed
    }
}

/// H29: three control clients are cut off from one server each: one cannot send to it, one cannot
/// receive from it, one neither. Only they are in trouble, so no server is sealed or removed. They
/// learn the outcomes of their appends once they are reconnected.
#[tokio::test]
async fn a_client_that_alone_is_cut_off_from_a_server_changes_nothing() {
    let Some(field) = Field::new() else { return };
    let lonely: Vec<Log> = CLIENTS[..3]
        .iter()
        .map(|node| field.client(node, "control"))
        .collect();
    let load = field.load("office", 2);
    load.goes_on(10).await;
    let reader = field.client("office", "reader");
    let mut records: Vec<(Position, String)> = vec![];
    for (number, log) in lonely.iter().enumerate() {
        let record = format!("before {number}");
        let position = log.append(record.clone()).await.unwrap();
        records.push((position, record));
    }
    let before = field.layouts();

    for victims in [["unit-1", "unit-2", "unit-3"], ["sequencer-1"; 3]] {
        let record = |number| format!("{victims:?} cut off: {number}");
        let cuts: Vec<Way<'_>> = CLIENTS
            .iter()
            .zip(victims)
            .enumerate()
            .flat_map(|(number, (client, server))| {
                let ways = [Way::Between(client, server), Way::Between(server, client)];
                ways.into_iter()
                    .enumerate()
                    .filter(move |(way, _)| number == 2 || number == *way)
                    .map(|(_, way)| way)
            })
            .collect();
        for cut in &cuts {
            field.net.cut(*cut);
        }
        let tries = lonely.iter().enumerate().map(|(number, log)| {
            let log = log.with_deadline(SHORT);
            let record = record(number);
            async move { log.append(record).await }
        });
        let tried = join_all(tries).await;
        load.goes_on(10).await;
        assert_eq!(field.layouts(), before, "{victims:?}");
        for cut in &cuts {
            field.net.reconfigure(*cut);
        }
        for ((number, log), outcome) in lonely.iter().enumerate().zip(tried) {
            let record = record(number);
            let position = match outcome.expect_err("it reached a server that was cut off") {
                AppendError::Unknown { saved, .. } => match log.resume(&saved).await.unwrap()[..] {
                    [(_, RecordOutcome::Appended(position))] => position,
                    [(_, RecordOutcome::NotAppended)] => log.append(record.clone()).await.unwrap(),
                    ref other => panic!("{other:?}"),
                },
                AppendError::NotAppended { .. } => log.append(record.clone()).await.unwrap(),
                error @ AppendError::Partly { .. } => panic!("{error}"),
            };
            records.push((position, record));
        }
    }

    let outcomes = load.stop();
    field.is_well();
    assert_eq!(field.layouts(), before);
    outcomes.all_acknowledged();
    outcomes.is_in(&reader).await;
    for (position, record) in records {
        let entry = reader.read(position).await.unwrap();
        assert_eq!(entry.payload().unwrap(), record.as_bytes());
    }
}

/// H29: a unit that receives nothing, and one whose packets all get lost, fail for all clients
/// alike. Each is removed once and replaced by a spare, and is not trusted when it returns.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_unit_that_is_cut_off_one_way_from_all_nodes_is_replaced_once() {
    let Some(field) = Field::new() else { return };
    let load = field.load("client-1", 3);
    let reader = field.client("office", "reader");
    load.goes_on(20).await;
    for (victim, way) in [
        ("unit-1", Way::To("unit-1")),
        ("unit-3", Way::From("unit-3")),
    ] {
        field.net.cut(way);
        load.goes_on(20).await;
        let what = format!("full strength without {victim}");
        layout(&reader, &what, |layout| {
            !lists(layout, victim) && is_full(layout)
        })
        .await;
        field.net.reconfigure(way);
        load.goes_on(20).await;
        load.outcomes().is_in(&reader).await;
    }
    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&reader).await;
    let newest = reader.newest_layout().await.unwrap();
    assert_eq!(names(&newest.layout), [["unit-2", "unit-4", "unit-5"]]);
    for victim in ["unit-1", "unit-3"] {
        assert!(field.was_removed(victim), "{:?}", field.layouts());
    }
}

/// H29: a link that is down every other second costs its unit at most one eviction.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_link_that_flaps_costs_its_unit_at_most_one_eviction() {
    let Some(field) = Field::new() else { return };
    let load = field.load("client-1", 3);
    let reader = field.client("office", "reader");
    load.goes_on(20).await;
    let clock = reader.host().clock.clone();
    for half in 0..FLAP.1 {
        field.net.link("unit-2", half % 2 == 1);
        clock.sleep(FLAP.0).await;
    }
    load.goes_on(20).await;
    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&reader).await;
    let left: Vec<&str> = UNITS
        .iter()
        .filter(|unit| field.was_removed(unit))
        .copied()
        .collect();
    assert!(
        left.is_empty() || left == ["unit-2"],
        "{:?}",
        field.layouts()
    );
}

/// A unit behind a slow link is healthy: it keeps its place, and appends wait for it.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_unit_behind_a_slow_link_is_not_removed() {
    let Some(field) = Field::new() else { return };
    let load = field.load("client-1", 3);
    let reader = field.client("office", "reader");
    load.goes_on(20).await;
    let before = field.layouts();
    for (unit, delay_ms) in [("unit-2", 50), ("unit-3", 150)] {
        let slow = Slow {
            delay: Duration::from_millis(delay_ms),
            ..Slow::default()
        };
        let Some(link) = field.net.slow(unit, slow) else {
            return;
        };
        load.goes_on(20).await;
        assert!(link.carried() > 100, "{}", link.carried());
        drop(link);
        load.goes_on(20).await;
    }
    assert_eq!(field.layouts(), before);
    let outcomes = load.stop();
    field.is_well();
    assert_eq!(field.layouts(), before);
    outcomes.all_acknowledged();
    outcomes.is_all_of(&reader).await;
}

/// Clients behind a slow link that loses packets append and read, and cause no new term.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn clients_behind_a_slow_and_lossy_link_append_and_read_and_change_nothing() {
    let Some(field) = Field::new() else { return };
    let load = field.load("client-1", 3);
    let reader = field.client("client-1", "reader");
    load.goes_on(20).await;
    let before = field.layouts();
    let slow = Slow {
        delay: Duration::from_millis(20),
        jitter: Duration::from_millis(5),
        lost: 10,
    };
    let Some(link) = field.net.slow("client-1", slow) else {
        return;
    };
    for _ in 0..4 {
        load.goes_on(25).await;
        load.outcomes().is_in(&reader).await;
    }
    assert_eq!(field.layouts(), before);
    assert!(link.carried() > 100, "{}", link.carried());
    drop(link);
    load.goes_on(20).await;
    let outcomes = load.stop();
    field.is_well();
    assert_eq!(field.layouts(), before);
    outcomes.all_acknowledged();
    outcomes.is_all_of(&reader).await;
}
