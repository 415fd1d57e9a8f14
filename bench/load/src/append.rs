//! Appends by one client process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use milonga_client::{Log, StreamId};

use crate::args::AppendArgs;
use crate::baseline::MachineProbe;
use crate::error::Outcome;
use crate::records::record;
use crate::report::BenchReport;
use crate::rounds::{client_of, measure};
use crate::scratch::ScratchSpace;

/// Measures durable appends.
///
/// # Errors
/// [`BenchError`](crate::BenchError), if nothing could be measured.
pub async fn append(
    logs: &[Log],
    args: &AppendArgs,
    scratch: &ScratchSpace,
) -> Outcome<BenchReport> {
    let streams = (0..args.streams).map(|number| [scratch.stream(number)]);
    let appends = Arc::new(AppendLoad {
        logs: logs.into(),
        records: vec![record(args.size); args.batch as usize],
        streams: streams.collect(),
        next: AtomicUsize::new(0),
    });
    let probe = MachineProbe::Path {
        bytes: args.size * args.batch,
    };
    let operation = move |number| {
        let appends = Arc::clone(&appends);
        async move { appends.append(number).await }
    };
    let baseline = args.baseline.then_some(probe);
    let report = measure(&logs[0], &args.load, baseline, operation).await?;
    Ok(BenchReport {
        bench: "append",
        batch: Some(args.batch),
        streams: Some(args.streams),
        ..report.sized(args.size, args.batch)
    })
}

struct AppendLoad {
    logs: Vec<Log>,
    records: Vec<Bytes>,
    streams: Vec<[StreamId; 1]>,
    next: AtomicUsize,
}

impl AppendLoad {
    async fn append(&self, task: u32) -> bool {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let streams = &self.streams[turn % self.streams.len()];
        let appended = client_of(&self.logs, task)
            .append_batch(&self.records, streams)
            .await;
        appended
            .inspect_err(|error| tracing::debug!(%error, "an append failed"))
            .is_ok()
    }
}
