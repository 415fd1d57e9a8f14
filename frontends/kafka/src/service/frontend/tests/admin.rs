//! Answers to admin tools about topics, settings and disks.

use milonga_store::topics::names::TopicId;
use milonga_store::topics::names::TopicPartitions;

use super::metadata::look_up;
use super::*;
use crate::protocol::messages::placement::{DescribeLogDirsRequest, ElectLeadersRequest};
use crate::protocol::messages::settings::{
    ConfigValue, DescribeConfigsRequest, DescribeConfigsResource, DescribedResource,
    RESOURCE_BROKER, RESOURCE_TOPIC,
};
use crate::protocol::messages::topics::{
    CreateTopicsRequest, CreatedTopic, DeleteTopicsRequest, NewTopic, ReplicaAssignment,
    TopicToDelete,
};

fn new_topic(name: &str, replication_factor: i16) -> NewTopic {
    NewTopic {
        name: name.to_owned(),
        num_partitions: -1,
        replication_factor,
        ..Default::default()
    }
}

async fn create_all(front: &Frontend, topics: Vec<NewTopic>) -> Vec<CreatedTopic> {
    let request = CreateTopicsRequest {
        topics,
        ..Default::default()
    };
    ask(front, request).await.topics
}

async fn describe(front: &Frontend, kind: i8, name: &str, setting: &str) -> DescribedResource {
    let request = DescribeConfigsRequest {
        resources: vec![DescribeConfigsResource {
            resource_type: kind,
            resource_name: name.to_owned(),
            configuration_keys: Some(vec![setting.to_owned()]),
        }],
        include_synonyms: true,
        include_documentation: false,
    };
    ask(front, request).await.results.remove(0)
}

/// KAFKA-48. The codes are those of Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn a_topic_is_refused_if_it_cannot_be_as_its_request_says() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "a.b").await;
    let assigned = |name, partition, broker| NewTopic {
        assignments: vec![ReplicaAssignment {
            partition,
            broker_ids: vec![broker],
        }],
        ..new_topic(name, -1)
    };

    for (topics, code) in [
        (vec![new_topic("none", 0)], 38),
        (vec![new_topic("two", 2)], 0),
        (vec![new_topic("three", 3)], 38),
        (vec![new_topic("two", 3)], 36),
        (vec![new_topic("a_b", 1)], 17),
        (vec![new_topic("twice", 1); 2], 42),
        (vec![assigned("known", 0, 0)], 0),
        (vec![assigned("unknown", 0, 7)], 39),
        (vec![assigned("gap", 1, 0)], 39),
    ] {
        let answers = create_all(&front, topics).await;
        let [answer] = &answers[..] else {
            panic!("{answers:?}")
        };
        assert_eq!(answer.error_code, code, "{}", answer.name);
        assert_eq!(answer.error_message.is_some(), code != 0);
    }
}

/// KAFKA-49.
#[tokio::test(start_paused = true)]
async fn a_late_deletion_spares_the_next_topic_of_that_name() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let topic_id = create_all(&front, vec![new_topic("t", -1)]).await[0].topic_id;
    let created = front.namespace().topic("t", |it| it.created).unwrap();
    let name = None;
    let by_id = DeleteTopicsRequest {
        topics: vec![TopicToDelete { name, topic_id }],
        ..Default::default()
    };
    let deleted = ask(&front, by_id.clone()).await.topics.remove(0);
    assert_eq!((deleted.error_code, deleted.name), (0, Some("t".into())));
    let next = look_up(&front, "t", TopicId::default()).await;

    let again = ask(&front, by_id).await.topics.remove(0);
    let name = "t".to_owned();
    let delayed = CatalogUpdate::DeleteTopic { name, created };
    let delayed = front.namespace().change(&delayed).await;

    assert_eq!(again.error_code, KafkaError::UnknownTopicId.code());
    assert_eq!(delayed, Err(KafkaError::UnknownTopic));
    assert_eq!(look_up(&front, "", next.topic_id).await, next);
}

/// KAFKA-47.
#[tokio::test(start_paused = true)]
async fn a_setting_of_a_topic_names_the_default_that_its_front_end_shows() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let mut topic = new_topic("t", -1);
    topic.configs.push(ConfigValue {
        name: "retention.ms".to_owned(),
        value: Some(" 5 ".to_owned()),
    });
    create_all(&front, vec![topic]).await;

    let of_topic = describe(&front, RESOURCE_TOPIC, "t", "retention.ms").await;
    let of_broker = describe(&front, RESOURCE_BROKER, "0", "log.retention.ms").await;
    let of_other = describe(&front, RESOURCE_BROKER, "1", "log.retention.ms").await;

    let [own, default] = &of_topic.configs[0].synonyms[..] else {
        panic!("{of_topic:?}")
    };
    assert_eq!(own.value.as_deref(), Some("5"));
    assert_eq!(default, &of_broker.configs[0].synonyms[0]);
    assert!(of_broker.configs[0].read_only && !of_topic.configs[0].read_only);
    assert_eq!(of_other.error_code, KafkaError::InvalidRequest.code());
}

#[tokio::test(start_paused = true)]
async fn the_front_ends_together_report_the_size_of_each_partition_once() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let fronts = [front_end(&cluster, 1).await, front_end(&cluster, 2).await];
    let created = fronts[0].topics().create("t", Some(8), BTreeMap::new());
    created.await.unwrap();
    let stored = batch(PLAIN, 0, &["a", "b"]);
    write(&fronts[0], "t", stored.clone()).await.unwrap();

    let mut sizes = vec![];
    for front in &fronts {
        let mut response = ask(front, DescribeLogDirsRequest::default()).await;
        let led = response.results.remove(0).topics.remove(0).partitions;
        sizes.extend(led.iter().map(|it| (it.partition, it.size_bytes)));
    }

    sizes.sort_unstable();
    let mut expected: Vec<_> = (0..8).map(|number| (number, 0)).collect();
    expected[0].1 = stored.len().try_into().unwrap();
    assert_eq!(sizes, expected);
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_exists_needs_no_election() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let request = ElectLeadersRequest {
        topics: Some(vec![TopicPartitions {
            name: "t".to_owned(),
            partitions: vec![0, 1],
        }]),
        ..Default::default()
    };

    let outcomes = ask(&front, request).await.topics.remove(0).partitions;

    assert_eq!([outcomes[0].error_code, outcomes[1].error_code], [84, 3]);
}
