//! Puts a decided layout into effect: announces it to the units, bootstraps the sequencer with the
//! stream tails, and recovers what units lack of the closed segments.
//!
//! Any client may do this, and repeat it: each step is idempotent, and the next layout change does
//! it again.

use std::collections::{BTreeMap, BTreeSet};

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::STREAM_TAILS_PAGE_MAX;
use milonga_wire::{
    Backpointers, BootstrapPage, DecidedLayout, Identity, Layout, Position, Segment,
    SequencerReply, SequencerRequest, ServerEntry, ServerKind, Span, StreamId, StreamTail,
    UnitReply, UnitRequest, WriteKind,
};

use crate::chain::recovery::{UnheldPositions, recovery_step};
use crate::chain::{closed_end, spans};
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::control::change::error::{ChangeError, is_over};
use crate::control::change::layout_servers;
use crate::control::change::plan::{is_closed_only, lists};
use crate::control::change::stream_tails::{
    add_tails, distrust_below, read_stream_tails, tail_below,
};
use crate::control::health::describe::answers_soon;
use crate::log::Log;

/// Puts a decided layout into effect. Units in `down` are not asked if only closed segments need
/// them.
pub(crate) fn activate<'a>(
    log: &'a Log,
    decided: &'a DecidedLayout,
    down: &'a BTreeSet<Identity>,
) -> BoxFuture<'a, Result<(), ChangeError>> {
    Box::pin(async move {
        match announce_and_bootstrap(log, decided, down).await {
            // Another client has sealed a later term, and continues from there.
            Err(ChangeError::Server(failure)) if is_over(&failure) => Ok(()),
            result => result,
        }
    })
}

async fn announce_and_bootstrap(
    log: &Log,
    decided: &DecidedLayout,
    down: &BTreeSet<Identity>,
) -> Result<(), ChangeError> {
    let layout = &decided.layout;
    let start = layout.open_segment().start;
    let announce = UnitRequest::Announce {
        start,
        writes: layout.writes(),
    };
    let announced = layout.units.iter().map(|unit| {
        let request = announce.clone();
        async move {
            if !is_expected(log, layout, down, unit).await {
                return Ok(());
            }
            match log.calls.unit(unit, layout.term, request).await? {
                UnitReply::Announced => Ok(()),
                _ => Err(unexpected(&unit.name)),
            }
        }
    });

    // A term that a majority of its layout servers does not know can be neither confirmed nor
    // followed. The stream tails of the units are final since their seals, so they can be read
    // before the announcement.
    let (announced, held, tails) = tokio::join!(
        biased;
        join_all(announced),
        layout_servers::catch_up_listed(log, decided),
        collect_tails(log, layout, down)
    );

    held?;
    for (unit, result) in layout.units.iter().zip(announced) {
        // Units of closed segments only may be down: they are listed for data that only they may
        // hold.
        if !is_closed_only(layout, unit) {
            result?;
        }
    }

    if let Some(tails) = tails? {
        bootstrap(log, decided, tails).await?;
    }
    let layout = layout.clone();
    log.background(|log| async move { recover_closed(&log, &layout).await });
    Ok(())
}

/// True if the term waits for `unit`. It does not wait for a unit of closed segments only that is
/// `down` or does not answer soon.
async fn is_expected(
    log: &Log,
    layout: &Layout,
    down: &BTreeSet<Identity>,
    unit: &ServerEntry,
) -> bool {
    !is_closed_only(layout, unit)
        || !down.contains(&unit.identity) && answers_soon(log, unit, ServerKind::LogUnit).await
}

/// The tails of all streams. `complete` unless a unit was silent that may know more.
struct AllStreamTails {
    tails: BTreeMap<StreamId, Backpointers>,
    complete: bool,
    /// The latest time of a record. The sequencer issues no earlier one.
    latest_record_ms: u64,
}

/// Reads the tails of all streams from every unit of `layout`; `None` if its sequencer serves
/// already.
async fn collect_tails(
    log: &Log,
    layout: &Layout,
    down: &BTreeSet<Identity>,
) -> Result<Option<AllStreamTails>, ChangeError> {
    let probe = log.ask_sequencer(layout, SequencerRequest::Probe);
    if let SequencerReply::Probed { serving: true } = probe.await? {
        return Ok(None);
    }

    let mut tails: BTreeMap<StreamId, Backpointers> = BTreeMap::new();
    // Below this position a silent or removed unit may hold entries that no tail shows (H39).
    let mut doubt = (layout.sought().last()).map_or(Position::FIRST, |sought| sought.end);
    let reported = layout.units.iter().map(|unit| async move {
        if !is_expected(log, layout, down, unit).await {
            return (Ok(None), Ok(0));
        }
        let (tails, description) = tokio::join!(
            biased;
            read_stream_tails(log, unit, layout.term),
            log.calls.describe(unit, ServerKind::LogUnit)
        );
        (tails.map(Some), description.map(|it| it.latest_record_ms))
    });
    let reported = join_all(reported).await;

    let mut latest = 0;
    for (unit, (reported, time_ms)) in layout.units.iter().zip(reported) {
        let is_closed_only = is_closed_only(layout, unit);
        // A restarted unit of closed segments reports its time, though not its tails.
        latest = latest.max(match time_ms {
            Err(_) if is_closed_only => 0,
            time_ms => time_ms?,
        });
        let reported = match reported {
            Err(_) | Ok(None) if is_closed_only => {
                doubt = doubt.max(last_closed_end(layout, unit));
                continue;
            }
            reported => reported?.unwrap_or_default(),
        };
        let start = layout.open_segment().start;
        let below = |(stream, last)| (stream, tail_below(last, start));
        add_tails(&mut tails, reported.into_iter().map(below));
    }

    tails
        .values_mut()
        .for_each(|tail| distrust_below(tail, doubt));
    let complete = doubt == Position::FIRST;
    Ok(Some(AllStreamTails {
        tails,
        complete,
        latest_record_ms: latest,
    }))
}

/// Gives the sequencer of `decided` the tails of all streams.
async fn bootstrap(
    log: &Log,
    decided: &DecidedLayout,
    AllStreamTails {
        tails,
        complete,
        latest_record_ms,
    }: AllStreamTails,
) -> Result<(), ChangeError> {
    let layout = &decided.layout;
    let driver = log.host().random.id();
    let tails: Vec<StreamTail> = tails
        .into_iter()
        .map(|(stream, last)| StreamTail { stream, last })
        .collect();
    let mut parts: Vec<_> = tails.chunks(STREAM_TAILS_PAGE_MAX as usize).collect();
    if parts.is_empty() {
        parts.push(&[]);
    }

    for (page, part) in parts.iter().enumerate() {
        let is_last = page + 1 == parts.len();
        let request = SequencerRequest::Bootstrap(Box::new(BootstrapPage {
            decided: decided.clone(),
            complete,
            latest_record_ms,
            driver,
            page: page as u32,
            last: is_last,
            tails: part.to_vec(),
        }));
        match log.ask_sequencer(layout, request).await? {
            SequencerReply::Bootstrapped { serving } if serving || !is_last => {}
            _ => return Err(unexpected(&layout.sequencer.name).into()),
        }
    }
    Ok(())
}

/// The end of the last closed segment that lists `unit`.
fn last_closed_end(layout: &Layout, unit: &ServerEntry) -> Position {
    layout
        .segments
        .iter()
        .filter(|segment| lists(segment, &unit.identity))
        .filter_map(|segment| segment.end)
        .max()
        .unwrap_or_default()
}

/// Raises trim points that lag, then recovers what units lack of the closed segments.
pub(crate) async fn recover_closed(log: &Log, layout: &Layout) {
    repeat_trim(log, layout).await;
    recover_missing(log, layout).await;
}

/// Sends the highest trim point to the units that are below it: they held less, or were not sealed,
/// when the term began. Units that are down now get it in the next term.
async fn repeat_trim(log: &Log, layout: &Layout) {
    let all = layout.units.iter().map(|unit| async move {
        let description = log.calls.describe_listed(unit, ServerKind::LogUnit).await?;
        Some((unit, description.trimmed))
    });
    let all: Vec<(&ServerEntry, Position)> = join_all(all).await.into_iter().flatten().collect();
    let Some(highest) = all.iter().map(|(_, trimmed)| *trimmed).max() else {
        return;
    };
    let below = all.into_iter().filter(|(_, trimmed)| *trimmed < highest);
    join_all(below.map(|(unit, _)| trim_unit(log, layout, unit, highest, highest))).await;
}

/// Sends `unit` a trim point and a watermark, which it adopts if they are higher than its own.
/// Returns its trim point. Another unit's trim point is a valid watermark.
pub(crate) async fn trim_unit(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
    to: Position,
    watermark: Position,
) -> Result<Position, ServerFailure> {
    let request = UnitRequest::Trim { to, watermark };
    match log.calls.unit(unit, layout.term, request).await? {
        UnitReply::Trimmed(point) => Ok(point),
        _ => Err(unexpected(&unit.name)),
    }
}

/// Recovers, below the open segment, what any unit of a chain lacks. Records that cannot be
/// recovered now are recovered by the next client that meets them, or in the next term.
async fn recover_missing(log: &Log, layout: &Layout) {
    let mut is_whole = true;
    for (chain, stripes) in layout.chains() {
        let closed = stripes
            .span
            .intersect(Span::new(Position::FIRST, layout.open_segment().start));
        if closed.is_empty() {
            continue;
        }

        let chain = log.chain(layout, chain);
        let end = closed_end(layout);
        let mut recovered = Position::FIRST;
        let mut tombstones = 0;
        loop {
            let gaps = join_all(chain.units().map(|unit| chain.watermark_of(unit, stripes))).await;
            is_whole &= gaps.iter().all(Result::is_ok);
            let Some(lacking) = gaps.into_iter().filter_map(Result::ok).min() else {
                break;
            };

            let window = recovery_step(layout, lacking, tombstones).intersect(closed);
            let runs = spans::of_stripes(stripes, window);
            if runs.last().is_none_or(|last| last.end <= recovered) {
                is_whole &= runs.is_empty();
                break;
            }

            let mut unheld = UnheldPositions::default();
            match chain
                .recover_prefix(&runs, WriteKind::Copy, end, &mut unheld)
                .await
            {
                Ok(next) if unheld.lost.is_empty() && next.is_none_or(|it| it > recovered) => {
                    recovered = next.unwrap_or(window.end);
                    tombstones = unheld.tombstones;
                }
                result => {
                    tracing::debug!(?result, lost = ?unheld.lost, %window, "could not recover");
                    is_whole = false;
                    break;
                }
            }
        }
    }

    // From now on one unit of a chain answers for the closed segments, even if others are down.
    if is_whole && layout.segments.iter().any(Segment::is_parallel) {
        let watermark = layout.open_segment().start;
        let units = layout.units.iter();
        join_all(units.map(|unit| trim_unit(log, layout, unit, Position::FIRST, watermark))).await;
    }
}
