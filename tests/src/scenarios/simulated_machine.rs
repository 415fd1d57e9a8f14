//! A machine of `milonga start` in the simulator: the real node, which a scenario starts and stops.
//!
//! Its certificate comes from outside, so it joins without a token.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use milonga_archive::backup::SharedStore;
use milonga_certs::CertificatePair;
use milonga_client::control::membership::{self, MembershipError};
use milonga_client::{Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Host, MemoryDisk, Random, Service};
use milonga_node::{
    Ending, Frontend, MachineConfig, MachineFiles, Node, NodeError, PlatformError, Roles,
};
use milonga_wire::{Address, Caller, MachineServer, Role, ServerName};
use tokio::sync::oneshot;

use super::cluster::{draw_file_bytes, draw_skew, layout_config, sequencer_config, unit_config};
use super::drive::Drive;
use super::platform::Hardware;
use crate::sim::{Machine, NodeId, Profile, World};

/// Units that a machine can open.
const UNITS: u16 = 24;

/// Makes the front ends of one process, which has this host.
pub(super) type FrontendFactory = Box<dyn Fn(&Host) -> Vec<Arc<dyn Frontend>> + Send + Sync>;

/// A machine, whether or not it runs.
pub(super) struct SimulatedMachine {
    pub(super) name: ServerName,
    pub(super) node: NodeId,
    state: Arc<MachineState>,
}

/// The directory of a machine at one moment.
pub(super) struct DirectoryCopy {
    disks: Vec<MemoryDisk>,
    directories: BTreeSet<ServerName>,
    is_new: bool,
}

struct MachineState {
    id: OnceLock<NodeId>,
    files: Arc<SimulatedFiles>,
    config: Mutex<MachineConfig>,
    front_ends: FrontendFactory,
    /// True from a start with an old directory on. Nothing else may get its data set aside.
    was_put_back: AtomicBool,
    /// The newest process.
    process: Mutex<Weak<Node>>,
    /// Stops that process gracefully. It answers whether it has handed its work over.
    signal: Mutex<Option<oneshot::Sender<oneshot::Sender<bool>>>>,
}

struct SimulatedFiles {
    hardware: Arc<Hardware>,
    is_new: AtomicBool,
    is_layout_damaged: AtomicBool,
}

impl SimulatedMachine {
    /// Adds a machine that finds its cluster through `peers`. It is not started. Its caretaker
    /// rests once `is_quiet` is set.
    pub(super) fn add(
        world: &World,
        profile: &Profile,
        text: &str,
        peers: &[Address],
        is_quiet: &Arc<AtomicBool>,
        front_ends: FrontendFactory,
    ) -> Self {
        let name: ServerName = text.parse().expect("a name");
        let servers = (1..=UNITS)
            .map(MachineServer::Unit)
            .chain([MachineServer::Layout]);
        let drives = servers.map(|server| {
            let server = server.name_on(&name);
            let drive = Drive::new(world, server.as_str(), profile.torn, false);
            (server, Arc::new(drive))
        });
        let hardware = Arc::new(Hardware {
            world: world.clone(),
            caller: Caller::new(world.cluster(), Role::Machine, name.clone()),
            drives: drives.collect(),
            directories: Mutex::default(),
            store: Mutex::default(),
            is_quiet: Arc::clone(is_quiet),
        });

        let random = world.random(&format!("hardware of {text}"));
        let files = Arc::new(SimulatedFiles {
            hardware: Arc::clone(&hardware),
            is_new: true.into(),
            is_layout_damaged: false.into(),
        });
        let state = Arc::new(MachineState {
            id: OnceLock::new(),
            config: Mutex::new(MachineConfig {
                address: World::address_of(text),
                peers: peers.to_vec(),
                layout: layout_config(text),
                sequencer: sequencer_config(world, text, &[]),
                unit: unit_config(profile, text, &[], draw_file_bytes(profile, &random)),
                return_after: Options::default().return_after,
                front_ends: vec![],
                files: files.clone(),
            }),
            files,
            front_ends,
            was_put_back: false.into(),
            process: Mutex::default(),
            signal: Mutex::default(),
        });

        let node = world.add_server(
            text,
            Role::Machine,
            draw_skew(profile, &random),
            Arc::new(Arc::clone(&state)),
        );
        state.id.get_or_init(|| node);
        hardware
            .drives
            .values()
            .for_each(|drive| drive.supply(node));
        world.bury(node);
        Self { name, node, state }
    }

    fn hardware(&self) -> &Hardware {
        &self.state.files.hardware
    }

    /// Lets its archiver reach `store`.
    pub(super) fn mount(&self, store: SharedStore) {
        *self.hardware().store.lock() = Some(store);
    }

    pub(super) fn address(&self) -> Address {
        self.state.config.lock().address.clone()
    }

    pub(super) async fn start(&self) {
        self.hardware().world.exhume(self.node);
        start_process(&self.hardware().world, self.node).await;
    }

    pub(super) fn cut_power(&self) {
        self.hardware().world.bury(self.node);
    }

    /// Stops gracefully. Returns false if that took no hand-over.
    pub(super) async fn stop(&self) -> bool {
        let (answer, answered) = oneshot::channel();
        let signal = self.state.signal.lock().take();
        let is_sent = signal.is_some_and(|signal| signal.send(answer).is_ok());

        let is_handed_over = is_sent && answered.await.unwrap_or(false);
        self.cut_power();
        is_handed_over
    }

    /// Succeeds if `/readyz` does, and the machine holds its share of the newest layout.
    pub(super) async fn check_ready(&self) -> Result<(), String> {
        let node = self.state.process.lock().upgrade().ok_or("it is off")?;
        node.check_ready().await?;

        let log = self.client(false);
        membership::check_machine_ready(&log)
            .await
            .map_err(|why| why.to_string())
    }

    /// A client that runs on the machine, and finds the cluster through it, like its front ends.
    pub(super) fn client(&self, reconfigure: bool) -> Log {
        let options = Options::default()
            .with_deadline(Duration::from_secs(3))
            .with_reconfigure(reconfigure)
            .with_maintain(false);
        let Hardware { world, caller, .. } = self.hardware();
        let host = Host {
            random: world.random(&format!("{} at {}", self.name, world.now_us())),
            ..world.host(self.node)
        };
        Log::new(host, caller.clone(), vec![self.address()], options)
    }

    /// The number of units that have a directory.
    pub(super) fn count_units(&self) -> usize {
        self.state.files.unit_numbers().len()
    }

    /// True until it has heard that the cluster lists it.
    pub(super) fn is_new(&self) -> bool {
        self.state.files.is_new()
    }

    /// Takes a snapshot of the machine's disk.
    pub(super) fn copy(&self) -> DirectoryCopy {
        let hardware = self.hardware();
        DirectoryCopy {
            disks: hardware.drives.values().map(|drive| drive.copy()).collect(),
            directories: hardware.directories.lock().clone(),
            is_new: self.state.files.is_new(),
        }
    }

    /// Puts a snapshot back. The machine must be off.
    pub(super) fn put_back(&self, copy: DirectoryCopy) {
        for (drive, disk) in self.hardware().drives.values().zip(copy.disks) {
            drive.replace(disk);
        }
        *self.hardware().directories.lock() = copy.directories;
        self.state.was_put_back.store(true, Ordering::Relaxed);
        self.state
            .files
            .is_new
            .store(copy.is_new, Ordering::Relaxed);
    }

    /// Gives the machine, which must be off, another address and other peers.
    pub(super) fn relocate(&self, address: &Address, peers: &[Address]) {
        let mut config = self.state.config.lock();
        config.address = address.clone();
        config.peers = peers.to_vec();
        self.hardware()
            .world
            .set_address(self.node, address.clone());
    }

    /// Flips bits in the directory of its layout server. The machine must be off.
    pub(super) fn damage_layout(&self, random: &Random) {
        self.state.files.layout_drive().rot(random);
        self.state
            .files
            .is_layout_damaged
            .store(true, Ordering::Relaxed);
    }

    /// Makes each sync of its log units take `time`.
    pub(super) fn set_sync_time(&self, time: Duration) {
        self.hardware()
            .drives
            .values()
            .for_each(|drive| drive.set_sync_time(time));
    }

    /// Fills its disk, as another program would, or frees it.
    pub(super) fn set_full(&self, is_full: bool) {
        self.hardware()
            .drives
            .values()
            .for_each(|drive| drive.set_full(is_full));
    }

    /// Gives the machine, which must be off, an empty disk.
    pub(super) fn wipe(&self) {
        self.state.files.remove_servers();
        self.state.files.is_new.store(true, Ordering::Relaxed);
    }
}

async fn start_process(world: &World, id: NodeId) {
    if let Err(why) = world.start(id).await {
        world.violation(format!("{} does not start: {why}", world.name(id)));
    }
}

impl MachineState {
    /// Does what the program and its service manager do when the node ends.
    async fn handle_end(&self, node: &Node, ended: Result<Ending, NodeError>) {
        let world = self.files.hardware.world.clone();
        let id = *self.id.get().expect("it was added");

        match ended {
            Ok(Ending::Removed)
            | Err(NodeError::Membership(
                MembershipError::Removed(_) | MembershipError::Forgotten(_),
            )) => {
                node.drain().await;
                return world.bury(id);
            }
            Ok(Ending::SetAside) if !self.was_put_back.load(Ordering::Relaxed) => {
                return world.violation(format!("{} is set aside without cause", world.name(id)));
            }
            Ok(Ending::SetAside) => {
                world.count("history set aside");
                world.crash(id);
                self.files.remove_servers();
            }
            Err(NodeError::Unreached(_)) if world.faults() > 0 || world.has_faults() => {
                world.count("machine was not reached");
                node.drain().await;
                world.crash(id);
            }
            Ok(Ending::Panic(panic)) => return world.violation(panic.to_string()),
            Err(error) => return world.violation(format!("{} ends: {error}", world.name(id))),
        }
        world
            .clone()
            .watch(async move { start_process(&world, id).await });
    }
}

impl Machine for Arc<MachineState> {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        Box::pin(async move {
            let hardware = &self.files.hardware;
            let config = MachineConfig {
                front_ends: (self.front_ends)(&host),
                ..self.config.lock().clone()
            };
            let node = Arc::new(hardware.start(&host, &Roles::Machine(Box::new(config)))?);

            // No disk is damaged here, so the machine has no reason to leave a unit out.
            let running = node.describe_machine().expect("it is a machine").units;
            if running.len() < self.files.unit_numbers().len() && !hardware.is_powerless() {
                return Err(format!("only the units {running:?} start"));
            }

            let (signal, signalled) = oneshot::channel();
            *self.signal.lock() = Some(signal);
            *self.process.lock() = Arc::downgrade(&node);
            let (state, service) = (Arc::clone(self), node.service());
            host.tasks.spawn(async move {
                tokio::select! {
                    biased;
                    Ok(answer) = signalled => drop(answer.send(node.drain().await)),
                    ended = node.run(&|| ()) => state.handle_end(&node, ended).await,
                }
            });
            Ok(service)
        })
    }

    fn crashed(&self, random: &Random) {
        self.files.hardware.crashed(random);
    }
}

impl SimulatedFiles {
    fn unit_numbers(&self) -> Vec<u16> {
        let directories = self.hardware.directories.lock();
        let number = |name: &ServerName| match name.on_machine()?.1 {
            MachineServer::Unit(number) => Some(number),
            MachineServer::Layout | MachineServer::Sequencer => None,
        };
        directories.iter().filter_map(number).collect()
    }

    fn layout_drive(&self) -> &Drive {
        &self.hardware.drives[&MachineServer::Layout.name_on(&self.hardware.caller.name)]
    }

    fn remove_servers(&self) {
        self.hardware.drives.values().for_each(|drive| drive.wipe());
        self.hardware.directories.lock().clear();
    }
}

impl MachineFiles for SimulatedFiles {
    fn units(&self) -> Result<Vec<u16>, PlatformError> {
        Ok(self.unit_numbers())
    }

    fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Relaxed)
    }

    fn save_membership(&self) -> Result<(), PlatformError> {
        self.is_new.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Its settings name all machines.
    fn refresh(&self, _: Vec<Address>) {}

    fn retire_layout_directory(&self) -> Result<Option<String>, PlatformError> {
        if !self.is_layout_damaged.swap(false, Ordering::Relaxed) {
            return Err("no fault explains the damage of its layout server".into());
        }

        self.hardware.world.count("layout server replaced");
        self.layout_drive().wipe();
        Ok(Some("nowhere".to_owned()))
    }

    /// Data that is set aside is deleted at once.
    fn has_set_aside(&self) -> bool {
        false
    }

    fn authority(&self) -> Option<Result<CertificatePair, PlatformError>> {
        None
    }
}
