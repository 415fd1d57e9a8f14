//! Tests of the whole stack, on loopback sockets and on a simulated one.

mod names;
mod returns;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use milonga_certs::{CertificatePair, Validity, new_authority, sign};
use milonga_wire::{
    Address, Caller, ClusterId, FORMAT_VERSION, Frame, Payload, Refusal, Reply, ReplyHead, Request,
    RequestHead, Role, ServerKind, Term, UnitReply, UnitRequest,
};
use tokio::task::JoinSet;

use super::client::connection::SILENCE_CHECK_EVERY;
use super::client::pool::PeerLookup;
use super::close::explain_close;
use super::*;
use crate::net::{NetworkRequest, NetworkResponse};
use crate::tls::CredentialTexts;
use crate::{
    CallError, Clock, Credentials, Network, Peer, Random, Responder, Service, TaskPanic, Tasks,
};

const LONG: Duration = Duration::from_secs(20);
const DAY_MS: u64 = 86_400_000;

/// A certificate authority, with the validity of its certificates.
struct Cluster {
    id: ClusterId,
    authority: CertificatePair,
    valid: Validity,
}

impl Cluster {
    fn new(id: u8) -> Self {
        let id = ClusterId([id; 16]);
        let from_ms = Clock::real().wall_ms();
        let valid = Validity { from_ms, days: 30 };
        let authority = new_authority(id, valid).unwrap();
        Self {
            id,
            authority,
            valid,
        }
    }

    fn leaf(&self, role: Role, name: &str) -> CertificatePair {
        let cluster = self.id;
        let name = name.parse().unwrap();
        let caller = Caller::new(cluster, role, name);
        sign(&self.authority, &caller, &[], self.valid).unwrap()
    }

    fn credentials(&self, role: Role, name: &str) -> Credentials {
        credentials(
            &self.leaf(role, name),
            &self.authority.certificate,
            &Clock::real(),
        )
    }

    fn node(&self, role: Role, name: &str) -> Node {
        Node::new(TransportOptions::default(), self.credentials(role, name))
    }

    /// A server and a client on a network in memory. For tests with short timeouts, which a busy
    /// machine would miss; needs a paused clock.
    fn simulated(&self, options: &TransportOptions) -> (Node, Node, Arc<Ether>) {
        self.simulated_as(Role::Writer, options)
    }

    fn simulated_as(&self, role: Role, options: &TransportOptions) -> (Node, Node, Arc<Ether>) {
        let ether = Arc::new(Ether::default());
        let clock = Clock::simulated(0, self.valid.from_ms + DAY_MS);
        let node = |host: u8, role, name: &str| {
            let address = SocketAddr::from(([10, 0, 0, host], 7_000));
            let leaf = self.leaf(role, name);
            let credentials = credentials(&leaf, &self.authority.certificate, &clock);
            let tasks = Tasks::new();
            let socket = Arc::new(Plug(address, ether.clone()));
            let options = options.clone();
            let random = Random::seeded(u64::from(host));
            let transport =
                Transport::over_socket(socket, options, credentials, clock.clone(), random, &tasks);
            Node {
                transport: transport.unwrap(),
                tasks,
            }
        };
        let server = node(1, Role::Server, "s");
        let client = node(2, role, "w");
        (server, client, ether)
    }
}

fn credentials(leaf: &CertificatePair, authorities: &str, clock: &Clock) -> Credentials {
    let texts = CredentialTexts {
        certificate: &leaf.certificate,
        key: &leaf.key,
        authorities,
    };
    Credentials::from_pem(texts, clock).unwrap()
}

struct Node {
    transport: Transport,
    tasks: Tasks,
}

impl Node {
    fn new(options: TransportOptions, credentials: Credentials) -> Self {
        let tasks = Tasks::new();
        let clock = Clock::real();
        let random = Random::real();
        let transport = Transport::bind(options, credentials, clock, random, &tasks).unwrap();
        Self { transport, tasks }
    }

    async fn serve(&self, service: Arc<dyn Service>) -> ServerHandle {
        let listen = "127.0.0.1:0".parse().unwrap();
        self.transport.serve(&listen, service).await.unwrap()
    }

    async fn probe(&self, peer: &Peer, payload: Payload) -> Result<NetworkResponse, CallError> {
        self.transport.call(peer, probe(payload), LONG).await
    }

    async fn refused(&self, peer: &Peer) -> String {
        match self.probe(peer, Payload::new()).await {
            Err(CallError::NotSent { why, .. } | CallError::Untrusted { why, .. }) => why,
            other => panic!("expected NotSent, got {other:?}"),
        }
    }
}

fn peer(server: &ServerHandle, name: Option<&str>, kind: Option<ServerKind>) -> Peer {
    Peer {
        name: name.map(|name| name.parse().unwrap()),
        address: server.local_address().to_string().parse().unwrap(),
        kind,
    }
}

fn probe(payload: Payload) -> NetworkRequest {
    NetworkRequest {
        head: RequestHead {
            id: 0,
            cluster: ClusterId([1; 16]),
            to: None,
            term: Term(0),
            request: Request::Unit(UnitRequest::Probe),
        },
        payload,
    }
}

fn number(n: u64) -> Payload {
    n.to_le_bytes().to_vec().into()
}

/// Answers at once with the received payload.
struct Echo;

impl Service for Echo {
    fn serve(&self, _: &Caller, request: NetworkRequest, respond: Responder) {
        respond.send_with(Ok(Reply::Unit(UnitReply::Probed)), request.payload);
    }
}

/// Holds requests until the test answers them.
#[derive(Default)]
struct Held {
    requests: Mutex<VecDeque<(Caller, NetworkRequest, Responder)>>,
    came: tokio::sync::Notify,
}

impl Service for Held {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        let mut requests = self.requests.lock().unwrap();
        requests.push_back((caller.clone(), request, respond));
        self.came.notify_one();
    }
}

impl Held {
    async fn next(&self) -> (Caller, NetworkRequest, Responder) {
        loop {
            if let Some(next) = self.requests.lock().unwrap().pop_front() {
                return next;
            }
            self.came.notified().await;
        }
    }

    fn len(&self) -> usize {
        self.requests.lock().unwrap().len()
    }
}

fn answer(request: NetworkRequest, respond: Responder) {
    respond.send_with(Ok(Reply::Unit(UnitReply::Probed)), request.payload);
}

#[tokio::test]
async fn a_call_is_answered_and_the_service_knows_the_caller() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Writer, "w");
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = peer(&handle, Some("s"), Some(ServerKind::LogUnit));
    let large: Payload = vec![7; 5 << 20].into();

    let (response, caller) = tokio::join!(client.probe(&to, large.clone()), async {
        let (caller, request, respond) = held.next().await;
        answer(request, respond);
        caller
    });
    let response = response.unwrap();
    assert_eq!(response.reply, Ok(Reply::Unit(UnitReply::Probed)));
    assert_eq!(response.payload, large);
    assert_eq!(
        (caller.cluster, caller.role, caller.name.as_str()),
        (cluster.id, Role::Writer, "w")
    );
    assert_eq!(handle.connections(), 1);
}

/// TLS-5: connections under an authority that is no longer trusted end at once. Clients with a new
/// certificate reconnect.
#[tokio::test]
async fn a_connection_ends_when_its_authority_is_trusted_no_longer() {
    let old = Cluster::new(1);
    let new = Cluster::new(1);
    let server = old.node(Role::Server, "s");
    let late = old.node(Role::Writer, "late");
    let renewed = old.node(Role::Writer, "renewed");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, Some("s"), Some(ServerKind::LogUnit));
    let both = old.authority.certificate.clone() + &new.authority.certificate;
    let give = |node: &Node, from: &Cluster, role, name: &str, authorities: &str| {
        let leaf = from.leaf(role, name);
        let texts = CredentialTexts {
            certificate: &leaf.certificate,
            key: &leaf.key,
            authorities,
        };
        node.transport.pool.credentials.reload_pem(texts).unwrap();
    };
    for (client, name) in [(&late, "late"), (&renewed, "renewed")] {
        client.probe(&to, number(1)).await.unwrap();
        give(client, &old, Role::Writer, name, &both);
    }
    give(&server, &old, Role::Server, "s", &both);
    give(&server, &new, Role::Server, "s", &both);
    give(&renewed, &new, Role::Writer, "renewed", &both);
    for client in [&late, &renewed] {
        client.probe(&to, number(2)).await.unwrap();
    }
    assert_eq!(handle.connections(), 2);

    give(&server, &new, Role::Server, "s", &new.authority.certificate);
    // Both had connected with their old certificates.
    let all_ended = async {
        while handle.connections() > 0 {
            tokio::task::yield_now().await;
        }
    };
    let clock = Clock::real();
    let all_ended = clock.within(Duration::from_secs(60), all_ended).await;
    all_ended.expect("a connection lives on");
    for client in [&late, &renewed] {
        // Requests sent before the client notices the end are lost.
        while let Err(CallError::Lost { .. }) = client.probe(&to, number(3)).await {}
    }
    let why = late.refused(&to).await;
    assert!(why.contains("issued by an authority"), "{why}");
    // A connection that ended at once causes a backoff.
    while renewed.probe(&to, number(4)).await.is_err() {
        tokio::task::yield_now().await;
    }
}

/// N1, N3.
#[tokio::test]
async fn thousands_of_calls_share_a_connection_and_each_gets_its_own_reply() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = Arc::new(peer(&handle, None, None));
    let mut calls = JoinSet::new();
    for n in 0..5_000_u64 {
        let transport = client.transport.clone();
        let to = to.clone();
        calls.spawn(async move {
            let response = transport.call(&to, probe(number(n)), LONG).await.unwrap();
            assert_eq!(response.payload, number(n));
        });
    }
    calls.join_all().await;
    assert_eq!(handle.connections(), 1);
}

/// N1, N3: a slow disk must not hold back what is in memory.
#[tokio::test]
async fn replies_may_overtake_each_other_and_requests_do_not() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::LogUnit, "u");
    let client = cluster.node(Role::Reader, "r");
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = peer(&handle, Some("u"), Some(ServerKind::LogUnit));
    let (first, second, third, ()) = tokio::join!(
        biased;
        client.probe(&to, number(1)),
        client.probe(&to, number(2)),
        client.probe(&to, number(3)),
        async {
            let mut asked = vec![];
            for _ in 0..3 {
                asked.push(held.next().await);
            }
            for (index, (_, request, _)) in asked.iter().enumerate() {
                assert_eq!(request.payload, number(index as u64 + 1));
            }
            for (_, request, respond) in asked.into_iter().rev() {
                answer(request, respond);
            }
        }
    );
    for (n, response) in [(1, first), (2, second), (3, third)] {
        assert_eq!(response.unwrap().payload, number(n));
    }
}

fn bulk() -> Payload {
    vec![7; 4 * lanes::BULK_BYTES_MIN].into()
}

#[tokio::test(start_paused = true)]
async fn small_requests_and_replies_overtake_large_ones_and_a_drain_delivers_both() {
    let (server, client, _) = Cluster::new(1).simulated(&TransportOptions::default());
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = peer(&handle, None, None);
    let answered = Mutex::new(vec![]);
    let call = async |payload| {
        let response = client.probe(&to, payload).await.unwrap();
        answered.lock().unwrap().push(response.payload.len());
    };

    tokio::join!(biased; call(bulk()), call(number(1)), async {
        let asked = [held.next().await, held.next().await];
        assert_eq!(asked[0].1.payload.len(), number(1).len());
        for (_, request, respond) in asked.into_iter().rev() {
            answer(request, respond);
        }
        handle.drain(LONG).await;
    });

    assert_eq!(*answered.lock().unwrap(), [number(1).len(), bulk().len()]);
}

/// The first byte of the second stream may be lost, or late.
#[tokio::test(start_paused = true)]
async fn a_client_with_one_stream_gets_large_replies_on_that() {
    let (server, client, _) = Cluster::new(1).simulated(&TransportOptions::default());
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let mut frame = bytes::BytesMut::new();
    milonga_wire::encode_frame(&mut frame, &probe(bulk()).head, bulk().len()).unwrap();
    frame.extend_from_slice(&bulk().into_bytes());

    let reply = Clock::real()
        .within(LONG, send_raw(&client, &to, &frame))
        .await;

    assert!(reply.unwrap().unwrap().payload == bulk());
}

#[tokio::test(start_paused = true)]
async fn a_call_ends_at_its_deadline_and_the_connection_goes_on() {
    let (server, client, _) = Cluster::new(1).simulated(&TransportOptions::default());
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = peer(&handle, None, None);
    let (first, ()) = tokio::join!(client.probe(&to, number(0)), async {
        let (_, request, respond) = held.next().await;
        answer(request, respond);
    });
    first.unwrap();

    let short = Duration::from_millis(30);
    let late = client.transport.call(&to, probe(number(1)), short).await;
    assert_eq!(
        late.unwrap_err(),
        CallError::Deadline {
            peer: to.to_string(),
            waited: short
        }
    );
    let (response, ()) = tokio::join!(client.probe(&to, number(2)), async {
        for _ in 0..2 {
            let (_, request, respond) = held.next().await;
            answer(request, respond);
        }
    });
    assert_eq!(response.unwrap().payload, number(2));
    assert_eq!(handle.connections(), 1);
}

/// N2: requests in flight are "lost", never "not sent"; and the new process is found without a
/// timeout.
#[tokio::test]
async fn a_server_that_was_killed_is_found_again_when_it_is_back() {
    let cluster = Cluster::new(1);
    let client = cluster.node(Role::Reader, "r");
    let credentials = cluster.credentials(Role::Server, "s");
    let first = Node::new(TransportOptions::default(), credentials.clone());
    let held = Arc::new(Held::default());
    let handle = first.serve(held.clone()).await;
    let to = peer(&handle, None, None);
    let transport = client.transport.clone();
    let at = to.clone();
    let pending = tokio::spawn(async move { transport.call(&at, probe(number(1)), LONG).await });
    let kept = held.next().await;
    first.tasks.abort_all();
    drop((first, handle));

    let second = Node::new(TransportOptions::default(), credentials);
    let handle = loop {
        match second.transport.serve(&to.address, Arc::new(Echo)).await {
            Ok(handle) => break handle,
            Err(BindError::Occupied { .. }) => tokio::task::yield_now().await,
            Err(error) => panic!("{error}"),
        }
    };
    // The new process answers the first call's packet with a reset.
    let again = client.probe(&to, number(2)).await;
    assert!(matches!(again, Err(CallError::Lost { .. })), "{again:?}");
    let lost = pending.await.unwrap();
    assert!(matches!(lost, Err(CallError::Lost { .. })), "{lost:?}");
    let response = loop {
        match client.probe(&to, number(3)).await {
            Ok(response) => break response,
            Err(CallError::NotSent { .. }) => tokio::task::yield_now().await,
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(response.payload, number(3));
    assert_eq!(handle.connections(), 1);
    drop(kept);
}

/// QUIC-4: a machine that vanished sends not even a reset. Its callers get an error long before
/// their deadlines.
#[tokio::test]
async fn a_silent_connection_is_closed_long_before_deadlines() {
    let cluster = Cluster::new(1);
    let long_timeout = || TransportOptions {
        silence_max: Duration::from_secs(3_600),
        ..TransportOptions::default()
    };
    let client = Node::new(long_timeout(), cluster.credentials(Role::Reader, "r"));
    let server = Node::new(long_timeout(), cluster.credentials(Role::Server, "s"));
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    client.probe(&to, number(1)).await.unwrap();
    server.tasks.abort_all();

    let hour = Duration::from_secs(3_600);
    let outcome = client.transport.call(&to, probe(number(2)), hour).await;
    assert!(
        matches!(outcome, Err(CallError::Lost { .. })),
        "{outcome:?}"
    );
}

/// QUIC-5, N2: the call in flight may have arrived; the next cannot have.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_closed_port_ends_calls_without_any_timeout() {
    let cluster = Cluster::new(1);
    let options = TransportOptions {
        pending_silence_max: LONG * 2,
        ..TransportOptions::default()
    };
    let client = Node::new(options, cluster.credentials(Role::Reader, "r"));
    let server = cluster.node(Role::Server, "s");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, Some("s"), None);
    client.probe(&to, number(1)).await.unwrap();
    server.tasks.abort_all();
    drop((handle, server));

    let sent = client.probe(&to, number(2)).await.unwrap_err();
    let unsent = cluster
        .node(Role::Reader, "r")
        .probe(&to, number(3))
        .await
        .unwrap_err();

    assert!(
        matches!(&sent, CallError::Lost { why, .. } if why.contains("no process")),
        "{sent}"
    );
    assert!(matches!(unsent, CallError::PortClosed { .. }), "{unsent}");
}

/// QUIC-5: a stopped process reads nothing, but has its port.
#[tokio::test]
async fn a_silent_port_is_not_closed() {
    let stopped = UdpSocket::bind("127.0.0.1:0").unwrap();
    let to = Peer {
        name: "s".parse().ok(),
        ..Peer::at(
            stopped.local_addr().unwrap().to_string().parse().unwrap(),
            None,
        )
    };
    let options = TransportOptions {
        connect_within: Duration::from_millis(200),
        ..TransportOptions::default()
    };
    let client = Node::new(options, Cluster::new(1).credentials(Role::Reader, "r"));

    assert!(client.refused(&to).await.contains("no answer"));
}

/// QUIC-6.
#[tokio::test(start_paused = true)]
async fn a_silent_server_is_reported_before_its_calls_fail_and_a_slow_one_is_not() {
    let (server, client, _) = Cluster::new(1).simulated(&TransportOptions::default());
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let peers = [
        peer(&handle, Some("other"), None),
        peer(&handle, None, None),
    ];
    let clock = &client.transport.pool.clock;

    let watch = async {
        let _request = held.next().await;
        let quiet_within = |time| clock.within(time, client.transport.await_quiet(&peers));
        let while_slow = quiet_within(Duration::from_secs(2)).await.ok();
        server.tasks.abort_all();
        (while_slow, quiet_within(Duration::from_secs(2)).await.ok())
    };

    tokio::select! {
        biased;
        ended = client.probe(&peers[1], number(0)) => panic!("{ended:?}"),
        reports = watch => assert_eq!(reports, (None, Some(1))),
    }
}

#[tokio::test(start_paused = true)]
async fn all_calls_that_wait_for_a_connection_can_be_released() {
    let (server, client, _) = Cluster::new(1).simulated(&TransportOptions::default());
    let to = peer(&server.serve(Arc::new(Echo)).await, None, None);
    server.tasks.abort_all();
    let release = async { client.transport.stop_waiting_for(&to) };

    let (first, second, ()) =
        tokio::join!(biased; client.refused(&to), client.refused(&to), release);

    assert!(first.contains("still in progress"), "{first}");
    assert_eq!(first, second);
}

/// QUIC-4: a slow server still acknowledges what it receives.
#[tokio::test(start_paused = true)]
async fn a_slow_server_is_not_silent() {
    let options = TransportOptions {
        pending_silence_max: SILENCE_CHECK_EVERY * 2,
        ..TransportOptions::default()
    };
    let (server, client, _) = Cluster::new(1).simulated(&options);
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = peer(&handle, None, None);
    let clock = &client.transport.pool.clock;
    let (response, ()) = tokio::join!(client.probe(&to, number(0)), async {
        let (_, request, respond) = held.next().await;
        clock.sleep(SILENCE_CHECK_EVERY * 8).await;
        answer(request, respond);
    });
    response.unwrap();
    assert_eq!(handle.connections(), 1);
}

/// FLOW-1.
#[tokio::test(start_paused = true)]
async fn a_caller_of_a_slow_server_is_held_back_instead_of_filling_memory() {
    let options = TransportOptions {
        call_bytes_max: 10_000,
        ..TransportOptions::default()
    };
    let (server, client, _) = Cluster::new(1).simulated(&options);
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = Arc::new(peer(&handle, None, None));
    let mut calls = JoinSet::new();
    for _ in 0..40 {
        let transport = client.transport.clone();
        let to = to.clone();
        calls.spawn(async move {
            let request = probe(vec![0; 1_900].into());
            transport.call(&to, request, LONG).await.unwrap();
        });
    }
    for _ in 0..40 {
        let (_, request, respond) = held.next().await;
        assert!(held.len() < 5, "{} more came", held.len());
        answer(request, respond);
    }
    calls.join_all().await;

    let short = Duration::from_millis(30);
    let first = client
        .transport
        .call(&to, probe(vec![0; 9_900].into()), short);
    let second = client
        .transport
        .call(&to, probe(vec![0; 9_900].into()), short);
    let (first, second) = tokio::join!(biased; first, second);
    assert!(
        matches!(first, Err(CallError::Deadline { .. })),
        "{first:?}"
    );
    assert!(
        matches!(second, Err(CallError::NotSent { .. })),
        "{second:?}"
    );
}

/// FLOW-2.
#[tokio::test]
async fn a_server_stops_reading_a_connection_that_asks_for_too_much_at_once() {
    let cluster = Cluster::new(1);
    let options = TransportOptions {
        serve_bytes_max: 10_000,
        ..TransportOptions::default()
    };
    let server = Node::new(options, cluster.credentials(Role::Server, "s"));
    let client = cluster.node(Role::Writer, "w");
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = Arc::new(peer(&handle, None, None));
    let mut calls = JoinSet::new();
    for _ in 0..40 {
        let transport = client.transport.clone();
        let to = to.clone();
        calls.spawn(async move {
            let request = probe(vec![0; 1_900].into());
            transport.call(&to, request, LONG).await.unwrap();
        });
    }
    for _ in 0..40 {
        let (_, request, respond) = held.next().await;
        assert!(held.len() <= 6, "{} more came", held.len());
        answer(request, respond);
    }
    calls.join_all().await;
}

/// TLS-1: the caller gets instructions, whichever side finds the fault.
#[tokio::test]
async fn foreign_certificates_are_refused_with_the_reason() {
    let ours = Cluster::new(1);
    let theirs = Cluster::new(2);
    let server = ours.node(Role::Server, "s");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);

    let stranger = theirs.node(Role::Admin, "a");
    let why = stranger.refused(&to).await;
    assert!(
        why.contains("the server's certificate") && why.contains("ca.pem"),
        "{why}"
    );

    let both = format!(
        "{}{}",
        ours.authority.certificate, theirs.authority.certificate
    );
    let trusting = credentials(&theirs.leaf(Role::Admin, "a"), &both, &Clock::real());
    let why = Node::new(TransportOptions::default(), trusting)
        .refused(&to)
        .await;
    assert!(why.contains("cluster"), "{why}");

    // The server trusts both authorities, the caller's certificate names the other cluster.
    let open = Cluster {
        id: ours.id,
        authority: CertificatePair {
            certificate: both.clone(),
            key: ours.authority.key.clone(),
        },
        valid: ours.valid,
    };
    let server = open.node(Role::Server, "s2");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let id = theirs.id;
    let name = "x".parse().unwrap();
    let caller = Caller::new(id, Role::Admin, name);
    let forged = sign(&ours.authority, &caller, &[], ours.valid).unwrap();
    let liar = credentials(&forged, &ours.authority.certificate, &Clock::real());
    let why = Node::new(TransportOptions::default(), liar)
        .refused(&to)
        .await;
    assert!(
        why.contains("names cluster") && why.contains("one cluster"),
        "{why}"
    );
}

/// TLS-1: only the server finds this fault, after the client's handshake has succeeded (QUIC-1).
#[tokio::test]
async fn an_untrusted_caller_is_refused_before_its_first_request() {
    let ours = Cluster::new(1);
    let theirs = Cluster::new(1);
    let server = ours.node(Role::Server, "s");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let both = format!(
        "{}{}",
        ours.authority.certificate, theirs.authority.certificate
    );
    let stranger = credentials(&theirs.leaf(Role::Admin, "a"), &both, &Clock::real());
    let why = Node::new(TransportOptions::default(), stranger)
        .refused(&to)
        .await;
    assert!(
        why.contains("this node's certificate") && why.contains("ca.pem"),
        "{why}"
    );
}

/// TLS-1: each node judges by its own clock.
#[tokio::test]
async fn expired_certificates_are_refused_on_either_side() {
    let cluster = Cluster::new(1);
    let bundle = &cluster.authority.certificate;
    let from_ms = cluster.valid.from_ms;
    let brief = Validity { from_ms, days: 1 };
    let leaf = |role, name: &str| {
        let caller = Caller::new(cluster.id, role, name.parse().unwrap());
        sign(&cluster.authority, &caller, &[], brief).unwrap()
    };
    let late = Clock::simulated(0, from_ms + 2 * DAY_MS);
    let late_node = |role, name| {
        let credentials = credentials(&cluster.leaf(role, name), bundle, &late);
        let tasks = Tasks::new();
        let options = TransportOptions::default();
        let random = Random::real();
        let transport =
            Transport::bind(options, credentials, late.clone(), random, &tasks).unwrap();
        Node { transport, tasks }
    };
    let brief_node = |role, name| {
        let credentials = credentials(&leaf(role, name), bundle, &Clock::real());
        Node::new(TransportOptions::default(), credentials)
    };

    let server = late_node(Role::Server, "s");
    let client = brief_node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let why = client.refused(&peer(&handle, None, None)).await;
    assert!(why.contains("this node's certificate has expired"), "{why}");

    let server = brief_node(Role::Server, "s");
    let client = late_node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let why = client.refused(&peer(&handle, None, None)).await;
    assert!(
        why.contains("the server's certificate has expired"),
        "{why}"
    );
}

/// TLS-2: a stolen certificate of a log unit must not serve as a sequencer.
#[tokio::test]
async fn a_server_serves_only_as_its_role_and_under_its_name() {
    let cluster = Cluster::new(1);
    let unit = cluster.node(Role::LogUnit, "u-1");
    let client = cluster.node(Role::Writer, "w");
    let handle = unit.serve(Arc::new(Echo)).await;
    for kind in [Some(ServerKind::Sequencer), Some(ServerKind::Layout)] {
        let why = client.refused(&peer(&handle, Some("u-1"), kind)).await;
        assert!(why.contains("role logunit may not serve"), "{why}");
    }
    let why = client
        .refused(&peer(&handle, Some("u-2"), Some(ServerKind::LogUnit)))
        .await;
    assert!(why.contains("it names u-1, expected u-2"), "{why}");
    for kind in [Some(ServerKind::LogUnit), None] {
        let right = peer(&handle, Some("u-1"), kind);
        client.probe(&right, Payload::new()).await.unwrap();
    }

    let listen = "127.0.0.1:0".parse().unwrap();
    let refused = client.transport.serve(&listen, Arc::new(Echo)).await;
    assert!(matches!(refused, Err(BindError::ClientCertificate { .. })));
}

/// TLS-4.
#[tokio::test]
async fn new_credentials_are_used_by_new_connections_and_old_ones_live_on() {
    let cluster = Cluster::new(1);
    let next = Cluster::new(1);
    let leaf = cluster.leaf(Role::Server, "s");
    let shown = credentials(&leaf, &cluster.authority.certificate, &Clock::real());
    let server = Node::new(TransportOptions::default(), shown.clone());
    let old = cluster.node(Role::Reader, "r");
    let late = next.node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    old.probe(&to, number(1)).await.unwrap();
    late.refused(&to).await;

    let renewed = next.leaf(Role::Server, "s");
    let both = cluster.authority.certificate.clone() + &next.authority.certificate;
    shown
        .reload_pem(CredentialTexts {
            certificate: &renewed.certificate,
            key: &renewed.key,
            authorities: &both,
        })
        .unwrap();
    old.probe(&to, number(2)).await.unwrap();
    while late.probe(&to, number(3)).await.is_err() {
        tokio::task::yield_now().await;
    }
    let why = cluster.node(Role::Reader, "r2").refused(&to).await;
    assert!(why.contains("ca.pem"), "{why}");
}

/// QUIC-2.
#[tokio::test]
async fn random_datagrams_have_no_effect() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    client.probe(&to, number(0)).await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let random = Random::seeded(7);
    for n in 0..500 {
        let bytes: Vec<u8> = (0..random.below(1_500))
            .map(|_| random.next() as u8)
            .collect();
        socket.send_to(&bytes, handle.local_address()).unwrap();
        let mut initial = vec![0xc3, 0, 0, 0, 1, 8];
        initial.extend(bytes);
        initial.resize(1_200, n as u8);
        socket.send_to(&initial, handle.local_address()).unwrap();
        if n % 50 == 0 {
            client.probe(&to, number(n)).await.unwrap();
        }
    }
    cluster
        .node(Role::Reader, "r2")
        .probe(&to, number(1))
        .await
        .unwrap();
}

/// Sends raw bytes on a stream, as a hostile member would. Returns the reply, or the reason for the
/// closed connection.
async fn send_raw(client: &Node, to: &Peer, bytes: &[u8]) -> Result<Frame, String> {
    let address = to.address.as_str().parse().unwrap();
    let (connection, (mut send, mut receive)) = client
        .transport
        .pool
        .connect(to, address, Arc::default())
        .await
        .unwrap();
    send.write_all(bytes).await.unwrap();
    let mut arrived = Payload::new();
    loop {
        if let Some(frame) = Frame::take_from(&mut arrived).unwrap() {
            return Ok(frame);
        }
        match receive.read_chunk(1 << 16, true).await {
            Ok(Some(chunk)) => arrived.push(chunk.bytes),
            Ok(None) | Err(_) => return Err(explain_close(&connection.closed().await)),
        }
    }
}

/// QUIC-2: every kind of invalid bytes, from a member of the cluster.
#[tokio::test]
async fn hostile_bytes_close_only_the_connection_of_their_sender() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    client.probe(&to, number(0)).await.unwrap();

    let why = send_raw(&client, &to, &[0xff; 8]).await.unwrap_err();
    assert!(why.contains("4294967299 bytes; the limit is"), "{why}");
    let contradiction = [16, 0, 0, 0, 0xff, 0xff, 0, 0];
    let why = send_raw(&client, &to, &contradiction).await.unwrap_err();
    assert!(why.contains("a head of 65535 bytes in 16"), "{why}");
    let other_version = [6, 0, 0, 0, 2, 0, 0, 0, 9, 5];
    let why = send_raw(&client, &to, &other_version).await.unwrap_err();
    assert!(why.contains("format version 9"), "{why}");

    // A readable id followed by garbage fails that call only.
    let nonsense = [7, 0, 0, 0, 3, 0, 0, 0, FORMAT_VERSION, 0x85, 0x01];
    let frame = send_raw(&client, &to, &nonsense).await.unwrap();
    let head: ReplyHead = frame.decode().unwrap();
    assert_eq!(head.id, 0x85);
    assert!(matches!(head.reply, Err(Refusal::Malformed { .. })));

    client.probe(&to, number(1)).await.unwrap();
}

/// QUIC-2: connections are limited, so silent ones are closed.
#[tokio::test(start_paused = true)]
async fn a_connection_that_asks_nothing_is_closed_and_others_go_on() {
    let options = TransportOptions {
        handshake_within: Duration::from_millis(200),
        ..TransportOptions::default()
    };
    let (server, client, _) = Cluster::new(1).simulated(&options);
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let address = handle.local_address();
    let (silent, _stream) = client
        .transport
        .pool
        .connect(&to, address, Arc::default())
        .await
        .unwrap();
    let (empty, (mut send, _)) = client
        .transport
        .pool
        .connect(&to, address, Arc::default())
        .await
        .unwrap();
    send.finish().unwrap();
    client.probe(&to, number(1)).await.unwrap();
    for connection in [silent, empty] {
        let why = explain_close(&connection.closed().await);
        assert!(why.contains("sent no request"), "{why}");
    }
    client.probe(&to, number(2)).await.unwrap();
}

/// QUIC-2: an incomplete frame holds memory, and must not hold it forever.
#[tokio::test(start_paused = true)]
async fn half_a_frame_costs_its_connection_after_a_while() {
    let options = TransportOptions {
        frame_within: Duration::from_millis(200),
        ..TransportOptions::default()
    };
    let (server, client, _) = Cluster::new(1).simulated(&options);
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let whole = Frame::new(&probe(number(1)).head, number(1)).unwrap();
    let mut bytes = bytes::BytesMut::new();
    whole.encode_head(&mut bytes);

    let ended = send_raw(&client, &to, &bytes).await.unwrap_err();
    assert!(ended.contains("incomplete frame"), "{ended}");
    client.probe(&to, number(2)).await.unwrap();
}

/// NODE-2.
#[tokio::test(start_paused = true)]
async fn a_panic_during_a_request_is_reported_to_the_node() {
    struct Faulty;

    impl Service for Faulty {
        fn serve(&self, _: &Caller, _: NetworkRequest, _: Responder) {
            panic!("planted");
        }
    }

    let (server, client, _) = Cluster::new(1).simulated(&TransportOptions::default());
    let handle = server.serve(Arc::new(Faulty)).await;

    let _ = client.probe(&peer(&handle, None, None), number(1)).await;

    assert_eq!(
        server.tasks.until_panic().now_or_never(),
        Some(TaskPanic("requests"))
    );
}

/// Regression: they counted as connections, so strangers could lock out every new client.
#[tokio::test(start_paused = true)]
async fn abandoned_handshakes_keep_no_client_out() {
    const ABANDONED: usize = 300;
    let options = TransportOptions {
        connections_max: 2,
        ..TransportOptions::default()
    };
    let (server, client, ether) = Cluster::new(1).simulated(&options);
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);

    // Each first datagram goes to an unused address, and on from a port that is never read.
    let unused = SocketAddr::from(([10, 0, 0, 9], 7_000));
    let (collector, mut datagram) = (Plug(unused, ether.clone()), [0; 2_000]);
    let pool = &client.transport.pool;
    let attempts: Vec<_> = (0..ABANDONED)
        .map(|_| pool.connect(&to, unused, Arc::default()))
        .collect();
    for (port, _) in (1..).zip(&attempts) {
        let (len, _) = poll_fn(|cx| collector.poll_receive(cx, &mut datagram)).await;
        Plug((unused.ip(), port).into(), ether.clone())
            .send(handle.local_address(), &datagram[..len]);
    }

    client.probe(&to, number(1)).await.unwrap();

    // The others got only a small request to prove their address.
    let log = ether.log.lock().unwrap();
    let begun: BTreeSet<_> = log
        .iter()
        .filter(|(from, to, len)| {
            *from == handle.local_address() && to.ip() == unused.ip() && *len > 500
        })
        .map(|(_, to, _)| to.port())
        .collect();
    assert!((1..ABANDONED / 2).contains(&begun.len()), "{begun:?}");
}

#[tokio::test]
async fn a_server_refuses_more_connections_than_it_may_have() {
    let cluster = Cluster::new(1);
    let options = TransportOptions {
        connections_max: 2,
        ..TransportOptions::default()
    };
    let server = Node::new(options, cluster.credentials(Role::Server, "s"));
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let nodes = ["a", "b", "c"].map(|name| cluster.node(Role::Reader, name));
    for node in &nodes[..2] {
        node.probe(&to, number(1)).await.unwrap();
    }
    let why = nodes[2]
        .probe(&to, number(1))
        .await
        .unwrap_err()
        .to_string();
    assert!(why.contains("no more connections"), "{why}");
    // Regression: probes were refused as well, and the server was replaced.
    for role in [Role::Server, Role::Control] {
        let prober = cluster.node(role, "p");
        prober.probe(&to, number(1)).await.unwrap();
        prober.transport.close().await;
    }
    let [first, second, third] = nodes;
    first.transport.close().await;
    while third.probe(&to, number(2)).await.is_err() {
        tokio::task::yield_now().await;
    }
    second.probe(&to, number(3)).await.unwrap();
}

#[tokio::test]
async fn connections_are_limited_per_client_name_but_not_for_servers() {
    let cluster = Cluster::new(1);
    let options = TransportOptions {
        connections_per_client_max: 2,
        ..TransportOptions::default()
    };
    let server = Node::new(options, cluster.credentials(Role::Server, "s"));
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let [first, second, third] = [1, 2, 3].map(|_| cluster.node(Role::Reader, "a"));
    first.probe(&to, number(1)).await.unwrap();
    second.probe(&to, number(1)).await.unwrap();
    // The request may have been sent before the client noticed.
    let why = third.probe(&to, number(1)).await.unwrap_err().to_string();
    assert!(
        why.contains("a has 2 connections") && why.contains("client-connections"),
        "{why}"
    );
    cluster
        .node(Role::Reader, "b")
        .probe(&to, number(1))
        .await
        .unwrap();
    for _ in 0..3 {
        cluster
            .node(Role::Server, "peer")
            .probe(&to, number(1))
            .await
            .unwrap();
    }
    first.transport.close().await;
    while third.probe(&to, number(2)).await.is_err() {
        tokio::task::yield_now().await;
    }
    second.probe(&to, number(3)).await.unwrap();
}

#[tokio::test]
async fn a_drained_server_finishes_what_it_has_begun_and_takes_nothing_new() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Reader, "r");
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = peer(&handle, None, None);
    let transport = client.transport.clone();
    let at = to.clone();
    let begun = tokio::spawn(async move { transport.call(&at, probe(number(1)), LONG).await });
    let (_, request, respond) = held.next().await;

    let drain = tokio::spawn(handle.drain(LONG));
    let refused = client.probe(&to, number(2)).await.unwrap().reply;
    assert_eq!(refused, Err(Refusal::Draining));
    let late = cluster.node(Role::Reader, "late").refused(&to).await;
    assert!(late.contains("shutting down"), "{late}");

    answer(request, respond);
    assert_eq!(begun.await.unwrap().unwrap().payload, number(1));
    drain.await.unwrap();
    let after = client.probe(&to, number(3)).await;
    assert!(
        matches!(
            &after,
            Err(CallError::NotSent { .. } | CallError::Lost { .. })
        ),
        "{after:?}"
    );
}

/// A service that never answers must not prevent shutdown.
#[tokio::test]
async fn a_drain_ends_at_its_deadline() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Reader, "r");
    let held = Arc::new(Held::default());
    let handle = server.serve(held.clone()).await;
    let to = peer(&handle, None, None);
    let (lost, ()) = tokio::join!(client.probe(&to, number(1)), async {
        let kept = held.next().await;
        handle.drain(Duration::from_millis(50)).await;
        drop(kept);
    });
    let Err(CallError::Lost { why, .. }) = lost else {
        panic!("{lost:?}");
    };
    assert!(why.contains("shutting down"), "{why}");
}

/// A killed client cannot acknowledge its replies, and must not delay a drain until its deadline.
#[tokio::test]
async fn a_client_that_was_killed_holds_up_no_drain() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    client.probe(&to, number(1)).await.unwrap();
    client.tasks.abort_all();
    let hour = Duration::from_secs(3_600);
    let drained = Clock::real().within(LONG, handle.drain(hour)).await;
    assert!(drained.is_ok());
}

#[tokio::test]
async fn an_occupied_port_is_one_clear_error() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let listen: Address = taken.local_addr().unwrap().to_string().parse().unwrap();
    let error = server
        .transport
        .serve(&listen, Arc::new(Echo))
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("{listen} is in use by another program; stop it, or choose another port")
    );
    let foreign: Address = "203.0.113.7:80".parse().unwrap();
    let error = server.transport.serve(&foreign, Arc::new(Echo)).await;
    assert!(matches!(error, Err(BindError::Address { .. })));
}

/// QUIC-3.
#[tokio::test]
async fn while_a_server_is_down_calls_fail_at_once_with_the_last_reason() {
    let cluster = Cluster::new(1);
    let options = TransportOptions {
        connect_within: Duration::from_millis(100),
        back_off_min: LONG,
        back_off_max: LONG,
        ..TransportOptions::default()
    };
    let client = Node::new(options, cluster.credentials(Role::Reader, "r"));
    let deaf = UdpSocket::bind("127.0.0.1:0").unwrap();
    let to = Peer::at(
        deaf.local_addr().unwrap().to_string().parse().unwrap(),
        None,
    );
    let (first, second) = tokio::join!(client.refused(&to), client.refused(&to));
    assert!(first.contains("no answer within 100 ms"), "{first}");
    assert_eq!(first, second);
    let PeerLookup::Down(why) = client.transport.pool.find_or_dial(&to) else {
        panic!("tried again during back-off");
    };
    assert_eq!(
        why.to_call_error(&to).to_string(),
        format!("{to} cannot be reached: {first}")
    );
}

#[tokio::test]
async fn a_request_over_the_frame_limit_is_not_sent() {
    let cluster = Cluster::new(1);
    let server = cluster.node(Role::Server, "s");
    let client = cluster.node(Role::Reader, "r");
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    let refused = client.probe(&to, vec![0; 16 << 20].into()).await;
    assert!(matches!(refused, Err(CallError::Protocol { .. })));
    client.probe(&to, number(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_is_closed_and_opened_again_when_needed() {
    let options = TransportOptions {
        close_idle_after: Duration::from_millis(20),
        ..TransportOptions::default()
    };
    let (server, client, _) = Cluster::new(1).simulated(&options);
    let handle = server.serve(Arc::new(Echo)).await;
    let to = peer(&handle, None, None);
    client.probe(&to, number(1)).await.unwrap();
    while handle.connections() > 0 {
        client
            .transport
            .pool
            .clock
            .sleep(options.close_idle_after)
            .await;
    }
    client.transport.pool.peers.lock().clear();
    client.probe(&to, number(2)).await.unwrap();
}

/// QUIC-7: the link carries 60 kB in a timeout.
#[tokio::test(start_paused = true)]
async fn a_reply_that_is_arriving_gets_more_time_but_not_without_end() {
    for (bytes, is_answered) in [(200_000, true), (2_000_000, false)] {
        let (server, client, ether) = Cluster::new(1).simulated(&TransportOptions::default());
        let handle = server.serve(Arc::new(Echo)).await;
        let to = peer(&handle, Some("s"), Some(ServerKind::Sequencer));
        client.probe(&to, number(1)).await.unwrap();
        let from = SocketAddr::from(([10, 0, 0, 1], 7_000));
        let clock = &client.transport.pool.clock;
        let request = probe(vec![7; bytes].into());

        let outcome = tokio::select! {
            biased;
            () = ether.slow_down(from, clock, Duration::from_millis(20)) => unreachable!(),
            outcome = client.transport.call(&to, request, Duration::from_secs(1)) => outcome,
        };

        match outcome {
            Ok(response) => assert!(is_answered && response.payload.len() == bytes),
            Err(error) => assert!(
                !is_answered && matches!(error, CallError::Deadline { .. }),
                "{error}"
            ),
        }
    }
}

// ---- Over a simulated socket ----

/// Network of sockets in memory, with a log of datagram sizes.
#[derive(Debug, Default)]
struct Ether {
    boxes: Mutex<BTreeMap<SocketAddr, Inbox>>,
    log: Mutex<Vec<(SocketAddr, SocketAddr, usize)>>,
    /// A sender behind a slow link, and its datagrams that have not passed yet, by receiver.
    slow: Mutex<Option<(SocketAddr, Datagrams)>>,
}

type Datagrams = VecDeque<(SocketAddr, Vec<u8>)>;

impl Ether {
    fn deliver(&self, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) {
        let mut boxes = self.boxes.lock().unwrap();
        let inbox = boxes.entry(to).or_default();
        inbox.waiting.push_back((from, datagram));
        if let Some(reader) = inbox.reader.take() {
            reader.wake();
        }
    }

    /// Lets one datagram of `from` pass in each `interval`. Never ends.
    async fn slow_down(&self, from: SocketAddr, clock: &Clock, interval: Duration) {
        *self.slow.lock().unwrap() = Some((from, VecDeque::new()));
        loop {
            clock.sleep(interval).await;
            let next = self.slow.lock().unwrap().as_mut().unwrap().1.pop_front();
            if let Some((to, datagram)) = next {
                self.deliver(from, to, datagram);
            }
        }
    }
}

#[derive(Debug, Default)]
struct Inbox {
    waiting: Datagrams,
    reader: Option<Waker>,
}

#[derive(Debug)]
struct Plug(SocketAddr, Arc<Ether>);

impl DatagramSocket for Plug {
    fn send(&self, to: SocketAddr, datagram: &[u8]) {
        self.1
            .log
            .lock()
            .unwrap()
            .push((self.0, to, datagram.len()));
        match &mut *self.1.slow.lock().unwrap() {
            Some((from, queue)) if *from == self.0 => queue.push_back((to, datagram.to_vec())),
            Some(_) | None => self.1.deliver(self.0, to, datagram.to_vec()),
        }
    }

    fn poll_receive(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<(usize, SocketAddr)> {
        let mut boxes = self.1.boxes.lock().unwrap();
        let inbox = boxes.entry(self.0).or_default();
        let Some((from, datagram)) = inbox.waiting.pop_front() else {
            inbox.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        buffer[..datagram.len()].copy_from_slice(&datagram);
        Poll::Ready((datagram.len(), from))
    }

    fn local_address(&self) -> SocketAddr {
        self.0
    }
}

/// Runs a client and a server with five calls and a drain. Returns source, destination and size of
/// every datagram.
fn simulated(cluster: &Cluster) -> Vec<(SocketAddr, SocketAddr, usize)> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let (server, client, ether) = cluster.simulated(&TransportOptions::default());
        let handle = server.serve(Arc::new(Echo)).await;
        let to = peer(&handle, Some("s"), Some(ServerKind::Sequencer));
        for n in 1..=5_u64 {
            let payload: Payload = vec![n as u8; 700 * n as usize].into();
            let response = client.probe(&to, payload.clone()).await.unwrap();
            assert_eq!(response.payload, payload);
            client
                .transport
                .pool
                .clock
                .sleep(Duration::from_secs(n))
                .await;
        }
        handle.drain(Duration::from_secs(5)).await;
        server.tasks.abort_all();
        ether.log.lock().unwrap().clone()
    })
}

/// The simulator depends on this: a seed determines every packet, even with new keys.
#[test]
fn the_whole_stack_runs_over_a_simulated_socket_and_repeats() {
    let cluster = Cluster::new(1);
    let first = simulated(&cluster);
    assert!(first.len() > 20, "{} datagrams", first.len());
    assert_eq!(first, simulated(&cluster));
}

/// An allocator that reuses memory must clear it, so buffers count even if nothing fills them.
#[test]
fn the_sockets_of_a_server_take_a_few_mebibytes() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();

    let allocated = allocation_counter::measure(|| {
        runtime.block_on(async {
            let server = Cluster::new(1).node(Role::Server, "s");
            drop(server.serve(Arc::new(Echo)).await);
        });
    });

    assert!(allocated.bytes_max < 8 << 20, "{allocated:?}");
}
