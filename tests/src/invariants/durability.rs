//! I2: an acknowledged record can always be read at its position, until it is trimmed.
//!
//! This holds for every read that began after the acknowledgement. I1 compares reads with each
//! other; I2 compares them with acknowledgements.

use std::collections::BTreeMap;

use milonga_wire::Position;

use crate::history::{Observation, Operation, Value};

/// Finds acknowledged records that a later read missed, and positions acknowledged for two records.
pub fn check(history: &[Operation]) -> Vec<String> {
    let mut acknowledged: BTreeMap<Position, (Value, u64)> = BTreeMap::new();
    let mut violations = vec![];
    for (value, position, told) in history.iter().flat_map(Operation::acknowledged) {
        if let Some((other, _)) = acknowledged.insert(position, (value, told))
            && other != value
        {
            violations.push(format!(
                "I2: {other:?} and {value:?} were both acknowledged at position {position}"
            ));
        }
    }
    for read in history {
        for (position, seen) in read.seen() {
            let Some((value, told)) = acknowledged.get(position) else {
                continue;
            };
            let wrong = match seen {
                Observation::Data(found) => found != value,
                Observation::Junk => true,
                Observation::Unwritten => *told < read.asked,
                // Trims are intended. Damaged bytes violate I1. "Unknown" denies nothing; the audit
                // of a healthy cluster must not see it.
                Observation::Trimmed
                | Observation::Collected
                | Observation::Damaged
                | Observation::Unknown => false,
            };
            if wrong {
                violations.push(format!(
                    "I2: {value:?} was acknowledged at position {position}, where {seen:?} was read"
                ));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::made_up::{append, at, read, sound};

    /// H15, H16, H22: the ways in which acknowledged records were lost, as a reader sees them.
    #[test]
    fn an_acknowledged_record_that_is_gone_is_found() {
        for seen in [
            Observation::Junk,
            Observation::Unwritten,
            Observation::Data(Value(9)),
        ] {
            let history = [append(0, 7, at(5)), read(1, 5, seen)];
            assert_eq!(check(&history).len(), 1, "{seen:?}");
        }
    }

    #[test]
    fn two_records_acknowledged_at_one_position_are_found() {
        let mut history = sound();
        history.push(append(20, 9, at(3)));
        assert_eq!(check(&history).len(), 2); // The second append, and the read of the first.
    }

    /// A read that was under way at the acknowledgement may miss the record.
    #[test]
    fn a_read_from_before_the_acknowledgement_may_see_nothing() {
        let mut early = read(0, 5, Observation::Unwritten);
        early.told = early.told.map(|(_, told)| (100, told));
        assert_eq!(check(&[early, append(1, 7, at(5))]), Vec::<String>::new());
    }
}
