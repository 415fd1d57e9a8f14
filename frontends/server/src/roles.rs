//! The clients that no front end serves. Pure.

use std::sync::Arc;

use axum::http::{Request, header};
use milonga_wire::Role;

use crate::login::{CertifiedName, Peer};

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

/// Checks that the sender of `request` is neither a page nor a server.
///
/// # Errors
/// [`RefusedClient`].
pub fn check_client<B>(request: &Request<B>) -> Result<(), RefusedClient> {
    if request.headers().contains_key(header::ORIGIN) {
        return Err(RefusedClient::BrowserPage);
    }
    let peer = request.extensions().get::<Arc<Peer>>();
    match peer.and_then(|it| it.certificate.as_ref()) {
        Some(CertifiedName::Member(caller)) if !caller.may(Role::Reader) => {
            Err(RefusedClient::Server)
        }
        Some(_) | None => Ok(()),
    }
}
