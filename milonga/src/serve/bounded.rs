//! Serves the admin endpoint with a limited number and lifetime of connections. Clients need no
//! certificate there and must not use up the descriptors that a server needs for its files.

use std::collections::VecDeque;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use milonga_host::Clock;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Concurrent connections; above that, the oldest ends.
const CONNECTIONS_MAX: usize = 64;
/// Lifetime of a connection, longer than any answer takes.
pub(super) const LIFETIME: Duration = Duration::from_secs(10);

/// Serves every connection in a task, which ends after `lifetime`.
pub(super) async fn serve(
    mut listener: TcpListener,
    routes: Router,
    clock: Clock,
    lifetime: Duration,
) {
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    let server = Builder::new(TokioExecutor::new());
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        connections.retain(|task| !task.is_finished());
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            // Its descriptor is closed then.
            let _ = oldest.await;
        }
        let server = server.clone();
        let clock = clock.clone();
        let service = TowerToHyperService::new(routes.clone());
        connections.push_back(tokio::spawn(async move {
            let served = server.serve_connection(TokioIo::new(stream), service);
            // A client that leaves or is too slow needs no answer.
            let _ = clock.within(lifetime, served).await;
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    async fn start(lifetime: Duration) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = Router::new().route("/", get(|| async { "here" }));
        tokio::spawn(serve(listener, routes, Clock::real(), lifetime));
        address
    }

    /// Fails instead of waiting forever.
    async fn read_all(stream: &mut TcpStream) -> String {
        let mut answer = String::new();
        let clock = Clock::real();
        let _ = clock
            .within(Duration::from_secs(20), stream.read_to_string(&mut answer))
            .await
            .expect("the connection ends");
        answer
    }

    /// Regression: idle connections used up all descriptors, and the log unit could not open its
    /// next data file. With a limit, they delayed health checks.
    #[tokio::test]
    async fn idle_connections_give_way_to_new_ones() {
        let address = start(Duration::from_secs(3_600)).await;
        let mut idle = vec![];
        for _ in 0..CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }

        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.unwrap();

        assert!(read_all(&mut stream).await.ends_with("here"));
        assert_eq!(read_all(&mut idle[0]).await, "");
    }

    #[tokio::test]
    async fn an_idle_connection_ends() {
        let address = start(Duration::from_millis(50)).await;
        let mut idle = TcpStream::connect(address).await.unwrap();
        assert_eq!(read_all(&mut idle).await, "");
    }
}
