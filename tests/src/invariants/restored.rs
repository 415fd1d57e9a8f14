//! I23: a restored log has the entries of its original. A record is missing only if it is dead, by
//! trim points that the restored log has, too. It then reads as trimmed, and never as junk,
//! unwritten or unknown.

use milonga_client::{Entry, EntryKind, StreamId, TrimTable};

use super::streams::{known, streams_by_value};
use crate::history::Operation;

/// A log, read from its first position on.
pub struct LogContents {
    /// An entry for each position.
    pub entries: Vec<Entry>,
    /// The trim points of its streams.
    pub trims: TrimTable,
}

/// Compares a restored log with its original. That may have been trimmed further since, so some
/// records are known only from the `history`.
pub fn check(history: &[Operation], original: &LogContents, restored: &LogContents) -> Vec<String> {
    let streams = streams_by_value(history);
    let known = known(history);
    let mut violations = vec![];
    if original.entries.len() != restored.entries.len() {
        violations.push(format!(
            "I23: {} of {} entries are restored",
            restored.entries.len(),
            original.entries.len()
        ));
    }
    for (theirs, ours) in original.entries.iter().zip(&restored.entries) {
        let position = ours.position;
        let is_passed = |stream: &StreamId| restored.trims.point_of(*stream) > position;
        let record = known
            .get(&position)
            .and_then(|(value, _)| streams.get(value));
        let is_right = match (&theirs.kind, &ours.kind) {
            (_, EntryKind::Unwritten | EntryKind::Unknown | EntryKind::Withheld { .. }) => false,
            (theirs, EntryKind::Trimmed) => *theirs == EntryKind::Trimmed,
            (EntryKind::Data { stamp, .. }, EntryKind::Data { stamp: copied, .. }) => {
                stamp == copied && theirs.payload() == ours.payload()
            }
            (theirs, EntryKind::Data { .. }) => {
                matches!(theirs, EntryKind::Trimmed | EntryKind::Collected)
            }
            (EntryKind::Data { streams, .. }, EntryKind::Collected) => {
                restored.trims.is_dead(position, streams)
            }
            (_, EntryKind::Collected) => record.is_none_or(|streams| streams.iter().all(is_passed)),
            (_, EntryKind::Junk { .. }) => record.is_none() && theirs.payload().is_none(),
        };
        if !is_right {
            violations.push(format!(
                "I23: {ours:?} is restored for {theirs:?}, in streams {record:?}"
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use milonga_client::{Backpointers, Position, StreamTrim, Term};

    use super::*;
    use crate::invariants::made_up::{at, in_stream};

    #[test]
    fn a_dead_record_is_restored_as_a_tombstone_with_its_trim_point() {
        let log = |kind, to| {
            let trim = StreamTrim {
                stream: StreamId::of_name("a"),
                to: Position(to),
            };
            LogContents {
                entries: vec![Entry {
                    position: Position(4),
                    kind,
                }],
                trims: TrimTable::from_iter([(trim, Backpointers::Unknown)]),
            }
        };
        let original = log(EntryKind::Collected, 5);
        let violations =
            |kind, to| check(&[in_stream(0, 1, at(4))], &original, &log(kind, to)).len();

        assert_eq!(violations(EntryKind::Collected, 5), 0);
        assert_eq!(violations(EntryKind::Collected, 4), 1);
        assert_eq!(violations(EntryKind::Junk { term: Term(0) }, 5), 1);
        assert_eq!(violations(EntryKind::Unwritten, 5), 1);
        assert_eq!(violations(EntryKind::Unknown, 5), 1);
    }
}
