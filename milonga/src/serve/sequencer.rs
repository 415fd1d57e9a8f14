//! Assembles a sequencer.

use std::sync::Arc;

use milonga_host::{ServerSettings, SettingsReader};
use milonga_sequencer::{Sequencer, SequencerConfig};

use super::parts::{ServerRole, ServiceParts, open_node};
use super::readiness;
use crate::failure::Outcome;

pub(super) fn assemble(settings: SettingsReader) -> Outcome<ServiceParts> {
    let (config, settings) =
        settings.read(|keys| (SequencerConfig::read(keys), ServerSettings::read(keys)))?;
    let node = open_node(&settings, ServerRole::Sequencer)?;
    let service = Sequencer::start(node.host.clone(), node.caller.cluster, &config);
    let ready = readiness::of_sequencer(&node, &settings, Arc::clone(&service));
    Ok(ServiceParts {
        node,
        settings,
        ready,
        service,
        disk: None,
        finish: Box::pin(async {}),
    })
}
