//! Assembles a sequencer.

use std::sync::Arc;

use milonga_host::{ServerSettings, SettingsReader};
use milonga_sequencer::{Sequencer, SequencerConfig};

use super::admin::local_check;
use super::parts::{ServerRole, ServiceParts, open_node};
use crate::failure::Outcome;

pub(super) fn assemble(settings: SettingsReader) -> Outcome<ServiceParts> {
    let (config, settings) =
        settings.read(|keys| (SequencerConfig::read(keys), ServerSettings::read(keys)))?;
    let node = open_node(&settings, ServerRole::Sequencer)?;
    let service = Sequencer::start(node.host.clone(), node.caller.cluster, &config);
    let asked = Arc::clone(&service);
    Ok(ServiceParts {
        node,
        settings,
        ready: local_check(move || asked.ready()),
        service,
        disk: None,
        finish: Box::pin(async {}),
    })
}
