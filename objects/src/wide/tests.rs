//! Tests of large updates and wide transactions, on a cluster in memory.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use milonga_client::{Log, Options};
use milonga_wire::{Position, Role, Span, StreamId, StreamTrim};
use tokio::task::JoinHandle;

use super::lookahead::StreamRecord;
use super::parts::{self, PART_BYTES};
use crate::codec::{self, WideRecord};
use crate::testing::{Cluster, Fault, Gate, once};
use crate::{
    DecideError, IdempotencyKey, ImageError, ImageReader, ImageWriter, Keys, Map, Object, Objects,
    PlayError, TransactError, Transaction, TransactionOutcome, UPDATE_BYTES_MAX, UpdateError, View,
    Writes,
};

/// Enough objects for two groups.
const OBJECTS: u8 = 66;
/// The home, another object of the first group, and one of the second.
const SAMPLES: [u8; 3] = [1, 2, OBJECTS];

/// The position and length of each update.
#[derive(Default)]
struct Journal(Vec<(Position, usize)>);

impl Object for Journal {
    const KIND: &'static str = "journal";
    type Update = Bytes;
    type Outcome = usize;

    fn apply(&mut self, position: Position, update: Bytes) -> usize {
        self.0.push((position, update.len()));
        self.0.len()
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.0);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        from.read_required().map(Self)
    }
}

fn stream(number: u8) -> StreamId {
    StreamId([number; 16])
}

fn process(cluster: &Cluster) -> Objects {
    let options = Options::default().with_deadline(Duration::from_secs(600));
    Objects::new(&cluster.client_with(Role::Trusted, options))
}

/// A new process with one object.
fn replica(cluster: &Cluster, number: u8) -> View<Journal> {
    process(cluster).host(stream(number))
}

/// A new process with all objects.
fn replicas(cluster: &Cluster) -> Vec<View<Journal>> {
    let objects = process(cluster);
    (1..=OBJECTS).map(|it| objects.host(stream(it))).collect()
}

async fn updates(view: &View<Journal>) -> Vec<(Position, usize)> {
    view.read(|journal| journal.0.clone()).await.unwrap()
}

/// An update that needs this many parts, all different.
fn large(parts: u8) -> Bytes {
    let mut all: Vec<_> = (1..parts).map(|fill| vec![fill; PART_BYTES]).collect();
    all.push(vec![0; 100]);
    all.concat().into()
}

async fn trim(cluster: &Cluster, stream: StreamId, to: Position) {
    let log = cluster.client(Role::Control);
    log.trim_streams(&[StreamTrim { stream, to }])
        .await
        .unwrap();
}

async fn save_and_trim(cluster: &Cluster, number: u8) {
    let saved = replica(cluster, number).snapshot().await.unwrap();
    trim(cluster, stream(number), saved.as_of).await;
}

/// Runs `write` until it has made `appends` appends with `log`. It goes on after `Cluster::heal`.
async fn interrupt<T: Send + 'static>(
    cluster: &Cluster,
    log: &Log,
    appends: u32,
    write: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let mut count = 0;
    cluster.rule(move |_, request| {
        let is_append = request.verb() == "take tokens";
        count += u32::from(is_append);
        (is_append && count > appends).then_some(Fault::LoseRequest)
    });
    let writer = tokio::spawn(write);
    log.host().clock.sleep(Duration::from_millis(400)).await;
    cluster.heal();
    cluster.cut(log.caller().name.as_str(), "q-0");
    writer
}

/// Reads all objects, and gives each an update whose length is the number of its earlier ones.
async fn extend_all(all: Vec<View<Journal>>) -> Result<Position, TransactError<PlayError>> {
    let done = all[0].objects().transact(|txn| {
        for view in &all {
            let count = txn.read(view, |journal| journal.0.len())?;
            txn.update(view, &vec![0; count].into());
        }
        Ok(())
    });
    Ok(done.await?.position.unwrap())
}

/// WIDE-1, WIDE-2.
#[tokio::test(start_paused = true)]
async fn a_large_update_takes_place_in_order_and_can_be_read_back() {
    let cluster = Cluster::new(2, 1, 3);
    let view = replica(&cluster, 1);
    let sent = [large(1), large(17), large(1)];
    let records = sent.each_ref().map(|update| view.record(update).unwrap());

    let results = view.update_batch(&records, view.log().space()).await;

    let (positions, outcomes): (Vec<_>, Vec<_>) = results.into_iter().map(Result::unwrap).unzip();
    assert_eq!(outcomes, [1, 2, 3]);
    assert_eq!(updates(&replica(&cluster, 1)).await, updates(&view).await);
    trim(&cluster, stream(1), positions[1]).await;
    let entry = view.log().read(positions[1]).await.unwrap();
    assert!(view.updates_at(&entry).await.unwrap().unwrap() == sent[1..2]);
    let refused = view.append(&vec![0; UPDATE_BYTES_MAX].into()).await;
    assert!(matches!(refused, Err(UpdateError::TooLarge { .. })));
}

/// WIDE-2: the writer comes back after a replica has gone on, also after a snapshot and its trim.
#[tokio::test(start_paused = true)]
async fn parts_that_come_too_late_have_no_effect() {
    for trims in [false, true] {
        let cluster = Cluster::new(1, 1, 1);
        let slow = replica(&cluster, 1);
        let log = slow.log().clone();
        let write = async move { slow.update(&large(5)).await };
        let writer = interrupt(&cluster, &log, 1, write).await;
        let other = replica(&cluster, 1);
        let (position, count) = other.update(&large(1)).await.unwrap();
        if trims {
            save_and_trim(&cluster, 1).await;
        }

        cluster.heal();
        let late = writer.await.unwrap();

        match late {
            Err(DecideError::Update(UpdateError::NotAppended(_))) => {}
            Err(DecideError::Update(UpdateError::Unresolved(_))) if trims => {}
            other => panic!("{other:?}"),
        }
        assert_eq!(count, 1);
        assert!(other.unsaved().bytes > 4 << 20, "a snapshot becomes due");
        assert_eq!(updates(&replica(&cluster, 1)).await, [(position, 100)]);
    }
}

/// WIDE-2.
#[tokio::test(start_paused = true)]
async fn a_snapshot_between_two_parts_holds_the_whole_update() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Trusted);
    let parts = parts::split([7; 16], &codec::update(&large(2)).unwrap());
    let both = [stream(1), stream(2)];
    let position = log.append_to(parts[0].clone(), &both).await.unwrap();
    let rest = async {
        log.host().clock.sleep(Duration::from_secs(1)).await;
        // Replicas of the other stream would not see it.
        let abandon = codec::wide(WideRecord::Abandon([7; 16]), b"");
        log.append_to(abandon, &both[..1]).await.unwrap();
        log.append_to(parts[1].clone(), &both).await.unwrap();
    };

    join(save_and_trim(&cluster, 1), rest).await;

    for number in [1, 2] {
        let found = updates(&replica(&cluster, number)).await;
        assert_eq!(found, [(position, large(2).len())]);
    }
}

/// O3: a replica that cannot append does not guess.
#[tokio::test(start_paused = true)]
async fn a_reader_waits_for_a_writer_to_abandon_an_update() {
    let cluster = Cluster::new(1, 1, 1);
    let writer = replica(&cluster, 1);
    let first = parts::split([7; 16], &large(2)).remove(0);
    writer.log().append_to(first, &[stream(1)]).await.unwrap();
    let reader: View<Journal> = Objects::new(&cluster.client(Role::Reader)).host(stream(1));

    assert!(matches!(
        reader.sync().await,
        Err(PlayError::Undecided { .. })
    ));
    writer.sync().await.unwrap();
    assert_eq!(updates(&reader).await, []);
}

/// WIDE-3, WIDE-5: the writer stops before each of its appends, and comes back much later.
#[tokio::test(start_paused = true)]
async fn a_wide_transaction_is_atomic_wherever_its_writer_stops() {
    for (appends, trims) in (1..=9).flat_map(|appends| [(appends, false), (appends, true)]) {
        let cluster = Cluster::new(1, 1, 1);
        let all = replicas(&cluster);
        all[0].objects().sync().await.unwrap();
        let writer = interrupt(&cluster, all[0].log(), appends, extend_all(all.clone())).await;
        if trims {
            save_and_trim(&cluster, 1).await;
        }
        let expected = updates(&replica(&cluster, OBJECTS)).await;
        replica(&cluster, 1).snapshot().await.unwrap();

        cluster.heal();
        let answer = writer.await.unwrap();

        // The sixth append is the vote.
        assert_eq!(expected.len(), usize::from(appends >= 6), "{appends}");
        match answer {
            Ok(position) => assert_eq!(expected, [(position, 0)]),
            Err(TransactError::Update(UpdateError::NotAppended(_))) => assert_eq!(expected, []),
            Err(TransactError::Update(UpdateError::Unresolved(_))) if trims => {}
            Err(error) => panic!("{appends}: {error}"),
        }
        for number in SAMPLES {
            assert_eq!(updates(&replica(&cluster, number)).await, expected);
            assert_eq!(updates(&all[usize::from(number) - 1]).await, expected);
        }
    }
}

/// X3, O8, WIDE-4: with other writers, readers, snapshots and terms in between.
#[tokio::test(start_paused = true)]
async fn concurrent_wide_transactions_are_serializable() {
    let cluster = Cluster::new(2, 1, 3);
    let writers = (0..3).map(|_| async {
        let all = replicas(&cluster);
        for _ in 0..2 {
            extend_all(all.clone()).await.unwrap();
        }
    });
    let observer = async {
        let objects = process(&cluster);
        let views = SAMPLES.map(|number| objects.host::<Journal>(stream(number)));
        let count = |txn: &mut Transaction<'_>| {
            let counts = views.iter().map(|it| txn.read(it, |it| it.0.len()));
            counts.collect::<Result<Vec<_>, _>>()
        };
        for round in 0.. {
            let counts = objects.transact(count).await.unwrap().value;
            assert_eq!(counts, [counts[0]; 3]);
            views[round % 3].snapshot().await.unwrap();
            if round % 4 == 3 {
                cluster.next_term().await;
            }
            if counts[0] == 6 {
                break;
            }
        }
    };

    join(join_all(writers), observer).await;

    let expected = updates(&replica(&cluster, 3)).await;
    assert!(expected.iter().map(|(_, length)| *length).eq(0..6));
    for number in SAMPLES {
        assert_eq!(updates(&replica(&cluster, number)).await, expected);
    }
}

/// WIDE-4: the snapshot's end lies between the two holds.
#[tokio::test(start_paused = true)]
async fn a_snapshot_after_a_hold_contains_the_transaction() {
    let cluster = Cluster::new(1, 1, 1);
    let objects = process(&cluster);
    let mut writes = Writes::new();
    (1..=OBJECTS).for_each(|it| writes.update_stream::<Journal>(stream(it), &large(1)));
    let log = objects.log().clone();
    let views = [2, OBJECTS].map(|number| replica(&cluster, number));
    for view in &views {
        view.sync().await.unwrap();
    }
    let writer = interrupt(
        &cluster,
        &log,
        2,
        async move { objects.append(writes).await },
    )
    .await;
    let hold = log.read(Position(1)).await.unwrap();
    let held = StreamRecord::of(&hold).unwrap().streams;
    let view = views.iter().find(|it| held.contains(&it.stream())).unwrap();
    let between = view.append(&Bytes::new()).await.unwrap();
    let gate = Gate::new();
    cluster.rule(once("u", "read", Fault::Hold(gate.clone())));
    let goes_on = async {
        gate.arrived().await;
        cluster.heal();
        gate.open();
        writer.await.unwrap().unwrap()
    };

    let (saved, position) = join(view.snapshot(), goes_on).await;

    assert!(saved.unwrap().as_of > position);
    let found = updates(&process(&cluster).host(view.stream())).await;
    assert_eq!(found, [(between, 0), (position, 100)]);
}

/// Regression: a restored cluster has lower terms than its source. It overlooked a wide transaction
/// until the next record, and so committed one that had a conflict with it.
#[tokio::test(start_paused = true)]
async fn a_wide_transaction_counts_in_a_cluster_that_has_other_terms() {
    let records_of = async |objects: u8| {
        let source = Cluster::new(1, 1, 1);
        source.next_term().await;
        let views = replicas(&source).into_iter().take(objects.into());
        extend_all(views.collect()).await.unwrap();
        let all = Span::new(Position::FIRST, Position(100));
        let entries = source.client(Role::Trusted).read_range(all).await.unwrap();
        Vec::from_iter(entries.iter().filter_map(StreamRecord::of))
    };
    let (mut records, conflicting) = (records_of(OBJECTS).await, records_of(2).await.remove(0));
    // It follows the last hold at once.
    records.insert(3, conflicting);
    let restored = Cluster::new(1, 1, 1);
    let log = restored.client(Role::Trusted);
    for record in records {
        log.append_to(record.payload, &record.streams)
            .await
            .unwrap();
    }
    let view = replica(&restored, 2);

    let then = view.at(Position(2)).await;
    let outcome = view.objects().transaction_outcome(Position(3)).await;

    assert_eq!(then.unwrap().0, [(Position(2), 0)]);
    assert!(
        matches!(outcome, Ok(Some(TransactionOutcome::Aborted(_)))),
        "{outcome:?}"
    );
}

/// WIDE-1, O9: maps keep values in the log, and watches have a replay of their own.
#[tokio::test(start_paused = true)]
async fn maps_work_with_transactions_of_many_bytes_and_objects() {
    for count in [3, OBJECTS] {
        let cluster = Cluster::new(1, 1, 1);
        let objects = process(&cluster);
        let maps: Vec<Map> = (1..=count).map(|it| objects.host(stream(it))).collect();
        maps[1].keep_in_log(Some(1_000)).await.unwrap();
        let value = Bytes::from(vec![7; 600_000]);
        let body = |txn: &mut Transaction<'_>| {
            maps.iter().for_each(|map| txn.put(map, "small", "v"));
            for key in ["a", "b"] {
                txn.put(&maps[1], key, value.clone());
            }
            Ok::<_, PlayError>(())
        };
        let once = objects.transaction().once(IdempotencyKey {
            key: "once".into(),
            lifetime: 1_000,
        });

        let position = once.run(body).await.unwrap().position.unwrap();

        assert_eq!(once.run(body).await.unwrap().repeats, Some(position));
        let outcome = objects.transaction_outcome(position).await.unwrap();
        assert_eq!(outcome, Some(TransactionOutcome::Committed));
        let late: Map = process(&cluster).host(stream(2));
        let change = late.watch(Keys::all(), Position::FIRST).next().await;
        assert_eq!(change.unwrap().position, position);
        for number in (3..=count).rev().take(2) {
            trim(&cluster, stream(number), position.next()).await;
        }
        assert!(late.get(b"b").await.unwrap().unwrap().value == value);
    }
}

/// The cost is not quadratic: a replica reads nothing about the other groups.
#[tokio::test(start_paused = true)]
async fn thousands_of_objects_take_two_records_for_each_group() {
    let cluster = Cluster::new(1, 1, 1);
    let objects = process(&cluster);
    let stream = |number: u32| StreamId::of_name(&number.to_string());
    let mut writes = Writes::new();
    (0..2_048).for_each(|it| writes.update_stream::<Journal>(stream(it), &large(1)));

    let position = objects.append(writes).await.unwrap();

    assert_eq!(objects.log().end().await.unwrap().counter.0, 3 + 2 * 32);
    for number in [0, 1_000, 2_047] {
        assert_eq!(
            updates(&objects.host(stream(number))).await,
            [(position, 100)]
        );
    }
}

/// GC-11 would put the transaction into a stream that its certificate does not name.
#[tokio::test(start_paused = true)]
async fn a_writer_may_read_objects_that_it_may_not_write() {
    let cluster = Cluster::new(1, 1, 1);
    let (host, mut caller) = cluster.connect(Role::Writer);
    caller.streams = vec![stream(1).to_string()];
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    let objects = Objects::new(&log);
    let [written, read] = [1, 2].map(|number| objects.host::<Journal>(stream(number)));

    let done = objects.transact(|txn| {
        txn.update(&written, &large(1));
        txn.read(&read, |_| ())
    });
    let position = done.await.unwrap().position.unwrap();

    assert_eq!(updates(&replica(&cluster, 1)).await, [(position, 100)]);
    assert_eq!(read.unsaved().updates, 0);
}
