//! Tests of map leases, on a cluster in memory, and of their state against a simple model.

use std::collections::{BTreeMap, BTreeSet};

use milonga_client::Options;
use milonga_wire::Role;
use proptest::prelude::*;

use super::*;
use crate::map::{Keys, MapState};
use crate::testing::{Cluster, Fault};
use crate::transaction::commit::tests::process;
use crate::{
    IdempotencyKey, ImageReader, ImageWriter, Isolation, Object, ObjectPart, Objects, PartVersion,
    TransactError, Transaction, Writes,
};

const TTL: Duration = Duration::from_secs(3);

fn open(cluster: &Cluster) -> Map {
    let (_, [map]) = process(cluster, ["m"]);
    map
}

fn put(key: &'static str, lease: Position) -> MapUpdate {
    MapUpdate::PutLeased {
        key: Bytes::from(key),
        value: Bytes::from("v"),
        lease,
        expect: None,
    }
}

async fn keys(map: &Map) -> Vec<String> {
    let page = map.scan(&Keys::all(), usize::MAX).await.unwrap();
    page.entries
        .iter()
        .map(|(key, _)| String::from_utf8(key.to_vec()).unwrap())
        .collect()
}

/// Regression: a service went on to believe that it was registered.
#[tokio::test(start_paused = true)]
async fn leases_and_claims_end_with_their_object() {
    let objects = Objects::new(&Cluster::new(1, 1, 1).client(Role::Trusted));
    let map = Map::open(&objects, "m").await.unwrap();
    let queue = crate::Queue::open(&objects, "q").await.unwrap();
    queue.push("job").await.unwrap();
    let lease = map.grant(TTL).await.unwrap();
    let claimed = queue.claim("worker", TTL).await.unwrap().unwrap();

    for name in ["m", "q"] {
        objects.remove(name).await.unwrap();
    }

    assert!(map.renew(lease.id()).await.is_err());
    assert!(!lease.renew().await.unwrap());
    objects.log().host().clock.sleep(2 * TTL).await;
    assert!(!claimed.is_held());
}

/// Grants a lease without renewal.
async fn grant(map: &Map) -> Position {
    let ttl_ms = TTL.as_millis() as u64;
    let (lease, _) = map.update(&MapUpdate::Grant { ttl_ms }).await.unwrap();
    lease
}

/// Y4: a watch returns each removed key once, in order, with the position where the lease ended.
#[tokio::test(start_paused = true)]
async fn the_keys_of_a_process_that_dies_go_when_its_lease_is_over() {
    let cluster = Cluster::new(2, 2, 3);
    let owner = open(&cluster);
    let other = open(&cluster);
    let clock = other.log().host().clock.clone();
    let lease = owner.grant(TTL).await.unwrap();
    for key in ["b", "a", "c", "d"] {
        owner.put_leased(key, "v", lease.id()).await.unwrap();
    }
    owner.put("c", "of its own").await.unwrap();
    owner
        .cas("d", ExpectedValue::value("v"), "too")
        .await
        .unwrap();
    assert_eq!(
        other.read(|state| state.lease_of(b"a")).await.unwrap(),
        Some(lease.id())
    );
    let end = other.log().end().await.unwrap().position;
    let mut watch = other.watch(Keys::all(), end);

    clock.sleep(TTL * 3).await;
    assert_eq!(watch.next_ready().await.unwrap(), None, "it is renewed");
    let began = clock.now();
    drop((lease, owner));
    let [first, second] = [watch.next().await.unwrap(), watch.next().await.unwrap()];

    let waited = clock.now().since(began);
    assert!(waited >= TTL * 2 / 3 && waited < TTL * 2, "{waited:?}");
    assert_eq!(
        [(&first.key[..], &first.value), (&second.key, &second.value)],
        [(&b"a"[..], &None), (b"b", &None)]
    );
    assert_eq!(first.position, second.position);
    assert_eq!(keys(&other).await, ["c", "d"]);
    assert_eq!(watch.next_ready().await.unwrap(), None);
    assert!(other.leases().await.unwrap().is_empty());
}

/// Y2, Y3: only positions of entries count.
#[tokio::test(start_paused = true)]
async fn a_lease_that_was_renewed_lives_and_one_that_ended_does_not_come_back() {
    let cluster = Cluster::new(1, 2, 3);
    let map = open(&cluster);
    let other = open(&cluster);
    let lease = grant(&map).await;
    map.put_leased("k", "v", lease).await.unwrap();
    assert_eq!(map.renew(lease).await.unwrap(), TTL);
    let late = MapUpdate::Expire {
        lease,
        renewed: lease,
    };
    let (_, outcome) = other.update(&late).await.unwrap();
    assert!(
        matches!(outcome, MapOutcome::LeaseAlive { .. }),
        "{outcome:?}"
    );
    assert_eq!(map.lease(lease).await.unwrap().unwrap().keys.len(), 1);

    assert_eq!(other.revoke(lease).await.unwrap(), 1);

    assert_eq!(keys(&map).await, [""; 0]);
    let ended = [
        map.renew(lease).await.err(),
        map.revoke(lease).await.err(),
        map.keep(lease).await.err(),
        map.put_leased("k", "v", lease).await.err(),
        map.cas_leased("k", ExpectedValue::Absent, "v", lease)
            .await
            .err(),
        map.put_leased("k", "v", Position(99)).await.err(),
    ];
    for why in ended {
        assert!(matches!(why, Some(LeaseError::Ended(_))), "{why:?}");
    }
    assert_eq!(keys(&map).await, [""; 0]);
    let short = map.grant(Duration::from_millis(999)).await;
    assert!(matches!(short.err(), Some(LeaseError::TooShort(_))));
}

#[tokio::test(start_paused = true)]
async fn a_conditional_write_binds_its_key_only_if_it_takes_place() {
    let cluster = Cluster::new(1, 2, 3);
    let map = open(&cluster);
    let lease = map.grant(TTL).await.unwrap();
    map.put("k", "mine").await.unwrap();
    let cas = |expect| map.cas_leased("k", expect, "new", lease.id());

    let conflict = cas(ExpectedValue::Absent).await.unwrap();
    assert!(
        matches!(conflict, CasResult::Conflict { .. }),
        "{conflict:?}"
    );
    assert_eq!(map.read(|state| state.lease_of(b"k")).await.unwrap(), None);
    let done = cas(ExpectedValue::value("mine")).await.unwrap();
    let CasResult::Done(position) = done else {
        panic!("{done:?}");
    };
    let outcome = map.outcome_at(position).await.unwrap();
    assert_eq!(outcome, Some(MapOutcome::Put));
    assert_eq!(
        map.read(|state| state.lease_of(b"k")).await.unwrap(),
        Some(lease.id())
    );

    // A retry after the end of the lease gets the first outcome.
    let once = IdempotencyKey {
        key: Bytes::from("once"),
        lifetime: 1_000,
    };
    let again = put("k", lease.id());
    map.update_once(once.clone(), &again).await.unwrap();
    lease.revoke().await.unwrap();
    let (_, applied) = map.update_once(once, &again).await.unwrap();
    assert!(
        matches!(
            applied,
            crate::UpdateOutcome::Repeated {
                outcome: Some(MapOutcome::Put),
                ..
            }
        ),
        "{applied:?}"
    );
    assert_eq!(keys(&map).await, [""; 0]);
}

/// The part that a transaction depends on.
#[derive(Clone, Copy, Debug)]
enum On {
    Key,
    Keys,
    /// The transaction binds a key to this lease.
    Lease(Position),
}

/// Returns true if a transaction that depends on `on` commits although `between` precedes it.
async fn commits(cluster: &Cluster, on: On, between: &MapUpdate) -> bool {
    let (objects, [map]) = process(cluster, ["m"]);
    objects.sync().await.unwrap();
    let encoded = {
        let replay_state = objects.replay_state();
        let mut txn = Transaction::new(&replay_state, Isolation::Serializable);
        match on {
            On::Key => drop(txn.get(&map, b"k").unwrap()),
            On::Keys => drop(txn.scan(&map, &Keys::prefix("k"), 9).unwrap()),
            On::Lease(lease) => txn.put_leased(&map, "done", "yes", lease),
        }
        if !matches!(on, On::Lease(_)) {
            txn.put(&map, "done", "yes");
        }
        let (checks, writes) = txn.finish().unwrap();
        writes.encode(checks, None).unwrap()
    };
    map.append(between).await.unwrap();
    let log = objects.log();
    let position = log
        .append_to(encoded.record, &encoded.streams)
        .await
        .unwrap();
    let done = map.get(b"done").await.unwrap();
    done.is_some_and(|done| done.version == position)
}

/// X3: removing a key with its lease is a write of that key. A renewal is not, and does not affect
/// transactions that bind keys.
#[tokio::test(start_paused = true)]
async fn a_transaction_conflicts_with_the_end_of_a_lease_whose_keys_it_read_and_with_no_renewal() {
    let cluster = Cluster::new(1, 2, 3);
    let map = open(&cluster);
    for kind in 0..3 {
        let lease = grant(&map).await;
        let idle = grant(&map).await;
        map.put_leased("k", "v", lease).await.unwrap();
        let on = [On::Key, On::Keys, On::Lease(lease)][kind];
        for (between, expected) in [
            (MapUpdate::Renew(lease), true),
            (MapUpdate::Revoke(idle), true),
            (MapUpdate::Revoke(lease), false),
        ] {
            let done = commits(&cluster, on, &between).await;
            assert_eq!(done, expected, "{between:?}, {on:?}");
        }
    }
}

/// O8: with an ended lease, none of the writes takes place, and there is no second attempt.
#[tokio::test(start_paused = true)]
async fn a_transaction_that_binds_a_key_takes_place_only_while_the_lease_lives() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [map, other]) = process(&cluster, ["m", "other"]);
    let lease = grant(&map).await;
    let bind = || async {
        let body = |txn: &mut Transaction<'_>| {
            txn.put(&other, "k", "v");
            txn.put_leased(&map, "k", "v", lease);
            txn.get(&map, b"k")
        };
        objects.transact(body).await
    };
    let done = bind().await.unwrap();
    assert_eq!(done.value.unwrap(), "v");
    let bound = map.lease(lease).await.unwrap().unwrap();
    assert_eq!(bound.keys.iter().collect::<Vec<_>>(), [&Bytes::from("k")]);
    // A replica of the other map alone gets the published outcome.
    let (_, [elsewhere]) = process(&cluster, ["other"]);
    assert!(elsewhere.get(b"k").await.unwrap().is_some());
    map.revoke(lease).await.unwrap();
    other.delete("k").await.unwrap();

    let late = bind().await;

    let Err(TransactError::Conflict(abort)) = late else {
        panic!("{late:?}");
    };
    assert_eq!(
        (&abort.part, abort.attempts),
        (&ObjectPart::Lease(lease), 1)
    );
    assert!(abort.to_string().contains("grant another"), "{abort}");
    assert!(elsewhere.get(b"k").await.unwrap().is_none());
}

fn asked(cluster: &Cluster) -> usize {
    cluster.count(|_| true)
}

/// Unused features cost nothing, and background work ends with the last view.
#[tokio::test(start_paused = true)]
async fn nothing_is_asked_while_a_map_has_no_leases_or_is_not_open() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [map, other]) = process(&cluster, ["m", "other"]);
    let clock = objects.log().host().clock.clone();
    let hour = Duration::from_secs(3_600);
    map.put("k", "v").await.unwrap();
    other.put("k", "v").await.unwrap();
    objects.sync().await.unwrap();
    cluster.forget();
    clock.sleep(hour).await;
    assert_eq!(asked(&cluster), 0);

    let lease = grant(&map).await;
    clock.sleep(TTL * 2).await;
    assert!(map.lease(lease).await.unwrap().is_none(), "it is watched");
    clock.sleep(TTL).await;
    cluster.forget();
    clock.sleep(hour).await;
    assert_eq!(asked(&cluster), 0, "none is left");

    let lease = grant(&map).await;
    drop(map);
    clock.sleep(TTL).await;
    cluster.forget();
    clock.sleep(hour).await;
    assert_eq!(asked(&cluster), 0, "the map is closed");

    let stream = milonga_wire::StreamId::of_name("m");
    let again: Map = objects.host(stream);
    assert!(again.lease(lease).await.unwrap().is_some());
    clock.sleep(TTL * 2).await;
    assert!(again.lease(lease).await.unwrap().is_none());

    // The process drops everything while it has a lease.
    let kept = again.grant(TTL).await.unwrap();
    assert!(kept.is_held());
    let weak = objects.downgrade();
    drop((objects, again, other, kept));
    clock.sleep(TTL).await;
    assert!(weak.upgrade().is_none());
    cluster.forget();
    clock.sleep(hour).await;
    assert_eq!(asked(&cluster), 0);
}

/// A client without write permission leaves expiry to others.
#[tokio::test(start_paused = true)]
async fn a_reader_ends_no_lease() {
    let cluster = Cluster::new(1, 2, 3);
    let map = open(&cluster);
    let lease = grant(&map).await;
    map.put_leased("k", "v", lease).await.unwrap();
    let stream = map.stream();
    drop(map);
    let reader: Map = Objects::new(&cluster.client(Role::Reader)).host(stream);
    assert_eq!(keys(&reader).await, ["k"]);
    cluster.forget();
    let clock = reader.log().host().clock.clone();
    clock.sleep(TTL * 4).await;
    assert_eq!(asked(&cluster), 0);
    assert_eq!(keys(&reader).await, ["k"]);

    let writer = open(&cluster);
    assert_eq!(keys(&writer).await, ["k"]);
    clock.sleep(TTL * 2).await;
    assert_eq!(keys(&reader).await, [""; 0]);
}

/// Time without access to the log does not count against a lease.
#[tokio::test(start_paused = true)]
async fn a_log_that_was_out_of_reach_ends_no_lease() {
    let cluster = Cluster::new(1, 2, 3);
    let options = Options::default().with_deadline(Duration::from_millis(500));
    let log = cluster.client_with(Role::Trusted, options);
    let map: Map = Objects::new(&log).host(milonga_wire::StreamId::of_name("m"));
    let lease = grant(&map).await;
    map.put_leased("k", "v", lease).await.unwrap();
    let clock = log.host().clock.clone();

    cluster.rule(|_, _| Some(Fault::LoseRequest));
    clock.sleep(TTL * 3).await;
    cluster.heal();
    clock.sleep(TTL / 2).await;

    assert_eq!(keys(&map).await, ["k"]);
    map.renew(lease).await.unwrap();
    clock.sleep(TTL * 2).await;
    assert_eq!(keys(&map).await, [""; 0]);
}

/// The handle reports the end of its lease, whether another client ended it or renewals failed for
/// too long.
#[tokio::test(start_paused = true)]
async fn the_holder_of_a_lease_notices_that_it_is_over() {
    let cluster = Cluster::new(1, 2, 3);
    let map = open(&cluster);
    let other = open(&cluster);
    let clock = map.log().host().clock.clone();
    let lease = map.grant(TTL).await.unwrap();
    other.revoke(lease.id()).await.unwrap();
    assert!(lease.is_held(), "it was not told yet");
    let began = clock.now();
    lease.lost().await;
    assert!(!lease.is_held() && clock.now().since(began) < TTL * 2 / 3);
    assert!(!lease.renew().await.unwrap());
    lease.revoke().await.unwrap();

    let kept = grant(&other).await;
    let kept = map.keep(kept).await.unwrap();
    assert_eq!(kept.ttl(), TTL);
    cluster.rule(|to, _| to.starts_with('q').then_some(Fault::LoseRequest));
    let began = clock.now();
    kept.lost().await;
    let held = clock.now().since(began);
    assert!(held >= TTL * 2 / 3 && held <= TTL * 4 / 3, "{held:?}");
}

/// A replica that starts from a snapshot watches the leases in it.
#[tokio::test(start_paused = true)]
async fn a_map_that_starts_from_a_snapshot_has_its_leases() {
    let cluster = Cluster::new(1, 2, 3);
    let map = open(&cluster);
    let lease = grant(&map).await;
    map.put_leased("k", "v", lease).await.unwrap();
    map.put("other", "v").await.unwrap();
    let snapshot = map.snapshot().await.unwrap();
    let control = cluster.client(Role::Control);
    control.trim(snapshot.needs).await.unwrap();
    let expected = map.leases().await.unwrap();
    drop(map);

    let late = open(&cluster);
    assert_eq!(late.leases().await.unwrap(), expected);
    late.log().host().clock.sleep(TTL * 2).await;
    assert_eq!(keys(&late).await, ["other"]);
}

/// Y2: a roll-back restores neither an ended lease nor its keys.
#[tokio::test(start_paused = true)]
async fn a_roll_back_leaves_the_leases_as_they_are() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [map]) = process(&cluster, ["m"]);
    let over = grant(&map).await;
    let lifetime = map.grant(TTL).await.unwrap();
    map.put_leased("a", "v", over).await.unwrap();
    let b = map.put_leased("b", "v", lifetime.id()).await.unwrap();
    map.put_leased("c", "v", lifetime.id()).await.unwrap();
    map.put("d", "v").await.unwrap();
    let mut watch = map.watch(Keys::all(), Position::FIRST);
    while watch.next_ready().await.unwrap().is_some() {}
    let snapshot = map.snapshot().await.unwrap();
    map.revoke(over).await.unwrap();
    let newer = map.grant(TTL).await.unwrap();
    map.put("c", "v").await.unwrap();
    map.put_leased("d", "v", newer.id()).await.unwrap();
    map.put_leased("e", "v", newer.id()).await.unwrap();
    while watch.next_ready().await.unwrap().is_some() {}

    let mut writes = Writes::new();
    writes.reset(map.named(), snapshot.manifest);
    let position = objects.append(writes).await.unwrap();

    let mut found = vec![];
    for key in keys(&map).await {
        let version = map.get(key.as_bytes()).await.unwrap().unwrap().version;
        let lease = map.read(|state| state.lease_of(key.as_bytes())).await;
        found.push((version, lease.unwrap(), key));
    }
    let expected = [
        (b, Some(lifetime.id()), "b".to_owned()),
        (position, Some(lifetime.id()), "c".to_owned()),
        (position, None, "d".to_owned()),
    ];
    assert_eq!(found, expected);
    let mut changes = vec![];
    while let Some(change) = watch.next_ready().await.unwrap() {
        changes.push((
            String::from_utf8_lossy(&change.key).into_owned(),
            change.value.is_some(),
        ));
    }
    let change = |key: &str, is_there| (key.to_owned(), is_there);
    assert_eq!(
        changes,
        [change("c", true), change("d", true), change("e", false)]
    );
    let all = map.leases().await.unwrap();
    let all: Vec<Position> = all.iter().map(|(lease, _)| *lease).collect();
    assert_eq!(all, [lifetime.id(), newer.id()]);
    assert!(newer.is_held());
}

/// Old logs must stay readable: these bytes never change.
#[test]
fn encodings_of_lease_updates_never_change() {
    let lease = Position(300);
    let [put, cas] = [None, Some(ExpectedValue::Absent)].map(|expect| MapUpdate::PutLeased {
        key: Bytes::from("k"),
        value: Bytes::from("v"),
        lease,
        expect,
    });
    let renewed = Position(5);
    for (update, bytes) in [
        (MapUpdate::Grant { ttl_ms: 7 }, &[3, 7][..]),
        (MapUpdate::Renew(lease), &[4, 172, 2]),
        (MapUpdate::Revoke(lease), &[5, 172, 2]),
        (MapUpdate::Expire { lease, renewed }, &[6, 172, 2, 5]),
        (put, &[7, 1, b'k', 1, b'v', 172, 2, 0]),
        (cas, &[7, 1, b'k', 1, b'v', 172, 2, 1, 0]),
    ] {
        assert_eq!(postcard::to_vec(&update).unwrap(), bytes);
    }
    let part = postcard::to_vec(&ObjectPart::Lease(lease)).unwrap();
    assert_eq!(part, [3, 172, 2]);
}

/// Steps of the test. Leases are chosen by number, renewals by age.
#[derive(Clone, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    Cas(u8, bool),
    Bind(u8, usize, Option<bool>),
    Grant,
    Renew(usize),
    Revoke(usize),
    Expire(usize, bool),
    Keep,
    Reset,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || 0_u8..4;
    let lease = || 0_usize..6;
    prop_oneof![
        2 => key().prop_map(Step::Put),
        2 => key().prop_map(Step::Delete),
        1 => (key(), any::<bool>()).prop_map(|(key, absent)| Step::Cas(key, absent)),
        6 => (key(), lease(), any::<Option<bool>>())
            .prop_map(|(key, lease, absent)| Step::Bind(key, lease, absent)),
        3 => Just(Step::Grant),
        2 => lease().prop_map(Step::Renew),
        1 => lease().prop_map(Step::Revoke),
        2 => (lease(), any::<bool>()).prop_map(|(lease, newest)| Step::Expire(lease, newest)),
        1 => Just(Step::Keep),
        1 => Just(Step::Reset),
    ]
}

/// Content of the keys: value, version, lease.
type Keyed = BTreeMap<Bytes, (Bytes, Position, Option<Position>)>;

/// A simple model of a map with leases: for each live lease, its last renewal.
#[derive(Clone, Default)]
struct Model {
    keys: Keyed,
    leases: BTreeMap<Position, Position>,
}

impl Model {
    fn apply(&mut self, position: Position, update: &MapUpdate) {
        let holds = |keys: &Keyed, key, expect: &ExpectedValue| match (keys.get(key), expect) {
            (None, ExpectedValue::Absent) => true,
            (Some((found, ..)), ExpectedValue::Value(value)) => found == value,
            _ => false,
        };
        match update.clone() {
            MapUpdate::Put { key, value } => {
                self.keys.insert(key, (value, position, None));
            }
            MapUpdate::Delete(key) => {
                self.keys.remove(&key);
            }
            MapUpdate::Cas { key, expect, value } => {
                if holds(&self.keys, &key, &expect) {
                    let value = value.unwrap();
                    self.keys.insert(key, (value, position, None));
                }
            }
            MapUpdate::PutLeased {
                key,
                value,
                lease,
                expect,
            } => {
                let holds = expect.is_none_or(|expect| holds(&self.keys, &key, &expect));
                if holds && self.leases.contains_key(&lease) {
                    self.keys.insert(key, (value, position, Some(lease)));
                }
            }
            MapUpdate::Grant { .. } => {
                self.leases.insert(position, position);
            }
            MapUpdate::Renew(lease) => {
                self.leases.entry(lease).and_modify(|at| *at = position);
            }
            MapUpdate::Revoke(lease) => self.end(lease),
            MapUpdate::Expire { lease, renewed } => {
                if self.leases.get(&lease) == Some(&renewed) {
                    self.end(lease);
                }
            }
            MapUpdate::KeepInLog { .. } | MapUpdate::Moved(_) | MapUpdate::Remark(_) => {}
        }
    }

    fn end(&mut self, lease: Position) {
        self.leases.remove(&lease);
        self.keys.retain(|_, (.., bound)| *bound != Some(lease));
    }

    fn reset(&mut self, position: Position, to: &Self) {
        let mut keys = to.keys.clone();
        keys.retain(|_, (.., bound)| bound.is_none_or(|lease| self.leases.contains_key(&lease)));
        for (key, (value, version, bound)) in &mut keys {
            *version = match self.keys.get(key) {
                Some((same, current, now)) if (same, now) == (value, bound) => *current,
                _ => position,
            };
        }
        self.keys = keys;
    }

    /// Checks Y1, and that both indexes of the state agree.
    fn check(&self, state: &MapState) -> Result<(), TestCaseError> {
        let keys: Keyed = state
            .scan(&Keys::all(), usize::MAX)
            .entries
            .into_iter()
            .map(|(key, found)| {
                let lease = state.lease_of(&key);
                let found = found.here().unwrap();
                (key, (found.value, found.version, lease))
            })
            .collect();
        prop_assert_eq!(&keys, &self.keys);
        let leases: BTreeMap<Position, Position> = state
            .leases()
            .map(|(lease, found)| (lease, found.renewed))
            .collect();
        prop_assert_eq!(&leases, &self.leases);
        for (lease, found) in state.leases() {
            let bound = keys.iter().filter(|(_, (.., bound))| *bound == Some(lease));
            prop_assert!(bound.map(|(key, _)| key).eq(&found.keys));
        }
        for (.., bound) in keys.values() {
            prop_assert!(bound.is_none_or(|lease| leases.contains_key(&lease)));
        }
        Ok(())
    }
}

fn image_of(state: &MapState) -> MapState {
    let mut image = ImageWriter::default();
    state.snapshot(&mut image);
    MapState::restore(&mut ImageReader::new(image.finish().0)).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// Y1 to Y4 and O1, for any updates and roll-backs.
    #[test]
    fn leases_and_their_keys_live_and_end_together(steps in prop::collection::vec(step(), 0..80)) {
        let (mut state, mut model) = (MapState::default(), Model::default());
        let mut past = (MapState::default(), Model::default());
        let (mut granted, mut ended) = (vec![], BTreeSet::new());
        // Equal versions imply equal content.
        let mut seen: BTreeMap<PartVersion, Keyed> = BTreeMap::new();
        for (position, step) in (0..).map(Position).zip(steps) {
            let lease = |number: usize| granted.get(number).copied().unwrap_or(position);
            let key = |key: u8| Bytes::from(vec![key]);
            let value = Bytes::from(vec![position.0 as u8 % 3]);
            let expect = |absent: bool| if absent { ExpectedValue::Absent } else { ExpectedValue::value("\0") };
            let update = match step {
                Step::Put(name) => MapUpdate::Put { key: key(name), value },
                Step::Delete(name) => MapUpdate::Delete(key(name)),
                Step::Cas(name, absent) => {
                    let (key, expect) = (key(name), expect(absent));
                    MapUpdate::Cas { key, expect, value: Some(value) }
                }
                Step::Bind(name, number, absent) => MapUpdate::PutLeased {
                    key: key(name),
                    value,
                    lease: lease(number),
                    expect: absent.map(expect),
                },
                Step::Grant => MapUpdate::Grant { ttl_ms: 1 },
                Step::Renew(number) => MapUpdate::Renew(lease(number)),
                Step::Revoke(number) => MapUpdate::Revoke(lease(number)),
                Step::Expire(number, newest) => {
                    let lease = lease(number);
                    let renewed = model.leases.get(&lease).filter(|_| newest);
                    MapUpdate::Expire { lease, renewed: renewed.copied().unwrap_or(lease) }
                }
                Step::Keep => {
                    past = (image_of(&state), model.clone());
                    continue;
                }
                Step::Reset => {
                    state.reset(position, past.0.clone());
                    model.reset(position, &past.1);
                    model.check(&state)?;
                    prop_assert!(model.leases.keys().all(|lease| !ended.contains(lease)));
                    continue;
                }
            };
            if matches!(update, MapUpdate::Grant { .. }) {
                granted.push(position);
            }
            let before = model.clone();
            let mut gone = vec![];
            let outcome = state.change(position, update.clone(), &mut gone);
            model.apply(position, &update);
            model.check(&state)?;
            prop_assert_eq!(&image_of(&state), &state);
            let over = before.leases.keys().filter(|lease| !model.leases.contains_key(lease));
            ended.extend(over.copied());
            prop_assert!(model.leases.keys().all(|lease| !ended.contains(lease)));
            if let MapOutcome::Ended { keys } = outcome {
                let went = before.keys.keys().filter(|key| !model.keys.contains_key(*key));
                prop_assert!(went.eq(gone.iter()));
                prop_assert_eq!(keys, gone.len() as u64);
            } else {
                prop_assert!(gone.is_empty());
            }
            if let MapOutcome::NoLease(_) = outcome {
                prop_assert_eq!(&before.keys, &model.keys);
            }
            let all = state.seen(&ObjectPart::Keys(Keys::all())).unwrap();
            let same = seen.entry(all).or_insert_with(|| model.keys.clone());
            prop_assert_eq!(&*same, &model.keys);
        }
    }
}

/// Found by `decoders`: a key that was bound to the first one would have lost its lease.
#[test]
fn a_snapshot_with_a_duplicate_lease_is_refused() {
    let mut state = MapState::default();
    state.apply(Position(1), MapUpdate::Grant { ttl_ms: 1_000 });
    let mut image = crate::ImageWriter::default();
    state.snapshot(&mut image);
    let once = image.finish().0.concat();
    let restored = |bytes: Vec<u8>| {
        let mut image = crate::ImageReader::new(vec![Bytes::from(bytes)]);
        MapState::restore(&mut image)
    };
    assert_eq!(restored(once.clone()), Ok(state));
    assert!(restored([once.clone(), once].concat()).is_err());
}

/// An owner that is cut off just after an outage of the log still relies on its last renewal.
#[tokio::test(start_paused = true)]
async fn no_lease_ends_while_its_owner_may_rely_on_it() {
    for step in 0..20 {
        let cluster = Cluster::new(1, 2, 3);
        let owner = open(&cluster);
        let other = open(&cluster);
        let clock = other.log().host().clock.clone();
        let lease = owner.grant(Duration::from_secs(9)).await.unwrap();
        other.get(b"k").await.unwrap();
        clock
            .sleep(Duration::from_millis(15_000 + step * 300))
            .await;
        cluster.rule(|_, request| (request.verb() == "end").then_some(Fault::LoseRequest));
        clock.sleep(Duration::from_millis(4_400)).await;
        cluster.heal();
        clock.sleep(Duration::from_millis(1_200)).await;
        let name = owner.log().caller().name.to_string();
        for server in ["q-0", "q-1", "u-00", "u-01", "l-0"] {
            cluster.cut(&name, server);
        }
        while other.lease(lease.id()).await.unwrap().is_some() {
            clock.sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(lease.renewal.remaining(), Duration::ZERO, "step {step}");
    }
}
