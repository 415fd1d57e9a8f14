//! A finished backup, as a restore checks and reads it while writers go on (BACKUP-7).

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, FuturesOrdered, StreamExt};
use milonga_client::control::transfer::{RestoreError, SavedEntries, SavedLog};
use milonga_client::{Backpointers, Log, Position, Span, StreamId, TrimTable};
use milonga_wire::{BaseArchive, ClusterId, Identity, Protections};

use super::chunk::ChunkRef;
use super::holds::{StoredHold, create_hold, hold_name};
use super::index::BackupIndex;
use super::local_records::LocalRecords;
use super::outcome::{OpenBackupError, StoreError};
use super::shared_store::SharedStore;
use super::store::StoreFuture;
use super::version::{ATTEMPTS, BackupVersion, TRANSFERS, read_chunk};

/// The lead over the cluster's clocks from which the time of a record counts as wrong.
const AHEAD_MS_MAX: u64 = 600_000;
/// Chunks that are read at once where most records stay in the archive.
const SPARSE_TRANSFERS: usize = 32;
/// Chunks without records whose tombstones go to the units together.
const JOINED_CHUNKS_MAX: usize = 256;

/// The moment at which a restored log ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RestoreTarget {
    /// The end of the backup.
    End,
    /// This position, which is the first that is left out.
    Position(Position),
    /// The first record after this time, in milliseconds since 1970.
    Time(u64),
}

/// A chunk, and its entries unless it is damaged.
type ChunkContent = (ChunkRef, Option<Vec<SavedEntries>>);

/// Reads chunks in order, several at once, and follows a writer that replaces them.
pub(super) struct ChunkReader {
    store: SharedStore,
    pub(super) index: Arc<BackupIndex>,
    rest: Span,
    /// Set if it reads only these records.
    local: Option<Arc<LocalRecords>>,
    /// The reads of the first chunks of `rest`.
    reads: FuturesOrdered<StoreFuture<'static, ChunkContent>>,
}

impl ChunkReader {
    /// A reader of all chunks, if `store` has a backup.
    pub(super) async fn open(store: &SharedStore) -> Result<Option<Self>, StoreError> {
        let Some(version) = BackupVersion::read_checked(store, None).await? else {
            return Ok(None);
        };
        let index = Arc::new(version.index(store)?);
        Ok(Some(Self::new(store, &index, index.copied())))
    }

    pub(super) fn new(store: &SharedStore, index: &Arc<BackupIndex>, span: Span) -> Self {
        Self {
            store: store.clone(),
            index: Arc::clone(index),
            rest: span,
            local: None,
            reads: FuturesOrdered::new(),
        }
    }

    /// The next chunk. It skips positions that a writer has pruned from the start of the backup.
    pub(super) async fn next(&mut self) -> Result<Option<ChunkContent>, StoreError> {
        for _ in 0..ATTEMPTS {
            let is_sparse =
                (self.local.as_ref()).is_some_and(|it| self.rest.start < it.sparse_below);
            let count = if is_sparse {
                SPARSE_TRANSFERS
            } else {
                TRANSFERS
            };
            let ahead = self.index.chunks.overlapping(self.rest).take(count);
            for chunk in ahead.skip(self.reads.len()).copied() {
                let (store, local) = (self.store.clone(), self.local.clone());
                self.reads.push_back(Box::pin(async move {
                    let entries = match local {
                        Some(local) => local.read(&store, chunk).await?,
                        None => read_chunk(&store, chunk).await?,
                    };
                    Ok((chunk, entries))
                }));
            }

            let Some((chunk, entries)) = self.reads.next().await.transpose()? else {
                return Ok(None);
            };
            if entries.is_some() || !self.replace_index(chunk).await? {
                self.rest.start = chunk.span.end.min(self.rest.end);
                return Ok(Some((chunk, entries)));
            }
        }
        Err(StoreError::Superseded)
    }

    /// Changes to the newest index, if that no longer has `chunk`.
    async fn replace_index(&mut self, chunk: ChunkRef) -> Result<bool, StoreError> {
        let Some(index) = BackupVersion::read_index(&self.store).await? else {
            return Ok(false);
        };
        let is_replaced =
            index.head.identity == self.index.head.identity && !index.has_chunk(chunk);
        if is_replaced {
            self.index = Arc::new(index);
            self.reads = FuturesOrdered::new();
        }
        Ok(is_replaced)
    }

    /// Reads all chunks, and returns the damaged ones.
    pub(super) async fn find_damaged(
        &mut self,
        progress: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<Vec<ChunkRef>, StoreError> {
        let total = self.rest.len();
        let mut damaged = vec![];
        while let Some((chunk, entries)) = self.next().await? {
            damaged.extend(entries.is_none().then_some(chunk));
            progress(total - self.rest.len(), total);
        }
        Ok(damaged)
    }
}

/// A backup that is complete up to `end`, opened to be restored.
pub(crate) struct StoredBackup {
    store: SharedStore,
    index: Arc<BackupIndex>,
    target: RestoreTarget,
    pub(crate) end: Position,
    /// Set if the offloaded records stay in the archive.
    local: Option<Arc<LocalRecords>>,
}

impl StoredBackup {
    /// Opens the backup, and checks every chunk that `target` needs.
    pub(crate) async fn open(
        store: &SharedStore,
        target: RestoreTarget,
        progress: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<Self, OpenBackupError> {
        let saved = Self::find(store, target).await?;
        saved.check(progress).await?;
        Ok(saved)
    }

    /// Like [`StoredBackup::open`], but reads none of the records that were offloaded at `target`.
    /// If there are any, the restore needs a [hold](StoredBackup::hold).
    pub(crate) async fn open_local(
        store: &SharedStore,
        target: RestoreTarget,
        progress: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<Self, OpenBackupError> {
        let mut saved = Self::find(store, target).await?;
        saved.local = saved.find_local().map(Arc::new);
        saved.check(progress).await?;
        Ok(saved)
    }

    async fn find(store: &SharedStore, target: RestoreTarget) -> Result<Self, OpenBackupError> {
        let index = ChunkReader::open(store)
            .await?
            .ok_or(OpenBackupError::Unfinished)?
            .index;
        let mut saved = Self {
            store: store.clone(),
            end: index.head.end,
            index,
            target,
            local: None,
        };

        match target {
            RestoreTarget::End => {}
            RestoreTarget::Position(end) => saved.end = end,
            RestoreTarget::Time(time_ms) => saved.end = saved.first_after(time_ms).await?,
        }
        saved.index.check_end(saved.end, saved.time_ms())?;
        Ok(saved)
    }

    async fn check(
        &self,
        progress: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<(), OpenBackupError> {
        let mut reader = self.reader(self.span());
        let total = reader.rest.len();
        while self.read_next(&mut reader).await?.is_some() {
            progress(total - reader.rest.len(), total);
        }
        Ok(())
    }

    fn span(&self) -> Span {
        Span::new(self.trimmed(), self.end)
    }

    fn find_local(&self) -> Option<LocalRecords> {
        let trims = self.index.trims.trims_at(self.end, self.time_ms());
        LocalRecords::new(&self.index, trims, &self.index.offloads.points_at(self.end))
    }

    /// Holds the chunks for the new cluster of `log`, which will read them at `url`. Returns `None`
    /// if no record would stay there.
    pub(crate) async fn hold(
        &self,
        log: &Log,
        url: &str,
    ) -> Result<Option<BaseArchive>, StoreError> {
        if self.local.is_none() {
            return Ok(None);
        }

        for _ in 0..ATTEMPTS {
            // The check has taken long enough for a writer to merge the newest chunks.
            let newest = BackupVersion::read_index(&self.store).await?;
            let is_same = |it: &BackupIndex| it.head.identity == self.identity();
            let newest = newest.filter(|it| is_same(it) && self.is_served_by(it, self.span()));
            let newest = newest.ok_or(StoreError::Superseded)?;

            if let Some(hold) = create_hold(log, &self.store, newest, self.end).await? {
                return Ok(Some(BaseArchive {
                    url: url.to_owned(),
                    is_encrypted: self.store.keys().is_some(),
                    identity: self.identity(),
                    hold,
                }));
            }
        }
        Err(StoreError::Superseded)
    }

    /// Goes on with the hold of the new cluster's `base` archive, or else copies all records.
    ///
    /// The hold makes each attempt of a restore leave out the same records. The units would skip
    /// whole slices for the higher offload points of an earlier attempt.
    pub(crate) async fn follow(&mut self, base: Option<&BaseArchive>) -> Result<(), StoreError> {
        let Some(base) = base else {
            self.local = None;
            return Ok(());
        };

        let hold = StoredHold::read(&self.store, base.hold).await?;
        let index = hold.and_then(|it| it.index());
        let missing = || StoreError::DamagedIndex(hold_name(base.hold));
        self.index = Arc::new(index.ok_or_else(missing)?);

        // The earlier one knows the chunks that it can skip.
        let local = self.find_local();
        if local.as_ref().map(|it| &it.dropped) != self.local.as_ref().map(|it| &it.dropped) {
            self.local = local.map(Arc::new);
        }
        Ok(())
    }

    pub(crate) fn store(&self) -> &SharedStore {
        &self.store
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.index.head.cluster
    }

    /// Lowers the end to an earlier one of the backup, unless the caller has chosen it.
    pub(crate) fn return_to(&mut self, end: Position) -> bool {
        let is_possible = self.target == RestoreTarget::End
            && end < self.end
            && self.index.check_end(end, None).is_ok();
        if is_possible {
            self.end = end;
            self.local = self
                .local
                .take()
                .and_then(|_| self.find_local().map(Arc::new));
        }
        is_possible
    }

    fn time_ms(&self) -> Option<u64> {
        match self.target {
            RestoreTarget::Time(time_ms) => Some(time_ms),
            RestoreTarget::End | RestoreTarget::Position(_) => None,
        }
    }

    fn reader(&self, span: Span) -> ChunkReader {
        ChunkReader {
            local: self.local.clone(),
            ..ChunkReader::new(&self.store, &self.index, span)
        }
    }

    /// The position of the first record after `time_ms`, or the end, if the times allow only one.
    async fn first_after(&self, time_ms: u64) -> Result<Position, OpenBackupError> {
        let chunks = || {
            self.index
                .chunks
                .iter()
                .filter(|it| it.span.start < self.end)
        };
        let chunk = chunks().find(|it| it.times_ms.is_some_and(|(_, last)| last > time_ms));
        let times = self.read_times(chunk).await?;
        let Some((later, later_ms)) = times.into_iter().find(|(_, ms)| *ms > time_ms) else {
            return match chunk {
                // Its later record lies below the start of the backup.
                Some(_) => Err(OpenBackupError::TimeOutOfRange(time_ms)),
                None => Ok(self.end),
            };
        };

        let chunk = chunks().rfind(|it| it.times_ms.is_some_and(|(first, _)| first <= time_ms));
        let times = self
            .read_times(chunk.filter(|it| it.span.end > later.start))
            .await?;

        let now_ms = self.index.head.clock.cluster_ms.unwrap_or(u64::MAX);
        let end = match times.into_iter().rfind(|(_, ms)| *ms <= time_ms) {
            Some((earlier, _)) if earlier.end > later.start => earlier.end,
            // After a jump ahead, the sequencer's time stands still (Q9).
            _ if later_ms.saturating_sub(now_ms) > AHEAD_MS_MAX => self.end,
            _ => return Ok(later.start),
        };
        Err(OpenBackupError::AmbiguousTime(Span::new(later.start, end)))
    }

    /// The positions and times of the records in `chunk`.
    async fn read_times(
        &self,
        chunk: Option<&ChunkRef>,
    ) -> Result<Vec<(Span, u64)>, OpenBackupError> {
        let Some(chunk) = chunk else {
            return Ok(vec![]);
        };
        let finished = Span::new(self.index.head.from, self.end);
        let mut reader = self.reader(chunk.span.intersect(finished));
        let mut times = vec![];
        while let Some(entries) = self.read_next(&mut reader).await? {
            times.extend(entries.iter().filter_map(|it| match it {
                SavedEntries::Records(slice, _) => Some((slice.span(), slice.time_ms)),
                SavedEntries::Junk(_) | SavedEntries::Tombstones(_) => None,
            }));
        }
        Ok(times)
    }

    /// The next entries of `reader`, which are explained by the trim points of this restore.
    async fn read_next(
        &self,
        reader: &mut ChunkReader,
    ) -> Result<Option<Vec<SavedEntries>>, OpenBackupError> {
        let (rest, index) = (reader.rest, Arc::clone(&reader.index));
        let next = reader.next().await?;
        if !Arc::ptr_eq(&index, &reader.index) && !self.is_served_by(&reader.index, rest) {
            return Err(StoreError::Superseded.into());
        }

        match next {
            None => Ok(None),
            Some((_, Some(entries))) => Ok(Some(
                entries
                    .into_iter()
                    .filter_map(|it| it.within(rest))
                    .collect(),
            )),
            Some((chunk, None)) => Err(OpenBackupError::Incomplete {
                object: chunk.name(),
                position: rest.start,
                wanted: Span::new(self.trimmed().min(rest.start), self.end),
                is_restorable_below: rest.start > self.index.head.from
                    && self.index.check_end(rest.start, None).is_ok(),
            }),
        }
    }

    /// Like [`StoredBackup::read_next`], but goes on while it finds only tombstones.
    async fn read_some(
        &self,
        reader: &mut ChunkReader,
    ) -> Result<Option<Vec<SavedEntries>>, OpenBackupError> {
        let mut entries = vec![];
        for _ in 0..JOINED_CHUNKS_MAX {
            let Some(next) = self.read_next(reader).await? else {
                return Ok((!entries.is_empty()).then_some(entries));
            };
            let is_empty = matches!(next[..], [SavedEntries::Tombstones(_)]);
            entries.extend(next);
            if !is_empty {
                break;
            }
        }
        Ok(Some(entries))
    }

    /// True if the chunks of a `later` index have all that this restore needs of `rest`.
    fn is_served_by(&self, later: &BackupIndex, rest: Span) -> bool {
        let own = self.stream_trims(self.end);
        let theirs = later.trims.trims_at(self.end, self.time_ms());
        // A stream that is missing there may have been trimmed, pruned and forgotten meanwhile.
        let is_kept = |(_, stream): &(Position, StreamId)| later.streams.contains_key(stream);
        later.head.from <= rest.start
            && later.check_end(self.end, self.time_ms()).is_ok()
            && !theirs.points().any(|trim| own.is_raised_by(trim))
            && self.index.last_records(&own).iter().all(is_kept)
    }
}

impl SavedLog for StoredBackup {
    fn identity(&self) -> Identity {
        self.index.head.identity
    }

    fn trimmed(&self) -> Position {
        self.index.log_trimmed_at(self.end, self.time_ms())
    }

    fn read(&self, span: Span) -> BoxStream<'_, Result<Vec<SavedEntries>, RestoreError>> {
        Box::pin(stream::try_unfold(
            self.reader(span),
            move |mut reader| async move {
                match self.read_some(&mut reader).await {
                    Ok(entries) => Ok(entries.map(|it| (it, reader))),
                    Err(OpenBackupError::Store(why)) => {
                        Err(RestoreError::BackupUnavailable(why.to_string()))
                    }
                    Err(why) => Err(RestoreError::Backup(why.to_string())),
                }
            },
        ))
    }

    fn stream_trims(&self, end: Position) -> TrimTable {
        let mut trims = self.index.trims.trims_at(end, self.time_ms());
        if self.local.is_some() {
            trims.extend(self.index.offloads.points_at(end).with_tails());
        }
        trims
    }

    fn protections(&self) -> Option<&Protections> {
        self.index.protections.as_ref()
    }

    fn stream_names(&self) -> Vec<String> {
        self.index.names.iter().cloned().collect()
    }

    fn streams(&self) -> Vec<(StreamId, Backpointers)> {
        self.index.trimmed_streams(self.trimmed())
    }
}
