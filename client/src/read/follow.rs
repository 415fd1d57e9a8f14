//! Followers read every entry from a position on, once and in order, as the log grows.
//!
//! A follower that is behind requests the next entries while it hands out the ones before. At the
//! end it waits at the sequencer.

mod stream;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::{MaybeDone, maybe_done};
use milonga_host::{BoxFuture, Moment};
use milonga_wire::{Position, Span, StreamId};

use self::stream::FollowedStream;
use crate::cluster::retry::{Backoff, Unavailable};
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::wait::wait_for_position;
use crate::read::{ReadRound, read_round};

/// The first and the longest pause at a hole that the follower may not resolve; pauses double.
const HOLE_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

/// A cursor that moves along the log, and waits at its end for more.
pub struct Follower {
    log: Log,
    next: Position,
    ready: VecDeque<Entry>,
    /// Set if it follows one stream, in place of the rounds below.
    stream: Option<Box<FollowedStream>>,
    /// Set if the last read ended at a hole.
    is_at_hole: bool,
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
            stream: None,
            is_at_hole: false,
            pause: HOLE_PAUSES.0,
            is_behind: false,
            requested: Mutex::default(),
            polled_at: self.host().clock.now(),
        }
    }

    /// Follows `stream` from `position` on, and reads no records of other streams.
    ///
    /// The follower returns the stream's records and lost positions, and one trimmed entry at the
    /// start of each gap. It always resolves holes.
    pub fn follow_stream(&self, stream: StreamId, position: Position) -> Follower {
        Follower {
            stream: Some(Box::new(FollowedStream::new(self, stream))),
            ..self.follow(position)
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
    /// The position from which another follower would continue. For a quiet stream it keeps up with
    /// the log, in steps of at least a thousand positions.
    pub fn position(&self) -> Position {
        self.next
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
            self.wait().await?;
        }
    }

    /// Waits, after [`Follower::next_ready`] has returned `None`, until another call may return an
    /// entry or advance [`Follower::position`].
    ///
    /// # Errors
    /// As [`Follower::next`].
    pub fn wait(&mut self) -> BoxFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move {
            if let Some(stream) = &mut self.stream {
                return stream.wait(self.next).await;
            }
            if self.is_at_hole {
                // The sequencer does not know when a position is written (H34).
                self.log.host().clock.sleep(self.pause).await;
                self.pause = (self.pause * 2).min(HOLE_PAUSES.1);
                return Ok(());
            }
            wait_for_position(&self.log, self.next).await
        })
    }

    /// The next entry, or `None` at the end of the log (and at a hole, if the client does not
    /// resolve them).
    ///
    /// # Errors
    /// As [`Follower::next`].
    pub fn next_ready(&mut self) -> BoxFuture<'_, Result<Option<Entry>, Unavailable>> {
        Box::pin(async move {
            if let Some(stream) = self.stream.as_mut().filter(|_| self.ready.is_empty()) {
                self.ready = stream.read(&mut self.next).await?;
            } else if self.ready.is_empty() {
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

                self.pause = HOLE_PAUSES.0;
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
        let round = round.transpose()?;
        let is_below_end = matches!(round, Some(ReadRound::Entries(_)));
        let found = round.and_then(entries);
        self.is_at_hole = is_below_end && found.is_none();
        Ok(found)
    }

    /// Waits for the next entry like [`Follower::next`], and returns it with all later ones that
    /// have arrived already. This suits callers that work in batches.
    ///
    /// # Errors
    /// As [`Follower::next`].
    pub async fn next_some(&mut self) -> Result<Vec<Entry>, Unavailable> {
        let mut some = vec![self.next().await?];
        some.extend(self.take_arrived());
        Ok(some)
    }

    /// The next entries that have arrived already, perhaps none. Sends no request.
    pub fn take_arrived(&mut self) -> Vec<Entry> {
        if let Some(last) = self.ready.back() {
            self.next = last.position.next();
        }
        std::mem::take(&mut self.ready).into()
    }

    /// Moves past the tombstones that follow, but not past a trim of the log, and returns the new
    /// position. Does nothing while entries have arrived, so call it after each tombstone.
    ///
    /// # Errors
    /// As [`Follower::next`].
    pub async fn skip_collected(&mut self) -> Result<Position, Unavailable> {
        if self.ready.is_empty() && self.stream.is_none() {
            let rest = Span::new(self.next, Position(u64::MAX));
            let kept = self.log.skip_trimmed(rest).await?;
            if self.log.trimmed().await? <= self.next {
                self.next = kept;
                self.requested = Mutex::default();
            }
        }
        Ok(self.next)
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
