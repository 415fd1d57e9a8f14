//! Requests to a sequencer, and its replies. The rules are in `milonga-sequencer`, `counter.rs`.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{
    AnswerTiming, Backpointers, BatchSlice, ContentDigest, DecidedLayout, MovesRequest, Position,
    ServerName, Span, Stamp, StreamId, StreamLink, StreamMoves, Term, Voucher, VoucherKey,
};

/// Last positions of a stream, at bootstrap.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamTail {
    /// The stream.
    pub stream: StreamId,
    /// Last positions, newest first.
    pub last: Backpointers,
}

/// One page of a sequencer's initial state.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct BootstrapPage {
    /// Layout of the term, with its proof; it names this incarnation.
    pub decided: DecidedLayout,
    /// True if the tails cover all streams. Otherwise an unlisted stream is unknown, not empty.
    pub complete: bool,
    /// A time that no record on the units exceeds, in milliseconds since 1970. New records get no
    /// earlier one.
    pub latest_record_ms: u64,
    /// Random id of the attempt that this page belongs to.
    pub driver: [u8; 16],
    /// Number of the page, from 0.
    pub page: u32,
    /// True for the last page.
    pub last: bool,
    /// Stream tails.
    pub tails: Vec<StreamTail>,
}

/// Requests to a sequencer.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum SequencerRequest {
    /// Asks for the next `count` positions, each in all of `streams`. Not idempotent: a lost reply
    /// wastes the positions (readers fill them).
    Tokens {
        /// Number of positions, 1 to [`crate::limits::BATCH_RECORDS_MAX`].
        count: u32,
        /// Streams of every record in the batch.
        streams: Vec<StreamId>,
        /// Bytes of all records in the batch, for quotas.
        bytes: u64,
    },
    /// Asks for the end of the log, confirmed by a majority of the layout servers after this
    /// request arrived, and for the last positions of streams.
    End {
        /// Streams of interest.
        streams: Vec<StreamId>,
    },
    /// Ends all terms below the request's: no more positions are issued in them.
    Seal,
    /// Starts issuing in the request's term. Pages of one driver add up; the first driver whose
    /// last page arrives wins, and repeats change nothing.
    Bootstrap(Box<BootstrapPage>),
    /// Asks whether the sequencer is alive and bootstrapped.
    Probe,
    /// Asks which client got a position. Answered in any term, as long as it is remembered.
    Issued {
        /// The position.
        position: Position,
    },
    /// Moves the end of a mirror from `from` to `to`: all replicas hold the records between.
    /// Changes nothing if the end is not within `from..to`.
    Advance {
        /// First position that was written.
        from: Position,
        /// First position after them.
        to: Position,
        /// Last positions between the two, of each stream that has some there.
        streams: Vec<StreamTail>,
    },
    /// Like [`SequencerRequest::Tokens`], for records that the client posts to the units of
    /// the only chain ([`crate::UnitRequest::Post`]): the sequencer sends them the positions, too.
    /// The same stamp gets the same positions again. The request is refused as busy if those may be
    /// forgotten.
    PlacedTokens {
        /// A position that was issued in this term before the first such request for this stamp.
        above: Position,
        /// Stamp of the first record.
        stamp: Stamp,
        /// Streams of every record in the batch.
        streams: Vec<StreamId>,
        /// Bytes of each record. If all are 0, nothing is sent to the units.
        lengths: Vec<u32>,
    },
    /// Like [`SequencerRequest::End`], but unconfirmed: the client has the layout servers
    /// confirm the term at the same time.
    Tail {
        /// Streams of interest.
        streams: Vec<StreamId>,
    },
    /// Asks for the end of the log, and for the streams of a subscription that have moved.
    Moves(MovesRequest),
    /// Asks for the end of the log as soon as a position is issued. Waits like
    /// [`AnswerTiming::OnMove`].
    WaitFor {
        /// The position.
        position: Position,
    },
    /// Like [`SequencerRequest::Tokens`], for a client that is not trusted: the token has vouchers
    /// for exactly these records.
    VouchedTokens {
        /// Stamp of the first record.
        stamp: Stamp,
        /// Streams of every record in the batch.
        streams: Vec<StreamId>,
        /// Bytes of each record.
        lengths: Vec<u32>,
        /// Digest of each record.
        digests: Vec<ContentDigest>,
        /// For posted records, as in [`SequencerRequest::PlacedTokens`].
        above: Option<Position>,
    },
    /// Sent by a log unit: asks for the key of this incarnation's vouchers.
    VoucherKey,
}

impl SequencerRequest {
    /// Verb for messages and metrics.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Tokens { .. } | Self::PlacedTokens { .. } | Self::VouchedTokens { .. } => {
                "take tokens"
            }
            Self::VoucherKey => "fetch the key of vouchers",
            Self::End { .. } => "end",
            Self::Tail { .. } => "tail",
            Self::Moves(request) => match request.timing {
                AnswerTiming::Confirmed => "end",
                AnswerTiming::Immediate => "tail",
                AnswerTiming::OnMove => "wait",
            },
            Self::WaitFor { .. } => "wait",
            Self::Seal => "seal",
            Self::Bootstrap(_) => "bootstrap",
            Self::Probe => "probe",
            Self::Issued { .. } => "ask who got a position",
            Self::Advance { .. } => "advance the end of a mirror",
        }
    }
}

/// Positions issued by the sequencer, valid in its own term only.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Token {
    /// The term.
    pub term: Term,
    /// First position.
    pub first: Position,
    /// Number of positions.
    pub count: u32,
    /// Time of the records, in milliseconds since 1970, by the sequencer's clock; never below that
    /// of a lower position.
    pub time_ms: u64,
    /// Per requested stream, in order, its last positions before `first`.
    pub streams: Vec<StreamLink>,
    /// One voucher for each slice, in order, if the request asked for them.
    pub vouchers: Vec<Voucher>,
}

impl Token {
    /// Its positions.
    pub fn span(&self) -> Span {
        Span::new(self.first, self.first.plus(u64::from(self.count)))
    }

    /// The indexes in the batch of the records at `span`, which is a part of the token.
    pub fn records_at(&self, span: Span) -> Range<usize> {
        span.start.since(self.first) as usize..span.end.since(self.first) as usize
    }

    /// The slice at `span`, whose records have `lengths`. `stamp` is the first of the whole batch.
    pub fn slice(&self, span: Span, stamp: Stamp, lengths: Vec<u32>) -> BatchSlice {
        BatchSlice {
            first: span.start,
            term: self.term,
            stamp: stamp.plus(span.start.since(self.first) as u32),
            time_ms: self.time_ms,
            run: self.first,
            streams: self.streams.clone(),
            lengths,
        }
    }
}

/// Client that a position was issued to.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct TokenHolder {
    /// Term in which it was issued.
    pub term: Term,
    /// Name in the client's certificate.
    pub to: ServerName,
    /// Earliest possible time, in milliseconds since 1970.
    pub after_ms: Option<u64>,
    /// Latest possible time, in milliseconds since 1970.
    pub before_ms: Option<u64>,
}

/// Replies of a sequencer.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum SequencerReply {
    /// Reply to a request for tokens.
    Token(Token),
    /// Reply to [`SequencerRequest::End`], [`SequencerRequest::Tail`] and
    /// [`SequencerRequest::WaitFor`].
    End {
        /// End of the log, at or above every append acknowledged before the request.
        end: Position,
        /// Term in which it was confirmed.
        term: Term,
        /// Per requested stream, in order, its last positions below `end`.
        streams: Vec<StreamLink>,
    },
    /// Reply to a seal.
    Sealed {
        /// Next position it would have issued; none if it was never bootstrapped.
        counter: Option<Position>,
    },
    /// Reply to a bootstrap page.
    Bootstrapped {
        /// True if the sequencer now issues positions in this term.
        serving: bool,
    },
    /// Reply to a probe.
    Probed {
        /// True if it issues positions.
        serving: bool,
    },
    /// Reply to [`SequencerRequest::Issued`]: none if this sequencer did not issue it, or has
    /// forgotten.
    Issued(Option<TokenHolder>),
    /// Reply to [`SequencerRequest::Advance`].
    Advanced {
        /// The end of the mirror now.
        end: Position,
    },
    /// Reply to [`SequencerRequest::Moves`].
    Moves {
        /// The sequencer's counter.
        end: Position,
        /// The streams that the request adds, and those that have moved.
        streams: Vec<StreamMoves>,
    },
    /// Reply to [`SequencerRequest::Moves`]: the sequencer does not have the subscription. Register
    /// its streams again, under another id.
    SubscriptionDropped,
    /// Reply to [`SequencerRequest::VoucherKey`].
    VoucherKey(VoucherKey),
}
