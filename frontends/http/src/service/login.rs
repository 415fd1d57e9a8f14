//! The identity of a request's client, and tokens.

use axum::Json;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use milonga_frontend_server::login::{Client, Logins, Peer};
use serde_json::json;

use super::access::ClientAccess;
use crate::protocol::authorization::Authorization;
use crate::protocol::error::ApiError;

/// The client that the headers prove, or else the one of the connection.
pub(super) async fn identify(
    logins: &Logins,
    peer: &Peer,
    headers: &HeaderMap,
) -> Result<Client, ApiError> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Ok(logins.identify(peer).await?);
    };
    if !peer.may_send_secrets {
        return Err(ApiError::PlainSecret);
    }
    let address = peer.address;
    let principal = match Authorization::decode(value.as_bytes()).ok_or(ApiError::LoginRequired)? {
        Authorization::Basic(name, password) => {
            logins
                .check_password(&name, password.as_bytes(), address)
                .await
        }
        Authorization::Bearer(token) => logins.check_token(token.as_bytes()).await,
    };
    Ok(Client {
        principal: principal.map_err(Box::new)?,
        address,
    })
}

/// Gives a token for a password.
pub(super) async fn log_in(
    access: ClientAccess,
    headers: HeaderMap,
) -> Result<impl IntoResponse, ApiError> {
    let proof = headers
        .get(header::AUTHORIZATION)
        .and_then(|it| Authorization::decode(it.as_bytes()));
    if !matches!(proof, Some(Authorization::Basic(..))) {
        return Err(ApiError::LoginRequired);
    }
    let principal = &access.rights().client().principal;
    let token = access
        .api
        .logins
        .issue_token(principal)
        .await
        .map_err(Box::new)?;
    Ok((
        [(header::CACHE_CONTROL, "no-store")],
        Json(json!({"token": token})),
    ))
}
