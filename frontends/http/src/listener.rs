//! The API on a port of its own: it serves clients, is listed in the cluster, and drains.

use std::sync::Arc;

use milonga_client::Log;
use milonga_frontend_server::http;
use milonga_frontend_server::listener::ClientListener;
use milonga_frontend_server::registry::{FrontEndRow, keep_listed};
use milonga_frontend_server::request_memory::RequestMemory;
use milonga_host::BoxFuture;
use milonga_objects::Objects;
use milonga_store::DEFAULT_KEYSPACE;
use milonga_store::transaction::{Transactor, TransactorLifetime};

use crate::protocol::error::ApiError;
use crate::service::routes::log_routes;

/// A front end that serves only the log's HTTP API. Clients that connect wait until it runs.
pub struct HttpServer {
    log: Log,
    listener: ClientListener,
    url: String,
    transactor: Arc<Transactor>,
}

impl HttpServer {
    /// Creates a front end for the clients of `listener`. The cluster's status lists it under the
    /// `advertised` URL, or under that of the listener.
    pub fn new(log: &Log, listener: ClientListener, advertised: Option<String>) -> Self {
        let objects = Objects::new(log);
        let transactor = Transactor::new(&objects, DEFAULT_KEYSPACE, TransactorLifetime::Server);
        Self {
            transactor: Arc::new(transactor),
            log: log.clone(),
            url: advertised.unwrap_or_else(|| listener.url()),
            listener,
        }
    }

    /// The URL under which the front end is listed.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The runner of its clients' transactions, for metrics.
    pub fn transactor(&self) -> &Arc<Transactor> {
        &self.transactor
    }

    /// Serves clients until `stop`, and then finishes the requests in flight.
    pub fn run(self, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let clock = &self.log.host().clock;
            let listed = keep_listed(Objects::new(&self.log), || {
                FrontEndRow::new("http", &self.url)
            });
            let api = log_routes(
                &self.log,
                &RequestMemory::new(self.listener.message_bytes(), clock),
                self.listener.login_options().clone(),
                Some(self.transactor.clone()),
            )
            .fallback(|| async { ApiError::NoPath });
            let routes = http::for_local_names(api, &self.listener);

            tokio::select! {
                biased;
                () = listed => {}
                () = http::serve_router(self.listener, routes, stop, clock) => {}
            }
        })
    }
}
