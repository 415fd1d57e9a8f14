//! Waits for the term that another client makes (6.5).
//!
//! The layout servers tell of it, and all waits of a client share one request to each. So the many
//! operations that wait during an outage cause no load.

use std::time::Duration;

use milonga_wire::Term;

use crate::control::timings::TIMINGS;
use crate::log::Log;

/// Pauses for `time`, or until a term after `term` is known.
pub(crate) async fn await_newer(log: &Log, term: Term, time: Duration) {
    let (clock, layouts) = (&log.host().clock, &log.shared.layouts);
    let until = clock.now().plus(time);
    while clock.now() < until && !log.is_newer_than(term) {
        watch_for_newer(log, term);
        let left = until.since(clock.now()).min(TIMINGS.term);
        let _ = clock.within(left, layouts.await_later(term)).await;
    }
}

/// Has this client learn of a term after `term`, if one comes soon.
pub(crate) fn watch_for_newer(log: &Log, term: Term) {
    if log.is_newer_than(term) || !log.shared.supervision.begin_watch(term) {
        return;
    }

    log.background(|log| async move {
        let (clock, layouts) = (&log.host().clock, &log.shared.layouts);
        let asked = async {
            let told = Box::pin(layouts.ask_for_later(term));
            if clock.within(TIMINGS.turn, told).await.is_ok() {
                // All of them have failed, or refuse to wait.
                clock.sleep(TIMINGS.term).await;
            }
            // The next read of an operation reports an error that lasts.
            let _ = layouts.refresh().await;
        };
        tokio::select! {
            biased;
            () = layouts.await_later(term) => {}
            () = asked => {}
        }
        log.shared.supervision.end_watch(term);
    });
}
