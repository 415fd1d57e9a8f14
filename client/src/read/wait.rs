//! Requests that wait at the sequencer until something moves (SUB-5).

use std::time::Duration;

use milonga_wire::limits::WAIT_MS_MAX;
use milonga_wire::{Layout, Position, SequencerReply, SequencerRequest};

use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::hand_over::check_current_in;

/// Time for the wait itself, with a margin for a slow clock at the sequencer.
const WAIT_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX * 3 / 2);
/// Pause after a failed wait. A sequencer without room for waits is asked at this rate (H34).
const FAILURE_PAUSE: Duration = Duration::from_millis(50);

/// Waits until `position` is issued.
pub(super) async fn wait_for_position(log: &Log, position: Position) -> Result<(), Unavailable> {
    loop {
        let decided = log.layout().await?;
        let request = SequencerRequest::WaitFor { position };
        let end = match wait_once(log, &decided.layout, request).await {
            Some(SequencerReply::End { end, .. }) => end,
            Some(_) | None => log.end().await?.counter,
        };
        if end > position {
            return Ok(());
        }
    }
}

/// Sends a request that waits. After `None` the caller asks for a confirmed end, which handles the
/// failure, if it lasts, with a whole deadline.
pub(super) async fn wait_once(
    log: &Log,
    layout: &Layout,
    request: SequencerRequest,
) -> Option<SequencerReply> {
    let adopted = log.shared.layouts.adopted.notified();
    if log.is_newer_than(layout.term) || check_current_in(log, layout).is_err() {
        return None;
    }

    let calls = log
        .calls
        .with_timeout(log.options.call.saturating_add(WAIT_TIMEOUT));
    let answered = async {
        match calls
            .sequencer(&layout.sequencer, layout.term, request)
            .await
        {
            Ok(SequencerReply::SubscriptionDropped) => {}
            Ok(reply) => return Some(reply),
            Err(failure) => tracing::debug!(%failure, "a wait for records failed"),
        }
        log.pause(FAILURE_PAUSE).await;
        None
    };

    tokio::select! {
        biased;
        () = adopted => None,
        reply = answered => reply,
    }
}
