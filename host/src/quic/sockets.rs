//! UDP sockets.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};

use milonga_wire::Address;

/// Error when a transport or a server starts.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another program has the port.
    #[error("{address} is in use by another program; stop it, or choose another port")]
    Occupied {
        /// The address.
        address: String,
    },
    /// The address is invalid, or not one of this machine.
    #[error("cannot listen at {address}: {why}; give an address of this machine, or 0.0.0.0")]
    Address {
        /// The address.
        address: String,
        /// Error of the operating system.
        why: io::Error,
    },
    /// The certificate is a client's.
    #[error("a {role} certificate may not serve; issue one with `--role server`")]
    ClientCertificate {
        /// Its role.
        role: milonga_wire::Role,
    },
    /// The network of this machine is not usable.
    #[error("cannot use the network: {0}")]
    Network(io::Error),
}

/// Binds a UDP socket. The unspecified IPv6 address also receives IPv4, whatever the system's
/// default (`net.ipv6.bindv6only`).
pub(super) fn bind_udp(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
    if address.ip() != Ipv6Addr::UNSPECIFIED {
        return std::net::UdpSocket::bind(address);
    }
    let family = AddressFamily::INET6;
    let kind = SocketType::DGRAM;
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    sockopt::set_ipv6_v6only(&socket, false)?;
    bind(&socket, &address)?;
    Ok(socket.into())
}

pub(super) async fn listening_socket(listen: &Address) -> Result<std::net::UdpSocket, BindError> {
    let address = listen.to_string();
    let failed = |why: io::Error| {
        let address = address.clone();
        match why.kind() {
            io::ErrorKind::AddrInUse => BindError::Occupied { address },
            _ => BindError::Address { address, why },
        }
    };
    let found = tokio::net::lookup_host(listen.as_str())
        .await
        .map_err(failed)?;
    let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for candidate in found {
        match bind_udp(candidate) {
            Ok(socket) => return Ok(socket),
            Err(error) => last = error,
        }
    }
    Err(failed(last))
}

/// Enlarges the buffers for bursts of large datagrams, as far as the system permits.
pub(super) fn enlarge_buffers(socket: &std::net::UdpSocket) {
    const BYTES: usize = 4 << 20;
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size(socket, BYTES);
    let _ = rustix::net::sockopt::set_socket_send_buffer_size(socket, BYTES);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reported by a user: with `net.ipv6.bindv6only` = 1, clusters with IPv4 addresses were
    /// unreachable.
    #[test]
    fn a_socket_of_any_address_reaches_ipv4() {
        let any = (Ipv6Addr::UNSPECIFIED, 0).into();
        if let Ok(socket) = bind_udp(any) {
            assert!(!rustix::net::sockopt::ipv6_v6only(&socket).unwrap());
        }
    }
}
