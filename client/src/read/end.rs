//! The end of the log, and how it is confirmed.
//!
//! ```text
//! near     client ── end ──▶ sequencer ── confirm ──▶ layout servers
//! far away client ── tail ──▶ sequencer
//!                 ── confirm ──▶ layout servers
//! ```
//! The sequencer confirms the end once for all clients that wait. A distant client saves a round
//! trip if it asks the layout servers itself, at the same time: both answers are from after its
//! call.

use futures_util::future::try_join;
use milonga_host::{BoxFuture, net};
use milonga_wire::{
    ConfirmedEnd, Layout, LayoutReply, LayoutRequest, Position, SequencerReply, SequencerRequest,
    StreamId, StreamLink, Term,
};

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;
use crate::read::hand_over::check_current_in;

/// The end of the log, and the last positions of some streams.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct End {
    /// At or above every append acknowledged before the call, by any client. Never lower than an
    /// end that this client returned before.
    pub position: Position,
    /// The sequencer's counter in `term`. Positions from here to `position` were issued in an
    /// earlier term and never written.
    pub counter: Position,
    /// The term in which the end was confirmed.
    pub term: Term,
    /// The last positions of each requested stream below the counter, in the order of the request.
    pub streams: Vec<StreamLink>,
}

impl Log {
    /// The end of the log: at or above every append acknowledged before this call.
    ///
    /// A majority of the layout servers confirms it in a round that begins after this call, so a
    /// replaced sequencer cannot report an old end (H2, H43).
    ///
    /// # Errors
    /// [`Unavailable`].
    pub async fn end(&self) -> Result<End, Unavailable> {
        self.end_of(&[]).await
    }

    /// The end of the log, and the last positions of `streams`.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn end_of<'a>(
        &'a self,
        streams: &'a [StreamId],
    ) -> BoxFuture<'a, Result<End, Unavailable>> {
        Box::pin(self.retry(move |newest| async move {
            let tail = || SequencerRequest::Tail {
                streams: streams.to_vec(),
            };
            let end = SequencerRequest::End {
                streams: streams.to_vec(),
            };
            let answer = ask_confirmed(self, &newest.layout, tail, end).await?;
            match answer {
                SequencerReply::End { end, term, streams } => {
                    Ok(record_end(self, end, term, streams))
                }
                _ => Err(unexpected(&"the sequencer").into()),
            }
        }))
    }

    /// The last positions of `streams` below the counter, as the sequencer knows them. Saves the
    /// round of [`Log::end_of`] that confirms them.
    ///
    /// Nothing is missing below a record that was acknowledged to this client before the call: a
    /// later term begins above it. Newer records of others may be missing.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn unconfirmed_end_of<'a>(
        &'a self,
        streams: &'a [StreamId],
    ) -> BoxFuture<'a, Result<End, Unavailable>> {
        Box::pin(self.retry(move |newest| async move {
            let streams = streams.to_vec();
            let request = SequencerRequest::Tail { streams };
            match self.ask_sequencer(&newest.layout, request).await? {
                SequencerReply::End { end, term, streams } => Ok(End {
                    position: end,
                    counter: end,
                    term,
                    streams,
                }),
                _ => Err(unexpected(&"the sequencer").into()),
            }
        }))
    }
}

/// Asks the sequencer, and has its term confirmed: by itself with `confirmed`, or from afar beside
/// `immediate`.
pub(super) async fn ask_confirmed(
    log: &Log,
    layout: &Layout,
    immediate: impl FnOnce() -> SequencerRequest,
    confirmed: SequencerRequest,
) -> Result<SequencerReply, Interruption> {
    let mut early = None;
    if layout.is_parallel() && log.calls.is_far(&layout.sequencer) {
        let tail = log.ask_sequencer(layout, immediate());
        let (tail, is_confirmed) = try_join(tail, confirm(log, layout)).await?;
        early = is_confirmed.then_some(tail);
    }
    let answer = match early {
        Some(tail) => tail,
        // The sequencer may reach more layout servers.
        None => log.ask_sequencer(layout, confirmed).await?,
    };

    // Only the answer shows that this layout is still the newest.
    check_current_in(log, layout)?;
    Ok(answer)
}

pub(super) fn record_end(
    log: &Log,
    counter: Position,
    term: Term,
    streams: Vec<StreamLink>,
) -> End {
    let confirmed = ConfirmedEnd { end: counter, term };
    End {
        position: log.shared.ends.record(confirmed),
        counter,
        term,
        streams,
    }
}

/// Has a majority of the layout servers confirm that no later term has begun. False if too few
/// answer.
///
/// # Errors
/// The refusal that shows a layout of a later term.
async fn confirm(log: &Log, layout: &Layout) -> Result<bool, ServerFailure> {
    let term = layout.term;
    let calls = layout
        .layout_servers
        .iter()
        .map(|server| -> BoxFuture<'_, _> {
            Box::pin(log.calls.layout(server, term, LayoutRequest::Confirm))
        });

    let mut confirmed = 0;
    let mut newer = None;
    net::run_until(calls.collect(), |answer| {
        match answer {
            Ok(LayoutReply::Confirmed { term: theirs }) if theirs == term => confirmed += 1,
            Err(failure) if shows_later(&failure, term) => newer = Some(failure),
            // A layout that is accepted and undecided counts as no answer, too.
            Ok(_) | Err(_) => {}
        }
        newer.is_some() || confirmed >= layout.majority()
    })
    .await;
    newer.map_or(Ok(confirmed >= layout.majority()), Err)
}

/// True if `failure` comes with a decided layout of a later term.
fn shows_later(failure: &ServerFailure, term: Term) -> bool {
    failure
        .refusal()
        .is_some_and(|refusal| refusal.layout_after(term).is_some())
}
