//! I21: a record is collected only if all its streams were trimmed past it, and is not read again
//! once those trims have returned. The reader of a stream never gets a tombstone.
//!
//! I7 and I9 add that this reader is told of the trims of its own stream, and of no others.

use milonga_wire::{Position, StreamId};

use super::streams::{known, streams_by_value};
use crate::history::{Call, Completion, Links, Observation, Operation};

/// Finds tombstones in the place of live records, and in reads of streams.
pub fn check(history: &[Operation]) -> Vec<String> {
    let streams = streams_by_value(history);
    let known = known(history);
    let trims = trims_in(history);
    let mut violations = vec![];
    for read in history {
        let has_begun = |trim: &Operation| trim.asked < read.told_at();
        for (position, _) in read
            .seen()
            .iter()
            .filter(|(_, seen)| *seen == Observation::Collected)
        {
            let of_record = known
                .get(position)
                .and_then(|(value, _)| streams.get(value));
            if matches!(read.call, Call::ReadStream { .. }) {
                violations.push(violation(read, "a tombstone in a stream", *position));
            } else if of_record
                .is_some_and(|streams| !is_dead(&trims, has_begun, streams, *position))
            {
                violations.push(violation(read, "the tombstone of a live record", *position));
            }
        }
    }
    violations
}

/// Finds dead records that were read. Their streams come from `links`, since a resume adds one to
/// those that the writer has named.
pub fn check_dead(history: &[Operation], links: &Links) -> Vec<String> {
    let trims = trims_in(history);
    let mut violations = vec![];
    for read in history {
        let has_returned = |trim: &Operation| {
            trim.precedes(read) && matches!(trim.told, Some((_, Completion::StreamTrimmed)))
        };
        for (position, seen) in read.seen() {
            let streams: Vec<StreamId> = links
                .get(position)
                .into_iter()
                .flatten()
                .map(|link| link.stream)
                .collect();
            if matches!(seen, Observation::Data(_))
                && is_dead(&trims, has_returned, &streams, *position)
            {
                violations.push(violation(read, "a dead record", *position));
            }
        }
    }
    violations
}

fn trims_in(history: &[Operation]) -> Vec<&Operation> {
    history
        .iter()
        .filter(|it| matches!(it.call, Call::TrimStream(_)))
        .collect()
}

fn violation(read: &Operation, what: &str, position: Position) -> String {
    let Operation { client, asked, .. } = read;
    format!("I21: client {client} asked at {asked}, and read {what} at position {position}")
}

/// True if those of `trims` that count have passed `position` in all of `streams`.
fn is_dead(
    trims: &[&Operation],
    counts: impl Fn(&Operation) -> bool,
    streams: &[StreamId],
    position: Position,
) -> bool {
    let is_passed = |stream: &StreamId| {
        trims
            .iter()
            .any(|trim| counts(trim) && trim.trim_of(*stream) > Some(position))
    };
    match streams {
        [] => is_passed(&StreamId::NONE),
        streams => streams.iter().all(is_passed),
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Backpointers, StreamLink};

    use super::*;
    use crate::history::Value;
    use crate::invariants::made_up::{at, in_stream, read, read_stream, trim_stream};

    fn violations(stream: &str, to: u64, read: Operation) -> usize {
        crate::invariants::check(&[in_stream(0, 1, at(4)), trim_stream(1, stream, to), read]).len()
    }

    #[test]
    fn only_a_trim_of_its_stream_past_a_record_allows_a_tombstone() {
        let tombstone = || read(2, 4, Observation::Collected);
        assert_eq!(violations("a", 5, tombstone()), 0);
        assert_eq!(violations("a", 4, tombstone()), 1);
        assert_eq!(violations("b", 5, tombstone()), 1);
    }

    #[test]
    fn a_dead_record_must_not_be_read() {
        let link = StreamLink {
            stream: StreamId::of_name("a"),
            backpointers: Backpointers::Unknown,
        };
        let links = Links::from([(Position(4), vec![link])]);
        let history = |stream| {
            [
                trim_stream(1, stream, 5),
                read(2, 4, Observation::Data(Value(1))),
            ]
        };
        assert_eq!(check_dead(&history("a"), &links).len(), 1);
        assert_eq!(check_dead(&history("b"), &links).len(), 0);
    }

    #[test]
    fn the_reader_of_a_stream_is_told_of_its_own_trims_only() {
        let marked = || read_stream(2, 5, &[(0, Observation::Trimmed)]);
        assert_eq!(violations("a", 5, marked()), 0);
        assert_eq!(violations("b", 5, marked()), 2);
        assert_eq!(violations("a", 5, read_stream(2, 5, &[])), 1);
        let tombstone = read_stream(2, 5, &[(4, Observation::Collected)]);
        assert_eq!(violations("a", 5, tombstone), 1);
    }
}
