//! TCP listeners for the clients of front ends.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::serve::Listener;
use futures_util::future::{BoxFuture, pending};
use milonga_client::{ClusterConfig, Log};
use milonga_host::Credentials;
use milonga_wire::{Caller, Role};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::failure::{Failure, Outcome};
use crate::tls_listener::{TlsListener, prepare};

/// Exceptions from the rule that clients of other machines need TLS and a certificate.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct EncryptionOptions {
    /// Requires TLS and certificates from local clients, too.
    #[arg(long)]
    tls: bool,
    /// Serves remote clients without encryption or access control.
    #[arg(long, conflicts_with = "tls")]
    plaintext: bool,
}

pub(crate) struct ClientListener {
    pub(crate) address: SocketAddr,
    /// Clients without encryption, or with certificates of the cluster.
    incoming: Either<TcpListener, TlsListener>,
}

/// A client, with the identity in its certificate, if it had to prove one.
pub(crate) struct AcceptedClient {
    pub(crate) stream: Either<TcpStream, TlsStream<TcpStream>>,
    pub(crate) address: SocketAddr,
    pub(crate) caller: Option<Arc<Caller>>,
    /// The reason why that certificate is no longer accepted, once there is one.
    pub(crate) distrusted: BoxFuture<'static, String>,
}

/// Serves a client until its connection ends, or its certificate is no longer accepted (TLS-5).
pub(crate) async fn serve_while_trusted<E: std::fmt::Display>(
    distrusted: BoxFuture<'static, String>,
    address: SocketAddr,
    serving: impl Future<Output = Result<(), E>>,
) {
    let why = tokio::select! {
        biased;
        why = distrusted => why,
        served = serving => match served {
            Ok(()) => return,
            Err(why) => why.to_string(),
        },
    };
    tracing::debug!(why, %address, "a connection ended");
}

impl ClientListener {
    pub(crate) async fn bind(
        asked: SocketAddr,
        encryption: EncryptionOptions,
        log: &Log,
        config: &ClusterConfig,
    ) -> Outcome<Self> {
        if !log.caller().may(Role::Writer) {
            return Err(Failure::usage(
                "a front end writes for its clients; give it a certificate from \
                 `milonga certs issue --role writer`",
            ));
        }
        // Each client takes one.
        crate::serve::process::raise_descriptors();
        let is_remote = !asked.ip().is_loopback();
        let credentials = if (encryption.tls || is_remote) && !encryption.plaintext {
            let clock = log.host().clock.clone();
            let credentials = config.credentials(&clock, &log.host().tasks)?;
            check_hosts(&credentials)?;
            Some((credentials, clock))
        } else {
            None
        };
        let failed = |why| {
            Failure::failed(format!(
                "cannot listen at {asked}: {why}; choose another address"
            ))
        };
        let tcp = TcpListener::bind(asked).await.map_err(failed)?;
        let address = tcp.local_addr().map_err(failed)?;
        let incoming = match credentials {
            None => Either::Left(tcp),
            Some((credentials, clock)) => Either::Right(TlsListener::new(tcp, credentials, clock)),
        };
        Ok(Self { address, incoming })
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self.incoming, Either::Right(_))
    }

    pub(crate) async fn accept(&mut self) -> AcceptedClient {
        match &mut self.incoming {
            Either::Left(tcp) => {
                let (stream, address) = Listener::accept(tcp).await;
                prepare(&stream);
                AcceptedClient {
                    stream: Either::Left(stream),
                    address,
                    caller: None,
                    distrusted: Box::pin(pending()),
                }
            }
            Either::Right(tls) => {
                let (client, address) = tls.accept().await;
                AcceptedClient {
                    stream: Either::Right(client.stream),
                    address,
                    caller: Some(client.caller),
                    distrusted: client.distrusted,
                }
            }
        }
    }
}

/// Requires a host name in the certificate: clients verify it.
fn check_hosts(credentials: &Credentials) -> Outcome {
    if !credentials.hosts().is_empty() {
        return Ok(());
    }
    let caller = credentials.identity();
    let (role, name) = (caller.role, caller.name);
    Err(Failure::usage(format!(
        "the certificate of {name} has no host name for clients to verify; issue one \
         with `milonga certs issue --role {role} --name {name} --host HOST --force`, or serve \
         without encryption: `--plaintext`"
    )))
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
