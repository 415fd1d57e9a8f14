//! Copies of closed segments: the units that get them, and when they count.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_wire::{Backpointers, Position, Request, Role, StreamId, UnitRequest};

use crate::control::change::drive::change;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::{MissingCopy, gaps, heal};
use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::apply_request;
use crate::control::request::tests::done;
use crate::control::tests::{dead, fill_up, numbers, open, records, with_spare};
use crate::control::*;
use crate::log::Log;
use crate::testing::{Cluster, Fault, Gate, once, rebuild};

/// The units that are listed for a chain of the first segment.
fn of_closed(cluster: &Cluster, chain: usize) -> Vec<String> {
    let layout = cluster.layout();
    let units = layout.units_of(&layout.segments[0].chains[chain]);
    units.map(|unit| unit.name.to_string()).collect()
}

/// The chain has its full length again at once. Closed segments are copied while appends go on, and
/// then listed.
#[tokio::test(start_paused = true)]
async fn a_spare_takes_a_dead_units_place_and_is_copied_to() {
    let cluster = Cluster::new(1, 3, 1);
    let (log, spare) = with_spare(&cluster).await;
    fill_up(&log, 0, 30).await;
    cluster.burn(3, &[]);
    dead(&cluster, "u-01");
    fill_up(&log, 30, 40).await;
    assert_eq!(open(&cluster), ["u-00", "u-02", "s-0"]);
    assert!(cluster.slot("s-0", 5).is_none());

    heal(&log, "a test").await.unwrap();
    fill_up(&log, 40, 50).await;
    let layout = cluster.layout();
    assert_eq!(gaps(&layout), []);
    let first = &layout.segments[0].chains[0];
    assert!(first.units.contains(&spare.identity) && first.units.len() == 3);
    for position in 0..30 {
        assert_eq!(
            cluster.slot("s-0", position),
            cluster.slot("u-00", position)
        );
    }
    assert_eq!(records(&log).await, numbers(50));
    assert_eq!(heal(&log, "again").await.unwrap(), None);

    // It can serve the log alone.
    done(&log, ChangeRequest::MinReplicas(1)).await;
    dead(&cluster, "u-00");
    fill_up(&log, 50, 55).await;
    dead(&cluster, "u-02");
    fill_up(&log, 55, 60).await;
    assert_eq!(records(&log).await, numbers(60));
}

/// An interrupted copy continues where it ended: nothing is read twice.
#[tokio::test(start_paused = true)]
async fn a_copy_that_was_cut_off_goes_on_where_it_ended() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    let many: Vec<Bytes> = (0..3_000_u32)
        .map(|n| Bytes::from(n.to_le_bytes().repeat(500)))
        .collect();
    log.append_batch(&many, &[]).await.unwrap();
    let (_, spare) = with_spare(&cluster).await;
    dead(&cluster, "u-01");
    fill_up(&log, 0, 1).await;
    assert_eq!(open(&cluster), ["u-00", "s-0"]);

    let copied_from = |request: &Request| match request {
        Request::Unit(UnitRequest::Write {
            kind: milonga_wire::WriteKind::Copy,
            slices,
        }) => Some(slices[0].first),
        _ => None,
    };
    let mut copies = 0;
    cluster.rule(move |server, request| {
        copies += u32::from(server == "s-0" && copied_from(request).is_some());
        (copies == 2).then_some(Fault::Down)
    });
    heal(&log, "a test").await.unwrap_err();
    cluster.heal();
    dead(&cluster, "u-01");
    cluster.forget();
    heal(&log, "a test").await.unwrap().unwrap();
    let from = |first: bool| {
        cluster.count(|seen| copied_from(&seen.request).is_some_and(|at| (at.0 == 0) == first))
    };
    assert_eq!(from(true), 0);
    assert!(from(false) > 0);
    let first = cluster.layout().segments[0].chains[0].clone();
    assert!(first.units.contains(&spare.identity));
}

/// The failure of a unit of closed segments only blocks no client, so it starts no term; but its
/// data has one copy less.
#[tokio::test(start_paused = true)]
async fn a_dead_unit_of_closed_ranges_is_replaced_there_too() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 10).await;
    let moved = LayoutEdit {
        join: vec![(0, cluster.add_unit("n-0"))],
        without: BTreeSet::from([1]),
        ..LayoutEdit::default()
    };
    change(&log, &moved, "a test").await.unwrap();
    let listed = || of_closed(&cluster, 1);
    assert_eq!(listed(), ["u-10", "u-11"]);
    assert!(heal(&log, "a test").await.unwrap().is_none());

    dead(&cluster, "u-10");
    let term = cluster.layout().term;
    heal(&log, "a test").await.unwrap();
    assert_eq!(listed(), ["u-11", "n-0"]);
    assert_eq!(cluster.layout().term, term.next());
    assert!(heal(&log, "a test").await.unwrap().is_none());

    // No other unit is left to copy to. The failed one is removed all the same, or each reader
    // would look for it.
    dead(&cluster, "u-11");
    heal(&log, "a test").await.unwrap();
    assert_eq!(listed(), ["n-0"]);
    assert!(heal(&log, "a test").await.unwrap().is_none());
    assert_eq!(records(&log).await, numbers(10));
}

/// If every unit that serves holds another chain of the closed segment, only a spare can take one
/// more copy.
#[tokio::test(start_paused = true)]
async fn a_spare_replaces_a_dead_unit_of_closed_ranges_if_no_other_unit_can() {
    let cluster = Cluster::new(2, 2, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 10).await;
    let fewer = LayoutEdit {
        without: BTreeSet::from([1]),
        ..LayoutEdit::default()
    };
    change(&log, &fewer, "a test").await.unwrap();

    dead(&cluster, "u-10");
    heal(&log, "a test").await.unwrap();

    assert_eq!(of_closed(&cluster, 1), ["u-11", "s-0"]);
    assert_eq!(cluster.layout().spares, []);
    dead(&cluster, "u-11");
    assert_eq!(records(&log).await, numbers(10));
}

/// A log of ten records, the second in `stream` and on the chain that is removed after them.
async fn with_removed_chain(stream: StreamId) -> (Cluster, Log) {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 1).await;
    log.append_to(vec![1], &[stream]).await.unwrap();
    fill_up(&log, 2, 10).await;
    let remove = ChangeRequest::RemoveChains { chains: vec![1] };
    apply_request(&log, &remove, "a test").await.unwrap();
    (cluster, log)
}

/// P10. Regression: without a spare, the units of a removed chain could never leave.
#[tokio::test(start_paused = true)]
async fn the_units_of_a_removed_chain_leave_once_it_is_trimmed() {
    let old = StreamId::of_name("old");
    let (cluster, log) = with_removed_chain(old).await;
    log.trim(Position(9)).await.unwrap();
    assert_eq!(heal(&log, "a test").await.unwrap(), None);

    log.trim(Position(10)).await.unwrap();
    heal(&log, "a test").await.unwrap().unwrap();

    assert_eq!(
        request::lookup::names(&cluster.layout().units),
        ["u-00", "u-01"]
    );
    assert_eq!(heal(&log, "again").await.unwrap(), None);
    dead(&cluster, "u-10");
    dead(&cluster, "u-11");
    let unit = "u-10".to_owned();
    let remove = ChangeRequest::Drain { unit };
    apply_request(&log, &remove, "a test").await.unwrap();
    assert_eq!(request::lookup::names(&cluster.layout().removed), ["u-11"]);
    let end = log.end_of(&[old]).await.unwrap();
    let last = &end.streams[0].backpointers;
    assert_eq!(*last, Backpointers::Known(vec![Position(1)]), "H39");
    let read = log.read(Position(1)).await.unwrap();
    assert_eq!(read.kind, crate::EntryKind::Trimmed);
}

/// Without a caretaker, `remove unit` drops the trimmed segments itself.
#[tokio::test(start_paused = true)]
async fn a_unit_of_trimmed_segments_is_removed_without_a_spare() {
    let (cluster, log) = with_removed_chain(StreamId::of_name("old")).await;
    log.trim(Position(10)).await.unwrap();

    let unit = "u-10".to_owned();
    let remove = ChangeRequest::Drain { unit };
    apply_request(&log, &remove, "a test").await.unwrap();

    assert_eq!(
        request::lookup::names(&cluster.layout().units),
        ["u-00", "u-01"]
    );
    assert_eq!(request::lookup::names(&cluster.layout().removed), ["u-11"]);
}

/// A caretaker may begin a term at any time, for example to drop trimmed segments.
#[tokio::test(start_paused = true)]
async fn a_term_during_a_copy_fails_no_command() {
    let unit = "u-01".to_owned();
    for request in [ChangeRequest::Drain { unit }, ChangeRequest::Heal] {
        let cluster = Cluster::new(1, 2, 1);
        let (log, _) = with_spare(&cluster).await;
        fill_up(&log, 0, 10).await;
        if request == ChangeRequest::Heal {
            dead(&cluster, "u-01");
            reconfigure(&log, "a test", None).await.unwrap();
        }
        let gate = Gate::new();
        cluster.rule(once("s-0", "copy", Fault::Hold(gate.clone())));

        let (made, ()) = tokio::join!(apply_request(&log, &request, "a test"), async {
            gate.arrived().await;
            cluster.next_term().await;
            gate.open();
        });

        made.unwrap();
        assert_eq!(of_closed(&cluster, 0), ["u-00", "s-0"]);
    }
}

/// P10: a silent unit may be the only one that knows a stream.
#[tokio::test(start_paused = true)]
async fn trimmed_segments_stay_while_their_units_are_down() {
    let (cluster, log) = with_removed_chain(StreamId::of_name("old")).await;
    log.trim(Position(10)).await.unwrap();
    dead(&cluster, "u-10");
    dead(&cluster, "u-11");

    assert_eq!(heal(&log, "a test").await.unwrap(), None);

    assert_eq!(of_closed(&cluster, 1), ["u-10", "u-11"]);
}

/// P8: a spare that holds anything can no longer join the open segment, which needs it.
#[tokio::test(start_paused = true)]
async fn a_spare_waits_for_an_open_chain_that_is_short() {
    let cluster = Cluster::new(2, 2, 1);
    let (log, spare) = with_spare(&cluster).await;
    fill_up(&log, 0, 10).await;
    let fewer = LayoutEdit {
        without: BTreeSet::from([1]),
        ..LayoutEdit::default()
    };
    change(&log, &fewer, "a test").await.unwrap();
    dead(&cluster, "s-0");
    dead(&cluster, "u-01");
    reconfigure(&log, "a test", None).await.unwrap();

    let layout = cluster.layout();
    assert_eq!(open(&cluster), ["u-00"]);
    assert_eq!(layout.spares[0].identity, spare.identity);
    let leaving = layout.segments[0].chains[1].units[0];
    let gaps = copy::heal::gaps_without(&layout, &BTreeSet::from([leaving]));
    let to_spare = |gap: &MissingCopy| gap.unit.identity == spare.identity;
    assert!(!gaps.iter().any(to_spare), "{gaps:?}");
}

/// A closed segment with an unwritten position, of `u-00` and of `s-0`, which has copied the first
/// ten records.
async fn closed_with_an_unwritten_position() -> (Cluster, Log) {
    let cluster = Cluster::new(1, 2, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 10).await;
    dead(&cluster, "u-01");
    fill_up(&log, 10, 12).await;
    heal(&log, "a test").await.unwrap();
    cluster.burn(1, &[]);
    rebuild(&log, "a test").await.unwrap();
    assert_eq!(of_closed(&cluster, 0), ["u-00", "s-0"]);
    assert_eq!(cluster.layout().segments.len(), 2);
    (cluster, log)
}

/// P3; found by simulation: the position could be neither written nor filled while a dead unit
/// stayed listed for it.
#[tokio::test(start_paused = true)]
async fn a_copy_with_an_unwritten_position_lets_a_dead_unit_leave() {
    let (cluster, log) = closed_with_an_unwritten_position().await;
    dead(&cluster, "u-00");
    fill_up(&log, 12, 14).await;

    assert_eq!(of_closed(&cluster, 0), ["s-0"]);
    assert_eq!(records(&log).await, numbers(14));
}

/// P3: the dead unit may come back, with the only good copy.
#[tokio::test(start_paused = true)]
async fn a_damaged_copy_does_not_let_a_dead_unit_leave() {
    let (cluster, log) = closed_with_an_unwritten_position().await;
    cluster.damage("s-0", 11);
    dead(&cluster, "u-00");
    fill_up(&log, 12, 14).await;

    assert_eq!(of_closed(&cluster, 0), ["u-00", "s-0"]);
    cluster.heal();
    rebuild(&log, "it answers again").await.unwrap();
    assert_eq!(records(&log).await, numbers(14));
}

/// P6, H15: a request to list a unit may be wrong or outdated; the sealed unit itself is asked
/// whether it lacks anything.
#[tokio::test(start_paused = true)]
async fn a_unit_that_lacks_something_is_not_listed_even_on_request() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, spare) = with_spare(&cluster).await;
    fill_up(&log, 0, 5).await;
    dead(&cluster, "u-01");
    fill_up(&log, 5, 8).await;
    let gap = gaps(&cluster.layout()).remove(0);
    assert_eq!(gap.unit.identity, spare.identity);

    let listed = LayoutEdit {
        list: vec![(gap.segment, gap.chain, spare.identity)],
        ..LayoutEdit::default()
    };
    change(&log, &listed, "a test").await.unwrap();
    assert_eq!(gaps(&cluster.layout()).len(), 1);
    heal(&log, "a test").await.unwrap();
    assert_eq!(gaps(&cluster.layout()), []);
}

/// H39: a stream's trimmed entries still count when no unit that held them is left; otherwise
/// its next record would pass for its first.
#[tokio::test(start_paused = true)]
async fn a_unit_that_gets_a_copy_learns_of_the_streams_that_were_trimmed() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    let old = StreamId::of_name("old");
    log.append_to(vec![0], &[old]).await.unwrap();
    fill_up(&log, 1, 9).await;
    log.trim(Position(5)).await.unwrap();

    for (number, leaves) in ["u-00", "u-01"].into_iter().enumerate() {
        let comes = cluster.add_unit(&format!("n-{number}"));
        let joins = LayoutEdit {
            spares: vec![comes],
            ..LayoutEdit::default()
        };
        change(&log, &joins, "a test").await.unwrap();
        dead(&cluster, leaves);
        reconfigure(&log, "a test", None).await.unwrap();
        heal(&log, "a test").await.unwrap();
    }

    assert_eq!(open(&cluster), ["n-0", "n-1"]);
    let end = log.end_of(&[old]).await.unwrap();
    assert_eq!(
        end.streams[0].backpointers,
        Backpointers::Known(vec![Position(0)])
    );
}

/// H39: entries that are trimmed during a copy are not copied, but their streams stay known.
#[tokio::test(start_paused = true)]
async fn a_trim_during_a_copy_costs_no_knowledge_of_streams() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    let many: Vec<Bytes> = (0..3_000_u32)
        .map(|n| Bytes::from(n.to_le_bytes().repeat(500)))
        .collect();
    log.append_batch(&many, &[]).await.unwrap();
    let old = StreamId::of_name("old");
    log.append_to(vec![0], &[old]).await.unwrap();
    with_spare(&cluster).await;
    dead(&cluster, "u-01");
    fill_up(&log, 1, 3).await;
    assert_eq!(open(&cluster), ["u-00", "s-0"]);

    let gate = Gate::new();
    cluster.rule(once("u-00", "read", Fault::Hold(gate.clone())));
    let healer = log.clone();
    let healing = tokio::spawn(async move { heal(&healer, "a test").await });
    gate.arrived().await;
    log.trim(Position(3_001)).await.unwrap();
    gate.open();
    healing.await.unwrap().unwrap();

    dead(&cluster, "u-00");
    reconfigure(&log, "a test", None).await.unwrap();
    assert_eq!(open(&cluster), ["s-0"]);
    let end = log.end_of(&[old]).await.unwrap();
    assert_eq!(
        end.streams[0].backpointers,
        Backpointers::Known(vec![Position(3_000)])
    );
}

/// Found on real processes: two units were listed for closed segments only, a chain was short, and
/// no unit could join it. One of them can, as a new unit, once others hold its data.
#[tokio::test(start_paused = true)]
async fn a_unit_that_only_keeps_closed_positions_comes_into_a_short_chain() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 10).await;
    let joins = LayoutEdit {
        join: vec![(0, cluster.add_unit("n-0"))],
        ..LayoutEdit::default()
    };
    change(&log, &joins, "a test").await.unwrap();
    dead(&cluster, "u-00");
    dead(&cluster, "u-01");
    fill_up(&log, 10, 12).await;
    assert_eq!(open(&cluster), ["n-0"]);
    cluster.heal();
    rebuild(&log, "they answer again").await.unwrap();
    restore_replication(&log).await;

    let layout = cluster.layout();
    assert_eq!(layout.open_segment().chains[0].units.len(), 2, "{layout:?}");
    assert!(layout.chains().all(|(chain, _)| chain.units.len() == 2));
    assert_eq!(records(&log).await, numbers(12));
}

/// An open chain that lacks a unit, beside `u-00` and `n-0`, which hold the last copies of a closed
/// range each.
async fn short_beside_closed_ranges() -> (Cluster, Log, u8) {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 10).await;
    let mut written = 10;
    for (fails, comes) in [("u-01", "n-0"), ("u-00", "n-1"), ("n-0", "n-2")] {
        let joins = LayoutEdit {
            spares: vec![cluster.add_unit(comes)],
            ..LayoutEdit::default()
        };
        change(&log, &joins, "a test").await.unwrap();
        dead(&cluster, fails);
        fill_up(&log, written, written + 3).await;
        written += 3;
    }
    assert_eq!(open(&cluster), ["n-1", "n-2"]);
    dead(&cluster, "n-2");
    fill_up(&log, written, written + 3).await;
    // The first one never comes back.
    cluster.heal();
    dead(&cluster, "u-01");
    dead(&cluster, "n-2");
    rebuild(&log, "some answer again").await.unwrap();
    (cluster, log, written + 3)
}

/// Found on real processes: two units held the third copy of one closed range each, and the open
/// chain stayed short beside them.
#[tokio::test(start_paused = true)]
async fn units_of_closed_ranges_take_over_from_each_other_until_one_is_free() {
    let (cluster, log, written) = short_beside_closed_ranges().await;
    restore_replication(&log).await;

    let layout = cluster.layout();
    assert_eq!(layout.open_segment().chains[0].units.len(), 2, "{layout:?}");
    assert!(layout.chains().all(|(chain, _)| chain.units.len() == 2));
    assert_eq!(records(&log).await, numbers(written));
}

/// H7: a unit may have served a closed range before, and hold what was decided otherwise since.
#[tokio::test(start_paused = true)]
async fn a_unit_with_other_entries_in_a_closed_range_is_not_listed_for_it() {
    let (cluster, log, written) = short_beside_closed_ranges().await;
    cluster.put("n-0", 2, cluster.slot("u-00", 3));
    restore_replication(&log).await;

    let listed = of_closed(&cluster, 0);
    assert!(!listed.contains(&"n-0".to_owned()), "{listed:?}");
    assert_eq!(records(&log).await, numbers(written));
}

/// Found on real processes: a spare whose disk was replaced by an empty one stayed listed and
/// unusable.
#[tokio::test(start_paused = true)]
async fn a_spare_on_an_empty_directory_is_listed_again() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, spare) = with_spare(&cluster).await;
    cluster.change_identity("s-0");
    restore_replication(&log).await;
    let spares = cluster.layout().spares;
    assert_eq!(spares.len(), 1);
    assert_ne!(spares[0].identity, spare.identity);
}

/// Found by review: the only unit with a closed range was removed before its copy was listed, and
/// each attempt was a term that failed. Only afterwards does it return to the open chain.
#[tokio::test(start_paused = true)]
async fn the_only_holder_of_a_closed_range_stays_until_it_is_copied() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 10).await;
    cluster.rule(|_, request| {
        let is_copy = matches!(
            request,
            Request::Unit(UnitRequest::Write {
                kind: milonga_wire::WriteKind::Copy,
                ..
            })
        );
        is_copy.then_some(Fault::Down)
    });
    dead(&cluster, "u-01");
    fill_up(&log, 10, 12).await;
    dead(&cluster, "u-00");
    fill_up(&log, 12, 14).await;
    assert_eq!(open(&cluster), ["s-0"]);
    cluster.heal();
    dead(&cluster, "u-01");
    rebuild(&log, "it answers again").await.unwrap();
    let term = cluster.layout().term;
    restore_replication(&log).await;

    let layout = cluster.layout();
    assert_eq!(of_closed(&cluster, 0), ["s-0", "u-00"]);
    assert_eq!(open(&cluster), ["s-0", "u-00"]);
    assert!(layout.term.0 < term.0 + 8, "{}", layout.term);
    assert_eq!(records(&log).await, numbers(14));
}

/// 3.8. Regression: the copy went on until the unit refused deletions, too.
#[tokio::test(start_paused = true)]
async fn a_heal_leaves_the_reserve_of_its_target_alone() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 10).await;
    dead(&cluster, "u-01");
    fill_up(&log, 10, 11).await;
    cluster.in_reserve("s-0");

    let error = heal(&log, "a test").await.unwrap_err().to_string();

    assert!(error.contains("s-0") && error.contains("full"), "{error}");
    assert!(cluster.slot("s-0", 5).is_none());
    cluster.refuse_bulk("s-0");
    heal(&log, "a test").await.unwrap();
    assert!(cluster.slot("s-0", 5).is_some());
}

/// 3.8: without appends nothing can be deleted, so the room would never come.
#[tokio::test(start_paused = true)]
async fn a_heal_may_use_the_reserve_while_appends_have_stopped() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 10).await;
    dead(&cluster, "u-01");
    fill_up(&log, 10, 11).await;
    let too_short = LayoutEdit {
        replicas: Some(3),
        min_replicas: Some(3),
        trusts_once: true,
        ..LayoutEdit::default()
    };
    change(&log, &too_short, "a test").await.unwrap();
    cluster.in_reserve("s-0");

    heal(&log, "a test").await.unwrap();

    assert_eq!(of_closed(&cluster, 0), ["u-00", "s-0"]);
}

/// 3.8, P12: a move adds no replica, so it does not get the space of essential records either.
#[tokio::test(start_paused = true)]
async fn a_move_takes_only_the_space_of_bulk_records() {
    let (cluster, log) = with_removed_chain(StreamId::of_name("a")).await;
    let drain = ChangeRequest::Drain {
        unit: "u-10".to_owned(),
    };
    cluster.refuse_bulk("u-01");

    let error = apply_request(&log, &drain, "a test")
        .await
        .unwrap_err()
        .to_string();

    assert!(error.contains("u-01") && error.contains("full"), "{error}");
    assert!(cluster.slot("u-01", 1).is_none());
    // The other unit has its records by now, and needs no more room.
    cluster.in_reserve("u-00");
    cluster.full("u-01", false);
    done(&log, drain).await;
    assert_eq!(records(&log).await, numbers(10));
}
