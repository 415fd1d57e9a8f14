//! Appends from far away: the records travel while their positions are issued (PAR-14).
//!
//! ```text
//! client ── post: records ───────────────────────────────▶ units ──▶ client: stored
//!        ── positions? ──▶ sequencer ── place: positions ──▶
//!                                    ── positions ──▶ client
//! ```
//! If a unit does not learn the positions in time, the client writes to all units as usual.

use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{
    Payload, Position, ServerEntry, ServerKind, SpaceClass, Stamp, Term, UnitReply, UnitRequest,
    WriteOutcome,
};
use tokio::sync::oneshot;

use crate::cluster::calls::FAR;
use crate::log::Log;

/// A batch on its way to the units.
pub(crate) struct PostedBatch {
    /// Its term.
    pub(crate) term: Term,
    /// Its positions are not below this one.
    pub(crate) above: Position,
    /// True once all units have stored it.
    stored: oneshot::Receiver<bool>,
    /// Timeout for the units' answers, once the client knows the positions.
    timeout: Duration,
}

/// Sends a batch to all units if the sequencer is far away. `None` if the client should write
/// it once it has positions.
pub(crate) fn post(
    log: &Log,
    stamp: Stamp,
    payload: impl FnOnce() -> Payload,
) -> Option<PostedBatch> {
    let calls = &log.calls;
    let host = &log.shared.host;
    // Records that are appended again under a given stamp are never posted: a late request for
    // their positions could store them after the next attempt has looked for them.
    let is_new = stamp.session == log.session() && stamp.record == 0;
    let decided = log.shared.layouts.known().filter(|_| is_new)?;
    let layout = &decided.layout;
    let [chain] = &layout.open_segment().chains[..] else {
        return None;
    };

    let above = log.shared.early.lower_bound(layout.term, &host.clock)?;

    let is_far = calls.is_far(&layout.sequencer);
    // Units take posted records as bulk. The ordinary write after a refusal has the right class.
    let is_special = log.shared.full.any(SpaceClass::Bulk) || calls.trace.is_some();
    if !is_far || !chain.is_parallel() || is_special {
        return None;
    }

    let units: Vec<ServerEntry> = layout.units_of(chain).cloned().collect();
    let round_trip = |unit| calls.round_trip(unit, ServerKind::LogUnit);
    let farthest = units.iter().filter_map(round_trip).max();
    let payload = payload();
    if payload.is_empty() {
        return None;
    }

    let (done, stored) = oneshot::channel();
    let calls = log.calls.clone();
    let term = layout.term;
    host.tasks.spawn(async move {
        let posts = units.iter().map(|unit| {
            let post = UnitRequest::Post { stamp };
            calls.unit_with_payload(unit, term, post, payload.clone())
        });
        let is_stored = |answer| match answer {
            Ok((UnitReply::Written(outcomes), _)) => outcomes == [WriteOutcome::Stored],
            Ok(_) | Err(_) => false,
        };
        let _ = done.send(join_all(posts).await.into_iter().all(is_stored));
    });

    Some(PostedBatch {
        term,
        above,
        stored,
        timeout: farthest.unwrap_or_default() * 2 + FAR,
    })
}

/// Waits until all units have stored `posted`, whose positions are known. False if one may lack
/// it.
pub(crate) async fn is_stored(log: &Log, posted: PostedBatch) -> bool {
    let clock = &log.shared.host.clock;
    let stored = clock.within(posted.timeout, posted.stored).await;
    let is_stored = matches!(stored, Ok(Ok(true)));
    if is_stored {
        log.shared.early.resume();
    } else {
        log.shared.early.pause(clock.now());
    }
    is_stored
}
