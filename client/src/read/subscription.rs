//! Subscriptions: the sequencer tells a reader which of its streams have moved, and where (8.4).

mod registration;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_host::BoxFuture;
use milonga_host::sync::Mutex;
use milonga_wire::{
    AnswerTiming, Layout, MovesRequest, Position, SequencerReply, SequencerRequest, Span, StreamId,
    SubscriptionId, Term,
};
use tokio::sync::Notify;

use self::registration::Registration;
use crate::append::own::{KeptBatch, OwnAppends};
use crate::chain::{UnitContent, spans};
use crate::cluster::calls::unexpected;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;
use crate::read::end::{End, ask_confirmed, record_end};
use crate::read::streams::{MergedReader, StreamPart};
use crate::read::wait::wait_once;
use crate::read::{ReadMode, read_units};

/// Rounds of appends that read ahead after a reader has needed the moves below its own record. The
/// next one may have begun before that reader comes back.
const PREPARED_ROUNDS: u32 = 3;

/// A set of streams, whose moves the sequencer reports. The cost of a call depends on the streams
/// that have moved, not on the size of the set.
///
/// ```no_run
/// # async fn example(log: milonga_client::Log) -> Result<(), milonga_client::Unavailable> {
/// use milonga_client::StreamId;
///
/// let subscription = log.subscribe();
/// subscription.add(StreamId::of_name("orders"));
/// loop {
///     for moved in subscription.moved().await?.streams {
///         println!("{} ends with {:?}", moved.stream, moved.backpointers);
///     }
/// }
/// # }
/// ```
/// A stream moves when a position is issued for it. The record follows a moment later, or never;
/// reads wait for it. After a failover the subscription registers again by itself. Dropping a
/// pending call loses nothing.
pub struct Subscription {
    log: Log,
    registration: Mutex<Registration>,
    added: Notify,
    own: Option<Arc<OwnAppends>>,
}

impl Log {
    /// Creates a subscription without streams. Sends nothing yet.
    pub fn subscribe(&self) -> Subscription {
        Subscription {
            log: self.clone(),
            registration: Mutex::new(Registration::new(new_id(self), Term::GENESIS)),
            added: Notify::new(),
            own: None,
        }
    }

    /// Like [`Log::subscribe`], for a program that also writes to the streams. The subscription
    /// keeps up to 32 MiB of the records that this client appends to them, and
    /// [`Subscription::reader`] returns those without a request, and without backpointers.
    pub fn subscribe_as_writer(&self) -> Subscription {
        Subscription {
            own: Some(self.shared.own_readers.add()),
            ..self.subscribe()
        }
    }
}

impl Subscription {
    /// Adds a stream. It counts as moved once, so that the caller learns its last positions.
    pub fn add(&self, stream: StreamId) {
        if self.registration.lock().add(stream) {
            if let Some(own) = &self.own {
                own.add_stream(stream);
            }
            self.added.notify_waiters();
        }
    }

    /// True if the stream was added, and not removed since.
    pub fn contains(&self, stream: StreamId) -> bool {
        self.registration.lock().contains(stream)
    }

    /// The number of its streams.
    pub fn stream_count(&self) -> usize {
        self.registration.lock().stream_count()
    }

    /// Removes a stream.
    pub fn remove(&self, stream: StreamId) {
        if let Some(own) = &self.own {
            own.remove_stream(stream);
        }
        let mut registration = self.registration.lock();
        registration.remove(stream);
        if registration.has_excess_changes() {
            let term = registration.term;
            registration.renew(new_id(&self.log), term);
        }
    }

    /// Adds and removes streams, so that it has exactly these.
    pub fn set_streams(&self, streams: impl IntoIterator<Item = StreamId>) {
        let after = BTreeSet::from_iter(streams);
        let before: BTreeSet<_> = self.registration.lock().streams().collect();
        before.difference(&after).for_each(|it| self.remove(*it));
        after.difference(&before).for_each(|it| self.add(*it));
    }

    /// Waits for as long as necessary until streams have moved since the last call, and returns
    /// them with their last positions. No move is missed. After a failover or a long pause, all
    /// streams count as moved.
    ///
    /// The end is not confirmed: a linearizable read needs [`Subscription::end`].
    ///
    /// # Errors
    /// [`Unavailable`] if no sequencer answered for a whole deadline. Call again.
    pub fn moved(&self) -> BoxFuture<'_, Result<End, Unavailable>> {
        Box::pin(async move {
            loop {
                let end = self.moved_or_idle().await?;
                if !end.streams.is_empty() {
                    return Ok(end);
                }
            }
        })
    }

    /// Like [`Subscription::moved`], but returns without streams after about a second.
    ///
    /// # Errors
    /// As [`Subscription::moved`].
    pub fn moved_or_idle(&self) -> BoxFuture<'_, Result<End, Unavailable>> {
        Box::pin(async move {
            let decided = self.log.layout().await?;
            let layout = &decided.layout;
            let added = self.added.notified();
            // In this order, a move that another call learns is either untold or not acknowledged.
            let request = self.request(layout.term, AnswerTiming::OnMove);
            let known = self.take_untold();
            let Some((request, _)) = request.filter(|_| known.streams.is_empty()) else {
                return Ok(known);
            };

            let reply = tokio::select! {
                biased;
                reply = wait_once(&self.log, layout, SequencerRequest::Moves(request.clone())) => reply,
                () = added => return Ok(known),
            };
            if let Some(SequencerReply::Moves { end, streams }) = reply {
                self.registration.lock().accept(&request, end, streams);
            } else {
                self.end().await?;
            }
            Ok(self.take_untold())
        })
    }

    /// Returns a confirmed end like [`Log::end`], and learns all moves below it in the same
    /// request.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub async fn end(&self) -> Result<End, Unavailable> {
        let (term, counter) = self.learn_moves(AnswerTiming::Confirmed).await?;
        Ok(record_end(&self.log, counter, term, vec![]))
    }

    /// Learns all moves below `position`, which was issued in `term`. Sends nothing if they are
    /// known. For a subscription of a writer, the next appends then fetch the moves and the records
    /// below them while they are written.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub async fn learn_below(
        self: &Arc<Self>,
        term: Term,
        position: Position,
    ) -> Result<(), Unavailable> {
        self.prepare_next_rounds(PREPARED_ROUNDS);
        let is_known = {
            let registration = self.registration.lock();
            registration.covers(term, position) && !registration.has_pending()
        };
        if !is_known {
            self.learn_moves(AnswerTiming::Immediate).await?;
        }
        Ok(())
    }

    /// Reads the records in `span` of the subscribed streams that `starts` names, each from its
    /// position on. `span` must lie below an end of `term`.
    ///
    /// If the subscription has learnt the moves up to there, it reads exactly their positions.
    pub fn reader(
        &self,
        starts: &BTreeMap<StreamId, Position>,
        span: Span,
        term: Term,
    ) -> MergedReader {
        let registration = self.registration.lock();
        if !registration.covers(term, span.end) {
            return MergedReader::new(&self.log, starts, &BTreeMap::new(), span);
        }

        let parts = registration.moved_since(span.start).filter_map(|stream| {
            let from = span.start.max(*starts.get(&stream)?);
            let moves = registration.moves_of(stream);
            let listed = moves.filter(|it| it.recent.from <= from);
            Some(StreamPart {
                stream,
                from,
                last: moves.map(|it| it.last.clone()),
                positions: listed.map(|it| it.recent.within(Span::new(from, span.end)).collect()),
            })
        });
        let own = self.own.clone().map(|own| (own, term));
        MergedReader::of_parts(&self.log, parts.collect(), span.end, own)
    }

    /// Waits for this client's own writes below `end`, as a reader would. For callers that hold a
    /// lock while they read.
    pub async fn wait_for_own_writes(&self, end: &End) {
        self.wait_for_writes(end, |_, _| false).await;
    }

    /// Like [`Subscription::wait_for_own_writes`], except for those that
    /// [`MergedReader::pass_own_writes`] can pass.
    pub async fn wait_for_unpassable_writes(&self, end: &End) {
        let is_passed = |stream, span| {
            let registration = self.registration.lock();
            registration.covers(end.term, end.counter)
                && registration.has_only(stream, span, end.counter)
        };
        self.wait_for_writes(end, is_passed).await;
    }

    async fn wait_for_writes(&self, end: &End, is_passed: impl Fn(StreamId, Span) -> bool) {
        if let Some(own) = &self.own {
            let clock = &self.log.host().clock;
            let limit = self.log.options.hole_wait_max;
            own.wait_below(end.term, end.counter, is_passed, clock, limit)
                .await;
        }
    }

    /// Frees the positions and records that are kept for readers below `position` of `term`. Such
    /// readers still work, with more requests.
    pub fn release_below(&self, term: Term, position: Position) {
        self.registration.lock().needed_from = position;
        if let Some(own) = &self.own {
            own.forget_below(term, position);
        }
    }

    /// A writer that has needed the moves below its record will need them for the next one, too.
    /// Asked for right behind the tokens of a round, they share their datagrams.
    fn prepare_next_rounds(self: &Arc<Self>, rounds: u32) {
        let Some(own) = self.own.as_ref().filter(|_| rounds > 0) else {
            return;
        };
        let subscription = Arc::downgrade(self);
        own.before_next_token(move || {
            let Some(subscription) = subscription.upgrade() else {
                return;
            };
            subscription.log.host().tasks.clone().spawn(async move {
                subscription.prepare_next_rounds(rounds - 1);
                subscription.read_ahead().await;
            });
        });
    }

    /// Learns the moves, and reads the records of others below this client's writes in progress
    /// (SUB-7). The reads share the datagrams and the waiting time of those writes.
    ///
    /// It makes one attempt. The reader deals with failures, and with all entries but records.
    async fn read_ahead(&self) -> Option<()> {
        let decided = self.log.shared.layouts.known()?;
        let layout = &decided.layout;
        self.ask(layout, AnswerTiming::Immediate).await.ok()??;

        let listed = self.registration.lock().unread();
        let read = self.own.as_ref()?.begin_read(layout.term, &listed)?;
        let wanted = spans::of_positions(&read.positions);
        let reading = read_units(&self.log, layout, &wanted, ReadMode::Recent);

        // The reader waits for all of these, but may need only those of the healthy chains.
        let limit = self.log.shared.latency.hole_wait(&self.log.options);
        let (found, _) = self
            .log
            .host()
            .clock
            .within(limit, reading)
            .await
            .ok()?
            .ok()?;
        read.finish(found.into_iter().filter_map(kept_record));
        Some(())
    }

    /// Sends all changes, and returns an end below which all moves are known.
    fn learn_moves(
        &self,
        timing: AnswerTiming,
    ) -> BoxFuture<'_, Result<(Term, Position), Unavailable>> {
        Box::pin(async move {
            let mut backoff = self.log.backoff();
            let mut has_retried = false;
            loop {
                let decided = self.log.layout().await?;
                let term = decided.layout.term;
                match self.ask(&decided.layout, timing).await {
                    Ok(Some(end)) => return Ok((term, end)),
                    Ok(None) if has_retried => {
                        let why = "the sequencer has no room for a subscription to so many streams";
                        backoff.pause(|| why.to_owned()).await?;
                    }
                    Ok(None) => has_retried = true,
                    Err(trouble) => self.log.on_error(&mut backoff, term, trouble).await?,
                }
            }
        })
    }

    /// Makes one attempt. `None` asks for another.
    async fn ask(
        &self,
        layout: &Layout,
        timing: AnswerTiming,
    ) -> Result<Option<Position>, Interruption> {
        let Some((request, is_whole)) = self.request(layout.term, timing) else {
            return Ok(None);
        };

        let with = |timing| {
            SequencerRequest::Moves(MovesRequest {
                timing,
                ..request.clone()
            })
        };
        let reply = if timing == AnswerTiming::Confirmed {
            let immediate = || with(AnswerTiming::Immediate);
            ask_confirmed(&self.log, layout, immediate, with(timing)).await?
        } else {
            self.log.ask_sequencer(layout, with(timing)).await?
        };

        let mut registration = self.registration.lock();
        match reply {
            SequencerReply::Moves { end, streams } => {
                registration.accept(&request, end, streams);
                Ok((is_whole && registration.covers(layout.term, end)).then_some(end))
            }
            SequencerReply::SubscriptionDropped => {
                if registration.id == request.id {
                    registration.renew(new_id(&self.log), layout.term);
                }
                Ok(None)
            }
            _ => Err(unexpected(&"the sequencer").into()),
        }
    }

    /// The next request in `term`; `None` if another call has moved on to a later one.
    fn request(&self, term: Term, timing: AnswerTiming) -> Option<(MovesRequest, bool)> {
        let mut registration = self.registration.lock();
        if registration.term < term {
            registration.renew(new_id(&self.log), term);
        }
        (registration.term == term).then(|| registration.request(timing))
    }

    fn take_untold(&self) -> End {
        let mut registration = self.registration.lock();
        End {
            position: registration.end,
            counter: registration.end,
            term: registration.term,
            streams: registration.take_untold(),
        }
    }
}

fn kept_record(found: UnitContent) -> Option<KeptBatch> {
    let UnitContent::Data(head, payload) = found else {
        return None;
    };
    Some(KeptBatch {
        term: head.term,
        span: Span::one(head.position),
        stamp: head.stamp,
        time_ms: head.time_ms,
        streams: head.streams,
        records: vec![payload.into_bytes()],
    })
}

fn new_id(log: &Log) -> SubscriptionId {
    SubscriptionId(log.host().random.id())
}

#[cfg(test)]
mod tests;
