//! The limit on the calls of one connection whose client has not logged in.

use std::sync::Arc;

use axum::http::Extensions;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Such calls at a time. When a token ends, each request in flight may log in again.
pub const CALLS_MAX: usize = 128;

/// The places for such calls. Each request has those of its connection as an extension.
#[derive(Clone, Debug)]
pub struct UnauthenticatedCalls(Arc<Semaphore>);

impl Default for UnauthenticatedCalls {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CALLS_MAX)))
    }
}

impl UnauthenticatedCalls {
    /// Takes the places out of a request. One that came without a connection has its own.
    pub fn take_from(extensions: &mut Extensions) -> Self {
        extensions.remove().unwrap_or_default()
    }

    /// A place to keep until the call ends; `None` if all are taken.
    pub fn enter(self) -> Option<OwnedSemaphorePermit> {
        self.0.try_acquire_owned().ok()
    }
}
