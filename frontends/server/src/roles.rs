//! The rights of a front end's clients. Pure.
//!
//! A front end writes with its own certificate, so the servers of the log cannot check its clients.

use std::sync::Arc;

use axum::http::{Request, header};
use milonga_wire::{Caller, Role, StreamId};

/// A client that is not served at all.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RefusedClient {
    /// A page in a browser. Any page that a user of this machine opens could write, though it could
    /// not read the answer.
    #[error("pages in a browser are not served; call from a program that sends no `Origin`")]
    BrowserPage,
    /// The holder of a server's certificate, which is for the log's own protocol.
    #[error("a server's certificate is not for clients; issue one with `--role writer`")]
    Server,
}

/// Checks that the sender of `request` may read at least.
///
/// # Errors
/// [`RefusedClient`].
pub fn check_client<B>(request: &Request<B>) -> Result<(), RefusedClient> {
    if request.headers().contains_key(header::ORIGIN) {
        return Err(RefusedClient::BrowserPage);
    }
    check_caller(request.extensions().get::<Arc<Caller>>().map(Arc::as_ref))
}

/// Checks that a client's certificate, if it has one, permits reads.
///
/// # Errors
/// [`RefusedClient::Server`].
pub fn check_caller(caller: Option<&Caller>) -> Result<(), RefusedClient> {
    match caller {
        Some(caller) if !caller.may(Role::Reader) => Err(RefusedClient::Server),
        Some(_) | None => Ok(()),
    }
}

/// True if `caller` may append a record of all `streams`. A writer that is limited to some streams
/// may not append a record of none.
pub fn may_append(caller: &Caller, streams: &[StreamId]) -> bool {
    caller.may(Role::Writer)
        && (!streams.is_empty() || caller.streams.is_empty())
        && streams.iter().all(|stream| caller.may_write_to(*stream))
}
