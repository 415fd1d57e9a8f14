//! The alarm after the log has lost positions.

use milonga_client::control::ChangeRequest;
use milonga_client::{Log, Options};
use milonga_store::feeds::keys::{KeyChanges, KeyChangesError};
use milonga_store::{EtcdError, Store, StoreError, StoreTransaction};
use milonga_wire::Span;

use super::*;

const CORRUPT: &str = "etcdserver: corrupt cluster";

impl GuardedCluster {
    fn admin(&self) -> Log {
        let (host, caller) = self.cluster.connect(Role::Admin);
        Log::new(
            host,
            caller,
            vec![self.cluster.address()],
            Options::default(),
        )
    }

    /// Loses the only copy of a new record.
    async fn lose_a_record(&self) {
        let admin = self.admin();
        let position = admin.append("lost").await.unwrap();
        self.cluster.damage("u-00", position.0);
        let request = ChangeRequest::DeclareLost(Span::one(position));
        admin.control().apply(&request, "a test").await.unwrap();
    }
}

/// ETCD-17.
#[tokio::test(start_paused = true)]
async fn keys_are_refused_after_each_loss_until_an_admin_disarms_the_alarm() {
    let mut it = GuardedCluster::new().await;
    let key = json!({"key": base64("a/7")});
    let disarm = json!({"action": "DEACTIVATE", "alarm": "CORRUPT"});

    for _ in 0..2 {
        it.lose_a_record().await;

        for path in ["kv/range", "kv/put", "kv/deleterange"] {
            let answer = it.post("writer", path, key.clone()).await;
            assert_eq!(error_of(&answer), CORRUPT, "{path}");
        }
        let watch = it
            .post("writer", "watch", json!({"create_request": key}))
            .await;
        assert_eq!(error_of(&watch), CORRUPT);
        let read = StoreTransaction::new().get("a/7");
        let read = Store::new(&it.admin()).transact(&read).await;
        assert!(matches!(read, Err(StoreError::Keys(EtcdError::Corrupt))));
        it.succeed("writer", "lease/keepalive", json!({"ID": 7}))
            .await;

        let listed = it.succeed("reader", "maintenance/alarm", json!({})).await;
        assert_eq!(listed["alarms"][0]["alarm"], "CORRUPT");
        let denied = it.post("writer", "maintenance/alarm", disarm.clone()).await;
        assert_eq!(error_of(&denied), DENIED);
        it.succeed("root", "maintenance/alarm", disarm.clone())
            .await;

        // The next front end starts from a snapshot.
        it.front.replica.view().snapshot().await.unwrap();
        it.front = frontend(&it.cluster).await;
        let found = it.succeed("writer", "kv/range", key.clone()).await;
        assert_eq!(found["kvs"][0]["version"], "1");
    }
}

/// ETCD-17. The feed has the lost change, whose revision the next one would otherwise get again.
#[tokio::test(start_paused = true)]
async fn a_feed_stops_for_the_alarm_and_misses_no_change_after_it() {
    let guarded = GuardedCluster::new().await;
    let (admin, objects) = (guarded.admin(), guarded.front.replica.view().objects());
    milonga_objects::Map::open(objects, "topic").await.unwrap();
    let opened = KeyChanges::open(objects, "etcd", "topic".to_owned(), "a/new".into(), None);
    let mut feed = opened.await.unwrap();
    let put = |value| json!({"key": base64("a/new"), "value": base64(value)});
    let start = admin.end().await.unwrap().counter;
    guarded.succeed("writer", "kv/put", put("lost")).await;
    let lost = Span::new(start, admin.end().await.unwrap().counter);
    feed.wait().await.unwrap();
    (lost.start.0..lost.end.0).for_each(|position| guarded.cluster.damage("u-00", position));
    let request = ChangeRequest::DeclareLost(lost);
    admin.control().apply(&request, "a test").await.unwrap();

    let clock = &admin.host().clock;
    let minute = std::time::Duration::from_mins(1);
    let stopped = clock.within(minute, feed.wait()).await;
    assert!(matches!(stopped, Ok(Err(KeyChangesError::Corrupt))));

    let disarm = json!({"action": "DEACTIVATE", "alarm": "CORRUPT"});
    guarded.succeed("root", "maintenance/alarm", disarm).await;
    guarded.succeed("writer", "kv/put", put("next")).await;
    let changes = clock.within(minute, feed.wait()).await.unwrap().unwrap();
    assert_eq!(changes.last().unwrap().value.as_ref().unwrap(), "next");
}
