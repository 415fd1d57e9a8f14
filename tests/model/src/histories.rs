//! A coarser model of a cluster that grows from one machine to three, of which any starts from any
//! earlier state of its directory (6.11).
//!
//! A layout change is one step, which also copies what the listed units lack. Its proposer always
//! reaches a layout server that has the newest layout; [`crate::rollback`] has those that do not.
//! A unit is judged by its records alone, as if its machine's layouts had been replaced.

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::{Bits, UnitId};
use crate::guard::{Guard, Guards};
use crate::property::{AGREEMENT, HELD, ONE_COPY, ONE_HISTORY};
use crate::witness::{Event, Witness};

const MACHINES: u8 = 3;
/// The majority of the layout servers, and `min-replicas`.
const NEEDED: u32 = 2;

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct HistoryScope {
    /// Layouts of each history.
    pub terms: usize,
    /// Positions of each history.
    pub positions: usize,
    /// A record reaches the units in any order, not down the chain.
    pub parallel: bool,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct HistoryModel {
    scope: HistoryScope,
    guards: Guards,
    witness: Witness,
}

/// The cluster, and the directories of its machines.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Histories {
    /// The layouts that the cluster's clients follow, by term.
    layouts: Vec<Layout>,
    /// The records that those clients may have read, by position.
    log: Vec<Record>,
    directories: [Directory; MACHINES as usize],
    /// The identity under which each machine's unit was last listed.
    listed_as: [usize; MACHINES as usize],
    /// Machines that have restarted since a layout of the cluster listed their unit.
    restarted: Bits,
    copy: Option<(UnitId, Directory)>,
    is_restored: bool,
    /// A machine got a new unit beside one with records.
    has_second_copy: bool,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Layout {
    chain: Bits,
    start: usize,
    has_one_voter: bool,
    /// Stands for all that tells two layouts of one term apart. Rules only compare it.
    is_forked: bool,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Record {
    term: usize,
    /// Stands for the stamp. Rules only compare it.
    is_forked: bool,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct Directory {
    layouts: Vec<Layout>,
    /// The term in which its unit joined the chain.
    identity: usize,
    records: Vec<Record>,
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HistoryAction {
    /// A unit of the cluster's chain stores the next record.
    Write(UnitId),
    /// The directory of a machine is copied.
    Copy(UnitId),
    /// That machine starts from the copy.
    Restore,
    /// It decides a term as the only layout server of its copy.
    DecideAlone,
    /// It takes a record in such a term.
    WriteAlone,
    /// A caretaker makes a term with the machines that answer. The first has three layout servers.
    Change(Bits),
    /// The same by placement, which gives a chain that is too short a new unit.
    Place(Bits),
    /// A caretaker sets a machine of another history aside.
    SetAside(UnitId),
}

impl Explorable for HistoryScope {
    type Model = HistoryModel;

    fn model(self, guards: Guards, witness: Witness) -> HistoryModel {
        HistoryModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for HistoryModel {
    type State = Histories;
    type Action = HistoryAction;

    fn init_states(&self) -> Vec<Histories> {
        let first = Layout {
            chain: Bits::range(0, 1),
            start: 0,
            has_one_voter: true,
            is_forked: false,
        };
        let mut state = Histories::default();
        state.layouts.push(first);
        state.directories[0].layouts.push(first);
        vec![state]
    }

    fn actions(&self, _: &Histories, actions: &mut Vec<HistoryAction>) {
        use HistoryAction::{
            Change, Copy, DecideAlone, Place, Restore, SetAside, Write, WriteAlone,
        };
        let machines = Bits::range(0, MACHINES);
        actions.extend([Restore, DecideAlone, WriteAlone]);
        actions.extend(
            machines
                .iter()
                .flat_map(|it| [Write(it), Copy(it), SetAside(it)]),
        );
        actions.extend(machines.subsets().flat_map(|it| [Change(it), Place(it)]));
    }

    fn next_state(&self, last: &Histories, action: HistoryAction) -> Option<Histories> {
        let mut next = last.clone();
        match action {
            HistoryAction::Write(unit) => self.write(&mut next, unit)?,
            HistoryAction::Copy(machine) => {
                require(!last.is_restored && last.copy.is_none())?;
                next.copy = Some((machine, last.of(machine).clone()));
            }
            HistoryAction::Restore => {
                require(!last.newest().has_one_voter)?;
                let (machine, copy) = next.copy.take()?;
                *next.of_mut(machine) = copy;
                next.restarted = last.restarted.with(machine);
                next.is_restored = true;
            }
            HistoryAction::DecideAlone => {
                let own = next.of_mut(0);
                let newest = *own.layouts.last()?;
                require(
                    last.is_restored
                        && newest.has_one_voter
                        && own.layouts.len() < self.scope.terms,
                )?;
                own.layouts.push(Layout {
                    start: own.records.len(),
                    is_forked: true,
                    ..newest
                });
            }
            HistoryAction::WriteAlone => {
                // Once the cluster has listed the unit, that serves the cluster's term.
                let own = next.of_mut(0);
                require(
                    last.restarted.contains(0)
                        && own.layouts.last()?.is_forked
                        && own.records.len() < self.scope.positions,
                )?;
                own.records.push(Record {
                    term: own.layouts.len() - 1,
                    is_forked: true,
                });
            }
            HistoryAction::Change(answering) => self.change(&mut next, answering)?,
            HistoryAction::Place(answering) => self.place(&mut next, answering)?,
            HistoryAction::SetAside(machine) => {
                require(!last.layouts.starts_with(&last.of(machine).layouts))?;
                self.witness.saw(Event::HistorySetAside);
                *next.of_mut(machine) = Directory {
                    identity: usize::MAX,
                    ..Directory::default()
                };
                next.restarted = last.restarted.with(machine);
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<HistoryModel>> {
        vec![
            Property::always(AGREEMENT, |_, state: &Histories| {
                state
                    .running()
                    .iter()
                    .all(|unit| state.of(unit).records.starts_with(&state.log))
            }),
            Property::always(HELD, |_, state: &Histories| {
                state
                    .newest()
                    .chain
                    .iter()
                    .any(|unit| state.of(unit).records.starts_with(&state.log))
            }),
            Property::always(ONE_HISTORY, |_, state: &Histories| {
                let is_spliced = |it: &Directory| {
                    it.layouts
                        .windows(2)
                        .any(|it| it[0].is_forked && !it[1].is_forked)
                };
                !state.newest().is_forked && !state.directories.iter().any(is_spliced)
            }),
            Property::always(ONE_COPY, |_, state: &Histories| !state.has_second_copy),
        ]
    }
}

impl HistoryModel {
    fn write(&self, state: &mut Histories, unit: UnitId) -> Option<()> {
        let position = state.log.len();
        let chain = state.newest().chain.iter();
        let lacking: Bits = chain
            .filter(|it| state.restarted.contains(*it) || state.of(*it).records.len() <= position)
            .collect();
        require(position < self.scope.positions && lacking.minus(state.restarted).contains(unit))?;
        require(self.scope.parallel || lacking.first() == Some(unit))?;

        let record = Record {
            term: state.layouts.len() - 1,
            is_forked: false,
        };
        state.of_mut(unit).records.push(record);
        state.log.extend((lacking.len() == 1).then_some(record));
        Some(())
    }

    fn change(&self, state: &mut Histories, answering: Bits) -> Option<()> {
        let term = state.layouts.len();
        let ahead = answering
            .iter()
            .find(|it| state.of(*it).layouts.len() > term);
        if let Some(ahead) = ahead
            && !self.guards.hold(Guard::ClientKeepsHistory)
        {
            state.layouts = state.of(ahead).layouts.clone();
            return Some(());
        }

        let accepts = |machine: &UnitId| {
            let own = &state.of(*machine).layouts;
            state.layouts.starts_with(own)
                || own.len() <= term && !self.guards.hold(Guard::LayoutsAreChained)
        };
        let voters: Bits = answering.iter().filter(accepts).collect();
        require(term < self.scope.terms && voters.len() >= NEEDED)?;
        require(
            voters
                .iter()
                .any(|it| state.of(it).layouts == state.layouts),
        )?;

        let chain = self.refill_chain(state, answering)?;
        state.layouts.push(Layout {
            chain,
            start: state.log.len(),
            has_one_voter: false,
            is_forked: false,
        });
        for voter in voters.iter() {
            let own = &mut state.directories[usize::from(voter)].layouts;
            own.extend(&state.layouts[own.len()..]);
        }
        Some(())
    }

    /// Keeps, rewinds or empties the units that answer, and copies what they lack. Returns them.
    fn refill_chain(&self, state: &mut Histories, answering: Bits) -> Option<Bits> {
        let peers = state.running().and(answering);
        let longest = peers.iter().max_by_key(|it| state.of(*it).records.len())?;
        let is_admitted = |unit: &UnitId| {
            !self.guards.hold(Guard::UnitProvesRecords)
                || state.running().contains(*unit)
                || state.proves_records(*unit, longest)
        };
        let chain: Bits = answering.iter().filter(is_admitted).collect();
        require(chain.len() >= NEEDED)?;

        let term = state.layouts.len();
        for unit in chain.iter() {
            let is_known = state.of(unit).identity == state.listed_as[usize::from(unit)];
            if is_known && state.newest().chain.contains(unit) {
                continue;
            }
            let served = state.layouts.iter().rposition(|it| it.chain.contains(unit));
            let kept = served
                .filter(|_| is_known)
                .map_or(0, |last| state.layouts[last + 1].start);
            state.of_mut(unit).records.truncate(kept);
            state.of_mut(unit).identity = term;
            state.listed_as[usize::from(unit)] = term;
        }

        for unit in chain.iter() {
            let records = &state.directories[usize::from(unit)].records;
            state.log.extend(records.iter().skip(state.log.len()));
        }
        for unit in chain.iter() {
            let records = &mut state.directories[usize::from(unit)].records;
            records.extend(&state.log[records.len()..]);
        }
        state.restarted = state.restarted.minus(chain);
        Some(chain)
    }

    fn place(&self, state: &mut Histories, answering: Bits) -> Option<()> {
        let chain = state.newest().chain;
        require(chain.and(answering).len() < NEEDED)?;
        let machine = answering.minus(chain).first()?;

        let has_own_copy = !state.of(machine).records.is_empty();
        require(!has_own_copy || !self.guards.hold(Guard::OwnCopyComesFirst))?;
        state.has_second_copy |= has_own_copy;
        state.of_mut(machine).records.clear();
        self.change(state, answering)
    }
}

impl Histories {
    fn newest(&self) -> Layout {
        self.layouts[self.layouts.len() - 1]
    }

    fn running(&self) -> Bits {
        self.newest().chain.minus(self.restarted)
    }

    fn of(&self, machine: UnitId) -> &Directory {
        &self.directories[usize::from(machine)]
    }

    fn of_mut(&mut self, machine: UnitId) -> &mut Directory {
        &mut self.directories[usize::from(machine)]
    }

    /// HISTORY-2: the last record of `unit` fits its term, and the highest one that it shares with
    /// `peer` below the end of that term is the same.
    fn proves_records(&self, unit: UnitId, peer: UnitId) -> bool {
        let (own, others) = (&self.of(unit).records, &self.of(peer).records);
        let Some(last) = own.last() else {
            return true;
        };

        let end = match (self.layouts.get(last.term), self.layouts.get(last.term + 1)) {
            (Some(then), Some(next)) if own.len() > next.start => {
                (then.chain.contains(unit) && !next.chain.contains(unit)).then_some(next.start)
            }
            (Some(then), _) => (own.len() > then.start).then_some(own.len()),
            (None, _) => self.newest().chain.contains(unit).then_some(own.len()),
        };
        end.is_some_and(|end| {
            own[..end]
                .iter()
                .zip(others)
                .next_back()
                .is_none_or(|(own, other)| own == other)
        })
    }
}

/// Disables a step unless `is_so`.
fn require(is_so: bool) -> Option<()> {
    is_so.then_some(())
}
