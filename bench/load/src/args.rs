//! Options of the benchmarks, which are the flags of `milonga bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Parser};

use crate::meter::RoundPlan;

/// Bytes of the largest record.
const SIZE_MAX: u32 = milonga_wire::limits::ENTRY_BYTES_MAX as u32;

/// Load and duration of a benchmark.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Load and duration")]
pub struct LoadArguments {
    /// Concurrent operations, over all clients.
    #[arg(short, long, value_name = "C", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) concurrency: u32,
    /// Clients, each with its own connections; they share the load.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub clients: u32,
    /// Operations due per second; without it, each task starts its next operation when the last one
    /// ends.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,
    /// Length of a round.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
    pub(crate) seconds: Duration,
    /// Operations per round, instead of a length.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) records: Option<u64>,
    /// Warm-up before each round, which does not count.
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = humantime::parse_duration)]
    pub(crate) warm_up: Duration,
    /// Rounds of the cluster, alternating with as many of the baseline.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,
    /// Directory for the bare servers, on the disk that the cluster uses. They create a temporary
    /// folder in it.
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) dir: PathBuf,
}

impl LoadArguments {
    pub(crate) fn plan(&self) -> RoundPlan {
        RoundPlan {
            warm_up: self.warm_up,
            lasts: self.seconds,
            operations: self.records,
            rate: self.rate,
        }
    }
}

/// Options of [`crate::append()`].
#[derive(Clone, Debug, Parser)]
pub struct AppendArgs {
    /// Record size in bytes.
    #[arg(long, value_name = "B", default_value_t = 128, value_parser = clap::value_parser!(u32).range(0..=i64::from(SIZE_MAX)))]
    pub(crate) size: u32,
    /// Records per append.
    #[arg(long, value_name = "R", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub(crate) batch: u32,
    /// Number of streams; each append names one, in turn.
    #[arg(long, value_name = "S", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) streams: u32,
    /// Also measures the baseline: the same round trips and syncs, on servers without a log.
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) baseline: bool,
    /// Load and duration.
    #[command(flatten)]
    pub load: LoadArguments,
}

#[derive(Copy, Clone, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum ReadOrder {
    /// Random records.
    Random,
    /// Consecutive records, over all tasks.
    Sequential,
}

/// Options of [`crate::read()`].
#[derive(Clone, Debug, Parser)]
pub struct ReadArgs {
    /// Size in bytes of records that are written first if needed.
    #[arg(long, value_name = "B", default_value_t = 128, value_parser = clap::value_parser!(u32).range(0..=i64::from(SIZE_MAX)))]
    pub(crate) size: u32,
    /// Order of reads.
    #[arg(long, value_enum, default_value_t = ReadOrder::Random)]
    pub(crate) order: ReadOrder,
    /// Number of newest records to read among. Missing ones are written first.
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub(crate) among: u64,
    /// Also measures the baseline: replies of the same size from a server without a log.
    #[arg(long, value_name = "BOOL", default_value_t = false, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) baseline: bool,
    /// Load and duration.
    #[command(flatten)]
    pub load: LoadArguments,
}

/// Options of [`crate::follow()`].
#[derive(Clone, Debug, Parser)]
pub struct FollowArgs {
    /// Size in bytes of records that are written first if needed.
    #[arg(long, value_name = "B", default_value_t = 128, value_parser = clap::value_parser!(u32).range(16..=i64::from(SIZE_MAX)))]
    pub(crate) size: u32,
    /// Number of newest records to catch up with. Missing ones are written first.
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) among: u64,
    /// Measures the time from the start of an append to its arrival at a follower.
    #[arg(long)]
    pub(crate) live: bool,
    /// Also measures the baseline of a catch-up: replies of 1 MiB from a server without a log.
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) baseline: bool,
    /// Load and duration.
    #[command(flatten)]
    pub load: LoadArguments,
}

/// Options of [`crate::token()`].
#[derive(Clone, Debug, Parser)]
pub struct TokenArgs {
    /// Also measures the baseline: round trips to a server that only answers.
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) baseline: bool,
    /// Load and duration.
    #[command(flatten)]
    pub load: LoadArguments,
}

/// Options of [`crate::kv()`].
#[derive(Clone, Debug, Parser)]
pub struct KvArgs {
    /// Value size in bytes.
    #[arg(long, value_name = "B", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=65_536))]
    pub(crate) size: u32,
    /// Number of keys.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Writes per 100 operations.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) writes: u32,
    /// Load and duration.
    #[command(flatten)]
    pub load: LoadArguments,
}

/// Options of [`crate::txn()`].
#[derive(Clone, Debug, Parser)]
pub struct TxnArgs {
    /// Value size in bytes.
    #[arg(long, value_name = "B", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=65_536))]
    pub(crate) size: u32,
    /// Number of keys.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Keys that each transaction reads.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) reads: u32,
    /// Transactions per 100 that write one of their keys.
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) writes: u32,
    /// Load and duration.
    #[command(flatten)]
    pub load: LoadArguments,
}

/// Options of [`crate::playback()`].
#[derive(Clone, Debug, Parser)]
pub struct PlaybackArgs {
    /// Updates in the history of the map. Missing ones are written first.
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) updates: u64,
    /// Number of keys that the updates cover.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Value size in bytes.
    #[arg(long, value_name = "B", default_value_t = 16, value_parser = clap::value_parser!(u32).range(0..=65_536))]
    pub(crate) size: u32,
    /// Writes a snapshot first, from which playback starts.
    #[arg(long)]
    pub(crate) from_snapshot: bool,
    /// Number of playbacks, one after the other.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
}

/// Options of [`crate::baseline()`].
#[derive(Clone, Debug, Parser)]
pub struct BaselineArgs {
    /// Length of each measurement.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    pub(crate) seconds: Duration,
    /// Warm-up before each measurement.
    #[arg(long, value_name = "TIME", default_value = "200ms", value_parser = humantime::parse_duration)]
    pub(crate) warm_up: Duration,
    /// Units of the bare append path.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) replicas: u32,
    /// Concurrent operations; one result for each value.
    #[arg(short, long, value_name = "C", value_delimiter = ',', default_values_t = [1, 16, 64, 256, 1024])]
    pub(crate) concurrency: Vec<u32>,
    /// Record size in bytes; one result for each value.
    #[arg(long, value_name = "B", value_delimiter = ',', default_values_t = [128, 4096])]
    pub(crate) size: Vec<u32>,
    /// Directory for the bare servers. They create a temporary folder in it.
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) dir: PathBuf,
}
