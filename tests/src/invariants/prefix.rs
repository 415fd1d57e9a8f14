//! I16: a mirror that was promoted without its source holds a prefix of it. Which records are
//! missing is then told by one position.

use milonga_client::{Entry, EntryKind};

/// Compares the entries of a mirror below the position at which it was promoted with those of its
/// source, from the same position on. A trimmed entry says nothing.
pub fn check(source: &[Entry], mirror: &[Entry]) -> Vec<String> {
    let mut violations = vec![];
    let mut missing = None;
    for (theirs, ours) in source.iter().zip(mirror) {
        let position = ours.position;
        match (&theirs.kind, &ours.kind) {
            (
                EntryKind::Data { stamp, payload, .. },
                EntryKind::Data {
                    stamp: ours,
                    payload: copied,
                    ..
                },
            ) if (stamp, payload) == (ours, copied) => {
                if let Some(missing) = missing {
                    violations.push(format!("I16: {position} was copied, but not {missing}"));
                }
            }
            (EntryKind::Data { .. }, EntryKind::Junk { .. }) => {
                missing.get_or_insert(position);
            }
            (EntryKind::Junk { .. }, EntryKind::Junk { .. })
            | (EntryKind::Trimmed | EntryKind::Collected, _)
            | (_, EntryKind::Trimmed | EntryKind::Collected) => {}
            (theirs, ours) => violations.push(format!(
                "I16: the source has {theirs:?} at {position}, its mirror {ours:?}"
            )),
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use milonga_client::{Position, Stamp, Term};
    use milonga_wire::Session;

    use super::*;

    /// Records with these numbers; 0 is junk.
    fn log(records: &[u64]) -> Vec<Entry> {
        let records = (0..).map(Position).zip(records);
        let records = records.map(|(position, number)| Entry {
            position,
            kind: match number {
                0 => EntryKind::Junk { term: Term(1) },
                number => EntryKind::Data {
                    term: Term(1),
                    stamp: Stamp {
                        session: Session([1; 16]),
                        request: *number,
                        record: 0,
                    },
                    time_ms: 0,
                    streams: vec![],
                    payload: Bytes::new(),
                },
            },
        });
        records.collect()
    }

    #[test]
    fn what_a_mirror_lacks_lies_behind_all_that_it_has() {
        let source = log(&[1, 2, 0, 3, 4]);
        for (mirror, violations) in [
            (&[1, 2, 0, 3][..], 0),
            (&[1, 2, 0, 0, 0], 0),
            (&[1, 0, 0, 3], 1),
            (&[1, 5], 1),
            (&[1, 2, 6], 1),
        ] {
            assert_eq!(check(&source, &log(mirror)).len(), violations, "{mirror:?}");
        }
    }
}
