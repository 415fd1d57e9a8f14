//! Connections to a peer that comes back (QUIC-9).

use super::*;

/// Calls a server whose datagrams wait for `away`, and are then `delivered` or dropped. Returns the
/// simulated time from then to the reply, and the round trip that the client has measured.
async fn call_across(away: Duration, delivered: bool) -> (Duration, Duration) {
    let options = TransportOptions::default();
    let (server, client, ether) = Cluster::new(1).simulated_as(Role::Control, &options);
    let handle = server.serve(Arc::new(Echo)).await;
    let (to, clock) = (peer(&handle, None, None), &client.transport.pool.clock);
    let from = SocketAddr::from(([10, 0, 0, 2], 7_000));
    *ether.slow.lock().unwrap() = Some((from, VecDeque::new()));
    let come_back = async {
        clock.sleep(away).await;
        let (_, held) = ether.slow.lock().unwrap().take().unwrap();
        for (to, datagram) in held.into_iter().filter(|_| delivered) {
            ether.deliver(from, to, datagram);
        }
        clock.now()
    };

    let (reply, back_at) = tokio::join!(client.probe(&to, number(0)), come_back);

    reply.unwrap();
    let round_trip = client.transport.round_trip(&to).unwrap();
    (clock.now().since(back_at), round_trip)
}

/// Regression: its next failure was confirmed only after six such round trips.
#[tokio::test(start_paused = true)]
async fn the_pause_of_a_peer_does_not_count_as_distance() {
    let (_, round_trip) = call_across(Duration::from_secs(2), true).await;

    assert!(round_trip < Duration::from_millis(100), "{round_trip:?}");
}

/// Regression: a machine that died seconds after a pause was removed only after three more.
#[tokio::test(start_paused = true)]
async fn a_stall_of_an_open_connection_is_soon_forgotten() {
    let (server, client, ether) = Cluster::new(1).simulated(&TransportOptions::default());
    let handle = server.serve(Arc::new(Echo)).await;
    let (to, clock) = (peer(&handle, None, None), &client.transport.pool.clock);
    client.probe(&to, number(0)).await.unwrap();
    let from = SocketAddr::from(([10, 0, 0, 1], 7_000));
    *ether.slow.lock().unwrap() = Some((from, VecDeque::new()));
    let come_back = async {
        clock.sleep(Duration::from_millis(200)).await;
        let (_, held) = ether.slow.lock().unwrap().take().unwrap();
        for (to, datagram) in held {
            ether.deliver(from, to, datagram);
        }
    };
    let (reply, ()) = tokio::join!(client.probe(&to, number(1)), come_back);
    reply.unwrap();
    let round_trip_after = async |ms| {
        clock.sleep(Duration::from_millis(ms)).await;
        client.transport.round_trip(&to).unwrap()
    };

    let (stalled, rested) = (round_trip_after(100).await, round_trip_after(500).await);

    assert!(rested * 4 < stalled, "{stalled:?}, then {rested:?}");
}

#[tokio::test(start_paused = true)]
async fn a_link_that_comes_back_is_used_within_half_a_second() {
    let (wait, _) = call_across(Duration::from_millis(1_050), false).await;

    assert!(wait < Duration::from_millis(500), "{wait:?}");
}

/// Regression: the client had paused, and its calls then waited for six times that pause.
#[tokio::test(start_paused = true)]
async fn a_handshake_that_spans_a_pause_gives_its_calls_no_more_time() {
    let (server, client, ether) = Cluster::new(1).simulated(&TransportOptions::default());
    let handle = server.serve(Arc::new(Echo)).await;
    let clock = &client.transport.pool.clock;
    let (known, new) = (peer(&handle, None, None), peer(&handle, Some("s"), None));
    client.probe(&known, number(0)).await.unwrap();
    let from = SocketAddr::from(([10, 0, 0, 1], 7_000));
    *ether.slow.lock().unwrap() = Some((from, VecDeque::new()));

    client.transport.pool.find_or_dial(&new);
    clock.sleep(Duration::from_secs(2)).await;
    let held = std::mem::take(&mut ether.slow.lock().unwrap().as_mut().unwrap().1);
    for (to, datagram) in held {
        ether.deliver(from, to, datagram);
    }
    clock.sleep(Duration::from_millis(10)).await;

    let round_trip = client.transport.round_trip(&new).unwrap();
    assert!(round_trip < Duration::from_millis(100), "{round_trip:?}");
}

/// Regression: one was reset in each 20 ms, so appends stopped again when a machine had returned.
#[tokio::test(start_paused = true)]
async fn all_connections_to_an_earlier_process_are_reset_at_once() {
    let (server, client, ether) = Cluster::new(1).simulated(&TransportOptions::default());
    let _handle = server.serve(Arc::new(Echo)).await;
    let [to, from] = [1, 9].map(|host| SocketAddr::from(([10, 0, 0, host], 7_000)));

    for connection in 0..30 {
        let short_header = 0x40;
        let packet = [&[short_header][..], &[connection; 99]].concat();
        ether.deliver(from, to, packet);
    }
    let clock = &client.transport.pool.clock;
    clock.sleep(Duration::from_millis(1)).await;

    assert_eq!(ether.log.lock().unwrap().len(), 30);
}

/// QUIC-10. Regression: a machine that was short of processor time never answered after a pause.
#[tokio::test(start_paused = true)]
async fn a_server_that_wakes_up_answers_the_newest_handshake_first() {
    let (server, client, ether) = Cluster::new(1).simulated(&TransportOptions::default());
    let handle = server.serve(Arc::new(Echo)).await;
    let (to, pool) = (peer(&handle, None, None), &client.transport.pool);
    let from = SocketAddr::from(([10, 0, 0, 2], 7_000));
    *ether.slow.lock().unwrap() = Some((from, VecDeque::new()));
    let handshakes = futures_util::stream::FuturesUnordered::new();
    for age in (0..10).rev() {
        let connected = pool.connect(&to, handle.local_address(), Arc::default());
        handshakes.push(async move { connected.await.map(|_| age).ok() });
        pool.clock.sleep(Duration::from_millis(1)).await;
    }

    let (_, held) = ether.slow.lock().unwrap().take().unwrap();
    for (to, datagram) in held {
        ether.deliver(from, to, datagram);
    }

    let ages: Vec<_> = futures_util::StreamExt::collect(handshakes).await;
    assert_eq!(ages, Vec::from_iter((0..10).map(Some)));
}

/// Regression: a machine that was short of processor time answered them for seconds after a pause.
#[tokio::test(start_paused = true)]
async fn attempts_at_one_socket_share_their_repeated_handshakes() {
    let options = TransportOptions::default();
    let (server, client, ether) = Cluster::new(1).simulated_as(Role::Control, &options);
    let handle = server.serve(Arc::new(Echo)).await;
    let clock = &client.transport.pool.clock;
    let peers = [None, Some("s")]
        .map(|name| [None, Some(ServerKind::LogUnit)].map(|kind| peer(&handle, name, kind)));
    let from = SocketAddr::from(([10, 0, 0, 2], 7_000));
    *ether.slow.lock().unwrap() = Some((from, VecDeque::new()));
    let come_back = async {
        clock.sleep(Duration::from_millis(2_400)).await;
        ether.slow.lock().unwrap().take();
        (
            client.transport.pool.endpoint.open_connections(),
            clock.now(),
        )
    };
    let calls = (peers.iter().flatten()).map(|to| client.probe(to, number(0)));

    let (replies, (handshakes, back_at)) =
        tokio::join!(futures_util::future::join_all(calls), come_back);

    assert!(replies.iter().all(Result::is_ok));
    assert_eq!(handshakes, 4 + 4);
    assert!(clock.now().since(back_at) < Duration::from_millis(200));
}

/// Regression: the return of a unit failed, and appends waited for the next attempt.
#[tokio::test(start_paused = true)]
async fn a_new_connection_ends_the_idle_ones_to_an_earlier_process() {
    let (server, client, ether) = Cluster::new(1).simulated(&TransportOptions::default());
    let handle = server.serve(Arc::new(Echo)).await;
    let (idle, busy) = (peer(&handle, None, None), peer(&handle, Some("s"), None));
    let clock = client.transport.pool.clock.clone();
    client.probe(&idle, number(0)).await.unwrap();
    // Until its last acknowledgement is sent, the connection would be reset without a ping.
    clock.sleep(Duration::from_secs(2)).await;

    let address = handle.local_address();
    let credentials = server.transport.pool.credentials.clone();
    *ether.slow.lock().unwrap() = Some((address, VecDeque::new()));
    drop((handle, server));
    clock.sleep(Duration::from_secs(2)).await;
    ether.slow.lock().unwrap().take();
    let (tasks, options) = (Tasks::new(), TransportOptions::default());
    let (socket, random) = (Arc::new(Plug(address, ether)), Random::seeded(3));
    let transport =
        Transport::over_socket(socket, options, credentials, clock.clone(), random, &tasks);
    let transport = transport.unwrap();
    let restarted = Node { transport, tasks };
    let _handle = restarted.serve(Arc::new(Echo)).await;

    client.probe(&busy, number(1)).await.unwrap();
    clock.sleep(Duration::from_millis(10)).await;

    client.probe(&idle, number(2)).await.unwrap();
}
