//! Groups that change their protocol while they have members.

mod seeded;

use milonga_store::topics::catalog::Catalog;
use milonga_store::topics::groups::consumer_group::heartbeat::{Heartbeat, KnownTopics};
use milonga_store::topics::groups::consumer_protocol::{ConsumerAssignment, ConsumerMetadata};
use milonga_store::topics::names::{ByTopic, TopicPartitions};

use super::consumer_groups::{beat, send};
use super::group_requests::{commit_as, list_groups, named, static_join};
use super::*;
use crate::protocol::messages::groups::{
    HeartbeatRequest, JoinGroupResponse, MemberAssignment, SyncGroupRequest,
};
use crate::protocol::schema::Field;

const ALL: [i32; 6] = [0, 1, 2, 3, 4, 5];

/// A classic consumer of the topic `t` in the group `g`.
#[derive(Clone, Default)]
struct ClassicClient {
    id: String,
    instance: Option<String>,
    generation: i32,
}

impl ClassicClient {
    async fn join(&mut self, front: &Frontend, owned: &[i32]) -> Result<JoinGroupResponse, i16> {
        // Version 1 of a consumer's metadata.
        let mut encoded = Writer::default();
        encoded.i16(1);
        vec!["t".to_owned()].write(&mut encoded, 1);
        Bytes::new().write(&mut encoded, 1);
        of_topic(owned).write(&mut encoded, 1);

        let mut request = static_join();
        request.protocols[0].metadata = encoded.finish();
        request.rebalance_timeout_ms = 40_000;
        request.group_instance_id.clone_from(&self.instance);
        loop {
            request.member_id.clone_from(&self.id);
            let response = exchange(front, 9, request.clone()).await;
            if !matches!(response.error_code, 0 | 79) {
                return Err(response.error_code);
            }
            self.id.clone_from(&response.member_id);
            if response.error_code == 0 {
                self.generation = response.generation_id;
                return Ok(response);
            }
        }
    }

    async fn sync(
        &self,
        front: &Frontend,
        assignments: Vec<MemberAssignment>,
    ) -> Result<Vec<i32>, i16> {
        let request = SyncGroupRequest {
            group_id: "g".to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            group_instance_id: self.instance.clone(),
            assignments,
            ..Default::default()
        };
        let response = exchange(front, 5, request).await;
        match response.error_code {
            0 => Ok(numbers(
                ConsumerAssignment::parse(response.assignment)
                    .unwrap()
                    .partitions,
            )),
            code => Err(code),
        }
    }

    async fn heartbeat(&self, front: &Frontend) -> i16 {
        let request = HeartbeatRequest {
            group_id: "g".to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            group_instance_id: self.instance.clone(),
        };
        exchange(front, 4, request).await.error_code
    }

    /// Joins, and returns its partitions. As a leader it takes `taken`.
    async fn rebalance(&mut self, front: &Frontend, owned: &[i32], taken: &[i32]) -> Vec<i32> {
        self.join(front, owned).await.unwrap();
        self.sync(front, vec![assignment(&self.id, taken, "")])
            .await
            .unwrap()
    }

    async fn commit(&self, front: &Frontend) -> i16 {
        commit_as(front, 8, (&self.id, self.generation), named("t")).await
    }
}

fn of_topic(numbers: &[i32]) -> ByTopic<i32> {
    let topic = TopicPartitions {
        name: "t".to_owned(),
        partitions: numbers.to_vec(),
    };
    Vec::from_iter((!numbers.is_empty()).then_some(topic))
}

fn numbers(topics: ByTopic<i32>) -> Vec<i32> {
    topics.into_iter().flat_map(|it| it.partitions).collect()
}

fn assignment(id: &str, numbers: &[i32], user_data: &'static str) -> MemberAssignment {
    let assignment = ConsumerAssignment {
        version: 0,
        partitions: of_topic(numbers),
        user_data: user_data.into(),
    };
    MemberAssignment {
        member_id: id.to_owned(),
        assignment: assignment.encode(),
    }
}

async fn with_topic(cluster: &Cluster) -> Frontend {
    let front = front_end(cluster, 1).await;
    front
        .topics()
        .create("t", Some(6), BTreeMap::new())
        .await
        .unwrap();
    front
}

/// A front end, and a member that has all partitions in generation 1.
async fn with_member(instance: Option<&str>) -> (Frontend, ClassicClient) {
    let front = with_topic(&Cluster::new(1, 2, 8, 1)).await;
    let mut old = ClassicClient {
        instance: instance.map(str::to_owned),
        ..Default::default()
    };
    old.rebalance(&front, &[], &ALL).await;
    (front, old)
}

/// KAFKA-35, KAFKA-62.
#[tokio::test(start_paused = true)]
async fn a_cooperative_member_can_commit_throughout_an_upgrade_and_a_downgrade() {
    let (front, mut old) = with_member(None).await;

    assert_eq!(send(&front, "new", 0).await, Ok((2, Some(0))));
    assert_eq!(
        (old.heartbeat(&front).await, old.commit(&front).await),
        (27, 0)
    );
    let kept = old.rebalance(&front, &ALL, &[]).await;
    assert_eq!((kept.len(), old.commit(&front).await), (3, 0));
    assert_eq!(send(&front, "new", 2).await, Ok((2, None)));
    assert_eq!(old.rebalance(&front, &kept, &[]).await, kept);
    assert_eq!(send(&front, "new", 2).await, Ok((2, Some(1))));
    assert_eq!(old.heartbeat(&front).await, 0);
    assert_eq!(commit_as(&front, 9, (&old.id, 3), named("t")).await, 22);
    assert_eq!(list_groups(&front, &[], &[]).await, ["consumer Stable"]);

    send(&front, "new", -1).await.unwrap();
    assert_eq!(
        (old.heartbeat(&front).await, old.commit(&front).await),
        (27, 0)
    );
    assert_eq!(old.join(&front, &kept).await.unwrap().leader, old.id);
    assert_eq!(send(&front, "new", 2).await, Err(25));
}

/// KAFKA-61.
#[tokio::test(start_paused = true)]
async fn an_upgrade_waits_for_partitions_that_a_leader_has_just_revoked() {
    let (front, mut old) = with_member(None).await;
    old.rebalance(&front, &ALL, &[0]).await;

    assert_eq!(send(&front, "new", 0).await, Ok((3, Some(0))));
    old.rebalance(&front, &[0], &[]).await;
    assert_eq!(send(&front, "new", 3).await, Ok((3, Some(1))));
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_during_a_rebalance_fences_no_member_and_revives_none() {
    let (front, mut old) = with_member(None).await;
    let mut other = ClassicClient::default();
    let (first, second) = tokio::join!(biased; other.join(&front, &[]), old.join(&front, &[]));
    first.and(second).unwrap();
    let shares = vec![
        assignment(&old.id, &[0], ""),
        assignment(&other.id, &[1], ""),
    ];
    old.sync(&front, shares).await.unwrap();
    front
        .groups()
        .leave("g", &[(other.id.clone(), None)])
        .await
        .unwrap();
    old.join(&front, &[0]).await.unwrap();

    send(&front, "new", 0).await.unwrap();

    assert_eq!(old.sync(&front, vec![]).await, Err(27));
    assert_eq!(old.commit(&front).await, 0);
    assert_eq!(other.heartbeat(&front).await, 25);
}

/// KAFKA-61, KAFKA-62, KAFKA-63.
#[tokio::test(start_paused = true)]
async fn late_updates_of_either_protocol_are_refused() {
    let (front, mut old) = with_member(None).await;
    let read = |it: &Catalog| {
        (
            it.consumer_base("g"),
            it.groups["g"].generation.clone(),
            it.broker_ids(),
        )
    };
    let (base, mut generation, brokers) = front.namespace().read_stale(read);
    let known = KnownTopics {
        find: &|_| None,
        matches: &BTreeMap::new(),
    };
    let (_, change) = base
        .upgrade(&generation, &Heartbeat::default(), &known)
        .unwrap();
    let upgrade = CatalogUpdate::ChangeConsumers {
        group: "g".to_owned(),
        brokers,
        change: change.unwrap(),
    };
    generation.number = 100;
    let save = CatalogUpdate::SaveGeneration {
        group: "g".to_owned(),
        generation,
    };

    old.rebalance(&front, &[], &ALL).await;
    assert_eq!(
        front.namespace().change(&upgrade).await,
        Err(KafkaError::NotCoordinator)
    );

    send(&front, "new", 0).await.unwrap();
    send(&front, "new", -1).await.unwrap();
    assert_eq!(
        list_groups(&front, &[], &[]).await,
        ["consumer Reconciling"]
    );
    old.join(&front, &[]).await.unwrap();
    assert_eq!(list_groups(&front, &[], &["classic"]).await.len(), 1);
    assert_eq!(
        front.namespace().change(&save).await,
        Err(KafkaError::NotCoordinator)
    );
}

#[tokio::test(start_paused = true)]
async fn a_static_member_restarts_with_the_other_protocol_and_fences_its_predecessor() {
    let (front, mut old) = with_member(Some("i")).await;
    let mut request = beat("new", 0);
    request.instance_id = Some("i".to_owned());

    let assigned = exchange(&front, 1, request).await.assignment.unwrap();

    assert_eq!(assigned.topic_partitions[0].partitions, ALL);
    assert_eq!(old.heartbeat(&front).await, 82);
    old.id.clear();
    old.join(&front, &[]).await.unwrap();
    assert_eq!(list_groups(&front, &[], &["classic"]).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_classic_member_that_is_silent_or_does_not_rejoin_loses_its_partitions() {
    for (pauses, last_pause) in [([1, 1], 25), ([15, 15], 15)] {
        let (front, mut old) = with_member(None).await;
        let clock = &front.log().host().clock;
        send(&front, "new", 0).await.unwrap();
        for seconds in pauses {
            clock.sleep(SECOND * seconds).await;
            assert_eq!(old.heartbeat(&front).await, 27);
            assert_eq!(send(&front, "new", 2).await, Ok((2, None)));
        }

        clock.sleep(SECOND * last_pause).await;

        assert_eq!(send(&front, "new", 2).await, Ok((3, Some(1))));
        assert_eq!(old.join(&front, &ALL).await, Err(25));
    }
}

/// As Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn a_group_whose_assignor_has_data_of_its_own_is_left_as_it_is() {
    let (front, mut old) = with_member(None).await;
    old.join(&front, &[]).await.unwrap();
    old.sync(&front, vec![assignment(&old.id, &ALL, "tasks")])
        .await
        .unwrap();

    assert_eq!(send(&front, "new", 0).await, Err(69));
    assert_eq!(old.heartbeat(&front).await, 0);
}
