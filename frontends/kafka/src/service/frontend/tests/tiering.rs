//! Tiered topics, with a real archiver. The expected answers are those of Kafka 4.4, apart from
//! eleven faults of its tiered storage, which the tests name as "fault N of Kafka".

use milonga_objects::retention::RetentionTask;
use milonga_store::namespace::OtherSettings;
use milonga_store::topics::config::settings::SettingChange;
use milonga_store::topics::error::AdminError;
use milonga_wire::{ArchiveQuery, LayoutRequest, Request};
use miniature::{Fault, Gate};
use simulator::test_archive::TestArchive;
use tokio::task::JoinHandle;

use super::records::{delete_below, list_offset, timed, wanted};
use super::share_groups::{LETTERS, REJECT, Worker, create_letterbox, letters};
use super::*;
use crate::protocol::messages::records::{
    FetchPartition, FetchRequest, FetchedPartition, READ_COMMITTED,
};
use crate::protocol::topic_id::KeyedPartitions;

const DAY_MS: i64 = 86_400_000;
/// Settings with which the units keep a record for a second, and the archive forever.
const TIERED: &str = "remote.storage.enable=true retention.ms=-1 local.retention.ms=1000";
/// Settings with which a tiered topic keeps its next records on the units.
const PAUSED: &str = "local.retention.ms=-2";

/// A front end, beside an archiver and the retention of a caretaker.
struct TieredCluster {
    cluster: Cluster,
    front: Frontend,
    archive: TestArchive,
    archiver: Option<JoinHandle<()>>,
}

fn changes(text: &str) -> impl Iterator<Item = (String, String)> {
    let pairs = text.split_whitespace().filter_map(|it| it.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

impl TieredCluster {
    /// Has the topic `t`, with these settings and so many partitions.
    async fn new(settings: &str, partitions: i32) -> Self {
        let cluster = Cluster::new(1, 1, 8, 1);
        let mut tiered = Self {
            front: front_end(&cluster, 1).await,
            cluster,
            archive: TestArchive::default(),
            archiver: None,
        };
        tiered.start_archiver();

        let admin = connect_as(&tiered.cluster, Role::Admin);
        TestArchive::enable(&admin).await;
        tokio::spawn(RetentionTask::new(&Objects::new(&admin)).run());

        let topics = tiered.front.topics();
        let created = topics.create("t", Some(partitions), changes(settings).collect());
        created.await.unwrap();
        tiered
    }

    /// Its topic has batches with records of these times, which only the archive has. Later ones
    /// stay on the units.
    async fn offloaded(batches: &[&[i64]]) -> Self {
        let mut tiered = Self::new(TIERED, 1).await;
        for times_ms in batches {
            tiered.write(times_ms).await;
        }
        tiered.offload().await;
        tiered
    }

    fn start_archiver(&mut self) {
        let log = connect_as(&self.cluster, Role::Control);
        let archiver = (self.archive).archiver(&log, self.cluster.report_lists().remove(0));
        let earlier = self.archiver.replace(tokio::spawn(archiver));
        earlier.inspect(JoinHandle::abort);
    }

    /// Offloads all records, and no later ones. Then it empties all caches.
    async fn offload(&mut self) {
        self.pass(120).await;
        assert_eq!(
            self.offset(-4).await,
            self.offset(-1).await,
            "all is offloaded"
        );
        self.configure(PAUSED).await.unwrap();
        self.restart().await;
    }

    async fn restart(&mut self) {
        self.start_archiver();
        self.front = front_end(&self.cluster, 1).await;
        self.pass(1).await;
    }

    async fn pass(&self, seconds: u32) {
        self.front.namespace().clock().sleep(SECOND * seconds).await;
    }

    fn now_ms(&self) -> i64 {
        self.front.namespace().clock().wall_ms().cast_signed()
    }

    async fn write(&self, times_ms: &[i64]) {
        write(&self.front, "t", timed(times_ms)).await.unwrap();
    }

    async fn write_to(&self, number: i32, batch: Bytes) {
        let partitions = self.front.partitions();
        let partition = partitions.open("t", number).await.unwrap();
        let written = partitions.append(&partition, batch, SendOrder::Unknown, SECOND * 30);
        written.unwrap().await.unwrap().unwrap();
    }

    async fn configure(&self, settings: &str) -> Result<(), AdminError> {
        let set = |(name, value)| (name, SettingChange::Set(value));
        let changes = changes(settings).map(set).collect();
        let namespace = self.front.namespace();
        (namespace.configure_topic("t", changes, OtherSettings::Keep, false)).await
    }

    /// The offset that `ListOffsets` gives for `timestamp`.
    async fn offset(&self, timestamp: i64) -> i64 {
        let (error, offset, ..) = list_offset(&self.front, 11, timestamp).await;
        assert_eq!(error, 0);
        offset
    }

    /// The first local offset, the last one in the archive, and the first that it lacks.
    async fn tiers(&self) -> [i64; 3] {
        [
            self.offset(-4).await,
            self.offset(-5).await,
            self.offset(-6).await,
        ]
    }

    /// Fetches from an offset of each of the first partitions, with limits of 1 MiB.
    async fn fetch(&self, offsets: &[i64], max_wait_ms: i32) -> Vec<FetchedPartition> {
        let entry = |(partition, offset): (i32, &i64)| FetchPartition {
            partition,
            partition_max_bytes: 1 << 20,
            ..wanted(*offset)
        };
        let request = FetchRequest {
            max_wait_ms,
            min_bytes: 1,
            max_bytes: 1 << 20,
            isolation_level: READ_COMMITTED,
            topics: vec![KeyedPartitions {
                topic: "t".to_owned().into(),
                partitions: (0..).zip(offsets).map(entry).collect(),
            }],
            ..Default::default()
        };
        exchange(&self.front, 12, request)
            .await
            .topics
            .remove(0)
            .partitions
    }

    /// For each partition of a fetch, its error code and true if it has records.
    async fn fetched(&self, offsets: &[i64], max_wait_ms: i32) -> Vec<(i16, bool)> {
        let all = self.fetch(offsets, max_wait_ms).await;
        let has_records = |it: &FetchedPartition| it.records.0.iter().any(|it| !it.is_empty());
        all.iter()
            .map(|it| (it.error_code, has_records(it)))
            .collect()
    }

    /// The offsets at which the batches of the first partition begin.
    async fn batches(&self) -> Vec<u64> {
        let (all, _) = read_all(&self.front, "t", 0).await;
        all.iter().map(|(it, _)| it.offset).collect()
    }

    async fn configure_group(&self, settings: &[(&str, &str)]) {
        let set = |(name, value): &(&str, &str)| ((*name).to_owned(), Some((*value).to_owned()));
        let update = CatalogUpdate::ConfigureGroup {
            group: "g".to_owned(),
            settings: settings.iter().map(set).collect(),
        };
        self.front.namespace().change(&update).await.unwrap();
    }
}

/// A batch with one value of so many bytes, which cannot be compressed much.
fn noise(bytes: usize) -> Bytes {
    let random = milonga_host::Random::seeded(bytes as u64);
    let letter = |_| char::from(b'0' + random.below(64) as u8);
    batch(PLAIN, 0, &[&(0..bytes).map(letter).collect::<String>()])
}

#[tokio::test(start_paused = true)]
async fn tiering_needs_an_archive() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;

    let refused = front.topics().create("t", None, changes(TIERED).collect());

    let refused = refused.await.unwrap_err();
    assert_eq!(refused.error, KafkaError::InvalidConfig);
    assert!(refused.message.unwrap().contains("milonga archive enable"));
}

#[tokio::test(start_paused = true)]
async fn list_offsets_tells_where_the_records_are() {
    let mut tiered = TieredCluster::new("retention.ms=-1", 1).await;
    assert_eq!(tiered.tiers().await, [0, -1, -1]);
    tiered
        .configure("remote.storage.enable=true")
        .await
        .unwrap();
    assert_eq!(tiered.tiers().await, [0, -1, -1]);

    tiered.write(&[1, 2, 3]).await;
    assert_eq!(tiered.tiers().await, [0, -1, 0]);
    tiered.pass(60).await;
    tiered.write(&[4]).await;
    assert_eq!(tiered.tiers().await, [0, 2, 3]);

    tiered.configure(TIERED).await.unwrap();
    tiered.offload().await;
    assert_eq!(tiered.tiers().await, [4, 3, -1]);
    tiered.write(&[5]).await;
    assert_eq!(tiered.tiers().await, [4, 3, 4]);

    assert_eq!(tiered.offset(-2).await, 0);
    assert_eq!(tiered.fetch(&[0], 500).await[0].log_start_offset, 0);
    assert_eq!(tiered.batches().await, [0, 3, 4]);
    let partition = tiered.front.partitions().open("t", 0).await.unwrap();
    assert_eq!(partition.local_bytes().await, Ok(timed(&[5]).len() as u64));
}

/// The pages of the index are offloaded, too. The large batch takes several records.
#[tokio::test(start_paused = true)]
async fn a_new_front_end_reads_pages_and_large_batches_from_the_archive() {
    let mut tiered = TieredCluster::new(&format!("{TIERED} max.message.bytes=4000000"), 1).await;
    let large = noise(3 << 20);
    for number in 0..600 {
        tiered.write(&[number]).await;
        if number == 300 {
            tiered.write_to(0, large.clone()).await;
        }
    }

    tiered.offload().await;

    assert_eq!(tiered.fetched(&[0], 500).await, [(0, true)]);
    let (all, _) = read_all(&tiered.front, "t", 0).await;
    assert!(all.iter().map(|(it, _)| it.offset).eq(0..601));
    assert_eq!(all[301].1, large);
    let usage = tiered.front.log().stream_usage().await.unwrap();
    assert!(usage.iter().map(|it| it.bytes).sum::<u64>() < 50_000);
}

/// Each answer of the archiver takes longer than a whole fetch, as on a slow link.
#[tokio::test(start_paused = true)]
async fn a_large_batch_arrives_however_many_fetches_its_records_take() {
    let mut tiered = TieredCluster::new(&format!("{TIERED} max.message.bytes=8000000"), 1).await;
    let large = noise(6 << 20);
    tiered.write_to(0, large.clone()).await;
    tiered.offload().await;

    let clock = tiered.front.namespace().clock().clone();
    tiered.cluster.rule(move |_, request| {
        let Request::Layout(LayoutRequest::ReadArchive { query, .. }) = request else {
            return None;
        };
        let has_records = matches!(query, ArchiveQuery::Records(query) if query.bytes_max > 0);
        let (gate, clock) = (has_records.then(Gate::new)?, clock.clone());
        let opened = gate.clone();
        tokio::spawn(async move {
            clock.sleep(Duration::from_millis(700)).await;
            opened.open();
        });
        Some(Fault::HoldReply(gate))
    });

    let mut fetches = 0;
    let records = loop {
        let fetched = tiered.fetch(&[0], 500).await.remove(0);
        assert_eq!(fetched.error_code, 0);
        let records = fetched.records.0.concat();
        if !records.is_empty() {
            break records;
        }
        fetches += 1;
        assert!(fetches < 20);
    };
    assert!(records.ends_with(&large[100..]));
}

/// TIER-8: a front end replays what follows the newest snapshot, and only from the units.
#[tokio::test(start_paused = true)]
async fn nothing_is_offloaded_beyond_the_newest_snapshot() {
    let mut tiered = TieredCluster::offloaded(&[&[1]]).await;
    // With a time in the future, the partition never looks idle, and so gets no snapshot.
    tiered.write(&[tiered.now_ms() + 3_000_000]).await;
    tiered.configure(TIERED).await.unwrap();
    tiered.pass(120).await;

    tiered.archive.set_failing(true);
    tiered.restart().await;

    assert_eq!(tiered.fetched(&[1], 500).await, [(0, true)]);
}

#[tokio::test(start_paused = true)]
async fn an_abort_on_the_units_applies_to_its_offloaded_records() {
    let mut tiered = TieredCluster::new(TIERED, 1).await;
    let transactions = tiered.front.transactions();
    let begun = transactions.begin_producer(ANYONE, "p", 900_000, None);
    let producer = begun.await.unwrap();
    let added = transactions.add_partitions(ANYONE, "p", producer, vec![("t".to_owned(), 0)]);
    added.await.unwrap();
    let records = transactional((producer.id, producer.epoch, 0), &["a"]);
    tiered.write_to(0, records).await;
    tiered.offload().await;

    let ended = tiered
        .front
        .transactions()
        .end(ANYONE, "p", producer, false);
    ended.await.unwrap();

    let fetched = tiered.fetch(&[0], 500).await.remove(0);
    assert_eq!(fetched.aborted_transactions.unwrap()[0].first_offset, 0);
    assert_eq!(tiered.batches().await, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn retention_by_size_counts_the_records_in_both_places() {
    let tiered = TieredCluster::offloaded(&[&[1], &[2], &[3]]).await;
    tiered.write(&[4]).await;

    let bytes = 2 * timed(&[1]).len();
    tiered
        .configure(&format!("retention.bytes={bytes}"))
        .await
        .unwrap();
    tiered.pass(60).await;

    assert_eq!(tiered.batches().await, [2, 3]);
    assert_eq!(tiered.fetched(&[1], 500).await, [(1, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_lost_chunk_is_an_error_at_its_offsets() {
    let mut tiered = TieredCluster::offloaded(&[&[1]]).await;
    tiered.write(&[2]).await;

    tiered.archive.lose_chunks();
    tiered.restart().await;
    tiered.pass(60).await;

    assert_eq!(tiered.fetched(&[0], 500).await, [(2, false)]);
    assert_eq!(tiered.fetched(&[1], 500).await, [(0, true)]);
}

/// Fault 1 of Kafka: the records that stayed local were deleted without a copy.
#[tokio::test(start_paused = true)]
async fn tiering_that_is_turned_off_and_on_again_loses_only_what_it_was_told_to_delete() {
    let mut tiered = TieredCluster::offloaded(&[&[1, 2]]).await;
    tiered.write(&[3]).await;
    tiered.pass(60).await;
    let refused = tiered.configure("remote.storage.enable=false").await;
    assert_eq!(refused.unwrap_err().error, KafkaError::InvalidConfig);

    let off = "remote.storage.enable=false remote.log.delete.on.disable=true";
    tiered.configure(off).await.unwrap();
    tiered.pass(120).await;
    assert_eq!(tiered.offset(-2).await, 2);
    assert!(
        tiered
            .front
            .log()
            .offloaded_streams()
            .await
            .unwrap()
            .is_empty()
    );

    tiered.configure(TIERED).await.unwrap();
    tiered.offload().await;
    assert_eq!(tiered.batches().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn an_accepted_deletion_is_carried_out_whatever_changes_next() {
    for next in [
        "remote.log.delete.on.disable=false",
        "remote.storage.enable=true",
    ] {
        let tiered = TieredCluster::offloaded(&[&[1, 2]]).await;
        tiered.write(&[3]).await;

        let off = "remote.storage.enable=false remote.log.delete.on.disable=true";
        tiered.configure(off).await.unwrap();
        tiered.configure(next).await.unwrap();

        tiered.pass(120).await;
        assert_eq!(tiered.batches().await, [2], "{next}");
        let offloaded = tiered.front.log().offloaded_streams().await.unwrap();
        assert!(offloaded.is_empty(), "{next}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_archive_is_not_disabled_under_a_tiered_topic_that_was_never_used() {
    let tiered = TieredCluster::new(TIERED, 1).await;
    let admin = connect_as(&tiered.cluster, Role::Admin);

    let refused = TestArchive::disable(&admin).await.unwrap_err();

    assert!(refused.contains("kafka/t@"), "{refused}");
    let advice = refused.split('`').nth(1).unwrap();
    tiered.configure(advice).await.unwrap();
    TestArchive::disable(&admin).await.unwrap();
}

/// Fault 2 of Kafka: its remote tier applied `retention.ms` all the same.
#[tokio::test(start_paused = true)]
async fn an_empty_cleanup_policy_keeps_offloaded_records() {
    let mut tiered = TieredCluster::new("cleanup.policy=", 1).await;
    tiered.write(&[tiered.now_ms() - 8 * DAY_MS]).await;

    let settings = "remote.storage.enable=true local.retention.ms=1000";
    tiered.configure(settings).await.unwrap();
    tiered.offload().await;

    assert_eq!(tiered.batches().await, [0]);
}

/// Fault 3 of Kafka: an old local record took the young remote ones with it.
#[tokio::test(start_paused = true)]
async fn a_backfilled_record_deletes_no_younger_one_before_it() {
    let mut tiered =
        TieredCluster::new("remote.storage.enable=true local.retention.ms=1000", 1).await;
    tiered.write(&[tiered.now_ms()]).await;
    tiered.offload().await;
    tiered
        .configure("remote.log.copy.disable=true")
        .await
        .unwrap();

    tiered.write(&[tiered.now_ms() - 8 * DAY_MS]).await;
    tiered.pass(120).await;

    assert_eq!(tiered.batches().await, [0, 1]);
    assert_eq!(tiered.offset(-4).await, 1);
}

/// Fault 4 of Kafka: it looked only at local records.
#[tokio::test(start_paused = true)]
async fn the_greatest_time_may_be_that_of_an_offloaded_record() {
    let tiered = TieredCluster::offloaded(&[&[10, 90], &[20]]).await;
    assert_eq!(tiered.offset(-3).await, 1);

    tiered.write(&[30]).await;

    assert_eq!(list_offset(&tiered.front, 11, -3).await, (0, 1, 90, 0));
}

/// Fault 5 of Kafka: it jumped to the local records if the first match was deleted.
#[tokio::test(start_paused = true)]
async fn a_search_by_time_goes_on_in_the_archive_behind_a_deleted_match() {
    let tiered = TieredCluster::offloaded(&[&[10, 50, 20], &[30, 40, 60]]).await;
    tiered.write(&[70]).await;
    assert_eq!(tiered.offset(45).await, 1);

    delete_below(&tiered.front, 2).await;

    assert_eq!(tiered.offset(45).await, 5);
    assert_eq!(tiered.fetched(&[1], 500).await, [(1, false)]);
}

/// Fault 6 of Kafka: it answered with an error on any tiered topic.
#[tokio::test(start_paused = true)]
async fn a_share_group_starts_at_a_time_among_offloaded_records() {
    let mut tiered = TieredCluster::new(TIERED, 1).await;
    tiered
        .write(&[tiered.now_ms() - DAY_MS, tiered.now_ms()])
        .await;
    tiered.offload().await;
    tiered.write(&[tiered.now_ms()]).await;
    let reset = ("share.auto.offset.reset", "by_duration:PT1H");
    tiered.configure_group(&[reset]).await;

    let acquired = Worker::join(&tiered.front, "w").await.fetch(9).await;

    assert_eq!((acquired[0].0, acquired[acquired.len() - 1].1), (1, 2));
}

/// Fault 7 of Kafka: the letter had no key and no value.
#[tokio::test(start_paused = true)]
async fn a_dead_letter_waits_for_its_record_while_the_store_fails() {
    let mut tiered = TieredCluster::offloaded(&[&[1]]).await;
    create_letterbox(&tiered.front).await;
    tiered.configure_group(&LETTERS).await;
    let front = tiered.front.clone();
    let mut worker = Worker::join(&front, "w").await;
    assert_eq!(worker.fetch(1).await, [(0, 0, 1)]);
    tiered.archive.set_failing(true);
    tiered.start_archiver();

    assert_ne!(worker.acknowledge(&[(0, 0, REJECT)]).await, 0);
    assert!(letters(&front).await.is_empty());

    tiered.archive.set_failing(false);
    assert_eq!(worker.acknowledge(&[(0, 0, REJECT)]).await, 0);
    assert_eq!(letters(&front).await, ["v"]);
}

/// Fault 8 of Kafka: its objects stayed.
#[tokio::test(start_paused = true)]
async fn a_topic_that_is_deleted_while_the_store_fails_leaves_the_archive_later() {
    let mut tiered = TieredCluster::new(TIERED, 1).await;
    tiered.write_to(0, noise(500_000)).await;
    tiered.offload().await;
    assert!(tiered.archive.bytes().await > 300_000);

    tiered.archive.set_failing(true);
    let deleted = tiered.front.topics().delete(ANYONE, "t".to_owned());
    deleted.await.unwrap();
    tiered.pass(120).await;
    tiered.archive.set_failing(false);
    tiered.pass(300).await;

    assert!(tiered.archive.bytes().await < 50_000);
    create(&tiered.front, "t").await;
    assert_eq!(bounds(&tiered.front, "t").await, (0, 0));
}

/// KAFKA-94. Fault 9 of Kafka: such a read never ended, and held up the other partitions.
#[tokio::test(start_paused = true)]
async fn a_read_that_outlasts_its_fetch_is_kept_for_the_next_and_delays_no_other() {
    let mut tiered = TieredCluster::new(TIERED, 2).await;
    tiered.write(&[1]).await;
    tiered.offload().await;
    tiered.write_to(1, timed(&[1])).await;
    tiered.archive.set_delay_ms(700);
    let clock = tiered.front.namespace().clock();

    let began = clock.now();
    assert_eq!(tiered.fetched(&[0, 0], 500).await, [(0, false), (0, true)]);
    assert!(clock.now().since(began) < Duration::from_millis(50));

    let mut empty = 0;
    while tiered.fetched(&[0, 1], 500).await == [(0, false); 2] {
        empty += 1;
        assert!(empty < 20);
    }
    assert!(empty > 0);
    assert_eq!(tiered.fetched(&[0, 1], 0).await, [(0, true), (0, false)]);
}

/// Fault 10 of Kafka: one partition was charged the whole limit.
#[tokio::test(start_paused = true)]
async fn one_fetch_gets_the_offloaded_records_of_many_partitions() {
    let mut tiered = TieredCluster::new(TIERED, 8).await;
    for number in 0..8 {
        tiered.write_to(number, noise(30_000)).await;
    }
    tiered.offload().await;

    assert_eq!(tiered.fetched(&[0; 8], 500).await, [(0, true); 8]);
}

/// Fault 11 of Kafka: its error was the one for a bug. Clients retry on `KAFKA_STORAGE_ERROR`.
#[tokio::test(start_paused = true)]
async fn a_failing_store_is_a_storage_error_for_offloaded_records_alone() {
    let tiered = TieredCluster::offloaded(&[&[1]]).await;
    tiered.archive.set_failing(true);
    tiered.write(&[2]).await;

    assert_eq!(tiered.fetched(&[0], 500).await, [(56, false)]);
    assert_eq!(list_offset(&tiered.front, 11, 1).await.0, 56);
    assert_eq!(tiered.fetched(&[1], 500).await, [(0, true)]);
    assert_eq!((tiered.offset(2).await, tiered.offset(-2).await), (1, 0));

    tiered.archive.set_failing(false);
    // The archiver pauses between its attempts.
    tiered.pass(1).await;
    assert_eq!(tiered.fetched(&[0], 500).await, [(0, true)]);
}

/// KAFKA-94. Found by review: the first partition took all bytes of each fetch, and delivered none.
#[tokio::test(start_paused = true)]
async fn a_partition_that_stalls_leaves_its_share_of_a_fetch_to_the_others() {
    for is_failing in [false, true] {
        let mut tiered = TieredCluster::new(TIERED, 2).await;
        tiered.write_to(0, noise(900_000)).await;
        tiered.offload().await;
        tiered.write_to(1, noise(900_000)).await;
        tiered
            .archive
            .set_delay_ms(if is_failing { 0 } else { 5_000 });
        tiered.archive.set_failing(is_failing);
        let clock = tiered.front.namespace().clock();

        let began = clock.now();
        assert_eq!(tiered.fetched(&[0, 0], 500).await[1], (0, false));
        assert_eq!(tiered.fetched(&[0, 0], 500).await, [(0, false), (0, true)]);
        assert!(clock.now().since(began) < Duration::from_millis(50));

        tiered.archive.set_delay_ms(0);
        tiered.archive.set_failing(false);
        tiered.pass(60).await;
        assert_eq!(tiered.fetched(&[0, 0], 500).await, [(0, true), (0, false)]);
    }
}
