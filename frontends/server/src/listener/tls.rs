//! A TCP listener for the clients of a front end, with TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use futures_util::future::{BoxFuture, pending};
use milonga_host::handshakes::PendingHandshakes;
use milonga_host::{Clock, Moment};
use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::certificates::{PortCertificates, explain};
use crate::login::{CertifiedName, LoginOptions};

/// Concurrent handshakes; above that, the oldest are aborted.
pub(super) const HANDSHAKES_MAX: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Shortest interval between two warnings about refused clients.
const WARN_EVERY: Duration = Duration::from_secs(10);
/// Idle time before the first TCP keepalive.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The first byte of a TLS handshake.
const HANDSHAKE_RECORD: u8 = 22;
/// Bytes of a request in plain text that are read before its connection is closed.
const PLAIN_BYTES_MAX: u64 = 64 << 10;
const PLAIN_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const USE_HTTPS: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n\
    Connection: close\r\n\r\nThis port speaks TLS. Use https:// instead of http://.\n";

type Accepted = (TlsConnection, SocketAddr);

/// Accepts clients that prove a certificate, and perhaps those without one.
pub(super) struct TlsListener {
    tcp: TcpListener,
    certificates: PortCertificates,
    /// Clients need no certificate if these, or the cluster's, require logins.
    logins: LoginOptions,
    clock: Clock,
    handshakes: PendingHandshakes<Accepted>,
    warned: Option<Moment>,
}

/// A client's connection.
pub(super) struct TlsConnection {
    pub(super) stream: TlsStream<TcpStream>,
    pub(super) name: Option<CertifiedName>,
    /// The reason why the client's certificate is no longer accepted, once there is one.
    pub(super) distrusted: BoxFuture<'static, String>,
}

impl TlsListener {
    pub(super) fn new(
        tcp: TcpListener,
        certificates: PortCertificates,
        logins: LoginOptions,
        handshakes_max: usize,
        clock: Clock,
    ) -> Self {
        Self {
            tcp,
            certificates,
            logins,
            clock,
            handshakes: PendingHandshakes::new(handshakes_max),
            warned: None,
        }
    }

    fn handshake(
        &self,
        mut tcp: TcpStream,
        address: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Accepted>> {
        let clock = self.clock.clone();
        let certificates = self.certificates.clone();
        let logins = self.logins.clone();
        Box::pin(async move {
            let accepted = async {
                refuse_plain_text(&mut tcp, &clock).await?;
                let is_optional = logins.requires_login || logins.requirement.is_stored().await;
                let config = certificates.server_config(is_optional);
                TlsAcceptor::from(Arc::new(config)).accept(tcp).await
            };
            let stream = clock
                .within(HANDSHAKE_TIMEOUT, accepted)
                .await
                .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
                .map_err(|why| explain_failure(address, &why))?;

            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let chain = chain
                .iter()
                .map(|it| it.clone().into_owned())
                .collect::<Vec<_>>();
            let mut connection = TlsConnection {
                stream,
                name: None,
                distrusted: Box::pin(pending()),
            };

            if !chain.is_empty() {
                let (name, distrusted) = certificates.admit(chain).map_err(|why| {
                    io::Error::new(io::ErrorKind::InvalidData, format!("{address}: {why}"))
                })?;
                connection.name = Some(name);
                connection.distrusted = Box::pin(distrusted);
            }
            Ok((connection, address))
        })
    }

    /// The client may see only a closed connection. Probes of the port are no reason for a warning.
    fn report_refusal(&mut self, why: &io::Error) {
        let now = self.clock.now();
        let is_due = self.warned.is_none_or(|at| now.since(at) >= WARN_EVERY);
        if is_due && why.kind() == io::ErrorKind::InvalidData {
            self.warned = Some(now);
            tracing::warn!(%why, "a TLS handshake with a client failed");
        } else {
            tracing::debug!(%why, "a client was refused");
        }
    }

    /// Waits for the next client whose handshake succeeds.
    pub(super) async fn accept(&mut self) -> Accepted {
        loop {
            tokio::select! {
                biased;
                Some(accepted) = self.handshakes.next() => match accepted {
                    Ok(accepted) => return accepted,
                    Err(why) => self.report_refusal(&why),
                },
                (tcp, address) = Listener::accept(&mut self.tcp) => {
                    prepare(&tcp);
                    self.handshakes.begin(self.handshake(tcp, address));
                }
            }
        }
    }
}

/// Fails if the client does not begin with TLS. One that begins like a method of HTTP is told so.
async fn refuse_plain_text(tcp: &mut TcpStream, clock: &Clock) -> io::Result<()> {
    let mut first = [0];
    if tcp.peek(&mut first).await? == 0 || first == [HANDSHAKE_RECORD] {
        return Ok(());
    }

    if first[0].is_ascii_uppercase() {
        let answer = async {
            tcp.write_all(USE_HTTPS).await?;
            tcp.shutdown().await?;
            // Unread bytes would reset the connection, and the client might lose the answer.
            tokio::io::copy(&mut tcp.take(PLAIN_BYTES_MAX), &mut tokio::io::sink()).await
        };
        let _ = clock.within(PLAIN_CLOSE_TIMEOUT, answer).await;
    }

    let why = "the client speaks plain text; it must use TLS, as with https://";
    Err(io::Error::new(io::ErrorKind::InvalidData, why))
}

/// Sets `TCP_NODELAY` for small answers, and keepalives to detect dead clients.
pub(super) fn prepare(stream: &TcpStream) {
    let set = stream.set_nodelay(true).and_then(|()| {
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
        Ok(sockopt::set_tcp_keepintvl(stream, KEEPALIVE_IDLE / 4)?)
    });
    if let Err(why) = set {
        tracing::debug!(%why, "cannot set socket options");
    }
}

/// Adds the client's address to the error of a handshake, and advice where its text gives none.
fn explain_failure(address: SocketAddr, why: &io::Error) -> io::Error {
    let mut text = format!("{address}: {}", explain(why));
    // rustls has no variant of its own for this error of its verifier.
    if text.contains("UnsupportedCertVersion") {
        text.push_str(
            "; the certificate is not X.509 v3; issue it again with an extension, \
             such as extendedKeyUsage=clientAuth",
        );
    }
    io::Error::new(why.kind(), text)
}
