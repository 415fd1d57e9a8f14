//! Assembles a layout server and the caretaker beside it.

use std::sync::Arc;

use milonga_admin::caretaker::{Caretaker, CaretakerHealth};
use milonga_client::{Log, Options};
use milonga_host::SettingsReader;
use milonga_host::fs::FsDisk;
use milonga_layout::{LayoutConfig, LayoutService, ReportList};
use milonga_wire::CaretakerStatus;
use tokio::sync::watch;

use super::admin::local_check;
use super::client_thread::ClientThread;
use super::described::DescribedService;
use super::node::Node;
use super::parts::{ServerRole, ServiceParts, open_node};
use super::settings::{CaretakerConfig, DirectorySetting, ServerConfig};
use crate::failure::{Failure, Outcome};

pub(super) fn assemble(settings: SettingsReader) -> Outcome<ServiceParts> {
    let (dir, config, settings, caretaker) = settings.read(|keys| {
        let settings = ServerConfig::read(keys);
        let caretaker = CaretakerConfig::read(keys, &settings);
        let dir = DirectorySetting::read(keys);
        let config = LayoutConfig::new(settings.name.clone(), &keys.section());
        (dir, config, settings, caretaker)
    })?;
    let node = open_node(&settings, ServerRole::Layout)?;
    let disk = FsDisk::at(&dir).map_err(|why| Failure::file(&dir, why))?;
    let cluster = node.caller.cluster;
    let service = LayoutService::start(&node.host, Arc::new(disk), cluster, &config)
        .map_err(|error| Failure::from(error).about(dir.display()))?;
    let (status, seen) = watch::channel(CaretakerStatus::default());
    let health = CaretakerHealth {
        status,
        server: Arc::downgrade(&service),
        credentials: None,
    };
    let caretaker = start_caretaker(&settings, caretaker, service.reports(), health)?;
    let asked = Arc::clone(&service);
    let ending = Arc::clone(&service);
    Ok(ServiceParts {
        node,
        settings,
        ready: local_check(move || asked.ready()),
        service: Arc::new(DescribedService {
            service,
            complete: Arc::new(move |description| description.caretaker = *seen.borrow()),
        }),
        disk: None,
        finish: Box::pin(async move {
            ending.flush_progress();
            if let Some(caretaker) = caretaker {
                caretaker.stop().await;
            }
        }),
    })
}

/// Starts the caretaker if it has a certificate.
fn start_caretaker(
    server: &ServerConfig,
    caretaker: CaretakerConfig,
    reports: Arc<ReportList>,
    health: CaretakerHealth,
) -> Outcome<Option<ClientThread>> {
    let Some(files) = caretaker.files else {
        tracing::info!("no caretaker: it is off, or has no `caretaker-cert` and `caretaker-key`");
        return Ok(None);
    };
    let layout = match server.layout.as_slice() {
        [] => vec![server.listen.clone()],
        several => several.to_vec(),
    };
    let thread = ClientThread::start("caretaker", move || {
        let node = Node::open(&files, None)?;
        node.reload_certificates(files);
        let options = Options {
            reconfigure: false,
            return_after: caretaker.return_after,
            ..Options::default()
        };
        let log = Log::new(node.host, node.caller, layout, options);
        let health = CaretakerHealth {
            credentials: Some(node.credentials),
            ..health
        };
        Ok((node.transport, Caretaker::new(&log, reports, health)?.run()))
    })?;
    Ok(Some(thread))
}
