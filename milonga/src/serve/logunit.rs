//! Assembles a log unit.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::fs::FsDisk;
use milonga_host::net::NetworkRequest;
use milonga_host::{DiskThread, InlineJobs, Network, Peer, SettingsReader, join_all};
use milonga_logunit::store::UnitStore;
use milonga_logunit::{UnitConfig, UnitService};
use milonga_wire::{Address, ClusterId, HealthReport, LayoutRequest, Request, ServerKind, Term};

use super::parts::{ServerRole, ServiceParts, open_node};
use super::readiness;
use super::settings::{DirectorySetting, ServerConfig};
use crate::failure::{Failure, Outcome};

/// Timeout for each layout server to receive the announcement.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn assemble(
    settings: SettingsReader,
    inline: Option<InlineJobs>,
) -> Outcome<ServiceParts> {
    let (dir, config, settings) = settings.read(|keys| {
        let settings = ServerConfig::read(keys);
        let config = UnitConfig::new(
            settings.name.clone(),
            settings.layout.clone(),
            &keys.section(),
        );
        (DirectorySetting::read(keys), config, settings)
    })?;
    let node = open_node(&settings, ServerRole::LogUnit)?;
    let cluster = node.caller.cluster;
    let disk = FsDisk::at(&dir).map_err(|why| Failure::file(&dir, why))?;
    let store = UnitStore::open(Arc::new(disk), config.store(cluster), &node.host.random)
        .map_err(|error| Failure::from(error).about(dir.display()))?;
    let mut disk = DiskThread::start().map_err(Failure::failed)?;
    disk.inline = inline;
    let service = UnitService::start(&node.host, Some(&disk), Box::new(store), cluster, config);
    let net = Arc::clone(&node.host.net);
    let layout = settings.layout.clone();
    let ready = readiness::of_unit(&node, &settings, Arc::clone(&service));
    let drained = Arc::clone(&service);
    Ok(ServiceParts {
        node,
        settings,
        ready,
        service,
        disk: Some(disk),
        finish: Box::pin(async move {
            announce_restart(net, cluster, layout).await;
            drained.drain().await;
            drained.report_final_progress().await;
        }),
    })
}

/// Announces a restart. Layout servers then keep the unit's place for a moment; others may remove
/// it a little earlier.
async fn announce_restart(net: Arc<dyn Network>, cluster: ClusterId, layout: Vec<Address>) {
    let restarting = HealthReport::Restarting {
        within_ms: u32::MAX,
    };
    let request = Request::Layout(LayoutRequest::Report(restarting));
    let request = NetworkRequest::new(cluster, None, Term::GENESIS, request);
    let sent = layout.into_iter().map(|address| {
        let peer = Peer::at(address, Some(ServerKind::Layout));
        let net = &net;
        let request = request.clone();
        async move { net.call(&peer, request, REPORT_TIMEOUT).await.is_ok() }
    });
    let sent = join_all(sent).await.into_iter().filter(|sent| *sent);
    tracing::debug!(
        count = sent.count(),
        "announced the restart to layout servers"
    );
}
