//! Tests of roll-backs, on a cluster in memory.

use milonga_client::Options;
use milonga_wire::{Position, Role, StreamId};

use super::*;
use crate::codec::{ObjectRecord, ROLL_BACK_WINDOW, decode};
use crate::directory::DirectoryState;
use crate::testing::{Cluster, Fault};
use crate::transaction::commit::tests::{move_one, value};
use crate::{Counter, Map, Object, retention};

/// Several objects are reset at once, to any position, and restored again. Later replicas agree.
#[tokio::test(start_paused = true)]
async fn objects_roll_back_to_any_position_and_forward_again() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Trusted));
    let [one, other] = [
        Map::open(&objects, "one").await.unwrap(),
        Map::open(&objects, "other").await.unwrap(),
    ];
    let count = Counter::open(&objects, "count").await.unwrap();
    move_one(&objects, [&one, &other], "x").await;
    let mark = count.add(5).await.unwrap();
    move_one(&objects, [&one, &other], "x").await;
    let last = count.add(5).await.unwrap();
    let names = ["one", "other", "count"];

    let end = objects.log().end().await.unwrap().counter;
    let position = objects.roll_back(&names, mark).await.unwrap();
    // A pin preceded all other writes, and is removed by now.
    let pin = objects.log().read(end).await.unwrap();
    let pin = ObjectRecord::parse(pin.payload().unwrap());
    let Ok(ObjectRecord::Update(pin)) = pin else {
        panic!("{pin:?}");
    };
    let pin: retention::RetentionUpdate = decode(pin).unwrap();
    assert!(matches!(pin, retention::RetentionUpdate::Pin(pin) if pin.from == end));
    let pins = RetentionPolicy::of(&objects);
    let pins = pins.read(|state| state.pins().count());
    assert_eq!(pins.await.unwrap(), 0);
    let late = Objects::new(&cluster.client(Role::Trusted));
    for objects in [&objects, &late] {
        let [one, other] = [
            Map::open(objects, "one").await.unwrap(),
            Map::open(objects, "other").await.unwrap(),
        ];
        let count = Counter::open(objects, "count").await.unwrap();
        assert_eq!((value(&one, "x").await, value(&other, "x").await), (-1, 1));
        assert_eq!(count.get().await.unwrap(), 5);
        let version = one.get(b"x").await.unwrap().unwrap().version;
        assert_eq!(version, position);
    }
    objects.roll_back(&names, last).await.unwrap();
    assert_eq!((value(&one, "x").await, value(&other, "x").await), (-2, 2));
    assert_eq!(count.get().await.unwrap(), 10);
    // Back to before the object existed.
    objects.roll_back(&["one"], Position::FIRST).await.unwrap();
    assert_eq!((value(&one, "x").await, value(&other, "x").await), (0, 2));

    let beyond = objects.roll_back(&["one"], Position(9_999)).await;
    assert!(matches!(
        beyond,
        Err(RollBackError::At(AtError::BeyondEnd { .. }))
    ));
    let unknown = objects.roll_back(&["two"], mark).await;
    assert!(matches!(unknown, Err(RollBackError::NotFound(name)) if name == "two"));
}

/// R3: the snapshots of a roll-back are kept until a later snapshot replaces them. Replicas that
/// were left behind start from that one.
#[tokio::test(start_paused = true)]
async fn snapshots_of_a_roll_back_are_kept_while_a_replica_may_need_them() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let map = Map::open(&objects, "m").await.unwrap();
    let before = map.put("k", "1").await.unwrap();
    map.put("k", "2").await.unwrap();
    let slow = Objects::new(&cluster.client(Role::Trusted));
    let behind = Map::open(&slow, "m").await.unwrap();
    assert_eq!(value(&behind, "k").await, 2);

    let back = objects.roll_back(&["m"], before).await.unwrap();
    let stream = StreamId::of_name(DirectoryState::KIND);
    let directory = objects.host::<DirectoryState>(stream);
    let policy = RetentionPolicy::of(&objects);
    map.sync().await.unwrap();
    directory.snapshot().await.unwrap();
    policy.snapshot().await.unwrap();
    map.snapshot().await.unwrap();
    let need = async || {
        let needs = policy.needs().await.unwrap();
        needs
            .into_iter()
            .find(|need| need.what.to_string() == "object m")
    };
    assert!(need().await.unwrap().from < back, "{:?}", need().await);

    // Much later, no roll-back can refer to them.
    let sequencer_goes_on = ROLL_BACK_WINDOW / 1_000 + 1;
    for _ in 0..sequencer_goes_on {
        cluster.burn(1_000, &[]);
    }
    map.put("other", "1").await.unwrap();
    directory.snapshot().await.unwrap();
    policy.snapshot().await.unwrap();
    map.snapshot().await.unwrap();
    assert!(need().await.unwrap().from > back);
}

/// A reset to snapshots that are too old has no effect on any replica, and its writer gets an
/// error.
#[tokio::test(start_paused = true)]
async fn a_late_roll_back_does_nothing() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Trusted));
    let map = Map::open(&objects, "m").await.unwrap();
    map.put("k", "1").await.unwrap();
    let snapshot = map.snapshot().await.unwrap();
    map.put("k", "2").await.unwrap();
    for _ in 0..=ROLL_BACK_WINDOW / 1_000 {
        cluster.burn(1_000, &[]);
    }
    let mut writes = Writes::new();
    writes.reset(map.named(), snapshot.manifest);
    let record = writes.encode(vec![], None).unwrap();
    let (_, verdict) = objects.commit(&record).await.unwrap();
    assert_eq!(verdict, TransactionOutcome::Aborted(AbortReason::Late));
    assert_eq!(value(&map, "k").await, 2);
}

/// A reset whose pin may have expired has no effect either: its snapshots may be trimmed.
#[tokio::test(start_paused = true)]
async fn a_roll_back_that_stalled_for_too_long_changes_nothing() {
    let cluster = Cluster::new(2, 2, 3);
    let options = Options::default().with_deadline(PIN_LEASE);
    let objects = Objects::new(&cluster.client_with(Role::Trusted, options));
    let map = Map::open(&objects, "m").await.unwrap();
    let before = map.put("k", "1").await.unwrap();
    map.put("k", "2").await.unwrap();
    let clock = objects.log().host().clock.clone();
    let began = clock.now();
    cluster.rule(move |_, request| {
        let is_away = clock.now().since(began) <= PIN_LEASE / 2;
        (is_away && request.verb() == "write").then_some(Fault::LoseRequest)
    });
    let back = objects.roll_back(&["m"], before).await;
    assert!(matches!(back, Err(RollBackError::Late)), "{back:?}");
    assert_eq!(value(&map, "k").await, 2);
}
