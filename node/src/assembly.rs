//! The one assembly of each kind of server, whether it runs alone or on a machine.

use std::sync::Arc;
use std::time::Duration;

use crate::caretaker::{Caretaker, CaretakerHealth};
use milonga_client::{Log, Options};
use milonga_host::sync::{Mutex, watch};
use milonga_host::{DiskThreads, Host, Service};
use milonga_layout::{LayoutConfig, LayoutService};
use milonga_logunit::store::UnitStore;
use milonga_logunit::{UnitConfig, UnitService};
use milonga_sequencer::{Sequencer, SequencerConfig};
use milonga_wire::{Address, Caller, CaretakerStatus, ServerName};
use tokio::sync::oneshot;

use crate::archiver::ArchiverSupervisor;
use crate::config::CaretakerPlan;
use crate::described::DescribedService;
use crate::error::NodeError;
use crate::platform::{CaretakerFactory, Platform, RunningCaretaker};

/// The parts that all servers of a node are made from.
#[derive(Clone)]
pub(crate) struct Assembly {
    pub(crate) host: Host,
    pub(crate) caller: Caller,
    pub(crate) platform: Arc<dyn Platform>,
}

/// In each kind of server, `port` is its `service` as callers reach it.
pub(crate) struct LayoutServer {
    pub(crate) service: Arc<LayoutService>,
    pub(crate) port: Arc<dyn Service>,
    name: ServerName,
    caretaker: Mutex<Option<RunningCaretaker>>,
    caretaker_status: watch::Sender<CaretakerStatus>,
}

pub(crate) struct SequencerServer {
    pub(crate) service: Arc<Sequencer>,
    pub(crate) port: Arc<dyn Service>,
}

pub(crate) struct UnitServer {
    pub(crate) service: Arc<UnitService>,
    pub(crate) port: Arc<dyn Service>,
    /// True if it had no data at its start.
    pub(crate) was_blank: bool,
    _disk: Option<DiskThreads>,
}

impl Assembly {
    pub(crate) fn start_layout(&self, config: &LayoutConfig) -> Result<LayoutServer, NodeError> {
        let name = config.name.clone();
        let disk = self.platform.open_disk(&name)?;
        let service = LayoutService::start(&self.host, disk, self.caller.cluster, config)
            .map_err(|error| NodeError::LayoutDirectory(self.platform.path_of(&name), error))?;

        let (caretaker_status, status) = watch::channel(CaretakerStatus::default());
        let port = Arc::new(DescribedService {
            service: self.platform.observe(&name, service.clone())?,
            complete: Arc::new(move |description| description.caretaker = *status.borrow()),
        });
        Ok(LayoutServer {
            service,
            port,
            name,
            caretaker: Mutex::default(),
            caretaker_status,
        })
    }

    pub(crate) fn start_sequencer(
        &self,
        config: &SequencerConfig,
    ) -> Result<SequencerServer, NodeError> {
        let service = Sequencer::start(self.host.clone(), self.caller.cluster, config);
        let port = self.platform.observe(&config.name, service.clone())?;
        Ok(SequencerServer { service, port })
    }

    /// Blocks while the directory is read or formatted.
    pub(crate) fn open_store(&self, config: &UnitConfig) -> Result<UnitStore, NodeError> {
        let disk = self.platform.open_disk(&config.name)?;
        UnitStore::open(disk, config.store(self.caller.cluster), &self.host.random)
            .map_err(|error| NodeError::UnitDirectory(self.platform.path_of(&config.name), error))
    }

    pub(crate) fn start_unit(
        &self,
        config: &UnitConfig,
        store: UnitStore,
    ) -> Result<UnitServer, NodeError> {
        let disk = self.platform.start_disk_threads()?;
        let service = UnitService::start(
            &self.host,
            disk.as_ref(),
            Box::new(store),
            self.caller.cluster,
            config.clone(),
        );

        Ok(UnitServer {
            port: self.platform.observe(&config.name, service.clone())?,
            was_blank: service.describe().blank,
            service,
            _disk: disk,
        })
    }

    /// Makes `service` the one that tells `cluster status` when the node's certificate expires.
    pub(crate) fn report_expiry(&self, service: Arc<dyn Service>) -> Arc<dyn Service> {
        let Some(credentials) = self.platform.credentials() else {
            return service;
        };
        Arc::new(DescribedService {
            service,
            complete: Arc::new(move |description| {
                description.certificate_ends_in = credentials.expires_soon();
            }),
        })
    }

    /// A client with the node's certificate that changes nothing by itself.
    pub(crate) fn passive_client(&self, seeds: Vec<Address>, deadline: Duration) -> Log {
        let options = Options::default()
            .with_deadline(deadline)
            .with_reconfigure(false)
            .with_maintain(false);
        Log::new(self.host.clone(), self.caller.clone(), seeds, options)
    }
}

impl LayoutServer {
    /// Starts the caretaker and the archiver beside it, unless those run.
    pub(crate) fn start_caretaker(
        &self,
        assembly: &Assembly,
        plan: CaretakerPlan,
    ) -> Result<(), NodeError> {
        let mut running = self.caretaker.lock();
        if running.is_some() {
            return Ok(());
        }

        let archiver = ArchiverSupervisor {
            server: self.name.clone(),
            reports: self.service.reports(),
            seeds: plan.layout.clone(),
        };
        let caretaker = assembly.platform.start_caretaker(self.factory(plan))?;

        let (stop, stopped) = oneshot::channel::<()>();
        let (platform, clock) = (Arc::clone(&assembly.platform), assembly.host.clock.clone());
        assembly.host.tasks.spawn(async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = archiver.run(&*platform, &clock) => {}
            }
        });
        *running = Some(Box::pin(async move {
            drop(stop);
            caretaker.await;
        }));
        Ok(())
    }

    fn factory(&self, plan: CaretakerPlan) -> CaretakerFactory {
        let name = self.name.clone();
        let reports = self.service.reports();
        let status = self.caretaker_status.clone();
        let server = Arc::downgrade(&self.service);
        Box::new(move |host, caller, credentials| {
            // The layout server of a machine reports the same certificate already.
            let credentials = credentials.filter(|_| !name.is_on(&caller.name));
            let options = Options::default()
                .with_reconfigure(false)
                .with_return_after(plan.return_after);
            let log = Log::new(host, caller, plan.layout, options);
            let health = CaretakerHealth {
                status,
                server,
                credentials,
            };
            Caretaker::new(&log, reports, health)
        })
    }

    pub(crate) async fn stop_caretaker(&self) {
        let running = self.caretaker.lock().take();
        if let Some(stopped) = running {
            stopped.await;
        }
    }
}

impl UnitServer {
    /// Finishes the requests that it has accepted.
    pub(crate) async fn finish(&self) {
        self.service.drain().await;
        self.service.report_final_progress().await;
    }
}
