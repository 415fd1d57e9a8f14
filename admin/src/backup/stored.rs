//! A finished backup, as a restore checks and reads it.

use std::path::{Path, PathBuf};

use milonga_client::control::SavedLog;
use milonga_client::{Backpointers, Entry, EntryKind, Position, Span, StreamId, TrimTable};
use milonga_logunit::storage::SlotContent;
use milonga_logunit::store::view::StoreView;
use milonga_wire::Identity;

use super::mapped::MappedDisk;
use super::trims::{TRIMS, TrimHistory};
use super::{BATCH_BYTES, BATCH_ENTRIES, BackupFileError, BackupSummary, OpenBackupError, STORE};

/// A complete backup, opened to be restored.
pub(crate) struct StoredBackup {
    pub(crate) summary: BackupSummary,
    path: PathBuf,
    view: StoreView,
    history: Option<TrimHistory>,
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
            history: TrimHistory::read(dir, view.identity, Position(summary.end))?,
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
                SlotContent::Collected if self.history.is_none() => {
                    return Err(OpenBackupError::NoTrims(self.path.with_file_name(TRIMS)));
                }
                SlotContent::Junk(_) | SlotContent::Collected => None,
                SlotContent::Absent | SlotContent::Trimmed | SlotContent::Damaged => {
                    Some(run.start)
                }
            };
            if let Some(position) = missing {
                return Err(OpenBackupError::Incomplete {
                    path: self.path.clone(),
                    position,
                    wanted: Span::new(Position(from), end),
                    is_restorable_below: position.0 > restorable_from
                        && self.gap_around(position).is_none(),
                });
            }
            rest.start = run.end;
        }
        Ok(())
    }

    fn gap_around(&self, end: Position) -> Option<Span> {
        self.history.as_ref()?.gap_around(end)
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
            if let Some(gap) = self.gap_around(Position(wanted)) {
                return Err(OpenBackupError::Inconsistent(gap));
            }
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
                SlotContent::Junk(_) | SlotContent::Collected => {
                    let kind = match slot {
                        SlotContent::Junk(term) => EntryKind::Junk { term },
                        _ => EntryKind::Collected,
                    };
                    let room = BATCH_ENTRIES - entries.len();
                    let empty = run.positions().take(room);
                    entries.extend(empty.map(|position| Entry {
                        position,
                        kind: kind.clone(),
                    }));
                    rest.start = entries.last().map_or(run.end, |last| last.position.next());
                }
                SlotContent::Absent | SlotContent::Trimmed | SlotContent::Damaged => {
                    return Err(missing("it is missing"));
                }
            }
        }
        Ok(entries)
    }

    fn tombstones_end(&self, from: Position) -> Position {
        if self.view.run(Span::one(from)).0 != SlotContent::Collected {
            return from;
        }
        self.view.run(Span::new(from, Position(u64::MAX))).1.end
    }

    fn stream_trims(&self, end: Position) -> TrimTable {
        let mut trims = self
            .history
            .as_ref()
            .map(|it| it.trims_at(end))
            .unwrap_or_default();
        trims.extend(self.view.all_stream_trims());
        trims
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
