//! HTTP/1.1 and HTTP/2 on the port of a front end, until it drains.

use std::convert::Infallible;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{self, StatusCode, Version, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use futures_util::future::{FutureExt, TryFutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use milonga_host::{BoxFuture, Clock};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tower::{Service, ServiceExt, service_fn};

use crate::answers::count_answer;
use crate::listener::{ClientListener, ClientStream, serve_while_trusted};
use crate::login::{Peer, TokenCache};
use crate::unauthenticated::{LOGIN_TIMEOUT, UnauthenticatedCalls};

/// Requests and streams of one connection at a time. Each watch and each waiting lock may need a
/// stream.
const STREAMS_MAX: u32 = 1 << 16;
/// Bytes of a connection's requests that may wait. The HTTP/2 library ends a connection if small
/// messages that wait would fill half of it with 256 bytes each: clients renew all their leases at
/// once.
const WINDOW_BYTES: u32 = 64 << 20;
/// Time for the requests in flight during a graceful shutdown. Streams over JSON never end by
/// themselves.
const DRAIN: Duration = Duration::from_secs(1);
/// Time for the requests in flight when the login is overdue. They may be waiting for the log.
const LOGIN_GRACE: Duration = Duration::from_secs(15);

/// Serves `routes` until `stop`, and then gives the requests in flight a second to finish.
///
/// Requests carry their connection's `Arc<Peer>`, [`UnauthenticatedCalls`] and [`TokenCache`].
/// `adapt` may wrap each connection before it is read. `axum::serve` would allow only 200 streams
/// on each.
///
/// On one thread, connections are not spawned.
/// Hundreds of requests that are answered together would run before a
/// task that writes the answers, and the client would wait for all of them. The runtime polls its
/// main future after a few dozen tasks.
pub async fn serve<R, S>(
    mut listener: ClientListener,
    routes: R,
    adapt: fn(ClientStream) -> S,
    stop: impl Future<Output = ()>,
    clock: &Clock,
) where
    R: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    R::Future: Send,
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut server = Builder::new(TokioExecutor::new());
    // gRPC clients need no date header, which costs 5 % of the time.
    let mut http2 = server.http2();
    http2
        .max_concurrent_streams(STREAMS_MAX)
        // By default, 21 requests that time out together end the connection, and all its writes.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .initial_connection_window_size(WINDOW_BYTES)
        .auto_date_header(false);

    let mut stop = pin!(stop);
    let draining = CancellationToken::new();
    let mut connections = FuturesUnordered::new();
    loop {
        let client = tokio::select! {
            biased;
            // First, or new clients could starve existing connections.
            Some(()) = connections.next() => continue,
            () = &mut stop => break,
            client = listener.accept() => client,
        };

        let peer = client.peer;
        let unauthenticated = UnauthenticatedCalls::default();
        let login = unauthenticated.clone();
        let tokens = TokenCache::default();
        let routes = routes.clone();
        let routes = service_fn(move |request: http::Request<_>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(peer.clone());
            request.extensions_mut().insert(unauthenticated.clone());
            request.extensions_mut().insert(tokens.clone());

            let (peer, may_write) = (peer.clone(), !request.method().is_safe());
            let answered = routes.clone().oneshot(request);
            answered.map_ok(move |response| count_answer(&peer, response, may_write))
        });

        let (server, clock) = (server.clone(), clock.clone());
        let draining = draining.child_token();
        connections.push(confined(async move {
            let service = TowerToHyperService::new(routes);
            let stream = TokioIo::new(adapt(client.stream));
            let serving = async {
                let mut connection = pin!(server.serve_connection(stream, service));
                tokio::select! {
                    biased;
                    ended = &mut connection => return ended,
                    () = draining.cancelled() => {}
                    () = login.until_overdue(&clock, LOGIN_TIMEOUT) => {}
                }

                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    biased;
                    ended = connection => ended,
                    () = login.until_overdue(&clock, LOGIN_GRACE) => Ok(()),
                }
            };
            serve_while_trusted(client.distrusted, client.address, serving).await;
        }));
    }

    drop(listener);
    draining.cancel();
    let _ = clock.within(DRAIN, connections.count()).await;
}

/// Like [`serve`], for plain routes. Not generic, so that their HTTP server is compiled once.
pub fn serve_router<'a>(
    listener: ClientListener,
    routes: Router,
    stop: BoxFuture<'a, ()>,
    clock: &'a Clock,
) -> BoxFuture<'a, ()> {
    Box::pin(serve(listener, routes, std::convert::identity, stop, clock))
}

/// Confines a panic, which has been reported, to one connection.
async fn confined(serving: impl Future<Output = ()> + Send + 'static) {
    if Handle::try_current().is_ok_and(|runtime| runtime.metrics().num_workers() > 1) {
        let _ = AbortOnDropHandle::new(tokio::spawn(serving)).await;
    } else {
        let _ = AssertUnwindSafe(serving).catch_unwind().await;
    }
}

/// Makes `routes` refuse other names for this machine, at the listeners that trust clients for
/// being local. A website could let its own name resolve to it, and read through the browser.
pub fn for_local_names(routes: Router, listener: &ClientListener) -> Router {
    let local: Arc<[_]> = listener.local_listeners().into();
    if local.is_empty() {
        return routes;
    }

    routes.layer(from_fn(move |request: Request, next: Next| {
        let peer = request.extensions().get::<Arc<Peer>>();
        let is_local = peer.is_none_or(|it| local.contains(&it.listener));
        async move {
            if is_local {
                refuse_other_names(request, next).await
            } else {
                next.run(request).await
            }
        }
    }))
}

/// Browsers use plain HTTP/1.1; etcd clients send odd names with HTTP/2.
async fn refuse_other_names(request: Request, next: Next) -> Response {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    if request.version() == Version::HTTP_2 || host.is_none_or(is_this_machine) {
        return next.run(request).await;
    }
    let why = "expected `localhost` or an address as the host; let a proxy send that, or listen with --tls";
    (StatusCode::FORBIDDEN, Json(json!({"error": why}))).into_response()
}

/// Tells whether `host`, as sent by a browser, is an address or `localhost`.
pub fn is_this_machine(host: &str) -> bool {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    name == "localhost"
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All connections are served by one future, which the panic would end.
    #[test]
    fn a_panic_in_one_connection_ends_no_other() {
        let ended = confined(async { panic!("in a handler") }).now_or_never();
        assert!(ended.is_some());
    }
}
