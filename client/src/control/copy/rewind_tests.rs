//! Removed units that return with their records (6.8b).

use std::time::Duration;

use milonga_wire::{
    Backpointers, EntryHead, Payload, Position, Request, Role, ServerEntry, Span, StreamTrim, Term,
    UnitRequest, WriteKind,
};

use super::learner::Learner;
use super::returns::Returns;
use super::rewind::ReturnError;
use super::sources::Sources;
use super::tombstone_tests::{SHORT, append, content, delete_and_forget, short_to};
use crate::cluster::options::Options;
use crate::control::caretaking::{find_sole_copies, heal, reset_removed_unit};
use crate::control::copy::heal::is_fully_replicated;
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::tests::maintain_for_a_while;
use crate::control::tests::{dead, fill_up, numbers, open, records, with_spare};
use crate::log::Log;
use crate::testing::{Cluster, Fault, Gate, Slot, once};
use crate::verify::{BackgroundComparison, VerifyOptions, verify};

/// The head of its chain, which stores each record first.
const UNIT: &str = "u-00";

/// The maintenance of the test and that of its client read only the last record (HISTORY-2).
const PROOF_READS_MAX: u64 = 3;

/// Has [`UNIT`] removed, and returns its entry. It stays down.
async fn remove(cluster: &Cluster, log: &Log) -> ServerEntry {
    dead(cluster, UNIT);
    log.control().reconfigure("a test", None).await.unwrap();
    cluster.layout().removed[0].clone()
}

/// Takes the `removed` unit back. False if it cannot keep its records.
async fn rewind_and_list(log: &Log, removed: &ServerEntry) -> Result<bool, ReturnError> {
    let newest = log.newest_layout().await.unwrap();
    let mut returns = Returns::make(log, &newest.layout, &[removed]).await?;
    let has_returned = !returns.edit.join.is_empty();
    returns
        .failed
        .pop()
        .map_or(Ok(has_returned), |(_, error)| Err(error))
}

fn start_again(cluster: &Cluster) {
    cluster.heal();
    cluster.restart_unit(UNIT);
    cluster.forget();
}

/// Runs the maintenance for much less than `return_after`.
async fn maintain_briefly(log: &Log) {
    let clock = &log.host().clock;
    let _ = clock
        .within(Duration::from_secs(2), restore_replication(log))
        .await;
}

/// The positions that were copied to [`UNIT`] since its start.
fn copied(cluster: &Cluster) -> Vec<u64> {
    let mut positions = vec![];
    cluster.count(|seen| {
        if let Request::Unit(UnitRequest::Write { kind, slices }) = &seen.request
            && seen.server.as_str() == UNIT
            && matches!(kind, WriteKind::Copy | WriteKind::Follow)
        {
            let spans = slices.iter().map(milonga_wire::BatchSlice::span);
            positions.extend(spans.flat_map(|span| span.start.0..span.end.0));
        }
        false
    });
    positions
}

/// The number of positions that `unit` was asked to read.
fn positions_read(cluster: &Cluster, unit: &str) -> u64 {
    let mut count = 0;
    cluster.count(|seen| {
        if let Request::Unit(UnitRequest::Read { spans, .. }) = &seen.request
            && seen.server.as_str() == unit
        {
            count += crate::chain::spans::count(spans);
        }
        false
    });
    count
}

/// Gives [`UNIT`] a record at `position` that no client of this cluster has appended.
fn plant(cluster: &Cluster, position: u64, term: Term) {
    let Some(Slot::Data(first, payload)) = cluster.slot(UNIT, 0) else {
        panic!("the log begins with a record");
    };
    let head = EntryHead {
        position: Position(position),
        term,
        stamp: first.stamp.plus(1_000),
        ..first
    };
    cluster.put(UNIT, position, Some(Slot::Data(head, payload)));
}

async fn is_back_and_agrees(cluster: &Cluster, log: &Log) {
    assert!(is_fully_replicated(&cluster.layout()));
    let verified = verify(log, &VerifyOptions::default(), &|_, _| {}).await;
    assert_eq!(verified.unwrap().violations, []);
}

/// A writer dies after it has reached only [`UNIT`].
async fn write_half(cluster: &Cluster) {
    let gate = Gate::new();
    cluster.rule(once("u-01", "write", Fault::Hold(gate.clone())));
    let writer = cluster.client(Role::Trusted);
    let half = tokio::spawn(async move { writer.append_to("half", &[SHORT]).await });
    gate.arrived().await;
    half.abort();
}

#[tokio::test(start_paused = true)]
async fn a_restarted_unit_returns_at_once_and_copies_only_what_it_missed() {
    for (cluster, missed) in [
        (Cluster::new(1, 3, 1), vec![20, 21, 22, 23]),
        (Cluster::parallel(3), vec![20, 21, 22, 23]),
        (Cluster::new(2, 3, 2), vec![20, 21]),
    ] {
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 20).await;
        let removed = remove(&cluster, &log).await;
        fill_up(&log, 20, 24).await;
        start_again(&cluster);

        maintain_briefly(&log).await;

        assert_eq!(copied(&cluster), missed);
        assert!(positions_read(&cluster, UNIT) <= PROOF_READS_MAX);
        assert_eq!(cluster.layout().unit(removed.identity), None);
        is_back_and_agrees(&cluster, &log).await;
        assert_eq!(records(&log).await, numbers(24));
    }
}

/// Regression: its one attempt to return at once was made while it could not write.
#[tokio::test(start_paused = true)]
async fn a_restarted_unit_returns_as_soon_as_it_can_write() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 20).await;
    remove(&cluster, &log).await;
    start_again(&cluster);
    cluster.fail_disk(UNIT);
    let restart = async {
        log.pause(Duration::from_millis(750)).await;
        start_again(&cluster);
    };

    tokio::join!(biased; maintain_briefly(&log), restart);

    is_back_and_agrees(&cluster, &log).await;
}

/// H7: both have a record there, so only the start of the next term tells them apart. The unit's is
/// dead by then, and must not leave a tombstone either.
#[tokio::test(start_paused = true)]
async fn a_unit_keeps_no_record_whose_position_was_issued_again() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    append(&log, "kk").await;
    write_half(&cluster).await;
    cluster.restart_sequencer(cluster.layout().sequencer.name.as_str());
    remove(&cluster, &log).await;
    append(&log, "ks").await;
    log.trim_streams(&short_to(4)).await.unwrap();
    assert_eq!(content(&cluster, "u-01", 4).await, "kkkx");
    start_again(&cluster);

    maintain_briefly(&log).await;

    assert_eq!(copied(&cluster), [2]);
    assert_eq!(content(&cluster, UNIT, 4).await, "kkkx");
    is_back_and_agrees(&cluster, &log).await;
}

#[tokio::test(start_paused = true)]
async fn a_unit_keeps_no_record_whose_position_was_filled() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    append(&log, "kk").await;
    write_half(&cluster).await;
    append(&log, "k").await;
    remove(&cluster, &log).await;
    assert_eq!(records(&log).await.len(), 3);
    start_again(&cluster);

    maintain_briefly(&log).await;

    assert_eq!(copied(&cluster), [3]);
    assert!(matches!(cluster.slot(UNIT, 2), Some(Slot::Junk(_))));
    is_back_and_agrees(&cluster, &log).await;
}

/// The unit was only cut off, and still serves its last term.
#[tokio::test(start_paused = true)]
async fn a_late_write_does_not_slip_in_between_the_comparison_and_the_rewind() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    append(&log, "k").await;
    let late = Gate::new();
    cluster.rule(once(UNIT, "write", Fault::Hold(late.clone())));
    let patient = Options {
        call: Duration::from_secs(600),
        deadline: Duration::from_secs(600),
        ..Options::default()
    };
    let writer = cluster.client_with(Role::Trusted, patient);
    let writer = tokio::spawn(async move { writer.append_to("late", &[SHORT]).await });
    late.arrived().await;
    append(&log, "k").await;
    let removed = remove(&cluster, &log).await;
    assert_eq!(log.read(Position(1)).await.unwrap().payload(), None);
    cluster.heal();
    let rewind = Gate::new();
    cluster.rule(once(UNIT, "rewind", Fault::Hold(rewind.clone())));

    let (returned, ()) = tokio::join!(biased; rewind_and_list(&log, &removed), async {
        let clock = &log.host().clock;
        let arrived = clock.within(Duration::from_secs(60), rewind.arrived()).await;
        arrived.expect("the unit is rewound");
        late.open();
        assert!(writer.await.unwrap().unwrap() > Position(1));
        rewind.open();
    });

    assert!(returned.unwrap());
    assert!(matches!(cluster.slot(UNIT, 1), Some(Slot::Junk(_))));
}

/// GC-10: no unit has the trim point any more, so the records would come back to life.
#[tokio::test(start_paused = true)]
async fn a_unit_keeps_no_record_of_a_stream_that_was_deleted_and_forgotten() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    append(&log, "kksk").await;
    remove(&cluster, &log).await;
    delete_and_forget(&log, 3).await;
    start_again(&cluster);

    maintain_briefly(&log).await;

    assert_eq!(copied(&cluster), [3]);
    assert_eq!(content(&cluster, UNIT, 4).await, "kkxk");
}

/// Retention goes on while a unit is away.
#[tokio::test(start_paused = true)]
async fn records_that_have_died_meanwhile_are_neither_read_nor_a_reason_to_copy() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    append(&log, "skssk").await;
    remove(&cluster, &log).await;
    append(&log, "k").await;
    log.trim_streams(&short_to(6)).await.unwrap();
    start_again(&cluster);

    maintain_briefly(&log).await;

    assert_eq!(copied(&cluster), [5]);
    assert!(positions_read(&cluster, UNIT) <= PROOF_READS_MAX);
    assert_eq!(content(&cluster, UNIT, 6).await, "xkxkk");
}

#[tokio::test(start_paused = true)]
async fn another_client_finishes_a_return_whose_rewind_was_not_answered() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 5).await;
    let removed = remove(&cluster, &log).await;
    fill_up(&log, 5, 6).await;
    start_again(&cluster);
    cluster.rule(once(UNIT, "rewind", Fault::LoseReply));
    rewind_and_list(&log, &removed).await.unwrap_err();
    // Nothing seals the unit for a term that does not list it.
    cluster.next_term().await;

    maintain_briefly(&cluster.client(Role::Control)).await;

    assert_eq!(cluster.seen(UNIT, "rewind"), 1);
    assert_eq!(copied(&cluster), [5]);
    is_back_and_agrees(&cluster, &log).await;
}

/// It would keep records that it is never listed for.
#[tokio::test(start_paused = true)]
async fn a_unit_whose_place_was_taken_returns_as_an_empty_spare() {
    let cluster = Cluster::new(1, 3, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 5).await;
    remove(&cluster, &log).await;
    heal(&log, "a test").await.unwrap();
    start_again(&cluster);

    maintain_for_a_while(&log).await;

    assert_eq!(cluster.layout().spares[0].name.as_str(), UNIT);
    assert_eq!(cluster.slot(UNIT, 0), None);
}

#[tokio::test(start_paused = true)]
async fn a_unit_with_a_damaged_record_copies_everything() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 3).await;
    remove(&cluster, &log).await;
    start_again(&cluster);
    cluster.damage(UNIT, 1);

    maintain_for_a_while(&log).await;

    assert_eq!(copied(&cluster), [0, 1, 2]);
    is_back_and_agrees(&cluster, &log).await;
}

/// Each failure pauses appends, so a unit that crashes again and again must not return each time.
#[tokio::test(start_paused = true)]
async fn a_unit_that_fails_again_soon_waits_for_its_next_return() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 3).await;
    for units in [3, 3, 3, 2] {
        remove(&cluster, &log).await;
        start_again(&cluster);
        maintain_briefly(&log).await;
        assert_eq!(open(&cluster).len(), units);
    }

    // Three flaps double the waiting time three times.
    let time = 10 * log.options.return_after;
    let _ = log
        .host()
        .clock
        .within(time, restore_replication(&log))
        .await;

    assert_eq!(copied(&cluster), [0_u64; 0]);
    is_back_and_agrees(&cluster, &log).await;
}

/// Appends wait for this return, and the unit deletes nothing that the last copy would have to
/// have.
#[tokio::test(start_paused = true)]
async fn the_last_listed_copy_is_not_read_for_a_unit_that_keeps_its_records() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 20).await;
    let removed = remove(&cluster, &log).await;
    start_again(&cluster);

    assert!(rewind_and_list(&log, &removed).await.unwrap());

    assert!(positions_read(&cluster, "u-01") <= PROOF_READS_MAX);
}

/// HISTORY-2. Regression: it had records wherever the log has, and that was enough.
#[tokio::test(start_paused = true)]
async fn a_unit_with_other_records_stays_out_and_keeps_them() {
    for was_removed in [false, true] {
        for cluster in [Cluster::new(1, 3, 1), Cluster::parallel(3)] {
            let log = cluster.client(Role::Control);
            fill_up(&log, 0, 5).await;
            if was_removed {
                remove(&cluster, &log).await;
            }
            start_again(&cluster);
            plant(&cluster, 4, Term::GENESIS);
            let planted = cluster.slot(UNIT, 4);

            log.control().reconfigure("a test", None).await.unwrap();
            maintain_for_a_while(&log).await;

            assert_eq!(open(&cluster).len(), 2);
            assert_eq!(cluster.slot(UNIT, 4), planted);
            assert_eq!(
                find_sole_copies(&log, Duration::from_secs(9)).await.len(),
                1
            );
            assert_eq!(records(&log).await, numbers(5));
        }
    }
}

/// HISTORY-2: no record of the log contradicts it, so recovery would copy it to the others.
#[tokio::test(start_paused = true)]
async fn a_record_beyond_the_end_of_its_term_shows_another_history() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 5).await;
    let ended = cluster.next_term().await.term;
    cluster.next_term().await;
    start_again(&cluster);
    plant(&cluster, 5, ended);

    log.control().reconfigure("a test", None).await.unwrap();

    assert_eq!(open(&cluster).len(), 2);
    assert_eq!(records(&log).await, numbers(5));
}

/// GC-7 would pass its trim point on to all units.
#[tokio::test(start_paused = true)]
async fn a_trim_that_only_a_removed_unit_has_deletes_nothing() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    append(&log, "ssk").await;
    let trim = UnitRequest::TrimStreams {
        trims: short_to(2),
        watermark: Position(3),
    };
    remove(&cluster, &log).await;
    cluster.command(UNIT, trim, Payload::new()).await;
    start_again(&cluster);

    maintain_for_a_while(&log).await;

    assert_eq!(content(&cluster, UNIT, 3).await, "ssk");
    is_back_and_agrees(&cluster, &log).await;
}

/// Release 0.3.0 may have taken such a unit back, and copied later records to it.
#[tokio::test(start_paused = true)]
async fn the_background_comparison_names_a_differing_unit_until_it_has_left() {
    let cluster = Cluster::new(2, 3, 2);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 20).await;
    plant(&cluster, 9, Term::GENESIS);
    let mut comparison = BackgroundComparison::default();

    for _ in 0..2 {
        let found = comparison.step(&log).await.unwrap().unwrap();
        assert_eq!(
            (found.position, found.units),
            (Position(9), vec![UNIT.parse().unwrap()])
        );
    }
    remove(&cluster, &log).await;
    assert_eq!(comparison.step(&log).await.unwrap(), None);
}

/// Brings the `removed` unit up to date as a learner.
async fn copy_to_learner(cluster: &Cluster, log: &Log, removed: &ServerEntry) {
    let sources = Sources::all(log, &cluster.layout()).await.unwrap();
    let learner = Learner::begin(log, &sources, removed).await;
    let learner = learner.unwrap().expect("it keeps its records");
    while learner.step().await.unwrap() {}
}

fn without_maintenance(cluster: &Cluster) -> Log {
    cluster.client_with(Role::Control, Options::default().with_maintain(false))
}

#[tokio::test(start_paused = true)]
async fn a_learner_follows_through_terms_and_restarts_and_returns_with_its_copies() {
    for (cluster, missed) in [
        (Cluster::new(1, 3, 1), vec![32, 33, 34, 35]),
        (Cluster::parallel(3), vec![32, 33, 34, 35]),
        (Cluster::new(2, 3, 2), vec![32, 33]),
    ] {
        let log = without_maintenance(&cluster);
        fill_up(&log, 0, 20).await;
        let removed = remove(&cluster, &log).await;
        cluster.heal();

        cluster.burn(1, &[]);
        fill_up(&log, 20, 23).await;
        assert_eq!(records(&log).await, numbers(23));
        copy_to_learner(&cluster, &log, &removed).await;

        fill_up(&log, 23, 27).await;
        cluster.restart_unit("u-01");
        fill_up_after_term(&log, 27, 31).await;
        start_again(&cluster);
        copy_to_learner(&cluster, &log, &removed).await;

        fill_up(&log, 31, 35).await;
        cluster.forget();
        maintain_briefly(&log).await;

        assert_eq!(copied(&cluster), missed);
        is_back_and_agrees(&cluster, &log).await;
        assert_eq!(records(&log).await, numbers(35));
    }
}

async fn fill_up_after_term(log: &Log, from: u8, to: u8) {
    log.control().reconfigure("a test", None).await.unwrap();
    fill_up(log, from, to).await;
}

/// REWIND-2.
#[tokio::test(start_paused = true)]
async fn a_learner_gets_no_record_that_a_listed_unit_lacks() {
    let cluster = Cluster::parallel(3);
    let log = without_maintenance(&cluster);
    fill_up(&log, 0, 4).await;
    let removed = remove(&cluster, &log).await;
    cluster.heal();
    fill_up(&log, 4, 6).await;
    write_half(&cluster).await;
    fill_up(&log, 7, 8).await;

    copy_to_learner(&cluster, &log, &removed).await;

    let holds = |unit, position| cluster.slot(unit, position).is_some();
    assert!(holds(UNIT, 5) && holds("u-02", 6));
    assert!(!holds(UNIT, 6) && !holds("u-01", 6));
}

/// REWIND-2: both other units lose what it has copied, without a sign. Its tombstone or its trim
/// point would hide new records.
#[tokio::test(start_paused = true)]
async fn a_learner_keeps_nothing_above_a_term_that_began_with_restarted_units_only() {
    let spans = vec![Span::one(Position(4))];
    let trim = StreamTrim {
        stream: SHORT,
        to: Position(20),
    };
    let trims = vec![(trim, Backpointers::Known(vec![]))];

    for copy in [
        UnitRequest::CopyTombstones { spans },
        UnitRequest::LearnTrims { trims },
    ] {
        let cluster = Cluster::new(1, 3, 1);
        let log = without_maintenance(&cluster);
        let removed = add_learner(&cluster, &log).await;

        cluster.command(UNIT, copy, Payload::new()).await;
        cluster.restart_unit("u-01");
        cluster.restart_unit("u-02");
        fill_up_after_term(&log, 4, 6).await;

        assert!(!rewind_and_list(&log, &removed).await.unwrap());
    }
}

/// Appends four records, and makes [`UNIT`] a learner.
async fn add_learner(cluster: &Cluster, log: &Log) -> ServerEntry {
    fill_up(log, 0, 4).await;
    let removed = remove(cluster, log).await;
    cluster.heal();
    copy_to_learner(cluster, log, &removed).await;
    removed
}

#[tokio::test(start_paused = true)]
async fn a_learner_can_be_reset_although_the_term_was_announced_to_it() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_maintenance(&cluster);
    let removed = add_learner(&cluster, &log).await;

    reset_removed_unit(&log, &removed.address, false)
        .await
        .unwrap();

    assert!(cluster.slot(UNIT, 0).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_learner_follows_a_log_that_was_trimmed_past_its_end() {
    let cluster = Cluster::new(1, 3, 1);
    let log = without_maintenance(&cluster);
    fill_up(&log, 0, 4).await;
    let removed = remove(&cluster, &log).await;
    cluster.heal();
    fill_up(&log, 4, 12).await;
    for unit in ["u-01", "u-02"] {
        cluster.trim(unit, 8).await;
    }

    copy_to_learner(&cluster, &log, &removed).await;
    copy_to_learner(&cluster, &log, &removed).await;

    assert_eq!(cluster.trimmed(UNIT), Position(8));
    assert!(cluster.slot(UNIT, 11).is_some());
}
