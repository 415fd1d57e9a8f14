//! One archiver: it follows the settings in the layout, and stands by or copies.
//!
//! ```text
//! starting ─▶ standby ◀──▶ active        `watch_peers` moves it between these two
//!    │          ▲ │          │
//!    └─────▶ failed ◀────────┘           `work` tests the store, and runs the rounds
//! ```

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use milonga_client::Log;
use milonga_client::control::archive::{ArchiveChangeError, ask_archivers};
use milonga_host::clock::millis;
use milonga_host::restart::restart_after_panic;
use milonga_host::sync::{Mutex, watch};
use milonga_host::{BoxFuture, Clock, Moment};
use milonga_layout::{ArchiverLink, ReportList};
use milonga_objects::inspect::{Inspector, builtin_inspectors};
use milonga_wire::{
    ArchiveProgress, ArchiveSettings, ArchiveVerification, ArchiverRequest, ArchiverState,
    ArchiverStatus, Layout, Position, ServerName, Span, truncate,
};
use tokio::sync::mpsc;

use super::base::watch_base;
use super::election::choose_active;
use super::idle::{IdleWatch, UnloggedState};
use super::offloads::{OffloadError, ReadBackProgress, offload_due, replace_settings};
use super::reads::{ArchiveReads, StoreOpener};
use crate::Observer;
use crate::backup::{
    self, BackupError, BackupNotice, BackupOptions, BackupSummary, BackupWriter, DamageReport,
    SharedStore, StoreError, with_round_retries,
};

/// Interval between two questions to the other archivers.
const PEERS_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between two renewals of the status.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two tests of the store by an archiver that stands by: while the archive grows,
/// and while it does not.
const TEST_INTERVAL: Duration = Duration::from_secs(60);
const IDLE_TEST_INTERVAL: Duration = Duration::from_secs(3_600);
/// Pause after a failure. Another archiver takes over within it.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

/// Chunks to copy again, with the number of the admin's verification, if that has found them.
type FoundDamage = (Option<u64>, DamageReport);

/// The reason why an archiver has failed. It tries again after each.
#[derive(Debug, thiserror::Error)]
enum ArchiverError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Change(#[from] ArchiveChangeError),
    #[error("the archive is encrypted; start this server with MILONGA_BACKUP_KEY_FILE")]
    NoKey,
    #[error(
        "this server has MILONGA_BACKUP_KEY_FILE; enable the archive with --encrypt, or start the server without that variable"
    )]
    UnusedKey,
    #[error("the place has a backup up to position {}, and the log was trimmed to {} since; use an empty place", .0.start, .0.end)]
    TrimmedBeyond(Span),
}

/// Works for the archive of its cluster, whenever that has one.
pub struct Archiver {
    log: Log,
    server: ServerName,
    reports: Arc<ReportList>,
    open: StoreOpener,
    options: BackupOptions,
    inspectors: Vec<Inspector>,
}

impl Archiver {
    /// Creates the archiver beside the layout `server`, which has `reports`. `log` needs the
    /// control role.
    pub fn new(log: &Log, server: ServerName, reports: Arc<ReportList>, open: StoreOpener) -> Self {
        Self {
            log: log.clone(),
            server,
            reports,
            open,
            options: BackupOptions::default(),
            inspectors: builtin_inspectors(),
        }
    }

    /// Sets the options of its writer, apart from those that the layout has.
    #[must_use]
    pub fn with_options(self, options: BackupOptions) -> Self {
        Self { options, ..self }
    }

    /// Adds kinds of objects whose heartbeats cause no copy. It knows those of `milonga_objects`.
    #[must_use]
    pub fn with_inspectors(mut self, more: impl IntoIterator<Item = Inspector>) -> Self {
        self.inspectors.extend(more);
        self
    }

    /// Runs until the future is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            describe_metrics();
            let clock = &self.log.host().clock;
            restart_after_panic(clock, &self, |archiver| {
                Box::pin(async move {
                    let reads = ArchiveReads::new(&archiver.log, Arc::clone(&archiver.open));
                    tokio::select! {
                        biased;
                        never = reads.serve(archiver.link()) => match never {},
                        never = reads.watch_loss() => match never {},
                        never = archiver.follow_layouts(&reads) => match never {},
                        never = watch_base(&archiver.log, &reads) => match never {},
                    }
                })
            })
            .await;
        })
    }

    async fn follow_layouts(&self, reads: &ArchiveReads) -> Infallible {
        let mut progress = None;
        loop {
            let Some(settings) = self.read_settings().await else {
                self.pause().await;
                continue;
            };

            // Other options, or a noted identity, leave the archive what it is.
            let is_same = |(term, _): &(_, _)| *term == settings.enabled_after;
            let known = progress.filter(is_same).map(|(_, it)| it);
            let duty = ArchiverDuty::new(self, reads, settings, known.unwrap_or_default());
            tokio::select! {
                biased;
                never = duty.publish() => match never {},
                () = duty.watch_peers() => {}
                never = duty.work() => match never {},
            }
            progress = Some((duty.settings.enabled_after, duty.status().progress));
        }
    }

    async fn read_settings(&self) -> Option<ArchiveSettings> {
        let newest = self.log.newest_layout().await.ok()?;
        self.place_in(&newest.layout)?;
        newest.layout.archive.clone()
    }

    /// The index of its layout server, unless that was removed.
    fn place_in(&self, layout: &Layout) -> Option<usize> {
        let mut servers = layout.layout_servers.iter();
        servers.position(|it| it.name == self.server)
    }

    fn link(&self) -> &ArchiverLink {
        self.reports.archiver()
    }

    /// Waits until the peers are due to be asked, or the layout server learns other settings.
    async fn pause(&self) {
        let mut settings = self.link().settings();
        let host = self.log.host();
        let time = host.random.jittered(PEERS_INTERVAL);
        let _ = host.clock.within(time, settings.changed()).await;
    }
}

/// The work of an archiver under one version of the settings.
struct ArchiverDuty<'a> {
    archiver: &'a Archiver,
    reads: &'a ArchiveReads,
    settings: ArchiveSettings,
    clock: &'a Clock,
    state: watch::Sender<ArchiverState>,
    news: Mutex<DutyNews>,
    /// The check of a base archive's records that a failure has interrupted.
    read_back: Mutex<Option<ReadBackProgress>>,
}

struct DutyNews {
    /// The last failure, and its time.
    failure: Option<(Moment, String)>,
    /// The reason why the last offload has failed. The copies go on.
    offload_failure: Option<String>,
    hold_failure: Option<String>,
    /// Its lag is that of `measured`.
    progress: ArchiveProgress,
    measured: Moment,
    verification: Option<ArchiveVerification>,
}

impl<'a> ArchiverDuty<'a> {
    fn new(
        archiver: &'a Archiver,
        reads: &'a ArchiveReads,
        settings: ArchiveSettings,
        known: ArchiveProgress,
    ) -> Self {
        let clock = &archiver.log.host().clock;
        Self {
            archiver,
            reads,
            settings,
            clock,
            state: watch::Sender::new(ArchiverState::Starting),
            read_back: Mutex::default(),
            news: Mutex::new(DutyNews {
                failure: None,
                offload_failure: None,
                hold_failure: None,
                progress: ArchiveProgress {
                    copying: None,
                    ..known
                },
                measured: clock.now(),
                verification: None,
            }),
        }
    }

    fn status(&self) -> ArchiverStatus {
        let (news, now) = (self.news.lock(), self.clock.now());
        let lag_ms = (news.progress.lag_ms).saturating_add(millis(now.since(news.measured)));
        let state = *self.state.borrow();
        let is_current = |(at, _): &&(Moment, String)| {
            state == ArchiverState::Failed || millis(now.since(*at)) <= lag_ms
        };

        ArchiverStatus {
            settings: self.settings.clone(),
            state,
            failure: news
                .failure
                .as_ref()
                .filter(is_current)
                .map(|it| it.1.clone()),
            offload_failure: news.offload_failure.clone(),
            hold_failure: news.hold_failure.clone(),
            unreadable: self.reads.unreadable(),
            progress: ArchiveProgress {
                lag_ms,
                ..news.progress
            },
            verification: news.verification.clone(),
        }
    }

    /// Changes the news, and shows them at once.
    fn update(&self, change: impl FnOnce(&mut DutyNews)) {
        change(&mut self.news.lock());
        let status = self.status();
        export_metrics(Some(&status));
        self.archiver.link().publish(Some(status), self.clock.now());
    }

    fn enter(&self, state: ArchiverState) {
        let before = self.state.send_replace(state);
        if before != state {
            tracing::info!(
                ?state,
                url = self.settings.url,
                "the archiver changes its state"
            );
        }
        self.update(|news| {
            if state != ArchiverState::Active {
                news.progress.copying = None;
                news.offload_failure = None;
                news.hold_failure = None;
                // The command asks the next active archiver.
                news.verification
                    .take_if(|it| matches!(it, ArchiveVerification::Running { .. }));
            }
        });
    }

    async fn publish(&self) -> Infallible {
        loop {
            self.update(|_| ());
            self.clock.sleep(STATUS_INTERVAL).await;
        }
    }

    /// Takes the role or gives it up, until the layout has other settings.
    async fn watch_peers(&self) {
        let log = &self.archiver.log;
        loop {
            let mut own_state = self.state.subscribe();
            if let Ok(newest) = log.newest_layout().await {
                let layout = &newest.layout;
                let place = self.archiver.place_in(layout);
                let Some(own) = place.filter(|_| layout.archive.as_ref() == Some(&self.settings))
                else {
                    return;
                };

                let asked = self.clock.now();
                let mut all = ask_archivers(log, layout, ArchiverRequest::Status).await;
                all[own] = None;
                self.learn_progress(&all, asked);
                all[own] = Some(self.status());
                self.follow_choice(choose_active(&all) == Some(own));
            }

            tokio::select! {
                biased;
                _ = own_state.changed() => {}
                () = self.archiver.pause() => {}
            }
        }
    }

    /// Takes over the progress of an active peer, so that the lag is known after that has died.
    fn learn_progress(&self, peers: &[Option<ArchiverStatus>], asked: Moment) {
        let is_active = |it: &&ArchiverStatus| it.state == ArchiverState::Active;
        let mut peers = peers.iter().flatten().filter(is_active);
        let Some(peer) = peers.find(|it| it.progress.bytes.is_some()) else {
            return;
        };

        // Counted from the question, the lag is never too short.
        let lag_ms = (peer.progress.lag_ms).saturating_add(millis(self.clock.now().since(asked)));
        let own = self.status().progress;
        if own.bytes.is_none() || lag_ms < own.lag_ms {
            self.update(|news| {
                news.progress = ArchiveProgress {
                    copying: own.copying,
                    ..peer.progress
                };
                news.measured = asked;
            });
        }
    }

    fn follow_choice(&self, is_chosen: bool) {
        let state = *self.state.borrow();
        match (state, is_chosen) {
            (ArchiverState::Standby, true) => self.enter(ArchiverState::Active),
            (ArchiverState::Active, false) => self.enter(ArchiverState::Standby),
            _ => {}
        }
    }

    async fn work(&self) -> Infallible {
        loop {
            let Err(error) = self.serve().await;
            let why = truncate(error.to_string());

            counter!("milonga_archive_failures_total").increment(1);
            let failure = Some((self.clock.now(), why.clone()));
            let before = std::mem::replace(&mut self.news.lock().failure, failure);
            if before.is_none_or(|(_, before)| before != why) {
                tracing::warn!(why, url = self.settings.url, "the archiver has failed");
            }

            self.enter(ArchiverState::Failed);
            self.clock.sleep(FAILURE_PAUSE).await;
        }
    }

    /// Stands by and copies in turns, until anything fails.
    async fn serve(&self) -> Result<Infallible, ArchiverError> {
        let store = self.open_store()?;
        self.test(&store).await?;
        self.enter(ArchiverState::Standby);

        let mut state = self.state.subscribe();
        let (mut tested, mut tested_end) = (self.clock.now(), None);
        loop {
            let chosen = async {
                state
                    .wait_for(|it| *it == ArchiverState::Active)
                    .await
                    .is_ok()
            };
            if self.clock.within(TEST_INTERVAL, chosen).await.is_err() {
                let (now, end) = (self.clock.now(), self.status().progress.end);
                if end != tested_end || now.since(tested) >= IDLE_TEST_INTERVAL {
                    self.test(&store).await?;
                    (tested, tested_end) = (now, end);
                }
                continue;
            }

            let replaced = async {
                state
                    .wait_for(|it| *it != ArchiverState::Active)
                    .await
                    .is_ok()
            };
            tokio::select! {
                biased;
                _ = replaced => {}
                Err(error) = self.copy(&store) => return Err(error),
            }
        }
    }

    fn open_store(&self) -> Result<SharedStore, ArchiverError> {
        let store = (self.archiver.open)(&self.settings.url)?;
        match (self.settings.is_encrypted, store.keys()) {
            (true, None) => Err(ArchiverError::NoKey),
            (false, Some(_)) => Err(ArchiverError::UnusedKey),
            (true, Some(_)) | (false, None) => {
                Ok(with_round_retries(store, self.archiver.log.host()))
            }
        }
    }

    /// Checks that this archiver could take over, and learns the state of the archive.
    async fn test(&self, store: &SharedStore) -> Result<(), BackupError> {
        let (log, identity) = (&self.archiver.log, self.settings.identity);
        let is_known = *self.state.borrow() == ArchiverState::Standby;
        let found = backup::check_place(log, store, identity, is_known).await?;

        // Wall clocks matter only here, until an archiver has finished a round.
        self.update(|news| {
            if let (None, Some(found)) = (news.progress.end, found) {
                news.progress.end = Some(found.end);
                news.progress.lag_ms = self.clock.wall_ms().saturating_sub(found.taken_ms);
                news.measured = self.clock.now();
            }
        });
        Ok(())
    }

    /// The work of the active archiver.
    async fn copy(&self, store: &SharedStore) -> Result<Infallible, ArchiverError> {
        let options = BackupOptions {
            keep: self.settings.keep_ms.map(Duration::from_millis),
            archive: self.settings.identity,
            ..self.archiver.options
        };
        let mut writer = BackupWriter::new(&self.archiver.log, store, options);
        if self.settings.identity.is_none() {
            let identity = writer.begin().await.map_err(|error| match error {
                BackupError::TrimmedBeyond(span) => ArchiverError::TrimmedBeyond(span),
                error => error.into(),
            });
            let begun = ArchiveSettings {
                identity: Some(identity?),
                ..self.settings.clone()
            };
            // ARCHIVE-1. The next duty copies.
            let why = "the archive has begun";
            replace_settings(&self.archiver.log, &self.settings, begun, why).await?;
            return std::future::pending().await;
        }

        let (found, reports) = mpsc::channel(1);
        let copied = watch::Sender::new(Position::FIRST);
        let offloads = self.run_offloads(copied.subscribe(), found.clone());
        tokio::select! {
            biased;
            failed = self.run_rounds(&mut writer, reports, &copied) => failed.map_err(ArchiverError::from),
            never = offloads => match never {},
            never = self.run_verifications(store, found) => match never {},
        }
    }

    /// Offloads after each copy, beside the next one. `copied` has the end of the last.
    async fn run_offloads(
        &self,
        mut copied: watch::Receiver<Position>,
        found: mpsc::Sender<FoundDamage>,
    ) -> Infallible {
        loop {
            // The rounds end only together with this.
            let _ = copied.changed().await;
            let end = *copied.borrow_and_update();

            let log = &self.archiver.log;
            let offloaded = offload_due(log, self.reads, &self.settings, end, &self.read_back);
            let error = Box::pin(offloaded).await.err();
            let why = error.as_ref().map(|it| truncate(it.to_string()));
            self.update(|news| {
                if let Some(why) = why.as_ref().filter(|_| why != news.offload_failure) {
                    tracing::warn!(why, "old records stay on the log units for now");
                }
                news.offload_failure = why;
            });

            if let Some(OffloadError::Damaged(_, report)) = error
                && report.chunks() > 0
            {
                let _ = found.send((None, report)).await;
            }
        }
    }

    async fn run_rounds(
        &self,
        writer: &mut BackupWriter,
        mut reports: mpsc::Receiver<FoundDamage>,
        copied: &watch::Sender<Position>,
    ) -> Result<Infallible, BackupError> {
        let interval = Duration::from_millis(self.settings.interval_ms);
        // An attempt that another writer defeats repeats its notices.
        let lost = Mutex::new(BTreeSet::new());
        let observer = Observer {
            progress: &|done, all| self.news.lock().progress.copying = Some((done, all)),
            notice: &|notice: BackupNotice| {
                tracing::warn!(%notice, "in the archive");
                if let BackupNotice::Irreparable(span) = notice {
                    lost.lock().insert(span.end);
                }
            },
        };

        let log = &self.archiver.log;
        let mut watch = IdleWatch::new(log, &self.archiver.inspectors);
        let (mut verified, mut is_asked) = (None, false);
        loop {
            let began = self.clock.now();
            let state = UnloggedState::of(log).await.ok();
            if !is_asked && writer.may_rest() && Box::pin(watch.is_idle(state.as_ref())).await {
                writer.rest().await?;
                // Records may have become due for an offload.
                copied.send_modify(|_| ());
                self.update(|news| (news.progress.lag_ms, news.measured) = (0, began));
            } else {
                let summary = writer.run_round(interval / 3, &observer).await?;
                watch.note_copy(state, Position(summary.end));
                copied.send_replace(Position(summary.end));

                let lost_chunks = std::mem::take(&mut *lost.lock()).len() as u64;
                let finished =
                    verified
                        .take()
                        .map(|(id, damaged_chunks)| ArchiveVerification::Finished {
                            id,
                            damaged_chunks,
                            lost_chunks,
                        });
                self.report_round(writer, &summary, began, finished);
            }

            is_asked = tokio::select! {
                biased;
                Some((id, report)) = reports.recv() => {
                    verified = id.map(|id| (id, report.chunks() as u64));
                    writer.repair(report);
                    true
                }
                () = self.archiver.link().until_copy_asked() => true,
                () = self.clock.sleep_until(began.plus(interval)) => false,
            };
        }
    }

    /// Shows the result of the round that `began` then, and has `finished` a verification.
    fn report_round(
        &self,
        writer: &BackupWriter,
        summary: &BackupSummary,
        began: Moment,
        finished: Option<ArchiveVerification>,
    ) {
        let held_chunks = writer.held_chunks().map(|chunks| chunks as u64);
        self.update(|news| {
            news.progress = ArchiveProgress {
                end: Some(Position(summary.end)),
                lag_ms: 0,
                copying: None,
                bytes: Some(summary.bytes),
                irreparable_chunks: summary.irreparable_chunks as u64,
                gaps: summary.gaps as u64,
                held_chunks: held_chunks.unwrap_or(news.progress.held_chunks),
                keep_ms: Some(summary.keep_ms),
            };
            news.hold_failure = writer.keep_failure().map(truncate);
            news.measured = began;
            news.verification = finished.or(news.verification.take());
        });
    }

    /// Reads the archive beside the rounds, which cannot wait for hours, and tells them the damage.
    async fn run_verifications(
        &self,
        store: &SharedStore,
        found: mpsc::Sender<FoundDamage>,
    ) -> Infallible {
        let mut asked = self.archiver.link().verifications();
        let mut last = None;
        loop {
            let _ = asked.changed().await;
            let Some(id) = asked.borrow_and_update().filter(|id| last != Some(*id)) else {
                continue;
            };
            last = Some(id);

            let progress = |done, all| {
                let positions = (done, all);
                self.news.lock().verification =
                    Some(ArchiveVerification::Running { id, positions });
            };
            progress(0, 0);
            match DamageReport::find(store, &progress).await {
                // The rounds end only together with this.
                Ok(report) => _ = found.send((Some(id), report)).await,
                Err(error) => self.update(|news| {
                    let why = truncate(error.to_string());
                    news.verification = Some(ArchiveVerification::Failed { id, why });
                }),
            }
        }
    }
}

impl Drop for ArchiverDuty<'_> {
    fn drop(&mut self) {
        self.archiver.link().publish(None, self.clock.now());
        export_metrics(None);
    }
}

/// Without a status all gauges are 0, so that no alert outlasts the archive.
#[expect(clippy::cast_precision_loss, reason = "metrics are floats")]
fn export_metrics(status: Option<&ArchiverStatus>) {
    let is_active = status.is_some_and(|it| it.state == ArchiverState::Active);
    let progress = status.map_or_default(|it| it.progress);

    gauge!("milonga_archive_active").set(u8::from(is_active));
    gauge!("milonga_archive_lag_seconds").set(Duration::from_millis(progress.lag_ms));
    gauge!("milonga_archive_bytes").set(progress.bytes.unwrap_or_default() as f64);
    gauge!("milonga_archive_irreparable_chunks").set(progress.irreparable_chunks as f64);
}

fn describe_metrics() {
    describe_gauge!("milonga_archive_active", "1 at the archiver that copies.");
    describe_gauge!(
        "milonga_archive_lag_seconds",
        "Time since the last moment of which the archive is known to have all records."
    );
    describe_gauge!("milonga_archive_bytes", "Size of the archive's chunks.");
    describe_gauge!(
        "milonga_archive_irreparable_chunks",
        "Damaged chunks of the archive whose records the log has trimmed."
    );
    describe_counter!(
        "milonga_archive_read_bytes_total",
        "Bytes of offloaded records that were sent to readers."
    );
    describe_counter!(
        "milonga_archive_read_failures_total",
        "Reads of offloaded records that the store has failed."
    );
    describe_counter!(
        "milonga_archive_failures_total",
        "Copies and tests of the store that have failed."
    );
}
