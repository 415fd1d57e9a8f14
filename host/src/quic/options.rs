//! Options of a transport: all limits and timeouts, and the QUIC configuration made from them.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::VarInt;

use super::client::names::NameCache;

/// Maximum size of a datagram on loopback. Larger ones would exceed what one system call can send
/// as a batch, and the whole batch would be lost.
const LOOPBACK_DATAGRAM_MAX: u16 = 65_000;
/// Headers of IPv6 and UDP.
const HEADER_BYTES: u32 = 48;

/// Interval of keep-alive packets on a quiet connection.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Time for which an acknowledgement waits for a request or reply to travel with. Alone, it costs
/// as much as either. A lost packet that no other follows is sent again this much later.
const ACK_DELAY: Duration = Duration::from_millis(20);
/// Flow control window: unread bytes in transit per stream.
const WINDOW_BYTES: u32 = 16 << 20;

/// Limits and timeouts of a transport.
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// Maximum bytes of queued or unanswered requests per connection, on the client (FLOW-1).
    pub call_bytes_max: usize,
    /// Finds the addresses of peers that are known by name.
    pub names: NameCache,
    /// Timeout of a connection attempt, from when it has an address.
    pub connect_within: Duration,
    /// First backoff after a failed attempt; it doubles.
    pub back_off_min: Duration,
    /// Longest backoff.
    pub back_off_max: Duration,
    /// Idle time after which a connection without calls is closed.
    pub close_idle_after: Duration,
    /// Time without received packets after which a connection is lost.
    pub silence_max: Duration,
    /// Same for a connection with pending calls, or eight round trips if they take longer (QUIC-4).
    /// Detects a dead server long before the calls' deadlines.
    pub pending_silence_max: Duration,
    /// Connections beyond which a server refuses clients below the control role. A few more are
    /// reserved for others.
    pub connections_max: usize,
    /// Maximum connections per client name that a server accepts. Control clients, admins and
    /// servers have no limit.
    pub connections_per_client_max: usize,
    /// Maximum bytes of requests in progress and unwritten replies per connection, on the server
    /// (FLOW-2).
    pub serve_bytes_max: usize,
    /// Timeout of a handshake, and then of the first request.
    pub handshake_within: Duration,
    /// Timeout for receiving a whole request frame, of up to 16 MiB: incomplete frames hold memory.
    pub frame_within: Duration,
}

impl Default for TransportOptions {
    fn default() -> Self {
        Self {
            call_bytes_max: 64 << 20,
            names: NameCache::default(),
            connect_within: Duration::from_secs(3),
            back_off_min: Duration::from_millis(20),
            back_off_max: Duration::from_secs(1),
            close_idle_after: Duration::from_secs(300),
            // Callers detect silence sooner (QUIC-4), so this timeout is for idle connections. Ten
            // thousand clients have fifty thousand of those, so keep-alives are rare, but frequent
            // enough for firewalls, which forget a connection after about thirty seconds.
            silence_max: Duration::from_secs(45),
            pending_silence_max: Duration::from_millis(250),
            connections_max: 10_000,
            connections_per_client_max: usize::MAX,
            serve_bytes_max: 64 << 20,
            handshake_within: Duration::from_secs(10),
            frame_within: Duration::from_secs(30),
        }
    }
}

impl TransportOptions {
    /// QUIC configuration for one kind of path. On loopback, datagrams have up to 64 KiB, and one
    /// system call sends one; elsewhere they suit Ethernet, and a system call sends many.
    pub(super) fn transport_config(
        &self,
        loopback: bool,
        keep_alive: bool,
    ) -> quinn::TransportConfig {
        let mut acks = quinn::AckFrequencyConfig::default();
        acks.ack_eliciting_threshold(VarInt::from_u32(20))
            .max_ack_delay(Some(ACK_DELAY));
        let mut discovery = quinn::MtuDiscoveryConfig::default();
        discovery.upper_bound(if loopback {
            LOOPBACK_DATAGRAM_MAX
        } else {
            1_452
        });
        if loopback {
            // Two probes, of half the size and of the full size, if the MTU is not reported.
            discovery.minimum_change(16_000);
        }
        // A probe of 64 KiB counts as in flight. If it filled the window, it would block all other
        // packets.
        let mut congestion = quinn::congestion::CubicConfig::default();
        congestion.initial_window(if loopback { 1 << 20 } else { 64 << 10 });
        let mut config = quinn::TransportConfig::default();
        config
            .congestion_controller_factory(Arc::new(congestion))
            .max_concurrent_bidi_streams(VarInt::from_u32(2))
            .max_concurrent_uni_streams(VarInt::from_u32(1))
            .stream_receive_window(VarInt::from_u32(WINDOW_BYTES))
            .receive_window(VarInt::from_u32(2 * WINDOW_BYTES))
            // A full bulk stream must leave room for the other one.
            .send_window(u64::from(2 * WINDOW_BYTES))
            // Datagrams are sent only to be acknowledged (QUIC-4), and never read: the oldest are
            // dropped above this size.
            .datagram_receive_buffer_size(Some(1_024))
            .initial_rtt(Duration::from_millis(100))
            .initial_mtu(if loopback { loopback_datagram() } else { 1_200 })
            .mtu_discovery_config(Some(discovery))
            .enable_segmentation_offload(!loopback)
            .ack_frequency_config(Some(acks))
            .keep_alive_interval(keep_alive.then_some(KEEP_ALIVE))
            .max_idle_timeout(self.silence_max.try_into().ok());
        config
    }
}

pub(super) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Size of a datagram on loopback from the system's MTU, else QUIC's minimum. Probes would
/// cost more than the rest of a short connection: the receiver checks their padding byte by byte.
fn loopback_datagram() -> u16 {
    static BYTES: OnceLock<u16> = OnceLock::new();
    *BYTES.get_or_init(|| {
        let bytes = loopback_mtu().unwrap_or(0).saturating_sub(HEADER_BYTES);
        let bytes = u16::try_from(bytes).unwrap_or(u16::MAX);
        bytes.clamp(1_200, LOOPBACK_DATAGRAM_MAX)
    })
}

#[cfg(target_os = "linux")]
fn loopback_mtu() -> std::io::Result<u32> {
    let socket = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(socket.local_addr()?)?;
    Ok(rustix::net::sockopt::ip_mtu(socket)?)
}

#[cfg(not(target_os = "linux"))]
fn loopback_mtu() -> std::io::Result<u32> {
    Err(std::io::ErrorKind::Unsupported.into())
}
