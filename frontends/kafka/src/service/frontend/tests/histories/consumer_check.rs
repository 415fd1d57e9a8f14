//! The check of what the members of a `consumer` group saw.
//!
//! - KAFKA-86 A member gets a partition only once the others have given it up or outlived their
//!   sessions, and those can then commit nothing for it. It goes on between the last confirmed
//!   commit and the last record that was processed.

use std::collections::BTreeMap;

use super::reading::Place;
use super::{Verdict, require};

const SESSION_MS: u64 = 45_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum ConsumerEvent {
    /// A heartbeat has succeeded.
    Renewed {
        sent_ms: u64,
    },
    Took {
        partition: i32,
        now_ms: u64,
    },
    GaveUp(i32),
    /// The member has read the committed offset.
    Resumed(Place),
    /// It has processed all below a place, and is about to commit that.
    Processed(Place),
    Committed(Place),
}

/// Events in the order of time, each with the number of its consumer.
pub(super) type ConsumerHistory = Vec<(u8, ConsumerEvent)>;

#[derive(Default)]
struct ConsumerChecker {
    /// By consumer.
    session_ends_ms: BTreeMap<u8, u64>,
    may_commit: BTreeMap<u8, bool>,
    /// By partition.
    holders: BTreeMap<i32, u8>,
    processed: BTreeMap<i32, i64>,
    committed: BTreeMap<i32, i64>,
}

pub(super) fn check_consumers(history: &[(u8, ConsumerEvent)]) -> Verdict {
    let mut checker = ConsumerChecker::default();
    history.iter().try_for_each(|it| checker.note(it.0, it.1))
}

impl ConsumerChecker {
    fn note(&mut self, consumer: u8, event: ConsumerEvent) -> Verdict {
        let require = |holds, rule| require(holds, rule, (consumer, event));
        match event {
            ConsumerEvent::Renewed { sent_ms } => {
                self.session_ends_ms.insert(consumer, sent_ms + SESSION_MS);
            }
            ConsumerEvent::Took { partition, now_ms } => {
                let other = self.holders.insert(partition, consumer);
                require(
                    other.is_none_or(|it| self.session_ends_ms[&it] <= now_ms),
                    "two holders",
                )?;
            }
            ConsumerEvent::GaveUp(partition) => {
                self.holders
                    .retain(|it, holder| (*it, *holder) != (partition, consumer));
            }
            ConsumerEvent::Resumed((partition, offset)) => {
                require(
                    offset <= *self.processed.entry(partition).or_default(),
                    "skipped",
                )?;
                require(
                    offset >= *self.committed.entry(partition).or_default(),
                    "went back",
                )?;
            }
            ConsumerEvent::Processed(place) => {
                let holds = self.holders.get(&place.0) == Some(&consumer);
                self.may_commit.insert(consumer, holds);
                raise(&mut self.processed, place);
            }
            ConsumerEvent::Committed(place) => {
                require(self.may_commit[&consumer], "not fenced")?;
                raise(&mut self.committed, place);
            }
        }
        Ok(())
    }
}

fn raise(offsets: &mut BTreeMap<i32, i64>, (partition, offset): Place) {
    let highest = offsets.entry(partition).or_default();
    *highest = offset.max(*highest);
}

#[test]
fn wrong_histories_of_consumers_are_found() {
    use ConsumerEvent::{Committed, GaveUp, Processed, Renewed, Resumed, Took};
    let took = |now_ms| Took {
        partition: 0,
        now_ms,
    };
    let start = [
        Renewed { sent_ms: 0 },
        took(0),
        Processed((0, 2)),
        Committed((0, 2)),
        Processed((0, 4)),
    ];
    let (expired, commit) = ((2, took(SESSION_MS)), (1, Committed((0, 4))));
    for (rest, expected) in [
        (
            &[(1, GaveUp(0)), (2, took(1)), (2, Resumed((0, 4)))][..],
            Ok(()),
        ),
        (&[expired, commit], Ok(())),
        (&[(2, took(SESSION_MS - 1))], Err("two holders")),
        (&[expired, (2, Resumed((0, 5)))], Err("skipped")),
        (&[expired, (2, Resumed((0, 1)))], Err("went back")),
        (
            &[expired, (1, Processed((0, 4))), commit],
            Err("not fenced"),
        ),
    ] {
        let history = [&start.map(|it| (1, it)), rest].concat();
        assert_eq!(check_consumers(&history).map_err(|it| it.0), expected);
    }
}
