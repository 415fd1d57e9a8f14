//! Reads of offloaded records: those that the units have dropped, and that the archive still has.

use serde::{Deserialize, Serialize};

use crate::{BaseArchiveStatus, Position, ReadAnswer, Span, StreamId};

/// A question about offloaded records, which any archiver answers.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ArchiveQuery {
    /// Asks for the offloaded records at some positions.
    Records(RecordsQuery),
    /// Asks for a page of the streams with offloaded records, in the order of their ids.
    Streams {
        /// The last stream of the page before.
        after: Option<StreamId>,
    },
    /// Asks for the result of its last test of the base archive.
    BaseStatus,
}

/// Selects offloaded records.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct RecordsQuery {
    /// Their stream. With `None`, the archiver has to fetch the records of all streams.
    pub stream: Option<StreamId>,
    /// Their positions, ascending, in at most [`SPANS_MAX`](crate::limits::SPANS_MAX) spans.
    pub spans: Vec<Span>,
    /// The reply ends with the record that reaches this much payload. With 0, it has no record, and
    /// does not depend on the store.
    pub bytes_max: u32,
    /// The longest wait for the store. What arrives later is kept for the next request.
    pub wait_ms: u32,
}

/// The answer to an [`ArchiveQuery`]. It includes all offloads and trims that were decided before
/// the request was sent (TIER-3).
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ArchiveAnswer {
    /// The bytes of the records follow in the payload.
    Records {
        /// The positions at which the stream's records are offloaded: from its trim point to its
        /// offload point. Without a stream, a span that covers those of all streams.
        offloaded: Span,
        /// Records, and spans whose chunk is missing or damaged, in order.
        answers: Vec<ReadAnswer>,
        /// The other requested positions below this one have no such record. It lies at the first
        /// requested position if the store has not answered in time.
        next: Position,
    },
    /// Streams, each with the span from its trim point to its offload point. Empty at the end.
    Streams(Vec<(StreamId, Span)>),
    /// The archiver cannot use the store, for this reason.
    StoreFailed(String),
    /// Its access to the base archive.
    BaseStatus(BaseArchiveStatus),
}
