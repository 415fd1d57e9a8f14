//! Runs clients of replicated maps on a cluster of real processes with faults, and checks their
//! histories.
//!
//! The program contains `milonga`, so that a run tests the current build: `histories start` is
//! `milonga start`.

use std::fmt::Arguments;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand, ValueEnum};
use histories::client::{self, ClientArgs, MAPS};
use histories::clocks::shift_clock;
use histories::etcd;
use histories::etcd::drill::{self, DrillArgs};
use histories::plant::Plant;
use histories::run::{self, RunOptions};
use histories::sandbox::{own_network, run_in_namespaces, run_on_router};
use milonga_host::Random;

/// First arguments of `milonga` that a cluster and its front ends need.
const MILONGA: [&str; 8] = [
    "start",
    "certs",
    "dev",
    "layout",
    "sequencer",
    "logunit",
    "cluster",
    "--cluster",
];
/// Those of them that run servers.
const SERVERS: [&str; 3] = ["layout", "sequencer", "logunit"];

/// Runs clients of replicated maps on real processes that are killed and stopped, and checks every
/// result against a replay of the log.
///
/// Exit codes: 0 if the history is consistent, 1 if not, 2 if nothing was checked.
#[derive(Debug, Parser)]
#[command(
    max_term_width = 110,
    args_conflicts_with_subcommands = true,
    after_help = "Example:
  histories --operations 1000000
  histories --operations 20000 --keep /tmp/h && histories check /tmp/h --plant stale-read"
)]
struct Cli {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    checked: CheckArgs,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Checks the histories of an earlier run.
    Check {
        /// The folder of that run.
        dir: PathBuf,
        #[command(flatten)]
        checked: CheckArgs,
    },
    /// Checks that etcd's clients are served, and correctly, while each fault of machines lasts.
    ///
    /// Needs root and the packages iproute2, nftables, strace and e2fsprogs.
    Drill(DrillArgs),
    /// Runs one client process.
    #[command(hide = true)]
    Client(ClientArgs),
}

#[derive(Clone, Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "they are flags")]
struct RunArgs {
    /// Minimum number of operations.
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    operations: u64,
    /// Number of clients.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1_024))]
    clients: u64,
    /// Number of client processes, which are killed one at a time.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=64))]
    processes: u64,
    /// Number of keys, in four maps.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(MAPS..=4_096))]
    keys: u64,
    /// Minimum duration.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    seconds: u64,
    /// Average pause of a client between two operations.
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 0)]
    pause: u64,
    /// Runs separate servers instead of three machines. `--harm` and `--outages` imply it.
    #[arg(long)]
    separate: bool,
    /// Injects no faults.
    #[arg(long)]
    calm: bool,
    /// Also injects packet loss, disk failures, full and lying disks, power failures and wrong
    /// clocks. Needs root and the packages iproute2, nftables, strace, e2fsprogs and faketime.
    #[arg(long, conflicts_with = "calm")]
    harm: bool,
    /// Stops all servers at least N times, and starts them in any order, up to two minutes apart.
    /// Each time one disk is lost, cut, emptied, replaced by an older copy, or exchanged with
    /// another. Servers have no other faults then.
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "calm")]
    outages: u64,
    /// Sends all requests to three etcd front ends, which are killed and stopped instead of
    /// clients, and checks revisions, watches and leases.
    #[arg(long, conflicts_with_all = ["keep", "plant"])]
    etcd: bool,
    /// Keeps histories and changes in this folder, which must not exist.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Tests this `milonga` instead of the one built with this program.
    #[arg(long, value_name = "FILE")]
    milonga: Option<PathBuf>,
}

#[derive(Clone, Debug, clap::Args)]
struct CheckArgs {
    /// Seed of all random choices; random by default.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Changes one result before the check, which must detect it.
    #[arg(long, value_enum)]
    plant: Option<Plant>,
    /// Output format.
    #[arg(short = 'o', long, value_enum, default_value = "table")]
    output: Format,
}

#[derive(Copy, Clone, Debug, ValueEnum)]
enum Format {
    Table,
    Json,
}

fn main() -> ExitCode {
    let first = std::env::args().nth(1).unwrap_or_default();
    if MILONGA.contains(&first.as_str()) {
        if SERVERS.contains(&first.as_str())
            && let Err(why) = shift_clock()
        {
            say(format_args!("error: {why:#}"));
            return ExitCode::from(2);
        }
        return milonga::cli::main();
    }
    let cli = Cli::parse();
    match work(cli) {
        Ok(code) => code,
        Err(why) => {
            say(format_args!("error: {why:#}"));
            ExitCode::from(2)
        }
    }
}

/// Prints progress.
fn say(text: Arguments<'_>) {
    // Progress may go to a closed pipe.
    let _ = writeln!(io::stderr(), "{text}");
}

fn work(cli: Cli) -> Result<ExitCode> {
    match cli.verb {
        Some(Verb::Client(args)) => client::run(&args).map(|()| ExitCode::SUCCESS),
        Some(Verb::Check { dir, checked }) => check(&dir, &checked),
        Some(Verb::Drill(args)) => match own_network() {
            Some(network) => Ok(ExitCode::from(u8::from(!drill::run_all(
                &args, &network, say,
            )?))),
            None => run_on_router(drill::MACHINES_MAX).context("skipped"),
        },
        None if cli.run.harm => match run_in_namespaces().context("skipped")? {
            Some(code) => Ok(code),
            None => record_and_check(&cli.run, cli.checked),
        },
        None => record_and_check(&cli.run, cli.checked),
    }
}

fn record_and_check(args: &RunArgs, mut checked: CheckArgs) -> Result<ExitCode> {
    let seed = checked
        .seed
        .unwrap_or_else(|| Random::real().below(1 << 48));
    checked.seed = Some(seed);
    let own = tempfile::Builder::new()
        .prefix("milonga-histories-")
        .tempdir()?;
    let dir = match &args.keep {
        Some(dir) => {
            std::fs::create_dir(dir).with_context(|| dir.display().to_string())?;
            dir.canonicalize()?
        }
        None => own.path().to_owned(),
    };
    let this = std::env::current_exe()?;
    let wanted = RunOptions {
        operations: args.operations,
        clients: args.clients.max(args.processes),
        processes: args.processes,
        keys: args.keys,
        seed,
        time: Duration::from_secs(args.seconds),
        pause: args.pause,
        separate: args.separate || args.harm || args.outages > 0,
        calm: args.calm,
        harms: args.harm,
        outages: args.outages,
        milonga: args.milonga.clone().unwrap_or(this),
    };
    say(format_args!("seed {seed}, in {}", dir.display()));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    if args.etcd {
        let report = runtime.block_on(etcd::run(&wanted, &dir, say))?;
        let text = match checked.output {
            Format::Table => report.text(),
            Format::Json => serde_json::to_string(&report)? + "\n",
        };
        io::stdout().write_all(text.as_bytes())?;
        return Ok(ExitCode::from(u8::from(!report.violations.is_empty())));
    }
    let result = runtime
        .block_on(run::record(&wanted, &dir, say))
        .and_then(|()| {
            say(format_args!("checking"));
            check(&dir, &checked)
        });
    let is_sound = matches!(result, Ok(ExitCode::SUCCESS));
    if is_sound || checked.plant.is_some() && result.is_ok() {
        // Histories are kept; the cluster was healthy.
        std::fs::remove_dir_all(dir.join("cluster"))?;
    } else {
        let kept = own.keep();
        let kept = args.keep.as_ref().unwrap_or(&kept);
        say(format_args!("everything is kept in {}", kept.display()));
    }
    result
}

fn check(dir: &std::path::Path, args: &CheckArgs) -> Result<ExitCode> {
    let report = run::check(dir, args.plant, args.seed.unwrap_or(0))?;
    let text = match args.output {
        Format::Table => report.text(),
        Format::Json => serde_json::to_string(&report)? + "\n",
    };
    io::stdout().write_all(text.as_bytes())?;
    Ok(ExitCode::from(u8::from(!report.violations.is_empty())))
}
