//! Cursors: named positions from which consumers continue.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use milonga_frontend_server::entries::check_start;
use milonga_objects::cursors::{CursorCondition, CursorOutcome};
use milonga_objects::users::Operation;
use milonga_store::limits::Demand;
use milonga_wire::StreamId;
use serde_json::json;

use super::access::ClientAccess;
use super::context::LogApi;
use crate::protocol::error::{Answer, ApiError, cursor_json};
use crate::protocol::request::{check_cursor_name, check_no_parameters, decode_cursor_move};

pub(super) async fn show_cursor(
    State(api): State<LogApi>,
    mut access: ClientAccess,
    Path(name): Path<String>,
) -> Answer {
    check_cursor_name(&name)?;
    access
        .require_cursor(Operation::Describe, &name, None)
        .await?;
    let found = api.cursors.get(&name).await?.ok_or(ApiError::NoCursor)?;
    Ok(Json(cursor_json(found)))
}

pub(super) async fn move_cursor(
    State(api): State<LogApi>,
    mut access: ClientAccess,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    body: Bytes,
) -> Answer {
    check_no_parameters(query.as_deref())?;
    check_cursor_name(&name)?;
    let (position, expect, stream) = decode_cursor_move(&body)?;

    let has_checked_stream = access
        .require_cursor(Operation::Read, &name, stream.as_ref())
        .await?;
    if stream.is_some() || !has_checked_stream {
        access
            .require_streams(Operation::Read, stream.as_slice())
            .await?;
    }
    check_start(&api.log, position).await?;

    let account = access.rights().account();
    let (limits, account) = (api.transactor.limits(), account.as_ref());
    let new_count = u64::from(!has_checked_stream);
    let _counted = api.cursor_limit.take(account, new_count).await?;
    let _admitted = limits
        .admit(account, || Demand::of_update(name.len()))
        .await?;

    // Later requests are checked by the name of the stream. Readers must not fill the table.
    if stream
        .as_deref()
        .is_some_and(|it| access.may_append(StreamId::of_text(it)))
    {
        api.name_streams(account, stream.as_slice()).await?;
    }

    let stream = stream.as_deref().map(StreamId::of_text);
    let moved = match stream {
        Some(_) => api.cursors.move_in(&name, stream, position, expect).await,
        None => api.cursors.move_to(&name, position, expect).await,
    };
    match moved.map_err(Box::new)? {
        (version, CursorOutcome::Done) => {
            Ok(Json(json!({"position": position, "version": version})))
        }
        (_, CursorOutcome::Conflict(found)) => Err(ApiError::CursorMoved(found)),
    }
}

pub(super) async fn remove_cursor(
    State(api): State<LogApi>,
    mut access: ClientAccess,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode, ApiError> {
    check_no_parameters(query.as_deref())?;
    check_cursor_name(&name)?;
    access
        .require_cursor(Operation::Delete, &name, None)
        .await?;
    api.cursors
        .remove(&name, CursorCondition::Always)
        .await
        .map_err(Box::new)?;
    Ok(StatusCode::NO_CONTENT)
}
