//! The benchmark of single reads, in random or sequential order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::control::caretaking;
use milonga_client::{EntryKind, Log, Span};
use milonga_wire::{Layout, ServerKind};

use crate::args::{ReadArgs, ReadOrder};
use crate::baseline::MachineProbe;
use crate::error::Outcome;
use crate::records::write_missing;
use crate::report::{BenchReport, UnitReads};
use crate::rounds::{client_of, measure};
use crate::scratch::ScratchSpace;

const WITHIN: Duration = Duration::from_secs(5);

/// Measures reads of single records, which it appends first if the log lacks them.
///
/// # Errors
/// [`BenchError`](crate::BenchError), if nothing could be measured.
pub async fn read(logs: &[Log], args: &ReadArgs, scratch: &ScratchSpace) -> Outcome<BenchReport> {
    let log = &logs[0];
    let decided = log.layout().await?;
    let reads = Arc::new(ReadLoad {
        logs: logs.into(),
        span: write_missing(log, scratch, args.among, args.size).await?,
        order: args.order,
        next: AtomicU64::new(0),
    });
    let probe = MachineProbe::Echo {
        asked: 16,
        answered: 8 + args.size,
    };
    let operation = move |number| {
        let reads = Arc::clone(&reads);
        async move { reads.read(client_of(&reads.logs, number)).await }
    };
    let before = counters(log, &decided.layout).await;
    let baseline = args.baseline.then_some(probe);
    let report = measure(log, &args.load, baseline, operation).await?;
    let after = counters(log, &decided.layout).await;
    let units = after.into_iter().map(|(name, reads)| {
        let reads = reads.saturating_sub(before.get(&name).copied().unwrap_or(0));
        UnitReads { name, reads }
    });
    Ok(BenchReport {
        bench: "read",
        units: units.collect(),
        ..report.sized(args.size, 1)
    })
}

struct ReadLoad {
    logs: Vec<Log>,
    span: Span,
    order: ReadOrder,
    next: AtomicU64,
}

impl ReadLoad {
    async fn read(&self, log: &Log) -> bool {
        let number = match self.order {
            ReadOrder::Random => log.host().random.next(),
            ReadOrder::Sequential => self.next.fetch_add(1, Ordering::Relaxed),
        };
        let position = self.span.start.plus(number % self.span.len());
        match log.read(position).await {
            // Junk is a valid answer: unused tokens leave it.
            Ok(entry) => !matches!(entry.kind, EntryKind::Unwritten | EntryKind::Unknown),
            Err(error) => {
                tracing::debug!(%error, "a read failed");
                false
            }
        }
    }
}

/// Reads answered by each unit of the open segment; 0 if it does not answer now.
async fn counters(log: &Log, layout: &Layout) -> BTreeMap<String, u64> {
    let mut reads = BTreeMap::new();
    for chain in &layout.open_segment().chains {
        for unit in layout.units_of(chain) {
            let description = caretaking::describe(log, unit, ServerKind::LogUnit, WITHIN).await;
            reads.insert(unit.name.to_string(), description.map_or(0, |it| it.reads));
        }
    }
    reads
}
