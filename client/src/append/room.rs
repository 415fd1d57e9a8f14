//! Appends while units are full. A unit that reported a full disk is asked for room before anything
//! is sent to its chain.

use std::sync::Arc;

use milonga_host::Peer;
use milonga_wire::{Layout, Refusal, ServerKind, ServerState, SpaceClass};

use crate::chain::ChainClient;
use crate::cluster::retry::Unavailable;
use crate::log::Log;

impl Log {
    /// The same client, whose appends use another class of space. The default is
    /// [`SpaceClass::Bulk`], which a disk that fills up refuses first.
    ///
    /// Use [`SpaceClass::Essential`] for small records that must go on then, and
    /// [`SpaceClass::Reserve`] only for those that lead to free space. Other records would use up
    /// the space that is needed to get out of a full disk. The rule is 3.8 in
    /// `docs/design/protocol.md`. Only trusted clients get the reserve (VOUCH-5); for others it
    /// means the essential class.
    pub fn with_space(&self, mut space: SpaceClass) -> Self {
        if !self.caller().is_trusted() {
            space = space.min(SpaceClass::Essential);
        }

        let mut log = self.clone();
        if space != self.space() {
            Arc::make_mut(&mut log.calls).space = space;
        }
        log
    }

    /// The class of space that the appends of this client use.
    pub fn space(&self) -> SpaceClass {
        self.calls.space
    }

    /// True if a unit for new records has told this client that it refuses bulk, and still does.
    ///
    /// A caller can use this to put off writes that can wait. False does not promise space: only
    /// units that were full earlier are asked.
    pub async fn has_full_unit(&self) -> bool {
        let Some(newest) = self.shared.layouts.known() else {
            return false;
        };
        let layout = &newest.layout;
        let bulk = self.with_space(SpaceClass::Bulk);
        for chain in &layout.open_segment().chains {
            if full_unit_of(&bulk, &self.chain(layout, chain))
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
    for unit in chain.units().filter(|unit| full.has(unit, log.space())) {
        let found = log.calls.describe_listed(unit, ServerKind::LogUnit).await;
        let refused = found
            .filter(|found| found.state == ServerState::Full)
            .and_then(|found| found.refused_space);
        full.set(unit, refused);
        if refused >= Some(log.space()) {
            let peer = Peer::listed(unit, ServerKind::LogUnit).to_string();
            return Some(Unavailable::Refused(peer, Refusal::DiskFull));
        }
    }
    None
}
