//! TCP listeners for the clients of front ends.

mod certificates;
mod expiry;
mod tls;
mod verifier;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::serve::Listener;
use futures_util::future::{BoxFuture, pending, select_all};
use milonga_client::Log;
use milonga_objects::limits::{Account, Limit, LivePool};
use milonga_wire::{Caller, Role, ServerName};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

pub use self::certificates::{PortCertificateError, PortCertificates, UserNameField};
use self::tls::{HANDSHAKES_MAX, TlsListener, prepare};
use crate::login::{CertifiedName, LoginOptions, Peer};
use crate::seat::{CallPools, ConnectionSeat};

/// The reason why a front end does not listen. Nothing was written to the log.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The front end's own certificate may not append.
    #[error(
        "a front end needs a certificate that may read the users; try `milonga certs issue --role trusted`"
    )]
    NotTrusted,
    /// The certificate names no host, so every client would refuse it.
    #[error(
        "the certificate of {name} has no host name for clients to verify; issue one \
         with `milonga certs issue --dir DIR --role {role} --name {name} --host HOST --force`, or serve \
         without encryption: `--plaintext`, without `--tls`"
    )]
    NoHostName {
        /// The role in the certificate.
        role: Role,
        /// The name in the certificate.
        name: ServerName,
    },
    /// The address is in use, or is not one of this machine.
    #[error("cannot listen at {0}: {1}; choose another address")]
    Bind(SocketAddr, io::Error),
}

/// The protection of a port.
#[derive(Default)]
pub struct PortSecurity {
    /// Turns TLS on. Clients then need a certificate, unless `logins` requires a login.
    pub tls: Option<PortCertificates>,
    /// The settings for logins.
    pub logins: LoginOptions,
    /// Accepts passwords and tokens from other machines without TLS.
    pub allows_plain_secrets: bool,
}

/// The ports of a front end: that of its listener `default`, and those of named ones.
pub struct ClientListener {
    /// Never empty. The first is `default`.
    ports: Vec<Port>,
    /// The port that is asked first for a client. They take turns, so that none starves another.
    next: usize,
    message_bytes: usize,
    logins: LoginOptions,
}

/// One listener. It accepts as many clients as its descriptors allow.
struct Port {
    name: Option<Arc<str>>,
    address: SocketAddr,
    /// Clients without encryption, or with TLS.
    incoming: Either<TcpListener, TlsListener>,
    connections: LivePool,
    pools: CallPools,
    is_refusing: bool,
    must_log_in: bool,
    allows_plain_secrets: bool,
}

/// A client's connection, in plain text or with TLS.
pub type ClientStream = Either<TcpStream, TlsStream<TcpStream>>;

/// A client, with the identity in its certificate, if it had to prove one.
pub struct AcceptedClient {
    /// The connection, after its handshake.
    pub stream: ClientStream,
    /// The address from which the client connected.
    pub address: SocketAddr,
    /// All that the connection tells of the client. It counts as open until this is dropped.
    pub peer: Arc<Peer>,
    /// The reason why that certificate is no longer accepted, once there is one.
    pub distrusted: BoxFuture<'static, String>,
}

impl AcceptedClient {
    /// Makes the connection end with a reset, as if this process had died. Responses that the
    /// client has not read by then may be lost.
    pub fn end_with_reset(&self) {
        let tcp = match &self.stream {
            Either::Left(tcp) => tcp,
            Either::Right(tls) => tls.get_ref().0,
        };
        // It fails only if the connection has ended.
        let _ = tcp.set_zero_linger();
    }
}

/// Serves a client until its connection ends, or its certificate is no longer accepted (TLS-5).
pub async fn serve_while_trusted<E: std::fmt::Display>(
    distrusted: BoxFuture<'static, String>,
    address: SocketAddr,
    serving: impl Future<Output = Result<(), E>>,
) {
    tokio::select! {
        biased;
        why = distrusted => tracing::info!(why, %address, "a connection is closed"),
        served = serving => if let Err(why) = served {
            tracing::debug!(%why, %address, "a connection ended");
        },
    }
}

impl ClientListener {
    /// Listens at `asked` for a front end of `log`. Its clients get at most `descriptors` open
    /// files, including those whose TLS handshake is in progress, and `message_bytes` of memory.
    ///
    /// # Errors
    /// [`ListenError`].
    pub async fn bind(
        asked: SocketAddr,
        security: PortSecurity,
        descriptors: usize,
        message_bytes: usize,
        log: &Log,
    ) -> Result<Self, ListenError> {
        if !log.caller().may(Role::Trusted) {
            return Err(ListenError::NotTrusted);
        }

        let mut logins = security.logins.clone();
        let pools = CallPools::new(message_bytes);
        let port = Port::bind(None, asked, security, descriptors, pools, log).await?;
        logins.requires_login = port.must_log_in;
        Ok(Self {
            ports: vec![port],
            next: 0,
            message_bytes,
            logins,
        })
    }

    /// Also listens at `asked`, for the listener `name`. Its clients get `descriptors` of their
    /// own, so one network cannot shut the others out. The audit log stays that of `default`.
    ///
    /// # Errors
    /// [`ListenError`].
    pub async fn bind_named(
        &mut self,
        name: &str,
        asked: SocketAddr,
        security: PortSecurity,
        descriptors: usize,
        log: &Log,
    ) -> Result<(), ListenError> {
        let pools = self.ports[0].pools.clone();
        let port = Port::bind(Some(name.into()), asked, security, descriptors, pools, log).await?;
        self.logins.requires_login &= port.must_log_in;
        self.ports.push(port);
        Ok(())
    }

    /// The bound address of `default`. It has the actual port if port 0 was asked for.
    pub fn address(&self) -> SocketAddr {
        self.ports[0].address
    }

    /// The bound addresses of all listeners, in the order in which they were bound.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.ports.iter().map(|port| port.address).collect()
    }

    /// The bound address of `default` as a URL for clients of HTTP.
    pub fn url(&self) -> String {
        let scheme = if self.is_encrypted() { "https" } else { "http" };
        format!("{scheme}://{}", self.address())
    }

    /// The memory that the front end may use for all large messages in flight at these ports.
    pub fn message_bytes(&self) -> usize {
        self.message_bytes
    }

    /// True if the clients of `default` need TLS.
    pub fn is_encrypted(&self) -> bool {
        self.ports[0].is_encrypted()
    }

    /// The listeners that trust their clients for being on this machine, as [`Peer`] names them.
    pub(crate) fn local_listeners(&self) -> Vec<Option<Arc<str>>> {
        let ports = self.ports.iter();
        ports
            .filter(|port| !port.is_encrypted() && port.address.ip().is_loopback())
            .map(|port| port.name.clone())
            .collect()
    }

    /// The settings for the [`crate::login::Logins`] of the front end on these ports.
    pub fn login_options(&self) -> &LoginOptions {
        &self.logins
    }

    /// Waits for a client for which there is room, at any listener. Others are closed.
    pub async fn accept(&mut self) -> AcceptedClient {
        if let [only] = &mut self.ports[..] {
            return only.accept().await;
        }

        self.next = (self.next + 1) % self.ports.len();
        let (earlier, later) = self.ports.split_at_mut(self.next);
        let accepting = later.iter_mut().chain(earlier);
        select_all(accepting.map(|port| Box::pin(port.accept())))
            .await
            .0
    }
}

impl Port {
    async fn bind(
        name: Option<Arc<str>>,
        asked: SocketAddr,
        security: PortSecurity,
        descriptors: usize,
        pools: CallPools,
        log: &Log,
    ) -> Result<Self, ListenError> {
        let PortSecurity {
            tls,
            logins,
            allows_plain_secrets,
        } = security;
        if let Some(Caller { role, name, .. }) =
            tls.as_ref().and_then(PortCertificates::lacks_host_name)
        {
            return Err(ListenError::NoHostName { role, name });
        }

        let failed = |why| ListenError::Bind(asked, why);
        let tcp = TcpListener::bind(asked).await.map_err(failed)?;
        let address = tcp.local_addr().map_err(failed)?;

        let handshakes_max = if tls.is_some() {
            HANDSHAKES_MAX.min(descriptors / 2)
        } else {
            0
        };
        // AUTH-31.
        let must_log_in = logins.requires_login || tls.is_some();
        let incoming = match tls {
            None => Either::Left(tcp),
            Some(certificates) => Either::Right(TlsListener::new(
                tcp,
                certificates,
                logins,
                handshakes_max,
                log.host().clock.clone(),
            )),
        };

        Ok(Self {
            name,
            address,
            incoming,
            connections: LivePool::new(Limit::Connections, (descriptors - handshakes_max) as u64),
            pools,
            is_refusing: false,
            must_log_in,
            allows_plain_secrets,
        })
    }

    fn is_encrypted(&self) -> bool {
        matches!(self.incoming, Either::Right(_))
    }

    /// Loses no client if it is dropped.
    async fn accept(&mut self) -> AcceptedClient {
        loop {
            let mut client = self.accept_any().await;
            let name = match &client.peer.certificate {
                Some(CertifiedName::Member(caller)) => Some(format!("certificate {}", caller.name)),
                Some(CertifiedName::User(name)) => Some(format!("certificate of user {name}")),
                // A client without a login must not use up the connections of other addresses.
                None => self
                    .must_log_in
                    .then(|| format!("address {}", client.peer.address)),
            };

            let account = name.as_deref().map(Account::named);
            let seat = ConnectionSeat::take(&self.connections, &self.pools, account.as_ref());
            let was_refusing = std::mem::replace(&mut self.is_refusing, seat.is_err());
            match seat {
                Ok(seat) => {
                    Arc::make_mut(&mut client.peer).seat = Some(Arc::new(seat));
                    return client;
                }
                Err(_) if was_refusing => {}
                Err(_) => tracing::warn!(
                    client = name,
                    "connections are refused; raise the limit of open files"
                ),
            }
        }
    }

    async fn accept_any(&mut self) -> AcceptedClient {
        match &mut self.incoming {
            Either::Left(tcp) => {
                let (stream, address) = Listener::accept(tcp).await;
                prepare(&stream);
                AcceptedClient {
                    stream: Either::Left(stream),
                    address,
                    peer: Arc::new(Peer {
                        address: address.ip(),
                        certificate: None,
                        may_send_secrets: self.allows_plain_secrets
                            || address.ip().to_canonical().is_loopback(),
                        listener: self.name.clone(),
                        must_log_in: self.must_log_in,
                        seat: None,
                    }),
                    distrusted: Box::pin(pending()),
                }
            }
            Either::Right(tls) => {
                let (client, address) = tls.accept().await;
                AcceptedClient {
                    stream: Either::Right(client.stream),
                    address,
                    peer: Arc::new(Peer {
                        address: address.ip(),
                        certificate: client.name,
                        may_send_secrets: true,
                        listener: self.name.clone(),
                        must_log_in: self.must_log_in,
                        seat: None,
                    }),
                    distrusted: client.distrusted,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::ready;

    use futures_util::FutureExt;

    use super::*;

    /// TLS-5.
    #[test]
    fn a_client_is_served_no_more_once_its_certificate_is_not_accepted() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let serving = || pending::<Result<(), Infallible>>();
        let distrusted = Box::pin(ready("its authority was removed".to_owned()));
        let ended = serve_while_trusted(distrusted, address, serving()).now_or_never();
        assert!(ended.is_some());
        let ended = serve_while_trusted(Box::pin(pending()), address, serving()).now_or_never();
        assert!(ended.is_none());
    }
}
