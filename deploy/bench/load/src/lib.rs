//! Benchmarks of a cluster, each relative to a baseline of the same machine.
//!
//! ```text
//! append, read, token ─▶ meter ◀─ baseline: the same loop over the same transport, with bare servers
//!        A                                        B                 measured in turn, B A B A …
//! ```
//! Absolute numbers say little on another machine, or on a shared one an hour later. Each result
//! therefore has its ratio to a baseline measured in alternating rounds; the ratio is that of the
//! medians.
//!
//! - BENCH-1 Loops are closed: each of `concurrency` tasks starts its next operation when the last
//!   one ends.
//! - BENCH-2 Operations outside the window do not count; failed operations count as errors only.
//! - BENCH-3 Cluster and baseline use the same window, concurrency, sizes, transport options and
//!   client runtime.
//! - BENCH-4 With a rate, the loop is open: operations fall due at fixed intervals and latency
//!   counts from then, so that a stalled cluster is late for all of them. `concurrency` still
//!   limits the operations in flight.

mod append;
mod args;
mod baseline;
mod failover;
mod follow;
mod meter;
mod objects;
mod read;
mod records;
mod report;
mod rounds;
mod servers;
mod token;

use bytes::Bytes;
use milonga_client::Log;
use milonga_host::join_all;

use crate::connect::ClusterAccess;
use crate::failure::Outcome;
use crate::output::OutputFormat;
use args::LoadArguments;

pub(crate) use args::Benchmark;

impl Benchmark {
    /// Measures, and prints the report.
    pub(crate) async fn run(&self, cluster: &ClusterAccess, output: OutputFormat) -> Outcome {
        let report = match self {
            Self::Append(args) => append::run(&connect(cluster, &args.load).await?, args).await?,
            Self::Read(args) => read::run(&connect(cluster, &args.load).await?, args).await?,
            Self::Follow(args) => follow::run(&connect(cluster, &args.load).await?, args).await?,
            Self::Token(args) => token::run(&connect(cluster, &args.load).await?, args).await?,
            Self::Kv(args) => objects::kv(&connect(cluster, &args.load).await?, args).await?,
            Self::Txn(args) => objects::txn(&connect(cluster, &args.load).await?, args).await?,
            Self::Playback(args) => objects::playback(&cluster.connect()?, args).await?,
            Self::Baseline(args) => baseline::table(args).await?,
            Self::BareServer(args) => return baseline::node(args).await,
            Self::Failover(args) => {
                let report = failover::failover(args).await?;
                return output.one(&report, || report.text());
            }
        };
        output.one(&report, || report.text())
    }
}

/// Connects the clients that share the load. Several append one record each, a few at a time: with
/// all at once, the handshakes of one process would exceed their timeout.
async fn connect(cluster: &ClusterAccess, load: &LoadArguments) -> Outcome<Vec<Log>> {
    const AT_ONCE: usize = 16;
    let logs = (0..load.clients).map(|_| cluster.connect());
    let logs = logs.collect::<Outcome<Vec<_>>>()?;
    if logs.len() > 1 {
        for some in logs.chunks(AT_ONCE) {
            // Ignore errors: the benchmark reports them, or does not append.
            join_all(some.iter().map(|log| log.append(Bytes::new()))).await;
        }
    }
    Ok(logs)
}
