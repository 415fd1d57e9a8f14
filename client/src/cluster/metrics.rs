//! Metrics of a client. They are registered when it is created: a recorder installed later receives
//! none of them.

use std::time::Duration;

use metrics::{Counter, Histogram, counter, describe_counter, describe_histogram, histogram};

/// The metrics of one client.
pub(crate) struct ClientMetrics {
    /// Time to get positions for a batch.
    pub(crate) token: Histogram,
    /// Time to write a batch down its chains.
    pub(crate) chain: Histogram,
    /// Total time of an append, retries included.
    pub(crate) append: Histogram,
    pub(crate) records: Counter,
    pub(crate) failed_appends: Counter,
    pub(crate) read: Histogram,
}

fn describe() {
    describe_histogram!(
        "milonga_client_append_duration_seconds",
        "Time to append a batch, by phase: getting positions (token), writing it down its chains (chain), and in all (total)."
    );
    describe_counter!("milonga_client_appended_records_total", "Records appended.");
    describe_counter!(
        "milonga_client_failed_appends_total",
        "Batches that were refused, or whose outcome is unknown."
    );
    describe_histogram!(
        "milonga_client_read_duration_seconds",
        "Time of a round of reads."
    );
    describe_counter!(
        "milonga_client_append_retries_total",
        "Slices that had to be appended again, by reason."
    );
    describe_counter!(
        "milonga_client_holes_filled_total",
        "Positions filled with junk."
    );
    describe_histogram!(
        "milonga_client_hole_wait_seconds",
        "Time for which a hole was left to its writer."
    );
    describe_histogram!(
        "milonga_client_change_seconds",
        "Time of each phase of a layout change."
    );
    describe_counter!(
        "milonga_client_copied_positions_total",
        "Positions of closed segments copied to units."
    );
    describe_counter!(
        "milonga_client_repaired_positions_total",
        "Damaged positions repaired."
    );
}

impl ClientMetrics {
    pub(crate) fn new() -> Self {
        describe();
        // A counter that appears with its first event would show no increase.
        counter!("milonga_client_holes_filled_total").increment(0);
        for reason in ["taken", "term"] {
            counter!("milonga_client_append_retries_total", "reason" => reason).increment(0);
        }

        let append = |phase: &'static str| histogram!("milonga_client_append_duration_seconds", "phase" => phase);
        Self {
            token: append("token"),
            chain: append("chain"),
            append: append("total"),
            records: counter!("milonga_client_appended_records_total"),
            failed_appends: counter!("milonga_client_failed_appends_total"),
            read: histogram!("milonga_client_read_duration_seconds"),
        }
    }
}

/// Records a duration in a histogram of seconds.
pub(crate) fn observe(histogram: &Histogram, time: Duration) {
    histogram.record(time.as_secs_f64());
}
