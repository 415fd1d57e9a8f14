//! Readiness checks that ask the cluster.

use std::sync::Arc;

use milonga_client::{Log, Options, control};
use milonga_logunit::UnitService;
use milonga_sequencer::Sequencer;

use super::admin::{READY_TIMEOUT, ReadinessCheck};
use super::node::Node;
use super::settings::ServerConfig;

/// A front end is ready if it passes its `own` check, and the log can take records.
pub(crate) fn of_front_end(
    log: Log,
    own: impl Fn() -> Result<(), String> + Send + Sync + 'static,
) -> ReadinessCheck {
    Arc::new(move || {
        let own = own();
        let log = log.clone();
        Box::pin(async move {
            log.check_current().map_err(|why| why.to_string())?;
            own?;
            control::check_appendable(&log)
                .await
                .map_err(|why| why.to_string())
        })
    })
}

/// A log unit is ready if it takes commands, and the next one may be stopped.
pub(super) fn of_unit(
    node: &Node,
    settings: &ServerConfig,
    unit: Arc<UnitService>,
) -> ReadinessCheck {
    let log = passive_client(node, settings);
    Arc::new(move || {
        let unit = Arc::clone(&unit);
        let log = log.clone();
        Box::pin(async move {
            if !unit.is_ready() {
                return Err("its disk failed, or it is stopping; see its log".to_owned());
            }
            control::check_unit_ready(&log, &unit.describe())
                .await
                .map_err(|why| why.to_string())
        })
    })
}

/// A sequencer is ready if it issues positions, or is a standby.
pub(super) fn of_sequencer(
    node: &Node,
    settings: &ServerConfig,
    sequencer: Arc<Sequencer>,
) -> ReadinessCheck {
    let log = passive_client(node, settings);
    Arc::new(move || {
        let is_issuing = sequencer.ready().is_ok();
        let log = log.clone();
        Box::pin(async move {
            if is_issuing {
                return Ok(());
            }
            control::check_standby_ready(&log, &log.caller().name)
                .await
                .map_err(|why| why.to_string())
        })
    })
}

/// A client with the server's certificate. It gives up in time for its error to be the answer.
fn passive_client(node: &Node, settings: &ServerConfig) -> Log {
    let options = Options {
        deadline: READY_TIMEOUT / 4,
        reconfigure: false,
        maintain: false,
        ..Options::default()
    };
    Log::new(
        node.host.clone(),
        node.caller.clone(),
        settings.layout.clone(),
        options,
    )
}
