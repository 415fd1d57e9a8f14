//! Compares Milonga with other systems, on this machine, in one run: the same records, the same
//! closed loop, everything durable before it is acknowledged. The systems take turns, in
//! alternating order, and only one runs at a time.
//!
//! The others are called without TLS, which spares them work; Milonga always uses it.

mod meter;
mod servers;
mod systems;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use mimalloc::MiMalloc;

use meter::{Loop, Measured};
use systems::{Kind, Operation};

/// That of glibc takes an eighth of the clients' time.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Compares Milonga with etcd, Redis, NATS JetStream and ZooKeeper. Skips those not installed.
#[derive(Debug, Parser)]
struct Arguments {
    /// Systems to compare.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "milonga,etcd,redis,nats,zookeeper"
    )]
    systems: Vec<Kind>,
    /// Operations to measure: append, put, get, scan, watch.
    #[arg(long, value_delimiter = ',', default_value = "append,put,get,scan")]
    operations: Vec<Operation>,
    /// Operations in flight, one table line for each number. A scan is always one.
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    concurrency: Vec<u32>,
    /// Bytes of a record, or of a value.
    #[arg(long, default_value_t = 128)]
    size: usize,
    /// Measured seconds of each loop, after a second of warm-up.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Turns of each system.
    #[arg(long, default_value_t = 4)]
    turns: u32,
    /// Folder on the disk to be compared. The systems' data goes into a temporary folder in it.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// The `milonga` program.
    #[arg(long, default_value = "milonga")]
    milonga: PathBuf,
    /// Connections of etcd's clients.
    #[arg(long, default_value_t = 1)]
    connections: usize,
    /// Threads of the client.
    #[arg(long, default_value_t = 1)]
    threads: usize,
}

/// Results by operation, concurrency and system.
type Results = BTreeMap<(Operation, u32), BTreeMap<Kind, Vec<Measured>>>;

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    // A single worker of a runtime for several threads writes each request of a connection by
    // itself: it runs the task that writes right after the one that has woken it.
    let mut runtime = match arguments.threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = runtime
        .worker_threads(arguments.threads)
        .enable_all()
        .build()?;
    runtime.block_on(compare(&arguments))
}

async fn compare(arguments: &Arguments) -> Result<()> {
    let mut systems = vec![];
    for kind in &arguments.systems {
        match kind.missing(arguments).await {
            None => systems.push(*kind),
            Some(why) => println!("{kind:?}: skipped, {why}"),
        }
    }
    let mut results = Results::new();
    for turn in 0..arguments.turns {
        // A B B A, so that a drift of the machine affects all alike.
        let mut order = systems.clone();
        if turn % 2 == 1 {
            order.reverse();
        }
        for kind in order {
            one_turn(arguments, kind, &mut results)
                .await
                .with_context(|| format!("{kind:?}"))?;
        }
    }
    print(&results, arguments);
    Ok(())
}

async fn one_turn(arguments: &Arguments, kind: Kind, results: &mut Results) -> Result<()> {
    let dir = tempfile::Builder::new()
        .prefix("milonga-compare-")
        .tempdir_in(&arguments.dir)?;
    let running = kind.start(arguments, dir.path()).await?;
    for operation in &arguments.operations {
        if !running.system.offers(*operation) {
            continue;
        }
        let concurrencies = match operation {
            Operation::Scan => vec![1],
            _ => arguments.concurrency.clone(),
        };
        for concurrency in concurrencies {
            let one = Loop {
                operation: *operation,
                concurrency,
                lasts: Duration::from_secs(arguments.seconds),
            };
            let measured = meter::measure(&running, &one).await?;
            eprintln!("{kind:?} {operation:?} c={concurrency}: {measured}");
            let line = results.entry((*operation, concurrency)).or_default();
            line.entry(kind).or_default().push(measured);
        }
    }
    Ok(())
}

fn print(results: &Results, arguments: &Arguments) {
    println!(
        "\n{} B, {} turns of {} s",
        arguments.size, arguments.turns, arguments.seconds
    );
    println!(
        "| what | c | system | per second: median, lowest, highest | p50 µs | p99 µs | servers' CPU µs | Milonga is |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for ((operation, concurrency), systems) in results {
        let ours = systems
            .get(&Kind::Milonga)
            .map(|all| median(all, |one| one.per_second));
        for (kind, all) in systems {
            let rate = median(all, |one| one.per_second);
            let lowest = all
                .iter()
                .map(|one| one.per_second)
                .fold(f64::MAX, f64::min);
            let highest = all.iter().map(|one| one.per_second).fold(0.0, f64::max);
            let ratio = ours
                .filter(|_| *kind != Kind::Milonga)
                .map_or_else(String::new, |ours| format!("{:.1} ×", ours / rate));
            println!(
                "| {operation:?} | {concurrency} | {kind:?} | {rate:.0}, {lowest:.0}, {highest:.0} | {:.0} | {:.0} | {:.1} | {ratio} |",
                median(all, |one| one.p50_us),
                median(all, |one| one.p99_us),
                median(all, |one| one.server_us),
            );
        }
    }
}

fn median(all: &[Measured], of: impl Fn(&Measured) -> f64) -> f64 {
    let mut values: Vec<f64> = all.iter().map(of).collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 {
        values[middle]
    } else {
        f64::midpoint(values[middle - 1], values[middle])
    }
}
