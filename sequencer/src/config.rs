//! Configuration of a sequencer.

use std::time::Duration;

use clap::Parser;
use milonga_host::InRange;
use milonga_host::clock::millis;
use milonga_wire::limits::{END_LEASE_MS_MAX, STREAMS_MAX, STREAMS_PER_ENTRY_MAX};
use milonga_wire::{Address, ServerName};
use serde::{Deserialize, Serialize};

use crate::quota::Quotas;

/// Settings of a sequencer. Each field is both a flag and a key of its file.
#[derive(Clone, Debug, Parser, Serialize, Deserialize)]
#[command(next_help_heading = "Limits and timeouts")]
#[serde(default, rename_all = "kebab-case")]
pub struct SequencerSettings {
    /// Most streams whose last positions are kept in memory. Readers of other streams scan the log.
    #[arg(long, value_name = "N", default_value_t = InRange(SequencerConfig::STREAMS_MAX.into()))]
    streams_max: InRange<{ STREAMS_PER_ENTRY_MAX as u64 }, { STREAMS_MAX as u64 }>,
    /// Milliseconds to wait for the layout servers to confirm that this sequencer is still in
    /// charge.
    #[arg(long, value_name = "MS", default_value_t = InRange(millis(SequencerConfig::CONFIRM)))]
    confirm_ms: InRange<1, 60_000>,
    /// Most requests for the end of the log that may wait for such a confirmation. Half as many
    /// may wait for new records.
    #[arg(long, value_name = "N", default_value_t = InRange(SequencerConfig::ENDS_MAX as u64))]
    ends_max: InRange<1>,
    /// Length in milliseconds of a lease from the layout servers, during which reads need no
    /// confirmation. A failover may wait for it. 0 turns leases off.
    #[arg(long, value_name = "MS", default_value_t = InRange(0))]
    end_lease_ms: InRange<0, { END_LEASE_MS_MAX as u64 }>,
    /// Most bytes of records that the clients of one name may append per second.
    #[arg(long, value_name = "BYTES")]
    client_bytes_per_second: Option<InRange<1>>,
    /// Most streams for the clients of one name, counted since the start of the sequencer.
    #[arg(long, value_name = "N")]
    client_streams: Option<InRange<0, { u32::MAX as u64 }>>,
}

impl Default for SequencerSettings {
    /// The defaults of the flags.
    fn default() -> Self {
        Self::parse_from(["milonga"])
    }
}

/// Configuration of [`crate::Sequencer::start`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SequencerConfig {
    /// Server name.
    pub name: ServerName,
    /// Layout servers to ask before any layout is known.
    pub layout: Vec<Address>,
    /// Streams in memory. Clients must scan for the backpointers of others.
    pub streams_max: u32,
    /// Timeout for the layout servers.
    pub confirm: Duration,
    /// Requests for the end of the log that may wait at a time.
    pub ends_max: usize,
    /// Duration of the leases with which the end is answered at once; 0 for none.
    pub end_lease: Duration,
    /// Limits of each client.
    pub quotas: Quotas,
}

impl SequencerConfig {
    /// Default of `streams-max`.
    pub const STREAMS_MAX: u32 = 1_000_000;
    /// Default of `confirm-ms`.
    pub const CONFIRM: Duration = Duration::from_secs(1);
    /// Default of `ends-max`.
    pub const ENDS_MAX: usize = 65_536;

    /// Configures the sequencer `name`, which first asks the layout servers at `layout`.
    pub fn new(name: ServerName, layout: Vec<Address>, settings: &SequencerSettings) -> Self {
        Self {
            name,
            layout,
            streams_max: settings.streams_max.0 as u32,
            confirm: Duration::from_millis(settings.confirm_ms.0),
            ends_max: settings.ends_max.0 as usize,
            end_lease: Duration::from_millis(settings.end_lease_ms.0),
            quotas: Quotas {
                bytes_per_second: settings.client_bytes_per_second.map(|most| most.0),
                streams: settings.client_streams.map(|most| most.0 as u32),
            },
        }
    }
}
