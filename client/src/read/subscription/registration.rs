//! The client's side of a subscription: its changes, and the moves that it has learnt (8.4). Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use milonga_wire::limits::{RECENT_SPANS_MAX, SUBSCRIPTION_CHANGES_MAX};
use milonga_wire::{
    AnswerTiming, MovesRequest, Position, Span, StreamId, StreamLink, StreamMoves,
    SubscriptionChange, SubscriptionId, Term,
};

use crate::chain::spans;

/// Changes in one request.
const PAGE_CHANGES: usize = if cfg!(test) {
    50
} else {
    SUBSCRIPTION_CHANGES_MAX
};

/// The streams of a subscription under one id, in one term.
pub(super) struct Registration {
    pub(super) id: SubscriptionId,
    pub(super) term: Term,
    /// All moves of the known streams below this position have arrived.
    pub(super) end: Position,
    /// The user needs no positions below this one.
    pub(super) needed_from: Position,
    /// Number of confirmed changes, and the changes after them.
    confirmed: u64,
    changes: VecDeque<SubscriptionChange>,
    /// Streams whose addition is not confirmed, each with the number of that change.
    pending: BTreeMap<StreamId, u64>,
    /// All other streams.
    known: BTreeMap<StreamId, StreamMoves>,
    /// The known streams by the end of their positions.
    by_end: BTreeSet<(Position, StreamId)>,
    /// Known streams with moves that the user has not been told.
    untold: BTreeSet<StreamId>,
}

impl Registration {
    pub(super) fn new(id: SubscriptionId, term: Term) -> Self {
        Self {
            id,
            term,
            end: Position::FIRST,
            needed_from: Position::FIRST,
            confirmed: 0,
            changes: VecDeque::new(),
            pending: BTreeMap::new(),
            known: BTreeMap::new(),
            by_end: BTreeSet::new(),
            untold: BTreeSet::new(),
        }
    }

    /// Starts over with the same streams (SUB-1).
    pub(super) fn renew(&mut self, id: SubscriptionId, term: Term) {
        let before = std::mem::replace(self, Self::new(id, term));
        for stream in before.streams() {
            self.add(stream);
        }
    }

    pub(super) fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.known.keys().chain(self.pending.keys()).copied()
    }

    pub(super) fn stream_count(&self) -> usize {
        self.known.len() + self.pending.len()
    }

    pub(super) fn contains(&self, stream: StreamId) -> bool {
        self.known.contains_key(&stream) || self.pending.contains_key(&stream)
    }

    /// Returns false if it has the stream already.
    pub(super) fn add(&mut self, stream: StreamId) -> bool {
        let is_new = !self.contains(stream);
        if is_new {
            self.pending
                .insert(stream, self.confirmed + self.changes.len() as u64);
            self.changes.push_back(SubscriptionChange::Add(stream));
        }
        is_new
    }

    pub(super) fn remove(&mut self, stream: StreamId) {
        if self.take_known(stream).is_some() || self.pending.remove(&stream).is_some() {
            self.untold.remove(&stream);
            self.changes.push_back(SubscriptionChange::Remove(stream));
        }
    }

    /// True if starting over takes far fewer changes than are waiting.
    pub(super) fn has_excess_changes(&self) -> bool {
        self.changes.len() > 2 * self.stream_count() + PAGE_CHANGES
    }

    /// The next request, and true if it has all changes.
    pub(super) fn request(&self, timing: AnswerTiming) -> (MovesRequest, bool) {
        let request = MovesRequest {
            id: self.id,
            changes_before: self.confirmed,
            changes: self.changes.iter().take(PAGE_CHANGES).copied().collect(),
            since: self.end,
            timing,
        };
        (request, self.changes.len() <= PAGE_CHANGES)
    }

    /// Takes the reply to `request`, unless it is outdated (SUB-4).
    pub(super) fn accept(
        &mut self,
        request: &MovesRequest,
        end: Position,
        streams: Vec<StreamMoves>,
    ) {
        let sent = request.changes_before + request.changes.len() as u64;
        if request.id != self.id || end < self.end || sent < self.confirmed {
            return;
        }

        self.changes.drain(..(sent - self.confirmed) as usize);
        self.confirmed = sent;
        for mut moves in streams {
            let stream = moves.stream;
            if self
                .pending
                .get(&stream)
                .is_some_and(|change| *change < sent)
            {
                self.pending.remove(&stream);
            } else if moves.recent.end() > self.end
                && let Some(mut known) = self.take_known(stream)
            {
                // Otherwise positions between the two lists are missing.
                if moves.recent.from <= self.end {
                    for span in moves.recent.within(Span::new(self.end, end)) {
                        known.recent.push(span, RECENT_SPANS_MAX);
                    }
                    moves.recent = known.recent;
                }
            } else {
                continue;
            }
            moves.recent.forget_below(self.needed_from);
            self.by_end.insert((moves.recent.end(), stream));
            self.known.insert(stream, moves);
            self.untold.insert(stream);
        }
        self.end = end;
    }

    /// True if the moves of `term` below `end` have arrived.
    pub(super) fn covers(&self, term: Term, end: Position) -> bool {
        self.term == term && end <= self.end
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The streams that may have positions at or above `from`. Visits no others.
    pub(super) fn moved_since(&self, from: Position) -> impl Iterator<Item = StreamId> {
        let above = Bound::Excluded((from, StreamId([u8::MAX; 16])));
        let moved = self.by_end.range((above, Bound::Unbounded));
        moved
            .map(|(_, stream)| stream)
            .chain(self.pending.keys())
            .copied()
    }

    /// The listed positions that the user still needs, in order.
    pub(super) fn unread(&self) -> Vec<Span> {
        let needed = Span::new(self.needed_from.min(self.end), self.end);
        let moves = self
            .moved_since(needed.start)
            .filter_map(|it| self.moves_of(it));
        let listed: Vec<Span> = moves.flat_map(|it| it.recent.within(needed)).collect();
        spans::union([&listed])
    }

    /// True if the user needs no positions of `stream` below `end` but those of `span`.
    pub(super) fn has_only(&self, stream: StreamId, span: Span, end: Position) -> bool {
        let needed = Span::new(self.needed_from.min(end), end);
        let listed = self
            .moves_of(stream)
            .filter(|it| it.recent.from <= self.needed_from);
        listed.is_some_and(|it| it.recent.within(needed).all(|unread| unread == span))
    }

    pub(super) fn moves_of(&self, stream: StreamId) -> Option<&StreamMoves> {
        self.known.get(&stream)
    }

    /// The streams that have moved since the last call, with their last positions.
    pub(super) fn take_untold(&mut self) -> Vec<StreamLink> {
        let link = |stream| {
            let backpointers = self.known.get(&stream)?.last.clone();
            Some(StreamLink {
                stream,
                backpointers,
            })
        };
        std::mem::take(&mut self.untold)
            .into_iter()
            .filter_map(link)
            .collect()
    }

    fn take_known(&mut self, stream: StreamId) -> Option<StreamMoves> {
        let known = self.known.remove(&stream)?;
        self.by_end.remove(&(known.recent.end(), stream));
        Some(known)
    }
}
