//! Records and bytes of each stream, from the indexes of the units. No record is read.
//!
//! One unit of each chain counts the range of its segment, so a record counts once, however many
//! replicas and segments there are.

use std::collections::BTreeMap;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::YIELDING_STREAMS_MAX;
use milonga_wire::{
    FeatureLevel, Layout, Position, Segment, ServerEntry, Span, StreamId, StreamUsage, Stripes,
    UnitReply, UnitRequest,
};

use crate::chain::ChainClient;
use crate::cluster::calls::unexpected;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;

/// Streams in one answer. A unit looks each up in all its files, and writes wait meanwhile.
const PAGE_STREAMS: u32 = 512;

const WHOLE_LOG: Span = Span {
    start: Position::FIRST,
    end: Position(u64::MAX),
};

/// The way in which the bytes of a record of several streams count.
#[derive(Clone, Copy)]
enum Counting<'a> {
    ForEachStream,
    /// With the streams that yield their shares.
    Divided(&'a [StreamId]),
}

impl Log {
    /// The records and bytes that each stream keeps, in the order of ids. Records without a stream
    /// are listed as [`StreamId::NONE`].
    ///
    /// The numbers are exact on a healthy log at rest. They may be off by appends and trims in
    /// progress, and by records that a unit has lost or repaired. So an empty stream in this list
    /// is no proof that the stream is empty. Records that were moved to another chain may count
    /// twice, so decide on deletions by [`Log::stream_bytes`].
    ///
    /// # Errors
    /// [`Unavailable`] if no unit of some chain answers.
    pub fn stream_usage(&self) -> BoxFuture<'_, Result<Vec<StreamUsage>, Unavailable>> {
        self.stream_usage_in(WHOLE_LOG)
    }

    /// Like [`Log::stream_usage`], but each record's bytes are divided among the streams that still
    /// keep it, so their sum is the size of the log. For a long stream with such records, the
    /// result is an estimate. Below [`FeatureLevel::STREAM_SHARES`] nothing is divided.
    ///
    /// The first 32 of the `yielding` streams get no share of a record that any other one keeps.
    ///
    /// # Errors
    /// As [`Log::stream_usage`].
    pub fn stream_shares<'a>(
        &'a self,
        yielding: &'a [StreamId],
    ) -> BoxFuture<'a, Result<Vec<StreamUsage>, Unavailable>> {
        Box::pin(self.retry(move |newest| async move {
            let counting = if newest.layout.level >= FeatureLevel::STREAM_SHARES {
                Counting::Divided(&yielding[..yielding.len().min(YIELDING_STREAMS_MAX)])
            } else {
                Counting::ForEachStream
            };
            count_in_log(self, &newest.layout, WHOLE_LOG, counting).await
        }))
    }

    /// Like [`Log::stream_usage`], for the records within `span`.
    ///
    /// # Errors
    /// As [`Log::stream_usage`].
    pub fn stream_usage_in(
        &self,
        span: Span,
    ) -> BoxFuture<'_, Result<Vec<StreamUsage>, Unavailable>> {
        Box::pin(self.retry(move |newest| async move {
            count_in_log(self, &newest.layout, span, Counting::ForEachStream).await
        }))
    }

    /// The payload bytes that `stream` keeps within `span`. No record counts twice, but some may
    /// not count at all in a range that was moved to other chains.
    ///
    /// # Errors
    /// [`Unavailable`] if no unit of some chain answers.
    pub fn stream_bytes(
        &self,
        stream: StreamId,
        span: Span,
    ) -> BoxFuture<'_, Result<u64, Unavailable>> {
        Box::pin(self.retry(move |newest| async move {
            let layout = &newest.layout;
            let mut bytes = 0_u64;
            for segment in &layout.segments {
                let chains = segment.chains.iter().enumerate().map(|(number, chain)| {
                    let stripes = counted_stripes(segment, number, span);
                    bytes_in_chain(self.chain(layout, chain), stream, stripes)
                });
                for counted in join_all(chains).await {
                    bytes = bytes.saturating_add(counted?);
                }
            }
            Ok(bytes)
        }))
    }
}

/// The positions of `span` that chain `number` counts. Nothing is moved within the open segment, so
/// its units need not filter.
fn counted_stripes(segment: &Segment, number: usize, span: Span) -> Stripes {
    let mut stripes = segment.stripes(number);
    stripes.span = stripes.span.intersect(span);
    if segment.end.is_none() {
        (stripes.chains, stripes.index) = (1, 0);
    }
    stripes
}

/// Asks the units of `chain`, from its tail on, until one answers.
async fn bytes_in_chain(
    chain: ChainClient<'_>,
    stream: StreamId,
    stripes: Stripes,
) -> Result<u64, Interruption> {
    if stripes.span.is_empty() {
        return Ok(0);
    }
    let mut counted = Ok(0);
    for unit in chain.units().rev() {
        let request = UnitRequest::StreamBytes { stream, stripes };
        counted = match chain.calls.unit(unit, chain.layout.term, request).await {
            Ok(UnitReply::StreamBytes(bytes)) => return Ok(bytes),
            Ok(_) => Err(unexpected(&unit.name)),
            Err(failure) => Err(failure),
        };
    }
    Ok(counted?)
}

async fn count_in_log(
    log: &Log,
    layout: &Layout,
    span: Span,
    counting: Counting<'_>,
) -> Result<Vec<StreamUsage>, Interruption> {
    let mut totals = BTreeMap::new();
    for segment in &layout.segments {
        let span = segment.stripes(0).span.intersect(span);
        if span.is_empty() {
            continue;
        }
        let chains = segment
            .chains
            .iter()
            .map(|chain| count_in_chain(log.chain(layout, chain), span, counting));
        for counted in join_all(chains).await {
            for usage in counted? {
                let total = totals.entry(usage.stream);
                total
                    .or_insert(StreamUsage::empty(usage.stream))
                    .add(&usage);
            }
        }
    }
    Ok(totals.into_values().collect())
}

/// Asks the units of `chain`, from its tail on, until one answers.
async fn count_in_chain(
    chain: ChainClient<'_>,
    span: Span,
    counting: Counting<'_>,
) -> Result<Vec<StreamUsage>, Interruption> {
    let mut counted = Ok(vec![]);
    for unit in chain.units().rev() {
        counted = count_in_unit(chain, unit, span, counting).await;
        if counted.is_ok() {
            break;
        }
    }
    counted
}

async fn count_in_unit(
    chain: ChainClient<'_>,
    unit: &ServerEntry,
    span: Span,
    counting: Counting<'_>,
) -> Result<Vec<StreamUsage>, Interruption> {
    let count_max = PAGE_STREAMS;
    let mut from = StreamId([0; 16]);
    let mut found = vec![];
    loop {
        let request = match counting {
            Counting::ForEachStream => UnitRequest::StreamUsage {
                from,
                count_max,
                span,
            },
            Counting::Divided(yielding) => UnitRequest::StreamShares {
                yielding: yielding.to_vec(),
                from,
                count_max,
                span,
            },
        };
        let reply = chain.calls.unit(unit, chain.layout.term, request).await?;
        let UnitReply::StreamUsage { streams, next } = reply else {
            return Err(unexpected(&unit.name).into());
        };
        found.extend(streams);
        match next {
            Some(next) if next > from => from = next,
            Some(_) | None => return Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Role, StreamTrim};

    use super::*;
    use crate::testing::{Cluster, Fault};

    /// Retention by size would delete too much if a replica or a segment counted twice.
    #[tokio::test(start_paused = true)]
    async fn each_kept_record_counts_once_also_with_a_replica_down() {
        let cluster = Cluster::new(2, 2, 2);
        let log = cluster.client(Role::Control);
        let stream = StreamId([1; 16]);
        for number in 0..10 {
            log.append_to("four", &[stream]).await.unwrap();
            if number == 5 {
                cluster.next_term().await;
            }
        }
        log.append("no stream").await.unwrap();
        let to = Position(3);
        log.trim_streams(&[StreamTrim { stream, to }])
            .await
            .unwrap();
        cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));

        let usage = log.stream_usage().await.unwrap();

        let counts: Vec<_> = usage
            .iter()
            .map(|it| (it.stream, it.records, it.bytes))
            .collect();
        assert_eq!(counts, [(stream, 7, 28), (StreamId::NONE, 1, 9)]);
        assert_eq!((usage[0].trimmed, usage[0].first), (to, Some(to)));
        let span = Span::new(Position(1), Position(5));
        assert_eq!(log.stream_bytes(stream, span).await.unwrap(), 8);
        assert_eq!(log.stream_bytes(StreamId([0; 16]), span).await.unwrap(), 0);
    }
}
