//! Readers that ask all units, and everything else that clients learn from answers.
//!
//! Reads are no steps. After every step, every reader of every term hears every unit.

use crate::entry::{Bits, Position, Term, UnitId, Value};
use crate::guard::Guard;
use crate::rules::Rules;
use crate::state::State;
use crate::traffic::Traffic;
use crate::unit::Reading;

impl State {
    /// Lets every reader and resolver of every term hear every unit.
    pub(super) fn hear(&mut self, rules: &Rules<'_>) {
        let mut marked = Bits::EMPTY;
        if !rules.guards.hold(Guard::WatermarkOfTerm) {
            let marks = |position| {
                let mut terms = 0..self.layouts.len() as Term;
                terms.any(|term| self.is_marked(rules, term, position))
            };
            marked = (0..rules.scope.positions).filter(|&p| marks(p)).collect();
        }
        for term in 0..self.layouts.len() as Term {
            for position in 0..rules.scope.positions {
                self.hear_chain(rules, term, position);
                if self.is_marked(rules, term, position) {
                    marked = marked.with(position);
                }
                self.read_parallel(rules, term, position, marked.contains(position));
                self.acknowledge_sent(rules, term, position);
            }
        }
    }

    /// Lets readers and resolvers of `term` hear the units of one position.
    pub(super) fn hear_chain(&mut self, rules: &Rules<'_>, term: Term, position: Position) {
        let layout = self.layout(term);
        let mut traffic = self.traffic(term, position);
        let mut diverged = false;
        for unit in layout.chain(position).iter() {
            match self.unit_answer(rules, term, position, unit) {
                Reading::Holds(entry) => {
                    let found = traffic.found.get_or_insert(entry);
                    diverged |= found.value != entry.value;
                    traffic.holders = traffic.holders.with(unit);
                }
                // Below the open segment no writer is left, so nothing needs a fence.
                Reading::Unwritten | Reading::Unknown if position < layout.open.start => {
                    traffic.nothing = traffic.nothing.with(unit);
                }
                Reading::Unwritten | Reading::Unknown | Reading::Trimmed | Reading::Refused => {}
            }
        }
        self.diverged |= diverged;
        self.traffic[usize::from(term)][usize::from(position)] = traffic;
    }

    fn unit_answer(
        &self,
        rules: &Rules<'_>,
        term: Term,
        position: Position,
        unit: UnitId,
    ) -> Reading {
        let Some(member) = self.layout(term).member(unit) else {
            return Reading::Refused;
        };
        self.unit(unit)
            .read(term, member.incarnation, position, rules.guards)
    }

    /// True if a watermark of `term` covers `position`.
    fn is_marked(&self, rules: &Rules<'_>, term: Term, position: Position) -> bool {
        let holders = self.traffic(term, position).holders;
        let tail = self.layout(term).chain(position).last();
        let by_tail = !rules.guards.hold(Guard::WatermarkOverAllUnits);
        self.is_whole(term, position) || by_tail && tail.is_some_and(|tail| holders.contains(tail))
    }

    /// True if readers of `term` have seen the same entry on all units.
    fn is_whole(&self, term: Term, position: Position) -> bool {
        let chain = self.layout(term).chain(position);
        !chain.is_empty() && self.traffic(term, position).holders.covers(chain)
    }

    /// The same, or without `guard` on all units but one.
    fn is_seen(&self, rules: &Rules<'_>, term: Term, position: Position, guard: Guard) -> bool {
        let chain = self.layout(term).chain(position);
        let most = chain.len() > 1 && self.traffic(term, position).holders.len() + 1 >= chain.len();
        self.is_whole(term, position) || most && !rules.guards.hold(guard)
    }

    /// PAR-8, PAR-9: reads what all units hold, and below a watermark what any of them holds.
    fn read_parallel(&mut self, rules: &Rules<'_>, term: Term, position: Position, marked: bool) {
        let found = self.traffic(term, position).found;
        let enough = self.is_seen(rules, term, position, Guard::ReadWaitsForLast);
        if let Some(entry) = found.filter(|_| enough) {
            self.returned(position, entry);
        }
        if marked {
            for unit in self.layout(term).chain(position).iter() {
                if let Reading::Holds(entry) = self.unit_answer(rules, term, position, unit) {
                    self.returned(position, entry);
                }
            }
        }
    }

    /// PAR-1: the writer may hear at any time from now on that all units have its record.
    fn acknowledge_sent(&mut self, rules: &Rules<'_>, term: Term, position: Position) {
        let Traffic { sent, found, .. } = self.traffic(term, position);
        let enough = self.is_seen(rules, term, position, Guard::AcknowledgedByAll);
        let sent = sent.filter(|_| enough && sent == found);
        if let Some(Value::Record(id)) = sent.map(|entry| entry.value) {
            self.acknowledge_record(rules, term, position, id);
        }
    }

    /// The answer to a reader that asks all units.
    pub(super) fn chain_answer(
        &self,
        rules: &Rules<'_>,
        term: Term,
        position: Position,
    ) -> Reading {
        let found = self.traffic(term, position).found;
        if let Some(entry) = found.filter(|_| self.is_whole(term, position)) {
            return Reading::Holds(entry);
        }
        let chain = self.layout(term).chain(position);
        let answers = || {
            chain
                .iter()
                .map(|unit| self.unit_answer(rules, term, position, unit))
        };
        [Reading::Trimmed, Reading::Unwritten, Reading::Unknown]
            .into_iter()
            .find(|&reading| answers().any(|answer| answer == reading))
            .unwrap_or(Reading::Refused)
    }
}
