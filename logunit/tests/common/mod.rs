//! Helpers of the store's tests.

use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{Storage, StorageChange, StreamChange};
use milonga_logunit::store::{OpenError, StoreOptions, UnitStore};
use milonga_wire::{
    Backpointers, ClusterId, EntryHead, Payload, Position, Session, Span, Stamp, StreamId,
    StreamLink, StreamTrim, Term,
};

pub(crate) const FILE_BYTES: u64 = 32 << 10;

pub(crate) fn options() -> StoreOptions {
    StoreOptions {
        file_bytes: FILE_BYTES,
        reserve_files: 1,
        ..StoreOptions::new(ClusterId([1; 16]), "u1".parse().unwrap())
    }
}

pub(crate) fn try_open(disk: &MemoryDisk) -> Result<UnitStore, OpenError> {
    UnitStore::open(disk.attach(), options(), &Random::seeded(7))
}

pub(crate) fn open(disk: &MemoryDisk) -> UnitStore {
    try_open(disk).unwrap()
}

/// A disk with space for `files` files.
pub(crate) fn disk(files: u64) -> MemoryDisk {
    MemoryDisk::new(files * FILE_BYTES + 16_384)
}

/// A record that identifies itself: its position, then `mark` repeated.
pub(crate) fn payload(position: u64, mark: u8, len: usize) -> Payload {
    let mut bytes = position.to_le_bytes().to_vec();
    bytes.resize(8 + len, mark);
    // In two chunks, as payloads arrive.
    let mut payload = Payload::from(bytes[..3].to_vec());
    payload.push(bytes[3..].to_vec().into());
    payload
}

pub(crate) fn head(position: u64, mark: u8, len: usize) -> EntryHead {
    EntryHead {
        position: Position(position),
        term: Term(u64::from(mark)),
        stamp: Stamp {
            session: Session([mark; 16]),
            request: position,
            record: 3,
        },
        time_ms: 0,
        streams: vec![],
        len: len as u32 + 8,
    }
}

pub(crate) fn entry(position: u64, mark: u8, len: usize) -> StorageChange {
    StorageChange::Entry {
        head: head(position, mark, len),
        payload: payload(position, mark, len),
    }
}

pub(crate) fn in_stream(position: u64, stream: u8, before: &[u64]) -> StorageChange {
    let before = Backpointers::Known(before.iter().map(|p| Position(*p)).collect());
    linked(position, stream, before)
}

pub(crate) fn linked(position: u64, stream: u8, before: Backpointers) -> StorageChange {
    let mut head = head(position, 1, 20);
    head.streams.push(StreamLink {
        stream: stream_id(stream),
        backpointers: before,
    });
    StorageChange::Entry {
        head,
        payload: payload(position, 1, 20),
    }
}

/// Stream 0 stands for the records without a stream.
pub(crate) fn stream_id(stream: u8) -> StreamId {
    if stream == 0 {
        StreamId::NONE
    } else {
        StreamId([stream; 16])
    }
}

fn trim_point(stream: u8, to: u64) -> StreamTrim {
    StreamTrim {
        stream: stream_id(stream),
        to: Position(to),
    }
}

pub(crate) fn trim_stream(stream: u8, to: u64) -> StorageChange {
    StorageChange::Streams(StreamChange::Trim(
        trim_point(stream, to),
        Backpointers::Known(vec![]),
    ))
}

pub(crate) fn forget(stream: u8, to: u64) -> StorageChange {
    StorageChange::Streams(StreamChange::Forget(trim_point(stream, to)))
}

pub(crate) fn tombstones(start: u64, end: u64) -> StorageChange {
    StorageChange::Streams(StreamChange::Tombstones(span(start, end)))
}

/// Replaces the content of a file, or creates it.
pub(crate) fn put_file(disk: &MemoryDisk, name: &str, bytes: &[u8]) {
    milonga_host::disk::replace_file(&*disk.attach(), ("temporary", name), bytes).unwrap();
}

pub(crate) fn span(start: u64, end: u64) -> Span {
    Span::new(Position(start), Position(end))
}

pub(crate) fn bytes_of(store: &mut UnitStore, position: u64) -> Vec<u8> {
    store
        .read(Position(position))
        .unwrap()
        .1
        .into_bytes()
        .to_vec()
}

/// Housekeeping until there is no more to do.
pub(crate) fn tidy(store: &mut UnitStore) {
    assert!((0..100_000).any(|_| !store.housekeep()), "it never ends");
}

/// The data files on the disk, oldest first.
pub(crate) fn data_files(disk: &MemoryDisk) -> Vec<String> {
    disk.names()
        .into_iter()
        .filter(|name| name.split_once('.').is_some_and(|(_, kind)| kind == "data"))
        .collect()
}
