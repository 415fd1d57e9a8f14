//! Options of a client, with defaults for a cluster in one region.

use std::time::Duration;

/// Timeouts, limits and background work of a client.
///
/// ```
/// # use std::time::Duration;
/// let options = milonga_client::Options::default().with_deadline(Duration::from_secs(30));
/// ```
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Options {
    /// Deadline of an operation, retries included. A request in flight at that time gets a little
    /// longer.
    pub deadline: Duration,
    /// Timeout of one call to one server, after which the operation retries. A layout server's vote
    /// may take four times as long, and a large reply that keeps arriving nine times.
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

impl Options {
    /// Sets [`Options::deadline`].
    #[must_use]
    pub fn with_deadline(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    /// Sets [`Options::call`].
    #[must_use]
    pub fn with_call(self, call: Duration) -> Self {
        Self { call, ..self }
    }

    /// Sets [`Options::hole_wait_min`].
    #[must_use]
    pub fn with_hole_wait_min(self, hole_wait_min: Duration) -> Self {
        Self {
            hole_wait_min,
            ..self
        }
    }

    /// Sets [`Options::hole_wait_max`].
    #[must_use]
    pub fn with_hole_wait_max(self, hole_wait_max: Duration) -> Self {
        Self {
            hole_wait_max,
            ..self
        }
    }

    /// Sets [`Options::read_bytes`].
    #[must_use]
    pub fn with_read_bytes(self, read_bytes: u32) -> Self {
        Self { read_bytes, ..self }
    }

    /// Sets [`Options::resolve_holes`].
    #[must_use]
    pub fn with_resolve_holes(self, resolve_holes: bool) -> Self {
        Self {
            resolve_holes,
            ..self
        }
    }

    /// Sets [`Options::reconfigure`].
    #[must_use]
    pub fn with_reconfigure(self, reconfigure: bool) -> Self {
        Self {
            reconfigure,
            ..self
        }
    }

    /// Sets [`Options::maintain`].
    #[must_use]
    pub fn with_maintain(self, maintain: bool) -> Self {
        Self { maintain, ..self }
    }

    /// Sets [`Options::return_after`].
    #[must_use]
    pub fn with_return_after(self, return_after: Duration) -> Self {
        Self {
            return_after,
            ..self
        }
    }
}
