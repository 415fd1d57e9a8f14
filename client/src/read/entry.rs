//! Entries as readers get them.

use bytes::Bytes;
use milonga_wire::{Position, Stamp, StreamId, StreamLink, Term};

/// The content of one position on its whole chain.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// The position.
    pub position: Position,
    /// The content.
    pub kind: EntryKind,
}

/// The content of an entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum EntryKind {
    /// A record.
    Data {
        /// The term of the write that decided it.
        term: Term,
        /// The session, append and record number.
        stamp: Stamp,
        /// Time at which the position was issued, in milliseconds since 1970, by the sequencer's
        /// clock. It never falls along the log.
        time_ms: u64,
        /// The streams of the record, with its backpointers.
        streams: Vec<StreamLink>,
        /// The bytes of the record.
        payload: Bytes,
    },
    /// A record with a stream that this client may not read. It has the fields of
    /// [`EntryKind::Data`], except the bytes. Readers of its other streams get it in this form.
    Withheld {
        /// The term of the write that decided it.
        term: Term,
        /// The session, append and record number.
        stamp: Stamp,
        /// Time at which the position was issued, in milliseconds since 1970.
        time_ms: u64,
        /// The streams of the record, with its backpointers.
        streams: Vec<StreamLink>,
    },
    /// A filled hole.
    Junk {
        /// The term of the fill that decided it.
        term: Term,
    },
    /// Deleted by a trim, like everything below it: in the log, or in the stream that is read.
    Trimmed,
    /// Deleted because its streams were trimmed, or because it was junk. Lower positions may still
    /// hold records of other streams. Readers of streams never return it.
    Collected,
    /// At or above the end of the log, or a hole, if reads do not resolve them.
    Unwritten,
    /// Missing or damaged on the units that answered. A control client recovers it if any unit
    /// still holds it. For an offloaded record: its chunk in the archive is missing or damaged.
    Unknown,
}

impl Entry {
    /// The bytes, if this is a record.
    pub fn payload(&self) -> Option<&Bytes> {
        match &self.kind {
            EntryKind::Data { payload, .. } => Some(payload),
            _ => None,
        }
    }

    /// The time of the record in milliseconds since 1970; `None` if the entry is not a record.
    pub fn time_ms(&self) -> Option<u64> {
        match &self.kind {
            EntryKind::Data { time_ms, .. } | EntryKind::Withheld { time_ms, .. } => Some(*time_ms),
            _ => None,
        }
    }

    /// True if a trim has deleted the entry: one of the log, or those of its streams.
    pub fn is_trimmed(&self) -> bool {
        matches!(self.kind, EntryKind::Trimmed | EntryKind::Collected)
    }

    /// The backpointers in `stream`, if this is one of its records.
    pub(crate) fn link_to(&self, stream: StreamId) -> Option<&StreamLink> {
        match &self.kind {
            EntryKind::Data { streams, .. } | EntryKind::Withheld { streams, .. } => {
                streams.iter().find(|link| link.stream == stream)
            }
            _ => None,
        }
    }
}
