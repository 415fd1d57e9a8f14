//! The own keyspaces of users, at the port of another one. Each has a front end of its own, with
//! its own replay, for as long as it is in use.
//!
//! - AUTH-45 A call of a user with an own keyspace is served from that keyspace, or fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Version;
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::Shared;
use http_body_util::BodyExt;
use milonga_frontend_server::login::Logins;
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Host};
use milonga_store::keys::error::EtcdError;
use tokio::sync::oneshot;

use super::access::Access;
use super::replica::Answer;

/// Time without a call after which a keyspace is closed, unless it has work of its own.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// Answers a call of etcd's API.
pub(super) type CallHandler = Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>;

/// The front end of one keyspace.
pub(super) struct OpenKeyspace {
    pub(super) handler: CallHandler,
    /// Its background work. It ends if the keyspace is removed.
    pub(super) work: BoxFuture<'static, ()>,
    /// True while it must stay open without calls.
    pub(super) is_needed: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Opens the keyspace with a name, and creates it if there is none.
pub(super) type KeyspaceOpener =
    Box<dyn Fn(String) -> BoxFuture<'static, Answer<OpenKeyspace>> + Send + Sync>;

pub(super) struct OwnKeyspaces {
    host: Host,
    /// The logins of the port's keyspace.
    logins: Arc<Logins>,
    open: KeyspaceOpener,
    served: Arc<Mutex<BTreeMap<String, ServedKeyspace>>>,
}

#[derive(Clone)]
struct ServedKeyspace {
    handler: Shared<oneshot::Receiver<Answer<CallHandler>>>,
    /// Set by each call, which also holds a clone until its answer has ended.
    is_used: Arc<AtomicBool>,
}

impl OwnKeyspaces {
    pub(super) fn new(host: &Host, logins: &Arc<Logins>, open: KeyspaceOpener) -> Arc<Self> {
        Arc::new(Self {
            host: host.clone(),
            logins: Arc::clone(logins),
            open,
            served: Arc::default(),
        })
    }

    /// The client of a request, if that may be for another keyspace than the port's.
    pub(super) fn client_of(&self, request: &Request) -> Option<Access> {
        if !Access::may_name_user(request) {
            return None;
        }
        let path = request.uri().path();
        let is_grpc = path.starts_with("/etcdserverpb.") && request.version() == Version::HTTP_2;
        // One front end bounds the checks of passwords (AUTH-6).
        let is_login = path.ends_with("/Authenticate") || path.ends_with("/auth/authenticate");
        // Locks and elections in gRPC begin like all paths for JSON.
        ((is_grpc || path.starts_with("/v3")) && !is_login)
            .then(|| Access::of(&self.logins, request))
    }

    /// Answers a call from `keyspace`, which is opened first if need be.
    ///
    /// # Errors
    /// The reason why it could not be opened. The next call tries again.
    pub(super) async fn call(&self, keyspace: String, request: Request) -> Answer<Response> {
        let ServedKeyspace { handler, is_used } = {
            let mut served = self.served.lock();
            let entry = served.entry(keyspace);
            entry.or_insert_with_key(|name| self.start(name)).clone()
        };
        is_used.store(true, Ordering::Relaxed);

        let handler = handler.await.or(Err(EtcdError::Stopping))??;
        let hold = move |error| {
            let _ = &is_used;
            error
        };
        Ok(handler(request)
            .await
            .map(|body| Body::new(body.map_err(hold))))
    }

    /// Opens a keyspace in a task, which outlasts calls that time out, and closes it when idle.
    fn start(&self, name: &str) -> ServedKeyspace {
        let (report, handler) = oneshot::channel();
        let is_used = Arc::<AtomicBool>::default();
        let (opening, used) = ((self.open)(name.to_owned()), Arc::downgrade(&is_used));
        let (served, clock, name) = (
            self.served.clone(),
            self.host.clock.clone(),
            name.to_owned(),
        );

        self.host.tasks.spawn_essential("keyspace", async move {
            let OpenKeyspace {
                handler,
                work,
                is_needed,
            } = match opening.await {
                Ok(opened) => opened,
                Err(error) => {
                    served.lock().remove(&name);
                    return drop(report.send(Err(error)));
                }
            };
            let _ = report.send(Ok(handler));

            let idle = async {
                loop {
                    clock.sleep(IDLE_TIME).await;
                    let is_needed = is_needed();
                    // Under this lock, no call begins.
                    let mut served = served.lock();
                    let has_calls = used.strong_count() > 1;
                    let was_used = (used.upgrade())
                        .is_some_and(|flag| flag.swap(has_calls, Ordering::Relaxed));
                    if !(is_needed || has_calls || was_used) {
                        return served.remove(&name);
                    }
                }
            };
            tokio::select! {
                biased;
                () = work => drop(served.lock().remove(&name)),
                _ = idle => {}
            }
        });

        let handler = handler.shared();
        ServedKeyspace { handler, is_used }
    }

    /// The number of keyspaces that are open.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.served.lock().len()
    }
}
