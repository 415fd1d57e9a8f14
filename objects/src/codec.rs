//! Encoding of records in object streams: a version, a postcard enum that only grows at its end,
//! then the object's own encoding.
//!
//! A replica that meets an unknown version or record stops that object (O3). Skipping the record
//! would leave it with a different state than replicas that know it. A record that begins with no
//! possible version is a user's, in a stream of the same name, and all replicas skip it.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_wire::limits::{ENTRY_BYTES_MAX, STREAMS_PER_ENTRY_MAX};
use milonga_wire::{Position, StreamId, Term};
use serde::{Deserialize, Serialize};

use crate::transaction::part::{ObjectPart, PartVersion};

/// First byte of every record written by this program.
pub const FORMAT_VERSION: u8 = 1;

/// Bytes of the largest update or transaction, as encoded. One that exceeds a record of the log is
/// appended in parts, and is still atomic.
pub const UPDATE_BYTES_MAX: usize = 32 << 20;

/// False for a record that no present or future version writes. Format versions end at 7, below the
/// first byte of any text or protobuf message.
pub(crate) const fn has_format_version(record: &[u8]) -> bool {
    matches!(record, [1..=7, ..])
}

const _: () = assert!(has_format_version(&[FORMAT_VERSION]), "O3");

/// A record of an object stream, with updates still encoded. The order of the variants is part of
/// the format. Byte slices follow the rest of the record, without their length.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ObjectRecord<'a> {
    /// One update of the stream's object.
    Update(#[serde(skip)] &'a [u8]),
    /// An update that takes place only if none with its key did before.
    Once(IdempotencyKey, #[serde(skip)] &'a [u8]),
    /// A transaction.
    Commit(CommitRecord),
    /// Outcome of a transaction, for replicas that cannot decide it themselves.
    Decision(TransactionDecision),
    /// A part of a snapshot.
    Chunk(#[serde(skip)] &'a [u8]),
    /// A complete snapshot.
    Manifest(SnapshotManifest),
    /// Copy of a value that a map refers to.
    Value(#[serde(skip)] &'a [u8]),
    /// One of several records of an update or a transaction.
    Wide(WideRecord, #[serde(skip)] &'a [u8]),
    /// The object was removed, and its history is about to be freed. All copies stop here.
    End,
    /// Stands for the decisions of transactions that have committed.
    Committed(Vec<ListedCommit>),
}

/// Transactions in one [`ObjectRecord::Committed`].
pub(crate) const LISTED_COMMITS_MAX: usize = 1_024;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedCommit {
    of: Position,
    /// Bit n is set if the transaction is in the n-th lowest stream of the listing record.
    streams: u64,
}

const _: () = assert!(STREAMS_PER_ENTRY_MAX <= u64::BITS as usize);

impl ListedCommit {
    pub(crate) fn new(of: Position, own: &[StreamId], all: &BTreeSet<StreamId>) -> Self {
        let numbered = (0..u64::BITS).zip(all).filter(|(_, it)| own.contains(it));
        let streams = numbered.map(|(bit, _)| 1_u64 << bit).sum();
        Self { of, streams }
    }

    fn decision(&self, all: &BTreeSet<StreamId>) -> (Vec<StreamId>, TransactionDecision) {
        let own = (0..u64::BITS)
            .zip(all)
            .filter(|(bit, _)| self.streams & (1 << bit) != 0);
        let decision = TransactionDecision {
            of: self.of,
            verdict: TransactionOutcome::Committed,
        };
        (own.map(|(_, stream)| *stream).collect(), decision)
    }
}

/// Header of a record of a large update (`wide/parts.rs`) or a wide transaction (`wide/groups.rs`).
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) enum WideRecord {
    /// Followed by a part of another record's encoding.
    Part(PartHead),
    /// Cancels the encoding with this id, unless it is complete.
    Abandon([u8; 16]),
    /// Followed by the encoding of a transaction.
    Begin,
    /// Announces a transaction to a group.
    Hold(WideId),
    /// The place of the transaction that began at a position.
    Place(Position, TransactionPlace),
    /// The outcome, if no vote precedes it.
    Vote(WideOutcome),
    /// The outcome for a group. After a commit it is followed by the encoding of its writes.
    Share(WideOutcome),
    /// All groups have their shares of the transaction that began at this position.
    Finished(Position),
}

impl WideRecord {
    /// The header, and the bytes after it; `None` for any other record.
    pub(crate) fn parse(record: &[u8]) -> Option<(Self, &[u8])> {
        match ObjectRecord::parse(record) {
            Ok(ObjectRecord::Wide(head, rest)) => Some((head, rest)),
            Ok(_) | Err(_) => None,
        }
    }

    /// The header of a record or, if that is a first part, of the encoding that it begins.
    pub(crate) fn peek(record: &[u8]) -> Option<Self> {
        let start = PartHead::of_first(record).map_or(record, |(_, part)| part);
        Self::parse(start).map(|(head, _)| head)
    }
}

/// Header of a part of a large encoding.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct PartHead {
    pub(crate) id: [u8; 16],
    /// Number of the part, from 0.
    pub(crate) number: u32,
    pub(crate) count: u32,
}

impl PartHead {
    /// The header and the bytes of `record`, if it is a first part.
    pub(crate) fn of_first(record: &[u8]) -> Option<(Self, &[u8])> {
        match WideRecord::parse(record) {
            Some((WideRecord::Part(head), part)) if head.number == 0 => Some((head, part)),
            Some(_) | None => None,
        }
    }
}

/// Identity of a wide transaction: the position and the stream of its first record.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct WideId {
    pub(crate) begin: Position,
    pub(crate) home: StreamId,
}

/// The position at which a wide transaction takes place, and the term of the record there.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct TransactionPlace {
    pub(crate) position: Position,
    pub(crate) term: Term,
}

/// Outcome of the wide transaction that began at a position.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct WideOutcome {
    pub(crate) begin: Position,
    /// `None` unless its writer has decided it.
    pub(crate) place: Option<TransactionPlace>,
    pub(crate) verdict: TransactionOutcome,
}

impl WideOutcome {
    /// The outcome of a transaction that its writer has not decided.
    pub(crate) fn late(id: WideId) -> Self {
        Self {
            begin: id.begin,
            place: None,
            verdict: TransactionOutcome::Aborted(AbortReason::Late),
        }
    }

    pub(crate) fn is_at(&self, position: Position) -> bool {
        self.place.is_some_and(|place| place.position == position)
    }
}

/// True if a record in the streams `published` may decide about one in `streams`: readers of any of
/// these streams must find the same decisions, in the same order.
pub(crate) fn is_same_set(published: &[StreamId], streams: &[StreamId]) -> bool {
    published.len() == streams.len() && streams.iter().all(|stream| published.contains(stream))
}

/// An idempotency key and its lifetime.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The key.
    pub key: Bytes,
    /// The key is remembered while the log grows by this many positions.
    pub lifetime: u64,
}

/// Identity of an object: its stream and its kind.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct ObjectId {
    /// Its stream.
    pub stream: StreamId,
    /// Its kind. One stream may feed objects of several kinds.
    pub kind: String,
}

impl std::fmt::Display for ObjectId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} in stream {}", self.kind, self.stream)
    }
}

/// A transaction. It takes place if all checked parts are unchanged.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct CommitRecord {
    /// Objects that checks and writes refer to by index.
    pub(crate) objects: Vec<ObjectId>,
    pub(crate) checks: Vec<VersionCheck>,
    pub(crate) writes: Vec<ObjectWrite>,
    /// Idempotency key, remembered by the object of the first write.
    pub(crate) once: Option<IdempotencyKey>,
}

/// A part of an object that must be unchanged.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct VersionCheck {
    pub(crate) object: u32,
    pub(crate) part: ObjectPart,
    pub(crate) seen: PartVersion,
}

/// A transaction's write to one object.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct ObjectWrite {
    pub(crate) object: u32,
    pub(crate) change: EncodedChange,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) enum EncodedChange {
    /// An update, as the object encodes it.
    Update(Bytes),
    /// Resets the object to the snapshot whose manifest is at this position.
    Reset(Position),
}

/// Outcome of the transaction at a position.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct TransactionDecision {
    pub(crate) of: Position,
    pub(crate) verdict: TransactionOutcome,
}

/// Outcome of a transaction.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum TransactionOutcome {
    /// It took place.
    Committed,
    /// It did not take place, and changed nothing.
    Aborted(AbortReason),
}

/// Reason why a transaction did not take place.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum AbortReason {
    /// A part that it had read was changed.
    Changed {
        /// The changed object.
        object: ObjectId,
        /// The changed part.
        part: ObjectPart,
        /// Version found instead of the expected one.
        found: PartVersion,
    },
    /// A transaction with the same idempotency key took place before, at this position.
    Repeated(Position),
    /// Its writer took too long: other replicas have ended it, a checked object was removed, or
    /// snapshots that it resets to may be trimmed.
    Late,
}

/// Description of a complete snapshot.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct SnapshotManifest {
    pub(crate) object: ObjectId,
    /// The snapshot holds everything of the object's stream below this position.
    pub(crate) as_of: Position,
    /// No manifest below this position makes this one void (SNAP-1), so readers need not read them.
    pub(crate) checked_below: Position,
    /// Positions of the parts, in the order of their content.
    pub(crate) chunks: Vec<Position>,
    /// The content of a small snapshot, which has no parts.
    pub(crate) inline: Bytes,
    pub(crate) bytes: u64,
    /// CRC-32 of the content.
    pub(crate) crc: u32,
    /// Written for a roll-back. Objects don't start from it.
    pub(crate) is_past: bool,
    /// Lowest position that the object's state refers to. It must stay in the log, too.
    pub(crate) refers_to: Option<Position>,
}

impl SnapshotManifest {
    pub(crate) fn lowest_part(&self) -> Option<Position> {
        self.chunks.iter().copied().min()
    }

    /// Lowest position of the object's own stream that a replica needs after a start from here.
    pub(crate) fn lowest_update(&self) -> Position {
        self.refers_to.map_or(self.as_of, |it| it.min(self.as_of))
    }

    /// Lowest position that must stay in the log for this snapshot.
    pub(crate) fn needs(&self) -> Position {
        let first = self.chunks.iter().chain(&self.refers_to).copied().min();
        if self.is_past {
            first.unwrap_or(Position(u64::MAX))
        } else {
            first.unwrap_or(self.as_of).min(self.as_of)
        }
    }
}

/// A roll-back must follow the manifests of its snapshots within this many positions. Once a later
/// snapshot is as of a position beyond that, they are not needed any more (R3).
pub(crate) const ROLL_BACK_WINDOW: u64 = 1 << 20;

/// Reason why a record of an object's stream cannot be applied.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum OperationError {
    /// A newer program wrote it.
    #[error("format version {found}; this program reads up to {FORMAT_VERSION}; use a newer one")]
    Newer {
        /// Its format version.
        found: u8,
    },
    /// The record is unknown: from a newer program, damaged by its writer, or not an object's.
    #[error("unknown operation ({0}); use a newer program, or another stream")]
    Malformed(String),
    /// The object's own code panicked. Every replica of this version stops here.
    #[error("the object's code panicked while applying it: {0}; fix the code")]
    Panicked(String),
}

impl OperationError {
    pub(crate) fn malformed(why: impl ToString) -> Self {
        Self::Malformed(why.to_string())
    }
}

/// An encoding exceeds its limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct TooLarge {
    pub(crate) what: &'static str,
    pub(crate) asked: usize,
    pub(crate) limit: usize,
}

impl ObjectRecord<'_> {
    /// Parses a record. Total: any bytes give a record or an error.
    pub(crate) fn parse(bytes: &[u8]) -> Result<ObjectRecord<'_>, OperationError> {
        let (version, rest) = bytes
            .split_first()
            .ok_or_else(|| OperationError::malformed("an empty record"))?;
        if *version > FORMAT_VERSION {
            return Err(OperationError::Newer { found: *version });
        }
        if *version == 0 {
            return Err(OperationError::malformed("format version 0"));
        }

        let (mut record, rest) =
            postcard::take_from_bytes(rest).map_err(OperationError::malformed)?;
        match &mut record {
            ObjectRecord::Update(bytes)
            | ObjectRecord::Once(_, bytes)
            | ObjectRecord::Chunk(bytes)
            | ObjectRecord::Wide(_, bytes)
            | ObjectRecord::Value(bytes) => *bytes = rest,
            ObjectRecord::Commit(commit) => commit.check().and(check_end(rest))?,
            ObjectRecord::Committed(all) if all.len() > LISTED_COMMITS_MAX => {
                return Err(OperationError::malformed("too many outcomes"));
            }
            ObjectRecord::Decision(_)
            | ObjectRecord::Committed(_)
            | ObjectRecord::Manifest(_)
            | ObjectRecord::End => {
                check_end(rest)?;
            }
        }
        Ok(record)
    }

    /// The outcomes that this record of `streams` publishes, each with the streams that it is for.
    pub(crate) fn decisions(
        self,
        streams: Vec<StreamId>,
    ) -> Vec<(Vec<StreamId>, TransactionDecision)> {
        if let Self::Decision(decision) = self {
            return vec![(streams, decision)];
        }
        let Self::Committed(listed) = self else {
            return vec![];
        };

        let streams = streams.into_iter().collect();
        listed.iter().map(|it| it.decision(&streams)).collect()
    }
}

fn check_end(rest: &[u8]) -> Result<(), OperationError> {
    match rest.len() {
        0 => Ok(()),
        len => Err(OperationError::malformed(format!("{len} bytes too many"))),
    }
}

impl CommitRecord {
    /// The encoded updates of the object that is written first.
    pub(crate) fn first_updates(&self) -> impl Iterator<Item = &Bytes> {
        let is_own = |write: &&ObjectWrite| write.object == self.writes[0].object;
        (self.writes.iter().filter(is_own)).filter_map(|write| match &write.change {
            EncodedChange::Update(update) => Some(update),
            EncodedChange::Reset(_) => None,
        })
    }

    /// Parses a record; `None` unless it is a transaction.
    pub(crate) fn parse(record: &[u8]) -> Option<Self> {
        match ObjectRecord::parse(record) {
            Ok(ObjectRecord::Commit(commit)) => Some(commit),
            Ok(_) | Err(_) => None,
        }
    }

    /// The streams of the written objects, in order.
    pub(crate) fn written_streams(&self) -> Vec<StreamId> {
        let written = self.writes.iter().map(|it| self.object(it.object).stream);
        written.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// True if it checks and writes only objects of `streams`. A transaction that goes beyond the
    /// streams of its record has no effect and no outcome (AUTH-42).
    pub(crate) fn is_within(&self, streams: &[StreamId]) -> bool {
        let checked = self.checks.iter().map(|check| check.object);
        let mut all = checked.chain(self.writes.iter().map(|write| write.object));
        all.all(|number| streams.contains(&self.object(number).stream))
    }

    /// True if other objects need the history of `stream` until the outcome is published.
    pub(crate) fn depends_on(&self, stream: StreamId) -> bool {
        !self.needs_no_decision() && self.decided_by().iter().any(|it| it.stream == stream)
    }

    /// Checks all object indices, so that later lookups cannot panic.
    fn check(&self) -> Result<(), OperationError> {
        let checked = self.checks.iter().map(|check| check.object);
        let mut all = checked.chain(self.writes.iter().map(|write| write.object));
        let known = self.objects.len() as u64;
        if all.any(|object| u64::from(object) >= known) || self.writes.is_empty() {
            return Err(OperationError::malformed(
                "a transaction that names no object",
            ));
        }
        Ok(())
    }

    /// Objects that are needed to decide the transaction.
    pub(crate) fn decided_by(&self) -> BTreeSet<&ObjectId> {
        let key_holder = self.once.as_ref().and(self.writes.first());
        let numbers = self
            .checks
            .iter()
            .map(|check| check.object)
            .chain(key_holder.map(|write| write.object));
        numbers.map(|number| self.object(number)).collect()
    }

    /// The only object that is checked and written, if there is one. All replicas of it can decide
    /// the transaction, so its outcome is not published.
    pub(crate) fn sole_object(&self) -> Option<&ObjectId> {
        let mut decided_by = self.decided_by().into_iter();
        let only = decided_by.next().filter(|_| decided_by.next().is_none())?;
        let mut written = self.writes.iter().map(|write| self.object(write.object));
        written.all(|object| object == only).then_some(only)
    }

    /// True if every replica of a written object can decide the transaction.
    pub(crate) fn needs_no_decision(&self) -> bool {
        self.decided_by().is_empty() || self.sole_object().is_some()
    }

    /// True if a snapshot that it resets to may already be trimmed.
    pub(crate) fn is_late(&self, position: Position) -> bool {
        self.writes.iter().any(|write| match write.change {
            EncodedChange::Reset(manifest) => manifest.plus(ROLL_BACK_WINDOW) < position,
            EncodedChange::Update(_) => false,
        })
    }

    pub(crate) fn object(&self, number: u32) -> &ObjectId {
        &self.objects[number as usize]
    }
}

/// Decodes an update. Total.
pub(crate) fn decode<'a, U: Deserialize<'a>>(bytes: &'a [u8]) -> Result<U, OperationError> {
    let (update, rest) = postcard::take_from_bytes(bytes).map_err(OperationError::malformed)?;
    check_end(rest).map(|()| update)
}

/// Encodes a value by itself, as transactions carry updates.
pub(crate) fn bytes_of<T: Serialize>(plain: &T) -> Vec<u8> {
    postcard::to_vec(plain).expect(PLAIN)
}

const PLAIN: &str = "it is plain data, and memory is all that a vector needs";

/// Names the kind of a record in an object's stream. Transactions, decisions and manifests are
/// parsed completely; of other records, only the header.
///
/// # Errors
/// [`OperationError`] if the record is unknown.
pub fn kind_of_record(bytes: &[u8]) -> Result<&'static str, OperationError> {
    Ok(match ObjectRecord::parse(bytes)? {
        ObjectRecord::Update(_) | ObjectRecord::Once(..) => "update",
        ObjectRecord::Commit(_) => "transaction",
        ObjectRecord::Decision(_) | ObjectRecord::Committed(_) => "decision",
        ObjectRecord::Chunk(..) => "part of a snapshot",
        ObjectRecord::Manifest(_) => "snapshot",
        ObjectRecord::Value(_) => "value",
        ObjectRecord::End => "end of an object",
        ObjectRecord::Wide(WideRecord::Part(_) | WideRecord::Abandon(_), _) => "part of an update",
        ObjectRecord::Wide(..) => "part of a transaction",
    })
}

/// Encodes an update.
pub(crate) fn update<U: Serialize>(update: &U) -> Result<Bytes, TooLarge> {
    with_update(&ObjectRecord::Update(b""), update)
}

/// Encodes an update with an idempotency key.
pub(crate) fn once<U: Serialize>(once: IdempotencyKey, update: &U) -> Result<Bytes, TooLarge> {
    with_update(&ObjectRecord::Once(once, b""), update)
}

pub(crate) fn commit(commit: CommitRecord) -> Result<Bytes, TooLarge> {
    let record = begin(&ObjectRecord::Commit(commit));
    checked("a transaction", record, UPDATE_BYTES_MAX)
}

/// Encodes some of the writes of a transaction, whose size was checked.
pub(crate) fn share(writes: CommitRecord) -> Vec<u8> {
    begin(&ObjectRecord::Commit(writes))
}

pub(crate) fn end() -> Bytes {
    begin(&ObjectRecord::End).into()
}

pub(crate) fn wide(head: WideRecord, rest: &[u8]) -> Bytes {
    [&begin(&ObjectRecord::Wide(head, b"")), rest]
        .concat()
        .into()
}

pub(crate) fn decision(decision: TransactionDecision) -> Result<Bytes, TooLarge> {
    with_bytes("a decision", &ObjectRecord::Decision(decision), b"")
}

pub(crate) fn committed(listed: Vec<ListedCommit>) -> Bytes {
    begin(&ObjectRecord::Committed(listed)).into()
}

pub(crate) fn manifest(manifest: SnapshotManifest) -> Result<Bytes, TooLarge> {
    let head = ObjectRecord::Manifest(manifest);
    with_bytes("a manifest of a snapshot", &head, b"")
}

pub(crate) fn value(value: &[u8]) -> Result<Bytes, TooLarge> {
    with_bytes("a value", &ObjectRecord::Value(b""), value)
}

pub(crate) fn chunk(part: &[u8]) -> Result<Bytes, TooLarge> {
    with_bytes("a part of a snapshot", &ObjectRecord::Chunk(b""), part)
}

fn with_update<U: Serialize>(head: &ObjectRecord<'_>, update: &U) -> Result<Bytes, TooLarge> {
    let mut bytes = begin(head);
    // Else a field behind a large value would copy it into a buffer of twice the size.
    bytes.reserve_exact(postcard::serialized_size(update).expect(PLAIN));
    let bytes = postcard::serialize_with_flavor(update, bytes);
    checked("an update", bytes.expect(PLAIN), UPDATE_BYTES_MAX)
}

fn with_bytes(what: &'static str, head: &ObjectRecord<'_>, rest: &[u8]) -> Result<Bytes, TooLarge> {
    let mut bytes = begin(head);
    bytes.extend_from_slice(rest);
    checked(what, bytes, ENTRY_BYTES_MAX)
}

fn begin(head: &ObjectRecord<'_>) -> Vec<u8> {
    // Room for a small record, which would take several allocations otherwise.
    let mut bytes = Vec::with_capacity(256);
    bytes.push(FORMAT_VERSION);
    postcard::serialize_with_flavor(head, bytes).expect(PLAIN)
}

fn checked(what: &'static str, record: Vec<u8>, limit: usize) -> Result<Bytes, TooLarge> {
    let asked = record.len();
    if asked > limit {
        return Err(TooLarge { what, asked, limit });
    }
    Ok(Bytes::from(record))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::map::MapUpdate;

    fn put() -> MapUpdate {
        MapUpdate::Put {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
        }
    }

    fn update_in(bytes: &[u8]) -> Result<MapUpdate, OperationError> {
        match ObjectRecord::parse(bytes)? {
            ObjectRecord::Update(update) => decode(update),
            other => panic!("{other:?}"),
        }
    }

    /// Old logs must stay readable: these bytes never change.
    #[test]
    fn record_encodings_never_change() {
        let bytes = update(&put()).unwrap();
        assert_eq!(bytes.as_ref(), [1, 0, 0, 1, b'k', 1, b'v']);
        assert_eq!(update_in(&bytes), Ok(put()));

        let key = IdempotencyKey {
            key: Bytes::from_static(b"i"),
            lifetime: 5,
        };
        let bytes = once(key.clone(), &put()).unwrap();
        assert_eq!(bytes.as_ref(), [1, 1, 1, b'i', 5, 0, 1, b'k', 1, b'v']);

        let named = ObjectId {
            stream: StreamId([9; 16]),
            kind: "m".to_owned(),
        };
        let seen = PartVersion {
            count: 1,
            newest: Some(Position(7)),
        };
        let part = ObjectPart::Key(Bytes::from_static(b"k"));
        let whole = CommitRecord {
            objects: vec![named.clone()],
            checks: vec![VersionCheck {
                object: 0,
                part: part.clone(),
                seen,
            }],
            writes: vec![ObjectWrite {
                object: 0,
                change: EncodedChange::Update(Bytes::from_static(b"u")),
            }],
            once: Some(key),
        };
        let bytes = commit(whole.clone()).unwrap();
        let mut expected = vec![1, 2, 1, 16];
        expected.extend([9; 16]);
        expected.extend([
            1, b'm', 1, 0, 1, 1, b'k', 1, 1, 7, 1, 0, 0, 1, b'u', 1, 1, b'i', 5,
        ]);
        assert_eq!(bytes.as_ref(), expected);
        assert!(
            matches!(ObjectRecord::parse(&bytes), Ok(ObjectRecord::Commit(read)) if read == whole)
        );

        let changed = AbortReason::Changed {
            object: named,
            part,
            found: seen,
        };
        let bytes = decision(TransactionDecision {
            of: Position(300),
            verdict: TransactionOutcome::Aborted(changed),
        })
        .unwrap();
        let mut expected = vec![1, 3, 172, 2, 1, 0, 16];
        expected.extend([9; 16]);
        expected.extend([1, b'm', 1, 1, b'k', 1, 1, 7]);
        assert_eq!(bytes.as_ref(), expected);

        assert_eq!(chunk(b"p").unwrap().as_ref(), [1, 4, b'p']);
        assert_eq!(value(b"v").unwrap().as_ref(), [1, 6, b'v']);
        let part = PartHead {
            id: [9; 16],
            number: 2,
            count: 3,
        };
        let expected = [&[1, 7, 0][..], &[9; 16], &[2, 3, b'p']].concat();
        assert_eq!(wide(WideRecord::Part(part), b"p"), expected);
        assert_eq!(end().as_ref(), [1, 8]);
    }

    /// O3: a record of a newer program stops an older one with a typed error.
    #[test]
    fn a_newer_version_and_an_unknown_record_are_typed_errors() {
        assert_eq!(
            update_in(&[2, 0, 0]),
            Err(OperationError::Newer { found: 2 })
        );
        let nothing_written = [1, 2, 0, 0, 0, 0];
        let no_such_object = [1, 2, 0, 0, 1, 0, 0, 0, 0];
        for unknown in [
            &[1, 99, 0][..],
            &[1, 0, 99],
            &[0],
            &[],
            &[1, 0, 1, 1, b'k', 0],
            &nothing_written,
            &no_such_object,
        ] {
            let error = update_in(unknown);
            assert!(
                matches!(error, Err(OperationError::Malformed(_))),
                "{unknown:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100), head in 0_u8..9) {
            let _ = ObjectRecord::parse(&bytes);
            let _ = decode::<MapUpdate>(&bytes);
            let mut versioned = vec![FORMAT_VERSION, head];
            versioned.extend(bytes);
            let _ = ObjectRecord::parse(&versioned);
        }
    }
}
