//! Appends while units are full. A unit that reported a full disk is asked for room before anything
//! is sent to its chain.

use std::sync::Arc;

use milonga_host::Peer;
use milonga_wire::{Layout, Refusal, ServerKind, ServerState};

use crate::chain::ChainClient;
use crate::cluster::retry::Unavailable;
use crate::log::Log;

impl Log {
    /// The same client, with access to the space that units keep in reserve when their disks fill.
    ///
    /// Use it only for records that must be written before the log can be trimmed, such as
    /// snapshots. Other records would use up the space that is needed to get out of a full disk.
    /// The rule is 3.8 in `docs/protocol.md`.
    pub fn with_reserve(&self) -> Self {
        let mut log = self.clone();
        Arc::make_mut(&mut log.calls).uses_reserve = true;
        log
    }

    /// True if a unit for new records has refused this client for lack of space, and is still full.
    ///
    /// A caller can use this to put off writes that can wait. False does not promise space: only
    /// units that refused earlier are asked.
    pub async fn has_full_unit(&self) -> bool {
        let Some(newest) = self.shared.layouts.known() else {
            return false;
        };
        let layout = &newest.layout;
        for chain in &layout.open_segment().chains {
            if full_unit_of(self, &self.chain(layout, chain))
                .await
                .is_some()
            {
                return true;
            }
        }
        false
    }
}

/// The error of an append while no chain has room.
pub(crate) async fn full_everywhere(log: &Log, layout: &Layout) -> Option<Unavailable> {
    let mut why = None;
    for chain in &layout.open_segment().chains {
        why = Some(full_unit_of(log, &log.chain(layout, chain)).await?);
    }
    why
}

/// The error of a write to `chain` while one of its units still has no room. If the unit gives
/// another answer, or none, the write itself finds out.
pub(crate) async fn full_unit_of(log: &Log, chain: &ChainClient<'_>) -> Option<Unavailable> {
    let full = &log.shared.full;
    for unit in chain.units().filter(|unit| full.has(unit)) {
        let found = log.calls.describe_listed(unit, ServerKind::LogUnit).await;
        if found.is_some_and(|found| found.state == ServerState::Full) {
            let peer = Peer::listed(unit, ServerKind::LogUnit).to_string();
            return Some(Unavailable::Refused(peer, Refusal::DiskFull));
        }
        full.set(unit, false);
    }
    None
}
