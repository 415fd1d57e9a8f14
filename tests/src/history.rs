//! The history of a run: every operation of every client, with its result. Invariants look at
//! nothing else.
//!
//! Every appended record has a unique number, from which its other bytes follow. So a read names
//! the append that wrote it, and shows any damage. An operation without a known result (a lost
//! call, an unknown outcome) stays open: it may have happened at any later time.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::sync::Mutex;
use milonga_wire::{Position, Span, StreamId, StreamLink, StreamTrim, Term};

/// The number of a record, unique in a run.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct Value(pub u64);

impl Value {
    /// The record's bytes: its number, then `filler` bytes that follow from it.
    pub fn record(self, filler: usize) -> Bytes {
        let mut bytes = self.0.to_le_bytes().to_vec();
        bytes.extend((0..filler).map(|index| self.filler(index)));
        bytes.into()
    }

    /// Parses the number of a record. Returns `None` for damaged bytes.
    pub fn of_record(record: &[u8]) -> Option<Self> {
        let (number, filler) = record.split_first_chunk()?;
        let value = Self(u64::from_le_bytes(*number));
        let whole = filler
            .iter()
            .enumerate()
            .all(|(index, byte)| *byte == value.filler(index));
        whole.then_some(value)
    }

    fn filler(self, index: usize) -> u8 {
        (self.0.wrapping_mul(0x9e37_79b9) >> 8) as u8 ^ index as u8
    }
}

/// The contents of a position, as a read returned them.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum Observation {
    /// A record.
    Data(Value),
    /// Bytes that no client appended.
    Damaged,
    /// Junk.
    Junk,
    /// Trimmed.
    Trimmed,
    /// A tombstone.
    Collected,
    /// Nothing yet, at or above the end.
    Unwritten,
    /// Unknown to every unit that answered.
    Unknown,
}

/// The outcome of one record of an append.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum AppendOutcome {
    /// Acknowledged at this position.
    At(Position),
    /// Certainly not in the log, now or later.
    Nowhere,
    /// Unknown.
    Open,
}

/// A client's call.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Call {
    /// Append records, in the order of one producer or independently.
    Append {
        /// The ordered producer, if there is one.
        producer: Option<u64>,
        /// The streams of each record.
        streams: Vec<StreamId>,
        /// The records.
        values: Vec<Value>,
    },
    /// Read one or more positions.
    Read {
        /// The first position.
        from: Position,
    },
    /// Read all records of a stream in a span.
    ReadStream {
        /// The stream.
        stream: StreamId,
        /// The span.
        span: Span,
    },
    /// Read the end of the log.
    End,
    /// Trim the log.
    Trim {
        /// The first position to keep.
        to: Position,
    },
    /// Trim one stream.
    TrimStream(StreamTrim),
}

/// The result of a call.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Completion {
    /// Of an append, per record.
    Outcomes(Vec<AppendOutcome>),
    /// Of a read.
    Entries(Vec<(Position, Observation)>),
    /// Of a read of the end.
    End {
        /// The end.
        end: Position,
        /// The sequencer's counter in the term in which the end was confirmed.
        counter: Position,
        /// That term.
        term: Term,
    },
    /// Of a trim: the trim point.
    Trimmed(Position),
    /// Of a trim of a stream.
    StreamTrimmed,
    /// An error. The outcome of an append is open then.
    Failed(String),
}

/// One operation of one client.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Operation {
    /// The client's process. A restarted client is another one.
    pub client: u64,
    /// Time of the call, as a place in the order of all events.
    pub asked: u64,
    /// The call.
    pub call: Call,
    /// Time and content of the result; `None` if the call never returned.
    pub told: Option<(u64, Completion)>,
}

impl Operation {
    /// True if the result was known before `other` was called.
    pub fn precedes(&self, other: &Self) -> bool {
        self.told
            .as_ref()
            .is_some_and(|(told, _)| *told < other.asked)
    }

    /// Every acknowledged record, with its position and the time of the acknowledgement.
    pub fn acknowledged(&self) -> impl Iterator<Item = (Value, Position, u64)> + '_ {
        let (values, fates, told) = match (&self.call, &self.told) {
            (Call::Append { values, .. }, Some((told, Completion::Outcomes(fates)))) => {
                (values.as_slice(), fates.as_slice(), *told)
            }
            _ => (&[][..], &[][..], 0),
        };
        values
            .iter()
            .zip(fates)
            .filter_map(move |(value, fate)| match fate {
                AppendOutcome::At(position) => Some((*value, *position, told)),
                AppendOutcome::Nowhere | AppendOutcome::Open => None,
            })
    }

    /// Every position read, with its contents.
    pub fn seen(&self) -> &[(Position, Observation)] {
        match &self.told {
            Some((_, Completion::Entries(entries))) => entries,
            Some(_) | None => &[],
        }
    }

    /// The requested trim point, if this is a trim of `stream`.
    pub fn trim_of(&self, stream: StreamId) -> Option<Position> {
        let Call::TrimStream(trim) = self.call else {
            return None;
        };
        (trim.stream == stream).then_some(trim.to)
    }

    /// Time of the result; `u64::MAX` if there is none.
    pub fn told_at(&self) -> u64 {
        self.told.as_ref().map_or(u64::MAX, |(told, _)| *told)
    }
}

/// The growing history of a run. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    operations: Vec<Operation>,
    events: u64,
    values: u64,
    acknowledged: u64,
    links: Links,
}

/// The stream headers of all records read, by position.
pub type Links = BTreeMap<Position, Vec<StreamLink>>;

/// An operation without a result yet.
#[derive(Debug)]
pub struct PendingCall(usize);

impl History {
    /// Issues the number of a new record.
    pub fn value(&self) -> Value {
        let mut recorded = self.0.lock();
        recorded.values += 1;
        Value(recorded.values)
    }

    /// The current time, for [`History::ask_since`].
    pub fn now(&self) -> u64 {
        let mut recorded = self.0.lock();
        recorded.events += 1;
        recorded.events
    }

    /// Records a call of `client`.
    pub fn ask(&self, client: u64, call: Call) -> PendingCall {
        self.ask_since(self.now(), client, call)
    }

    /// Records a call that began at the earlier time `asked`.
    pub fn ask_since(&self, asked: u64, client: u64, call: Call) -> PendingCall {
        let mut recorded = self.0.lock();
        recorded.operations.push(Operation {
            client,
            asked,
            call,
            told: None,
        });
        PendingCall(recorded.operations.len() - 1)
    }

    /// Records the result of a call.
    pub fn tell(&self, asked: &PendingCall, told: Completion) {
        let mut recorded = self.0.lock();
        recorded.events += 1;
        let now = recorded.events;
        let operation = &mut recorded.operations[asked.0];
        operation.told = Some((now, told));
        recorded.acknowledged += operation.acknowledged().count() as u64;
    }

    /// Records the stream headers of the record at `position`.
    pub fn link(&self, position: Position, streams: &[StreamLink]) {
        if !streams.is_empty() {
            let mut recorded = self.0.lock();
            recorded.links.insert(position, streams.to_vec());
        }
    }

    /// Stream headers of all records read.
    pub fn links(&self) -> Links {
        let recorded = self.0.lock();
        recorded.links.clone()
    }

    /// Number of acknowledged records.
    pub fn acknowledged(&self) -> u64 {
        let recorded = self.0.lock();
        recorded.acknowledged
    }

    /// All operations so far.
    pub fn operations(&self) -> Vec<Operation> {
        let recorded = self.0.lock();
        recorded.operations.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_with_a_flipped_bit_belongs_to_no_append() {
        let record = Value(77).record(20);
        assert_eq!(Value::of_record(&record), Some(Value(77)));
        for index in 8..record.len() {
            let mut damaged = record.to_vec();
            damaged[index] ^= 1;
            assert_eq!(Value::of_record(&damaged), None);
        }
        assert_eq!(Value::of_record(b"short"), None);
    }
}
