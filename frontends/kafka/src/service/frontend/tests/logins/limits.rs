//! LIMIT-1, LIMIT-2: `ann` takes all that it may of one thing, and `bob` goes on.

use milonga_objects::limits::{Limit, LimitValue};

use super::super::client::encode;
use super::*;
use crate::protocol::messages::consumer_groups::ConsumerGroupHeartbeatRequest;
use crate::protocol::messages::offsets::{OffsetCommitPartition, OffsetCommitRequest};
use crate::protocol::messages::share_groups::ShareGroupHeartbeatRequest;
use crate::protocol::messages::topics::{
    CreatePartitionsRequest, CreateTopicsRequest, NewPartitions, NewTopic,
};
use crate::protocol::messages::transactions::InitProducerIdRequest;

const POLICY_VIOLATION: i16 = 44;

/// Each user has all rights to the names that begin with its own, and a topic of that name.
struct TwoTeams {
    bench: LoginBench,
    ann: DuplexStream,
    bob: DuplexStream,
}

impl TwoTeams {
    async fn new() -> Self {
        let bench = LoginBench::new().await;
        let add = async |name| {
            create(&bench.front, name).await;
            let kinds = [Kind::Topic, Kind::Group, Kind::TransactionalId];
            bench.add(name, &kinds.map(|kind| (All, kind, name))).await
        };
        let (ann, bob) = (add("ann").await, add("bob").await);
        Self { bench, ann, bob }
    }

    async fn with(limit: Limit, amount: u64) -> Self {
        let mut teams = Self::new().await;
        teams.set(limit, amount).await;
        teams.ann = teams.bench.connect("ann").await;
        teams
    }

    /// Gives both the same amount.
    async fn set(&self, limit: Limit, amount: u64) {
        let values = [(limit, Some(LimitValue::Amount(amount)))];
        let set = PolicyChange::SetLimits(None, values.into());
        self.bench.change(set).await;
        self.bench.front.services.logins.policy().await.unwrap();
    }

    async fn check_bob_goes_on(&mut self) {
        let written = produce(&mut self.bob, "bob", batch(PLAIN, 0, &["v"])).await;
        assert_eq!(written, (0, None));
        assert_eq!(commit(&mut self.bob, "bob", "bob", "").await, 0);
        assert_eq!(create_topic(&mut self.bob, "bob-2", 1).await, (0, None));
        assert_eq!(fetch_code(&mut self.bob, "bob", 0).await, 0);
    }
}

async fn produce(client: &mut DuplexStream, topic: &str, sent: Bytes) -> (i16, Option<String>) {
    let mut response = send(client, write_request(None, topic, 0, sent)).await;
    let answer = response.topics[0].partitions.remove(0);
    (answer.error_code, answer.error_message)
}

async fn commit(client: &mut DuplexStream, group: &str, topic: &str, metadata: &str) -> i16 {
    let offset = OffsetCommitPartition {
        metadata: Some(metadata.to_owned()),
        ..Default::default()
    };
    let request = OffsetCommitRequest {
        group_id: group.to_owned(),
        generation_id: -1,
        topics: only(topic, offset),
        ..Default::default()
    };
    let response = exchange_over(client, 8, &request).await.unwrap();
    response.topics[0].partitions[0].error_code
}

async fn create_topic(client: &mut DuplexStream, name: &str, count: i32) -> (i16, Option<String>) {
    let topics = vec![NewTopic {
        name: name.to_owned(),
        num_partitions: count,
        replication_factor: -1,
        ..Default::default()
    }];
    let request = CreateTopicsRequest {
        topics,
        ..Default::default()
    };
    let answer = send(client, request).await.topics.remove(0);
    (answer.error_code, answer.error_message)
}

#[track_caller]
fn assert_names((code, message): (i16, Option<String>), expected_code: i16, limit: Limit) {
    let message = message.unwrap_or_default();
    assert_eq!(code, expected_code, "{message}");
    assert!(message.contains(&format!("`{limit}` of ann")), "{message}");
}

/// Regression: 20 such topics left no partition to any other team.
#[tokio::test(start_paused = true)]
async fn without_any_setting_a_user_leaves_a_quarter_of_the_partitions() {
    let mut teams = TwoTeams::new().await;
    for number in 0..14 {
        let created = create_topic(&mut teams.ann, &format!("ann-{number}"), 10_000).await;
        assert_eq!(created, (0, None));
    }

    let refused = create_topic(&mut teams.ann, "ann-more", 10_000).await;

    assert_names(refused, POLICY_VIOLATION, Limit::Partitions);
    let audited = teams.bench.refusals.lock()[0].clone();
    assert_eq!(audited.resource.unwrap(), "limit partitions");
    teams.check_bob_goes_on().await;

    let topics = teams.bench.front.topics();
    topics.delete(ANYONE, "ann-0".to_owned()).await.unwrap();
    let created = create_topic(&mut teams.ann, "ann-more", 10_000).await;
    assert_eq!(created, (0, None));
}

#[tokio::test(start_paused = true)]
async fn every_way_to_more_partitions_is_limited() {
    let mut teams = TwoTeams::with(Limit::Partitions, 5).await;
    assert_eq!(create_topic(&mut teams.ann, "ann-2", 2).await, (0, None));

    let topics = vec![NewPartitions {
        name: "ann".to_owned(),
        count: 2,
        assignments: None,
    }];
    let grow = CreatePartitionsRequest {
        topics,
        ..Default::default()
    };
    let grown = send(&mut teams.ann, grow).await.topics.remove(0);
    let join = ShareGroupHeartbeatRequest {
        group_id: "ann".to_owned(),
        member_id: "m".to_owned(),
        subscribed_topic_names: Some(vec!["ann".to_owned()]),
        ..Default::default()
    };
    let joined = send(&mut teams.ann, join).await;
    let first_use = MetadataRequest {
        topics: Some(vec![
            crate::protocol::messages::cluster::MetadataRequestTopic {
                name: Some("ann-3".to_owned()),
                ..Default::default()
            },
        ]),
        allow_auto_topic_creation: true,
        ..Default::default()
    };
    let listed = send(&mut teams.ann, first_use).await;

    let limit = Limit::Partitions;
    assert_names(
        (grown.error_code, grown.error_message),
        POLICY_VIOLATION,
        limit,
    );
    assert_names((joined.error_code, joined.error_message), 81, limit);
    assert_eq!(listed.topics[0].error_code, POLICY_VIOLATION);
    teams.check_bob_goes_on().await;
}

/// A refusal would tell the producer that a record is not stored.
#[tokio::test(start_paused = true)]
async fn a_producer_at_its_limit_is_refused_but_a_retry_is_acknowledged() {
    let mut teams = TwoTeams::with(Limit::StoredBytes, 25_000).await;
    let numbered = |sequence| batch((7, 0, sequence), 0, &[&"v".repeat(10_000)]);
    for sequence in 0..2 {
        let written = produce(&mut teams.ann, "ann", numbered(sequence)).await;
        assert_eq!(written, (0, None));
    }

    let refused = produce(&mut teams.ann, "ann", numbered(2)).await;
    let retried = produce(&mut teams.ann, "ann", numbered(1)).await;

    assert_names(refused, POLICY_VIOLATION, Limit::StoredBytes);
    assert_eq!(retried, (0, None));
    assert_eq!(bounds(&teams.bench.front, "ann").await, (0, 2));
    assert_eq!(commit(&mut teams.ann, "ann", "ann", "").await, 0);
    teams.check_bob_goes_on().await;
}

/// Regression: a user that could only read filled the disk with the metadata of offsets.
#[tokio::test(start_paused = true)]
async fn groups_at_their_limit_cannot_grow_but_go_on_committing() {
    let mut teams = TwoTeams::with(Limit::GroupBytes, 8_800).await;
    let metadata = "m".repeat(4_000);
    let mut codes = vec![];
    for group in ["ann-1", "ann-2", "ann-3", "ann-1"] {
        codes.push(commit(&mut teams.ann, group, "ann", &metadata).await);
    }

    let join = ConsumerGroupHeartbeatRequest {
        group_id: "ann-4".to_owned(),
        member_id: "m".to_owned(),
        subscribed_topic_names: Some(vec!["ann".to_owned()]),
        ..Default::default()
    };
    let joined = send(&mut teams.ann, join).await;
    let begin = InitProducerIdRequest {
        transactional_id: Some("ann".to_owned()),
        transaction_timeout_ms: 1_000,
        ..Default::default()
    };
    let begun = send(&mut teams.ann, begin).await;

    assert_eq!(codes, [0, 0, 28, 0]);
    assert_names(
        (joined.error_code, joined.error_message),
        81,
        Limit::GroupBytes,
    );
    assert_eq!(begun.error_code, POLICY_VIOLATION);
    teams.check_bob_goes_on().await;
}

/// Each commit stays on the disks until a snapshot, although the group does not grow.
#[tokio::test(start_paused = true)]
async fn a_flood_of_commits_has_to_wait() {
    let mut teams = TwoTeams::with(Limit::UpdateBytes, 10_000).await;
    let metadata = "m".repeat(4_000);
    let mut codes = vec![];

    for pause in [0, 0, 0, 60] {
        teams.bench.clock().sleep(SECOND * pause).await;
        codes.push(commit(&mut teams.ann, "ann", "ann", &metadata).await);
    }

    assert_eq!(codes, [0, 0, 14, 0]);
    teams.check_bob_goes_on().await;
}

/// KAFKA-93.
#[tokio::test(start_paused = true)]
async fn a_request_waits_for_the_memory_that_a_stalled_one_of_its_user_holds() {
    let mut teams = TwoTeams::with(Limit::RequestMemory, 50_000).await;
    let clock = teams.bench.clock().clone();
    let large = || batch(PLAIN, 0, &[&"v".repeat(40_000)]);
    let mut stalled = teams.bench.connect("ann").await;
    let frame = encode(9, &write_request(None, "ann", 0, large()));
    stalled.write_u32(frame.len() as u32).await.unwrap();
    stalled.write_all(&frame[..30_000]).await.unwrap();
    clock.sleep(SECOND).await;

    let mut next = Box::pin(produce(&mut teams.ann, "ann", large()));

    assert!(clock.within(SECOND * 30, &mut next).await.is_err());
    assert_eq!(produce(&mut teams.bob, "bob", large()).await, (0, None));
    assert_eq!(clock.within(SECOND * 40, next).await.unwrap(), (0, None));
    assert!(teams.bench.is_closed_within(1, &mut stalled).await);
}

#[tokio::test(start_paused = true)]
async fn a_user_that_reads_no_response_gets_no_further_records() {
    let mut teams = TwoTeams::with(Limit::AnswerMemory, 50_000).await;
    for topic in ["ann", "bob"] {
        let large = batch(PLAIN, 0, &[&"v".repeat(900_000)]);
        write(&teams.bench.front, topic, large).await.unwrap();
    }
    let has_records = async |client: &mut DuplexStream, topic| {
        let mut request = fetch_from(topic, 0);
        request.max_wait_ms = 1_000;
        let response = send(client, request).await;
        response.topics[0].partitions[0]
            .records
            .0
            .iter()
            .any(|it| !it.is_empty())
    };

    let (mut stalled, server) = duplex(1 << 10);
    let front = teams.bench.front.clone();
    tokio::spawn(async move { front.serve(server, "h").await });
    log_in(&mut stalled, "PLAIN", "\0ann\0pw").await;
    let frame = encode(12, &fetch_from("ann", 0));
    stalled.write_u32(frame.len() as u32).await.unwrap();
    stalled.write_all(&frame).await.unwrap();
    assert!(stalled.read_u32().await.unwrap() > 900_000);

    assert!(!has_records(&mut teams.ann, "ann").await);
    assert!(has_records(&mut teams.bob, "bob").await);
    drop(stalled);
    assert!(has_records(&mut teams.ann, "ann").await);
}

/// Regression: the next rebalance ended all consumers of a user whose share had shrunk.
#[tokio::test(start_paused = true)]
async fn a_member_joins_again_although_its_user_is_beyond_the_limit() {
    let mut teams = TwoTeams::new().await;
    let join = |member: &str| ConsumerGroupHeartbeatRequest {
        group_id: "ann".to_owned(),
        member_id: member.to_owned(),
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: Some(vec!["ann".to_owned()]),
        topic_partitions: Some(vec![]),
        ..Default::default()
    };
    assert_eq!(send(&mut teams.ann, join("old")).await.error_code, 0);

    teams.set(Limit::GroupBytes, 1).await;

    assert_eq!(send(&mut teams.ann, join("old")).await.error_code, 0);
    assert_eq!(send(&mut teams.ann, join("new")).await.error_code, 81);
}

/// KAFKA-93. Regression: a thousand such connections held up all large writes.
#[tokio::test(start_paused = true)]
async fn a_client_without_a_login_gets_none_of_the_shared_memory() {
    let bench = LoginBench::new().await;
    let memory = &bench.front.services.request_memory;
    let mut stranger = connection_to(&bench.front);

    stranger.write_u32(60_000).await.unwrap();
    stranger.write_all(&vec![0; 30_000]).await.unwrap();
    bench.clock().sleep(SECOND).await;

    assert_eq!(memory.headroom(None), memory.capacity());
}
