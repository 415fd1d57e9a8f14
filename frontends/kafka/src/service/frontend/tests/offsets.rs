//! Requests that write, find or delete records.

use milonga_store::topics::records::batch::with_latest_ms;

use super::*;
use crate::service::connection::ConnectionError;

/// Sends `body`, followed by a number for each of some entries for partition 0 of the topic `t`.
async fn call_with_numbers(
    front: &Frontend,
    api: ApiKey,
    mut body: Writer,
    numbers: &[i64],
) -> Reader {
    let entries = numbers.iter().map(|number| (0, *number));
    let topics = vec![("t".to_owned(), entries.collect())];
    body.topics(&topics, |body, number| body.i64(*number));
    if api == ApiKey::DeleteRecords {
        let timeout_ms = 1_000;
        body.i32(timeout_ms);
    }
    call(front, api, 1 + i16::from(api == ApiKey::ListOffsets), body).await
}

/// Error code, time and offset of the first committed record at or after each of the times.
async fn search(front: &Frontend, times_ms: &[i64]) -> Vec<(i16, i64, i64)> {
    let mut head = Writer::default();
    head.i32(-1);
    head.i8(1);
    let mut response = call_with_numbers(front, ApiKey::ListOffsets, head, times_ms).await;
    let found = response.topics(|body| Ok((body.i16()?, body.i64()?, body.i64()?)));
    let (_, found) = found.unwrap().remove(0);
    found.into_iter().map(|(_, found)| found).collect()
}

/// The error code of a deletion.
async fn delete(front: &Frontend, below: i64) -> i16 {
    let mut response =
        call_with_numbers(front, ApiKey::DeleteRecords, Writer::default(), &[below]).await;
    let deleted = response.topics(|body| body.i64().and(body.i16()));
    deleted.unwrap()[0].1[0].1
}

/// Regression: sarama's records were deleted within a minute, and no search found them.
#[tokio::test(start_paused = true)]
async fn batches_without_a_latest_time_are_kept_and_found_by_the_times_of_their_records() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let now_ms = front.log().host().clock.wall_ms().cast_signed();
    let sent = with_latest_ms(&batch(PLAIN, now_ms, &["a", "b"]), -1);
    // This record has no time at all.
    write(&front, "t", batch(PLAIN, -1, &["a"])).await.unwrap();
    front
        .cleaner()
        .clean_up_at(now_ms.cast_unsigned())
        .await
        .unwrap();
    assert_eq!(bounds(&front, "t").await, (0, 1));

    let (mut client, server) = duplex(1 << 10);
    let serving = front.clone();
    tokio::spawn(async move { serving.serve(server, "h").await });
    client.write_all(&produce_batch(0, &sent)).await.unwrap();
    assert_eq!(produced(&answer(&mut client).await.unwrap()), (0, 1));

    assert_eq!(
        search(&front, &[now_ms + 1]).await,
        [(0, now_ms + 1_000, 2)]
    );
    front
        .cleaner()
        .clean_up_at(2 * now_ms.cast_unsigned())
        .await
        .unwrap();
    assert_eq!(bounds(&front, "t").await, (3, 3));
}

/// Regression: every negative offset deleted all records, also librdkafka's for "none committed".
#[tokio::test(start_paused = true)]
async fn only_the_offset_minus_one_deletes_all_records() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    write(&front, "t", batch(PLAIN, 0, &["a"])).await.unwrap();

    for below in [-2, -1_001] {
        let code = delete(&front, below).await;
        assert_eq!(code, KafkaError::OffsetOutOfRange.code());
    }
    assert_eq!(bounds(&front, "t").await, (0, 1));
    assert_eq!(delete(&front, -1).await, 0);
    assert_eq!(bounds(&front, "t").await, (1, 1));
}

/// As in Kafka: they may be the only values of their keys.
#[tokio::test(start_paused = true)]
async fn records_of_a_topic_that_is_only_compacted_are_not_deleted_by_offset() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let settings = BTreeMap::from([("cleanup.policy".to_owned(), "compact".to_owned())]);
    front.topics().create("t", None, settings).await.unwrap();

    assert_eq!(delete(&front, -1).await, 44);
}

/// Regression: it returned offsets inside an open transaction, and the times of deleted records.
#[tokio::test(start_paused = true)]
async fn a_search_by_time_finds_only_records_that_its_client_can_read() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let sent = batch(PLAIN, 50, &["a", "b"]);
    write(&front, "t", sent).await.unwrap();
    delete(&front, 1).await;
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
    let open = transactional((producer.id, producer.epoch, 0), &["c", "d", "e"]);
    write(&front, "t", open).await.unwrap();

    assert_eq!(search(&front, &[0]).await, [(0, 1_050, 1)]);
    assert_eq!(search(&front, &[2_000]).await, [(0, -1, -1)]);
    // Each search may read all batches' times, and one batch.
    let repeated = KafkaError::InvalidRequest.code();
    assert_eq!(search(&front, &[0, 0]).await[1].0, repeated);
}

/// As in Kafka. Regression: its client went on writing to a front end that stored nothing.
#[tokio::test(start_paused = true)]
async fn a_refused_write_without_acknowledgement_ends_its_connection() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let (mut client, server) = duplex(1 << 10);
    let mut request = produce(0);
    // The field `acks`.
    request[16..18].fill(0);
    client.write_all(&request).await.unwrap();

    let ended = front.serve(server, "h").await;

    let code = KafkaError::UnknownTopic.code();
    assert!(matches!(ended, Err(ConnectionError::Refused(found)) if found == code));
}

/// Regression: sarama 1.41 to 1.45 send this version whatever is offered, and could not read.
#[tokio::test(start_paused = true)]
async fn a_search_with_leader_epochs_is_answered_with_the_epoch() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    write(&front, "t", batch(PLAIN, 0, &["a"])).await.unwrap();
    let mut request = Writer::default();
    request.i32(-1);
    request.i8(0);
    request.topics(&vec![("t".to_owned(), vec![(0, ())])], |request, ()| {
        let leader_epoch = -1;
        let latest = -1;
        request.i32(leader_epoch);
        request.i64(latest);
    });

    let mut response = call(&front, ApiKey::ListOffsets, 4, request).await;

    let found = response.topics(|body| Ok((body.i16()?, body.i64()?, body.i64()?, body.i32()?)));
    assert_eq!(found.unwrap()[0].1, [(0, (0, -1, 1, 0))]);
}

/// Regression: sarama's commits ended the connection.
#[tokio::test(start_paused = true)]
async fn a_commit_with_a_time_for_each_partition_counts() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let mut request = Writer::default();
    request.string("g");
    request.i32(-1);
    request.string("");
    request.topics(&vec![("t".to_owned(), vec![(0, ())])], |request, ()| {
        let offset = 7;
        let time_ms = -1;
        request.i64(offset);
        request.i64(time_ms);
        request.string("note");
    });

    call(&front, ApiKey::OffsetCommit, 1, request).await;

    let saved = front
        .namespace()
        .read(|catalog| catalog.groups["g"].offsets.values().next().cloned());
    let offset = 7;
    let metadata = "note".to_owned();
    assert_eq!(
        saved.await,
        Ok(Some(CommittedOffset {
            offset,
            leader_epoch: -1,
            metadata
        }))
    );
}

/// Some clients fill Kafka's limit of 100 MiB by default.
#[tokio::test(start_paused = true)]
async fn only_writes_may_exceed_16_mib() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let (mut client, server) = duplex(1 << 20);
    let serving = tokio::spawn(async move { front.serve(server, "h").await });
    // Bytes behind the last field are ignored.
    let enlarged = |mut request: Vec<u8>| {
        request.resize(4 + (17 << 20), 0);
        request[..4].copy_from_slice(&(17_u32 << 20).to_be_bytes());
        request
    };

    client.write_all(&enlarged(produce(0))).await.unwrap();
    assert_eq!(produced(&answer(&mut client).await.unwrap()), (0, 0));
    client.write_all(&enlarged(fetch(0))).await.unwrap();

    let ended = serving.await.unwrap();
    assert!(matches!(ended, Err(ConnectionError::Malformed(_))));
}

/// Regression: the group skipped the first records of the new topic, and the producer failed
/// fatally.
#[tokio::test(start_paused = true)]
async fn a_topic_that_is_created_again_takes_over_no_offset_and_no_sequence() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    let producer = front
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    for topic in ["t", "kept"] {
        create(&front, topic).await;
        let offset = 5;
        let metadata = String::new();
        let read = vec![(
            (topic.to_owned(), 0),
            CommittedOffset {
                offset,
                leader_epoch: -1,
                metadata,
            },
        )];
        front
            .transactions()
            .add_offsets(
                front.transactions().arrival(),
                "p",
                producer,
                "g".into(),
                read,
                None,
            )
            .await
            .unwrap();
    }
    let mut unknown = Writer::default();
    ["p", "g"].iter().for_each(|name| unknown.string(name));
    unknown.i64(producer.id);
    unknown.i16(producer.epoch);
    unknown.topics(
        &vec![("elsewhere".to_owned(), vec![(0, ())])],
        |body, ()| {
            body.i64(5);
            body.nullable_string(None);
        },
    );
    let mut refused = call(&front, ApiKey::TxnOffsetCommit, 1, unknown).await;
    assert_eq!(
        refused.topics(Reader::i16).unwrap()[0].1,
        [(0, KafkaError::UnknownTopic.code())]
    );
    front.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    create(&front, "t").await;

    front
        .transactions()
        .end(ANYONE, "p", producer, true)
        .await
        .unwrap();

    let offsets = front
        .namespace()
        .read(|catalog| catalog.groups["g"].offsets.clone());
    assert!(
        offsets
            .await
            .unwrap()
            .into_keys()
            .eq([("kept".to_owned(), 0)])
    );
    let added =
        front
            .transactions()
            .add_partitions(ANYONE, "p", producer, vec![("t".to_owned(), 0)]);
    added.await.unwrap();
    let next = transactional((producer.id, producer.epoch, 7), &["a"]);
    assert_eq!(write(&front, "t", next).await, Err(KafkaError::NotWritten));
}

/// The sizes of the records that a fetch from offset 0 of each of `topics` returns.
pub(super) async fn fetch_sizes(front: &Frontend, topics: &[&str], bytes_max: i32) -> Vec<usize> {
    let mut body = Writer::default();
    for replica_wait_min_max in [-1, 0, 0, bytes_max] {
        body.i32(replica_wait_min_max);
    }
    body.i8(0);
    let topics = topics.iter().map(|it| ((*it).to_owned(), vec![(0, ())]));
    body.topics(&topics.collect(), |body, ()| {
        body.i64(0);
        body.i32(i32::MAX);
    });
    let mut response = call(front, ApiKey::Fetch, 4, body).await;
    let found = response.topics(|body| {
        let error = body.i16()?;
        let _high = body.i64()?;
        let _stable = body.i64()?;
        let _aborted = body.i32()?;
        assert_eq!(error, 0);
        body.bytes()
    });
    found.unwrap().iter().map(|it| it.1[0].1.len()).collect()
}

/// Regression: a later partition's batch exceeded the limit, and librdkafka refused the response.
#[tokio::test(start_paused = true)]
async fn only_the_first_batch_of_a_fetch_exceeds_its_limit() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    let sent = batch(PLAIN, 0, &["a"]);
    let size = sent.len();
    for topic in ["t", "u"] {
        create(&front, topic).await;
        write(&front, topic, sent.clone()).await.unwrap();
    }

    for (limit, second) in [(1, 0), (2 * size - 1, 0), (2 * size, size)] {
        let sizes = fetch_sizes(&front, &["t", "u"], limit.try_into().unwrap());
        assert_eq!(sizes.await, [size, second]);
    }
}

/// Regression: until its next sync, a front end served the records of the deleted topic, began
/// transactions there, and kept its offsets for the new one.
#[tokio::test(start_paused = true)]
async fn a_topic_that_another_front_end_deleted_leaves_nothing_behind() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    let producer = front
        .transactions()
        .begin_producer(ANYONE, "p", 60_000, None)
        .await
        .unwrap();
    let delete_used = async || {
        write(&front, "t", batch(PLAIN, 0, &["old"])).await.unwrap();
        other.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    };
    create(&front, "t").await;

    delete_used().await;
    let mut commit = Writer::default();
    commit.string("g");
    commit.i32(-1);
    commit.string("");
    commit.i64(-1);
    commit.topics(&vec![("t".to_owned(), vec![(0, ())])], |commit, ()| {
        commit.i64(1);
        commit.string("");
    });
    call(&front, ApiKey::OffsetCommit, 3, commit).await;
    create(&other, "t").await;
    let kept = front
        .namespace()
        .read(|catalog| catalog.groups["g"].offsets.len());
    assert_eq!(kept.await, Ok(0));

    delete_used().await;
    create(&other, "t").await;
    front.log().host().clock.sleep(SECOND / 50).await;
    assert_eq!(fetch_sizes(&front, &["t"], 1 << 20).await, [0]);

    delete_used().await;
    create(&other, "t").await;
    let added =
        front
            .transactions()
            .add_partitions(ANYONE, "p", producer, vec![("t".to_owned(), 0)]);
    added.await.unwrap();
    let first = transactional((producer.id, producer.epoch, 0), &["new"]);
    assert_eq!(write(&other, "t", first).await, Ok(0));
}
