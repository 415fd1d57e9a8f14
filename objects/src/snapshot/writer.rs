//! Writes a snapshot: the parts that the log lacks, then the manifest.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Log, Unavailable};
use milonga_wire::{Position, Refusal, StreamId};
use tokio::task::yield_now;

use super::parts::{PART_BYTES_MAX, PartCutter, PartSearch, PartSummary};
use super::{ManifestList, Snapshot, part_in, parts_stream_of, spool_failure, stream_of};
use crate::cache::ImageSpool;
use crate::codec::{self, ObjectId, SnapshotManifest};
use crate::error::UpdateError;
use crate::image::{ImageReader, ImageWriter};
use crate::replay::record_feed::read_stream;

/// A snapshot up to this size lies in its manifest.
const INLINE_BYTES_MAX: u64 = 32 << 10;
/// Largest overhead of a part's record, in bytes.
const CHUNK_HEAD_BYTES: usize = 64;
/// Bytes of parts that make a batch.
const BATCH_BYTES: usize = 512 << 10;

/// The encoded state of an object at one position.
pub(crate) struct ObjectImage {
    pub(crate) object: ObjectId,
    pub(crate) as_of: Position,
    /// The state is an earlier one, for a roll-back.
    pub(crate) is_past: bool,
    /// The encoding that was taken from `items`.
    pub(crate) spool: ImageSpool,
    pub(crate) items: ImageWriter,
    pub(crate) refers_to: Option<Position>,
}

/// Writes a whole snapshot into the log, whatever others there are. It may be void (SNAP-1).
pub(crate) async fn write(
    log: &Log,
    object: ObjectId,
    as_of: Position,
    is_past: bool,
    items: ImageWriter,
    refers_to: Option<Position>,
) -> Result<Snapshot, UpdateError> {
    let image = ObjectImage {
        object,
        as_of,
        is_past,
        spool: ImageSpool::default(),
        items,
        refers_to,
    };
    let manifest = prepare(log, image, &ManifestList::default(), Position(u64::MAX)).await?;
    publish(log, manifest).await
}

/// Writes the parts of a snapshot that follows on the `earlier` ones, except those that the log has
/// from `reuse_from` on. It has no effect until its manifest is published.
pub(crate) async fn prepare(
    log: &Log,
    image: ObjectImage,
    earlier: &ManifestList,
    reuse_from: Position,
) -> Result<SnapshotManifest, UpdateError> {
    let stream = parts_stream_of(&image.object);
    let (content, bytes) = whole_content(image.spool, image.items);
    let mut crc = crc32fast::Hasher::new();
    let mut inline = Bytes::new();
    let mut chunks = vec![];

    // Only its parts keep a trim of the whole log from passing the snapshot of a roll-back (R3).
    if bytes <= INLINE_BYTES_MAX && !image.is_past {
        inline = content.into_buffers().collect::<Vec<_>>().concat().into();
        crc.update(&inline);
    } else {
        let parts = cut_parts(&content, bytes, &mut crc).await;
        let parts = parts.map_err(UpdateError::NotAppended)?;
        let starts = search_starts(earlier, bytes, reuse_from);
        let found = find_parts(log, stream, &parts, starts).await;
        let found = found.map_err(UpdateError::NotAppended)?;
        let content = ImageReader::streaming(content.into_buffers(), None);
        chunks = write_missing(log, stream, content, &parts, found).await?;
    }

    let mut manifest = SnapshotManifest {
        object: image.object,
        as_of: image.as_of,
        checked_below: Position::FIRST,
        chunks,
        inline,
        bytes,
        crc: crc.finalize(),
        is_past: image.is_past,
        refers_to: image.refers_to,
    };
    manifest.checked_below = earlier.checked_below(&manifest);
    Ok(manifest)
}

/// The bytes that [`prepare`] would append for `image`, without the parts that the log has.
pub(crate) async fn missing_bytes(
    log: &Log,
    image: ObjectImage,
    earlier: &ManifestList,
) -> Result<u64, Unavailable> {
    let (content, bytes) = whole_content(image.spool, image.items);
    if bytes <= INLINE_BYTES_MAX {
        return Ok(bytes);
    }

    let parts = cut_parts(&content, bytes, &mut crc32fast::Hasher::new()).await?;
    let starts = search_starts(earlier, bytes, Position::FIRST);
    let found = find_parts(log, parts_stream_of(&image.object), &parts, starts).await?;
    Ok(bytes
        - found
            .keys()
            .map(|index| parts[*index].bytes as u64)
            .sum::<u64>())
}

/// The whole encoding of an image, and its size.
fn whole_content(mut spool: ImageSpool, items: ImageWriter) -> (ImageSpool, u64) {
    let (rest, bytes) = items.finish();
    spool.extend(rest);
    (spool, bytes)
}

async fn cut_parts(
    content: &ImageSpool,
    bytes: u64,
    crc: &mut crc32fast::Hasher,
) -> Result<Vec<PartSummary>, Unavailable> {
    let mut cutter = PartCutter::new(content.clone().into_buffers(), bytes);
    let mut parts = vec![];
    while let Some(part) = cutter.cut(crc) {
        parts.push(part);
        yield_now().await;
    }

    let cut: u64 = parts.iter().map(|part| part.bytes as u64).sum();
    (cut == bytes).then_some(parts).ok_or_else(unreadable_spool)
}

fn unreadable_spool() -> Unavailable {
    spool_failure("its file cannot be read back")
}

pub(crate) async fn publish(
    log: &Log,
    mut manifest: SnapshotManifest,
) -> Result<Snapshot, UpdateError> {
    let streams = [stream_of(&manifest.object)];
    loop {
        let record = codec::manifest(manifest.clone())?;
        let error = match log.append_to(record, &streams).await {
            Ok(position) => return Ok(Snapshot::of(position, &manifest)),
            Err(error) => error.into(),
        };

        let room = part_bytes_max(&error).filter(|_| !manifest.inline.is_empty());
        let mut appender = PartAppender::new(log, parts_stream_of(&manifest.object));
        appender.room = room.ok_or(error)?;
        let whole = [(0, std::mem::take(&mut manifest.inline))];
        let written = appender.append(&whole).await?;
        manifest.chunks = written.into_iter().map(|(_, part)| part).collect();
    }
}

/// The positions from which to search for the parts of a snapshot with so many `bytes`: that of the
/// previous snapshot's parts, then that of the parts which failed writers have left since. Without
/// the latter, each attempt on a nearly full disk would take more space, and none would finish.
fn search_starts(earlier: &ManifestList, bytes: u64, reuse_from: Position) -> Vec<Position> {
    let lowest = earlier.floor().parts.max(reuse_from);
    match earlier.newest() {
        // The object has shrunk, so reused parts would keep mostly garbage from being trimmed.
        Some((at, previous)) if previous.bytes > 2 * bytes => vec![lowest.max(at)],
        Some((at, _)) if at > lowest => vec![lowest, at],
        Some(_) | None => vec![lowest],
    }
}

/// Finds parts in the log, from the first of `starts` that keeps little garbage. They are read, so
/// a new snapshot never inherits a lost part.
async fn find_parts(
    log: &Log,
    stream: StreamId,
    parts: &[PartSummary],
    starts: Vec<Position>,
) -> Result<BTreeMap<usize, Position>, Unavailable> {
    for start in starts {
        let mut search = PartSearch::new(parts);
        let mut reader = read_stream(log, stream, start).await?;
        while !search.is_wasteful() {
            let Some(entries) = reader.next().await? else {
                return Ok(search.found);
            };
            for entry in entries {
                if let Some(part) = part_in(&entry) {
                    search.offer(entry.position, PartSummary::of(&part));
                    yield_now().await;
                }
            }
        }
    }
    Ok(BTreeMap::new())
}

/// Appends the parts that were not `found`, and frees the `content` on the way. Returns the
/// positions of all.
async fn write_missing(
    log: &Log,
    stream: StreamId,
    mut content: ImageReader,
    parts: &[PartSummary],
    found: BTreeMap<usize, Position>,
) -> Result<Vec<Position>, UpdateError> {
    let mut appender = PartAppender::new(log, stream);
    let mut positions = vec![];
    let mut batch: Vec<(usize, Bytes)> = vec![];

    for (index, part) in parts.iter().enumerate() {
        let bytes = content.take(part.bytes).ok().flatten();
        let bytes = bytes.ok_or_else(|| UpdateError::NotAppended(unreadable_spool()))?;
        if !found.contains_key(&index) {
            batch.push((index, bytes));
        }
        let batch_bytes: usize = batch.iter().map(|(_, part)| part.len()).sum();
        if batch_bytes >= BATCH_BYTES || batch_bytes > 0 && index + 1 == parts.len() {
            positions.extend(appender.append(&batch).await?);
            batch.clear();
        }
        yield_now().await;
    }

    positions.extend(found);
    positions.sort_by_key(|(index, _)| *index);
    Ok(positions.into_iter().map(|(_, part)| part).collect())
}

/// Appends batches of parts. Pauses half of the time, since this client's other requests wait
/// behind each.
struct PartAppender<'a> {
    log: &'a Log,
    stream: StreamId,
    /// Bytes of a part that fit a record. Units may have a lower limit than the protocol.
    room: usize,
    pause: Option<Duration>,
}

impl<'a> PartAppender<'a> {
    fn new(log: &'a Log, stream: StreamId) -> Self {
        Self {
            log,
            stream,
            room: PART_BYTES_MAX,
            pause: None,
        }
    }

    /// Appends numbered parts. Returns the number and position of each record, in order.
    async fn append(
        &mut self,
        parts: &[(usize, Bytes)],
    ) -> Result<Vec<(usize, Position)>, UpdateError> {
        let clock = &self.log.host().clock;
        if let Some(pause) = self.pause {
            clock.sleep(pause).await;
        }

        loop {
            let mut indexes = vec![];
            let mut records = vec![];
            for (index, part) in parts {
                for bytes in part.chunks(self.room) {
                    indexes.push(*index);
                    records.push(codec::chunk(bytes)?);
                }
            }

            let begun = clock.now();
            let appended = self.log.append_in_order(&records, &[self.stream]).await;
            self.pause = Some(clock.now().since(begun));
            let error = match appended {
                Ok(appended) => return Ok(indexes.into_iter().zip(appended.positions).collect()),
                Err(error) => error.into(),
            };
            let room = part_bytes_max(&error).filter(|room| *room < self.room);
            self.room = room.ok_or(error)?;
        }
    }
}

/// Room for a part in a record, if the units' limit was the reason for the failure.
fn part_bytes_max(error: &UpdateError) -> Option<usize> {
    let UpdateError::NotAppended(Unavailable::Refused(_, Refusal::TooLarge { limit, .. })) = error
    else {
        return None;
    };
    let room = usize::try_from(*limit).ok()?.checked_sub(CHUNK_HEAD_BYTES);
    room.filter(|room| *room > 0)
}
