//! An operator changes the layout while everything fails and clients append: units join, replace
//! others and leave, chains are added and removed, stripes change their width, the sequencer moves,
//! removed units are wiped and offered again. Every position stays on the chain where it was
//! written (I12), and streams stay complete (I9).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::caretaking::{self, LayoutEdit};
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{Layout, Role, ServerEntry, WriteMode};

use super::audit::audit;
use super::caretaker::{add_caretaker, note};
use super::cluster::{Cluster, Shape, log};
use super::records;
use super::workload::{ClientMachine, Workload};
use crate::sim::faults::{flip, pick};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{NodeId, Profile, World};

/// Longer than any client operation and any message delay: a late request still takes tokens.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        // Changes may put several lying disks into one chain, and what all of them forget is lost.
        let profile = Profile {
            lying: false,
            ..profile
        };
        let shape = Shape {
            layout_servers: 3,
            standbys: 1,
            chains: *pick(&random, &[1, 2]),
            replicas: *pick(&random, &[2, 3]),
            spares: 2,
            stripe_width: *pick(&random, &[1, 4, 64]),
            parallel: flip(&random),
        };
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => Arc::new(cluster),
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &cluster.layout, random.below(4) == 0);
        world.start_faults(profile.network.clone());
        let clients = clients(&world, &workload, &cluster, &profile, &random).await;
        let targets = Targets {
            servers: cluster.servers.clone(),
            clients,
            clients_crash: true,
            spared: vec![],
        };
        let nemesis = Nemesis::start(&world, &profile, &targets);
        let operator = Operator::new(&world, &workload, &cluster);
        let operating = tokio::spawn(operator.work());
        world.clock().sleep(profile.busy).await;
        nemesis.stop().await;
        workload.stop.store(true, Ordering::Relaxed);
        // A failed task has been reported as a panic.
        let _ = operating.await;
        world.clock().sleep(QUIET).await;
        audit(&world, &workload, &cluster).await;
    })
}

async fn clients(
    world: &World,
    workload: &Workload,
    cluster: &Cluster,
    profile: &Profile,
    random: &Random,
) -> Vec<NodeId> {
    let mut clients = vec![];
    for number in 1..=profile.clients.min(3) {
        let name = format!("c-{number}");
        let role = *pick(random, &[Role::Writer, Role::Control]);
        let machine = ClientMachine {
            workload: workload.clone(),
            name: name.parse().expect("a server name"),
            role,
            reconfigures: false,
        };
        clients.push(world.add_server(&name, role, 0, Arc::new(machine)));
    }
    clients.push(add_caretaker(workload, cluster, 0));
    for client in &clients {
        if let Err(why) = world.start(*client).await {
            world.violation(why);
        }
    }
    clients
}

/// Makes one random change after the other.
struct Operator {
    world: World,
    workload: Workload,
    cluster: Arc<Cluster>,
    random: Random,
    log: Log,
}

impl Operator {
    fn new(world: &World, workload: &Workload, cluster: &Arc<Cluster>) -> Self {
        let node = world.add_client("operator", Role::Control, 0);
        let options = Options::default().with_deadline(Duration::from_secs(3));
        Self {
            world: world.clone(),
            workload: workload.clone(),
            cluster: Arc::clone(cluster),
            random: world.random("operator"),
            log: log(world, node, Role::Control, &cluster.layout, options),
        }
    }

    async fn work(self) {
        while !self.workload.stop.load(Ordering::Relaxed) {
            let pause = Duration::from_millis(self.random.below(1_500));
            self.world.clock().sleep(pause).await;
            let Ok(newest) = self.log.newest_layout().await else {
                continue;
            };
            if self.random.below(4) == 0 {
                self.recycle(&newest.layout).await;
                continue;
            }
            let Some((what, change)) = self.draw(&newest.layout) else {
                continue;
            };
            match caretaking::change(&self.log, &change, what).await {
                Ok(_) => self.world.count(what),
                Err(error) => note(&self.workload, what, &error),
            }
        }
    }

    /// Draws a change that looks valid.
    fn draw(&self, layout: &Layout) -> Option<(&'static str, LayoutEdit)> {
        let open = &layout.open_segment().chains;
        let spare = || {
            let choice = (!layout.spares.is_empty()).then(|| pick(&self.random, &layout.spares));
            choice.cloned()
        };
        let chain = self.random.below(open.len() as u64) as usize;
        let unit = *pick(&self.random, &open[chain].units);
        Some(match self.random.below(10) {
            0 => (
                "join",
                LayoutEdit {
                    join: vec![(chain, spare()?)],
                    ..LayoutEdit::default()
                },
            ),
            1 | 2 => (
                "replace",
                LayoutEdit {
                    replace: BTreeMap::from([(unit, spare()?)]),
                    ..LayoutEdit::default()
                },
            ),
            3 => (
                "chain added",
                LayoutEdit {
                    chains: vec![vec![spare()?]],
                    ..LayoutEdit::default()
                },
            ),
            4 if open.len() > 1 => (
                "chain removed",
                LayoutEdit {
                    without: BTreeSet::from([chain]),
                    ..LayoutEdit::default()
                },
            ),
            4 | 5 => (
                "stripe width",
                LayoutEdit {
                    stripe_width: Some(*pick(&self.random, &[1, 2, 4, 16, 64])),
                    ..LayoutEdit::default()
                },
            ),
            6 => (
                "sequencer moved",
                LayoutEdit {
                    sequencer: layout.standbys.first().map(|standby| standby.name.clone()),
                    ..LayoutEdit::default()
                },
            ),
            7 => (
                "kind of writes",
                LayoutEdit {
                    writes: Some(match layout.writes() {
                        WriteMode::Chain => WriteMode::Parallel,
                        WriteMode::Parallel => WriteMode::Chain,
                    }),
                    ..LayoutEdit::default()
                },
            ),
            _ => (
                "unit left",
                LayoutEdit {
                    leave: BTreeSet::from([unit]),
                    heal: flip(&self.random),
                    ..LayoutEdit::default()
                },
            ),
        })
    }

    /// Gives a unit that no layout lists a new disk, and offers it as a spare.
    async fn recycle(&self, layout: &Layout) {
        let named = |node: &&NodeId| {
            let name = self.world.name(**node);
            let mut all = layout.units.iter().chain(&layout.spares);
            all.any(|server: &ServerEntry| server.name == name)
        };
        let left: Vec<&NodeId> = self.cluster.servers[2]
            .iter()
            .filter(|node| !named(node))
            .collect();
        if left.is_empty() {
            return;
        }
        let node = **pick(&self.random, &left);
        self.world.crash(node);
        self.cluster.drive(node).wipe();
        if let Err(why) = self.world.start(node).await {
            return self.world.violation(why);
        }
        let name = self.world.name(node);
        let Ok(spare) = records::present(self.log.host(), &self.world, &name).await else {
            return;
        };
        let offer = LayoutEdit {
            spares: vec![spare],
            ..LayoutEdit::default()
        };
        match caretaking::change(&self.log, &offer, "a new disk").await {
            Ok(_) => self.world.count("offered as a spare"),
            Err(error) => note(&self.workload, "offer", &error),
        }
    }
}
