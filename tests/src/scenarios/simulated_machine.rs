//! A machine of `milonga start` in the simulator. Each of its servers is a node of its own, and so
//! is the machine itself, with its caretaker. So they may also fail one by one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_client::control::{self, MembershipError};
use milonga_client::{Log, Options};
use milonga_host::net::NetworkRequest;
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Host, MemoryDisk, Random, Responder, Service, WeakTasks};
use milonga_wire::{
    Address, Caller, DecidedLayout, LayoutReply, LayoutRequest, MachineDescription, MachineReply,
    MachineRequest, MachineServer, Refusal, Reply, Request, Role, ServerName, TermProgress,
};

use super::caretaker::take_care;
use super::cluster::{Cluster, MachineNodes};
use super::drive::Drive;
use crate::sim::{Machine, NodeId, Profile, World};

/// Units that a machine can open.
const UNITS: u16 = 24;
/// Pause between two reads of the layout.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// A machine, whether or not it runs.
pub(super) struct SimulatedMachine {
    pub(super) name: ServerName,
    /// The node that answers for the machine.
    pub(super) node: NodeId,
    state: Arc<MachineState>,
}

/// The directory of a machine at one moment.
pub(super) struct DirectoryCopy {
    disks: Vec<(NodeId, MemoryDisk)>,
    opened: BTreeSet<u16>,
    is_new: bool,
}

/// All that outlasts the machine's process.
struct MachineState {
    world: World,
    name: ServerName,
    servers: MachineNodes,
    peers: Vec<Address>,
    /// The units that have a directory.
    opened: Mutex<BTreeSet<u16>>,
    is_new: AtomicBool,
    /// The newest process.
    process: Mutex<Option<Arc<MachineProcess>>>,
    /// Ends the caretaker.
    stop: Arc<AtomicBool>,
}

struct MachineProcess {
    state: std::sync::Weak<MachineState>,
    tasks: WeakTasks,
    newest: Mutex<Option<Arc<DecidedLayout>>>,
    is_serving: AtomicBool,
}

impl SimulatedMachine {
    /// Adds a machine that finds its cluster through `peers`. It is not started.
    pub(super) fn add(
        world: &World,
        profile: &Profile,
        cluster: &mut Cluster,
        name: &str,
        stop: &Arc<AtomicBool>,
    ) -> Self {
        let parsed: ServerName = name.parse().expect("a name");
        let state = Arc::new(MachineState {
            world: world.clone(),
            servers: cluster.add_machine(world, profile, &parsed, UNITS),
            name: parsed.clone(),
            peers: cluster.layout.clone(),
            opened: Mutex::default(),
            is_new: true.into(),
            process: Mutex::default(),
            stop: Arc::clone(stop),
        });
        let node = world.add_server(name, Role::Machine, 0, Arc::new(Arc::clone(&state)));
        let machine = Self {
            name: parsed,
            node,
            state,
        };
        machine.cut_power();
        machine
    }

    pub(super) fn address(&self) -> Address {
        World::address_of(self.name.as_str())
    }

    /// The machine's node, and those of all its servers.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let MachineNodes {
            layout,
            sequencer,
            units,
            ..
        } = &self.state.servers;
        [&[self.node, *layout, *sequencer], &units[..]].concat()
    }

    pub(super) fn is_on(&self) -> bool {
        !self.state.world.is_buried(self.node)
    }

    pub(super) async fn start(&self) {
        let world = &self.state.world;
        let servers = &self.state.servers;
        for node in [servers.layout, servers.sequencer, self.node] {
            world.exhume(node);
            if let Err(why) = world.start(node).await {
                world.violation(format!("{} does not start: {why}", world.name(node)));
            }
        }
    }

    pub(super) fn cut_power(&self) {
        self.nodes()
            .into_iter()
            .for_each(|node| self.state.world.bury(node));
    }

    /// Stops gracefully. Returns false if that took no hand-over.
    pub(super) async fn stop(&self) -> bool {
        if let Some(process) = &*self.state.process.lock() {
            process.is_serving.store(false, Ordering::Relaxed);
        }
        let world = &self.state.world;
        let log = self.state.client(world.host(self.node));
        let handed = world
            .clock()
            .within(Duration::from_secs(20), control::hand_over(&log))
            .await;
        self.cut_power();
        matches!(handed, Ok(Ok(())))
    }

    /// True if the machine would print `ready` now.
    pub(super) async fn is_ready(&self) -> bool {
        let log = self.state.client(self.state.world.host(self.node));
        let checked = control::check_machine_ready(&log);
        let checked = self
            .state
            .world
            .clock()
            .within(Duration::from_secs(5), checked)
            .await;
        matches!(checked, Ok(Ok(())))
    }

    /// A client that runs on the machine, and finds the cluster through it, like its front ends.
    pub(super) fn front_end(&self) -> Log {
        let options = Options {
            deadline: Duration::from_secs(3),
            maintain: false,
            ..Options::default()
        };
        super::cluster::log(
            &self.state.world,
            self.node,
            Role::Machine,
            &[self.address()],
            options,
        )
    }

    /// The number of units that have a directory.
    pub(super) fn count_units(&self) -> usize {
        self.state.opened.lock().len()
    }

    /// True if the binary would now move its data away, and start again.
    pub(super) fn is_set_aside(&self) -> bool {
        let server = self.state.servers.reports.borrow().upgrade();
        server.is_some_and(|server| server.is_set_aside())
    }

    /// Takes a snapshot of the machine's disk.
    pub(super) fn copy(&self, cluster: &Cluster) -> DirectoryCopy {
        let servers = &self.state.servers;
        let with_disks = servers.units.iter().chain([&servers.layout]);
        DirectoryCopy {
            disks: with_disks
                .map(|node| (*node, cluster.drive(*node).copy()))
                .collect(),
            opened: self.state.opened.lock().clone(),
            is_new: self.state.is_new.load(Ordering::Relaxed),
        }
    }

    /// Puts a snapshot back. The machine must be off.
    pub(super) fn put_back(&self, cluster: &Cluster, copy: DirectoryCopy) {
        for (node, disk) in copy.disks {
            cluster.drive(node).replace(disk);
        }
        *self.state.opened.lock() = copy.opened;
        self.state.is_new.store(copy.is_new, Ordering::Relaxed);
    }

    /// Gives the machine, which must be off, an empty disk.
    pub(super) fn wipe(&self, cluster: &Cluster) {
        let servers = &self.state.servers;
        let with_disks = servers.units.iter().chain([&servers.layout]);
        with_disks
            .map(|node| cluster.drive(*node))
            .for_each(Drive::wipe);
        self.state.opened.lock().clear();
        self.state.is_new.store(true, Ordering::Relaxed);
    }
}

impl MachineState {
    fn address(&self) -> Address {
        World::address_of(self.name.as_str())
    }

    fn client(&self, host: Host) -> Log {
        let caller = Caller::new(self.world.cluster(), Role::Machine, self.name.clone());
        let mut seeds = vec![MachineServer::Layout.address_on(&self.address())];
        seeds.extend(
            self.peers
                .iter()
                .filter(|it| **it != self.address())
                .cloned(),
        );
        let options = Options {
            deadline: Duration::from_secs(5),
            reconfigure: false,
            ..Options::default()
        };
        Log::new(host, caller, seeds, options)
    }

    async fn start_unit(&self, number: u16) -> Result<(), String> {
        let node = self.servers.units.get(usize::from(number) - 1);
        let node = *node.ok_or("the machine has opened all its units")?;
        self.world.exhume(node);
        self.world.start(node).await?;
        self.opened.lock().insert(number);
        Ok(())
    }

    /// Enters the cluster, and runs a caretaker for as long as the layout server votes.
    async fn run(&self, process: &MachineProcess, log: Log) {
        let clock = &log.host().clock;
        loop {
            if let Ok(newest) = log.newest_layout().await {
                *process.newest.lock() = Some(newest);
                let opened = self.opened.lock().clone();
                for number in opened {
                    if let Err(why) = self.start_unit(number).await {
                        self.world.violation(format!("{}: {why}", self.name));
                    }
                }
                let is_new = self.is_new.load(Ordering::Relaxed);
                match control::enrol_machine(&log, &self.address(), is_new).await {
                    Ok(()) => break,
                    Err(MembershipError::Removed(_) | MembershipError::Forgotten(_)) => return,
                    Err(error) => self.world.note(&format!("{}: {error}", self.name)),
                }
            }
            clock.sleep(WATCH_PAUSE / 4).await;
        }
        self.is_new.store(false, Ordering::Relaxed);
        process.is_serving.store(true, Ordering::Relaxed);
        let takes_care = || {
            let newest = process.newest.lock();
            let mut voters = newest.iter().flat_map(|it| &it.layout.layout_servers);
            voters.any(|voter| voter.name.is_on(&self.name))
                && process.is_serving.load(Ordering::Relaxed)
                && !self.stop.load(Ordering::Relaxed)
        };
        let watch = async {
            loop {
                // Its layout server may be the first to know that it votes.
                let read = log.newest_layout().await.ok();
                let own = self
                    .servers
                    .reports
                    .borrow()
                    .upgrade()
                    .and_then(|it| it.newest());
                let known = process.newest.lock().clone();
                let all = [known, own, read].into_iter().flatten();
                *process.newest.lock() = all.max_by_key(|it| it.layout.term);
                clock.sleep(WATCH_PAUSE).await;
            }
        };
        let care = async {
            loop {
                if takes_care() {
                    let reports = Some(self.servers.reports.clone());
                    let log = self.client(log.host().clone());
                    take_care(&self.world, &log, reports, &takes_care).await;
                }
                clock.sleep(WATCH_PAUSE / 4).await;
            }
        };
        tokio::join!(biased; watch, care);
    }
}

impl Machine for Arc<MachineState> {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let process = Arc::new(MachineProcess {
            state: Arc::downgrade(self),
            tasks: host.tasks.downgrade(),
            newest: Mutex::default(),
            is_serving: false.into(),
        });
        *self.process.lock() = Some(Arc::clone(&process));
        let tasks = host.tasks.clone();
        let log = self.client(host);
        let state = Arc::clone(self);
        let running = Arc::clone(&process);
        tasks.spawn(async move { state.run(&running, log).await });
        Box::pin(std::future::ready(Ok(process as Arc<dyn Service>)))
    }

    fn crashed(&self, _: &Random) {
        // Its units would ask a machine that knows no layout yet, which the binary prevents.
        self.servers
            .units
            .iter()
            .for_each(|unit| self.world.bury(*unit));
    }
}

impl Service for MachineProcess {
    fn serve(&self, _: &Caller, request: NetworkRequest, respond: Responder) {
        let Some(state) = self.state.upgrade() else {
            return;
        };
        let reply = match (request.head.request, &*self.newest.lock()) {
            (Request::Layout(LayoutRequest::Newest), Some(newest)) => {
                Ok(Reply::Layout(LayoutReply::Newest {
                    decided: Some(Box::new(DecidedLayout::clone(newest))),
                    progress: TermProgress::default(),
                }))
            }
            (Request::Machine(MachineRequest::Describe), _) => {
                let units: Vec<u16> = state.opened.lock().iter().copied().collect();
                Ok(Reply::Machine(MachineReply::Described(
                    MachineDescription {
                        name: state.name.clone(),
                        is_new: state.is_new.load(Ordering::Relaxed),
                        is_serving: self.is_serving.load(Ordering::Relaxed),
                        space: milonga_wire::MachineSpace::Ample,
                        next_unit: units.last().map_or(1, |last| last + 1),
                        units,
                    },
                )))
            }
            (Request::Machine(MachineRequest::OpenUnit { number }), _) => {
                return self.tasks.spawn(async move {
                    let started = state.start_unit(number).await.map_err(Refusal::declined);
                    respond.send(started.map(|()| Reply::Machine(MachineReply::Opened)));
                });
            }
            _ => Err(Refusal::declined("this is the address of a machine")),
        };
        respond.send(reply);
    }
}
