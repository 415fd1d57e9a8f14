//! A front end on its port: it serves etcd's clients, is listed in the cluster, and drains.

mod authority_mask;

use axum::Router;
use milonga_client::Log;
use milonga_frontend_server::http;
use milonga_frontend_server::listener::ClientListener;
use milonga_frontend_server::registry::{FrontEndRow, keep_listed};
use milonga_host::BoxFuture;
use milonga_objects::{Objects, OpenError};
use milonga_wire::Listener;

use self::authority_mask::with_masked_authority;
use crate::{Frontend, FrontendInfo};

/// A [`Frontend`] with its port. Clients that connect wait until it runs.
pub struct EtcdServer {
    log: Log,
    frontend: Frontend,
    keyspace: String,
    listener: ClientListener,
    url: String,
    listeners: Vec<Listener>,
}

/// The keyspace no longer exists, so its front end has stopped.
#[derive(Debug, thiserror::Error)]
#[error(
    "the keyspace `{0}` was removed, or lost by a forced trim; the next start serves a new one"
)]
pub struct KeyspaceRemoved(String);

impl EtcdServer {
    /// Opens `keyspace` for the clients of `listener`, and creates it if there is none.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(
        log: &Log,
        listener: ClientListener,
        keyspace: &str,
        info: FrontendInfo,
    ) -> Result<Self, OpenError> {
        let logins = listener.login_options().clone();
        let listeners = info.listeners.clone();
        let advertised = info.client_urls().pop();
        Ok(Self {
            log: log.clone(),
            frontend: Frontend::open_for_port(
                log,
                keyspace,
                info,
                logins,
                listener.message_bytes(),
            )
            .await?,
            keyspace: keyspace.to_owned(),
            url: advertised.unwrap_or_else(|| listener.url()),
            listener,
            listeners,
        })
    }

    /// The front end, for imports and health checks.
    pub fn frontend(&self) -> &Frontend {
        &self.frontend
    }

    /// The URL that is advertised to clients.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Serves etcd's API and `others` until `stop`, and then finishes the requests in flight.
    /// Writes the snapshots of the keyspace meanwhile.
    ///
    /// # Errors
    /// [`KeyspaceRemoved`].
    pub fn run(
        self,
        others: Router,
        stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, Result<(), KeyspaceRemoved>> {
        Box::pin(async move {
            let listed = keep_listed(Objects::new(&self.log), || FrontEndRow {
                listeners: self.listeners.clone(),
                ..FrontEndRow::new("etcd", &self.url)
            });
            let mut routes = self.frontend.routes(others);
            routes.others = http::for_local_names(routes.others, &self.listener);
            let stop = async {
                stop.await;
                self.frontend.end_waiting_calls();
            };

            let clock = &self.log.host().clock;
            let served = http::serve(self.listener, routes, with_masked_authority, stop, clock);
            tokio::select! {
                biased;
                () = self.frontend.removed() => Err(KeyspaceRemoved(self.keyspace)),
                () = listed => Ok(()),
                () = self.frontend.retention().run() => Ok(()),
                () = served => Ok(()),
            }
        })
    }
}
