//! A cluster of `tests/runner`, and the client library.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail, ensure};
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

/// Starts three machines in `dir`, or separate servers with `SERVERS=separate`, and waits until
/// they are ready. `flags` are for the new cluster, and `front_end` is a protocol with its address.
pub(super) async fn start_cluster(
    program: &Path,
    dir: &Path,
    flags: &[&str],
    front_end: Option<(&str, &str)>,
) -> Result<Servers> {
    let runner = std::env::var("RUNNER").context("compare.sh sets RUNNER")?;
    let is_separate = std::env::var("SERVERS").is_ok_and(|servers| servers == "separate");

    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", &runner, "--dir"]);
    command.arg(dir).arg("serve").arg(program);
    command.args(flags.iter().map(|flag| format!("--founding={flag}")));
    if is_separate {
        let shape = ["chains=1", "standbys=0", "spares=0"].map(|it| format!("--founding=--{it}"));
        command.arg("--separate").args(shape);
    } else {
        let first = front_end.map(|(protocol, address)| format!("--{protocol}={address}"));
        command.args(["--", first.as_deref().unwrap_or_default(), "", ""]);
    }

    let mut servers = Servers::default();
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

    if let Some((protocol, address)) = front_end.filter(|_| is_separate) {
        let mut start = Command::new(runner);
        start.arg("--dir").arg(dir);
        start.args(["start", protocol, "--", protocol, "--listen", address]);
        ensure!(start.status().await?.success(), "the front end has failed");
    }
    Ok(servers)
}

pub(super) async fn start(
    program: &Path,
    dir: &Path,
    flags: &[&str],
    value: Bytes,
) -> Result<Running> {
    let servers = start_cluster(program, dir, flags, None).await?;
    let log = ClusterConfig::load(&dir.join("cluster/milonga.toml"))?.connect()?;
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
