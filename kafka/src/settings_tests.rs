//! Requests of admin tools that describe the cluster, and read or change the settings of topics.

use super::*;

const TOPIC: i8 = 2;

/// A front end with the topic `t`, which keeps its records forever.
async fn with_topic(cluster: &Cluster) -> Frontend {
    let front = front_end(cluster, 1).await;
    let settings = BTreeMap::from([("retention.ms".to_owned(), "-1".to_owned())]);
    front.create_topic("t", None, settings).await.unwrap();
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

    let (count, code) = (response.i32().unwrap(), response.i16().unwrap());
    assert_eq!((count, code), (1, KafkaError::InvalidRequest.code()));
    assert_eq!(front.topic("t", |topic| topic.settings.len()), Some(1));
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
    let (front, _other) = (front_end(&cluster, 1).await, front_end(&cluster, 2).await);

    let mut response = call(&front, ApiKey::DescribeCluster, 0, Writer::new(true)).await;

    assert_eq!(response.i16().unwrap(), 0);
    assert_eq!(response.nullable_string().unwrap(), None);
    let own = front.log().caller().cluster.to_string();
    assert_eq!(response.string().unwrap(), own);
    assert_eq!(response.i32().unwrap(), 0, "the controller");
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
