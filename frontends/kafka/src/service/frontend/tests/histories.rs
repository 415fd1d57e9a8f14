//! Histories of clients on three machines in the simulator. Those are killed, stopped, frozen and
//! cut off, and messages are lost. A seed repeats a history exactly.

mod consumer_check;
mod consumers;
mod failover;
mod producers;
mod reading;
mod share_check;
mod shares;
mod world;

use std::fmt::Debug;

use self::consumer_check::{ConsumerEvent, check_consumers};
use self::consumers::Group;
use self::producers::{ProducerHistory, produce_plainly, transact_v1, transact_v2};
use self::reading::{Records, read_topic};
use self::share_check::check_shares;
use self::shares::{LETTERS, Queue};
use self::world::World;
use super::*;

/// KAFKA-85, and so KAFKA-3, KAFKA-5 and KAFKA-40.
#[test]
fn what_is_acknowledged_is_there_once_and_transactions_are_whole() {
    World::simulate(1, SECOND * 20, run_producers);
}

/// KAFKA-86, and so KAFKA-35, KAFKA-36 and KAFKA-38. The second run checks SIM-1.
#[test]
fn consumer_groups_skip_nothing_and_copy_each_record_once() {
    let run = || World::simulate(2, SECOND * 30, run_consumers);
    assert_eq!(run(), run());
}

/// KAFKA-87, and so KAFKA-50 to KAFKA-52.
#[test]
fn a_share_group_accepts_each_record_or_writes_one_dead_letter() {
    World::simulate(3, SECOND * 30, run_shares);
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn long_histories_of_producers_are_sound() {
    for_many_seeds(|seed| World::simulate(seed, SECOND * 40, run_producers));
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn long_histories_of_consumer_groups_are_sound() {
    for_many_seeds(|seed| World::simulate(seed, SECOND * 60, run_consumers));
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn long_histories_of_share_groups_are_sound() {
    for_many_seeds(|seed| World::simulate(seed, SECOND * 40, run_shares));
}

fn for_many_seeds(run: fn(u64) -> u64) {
    let first = std::env::var("MILONGA_HISTORY_SEED").map_or(10, |it| it.parse().unwrap());
    for seed in first..first + 12 {
        run(seed);
    }
}

async fn run_producers(world: &World) {
    let history = &Mutex::default();
    world.create("t", &[]).await;
    let clients = async {
        tokio::join!(
            produce_plainly(world, history, 100),
            produce_plainly(world, history, 103),
            transact_v1(world, history, "x"),
            transact_v2(world, history, "y"),
            transact_v2(world, history, "z"),
        )
    };
    world.run(Box::pin(clients)).await;

    check_records(world, history).await;
    assert!(history.lock().acknowledged.len() > 50);
}

async fn run_consumers(world: &World) {
    let history = &Mutex::default();
    let topic = world.create("t", &[]).await;
    world.create("copies", &[]).await;
    let groups = [("plain", None), ("copying", Some("copies"))].map(|(name, output)| Group {
        world,
        name,
        topic,
        output,
        history: Mutex::default(),
    });
    let clients = async {
        tokio::join!(
            transact_v2(world, history, "x"),
            groups[0].consume(),
            groups[1].consume()
        )
    };
    world.run(Box::pin(clients)).await;

    let stored = check_records(world, history).await;
    for group in &groups {
        group.drain().await;
        let events = group.history.lock();
        assert_eq!(check_consumers(&events), Ok(()), "KAFKA-86: {events:?}");
        assert!(
            events
                .iter()
                .any(|it| matches!(it.1, ConsumerEvent::Committed(_)))
        );
    }
    let copies = read_topic(world, 0, "copies").await;
    assert_eq!(
        copies.values().collect::<Vec<_>>(),
        stored.values().collect::<Vec<_>>(),
        "KAFKA-86"
    );
}

async fn run_shares(world: &World) {
    let history = &Mutex::default();
    let queue = Queue::create(world).await;
    let clients = async {
        tokio::join!(
            produce_plainly(world, history, 100),
            transact_v2(world, history, "x"),
            queue.work()
        )
    };
    world.run(Box::pin(clients)).await;

    let stored = check_records(world, history).await;
    queue.drain().await;
    let letters = read_topic(world, 0, LETTERS).await;
    let [stored, letters] = [stored, letters].map(|it| it.into_values().collect::<Vec<_>>());
    assert_eq!(
        check_shares(&queue.history.lock(), &stored, &letters),
        Ok(()),
        "KAFKA-87"
    );
    // A group that gave up all its records would pass the check.
    assert!((stored.len() / 8..stored.len() * 2 / 3).contains(&letters.len()));
}

/// Checks the topic `t` at an old front end and at a new one. Returns its committed records.
async fn check_records(world: &World, history: &Mutex<ProducerHistory>) -> Records {
    world.restart(1).await;
    let stored = read_topic(world, 1, "t").await;
    assert_eq!(read_topic(world, 0, "t").await, stored, "O2");
    assert_eq!(history.lock().check(&stored), Ok(()), "KAFKA-85");
    assert!(history.lock().commits.iter().filter(|it| it.1).count() >= 5);
    stored
}

/// The result of a check: the rule that a history violates, and the evidence.
type Verdict = Result<(), (&'static str, String)>;

fn require(holds: bool, rule: &'static str, evidence: impl Debug) -> Verdict {
    holds
        .then_some(())
        .ok_or_else(|| (rule, format!("{evidence:?}")))
}
