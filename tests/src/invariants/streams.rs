//! I9: streams are complete. A read returns every record of the stream that was known before the
//! call, and no other. A record names the earlier records of its streams, or says that it does not
//! know them.
//!
//! H4, H6, H39: a sequencer that started with other tails than the units hold, or issued positions
//! of records in flight again, leaves records that no backpointer leads to. Source: Tango (SOSP
//! '13), "Streaming CORFU".

use std::collections::BTreeMap;

use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, StreamId};

use crate::history::{Call, Completion, Links, Observation, Operation, Value};

/// Finds reads of streams with missing or foreign records.
pub fn check(history: &[Operation]) -> Vec<String> {
    let streams = streams_by_value(history);
    let belongs = |value: Value, stream: StreamId| {
        let of = streams.get(&value).copied().unwrap_or_default();
        of.contains(&stream)
    };
    let known = known(history);
    let mut violations = vec![];
    for read in history {
        let Call::ReadStream { stream, span } = &read.call else {
            continue;
        };
        let Some((_, Completion::Entries(entries))) = &read.told else {
            continue;
        };
        for (position, seen) in entries {
            if let Observation::Data(value) = seen
                && !belongs(*value, *stream)
            {
                violations.push(format!(
                    "I9: a read of stream {stream} brought {value:?} at position {position}, which is not of it"
                ));
            }
        }
        if entries.windows(2).any(|pair| pair[0].0 >= pair[1].0) {
            violations.push(format!("I9: stream {stream} was read out of order"));
        }
        let brought: BTreeMap<Position, Observation> = entries.iter().copied().collect();
        let trimmed = super::trim::asked_for(history, read);
        for (position, (value, since)) in known.range(span.start..span.end) {
            let wanted = *since < read.asked && belongs(*value, *stream);
            // One entry covers everything trimmed between it and the next.
            let gap = brought
                .range(..=*position)
                .next_back()
                .is_some_and(|(_, seen)| *seen == Observation::Trimmed);
            let excused = brought.contains_key(position) || gap && *position < trimmed;
            if wanted && !excused {
                violations.push(format!(
                    "I9: a read of stream {stream} in {span}, asked for at {} by client {}, left out {value:?} at position {position}, known since {since}; around it came {:?} and {:?}",
                    read.asked,
                    read.client,
                    brought.range(..*position).next_back(),
                    brought.range(*position..).next(),
                ));
            }
        }
    }
    violations
}

/// The streams of each record that a client tried to append.
pub(super) fn streams_by_value(history: &[Operation]) -> BTreeMap<Value, &[StreamId]> {
    let mut streams: BTreeMap<Value, &[StreamId]> = BTreeMap::new();
    for operation in history {
        if let Call::Append {
            streams: of,
            values,
            ..
        } = &operation.call
        {
            streams.extend(values.iter().map(|value| (*value, of.as_slice())));
        }
    }
    streams
}

/// Known records by position, with the time since when some client has known them.
pub(super) fn known(history: &[Operation]) -> BTreeMap<Position, (Value, u64)> {
    let mut known: BTreeMap<Position, (Value, u64)> = BTreeMap::new();
    let mut learn = |position: Position, value: Value, told: u64| {
        let (_, since) = known.entry(position).or_insert((value, told));
        *since = told.min(*since);
    };
    for operation in history {
        for (value, position, told) in operation.acknowledged() {
            learn(position, value, told);
        }
        for (position, seen) in operation.seen() {
            if let Observation::Data(value) = seen {
                learn(*position, *value, operation.told_at());
            }
        }
    }
    known
}

/// Finds records whose backpointers skip an earlier record of their stream.
pub fn check_links(links: &Links) -> Vec<String> {
    let mut streams: BTreeMap<StreamId, Vec<Position>> = BTreeMap::new();
    let mut violations = vec![];
    for (position, of) in links {
        for link in of {
            let earlier = streams.entry(link.stream).or_default();
            if let Backpointers::Known(before) = &link.backpointers {
                let reaches = match before.iter().min() {
                    Some(oldest) if before.len() >= BACKPOINTERS => *oldest,
                    Some(_) | None => Position::FIRST,
                };
                let expected = earlier.iter().rev().take_while(|at| **at >= reaches);
                for missing in expected.filter(|at| !before.contains(at)) {
                    violations.push(format!(
                        "I9: the record at position {position} names {before:?} before it in stream {}, and not {missing}",
                        link.stream
                    ));
                }
            }
            earlier.push(*position);
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use milonga_wire::StreamLink;

    use super::*;
    use crate::invariants::made_up::{at, in_stream, read_stream, trim};

    #[test]
    fn a_record_that_a_stream_lacks_is_found() {
        let append = in_stream(0, 1, at(3));
        let whole = read_stream(1, 9, &[(3, Observation::Data(Value(1)))]);
        assert_eq!(check(&[append.clone(), whole]), Vec::<String>::new());
        assert_eq!(check(&[append.clone(), read_stream(1, 9, &[])]).len(), 1);
        // Records outside the requested span, and later ones, are not missing.
        assert_eq!(
            check(&[append, read_stream(1, 3, &[])]),
            Vec::<String>::new()
        );
        assert_eq!(
            check(&[read_stream(0, 9, &[]), in_stream(1, 1, at(3))]),
            Vec::<String>::new()
        );
    }

    #[test]
    fn a_record_of_another_stream_or_out_of_order_is_found() {
        let others = crate::invariants::made_up::append(0, 2, at(4));
        let read = read_stream(1, 9, &[(4, Observation::Data(Value(2)))]);
        assert_eq!(check(&[others, read]).len(), 1);

        let both = [(4, Observation::Junk), (3, Observation::Junk)];
        assert_eq!(check(&[read_stream(1, 9, &both)]).len(), 1);
    }

    /// A trimmed gap must be reported at its start.
    #[test]
    fn a_trimmed_record_is_missing_unless_the_gap_is_told() {
        let history = |entries: &[(u64, Observation)]| {
            vec![
                in_stream(0, 1, at(3)),
                trim(1, 4, 4),
                read_stream(2, 9, entries),
            ]
        };
        assert_eq!(
            check(&history(&[(0, Observation::Trimmed)])),
            Vec::<String>::new()
        );
        assert_eq!(check(&history(&[])).len(), 1);
        let passed = [(0, Observation::Trimmed), (2, Observation::Junk)];
        assert_eq!(check(&history(&passed)).len(), 1);
    }

    #[test]
    fn a_backpointer_that_skips_a_record_is_found() {
        let links = |before: &[&[u64]]| -> Links {
            before
                .iter()
                .enumerate()
                .map(|(index, before)| {
                    let before = before.iter().map(|at| Position(*at)).collect();
                    let link = StreamLink {
                        stream: StreamId::of_name("a"),
                        backpointers: Backpointers::Known(before),
                    };
                    (Position(10 * index as u64), vec![link])
                })
                .collect()
        };
        assert_eq!(
            check_links(&links(&[&[], &[0], &[15, 10, 0]])),
            Vec::<String>::new()
        );
        // Backpointers end after four; the oldest of them names those before it.
        assert_eq!(
            check_links(&links(&[&[], &[0], &[18, 17, 15, 10]])),
            Vec::<String>::new()
        );
        assert_eq!(check_links(&links(&[&[], &[0], &[]])).len(), 2);
        assert_eq!(check_links(&links(&[&[], &[0], &[10]])).len(), 1);

        let mut unknown = links(&[&[], &[0], &[]]);
        unknown.entry(Position(20)).or_default()[0].backpointers = Backpointers::Unknown;
        assert_eq!(check_links(&unknown), Vec::<String>::new());
    }
}
