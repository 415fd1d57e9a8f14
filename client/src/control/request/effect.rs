//! Effect of a change on a layout: whether it was made, or needs none. Pure.

use std::collections::BTreeMap;

use milonga_wire::{Address, Identity, Layout, Position, ServerEntry, ServerName, Span};

use crate::control::change::plan::{LayoutEdit, lists};

/// True if `change` only asks for settings that `layout` has already.
pub(crate) fn is_already_set(change: &LayoutEdit, layout: &Layout) -> bool {
    let asked = LayoutEdit {
        stripe_width: change.stripe_width,
        writes: change.writes,
        replicas: change.replicas,
        min_replicas: change.min_replicas,
        trust_restarted: change.trust_restarted,
        spread: change.spread,
        level: change.level,
        rebuild_after_seconds: change.rebuild_after_seconds,
        relocate: change.relocate.clone(),
        ..LayoutEdit::default()
    };
    *change == asked
        && *change != LayoutEdit::default()
        && has_settings(change, layout)
        && has_addresses(&change.relocate, layout)
}

/// True if `layout` has the settings that `change` asks for.
fn has_settings(change: &LayoutEdit, layout: &Layout) -> bool {
    let has = &layout.settings;
    let width = layout.open_segment().stripe_width;
    let is_fixed = layout.machines.has_fixed_replicas;
    change.stripe_width.is_none_or(|it| width == it)
        && change.writes.is_none_or(|it| layout.writes() == it)
        && change.replicas.is_none_or(|it| has.replicas == it)
        && (change.machines.iter()).all(|table| table.has_fixed_replicas == is_fixed)
        && (change.min_replicas).is_none_or(|it| has.min_replicas == Some(it))
        && (change.trust_restarted).is_none_or(|it| has.trust_restarted == it)
        && change.level <= layout.level
        && change.spread.is_none_or(|it| has.spread == it)
        && (change.rebuild_after_seconds).is_none_or(|it| has.rebuild_after_seconds == it)
}

/// True if `layout` lists these servers at these addresses.
fn has_addresses(addresses: &BTreeMap<Identity, Address>, layout: &Layout) -> bool {
    let mut all = layout.all_servers().chain(&layout.removed);
    all.all(|server| {
        let wanted = addresses.get(&server.identity);
        wanted.is_none_or(|address| server.address == *address)
    })
}

/// True if `unit` gets new positions.
fn serves(layout: &Layout, unit: &Identity) -> bool {
    lists(layout.open_segment(), unit)
}

/// True if `new` has what `change` asked of `old`: another proposer may have come first, with
/// something else.
pub(crate) fn took_effect(change: &LayoutEdit, old: &Layout, new: &Layout) -> bool {
    let is_spare = |unit: &Identity| new.spares.iter().any(|one| one.identity == *unit);
    // A unit that served may stay listed for closed segments; a unit of closed segments only must
    // not be listed any more. One that another client removed for a failure would return.
    let is_dropped = |unit: &Identity| {
        let may_return = new.removed.iter().any(|one| one.identity == *unit);
        !serves(new, unit)
            && !is_spare(unit)
            && (change.may_return || !may_return)
            && (serves(old, unit) || new.unit(*unit).is_none())
    };

    let mut leaving = change.leave.iter().chain(change.replace.keys());
    let has_place = |unit: &ServerEntry| {
        serves(new, &unit.identity) || change.spares.contains(unit) && is_spare(&unit.identity)
    };
    let is_removed = |number: &usize| {
        let chain = old.open_segment().chains.get(*number);
        chain.is_none_or(|chain| !chain.units.iter().any(|unit| serves(new, unit)))
    };
    let is_sequencer = |name: &ServerName| {
        let mut sequencers = std::iter::once(&new.sequencer).chain(&new.standbys);
        sequencers.any(|one| one.name == *name)
    };
    let identities = |servers: &[ServerEntry]| -> Vec<Identity> {
        servers.iter().map(|server| server.identity).collect()
    };
    let decides =
        |servers: &Vec<ServerEntry>| identities(servers) == identities(&new.layout_servers);
    let is_lost = |span: &Span| {
        let span = span.intersect(Span::new(Position::FIRST, new.open_segment().start));
        let covers = |lost: &Span| lost.start <= span.start && span.end <= lost.end;
        span.is_empty() || new.lost.iter().any(covers)
    };

    new.term > old.term
        && leaving.all(is_dropped)
        && change.arrivals().all(has_place)
        && change.without.iter().all(is_removed)
        && (change.sequencer.iter()).all(|name| new.sequencer.name == *name)
        && change.layout_servers.iter().all(decides)
        && change.standbys.iter().all(|one| is_sequencer(&one.name))
        && !change.retire.iter().any(is_sequencer)
        && has_settings(change, new)
        && change.lost.iter().all(is_lost)
        && has_addresses(&change.relocate, new)
}
