//! The report on a history: statistics and violations.

#![allow(clippy::cast_precision_loss)] // Rounded for display.

use std::collections::BTreeMap;
use std::fmt::Write;

use milonga_host::{Clock, Random};
use serde::Serialize;

use crate::file::{Kind, Recording};
use crate::plant::{Plant, plant};
use ::tests::invariants::objects::{Truth, check};
use ::tests::object_history::{Change, Completion, Invocation, Operation};

/// Maximum number of violations in the text.
const SHOWN: usize = 10;

/// Outcomes of operations of one kind.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Outcomes {
    /// Took effect, or returned a value.
    pub ok: u64,
    /// Another operation with the same idempotency key had taken effect before.
    pub repeated: u64,
    /// A condition failed, or a read value had changed.
    pub conflict: u64,
    /// Certainly without effect, because of an error.
    pub refused: u64,
    /// Unknown to the client.
    pub unknown: u64,
    /// The client was killed meanwhile.
    pub killed: u64,
}

impl Outcomes {
    fn count(&mut self, operation: &Operation) {
        let told = operation.told.as_ref().map(|(_, told)| told);
        *match told {
            Some(Completion::Found(_) | Completion::Contents(_) | Completion::Done(..)) => {
                &mut self.ok
            }
            Some(Completion::Repeated(_)) => &mut self.repeated,
            Some(Completion::Refused(Some(_)) | Completion::Aborted(_)) => &mut self.conflict,
            Some(Completion::Refused(None)) => &mut self.refused,
            Some(Completion::Open | Completion::Undecided(_)) => &mut self.unknown,
            None => &mut self.killed,
        } += 1;
    }

    fn of(&self) -> [u64; 6] {
        let Self {
            ok,
            repeated,
            conflict,
            refused,
            unknown,
            killed,
        } = *self;
        [ok, repeated, conflict, refused, unknown, killed]
    }
}

/// Numbers of checked events.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Checked {
    /// Reads of keys and maps, and transactions without writes.
    pub reads: u64,
    /// Reads that promise everything acknowledged before.
    pub linearizable_reads: u64,
    /// Operations with writes.
    pub writes: u64,
    /// Unconditional writes, and serializable ones.
    pub serializable_writes: u64,
    /// Watches.
    pub watches: u64,
    /// Changes reported by watches.
    pub watched_changes: u64,
    /// Changes found by a replay of the log.
    pub changes: u64,
}

/// The report on a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of operations.
    pub operations: u64,
    /// Share of writes in percent.
    pub writes_percent: f64,
    /// Outcomes by kind of operation.
    pub by_kind: BTreeMap<Kind, Outcomes>,
    /// Outcomes of all operations.
    pub outcomes: Outcomes,
    /// Number of faults by kind.
    pub faults: BTreeMap<String, u64>,
    /// Number of client processes started.
    pub client_processes: u64,
    /// Longest time without any result.
    pub longest_stall_ms: f64,
    /// Longest time of one operation.
    pub longest_operation_ms: f64,
    /// Duration of the operations.
    pub seconds: f64,
    /// Throughput of all clients.
    pub operations_per_second: f64,
    /// Checked events.
    pub checked: Checked,
    /// Duration of the check.
    pub check_seconds: f64,
    /// The planted error.
    pub planted: Option<String>,
    /// Violated invariants.
    pub violations: Vec<String>,
}

impl Report {
    /// Checks a history, with a planted error if wanted.
    ///
    /// # Errors
    /// If the history has no place for that error.
    pub fn of(
        mut recording: Recording,
        changes: Vec<Change>,
        change: Option<Plant>,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let clock = Clock::real();
        let count = changes.len() as u64;
        let began = clock.now();
        let truth = Truth::new(changes);
        let mut report = Self {
            seed,
            ..Self::default()
        };
        report.count(&recording);
        report.checked.changes = count;
        if let Some(change) = change {
            let random = Random::seeded(seed);
            report.planted = Some(plant(change, &mut recording, &truth, &random)?);
        }
        report.violations = check(&truth, &recording.operations, &recording.watches);
        report.check_seconds = clock.now().since(began).as_secs_f64();
        Ok(report)
    }

    fn count(&mut self, recording: &Recording) {
        let Recording {
            operations,
            kinds,
            watches,
        } = recording;
        let mut answers = vec![];
        for (operation, kind) in operations.iter().zip(kinds) {
            self.by_kind.entry(*kind).or_default().count(operation);
            self.outcomes.count(operation);
            let checked = &mut self.checked;
            match operation.what {
                Invocation::Write { mode, .. } => {
                    checked.writes += 1;
                    let is_so = mode == ::tests::object_history::Mode::Serializable;
                    checked.serializable_writes += u64::from(is_so);
                }
                Invocation::Read => {
                    checked.reads += 1;
                    checked.linearizable_reads += 1;
                }
                Invocation::ReadStale | Invocation::At { .. } => checked.reads += 1,
            }
            if let Some((told, _)) = &operation.told {
                answers.push(*told);
                let waited = ms(told.saturating_sub(operation.asked));
                self.longest_operation_ms = self.longest_operation_ms.max(waited);
            }
        }
        answers.sort_unstable();
        let stalls = answers.windows(2).map(|pair| pair[1] - pair[0]);
        self.longest_stall_ms = ms(stalls.max().unwrap_or(0));
        let first = operations.iter().map(|operation| operation.asked).min();
        let took = answers.last().copied().zip(first);
        self.seconds = took.map_or(0.0, |(last, first)| ms(last.saturating_sub(first)) / 1e3);
        self.operations = operations.len() as u64;
        let all = self.operations.max(1) as f64;
        self.operations_per_second = self.operations as f64 / self.seconds.max(1e-9);
        self.writes_percent = 100.0 * self.checked.writes as f64 / all;
        self.checked.watches = watches.len() as u64;
        let told = watches.iter().map(|watch| watch.changes.len() as u64);
        self.checked.watched_changes = told.sum();
    }

    /// Formats the report as text.
    pub fn text(&self) -> String {
        let mut text = format!(
            "{:14} {:>9} {:>9} {:>9} {:>9} {:>9} {:>9}\n",
            "OPERATIONS", "OK", "REPEATED", "CONFLICT", "REFUSED", "UNKNOWN", "KILLED"
        );
        let mut row = |name: &str, outcomes: &Outcomes| {
            let [ok, repeated, conflict, refused, unknown, killed] = outcomes.of();
            text.push_str(&format!(
                "{name:14} {ok:>9} {repeated:>9} {conflict:>9} {refused:>9} {unknown:>9} {killed:>9}\n"
            ));
        };
        for (kind, outcomes) in &self.by_kind {
            row(&format!("{kind:?}").to_lowercase(), outcomes);
        }
        row("all", &self.outcomes);
        let Checked {
            reads,
            linearizable_reads,
            writes,
            serializable_writes,
            watches,
            watched_changes,
            changes,
        } = &self.checked;
        let mut line = |line: String| {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{line}");
        };
        line(format!(
            "{} operations in {:.1} s ({:.0} each second), {:.0} % of them writes; seed {}",
            self.operations,
            self.seconds,
            self.operations_per_second,
            self.writes_percent,
            self.seed
        ));
        let faults: Vec<String> = self
            .faults
            .iter()
            .map(|(what, times)| format!("{what} {times}"))
            .collect();
        line(format!("faults: {}", faults.join(", ")));
        line(format!(
            "longest stall {:.0} ms, longest operation {:.0} ms, {} client processes",
            self.longest_stall_ms, self.longest_operation_ms, self.client_processes
        ));
        line(format!(
            "checked against {changes} changes of a replay in {:.1} s: {reads} reads ({linearizable_reads} linearizable), \
             {writes} writes ({serializable_writes} serializable), {watches} watches with {watched_changes} changes",
            self.check_seconds
        ));
        if let Some(planted) = &self.planted {
            line(format!("planted: {planted}"));
        }
        for violation in self.violations.iter().take(SHOWN) {
            line(format!("VIOLATION: {violation}"));
        }
        match self.violations.len() {
            0 => line("no violation".to_owned()),
            count => line(format!("{count} violations")),
        }
        text
    }
}

fn ms(ns: u64) -> f64 {
    ns as f64 / 1e6
}
