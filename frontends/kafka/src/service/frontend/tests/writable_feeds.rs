//! TXN-5: records that write etcd's keys. Also the times and the names of change feeds.

use milonga_store::keys::keyspace::{Keyspace, KeyspaceUpdate};
use milonga_store::settings::{SettingSource, SettingUpdate, StoreSetting};
use milonga_store::topics::config::settings::{CHANGES, WRITABLE};
use milonga_store::topics::key_writes::REVISION_HEADER;
use milonga_store::topics::records::batch::testing::keyed;
use milonga_store::topics::transaction_table::ProducerName;
use milonga_store::{GroupPartition, Store};

use super::client::write_request;
use super::group_requests::named;
use super::transactions::{add_offset, begin, end, offset_for, send};
use super::*;

/// A front end with the topic `t`, and the writable feed `f` of the keys below `/`.
struct FeedBench {
    cluster: Cluster,
    front: Frontend,
    store: Store,
}

pub(super) fn writable(source: &str) -> BTreeMap<String, String> {
    [
        (CHANGES.into(), source.into()),
        (WRITABLE.into(), "true".into()),
    ]
    .into()
}

fn put(key: &'static str, value: &'static str) -> TopicRecord {
    TopicRecord::new(key, value)
}

fn put_if(key: &'static str, value: &'static str, revision: &'static str) -> TopicRecord {
    TopicRecord {
        headers: vec![(REVISION_HEADER.into(), revision.into())],
        ..put(key, value)
    }
}

async fn produce(front: &Frontend, id: Option<&str>, batch: Bytes) -> i16 {
    exchange(front, 12, write_request(id, "f", 0, batch))
        .await
        .topics[0]
        .partitions[0]
        .error_code
}

async fn stage(
    front: &Frontend,
    producer: ProducerName,
    sequence: i32,
    records: &[TopicRecord],
) -> i16 {
    produce(
        front,
        Some("p"),
        keyed((producer.id, producer.epoch, sequence), true, records),
    )
    .await
}

impl FeedBench {
    async fn new() -> Self {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = front_end(&cluster, 1).await;
        create(&front, "t").await;
        front
            .topics()
            .create("f", None, writable("etcd:/"))
            .await
            .unwrap();
        Self {
            store: Store::new(&connect(&cluster)),
            cluster,
            front,
        }
    }

    /// The records of the feed once it has caught up, as `KEY=VALUE@REVISION`.
    async fn changes(&self) -> Vec<String> {
        self.front.namespace().clock().sleep(SECOND * 2).await;
        let text =
            |bytes: Option<&Bytes>| bytes.map_or("-".into(), |it| it.escape_ascii().to_string());
        let all = self.store.read("f", 0, 0).await.unwrap().into_iter();
        all.map(|(_, it)| {
            format!(
                "{}={}@{}",
                text(it.key.as_ref()),
                text(it.value.as_ref()),
                text(Some(&it.headers[0].1))
            )
        })
        .collect()
    }

    /// Begins a transaction with a record and an offset of `t`.
    async fn open_transaction(&self) -> ProducerName {
        let producer = begin(&self.front, "p").await;
        send(&self.front, "p", producer, 0).await.unwrap();
        add_offset(&self.front, 5, offset_for(producer, named("t"))).await;
        producer
    }

    /// The number of committed records in `t`, and the group's offset there.
    async fn committed(&self) -> (usize, Option<i64>) {
        let offset = self
            .store
            .committed_offset(&GroupPartition::new("g", "t", 0))
            .await;
        (
            self.store.read("t", 0, 0).await.unwrap().len(),
            offset.unwrap(),
        )
    }
}

#[tokio::test(start_paused = true)]
async fn each_record_makes_one_change_and_a_retry_at_another_front_end_none() {
    let bench = FeedBench::new().await;
    let other = front_end(&bench.cluster, 2).await;
    let deletion = TopicRecord {
        value: None,
        ..put("/b", "")
    };
    let first = keyed(
        (7, 0, 0),
        false,
        &[put("/a", "1"), put("/b", "1"), put("/a", "2")],
    );

    assert_eq!(produce(&bench.front, None, first.clone()).await, 0);
    assert_eq!(
        produce(&other, None, keyed((7, 0, 4), false, &[put("/gap", "")])).await,
        6
    );
    assert_eq!(
        produce(&other, None, keyed((7, 0, 3), false, &[deletion])).await,
        0
    );
    assert_eq!(produce(&other, None, first).await, 0);

    assert_eq!(
        bench.changes().await,
        ["/a=1@2", "/b=1@2", "/a=2@3", "/b=-@4"]
    );
}

#[tokio::test(start_paused = true)]
async fn one_wrong_record_refuses_its_batch() {
    let bench = FeedBench::new().await;
    let misspelt = TopicRecord {
        headers: vec![("milonga.if_revision".into(), "0".into())],
        ..put("/b", "")
    };

    for wrong in [
        put("outside", ""),
        TopicRecord::default(),
        misspelt,
        put_if("/b", "", "x"),
        put_if("/b", "", "5"),
        put_if("/a", "", "0"),
    ] {
        let batch = of_records(&[put_if("/a", "", "0"), wrong.clone()]);
        assert_eq!(produce(&bench.front, None, batch).await, 87, "{wrong:?}");
    }

    assert!(bench.changes().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn keys_change_with_the_commit_as_one_revision_and_never_with_an_abort() {
    let bench = FeedBench::new().await;
    let fenced = bench.open_transaction().await;
    assert_eq!(stage(&bench.front, fenced, 0, &[put("/lost", "")]).await, 0);
    let producer = bench.open_transaction().await;
    assert_eq!(
        stage(&bench.front, fenced, 1, &[put("/late", "")]).await,
        47
    );
    for (sequence, record) in [
        (0, put("/a", "1")),
        (1, put("/a", "2")),
        (0, put("/a", "1")),
        (2, put("/b", "3")),
    ] {
        assert_eq!(stage(&bench.front, producer, sequence, &[record]).await, 0);
    }
    assert!(bench.changes().await.is_empty());

    bench
        .front
        .namespace()
        .transactions
        .snapshot()
        .await
        .unwrap();
    end(&front_end(&bench.cluster, 2).await, 5, producer, true)
        .await
        .unwrap();

    assert_eq!(bench.committed().await, (1, Some(5)));
    assert_eq!(bench.changes().await, ["/a=2@2", "/b=3@2"]);
}

/// The key is deleted again, so the repeated request would find its condition true.
#[tokio::test(start_paused = true)]
async fn another_revision_aborts_everything_and_the_producer_goes_on() {
    for (version, code) in [(3, 59), (4, 120), (5, 120)] {
        let bench = FeedBench::new().await;
        let keys = bench.store.keys().await.unwrap();
        let producer = bench.open_transaction().await;
        assert_eq!(
            stage(&bench.front, producer, 0, &[put_if("/a", "mine", "0")]).await,
            0
        );

        keys.put("/a", "theirs").await.unwrap();
        assert_eq!(end(&bench.front, version, producer, true).await, Err(code));
        keys.delete("/a").await.unwrap();
        assert_eq!(end(&bench.front, version, producer, true).await, Err(code));

        let next = end(&bench.front, version, producer, false).await.unwrap();
        let (producer, sequence) = if version == 5 {
            (next, 0)
        } else {
            (producer, 1)
        };
        assert_eq!(
            stage(
                &bench.front,
                producer,
                sequence,
                &[put_if("/b", "next", "0")]
            )
            .await,
            0
        );
        end(&bench.front, version, producer, true).await.unwrap();

        assert_eq!(bench.committed().await, (0, None));
        assert_eq!(
            bench.changes().await,
            ["/a=theirs@2", "/a=-@3", "/b=next@4"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_is_limited_by_its_size_and_by_the_quota() {
    let bench = FeedBench::new().await;
    let producer = bench.open_transaction().await;
    let mut codes = vec![];
    for number in 0..9 {
        let large = TopicRecord::new(format!("/{number}"), vec![0; 1_000_000]);
        codes.push(stage(&bench.front, producer, number, &[large]).await);
    }
    assert_eq!(codes, [0, 0, 0, 0, 0, 0, 0, 0, 44]);
    let producer = end(&bench.front, 5, producer, true).await.unwrap();

    let keyspace = bench
        .store
        .objects()
        .open::<Keyspace>("etcd")
        .await
        .unwrap();
    keyspace
        .update(&KeyspaceUpdate::Configure(SettingUpdate {
            setting: StoreSetting::QuotaBytes,
            value: 7_900_000,
            source: SettingSource::Admin,
        }))
        .await
        .unwrap();

    assert_eq!(
        produce(&bench.front, None, of_records(&[put("/a", "")])).await,
        44
    );
    assert_eq!(stage(&bench.front, producer, 0, &[put("/a", "")]).await, 0);
    assert_eq!(end(&bench.front, 5, producer, true).await, Err(120));
}

/// KAFKA-9: the mirror may lack other batches of the transaction.
#[tokio::test(start_paused = true)]
async fn a_producer_of_the_original_cluster_stages_nothing() {
    let bench = FeedBench::new().await;
    let producer = bench.open_transaction().await;
    assert_eq!(stage(&bench.front, producer, 0, &[put("/a", "")]).await, 0);
    let other = CatalogUpdate::Adopt {
        cluster: milonga_wire::ClusterId([77; 16]),
    };
    bench.front.namespace().change(&other).await.unwrap();

    let promoted = front_end(&bench.cluster, 2).await;

    assert_eq!(stage(&promoted, producer, 1, &[put("/b", "")]).await, 47);
    assert!(end(&promoted, 5, producer, true).await.is_err());
}

/// Regression: the record had the time of its copy.
#[tokio::test(start_paused = true)]
async fn a_change_keeps_its_time_while_no_front_end_runs() {
    let FeedBench {
        cluster,
        front,
        store,
    } = FeedBench::new().await;
    front
        .topics()
        .create("m", None, [(CHANGES.into(), "map:m".into())].into())
        .await
        .unwrap();
    drop(front);
    let log = store.objects().log();
    let keyspace = store.objects().open::<Keyspace>("etcd").await.unwrap();

    store.keys().await.unwrap().put("/a", "").await.unwrap();
    let of_key = keyspace.applied().unwrap();
    let of_map = Map::open(store.objects(), "m")
        .await
        .unwrap()
        .put("a", "")
        .await
        .unwrap();
    keyspace.snapshot().await.unwrap();
    log.host().clock.sleep(SECOND * 10).await;
    let _front = front_end(&cluster, 1).await;
    log.host().clock.sleep(SECOND * 5).await;

    for (topic, position) in [("f", of_key), ("m", of_map)] {
        let (_, record) = &store.read(topic, 0, 0).await.unwrap()[0];
        assert_eq!(
            record.time_ms.try_into().ok(),
            log.read(position).await.unwrap().time_ms(),
            "{topic}"
        );
    }
}

/// Regression: they had the time of their copy.
#[tokio::test(start_paused = true)]
async fn changes_from_before_a_feed_keep_their_times() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let store = Store::new(&connect(&cluster));
    let log = store.objects().log();
    let keyspace = store.objects().open::<Keyspace>("etcd").await.unwrap();
    milonga_store::feeds::keys::keep_times_for_later_feeds(&keyspace).await;
    let mut times = vec![];
    for key in ["/a", "/b"] {
        store.keys().await.unwrap().put(key, "").await.unwrap();
        let put = log.read(keyspace.applied().unwrap()).await.unwrap();
        times.push(put.time_ms().unwrap().cast_signed());
        log.host().clock.sleep(SECOND * 60).await;
    }

    let front = front_end(&cluster, 1).await;
    let settings = [(CHANGES.into(), "etcd:/".into())].into();
    front.topics().create("f", None, settings).await.unwrap();
    log.host().clock.sleep(SECOND * 5).await;

    let records = store.read("f", 0, 0).await.unwrap();
    assert!(records.iter().map(|(_, record)| record.time_ms).eq(times));
}

#[tokio::test(start_paused = true)]
async fn a_pattern_and_a_writable_map_are_refused_with_advice() {
    let bench = FeedBench::new().await;

    for (source, advice) in [
        ("etcd:/shop/*", "write `etcd:/shop/`"),
        ("map:m", "etcd:PREFIX"),
    ] {
        let refused = bench
            .front
            .topics()
            .create("x", None, writable(source))
            .await;
        assert!(refused.unwrap_err().message.unwrap().contains(advice));
    }
}
