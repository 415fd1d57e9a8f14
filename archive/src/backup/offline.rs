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

use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Backpointers, Position, Span, StreamId, Term, TrimTable};
use milonga_host::{Clock, Random};
use milonga_logunit::storage::SlotContent;
use milonga_logunit::store::view::StoreView;
use milonga_wire::{Chain, ClusterMode, EntryHead, Identity, Payload, Protections};

use super::chunk::CHUNK_BYTES;
use super::draft::BackupDraft;
use super::index::BackupSummary;
use super::outcome::{MissingRecords, OfflineBackupError, OfflineBackupNotice};
use super::shared_store::SharedStore;
use super::store::probe;
use crate::Observer;
use crate::stopped_cluster::StoppedCluster;

/// Positions that are searched for a unit's newest record.
const SEARCHED_MAX: usize = 1 << 16;
/// Time within which the units of all chains have their last records, if they stop together under
/// load.
const RECENT_MS: u64 = 10_000;

/// Writes a backup of `stopped` into the empty `store`. With `loses_data`, positions that may have
/// had an acknowledged record, and that no directory holds, become junk.
///
/// # Errors
/// [`OfflineBackupError`].
pub async fn take(
    mut stopped: StoppedCluster,
    store: &SharedStore,
    loses_data: bool,
    observer: &Observer<'_, OfflineBackupNotice>,
) -> Result<BackupSummary, OfflineBackupError> {
    // Also by an outdated layout, which `choose_units` drops.
    if let Some((_, url)) = stopped.layout.as_ref().and_then(|it| it.tier()) {
        let missing = MissingRecords::Offloaded(url.to_owned());
        if !loses_data {
            return Err(OfflineBackupError::Missing(missing));
        }
        observer.notify(OfflineBackupNotice::GivenUp(missing));
    }

    stopped.choose_units(observer)?;
    let random = Random::real();
    let cluster = stopped.units[0].cluster;
    probe(&**store, &random).await?;

    let mut draft = BackupDraft::open(store, cluster, &random, CHUNK_BYTES).await?;
    if draft.index.head.taken_ms.is_some() || !draft.index.chunks.is_empty() {
        return Err(OfflineBackupError::NotEmpty);
    }

    draft.begin().await?;
    draft.index.head.cluster = cluster;
    if let Err(error) = stopped.copy_to(&mut draft, loses_data, observer).await {
        draft.discard().await;
        return Err(error);
    }
    draft.commit().await?;
    Ok(draft.index.summary())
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

    async fn copy_to(
        &mut self,
        draft: &mut BackupDraft,
        loses_data: bool,
        observer: &Observer<'_, OfflineBackupNotice>,
    ) -> Result<(), OfflineBackupError> {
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

        draft
            .index
            .start_at(all.start, self.streams_below(all.start));
        let mut missing = Vec::<Span>::new();
        let recent = self.report_times(observer);
        let mut first_tombstone = None;
        let mut rest = all;
        while !rest.is_empty() {
            let position = rest.start;
            let tombstones = self.tombstones_at(rest);
            rest.start = position.next();
            match (self.entry_at(position)?, tombstones) {
                (Some(Some((head, payload))), _) => {
                    draft.chunk.push_record(head, payload.into_bytes());
                }
                (_, Some(tombstones)) => {
                    first_tombstone.get_or_insert(position);
                    draft.chunk.push(SavedEntries::Tombstones(tombstones));
                    rest.start = tombstones.end;
                }
                (found, None) => {
                    draft.chunk.push(SavedEntries::Junk(Span::one(position)));
                    if found.is_none() && !self.is_hole(position, &recent) {
                        Span::one(position).add_to(&mut missing);
                    }
                }
            }
            if draft.is_chunk_full() {
                draft.close_chunk().await?;
                (observer.progress)(position.since(all.start), all.len());
            }
        }

        draft.close_chunk().await?;
        if !missing.is_empty() {
            give_up(MissingRecords::At(missing))?;
        }

        let index = &mut draft.index;
        index.protections = self.layout.as_ref().and_then(Protections::of);
        index.names.extend(self.stream_names.iter().cloned());
        index.trims.note(trims.with_tails(), first_tombstone);
        index.finish(Clock::real().wall_ms());
        index.expire(0);
        Ok(())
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
mod tests;
