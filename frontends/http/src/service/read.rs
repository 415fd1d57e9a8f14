//! Reads of a page of entries, of the log's end, and of the list of streams.

use std::time::Duration;

use axum::Json;
use axum::extract::{RawQuery, State};
use milonga_client::{Entry, EntryKind, Log};
use milonga_objects::users::Operation;
use milonga_wire::{Position, Span, StreamId};
use serde_json::json;

use super::access::ClientAccess;
use super::context::LogApi;
use crate::protocol::error::{Answer, ApiError};
use crate::protocol::request::ReadRequest;

/// Positions without a record of its stream after which a reader is told to skip them. Otherwise
/// its cursor would block all trims. With too few, each move of the cursor would cause the next.
pub(super) const SKIPPED_MIN: u64 = 1_000;
/// Time that a read of a stream waits for the watermark, which needs all chains.
const WATERMARK_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn read(
    State(api): State<LogApi>,
    mut access: ClientAccess,
    RawQuery(query): RawQuery,
) -> Answer {
    let request = ReadRequest::decode(query.as_deref())?;
    if let Some(text) = request.stream_text {
        access.require_streams(Operation::Read, &[text]).await?;
    }

    let Span { start, end } = request.span;
    let trim_point = || match request.stream {
        Some(stream) => api.log.stream_trimmed(stream),
        None => api.log.trimmed(),
    };
    let trimmed = trim_point().await?;
    let span = Span::new(start.max(trimmed).min(end), end);
    let (mut entries, skipped) = match request.stream {
        _ if span.is_empty() => (vec![], span.start),
        None => read_log(&api.log, span).await?,
        Some(stream) => read_stream(&api.log, stream, span).await?,
    };

    // A short page could be taken for the end of the log.
    api.log.check_current()?;
    if let Some(first) = entries.first().filter(|it| it.kind == EntryKind::Unknown) {
        return Err(ApiError::Unreadable(first.position));
    }

    // Unwritten positions may be issued again, and unreadable ones repaired: no reader may pass
    // them.
    let written = entries
        .iter()
        .take_while(|entry| !matches!(entry.kind, EntryKind::Unwritten | EntryKind::Unknown));
    entries.truncate(written.count().min(request.limit));
    let next = entries.last().map_or(skipped, |last| last.position.next());

    // A trim may have come between the two requests.
    let is_cut = start < trimmed || entries.iter().any(|entry| entry.kind == EntryKind::Trimmed);
    let trimmed = if is_cut {
        Some(trim_point().await?)
    } else {
        None
    };

    entries.retain(|entry| entry.payload().is_some());
    access.retain_readable(&mut entries, request.stream).await?;
    Ok(Json(json!({
        "entries": api.names.printed(&entries).await,
        "next": next,
        "trimmed": trimmed,
    })))
}

/// The first entries in `span` after any tombstones, and the position of the first of them.
async fn read_log(log: &Log, mut span: Span) -> Result<(Vec<Entry>, Position), ApiError> {
    loop {
        let mut entries = log.read_some(span).await?;
        let tombstones = entries
            .iter()
            .take_while(|it| it.kind == EntryKind::Collected)
            .count();
        span.start = span.start.plus(tombstones as u64);
        entries.drain(..tombstones);
        if tombstones == 0 || !entries.is_empty() {
            return Ok((entries, span.start));
        }

        let kept = log.skip_trimmed(span).await?;
        // That also passes a new trim of the log, of which the client must be told.
        if log.trimmed().await? <= span.start {
            span.start = kept;
        }
    }
}

/// The first entries of a stream in `span`, and the position from which to go on if there are
/// none.
async fn read_stream(
    log: &Log,
    stream: StreamId,
    span: Span,
) -> Result<(Vec<Entry>, Position), ApiError> {
    let read = async || {
        let known = log.end_of(&[stream]).await?;
        let stop = known.counter.clamp(span.start, span.end);
        let last = known
            .streams
            .first()
            .map(|link| &link.backpointers)
            .filter(|_| stop == known.counter);
        let mut reader = log.stream_reader(stream, Span::new(span.start, stop), last);
        Ok::<_, ApiError>((reader.next().await?, stop))
    };

    let (mut entries, stop) = read().await?;
    let far = span.start.plus(SKIPPED_MIN);
    let clock = &log.host().clock;
    if entries.is_none()
        && stop >= far
        && let Ok(Ok(watermark)) = clock.within(WATERMARK_TIMEOUT, log.watermark()).await
        && watermark >= far
    {
        // Again: a later term may have reissued positions below the end, but none below this.
        (entries, _) = read().await?;
        if entries.is_none() {
            return Ok((vec![], watermark.min(stop)));
        }
    }
    Ok((entries.unwrap_or_default(), span.start))
}

pub(super) async fn end(State(api): State<LogApi>) -> Answer {
    let (end, trimmed) = tokio::try_join!(biased; api.log.end(), api.log.trimmed())?;
    Ok(Json(json!({"end": end.counter, "trimmed": trimmed})))
}

pub(super) async fn streams(State(api): State<LogApi>, mut access: ClientAccess) -> Answer {
    // Without the layout servers, the list would be empty.
    api.log.newest_layout().await?;
    api.log.check_current()?;
    let mut names = api.log.stream_names().await;
    access.retain_visible(&mut names).await?;
    let streams = names
        .iter()
        .map(|(id, name)| json!({"id": id.to_string(), "name": name}));
    Ok(Json(json!({"streams": streams.collect::<Vec<_>>()})))
}

#[cfg(test)]
mod tests {
    use milonga_client::Options;
    use milonga_wire::{Role, StreamTrim};
    use miniature::{Cluster, Fault, Gate, once};

    use super::*;

    /// The client would otherwise take the trimmed record for one more tombstone.
    #[tokio::test(start_paused = true)]
    async fn a_trim_is_not_skipped_along_with_tombstones() {
        let cluster = Cluster::new(1, 1, 64, 1);
        let (host, caller) = cluster.connect(Role::Admin);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        let stream = StreamId([1; 16]);
        let to = log.append_to("dead", &[stream]).await.unwrap().next();
        log.trim_streams(&[StreamTrim { stream, to }])
            .await
            .unwrap();
        let gate = Gate::new();
        cluster.rule(once("u-00", "read", Fault::HoldReply(gate.clone())));
        let overtake = async {
            gate.arrived().await;
            let unread = log.append("unread").await.unwrap();
            log.append("kept").await.unwrap();
            log.trim(unread.next()).await.unwrap();
            gate.open();
        };

        let all = Span::new(Position::FIRST, Position(3));
        let (read, ()) = tokio::join!(read_log(&log, all), overtake);

        assert_eq!(read.unwrap().0[0].kind, EntryKind::Trimmed);
    }
}
