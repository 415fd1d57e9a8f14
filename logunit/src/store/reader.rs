//! Reads many records without access to the store, in few system calls.
//!
//! ```text
//! file     ··█·█··█········█████████████···█·
//! extents    └────┘        └───────────┘   └┘     one read each
//! ```
//! - FILE-14 A reader returns only the records that were located. Their file may be freed, cut or
//!   used again meanwhile, but other content does not verify under its key (F1).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};
use milonga_host::File;
use milonga_wire::EntryHead;

use super::file::{DataFile, entry_head, verify_record};
use super::format::{FileKey, LINK_BYTES_MAX, RECORD_HEAD};
use crate::storage::{LoadError, LoadedRecords, ReadSource, RecordLocation, RecordReader};

/// Copying a gap of this size takes about as long as another system call.
const GAP_BYTES_MAX: u64 = 4 << 10;
/// An extent of small records fits into the processor's cache.
const EXTENT_BYTES_MAX: u64 = 128 << 10;
/// A payload of this size stays in the buffer that it was read into. Smaller ones are copied, or
/// they would keep the gaps between them in memory.
const LARGE_PAYLOAD_BYTES: u32 = 16 << 10;
/// Extents that the disk reads at the same time. On a spinning one, each delays a commit by a seek.
const PREFETCHED_EXTENTS: usize = 8;

/// The files of some records.
pub(super) struct ExtentReader(BTreeMap<u64, ReadableFile>);

struct ReadableFile {
    key: FileKey,
    /// Weak, since a removed file keeps its space while it is open.
    file: Weak<dyn File>,
    data_end: u64,
}

/// A part of a file: one large record, or small ones near each other.
struct Extent<'a> {
    file: &'a ReadableFile,
    range: Range<u64>,
    records: &'a [RecordLocation],
    is_prefetched: Cell<bool>,
}

impl ExtentReader {
    pub(super) fn new(files: &BTreeMap<u64, DataFile>, records: &[RecordLocation]) -> Self {
        let runs = records.chunk_by(|one, next| one.file == next.file);
        let readable = runs
            .filter_map(|run| files.get(&run[0].file))
            .map(|it| ReadableFile {
                key: it.key,
                file: Arc::downgrade(&it.file),
                data_end: it.summary.data_end,
            });
        Self(readable.map(|it| (it.key.number, it)).collect())
    }

    fn plan_extents<'a>(
        &'a self,
        mut rest: &'a [RecordLocation],
    ) -> Result<Vec<Extent<'a>>, LoadError> {
        let mut extents = vec![];
        while let [first, others @ ..] = rest {
            let file = self.0.get(&first.file).ok_or(LoadError::Unverified)?;
            let mut range = range_of(first);
            let mut count = 1;
            for next in others {
                // Concurrent writes arrive in any order, so it may lie on either side.
                let own = range_of(next);
                let both = range.start.min(own.start)..range.end.max(own.end);
                let is_near = own.start.max(range.start) <= own.end.min(range.end) + GAP_BYTES_MAX;
                let fits = both.end - both.start <= EXTENT_BYTES_MAX;
                if next.file != first.file || is_large(first) || is_large(next) || !is_near || !fits
                {
                    break;
                }
                range = both;
                count += 1;
            }

            range.end = range.end.min(file.data_end).max(range.start);
            extents.push(Extent {
                file,
                range,
                records: &rest[..count],
                is_prefetched: Cell::new(false),
            });
            rest = &rest[count..];
        }
        Ok(extents)
    }
}

impl RecordReader for ExtentReader {
    fn load(
        &self,
        records: &[RecordLocation],
        source: ReadSource,
        is_late: &dyn Fn() -> bool,
    ) -> Result<LoadedRecords, LoadError> {
        let extents = self.plan_extents(records)?;
        let small = records.iter().filter(|it| !is_large(it));
        let mut payloads = BytesMut::with_capacity(small.map(|it| it.len as usize).sum());
        let mut loaded = LoadedRecords::default();
        loaded.heads.reserve(records.len());
        let mut buffer = vec![];

        for (index, extent) in extents.iter().enumerate() {
            if index > 0 && is_late() {
                break;
            }

            if let [record] = extent.records
                && is_large(record)
            {
                let bytes = Bytes::from(extent.read_new(source)?);
                let (head, payload) = extent.verify(record, &bytes).ok_or(LoadError::Unverified)?;
                loaded.heads.push(Some(head));
                loaded.payload.push(payloads.split().freeze());
                loaded.payload.push(bytes.slice_ref(payload));
                continue;
            }

            buffer.resize(buffer.len().max(extent.len()), 0);
            let bytes = &mut buffer[..extent.len()];
            extent.read(bytes, source, &extents[index + 1..])?;
            for record in extent.records {
                let (head, payload) = extent.verify(record, bytes).ok_or(LoadError::Unverified)?;
                loaded.heads.push(Some(head));
                payloads.extend_from_slice(payload);
            }
        }

        loaded.payload.push(payloads.freeze());
        Ok(loaded)
    }
}

impl Extent<'_> {
    fn len(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    fn open(&self) -> Result<Arc<dyn File>, LoadError> {
        self.file.file.upgrade().ok_or(LoadError::Unverified)
    }

    /// If it has to wait for the disk, that also begins with the `later` extents.
    fn read(&self, out: &mut [u8], source: ReadSource, later: &[Self]) -> Result<(), LoadError> {
        let file = self.open()?;
        match file.read_cached(self.range.start, out) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            read => return read.map_err(|_| LoadError::Unverified),
        }
        if source == ReadSource::Cache {
            return Err(LoadError::NotCached);
        }

        for next in later.iter().take(PREFETCHED_EXTENTS) {
            if !next.is_prefetched.replace(true) {
                next.open()?.prefetch(next.range.start, next.len() as u64);
            }
        }
        file.read_at(self.range.start, out)
            .map_err(|_| LoadError::Unverified)
    }

    fn read_new(&self, source: ReadSource) -> Result<Vec<u8>, LoadError> {
        if source == ReadSource::Disk {
            let read = self.open()?.read_new(self.range.start, self.len());
            return read.map_err(|_| LoadError::Unverified);
        }

        let mut bytes = vec![0; self.len()];
        self.read(&mut bytes, source, &[])?;
        Ok(bytes)
    }

    /// The head and the payload of `record` in the `bytes` of this extent, if they verify.
    fn verify<'b>(
        &self,
        record: &RecordLocation,
        bytes: &'b [u8],
    ) -> Option<(EntryHead, &'b [u8])> {
        let bytes = bytes.get((record.offset - self.range.start) as usize..)?;
        let head = verify_record(&self.file.key, bytes, record.position, true).ok()?;
        Some((entry_head(&head, bytes).ok()?, &bytes[head.payload_range()]))
    }
}

fn is_large(record: &RecordLocation) -> bool {
    record.len >= LARGE_PAYLOAD_BYTES
}

/// The bytes of `record` in its file, and a few more: the index does not count backpointers.
fn range_of(record: &RecordLocation) -> Range<u64> {
    let bytes = RECORD_HEAD + record.links * LINK_BYTES_MAX + record.len as usize;
    record.offset..record.offset + bytes as u64
}
