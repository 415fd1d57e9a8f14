//! Trims of single streams (GC-1, GC-2).
//!
//! Every listed unit gets every trim point, also if its chain has no record of the stream. So any
//! unit knows all trims that have returned.

use std::collections::BTreeMap;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::STREAM_TAILS_PAGE_MAX;
use milonga_wire::{Layout, Position, StreamId, StreamTrim, UnitReply, UnitRequest};

use super::table::TrimTable;
use super::{TrimError, resolve_below};
use crate::chain::tombstones::fetch_trims;
use crate::cluster::calls::unexpected;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;
use crate::read::archive::offloaded_streams;

impl Log {
    /// Raises the trim points of streams on every unit. A record is deleted once all its streams
    /// are trimmed past it. Trim points never fall, so the call can be repeated.
    ///
    /// Like [`Log::trim`], this needs the control role, and respects no cursor and no object. For a
    /// stream with offloaded records, it only drops the units' copies, whether or not the archive
    /// has those: `RetentionPolicy::trim_stream` of `milonga-objects` deletes them.
    ///
    /// # Errors
    /// [`TrimError`].
    pub fn trim_streams<'a>(
        &'a self,
        trims: &'a [StreamTrim],
    ) -> BoxFuture<'a, Result<(), TrimError>> {
        Box::pin(trim_streams_with_source(self, trims, false))
    }

    /// The trim point of each stream that has one of its own. It includes all trims that have
    /// returned, and may include interrupted ones, which have reached only some units.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn stream_trims(&self) -> BoxFuture<'_, Result<BTreeMap<StreamId, Position>, Unavailable>> {
        Box::pin(async move {
            let table = highest_trims(self).await?;
            Ok(table.points().map(|it| (it.stream, it.to)).collect())
        })
    }
}

/// The highest trim points of the units, without those that only offload records.
pub(crate) fn highest_trims(log: &Log) -> BoxFuture<'_, Result<TrimTable, Unavailable>> {
    Box::pin(async move {
        let mut table = highest_points(log).await?;
        table.exclude_offloads(&offloaded_streams(log).await?);
        Ok(table)
    })
}

/// The highest points below which the units drop records, for a trim or for an offload. All units
/// of the open segment have to answer.
pub(crate) fn highest_points(log: &Log) -> BoxFuture<'_, Result<TrimTable, Unavailable>> {
    Box::pin(log.retry(move |newest| async move {
        let layout = &newest.layout;
        let fetch = |unit| fetch_trims(&log.calls, unit, layout.term, 0);
        let fetched = join_all(layout.units.iter().map(fetch)).await;
        let mut table = TrimTable::default();
        for (unit, fetched) in layout.units.iter().zip(fetched) {
            let chains = &layout.open_segment().chains;
            let is_open = chains.iter().any(|it| it.units.contains(&unit.identity));
            if fetched.is_ok() || is_open {
                table.extend(fetched?.0);
            }
        }
        Ok(table)
    }))
}

/// The highest trim points of those units of `layout` that answer. Some may be missing, so they
/// prove only that a record is dead, and not that it is live.
pub(crate) async fn reachable_trims(log: &Log, layout: &Layout) -> TrimTable {
    let fetches = layout
        .units
        .iter()
        .map(|unit| fetch_trims(&log.calls, unit, layout.term, 0));
    let fetched = join_all(fetches).await;
    fetched
        .into_iter()
        .flatten()
        .flat_map(|(trims, _)| trims)
        .collect()
}

/// [`Log::trim_streams`], or the trim of a mirror whose source is trimmed that far.
/// [`TrimError::Mirror`] if `is_mirror` does not match the cluster.
pub(crate) async fn trim_streams_with_source(
    log: &Log,
    trims: &[StreamTrim],
    is_mirror: bool,
) -> Result<(), TrimError> {
    let Some(asked) = trims.iter().map(|trim| trim.to).max() else {
        return Ok(());
    };
    let end = log.end().await?.counter;
    if asked > end {
        return Err(TrimError::BeyondEnd { asked, end });
    }

    let trimmed = log.retry(move |newest| async move {
        let layout = &newest.layout;
        if layout.settings.is_mirror() != is_mirror {
            return Ok(None);
        }
        let watermark = resolve_below(log, layout, asked).await?;
        tell_units(log, layout, trims, watermark).await.map(Some)
    });
    trimmed.await?.ok_or(TrimError::Mirror)
}

/// Sends `trims` to all units at once, so that a silent one keeps no other from freeing space.
async fn tell_units(
    log: &Log,
    layout: &Layout,
    trims: &[StreamTrim],
    watermark: Position,
) -> Result<(), Interruption> {
    let told = layout.units.iter().map(|unit| async move {
        for page in trims.chunks(STREAM_TAILS_PAGE_MAX as usize) {
            let trims = page.to_vec();
            let request = UnitRequest::TrimStreams { trims, watermark };
            if log.calls.unit(unit, layout.term, request).await? != UnitReply::StreamsTrimmed {
                return Err(unexpected(&unit.name).into());
            }
        }
        Ok(())
    });
    join_all(told).await.into_iter().collect()
}
