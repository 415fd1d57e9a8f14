//! The servers of a machine: a layout server, a sequencer, and as many log units as caretakers
//! open. All answer on the main thread, and each unit has another for its disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_host::sync::Mutex;
use milonga_host::{Service, join_all, run_blocking};
use milonga_layout::{LayoutConfig, OpenError};
use milonga_logunit::UnitConfig;
use milonga_logunit::store::UnitStore;
use milonga_sequencer::SequencerConfig;
use milonga_wire::limits::MACHINE_UNITS_MAX;
use milonga_wire::{
    Address, DecidedLayout, FeatureLevel, Layout, MachineServer, MachineSpace, ServerState,
};
use tokio::sync::oneshot;

use crate::assembly::{Assembly, LayoutServer, SequencerServer, UnitServer};
use crate::config::MachineConfig;
use crate::error::NodeError;
use crate::local_calls::LocalServers;

/// A disk has little room if its data is this many times as large. One that was full must free that
/// much before it gets new units.
const LOW_SPACE_RATIO: u64 = 8;

pub(super) struct MachineServers {
    pub(super) assembly: Assembly,
    /// The settings of all units, but for the name.
    unit_config: UnitConfig,
    pub(super) layout_server: LayoutServer,
    sequencer: SequencerServer,
    /// None for a unit whose directory could not be opened.
    units: Mutex<BTreeMap<u16, Option<Arc<UnitServer>>>>,
    /// Held while a unit is opened.
    opening: tokio::sync::Mutex<()>,
    /// The newest layout that the machine has read: from a majority, once it has entered its
    /// cluster.
    read: Mutex<Option<Arc<DecidedLayout>>>,
    /// The feature level that the directory is known to require.
    level: Mutex<FeatureLevel>,
}

impl MachineServers {
    /// Starts the servers that have a directory. A damaged unit is left out: the others go on.
    pub(super) fn start(
        assembly: &Assembly,
        config: &MachineConfig,
    ) -> Result<Arc<Self>, NodeError> {
        let caller = &assembly.caller;
        let mut layout_server = start_layout_server(assembly, config)?;
        layout_server.port = assembly.report_expiry(layout_server.port);

        // The other servers find the layout through the machine, and through its layout server.
        let own_address = MachineServer::Layout.address_on(&config.address);
        let seeds = vec![config.address.clone(), own_address];
        let own_server = Arc::downgrade(&layout_server.service);
        let local = LocalServers::new(&assembly.host, caller, &config.address, move |server| {
            let found = own_server
                .upgrade()
                .filter(|_| server == MachineServer::Layout)?;
            Some(found)
        });
        let assembly = Assembly {
            host: local.attach(assembly.host.clone()),
            ..assembly.clone()
        };
        let sequencer = assembly.start_sequencer(&SequencerConfig {
            name: MachineServer::Sequencer.name_on(&caller.name),
            layout: seeds.clone(),
            ..config.sequencer.clone()
        })?;

        let servers = Self {
            assembly,
            unit_config: UnitConfig {
                layout_servers: seeds,
                possible_layout_servers: config
                    .peers
                    .iter()
                    .map(|peer| MachineServer::Layout.address_on(&peer.without_path()))
                    .collect(),
                ..config.unit.clone()
            },
            layout_server,
            sequencer,
            units: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            read: Mutex::default(),
            level: Mutex::new(FeatureLevel::FIRST),
        };
        for number in config.files.units()? {
            servers.units.lock().insert(number, None);
            let opened = servers.assembly.open_store(&servers.unit_config(number));
            if let Err(error) = opened.and_then(|store| servers.start_unit(number, store)) {
                tracing::error!(%error, "a log unit does not start; the machine goes on without it");
            }
        }
        Ok(Arc::new(servers))
    }

    fn unit_config(&self, number: u16) -> UnitConfig {
        UnitConfig {
            name: MachineServer::Unit(number).name_on(&self.assembly.caller.name),
            ..self.unit_config.clone()
        }
    }

    fn start_unit(&self, number: u16, store: UnitStore) -> Result<(), NodeError> {
        let unit = self.assembly.start_unit(&self.unit_config(number), store)?;
        self.units.lock().insert(number, Some(Arc::new(unit)));
        Ok(())
    }

    /// Starts the unit `number`, unless it runs.
    pub(super) async fn open_unit(&self, number: u16) -> Result<(), NodeError> {
        let _alone = self.opening.lock().await;
        let (running, _) = self.units();
        if running.contains(&number) {
            return Ok(());
        }
        if running.len() >= MACHINE_UNITS_MAX {
            return Err(NodeError::TooManyUnits);
        }

        let (assembly, config) = (self.assembly.clone(), self.unit_config(number));
        let store = self.on_disk(move || assembly.open_store(&config)).await?;
        self.start_unit(number, store)
    }

    /// Runs `work`, which waits for the disk, without holding up the servers.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let (send, result) = oneshot::channel();
        run_blocking(&self.assembly.host.clock, move || drop(send.send(work()))).await;

        match result.await {
            Ok(result) => result,
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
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
        match server {
            MachineServer::Layout => Some(Arc::clone(&self.layout_server.port)),
            MachineServer::Sequencer => Some(Arc::clone(&self.sequencer.port)),
            MachineServer::Unit(number) => {
                let unit = self.units.lock().get(&number)?.clone()?;
                (unit.was_blank || self.layout().is_some()).then(|| Arc::clone(&unit.port))
            }
        }
    }

    /// The servers, for the front ends of the machine at `address`.
    pub(super) fn for_front_ends(self: &Arc<Self>, address: &Address) -> LocalServers {
        let Assembly { host, caller, .. } = &self.assembly;
        let servers = Arc::downgrade(self);
        let find = move |server| servers.upgrade()?.route(server);
        LocalServers::new(host, caller, address, find).for_front_ends()
    }

    /// True if `layout` gives the machine's layout server a vote.
    pub(super) fn votes_in(&self, layout: &Layout) -> bool {
        let mut voters = layout.layout_servers.iter();
        voters.any(|voter| voter.name.is_on(&self.assembly.caller.name))
    }

    pub(super) fn note_layout(&self, newest: Arc<DecidedLayout>) {
        *self.read.lock() = Some(newest);
    }

    /// The newest layout that the machine has read, or that its layout server knows as a voter.
    pub(super) fn layout(&self) -> Option<Arc<DecidedLayout>> {
        let own = self.layout_server.service.last_decided();
        let read = self.read.lock().clone();
        let own = own.filter(|own| read.is_some() || self.votes_in(&own.layout));
        own.into_iter()
            .chain(read)
            .max_by_key(|decided| decided.layout.term)
    }

    /// Makes programs that lack `level` refuse the machine's directory. If the disk refuses, the
    /// next call tries again.
    pub(super) async fn require_level(&self, level: FeatureLevel) {
        if level <= *self.level.lock() {
            return;
        }

        let server = Arc::clone(&self.layout_server.service);
        if self
            .on_disk(move || server.require_level(level))
            .await
            .is_ok()
        {
            *self.level.lock() = level;
        }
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

    /// Fails if the layout server or a unit cannot write.
    pub(super) fn check_disks(&self) -> Result<(), String> {
        self.layout_server.service.disk_health()?;

        let units = self.units.lock();
        let works = units.values().flatten().all(|unit| unit.service.is_ready());
        works
            .then_some(())
            .ok_or_else(|| "its disk failed; see its log".to_owned())
    }

    /// Finishes the requests that the servers have accepted.
    pub(super) async fn finish(&self) {
        self.sequencer.service.drain();
        let units: Vec<_> = self.units.lock().values().flatten().cloned().collect();
        join_all(units.iter().map(|unit| unit.finish())).await;
        self.layout_server.service.flush_progress();
    }
}

/// Starts the machine's layout server, or a blank one if its directory is damaged. That has another
/// identity, so it votes only once a majority of the others has listed it (6.1).
fn start_layout_server(
    assembly: &Assembly,
    config: &MachineConfig,
) -> Result<LayoutServer, NodeError> {
    let settings = LayoutConfig {
        name: MachineServer::Layout.name_on(&assembly.caller.name),
        ..config.layout
    };

    let started = assembly.start_layout(&settings);
    let damage = match &started {
        Err(NodeError::LayoutDirectory(_, OpenError::Damaged { file, why })) => {
            format!("{file}: {why}")
        }
        Err(NodeError::LayoutDirectory(_, OpenError::History(why))) => why.to_string(),
        Err(NodeError::LayoutDirectory(_, OpenError::Foreign { .. })) => {
            "it has no identity".to_owned()
        }
        Ok(_) | Err(_) => return started,
    };
    let Some(kept_in) = config.files.retire_layout_directory()? else {
        return started;
    };

    tracing::error!(
        damage,
        kept_in,
        "the layout server is damaged, and gets replaced; check the disk"
    );
    assembly.start_layout(&settings)
}
