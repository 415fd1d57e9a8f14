//! I1: every read of a position returns the same record, or the same junk.
//!
//! Trimming removes a position without changing what it held. Source: CORFU (NSDI '12), "Design and
//! Implementation" (write-once address space).

use std::collections::BTreeMap;

use milonga_wire::Position;

use crate::history::{Observation, Operation};

/// Finds positions that two reads saw differently, and records that no client appended.
pub fn check(history: &[Operation]) -> Vec<String> {
    let mut held: BTreeMap<Position, Observation> = BTreeMap::new();
    let mut violations = vec![];
    for (position, seen) in history.iter().flat_map(Operation::seen) {
        match seen {
            Observation::Data(_) | Observation::Junk => {
                let first = *held.entry(*position).or_insert(*seen);
                if first != *seen {
                    violations.push(format!(
                        "I1: position {position} held {first:?}, then {seen:?}"
                    ));
                }
            }
            Observation::Damaged => {
                violations.push(format!(
                    "I1: position {position} was read as bytes that no client appended"
                ));
            }
            Observation::Trimmed
            | Observation::Collected
            | Observation::Unwritten
            | Observation::Unknown => {}
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Value;
    use crate::invariants::made_up::{read, sound};

    #[test]
    fn a_position_that_changes_is_found() {
        for second in [
            Observation::Data(Value(9)),
            Observation::Junk,
            Observation::Damaged,
        ] {
            let mut history = sound();
            history.push(read(20, 3, second));
            assert_eq!(check(&history).len(), 1, "{second:?}");
        }
    }
}
