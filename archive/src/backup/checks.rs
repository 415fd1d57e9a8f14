//! Checks that a log may continue a backup (BACKUP-2, MIRROR-3).

use std::collections::BTreeMap;

use milonga_client::{EntryKind, Log, Position, Span, StreamId, TrimTable};
use milonga_objects::Objects;
use milonga_objects::retention::RetentionPolicy;
use milonga_wire::{Identity, PositionHolder};

use super::draft::BackupDraft;
use super::index::{BackupIndex, IndexHead};
use super::outcome::{BackupError, BackupNotice, StoreError};
use super::progress::BackupProgress;
use super::shared_store::SharedStore;
use super::store::{probe, probe_briefly};
use super::version::read_head;
use crate::Observer;
use crate::mirror::incomplete_objects;

/// Checks that `log` could write to `store`, and that this has the backup of the `archive`, if one
/// is named. It changes no backup, and does not contact the cluster. A store that `is_known` to be
/// fit gets a shorter test.
pub(crate) async fn check_place(
    log: &Log,
    store: &SharedStore,
    archive: Option<Identity>,
    is_known: bool,
) -> Result<Option<BackupProgress>, BackupError> {
    check_mark(store, archive).await?;
    let head = read_head(store).await?;
    check_owner(log, head, archive)?;

    let random = &log.host().random;
    if is_known {
        probe_briefly(&**store, random).await?;
    } else {
        probe(&**store, random).await?;
    }
    Ok(head.and_then(BackupProgress::of))
}

/// The object that shows a place to be that of the archive. Unlike a manifest it is written only
/// once, so no round that an unmount interrupts leaves one in the empty folder (ARCHIVE-1).
pub(super) fn mark_name(archive: Identity) -> String {
    format!("archive/{archive}")
}

pub(super) async fn check_mark(
    store: &SharedStore,
    archive: Option<Identity>,
) -> Result<(), BackupError> {
    let Some(archive) = archive else {
        return Ok(());
    };
    match store.get(&mark_name(archive)).await {
        Ok(None) => Err(BackupError::NotTheArchive),
        Ok(Some(_)) | Err(StoreError::Cold(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Checks that the backup with this `head`, or an empty place, is for `log` (ARCHIVE-1).
pub(super) fn check_owner(
    log: &Log,
    head: Option<IndexHead>,
    archive: Option<Identity>,
) -> Result<(), BackupError> {
    match head {
        Some(head) if head.cluster != log.caller().cluster => {
            Err(BackupError::OtherCluster(head.cluster))
        }
        _ if archive.is_some() && head.map(|it| it.identity) != archive => {
            Err(BackupError::NotTheArchive)
        }
        Some(_) | None => Ok(()),
    }
}

/// Compares the last record of a backup, and its last junk, with the log that ends at `end`.
pub(super) async fn check_same_log(
    log: &Log,
    index: &BackupIndex,
    end: Position,
) -> Result<(), BackupError> {
    if index.copied().end > end {
        return Err(BackupError::AboveEnd(Span::new(end, index.copied().end)));
    }

    let record = index
        .head
        .last_record
        .map(|(at, stamp)| (at, PositionHolder::Data(stamp)));
    let junk = index.head.last_junk.map(|at| (at, PositionHolder::Junk));
    let decided = log.newest_layout().await?;
    for (position, ours) in record.into_iter().chain(junk) {
        let differs = match (ours, log.read(position).await?.kind) {
            (_, EntryKind::Data { stamp, .. }) => ours != PositionHolder::Data(stamp),
            (PositionHolder::Data(_), EntryKind::Junk { .. }) => {
                decided.layout.lost_around(position).is_none()
            }
            _ => false,
        };
        if differs {
            return Err(BackupError::OtherEntry(position));
        }
    }
    Ok(())
}

/// Compares the newest live records of both sides (BACKUP-2). The very last record of a backup is
/// often dead by its next run, and then proves nothing. `known` are the backup's trim points.
pub(super) async fn check_same_streams(
    log: &Log,
    draft: &BackupDraft,
    last_records: &[(Position, StreamId)],
    known: &TrimTable,
) -> Result<(), BackupError> {
    let stored = draft.index.copied();
    let decided = log.newest_layout().await?;
    let mut collected = BTreeMap::new();
    for &(position, stream) in last_records.iter().rev() {
        match log.read(position).await?.kind {
            EntryKind::Collected if decided.layout.lost_around(position).is_some() => {}
            EntryKind::Collected => _ = collected.insert(stream, position),
            // `check_same_log` has compared it.
            _ if position.next() == stored.end => return Ok(()),
            _ => break,
        }
    }

    // Both come after the reads, so they include the trims that made those tombstones.
    let trims = log.stream_trims().await?;
    let usage = log.stream_usage_in(stored).await?;
    let other_entry = |position| Err(BackupError::OtherEntry(position));
    for kept in &usage {
        if let Some(&position) = collected.get(&kept.stream)
            && trims
                .get(&kept.stream)
                .copied()
                .or(kept.first)
                .is_some_and(|from| from <= position)
        {
            return other_entry(position);
        }
    }

    if let Some(position) = usage.iter().filter_map(|kept| kept.last).max()
        && let EntryKind::Data { stamp, streams, .. } = log.read(position).await?.kind
        && let Some(ours) = draft.holder(position).await?
        && ours != PositionHolder::Data(stamp)
        && !(ours == PositionHolder::Collected && known.is_dead(position, &streams))
    {
        return other_entry(position);
    }
    Ok(())
}

/// Refuses a mirror that has a trim of its source, but not the snapshots that replace those records
/// (MIRROR-3).
pub(super) async fn check_mirror(
    log: &Log,
    replaces: bool,
    observer: &Observer<'_, BackupNotice>,
) -> Result<(), BackupError> {
    if !log.newest_layout().await?.layout.settings.is_mirror() {
        return Ok(());
    }

    let has_lost = async || {
        RetentionPolicy::of(&Objects::new(log))
            .has_lost_objects()
            .await
    };
    // Twice: an object that is removed or trimmed during a check looks lost.
    if has_lost().await? && has_lost().await? {
        return Err(BackupError::MirrorLacksSnapshots);
    }

    let incomplete = incomplete_objects(log).await;
    for object in &incomplete {
        observer.notify(BackupNotice::IncompleteObject(object.clone()));
    }
    // A forced trim leaves objects incomplete forever, so only a backup that drops records fails.
    if replaces && !incomplete.is_empty() {
        return Err(BackupError::MirrorLacksRecords);
    }
    Ok(())
}
