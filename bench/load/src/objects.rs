//! Benchmarks of a replicated map: reads and writes, transactions, and playback.

use std::sync::Arc;

use bytes::Bytes;
use milonga_client::Log;
use milonga_host::Host;
use milonga_objects::map::{Keys, MapState, MapUpdate};
use milonga_objects::{Map, Objects, PlayError, TransactError, Transaction, Writes};

use crate::args::{KvArgs, PlaybackArgs, TxnArgs};
use crate::error::{BenchError, Outcome};
use crate::meter::measure_once;
use crate::records::record;
use crate::report::BenchReport;
use crate::rounds::{client_of, combine, measure};
use crate::scratch::ScratchSpace;

/// Keys per append during preparation.
const RUN: u64 = 2_000;

/// Measures linearizable reads, and writes, of a map's keys.
///
/// # Errors
/// [`BenchError`], if nothing could be measured.
pub async fn kv(logs: &[Log], args: &KvArgs, scratch: &ScratchSpace) -> Outcome<BenchReport> {
    let log = &logs[0];
    let all = KeyLoad::prepare(logs, scratch, "kv", args.keys, args.size).await?;
    let writes = u64::from(args.writes);
    let report = measure(log, &args.load, None, move |number| {
        let keys = client_of(&all, number).clone();
        let writes_now = keys.host.random.below(100) < writes;
        async move {
            if writes_now {
                let put = keys.map.put(keys.any(), keys.value.clone()).await;
                put.map_err(|error| tracing::debug!(%error, "a put failed"))
                    .is_ok()
            } else {
                let got = keys.map.get(&keys.any()).await;
                got.map_err(|error| tracing::debug!(%error, "a get failed"))
                    .is_ok()
            }
        }
    });
    Ok(BenchReport {
        bench: "kv",
        ..report.await?.sized(args.size, 1)
    })
}

/// Measures transactions on a map.
///
/// # Errors
/// [`BenchError`], if nothing could be measured.
pub async fn txn(logs: &[Log], args: &TxnArgs, scratch: &ScratchSpace) -> Outcome<BenchReport> {
    let log = &logs[0];
    let all = KeyLoad::prepare(logs, scratch, "txn", args.keys, args.size).await?;
    let reads = args.reads;
    let writes = u64::from(args.writes);
    let report = measure(log, &args.load, None, move |number| {
        let keys = client_of(&all, number).clone();
        let writes_now = keys.host.random.below(100) < writes;
        async move {
            let named: Vec<Bytes> = (0..reads).map(|_| keys.any()).collect();
            let body = |txn: &mut Transaction<'_>| {
                for key in &named {
                    txn.get(&keys.map, key)?;
                }
                if writes_now && let Some(key) = named.first() {
                    txn.put(&keys.map, key.clone(), keys.value.clone());
                }
                Ok(())
            };
            let done: Result<_, TransactError<PlayError>> = keys.map.objects().transact(body).await;
            done.map_err(|error| tracing::debug!(%error, "a transaction failed"))
                .is_ok()
        }
    });
    Ok(BenchReport {
        bench: "txn",
        ..report.await?.sized(args.size, 1)
    })
}

/// Measures the playback of a map by a new client.
///
/// # Errors
/// [`BenchError`], if nothing could be measured.
pub async fn playback(
    log: &Log,
    args: &PlaybackArgs,
    scratch: &ScratchSpace,
) -> Outcome<BenchReport> {
    let name = format!("playback-{}-{}-{}", args.updates, args.keys, args.size);
    let stream = scratch.unlisted_map(&name);
    let written = log.end_of(&[stream]).await?;
    let is_there = written.streams.iter().any(
        |link| !matches!(&link.backpointers, milonga_client::Backpointers::Known(before) if before.is_empty()),
    );
    if !is_there {
        let map: Map = Objects::new(log).host::<MapState>(stream);
        let value = record(args.size);
        let mut next = 0;
        while next < args.updates {
            let count = RUN.min(args.updates - next);
            let updates: Vec<Bytes> = (next..next + count)
                .map(|number| {
                    let key = key(number % args.keys);
                    let value = value.clone();
                    map.record(&MapUpdate::Put { key, value })
                })
                .collect::<Result<_, _>>()?;
            log.append_batch(&updates, &[stream]).await?;
            next += count;
        }
    }
    if args.from_snapshot {
        let map = Objects::new(log).host::<MapState>(stream);
        map.snapshot().await?;
    }
    let mut samples = vec![];
    for _ in 0..args.rounds {
        // A new view has no state yet.
        let view = Objects::new(log).host::<MapState>(stream);
        let played = if args.from_snapshot {
            args.keys
        } else {
            args.updates
        };
        samples.push(measure_once(&log.host().clock, played, view.sync()).await?);
        let held = view.read_stale(MapState::len) as u64;
        if held != args.keys.min(args.updates) {
            return Err(BenchError::WrongPlayback(held));
        }
    }
    let report = combine(log, samples, &[], 1.0).await?;
    Ok(BenchReport {
        bench: "playback",
        ..report.sized(args.size, 1)
    })
}

#[derive(Clone)]
struct KeyLoad {
    map: Map,
    keys: u64,
    value: Bytes,
    host: Arc<Host>,
}

impl KeyLoad {
    /// Opens the same map with each client.
    async fn prepare(
        logs: &[Log],
        scratch: &ScratchSpace,
        name: &str,
        keys: u64,
        size: u32,
    ) -> Outcome<Arc<[Self]>> {
        let mut all = vec![];
        for log in logs {
            all.push(Self::fill(log, scratch.open_map(log, name).await?, keys, size).await?);
        }
        Ok(all.into())
    }

    async fn fill(log: &Log, map: Map, keys: u64, size: u32) -> Outcome<Self> {
        let value = record(size);
        let page = map.scan(&Keys::all(), 1).await?;
        let has_size = page
            .entries
            .iter()
            .any(|(_, it)| it.value.len() == value.len());
        if !has_size || map.read(MapState::len).await? < keys as usize {
            for run in (0..keys).step_by(RUN as usize) {
                let mut writes = Writes::new();
                for number in run..keys.min(run + RUN) {
                    writes.put(&map, key(number), value.clone());
                }
                map.objects().append(writes).await?;
            }
            map.sync().await?;
        }
        Ok(Self {
            map,
            keys,
            value,
            host: Arc::new(log.host().clone()),
        })
    }

    fn any(&self) -> Bytes {
        key(self.host.random.below(self.keys))
    }
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("key {number:010}"))
}
