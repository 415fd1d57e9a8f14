//! I12: no change of layout moves a position to units that lack it. I13: a unit that left every
//! chain does not return with its old identity.
//!
//! Closed positions stay on the chain where they were written: each keeps at least one listed unit
//! from term to term, and the start of the open segment never falls. H7, H13, H14. Source: CORFU
//! (NSDI '12), "Mapping in CORFU".

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::{DecidedLayout, Identity, Layout, Position, Term, TermCause};

/// Checks the layouts of consecutive terms. Positions below `trimmed`, the highest trim requested,
/// may move in the terms that drop trimmed segments (P10).
pub fn check(history: &[DecidedLayout], trimmed: Position) -> Vec<String> {
    let mut violations = vec![];
    let mut left: BTreeMap<Identity, Term> = BTreeMap::new();
    for pair in history.windows(2) {
        let old = &pair[0].layout;
        let new = &pair[1].layout;
        let term = new.term;
        if term != old.term.next() {
            violations.push(format!(
                "I12: no layout is known between terms {} and {term}",
                old.term
            ));
            continue;
        }
        if let Err(invalid) = pair[1].check(old) {
            violations.push(format!("I12: {invalid}"));
        }
        if new.open_segment().start < old.open_segment().start {
            violations.push(format!(
                "I12: the open segment of term {term} starts below the one before"
            ));
        }
        let drops = new.origin.cause == TermCause::SegmentsTrimmed;
        let moved = moved(old, new)
            .filter(|_| new.origin.cause != TermCause::SegmentsMoved)
            .filter(|position| !drops || *position >= trimmed);
        violations.extend(moved.map(|position| {
            format!("I12: in term {term} no unit that held position {position} is listed for it")
        }));
        let listed = listed(new);
        for (unit, since) in &left {
            if listed.contains(unit) {
                violations.push(format!(
                    "I13: {unit}, removed in term {since}, is back in term {term}"
                ));
            }
        }
        left.extend(
            self::listed(old)
                .difference(&listed)
                .map(|unit| (*unit, term)),
        );
    }
    violations
}

/// First positions of slices below the open segment of `new` that no longer list any unit of `old`.
fn moved(old: &Layout, new: &Layout) -> impl Iterator<Item = Position> {
    let below = (0..new.open_segment().start.0).map(Position);
    below.filter(|position| {
        let before = &old.chain_of(*position).0.units;
        let after = &new.chain_of(*position).0.units;
        !after.iter().any(|unit| before.contains(unit))
    })
}

fn listed(layout: &Layout) -> BTreeSet<Identity> {
    let chains = layout.segments.iter().flat_map(|segment| &segment.chains);
    chains
        .flat_map(|chain| chain.units.iter().copied())
        .collect()
}

#[cfg(test)]
mod tests {
    use milonga_wire::{
        Acceptance, Chain, ClusterId, ClusterSettings, Incarnation, LayoutOrigin, Rank, Segment,
        ServerEntry,
    };

    use super::*;

    fn check(history: &[DecidedLayout]) -> Vec<String> {
        super::check(history, Position(1))
    }

    fn server(number: u8) -> ServerEntry {
        ServerEntry {
            name: format!("s-{number}").parse().unwrap(),
            address: format!("s-{number}:7000").parse().unwrap(),
            identity: Identity([number; 16]),
            incarnation: Incarnation(1),
        }
    }

    /// A layout with these segments, each given by its start and chains.
    fn decided(term: u64, segments: &[(u64, &[&[u8]])]) -> DecidedLayout {
        let ends = segments
            .iter()
            .skip(1)
            .map(|(start, _)| Some(Position(*start)));
        let each = segments.iter().zip(ends.chain([None]));
        let segments: Vec<Segment> = each
            .map(|((start, chains), end)| Segment {
                start: Position(*start),
                end,
                stripe_width: 1,
                chains: chains
                    .iter()
                    .map(|units| {
                        Chain::new(units.iter().map(|unit| Identity([*unit; 16])).collect())
                    })
                    .collect(),
            })
            .collect();
        let named: BTreeSet<u8> = segments
            .iter()
            .flat_map(|segment| &segment.chains)
            .flat_map(|chain| chain.units.iter().map(|unit| unit.0[0]))
            .collect();
        let layout = Layout {
            cluster: ClusterId([9; 16]),
            term: Term(term),
            layout_servers: vec![server(200)],
            sequencer: server(201),
            standbys: vec![],
            units: named.into_iter().map(server).collect(),
            segments,
            spares: vec![],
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
            settings: ClusterSettings::new(2),
            origin: LayoutOrigin::default(),
        };
        let acceptances = vec![Acceptance {
            server: Identity([200; 16]),
            rank: Rank::default(),
        }];
        DecidedLayout {
            layout,
            acceptances,
        }
    }

    #[test]
    fn units_that_leave_and_join_move_nothing() {
        let history = [
            decided(0, &[(0, &[&[1, 2]])]),
            decided(1, &[(0, &[&[2]]), (5, &[&[2, 3]])]),
            decided(2, &[(0, &[&[2, 3]]), (9, &[&[3, 2], &[4]])]),
        ];
        assert_eq!(check(&history), Vec::<String>::new());
    }

    /// H13: a closed range keeps the stripes with which it was written.
    #[test]
    fn a_position_that_moves_is_found() {
        let two = decided(0, &[(0, &[&[1], &[2]])]);
        let turned = decided(1, &[(0, &[&[2], &[1]]), (2, &[&[1]])]);
        assert_eq!(check(&[two.clone(), turned]).len(), 2);
        let one = decided(1, &[(0, &[&[1]]), (4, &[&[1]])]);
        assert_eq!(check(&[two.clone(), one]).len(), 2 + 2 - 2);
        let mut dropped = decided(1, &[(0, &[&[3]]), (2, &[&[3]])]);
        dropped.layout.origin.cause = TermCause::SegmentsTrimmed;
        assert_eq!(check(&[two, dropped]).len(), 1, "position 1 is not trimmed");
    }

    /// H7, H14.
    #[test]
    fn a_unit_that_comes_back_is_found() {
        let history = [
            decided(0, &[(0, &[&[1, 2]])]),
            decided(1, &[(0, &[&[2]]), (5, &[&[2]])]),
            decided(2, &[(0, &[&[2]]), (9, &[&[2, 1]])]),
        ];
        assert_eq!(check(&history).len(), 1);
        assert_eq!(
            check(&[history[0].clone(), history[2].clone()]).len(),
            1,
            "a gap"
        );
    }

    #[test]
    fn an_open_segment_that_starts_lower_is_found() {
        let history = [
            decided(0, &[(0, &[&[1]]), (5, &[&[1]])]),
            decided(1, &[(0, &[&[1]]), (3, &[&[1]])]),
        ];
        assert_eq!(check(&history).len(), 1);
    }
}
