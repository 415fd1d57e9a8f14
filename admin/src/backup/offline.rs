//! Backups from the directories of a stopped cluster: for one that cannot start again, since a
//! majority of its layout servers is lost.
//!
//! An acknowledged record is on every unit of its chain, so one directory of each chain is enough.
//! Units differ only where a removed one kept a write that a later term decided otherwise: the
//! entry of the highest term stands. A tombstone has no term, and counts with that of its unit.
//!
//! - BACKUP-3 A position that no directory holds becomes junk only on request, or if a unit of its
//!   chain proves that no record was acknowledged there. That takes the layout of the units' last
//!   term. Directories that are all older than the log cannot be detected.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use milonga_client::{Backpointers, Position, Span, StreamId, Term, TrimTable};
use milonga_host::{Clock, Random};
use milonga_logunit::storage::{SlotContent, Storage};
use milonga_logunit::store::view::StoreView;
use milonga_wire::{Chain, ClusterMode, EntryHead, Identity, Payload};

use super::trims::{TRIMS, TrimHistory};
use super::{
    BackupSummary, MissingRecords, OfflineBackupError, OfflineBackupNotice, PendingBatch, STORE,
    open_store, publish,
};
use crate::Observer;
use crate::history::format_seconds;
use crate::stopped_cluster::StoppedCluster;

/// Positions that are searched for a unit's newest record.
const SEARCHED_MAX: usize = 1 << 16;
/// Time within which the units of all chains have their last records, if they stop together under
/// load.
const RECENT_MS: u64 = 10_000;

/// Writes a backup of `stopped` into the empty `dir`. With `loses_data`, positions that may have
/// had an acknowledged record, and that no directory holds, become junk.
///
/// # Errors
/// [`OfflineBackupError`].
pub fn take(
    mut stopped: StoppedCluster,
    dir: &Path,
    loses_data: bool,
    observer: &Observer<'_, OfflineBackupNotice>,
) -> Result<BackupSummary, OfflineBackupError> {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    if entries.any(|entry| entry.file_name() != "lost+found" && entry.file_name() != STORE) {
        return Err(OfflineBackupError::NotEmpty(dir.to_owned()));
    }
    stopped.choose_units(observer)?;
    // Only the run that creates the store may delete it.
    let store = dir.join(STORE);
    let mut builder = DirBuilder::new();
    let created = builder
        .mode(0o700)
        .recursive(true)
        .create(dir)
        .and_then(|()| builder.recursive(false).create(&store));
    created.map_err(|why| OfflineBackupError::NotCreated(store.clone(), why))?;
    let taken = stopped.copy_to(dir, loses_data, observer);
    if taken.is_err() {
        // The next attempt needs an empty directory.
        let _ = fs::remove_dir_all(store);
        let _ = fs::remove_file(dir.join(TRIMS));
    }
    taken
}

impl StoppedCluster {
    /// Keeps the layout if no unit has seen a later term, and then only the units that it lists.
    fn choose_units(
        &mut self,
        observer: &Observer<'_, OfflineBackupNotice>,
    ) -> Result<(), OfflineBackupError> {
        let term = self.units.iter().map(|unit| unit.term).max();
        self.layout.take_if(|layout| Some(layout.term) < term);
        let Some(layout) = &self.layout else {
            observer.notify(OfflineBackupNotice::NoLayout);
            return Ok(());
        };
        for unit in self
            .units
            .extract_if(.., |unit| layout.unit(unit.identity).is_none())
        {
            if unit.end > Position::FIRST {
                observer.notify(OfflineBackupNotice::UnlistedUnit(unit.name, layout.term));
            }
        }
        if self.units.is_empty() {
            return Err(OfflineBackupError::NoListedUnit);
        }
        Ok(())
    }

    fn copy_to(
        &mut self,
        dir: &Path,
        loses_data: bool,
        observer: &Observer<'_, OfflineBackupNotice>,
    ) -> Result<BackupSummary, OfflineBackupError> {
        let highest =
            |of: fn(&StoreView) -> Position| self.units.iter().map(of).max().unwrap_or_default();
        let open = self.layout.as_ref().map(|it| it.open_segment().start);
        let end = highest(|unit| unit.end).max(open.unwrap_or_default());
        let all = Span::new(highest(|unit| unit.trimmed), end);
        let give_up = |what: MissingRecords| {
            if loses_data {
                observer.notify(OfflineBackupNotice::GivenUp(what));
                return Ok(());
            }
            Err(OfflineBackupError::Missing(what))
        };
        if let Some(layout) = &self.layout {
            let chains = layout.open_segment().chains.iter();
            for chain in chains.filter(|chain| self.whole_units(chain).next().is_none()) {
                let units = layout.units_of(chain).map(|it| it.name.to_string());
                give_up(MissingRecords::OfChain(units.collect()))?;
            }
        } else if let Some(unit) = self.units.iter().find(|unit| unit.lacks) {
            give_up(MissingRecords::OfUnit(unit.name.clone()))?;
        }
        let (trims, consistent_from) = self.trims_below(end);
        if consistent_from > end {
            give_up(MissingRecords::UpTo(consistent_from))?;
        }
        let cluster = self.units[0].cluster;
        let mut store = open_store(dir, cluster, &Random::real())?;
        let mut batch = PendingBatch::default();
        let mut missing = Vec::<Span>::new();
        let recent = self.report_times(observer);
        let mut first_tombstone = None;
        let mut rest = all;
        while !rest.is_empty() {
            let position = rest.start;
            let tombstones = self.tombstones_at(rest);
            rest.start = position.next();
            match (self.entry_at(position)?, tombstones) {
                (Some(Some((head, payload))), _) => batch.push_record(head, payload),
                (_, Some(tombstones)) => {
                    first_tombstone.get_or_insert(position);
                    batch.push_tombstones(tombstones);
                    rest.start = tombstones.end;
                }
                (found, None) => {
                    batch.push_junk(position);
                    if found.is_none() && !self.is_hole(position, &recent) {
                        Span::one(position).add_to(&mut missing);
                    }
                }
            }
            if batch.is_full() {
                batch.commit(&mut store)?;
                (observer.progress)(position.since(all.start), all.len());
            }
        }
        batch.commit(&mut store)?;
        if !missing.is_empty() {
            give_up(MissingRecords::At(missing))?;
        }
        let summary = BackupSummary {
            cluster,
            identity: store.identity(),
            from: all.start.0,
            end: end.0,
            restorable_from: if all.start > Position::FIRST {
                end.0
            } else {
                0
            },
            taken: format_seconds(Clock::real().wall_ms()),
            stream_names: self.stream_names.iter().cloned().collect(),
            trimmed_streams: self.streams_below(all.start),
        };
        let mut history = TrimHistory::new(store.identity());
        history.note(trims, first_tombstone, end);
        Ok(publish(dir, &mut store, summary, history, 0)?)
    }

    /// The highest trim points of the streams, cut at `end` so that they spare later records. Also
    /// returns the lowest end at which the log can be consistent with them (GC-13).
    fn trims_below(&self, end: Position) -> (TrimTable, Position) {
        let mut needed = match self.layout.as_ref().map(|it| it.settings.mode) {
            Some(ClusterMode::Inconsistent { below }) => below,
            Some(_) | None => Position::FIRST,
        };
        let mut trims: Vec<_> = self
            .units
            .iter()
            .flat_map(StoreView::all_stream_trims)
            .collect();
        for (trim, _) in &mut trims {
            needed = needed.max(trim.to);
            trim.to = trim.to.min(end);
        }
        (trims.into_iter().collect(), needed)
    }

    /// The start of `rest` if a unit has a tombstone there, as far as no unit has a further record.
    fn tombstones_at(&self, mut rest: Span) -> Option<Span> {
        let first = Span::one(rest.start);
        let unit = self
            .units
            .iter()
            .find(|unit| unit.run(first).0 == SlotContent::Collected)?;
        rest = unit.run(rest).1;
        for unit in &self.units {
            if unit.run(first).0 == SlotContent::Data {
                return Some(first);
            }
            rest = unit.run(rest).1;
        }
        Some(rest)
    }

    /// Reports the time of each unit's newest record: no directory proves that it is not an older
    /// one. Returns the units whose time is close to the newest of all.
    fn report_times(&mut self, observer: &Observer<'_, OfflineBackupNotice>) -> BTreeSet<Identity> {
        let mut times = BTreeMap::new();
        for unit in &mut self.units {
            let last = (unit.trimmed.0..unit.end.0).rev().take(SEARCHED_MAX);
            let Some(time) = last
                .filter_map(|it| unit.read(Position(it)).ok())
                .map(|(head, _)| head.time_ms)
                .next()
            else {
                continue;
            };
            observer.notify(OfflineBackupNotice::NewestRecord {
                unit: unit.name.clone(),
                time_ms: time,
                is_torn: !unit.synced,
            });
            times.insert(unit.identity, time);
        }
        observer.notify(OfflineBackupNotice::MayBeOutdated);
        let newest = times.values().copied().max().unwrap_or_default();
        times.retain(|_, time| newest - *time <= RECENT_MS);
        times.into_keys().collect()
    }

    /// The entry of the highest term, with `None` for junk. `None` if no unit can read one, or only
    /// units that were removed before another one lost or collected its entry.
    #[expect(clippy::option_option, reason = "junk is an entry")]
    fn entry_at(
        &mut self,
        position: Position,
    ) -> Result<Option<Option<(EntryHead, Payload)>>, OfflineBackupError> {
        let mut entries: BTreeMap<Term, Option<(EntryHead, Payload)>> = BTreeMap::new();
        let mut held_in = None;
        let mut lost_in = None;
        for unit in &mut self.units {
            if let (SlotContent::Junk(term), _) = unit.run(Span::one(position)) {
                entries.entry(term).or_default();
            } else if let Ok((head, payload)) = unit.read(position) {
                let term = head.term;
                let stamp = head.stamp;
                let other = entries.insert(term, Some((head, payload))).flatten();
                if other.is_some_and(|(other, _)| other.stamp != stamp) {
                    let name = unit.name.clone();
                    return Err(OfflineBackupError::DifferentRecords(name, position));
                }
            } else {
                let slot = unit.run(Span::one(position)).0;
                if unit.lacks || matches!(slot, SlotContent::Damaged | SlotContent::Collected) {
                    lost_in = lost_in.max(Some(unit.term));
                }
                continue;
            }
            held_in = held_in.max(Some(unit.term));
        }
        let entry = entries.pop_last().map(|(_, entry)| entry);
        Ok(entry.filter(|_| held_in >= lost_in))
    }

    /// True if `position` was given up, or a unit proves that no record was acknowledged there
    /// (BACKUP-3). In closed segments holes get junk, so a gap there is likelier a record that the
    /// unit had yet to recover. Above its end, only a `recent` unit counts: another one may be an
    /// older copy.
    fn is_hole(&self, position: Position, recent: &BTreeSet<Identity>) -> bool {
        let Some(layout) = &self.layout else {
            return false;
        };
        let proves = |unit: &StoreView| {
            // A torn end may hide lost records, as far as any unit has a watermark.
            let watermark = if unit.synced {
                unit.watermark
            } else {
                self.watermark
            };
            position >= watermark.max(layout.open_segment().start)
                && (position < unit.end || recent.contains(&unit.identity))
                && unit.run(Span::one(position)).0 == SlotContent::Absent
        };
        layout.lost_around(position).is_some()
            || self.whole_units(layout.chain_of(position).0).any(proves)
    }

    /// The units of `chain` whose directories show no loss.
    fn whole_units<'a>(&'a self, chain: &'a Chain) -> impl Iterator<Item = &'a StoreView> {
        self.units
            .iter()
            .filter(|unit| !unit.lacks && chain.units.contains(&unit.identity))
    }

    /// Each unit's last positions of the streams that have records below `trimmed` (H39).
    fn streams_below(&self, trimmed: Position) -> Vec<(StreamId, Backpointers)> {
        let mut all: Vec<_> = self
            .units
            .iter()
            .flat_map(StoreView::all_stream_tails)
            .collect();
        all.retain(|(_, last)| match last {
            Backpointers::Known(last) => last.iter().any(|position| *position < trimmed),
            Backpointers::Unknown => true,
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use milonga_client::control::SavedLog;
    use milonga_logunit::storage::StorageChange;
    use milonga_wire::{ClusterId, Session, Stamp};

    use super::*;
    use crate::backup::commit;
    use crate::backup::stored::StoredBackup;

    fn record(position: u64, term: u64, text: &'static str) -> StorageChange {
        let session = Session([text.as_bytes()[0]; 16]);
        let head = EntryHead {
            position: Position(position),
            term: Term(term),
            stamp: Stamp {
                session,
                request: position,
                record: 0,
            },
            time_ms: position * 3_000,
            streams: vec![],
            len: text.len() as u32,
        };
        let payload = bytes::Bytes::from(text).into();
        StorageChange::Entry { head, payload }
    }

    /// Opens a directory for each list of changes. A layout of term 1 has the first `listed` in its
    /// chain.
    fn stopped(home: &Path, units: &[&[StorageChange]], listed: usize) -> StoppedCluster {
        let dirs = units.iter().enumerate().map(|(number, changes)| {
            let dir = home.join(number.to_string());
            let mut store = open_store(&dir, ClusterId([9; 16]), &Random::real()).unwrap();
            commit(&mut store, changes).unwrap();
            dir.join(STORE)
        });
        let mut stopped = StoppedCluster::open(&dirs.collect::<Vec<PathBuf>>()).unwrap();
        if listed > 0 {
            let layout = crate::testing::layout(&[], &["s"], &["a", "b"][..listed], &[]);
            for (unit, listed) in stopped.units.iter_mut().zip(&layout.units) {
                unit.identity = listed.identity;
            }
            stopped.layout = Some(layout);
        }
        stopped
    }

    /// The records of the backup, with `-` for junk; or its error.
    fn taken(
        units: &[&[StorageChange]],
        listed: usize,
        loses_data: bool,
    ) -> Result<String, String> {
        let home = tempfile::tempdir().unwrap();
        let stopped = stopped(home.path(), units, listed);
        let dir = home.path().join("backup");
        let summary = take(stopped, &dir, loses_data, &Observer::silent()).map_err(|error| {
            assert!(!dir.join(STORE).exists(), "it can be repeated");
            error.to_string()
        })?;
        let all = Span::new(Position::FIRST, Position(summary.end));
        let entries = StoredBackup::open(&dir).unwrap().read(all).unwrap();
        let texts = entries
            .iter()
            .map(|entry| entry.payload().map_or(&b"-"[..], |it| it));
        Ok(texts.map(String::from_utf8_lossy).collect())
    }

    #[test]
    fn a_removed_unit_overrules_no_later_term() {
        let span = Span::one(Position(1));
        let term = Term(1);
        let junk = StorageChange::Junk { span, term };
        let member = [record(0, 0, "a"), junk, record(2, 1, "c")];
        let removed = [
            record(0, 0, "a"),
            record(1, 0, "x"),
            record(2, 0, "y"),
            record(3, 0, "z"),
        ];

        assert_eq!(taken(&[&member, &removed], 0, false).unwrap(), "a-cz");
        assert_eq!(taken(&[&removed, &member], 0, false).unwrap(), "a-cz");
        assert_eq!(taken(&[&member, &removed], 1, false).unwrap(), "a-c");
        let other = taken(&[&member, &[record(0, 0, "b")]], 0, false).unwrap_err();
        assert!(other.contains("different records at position 0"), "{other}");
    }

    /// Found by review: the record that was never acknowledged took the place of the damaged one.
    #[test]
    fn a_removed_unit_does_not_stand_in_for_a_damaged_record() {
        let home = tempfile::tempdir().unwrap();
        let member = [record(0, 1, "a"), StorageChange::Term(Term(1))];
        let mut stopped = stopped(home.path(), &[&member, &[record(1, 0, "x")]], 0);
        assert!(stopped.entry_at(Position(1)).unwrap().is_some());

        stopped.units[0].lacks = true;

        assert_eq!(stopped.entry_at(Position(1)).unwrap(), None);
        let refused = take(
            stopped,
            &home.path().join("backup"),
            false,
            &Observer::silent(),
        );
        assert!(refused.unwrap_err().to_string().contains("is incomplete"));
    }

    /// Found by review: all later records of an older copy's chain counted as holes.
    #[test]
    fn a_unit_far_behind_the_others_proves_no_hole_above_its_end() {
        for (last, is_hole) in [(3, true), (5, false)] {
            let home = tempfile::tempdir().unwrap();
            let mut stopped = stopped(
                home.path(),
                &[&[record(0, 1, "a")], &[record(last, 1, "b")]],
                1,
            );

            let recent = stopped.report_times(&Observer::silent());

            assert_eq!(stopped.is_hole(Position(1), &recent), is_hole);
        }
    }

    /// BACKUP-1: the cleanup after a failure must not hit a run that began at the same time.
    #[test]
    fn the_store_of_another_run_is_left_alone() {
        let home = tempfile::tempdir().unwrap();
        let stopped = stopped(home.path(), &[&[record(0, 1, "a")]], 1);
        let dir = home.path().join("backup");
        let _other = open_store(&dir, ClusterId([9; 16]), &Random::real()).unwrap();

        take(stopped, &dir, false, &Observer::silent()).unwrap_err();

        assert!(dir.join(STORE).exists());
    }

    /// BACKUP-3.
    #[test]
    fn a_gap_is_a_hole_only_if_a_unit_of_its_chain_proves_that() {
        let around = [record(0, 1, "a"), record(2, 1, "c")];
        assert_eq!(taken(&[&around], 2, false).unwrap(), "a-c");
        assert_eq!(
            taken(&[&around, &[record(1, 1, "b")]], 2, false).unwrap(),
            "abc"
        );

        let with = |change| [&around[..], &[change]].concat();
        for (changes, listed) in [
            (around.to_vec(), 0),
            (with(StorageChange::Term(Term(2))), 2),
            (with(StorageChange::Watermark(Position(2))), 2),
        ] {
            let error = taken(&[&changes], listed, false).unwrap_err();
            assert!(error.contains("first 1..2"), "{error}");
            assert_eq!(taken(&[&changes], listed, true).unwrap(), "a-c");
        }
    }
}
