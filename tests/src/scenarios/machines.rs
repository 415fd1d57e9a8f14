//! A cluster grows from one machine, and shrinks again, under load (6.10). Machines reboot, stop
//! gracefully, are drained and removed. No operator places a server.
//!
//! In half of the runs everything else fails meanwhile. In the others machines die permanently, or
//! lose their disks: a second fault at that moment might leave a chain without a complete unit.

pub mod illness;
pub mod majority;
pub mod old_directories;
pub mod repeated_faults;
pub mod second_fault;
pub mod takeover;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::ChangeRequest;
use milonga_client::control::membership;
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{Layout, MachineState, Role, ServerEntry, ServerName, WriteMode};

use super::audit::audit;
use super::cluster::{Cluster, log};
use super::inspection::inspect_whole;
use super::lost_unit::{heal_cluster, writers};
use super::simulated_machine::SimulatedMachine;
use super::workload::Workload;
use crate::sim::faults::{flip, pick};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Profile, World};

const MACHINES: usize = 7;
/// The cluster's `rebuild-after`.
const GRACE_SECONDS: u32 = 8;
/// Time for the cluster to converge after each event. Under further faults it need not.
const CONVERGENCE: Duration = Duration::from_secs(15);
/// The same once all faults have stopped. A unit that has failed often waits long for its return.
const LAST_CONVERGENCE: Duration = Duration::from_mins(40);
/// Longer than any client operation and any message delay.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let loses_machines = flip(&random);
        let mut profile = Profile {
            lying: false,
            file_bytes: Some(64 << 10),
            ..profile
        };
        if loses_machines {
            profile = profile.without_suspicions();
            profile.torn = false;
        }
        let zones = *pick(&random, &[0, 0, 2, 3]);
        let names = (1..=MACHINES).map(|number| match zones {
            0 => format!("m{number}"),
            _ => format!("m{number}@z{}", number % zones),
        });
        let names: Vec<String> = names.collect();
        let (mut operator, cluster, workload) = Operator::new(&world, &profile, &random, &names);
        if let Err(why) = operator.found().await {
            return world.violation(format!("the cluster does not start: {why}"));
        }
        world.start_faults(profile.network.clone());
        let nodes: Vec<_> = operator.machines.iter().map(|it| it.node).collect();
        let targets = Targets {
            spared: if loses_machines {
                nodes.clone()
            } else {
                vec![]
            },
            servers: vec![nodes],
            clients: writers(&world, &workload, &profile, &random).await,
            clients_crash: true,
        };
        let nemesis = Nemesis::start(&world, &profile, &targets);
        for _ in 0..4 + random.below(6) {
            operator.act(loses_machines).await;
        }
        nemesis.stop().await;
        operator.finish(cluster, &workload).await;
    })
}

struct Operator {
    world: World,
    random: Random,
    log: Log,
    machines: Vec<SimulatedMachine>,
    /// The number of machines that were ever started.
    started: usize,
    /// Machines that were drained, removed or killed.
    departed: BTreeSet<usize>,
}

impl Operator {
    /// Adds the machines with these `names`. None is started.
    fn new(
        world: &World,
        profile: &Profile,
        random: &Random,
        names: &[String],
    ) -> (Self, Cluster, Workload) {
        let cluster =
            Cluster::without_servers(names.iter().map(|it| World::address_of(it)).collect());
        let workload = Workload::new(world, &cluster.layout, random.below(4) == 0);
        let add = |name: &String| {
            SimulatedMachine::add(
                world,
                profile,
                name,
                &cluster.layout,
                &workload.stop,
                Box::new(|_| vec![]),
            )
        };
        let machines = names.iter().map(add).collect();

        let node = world.add_client("operator", Role::Admin, 0);
        let options = Options::default().with_reconfigure(false);
        let operator = Self {
            log: log(world, node, Role::Admin, &cluster.layout, options),
            world: world.clone(),
            random: random.clone(),
            machines,
            started: 1,
            departed: BTreeSet::new(),
        };
        (operator, cluster, workload)
    }

    /// Ends all faults and the load, and checks the log.
    async fn finish(&self, mut cluster: Cluster, workload: &Workload) {
        let world = &self.world;
        world.stop_faults();
        let Some(layout) = self.converge(LAST_CONVERGENCE).await else {
            return world.violation(format!(
                "I24: {}",
                self.imbalance().await.unwrap_or_default()
            ));
        };
        workload.stop.store(true, Ordering::Relaxed);
        world.clock().sleep(QUIET).await;

        cluster.layout = layout
            .layout_servers
            .iter()
            .map(|it| it.address.clone())
            .collect();
        let healer = heal_cluster(world, workload, &cluster, false).await;
        audit(world, workload, &cluster).await;
        inspect_whole(world, &healer).await;
    }

    async fn found(&self) -> Result<(), String> {
        let first = &self.machines[0];
        first.start().await;
        let writes = *pick(&self.random, &[WriteMode::Chain, WriteMode::Parallel]);
        let founded = membership::found_cluster(&self.log, &first.address(), writes).await;
        founded.map_err(|error| error.to_string())?;
        let request = ChangeRequest::RebuildAfter(GRACE_SECONDS);
        let set = self.log.control().apply(&request, "a short grace").await;
        set.map(drop).map_err(|error| error.to_string())
    }

    /// Starts all machines, at the newest feature level, and waits until they are ready.
    async fn form_cluster(&self) -> Result<(), String> {
        self.found().await?;
        self.world.upgrade_programs();
        let control = self.log.control();
        let upgraded = control.apply(&ChangeRequest::Upgrade, "new programs").await;
        upgraded.map_err(|error| error.to_string())?;

        for machine in &self.machines[1..] {
            machine.start().await;
        }
        self.recover().await
    }

    fn members(&self) -> Vec<usize> {
        (0..self.started)
            .filter(|it| !self.departed.contains(it))
            .collect()
    }

    async fn pause(&self, ms_max: u64) {
        let time = Duration::from_millis(self.random.below(ms_max));
        self.world.clock().sleep(time).await;
    }

    /// Makes one event, and gives the cluster some time.
    async fn act(&mut self, loses_machines: bool) {
        self.pause(1_500).await;
        let has_converged = self.converge(CONVERGENCE).await.is_some();
        let members = self.members();
        let number = *pick(&self.random, &members);
        let machine = &self.machines[number];
        let may_lose = loses_machines && has_converged && members.len() >= 3;
        match self.random.below(8) {
            event if (event < 3 || members.len() < 3 && event < 7) && self.started < MACHINES => {
                let count = (1 + self.random.below(2) as usize).min(MACHINES - self.started);
                for machine in &self.machines[self.started..][..count] {
                    self.world.count("machine joined");
                    machine.start().await;
                }
                self.started += count;
            }
            // One that has not heard of its enrolment would repeat it after its removal: simulated
            // machines have no certificates that a removal could end.
            3 if members.len() > 3 && !machine.is_new() => {
                let state = *pick(
                    &self.random,
                    &[MachineState::Draining, MachineState::Removing],
                );
                // An attempt that seems to fail may take effect later, so there is no giving up.
                while let Err(error) =
                    membership::set_machine_state(&self.log, &machine.name, state).await
                {
                    self.world
                        .note(&format!("{} is not {state}: {error}", machine.name));
                    self.pause(2_000).await;
                }
                self.world.count("machine left");
                self.departed.insert(number);
            }
            4 | 5 if may_lose && members.len() > 3 => {
                self.world.count("machine died");
                machine.cut_power();
                self.departed.insert(number);
            }
            4..=6 if may_lose => {
                self.world.count("machine lost its disk");
                machine.cut_power();
                machine.wipe();
                self.pause(3_000).await;
                machine.start().await;
            }
            _ => self.reboot(machine).await,
        }
    }

    /// Takes `machine` away, at times for longer than the grace period.
    async fn reboot(&self, machine: &SimulatedMachine) {
        if flip(&self.random) {
            self.world.count("machine lost power");
            machine.cut_power();
        } else if machine.stop().await {
            self.world.count("machine handed over");
        }
        self.pause(*pick(&self.random, &[2_000, 2_000, 14_000]))
            .await;
        machine.start().await;
    }

    /// Waits until all servers are placed, and returns that layout.
    async fn converge(&self, within: Duration) -> Option<Layout> {
        let converged = async {
            while self.imbalance().await.is_some() {
                self.world.clock().sleep(Duration::from_millis(500)).await;
            }
            Some(self.log.newest_layout().await.ok()?.layout.clone())
        };
        self.world.clock().within(within, converged).await.ok()?
    }

    /// The reason why the cluster has not converged (I24).
    async fn imbalance(&self) -> Option<String> {
        let newest = match self.log.newest_layout().await {
            Ok(newest) => newest,
            Err(error) => return Some(error.to_string()),
        };
        let members = self.members().into_iter().map(|it| &self.machines[it]);
        let members: Vec<&SimulatedMachine> = members.collect();
        let names: Vec<&ServerName> = members.iter().map(|it| &it.name).collect();
        if let Some(why) = misplaced(&newest.layout, &names) {
            return Some(why);
        }
        for machine in members {
            if let Err(why) = machine.check_ready().await {
                return Some(format!("{} is not ready: {why}", machine.name));
            }
        }
        None
    }
}

/// The first difference between `layout` and what a cluster of `members` should be.
fn misplaced(layout: &Layout, members: &[&ServerName]) -> Option<String> {
    let term = layout.term;
    let copies = members.len().min(layout.settings.replicas.max(3).into());
    let zones: BTreeSet<_> = members
        .iter()
        .map(|it| it.place().map(|it| it.region))
        .collect();
    let home = |name: &ServerName| members.iter().find(|it| name.is_on(it)).copied();

    // The fifth vote stays with a dead machine until an operator removes that.
    let mut voting = layout
        .layout_servers
        .iter()
        .filter(|it| home(&it.name).is_none());
    let dead_voter = voting
        .find_map(|it| layout.machines.host_of(it))
        .filter(|it| it.state == MachineState::Active && members.len() == 4);
    let has_left = |server: &&ServerEntry| {
        let may_stay = dead_voter.is_some_and(|it| server.name.is_on(&it.name));
        home(&server.name).is_none() && !may_stay
    };
    if let Some(server) = layout.all_servers().find(has_left) {
        return Some(format!(
            "term {term} lists {}, whose machine has left",
            server.name
        ));
    }
    if let Some(machine) = layout
        .machines
        .members()
        .find(|it| it.state == MachineState::Removing)
    {
        return Some(format!("{} is not removed in term {term}", machine.name));
    }
    for (chain, stripes) in layout.chains() {
        let units: Vec<&ServerName> = layout.units_of(chain).map(|it| &it.name).collect();
        let homes: BTreeSet<_> = units.iter().map(|it| home(it)).collect();
        let covered: BTreeSet<_> = units
            .iter()
            .map(|it| it.place().map(|it| it.region))
            .collect();
        if units.len() != copies
            || homes.len() != copies
            || homes.contains(&None)
            || covered.len() != zones.len().min(copies)
        {
            return Some(format!("term {term} has {units:?} for {}", stripes.span));
        }
    }
    let in_zone = |zone| {
        members
            .iter()
            .filter(|it| it.place().map(|it| it.region) == zone)
            .count()
    };
    let minorities: usize = zones.iter().map(|zone| in_zone(*zone).min(2)).sum();
    let voters = match members.len() {
        5.. if zones.len() < 3 || minorities >= 5 => 5,
        4 if dead_voter.is_some() => 5,
        3.. => 3,
        _ => 1,
    };
    let chains = &layout.open_segment().chains;
    let is_idle = |machine: &&&ServerName| layout.units.iter().all(|it| !it.name.is_on(machine));
    if layout.layout_servers.len() != voters || layout.standbys.len() + 1 != copies.max(voters) {
        Some(format!(
            "term {term} has other layout servers or standbys than it should"
        ))
    } else if members.len() > 3 && chains.len() < members.len() {
        Some(format!("term {term} has {} chains", chains.len()))
    } else {
        members
            .iter()
            .find(is_idle)
            .map(|it| format!("{it} has no unit in term {term}"))
    }
}
