//! Reads of committed records, as clients do them.

use std::collections::BTreeSet;

use super::super::client::only;
use super::super::*;
use super::world::{PARTITIONS, Route, World};
use crate::protocol::messages::records::{
    FetchPartition, FetchRequest, FetchedPartition, READ_COMMITTED,
};

/// The partition and the offset of a record.
pub(super) type Place = (i32, i64);
pub(super) type Records = BTreeMap<Place, String>;

/// Returns the committed records from a place on, and the next offset.
pub(super) async fn fetch_committed(
    world: &World,
    route: Route<'_>,
    topic: &str,
    from: Place,
) -> (Records, i64) {
    let wanted = FetchPartition {
        partition: from.0,
        fetch_offset: from.1,
        partition_max_bytes: i32::MAX,
        ..Default::default()
    };
    let request = FetchRequest {
        max_bytes: i32::MAX,
        isolation_level: READ_COMMITTED,
        topics: only(topic, wanted),
        ..Default::default()
    };
    let response = world.retry(route, 12, &request, |it| {
        it.topics[0].partitions[0].error_code
    });
    committed_in(&response.await.unwrap().topics[0].partitions[0], from.1)
}

/// An abort counts from its first offset up to the marker.
fn committed_in(fetched: &FetchedPartition, mut next: i64) -> (Records, i64) {
    let mut aborted = fetched.aborted_transactions.clone().unwrap();
    let mut ignored = BTreeSet::new();
    let mut records = Records::new();
    for (first, batch) in split_batches(fetched.records.0.concat().into()) {
        let header = BatchHeader::parse(&batch).unwrap();
        assert_eq!(first, next, "KAFKA-2");
        next += i64::from(header.records);
        let begun = aborted.extract_if(.., |it| it.first_offset <= first);
        ignored.extend(begun.map(|it| it.producer_id));
        if header.is_control() {
            ignored.remove(&header.producer);
        } else if !ignored.contains(&header.producer) {
            records.extend(
                (first..)
                    .map(|it| (fetched.partition, it))
                    .zip(values(&batch)),
            );
        }
    }
    (records, next)
}

/// The batches of a response, each with its first offset.
pub(super) fn split_batches(mut rest: Bytes) -> Vec<(i64, Bytes)> {
    let mut batches = vec![];
    while !rest.is_empty() {
        let mut head = rest.clone();
        batches.push((head.get_i64(), rest.split_to(12 + head.get_u32() as usize)));
    }
    batches
}

/// All committed records of a topic whose transactions have ended, at one front end.
pub(super) async fn read_topic(world: &World, port: u16, topic: &str) -> Records {
    let front = world.front_end(port).unwrap();
    let mut all = Records::new();
    for number in 0..PARTITIONS {
        let partition = front.partitions().open(topic, number).await.unwrap();
        let ends = partition
            .view
            .read(|it: &Partition| (it.bounds().1, it.last_stable_offset()));
        let (end, stable) = ends.await.unwrap();
        assert_eq!(stable, end, "a transaction is open");
        let mut offset = 0;
        while offset < end.cast_signed() {
            let (records, next) =
                fetch_committed(world, Route::Port(port), topic, (number, offset)).await;
            all.extend(records);
            offset = next;
        }
    }
    all
}
