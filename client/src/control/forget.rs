//! Drops the trim points of deleted streams from the units (GC-10).
//!
//! ```text
//! no unit lacks a position ─▶ no unit holds a record of the stream ─▶ all units forget it
//! ```
//! All three steps happen in one term, and in this order: a unit that still lacks a position could
//! get a copy of a record after it has reported none.

use std::collections::BTreeSet;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::STREAM_TAILS_PAGE_MAX;
use milonga_wire::{
    Backpointers, Layout, Position, ServerDescription, ServerEntry, ServerKind, StreamId,
    StreamTrim, UnitReply, UnitRequest,
};

use crate::chain::tombstones::send_trims;
use crate::cluster::calls::unexpected;
use crate::cluster::retry::Interruption;
use crate::control::copy::heal::gaps;
use crate::control::health::describe::{describe_soon, described_server, is_empty, is_rewound};
use crate::log::Log;
use crate::trim::TrimError;

impl Log {
    /// Drops the trim points of deleted streams, which then read as empty. Each of `trims` must be
    /// a trim that has returned, and lie above all records of its stream. Needs the control role.
    ///
    /// Returns the streams that all units have forgotten. Ask again later for the others: a stream
    /// stays while a unit holds a record of it, while the cluster heals, and if its trim
    /// point is another one.
    ///
    /// # Errors
    /// [`TrimError`]. Some units may have forgotten a stream; the call can be repeated.
    pub fn forget_streams<'a>(
        &'a self,
        trims: &'a [StreamTrim],
    ) -> BoxFuture<'a, Result<Vec<StreamId>, TrimError>> {
        Box::pin(forget_with_source(self, trims, false))
    }
}

/// [`Log::forget_streams`], or the same in a mirror whose source has forgotten them.
/// [`TrimError::Mirror`] if `is_mirror` does not match the cluster.
pub(crate) async fn forget_with_source(
    log: &Log,
    trims: &[StreamTrim],
    is_mirror: bool,
) -> Result<Vec<StreamId>, TrimError> {
    let mut forgotten = vec![];
    for page in trims.chunks(STREAM_TAILS_PAGE_MAX as usize) {
        log.newest_layout().await?;
        let tried = log.retry(move |newest| async move {
            if newest.layout.settings.is_mirror() != is_mirror {
                return Ok(None);
            }
            forget_in_term(log, &newest.layout, page.to_vec())
                .await
                .map(Some)
        });
        let trims = tried.await?.ok_or(TrimError::Mirror)?;
        forgotten.extend(trims.iter().map(|trim| trim.stream));
    }
    Ok(forgotten)
}

async fn forget_in_term(
    log: &Log,
    layout: &Layout,
    mut trims: Vec<StreamTrim>,
) -> Result<Vec<StreamTrim>, Interruption> {
    let complete_below = first_lacking(log, layout).await?;
    trims.retain(|trim| trim.to <= complete_below);
    for check_only in [true, false] {
        if trims.is_empty() {
            break;
        }
        if !check_only {
            delete_on_spares(log, layout, &trims).await?;
        }

        let request = UnitRequest::ForgetStreams {
            trims: trims.clone(),
            check_only,
        };
        let asked = layout
            .units
            .iter()
            .map(|unit| log.calls.unit(unit, layout.term, request.clone()));
        for (unit, reply) in layout.units.iter().zip(join_all(asked).await) {
            let UnitReply::StreamsForgotten(streams) = reply? else {
                return Err(unexpected(&unit.name).into());
            };
            let streams = BTreeSet::from_iter(streams);
            trims.retain(|trim| streams.contains(&trim.stream));
        }
    }
    Ok(trims)
}

/// Deletes the streams from unfinished copies on the spares and learners that answer. Spares get
/// trim points only when a layout lists them, which would be too late.
async fn delete_on_spares(
    log: &Log,
    layout: &Layout,
    trims: &[StreamTrim],
) -> Result<(), Interruption> {
    for spare in &layout.spares {
        let described = describe_soon(log, spare, ServerKind::LogUnit).await;
        if let Some(now) = described.filter(|it| it.identity == spare.identity && !is_empty(it)) {
            delete_on_unlisted(log, spare, &now, trims).await?;
        }
    }

    for unit in &layout.removed {
        if layout.ejection_of(&unit.name).is_some()
            && let Some(now) = describe_soon(log, unit, ServerKind::LogUnit).await
            && is_rewound(&now, unit)
        {
            // Its next comparison with the log finds what this has missed.
            let _ = delete_on_unlisted(log, unit, &now, trims).await;
        }
    }
    Ok(())
}

async fn delete_on_unlisted(
    log: &Log,
    unit: &ServerEntry,
    now: &ServerDescription,
    trims: &[StreamTrim],
) -> Result<(), Interruption> {
    let unit = described_server(now, &unit.address);
    let without_tails: Vec<_> = trims
        .iter()
        .map(|it| (*it, Backpointers::Known(vec![])))
        .collect();
    send_trims(&log.calls, &unit, now.term, &without_tails).await?;

    // A unit that still holds a record keeps the trim point.
    let request = UnitRequest::ForgetStreams {
        trims: trims.to_vec(),
        check_only: false,
    };
    log.calls.unit(&unit, now.term, request).await?;
    Ok(())
}

/// The first position that any unit lacks, or of which healing is to make another copy.
async fn first_lacking(log: &Log, layout: &Layout) -> Result<Position, Interruption> {
    let mut asked = vec![];
    for (chain, stripes) in layout.chains() {
        let chain = log.chain(layout, chain);
        for unit in chain.units() {
            asked.push(async move {
                let watermark = chain.watermark_of(unit, stripes).await;
                watermark.map(|watermark| stripes.run_from(watermark))
            });
        }
    }

    let mut lacking: Vec<Position> = gaps(layout).iter().map(|gap| gap.segment).collect();
    for run in join_all(asked).await {
        lacking.extend(run?.map(|run| run.start));
    }
    Ok(lacking.into_iter().min().unwrap_or_default())
}
