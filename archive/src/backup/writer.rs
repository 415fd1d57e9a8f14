//! The writer of a backup. Each round brings it up to date, and then compacts its chunks.

use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::transfer::SourceReader;
use milonga_host::{BoxFuture, Host, Moment};
use milonga_wire::Identity;

use super::checks::{check_mark, check_owner, mark_name};
use super::chunk::{CHUNK_BYTES, ChunkRef};
use super::cold::ColdChunks;
use super::compaction::{next_rewrite, rewrite};
use super::copy::{BackupOptions, RoundCopy};
use super::draft::{BackupDraft, CHECKPOINT_CHUNKS};
use super::index::BackupSummary;
use super::outcome::{BackupError, BackupNotice, StoreError};
use super::retry::StoreRetries;
use super::shared_store::SharedStore;
use super::store::probe;
use super::stored::ChunkReader;
use super::sweep::Sweep;
use super::trims::STEPS;
use super::verify::DamageReport;
use super::version::ATTEMPTS;
use crate::Observer;

/// The time after which a writer checks the stored index, and commits even if the log is idle.
const REOPEN_AFTER: Duration = Duration::from_secs(3_600);
/// The time between two rounds in which the log may have deleted and forgotten a stream.
const COMPARE_AFTER: Duration = Duration::from_secs(60);
/// The pause after another writer has won.
const CONFLICT_PAUSE: Duration = Duration::from_millis(200);
/// The time for which a call is repeated in a round that is itself repeated. Its failure is then
/// reported, and another writer can take over.
const ROUND_OUTAGE_MAX: Duration = Duration::from_secs(15);
/// A round lists one page of the chunks for each such time since the last round, up to a limit.
const TIME_PER_PAGE: Duration = Duration::from_secs(10);
const PAGES_MAX: u64 = 32;

/// The same place, for work that is repeated as a whole after a failure.
pub(crate) fn with_round_retries(store: SharedStore, host: &Host) -> SharedStore {
    store.with_retries(StoreRetries::on(host, ROUND_OUTAGE_MAX))
}

/// Backs up the log into `store`, which is empty or holds an earlier backup of this log.
///
/// # Errors
/// [`BackupError`].
pub async fn take(
    log: &Log,
    store: &SharedStore,
    options: BackupOptions,
    observer: &Observer<'_, BackupNotice>,
) -> Result<BackupSummary, BackupError> {
    let mut writer = BackupWriter::open(log, store, options).await?;
    writer.run_round(Duration::MAX, observer).await
}

/// The state that a successful round leaves to the next.
struct LastRound {
    draft: BackupDraft,
    opened: Moment,
    began: Moment,
    /// True once the place is known to have been the same after the round.
    is_confirmed: bool,
}

/// Writes a backup in rounds. Several writers may share one backup.
pub struct BackupWriter {
    pub(super) log: Log,
    store: SharedStore,
    options: BackupOptions,
    last: Option<LastRound>,
    /// Chunks that have to be copied again, unless they can be read by then.
    damaged: Vec<ChunkRef>,
    sweep: Sweep,
    cold: ColdChunks,
    /// The cluster's time at the end of the backup as this writer found it.
    pub(super) found_ms: Option<u64>,
}

impl BackupWriter {
    /// Tests `store`, and reads the earlier backup in it. It does not contact the cluster.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn open<'a>(
        log: &'a Log,
        store: &'a SharedStore,
        options: BackupOptions,
    ) -> BoxFuture<'a, Result<Self, BackupError>> {
        Box::pin(async move {
            SourceReader::check_role(log)?;
            let earlier = ChunkReader::open(store).await?;
            probe(&**store, &log.host().random).await?;

            let found_ms = earlier.as_ref().and_then(|it| it.index.head.taken_ms);
            let damaged = match earlier {
                Some(mut earlier) if options.verify => earlier.find_damaged(&|_, _| ()).await?,
                Some(_) | None => vec![],
            };
            Ok(Self {
                damaged,
                found_ms,
                ..Self::new(log, store, options)
            })
        })
    }

    /// A writer for a store that has passed its test.
    pub(crate) fn new(log: &Log, store: &SharedStore, options: BackupOptions) -> Self {
        Self {
            // TIER-3.
            log: log.with_archive_reads(true),
            store: store.clone(),
            options,
            last: None,
            damaged: vec![],
            sweep: Sweep::default(),
            cold: ColdChunks::default(),
            found_ms: None,
        }
    }

    /// Prepares it for a caller that repeats a round which has failed.
    pub(super) fn repeat_rounds(&mut self) {
        self.store = with_round_retries(self.store.clone(), self.log.host());
        self.last = None;
    }

    /// Commits all that was acknowledged before the call, then compacts and lists chunks for about
    /// `compaction_time` at most. It may be cancelled, and called again after any error.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn run_round<'a>(
        &'a mut self,
        compaction_time: Duration,
        observer: &'a Observer<'a, BackupNotice>,
    ) -> BoxFuture<'a, Result<BackupSummary, BackupError>> {
        Box::pin(async move {
            for _ in 0..ATTEMPTS {
                match self.try_round(compaction_time, observer).await {
                    Err(BackupError::Store(StoreError::Superseded)) => {}
                    outcome => return outcome,
                }
                self.pause_after_conflict().await;
            }
            Err(StoreError::Superseded.into())
        })
    }

    /// Begins a backup, or checks that the log can continue the one in the store without a gap.
    /// Marks it as an archive, and returns its identity. It copies nothing.
    pub(crate) async fn begin(&mut self) -> Result<Identity, BackupError> {
        let observer = Observer::silent();
        for _ in 0..ATTEMPTS {
            let checked = async {
                let mut draft = self.open_draft(None).await?;
                let copy = RoundCopy::new(&self.log, &mut draft, self.options, &observer);
                copy.check_continues().await?;

                let identity = draft.index.head.identity;
                self.store.create(&mark_name(identity), "\n".into()).await?;
                Ok(identity)
            };
            match checked.await {
                Err(BackupError::Store(StoreError::Superseded)) => {}
                outcome => return outcome,
            }
            self.pause_after_conflict().await;
        }
        Err(StoreError::Superseded.into())
    }

    /// Makes the next round copy the chunks of `report` again, and replace bad copies of the index.
    pub(crate) fn repair(&mut self, report: DamageReport) {
        self.damaged.extend(report.0);
        self.last = None;
    }

    /// The number of chunks that only holds keep, as the last round has found it.
    pub(crate) fn held_chunks(&self) -> Option<usize> {
        self.last.as_ref().map(|last| last.draft.held.len())
    }

    /// The reason why the last round has kept chunks that it would delete or rewrite.
    pub(crate) fn keep_failure(&self) -> Option<String> {
        let of_holds = self.last.as_ref()?.draft.holds.failure.clone();
        of_holds.or_else(|| Some(self.cold.failure()?.to_string()))
    }

    /// True if a round would have nothing to do, unless the log has changed.
    pub(crate) fn may_rest(&mut self) -> bool {
        self.last.as_mut().is_some_and(|last| {
            let (draft, now) = (&mut last.draft, self.log.host().clock.now());
            // One round counts for only a part of the time for which dead records stay (BACKUP-8).
            let step = Duration::from_millis(draft.index.head.keep_ms / STEPS);
            now.since(last.opened) < REOPEN_AFTER
                && now.since(last.began) < step
                && draft.holds.failure.is_none()
                && next_rewrite(&mut draft.index.chunks, draft.chunk_bytes, &self.cold).is_none()
        })
    }

    /// Leaves out a round. The first time, it checks that the last one has not gone into a folder
    /// that was unmounted meanwhile (ARCHIVE-1).
    pub(crate) async fn rest(&mut self) -> Result<(), BackupError> {
        if let Some(last) = self.last.as_mut().filter(|last| !last.is_confirmed) {
            check_mark(&self.store, self.options.archive).await?;
            last.is_confirmed = true;
        }
        Ok(())
    }

    async fn pause_after_conflict(&self) {
        let host = self.log.host();
        host.clock.sleep(host.random.jittered(CONFLICT_PAUSE)).await;
    }

    async fn try_round(
        &mut self,
        compaction_time: Duration,
        observer: &Observer<'_, BackupNotice>,
    ) -> Result<BackupSummary, BackupError> {
        check_mark(&self.store, self.options.archive).await?;

        let began = self.log.host().clock.now();
        let (mut draft, opened, pause) = match self.last.take() {
            Some(last)
                if began.since(last.opened) < REOPEN_AFTER && last.draft.is_current().await? =>
            {
                (last.draft, last.opened, Some(began.since(last.began)))
            }
            last => (self.open_draft(last).await?, began, None),
        };

        let is_current = self
            .update(&mut draft, pause, compaction_time, observer)
            .await;
        let summary = draft.index.summary();
        if let Some(why) = self.cold.failure().filter(|_| pause.is_none()) {
            observer.notify(BackupNotice::Cold(why.to_string()));
        }

        match is_current {
            Ok(true) => {
                self.last = Some(LastRound {
                    draft,
                    opened,
                    began,
                    is_confirmed: false,
                });
            }
            Ok(false) | Err(_) => draft.discard().await,
        }
        is_current.and(Ok(summary))
    }

    /// Checks the backup, and reads it unless the `last` draft is still its newest version.
    async fn open_draft(
        &mut self,
        mut last: Option<LastRound>,
    ) -> Result<BackupDraft, BackupError> {
        if let Some(LastRound { draft, .. }) = &mut last
            && !draft.recheck().await?
        {
            last = None;
        }
        let mut draft = if let Some(last) = last {
            last.draft
        } else {
            let cluster = self.log.caller().cluster;
            let chunk_bytes = self.options.chunk_bytes.min(CHUNK_BYTES);
            let random = &self.log.host().random;
            BackupDraft::open(&self.store, cluster, random, chunk_bytes).await?
        };
        check_owner(&self.log, draft.base_head(), self.options.archive)?;
        draft.begin().await?;
        self.sweep.renew();

        let chunks = &draft.index.chunks;
        let suspects = chunks.irreparable().chain(chunks.last()).copied().collect();
        self.cold.check(&self.store, &mut draft).await?;
        self.note_damaged(&draft, suspects).await?;
        Ok(draft)
    }

    /// Makes the next copy repair those of `suspects` that cannot be read.
    async fn note_damaged(
        &mut self,
        draft: &BackupDraft,
        suspects: Vec<ChunkRef>,
    ) -> Result<(), StoreError> {
        for chunk in suspects {
            if self.damaged.contains(&chunk) {
                continue;
            }
            // An irreparable one may have been put back, which its repair finds out.
            if let Some(entries) = self.cold.note(&[chunk], draft.read(chunk).await)?
                && (entries.is_none() || chunk.is_irreparable)
            {
                self.damaged.push(chunk);
            }
        }
        Ok(())
    }

    /// `pause` is the time since the last round of `draft`, if it had one. Returns false if another
    /// writer has committed after the copy.
    async fn update(
        &mut self,
        draft: &mut BackupDraft,
        pause: Option<Duration>,
        compaction_time: Duration,
        observer: &Observer<'_, BackupNotice>,
    ) -> Result<bool, BackupError> {
        for _ in 0..ATTEMPTS {
            let copy = RoundCopy::new(&self.log, draft, self.options, observer);
            copy.run(&self.damaged, pause.is_none_or(|it| it > COMPARE_AFTER))
                .await?;
            if pause.is_none() || draft.has_changes() {
                draft.commit().await?;
            }
            self.damaged.clear();

            match self.tidy(draft, pause, compaction_time).await {
                // A new attempt would in turn defeat the compaction of that writer, without end.
                Err(StoreError::Superseded) => return Ok(false),
                compacted => compacted?,
            }
            if self.damaged.is_empty() {
                return Ok(true);
            }
        }
        let why = "many chunks of the backup are damaged; repeat it with --verify";
        Err(StoreError::Unavailable(why.to_owned()).into())
    }

    /// The work that no copy waits for. It ends after about `time`, or at a damaged chunk.
    async fn tidy(
        &mut self,
        draft: &mut BackupDraft,
        pause: Option<Duration>,
        time: Duration,
    ) -> Result<(), StoreError> {
        let Host { clock, random, .. } = self.log.host().clone();
        let began = clock.now();
        self.compact(draft, time).await?;

        let pages = pause.map_or(PAGES_MAX, |pause| pause.as_secs() / TIME_PER_PAGE.as_secs());
        for page in 0..pages.clamp(1, PAGES_MAX) {
            // Compactions that never end must not keep it from all pages.
            let is_late = time.is_zero() || page > 0 && clock.now().since(began) >= time;
            if is_late || self.sweep.is_finished() || !self.damaged.is_empty() {
                break;
            }

            let mut suspects = self.sweep.step(&self.store, draft, &random).await?;
            suspects.retain(|chunk| !chunk.is_irreparable);
            self.note_damaged(draft, suspects).await?;
        }
        Ok(())
    }

    /// Rewrites chunks until none is due, `time` has passed, or one is found damaged.
    async fn compact(&mut self, draft: &mut BackupDraft, time: Duration) -> Result<(), StoreError> {
        let clock = &self.log.host().clock;
        let began = clock.now();
        let mut rewrites = 0;
        while self.damaged.is_empty()
            && clock.now().since(began) < time
            && let Some(chunks) =
                next_rewrite(&mut draft.index.chunks, draft.chunk_bytes, &self.cold)
        {
            if rewrites >= CHECKPOINT_CHUNKS {
                draft.commit().await?;
                rewrites = 0;
            }
            if let Some(damaged) = self.cold.note(&chunks, rewrite(draft, &chunks).await)? {
                self.damaged.extend(damaged);
                rewrites += 1;
            }
        }

        if rewrites > 0 {
            draft.index.drop_forgotten();
            draft.commit().await?;
        }
        Ok(())
    }
}
