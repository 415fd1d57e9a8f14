//! Clock, randomness and tasks of the node, in the types that quinn takes.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ring::hmac;

use crate::{Clock, Credentials, Random, WeakTasks};

/// Largest accepted datagram, on any path: loopback carries 64 KiB.
const DATAGRAM_BYTES_MAX: u16 = 65_527;

pub(super) fn endpoint_config(credentials: &Credentials, random: &Random) -> quinn::EndpointConfig {
    // Derived from the node's key, so only a restarted server can reset the old connections of its
    // clients.
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, &credentials.reset_secret());
    let mut config = quinn::EndpointConfig::new(Arc::new(reset_key));
    config
        .max_udp_payload_size(DATAGRAM_BYTES_MAX)
        .expect("it is the largest allowed");
    // Other machines have dozens of connections to the earlier process, and one that gets no reset
    // holds its calls until it counts as silent. A reset is smaller than the packet before it.
    config.min_reset_interval(Duration::ZERO);
    let ids = random.clone();
    config.cid_generator(move || Box::new(ConnectionIds(ids.clone())));
    let mut seed = [0; 32];
    seed[..16].copy_from_slice(&random.id());
    seed[16..].copy_from_slice(&random.id());
    config.rng_seed(Some(seed));
    config
}

/// Generates connection ids from the node's seed.
struct ConnectionIds(Random);

impl quinn::ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        quinn::ConnectionId::new(&self.0.next().to_be_bytes())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

pub(super) struct WallClock(pub(super) Clock);

impl quinn::TimeSource for WallClock {
    fn now(&self) -> std::time::SystemTime {
        std::time::UNIX_EPOCH + Duration::from_millis(self.0.wall_ms())
    }
}

/// Runs quinn's tasks as tasks of the node, so that they end with it.
#[derive(Debug)]
pub(super) struct NodeRuntime(pub(super) WeakTasks);

impl quinn::Runtime for NodeRuntime {
    fn new_timer(&self, at: std::time::Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        quinn::TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(future);
    }

    fn wrap_udp_socket(
        &self,
        socket: std::net::UdpSocket,
    ) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        let socket = quinn::TokioRuntime.wrap_udp_socket(socket)?;
        Ok(Arc::new(SystemSocket(socket)))
    }

    fn now(&self) -> std::time::Instant {
        quinn::TokioRuntime.now()
    }
}

/// A UDP socket of the system, for which quinn allocates 2 MiB of receive buffers, not 128 MiB.
///
/// quinn 0.11 has 32 buffers, each for 64 of the largest datagrams, since Linux joins up to 64 in
/// one read (GRO). But joined datagrams have 64 KiB in all, so room for one of ours is enough.
#[derive(Debug)]
struct SystemSocket(Arc<dyn quinn::AsyncUdpSocket>);

impl quinn::AsyncUdpSocket for SystemSocket {
    fn max_receive_segments(&self) -> usize {
        1
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn quinn::UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn try_send(&self, transmit: &quinn::udp::Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [quinn::udp::RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(context, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}
