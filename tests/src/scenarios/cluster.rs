//! A cluster of the real servers on simulated machines, with disks that lose unsynced writes in a
//! crash.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_client::control::{ChangeRequest, Genesis};
use milonga_client::{Log, Options};
use milonga_host::sync::{Mutex, watch};
use milonga_host::{BoxFuture, Host, Random, Service};
use milonga_layout::LayoutService;
use milonga_node::Roles;
use milonga_wire::{Address, Caller, RestartTrust, Role, ServerName, Spread, WriteMode};

use super::drive::Drive;
use super::platform::Hardware;
use crate::sim::faults::{flip, pick};
use crate::sim::{ENTRY_BYTES_MAX, Machine, NodeId, Profile, World};

/// The size of a cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Shape {
    /// Layout servers.
    pub layout_servers: u64,
    /// Standby sequencers.
    pub standbys: u64,
    /// Chains.
    pub chains: u64,
    /// Units per chain.
    pub replicas: u64,
    /// Spare units.
    pub spares: u64,
    /// Positions per stripe.
    pub stripe_width: u32,
    /// True if clients write to all units of a chain at once.
    pub parallel: bool,
}

impl Shape {
    /// Draws three of most servers, sometimes fewer.
    pub fn draw(random: &Random) -> Self {
        Self {
            layout_servers: *pick(random, &[3, 3, 3, 1]),
            standbys: random.below(2),
            chains: *pick(random, &[1, 1, 2, 3]),
            replicas: *pick(random, &[3, 3, 3, 2, 1]),
            spares: 0,
            stripe_width: *pick(random, &[1, 4, 64]),
            parallel: flip(random),
        }
    }
}

/// A running, initialised cluster.
#[derive(Clone)]
pub struct Cluster {
    /// Every server: layout servers, sequencers, log units.
    pub servers: Vec<Vec<NodeId>>,
    /// Addresses of the layout servers.
    pub layout: Vec<Address>,
    /// First part of the names of its servers and clients.
    pub prefix: &'static str,
    drives: Drives,
    layout_processes: Vec<LayoutProcess>,
}

/// The service of a layout server, which is another one after each start.
pub type LayoutProcess = watch::Receiver<Weak<LayoutService>>;

type Drives = BTreeMap<NodeId, Arc<Drive>>;

/// A node with one server.
struct SeparateServer {
    hardware: Arc<Hardware>,
    roles: Roles,
    layout_server: watch::Sender<Weak<LayoutService>>,
}

impl Machine for SeparateServer {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        Box::pin(async move {
            let node = self.hardware.start(&host, &self.roles)?;
            if let Some(server) = node.layout_server() {
                self.layout_server.send_replace(Arc::downgrade(server));
            }
            Ok(node.service())
        })
    }

    fn crashed(&self, random: &Random) {
        self.hardware.crashed(random);
    }
}

fn name(text: &str) -> ServerName {
    text.parse().expect("a server name")
}

impl Cluster {
    /// True if any disk lies about its syncs.
    pub fn has_lying_disks(&self) -> bool {
        self.drives.values().any(|drive| drive.lies())
    }

    /// Starts and initialises the servers.
    ///
    /// # Errors
    /// If a server does not start or the cluster cannot be initialised.
    pub async fn start(world: &World, profile: &Profile, shape: &Shape) -> Result<Self, String> {
        Self::start_as("", world, profile, shape).await
    }

    /// [`Cluster::start`], for servers whose names begin with `prefix`.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub async fn start_as(
        prefix: &'static str,
        world: &World,
        profile: &Profile,
        shape: &Shape,
    ) -> Result<Self, String> {
        let (cluster, genesis) = Self::blank_as(prefix, world, profile, shape).await?;
        let admin = world.add_client(&format!("{prefix}admin"), Role::Admin, 0);
        let log = log(
            world,
            admin,
            Role::Admin,
            &cluster.layout,
            Options::default(),
        );
        let initialised = log.control().init(&genesis).await;
        initialised.map_err(|error| error.to_string())?;

        // Lying disks lose data only in a reboot, which the default survives from its level on.
        let layout = log.layout().await.map_err(|error| error.to_string())?;
        let trusts_reboots = layout.layout.settings.trust_restarted == RestartTrust::Always;
        if profile.forgets_silently || cluster.has_lying_disks() && trusts_reboots {
            distrust_restarts(&log).await?;
        }
        Ok(cluster)
    }

    /// Starts the servers. Returns the request that would initialise them.
    ///
    /// # Errors
    /// If a server does not start.
    pub async fn blank(
        world: &World,
        profile: &Profile,
        shape: &Shape,
    ) -> Result<(Self, Genesis), String> {
        Self::blank_as("", world, profile, shape).await
    }

    pub(super) async fn blank_as(
        prefix: &'static str,
        world: &World,
        profile: &Profile,
        shape: &Shape,
    ) -> Result<(Self, Genesis), String> {
        let names = Names::of(prefix, shape);
        let layout = addresses(&names.layout);
        let builder = Builder {
            world,
            profile,
            random: world.random(&format!("{prefix}machines")),
            layout: layout.clone(),
        };
        let (layout_servers, mut drives, layout_processes) =
            builder.add_layout_servers(&names.layout);
        let sequencers = builder.add_sequencers(&names.sequencers);
        let (units, more) = builder.add_units(&names.units, shape.replicas as usize);
        drives.extend(more);
        let servers = vec![layout_servers, sequencers, units];
        for server in servers.iter().flatten() {
            world.start(*server).await?;
        }
        let sequencers = addresses(&names.sequencers);
        let mut units = addresses(&names.units);
        let spares = units.split_off((shape.chains * shape.replicas) as usize);
        let genesis = Genesis {
            layout_servers: layout.clone(),
            sequencer: sequencers[0].clone(),
            standbys: sequencers[1..].to_vec(),
            chains: units
                .chunks(shape.replicas as usize)
                .map(<[Address]>::to_vec)
                .collect(),
            spares,
            stripe_width: shape.stripe_width,
            writes: if shape.parallel {
                WriteMode::Parallel
            } else {
                WriteMode::Chain
            },
            spread: Spread::default(),
        };
        let cluster = Self {
            servers,
            layout,
            prefix,
            drives,
            layout_processes,
        };
        Ok((cluster, genesis))
    }

    /// A cluster of the machines at these addresses, which have no separate servers.
    pub(super) fn without_servers(machines: Vec<Address>) -> Self {
        Self {
            servers: vec![vec![]; 3],
            layout: machines,
            prefix: "",
            drives: Drives::new(),
            layout_processes: vec![],
        }
    }

    /// Units that must not crash, because they share a chain with a lying disk: the chain would go
    /// on without them, and what the disk then forgets is lost.
    pub fn needed(&self) -> Vec<NodeId> {
        let lies = |id: &NodeId| self.drives[id].lies();
        let units = &self.servers[2];
        let some = units.iter().any(lies);
        units
            .iter()
            .copied()
            .filter(|id| some && !lies(id))
            .collect()
    }

    /// The process of the layout server at `index`, if the cluster has so many.
    pub fn layout_process(&self, index: usize) -> Option<LayoutProcess> {
        self.layout_processes.get(index).cloned()
    }

    /// The disk of server `id`.
    ///
    /// # Panics
    /// If it is a sequencer, which has none.
    pub fn drive(&self, id: NodeId) -> &Drive {
        &self.drives[&id]
    }
}

/// The names of all servers, by kind.
struct Names {
    layout: Vec<String>,
    sequencers: Vec<String>,
    units: Vec<String>,
}

impl Names {
    fn of(prefix: &str, shape: &Shape) -> Self {
        let names = |kind: &str, count: u64| -> Vec<String> {
            let numbers = 1..=count;
            numbers
                .map(|number| format!("{prefix}{kind}-{number}"))
                .collect()
        };
        Self {
            layout: names("l", shape.layout_servers),
            sequencers: names("s", 1 + shape.standbys),
            units: names("u", shape.chains * shape.replicas + shape.spares),
        }
    }
}

/// Adds the machines of a cluster to a world.
struct Builder<'a> {
    world: &'a World,
    profile: &'a Profile,
    random: Random,
    layout: Vec<Address>,
}

impl Builder<'_> {
    /// Adds a server, which crashes when its `drive` loses power.
    fn add(
        &self,
        text: &str,
        role: Role,
        roles: Roles,
        drive: Option<&Arc<Drive>>,
    ) -> (NodeId, LayoutProcess) {
        let hardware = Arc::new(Hardware {
            world: self.world.clone(),
            caller: Caller::new(self.world.cluster_of(text), role, name(text)),
            drives: drive
                .map(|drive| (name(text), Arc::clone(drive)))
                .into_iter()
                .collect(),
            directories: Mutex::default(),
            store: Mutex::default(),
            is_quiet: Arc::default(),
        });
        let (layout_server, process) = watch::channel(Weak::new());
        let server = Arc::new(SeparateServer {
            hardware,
            roles,
            layout_server,
        });

        let id = self
            .world
            .add_server(text, role, draw_skew(self.profile, &self.random), server);
        if let Some(drive) = drive {
            drive.supply(id);
        }
        (id, process)
    }

    fn add_layout_servers(&self, names: &[String]) -> (Vec<NodeId>, Drives, Vec<LayoutProcess>) {
        let add = |text: &String| {
            let drive = Arc::new(Drive::new(self.world, text, self.profile.torn, false));
            let roles = Roles::Layout(layout_config(text), None);
            let (id, process) = self.add(text, Role::Layout, roles, Some(&drive));
            (id, (id, drive), process)
        };
        names.iter().map(add).collect()
    }

    fn add_sequencers(&self, names: &[String]) -> Vec<NodeId> {
        let add = |text: &String| {
            let roles = Roles::Sequencer(sequencer_config(self.world, text, &self.layout));
            self.add(text, Role::Sequencer, roles, None).0
        };
        names.iter().map(add).collect()
    }

    fn add_units(&self, names: &[String], replicas: usize) -> (Vec<NodeId>, Drives) {
        let file_bytes = draw_file_bytes(self.profile, &self.random);
        // One lying disk per chain, and none in chains of one unit.
        let liar = self.random.below(replicas as u64) as usize;

        let add = |(number, text): (usize, &String)| {
            let lies = self.profile.lying && replicas > 1 && number % replicas == liar;
            // The machines beside a lying disk keep their power.
            let torn = self.profile.torn && (lies || !self.profile.lying || replicas == 1);
            let drive = Arc::new(Drive::new(self.world, text, torn, lies));

            let roles = Roles::LogUnit(unit_config(self.profile, text, &self.layout, file_bytes));
            let (id, _) = self.add(text, Role::LogUnit, roles, Some(&drive));
            (id, (id, drive))
        };
        names.iter().enumerate().map(add).unzip()
    }
}

/// Sets `trust-restarted=never`, as an operator must whose disks may forget synced data.
pub(super) async fn distrust_restarts(log: &Log) -> Result<(), String> {
    let set = log
        .control()
        .apply(
            &ChangeRequest::TrustRestarted(RestartTrust::Never),
            "disks forget",
        )
        .await;
    set.map(drop).map_err(|error| error.to_string())
}

fn addresses(names: &[String]) -> Vec<Address> {
    names.iter().map(|name| World::address_of(name)).collect()
}

/// Draws the clock skew of a machine, in parts per million.
pub(super) fn draw_skew(profile: &Profile, random: &Random) -> i32 {
    let most = profile.skew_ppm_max;
    let range = 2 * u64::from(most.unsigned_abs()) + 1;
    random.below(range) as i32 - most
}

pub(super) fn draw_file_bytes(profile: &Profile, random: &Random) -> u64 {
    let drawn = *pick(random, &[64 << 10, 256 << 10, 1 << 20]);
    profile.file_bytes.unwrap_or(drawn)
}

/// A client library on node `id`.
pub fn log(world: &World, id: NodeId, role: Role, layout: &[Address], options: Options) -> Log {
    let name = world.name(id);
    let caller = Caller::new(world.cluster_of(name.as_str()), role, name);
    Log::new(world.host(id), caller, layout.to_vec(), options)
}

pub(super) fn unit_config(
    profile: &Profile,
    text: &str,
    layout: &[Address],
    file_bytes: u64,
) -> milonga_logunit::UnitConfig {
    milonga_logunit::UnitConfig {
        name: name(text),
        file_bytes,
        entry_bytes_max: profile.entry_bytes_max.unwrap_or(ENTRY_BYTES_MAX as u32),
        queue_bytes_max: 16 << 20,
        layout_servers: layout.to_vec(),
        possible_layout_servers: vec![],
        scrub: None,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

pub(super) fn layout_config(text: &str) -> milonga_layout::LayoutConfig {
    milonga_layout::LayoutConfig {
        name: name(text),
        reports_max: milonga_layout::LayoutConfig::REPORTS_MAX,
        probe_timeout: milonga_layout::LayoutConfig::PROBE_TIMEOUT,
    }
}

pub(super) fn sequencer_config(
    world: &World,
    text: &str,
    layout: &[Address],
) -> milonga_sequencer::SequencerConfig {
    let end_lease = Duration::from_millis(*pick(&world.random("leases"), &[0, 100, 500, 1_000]));
    milonga_sequencer::SequencerConfig {
        name: name(text),
        layout: layout.to_vec(),
        streams_max: 1_000,
        confirm: milonga_sequencer::SequencerConfig::CONFIRM,
        ends_max: milonga_sequencer::SequencerConfig::ENDS_MAX,
        end_lease,
        quotas: milonga_sequencer::quota::Quotas::default(),
    }
}
