//! One state of the world, and what readers see in it.
//!
//! Reads are no steps, since they change nothing: after every step, every reader of every term has
//! read every position. See `State::observe`.

use std::sync::Arc;

use crate::client::{Resolution, Step, Surroundings, Writer};
use crate::entry::{Bits, Entry, POSITIONS_MAX, Position, Term, UnitId, Value};
use crate::guard::{Guard, Guards};
use crate::layout::{Layout, Seals};
use crate::rules::Rules;
use crate::scope::{Append, Scope, Writes};
use crate::sequencer::Sequencer;
use crate::traffic::TermTraffic;
use crate::unit::{Listing, Put, Reading, Unit};

/// A control client that proposes a new term.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Proposer {
    /// The newest layout when it began.
    pub base: Term,
    /// The answers to its seals.
    pub seals: Seals,
    /// The counter of the sequencer of `base`, if it was sealed.
    pub counter: Option<Position>,
}

/// A write whose sender does not wait for it.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct InFlight {
    /// The destination.
    pub unit: UnitId,
    /// The write.
    pub put: Put,
}

/// The records of the input that one process sent.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct InputSlice {
    /// The term of its token.
    pub term: Term,
    /// The first position of its token.
    pub first: Position,
    /// The numbers of its records in the input.
    pub records: Bits,
    /// The unit that a write down the chain reaches next.
    pub next_unit: Option<UnitId>,
}

/// Remaining faults and steps.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Budget {
    /// Restarts of units.
    pub restarts: u8,
    /// Restarts that lose entries.
    pub losses: u8,
    /// Restarts of sequencers.
    pub sequencer_restarts: u8,
    /// Duplicates.
    pub duplicates: u8,
    /// Positions resolved by other clients than their writer.
    pub resolves: u8,
    /// Trims.
    pub trims: u8,
    /// Copies.
    pub copies: u8,
    /// Writes refused for want of room.
    pub full: u8,
    /// Rewinds of removed units.
    pub rewinds: u8,
}

/// The result of comparing a removed unit with the log.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Proof {
    /// The removed unit.
    pub unit: UnitId,
    /// It may keep the entries below this position.
    pub to: Position,
}

/// A closed position on its way to a unit that joined later.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Copy {
    /// The term in which the client acts.
    pub view: Term,
    /// The position.
    pub position: Position,
    /// The entry read there.
    pub entry: Entry,
    /// The destination.
    pub to: UnitId,
}

/// The state of the world.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct State {
    /// Every unit.
    pub units: Vec<Unit>,
    /// The decided layouts, by term. Shared, since most steps keep them.
    pub layouts: Arc<Vec<Layout>>,
    /// The sequencers, by term.
    pub sequencers: Vec<Sequencer>,
    /// Every proposer; `None` if idle.
    pub proposers: Vec<Option<Proposer>>,
    /// Every writer.
    pub writers: Vec<Writer>,
    /// The first slice of the input, and then that of each resume.
    pub input: Vec<InputSlice>,
    /// A client that resolves positions of others, as a reader or with the control role.
    pub resolver: Option<Resolution>,
    /// The current copy.
    pub copy: Option<Copy>,
    /// A comparison whose rewind has not happened yet.
    pub proof: Option<Proof>,
    /// The spares that stand for rewound units.
    pub rewound: Bits,
    /// A write whose sender does not wait for it.
    pub in_flight: Option<InFlight>,
    /// Messages sent and answered in each term, if clients resolve and read by the rules of
    /// parallel writes.
    pub traffic: Vec<TermTraffic>,
    /// Remaining faults and steps.
    pub budget: Budget,
    /// The first entry that any reader got at each position.
    pub read: [Option<Entry>; POSITIONS_MAX],
    /// The position of each acknowledged record.
    pub acknowledged: Vec<Option<Position>>,
    /// Two readers got two values at one position.
    pub two_values: bool,
    /// A client found a unit below the head with another entry than the head.
    pub diverged: bool,
    /// A record was acknowledged with fewer copies than `min-replicas`.
    pub too_few_copies: bool,
}

impl State {
    /// Term 0: the chain is announced, the sequencer serves, the log is empty.
    pub fn first(scope: &Scope) -> State {
        let chain = Bits::range(0, scope.chain);
        let mut units = vec![Unit::blank(); usize::from(scope.chain + scope.spares)];
        for unit in chain.iter() {
            units[usize::from(unit)].listing = Some(Listing {
                start: 0,
                since: 0,
                parallel: scope.writes.are_parallel(0),
            });
        }
        let mut sequencer = Sequencer::BLANK;
        sequencer.bootstrap(0, Some(Bits::EMPTY));
        let writer = Writer {
            view: 0,
            done: 0,
            step: Step::Token,
        };
        State {
            units,
            layouts: Arc::new(vec![Layout::genesis(chain)]),
            sequencers: vec![sequencer],
            proposers: vec![None; usize::from(scope.proposers)],
            writers: vec![writer; scope.writers.len()],
            input: Vec::new(),
            resolver: None,
            copy: None,
            proof: None,
            rewound: Bits::EMPTY,
            in_flight: None,
            traffic: match scope.writes {
                Writes::Serial => Vec::new(),
                Writes::Parallel { .. } => vec![TermTraffic::default()],
            },
            budget: Budget {
                restarts: scope.restarts,
                losses: scope.losses,
                sequencer_restarts: scope.sequencer_restarts,
                duplicates: scope.duplicates,
                resolves: scope.resolves,
                trims: scope.trims,
                copies: scope.copies,
                full: scope.full,
                rewinds: scope.rewinds,
            },
            read: [None; POSITIONS_MAX],
            acknowledged: vec![None; scope.records()],
            two_values: false,
            diverged: false,
            too_few_copies: false,
        }
    }

    /// The newest decided layout.
    pub fn newest(&self) -> &Layout {
        &self.layouts[self.layouts.len() - 1]
    }

    /// The layout of `term`.
    pub fn layout(&self, term: Term) -> &Layout {
        &self.layouts[usize::from(term)]
    }

    /// The answer of the tail to a reader of `term`.
    pub fn tail_answer(&self, term: Term, position: Position, guards: Guards) -> Reading {
        let layout = self.layout(term);
        let Some(tail) = layout.chain(position).last() else {
            return Reading::Refused;
        };
        let Some(member) = layout.member(tail) else {
            return Reading::Refused;
        };
        self.unit(tail)
            .read(term, member.incarnation, position, guards)
    }

    /// Lets every reader of every term read every position.
    pub(crate) fn observe(&mut self, rules: &Rules<'_>) {
        for term in 0..self.layouts.len() as Term {
            for position in 0..POSITIONS_MAX as Position {
                if !self.believes_tail(rules, term, position) {
                    continue;
                }
                if let Reading::Holds(entry) = self.tail_answer(term, position, rules.guards) {
                    self.returned(position, entry);
                }
            }
        }
        if !self.traffic.is_empty() {
            self.hear(rules);
        }
    }

    /// Records that a reader got `entry`.
    pub(super) fn returned(&mut self, position: Position, entry: Entry) {
        let first = self.read[usize::from(position)].get_or_insert(entry);
        self.two_values |= first.value != entry.value;
    }

    /// True if some readers of `term` believe the tail for `position`.
    pub(crate) fn believes_tail(&self, rules: &Rules<'_>, term: Term, position: Position) -> bool {
        let all = rules.scope.writes.are_parallel(term) || self.is_parallel(rules, term, position);
        !all || !rules.guards.hold(Guard::ReadAsksEveryUnit)
    }

    /// True if the segment that `term` has for `position` was opened for parallel writes.
    pub(super) fn is_parallel(&self, rules: &Rules<'_>, term: Term, position: Position) -> bool {
        let opened = (0..=term)
            .rfind(|&opened| self.layout(opened).open.start <= position)
            .filter(|_| rules.guards.hold(Guard::SegmentKeepsMode));
        rules.scope.writes.are_parallel(opened.unwrap_or(term))
    }

    /// The answer to a reader of `term` that follows the newest rules.
    pub(crate) fn answer(&self, rules: &Rules<'_>, term: Term, position: Position) -> Reading {
        if self.traffic.is_empty() {
            self.tail_answer(term, position, rules.guards)
        } else {
            self.chain_answer(rules, term, position)
        }
    }

    /// One unit.
    pub fn unit(&self, unit: UnitId) -> &Unit {
        &self.units[usize::from(unit)]
    }

    pub(super) fn world<'a>(&'a mut self, rules: &Rules<'a>, view: Term) -> Surroundings<'a> {
        Surroundings {
            units: &mut self.units,
            layout: &self.layouts[usize::from(view)],
            guards: rules.guards,
            witness: rules.witness,
        }
    }
}

/// True if `entry` is a record of the stream.
pub fn in_stream(scope: &Scope, entry: Entry) -> bool {
    match entry.value {
        Value::Junk => false,
        Value::Record(id) => scope
            .appends()
            .nth(usize::from(id / scope.slice))
            .is_some_and(|(_, append)| append == Append::InStream),
    }
}
