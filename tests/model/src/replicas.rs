//! The setting `min-replicas`: the checks of sequencers and writers, and the count of copies.
//!
//! The checks look at layouts only. The count looks at what the units hold (M11).

use crate::entry::{AppendId, Position, Term, Value};
use crate::guard::Guard;
use crate::rules::Rules;
use crate::state::State;
use crate::witness::Event;

impl State {
    /// True if the open chain of `term` is long enough for its sequencer to issue positions.
    pub(super) fn may_issue(&self, rules: &Rules<'_>, term: Term) -> bool {
        self.layout(term).open.chain.len() >= rules.scope.min_replicas
            || !rules.guards.hold(Guard::ShortChainIssuesNothing)
    }

    /// 4.4: true if a client of `view` may acknowledge the record that it found at `position`.
    pub(super) fn may_acknowledge(
        &self,
        rules: &Rules<'_>,
        view: Term,
        position: Position,
    ) -> bool {
        let is_short = |term| self.layout(term).chain(position).len() < rules.scope.min_replicas;
        if is_short(view) {
            rules.witness.saw(Event::FoundOnShortChain);
            return !rules.guards.hold(Guard::ResolvedWaitsForCopies);
        }
        if (0..view).any(is_short) {
            rules.witness.saw(Event::FoundAfterHealing);
        }
        true
    }

    /// Acknowledges a record that was read at `position`. Returns `None` if its writer must wait.
    pub(super) fn acknowledge_found(
        &mut self,
        rules: &Rules<'_>,
        position: Position,
        id: AppendId,
    ) -> Option<()> {
        let view = self.newest().term;
        let is_acknowledged = self.acknowledged[usize::from(id)] == Some(position);
        if !is_acknowledged && !self.may_acknowledge(rules, view, position) {
            return None;
        }
        self.acknowledge_record(rules, view, position, id);
        Some(())
    }

    /// Acknowledges a record, and counts its copies on the units that `view` lists for it.
    pub(super) fn acknowledge_record(
        &mut self,
        rules: &Rules<'_>,
        view: Term,
        position: Position,
        id: AppendId,
    ) {
        let before = self.acknowledged[usize::from(id)].replace(position);
        // M9 covers a single copy, and allows for trims and for disks that lose entries.
        if before == Some(position) || rules.scope.min_replicas == 1 {
            return;
        }
        let held = self
            .layout(view)
            .chain(position)
            .iter()
            .filter_map(|unit| self.unit(unit).cell(position));
        let copies = held
            .filter(|entry| entry.value == Value::Record(id))
            .count();
        self.too_few_copies |= copies < rules.scope.min_replicas as usize;
    }
}
