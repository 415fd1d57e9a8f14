//! Assembles a sequencer.

use std::sync::Arc;

use milonga_host::SettingsReader;
use milonga_sequencer::{Sequencer, SequencerConfig};

use super::parts::{ServerRole, ServiceParts, open_node};
use super::readiness;
use super::settings::ServerConfig;
use crate::failure::Outcome;

pub(super) fn assemble(settings: SettingsReader) -> Outcome<ServiceParts> {
    let (config, settings) = settings.read(|keys| {
        let settings = ServerConfig::read(keys);
        keys.require("layout", "the addresses of the layout servers");
        let config = SequencerConfig::new(
            settings.name.clone(),
            settings.layout.clone(),
            &keys.section(),
        );
        (config, settings)
    })?;
    let node = open_node(&settings, ServerRole::Sequencer)?;
    let service = Sequencer::start(node.host.clone(), node.caller.cluster, &config);
    let ready = readiness::of_sequencer(&node, &settings, Arc::clone(&service));
    let drained = Arc::clone(&service);
    Ok(ServiceParts {
        node,
        settings,
        ready,
        service,
        disk: None,
        finish: Box::pin(async move { drained.drain() }),
    })
}
