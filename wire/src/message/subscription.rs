//! Subscriptions: a reader registers streams at the sequencer, and asks which of them have moved.
//! The rules are SUB-1 to SUB-6 in `docs/design/protocol.md`.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::{Backpointers, Position, Span, StreamId};

/// Random id of a subscription, chosen by its client.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub struct SubscriptionId(pub [u8; 16]);

/// A change of the streams of a subscription.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum SubscriptionChange {
    /// Adds the stream. The reply lists it, whether it has moved or not.
    Add(StreamId),
    /// Removes the stream.
    Remove(StreamId),
}

/// The moment at which the sequencer answers a [`MovesRequest`].
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum AnswerTiming {
    /// At once, like [`crate::SequencerRequest::Tail`].
    Immediate,
    /// After the layout servers have confirmed the term, like [`crate::SequencerRequest::End`].
    Confirmed,
    /// As soon as a stream has moved. Without a move, the term is confirmed after at most
    /// [`crate::limits::WAIT_MS_MAX`].
    OnMove,
}

/// Changes a subscription, and asks for the moves of its streams. Idempotent.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct MovesRequest {
    /// The subscription.
    pub id: SubscriptionId,
    /// Number of its changes before `changes`. With 0, an unknown subscription is created.
    pub changes_before: u64,
    /// Changes that the sequencer has not confirmed, oldest first.
    pub changes: Vec<SubscriptionChange>,
    /// The client has all moves below this position, so the sequencer may forget them.
    pub since: Position,
    /// The moment of the answer.
    pub timing: AnswerTiming,
}

/// The newest positions of a stream, as of some end of the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamMoves {
    /// The stream.
    pub stream: StreamId,
    /// Its last positions, of any term.
    pub last: Backpointers,
    /// Its recent positions in the present term.
    pub recent: RecentPositions,
}

/// All positions that were issued for a stream from some position on.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct RecentPositions {
    /// The list says nothing about lower positions.
    pub from: Position,
    /// The positions, ascending.
    pub spans: VecDeque<Span>,
}

impl RecentPositions {
    /// The list of a stream that has no position at or above `from`.
    pub fn none_from(from: Position) -> Self {
        let spans = VecDeque::new();
        Self { from, spans }
    }

    /// The stream has no position at or above the result.
    pub fn end(&self) -> Position {
        self.spans.back().map_or(self.from, |last| last.end)
    }

    /// Adds the newest positions. Gives up the oldest span if there would be more than `spans_max`.
    pub fn push(&mut self, span: Span, spans_max: usize) {
        match self.spans.back_mut() {
            Some(last) if last.end == span.start => last.end = span.end,
            Some(_) | None => self.spans.push_back(span),
        }
        if self.spans.len() > spans_max {
            self.forget_below(self.spans[0].end);
        }
    }

    /// Gives up the spans that lie wholly below `position`.
    pub fn forget_below(&mut self, position: Position) {
        while let Some(oldest) = self.spans.front().filter(|it| it.end <= position) {
            self.from = oldest.end;
            self.spans.pop_front();
        }
    }

    /// The listed positions within `part`.
    pub fn within(&self, part: Span) -> impl Iterator<Item = Span> {
        let first = self.spans.partition_point(|span| span.end <= part.start);
        self.spans
            .range(first..)
            .map(move |span| span.intersect(part))
            .take_while(|span| !span.is_empty())
    }
}
