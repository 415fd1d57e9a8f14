//! A layout as `-o json` prints it, apart from its encoding.

use milonga_wire::{Layout, RestartTrust};
use serde::Serialize;

use crate::output::printed;

/// The fields of `layout`. Settings show the values in effect, as an operator would write them.
pub(super) fn printed_layout(layout: &Layout) -> impl Serialize {
    let settings = printed! {
        replicas: layout.settings.replicas,
        min_replicas: layout.settings.needed(),
        trust_restarted: layout.settings.trust_restarted != RestartTrust::Never,
        trust_rebooted: layout.settings.trust_restarted == RestartTrust::Always,
        spread: layout.settings.spread.to_string(),
        mode: layout.settings.mode,
        rebuild_after_seconds: layout.settings.rebuild_after_seconds,
    };
    printed! {
        cluster: layout.cluster,
        term: layout.term,
        feature_level: layout.level,
        layout_servers: &layout.layout_servers,
        sequencer: &layout.sequencer,
        standbys: &layout.standbys,
        units: &layout.units,
        segments: &layout.segments,
        spares: &layout.spares,
        lost: &layout.lost,
        found_lost: &layout.found_lost,
        removed: &layout.removed,
        machines: &layout.machines.entries,
        draining: &layout.machines.draining,
        settings,
        origin: &layout.origin,
    }
}
