//! `milonga bench`: connects the clients, runs a benchmark of `milonga-bench`, and prints its
//! report. Only `failover` is implemented here, since it starts and kills dev clusters.

mod failover;

use bytes::Bytes;
use clap::Subcommand;
use milonga_bench::{
    self as bench, AppendArgs, BareServerArgs, BaselineArgs, BenchError, FollowArgs, KvArgs,
    LoadArguments, PlaybackArgs, ReadArgs, TokenArgs, TxnArgs,
};
use milonga_client::Log;
use milonga_host::join_all;

use self::failover::FailoverArgs;
use super::connect::ClusterAccess;
use crate::failure::{Failure, Outcome};
use crate::output::OutputFormat;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Benchmark {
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

impl Benchmark {
    /// Measures, and prints the report.
    pub(crate) async fn run(&self, cluster: &ClusterAccess, output: OutputFormat) -> Outcome {
        let report = match self {
            Self::Append(args) => bench::append(&connect(cluster, &args.load).await?, args).await?,
            Self::Read(args) => bench::read(&connect(cluster, &args.load).await?, args).await?,
            Self::Follow(args) => bench::follow(&connect(cluster, &args.load).await?, args).await?,
            Self::Token(args) => bench::token(&connect(cluster, &args.load).await?, args).await?,
            Self::Kv(args) => bench::kv(&connect(cluster, &args.load).await?, args).await?,
            Self::Txn(args) => bench::txn(&connect(cluster, &args.load).await?, args).await?,
            Self::Playback(args) => bench::playback(&cluster.connect()?, args).await?,
            Self::Baseline(args) => bench::baseline(args).await?,
            Self::BareServer(args) => return Ok(bench::serve_bare(args).await?),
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
    let logs = (0..load.clients)
        .map(|_| cluster.connect())
        .collect::<Outcome<Vec<_>>>()?;
    if logs.len() > 1 {
        for some in logs.chunks(AT_ONCE) {
            // Ignore errors: the benchmark reports them, or does not append.
            join_all(some.iter().map(|log| log.append(Bytes::new()))).await;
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
            BenchError::NothingSucceeded { .. } => Self::unavailable(error),
            BenchError::Baseline(_) | BenchError::WrongPlayback(_) => Self::failed(error),
        }
    }
}
