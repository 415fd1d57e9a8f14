//! The handler of all routes for data. It passes a URL's query to the explorer.

use std::sync::Arc;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use milonga_explorer::{ExploreError, Explorer};
use milonga_frontend_server::login::Rights;
use milonga_host::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::context::Console;
use crate::error::ConsoleError;
use crate::permits::RequestPermit;

type ExplorerMethod<Q, P> =
    for<'a> fn(&'a Explorer, &'a Rights, Q) -> BoxFuture<'a, Result<P, ExploreError>>;

/// An answer that keeps the permit of its request until it is sent. Otherwise a client that reads
/// no answers could fill the memory with them.
struct UnsentAnswer {
    json: Vec<u8>,
    _permit: RequestPermit,
    _memory: Arc<usize>,
}

impl AsRef<[u8]> for UnsentAnswer {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

pub(crate) fn explore<Q, P>(method: ExplorerMethod<Q, P>) -> MethodRouter<Console>
where
    Q: DeserializeOwned + Send + 'static,
    P: Serialize + Send + 'static,
{
    get(move |console, rights, permit, uri| answer(method, console, rights, permit, uri))
}

pub(crate) fn parse_query<Q: DeserializeOwned>(uri: &Uri) -> Result<Q, ConsoleError> {
    Ok(serde_urlencoded::from_str(uri.query().unwrap_or_default())?)
}

async fn answer<Q: DeserializeOwned, P: Serialize>(
    method: ExplorerMethod<Q, P>,
    State(console): State<Console>,
    Extension(rights): Extension<Rights>,
    Extension(permit): Extension<RequestPermit>,
    uri: Uri,
) -> Result<Response, ConsoleError> {
    let rights = rights.traced();
    let page = method(&console.explorer, &rights, parse_query(&uri)?).await;
    if matches!(page, Err(ExploreError::Forbidden)) {
        rights.deny_traced();
    }

    let page = page?;
    let json = serde_json::to_vec(&page).expect("pages have only strings as keys");
    drop(page);

    let memory = console
        .answers
        .lock()
        .reserve(json.len())
        .ok_or(ExploreError::Busy)?;

    // A slow query may have read records from after a revocation (CONSOLE-3). The page asks again.
    let after = console
        .logins
        .rights(rights.client())
        .await
        .map_err(|_| ConsoleError::UsersUnreadable)?;
    if !after.is_admitted() || after.policy().revision() != rights.policy().revision() {
        return Err(ExploreError::Busy.into());
    }

    let body = Bytes::from_owner(UnsentAnswer {
        json,
        _permit: permit,
        _memory: memory,
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}
