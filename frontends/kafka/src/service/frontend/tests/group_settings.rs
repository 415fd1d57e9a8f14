//! The effects of the settings of groups.

use super::consumer_groups::{beat, send};
use super::*;
use crate::protocol::messages::settings::{
    AlterConfigsRequest, AlterConfigsResource, ConfigValue, ListConfigResourcesRequest,
    RESOURCE_GROUP,
};

/// Replaces the settings of the group `g`. Returns the error code.
async fn replace(front: &Frontend, settings: &[(&str, &str)], validate_only: bool) -> i16 {
    let configs = settings.iter().map(|&(name, value)| ConfigValue {
        name: name.to_owned(),
        value: Some(value.to_owned()),
    });
    let resources = vec![AlterConfigsResource {
        resource_type: RESOURCE_GROUP,
        resource_name: "g".to_owned(),
        configs: configs.collect(),
    }];
    let request = AlterConfigsRequest {
        resources,
        validate_only,
    };
    exchange(front, 2, request).await.results[0].error_code
}

async fn count_listed(front: &Frontend) -> usize {
    let request = ListConfigResourcesRequest {
        resource_types: vec![RESOURCE_GROUP],
        ..Default::default()
    };
    exchange(front, 1, request).await.resources.len()
}

/// KAFKA-60.
#[tokio::test(start_paused = true)]
async fn timers_are_set_before_a_group_exists_and_outlast_it() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let timers = [
        ("consumer.heartbeat.interval.ms", "7000"),
        ("consumer.session.timeout.ms", "60000"),
    ];
    assert_eq!(replace(&front, &timers, true).await, 0);
    assert_eq!(
        replace(&front, &[timers[0], ("other", "1")], false).await,
        40
    );
    assert_eq!(count_listed(&front).await, 0);

    assert_eq!(replace(&front, &timers, false).await, 0);

    assert_eq!(
        exchange(&front, 1, beat("a", 0))
            .await
            .heartbeat_interval_ms,
        7_000
    );
    for (seconds, answer) in [(55, Ok((2, None))), (65, Err(25))] {
        front.log().host().clock.sleep(SECOND * seconds).await;
        assert_eq!(send(&front, "a", 2).await, answer);
    }
    front.groups().delete(ANYONE, "g").await.unwrap();
    assert_eq!(count_listed(&front).await, 1);
    assert_eq!(replace(&front, &[], false).await, 0);
    assert_eq!(count_listed(&front).await, 0);
}
