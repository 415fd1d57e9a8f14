//! Configuration of a log unit.

use std::time::Duration;

use clap::Parser;
use milonga_host::InRange;
use milonga_wire::limits::{ENTRY_BYTES_MAX, FRAME_BYTES_MAX};
use milonga_wire::{Address, ClusterId, ServerName};
use serde::{Deserialize, Serialize};

use crate::store::StoreOptions;

const WEEK: u64 = 7 * 24 * 3_600;
const YEAR: u64 = 365 * 24 * 3_600;

/// Settings of a log unit. Each field is both a flag and a key of its file.
#[derive(Clone, Debug, Parser, Serialize, Deserialize)]
#[command(next_help_heading = "Storage")]
#[serde(default, rename_all = "kebab-case")]
pub struct UnitSettings {
    /// Size in bytes of the largest record that may be appended.
    #[arg(long, value_name = "BYTES", default_value_t = InRange(ENTRY_BYTES_MAX as u64))]
    entry_bytes_max: InRange<1, { ENTRY_BYTES_MAX as u64 }>,
    /// Most bytes of requests that may wait for the disk.
    #[arg(long, value_name = "BYTES", default_value_t = InRange(64 << 20))]
    queue_bytes_max: InRange<{ FRAME_BYTES_MAX as u64 }, { 4 << 30 }>,
    /// Size of a data file in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = InRange(256 << 20))]
    file_bytes: InRange<{ 2 * FRAME_BYTES_MAX as u64 }, { 4 << 30 }>,
    /// Seconds between two scrubs, which read all records to find damage. 0 turns scrubs off.
    #[arg(long, value_name = "SECONDS", default_value_t = InRange(WEEK))]
    scrub_every: InRange<0, YEAR>,
    /// Most bytes that a scrub reads per second. 0 turns scrubs off.
    #[arg(long, value_name = "BYTES", default_value_t = InRange(8 << 20))]
    scrub_bytes_per_second: InRange<0, { 16 << 30 }>,
}

impl Default for UnitSettings {
    /// The defaults of the flags.
    fn default() -> Self {
        Self::parse_from(["milonga"])
    }
}

/// Configuration of [`crate::UnitService::start`], and of its store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct UnitConfig {
    /// Server name, as in its certificate.
    pub name: ServerName,
    /// Size of a data file.
    pub file_bytes: u64,
    /// Size limit of a record.
    pub entry_bytes_max: u32,
    /// Bytes of requests that may wait for a commit.
    pub queue_bytes_max: usize,
    /// Layout servers that confirm skipped terms. Without any, seals that skip terms are refused.
    pub layout_servers: Vec<Address>,
    /// More addresses at which it looks for layout servers that have moved.
    pub possible_layout_servers: Vec<Address>,
    /// Periodic verification of all records; `None` turns it off.
    pub scrub: Option<ScrubOptions>,
    /// Program version.
    pub version: String,
}

/// Interval and speed of the scrub, which reads all records again.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct ScrubOptions {
    /// From the start of one round to the start of the next.
    pub every: Duration,
    /// Bytes of records read per second.
    pub bytes_per_second: u64,
}

impl UnitConfig {
    /// Configures the log unit `name`, in the cluster of these layout servers.
    pub fn new(name: ServerName, layout_servers: Vec<Address>, settings: &UnitSettings) -> Self {
        let scrub = ScrubOptions {
            every: Duration::from_secs(settings.scrub_every.0),
            bytes_per_second: settings.scrub_bytes_per_second.0,
        };
        Self {
            name,
            file_bytes: settings.file_bytes.0,
            entry_bytes_max: settings.entry_bytes_max.0 as u32,
            queue_bytes_max: settings.queue_bytes_max.0 as usize,
            layout_servers,
            possible_layout_servers: vec![],
            scrub: (!scrub.every.is_zero() && scrub.bytes_per_second > 0).then_some(scrub),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Options of the unit's store.
    pub fn store(&self, cluster: ClusterId) -> StoreOptions {
        StoreOptions {
            file_bytes: self.file_bytes,
            ..StoreOptions::new(cluster, self.name.clone())
        }
    }
}
