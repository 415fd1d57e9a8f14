//! I29: a process that passes its own writes has the same lists, and decides the same transactions,
//! as one that only reads.

use std::collections::BTreeSet;

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

/// The first items of a list.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct ListPrefix {
    /// Their number.
    pub length: usize,
    digest: u64,
}

impl ListPrefix {
    /// Summarises the items and their positions.
    pub fn of(items: &[(Position, ListItem)]) -> Self {
        let mix = |digest: u64, (at, item): &(Position, ListItem)| {
            digest.rotate_left(7) ^ item.id.wrapping_add(at.0)
        };
        Self {
            length: items.len(),
            digest: items.iter().fold(0, mix),
        }
    }
}

/// An update of a list.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct ListItem {
    /// A random number.
    pub id: u64,
    /// The number and the state of the list that its transaction has read.
    pub read: Option<(usize, ListPrefix)>,
}

/// The state that a read or an update has returned.
#[derive(Clone, Copy, Debug)]
pub struct ListAnswer {
    /// The number of the list.
    pub list: usize,
    /// Its state.
    pub prefix: ListPrefix,
    /// The greatest length that any client had been told when the call began.
    pub length_before: usize,
}

/// Checks the final `lists`, and all `answers` against them.
pub fn check(lists: &[Vec<(Position, ListItem)>], answers: &[ListAnswer]) -> Vec<String> {
    let mut violations = vec![];
    for answer in answers {
        if lists[answer.list]
            .get(..answer.prefix.length)
            .map(ListPrefix::of)
            != Some(answer.prefix)
        {
            violations.push(format!("I29: the list never had this state: {answer:?}"));
        }
        if answer.prefix.length < answer.length_before {
            violations.push(format!("I29: a stale answer: {answer:?}"));
        }
    }

    let mut ids = BTreeSet::new();
    for (position, item) in lists.iter().flatten() {
        if !ids.insert(item.id) {
            violations.push(format!("I29: the item at {position} was applied twice"));
        }
        if let Some((list, prefix)) = item.read {
            let below = lists[list].partition_point(|(at, _)| at < position);
            if ListPrefix::of(&lists[list][..below]) != prefix {
                violations.push(format!(
                    "I29: the transaction at {position} has read an old state"
                ));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_stale_and_repeated_items_and_old_reads_are_found() {
        let item = |at, id, read| (Position(at), ListItem { id, read });
        let first = item(1, 10, None);
        let (empty, one) = (ListPrefix::default(), ListPrefix::of(&[first]));
        let answer = |prefix| {
            [ListAnswer {
                list: 0,
                prefix,
                length_before: 1,
            }]
        };
        let after_reading = |prefix| [vec![first], vec![item(2, 20, Some((0, prefix)))]];

        assert_eq!(check(&after_reading(one), &answer(one)), [""; 0]);
        assert_eq!(check(&after_reading(one), &answer(empty)).len(), 1);
        assert_eq!(check(&after_reading(empty), &[]).len(), 1);
        assert_eq!(check(&[vec![item(1, 11, None)]], &answer(one)).len(), 1);
        assert_eq!(check(&[vec![first, item(2, 10, None)]], &[]).len(), 1);
    }
}
