//! The identity of a request's client, and tokens.

use axum::Json;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use milonga_frontend_server::login::{Client, Logins, Peer, Principal};
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;
use serde_json::json;

use super::access::ClientAccess;
use crate::protocol::authorization::Authorization;
use crate::protocol::error::ApiError;

pub(super) const LOGIN_PATH: &str = "/v1/login";

/// The client that the headers prove, or else the one of the connection.
pub(super) async fn identify(
    logins: &Logins,
    peer: &Peer,
    head: &Parts,
) -> Result<Client, ApiError> {
    let value = match head.headers.get(header::AUTHORIZATION) {
        Some(value) if has_logins(logins, peer, head.uri.path()).await? => value,
        Some(_) | None => return Ok(logins.identify(peer).await?),
    };
    if !peer.may_send_secrets {
        return Err(ApiError::PlainSecret);
    }

    let address = peer.address;
    let principal = match Authorization::decode(value.as_bytes()).ok_or(ApiError::LoginRequired)? {
        Authorization::Basic(name, password) => {
            let unauthenticated = UnauthenticatedCalls::of(&head.extensions);
            let _permit = unauthenticated.enter().ok_or(ApiError::TooManyLogins)?;
            logins
                .check_password(&name, password.as_bytes(), address)
                .await
        }
        Authorization::Bearer(token) => logins.check_token(token.as_bytes()).await,
    };
    Ok(peer.client(principal.map_err(Box::new)?))
}

/// False at an open port of a cluster without users, where `Authorization` is meant for a proxy.
async fn has_logins(logins: &Logins, peer: &Peer, path: &str) -> Result<bool, ApiError> {
    // The first user may have just been added.
    if path == LOGIN_PATH {
        return Ok(true);
    }
    let rights = logins.rights(&peer.client(Principal::Anonymous)).await?;
    Ok(rights.requires_login() || !rights.policy().users().is_empty())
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
