//! Runs an archiver beside a caretaker while the cluster has an archive or a base archive.
//! Otherwise it takes no thread and no socket.

use std::sync::Arc;
use std::time::Duration;

use milonga_archive::archive::Archiver;
use milonga_client::{Log, Options};
use milonga_host::Clock;
use milonga_layout::ReportList;
use milonga_wire::{Address, ServerName};

use crate::platform::{ArchiverFactory, Platform};

/// Pause after an archiver did not start.
const START_PAUSE: Duration = Duration::from_secs(10);

/// Starts and stops the archiver beside one layout server.
pub(crate) struct ArchiverSupervisor {
    pub(crate) server: ServerName,
    pub(crate) reports: Arc<ReportList>,
    /// The layout servers at which its client begins.
    pub(crate) seeds: Vec<Address>,
}

impl ArchiverSupervisor {
    /// Runs until the future is dropped, which stops the archiver.
    pub(crate) async fn run(&self, platform: &dyn Platform, clock: &Clock) {
        let mut is_needed = self.reports.archiver().is_needed();
        while is_needed.wait_for(|it| *it).await.is_ok() {
            match platform.start_archiver(self.factory()) {
                Ok(_running) => _ = is_needed.wait_for(|it| !*it).await,
                Err(error) => {
                    tracing::error!(%error, "the archiver does not start");
                    clock.sleep(START_PAUSE).await;
                }
            }
        }
    }

    fn factory(&self) -> ArchiverFactory {
        let (server, seeds) = (self.server.clone(), self.seeds.clone());
        let reports = Arc::clone(&self.reports);
        Box::new(move |host, caller, open| {
            let options = Options::default()
                .with_reconfigure(false)
                .with_maintain(false);
            let log = Log::new(host, caller, seeds, options);
            Archiver::new(&log, server, reports, open)
        })
    }
}
