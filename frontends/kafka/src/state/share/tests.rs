//! Decisions about share groups that need no front end.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use milonga_objects::Object;
use milonga_wire::Position;

use super::acknowledgements::parse_acknowledgements;
use super::dead_letters::{DeadLetters, Letterhead};
use super::group::{ShareGroup, ShareGroupChange, ShareHeartbeat};
use super::partition::DeliveryOutcome::{Accepted, Exhausted, Released};
use super::partition::{Delivery, DeliveryOutcome, EndedDelivery, SharePartition, ShareUpdate};
use super::sessions::{CLOSING, OPENING, SESSIONS_MAX, SessionStep, ShareClient, ShareSessions};
use crate::protocol::batch::{self, BatchHeader};
use crate::protocol::error::KafkaError;
use crate::protocol::messages::share_groups::AcknowledgementBatch;
use crate::state::catalog::TopicEntry;
use crate::state::page::{BatchEntry, UpdatePlace};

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
fn acknowledgements_ascend_and_have_known_types() {
    let is_valid = |batches: &[(i64, i64, &[i8])]| {
        let batches =
            batches
                .iter()
                .map(|&(first_offset, last_offset, types)| AcknowledgementBatch {
                    first_offset,
                    last_offset,
                    types: types.to_vec(),
                });
        parse_acknowledgements(&batches.collect::<Vec<_>>(), false).is_ok()
    };
    assert!(is_valid(&[(0, 2, &[0, 2, 3]), (3, i64::MAX, &[1])]));
    assert!(!is_valid(&[(0, 2, &[1]), (2, 3, &[1])]));
    for wrong in [
        (-1, 0, &[1][..]),
        (2, 1, &[1]),
        (0, 0, &[]),
        (0, 2, &[1, 1]),
        (0, 0, &[4]),
    ] {
        assert!(!is_valid(&[wrong]), "{wrong:?}");
    }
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
fn sessions_count_their_requests_and_are_limited() {
    let mut sessions = ShareSessions::default();
    let mut send = |member: usize, epoch| {
        let client = ShareClient {
            group: "g".to_owned(),
            member: member.to_string().into(),
        };
        let step = SessionStep {
            epoch,
            is_fetch: true,
            connection: (member % 10_000) as u64,
            ..SessionStep::default()
        };
        KafkaError::code_of(&sessions.advance(&client, step))
    };
    assert_eq!(
        [1, OPENING, 1, 1, 2, CLOSING, 3].map(|it| send(0, it)),
        [122, 0, 0, 123, 0, 0, 122]
    );

    let greedy: Vec<_> = (0..200)
        .map(|it| it * 10_000)
        .filter(|it| send(*it, OPENING) == 0)
        .collect();
    assert_eq!(greedy.len(), 125);
    assert!(greedy.into_iter().all(|member| send(member, CLOSING) == 0));
    assert!((0..SESSIONS_MAX).all(|member| send(member, OPENING) == 0));
    assert_eq!(
        [send(SESSIONS_MAX, OPENING), send(0, 1), send(0, OPENING)],
        [133, 0, 0]
    );
}

#[test]
fn the_gaps_in_a_compacted_batch_get_no_letters_but_deleted_records_do() {
    let whole = batch::tests::batch((-1, -1, -1), 0, &["a", "b", "c"]);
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
