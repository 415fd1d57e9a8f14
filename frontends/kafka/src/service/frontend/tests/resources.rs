//! The bytes that front ends read, write, keep in memory, and hold in the log.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{CallError, Network, Peer};
use milonga_objects::{ImageWriter, View};
use milonga_store::namespace::OtherSettings;
use milonga_store::topics::config::settings::SettingChange;
use milonga_store::topics::groups::share::group::ShareGroupChange;
use milonga_store::topics::records::batch::{BatchHeader, keyed_records, unpack};
use milonga_store::topics::transaction_table::TransactionUpdate;

use super::interrupted::offset_of;
use super::*;

const FOREVER: (&str, &str) = ("retention.ms", "-1");
const COMPACT: (&str, &str) = ("cleanup.policy", "compact");

/// Counts the bytes of the records that one client reads and writes.
struct MeteredNetwork {
    inner: Arc<dyn Network>,
    read: AtomicUsize,
    written: AtomicUsize,
}

impl Network for MeteredNetwork {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        Box::pin(async move {
            self.written
                .fetch_add(request.payload.len(), Ordering::Relaxed);
            let response = self.inner.call(peer, request, within).await?;
            self.read
                .fetch_add(response.payload.len(), Ordering::Relaxed);
            Ok(response)
        })
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        self.inner.round_trip(peer)
    }
}

async fn metered(cluster: &Cluster, port: u16) -> (Frontend, Arc<MeteredNetwork>) {
    let (mut host, caller) = cluster.connect(Role::Trusted);
    let meter = Arc::new(MeteredNetwork {
        inner: host.net,
        read: 0.into(),
        written: 0.into(),
    });
    host.net = meter.clone();
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    (
        Frontend::open(&log, options(port, None)).await.unwrap(),
        meter,
    )
}

fn take(counter: &AtomicUsize) -> usize {
    counter.swap(0, Ordering::Relaxed)
}

async fn create_with(front: &Frontend, topic: &str, partitions: i32, (name, value): (&str, &str)) {
    let settings = [(name.to_owned(), value.to_owned())].into();
    front
        .topics()
        .create(topic, Some(partitions), settings)
        .await
        .unwrap();
}

fn sized(key: impl ToString, bytes: usize) -> Bytes {
    of_records(&[TopicRecord::new(key.to_string(), vec![b'v'; bytes])])
}

/// Writes batches without waiting for each. Returns their bytes.
async fn fill(front: &Frontend, topic: &str, number: i32, batches: Vec<Bytes>) -> usize {
    let partitions = front.partitions();
    let partition = partitions.open(topic, number).await.unwrap();
    let send = |batch: &Bytes| {
        partitions
            .append(&partition, batch.clone(), SendOrder::Unknown, SECOND * 30)
            .unwrap()
    };
    for answer in join_all(batches.iter().map(send)).await {
        answer.unwrap().unwrap();
    }
    batches.iter().map(Bytes::len).sum()
}

async fn pause(front: &Frontend, seconds: u32) {
    front.namespace().clock().sleep(SECOND * seconds).await;
}

/// The offsets of the batches that a consumer gets.
async fn consumed(front: &Frontend, topic: &str) -> Vec<u64> {
    let (stored, _) = read_all(front, topic, 0).await;
    stored.iter().map(|(entry, _)| entry.offset).collect()
}

#[tokio::test(start_paused = true)]
async fn a_kept_topic_is_written_once_and_taken_over_without_reading_it() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let (front, meter) = metered(&cluster, 1).await;
    create_with(&front, "t", 70, FOREVER).await;
    let filled = (0..70).map(|number| fill(&front, "t", number, vec![sized("k", 8_000); 5]));
    let produced: usize = join_all(filled).await.iter().sum();
    pause(&front, 6).await;
    assert!(take(&meter.written) < produced + produced / 20);
    drop(front);

    let (next, meter) = metered(&cluster, 1).await;
    pause(&next, 40).await;

    let open = next.partitions().list();
    assert_eq!(open.len(), 70);
    assert!(
        open.iter()
            .all(|(_, it)| it.view.read_stale(Partition::bounds) == (0, 5))
    );
    assert!(take(&meter.read) < produced / 20);
    assert!(take(&meter.written) < 1_000, "only heartbeats");
}

#[tokio::test(start_paused = true)]
async fn front_ends_read_no_partitions_that_they_have_lost() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let mut all = vec![metered(&cluster, 1).await];
    create_with(&all[0].0, "t", 30, FOREVER).await;
    all[0]
        .0
        .partitions()
        .open_all((0..30).map(|number| ("t", number)))
        .await;
    all.extend([metered(&cluster, 2).await, metered(&cluster, 3).await]);
    pause(&all[0].0, 11).await;

    let filled = (0..30).map(|number| {
        let (leader, _) = all
            .iter()
            .find(|(it, _)| it.membership().leads("t", number))
            .unwrap();
        fill(leader, "t", number, vec![sized("k", 8_000); 5])
    });
    let produced: usize = join_all(filled).await.iter().sum();
    pause(&all[0].0, 20).await;

    let read: usize = all.iter().map(|(_, meter)| take(&meter.read)).sum();
    assert!(read < produced / 20, "{read} of {produced}");
}

#[tokio::test(start_paused = true)]
async fn the_state_of_a_partition_does_not_list_its_batches() {
    let cluster = Cluster::new(1, 1, 64, 1);
    let front = front_end(&cluster, 1).await;
    create_with(&front, "t", 1, FOREVER).await;
    for _ in 0..8 {
        fill(&front, "t", 0, vec![sized("k", 1); 130]).await;
        pause(&front, 6).await;
    }
    pause(&front, 15).await;

    let mut image = ImageWriter::default();
    let partition = front.partitions().open("t", 0).await.unwrap();
    partition.view.read_stale(|it| it.snapshot(&mut image));
    assert!(image.finish().1 < 100);
    assert_eq!(
        consumed(&front_end(&cluster, 2).await, "t").await,
        (0..1_040).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn a_waiting_consumer_is_served_from_memory() {
    let (front, meter) = metered(&Cluster::new(1, 1, 8, 1), 1).await;
    create(&front, "t").await;
    let mut client = consumer(&front, 1).await;
    pause(&front, 1).await;

    write(&front, "t", sized("k", 50_000)).await.unwrap();

    assert!(answer(&mut client).await.unwrap().len() > 50_000);
    assert!(take(&meter.read) < 50_000);
}

/// KAFKA-21: an abort counts in each page that has records of it, until a compaction removes them.
#[tokio::test(start_paused = true)]
async fn an_abort_is_known_in_all_its_pages() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    create_with(&front, "t", 1, COMPACT).await;
    let partition = front.partitions().open("t", 0).await.unwrap();
    let transactions = front.transactions();
    let mut producers = vec![];
    for id in ["p", "q"] {
        let producer = transactions
            .begin_producer(ANYONE, id, 60_000, None)
            .await
            .unwrap();
        transactions
            .add_partitions(ANYONE, id, producer, vec![("t".to_owned(), 0)])
            .await
            .unwrap();
        write(
            &front,
            "t",
            transactional((producer.id, producer.epoch, 0), &["a"]),
        )
        .await
        .unwrap();
        producers.push((id, producer));
    }
    for (id, producer) in &producers {
        partition.write_pages(1).await.unwrap();
        transactions
            .end(ANYONE, id, *producer, false)
            .await
            .unwrap();
    }
    partition.write_pages(1).await.unwrap();

    for (offset, (_, producer)) in (0..).zip(producers) {
        let page = partition.look_up(|it, loaded| it.batches_from(offset, 9, 1, loaded));
        let aborted = page.await.unwrap().unwrap().aborted;
        assert!(
            aborted
                .iter()
                .any(|it| (it.producer, it.first) == (producer.id, offset))
        );
    }
    for expected in [&[2, 3, 4][..], &[3, 5], &[6]] {
        write(&front, "t", sized("k", 1_000 / expected.len()))
            .await
            .unwrap();
        front.cleaner().clean_up_at(0).await.unwrap();
        assert_eq!(consumed(&front, "t").await, expected);
    }
    assert_eq!(read_all(&front, "t", 0).await.1, []);
}

/// Loses a page of the topic `t` that a snapshot lists. Returns the next front end.
async fn lose_page(cluster: &Cluster, front: Frontend, number: usize) -> Frontend {
    let partition = front.partitions().open("t", 0).await.unwrap();
    partition.view.snapshot().await.unwrap();
    let lost = partition
        .view
        .read_stale(|it| it.index().pages()[number].place.position);
    drop((partition, front));
    cluster.damage("u-00", lost.0);
    let request = ChangeRequest::DeclareLost(Span::one(lost));
    connect_as(cluster, Role::Admin)
        .control()
        .apply(&request, "test")
        .await
        .unwrap();
    let front = front_end(cluster, 1).await;
    front.cleaner().clean_up_at(0).await.unwrap();
    front
}

async fn write_page(front: &Frontend) {
    let partition = front.partitions().open("t", 0).await.unwrap();
    partition.write_pages(1).await.unwrap();
}

/// KAFKA-23: a batch that was sent twice would shift the offsets behind it.
#[tokio::test(start_paused = true)]
async fn consumers_skip_the_batches_of_a_lost_page_only_if_their_offsets_are_uncertain() {
    for (sequences, first) in [(&[0, 1, 2][..], 0), (&[0, 1, 1, 2], 2)] {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = front_end(&cluster, 1).await;
        create(&front, "t").await;
        for sequences in [sequences, &[3, 4, 5]] {
            let batches = sequences.iter().map(|it| batch((7, 0, *it), 0, &["a"]));
            fill(&front, "t", 0, batches.collect()).await;
            write_page(&front).await;
        }

        let front = lose_page(&cluster, front, 0).await;

        assert_eq!(consumed(&front, "t").await, (first..6).collect::<Vec<_>>());
    }
}

/// KAFKA-21: one abort lies in both pages, and one in the second.
#[tokio::test(start_paused = true)]
async fn a_rebuilt_page_knows_its_aborts() {
    for lost in 0..2 {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = front_end(&cluster, 1).await;
        create(&front, "t").await;
        let transactions = front.transactions();
        let mut producers = vec![];
        for id in ["p", "q"] {
            let producer = transactions.begin_producer(ANYONE, id, 60_000, None);
            let producer = producer.await.unwrap();
            let added =
                transactions.add_partitions(ANYONE, id, producer, vec![("t".to_owned(), 0)]);
            added.await.unwrap();
            let sent = transactional((producer.id, producer.epoch, 0), &["a"]);
            write(&front, "t", sent).await.unwrap();
            producers.push((id, producer));
        }
        for (id, producer) in producers {
            transactions.end(ANYONE, id, producer, false).await.unwrap();
            write_page(&front).await;
        }
        let page_at = async |front: &Frontend| {
            let partition = front.partitions().open("t", 0).await.unwrap();
            let page =
                partition.look_up(|it, loaded| loaded.get(&it.index().pages()[lost]).cloned());
            page.await.unwrap()
        };
        let before = page_at(&front).await;

        let front = lose_page(&cluster, front, lost).await;

        assert_eq!(before.aborted.len(), lost + 1);
        assert_eq!(page_at(&front).await, before);
    }
}

/// KAFKA-22: an old key that never changes must not keep all later garbage.
#[tokio::test(start_paused = true)]
async fn a_compacted_topic_is_copied_only_as_its_garbage_grows() {
    let (front, meter) = metered(&Cluster::new(1, 1, 8, 1), 1).await;
    let settings = [COMPACT, ("min.cleanable.dirty.ratio", "0")]
        .map(|(name, value)| (name.into(), value.into()));
    front
        .topics()
        .create("t", None, settings.into())
        .await
        .unwrap();
    fill(
        &front,
        "t",
        0,
        (0..10).map(|key| sized(key, 10_000)).collect(),
    )
    .await;
    let partition = front.partitions().open("t", 0).await.unwrap();
    let cold_end = partition.view.played();

    for (hot, copied) in [(5, 0), (0, 0), (20, 10), (0, 0)] {
        fill(&front, "t", 0, vec![sized("hot", 10_000); hot]).await;
        take(&meter.written);
        front.cleaner().clean_up_at(0).await.unwrap();
        assert_eq!(take(&meter.written) / 10_000, copied);
    }

    assert!(partition.view.read_stale(Partition::refers_to) >= Some(cold_end.plus(24)));
    assert_eq!(
        consumed(&front, "t").await,
        (0..10).chain([34]).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_stops_only_producers() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let old = front_end(&cluster, 1).await;
    create_with(&old, "t", 1, FOREVER).await;
    let sent = |sequence| batch((7, 0, sequence), 0, &["a"]);
    write(&old, "t", sent(0)).await.unwrap();
    drop(old);

    cluster.refuse_bulk("u-00");
    let front = front_end(&cluster, 1).await;
    let refused = front
        .namespace()
        .clock()
        .within(SECOND, write(&front, "t", sent(1)))
        .await;

    assert_eq!(refused.ok(), Some(Err(KafkaError::DiskFull)));
    assert_eq!(consumed(&front, "t").await, [0]);
    let (id, generation) = join(&front).await;
    let read = CommittedOffset {
        offset: 1,
        leader_epoch: -1,
        metadata: String::new(),
    };
    let offsets = vec![(("t".to_owned(), 0), read)];
    front
        .groups()
        .commit_offsets(member(&id, generation), offsets, None)
        .await
        .unwrap();
    cluster.full("u-00", false);
    for (sequence, result) in [(2, Err(KafkaError::NotWritten)), (1, Ok(1)), (2, Ok(2))] {
        assert_eq!(write(&front, "t", sent(sequence)).await, result);
    }
}

/// Regression: its entry in the catalogue was refused, and its machine exited.
#[tokio::test(start_paused = true)]
async fn a_front_end_starts_on_a_full_disk_that_has_only_its_reserve() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let old = front_end(&cluster, 1).await;
    create_with(&old, "t", 1, FOREVER).await;
    write(&old, "t", batch((7, 0, 0), 0, &["a"])).await.unwrap();
    drop(old);
    cluster.in_reserve("u-00");

    let front = front_end(&cluster, 1).await;
    front.namespace().clock().sleep(SECOND * 30).await;

    assert!(!front.is_offline());
    assert_eq!(consumed(&front, "t").await, [0]);
}

#[tokio::test(start_paused = true)]
async fn a_tool_deletes_one_topic_on_a_disk_that_has_only_its_reserve() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    for topic in ["t", "kept"] {
        create_with(&front, topic, 1, FOREVER).await;
        write(&front, topic, batch((7, 0, 0), 0, &["a"]))
            .await
            .unwrap();
    }
    create_with(&front, "feed", 1, ("milonga.changes", "map:m")).await;
    drop(front);
    cluster.in_reserve("u-00");
    let objects = Objects::new(&connect(&cluster));

    for (path, exists) in [
        ("kafka/kept@0", false),
        ("kafka/t", true),
        ("kafka/t", false),
        ("kafka/feed", true),
    ] {
        let deleted = namespace_admin::delete_topic(&objects, path).await;
        assert_eq!(deleted.unwrap(), exists, "{path}");
    }

    let parts = namespace_admin::parts(&objects).await.unwrap();
    assert!(!parts.keys().any(|it| it.starts_with("kafka/t/")));
    assert_eq!(Cursors::of(&objects).all().await.unwrap().len(), 0);
    assert_eq!(consumed(&front_end(&cluster, 1).await, "kept").await, [0]);
}

#[tokio::test(start_paused = true)]
async fn a_tool_expires_only_unused_groups_and_ids_on_a_disk_that_has_only_its_reserve() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let objects = Objects::new(&connect(&cluster));
    create(&front, "t").await;
    let transactions = front.transactions();
    transactions
        .begin_producer(ANYONE, "idle", 60_000, None)
        .await
        .unwrap();
    let open = transactions
        .begin_producer(ANYONE, "open", 60_000, None)
        .await
        .unwrap();
    let idle = MemberName {
        group: "idle".to_owned(),
        ..member("", -1)
    };
    front
        .groups()
        .commit_offsets(idle, vec![offset_of(0)], None)
        .await
        .unwrap();
    join(&front).await;
    let namespace = front.namespace();
    let share = CatalogUpdate::ChangeShareGroup {
        group: "share".into(),
        change: ShareGroupChange::Reset {
            offsets: vec![(("t".into(), 0), Some(0))],
            newest_topic: Position(u64::MAX),
        },
    };
    namespace.change(&share).await.unwrap();
    let extend = TransactionUpdate::Extend {
        id: "open".into(),
        producer: open,
        partitions: vec![],
        group: Some(("pending".into(), vec![offset_of(0)])),
        newest_topic: None,
        time_ms: 0,
    };
    namespace.transactions.append(&extend).await.unwrap();
    namespace
        .change(&extend.announcement().unwrap())
        .await
        .unwrap();
    cluster.in_reserve("u-00");

    for (name, unused) in [("kafka", 2), ("kafka/transactions", 1)] {
        for (seconds, count) in [(3_600, 0), (0, unused), (0, 0)] {
            let expired = namespace_admin::expire_unused(&objects, name, SECOND * seconds).await;
            assert_eq!(expired.unwrap(), count, "{name}");
        }
    }

    assert_eq!(namespace.read(|all| all.groups.len()).await, Ok(2));
    assert!(
        namespace
            .transactions
            .read(|all| all.get("open").is_some())
            .await
            .unwrap()
    );
}

/// Otherwise a disk that a compacted topic has filled would stay full.
#[tokio::test(start_paused = true)]
async fn only_small_copies_go_on_while_producers_are_refused() {
    for (bytes, is_copied) in [(1_000, true), (600_000, false)] {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = front_end(&cluster, 1).await;
        create_with(&front, "t", 1, COMPACT).await;
        let keys = ["a", "b", "c", "c", "c", "c"];
        fill(&front, "t", 0, keys.map(|key| sized(key, bytes)).into()).await;
        let view = &front.partitions().open("t", 0).await.unwrap().view;
        let before = view.read_stale(Partition::refers_to);

        cluster.refuse_bulk_with("u-00", 4 << 20);
        front.cleaner().clean_up_at(0).await.unwrap();

        assert_eq!(consumed(&front, "t").await, [0, 1, 5]);
        assert_eq!(view.read_stale(Partition::refers_to) > before, is_copied);
    }
}

/// The keys that a consumer gets, in order.
async fn consumed_keys(front: &Frontend, topic: &str) -> Vec<String> {
    let mut keys = vec![];
    for (_, stored) in read_all(front, topic, 0).await.0 {
        let header = BatchHeader::parse(&stored).unwrap();
        let unpacked = unpack(&stored).unwrap();
        for record in keyed_records(&header, &unpacked).unwrap() {
            keys.push(String::from_utf8(record.key.unwrap().to_vec()).unwrap());
        }
    }
    keys
}

/// A batch with a record that stays, and one that the next such batch replaces.
fn half_dead(key: usize, bytes: usize) -> Bytes {
    of_records(
        &[key.to_string(), "hot".to_owned()].map(|key| TopicRecord::new(key, vec![b'v'; bytes])),
    )
}

async fn used_bytes(log: &Log) -> u64 {
    log.stream_usage()
        .await
        .unwrap()
        .iter()
        .map(|it| it.bytes)
        .sum()
}

/// The current values exceed the free space, the oldest batches have no garbage, and none is wholly
/// garbage. At first nothing is trimmed. Producers take whatever is gained.
#[tokio::test(start_paused = true)]
async fn a_compacted_topic_frees_a_full_disk_within_a_quarter_of_its_room() {
    const FREE_BYTES: u64 = 400_000;
    let cluster = Cluster::new(1, 1, 64, 1);
    let front = front_end(&cluster, 1).await;
    let caretaker = Objects::new(&connect_as(&cluster, Role::Control));
    let log = caretaker.log();
    create_with(&front, "t", 1, COMPACT).await;
    fill(
        &front,
        "t",
        0,
        (0..30).map(|key| sized(key, 5_000)).collect(),
    )
    .await;
    fill(
        &front,
        "t",
        0,
        (30..100).map(|key| half_dead(key, 5_000)).collect(),
    )
    .await;

    let watch_disk = async {
        let mut lowest = u64::MAX;
        for _ in 0..120 {
            let used = used_bytes(log).await;
            lowest = lowest.min(used);
            assert!(
                used - lowest < FREE_BYTES / 4 + 10_000,
                "{lowest} to {used}"
            );
            cluster.refuse_bulk_with("u-00", FREE_BYTES - (used - lowest));
            pause(&front, 4).await;
        }
    };
    let retention = async {
        pause(&front, 100).await;
        tokio::join!(front.run_retention(), RetentionTask::new(&caretaker).run())
    };
    tokio::select! {
        biased;
        () = watch_disk => {}
        _ = retention => {}
    }

    let used = used_bytes(log).await;
    assert!(used < 580_000, "{used}");
    let keys = (0..100)
        .map(|key| key.to_string())
        .chain(["hot".to_owned()]);
    assert_eq!(
        consumed_keys(&front_end(&cluster, 2).await, "t").await,
        keys.collect::<Vec<_>>()
    );
}

/// Units free files, and each file has batches of all partitions. Regression: every partition took
/// half of what was left, so the first ones ran far ahead, and no file became worth collecting.
#[tokio::test(start_paused = true)]
async fn the_partitions_of_a_full_disk_are_compacted_up_to_one_position() {
    const PARTITIONS: i32 = 12;
    let cluster = Cluster::new(1, 1, 64, 1);
    let front = front_end(&cluster, 1).await;
    create_with(&front, "t", PARTITIONS, COMPACT).await;
    for key in 0..20 {
        for number in 0..PARTITIONS {
            let dead = sized("hot", 3_000);
            fill(&front, "t", number, vec![sized(key, 1_000), dead]).await;
        }
    }
    let oldest_batches = || {
        let all = front.partitions().list().into_iter();
        all.map(|(_, it)| it.view.read_stale(Partition::refers_to).unwrap())
            .collect::<Vec<_>>()
    };
    let before = oldest_batches();
    let end = front.namespace().log().end().await.unwrap().counter;

    cluster.refuse_bulk_with("u-00", 400_000);
    front.cleaner().clean_up_at(0).await.unwrap();

    let after = oldest_batches();
    assert!(after.iter().min() > before.iter().max(), "{after:?}");
    assert!(after.iter().all(|it| it.0 < end.0 / 2), "{after:?}");
    let spread = |all: &[Position]| all.iter().max().unwrap().since(*all.iter().min().unwrap());
    assert!(spread(&after) <= 2 * spread(&before), "{after:?}");
}

/// One is copied, one removed, one stays above a record of the log, and one falls below it.
#[tokio::test(start_paused = true)]
async fn batches_of_several_records_are_compacted_and_freed() {
    const LARGE: usize = 1_100_000;
    let cluster = Cluster::new(1, 1, 64, 1);
    let front = front_end(&cluster, 1).await;
    let caretaker = Objects::new(&connect_as(&cluster, Role::Control));
    create_with(&front, "t", 1, COMPACT).await;
    let cold = sized(0, LARGE);
    let batches = vec![
        cold.clone(),
        sized("hot", LARGE),
        half_dead(1, LARGE),
        half_dead(2, LARGE / 2),
        sized("hot", 1),
    ];
    fill(&front, "t", 0, batches).await;

    let retention =
        async { tokio::join!(front.run_retention(), RetentionTask::new(&caretaker).run()) };
    let clock = front.namespace().clock();
    clock.within(SECOND * 60, retention).await.unwrap_err();

    assert!(used_bytes(caretaker.log()).await < 2_800_000);
    let next = front_end(&cluster, 2).await;
    assert_eq!(consumed(&next, "t").await, [0, 2, 4, 6]);
    assert_eq!(consumed_keys(&next, "t").await, ["0", "1", "2", "hot"]);
    assert_eq!(read_all(&next, "t", 0).await.0[0].1, cold);
}

/// No client uses the partitions after the restart. The limit on size ends within a page.
#[tokio::test(start_paused = true)]
async fn deleted_records_are_released_within_half_a_minute_on_a_full_disk() {
    let cluster = Cluster::new(1, 1, 64, 1);
    let old = front_end(&cluster, 1).await;
    for topic in ["aged", "sized", "deleted", "interrupted"] {
        create_with(&old, topic, 1, FOREVER).await;
        fill(&old, topic, 0, vec![sized("k", 1_000); 130]).await;
    }
    pause(&old, 6).await;
    drop(old);
    let front = front_end(&cluster, 1).await;
    cluster.in_reserve("u-00");

    for (topic, name) in [("aged", "retention.ms"), ("sized", "retention.bytes")] {
        let changes = [(name.to_owned(), SettingChange::Set("2000".to_owned()))].into();
        front
            .namespace()
            .configure_topic(topic, changes, OtherSettings::Keep, false)
            .await
            .unwrap();
    }
    front
        .topics()
        .delete(ANYONE, "deleted".to_owned())
        .await
        .unwrap();
    let name = "interrupted".to_owned();
    let created = front.namespace().topic(&name, |it| it.created).unwrap();
    front
        .namespace()
        .change(&CatalogUpdate::DeleteTopic { name, created })
        .await
        .unwrap();
    pause(&front, 30).await;

    let objects = Objects::new(&connect(&cluster));
    let mut saved = vec![];
    for (_, listed) in objects.all().await.unwrap() {
        if listed.kind == Partition::KIND {
            let view: View<Partition> = objects.host(listed.stream);
            let kept = view.read(|it| it.index().summary()).await.unwrap();
            saved.push((kept.map(|it| it.count), view.unsaved().updates));
        }
    }
    assert_eq!(saved, [(None, 0), (Some(2), 0)]);
    assert_eq!(consumed(&front, "sized").await, [128, 129]);
}

/// With the default retention of the log, beside a change feed whose cursor stands still.
#[tokio::test(start_paused = true)]
async fn the_log_frees_all_that_topics_and_groups_do_not_keep() {
    let cluster = Cluster::new(1, 1, 64, 1);
    let front = front_end(&cluster, 1).await;
    let caretaker = Objects::new(&connect_as(&cluster, Role::Control));
    create_with(&front, "feed", 1, ("milonga.changes", "map:idle")).await;
    for (topic, setting, bytes) in [
        ("kept", FOREVER, 100),
        ("expired", ("retention.ms", "1"), 20_000),
        ("deleted", FOREVER, 20_000),
        ("compacted", COMPACT, 20_000),
    ] {
        create_with(&front, topic, 1, setting).await;
        write(&front, topic, sized("cold", 1)).await.unwrap();
        fill(&front, topic, 0, vec![sized("hot", bytes); 20]).await;
    }
    front
        .topics()
        .delete(ANYONE, "deleted".to_owned())
        .await
        .unwrap();
    for offset in 0..400 {
        let metadata = "m".repeat(4_000);
        let read = vec![(
            ("kept".to_owned(), 0),
            CommittedOffset {
                offset,
                leader_epoch: -1,
                metadata,
            },
        )];
        front
            .groups()
            .commit_offsets(member("", -1), read, None)
            .await
            .unwrap();
    }

    let retention =
        async { tokio::join!(front.run_retention(), RetentionTask::new(&caretaker).run()) };
    front
        .namespace()
        .clock()
        .within(SECOND * 60, retention)
        .await
        .unwrap_err();

    let usage = caretaker.log().stream_usage().await.unwrap();
    assert!(
        usage.iter().map(|it| it.bytes).sum::<u64>() < 60_000,
        "{usage:?}"
    );
    let next = front_end(&cluster, 2).await;
    assert_eq!(consumed(&next, "kept").await.len(), 21);
    assert_eq!(consumed(&next, "compacted").await, [0, 20]);
    assert_eq!(bounds(&next, "expired").await, (21, 21));
}

/// R15. A refusal at the first use of a partition would look like an outage.
#[tokio::test(start_paused = true)]
async fn a_small_disk_refuses_too_many_partitions_when_they_are_created() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    cluster.refuse_bulk_with("u-00", 8 << 20);
    create_with(&front, "first", 3_000, FOREVER).await;

    let refused = front
        .topics()
        .create("second", Some(3_000), BTreeMap::new())
        .await;

    assert_eq!(refused.unwrap_err().error, KafkaError::PolicyViolation);
}
