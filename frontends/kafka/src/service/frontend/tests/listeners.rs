//! Front ends with several listeners, and with listeners that do not match (LISTEN-1, LISTEN-2).

use std::collections::BTreeSet;

use milonga_wire::ListenerSecurity;

use super::*;
use crate::protocol::messages::cluster::{FindCoordinatorRequest, MetadataRequest};

/// A front end at `port`, which also has the listener `outside` if that is given a security.
async fn start(cluster: &Cluster, port: u16, outside: Option<ListenerSecurity>) -> Frontend {
    let listener = |security| BrokerListener {
        name: "outside".to_owned(),
        address: format!("outside:{port}").parse().unwrap(),
        security,
    };
    let options = FrontendOptions {
        named_listeners: outside.map(listener).into_iter().collect(),
        ..options(port, None)
    };
    Frontend::open(&connect(cluster), options).await.unwrap()
}

fn from_outside(front: &Frontend) -> Frontend {
    front.called_by(Arc::new(Peer {
        listener: Some("outside".into()),
        ..Peer::LOCAL
    }))
}

/// The addresses of the brokers, and the leaders of the first topic.
async fn metadata_at(front: &Frontend) -> (Vec<String>, Vec<i32>) {
    let request = MetadataRequest {
        topics: None,
        ..Default::default()
    };
    let response = ask(front, request).await;

    let brokers = response.brokers.iter();
    let mut leaders: Vec<_> = response.topics[0]
        .partitions
        .iter()
        .map(|it| it.leader_id)
        .collect();
    leaders.sort_unstable();
    (
        brokers
            .map(|it| format!("{}:{}", it.host, it.port))
            .collect(),
        leaders,
    )
}

/// The error codes and addresses of the coordinators of many groups.
async fn coordinators_at(front: &Frontend) -> BTreeSet<(i16, String)> {
    let request = FindCoordinatorRequest {
        keys: (0..50).map(|it| it.to_string()).collect(),
        ..Default::default()
    };
    let found = ask(front, request).await.coordinators.into_iter();
    found
        .map(|it| (it.error_code, format!("{}:{}", it.host, it.port)))
        .collect()
}

async fn create_six_partitions(front: &Frontend) {
    let created = front.topics().create("t", Some(6), BTreeMap::new());
    created.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn clients_are_sent_only_to_front_ends_that_have_their_listener() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let open = Some(ListenerSecurity::default());
    let first = start(&cluster, 1, open).await;
    let _lacking = start(&cluster, 2, None).await;
    let _third = start(&cluster, 3, open).await;
    create_six_partitions(&first).await;

    let (inside, outside) = (
        metadata_at(&first).await,
        metadata_at(&from_outside(&first)).await,
    );

    assert_eq!(inside.0, ["here:1", "here:2", "here:3"]);
    assert_eq!(outside.0, ["outside:1", "outside:3"]);
    assert_eq!([inside.1, outside.1], [[0, 0, 0, 2, 2, 2]; 2]);
    let expected = ["outside:1", "outside:3"].map(|it| (0, it.to_owned()));
    assert_eq!(
        coordinators_at(&from_outside(&first)).await,
        expected.into()
    );
}

/// No front end serves the clients of both, as while TLS is turned on one machine after another.
#[tokio::test(start_paused = true)]
async fn a_client_can_write_all_partitions_while_listeners_contradict_each_other() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let tls = ListenerSecurity {
        tls: true,
        ..ListenerSecurity::default()
    };
    let plain = start(&cluster, 1, Some(ListenerSecurity::default())).await;
    let _encrypted = start(&cluster, 2, Some(tls)).await;
    create_six_partitions(&plain).await;

    let (brokers, leaders) = metadata_at(&from_outside(&plain)).await;

    assert_eq!(
        (brokers, leaders),
        (vec!["outside:1".to_owned()], vec![0; 6])
    );
    let expected = [(0, "outside:1".to_owned()), (15, ":-1".to_owned())];
    assert_eq!(
        coordinators_at(&from_outside(&plain)).await,
        expected.into()
    );
}
