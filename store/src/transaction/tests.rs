//! Transactions on a cluster in memory. Each `Store` is a process of its own.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use milonga_client::{EntryKind, Log, Options};
use milonga_objects::{View, kind_of_record};
use milonga_wire::{Position, Role, Span};
use miniature::Cluster;
use serde_json::{Value, json};

use super::{Transactor, TransactorLifetime, json, steps};
use crate::keys::keyspace::{Keyspace, KeyspaceUpdate};
use crate::keys::limits::RequestLimits;
use crate::keys::messages::{Operation, TxnRequest};
use crate::settings::{SettingSource, SettingUpdate, StoreSetting};
use crate::topics::catalog::{Catalog, CatalogUpdate};
use crate::{
    DEFAULT_KEYSPACE, EtcdError, GroupPartition, Store, StoreError, StoreOutcome, StoreTransaction,
    TopicRecord,
};

/// A cluster with the topic `t`, which has one partition.
struct Shop {
    cluster: Cluster,
    store: Store,
    catalog: View<Catalog>,
    keyspace: View<Keyspace>,
}

fn connect(cluster: &Cluster) -> Store {
    let (host, caller) = cluster.connect(Role::Trusted);
    Store::new(&Log::new(
        host,
        caller,
        vec![cluster.address()],
        Options::default(),
    ))
}

impl Shop {
    async fn new() -> Self {
        let cluster = Cluster::new(1, 2, 8, 1);
        let admin = connect(&cluster);
        let shop = Self {
            store: connect(&cluster),
            catalog: admin.objects().open("kafka").await.unwrap(),
            keyspace: admin.objects().open("etcd").await.unwrap(),
            cluster,
        };
        shop.create("t", 1, &[]).await;
        shop
    }

    fn log(&self) -> &Log {
        self.catalog.log()
    }

    async fn create(&self, name: &str, partitions: i32, settings: &[(&str, &str)]) {
        let settings = settings
            .iter()
            .map(|&(name, value)| (name.into(), value.into()))
            .collect();
        let create = CatalogUpdate::CreateTopic {
            name: name.into(),
            partitions,
            settings,
        };
        self.catalog.update(&create).await.unwrap().1.unwrap();
    }

    async fn run(&self, transaction: StoreTransaction) -> StoreOutcome {
        self.store.transact(&transaction).await.unwrap()
    }

    async fn run_json(&self, text: Value) -> Result<Value, StoreError> {
        let transaction = json::decode(text.to_string().as_bytes(), "", None)?;
        Ok(json::encode(&self.store.transact(&transaction).await?))
    }

    /// Runs puts as a client of etcd sends them.
    async fn put_all(&self, puts: &[(&str, &str)]) -> Result<StoreOutcome, StoreError> {
        let put = |&(key, value): &(&str, &str)| {
            Operation::write(key.to_owned().into(), Some(value.to_owned().into())).into()
        };
        let request = TxnRequest {
            success: puts.iter().map(put).collect(),
            ..TxnRequest::default()
        };
        self.store
            .transact(&steps::decode(request, RequestLimits::default())?)
            .await
    }

    /// The records of a partition, as a new process reads them.
    async fn records(&self, topic: &str, partition: i32) -> Vec<TopicRecord> {
        let all = connect(&self.cluster)
            .read(topic, partition, 0)
            .await
            .unwrap();
        all.into_iter().map(|(_, record)| record).collect()
    }

    async fn revision(&self) -> i64 {
        self.keyspace.read(Keyspace::revision).await.unwrap()
    }

    async fn count_records(&self, kind: &str) -> usize {
        let span = Span::new(Position::FIRST, self.log().end().await.unwrap().counter);
        let entries = self.log().read_range(span).await.unwrap();
        entries
            .iter()
            .filter(|it| {
                it.payload()
                    .is_some_and(|it| kind_of_record(it) == Ok(kind))
            })
            .count()
    }

    /// Appends a transaction again, as a writer would that dies before it publishes the outcomes.
    async fn leave_undecided(&self, original: &StoreOutcome, count: usize) {
        let entry = self.log().read(original.position.unwrap()).await.unwrap();
        let EntryKind::Data {
            streams, payload, ..
        } = entry.kind
        else {
            panic!("{entry:?}");
        };
        let streams: Vec<_> = streams.iter().map(|it| it.stream).collect();
        self.log()
            .append_batch(&vec![payload; count], &streams)
            .await
            .unwrap();
    }

    /// The number of records that `reader` finds in `t`, and the virtual time that this takes.
    async fn timed_read(&self, reader: &Store) -> (usize, Duration) {
        let clock = &self.log().host().clock;
        let began = clock.now();
        (
            reader.read("t", 0, 0).await.unwrap().len(),
            clock.now().since(began),
        )
    }
}

/// Puts `key`, and sends a record with that key to `t`.
fn sale(key: &str) -> StoreTransaction {
    StoreTransaction::new()
        .put(key.to_owned(), "v")
        .send("t", TopicRecord::new(key.to_owned(), "sold"))
}

/// TXN-1, TXN-4. The second process plans on a copy that lacks the first one's commit.
#[tokio::test(start_paused = true)]
async fn of_two_rivals_one_writes_its_key_record_and_offset_and_the_other_nothing() {
    let progress = GroupPartition::new("g", "t", 0);
    for guarded in [
        sale("a").if_revision("a", 0),
        sale("a").if_offset(&progress, None),
    ] {
        let shop = Shop::new().await;
        let rival = connect(&shop.cluster);
        rival.transact(&sale("first")).await.unwrap();

        let won = shop.run(guarded.clone().commit_offset(&progress, 1)).await;
        let other = guarded
            .commit_offset(&progress, 2)
            .otherwise(StoreTransaction::new().get("a"));
        let lost = rival.transact(&other).await.unwrap();

        assert_eq!(
            (won.succeeded, won.revision, won.records[0].offset),
            (true, 3, Some(1))
        );
        assert_eq!(
            (lost.succeeded, lost.keys().unwrap()[0].mod_revision),
            (false, 3)
        );
        assert_eq!(
            shop.count_records("transaction").await,
            3,
            "the rival has appended its plan"
        );
        assert_eq!(
            (shop.revision().await, shop.records("t", 0).await.len()),
            (3, 2)
        );
        assert_eq!(rival.committed_offset(&progress).await.unwrap(), Some(1));
    }
}

/// TXN-2.
#[tokio::test(start_paused = true)]
async fn writes_that_leave_the_conditions_true_cause_no_second_attempt() {
    let shop = Shop::new().await;
    shop.run(sale("hot")).await;
    let stores = [(); 3].map(|()| connect(&shop.cluster));

    let sales = (0..30)
        .zip(stores.iter().cycle())
        .map(|(number, store)| async move {
            let progress = GroupPartition::new(format!("g{number}"), "t", 0);
            let own = sale("hot")
                .if_exists("hot")
                .if_offset(&progress, None)
                .commit_offset(&progress, 1);
            store.transact(&own).await.unwrap()
        });

    for done in join_all(sales).await {
        assert_eq!(
            done.records[0].offset,
            Some(done.revision.cast_unsigned() - 2)
        );
    }
    assert_eq!(shop.count_records("transaction").await, 31);
}

/// TXN-2. The plan is made on a copy that has the offset 5.
#[tokio::test(start_paused = true)]
async fn a_moving_offset_causes_a_second_attempt_only_if_it_may_change_the_branch() {
    let progress = GroupPartition::new("g", "t", 0);
    for (compared, moved_to, attempts) in [(3, 4, 1), (3, 3, 2), (7, 6, 1), (7, 7, 2), (5, 6, 2)] {
        let shop = Shop::new().await;
        let consumer = connect(&shop.cluster);
        shop.run(sale("a").commit_offset(&progress, 5)).await;
        consumer
            .transact(&sale("b").commit_offset(&progress, moved_to))
            .await
            .unwrap();

        let guarded = sale("c").if_offset(&progress, Some(compared));
        let done = shop.run(guarded.otherwise(sale("d"))).await;

        assert_eq!(done.succeeded, compared == moved_to);
        assert_eq!(shop.count_records("transaction").await, 2 + attempts);
    }
}

/// A consumer's limit counts only the events. The keys beside a page of them can take gigabytes.
#[tokio::test(start_paused = true)]
async fn small_events_of_large_transactions_are_read_in_portions() {
    let shop = Shop::new().await;
    for _ in 0..24 {
        shop.run(sale("a").put("large", vec![0; 500_000])).await;
    }
    let reader = connect(&shop.cluster);

    let first = reader.read("t", 0, 0).await.unwrap();
    let rest = reader
        .read("t", 0, first.last().unwrap().0 + 1)
        .await
        .unwrap();

    assert!(!rest.is_empty());
    assert!(
        first
            .iter()
            .chain(&rest)
            .map(|(offset, _)| *offset)
            .eq(0..24)
    );
}

/// A reader that missed an outcome would decide that transaction, and publish it again.
#[tokio::test(start_paused = true)]
async fn a_server_publishes_its_commits_in_few_records_which_serve_all_readers() {
    let shop = Shop::new().await;
    shop.create("wide", 4, &[]).await;
    let store = connect(&shop.cluster);
    let server = Transactor::new(
        store.objects(),
        DEFAULT_KEYSPACE,
        TransactorLifetime::Server,
    );

    for number in 0..20 {
        let record = TopicRecord::new(number.to_string(), "v");
        let sale = StoreTransaction::new().put("k", "v").send("wide", record);
        server.commit(&sale, &|_, _| true).await.unwrap();
    }

    // The clock is paused, so this only lets the last record be written.
    shop.log()
        .host()
        .clock
        .sleep(Duration::from_millis(200))
        .await;
    let published = shop.count_records("decision").await;
    assert!(published < 10, "{published}");

    let mut count = 0;
    for partition in 0..4 {
        count += shop.records("wide", partition).await.len();
    }
    shop.keyspace.snapshot().await.unwrap();
    assert_eq!(
        (count, shop.count_records("decision").await),
        (20, published)
    );
}

/// At a few dozen transactions a second, their outcomes would add half as many syncs again.
#[tokio::test(start_paused = true)]
async fn the_outcomes_of_a_steady_server_reach_the_units_with_its_transactions() {
    let shop = Shop::new().await;
    let server = Transactor::new(
        shop.store.objects(),
        DEFAULT_KEYSPACE,
        TransactorLifetime::Server,
    );
    let sell_ten = async || {
        for _ in 0..10 {
            server.commit(&sale("a"), &|_, _| true).await.unwrap();
            shop.log()
                .host()
                .clock
                .sleep(Duration::from_millis(30))
                .await;
        }
    };
    sell_ten().await;
    shop.cluster.forget();
    let (note, times) = std::sync::mpsc::channel();
    let clock = shop.log().host().clock.clone();
    shop.cluster.rule(move |server, request| {
        if server == "u-00" && request.verb() == "write" {
            let _ = note.send(clock.now());
        }
        None
    });

    sell_ten().await;

    assert!(shop.cluster.seen("q", "take tokens") > 12);
    assert_eq!(times.try_iter().collect::<BTreeSet<_>>().len(), 10);
}

/// TXN-1: the keyspace would refuse the put only when it applies it.
#[tokio::test(start_paused = true)]
async fn a_lease_that_has_just_ended_takes_the_record_along() {
    let shop = Shop::new().await;
    shop.keyspace
        .update(&KeyspaceUpdate::Grant { lease: 7, ttl: 9 })
        .await
        .unwrap();
    let leased = json!({"then": [{"put": {"key": "a", "value": "", "lease": 7}}, {"send": {"topic": "t", "value": ""}}]});
    shop.run_json(leased.clone()).await.unwrap();

    shop.keyspace
        .update(&KeyspaceUpdate::Revoke { lease: 7 })
        .await
        .unwrap();
    let refused = shop.run_json(leased).await;

    assert!(
        matches!(refused, Err(StoreError::Keys(EtcdError::LeaseNotFound))),
        "{refused:?}"
    );
    assert_eq!(shop.records("t", 0).await.len(), 1);
}

/// TXN-1.
#[tokio::test(start_paused = true)]
async fn a_record_reaches_the_topic_that_has_just_replaced_another() {
    let shop = Shop::new().await;
    shop.run(sale("a")).await;
    let created = shop.catalog.read_stale(|it| it.topics["t"].created);
    let delete = CatalogUpdate::DeleteTopic {
        name: "t".into(),
        created,
    };
    shop.catalog.update(&delete).await.unwrap().1.unwrap();
    shop.create("t", 1, &[]).await;

    shop.run(sale("b")).await;

    assert_eq!(shop.records("t", 0).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_idempotency_key_repeats_the_first_answer_also_after_a_snapshot() {
    let shop = Shop::new().await;
    let early = sale("b").if_exists("a").idempotency_key("early");
    let once = sale("a")
        .send("t", TopicRecord::default())
        .idempotency_key("once");
    let rival = connect(&shop.cluster);
    rival.transact(&sale("first")).await.unwrap();
    shop.run(early.clone()).await;
    let first = shop.run(once.clone()).await;
    shop.keyspace.snapshot().await.unwrap();

    for store in [rival, connect(&shop.cluster)] {
        let again = store.transact(&once).await.unwrap();
        assert_eq!(
            (again.is_repeated, again.revision, &again.records),
            (true, 3, &first.records)
        );
        assert!(!store.transact(&early).await.unwrap().succeeded);

        let other = store.transact(&sale("c").idempotency_key("once")).await;
        assert!(matches!(other, Err(StoreError::ReusedKey)), "{other:?}");
    }
    assert_eq!(first.records[1].offset, Some(2));
    assert_eq!(shop.records("t", 0).await.len(), 3);
}

/// Otherwise a user without any grant could displace the idempotency keys of all others.
#[tokio::test(start_paused = true)]
async fn a_transaction_that_can_write_nothing_leaves_no_receipt() {
    let shop = Shop::new().await;

    let done = shop
        .run(StoreTransaction::new().get("a").idempotency_key("k"))
        .await;

    assert_eq!(done.position, None);
}

/// TXN-3, X4.
#[tokio::test(start_paused = true)]
async fn a_dead_writer_costs_one_timeout_and_none_while_transactions_are_frequent() {
    let shop = Shop::new().await;
    let original = shop.run(sale("a")).await;
    let reader = connect(&shop.cluster);
    shop.timed_read(&reader).await;
    let clock = &shop.log().host().clock;

    let mut waits = vec![];
    for (idle_seconds, expected) in [(0, 101), (5, 201), (70, 301)] {
        for _ in 0..idle_seconds {
            clock.sleep(Duration::from_secs(1)).await;
            shop.timed_read(&reader).await;
        }
        shop.leave_undecided(&original, 100).await;

        let (count, took) = shop.timed_read(&reader).await;
        assert!(
            count == expected && took < Duration::from_secs(2),
            "{count} after {took:?}"
        );
        waits.push(took >= Duration::from_millis(100));
    }
    assert_eq!(waits, [true, false, true]);
}

/// ETCD-16. A backup or a mirror usually ends before the outcomes of its last transactions.
#[tokio::test(start_paused = true)]
async fn revisions_jump_after_a_restore_that_lacks_an_outcome() {
    let shop = Shop::new().await;
    shop.leave_undecided(&shop.run(sale("a")).await, 1).await;

    let objects = milonga_objects::Objects::new(shop.log());
    let jumped = crate::restored_keys::skip_lost_revisions(&objects, "etcd", None).await;

    assert!(jumped.unwrap() > Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_transaction_may_exceed_the_streams_and_the_bytes_of_one_record() {
    let shop = Shop::new().await;
    shop.create("wide", 100, &[]).await;
    let record = || TopicRecord::new("k", vec![7; 12_000]);
    let wide = (0..100).fold(sale("a").if_revision("a", 0), |to, number| {
        to.send_to("wide", number, record())
    });
    let large = sale("b").put("c", vec![0; 1_200_000]);

    let done = [shop.run(wide).await, shop.run(large).await];

    assert!(done[0].records.iter().all(|it| it.offset == Some(0)));
    assert_eq!(done.map(|it| it.revision), [2, 3]);
    assert_eq!(shop.records("wide", 99).await[0].value, record().value);
    assert_eq!(shop.records("t", 0).await.len(), 2);
}

/// TXN-4.
#[tokio::test(start_paused = true)]
async fn steps_send_records_in_order_with_their_options_and_store_no_key() {
    let shop = Shop::new().await;
    shop.create("two", 2, &[]).await;
    let keyed = "milonga:send/two?partition=1&time=5/a/b?c";
    let null = "milonga:send/two?null&time=5&header.h=%2F%FF+&partition=1";

    shop.put_all(&[(keyed, "1"), (keyed, "2"), (null, "")])
        .await
        .unwrap();

    let tombstone = TopicRecord {
        headers: vec![("h".into(), b"/\xff+"[..].into())],
        ..TopicRecord::default()
    };
    let expected = [
        TopicRecord::new("a/b?c", "1"),
        TopicRecord::new("a/b?c", "2"),
        tombstone,
    ];
    assert_eq!(
        shop.records("two", 1).await,
        expected.map(|it| TopicRecord { time_ms: 5, ..it })
    );
    assert_eq!(shop.revision().await, 1);
}

#[tokio::test(start_paused = true)]
async fn one_wrong_step_refuses_all_and_is_named() {
    let shop = Shop::new().await;
    shop.create(
        "strict",
        1,
        &[("cleanup.policy", "compact"), ("max.message.bytes", "80")],
    )
    .await;
    shop.create("feed", 1, &[("milonga.changes", "etcd:/")])
        .await;

    for (key, value, expected) in [
        ("milonga:sned/t", "", "`milonga:sned/t` is malformed"),
        ("milonga:send/", "", "`milonga:send/` is malformed"),
        ("milonga:send/t?nul", "", "the options are"),
        ("milonga:send/t?null", "v", "must be empty"),
        ("milonga:send/t?time=-1", "", "is negative"),
        ("milonga:send/t?partition=1", "", "no partition 1"),
        ("milonga:send/none/k", "", "no topic `none`"),
        ("milonga:send/feed/k", "", "is a change feed"),
        ("milonga:send/strict", "", "needs a key"),
        (
            "milonga:send/strict/k",
            "more than a few bytes",
            "max.message.bytes",
        ),
        ("milonga:offset/t/g", "1", "is malformed"),
        ("milonga:offset/t/0/", "1", "needs a name"),
        ("milonga:offset/t/0/g", "one", "a decimal number"),
        ("milonga:offset/t/0/g", "-1", "not be negative"),
        ("a", "again", "duplicate key"),
    ] {
        let refused = shop
            .put_all(&[("a", "v"), ("milonga:send/t", "v"), (key, value)])
            .await;
        let text = refused.unwrap_err().to_string();
        assert!(text.contains(expected), "{key}: {text}");
    }
    for (asked, expected) in [
        (json!({"iff": []}), "unknown field `iff`"),
        (json!({"if": [{"key": "a"}]}), "needs one of"),
        (
            json!({"then": [{"send": {"topic": "t"}}]}),
            "missing field `value`",
        ),
        (
            json!({"then": [{"put": {"key": "milonga:x", "value": ""}}]}),
            "reserved",
        ),
        (
            json!({"else": [{"send": {"topic": "none", "value": null}}]}),
            "no topic `none`",
        ),
    ] {
        let text = shop.run_json(asked).await.unwrap_err().to_string();
        assert!(text.contains(expected), "{text}");
    }
    assert_eq!(shop.count_records("transaction").await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_quota_refuses_puts_and_neither_records_nor_deletions() {
    let shop = Shop::new().await;
    shop.keyspace
        .update(&KeyspaceUpdate::Configure(SettingUpdate {
            setting: StoreSetting::QuotaBytes,
            value: 10,
            source: SettingSource::Admin,
        }))
        .await
        .unwrap();
    shop.run(sale("a")).await;

    let refused = shop.store.transact(&sale("b")).await;
    shop.run(
        StoreTransaction::new()
            .delete("a")
            .send("t", TopicRecord::default()),
    )
    .await;

    assert!(
        matches!(refused, Err(StoreError::Keys(EtcdError::NoSpace))),
        "{refused:?}"
    );
    assert_eq!(shop.records("t", 0).await.len(), 2);
}

/// The key of an offset means in JSON and in Rust what it means to a client of etcd.
#[tokio::test(start_paused = true)]
async fn an_offset_is_read_and_compared_by_its_key() {
    let shop = Shop::new().await;
    let key = "milonga:offset/t/0/g";
    let fenced = json!({"if": [{"key": key, "absent": true}], "else": [{"get": {"key": key}}]});
    assert_eq!(
        shop.run_json(fenced.clone()).await.unwrap()["succeeded"],
        true
    );

    shop.put_all(&[(key, "17")]).await.unwrap();

    let outcome = shop.run_json(fenced).await.unwrap();
    assert_eq!(outcome["succeeded"], false);
    assert_eq!(outcome["keys"][0]["value"], "17");
    assert!(
        shop.run(StoreTransaction::new().if_value(key, "17"))
            .await
            .succeeded
    );
    for (asked, expected) in [
        (
            json!({"if": [{"key": "milonga:offset/t/g", "absent": true}]}),
            "is malformed",
        ),
        (
            json!({"then": [{"get": {"key": "milonga:offset/t/g"}}]}),
            "is malformed",
        ),
        (
            json!({"then": [{"delete": {"key": key}}]}),
            "only a Kafka client",
        ),
    ] {
        let text = shop.run_json(asked).await.unwrap_err().to_string();
        assert!(text.contains(expected), "{text}");
    }
    let keys = crate::KeyClient::open(shop.store.objects(), DEFAULT_KEYSPACE).await;
    assert!(keys.unwrap().get(key).await.is_err());
}
