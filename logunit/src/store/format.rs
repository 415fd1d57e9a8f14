//! Format of a data file. Pure: no file is accessed.
//!
//! ```text
//! file    header (one page) │ batch │ batch │ … │ free │ footer │ trailer   (see `footer.rs`)
//! batch   head │ record │ record │ …                              each starts at a multiple of 8
//! record  head │ streams │ payload
//! ```
//! - F1 Checksums of heads start from the cluster, the server, the file's number and its salt.
//!   Records of other files, and old ones in a recycled file, do not verify.
//! - F2 A record's head contains the checksum of its payload, a batch's head one of all record
//!   heads. So a batch verifies only if every byte of its records does.
//! - F3 The salt is random, created with the file and secret, so no payload can contain a valid
//!   head.
//! - F4 Each batch head contains the whole durable state besides entries, so the newest batch
//!   suffices to restore it.
//!
//! Numbers are little-endian.

use std::ops::Range;

use crc32fast::Hasher;
use milonga_wire::limits::{BACKPOINTERS, STREAMS_PER_ENTRY_MAX};
use milonga_wire::{
    Backpointers, ClusterId, EntryHead, Identity, Payload, Position, Session, Span, Stamp,
    StreamId, StreamLink, Term,
};
use serde::{Deserialize, Serialize};

use crate::storage::{StorageChange, StreamChange};

/// Version of all files in a directory.
pub const FORMAT_VERSION: u32 = 5;

/// Size of a file's header. Writes are rounded up to multiples of it.
pub(super) const PAGE: u64 = 4_096;
/// Alignment of batches and records.
pub(super) const ALIGN: u64 = 8;
pub(super) const BATCH_HEAD: usize = 104;
pub(super) const RECORD_HEAD: usize = 72;
/// Size of a stream in a record, with all backpointers.
pub(super) const LINK_BYTES_MAX: usize = 17 + 8 * BACKPOINTERS;

const FILE_MAGIC: [u8; 8] = *b"mlngdata";
const BATCH_TAG: u32 = 0x4241_5443;

pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(array(bytes, at))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array(bytes, at))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array(bytes, at))
}

/// `N` bytes from `at`. The caller has checked the length.
pub(super) fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

/// Appends `value` as postcard.
pub(super) fn put_encoded(out: &mut Vec<u8>, value: &impl Serialize) {
    postcard::serialize_with_flavor(value, out).expect("a vector takes any plain value");
}

pub(super) fn aligned(len: u64) -> u64 {
    len.next_multiple_of(ALIGN)
}

fn crc(start: u32, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(start);
    hasher.update(bytes);
    hasher.finalize()
}

/// The checksum of a payload by itself.
pub(super) fn payload_crc(payload: &Payload) -> u32 {
    let mut hasher = Hasher::new();
    for chunk in payload.chunks() {
        hasher.update(chunk);
    }
    hasher.finalize()
}

/// Owner of a directory.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct Owner {
    pub(super) cluster: ClusterId,
    pub(super) identity: Identity,
}

/// Start value of all checksums in one data file (F1).
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct FileKey {
    pub(super) number: u64,
    /// Place among the files (INDEX-1): its number, or for a file of survivors the highest rank of
    /// those that it replaces.
    pub(super) rank: u64,
    pub(super) salt: u64,
    seed: u32,
    tag: u32,
}

impl FileKey {
    pub(super) fn new(owner: Owner, number: u64, salt: u64) -> Self {
        let mut bytes = Vec::with_capacity(48);
        bytes.extend_from_slice(&owner.cluster.0);
        bytes.extend_from_slice(&owner.identity.0);
        bytes.extend_from_slice(&number.to_le_bytes());
        bytes.extend_from_slice(&salt.to_le_bytes());
        Self {
            number,
            rank: number,
            salt,
            seed: crc(0, &bytes),
            tag: (salt >> 32) as u32 ^ salt as u32,
        }
    }

    pub(super) fn with_rank(self, rank: u64) -> Self {
        Self { rank, ..self }
    }

    /// True for a file of survivors.
    pub(super) fn is_moved(&self) -> bool {
        self.rank != self.number
    }

    /// Checksum of `bytes` in this file.
    pub(super) fn crc(&self, bytes: &[u8]) -> u32 {
        crc(self.seed, bytes)
    }

    /// True if four bytes may start a head of this file: a cheap test.
    pub(super) fn is_tag(&self, bytes: &[u8]) -> bool {
        bytes.len() >= 4 && matches!(u32_at(bytes, 0) ^ self.tag, 0 | BATCH_TAG)
    }
}

/// Why a file cannot be used.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum BadFile {
    #[error("its header is damaged")]
    Damaged,
    #[error("its content is damaged")]
    Content,
    #[error("it has format version {0}")]
    Version(u32),
    #[error("it belongs to server {} of cluster {}", .0.identity, .0.cluster)]
    Foreign(Owner),
    #[error("its header says it is file {0}")]
    Number(u64),
}

/// Start of a file: magic, version, and what follows in this order.
pub(super) struct FileHead {
    pub(super) word: u32,
    pub(super) owner: Owner,
    pub(super) numbers: [u64; 3],
}

impl FileHead {
    /// Size without the checksum, which comes next or later.
    pub(super) const BYTES: usize = 72;

    pub(super) fn encode(&self, magic: [u8; 8], out: &mut [u8]) {
        out[0..8].copy_from_slice(&magic);
        out[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&self.word.to_le_bytes());
        out[16..32].copy_from_slice(&self.owner.cluster.0);
        out[32..48].copy_from_slice(&self.owner.identity.0);
        for (slot, number) in out[48..Self::BYTES]
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .zip(self.numbers)
        {
            slot.copy_from_slice(&number.to_le_bytes());
        }
    }

    /// Decodes the head of a file of `owner`, with the checksum of all bytes before at `sum_at`.
    pub(super) fn decode(
        bytes: &[u8],
        magic: [u8; 8],
        sum_at: usize,
        owner: Owner,
    ) -> Result<Self, BadFile> {
        // The checksum has the same place in every version, so damage is not taken for another
        // version.
        if bytes.len() < sum_at + 4
            || bytes[0..8] != magic
            || u32_at(bytes, sum_at) != crc(0, &bytes[..sum_at])
        {
            return Err(BadFile::Damaged);
        }

        let version = u32_at(bytes, 8);
        if version != FORMAT_VERSION {
            return Err(BadFile::Version(version));
        }

        let found = Owner {
            cluster: ClusterId(array(bytes, 16)),
            identity: Identity(array(bytes, 32)),
        };
        if found != owner {
            return Err(BadFile::Foreign(found));
        }
        Ok(Self {
            word: u32_at(bytes, 12),
            owner,
            numbers: [48, 56, 64].map(|at| u64_at(bytes, at)),
        })
    }
}

/// A file of one page: its head and checksum.
pub(super) fn head_page(head: &FileHead, magic: [u8; 8]) -> Vec<u8> {
    let mut page = vec![0; PAGE as usize];
    head.encode(magic, &mut page);
    let sum = crc(0, &page[..FileHead::BYTES]);
    page[FileHead::BYTES..FileHead::BYTES + 4].copy_from_slice(&sum.to_le_bytes());
    page
}

/// Header of a data file: one page, synced before the first batch.
pub(super) fn file_header(owner: Owner, key: &FileKey, size: u64) -> Vec<u8> {
    let numbers = [key.number, key.salt, size];
    let word = u32::try_from(key.number - key.rank).unwrap_or(u32::MAX);
    head_page(
        &FileHead {
            word,
            owner,
            numbers,
        },
        FILE_MAGIC,
    )
}

/// Returns the key in the header `page` of file `number` of `owner`.
pub(super) fn read_file_header(page: &[u8], owner: Owner, number: u64) -> Result<FileKey, BadFile> {
    let head = FileHead::decode(page, FILE_MAGIC, FileHead::BYTES, owner)?;
    let rank = number.saturating_sub(head.word.into());
    match head.numbers {
        [found, salt, _] if found == number => {
            Ok(FileKey::new(owner, number, salt).with_rank(rank))
        }
        [other, ..] => Err(BadFile::Number(other)),
    }
}

/// The size with which a data file was created, by its header `page`.
pub(super) fn created_size(page: &[u8], owner: Owner) -> Option<u64> {
    let head = FileHead::decode(page, FILE_MAGIC, FileHead::BYTES, owner);
    head.ok().map(|head| head.numbers[2])
}

/// State that survives a restart, besides entries.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct StoreState {
    pub(super) term: Term,
    pub(super) trimmed: Position,
    pub(super) watermark: Position,
    pub(super) end: Position,
    pub(super) listed: bool,
    /// Time of the highest record.
    pub(super) latest_ms: u64,
    /// Number of the last batch with a note.
    pub(super) noted: u64,
    /// Number of the last checkpoint.
    pub(super) checkpoint: u64,
}

impl StoreState {
    pub(super) const BYTES: usize = 60;

    /// The maximum of both, since no value ever falls, except the time as the end rises.
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            term: self.term.max(other.term),
            trimmed: self.trimmed.max(other.trimmed),
            watermark: self.watermark.max(other.watermark),
            end: self.end.max(other.end),
            listed: self.listed || other.listed,
            latest_ms: (self.end, self.latest_ms)
                .max((other.end, other.latest_ms))
                .1,
            noted: self.noted.max(other.noted),
            checkpoint: self.checkpoint.max(other.checkpoint),
        }
    }

    pub(super) fn encode(self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        out[0..4].copy_from_slice(&u32::from(self.listed).to_le_bytes());
        let numbers = [
            self.term.0,
            self.trimmed.0,
            self.watermark.0,
            self.end.0,
            self.latest_ms,
            self.noted,
            self.checkpoint,
        ];
        for (slot, number) in out[4..].as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
            slot.copy_from_slice(&number.to_le_bytes());
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        Self {
            listed: u32_at(bytes, 0) != 0,
            term: Term(u64_at(bytes, 4)),
            trimmed: Position(u64_at(bytes, 12)),
            watermark: Position(u64_at(bytes, 20)),
            end: Position(u64_at(bytes, 28)),
            latest_ms: u64_at(bytes, 36),
            noted: u64_at(bytes, 44),
            checkpoint: u64_at(bytes, 52),
        }
    }
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct BatchHead {
    /// Number of the batch, ascending over all files. Never reused, even after a torn batch.
    pub(super) sequence: u64,
    /// Number of the previous batch, which was synced before this one was written.
    pub(super) synced: u64,
    /// Size of the whole batch.
    pub(super) bytes: u32,
    /// Number of records.
    pub(super) count: u32,
    /// Checksum of the records' checksums.
    pub(super) digest: u32,
    /// State once the batch is durable.
    pub(super) state: StoreState,
}

impl BatchHead {
    pub(super) fn encode(&self, key: &FileKey, out: &mut [u8]) {
        out[0..4].copy_from_slice(&(key.tag ^ BATCH_TAG).to_le_bytes());
        out[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        out[16..24].copy_from_slice(&self.synced.to_le_bytes());
        out[24..28].copy_from_slice(&self.bytes.to_le_bytes());
        out[28..32].copy_from_slice(&self.count.to_le_bytes());
        out[32..36].copy_from_slice(&self.digest.to_le_bytes());
        out[36..96].copy_from_slice(&self.state.encode());
        out[96..104].copy_from_slice(&key.number.to_le_bytes());
        let sum = key.crc(&out[8..BATCH_HEAD]);
        out[4..8].copy_from_slice(&sum.to_le_bytes());
    }

    /// The head at the start of `bytes`, if that is one of this file.
    pub(super) fn decode(key: &FileKey, bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..BATCH_HEAD)?;
        if u32_at(bytes, 0) != key.tag ^ BATCH_TAG || u32_at(bytes, 4) != key.crc(&bytes[8..]) {
            return None;
        }

        let head = Self {
            sequence: u64_at(bytes, 8),
            synced: u64_at(bytes, 16),
            bytes: u32_at(bytes, 24),
            count: u32_at(bytes, 28),
            digest: u32_at(bytes, 32),
            state: StoreState::decode(&bytes[36..]),
        };
        let sane = head.bytes as usize >= BATCH_HEAD && u64::from(head.bytes) % ALIGN == 0;
        sane.then_some(head)
    }
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) enum RecordKind {
    /// A user's record, with its time.
    Data(Stamp, u64),
    /// Junk from the record's position up to this one, exclusive.
    Junk(Position),
    /// The data files that exist, with their ends: part of the first batch of a file.
    Files,
    /// A [`StreamNote`].
    Note,
}

/// The changes of streams in one batch.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StreamNote {
    /// Number of its batch.
    pub(super) batch: u64,
    /// Number of the batch with the note before.
    pub(super) previous: u64,
    pub(super) changes: Vec<StreamChange>,
}

const KIND_DATA: u8 = 1;
const KIND_JUNK: u8 = 2;
const KIND_FILES: u8 = 3;
const KIND_NOTE: u8 = 4;

/// Head of a record, without its streams. The offsets of its fields:
///
/// ```text
///  0 tag        16 term                       48 record number     60 bytes of streams
///  4 checksum   24 session, or end of junk    52 bytes of payload  62 kind
///  8 position   40 request                    56 payload checksum  64 time
/// ```
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct RecordHead {
    pub(super) kind: RecordKind,
    pub(super) position: Position,
    pub(super) term: Term,
    pub(super) len: u32,
    pub(super) payload_crc: u32,
    pub(super) streams_bytes: u16,
    /// Its checksum, which is part of the batch's digest.
    pub(super) crc: u32,
}

impl RecordHead {
    /// Size of the whole record, without padding.
    pub(super) fn bytes(&self) -> u64 {
        self.payload_at() + u64::from(self.len)
    }

    /// Offset of the payload in the record.
    pub(super) fn payload_at(&self) -> u64 {
        RECORD_HEAD as u64 + u64::from(self.streams_bytes)
    }

    /// The place of the payload in the record.
    pub(super) fn payload_range(&self) -> Range<usize> {
        self.payload_at() as usize..self.bytes() as usize
    }

    /// The positions it covers.
    pub(super) fn span(&self) -> Span {
        match self.kind {
            RecordKind::Data(..) => Span::one(self.position),
            RecordKind::Junk(end) => Span::new(self.position, end),
            RecordKind::Files | RecordKind::Note => Span::default(),
        }
    }

    /// True if `bytes` start with the tag of a head of this file: a cheap test before
    /// [`RecordHead::decode`].
    pub(super) fn is_tagged(key: &FileKey, bytes: &[u8]) -> bool {
        bytes.len() >= RECORD_HEAD && u32_at(bytes, 0) == key.tag
    }

    /// The head at the start of `bytes`, which include the streams, if that is one of this file.
    pub(super) fn decode(key: &FileKey, bytes: &[u8]) -> Option<Self> {
        if !Self::is_tagged(key, bytes) {
            return None;
        }

        let streams_bytes = u16_at(bytes, 60);
        let whole = bytes.get(8..RECORD_HEAD + usize::from(streams_bytes))?;
        let crc = u32_at(bytes, 4);
        if crc != key.crc(whole) {
            return None;
        }

        let kind = match bytes[62] {
            KIND_DATA => {
                let stamp = Stamp {
                    session: Session(array(bytes, 24)),
                    request: u64_at(bytes, 40),
                    record: u32_at(bytes, 48),
                };
                RecordKind::Data(stamp, u64_at(bytes, 64))
            }
            KIND_JUNK => RecordKind::Junk(Position(u64_at(bytes, 24))),
            KIND_FILES => RecordKind::Files,
            KIND_NOTE => RecordKind::Note,
            _ => return None,
        };

        Some(Self {
            kind,
            position: Position(u64_at(bytes, 8)),
            term: Term(u64_at(bytes, 16)),
            len: u32_at(bytes, 52),
            payload_crc: u32_at(bytes, 56),
            streams_bytes,
            crc,
        })
    }

    /// True if `payload` has the right checksum.
    pub(super) fn verifies(&self, payload: &[u8]) -> bool {
        payload.len() == self.len as usize && crc(0, payload) == self.payload_crc
    }

    /// Converts it to the wire's type, with its streams; `None` if it is not a user's record.
    pub(super) fn entry(&self, streams: Vec<StreamLink>) -> Option<EntryHead> {
        let RecordKind::Data(stamp, time_ms) = self.kind else {
            return None;
        };
        Some(EntryHead {
            position: self.position,
            term: self.term,
            stamp,
            time_ms,
            streams,
            len: self.len,
        })
    }

    /// Size of the record whose head `bytes` start with, with or without payload. The head is not
    /// verified yet.
    pub(super) fn bytes_at(bytes: &[u8], whole: bool) -> u64 {
        let payload = if whole { u32_at(bytes, 52) } else { 0 };
        RECORD_HEAD as u64 + u64::from(u16_at(bytes, 60)) + u64::from(payload)
    }

    /// Size of a record in [`BatchBuffer::entry`], with padding.
    pub(super) fn bytes_for(head: &EntryHead, payload: &Payload) -> u64 {
        let streams: usize = head.streams.iter().map(link_bytes).sum();
        aligned((RECORD_HEAD + streams + payload.len()) as u64)
    }
}

const UNKNOWN: u8 = 0xff;

fn link_bytes(link: &StreamLink) -> usize {
    17 + match &link.backpointers {
        Backpointers::Known(positions) => 8 * positions.len(),
        Backpointers::Unknown => 0,
    }
}

/// Appends backpointers: a count and positions, or a flag for unknown ones.
pub(super) fn encode_before(before: &Backpointers, out: &mut Vec<u8>) {
    match before {
        Backpointers::Known(positions) => {
            assert!(
                positions.len() <= BACKPOINTERS,
                "admission bounds backpointers"
            );
            out.push(positions.len() as u8);
            for position in positions {
                out.extend_from_slice(&position.0.to_le_bytes());
            }
        }
        Backpointers::Unknown => out.push(UNKNOWN),
    }
}

/// Decodes the output of [`encode_before`], and returns the length.
pub(super) fn decode_before(bytes: &[u8]) -> Option<(Backpointers, usize)> {
    match *bytes.first()? {
        UNKNOWN => Some((Backpointers::Unknown, 1)),
        count if usize::from(count) <= BACKPOINTERS => {
            let end = 1 + 8 * usize::from(count);
            let (numbers, _) = bytes.get(1..end)?.as_chunks::<8>();
            let positions = numbers
                .iter()
                .map(|number| Position(u64_at(number, 0)))
                .collect();
            Some((Backpointers::Known(positions), end))
        }
        _ => None,
    }
}

fn encode_links(links: &[StreamLink], out: &mut Vec<u8>) {
    for link in links {
        out.extend_from_slice(&link.stream.0);
        encode_before(&link.backpointers, out);
    }
}

/// Decodes the streams of a verified record.
pub(super) fn decode_links(mut bytes: &[u8]) -> Option<Vec<StreamLink>> {
    let mut links = Vec::with_capacity(bytes.len().div_ceil(LINK_BYTES_MAX));
    while !bytes.is_empty() {
        let stream = StreamId(array(bytes.get(..16)?, 0));
        let (before, len) = decode_before(&bytes[16..])?;
        bytes = &bytes[16 + len..];
        links.push(StreamLink {
            stream,
            backpointers: before,
        });
    }
    Some(links)
}

/// A data file with the end of its positions, as in [`RecordKind::Files`].
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct ListedFile {
    pub(super) number: u64,
    pub(super) end: Position,
}

pub(super) const LISTED_BYTES: usize = 16;

pub(super) fn encode_listed(files: &[ListedFile]) -> Vec<u8> {
    let mut out = Vec::with_capacity(files.len() * LISTED_BYTES);
    for file in files {
        out.extend_from_slice(&file.number.to_le_bytes());
        out.extend_from_slice(&file.end.0.to_le_bytes());
    }
    out
}

pub(super) fn decode_listed(bytes: &[u8]) -> Vec<ListedFile> {
    let (entries, _) = bytes.as_chunks::<LISTED_BYTES>();
    entries
        .iter()
        .map(|entry| ListedFile {
            number: u64_at(entry, 0),
            end: Position(u64_at(entry, 8)),
        })
        .collect()
}

/// A batch under construction. Heads and small payloads share one reusable buffer; large payloads
/// are not copied.
#[derive(Debug, Default)]
pub(super) struct BatchBuffer {
    buffer: Vec<u8>,
    /// Offsets in the buffer at which the payloads of these changes belong.
    cuts: Vec<(usize, usize)>,
    /// Offset of each record in the batch.
    starts: Vec<u32>,
    bytes: u64,
    digest: Hasher,
}

/// Payloads up to this size are copied into the buffer, which is cheaper than another part of the
/// write.
const COPY_BYTES_MAX: usize = 512;

impl BatchBuffer {
    /// Begins a batch with the list of files, if any, and the records and junk of `batch`.
    pub(super) fn begin(&mut self, key: &FileKey, batch: &[StorageChange], listed: &[ListedFile]) {
        self.buffer.clear();
        self.buffer.resize(BATCH_HEAD, 0);
        self.cuts.clear();
        self.starts.clear();
        self.bytes = BATCH_HEAD as u64;
        self.digest = Hasher::new();

        if !listed.is_empty() {
            self.metadata(key, KIND_FILES, &encode_listed(listed));
        }
        for (number, change) in batch.iter().enumerate() {
            if let StorageChange::Entry { head, payload } = change {
                self.entry(key, number, head, payload);
            } else if let StorageChange::Junk { span, term } = change {
                self.junk(key, *span, *term);
            }
        }
    }

    /// Adds the record of the change with the number `change`.
    fn entry(&mut self, key: &FileKey, change: usize, head: &EntryHead, payload: &Payload) {
        assert_eq!(head.len as usize, payload.len(), "a head is its payload's");
        assert!(
            head.streams.len() <= STREAMS_PER_ENTRY_MAX,
            "admission bounds streams"
        );

        let at = self.start();
        let stamp = head.stamp;
        self.buffer[at + 24..at + 40].copy_from_slice(&stamp.session.0);
        self.buffer[at + 40..at + 48].copy_from_slice(&stamp.request.to_le_bytes());
        self.buffer[at + 48..at + 52].copy_from_slice(&stamp.record.to_le_bytes());
        self.buffer[at + 64..at + 72].copy_from_slice(&head.time_ms.to_le_bytes());
        encode_links(&head.streams, &mut self.buffer);
        let crc = payload_crc(payload);
        self.seal(
            key,
            at,
            KIND_DATA,
            (head.position, head.term),
            (head.len, crc),
        );

        self.bytes += payload.len() as u64;
        if payload.len() > COPY_BYTES_MAX {
            self.cuts.push((self.buffer.len(), change));
        } else {
            for chunk in payload.chunks() {
                self.buffer.extend_from_slice(chunk);
            }
        }
    }

    fn junk(&mut self, key: &FileKey, span: Span, term: Term) {
        let at = self.start();
        self.buffer[at + 24..at + 32].copy_from_slice(&span.end.0.to_le_bytes());
        self.seal(key, at, KIND_JUNK, (span.start, term), (0, 0));
    }

    /// Adds an encoded [`StreamNote`].
    pub(super) fn note(&mut self, key: &FileKey, note: &[u8]) {
        self.metadata(key, KIND_NOTE, note);
    }

    fn metadata(&mut self, key: &FileKey, kind: u8, payload: &[u8]) {
        let at = self.start();
        let len = payload.len() as u32;
        let crc = crc(0, payload);
        self.seal(key, at, kind, (Position::FIRST, Term::GENESIS), (len, crc));
        self.bytes += payload.len() as u64;
        self.buffer.extend_from_slice(payload);
    }

    /// Aligns, reserves a head and returns its offset in the buffer.
    fn start(&mut self) -> usize {
        let pad = aligned(self.bytes) - self.bytes;
        self.bytes += pad;
        self.starts.push(self.bytes as u32);
        let at = self.buffer.len() + pad as usize;
        self.buffer.resize(at + RECORD_HEAD, 0);
        at
    }

    /// Completes the head at `at`, which is followed by its streams.
    fn seal(
        &mut self,
        key: &FileKey,
        at: usize,
        kind: u8,
        (position, term): (Position, Term),
        (len, payload_crc): (u32, u32),
    ) {
        let whole = self.buffer.len() - at;
        let streams = u16::try_from(whole - RECORD_HEAD).expect("64 streams take 3,136 bytes");
        let head = &mut self.buffer[at..];
        head[0..4].copy_from_slice(&key.tag.to_le_bytes());
        head[8..16].copy_from_slice(&position.0.to_le_bytes());
        head[16..24].copy_from_slice(&term.0.to_le_bytes());
        head[52..56].copy_from_slice(&len.to_le_bytes());
        head[56..60].copy_from_slice(&payload_crc.to_le_bytes());
        head[60..62].copy_from_slice(&streams.to_le_bytes());
        head[62] = kind;
        let sum = key.crc(&head[8..]);
        head[4..8].copy_from_slice(&sum.to_le_bytes());
        self.digest.update(&sum.to_le_bytes());
        self.bytes += whole as u64;
    }

    /// Completes the batch and returns its size.
    pub(super) fn finish(
        &mut self,
        key: &FileKey,
        sequence: u64,
        synced: u64,
        state: StoreState,
    ) -> u64 {
        let bytes = aligned(self.bytes);
        let pad = (bytes - self.bytes) as usize;
        self.buffer.resize(self.buffer.len() + pad, 0);
        self.bytes = bytes;

        let head = BatchHead {
            sequence,
            synced,
            bytes: u32::try_from(bytes).expect("a batch is far below 4 GiB"),
            count: self.starts.len() as u32,
            digest: self.digest.clone().finalize(),
            state,
        };
        head.encode(key, &mut self.buffer[..BATCH_HEAD]);
        bytes
    }

    /// Offset of each record in the batch.
    pub(super) fn starts(&self) -> &[u32] {
        &self.starts
    }

    /// Parts of the buffer, each followed by the payload of a change, if any.
    pub(super) fn parts(&self) -> impl Iterator<Item = (&[u8], Option<usize>)> {
        let mut from = 0;
        let cuts = self.cuts.iter().map(|(cut, change)| (*cut, Some(*change)));
        cuts.chain([(self.buffer.len(), None)])
            .map(move |(cut, change)| {
                let slice = &self.buffer[from..cut];
                from = cut;
                (slice, change)
            })
    }
}
