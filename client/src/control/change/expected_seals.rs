//! The answers that seals would get, judged by the servers' descriptions. Pure.
//!
//! Seals stop service, so changes are planned with these first. They assume the best of what only a
//! seal can tell: that a unit of a chain holds what the chain acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::{
    Identity, Incarnation, Layout, Position, RestartTrust, SealReply, ServerDescription,
};

use crate::control::change::plan::{LayoutEdit, SealAnswers, closed_chains, lists};

/// Descriptions of the servers that answer with their listed identity, by identity.
pub(crate) type ServerDescriptions = BTreeMap<Identity, ServerDescription>;

/// The answers of restarted units to [`milonga_wire::UnitRequest::CheckDirectory`].
#[derive(Clone, Debug, Default)]
pub(crate) struct DirectoryChecks {
    pub is_intact: BTreeMap<Incarnation, bool>,
}

impl DirectoryChecks {
    /// Assumes a loss for each restarted unit that has not passed the check of its directory. An
    /// admin may trust those that could not make it. Assumes one for all of them if a reboot has
    /// voided the trust, so that the layout remembers it (H64, H76).
    pub(crate) fn distrust_unchecked(
        &self,
        layout: &Layout,
        change: &LayoutEdit,
        seals: &mut BTreeMap<Identity, SealReply>,
    ) {
        let trust = change.restart_trust(layout);
        let answering = seals.iter().map(|(unit, now)| (*unit, now.incarnation));
        let is_voided = trust == RestartTrust::SameBoot && !trust.holds(layout, answering);

        for (unit, sealed) in seals {
            if layout
                .unit(*unit)
                .is_some_and(|listed| listed.incarnation != sealed.incarnation)
            {
                sealed.synced &= self
                    .is_intact
                    .get(&sealed.incarnation)
                    .unwrap_or(&change.trusts_once);
                sealed.synced &= !is_voided;
            }
        }
    }
}

/// The expected answers to the seals.
pub(crate) fn expected_seals(
    layout: &Layout,
    descriptions: &ServerDescriptions,
    directories: &DirectoryChecks,
    change: &LayoutEdit,
) -> SealAnswers {
    let units = layout
        .units
        .iter()
        .chain(&layout.spares)
        .chain(change.arrivals());
    let units = units.filter_map(|unit| {
        let description = descriptions.get(&unit.identity)?;
        let mut listing = layout
            .segments
            .iter()
            .filter(|segment| lists(segment, &unit.identity));
        let sealed = SealReply {
            identity: unit.identity,
            incarnation: description.incarnation,
            end: description.end,
            trimmed: description.trimmed,
            member_from: listing.next().map(|segment| segment.start),
            synced: true,
            watermark: Position::FIRST,
            held: vec![],
            announced: None,
        };
        Some((unit.identity, sealed))
    });
    let mut units: BTreeMap<Identity, SealReply> = units.collect();
    directories.distrust_unchecked(layout, change, &mut units);

    let is_damaged = |unit: &&Identity| {
        let description = descriptions.get(*unit);
        description.is_some_and(|description| description.damaged > 0)
    };
    let damaged: BTreeSet<Identity> = units.keys().filter(is_damaged).copied().collect();

    let mut full_copies: BTreeSet<(Position, usize, Identity)> =
        change.list.iter().copied().collect();
    for ((start, number), chain, _) in closed_chains(layout) {
        let answering = chain
            .units
            .iter()
            .filter(|unit| units.contains_key(unit))
            .filter(|unit| !damaged.contains(unit));
        full_copies.extend(answering.map(|unit| (start, number, *unit)));
    }

    // A restarted sequencer has no counter.
    let counter = descriptions
        .get(&layout.sequencer.identity)
        .filter(|description| description.incarnation == layout.sequencer.incarnation);
    SealAnswers {
        units,
        counter: counter.map(|description| description.end),
        full_copies,
        damaged,
        ..SealAnswers::default()
    }
}
