//! The compared systems: start-up and operations.

mod etcd;
mod kafka;
mod milonga;
mod nats;
mod redis;
mod unary;
mod zookeeper;

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use clap::ValueEnum;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::Arguments;
use crate::servers::{self, Servers};

/// Keys that are put and read.
pub const KEYS: u64 = 10_000;
/// Minimum records in the log before a scan.
pub const SCANNED: u64 = 100_000;

/// A measured operation.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, ValueEnum)]
pub enum Operation {
    /// Appends a record to a log, durable on every replica.
    Append,
    /// Writes the value of a key, likewise.
    Put,
    /// Reads the value of a key, with every acknowledged write (except in ZooKeeper).
    Get,
    /// Reads all appended records in order, some thousand at a time. Milonga's log also has the
    /// values put.
    Scan,
    /// etcd: writes a key that 100 of 1,000 watchers watch, and waits until all of them have the
    /// event. Kafka: writes a record, and waits until a consumer has it.
    Watch,
}

/// A compared system.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, ValueEnum)]
pub enum Kind {
    /// Three machines.
    Milonga,
    /// The same, through a front end for etcd's clients.
    MilongaEtcd,
    /// The same, through a front end for Kafka's clients.
    MilongaKafka,
    /// Like `milonga`, with head-to-tail writes instead of parallel ones.
    MilongaChain,
    /// Three members.
    Etcd,
    /// One process, `appendfsync always`.
    Redis,
    /// Three servers, a stream of three replicas, `sync_interval: always`.
    Nats,
    /// An ensemble of three.
    Zookeeper,
}

/// A client of a system.
pub trait System: Send + Sync {
    /// True if the system has such an operation.
    fn offers(&self, operation: Operation) -> bool;

    /// Creates what must exist before keys can be put.
    fn prepare(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Runs an operation once, with a different `number` each time. Returns its number of records.
    fn operate(&self, operation: Operation, number: u64) -> BoxFuture<'_, Result<u64>>;
}

/// A running system, with its client.
pub struct Running {
    /// The client.
    pub system: Arc<dyn System>,
    /// The servers.
    pub servers: Servers,
}

impl Kind {
    /// Returns the reason why the system is skipped, or `None` if it can run.
    pub async fn missing(self, arguments: &Arguments) -> Option<String> {
        match self {
            Self::Milonga | Self::MilongaChain | Self::MilongaEtcd | Self::MilongaKafka => {
                servers::missing(&arguments.milonga, "--version").await
            }
            Self::Etcd => servers::missing("etcd".as_ref(), "--version").await,
            Self::Redis => servers::missing("redis-server".as_ref(), "--version").await,
            Self::Nats => nats::missing().await,
            Self::Zookeeper => zookeeper::missing().await,
        }
    }

    /// Starts the system in `dir`, and waits until it is ready.
    ///
    /// # Errors
    /// If it does not start.
    pub async fn start(self, arguments: &Arguments, dir: &Path) -> Result<Running> {
        let value = Bytes::from(vec![b'x'; arguments.size]);
        match self {
            Self::Milonga => milonga::start(&arguments.milonga, dir, &[], value).await,
            Self::MilongaChain => {
                milonga::start(&arguments.milonga, dir, &["--writes", "chain"], value).await
            }
            Self::MilongaEtcd => etcd::start_front_end(arguments, dir, value).await,
            Self::MilongaKafka => kafka::start(&arguments.milonga, dir, value).await,
            Self::Etcd => etcd::start(arguments, dir, value).await,
            Self::Redis => redis::start(dir, value).await,
            Self::Nats => nats::start(dir, value).await,
            Self::Zookeeper => zookeeper::start(dir, value).await,
        }
    }
}

/// Key of operation `number`. Successive numbers have distant keys, and use all in turn.
pub fn key(number: u64) -> String {
    format!("key-{:08}", number.wrapping_mul(7_919) % KEYS)
}

/// Runs `operation` `times` times, 256 at a time.
///
/// # Errors
/// The first failure of an operation.
pub async fn repeat(system: &dyn System, operation: Operation, times: u64) -> Result<()> {
    let all = stream::iter((0..times).map(|number| system.operate(operation, number)))
        .buffer_unordered(256);
    all.try_for_each(|_| async { Ok(()) }).await
}
