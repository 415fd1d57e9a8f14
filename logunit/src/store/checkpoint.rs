//! The checkpoint: one file with all that must outlive the data files that are freed.
//!
//! ```text
//! head │ tombstones │ state, list of data files, trim points of streams │ tails
//! ```
//! Between two checkpoints, changes of streams are *notes*: records in the data files, so that a
//! trim costs one small batch. Each note names the one before, and each batch the last note and the
//! last checkpoint. The tombstones of records that are still in a file follow from the trim points.
//!
//! - FILE-5 Before a data file is freed, the checkpoint holds its tombstones and notes, and the
//!   tail of every stream that has a trimmed position among its last K. Otherwise the stream's next
//!   entry would have no backpointers and pass for its first (H39). The remaining data files
//!   provide all other tails. A unit that joins after a trim learns tails from others.
//! - FILE-6 Above [`super::StoreOptions::streams_kept`] streams, the tail of the one that the log's
//!   trim point passed first is dropped. A unit that dropped any still reports that many, which is
//!   more than a sequencer holds, so none takes them for complete.
//! - FILE-10 Tombstones never outlive the trim points that explain them (GC-4). One checksum covers
//!   both here, and tombstones in notes count only if no earlier note is missing. A store that
//!   misses any reports a loss (FILE-7).
//! - FILE-11 The next version is written to a second file, and the two swap names. Both get their
//!   space in advance, so a full disk can be collected. The second file then takes a copy, which a
//!   start uses if the first is damaged. An outdated copy is a loss, like any old file.

use std::io::{self, IoSlice};
use std::sync::Arc;

use milonga_host::disk::is_full;
use milonga_host::{Disk, File};
use milonga_wire::{Position, StreamTrim};
use serde::{Deserialize, Serialize};

use super::directory::{OpenError, STREAMS, STREAMS_NEW, STREAMS_OLD};
use super::format::{BadFile, FileHead, ListedFile, Owner, PAGE, StoreState, put_encoded, u32_at};
use super::index::Index;
use super::scan::read;
use super::tombstones::SavedSeries;

const MAGIC: [u8; 8] = *b"mlngkept";
/// Offset of the head's checksum.
const SUM_AT: usize = 76;
const HEAD: usize = 80;
/// Series of tombstones encoded per step.
const STEP_SERIES: usize = 16 << 10;
/// Bytes written per step.
const STEP_BYTES: usize = 1 << 20;

/// The store at a checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CheckpointSummary {
    /// Its `checkpoint` is the number of this one, and its `noted` the last note included.
    pub(super) state: StoreState,
    /// Number of the last batch.
    pub(super) batch: u64,
    /// Number of the newest file of appends. Lower ones that are not listed were freed.
    pub(super) newest: u64,
    pub(super) files: Vec<ListedFile>,
}

impl CheckpointSummary {
    /// The files that must exist, given the list in the newest data file.
    pub(super) fn expected_files(&self, listed: &[ListedFile]) -> Vec<ListedFile> {
        let later = listed.iter().filter(|file| file.number >= self.newest);
        let is_replaced = |file: &ListedFile| {
            file.number == self.newest && listed.iter().any(|it| it.number == file.number)
        };
        self.files
            .iter()
            .filter(|file| !is_replaced(file))
            .chain(later)
            .copied()
            .collect()
    }
}

/// The next version, made in steps while the store goes on. Trim points are taken last, so they
/// explain all tombstones before them.
pub(super) struct PendingCheckpoint {
    /// The last note when it began. A start applies later ones again.
    pub(super) noted: u64,
    pub(super) bytes: Vec<u8>,
    /// Start of the next tombstones; `None` once all is encoded.
    pub(super) from: Option<Position>,
    written: usize,
    /// True once it is in force, and only its copy is left to write (FILE-11).
    pub(super) is_copy: bool,
}

impl PendingCheckpoint {
    pub(super) fn new(noted: u64) -> Self {
        Self {
            noted,
            bytes: vec![0; HEAD],
            from: Some(Position::FIRST),
            written: 0,
            is_copy: false,
        }
    }

    pub(super) fn begin_copy(&mut self) {
        self.written = 0;
        self.is_copy = true;
    }

    /// Encodes some tombstones. Returns true if there are more.
    pub(super) fn encode_tombstones(&mut self, index: &Index) -> bool {
        let Some(from) = &mut self.from else {
            return false;
        };
        let page = index.tombstones.page(from, STEP_SERIES);
        let has_more = page.len() == STEP_SERIES;
        put_encoded(&mut self.bytes, &(page, has_more));
        has_more
    }

    /// Encodes all that follows the tombstones, and the head.
    pub(super) fn encode_rest(&mut self, owner: Owner, summary: &CheckpointSummary, index: &Index) {
        let bytes = &mut self.bytes;
        let trims: Vec<_> = index.trims.all().collect();
        put_encoded(bytes, &(summary, &trims));
        // Commits wait for this step. Tails come in the same order, so none needs a search.
        let mut trims = trims.iter().peekable();
        let upto = |stream| {
            while trims.next_if(|trim| trim.stream < stream).is_some() {}
            let own = trims.next_if(|trim| trim.stream == stream);
            let own = own.map_or(Position::FIRST, |trim| trim.to);
            own.max(summary.state.trimmed)
        };
        let count = index.tails.encode_below(upto, bytes);
        let head = FileHead {
            word: crc32fast::hash(&bytes[HEAD..]),
            owner,
            numbers: [index.trims.highest.0, count, (bytes.len() - HEAD) as u64],
        };
        head.encode(MAGIC, bytes);
        bytes[72..76].copy_from_slice(&u32::from(index.tails.is_incomplete()).to_le_bytes());
        let sum = crc32fast::hash(&bytes[..SUM_AT]);
        bytes[SUM_AT..HEAD].copy_from_slice(&sum.to_le_bytes());
        // To write a part of a page, the operating system reads it, which fails on a bad sector.
        bytes.resize(bytes.len().next_multiple_of(PAGE as usize), 0);
        self.from = None;
    }

    /// Writes some bytes. Returns true if there are more.
    pub(super) fn write(&mut self, file: &dyn File) -> io::Result<bool> {
        let end = self.bytes.len().min(self.written + STEP_BYTES);
        let some = &self.bytes[self.written..end];
        file.write_at(self.written as u64, &[IoSlice::new(some)])?;
        file.write_back(self.written as u64, some.len() as u64);
        self.written = end;
        Ok(end < self.bytes.len())
    }
}

/// The two files of checkpoints.
pub(super) struct CheckpointFiles {
    /// True if a checkpoint exists, valid or not.
    exists: bool,
    /// File for the next version.
    pub(super) spare: Option<Arc<dyn File>>,
}

impl CheckpointFiles {
    /// Finishes an interrupted swap, and opens or creates the second file. If the start
    /// `uses_copy`, that replaces the damaged file: the next version would overwrite it.
    pub(super) fn open(disk: &dyn Disk, names: &[String], uses_copy: bool) -> io::Result<Self> {
        let has = |name| names.iter().any(|it| it == name);
        if has(STREAMS_OLD) {
            disk.rename(
                STREAMS_OLD,
                if has(STREAMS) { STREAMS_NEW } else { STREAMS },
            )?;
        }
        if uses_copy {
            disk.open(STREAMS_NEW)?.sync()?;
            disk.rename(STREAMS_NEW, STREAMS)?;
        }
        let opened = match disk.open(STREAMS_NEW) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(STREAMS_NEW, PAGE),
            opened => opened,
        };
        let spare = match opened {
            Err(error) if is_full(&error) => None,
            opened => Some(opened?),
        };
        let exists = has(STREAMS) || has(STREAMS_OLD);
        Ok(Self { exists, spare })
    }

    /// True if only the second file exists, as before the first checkpoint.
    pub(super) fn lacks_first(&self) -> bool {
        !self.exists && self.spare.is_some()
    }

    pub(super) fn spare_bytes(&self) -> u64 {
        self.spare.as_ref().map_or(0, |file| file.size())
    }

    /// Makes the second file the checkpoint, durably.
    pub(super) fn swap(&mut self, disk: &dyn Disk) -> io::Result<()> {
        if let Some(written) = self.spare.take() {
            written.sync()?;
        }
        if self.exists {
            disk.rename(STREAMS, STREAMS_OLD)?;
        }
        disk.rename(STREAMS_NEW, STREAMS)?;
        if self.exists {
            disk.rename(STREAMS_OLD, STREAMS_NEW)?;
            self.spare = Some(disk.open(STREAMS_NEW)?);
        }
        self.exists = true;
        disk.sync_names()
    }
}

/// The approximate size of a checkpoint of `index` and so many files. Any stream may get its trim
/// point when the disk is full already.
pub(super) fn estimate_bytes(index: &Index, files: usize) -> u64 {
    (256 + 12 * files
        + 8 * index.tombstones.len()
        + 24 * index.trims.len().max(index.tails.len())
        + 32 * index.tails.len()) as u64
}

/// Loads the checkpoint, with an index that has no files yet. Both are empty if there is none.
pub(super) fn load(
    disk: &dyn Disk,
    owner: Owner,
    names: &[String],
) -> Result<Result<(CheckpointSummary, Index), BadFile>, OpenError> {
    let exists = |name: &&str| names.iter().any(|it| it == name);
    let Some(name) = [STREAMS, STREAMS_OLD].into_iter().find(exists) else {
        return Ok(Ok(Default::default()));
    };
    load_file(disk, owner, name)
}

/// Loads the second file, if it is valid (FILE-11).
pub(super) fn load_copy(
    disk: &dyn Disk,
    owner: Owner,
    names: &[String],
) -> Option<(CheckpointSummary, Index)> {
    // It gets its name in the last step of a swap.
    let has = |name| names.iter().any(|it| it == name);
    let name = if has(STREAMS) && has(STREAMS_OLD) {
        STREAMS_OLD
    } else {
        STREAMS_NEW
    };
    load_file(disk, owner, name).ok()?.ok()
}

fn load_file(
    disk: &dyn Disk,
    owner: Owner,
    name: &str,
) -> Result<Result<(CheckpointSummary, Index), BadFile>, OpenError> {
    let file = disk
        .open(name)
        .map_err(OpenError::io("open the file of trimmed streams"))?;
    let Ok(bytes) = read(&*file, 0, file.size() as usize) else {
        return Ok(Err(BadFile::Content));
    };
    match FileHead::decode(&bytes, MAGIC, SUM_AT, owner) {
        Err(BadFile::Version(found)) => Err(OpenError::other_format(found)),
        head => Ok(head.and_then(|head| decode(&head, &bytes).ok_or(BadFile::Content))),
    }
}

fn decode(head: &FileHead, bytes: &[u8]) -> Option<(CheckpointSummary, Index)> {
    let [highest, tails, len] = head.numbers;
    let mut rest = bytes[HEAD..]
        .get(..usize::try_from(len).ok()?)
        .filter(|body| crc32fast::hash(body) == head.word)?;
    let mut index = Index::default();
    let mut has_more = true;
    while has_more {
        let page: Vec<SavedSeries>;
        ((page, has_more), rest) = postcard::take_from_bytes(rest).ok()?;
        for series in page {
            index.tombstones.load(series)?;
        }
    }
    let ((summary, trims), rest) = postcard::take_from_bytes::<(_, Vec<StreamTrim>)>(rest).ok()?;
    index.trims.highest = Position(highest);
    for trim in trims {
        index.trims.raise(trim);
    }
    if u32_at(bytes, FileHead::BYTES) != 0 {
        index.tails.mark_incomplete();
    }
    index.tails.decode_below(rest, tails)?;
    Some((summary, index))
}
