//! Offline inspection: verifies every file, batch, record and footer of a directory.
//!
//! Only a repair changes anything: it writes missing or damaged footers again if the rest of the
//! file verifies. It never removes or creates entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_host::{Disk, File};
use milonga_wire::{ClusterId, Identity, Position, Span, Term};
use serde::Serialize;

use super::OpenError;
use super::checkpoint;
use super::directory::{self, DirectoryOwner, FileName};
use super::file::{DataFile, FooterState};
use super::footer::FileSummary;
use super::format::{
    BatchHead, FORMAT_VERSION, FileKey, ListedFile, Owner, PAGE, RecordKind, StoreState,
    read_file_header,
};
use super::progress;
use super::recovery::{self, AccessMode, FileContents, is_truncated};
use super::scan::{ScanStep, ScannedRecord, Scanner, read};

/// Content and damage of a directory.
#[derive(Clone, Debug, Serialize)]
pub struct InspectionReport {
    /// Format version.
    pub format: u32,
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// The server's identity.
    pub identity: Identity,
    /// The server's name.
    pub name: String,
    /// The highest term sealed.
    pub term: Term,
    /// The trim point.
    pub trimmed: Position,
    /// The first position above everything held.
    pub end: Position,
    /// The last watermark.
    pub watermark: Position,
    /// Streams with a trim point of their own.
    pub trimmed_streams: usize,
    /// Bytes of trimmed and dead records that are still in the files.
    pub dead_bytes: u64,
    /// Data files, oldest first.
    pub files: Vec<FileReport>,
    /// Files without data.
    pub spares: usize,
    /// Verified records and junk spans.
    pub checked: u64,
    /// Damage. Empty if everything verifies.
    pub violations: Vec<StoreViolation>,
    /// Normal traces of a crash.
    pub notes: Vec<StoreViolation>,
}

/// One data file.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FileReport {
    /// File number.
    pub number: u64,
    /// True if collection wrote it, with the survivors of other files. Its batches have numbers of
    /// their own.
    pub survivors: bool,
    /// File size.
    pub bytes: u64,
    /// Size of the batches.
    pub data_bytes: u64,
    /// Number of batches.
    pub batches: u64,
    /// Number of the first batch.
    pub first_batch: u64,
    /// Number of the last batch.
    pub last_batch: u64,
    /// Number of records.
    pub records: u64,
    /// Number of junk spans.
    pub junk: u64,
    /// From the lowest position to the end of the highest.
    pub span: Option<Span>,
    /// `written`, `missing` or `damaged`.
    pub footer: &'static str,
}

/// A finding in a directory.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct StoreViolation {
    /// The file.
    pub file: String,
    /// Offset in the file.
    pub offset: u64,
    /// Description.
    pub what: String,
}

/// A record, as passed to the callback of [`walk`].
#[derive(Clone, Debug, Serialize)]
pub struct InspectedRecord {
    /// The file.
    pub file: u64,
    /// Offset in the file.
    pub offset: u64,
    /// Number of its batch; `None` if that is damaged.
    pub batch: Option<u64>,
    /// `data` or `junk`.
    pub kind: &'static str,
    /// Positions.
    pub span: Span,
    /// Term that decided it.
    pub term: Term,
    /// Stamp of a record.
    pub stamp: Option<String>,
    /// Streams of a record.
    pub streams: Vec<String>,
    /// Size of the payload.
    pub bytes: u32,
}

/// Verifies the directory. `repair` rewrites missing and damaged footers.
///
/// # Errors
/// [`OpenError`] if it is in use, or no log unit's directory.
pub fn inspect(disk: &dyn Disk, repair: bool) -> Result<InspectionReport, OpenError> {
    Inspection::run(disk, repair, &mut |_| {})
}

/// Verifies the directory and shows every record, including trimmed ones, in the order of writing.
///
/// # Errors
/// [`OpenError`] if it is in use, or no log unit's directory.
pub fn walk(
    disk: &dyn Disk,
    show: &mut dyn FnMut(&InspectedRecord),
) -> Result<InspectionReport, OpenError> {
    Inspection::run(disk, false, show)
}

struct Inspection<'a> {
    disk: &'a dyn Disk,
    owner: Owner,
    repair: bool,
    show: &'a mut dyn FnMut(&InspectedRecord),
    report: InspectionReport,
    state: StoreState,
    /// The next newer file. Files are inspected newest first.
    newer: Option<FileSummary>,
    /// Files listed by the newest one.
    listed: Vec<ListedFile>,
}

impl<'a> Inspection<'a> {
    fn run(
        disk: &'a dyn Disk,
        repair: bool,
        show: &'a mut dyn FnMut(&InspectedRecord),
    ) -> Result<InspectionReport, OpenError> {
        let (owned, names) = directory::open_read_only(disk)?;
        let mut inspection = Self {
            disk,
            owner: owned.owner,
            repair,
            show,
            report: InspectionReport {
                format: FORMAT_VERSION,
                cluster: owned.owner.cluster,
                identity: owned.identity(),
                name: owned.name.clone(),
                term: Term::GENESIS,
                trimmed: Position::FIRST,
                end: Position::FIRST,
                watermark: Position::FIRST,
                trimmed_streams: 0,
                dead_bytes: 0,
                files: Vec::new(),
                spares: 0,
                checked: 0,
                violations: Vec::new(),
                notes: Vec::new(),
            },
            state: StoreState::default(),
            newer: None,
            listed: Vec::new(),
        };

        inspection.files(&owned, &names)?;
        Ok(InspectionReport {
            term: inspection.state.term,
            trimmed: inspection.state.trimmed,
            watermark: inspection.state.watermark,
            end: inspection.state.end,
            ..inspection.report
        })
    }

    fn files(&mut self, owned: &DirectoryOwner, names: &[String]) -> Result<(), OpenError> {
        let mut data = BTreeMap::new();
        for name in names {
            match FileName::parse(name) {
                Some(FileName::Data(number)) => {
                    data.insert(number, name);
                }
                Some(FileName::Spare(_)) => self.report.spares += 1,
                None if directory::is_known(name) => {}
                None => self.violation(name, 0, "not a file of a log unit"),
            }
        }

        for (number, name) in data.into_iter().rev() {
            let file = self.disk.open(name);
            let file = file.map_err(OpenError::io("open a data file"))?;
            self.file(number, name, &file)?;
        }
        self.report.files.reverse();

        self.streams(owned, names)?;
        self.missing();
        let saved = progress::load(self.disk, self.owner, names)?.batch;
        let newest = self.report.files.iter().rfind(|file| !file.survivors);
        let last = newest.map_or(0, |file| file.last_batch);
        if saved > last {
            let what = format!("batches after {last} are missing or damaged; there were {saved}");
            self.violation(directory::PROGRESS, 0, what);
        }
        Ok(())
    }

    /// Verifies the checkpoint and the notes after it (FILE-10).
    fn streams(&mut self, owned: &DirectoryOwner, names: &[String]) -> Result<(), OpenError> {
        let damage = checkpoint::load(self.disk, self.owner, names)?.err();
        let found = match recovery::recover(self.disk, owned, names, AccessMode::ReadOnly) {
            // A data file of another format is among the violations already.
            Err(OpenError::Format(_)) => return Ok(()),
            found => found?,
        };

        if let Some(why) = damage {
            self.violation(directory::STREAMS, 0, why.to_string());
        } else if found.state.checkpoint > found.checkpoint.state.checkpoint {
            self.violation(directory::STREAMS, 0, "the file is missing or old");
        } else if found.lacks_trims {
            self.violation(directory::STREAMS, 0, "later trims of streams are missing");
        }

        self.listed = found.checkpoint.expected_files(&self.listed);
        self.report.trimmed_streams = found.index.trims.len();
        self.report.dead_bytes = found.index.dead_bytes();
        Ok(())
    }

    fn violation(&mut self, file: &str, offset: u64, what: impl Into<String>) {
        self.report.violations.push(StoreViolation {
            file: file.to_owned(),
            offset,
            what: what.into(),
        });
    }

    fn file(&mut self, number: u64, name: &str, file: &Arc<dyn File>) -> Result<(), OpenError> {
        let page = read(&**file, 0, file.size().min(PAGE) as usize)
            .map_err(OpenError::io("read a data file"))?;
        let key = match read_file_header(&page, self.owner, number) {
            Ok(key) => key,
            Err(why) => {
                self.violation(name, 0, why.to_string());
                return Ok(());
            }
        };

        let mut found = FileReport {
            number,
            survivors: key.is_moved(),
            bytes: file.size(),
            footer: "missing",
            ..FileReport::default()
        };
        let scanned = self.batches(name, &**file, key, &mut found);
        if scanned.torn {
            let at = scanned.summary.data_end;
            let what =
                "an incomplete batch; it was never acknowledged, unless a violation is reported";
            self.report.notes.push(StoreViolation {
                file: name.to_owned(),
                offset: at,
                what: what.to_owned(),
            });
        }

        if key.is_moved() {
            if scanned.summary.listed.is_empty() || is_truncated(&**file, self.owner) {
                self.violation(name, scanned.summary.data_end, "the file is truncated");
            }
            self.footer(name, file, &scanned, &mut found, key)?;
            self.report.files.push(found);
        } else if scanned.summary.last > 0 {
            if self.newer.is_none() {
                self.listed.clone_from(&scanned.summary.listed);
            }
            self.footer(name, file, &scanned, &mut found, key)?;
            self.follow(name, &scanned.summary, is_truncated(&**file, self.owner));
            self.state = self.state.merge(scanned.summary.state);
            self.state.end = self.state.end.max(scanned.index.end);
            self.newer = Some(scanned.summary);
            self.report.files.push(found);
        } else {
            self.report.spares += 1;
        }
        Ok(())
    }

    /// Inspects the batches of a file.
    fn batches(
        &mut self,
        name: &str,
        file: &dyn File,
        key: FileKey,
        found: &mut FileReport,
    ) -> FileContents {
        let before = self.newer.as_ref().map_or(u64::MAX, |newer| newer.first);
        let mut scanner = Scanner::new(file, key, before);
        let mut contents = FileContents::empty();
        let mut last = None;

        while let Some(step) = scanner.step() {
            match &step {
                ScanStep::Batch { at, head, records } => {
                    if last.is_some_and(|last| head.synced != last) {
                        self.violation(name, *at, "the batch before this one is missing");
                    }
                    last = Some(head.sequence);
                    found.batch(head, at + u64::from(head.bytes));
                    self.records(found, records, last);
                }
                ScanStep::Damage {
                    at,
                    end,
                    records,
                    damaged,
                    ..
                } => {
                    self.violation(name, *at, format!("damaged up to {end}"));
                    for (position, _) in damaged {
                        let what = format!("the record of position {position} is damaged");
                        self.violation(name, *at, what);
                    }
                    self.records(found, records, None);
                    last = None;
                }
                ScanStep::End { .. } => {}
            }
            contents.apply(&step);
        }

        if scanner.unreadable {
            let end = contents.summary.data_end;
            self.violation(name, end, "part of the file cannot be read");
        }
        contents.finish(&scanner);
        contents
    }

    fn records(&mut self, found: &mut FileReport, records: &[ScannedRecord], batch: Option<u64>) {
        for record in records {
            let (kind, stamp) = match record.head.kind {
                RecordKind::Data(stamp, _) => ("data", Some(stamp.to_string())),
                RecordKind::Junk(_) => ("junk", None),
                RecordKind::Files | RecordKind::Note => continue,
            };

            self.report.checked += 1;
            found.records += u64::from(stamp.is_some());
            found.junk += u64::from(stamp.is_none());
            let span = record.head.span();
            let whole = found.span.unwrap_or(span);
            found.span = Some(Span::new(
                whole.start.min(span.start),
                whole.end.max(span.end),
            ));

            let links = record.streams.iter();
            (self.show)(&InspectedRecord {
                file: found.number,
                offset: record.at,
                batch,
                kind,
                span,
                term: record.head.term,
                stamp,
                streams: links.map(|link| link.stream.to_string()).collect(),
                bytes: record.head.len,
            });
        }
    }

    /// Compares a file's footer with its batches.
    fn footer(
        &mut self,
        name: &str,
        file: &Arc<dyn File>,
        scanned: &FileContents,
        found: &mut FileReport,
        key: FileKey,
    ) -> Result<(), OpenError> {
        let frozen = scanned.index.freeze();
        // A footer that verifies is never replaced: it finds the intact records of damaged batches.
        if let Some((summary, index)) = DataFile::read_footer(&key, &**file) {
            found.footer = "written";
            let same = summary.last == scanned.summary.last && index.same_records(&frozen);
            if summary.whole && !same {
                let what = "batches that the footer lists are damaged";
                self.violation(name, scanned.summary.data_end, what);
            }
            return Ok(());
        }

        if DataFile::has_trailer(&key, &**file) {
            found.footer = "damaged";
            self.violation(name, file.size(), "the footer is damaged");
        }

        // A new footer would hide the loss of the last batches from a start (RECOVERY-4).
        let is_complete = if key.is_moved() {
            !scanned.summary.listed.is_empty()
        } else {
            self.newer.as_ref().map(|newer| newer.after) == Some(scanned.summary.last)
        };
        if self.repair && is_complete && scanned.summary.whole {
            let mut data = DataFile::new(key, Arc::clone(file), scanned.summary.clone());
            data.write_footer(&frozen)
                .map_err(OpenError::io("write a footer"))?;
            if data.footer == FooterState::Written {
                found.footer = "written";
            }
        }
        Ok(())
    }

    /// Checks that the next newer file, inspected before, continues this one.
    fn follow(&mut self, name: &str, summary: &FileSummary, is_truncated: bool) {
        let Some(newer) = &self.newer else { return };
        let is_previous = newer
            .listed
            .last()
            .is_some_and(|listed| FileName::Data(listed.number).of() == name);
        if is_previous && newer.after != summary.last {
            let what = format!("batches after {} are missing", summary.last);
            self.violation(name, summary.data_end, what);
        } else if !is_previous && is_truncated {
            self.violation(name, summary.data_end, "the file is truncated");
        }
    }

    /// Reports files that the newest one lists and that are missing, unless all their positions are
    /// trimmed.
    fn missing(&mut self) {
        let present: Vec<u64> = self.report.files.iter().map(|file| file.number).collect();
        let trimmed = self.state.trimmed;
        for listed in std::mem::take(&mut self.listed) {
            if listed.end > trimmed && !present.contains(&listed.number) {
                let name = FileName::Data(listed.number).of();
                self.violation(&name, 0, "the file is missing");
            }
        }
    }
}

impl FileReport {
    fn batch(&mut self, head: &BatchHead, end: u64) {
        self.batches += 1;
        self.last_batch = head.sequence;
        self.data_bytes = end - PAGE;
        if self.first_batch == 0 {
            self.first_batch = head.sequence;
        }
    }
}
