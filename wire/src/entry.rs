//! Entries: records, junk, and the slices in which records are sent.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::identity::{InvalidName, hex_id};
use crate::limits::{BACKPOINTERS, BATCH_RECORDS_MAX, SLICE_BYTES_MAX, STREAMS_PER_ENTRY_MAX};
use crate::{Backpointers, Position, Refusal, ServerName, Span, StreamId, StreamLink, Term};
use std::str::FromStr;

hex_id!(
    /// Client session, one per process: 96 random bits, and 32 that depend on the client's name.
    Session,
    "client session"
);

impl Session {
    /// A session of the client with that name in its certificate.
    pub fn new(client: &ServerName, mut random: [u8; 16]) -> Self {
        random[12..].copy_from_slice(&StreamId::of_name(client.as_str()).0[12..]);
        Self(random)
    }

    /// True if `client` may stamp records with it (VOUCH-7).
    pub fn belongs_to(self, client: &ServerName) -> bool {
        self == Self::new(client, self.0)
    }
}

/// Identifies one record of one append, so that an append is stored exactly once however often it
/// is retried.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// Session of the client.
    pub session: Session,
    /// Number of the append in that session.
    pub request: u64,
    /// Number of the record in that append.
    pub record: u32,
}

impl Stamp {
    /// Stamp of the record `count` further on in the same append.
    pub fn plus(self, count: u32) -> Self {
        Self {
            record: self.record.saturating_add(count),
            ..self
        }
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.session, self.request, self.record)
    }
}

impl FromStr for Stamp {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let mut parts = text.splitn(3, '-');
        let mut parse = || {
            let session = parts.next()?.parse().ok()?;
            let request = parts.next()?.parse().ok()?;
            let record = parts.next()?.parse().ok()?;
            Some(Self {
                session,
                request,
                record,
            })
        };
        parse().ok_or_else(|| InvalidName::new(text, "stamp", "session-request-record"))
    }
}

/// Content of an occupied position, as reported to a later write.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum PositionHolder {
    /// A record.
    Data(Stamp),
    /// A fill.
    Junk,
    /// A tombstone. It may have replaced the very record that is being written again (GC-9).
    Collected,
}

/// All of a record except its bytes.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct EntryHead {
    /// Position of the record.
    pub position: Position,
    /// Term of the write that decided it. Completions and copies keep it.
    pub term: Term,
    /// Stamp of the record.
    pub stamp: Stamp,
    /// Time when the position was issued, in milliseconds since 1970.
    pub time_ms: u64,
    /// Streams it belongs to, with their previous positions.
    pub streams: Vec<StreamLink>,
    /// Bytes of its payload.
    pub len: u32,
}

/// Slice of a batch: consecutive records of one append in one stripe. Atomic: if one position is
/// taken, none is written.
///
/// All records of a batch have the same streams and time; [`BatchSlice::head`] derives the
/// backpointers of each.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct BatchSlice {
    /// Position of the first record.
    pub first: Position,
    /// Term of the write that decided these entries: the request's own, except for completions and
    /// copies.
    pub term: Term,
    /// Stamp of the first record; the others count up from it.
    pub stamp: Stamp,
    /// Time when the positions were issued, in milliseconds since 1970.
    pub time_ms: u64,
    /// First position of the whole batch; `streams` refers to it.
    pub run: Position,
    /// Streams of every record in the batch, with their positions before `run`.
    pub streams: Vec<StreamLink>,
    /// Bytes of each record, in order; the payload has them one after the other.
    pub lengths: Vec<u32>,
}

impl BatchSlice {
    /// Slice of a single record, for completions and copies.
    pub fn one(head: EntryHead) -> Self {
        Self {
            first: head.position,
            term: head.term,
            stamp: head.stamp,
            time_ms: head.time_ms,
            run: head.position,
            streams: head.streams,
            lengths: vec![head.len],
        }
    }

    /// Positions it covers.
    pub fn span(&self) -> Span {
        Span::new(self.first, self.first.plus(self.lengths.len() as u64))
    }

    /// Payload bytes of all records.
    pub fn payload_bytes(&self) -> u64 {
        self.lengths.iter().map(|len| u64::from(*len)).sum()
    }

    /// Head of record `index`. Its backpointers are the records before it in the batch, then those
    /// of the token.
    pub fn head(&self, index: u32) -> EntryHead {
        let position = self.first.plus(u64::from(index));
        let streams = if position == self.run {
            self.streams.clone()
        } else {
            self.streams
                .iter()
                .map(|link| link_at(link, self.run, position))
                .collect()
        };
        EntryHead {
            position,
            term: self.term,
            stamp: self.stamp.plus(index),
            time_ms: self.time_ms,
            streams,
            len: self.lengths[index as usize],
        }
    }

    /// Heads of all records.
    pub fn heads(&self) -> impl Iterator<Item = EntryHead> + '_ {
        (0..self.lengths.len() as u32).map(|index| self.head(index))
    }

    /// Checks all limits that do not depend on state.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`] or [`Refusal::Malformed`], naming the limit.
    pub fn check(&self, entry_bytes_max: u32) -> Result<(), Refusal> {
        let records = self.lengths.len();
        let bytes = self.payload_bytes() as usize;
        let bytes_max = entry_bytes_max as usize;
        let long = self
            .lengths
            .iter()
            .find(|len| **len > entry_bytes_max)
            .map_or(0, |len| *len as usize);
        let streams = self.streams.len();
        Refusal::check_count(
            "records in a slice",
            records,
            1..=BATCH_RECORDS_MAX as usize,
        )?;
        Refusal::check_count("bytes in a record", long, 0..=bytes_max)?;
        Refusal::check_count("bytes in a slice", bytes, 0..=SLICE_BYTES_MAX)?;
        Refusal::check_count("streams of a record", streams, 0..=STREAMS_PER_ENTRY_MAX)?;
        if self.first < self.run || self.first.since(self.run) > u64::from(BATCH_RECORDS_MAX) {
            return Err(Refusal::malformed("a slice lies outside its batch"));
        }
        if self.first.0.checked_add(records as u64).is_none() {
            return Err(Refusal::malformed("a slice exceeds the largest position"));
        }
        if self.stamp.record.checked_add(records as u32).is_none() {
            return Err(Refusal::malformed(
                "a slice exceeds the largest record number",
            ));
        }
        for (index, link) in self.streams.iter().enumerate() {
            if self.streams[..index]
                .iter()
                .any(|other| other.stream == link.stream)
            {
                return Err(Refusal::malformed("a record names a stream twice"));
            }
            if link.stream == StreamId::NONE {
                return Err(Refusal::malformed(
                    "a record names the id that stands for no stream",
                ));
            }
            if let Backpointers::Known(positions) = &link.backpointers {
                let falling = positions.windows(2).all(|pair| pair[0] > pair[1]);
                let below = positions.first().is_none_or(|newest| *newest < self.run);
                if positions.len() > BACKPOINTERS || !falling || !below {
                    return Err(Refusal::malformed(
                        "backpointers must descend, from below their batch",
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Derives the link of the record at `position` from `link`, which refers to the start of the
/// batch, `start`.
fn link_at(link: &StreamLink, start: Position, position: Position) -> StreamLink {
    let own = position.since(start).min(BACKPOINTERS as u64);
    let within = (1..=own).map(|back| Position(position.0 - back));
    let before = match &link.backpointers {
        Backpointers::Known(earlier) => Backpointers::Known(
            within
                .chain(earlier.iter().copied())
                .take(BACKPOINTERS)
                .collect(),
        ),
        Backpointers::Unknown if own == BACKPOINTERS as u64 => {
            Backpointers::Known(within.collect())
        }
        Backpointers::Unknown => Backpointers::Unknown,
    };
    StreamLink {
        stream: link.stream,
        backpointers: before,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamId;

    fn slice(before: Backpointers) -> BatchSlice {
        BatchSlice {
            first: Position(12),
            term: Term(3),
            stamp: Stamp {
                session: Session([1; 16]),
                request: 7,
                record: 2,
            },
            time_ms: 0,
            run: Position(10),
            streams: vec![StreamLink {
                stream: StreamId([9; 16]),
                backpointers: before,
            }],
            lengths: vec![1, 2, 3],
        }
    }

    /// Tango (SOSP '13), "Streaming CORFU": an entry's backpointers name the last K entries of its
    /// stream.
    #[test]
    fn records_of_a_batch_come_before_the_backpointers_of_its_token() {
        let slice = slice(Backpointers::Known(vec![Position(8), Position(3)]));
        let before: Vec<Backpointers> = slice
            .heads()
            .map(|head| head.streams[0].backpointers.clone())
            .collect();
        let known = |positions: &[u64]| {
            Backpointers::Known(positions.iter().map(|p| Position(*p)).collect())
        };

        assert_eq!(
            before,
            [
                known(&[11, 10, 8, 3]),
                known(&[12, 11, 10, 8]),
                known(&[13, 12, 11, 10])
            ]
        );
        assert_eq!(slice.head(1).stamp.record, 3);
    }

    /// H39: unknown backpointers never turn into "the stream starts here".
    #[test]
    fn an_unknown_past_stays_unknown_until_the_batch_itself_covers_it() {
        let slice = BatchSlice {
            lengths: vec![1, 1, 1],
            ..slice(Backpointers::Unknown)
        };
        let before: Vec<Backpointers> = slice
            .heads()
            .map(|head| head.streams[0].backpointers.clone())
            .collect();

        assert_eq!(before[..2], [Backpointers::Unknown, Backpointers::Unknown]);
        assert_eq!(slice.check(10), Ok(()));
    }

    #[test]
    fn a_slice_over_a_bound_names_the_bound() {
        type Broken = (&'static str, fn(&mut BatchSlice));
        const LIMIT: u32 = 1 << 20;
        let too_large: [Broken; 4] = [
            ("records in a slice", |p| p.lengths.clear()),
            ("bytes in a record", |p| p.lengths[1] = LIMIT + 1),
            ("bytes in a slice", |p| {
                p.lengths = vec![LIMIT; SLICE_BYTES_MAX / LIMIT as usize + 1];
            }),
            ("streams of a record", |p| {
                p.streams = vec![p.streams[0].clone(); STREAMS_PER_ENTRY_MAX + 1];
            }),
        ];
        let malformed: [Broken; 6] = [
            ("outside its batch", |p| p.run = Position(13)),
            ("largest position", |p| {
                (p.first, p.run) = (Position(u64::MAX - 1), Position(u64::MAX - 1));
            }),
            ("largest record number", |p| p.stamp.record = u32::MAX - 1),
            ("names a stream twice", |p| {
                p.streams.push(p.streams[0].clone());
            }),
            ("must descend", |p| {
                p.streams[0].backpointers = Backpointers::Known(vec![Position(3), Position(8)]);
            }),
            ("must descend", |p| {
                p.streams[0].backpointers = Backpointers::Known(vec![Position(10)]);
            }),
        ];
        assert_eq!(slice(Backpointers::Unknown).check(LIMIT), Ok(()));
        for (why, breaks) in too_large.into_iter().chain(malformed) {
            let mut broken = slice(Backpointers::Unknown);
            breaks(&mut broken);
            let refused = broken.check(LIMIT).unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}, not {why}");
        }
    }

    #[test]
    fn a_stamp_reads_back_what_it_prints() {
        let stamp = slice(Backpointers::Unknown).stamp;
        assert_eq!(stamp.to_string().parse::<Stamp>(), Ok(stamp));
    }
}
