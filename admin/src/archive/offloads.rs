//! The active archiver's offloads: it reads due records back from the archive, and then lets the
//! units drop them.
//!
//! - TIER-1 An offload point passes only records of a committed manifest, which were downloaded
//!   just before.

use milonga_client::Log;
use milonga_client::control::archive::{ArchiveChangeError, change_archive};
use milonga_objects::PlayError;
use milonga_objects::retention::{ArchiveUse, DueOffload, RetentionError};
use milonga_wire::{ArchiveSettings, Layout, Position};

use super::reads::ArchiveReads;
use crate::backup::{DamageReport, ReadError};

/// The reason why due records stay on the units for now.
#[derive(Debug, thiserror::Error)]
pub(super) enum OffloadError {
    #[error(transparent)]
    Play(#[from] PlayError),
    #[error(transparent)]
    Retention(#[from] RetentionError),
    #[error(transparent)]
    Change(#[from] ArchiveChangeError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(
        "a `milonga archive disable` has not finished; repeat it, and enable the archive again"
    )]
    Closed,
    /// The report has the chunks that the writer should copy again.
    #[error("the chunk `{0}` is missing or damaged")]
    Damaged(String, DamageReport),
}

/// Offloads all due records below `archived`, the end of the last copy.
pub(super) async fn offload_due(
    log: &Log,
    reads: &ArchiveReads,
    settings: &ArchiveSettings,
    archived: Position,
) -> Result<(), OffloadError> {
    if log.is_mirror() {
        return Ok(());
    }

    let policy = &reads.policy;
    let has_work = policy.read(|it| !it.local_retention().is_empty()).await?;
    let Some(archive) = ArchiveUse::of(settings) else {
        if has_work {
            // TIER-7. The next duty offloads.
            let tiered = ArchiveSettings {
                is_tiered: true,
                ..settings.clone()
            };
            replace_settings(log, settings, tiered, "the archive is tiered").await?;
        }
        return Ok(());
    };

    if !has_work {
        return Ok(());
    }
    // Any writer can close it, so only the admin's command removes it from the layout.
    if policy.read_stale(|it| it.is_closed(archive)) {
        return Err(OffloadError::Closed);
    }

    let reader = reads.open_reader(&settings.url, archive.identity())?;
    loop {
        let mut due = policy.due_offloads(archived).await?;
        if due.is_empty() {
            return Ok(());
        }
        due.sort_by_key(|it| it.stream);
        let wanted: Vec<_> = due.iter().map(|it| (it.stream, it.span)).collect();

        let verified = reader.verify(&wanted).await?;
        let of_verified = |due: &DueOffload| Some(due.of(verified.streams.get(&due.stream)?));
        let offloads: Vec<_> = due.iter().filter_map(of_verified).collect();
        let count = policy.offload(archive, &offloads).await?;

        if !verified.is_partial || count == 0 {
            let damaged = |name| Err(OffloadError::Damaged(name, verified.repairable));
            return verified.damaged.map_or(Ok(()), damaged);
        }
    }
}

/// Changes the layout's archive to `next`, unless it is no longer `present`.
pub(super) async fn replace_settings(
    log: &Log,
    present: &ArchiveSettings,
    next: ArchiveSettings,
    why: &str,
) -> Result<(), ArchiveChangeError> {
    let edit = |layout: &Layout| {
        let replaced = |it: &ArchiveSettings| if it == present { &next } else { it }.clone();
        Ok(layout.archive.as_ref().map(replaced))
    };
    change_archive(log, why, &edit).await.map(drop)
}
