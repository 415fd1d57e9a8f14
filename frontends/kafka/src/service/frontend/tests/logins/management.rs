//! ACLs, passwords and quotas, as Kafka's requests set them.

use super::*;
use crate::protocol::messages::security::{
    AclPattern, AlterClientQuotasRequest, AlterUserScramCredentialsRequest, CreateAclsRequest,
    DeleteAclsRequest, QuotaAlteration, QuotaChange, QuotaEntity, ScramDeletion, ScramUpsertion,
};

#[tokio::test(start_paused = true)]
async fn a_denial_holds_until_a_filter_matches_it() {
    let bench = LoginBench::new().await;
    let mut client = bench
        .add("ann", &[(All, Kind::Cluster, ""), (Read, Kind::Topic, "")])
        .await;
    let denial = |pattern_type, name: &str| AclPattern {
        resource_type: 2,
        resource_name: Some(name.into()),
        pattern_type,
        principal: Some("User:*".into()),
        host: Some("127.0.0.1".into()),
        operation: 3,
        permission_type: 2,
    };
    let creations = vec![
        denial(4, "t"),
        denial(3, "*"),
        denial(3, "u"),
        denial(2, "t"),
    ];
    let filters = vec![denial(3, "t"), denial(1, "tt"), denial(2, "tt")];

    let created = send(&mut client, CreateAclsRequest { creations })
        .await
        .results;
    assert!(created.iter().map(|it| it.error_code).eq([0, 0, 0, 42]));
    assert_eq!(fetch_code(&mut client, "t", 0).await, 29);

    let deleted = send(&mut client, DeleteAclsRequest { filters })
        .await
        .results;
    assert!(
        deleted
            .iter()
            .map(|it| it.matching_acls.len())
            .eq([0, 0, 2])
    );
    assert_eq!(fetch_code(&mut client, "t", 0).await, 0);
}

/// AUTH-19. The time is virtual.
#[tokio::test(start_paused = true)]
async fn quotas_hold_for_a_client_that_ignores_them_and_connects_again() {
    let bench = LoginBench::new().await;
    let mut admin = bench
        .add(
            "ann",
            &[(AlterConfigs, Kind::Cluster, ""), (All, Kind::Topic, "t")],
        )
        .await;
    let records = of_records(&[TopicRecord::new("k", "v".repeat(10_000))]);
    for key in ["producer_byte_rate", "consumer_byte_rate"] {
        let entries = vec![QuotaAlteration {
            entity: vec![QuotaEntity {
                entity_type: "user".into(),
                entity_name: Some("ann".into()),
            }],
            changes: vec![QuotaChange {
                key: key.into(),
                value: 5_000.0,
                remove: false,
            }],
        }];
        send(
            &mut admin,
            AlterClientQuotasRequest {
                entries,
                validate_only: false,
            },
        )
        .await;
        let began = bench.clock().now();

        for offset in 1..=6 {
            let mut client = bench.connect("ann").await;
            let throttle_ms = if key == "producer_byte_rate" {
                send(&mut client, write_request(None, "t", 0, records.clone()))
                    .await
                    .throttle_time_ms
            } else {
                send(&mut client, fetch_from("t", offset))
                    .await
                    .throttle_time_ms
            };
            assert!(
                (1_000..2_100).contains(&throttle_ms),
                "{key}: {throttle_ms}"
            );
        }

        assert_eq!(bench.clock().now().since(began).as_secs(), 9, "{key}");
    }
}

/// Regression: the deletion came first, and locked the user out before the new password was set.
#[tokio::test(start_paused = true)]
async fn a_user_moves_its_own_password_to_another_mechanism_in_one_request() {
    let bench = LoginBench::new().await;
    let mut client = bench.add("ann", &[(All, Kind::Cluster, "")]).await;

    for (old, new) in [(1, 2), (2, 1)] {
        let request = AlterUserScramCredentialsRequest {
            deletions: vec![ScramDeletion {
                name: "ann".into(),
                mechanism: old,
            }],
            upsertions: vec![ScramUpsertion {
                name: "ann".into(),
                mechanism: new,
                iterations: 4_096,
                salt: Bytes::from_static(b"salt"),
                salted_password: Bytes::from_static(b"salted"),
            }],
        };

        assert_eq!(send(&mut client, request).await.results[0].error_code, 0);
    }
}

/// AUTH-19. Each write takes 20 seconds of the quota. The user's name is not valid for a server.
#[tokio::test(start_paused = true)]
async fn the_quota_of_a_front_end_delays_a_client_that_connects_for_each_write() {
    let mut bench = LoginBench::new().await;
    let log = connect(&bench.cluster);
    let mut options = options(1, Some(500));
    options.logins.requires_login = true;
    bench.front = Frontend::open(&log, options).await.unwrap();
    bench.add("Team_A", &[(Write, Kind::Topic, "t")]).await;
    let records = of_records(&[TopicRecord::new("k", "v".repeat(10_000))]);
    let began = bench.clock().now();

    for expected in [0..5, 19..25, 39..45] {
        let mut client = bench.connect("Team_A").await;
        let response = send(&mut client, write_request(None, "t", 0, records.clone())).await;

        assert_eq!(response.topics[0].partitions[0].error_code, 0);
        let seconds = bench.clock().now().since(began).as_secs();
        assert!(expected.contains(&seconds), "{seconds}");
    }
}

/// Regression: each request wrote both rates, and so undid the other.
#[tokio::test(start_paused = true)]
async fn concurrent_changes_of_different_rates_both_hold() {
    let bench = LoginBench::new().await;
    let mut one = bench.add("ann", &[(AlterConfigs, Kind::Cluster, "")]).await;
    let mut other = bench.connect("ann").await;
    let set = |key: &str| AlterClientQuotasRequest {
        entries: vec![QuotaAlteration {
            entity: vec![QuotaEntity {
                entity_type: "user".into(),
                entity_name: Some("ann".into()),
            }],
            changes: vec![QuotaChange {
                key: key.into(),
                value: 5_000.0,
                remove: false,
            }],
        }],
        validate_only: false,
    };
    let gate = super::super::interrupted::hold_next_append(&bench.cluster);

    let (write, read, ()) = tokio::join!(
        send(&mut one, set("producer_byte_rate")),
        send(&mut other, set("consumer_byte_rate")),
        async {
            bench.clock().sleep(SECOND / 10).await;
            gate.open();
        }
    );

    assert_eq!([write, read].map(|it| it.entries[0].error_code), [0, 0]);
    let policy = bench.front.services.logins.policy().await.unwrap();
    let rates = policy.rates_of("ann");
    assert_eq!((rates.write, rates.read), (Some(5_000), Some(5_000)));
}
