//! Refusals over HTTP/2 wait briefly for the end of their request.
//!
//! A server that answers earlier also resets the stream, and clients must keep that answer (RFC
//! 9113, section 8.1). But curl 7.88.1, which Debian 12 has, then often reports only a stream
//! error, so its user learns neither the reason, nor that nothing was appended.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::Version;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::{StreamExt, stream};
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;
use milonga_host::Clock;
use milonga_host::sync::Mutex;

use super::login::LOGIN_PATH;

/// Longest delay of a refusal.
const DISCARD_WITHIN: Duration = Duration::from_secs(1);

/// Runs the request. If it is refused, reads and discards the rest of its body.
pub(super) async fn discard_unread_body(
    State(clock): State<Clock>,
    request: Request,
    next: Next,
) -> Response {
    // A login has no body, and must not keep one while its password is checked.
    if request.version() != Version::HTTP_2 || request.uri().path() == LOGIN_PATH {
        return next.run(request).await;
    }

    let (head, body) = request.into_parts();
    let calls = UnauthenticatedCalls::of(&head.extensions);
    let body = Arc::new(Mutex::new(body.into_data_stream().fuse()));
    let reader = || {
        let body = Arc::clone(&body);
        stream::poll_fn(move |context| body.lock().poll_next_unpin(context))
    };
    let response = next
        .run(Request::from_parts(head, Body::from_stream(reader())))
        .await;

    if !response.status().is_success()
        && let Some(_permit) = calls.enter()
    {
        let mut rest = reader();
        let discarded = async { while let Some(Ok(_)) = rest.next().await {} };
        let _ = clock.within(DISCARD_WITHIN, discarded).await;
    }
    response
}
