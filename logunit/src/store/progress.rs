//! Progress of the store, saved outside its data files. At the next start it reveals missing,
//! truncated or old ones.
//!
//! - FILE-7 A store that holds less than it once did reports so after every restart, until a layout
//!   that accounts for the loss was announced. Its end does not fall, and its next batch has a
//!   higher number than the lost ones.

use std::io;

use milonga_host::Disk;
use milonga_host::disk::replace_file;
use milonga_wire::Position;

use super::directory::{OpenError, PROGRESS, PROGRESS_NEW};
use super::format::{BadFile, FileHead, Owner, PAGE, head_page};
use super::recovery::RecoveredDirectory;
use super::scan::read;

const MAGIC: [u8; 8] = *b"mlngprog";

#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct SavedProgress {
    /// The last batch at the last graceful stop.
    pub(super) batch: u64,
    /// The first position above everything ever held.
    pub(super) end: Position,
    /// True if it once held more than was found later (FILE-7).
    pub(super) lacks: bool,
    /// Data files that may be missing or truncated, by `file_bit`: a layout accounts for them.
    pub(super) accepted: u64,
}

impl SavedProgress {
    /// True if the directory holds less than it once did, and no layout accounts for that (FILE-7).
    pub(super) fn shows_loss(&self, found: &RecoveredDirectory) -> bool {
        self.lacks
            || self.batch > found.last
            || found.missing & !self.accepted != 0
            || found.hides_records
            || found.lacks_trims
            || found.checkpoint.batch > found.last
    }
}

/// Loads the saved progress, or none. A damaged file proves nothing; the layout servers may know
/// more.
pub(super) fn load(
    disk: &dyn Disk,
    owner: Owner,
    names: &[String],
) -> Result<SavedProgress, OpenError> {
    if !names.iter().any(|name| name == PROGRESS) {
        return Ok(SavedProgress::default());
    }

    let file = disk
        .open(PROGRESS)
        .map_err(OpenError::io("open the progress file"))?;
    let page = read(&*file, 0, PAGE as usize).ok();
    let head = page
        .ok_or(BadFile::Content)
        .and_then(|page| FileHead::decode(&page, MAGIC, FileHead::BYTES, owner));
    let FileHead { word, numbers, .. } = match head {
        Ok(head) => head,
        Err(BadFile::Version(found)) => {
            return Err(OpenError::other_format(found));
        }
        Err(_) => {
            tracing::warn!("the store's progress is unknown: the file `{PROGRESS}` is damaged");
            return Ok(SavedProgress::default());
        }
    };

    let [batch, end, accepted] = numbers;
    Ok(SavedProgress {
        batch,
        end: Position(end),
        lacks: word != 0,
        accepted,
    })
}

pub(super) fn save(disk: &dyn Disk, owner: Owner, progress: SavedProgress) -> io::Result<()> {
    let head = FileHead {
        word: progress.lacks.into(),
        owner,
        numbers: [progress.batch, progress.end.0, progress.accepted],
    };
    replace_file(disk, (PROGRESS_NEW, PROGRESS), &head_page(&head, MAGIC))
}
