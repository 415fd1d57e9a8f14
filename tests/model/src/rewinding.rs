//! Steps of a client that takes a removed unit back with the entries that it can prove.
//!
//! ```text
//! seal the removed unit ─▶ compare it with the log ─▶ rewind it ─▶ a term lists it, like a spare
//! ```
//! The new identity of the unit is a spare of the scope, which gets the kept entries. The old one
//! stays as it was: that covers a copy of its directory, and requests that are still on their way.

use crate::entry::{Entry, POSITIONS_MAX, Position, UnitId, Value};
use crate::guard::Guard;
use crate::rules::Rules;
use crate::state::{Proof, State};
use crate::unit::{Reading, Unit};
use crate::witness::Event;

impl State {
    /// Finds the position below which the entries of the removed `unit` are those of the log.
    pub(super) fn prove(&mut self, rules: &Rules<'_>, unit: UnitId) -> Option<()> {
        let left = self
            .layouts
            .iter()
            .rposition(|layout| layout.open.chain.contains(unit))?;
        let left_at = if rules.guards.hold(Guard::RewindDropsLaterTerms) {
            self.layouts[left + 1].open.start
        } else {
            POSITIONS_MAX as Position
        };
        if rules.guards.hold(Guard::ProofFollowsSeal) {
            let term = self.newest().term;
            self.units[usize::from(unit)].seal(term)?;
        }
        let differs = |&position: &Position| {
            let own = self.unit(unit).cell(position);
            own.is_some_and(|own| !self.log_agrees(rules, position, own))
        };
        let to = (0..left_at).find(differs).unwrap_or(left_at);
        self.proof = Some(Proof { unit, to });
        self.budget.rewinds -= 1;
        Some(())
    }

    /// True if the log has an entry of the same kind. No stamps are compared, since those are not
    /// in a unit's memory.
    fn log_agrees(&self, rules: &Rules<'_>, position: Position, own: Entry) -> bool {
        let answer = self.answer(rules, self.newest().term, position);
        match (answer, own.value) {
            _ if !rules.guards.hold(Guard::ProofComparesKinds) => true,
            (Reading::Holds(entry), Value::Record(_)) => entry.value != Value::Junk,
            (Reading::Holds(entry), Value::Junk) => entry == own,
            (Reading::Trimmed, _) => true,
            (Reading::Unwritten | Reading::Unknown | Reading::Refused, _) => false,
        }
    }

    /// The proved unit continues as `spare`, without its entries from the proved position on.
    pub(super) fn rewind(&mut self, rules: &Rules<'_>, spare: UnitId) -> Option<()> {
        let Proof { unit, to } = self.proof.take()?;
        let before = self.unit(unit);
        let mut after = Unit {
            term: before.term,
            trim: before.trim,
            trimmed_stream: before.trimmed_stream,
            ..Unit::blank()
        };
        let kept = usize::from(to);
        after.cells[..kept].copy_from_slice(&before.cells[..kept]);
        if !after.held().is_empty() {
            rules.witness.saw(Event::RewindKept);
        }
        if after.held() != before.held() {
            rules.witness.saw(Event::RewindDropped);
        }
        self.units[usize::from(spare)] = after;
        self.rewound = self.rewound.with(spare);
        Some(())
    }

    /// Copies an entry of `source` to the rewound unit, unless that is sealed for a later term.
    pub(super) fn learn(
        &mut self,
        rules: &Rules<'_>,
        position: Position,
        source: UnitId,
    ) -> Option<()> {
        let layout = self.newest();
        let learner = self.rewound.minus(layout.known).first()?;
        let entry = self.unit(source).cell(position)?;
        let is_decided = self.answer(rules, layout.term, position) == Reading::Holds(entry);
        if !is_decided && rules.guards.hold(Guard::LearnerGetsDecided)
            || self.unit(learner).term > layout.term
            || self.unit(learner).cell(position).is_some()
        {
            return None;
        }

        if position >= layout.open.start {
            rules.witness.saw(Event::LearntOpen);
        }
        self.units[usize::from(learner)].cells[usize::from(position)] = Some(entry);
        Some(())
    }
}
