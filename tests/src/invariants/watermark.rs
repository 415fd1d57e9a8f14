//! I6: a position that was read as a record, as junk or as trimmed is never read as unwritten
//! later. ("Unknown" denies nothing.)
//!
//! H40: a unit dropped by a change of layout called an acknowledged position unwritten. A record
//! that one reader sees and the next one does not was read before it was durable (H22).

use std::collections::BTreeMap;

use milonga_wire::Position;

use crate::history::{Observation, Operation};

/// Finds reads that deny what an earlier read saw.
pub fn check(history: &[Operation]) -> Vec<String> {
    let mut decided: BTreeMap<Position, u64> = BTreeMap::new();
    for read in history {
        for (position, seen) in read.seen() {
            if is_decided(*seen) {
                let first = decided.entry(*position).or_insert(u64::MAX);
                *first = read.told_at().min(*first);
            }
        }
    }
    let mut violations = vec![];
    for read in history {
        for (position, seen) in read.seen() {
            let before = decided.get(position).is_some_and(|told| *told < read.asked);
            if before && *seen == Observation::Unwritten {
                violations.push(format!(
                    "I6: position {position} was decided, then read as {seen:?}"
                ));
            }
        }
    }
    violations
}

fn is_decided(seen: Observation) -> bool {
    match seen {
        Observation::Data(_)
        | Observation::Damaged
        | Observation::Junk
        | Observation::Trimmed
        | Observation::Collected => true,
        Observation::Unwritten | Observation::Unknown => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Value;
    use crate::invariants::made_up::read;

    #[test]
    fn a_position_that_becomes_open_again_is_found() {
        for first in [
            Observation::Data(Value(1)),
            Observation::Junk,
            Observation::Trimmed,
        ] {
            let open = Observation::Unwritten;
            assert_eq!(check(&[read(0, 5, first), read(1, 5, open)]).len(), 1);
            assert_eq!(
                check(&[read(0, 5, open), read(1, 5, first)]),
                Vec::<String>::new()
            );
        }
    }
}
