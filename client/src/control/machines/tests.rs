//! Placement in a closed loop without servers: each step goes through the plan of a real term, and
//! copies take no time.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::{
    Chain, ClusterId, ClusterSettings, Identity, Incarnation, Layout, LayoutOrigin, MachineEntry,
    MachineServer, MachineState, MachineTable, Position, SealReply, Segment, ServerEntry,
    ServerName, Term,
};

use super::placement::{MachineFacts, PlacementStep, Presence, choose_substitutes, next_step};
use super::restart::plan_hand_over;
use crate::control::change::plan::{LayoutEdit, SealAnswers, closed_chains, next};
use crate::control::copy::heal::{gaps, is_fully_replicated};
use crate::control::reconcile::turns::count_earlier_turns;
use crate::control::request::effect::took_effect;

struct Fleet {
    layout: Layout,
    facts: MachineFacts,
    zones: usize,
    /// Servers that were ever started.
    started: u16,
}

impl Fleet {
    /// A balanced cluster of `count` machines, in so many `zones` if that is not 0.
    fn of(count: usize, zones: usize) -> Self {
        let first = machine(1, zones);
        let server = |which, number| server(&first.name, which, number);
        let unit = server(MachineServer::Unit(1), 1);
        let layout = Layout {
            cluster: ClusterId([9; 16]),
            term: Term::GENESIS,
            layout_servers: vec![server(MachineServer::Layout, 2)],
            sequencer: server(MachineServer::Sequencer, 3),
            standbys: vec![],
            segments: vec![Segment {
                start: Position::FIRST,
                end: None,
                stripe_width: 64,
                chains: vec![Chain::new(vec![unit.identity])],
            }],
            units: vec![unit],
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
            removed: vec![],
            machines: MachineTable::default(),
            settings: ClusterSettings::new(1),
            origin: LayoutOrigin::default(),
        };
        let mut fleet = Self {
            layout,
            facts: MachineFacts::default(),
            zones,
            started: 3,
        };
        fleet.grow_to(count);
        fleet.converge();
        fleet
    }

    fn name(&self, number: usize) -> ServerName {
        machine(number, self.zones).name
    }

    fn grow_to(&mut self, count: usize) {
        for number in self.layout.machines.entries.len() + 1..=count {
            self.facts.presence.insert(self.name(number), Presence::Up);
            self.layout
                .machines
                .entries
                .push(machine(number, self.zones));
        }
    }

    fn set_state(&mut self, number: usize, state: MachineState) {
        self.layout
            .machines
            .set_state(&machine(number, self.zones).name, state);
    }

    /// Lets the machine fail, and makes the term that removes its units. They are awaited.
    fn fail(&mut self, number: usize) {
        self.facts
            .presence
            .insert(self.name(number), Presence::Away);
        self.make_term(&LayoutEdit::default());
        self.facts.awaited = self
            .layout
            .removed
            .iter()
            .map(|unit| unit.identity)
            .collect();
    }

    fn end_grace(&mut self) {
        let away = self
            .facts
            .presence
            .values_mut()
            .filter(|it| **it == Presence::Away);
        away.for_each(|presence| *presence = Presence::Lost);
        self.facts.awaited.clear();
    }

    fn answers(&self, server: &ServerEntry) -> bool {
        let presence = self.facts.presence[&server.name.on_machine().unwrap().0];
        matches!(presence, Presence::Up | Presence::Full)
            && !self.facts.wiped.contains(&server.identity)
    }

    fn make_term(&mut self, edit: &LayoutEdit) {
        let old = &self.layout;
        let end = old.open_segment().start.plus(1_000);
        let listed = old.units.iter().chain(&old.spares).map(|unit| (unit, end));
        let all = listed.chain(edit.arrivals().map(|unit| (unit, Position::FIRST)));
        let sealed = all
            .filter(|(unit, _)| self.answers(unit))
            .map(|(unit, end)| {
                let reply = SealReply {
                    identity: unit.identity,
                    incarnation: unit.incarnation,
                    end,
                    trimmed: Position::FIRST,
                    member_from: Some(Position::FIRST),
                    synced: true,
                    watermark: end,
                    held: vec![],
                    announced: None,
                };
                (unit.identity, reply)
            });
        let seals = SealAnswers {
            units: sealed.collect(),
            counter: Some(end),
            full_copies: edit.list.iter().copied().collect(),
            ..SealAnswers::default()
        };
        let sequencers = edit.sequencers_after(old).filter(|it| self.answers(it));
        let sequencers: Vec<_> = sequencers.collect();
        let wanted = sequencers
            .iter()
            .find(|it| Some(&it.name) == edit.sequencer.as_ref());
        let sequencer = wanted.or(sequencers.first()).unwrap();
        self.layout = next(old, edit, &seals, sequencer, LayoutOrigin::default()).unwrap();
    }

    fn carry_out(&mut self, step: PlacementStep) {
        let mut start = |machine: &ServerName, which: fn(u16) -> MachineServer| {
            self.started += 1;
            server(machine, which(self.started), self.started)
        };
        let mut voters = self.layout.layout_servers.clone();
        voters.retain(|voter| !step.former_voters.contains(&voter.identity));
        voters.extend(
            step.new_voters
                .iter()
                .map(|it| start(it, |_| MachineServer::Layout)),
        );
        let standbys = step
            .standbys
            .iter()
            .map(|it| start(it, |_| MachineServer::Sequencer));
        let standbys = standbys.collect();
        let mut unit = |machine: &ServerName| start(machine, MachineServer::Unit);
        let edit = LayoutEdit {
            join: step
                .joins
                .iter()
                .map(|(chain, it)| (*chain, unit(it)))
                .collect(),
            chains: step
                .chains
                .iter()
                .map(|it| it.iter().map(&mut unit).collect())
                .collect(),
            spares: step.spares.iter().map(&mut unit).collect(),
            standbys,
            layout_servers: Some(voters),
            machines: Some(step.table),
            replicas: step.replicas,
            leave: step.leave,
            without: step.without,
            retire: step.retire,
            sequencer: step.sequencer,
            ..LayoutEdit::default()
        };
        self.make_term(&edit);
    }

    /// Makes the term that drops silent units, and gives their chains blank ones.
    fn substitute(&mut self) {
        let mut working = self.layout.clone();
        for chain in &mut working.segments.last_mut().unwrap().chains {
            (chain.units).retain(|unit| self.answers(self.layout.unit(*unit).unwrap()));
        }
        self.carry_out(PlacementStep {
            table: self.layout.machines.clone(),
            joins: choose_substitutes(&working, &self.facts),
            ..PlacementStep::default()
        });
    }

    /// Makes steps and copies until none is left, and returns the number of terms.
    fn converge(&mut self) -> usize {
        for terms in 0..40 {
            if let Some(step) = next_step(&self.layout, &self.facts) {
                self.carry_out(step);
                continue;
            }
            let copies = gaps(&self.layout).into_iter();
            let list: Vec<_> = copies
                .map(|it| (it.segment, it.chain, it.unit.identity))
                .collect();
            if list.is_empty() {
                return terms;
            }
            self.make_term(&LayoutEdit {
                list,
                ..LayoutEdit::default()
            });
        }
        panic!(
            "placement does not end: {:?}",
            next_step(&self.layout, &self.facts)
        );
    }

    /// The number of units on each machine that has any. Checks PLACE-1 on the way.
    fn loads(&self) -> BTreeMap<ServerName, usize> {
        let units = self.layout.units.iter();
        let homes: BTreeMap<_, _> = units
            .map(|it| (it.identity, it.name.on_machine().unwrap().0))
            .collect();
        for (chain, _) in self.layout.chains() {
            let machines: BTreeSet<_> = chain.units.iter().map(|unit| &homes[unit]).collect();
            assert_eq!(machines.len(), chain.units.len(), "PLACE-1");
        }
        let mut loads = BTreeMap::new();
        for machine in homes.into_values() {
            *loads.entry(machine).or_default() += 1;
        }
        loads
    }

    fn load_list(&self) -> Vec<usize> {
        self.loads().into_values().collect()
    }
}

fn machine(number: usize, zones: usize) -> MachineEntry {
    let name = match zones {
        0 => format!("m{number}"),
        _ => format!("m{number}@eu.z{}", number % zones),
    };
    MachineEntry {
        name: name.parse().unwrap(),
        address: format!("m{number}:7000").parse().unwrap(),
        state: MachineState::Joining,
    }
}

fn server(machine: &ServerName, which: MachineServer, number: u16) -> ServerEntry {
    ServerEntry {
        name: which.name_on(machine),
        address: which.address_on(&format!("{}:7000", machine.bare()).parse().unwrap()),
        identity: Identity(u128::from(number).to_be_bytes()),
        incarnation: Incarnation(1),
    }
}

#[test]
fn copies_layout_servers_and_standbys_rise_with_the_first_three_machines() {
    let mut fleet = Fleet::of(1, 0);
    for (count, expected) in [
        (1, (1, 1, 0)),
        (2, (2, 1, 1)),
        (3, (3, 3, 2)),
        (4, (3, 3, 2)),
    ] {
        fleet.grow_to(count);

        fleet.converge();

        let layout = &fleet.layout;
        let found = (
            layout.settings.replicas,
            layout.layout_servers.len(),
            layout.standbys.len(),
        );
        assert_eq!(found, expected, "{count} machines");
        assert!(is_fully_replicated(layout));
    }
    assert_eq!(fleet.load_list(), [3; 4]);
}

#[test]
fn replicas_that_an_operator_has_set_do_not_rise() {
    let mut fleet = Fleet::of(2, 0);
    fleet.layout.machines.has_fixed_replicas = true;
    fleet.grow_to(3);

    fleet.converge();

    assert_eq!(fleet.layout.settings.replicas, 2);
    assert_eq!(fleet.load_list(), [2; 3]);
}

/// PLACE-5
#[test]
fn the_share_of_a_dead_machine_is_rebuilt_after_its_grace_period_only() {
    let mut fleet = Fleet::of(6, 0);
    fleet.fail(1);

    let waited = fleet.converge();
    fleet.end_grace();
    fleet.converge();

    assert_eq!(waited, 0);
    assert!(is_fully_replicated(&fleet.layout));
    assert!(
        !fleet
            .layout
            .all_servers()
            .any(|it| it.name.is_on(&fleet.name(1)))
    );
    assert!(fleet.load_list().iter().all(|load| (3..=4).contains(load)));
}

/// PLACE-5
#[test]
fn a_chain_that_takes_no_appends_gets_a_unit_without_a_grace_period() {
    let mut fleet = Fleet::of(6, 0);
    let chain = &fleet.layout.open_segment().chains[0];
    for machine in fleet
        .layout
        .units_of(chain)
        .take(2)
        .map(|it| it.name.on_machine().unwrap().0)
        .collect::<Vec<_>>()
    {
        fleet.facts.presence.insert(machine, Presence::Away);
    }

    fleet.substitute();

    assert_eq!(fleet.layout.replica_shortfall(), 0);
    assert!(!is_fully_replicated(&fleet.layout));
}

/// PLACE-4
#[test]
fn a_unit_of_a_drained_machine_stays_until_its_successor_has_all_records() {
    let mut fleet = Fleet::of(4, 0);
    fleet.set_state(1, MachineState::Removing);

    while let Some(step) = next_step(&fleet.layout, &fleet.facts) {
        fleet.carry_out(step);
    }

    assert!(closed_chains(&fleet.layout).all(|(_, chain, _)| chain.units.len() >= 3));
    assert!(fleet.loads().contains_key(&fleet.name(1)));
    fleet.converge();
    assert_eq!(fleet.load_list(), [4; 3]);
    assert_eq!(fleet.layout.machines.members().count(), 3);
}

#[test]
fn a_dead_one_of_three_machines_is_removed_once_its_successor_has_joined() {
    let mut fleet = Fleet::of(3, 0);
    fleet.fail(1);
    fleet.set_state(1, MachineState::Removing);

    let waited = fleet.converge();
    fleet.grow_to(4);
    fleet.converge();

    assert_eq!(waited, 0);
    assert_eq!(fleet.load_list(), [1; 3]);
    assert_eq!(fleet.layout.machines.members().count(), 3);
    assert_eq!(
        (
            fleet.layout.removed.len(),
            fleet.layout.layout_servers.len()
        ),
        (0, 3)
    );
}

/// After `cluster remove chain`, no open chain has a successor for its units.
#[test]
fn closed_segments_of_a_removed_chain_leave_a_machine_through_a_spare() {
    let mut fleet = Fleet::of(4, 0);
    fleet.make_term(&LayoutEdit::default());
    fleet.make_term(&LayoutEdit {
        without: [3].into(),
        ..LayoutEdit::default()
    });
    fleet.set_state(4, MachineState::Removing);

    fleet.converge();

    assert!(is_fully_replicated(&fleet.layout));
    assert_eq!((fleet.loads().len(), fleet.layout.spares.len()), (3, 0));
}

#[test]
fn a_hundred_machines_in_three_zones_join_and_one_of_them_dies() {
    grow_in_three_zones_and_lose_one(102);
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn a_thousand_machines_in_three_zones_join_and_one_of_them_dies() {
    grow_in_three_zones_and_lose_one(1_002);
}

fn grow_in_three_zones_and_lose_one(count: usize) {
    let mut fleet = Fleet::of(3, 3);
    fleet.grow_to(count);
    fleet.converge();
    let loads = fleet.load_list();

    fleet.fail(1);
    fleet.end_grace();
    let terms = fleet.converge();

    assert_eq!(loads, vec![3; count]);
    assert_eq!((terms, fleet.load_list().into_iter().max()), (2, Some(4)));
    assert!(is_fully_replicated(&fleet.layout));
    let zones = |servers: &mut dyn Iterator<Item = &ServerEntry>| {
        let zones = servers.map(|it| it.name.place().unwrap().zone.unwrap().to_owned());
        zones.collect::<BTreeSet<_>>().len()
    };
    assert_eq!(zones(&mut fleet.layout.layout_servers.iter()), 3);
    for chain in &fleet.layout.open_segment().chains {
        assert_eq!(zones(&mut fleet.layout.units_of(chain)), 3, "PLACE-2");
    }
}

/// STOP-1
#[test]
fn a_machine_hands_over_only_while_the_others_have_two_copies_of_everything() {
    let mut fleet = Fleet::of(2, 0);
    let hand_over = |fleet: &Fleet| plan_hand_over(&fleet.layout, &fleet.name(1), &BTreeSet::new());
    let with_the_only_vote = hand_over(&fleet);
    fleet.grow_to(3);
    let step = next_step(&fleet.layout, &fleet.facts).unwrap();
    fleet.carry_out(step);
    let during_the_copy = hand_over(&fleet);
    fleet.converge();

    let edit = hand_over(&fleet).unwrap();
    fleet.make_term(&edit);

    assert_eq!((with_the_only_vote, during_the_copy), (None, None));
    assert_eq!(
        (fleet.load_list(), fleet.layout.removed.len()),
        (vec![1, 1], 1)
    );
    assert!(!fleet.layout.sequencer.name.is_on(&fleet.name(1)));
}

#[test]
fn full_machines_keep_their_records_and_new_ones_take_the_appends() {
    let mut fleet = Fleet::of(3, 0);
    fleet
        .facts
        .presence
        .values_mut()
        .for_each(|it| *it = Presence::Full);
    fleet.grow_to(5);
    fleet.converge();
    let with_two = fleet.load_list();

    fleet.grow_to(6);
    fleet.converge();

    let layout = &fleet.layout;
    let open = layout
        .open_segment()
        .chains
        .iter()
        .flat_map(|it| layout.units_of(it));
    let open: Vec<_> = open.map(|unit| unit.name.on_machine().unwrap().0).collect();
    assert_eq!(with_two, [1; 3]);
    assert_eq!(open, [4, 5, 6].map(|number| fleet.name(number)));
    assert_eq!(fleet.load_list(), [1; 6]);
}

/// Regression: the machine serves, so its missing unit was counted, and appends stayed stopped.
#[test]
fn a_wiped_machine_gets_a_new_unit_in_a_chain_that_waits_for_its_old_one() {
    let mut fleet = Fleet::of(3, 0);
    fleet.fail(3);
    let mut units = fleet.layout.units.iter();
    let lost = units
        .find(|it| it.name.is_on(&fleet.name(2)))
        .unwrap()
        .identity;
    fleet.facts.wiped.insert(lost);

    fleet.substitute();

    assert_eq!(fleet.layout.unit(lost), None);
    assert_eq!(
        (fleet.layout.replica_shortfall(), fleet.load_list()),
        (0, vec![1, 1])
    );
}

/// P13
#[test]
#[should_panic(expected = "two units on m1")]
fn no_term_gives_a_chain_a_second_unit_of_one_machine() {
    let mut fleet = Fleet::of(3, 0);
    let second = server(&fleet.name(1), MachineServer::Unit(99), 99);

    fleet.make_term(&LayoutEdit {
        join: vec![(0, second)],
        ..LayoutEdit::default()
    });
}

/// Another proposer's term has the same number of replicas, but still raises it as machines join.
#[test]
fn a_number_of_replicas_is_set_only_once_it_is_fixed() {
    let old = Fleet::of(1, 0).layout;
    let mut fixed = old.machines.clone();
    fixed.has_fixed_replicas = true;
    let edit = LayoutEdit {
        replicas: Some(1),
        machines: Some(fixed.clone()),
        ..LayoutEdit::default()
    };
    let mut new = old.clone();
    new.term = old.term.next();

    assert!(!took_effect(&edit, &old, &new));
    new.machines = fixed;
    assert!(took_effect(&edit, &old, &new));
}

#[test]
fn five_machines_have_five_voters_unless_one_zone_would_get_three() {
    for (count, zones, voters) in [(4, 0, 3), (5, 0, 5), (5, 3, 5), (7, 3, 5)] {
        assert_eq!(Fleet::of(count, zones).layout.layout_servers.len(), voters);
    }

    // Machines 1, 4 and 7 share a zone.
    let mut fleet = Fleet::of(7, 3);
    fleet.set_state(5, MachineState::Removing);
    fleet.set_state(6, MachineState::Removing);
    fleet.converge();

    assert_eq!(fleet.layout.layout_servers.len(), 3);
}

#[test]
fn a_lost_machine_keeps_the_fifth_vote_unless_the_others_then_depend_on_one_zone() {
    for (zones, voters) in [(0, 5), (5, 5), (3, 3)] {
        let mut fleet = Fleet::of(5, zones);

        fleet.fail(5);
        fleet.end_grace();
        fleet.converge();

        assert_eq!(fleet.layout.layout_servers.len(), voters, "{zones} zones");
    }
}

#[test]
fn a_machine_that_is_away_has_no_turn_and_one_that_has_failed_the_last() {
    let mut fleet = Fleet::of(5, 0);
    fleet.fail(1);
    let turns = |name: &str| {
        let is_away = |machine: &ServerName| machine.as_str() == "m3";
        count_earlier_turns(&fleet.layout, &name.parse().unwrap(), is_away)
    };

    assert_eq!(["m2", "m4", "m5", "m1"].map(turns), [0, 1, 2, 3]);
    assert_eq!(turns("admin"), 0);
}
