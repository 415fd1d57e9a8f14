//! Tests of locks, on a cluster in memory, and of their state alone.

use futures_util::future::{join, join_all};
use milonga_wire::Role;
use proptest::prelude::*;

use super::*;
use crate::testing::{Cluster, Fault, Gate};
use crate::transaction::commit::tests::process;
use crate::{Map, Objects, TransactError, Transaction};

const LEASE: Duration = Duration::from_secs(3);

async fn lock(cluster: &Cluster) -> Lock {
    let objects = Objects::new(&cluster.client(Role::Trusted));
    Lock::open(&objects, "l").await.unwrap()
}

/// J1.
#[tokio::test(start_paused = true)]
async fn of_many_one_holds_a_lock_until_it_gives_it_up() {
    let cluster = Cluster::new(1, 2, 3);
    let locks = join_all((0..5).map(|_| lock(&cluster))).await;
    let names = ["a", "b", "c", "d", "e"];
    let asked = locks
        .iter()
        .zip(names)
        .map(|(lock, name)| lock.try_acquire(name, LEASE));
    let mut held: Vec<LockGuard> = join_all(asked)
        .await
        .into_iter()
        .filter_map(Result::unwrap)
        .collect();
    assert_eq!(held.len(), 1);
    let first = held.pop().unwrap();
    assert!(first.is_held());
    let holder = locks[4].holder().await.unwrap().unwrap();
    assert_eq!(holder.fence, first.fence());
    // The holder asks again, and keeps its fence.
    let index = names.iter().position(|name| *name == holder.owner).unwrap();
    let again = locks[index]
        .try_acquire(names[index], LEASE)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(again.fence(), first.fence());

    let next = names[(index + 1) % 5];
    let waiting = locks[(index + 1) % 5].acquire(next, LEASE);
    let releasing = async {
        locks[0].log().host().clock.sleep(LEASE * 4).await;
        assert!(first.is_held(), "it is renewed");
        first.release().await.unwrap();
    };
    let (second, ()) = Box::pin(join(waiting, releasing)).await;
    let second = second.unwrap();
    assert!(second.is_held() && second.fence() > again.fence());
}

/// J2, J3: waiting owners follow a dead holder in order, and not before its lease expires.
#[tokio::test(start_paused = true)]
async fn an_unrenewed_lock_passes_to_the_next_in_line() {
    let cluster = Cluster::new(1, 2, 3);
    let locks = join_all((0..4).map(|_| lock(&cluster))).await;
    let clock = locks[0].log().host().clock.clone();
    let dead = locks[0].try_acquire("dead", LEASE).await.unwrap().unwrap();
    let began = clock.now();
    drop(dead);
    let order = std::sync::Mutex::new(vec![]);
    let waiting = ["x", "y", "z"]
        .into_iter()
        .enumerate()
        .map(|(number, name)| {
            let lock = &locks[number + 1];
            let clock = &clock;
            let order = &order;
            async move {
                clock
                    .sleep(Duration::from_millis(100 * number as u64))
                    .await;
                let held = lock.acquire(name, LEASE).await.unwrap();
                let waited = clock.now().since(began);
                order.lock().unwrap().push((name, waited));
                clock.sleep(LEASE).await;
                assert!(held.is_held());
                held.release().await.unwrap();
            }
        });
    Box::pin(join_all(waiting)).await;
    let order = order.into_inner().unwrap();
    let names: Vec<&str> = order.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, ["x", "y", "z"]);
    assert!(order[0].1 >= LEASE, "{order:?}");
    assert!(order[0].1 < LEASE * 2, "{order:?}");
}

/// A holder that was suspended for longer than its lease does no harm: transactions with its fence
/// don't commit.
#[tokio::test(start_paused = true)]
async fn a_holder_that_was_followed_by_another_writes_nothing_any_more() {
    let cluster = Cluster::new(1, 2, 3);
    let [one, other] = [lock(&cluster).await, lock(&cluster).await];
    let (_, [elsewhere]) = process(&cluster, ["m"]);
    let map: Map = one.objects().host(elsewhere.stream());
    let write = |fence: Position, value: &'static str| {
        let one = one.clone();
        let map = map.clone();
        async move {
            let objects = one.objects().clone();
            let body = |txn: &mut Transaction<'_>| {
                txn.fence(&one, fence);
                txn.put(&map, "k", value);
                Ok::<_, PlayError>(())
            };
            objects.transact(body).await
        }
    };
    let first = one.try_acquire("one", LEASE).await.unwrap().unwrap();
    let fence = first.fence();
    write(fence, "1").await.unwrap();
    // Without the handle, nothing is renewed.
    drop(first);
    let second = other.acquire("other", LEASE).await.unwrap();
    assert!(second.fence() > fence);

    let late = write(fence, "late").await;
    let Err(TransactError::Conflict(abort)) = late else {
        panic!("{late:?}");
    };
    assert_eq!(
        (abort.position, abort.attempts),
        (Some(second.fence()), 1),
        "{abort}"
    );
    // A replica of the map alone gets the published outcome.
    assert_eq!(elsewhere.get(b"k").await.unwrap().unwrap().value, "1");
    write(second.fence(), "2").await.unwrap();
    assert_eq!(elsewhere.get(b"k").await.unwrap().unwrap().value, "2");
}

/// An owner whose turn expired before it noticed does not hold the lock, and keeps waiting.
#[tokio::test(start_paused = true)]
async fn a_turn_that_was_over_before_it_was_noticed_is_not_taken() {
    let cluster = Cluster::new(1, 2, 3);
    let [one, other] = [lock(&cluster).await, lock(&cluster).await];
    drop(one.try_acquire("dead", LEASE).await.unwrap().unwrap());
    // Its requests: acquire, expire the dead holder, renew its own turn.
    let gate = Gate::new();
    let mut tokens = 0;
    let held = gate.clone();
    cluster.rule(move |to, request| {
        tokens += usize::from(to.starts_with('q') && request.verb() == "take tokens");
        (tokens == 3 && request.verb() == "take tokens").then(|| Fault::Hold(held.clone()))
    });
    let expiring = async {
        gate.arrived().await;
        let holder = other.holder().await.unwrap().unwrap();
        assert_eq!(holder.owner, "x");
        let fence = holder.fence;
        let renewed = holder.renewed;
        let expire = LockUpdate::Expire { fence, renewed };
        cluster.rule(|_, _| None);
        other.append(&expire).await.unwrap();
        gate.open();
        fence
    };
    let (held, over) = Box::pin(join(one.acquire("x", LEASE), expiring)).await;
    let held = held.unwrap();
    assert!(held.fence() > over && held.is_held());
    let holder = other.holder().await.unwrap().unwrap();
    assert_eq!((holder.fence, &holder.owner[..]), (held.fence(), &b"x"[..]));
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_a_crash_would_end_is_refused() {
    let cluster = Cluster::new(1, 2, 3);
    let lock = lock(&cluster).await;
    let short = lock.try_acquire("a", Duration::from_millis(999)).await;
    assert!(matches!(short, Err(LockError::TooShort(_))));
}

fn update() -> impl Strategy<Value = LockUpdate> {
    let owner = prop::sample::select(vec!["a", "b", "c"]).prop_map(Bytes::from);
    let at = || (0_u64..30).prop_map(Position);
    prop_oneof![
        (owner, any::<bool>()).prop_map(|(owner, waits)| LockUpdate::Acquire {
            owner,
            lease_ms: 1,
            waits
        }),
        at().prop_map(LockUpdate::Renew),
        at().prop_map(LockUpdate::Release),
        (at(), at()).prop_map(|(fence, renewed)| LockUpdate::Expire { fence, renewed }),
    ]
}

proptest! {
    /// J1 to J3 for any updates: fences rise, a renewed holder is not expired, and no owner holds
    /// and waits at once.
    #[test]
    fn fences_rise_and_turns_are_kept(updates in prop::collection::vec(update(), 0..60)) {
        let mut state = LockState::default();
        let mut fence = None;
        for (position, update) in (0..).map(Position).zip(updates) {
            let before = state.clone();
            state.apply(position, update.clone());
            if let (LockUpdate::Expire { renewed, .. }, Some(holder)) = (&update, before.holder())
                && holder.renewed != *renewed
            {
                prop_assert_eq!(state.holder(), Some(holder));
            }
            if let Some(holder) = state.holder() {
                let was = before.holder().map(|holder| holder.fence);
                if was != Some(holder.fence) {
                    prop_assert!(fence.is_none_or(|fence| fence < holder.fence));
                    prop_assert_eq!(holder.fence, position);
                    fence = Some(holder.fence);
                    if let Some(next) = before.waiting().next() {
                        prop_assert_eq!(&next.owner, &holder.owner);
                    }
                }
                prop_assert!(state.waiting().all(|waiting| waiting.owner != holder.owner));
            } else {
                prop_assert_eq!(state.waiting().count(), 0);
            }
            let mut image = ImageWriter::default();
            state.snapshot(&mut image);
            let mut image = ImageReader::new(image.finish().0);
            prop_assert_eq!(LockState::restore(&mut image).unwrap(), state.clone());
        }
    }
}

/// J1. Regression: holders and waiters went on with the removed lock, beside those of a new one.
#[tokio::test(start_paused = true)]
async fn a_removed_lock_is_lost_and_cannot_be_acquired() {
    let cluster = Cluster::new(1, 2, 3);
    let first = lock(&cluster).await;
    let second = lock(&cluster).await;
    let held = first.acquire("a", LEASE).await.unwrap();
    let clock = &first.log().host().clock;
    let remove = async {
        while first.read(|it| it.waiting().count()).await.unwrap() == 0 {}
        first.objects().remove("l").await.unwrap();
    };

    let (waited, ()) = join(clock.within(LEASE, second.acquire("b", LEASE)), remove).await;

    assert!(matches!(waited, Ok(Err(LockError::Removed))));
    assert!(!held.renew().await.unwrap());
    let again = first.try_acquire("a", LEASE).await;
    assert!(matches!(again, Err(LockError::Removed)));
}

/// J3. Regression: the guard counted with the longer lease, while others expired it by the shorter
/// one.
#[tokio::test(start_paused = true)]
async fn an_owner_that_asks_again_with_a_longer_lease_renews_in_time() {
    let cluster = Cluster::new(1, 1, 1);
    let a = lock(&cluster).await;
    let b = lock(&cluster).await;
    let c = lock(&cluster).await;
    let clock = a.log().host().clock.clone();
    let moment = Duration::from_millis(100);
    let first = a.try_acquire("a", LEASE).await.unwrap().unwrap();
    assert!(clock.within(moment, b.acquire("b", LEASE)).await.is_err());

    let release = async {
        clock.sleep(moment).await;
        first.release().await.unwrap();
    };
    let (second, ()) = join(b.acquire("b", 100 * LEASE), release).await;

    assert!(
        clock
            .within(5 * LEASE, c.acquire("c", LEASE))
            .await
            .is_err()
    );
    assert!(second.unwrap().is_held());
}
