//! All that a client remembers for its early appends (PAR-14).

use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use milonga_wire::{Position, Term};

/// Pauses of early appends after a unit did not learn positions. They double until units learn
/// some.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// State that all appends of a client share.
#[derive(Debug, Default)]
pub(crate) struct EarlyAppends(Mutex<EarlyState>);

#[derive(Debug, Default)]
struct EarlyState {
    /// The newest known positions, and their term: later ones are higher.
    issued: Option<(Term, Position)>,
    /// The newest pause, and its duration.
    paused: Option<(Moment, Duration)>,
}

impl EarlyAppends {
    /// Notes issued positions.
    pub(crate) fn note(&self, term: Term, first: Position) {
        let mut state = self.0.lock();
        state.issued = state.issued.max(Some((term, first)));
    }

    /// A position above which all of `term` are issued from now on; `None` during a pause.
    pub(super) fn lower_bound(&self, term: Term, clock: &Clock) -> Option<Position> {
        let state = self.0.lock();
        let (issued_in, above) = state.issued?;
        let is_paused = |(at, pause)| clock.now().since(at) < pause;
        (issued_in == term && !state.paused.is_some_and(is_paused)).then_some(above)
    }

    pub(super) fn resume(&self) {
        self.0.lock().paused = None;
    }

    pub(crate) fn pause(&self, now: Moment) {
        let mut state = self.0.lock();
        let before = state.paused.map_or(Duration::ZERO, |(_, pause)| pause);
        state.paused = Some((now, (before * 2).clamp(PAUSES.0, PAUSES.1)));
    }
}
