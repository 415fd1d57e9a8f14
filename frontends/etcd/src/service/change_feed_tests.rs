//! Change feeds beside the compactions of a front end.

use milonga_objects::Map;
use milonga_store::feeds::keys::{KeyChanges, KeyChangesError};
use miniature::Cluster;

use crate::protocol::{CompactionRequest, PutRequest};
use crate::service::access::Access::Full;
use crate::service::replica::PAUSE;
use crate::service::testing::frontend;

/// ETCD-10.
#[tokio::test(start_paused = true)]
async fn changes_outlast_compactions_until_their_object_has_them() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = frontend(&cluster).await;
    let objects = front.replica.view().objects();
    Map::open(objects, "topic").await.unwrap();
    let open = || KeyChanges::open(objects, "etcd", "topic".to_owned(), "k".into(), None);
    let write = async || {
        let put = PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        };
        let written = front.keys.clone().put(Full, put).await.unwrap();
        let revision = written.header.unwrap().revision;
        let compact = CompactionRequest {
            revision,
            ..CompactionRequest::default()
        };
        front
            .compactor
            .clone()
            .compact(Full, compact)
            .await
            .unwrap();
        front.replica.view().read_stale(|keyspace| keyspace.dropped)
    };
    // The program that passes them on stops at once.
    open().await.unwrap();
    for _ in 2..5 {
        assert!(write().await < 2);
    }
    let mut changes = open().await.unwrap();
    let found = changes.wait().await.unwrap().into_iter();
    assert_eq!(found.map(|it| it.revision).collect::<Vec<_>>(), [2, 3, 4]);

    let next = objects.log().host().clock.within(PAUSE, changes.wait());
    assert!(next.await.is_err());
    assert_eq!(write().await, 4);
    assert_eq!(write().await, 5);
    objects.remove("topic").await.unwrap();
    write().await;
    assert_eq!(write().await, 7);
}

/// Regression: keys that had not changed since the last compaction but one were missing.
#[tokio::test(start_paused = true)]
async fn changes_begin_with_the_keys_whose_history_is_compacted() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = frontend(&cluster).await;
    for (revision, key) in (2..).zip(["b", "a", "c", "d"]) {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        front.keys.clone().put(Full, put).await.unwrap();
        if revision >= 4 {
            let compact = CompactionRequest {
                revision,
                ..CompactionRequest::default()
            };
            front
                .compactor
                .clone()
                .compact(Full, compact)
                .await
                .unwrap();
        }
    }
    let keys_from = async |from| {
        let objects = front.replica.view().objects();
        let found = KeyChanges::open(objects, "etcd", "topic".to_owned(), "".into(), from)
            .await
            .unwrap()
            .wait()
            .await
            .unwrap();
        found.into_iter().map(|it| it.key).collect::<Vec<_>>()
    };

    assert_eq!(keys_from(None).await, ["b", "a", "c", "d"]);
    assert_eq!(
        keys_from(Some(3)).await,
        ["a", "c", "d"],
        "after an interruption"
    );
}

/// Regression: it waited at the old keyspace, and then skipped as many revisions of the new
/// one.
#[tokio::test(start_paused = true)]
async fn changes_of_a_removed_keyspace_do_not_go_on_in_the_next_one() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = frontend(&cluster).await;
    let objects = front.replica.view().objects();
    let open = |from| KeyChanges::open(objects, "etcd", "topic".to_owned(), "k".into(), from);
    let mut changes = open(None).await.unwrap();

    objects.remove("etcd").await.unwrap();

    let waited = objects.log().host().clock.within(PAUSE, changes.wait());
    assert!(matches!(waited.await, Ok(Err(KeyChangesError::Removed))));
    assert!(matches!(open(Some(5)).await, Err(KeyChangesError::Removed)));
    assert_eq!(objects.look_up("etcd").await.unwrap(), None);
    frontend(&cluster).await;
    assert!(matches!(open(Some(5)).await, Err(KeyChangesError::Removed)));
    assert!(matches!(open(Some(0)).await, Err(KeyChangesError::Removed)));
    assert!(open(None).await.is_ok());
}
