//! A data file: its metadata, and access to its bytes.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use milonga_host::{Disk, File};
use milonga_wire::{EntryHead, Payload, Position};

use super::directory::FileName;
use super::footer::{self, FileSummary, FooterTrailer, TRAILER};
use super::format::{
    BatchBuffer, FileKey, Owner, PAGE, RECORD_HEAD, RecordHead, RecordKind, StreamNote,
    decode_links, file_header,
};
use super::index::{FileIndex, Index, RecordPlace};
use super::scan::read;
use crate::storage::{ReadError, SlotContent, StorageChange};

/// Bytes read ahead by sequential reads.
const AHEAD: u64 = 64 << 10;

pub(super) struct DataFile {
    pub(super) key: FileKey,
    pub(super) file: Arc<dyn File>,
    pub(super) summary: FileSummary,
    /// State of the index at the file's end.
    pub(super) footer: FooterState,
}

/// State of a file's footer, which holds its index.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) enum FooterState {
    Written,
    /// Not written yet.
    Missing,
    /// The file has no space for it.
    NoRoom,
}

impl DataFile {
    pub(super) fn new(key: FileKey, file: Arc<dyn File>, summary: FileSummary) -> Self {
        Self {
            key,
            file,
            summary,
            footer: FooterState::Missing,
        }
    }

    fn trailer(key: &FileKey, file: &dyn File) -> Option<FooterTrailer> {
        let size = file.size();
        let at = size.checked_sub(TRAILER as u64)?;
        FooterTrailer::decode(key, size, &read(file, at, TRAILER).ok()?)
    }

    /// True if a footer was written, even if it is damaged now.
    pub(super) fn has_trailer(key: &FileKey, file: &dyn File) -> bool {
        Self::trailer(key, file).is_some()
    }

    /// Index and summary, if the footer verifies.
    pub(super) fn read_footer(key: &FileKey, file: &dyn File) -> Option<(FileSummary, FileIndex)> {
        let trailer = Self::trailer(key, file)?;
        let bytes = read(file, trailer.start, trailer.len as usize).ok()?;
        trailer.footer(key, &bytes)
    }

    /// The note at offset `at`, if it verifies.
    pub(super) fn read_note(&self, window: &mut ReadWindow, at: u64) -> Option<StreamNote> {
        let bytes = window.record(self, at, true).ok()?;
        let head = RecordHead::decode(&self.key, &bytes)?;
        let payload = &bytes[head.payload_at() as usize..];
        let is_valid = head.kind == RecordKind::Note && head.verifies(payload);
        is_valid.then(|| postcard::from_bytes(payload).ok())?
    }

    /// Writes the index at the end of the file, if there is space, and syncs the file.
    pub(super) fn write_footer(&mut self, index: &FileIndex) -> io::Result<()> {
        let size = self.file.size();
        let footer = footer::encode(&self.key, size, &self.summary, index);
        let Some(footer) =
            footer.filter(|bytes| size - bytes.len() as u64 >= self.summary.data_end)
        else {
            self.footer = FooterState::NoRoom;
            return self.file.sync();
        };

        self.file
            .write_at(size - footer.len() as u64, &[IoSlice::new(&footer)])?;
        self.file.sync()?;
        self.footer = FooterState::Written;
        Ok(())
    }
}

/// Writes `batch`, as `buffer` has it, at the offset `at`.
pub(super) fn write_batch(
    file: &dyn File,
    at: u64,
    buffer: &BatchBuffer,
    batch: &[StorageChange],
) -> io::Result<()> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    for (slice, change) in buffer.parts() {
        parts.push(IoSlice::new(slice));
        bytes += slice.len() as u64;
        if let Some(StorageChange::Entry { payload, .. }) = change.map(|number| &batch[number]) {
            parts.extend(payload.chunks().iter().map(|chunk| IoSlice::new(chunk)));
            bytes += payload.len() as u64;
        }
    }

    // Whole pages are written, so that the operating system need not read the last one first.
    let end = at + bytes;
    parts.push(zeros(end.next_multiple_of(PAGE).min(file.size()) - end));
    file.write_at(at, &parts)
}

/// Bytes read ahead. They stay valid, since committed bytes never change.
#[derive(Debug, Default)]
pub(super) struct ReadWindow {
    file: u64,
    at: u64,
    bytes: Bytes,
}

impl ReadWindow {
    /// The unverified record at `at`, completely or without the payload.
    fn record(&mut self, file: &DataFile, at: u64, whole: bool) -> io::Result<Bytes> {
        let (bytes, start) = self.load(file, at, RECORD_HEAD as u64)?;
        let len = RecordHead::bytes_at(&bytes[start..], whole);
        let (bytes, start) = self.load(file, at, len)?;
        Ok(bytes.slice(start..start + len as usize))
    }

    /// Loads `len` bytes of `file` from `at`. Returns a buffer and their index in it.
    pub(super) fn load(
        &mut self,
        file: &DataFile,
        at: u64,
        len: u64,
    ) -> io::Result<(&Bytes, usize)> {
        let data_end = file.summary.data_end;
        let end = at
            .checked_add(len)
            .filter(|end| *end <= data_end)
            .ok_or(io::ErrorKind::UnexpectedEof)?;

        let number = file.key.number;
        let window_end = self.at + self.bytes.len() as u64;
        if self.file != number || at < self.at || end > window_end {
            let follows = self.file == number && at > self.at && at <= window_end + PAGE;
            let ahead = if follows { AHEAD } else { PAGE };
            let most = (at + ahead.max(len)).min(data_end) - at;
            let mut bytes = BytesMut::zeroed(most as usize);
            if file.file.read_at(at, &mut bytes).is_err() {
                // A later record may lie on the part that cannot be read.
                bytes.truncate(len as usize);
                file.file.read_at(at, &mut bytes)?;
            }
            *self = Self {
                file: number,
                at,
                bytes: bytes.freeze(),
            };
        }
        Ok((&self.bytes, (at - self.at) as usize))
    }
}

/// Reads the record at `position`, completely or without the payload. A damaged one is remembered.
pub(super) fn read_record(
    index: &mut Index,
    files: &BTreeMap<u64, DataFile>,
    window: &mut ReadWindow,
    position: Position,
    whole: bool,
) -> Result<(RecordHead, Bytes), ReadError> {
    let place = match index.locate(position) {
        (SlotContent::Data, Some(place)) => place,
        (SlotContent::Damaged, _) => return Err(ReadError::Damaged("found earlier".to_owned())),
        (
            SlotContent::Data
            | SlotContent::Absent
            | SlotContent::Junk(_)
            | SlotContent::Trimmed
            | SlotContent::Collected,
            _,
        ) => return Err(ReadError::NotData),
    };

    read_at(place, files, window, position, whole).map_err(|why| {
        tracing::warn!(%position, file = place.file, %why, "a record cannot be read");
        index.put_damaged(position);
        ReadError::Damaged(why)
    })
}

fn read_at(
    place: RecordPlace,
    files: &BTreeMap<u64, DataFile>,
    window: &mut ReadWindow,
    position: Position,
    whole: bool,
) -> Result<(RecordHead, Bytes), String> {
    let file = files.get(&place.file).ok_or("its file is missing")?;
    let key = file.key;
    let at = place.slot.offset();
    let bytes = window
        .record(file, at, whole)
        .map_err(|error| error.to_string())?;

    let head = verify_record(&key, &bytes, position, whole)?;
    Ok((head, bytes))
}

/// Checks that `bytes` begin with the record of `position`, completely or without the payload.
pub(super) fn verify_record(
    key: &FileKey,
    bytes: &[u8],
    position: Position,
    whole: bool,
) -> Result<RecordHead, &'static str> {
    let head = RecordHead::decode(key, bytes).ok_or("its head does not verify")?;
    if head.position != position || !matches!(head.kind, RecordKind::Data(..)) {
        return Err("another record is in its place");
    }

    let payload = bytes.get(head.payload_range());
    if whole && !payload.is_some_and(|it| head.verifies(it)) {
        return Err("its payload does not verify");
    }
    Ok(head)
}

/// Splits the record that [`read_record`] read completely.
pub(super) fn entry_of(
    head: &RecordHead,
    bytes: &Bytes,
) -> Result<(EntryHead, Payload), ReadError> {
    Ok((
        entry_head(head, bytes)?,
        bytes.slice(head.payload_range()).into(),
    ))
}

/// The head and the streams of the verified record with which `bytes` begin.
pub(super) fn entry_head(head: &RecordHead, bytes: &[u8]) -> Result<EntryHead, ReadError> {
    let links = decode_links(&bytes[RECORD_HEAD..head.payload_at() as usize])
        .ok_or_else(|| ReadError::Damaged("its streams are invalid".to_owned()))?;
    head.entry(links).ok_or(ReadError::NotData)
}

/// A file that is prepared to become the next data file.
pub(super) struct SpareFile {
    pub(super) name: String,
    pub(super) file: Arc<dyn File>,
    /// End of the part written before. Writing there again needs no new blocks.
    pub(super) filled: u64,
}

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Zeros, at most 64 KiB.
pub(super) fn zeros(len: u64) -> IoSlice<'static> {
    IoSlice::new(&ZEROS[..len as usize])
}

/// Zeros written in one step.
pub(super) const FILL_BYTES: u64 = 512 << 10;

impl SpareFile {
    /// Writes some zeros without waiting for the disk. Returns true if there are more to write.
    pub(super) fn fill(&mut self) -> io::Result<bool> {
        let end = (self.filled + FILL_BYTES).min(self.file.size());
        if end == self.filled {
            return Ok(false);
        }
        let whole = (end - self.filled) / ZEROS.len() as u64;
        let rest = (end - self.filled) % ZEROS.len() as u64;
        let mut parts = vec![zeros(ZEROS.len() as u64); whole as usize];
        parts.push(zeros(rest));
        self.file.write_at(self.filled, &parts)?;
        self.file.write_back(self.filled, end - self.filled);
        self.filled = end;
        Ok(true)
    }

    /// Turns it into the data file of `key`, durably: first the header, then the name.
    pub(super) fn begin(self, disk: &dyn Disk, owner: Owner, key: FileKey) -> io::Result<DataFile> {
        let header = file_header(owner, &key, self.file.size());
        self.file.write_at(0, &[IoSlice::new(&header)])?;
        self.file.sync()?;
        disk.rename(&self.name, &FileName::Data(key.number).of())?;
        disk.sync_names()?;
        Ok(DataFile::new(key, self.file, FileSummary::empty()))
    }
}
