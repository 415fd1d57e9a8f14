//! I8: the units of a chain agree. A unit below the head holds the same bytes as the head at a
//! position, or nothing.
//!
//! This invariant reads the units themselves, since a position may be wrong long before a client
//! reads it (H13, H28).

use std::collections::BTreeMap;

use milonga_wire::{EntryHead, Payload, Position, ReadAnswer, ServerName, Term};

/// The entry of one unit at one position.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Held {
    /// A record with its bytes.
    Data(EntryHead, Payload),
    /// Junk.
    Junk(Term),
}

/// Entries by position and unit, without missing and trimmed ones.
pub type Replicas = BTreeMap<Position, Vec<(ServerName, Held)>>;

/// Adds the answers of a unit to a read, with their payload.
pub fn add(
    replicas: &mut Replicas,
    unit: &ServerName,
    answers: &[ReadAnswer],
    mut payload: Payload,
) {
    for answer in answers {
        let (span, held) = match answer {
            ReadAnswer::Data(head) => {
                let bytes = payload.split_to(head.len as usize);
                (answer.span(), Held::Data(head.clone(), bytes))
            }
            ReadAnswer::Junk { span, term } => (*span, Held::Junk(*term)),
            ReadAnswer::Trimmed(_)
            | ReadAnswer::Collected(_)
            | ReadAnswer::Unwritten(_)
            | ReadAnswer::Unknown(_)
            | ReadAnswer::Withheld(_)
            | ReadAnswer::Damaged(_) => {
                continue;
            }
        };
        for position in span.positions() {
            let units = replicas.entry(position).or_default();
            units.push((unit.clone(), held.clone()));
        }
    }
}

/// Finds positions that two units hold differently, and records with a timestamp below that of an
/// earlier one (I15).
pub fn check(replicas: &Replicas) -> Vec<String> {
    let mut violations = vec![];
    let mut latest = (Position::FIRST, 0);
    for (position, units) in replicas {
        let held = units.iter().map(|(_, held)| held);
        let time_ms = held.filter_map(|held| match held {
            Held::Data(head, _) => Some(head.time_ms),
            Held::Junk(_) => None,
        });
        let Some(time_ms) = time_ms.max() else {
            continue;
        };
        if time_ms < latest.1 {
            violations.push(format!(
                "I15: position {position} has the time {time_ms}, and {} has {}",
                latest.0, latest.1
            ));
        }
        latest = (*position, time_ms);
    }
    for (position, units) in replicas {
        for pair in units.windows(2) {
            let [(one, held), (other, differently)] = pair else {
                continue;
            };
            if held != differently {
                violations.push(format!(
                    "I8: at position {position} {one} holds {held:?}, {other} {differently:?}"
                ));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Session, Span, Stamp};

    use super::*;

    fn data(position: u64, request: u64, len: u32) -> ReadAnswer {
        ReadAnswer::Data(EntryHead {
            position: Position(position),
            term: Term(0),
            stamp: Stamp {
                session: Session([1; 16]),
                request,
                record: 0,
            },
            time_ms: 0,
            streams: vec![],
            len,
        })
    }

    #[test]
    fn a_time_that_falls_is_found() {
        let timed = |position, time| {
            let ReadAnswer::Data(head) = data(position, 1, 0) else {
                unreachable!("it is a record")
            };
            ReadAnswer::Data(EntryHead {
                time_ms: time,
                ..head
            })
        };
        let found = |times: [u64; 3]| {
            let held: Vec<ReadAnswer> = [1, 2, 4]
                .into_iter()
                .zip(times)
                .map(|(at, time)| timed(at, time))
                .collect();
            check(&replicas([(&held, b""), (&held, b"")])).len()
        };
        assert_eq!(found([7, 7, 9]), 0);
        assert_eq!(found([7, 9, 8]), 1);
    }

    fn replicas(units: [(&[ReadAnswer], &[u8]); 2]) -> Replicas {
        let mut replicas = Replicas::new();
        for (number, (answers, bytes)) in units.iter().enumerate() {
            let unit = format!("u-{number}").parse().unwrap();
            add(&mut replicas, &unit, answers, Payload::from(bytes.to_vec()));
        }
        replicas
    }

    #[test]
    fn units_that_hold_different_things_are_found() {
        let junk = ReadAnswer::Junk {
            span: Span::new(Position(4), Position(6)),
            term: Term(1),
        };
        let both = [data(3, 1, 2), junk.clone()];
        let less = [data(3, 1, 2)];
        let found = |one: (&[ReadAnswer], &[u8]), other: (&[ReadAnswer], &[u8])| {
            check(&replicas([one, other])).len()
        };

        assert_eq!(found((&both, b"ab"), (&both, b"ab")), 0);
        assert_eq!(found((&both, b"ab"), (&less, b"ab")), 0);
        assert_eq!(found((&both, b"ab"), (&less, b"ax")), 1);
        assert_eq!(found((&both, b"ab"), (&[data(3, 2, 2)], b"ab")), 1);
        assert_eq!(found((&both, b"ab"), (&[data(5, 2, 2)], b"ab")), 1);
    }
}
