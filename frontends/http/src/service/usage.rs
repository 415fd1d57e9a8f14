//! A user's own limits, and what it has of each.

use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::{Extension, Json};
use milonga_frontend_server::login::Peer;
use milonga_store::StoreError;
use serde_json::json;

use super::access::ClientAccess;
use super::context::LogApi;
use crate::protocol::error::Answer;
use crate::protocol::request::check_no_parameters;

/// The list is empty for a client without limits.
pub(super) async fn usage(
    State(api): State<LogApi>,
    Extension(peer): Extension<Arc<Peer>>,
    access: ClientAccess,
    RawQuery(query): RawQuery,
) -> Answer {
    check_no_parameters(query.as_deref())?;
    let mut all = vec![];
    if let Some(account) = &access.rights().account() {
        let failed = |error| Box::new(StoreError::Open(error));
        all = api
            .transactor
            .limits()
            .usage(account)
            .await
            .map_err(failed)?;
        for pool in [&api.cursor_limit, &api.stream_limit] {
            all.push(pool.usage(account).await.map_err(failed)?);
        }
        all.push(api.memory.usage(account));
        all.extend(peer.usage(account));
    }

    all.sort_by_key(|it| it.limit);
    let limits = all
        .iter()
        .map(|it| json!({"limit": it.limit.name(), "used": it.used, "allowed": it.allowed}));
    Ok(Json(json!({"limits": limits.collect::<Vec<_>>()})))
}
