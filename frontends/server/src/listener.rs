//! TCP listeners for the clients of front ends.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::serve::Listener;
use futures_util::future::{BoxFuture, pending};
use milonga_client::{ClusterConfig, Log};
use milonga_host::Credentials;
use milonga_wire::{Caller, Role, ServerName};
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::failure::{Failure, Outcome};
use crate::node::reload_at_hangup;
use crate::tls_listener::{HANDSHAKES_MAX, TlsListener, prepare};

/// File descriptors that no client gets. Without one, certificates could not be reloaded (TLS-5).
const DESCRIPTORS_RESERVED: usize = 64;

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
    limit: ConnectionLimit,
}

/// Counts open connections: each holds a clone of `all`, and one of its client's entry.
#[derive(Default)]
struct ConnectionLimit {
    connections_max: usize,
    all: Arc<()>,
    by_client: BTreeMap<ServerName, Arc<()>>,
    is_refusing: bool,
}

impl ConnectionLimit {
    fn new(descriptors: usize, reserved: usize) -> Self {
        Self {
            connections_max: descriptors.saturating_sub(reserved).max(descriptors / 4),
            ..Self::default()
        }
    }

    /// Returns what a new connection holds, if there is room. One certificate's name gets three
    /// quarters, so that others still get in.
    fn admit(&mut self, client: Option<&ServerName>) -> Option<impl Send + use<>> {
        if self.by_client.len() > 2 * self.connections_max {
            self.by_client.retain(|_, it| Arc::strong_count(it) > 1);
        }
        let own = client.map(|name| self.by_client.entry(name.clone()).or_default().clone());
        let open = Arc::strong_count(&self.all) - 1;
        let own_open = own.as_ref().map_or(0, |it| Arc::strong_count(it) - 2);
        let is_refused = open >= self.connections_max || own_open >= self.connections_max / 4 * 3;
        if !std::mem::replace(&mut self.is_refusing, is_refused) && is_refused {
            let client = client.map(tracing::field::display);
            tracing::warn!(
                open,
                client,
                "connections are refused; raise the limit of open files"
            );
        }
        (!is_refused).then(|| (self.all.clone(), own))
    }
}

/// A client, with the identity in its certificate, if it had to prove one.
pub(crate) struct AcceptedClient {
    pub(crate) stream: Either<TcpStream, TlsStream<TcpStream>>,
    pub(crate) address: SocketAddr,
    pub(crate) caller: Option<Arc<Caller>>,
    /// The reason why that certificate is no longer accepted, once there is one. The connection
    /// counts as open until this is dropped.
    pub(crate) distrusted: BoxFuture<'static, String>,
}

/// Serves a client until its connection ends, or its certificate is no longer accepted (TLS-5).
pub(crate) async fn serve_while_trusted<E: std::fmt::Display>(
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
    pub(crate) async fn bind(
        asked: SocketAddr,
        encryption: EncryptionOptions,
        log: &Log,
        config: &ClusterConfig,
    ) -> Outcome<Self> {
        if !log.caller().may(Role::Writer) {
            return Err(Failure::usage(
                "a front end needs a writer certificate; try \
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
            reload_at_hangup(credentials.clone(), &log.host().tasks);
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
        let descriptors = getrlimit(Resource::Nofile)
            .current
            .unwrap_or(u32::MAX.into());
        let handshakes = HANDSHAKES_MAX * usize::from(matches!(incoming, Either::Right(_)));
        Ok(Self {
            address,
            incoming,
            limit: ConnectionLimit::new(descriptors as usize, DESCRIPTORS_RESERVED + handshakes),
        })
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self.incoming, Either::Right(_))
    }

    /// Waits for a client for which there is room. Others are closed.
    pub(crate) async fn accept(&mut self) -> AcceptedClient {
        loop {
            let client = self.accept_any().await;
            if let Some(counted) = self.limit.admit(client.caller.as_ref().map(|it| &it.name)) {
                let distrusted = Box::pin(async move {
                    let _counted = counted;
                    client.distrusted.await
                });
                return AcceptedClient {
                    distrusted,
                    ..client
                };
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
         with `milonga certs issue --dir DIR --role {role} --name {name} --host HOST --force`, or serve \
         without encryption: `--plaintext`, without `--tls`"
    )))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::ready;

    use futures_util::FutureExt;

    use super::*;

    /// TLS-5. Regression: one client took all descriptors, and so kept its certificate from being
    /// revoked.
    #[test]
    fn no_client_takes_all_connections_and_all_of_them_leave_descriptors() {
        let mut limit = ConnectionLimit::new(464, 64);
        let mut connect = |name: &str| {
            let name = name.parse().unwrap();
            let admitted = (0..1_000).filter_map(|_| limit.admit(Some(&name)));
            admitted.collect::<Vec<_>>()
        };

        let (first, second) = (connect("first"), connect("second"));

        assert_eq!((first.len(), second.len()), (300, 100));
        drop(first);
        assert_eq!(connect("third").len(), 300);
    }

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
