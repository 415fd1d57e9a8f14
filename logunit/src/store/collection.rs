//! Collection: frees the space of trimmed and dead records, in small steps.
//!
//! ```text
//! sweep ─▶ choose files ─▶ move their survivors ─▶ retire them ─▶ checkpoint ─▶ free them
//! ```
//! It serves trims of streams and of the whole log alike. Survivors keep their positions, and get
//! files of their own: next to new appends, they would be moved again with every one of those.
//!
//! - FILE-9 A file is freed only after a search of its index, which moved every entry that only it
//!   held into a durable file, and after a checkpoint that lists that file and not this one. So a
//!   restart notices if any is missing. Counts of live bytes only guide the choice. A file stays
//!   while it has a live record that is damaged.
//! - FILE-13 Without free space, survivors go into an unused file, which is then cut to size. If
//!   that file were removed to make room, another program could take the room first, and with it
//!   the unit's means to free anything.

use std::collections::BTreeMap;
use std::io;

use milonga_wire::{Position, Span};

use super::UnitStore;

use super::format::{BATCH_HEAD, LISTED_BYTES, ListedFile, PAGE, RECORD_HEAD};
use super::index::FileIndex;
use super::selection::{FileUsage, SpacePressure, choose};
use super::slots::RecordTally;
use super::survivors::SurvivorFile;
use super::{checkpoint, footer};
use crate::storage::{CollectionStatus, Storage, StorageChange};

/// Records that one commit or step sweeps.
pub(super) const SWEEP_RECORDS: usize = 16 << 10;
/// Work of one step, in bytes moved. A record counts more than its bytes, since it may cost a seek,
/// and a look-up counts too.
const STEP_WORK: u64 = 512 << 10;
const RECORD_WORK: u64 = 1 << 10;
const LOOK_UP_WORK: u64 = 64;
/// A checkpoint waits until it frees this many times its size, unless the disk is full.
const CHECKPOINT_GAIN: u64 = 16;

/// The newest spans of junk stay. Unlike a tombstone, junk proves that an append failed, to its
/// writer and to the check of a removed unit that holds its record.
const JUNK_SPANS_KEPT: usize = 256;

/// Progress of collection since the start.
#[derive(Default)]
pub(super) struct Collection {
    job: Option<CollectionJob>,
    /// Files that have left the index and wait for a checkpoint, with their ends.
    pub(super) retired: BTreeMap<u64, Position>,
    /// Files that the checkpoint no longer lists.
    pub(super) unlisted: Vec<u64>,
    /// The inputs of the last choice of files, which is repeated only after they have changed.
    chosen_with: Option<ChoiceInputs>,
    /// False until the first commit. A unit that has just started must write no batch of its own:
    /// its number could hide that the directory is an old copy.
    pub(super) may_commit: bool,
    pub(super) status: CollectionStatus,
}

#[derive(Copy, Clone, Eq, PartialEq)]
struct ChoiceInputs {
    index_version: u64,
    damaged: u64,
    pressure: SpacePressure,
    file_bytes: u64,
    /// Unused space, to a power of two.
    room: u64,
    lacks: bool,
    may_commit: bool,
}

/// Files whose survivors go into one new file.
#[derive(Default)]
struct CollectionJob {
    sources: Vec<u64>,
    /// Number of sources that are done, and the position to continue from in the next.
    done: usize,
    from: Position,
    /// `None` if no survivor is expected.
    target: Option<SurvivorFile>,
    /// In a rewind, no entry survives from this position on.
    cut: Option<Position>,
}

impl UnitStore {
    /// Collects the files whose survivors were moved just before a crash. They look as live as
    /// before, and a full disk has no room to move them twice.
    pub(super) fn resume_collection(&mut self) {
        let moved = self.files.values().filter(|file| file.key.is_moved());
        let mut sources: Vec<u64> = moved
            .flat_map(|file| &file.summary.listed)
            .map(|listed| listed.number)
            .collect();
        let newest = self.newest_file();
        sources.retain(|number| self.may_collect(*number, newest));
        if !sources.is_empty() {
            self.collection.job = Some(CollectionJob {
                sources,
                ..CollectionJob::default()
            });
        }
    }

    /// Performs one step. Returns true if there may be more.
    pub(super) fn collect(&mut self) -> io::Result<bool> {
        let has_swept = self.index.sweep(SWEEP_RECORDS);
        // No file retires while a checkpoint is made, which may lack its tombstones.
        let has_more = self.free_one()?
            || if self.checkpoint.is_some() {
                self.continue_checkpoint()?
            } else {
                self.continue_job()?
                    || self.is_checkpoint_due() && self.begin_checkpoint()?
                    || self.begin_job()?
            };

        if self.collection.job.is_none()
            && self.collection.retired.is_empty()
            && self.collection.unlisted.is_empty()
        {
            self.space.lent = 0;
        }
        self.collection.status.is_busy = has_more || has_swept;
        Ok(has_more || has_swept)
    }

    /// Ends the job in progress without a result, and finishes a checkpoint: no file may retire
    /// while one is made.
    pub(super) fn abandon_job(&mut self) -> io::Result<()> {
        while self.continue_checkpoint()? {}
        let target = self.collection.job.take().and_then(|job| job.target);
        target.map_or(Ok(()), |target| self.discard(target))
    }

    /// Retires file `number` now, and keeps only its entries below `cut`. False if the disk has no
    /// room for those, or one is damaged.
    pub(super) fn collect_below(&mut self, number: u64, cut: Position) -> io::Result<bool> {
        let Some(file) = self.index.file(number) else {
            return Ok(true);
        };

        let junk = self.index.junk_of(file, Position::FIRST).count() as u64;
        let rank = file.rank;
        let size = PAGE + moved_bytes_max(file, junk);
        let Some(spare) = self.take_space(size)? else {
            return Ok(false);
        };

        let key = self.new_key().with_rank(rank);
        self.collection.job = Some(CollectionJob {
            sources: vec![number],
            target: Some(SurvivorFile::new(spare, size, key, self.state)),
            cut: Some(cut),
            ..CollectionJob::default()
        });
        while self.continue_job()? {}
        Ok(self.index.file(number).is_none())
    }

    fn pressure(&self) -> SpacePressure {
        self.space.pressure(&self.options, self.remaining())
    }

    fn is_checkpoint_due(&self) -> bool {
        let retired = self.collection.retired.keys();
        let gain: u64 = retired.map(|number| self.files[number].file.size()).sum();
        let cost = checkpoint::estimate_bytes(&self.index, self.files.len());
        gain >= CHECKPOINT_GAIN * cost || gain > 0 && self.pressure() == SpacePressure::Full
    }

    /// The newest file of appends that has a batch. It holds the store's state (FILE-3).
    pub(super) fn newest_file(&self) -> u64 {
        let newest = self
            .files
            .values()
            .rfind(|file| !file.key.is_moved() && file.summary.last > 0);
        newest.map_or(0, |file| file.key.number)
    }

    fn may_collect(&self, number: u64, newest: u64) -> bool {
        let Some(file) = self.index.file(number) else {
            return false;
        };
        // Entries that cannot be read or located stay where they are until they are repaired.
        let is_in_doubt = self.lacks || self.index.has_damage(number);
        file.rank < newest && (!is_in_doubt || file.end <= self.state.trimmed)
    }

    fn usage_of(&self, number: u64, bytes: u64) -> Option<FileUsage> {
        let file = self.index.file(number)?;
        let junk = self.index.junk_of(file, self.junk_border()).count() as u64;
        Some(FileUsage {
            number,
            bytes: bytes.saturating_sub(PAGE),
            live: moved_bytes_max(file, junk),
            dead: file.dead_bytes(),
            is_moved: file.rank != number,
        })
    }

    /// Junk below this position becomes tombstones when its file is collected.
    fn junk_border(&self) -> Position {
        self.index
            .end_of_older_junk(JUNK_SPANS_KEPT)
            .min(self.index.trims.highest)
    }

    fn expiring_bytes(&self, number: u64) -> u64 {
        let file = self.index.file(number);
        let (records, payload) = file.map_or((0, 0), |file| self.index.expiring(file));
        let tally = RecordTally {
            records,
            links: records,
            payload,
        };
        tally.bytes_max()
    }

    fn begin_job(&mut self) -> io::Result<bool> {
        let pressure = self.pressure();
        let room = self
            .space
            .unused_bytes()
            .saturating_add(self.space.free_bytes);
        let inputs = ChoiceInputs {
            index_version: self.index.version,
            damaged: self.index.damaged(),
            pressure,
            file_bytes: self.space.size,
            room: room.min(self.options.file_bytes).next_power_of_two(),
            lacks: self.lacks,
            may_commit: self.collection.may_commit,
        };
        if self.collection.chosen_with.replace(inputs) == Some(inputs) {
            return Ok(false);
        }

        let newest = self.newest_file();
        // Sweeps in progress may yet reach the survivors.
        let may_move = pressure != SpacePressure::Low || self.index.trims.next_sweep().is_none();
        let files = self
            .files
            .iter()
            .filter(|(number, _)| self.may_collect(**number, newest))
            .filter_map(|(number, file)| self.usage_of(*number, file.file.size()))
            .filter(|usage| may_move || usage.live == 0);
        let chosen = choose(
            files.collect(),
            pressure,
            // So that the survivors fit into a spare file, behind its header.
            self.space.size - PAGE,
            room.saturating_sub(2 * PAGE),
            |number| self.expiring_bytes(number),
        );

        if !may_move {
            self.collection.chosen_with = None;
        }
        let Some(rank) = chosen
            .iter()
            .map(|it| self.files[&it.number].key.rank)
            .max()
        else {
            return Ok(self.close_sparse_file(pressure, room));
        };

        let mut job = CollectionJob::default();
        job.sources.extend(chosen.iter().map(|usage| usage.number));
        job.sources
            .sort_by_key(|number| self.index.file(*number).map(|file| file.start));
        let live: u64 = chosen.iter().map(|usage| usage.live).sum();
        if live > 0 {
            // Merging small files gains no space, so it is not worth an unused file.
            let size = PAGE + live;
            let spare = if chosen[0].is_sparse(pressure, |_| 0) {
                self.take_space(size)?
            } else {
                self.take_free_space(size)?
            };
            let Some(spare) = spare else {
                self.collection.chosen_with = None;
                return Ok(false);
            };
            self.space.lent = spare.file.size();
            let key = self.new_key().with_rank(rank);
            job.target = Some(SurvivorFile::new(spare, size, key, self.state));
        }
        self.collection.job = Some(job);
        Ok(true)
    }

    /// Closes the current file if collecting it gains space: an idle log would never fill it.
    fn close_sparse_file(&mut self, pressure: SpacePressure, room: u64) -> bool {
        let Some(number) = self.current.filter(|_| self.collection.may_commit) else {
            return false;
        };

        let file = &self.files[&number];
        let size = self.space.size;
        let is_oversized = file.file.size() >= 4 * size;
        let bytes = if is_oversized {
            file.file.size()
        } else {
            file.summary.data_end
        };

        let gains_space = |usage: FileUsage| {
            usage.bytes >= usage.live + size / 2
                && room >= usage.live + size
                && usage.is_sparse(pressure, |number| self.expiring_bytes(number))
        };
        self.may_collect(number, u64::MAX)
            && self.usage_of(number, bytes).is_some_and(gains_space)
            && self.roll(0).is_ok()
            && self.commit(&[StorageChange::Probe]).is_ok()
    }

    fn continue_job(&mut self) -> io::Result<bool> {
        let Some(mut job) = self.collection.job.take() else {
            return Ok(false);
        };
        let Some(&number) = job.sources.get(job.done) else {
            return self.finish_job(job).map(|()| true);
        };

        let may_continue = match (self.next_survivors(number, &mut job), &mut job.target) {
            (Some(batch), _) if batch.is_empty() => true,
            (Some(batch), Some(target)) => target.append(&batch, &[])?,
            (None, _) | (Some(_), None) => false,
        };

        if may_continue {
            self.collection.job = Some(job);
        } else if let Some(target) = job.target {
            self.discard(target)?;
        }
        Ok(true)
    }

    /// The next records that only file `number` holds, and after the last one its junk. `None` if
    /// one is damaged.
    fn next_survivors(
        &mut self,
        number: u64,
        job: &mut CollectionJob,
    ) -> Option<Vec<StorageChange>> {
        let mut batch = vec![];
        let mut work = 0;
        job.from = job.from.max(self.state.trimmed);
        let kept = Span::new(Position::FIRST, job.cut.unwrap_or(Position(u64::MAX)));

        while let Some(position) = self.index.file(number)?.slots.first_from(job.from)
            && kept.contains(position)
        {
            if work >= STEP_WORK {
                return Some(batch);
            }
            work += LOOK_UP_WORK;
            let dead = self
                .index
                .tombstones
                .next_from(position)
                .filter(|it| it.contains(position));
            job.from = dead.map_or(position.next(), |dead| dead.end);
            if dead.is_none() && self.index.is_served_by(position, number) {
                let (head, payload) = self.read(position).ok()?;
                work += RECORD_WORK + payload.len() as u64;
                batch.push(StorageChange::Entry { head, payload });
            }
        }

        let junk: Vec<_> = self
            .index
            .junk_of(self.index.file(number)?, Position::FIRST)
            .map(|(span, term)| (span.intersect(kept), term))
            .filter(|(span, _)| !span.is_empty())
            .collect();
        let junk_border = self.junk_border();
        for (span, term) in junk {
            // Junk would keep the tombstones around it apart forever (GC-3).
            let border = junk_border.clamp(span.start, span.end);
            self.index.put_tombstones(Span::new(span.start, border));
            let span = Span::new(border, span.end);
            let is_moved = job.target.is_none() && self.index.has_newer_junk(number, span);
            if !span.is_empty() && !is_moved {
                batch.push(StorageChange::Junk { span, term });
            }
        }

        job.done += 1;
        job.from = Position::FIRST;
        Some(batch)
    }

    /// Replaces the sources by the file of their survivors.
    fn finish_job(&mut self, job: CollectionJob) -> io::Result<()> {
        let sources: Vec<_> = job
            .sources
            .iter()
            .filter_map(|number| self.list_entry(*number))
            .collect();

        match job.target {
            Some(target) if target.is_empty() => self.discard(target)?,
            Some(mut target) => {
                if !target.append(&[], &sources)? {
                    return self.discard(target);
                }
                let (file, index) = target.finish(&*self.disk, self.owner)?;
                self.collection.status.moved_bytes += file.summary.data_end - PAGE;
                self.space.lent = self.space.lent.min(file.file.size());
                self.index.add(file.key, index);
                self.files.insert(file.key.number, file);
            }
            None => {}
        }

        for ListedFile { number, end } in sources {
            let dead = self
                .index
                .remove(number)
                .map_or(0, |file| file.dead_bytes());
            self.collection.status.collected_bytes += dead;
            self.collection.retired.insert(number, end);
        }
        Ok(())
    }

    fn discard(&mut self, target: SurvivorFile) -> io::Result<()> {
        let size = target.size;
        let spare = target.into_spare();
        let was_unused = spare.file.size() > size || size == self.space.size;
        if was_unused {
            self.space.spares.push(spare);
            return Ok(());
        }

        drop(spare.file);
        self.remove_file(&spare.name)
    }
}

/// Upper bound for the space that the survivors of `file` and `junk` spans need in a new file.
fn moved_bytes_max(file: &FileIndex, junk: u64) -> u64 {
    let live = file.live;
    if live.records + junk == 0 {
        return 0;
    }
    let work = live.payload + RECORD_WORK * live.records + LOOK_UP_WORK * file.all.records;
    let heads = (2 + work / STEP_WORK) * BATCH_HEAD as u64 + (1 + junk) * RECORD_HEAD as u64;
    let index = file.moved_index_bytes_max(junk);
    live.bytes_max() + heads + LISTED_BYTES as u64 + footer::bytes_max(index, 1)
}
