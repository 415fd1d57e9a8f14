//! Metrics of the objects of a process. They are registered when it loads its first object: a
//! recorder installed later receives none of them.

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};

/// Transactions and their retries, by result.
pub(crate) struct TransactionMetrics {
    pub(crate) committed: Counter,
    pub(crate) aborted: Counter,
    pub(crate) retried: Counter,
}

impl TransactionMetrics {
    pub(crate) fn new() -> Self {
        let name = "milonga_txn_total";
        describe_counter!(name, "Transactions and their retries, by result.");
        let transactions = |result: &'static str| counter!(name, "result" => result);
        Self {
            committed: transactions("commit"),
            aborted: transactions("abort"),
            retried: transactions("retry"),
        }
    }
}

/// Distance between playback and the end of the log.
pub(crate) fn playback_lag() -> Gauge {
    let name = "milonga_client_playback_lag_positions";
    describe_gauge!(
        name,
        "Positions between the state of the objects and the end of the log, at the start of the last playback; 0 once it has finished."
    );
    gauge!(name)
}

/// 1 while a cursor keeps streams far beyond their limits.
pub(crate) fn retention_blocked() -> Gauge {
    let name = "milonga_retention_blocked";
    describe_gauge!(
        name,
        "1 while a cursor keeps streams far beyond their limits, otherwise 0."
    );
    gauge!(name)
}
