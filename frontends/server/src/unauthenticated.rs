//! The limits of an HTTP connection whose client has not logged in.
//!
//! - AUTH-9 A connection is closed unless one of its requests is admitted within 20 seconds.
//!   Requests that are served to all clients, such as checks of health, do not count.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::Extensions;
use milonga_host::Clock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Calls without a login that one connection may have at a time. When a token ends, each request in
/// flight may log in again.
pub const CALLS_MAX: usize = 128;
/// Time that a new connection has for its login, at the port of any front end.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Permits for calls without a login. Each request has those of its connection as an extension.
#[derive(Clone, Debug)]
pub struct UnauthenticatedCalls {
    permits: Arc<Semaphore>,
    was_admitted: Arc<AtomicBool>,
}

impl Default for UnauthenticatedCalls {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(CALLS_MAX)),
            was_admitted: Arc::default(),
        }
    }
}

impl UnauthenticatedCalls {
    /// The permits of a request's connection. One that came without a connection has its own.
    pub fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    /// A permit to keep until the call ends; `None` if all are taken.
    pub fn enter(self) -> Option<OwnedSemaphorePermit> {
        self.permits.try_acquire_owned().ok()
    }

    /// Notes that a request had a valid login, or came to a port that requires none. The connection
    /// may then stay open (AUTH-9).
    pub fn note_admission(&self) {
        self.was_admitted.store(true, Ordering::Relaxed);
    }

    /// Completes after `time`, unless a request has been admitted by then.
    pub(crate) async fn until_overdue(&self, clock: &Clock, time: Duration) {
        clock.sleep(time).await;
        if self.was_admitted.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }
}
