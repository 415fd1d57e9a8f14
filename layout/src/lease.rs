//! Leases of the log's end: their holder, the sequencer, needs no confirmation round. Pure.
//!
//! - A7 Until a lease has ended by this server's clock, restarts included, no layout of the next
//!   term is accepted here. After a prepare, no lease is granted for a while.
//!
//! Source: Gray and Cheriton, *Leases* (SOSP '89).

use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::limits::END_LEASE_MS_MAX;

const LEASE_MAX: Duration = Duration::from_millis(END_LEASE_MS_MAX as u64);

/// Time for a proposer between prepare and propose, in which no new lease delays it.
const PROPOSAL_TIME: Duration = Duration::from_secs(5);

/// The leases that one layout server has granted.
#[derive(Debug)]
pub(crate) struct EndLeases {
    until: Option<Moment>,
    /// End of the proposer's `PROPOSAL_TIME`.
    reserved: Option<Moment>,
    /// True once the disk records that leases may be granted.
    pub(crate) is_durable: bool,
}

impl EndLeases {
    /// State after a start: the previous incarnation may just have granted a lease.
    pub(crate) fn recover(is_durable: bool, now: Moment) -> Self {
        let until = is_durable.then(|| now.plus(LEASE_MAX));
        Self {
            until,
            reserved: None,
            is_durable,
        }
    }

    /// Suspends new leases after a prepare.
    pub(crate) fn reserve(&mut self, now: Moment) {
        self.reserved = Some(now.plus(PROPOSAL_TIME));
    }

    pub(crate) fn is_reserved(&self, now: Moment) -> bool {
        self.reserved.is_some_and(|until| until > now)
    }

    pub(crate) fn grant(&mut self, now: Moment, ms: u32) {
        debug_assert!(self.is_durable, "A7");
        let until = now.plus(LEASE_MAX.min(Duration::from_millis(ms.into())));
        self.until = self.until.max(Some(until));
    }

    /// Time until a layout may be accepted.
    pub(crate) fn remaining(&self, now: Moment) -> Option<Duration> {
        let until = self.until.filter(|until| *until > now)?;
        Some(until.since(now))
    }
}
