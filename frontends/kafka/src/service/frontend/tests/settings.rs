//! Requests of admin tools, and the effects of the settings of topics.

use milonga_store::topics::records::batch::testing::gzipped;

use super::*;

const TOPIC: i8 = 2;
const COMPACT: (&str, &str) = ("cleanup.policy", "compact");
const HOUR_MS: i64 = 3_600_000;

/// A front end with the topic `t`, which keeps its records forever.
async fn with_topic(cluster: &Cluster) -> Frontend {
    let front = front_end(cluster, 1).await;
    let settings = BTreeMap::from([("retention.ms".to_owned(), "-1".to_owned())]);
    front.topics().create("t", None, settings).await.unwrap();
    front
}

/// Regression: it restored the default, after which records expire.
#[tokio::test(start_paused = true)]
async fn setting_a_value_to_null_is_refused() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = with_topic(&cluster).await;
    let mut request = Writer::default();
    request.count(1);
    request.i8(TOPIC);
    request.string("t");
    request.count(1);
    request.string("retention.ms");
    request.i8(0);
    request.nullable_string(None);
    request.bool(false);

    let mut response = call(&front, ApiKey::IncrementalAlterConfigs, 0, request).await;

    let count = response.i32().unwrap();
    let code = response.i16().unwrap();
    assert_eq!((count, code), (1, KafkaError::InvalidRequest.code()));
    assert_eq!(
        front.namespace().topic("t", |topic| topic.settings.len()),
        Some(1)
    );
}

/// A small request must not have an answer of gigabytes.
#[tokio::test(start_paused = true)]
async fn a_topic_that_is_named_twice_is_described_once() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = with_topic(&cluster).await;
    let mut request = Writer::default();
    request.array(["t", "t"], |request, name| {
        request.i8(TOPIC);
        request.string(name);
        request.i32(-1);
    });

    let mut response = call(&front, ApiKey::DescribeConfigs, 0, request).await;

    assert_eq!(response.i32().unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_description_of_the_cluster_lists_all_front_ends() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let _other = front_end(&cluster, 1).await;
    let front = front_end(&cluster, 2).await;

    let mut request = Writer::new(true);
    request.bool(false);

    let mut response = call(&front, ApiKey::DescribeCluster, 0, request).await;

    assert_eq!(response.i16().unwrap(), 0);
    assert_eq!(response.nullable_string().unwrap(), None);
    let own = front.log().caller().cluster.to_string();
    assert_eq!(response.string().unwrap(), own);
    assert_eq!(response.i32().unwrap(), 1, "it is the controller");
    let listed = response.array(|body| {
        let broker = (body.i32()?, body.string()?, body.i32()?);
        body.nullable_string().and(body.end()).map(|()| broker)
    });
    let at = |id, port| (id, "here".to_owned(), port);
    assert_eq!(listed.unwrap(), [at(0, 1), at(1, 2)]);
}

/// Regression: dry runs approved requests that then failed.
#[tokio::test(start_paused = true)]
async fn a_dry_run_fails_like_the_request() {
    let front = with_topic(&Cluster::new(1, 1, 8, 1)).await;
    let dry_run = async |api, name, partitions| {
        let mut request = Writer::default();
        request.count(1);
        request.string(name);
        request.i32(partitions);
        if api == ApiKey::CreateTopics {
            request.i16(1);
            request.count(0);
        }
        request.count(0);
        request.i32(1_000);
        request.bool(true);
        let version = 1 + i16::from(api == ApiKey::CreateTopics);
        let mut response = call(&front, api, version, request).await;
        response
            .array(|body| body.string().and(body.i16()))
            .unwrap()[0]
    };

    for (api, name, partitions, expected) in [
        (ApiKey::CreateTopics, "t", 1, Err(KafkaError::TopicExists)),
        (ApiKey::CreateTopics, "u", 1, Ok(())),
        (
            ApiKey::CreatePartitions,
            "u",
            2,
            Err(KafkaError::UnknownTopic),
        ),
        (ApiKey::CreatePartitions, "t", 2, Ok(())),
        (
            ApiKey::CreatePartitions,
            "t",
            1,
            Err(KafkaError::InvalidPartitions),
        ),
    ] {
        let code = dry_run(api, name, partitions).await;
        assert_eq!(code, KafkaError::code_of(&expected), "{api:?} {name}");
    }
}

/// Asks for the topic `t`. Returns the message if a setting is refused.
async fn request_topic(front: &Frontend, settings: &[(&str, &str)]) -> Result<(), String> {
    let mut request = Writer::default();
    request.count(1);
    request.string("t");
    request.i32(1);
    request.i16(1);
    request.count(0);
    request.array(settings, |request, (name, value)| {
        request.string(name);
        request.string(value);
    });
    request.i32(1_000);
    request.bool(false);
    let mut response = call(front, ApiKey::CreateTopics, 2, request).await;
    response.i32().and(response.string()).unwrap();
    let code = response.i16().unwrap();
    if code == 0 {
        return Ok(());
    }
    assert_eq!(code, KafkaError::InvalidConfig.code());
    Err(response.string().unwrap())
}

async fn with_settings(settings: &[(&str, &str)]) -> Frontend {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    request_topic(&front, settings).await.unwrap();
    front
}

fn record_at(time_ms: i64, key: &str, value: Option<&str>) -> TopicRecord {
    TopicRecord {
        key: Some(key.to_owned().into()),
        value: value.map(|value| value.to_owned().into()),
        headers: vec![],
        time_ms,
    }
}

async fn put(front: &Frontend, time_ms: i64, key: &str, value: Option<&str>) {
    let batch = of_records(&[record_at(time_ms, key, value)]);
    write(front, "t", batch).await.unwrap();
}

/// The offsets of the batches that a cleanup at this time leaves.
async fn kept_at(front: &Frontend, now_ms: u64) -> Vec<u64> {
    front.cleaner().clean_up_at(now_ms).await.unwrap();
    let (all, _) = read_all(front, "t", 0).await;
    all.iter().map(|(batch, _)| batch.offset).collect()
}

/// KAFKA-11. Regression: the last two of ten young records were left.
#[tokio::test(start_paused = true)]
async fn records_are_not_compacted_before_their_minimum_lag() {
    let front = with_settings(&[COMPACT, ("min.compaction.lag.ms", "1000")]).await;
    for time_ms in 0..10 {
        put(&front, time_ms, "k", Some("v")).await;
    }

    assert_eq!(kept_at(&front, 999).await, (0..10).collect::<Vec<_>>());
    assert_eq!(kept_at(&front, 1_006).await, [6, 7, 8, 9]);
    assert_eq!(kept_at(&front, 1_009).await, [9]);
}

/// KAFKA-11. Regression: a deleted value stayed until half of the partition was new.
#[tokio::test(start_paused = true)]
async fn a_deleted_value_and_its_tombstone_leave_a_quiet_topic_in_time() {
    let lag = ("max.compaction.lag.ms", "1000");
    let front = with_settings(&[COMPACT, lag, ("delete.retention.ms", "5000")]).await;
    for key in 0..100 {
        put(&front, 0, &key.to_string(), Some("v")).await;
    }
    assert_eq!(kept_at(&front, 0).await.len(), 100);

    put(&front, 2_000, "0", None).await;
    assert_eq!(kept_at(&front, 2_999).await[0], 0);
    assert_eq!(kept_at(&front, 3_000).await[0], 1);

    put(&front, 3_000, "another", Some("v")).await;
    assert!(kept_at(&front, 7_999).await.contains(&100));
    assert!(!kept_at(&front, 8_000).await.contains(&100));
}

/// KAFKA-11.
#[tokio::test(start_paused = true)]
async fn the_dirty_ratio_decides_when_a_compaction_is_due() {
    let front = with_settings(&[COMPACT, ("min.cleanable.dirty.ratio", "0.1")]).await;
    for key in 0..10 {
        put(&front, 0, &key.to_string(), Some("v")).await;
    }
    kept_at(&front, 0).await;

    for first in [0, 1] {
        put(&front, 0, "0", Some("w")).await;
        assert_eq!(kept_at(&front, 0).await[0], first);
    }
}

/// KAFKA-11.
#[tokio::test(start_paused = true)]
async fn a_batch_above_the_size_limit_of_its_topic_is_refused() {
    let sent = |value| batch(PLAIN, 0, &[value]);
    let front = with_settings(&[("max.message.bytes", &sent("a").len().to_string())]).await;
    let mut client = connection_to(&front);

    assert_eq!(send_batch(&mut client, &sent("a")).await, (0, 0));
    assert_eq!(send_batch(&mut client, &sent("ab")).await, (10, -1));
}

/// KAFKA-11. A record from the future would hold back the retention of all behind it.
#[tokio::test(start_paused = true)]
async fn records_outside_of_the_time_limits_of_their_topic_are_refused() {
    let limited = [
        ("message.timestamp.before.max.ms", "3600000"),
        ("message.timestamp.after.max.ms", "36000000"),
    ];
    for (settings, hours, code) in [
        (&[][..], 2, 32),
        (&[], -2, 0),
        (&limited, 2, 0),
        (&limited, -2, 32),
    ] {
        let front = with_settings(settings).await;
        let now_ms = front.log().host().clock.wall_ms().cast_signed();
        let times = [now_ms, now_ms + hours * HOUR_MS, -1, now_ms];
        let plain = of_records(&times.map(|time_ms| record_at(time_ms, "k", None)));
        for sent in [gzipped(&plain), plain] {
            let answered = send_batch(&mut connection_to(&front), &sent).await;
            assert_eq!(answered.0, code, "{settings:?} {hours}");
        }
    }
}

/// KAFKA-11.
#[tokio::test(start_paused = true)]
async fn a_compressed_record_above_the_size_limit_of_its_topic_is_refused() {
    let front = with_settings(&[("max.decompressed.message.bytes", "1000")]).await;
    let now_ms = front.log().host().clock.wall_ms().cast_signed();
    let mut client = connection_to(&front);

    for (count, bytes, code) in [(5, 900, 0), (1, 2_000, 87)] {
        let records = vec![record_at(now_ms, "k", Some(&"v".repeat(bytes))); count];
        let sent = gzipped(&of_records(&records));
        assert_eq!(send_batch(&mut client, &sent).await.0, code);
    }
}

/// KAFKA-91. Regression: after a restore on one machine, such topics took no writes.
#[tokio::test(start_paused = true)]
async fn a_topic_that_demands_more_copies_than_the_log_should_make_takes_writes() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;

    let created = request_topic(&front, &[("min.insync.replicas", "2")]).await;

    created.unwrap();
    let sent = batch(PLAIN, 0, &["a"]);
    assert_eq!(send_batch(&mut connection_to(&front), &sent).await, (0, 0));
}

/// KAFKA-91. The log itself would acknowledge two copies.
#[tokio::test(start_paused = true)]
async fn no_write_is_acknowledged_with_fewer_copies_than_its_topic_demands() {
    let cluster = Cluster::new(1, 3, 8, 1);
    let admin = connect_as(&cluster, Role::Admin);
    let front = front_end(&cluster, 1).await;
    let created = request_topic(&front, &[("min.insync.replicas", "3")]).await;
    created.unwrap();
    let mut client = connection_to(&front);
    let sent = batch(PLAIN, 0, &["a"]);
    assert_eq!(send_batch(&mut client, &sent).await, (0, 0));

    let layout = admin.newest_layout().await.unwrap();
    let unit = layout.layout.units[2].name.to_string();
    let removal = ChangeRequest::RemoveUnit { unit };
    admin.control().apply(&removal, "test").await.unwrap();

    // The front end learns of the new layout only by this write.
    assert_eq!(send_batch(&mut client, &sent).await, (20, -1));
    assert_eq!(send_batch(&mut client, &sent).await, (19, -1));
}

/// KAFKA-11.
#[tokio::test(start_paused = true)]
async fn invalid_and_unsupported_settings_are_refused_by_name() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    for setting in [
        ("segment.bytes", "abc"),
        ("segment.bytes", "1000"),
        ("segment.bytes", "2147483648"),
        ("compression.type", "nope"),
        ("compression.gzip.level", "0"),
        ("min.insync.replicas", "0"),
        ("min.cleanable.dirty.ratio", "NaN"),
        ("min.compaction.lag.ms", "1001"),
        ("retention.ms", "-2"),
        ("rétention", "1"),
        ("max.message.bytes", "16777217"),
        ("remote.storage.enable", "TRUE"),
    ] {
        let refused = request_topic(&front, &[("max.compaction.lag.ms", "1000"), setting]).await;
        assert!(
            refused.is_err_and(|why| why.contains(setting.0)),
            "{setting:?}"
        );
    }
}

/// Regression: topics with harmless settings were refused in a move from Kafka.
#[tokio::test(start_paused = true)]
async fn old_records_stay_in_topics_without_a_time_limit() {
    for settings in [
        [("retention.ms", " -1 "), ("compression.zstd.level", "6")],
        [COMPACT, ("remote.storage.enable", "false")],
        [("cleanup.policy", ""), ("local.retention.ms", "5")],
    ] {
        let front = with_settings(&settings).await;
        put(&front, 0, "k", Some("v")).await;
        assert_eq!(kept_at(&front, 1 << 40).await, [0]);
    }
}

/// A change is checked together with the settings that it leaves as they are.
#[tokio::test(start_paused = true)]
async fn incremental_changes_build_on_the_present_settings() {
    let front = with_settings(&[("max.compaction.lag.ms", "5")]).await;
    for (name, operation, value, expected) in [
        ("min.compaction.lag.ms", 0, "6", None),
        ("retention.ms", 2, "6", None),
        ("cleanup.policy", 2, "compact", Some("delete,compact")),
        ("cleanup.policy", 2, "compact", Some("delete,compact")),
        ("cleanup.policy", 3, "delete", Some("compact")),
    ] {
        let mut request = Writer::default();
        request.count(1);
        request.i8(TOPIC);
        request.string("t");
        request.count(1);
        request.string(name);
        request.i8(operation);
        request.string(value);
        request.bool(false);

        let mut response = call(&front, ApiKey::IncrementalAlterConfigs, 0, request).await;

        let code = response.i32().and(response.i16()).unwrap();
        assert_eq!(code, if expected.is_some() { 0 } else { 40 }, "{name}");
        let settings = front.namespace().current_topic("t").await.unwrap().settings;
        assert_eq!(settings.get(name).map(String::as_str), expected);
    }
}

/// KAFKA-12. Regression: a mirror wrote to it anyway, and the default retention emptied it.
#[tokio::test(start_paused = true)]
async fn a_refused_topic_is_not_created_on_first_use_at_any_front_end() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    let exists_after_use = async |front: &Frontend| {
        let mut request = Writer::default();
        request.array(["t"], Writer::string);
        call(front, ApiKey::Metadata, 3, request).await;
        front.namespace().current_topic("t").await.is_ok()
    };

    let unsupported = [("remote.storage.enable", "true")];
    request_topic(&front, &unsupported).await.unwrap_err();

    assert!(!exists_after_use(&other).await);
    assert!(!exists_after_use(&front).await);
    front.namespace().catalog.snapshot().await.unwrap();
    assert!(!exists_after_use(&front_end(&cluster, 3).await).await);
    request_topic(&other, &[]).await.unwrap();
    // As a refusal does that was on its way while the topic was created.
    let late = CatalogUpdate::RefuseTopic { name: "t".into() };
    front.namespace().change(&late).await.unwrap();
    other.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    assert!(exists_after_use(&front).await, "its creation ended the ban");
}

/// KAFKA-8.
#[tokio::test(start_paused = true)]
async fn a_compacted_partition_has_the_newest_record_of_each_key() {
    let front = with_settings(&[COMPACT, ("delete.retention.ms", "1000")]).await;
    let partition = front.partitions().open("t", 0).await.unwrap();
    let put = async |all: &[(&str, Option<&str>)]| {
        let records: Vec<_> = all
            .iter()
            .map(|(key, value)| record_at(100, key, *value))
            .collect();
        write(&front, "t", of_records(&records)).await.unwrap();
    };
    // The offsets, and their numbers, of the batches that are left; `None` if nothing was due.
    let compact = async |now_ms| {
        let before = partition.view.applied();
        front.cleaner().clean_up_at(now_ms).await.unwrap();
        let (kept, _) = read_all(&front, "t", 0).await;
        let kept: Vec<_> = kept.iter().map(|(it, _)| (it.offset, it.records)).collect();
        (partition.view.applied() != before).then_some(kept)
    };
    let one = Some("1");
    let two = Some("2");
    put(&[("a", one), ("a", two), ("b", one)]).await;
    put(&[("a", one), ("c", None)]).await;
    put(&[("b", two)]).await;
    put(&[("d", None)]).await;
    // Deletions stay for a while, so that consumers learn of them.
    assert_eq!(compact(5_000).await, Some(vec![(3, 2), (5, 1), (6, 1)]));
    assert_eq!(compact(5_999).await, None);

    put(&[("a", two), ("e", Some(&"x".repeat(500)))]).await;
    assert_eq!(
        compact(5_999).await,
        Some(vec![(3, 2), (5, 1), (6, 1), (7, 2)])
    );
    put(&[("e", None)]).await;
    assert_eq!(compact(6_000).await, Some(vec![(5, 1), (7, 1), (9, 1)]));
    // The last record stays, even if it is a tombstone.
    assert_eq!(compact(9_000).await, None);
    put(&[("f", one)]).await;
    assert_eq!(compact(9_000).await, Some(vec![(5, 1), (7, 1), (10, 1)]));
    assert_eq!(compact(90_000).await, None);
    assert_eq!(bounds(&front, "t").await, (0, 11));
}
