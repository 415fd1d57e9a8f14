//! Each request of the table, generated from its declaration, from each kind of user.

use super::super::client::{response_body, send_frame};
use super::super::malformed::requests::{Extreme, generate};
use super::super::malformed::targets::prepare;
use super::*;

const TOPIC: i16 = 29;
const GROUP: i16 = 30;
const CLUSTER: i16 = 31;
const TXN: i16 = 53;

/// The users, in the order of the columns of [`refusals`]. The last one is never refused.
const USERS: [(&str, Grants<'static>); 5] = [
    (
        "stranger",
        &[
            (All, Kind::Topic, "x"),
            (All, Kind::Group, "x"),
            (All, Kind::TransactionalId, "x"),
        ],
    ),
    (
        "topicless",
        &[(All, Kind::Group, "n"), (All, Kind::TransactionalId, "n")],
    ),
    (
        "reader",
        &[(Read, Kind::Topic, ""), (Read, Kind::Group, "n")],
    ),
    (
        "writer",
        &[
            (Write, Kind::Topic, ""),
            (Write, Kind::TransactionalId, "n"),
        ],
    ),
    (
        "admin",
        &[
            (All, Kind::Topic, ""),
            (All, Kind::Group, ""),
            (All, Kind::TransactionalId, ""),
            (All, Kind::Cluster, ""),
        ],
    ),
];

/// The refusal that each user gets, or 0. A new request does not compile until it is entered here.
#[allow(clippy::enum_glob_use, reason = "it is a table of them all")]
fn refusals(api: ApiKey) -> [i16; 4] {
    use ApiKey::*;
    match api {
        ApiVersions | SaslHandshake | SaslAuthenticate | DescribeCluster | ListGroups
        | ListTransactions => [0; 4],
        Produce | AddPartitionsToTxn => [TXN, TOPIC, TXN, 0],
        Fetch | DescribeProducers => [TOPIC, TOPIC, 0, TOPIC],
        Metadata | DescribeTopicPartitions | ListOffsets | OffsetForLeaderEpoch => {
            [TOPIC, TOPIC, 0, 0]
        }
        CreateTopics
        | DeleteTopics
        | DeleteRecords
        | CreatePartitions
        | DescribeConfigs
        | AlterConfigs
        | IncrementalAlterConfigs => [TOPIC; 4],
        FindCoordinator | JoinGroup | SyncGroup | Heartbeat | LeaveGroup | DescribeGroups => {
            [GROUP, 0, 0, GROUP]
        }
        OffsetCommit
        | OffsetFetch
        | ConsumerGroupHeartbeat
        | ConsumerGroupDescribe
        | ShareGroupHeartbeat
        | ShareGroupDescribe
        | ShareFetch
        | ShareAcknowledge
        | DescribeShareGroupOffsets
        | AlterShareGroupOffsets => [GROUP, TOPIC, 0, GROUP],
        DeleteGroups => [GROUP, 0, GROUP, GROUP],
        OffsetDelete | DeleteShareGroupOffsets => [GROUP, TOPIC, GROUP, GROUP],
        InitProducerId | EndTxn | DescribeTransactions => [TXN, 0, TXN, 0],
        AddOffsetsToTxn => [TXN, 0, TXN, GROUP],
        TxnOffsetCommit => [TXN, TOPIC, TXN, GROUP],
        DescribeAcls
        | CreateAcls
        | DeleteAcls
        | DescribeClientQuotas
        | AlterClientQuotas
        | DescribeUserScramCredentials
        | AlterUserScramCredentials
        | DescribeLogDirs
        | DescribeQuorum
        | ElectLeaders
        | AlterPartitionReassignments
        | ListPartitionReassignments
        | ListConfigResources => [CLUSTER; 4],
    }
}

/// AUTH-10, AUTH-38.
#[tokio::test(start_paused = true)]
async fn each_version_of_each_request_needs_its_grants() {
    let mut wrong = vec![];
    for &api in ApiKey::ALL {
        let bench = with_users().await;
        // The first versions of this one have no place for the error.
        for version in api
            .versions()
            .filter(|it| api != ApiKey::DescribeLogDirs || *it >= 3)
        {
            for ((user, _), code) in USERS.into_iter().zip(refusals(api).into_iter().chain([0])) {
                let response = request(&bench, Some(user), (api, version), &[])
                    .await
                    .unwrap();
                let is_right =
                    |it| response.contains(&format!(" error_code: {it}")) == (it == code);
                if ![TOPIC, GROUP, CLUSTER, TXN].into_iter().all(is_right) {
                    wrong.push(format!("{api:?} {version} for {user}: {response}"));
                }
            }
        }

        for ((user, _), code) in USERS.into_iter().zip(refusals(api).into_iter().chain([0])) {
            let is_denial = |it: &AuditEvent| it.is_denial() && it.name.as_deref() == Some(user);
            if bench.refusals.lock().iter().any(is_denial) != (code != 0) {
                wrong.push(format!("{api:?} for {user}: the audit log differs"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// AUTH-11.
#[tokio::test(start_paused = true)]
async fn an_anonymous_client_can_only_log_in() {
    let bench = LoginBench::new().await;
    let mut answered = vec![];
    for &api in ApiKey::ALL {
        answered.extend(
            request(&bench, None, (api, *api.versions().end()), &[])
                .await
                .map(|_| api.name()),
        );
    }
    assert_eq!(
        answered,
        ["SaslHandshake", "ApiVersions", "SaslAuthenticate"]
    );
}

/// AUTH-10.
#[tokio::test(start_paused = true)]
async fn listings_have_only_what_their_user_may_describe() {
    let bench = with_users().await;
    let nulls = [
        ".topics",
        ".groups.*.topics",
        ".cursor",
        ".states_filter",
        ".types_filter",
        ".state_filters",
        ".producer_id_filters",
        ".transactional_id_pattern",
    ];
    for (api, version, user, hidden) in [
        (ApiKey::Metadata, 12, "topicless", "t\""),
        (ApiKey::DescribeTopicPartitions, 0, "topicless", "t\""),
        (ApiKey::OffsetFetch, 7, "topicless", "\"t\""),
        (ApiKey::OffsetFetch, 9, "topicless", "\"t\""),
        (ApiKey::DescribeShareGroupOffsets, 1, "topicless", "\"t\""),
        (ApiKey::DescribeTransactions, 0, "topicless", "\"t\""),
        (ApiKey::ListGroups, 5, "stranger", "\"n-"),
        (ApiKey::ListTransactions, 0, "stranger", "\"n-"),
    ] {
        for user in [user, "admin"] {
            let listing = request(&bench, Some(user), (api, version), &nulls)
                .await
                .unwrap();
            assert_eq!(listing.contains(hidden), user == "admin", "{listing}");
        }
    }
}

async fn with_users() -> LoginBench {
    let bench = LoginBench::new().await;
    for (user, grants) in USERS {
        bench.add(user, grants).await;
    }
    bench
}

/// Sends a valid request, in which some fields are null. Returns the response as a text.
async fn request(
    bench: &LoginBench,
    user: Option<&str>,
    (api, version): (ApiKey, i16),
    nulls: &[&str],
) -> Option<String> {
    let name = format!("n-{}", bench.front.log().host().random.next());
    let targets = Box::pin(prepare(&bench.front, api, name)).await;
    let changes = nulls
        .iter()
        .map(|it| ((*it).to_owned(), Extreme::Null))
        .collect();
    let mut client = match user {
        Some(user) => bench.connect(user).await,
        None => connection_to(&bench.front),
    };
    let response = send_frame(&mut client, &generate(api, version, &targets, &changes))
        .await
        .ok()?;
    Some(
        api.show_response(&mut response_body(api, version, response), version)
            .unwrap(),
    )
}
