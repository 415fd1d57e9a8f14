//! Configuration of a log unit.

use std::time::Duration;

use milonga_host::SettingsReader;
use milonga_wire::limits::{ENTRY_BYTES_MAX, FRAME_BYTES_MAX};
use milonga_wire::{Address, ClusterId, ServerName};

use crate::store::StoreOptions;

const WEEK: u64 = 7 * 24 * 3_600;
const YEAR: u64 = 365 * 24 * 3_600;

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
    /// Reads the keys of a log unit.
    pub fn read(keys: &mut SettingsReader) -> Self {
        let entry_bytes = keys.number("entry-bytes-max", 1..=ENTRY_BYTES_MAX as u64);
        let queue_bytes = keys.number("queue-bytes-max", FRAME_BYTES_MAX as u64..=4 << 30);
        let file_bytes = keys.number("file-bytes", 2 * FRAME_BYTES_MAX as u64..=4 << 30);
        let every = keys.number("scrub-every", 0..=YEAR).unwrap_or(WEEK);
        let speed = keys.number("scrub-bytes-per-second", 0..=16 << 30);
        let scrub = ScrubOptions {
            every: Duration::from_secs(every),
            bytes_per_second: speed.unwrap_or(8 << 20),
        };
        Self {
            name: keys.name(),
            file_bytes: file_bytes.unwrap_or(256 << 20),
            entry_bytes_max: entry_bytes.unwrap_or(ENTRY_BYTES_MAX as u32),
            queue_bytes_max: queue_bytes.unwrap_or(64 << 20),
            layout_servers: keys.layout(),
            scrub: (every > 0 && scrub.bytes_per_second > 0).then_some(scrub),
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
