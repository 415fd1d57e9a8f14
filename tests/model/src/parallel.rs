//! Steps of writers that write to all units of a chain at once.
//! `docs/design/protocol.md` has their rules, PAR-1 to PAR-13.
//!
//! ```text
//! writer          unit A          unit B          resolver
//!    |    record    |               |                |
//!    |------------->| stored        |     fence      |
//!    |              |               |<---------------| B holds nothing
//!    |    record    |               |                |
//!    |------------------------------>  refused       |
//!    |              |     fence     |                |
//!    |              |<-------------------------------| A holds the record
//!    |              |               |  same record   |
//!    |              |        stored |<---------------| appended
//! ```
//!
//! - An append is acknowledged once all units hold it.
//! - No unit has a role of its own: there is neither a head nor an order.
//!
//! `fencing.rs` has the resolvers, `reading.rs` the readers.
//!
//! Source: Howard and others, *Flexible Paxos* (OPODIS '16). Writes that need all units leave
//! resolvers nothing to vote on.

use crate::action::Action;
use crate::append::append_of;
use crate::client::{Step, Token};
use crate::entry::{Bits, Entry, Position, Term, UnitId, Value};
use crate::guard::Guard;
use crate::rules::Rules;
use crate::scope::Append;
use crate::sequencer::Phase;
use crate::state::State;
use crate::traffic::Traffic;
use crate::unit::{Kind, Put, Putting};
use crate::witness::Event;

/// The fate of one record at the position of its token.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fate {
    Appended,
    Absent,
    Open,
}

impl State {
    /// Lists steps of parallel writers and of resolvers that may be possible here.
    pub(super) fn parallel_actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        let strict = rules.guards.hold(Guard::WriteNeedsTerm)
            && rules.guards.hold(Guard::UnknownWaitsForLaterTerm);
        for (term, traffic) in (0..).zip(&self.traffic) {
            for (position, traffic) in (0..rules.scope.positions).zip(traffic) {
                let in_term = |&unit: &UnitId| {
                    let unit = self.unit(unit);
                    !strict || unit.term == term && unit.listing.is_some()
                };
                let chain = self.layout(term).chain(position).iter();
                let hole = self.is_hole(rules, term, position);
                for unit in chain.filter(in_term) {
                    if traffic.slice.first() == Some(position) {
                        actions.push(Action::Store(term, position, unit));
                        if self.budget.full > 0 {
                            actions.push(Action::RefuseFull(term, position, unit));
                        }
                    }
                    if !traffic.nothing.contains(unit) {
                        actions.push(Action::Fence(term, position, unit));
                    }
                    if traffic.found.is_some() && !traffic.holders.contains(unit) {
                        actions.push(Action::Complete(term, position, unit));
                    }
                    if hole {
                        actions.push(Action::Fill(term, position, unit));
                    }
                }
            }
        }
    }

    /// Takes a token for the missing records of an append, and sends them to all units at once.
    pub(super) fn send(&mut self, rules: &Rules<'_>, index: usize) -> Option<()> {
        let writer = &mut self.writers[index];
        let (append, kind) = append_of(rules.scope, index, writer)?;
        let records = match writer.step {
            Step::Again { records } => records,
            _ => Bits::range(0, rules.scope.slice),
        };
        let term = writer.view;
        let sequencer = &mut self.sequencers[usize::from(term)];
        let first = sequencer.counter;
        let end = first + records.len() as Position;
        if sequencer.phase != Phase::Serving || end > rules.scope.positions {
            return None;
        }
        for (position, record) in (first..).zip(records.iter()) {
            let (_, expect) = sequencer.issue(kind == Append::InStream);
            let traffic = &mut self.traffic[usize::from(term)][usize::from(position)];
            traffic.slice = Bits::range(first, end);
            traffic.sent = Some(Entry {
                value: Value::Record(append * rules.scope.slice + record),
                term,
                expect,
            });
        }
        let token = Token {
            term,
            position: first,
            expect: None,
        };
        writer.step = Step::Sent { token, records };
        Some(())
    }

    /// PAR-1, PAR-2: a unit stores all of a slice, or nothing.
    pub(super) fn store(
        &mut self,
        rules: &Rules<'_>,
        term: Term,
        first: Position,
        unit: UnitId,
    ) -> Option<()> {
        let traffic = self.traffic(term, first);
        let final_refusal = rules.guards.hold(Guard::RefusalIsFinal);
        if traffic.refused.contains(unit) && final_refusal {
            return None;
        }
        let incarnation = self.layout(term).member(unit)?.incarnation;
        let mut next = self.unit(unit).clone();
        let mut stored = false;
        for position in traffic.slice.iter() {
            let put = Put {
                term,
                incarnation,
                position,
                entry: self.traffic(term, position).sent?,
                kind: Kind::Decide,
            };
            let putting = next.put(&put, rules.guards);
            stored |= putting == Putting::Stored;
            if putting == Putting::Fenced {
                rules.witness.saw(Event::WriterFenced);
            }
            let accepted = matches!(putting, Putting::Stored | Putting::Same);
            if !accepted && rules.guards.hold(Guard::SliceIsWhole) {
                return None;
            }
        }
        self.units[usize::from(unit)] = next;
        stored.then_some(())
    }

    /// PAR-11: the unit has no room for the slice, and nothing of it.
    pub(super) fn refuse_full(&mut self, term: Term, first: Position, unit: UnitId) -> Option<()> {
        let mut slice = self.traffic(term, first).slice.iter();
        let refused = &mut self.traffic[usize::from(term)][usize::from(first)].refused;
        let unit_has = |position| self.units[usize::from(unit)].cell(position).is_some();
        if refused.contains(unit) || slice.any(unit_has) {
            return None;
        }
        *refused = refused.with(unit);
        self.budget.full -= 1;
        Some(())
    }

    /// PAR-7: a writer learns which of its records are in the log, and retries the others.
    pub(super) fn conclude(&mut self, rules: &Rules<'_>, index: usize) -> Option<()> {
        let Step::Sent { token, records } = self.writers[index].step else {
            return None;
        };
        let (append, _) = append_of(rules.scope, index, &self.writers[index])?;
        let refused = self.is_slice_refused(rules, token);
        let mut missing = Bits::EMPTY;
        for (position, record) in (token.position..).zip(records.iter()) {
            let id = append * rules.scope.slice + record;
            match self.fate(rules, token.term, position, Value::Record(id)) {
                Fate::Appended => self.acknowledge_found(rules, position, id)?,
                Fate::Absent => missing = missing.with(record),
                Fate::Open if refused => missing = missing.with(record),
                Fate::Open => return None,
            }
        }
        let alone = rules.guards.hold(Guard::RecordsJudgedAlone);
        if !missing.is_empty() && missing != records {
            rules.witness.saw(Event::SlicePartlyAppended);
            missing = if alone { missing } else { records };
        }
        let newest = self.newest().term;
        let writer = &mut self.writers[index];
        if missing.is_empty() {
            writer.done += 1;
            writer.step = Step::Token;
        } else {
            writer.step = Step::Again { records: missing };
            if !refused {
                writer.view = newest;
            }
        }
        Some(())
    }

    /// True if no unit ever stored any of the slice: one of its positions holds junk in the token's
    /// own term, or all units refused it.
    fn is_slice_refused(&self, rules: &Rules<'_>, token: Token) -> bool {
        let first = self.traffic(token.term, token.position);
        let is_junk = |position| {
            let found = self.traffic(token.term, position).found;
            found.is_some_and(|entry| entry.value == Value::Junk)
        };
        let no_room = first.refused == self.layout(token.term).chain(token.position);
        if no_room {
            rules.witness.saw(Event::NoRoomAnywhere);
        }
        no_room || first.slice.iter().any(is_junk)
    }

    /// The fate of `record`, as far as its writer can know it.
    pub(super) fn fate(
        &self,
        rules: &Rules<'_>,
        term: Term,
        position: Position,
        record: Value,
    ) -> Fate {
        match self.read[usize::from(position)] {
            Some(entry) if entry.value == record => return Fate::Appended,
            Some(_) => return Fate::Absent,
            None => {}
        }
        let next = self.layouts.get(usize::from(term) + 1);
        let compares = rules.guards.hold(Guard::StartOfNextTerm);
        if next.is_some_and(|next| position >= next.open.start || !compares) {
            rules.witness.saw(Event::StaleTokenNotAppended);
            return Fate::Absent;
        }
        Fate::Open
    }

    /// The messages of `term` at `position`.
    pub(super) fn traffic(&self, term: Term, position: Position) -> Traffic {
        self.traffic[usize::from(term)][usize::from(position)]
    }
}
