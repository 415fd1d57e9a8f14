//! The quota of sequencers, for the clients of a front end. To a sequencer they are all one client.

use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use milonga_sequencer::quota::{Quotas, UsageTable};
use milonga_wire::{Refusal, ServerName};

/// A limit on the bytes that each client writes in a second.
pub struct ByteQuota {
    table: Mutex<UsageTable>,
    clock: Clock,
    began: Moment,
}

impl ByteQuota {
    /// Creates a quota in which each client begins with the bytes of one second.
    pub fn new(bytes_per_second: u64, clock: &Clock) -> Self {
        let quotas = Quotas {
            bytes_per_second: Some(bytes_per_second),
            streams: None,
        };
        Self {
            table: Mutex::new(UsageTable::new(quotas)),
            clock: clock.clone(),
            began: clock.now(),
        }
    }

    /// Charges a client, by the name in its certificate or by its address. If the client is over
    /// its quota, this charges nothing and returns the time that it has to wait.
    pub fn charge(&self, client: &str, bytes: u64) -> Option<Duration> {
        // The address of a client without a certificate may have colons.
        let name: ServerName = client.replace(':', "-").parse().ok()?;
        let now_us = self.clock.now().since(self.began).as_micros() as u64;
        match self.table.lock().charge(&name, bytes, &[], now_us) {
            Err(Refusal::OverQuota { wait_ms, .. }) => Some(Duration::from_millis(wait_ms.max(1))),
            Ok(()) | Err(_) => None,
        }
    }
}
