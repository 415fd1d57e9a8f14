//! Followers read every entry from a position on, once and in order, as the log grows.
//!
//! A follower that is behind requests the next entries while it hands out the ones before.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::{MaybeDone, maybe_done};
use milonga_host::{BoxFuture, Moment};
use milonga_wire::{Position, Span};

use crate::cluster::retry::{Backoff, Unavailable};
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::{ReadRound, read_round};

/// The first and the longest pause of a follower at the end of the log; pauses double in between.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

/// A cursor that moves along the log, and waits at its end for more.
pub struct Follower {
    log: Log,
    next: Position,
    ready: VecDeque<Entry>,
    pause: Duration,
    /// Set if the last round returned entries: there may be more.
    is_behind: bool,
    /// The next round, already requested. The lock makes followers `Sync`.
    requested: Mutex<Option<RequestedRound>>,
    /// Time at which that round was last polled.
    polled_at: Moment,
}

type RequestedRound = Pin<Box<MaybeDone<BoxFuture<'static, Result<ReadRound, Unavailable>>>>>;

impl Log {
    /// Follows the log from `position` on.
    pub fn follow(&self, position: Position) -> Follower {
        Follower {
            log: self.clone(),
            next: position,
            ready: VecDeque::new(),
            pause: PAUSES.0,
            is_behind: false,
            requested: Mutex::default(),
            polled_at: self.host().clock.now(),
        }
    }
}

/// Reads one round from `next` on.
async fn read_from(log: Log, next: Position) -> Result<ReadRound, Unavailable> {
    let host = log.host();
    let mut backoff = Backoff::new(&host.clock, &host.random, log.options.deadline);
    let span = Span::new(next, Position(u64::MAX));
    read_round(&log, span, &mut backoff).await
}

/// The entries of a round. A client that does not resolve holes stops at them, since an append may
/// be in flight there.
fn entries(round: ReadRound) -> Option<Vec<Entry>> {
    match round {
        ReadRound::Entries(entries) if entries[0].kind != EntryKind::Unwritten => Some(entries),
        ReadRound::Entries(_) | ReadRound::Ended(_) => None,
    }
}

impl Follower {
    /// The position of the entry that [`Follower::next`] returns next.
    pub fn position(&self) -> Position {
        self.ready.front().map_or(self.next, |entry| entry.position)
    }

    /// The next entry: data, junk, trimmed or lost, without gaps. At the end of the log it waits
    /// for as long as necessary. Dropping the call loses nothing.
    ///
    /// # Errors
    /// [`Unavailable`] if reads failed until the client's deadline. The follower keeps its
    /// position: call again.
    pub async fn next(&mut self) -> Result<Entry, Unavailable> {
        loop {
            if let Some(entry) = self.next_ready().await? {
                return Ok(entry);
            }
            // The read resolves holes below the end, so this pause is for the end itself (H34).
            self.log.host().clock.sleep(self.pause).await;
            self.pause = (self.pause * 2).min(PAUSES.1);
        }
    }

    /// The next entry, or `None` at the end of the log (and at a hole, if the client does not
    /// resolve them).
    ///
    /// # Errors
    /// As [`Follower::next`].
    pub fn next_ready(&mut self) -> BoxFuture<'_, Result<Option<Entry>, Unavailable>> {
        Box::pin(async move {
            if self.ready.is_empty() {
                let mut found = self.finish_round().await?;
                // An end that an earlier call asked for is outdated.
                if found.is_none() {
                    self.begin_round(self.next).await;
                    found = self.finish_round().await?;
                }
                let Some(found) = found else {
                    self.is_behind = false;
                    return Ok(None);
                };
                self.pause = PAUSES.0;
                self.ready = found.into();
                if std::mem::replace(&mut self.is_behind, true)
                    && let Some(last) = self.ready.back()
                {
                    self.begin_round(last.position.next()).await;
                }
            }
            let entry = self.ready.pop_front();
            if let Some(entry) = &entry {
                self.next = entry.position.next();
            }
            Ok(entry)
        })
    }

    /// The entries of the requested round, if there is one. The round is kept if this call is
    /// dropped; otherwise a wait at a hole would restart.
    async fn finish_round(&mut self) -> Result<Option<Vec<Entry>>, Unavailable> {
        let Ok(requested) = self.requested.get_mut() else {
            return Ok(None);
        };
        let clock = &self.log.host().clock;
        // A round whose time passed unused would report a record as lost without trying to recover
        // it.
        requested.take_if(|_| clock.now().since(self.polled_at) > self.log.options.deadline / 2);
        if let Some(round) = requested {
            let polled = poll_fn(|cx| {
                self.polled_at = clock.now();
                round.as_mut().poll(cx)
            });
            polled.await;
        }
        let round = requested
            .take()
            .and_then(|mut it| it.as_mut().take_output());
        Ok(round.transpose()?.and_then(entries))
    }

    /// Waits for the next entry like [`Follower::next`], and returns it with all later ones that
    /// have arrived already. This suits callers that work in batches.
    ///
    /// # Errors
    /// As [`Follower::next`].
    pub async fn next_some(&mut self) -> Result<Vec<Entry>, Unavailable> {
        let mut some = vec![self.next().await?];
        some.extend(self.ready.drain(..));
        self.next = some[some.len() - 1].position.next();
        Ok(some)
    }

    /// Requests the entries from `next` on. The reply is collected later.
    async fn begin_round(&mut self, next: Position) {
        let round: BoxFuture<'static, _> = Box::pin(read_from(self.log.clone(), next));
        let mut round = Box::pin(maybe_done(round));
        let _ = futures_util::poll!(round.as_mut());
        self.requested = Mutex::new(Some(round));
        self.polled_at = self.log.host().clock.now();
    }
}

#[cfg(test)]
mod tests;
