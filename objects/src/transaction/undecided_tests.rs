//! Tests of transactions that some replicas cannot decide, on a cluster in memory.

use milonga_wire::{Role, StreamId};

use crate::codec::{AbortReason, ObjectId, TransactionDecision, TransactionOutcome, VersionCheck};
use crate::replay::player::publish_decision;
use crate::testing::Cluster;
use crate::transaction::commit::tests::{number, process, text, value};
use crate::{
    Map, ObjectPart, Objects, PartVersion, PlayError, RetentionPolicy, Transaction, Writes,
};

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
        &encoded.streams[..1],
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

/// R4. Regression: the written map could never be read again.
#[tokio::test(start_paused = true)]
async fn a_checked_object_is_removed_after_its_transactions_are_decided() {
    let cluster = Cluster::new(1, 2, 3);
    let open = async |name| {
        let objects = Objects::new(&cluster.client(Role::Writer));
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
    let admin = RetentionPolicy::of(&Objects::new(&cluster.client(Role::Admin)));

    admin.decide_checks_of("a").await.unwrap();
    admin.decide_checks_of("a").await.unwrap();
    let end = written.log().end().await.unwrap().counter;
    admin.objects().remove("a").await.unwrap();

    admin.objects().directory().snapshot().await.unwrap();
    admin.objects().log().trim(before.next()).await.unwrap();
    assert_eq!(value(&open("b").await, "k").await, 2);
    assert_eq!(end, of.plus(2), "one decision is appended");
}
