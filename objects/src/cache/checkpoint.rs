//! Checkpoints: all that a copy holds beside the tables of its cache, and its position.
//!
//! - CACHE-2 A copy goes on from a checkpoint only if the log is the one that it has replayed, has
//!   declared no other losses, and still has all later updates.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use milonga_client::{EntryKind, Log};
use milonga_host::run_blocking;
use milonga_wire::{ClusterId, Position, Span, Stamp, StreamId};
use redb::{ReadableTable, TableDefinition, TableError};
use serde::{Deserialize, Serialize};

use super::page_file::PageFile;
use super::{CheckpointHold, ObjectCache};
use crate::codec::bytes_of;
use crate::error::PlayError;
use crate::image::{ImageReader, ImageWriter};
use crate::replay::any_object::{AnyObject, ObjectKind};

/// Has one row: a [`CheckpointHead`], and then the items of the copy.
const CHECKPOINT: TableDefinition<'_, (), &[u8]> = TableDefinition::new("checkpoint");

#[derive(Serialize, Deserialize)]
struct CheckpointHead {
    cluster: ClusterId,
    lost: Vec<Span>,
    /// The copy holds everything of its stream below this position.
    as_of: Position,
    /// The record before that position, unless it was trimmed.
    last_record: Option<RecordIdentity>,
}

/// The stamp and the time of a record.
type RecordIdentity = (Stamp, u64);

/// Makes `items` the checkpoint of `cache`, once the rows that `hold` keeps are written.
pub(super) async fn save(
    log: &Log,
    cache: ObjectCache,
    as_of: Position,
    items: ImageWriter,
    hold: CheckpointHold,
) -> Result<(), PlayError> {
    let head = CheckpointHead {
        cluster: log.caller().cluster,
        lost: cache
            .0
            .origin
            .iter()
            .flat_map(|of| of.lost.clone())
            .collect(),
        as_of,
        last_record: record_before(log, as_of).await?,
    };

    let (mut buffers, _) = items.finish();
    buffers.insert(0, bytes_of(&head).into());
    let save = move || {
        // The rows that it refers to come first.
        cache.wait();
        cache.write(|tables| {
            let mut table = tables.open_table(CHECKPOINT)?;
            table.insert((), &buffers.concat()[..])?;
            Ok(())
        });
        cache.hold_checkpoint(hold);
    };
    // The cache has noted its damage.
    let save = || drop(catch_unwind(AssertUnwindSafe(save)));
    run_blocking(&log.host().clock, save).await;
    Ok(())
}

/// Loads a copy from the checkpoint in the file of `cache`, if there is one that fits the log
/// (CACHE-2). Otherwise it removes that file, and `cache` must not be used.
pub(crate) async fn resume(
    log: &Log,
    cache: &ObjectCache,
    kind: ObjectKind,
) -> Result<Option<Box<dyn AnyObject>>, PlayError> {
    let (Some(name), Some(origin)) = (cache.file_name(), &cache.0.origin) else {
        return Ok(None);
    };
    let Some(file) = cache.disk().open(&name) else {
        return Ok(None);
    };

    let (clock, own) = (&log.host().clock, cache.clone());
    let read = move || {
        let boot = own.disk().disk().boot();
        let (pages, is_same_boot) = PageFile::open(file.clone(), boot)?;
        own.open(file.clone(), pages, !is_same_boot)?;
        PageFile::mark(&*file, boot)?;
        read_checkpoint(&own)
    };
    let read = run_blocking(clock, || catch_unwind(AssertUnwindSafe(read))).await;

    let why = match read {
        Ok(Ok(Some((head, items)))) if fits(log, origin.stream, &origin.lost, &head).await? => {
            let image = ImageReader::of_checkpoint(items, cache.clone());
            match run_blocking(clock, move || (kind.restored)(head.as_of, image)).await {
                Ok(copy) => {
                    tracing::info!(as_of = %head.as_of, "an object goes on from its cache");
                    return Ok(Some(copy));
                }
                Err(error) => error.why,
            }
        }
        Ok(Ok(Some(_))) => "the log no longer fits it".to_owned(),
        Ok(Ok(None)) => "it has no checkpoint".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "it is damaged".to_owned(),
    };
    tracing::info!(why, "a cache is built again from the log");
    cache.disk().remove_where(|other| other == name);
    Ok(None)
}

fn read_checkpoint(cache: &ObjectCache) -> Result<Option<(CheckpointHead, Bytes)>, redb::Error> {
    let table = match cache.read().open_table(CHECKPOINT) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        table => table?,
    };
    let row = table.get(())?;
    let parts = row
        .as_ref()
        .map(|row| postcard::take_from_bytes(row.value()));
    let parts = parts.and_then(Result::ok);
    Ok(parts.map(|(head, items)| (head, Bytes::copy_from_slice(items))))
}

/// CACHE-2.
async fn fits(
    log: &Log,
    stream: StreamId,
    lost: &[Span],
    head: &CheckpointHead,
) -> Result<bool, PlayError> {
    if (head.cluster, &head.lost[..]) != (log.caller().cluster, lost)
        || log.end().await?.counter < head.as_of
    {
        return Ok(false);
    }
    let trimmed = log.stream_trimmed(stream).await?;
    Ok(trimmed <= head.as_of
        && (record_before(log, head.as_of).await?).is_none_or(|now| Some(now) == head.last_record))
}

/// The identity of the record before `position`, if that still holds one.
async fn record_before(log: &Log, position: Position) -> Result<Option<RecordIdentity>, PlayError> {
    let entry = log.read(Position(position.0.saturating_sub(1))).await?;
    Ok(match entry.kind {
        EntryKind::Data { stamp, time_ms, .. } => Some((stamp, time_ms)),
        _ => None,
    })
}
