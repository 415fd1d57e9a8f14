//! Trims of single streams within one cluster: appends, new terms, copies and comparisons.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_wire::{
    Backpointers, Chain, Payload, Position, ReadAnswer, Role, Span, StreamId, StreamTrim, Term,
    UnitReply, UnitRequest,
};

use super::heal::{CopyScope, MissingCopy, copy_gap};
use super::step::{HeldEntries, read_step, write_step};
use crate::append::search::find_batch;
use crate::control::change::drive::change;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::heal;
use crate::control::copy::repair::repair;
use crate::control::copy::reset::plan_reset;
use crate::control::reconcile::appends::reconfigure;
use crate::control::request::apply::{apply_request, plan, restore};
use crate::control::tests::{dead, with_spare};
use crate::control::*;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::verify::{VerificationResult, VerifyOptions, verify};
use crate::{AppendError, EntryKind, Log, RecordOutcome, TrimError};

pub(super) const SHORT: StreamId = StreamId([1; 16]);
pub(super) const KEPT: StreamId = StreamId([2; 16]);

/// Appends a record of [`SHORT`] for each `s`, and one of [`KEPT`] for each `k`.
pub(super) async fn append(log: &Log, records: &str) {
    for record in records.chars() {
        let stream = if record == 's' { SHORT } else { KEPT };
        log.append_to(record.to_string(), &[stream]).await.unwrap();
    }
}

pub(super) fn short_to(to: u64) -> Vec<StreamTrim> {
    vec![StreamTrim {
        stream: SHORT,
        to: Position(to),
    }]
}

fn span(start: u64, end: u64) -> Span {
    Span::new(Position(start), Position(end))
}

/// A trim that has reached only `unit`.
pub(super) async fn trim_one(cluster: &Cluster, unit: &str, to: u64) {
    let request = UnitRequest::TrimStreams {
        trims: short_to(to),
        watermark: Position(to),
    };
    cluster.command(unit, request, Payload::new()).await;
}

async fn put_tombstones(cluster: &Cluster, unit: &str, span: Span) {
    let request = UnitRequest::CopyTombstones { spans: vec![span] };
    cluster.command(unit, request, Payload::new()).await;
}

/// Continues a log of one chain as if [`SHORT`] had had records up to `end`, and was trimmed there.
pub(super) async fn collect_up_to(cluster: &Cluster, log: &Log, end: u64) {
    let start = log.end().await.unwrap().counter.0;
    for unit in cluster.layout().units {
        trim_one(cluster, unit.name.as_str(), end).await;
        put_tombstones(cluster, unit.name.as_str(), span(start, end)).await;
    }
    cluster.next_term().await;
}

/// The trim point of [`SHORT`] on `unit`.
pub(super) async fn trim_point(cluster: &Cluster, unit: &str) -> u64 {
    let request = UnitRequest::StreamPositions {
        stream: SHORT,
        span: span(0, 0),
        count_max: 1,
    };
    match cluster.command(unit, request, Payload::new()).await {
        UnitReply::StreamPositions { trimmed, .. } => trimmed.0,
        other => panic!("{other:?}"),
    }
}

/// The answers of `unit` below `end`: letters as for [`append`], and `x` for a range of tombstones.
pub(super) async fn content(cluster: &Cluster, unit: &str, end: u64) -> String {
    let request = UnitRequest::Read {
        spans: vec![span(0, end)],
        bytes_max: u32::MAX,
        waits: false,
    };
    let UnitReply::Read(answers) = cluster.command(unit, request, Payload::new()).await else {
        panic!("another reply");
    };
    let letter = |answer| match answer {
        ReadAnswer::Data(head) if head.streams[0].stream == SHORT => 's',
        ReadAnswer::Data(_) => 'k',
        ReadAnswer::Collected(_) => 'x',
        _ => '?',
    };
    answers.into_iter().map(letter).collect()
}

/// Trims [`SHORT`] to `to`, and has the units forget it once they have collected it.
pub(super) async fn delete_and_forget(log: &Log, to: u64) {
    log.trim_streams(&short_to(to)).await.unwrap();
    for _ in 0..100 {
        if log.forget_streams(&short_to(to)).await.unwrap() == [SHORT] {
            return;
        }
        log.pause(Duration::from_secs(1)).await;
    }
    panic!("the stream stays");
}

async fn verified(log: &Log) -> VerificationResult {
    verify(log, &VerifyOptions::default(), &|_, _| {})
        .await
        .unwrap()
}

/// GC-1, GC-2. The second chain holds nothing at all.
#[tokio::test(start_paused = true)]
async fn a_stream_trim_resolves_holes_and_reaches_every_unit() {
    let cluster = Cluster::new(2, 2, 8);
    let log = cluster.client(Role::Control);
    append(&log, "sk").await;
    cluster.burn(1, &[SHORT]);
    append(&log, "ss").await;
    cluster.rule(once("u-11", "trim-streams", Fault::LoseRequest));

    let beyond = log.trim_streams(&short_to(6)).await;
    log.trim_streams(&short_to(4)).await.unwrap();

    assert!(
        matches!(beyond, Err(TrimError::BeyondEnd { .. })),
        "{beyond:?}"
    );
    assert!(log.watermark().await.unwrap() >= Position(4));
    for unit in ["u-00", "u-01", "u-10", "u-11"] {
        assert_eq!(trim_point(&cluster, unit).await, 4, "{unit}");
    }
    log.trim_streams(&short_to(1)).await.unwrap();
    assert_eq!(
        log.stream_trims().await.unwrap(),
        BTreeMap::from([(SHORT, Position(4))])
    );
}

#[tokio::test(start_paused = true)]
async fn trim_points_of_more_than_a_page_arrive_whole() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    append(&log, "k").await;
    let trim = |number: u128| StreamTrim {
        stream: StreamId(number.to_be_bytes()),
        to: Position(1),
    };

    log.trim_streams(&(1..=5_000).map(trim).collect::<Vec<_>>())
        .await
        .unwrap();

    assert_eq!(log.stream_trims().await.unwrap().len(), 5_000);
}

/// GC-9: the record was stored, read and trimmed while its writer waited for the reply.
#[tokio::test(start_paused = true)]
async fn a_repeated_write_that_meets_a_tombstone_stays_unknown() {
    for cluster in [Cluster::new(1, 2, 1), Cluster::parallel(2)] {
        let log = cluster.client(Role::Control);
        let writer = cluster.client(Role::Trusted);
        let gate = Gate::new();
        cluster.rule(once("u-01", "write", Fault::HoldReply(gate.clone())));
        let appended = tokio::spawn(async move { writer.append_to("s", &[SHORT]).await });
        gate.arrived().await;

        log.trim_streams(&short_to(1)).await.unwrap();

        let outcome = appended.await.unwrap();
        let Err(AppendError::Unknown { saved, .. }) = outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!(
            log.resume(&saved).await.unwrap(),
            [(0, RecordOutcome::Unknown)]
        );
        assert_eq!(log.end().await.unwrap().counter, Position(1));
    }
}

/// GC-9, PAR-14.
#[tokio::test(start_paused = true)]
async fn a_search_passes_tombstones_but_proves_no_absence_then() {
    let cluster = Cluster::parallel(1);
    let log = cluster.client(Role::Control);
    append(&log, "sk").await;
    let entries = log.read_range(span(0, 2)).await.unwrap();
    log.trim_streams(&short_to(2)).await.unwrap();
    cluster.next_term().await;

    for (entry, expected) in entries.iter().zip([None, Some(Some(Position(1)))]) {
        let EntryKind::Data { stamp, .. } = entry.kind else {
            panic!("{entry:?}");
        };
        let found = find_batch(&log, (Term::GENESIS, Position::FIRST), stamp, 1).await;
        assert_eq!(found.ok(), expected);
    }
}

/// GC-7. A term with the same units asks for no trim points.
#[tokio::test(start_paused = true)]
async fn restarted_and_new_units_have_the_trim_points_when_they_are_listed() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    append(&log, "sks").await;
    trim_one(&cluster, "u-00", 3).await;
    cluster.next_term().await;
    assert_eq!(cluster.seen("u-", "stream-trims"), 0);
    cluster.restart_unit("u-01");
    let chains = vec![vec![cluster.add_unit("n-0"), cluster.add_unit("n-1")]];

    change(
        &log,
        &LayoutEdit {
            chains,
            ..LayoutEdit::default()
        },
        "a test",
    )
    .await
    .unwrap();

    for unit in ["u-01", "n-0", "n-1"] {
        assert_eq!(trim_point(&cluster, unit).await, 3, "{unit}");
    }
}

/// The only unit of the second chain comes back without the last record, and nothing shows that.
#[tokio::test(start_paused = true)]
async fn no_term_opens_below_the_trim_point_of_a_stream() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Control);
    append(&log, "s").await;
    trim_one(&cluster, "u-00", 2).await;
    cluster.restart_unit("u-10");

    assert_eq!(cluster.next_term().await.open_segment().start, Position(2));
}

/// GC-6: the trim has reached only the source, after the spare had joined.
#[tokio::test(start_paused = true)]
async fn healing_copies_tombstones_with_their_trim_points_and_tails() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, _) = with_spare(&cluster).await;
    append(&log, "sksskk").await;
    dead(&cluster, "u-01");
    reconfigure(&log, "a test", None).await.unwrap();
    trim_one(&cluster, "u-00", 4).await;

    heal(&log, "a test").await.unwrap();

    assert_eq!(content(&cluster, "s-0", 6).await, "xkxkk");
    assert_eq!(trim_point(&cluster, "s-0").await, 4);
    dead(&cluster, "u-00");
    append(&log, "k").await;
    let end = log.end_of(&[SHORT]).await.unwrap();
    assert_ne!(
        end.streams[0].backpointers,
        Backpointers::Known(vec![]),
        "H39"
    );
}

/// GC-6: one unit has collected a record that is damaged on another, and that a third still has.
#[tokio::test(start_paused = true)]
async fn a_repair_replaces_a_damaged_dead_record_from_either_replica() {
    for (trimmed, expected, point) in [("u-00", "xk", 1), ("u-02", "sk", 0)] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        append(&log, "sk").await;
        cluster.next_term().await;
        trim_one(&cluster, trimmed, 1).await;
        cluster.damage("u-01", 0);

        let repaired = repair(&log, &"u-01".parse().unwrap()).await.unwrap();

        assert_eq!((repaired.restored, repaired.lost), (1, vec![]));
        assert_eq!(content(&cluster, "u-01", 2).await, expected);
        assert_eq!(trim_point(&cluster, "u-01").await, point);
    }
}

#[tokio::test(start_paused = true)]
async fn millions_of_tombstones_are_recovered_and_healed_in_few_requests() {
    const END: u64 = 4_000_000;
    let cluster = Cluster::new(1, 2, 1_024);
    let (log, _) = with_spare(&cluster).await;
    append(&log, "k").await;
    trim_one(&cluster, "u-00", END).await;
    put_tombstones(&cluster, "u-00", span(1, END)).await;
    cluster.restart_unit("u-01");
    cluster.next_term().await;

    restore(&log).await.unwrap();
    dead(&cluster, "u-00");
    reconfigure(&log, "a test", None).await.unwrap();
    append(&log, "k").await;
    heal(&log, "a test").await.unwrap();

    assert_eq!(content(&cluster, "s-0", END + 1).await, "kxk");
    assert!(
        cluster.seen("", "read") < 60,
        "{}",
        cluster.seen("", "read")
    );
}

/// Units that differ at position 1: `u-00` has a live record there, and `u-01` a tombstone.
async fn with_wrong_tombstone() -> (Cluster, Log) {
    let cluster = Cluster::parallel(2);
    let log = cluster.client(Role::Control);
    append(&log, "skk").await;
    cluster.lose("u-01", [1]);
    put_tombstones(&cluster, "u-01", span(1, 2)).await;
    cluster.next_term().await;
    (cluster, log)
}

/// H7: the unit once served the range, and has what its chain decided otherwise.
#[tokio::test(start_paused = true)]
async fn a_copy_notices_a_live_record_opposite_a_tombstone() {
    let (cluster, log) = with_wrong_tombstone().await;
    let layout = cluster.layout();
    for (source, target) in [(0, 1), (1, 0)] {
        let chain = Chain::new(vec![layout.units[source].identity]);
        let chain = log.chain(&layout, &chain);
        let step = read_step(&chain, layout.segments[0].stripes(0), Position::FIRST, &[])
            .await
            .unwrap();

        let copied = write_step(
            &chain,
            &layout.units[target],
            &step,
            HeldEntries::Doubtful,
            crate::SpaceClass::Bulk,
        )
        .await;

        assert!(
            copied
                .unwrap_err()
                .to_string()
                .contains("position 1 differs")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn verification_accepts_a_tombstone_only_beside_a_dead_record() {
    let (cluster, log) = with_wrong_tombstone().await;
    trim_one(&cluster, "u-00", 1).await;

    let found = verified(&log).await;

    let violations = found.violations.iter().map(|it| (it.code, it.position.0));
    assert_eq!(violations.collect::<Vec<_>>(), [("diverged", 1)]);
    assert_eq!(found.checked, 3);
}

/// The tombstone may have replaced the junk that took the place of a lost record.
#[tokio::test(start_paused = true)]
async fn a_tombstone_accounts_only_for_a_dead_record_of_a_removed_unit() {
    let (cluster, log) = with_wrong_tombstone().await;
    let layout = cluster.layout();
    let removed = layout
        .units
        .iter()
        .find(|it| it.name.as_str() == "u-00")
        .unwrap();
    let leave = BTreeSet::from([removed.identity]);
    cluster.restart_unit("u-01");
    cluster.next_term().await;
    change(
        &log,
        &LayoutEdit {
            leave,
            ..LayoutEdit::default()
        },
        "a test",
    )
    .await
    .unwrap();
    log.trim_streams(&short_to(3)).await.unwrap();
    cluster.restart_unit("u-01");
    cluster.next_term().await;

    let (_, sole) = plan_reset(&log, &removed.address).await.unwrap();

    assert_eq!(sole.as_deref(), Some("1..2"));
}

/// P12: the log's own trim point never moves, and there is no spare.
#[tokio::test(start_paused = true)]
async fn the_records_of_a_removed_chain_move_to_the_others() {
    let cluster = Cluster::new(3, 2, 2);
    let log = cluster.client(Role::Control);
    append(&log, &"ssskk".repeat(4)).await;
    cluster.burn(3, &[KEPT]);
    log.trim_streams(&short_to(13)).await.unwrap();
    let remove = ChangeRequest::RemoveChains { chains: vec![2] };
    apply_request(&log, &remove, "a test").await.unwrap();
    let before = log.read_range(span(0, 20)).await.unwrap();
    let drain = ChangeRequest::Drain {
        unit: "u-20".to_owned(),
    };
    assert_eq!(plan(&log, &drain).await.unwrap().copies.len(), 4);

    apply_request(&log, &drain, "a test").await.unwrap();

    dead(&cluster, "u-20");
    dead(&cluster, "u-21");
    assert_eq!(cluster.layout().units.len(), 4);
    assert_eq!(log.read_range(span(0, 20)).await.unwrap(), before);
    assert_eq!(
        log.read_stream(KEPT, span(0, 23), None)
            .await
            .unwrap()
            .len(),
        8
    );
    let found = verified(&log).await;
    assert!(!found.is_bad() && found.checked == 23, "{found:?}");
}

/// GC-10: the second chain has the stream's last record, which another stream keeps.
#[tokio::test(start_paused = true)]
async fn no_unit_forgets_a_stream_while_one_has_a_record_of_it() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Control);
    append(&log, "k").await;
    log.append_to("both", &[SHORT, KEPT]).await.unwrap();
    log.trim_streams(&short_to(2)).await.unwrap();

    assert_eq!(log.forget_streams(&short_to(2)).await.unwrap(), []);
    assert_eq!(trim_point(&cluster, "u-00").await, 2);

    log.trim_streams(&[StreamTrim {
        stream: KEPT,
        to: Position(2),
    }])
    .await
    .unwrap();
    assert_eq!(log.forget_streams(&short_to(1)).await.unwrap(), []);
    delete_and_forget(&log, 2).await;
    assert!(!log.stream_trims().await.unwrap().contains_key(&SHORT));
}

/// GC-10: a copy in flight could bring a record back.
#[tokio::test(start_paused = true)]
async fn no_stream_is_forgotten_while_a_unit_lacks_a_position() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    append(&log, "kk").await;
    log.trim_streams(&short_to(2)).await.unwrap();
    cluster.damage("u-00", 0);

    assert_eq!(log.forget_streams(&short_to(2)).await.unwrap(), []);

    repair(&log, &"u-00".parse().unwrap()).await.unwrap();
    assert_eq!(log.forget_streams(&short_to(2)).await.unwrap(), [SHORT]);
}

/// Adds a chain of one new unit, and removes the first chain, whose units keep the closed segment.
pub(super) async fn replace_chain(cluster: &Cluster, log: &Log) {
    let added = LayoutEdit {
        chains: vec![vec![cluster.add_unit("n-0")]],
        ..LayoutEdit::default()
    };
    change(log, &added, "a test").await.unwrap();
    let remove = ChangeRequest::RemoveChains { chains: vec![0] };
    apply_request(log, &remove, "a test").await.unwrap();
}

/// P12: the units keep their former stripes. Retention by size would delete too much if those
/// counted.
#[tokio::test(start_paused = true)]
async fn no_moved_record_counts_twice() {
    for (records, least) in [(12, 12), (6_000, 0)] {
        let cluster = Cluster::new(3, 1, records / 6);
        let log = cluster.client(Role::Control);
        let batch = vec!["k".into(); records as usize];
        log.append_batch(&batch, &[KEPT]).await.unwrap();
        let all = span(0, records.into());
        let remove = ChangeRequest::RemoveChains { chains: vec![2] };
        apply_request(&log, &remove, "a test").await.unwrap();
        assert_eq!(log.stream_bytes(KEPT, all).await.unwrap(), all.len());

        let unit = "u-20".to_owned();
        apply_request(&log, &ChangeRequest::Drain { unit }, "a test")
            .await
            .unwrap();

        let bytes = log.stream_bytes(KEPT, all).await.unwrap();
        assert!((least..=all.len()).contains(&bytes), "{bytes}");
    }
}

/// GC-10: no trim reaches a spare, which has the copy of an interrupted drain.
#[tokio::test(start_paused = true)]
async fn a_spare_brings_no_forgotten_record_back() {
    let cluster = Cluster::new(1, 1, 1);
    let (log, _) = with_spare(&cluster).await;
    append(&log, "sk").await;
    replace_chain(&cluster, &log).await;
    let decided = log.newest_layout().await.unwrap();
    let gap = MissingCopy {
        segment: Position::FIRST,
        chain: 0,
        stripes: decided.layout.segments[0].stripes(0),
        unit: decided.layout.spares[0].clone(),
    };
    copy_gap(&log, &decided, &gap, CopyScope::All)
        .await
        .unwrap();

    delete_and_forget(&log, 2).await;

    assert_eq!(content(&cluster, "s-0", 2).await, "xk");
}
