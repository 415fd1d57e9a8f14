//! A coarser model of a unit's return in one term, without a comparison. The code does not have
//! these rules yet: `docs/design/model.md` states them.
//!
//! Three machines have one unit each. Any two or three of them form the next chain, whatever came
//! before, so the question is only whether that is safe. A term has one value for a position, as
//! the main model shows for both kinds of writes, and that reaches the units in any order.

mod unit;

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::{Bits, POSITIONS_MAX, Position, Term, UnitId};
use crate::guard::{Guard, Guards};
use crate::property::{AGREEMENT, END_ABOVE, ONE_ENTRY, ONE_VALUE, TRIM_IS_FINAL};
use crate::witness::{Event, Witness};
use unit::{Entry, Unit};

const UNITS: u8 = 3;
const MIN_REPLICAS: u32 = 2;

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct ReturnScope {
    /// Number of positions.
    pub positions: Position,
    /// Number of terms, with the first.
    pub terms: Term,
    /// The log may be trimmed.
    pub trims: bool,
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
    /// The entry that a reader, or its writer, has first found on a whole chain.
    read: [Option<Entry>; POSITIONS_MAX],
    /// Another one was found later.
    has_changed: bool,
    /// The highest trim that has returned.
    trimmed: Position,
}

/// The layout of a term, and what its clients have done.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct TermState {
    chain: Bits,
    /// The start of the open segment.
    start: Position,
    /// The highest trim point that its seals have found.
    trim: Position,
    /// For each position the entry of this term, and the units that have confirmed it.
    entries: [Option<(Entry, Bits)>; POSITIONS_MAX],
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReturnAction {
    /// These units are sealed, and form the chain of a new term.
    NewTerm(Bits),
    /// A unit hears of the term for which it was sealed.
    Announce(UnitId),
    /// The newest term gives a position its entry: a new record, or what recovery finds.
    Decide(Position),
    /// A unit stores the entry of its term.
    Store(UnitId, Position),
    /// A unit is told the watermark of its term.
    LearnWatermark(UnitId),
    /// The newest chain trims all that was read.
    Trim,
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
        let first = |chain| Cluster {
            units: [Unit::default(); UNITS as usize],
            terms: vec![TermState::new(chain, 0, 0)],
            read: [None; POSITIONS_MAX],
            has_changed: false,
            trimmed: 0,
        };
        [2, 3].map(|length| first(Bits::range(0, length))).to_vec()
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<ReturnAction>) {
        let needed = if self.guards.hold(Guard::EveryChainHasTwo) {
            MIN_REPLICAS
        } else {
            1
        };
        if state.terms.len() < usize::from(self.scope.terms) {
            // Some unit of the last chain must be sealed (6.3). Two of three always include one.
            let last = state.newest().chain;
            let chains = Bits::range(0, UNITS).subsets();
            let chains = chains.filter(|chain| chain.len() >= needed);
            let chains = chains.filter(|chain| chain.len() > 1 || last.covers(*chain));
            actions.extend(chains.map(ReturnAction::NewTerm));
        }

        let positions = 0..self.scope.positions;
        actions.extend(positions.clone().map(ReturnAction::Decide));
        for unit in 0..UNITS {
            actions.push(ReturnAction::Announce(unit));
            actions.push(ReturnAction::LearnWatermark(unit));
            actions.extend(positions.clone().map(|at| ReturnAction::Store(unit, at)));
        }
        actions.extend(self.scope.trims.then_some(ReturnAction::Trim));
    }

    fn next_state(&self, last: &Cluster, action: ReturnAction) -> Option<Cluster> {
        let mut next = last.clone();
        match action {
            ReturnAction::NewTerm(chain) => next.begin_term(chain),
            ReturnAction::Announce(unit) => self.announce(&mut next, unit)?,
            ReturnAction::Decide(position) => self.decide(&mut next, position)?,
            ReturnAction::Store(unit, position) => next.store(unit, position)?,
            ReturnAction::LearnWatermark(unit) => self.learn_watermark(&mut next, unit)?,
            ReturnAction::Trim => next.trim()?,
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
                    Entry::Junk(_) => true,
                })
            }),
            Property::always(END_ABOVE, |_, state: &Cluster| {
                let mut read = state.read_entries();
                read.all(|(position, entry)| position < state.end_of(entry.term()))
            }),
            Property::always(AGREEMENT, |_, state: &Cluster| {
                state.read_entries().all(|(position, entry)| {
                    let mut held = state.members().filter_map(|unit| unit.entry(position));
                    held.all(|held| held.is_like(entry))
                })
            }),
            Property::always(TRIM_IS_FINAL, |_, state: &Cluster| {
                let has_dead = |unit: &Unit| (0..state.trimmed).any(|at| unit.entry(at).is_some());
                !state.members().any(has_dead)
            }),
        ]
    }
}

impl ReturnModel {
    /// A unit that has missed a term sets its tail aside. What it keeps counts for the new term.
    fn announce(&self, state: &mut Cluster, id: UnitId) -> Option<()> {
        let mut unit = state.units[usize::from(id)];
        if unit.announced == unit.sealed {
            return None;
        }

        if unit.announced + 1 < unit.sealed {
            let left_at = state.end_of(unit.announced);
            unit.set_tail_aside(left_at, self.guards);
            if (0..unit.watermark).any(|position| unit.entry(position).is_some()) {
                self.witness.saw(Event::RewindKept);
            }
        }
        if self.guards.hold(Guard::ReturnTakesTrims) {
            unit.trim(state.terms[usize::from(unit.sealed)].trim);
        }
        unit.announced = unit.sealed;
        state.units[usize::from(id)] = unit;

        for position in 0..self.scope.positions {
            if let Some(entry) = unit.entry(position) {
                state.count_copy(id, position, entry);
            }
        }
        Some(())
    }

    /// Recovery asks the whole chain. An entry that a unit has kept is the term's already.
    fn decide(&self, state: &mut Cluster, position: Position) -> Option<()> {
        let (newest, term) = (*state.newest(), state.terms.len() as Term - 1);
        let kept = newest.entries[usize::from(position)];
        let is_ready = state.members().count() == newest.chain.len() as usize;
        if !is_ready || state.members().any(|unit| position < unit.trimmed) {
            return None;
        }

        let set_aside = state.members().filter_map(|unit| unit.set_aside(position));
        let latest = set_aside.max_by_key(|&(last_term, entry)| {
            let by_last_term = self.guards.hold(Guard::LatestMemberWins);
            if by_last_term {
                last_term
            } else {
                entry.term()
            }
        });
        let entry = match (kept, latest) {
            (Some(_), None) => return None,
            (Some(_), Some(_)) if self.guards.hold(Guard::KeptOutranksSetAside) => return None,
            (None, _) if position >= newest.start => Entry::Record(term),
            (None, None) => Entry::Junk(term),
            (_, Some((_, entry))) => {
                self.witness.saw(Event::SetAsideRecovered);
                entry
            }
        };
        let has_it = |id: &UnitId| state.units[usize::from(*id)].entry(position) == Some(entry);
        let holders = newest.chain.iter().filter(has_it).collect();
        state.terms[usize::from(term)].entries[usize::from(position)] = Some((entry, holders));
        Some(())
    }

    /// The watermark covers what the whole chain of the unit's term has had.
    fn learn_watermark(&self, state: &mut Cluster, id: UnitId) -> Option<()> {
        let unit = &mut state.units[usize::from(id)];
        let term = state.terms[usize::from(unit.announced)];
        let is_covered = |position: &Position| {
            let needed = if self.guards.hold(Guard::WatermarkIsOfChain) {
                term.chain
            } else {
                Bits::EMPTY.with(id)
            };
            term.entries[usize::from(*position)].is_some_and(|(_, holders)| holders.covers(needed))
        };

        let rest = unit.watermark..self.scope.positions;
        let rise = rest.take_while(is_covered).count() as Position;
        unit.watermark += rise;
        (rise > 0 && term.chain.contains(id)).then_some(())
    }
}

impl TermState {
    fn new(chain: Bits, start: Position, trim: Position) -> TermState {
        TermState {
            chain,
            start,
            trim,
            entries: [None; POSITIONS_MAX],
        }
    }
}

impl Cluster {
    fn newest(&self) -> &TermState {
        self.terms.last().expect("there is a first term")
    }

    /// The units of the newest chain that have heard of its term.
    fn members(&self) -> impl Iterator<Item = &Unit> {
        let units = self.newest().chain.iter();
        let units = units.map(|id| &self.units[usize::from(id)]);
        units.filter(|unit| usize::from(unit.announced) + 1 == self.terms.len())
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

    /// Only the start matters of a term that all units have left. That saves most of the states.
    fn forget_ended_terms(&mut self) {
        for (number, term) in (0..).zip(&mut self.terms) {
            let is_in_it = |unit: &Unit| unit.announced == number || unit.sealed == number;
            if !self.units.iter().any(is_in_it) {
                *term = TermState::new(Bits::EMPTY, term.start, 0);
            }
        }
    }

    /// 6.4: the open segment starts above all that a sealed unit holds or has trimmed.
    fn begin_term(&mut self, chain: Bits) {
        let (mut start, mut trim) = (self.newest().start, 0);
        for id in chain.iter() {
            let unit = &mut self.units[usize::from(id)];
            unit.sealed = self.terms.len() as Term;
            start = start.max(unit.end());
            trim = trim.max(unit.trimmed);
        }
        self.terms.push(TermState::new(chain, start, trim));
    }

    /// A unit that no later term has sealed still takes the writes of its own.
    fn store(&mut self, id: UnitId, position: Position) -> Option<()> {
        let unit = &mut self.units[usize::from(id)];
        let term = self.terms[usize::from(unit.announced)];
        let (entry, _) = term.entries[usize::from(position)]?;
        if unit.announced != unit.sealed || !term.chain.contains(id) {
            return None;
        }

        unit.store(position, entry)?;
        self.count_copy(id, position, entry);
        Some(())
    }

    /// Notes that a unit has `entry` in its term. Once the whole chain has, it can be read.
    fn count_copy(&mut self, id: UnitId, position: Position, entry: Entry) {
        let term = &mut self.terms[usize::from(self.units[usize::from(id)].announced)];
        let (of_term, holders) =
            term.entries[usize::from(position)].get_or_insert((entry, Bits::EMPTY));
        if of_term.is_like(entry) {
            *holders = holders.with(id);
        }
        if holders.covers(term.chain) {
            let first = self.read[usize::from(position)].get_or_insert(*of_term);
            self.has_changed |= !first.is_like(*of_term);
        }
    }

    /// A trim returns once the whole chain has it.
    fn trim(&mut self) -> Option<()> {
        let chain = self.newest().chain;
        let to = self.read.iter().take_while(|entry| entry.is_some()).count() as Position;
        if to <= self.trimmed || self.members().count() < chain.len() as usize {
            return None;
        }

        for id in chain.iter() {
            self.units[usize::from(id)].trim(to);
        }
        self.trimmed = to;
        Some(())
    }
}
