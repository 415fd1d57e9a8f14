//! The age of a backup. The log does not know its backups, so this reads the backup's own store.

use std::time::Duration;

use milonga_archive::backup::{BackupProgress, SharedStore, StoreError, read_progress};
use milonga_host::{Clock, Moment};
use milonga_wire::ClusterId;
use serde::Serialize;
use tokio::sync::Mutex;

/// Time for which all viewers share a reading.
const READING_AGE_MAX: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The answer of the route.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub(crate) enum BackupView {
    /// The console was given no backup.
    Unknown,
    Missing,
    OfOtherCluster,
    Unreadable {
        reason: String,
    },
    Finished {
        end: u64,
        age_ms: u64,
    },
}

/// Reads a backup only while viewers ask for it.
pub(crate) struct BackupReader {
    store: SharedStore,
    cluster: ClusterId,
    reading: Mutex<Option<(Moment, BackupView)>>,
}

impl BackupReader {
    pub(crate) fn new(store: SharedStore, cluster: ClusterId) -> Self {
        Self {
            store,
            cluster,
            reading: Mutex::default(),
        }
    }

    pub(crate) async fn view(&self, clock: &Clock) -> BackupView {
        let mut reading = self.reading.lock().await;
        if let Some((taken, view)) = &*reading
            && clock.now().since(*taken) < READING_AGE_MAX
        {
            return view.clone();
        }

        let view = match clock.within(READ_TIMEOUT, read_progress(&self.store)).await {
            Ok(read) => self.judge(read, clock.wall_ms()),
            Err(_) => BackupView::Unreadable {
                reason: "its store does not answer".to_owned(),
            },
        };
        reading.insert((clock.now(), view)).1.clone()
    }

    fn judge(&self, read: Result<Option<BackupProgress>, StoreError>, now_ms: u64) -> BackupView {
        match read {
            Err(why) => BackupView::Unreadable {
                reason: why.to_string(),
            },
            Ok(None) => BackupView::Missing,
            Ok(Some(progress)) if progress.cluster != self.cluster => BackupView::OfOtherCluster,
            Ok(Some(progress)) => BackupView::Finished {
                end: progress.end.0,
                age_ms: now_ms.saturating_sub(progress.taken_ms),
            },
        }
    }
}
