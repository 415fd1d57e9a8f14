//! Restores: a new cluster that begins with a backup, and what it does not take over from the
//! original.

use std::fmt;
use std::sync::Arc;

use milonga_client::control::Genesis;
use milonga_client::control::archive::{ArchiveChangeError, change_restore};
use milonga_client::control::transfer::{self, RestoreError, SavedLog};
use milonga_client::{AppendError, Log, Position};
use milonga_objects::cursors::{CursorCondition, CursorUpdate};
use milonga_objects::retention::{RetentionError, RetentionPolicy, RetentionUpdate};
use milonga_objects::{Cursors, Objects, UpdateError};
use milonga_wire::{BaseArchive, DecidedLayout, Layout, RestoreState, Term};

use crate::Observer;
use crate::backup::stored::StoredBackup;
use crate::backup::{OpenBackupError, RestoreTarget, SharedStore, StoreError, release_hold};
use crate::mirror::remove_mirror_cursors;

/// The cursor that keeps the histories of objects, and removed objects, in a restored log. No limit
/// applies to those, so lifting the limits does not keep them.
pub const RESTORE_CURSOR: &str = "milonga/restore";

/// A restore did not finish. Repeating it continues the copy.
#[derive(Debug, thiserror::Error)]
pub enum RestoreBackupError {
    /// The new cluster has the id of the original. No server was changed.
    #[error(
        "these are the certificates of the cluster that was backed up, whose running clients would mix up both logs; expected new ones: run `milonga certs init` in another directory, and start the servers with those, on empty directories"
    )]
    SameCluster,
    /// All records were to be copied, but an interrupted restore has left some in the backup.
    #[error(
        "these servers have begun a restore that leaves old records in the archive; repeat it without `--copy-all`, or use empty directories"
    )]
    BegunWithBase,
    /// The servers were not initialised, or not all records were copied.
    #[error(transparent)]
    Copy(#[from] RestoreError),
    /// The hold of an interrupted restore cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The record that lifts the retention limit could not be encoded.
    #[error(transparent)]
    Update(#[from] UpdateError),
    /// The record that lifts the retention limit may not have been appended.
    #[error(transparent)]
    Append(#[from] AppendError),
}

/// A finding about the objects of a restored log.
#[derive(Debug)]
pub enum RestoreNotice {
    /// The backup has no state of the object of this name, so the name was removed.
    MissingObject(String),
    /// The search for such objects failed. Repeating the restore repeats it.
    ObjectsUnchecked(RetentionError),
    /// No space is freed until [`RESTORE_CURSOR`] is removed.
    TrimsBlocked,
    /// An interrupted restore is continued up to this position, below the end of the backup.
    EarlierEnd(Position),
    /// The offloaded records stay in this archive.
    LeftInBase(BaseArchive),
    /// The store has refused the hold for this reason, so all records are copied.
    NoHold(String),
}

impl fmt::Display for RestoreNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingObject(name) => {
                write!(f, "`{name}` is not in the backup, and begins empty")
            }
            Self::ObjectsUnchecked(why) => write!(f, "the objects could not be checked: {why}"),
            Self::EarlierEnd(end) => write!(
                f,
                "these servers have begun a restore up to position {end}, so the later records of the backup are left out"
            ),
            Self::LeftInBase(BaseArchive { url, hold, .. }) => write!(
                f,
                "old records stay in {url}, so keep it, and give each machine access to it, until the new cluster has an archive of its own; if you discard the cluster before that, run `milonga archive release {url} {hold} --yes`"
            ),
            Self::NoHold(why) => write!(
                f,
                "all records are copied, also the offloaded ones, since the archive takes no object in `holds/`: {why}"
            ),
            Self::TrimsBlocked => write!(
                f,
                "a cursor keeps all records, so no space is freed until you run `milonga cursor delete {RESTORE_CURSOR}`"
            ),
        }
    }
}

/// The options of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The new log has no retention limit, and gets the cursor [`RESTORE_CURSOR`].
    pub keeps_all: bool,
    /// The URL at which the new cluster's archivers find the backup. With it, the records that were
    /// offloaded stay there, under a hold. Without, all are copied, and the store is only read.
    pub base_url: Option<String>,
}

/// A checked backup, and the options of its restore.
pub struct PendingRestore {
    saved: StoredBackup,
    options: RestoreOptions,
    /// The base archive of the new cluster, once that has begun.
    base: Option<BaseArchive>,
}

impl PendingRestore {
    /// Opens the backup in `store`, to restore it up to `target`. `progress` gets the number of
    /// checked positions, and the total.
    ///
    /// # Errors
    /// [`OpenBackupError`], after all records that are to be copied have been read and checked.
    pub async fn open(
        store: &SharedStore,
        target: RestoreTarget,
        options: RestoreOptions,
        progress: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<Self, OpenBackupError> {
        let saved = match options.base_url {
            Some(_) => Box::pin(StoredBackup::open_local(store, target, progress)).await?,
            None => Box::pin(StoredBackup::open(store, target, progress)).await?,
        };
        Ok(Self {
            saved,
            options,
            base: None,
        })
    }

    /// The first position that is not restored.
    pub fn end(&self) -> Position {
        self.saved.end
    }

    /// True if the restored log is to keep all its records.
    pub fn keeps_all(&self) -> bool {
        self.options.keeps_all
    }

    /// Initialises the blank servers of `genesis`, or continues an interrupted restore. Machines
    /// enter the cluster only after [`admit_machines`]. Returns the layout of the new cluster, or
    /// `None` if an earlier run had copied all records.
    ///
    /// # Errors
    /// [`RestoreBackupError`].
    pub async fn run(
        &mut self,
        log: &Log,
        genesis: &Genesis,
        observer: &Observer<'_, RestoreNotice>,
    ) -> Result<Option<Arc<DecidedLayout>>, RestoreBackupError> {
        let restored = Box::pin(self.copy(log, genesis, observer)).await;
        // A continuous backup may have grown since the restore was interrupted.
        if matches!(restored, Err(RestoreBackupError::Copy(RestoreError::Taken)))
            && let Some(end) = interrupted_end(log).await
            && self.saved.return_to(end)
        {
            observer.notify(RestoreNotice::EarlierEnd(end));
            return Box::pin(self.copy(log, genesis, observer)).await;
        }
        restored
    }

    async fn copy(
        &mut self,
        log: &Log,
        genesis: &Genesis,
        observer: &Observer<'_, RestoreNotice>,
    ) -> Result<Option<Arc<DecidedLayout>>, RestoreBackupError> {
        let saved = &self.saved;
        let end = self.end();
        // Only the cluster's id tells clients and front ends that their state is of another
        // history.
        if saved.cluster() == log.caller().cluster {
            return Err(RestoreBackupError::SameCluster);
        }
        if transfer::is_restored(log, saved.identity(), end).await {
            return self.finish(log, None, observer).await;
        }

        if end == Position::FIRST {
            let empty = transfer::init_from_backup(log, genesis, saved, end, observer.progress);
            return self.finish(log, Some(empty.await?), observer).await;
        }

        let hold = Box::pin(self.hold(log, observer));
        self.base = transfer::begin_restore(log, genesis, saved, end, hold).await?;
        if let Some(base) = &self.base {
            if self.options.base_url.is_none() {
                return Err(RestoreBackupError::BegunWithBase);
            }
            observer.notify(RestoreNotice::LeftInBase(base.clone()));
        }
        self.saved.follow(self.base.as_ref()).await?;

        if self.keeps_all() {
            // This comes first, so that no caretaker reads the restored policy without it.
            let policy = RetentionPolicy::of(&Objects::new(log));
            let record = policy.record(&RetentionUpdate::KeepAll)?;
            log.append_batch(&[record], &[policy.stream()]).await?;
            block_trims(policy.objects()).await?;
        }

        let restored = transfer::copy_backup(log, &self.saved, end, observer.progress).await?;
        self.finish(log, Some(restored), observer).await
    }

    /// Deletes the hold of the new cluster, if that has one. The cluster must never serve again.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn release_hold(&self) -> Result<(), StoreError> {
        if let Some(base) = &self.base {
            release_hold(self.saved.store(), base.hold).await?;
        }
        Ok(())
    }

    /// Makes the backup the base archive of the new cluster, if records can stay in it.
    async fn hold(
        &self,
        log: &Log,
        observer: &Observer<'_, RestoreNotice>,
    ) -> Result<Option<BaseArchive>, RestoreError> {
        let Some(url) = &self.options.base_url else {
            return Ok(None);
        };
        match self.saved.hold(log, url).await {
            Ok(base) => Ok(base),
            Err(StoreError::Refused(why)) => {
                observer.notify(RestoreNotice::NoHold(why));
                Ok(None)
            }
            Err(why) => Err(RestoreError::BackupUnavailable(why.to_string())),
        }
    }

    /// The steps after the copy. Each may be repeated, also in a cluster that is in use.
    async fn finish(
        &self,
        log: &Log,
        layout: Option<Arc<DecidedLayout>>,
        observer: &Observer<'_, RestoreNotice>,
    ) -> Result<Option<Arc<DecidedLayout>>, RestoreBackupError> {
        let policy = RetentionPolicy::of(&Objects::new(log));
        // A stream that begins above `end` seems to have had records below the trim point.
        match policy.remove_lost().await {
            Ok(lost) => {
                // That includes the cursors, if the one of the restore is their first.
                if self.keeps_all() && !lost.is_empty() {
                    block_trims(policy.objects()).await?;
                }
                let notices = lost.into_iter().map(RestoreNotice::MissingObject);
                notices.for_each(observer.notice);
            }
            Err(why) => observer.notify(RestoreNotice::ObjectsUnchecked(why)),
        }
        remove_mirror_cursors(log, self.end()).await;
        if let Ok(Some(_)) = Cursors::of(policy.objects()).get(RESTORE_CURSOR).await {
            observer.notify(RestoreNotice::TrimsBlocked);
        }
        Ok(layout)
    }
}

/// The last step of a restore: lets the machines enter the cluster, and start their front ends. It
/// changes nothing in a cluster of separate servers, or if it is repeated.
///
/// # Errors
/// [`ArchiveChangeError`]. Repeat the restore.
pub async fn admit_machines(log: &Log) -> Result<(), ArchiveChangeError> {
    let edit = |restore: &mut RestoreState, _: &Layout| restore.is_unfinished = false;
    change_restore(log, "the restore has finished", &edit).await?;
    Ok(())
}

/// Gives up the protections of the original that a restored cluster still lacks (BACKUP-12).
///
/// # Errors
/// [`ArchiveChangeError`]. It can be repeated.
pub async fn give_up_unrestored(log: &Log) -> Result<(), ArchiveChangeError> {
    let edit = |restore: &mut RestoreState, _: &Layout| restore.unrestored.clear();
    change_restore(log, "the restore is accepted as it is", &edit).await?;
    Ok(())
}

/// The end of the restore that the servers of `log` have begun, unless that has finished.
async fn interrupted_end(log: &Log) -> Option<Position> {
    let mut decided = log.layout().await.ok()?;
    if decided.layout.restore.is_unfinished {
        decided = Arc::new(log.layout_of(Term::GENESIS).await?);
    }
    Some(transfer::pending_restore(&decided.layout)?.end)
}

/// Sets [`RESTORE_CURSOR`] without reading anything, since the log may not be copied yet.
async fn block_trims(objects: &Objects) -> Result<(), RestoreBackupError> {
    let cursors = Cursors::of(objects);
    let record = cursors.record(&CursorUpdate::MoveIn {
        name: RESTORE_CURSOR.to_owned(),
        stream: None,
        to: Position::FIRST,
        expect: CursorCondition::Always,
    })?;
    let log = objects.log();
    log.append_batch(&[record], &[cursors.stream()]).await?;
    Ok(())
}
