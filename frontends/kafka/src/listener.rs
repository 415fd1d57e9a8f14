//! A front end on its port: it serves Kafka's clients, is listed in the cluster, and drains.

use milonga_client::Log;
use milonga_frontend_server::listener::{ClientListener, serve_while_trusted};
use milonga_frontend_server::registry::{FrontEndRow, keep_listed, largest_lags};
use milonga_host::BoxFuture;
use milonga_wire::Listener;
use tokio_util::sync::CancellationToken;

use crate::{Frontend, FrontendOptions, StartError};

/// A [`Frontend`] with its port. Clients that connect wait until it runs.
pub struct KafkaServer {
    frontend: Frontend,
    listener: ClientListener,
    address: String,
    listeners: Vec<Listener>,
}

/// The namespace no longer exists, so its front end has stopped and closed all connections.
#[derive(Debug, thiserror::Error)]
#[error(
    "the topics or their transactions were removed, or lost by a forced trim; the next start serves new ones"
)]
pub struct NamespaceRemoved;

impl KafkaServer {
    /// Joins the front ends of a namespace, and creates the namespace if there is none. The others
    /// send clients to `listener` from then on.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn open(
        log: &Log,
        listener: ClientListener,
        mut options: FrontendOptions,
    ) -> Result<Self, StartError> {
        options.logins.requires_login |= listener.login_options().requires_login;

        let all = std::iter::once(&options.listener).chain(&options.named_listeners);
        let listeners = all.map(|it| Listener {
            name: it.name.clone(),
            address: it.address.to_string(),
            security: it.security,
        });
        Ok(Self {
            address: options.listener.address.to_string(),
            listeners: listeners.collect(),
            frontend: Frontend::open(log, options).await?,
            listener,
        })
    }

    /// The front end, for metrics and health checks.
    pub fn frontend(&self) -> &Frontend {
        &self.frontend
    }

    /// The address that is advertised to clients, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Serves clients until `stop`. Then it closes its port, hands its partitions and groups over
    /// to the other front ends, and closes its connections.
    ///
    /// # Errors
    /// [`NamespaceRemoved`].
    pub fn run(
        self,
        stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, Result<(), NamespaceRemoved>> {
        Box::pin(async move {
            let frontend = self.frontend;
            let listed = keep_listed(frontend.objects().clone(), || FrontEndRow {
                listeners: self.listeners.clone(),
                lag: largest_lags(frontend.group_lag()),
                strictest_topic: frontend.strictest_topic(),
                ..FrontEndRow::new("kafka", &self.address)
            });
            let ended = CancellationToken::new();
            // The process may go on, and would acknowledge records of removed topics.
            let _close_connections = ended.clone().drop_guard();

            tokio::select! {
                biased;
                () = frontend.removed() => return Err(NamespaceRemoved),
                never = serve(self.listener, frontend.clone(), ended) => never,
                () = frontend.run_retention() => {}
                () = listed => {}
                () = stop => {}
            }

            frontend.hand_over().await;
            Ok(())
        })
    }
}

/// Serves every connection in a task, until `ended` is cancelled.
pub(crate) async fn serve(
    mut listener: ClientListener,
    frontend: Frontend,
    ended: CancellationToken,
) -> ! {
    loop {
        let client = listener.accept().await;
        // It will be closed at its first request. After an orderly end, franz-go 1.22.3 assumes
        // wrong settings of TLS, and fails its records (`ErrFirstReadEOF`).
        if frontend.is_cut_off() {
            client.end_with_reset();
        }

        let frontend = frontend.called_by(client.peer);
        tokio::spawn(ended.clone().run_until_cancelled_owned(async move {
            let host = client.address.ip().to_string();
            let serving = frontend.serve(client.stream, &host);
            serve_while_trusted(client.distrusted, client.address, serving).await;
        }));
    }
}

#[cfg(test)]
mod tests {
    use crate::BrokerAddress;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for (address, expected) in [("db-1:9092", "db-1"), ("[::1]:9092", "::1")] {
            let parsed: BrokerAddress = address.parse().unwrap();
            assert_eq!(parsed.to_string(), address);
            assert_eq!((parsed.host.as_str(), parsed.port), (expected, 9092));
        }
        for invalid in ["db-1", "db-1:", ":9092", "db-1:0", "db-1:99999"] {
            assert!(invalid.parse::<BrokerAddress>().is_err(), "{invalid}");
        }
    }
}
