//! Reads: holes, the end, and the choice of replicas, on a cluster in memory.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use milonga_wire::{HealthReport, Request, Role, Term, UnitRequest};

use super::*;
use crate::cluster::options::Options;
use crate::testing::{Cluster, Fault, Gate, once};

fn all() -> Span {
    Span::new(Position::FIRST, Position(u64::MAX))
}

/// H9: a remembered "empty" is no answer: the entry that won at the head is read again.
#[tokio::test(start_paused = true)]
async fn a_reader_that_loses_the_race_to_fill_reads_the_winner() {
    let cluster = Cluster::new(1, 3, 1);
    let writer = cluster.client(Role::Trusted);
    let reader = cluster.client(Role::Trusted);
    let written = Gate::new();
    let filled = Gate::new();
    cluster.rule(once("u-00", "write", Fault::Hold(written.clone())));
    cluster.rule(once("u-00", "fill", Fault::Hold(filled.clone())));
    let writing = tokio::spawn(async move { writer.append("a").await });
    written.arrived().await;
    let reading = tokio::spawn(async move { reader.read(Position(0)).await });
    filled.arrived().await;
    written.open();
    assert_eq!(writing.await.unwrap().unwrap(), Position(0));
    filled.open();

    let entry = reading.await.unwrap().unwrap();
    assert_eq!(entry.payload().unwrap(), "a");
}

/// 5.2: a hole that could not be resolved is not junk yet. Its writer may still win at the head,
/// and other readers would get another answer.
#[tokio::test(start_paused = true)]
async fn a_reader_that_could_not_resolve_a_hole_does_not_call_it_junk() {
    for (unit, written) in [("u-00", true), ("u-01", false)] {
        let cluster = Cluster::new(1, 2, 1);
        let writer = cluster.client(Role::Trusted);
        let reader = cluster.client(Role::Trusted);
        let gate = Gate::new();
        let is_cut_off = Arc::new(AtomicBool::new(true));
        let held = gate.clone();
        let fails = Arc::clone(&is_cut_off);
        cluster.rule(move |server, request| match request {
            Request::Unit(UnitRequest::Write { .. }) => Some(Fault::Hold(held.clone())),
            Request::Unit(UnitRequest::Fill(_)) if server == unit => {
                fails.load(Ordering::Relaxed).then_some(Fault::LoseRequest)
            }
            _ => None,
        });
        let writing = tokio::spawn(async move { writer.append("a").await });
        gate.arrived().await;

        let early = reader.read(Position(0)).await;
        assert!(early.is_err(), "{early:?}");
        let early = reader.read_range(all()).await;
        assert!(early.is_err(), "{early:?}");

        is_cut_off.store(false, Ordering::Relaxed);
        gate.open();
        let _ = writing.await.unwrap();
        let entry = reader.read(Position(0)).await.unwrap();
        assert_eq!(entry.payload().is_some(), written, "{entry:?}");
    }
}

/// C4: an entry that only the head has is completed before it is returned.
#[tokio::test(start_paused = true)]
async fn a_half_written_entry_is_completed_down_its_chain() {
    let cluster = Cluster::new(1, 3, 1);
    let writer = cluster.client(Role::Trusted);
    let reader = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-01", "write", Fault::Hold(gate.clone())));
    let writing = tokio::spawn(async move { writer.append("a").await });
    gate.arrived().await;

    let entry = reader.read(Position(0)).await.unwrap();
    assert_eq!(entry.payload().unwrap(), "a");
    let head = cluster.slot("u-00", 0);
    assert!(head.is_some());
    assert_eq!(
        (cluster.slot("u-01", 0), cluster.slot("u-02", 0)),
        (head.clone(), head)
    );
    assert_eq!(cluster.seen("u", "fill"), 0);
    gate.open();
    assert_eq!(writing.await.unwrap().unwrap(), Position(0));
}

/// H10, H11: all holes together cost one wait, and one fill per unit.
#[tokio::test(start_paused = true)]
async fn a_batch_of_holes_is_filled_at_once() {
    let cluster = Cluster::new(2, 2, 2);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();
    cluster.burn(20, &[]);
    log.append("b").await.unwrap();
    let clock = log.host().clock.clone();
    let began = clock.now();
    let wait = log.shared.latency.hole_wait(&log.options);

    let entries = log.read_range(all()).await.unwrap();

    assert_eq!(entries.len(), 22);
    let is_junk = |entry: &&Entry| matches!(entry.kind, EntryKind::Junk { term: Term(0) });
    assert_eq!(entries.iter().filter(is_junk).count(), 20);
    assert_eq!(cluster.seen("u", "fill"), 4);
    let took = clock.now().since(began);
    assert!(took < wait * 4, "{took:?}, with a wait of {wait:?}");
}

/// H11: an entry in flight is left to its writer for a while.
#[tokio::test(start_paused = true)]
async fn an_entry_in_flight_is_waited_for_before_anything_is_filled() {
    let cluster = Cluster::new(1, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let reader = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-00", "write", Fault::Hold(gate.clone())));
    let writing = tokio::spawn(async move { writer.append("a").await });
    gate.arrived().await;
    let soon = reader.shared.latency.hole_wait(&reader.options) / 2;
    let clock = reader.host().clock.clone();
    let reading = tokio::spawn(async move { reader.read(Position(0)).await });
    clock.sleep(soon).await;
    gate.open();

    assert_eq!(reading.await.unwrap().unwrap().payload().unwrap(), "a");
    assert_eq!(writing.await.unwrap().unwrap(), Position(0));
    assert_eq!(cluster.seen("u", "fill"), 0);
}

/// An entry that is written during the wait is returned at once, not at the end of the wait.
#[tokio::test(start_paused = true)]
async fn an_entry_in_flight_is_read_soon_after_it_is_written() {
    let cluster = Cluster::new(1, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let reader = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-00", "write", Fault::Hold(gate.clone())));
    let writing = tokio::spawn(async move { writer.append("a").await });
    gate.arrived().await;
    let wait = reader.shared.latency.hole_wait(&reader.options);
    let clock = reader.host().clock.clone();
    let began = clock.now();
    let reading = tokio::spawn(async move { reader.read(Position(0)).await });
    clock.sleep(wait / 40).await;
    gate.open();

    assert_eq!(reading.await.unwrap().unwrap().payload().unwrap(), "a");
    let took = clock.now().since(began);
    assert!(took < wait * 3 / 4, "{took:?} of {wait:?}");
    assert_eq!(writing.await.unwrap().unwrap(), Position(0));
}

/// H12, C5.
#[tokio::test(start_paused = true)]
async fn reads_at_and_above_the_end_fill_nothing() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();

    for position in [1, 2, 1_000, u64::MAX - 1].map(Position) {
        let entry = log.read(position).await.unwrap();
        assert_eq!(entry.kind, EntryKind::Unwritten);
    }
    assert_eq!(log.read_range(all()).await.unwrap().len(), 1);
    let beyond = Span::new(Position(1), Position(90));
    assert_eq!(log.read_range(beyond).await.unwrap(), []);
    assert_eq!(log.follow(Position(1)).next_ready().await.unwrap(), None);
    assert_eq!(cluster.seen("u", "fill"), 0);
    assert_eq!(log.append("b").await.unwrap(), Position(1));
}

/// 5.1: below the watermark any unit of the chain answers, so reads scale with replicas.
#[tokio::test(start_paused = true)]
async fn reads_below_the_watermark_spread_over_the_chain() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Trusted);
    for _ in 0..10 {
        log.append("a").await.unwrap();
    }
    log.read_range(all()).await.unwrap();
    cluster.forget();
    for _ in 0..30 {
        log.read(Position(3)).await.unwrap();
    }
    let reads = ["u-00", "u-01", "u-02"].map(|unit| cluster.seen(unit, "read"));
    assert_eq!(reads, [10, 10, 10]);
}

/// 5.1, above and below the watermark.
#[tokio::test(start_paused = true)]
async fn a_replica_in_the_same_process_answers_all_reads_until_it_is_slow() {
    let cluster = Cluster::parallel(3);
    let log = cluster.client(Role::Trusted);
    let units = ["u-00", "u-01", "u-02"];
    for (unit, micros) in units.into_iter().zip([50, 0, 50]) {
        cluster.set_round_trip(unit, Duration::from_micros(micros));
    }
    let position = log.append("a").await.unwrap();

    for _ in 0..6 {
        log.read(position).await.unwrap();
    }
    assert_eq!(units.map(|unit| cluster.seen(unit, "read")), [0, 6, 0]);

    let gate = Gate::new();
    cluster.rule(once("u-01", "read", Fault::Hold(gate.clone())));
    let answer_late = async {
        log.host().clock.sleep(log.options.call / 2).await;
        gate.open();
    };
    tokio::join!(log.read(position), answer_late).0.unwrap();

    for _ in 0..2 {
        log.read(position).await.unwrap();
    }
    assert_eq!(units.map(|unit| cluster.seen(unit, "read")), [1, 7, 1]);
}

/// 5.1: a client reads in its own region, unless the replicas there do not answer.
#[tokio::test(start_paused = true)]
async fn reads_go_to_the_nearest_replicas_that_answer() {
    let cluster = Cluster::new(1, 4, 1);
    let log = cluster.client(Role::Trusted);
    for (unit, ms) in [("u-00", 80), ("u-01", 1), ("u-02", 3), ("u-03", 10)] {
        cluster.set_round_trip(unit, Duration::from_millis(ms));
    }
    for _ in 0..10 {
        log.append("a").await.unwrap();
    }
    log.read_range(all()).await.unwrap();
    let reads = async || {
        cluster.forget();
        for _ in 0..30 {
            log.read(Position(3)).await.unwrap();
        }
        ["u-00", "u-01", "u-02", "u-03"].map(|unit| cluster.seen(unit, "read"))
    };
    assert_eq!(reads().await, [0, 15, 15, 0]);

    // The near replicas hang: each costs one read a timeout.
    cluster.rule(|server, request| {
        let is_near = server == "u-01" || server == "u-02";
        (is_near && request.verb() == "read").then_some(Fault::LoseReply)
    });
    assert_eq!(reads().await, [0, 1, 1, 30]);
    cluster.heal();
    log.host().clock.sleep(Duration::from_secs(10)).await;
    assert_eq!(reads().await, [0, 15, 15, 0]);
}

/// H42, C4: above the watermark only the tail is read: the head may hold entries that are not on
/// the whole chain.
#[tokio::test(start_paused = true)]
async fn above_the_watermark_only_the_tail_is_asked() {
    let cluster = Cluster::new(1, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let log = cluster.client(Role::Trusted);
    for _ in 0..4 {
        log.append("a").await.unwrap();
    }
    log.read_range(all()).await.unwrap();
    let gate = Gate::new();
    cluster.rule(once("u-01", "write", Fault::Hold(gate.clone())));
    let writing = tokio::spawn(async move { writer.append("half").await });
    gate.arrived().await;
    let careful = log.with_options(Options {
        resolve_holes: false,
        ..log.options().clone()
    });

    for _ in 0..4 {
        let entry = careful.read(Position(4)).await.unwrap();
        assert_eq!(entry.kind, EntryKind::Unwritten);
        let both = Span::new(Position(3), Position(5));
        let kinds = careful.read_range(both).await.unwrap();
        assert_eq!((kinds.len(), &kinds[1].kind), (2, &EntryKind::Unwritten));
    }
    gate.open();
    writing.await.unwrap().unwrap();
    assert_eq!(
        careful.read(Position(4)).await.unwrap().payload().unwrap(),
        "half"
    );
}

/// If a unit does not know a position below the watermark, the tail answers.
#[tokio::test(start_paused = true)]
async fn what_one_unit_lost_is_read_from_the_tail() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    for _ in 0..4 {
        log.append("a").await.unwrap();
    }
    log.read_range(all()).await.unwrap();
    cluster.damage("u-00", 2);

    for _ in 0..4 {
        assert_eq!(log.read(Position(2)).await.unwrap().payload().unwrap(), "a");
    }
}

/// H32: a read of lost data does not hang. It returns a typed answer with the position.
#[tokio::test(start_paused = true)]
async fn an_entry_that_every_unit_lost_is_reported_as_lost() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    for _ in 0..3 {
        log.append("a").await.unwrap();
    }
    cluster.damage("u-00", 1);
    cluster.damage("u-01", 1);

    assert_eq!(
        log.read(Position(1)).await.unwrap().kind,
        EntryKind::Unknown
    );
    let kinds: Vec<bool> = log
        .read_range(all())
        .await
        .unwrap()
        .iter()
        .map(|entry| entry.kind == EntryKind::Unknown)
        .collect();
    assert_eq!(kinds, [false, true, false]);
}

/// A reader's certificate may not fill holes: the client reports them to the caretaker, and waits.
#[tokio::test(start_paused = true)]
async fn a_reader_reports_holes_and_continues_once_they_are_resolved() {
    let cluster = Cluster::new(1, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let reader = cluster.client(Role::Reader);
    cluster.burn(2, &[]);
    writer.append("a").await.unwrap();
    let reading = tokio::spawn(async move { reader.read_range(all()).await });
    let clock = writer.host().clock.clone();
    while cluster.reports().is_empty() {
        clock.sleep(Duration::from_millis(1)).await;
    }
    let hole = Span::new(Position(0), Position(2));
    assert!(matches!(
        &cluster.reports()[0],
        HealthReport::Holes { spans, end: Position(3) } if spans == &[hole]
    ));
    writer.read_range(all()).await.unwrap();

    assert_eq!(reading.await.unwrap().unwrap().len(), 3);
    assert_eq!(cluster.seen("u-00", "fill"), 1);
}

/// A large batch is read in as many replies as needed, in order and complete.
#[tokio::test(start_paused = true)]
async fn replies_that_are_cut_short_leave_no_gap() {
    let cluster = Cluster::new(2, 2, 3);
    let log = cluster.client_with(
        Role::Trusted,
        Options {
            read_bytes: 100,
            ..Options::default()
        },
    );
    for number in 0..40_u8 {
        log.append(vec![number; 30]).await.unwrap();
    }
    let entries = log.read_range(all()).await.unwrap();
    let expected: Vec<Vec<u8>> = (0..40).map(|number| vec![number; 30]).collect();
    let read: Vec<&[u8]> = entries
        .iter()
        .map(|entry| entry.payload().unwrap().as_ref())
        .collect();
    assert_eq!(read, expected);
    assert!(
        cluster.count(|seen| {
            matches!(
                &seen.request,
                milonga_wire::Request::Unit(UnitRequest::Read { bytes_max: 100, .. })
            )
        }) > 10
    );
}

/// A slow link carries small replies only, and a late one must not be asked for again in the same
/// size.
#[tokio::test(start_paused = true)]
async fn what_came_too_late_is_read_in_smaller_parts() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    for _ in 0..20 {
        log.append(vec![0; 10_000]).await.unwrap();
    }
    cluster.rule(|_, request| {
        let is_large = matches!(
            request,
            milonga_wire::Request::Unit(UnitRequest::Read { bytes_max, .. }) if *bytes_max > 20_000
        );
        is_large.then_some(Fault::LoseReply)
    });
    assert_eq!(log.read_range(all()).await.unwrap().len(), 20);
}

/// A single hole that is never read would hold the watermark back, and send all later reads to the
/// tail.
#[tokio::test(start_paused = true)]
async fn a_hole_that_holds_the_watermark_back_is_resolved_by_readers_above_it() {
    let cluster = Cluster::new(1, 3, 1);
    cluster.rule(once("q", "take tokens", Fault::LoseReply));
    let log = cluster.client(Role::Trusted);
    for number in 0..20_u8 {
        log.append(vec![number]).await.unwrap();
    }
    log.end().await.unwrap();
    for _ in 0..100 {
        log.read(Position(9)).await.unwrap();
        tokio::time::advance(Duration::from_millis(30)).await;
    }
    assert!(cluster.slot("u-02", 0).is_some());
    cluster.forget();
    for _ in 0..30 {
        log.read(Position(9)).await.unwrap();
        tokio::time::advance(Duration::from_millis(30)).await;
    }
    assert!(cluster.seen("u-00", "read") > 0 && cluster.seen("u-01", "read") > 0);
}

/// H40: a tail that a newer layout dropped reports entries acknowledged since as unwritten.
#[tokio::test(start_paused = true)]
async fn a_reader_that_resolves_no_holes_asks_for_the_end_again_before_it_returns_unwritten() {
    let cluster = Cluster::new(1, 1, 1);
    cluster.rule(once("q", "take tokens", Fault::LoseReply));
    let log = cluster.client_with(
        Role::Trusted,
        Options {
            resolve_holes: false,
            ..Options::default()
        },
    );
    log.append("a").await.unwrap();
    log.end().await.unwrap();
    let before = cluster.seen("q", "end");

    let hole = log.read(Position(0)).await.unwrap();
    assert_eq!(hole.kind, EntryKind::Unwritten);
    assert!(cluster.seen("q", "end") > before);
}
