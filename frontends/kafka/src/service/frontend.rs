//! A front end, as the program that runs it sees it.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_client::Log;
use milonga_frontend_server::login::Peer;
use milonga_host::BoxFuture;
use milonga_objects::Objects;
use milonga_objects::retention::RetentionTask;
use milonga_objects::users::UsersState;
use milonga_store::topics::catalog::Catalog;
use milonga_store::topics::config::settings::replicas_min;
use milonga_store::topics::groups::share::partition::SharePartition;
use milonga_store::topics::transaction_table::TransactionTable;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::service::connection::{ConnectionError, serve_requests};
use crate::service::membership::StartError;
use crate::service::metrics;
use crate::service::options::FrontendOptions;
use crate::service::services::Services;

/// Serves Kafka's protocol. Clones share everything. Any number of front ends serve the same
/// topics.
#[derive(Clone)]
pub struct Frontend {
    services: Arc<Services>,
    peer: Arc<Peer>,
}

impl Frontend {
    /// Opens the topics of that name, and creates the catalogue if there is none. Follows the log
    /// in the background until the last clone is dropped.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn open(log: &Log, options: FrontendOptions) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(async move {
            let services = Services::start(log, options).await?;
            metrics::describe();
            Ok(Self {
                services,
                peer: Arc::new(Peer::LOCAL),
            })
        })
    }

    /// The front end for the client of a connection. Without this, clients count as local.
    #[must_use]
    pub fn called_by(&self, peer: Arc<Peer>) -> Self {
        Self {
            services: self.services.clone(),
            peer,
        }
    }

    /// Serves one client until it ends the connection. `host` is its address, for lists of group
    /// members.
    ///
    /// # Errors
    /// [`ConnectionError`].
    pub fn serve<'a, S>(
        &'a self,
        stream: S,
        host: &'a str,
    ) -> BoxFuture<'a, Result<(), ConnectionError>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'a,
    {
        let (reader, writer) = tokio::io::split(stream);
        serve_requests(
            &self.services,
            &self.peer,
            Box::new(reader),
            Box::new(writer),
            host,
        )
    }

    /// The background work that writes snapshots of the catalogue, the transactions and the share
    /// partitions, so that their history is freed. Run it beside the connections.
    pub async fn run_retention(&self) {
        // With a limit, one large snapshot would be the last, and block all trims.
        RetentionTask::new(self.objects())
            .memory(u64::MAX)
            .only::<Catalog>()
            .only::<UsersState>()
            .only::<TransactionTable>()
            .only::<SharePartition>()
            .run()
            .await;
    }

    /// True if this front end must not serve clients: it lost the log, was replaced, or shuts down.
    pub fn is_offline(&self) -> bool {
        self.services.membership.is_offline()
    }

    /// True if it has lost the log, and so answers no request.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.services.follower.online_period().is_none()
    }

    /// Waits until the catalogue or the transactions are removed, or lost by a forced trim. Front
    /// ends that start later serve others, so this one must stop.
    pub async fn removed(&self) {
        self.services.namespace.removed().await;
    }

    /// Sends clients to the other front ends at once, not after a timeout, and finishes the
    /// responses in flight.
    pub async fn hand_over(&self) {
        self.services.membership.hand_over().await;
    }

    /// The objects that this front end has open.
    pub fn objects(&self) -> &Objects {
        self.services.namespace.objects()
    }

    /// The topic with the highest `min.insync.replicas`, and that value, if it is above 1.
    pub(crate) fn strictest_topic(&self) -> Option<(String, u32)> {
        self.services.namespace.read_stale(|catalog| {
            let topics = catalog.topics.iter();
            let demands = topics.map(|(name, topic)| (replicas_min(&topic.settings), name));
            let (copies, name) = demands.max().filter(|(copies, _)| *copies > 1)?;
            Some((name.clone(), copies))
        })
    }

    /// Records that each consumer group has not read, in the partitions that this front end serves.
    pub fn group_lag(&self) -> BTreeMap<String, u64> {
        metrics::group_lag(&self.services)
    }

    /// Sets the metrics that name topics and groups: lags, traffic and the delays of feeds. Those
    /// names come and go, so use a new recorder for each scrape.
    pub fn report_metrics(&self) {
        metrics::report(&self.services);
    }
}

#[cfg(test)]
mod tests;
