//! One Redis that syncs its file before each answer. All calls share a connection, and are thus
//! pipelined.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use redis::aio::MultiplexedConnection;
use tokio::process::Command;

use super::{Operation, Running, System, key};
use crate::servers::{Servers, port, until_ready};

/// Records per step of a scan.
const STEP: u64 = 8_192;

/// Answer to XRANGE: the id and the fields of each record.
type Records = Vec<(String, Vec<Vec<u8>>)>;

struct Redis {
    connection: MultiplexedConnection,
    value: Bytes,
    /// Id of the last record scanned.
    scanned: Mutex<Option<String>>,
}

pub(super) async fn start(dir: &Path, value: Bytes) -> Result<Running> {
    let mut servers = Servers::default();
    let port = port()?.to_string();
    let mut command = Command::new("redis-server");
    command
        .args([
            "--port",
            &port,
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--appendonly",
            "yes",
        ])
        .args(["--appendfsync", "always", "--dir"])
        .arg(dir);
    servers.start(&mut command, &dir.join("said"))?;
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}/"))?;
    let connection =
        until_ready(async || Ok(client.get_multiplexed_async_connection().await?)).await?;
    let system = Arc::new(Redis {
        connection,
        value,
        scanned: Mutex::default(),
    });
    Ok(Running { system, servers })
}

impl System for Redis {
    fn offers(&self, operation: Operation) -> bool {
        operation != Operation::Watch
    }

    fn operate(&self, operation: Operation, number: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let mut connection = self.connection.clone();
            let value = &self.value[..];
            match operation {
                Operation::Append => {
                    let mut add = redis::cmd("XADD");
                    let _: String = add
                        .arg("log")
                        .arg("*")
                        .arg("v")
                        .arg(value)
                        .query_async(&mut connection)
                        .await?;
                }
                Operation::Put => {
                    redis::cmd("SET")
                        .arg(key(number))
                        .arg(value)
                        .exec_async(&mut connection)
                        .await?;
                }
                Operation::Get => {
                    let found: Option<Vec<u8>> = redis::cmd("GET")
                        .arg(key(number))
                        .query_async(&mut connection)
                        .await?;
                    found.context("a key that was put")?;
                }
                Operation::Watch => bail!("it does not offer that"),
                Operation::Scan => {
                    let after = self
                        .scanned
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .clone();
                    let from = after.map_or_else(|| "-".to_owned(), |id| format!("({id}"));
                    let mut range = redis::cmd("XRANGE");
                    range.arg("log").arg(from).arg("+").arg("COUNT").arg(STEP);
                    let records: Records = range.query_async(&mut connection).await?;
                    let last = records.last().map(|(id, _)| id.clone());
                    *self.scanned.lock().unwrap_or_else(PoisonError::into_inner) = last;
                    return Ok(records.len() as u64);
                }
            }
            Ok(1)
        })
    }
}
