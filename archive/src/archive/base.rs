//! The base archive of a restored cluster: the archive of its original, in which it reads the
//! records that the restore has not copied.
//!
//! ```text
//! own archive copies them ─▶ read them back ─▶ take over in the log ─┐
//!                                          retention deletes them ───┴▶ leave the layout ─▶ release
//! ```
//! - TIER-9 A base archive leaves the layout only once it has no offloaded record, or the cluster's
//!   own archive has taken all over, after it has read them back. Its hold is released after that.

use std::convert::Infallible;
use std::time::Duration;

use milonga_client::control::archive::{ask_about_base, change_restore};
use milonga_client::control::transfer::pending_restore;
use milonga_client::{Log, Unavailable};
use milonga_objects::retention::OffloadedRecords;
use milonga_wire::{BaseArchive, BaseArchiveStatus, Identity, Layout, RestoreState, truncate};
use serde::Serialize;

use super::reads::ArchiveReads;
use super::report::{archiver_name, group_failures};
use crate::backup::{release_hold, with_round_retries};

/// Interval between two looks at the layout, and between two tests after a failure.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between two tests of the place, and between two attempts to release the hold.
const TEST_INTERVAL: Duration = Duration::from_secs(60);
const RELEASE_ATTEMPTS: u32 = 60;
const FIRST_TEST_TIMEOUT: Duration = Duration::from_secs(30);
const ASK_PAUSE: Duration = Duration::from_millis(250);

/// The base archive of a cluster.
#[derive(Clone, Debug, Serialize)]
pub struct BaseArchiveReport {
    /// Its place.
    pub url: String,
    /// The id of the cluster's hold in that place.
    pub hold: Identity,
    /// The bytes of the records that only it has; `None` if no archiver knows them.
    pub bytes: Option<u64>,
    /// The number of archivers that answer.
    pub archivers: usize,
    /// Each reason why it cannot be read, after the names of the archivers that have it.
    pub failures: Vec<(String, String)>,
    /// A chunk that a read has found missing or damaged.
    pub unreadable: Option<String>,
}

impl BaseArchiveReport {
    /// Asks the archivers of `layout`; `None` if that has no base archive.
    pub async fn of(log: &Log, layout: &Layout) -> Option<Self> {
        let base = layout.restore.base.as_ref()?;
        let all = ask_about_base(log, layout, base).await;
        Some(Self::from_answers(layout, base, &all))
    }

    fn from_answers(
        layout: &Layout,
        base: &BaseArchive,
        all: &[Option<BaseArchiveStatus>],
    ) -> Self {
        let servers = layout.layout_servers.iter().zip(all);
        let failures = servers.filter_map(|(server, status)| {
            Some((
                archiver_name(layout, server),
                status.as_ref()?.failure.as_deref()?,
            ))
        });
        let answers = || all.iter().flatten();
        Self {
            url: base.url.clone(),
            hold: base.hold,
            bytes: answers().filter_map(|it| it.bytes).min(),
            archivers: answers().count(),
            failures: group_failures(failures),
            unreadable: answers().find_map(|it| it.unreadable.clone()),
        }
    }

    /// Like [`BaseArchiveReport::of`], but first waits up to half a minute until all archivers that
    /// answer have tested the place.
    ///
    /// # Errors
    /// [`Unavailable`] if the layout cannot be read.
    pub async fn after_tests(log: &Log) -> Result<Option<Self>, Unavailable> {
        let clock = &log.host().clock;
        let deadline = clock.now().plus(FIRST_TEST_TIMEOUT);
        loop {
            let layout = &log.newest_layout().await?.layout;
            let Some(base) = &layout.restore.base else {
                return Ok(None);
            };

            let all = ask_about_base(log, layout, base).await;
            let answers: Vec<_> = all.iter().flatten().collect();
            let has_tested = |it: &&BaseArchiveStatus| it.bytes.is_some() || it.failure.is_some();
            if !answers.is_empty() && answers.iter().all(has_tested) || clock.now() >= deadline {
                return Ok(Some(Self::from_answers(layout, base, &all)));
            }
            clock.sleep(ASK_PAUSE).await;
        }
    }
}

/// Tests the base archive while the cluster has one, and then releases its hold.
pub(super) async fn watch_base(log: &Log, reads: &ArchiveReads) -> Infallible {
    let clock = &log.host().clock;
    let (mut held, mut next_test) = (None, clock.now());
    loop {
        if let Ok(known) = log.layout().await {
            let Some(base) = &known.layout.restore.base else {
                break;
            };
            held = Some(base.clone());

            if clock.now() >= next_test && pending_restore(&known.layout).is_none() {
                let is_well = Box::pin(test_base(log, reads, base)).await;
                next_test = clock.now().plus(if is_well {
                    TEST_INTERVAL
                } else {
                    Duration::ZERO
                });
            }
        }
        clock.sleep(WATCH_INTERVAL).await;
    }

    if let Some(base) = held {
        Box::pin(release(log, reads, &base)).await;
    }
    // No later term has a base archive.
    std::future::pending().await
}

/// Publishes the state of `base`, and drops it if it has no record any more. Returns false if that
/// is to be repeated soon.
async fn test_base(log: &Log, reads: &ArchiveReads, base: &BaseArchive) -> bool {
    let tested = async { reads.base_reader(base)?.check_hold().await };
    let failure = tested.await.err().map(|it| truncate(it.to_string()));
    let before = std::mem::replace(&mut reads.base_status.lock().failure, failure.clone());
    if let Some(why) = failure.as_ref().filter(|_| failure != before) {
        tracing::warn!(why, url = base.url, "the base archive cannot be read");
    }

    let read = reads.policy.read(|state| {
        let offloaded = state.offloaded(base.identity);
        let bytes = offloaded.values().map(OffloadedRecords::bytes);
        (offloaded.is_empty(), bytes.fold(0, u64::saturating_add))
    });
    let Ok((is_empty, bytes)) = read.await else {
        return false;
    };
    reads.base_status.lock().bytes = Some(bytes);

    if is_empty {
        let edit = |restore: &mut RestoreState, _: &Layout| restore.base = None;
        let why = "the base archive has no live record";
        return change_restore(log, why, &edit).await.is_ok();
    }
    failure.is_none()
}

async fn release(log: &Log, reads: &ArchiveReads, base: &BaseArchive) {
    let clock = &log.host().clock;
    for _ in 0..RELEASE_ATTEMPTS {
        let released = async {
            let store = with_round_retries(reads.open_base(base)?, log.host());
            release_hold(&store, base.hold).await
        };
        let Err(why) = released.await else {
            return;
        };

        let command = format!("milonga archive release {} {} --yes", base.url, base.hold);
        tracing::warn!(%why, "the hold in the base archive is no longer needed; `{command}` deletes it");
        clock.sleep(TEST_INTERVAL).await;
    }
}
