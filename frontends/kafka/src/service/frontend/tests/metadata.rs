//! Descriptions of topics and front ends.

use milonga_store::topics::names::TopicId;

use super::*;
use crate::protocol::messages::cluster::{
    DescribeTopicPartitionsRequest, MetadataRequest, MetadataRequestTopic, MetadataTopic,
};

/// Asks for a topic as a producer does, which creates it.
pub(super) async fn look_up(front: &Frontend, name: &str, topic_id: TopicId) -> MetadataTopic {
    let name = Some(name.to_owned());
    let request = MetadataRequest {
        topics: Some(vec![MetadataRequestTopic { topic_id, name }]),
        include_topic_authorized_operations: true,
        ..Default::default()
    };
    ask(front, request).await.topics.remove(0)
}

#[tokio::test(start_paused = true)]
async fn an_id_finds_its_topic_and_no_later_one_of_that_name() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let one = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    let first = look_up(&one, "t", TopicId::default()).await;
    assert_eq!(look_up(&other, "", first.topic_id).await, first);
    assert_eq!(first.topic_authorized_operations, 3576, "as in Kafka 4.4.0");

    one.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    create(&one, "t").await;

    let stale = look_up(&other, "", first.topic_id).await;
    assert_eq!(stale.error_code, KafkaError::UnknownTopicId.code());
    assert_eq!((stale.name, stale.topic_id), (None, first.topic_id));
}

/// KAFKA-45. With one replica listed, `min.insync.replicas=2` would raise false alerts.
#[tokio::test(start_paused = true)]
async fn a_partition_lists_a_replica_for_each_copy_in_the_log() {
    let cluster = Cluster::new(1, 3, 8, 1);
    let front = front_end(&cluster, 1).await;

    let topic = look_up(&front, "t", TopicId::default()).await;

    assert_eq!(topic.partitions[0].replica_nodes, [0, 0, 0]);
    assert_eq!(topic.partitions[0].isr_nodes, [0, 0, 0]);
}

/// KAFKA-46.
#[tokio::test(start_paused = true)]
async fn the_internal_topics_of_kafka_are_not_created() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;

    for name in ["__consumer_offsets", "__transaction_state"] {
        let topic = look_up(&front, name, TopicId::default()).await;
        assert_eq!(topic.error_code, KafkaError::InvalidTopic.code());
    }
}

#[tokio::test(start_paused = true)]
async fn pages_of_any_size_have_each_partition_once() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    for (name, count) in [("b", 2), ("a", 3)] {
        let created = front.topics().create(name, Some(count), BTreeMap::new());
        created.await.unwrap();
    }

    for limit in 1..=6 {
        let mut listed = vec![];
        let mut cursor = None;
        for _ in 0..(5 + limit - 1) / limit {
            let request = DescribeTopicPartitionsRequest {
                topics: vec![],
                response_partition_limit: limit,
                cursor,
            };
            let page = ask(&front, request).await;
            for topic in page.topics {
                let name = topic.name.unwrap();
                listed.extend(
                    topic
                        .partitions
                        .iter()
                        .map(|it| name_of(&name, it.partition)),
                );
            }
            cursor = page.next_cursor;
        }
        assert_eq!(listed, ["a/0", "a/1", "a/2", "b/0", "b/1"]);
        assert_eq!(cursor, None);
    }
}

/// The other front end has no flag, as if it had been forgotten.
#[tokio::test(start_paused = true)]
async fn creation_on_first_use_is_turned_off_at_all_front_ends() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let other = front_end(&cluster, 2).await;
    let options = FrontendOptions {
        settings: [(StoreSetting::AutoCreateTopics, 0)].into(),
        ..options(1, None)
    };
    let front = Frontend::open(&connect(&cluster), options).await.unwrap();

    for front in [&front, &other] {
        let early = look_up(front, "t", TopicId::default()).await;
        assert_eq!(early.error_code, KafkaError::UnknownTopic.code());
    }

    create(&front, "t").await;
}
