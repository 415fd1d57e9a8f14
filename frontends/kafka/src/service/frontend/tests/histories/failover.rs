//! A front end fails over with its machine, long before its heartbeats time out.

use super::super::client::{exchange_over, write_request};
use super::super::*;
use super::reading::read_topic;
use super::world::{Route, World};
use crate::protocol::messages::cluster::{ApiVersionsRequest, MetadataRequest};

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
        let write = async |(library, producer): &(&str, i64)| {
            let mut connection = world.connect(1).unwrap();
            let greeting = greeting_of(library);
            exchange_over(&mut connection, 3, &greeting).await.unwrap();

            let sent_by = if *producer < 0 {
                (-1, -1, -1)
            } else {
                (*producer, 0, 0)
            };
            let request = write_request(None, "t", 1, batch(sent_by, 0, &[*library]));
            let is_answered = exchange_over(&mut connection, 12, &request).await.is_ok();
            world.clock.sleep(DROPPED_WITHIN).await;
            (
                is_answered,
                exchange_over(&mut connection, 3, &greeting).await.is_ok(),
            )
        };
        let producers = [("kgo", 7), ("librdkafka", 8), ("sarama", 9), ("kgo", -1)];

        world.machines.kill(0, true);
        let answered_and_open = milonga_host::join_all(producers.iter().map(&write)).await;

        assert_eq!(
            answered_and_open,
            [(false, false), (true, true), (true, true), (true, true)]
        );
        assert_eq!(write(&producers[0]).await, (true, true));
        assert_eq!(read_topic(world, 1, "t").await.len(), producers.len());
    });
}

/// Regression: the producers at all other machines waited for a second more than the log did.
#[test]
fn an_answer_waits_only_briefly_for_its_notice() {
    World::simulate(5, Duration::ZERO, async |world| {
        world.create("t", &[]).await;
        let answered_at = async |library| {
            let mut connection = world.connect(1).unwrap();
            let greeting = greeting_of(library);
            exchange_over(&mut connection, 3, &greeting).await.unwrap();
            let request = write_request(None, "t", 1, batch((-1, -1, -1), 0, &[library]));
            let response = exchange_over(&mut connection, 10, &request).await.unwrap();
            (world.clock.now(), response.node_endpoints.len())
        };

        world.machines.kill(0, true);
        let ((told_at, hints), (plain_at, _)) =
            tokio::join!(biased; answered_at("librdkafka"), answered_at("sarama"));

        assert_eq!(hints, 2);
        assert!(told_at.since(plain_at) < SECOND / 4);
    });
}

#[test]
fn one_answer_gives_librdkafka_another_address_for_a_silent_machine() {
    World::simulate(5, Duration::ZERO, async |world| {
        world.create("t", &[]).await;
        let [silent, own] = [0, 1].map(|port| {
            world
                .front_end(1)
                .unwrap()
                .namespace()
                .read_stale(|catalog| {
                    let mut brokers = catalog.brokers();
                    brokers.find(|(_, it, _)| it.port == port).unwrap().0
                })
        });
        let mut connection = world.connect(1).unwrap();
        let greeting = greeting_of("librdkafka");
        exchange_over(&mut connection, 3, &greeting).await.unwrap();

        let request = write_request(None, "t", 1, batch((-1, -1, -1), 0, &["v"]));
        let mut write = async || {
            let response = exchange_over(&mut connection, 10, &request).await.unwrap();
            let partition = &response.topics[0].partitions[0];
            assert_eq!(partition.error_code, 0);

            let endpoints = response.node_endpoints.iter();
            let ports: Vec<_> = endpoints.map(|it| (it.node_id, it.port)).collect();
            (partition.current_leader.leader_id, ports)
        };
        assert_eq!(write().await, (-1, vec![]));

        world.machines.kill(0, true);

        assert_eq!(write().await, (own, vec![(silent, 1), (own, 1)]));
        assert_eq!(write().await, (-1, vec![]));
    });
}

/// Regression: kcat 1.7.1 read nothing through a machine while one with a higher id was down.
#[test]
fn librdkafka_gets_the_ids_of_running_front_ends_after_those_of_stopped_ones() {
    World::simulate(4, SECOND, async |world| {
        let id_at = |port| world.front_end(port).unwrap().membership().broker_id();
        let mut ports = [0, 1, 2];
        ports.sort_by_key(|port| id_at(*port));
        let [asked, other, killed] = ports.map(|port| (id_at(port), i32::from(port)));
        world.idle(1_000).await;

        world.machines.kill(ports[2].into(), false);
        world.clock.sleep(DROPPED_WITHIN).await;
        let mut connection = world.connect(ports[0]).unwrap();
        let greeting = greeting_of("librdkafka");
        exchange_over(&mut connection, 3, &greeting).await.unwrap();
        let request = MetadataRequest::default();
        let response = exchange_over(&mut connection, 4, &request).await.unwrap();

        let brokers = response.brokers.iter().map(|it| (it.node_id, it.port));
        let stand_in = (killed.0, asked.1);
        assert_eq!(brokers.collect::<Vec<_>>(), [stand_in, asked, other]);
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

fn greeting_of(library: &str) -> ApiVersionsRequest {
    ApiVersionsRequest {
        client_software_name: library.to_owned(),
        client_software_version: "1".to_owned(),
        ..Default::default()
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
