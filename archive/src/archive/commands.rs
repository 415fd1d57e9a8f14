//! The commands of an admin. They touch no store: the archivers do, with their own credentials.

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_client::control::archive::{ArchiveChangeError, ask_archivers, change_archive};
use milonga_client::{Log, Unavailable};
use milonga_host::Moment;
use milonga_host::clock::millis;
use milonga_objects::Objects;
use milonga_objects::retention::{
    ArchiveUse, OffloadedRecords, RetentionError, RetentionPolicy, RetentionUpdate,
};
use milonga_wire::{
    ArchiveSettings, ArchiveVerification, ArchiverRequest, ArchiverState, ArchiverStatus, Layout,
    StreamId,
};
use serde::Serialize;

use super::report::ArchiveReport;

const POLL_PAUSE: Duration = Duration::from_millis(200);
/// The time for which a start waits while no archiver answers.
const START_TIME_MAX: Duration = Duration::from_secs(90);
/// The time for which a start waits for an archiver that does not answer, beside one that copies.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The time for which a command waits while all archivers fail.
const STALL_TIME_MAX: Duration = Duration::from_secs(30);
/// The time between the starts of two copies, unless the admin has set another.
const INTERVAL: Duration = Duration::from_secs(10);
/// The streams that an error names.
const NAMES_SHOWN_MAX: usize = 16;

/// The error of a command.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The layout was not changed, or that is not known.
    #[error(transparent)]
    Change(#[from] ArchiveChangeError),
    /// The layout cannot be read.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The cluster has no archive.
    #[error("the cluster has no archive; `milonga archive enable URL` begins one")]
    Disabled,
    /// Archivers cannot use the place, for these reasons. The archive was disabled again.
    #[error("the archive was not enabled: {0}")]
    Unusable(String),
    /// The store has failed, for this reason, before all chunks were read.
    #[error("the archive was not verified: {0}")]
    Unverified(String),
    /// So many streams have so many bytes of records that only the archive has. Nothing changed.
    #[error(
        "only the archive has {bytes} bytes of {}; delete those records first, or leave it enabled",
        list_names(.names)
    )]
    HasOnlyCopy {
        /// The number of streams and partitions with offloaded records.
        streams: usize,
        /// Their names.
        names: Vec<String>,
        /// The bytes of those records.
        bytes: u64,
    },
    /// The streams and topics with these names have a local retention, and would keep all their
    /// records on the disks without the archive. Nothing changed.
    #[error(
        "the archive takes the old records of {}; first set `remote.log.copy.disable=true local.retention.ms=-2 local.retention.bytes=-2` for each topic, and `--local-forever` for each stream",
        list_names(.0)
    )]
    HasTieredStreams(Vec<String>),
    /// It is not known whether the archive has offloaded records. Repeat the command.
    #[error(transparent)]
    Retention(#[from] RetentionError),
    /// No archiver has made progress for a while, for these reasons. The archive stays enabled.
    #[error("the archive makes no progress: {0}")]
    Stalled(String),
}

/// The result of [`verify`].
#[derive(Clone, Debug, Serialize)]
pub struct VerifiedArchive {
    /// Its place.
    pub url: String,
    /// A restore ends at this position.
    pub end: Option<u64>,
    /// The chunks that were missing or damaged.
    pub damaged_chunks: u64,
    /// Those among them that had records which the log has trimmed since.
    pub lost_chunks: u64,
}

/// The settings that an admin chooses.
#[derive(Clone, Debug)]
pub struct ArchiveOptions {
    /// See [`ArchiveSettings::url`].
    pub url: String,
    /// See [`ArchiveSettings::is_encrypted`].
    pub is_encrypted: bool,
    /// The time for which records stay after the log has trimmed them; `None` changes nothing.
    pub keep: Option<Duration>,
    /// The time between the starts of two copies; `None` changes nothing.
    pub interval: Option<Duration>,
}

impl ArchiveOptions {
    fn apply_to(&self, layout: &Layout) -> Result<ArchiveSettings, ArchiveChangeError> {
        let present = layout.archive.clone().unwrap_or_else(|| ArchiveSettings {
            url: self.url.clone(),
            is_encrypted: self.is_encrypted,
            keep_ms: None,
            interval_ms: millis(INTERVAL),
            enabled_after: layout.term,
            identity: None,
            is_tiered: false,
        });
        if present.url != self.url || present.is_encrypted != self.is_encrypted {
            return Err(ArchiveChangeError::Occupied(present));
        }

        Ok(ArchiveSettings {
            keep_ms: self.keep.map(millis).or(present.keep_ms),
            interval_ms: self.interval.map_or(present.interval_ms, millis),
            ..present
        })
    }
}

/// Enables the archive, and returns once one archiver copies, and each other that answers has found
/// the same archive in its place. `log` needs the admin role.
///
/// For an archive that has begun, it changes the options, whether or not archivers fail.
///
/// # Errors
/// [`ArchiveError`].
pub async fn enable(log: &Log, options: &ArchiveOptions) -> Result<ArchiveReport, ArchiveError> {
    let edit = |layout: &Layout| options.apply_to(layout).map(Some);
    let decided = change_archive(log, "the archive is set", &edit).await?;
    let new = decided
        .layout
        .archive
        .as_ref()
        .filter(|it| it.identity.is_none());

    let (report, has_started) = await_start(log).await?;
    let Some(failed) = new.filter(|_| !has_started) else {
        return Ok(report);
    };

    let undo = |layout: &Layout| {
        let present = layout.archive.clone();
        Ok(present.filter(|it| it.enabled_after != failed.enabled_after || it.is_tiered))
    };
    change_archive(log, "the archive's place is unusable", &undo).await?;
    Err(ArchiveError::Unusable(explain(&report)))
}

/// Also returns false if an archiver has failed, or none answers in time.
async fn await_start(log: &Log) -> Result<(ArchiveReport, bool), ArchiveError> {
    let clock = &log.host().clock;
    let began = clock.now();
    let mut started = None;
    loop {
        let (report, all) = ask(log, ArchiverRequest::Status).await?;
        let has = |state| report.in_state(state).next().is_some();
        let waited = clock.now().since(began);
        // One that answers fails by itself if its store makes no progress.
        let is_silent = all.iter().all(Option::is_none);
        if has(ArchiverState::Failed) || is_silent && waited > START_TIME_MAX {
            return Ok((report, false));
        }

        // A silent one may only lag behind the others, or be down.
        let has_begun = all
            .iter()
            .flatten()
            .any(|it| it.settings.identity.is_some());
        if has_begun && has(ArchiverState::Active) && !has(ArchiverState::Starting) {
            let since = *started.get_or_insert(waited);
            if all.iter().all(Option::is_some) || waited > since + SILENCE_MAX {
                return Ok((report, true));
            }
        }
        clock.sleep(POLL_PAUSE).await;
    }
}

/// Returns once the archive has all that was acknowledged before the call. `progress` gets the
/// positions that a copy has done, and all that it has to do.
///
/// # Errors
/// [`ArchiveError`].
pub async fn catch_up(
    log: &Log,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<ArchiveReport, ArchiveError> {
    let clock = &log.host().clock;
    let began = clock.now();
    let mut watch = StallWatch::new(log);
    let mut request = ArchiverRequest::CopyNow;
    loop {
        let waited_ms = millis(clock.now().since(began));
        let (report, _) = ask(log, request).await?;
        // A round that began after this call has also seen all earlier trims.
        if report.bytes.is_some() && report.lag_ms < Some(waited_ms) {
            return Ok(report);
        }

        report.copying.inspect(|(done, all)| progress(*done, *all));
        request = match report.copying {
            Some(_) => ArchiverRequest::Status,
            None => ArchiverRequest::CopyNow,
        };
        watch.pause(&report).await?;
    }
}

/// Has the active archiver read the whole archive, and copy damaged chunks again as far as the log
/// has their records. `progress` is as for [`catch_up`].
///
/// # Errors
/// [`ArchiveError`].
pub async fn verify(
    log: &Log,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<VerifiedArchive, ArchiveError> {
    let id = log.host().random.next();
    let mut watch = StallWatch::new(log);
    let mut request = ArchiverRequest::Verify(id);
    loop {
        let (report, all) = ask(log, request).await?;
        let known = all
            .iter()
            .flatten()
            .filter_map(|it| it.verification.as_ref());
        let mut running = None;
        for verification in known {
            match *verification {
                ArchiveVerification::Running { positions, .. } => running = Some(positions),
                _ if verification.id() != id => {}
                ArchiveVerification::Finished {
                    damaged_chunks,
                    lost_chunks,
                    ..
                } => {
                    return Ok(VerifiedArchive {
                        url: report.url,
                        end: report.end,
                        damaged_chunks,
                        lost_chunks,
                    });
                }
                ArchiveVerification::Failed { ref why, .. } => {
                    return Err(ArchiveError::Unverified(why.clone()));
                }
            }
        }

        // That of another admin comes first.
        running.inspect(|(done, all)| progress(*done, *all));
        request = running.map_or(ArchiverRequest::Verify(id), |_| ArchiverRequest::Status);
        watch.pause(&report).await?;
    }
}

/// Ends the archive, and deletes nothing in its place. Returns its last state, if it had one. It
/// refuses while the archive has the only copy of any record (TIER-4), or is to take any.
///
/// # Errors
/// [`ArchiveError`].
pub async fn disable(log: &Log) -> Result<Option<ArchiveReport>, ArchiveError> {
    let newest = log.newest_layout().await?;
    let last = ArchiveReport::of(log, &newest.layout).await;
    if let Some(settings) = &newest.layout.archive {
        Box::pin(check_no_tiering(log, settings)).await?;
    }

    let mut closed = None;
    loop {
        // An archiver may make it tiered at any moment.
        let is_open =
            |it: &ArchiveSettings| ArchiveUse::of(it).is_some_and(|it| Some(it) != closed);
        let edit = |layout: &Layout| Ok(layout.archive.clone().filter(is_open));
        let decided = change_archive(log, "the archive is disabled", &edit).await?;
        let Some(archive) = decided.layout.archive.as_ref().and_then(ArchiveUse::of) else {
            return Ok(last);
        };
        close(log, archive).await?;
        closed = Some(archive);
    }
}

/// Refuses while the local retention of any stream counts on the archive.
async fn check_no_tiering(log: &Log, settings: &ArchiveSettings) -> Result<(), ArchiveError> {
    let policy = RetentionPolicy::of(&Objects::new(log));
    let tiered = policy.read(|state| {
        // `close` finishes an earlier call, and gives the graver reason if there is one.
        let is_left_to_close = ArchiveUse::of(settings).is_some_and(|archive| {
            state.is_closed(archive) || !state.offloaded(archive.identity()).is_empty()
        });
        let streams = state.local_retention().keys();
        streams.filter(|_| !is_left_to_close).copied().collect()
    });
    let tiered = tiered.await.map_err(RetentionError::from)?;

    let names = find_names(&policy, tiered).await?;
    if names.is_empty() {
        Ok(())
    } else {
        Err(ArchiveError::HasTieredStreams(names))
    }
}

/// The names of `streams`, or else their ids, without those of removed objects.
async fn find_names(
    policy: &RetentionPolicy,
    streams: BTreeSet<StreamId>,
) -> Result<Vec<String>, RetentionError> {
    if streams.is_empty() {
        return Ok(vec![]);
    }
    let all = policy.streams().await?.into_iter();
    let mut names: Vec<_> = all
        .filter(|summary| streams.contains(&summary.stream) && !summary.removed)
        .map(|summary| summary.name.unwrap_or_else(|| summary.stream.to_string()))
        .collect();
    names.sort_unstable();
    Ok(names)
}

fn list_names(names: &[String]) -> String {
    let shown = names[..names.len().min(NAMES_SHOWN_MAX)].join(", ");
    match names.len().saturating_sub(NAMES_SHOWN_MAX) {
        0 if names.is_empty() => "topics that are being deleted".to_owned(),
        0 => shown,
        more => format!("{shown} and {more} more, which `milonga stream list` shows"),
    }
}

async fn close(log: &Log, archive: ArchiveUse) -> Result<(), ArchiveError> {
    let policy = RetentionPolicy::of(&Objects::new(log));
    loop {
        let state = policy.read(|state| {
            let offloaded = state.offloaded(archive.identity());
            let bytes = offloaded.values().map(OffloadedRecords::bytes).sum();
            let streams: BTreeSet<_> = offloaded.keys().copied().collect();
            (state.is_closed(archive), streams, bytes)
        });
        match state.await.map_err(RetentionError::from)? {
            (true, ..) => return Ok(()),
            (false, streams, _) if streams.is_empty() => {
                let closing = RetentionUpdate::CloseArchive(archive);
                policy
                    .update(&closing)
                    .await
                    .map_err(RetentionError::from)?;
            }
            (false, streams, bytes) => {
                return Err(ArchiveError::HasOnlyCopy {
                    streams: streams.len(),
                    names: find_names(&policy, streams).await?,
                    bytes,
                });
            }
        }
    }
}

async fn ask(
    log: &Log,
    request: ArchiverRequest,
) -> Result<(ArchiveReport, Vec<Option<ArchiverStatus>>), ArchiveError> {
    let newest = log.newest_layout().await?;
    let all = ask_archivers(log, &newest.layout, request).await;
    let report = ArchiveReport::from_answers(&newest.layout, &all);
    Ok((report.ok_or(ArchiveError::Disabled)?, all))
}

fn explain(report: &ArchiveReport) -> String {
    let failures = report.failures();
    if !failures.is_empty() {
        let lines = failures
            .iter()
            .map(|(names, why)| format!("at {names}: {why}"));
        return lines.collect::<Vec<_>>().join("; ");
    }

    if report.archivers.iter().all(|it| it.state.is_none()) {
        "no archiver answers; each runs beside a layout server that has a caretaker".to_owned()
    } else {
        "the store or the log is slow; see `milonga cluster status`".to_owned()
    }
}

/// Ends a wait once no archiver has worked for a while. One that works may take any time, since it
/// fails by itself if its store or the log makes no progress.
struct StallWatch<'a> {
    log: &'a Log,
    last_work: Moment,
}

impl<'a> StallWatch<'a> {
    fn new(log: &'a Log) -> Self {
        let last_work = log.host().clock.now();
        Self { log, last_work }
    }

    async fn pause(&mut self, report: &ArchiveReport) -> Result<(), ArchiveError> {
        let clock = &self.log.host().clock;
        let limit = STALL_TIME_MAX.max(self.log.options().deadline);
        let mut answering = report.archivers.iter().filter(|row| row.state.is_some());
        if answering.any(|row| row.failure.is_none()) {
            self.last_work = clock.now();
        } else if clock.now().since(self.last_work) > limit {
            return Err(ArchiveError::Stalled(explain(report)));
        }

        clock.sleep(POLL_PAUSE).await;
        Ok(())
    }
}
