//! Damaged records on a cluster in memory: found by reads, replaced from peers, named if lost.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{HealthReport, Position, Request, UnitRequest, WriteKind};

use super::*;
use crate::EntryKind;
use crate::cluster::options::Options;
use crate::testing::{Cluster, Fault, is_scan};

fn unit(name: &str) -> ServerName {
    name.parse().unwrap()
}

async fn filled(cluster: &Cluster, count: u8) -> Log {
    let log = cluster.client(Role::Control);
    for number in 0..count {
        log.append(vec![number]).await.unwrap();
    }
    log
}

/// 3.6, H38: records of a closed segment that any one unit lost are replaced unchanged from a peer,
/// without a new term.
#[tokio::test(start_paused = true)]
async fn what_a_closed_range_lost_on_one_unit_comes_back_without_a_term() {
    for name in ["u-00", "u-01", "u-02"] {
        let cluster = Cluster::new(1, 3, 1);
        let log = filled(&cluster, 8).await;
        let term = cluster.next_term().await.term;
        let before: Vec<_> = (0..8).map(|at| cluster.slot(name, at)).collect();
        for position in [1, 2, 6] {
            cluster.damage(name, position);
        }

        let repaired = repair(&log, &unit(name)).await.unwrap();
        let expected = RepairResult {
            restored: 3,
            filled: 0,
            lost: vec![],
            term,
        };
        assert_eq!(repaired, expected, "{name}");
        let after: Vec<_> = (0..8).map(|at| cluster.slot(name, at)).collect();
        assert_eq!(after, before, "{name}");
        assert_eq!(cluster.layout().term, term, "{name}");
        let again = repair(&log, &unit(name)).await.unwrap();
        assert_eq!((again.restored, again.lost), (0, vec![]));
    }
}

/// 3.4, H16: an entry of the open segment may still have a writer. A later term comes first; only
/// then is it replaced.
#[tokio::test(start_paused = true)]
async fn damage_in_the_open_segment_is_repaired_in_a_later_term() {
    let cluster = Cluster::new(2, 2, 2);
    let log = filled(&cluster, 8).await;
    let term = cluster.layout().term;
    let before = cluster.slot("u-01", 1);
    cluster.damage("u-01", 1);
    let early = cluster.count(|seen| is_copy(&seen.request));
    let repaired = repair(&log, &unit("u-01")).await.unwrap();

    assert_eq!((repaired.restored, repaired.term), (1, term.next()));
    assert_eq!(early, 0);
    assert_eq!(cluster.slot("u-01", 1), before);
    log.append("more").await.unwrap();
    assert_eq!(cluster.layout().term, term.next(), "one term for all of it");
}

fn is_copy(request: &Request) -> bool {
    matches!(
        request,
        Request::Unit(UnitRequest::Write {
            kind: WriteKind::Copy,
            ..
        })
    )
}

/// H32: records that are damaged on every unit are named with their range at once; the others are
/// repaired all the same.
#[tokio::test(start_paused = true)]
async fn what_every_unit_lost_is_named_and_the_rest_is_repaired() {
    let cluster = Cluster::new(1, 2, 1);
    let log = filled(&cluster, 9).await;
    cluster.next_term().await;
    for position in [2, 3, 5] {
        cluster.damage("u-00", position);
    }
    for position in [2, 3, 7] {
        cluster.damage("u-01", position);
    }
    let lost = vec![Span::new(Position(2), Position(4))];
    cluster.forget();
    let repaired = repair(&log, &unit("u-00")).await.unwrap();
    assert_eq!((repaired.restored, repaired.lost), (1, lost.clone()));
    let repaired = repair(&log, &unit("u-01")).await.unwrap();
    assert_eq!((repaired.restored, repaired.lost), (1, lost));
    assert!(cluster.seen("u-", "read") < 20, "no retry loop");
    assert!(cluster.slot("u-00", 2).is_none(), "nothing takes its place");
    assert!(cluster.slot("u-00", 5).is_some() && cluster.slot("u-01", 7).is_some());
}

/// Regression: they were counted as restored.
#[tokio::test(start_paused = true)]
async fn positions_that_no_unit_holds_are_counted_as_filled() {
    let cluster = Cluster::new(1, 2, 1);
    let log = filled(&cluster, 6).await;
    for name in ["u-00", "u-01"] {
        cluster.restart_unit(name);
    }
    cluster.next_term().await;
    for (name, position) in [("u-00", 1), ("u-01", 1), ("u-00", 2), ("u-00", 3)] {
        cluster.put(name, position, None);
    }

    let repaired = repair(&log, &unit("u-00")).await.unwrap();

    assert_eq!((repaired.restored, repaired.filled), (2, 1));
}

/// Regression: a repair ended after one answer's worth of spans, and reported success.
#[tokio::test(start_paused = true)]
async fn a_repair_covers_more_spans_than_one_answer_holds() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    let count = SPANS_MAX as u64 + 2;
    let records = vec![bytes::Bytes::from("x"); 2 * count as usize];
    log.append_batch(&records, &[]).await.unwrap();
    cluster.next_term().await;
    (0..count).for_each(|number| cluster.damage("u-00", 2 * number));

    let repaired = repair(&log, &unit("u-00")).await.unwrap();

    assert_eq!(repaired.restored, count);
}

/// Regression: all records of a range were read before the first was written, however large.
#[tokio::test(start_paused = true)]
async fn large_records_are_recovered_in_several_steps() {
    let cluster = Cluster::new(1, 2, 64);
    let log = cluster.client(Role::Control);
    for number in 0..40 {
        log.append(vec![number; 1 << 20]).await.unwrap();
    }
    cluster.next_term().await;
    log.newest_layout().await.unwrap();
    (0..40).for_each(|position| cluster.damage("u-00", position));
    let seen = AtomicUsize::new(0);
    // The source stops answering once the first copy is written.
    cluster.rule(move |_, request| {
        let before = seen.fetch_add(is_copy(request).into(), Ordering::Relaxed);
        (before > 0 && request.verb() == "read").then_some(Fault::Down)
    });
    let all = Span::new(Position::FIRST, Position(40));

    assert!(!log.recover_span(all).await);
    assert!(cluster.slot("u-00", 0).is_some() && cluster.slot("u-00", 39).is_none());
    cluster.heal();
    assert!(log.recover_span(all).await);
    assert!((0..40).all(|at| cluster.slot("u-00", at) == cluster.slot("u-01", at)));
}

/// H16: a silent unit that is listed for the range may hold what the others lost.
#[tokio::test(start_paused = true)]
async fn nothing_is_decided_while_a_unit_of_the_chain_is_silent() {
    let cluster = Cluster::new(1, 3, 1);
    let log = filled(&cluster, 4).await;
    cluster.next_term().await;
    for name in ["u-00", "u-01"] {
        cluster.put(name, 1, None);
        cluster.restart_unit(name);
    }
    cluster.rule(|server, request| (server == "u-02" && is_scan(request)).then_some(Fault::Down));
    cluster.next_term().await;
    let refused = repair(&log, &unit("u-00")).await;
    assert!(matches!(refused, Err(RepairError::Unit(_))), "{refused:?}");
    assert!(cluster.slot("u-00", 1).is_none(), "no junk took its place");
    cluster.heal();
    let repaired = repair(&log, &unit("u-00")).await.unwrap();
    assert_eq!((repaired.restored, repaired.lost), (1, vec![]));
    assert_eq!(cluster.slot("u-00", 1), cluster.slot("u-02", 1));
}

/// A reader that meets damage gets the record elsewhere, and reports the damage, even if the unit
/// is not the tail.
#[tokio::test(start_paused = true)]
async fn a_reader_that_meets_damage_gets_its_answer_and_reports_it() {
    let cluster = Cluster::new(1, 2, 1);
    filled(&cluster, 6).await;
    let reader = cluster.client_with(
        Role::Reader,
        Options {
            deadline: Duration::from_secs(2),
            ..Options::default()
        },
    );
    let clock = reader.host().clock.clone();
    // Both units answer once the watermark is known.
    for _ in 0..4 {
        reader.read(Position(5)).await.unwrap();
        clock.sleep(Duration::from_millis(50)).await;
    }
    cluster.damage("u-00", 3);
    for _ in 0..4 {
        let entry = reader.read(Position(3)).await.unwrap();
        assert!(matches!(entry.kind, EntryKind::Data { .. }), "{entry:?}");
    }
    clock.sleep(Duration::from_secs(1)).await;
    let span = Span::one(Position(3));
    let report = HealthReport::Damaged {
        server: unit("u-00"),
        spans: vec![span],
    };
    assert_eq!(cluster.reports(), [report], "once");

    // A control client that meets it repairs it.
    let control = cluster.client(Role::Control);
    for _ in 0..6 {
        control.read(Position(3)).await.unwrap();
        clock.sleep(Duration::from_millis(500)).await;
    }
    assert!(cluster.slot("u-00", 3).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_repair_is_refused_for_a_wrong_role_or_an_unlisted_unit() {
    let cluster = Cluster::new(1, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let refused = repair(&writer, &unit("u-00")).await;
    assert!(matches!(
        refused,
        Err(RepairError::WrongRole(Role::Trusted))
    ));
    let control = cluster.client(Role::Control);
    let unknown = repair(&control, &unit("u-77")).await;
    assert!(matches!(unknown, Err(RepairError::NotListed(_))));
}
