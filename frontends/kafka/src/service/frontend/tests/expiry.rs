//! The time after which records and offsets go, and the time that does not count.

use milonga_store::settings::{SettingSource, SettingUpdate};
use milonga_store::topics::catalog::GroupPartition;
use milonga_store::{Store, StoreTransaction};

use super::interrupted::offset_of;
use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_hours(24);

async fn set_offset_retention(front: &Frontend, minutes: u64) {
    let update = CatalogUpdate::ConfigureNamespace(SettingUpdate {
        setting: StoreSetting::OffsetsRetentionMinutes,
        value: minutes,
        source: SettingSource::Admin,
    });
    front.namespace().change(&update).await.unwrap();
}

async fn commit_plainly(front: &Frontend) {
    let groups = front.groups();
    let committed = groups.commit_offsets(member("", -1), vec![offset_of(0)], None);
    committed.await.unwrap();
}

async fn group_names(front: &Frontend) -> Vec<String> {
    let names = front
        .namespace()
        .read(|catalog| catalog.groups.keys().cloned().collect());
    names.await.unwrap()
}

/// R17. To a namespace, ten days in a backup look the same.
#[tokio::test(start_paused = true)]
async fn records_tombstones_and_offsets_do_not_age_during_an_outage() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let clock = front.log().host().clock.clone();
    let now_ms = clock.wall_ms().cast_signed();
    let compacted = [
        ("cleanup.policy", "compact"),
        ("delete.retention.ms", "240000"),
    ];
    for (topic, settings) in [("t", &[("retention.ms", "240000")][..]), ("c", &compacted)] {
        let settings = settings
            .iter()
            .map(|&(key, value)| (key.into(), value.into()));
        let created = front.topics().create(topic, None, settings.collect());
        created.await.unwrap();
    }
    set_offset_retention(&front, 4).await;
    write(&front, "t", batch(PLAIN, now_ms, &["a"]))
        .await
        .unwrap();
    let tombstone = TopicRecord {
        value: None,
        ..TopicRecord::new("deleted", "")
    };
    for record in [tombstone, TopicRecord::new("last", "")] {
        write(&front, "c", of_records(&[record])).await.unwrap();
    }
    commit_plainly(&front).await;
    clock.sleep(MINUTE * 3 / 2).await;
    let count_all = async |front: &Frontend| {
        let records = read_all(front, "t", 0).await.0.len();
        let keys = read_all(front, "c", 0).await.0.len();
        (records, keys, group_names(front).await.len())
    };
    drop(front);

    cluster.set_all_clocks_ahead(DAY * 10);
    let front = front_end(&cluster, 1).await;
    clock.sleep(MINUTE * 3 / 2).await;
    assert_eq!(count_all(&front).await, (1, 2, 1));

    // The pause must also be in a snapshot.
    front.namespace().catalog.snapshot().await.unwrap();
    drop(front);
    let front = front_end(&cluster, 1).await;
    clock.sleep(MINUTE / 2).await;
    assert_eq!(count_all(&front).await, (1, 2, 1));

    clock.sleep(MINUTE * 4).await;
    assert_eq!(count_all(&front).await, (0, 1, 0));
}

/// KAFKA-95.
#[tokio::test(start_paused = true)]
async fn an_offset_that_was_committed_with_a_key_stays_while_its_records_do() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let clock = front.log().host().clock.clone();
    let now_ms = clock.wall_ms().cast_signed();
    create(&front, "t").await;
    set_offset_retention(&front, 1).await;
    for _ in 0..2 {
        write(&front, "t", batch(PLAIN, now_ms, &["a"]))
            .await
            .unwrap();
    }
    let store = Store::new(&connect(&cluster));
    let counting = StoreTransaction::new()
        .put("count", "1")
        .commit_offset(&GroupPartition::new("orders", "t", 0), 1);
    store.transact(&counting).await.unwrap();

    commit_plainly(&front).await;
    let expired = namespace_admin::expire_unused(store.objects(), "kafka", Duration::ZERO);
    assert_eq!(expired.await.unwrap(), 1);
    assert_eq!(group_names(&front).await, ["orders"]);

    commit_plainly(&front).await;
    clock.sleep(MINUTE * 3).await;
    assert_eq!(group_names(&front).await, ["orders"]);

    let partition = front.partitions().open("t", 0).await.unwrap();
    let trim = milonga_store::topics::partitions::partition::PartitionUpdate::Trim { below: 2 };
    partition.update(&trim).await.unwrap();
    clock.sleep(MINUTE).await;
    assert_eq!(group_names(&front).await, [""; 0]);
}
