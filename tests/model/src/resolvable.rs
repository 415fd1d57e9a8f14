//! The end of a resolution: in the newest term, a resolver that reaches all units of a position can
//! leave the same entry on each of them, whatever happened before.

use crate::entry::{Position, UnitId};
use crate::rules::Rules;
use crate::state::State;
use crate::witness::Witness;

impl State {
    /// Resolves on a copy of this state all issued positions whose units answer. Returns false if
    /// that is impossible or contradicts what was read.
    pub(crate) fn can_resolve_all(&self, rules: &Rules<'_>) -> bool {
        let layout = self.newest();
        let answers = |unit: UnitId| {
            let unit = self.unit(unit);
            unit.term == layout.term && unit.listing.is_some()
        };
        let end = self.sequencers[usize::from(layout.term)]
            .counter
            .max(layout.open.start);
        let answer = |at: &Position| layout.chain(*at).iter().all(answers);
        let mut open = (0..end).filter(|&at| !self.is_resolved(at)).filter(answer);
        let Some(first) = open.next() else {
            return true;
        };
        let rules = &Rules {
            witness: &Witness::default(),
            ..*rules
        };
        let mut copy = self.clone();
        for position in [first].into_iter().chain(open) {
            copy.resolve_fully(rules, position);
            if !copy.is_resolved(position) {
                return false;
            }
        }
        copy.observe(rules);
        !copy.two_values && !copy.diverged
    }

    /// Fences `position`, then writes to each unit what it lacks.
    fn resolve_fully(&mut self, rules: &Rules<'_>, position: Position) {
        let term = self.newest().term;
        let chain = self.newest().chain(position);
        for unit in chain.iter() {
            self.fence(rules, term, position, unit);
        }
        for unit in chain.iter() {
            if self.complete(rules, term, position, unit).is_none() {
                self.fill(rules, term, position, unit);
            }
            self.hear_chain(rules, term, position);
        }
    }

    /// True if all units hold the same at `position`, or some have trimmed it.
    fn is_resolved(&self, position: Position) -> bool {
        let units = || {
            self.newest()
                .chain(position)
                .iter()
                .map(|unit| self.unit(unit))
        };
        let first = units().next().and_then(|unit| unit.cell(position));
        units().any(|unit| position < unit.trim)
            || first.is_some() && units().all(|unit| unit.cell(position) == first)
    }
}
