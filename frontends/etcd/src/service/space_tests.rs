//! Tests of a keyspace's space in the log: snapshots, trims and full disks.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{iter, pending};
use milonga_client::{Log, Options};
use milonga_objects::retention::RetentionTask;
use milonga_objects::{Map, Objects};
use milonga_store::feeds::keys::KeyChanges;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::KeyspaceUpdate;
use milonga_wire::{Position, Role, Span, StreamTrim};
use miniature::{Cluster, Fault, Gate, once};

use super::access::Access::Full;
use super::kv::revision_of;
use super::replica::Answer;
use super::testing::serve_watches;
use super::testing::{frontend, put_key};
use crate::Frontend;
use crate::protocol::{
    CompactionRequest, DeleteRangeRequest, PutRequest, WatchCommand, WatchRequest,
};
use crate::state::watchers::tests::watch;

const UNIT: &str = "u-00";

fn client(cluster: &Cluster) -> Log {
    let (host, caller) = cluster.connect(Role::Control);
    Log::new(host, caller, vec![cluster.address()], Options::default())
}

async fn wait(log: &Log, seconds: u64) {
    log.host().clock.sleep(Duration::from_secs(seconds)).await;
}

/// Puts half a megabyte.
async fn put_large(front: &Frontend) -> Answer<i64> {
    let request = PutRequest {
        key: "large".into(),
        value: vec![1; 512 << 10].into(),
        ..PutRequest::default()
    };
    Ok(revision_of(
        front.keys.clone().put(Full, request).await?.header,
    ))
}

async fn delete_and_compact(front: &Frontend) -> i64 {
    let request = DeleteRangeRequest {
        key: "large".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = front.keys.clone().delete_range(Full, request).await;
    let revision = revision_of(deleted.unwrap().header);
    let physical = false;
    let request = CompactionRequest { revision, physical };
    front
        .compactor
        .clone()
        .compact(Full, request)
        .await
        .unwrap();
    revision
}

/// Writes a snapshot, and trims the updates below it.
async fn trim(cluster: &Cluster, front: &Frontend) {
    let view = front.replica.view();
    let trim = StreamTrim {
        stream: view.stream(),
        to: view.snapshot().await.unwrap().as_of,
    };
    client(cluster).trim_streams(&[trim]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_compaction_gives_space_back_after_one_snapshot() {
    for is_full in [false, true] {
        let cluster = Cluster::new(1, 1, 8, 1);
        let log = client(&cluster);
        let fronts = [frontend(&cluster).await, frontend(&cluster).await];
        for front in &fronts {
            log.host().tasks.spawn(front.retention().run());
        }
        put_key(&fronts[0]).await;
        for _ in 0..8 {
            put_large(&fronts[0]).await.unwrap();
        }
        if is_full {
            cluster.in_reserve(UNIT);
        }

        let revision = delete_and_compact(&fronts[0]).await;

        let updates = fronts[0].replica.view().stream();
        let manifests = updates.companion("snapshots/etcd");
        for _ in 0..2 {
            wait(&log, 20).await;
            let all = Span::new(Position::FIRST, log.end().await.unwrap().counter);
            let written = log.read_stream(manifests, all, None).await.unwrap();
            assert_eq!(written.len(), 1, "{is_full}");
        }
        log.host()
            .tasks
            .spawn(RetentionTask::new(&Objects::new(&log)).run());
        wait(&log, 40).await;
        let usage = log.stream_usage().await.unwrap();
        assert!(usage.iter().all(|it| it.bytes < 64 << 10), "{usage:?}");
        let late = frontend(&cluster).await;
        let read = late.replica.read(|it| (it.revision(), it.created(b"a")));
        assert_eq!(read.await, Ok((revision, Some(2))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_filling_disk_refuses_puts_last_and_ends_no_lease() {
    let cluster = Cluster::new(1, 1, 8, 1);
    cluster.refuse_bulk(UNIT);
    let front = frontend(&cluster).await;
    let grant = KeyspaceUpdate::Grant { lease: 7, ttl: 5 };
    let renew = KeyspaceUpdate::Renew { lease: 7 };
    put_large(&front).await.unwrap();
    front.replica.update(&grant).await.unwrap();
    front.replica.update(&renew).await.unwrap();
    assert_eq!(front.health.lacks_space().await, Ok(false));

    cluster.in_reserve(UNIT);

    assert_eq!(put_large(&front).await, Err(EtcdError::NoSpace));
    assert_eq!(front.health.lacks_space().await, Ok(true));
    wait(front.replica.view().log(), 20).await;
    let revoke = KeyspaceUpdate::Revoke { lease: 7 };
    front.replica.update(&revoke).await.unwrap();
}

/// R14. Regression: deletions of absent keys used the reserve up, and then none was accepted.
#[tokio::test(start_paused = true)]
async fn the_end_of_the_reserve_is_kept_for_deletions_that_free_much() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = frontend(&cluster).await;
    let delete = async |key: &'static str| {
        let request = DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        };
        front
            .keys
            .clone()
            .delete_range(Full, request)
            .await
            .map(drop)
    };
    put_key(&front).await;
    put_large(&front).await.unwrap();
    cluster.in_reserve(UNIT);
    assert_eq!(put_large(&front).await, Err(EtcdError::NoSpace));
    assert_eq!(delete("absent").await, Ok(()));

    cluster.refuse_bulk_with(UNIT, 10_000);
    cluster.in_reserve(UNIT);

    assert_eq!(delete("absent").await, Err(EtcdError::NoSpace));
    assert_eq!(delete("a").await, Err(EtcdError::NoSpace));
    let revision = delete_and_compact(&front).await;
    for update in [
        KeyspaceUpdate::Compact { revision },
        KeyspaceUpdate::Revoke { lease: 7 },
    ] {
        assert_eq!(
            front.replica.update(&update).await.err(),
            Some(EtcdError::NoSpace)
        );
    }
}

/// Regression: the deleted keys themselves kept the snapshot too large for the reserve.
#[tokio::test(start_paused = true)]
async fn only_a_full_disk_drops_the_keys_that_the_compacted_revision_has_deleted() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = frontend(&cluster).await;
    for number in 1..=3 {
        let put = PutRequest {
            key: vec![number; 512 << 10].into(),
            ..PutRequest::default()
        };
        front.keys.clone().put(Full, put).await.unwrap();
    }
    let all = DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: false,
    };
    front.keys.clone().delete_range(Full, all).await.unwrap();
    let revision = delete_and_compact(&front).await;
    let later = async || {
        wait(front.replica.view().log(), 30).await;
        front
            .replica
            .read(|keys| (keys.revision(), keys.bytes() >> 20))
            .await
    };

    assert_eq!(later().await, Ok((revision, 1)));
    cluster.in_reserve(UNIT);
    assert_eq!(later().await, Ok((revision + 1, 0)));
}

/// ETCD-10: the feed's copy is loaded again, and the snapshot has the compacted changes.
#[tokio::test(start_paused = true)]
async fn a_change_feed_that_a_trim_overtakes_misses_nothing() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = frontend(&cluster).await;
    let objects = Objects::new(&client(&cluster));
    Map::open(&objects, "topic").await.unwrap();
    let opened = KeyChanges::open(&objects, "etcd", "topic".to_owned(), Bytes::new(), None);
    let mut feed = opened.await.unwrap();
    for _ in 0..4 {
        put_large(&front).await.unwrap();
    }
    let last = delete_and_compact(&front).await;
    wait(objects.log(), 10).await;

    trim(&cluster, &front).await;

    for revision in 2..=last {
        assert_eq!(feed.wait().await.unwrap()[0].revision, revision);
    }
}

/// ETCD-10. Regression: it took another compaction, for which a full disk gives no revision.
#[tokio::test(start_paused = true)]
async fn compacted_history_is_dropped_once_its_change_feed_is_deleted() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = frontend(&cluster).await;
    let objects = Objects::new(&client(&cluster));
    Map::open(&objects, "topic").await.unwrap();
    let opened = KeyChanges::open(&objects, "etcd", "topic".to_owned(), Bytes::new(), None);
    opened.await.unwrap();
    for _ in 0..4 {
        put_large(&front).await.unwrap();
    }
    cluster.in_reserve(UNIT);
    let revision = delete_and_compact(&front).await;

    objects.remove("topic").await.unwrap();
    wait(objects.log(), 10).await;

    assert_eq!(front.replica.read(|it| it.dropped).await, Ok(revision));
}

/// ETCD-11.
#[tokio::test(start_paused = true)]
async fn a_watch_at_a_front_end_that_a_trim_overtakes_misses_nothing() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = frontend(&cluster).await;
    let lagging = frontend(&cluster).await;
    let request = WatchRequest {
        request: Some(WatchCommand::Create(watch("a", 0))),
    };
    let requests = iter([Ok(request)]).chain(pending()).boxed();
    let mut answers = serve_watches(lagging.replica.clone(), Full, requests);
    assert!(answers.next().await.unwrap().unwrap().created);
    wait(front.replica.view().log(), 1).await;
    // The writer does not read its own updates back.
    let gate = Gate::new();
    cluster.rule(once(UNIT, "read", Fault::Hold(gate.clone())));
    let first = put_key(&front).await;
    gate.arrived().await;
    let second = put_key(&front).await;

    trim(&cluster, &front).await;
    gate.open();

    for revision in [first, second, put_key(&front).await] {
        let events = answers.next().await.unwrap().unwrap().events;
        assert_eq!(events[0].kv.as_ref().unwrap().mod_revision, revision);
    }
}
