//! Tests of snapshots, on a cluster in memory.

use bytes::Bytes;
use milonga_wire::{Position, Refusal, Request, Role, StreamId, UnitRequest};

use super::{manifests, stream_of, write};
use crate::codec;
use crate::counter::CounterState;
use crate::counter::CounterUpdate as Add;
use crate::map::MapUpdate;
use crate::replay::second_index_tests::Count;
use crate::testing::{Cluster, Fault};
use crate::transaction::commit::tests::{move_one, process, text, value};
use crate::{IdempotencyKey, Keys, Objects, PlayError, Writes};

/// A snapshot and the records behind it are equivalent to the whole history, with and without a
/// trim, and for idempotency keys.
#[tokio::test(start_paused = true)]
async fn a_start_from_a_snapshot_equals_a_full_replay() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map, other]) = process(&cluster, ["a", "b"]);
    let once = IdempotencyKey {
        key: Bytes::from("once"),
        lifetime: 1_000,
    };
    let put = |value: &'static str| MapUpdate::Put {
        key: Bytes::from("o"),
        value: Bytes::from(value),
    };
    map.update_once(once.clone(), &put("first")).await.unwrap();
    for round in 0..20 {
        move_one(&objects, [&map, &other], ["x", "y"][round % 2]).await;
    }
    let snapshot = map.snapshot().await.unwrap();
    other.snapshot().await.unwrap();
    for _ in 0..5 {
        move_one(&objects, [&map, &other], "x").await;
    }
    let expected = map.read(Clone::clone).await.unwrap();
    let (_, [from_start, _]) = process(&cluster, ["a", "b"]);
    assert_eq!(from_start.read(Clone::clone).await.unwrap(), expected);
    let control = cluster.client(Role::Control);
    control.trim(snapshot.needs).await.unwrap();

    let (late, [again]) = process(&cluster, ["a"]);
    assert_eq!(again.read(Clone::clone).await.unwrap(), expected);
    let (_, applied) = again.update_once(once, &put("second")).await.unwrap();
    assert!(
        matches!(applied, crate::UpdateOutcome::Repeated { .. }),
        "{applied:?}"
    );
    // States from the snapshot on are readable, earlier ones are trimmed.
    assert!(map.at(snapshot.as_of).await.is_ok());
    let gone = map.at(Position(snapshot.as_of.0 - 2)).await;
    assert!(
        matches!(gone, Err(crate::AtError::Play(PlayError::Trimmed(_)))),
        "{:?}",
        gone.err()
    );
    drop(late);
}

/// O3: updates in a snapshot are not applied again, and later ones are, also beside an object
/// without a snapshot.
#[tokio::test(start_paused = true)]
async fn a_start_from_a_snapshot_applies_each_update_once() {
    let cluster = Cluster::new(1, 2, 3);
    let stream = StreamId::of_name("counted");
    let (objects, []) = process(&cluster, []);
    let sum = objects.host::<CounterState>(stream);
    let mut last = Position::FIRST;
    for _ in 0..3 {
        (last, _) = sum.update(&Add::Add(1)).await.unwrap();
    }

    let snapshot = sum.snapshot().await.unwrap();
    sum.update(&Add::Add(1)).await.unwrap();

    assert_eq!(snapshot.as_of, last.next());
    let (late, []) = process(&cluster, []);
    let restored = late.host::<CounterState>(stream);
    let replayed = late.host::<Count<Add>>(stream);
    assert_eq!(restored.read(|sum| sum.value()).await.unwrap(), 4);
    assert_eq!(replayed.read(Count::value).await.unwrap(), 4);
    let (late, []) = process(&cluster, []);
    let restored = late.host::<CounterState>(stream);
    let replayed = late.host::<Count<Add>>(stream);
    late.sync().await.unwrap();
    assert_eq!(restored.read(|sum| sum.value()).await.unwrap(), 4);
    assert_eq!(replayed.read(Count::value).await.unwrap(), 4);
}

/// O3: a transaction contained in one object's snapshot is applied to the other objects only.
#[tokio::test(start_paused = true)]
async fn a_transaction_in_one_snapshot_is_applied_to_the_other_objects_only() {
    let cluster = Cluster::new(1, 2, 3);
    let both = |objects: &Objects| {
        ["one", "other"].map(|name| objects.host::<CounterState>(StreamId::of_name(name)))
    };
    let (objects, []) = process(&cluster, []);
    let [one, other] = both(&objects);
    let mut writes = Writes::new();
    writes.update(&one, &Add::Add(1));
    writes.update(&other, &Add::Add(1));
    objects.append(writes).await.unwrap();
    one.snapshot().await.unwrap();

    let (late, []) = process(&cluster, []);
    let counters = both(&late);
    late.sync().await.unwrap();
    for counter in counters {
        assert_eq!(counter.read(|sum| sum.value()).await.unwrap(), 1);
    }
}

/// One record resets several objects to snapshots at once. Values are restored, versions are not.
#[tokio::test(start_paused = true)]
async fn objects_roll_back_together_and_versions_do_not() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [one, other]) = process(&cluster, ["a", "b"]);
    let kept = one.put("kept", "1").await.unwrap();
    one.put("changed", "1").await.unwrap();
    other.put("gone later", "1").await.unwrap();
    let mut watch = one.watch(Keys::all(), Position::FIRST);
    let [here, there] = [
        one.snapshot().await.unwrap(),
        other.snapshot().await.unwrap(),
    ];
    one.put("changed", "2").await.unwrap();
    one.put("new", "2").await.unwrap();
    other.delete("gone later").await.unwrap();

    let mut writes = Writes::new();
    writes.reset(one.named(), here.manifest);
    writes.reset(other.named(), there.manifest);
    let position = objects.append(writes).await.unwrap();

    let (_, [fresh, _]) = process(&cluster, ["a", "b"]);
    for map in [&one, &fresh] {
        let all = map.scan(&Keys::all(), 9).await.unwrap().entries;
        let all: Vec<_> = all
            .iter()
            .map(|(key, found)| (&key[..], &found.value[..], found.version))
            .collect();
        assert_eq!(
            all,
            [
                (&b"changed"[..], &b"1"[..], position),
                (b"kept", b"1", kept)
            ]
        );
    }
    assert_eq!(
        other.get(b"gone later").await.unwrap().unwrap().version,
        position
    );
    let mut changes = vec![];
    while let Some(change) = watch.next_ready().await.unwrap() {
        changes.push((
            String::from_utf8_lossy(&change.key).into_owned(),
            change.value.map(|value| value[0]),
        ));
    }
    let change = |key: &str, value: Option<u8>| (key.to_owned(), value);
    let expected = [
        change("kept", Some(b'1')),
        change("changed", Some(b'1')),
        change("changed", Some(b'2')),
        change("new", Some(b'2')),
        change("changed", Some(b'1')),
        change("new", None),
    ];
    assert_eq!(changes, expected);
}

/// Parts that don't match their manifest are ignored.
#[tokio::test(start_paused = true)]
async fn a_snapshot_that_is_not_what_its_manifest_says_is_passed_over() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map]) = process(&cluster, ["a"]);
    map.put("k", "1").await.unwrap();
    map.snapshot().await.unwrap();
    let log = objects.log();
    let manifests = manifests(log, map.named()).await.unwrap();
    let (_, mut wrong) = manifests.into_iter().next().unwrap();
    map.put("k", "2").await.unwrap();
    wrong.crc ^= 1;
    wrong.as_of = log.end().await.unwrap().counter;
    let record = codec::manifest(wrong).unwrap();
    let stream = stream_of(map.named());
    log.append_to(record, &[stream]).await.unwrap();
    let (_, [late]) = process(&cluster, ["a"]);
    assert_eq!(value(&late, "k").await, 2);
}

/// If units accept only smaller records, the parts are smaller, too.
#[tokio::test(start_paused = true)]
async fn a_snapshot_is_cut_as_small_as_units_want_it() {
    let cluster = Cluster::new(2, 2, 3);
    let (_, [map]) = process(&cluster, ["a"]);
    for key in 0..20 {
        map.put(key.to_string(), vec![b'v'; 900]).await.unwrap();
    }
    let limit = 1_000;
    cluster.rule(move |_, request| match request {
        Request::Unit(UnitRequest::Write { slices, .. }) => {
            let mut lengths = slices.iter().flat_map(|slice| &slice.lengths);
            let large = lengths.find(|length| **length > limit)?;
            let refusal = Refusal::too_large("bytes in a record", *large as usize, limit);
            Some(Fault::Refuse(refusal))
        }
        _ => None,
    });
    let snapshot = map.snapshot().await.unwrap();
    assert!(snapshot.bytes > 18_000);
    cluster
        .client(Role::Control)
        .trim(snapshot.needs)
        .await
        .unwrap();
    let (_, [late]) = process(&cluster, ["a"]);
    let all = late.scan(&Keys::all(), 99).await.unwrap().entries;
    assert_eq!(all.len(), 20);
}

/// A reader that missed trimmed records loads a snapshot and continues.
#[tokio::test(start_paused = true)]
async fn a_view_that_missed_what_was_trimmed_starts_again_from_a_snapshot() {
    let cluster = Cluster::new(2, 2, 3);
    let (_, [map]) = process(&cluster, ["a"]);
    let (paused, [slow, quiet]) = process(&cluster, ["a", "quiet"]);
    map.put("k", "1").await.unwrap();
    quiet.put("k", "v").await.unwrap();
    assert_eq!(value(&slow, "k").await, 1);
    paused.sync().await.unwrap();
    for round in 2..10 {
        map.put("k", text(round)).await.unwrap();
    }
    let snapshot = map.snapshot().await.unwrap();
    map.put("k", "10").await.unwrap();
    cluster
        .client(Role::Control)
        .trim(snapshot.needs)
        .await
        .unwrap();

    assert_eq!(value(&slow, "k").await, 10);
    assert!(quiet.get_stale(b"k").unwrap().value.is(b"v"));
    assert_eq!(quiet.get(b"k").await.unwrap().unwrap().value, "v");
}

/// A replica that started from a snapshot and got no record since can write another snapshot, or
/// start a watch, without losing anything.
#[tokio::test(start_paused = true)]
async fn a_copy_loaded_from_a_snapshot_is_at_its_position() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [quiet, map]) = process(&cluster, ["quiet", "a"]);
    let stream = StreamId::of_name("counter");
    let counter = objects.host::<CounterState>(stream);
    quiet.put("k", "v").await.unwrap();
    counter.append(&Add::Add(5)).await.unwrap();
    let put = map.put("k", "1").await.unwrap();
    let earlier = counter.snapshot().await.unwrap();
    map.snapshot().await.unwrap();

    let (objects, [_quiet, map]) = process(&cluster, ["quiet", "a"]);
    let counter = objects.host::<CounterState>(stream);
    let again = counter.snapshot().await.unwrap();
    assert!(again.as_of >= earlier.as_of, "{again:?} {earlier:?}");
    let late = Objects::new(&cluster.client(Role::Trusted));
    let counter = late.host::<CounterState>(stream);
    assert_eq!(counter.read(|state| state.value()).await.unwrap(), 5);

    assert_eq!(value(&map, "k").await, 1);
    let mut watch = map.watch(Keys::all(), put.next());
    assert_eq!(watch.next_ready().await.unwrap(), None);
}

/// The snapshot with the highest position is used, though an older one was finished later.
#[tokio::test(start_paused = true)]
async fn a_snapshot_that_was_written_slowly_hides_no_newer_one() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map]) = process(&cluster, ["a"]);
    map.put("k", "1").await.unwrap();
    map.sync().await.unwrap();
    let (as_of, image) = {
        let replay_state = objects.replay_state();
        let object = replay_state.object(map.named()).unwrap();
        (
            replay_state.next_position(map.stream(), object),
            object.snapshot(),
        )
    };
    map.put("k", "2").await.unwrap();
    let newer = map.snapshot().await.unwrap();
    cluster
        .client(Role::Control)
        .trim(newer.needs)
        .await
        .unwrap();
    let slow = write(map.log(), map.named().clone(), as_of, false, image, None).await;
    assert!(slow.unwrap().manifest > newer.manifest);

    let (_, [late]) = process(&cluster, ["a"]);
    assert_eq!(value(&late, "k").await, 2);
}

/// A transaction restarts objects from a snapshot, like a read.
#[tokio::test(start_paused = true)]
async fn a_transaction_over_what_missed_a_trim_starts_again_from_a_snapshot() {
    let cluster = Cluster::new(2, 2, 3);
    let (_, [map]) = process(&cluster, ["a"]);
    let (slow, [late, other]) = process(&cluster, ["a", "b"]);
    map.put("x", "1").await.unwrap();
    slow.sync().await.unwrap();
    map.put("x", "2").await.unwrap();
    let snapshot = map.snapshot().await.unwrap();
    let control = cluster.client(Role::Control);
    control.trim(snapshot.needs).await.unwrap();

    move_one(&slow, [&late, &other], "x").await;
    assert_eq!((value(&map, "x").await, value(&other, "x").await), (1, 1));
}

/// Regression: a read reloaded only once. The second trim comes before each request in turn.
#[tokio::test(start_paused = true)]
async fn a_read_loads_again_if_another_trim_overtakes_its_reload() {
    for held in 0.. {
        let cluster = Cluster::new(1, 1, 3);
        let [writer, reader] = [(); 2].map(|()| {
            process(&cluster, [])
                .0
                .host::<CounterState>(StreamId::of_name("counted"))
        });
        let control = cluster.client(Role::Control);
        let overtake = async || {
            writer.update(&Add::Add(1)).await.unwrap();
            control
                .trim(writer.snapshot().await.unwrap().needs)
                .await
                .unwrap();
        };
        reader.update(&Add::Add(1)).await.unwrap();
        overtake().await;
        let gate = miniature::Gate::new();
        let mut faults = (0..held)
            .map(|_| None)
            .chain([Some(Fault::Hold(gate.clone()))]);
        cluster.rule(move |_, _| faults.next().flatten());

        let mut read = Box::pin(reader.read(|sum| sum.value()));
        tokio::select! {
            biased;
            () = gate.arrived() => {}
            sum = &mut read => return assert_eq!(sum.unwrap(), 2),
        }
        overtake().await;
        gate.open();

        let sum = read.await;
        assert!(matches!(sum, Ok(2 | 3)), "request {held}: {sum:?}");
    }
}
