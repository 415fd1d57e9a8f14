//! Requests of groups and transactions that are late, or fail half way.

use futures_util::FutureExt;
use milonga_frontend_server::listener::{ClientListener, PortSecurity};
use milonga_frontend_server::login::LoginOptions;
use milonga_store::topics::catalog::PartitionName;
use milonga_store::topics::transaction_table::ProducerName;
use miniature::Gate;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::*;

/// Holds up the next append of any client, before it has a position.
pub(super) fn hold_next_append(cluster: &Cluster) -> Gate {
    let gate = Gate::new();
    let mut fault = Some(Fault::Hold(gate.clone()));
    cluster.rule(move |_, request| fault.take_if(|_| request.verb() == "take tokens"));
    gate
}

pub(super) fn offset_of(partition: i32) -> (PartitionName, CommittedOffset) {
    let offset = 7;
    let metadata = String::new();
    (
        ("t".to_owned(), partition),
        CommittedOffset {
            offset,
            leader_epoch: -1,
            metadata,
        },
    )
}

async fn begin_transaction(front: &Frontend, producer: ProducerName) {
    let added =
        front
            .transactions()
            .add_partitions(ANYONE, "p", producer, vec![("t".to_owned(), 0)]);
    added.await.unwrap();
}

/// Makes `copy` a cluster with the present records of `original`, as a restore does.
async fn promote_copy(original: &Cluster, copy: &Cluster) {
    let source = connect_as(original, Role::Control);
    let mirror = connect_as(copy, Role::Control);
    let end = source.end().await.unwrap().counter;
    let mut copier = MirrorCopier::begin(&source, &mirror, false).await.unwrap();
    while copier.position() < end {
        copier.copy().await.unwrap();
    }
    promote(&mirror, None).await.unwrap();
}

/// KAFKA-5. Regression: it aborted the next one, whose records were acknowledged.
#[tokio::test(start_paused = true)]
async fn a_late_end_of_a_transaction_leaves_the_next_one_open() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let slow = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    create(&slow, "t").await;
    let producer = slow
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    begin_transaction(&slow, producer).await;
    let gate = hold_next_append(&cluster);

    let repeated = async {
        gate.arrived().await;
        other
            .transactions()
            .end(ANYONE, "p", producer, false)
            .await
            .unwrap();
        begin_transaction(&other, producer).await;
        gate.open();
    };
    let (late, ()) =
        tokio::join!(biased; slow.transactions().end(ANYONE, "p", producer, false), repeated);

    assert_eq!(late, Err(KafkaError::NotCoordinator));
    other
        .transactions()
        .end(ANYONE, "p", producer, true)
        .await
        .unwrap();
}

/// KAFKA-5. Regression: the next transaction committed the offsets of an aborted one.
#[tokio::test(start_paused = true)]
async fn late_offsets_and_partitions_do_not_join_the_next_transaction() {
    for is_offset in [true, false] {
        let cluster = Cluster::new(1, 2, 8, 1);
        let slow = front_end(&cluster, 1).await;
        let other = front_end(&cluster, 2).await;
        create(&slow, "t").await;
        let producer = slow
            .transactions()
            .begin_producer(ANYONE, "p", 60_000, None)
            .await
            .unwrap();
        begin_transaction(&slow, producer).await;
        let gate = hold_next_append(&cluster);
        let add = async || {
            let arrival = slow.transactions().arrival();
            let offsets = vec![offset_of(0)];
            if is_offset {
                return slow
                    .transactions()
                    .add_offsets(arrival, "p", producer, "g".into(), offsets, None)
                    .await;
            }
            slow.transactions()
                .add_partitions(ANYONE, "p", producer, vec![offset_of(0).0])
                .await
        };

        let aborted = async {
            gate.arrived().await;
            other
                .transactions()
                .end(ANYONE, "p", producer, false)
                .await
                .unwrap();
            cluster.rule(|_, _| Some(Fault::Down));
            other.log().host().clock.sleep(SECOND * 2).await;
            cluster.heal();
            gate.open();
        };
        let (late, ()) = tokio::join!(biased; add(), aborted);

        assert_eq!(late, Err(KafkaError::NotCoordinator), "{is_offset}");
        let began = other
            .namespace()
            .transactions
            .read(|it| it.get("p").unwrap().began);
        assert_eq!(began.await.unwrap(), None);
        assert_eq!(add().await, Ok(()), "a retry is served");
    }
}

/// Regression: no front end could start, since the catalogue was replayed before the type of the
/// transactions was known.
#[tokio::test(start_paused = true)]
async fn a_front_end_starts_after_a_commit_whose_writer_died_before_its_decision() {
    let cluster = Cluster::with_writes(1, 1, 1, 1, true);
    let dying = front_end(&cluster, 1).await;
    create(&dying, "t").await;
    let producer = dying
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    let added = dying.transactions().add_offsets(
        dying.transactions().arrival(),
        "p",
        producer,
        "g".into(),
        vec![offset_of(0)],
        None,
    );
    added.await.unwrap();
    let mut appends = 0;
    cluster.rule(move |_, request| {
        let is_append = request.verb() == "take tokens";
        appends += u32::from(is_append);
        (is_append && appends > 1).then_some(Fault::Down)
    });
    dying
        .transactions()
        .end(ANYONE, "p", producer, true)
        .await
        .unwrap();
    // The copy has no writer that could still publish the decision.
    let copy = Cluster::another(1);
    promote_copy(&cluster, &copy).await;

    let front = front_end(&copy, 2).await;

    let saved = front
        .namespace()
        .read(|catalog| catalog.groups["g"].offsets.len());
    assert_eq!(saved.await, Ok(1));
}

/// Regression: it named itself as the leader of partitions that it could not serve, for minutes.
#[tokio::test(start_paused = true)]
async fn a_front_end_without_the_log_serves_no_new_client() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    cluster.rule(|_, _| Some(Fault::Down));
    front.log().host().clock.sleep(OFFLINE_AFTER).await;
    let (mut client, server) = duplex(1 << 10);
    client.write_all(&produce(0)).await.unwrap();

    let served = front.serve(server, "h").await;

    assert!(matches!(served, Err(crate::ConnectionError::Outage)));
}

/// KAFKA-4. Regression: the group's offsets went back, and its next consumer repeated records.
#[tokio::test(start_paused = true)]
async fn a_commit_that_was_held_up_until_its_front_end_timed_out_is_refused() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let slow = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    create(&slow, "t").await;
    let commit = async |front: &Frontend, offset| {
        let mut committed = offset_of(0);
        committed.1.offset = offset;
        front
            .groups()
            .commit_offsets(member("", -1), vec![committed], None)
            .await
    };
    let gate = hold_next_append(&cluster);

    let goes_on = async {
        gate.arrived().await;
        let heartbeat = other
            .namespace()
            .read(|catalog| catalog.brokers().next().unwrap().2);
        let broker = slow.membership().broker_id();
        let renewed = heartbeat.await.unwrap();
        let timed_out = CatalogUpdate::Leave { broker, renewed };
        other.namespace().change(&timed_out).await.unwrap();
        commit(&other, 2).await.unwrap();
        gate.open();
    };
    let (late, ()) = tokio::join!(biased; commit(&slow, 1), goes_on);

    assert_eq!(late, Err(KafkaError::NotCoordinator));
    let saved = other
        .namespace()
        .read(|catalog| catalog.groups["g"].offsets[&offset_of(0).0].offset);
    assert_eq!(saved.await, Ok(2));
    assert_eq!(commit(&slow, 3).await, Ok(()));
}

/// Their clients may have repeated them at another front end, and sent later requests.
#[tokio::test(start_paused = true)]
async fn requests_from_before_an_outage_are_not_served_after_it() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let clock = front.log().host().clock.clone();
    create(&front, "t").await;
    let [mut client, mut idle] = [(); 2].map(|()| {
        let (client, server) = duplex(1 << 10);
        let serving = front.clone();
        tokio::spawn(async move { serving.serve(server, "h").await });
        client
    });
    cluster.rule(|_, _| Some(Fault::Down));

    let outage = async {
        clock.sleep(OFFLINE_AFTER + SECOND).await;
        client.write_all(&produce(0)).await.unwrap();
        cluster.heal();
    };
    let (begun, ()) = tokio::join!(biased; front.transactions().begin_producer(ANYONE, "p", 60_000, None), outage);
    clock.sleep(SECOND * 12).await;

    assert_eq!(begun, Err(KafkaError::NotCoordinator));
    answer(&mut client).await.unwrap_err();
    assert!(idle.write_all(&produce(0)).await.is_err(), "it is closed");
    front
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
}

/// Regression: the partition's next owner had read the old offset, so both processed its records.
#[tokio::test(start_paused = true)]
async fn offsets_that_reach_a_transaction_after_a_rebalance_are_refused() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let producer = front
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    let (id, generation) = join(&front).await;
    let transactions = front.transactions();
    let added = transactions.add_offsets(
        transactions.arrival(),
        "p",
        producer,
        "g".into(),
        vec![],
        None,
    );
    added.await.unwrap();
    let mut request = Writer::new(true);
    ["p", "g"].iter().for_each(|name| request.string(name));
    request.i64(producer.id);
    request.i16(producer.epoch);
    request.i32(generation);
    request.string(&id);
    request.nullable_string(None);
    request.topics(&vec![("t".to_owned(), vec![(0, ())])], |request, ()| {
        request.i64(7);
        request.i32(-1);
        request.nullable_string(None);
    });
    let gate = hold_next_append(&cluster);

    let rebalance = async {
        gate.arrived().await;
        front.groups().leave("g", &[(id, None)]).await.unwrap()[0].unwrap();
        gate.open();
    };
    let commit = call(&front, ApiKey::TxnOffsetCommit, 3, request);
    let (mut response, ()) = tokio::join!(biased; commit, rebalance);

    let codes = response.topics(Reader::i16).unwrap();
    assert_eq!(codes[0].1, [(0, KafkaError::IllegalGeneration.code())]);
}

/// Regression: it was refused, and clients took their partitions for lost.
#[tokio::test(start_paused = true)]
async fn a_commit_counts_after_a_rebalance_that_another_interrupted() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let (id, saved) = join(&front).await;
    let join = |id: &str| {
        front
            .groups()
            .join("g", joining(id), "consumer".to_owned(), false)
    };
    let unsaved = join(&id).await.1.unwrap().generation;
    assert!(join("").now_or_never().is_none());

    let committed = front
        .groups()
        .commit_offsets(member(&id, unsaved), vec![offset_of(0)], None);

    assert_eq!((committed.await, unsaved), (Ok(()), saved + 1));
}

/// Regression: the log kept its old id, so the next coordinator fenced it.
#[tokio::test(start_paused = true)]
async fn a_static_member_keeps_its_place_if_its_new_id_is_saved_at_the_second_attempt() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let start = || {
        let mut joins = joining("");
        joins.instance = Some("static".to_owned());
        front
            .groups()
            .join("g", joins, "consumer".to_owned(), false)
    };
    let (id, joined) = start().await;
    let synced = front
        .groups()
        .sync(member(&id, joined.unwrap().generation), vec![]);
    synced.await.unwrap();
    cluster.rule(|_, request| (request.verb() == "take tokens").then_some(Fault::Down));
    start().await.1.unwrap_err();
    cluster.heal();

    let (id, joined) = start().await;

    joined.unwrap();
    let saved = front
        .namespace()
        .read(|catalog| catalog.groups["g"].generation.members[0].id.clone());
    assert_eq!(saved.await, Ok(id));
}

/// Regression: the topic came once for each partition, and sarama kept only the last.
#[tokio::test(start_paused = true)]
async fn all_offsets_of_a_group_are_listed_by_topic() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let committed =
        front
            .groups()
            .commit_offsets(member("", -1), vec![offset_of(0), offset_of(1)], None);
    committed.await.unwrap();
    let mut request = Writer::new(true);
    request.string("g");
    request.nullable_string(None);

    let mut response = call(&front, ApiKey::OffsetFetch, 6, request).await;

    let offset = |body: &mut Reader| Ok((body.i64()?, body.i32()?, body.string()?, body.i16()?).0);
    let expected = [("t".to_owned(), vec![(0, 7), (1, 7)])];
    assert_eq!(response.topics(offset).unwrap(), expected);
}

/// Regression: its copy stayed stopped, so the offsets of a group were unstable forever, or never.
#[tokio::test(start_paused = true)]
async fn a_front_end_that_a_trim_overtook_knows_the_transactions_again() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let behind = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    let producer = other
        .transactions()
        .begin_producer(ANYONE, "p", 900_000, None)
        .await
        .unwrap();
    let added = other.transactions().add_offsets(
        other.transactions().arrival(),
        "p",
        producer,
        "g".to_owned(),
        vec![offset_of(0)],
        None,
    );
    added.await.unwrap();
    behind.objects().sync().await.unwrap();
    let sequencer = cluster.layout().sequencer.name.to_string();
    cluster.cut(behind.log().caller().name.as_str(), &sequencer);
    other
        .transactions()
        .end(ANYONE, "p", producer, true)
        .await
        .unwrap();
    trim(&cluster).await;

    cluster.heal();
    other.log().host().clock.sleep(SECOND * 30).await;

    let transactions = &behind.namespace().transactions;
    assert_eq!(
        transactions.read_stale(|all| all.get("p").unwrap().began),
        None
    );
}

/// Regression: it refused all requests until it was restarted.
#[tokio::test(start_paused = true)]
async fn a_front_end_serves_again_once_its_replacement_has_died() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let old = front_end(&cluster, 1).await;

    drop(front_end(&cluster, 1).await);
    old.log().host().clock.sleep(SECOND * 60).await;

    assert!(!old.is_offline());
}

/// KAFKA-9. Regression: it committed the half of its transaction that had been copied.
#[tokio::test(start_paused = true)]
async fn a_promoted_mirror_fences_the_producers_of_its_source() {
    let original = Cluster::with_writes(1, 1, 1, 1, true);
    let copy = Cluster::another(1);
    let theirs = front_end(&original, 1).await;
    create(&theirs, "t").await;
    let open = theirs
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    let idle = theirs
        .transactions()
        .begin_producer(ANYONE, "q", 60_000, None)
        .await
        .unwrap();
    begin_transaction(&theirs, open).await;
    promote_copy(&original, &copy).await;
    let uncopied = theirs
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();

    let (own, other) = tokio::join!(front_end(&copy, 2), front_end(&copy, 3));

    let fenced = Err(KafkaError::InvalidProducerEpoch);
    let added = own
        .transactions()
        .add_partitions(ANYONE, "p", open, vec![("t".to_owned(), 0)]);
    assert_eq!(added.await, fenced);
    let added = own.transactions().add_offsets(
        own.transactions().arrival(),
        "p",
        open,
        "g".into(),
        vec![],
        None,
    );
    assert_eq!(added.await, fenced);
    assert_eq!(
        own.transactions().end(ANYONE, "p", open, true).await,
        fenced
    );
    assert_eq!(
        own.transactions().end(ANYONE, "q", idle, true).await,
        fenced
    );
    assert_eq!(own.membership().adopted(), other.membership().adopted());
    let next = own
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    begin_transaction(&other, next).await;
    assert!(
        other
            .transactions()
            .end(ANYONE, "p", uncopied, true)
            .await
            .is_err()
    );
    other
        .transactions()
        .end(ANYONE, "p", next, true)
        .await
        .unwrap();
}

/// KAFKA-9. Regression: after a restore, consumers waited for the timeout of a fenced producer.
#[tokio::test(start_paused = true)]
async fn a_copy_aborts_the_open_transactions_of_its_original_at_once() {
    let original = Cluster::with_writes(1, 1, 1, 1, true);
    let copy = Cluster::another(1);
    let theirs = front_end(&original, 1).await;
    create(&theirs, "t").await;
    let open = theirs
        .transactions()
        .begin_producer(ANYONE, "p", 900_000, None);
    begin_transaction(&theirs, open.await.unwrap()).await;
    promote_copy(&original, &copy).await;
    let own = front_end(&copy, 2).await;
    let table = &own.namespace().transactions;

    own.transactions().abort_timed_out().await;

    let open = table.read(|all| all.get("p").unwrap().unfinished());
    assert_eq!(open.await.unwrap(), None);
}

/// KAFKA-9. Regression: it got the name that the source had issued, which is fenced.
#[tokio::test(start_paused = true)]
async fn a_producer_that_repeats_its_renewal_at_a_promoted_mirror_can_go_on() {
    let original = Cluster::with_writes(1, 1, 1, 1, true);
    let copy = Cluster::another(1);
    let theirs = front_end(&original, 1).await;
    create(&theirs, "t").await;
    let renew = async |front: &Frontend, before| {
        let begun = front
            .transactions()
            .begin_producer(ANYONE, "p", 60_000, before);
        begun.await.unwrap()
    };
    let first = renew(&theirs, None).await;
    renew(&theirs, Some(first)).await;
    promote_copy(&original, &copy).await;
    let own = front_end(&copy, 2).await;

    let next = renew(&own, Some(first)).await;

    assert_ne!(next.id, first.id);
    assert_eq!(renew(&own, Some(first)).await, next);
    begin_transaction(&own, next).await;
}

/// KAFKA-9. Regression: its offset lay above the partition's end, so the group skipped new records.
#[tokio::test(start_paused = true)]
async fn a_promoted_mirror_takes_no_offsets_from_the_consumers_of_its_source() {
    let original = Cluster::with_writes(1, 1, 1, 1, true);
    let copy = Cluster::another(1);
    let theirs = front_end(&original, 1).await;
    let (id, generation) = join(&theirs).await;
    promote_copy(&original, &copy).await;
    let own = front_end(&copy, 2).await;

    let committed = own
        .groups()
        .commit_offsets(member(&id, generation), vec![offset_of(0)], None);

    assert_eq!(committed.await, Err(KafkaError::UnknownMember));
    assert!(join(&own).await.1 > generation);
}

/// Regression: franz-go failed its records if it happened to connect to such a front end.
#[tokio::test(start_paused = true)]
async fn a_front_end_without_the_log_resets_new_connections() {
    const API_VERSIONS: [u8; 14] = [0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0, 0];
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    cluster.rule(|_, _| Some(Fault::LoseRequest));
    front.namespace().clock().sleep(OFFLINE_AFTER * 2).await;
    let security = PortSecurity {
        tls: None,
        logins: LoginOptions::default(),
        allows_plain_secrets: false,
    };
    let listener = ClientListener::bind(
        ([127, 0, 0, 1], 0).into(),
        security,
        100,
        0,
        front.namespace().log(),
    )
    .await
    .unwrap();
    let mut client = TcpStream::connect(listener.address()).await.unwrap();
    client.write_all(&API_VERSIONS).await.unwrap();

    let read = tokio::select! {
        biased;
        read = client.read_u8() => read,
        never = crate::listener::serve(listener, front, CancellationToken::new()) => never,
    };

    assert_eq!(
        read.unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset
    );
}
