//! Drills: one fault of machines at a time, in a new cluster, under the load of etcd's clients.
//!
//! Other runs end a fault after a few seconds, so a cluster that merely waits for that passes. Here
//! it lasts until each healthy machine has acknowledged changes (I26, I27). The cluster must then
//! become healthy without an operator, and the history must be sound.

mod faults;

use std::fmt::Arguments;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use milonga_host::{Clock, Random};
use runner::{Disk, Machines, Network};

use self::faults::{Drill, DrillCluster};
use super::front_ends::MachineFrontEnds;
use super::{EtcdReport, Progress, record};

/// The machines of the largest drill.
pub const MACHINES_MAX: usize = 5;
/// The number of clients, and their average pause.
const CLIENTS: (u64, Duration) = (9, Duration::from_millis(100));
const ETCD_PORT: u16 = 2379;
const DISK_BYTES: u64 = 150 << 20;

/// The drills to run.
#[derive(Clone, Debug, clap::Args)]
pub struct DrillArgs {
    /// The faults; all by default.
    #[arg(value_enum)]
    drills: Vec<Drill>,
    /// The write modes.
    #[arg(long, value_delimiter = ',', default_value = "parallel,chain", value_parser = ["parallel", "chain"])]
    writes: Vec<String>,
    /// Chooses the machines that fail, and the requests; random by default.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Tests this `milonga` instead of the one built with this program.
    #[arg(long, value_name = "FILE")]
    milonga: Option<PathBuf>,
}

/// Runs the drills on `network`, from its router. True if all have passed.
///
/// # Errors
/// If a drill cannot be prepared.
pub fn run_all(args: &DrillArgs, network: &Network, say: fn(Arguments<'_>)) -> Result<bool> {
    let program = args.milonga.clone().unwrap_or(std::env::current_exe()?);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let drills = if args.drills.is_empty() {
        Drill::value_variants()
    } else {
        &args.drills
    };

    let mut have_passed = true;
    for &drill in drills {
        for writes in &args.writes {
            let seed = args.seed.unwrap_or_else(|| Random::real().below(1 << 48));
            say(format_args!("{drill:?}, {writes} writes, seed {seed}"));

            let home = tempfile::Builder::new()
                .prefix("milonga-drill-")
                .tempdir()?;
            let mut machines = Machines::new(&program.to_string_lossy(), home.path())?;
            machines.namespaces = Some(Network(network.0.clone()));
            machines.founding_flags.push(format!("--writes={writes}"));

            match runtime.block_on(run(drill, machines, home.path(), seed, say)) {
                Ok(report) => say(format_args!("{}", report.text())),
                Err(why) => {
                    have_passed = false;
                    say(format_args!(
                        "FAILED: {why:#}\nlogs: {}\n",
                        home.keep().display()
                    ));
                }
            }
        }
    }
    Ok(have_passed)
}

async fn run(
    drill: Drill,
    mut machines: Machines,
    home: &Path,
    seed: u64,
    say: fn(Arguments<'_>),
) -> Result<EtcdReport> {
    let random = Random::seeded(seed);
    let count = if drill == Drill::TwoOfFive {
        MACHINES_MAX
    } else {
        3
    };
    let mut order: Vec<usize> = (1..=count).collect();
    order.sort_by_cached_key(|_| random.next());

    let disk = (drill == Drill::FullDisk).then(|| Disk(home.join("disk")));
    if let Some(disk) = &disk {
        disk.create(DISK_BYTES, &["-T", "default"])?;
        std::fs::create_dir(disk.0.join("data"))?;
        std::os::unix::fs::symlink(disk.0.join("data"), machines.dir(order[0]))?;
    }

    let addresses: Vec<_> = (1..=count)
        .map(|number| machines.port(number, ETCD_PORT))
        .collect();
    let flags = (1..).zip(&addresses).map(|(number, address)| {
        vec![
            format!("--name=node-{number}"),
            format!("--etcd={address}"),
            "--plaintext".to_owned(),
        ]
    });
    machines.form(flags.collect())?;

    let (clock, progress) = (Clock::real(), Progress::default());
    let mut cluster = DrillCluster {
        machines,
        order,
        disk,
        progress: &progress,
        say,
    };
    let front_ends = Arc::new(MachineFrontEnds(addresses));
    let (history, ()) = tokio::try_join!(
        async { Ok(record(front_ends, &clock, &random, CLIENTS, &progress).await) },
        async { cluster.play(drill).await.map(|()| progress.stop()) },
    )?;

    let report = EtcdReport::of(seed, &history, [].into());
    ensure!(report.violations.is_empty(), "{}", report.text());
    Ok(report)
}
