//! A partition in use at a front end, its index, and the batches that wait to be written to it.

pub mod batches;
mod large_reads;
pub mod offloaded;
pub mod search;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::Entry;
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_objects::{PlayError, View};
use milonga_wire::limits::SLICE_BYTES_MAX;
use milonga_wire::{Position, Span};
use tokio::sync::oneshot;

use self::large_reads::LargeReads;
use self::offloaded::ARCHIVE_WAIT;
use crate::topics::error::KafkaError;
use crate::topics::partitions::cache::{PartitionCache, SharedCache};
use crate::topics::partitions::index::{LoadedPages, Lookup, MissingPage};
use crate::topics::partitions::page::{IndexPage, UpdatePlace};
use crate::topics::partitions::partition::{BATCH_BYTES_MAX, Partition, PartitionUpdate};

/// Batches that are written together.
pub const BATCHES_MAX: usize = 128;
/// Bytes that may wait for a partition.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Bounds of the time that a client waits for a write.
const TIMEOUTS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));

/// The offset of an appended batch, or the error for its producer.
pub type AppendResult = Result<u64, KafkaError>;

/// A partition in use at this front end.
pub struct PartitionHandle {
    /// This front end's copy of the partition.
    pub view: View<Partition>,
    /// The name of the topic.
    pub topic: String,
    /// Position at which its topic was created.
    pub created: Position,
    /// The lost ranges of the log for which its batches were checked.
    pub checked_losses: Mutex<Vec<Span>>,
    /// The partition's access to the cache of batches and pages.
    pub cache: PartitionCache,
    /// [`Partition::released_bytes`] at this front end's last snapshot.
    pub saved_releases: AtomicU64,
    /// True if it was used since the last search for partitions to close.
    pub is_used: AtomicBool,
    /// Locked by the cleanup that changes its pages. A second one would make the first start over.
    pub cleanup: tokio::sync::Mutex<()>,
    waiting: Mutex<WaitingBatches>,
    large_reads: LargeReads,
}

/// Batches that wait for the ones before them.
#[derive(Default)]
struct WaitingBatches {
    all: VecDeque<WaitingBatch>,
    bytes: usize,
    is_writing: bool,
}

struct WaitingBatch {
    record: Bytes,
    /// Its client gives up then, and may send it again.
    until: Moment,
    answer: oneshot::Sender<AppendResult>,
}

impl PartitionHandle {
    /// Creates the handle for a partition of the topic that was `created` at a position.
    pub fn new(view: View<Partition>, topic: &str, created: Position, cache: &SharedCache) -> Self {
        Self {
            cache: cache.of(view.stream()),
            saved_releases: AtomicU64::new(0),
            is_used: AtomicBool::new(true),
            cleanup: tokio::sync::Mutex::default(),
            view,
            topic: topic.to_owned(),
            created,
            checked_losses: Mutex::default(),
            waiting: Mutex::default(),
            large_reads: LargeReads::default(),
        }
    }

    /// Queues an update. Returns its pending answer, and true if the caller has to begin writing.
    ///
    /// # Errors
    /// [`KafkaError::BatchTooLarge`]; [`KafkaError::NotWritten`] if the queue is full.
    pub fn enqueue(
        &self,
        update: &PartitionUpdate,
        now: Moment,
        timeout: Duration,
    ) -> Result<(oneshot::Receiver<AppendResult>, bool), KafkaError> {
        if matches!(update, PartitionUpdate::Append { batch, .. } if batch.len() > BATCH_BYTES_MAX)
        {
            return Err(KafkaError::BatchTooLarge);
        }
        let record = self
            .view
            .record_unchecked(update)
            .map_err(|_| KafkaError::BatchTooLarge)?;

        let until = now.plus(timeout.clamp(TIMEOUTS.0, TIMEOUTS.1));
        let (answer, answered) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        if waiting.bytes + record.len() > WAITING_BYTES_MAX {
            return Err(KafkaError::NotWritten);
        }

        waiting.bytes += record.len();
        waiting.all.push_back(WaitingBatch {
            record,
            until,
            answer,
        });
        let begins = !std::mem::replace(&mut waiting.is_writing, true);
        Ok((answered, begins))
    }

    /// True if batches wait to be written.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.lock().all.is_empty()
    }

    /// Takes the waiting batches whose clients still wait: one, or what fits a batch of the log.
    /// `None` ends the writing.
    pub fn take_waiting(
        &self,
        now: Moment,
    ) -> Option<(Vec<Bytes>, Vec<oneshot::Sender<AppendResult>>)> {
        let mut records = vec![];
        let mut answers = vec![];
        let mut bytes = 0;
        let mut waiting = self.waiting.lock();

        while let Some(next) = waiting.all.pop_front() {
            if next.until <= now {
                waiting.bytes -= next.record.len();
                let _ = next.answer.send(Err(KafkaError::TimedOut));
                continue;
            }

            bytes += next.record.len();
            if records.len() == BATCHES_MAX || bytes > SLICE_BYTES_MAX && !records.is_empty() {
                waiting.all.push_front(next);
                break;
            }
            waiting.bytes -= next.record.len();
            records.push(next.record);
            answers.push(next.answer);
        }

        waiting.is_writing = !records.is_empty();
        waiting.is_writing.then_some((records, answers))
    }

    /// Appends an update, and fails unless it takes place.
    ///
    /// # Errors
    /// [`KafkaError`]. After [`KafkaError::TimedOut`] the update may still take place.
    pub async fn update(&self, update: &PartitionUpdate) -> Result<(), KafkaError> {
        self.view.update(update).await?.1.map(drop)
    }

    /// Runs a lookup on this front end's copy, with the pages that it needs.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`] if the partition or a page cannot be read. For a page in the
    /// archive, [`KafkaError::ArchiveFailed`], [`KafkaError::ArchiveLate`], or
    /// [`KafkaError::CorruptBatch`] if it is lost.
    pub async fn look_up<T>(
        &self,
        lookup: impl Fn(&Partition, &LoadedPages) -> Lookup<T>,
    ) -> Result<T, KafkaError> {
        self.look_up_within(ARCHIVE_WAIT, lookup).await
    }

    /// Like [`PartitionHandle::look_up`], but waits this long for each page in the archive.
    ///
    /// # Errors
    /// The same.
    pub async fn look_up_within<T>(
        &self,
        wait: Duration,
        lookup: impl Fn(&Partition, &LoadedPages) -> Lookup<T>,
    ) -> Result<T, KafkaError> {
        let mut loaded = LoadedPages::default();
        loop {
            let found = match self.view.read_local(|it| lookup(it, &loaded)) {
                Ok(found) => found,
                // The view may have to reload from a snapshot.
                Err(_) => Box::pin(self.view.read(|it| lookup(it, &loaded))).await?,
            };
            match found {
                Ok(found) => return Ok(found),
                Err(MissingPage(name)) => {
                    loaded.insert(&name, Box::pin(self.read_page(name.place, wait)).await?);
                }
            }
        }
    }

    /// Moves the stable batches of the index into pages, until fewer than `batches_min` are left.
    ///
    /// # Errors
    /// [`KafkaError`] if the log fails. Some pages may have been written.
    pub async fn write_pages(&self, batches_min: usize) -> Result<(), KafkaError> {
        let (_, end) = self.view.read_local(Partition::bounds)?;
        while let Some(page) = self.view.read_local(|it| it.next_page(end, batches_min))? {
            match self.view.update(&page).await?.1 {
                // Another page or a trim may have been first.
                Ok(_) | Err(KafkaError::NotWritten) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// The update that lets go of the deleted batches in the first page, if it has any.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`] if the partition or a page cannot be read.
    pub async fn due_narrowing(&self) -> Result<Option<PartitionUpdate>, KafkaError> {
        let rest = self.look_up(|it, loaded| it.index().narrowed_page(it.bounds().0, loaded));
        Ok(rest.await?.map(PartitionUpdate::Narrow))
    }

    async fn read_page(&self, place: UpdatePlace, wait: Duration) -> Result<IndexPage, KafkaError> {
        let page = if let Some(cached) = self.cache.get(place) {
            cached
        } else {
            let read = self.view.log().read_each(&[place.position]).await;
            let mut entries = read.map_err(|_| KafkaError::NotReadable)?;
            self.replace_tombstones(&mut entries, wait).await?;
            let entry = entries.pop().ok_or(KafkaError::NotReadable)?;
            let Some(PartitionUpdate::Page { page, .. }) = self
                .readable_updates(&entry)
                .await?
                .into_iter()
                .nth(place.part.into())
            else {
                return Err(KafkaError::NotReadable);
            };
            self.cache.insert(place, page.clone());
            page
        };
        IndexPage::decode(&page).ok_or(KafkaError::NotReadable)
    }

    /// The updates at the position of `entry`; none if they were trimmed or lost.
    async fn readable_updates(&self, entry: &Entry) -> Result<Vec<PartitionUpdate>, KafkaError> {
        match self.view.updates_at(entry).await {
            Ok(Some(updates)) => Ok(updates),
            Ok(None) | Err(PlayError::Lost(_)) => Ok(vec![]),
            Err(error) => Err(error.into()),
        }
    }
}
