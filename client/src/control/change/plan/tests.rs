//! Planned changes, each on its own, and what no change may do.

use milonga_wire::{Chain, ClusterId, ClusterSettings, RestartTrust, Span, Term};

use super::losses::LOST_MAX;
use super::*;
use crate::control::copy::moved_segments::{excess_segments_end, move_edit};

fn server(number: u8) -> ServerEntry {
    ServerEntry {
        name: format!("s-{number}").parse().unwrap(),
        address: format!("127.0.0.1:{}", 7000 + u16::from(number))
            .parse()
            .unwrap(),
        identity: Identity([number; 16]),
        incarnation: Incarnation(1),
    }
}

fn old() -> Layout {
    Layout {
        cluster: ClusterId([9; 16]),
        term: Term(4),
        layout_servers: vec![server(1)],
        sequencer: server(2),
        standbys: vec![server(3)],
        units: vec![server(10), server(11)],
        segments: vec![Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: 4,
            chains: vec![Chain::new(vec![Identity([10; 16]), Identity([11; 16])])],
        }],
        spares: vec![],
        placeholders: vec![],
        lost: vec![],
        found_lost: vec![],
        level: FeatureLevel::OLDEST,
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
    }
}

fn sealed(number: u8, incarnation: u64, end: u64) -> (Identity, SealReply) {
    let sealed = SealReply {
        identity: Identity([number; 16]),
        incarnation: Incarnation(incarnation),
        end: Position(end),
        trimmed: Position::FIRST,
        member_from: (incarnation == 1).then_some(Position::FIRST),
        synced: true,
        watermark: Position::FIRST,
        held: vec![],
        announced: None,
    };
    (sealed.identity, sealed)
}

fn seals(units: &[(u8, u64, u64)], counter: Option<u64>) -> SealAnswers {
    SealAnswers {
        units: units
            .iter()
            .map(|(n, incarnation, end)| sealed(*n, *incarnation, *end))
            .collect(),
        counter: counter.map(Position),
        ..SealAnswers::default()
    }
}

fn plan(old: &Layout, seals: &SealAnswers) -> Result<Layout, PlanError> {
    next(
        old,
        &LayoutEdit::default(),
        seals,
        &server(2),
        LayoutOrigin::default(),
    )
}

fn changed(old: &Layout, change: &LayoutEdit, seals: &SealAnswers) -> Result<Layout, PlanError> {
    next(old, change, seals, &server(2), LayoutOrigin::default())
}

/// P1; H1: a partial write that only the head holds counts, and so does a higher counter without
/// entries.
#[test]
fn the_open_segment_starts_above_everything_that_any_server_knows() {
    let next = plan(&old(), &seals(&[(10, 1, 7), (11, 2, 5)], None)).unwrap();
    assert_eq!(next.open_segment().start, Position(7));
    assert_eq!(next.segments[0].span(), Span::new(Position(0), Position(7)));
    let next = plan(&old(), &seals(&[(10, 1, 7), (11, 2, 5)], Some(9))).unwrap();
    assert_eq!(next.open_segment().start, Position(9));
    assert_eq!(next.validate(), Ok(()));
}

#[test]
fn a_machine_takes_along_a_server_that_the_move_does_not_name() {
    let mut old = old();
    old.layout_servers[0].name = "m.layout".parse().unwrap();
    old.units[0].name = "m.unit-1".parse().unwrap();
    old.machines.entries.push(milonga_wire::MachineEntry {
        name: "m".parse().unwrap(),
        address: "old:1".parse().unwrap(),
        state: MachineState::Active,
    });
    let change = LayoutEdit {
        relocate: [(old.units[0].identity, "new:1/unit-1".parse().unwrap())].into(),
        ..LayoutEdit::default()
    };

    let next = changed(&old, &change, &seals(&[(10, 1, 7), (11, 1, 7)], None)).unwrap();

    assert_eq!(next.layout_servers[0].address.to_string(), "new:1/layout");
    assert_eq!(next.units[1], old.units[1]);
}

/// P1 for mirrors: the copier writes again what not all units hold, until the cluster is promoted.
#[test]
fn a_mirror_opens_above_what_all_units_of_a_chain_hold() {
    let mut old = old();
    old.settings.mode = ClusterMode::Mirror;
    let answers = |counter| seals(&[(10, 1, 7), (11, 1, 5)], counter);
    let start = |change: &LayoutEdit, counter| {
        let next = changed(&old, change, &answers(counter)).unwrap();
        next.open_segment().start
    };
    let same = LayoutEdit::default();
    assert_eq!(start(&same, None), Position(5));
    assert_eq!(start(&same, Some(6)), Position(6));
    let promoted = LayoutEdit {
        mode: Some(ClusterMode::Primary),
        ..LayoutEdit::default()
    };
    assert_eq!(start(&promoted, Some(5)), Position(7));
}

/// P1: not below a trim point, nor below its previous start, of which empty units show nothing.
#[test]
fn the_open_segment_never_starts_lower_or_below_a_trim_point() {
    let mut old = old();
    old.segments[0].end = Some(Position(5));
    let mut open = old.segments[0].clone();
    (open.start, open.end) = (Position(5), None);
    old.segments.push(open);
    let mut answers = seals(&[(10, 1, 0), (11, 1, 0)], None);
    let next = plan(&old, &answers).unwrap();
    assert_eq!(next.open_segment().start, Position(5));

    let one = answers.units.get_mut(&Identity([10; 16])).unwrap();
    one.trimmed = Position(9);
    let next = plan(&old, &answers).unwrap();
    assert_eq!(next.open_segment().start, Position(9));
}

fn chain(layout: &Layout, segment: usize) -> Vec<u8> {
    let units = &layout.segments[segment].chains[0].units;
    units.iter().map(|unit| unit.0[0]).collect()
}

fn leave(units: &[u8]) -> LayoutEdit {
    LayoutEdit {
        leave: units.iter().map(|number| Identity([*number; 16])).collect(),
        heal: true,
        ..LayoutEdit::default()
    }
}

/// P2, P3: a unit that was not sealed is not listed; the other did not restart, so it has
/// everything that was acknowledged.
#[test]
fn a_unit_that_was_not_sealed_leaves() {
    let next = plan(&old(), &seals(&[(10, 1, 7)], None)).unwrap();
    assert_eq!((chain(&next, 0), chain(&next, 1)), (vec![10], vec![10]));
    assert_eq!(next.units.len(), 1);
}

/// P3; H36, H54.
#[test]
fn a_restarted_unit_continues_its_chain_only_if_trusted_and_without_a_known_loss() {
    let mut old = old();
    let refused = Err(PlanError::NoCompleteUnit {
        chain: vec!["s-10".to_owned(), "s-11".to_owned()],
        missing: vec!["s-11".to_owned()],
    });
    let unit = Identity([10; 16]);
    let alone = seals(&[(10, 2, 7)], None);
    let (mut behind, mut damaged) = (alone.clone(), alone.clone());
    behind.units.get_mut(&unit).unwrap().synced = false;
    damaged.damaged.insert(unit);

    assert_eq!(plan(&old, &alone), refused);
    assert!(plan(&old, &seals(&[(10, 2, 7), (11, 2, 0)], None)).is_ok());

    old.settings.trust_restarted = RestartTrust::Always;
    assert_eq!(chain(&plan(&old, &alone).unwrap(), 0), [10]);
    assert_eq!(plan(&old, &behind), refused);
    assert_eq!(plan(&old, &damaged), refused);
}

/// P3; H76: the other unit fails before the closed segment is recovered, two terms later.
#[test]
fn a_unit_is_not_trusted_for_the_positions_of_an_earlier_loss() {
    for (synced, listed) in [(true, &[10][..]), (false, &[10, 11])] {
        let mut layout = old();
        layout.settings.trust_restarted = RestartTrust::Always;
        let both = seals(&[(10, 2, 7), (11, 2, 7)], None);
        let mut first = both.clone();
        first.units.get_mut(&Identity([10; 16])).unwrap().synced = synced;

        for seals in [first, both, seals(&[(10, 3, 7)], None)] {
            layout = plan(&layout, &seals).unwrap();
        }

        assert_eq!(chain(&layout, 0), listed, "{synced}");
    }
}

/// LEVEL-1, P3. A layout of the first level does not say which units have lost records before.
#[test]
fn the_term_after_the_first_level_has_the_second_and_trusts_no_unit_for_earlier_terms() {
    let both = seals(&[(10, 2, 7), (11, 2, 7)], None);
    let first = Layout {
        level: FeatureLevel::FIRST,
        previous: None,
        ..plan(&old(), &both).unwrap()
    };
    let alone = seals(&[(10, 3, 7)], None);

    let raised = plan(&first, &both).unwrap();

    assert_eq!(raised.level, FeatureLevel::OLDEST);
    assert_eq!(raised.previous, Some(first.digest()));
    assert_eq!(raised.settings.trust_restarted, RestartTrust::Always);
    assert!(plan(&first, &alone).is_err());
    assert_eq!(chain(&plan(&raised, &alone).unwrap(), 0), [10, 11]);
}

/// An admin's `never` is the one value that cannot have been a default.
#[test]
fn the_third_level_trusts_only_within_a_boot_unless_an_admin_trusts_nothing() {
    use RestartTrust::{Always, Never, SameBoot};
    let both = seals(&[(10, 1, 7), (11, 1, 7)], None);
    let upgrade = LayoutEdit {
        level: FeatureLevel::BOOTS,
        ..LayoutEdit::default()
    };
    for (level, before, after) in [
        (FeatureLevel::OLDEST, Always, SameBoot),
        (FeatureLevel::OLDEST, Never, Never),
        (FeatureLevel::BOOTS, Always, Always),
    ] {
        let mut layout = Layout { level, ..old() };
        layout.settings.trust_restarted = before;

        let next = changed(&layout, &upgrade, &both).unwrap();

        assert_eq!(next.settings.trust_restarted, after, "{level}, {before}");
    }
}

/// P7: records that all units of a chain once held and now lack are lost, and never read as
/// unwritten; new positions begin above them.
#[test]
fn what_every_unit_of_a_chain_has_lost_is_recorded() {
    let mut both = seals(&[(10, 2, 7), (11, 2, 7)], None);
    let missing = Span::new(Position(5), Position(9));
    let unheld = Span::new(Position(5), Position(u64::MAX));
    both.missing.insert((Position(0), 0), vec![unheld]);
    both.reported_end = Position(9);
    let next = plan(&old(), &both).unwrap();
    assert_eq!(next.lost, [missing]);
    assert_eq!(next.open_segment().start, Position(9));
}

/// P3: a chain whose last unit left would have no data.
#[test]
fn the_last_complete_unit_of_a_chain_does_not_leave() {
    let both = seals(&[(10, 1, 7), (11, 1, 7)], None);
    let refused = changed(&old(), &leave(&[10, 11]), &both);
    assert!(matches!(refused, Err(PlanError::NoCompleteUnit { .. })));
    let one = changed(&old(), &leave(&[10]), &both).unwrap();
    assert_eq!((chain(&one, 0), chain(&one, 1)), (vec![11], vec![11]));
}

/// P8: entries that a unit held while its chain continued without it would be read, though they
/// were never acknowledged.
#[test]
fn only_an_empty_unit_joins_the_open_segment() {
    let mut old = old();
    old.spares = vec![server(12), server(13)];
    let join = LayoutEdit {
        join: vec![(0, server(12))],
        ..LayoutEdit::default()
    };
    let all = |held| seals(&[(10, 1, 7), (11, 1, 7), (12, 1, held), (13, 1, 0)], None);
    assert!(changed(&old, &join, &all(0)).is_ok());
    let refused = PlanError::NotEmpty("s-12".to_owned());
    assert_eq!(changed(&old, &join, &all(3)), Err(refused));

    let healed = changed(&old, &leave(&[10]), &all(3)).unwrap();
    assert_eq!(chain(&healed, 1), vec![11, 13]);
}

/// P9: a unit that answers is not removed while those that stay have damaged records; one that is
/// down is.
#[test]
fn a_unit_that_answers_is_not_removed_in_favour_of_a_damaged_one() {
    let mut both = seals(&[(10, 1, 7), (11, 1, 7)], None);
    both.damaged.insert(Identity([11; 16]));
    let refused = PlanError::Damaged {
        leaves: "s-10".to_owned(),
        damaged: "s-11".to_owned(),
    };
    assert_eq!(changed(&old(), &leave(&[10]), &both), Err(refused));
    assert!(changed(&old(), &leave(&[11]), &both).is_ok());
    let forced = LayoutEdit {
        force: BTreeSet::from([Identity([10; 16])]),
        ..leave(&[10])
    };
    assert!(changed(&old(), &forced, &both).is_ok());

    both.units.remove(&Identity([10; 16]));
    assert!(changed(&old(), &leave(&[10]), &both).is_ok());
}

/// P6: a spare replaces a unit that leaves the open segment, for which it needs no older entries.
#[test]
fn a_spare_joins_the_open_segment_and_no_closed_one() {
    let mut old = old();
    old.spares = vec![server(12), server(13)];
    let all = seals(&[(11, 1, 7), (12, 4, 0), (13, 4, 0)], None);
    let next = changed(&old, &leave(&[10]), &all).unwrap();
    assert_eq!((chain(&next, 0), chain(&next, 1)), (vec![11], vec![11, 12]));
    assert_eq!(next.spares.len(), 1);
    assert_eq!(
        next.unit(Identity([12; 16])).unwrap().incarnation,
        Incarnation(4)
    );

    let silent = seals(&[(11, 1, 7), (13, 4, 0)], None);
    let next = changed(&old, &leave(&[10]), &silent).unwrap();
    assert_eq!(chain(&next, 1), vec![11, 13]);
}

/// P3: silent units of a closed segment are dropped only if another one is complete for it. Model.
#[test]
fn a_silent_unit_stays_listed_for_a_closed_range_without_another_complete_unit() {
    let mut old = old();
    old.segments[0].end = Some(Position(5));
    old.segments.push(Segment {
        start: Position(5),
        end: None,
        stripe_width: 4,
        chains: vec![Chain::new(vec![Identity([10; 16])])],
    });
    old.settings.trust_restarted = RestartTrust::Never;
    let mut one = seals(&[(10, 1, 7)], None);
    one.units.get_mut(&Identity([10; 16])).unwrap().member_from = Some(Position(5));
    let next = plan(&old, &one).unwrap();
    assert_eq!(chain(&next, 0), vec![10, 11]);
    assert!(!next.segments[0].chains[0].unreachable);

    one.full_copies.insert((Position(0), 0, Identity([10; 16])));
    let next = plan(&old, &one).unwrap();
    assert_eq!(chain(&next, 0), vec![10]);

    // A unit that is to leave on request, and is needed, is named.
    one.full_copies.clear();
    let mut both = one.clone();
    both.units.extend([sealed(11, 1, 5)]);
    let refused = changed(&old, &leave(&[11]), &both);
    assert!(matches!(refused, Err(PlanError::NoCompleteUnit { .. })));
}

/// A closed chain of which no unit answers is unreachable, and stays listed until one returns.
#[test]
fn a_closed_chain_whose_units_are_all_silent_is_unreachable() {
    let mut old = old();
    old.segments[0].end = Some(Position(5));
    old.units.push(server(12));
    old.segments.push(Segment {
        start: Position(5),
        end: None,
        stripe_width: 4,
        chains: vec![Chain::new(vec![Identity([12; 16])])],
    });
    let next = plan(&old, &seals(&[(12, 1, 7)], None)).unwrap();
    assert!(next.segments[0].chains[0].unreachable);
    let mut back = seals(&[(10, 2, 5), (12, 1, 7)], None);
    back.full_copies
        .insert((Position(0), 0, Identity([10; 16])));
    let back = plan(&next, &back).unwrap();
    assert!(!back.segments[0].chains[0].unreachable);
    assert_eq!(chain(&back, 0), vec![10]);
}

/// P6.
#[test]
fn a_unit_is_listed_for_a_closed_range_only_if_it_was_found_to_hold_all_of_it() {
    let mut old = old();
    old.segments[0].end = Some(Position(5));
    old.units.push(server(12));
    let mut open = old.segments[0].clone();
    (open.start, open.end) = (Position(5), None);
    open.chains[0].units.push(Identity([12; 16]));
    old.segments.push(open);
    let listed = LayoutEdit {
        list: vec![(Position(0), 0, Identity([12; 16]))],
        ..LayoutEdit::default()
    };
    let mut all = seals(&[(10, 1, 7), (11, 1, 7), (12, 1, 7)], None);
    let next = changed(&old, &listed, &all).unwrap();
    assert_eq!(chain(&next, 0), vec![10, 11]);

    all.full_copies.insert((Position(0), 0, Identity([12; 16])));
    let next = changed(&old, &listed, &all).unwrap();
    assert_eq!(chain(&next, 0), vec![10, 11, 12]);
    assert_eq!(next.segments.len(), 2, "P5: now they are one");
}

/// Each planned change, on its own.
#[test]
fn chains_units_and_widths_change_in_the_open_segment_only() {
    let old = old();
    let all = seals(&[(10, 1, 7), (11, 1, 7), (12, 1, 0), (13, 1, 0)], None);
    let identity = |number: u8| Identity([number; 16]);
    let change = LayoutEdit {
        replace: BTreeMap::from([(identity(11), server(12))]),
        chains: vec![vec![server(13)]],
        stripe_width: Some(8),
        ..LayoutEdit::default()
    };
    let next = changed(&old, &change, &all).unwrap();
    assert_eq!((chain(&next, 0), chain(&next, 1)), (vec![10], vec![10, 12]));
    assert_eq!(next.segments[1].chains.len(), 2);
    assert_eq!(next.segments[1].stripe_width, 8);

    let join = LayoutEdit {
        join: vec![(0, server(12))],
        ..LayoutEdit::default()
    };
    assert_eq!(
        chain(&changed(&old, &join, &all).unwrap(), 1),
        vec![10, 11, 12]
    );
    let unsealed = seals(&[(10, 1, 7), (11, 1, 7)], None);
    assert!(matches!(
        changed(&old, &join, &unsealed),
        Err(PlanError::Missing(_))
    ));
    let nowhere = LayoutEdit {
        join: vec![(3, server(12))],
        ..LayoutEdit::default()
    };
    assert!(matches!(
        changed(&old, &nowhere, &all),
        Err(PlanError::Refused(_))
    ));
    let none = LayoutEdit {
        without: BTreeSet::from([0]),
        ..LayoutEdit::default()
    };
    assert!(matches!(
        changed(&old, &none, &all),
        Err(PlanError::Refused(_))
    ));
}

/// P4.
#[test]
fn an_open_segment_in_which_nothing_was_written_is_replaced() {
    let next = plan(&old(), &seals(&[(10, 2, 0), (11, 2, 0)], None)).unwrap();
    assert_eq!(next.segments.len(), 1);
    assert_eq!(
        next.unit(Identity([10; 16])).unwrap().incarnation,
        Incarnation(2)
    );
    assert_eq!(next.term, Term(5));
}

/// P5; H13.
#[test]
fn closed_segments_merge_only_if_no_position_moves() {
    let one = plan(&old(), &seals(&[(10, 2, 7), (11, 2, 7)], None)).unwrap();
    let two = plan(&one, &seals(&[(10, 2, 9), (11, 2, 9)], None)).unwrap();
    assert_eq!(two.segments.len(), 2);
    assert_eq!(two.segments[0].span(), Span::new(Position(0), Position(9)));

    let mut turned = one;
    turned.segments[1].chains[0].units.reverse();
    let three = plan(&turned, &seals(&[(10, 2, 9), (11, 2, 9)], None)).unwrap();
    assert_eq!(three.segments.len(), 3);
    assert_eq!(three.validate(), Ok(()));
}

#[test]
fn a_standby_that_takes_over_changes_places() {
    let next = next(
        &old(),
        &LayoutEdit::default(),
        &seals(&[(10, 1, 7), (11, 1, 7)], None),
        &server(3),
        LayoutOrigin::default(),
    )
    .unwrap();
    assert_eq!(next.sequencer.name, server(3).name);
    assert_eq!(next.standbys, vec![server(2)]);
    assert_eq!(next.validate(), Ok(()));
}

fn forced(units: &[u8]) -> LayoutEdit {
    let leaving = leave(units);
    LayoutEdit {
        force: leaving.leave.clone(),
        ..leaving
    }
}

/// A chain of one unit, closed at 10, and another unit that takes new positions.
fn moved_on() -> Layout {
    let mut old = old();
    old.segments[0].end = Some(Position(10));
    old.segments[0].chains = vec![Chain::new(vec![Identity([10; 16])])];
    old.segments.push(Segment {
        start: Position(10),
        end: None,
        stripe_width: 4,
        chains: vec![Chain::new(vec![Identity([11; 16])])],
    });
    old
}

/// P7: data that only the forced unit is sure to hold is recorded as lost; data that others hold is
/// not.
#[test]
fn what_is_given_up_by_force_is_recorded_and_nothing_else_is() {
    let both = seals(&[(10, 1, 7), (11, 1, 7)], None);
    let none_lost = changed(&old(), &forced(&[10]), &both).unwrap();
    assert_eq!((chain(&none_lost, 0), none_lost.lost), (vec![11], vec![]));

    let mut torn = seals(&[(11, 2, 7)], None);
    torn.units.get_mut(&Identity([11; 16])).unwrap().synced = false;
    assert!(changed(&old(), &leave(&[10]), &torn).is_err());
    // Only a sequencer or an admin can say where the log ended.
    let unknown = changed(&old(), &forced(&[10]), &torn);
    assert_eq!(unknown, Err(PlanError::EndUnknown(Position(7))));
    torn.counter = Some(Position(7));
    let gave_up = changed(&old(), &forced(&[10]), &torn).unwrap();
    assert_eq!(gave_up.lost, [Span::new(Position(0), Position(7))]);

    let alone = seals(&[(11, 1, 12)], None);
    let kept = changed(&moved_on(), &leave(&[10]), &alone).unwrap();
    assert!(
        kept.segments[0].chains[0].unreachable,
        "without force it waits"
    );
    let taken_over = changed(&moved_on(), &forced(&[10]), &alone).unwrap();
    assert_eq!(chain(&taken_over, 0), vec![11], "a unit must answer there");
    assert_eq!(taken_over.lost, [Span::new(Position(0), Position(10))]);
    assert_eq!(taken_over.units.len(), 1);
}

/// P7: a missing unit that is not forced out is still waited for.
#[test]
fn force_gives_up_no_other_unit() {
    let mut torn = seals(&[(11, 2, 7)], None);
    torn.units.get_mut(&Identity([11; 16])).unwrap().synced = false;
    assert!(changed(&old(), &forced(&[11]), &torn).is_err());
    let mut both = moved_on();
    both.segments[0].chains[0].units.push(Identity([12; 16]));
    both.units.push(server(12));
    let next = changed(&both, &forced(&[10]), &seals(&[(11, 1, 12)], None)).unwrap();
    assert_eq!((chain(&next, 0), next.lost), (vec![12], vec![]));
    assert!(next.segments[0].chains[0].unreachable);
}

/// P7: a declared span is cut out of its segment; the rest stays as it was, and a declared position
/// stays declared.
#[test]
fn a_span_declared_lost_is_cut_out_and_nothing_beside_it_is_given_up() {
    let declared = LayoutEdit {
        lost: vec![Span::new(Position(3), Position(6))],
        ..LayoutEdit::default()
    };
    let alone = seals(&[(11, 1, 12)], None);
    let next = changed(&moved_on(), &declared, &alone).unwrap();
    let closed: Vec<(u64, Vec<u8>, bool)> = (0..3)
        .map(|segment| {
            let one = &next.segments[segment];
            (
                one.start.0,
                chain(&next, segment),
                one.chains[0].unreachable,
            )
        })
        .collect();
    let expected = [
        (0, vec![10], true),
        (3, vec![11], false),
        (6, vec![10], true),
    ];
    assert_eq!(closed, expected);
    assert_eq!(next.lost, declared.lost);
    assert_eq!(next.validate(), Ok(()));

    // If all units answer, none is removed, and the cuts change nothing.
    let all = seals(&[(10, 1, 10), (11, 1, 12)], None);
    let same = changed(&moved_on(), &declared, &all).unwrap();
    assert_eq!(same.segments.len(), 3);
    assert_eq!(
        (chain(&same, 0), same.lost),
        (vec![10], declared.lost.clone())
    );
    let more = LayoutEdit {
        lost: vec![Span::new(Position(5), Position(90))],
        ..LayoutEdit::default()
    };
    let more = changed(&next, &more, &alone).unwrap();
    assert_eq!(more.lost, [Span::new(Position(3), Position(12))]);
    let beyond = LayoutEdit {
        lost: vec![Span::new(Position(50), Position(90))],
        ..LayoutEdit::default()
    };
    assert!(matches!(
        changed(&old(), &beyond, &all),
        Err(PlanError::Refused(_))
    ));
}

/// A copy in the wrong place is better than none.
#[test]
fn a_short_chain_takes_the_spare_that_covers_a_missing_place_or_else_any() {
    let at = |number: u8, region: &str| ServerEntry {
        name: format!("s-{number}@{region}").parse().unwrap(),
        ..server(number)
    };
    let mut old = old();
    old.units = vec![at(10, "eu"), at(11, "us")];
    old.spares = vec![at(12, "eu"), at(13, "asia")];
    old.settings = ClusterSettings {
        spread: "region=3".parse().unwrap(),
        ..ClusterSettings::new(3)
    };
    let mut answers = seals(&[(10, 1, 7), (11, 1, 7), (12, 1, 0), (13, 1, 0)], None);
    let next = changed(&old, &leave(&[]), &answers).unwrap();
    assert_eq!(chain(&next, 1), [10, 11, 13]);
    assert_eq!(next.badly_spread_chains(), []);

    answers.units.remove(&Identity([13; 16]));
    let next = changed(&old, &leave(&[]), &answers).unwrap();
    assert_eq!(chain(&next, 1), [10, 11, 12]);
    assert_eq!(next.badly_spread_chains(), [0]);
}

/// 7.5: the layout alone lists the standbys.
#[test]
fn standbys_come_and_go_and_settings_change() {
    let all = seals(&[(10, 1, 7), (11, 1, 7)], None);
    let change = LayoutEdit {
        standbys: vec![server(5)],
        retire: BTreeSet::from([server(3).name]),
        replicas: Some(3),
        min_replicas: None,
        trust_restarted: Some(RestartTrust::Always),
        layout_servers: Some(vec![server(1), server(6), server(7)]),
        ..LayoutEdit::default()
    };
    let next = changed(&old(), &change, &all).unwrap();
    assert_eq!(next.standbys, vec![server(5)]);
    assert_eq!(next.layout_servers.len(), 3);
    let settings = (next.settings.replicas, next.settings.trust_restarted);
    assert_eq!(settings, (3, RestartTrust::Always));
}

/// Impossible layouts are refused with a reason, before anything is proposed.
#[test]
fn impossible_layouts_are_refused() {
    let alone = seals(&[(11, 1, 12)], None);
    let refused = |old: &Layout, change: &LayoutEdit| match changed(old, change, &alone) {
        Err(PlanError::Refused(why)) => why,
        other => panic!("{other:?}"),
    };
    let unknown_unit = LayoutEdit {
        chains: vec![vec![]],
        ..LayoutEdit::default()
    };
    let why = refused(&moved_on(), &unknown_unit);
    assert!(why.contains("at least one unit"), "{why}");

    // Unit 11 serves the other chain of the closed range, and cannot serve both.
    let mut both = moved_on();
    let busy = Chain::new(vec![Identity([11; 16])]);
    both.segments[0].chains.push(busy);
    let why = refused(&both, &forced(&[10]));
    assert!(why.contains("add spare"), "{why}");

    let scattered = |n: u64| Span::one(Position(2 * n));
    let mut many = moved_on();
    many.lost = (0..LOST_MAX as u64).map(scattered).collect();
    let one_more = LayoutEdit {
        lost: vec![Span::one(Position(2 * LOST_MAX as u64))],
        ..LayoutEdit::default()
    };
    let mut far = alone.clone();
    far.counter = Some(Position(1 << 20));
    let more = changed(&many, &one_more, &far);
    assert!(
        matches!(&more, Err(PlanError::Refused(why)) if why.contains("declare a larger one")),
        "{more:?}"
    );

    let turns = |number: u64| Segment {
        start: Position(number),
        end: Some(Position(number + 1)),
        stripe_width: 1 + number as u32 % 2,
        chains: vec![Chain::new(vec![Identity([11; 16])])],
    };
    let count = milonga_wire::limits::SEGMENTS_MAX as u64;
    let mut long = moved_on();
    long.segments = (0..count).map(turns).collect();
    long.segments.last_mut().unwrap().end = None;
    let far = seals(&[(11, 1, 1 << 20)], None);
    let more = changed(&long, &LayoutEdit::default(), &far);
    assert!(matches!(more, Err(PlanError::TooManySegments)), "{more:?}");

    // P10: the error advises a trim. That helps once the unit has it, unless the unit restarted.
    let drop = LayoutEdit {
        drop_below: Some(Position(4_000)),
        ..LayoutEdit::default()
    };
    for (incarnation, trimmed, left) in [(1, 4_000, Some(98)), (1, 3_999, None), (2, 4_000, None)] {
        let mut far = seals(&[(11, incarnation, 1 << 20)], None);
        for sealed in far.units.values_mut() {
            sealed.trimmed = Position(trimmed);
        }
        let next = changed(&long, &drop, &far).ok();
        assert_eq!(next.map(|next| next.segments.len()), left);
    }

    // P12: healing moves the older half, unless the unit may have lost a copy since.
    let moved = move_edit(excess_segments_end(&long).unwrap());
    for (incarnation, is_damaged, left) in
        [(1, false, Some(2_048)), (1, true, None), (2, false, None)]
    {
        let mut far = seals(&[(11, incarnation, 1 << 20)], None);
        far.damaged.extend(is_damaged.then_some(Identity([11; 16])));
        let next = changed(&long, &moved, &far).ok();
        assert_eq!(next.map(|next| next.segments.len()), left);
    }
}
