//! `milonga dev`, and the client library.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use milonga_client::{ClusterConfig, Log, Position, Span};
use milonga_objects::{Map, Objects};
use tokio::process::Command;

use super::{Operation, Running, System, key};
use crate::servers::{Servers, until_ready};

/// Positions per step of a scan.
const STEP: u64 = 8_192;

struct Milonga {
    log: Log,
    map: Map,
    value: Bytes,
    scanned: AtomicU64,
}

/// Starts a cluster in `dir` with more `flags` for `milonga dev`, and waits until it is ready.
pub(super) async fn start_cluster(program: &Path, dir: &Path, flags: &[&str]) -> Result<Servers> {
    let mut servers = Servers::default();
    let mut command = Command::new(program);
    command
        .args([
            "dev",
            "--chains",
            "1",
            "--replicas",
            "3",
            "--layout-servers",
            "3",
        ])
        .args(["--standbys", "0", "--spares", "0", "--dir"])
        .arg(dir)
        .args(flags)
        .args(["--parent", &std::process::id().to_string()])
        .env_remove("MILONGA_CLUSTER");
    let log = dir.join("said");
    servers.start(&mut command, &log)?;
    until_ready(async || {
        let said = std::fs::read_to_string(&log)?;
        said.lines()
            .find(|line| line.trim() == "ready")
            .map(|_| ())
            .context(said)
    })
    .await?;
    Ok(servers)
}

pub(super) async fn start(
    program: &Path,
    dir: &Path,
    flags: &[&str],
    value: Bytes,
) -> Result<Running> {
    let servers = start_cluster(program, dir, flags).await?;
    let log = ClusterConfig::load(&dir.join("milonga.toml"))?.connect()?;
    let map = Map::open(&Objects::new(&log), "compared").await?;
    let scanned = AtomicU64::new(0);
    let system = Arc::new(Milonga {
        log,
        map,
        value,
        scanned,
    });
    Ok(Running { system, servers })
}

impl System for Milonga {
    fn offers(&self, operation: Operation) -> bool {
        operation != Operation::Watch
    }

    fn operate(&self, operation: Operation, number: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            match operation {
                Operation::Append => drop(self.log.append(self.value.clone()).await?),
                Operation::Put => drop(self.map.put(key(number), self.value.clone()).await?),
                Operation::Get => drop(
                    self.map
                        .get(key(number).as_bytes())
                        .await?
                        .context("a key that was put")?,
                ),
                Operation::Watch => bail!("it does not offer that"),
                Operation::Scan => {
                    let from = self.scanned.load(Ordering::Relaxed);
                    let span = Span::new(Position(from), Position(from + STEP));
                    let entries = self.log.read_some(span).await?;
                    let next = entries.last().map_or(0, |last| last.position.0 + 1);
                    self.scanned.store(next, Ordering::Relaxed);
                    return Ok(entries.len() as u64);
                }
            }
            Ok(1)
        })
    }
}
