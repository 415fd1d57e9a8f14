//! The log as server-sent events.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::sse::{Event, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use futures_util::{StreamExt, stream};
use milonga_client::{EntryKind, Log, Position, Unavailable};
use milonga_frontend_server::entries::{PrintedEntry, check_start};
use milonga_frontend_server::terminal::json;
use milonga_objects::users::Operation;

use super::access::ClientAccess;
use super::context::LogApi;
use super::read::SKIPPED_MIN;
use super::shared_tail::TailStep;
use crate::protocol::error::ApiError;
use crate::protocol::request::FollowRequest;

/// Header with the id of a client's last event.
const LAST_EVENT: &str = "last-event-id";
/// Pause between two checks of a mirror that has not reached a client's position.
const MIRROR_PAUSE: Duration = Duration::from_millis(200);

/// Sends each record as an event whose id is its position. A client that reconnects sends the last
/// id, and misses nothing.
pub(super) async fn follow(
    State(api): State<LogApi>,
    mut access: ClientAccess,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let last_event = headers.get(LAST_EVENT).map(HeaderValue::as_bytes);
    let FollowRequest {
        from,
        stream,
        stream_text,
    } = FollowRequest::decode(query.as_deref(), last_event)?;
    if let Some(text) = stream_text {
        access.require_streams(Operation::Read, &[text]).await?;
    }
    let revoked = access.clone().until_revoked(stream);

    let mut end = api.log.end().await?.counter;
    let start = from.unwrap_or(end);
    if start > end && !api.log.is_mirror() {
        // After a restore, the client would miss all new records below its position.
        end = check_start(&api.log, start).await?;
    }

    // Without an id, a client that reconnects before its first record would begin later.

    let first = from.is_none().then(|| Event::default().id(id_before(end)));
    let trimmed = match stream {
        Some(stream) => api.log.stream_trimmed(stream).await?,
        None => api.log.trimmed().await?,
    };
    let gap = (start < trimmed).then(|| {
        let gap = json(&PrintedEntry::trimmed(start, trimmed));
        Event::default().event("trimmed").data(gap)
    });

    let following = (
        access,
        api.tail.follow(&api.log, stream, start.max(trimmed), end),
    );
    let events = stream::unfold(Some(following), move |following| async move {
        let (mut access, mut follower) = following?;
        let from = follower.position();
        loop {
            // After an error, or a trim that has overtaken it, the client connects again.
            let TailStep { position, entry } = follower.next().await?;
            // The id comes last: some clients resume after it even if the rest of its event never
            // came.
            let with_id = |event: Event| event.id(position.to_string());
            match entry.as_ref().map(|it| &it.kind) {
                Some(EntryKind::Trimmed) => return None,
                Some(EntryKind::Unknown) => {
                    let why = ApiError::Unreadable(position).body().to_string();
                    return Some((Event::default().event("unreadable").data(why), None));
                }
                Some(EntryKind::Data { .. } | EntryKind::Withheld { .. }) => {
                    let mut shown = Vec::from_iter(entry);
                    access.retain_readable(&mut shown, stream).await.ok()?;
                    if let Some(printed) = access.api.names.printed(&shown).await.pop() {
                        let event = Event::default().data(json(&printed));
                        return Some((with_id(event), Some((access, follower))));
                    }
                }
                Some(EntryKind::Collected | EntryKind::Junk { .. } | EntryKind::Unwritten)
                | None => {}
            }
            if position.next().since(from) >= SKIPPED_MIN {
                return Some((with_id(Event::default()), Some((access, follower))));
            }
        }
    });

    let events = stream::once(async move {
        match await_position(&api.log, end, start).await {
            Ok(None) => events.left_stream(),
            // In both cases the client connects again.
            ended => stream::iter(ended.ok().flatten().map(rewound)).right_stream(),
        }
    });

    let events = stream::iter(first.into_iter().chain(gap))
        .chain(events.flatten())
        .take_until(revoked)
        .map(Ok::<_, Infallible>);
    let events = Sse::new(events).keep_alive(KeepAlive::default());
    // Otherwise nginx holds events back until its buffer is full.
    Ok(([("x-accel-buffering", "no")], events).into_response())
}

/// Waits until a mirror that ends at `end` has reached `start`. If it is promoted before, returns a
/// position below which all its records are those of its source.
async fn await_position(
    log: &Log,
    mut end: Position,
    start: Position,
) -> Result<Option<Position>, Unavailable> {
    while end < start {
        log.host().clock.sleep(MIRROR_PAUSE).await;
        let copied = std::mem::replace(&mut end, log.end().await?.counter);

        let decided = log.layout().await?;
        if !decided.layout.settings.is_mirror() {
            // A promotion begins a segment.
            let mut starts = decided.layout.segments.iter().map(|segment| segment.start);
            let promoted = starts.find(|first| *first >= copied).unwrap_or(copied);
            return Ok((promoted < start).then_some(promoted));
        }
    }
    Ok(None)
}

/// The event that sends a client back to `next`.
fn rewound(next: Position) -> Event {
    let data = serde_json::json!({ "next": next }).to_string();
    Event::default()
        .event("rewound")
        .data(data)
        .id(id_before(next))
}

/// The id after which a client that connects again continues at `next`.
fn id_before(next: Position) -> String {
    (i128::from(next.0) - 1).to_string()
}
