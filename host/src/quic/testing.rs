//! Sockets of simulated networks, for tests of the whole transport. No program uses them.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// Datagram socket of a simulated network, in place of a UDP socket.
pub trait DatagramSocket: fmt::Debug + Send + Sync + 'static {
    /// Sends one datagram, or drops it.
    fn send(&self, to: SocketAddr, datagram: &[u8]);

    /// Receives the next datagram into `buffer` (65,536 bytes or more). Returns its length and its
    /// sender. A single task waits.
    fn poll_receive(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<(usize, SocketAddr)>;

    /// Address at which peers reach it.
    fn local_address(&self) -> SocketAddr;

    /// True if the machine at `address` says that no process has the port (QUIC-5).
    fn is_port_closed(&self, _address: SocketAddr) -> bool {
        false
    }
}

/// Adapter from [`DatagramSocket`] to quinn.
#[derive(Debug)]
pub(super) struct SimulatedSocket(pub(super) Arc<dyn DatagramSocket>);

impl quinn::AsyncUdpSocket for SimulatedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn quinn::UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &quinn::udp::Transmit<'_>) -> io::Result<()> {
        self.0.send(transmit.destination, transmit.contents);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [quinn::udp::RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut count = 0;
        for (buffer, meta) in buffers.iter_mut().zip(meta) {
            let Poll::Ready((len, addr)) = self.0.poll_receive(context, buffer) else {
                break;
            };
            *meta = quinn::udp::RecvMeta {
                addr,
                len,
                stride: len,
                ecn: None,
                dst_ip: None,
            };
            count += 1;
        }
        if count == 0 {
            Poll::Pending
        } else {
            Poll::Ready(Ok(count))
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0.local_address())
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl quinn::UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
