//! LIMIT-1, LIMIT-2: `stranger` takes all that it may of one thing, and `writer` goes on.

use milonga_objects::limits::{Limit, LimitValue};
use milonga_store::keys::keyspace::{Keyspace, KeyspaceUpdate};
use milonga_store::settings::{SettingSource, SettingUpdate, StoreSetting};

use super::*;

fn put(key: &str, bytes: usize) -> Value {
    json!({"key": base64(key), "value": base64(&"v".repeat(bytes))})
}

impl GuardedCluster {
    /// Gives all users the same amount.
    async fn limit(&self, limit: Limit, amount: u64) {
        let values = [(limit, Some(LimitValue::Amount(amount)))];
        change(&self.front, PolicyChange::SetLimits(None, values.into())).await;
    }

    /// The number of requests of `stranger` that succeed before `limit` refuses one.
    async fn count_until(&self, limit: Limit, path: &str, body: Value) -> usize {
        for count in 0..100 {
            let answer = self.post("stranger", path, body.clone()).await;
            if !error_of(&answer).is_empty() {
                assert!(
                    error_of(&answer).contains(&format!("`{limit}`")),
                    "{answer}"
                );
                assert_eq!(answer["code"], 8);
                return count;
            }
        }
        panic!("{limit} has refused nothing");
    }
}

/// Regression: one user could use up the quota of the keyspace.
#[tokio::test(start_paused = true)]
async fn without_any_setting_a_user_leaves_a_quarter_of_the_quota() {
    let it = GuardedCluster::new().await;
    let view = it.front.replica.view();
    let quota = KeyspaceUpdate::Configure(SettingUpdate {
        setting: StoreSetting::QuotaBytes,
        value: 110_000,
        source: SettingSource::Admin,
    });
    view.update(&quota).await.unwrap();

    let count = it
        .count_until(Limit::KeyBytes, "kv/put", put("z", 10_000))
        .await;

    assert_eq!(count, 8);
    it.succeed("writer", "kv/put", put("a", 10_000)).await;
    it.succeed("stranger", "kv/deleterange", json!({"key": base64("z")}))
        .await;
    let revision = view.read_stale(Keyspace::revision);
    view.update(&KeyspaceUpdate::Compact { revision })
        .await
        .unwrap();
    it.succeed("stranger", "kv/put", put("z", 10_000)).await;
}

#[tokio::test(start_paused = true)]
async fn leases_count_for_their_user_until_they_end() {
    let it = GuardedCluster::new().await;
    it.limit(Limit::Leases, 3).await;
    let lease = || json!({"TTL": 1_000});
    let first = it.succeed("stranger", "lease/grant", lease()).await;

    assert_eq!(
        it.count_until(Limit::Leases, "lease/grant", lease()).await,
        2
    );

    it.succeed("writer", "lease/grant", lease()).await;
    it.succeed("stranger", "lease/revoke", json!({"ID": first["ID"]}))
        .await;
    it.succeed("stranger", "lease/grant", lease()).await;
}

/// A transaction whose condition fails stores no key, but its record takes space all the same.
#[tokio::test(start_paused = true)]
async fn updates_without_effect_are_limited_too() {
    let it = GuardedCluster::new().await;
    it.limit(Limit::UpdateBytes, 35_000).await;
    let never = json!({"key": base64("z"), "target": "VERSION", "version": 9});
    let txn = json!({"compare": [never], "success": [{"request_put": put("z", 10_000)}]});

    assert_eq!(it.count_until(Limit::UpdateBytes, "kv/txn", txn).await, 3);

    it.succeed("writer", "kv/put", put("a", 10_000)).await;
}

#[tokio::test(start_paused = true)]
async fn records_of_transactions_count_as_stored_bytes() {
    let it = GuardedCluster::with_topic().await;
    it.limit(Limit::StoredBytes, 35_000).await;
    let send = put("milonga:send/t", 10_000);

    assert_eq!(
        it.count_until(Limit::StoredBytes, "kv/put", send.clone())
            .await,
        3
    );

    it.succeed("root", "kv/put", send).await;
    it.succeed("stranger", "kv/put", put("z", 10_000)).await;
}

/// BODY-1.
#[tokio::test(start_paused = true)]
async fn large_requests_of_one_user_leave_memory_to_another() {
    let it = GuardedCluster::new().await;
    it.limit(Limit::RequestMemory, 50_000).await;
    let start = futures_util::stream::iter([Ok::<_, std::io::Error>(vec![b' '; 40_000])]);
    let stalled = Body::from_stream(start.chain(futures_util::stream::pending()));
    let mut stalled = Box::pin(it.send(it.request("stranger", "/v3/kv/put"), stalled));
    let clock = &it.front.replica.host().clock;
    assert!(
        clock
            .within(Duration::from_secs(1), &mut stalled)
            .await
            .is_err()
    );

    let count = it
        .count_until(Limit::RequestMemory, "kv/put", put("z", 20_000))
        .await;

    assert_eq!(count, 0);
    it.succeed("stranger", "kv/put", put("z", 10)).await;
    it.succeed("writer", "kv/put", put("a", 20_000)).await;
}

/// Regression: such puts have a few bytes each, and took the whole quota between two measurements.
#[tokio::test(start_paused = true)]
async fn a_put_that_keeps_its_value_counts_with_that_value() {
    let it = GuardedCluster::new().await;
    it.limit(Limit::KeyBytes, 35_000).await;
    it.succeed("stranger", "kv/put", put("z", 10_000)).await;
    let again = json!({"key": base64("z"), "ignore_value": true});

    assert_eq!(it.count_until(Limit::KeyBytes, "kv/put", again).await, 2);
}
