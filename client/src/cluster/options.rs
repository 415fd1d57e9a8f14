//! Options of a client, with defaults for a cluster in one region.

use std::time::Duration;

/// Timeouts, limits and background work of a client.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// Deadline of an operation, retries included. A request in flight at that time gets a little
    /// longer.
    pub deadline: Duration,
    /// Timeout of one call to one server, after which the operation retries. A layout server's vote
    /// may take four times as long.
    pub call: Duration,
    /// Minimum time for which a reader leaves a hole to its writer.
    pub hole_wait_min: Duration,
    /// Maximum time for which a reader leaves a hole to its writer.
    pub hole_wait_max: Duration,
    /// Payload bytes that one read requests from one unit.
    pub read_bytes: u32,
    /// Lets reads resolve the holes that they meet. With a reader's certificate they only report
    /// them.
    pub resolve_holes: bool,
    /// Lets a client with the control role react to failures: it finishes terms in progress, and
    /// replaces the sequencer.
    pub reconfigure: bool,
    /// Lets the same client restore full replication in the background: it adds spares, copies
    /// records, and takes back removed units that answer again.
    pub maintain: bool,
    /// Time that a removed unit must have answered before a control client empties it and takes it
    /// back.
    pub return_after: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(10),
            call: Duration::from_secs(1),
            hole_wait_min: Duration::from_millis(20),
            hole_wait_max: Duration::from_millis(500),
            read_bytes: 1 << 20,
            resolve_holes: true,
            reconfigure: true,
            maintain: true,
            return_after: Duration::from_secs(60),
        }
    }
}
