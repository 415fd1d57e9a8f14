//! Logs that grow only by heartbeats (ARCHIVE-3).

use milonga_client::control::trust::change_trust;
use milonga_objects::retention::{RetentionUpdate, TimedEnd};
use milonga_objects::{Map, Objects, RetentionPolicy};
use milonga_wire::{KeyDigest, Revocation};

use super::*;

impl ArchivedCluster {
    /// The requests to the store within the next `time`.
    async fn count_calls(&self, time: Duration) -> u64 {
        let before = self.calls.load(Ordering::Relaxed);
        self.wait(time).await;
        self.calls.load(Ordering::Relaxed) - before
    }

    async fn end(&self) -> u64 {
        self.log.end().await.unwrap().counter.0
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeats_cost_no_request_until_the_hourly_check() {
    let archived = ArchivedCluster::enabled("").await;
    let map = Map::open(&Objects::new(&archived.log), "m").await.unwrap();
    let _lease = map.grant(MINUTE / 2).await.unwrap();
    archived.wait(3 * MINUTE).await;
    let end = archived.end().await;
    let mark = RetentionUpdate::Mark(TimedEnd {
        wall_ms: 1,
        end: Position(end),
        bytes: 0,
    });
    RetentionPolicy::of(map.objects())
        .update(&mark)
        .await
        .unwrap();

    assert_eq!(archived.count_calls(30 * MINUTE).await, 0);

    assert!(archived.end().await > end + 100);
    assert!(archived.report().await.lag_ms < Some(11_000));
    assert!(archived.count_calls(30 * MINUTE).await > 0);
    assert!(archived.report().await.end > Some(end + 100));
}

#[tokio::test(start_paused = true)]
async fn any_change_among_heartbeats_is_copied_within_the_interval() {
    let archived = ArchivedCluster::enabled("sk").await;
    let log = &archived.log;
    let map = Map::open(&Objects::new(log), "m").await.unwrap();
    let _lease = map.grant(Duration::from_secs(3)).await.unwrap();
    archived.wait(MINUTE / 4).await;
    let heartbeat = log.read(Position(archived.end().await - 1)).await.unwrap();
    let heartbeat = heartbeat.payload().unwrap().clone();

    for change in 0..4 {
        archived.wait(3 * MINUTE).await;
        match change {
            0 => _ = map.put("colour", "red").await.unwrap(),
            1 => _ = log.append("in no stream").await.unwrap(),
            // The record of a user may look like anything.
            2 => _ = log.append_to(heartbeat.clone(), &[KEPT]).await.unwrap(),
            _ => {
                let (stream, to) = (SHORT, Position(1));
                log.trim_streams(&[StreamTrim { stream, to }])
                    .await
                    .unwrap();
            }
        }
        let end = archived.end().await;

        archived.wait(Duration::from_secs(11)).await;

        assert!(archived.report().await.end >= Some(end), "{change}");
    }
}

/// BACKUP-12. A revocation writes no record.
#[tokio::test(start_paused = true)]
async fn a_revocation_is_copied_within_the_interval() {
    let archived = ArchivedCluster::enabled("sk").await;
    archived.wait(3 * MINUTE).await;
    let before = archived.store.objects().clone();

    let revoked = change_trust(&archived.log, "a leak", &|record, _| {
        record.revoke(Revocation {
            key: KeyDigest([1; 32]),
            holder: "writer app".to_owned(),
            not_after: i64::MAX,
        })
    });
    revoked.await.unwrap();
    archived.wait(Duration::from_secs(11)).await;

    assert_ne!(*archived.store.objects(), before);
}

#[tokio::test(start_paused = true)]
async fn an_idle_archive_notices_that_its_store_has_failed() {
    let archived = ArchivedCluster::enabled("sk").await;
    archived.wait(3 * MINUTE).await;

    archived.set_health(&[0, 1, 2], StoreHealth::Refusing);
    archived.wait(65 * MINUTE).await;

    assert_eq!(archived.states().await, [Some(Failed); 3]);
}
