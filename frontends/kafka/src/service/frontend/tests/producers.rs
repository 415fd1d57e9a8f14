//! Idempotent producers whose batches fail while later ones are on their way.

use super::*;

const RETRY: (i16, i64) = (KafkaError::NotWritten as i16, -1);

/// Sends the batch with this sequence number. Returns the error code and the offset.
async fn send(client: &mut DuplexStream, sequence: i32) -> (i16, i64) {
    send_batch(client, &batch((7, 0, sequence), 0, &["a"])).await
}

/// KAFKA-10. Regression: librdkafka took the gap for its own, raised its epoch, and sent a batch of
/// another partition as a new one, though that was written.
#[tokio::test(start_paused = true)]
async fn a_batch_behind_one_that_the_log_refused_is_retried() {
    for (written, changes_front_end) in [(1, false), (1, true), (0, false), (0, true)] {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = front_end(&cluster, 1).await;
        create(&front, "t").await;
        let mut client = connection_to(&front);
        for sequence in 0..written {
            assert_eq!(send(&mut client, sequence).await, (0, sequence.into()));
        }

        for _round in 0..2 {
            cluster.full("u-00", true);
            assert_eq!(send(&mut client, written).await, RETRY);
            cluster.full("u-00", false);
            if changes_front_end {
                client = connection_to(&front_end(&cluster, 2).await);
            }
            assert_eq!(send(&mut client, written + 1).await, RETRY);
            assert_eq!(send(&mut client, written + 2).await, RETRY);
        }

        for sequence in written..written + 3 {
            assert_eq!(send(&mut client, sequence).await, (0, sequence.into()));
        }
    }
}

/// A producer that has given up a batch, or whose records a restored copy lacks, must not retry
/// forever.
#[tokio::test(start_paused = true)]
async fn a_gap_that_the_producer_does_not_close_is_reported() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    create(&front, "t").await;
    let mut client = connection_to(&front);
    assert_eq!(send(&mut client, 0).await, (0, 0));

    assert_eq!(send(&mut client, 2).await, RETRY);
    assert_eq!(send(&mut client, 3).await, RETRY);

    let gap = (KafkaError::OutOfOrderSequence.code(), -1);
    assert_eq!(send(&mut client, 2).await, gap);
}

/// Its topic may have been created again. Kafka accepts any first sequence number, too.
#[tokio::test(start_paused = true)]
async fn an_unknown_producer_goes_on_with_the_batch_that_it_retries_first() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    create(&front, "t").await;
    let mut client = connection_to(&front);

    assert_eq!(send(&mut client, 5).await, RETRY);
    assert_eq!(send(&mut client, 6).await, RETRY);

    assert_eq!(send(&mut client, 5).await, (0, 0));
    assert_eq!(send(&mut client, 6).await, (0, 1));
}

/// The application would be told that a record is not there, and might send it again.
#[tokio::test(start_paused = true)]
async fn a_stored_batch_is_not_refused_for_settings_that_changed_before_its_retry() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    create(&front, "t").await;
    assert_eq!(send(&mut connection_to(&front), 0).await, (0, 0));
    let needs_keys = CatalogUpdate::Configure {
        name: "t".to_owned(),
        settings: [("cleanup.policy".to_owned(), Some("compact".to_owned()))].into(),
    };
    other.namespace().change(&needs_keys).await.unwrap();

    let mut client = connection_to(&other);

    assert_eq!(send(&mut client, 0).await, (0, 0));
    let refused = (KafkaError::InvalidRecord.code(), -1);
    assert_eq!(send(&mut client, 1).await, refused);
}
