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

/// Measures durable appends.
///
/// # Errors
/// [`BenchError`](crate::BenchError), if nothing could be measured.
pub async fn append(logs: &[Log], args: &AppendArgs) -> Outcome<BenchReport> {
    let streams = (0..args.streams).map(|n| [StreamId::of_name(&format!("bench-{n}"))]);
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
        let streams: &[StreamId] = match self.streams.len() {
            0 => &[],
            count => &self.streams[turn % count],
        };
        let appended = client_of(&self.logs, task)
            .append_batch(&self.records, streams)
            .await;
        appended
            .inspect_err(|error| tracing::debug!(%error, "an append failed"))
            .is_ok()
    }
}
