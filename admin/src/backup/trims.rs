//! The trim points of streams that a backup has met, and has not applied to its records yet.
//!
//! After a deletion by mistake the backup has the only copy, so it keeps dead records for some
//! runs. A restore up to some position gets the trim points of the runs that ended at or below it.
//!
//! ```text
//! position      0 ─────── 100 ─── 130 ✗✗✗ ─── 200     the second run met tombstones from 130 on
//! restorable    ─────────────────────┘         └      and the snapshots for them lie below 200
//! ```
//!
//! - BACKUP-4 Trim points, and the positions at which they leave the backup inconsistent, are
//!   durable before the tombstones that they explain (GC-13). Dead records are deleted only once
//!   the summary allows no restore below the end that came with their trim points (GC-12).

use std::path::Path;

use milonga_client::{Backpointers, Position, Span, StreamTrim, TrimTable};
use milonga_wire::Identity;
use serde::{Deserialize, Serialize};

use super::{BackupFileError, write_json};

pub(super) const TRIMS: &str = "trims.json";
pub(super) const NEXT_TRIMS: &str = "trims.json.new";
/// Runs with trims whose dead records a backup keeps by default.
pub(super) const RUNS_KEPT: usize = 32;

/// The content of `trims.json`. A backup that has met no trim of a stream has no such file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TrimHistory {
    /// The identity of the backup's store.
    identity: Identity,
    /// The end of the last run that copied everything. A later one is still unfinished.
    finished: Position,
    /// The runs that met trims, oldest first.
    runs: Vec<RunTrims>,
}

/// The trims that one run of a backup has met.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RunTrims {
    /// The lowest position that was collected before the run could copy it.
    first_tombstone: Option<Position>,
    /// An end of the log that was fetched after the trim points.
    end: Position,
    trims: Vec<(StreamTrim, Backpointers)>,
}

impl TrimHistory {
    pub(super) fn new(identity: Identity) -> Self {
        Self {
            identity,
            finished: Position::FIRST,
            runs: vec![],
        }
    }

    /// Reads the history of the store `identity`, whose summary names `end`. `None` if the file is
    /// missing, damaged, older, or of another backup.
    pub(super) fn read(
        dir: &Path,
        identity: Identity,
        end: Position,
    ) -> Result<Option<Self>, BackupFileError> {
        let path = dir.join(TRIMS);
        match milonga_host::fs::read_regular(&path) {
            Ok(text) => {
                let history = serde_json::from_str::<Self>(&text).ok();
                Ok(history.filter(|it| it.identity == identity && it.finished >= end))
            }
            Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(why) => Err(BackupFileError::io(&path, why)),
        }
    }

    pub(super) fn write(&self, dir: &Path) -> Result<(), BackupFileError> {
        if self.runs.is_empty() && !dir.join(TRIMS).exists() {
            return Ok(());
        }
        write_json(dir, NEXT_TRIMS, TRIMS, self)
    }

    /// Adds `trims` and a `tombstone` to the present run, which now goes up to `end`. Returns true
    /// if the history has to be written before that tombstone is stored.
    pub(super) fn note(
        &mut self,
        mut trims: TrimTable,
        tombstone: Option<Position>,
        end: Position,
    ) -> bool {
        let has_trims = trims != TrimTable::default();
        // Without new records, a run belongs to the one before.
        let is_present = |run: &RunTrims| run.end > self.finished || run.end == end;
        if !self.runs.last().is_some_and(is_present) {
            if !has_trims && tombstone.is_none() {
                return false;
            }
            self.runs.push(RunTrims::default());
        }
        let run = self.runs.last_mut().expect("there is a present run");
        if has_trims {
            trims.extend(run.trims.drain(..));
            run.trims = trims.with_tails().collect();
        }
        let before = run.first_tombstone;
        run.first_tombstone = before.into_iter().chain(tombstone).min();
        run.end = end;
        has_trims || run.first_tombstone != before
    }

    /// Notes that all positions below `end` are copied.
    pub(super) fn finish(&mut self, end: Position) {
        self.finished = end;
    }

    /// The trim points of the runs that end at or below `end`.
    pub(super) fn trims_at(&self, end: Position) -> TrimTable {
        let reached = self.runs.iter().filter(|run| run.end <= end);
        reached.flat_map(|run| run.trims.iter().cloned()).collect()
    }

    /// The span around `end` within which no restored log may end, if there is one.
    pub(super) fn gap_around(&self, end: Position) -> Option<Span> {
        let mut gaps = self
            .runs
            .iter()
            .filter_map(|run| Some(Span::new(run.first_tombstone?, run.end)));
        gaps.rfind(|gap| gap.start < end && end < gap.end)
    }

    /// Removes all runs but the last `kept`, and returns their trim points and their end.
    pub(super) fn take_oldest(&mut self, kept: usize) -> (TrimTable, Position) {
        let end = self
            .runs
            .iter()
            .nth_back(kept)
            .map_or(Position::FIRST, |run| run.end);
        let trims = self.trims_at(end);
        self.runs.retain(|run| run.end > end);
        (trims, end)
    }
}
