//! Followers on a cluster in memory.

use milonga_wire::Role;

use super::*;
use crate::cluster::options::Options;
use crate::read::entry::EntryKind;
use crate::testing::{Cluster, Fault, Gate, once};

/// Each position is returned once and in order, across holes and changes of the layout.
#[tokio::test(start_paused = true)]
async fn a_follower_brings_every_position_once_in_order() {
    let cluster = Cluster::new(2, 2, 2);
    let log = cluster.client(Role::Trusted);
    let other = cluster.client(Role::Trusted);
    let mut follower = log.follow(Position::FIRST);
    let appending = async {
        for round in 0..12 {
            other.append("a").await.unwrap();
            if round % 4 == 1 {
                cluster.burn(3, &[]);
            }
            if round % 5 == 2 {
                cluster.next_term().await;
            }
        }
    };
    let following = async {
        let mut positions = vec![];
        let mut records = 0;
        while records < 12 {
            let entry = follower.next().await.unwrap();
            records += u32::from(entry.payload().is_some());
            positions.push(entry.position);
        }
        positions
    };
    let (positions, ()) = futures_util::future::join(following, appending).await;

    let expected: Vec<Position> = (0..positions.len() as u64).map(Position).collect();
    assert_eq!(positions, expected);
    assert_eq!(follower.next_ready().await.unwrap(), None);
}

/// A follower that does not resolve holes waits at them: an append may be in flight there.
#[tokio::test(start_paused = true)]
async fn a_follower_that_resolves_no_holes_waits_for_appends_in_flight() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    let writer = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-01", "write", Fault::Hold(gate.clone())));
    let writing = tokio::spawn(async move { writer.append("a").await });
    gate.arrived().await;
    let mut follower = log
        .with_options(Options {
            resolve_holes: false,
            ..Options::default()
        })
        .follow(Position::FIRST);

    assert_eq!(follower.next_ready().await.unwrap(), None);
    assert_eq!(follower.position(), Position::FIRST);
    gate.open();
    writing.await.unwrap().unwrap();
    let entry = follower.next().await.unwrap();
    assert!(matches!(entry.kind, EntryKind::Data { .. }), "{entry:?}");
}

/// H34: a follower that waits, at a hole right below the end, pauses between its reads. At the end
/// itself it sends one request a second.
#[tokio::test(start_paused = true)]
async fn a_waiting_follower_asks_for_the_end_with_pauses() {
    const TIME: Duration = Duration::from_secs(10);
    for (resolve, waits_at) in [(false, Position(1)), (true, Position(2))] {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Trusted);
        let writer = cluster.client(Role::Trusted);
        writer.append("a").await.unwrap();
        cluster.burn(1, &[]);
        let mut follower = log
            .with_options(Options {
                resolve_holes: resolve,
                ..Options::default()
            })
            .follow(Position::FIRST);
        let clock = log.host().clock.clone();
        let following = async {
            loop {
                follower.next().await.unwrap();
            }
        };
        assert!(clock.within(TIME, following).await.is_err());

        assert_eq!(follower.position(), waits_at);
        let looks = (TIME.as_millis() / HOLE_PAUSES.1.as_millis()) as usize;
        let asked = cluster.count(|seen| seen.server.starts_with("q-"));
        let expected = if resolve {
            10..16
        } else {
            looks / 2..looks + 32
        };
        assert!(expected.contains(&asked), "{asked}");
    }
}

/// A prefetched result is old, and must not decide whether the log has ended.
#[tokio::test(start_paused = true)]
async fn a_follower_that_was_left_alone_sees_what_came_meanwhile() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Trusted);
    let rounds = 3 * 8_192;
    for _ in 0..rounds / 512 {
        let records = vec![bytes::Bytes::from_static(b"a"); 512];
        log.append_batch(&records, &[]).await.unwrap();
    }
    let mut follower = log.follow(Position::FIRST);
    for number in 0..2 * 8_192 {
        let entry = follower.next_ready().await.unwrap().unwrap();
        assert_eq!(entry.position, Position(number));
    }
    let a_while = std::time::Duration::from_secs(1);
    log.host().clock.sleep(a_while).await;
    assert_eq!(cluster.seen("u-00", "read"), 3, "one round is ahead");
    for _ in 0..8_192 {
        assert!(follower.next_ready().await.unwrap().is_some());
    }
    log.host().clock.sleep(a_while).await;
    let late = log.append("late").await.unwrap();
    let entry = follower.next_ready().await.unwrap();
    assert_eq!(entry.map(|entry| entry.position), Some(late));
    assert_eq!(follower.next_ready().await.unwrap(), None);
}

/// Regression: beside a busy branch of `select!`, the wait at a hole began again and again.
#[tokio::test(start_paused = true)]
async fn a_follower_whose_calls_are_dropped_passes_a_hole() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Trusted);
    cluster.burn(1, &[]);
    log.append("a").await.unwrap();
    let mut follower = log.follow(Position::FIRST);
    let mut seen = vec![];

    for _ in 0..1_000 {
        let next = log
            .host()
            .clock
            .within(Duration::from_millis(5), follower.next());
        seen.extend(next.await.map(|entry| entry.unwrap().position.0));
    }

    assert_eq!(seen, [0, 1]);
}

/// Regression: a follower that was not polled kept its client from following any later failover.
#[tokio::test(start_paused = true)]
async fn a_follower_that_pauses_during_a_failure_blocks_no_other_operation() {
    for polls in 1..60 {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        log.append("a").await.unwrap();
        cluster.rule(|server, _| server.starts_with('u').then_some(Fault::Down));
        let mut followers = [(); 4].map(|()| log.follow(Position::FIRST));
        let mut paused = followers
            .each_mut()
            .map(Follower::next_ready)
            .map(maybe_done)
            .map(Box::pin);
        for _ in 0..polls {
            log.host().clock.sleep(Duration::from_millis(1)).await;
            for next in &mut paused {
                let _ = futures_util::poll!(next.as_mut());
            }
        }

        cluster.heal();
        log.host().clock.sleep(Duration::from_secs(60)).await;
        cluster.restart_sequencer("q-0");
        cluster.next_term().await;

        assert!(log.append("b").await.is_ok(), "after {polls} polls");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_calls_are_dropped_reports_an_outage_only_while_it_lasts() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Trusted);
    let clock = &log.host().clock;
    let deadline = log.options().deadline;
    log.append("a").await.unwrap();
    cluster.rule(|_, _| Some(Fault::Down));
    let mut follower = log.follow(Position::FIRST);
    let mut errors = 0;

    for _ in 0..1_500 {
        let next = clock.within(deadline / 1_000, follower.next()).await;
        errors += usize::from(matches!(next, Ok(Err(_))));
    }
    cluster.heal();
    cluster.rule(once("u-00", "read", Fault::Down));
    clock.sleep(2 * deadline).await;

    assert_eq!(errors, 1);
    assert_eq!(follower.next().await.unwrap().position, Position::FIRST);
}
