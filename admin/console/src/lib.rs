//! The dashboard: a web page with live cluster status.
//!
//! One watcher observes the cluster every second for all viewers; a slow viewer skips observations.
//! Plain HTTP and read-only; all files are in the binary.

mod watcher;

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::stream;
use milonga_frontend_server::http::is_this_machine;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

pub use self::watcher::{ClusterView, Watcher};

/// Most pages open at a time.
const VIEWERS_MAX: usize = 1_000;
/// Only own scripts and styles, none inline, and no framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The newest observation, as JSON.
pub type DashboardViews = watch::Receiver<Arc<str>>;

#[derive(Clone)]
struct DashboardState {
    views: DashboardViews,
    viewers: Arc<Semaphore>,
    /// The page is served on the loopback address.
    is_local: bool,
}

/// Serves the page on `listener` while it is polled.
///
/// # Errors
/// I/O errors of the listener.
pub async fn serve(listener: TcpListener, views: DashboardViews) -> std::io::Result<()> {
    let shared = DashboardState {
        views,
        viewers: Arc::new(Semaphore::new(VIEWERS_MAX)),
        is_local: listener.local_addr()?.ip().is_loopback(),
    };
    axum::serve(listener, routes(shared)).await
}

fn routes(shared: DashboardState) -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(move || async move { ([(header::CONTENT_TYPE, kind)], text) })
    };
    Router::new()
        .route(
            "/",
            file("text/html; charset=utf-8", include_str!("page.html")),
        )
        .route(
            "/page.css",
            file("text/css; charset=utf-8", include_str!("page.css")),
        )
        .route(
            "/page.js",
            file("text/javascript; charset=utf-8", include_str!("page.js")),
        )
        .route("/events", get(events))
        .route("/status.json", get(status))
        .route("/livez", get(|| async { "alive\n" }))
        .fallback(|| async { (StatusCode::NOT_FOUND, "not found; the page is at /\n") })
        .layer(middleware::from_fn_with_state(shared.clone(), guard))
        .with_state(shared)
}

/// Rejects foreign host names on the loopback address: a website could let its name resolve to this
/// machine and read the page through the user's browser.
async fn guard(State(shared): State<DashboardState>, request: Request, next: Next) -> Response {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    if shared.is_local && !is_this_machine(host) {
        let why = format!(
            "host `{host}` is not allowed; expected `localhost` or an address; for other names, listen on a network address\n"
        );
        return (StatusCode::FORBIDDEN, why).into_response();
    }
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, header::HeaderValue::from_static(value));
    }
    response
}

async fn status(State(shared): State<DashboardState>) -> Response {
    let view = Arc::clone(&shared.views.borrow());
    (
        [(header::CONTENT_TYPE, "application/json")],
        view.to_string(),
    )
        .into_response()
}

/// Sends the newest observation, then each new one.
async fn events(State(shared): State<DashboardState>) -> Response {
    let Ok(permit) = shared.viewers.try_acquire_owned() else {
        let why = format!("{VIEWERS_MAX} pages are open already; close one\n");
        return (StatusCode::SERVICE_UNAVAILABLE, why).into_response();
    };
    let mut views = shared.views;
    views.mark_changed();
    let events = stream::unfold((views, permit), |(mut views, permit)| async move {
        views.changed().await.ok()?;
        let view = Arc::clone(&views.borrow_and_update());
        let event = Event::default().data(view);
        Some((Ok::<_, Infallible>(event), (views, permit)))
    });
    Sse::new(events)
        .keep_alive(KeepAlive::default())
        .into_response()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    async fn start() -> (SocketAddr, watch::Sender<Arc<str>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (newest, views) = watch::channel(Arc::from("{\"term\":1}"));
        tokio::spawn(serve(listener, views));
        (address, newest)
    }

    async fn ask(address: SocketAddr, head: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("{head}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    async fn answer(address: SocketAddr, head: &str) -> String {
        let mut text = String::new();
        ask(address, head)
            .await
            .read_to_string(&mut text)
            .await
            .unwrap();
        text
    }

    async fn until(stream: &mut TcpStream, text: &str) {
        let mut read = vec![];
        while !String::from_utf8_lossy(&read).contains(text) {
            assert!(
                stream.read_buf(&mut read).await.unwrap() > 0,
                "ended before {text}"
            );
        }
    }

    #[tokio::test]
    async fn viewers_get_the_newest_observation_and_all_later_ones() {
        let (address, newest) = start().await;
        newest.send_replace(Arc::from("{\"term\":2}"));
        let mut stream = ask(address, "GET /events HTTP/1.1\r\nHost: localhost").await;
        until(&mut stream, "data: {\"term\":2}").await;
        newest.send_replace(Arc::from("{\"term\":3}"));
        until(&mut stream, "data: {\"term\":3}").await;
        let status = answer(address, "GET /status.json HTTP/1.1\r\nHost: localhost:1").await;
        assert!(status.ends_with("{\"term\":3}"), "{status}");
    }

    #[tokio::test]
    async fn the_dashboard_serves_its_own_page_and_nothing_else() {
        let (address, _newest) = start().await;
        for (head, status) in [
            ("GET / HTTP/1.1\r\nHost: 127.0.0.1:80", "200"),
            ("GET /page.js HTTP/1.1\r\nHost: [::1]:80", "200"),
            ("GET /../../etc/passwd HTTP/1.1\r\nHost: localhost", "404"),
            ("GET /%2e%2e/etc/passwd HTTP/1.1\r\nHost: localhost", "404"),
            ("POST / HTTP/1.1\r\nHost: localhost", "405"),
            ("GET /events HTTP/1.1\r\nHost: evil.example", "403"),
            (
                "GET /status.json HTTP/1.1\r\nHost: 1.evil.example:80",
                "403",
            ),
        ] {
            let answer = answer(address, head).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status}")),
                "{head}: {answer}"
            );
        }
    }
}
