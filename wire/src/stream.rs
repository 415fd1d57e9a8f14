//! Streams: entries that name the same stream id, linked by backpointers.
//!
//! Source: Balakrishnan et al., *Tango* (SOSP '13), "Streaming CORFU".

use std::fmt;
use std::str::FromStr;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::Position;
use crate::identity::{InvalidName, hex_id};

hex_id!(
    /// Id of a stream, on the wire and on disk.
    StreamId,
    "stream id"
);

/// The first bytes of an id, which a stream shares with those of its snapshots.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct StreamFamily([u8; 12]);

/// The first half of the id of each stream of resumed records (4.6).
const RESUME_PREFIX: &[u8; 8] = b"resumed:";

impl StreamId {
    /// Stands for the records without a stream, in trims and in [`StreamUsage`]. No record may name
    /// it, and it has no tail.
    pub const NONE: Self = Self(*b"milonga:nostream");

    /// Stream of this name. The id is the first half of its SHA-256, so no look-up is needed, and a
    /// user that may choose names cannot choose one with the id of another's stream.
    pub fn of_name(name: &str) -> Self {
        let hash = digest(&SHA256, name.as_bytes());
        Self(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// The stream called `label` in the family of this one. So a server, which knows no objects,
    /// can give the reader of an object its snapshots.
    pub fn companion(self, label: &str) -> Self {
        Self::of_name(&format!("{label}/{self}")).with_prefix(&self.family().0)
    }

    /// The part of the id that its companions have, too.
    pub fn family(self) -> StreamFamily {
        StreamFamily(std::array::from_fn(|index| self.0[index]))
    }

    /// The stream of the records that resume the append called `name` (4.6).
    pub fn for_resume(name: &str) -> Self {
        Self::of_name(name).with_prefix(RESUME_PREFIX)
    }

    /// True for the result of [`StreamId::for_resume`].
    pub fn is_for_resume(self) -> bool {
        self.0.starts_with(RESUME_PREFIX)
    }

    fn with_prefix(mut self, prefix: &[u8]) -> Self {
        self.0[..prefix.len()].copy_from_slice(prefix);
        self
    }

    /// Stream of `text`, which is an id as printed, or a name.
    pub fn of_text(text: &str) -> Self {
        text.parse().unwrap_or_else(|_| Self::of_name(text))
    }
}

/// A use of a stream.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub enum StreamAccess {
    /// Reading or following it.
    Read,
    /// Appending to it.
    Write,
}

impl fmt::Display for StreamAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
        })
    }
}

/// Backpointers of an entry: the previous positions of the stream, newest first.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Backpointers {
    /// At most [`crate::limits::BACKPOINTERS`] positions; fewer only where the stream starts.
    Known(Vec<Position>),
    /// The sequencer did not know them, so readers must scan. Never read as "the stream starts
    /// here".
    Unknown,
}

/// One stream that an entry belongs to.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamLink {
    /// The stream.
    pub stream: StreamId,
    /// Its previous positions.
    pub backpointers: Backpointers,
}

/// The trim point of one stream. A record is deleted once all its streams are trimmed past it.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub struct StreamTrim {
    /// The stream.
    pub stream: StreamId,
    /// First position of the log at which the stream keeps its records.
    pub to: Position,
}

/// The records that a stream keeps: those at or above its own trim point and that of the log. A
/// record of several streams counts for each.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamUsage {
    /// The stream.
    pub stream: StreamId,
    /// Number of records.
    pub records: u64,
    /// Payload bytes of the records, on one replica.
    pub bytes: u64,
    /// The stream's own trim point.
    pub trimmed: Position,
    /// Position of the lowest record.
    pub first: Option<Position>,
    /// Position of the highest record.
    pub last: Option<Position>,
}

impl StreamUsage {
    /// The usage of a stream that has no records and was never trimmed.
    pub fn empty(stream: StreamId) -> Self {
        Self {
            stream,
            records: 0,
            bytes: 0,
            trimmed: Position::FIRST,
            first: None,
            last: None,
        }
    }

    /// Adds other records of the same stream.
    pub fn add(&mut self, other: &Self) {
        self.records = self.records.saturating_add(other.records);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.trimmed = self.trimmed.max(other.trimmed);
        self.first = self.first.into_iter().chain(other.first).min();
        self.last = self.last.max(other.last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of FIPS 180.
    #[test]
    fn the_id_of_a_stream_is_a_cryptographic_hash_of_its_name() {
        assert_eq!(
            StreamId::of_name("abc").to_string(),
            "ba7816bf8f01cfea414140de5dae2223"
        );
    }
}
