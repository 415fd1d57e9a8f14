//! A closed loop: each task starts its next operation when its last one ends.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use crate::systems::{KEYS, Operation, Running, SCANNED, repeat};

/// Time before measuring begins.
const WARM_UP: Duration = Duration::from_secs(1);

/// One measurement.
pub struct Loop {
    /// Repeated operation.
    pub operation: Operation,
    /// Number of tasks.
    pub concurrency: u32,
    /// Measured time.
    pub lasts: Duration,
}

/// Results of one loop.
#[derive(Clone, Debug)]
pub struct Measured {
    /// Records appended, put, read or scanned per second.
    pub per_second: f64,
    /// Median latency of an operation.
    pub p50_us: f64,
    /// 99th percentile of the latency.
    pub p99_us: f64,
    /// CPU time of all servers per record.
    pub server_us: f64,
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            per_second,
            p50_us,
            p99_us,
            server_us,
        } = self;
        write!(
            f,
            "{per_second:.0}/s, p50 {p50_us:.0} µs, p99 {p99_us:.0} µs, servers' CPU {server_us:.1} µs"
        )
    }
}

/// Runs `one`, and counts the operations that start and end within its time.
///
/// # Errors
/// The first failure of an operation, or that none ended in time.
pub async fn measure(running: &Running, one: &Loop) -> Result<Measured> {
    running.system.prepare().await?;
    match one.operation {
        Operation::Get => repeat(&*running.system, Operation::Put, KEYS).await?,
        Operation::Scan => repeat(&*running.system, Operation::Append, SCANNED).await?,
        Operation::Append | Operation::Put | Operation::Watch => {}
    }
    let next = Arc::new(AtomicU64::new(0));
    let from = Instant::now() + WARM_UP;
    let to = from + one.lasts;
    let mut tasks = JoinSet::new();
    for _ in 0..one.concurrency {
        let system = Arc::clone(&running.system);
        let next = Arc::clone(&next);
        let operation = one.operation;
        tasks.spawn(async move {
            let mut latencies = Histogram::<u64>::new(3)?;
            let mut records = 0;
            loop {
                let began = Instant::now();
                if began >= to {
                    return anyhow::Ok((latencies, records));
                }
                let moved = system
                    .operate(operation, next.fetch_add(1, Ordering::Relaxed))
                    .await?;
                let ended = Instant::now();
                if began >= from && ended <= to {
                    latencies.record((ended - began).as_micros() as u64)?;
                    records += moved;
                }
            }
        });
    }
    tokio::time::sleep_until(from.into()).await;
    let before = running.servers.cpu()?;
    tokio::time::sleep_until(to.into()).await;
    let used = running.servers.cpu()? - before;
    let mut latencies = Histogram::<u64>::new(3)?;
    let mut records = 0;
    while let Some(done) = tasks.join_next().await {
        let (more, moved) = done??;
        latencies.add(more)?;
        records += moved;
    }
    if records == 0 {
        bail!("nothing was done in {:?}", one.lasts);
    }
    Ok(Measured {
        per_second: records as f64 / one.lasts.as_secs_f64(),
        p50_us: latencies.value_at_quantile(0.5) as f64,
        p99_us: latencies.value_at_quantile(0.99) as f64,
        server_us: used.as_secs_f64() * 1e6 / records as f64,
    })
}
