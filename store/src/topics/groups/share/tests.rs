//! Decisions about share groups that need no front end.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use milonga_objects::Object;
use milonga_wire::Position;

use super::dead_letters::{DeadLetters, Letterhead};
use super::group::{ShareGroup, ShareGroupChange, ShareHeartbeat};
use super::partition::DeliveryOutcome::{Accepted, Exhausted, Released};
use super::partition::{Delivery, DeliveryOutcome, EndedDelivery, SharePartition, ShareUpdate};
use crate::topics::catalog::TopicEntry;
use crate::topics::error::KafkaError;
use crate::topics::partitions::page::{BatchEntry, UpdatePlace};
use crate::topics::records::batch::{self, BatchHeader};

fn ended(offsets: Range<u64>, count: i16, outcome: DeliveryOutcome) -> EndedDelivery {
    (Delivery { offsets, count }, outcome)
}

/// KAFKA-50. A former leader may write the outcome of a delivery that the next one has repeated.
#[test]
fn a_delivery_has_one_outcome_and_a_refused_update_has_no_effect() {
    let mut partition = SharePartition::default();
    let mut apply = |update| partition.apply(Position(1), update);
    apply(ShareUpdate::Start(10)).unwrap();
    apply(ShareUpdate::End(vec![
        ended(10..12, 1, Accepted),
        ended(12..14, 1, Released),
    ]))
    .unwrap();

    apply(ShareUpdate::Start(0)).unwrap();
    for late in [
        ended(11..12, 1, Released),
        ended(13..15, 1, Accepted),
        ended(15..15, 1, Accepted),
    ] {
        let both = ShareUpdate::End(vec![ended(20..21, 1, Accepted), late]);
        assert_eq!(apply(both), Err(KafkaError::InvalidRecordState));
    }

    let pending: Vec<_> = partition
        .pending_in(0..30)
        .map(|it| (it.offsets, it.count))
        .collect();
    assert_eq!(pending, [(12..14, 2), (14..30, 1)]);
}

#[test]
fn every_member_has_a_partition_and_every_partition_a_member() {
    for partitions in 1..=7 {
        let topic = TopicEntry {
            created: Position(1),
            partitions,
            settings: BTreeMap::new(),
        };
        let topics = [("t".to_owned(), topic)].into();
        let mut group = ShareGroup::default();
        for members in 1..=7 {
            let join = ShareGroupChange::Heartbeat(ShareHeartbeat {
                member: members.to_string(),
                topics: Some(["t".to_owned(), "missing".to_owned()].into()),
                ..ShareHeartbeat::default()
            });
            group = group.changed(Position(2), join, &topics).unwrap();

            let shares: Vec<_> = group
                .assign(|_| true)
                .into_values()
                .map(|it| it["t"].clone())
                .collect();

            assert_eq!(shares.len(), members);
            assert!((0..partitions).all(|it| shares.concat().contains(&it)));
            assert!(
                shares
                    .iter()
                    .all(|it| it.len().abs_diff(shares[0].len()) <= 1)
            );
        }
    }
}

#[test]
fn the_gaps_in_a_compacted_batch_get_no_letters_but_deleted_records_do() {
    let whole = batch::testing::batch((-1, -1, -1), 0, &["a", "b", "c"]);
    let header = BatchHeader::parse(&whole).unwrap();
    let unpacked = batch::unpack(&whole).unwrap();
    let records = batch::keyed_records(&header, &unpacked).unwrap();
    let entry = BatchEntry::new(5, UpdatePlace::at(Position(1)), &header, 0);
    let source = (entry, batch::retain(&whole, &[records[0], records[2]]));
    let head = Letterhead {
        group: "g",
        topic: "t",
        partition: 0,
        copies_records: true,
        time_ms: 1,
    };
    let mut dead = VecDeque::from([ended(4..9, 5, Exhausted)]);
    let mut taken = DeadLetters::default();

    taken.take(&head, &mut dead, None);
    taken.take(&head, &mut dead, Some(&source));

    let values: Vec<_> = taken.letters.iter().map(|it| it.value.clone()).collect();
    assert_eq!(values, [None, Some("a".into()), Some("c".into())]);
    assert_eq!(
        taken.letters[0].headers.last().unwrap().0,
        "__dlq.errors.omitted"
    );
    assert_eq!(dead, [ended(8..9, 5, Exhausted)]);
}
