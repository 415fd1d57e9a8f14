//! Tests of the small object types, on a cluster in memory.

use std::cell::Cell;
use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use milonga_wire::{Position, Role, StreamId};

use crate::queue::QueueState;
use crate::retention::RetentionTask;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::transaction::commit::tests::append_untold;
use crate::{
    Counter, Map, Object, ObjectPart, Objects, PartVersion, PlayError, Queue, Register,
    RetentionPolicy, Set, Transaction, counter, queue, register, set,
};

fn objects(cluster: &Cluster) -> Objects {
    Objects::new(&cluster.client(Role::Trusted))
}

#[tokio::test(start_paused = true)]
async fn a_counter_counts_what_all_add() {
    let cluster = Cluster::new(1, 2, 3);
    let mut counters = vec![];
    for _ in 0..4 {
        counters.push(Counter::open(&objects(&cluster), "c").await.unwrap());
    }
    join_all(counters.iter().map(|counter| counter.add(5))).await;
    let mut sums: Vec<i64> = join_all(counters.iter().map(|counter| counter.add_and_get(-1)))
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    sums.sort_unstable();
    assert_eq!(sums, [16, 17, 18, 19]);
    counters[0].set(i64::MAX).await.unwrap();
    assert_eq!(counters[1].add_and_get(1).await.unwrap(), i64::MAX);
    assert_eq!(counters[2].get().await.unwrap(), i64::MAX);
}

/// O3, O6. One pass over a batch costs much less than one for each of its callers.
#[tokio::test(start_paused = true)]
async fn updates_that_share_a_batch_are_applied_together() {
    let cluster = Cluster::new(1, 2, 3);
    let counter = Counter::open(&objects(&cluster), "c").await.unwrap();
    counter.add_and_get(0).await.unwrap();
    Counter::open(&objects(&cluster), "c")
        .await
        .unwrap()
        .add(100)
        .await
        .unwrap();
    let add = async |by| {
        let outcome = counter.add_and_get(by).await.unwrap();
        (outcome, counter.read_stale(|state| state.value()))
    };

    let seen = join_all([add(1), add(2), add(3)]).await;

    assert_eq!(seen, [(101, 106), (103, 106), (106, 106)]);
}

/// O6: the first caller would have applied the batch.
#[tokio::test(start_paused = true)]
async fn updates_get_their_outcomes_though_the_first_of_their_batch_is_cancelled() {
    let cluster = Cluster::new(1, 2, 3);
    let counter = Counter::open(&objects(&cluster), "c").await.unwrap();
    counter.add_and_get(0).await.unwrap();
    let gate = Gate::new();
    cluster.rule(once("q", "take tokens", Fault::Hold(gate.clone())));
    let first = async {
        tokio::select! {
            biased;
            _ = counter.add_and_get(1) => panic!("its token is held"),
            () = gate.arrived() => gate.open(),
        }
    };
    let others = join_all([counter.add_and_get(2), counter.add_and_get(3)]);

    let ((), outcomes) = tokio::join!(first, others);

    let outcomes: Vec<_> = outcomes.into_iter().map(Result::unwrap).collect();
    assert_eq!(outcomes, [3, 6]);
}

/// O10.
#[tokio::test(start_paused = true)]
async fn a_waiter_is_woken_by_changes_of_its_object_alone() {
    let cluster = Cluster::new(1, 2, 3);
    let here = objects(&cluster);
    let there = objects(&cluster);
    let remote = Counter::open(&there, "c").await.unwrap();
    let other = Counter::open(&here, "other").await.unwrap();
    remote.add(1).await.unwrap();
    let own = Counter::open(&here, "c").await.unwrap();
    let checks = Cell::new(0);
    let mut waiting = pin!(own.wait_local(|_| {
        checks.set(checks.get() + 1);
        false
    }));
    let mut is_woken = || {
        assert!(waiting.as_mut().now_or_never().is_none());
        checks.replace(0) > 0
    };
    assert!(!is_woken(), "a copy that is not loaded");

    here.catch_up(None).await.unwrap();
    assert!(is_woken(), "a load");
    other.add_and_get(1).await.unwrap();
    here.sync().await.unwrap();
    assert!(!is_woken(), "an update of another object");
    own.add_and_get(1).await.unwrap();
    assert!(is_woken(), "an own update");
    remote.add(1).await.unwrap();
    other.sync().await.unwrap();
    assert!(is_woken(), "a round");
}

#[tokio::test(start_paused = true)]
async fn the_first_conditional_write_to_a_register_wins() {
    let cluster = Cluster::new(1, 2, 3);
    let register = Register::open(&objects(&cluster), "r").await.unwrap();
    assert_eq!(register.get().await.unwrap(), None);
    let first = register.set_if(None, "a").await.unwrap().unwrap();
    let late = register
        .set_if(None, "b")
        .await
        .unwrap()
        .unwrap_err()
        .unwrap();
    assert_eq!((late.version, &late.value[..]), (first, &b"a"[..]));
    let second = register.set_if(Some(first), "b").await.unwrap().unwrap();
    let third = register.set("c").await.unwrap();
    assert!(second < third);
    assert_eq!(register.get().await.unwrap().unwrap().version, third);
}

#[tokio::test(start_paused = true)]
async fn only_one_of_many_inserts_finds_the_element_new() {
    let cluster = Cluster::new(1, 2, 3);
    let mut sets = vec![];
    for _ in 0..4 {
        sets.push(Set::open(&objects(&cluster), "s").await.unwrap());
    }
    let inserted = join_all(sets.iter().map(|set| set.insert("x"))).await;
    assert_eq!(
        inserted
            .into_iter()
            .filter(|new| *new.as_ref().unwrap())
            .count(),
        1
    );
    sets[0].add("y").await.unwrap();
    assert!(sets[1].take("x").await.unwrap() && !sets[2].take("x").await.unwrap());
    sets[3].remove("nothing").await.unwrap();
    assert!(!sets[0].contains(b"x").await.unwrap() && sets[1].contains(b"y").await.unwrap());
}

/// Each element is taken once. A transaction takes one only together with its other writes.
#[tokio::test(start_paused = true)]
async fn every_element_of_a_queue_is_taken_once() {
    let cluster = Cluster::new(2, 2, 3);
    let mut workers = vec![];
    for _ in 0..4 {
        let objects = objects(&cluster);
        let queue = Queue::open(&objects, "q").await.unwrap();
        workers.push((queue, Set::open(&objects, "done").await.unwrap()));
    }
    for number in 0..20 {
        workers[0].0.push(number.to_string()).await.unwrap();
    }
    let working = workers
        .iter()
        .enumerate()
        .map(|(worker, (queue, done))| async move {
            let mut taken = vec![];
            loop {
                if worker % 2 == 0 {
                    let Some(element) = queue.pop().await.unwrap() else {
                        return taken;
                    };
                    taken.push(element.value);
                    continue;
                }
                let take = |txn: &mut Transaction<'_>| {
                    let front = txn.read(queue, |queue| queue.front().cloned())?;
                    if let Some(front) = &front {
                        txn.update(queue, &queue::QueueUpdate::PopIf(front.version));
                        txn.update(done, &crate::set::SetUpdate::Add(front.value.clone()));
                    }
                    Ok::<_, PlayError>(front)
                };
                match queue.objects().transact(take).await.unwrap().value {
                    Some(element) => taken.push(element.value),
                    None => return taken,
                }
            }
        });
    let taken = join_all(working).await;
    let done = workers[0].1.read(crate::set::SetState::len).await.unwrap();
    assert_eq!(done, taken[1].len() + taken[3].len());
    let mut all: Vec<Bytes> = taken.into_iter().flatten().collect();
    all.sort_unstable_by_key(|value| String::from_utf8_lossy(value).parse::<u32>().unwrap());
    let expected: Vec<Bytes> = (0..20)
        .map(|number: u32| Bytes::from(number.to_string()))
        .collect();
    assert_eq!(all, expected);
    assert!(workers[3].0.read(QueueState::is_empty).await.unwrap());
}

/// Every type survives a snapshot, and replays on from it alike.
#[test]
fn small_objects_come_back_from_their_images() {
    fn check<O: Object + PartialEq + std::fmt::Debug>(updates: Vec<O::Update>) {
        let mut state = O::default();
        for (position, update) in (0..).map(Position).zip(updates) {
            state.apply(position, update);
            let mut image = crate::ImageWriter::default();
            state.snapshot(&mut image);
            let mut image = crate::ImageReader::new(image.finish().0);
            assert_eq!(O::restore(&mut image).unwrap(), state);
        }
    }
    let bytes = Bytes::from_static;
    check::<QueueState>(vec![
        queue::QueueUpdate::Push(bytes(b"a")),
        queue::QueueUpdate::Push(bytes(b"b")),
        queue::QueueUpdate::Pop,
        queue::QueueUpdate::Push(bytes(b"c")),
        queue::QueueUpdate::Claim {
            owner: bytes(b"x"),
            lease_ms: 1,
        },
        queue::QueueUpdate::Claim {
            owner: bytes(b"y"),
            lease_ms: 1,
        },
        queue::QueueUpdate::Renew(Position(4)),
        queue::QueueUpdate::Expire {
            claim: Position(4),
            renewed: Position(6),
        },
        queue::QueueUpdate::Release(Position(5)),
        queue::QueueUpdate::Done(Position(5)),
    ]);
    check::<counter::CounterState>(vec![counter::CounterUpdate::Add(7)]);
    check::<register::RegisterState>(vec![register::RegisterUpdate::Set(bytes(b"a"))]);
    check::<set::SetState>(vec![
        set::SetUpdate::Add(bytes(b"a")),
        set::SetUpdate::Add(bytes(b"b")),
        set::SetUpdate::Remove(bytes(b"a")),
    ]);
}

/// A set that was rolled back has new versions for its elements.
#[test]
fn positions_of_elements_never_come_back() {
    use crate::set::{SetState, SetUpdate};
    let element = Bytes::from_static(b"a");
    let mut set = SetState::default();
    set.apply(Position(1), SetUpdate::Add(element.clone()));
    let before = set.clone();
    set.apply(Position(2), SetUpdate::Remove(element.clone()));
    set.reset(Position(3), before);
    assert_eq!(
        set.seen(&ObjectPart::Key(element)),
        Some(PartVersion::one(Some(Position(3))))
    );
}

/// O11. Regression: objects that were created then took updates, and could never be read.
#[tokio::test(start_paused = true)]
async fn objects_work_in_a_trimmed_log_whose_sequencer_does_not_know_their_streams() {
    let cluster = Cluster::new(1, 1, 1);
    let connect = || Objects::new(&cluster.client(Role::Control));
    let old = Counter::open(&connect(), "old").await.unwrap();
    let to = old.add(1).await.unwrap().next();
    let trim = RetentionTask::new(old.objects()).trim(to).await;
    assert_eq!(trim.unwrap().trimmed, to);
    let objects = connect();
    let checked = Map::open(&objects, "a").await;
    let written = Map::open(&objects, "b").await;
    let checked = checked.unwrap();
    let written = written.unwrap();
    let unused = ["cursors", "keeping"].map(StreamId::of_name);
    for stream in [checked.stream(), written.stream()]
        .into_iter()
        .chain(unused)
    {
        cluster.forget_stream(stream);
    }
    cluster.next_term().await;

    checked.put("k", "1").await.unwrap();
    append_untold(&objects, |txn| {
        txn.get(&checked, b"k").unwrap();
        txn.put(&written, "k", "2");
    })
    .await;

    let late = Map::open(&connect(), "b").await.unwrap();
    assert!(late.get(b"k").await.unwrap().is_some());
    let mut watch = late.watch(crate::Keys::all(), Position::FIRST);
    assert_eq!(watch.next().await.unwrap().key, "k");
    assert_eq!(late.get_at(b"k", to).await.unwrap(), None);
    RetentionPolicy::of(&connect()).needs().await.unwrap();
}
