//! A finished backup, as a restore checks and reads it.

use std::path::{Path, PathBuf};

use milonga_client::control::SavedLog;
use milonga_client::{Backpointers, Entry, EntryKind, Position, Span, StreamId};
use milonga_logunit::storage::SlotContent;
use milonga_logunit::store::view::StoreView;
use milonga_wire::Identity;

use super::mapped::MappedDisk;
use super::{BATCH_BYTES, BATCH_ENTRIES, BackupFileError, BackupSummary, OpenBackupError, STORE};

/// A complete backup, opened to be restored.
pub(crate) struct StoredBackup {
    pub(crate) summary: BackupSummary,
    path: PathBuf,
    view: StoreView,
    /// Keeps the directory locked.
    _disk: MappedDisk,
}

impl StoredBackup {
    pub(crate) fn open(dir: &Path) -> Result<Self, OpenBackupError> {
        let Some(summary) = BackupSummary::read(dir)? else {
            return Err(OpenBackupError::Unfinished(dir.to_owned()));
        };
        let path = dir.join(STORE);
        let disk = MappedDisk::at(&path).map_err(|why| BackupFileError::io(&path, why))?;
        let view =
            StoreView::open(&disk).map_err(|why| BackupFileError::Store(path.clone(), why))?;
        let saved = Self {
            summary,
            path,
            view,
            _disk: disk,
        };
        if saved.summary.identity != saved.view.identity {
            return Err(OpenBackupError::OtherSummary(saved.path));
        }
        Ok(saved)
    }

    /// Checks that every position up to `end` is present and readable.
    fn check(&mut self, end: Position) -> Result<(), OpenBackupError> {
        let BackupSummary {
            from,
            restorable_from,
            ..
        } = self.summary;
        let mut rest = Span::new(Position(from), end);
        while !rest.is_empty() {
            let (slot, run) = self.view.run(rest);
            let missing = match slot {
                SlotContent::Data => run.positions().find(|it| self.view.read(*it).is_err()),
                SlotContent::Junk(_) => None,
                SlotContent::Absent
                | SlotContent::Trimmed
                | SlotContent::Collected
                | SlotContent::Damaged => Some(run.start),
            };
            if let Some(position) = missing {
                return Err(OpenBackupError::Incomplete {
                    path: self.path.clone(),
                    position,
                    wanted: Span::new(Position(from), end),
                    is_restorable_below: position.0 > restorable_from,
                });
            }
            rest.start = run.end;
        }
        Ok(())
    }

    /// The end of the restored log: `wanted`, or that of the backup. Everything below has been
    /// checked.
    pub(crate) fn end(&mut self, wanted: Option<u64>) -> Result<Position, OpenBackupError> {
        let BackupSummary {
            restorable_from,
            end,
            ..
        } = self.summary;
        let wanted = wanted.unwrap_or(end);
        if (restorable_from..=end).contains(&wanted) {
            self.check(Position(wanted))?;
            return Ok(Position(wanted));
        }
        Err(OpenBackupError::OutOfRange {
            wanted,
            lowest: restorable_from,
            highest: end,
        })
    }
}

impl SavedLog for StoredBackup {
    fn identity(&self) -> Identity {
        self.view.identity
    }

    fn trimmed(&self) -> Position {
        Position(self.summary.from)
    }

    fn read(&mut self, span: Span) -> Result<Vec<Entry>, String> {
        let mut entries = vec![];
        let mut bytes = 0;
        let mut rest = span;
        while !rest.is_empty() && entries.len() < BATCH_ENTRIES && bytes < BATCH_BYTES {
            let (slot, run) = self.view.run(rest);
            let position = rest.start;
            let missing = |why: &str| {
                let path = self.path.display();
                format!("{path}: position {position} cannot be read: {why}")
            };
            match slot {
                SlotContent::Data => {
                    let read = self.view.read(position);
                    let (head, payload) = read.map_err(|why| missing(&why.to_string()))?;
                    bytes += payload.len();
                    let kind = EntryKind::Data {
                        term: head.term,
                        stamp: head.stamp,
                        time_ms: head.time_ms,
                        streams: head.streams,
                        payload: payload.into_bytes(),
                    };
                    entries.push(Entry { position, kind });
                    rest.start = position.next();
                }
                SlotContent::Junk(term) => {
                    let room = BATCH_ENTRIES - entries.len();
                    let junk = run.positions().take(room);
                    entries.extend(junk.map(|position| Entry {
                        position,
                        kind: EntryKind::Junk { term },
                    }));
                    rest.start = entries.last().map_or(run.end, |last| last.position.next());
                }
                SlotContent::Absent
                | SlotContent::Trimmed
                | SlotContent::Collected
                | SlotContent::Damaged => {
                    return Err(missing("it is missing"));
                }
            }
        }
        Ok(entries)
    }

    fn stream_names(&self) -> Vec<String> {
        self.summary.stream_names.clone()
    }

    fn streams(&self) -> Vec<(StreamId, Backpointers)> {
        // A unit merges the tails that it gets for one stream.
        [
            self.summary.trimmed_streams.clone(),
            self.view.all_stream_tails(),
        ]
        .concat()
    }
}
