//! Share groups, through their requests.

use milonga_store::topics::groups::share::group::ShareGroupChange;
use milonga_store::topics::groups::share::partition::SharePartition;
use milonga_store::topics::names::TopicId;
use milonga_store::topics::names::TopicPartitions;
use miniature::Gate;

use super::client::{ask, decode, encode, send_frame};
use super::*;
use crate::protocol::messages::share_groups::*;

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
pub(super) const REJECT: i8 = 3;
const RENEW: i8 = 4;
const EARLIEST: (&str, &str) = ("share.auto.offset.reset", "earliest");
pub(super) const LETTERS: [(&str, &str); 3] = [
    EARLIEST,
    ("errors.deadletterqueue.topic.name", "dlq.t"),
    ("errors.deadletterqueue.copy.record.enable", "true"),
];

/// A member of the group `g` that reads one partition of the topic `t`.
pub(super) struct Worker<'a> {
    front: &'a Frontend,
    id: &'a str,
    topic: TopicId,
    partition: i32,
    session_epoch: i32,
}

impl<'a> Worker<'a> {
    fn at(front: &'a Frontend, id: &'a str) -> Self {
        let topic = front.namespace().topic("t", |it| it.id("t")).unwrap();
        Self {
            front,
            id,
            topic,
            partition: 0,
            session_epoch: 0,
        }
    }

    pub(super) async fn join(front: &'a Frontend, id: &'a str) -> Self {
        let worker = Self::at(front, id);
        assert_eq!(worker.beat(0).await.0, 0);
        worker
    }

    /// Returns the error code, the epoch and the assigned partitions.
    async fn beat(&self, member_epoch: i32) -> (i16, i32, Option<Vec<i32>>) {
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".to_owned(),
            member_id: self.id.to_owned(),
            member_epoch,
            rack_id: None,
            subscribed_topic_names: (member_epoch == 0).then(|| vec!["t".to_owned()]),
        };
        let answer = ask(self.front, request).await;
        let assigned = answer.assignment.map(|it| {
            it.topic_partitions
                .into_iter()
                .flat_map(|it| it.partitions)
                .collect()
        });
        (answer.error_code, answer.member_epoch, assigned)
    }

    fn next_request(&mut self, max_records: i32) -> ShareFetchRequest {
        self.session_epoch += 1;
        let partitions = vec![AcknowledgedPartition {
            partition: self.partition,
            batches: vec![],
        }];
        ShareFetchRequest {
            group_id: Some("g".to_owned()),
            member_id: Some(self.id.to_owned()),
            share_session_epoch: self.session_epoch - 1,
            max_bytes: 1 << 20,
            max_records,
            share_acquire_mode: RECORD_LIMIT,
            topics: vec![AcknowledgedTopic {
                topic_id: self.topic,
                partitions,
            }],
            ..Default::default()
        }
    }

    pub(super) async fn fetch(&mut self, records: i32) -> Vec<(i64, i64, i16)> {
        acquired(&ask(self.front, self.next_request(records)).await)
    }

    /// Sends verdicts, each with its first and last offset. Returns the error code.
    pub(super) async fn acknowledge(&mut self, verdicts: &[(i64, i64, i8)]) -> i16 {
        let mut fetch = self.next_request(0);
        for &(first_offset, last_offset, verdict) in verdicts {
            let batch = AcknowledgementBatch {
                first_offset,
                last_offset,
                types: vec![verdict],
            };
            fetch.topics[0].partitions[0].batches.push(batch);
        }
        let request = ShareAcknowledgeRequest {
            group_id: fetch.group_id,
            member_id: fetch.member_id,
            share_session_epoch: fetch.share_session_epoch,
            is_renew_ack: true,
            topics: fetch.topics,
        };
        ask(self.front, request).await.topics[0].partitions[0].error_code
    }
}

/// First offset, last offset and delivery count of each range.
fn acquired(response: &ShareFetchResponse) -> Vec<(i64, i64, i16)> {
    let partition = &response.topics[0].partitions[0];
    assert_eq!(partition.error_code, 0);
    partition
        .acquired_records
        .iter()
        .map(|it| (it.first_offset, it.last_offset, it.delivery_count))
        .collect()
}

/// A front end with the topic `t`, whose one batch has the values 0, 1 and so on.
async fn queue(cluster: &Cluster, records: usize, settings: &[(&str, &str)]) -> Frontend {
    let front = front_end(cluster, 1).await;
    create(&front, "t").await;
    let settings = settings
        .iter()
        .map(|(name, value)| ((*name).to_owned(), Some((*value).to_owned())))
        .collect();
    let group = "g".to_owned();
    front
        .namespace()
        .change(&CatalogUpdate::ConfigureGroup { group, settings })
        .await
        .unwrap();
    let values: Vec<_> = (0..records).map(|it| it.to_string()).collect();
    produce(
        &front,
        &values.iter().map(String::as_str).collect::<Vec<_>>(),
    )
    .await;
    front
}

async fn produce(front: &Frontend, values: &[&str]) {
    let now_ms = front.namespace().clock().wall_ms().cast_signed();
    write(front, "t", batch(PLAIN, now_ms, values))
        .await
        .unwrap();
}

pub(super) async fn create_letterbox(front: &Frontend) {
    let settings = [(
        "errors.deadletterqueue.group.enable".to_owned(),
        "true".to_owned(),
    )];
    front
        .topics()
        .create("dlq.t", None, settings.into())
        .await
        .unwrap();
}

pub(super) async fn letters(front: &Frontend) -> Vec<String> {
    read_all(front, "dlq.t", 0)
        .await
        .0
        .iter()
        .flat_map(|(_, it)| values(it))
        .collect()
}

/// The start offset and the lag of the first partition.
async fn progress(front: &Frontend) -> (i64, i64) {
    let groups = vec![AskedShareOffsets {
        group_id: "g".to_owned(),
        topics: None,
    }];
    let answer = ask(front, DescribeShareOffsetsRequest { groups }).await;
    let found = &answer.groups[0].topics[0].partitions[0];
    (found.start_offset, found.lag)
}

async fn pass(front: &Frontend, seconds: u32) {
    front.namespace().clock().sleep(SECOND * seconds).await;
}

#[tokio::test(start_paused = true)]
async fn members_get_different_records_and_acknowledge_only_their_own() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 6, &[EARLIEST]).await;
    let mut one = Worker::join(&front, "one").await;
    let mut other = Worker::join(&front, "other").await;
    assert_eq!(one.fetch(3).await, [(0, 2, 1)]);
    assert_eq!(other.fetch(2).await, [(3, 4, 1)]);

    assert_eq!(one.acknowledge(&[(0, 3, ACCEPT)]).await, 121);
    assert_eq!(other.acknowledge(&[(4, 5, ACCEPT)]).await, 121);
    assert_eq!(
        one.acknowledge(&[(0, 0, ACCEPT), (1, 1, RELEASE), (2, 2, REJECT)])
            .await,
        0
    );

    assert_eq!(other.fetch(9).await, [(1, 1, 2), (5, 5, 1)]);
    assert_eq!(progress(&front).await, (1, 4));
    assert_eq!(front.group_lag()["g"], 4);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_fetch_gets_new_records_once_they_have_its_minimum_size() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 2, &[]).await;
    let mut worker = Worker::join(&front, "w").await;
    let request = ShareFetchRequest {
        max_wait_ms: 50_000,
        min_bytes: 100,
        share_acquire_mode: 0,
        ..worker.next_request(2)
    };
    let producer = async {
        for values in [&["a"][..], &["b", "c"], &["d"]] {
            pass(&front, 1).await;
            produce(&front, values).await;
        }
    };

    let (answer, ()) = tokio::join!(
        front
            .namespace()
            .clock()
            .within(SECOND * 5, ask(&front, request)),
        producer
    );

    assert_eq!(acquired(&answer.unwrap()), [(2, 4, 1)]);
}

#[tokio::test(start_paused = true)]
async fn locks_are_limited_and_expire_unless_they_are_renewed() {
    let settings = [EARLIEST, ("share.partition.max.record.locks", "100")];
    let front = queue(&Cluster::new(1, 2, 8, 1), 200, &settings).await;
    let mut worker = Worker::join(&front, "w").await;
    assert_eq!(worker.fetch(500).await, [(0, 99, 1)]);
    pass(&front, 20).await;
    assert_eq!(worker.acknowledge(&[(0, 9, RENEW)]).await, 0);

    pass(&front, 20).await;

    assert_eq!(worker.acknowledge(&[(10, 10, ACCEPT)]).await, 121);
    assert_eq!(worker.fetch(500).await, [(10, 99, 2)]);
    assert_eq!(worker.acknowledge(&[(0, 99, ACCEPT)]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_connection_or_a_session_releases_its_records() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 2, &[EARLIEST]).await;
    let request = Worker::join(&front, "dies").await.next_request(2);
    let answer = send_frame(&mut connection_to(&front), &encode(2, &request)).await;
    let answer = decode::<ShareFetchRequest>(2, answer.unwrap());
    assert_eq!(acquired(&answer), [(0, 1, 1)]);
    pass(&front, 4).await;

    let mut closing = Worker::at(&front, "closes");
    assert_eq!(closing.fetch(2).await, [(0, 1, 2)]);
    closing.session_epoch = -1;
    assert_eq!(closing.acknowledge(&[(0, 0, ACCEPT)]).await, 0);

    assert_eq!(Worker::at(&front, "stays").fetch(2).await, [(1, 1, 3)]);
}

/// Regression: the fetches of five dead consumers used up all deliveries of the next record.
#[tokio::test(start_paused = true)]
async fn a_waiting_fetch_ends_with_its_connection() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 1, &[]).await;
    let mut request = Worker::join(&front, "dies").await.next_request(1);
    request.max_wait_ms = 50_000;
    let waiting = async { send_frame(&mut connection_to(&front), &encode(2, &request)).await };
    front
        .namespace()
        .clock()
        .within(SECOND, waiting)
        .await
        .unwrap_err();
    pass(&front, 1).await;

    produce(&front, &["new"]).await;
    pass(&front, 4).await;

    assert_eq!(Worker::at(&front, "w").fetch(1).await, [(1, 1, 1)]);
}

/// Regression: the fetch on a connection that its member had given up took the next record.
#[tokio::test(start_paused = true)]
async fn a_waiting_fetch_locks_nothing_once_its_member_has_connected_again() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 1, &[]).await;
    let mut request = Worker::join(&front, "w").await.next_request(1);
    request.max_wait_ms = 50_000;
    let abandoned = async { send_frame(&mut connection_to(&front), &encode(2, &request)).await };
    let reconnected = async {
        pass(&front, 1).await;
        let mut worker = Worker::at(&front, "w");
        assert!(worker.fetch(1).await.is_empty());
        produce(&front, &["new"]).await;
        pass(&front, 1).await;
        worker.fetch(1).await
    };

    let (_, fetched) = tokio::join!(abandoned, reconnected);

    assert_eq!(fetched, [(1, 1, 1)]);
}

/// The sizes are those of Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn records_that_keep_failing_come_in_smaller_parts_and_end_as_letters() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 8, &LETTERS).await;
    create_letterbox(&front).await;
    let mut worker = Worker::join(&front, "w").await;
    let mut sizes = vec![];

    while let [(first, last, _)] = worker.fetch(500).await[..]
        && sizes.len() < 20
    {
        sizes.push(last + 1 - first);
        assert_eq!(worker.acknowledge(&[(first, last, RELEASE)]).await, 0);
    }

    assert_eq!(sizes, [8, 8, 8, 4, 1, 1, 1, 1, 4, 1, 1, 1, 1]);
    assert_eq!(letters(&front).await.concat(), "01234567");
}

/// KAFKA-52. Kafka 4.4.0 confirms the rejection, and drops the letter.
#[tokio::test(start_paused = true)]
async fn a_record_is_not_given_up_while_its_letter_cannot_be_written() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let settings = [&LETTERS[..], &[("share.delivery.count.limit", "2")]].concat();
    let front = queue(&cluster, 2, &settings).await;
    let mut worker = Worker::join(&front, "w").await;
    worker.fetch(2).await;
    assert_eq!(
        worker.acknowledge(&[(0, 0, REJECT), (1, 1, ACCEPT)]).await,
        17
    );
    pass(&front, 35).await;
    assert_eq!(worker.fetch(2).await, [(0, 0, 2)]);
    pass(&front, 35).await;
    assert_eq!(
        (worker.fetch(2).await, progress(&front).await),
        (vec![], (0, 1))
    );

    create_letterbox(&front).await;
    pass(&front, 4).await;

    assert_eq!(letters(&front).await, ["0"]);
    assert_eq!(progress(&front).await, (2, 0));
}

#[tokio::test(start_paused = true)]
async fn many_letters_are_written_in_batches_that_consumers_can_fetch() {
    let front = queue(
        &Cluster::new(1, 2, 8, 1),
        6_000,
        &[
            &LETTERS[..],
            &[("share.partition.max.record.locks", "4000")],
        ]
        .concat(),
    )
    .await;
    create_letterbox(&front).await;
    let mut worker = Worker::join(&front, "w").await;
    ask(
        &front,
        ShareFetchRequest {
            share_acquire_mode: 0,
            ..worker.next_request(1)
        },
    )
    .await;

    assert_eq!(worker.acknowledge(&[(0, 4_000, REJECT)]).await, 121);
    assert_eq!(worker.acknowledge(&[(0, 3_999, REJECT)]).await, 0);

    assert!(
        letters(&front)
            .await
            .into_iter()
            .eq((0..4_000).map(|it| it.to_string()))
    );
    assert!(
        read_all(&front, "dlq.t", 0)
            .await
            .0
            .iter()
            .all(|(_, it)| it.len() < 600 << 10)
    );
}

/// KAFKA-50, KAFKA-52.
#[tokio::test(start_paused = true)]
async fn a_rejection_that_the_next_leader_has_overtaken_leaves_no_letter() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let old = queue(&cluster, 3, &LETTERS).await;
    create_letterbox(&old).await;
    let mut slow = Worker::join(&old, "slow").await;
    slow.fetch(3).await;
    assert_eq!(
        slow.acknowledge(&[(0, 0, REJECT), (1, 1, RELEASE)]).await,
        0
    );
    let gate = Gate::new();
    let mut fault = Some(Fault::Hold(gate.clone()));
    cluster.rule(move |_, request| fault.take_if(|_| request.verb() == "take tokens"));
    let take_over = async {
        gate.arrived().await;
        let new = front_end(&cluster, 1).await;
        let mut fast = Worker::at(&new, "fast");
        assert_eq!(fast.fetch(3).await, [(1, 1, 2), (2, 2, 1)]);
        assert_eq!(fast.acknowledge(&[(1, 2, ACCEPT)]).await, 0);
        gate.open();
        new
    };

    let (late, new) = tokio::join!(slow.acknowledge(&[(2, 2, REJECT)]), take_over);

    assert_eq!(late, 121);
    assert_eq!(letters(&new).await, ["0"]);
}

/// KAFKA-51.
#[tokio::test(start_paused = true)]
async fn a_replaced_leader_delivers_nothing_that_was_accepted_elsewhere() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let old = queue(&cluster, 3, &[EARLIEST]).await;
    let mut stale = Worker::join(&old, "stale").await;
    stale.fetch(1).await;
    pass(&old, 2).await;
    let new = front_end(&cluster, 1).await;
    let mut current = Worker::at(&new, "current");
    current.fetch(2).await;
    assert_eq!(current.acknowledge(&[(0, 1, ACCEPT)]).await, 0);

    assert_eq!(stale.fetch(3).await, [(2, 2, 1)]);
}

#[tokio::test(start_paused = true)]
async fn deleted_records_and_markers_are_passed_and_aborted_records_on_request() {
    for (level, expected) in [
        ("read_committed", vec![(1, 1, 1), (4, 4, 1)]),
        ("read_uncommitted", vec![(1, 2, 1), (4, 4, 1)]),
    ] {
        let front = queue(
            &Cluster::new(1, 2, 8, 1),
            2,
            &[("share.isolation.level", level)],
        )
        .await;
        assert_eq!(reset(&front, 0).await, 0);
        let transactions = front.transactions();
        let producer = transactions
            .begin_producer(ANYONE, "p", 60_000, None)
            .await
            .unwrap();
        transactions
            .add_partitions(ANYONE, "p", producer, vec![("t".to_owned(), 0)])
            .await
            .unwrap();
        write(
            &front,
            "t",
            transactional((producer.id, producer.epoch, 0), &["no"]),
        )
        .await
        .unwrap();
        transactions
            .end(ANYONE, "p", producer, false)
            .await
            .unwrap();
        produce(&front, &["yes"]).await;
        let trim = milonga_store::topics::partitions::partition::PartitionUpdate::Trim { below: 1 };
        front
            .partitions()
            .open("t", 0)
            .await
            .unwrap()
            .update(&trim)
            .await
            .unwrap();
        let mut worker = Worker::join(&front, "w").await;

        assert_eq!(worker.fetch(9).await, expected);

        let verdicts: Vec<_> = expected.iter().map(|it| (it.0, it.1, ACCEPT)).collect();
        assert_eq!(worker.acknowledge(&verdicts).await, 0);
        assert_eq!(progress(&front).await, (5, 0));
    }
}

async fn reset(front: &Frontend, start_offset: i64) -> i16 {
    let partitions = vec![NewShareOffset {
        partition: 0,
        start_offset,
    }];
    let topics = vec![TopicPartitions {
        name: "t".to_owned(),
        partitions,
    }];
    ask(
        front,
        AlterShareOffsetsRequest {
            group_id: "g".to_owned(),
            topics,
        },
    )
    .await
    .error_code
}

/// KAFKA-53.
#[tokio::test(start_paused = true)]
async fn only_an_empty_group_is_reset_or_deleted_and_its_objects_go() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 4, &[EARLIEST]).await;
    let count_objects = async || {
        front.cleaner().clean_up_at(0).await.unwrap();
        let all = front.objects().all().await.unwrap();
        all.iter()
            .filter(|(_, it)| it.kind == SharePartition::KIND)
            .count()
    };
    let mut worker = Worker::join(&front, "w").await;
    worker.fetch(4).await;
    assert_eq!(worker.acknowledge(&[(0, 2, ACCEPT)]).await, 0);
    assert_eq!(reset(&front, 1).await, 68);
    assert_eq!(
        front.groups().delete(ANYONE, "g").await,
        Err(KafkaError::NonEmptyGroup)
    );
    assert_eq!(worker.beat(-1).await, (0, -1, None));

    assert_eq!(reset(&front, 1).await, 0);

    assert_eq!(progress(&front).await, (1, 3));
    assert_eq!(worker.acknowledge(&[(3, 3, ACCEPT)]).await, 121);
    assert_eq!(worker.fetch(4).await, [(1, 3, 1)]);
    assert_eq!(count_objects().await, 1);
    assert_eq!(front.groups().delete(ANYONE, "g").await, Ok(()));
    assert_eq!(count_objects().await, 0);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_bring_new_partitions_from_their_start_and_those_of_silent_members() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 1, &[]).await;
    let silent = Worker::join(&front, "silent").await;
    let mut worker = Worker::join(&front, "w").await;
    let applied = front.namespace().catalog.applied();
    assert_eq!(worker.beat(3).await, (0, 3, None));
    assert_eq!(front.namespace().catalog.applied(), applied);
    let grow = CatalogUpdate::AddPartitions {
        name: "t".to_owned(),
        partitions: 2,
    };
    front.namespace().change(&grow).await.unwrap();
    let added = front.partitions().open("t", 1).await.unwrap();
    let early = batch(PLAIN, -1, &["early"]);
    front
        .partitions()
        .append(&added, early, SendOrder::Unknown, SECOND)
        .unwrap()
        .await
        .unwrap()
        .unwrap();

    pass(&front, 30).await;
    assert_eq!(worker.beat(3).await.2.unwrap().len(), 1);
    pass(&front, 30).await;

    assert_eq!(worker.beat(4).await, (0, 5, Some(vec![0, 1])));
    assert_eq!(silent.beat(2).await.0, 25);
    worker.partition = 1;
    assert_eq!(worker.fetch(1).await, [(0, 0, 1)]);
}

/// KAFKA-54.
#[tokio::test(start_paused = true)]
async fn a_name_is_that_of_a_share_group_or_of_another() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 1, &[]).await;
    let offset = CommittedOffset {
        offset: 0,
        leader_epoch: -1,
        metadata: String::new(),
    };
    let commit = || {
        front.groups().commit_offsets(
            member("", -1),
            vec![(("t".to_owned(), 0), offset.clone())],
            None,
        )
    };
    commit().await.unwrap();
    assert_eq!(Worker::at(&front, "w").beat(0).await.0, 69);
    front.groups().delete(ANYONE, "g").await.unwrap();

    Worker::join(&front, "w").await;

    assert_eq!(commit().await, Err(KafkaError::GroupNotFound));
    // The front end of this update has not seen the share group yet.
    let late = CatalogUpdate::AnnounceOffsets {
        group: "g".to_owned(),
        partitions: vec![("t".to_owned(), 0)],
    };
    let refused = front.namespace().change(&late).await;
    assert_eq!(refused, Err(KafkaError::GroupNotFound));
    let classic = front
        .groups()
        .join("g", joining(""), "consumer".to_owned(), false)
        .await;
    assert_eq!(classic.1.err(), Some(KafkaError::InconsistentProtocol));
    let listed = front.groups().list().await.unwrap();
    assert_eq!(
        listed.iter().map(|it| it.kind).collect::<Vec<_>>(),
        ["share"]
    );
}

/// Regression: each renewal took the turn of the second partition.
#[tokio::test(start_paused = true)]
async fn renewals_between_fetches_starve_no_partition() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 9, &[EARLIEST]).await;
    let grow = CatalogUpdate::AddPartitions {
        name: "t".to_owned(),
        partitions: 2,
    };
    front.namespace().change(&grow).await.unwrap();
    let added = front.partitions().open("t", 1).await.unwrap();
    let job = batch(PLAIN, -1, &["job"]);
    let appended = front
        .partitions()
        .append(&added, job, SendOrder::Unknown, SECOND);
    appended.unwrap().await.unwrap().unwrap();
    let mut worker = Worker::join(&front, "w").await;
    let mut served = vec![];

    for _ in 0..2 {
        let mut request = worker.next_request(1);
        let second = AcknowledgedPartition {
            partition: 1,
            batches: vec![],
        };
        request.topics[0].partitions.push(second);
        let answer = ask(&front, request).await;
        let all = answer.topics[0].partitions.iter();
        served.extend(
            all.filter(|it| !it.acquired_records.is_empty())
                .map(|it| it.partition),
        );
        let renewal = ShareFetchRequest {
            is_renew_ack: true,
            max_bytes: 0,
            ..worker.next_request(0)
        };
        assert_eq!(ask(&front, renewal).await.error_code, 0);
    }

    assert_eq!(served, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_letter_omits_a_record_that_was_deleted_from_its_batch() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 2, &LETTERS).await;
    create_letterbox(&front).await;
    let mut worker = Worker::join(&front, "w").await;
    worker.fetch(1).await;
    let trim = milonga_store::topics::partitions::partition::PartitionUpdate::Trim { below: 1 };
    let source = front.partitions().open("t", 0).await.unwrap();
    source.update(&trim).await.unwrap();

    assert_eq!(worker.acknowledge(&[(0, 0, REJECT)]).await, 0);

    let (written, _) = read_all(&front, "dlq.t", 0).await;
    assert!(String::from_utf8_lossy(&written[0].1).contains("__dlq.errors.omitted"));
}

/// The record may use the reserve of a full disk, so the client must not choose its size.
#[tokio::test(start_paused = true)]
async fn a_member_leaves_without_writing_its_rack_or_topics() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    Worker::join(&front, "leaver").await;
    let leave = ShareGroupHeartbeatRequest {
        group_id: "g".to_owned(),
        member_id: "leaver".to_owned(),
        member_epoch: -1,
        rack_id: Some("ballast".to_owned()),
        subscribed_topic_names: Some(vec!["ballast".to_owned()]),
    };
    let start = front.log().end().await.unwrap().counter;

    assert_eq!(ask(&front, leave).await.error_code, 0);

    let end = front.log().end().await.unwrap().counter;
    let entries = front.log().read_range(Span::new(start, end)).await.unwrap();
    let written = format!("{entries:?}");
    assert!(written.contains("leaver"), "{written}");
    assert!(!written.contains("ballast"), "{written}");
}

/// Regression: a group whose workers had not come back after a reset showed no lag.
#[tokio::test(start_paused = true)]
async fn a_group_has_a_lag_from_its_reset_on_and_none_at_a_front_end_that_has_left() {
    let front = queue(&Cluster::new(1, 2, 8, 1), 5, &[]).await;
    let change = ShareGroupChange::Reset {
        offsets: vec![(("t".to_owned(), 0), Some(2))],
        newest_topic: front.namespace().catalog.played(),
    };
    front.groups().shares.change("g", change).await.unwrap();
    let offsets = vec![(("t".to_owned(), 0), offset_only(1))];
    let classic = MemberName {
        group: "classic".to_owned(),
        ..member("", -1)
    };
    let committed = front.groups().commit_offsets(classic, offsets, None).await;
    committed.unwrap();

    front.cleaner().clean_up_at(0).await.unwrap();
    assert_eq!(front.group_lag().into_values().collect::<Vec<_>>(), [4, 3]);

    let mut worker = Worker::join(&front, "one").await;
    assert_eq!(worker.fetch(1).await, [(2, 2, 1)]);
    assert_eq!(worker.acknowledge(&[(2, 2, ACCEPT)]).await, 0);
    assert_eq!(front.group_lag()["g"], 2);

    front.hand_over().await;
    assert_eq!(front.group_lag(), BTreeMap::new());
}
