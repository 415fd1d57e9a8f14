//! Requests to a log unit, and its replies. The rules are in `milonga-logunit`, `unit.rs`.

use serde::{Deserialize, Serialize};

use crate::{
    Backpointers, BatchSlice, ContentDigest, EntryHead, Identity, Incarnation, Position,
    PositionHolder, ServerName, SpaceClass, Span, Stamp, StreamId, StreamTrim, StreamUsage,
    Stripes, Term, VouchedWrite, Voucher, WriteMode,
};

/// Role of a write in its chain.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum WriteKind {
    /// A new record, to the head of a chain or to all units at once. Refused first when the disk
    /// fills up.
    Decide,
    /// Replicates an entry that another unit holds already.
    Follow,
    /// Below the open segment of the unit's term: restores an entry from a replica. Control only;
    /// allowed on unknown positions.
    Copy,
    /// Like [`WriteKind::Decide`], in [`SpaceClass::Reserve`].
    DecideInReserve,
    /// Like [`WriteKind::Decide`], in [`SpaceClass::Essential`].
    DecideEssential,
}

impl WriteKind {
    /// The write of a new record of that class.
    pub fn deciding(space: SpaceClass) -> Self {
        match space {
            SpaceClass::Bulk => Self::Decide,
            SpaceClass::Essential => Self::DecideEssential,
            SpaceClass::Reserve => Self::DecideInReserve,
        }
    }

    /// The class of space that its records may use. Those that another unit holds may use any,
    /// since readers wait for them.
    pub fn space(self) -> SpaceClass {
        match self {
            Self::Decide => SpaceClass::Bulk,
            Self::DecideEssential => SpaceClass::Essential,
            Self::DecideInReserve | Self::Follow | Self::Copy => SpaceClass::Reserve,
        }
    }

    /// True for the write of a token's holder, which a fence refuses.
    pub fn is_deciding(self) -> bool {
        matches!(
            self,
            Self::Decide | Self::DecideEssential | Self::DecideInReserve
        )
    }
}

/// End of the log that a fill is based on, and the term of the sequencer that reported it.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ConfirmedEnd {
    /// The end.
    pub end: Position,
    /// Term of that end: must be the request's own.
    pub term: Term,
}

/// Writes junk into holes.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FillRequest {
    /// Role of the write in its chain.
    pub kind: WriteKind,
    /// Term that decided the junk. New junk has the request's own; copies and completions keep the
    /// original one.
    pub decided: Term,
    /// The positions.
    pub spans: Vec<Span>,
    /// End of the log, as the client knows it.
    pub end: ConfirmedEnd,
}

/// Requests to a log unit. All except reads require the unit's exact term.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum UnitRequest {
    /// Stores entries; the payload has their bytes in order. Answered once durable, slice by slice.
    Write {
        /// Role of the write in its chain.
        kind: WriteKind,
        /// The slices, each atomic.
        slices: Vec<BatchSlice>,
    },
    /// Stores junk at positions that hold nothing.
    Fill(FillRequest),
    /// Reads positions. Answered in order, and cut short at `bytes_max` of payload, but never
    /// before the first answer.
    Read {
        /// The positions.
        spans: Vec<Span>,
        /// Maximum payload in bytes (a single entry may exceed it).
        bytes_max: u32,
        /// True if the positions were just issued. The unit then waits a moment for their writes.
        waits: bool,
    },
    /// Ends all terms below the request's. Durable, and ordered after every write admitted before
    /// it.
    Seal,
    /// Announces that the request's term is decided, lists this incarnation, and opens its segment
    /// at `start`.
    Announce {
        /// Start of the open segment. From here on, a restarted unit is a full member.
        start: Position,
        /// Write mode of the open segment.
        writes: WriteMode,
    },
    /// Asks for the first position of these stripes that the unit lacks. The chain's
    /// watermark is the answer of its tail, or the lowest of all units with parallel writes.
    Watermark {
        /// Positions of the chain.
        stripes: Stripes,
    },
    /// Frees the space below `to`.
    Trim {
        /// First position kept.
        to: Position,
        /// Watermark of the log, as the client established it in this term.
        watermark: Position,
    },
    /// Lists the last positions of every stream, in the order of stream ids.
    StreamTails {
        /// Streams after this one.
        after: Option<StreamId>,
        /// Maximum number of streams.
        count_max: u32,
    },
    /// Lists the positions of one stream on this unit.
    StreamPositions {
        /// The stream.
        stream: StreamId,
        /// Range to search.
        span: Span,
        /// Maximum number of positions.
        count_max: u32,
    },
    /// Makes a durable write to a probe slot, end to end: a failing disk does not answer. Answered
    /// in any term, and by any incarnation of the server that the head names.
    Probe,
    /// Lists the damaged and unknown positions of this unit. Control only.
    Lacking {
        /// Positions of the chain.
        stripes: Stripes,
        /// First position to check.
        from: Position,
        /// Maximum number of spans.
        count_max: u32,
    },
    /// Deletes all data and formats the directory as another server. The head's term is that of a
    /// decided layout that does not list this server. Control only.
    Reset {
        /// The server's own identity, which ends.
        of: Identity,
    },
    /// Stores stream tails of another unit: a joining unit cannot learn the streams of trimmed
    /// entries from copies. Positions at or above its trim point are skipped. Control only.
    LearnStreams {
        /// Last positions per stream, as in [`UnitReply::StreamTails`].
        tails: Vec<(StreamId, Backpointers)>,
        /// True for the last page: all of them must be durable.
        last: bool,
    },
    /// Asks which of these positions the unit lacks, and makes it refuse them to the holders of
    /// their tokens for the rest of the term. Answered after every write admitted before it.
    Fence {
        /// The positions.
        spans: Vec<Span>,
        /// End of the log, as the client knows it. Nothing above it is fenced.
        end: ConfirmedEnd,
    },
    /// Asks which of these positions the unit lacks.
    Missing {
        /// The positions.
        spans: Vec<Span>,
        /// As in [`UnitRequest::Read`].
        waits: bool,
    },
    /// Sends the records of a batch before their positions are known; the payload has their bytes
    /// in order. Answered like a write once the sequencer has sent the positions.
    Post {
        /// Stamp of the first record.
        stamp: Stamp,
    },
    /// Sent by the sequencer: the positions of a batch that a client posts. Idempotent.
    Place {
        /// Name in the client's certificate.
        by: ServerName,
        /// The whole batch.
        slice: BatchSlice,
        /// The digest that the records must have, unless their writer is trusted.
        content: Option<ContentDigest>,
    },
    /// Raises the trim points of streams (GC-2). Answered once durable. Idempotent. Control only.
    TrimStreams {
        /// The trim points, at most [`crate::limits::STREAM_TAILS_PAGE_MAX`].
        trims: Vec<StreamTrim>,
        /// Watermark of the log, as the client established it in this term (GC-1).
        watermark: Position,
    },
    /// Lists the trim points of streams in the order in which they last changed, so that a copier
    /// fetches each change once.
    StreamTrims {
        /// The `next` of an earlier reply of this incarnation, or 0 to list all.
        from: u64,
        /// Maximum number of streams.
        count_max: u32,
    },
    /// Stores the trim points of another unit, and the tails below them (GC-6, GC-7). Answered once
    /// durable. Idempotent. Control only.
    LearnTrims {
        /// One page, as in [`UnitReply::StreamTrims`].
        trims: Vec<(StreamTrim, Backpointers)>,
    },
    /// Stores the tombstones of another unit at positions that this one lacks. The trim points of
    /// that unit must have been sent first, in the same term (GC-6). Control only.
    CopyTombstones {
        /// The positions, in ascending order. A span may have any length.
        spans: Vec<Span>,
    },
    /// Drops the trim points and tails of deleted streams (GC-10). A stream stays if its trim point
    /// is another one, or if the unit holds a record of it. Control only.
    ForgetStreams {
        /// The streams, with the trim points at which they were found empty.
        trims: Vec<StreamTrim>,
        /// True to get the reply without dropping anything.
        check_only: bool,
    },
    /// Counts the records of streams on this unit, in the order of stream ids.
    StreamUsage {
        /// The lowest stream.
        from: StreamId,
        /// Maximum number of streams.
        count_max: u32,
        /// Range in which records count.
        span: Span,
    },
    /// Counts the payload bytes of one stream in the stripes of one chain. If the unit also holds
    /// records between those, as after a move (P12), the result may be too low, but never too high.
    StreamBytes {
        /// The stream.
        stream: StreamId,
        /// Positions at which records count.
        stripes: Stripes,
    },
    /// Lists the ranges in which the unit holds entries, by their kind. Reads no record. Control
    /// only.
    Outline {
        /// Range to describe.
        span: Span,
        /// Maximum number of ranges.
        count_max: u32,
    },
    /// Like [`UnitRequest::Reset`], but keeps the entries below `to`, the tombstones and the trim
    /// points. If the reply is lost, the description names the former identity. Control only.
    Rewind {
        /// The server's own identity, which ends.
        of: Identity,
        /// The first position whose record or junk is deleted.
        to: Position,
    },
    /// Like [`UnitRequest::Write`], for one slice of a client that is not trusted.
    WriteVouched(Box<VouchedWrite>),
    /// Sent by the sequencer: asks which of these positions are empty or hold junk (VOUCH-6).
    Unused {
        /// The positions.
        spans: Vec<Span>,
    },
    /// Asks a restarted unit whether its directory shows any sign of a loss (6.3). It refuses while
    /// it cannot ask a majority of the layout servers for its progress. Control only; idempotent.
    CheckDirectory {
        /// A term in which it is known to have been sealed. If it has a lower one, it records a
        /// loss.
        sealed_in: Term,
    },
    /// Like [`UnitRequest::StreamUsage`], but divides the bytes of each record among the streams
    /// that keep it. It needs [`FeatureLevel::STREAM_SHARES`](crate::FeatureLevel::STREAM_SHARES).
    StreamShares {
        /// Streams that get no share of a record that any other one keeps.
        yielding: Vec<StreamId>,
        /// The lowest stream.
        from: StreamId,
        /// Maximum number of streams.
        count_max: u32,
        /// Range in which records count.
        span: Span,
    },
}

impl UnitRequest {
    /// Verb for messages and metrics.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Write {
                kind: WriteKind::Copy,
                ..
            } => "copy",
            Self::Write { .. } => "write",
            Self::WriteVouched(_) => "write-vouched",
            Self::Unused { .. } => "unused",
            Self::Fill(_) => "fill",
            Self::Read { .. } => "read",
            Self::Seal => "seal",
            Self::Announce { .. } => "announce",
            Self::Watermark { .. } => "watermark",
            Self::Trim { .. } => "trim",
            Self::StreamTails { .. } => "stream-tails",
            Self::StreamPositions { .. } => "stream-positions",
            Self::Probe => "probe",
            Self::Lacking { .. } => "lacking",
            Self::Reset { .. } => "reset",
            Self::LearnStreams { .. } => "learn-streams",
            Self::Fence { .. } => "fence",
            Self::Missing { .. } => "missing",
            Self::Post { .. } => "post",
            Self::Place { .. } => "place",
            Self::TrimStreams { .. } => "trim-streams",
            Self::StreamTrims { .. } => "stream-trims",
            Self::LearnTrims { .. } => "learn-trims",
            Self::CopyTombstones { .. } => "copy-tombstones",
            Self::ForgetStreams { .. } => "forget-streams",
            Self::StreamUsage { .. } => "stream-usage",
            Self::StreamShares { .. } => "stream-shares",
            Self::StreamBytes { .. } => "stream-bytes",
            Self::Outline { .. } => "outline",
            Self::Rewind { .. } => "rewind",
            Self::CheckDirectory { .. } => "check a directory",
        }
    }
}

/// Outcome of one slice.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum WriteOutcome {
    /// Every position is durable, by this request or an equal earlier one.
    Stored,
    /// Another entry holds `position`, the first such position of the slice; none of the slice was
    /// written.
    Taken {
        /// The position.
        position: Position,
        /// The entry there.
        holder: PositionHolder,
    },
    /// Like [`WriteOutcome::Stored`], on a disk that refuses new records up to this class: ask the
    /// unit for space before deciding more of those.
    InReserve(SpaceClass),
}

/// Outcome of a fill.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FillOutcome {
    /// Positions that hold records, which stay. All others named in the fill are now durable junk.
    pub taken: Vec<(Position, crate::Stamp)>,
}

/// Content of a position, on this unit.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ReadAnswer {
    /// A record; its bytes follow in the payload.
    Data(EntryHead),
    /// Junk, with the term of the fill that decided it.
    Junk {
        /// The positions.
        span: Span,
        /// The term.
        term: Term,
    },
    /// Below the trim point of the log, like all lower positions.
    Trimmed(Span),
    /// Never written here, in this term. Says nothing about the log by itself.
    Unwritten(Span),
    /// Missing here, but perhaps written once.
    Unknown(Span),
    /// Once held here, and unreadable now. If no unit holds it, it is lost, and never filled
    /// automatically.
    Damaged(Span),
    /// Tombstones: junk, or records whose streams are all trimmed past them. Lower positions may
    /// still hold records. The unit has the trim points that explain them (GC-3).
    Collected(Span),
    /// A record with a stream that the client may not read. Its bytes are left out.
    Withheld(EntryHead),
}

impl ReadAnswer {
    /// Positions it covers.
    pub fn span(&self) -> Span {
        match self {
            Self::Data(head) | Self::Withheld(head) => Span::one(head.position),
            Self::Junk { span, .. }
            | Self::Trimmed(span)
            | Self::Collected(span)
            | Self::Unwritten(span)
            | Self::Unknown(span)
            | Self::Damaged(span) => *span,
        }
    }
}

/// The kind of the entries in one range of an outline.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum HeldKind {
    /// Records that are not known to be damaged.
    Records,
    /// Junk that was decided in this term.
    Junk(Term),
    /// Tombstones.
    Collected,
    /// Positions below the trim point of the log.
    Trimmed,
}

/// Reply to a seal: state of the unit when the lower terms ended. Nothing is added to them
/// afterwards.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct SealReply {
    /// The unit.
    pub identity: Identity,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// First position above everything it holds: data, junk and partial writes.
    pub end: Position,
    /// The trim point.
    pub trimmed: Position,
    /// Start of its membership: positions that it lacks below are unknown. None if it was restarted
    /// and no term has listed it since.
    pub member_from: Option<Position>,
    /// True if it still holds everything it ever held, as far as its store and the layout servers
    /// can tell.
    pub synced: bool,
    /// Last watermark that it received, or computed as a tail.
    pub watermark: Position,
    /// Ranges held above `watermark`, lowest first, up to a limit.
    pub held: Vec<Span>,
    /// Start of the open segment in the last announcement, with its term.
    pub announced: Option<(Term, Position)>,
}

/// Replies of a log unit.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum UnitReply {
    /// Reply to a write: one outcome per slice, in order.
    Written(Vec<WriteOutcome>),
    /// Reply to a fill.
    Filled(FillOutcome),
    /// Reply to a read: answers in order, perhaps cut short.
    Read(Vec<ReadAnswer>),
    /// Reply to a seal.
    Sealed(Box<SealReply>),
    /// Reply to an announcement.
    Announced,
    /// Reply to [`UnitRequest::Watermark`].
    Watermark(Position),
    /// Reply to a trim: the resulting trim point.
    Trimmed(Position),
    /// Reply to [`UnitRequest::StreamTails`]: streams in order.
    StreamTails {
        /// Last positions per stream on this unit, newest first; `Unknown` if the unit cannot tell.
        tails: Vec<(StreamId, Backpointers)>,
        /// True if there are more streams.
        more: bool,
    },
    /// Reply to [`UnitRequest::StreamPositions`]: positions in ascending order.
    StreamPositions {
        /// The positions.
        positions: Vec<Position>,
        /// Start of the next page; `None` at the end of the span.
        next: Option<Position>,
        /// The trim point of the stream on this unit, also if the span is empty.
        trimmed: Position,
    },
    /// Reply to a probe.
    Probed,
    /// Reply to [`UnitRequest::Lacking`]: spans in ascending order.
    Lacking {
        /// [`ReadAnswer::Unknown`] and [`ReadAnswer::Damaged`] only.
        spans: Vec<ReadAnswer>,
        /// Start of the next page; `None` at the end.
        next: Option<Position>,
    },
    /// Reply to a reset or a rewind: the new identity of the server, which no layout lists.
    Reset {
        /// Its identity.
        identity: Identity,
        /// Its incarnation.
        incarnation: Incarnation,
    },
    /// Reply to [`UnitRequest::LearnStreams`].
    StreamsLearnt,
    /// Reply to [`UnitRequest::Fence`] and [`UnitRequest::Missing`].
    Missing {
        /// The positions that the unit lacks, in ascending order. Damaged ones are not listed.
        spans: Vec<Span>,
        /// A watermark of the whole log that the unit received since its start.
        watermark: Position,
    },
    /// Reply to [`UnitRequest::Place`].
    Noted,
    /// Reply to [`UnitRequest::TrimStreams`] and [`UnitRequest::LearnTrims`].
    StreamsTrimmed,
    /// Reply to [`UnitRequest::StreamTrims`].
    StreamTrims {
        /// Trim points, each with the last positions of its stream on this unit.
        trims: Vec<(StreamTrim, Backpointers)>,
        /// The `from` that lists the next page, and later changes.
        next: u64,
        /// True if there are more streams now.
        more: bool,
    },
    /// Reply to [`UnitRequest::CopyTombstones`].
    TombstonesCopied,
    /// Reply to [`UnitRequest::ForgetStreams`]: the streams of which the unit holds no record, and
    /// whose trim point was the named one or absent.
    StreamsForgotten(Vec<StreamId>),
    /// Reply to [`UnitRequest::StreamUsage`] and [`UnitRequest::StreamShares`].
    StreamUsage {
        /// Streams that have a record or a trim point, or once had a record.
        streams: Vec<StreamUsage>,
        /// Start of the next page; `None` at the end.
        next: Option<StreamId>,
    },
    /// Reply to [`UnitRequest::StreamBytes`].
    StreamBytes(u64),
    /// Reply to [`UnitRequest::Outline`].
    Outline {
        /// The ranges, in ascending order. The unit lacks the positions between them.
        held: Vec<(Span, HeldKind)>,
        /// Start of the next page: the end of the span after the last one.
        next: Position,
    },
    /// Reply to [`UnitRequest::WriteVouched`] if the slice is stored. Otherwise the reply is
    /// [`UnitReply::Written`].
    Vouched {
        /// The outcome.
        outcome: WriteOutcome,
        /// The voucher for the next unit of the chain.
        next: Voucher,
    },
    /// Reply to [`UnitRequest::Unused`].
    Unused(Vec<Span>),
    /// Reply to [`UnitRequest::CheckDirectory`].
    DirectoryChecked {
        /// True if there is no sign of a loss.
        is_intact: bool,
    },
}
