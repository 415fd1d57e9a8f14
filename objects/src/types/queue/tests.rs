//! Tests of claims, on a cluster in memory.

use futures_util::future::join;
use milonga_wire::Role;

use super::*;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::{Objects, Set, set};

const LEASE: Duration = Duration::from_secs(2);

async fn queue(cluster: &Cluster) -> Queue {
    let objects = Objects::new(&cluster.client(Role::Trusted));
    Queue::open(&objects, "jobs").await.unwrap()
}

/// Only the other worker is there to expire the dead one.
#[tokio::test(start_paused = true)]
async fn the_element_of_a_dead_worker_returns_to_its_old_place() {
    let cluster = Cluster::new(1, 2, 3);
    let [dying, other] = [queue(&cluster).await, queue(&cluster).await];
    for job in ["a", "b", "c"] {
        dying.push(job).await.unwrap();
    }
    let first = dying.claim("dying", LEASE).await.unwrap().unwrap();
    assert_eq!(
        (&first.element().value, first.tries()),
        (&Bytes::from("a"), 1)
    );
    let clock = other.log().host().clock.clone();
    clock.sleep(LEASE * 3).await;
    let second = other.claim("other", LEASE).await.unwrap().unwrap();
    assert_eq!(&second.element().value, "b", "the first is renewed");
    assert!(second.done().await.unwrap());
    let stale = first.claim();
    drop(first);

    let third = other.wait_to_claim("other", LEASE).await.unwrap();
    assert_eq!(&third.element().value, "c", "it is ready");
    let again = other.wait_to_claim("other", LEASE).await.unwrap();
    assert_eq!(
        (&again.element().value, again.tries()),
        (&Bytes::from("a"), 2)
    );
    let (_, late) = dying.update(&QueueUpdate::Done(stale)).await.unwrap();
    assert_eq!(late, None, "who comes back does no harm");
    assert!(third.release().await.unwrap());
    assert!(again.release().await.unwrap());
    for job in ["a", "c"] {
        assert_eq!(other.pop().await.unwrap().unwrap().value, job);
    }
    assert_eq!(
        other.read(QueueState::clone).await.unwrap(),
        QueueState::default()
    );
}

#[tokio::test(start_paused = true)]
async fn a_waiting_client_gets_the_pushed_element() {
    let cluster = Cluster::new(1, 2, 3);
    let [waiting, pushing] = [queue(&cluster).await, queue(&cluster).await];
    let push = async {
        pushing.log().host().clock.sleep(LEASE).await;
        pushing.push("late").await.unwrap()
    };
    let (taken, pushed) = join(waiting.wait(), push).await;
    assert_eq!(taken.unwrap().version, pushed);
}

/// The result of a job is recorded once, though two workers finish it and others push meanwhile.
#[tokio::test(start_paused = true)]
async fn a_transaction_ends_a_claim_or_does_not_take_place() {
    let cluster = Cluster::new(1, 2, 3);
    let queue = queue(&cluster).await;
    let objects = queue.objects().clone();
    let done = Set::open(&objects, "done").await.unwrap();
    queue.push("job").await.unwrap();
    let finish = |claim: Position, by: &'static str| {
        let queue = queue.clone();
        let done = done.clone();
        let objects = objects.clone();
        async move {
            let body = |txn: &mut Transaction<'_>| {
                txn.done(&queue, claim);
                txn.update(&done, &set::SetUpdate::Add(Bytes::from(by)));
                Ok::<_, PlayError>(())
            };
            objects.transact(body).await
        }
    };
    let slow = queue.claim("slow", LEASE).await.unwrap().unwrap();
    let lost = slow.claim();
    slow.release().await.unwrap();
    let quick = queue.claim("quick", LEASE).await.unwrap().unwrap();
    queue.push("another").await.unwrap();
    finish(quick.claim(), "quick").await.unwrap();
    finish(lost, "slow").await.unwrap_err();
    assert!(done.contains(b"quick").await.unwrap() && !done.contains(b"slow").await.unwrap());
    assert_eq!(queue.pop().await.unwrap().unwrap().value, "another");
}

/// After a roll-back, claimed elements are ready again, in their places.
#[test]
fn a_roll_back_of_a_queue_ends_all_claims() {
    let mut state = QueueState::default();
    let updates = [
        QueueUpdate::Push("a".into()),
        QueueUpdate::Push("b".into()),
        QueueUpdate::Claim {
            owner: "x".into(),
            lease_ms: 1,
        },
    ];
    for (position, update) in (0..).map(Position).zip(updates) {
        state.apply(position, update);
    }
    let past = state.clone();
    state.reset(Position(9), past);
    let ready: Vec<_> = state.ready().map(|one| one.version).collect();
    assert_eq!(ready, [Position(0), Position(1)]);
    assert_eq!(
        state.apply(Position(10), QueueUpdate::Done(Position(2))),
        None
    );
}

/// Regression: the element was removed after the timeout, and no client got it.
#[tokio::test(start_paused = true)]
async fn a_pop_that_outlasts_its_timeout_returns_its_element() {
    let cluster = Cluster::new(1, 2, 3);
    let queue = queue(&cluster).await;
    let timeout = Duration::from_millis(100);
    assert_eq!(queue.wait_within(timeout).await.unwrap(), None);
    queue.push("a").await.unwrap();
    let gate = Gate::new();
    cluster.rule(once("q", "take tokens", Fault::Hold(gate.clone())));
    let delay = async {
        queue.log().host().clock.sleep(2 * timeout).await;
        gate.open();
    };

    let (taken, ()) = join(queue.wait_within(timeout), delay).await;

    assert_eq!(taken.unwrap().unwrap().value, "a");
}

/// Regression: each attempt removed an element, once the queue could be read again.
#[tokio::test(start_paused = true)]
async fn a_queue_that_cannot_be_read_loses_no_element() {
    let cluster = Cluster::new(1, 2, 3);
    let producer = queue(&cluster).await;
    let worker = queue(&cluster).await;
    producer.push("a").await.unwrap();
    cluster.rule(|_, request| (request.verb() == "read").then_some(Fault::Down));
    worker.pop().await.unwrap_err();

    cluster.heal();

    assert_eq!(worker.pop().await.unwrap().unwrap().value, "a");
}

/// Regression: both claims had the same name, and the element of the first was lost.
#[tokio::test(start_paused = true)]
async fn two_claims_in_one_transaction_are_refused() {
    let cluster = Cluster::new(1, 2, 3);
    let queue = queue(&cluster).await;
    let claim = QueueUpdate::Claim {
        owner: "worker".into(),
        lease_ms: 1_000,
    };
    let mut writes = crate::Writes::new();
    for job in ["a", "b"] {
        queue.push(job).await.unwrap();
        writes.update(&queue, &claim);
    }

    let refused = queue.objects().append(writes).await;

    assert!(matches!(refused, Err(UpdateError::NotAppended(_))));
    assert_eq!(queue.read(QueueState::len).await.unwrap(), 2);
}
