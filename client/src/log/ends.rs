//! The ends of the log that this client has seen confirmed.

use std::sync::atomic::{AtomicU64, Ordering};

use milonga_host::sync::Mutex;
use milonga_wire::{ConfirmedEnd, Position, Term};

/// The highest and the newest confirmed end. They differ if a term began below positions that the
/// term before it had issued, but that were never written.
#[derive(Default)]
pub(crate) struct KnownEnds {
    highest: AtomicU64,
    newest: Mutex<Option<ConfirmedEnd>>,
}

impl KnownEnds {
    /// Takes note of `confirmed`. Returns the highest end so far: a session never reports a lower
    /// one (7.4).
    pub(crate) fn record(&self, confirmed: ConfirmedEnd) -> Position {
        let before = Position(self.highest.fetch_max(confirmed.end.0, Ordering::Relaxed));
        let mut newest = self.newest.lock();
        if newest.is_none_or(|known| (known.term, known.end) < (confirmed.term, confirmed.end)) {
            *newest = Some(confirmed);
        }
        before.max(confirmed.end)
    }

    /// The newest confirmed end of `term`, the basis of fills in that term (C5).
    pub(crate) fn confirmed_in(&self, term: Term) -> Option<ConfirmedEnd> {
        self.newest.lock().filter(|known| known.term == term)
    }
}
