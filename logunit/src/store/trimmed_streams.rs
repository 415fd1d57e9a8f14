//! Last positions of trimmed streams, saved in one file before data files are freed.
//!
//! - FILE-5 Before a data file is freed, this file holds the tail of every stream that has a
//!   trimmed position among its last K. Otherwise the stream's next entry would have no
//!   backpointers and pass for its first (H39). The remaining data files provide all other tails. A
//!   unit that joins after a trim learns tails from others and saves them here.
//! - FILE-6 The file is bounded: above [`super::StoreOptions::streams_kept`] streams, the one
//!   trimmed first is dropped. A unit that dropped any still reports that many, which is more than
//!   a sequencer holds, so none takes them for complete.
//!
//! ```text
//! head: magic, version, cluster, server, trim point, streams, bytes, flags, checksums │ tails
//! ```
//! The next version is written to a second file, created in advance, so that a full disk can be
//! trimmed. If the file is damaged or missing, the unit counts as one that lost entries: the other
//! units of its chain still have the tails.

use std::io;
use std::sync::Arc;

use milonga_host::disk::is_full;
use milonga_host::{Disk, File};
use milonga_wire::Position;

use super::directory::{OpenError, STREAMS, STREAMS_NEW};
use super::format::{BadFile, FileHead, Owner, PAGE, u32_at};
use super::index::Index;
use super::scan::read;
use super::streams::Tails;

const MAGIC: [u8; 8] = *b"mlngkept";
/// Offset of the head's checksum.
const SUM_AT: usize = 76;
const HEAD: usize = 80;

/// State of the file on disk.
#[derive(Default)]
pub(super) struct TrimmedStreams {
    /// The file covers positions below this one.
    pub(super) upto: Position,
    /// Files below this position were freed before their streams were saved.
    pub(super) owed: Position,
    /// File for the next version.
    pub(super) spare: Option<Arc<dyn File>>,
    pub(super) writing: Option<PendingSave>,
    /// True if tails learned from other units are not saved yet.
    pub(super) is_behind: bool,
}

/// The next version, being written.
pub(super) struct PendingSave {
    pub(super) file: Arc<dyn File>,
    pub(super) bytes: Vec<u8>,
    pub(super) done: usize,
    pub(super) upto: Position,
}

pub(super) fn encode(owner: Owner, upto: Position, tails: &Tails) -> Vec<u8> {
    let mut bytes = vec![0; HEAD];
    let count = tails.encode_below(upto, &mut bytes);
    let body = bytes.len() - HEAD;
    let head = FileHead {
        word: crc32fast::hash(&bytes[HEAD..]),
        owner,
        numbers: [upto.0, count, body as u64],
    };
    head.encode(MAGIC, &mut bytes);
    bytes[72..76].copy_from_slice(&u32::from(tails.is_incomplete()).to_le_bytes());
    let sum = crc32fast::hash(&bytes[..SUM_AT]);
    bytes[SUM_AT..HEAD].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Decodes the file into `tails` and returns the position up to which it is complete.
fn decode(bytes: &[u8], owner: Owner, tails: &mut Tails) -> Result<Position, BadFile> {
    let FileHead { word, numbers, .. } = FileHead::decode(bytes, MAGIC, SUM_AT, owner)?;
    let [upto, count, len] = numbers;
    if u32_at(bytes, FileHead::BYTES) != 0 {
        tails.mark_incomplete();
    }
    let body = usize::try_from(len)
        .ok()
        .and_then(|len| bytes[HEAD..].get(..len));
    body.filter(|body| crc32fast::hash(body) == word)
        .and_then(|body| tails.decode_below(body, count))
        .map(|()| Position(upto))
        .ok_or(BadFile::Content)
}

/// Loads the file into `tails`, if `names` contains it.
pub(super) fn load(
    disk: &dyn Disk,
    owner: Owner,
    names: &[String],
    tails: &mut Tails,
) -> Result<Result<Position, BadFile>, OpenError> {
    if !names.iter().any(|name| name == STREAMS) {
        return Ok(Ok(Position::FIRST));
    }
    let file = disk
        .open(STREAMS)
        .map_err(OpenError::io("open the file of trimmed streams"))?;
    let Ok(bytes) = read(&*file, 0, file.size() as usize) else {
        return Ok(Err(BadFile::Content));
    };
    match decode(&bytes, owner, tails) {
        Err(BadFile::Version(found)) => Err(OpenError::other_format(found)),
        decoded => Ok(decoded),
    }
}

/// Loads the file into `index`. Returns false if it is invalid.
pub(super) fn recover(
    disk: &dyn Disk,
    owner: Owner,
    names: &[String],
    index: &mut Index,
) -> Result<(TrimmedStreams, bool), OpenError> {
    let spare = if names.iter().any(|name| name == STREAMS_NEW) {
        disk.open(STREAMS_NEW).map(Some)
    } else {
        create_file(disk, PAGE)
    };
    let found = load(disk, owner, names, index.tails())?;
    if let Err(why) = &found {
        index.tails().mark_incomplete();
        tracing::warn!(%why, "the file of trimmed streams is ignored");
    }
    let is_sound = found.is_ok();
    let trimmed_streams = TrimmedStreams {
        upto: found.unwrap_or_default(),
        spare: spare.map_err(OpenError::io("prepare a file for trimmed streams"))?,
        ..TrimmedStreams::default()
    };
    Ok((trimmed_streams, is_sound))
}

/// Creates the file for the next version; `None` if the disk is full.
pub(super) fn create_file(disk: &dyn Disk, size: u64) -> io::Result<Option<Arc<dyn File>>> {
    match disk.create(STREAMS_NEW, size) {
        Ok(file) => Ok(Some(file)),
        Err(error) if is_full(&error) => Ok(None),
        Err(error) => Err(error),
    }
}
