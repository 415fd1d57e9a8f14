//! Peers that are known by name (QUIC-8), with a name server in memory.

use std::io;
use std::sync::mpsc;

use super::*;

type LookupResult = io::Result<Vec<SocketAddr>>;

/// A client whose lookups each wait until the test sends their result.
fn client_of(cluster: &Cluster) -> (Node, mpsc::Sender<LookupResult>) {
    let (results, sent) = mpsc::channel();
    let sent = Mutex::new(sent);
    let options = TransportOptions {
        names: NameCache::new(move |_| sent.lock().unwrap().recv().unwrap_or(Ok(vec![]))),
        ..TransportOptions::default()
    };
    let client = Node::new(options, cluster.credentials(Role::Reader, "r"));
    (client, results)
}

fn by_name() -> Peer {
    Peer::at("db-1.invalid:7000".parse().unwrap(), None)
}

/// Regression: with lookups of five seconds, the survivors of a failure could not connect.
#[tokio::test]
async fn the_last_address_serves_while_a_lookup_hangs_and_after_one_has_failed() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let handle = server.serve(Arc::new(Echo)).await;
    let (client, results) = client_of(&cluster);
    results.send(Ok(vec![handle.local_address()])).unwrap();
    client.probe(&by_name(), number(1)).await.unwrap();

    client.transport.reconnect(&by_name());
    client.probe(&by_name(), number(2)).await.unwrap();

    results.send(Err(io::ErrorKind::TimedOut.into())).unwrap();
    client.transport.reconnect(&by_name());
    client.probe(&by_name(), number(3)).await.unwrap();
}

/// A pod gets another address at each start.
#[tokio::test]
async fn an_attempt_moves_on_to_the_address_that_its_lookup_finds() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let handle = server.serve(Arc::new(Echo)).await;
    let former = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (client, results) = client_of(&cluster);
    results
        .send(Ok(vec![former.local_addr().unwrap()]))
        .unwrap();
    let (to, names) = (by_name(), &client.transport.pool.options.names);
    names.await_lookup(&to.address).await;

    let (response, ()) = tokio::join!(client.probe(&to, number(1)), async {
        former.readable().await.unwrap();
        results.send(Ok(vec![handle.local_address()])).unwrap();
    });

    assert_eq!(response.unwrap().payload, number(1));
}

#[tokio::test(start_paused = true)]
async fn the_first_lookup_may_outlast_the_timeout_of_a_connection() {
    let (client, results) = client_of(&Cluster::new(1));
    let (to, pool) = (by_name(), &client.transport.pool);
    let round_trip = Arc::default();
    let mut attempt = Box::pin(pool.dial(&to, &round_trip));

    let timeout = pool.options.connect_within;
    assert!(pool.clock.within(10 * timeout, &mut attempt).await.is_err());
    results.send(Err(io::Error::other("no such name"))).unwrap();

    let why = attempt.await.err().unwrap().to_call_error(&to).to_string();
    assert!(why.ends_with("cannot be resolved: no such name"), "{why}");
}
