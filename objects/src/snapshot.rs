//! Snapshots in the log: parts without a stream, and a manifest with their positions, in a stream
//! of its own.
//!
//! ```text
//!  … part 0 … part 1 … update … part 2 … manifest(as of, parts) … update …
//! ```
//! A snapshot is valid once its manifest is in the log. A replica that starts from it replays the
//! object's stream from `as of` on.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Entry, EntryKind, Log, Unavailable};
use milonga_host::join_all;
use milonga_wire::{Position, Refusal, StreamId};

use crate::codec::{self, ObjectId, ObjectRecord, SnapshotChunk, SnapshotManifest};
use crate::error::{PlayError, UpdateError};
use crate::image::{ImageReader, ImageWriter, PART_BYTES};
use crate::replay::any_object::{AnyObject, ObjectKind};
use crate::replay::record_feed::read_stream;
use crate::retention::ReadPin;

/// Largest overhead of a part's record, in bytes.
const CHUNK_HEAD_BYTES: usize = 64;
/// Parts read with one request.
const READ_AT_ONCE: usize = 8;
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

/// The stream with an object's manifests.
pub(crate) fn stream_of(object: &ObjectId) -> StreamId {
    StreamId::of_name(&format!("snapshots/{}/{}", object.kind, object.stream))
}

/// Writes a snapshot into the log.
pub(crate) async fn write(
    log: &Log,
    object: ObjectId,
    as_of: Position,
    is_past: bool,
    image: ImageWriter,
    refers_to: Option<Position>,
) -> Result<Snapshot, UpdateError> {
    let manifest = prepare(log, object, as_of, is_past, image, refers_to).await?;
    publish(log, manifest).await
}

/// Writes the parts of a snapshot. It has no effect until its manifest is published.
pub(crate) async fn prepare(
    log: &Log,
    object: ObjectId,
    as_of: Position,
    is_past: bool,
    image: ImageWriter,
    refers_to: Option<Position>,
) -> Result<SnapshotManifest, UpdateError> {
    let (parts, bytes) = image.finish();
    let crc = crc_of(&parts);
    let written = write_parts(log, &parts).await;
    let (id, chunks) = match written.as_ref().err().and_then(part_bytes_max) {
        // Units may have a lower limit for records.
        Some(room) => write_parts(log, &split_parts(&parts, room)).await?,
        None => written?,
    };
    Ok(SnapshotManifest {
        object,
        id,
        as_of,
        chunks,
        bytes,
        crc,
        is_past,
        refers_to,
    })
}

pub(crate) async fn publish(
    log: &Log,
    manifest: SnapshotManifest,
) -> Result<Snapshot, UpdateError> {
    let stream = stream_of(&manifest.object);
    let as_of = manifest.as_of;
    let needs = manifest.needs();
    let bytes = manifest.bytes;
    let record = codec::manifest(manifest)?;
    let manifest = log.append_to(record, &[stream]).await?;
    Ok(Snapshot {
        manifest,
        as_of,
        needs,
        bytes,
    })
}

/// Appends the parts in turn and pauses half of the time, since this client's other requests wait
/// behind each part.
async fn write_parts(log: &Log, parts: &[Bytes]) -> Result<([u8; 16], Vec<Position>), UpdateError> {
    let id = log.host().random.id();
    let clock = &log.host().clock;
    let mut chunks = vec![];
    let mut took = Duration::ZERO;
    for (number, part) in (0..).zip(parts) {
        if number > 0 {
            clock.sleep(took).await;
        }
        let record = codec::chunk(SnapshotChunk { id, number }, part)?;
        let begun = clock.now();
        chunks.push(log.append_to(record, &[]).await?);
        took = clock.now().since(begun);
    }
    Ok((id, chunks))
}

/// Room for a part in a record, if the units' limit was the reason for the failure.
fn part_bytes_max(error: &UpdateError) -> Option<usize> {
    match error {
        UpdateError::NotAppended(Unavailable::Refused(_, Refusal::TooLarge { limit, .. })) => {
            let limit = usize::try_from(*limit).ok()?;
            let room = limit.checked_sub(CHUNK_HEAD_BYTES)?;
            (1..PART_BYTES).contains(&room).then_some(room)
        }
        UpdateError::NotAppended(_)
        | UpdateError::TooLarge { .. }
        | UpdateError::TooMany { .. }
        | UpdateError::Unknown { .. } => None,
    }
}

fn split_parts(parts: &[Bytes], room: usize) -> Vec<Bytes> {
    let cut = |part: &Bytes| {
        let part = part.clone();
        let starts = (0..part.len()).step_by(room);
        starts.map(move |start| part.slice(start..part.len().min(start + room)))
    };
    parts.iter().flat_map(cut).collect()
}

fn crc_of(parts: &[Bytes]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.finalize()
}

/// Loads an object from its newest snapshot that holds nothing at or above `limit`; `None` if no
/// snapshot is readable. Its stream has no records below `created`.
///
/// # Errors
/// [`PlayError::Lost`] if the object cannot do without a snapshot that no unit can read (R9).
pub(crate) async fn newest(
    log: &Log,
    stream: StreamId,
    kind: ObjectKind,
    created: Position,
    limit: Position,
) -> Result<Option<Box<dyn AnyObject>>, PlayError> {
    let object = kind.named(stream);
    let mut last = None;
    let mut unreadable = None;
    loop {
        let (manifests, gap) = manifests_and_gap(log, &object).await?;
        unreadable = unreadable.or(gap);
        let newest = manifests.last_key_value().map(|(position, _)| *position);
        if newest == last {
            break;
        }
        // A snapshot written meanwhile may have released the ones found here. Then look again.
        last = newest;
        let usable = |it: &SnapshotManifest| it.as_of <= limit && !it.is_past;
        let mut usable: Vec<_> = manifests.into_iter().filter(|(_, it)| usable(it)).collect();
        // Prefers the highest `as_of`: the manifest of a slow writer may lie behind those of later
        // snapshots.
        usable.sort_unstable_by_key(|(position, it)| std::cmp::Reverse((it.as_of, *position)));
        if usable.is_empty() {
            break;
        }
        for (position, manifest) in usable {
            match read_pinned(log, position, &manifest).await {
                Ok(Some(image)) => {
                    check_fallback(log, stream, manifest.as_of, unreadable).await?;
                    let restored = (kind.restored)(manifest.as_of, image);
                    let wrong = |why| PlayError::Snapshot { position, why };
                    return restored.map(Some).map_err(wrong);
                }
                Ok(None) => tracing::debug!(%position, "skipped a trimmed or damaged snapshot"),
                Err(PlayError::Lost(part)) => unreadable = unreadable.or(Some(part)),
                Err(error) => return Err(error),
            }
        }
    }
    check_fallback(log, stream, created, unreadable).await?;
    Ok(None)
}

/// Fails if a record of a later snapshot is `unreadable`, and updates from `as_of` on are trimmed.
async fn check_fallback(
    log: &Log,
    stream: StreamId,
    as_of: Position,
    unreadable: Option<Position>,
) -> Result<(), PlayError> {
    let Some(unreadable) = unreadable else {
        return Ok(());
    };
    let entries = read_stream(log, stream, as_of).await?.next().await?;
    match entries.unwrap_or_default().first() {
        Some(first) if first.kind == EntryKind::Trimmed => Err(PlayError::Lost(unreadable)),
        Some(_) | None => Ok(()),
    }
}

/// All readable manifests of an object, by position.
pub(crate) async fn manifests(
    log: &Log,
    object: &ObjectId,
) -> Result<BTreeMap<Position, SnapshotManifest>, PlayError> {
    Ok(manifests_and_gap(log, object).await?.0)
}

/// Like [`manifests`], and a position that may hold another one, but that no unit can read.
pub(crate) async fn manifests_and_gap(
    log: &Log,
    object: &ObjectId,
) -> Result<(BTreeMap<Position, SnapshotManifest>, Option<Position>), PlayError> {
    let mut reader = read_stream(log, stream_of(object), Position::FIRST).await?;
    let mut manifests = BTreeMap::new();
    let mut unreadable = None;
    while let Some(entries) = reader.next().await? {
        for entry in entries {
            if entry.kind == EntryKind::Unknown {
                unreadable = Some(entry.position);
            }
            if let Some(Ok(ObjectRecord::Manifest(manifest))) =
                entry.payload().map(|bytes| ObjectRecord::parse(bytes))
                && manifest.object == *object
            {
                manifests.insert(entry.position, manifest);
            }
        }
    }
    Ok((manifests, unreadable))
}

/// Reads the snapshot whose manifest is at `position`; `None` if any part of it is trimmed.
pub(crate) async fn image(log: &Log, position: Position) -> Result<Option<ImageReader>, PlayError> {
    let entry = readable(log.read(position).await?)?;
    let record = entry.payload().map(|bytes| ObjectRecord::parse(bytes));
    match record {
        Some(Ok(ObjectRecord::Manifest(manifest))) => read(log, position, &manifest, None).await,
        Some(_) | None => Ok(None),
    }
}

/// Fails for an entry that no unit can read: unlike a trimmed one, it may come back.
pub(crate) fn readable(entry: Entry) -> Result<Entry, PlayError> {
    if entry.kind == EntryKind::Unknown {
        return Err(PlayError::Lost(entry.position));
    }
    Ok(entry)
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
    position: Position,
    manifest: &SnapshotManifest,
) -> Result<Option<ImageReader>, PlayError> {
    if manifest.bytes < PINNED_BYTES || !log.caller().may_resolve() {
        return read(log, position, manifest, None).await;
    }
    let mut pinned = ReadPin::new(log, manifest.needs()).await;
    let image = read(log, position, manifest, Some(&mut pinned)).await;
    pinned.release().await;
    image
}

/// Reads the parts of a snapshot; `None` if some are deleted or don't match the manifest.
async fn read(
    log: &Log,
    position: Position,
    manifest: &SnapshotManifest,
    mut pinned: Option<&mut ReadPin>,
) -> Result<Option<ImageReader>, PlayError> {
    let is_sorted = manifest.chunks.windows(2).all(|pair| pair[0] < pair[1]);
    let batch = if is_sorted { READ_AT_ONCE } else { 1 };
    let mut parts = vec![];
    for group in manifest.chunks.chunks(batch * READS) {
        if let Some(pinned) = &mut pinned {
            pinned.renew_if_due().await;
        }
        let reads: Vec<_> = group
            .chunks(batch)
            .map(|positions| log.read_each(positions))
            .collect();
        let read: Result<Vec<_>, _> = join_all(reads).await.into_iter().collect();
        for entry in read?.into_iter().flatten() {
            let entry = readable(entry)?;
            let Some(bytes) = entry.payload() else {
                return Ok(None);
            };
            match ObjectRecord::parse(bytes) {
                Ok(ObjectRecord::Chunk(chunk, part))
                    if chunk.id == manifest.id && chunk.number as usize == parts.len() =>
                {
                    parts.push(bytes.slice_ref(part));
                }
                Ok(_) | Err(_) => return Ok(None),
            }
        }
    }
    let is_whole = parts.len() == manifest.chunks.len() && crc_of(&parts) == manifest.crc;
    if !is_whole {
        tracing::warn!(%position, "a snapshot does not match its manifest");
    }
    Ok(is_whole.then(|| ImageReader::new(parts)))
}

#[cfg(test)]
mod tests;
