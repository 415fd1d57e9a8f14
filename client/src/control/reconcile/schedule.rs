//! The times at which wanted steps are due. Pure.
//!
//! - SCHEDULE-1 Each task has one job at a time.
//! - SCHEDULE-2 A step that is wanted again waits twice as long as the last time, unless the
//!   cluster has changed meanwhile.
//! - SCHEDULE-3 A caretaker leaves a step to those with earlier turns, again in each term.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;

use crate::control::reconcile::steps::{Step, Task};
use crate::control::timings::retry_pause;

/// The attempts at each task.
#[derive(Default)]
pub(super) struct Schedule(BTreeMap<Task, Attempts>);

#[derive(Default)]
struct Attempts {
    /// The step that is wanted, and the time since which one has been in this term.
    wanted: Option<Step>,
    wanted_since: Option<Moment>,
    /// The time at which that step is due, as last decided.
    due: Option<Moment>,
    /// The start of the job that runs.
    began: Option<Moment>,
    /// The end of the last job.
    ended: Option<Moment>,
    /// The jobs for that step since the cluster last changed, and the least pause after them.
    count: u32,
    least_pause: Duration,
}

impl Attempts {
    fn forget(&mut self) {
        (self.count, self.least_pause) = (0, Duration::ZERO);
    }

    fn pause_end(&self, task: Task) -> Option<Moment> {
        let pause = retry_pause(self.count, task.longest_pause());
        Some(self.ended?.plus(pause.max(self.least_pause)))
    }
}

impl Schedule {
    /// Notes the step that `task` now needs, if any. Returns it once it is due: `turn` after it was
    /// first wanted. Its job then counts as running.
    pub(super) fn admit(
        &mut self,
        task: Task,
        step: Option<Step>,
        turn: Duration,
        now: Moment,
    ) -> Option<Step> {
        let attempts = self.0.entry(task).or_default();
        attempts.due = None;
        if attempts.began.is_some() {
            return None;
        }
        if attempts.wanted != step {
            attempts.forget();
            attempts.wanted.clone_from(&step);
        }
        if step.is_none() {
            attempts.wanted_since = None;
            return None;
        }

        let own_turn = attempts.wanted_since.get_or_insert(now).plus(turn);
        let due = own_turn.max(attempts.pause_end(task).unwrap_or(now));
        if due > now {
            attempts.due = Some(due);
            return None;
        }
        attempts.began = Some(now);
        step
    }

    /// Notes the end of the job of `task`.
    pub(super) fn note_end(&mut self, task: Task, now: Moment) {
        let attempts = self.0.entry(task).or_default();
        // A comparison with the log may have been long.
        if let (Some(began), Task::Return) = (attempts.began.take(), task) {
            attempts.least_pause = now.since(began);
        }
        (attempts.ended, attempts.count) = (Some(now), attempts.count + 1);
        attempts.due = attempts.pause_end(task);
    }

    /// Notes that the servers answer differently, so that any step may succeed now. A placement
    /// that is wanted again after its own term has had no effect, and goes on waiting.
    pub(super) fn note_change(&mut self, is_new_term: bool) {
        for (task, attempts) in &mut self.0 {
            attempts.wanted_since.take_if(|_| is_new_term);
            if *task != Task::Place {
                attempts.forget();
            }
        }
    }

    pub(super) fn is_running(&self, task: Task) -> bool {
        (self.0.get(&task)).is_some_and(|attempts| attempts.began.is_some())
    }

    /// The next time at which a round may find a step due. Those of the placement wait for a survey
    /// of the machines.
    pub(super) fn next_due(&self) -> Option<Moment> {
        let of_rounds = self.0.range(..Task::SurveyMachines);
        of_rounds.filter_map(|(_, attempts)| attempts.due).min()
    }
}
