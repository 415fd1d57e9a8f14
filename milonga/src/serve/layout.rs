//! Assembles a layout server and the caretaker beside it.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::fs::FsDisk;
use milonga_host::{CredentialFiles, ServerSettings, SettingsReader};
use milonga_layout::{LayoutConfig, LayoutService, ReportList};
use tokio::sync::watch;

use super::added_metrics::AddedMetrics;
use super::admin::local_check;
use super::parts::{ServerRole, ServiceParts, open_node};
use crate::caretaker::{Caretaker, CaretakerHealth};
use crate::client_thread::ClientThread;
use crate::failure::{Failure, Outcome};
use crate::node::Node;

struct CaretakerSettings {
    /// Its certificate. Without one, no caretaker runs.
    files: Option<CredentialFiles>,
    /// Time that a removed log unit must answer before it is taken back.
    return_after: Option<Duration>,
}

impl CaretakerSettings {
    fn read(keys: &mut SettingsReader, server: &ServerSettings) -> Self {
        let is_on = keys.switch("caretaker").unwrap_or(true);
        let (cert, key) = (keys.path("caretaker-cert"), keys.path("caretaker-key"));
        if is_on && cert.is_some() != key.is_some() {
            for key in ["caretaker-cert", "caretaker-key"] {
                keys.require(key, "both `caretaker-cert` and `caretaker-key`, or neither");
            }
        }
        let files = cert.zip(key).map(|(certificate, key)| CredentialFiles {
            certificate,
            key,
            authorities: server.files.authorities.clone(),
        });
        Self {
            files: files.filter(|_| is_on),
            return_after: keys.millis("return-after-ms", 1..=u64::MAX),
        }
    }
}

pub(super) fn assemble(settings: SettingsReader) -> Outcome<ServiceParts> {
    let (dir, config, settings, caretaker) = settings.read(|keys| {
        let settings = ServerSettings::read(keys);
        let caretaker = CaretakerSettings::read(keys, &settings);
        let dir = keys.required_path("dir");
        (dir, LayoutConfig::read(keys), settings, caretaker)
    })?;
    let node = open_node(&settings, ServerRole::Layout)?;
    let disk = FsDisk::at(&dir).map_err(|why| Failure::file(&dir, why))?;
    let cluster = node.caller.cluster;
    let service = LayoutService::start(&node.host, Arc::new(disk), cluster, &config)
        .map_err(|error| Failure::from(error).about(dir.display()))?;
    let ((metrics, seen), server) = (watch::channel(vec![]), Arc::downgrade(&service));
    let health = CaretakerHealth { metrics, server };
    let caretaker = start_caretaker(&settings, caretaker, service.reports(), health)?;
    let (asked, ending) = (Arc::clone(&service), Arc::clone(&service));
    Ok(ServiceParts {
        node,
        settings,
        ready: local_check(move || asked.ready()),
        service: Arc::new(AddedMetrics {
            service,
            find: move || seen.borrow().clone(),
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
    server: &ServerSettings,
    caretaker: CaretakerSettings,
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
    let return_after = caretaker.return_after;
    let thread = ClientThread::start("caretaker", move || {
        let node = Node::open(&files, None)?;
        let transport = node.transport.clone();
        let caretaker = Caretaker::new(node, files, layout, reports, health, return_after)?;
        Ok((transport, caretaker.run()))
    })?;
    Ok(Some(thread))
}
