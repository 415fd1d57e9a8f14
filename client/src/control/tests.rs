//! Units that fail, leave, join and get copies, on a cluster in memory.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use milonga_wire::{
    Layout, LayoutReply, LayoutRequest, Position, Rank, Refusal, Request, Role, SequencerRequest,
    ServerEntry, Span, UnitRequest,
};

use crate::cluster::options::Options;
use crate::control::change::drive::change;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::gaps;
use crate::control::copy::reset::reset_removed_unit;
use crate::control::copy::returns::may_hold_missed_data;
use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::heal_all;
use crate::control::request::tests::maintain_for_a_while;
use crate::control::*;
use crate::log::Log;
use crate::testing::{Cluster, Fault, Gate, once, rebuild};

pub(crate) async fn fill_up(log: &Log, from: u8, to: u8) {
    for number in from..to {
        log.append(vec![number]).await.unwrap();
    }
}

/// The records of the whole log, in order.
pub(crate) async fn records(log: &Log) -> Vec<Bytes> {
    let all = Span::new(Position::FIRST, Position(u64::MAX));
    let entries = log.read_range(all).await.unwrap();
    entries
        .iter()
        .filter_map(|entry| entry.payload().cloned())
        .collect()
}

pub(crate) fn numbers(to: u8) -> Vec<Bytes> {
    (0..to).map(|number| Bytes::from(vec![number])).collect()
}

pub(crate) fn dead(cluster: &Cluster, name: &str) {
    let name = name.to_owned();
    cluster.rule(move |server, _| (server == name).then_some(Fault::Down));
}

pub(crate) fn open(cluster: &Cluster) -> Vec<String> {
    let layout = cluster.layout();
    let chain = &layout.open_segment().chains[0];
    layout
        .units_of(chain)
        .map(|unit| unit.name.to_string())
        .collect()
}

pub(crate) async fn with_spare(cluster: &Cluster) -> (Log, ServerEntry) {
    let log = cluster.client(Role::Control);
    let spare = cluster.add_unit("s-0");
    let ready = LayoutEdit {
        spares: vec![spare.clone()],
        ..LayoutEdit::default()
    };
    change(&log, &ready, "a spare came").await.unwrap();
    (log, spare)
}

/// Appends continue without the failed unit, whichever it is, and no acknowledged record is lost.
#[tokio::test(start_paused = true)]
async fn appends_go_on_when_any_one_unit_of_a_chain_dies() {
    for name in ["u-00", "u-01", "u-02"] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 10).await;
        dead(&cluster, name);
        fill_up(&log, 10, 20).await;

        assert_eq!(open(&cluster).len(), 2, "{name}");
        assert!(!open(&cluster).contains(&name.to_owned()));
        assert_eq!(records(&log).await, numbers(20), "{name}");
    }
}

/// The unit fails while an append is half way down its chain: the record is in the log once.
#[tokio::test(start_paused = true)]
async fn an_append_that_is_half_way_down_when_a_unit_dies_is_there_once() {
    for name in ["u-00", "u-01", "u-02"] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 3).await;
        let gate = Gate::new();
        cluster.rule(once("u-01", "write", Fault::Hold(gate.clone())));
        let writer = log.clone();
        let half = tokio::spawn(async move { writer.append(vec![3]).await });
        gate.arrived().await;
        dead(&cluster, name);
        gate.open();
        half.await.unwrap().unwrap();
        fill_up(&log, 4, 6).await;
        assert_eq!(records(&log).await, numbers(6), "{name}");
    }
}

/// A unit is removed on request only if the others have everything; a chain of one keeps its unit.
#[tokio::test(start_paused = true)]
async fn a_unit_is_removed_on_request_and_the_last_one_is_not() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 5).await;
    let leave = |name: &str| {
        let layout = cluster.layout();
        let unit = layout.units.iter().find(|unit| unit.name.as_str() == name);
        LayoutEdit {
            leave: BTreeSet::from([unit.unwrap().identity]),
            ..LayoutEdit::default()
        }
    };
    change(&log, &leave("u-00"), "a test").await.unwrap();
    assert_eq!(open(&cluster), ["u-01"]);
    let term = cluster.layout().term;
    let refused = change(&log, &leave("u-01"), "a test").await;
    assert!(
        matches!(
            refused,
            Err(ChangeError::Plan(PlanError::NoCompleteUnit { .. }))
        ),
        "{refused:?}"
    );
    fill_up(&log, 5, 8).await;
    assert_eq!(records(&log).await, numbers(8));
    assert!(cluster.layout().term >= term);
}

/// H19, H54: units that start one after the other after a stop all take part in the next term.
#[tokio::test(start_paused = true)]
async fn a_unit_that_comes_back_gives_the_others_more_time() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 3).await;
    let clock = log.host().clock.clone();
    let began = clock.now();
    cluster.rule(move |server, _| {
        let starts_after = match server {
            "u-01" => 1,
            "u-02" => 2,
            _ => 0,
        };
        let is_down = clock.now().since(began) < Duration::from_secs(starts_after);
        is_down.then_some(Fault::Down)
    });
    cluster.restart_unit("u-00");

    reconfigure(&log, "a test", None).await.unwrap();
    assert_eq!(open(&cluster).len(), 3);
}

/// H29, H45: a client that could not reach a unit, and reaches it just before its change begins,
/// changes nothing: no failure was confirmed.
#[tokio::test(start_paused = true)]
async fn a_unit_that_is_back_before_a_change_begins_makes_no_term() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 3).await;
    let term = cluster.layout().term;
    cluster.cut(log.caller().name.as_str(), "u-01");
    let unheard = reconfigure(&log, "a test", None).await;
    assert!(
        matches!(unheard, Err(ChangeError::Unconfirmed(_))),
        "{unheard:?}"
    );
    reconfigure(&log, "a test", None).await.unwrap_err();
    cluster.heal();
    reconfigure(&log, "a test", None).await.unwrap();

    assert_eq!(cluster.layout().term, term);
    assert_eq!(cluster.count(|seen| seen.request.verb() == "seal"), 0);
    assert_eq!(open(&cluster).len(), 3);
}

/// A unit of a closed segment only, which could not be sealed, is unreachable in that term. Once it
/// is healthy again a later term lists it as reachable; otherwise the range could not be read until
/// something else went wrong. A unit that answers and cannot be sealed is not healthy, or each
/// check would make a term.
#[tokio::test(start_paused = true)]
async fn a_unit_of_a_closed_range_that_is_back_is_taken_in_by_one_more_term() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 10).await;
    let without = LayoutEdit {
        without: BTreeSet::from([1]),
        ..LayoutEdit::default()
    };
    change(&log, &without, "a test").await.unwrap();
    let is_out_of_reach = || cluster.layout().segments[0].chains[1].unreachable;
    assert_eq!(
        (cluster.layout().segments.len(), is_out_of_reach()),
        (2, false)
    );
    dead(&cluster, "u-10");
    rebuild(&log, "a test").await.unwrap();
    assert!(is_out_of_reach());
    let term = cluster.layout().term;

    for writes in [false, true] {
        cluster.heal();
        cluster.rule(move |server, request| {
            let why = "the cable is out".to_owned();
            let refuses = server == "u-10"
                && if writes {
                    // Like a unit that asks former layout servers to confirm the term.
                    request.verb() == "seal"
                } else {
                    !matches!(request, Request::Describe)
                };
            refuses.then_some(Fault::Refuse(Refusal::DiskFailed { why }))
        });
        reconfigure(&log, "a test", None).await.unwrap();
        assert_eq!(cluster.layout().term, term);
    }

    cluster.heal();
    reconfigure(&log, "a test", None).await.unwrap();
    reconfigure(&log, "a test", None).await.unwrap();
    assert_eq!(
        (cluster.layout().term, is_out_of_reach()),
        (term.next(), false)
    );
    assert_eq!(records(&log).await, numbers(10));
}

/// H7, H14: a unit that was removed and answers again returns by itself after a while, as a new,
/// empty one, and gets all data. A unit that an operator removed does not return.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_returns_with_a_new_identity_and_gets_all_data() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 30).await;
    let before = cluster.layout().units[1].clone();
    dead(&cluster, "u-01");
    fill_up(&log, 30, 40).await;
    let names = |servers: &[ServerEntry]| -> Vec<String> {
        servers
            .iter()
            .map(|server| server.name.to_string())
            .collect()
    };
    assert_eq!(names(&cluster.layout().removed), ["u-01"]);

    cluster.heal();
    restore_replication(&log).await;
    let layout = cluster.layout();
    assert_eq!(names(&layout.removed), Vec::<String>::new());
    assert_eq!(open(&cluster), ["u-00", "u-02", "u-01"]);
    assert!(
        layout.unit(before.identity).is_none(),
        "it is another one now"
    );
    assert_eq!(gaps(&layout), []);
    for position in 0..30 {
        assert_eq!(
            cluster.slot("u-01", position),
            cluster.slot("u-00", position)
        );
    }
    assert_eq!(records(&log).await, numbers(40));

    let leave = LayoutEdit {
        leave: BTreeSet::from([cluster.layout().units[0].identity]),
        ..LayoutEdit::default()
    };
    change(&log, &leave, "a request").await.unwrap();
    assert_eq!(names(&cluster.layout().removed), Vec::<String>::new());
}

/// A term for a spare that cannot write would change nothing, however short the chain is, and be
/// followed by the next.
#[tokio::test(start_paused = true)]
async fn a_spare_that_is_down_or_cannot_write_makes_no_term() {
    for refused in [&["describe"][..], &["seal", "probe"], &["seal"]] {
        let cluster = Cluster::new(1, 3, 1);
        let (log, _) = with_spare(&cluster).await;
        fill_up(&log, 0, 5).await;
        cluster.rule(move |server, request| match server {
            "u-01" => Some(Fault::Down),
            "s-0" if refused == ["describe"] => Some(Fault::Down),
            "s-0" if refused.contains(&request.verb()) => {
                let why = "the cable is out".to_owned();
                Some(Fault::Refuse(Refusal::DiskFailed { why }))
            }
            _ => None,
        });
        fill_up(&log, 5, 8).await;
        assert_eq!(open(&cluster), ["u-00", "u-02"]);
        let before = cluster.layout().term;

        maintain_for_a_while(&log).await;

        assert_eq!(cluster.layout().term, before);
        cluster.heal();
        restore_replication(&log).await;
        assert!(open(&cluster).contains(&"s-0".to_owned()));
    }
}

/// Another client had sealed it for the next term, and died.
#[tokio::test(start_paused = true)]
async fn a_spare_that_is_sealed_for_a_term_that_never_came_is_taken() {
    let cluster = Cluster::new(1, 3, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 5).await;
    cluster.rule(|server, _| ["u-01", "s-0"].contains(&server).then_some(Fault::Down));
    fill_up(&log, 5, 8).await;
    assert_eq!(open(&cluster), ["u-00", "u-02"]);
    cluster.heal();
    cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));
    let layout = cluster.layout();
    let spare = &layout.spares[0];
    let next = layout.term.next();
    let calls = &log.calls;
    calls.unit(spare, next, UnitRequest::Seal).await.unwrap();

    restore_replication(&log).await;

    assert_eq!(open(&cluster), ["u-00", "u-02", "s-0"]);
}

/// Another client had reset it and sealed it for the term that was to list it, and died. An empty
/// unit can be reset again.
#[tokio::test(start_paused = true)]
async fn a_unit_that_was_emptied_for_a_term_that_never_came_comes_back() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 5).await;
    dead(&cluster, "u-01");
    fill_up(&log, 5, 8).await;
    cluster.heal();
    let layout = cluster.layout();
    let emptied = reset_removed_unit(&log, &layout.removed[0].address, false)
        .await
        .unwrap();
    let calls = &log.calls;
    let next = layout.term.next();
    calls
        .unit(&emptied.unit, next, UnitRequest::Seal)
        .await
        .unwrap();

    restore_replication(&log).await;

    assert!(cluster.layout().removed.is_empty());
    assert_eq!(open(&cluster), ["u-00", "u-02", "u-01"]);
}

/// `Options::return_after` sets how long it must have answered.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_returns_after_the_configured_time() {
    let short = Duration::from_secs(2);
    let long = Duration::from_secs(600);
    for return_after in [short, long] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        let log = log.with_options(Options {
            return_after,
            ..log.options().clone()
        });
        fill_up(&log, 0, 5).await;
        dead(&cluster, "u-01");
        fill_up(&log, 5, 8).await;
        cluster.heal();
        let clock = log.host().clock.clone();
        let within = clock.within(short * 5, restore_replication(&log)).await;
        assert_eq!(within.is_ok(), return_after == short);
        assert_eq!(cluster.layout().removed.is_empty(), return_after == short);
        restore_replication(&log).await;
        assert!(cluster.layout().removed.is_empty());
    }
}

/// Some failed disks do everything but write: a unit that returned on one would be removed again,
/// at the cost of a term.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_that_cannot_write_stays_out() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 10).await;
    dead(&cluster, "u-01");
    fill_up(&log, 10, 20).await;
    cluster.heal();
    cluster.rule(|server, request| {
        let why = "the cable is out".to_owned();
        let refuse = Fault::Refuse(Refusal::DiskFailed { why });
        (server == "u-01" && request.verb() == "probe").then_some(refuse)
    });
    restore_replication(&log).await;
    assert_eq!(cluster.layout().removed.len(), 1);
    assert!(cluster.slot("u-01", 3).is_some());

    cluster.heal();
    restore_replication(&log).await;
    assert_eq!(cluster.layout().removed.len(), 0);
}

/// It returns at once when an operator heals the cluster. It returns after a while through any
/// control client that only reads the layout, unless `Options::maintain` is off.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_returns_on_request_or_through_background_maintenance() {
    for (on_request, maintain) in [(true, false), (false, true), (false, false)] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 5).await;
        dead(&cluster, "u-01");
        fill_up(&log, 5, 8).await;
        drop(log);
        cluster.heal();
        let options = Options {
            maintain,
            ..Options::default()
        };
        let other = cluster.client_with(Role::Control, options);
        other.read(Position(0)).await.unwrap();
        if on_request {
            heal_all(&other, "a test").await.unwrap();
        } else {
            other.host().clock.sleep(Duration::from_secs(180)).await;
        }

        let layout = cluster.layout();
        assert_eq!(
            layout.removed.is_empty(),
            on_request || maintain,
            "{on_request} {maintain}"
        );
        assert_eq!(open(&cluster).len() == 3, on_request || maintain);
        assert_eq!(records(&other).await, numbers(8));
    }
}

/// Regression: behind a link that was up for a second and down for a second, a unit was removed and
/// returned, emptied, five times a minute. Then each failure counted, also one long ago.
#[tokio::test(start_paused = true)]
async fn a_flapping_unit_has_to_answer_for_longer_each_time() {
    let cluster = Cluster::new(1, 3, 1);
    let return_after = Duration::from_secs(10);
    let options = Options {
        return_after,
        ..Options::default()
    };
    let log = cluster.client_with(Role::Control, options);
    let mut waited = vec![];
    for round in 0..4 {
        // A long stay halves the count.
        if round == 3 {
            log.host().clock.sleep(return_after * 2).await;
        }
        dead(&cluster, "u-01");
        fill_up(&log, round * 10, round * 10 + 10).await;
        assert_eq!(cluster.layout().removed.len(), 1);
        cluster.heal();
        let began = log.host().clock.now();
        while !cluster.layout().removed.is_empty() {
            log.host().clock.sleep(return_after / 10).await;
        }
        waited.push(log.host().clock.now().since(began));
    }
    for (times, waited) in [1, 2, 4, 2].into_iter().zip(&waited) {
        let range = return_after * times..return_after * (times + 1);
        assert!(range.contains(waited), "{waited:?}");
    }
}

/// While any record is missing, the removed unit may hold its last copy.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_not_emptied_while_data_is_missing() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 10).await;
    dead(&cluster, "u-01");
    fill_up(&log, 10, 20).await;
    cluster.heal();
    cluster.damage("u-00", 3);
    cluster.damage("u-02", 3);

    restore_replication(&log).await;

    assert_eq!(cluster.layout().removed.len(), 1);
    assert!(cluster.slot("u-01", 3).is_some());
}

/// The same while the only copy is on a failed disk, or a unit of the chain runs on another
/// directory. And another unit at the address of the removed one is not emptied.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_not_emptied_beside_a_failed_or_wiped_one_nor_is_another() {
    for trouble in ["failed", "wiped", "another"] {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 10).await;
        dead(&cluster, "u-01");
        fill_up(&log, 10, 20).await;
        cluster.heal();
        match trouble {
            "failed" => cluster.fail_disk("u-00"),
            "wiped" => cluster.change_identity("u-00"),
            _ => cluster.change_identity("u-01"),
        }
        // Later steps would refuse, too, and so hide it if this first check were missing.
        let layout = cluster.layout();
        let is_kept = may_hold_missed_data(&log, &layout, &layout.removed[0]).await;
        assert_eq!(is_kept, trouble != "another", "{trouble}");

        maintain_for_a_while(&log).await;

        assert_eq!(cluster.layout().removed.len(), 1, "{trouble}");
        assert!(cluster.slot("u-01", 3).is_some(), "{trouble}");
    }
}

/// Regression: a unit that reported to be healthy, and took no seal because its disk hung, blocked
/// everything once a term had begun. No client got a token, so none wrote to the unit and suspected
/// it.
#[tokio::test(start_paused = true)]
async fn a_unit_that_describes_itself_and_takes_no_seal_is_left_out() {
    for verbs in [&["seal"][..], &["announce"], &["stream-tails"]] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 3).await;
        let gate = Gate::new();
        cluster.rule(move |server, request| {
            let hangs =
                ["probe", "write"].contains(&request.verb()) || verbs.contains(&request.verb());
            (server == "u-01" && hangs).then(|| Fault::Hold(gate.clone()))
        });
        cluster.restart_sequencer("q-0");

        fill_up(&log, 3, 6).await;

        assert_eq!(open(&cluster), ["u-00", "u-02"], "{verbs:?}");
        assert_eq!(records(&log).await, numbers(6));
    }
}

/// Service is stopped during a change, so it must not wait for the timeout of a spare, a standby or
/// a layout server that hangs.
#[tokio::test(start_paused = true)]
async fn a_server_that_is_not_needed_does_not_delay_a_change() {
    let cluster = Cluster::with_layout_servers(1, 2, 1, 3);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 3).await;
    let gate = Gate::new();
    cluster.rule(move |server, _| {
        let stands_still = ["s-0", "q-1", "l-2"].contains(&server);
        stands_still.then(|| Fault::Hold(gate.clone()))
    });
    let clock = &log.host().clock;
    let began = clock.now();

    rebuild(&log, "a test").await.unwrap();

    assert!(clock.now().since(began) < log.options().call);
    fill_up(&log, 3, 6).await;
    assert_eq!(records(&log).await, numbers(6));
}

/// Paxos Made Simple, P2c: of the accepted layouts, the one of the highest rank may be decided
/// already; the order of the promises has no weight.
#[tokio::test(start_paused = true)]
async fn the_accepted_layout_of_the_highest_rank_is_adopted() {
    for (low, high) in [(0, 1), (1, 0)] {
        let cluster = Cluster::with_layout_servers(1, 2, 1, 3);
        let log = cluster.client(Role::Control);
        let genesis = cluster.layout();
        let calls = &log.calls;
        let term = genesis.term.next();
        for unit in &genesis.units {
            calls.unit(unit, term, UnitRequest::Seal).await.unwrap();
        }
        calls
            .sequencer(&genesis.sequencer, term, SequencerRequest::Seal)
            .await
            .unwrap();
        for (voter, number) in [(low, 1), (high, 2)] {
            let rank = Rank {
                number,
                proposer: [number as u8; 16],
            };
            let mut layout = Layout {
                term,
                previous: genesis.link_for(genesis.level),
                ..genesis.clone()
            };
            layout.origin.change = format!("rank {number}");
            let layout = Box::new(layout);
            let voter = &genesis.layout_servers[voter];
            for request in [
                LayoutRequest::Prepare { rank },
                LayoutRequest::Propose { rank, layout },
            ] {
                calls.layout(voter, term, request).await.unwrap();
            }
        }
        cluster.rule(|to, _| (to == "l-2").then_some(Fault::Down));

        rebuild(&log, "a test").await.unwrap();

        let second = calls.layout(&genesis.layout_servers[0], term, LayoutRequest::At);
        let LayoutReply::At {
            decided: Some(second),
        } = second.await.unwrap()
        else {
            panic!("no layout of term {term}");
        };
        assert_eq!(second.layout.origin.change, "rank 2");
        fill_up(&log, 0, 3).await;
    }
}

/// 3.7: a disk that lied forgot a trim. The unit must not return entries that the others have
/// deleted.
#[tokio::test(start_paused = true)]
async fn a_term_raises_the_trim_points_that_lag() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 6).await;
    assert_eq!(log.trim(Position(4)).await.unwrap(), Position(4));
    cluster.forget_trim("u-11");
    let log = cluster.client(Role::Control);
    rebuild(&log, "a test").await.unwrap();
    assert_eq!(cluster.trimmed("u-11"), Position(4));

    // A unit without records, which has nothing to return, is trimmed in the background.
    let background_work = || log.host().clock.sleep(Duration::from_secs(1));
    background_work().await;
    cluster.forget_trim("u-11");
    cluster.put("u-11", 5, None);
    rebuild(&log, "a test").await.unwrap();
    background_work().await;
    assert_eq!(cluster.trimmed("u-11"), Position(4));
}

/// H60: the clock of the next sequencer may be behind.
#[tokio::test(start_paused = true)]
async fn a_new_term_sends_its_sequencer_the_latest_time_of_a_record() {
    let cluster = Cluster::new(2, 1, 3);
    let log = cluster.client(Role::Trusted);
    for _ in 0..5 {
        log.append("a").await.unwrap();
    }
    cluster.next_term().await;
    let latest = cluster.time_ms("u-10", 4);
    let sent = cluster.count(|seen| {
        matches!(&seen.request, Request::Sequencer(SequencerRequest::Bootstrap(page))
            if page.latest_record_ms == latest)
    });
    assert_eq!(sent, 1);
}

/// H60: the last record may lie on a unit that only closed positions need, and that has restarted.
#[tokio::test(start_paused = true)]
async fn a_restarted_unit_of_a_closed_range_reports_the_latest_time() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 10).await;
    let without = LayoutEdit {
        without: BTreeSet::from([1]),
        ..LayoutEdit::default()
    };
    change(&log, &without, "a test").await.unwrap();
    cluster.forget();
    cluster.rule(|server, request| {
        let why = "the cable is out".to_owned();
        let asks = server == "u-10" && request.verb() == "stream-tails";
        asks.then_some(Fault::Refuse(Refusal::DiskFailed { why }))
    });
    rebuild(&log, "a test").await.unwrap();
    let latest = cluster.time_ms("u-10", 9);
    let sent = cluster.count(|seen| {
        matches!(&seen.request, Request::Sequencer(SequencerRequest::Bootstrap(page))
            if page.latest_record_ms == latest)
    });
    assert_eq!(sent, 1);
}
