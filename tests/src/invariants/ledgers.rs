//! I22: objects keep their whole state while retention trims their streams. A transaction is in all
//! objects that it writes or in none, and all replicas of an object pass through the same states.
//!
//! The objects are ledgers: lists of the transactions that wrote them. So the check needs no
//! history from the log, which is trimmed.

use std::collections::BTreeMap;

/// The transactions in one ledger, by number. Each has the length that it had read before.
pub type LedgerEntries = Vec<(usize, usize)>;

/// A transaction, as its client knows it.
#[derive(Clone, Debug)]
pub struct Booking {
    /// The ledgers that it writes, in ascending order.
    pub ledgers: Vec<usize>,
    /// `None` if the outcome is unknown.
    pub is_committed: Option<bool>,
}

/// All that clients were told.
#[derive(Clone, Debug, Default)]
pub struct LedgerHistory {
    /// The transactions, by number.
    pub bookings: Vec<Booking>,
    /// Ledgers that were read, with their contents.
    pub reads: Vec<(usize, LedgerEntries)>,
}

impl LedgerHistory {
    /// The acknowledged transactions of `ledger`. A read that begins now must return them.
    pub fn acknowledged(&self, ledger: usize) -> Vec<usize> {
        let numbered = self.bookings.iter().enumerate();
        numbered
            .filter(|(_, it)| it.is_committed == Some(true) && it.ledgers.contains(&ledger))
            .map(|(number, _)| number)
            .collect()
    }
}

/// Compares the history with the `ledgers` that a new client has loaded at the end.
pub fn check(history: &LedgerHistory, ledgers: &[LedgerEntries]) -> Vec<String> {
    let mut violations = vec![];
    let mut found: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (ledger, entries) in ledgers.iter().enumerate() {
        for (index, (number, length)) in entries.iter().enumerate() {
            found.entry(*number).or_default().push(ledger);
            if index != *length {
                violations.push(format!("I22: transaction {number} read {length} entries of ledger {ledger}, and follows {index}"));
            }
        }
    }
    for (number, booking) in history.bookings.iter().enumerate() {
        let found = found.get(&number);
        let is_torn = found.is_some_and(|found| *found != booking.ledgers);
        if is_torn || booking.is_committed == Some(found.is_none()) {
            violations.push(format!(
                "I22: transaction {number}, {booking:?}, is in {found:?}"
            ));
        }
    }
    for (ledger, entries) in &history.reads {
        if !ledgers[*ledger].starts_with(entries) {
            violations.push(format!(
                "I22: ledger {ledger} was read as {entries:?}, and is {:?}",
                ledgers[*ledger]
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_lost_unexpected_and_stale_transactions_are_found() {
        let violations = |is_committed, read: &LedgerEntries, ledgers: [&LedgerEntries; 2]| {
            let history = LedgerHistory {
                bookings: vec![Booking {
                    ledgers: vec![0, 1],
                    is_committed,
                }],
                reads: vec![(0, read.clone())],
            };
            check(&history, &ledgers.map(Clone::clone)).len()
        };
        let empty = &vec![];
        let written = &vec![(0, 0)];

        assert_eq!(violations(Some(true), empty, [written, written]), 0);
        assert_eq!(violations(None, empty, [empty, empty]), 0);
        assert_eq!(violations(None, empty, [written, empty]), 1);
        assert_eq!(violations(Some(true), empty, [empty, empty]), 1);
        assert_eq!(violations(Some(false), empty, [written, written]), 1);
        assert_eq!(violations(None, empty, [written, &vec![(0, 1)]]), 1);
        assert_eq!(violations(None, written, [empty, empty]), 1);
    }
}
