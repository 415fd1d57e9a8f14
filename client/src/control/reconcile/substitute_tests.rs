//! A chain that has stopped takes a removed unit back in the term that drops the failed one (6.3a).

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_wire::{LayoutRequest, Request, RestartTrust, Role, Span, UnitRequest};

use crate::control::ChangeRequest;
use crate::control::caretaking::heal;
use crate::control::change::catch_up::CATCH_UP_STEPS_MAX;
use crate::control::copy::returns::return_removed_now;
use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::restore;
use crate::control::request::tests::done;
use crate::control::tests::{dead, fill_up, numbers, open, records};
use crate::testing::{Cluster, Fault, Gate, Slot, once};
use crate::verify::{VerifyOptions, verify};
use crate::{Log, Options};

/// A control client that returns no unit unless appends need it.
fn client(cluster: &Cluster) -> Log {
    cluster.client_with(Role::Admin, Options::default().with_maintain(false))
}

/// Ends all faults, lets `units` fail, and makes the term without them.
async fn fail(cluster: &Cluster, log: &Log, units: &[&'static str]) {
    cluster.heal();
    units.iter().for_each(|unit| dead(cluster, unit));
    reconfigure(log, "a test", None).await.unwrap();
}

/// Appends two records, has `u-02` removed, and appends two more. Then it answers again.
async fn without_third(cluster: &Cluster) -> Log {
    let log = client(cluster);
    done(&log, ChangeRequest::TrustRestarted(RestartTrust::Always)).await;
    fill_up(&log, 0, 2).await;
    fail(cluster, &log, &["u-02"]).await;
    fill_up(&log, 2, 4).await;
    cluster.heal();
    log
}

/// A writer dies while its write to `unit` is on its way.
async fn write_without(cluster: &Cluster, unit: &'static str) {
    let gate = Gate::new();
    cluster.rule(once(unit, "write", Fault::Hold(gate.clone())));
    let writer = cluster.client(Role::Trusted);
    let half = tokio::spawn(async move { writer.append(vec![99]).await });
    gate.arrived().await;
    // A round trip, in which its other writes arrive.
    cluster.client(Role::Reader).end().await.unwrap();
    half.abort();
}

fn copies(cluster: &Cluster) -> Vec<usize> {
    let layout = cluster.layout();
    layout
        .chains()
        .map(|(chain, _)| chain.units.len())
        .collect()
}

async fn agrees(log: &Log) {
    restore(log).await.unwrap();
    let verified = verify(log, &VerifyOptions::default(), &|_, _| {}).await;
    assert_eq!(verified.unwrap().violations, []);
}

/// H66. Regression: the second fault left one copy, and the third stopped the cluster.
#[tokio::test(start_paused = true)]
async fn any_two_of_three_units_go_on_with_all_records_in_one_term() {
    for cluster in [Cluster::new(1, 3, 1), Cluster::parallel(3)] {
        let log = without_third(&cluster).await;

        for (round, unit) in (0..).zip(["u-01", "u-00", "u-02", "u-01"]) {
            let term = cluster.layout().term;
            fail(&cluster, &log, &[unit]).await;

            assert_eq!(cluster.layout().term, term.next());
            assert_eq!(copies(&cluster), [2, 2], "without {unit}");
            fill_up(&log, 4 + round, 5 + round).await;
        }

        assert_eq!(records(&client(&cluster)).await, numbers(8));
    }
}

/// CATCH-1: the record lies above a hole, so only the copy after the seals brings it.
#[tokio::test(start_paused = true)]
async fn a_substitute_has_the_records_above_a_hole_before_its_source_fails() {
    for cluster in [Cluster::new(1, 3, 1), Cluster::parallel(3)] {
        let log = without_third(&cluster).await;
        cluster.burn(1, &[]);
        fill_up(&log, 4, 5).await;
        let is_recovery =
            |request: &Request| matches!(request, Request::Unit(UnitRequest::Fill(_)));
        dead(&cluster, "u-01");
        cluster.rule(move |_, request| is_recovery(request).then_some(Fault::Down));

        reconfigure(&log, "a test", None).await.unwrap();

        assert!(matches!(cluster.slot("u-02", 5), Some(Slot::Data(..))));
        fail(&cluster, &log, &["u-00"]).await;
        assert_eq!(records(&client(&cluster)).await, numbers(5));
    }
}

#[tokio::test(start_paused = true)]
async fn all_stopped_chains_get_their_units_in_one_term_and_no_other_does() {
    let cluster = Cluster::new(3, 3, 1);
    let log = client(&cluster);
    fill_up(&log, 0, 6).await;
    fail(&cluster, &log, &["u-02", "u-12", "u-22"]).await;
    let term = cluster.layout().term;

    fail(&cluster, &log, &["u-01", "u-11"]).await;

    assert_eq!(cluster.layout().term, term.next());
    let layout = cluster.layout();
    let removed: Vec<_> = layout
        .removed
        .iter()
        .map(|unit| unit.name.as_str())
        .collect();
    assert_eq!(
        BTreeSet::from_iter(removed),
        ["u-01", "u-11", "u-22"].into()
    );
    assert_eq!(layout.replica_shortfall(), 0);
}

/// Regression: it was emptied once its removal lay 32 terms back.
#[tokio::test(start_paused = true)]
async fn a_unit_keeps_its_records_however_many_terms_it_has_missed() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_third(&cluster).await;
    for _ in 0..70 {
        cluster.next_term().await;
    }

    assert!(return_removed_now(&log).await);

    assert_eq!(cluster.seen("u-02", "reset"), 0);
    assert_eq!(copies(&cluster), [3, 3]);
}

/// Has a proposer die when it sends a request that `is_last`, in the term that drops `failed`.
async fn die_at(cluster: &Cluster, failed: &'static str, is_last: fn(&str, &Request) -> bool) {
    dead(cluster, failed);
    let gate = Gate::new();
    let held = gate.clone();
    cluster.rule(move |to, request| is_last(to, request).then(|| Fault::Hold(held.clone())));
    let proposer = client(cluster);
    tokio::select! {
        biased;
        () = gate.arrived() => {}
        _ = reconfigure(&proposer, "a test", None) => panic!("the proposer must die before"),
    }
    cluster.heal();
}

fn is_proposal(_: &str, request: &Request) -> bool {
    matches!(request, Request::Layout(LayoutRequest::Propose { .. }))
}

/// The source is sealed, and perhaps the substitute, so neither answers in the decided term.
#[tokio::test(start_paused = true)]
async fn another_client_finishes_a_substitution_whose_proposer_has_died() {
    let is_copy = |to: &str, request: &Request| to == "u-02" && request.verb() == "write";
    let is_last_copy = |to: &str, request: &Request| {
        let is_last = |span: Span| span.end.0 == 6;
        matches!(request, Request::Unit(UnitRequest::Write { slices, .. })
            if to == "u-02" && slices.iter().any(|slice| is_last(slice.span())))
    };
    for is_last in [is_copy, is_last_copy, is_proposal] {
        let cluster = Cluster::parallel(3);
        let log = without_third(&cluster).await;
        cluster.burn(1, &[]);
        fill_up(&log, 4, 5).await;
        die_at(&cluster, "u-01", is_last).await;

        fail(&cluster, &log, &["u-01"]).await;

        assert_eq!(copies(&cluster), [2, 2]);
        assert_eq!(records(&log).await, numbers(5));
    }
}

/// REWIND-2: its source alone had the record, and the next term has issued that position again.
#[tokio::test(start_paused = true)]
async fn a_learner_drops_a_copy_that_the_next_term_has_dropped() {
    let cluster = Cluster::parallel(3);
    let log = without_third(&cluster).await;
    write_without(&cluster, "u-01").await;
    die_at(&cluster, "u-01", is_proposal).await;
    assert!(matches!(cluster.slot("u-02", 4), Some(Slot::Data(..))));
    cluster.restart_sequencer("q-0");
    dead(&cluster, "u-00");
    done(&log, ChangeRequest::MinReplicas(1)).await;
    fill_up(&log, 4, 5).await;
    cluster.forget();

    assert!(return_removed_now(&log).await);

    assert_eq!(cluster.seen("u-02", "reset"), 0);
    assert_eq!(open(&cluster), ["u-01", "u-02"]);
    agrees(&log).await;
}

/// The unit that stays has lost a record without a sign, and the removed one has the last copy.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_keeps_a_record_that_no_witness_has_lacked() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_third(&cluster).await;
    cluster.restart_unit("u-00");
    cluster.put("u-00", 1, None);
    dead(&cluster, "u-01");

    let _ = reconfigure(&log, "a test", None).await;

    assert!(matches!(cluster.slot("u-02", 1), Some(Slot::Data(..))));
}

/// Appends have stopped for its seal, and must not wait for a unit that they do not need.
#[tokio::test(start_paused = true)]
async fn a_term_goes_on_without_a_learner_that_fails_during_it() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_third(&cluster).await;
    let mut is_sealed = false;
    cluster.rule(move |to, request| {
        is_sealed |= (to, request.verb()) == ("u-00", "seal");
        (is_sealed && to == "u-02").then_some(Fault::Down)
    });
    let term = cluster.layout().term;

    return_removed_now(&log).await;

    assert_eq!(cluster.layout().term, term.next());
    assert_eq!(open(&cluster), ["u-00", "u-01"]);
}

/// Each of its terms pauses appends.
#[tokio::test(start_paused = true)]
async fn a_learner_that_fails_in_each_term_gets_ever_fewer() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_third(&cluster).await;
    cluster.restart_unit("u-02");
    let mut is_sealed = false;
    cluster.rule(move |to, request| {
        is_sealed |= (to, request.verb()) == ("u-00", "seal");
        let fails = (to, request.verb()) == ("u-02", "seal") && std::mem::take(&mut is_sealed);
        fails.then_some(Fault::Down)
    });
    let term = cluster.layout().term;

    let clock = &log.host().clock;
    let _ = clock
        .within(Duration::from_secs(60), restore_replication(&log))
        .await;

    assert_eq!(cluster.layout().term.0 - term.0, 3);
}

/// Its source has a damaged record, which only a later term repairs.
#[tokio::test(start_paused = true)]
async fn a_unit_that_cannot_take_its_copies_returns_without_them() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_third(&cluster).await;
    cluster.damage_unnoticed("u-01", 3);

    assert!(return_removed_now(&log).await);

    assert_eq!(copies(&cluster), [2, 3]);
}

/// Appends wait for a bounded copy. Healing brings the rest.
#[tokio::test(start_paused = true)]
async fn a_unit_that_lacks_much_joins_the_open_segment_first() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_third(&cluster).await;
    let positions = (CATCH_UP_STEPS_MAX + 1) * 16_384;
    let patient = log.with_deadline(Duration::from_secs(600));
    (0..positions / 1_024).for_each(|_| drop(cluster.burn(1_024, &[])));
    cluster.next_term().await;
    restore(&patient).await.unwrap();

    fail(&cluster, &log, &["u-01"]).await;
    let at_first = copies(&cluster);
    heal(&log, "a test").await.unwrap();

    assert_eq!((at_first, copies(&cluster)), (vec![1, 2], vec![2, 2]));
}
