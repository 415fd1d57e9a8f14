//! Steps of a client that resolves a position: a reader, a control client, or a writer with a stale
//! token.

use crate::action::Party;
use crate::append::append_of;
use crate::client::{Progress, Resolution, Step, Surroundings};
use crate::entry::{Position, Value};
use crate::rules::Rules;
use crate::state::State;
use crate::witness::Event;

impl State {
    pub(super) fn begin_resolve(&mut self, rules: &Rules<'_>, position: Position) -> Option<()> {
        let view = self.newest().term;
        let parallel = rules.scope.writes.are_parallel(view);
        // A client that can read the layout asks all units where writes were parallel. In a term
        // of parallel writes, this client is one that knows nothing of them.
        if !parallel && self.is_parallel(rules, view, position) {
            return None;
        }
        self.resolver = Some(Resolution::new(view, position));
        self.budget.resolves -= 1;
        Some(())
    }

    pub(super) fn give_up(&mut self) -> Option<()> {
        self.resolver.take().map(|_| ())
    }

    pub(super) fn resolve(
        &mut self,
        rules: &Rules<'_>,
        party: Party,
        step: impl Fn(&mut Resolution, &mut Surroundings<'_>) -> Progress,
    ) -> Option<()> {
        let mut resolution = match party {
            Party::Resolver => self.resolver?,
            Party::Writer(index) => match self.writers[index].step {
                Step::Resolve { resolution, .. } => resolution,
                Step::Token
                | Step::Write { .. }
                | Step::Sent { .. }
                | Step::Again { .. }
                | Step::Stopped => return None,
            },
        };
        let mut world = self.world(rules, resolution.view);
        let progress = step(&mut resolution, &mut world);
        self.diverged |= progress == Progress::Diverged;
        match (party, progress) {
            (_, Progress::Blocked) => return None,
            (Party::Resolver, Progress::Going) => self.resolver = Some(resolution),
            (Party::Resolver, Progress::Resolved(_) | Progress::Trimmed | Progress::Diverged) => {
                self.resolver = None;
            }
            (Party::Writer(index), progress) => self.resolved(rules, index, resolution, progress),
        }
        Some(())
    }

    fn resolved(&mut self, rules: &Rules<'_>, index: usize, now: Resolution, progress: Progress) {
        let own = append_of(rules.scope, index, &self.writers[index]).map(|(id, _)| id);
        let step = &mut self.writers[index].step;
        match progress {
            Progress::Blocked => {}
            Progress::Going => {
                if let Step::Resolve { resolution, .. } = step {
                    *resolution = now;
                }
            }
            Progress::Resolved(entry) if own.map(Value::Record) == Some(entry.value) => {
                rules.witness.saw(Event::StaleTokenAppended);
                // On a short chain the writer waits, and resolves again in a later term.
                if self.may_acknowledge(rules, now.view, now.position) {
                    self.acknowledge(rules, index, now.position);
                }
            }
            Progress::Resolved(_) => {
                rules.witness.saw(Event::StaleTokenLost);
                *step = Step::Token;
            }
            Progress::Trimmed | Progress::Diverged => *step = Step::Stopped,
        }
    }
}
