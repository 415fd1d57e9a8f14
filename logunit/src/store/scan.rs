//! Scan of a data file without its footer, for files that have none, and for inspection.
//!
//! - SCAN-1 A batch is accepted completely or not at all, including the last one.
//! - SCAN-2 Everything before a valid batch was synced before that was written. So an invalid part
//!   followed by a valid batch is damage to acknowledged data: records in it that still verify are
//!   kept.
//! - SCAN-3 Data after the last valid batch was never acknowledged, if the disk is honest, and is
//!   ignored. If any of it verifies, the file is torn, and nothing is written after it.

use std::io;

use crc32fast::Hasher;
use milonga_wire::{Position, StreamLink};

use super::format::{
    ALIGN, BATCH_HEAD, BatchHead, FileKey, ListedFile, PAGE, RECORD_HEAD, RecordHead, RecordKind,
    aligned, decode_links, decode_listed,
};
use milonga_host::File;

/// Bytes per read.
const WINDOW: usize = 1 << 20;

/// A verified record.
#[derive(Clone, Debug)]
pub(super) struct ScannedRecord {
    pub(super) head: RecordHead,
    pub(super) streams: Vec<StreamLink>,
    /// Offset in the file.
    pub(super) at: u64,
    /// Files in the payload of a [`RecordKind::Files`].
    pub(super) listed: Vec<ListedFile>,
}

/// The position and the streams of a record whose payload is damaged.
pub(super) type DamagedRecord = (Position, Vec<StreamLink>);

/// Next part of a file.
#[derive(Debug)]
pub(super) enum ScanStep {
    /// A valid batch (SCAN-1).
    Batch {
        at: u64,
        head: BatchHead,
        records: Vec<ScannedRecord>,
    },
    /// Invalid bytes between valid batches (SCAN-2).
    Damage {
        at: u64,
        end: u64,
        /// Records that verify.
        records: Vec<ScannedRecord>,
        /// Records with a valid head and a damaged payload.
        damaged: Vec<DamagedRecord>,
        /// True if it may have held other records, whose heads are damaged.
        hides_records: bool,
    },
    /// No valid batch follows.
    End {
        /// True if something after it verifies (SCAN-3).
        torn: bool,
    },
}

/// Scans one file.
pub(super) struct Scanner<'a> {
    file: &'a dyn File,
    key: FileKey,
    /// Batches from this number on are in a later file.
    before: u64,
    window: Vec<u8>,
    window_at: u64,
    /// True if a read failed. Its bytes were replaced by zeros.
    pub(super) unreadable: bool,
    at: u64,
    last: u64,
    /// Highest number of a verified batch head.
    pub(super) sequence_max: u64,
    ended: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(file: &'a dyn File, key: FileKey, before: u64) -> Self {
        Self {
            file,
            key,
            // The batches of survivors have numbers of their own.
            before: if key.is_moved() { u64::MAX } else { before },
            window: Vec::new(),
            window_at: 0,
            unreadable: false,
            at: PAGE,
            last: 0,
            sequence_max: 0,
            ended: false,
        }
    }

    /// The next part; `None` after the end.
    pub(super) fn step(&mut self) -> Option<ScanStep> {
        if self.ended {
            return None;
        }

        let at = self.at;
        if let Some((head, records)) = self.batch(at) {
            self.at = at + u64::from(head.bytes);
            self.last = head.sequence;
            return Some(ScanStep::Batch { at, head, records });
        }

        let (later, traces) = self.search(at);
        let Some(later) = later else {
            self.ended = true;
            return Some(ScanStep::End { torn: traces });
        };
        self.at = later;
        Some(self.salvage(at, later))
    }

    /// Up to `len` bytes from `at`, fewer only at the end of the file.
    fn bytes(&mut self, at: u64, len: usize) -> &[u8] {
        // The file may have been truncated.
        let left = self.file.size().saturating_sub(at) as usize;
        let len = len.min(left);
        let inside =
            at >= self.window_at && at + len as u64 <= self.window_at + self.window.len() as u64;
        if !inside {
            let more = WINDOW.max(len).min(left);
            self.window.resize(more, 0);
            self.window_at = at;
            if self.file.read_at(at, &mut self.window).is_err() {
                self.fill_page_by_page(at);
            }
        }
        let start = (at - self.window_at) as usize;
        &self.window[start..start + len]
    }

    /// Replaces unreadable pages by zeros, which never verify.
    fn fill_page_by_page(&mut self, at: u64) {
        let mut offset = at;
        for page in self.window.chunks_mut(PAGE as usize) {
            if self.file.read_at(offset, page).is_err() {
                page.fill(0);
                self.unreadable = true;
            }
            offset += page.len() as u64;
        }
    }

    fn batch_head(&mut self, at: u64) -> Option<BatchHead> {
        let key = self.key;
        let last = self.last;
        let before = self.before;
        let head = BatchHead::decode(&key, self.bytes(at, BATCH_HEAD))?;
        let fits = at + u64::from(head.bytes) <= self.file.size();
        let expected = fits && head.sequence > last && head.sequence < before;
        if expected {
            self.sequence_max = self.sequence_max.max(head.sequence);
        }
        expected.then_some(head)
    }

    /// The batch at `at`, if all of it verifies (F2).
    fn batch(&mut self, at: u64) -> Option<(BatchHead, Vec<ScannedRecord>)> {
        let head = self.batch_head(at)?;
        let end = at + u64::from(head.bytes);
        let mut records = Vec::with_capacity((head.count as usize).min(1 << 16));
        let mut digest = Hasher::new();
        let mut next = at + BATCH_HEAD as u64;
        for _ in 0..head.count {
            let found = self.record(next).ok()?;
            digest.update(&found.head.crc.to_le_bytes());
            next = aligned(next + found.head.bytes());
            records.push(found);
        }
        (next == end && digest.finalize() == head.digest).then_some((head, records))
    }

    /// The record at `at` if it verifies; else its head, if that does.
    fn record(&mut self, at: u64) -> Result<ScannedRecord, Option<RecordHead>> {
        let key = self.key;
        if !RecordHead::is_tagged(&key, self.bytes(at, RECORD_HEAD)) {
            return Err(None);
        }

        let most = RECORD_HEAD + usize::from(u16::MAX);
        let bytes = self.bytes(at, most);
        let head = RecordHead::decode(&key, bytes).ok_or(None)?;
        let streams = decode_links(&bytes[RECORD_HEAD..head.payload_at() as usize]);
        let payload = self.bytes(at + head.payload_at(), head.len as usize);
        if !head.verifies(payload) {
            return Err(Some(head));
        }

        let listed = match head.kind {
            RecordKind::Files => decode_listed(payload),
            RecordKind::Data(..) | RecordKind::Junk(_) | RecordKind::Note => Vec::new(),
        };
        Ok(ScannedRecord {
            head,
            streams: streams.ok_or(Some(head))?,
            at,
            listed,
        })
    }

    /// Offset of the next batch head after `at`, and true if anything from `at` on verifies.
    fn search(&mut self, at: u64) -> (Option<u64>, bool) {
        let mut traces = false;
        for offset in (at..self.file.size()).step_by(ALIGN as usize) {
            let key = self.key;
            if !key.is_tag(self.bytes(offset, 4)) {
                continue;
            }
            if self.batch_head(offset).is_some() {
                traces = true;
                if offset > at {
                    return (Some(offset), traces);
                }
            }
            traces = traces || !matches!(self.record(offset), Err(None));
        }
        (None, traces)
    }

    /// Salvages the records of the damaged batches between `start` and `end` (SCAN-2).
    fn salvage(&mut self, start: u64, end: u64) -> ScanStep {
        let mut records = Vec::new();
        let mut damaged = Vec::new();
        // Bytes of the first batch's head, and of records whose heads verify.
        let mut identified = BATCH_HEAD as u64;
        let mut at = start;

        while at < end {
            at = match self.record(at) {
                Ok(found) => {
                    identified += aligned(found.head.bytes());
                    let next = aligned(at + found.head.bytes());
                    records.push(found);
                    next
                }
                Err(Some(head)) => {
                    identified += aligned(head.bytes());
                    if matches!(head.kind, RecordKind::Data(..)) {
                        // The checksum of the head covers them.
                        let bytes = self.bytes(at, head.payload_at() as usize);
                        let streams = decode_links(&bytes[RECORD_HEAD..]).unwrap_or_default();
                        damaged.push((head.position, streams));
                    }
                    at + aligned(head.payload_at())
                }
                Err(None) => at + ALIGN,
            };
        }

        ScanStep::Damage {
            at: start,
            end,
            records,
            damaged,
            hides_records: start + identified != end,
        }
    }
}

pub(super) fn read(file: &dyn File, at: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    file.read_at(at, &mut bytes)?;
    Ok(bytes)
}
