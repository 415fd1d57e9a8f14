//! The active archiver's offloads: it reads due records back from the archive, and then lets the
//! units drop them. In a restored cluster, the archive first takes over those of the base archive.
//!
//! - TIER-1 An offload point passes only records of a committed manifest, which were downloaded
//!   just before.

use std::collections::BTreeMap;

use milonga_client::Log;
use milonga_client::control::archive::{ArchiveChangeError, change_archive, change_restore};
use milonga_host::sync::Mutex;
use milonga_objects::PlayError;
use milonga_objects::retention::{
    ArchiveUse, DueOffload, OffloadedRecords, RetentionError, RetentionUpdate,
};
use milonga_wire::{ArchiveSettings, BaseArchive, Layout, Position, RestoreState, Span, StreamId};

use super::reads::ArchiveReads;
use crate::backup::{DamageReport, ReadError, RecordReader, Verification};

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
    #[error("the archive lacks records of stream {0} that the base archive has")]
    Incomplete(StreamId),
}

/// Offloads all due records below `archived`, the end of the last copy.
pub(super) async fn offload_due(
    log: &Log,
    reads: &ArchiveReads,
    settings: &ArchiveSettings,
    archived: Position,
    read_back: &Mutex<Option<ReadBackProgress>>,
) -> Result<(), OffloadError> {
    if log.is_mirror() {
        return Ok(());
    }

    let policy = &reads.policy;
    let known = log.layout().await.map_err(PlayError::from)?;
    let base = known.layout.restore.base.as_ref();
    let has_work = base.is_some() || policy.read(|it| !it.local_retention().is_empty()).await?;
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

    if let Some(base) = base {
        // A reader of its own, since clients still read the base. The next copy offloads.
        let store = (reads.open)(&settings.url).map_err(ReadError::from)?;
        let reader = RecordReader::new(&store, archive.identity(), log.host());
        return Box::pin(take_over(log, reads, base, (archive, &reader), read_back)).await;
    }

    let reader = reads.open_reader(&settings.url, archive.identity())?;
    loop {
        let mut due = policy.due_offloads(archived).await?;
        if due.is_empty() {
            return Ok(());
        }
        due.sort_by_key(|it| it.stream);
        let wanted: Vec<_> = due.iter().map(|it| (it.stream, it.span)).collect();

        let mut verified = reader.verify(&wanted).await?;
        let of_verified = |due: &DueOffload| Some(due.of(verified.streams.get(&due.stream)?));
        let offloads: Vec<_> = due.iter().filter_map(of_verified).collect();
        let count = policy.offload(archive, &offloads).await?;

        if !verified.is_partial || count == 0 {
            return check_verified(&mut verified);
        }
    }
}

/// Fails if a stream has stopped at a chunk that cannot be read.
fn check_verified(verified: &mut Verification) -> Result<(), OffloadError> {
    if let Some(name) = verified.damaged.take() {
        let repairable = std::mem::take(&mut verified.repairable);
        return Err(OffloadError::Damaged(name, repairable));
    }
    let cold = verified.cold.take();
    cold.map_or(Ok(()), |cold| Err(ReadError::from(cold).into()))
}

/// Makes the cluster's own `archive`, which `reader` reads, take the place of `base` (TIER-9). It
/// must have finished a copy.
async fn take_over(
    log: &Log,
    reads: &ArchiveReads,
    base: &BaseArchive,
    (archive, reader): (ArchiveUse, &RecordReader),
    read_back: &Mutex<Option<ReadBackProgress>>,
) -> Result<(), OffloadError> {
    let policy = &reads.policy;
    let offloaded = policy
        .read(|it| it.offloaded(base.identity).clone())
        .await?;
    let begun = read_back.lock().take();
    let mut progress = begun
        .filter(|it| it.archive == archive)
        .unwrap_or_else(|| ReadBackProgress::new(archive, &offloaded));
    if let Err(error) = progress.read_rest(reader).await {
        *read_back.lock() = Some(progress);
        return Err(error);
    }
    let found = progress.bytes;

    // After the read, since the archive may have pruned what was trimmed meanwhile.
    let incomplete = policy.read(|state| {
        let mut all = state.offloaded(base.identity).iter();
        let lacks = |stream, bytes| found.get(stream).copied().unwrap_or(0) < bytes;
        all.find_map(|(stream, it)| lacks(stream, it.bytes_min()).then_some(*stream))
    });
    if let Some(stream) = incomplete.await? {
        return Err(OffloadError::Incomplete(stream));
    }

    let base = base.identity;
    let update = RetentionUpdate::TakeOver { base, archive };
    policy.update(&update).await.map_err(RetentionError::from)?;
    if policy.read(|it| it.is_closed(archive)).await? {
        return Err(OffloadError::Closed);
    }

    let edit = |restore: &mut RestoreState, layout: &Layout| {
        if layout.archive.as_ref().and_then(ArchiveUse::of) == Some(archive) {
            restore.base = None;
        }
    };
    change_restore(log, "the archive has all records of its base", &edit).await?;
    Ok(())
}

/// The check of the records that an archive takes over. It may take hours, and so continues after a
/// failure.
pub(super) struct ReadBackProgress {
    archive: ArchiveUse,
    /// The positions of each stream that are not checked yet.
    rest: Vec<(StreamId, Span)>,
    /// The bytes of each stream that are.
    bytes: BTreeMap<StreamId, u64>,
}

impl ReadBackProgress {
    fn new(archive: ArchiveUse, offloaded: &BTreeMap<StreamId, OffloadedRecords>) -> Self {
        Self {
            archive,
            rest: offloaded.iter().map(|(id, it)| (*id, it.span())).collect(),
            bytes: BTreeMap::new(),
        }
    }

    async fn read_rest(&mut self, reader: &RecordReader) -> Result<(), OffloadError> {
        loop {
            let mut verified = reader.verify(&self.rest).await?;
            check_verified(&mut verified)?;

            for (stream, span) in &mut self.rest {
                if let Some(found) = verified.streams.get(stream) {
                    span.start = found.end;
                    *self.bytes.entry(*stream).or_default() += found.bytes;
                }
            }
            self.rest.retain(|(_, span)| !span.is_empty());
            if !verified.is_partial {
                return Ok(());
            }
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
