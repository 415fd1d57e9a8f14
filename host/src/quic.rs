//! Calls over QUIC. Only this module uses quinn.
//!
//! ```text
//! call ─▶ PendingCalls ─▶ writer ═══════ stream ═══════▶ reader ─▶ Service, in order (N3)
//!  ▲                                                                 │ Responder, in any order
//!  └───────────────────── reader ◀═══════ stream ═══════ writer ◀────┘ (ReplyStream)
//! ```
//! A stream carries any number of calls. Frames go out at once; all that are ready when the writer
//! wakes go in one write. Large frames take a second stream (`lanes.rs`).
//!
//! - `transport.rs`, `options.rs` bind, call, serve and close; all limits.
//! - `client/` looks up names (QUIC-8), pools connections, and matches replies to calls (N1,
//!   FLOW-1).
//! - `server/` accepts connections, and limits the work of each (FLOW-2, FLOW-3).
//! - `sockets.rs`, `quinn_runtime.rs` give quinn the node's sockets, clock, randomness and tasks.
//!
//! Invariants:
//!
//! - QUIC-1 A call is sent only after the server's greeting. A failure before it means that the
//!   request was not sent (N2).
//! - QUIC-2 Hostile bytes cost their connection and nothing else. Every wait for a peer has a
//!   timeout.
//! - QUIC-3 A call during backoff fails at once with the last reason, because the caller may have
//!   another server to ask. During a first connection attempt, calls wait within their deadlines.
//! - QUIC-4 A connection with pending calls that receives nothing for a while is closed, and the
//!   calls fail. A slow server is not silent, since it acknowledges what it receives; one whose
//!   only thread is blocked, for example by its disk, is silent.
//! - QUIC-5 A connection, or an attempt at one to a named server, ends sooner if the peer is quiet
//!   and its kernel says that the port is closed. A stopped or starved process keeps its port.
//! - QUIC-6 A peer that leaves a ping unacknowledged is reported long before QUIC-4 applies, once
//!   for each silence, so that its failure can be confirmed meanwhile.
//! - QUIC-7 A call whose reply is arriving gets up to eight more timeouts. A discarded reply would
//!   still use the link, and so make the reply to each retry late, too.
//! - QUIC-9 A peer that comes back is soon reached as before. Control clients begin a further
//!   handshake twice a second, for all servers at one socket together. One that has waited for a
//!   stalled peer is made again, since QUIC would resend late. A new connection has the idle ones
//!   to its socket checked. A stall lengthens the timeouts of a connection for half a second only.

mod byte_streams;
mod client;
mod close;
mod frames;
mod lanes;
mod levels;
mod options;
mod queue;
mod quinn_runtime;
mod server;
mod sockets;
mod testing;
mod transport;

#[cfg(test)]
mod tests;

pub use self::byte_streams::{ByteReceiver, ByteSender, ByteService};
pub use self::client::names::NameCache;
pub use self::options::TransportOptions;
pub use self::server::listener::ServerHandle;
pub use self::sockets::BindError;
pub use self::testing::DatagramSocket;
pub use self::transport::Transport;
