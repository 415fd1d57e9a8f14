//! The nemesis: injects crashes, partitions, freezes and wrong wall clocks, drawn from the seed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_host::{Clock, Random};
use tokio::task::JoinHandle;

use super::faults::{Profile, chance, flip, pick};
use super::node::NodeId;
use super::world::World;

/// Nodes that a nemesis may hit.
#[derive(Clone, Debug, Default)]
pub struct Targets {
    /// Servers, by kind.
    pub servers: Vec<Vec<NodeId>>,
    /// Clients.
    pub clients: Vec<NodeId>,
    /// Clients crash and restart, too. They need machines.
    pub clients_crash: bool,
    /// Servers whose processes are not crashed: the scenario does that.
    pub spared: Vec<NodeId>,
}

impl Targets {
    fn all(&self) -> Vec<NodeId> {
        self.servers
            .iter()
            .flatten()
            .chain(&self.clients)
            .copied()
            .collect()
    }

    fn victims(&self) -> Vec<NodeId> {
        let clients = self.clients.iter().filter(|_| self.clients_crash);
        self.servers
            .iter()
            .flatten()
            .chain(clients)
            .copied()
            .filter(|victim| !self.spared.contains(victim))
            .collect()
    }

    /// Draws one side of a partition: half of all nodes, one node with a few others, or one server
    /// with clients that still reach it. The kind of server is drawn first, so that the few are hit
    /// as often as the many.
    fn draw(&self, random: &Random) -> Vec<NodeId> {
        let nodes = self.all();
        let kind = pick(random, &self.servers);
        let server = *pick(random, kind);
        let anyone = *pick(random, &nodes);
        let (first, joins_ppm, among) = match random.below(4) {
            0 => (anyone, 500_000, &nodes),
            1 => (anyone, 0, &nodes),
            2 => (server, 150_000, &nodes),
            _ => (server, 500_000, &self.clients),
        };
        let others = among.iter().copied().filter(|node| *node != first);
        let joining = others.filter(|_| chance(random, joins_ppm));
        std::iter::once(first).chain(joining).collect()
    }
}

/// Injects faults until it is stopped.
pub struct Nemesis {
    world: World,
    victims: Vec<NodeId>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Nemesis {
    /// Starts to inject the faults of `profile` into `targets`.
    pub fn start(world: &World, profile: &Profile, targets: &Targets) -> Self {
        let victims = targets.victims();
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = vec![];
        if let Some(every) = profile.crash_every {
            let faults = FaultLoop::new(world, &stop, "crashes", every);
            tasks.push(tokio::spawn(
                faults.crash(victims.clone(), profile.down_max),
            ));
        }
        if let Some(every) = profile.partition_every {
            let faults = FaultLoop::new(world, &stop, "partitions", every);
            let longest = profile.partition_max;
            let one_way = profile.one_way;
            tasks.push(tokio::spawn(faults.part(targets.clone(), longest, one_way)));
        }
        if let Some(every) = profile.freeze_every {
            let faults = FaultLoop::new(world, &stop, "freezes", every);
            tasks.push(tokio::spawn(
                faults.freeze(targets.all(), profile.freeze_max),
            ));
        }
        if let Some(every) = profile.set_wall_every {
            let faults = FaultLoop::new(world, &stop, "wall clocks", every);
            tasks.push(tokio::spawn(faults.set_wall(targets.all())));
        }
        Self {
            world: world.clone(),
            victims,
            stop,
            tasks,
        }
    }

    /// Ends all faults, heals the network and restarts every process.
    pub async fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            // Each task stops at its next step. One that failed has been reported as a panic.
            let _ = task.await;
        }
        self.world.stop_faults();
        for victim in self.victims {
            restart(&self.world, victim).await;
        }
    }
}

/// One kind of fault.
struct FaultLoop {
    world: World,
    clock: Clock,
    random: Random,
    stop: Arc<AtomicBool>,
    every: Duration,
}

impl FaultLoop {
    fn new(world: &World, stop: &Arc<AtomicBool>, kind: &str, every: Duration) -> Self {
        Self {
            world: world.clone(),
            clock: world.clock().clone(),
            random: world.random(kind),
            stop: Arc::clone(stop),
            every,
        }
    }

    /// Waits for the next fault. Returns false once the nemesis is stopped.
    async fn next(&self) -> bool {
        let wait = Duration::from_millis(self.random.below(2 * self.every.as_millis() as u64));
        self.pause(wait).await
    }

    /// Waits in small steps, to notice a stop soon. Returns false once the nemesis is stopped.
    async fn pause(&self, mut wait: Duration) -> bool {
        const STEP: Duration = Duration::from_millis(100);
        while !wait.is_zero() && !self.stop.load(Ordering::Relaxed) {
            let step = wait.min(STEP);
            self.clock.sleep(step).await;
            wait -= step;
        }
        !self.stop.load(Ordering::Relaxed)
    }

    async fn crash(self, victims: Vec<NodeId>, down_max: Duration) {
        let mut down: Vec<(NodeId, Duration)> = vec![];
        while self.next().await {
            let victim = *pick(&self.random, &victims);
            let wait = Duration::from_millis(self.random.below(down_max.as_millis() as u64 + 1));
            if self.world.is_up(victim) {
                self.world.crash(victim);
                down.push((victim, wait));
            }
            // Half of the crashes take down one process at a time, the others several.
            if flip(&self.random) {
                for (victim, wait) in std::mem::take(&mut down) {
                    if !self.pause(wait).await {
                        return;
                    }
                    restart(&self.world, victim).await;
                }
            }
        }
    }

    async fn part(self, targets: Targets, longest: Duration, one_way: bool) {
        let nodes = targets.all();
        while self.next().await {
            let apart = targets.draw(&self.random);
            let both = !(one_way && flip(&self.random));
            let wait = Duration::from_millis(self.random.below(longest.as_millis() as u64 + 1));
            let mut pairs = vec![];
            for inside in &apart {
                for outside in nodes.iter().filter(|node| !apart.contains(node)) {
                    pairs.push((*inside, *outside));
                    if both {
                        pairs.push((*outside, *inside));
                    }
                }
            }
            for (from, to) in &pairs {
                self.world.block(*from, *to);
            }
            self.pause(wait).await;
            for (from, to) in &pairs {
                self.world.unblock(*from, *to);
            }
        }
    }

    async fn freeze(self, nodes: Vec<NodeId>, longest: Duration) {
        while self.next().await {
            let wait = Duration::from_millis(1 + self.random.below(longest.as_millis() as u64));
            self.world.freeze(*pick(&self.random, &nodes), wait);
        }
    }

    async fn set_wall(self, nodes: Vec<NodeId>) {
        const FURTHEST_MS: [u64; 3] = [1_000, 3_600_000, 30 * 86_400_000];
        while self.next().await {
            let furthest_ms = *pick(&self.random, &FURTHEST_MS);
            let ahead_ms =
                self.random.below(2 * furthest_ms + 1).cast_signed() - furthest_ms.cast_signed();
            self.world.set_wall(*pick(&self.random, &nodes), ahead_ms);
        }
    }
}

/// Restarts a crashed process. A failed start is a violation.
async fn restart(world: &World, id: NodeId) {
    if let Err(why) = world.start(id).await {
        let name = world.name(id);
        world.violation(format!("{name} does not start again: {why}"));
    }
}
