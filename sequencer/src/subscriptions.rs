//! The subscriptions of one term: their streams, and those among them that have moved (8.4).
//!
//! Pure. For each of its subscriptions a stream is either *quiet* or *moved*. A token visits only
//! the subscriptions for which its streams were quiet, so clients that do not ask cost it nothing.
//!
//! - Q12 A stream that is quiet for a subscription has no position at or above the highest `since`
//!   of its requests.
//! - Q13 Memory is bounded, and the clients of one name get at most half of it. A subscription that
//!   does not fit is answered, then dropped.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::limits::{RECENT_SPANS_MAX, SUBSCRIPTION_CHANGES_MAX};
use milonga_wire::{
    Backpointers, MovesRequest, Position, RecentPositions, SequencerReply, ServerName, Span,
    StreamId, StreamMoves, SubscriptionChange, SubscriptionId,
};

use crate::streams::StreamTable;

/// Subscriptions and their streams, counted together.
const ENTRIES_MAX: usize = if cfg!(test) { 16 } else { 1 << 20 };
/// Limit for the spans of all streams. Once it is reached, no stream's list grows, except from
/// empty to one span.
const SPANS_MAX: usize = if cfg!(test) { 8 } else { 1 << 21 };
/// Moved streams and spans in one reply, so that it fits a frame.
const REPLY_STREAMS_MAX: usize = SUBSCRIPTION_CHANGES_MAX;
const REPLY_SPANS_MAX: usize = 65_536;
/// Ticks without a request after which a subscription is dropped.
const SILENT_TICKS_MAX: u32 = 30;

/// The subject of a waiting request.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) enum WaitTarget {
    Log,
    Streams(SubscriptionId),
}

#[derive(Debug, Default)]
pub(crate) struct SubscriptionTable {
    subscribers: BTreeMap<SubscriptionId, Subscriber>,
    streams: SubscribedStreams,
    /// Subscriptions and their streams, in all and by client (Q13).
    entries: usize,
    entries_of: BTreeMap<ServerName, usize>,
    is_log_awaited: bool,
    /// Awaited targets that have moved.
    woken: Vec<WaitTarget>,
}

#[derive(Debug)]
struct Subscriber {
    owner: ServerName,
    /// Number of changes applied.
    changes: u64,
    /// The highest `since` of its requests.
    since: Position,
    streams: BTreeSet<StreamId>,
    moved: BTreeSet<StreamId>,
    is_awaited: bool,
    silent_ticks: u32,
}

#[derive(Debug, Default)]
struct SubscribedStreams {
    all: BTreeMap<StreamId, SubscribedStream>,
    spans: usize,
}

#[derive(Debug)]
struct SubscribedStream {
    recent: RecentPositions,
    subscribers: usize,
    quiet_for: BTreeSet<SubscriptionId>,
}

impl SubscriptionTable {
    /// Notes that the counter has moved.
    pub(crate) fn move_end(&mut self) {
        if std::mem::take(&mut self.is_log_awaited) {
            self.woken.push(WaitTarget::Log);
        }
    }

    /// Notes that `span` was issued for `stream`.
    pub(crate) fn record(&mut self, stream: StreamId, span: Span) {
        let is_full = self.streams.spans >= SPANS_MAX;
        self.move_stream(stream, |recent| {
            let spans = recent.spans.len().max(1);
            recent.push(span, if is_full { spans } else { RECENT_SPANS_MAX });
        });
    }

    /// Notes that `stream` may have got any positions below `end`.
    pub(crate) fn record_gap(&mut self, stream: StreamId, end: Position) {
        self.move_stream(stream, |recent| *recent = RecentPositions::none_from(end));
    }

    fn move_stream(&mut self, stream: StreamId, change: impl FnOnce(&mut RecentPositions)) {
        let Some(subscribed) = self.streams.all.get_mut(&stream) else {
            return;
        };
        self.streams.spans -= subscribed.recent.spans.len();
        change(&mut subscribed.recent);
        self.streams.spans += subscribed.recent.spans.len();

        while let Some(id) = subscribed.quiet_for.pop_first() {
            if let Some(subscriber) = self.subscribers.get_mut(&id) {
                subscriber.moved.insert(stream);
                if std::mem::take(&mut subscriber.is_awaited) {
                    self.woken.push(WaitTarget::Streams(id));
                }
            }
        }
    }

    /// Has the next move of the counter wake [`WaitTarget::Log`].
    pub(crate) fn await_log(&mut self) {
        self.is_log_awaited = true;
    }

    /// Has the next move wake the subscription, unless `request` needs an answer now. Returns true
    /// if it may wait.
    pub(crate) fn await_streams(&mut self, by: &ServerName, request: &MovesRequest) -> bool {
        let found = self.subscribers.get_mut(&request.id);
        let Some(subscriber) = found.filter(|it| it.accepts(by, request)) else {
            return false;
        };
        subscriber.acknowledge(request, &mut self.streams);
        // A request that another has overtaken waits for a move that is cleared already.
        let is_current = request.changes.is_empty() && request.since == subscriber.since;
        let may_wait = is_current && subscriber.moved.is_empty();
        subscriber.is_awaited |= may_wait;
        may_wait
    }

    /// The streams of the subscription of `request`, except those that it removes.
    pub(crate) fn kept_streams(&self, request: &MovesRequest) -> Vec<StreamId> {
        let Some(subscriber) = self.subscribers.get(&request.id) else {
            return vec![];
        };

        // Changes whose numbers were applied before have no effect (SUB-2).
        let repeated = subscriber.changes.saturating_sub(request.changes_before) as usize;
        let mut kept = subscriber.streams.clone();
        for change in request.changes.iter().skip(repeated) {
            if let SubscriptionChange::Remove(stream) = change {
                kept.remove(stream);
            }
        }
        kept.into_iter().collect()
    }

    pub(crate) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    pub(crate) fn take_woken(&mut self) -> Vec<WaitTarget> {
        std::mem::take(&mut self.woken)
    }

    /// Applies the changes of `request`, and answers it while the counter is at `end`.
    pub(crate) fn answer(
        &mut self,
        by: &ServerName,
        request: &MovesRequest,
        tails: &StreamTable,
        end: Position,
    ) -> SequencerReply {
        let id = request.id;
        let before = self.subscribers.get(&id).map_or(0, Subscriber::entries);
        if request.changes_before == 0 {
            let entry = self.subscribers.entry(id);
            entry.or_insert_with(|| Subscriber::new(by.clone()));
        }
        let found = self.subscribers.get_mut(&id);
        let Some(subscriber) = found.filter(|it| it.accepts(by, request)) else {
            return SequencerReply::SubscriptionDropped;
        };

        subscriber.apply_changes(request, &mut self.streams, tails, end);
        subscriber.acknowledge(request, &mut self.streams);
        let reply = subscriber.list_moves(request, &self.streams, tails);

        let after = subscriber.entries();
        let fits = before == after || self.count_entries(by, before, after);
        if !fits || reply.is_none() {
            self.remove(id);
        }
        reply.map_or(SequencerReply::SubscriptionDropped, |streams| {
            SequencerReply::Moves { end, streams }
        })
    }

    /// Notes that about a second has passed.
    pub(crate) fn tick(&mut self) {
        let mut silent = vec![];
        for (id, subscriber) in &mut self.subscribers {
            subscriber.silent_ticks += 1;
            if subscriber.silent_ticks > SILENT_TICKS_MAX {
                silent.push(*id);
            }
        }
        for id in silent {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: SubscriptionId) {
        let Some(subscriber) = self.subscribers.remove(&id) else {
            return;
        };
        self.count_entries(&subscriber.owner, subscriber.entries(), 0);
        for stream in subscriber.streams {
            self.streams.leave(stream, id);
        }
    }

    /// Counts the new size of a subscription. Returns false if it exceeds a limit (Q13).
    fn count_entries(&mut self, owner: &ServerName, before: usize, after: usize) -> bool {
        self.entries = self.entries + after - before;
        let own = self.entries_of.remove(owner).unwrap_or(0) + after - before;
        if own > 0 {
            self.entries_of.insert(owner.clone(), own);
        }
        self.entries <= ENTRIES_MAX && own <= ENTRIES_MAX / 2
    }
}

impl Subscriber {
    fn new(owner: ServerName) -> Self {
        Self {
            owner,
            changes: 0,
            since: Position::FIRST,
            streams: BTreeSet::new(),
            moved: BTreeSet::new(),
            is_awaited: false,
            silent_ticks: 0,
        }
    }

    fn entries(&self) -> usize {
        1 + self.streams.len()
    }

    /// True if `by` owns the subscription, and no change before `request` is missing (SUB-1,
    /// SUB-2).
    fn accepts(&self, by: &ServerName, request: &MovesRequest) -> bool {
        self.owner == *by && request.changes_before <= self.changes
    }

    /// Applies those changes that no other request has brought (SUB-2).
    fn apply_changes(
        &mut self,
        request: &MovesRequest,
        streams: &mut SubscribedStreams,
        tails: &StreamTable,
        end: Position,
    ) {
        let applied = (self.changes - request.changes_before) as usize;
        for change in request.changes.iter().skip(applied) {
            self.changes += 1;
            match *change {
                SubscriptionChange::Add(stream) => {
                    if self.streams.insert(stream) {
                        self.moved.insert(stream);
                        streams.join(stream, &tails.before(stream), end);
                    }
                }
                SubscriptionChange::Remove(stream) => {
                    if self.streams.remove(&stream) {
                        self.moved.remove(&stream);
                        streams.leave(stream, request.id);
                    }
                }
            }
        }
    }

    /// Clears the moves that the client has (Q12).
    fn acknowledge(&mut self, request: &MovesRequest, streams: &mut SubscribedStreams) {
        self.silent_ticks = 0;
        self.since = self.since.max(request.since);
        self.moved
            .retain(|stream| match streams.all.get_mut(stream) {
                Some(subscribed) if subscribed.recent.end() <= self.since => {
                    subscribed.quiet_for.insert(request.id);
                    false
                }
                Some(_) | None => true,
            });
    }

    /// The streams that have moved, and those that `request` adds; `None` if they are too many.
    fn list_moves(
        &self,
        request: &MovesRequest,
        streams: &SubscribedStreams,
        tails: &StreamTable,
    ) -> Option<Vec<StreamMoves>> {
        let mut listed: BTreeMap<_, _> = self.moved.iter().map(|it| (*it, self.since)).collect();
        for change in &request.changes {
            if let SubscriptionChange::Add(stream) = change {
                listed.insert(*stream, Position::FIRST);
            }
        }
        if listed.len() > REPLY_STREAMS_MAX + SUBSCRIPTION_CHANGES_MAX {
            return None;
        }

        let mut spans = 0;
        let moves = listed.into_iter().filter_map(|(stream, since)| {
            let all = &streams.all.get(&stream)?.recent;
            let is_full = spans >= REPLY_SPANS_MAX;
            let from = if is_full {
                all.end()
            } else {
                all.from.max(since)
            };
            let recent = RecentPositions {
                from,
                spans: all.within(Span::new(from, all.end())).collect(),
            };
            spans += recent.spans.len();
            let last = tails.before(stream);
            Some(StreamMoves {
                stream,
                last,
                recent,
            })
        });
        Some(moves.collect())
    }
}

impl SubscribedStreams {
    fn join(&mut self, stream: StreamId, last: &Backpointers, end: Position) {
        let from = match last {
            Backpointers::Known(named) => named.first().map_or(Position::FIRST, |it| it.next()),
            Backpointers::Unknown => end,
        };
        let subscribed = self.all.entry(stream).or_insert(SubscribedStream {
            recent: RecentPositions::none_from(from),
            subscribers: 0,
            quiet_for: BTreeSet::new(),
        });
        subscribed.subscribers += 1;
    }

    fn leave(&mut self, stream: StreamId, id: SubscriptionId) {
        let Some(subscribed) = self.all.get_mut(&stream) else {
            return;
        };
        subscribed.quiet_for.remove(&id);
        subscribed.subscribers -= 1;
        if subscribed.subscribers == 0 {
            self.spans -= subscribed.recent.spans.len();
            self.all.remove(&stream);
        }
    }
}

#[cfg(test)]
#[path = "subscriptions_tests.rs"]
mod tests;
