//! Transactions over keys, records and offsets.

use axum::Json;
use axum::body::Body;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use milonga_frontend_server::login::{Rights, ServedData};
use milonga_store::transaction::json;
use milonga_store::{DEFAULT_NAMESPACE, StoreError};

use super::access::ClientAccess;
use super::context::LogApi;
use crate::protocol::error::{Answer, ApiError};
use crate::protocol::request::check_no_parameters;

pub(super) async fn transact(
    State(api): State<LogApi>,
    access: ClientAccess,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
    body: Body,
) -> Answer {
    check_no_parameters(query.as_deref())?;
    let account = access.rights().account();
    let memory = api.memory.for_account(account.clone());
    let (body, _share) = memory.read(body, json::TEXT_BYTES_MAX).await?;
    let key = headers.get("idempotency-key").map(HeaderValue::as_bytes);
    // A client that is no user shares its keys with `milonga txn` and Rust, and may retry there.
    let user = access.rights().user().unwrap_or_default();
    let transaction = json::decode(&body, user, key).map_err(Box::new)?;

    // The client decides how long its body takes, so its rights are read again.
    let keyspace = api.transactor.keyspace().await.map_err(Box::new)?;
    let name = api.transactor.keyspace_name().to_owned();
    let served = ServedData::Store(keyspace.stream(), name, DEFAULT_NAMESPACE.to_owned());
    let check = |rights: &Rights| transaction.check_rights(&|action, it| rights.allows(action, it));
    let client = access.rights().client();
    let mut rights = api.logins.rights(client).await?.serving(served.clone());
    if check(&rights).is_err() {
        rights = api
            .logins
            .current_rights(client)
            .await?
            .serving(served.clone());
        let checked = transaction.check_rights(&|action, it| rights.require(action, it));
        checked.map_err(Box::new)?;
    }

    api.rates.admit(&rights, transaction.record_bytes()).await?;
    let admitted = api.transactor.admit(&transaction, account.as_ref()).await;
    let _admitted = admitted.map_err(Box::new)?;

    // The keys of a lease are checked only now.
    let rights = rights.traced();
    let outcome = api
        .transactor
        .transact(&transaction, &|action, it| rights.allows(action, it))
        .await;
    if outcome.as_ref().is_err_and(StoreError::is_denial) {
        rights.deny_traced();
    }
    let outcome = outcome.map_err(Box::new)?;

    // AUTH-21. A refusal would claim that a write has not taken place.
    if outcome.keys().is_some_and(|it| !it.is_empty()) {
        let current = api.logins.current_rights(client).await;
        if !current.is_ok_and(|it| check(&it.serving(served)).is_ok()) {
            return Err(ApiError::Http(
                StatusCode::GATEWAY_TIMEOUT,
                StoreError::UNKNOWN_ADVICE.to_owned(),
            ));
        }
    }
    Ok(Json(json::encode(&outcome)))
}
