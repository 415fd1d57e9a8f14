//! `milonga bench`: connects the clients, runs a benchmark of `milonga-bench`, and prints its
//! report. Only `failover` is implemented here, since it starts and kills dev clusters.

mod failover;

use bytes::Bytes;
use clap::Subcommand;
use clap::builder::BoolishValueParser;
use milonga_bench::{
    self as bench, AppendArgs, BareServerArgs, BaselineArgs, BenchError, BenchReport, FollowArgs,
    KvArgs, LoadArguments, PlaybackArgs, ReadArgs, ScratchSpace, TokenArgs, TxnArgs,
};
use milonga_client::Log;
use milonga_host::join_all;

use self::failover::FailoverArgs;
use super::connect::ClusterAccess;
use crate::failure::{Failure, Outcome};
use crate::output::OutputFormat;
use crate::serve::catch_signals;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BenchArguments {
    /// Leaves the records and maps that the benchmark has written in the cluster, where later runs
    /// find them.
    #[arg(long, global = true, env = "MILONGA_BENCH_KEEP", value_parser = BoolishValueParser::new())]
    keep: bool,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Clone, Debug, Subcommand)]
enum Benchmark {
    /// Measures durable appends: a token, then a write to all units of a chain.
    #[command(
        after_help = "Example:\n  milonga bench append --concurrency 64 --size 128 --seconds 3s"
    )]
    Append(AppendArgs),
    /// Measures reads of single records.
    #[command(after_help = "Example:\n  milonga bench read --order random --concurrency 64")]
    Read(ReadArgs),
    /// Measures a follower: how fast it catches up, or its delay behind live appends.
    #[command(
        after_help = "Example:\n  milonga bench follow --among 1000000\n  milonga bench follow --live --rate 10000"
    )]
    Follow(FollowArgs),
    /// Measures the sequencer alone. The positions that it issues become holes, which readers fill.
    #[command(after_help = "Example:\n  milonga bench token --concurrency 256")]
    Token(TokenArgs),
    /// Measures linearizable reads, and writes, of a map's keys.
    #[command(after_help = "Example:\n  milonga bench kv --concurrency 64 --writes 5")]
    Kv(KvArgs),
    /// Measures transactions on a map, which read some keys and may write one of them.
    #[command(after_help = "Example:\n  milonga bench txn --concurrency 256 --writes 10")]
    Txn(TxnArgs),
    /// Measures the playback of a map by a new client, from its start or from a snapshot.
    #[command(
        after_help = "Example:\n  milonga bench playback --updates 1000000 --keys 100000
  milonga bench playback --updates 1000000 --keys 1000000 --from-snapshot"
    )]
    Playback(PlaybackArgs),
    /// Measures how long appends stall when a process is killed, on temporary clusters.
    #[command(
        after_help = "Example:\n  milonga bench failover --victims sequencer,head --rounds 5"
    )]
    Failover(FailoverArgs),
    /// Measures this machine without a cluster: round trips, durable writes, and the bare append
    /// path.
    #[command(after_help = "Example:\n  milonga bench baseline --dir /var/lib/milonga")]
    Baseline(BaselineArgs),
    /// Runs one server of the baseline. The benchmarks start it by themselves.
    ///
    /// A bare server has Milonga's transport but no log: it only answers, or writes, syncs and
    /// answers. It prints its address on the loopback interface, and ends when stdin is closed.
    #[command(after_help = "Example:
  milonga bench bare-server --kind echo bare-0 certs")]
    BareServer(BareServerArgs),
}

impl BenchArguments {
    /// Measures, and prints the report.
    pub(crate) async fn run(&self, cluster: &ClusterAccess, output: OutputFormat) -> Outcome {
        match &self.benchmark {
            Benchmark::BareServer(args) => Ok(bench::serve_bare(args).await?),
            Benchmark::Baseline(args) => {
                let report = bench::baseline(args).await?;
                output.one(&report, || report.text())
            }
            Benchmark::Failover(args) => {
                let report = failover::failover(args).await?;
                output.one(&report, || report.text())
            }
            _ => {
                let log = cluster.connect()?;
                let scratch = ScratchSpace::new(&log, self.keep);
                let measured = tokio::select! {
                    biased;
                    _ = catch_signals()?.requested(&log.host().tasks) => {
                        Err(Failure::failed("the benchmark was interrupted"))
                    }
                    report = self.measure(&log, cluster, &scratch) => report,
                };

                let cleaned = scratch.clean_up().await.map_err(Failure::from);
                let report = measured?;
                output.one(&report, || report.text())?;
                cleaned.map_err(|why| why.about("its records stay; see `milonga stream list`"))
            }
        }
    }

    /// Runs one of the benchmarks that load the cluster, with `log` as its first client.
    async fn measure(
        &self,
        log: &Log,
        cluster: &ClusterAccess,
        scratch: &ScratchSpace,
    ) -> Outcome<BenchReport> {
        let clients = |load| connect(log, cluster, load, scratch);
        Ok(match &self.benchmark {
            Benchmark::Append(args) => {
                bench::append(&clients(&args.load).await?, args, scratch).await
            }
            Benchmark::Read(args) => bench::read(&clients(&args.load).await?, args, scratch).await,
            Benchmark::Follow(args) => {
                bench::follow(&clients(&args.load).await?, args, scratch).await
            }
            Benchmark::Token(args) => bench::token(&clients(&args.load).await?, args).await,
            Benchmark::Kv(args) => bench::kv(&clients(&args.load).await?, args, scratch).await,
            Benchmark::Txn(args) => bench::txn(&clients(&args.load).await?, args, scratch).await,
            Benchmark::Playback(args) => bench::playback(log, args, scratch).await,
            Benchmark::Failover(_) | Benchmark::Baseline(_) | Benchmark::BareServer(_) => {
                unreachable!("they use no cluster")
            }
        }?)
    }
}

/// Connects the clients that share the load. Several append one record each, a few at a time: with
/// all at once, the handshakes of one process would exceed their timeout.
async fn connect(
    first: &Log,
    cluster: &ClusterAccess,
    load: &LoadArguments,
    scratch: &ScratchSpace,
) -> Outcome<Vec<Log>> {
    const AT_ONCE: usize = 16;
    let others = (1..load.clients).map(|_| cluster.connect());
    let logs = std::iter::once(Ok(first.clone()))
        .chain(others)
        .collect::<Outcome<Vec<_>>>()?;
    if logs.len() > 1 {
        let streams = [scratch.stream(0)];
        for some in logs.chunks(AT_ONCE) {
            // Ignore errors: the benchmark reports them, or does not append.
            join_all(some.iter().map(|log| log.append_to(Bytes::new(), &streams))).await;
        }
    }
    Ok(logs)
}

impl From<BenchError> for Failure {
    fn from(error: BenchError) -> Self {
        match error {
            BenchError::Unavailable(error) => error.into(),
            BenchError::Append(error) => error.into(),
            BenchError::Open(error) => error.into(),
            BenchError::Play(error) => error.into(),
            BenchError::Update(error) => error.into(),
            BenchError::Snapshot(error) => error.into(),
            BenchError::CleanUp(error) => error.into(),
            BenchError::NothingSucceeded { .. } => Self::unavailable(error),
            BenchError::Baseline(_) | BenchError::WrongPlayback(_) => Self::failed(error),
        }
    }
}
