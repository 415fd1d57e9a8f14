//! A front end fails over with its machine, long before its heartbeats time out.

use super::super::client::{exchange_over, write_request};
use super::super::*;
use super::reading::read_topic;
use super::world::{Route, World};

/// Its heartbeats time out after seven seconds at the earliest.
const DROPPED_WITHIN: Duration = Duration::from_secs(4);

#[test]
fn the_first_answer_after_a_kill_names_another_coordinator() {
    World::simulate(4, SECOND, async |world| {
        let killed = world.find_coordinator("g").await.unwrap();
        world.idle(1_000).await;

        world.machines.kill(killed.into(), false);
        let named = loop {
            if let Some(port) = world.find_coordinator("g").await {
                break port;
            }
        };

        assert_ne!(named, killed);
    });
}

#[test]
fn a_silent_machine_is_dropped_before_any_client_asks() {
    World::simulate(5, Duration::ZERO, async |world| {
        world.create("t", &[]).await;

        world.machines.kill(0, true);
        write_for(world, &[1], DROPPED_WITHIN).await;

        assert_eq!(listed_ports(world, 1), [1, 2]);
    });
}

/// KAFKA-90.
#[test]
fn a_silent_machine_ends_the_connections_of_producers_to_the_others() {
    World::simulate(5, Duration::ZERO, async |world| {
        world.create("t", &[]).await;
        let once = write_request(None, "t", 1, batch((7, 0, 0), 0, &["idempotent"]));
        let plain = write_request(None, "t", 1, batch((-1, -1, -1), 0, &["plain"]));
        let [mut idempotent, mut acknowledged, mut other] =
            [1; 3].map(|port| world.connect(port).unwrap());

        world.machines.kill(0, true);
        let (cut_off, answered) = tokio::join!(
            biased;
            exchange_over(&mut idempotent, 12, &once),
            exchange_over(&mut acknowledged, 12, &plain)
        );

        assert_eq!((cut_off.is_ok(), answered.is_ok()), (false, true));
        assert_eq!(listed_ports(world, 1), [1, 2]);
        assert!(exchange_over(&mut acknowledged, 12, &plain).await.is_err());

        exchange_over(&mut other, 12, &once).await.unwrap();
        let stored = read_topic(world, 1, "t").await;
        assert_eq!(stored.len(), 2, "{stored:?}");
    });
}

/// KAFKA-89.
#[test]
fn a_dropped_front_end_does_not_carry_out_an_old_request() {
    World::simulate(6, Duration::ZERO, async |world| {
        world.create("t", &[]).await;
        let request = |value| write_request(None, "t", 1, batch((-1, -1, -1), 0, &[value]));
        let mut old = world.connect(0).unwrap();
        exchange_over(&mut old, 12, &request("early"))
            .await
            .unwrap();
        let cut_off = |is_broken| {
            for other in [1, 2] {
                world.machines.set_link([0, other], is_broken);
            }
        };

        cut_off(true);
        write_for(world, &[1], DROPPED_WITHIN).await;
        assert_eq!(listed_ports(world, 1), [1, 2]);
        cut_off(false);
        let late = exchange_over(&mut old, 12, &request("late")).await;

        assert!(late.is_err(), "the connection is still open");
        world.machines.await_ready().await;
        let stored = read_topic(world, 1, "t").await;
        assert!(stored.values().any(|it| it == "early"));
        assert!(stored.values().all(|it| it != "late"));
    });
}

/// NODE-3, in both write modes.
#[test]
fn a_machine_behind_a_broken_link_sends_its_clients_away_until_that_works() {
    for seed in [9, 10] {
        World::simulate(seed, Duration::ZERO, async |world| {
            world.create("t", &[]).await;

            world.machines.set_link([1, 2], true);
            write_for(world, &[0, 1, 2], SECOND * 5).await;

            let open: Vec<u16> = (0..3).filter(|it| world.front_end(*it).is_some()).collect();
            assert!(open == [0, 1] || open == [0, 2], "{open:?}");
            assert_eq!(listed_ports(world, 0), open);

            world.machines.set_link([1, 2], false);
            world.machines.await_ready().await;
            write_for(world, &[0], SECOND * 4).await;
            assert_eq!(listed_ports(world, 0), [0, 1, 2]);
        });
    }
}

/// Writes at each of `ports`, and never asks for metadata.
async fn write_for(world: &World, ports: &[u16], time: Duration) {
    let request = write_request(None, "t", 0, batch((-1, -1, -1), 0, &["other"]));
    let write = async |port: &u16| {
        loop {
            world.send(Route::Port(*port), 12, &request).await;
            world.idle(200).await;
        }
    };
    let writers = milonga_host::join_all(ports.iter().map(write));
    let _: Result<Vec<()>, _> = world.clock.within(time, writers).await;
}

fn listed_ports(world: &World, asked: u16) -> Vec<u16> {
    let front = world.front_end(asked).unwrap();
    let mut ports: Vec<_> = front
        .namespace()
        .read_stale(|catalog| catalog.brokers().map(|(_, it, _)| it.port).collect());
    ports.sort_unstable();
    ports
}
