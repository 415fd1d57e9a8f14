//! Asks the kernel of a quiet peer whether any process has its port (QUIC-5).
//!
//! The kernel answers a datagram to a closed port with ICMP's "port unreachable", which quotes the
//! datagram. Ours is random, so only a host on the path can forge the answer, and such a host can
//! drop the peer's packets as well. A missing answer proves nothing.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::{Clock, DatagramSocket};

/// Reason given to calls.
pub(crate) const PORT_CLOSED: &str = "no process listens at its port";

/// Pause before the question is repeated: a dying process may still have its port. It doubles.
const REPEAT_AFTER: Duration = Duration::from_millis(20);

/// Source of the knowledge that a port is closed.
#[derive(Clone, Debug)]
pub(crate) enum PortCheck {
    Icmp,
    Simulated(Arc<dyn DatagramSocket>),
}

impl PortCheck {
    /// Begins to ask `after` some time, and ends only if the port at `address` is closed.
    pub(crate) async fn closed(&self, clock: &Clock, address: SocketAddr, after: Duration) {
        clock.sleep(after).await;
        match self {
            Self::Icmp => {
                #[cfg(target_os = "linux")]
                match icmp::await_refusal(clock, address).await {
                    Ok(()) => return,
                    Err(error) => tracing::debug!(%address, %error, "cannot check a port"),
                }
                pending::<()>().await;
            }
            Self::Simulated(socket) => {
                let mut pause = REPEAT_AFTER;
                while !socket.is_port_closed(address) {
                    clock.sleep(pause).await;
                    pause *= 2;
                }
            }
        }
    }
}

#[cfg(target_os = "linux")]
mod icmp {
    use std::io;
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
    use std::os::fd::AsRawFd;

    use rustix::net::{RecvFlags, recv};
    use tokio::io::Interest;
    use tokio::net::UdpSocket;

    use super::REPEAT_AFTER;
    use crate::{Clock, Random};

    pub(super) async fn await_refusal(clock: &Clock, address: SocketAddr) -> io::Result<()> {
        let socket = connect(address).await?;
        // A short header, in a datagram too small for QUIC to answer.
        let mut question = Random::real().id();
        question[0] = 0;
        let mut pause = REPEAT_AFTER;
        loop {
            socket.send(&question).await?;
            if let Ok(ready) = clock.within(pause, socket.ready(Interest::ERROR)).await {
                ready?;
                return check_refusal(&socket, question);
            }
            pause *= 2;
        }
    }

    /// Succeeds if the error of `socket` is a closed port's answer to `question`.
    fn check_refusal(socket: &UdpSocket, question: [u8; 16]) -> io::Result<()> {
        let error = socket.take_error()?.unwrap_or(io::ErrorKind::Other.into());
        let mut quoted = [0; 16];
        recv(socket, &mut quoted, RecvFlags::ERRQUEUE)?;
        if error.kind() == io::ErrorKind::ConnectionRefused && quoted == question {
            return Ok(());
        }
        Err(error)
    }

    /// A socket that keeps the datagrams which ICMP's errors quote.
    #[allow(unsafe_code)]
    async fn connect(mut address: SocketAddr) -> io::Result<UdpSocket> {
        address.set_ip(address.ip().to_canonical());
        let (any, level, option): (IpAddr, _, _) = if address.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED.into(), libc::SOL_IP, libc::IP_RECVERR)
        } else {
            (
                Ipv6Addr::UNSPECIFIED.into(),
                libc::SOL_IPV6,
                libc::IPV6_RECVERR,
            )
        };
        let socket = UdpSocket::bind((any, 0)).await?;
        let on: libc::c_int = 1;
        let bytes = size_of_val(&on) as libc::socklen_t;
        // SAFETY: the socket is open, and the kernel reads `bytes` of `on` during the call only.
        if unsafe {
            libc::setsockopt(
                socket.as_raw_fd(),
                level,
                option,
                (&raw const on).cast(),
                bytes,
            )
        } != 0
        {
            return Err(io::Error::last_os_error());
        }
        socket.connect(address).await?;
        Ok(socket)
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        /// QUIC-5: a forger off the path does not know the question.
        #[tokio::test]
        async fn a_refusal_counts_only_if_it_quotes_the_question() {
            for (sent, counts) in [([1; 16], true), ([2; 16], false)] {
                let socket = connect((Ipv4Addr::LOCALHOST, 1).into()).await.unwrap();
                socket.send(&sent).await.unwrap();
                let refused = socket.ready(Interest::ERROR);
                Clock::real()
                    .within(REPEAT_AFTER * 1_000, refused)
                    .await
                    .unwrap()
                    .unwrap();
                assert_eq!(check_refusal(&socket, [1; 16]).is_ok(), counts);
            }
        }
    }
}
