//! I28: a bank's balances are keys, its transfers are records, and a consumer keeps a total beside
//! each of its offsets. They agree at every position.

use std::collections::{BTreeMap, BTreeSet};

/// The number of accounts. Each begins with the balance 0.
pub const ACCOUNTS: usize = 4;

/// A transfer, as its client has asked for it. Its number is its index in the history.
#[derive(Clone, Debug)]
pub struct Transfer {
    /// The account that pays, and the one that is paid. The amount is the transfer's number.
    pub accounts: [usize; 2],
    /// The answer; `None` if the outcome is unknown.
    pub is_committed: Option<bool>,
    /// The partition and offset that the answer has named.
    pub place: Option<(usize, usize)>,
}

/// The state as of one position.
#[derive(Clone, Debug, Default)]
pub struct BankState {
    /// The balance of each account.
    pub balances: [i64; ACCOUNTS],
    /// The state of each partition.
    pub partitions: Vec<PartitionState>,
}

/// A partition with its consumer.
#[derive(Clone, Debug)]
pub struct PartitionState {
    /// The offset of the next record.
    pub end: usize,
    /// The consumer's committed offset.
    pub offset: usize,
    /// The sum of the amounts that the consumer has stored.
    pub total: i64,
}

/// Checks the answers and `states` against `records`: the final transfers of each partition.
pub fn check(transfers: &[Transfer], records: &[Vec<usize>], states: &[BankState]) -> Vec<String> {
    let mut places: BTreeMap<usize, BTreeSet<_>> = BTreeMap::new();
    for (partition, numbers) in records.iter().enumerate() {
        for (offset, number) in numbers.iter().enumerate() {
            places
                .entry(*number)
                .or_default()
                .insert((partition, offset));
        }
    }

    let mut violations = vec![];
    for (number, transfer) in transfers.iter().enumerate() {
        let found = places.remove(&number).unwrap_or_default();
        let is_right = found.len() <= 1
            && transfer.is_committed != Some(found.is_empty())
            && transfer.place.is_none_or(|it| found.contains(&it));
        if !is_right {
            violations.push(format!(
                "I28: transfer {number}, {transfer:?}, is at {found:?}"
            ));
        }
    }

    let wrong = states
        .iter()
        .find(|it| agrees(transfers, records, it) != Some(true));
    violations.extend(wrong.map(|state| format!("I28: {state:?} disagrees with {records:?}")));
    violations
}

/// `None` if the state has records that do not exist.
fn agrees(transfers: &[Transfer], records: &[Vec<usize>], state: &BankState) -> Option<bool> {
    let mut balances = [0; ACCOUNTS];
    let mut has_totals = true;
    for (partition, numbers) in state.partitions.iter().zip(records) {
        let numbers = numbers.get(..partition.end)?;
        for number in numbers {
            let [from, to] = transfers.get(*number)?.accounts;
            balances[from] -= i64::try_from(*number).ok()?;
            balances[to] += i64::try_from(*number).ok()?;
        }
        has_totals &=
            usize::try_from(partition.total) == Ok(numbers.get(..partition.offset)?.iter().sum());
    }
    Some(has_totals && balances == state.balances)
}
