//! The requests of processes that wait, or that have many objects open.

use futures_util::future::join_all;
use milonga_wire::{Request, Role, StreamId, UnitRequest};

use super::*;
use crate::testing::{Cluster, Fault};
use crate::{Keys, Lock, Map, Queue};

const SECOND: Duration = Duration::from_secs(1);

async fn many_maps(cluster: &Cluster, prefix: &str) -> Vec<Map> {
    let objects = Objects::new(&cluster.client(Role::Trusted));
    let host = |number| objects.host(StreamId::of_name(&format!("{prefix}{number}")));
    let maps = (0..100).map(host).collect();
    objects.sync().await.unwrap();
    maps
}

/// Regression: with more than 64 objects, each process read the records of all.
#[tokio::test(start_paused = true)]
async fn processes_that_write_to_many_objects_of_their_own_read_nothing() {
    let cluster = Cluster::new(2, 2, 4);
    let mut maps = vec![];
    for prefix in ["a", "b", "c"] {
        maps.extend(many_maps(&cluster, prefix).await);
    }
    let _following = maps[0].objects().follow();
    maps.sort_by_key(|map| map.stream().0.iter().fold(0, |sum, byte| sum ^ byte));
    cluster.forget();

    join_all(maps.iter().map(|map| async move {
        for size in [1, 20_000, 100] {
            map.put("k", vec![0; size]).await.unwrap();
            assert_eq!(map.get(b"k").await.unwrap().unwrap().value.len(), size);
        }
    }))
    .await;

    assert_eq!(cluster.seen("u", "read"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_sync_of_many_objects_reads_only_their_new_records() {
    let cluster = Cluster::new(1, 1, 1);
    let reader = many_maps(&cluster, "a").await;
    for map in &many_maps(&cluster, "a").await[..10] {
        map.put("k", "v").await.unwrap();
        map.log().append("foreign").await.unwrap();
    }
    cluster.forget();

    assert!(reader[9].get(b"k").await.unwrap().is_some());

    let exact = cluster.count(|seen| match &seen.request {
        Request::Unit(UnitRequest::Read { spans, .. }) => {
            spans.iter().map(|it| it.len()).eq([1; 10])
        }
        _ => false,
    });
    assert_eq!((exact, cluster.count(|_| true)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn all_waits_of_a_process_share_one_request_a_second_and_end_promptly() {
    let cluster = Cluster::new(1, 1, 1);
    let open = || -> (Map, Queue, Lock) {
        let objects = Objects::new(&cluster.client(Role::Trusted));
        let [map, queue, lock] = ["m", "q", "l"].map(StreamId::of_name);
        (objects.host(map), objects.host(queue), objects.host(lock))
    };
    let lease = 600 * SECOND;
    let theirs = open();
    let held = theirs.2.acquire("first", lease).await.unwrap();
    let (map, queue, lock) = open();
    let clock = &map.log().host().clock;
    let mut watch = map.watch(Keys::all(), Position::FIRST);
    let change = async {
        clock.sleep(SECOND / 2).await;
        cluster.forget();
        clock.sleep(10 * SECOND).await;
        assert_eq!(cluster.count(|_| true), 10);
        theirs.0.put("k", "v").await.unwrap();
        theirs.1.push("v").await.unwrap();
        held.release().await.unwrap();
        clock.now()
    };

    let (key, element, guard, changed) = tokio::join!(
        watch.next(),
        queue.wait(),
        lock.acquire("second", lease),
        change
    );

    assert!(key.is_ok() && element.is_ok() && guard.is_ok());
    assert!(clock.now().since(changed) < SECOND / 20);
    clock.sleep(2 * SECOND).await;
    cluster.forget();
    clock.sleep(10 * SECOND).await;
    assert_eq!(cluster.count(|_| true), 0, "without a waiter");
}

#[tokio::test(start_paused = true)]
async fn a_wait_reports_an_outage_and_misses_no_change() {
    let cluster = Cluster::new(1, 1, 1);
    let open = || -> Map { Objects::new(&cluster.client(Role::Trusted)).host(StreamId([1; 16])) };
    let map = open();
    map.sync().await.unwrap();
    let mut changes = map.changes();
    open().put("k", "v").await.unwrap();
    cluster.rule(|server, _| server.starts_with('u').then_some(Fault::Down));

    assert!(changes.wait().await.is_err());
    cluster.heal();

    let waited = map.log().host().clock.within(5 * SECOND, changes.wait());
    waited.await.unwrap().unwrap();
    assert!(map.applied().is_some());
}
