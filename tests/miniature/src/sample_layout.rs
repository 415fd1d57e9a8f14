//! Layouts for tests that need no cluster.

use milonga_wire::{
    Chain, ClusterId, ClusterSettings, Identity, Incarnation, Layout, LayoutOrigin, Position,
    Segment, ServerEntry, Term,
};

fn server(name: &str) -> ServerEntry {
    let number = name.bytes().fold(0, u8::wrapping_add);
    ServerEntry {
        name: name.parse().unwrap(),
        address: "127.0.0.1:1".parse().unwrap(),
        identity: Identity([number; 16]),
        incarnation: Incarnation(1),
    }
}

/// A layout with one chain.
pub fn sample_layout(
    layout_servers: &[&str],
    sequencers: &[&str],
    units: &[&str],
    spares: &[&str],
) -> Layout {
    let servers = |names: &[&str]| names.iter().copied().map(server).collect::<Vec<_>>();
    let units = servers(units);
    let chain = Chain::new(units.iter().map(|unit| unit.identity).collect());
    Layout {
        cluster: ClusterId([9; 16]),
        term: Term(1),
        layout_servers: servers(layout_servers),
        sequencer: server(sequencers[0]),
        standbys: servers(&sequencers[1..]),
        segments: vec![Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: 1,
            chains: vec![chain],
        }],
        settings: ClusterSettings::new(units.len() as u16),
        units,
        spares: servers(spares),
        placeholders: vec![],
        lost: vec![],
        found_lost: vec![],
        level: milonga_wire::FeatureLevel::FIRST,
        previous: None,
        incomplete_below: vec![],
        ejections: vec![],
        trust: std::sync::Arc::default(),
        archive: None,
        restore: milonga_wire::RestoreState::default(),
        machines: milonga_wire::MachineTable::default(),
        removed: vec![],
        origin: LayoutOrigin::default(),
    }
}
