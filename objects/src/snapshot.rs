//! Snapshots in the log. Beside the stream of its updates, an object has one for the manifests of
//! its snapshots, and one for their parts.
//!
//! ```text
//!  updates    u u u         u u          u
//!  parts            a b c       b'
//!  manifests              (a b c)  (a b' c)
//! ```
//! A snapshot exists once its manifest is in the log. A replica that starts from it replays the
//! updates from its `as_of` on. This file finds and reads snapshots. Manifests and parts count
//! only in the streams of their own object (AUTH-42).

mod manifests;
mod parts;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use milonga_client::{End, Entry, EntryKind, Log, Unavailable};
use milonga_host::{join_all, run_blocking};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, Span, StreamId};

pub(crate) use self::manifests::ManifestList;
pub(crate) use self::writer::{ObjectImage, missing_bytes, prepare, publish, write};
use crate::cache::{ImageSpool, ObjectCache};
use crate::codec::{ObjectId, ObjectRecord, SnapshotManifest};
use crate::error::PlayError;
use crate::image::{ImageError, ImageReader};
use crate::replay::any_object::{AnyObject, ObjectKind};
use crate::replay::record_feed::{is_in_stream, read_stream};
use crate::retention::ReadPin;

/// Parts read with one request.
const READ_AT_ONCE: usize = 32;
/// Concurrent reads.
const READS: usize = 2;

/// Snapshots of at least this size are pinned while they are read. Smaller ones are read within a
/// moment.
const PINNED_BYTES: u64 = 16 << 20;

/// A snapshot in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Snapshot {
    /// Position of the manifest.
    pub manifest: Position,
    /// The snapshot holds everything of the object's stream below this position.
    pub as_of: Position,
    /// Lowest position that must stay in the log for it.
    pub needs: Position,
    /// Its size.
    pub bytes: u64,
}

impl Snapshot {
    pub(crate) fn of(position: Position, manifest: &SnapshotManifest) -> Self {
        Self {
            manifest: position,
            as_of: manifest.as_of,
            needs: manifest.needs(),
            bytes: manifest.bytes,
        }
    }
}

/// The stream of an object's updates, and the two with its snapshots.
pub fn streams_of_object(kind: &str, stream: StreamId) -> [StreamId; 3] {
    let object = ObjectId {
        stream,
        kind: kind.to_owned(),
    };
    [stream, stream_of(&object), parts_stream_of(&object)]
}

/// The stream with an object's manifests.
pub(crate) fn stream_of(object: &ObjectId) -> StreamId {
    object
        .stream
        .companion(&format!("snapshots/{}", object.kind))
}

/// The stream with the parts of an object's snapshots.
pub(crate) fn parts_stream_of(object: &ObjectId) -> StreamId {
    object
        .stream
        .companion(&format!("snapshot-parts/{}", object.kind))
}

/// Loads an object from its newest snapshot that holds nothing at or above `limit`; `None` if no
/// snapshot is readable. Its stream has no records below `created`. The copy gets `cache`.
///
/// # Errors
/// [`PlayError::Lost`] if the object cannot do without a snapshot that no unit can read (R9);
/// [`PlayError::Withheld`] if this client may not read it.
pub(crate) async fn newest(
    log: &Log,
    stream: StreamId,
    kind: ObjectKind,
    created: Position,
    limit: Position,
    cache: Option<&ObjectCache>,
) -> Result<Option<Box<dyn AnyObject>>, PlayError> {
    let object = kind.named(stream);
    let mut listed = list_recent(log, &object).await?;
    let mut tried = BTreeSet::new();
    let mut unreadable = None;

    loop {
        unreadable = unreadable.or(listed.gap());
        let is_complete = listed.from == Position::FIRST;
        // A void snapshot holds a true state, too, but a better one may not be in a partial list.
        let mut usable: Vec<_> = if is_complete {
            listed.starts().collect()
        } else {
            listed.valid().collect()
        };
        usable.retain(|(position, it)| it.as_of <= limit && tried.insert(*position));
        usable.sort_unstable_by_key(|(position, it)| std::cmp::Reverse((it.as_of, *position)));
        if usable.is_empty() && is_complete {
            break;
        }

        for (position, manifest) in usable {
            match read_pinned(log, manifest, cache).await {
                Ok(Some(content)) => {
                    check_fallback(log, stream, manifest.as_of, unreadable).await?;
                    let restored = restore(log, kind, manifest.as_of, content, cache).await;
                    let wrong = |why| PlayError::Snapshot { position, why };
                    return restored.map(Some).map_err(wrong);
                }
                Ok(None) => tracing::debug!(%position, "skipped a trimmed or damaged snapshot"),
                Err(why @ (PlayError::Lost(_) | PlayError::Withheld(_))) => {
                    unreadable = unreadable.or(Some(why));
                }
                Err(error) => return Err(error),
            }
        }

        // A snapshot written meanwhile may have released the ones found here (R2).
        listed = list(log, &object).await?;
    }

    check_fallback(log, stream, created, unreadable).await?;
    Ok(None)
}

/// Makes a copy from the `content` of a snapshot. One from the disk takes long, so another thread
/// does that, and stops if this future is dropped.
async fn restore(
    log: &Log,
    kind: ObjectKind,
    as_of: Position,
    content: ImageSpool,
    cache: Option<&ObjectCache>,
) -> Result<Box<dyn AnyObject>, ImageError> {
    let (is_on_disk, waiting) = (content.is_on_disk(), Arc::new(()));
    let wanted = Arc::downgrade(&waiting);
    let parts = (content.into_buffers()).take_while(move |_| wanted.strong_count() > 0);

    let image = ImageReader::streaming(parts, cache.cloned());
    let restore = move || (kind.restored)(as_of, image);
    if is_on_disk {
        run_blocking(&log.host().clock, restore).await
    } else {
        restore()
    }
}

/// The error for a snapshot that the local disk cannot hold on its way.
pub(crate) fn spool_failure(why: impl std::fmt::Display) -> Unavailable {
    Unavailable::Protocol(format!(
        "a large snapshot cannot pass through the local disk: {why}"
    ))
}

/// Fails if a record of a later snapshot is `unreadable`, and updates from `as_of` on are trimmed.
async fn check_fallback(
    log: &Log,
    stream: StreamId,
    as_of: Position,
    unreadable: Option<PlayError>,
) -> Result<(), PlayError> {
    let Some(unreadable) = unreadable else {
        return Ok(());
    };
    let entries = read_stream(log, stream, as_of).await?.next().await?;
    match entries.unwrap_or_default().first() {
        Some(first) if first.kind == EntryKind::Trimmed => Err(unreadable),
        Some(_) | None => Ok(()),
    }
}

/// The readable manifests of an object, by position, except void ones.
pub(crate) async fn manifests(
    log: &Log,
    object: &ObjectId,
) -> Result<BTreeMap<Position, SnapshotManifest>, PlayError> {
    Ok(manifests_and_gap(log, object).await?.0)
}

/// Like [`manifests`], and the reason why one may be missing.
pub(crate) async fn manifests_and_gap(
    log: &Log,
    object: &ObjectId,
) -> Result<(BTreeMap<Position, SnapshotManifest>, Option<PlayError>), PlayError> {
    let mut listed = list(log, object).await?;
    let valid: BTreeSet<_> = listed.valid().map(|(position, _)| position).collect();
    (listed.all).retain(|position, it| it.is_past || valid.contains(position));
    let gap = listed.gap();
    Ok((listed.all, gap))
}

/// Reads all manifests of an object.
pub(crate) async fn list(log: &Log, object: &ObjectId) -> Result<ManifestList, PlayError> {
    list_all(log, object, log.end_of(&[stream_of(object)]).await?).await
}

/// Reads the last manifests of an object, back to a valid one. Usually that is one record.
pub(crate) async fn list_recent(log: &Log, object: &ObjectId) -> Result<ManifestList, PlayError> {
    let end = log.end_of(&[stream_of(object)]).await?;
    if let Some(Backpointers::Known(last)) = end.streams.first().map(|link| &link.backpointers) {
        for count in [1, BACKPOINTERS - 1] {
            let Some(before) = last.get(count) else { break };
            let (listed, _) = list_from(log, object, before.next(), &end).await?;
            if listed.unreadable.is_some() {
                break;
            }
            // A later one may be valid, too, if its writer knew less than this list.
            let last_start = listed.starts().last();
            if last_start.is_some() && listed.newest() == last_start {
                return Ok(listed);
            }
        }
    }
    list_all(log, object, end).await
}

async fn list_all(log: &Log, object: &ObjectId, mut end: End) -> Result<ManifestList, PlayError> {
    loop {
        let (listed, is_trimmed) = list_from(log, object, Position::FIRST, &end).await?;
        if !is_trimmed || listed.newest().is_some() {
            return Ok(listed);
        }
        // R2: the stream may have been trimmed to a manifest above that end.
        let later = log.end_of(&[stream_of(object)]).await?;
        if later.streams == end.streams {
            return Ok(listed);
        }
        end = later;
    }
}

/// Reads the manifests between `from` and `end`. Returns true with them if some were trimmed.
async fn list_from(
    log: &Log,
    object: &ObjectId,
    from: Position,
    end: &End,
) -> Result<(ManifestList, bool), PlayError> {
    let span = Span::new(from.min(end.counter), end.counter);
    let last = end.streams.first().map(|link| &link.backpointers);
    let mut reader = log.stream_reader(stream_of(object), span, last);

    let mut all = BTreeMap::new();
    let mut unreadable = None;
    let mut is_withheld = false;
    let mut is_trimmed = false;
    while let Some(entries) = reader.next().await? {
        for entry in entries {
            if matches!(entry.kind, EntryKind::Unknown | EntryKind::Withheld { .. })
                && unreadable.is_none()
            {
                unreadable = Some(entry.position);
                is_withheld = entry.kind != EntryKind::Unknown;
            }
            if entry.kind == EntryKind::Trimmed {
                is_trimmed = true;
                all.clear();
            }
            if let Some(manifest) = manifest_in(&entry)
                && manifest.object == *object
            {
                all.insert(entry.position, manifest);
            }
        }
    }

    let listed = ManifestList {
        from,
        all,
        unreadable,
        is_withheld,
    };
    Ok((listed, is_trimmed))
}

/// The manifest that an entry holds, if it is in its object's stream and describes the past.
fn manifest_in(entry: &Entry) -> Option<SnapshotManifest> {
    let Ok(ObjectRecord::Manifest(manifest)) = ObjectRecord::parse(entry.payload()?) else {
        return None;
    };
    // A roll-back may name a position that a later term issues again. No replay starts from there.
    let is_valid = (manifest.is_past || manifest.as_of <= entry.position)
        && manifest.chunks.iter().all(|part| *part < entry.position)
        && is_in_stream(entry, stream_of(&manifest.object));
    is_valid.then_some(manifest)
}

/// Reads the snapshot at `position` for the reset of `stream` at `reset`; `None` if any part of it
/// is trimmed. Anything but an earlier snapshot of that stream gives `None`, too: replicas must
/// agree before and after its trim.
pub(crate) async fn image(
    log: &Log,
    stream: StreamId,
    position: Position,
    reset: Position,
    cache: Option<ObjectCache>,
) -> Result<Option<ImageReader>, PlayError> {
    if position >= reset {
        return Ok(None);
    }
    let entry = readable(log.read(position).await?)?;
    match manifest_in(&entry) {
        Some(manifest) if manifest.object.stream == stream => {
            let content = read(log, &manifest, None, cache.as_ref()).await?;
            Ok(content.map(|content| ImageReader::streaming(content.into_buffers(), cache)))
        }
        Some(_) | None => Ok(None),
    }
}

/// Fails for an entry that no unit can read: unlike a trimmed one, it may come back.
pub(crate) fn readable(entry: Entry) -> Result<Entry, PlayError> {
    match entry.kind {
        EntryKind::Unknown => Err(PlayError::Lost(entry.position)),
        EntryKind::Withheld { .. } => Err(PlayError::Withheld(entry.position)),
        _ => Ok(entry),
    }
}

/// Reads parts of a snapshot, without keeping them. Returns the first that was replaced by junk.
///
/// # Errors
/// [`PlayError::Lost`] for a part that no unit can read.
pub(crate) async fn find_junk(
    log: &Log,
    parts: &[Position],
) -> Result<Option<Position>, PlayError> {
    for part in parts {
        if matches!(
            readable(log.read(*part).await?)?.kind,
            EntryKind::Junk { .. }
        ) {
            return Ok(Some(*part));
        }
    }
    Ok(None)
}

/// Reads a snapshot. Pins a large one meanwhile.
async fn read_pinned(
    log: &Log,
    manifest: &SnapshotManifest,
    cache: Option<&ObjectCache>,
) -> Result<Option<ImageSpool>, PlayError> {
    if manifest.bytes < PINNED_BYTES || !log.caller().may_write_all() {
        return read(log, manifest, None, cache).await;
    }
    let mut pinned = ReadPin::new(log, manifest.object.stream, manifest.needs()).await;
    let content = read(log, manifest, Some(&mut pinned), cache).await;
    pinned.release().await;
    content
}

/// Reads the parts of a snapshot; `None` if some are deleted or don't match the manifest.
async fn read(
    log: &Log,
    manifest: &SnapshotManifest,
    pinned: Option<&mut ReadPin>,
    cache: Option<&ObjectCache>,
) -> Result<Option<ImageSpool>, PlayError> {
    let mut content = ImageSpool::new(cache, manifest.bytes).map_err(spool_failure)?;
    let is_whole = visit_parts(log, manifest, pinned, Some(&mut content)).await?;
    Ok(is_whole.then_some(content))
}

/// Reads a snapshot without keeping it. Returns false if a part is deleted, or is another one.
///
/// # Errors
/// [`PlayError::Lost`] for a part that no unit can read.
pub(crate) async fn is_intact(log: &Log, manifest: &SnapshotManifest) -> Result<bool, PlayError> {
    visit_parts(log, manifest, None, None).await
}

/// Reads a snapshot, into `content` if that is given. Returns true if it matches the manifest.
async fn visit_parts(
    log: &Log,
    manifest: &SnapshotManifest,
    mut pinned: Option<&mut ReadPin>,
    mut content: Option<&mut ImageSpool>,
) -> Result<bool, PlayError> {
    // With repeated parts, a few records could take any amount of memory.
    if manifest.chunks.iter().collect::<BTreeSet<_>>().len() < manifest.chunks.len() {
        return Ok(false);
    }

    let stream = parts_stream_of(&manifest.object);
    let mut crc = crc32fast::Hasher::new();
    crc.update(&manifest.inline);
    if let Some(content) = &mut content {
        content.extend([manifest.inline.clone()]);
    }
    for group in manifest.chunks.chunks(READ_AT_ONCE * READS) {
        if let Some(pinned) = &mut pinned {
            pinned.renew_if_due().await;
        }

        let mut sorted = group.to_vec();
        sorted.sort_unstable();
        let reads: Vec<_> = sorted
            .chunks(READ_AT_ONCE)
            .map(|positions| log.read_each(positions))
            .collect();

        let mut parts = BTreeMap::new();
        for entries in join_all(reads).await {
            for entry in entries? {
                if entry.kind == EntryKind::Unknown || is_in_stream(&entry, stream) {
                    parts.insert(entry.position, part_in(&readable(entry)?));
                }
            }
        }

        for position in group {
            let Some(part) = parts.remove(position).flatten() else {
                return Ok(false);
            };
            crc.update(&part);
            if let Some(content) = &mut content {
                content.extend([part]);
                content.store().await.map_err(spool_failure)?;
            }
        }
    }

    let is_whole = crc.finalize() == manifest.crc;
    if !is_whole {
        let SnapshotManifest { object, as_of, .. } = manifest;
        tracing::warn!(%object, %as_of, "a snapshot does not match its manifest");
    }
    Ok(is_whole)
}

/// The part of a snapshot that an entry holds, if any.
fn part_in(entry: &Entry) -> Option<Bytes> {
    let bytes = entry.payload()?;
    match ObjectRecord::parse(bytes) {
        Ok(ObjectRecord::Chunk(part)) => Some(bytes.slice_ref(part)),
        Ok(_) | Err(_) => None,
    }
}

#[cfg(test)]
mod reuse_tests;
#[cfg(test)]
mod tests;
