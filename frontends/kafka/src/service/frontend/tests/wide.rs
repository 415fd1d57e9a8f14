//! Transactions over more partitions than a record has streams, and batches larger than a record.

use milonga_store::topics::catalog::PartitionName;
use milonga_store::topics::partitions::partition::BATCH_BYTES_MAX;
use milonga_store::topics::transaction_table::ProducerName;
use milonga_wire::{Request, SequencerRequest, StreamTrim};

use super::offsets::fetch_sizes;
use super::*;

/// Partitions in three groups, and one of each group.
const PARTITIONS: i32 = 130;
const SAMPLES: [i32; 3] = [0, 64, 129];

fn names(count: i32) -> Vec<PartitionName> {
    (0..count).map(|number| ("t".to_owned(), number)).collect()
}

/// Creates the topic, and a producer.
async fn prepare(front: &Frontend, partitions: i32) -> ProducerName {
    let forever = [("retention.ms".to_owned(), "-1".to_owned())];
    let created = front.topics().create("t", Some(partitions), forever.into());
    created.await.unwrap();
    let begun = front
        .transactions()
        .begin_producer(ANYONE, "p", 4_000, None);
    begun.await.unwrap()
}

async fn send(
    front: &Frontend,
    producer: ProducerName,
    number: i32,
    sequence: i32,
) -> Result<u64, KafkaError> {
    let partition = front.partitions().open("t", number).await.unwrap();
    let batch = transactional((producer.id, producer.epoch, sequence), &["a"]);
    let written = front
        .partitions()
        .append(&partition, batch, SendOrder::Unknown, SECOND * 30);
    written.unwrap().await.unwrap()
}

/// Adds partitions to a transaction, and an offset for each.
async fn add(front: &Frontend, producer: ProducerName, partitions: i32) {
    let transactions = front.transactions();
    let added = transactions.add_partitions(ANYONE, "p", producer, names(partitions));
    added.await.unwrap();
    let offset = CommittedOffset {
        offset: 7,
        leader_epoch: -1,
        metadata: String::new(),
    };
    let offsets = names(partitions).into_iter().map(|it| (it, offset.clone()));
    let arrival = transactions.arrival();
    let added =
        transactions.add_offsets(arrival, "p", producer, "g".into(), offsets.collect(), None);
    added.await.unwrap();
}

/// The last stable offset of a partition, and the number of its aborted transactions.
async fn outcome(front: &Frontend, number: i32) -> (u64, usize) {
    let (_, aborted) = read_all(front, "t", number).await;
    let partition = front.partitions().open("t", number).await.unwrap();
    (
        partition.view.read_stale(Partition::last_stable_offset),
        aborted.len(),
    )
}

async fn committed_offsets(front: &Frontend) -> usize {
    let count = |catalog: &Catalog| catalog.groups.get("g").map_or(0, |it| it.offsets.len());
    front.namespace().read(count).await.unwrap()
}

/// Cuts `front` off after `appends` appends for transactions. `work` goes on after `Cluster::heal`.
async fn interrupt(
    cluster: &Cluster,
    front: &Frontend,
    appends: u32,
    work: impl Future<Output = Result<(), KafkaError>> + Send + 'static,
) -> tokio::task::JoinHandle<Result<(), KafkaError>> {
    let table = front.namespace().transactions.stream();
    let mut count = 0;
    cluster.rule(move |_, request| {
        let Request::Sequencer(SequencerRequest::Tokens { streams, .. }) = request else {
            return None;
        };
        let is_counted = streams.len() > 1 || streams.contains(&table);
        count += u32::from(is_counted);
        (is_counted && count > appends).then_some(Fault::LoseRequest)
    });
    let work = tokio::spawn(work);
    front.log().host().clock.sleep(SECOND / 4).await;
    cluster.heal();
    cluster.cut(front.log().caller().name.as_str(), "q-0");
    work
}

/// KAFKA-5, KAFKA-13. The appends are the decision, its outcome, three groups of markers, and the
/// finish. The rest of them arrive during the next transaction.
#[tokio::test(start_paused = true)]
async fn a_wide_transaction_ends_whole_wherever_its_front_end_stops() {
    let commits = (0..=6).map(|appends| (true, appends));
    for (commits, appends) in commits.chain((1..=4).map(|appends| (false, appends))) {
        let cluster = Cluster::new(1, 1, 8, 1);
        let failing = front_end(&cluster, 1).await;
        let other = front_end(&cluster, 2).await;
        let producer = prepare(&failing, PARTITIONS).await;
        add(&failing, producer, PARTITIONS).await;
        for number in SAMPLES {
            send(&other, producer, number, 0).await.unwrap();
        }
        let front = failing.clone();
        let end = async move {
            front
                .transactions()
                .end(ANYONE, "p", producer, commits)
                .await
        };

        let late = interrupt(&cluster, &failing, appends, end).await;
        other.log().host().clock.sleep(SECOND * 4).await;

        let mut next = (producer, 1);
        if appends == 0 {
            let begun = other
                .transactions()
                .begin_producer(ANYONE, "p", 4_000, None);
            next = (begun.await.unwrap(), 0);
        }
        let is_committed = commits && appends > 0;
        let expected = (2, usize::from(!is_committed));
        assert_eq!(committed_offsets(&other).await > 0, is_committed);
        for number in SAMPLES {
            assert_eq!(outcome(&other, number).await, expected, "{appends}");
        }
        add(&other, next.0, PARTITIONS).await;
        for number in SAMPLES {
            send(&other, next.0, number, next.1).await.unwrap();
        }
        cluster.heal();
        assert_eq!(late.await.unwrap().is_ok(), appends > 0, "{appends}");
        for number in SAMPLES {
            assert_eq!(
                outcome(&other, number).await,
                expected,
                "the next one is open"
            );
        }
    }
}

/// KAFKA-13: no marker would follow, so a late batch would hold back all consumers.
#[tokio::test(start_paused = true)]
async fn partitions_do_not_join_a_transaction_after_its_markers() {
    for appends in 1..=3 {
        let cluster = Cluster::new(1, 1, 8, 1);
        let failing = front_end(&cluster, 1).await;
        let other = front_end(&cluster, 2).await;
        let producer = prepare(&failing, PARTITIONS).await;
        let front = failing.clone();
        let add = async move {
            front
                .transactions()
                .add_partitions(ANYONE, "p", producer, names(PARTITIONS))
                .await
        };
        let late = interrupt(&cluster, &failing, appends, add).await;
        other
            .transactions()
            .end(ANYONE, "p", producer, false)
            .await
            .unwrap();

        cluster.heal();
        late.await.unwrap().unwrap();

        for number in SAMPLES {
            let refused = send(&other, producer, number, 0).await;
            assert_eq!(refused, Err(KafkaError::InvalidTransactionState));
        }
    }
}

/// KAFKA-5: a producer that goes on at another front end does not wait for the background work.
#[tokio::test(start_paused = true)]
async fn the_next_transaction_begins_after_the_missing_markers() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let failing = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    let producer = prepare(&failing, PARTITIONS).await;
    add(&failing, producer, PARTITIONS).await;
    send(&other, producer, 0, 0).await.unwrap();
    let front = failing.clone();
    let end = async move { front.transactions().end(ANYONE, "p", producer, true).await };
    let _late = interrupt(&cluster, &failing, 2, end).await;
    let partition = other.partitions().open("t", 0).await.unwrap();
    other
        .transactions()
        .abort_orphans(&partition.view)
        .await
        .unwrap();
    assert_eq!(outcome(&other, 0).await, (0, 0));

    add(&other, producer, 1).await;

    assert_eq!(outcome(&other, 0).await, (2, 0));
}

/// Its coordinator loads none of the partitions, and needs no space for bulk writers.
#[tokio::test(start_paused = true)]
async fn a_transaction_over_two_thousand_partitions_commits_on_a_full_disk() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let coordinator = front_end(&cluster, 1).await;
    let producer = prepare(&coordinator, 2_000).await;
    add(&coordinator, producer, 2_000).await;
    let leader = front_end(&cluster, 2).await;
    for number in (0..2_000).step_by(63) {
        send(&leader, producer, number, 0).await.unwrap();
    }
    cluster.refuse_bulk("u-00");

    coordinator
        .transactions()
        .end(ANYONE, "p", producer, true)
        .await
        .unwrap();

    assert_eq!(coordinator.partitions().list().len(), 0);
    assert_eq!(committed_offsets(&leader).await, 2_000);
    for number in (0..2_000).step_by(63) {
        assert_eq!(outcome(&leader, number).await, (2, 0));
    }
}

/// A batch of an idempotent producer with exactly this size.
fn batch_of(bytes: usize, sequence: i32) -> Bytes {
    let with_value = |length| batch((7, 0, sequence), 0, &[&"v".repeat(length)]);
    let overhead = with_value(bytes - 100).len() - (bytes - 100);
    with_value(bytes - overhead)
}

/// KAFKA-3, with Kafka's default limit and with the highest one.
#[tokio::test(start_paused = true)]
async fn large_batches_are_stored_once_and_read_back_whole() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let limit = [("max.message.bytes".to_owned(), BATCH_BYTES_MAX.to_string())];
    front
        .topics()
        .create("t", None, limit.into())
        .await
        .unwrap();
    let sent = [batch_of(1_048_588, 0), batch_of(BATCH_BYTES_MAX, 1)];

    for index in [0, 1, 0] {
        assert_eq!(
            write(&front, "t", sent[index].clone()).await,
            Ok(index as u64)
        );
    }

    let partition = front.partitions().open("t", 0).await.unwrap();
    partition.view.snapshot().await.unwrap();
    let other = front_end(&cluster, 2).await;
    let (stored, _) = read_all(&other, "t", 0).await;
    assert!(stored.iter().map(|(_, batch)| batch).eq(&sent));
    assert_eq!(fetch_sizes(&other, &["t"], 1).await, [1_048_588]);
}

/// Consumers would never get past it.
#[tokio::test(start_paused = true)]
async fn a_large_batch_is_given_up_if_a_later_part_is_declared_lost() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    write(&front, "t", batch_of(1_048_588, 0)).await.unwrap();
    let partition = front.partitions().open("t", 0).await.unwrap();
    let lost = partition.view.applied().unwrap().next();
    partition.view.snapshot().await.unwrap();
    drop((partition, front));
    cluster.damage("u-00", lost.0);
    let request = ChangeRequest::DeclareLost(Span::one(lost));
    let admin = connect_as(&cluster, Role::Admin);
    admin.control().apply(&request, "test").await.unwrap();

    let front = front_end(&cluster, 1).await;
    front.cleaner().clean_up_at(0).await.unwrap();

    assert!(read_all(&front, "t", 0).await.0[0].1.len() < 100);
}

/// Creates the topic again, and trims that from the catalogue. The old partitions are still there.
async fn recreate_and_trim(cluster: &Cluster, front: &Frontend) {
    let created = front.namespace().topic("t", |it| it.created).unwrap();
    let delete = CatalogUpdate::DeleteTopic {
        name: "t".into(),
        created,
    };
    front.namespace().change(&delete).await.unwrap();
    create(front, "t").await;
    let catalog = &front.namespace().catalog;
    let trims = [StreamTrim {
        stream: catalog.stream(),
        to: catalog.snapshot().await.unwrap().as_of,
    }];
    let admin = connect_as(cluster, Role::Control);
    admin.trim_streams(&trims).await.unwrap();
}

/// KAFKA-5: a partition that misses the marker of a commit would later abort the transaction.
#[tokio::test(start_paused = true)]
async fn a_catalogue_that_a_trim_has_stopped_leads_to_no_deleted_topic() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let slow = front_end(&cluster, 2).await;
    create(&front, "t").await;
    assert_eq!(write(&slow, "t", batch(PLAIN, 0, &["a"])).await, Ok(0));

    recreate_and_trim(&cluster, &front).await;
    let written = write(&slow, "t", batch(PLAIN, 0, &["b"])).await;
    assert_eq!(written, Err(KafkaError::UnknownTopic));

    recreate_and_trim(&cluster, &front).await;
    slow.namespace().transactions.sync().await.unwrap();
    slow.namespace().catalog.read_local(|_| ()).unwrap_err();
    let marked = slow.partitions().streams_of(&names(1)).await;
    assert_eq!(marked, front.partitions().streams_of(&names(1)).await);
}
