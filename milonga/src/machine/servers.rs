//! The servers of a machine: a layout server, a sequencer, and as many log units as caretakers
//! open. All answer on the main thread, and each unit has another for its disk.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use milonga_admin::caretaker::{Caretaker, CaretakerHealth};
use milonga_client::{ClusterConfig, Log, Options};
use milonga_host::fs::FsDisk;
use milonga_host::sync::Mutex;
use milonga_host::{CredentialFiles, Credentials, Disk, DiskThread, Host, Service, join_all};
use milonga_layout::{LayoutConfig, LayoutService};
use milonga_logunit::store::UnitStore;
use milonga_logunit::{UnitConfig, UnitService, UnitSettings};
use milonga_sequencer::{Sequencer, SequencerConfig};
use milonga_wire::limits::MACHINE_UNITS_MAX;
use milonga_wire::{
    Address, Caller, CaretakerStatus, DecidedLayout, FeatureLevel, MachineServer, MachineSpace,
    ServerState,
};
use tokio::sync::watch;

use super::directory::MachineDirectory;
use super::local_calls::LocalCalls;
use super::set_aside;
use super::settings::MachineSettings;
use crate::failure::{Failure, Outcome};
use crate::serve::audit::AuditedService;
use crate::serve::client_thread::ClientThread;
use crate::serve::described::DescribedService;
use crate::serve::node::Node;

/// A disk has little room if its data is this many times as large. One that was full must free that
/// much before it gets new units.
const LOW_SPACE_RATIO: u64 = 8;

pub(super) struct MachineServers {
    host: Host,
    caller: Caller,
    credentials: Credentials,
    dir: PathBuf,
    audit: Option<PathBuf>,
    unit_settings: UnitSettings,
    /// Addresses at which its servers find the layout: the machine, and its layout server.
    seeds: Vec<Address>,
    layout_server: Arc<LayoutService>,
    sequencer: Arc<Sequencer>,
    caretaker_status: watch::Sender<CaretakerStatus>,
    /// All servers, as their callers reach them.
    routes: Mutex<BTreeMap<MachineServer, Arc<dyn Service>>>,
    /// None for a unit whose directory could not be opened.
    units: Mutex<BTreeMap<u16, Option<RunningUnit>>>,
    /// Held while a unit is opened.
    opening: tokio::sync::Mutex<()>,
    /// The newest layout that the machine has read from a majority.
    read: Mutex<Option<Arc<DecidedLayout>>>,
}

struct RunningUnit {
    service: Arc<UnitService>,
    was_blank: bool,
    _disk: DiskThread,
}

impl MachineServers {
    /// Starts the servers that have a directory. A damaged unit is left out: the others go on.
    pub(super) fn start(
        node: &Node,
        settings: &MachineSettings,
        address: &Address,
        directory: &MachineDirectory,
    ) -> Outcome<Arc<Self>> {
        let Caller { cluster, name, .. } = &node.caller;
        let seeds = vec![address.clone(), MachineServer::Layout.address_on(address)];
        let path = directory.path().join(MachineServer::Layout.to_string());
        let disk = FsDisk::at(&path).map_err(|why| Failure::file(&path, why))?;
        sync_directory(directory.path())?;
        let config = LayoutConfig::new(MachineServer::Layout.name_on(name), &settings.layout);
        let layout_server = LayoutService::start(&node.host, Arc::new(disk), *cluster, &config)
            .map_err(|error| Failure::from(error).about(path.display()))?;
        let own_address = MachineServer::Layout.address_on(address);
        let own_server = Arc::downgrade(&layout_server);
        let host = LocalCalls::host(&node.host, &node.caller, own_address, own_server);
        let sequencer_name = MachineServer::Sequencer.name_on(name);
        let config = SequencerConfig::new(sequencer_name, seeds.clone(), &settings.sequencer);
        let servers = Arc::new(Self {
            host: host.clone(),
            caller: node.caller.clone(),
            credentials: node.credentials.clone(),
            dir: directory.path().to_owned(),
            audit: settings.audit.clone(),
            unit_settings: settings.unit.clone(),
            seeds,
            layout_server,
            sequencer: Sequencer::start(host, *cluster, &config),
            caretaker_status: watch::Sender::default(),
            routes: Mutex::default(),
            units: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            read: Mutex::default(),
        });
        servers.add_route(MachineServer::Layout, servers.layout_server.clone())?;
        servers.add_route(MachineServer::Sequencer, servers.sequencer.clone())?;
        for number in directory.units()? {
            servers.units.lock().insert(number, None);
            let started = servers
                .open_store(number)
                .and_then(|it| servers.start_unit(number, it));
            if let Err(error) = started {
                tracing::error!(%error, "a log unit does not start; the machine goes on without it");
            }
        }
        Ok(servers)
    }

    fn add_route(&self, server: MachineServer, mut service: Arc<dyn Service>) -> Outcome {
        if let Some(path) = &self.audit {
            let name = server.name_on(&self.caller.name);
            service = Arc::new(AuditedService::open(
                service,
                name,
                path,
                self.host.clock.clone(),
            )?);
        }
        if server == MachineServer::Layout {
            let credentials = self.credentials.clone();
            let caretaker = self.caretaker_status.subscribe();
            service = Arc::new(DescribedService {
                service,
                complete: Arc::new(move |description| {
                    description.certificate_ends_in = credentials.expires_soon();
                    description.caretaker = *caretaker.borrow();
                }),
            });
        }
        self.routes.lock().insert(server, service);
        Ok(())
    }

    fn unit_config(&self, number: u16) -> UnitConfig {
        let name = MachineServer::Unit(number).name_on(&self.caller.name);
        UnitConfig::new(name, self.seeds.clone(), &self.unit_settings)
    }

    /// Blocks while the directory is read or formatted.
    fn open_store(&self, number: u16) -> Outcome<UnitStore> {
        let path = self.dir.join(MachineServer::Unit(number).to_string());
        let disk = FsDisk::at(&path).map_err(|why| Failure::file(&path, why))?;
        sync_directory(&self.dir)?;
        let options = self.unit_config(number).store(self.caller.cluster);
        UnitStore::open(Arc::new(disk), options, &self.host.random)
            .map_err(|error| Failure::from(error).about(path.display()))
    }

    fn start_unit(&self, number: u16, store: UnitStore) -> Outcome {
        let disk = DiskThread::start().map_err(Failure::failed)?;
        let cluster = self.caller.cluster;
        let config = self.unit_config(number);
        let service = UnitService::start(&self.host, Some(&disk), Box::new(store), cluster, config);
        let unit = RunningUnit {
            was_blank: service.describe().blank,
            service: Arc::clone(&service),
            _disk: disk,
        };
        self.units.lock().insert(number, Some(unit));
        self.add_route(MachineServer::Unit(number), service)
    }

    /// Starts the unit `number`, unless it runs.
    pub(super) async fn open_unit(self: &Arc<Self>, number: u16) -> Outcome {
        let _alone = self.opening.lock().await;
        let (running, _) = self.units();
        if running.contains(&number) {
            return Ok(());
        }
        if running.len() >= MACHINE_UNITS_MAX {
            let text = format!("the machine runs {MACHINE_UNITS_MAX} log units, the limit");
            return Err(Failure::failed(text));
        }
        let servers = Arc::clone(self);
        let opened = tokio::task::spawn_blocking(move || servers.open_store(number)).await;
        self.start_unit(number, opened.map_err(Failure::failed)??)
    }

    /// The numbers of the units that run, and one above those of all units.
    pub(super) fn units(&self) -> (Vec<u16>, u16) {
        let units = self.units.lock();
        let running = units.iter().filter(|(_, unit)| unit.is_some());
        let next = units
            .keys()
            .next_back()
            .map_or(1, |last| last.saturating_add(1));
        (running.map(|(number, _)| *number).collect(), next)
    }

    /// The service behind the address of `server`.
    ///
    /// A unit with data is out of reach until the machine knows a layout. It asks the machine for
    /// the layout servers, which must confirm that its directory is not an older copy (U13).
    pub(super) fn route(&self, server: MachineServer) -> Option<Arc<dyn Service>> {
        if let MachineServer::Unit(number) = server
            && !self.units.lock().get(&number)?.as_ref()?.was_blank
        {
            self.layout()?;
        }
        self.routes.lock().get(&server).cloned()
    }

    pub(super) fn note_layout(&self, newest: Arc<DecidedLayout>) {
        *self.read.lock() = Some(newest);
    }

    /// The newest layout that the machine has read, or that its layout server knows as a voter.
    pub(super) fn layout(&self) -> Option<Arc<DecidedLayout>> {
        let own = self.layout_server.last_decided();
        let read = self.read.lock().clone();
        let votes = |decided: &Arc<DecidedLayout>| {
            let mut voters = decided.layout.layout_servers.iter();
            voters.any(|voter| voter.name.is_on(&self.caller.name))
        };
        let own = own.filter(|own| read.is_some() || votes(own));
        own.into_iter()
            .chain(read)
            .max_by_key(|decided| decided.layout.term)
    }

    /// Makes programs that lack `level` refuse the machine's directory. False if the disk refuses.
    pub(super) async fn require_level(&self, level: FeatureLevel) -> bool {
        let server = Arc::clone(&self.layout_server);
        let recorded = tokio::task::spawn_blocking(move || server.require_level(level));
        matches!(recorded.await, Ok(Ok(())))
    }

    /// Waits until a caretaker has found that this machine has another history than its cluster.
    pub(super) fn until_set_aside(&self) -> impl Future<Output = ()> + use<> {
        self.layout_server.until_set_aside()
    }

    /// True if the directory keeps data of another history.
    pub(super) fn has_set_aside(&self) -> bool {
        set_aside::exists_in(&self.dir)
    }

    /// The room on the disk, as the units see it.
    pub(super) fn space(&self) -> MachineSpace {
        let units = self.units.lock();
        let units = units.values().flatten().map(|unit| unit.service.describe());
        let units: Vec<_> = units.filter(|unit| !unit.blank).collect();
        let bytes: u64 = units.iter().map(|unit| unit.bytes).sum();
        if units.iter().any(|unit| unit.state == ServerState::Full) {
            MachineSpace::Full
        } else if units
            .iter()
            .any(|unit| unit.free_bytes < bytes / LOW_SPACE_RATIO)
        {
            MachineSpace::Low
        } else {
            MachineSpace::Ample
        }
    }

    /// Fails if a unit cannot write.
    pub(super) fn check_disks(&self) -> Result<(), String> {
        let units = self.units.lock();
        let works = units.values().flatten().all(|unit| unit.service.is_ready());
        works
            .then_some(())
            .ok_or_else(|| "its disk failed; see its log".to_owned())
    }

    /// Starts the caretaker beside the layout server.
    pub(super) fn start_caretaker(
        &self,
        files: CredentialFiles,
        config: ClusterConfig,
    ) -> Outcome<ClientThread> {
        let reports = self.layout_server.reports();
        let health = CaretakerHealth {
            status: self.caretaker_status.clone(),
            server: Arc::downgrade(&self.layout_server),
            // It has the machine's certificate, which the layout server reports.
            credentials: None,
        };
        ClientThread::start("caretaker", move || {
            let node = Node::open(&files, None)?;
            node.reload_certificates(files);
            let options = Options {
                reconfigure: false,
                ..Options::default()
            };
            let log = Log::new(node.host, node.caller, config.layout, options);
            let caretaker = Caretaker::new(&log, reports, health)?;
            Ok((node.transport, caretaker.run()))
        })
    }

    /// Finishes the requests that the servers have accepted.
    pub(super) async fn finish(&self) {
        self.sequencer.drain();
        let running = |unit: &Option<RunningUnit>| Some(Arc::clone(&unit.as_ref()?.service));
        let units: Vec<_> = self.units.lock().values().filter_map(running).collect();
        let finished = units.iter().map(|unit| async move {
            unit.drain().await;
            unit.report_final_progress().await;
        });
        join_all(finished).await;
        self.layout_server.flush_progress();
    }
}

/// Makes the name of a new server's directory durable: the server syncs only what is inside.
fn sync_directory(path: &std::path::Path) -> Outcome {
    let synced = FsDisk::existing(path).and_then(|disk| disk.sync_names());
    synced.map_err(|why| Failure::file(path, why))
}
