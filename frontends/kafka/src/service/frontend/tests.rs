//! Front ends on a cluster in memory: what one does, the others know.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use milonga_client::control::ChangeRequest;
use milonga_client::control::transfer::{MirrorCopier, promote};
use milonga_client::{Log, Options};
use milonga_frontend_server::login::{CertifiedName, LoginOptions};
use milonga_frontend_server::roles::RefusedClient;
use milonga_host::sync::Mutex;
use milonga_objects::map::KEY_BYTES_MAX;
use milonga_objects::{Cursors, Map, Object, Objects};
use milonga_store::feeds::maps::open_map;
use milonga_store::namespace::Namespace;
use milonga_store::settings::StoreSetting;
use milonga_store::topics::catalog::{BrokerAddress, BrokerListener, CatalogUpdate};
use milonga_store::topics::catalog::{CommittedOffset, SavedMember, name_of, object_of};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::group_state::GroupState;
use milonga_store::topics::namespace_admin;
use milonga_store::topics::outbox::Topic;
use milonga_store::topics::partitions::page::{AbortedTransaction, BatchEntry, IndexPage};
use milonga_store::topics::partitions::partition::Partition;
use milonga_store::topics::partitions::producers::SendOrder;
use milonga_store::topics::records::batch::testing::{batch, transactional, values};
use milonga_store::topics::records::batch::{BatchHeader, TopicRecord, of_records};
use milonga_store::topics::records::codec::Malformed;
use milonga_store::topics::records::codec::{Reader, Writer};
use milonga_wire::{Caller, Position, Role, Span};
use miniature::{Cluster, Fault};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use self::client::{ask, call, exchange};
use super::*;
use crate::protocol::messages::groups::DeleteGroupsRequest;
use crate::protocol::request::{ApiKey, RequestFrame};
use crate::service::access::Access;
use crate::service::cleaner::Cleaner;
use crate::service::groups::Groups;
use crate::service::groups::MemberName;
use crate::service::log_follower::QUIET_PAUSE;
use crate::service::log_follower::{LogFollower, OFFLINE_AFTER};
use crate::service::membership::Membership;
use crate::service::options::SaslOptions;
use crate::service::partitions::Partitions;
use crate::service::requests::{self, context::RequestContext};
use crate::service::topics::Topics;
use crate::service::transactions::Transactions;

mod admin;
mod client;
mod consumer_groups;
mod differences;
mod expiry;
mod group_requests;
mod group_settings;
mod histories;
mod inspection;
mod interrupted;
mod listeners;
mod logins;
mod malformed;
mod metadata;
mod migration;
mod offsets;
mod pending_offsets;
mod producers;
mod records;
mod resources;
mod settings;
mod share_groups;
mod tiering;
mod transaction_limits;
mod transactions;
mod wide;
mod writable_feeds;

const PLAIN: (i64, i16, i32) = (-1, -1, -1);
const SECOND: Duration = Duration::from_secs(1);

const ANYONE: &Access = &Access::Unrestricted;

/// Gives tests a short way to each service.
macro_rules! services {
    ($($name:ident: $type:ty),*) => {
        impl Frontend {
            $(fn $name(&self) -> &$type { &self.services.$name })*
        }
    };
}
services! {
    namespace: Namespace, follower: LogFollower, membership: Membership, partitions: Partitions,
    topics: Topics, groups: Groups, transactions: Transactions, cleaner: Cleaner
}

impl Frontend {
    fn log(&self) -> &Log {
        self.namespace().log()
    }

    fn certified(&self, caller: Caller) -> Self {
        self.called_by(Arc::new(Peer {
            certificate: Some(CertifiedName::Member(caller.into())),
            ..Peer::LOCAL
        }))
    }
}

/// Partitions by topic, each with its number. These tests write requests and read responses field
/// by field, and so do not depend on the declarations of the messages.
type RawTopics<T> = Vec<(String, Vec<(i32, T)>)>;

trait WriteRawTopics {
    fn topics<T>(&mut self, topics: &RawTopics<T>, value: impl Fn(&mut Self, &T));
}

impl WriteRawTopics for Writer {
    fn topics<T>(&mut self, topics: &RawTopics<T>, value: impl Fn(&mut Self, &T)) {
        self.array(topics, |to, (topic, partitions)| {
            to.string(topic);
            to.array(partitions, |to, (number, entry)| {
                to.i32(*number);
                value(to, entry);
                to.end();
            });
            to.end();
        });
    }
}

trait ReadRawTopics {
    fn topics<T>(
        &mut self,
        value: impl Fn(&mut Self) -> Result<T, Malformed>,
    ) -> Result<RawTopics<T>, Malformed>;
}

impl ReadRawTopics for Reader {
    fn topics<T>(
        &mut self,
        value: impl Fn(&mut Self) -> Result<T, Malformed>,
    ) -> Result<RawTopics<T>, Malformed> {
        let partition = |from: &mut Self| {
            let entry = (from.i32()?, value(from)?);
            from.end().map(|()| entry)
        };
        self.array(|from| {
            let topic = (from.string()?, from.array(partition)?);
            from.end().map(|()| topic)
        })
    }
}

/// A runtime with virtual time, for tests that need several or measure their memory.
fn paused_runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap()
}

fn connect(cluster: &Cluster) -> Log {
    connect_as(cluster, Role::Trusted)
}

fn connect_as(cluster: &Cluster, role: Role) -> Log {
    let (host, caller) = cluster.connect(role);
    Log::new(host, caller, vec![cluster.address()], Options::default())
}

fn options(port: u16, client_bytes_per_second: Option<u64>) -> FrontendOptions {
    FrontendOptions {
        name: "kafka".to_owned(),
        listener: BrokerListener::open(BrokerAddress {
            host: "here".to_owned(),
            port,
        }),
        named_listeners: vec![],
        settings: [].into(),
        cache_bytes: 1 << 20,
        response_bytes: 256 << 20,
        client_bytes_per_second,
        logins: LoginOptions::default(),
        sasl: SaslOptions::default(),
    }
}

async fn front_end(cluster: &Cluster, port: u16) -> Frontend {
    let opened = Frontend::open(&connect(cluster), options(port, None)).await;
    opened.unwrap()
}

async fn write(front: &Frontend, topic: &str, batch: Bytes) -> Result<u64, KafkaError> {
    let partition = front.partitions().open(topic, 0).await?;
    let written = front
        .partitions()
        .append(&partition, batch, SendOrder::Unknown, SECOND * 30)?;
    written.await.unwrap()
}

async fn bounds(front: &Frontend, topic: &str) -> (u64, u64) {
    let partition = front.partitions().open(topic, 0).await.unwrap();
    partition.view.read(Partition::bounds).await.unwrap()
}

/// All batches of a partition, and the aborted transactions among them.
async fn read_all(
    front: &Frontend,
    topic: &str,
    number: i32,
) -> (Vec<(BatchEntry, Bytes)>, Vec<AbortedTransaction>) {
    let partition = front.partitions().open(topic, number).await.unwrap();
    let (mut from, end) = partition.view.read(Partition::bounds).await.unwrap();
    let mut all = IndexPage::default();
    let mut stored = vec![];
    while from < end {
        let page = partition.look_up(|it, loaded| it.batches_from(from, end, usize::MAX, loaded));
        let page = page.await.unwrap().unwrap();
        all.extend(&page);
        stored.extend(partition.stored_batches(page.batches).await.unwrap());
        from = stored.last().unwrap().0.end();
    }
    (stored, all.aborted)
}

async fn create(front: &Frontend, topic: &str) {
    let created = front.topics().create(topic, None, BTreeMap::new()).await;
    created.unwrap();
}

fn offset_only(offset: i64) -> CommittedOffset {
    CommittedOffset {
        offset,
        leader_epoch: -1,
        metadata: String::new(),
    }
}

fn member(id: &str, generation: i32) -> MemberName {
    MemberName {
        group: "g".to_owned(),
        member: id.to_owned(),
        generation,
        instance: None,
    }
}

/// Joins the group `g` alone. Returns the member's id and generation.
async fn join(front: &Frontend) -> (String, i32) {
    join_with(front, Bytes::new()).await
}

fn joining(id: &str) -> SavedMember {
    SavedMember {
        id: id.to_owned(),
        instance: None,
        client: "c".to_owned(),
        host: String::new(),
        session_ms: 20_000,
        rebalance_ms: 20_000,
        protocols: vec![("range".to_owned(), Bytes::new())],
        assignment: Bytes::new(),
    }
}

async fn join_with(front: &Frontend, subscription: Bytes) -> (String, i32) {
    let mut member_without_id = joining("");
    member_without_id.protocols[0].1 = subscription;
    let (id, joined) = front
        .groups()
        .join("g", member_without_id, "consumer".to_owned(), false)
        .await;
    let generation = joined.unwrap().generation;
    let assignments = vec![(id.clone(), Bytes::from_static(b"all"))];
    let assigned = front
        .groups()
        .sync(member(&id, generation), assignments)
        .await;
    assert_eq!(assigned.unwrap(), "all");
    (id, generation)
}

/// KAFKA-2: a batch has the same offset everywhere, and one that was deleted meanwhile is not
/// acknowledged.
#[tokio::test(start_paused = true)]
async fn front_ends_agree_on_offsets_and_topics() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let one = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    create(&one, "t").await;
    let sent = |front| write(front, "t", batch(PLAIN, 0, &["a", "b"]));
    assert_eq!((sent(&one).await, sent(&other).await), (Ok(0), Ok(2)));
    assert_eq!(bounds(&one, "t").await, (0, 4));

    one.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    create(&one, "t").await;
    assert_eq!(sent(&other).await, Err(KafkaError::UnknownTopic));
    assert_eq!(sent(&other).await, Ok(0));
}

/// Regression: producers were told that the partition had another leader.
#[tokio::test(start_paused = true)]
async fn a_full_disk_is_a_storage_error_for_producers_that_know_it() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let sent = || write(&front, "t", batch(PLAIN, 0, &["a"]));
    assert_eq!(sent().await, Ok(0));

    cluster.full("u-00", true);
    let refused = sent().await;
    cluster.full("u-00", false);

    let codes = [false, true].map(|knows| KafkaError::produce_code_of(&refused, knows));
    assert_eq!(codes, [6, 56]);
    assert_eq!(KafkaError::group_code_of(&refused), 15);
    assert_eq!(sent().await, Ok(1));
}

/// Regression: it acknowledged batches that no other front end had.
#[tokio::test(start_paused = true)]
async fn a_removed_partition_begins_again_at_all_front_ends() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let one = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    create(&one, "t").await;
    let sent = || write(&one, "t", batch(PLAIN, 0, &["a"]));
    assert_eq!(sent().await, Ok(0));

    let created = one.namespace().topic("t", |topic| topic.created).unwrap();
    let name = object_of("kafka", "t", 0, created);
    other.objects().remove(&name).await.unwrap().unwrap();

    assert_eq!(sent().await, Err(KafkaError::NotWritten));
    assert_eq!(sent().await, Ok(0));
    assert_eq!(bounds(&other, "t").await, (0, 1));
}

/// Regression: it went on, and took the partitions of the next catalogue for those of deleted
/// topics.
#[tokio::test(start_paused = true)]
async fn a_front_end_with_a_removed_catalogue_changes_nothing() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let old = front_end(&cluster, 1).await;
    create(&old, "t").await;
    let sent = |front| write(front, "t", batch(PLAIN, 0, &["a"]));
    assert_eq!(sent(&old).await, Ok(0));
    let objects = Objects::new(&connect(&cluster));
    objects.remove("kafka").await.unwrap().unwrap();
    let new = front_end(&cluster, 2).await;
    create(&new, "t").await;
    assert_eq!(sent(&new).await, Ok(0));

    let _ = old.cleaner().clean_up_at(0).await;

    assert_eq!(bounds(&front_end(&cluster, 3).await, "t").await, (0, 1));
    assert_eq!(sent(&old).await, Err(KafkaError::NotWritten));
    let clock = &old.log().host().clock;
    assert!(clock.within(SECOND * 5, old.removed()).await.is_ok());
}

/// Regression: consumers waited at the first batch that could not be read.
#[tokio::test(start_paused = true)]
async fn a_partition_begins_above_what_a_forced_trim_deleted() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let sent = || write(&front, "t", batch(PLAIN, 0, &["a", "b"]));
    sent().await.unwrap();
    let between = front.objects().sync().await.unwrap().counter;
    sent().await.unwrap();

    connect_as(&cluster, Role::Control)
        .trim(between)
        .await
        .unwrap();
    front.cleaner().clean_up_at(0).await.unwrap();

    assert_eq!(bounds(&front, "t").await, (2, 4));
}

/// Regression: consumers stopped at the first lost batch that a snapshot listed, and then never got
/// past a lost last one.
#[tokio::test(start_paused = true)]
async fn consumers_skip_batches_that_were_declared_lost() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let producer = front
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    let added =
        front
            .transactions()
            .add_partitions(ANYONE, "p", producer, vec![("t".to_owned(), 0)]);
    added.await.unwrap();
    let aborted = transactional((producer.id, producer.epoch, 0), &["a"]);
    write(&front, "t", aborted).await.unwrap();
    front
        .transactions()
        .end(ANYONE, "p", producer, false)
        .await
        .unwrap();
    for values in [&["kept"][..], &["lost", "too"]] {
        write(&front, "t", batch(PLAIN, 0, values)).await.unwrap();
    }
    let view = front.partitions().open("t", 0).await.unwrap().view.clone();
    view.snapshot().await.unwrap();
    front.namespace().transactions.snapshot().await.unwrap();
    let positions: Vec<_> = read_all(&front, "t", 0)
        .await
        .0
        .iter()
        .map(|it| it.0.place.position)
        .collect();
    drop((view, front));
    for lost in [&positions[1], &positions[3]] {
        cluster.damage("u-00", lost.0);
        let request = ChangeRequest::DeclareLost(Span::one(*lost));
        let admin = connect_as(&cluster, Role::Admin);
        admin.control().apply(&request, "test").await.unwrap();
    }

    let front = front_end(&cluster, 1).await;
    front.cleaner().clean_up_at(0).await.unwrap();

    let headers = read_all(&front, "t", 0)
        .await
        .0
        .into_iter()
        .map(|(place, batch)| {
            let header = BatchHeader::parse(&batch).unwrap();
            (place.offset, header.records, header.is_control())
        });
    let expected = [(0, 1, false), (1, 1, true), (2, 1, false), (3, 2, true)];
    assert_eq!(headers.collect::<Vec<_>>(), expected);
}

/// Takes over within a moment, however long the history. The one that clients write to saves it.
#[tokio::test(start_paused = true)]
async fn a_new_front_end_replays_only_what_no_snapshot_has() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let one = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    let clock = one.log().host().clock.clone();
    clock.sleep(SECOND).await;
    let topics = ["t", "u", "v", "w"];
    for topic in topics {
        create(&one, topic).await;
        let leads = one.membership().leads(topic, 0);
        let leader = if leads { &one } else { &other };
        let partition = leader.partitions().open(topic, 0).await.unwrap();
        let batch = batch(PLAIN, clock.wall_ms().cast_signed(), &["a"]);
        let send = |_| {
            leader
                .partitions()
                .append(&partition, batch.clone(), SendOrder::Unknown, SECOND * 30)
        };
        for offset in (0..1_100).map(send).collect::<Vec<_>>() {
            offset.unwrap().await.unwrap().unwrap();
        }
    }
    clock.sleep(SECOND * 15).await;

    let next = front_end(&cluster, 3).await;
    for topic in topics {
        assert_eq!(bounds(&next, topic).await, (0, 1_100));
        let replayed = next
            .partitions()
            .open(topic, 0)
            .await
            .unwrap()
            .view
            .unsaved();
        assert!(replayed.updates < 1_000, "{topic}: {replayed:?}");
    }
}

/// KAFKA-4: a group outlives its coordinator.
#[tokio::test(start_paused = true)]
async fn members_stay_when_their_coordinator_ends() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let one = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    let clock = one.log().host().clock.clone();
    clock.sleep(QUIET_PAUSE + SECOND).await;
    let (first, second) = match one.groups().coordinator("g") + 1 {
        1 => (one, other),
        _ => (other, one),
    };
    let (id, generation) = join(&first).await;
    let refused = second.groups().heartbeat(member(&id, generation)).await;
    assert_eq!(refused, Err(KafkaError::NotCoordinator));

    drop(first);
    clock.sleep(SECOND * 15).await;
    second
        .groups()
        .heartbeat(member(&id, generation))
        .await
        .unwrap();
    second.groups().leave("g", &[(id, None)]).await.unwrap()[0].unwrap();
    assert_eq!(
        second.groups().describe("g").await.unwrap().1,
        GroupState::Empty
    );
}

/// Regression: 50 consumers of 200 topics never got their partitions.
#[tokio::test(start_paused = true)]
async fn a_group_too_large_to_be_saved_forms_and_rebalances_at_its_next_coordinator() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let first = front_end(&cluster, 1).await;
    let (id, generation) = join_with(&first, vec![1; 9 << 20].into()).await;
    first
        .groups()
        .heartbeat(member(&id, generation))
        .await
        .unwrap();

    first.hand_over().await;
    let second = front_end(&cluster, 2).await;

    let heartbeat = second.groups().heartbeat(member(&id, generation)).await;
    assert_eq!(heartbeat, Err(KafkaError::RebalanceInProgress));
}

/// Clients of a front end that knows nothing new must go to another one.
#[tokio::test(start_paused = true)]
async fn a_front_end_without_the_log_sends_its_clients_away() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let clock = front.log().host().clock.clone();
    let (id, generation) = join(&front).await;
    cluster.rule(|_, _| Some(Fault::Down));
    clock.sleep(SECOND * 12).await;
    let refused = front.groups().heartbeat(member(&id, generation)).await;
    assert_eq!(refused, Err(KafkaError::NotCoordinator));
    cluster.heal();
    clock.sleep(SECOND * 12).await;
    join(&front).await;
}

/// KAFKA-5, KAFKA-6.
#[tokio::test(start_paused = true)]
async fn a_transaction_counts_as_a_whole_and_a_new_producer_ends_it() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    for topic in ["t", "u"] {
        create(&front, topic).await;
    }
    let committed = async |topic: &str| {
        let partition = front.partitions().open(topic, 0).await.unwrap();
        partition
            .view
            .read(Partition::last_stable_offset)
            .await
            .unwrap()
    };
    let hour = front
        .transactions()
        .begin_producer(ANYONE, "p", 3_600_000, None)
        .await;
    assert_eq!(hour, Err(KafkaError::InvalidTransactionTimeout));
    let producer = front
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    let both = vec![("t".to_owned(), 0), ("u".to_owned(), 0)];
    let added = front
        .transactions()
        .add_partitions(ANYONE, "p", producer, both.clone())
        .await;
    added.unwrap();
    let sent = |sequence| transactional((producer.id, producer.epoch, sequence), &["a"]);
    write(&front, "t", sent(0)).await.unwrap();
    write(&front, "u", sent(0)).await.unwrap();
    assert_eq!((committed("t").await, committed("u").await), (0, 0));
    for _ in 0..2 {
        front
            .transactions()
            .end(ANYONE, "p", producer, true)
            .await
            .unwrap();
        assert_eq!((committed("t").await, committed("u").await), (2, 2));
    }

    front
        .transactions()
        .add_partitions(ANYONE, "p", producer, both)
        .await
        .unwrap();
    write(&front, "t", sent(1)).await.unwrap();
    front
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    assert_eq!(committed("t").await, 4);
    let late = write(&front, "t", sent(2)).await;
    assert_eq!(late, Err(KafkaError::InvalidProducerEpoch));
    let ended = front.transactions().end(ANYONE, "p", producer, true).await;
    assert_eq!(ended, Err(KafkaError::InvalidProducerEpoch));
}

/// Regression: it stayed open, and consumers of committed records saw no later one.
#[tokio::test(start_paused = true)]
async fn a_transaction_is_aborted_if_its_entry_is_lost() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let begin = async |front: &Frontend, id| {
        let producer = front
            .transactions()
            .begin_producer(ANYONE, id, 600_000, None)
            .await
            .unwrap();
        let added =
            front
                .transactions()
                .add_partitions(ANYONE, id, producer, vec![("t".to_owned(), 0)]);
        added.await.unwrap();
        let sent = transactional((producer.id, producer.epoch, 0), &["a"]);
        write(front, "t", sent).await.unwrap();
    };
    let old = front_end(&cluster, 1).await;
    create(&old, "t").await;
    begin(&old, "lost").await;
    let held = old.partitions().open("t", 0).await.unwrap();
    let objects = Objects::new(&connect(&cluster));
    objects.remove("kafka/transactions").await.unwrap();
    let new = front_end(&cluster, 1).await;
    begin(&new, "alive").await;

    new.cleaner().clean_up_at(0).await.unwrap();
    held.view.sync().await.unwrap();
    // It does not know the new entries.
    let _ = old.transactions().abort_orphans(&held.view).await;

    let stable = held.view.read(Partition::last_stable_offset).await;
    assert_eq!(stable.unwrap(), 1);
}

/// Answers to what a client has written come at once. Its next request waits.
#[tokio::test(start_paused = true)]
async fn a_client_above_its_quota_waits() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let log = connect(&cluster);
    let clock = log.host().clock.clone();
    let rate = (produce(0).len() as u64 - 4) / 3;
    let front = Frontend::open(&log, options(1, Some(rate))).await.unwrap();
    create(&front, "t").await;
    let (mut client, server) = duplex(1 << 20);
    tokio::spawn(async move { front.serve(server, "there").await });
    let began = clock.now();
    for seconds in [0, 2, 5, 8] {
        client.write_all(&produce(0)).await.unwrap();
        answer(&mut client).await.unwrap();
        assert_eq!(clock.now().since(began).as_secs(), seconds);
    }
}

/// AUTH-19. Each write takes 40 seconds of the quota. Only a client that waits for answers repeats
/// the writes that it has got none for.
#[tokio::test(start_paused = true)]
async fn a_quota_drops_no_write_that_its_client_takes_for_stored() {
    for (acks, stored) in [(0, 3), (-1, 2)] {
        let cluster = Cluster::new(1, 2, 8, 1);
        let log = connect(&cluster);
        let front = Frontend::open(&log, options(1, Some(250))).await.unwrap();
        create(&front, "t").await;
        let records = of_records(&[TopicRecord::new("k", "v".repeat(10_000))]);
        let write = produce_with_acks(0, &records, acks);
        let (mut client, server) = duplex(1 << 20);

        for _ in 0..3 {
            client.write_all(&write).await.unwrap();
        }
        client.shutdown().await.unwrap();
        front.serve(server, "there").await.unwrap();

        log.host().clock.sleep(SECOND).await;
        assert_eq!(bounds(&front, "t").await.1, stored, "acks={acks}");
    }
}

/// KAFKA-8.
#[tokio::test(start_paused = true)]
async fn a_compacted_topic_keeps_the_newest_record_of_each_key() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let compact = ("cleanup.policy".to_owned(), "compact".to_owned());
    front
        .topics()
        .create("t", None, BTreeMap::from([compact]))
        .await
        .unwrap();
    for count in 0..10 {
        let records = ["a", "b", "c"].map(|key| TopicRecord::new(key, format!("{key}{count}")));
        let sent = &records[usize::from(count > 4)..];
        write(&front, "t", of_records(sent)).await.unwrap();
    }
    front.cleaner().clean_up_at(1 << 60).await.unwrap();
    assert_eq!(bounds(&front, "t").await, (0, 25));
    let left: Vec<_> = read_all(&front, "t", 0)
        .await
        .0
        .into_iter()
        .map(|(place, batch)| (place.offset, values(&batch)))
        .collect();
    let expected = [(12, vec!["a4"]), (23, vec!["b9", "c9"])];
    assert_eq!(
        left,
        expected
            .map(|(offset, values)| { (offset, values.into_iter().map(str::to_owned).collect()) })
    );
}

/// KAFKA-6: a producer gets its next epoch, also if it has to ask twice. Its successor ends that.
#[tokio::test(start_paused = true)]
async fn a_producer_recovers_its_epoch_until_it_is_replaced() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let begin = async |before| {
        front
            .transactions()
            .begin_producer(ANYONE, "p", 60_000, before)
            .await
    };
    let first = begin(None).await.unwrap();
    let second = begin(Some(first)).await.unwrap();
    assert_eq!(second.epoch, first.epoch + 1);
    assert_eq!(begin(Some(first)).await, Ok(second));
    begin(None).await.unwrap();
    for late in [first, second] {
        let refused = begin(Some(late)).await;
        assert_eq!(refused, Err(KafkaError::InvalidProducerEpoch));
    }
}

/// A change of a map and its record in a topic are atomic.
#[tokio::test(start_paused = true)]
async fn programs_write_to_topics_in_their_transactions() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "sales").await;
    let objects = Objects::new(&connect(&cluster));
    let stock = Map::open(&objects, "stock").await.unwrap();
    let sales = Topic::open(&objects, "kafka", "sales")
        .await
        .unwrap()
        .unwrap();
    for is_sold in [true, false] {
        let sold = objects.transact(|txn| {
            txn.put(&stock, "shoes", "6");
            let sent = sales.send(txn, &TopicRecord::new("shoes", "sold"));
            sent.ok().filter(|()| is_sold).ok_or("changed my mind")
        });
        assert_eq!(sold.await.is_ok(), is_sold);
    }
    assert_eq!(bounds(&front, "sales").await, (0, 1));
    let (stored, _) = read_all(&front, "sales", 0).await;
    assert!(stored[0].1.ends_with(b"\x08sold\x00"));
    // Otherwise the next clean-up would remove it.
    assert!(stored[0].0.latest_ms > 0);

    front
        .topics()
        .delete(ANYONE, "sales".to_owned())
        .await
        .unwrap();
    let late = objects.transact(|txn| sales.send(txn, &TopicRecord::new("shoes", "sold")));
    assert!(late.await.is_err());
}

/// KAFKA-7: a topic has the changes of a map once, also if its front end changes.
#[tokio::test(start_paused = true)]
async fn a_change_feed_has_the_changes_of_a_map() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let one = front_end(&cluster, 1).await;
    let clock = one.log().host().clock.clone();
    let objects = Objects::new(&connect(&cluster));
    let stock = Map::open(&objects, "stock").await.unwrap();
    stock.put("shoes", "7").await.unwrap();
    let source = BTreeMap::from([("milonga.changes".to_owned(), "map:stock".to_owned())]);
    one.topics().create("changes", None, source).await.unwrap();
    stock.put("shoes", "6").await.unwrap();
    clock.sleep(SECOND * 5).await;
    assert_eq!(bounds(&one, "changes").await, (0, 2));

    let other = front_end(&cluster, 2).await;
    drop(one);
    stock.delete("shoes").await.unwrap();
    clock.sleep(SECOND * 20).await;
    assert_eq!(bounds(&other, "changes").await, (0, 3));
}

/// KAFKA-7. The value needs several records of the log.
#[tokio::test(start_paused = true)]
async fn a_feed_has_every_live_key_with_its_whole_value_after_any_time() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let clock = front.log().host().clock.clone();
    let source = BTreeMap::from([("milonga.changes".to_owned(), "etcd:".to_owned())]);
    front.topics().create("t", None, source).await.unwrap();
    let objects = Objects::new(&connect(&cluster));
    let keys = milonga_store::KeyClient::open(&objects, "etcd")
        .await
        .unwrap();
    let large = "v".repeat(1_400_000);
    for (key, value) in [("a", "replaced"), ("a", "kept"), ("b", &large)] {
        keys.put(key, value.to_owned()).await.unwrap();
        clock.sleep(SECOND * 5).await;
    }

    for (days, lengths) in [(6, &[8, 4, large.len()][..]), (8, &[4, large.len()])] {
        let then_ms = clock.wall_ms() + days * 86_400_000;
        front.services.cleaner.clean_up_at(then_ms).await.unwrap();

        let (stored, _) = read_all(&front, "t", 0).await;
        let fed = stored.iter().flat_map(|(_, batch)| values(batch));
        let found: Vec<_> = fed.map(|value| value.len()).collect();
        assert_eq!(found, lengths, "after {days} days");
    }
}

/// KAFKA-7. Regression: a partition that started over ignored all later changes, or the others did.
#[tokio::test(start_paused = true)]
async fn a_change_feed_goes_on_after_the_loss_of_a_partition() {
    for lost in 0..2 {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = front_end(&cluster, 1).await;
        let objects = Objects::new(&connect(&cluster));
        let stock = Map::open(&objects, "stock").await.unwrap();
        let source = BTreeMap::from([("milonga.changes".to_owned(), "map:stock".to_owned())]);
        front.topics().create("t", Some(2), source).await.unwrap();
        let records_after_puts = async || {
            for key in 0..10 {
                stock.put(key.to_string(), "").await.unwrap();
            }
            front.log().host().clock.sleep(SECOND * 10).await;
            let mut records = 0;
            for number in 0..2 {
                let partition = front.partitions().open("t", number).await.unwrap();
                records += partition.view.read(Partition::bounds).await.unwrap().1;
            }
            records
        };
        assert_eq!(records_after_puts().await, 10);

        let partition = front.partitions().open("t", lost).await.unwrap();
        let (_, lost_records) = partition.view.read_stale(Partition::bounds);
        let name = object_of("kafka", "t", lost, partition.created);
        objects.remove(&name).await.unwrap().unwrap();
        front.log().host().clock.sleep(SECOND).await;

        assert_eq!(records_after_puts().await, 20 - lost_records, "{lost}");
    }
}

/// KAFKA-7. Regression: changes were kept only from the start of the feed on, half a second later.
#[tokio::test(start_paused = true)]
async fn changes_are_kept_once_their_topic_is_created() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let feed_of = |map: &str| [("milonga.changes".to_owned(), format!("map:{map}"))].into();

    let wrong = front.topics().create("wrong", None, feed_of("kafka")).await;
    front
        .topics()
        .create("changes", None, feed_of("stock"))
        .await
        .unwrap();

    assert_eq!(
        wrong.unwrap_err().error,
        KafkaError::InvalidConfig,
        "it is no map"
    );
    assert!(front.services.feeds.is_idle(), "the feed has not begun");
    assert_eq!(Cursors::of(front.objects()).all().await.unwrap().len(), 1);
}

/// Regression: the partitions and cursors of a removed namespace blocked all trims.
#[tokio::test(start_paused = true)]
async fn the_parts_of_a_namespace_are_removed_and_no_others() {
    let cluster = Cluster::new(1, 2, 8, 1);
    for name in ["kafka", "kafka/inner"] {
        let log = connect(&cluster);
        let mut options = options(1, None);
        options.name = name.to_owned();
        let front = Frontend::open(&log, options).await.unwrap();
        let source = [("milonga.changes".to_owned(), "map:m".to_owned())];
        front
            .topics()
            .create("inner", None, source.into())
            .await
            .unwrap();
    }
    let objects = Objects::new(&connect(&cluster));
    let mut own = namespace_admin::parts(&objects).await.unwrap();
    own.retain(|_, namespace| namespace == "kafka");
    let own: Vec<_> = own.into_keys().collect();

    objects.remove("kafka").await.unwrap();
    namespace_admin::remove_parts(&objects, &own).await.unwrap();

    let left = namespace_admin::parts(&objects).await.unwrap();
    assert_eq!(left.into_values().collect::<Vec<_>>(), ["kafka/inner"; 3]);
    assert!(
        objects
            .all()
            .await
            .unwrap()
            .iter()
            .all(|(name, _)| !own.contains(name))
    );
    assert_eq!(Cursors::of(&objects).all().await.unwrap().len(), 1);
}

/// Writes snapshots of all objects, and trims what nothing needs.
async fn trim(cluster: &Cluster) {
    let objects = Objects::new(&connect_as(cluster, Role::Control));
    for (name, entry) in objects.all().await.unwrap() {
        // Only objects of kinds that were opened get snapshots.
        match entry.kind.as_str() {
            Catalog::KIND => drop(objects.open::<Catalog>(&name).await.unwrap()),
            Partition::KIND => drop(objects.open::<Partition>(&name).await.unwrap()),
            TransactionTable::KIND => drop(objects.open::<TransactionTable>(&name).await.unwrap()),
            _ => {}
        }
    }
    let end = objects.sync().await.unwrap().counter;
    let trimmed = RetentionTask::new(&objects).trim(end).await;
    trimmed.unwrap();
}

/// KAFKA-7: the log keeps changes until the topic has them, and no longer.
#[tokio::test(start_paused = true)]
async fn changes_of_a_map_wait_for_a_front_end() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let objects = Objects::new(&connect(&cluster));
    let clock = objects.log().host().clock.clone();
    let stock = Map::open(&objects, "stock").await.unwrap();
    stock.put("shoes", "0").await.unwrap();
    let front = front_end(&cluster, 1).await;
    let source = BTreeMap::from([("milonga.changes".to_owned(), "map:stock".to_owned())]);
    front
        .topics()
        .create("changes", None, source)
        .await
        .unwrap();
    clock.sleep(SECOND * 5).await;
    assert_eq!(bounds(&front, "changes").await, (0, 1));
    drop(front);
    clock.sleep(SECOND * 5).await;

    let mut last = Position::FIRST;
    for number in 1..=6 {
        last = stock.put("shoes", number.to_string()).await.unwrap();
        trim(&cluster).await;
    }
    let front = front_end(&cluster, 2).await;
    clock.sleep(SECOND * 30).await;
    let (stored, _) = read_all(&front, "changes", 0).await;
    let told: Vec<_> = stored.iter().flat_map(|(_, batch)| values(batch)).collect();
    assert_eq!(told, ["0", "1", "2", "3", "4", "5", "6"]);

    // It has them all, so the log may go, though the map is idle.
    clock.sleep(SECOND * 30).await;
    trim(&cluster).await;
    let cursors = Cursors::of(&objects);
    let (_, cursor) = cursors.all().await.unwrap().remove(0);
    assert!(cursor.position > last, "{cursor:?}");
    drop(front);
    trim(&cluster).await;
    stock.delete("shoes").await.unwrap();
    let front = front_end(&cluster, 3).await;
    clock.sleep(SECOND * 30).await;
    assert_eq!(bounds(&front, "changes").await, (0, 8));

    front
        .topics()
        .delete(ANYONE, "changes".to_owned())
        .await
        .unwrap();
    assert_eq!(cursors.all().await.unwrap(), []);
}

/// KAFKA-7. Regression: the topic lacked the keys that had not changed since the oldest snapshot.
#[tokio::test(start_paused = true)]
async fn a_feed_of_a_trimmed_map_begins_with_its_values() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let objects = Objects::new(&connect(&cluster));
    let clock = &objects.log().host().clock;
    let stock = Map::open(&objects, "stock").await.unwrap();
    for (key, value) in [("z", "a"), ("y", "replaced"), ("y", "b")] {
        stock.put(key, value).await.unwrap();
    }
    trim(&cluster).await;
    let first = front_end(&cluster, 1).await;
    let source = BTreeMap::from([("milonga.changes".to_owned(), "map:stock".to_owned())]);

    first.topics().create("t", None, source).await.unwrap();
    clock.sleep(SECOND * 5).await;
    drop(first);
    stock.put("x", "c").await.unwrap();
    let second = front_end(&cluster, 2).await;
    clock.sleep(SECOND * 30).await;

    let (stored, _) = read_all(&second, "t", 0).await;
    let fed: Vec<_> = stored.iter().flat_map(|(_, batch)| values(batch)).collect();
    assert_eq!(fed, ["a", "b", "c"]);
}

/// A front end may die when it has passed on a part of what one transaction changed.
#[tokio::test(start_paused = true)]
async fn partly_fed_changes_are_read_again() {
    let cluster = Cluster::new(1, 2, 4, 1);
    let objects = Objects::new(&connect(&cluster));
    let map = Map::open(&objects, "stock").await.unwrap();
    let at = map.put("shoes", "6").await.unwrap();
    let clock = objects.log().host().clock.clone();
    let known = Some(at.0);
    let mut changes = open_map(objects, "stock".to_owned(), String::new(), known)
        .await
        .unwrap();
    let told = clock.within(SECOND * 10, changes.next()).await;
    assert_eq!(told.expect("it is there").unwrap().unwrap()[0].0, at.0);
}

/// The largest entry of a map does not fit into a record of a topic.
#[tokio::test(start_paused = true)]
async fn a_topic_goes_on_behind_a_change_that_is_too_large_for_it() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let objects = Objects::new(&connect(&cluster));
    let stock = Map::open(&objects, "stock").await.unwrap();
    let value = vec![0; (1 << 20) - KEY_BYTES_MAX - 16];
    stock.put(vec![0; KEY_BYTES_MAX], value).await.unwrap();
    stock.put("shoes", "6").await.unwrap();
    let source = BTreeMap::from([("milonga.changes".to_owned(), "map:stock".to_owned())]);
    front
        .topics()
        .create("changes", None, source)
        .await
        .unwrap();
    front.log().host().clock.sleep(SECOND * 5).await;
    assert_eq!(bounds(&front, "changes").await, (0, 2));
}

/// A request to write two records.
fn produce(number: i32) -> Vec<u8> {
    produce_batch(number, &batch(PLAIN, 0, &["a", "b"]))
}

fn produce_batch(number: i32, batch: &Bytes) -> Vec<u8> {
    produce_with_acks(number, batch, -1)
}

fn produce_with_acks(number: i32, batch: &Bytes, acks: i16) -> Vec<u8> {
    let mut produce = Writer::default();
    produce.i16(0);
    produce.i16(3);
    produce.i32(number);
    produce.nullable_string(None);
    produce.nullable_string(None);
    produce.i16(acks);
    produce.i32(30_000);
    produce.array([()], |produce, ()| {
        produce.string("t");
        produce.array([0_i32], |produce, partition| {
            produce.i32(partition);
            produce.bytes(batch);
        });
    });
    let produce = produce.finish();
    [&(produce.len() as u32).to_be_bytes(), &produce[..]].concat()
}

/// Regression: the first records for 5,000 partitions took half a minute.
#[tokio::test(start_paused = true)]
async fn a_write_opens_neighbouring_partitions_once_many_are_open() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let _other = front_end(&cluster, 1).await;
    let front = front_end(&cluster, 2).await;
    front
        .topics()
        .create("t", Some(250), BTreeMap::new())
        .await
        .unwrap();
    let first = [("t", 0)];
    assert_eq!(
        front.partitions().list_to_open(first.into_iter()),
        first.into()
    );
    front
        .partitions()
        .open_all((100..170).map(|number| ("t", number)))
        .await;
    let (mut client, server) = duplex(1 << 10);
    let served = front.clone();
    tokio::spawn(async move { served.serve(server, "h").await });

    client.write_all(&produce(0)).await.unwrap();

    assert_eq!(produced(&answer(&mut client).await.unwrap()), (0, 0));
    let led = (0..100).filter(|number| *number == 0 || front.membership().leads("t", *number));
    let open = front.partitions().list();
    assert!(
        open.iter()
            .map(|(number, _)| *number)
            .eq(led.chain(100..170))
    );
    assert!((100..140).contains(&open.len()), "{}", open.len());
    let odd = [("t", i32::MAX), ("t", i32::MIN), ("absent", 0)];
    assert_eq!(front.partitions().list_to_open(odd.into_iter()), odd.into());
}

/// The client's end of a new connection.
fn connection_to(front: &Frontend) -> DuplexStream {
    let (client, server) = duplex(1 << 20);
    let front = front.clone();
    tokio::spawn(async move { front.serve(server, "h").await });
    client
}

/// Sends a batch to the topic `t`. Returns the error code and the offset.
async fn send_batch(client: &mut DuplexStream, batch: &Bytes) -> (i16, i64) {
    client.write_all(&produce_batch(0, batch)).await.unwrap();
    produced(&answer(client).await.unwrap())
}

/// Reads an answer behind its length.
async fn answer(client: &mut DuplexStream) -> std::io::Result<Vec<u8>> {
    let mut answer = vec![0; client.read_u32().await? as usize];
    client.read_exact(&mut answer).await?;
    Ok(answer)
}

/// The error and the offset, behind the answer's number, the count of topics, a name, the count of
/// partitions, and one's number.
fn produced(mut answer: &[u8]) -> (i16, i64) {
    answer.advance(4 + 4 + 3 + 4 + 4);
    (answer.get_i16(), answer.get_i64())
}

/// A request for all records of the topic `t`, which waits a minute for `bytes_min`.
fn fetch(bytes_min: i32) -> Vec<u8> {
    let mut fetch = Writer::default();
    fetch.i16(1);
    fetch.i16(4);
    fetch.i32(0);
    fetch.nullable_string(None);
    for replica_wait_min_max in [-1, 60_000, bytes_min, i32::MAX] {
        fetch.i32(replica_wait_min_max);
    }
    fetch.i8(0);
    fetch.array([()], |fetch, ()| {
        fetch.string("t");
        fetch.array([0_i32], |fetch, partition| {
            fetch.i32(partition);
            fetch.i64(0);
            fetch.i32(i32::MAX);
        });
    });
    let fetch = fetch.finish();
    [&(fetch.len() as u32).to_be_bytes(), &fetch[..]].concat()
}

/// A client that has sent [`fetch`].
async fn consumer(front: &Frontend, bytes_min: i32) -> DuplexStream {
    let (mut client, server) = duplex(1 << 10);
    let front = front.clone();
    tokio::spawn(async move { front.serve(server, "h").await });
    client.write_all(&fetch(bytes_min)).await.unwrap();
    client
}

/// Regression: each append made all consumers look up all their partitions.
#[tokio::test(start_paused = true)]
async fn a_fetch_sleeps_until_its_partition_changes_or_cannot_be_read() {
    for ending in ["written here", "written elsewhere", "deleted", "stopped"] {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = front_end(&cluster, 1).await;
        let other = front_end(&cluster, 2).await;
        let clock = front.log().host().clock.clone();
        let send = async |front, topic| write(front, topic, batch(PLAIN, 0, &["a"])).await;
        create(&front, "t").await;
        create(&front, "u").await;
        let mut client = consumer(&front, 1).await;
        clock.sleep(SECOND).await;
        send(&front, "u").await.unwrap();
        assert!(clock.within(SECOND, client.read_u32()).await.is_err());
        assert_eq!(front.follower().waiting_fetches(), 1);

        match ending {
            "written here" => drop(send(&front, "t").await),
            "written elsewhere" => drop(send(&other, "t").await),
            "deleted" => other.topics().delete(ANYONE, "t".to_owned()).await.unwrap(),
            _ => front.hand_over().await,
        }

        // Only a deletion waits for the periodic check.
        let limit = SECOND / if ending == "deleted" { 1 } else { 10 };
        let answered = clock.within(limit, answer(&mut client)).await;
        assert!(matches!(answered, Ok(Ok(_))), "{ending}");
        assert_eq!(front.follower().waiting_fetches(), 0);
    }
}

/// Regression: 50 consumers that caught up together took 2 GB.
#[tokio::test(start_paused = true)]
async fn responses_shrink_while_others_are_not_read() {
    let front = front_end(&Cluster::new(1, 2, 8, 1), 1).await;
    create(&front, "t").await;
    let sent = of_records(&[TopicRecord::new("k", "v".repeat(100_000))]);
    for _ in 0..10 {
        write(&front, "t", sent.clone()).await.unwrap();
    }
    let _others = front
        .services
        .response_budget
        .force(None, options(1, None).response_bytes - 8_400_000);
    let batches = async |client: &mut DuplexStream| client.read_u32().await.unwrap() / 100_000;

    let mut stalled = consumer(&front, 1).await;
    assert_eq!(batches(&mut stalled).await, 10);
    let clock = &front.log().host().clock;
    let mut next = consumer(&front, 1 << 20).await;
    assert_eq!(clock.within(SECOND, batches(&mut next)).await.ok(), Some(9));
    drop(next);

    drop(stalled);
    clock.sleep(SECOND).await;
    assert_eq!(batches(&mut consumer(&front, 1).await).await, 10);
}

/// Server certificates are refused.
#[tokio::test(start_paused = true)]
async fn a_certificate_decides_what_its_client_may_do() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let written = Some(0);
    let forbidden = Some(KafkaError::TopicForbidden.code());
    for (role, streams, expected) in [
        (Role::LogUnit, vec![], None),
        (Role::Reader, vec![], forbidden),
        (Role::Writer, vec!["kafka/u"], forbidden),
        (Role::Writer, vec!["kafka/t"], written),
        (Role::Writer, vec![], written),
    ] {
        let may_manage = role == Role::Writer && streams.is_empty();
        let caller = Caller {
            streams: streams.into_iter().map(str::to_owned).collect(),
            ..cluster.connect(role).1
        };
        let served = front.certified(caller);
        let deletion = DeleteGroupsRequest {
            groups: vec!["absent".to_owned()],
        };
        let code = ask(&served, deletion).await.results[0].error_code;
        assert_eq!(code != KafkaError::GroupForbidden.code(), may_manage);
        let (mut client, server) = duplex(1 << 20);
        let serving = tokio::spawn(async move { served.serve(server, "h").await });
        client.write_all(&produce(0)).await.unwrap();
        let answer = answer(&mut client).await.ok();
        if answer.is_none() {
            let why = serving.await.unwrap().unwrap_err();
            assert_eq!(why.to_string(), RefusedClient::Server.to_string());
        }
        assert_eq!(answer.map(|answer| produced(&answer).0), expected, "{role}");
    }
}

/// Batches of one connection are written in their order, and answered in it.
#[tokio::test(start_paused = true)]
async fn requests_are_answered_in_order() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let (mut client, server) = duplex(1 << 20);
    let served = tokio::spawn(async move { front.serve(server, "h").await });
    for number in 0..3 {
        client.write_all(&produce(number)).await.unwrap();
    }
    for number in 0..3 {
        let answer = answer(&mut client).await.unwrap();
        assert_eq!((&answer[..4]).get_i32(), number);
        assert_eq!(produced(&answer), (0, 2 * i64::from(number)));
    }
    // No request is that long.
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(served.await.unwrap().is_err());
}

/// Reported by a user: clients were sent to a front end that only another machine reached.
#[tokio::test(start_paused = true)]
async fn all_front_ends_are_within_reach_of_all_clients() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let first = front_end(&cluster, 1).await;
    let open = async || {
        let mut options = options(2, None);
        options.listener.address.host = "127.0.0.1".to_owned();
        Frontend::open(&connect(&cluster), options).await
    };
    let refused = open().await.err().unwrap();
    assert!(matches!(refused, StartError::Unreachable { local } if local == "127.0.0.1:2"));

    // The last front end crashed.
    drop(first);
    open().await.unwrap();
}

/// Reported by a user: a planned stop took as long as a crash.
#[tokio::test(start_paused = true)]
async fn clients_of_a_front_end_that_leaves_go_on_at_once() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let one = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    one.hand_over().await;
    let running = other
        .namespace()
        .read(|catalog| catalog.brokers().count())
        .await;
    assert_eq!(running, Ok(1));
    create(&other, "t").await;
    let refused = one.groups().heartbeat(member("m", 1)).await;
    assert_eq!(refused, Err(KafkaError::NotCoordinator));
}

/// Each partition counts where clients use it, also before they do.
#[tokio::test(start_paused = true)]
async fn front_ends_share_the_lag_of_a_group() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let mut all = vec![front_end(&cluster, 1).await];
    for topic in ["t", "u", "v", "w"] {
        let first = &all[0];
        create(first, topic).await;
        let sent = write(first, topic, batch(PLAIN, 0, &["a", "b"])).await;
        sent.unwrap();
        let read = CommittedOffset {
            offset: 1,
            leader_epoch: -1,
            metadata: String::new(),
        };
        let read = vec![((topic.to_owned(), 0), read)];
        first
            .groups()
            .commit_offsets(member("", -1), read, None)
            .await
            .unwrap();
    }
    for port in 2..5 {
        for front in &all {
            front.cleaner().clean_up_at(0).await.unwrap();
        }
        let reported = |front: &Frontend| front.group_lag().values().sum::<u64>();
        assert_eq!(all.iter().map(reported).sum::<u64>(), 4);
        all.push(front_end(&cluster, port).await);
        all[0].log().host().clock.sleep(SECOND).await;
    }
}

/// Regression: clients of a restored backup were sent to the original cluster, and wrote there.
#[tokio::test(start_paused = true)]
async fn a_copy_of_the_log_lists_no_front_ends_of_the_original() {
    let original = Cluster::with_writes(1, 1, 1, 1, true);
    let copy = Cluster::another(1);
    let theirs = (front_end(&original, 1).await, front_end(&original, 2).await);
    let source = connect_as(&original, Role::Control);
    let mirror = connect_as(&copy, Role::Control);
    MirrorCopier::begin(&source, &mirror, false).await.unwrap();
    promote(&mirror, Some(&source)).await.unwrap();

    let _first = front_end(&copy, 3).await;
    let second = front_end(&copy, 4).await;

    let listed_by = async |front: &Frontend| {
        front.cleaner().clean_up_at(0).await.unwrap();
        let membership = front.membership();
        let listener = membership.listener("default");
        let (running, ()) = membership.list_brokers(listener, |_| ()).await;
        assert!(membership.stopped_brokers().is_empty());
        let ports = running.into_values().map(|it| it.address.port);
        ports.collect::<Vec<_>>()
    };
    assert_eq!(listed_by(&second).await, [3, 4]);

    // The front ends of the original have kept running, and it takes over again.
    source.host().clock.sleep(QUIET_PAUSE + SECOND * 2).await;
    promote(&source, Some(&mirror)).await.unwrap();
    source.host().clock.sleep(QUIET_PAUSE + SECOND * 3).await;
    assert_eq!(listed_by(&theirs.0).await, [1, 2]);
}

/// Regression: producers that knew the front ends of both clusters stayed at the former source.
#[tokio::test(start_paused = true)]
async fn after_a_switch_over_the_old_front_end_is_offline_until_it_knows_the_new_ones() {
    let original = Cluster::with_writes(1, 1, 1, 1, true);
    let copy = Cluster::another(1);
    let old = front_end(&original, 1).await;
    let [source, mirror] = [&original, &copy].map(|it| connect_as(it, Role::Control));
    let clock = &source.host().clock;
    MirrorCopier::begin(&source, &mirror, false).await.unwrap();

    promote(&mirror, Some(&source)).await.unwrap();
    clock.sleep(SECOND * 12).await;
    assert_eq!(old.follower().online_period(), None);

    let new = front_end(&copy, 2).await;
    let mut back = MirrorCopier::begin(&mirror, &source, false).await.unwrap();
    let copying = async { while back.copy().await.is_ok() {} };
    clock.within(SECOND * 5, copying).await.unwrap_err();
    assert!(!old.is_offline());
    assert_eq!(old.membership().owner_of("t"), new.membership().broker_id());
}

/// MIRROR-5. Regression: for eight seconds, consumers were told that there was nothing new.
#[tokio::test(start_paused = true)]
async fn a_hand_over_ends_open_connections_without_an_answer() {
    let original = Cluster::with_writes(1, 1, 1, 1, true);
    let old = front_end(&original, 1).await;
    create(&old, "t").await;
    let source = connect_as(&original, Role::Control);
    let mirror = connect_as(&Cluster::another(1), Role::Control);
    MirrorCopier::begin(&source, &mirror, false).await.unwrap();
    let mut client = consumer(&old, 0).await;
    answer(&mut client).await.unwrap();

    promote(&mirror, Some(&source)).await.unwrap();

    client.write_all(&fetch(1)).await.unwrap();
    assert!(client.read_u8().await.is_err());
    assert!(old.is_offline());
}

/// One record names the streams of all its partitions.
#[tokio::test(start_paused = true)]
async fn a_change_feed_with_too_many_partitions_by_default_is_refused() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let options = FrontendOptions {
        settings: [(StoreSetting::Partitions, 100)].into(),
        ..options(1, None)
    };
    let front = Frontend::open(&connect(&cluster), options).await.unwrap();
    let settings = [(
        milonga_store::topics::config::settings::CHANGES.to_owned(),
        "map:m".to_owned(),
    )];
    let created = front.topics().create("feed", None, settings.into()).await;
    assert_eq!(created.unwrap_err().error, KafkaError::InvalidPartitions);
}

/// Regression: the feed created a map under the name of the lock for snapshots, which prevented all
/// of them.
#[tokio::test(start_paused = true)]
async fn a_change_feed_of_an_internal_object_is_refused() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    let source = format!("map:{}", milonga_objects::retention::SNAPSHOT_LOCK);
    let settings = [(
        milonga_store::topics::config::settings::CHANGES.to_owned(),
        source,
    )];
    let created = front.topics().create("feed", None, settings.into()).await;
    assert_eq!(created.unwrap_err().error, KafkaError::InvalidConfig);
}

/// Regression: one request could create more partitions than any front end had memory to list.
#[tokio::test(start_paused = true)]
async fn the_partitions_of_all_topics_are_limited() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    let create = async |name: u8, partitions| {
        let name = name.to_string();
        let settings = BTreeMap::new();
        front
            .topics()
            .create(&name, Some(partitions), settings)
            .await
    };
    for name in 0..20 {
        create(name, 10_000).await.unwrap();
    }

    assert_eq!(
        create(20, 1).await.unwrap_err().error,
        KafkaError::PolicyViolation
    );
    assert_eq!(
        create(0, 10_000).await.unwrap_err().error,
        KafkaError::TopicExists
    );
}
