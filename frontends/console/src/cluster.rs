//! The routes for the state of the servers. They answer from the watcher's observations.

use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::{Extension, Json};
use futures_util::stream;
use serde::Deserialize;
use serde_json::json;

use crate::access::{StatusRights, ViewerProofs};
use crate::context::Console;
use crate::data::parse_query;
use crate::error::ConsoleError;
use crate::watcher::ClusterView;

#[derive(Deserialize)]
struct SamplesQuery {
    seconds: Option<u64>,
}

pub(crate) async fn status(
    State(console): State<Console>,
    Extension(rights): Extension<StatusRights>,
) -> Json<ClusterView> {
    Json(console.views.borrow().visible_with(rights.current()))
}

pub(crate) async fn samples(
    State(console): State<Console>,
    uri: Uri,
) -> Result<impl IntoResponse, ConsoleError> {
    let SamplesQuery { seconds } = parse_query(&uri)?;
    let span = Duration::from_secs(seconds.unwrap_or(300));
    Ok(Json(
        json!({"samples": console.samples.lock().summarise(span)}),
    ))
}

/// Sends the newest observation, then each new one, for as long as the viewer may see them. A slow
/// viewer skips observations.
pub(crate) async fn events(
    State(console): State<Console>,
    proofs: ViewerProofs,
) -> Result<impl IntoResponse, ConsoleError> {
    let permit = console
        .event_streams
        .clone()
        .try_acquire_owned()
        .map_err(|_| ConsoleError::Busy)?;

    let mut views = console.views.subscribe();
    views.mark_changed();
    let events = stream::unfold((console, proofs, views, permit), |mut state| async move {
        let (console, proofs, views, _) = &mut state;
        let rights = loop {
            views.changed().await.ok()?;
            match proofs.cluster_rights(console).await {
                // The next observation tells whether this is an outage.
                Err(ConsoleError::UsersUnreadable) => {}
                rights => break rights.ok()?,
            }
        };
        let view = views.borrow_and_update().visible_with(rights.current());
        Some((Event::default().json_data(view), state))
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}
