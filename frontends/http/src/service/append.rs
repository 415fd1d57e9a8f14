//! Appends, and the outcomes of those that timed out.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, header};
use milonga_client::RecordOutcome;
use milonga_frontend_server::entries::check_not_internal;
use milonga_objects::users::Operation;
use milonga_store::limits::Demand;
use serde_json::json;

use super::access::ClientAccess;
use super::context::LogApi;
use crate::protocol::error::{Answer, ApiError};
use crate::protocol::request::{AppendRequest, BODY_BYTES_MAX, RequestError, decode_stamp};

pub(super) async fn append(
    State(api): State<LogApi>,
    mut access: ClientAccess,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
    body: Body,
) -> Answer {
    if headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|it| it != "identity")
    {
        return Err(RequestError::Compressed.into());
    }

    let request = AppendRequest::decode(query.as_deref())?;
    check_not_internal(&request.streams)?;
    access
        .require_streams(Operation::Write, &request.stream_texts)
        .await?;

    let account = access.rights().account();
    let memory = api.memory.for_account(account.clone());
    let (body, _share) = memory.read(body, BODY_BYTES_MAX).await?;
    let bytes = body.len();
    let records = request.records(body)?;
    // The client decides how long its body takes.
    access.confirm_append(&request.streams).await?;

    let (limits, account) = (api.transactor.limits(), account.as_ref());
    let demand = || Demand::of_records(records.len(), bytes);
    let _admitted = limits.admit(account, demand).await?;
    api.name_streams(account, &request.stream_texts).await?;
    if account.is_some() && !access.are_countable(&request.streams) {
        return Err(ApiError::UnnamedStream);
    }

    match api.log.producer(&request.streams).append(&records).await {
        Ok(positions) => Ok(Json(json!({
            "appended": positions.len(),
            "first": positions.first(),
            "last": positions.last(),
        }))),
        Err(error) => Err(ApiError::Append(Box::new(error), records.len())),
    }
}

/// The final outcome of an append whose answer was lost or late.
pub(super) async fn outcome(State(api): State<LogApi>, Path(stamp): Path<String>) -> Answer {
    let outcomes = api.log.resume(&decode_stamp(&stamp)?).await?;
    let records = outcomes.into_iter().map(|(record, outcome)| {
        let (outcome, position) = match outcome {
            RecordOutcome::Appended(position) => ("appended", Some(position)),
            RecordOutcome::NotAppended => ("not appended", None),
            RecordOutcome::Unknown => ("unknown", None),
        };
        json!({"record": record, "outcome": outcome, "position": position})
    });
    Ok(Json(json!({"records": records.collect::<Vec<_>>()})))
}
