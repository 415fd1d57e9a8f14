//! The last positions of each stream, as the log units keep them, also of streams whose records are
//! trimmed (H39).

use std::collections::BTreeMap;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::{BACKPOINTERS, STREAM_TAILS_PAGE_MAX};
use milonga_wire::{
    Backpointers, Layout, Position, ServerEntry, StreamId, Term, UnitReply, UnitRequest,
};

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Unavailable;
use crate::control::change::error::{ChangeError, is_over};
use crate::control::change::plan::is_closed_only;
use crate::log::Log;
use crate::trim::table::merge_tails;

/// Pages of stream tails that a bootstrap may take: 64 million streams.
const PAGES_MAX: u32 = 16_384;

/// The last positions of every stream that was ever written to, newest first; unknown where the
/// units cannot tell.
///
/// # Errors
/// [`Unavailable`].
pub fn streams(log: &Log) -> BoxFuture<'_, Result<BTreeMap<StreamId, Backpointers>, Unavailable>> {
    Box::pin(log.retry(move |newest| async move {
        let layout = &newest.layout;
        let reported = layout
            .units
            .iter()
            .map(|unit| read_stream_tails(log, unit, layout.term));
        let mut tails = BTreeMap::new();
        for (unit, reported) in layout.units.iter().zip(join_all(reported).await) {
            match reported {
                Err(_) if is_closed_only(layout, unit) => {}
                reported => add_tails(&mut tails, reported?),
            }
        }
        Ok(tails)
    }))
}

/// The last positions of every stream that has entries below `trimmed`, as the units keep them.
/// A backup keeps them as well: a stream is not new because its entries were trimmed (H39).
///
/// # Errors
/// [`ChangeError`] if a unit does not answer: it may know of streams that no other does.
pub fn streams_below(
    log: &Log,
    trimmed: Position,
) -> BoxFuture<'_, Result<Vec<(StreamId, Backpointers)>, ChangeError>> {
    Box::pin(async move {
        let mut backoff = log.backoff();
        let reported = loop {
            let layout = log.shared.layouts.read().await?.decided.layout;
            let read = |unit| read_stream_tails(log, unit, layout.term);
            let reported = join_all(layout.units.iter().map(read)).await;
            match reported.into_iter().collect::<Result<Vec<_>, _>>() {
                Err(failure) if is_over(&failure) && !backoff.is_over() => {
                    // Its deadline ends the next attempt.
                    let _ = backoff.pause(|| failure.to_string()).await;
                }
                reported => break reported?,
            }
        };

        let mut tails: BTreeMap<StreamId, Backpointers> = BTreeMap::new();
        for of_unit in reported {
            add_tails(&mut tails, of_unit);
        }
        let tails = tails.into_iter();
        Ok(tails
            .filter(|(_, last)| reaches_below(last, trimmed))
            .collect())
    })
}

/// Reads all stream tails of `unit`.
pub(crate) async fn read_stream_tails(
    log: &Log,
    unit: &ServerEntry,
    term: Term,
) -> Result<Vec<(StreamId, Backpointers)>, ServerFailure> {
    let mut all: Vec<(StreamId, Backpointers)> = vec![];
    let mut after: Option<StreamId> = None;
    for _ in 0..PAGES_MAX {
        let request = UnitRequest::StreamTails {
            after,
            count_max: STREAM_TAILS_PAGE_MAX,
        };
        match log.calls.unit(unit, term, request).await? {
            UnitReply::StreamTails { tails, more } => {
                let last = tails.last().map(|(stream, _)| *stream);
                all.extend(tails);
                if !more || last.is_none() || last <= after {
                    return Ok(all);
                }
                after = last;
            }
            _ => break,
        }
    }
    Err(unexpected(&unit.name))
}

/// Sends `units` the streams that have entries below the trim point (H39).
pub(crate) async fn send_streams<'a>(
    log: &Log,
    layout: &Layout,
    units: impl Iterator<Item = &'a ServerEntry> + Clone,
    kept: &[(StreamId, Backpointers)],
) -> Result<(), ServerFailure> {
    let pages: Vec<_> = kept.chunks(STREAM_TAILS_PAGE_MAX as usize).collect();
    for (number, page) in pages.iter().enumerate() {
        for unit in units.clone() {
            let request = UnitRequest::LearnStreams {
                tails: page.to_vec(),
                last: number + 1 == pages.len(),
            };
            log.calls.unit(unit, layout.term, request).await?;
        }
    }
    Ok(())
}

/// The part of `last` below `start`. A unit that was removed unsealed may hold more, but what its
/// chain never acknowledged is not part of the log. If it named K positions and some are cut off,
/// there may be older ones: the result is unknown.
pub(crate) fn tail_below(last: Backpointers, start: Position) -> Backpointers {
    match last {
        Backpointers::Known(known) if known.first().is_some_and(|newest| *newest >= start) => {
            if known.len() >= BACKPOINTERS {
                return Backpointers::Unknown;
            }
            Backpointers::Known(known.into_iter().filter(|one| *one < start).collect())
        }
        last => last,
    }
}

/// Makes a tail unknown unless all K positions of it lie at or above `doubt`.
pub(crate) fn distrust_below(tail: &mut Backpointers, doubt: Position) {
    if let Backpointers::Known(known) = tail
        && doubt > Position::FIRST
        && !(known.len() >= BACKPOINTERS && known.iter().all(|position| *position >= doubt))
    {
        *tail = Backpointers::Unknown;
    }
}

/// Adds the stream tails that one unit reported to those of others.
pub(crate) fn add_tails(
    tails: &mut BTreeMap<StreamId, Backpointers>,
    reported: impl IntoIterator<Item = (StreamId, Backpointers)>,
) {
    for (stream, last) in reported {
        let known = tails.entry(stream);
        merge_tails(known.or_insert_with(|| Backpointers::Known(vec![])), last);
    }
}

/// True if a stream with these last positions may have trimmed entries.
pub(crate) fn reaches_below(last: &Backpointers, trimmed: Position) -> bool {
    match last {
        Backpointers::Known(last) => last.iter().any(|position| *position < trimmed),
        Backpointers::Unknown => true,
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Refusal, Role};

    use super::*;
    use crate::testing::{Cluster, Fault};

    /// Regression: a backup failed, and asked for a unit to be started.
    #[tokio::test(start_paused = true)]
    async fn the_trimmed_streams_are_read_again_after_a_seal() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        let stream = StreamId::of_name("trimmed");
        log.append_to("a", &[stream]).await.unwrap();
        let asked = cluster.layout().term;
        let mut refusal = Some(Fault::Refuse(Refusal::StaleTerm {
            asked,
            current: asked.next(),
            newest: None,
        }));
        cluster.rule(move |to, _| refusal.take_if(|_| to == "u-01"));

        let streams = streams_below(&log, Position(1)).await.unwrap();

        assert_eq!(streams[0].0, stream);
    }

    /// H39: one unit that does not know makes the stream's past unknown, not shorter.
    #[test]
    fn merged_tails_are_the_newest_of_all_units_or_unknown() {
        let known = |positions: &[u64]| {
            Backpointers::Known(positions.iter().map(|p| Position(*p)).collect())
        };
        let mut tail = known(&[9, 4]);
        merge_tails(&mut tail, known(&[9, 8, 7, 6]));
        assert_eq!(tail, known(&[9, 8, 7, 6]));
        merge_tails(&mut tail, Backpointers::Unknown);
        merge_tails(&mut tail, known(&[11]));
        assert_eq!(tail, Backpointers::Unknown);
    }

    /// H39; found by simulation. A unit that another proposer had not sealed held entries that were
    /// never acknowledged.
    #[test]
    fn a_tail_ends_where_the_open_segment_starts() {
        let known = |positions: &[u64]| {
            Backpointers::Known(positions.iter().map(|p| Position(*p)).collect())
        };
        for (reported, left) in [
            (known(&[9, 8]), known(&[8])),
            (known(&[8, 7, 6, 5]), known(&[8, 7, 6, 5])),
            (known(&[9, 8, 7, 6]), Backpointers::Unknown),
            (known(&[]), known(&[])),
            (Backpointers::Unknown, Backpointers::Unknown),
        ] {
            assert_eq!(tail_below(reported, Position(9)), left);
        }
    }

    /// H39: a silent unit of a closed segment may hold positions of any stream.
    #[test]
    fn a_tail_that_reaches_below_what_a_silent_unit_may_hold_is_unknown() {
        let known = |positions: &[u64]| {
            Backpointers::Known(positions.iter().map(|p| Position(*p)).collect())
        };
        for (tail, doubt, sure) in [
            (known(&[9, 8, 7, 6]), 6, true),
            (known(&[9, 8, 7, 6]), 7, false),
            (known(&[9, 8, 7]), 5, false),
            (known(&[]), 0, true),
        ] {
            let mut doubted = tail.clone();
            distrust_below(&mut doubted, Position(doubt));
            assert_eq!(doubted, if sure { tail } else { Backpointers::Unknown });
        }
    }
}
