//! Tests of transactions that some replicas cannot decide, on a cluster in memory.

use futures_util::future::join;
use milonga_wire::{Position, Role, StreamId, StreamTrim};

use crate::codec::{AbortReason, ObjectId, TransactionDecision, TransactionOutcome, VersionCheck};
use crate::replay::player::{WRITER_TIMEOUT, append_decisions};
use crate::testing::{Cluster, Fault, Gate, once};
use crate::transaction::commit::tests::{append_untold, number, process, text, value};
use crate::{Map, ObjectPart, Objects, PartVersion, PlayError, Transaction, Writes};

async fn publish_decision(
    log: &milonga_client::Log,
    streams: &[StreamId],
    decision: TransactionDecision,
) {
    append_decisions(log, vec![(streams.to_vec(), decision)])
        .await
        .unwrap();
}

/// O7: a process catches up with one object before it decides anything about another.
#[tokio::test(start_paused = true)]
async fn an_object_that_missed_a_trim_decides_nothing_about_another() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [checked, written]) = process(&cluster, ["a", "b"]);
    let (slow, [_checked, same]) = process(&cluster, ["a", "b"]);
    slow.sync().await.unwrap();
    let put = checked.put("k", "1").await.unwrap();
    checked.snapshot().await.unwrap();
    written.snapshot().await.unwrap();
    cluster
        .client(Role::Control)
        .trim(put.next())
        .await
        .unwrap();
    let body = |txn: &mut Transaction<'_>| {
        let found = txn.get(&checked, b"k")?;
        txn.put(&written, "k", text(number(found.as_ref()) + 1));
        Ok::<_, PlayError>(())
    };
    objects.transact(body).await.unwrap();
    assert_eq!(value(&same, "k").await, 2);
}

/// O3, X4: an undecidable transaction stops only the objects that it may have changed. They go on
/// once the outcome is published.
#[tokio::test(start_paused = true)]
async fn an_undecidable_transaction_stops_only_the_objects_it_writes() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [written, other]) = process(&cluster, ["a", "b"]);
    let unknown = ObjectId {
        stream: StreamId::of_name("c"),
        kind: "unknown".to_owned(),
    };
    written.put("k", "1").await.unwrap();
    let mut writes = Writes::new();
    writes.put(&written, "k", "2");
    let check = VersionCheck {
        object: writes.number(&unknown),
        part: ObjectPart::Whole,
        seen: PartVersion::one(None),
    };
    let encoded = writes.encode(vec![check], None).unwrap();
    let log = objects.log();
    let of = log
        .append_to(encoded.record, &encoded.streams)
        .await
        .unwrap();
    other.put("k", "3").await.unwrap();

    let (late, [same, unconcerned]) = process(&cluster, ["a", "b"]);
    for objects in [&objects, &late] {
        objects.sync().await.unwrap();
    }
    for map in [&written, &same] {
        let read = map.get(b"k").await;
        assert!(
            matches!(read, Err(PlayError::Undecided { position, .. }) if position == of),
            "{read:?}"
        );
    }
    assert_eq!(value(&other, "k").await, 3);
    assert_eq!(value(&unconcerned, "k").await, 3);
    let verdict = TransactionOutcome::Committed;
    publish_decision(log, &encoded.streams, TransactionDecision { of, verdict }).await;
    assert_eq!(value(&written, "k").await, 2);
    assert_eq!(value(&same, "k").await, 2);
}

/// X4: a decision counts only if it is in all streams of its transaction. A client that may write
/// to some of them must not decide for the others.
#[tokio::test(start_paused = true)]
async fn a_decision_counts_only_if_published_in_all_its_streams() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [one, other]) = process(&cluster, ["a", "b"]);
    let mut writes = Writes::new();
    writes.put(&one, "k", "2");
    writes.put(&other, "k", "2");
    let check = VersionCheck {
        object: writes.number(&ObjectId {
            stream: StreamId::of_name("c"),
            kind: "unknown".to_owned(),
        }),
        part: ObjectPart::Whole,
        seen: PartVersion::one(None),
    };
    let encoded = writes.encode(vec![check], None).unwrap();
    let log = objects.log();
    let of = log
        .append_to(encoded.record, &encoded.streams)
        .await
        .unwrap();
    let verdict = TransactionOutcome::Aborted(AbortReason::Late);
    publish_decision(
        log,
        &[one.named().stream],
        TransactionDecision { of, verdict },
    )
    .await;
    let read = one.get(b"k").await;
    assert!(matches!(read, Err(PlayError::Undecided { .. })), "{read:?}");
    let verdict = TransactionOutcome::Committed;
    publish_decision(log, &encoded.streams, TransactionDecision { of, verdict }).await;
    for map in [&one, &other] {
        assert_eq!(value(map, "k").await, 2);
    }
}

/// GC-11. Regression: the written map could never be read again.
#[tokio::test(start_paused = true)]
async fn a_checked_object_is_removed_after_its_transactions_are_decided() {
    let cluster = Cluster::new(1, 2, 3);
    let open = async |name| {
        let objects = Objects::new(&cluster.client(Role::Trusted));
        Map::open(&objects, name).await.unwrap()
    };
    let checked = open("a").await;
    let written = open("b").await;
    let before = checked.put("k", "1").await.unwrap();
    written.put("k", "1").await.unwrap();
    written.snapshot().await.unwrap();
    let mut writes = Writes::new();
    writes.put(&written, "k", "2");
    let check = VersionCheck {
        object: writes.number(checked.named()),
        part: ObjectPart::Key("absent".into()),
        seen: PartVersion::one(None),
    };
    let encoded = writes.encode(vec![check], None).unwrap();
    let of = written
        .log()
        .append_to(encoded.record, &encoded.streams)
        .await
        .unwrap();
    let admin = Objects::new(&cluster.client(Role::Admin));

    admin
        .publish_outcomes(checked.stream(), before)
        .await
        .unwrap();
    admin
        .publish_outcomes(checked.stream(), before)
        .await
        .unwrap();
    let end = written.log().end().await.unwrap().counter;
    admin.remove("a").await.unwrap();

    admin.directory().snapshot().await.unwrap();
    admin.log().trim(before.next()).await.unwrap();
    assert_eq!(value(&open("b").await, "k").await, 2);
    assert_eq!(end, of.plus(2), "one decision is appended");
}

/// Appends a transaction that reads the maps `a` and `b`, and writes `c`. Its process then dies.
async fn read_two_and_die(cluster: &Cluster) -> Position {
    let (objects, [a, b, c]) = process(cluster, ["a", "b", "c"]);
    a.put("k", "1").await.unwrap();
    b.put("k", "1").await.unwrap();
    append_untold(&objects, |txn| {
        txn.get(&a, b"k").unwrap();
        txn.get(&b, b"k").unwrap();
        txn.put(&c, "k", "2");
    })
    .await
}

async fn trim_stream(cluster: &Cluster, name: &str, to: Position) {
    let stream = StreamId::of_name(name);
    let log = cluster.client(Role::Control);
    log.trim_streams(&[StreamTrim { stream, to }])
        .await
        .unwrap();
}

/// Writes a snapshot in a process that has no other object, and trims to it.
async fn save_and_trim(cluster: &Cluster, name: &str) {
    let (_, [map]) = process(cluster, [name]);
    map.put("k", "3").await.unwrap();
    trim_stream(cluster, name, map.snapshot().await.unwrap().as_of).await;
}

/// GC-11: no replica of the read objects can decide it alone, and none waits for it.
#[tokio::test(start_paused = true)]
async fn an_outcome_is_published_before_the_snapshot_of_any_object_that_was_read() {
    for name in ["a", "b"] {
        let cluster = Cluster::new(1, 2, 3);
        let of = read_two_and_die(&cluster).await;
        let (objects, [read]) = process(&cluster, [name]);
        assert_eq!(value(&read, "k").await, 1);
        assert_eq!(read.log().end().await.unwrap().counter, of.next());

        save_and_trim(&cluster, name).await;

        let (_, [written]) = process(&cluster, ["c"]);
        assert_eq!(value(&written, "k").await, 2);
        let outcome = objects.transaction_outcome(of).await.unwrap();
        assert_eq!(outcome, Some(TransactionOutcome::Committed));
    }
}

/// GC-11: the outcome and the trim come while the replica loads the checked objects.
#[tokio::test(start_paused = true)]
async fn a_replica_that_finds_a_history_trimmed_looks_for_the_outcome_again() {
    let cluster = Cluster::new(1, 2, 3);
    read_two_and_die(&cluster).await;
    let (_, [written]) = process(&cluster, ["c"]);
    let (_, [read]) = process(&cluster, ["a"]);
    read.sync().await.unwrap();
    let manifests = format!("{:?}", crate::snapshot::stream_of(read.named()));
    let gate = Gate::new();
    let mut hold = Some(Fault::Hold(gate.clone()));
    cluster.rule(move |_, request| hold.take_if(|_| format!("{request:?}").contains(&manifests)));
    let overtakes = async {
        gate.arrived().await;
        let (objects, [a, _b]) = process(&cluster, ["a", "b"]);
        objects.sync().await.unwrap();
        trim_stream(&cluster, "a", a.snapshot().await.unwrap().as_of).await;
        gate.open();
    };

    // Unlike a read, this does not start over after a trim.
    let (state, ()) = join(written.at(Position(2)), overtakes).await;

    assert_eq!(state.unwrap().len(), 1);
}

/// X4: all objects of the replica would wait for as long as a large one takes to load.
#[tokio::test(start_paused = true)]
async fn a_replica_stops_loading_the_checked_objects_once_the_outcome_is_published() {
    let cluster = Cluster::new(1, 2, 3);
    let of = read_two_and_die(&cluster).await;
    let (_, [written]) = process(&cluster, ["c"]);
    let (other, [read]) = process(&cluster, ["a"]);
    let manifests = format!("{:?}", crate::snapshot::stream_of(read.named()));
    let gate = Gate::new();
    let held = gate.clone();
    cluster.rule(move |_, request| {
        format!("{request:?}")
            .contains(&manifests)
            .then(|| Fault::Hold(held.clone()))
    });
    let publishes = async {
        gate.arrived().await;
        let streams = ["a", "b", "c"].map(StreamId::of_name);
        let verdict = TransactionOutcome::Committed;
        publish_decision(other.log(), &streams, TransactionDecision { of, verdict }).await;
    };

    let clock = &other.log().host().clock;
    let both = join(value(&written, "k"), publishes);

    assert_eq!(clock.within(4 * WRITER_TIMEOUT, both).await.unwrap().0, 2);
}

/// X4: the writer has died, or its caller has given up.
#[tokio::test(start_paused = true)]
async fn a_replica_that_can_decide_publishes_before_the_others_load_anything() {
    let cluster = Cluster::new(1, 2, 3);
    let of = read_two_and_die(&cluster).await;
    let (objects, [_a, _b]) = process(&cluster, ["a", "b"]);
    objects.sync().await.unwrap();

    let log = objects.log();
    log.host().clock.sleep(WRITER_TIMEOUT * 5 / 4).await;

    assert_eq!(log.end().await.unwrap().counter, of.plus(2));
}

/// X4: otherwise the written map could never be read again.
#[tokio::test(start_paused = true)]
async fn a_transaction_is_aborted_if_a_checked_object_was_freed_before_it() {
    let cluster = Cluster::new(1, 2, 3);
    let of = read_two_and_die(&cluster).await;
    trim_stream(&cluster, "a", of).await;

    let (objects, [written]) = process(&cluster, ["c"]);

    assert_eq!(value(&written, "k").await, 0);
    let outcome = objects.transaction_outcome(of).await.unwrap();
    assert_eq!(
        outcome,
        Some(TransactionOutcome::Aborted(AbortReason::Late))
    );
}

/// 10.4: its copy of the checked map is unchanged, but other replicas could not confirm that.
#[tokio::test(start_paused = true)]
async fn a_paused_writer_does_not_commit_after_a_checked_object_has_ended() {
    for trimmed in 0..=2 {
        let cluster = Cluster::new(1, 2, 3);
        let (objects, [checked, written]) = process(&cluster, ["a", "c"]);
        checked.put("k", "1").await.unwrap();
        let gate = Gate::new();
        cluster.rule(once("q", "take tokens", Fault::Hold(gate.clone())));
        let paused = objects.transact(|txn| {
            txn.put(&written, "k", "2");
            txn.get(&checked, b"k")
        });
        let frees = async {
            gate.arrived().await;
            let (other, []) = process(&cluster, []);
            for _ in 0..2 {
                other
                    .end_stream(checked.stream(), Position::FIRST)
                    .await
                    .unwrap();
            }
            assert_eq!(other.log().end().await.unwrap().counter, Position(2));
            trim_stream(&cluster, "a", Position(trimmed)).await;
            gate.open();
        };

        let (answer, ()) = join(paused, frees).await;

        assert!(answer.is_err(), "{trimmed}");
        assert_eq!(value(&written, "k").await, 0);
        assert_eq!(value(&process(&cluster, ["c"]).1[0], "k").await, 0);
    }
}
