//! Metrics of a log unit.

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use milonga_host::ServerMetrics;
use milonga_host::sync::Mutex;
use milonga_host::sync::atomic::{AtomicU64, Ordering};
use milonga_wire::{Refusal, ServerName, UnitReply, WriteOutcome};

use crate::storage::{CollectionStatus, ScrubResult};
use crate::unit::{CommandBatch, Unit};

/// Handles of one unit, with its name in the label `server`.
pub(super) struct UnitMetrics {
    stored: Counter,
    taken: Counter,
    wrong_term: Counter,
    trimmed: Counter,
    unknown: Counter,
    full: Counter,
    failed: Counter,
    refused: Counter,
    write_bytes: Counter,
    reads: Counter,
    read_bytes: Counter,
    crc_errors: Counter,
    scrubbed_bytes: Counter,
    damaged: Gauge,
    fsync_duration: Histogram,
    fsync_entries: Histogram,
    trim_mark: Gauge,
    end: Gauge,
    term: Gauge,
    disk_bytes: Gauge,
    dead_bytes: Gauge,
    collected_bytes: Counter,
    moved_bytes: Counter,
    collection: Mutex<CollectionStatus>,
    totals: UnitTotals,
}

/// Totals for the `Metrics` reply, since metrics cannot be read back.
#[derive(Default)]
struct UnitTotals {
    commits: AtomicU64,
    commit_us: AtomicU64,
    entries: AtomicU64,
    recent: RecentCommits,
}

/// Durations of the last commits, in microseconds.
struct RecentCommits {
    took: Vec<AtomicU64>,
    next: AtomicU64,
}

/// Number of remembered commits.
const RECENT: u64 = 1_024;

impl Default for RecentCommits {
    fn default() -> Self {
        let took = (0..RECENT).map(|_| AtomicU64::new(0));
        Self {
            took: took.collect(),
            next: AtomicU64::new(0),
        }
    }
}

impl RecentCommits {
    fn note(&self, micros: u64) {
        let number = self.next.fetch_add(1, Ordering::Relaxed) % RECENT;
        self.took[number as usize].store(micros, Ordering::Relaxed);
    }

    /// The 99th percentile; 0 without commits.
    fn p99(&self) -> u64 {
        let count = self.next.load(Ordering::Relaxed).min(RECENT) as usize;
        let mut took: Vec<u64> = self.took[..count]
            .iter()
            .map(|took| took.load(Ordering::Relaxed))
            .collect();
        took.sort_unstable();
        took.get((count * 99 / 100).min(count.saturating_sub(1)))
            .copied()
            .unwrap_or(0)
    }
}

impl UnitMetrics {
    pub(super) fn new(name: &ServerName) -> Self {
        let unit = ServerMetrics::of(name);
        let writes = |result| {
            unit.counter_of(
                "milonga_logunit_writes_total",
                "Slices written, and writes refused, by result.",
                ("result", result),
            )
        };
        Self {
            stored: writes("ok"),
            taken: writes("written"),
            wrong_term: writes("wrong_term"),
            trimmed: writes("trimmed"),
            unknown: writes("unknown"),
            full: writes("full"),
            failed: writes("failed"),
            refused: writes("refused"),
            write_bytes: unit.counter(
                "milonga_logunit_write_bytes_total",
                "Bytes of records made durable.",
            ),
            reads: unit.counter("milonga_logunit_reads_total", "Read requests answered."),
            read_bytes: unit.counter(
                "milonga_logunit_read_bytes_total",
                "Bytes of records returned to clients.",
            ),
            crc_errors: unit.counter(
                "milonga_logunit_crc_errors_total",
                "Records found damaged when they were read.",
            ),
            scrubbed_bytes: unit.counter(
                "milonga_logunit_scrubbed_bytes_total",
                "Bytes of records verified by scrubbing.",
            ),
            damaged: unit.gauge(
                "milonga_logunit_damaged_positions",
                "Damaged positions that are not repaired yet.",
            ),
            fsync_duration: unit.histogram(
                "milonga_logunit_fsync_duration_seconds",
                "Time to make a batch durable.",
            ),
            fsync_entries: unit.histogram(
                "milonga_logunit_fsync_batch_entries",
                "Entries per durable batch.",
            ),
            trim_mark: unit.gauge(
                "milonga_logunit_trim_mark",
                "The trim point: the first position kept.",
            ),
            end: unit.gauge(
                "milonga_logunit_end",
                "The first position above everything held.",
            ),
            term: unit.term(),
            disk_bytes: unit.gauge("milonga_logunit_disk_bytes", "Bytes of the unit's files."),
            dead_bytes: unit.gauge(
                "milonga_logunit_dead_bytes",
                "Bytes of trimmed records that are still in files.",
            ),
            collected_bytes: unit.counter(
                "milonga_logunit_collected_bytes_total",
                "Bytes of trimmed records whose files were collected.",
            ),
            moved_bytes: unit.counter(
                "milonga_logunit_moved_bytes_total",
                "Bytes of live records that collection wrote again.",
            ),
            collection: Mutex::default(),
            totals: UnitTotals::default(),
        }
    }

    /// Totals since the start.
    pub(super) fn totals(&self) -> BTreeMap<String, u64> {
        let UnitTotals {
            commits,
            commit_us,
            entries,
            recent,
        } = &self.totals;
        let counts = [
            ("commits", commits),
            ("commit-us", commit_us),
            ("entries", entries),
        ];
        let load =
            |(name, count): (&str, &AtomicU64)| (name.to_owned(), count.load(Ordering::Relaxed));
        let mut totals = BTreeMap::from(counts.map(load));
        totals.insert("commit-p99-us".to_owned(), recent.p99());
        let collection = *self.collection.lock();
        totals.insert("dead-bytes".to_owned(), collection.dead_bytes);
        totals.insert("collected-bytes".to_owned(), collection.collected_bytes);
        totals.insert("moved-bytes".to_owned(), collection.moved_bytes);
        totals
    }

    pub(super) fn count_write(&self, reply: &Result<UnitReply, Refusal>) {
        match reply {
            Ok(UnitReply::Written(outcomes)) => {
                for outcome in outcomes {
                    match outcome {
                        WriteOutcome::Stored | WriteOutcome::InReserve(_) => {
                            self.stored.increment(1);
                        }
                        WriteOutcome::Taken { .. } => self.taken.increment(1),
                    }
                }
            }
            Ok(_) => {}
            Err(refusal) => self.refusal(refusal).increment(1),
        }
    }

    fn refusal(&self, refusal: &Refusal) -> &Counter {
        match refusal {
            Refusal::StaleTerm { .. } | Refusal::FutureTerm { .. } => &self.wrong_term,
            Refusal::Trimmed { .. } => &self.trimmed,
            Refusal::Unknown { .. } => &self.unknown,
            Refusal::DiskFull => &self.full,
            Refusal::DiskFailed { .. } => &self.failed,
            _ => &self.refused, // Detailed reasons belong in the log.
        }
    }

    /// Counts a batch that is about to be committed.
    #[allow(clippy::cast_precision_loss)]
    pub(super) fn count_batch(&self, batch: &CommandBatch<'_>) {
        let entries = batch.entries();
        self.fsync_entries.record(entries as f64);
        self.write_bytes.increment(batch.bytes());
        let entries = entries as u64;
        self.totals.entries.fetch_add(entries, Ordering::Relaxed);
    }

    pub(super) fn count_commit(&self, took: Duration) {
        self.fsync_duration.record(took.as_secs_f64());
        self.totals.commits.fetch_add(1, Ordering::Relaxed);
        let micros = took.as_micros() as u64;
        self.totals.commit_us.fetch_add(micros, Ordering::Relaxed);
        self.totals.recent.note(micros);
    }

    pub(super) fn count_read(&self, bytes: usize) {
        self.reads.increment(1);
        self.read_bytes.increment(bytes as u64);
    }

    pub(super) fn count_damaged(&self, count: u64) {
        self.crc_errors.increment(count);
    }

    #[allow(clippy::cast_precision_loss)]
    pub(super) fn set_collection(&self, now: CollectionStatus) {
        let before = std::mem::replace(&mut *self.collection.lock(), now);
        self.dead_bytes.set(now.dead_bytes as f64);
        self.collected_bytes
            .increment(now.collected_bytes.saturating_sub(before.collected_bytes));
        self.moved_bytes
            .increment(now.moved_bytes.saturating_sub(before.moved_bytes));
    }

    /// Counts a scrub step.
    pub(super) fn count_scrubbed(&self, scrubbed: &ScrubResult) {
        self.scrubbed_bytes.increment(scrubbed.bytes);
        self.crc_errors.increment(scrubbed.damaged);
    }

    #[allow(clippy::cast_precision_loss)]
    pub(super) fn set_state(&self, unit: &Unit) {
        self.trim_mark.set(unit.trimmed().0 as f64);
        self.end.set(unit.end().0 as f64);
        self.term.set(unit.term().0 as f64);
    }

    #[allow(clippy::cast_precision_loss)]
    pub(super) fn set_storage(&self, bytes: u64, damaged: u64) {
        self.disk_bytes.set(bytes as f64);
        self.damaged.set(damaged as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_commit_of_a_hundred_does_not_count_and_two_do() {
        let recent = RecentCommits::default();
        assert_eq!(recent.p99(), 0);
        for micros in 1..=200 {
            recent.note(micros);
        }
        assert_eq!(recent.p99(), 199);
        (0..RECENT).for_each(|_| recent.note(7));
        assert_eq!(recent.p99(), 7, "what is long ago is forgotten");
    }
}
