//! A coarser model of a unit's return in one term (6.8b, 6.8c).
//!
//! Three machines have one unit each. Any of them form the next chain if one of the last is among
//! them, as it is among any two, so the question is only whether that is safe. A term lists its
//! chain for all positions. It has one value for each, as the main model shows.

mod unit;

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::{Bits, POSITIONS_MAX, Position, Term, UnitId};
use crate::guard::{Guard, Guards};
use crate::property::{AGREEMENT, END_ABOVE, ONE_ENTRY, ONE_VALUE};
use crate::witness::{Event, Witness};
use unit::{Entry, Unit};

const UNITS: u8 = 3;

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct ReturnScope {
    /// Number of positions.
    pub positions: Position,
    /// Number of terms, with the first.
    pub terms: Term,
    /// Entries reach the units in any order, and readers ask all. Otherwise they go from head to
    /// tail, and readers ask the tail.
    pub is_parallel: bool,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct ReturnModel {
    scope: ReturnScope,
    guards: Guards,
    witness: Witness,
}

/// The state of the world.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Cluster {
    units: [Unit; UNITS as usize],
    /// All terms so far. The clients of each go on until their units refuse them.
    terms: Vec<TermState>,
    /// The entry that a reader, or its writer, has first found.
    read: [Option<Entry>; POSITIONS_MAX],
    /// Another one was found later.
    has_changed: bool,
}

/// The layout of a term, and what its clients have done.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct TermState {
    /// From head to tail.
    chain: Vec<UnitId>,
    /// The start of the open segment.
    start: Position,
    /// For each position the entry of this term, and the units that have confirmed it.
    entries: [Option<(Entry, Bits)>; POSITIONS_MAX],
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReturnAction {
    /// A removed unit is compared with this listed one, and rewound.
    Rewind(UnitId, UnitId),
    /// A learner gets the entry that this listed unit has at a position. A term may never follow.
    Copy(UnitId, UnitId, Position),
    /// These units are sealed, and form the chain of a new term.
    NewTerm(Bits),
    /// The newest term gives a position its entry: a new record, or what recovery finds.
    Decide(Position),
    /// A unit stores or confirms the entry of its term.
    Store(UnitId, Position),
    /// A reader asks the tail of the newest chain alone.
    ReadTail(Position),
}

impl Explorable for ReturnScope {
    type Model = ReturnModel;

    fn model(self, guards: Guards, witness: Witness) -> ReturnModel {
        ReturnModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for ReturnModel {
    type State = Cluster;
    type Action = ReturnAction;

    fn init_states(&self) -> Vec<Cluster> {
        vec![Cluster {
            units: [Unit::default(); UNITS as usize],
            terms: vec![TermState {
                chain: (0..UNITS).collect(),
                ..TermState::default()
            }],
            read: [None; POSITIONS_MAX],
            has_changed: false,
        }]
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<ReturnAction>) {
        let chain = &state.newest().chain;
        let positions = 0..self.scope.positions;
        if state.terms.len() < usize::from(self.scope.terms) {
            let chains = Bits::range(0, UNITS).subsets();
            actions.extend(chains.map(ReturnAction::NewTerm));
            for removed in (0..UNITS).filter(|unit| !chain.contains(unit)) {
                for &source in chain {
                    actions.push(ReturnAction::Rewind(removed, source));
                    let copies = positions.clone();
                    actions.extend(copies.map(|at| ReturnAction::Copy(removed, source, at)));
                }
            }
        }

        for position in positions {
            actions.push(ReturnAction::Decide(position));
            actions.extend((0..UNITS).map(|unit| ReturnAction::Store(unit, position)));
            actions.extend((!self.scope.is_parallel).then_some(ReturnAction::ReadTail(position)));
        }
    }

    fn next_state(&self, last: &Cluster, action: ReturnAction) -> Option<Cluster> {
        let mut next = last.clone();
        match action {
            ReturnAction::Rewind(removed, source) => self.rewind(&mut next, removed, source),
            ReturnAction::Copy(learner, source, at) => self.copy(&mut next, learner, source, at)?,
            ReturnAction::NewTerm(units) => self.begin_term(&mut next, units)?,
            ReturnAction::Decide(position) => next.decide(position)?,
            ReturnAction::Store(unit, position) => self.store(&mut next, unit, position)?,
            ReturnAction::ReadTail(position) => {
                let tail = next.unit(*next.newest().chain.last()?);
                next.note_read(position, tail.entry(position)?);
            }
        }
        next.forget_ended_terms();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<ReturnModel>> {
        vec![
            Property::always(ONE_VALUE, |_, state: &Cluster| !state.has_changed),
            // Its writer has appended a record again if a later term has issued its position.
            Property::always(ONE_ENTRY, |_, state: &Cluster| {
                state.read_entries().all(|(position, entry)| match entry {
                    Entry::Record(term) => position < state.end_of(term),
                    Entry::Junk => true,
                })
            }),
            Property::always(END_ABOVE, |_, state: &Cluster| {
                let mut read = state.read_entries();
                read.all(|(position, entry)| {
                    entry == Entry::Record(state.term()) || position < state.newest().start
                })
            }),
            Property::always(AGREEMENT, |model: &ReturnModel, state: &Cluster| {
                (0..model.scope.positions).all(|position| {
                    let mut held = state.members().filter_map(|unit| unit.entry(position));
                    held.next()
                        .is_none_or(|first| held.all(|other| other == first))
                })
            }),
        ]
    }
}

impl ReturnModel {
    /// Outlines tell records from junk, but not one record from another.
    fn rewind(&self, state: &mut Cluster, id: UnitId, source: UnitId) {
        let (mut unit, source) = (state.unit(id), state.unit(source));
        let reissued = match unit.last_record() {
            _ if !unit.is_learner() => {
                let is_dropped = self.guards.hold(Guard::ReissuedIsDropped);
                is_dropped.then_some(state.end_of(unit.member_in))
            }
            Some((position, term)) if self.guards.hold(Guard::LastRecordBoundsCopies) => {
                Some(state.end_of(term)).filter(|start| position >= *start)
            }
            Some(_) | None => None,
        };
        let to = reissued.unwrap_or(Position::MAX);
        unit.rewind(unit.first_difference(&source).min(to), state.term());

        if unit.end() > 0 {
            self.witness.saw(Event::RewindKept);
        }
        state.units[usize::from(id)] = unit;
    }

    fn is_ready(&self, state: &Cluster, learner: &Unit) -> bool {
        learner.compared_in == Some(state.term())
            || learner.is_learner() && !self.guards.hold(Guard::ComparedInEachTerm)
    }

    /// Entries are copied in the order of their positions.
    fn copy(&self, state: &mut Cluster, id: UnitId, source: UnitId, at: Position) -> Option<()> {
        let (mut learner, source) = (state.unit(id), state.unit(source));
        let is_next = |before| learner.entry(before).is_some() || source.entry(before).is_none();
        if !self.is_ready(state, &learner) || !(0..at).all(is_next) {
            return None;
        }
        learner.store(at, source.entry(at)?)?;
        state.units[usize::from(id)] = learner;
        Some(())
    }

    /// A learner joins behind the units that stay, if it is equal to the last of them.
    fn begin_term(&self, state: &mut Cluster, units: Bits) -> Option<()> {
        let mut chain = state.newest().chain.clone();
        chain.retain(|unit| units.contains(*unit));
        let source = if self.guards.hold(Guard::SourceIsLast) {
            chain.last()
        } else {
            chain.first()
        };
        let source = state.unit(*source?);

        for id in units.minus(chain.iter().copied().collect()).iter() {
            let learner = state.unit(id);
            let is_equal = |at| learner.entry(at).is_some() == source.entry(at).is_some();
            let is_equal = (0..self.scope.positions).all(is_equal);
            if !self.is_ready(state, &learner)
                || !is_equal && self.guards.hold(Guard::LearnerIsEqual)
            {
                return None;
            }
            self.witness.saw(Event::CopyListed);
            chain.push(id);
        }

        // 6.4.
        let ends = chain.iter().map(|id| state.unit(*id).end());
        let start = ends.fold(state.newest().start, Position::max);
        for id in &chain {
            state.units[usize::from(*id)].join(state.terms.len() as Term);
        }
        state.terms.push(TermState {
            chain,
            start,
            ..TermState::default()
        });
        Some(())
    }

    /// A unit that no later term has sealed still takes the writes of its own.
    fn store(&self, state: &mut Cluster, id: UnitId, position: Position) -> Option<()> {
        let mut unit = state.unit(id);
        let term = &mut state.terms[usize::from(unit.member_in)];
        let (entry, holders) = term.entries[usize::from(position)].as_mut()?;
        let mut before = term.chain.iter().take_while(|other| **other != id);
        if unit.is_learner() || !self.scope.is_parallel && !before.all(|id| holders.contains(*id)) {
            return None;
        }

        if unit.entry(position) != Some(*entry) {
            unit.store(position, *entry)?;
        }
        *holders = holders.with(id);
        let (entry, is_whole) = (*entry, holders.len() as usize == term.chain.len());
        state.units[usize::from(id)] = unit;
        if is_whole {
            state.note_read(position, entry);
        }
        Some(())
    }
}

impl Cluster {
    fn term(&self) -> Term {
        self.terms.len() as Term - 1
    }

    fn newest(&self) -> &TermState {
        &self.terms[usize::from(self.term())]
    }

    fn unit(&self, id: UnitId) -> Unit {
        self.units[usize::from(id)]
    }

    /// The units of the newest chain.
    fn members(&self) -> impl Iterator<Item = Unit> {
        self.newest().chain.iter().map(|id| self.unit(*id))
    }

    /// The position from which on the term after `term` has issued positions.
    fn end_of(&self, term: Term) -> Position {
        let next = self.terms.get(usize::from(term) + 1);
        next.map_or(Position::MAX, |next| next.start)
    }

    fn read_entries(&self) -> impl Iterator<Item = (Position, Entry)> {
        let read = (0..).zip(self.read);
        read.filter_map(|(position, entry)| Some((position, entry?)))
    }

    fn note_read(&mut self, position: Position, entry: Entry) {
        let first = self.read[usize::from(position)].get_or_insert(entry);
        self.has_changed |= *first != entry;
    }

    /// Recovery asks the whole chain.
    fn decide(&mut self, position: Position) -> Option<()> {
        let held = self.members().find_map(|unit| unit.entry(position));
        let entry = match held {
            Some(entry) => entry,
            None if position >= self.newest().start => Entry::Record(self.term()),
            None => Entry::Junk,
        };

        let decided = &mut self.terms.last_mut()?.entries[usize::from(position)];
        decided
            .replace((entry, Bits::EMPTY))
            .is_none()
            .then_some(())
    }

    /// Only the start matters of a term that all units have left. That saves most of the states.
    fn forget_ended_terms(&mut self) {
        for (number, term) in (0..).zip(&mut self.terms) {
            let is_in_it = |unit: &Unit| unit.member_in == number && !unit.is_learner();
            if !self.units.iter().any(is_in_it) {
                *term = TermState {
                    start: term.start,
                    ..TermState::default()
                };
            }
        }
    }
}
