//! Log units fail permanently at any moment: between appends, before a seal, during a copy, right
//! after their chain was healed. Some return late, with their old data or wiped but with their old
//! name, and must not be trusted. Several control clients at once evict them, add spares, copy and
//! list, and may crash themselves; appends and reads go on.
//!
//! A unit fails only while every range that lists it has another unit that never restarted: data
//! that all units of a chain lose is lost. At the end every chain must have as many units as are
//! available, and each unit must hold all that it is listed for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::caretaking::{self, LayoutEdit};
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{
    Identity, Layout, LayoutRequest, Request, Role, ServerName, UnitRequest, WriteKind,
};
use tokio::task::JoinHandle;

use super::audit::audit;
use super::caretaker::{add_caretaker, note};
use super::churn::add_churn;
use super::cluster::{Cluster, Shape, log};
use super::drive::Drive;
use super::inspection::inspect_whole;
use super::late_trims::OldRecords;
use super::liveness::{check_liveness, missing_replicas};
use super::workload::{ClientMachine, Workload};
use super::{damage, records};
use crate::sim::faults::{flip, pick};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{NodeId, Profile, World};

/// Longer than any client operation and any message delay: a late request still takes tokens.
const QUIET: Duration = Duration::from_secs(130);
/// Longer than any client acts on what it knows of a server.
const CHANGE_MAX: Duration = Duration::from_secs(10);
/// Maximum time until a quiet cluster has as many replicas as its units allow.
const HEALING_MAX: Duration = Duration::from_secs(120);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    play_on(world, profile, Variant::LostUnits)
}

/// The scenarios that share these clients and checks.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Variant {
    LostUnits,
    /// Mostly disks fail, and their units survive.
    SpoiltDisks,
    /// Trims follow the first failures.
    LateTrims,
    /// Single streams are trimmed all the time.
    Collection,
}

pub(super) fn play_on(world: World, profile: Profile, variant: Variant) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let disks =
            variant == Variant::SpoiltDisks || variant == Variant::Collection && flip(&random);
        // A disk that forgets, beside a unit that failed permanently, would lose data.
        let mut profile = Profile {
            lying: false,
            ..profile
        };
        if disks {
            // A unit that is briefly unreachable is removed and returns empty. A damaged disk may
            // then have the only copy.
            profile = profile.without_suspicions();
            profile.crash_every = None;
            profile.forgets_silently = true;
            profile.torn = false;
        }
        let shape = Shape {
            layout_servers: *pick(&random, &[3, 3, 1]),
            standbys: random.below(2),
            chains: *pick(&random, &[1, 1, 2]),
            replicas: 3,
            spares: 1 + random.below(2),
            stripe_width: *pick(&random, &[1, 4, 64]),
            parallel: flip(&random),
        };
        world.note(&format!("{shape:?}"));
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let trims = variant != Variant::LateTrims && random.below(4) == 0;
        let mut workload = Workload::new(&world, &cluster.layout, trims);
        let old = match variant {
            Variant::LateTrims => Some(OldRecords::append(&workload, &cluster).await),
            Variant::Collection => {
                workload.trims_streams = true;
                add_churn(&workload, &cluster);
                None
            }
            Variant::LostUnits | Variant::SpoiltDisks => None,
        };
        world.start_faults(profile.network.clone());
        let clients = clients(&world, &workload, &cluster, &profile, &random).await;
        let targets = Targets {
            servers: cluster.servers.clone(),
            clients,
            clients_crash: true,
            spared: cluster.servers[2].clone(),
        };
        let nemesis = Nemesis::start(&world, &profile, &targets);
        let cluster = Arc::new(cluster);
        let mut killer = UnitKiller::new(&world, &workload, &cluster, &profile);
        killer.disks = disks;
        for _ in 0..=random.below(4) {
            killer.strike().await;
        }
        if let Some(old) = old {
            tokio::join!(old.trim(), killer.strike());
        }
        world
            .clock()
            .sleep(Duration::from_millis(random.below(4_000)))
            .await;
        nemesis.stop().await;
        workload.stop.store(true, Ordering::Relaxed);
        world.clock().sleep(QUIET).await;
        for returning in killer.returning {
            // A failed task has been reported as a panic.
            let _ = returning.await;
        }
        let healer = heal_cluster(&world, &workload, &cluster, disks).await;
        audit(&world, &workload, &cluster).await;
        // The audit's reads have resolved all partial writes.
        inspect_whole(&world, &healer).await;
    })
}

/// Longest way to distant clients, in microseconds.
const FAR_US_MAX: u64 = 20_000;

/// Adds clients that append and read, and control clients that recover and heal.
pub(super) async fn clients(
    world: &World,
    workload: &Workload,
    cluster: &Cluster,
    profile: &Profile,
    random: &Random,
) -> Vec<NodeId> {
    let mut clients = add_writers(world, workload, profile, random);
    for index in 0..=random.below(3) {
        clients.push(add_caretaker(workload, cluster, index as usize));
    }
    // In some runs, all of them are far from the servers.
    let far_us = if random.below(3) == 0 {
        random.below(FAR_US_MAX)
    } else {
        0
    };
    for client in &clients {
        world.place(*client, 1, far_us);
        if let Err(why) = world.start(*client).await {
            world.violation(why);
        }
    }
    clients
}

/// Starts clients that append and read, and no caretaker.
pub(super) async fn writers(
    world: &World,
    workload: &Workload,
    profile: &Profile,
    random: &Random,
) -> Vec<NodeId> {
    let clients = add_writers(world, workload, profile, random);
    for client in &clients {
        if let Err(why) = world.start(*client).await {
            world.violation(why);
        }
    }
    clients
}

fn add_writers(
    world: &World,
    workload: &Workload,
    profile: &Profile,
    random: &Random,
) -> Vec<NodeId> {
    let mut clients = vec![];
    for number in 1..=profile.clients.min(3) {
        let name = format!("c-{number}");
        let role = *pick(random, &[Role::Trusted, Role::Control]);
        let machine = ClientMachine {
            workload: workload.clone(),
            name: name.parse().expect("a server name"),
            role,
            reconfigures: false,
        };
        clients.push(world.add_server(&name, role, 0, Arc::new(machine)));
    }
    clients
}

/// Decides which unit fails.
struct UnitKiller {
    world: World,
    workload: Workload,
    cluster: Arc<Cluster>,
    random: Random,
    /// Mostly damages disks instead of ending units.
    disks: bool,
    /// The log of a client without faults, so that it knows the newest layout.
    log: Log,
    /// Units that restarted or were down. They may lack entries, so no other unit may fail relying
    /// on them.
    unsure: BTreeSet<Identity>,
    /// Units with a damaged disk. Each is damaged once at most.
    spoilt: BTreeSet<NodeId>,
    /// Units without missing entries that each range must keep. One is enough if no other fault can
    /// remove it from its chain.
    left: usize,
    returning: Vec<JoinHandle<()>>,
}

impl UnitKiller {
    fn new(world: &World, workload: &Workload, cluster: &Arc<Cluster>, profile: &Profile) -> Self {
        let node = world.add_client("fate", Role::Control, 0);
        let options = Options::default().with_deadline(Duration::from_secs(3));
        Self {
            world: world.clone(),
            workload: workload.clone(),
            cluster: Arc::clone(cluster),
            random: world.random("fate"),
            disks: false,
            log: log(world, node, Role::Control, &cluster.layout, options),
            unsure: BTreeSet::new(),
            spoilt: BTreeSet::new(),
            left: if profile.is_steady() { 1 } else { 2 },
            returning: vec![],
        }
    }

    /// Waits for a random time or request, then lets a unit fail.
    async fn strike(&mut self) {
        let clock = self.world.clock().clone();
        let pause = *pick(&self.random, &[0, 1_000, 4_000, 10_000]);
        clock
            .sleep(Duration::from_millis(self.random.below(pause + 1)))
            .await;
        if let Some((matches, what)) = moment(&self.random) {
            let others = self.random.below(4);
            let wait = self.world.request(matches, others);
            if clock.within(Duration::from_secs(4), wait).await.is_ok() {
                self.world.count(what);
            }
        }
        let Ok(newest) = self.log.newest_layout().await else {
            return;
        };
        let layout = &newest.layout;
        let mortal: Vec<_> = layout
            .units
            .iter()
            .filter(|unit| {
                self.is_up(&unit.name)
                    && !self.spoilt.contains(&self.node(&unit.name))
                    && self.may_die(layout, unit.identity)
            })
            .map(|unit| (unit.identity, unit.name.clone()))
            .collect();
        if mortal.is_empty() {
            return self.world.count("no unit may fail");
        }
        let (identity, name) = pick(&self.random, &mortal);
        let node = self.node(name);
        self.unsure.insert(*identity);
        // A power failure there would lose the entries that only the failed unit had besides.
        for others in self.solid(layout, *identity) {
            let drives = others.iter().map(|other| self.cluster.drive(*other));
            drives.for_each(Drive::keep_power);
        }
        if self.disks && self.random.below(4) > 0 {
            self.spoilt.insert(node);
            let world = self.world.clone();
            let cluster = Arc::clone(&self.cluster);
            let random = Random::seeded(self.random.next());
            let spoiling = damage::damage_disk(world, cluster, node, random, self.workload.trims);
            return self.returning.push(tokio::spawn(spoiling));
        }
        if self.random.below(6) == 0 {
            self.world.crash(node);
            self.world.count("unit restarted");
            return self.come_back(node, false);
        }
        self.world.bury(node);
        match self.random.below(4) {
            0 | 1 => {}
            2 => self.come_back(node, false),
            _ => self.come_back(node, true),
        }
    }

    fn node(&self, name: &ServerName) -> NodeId {
        let mut units = self.cluster.servers[2].iter();
        let node = units.find(|id| self.world.name(**id) == *name);
        *node.expect("a layout lists units of the cluster")
    }

    fn is_up(&self, name: &ServerName) -> bool {
        self.world.is_up(self.node(name))
    }

    /// True if every chain that lists `unit` has enough other complete units.
    fn may_die(&self, layout: &Layout, unit: Identity) -> bool {
        let solid = self.solid(layout, unit);
        solid.iter().all(|others| others.len() >= self.left)
    }

    /// The other complete units of every chain that lists `unit`.
    fn solid(&self, layout: &Layout, unit: Identity) -> Vec<Vec<NodeId>> {
        let chains = layout
            .chains()
            .map(|(chain, _)| chain)
            .filter(|chain| chain.units.contains(&unit));
        let others = chains.map(|chain| {
            let others = layout
                .units_of(chain)
                .filter(|other| other.identity != unit);
            let nodes = others.map(|other| (self.node(&other.name), other.identity));
            // A unit that restarted, as after a power failure, may lack entries. One that was cut
            // off may be removed.
            let solid = nodes.filter(|(node, identity)| {
                self.world.is_up(*node)
                    && self.world.has_been_within_reach(*node, CHANGE_MAX)
                    && self.world.crashes(*node) == 0
                    && !self.cluster.drive(*node).is_powerless()
                    && !self.unsure.contains(identity)
            });
            solid.map(|(node, _)| node).collect()
        });
        others.collect()
    }

    /// Restarts the unit some time later. If wiped, it may be offered as a spare.
    fn come_back(&mut self, node: NodeId, wiped: bool) {
        let world = self.world.clone();
        let cluster = Arc::clone(&self.cluster);
        let workload = self.workload.clone();
        let log = self.log.clone();
        let wait = Duration::from_millis(
            self.random
                .below(*pick(&self.random, &[100, 5_000, 40_000])),
        );
        let offered = wiped && flip(&self.random);
        self.returning.push(tokio::spawn(async move {
            world.clock().sleep(wait).await;
            if wiped {
                cluster.drive(node).wipe();
            }
            world.count(if wiped {
                "back, wiped"
            } else {
                "back as it was"
            });
            world.exhume(node);
            cluster.drive(node).start(&world, node).await;
            if !offered {
                return;
            }
            let Ok(spare) = records::present(log.host(), &world, &world.name(node)).await else {
                return;
            };
            let offer = LayoutEdit {
                spares: vec![spare],
                ..LayoutEdit::default()
            };
            match caretaking::change(&log, &offer, "a new disk").await {
                Ok(_) => world.count("offered as a spare"),
                Err(error) => note(&workload, "offer", &error),
            }
        }));
    }
}

/// A kind of request at which a unit fails, and the name of its counter.
type Moment = (fn(&Request) -> bool, &'static str);

/// Draws a moment that needs a guard, sometimes.
fn moment(random: &Random) -> Option<Moment> {
    match random.below(10) {
        0 => Some((is_copy, "struck at a copy")),
        1 => Some((is_seal, "struck at a seal")),
        2 => Some((is_announcement, "struck at an announcement")),
        3 => Some((is_proposal, "struck at a proposal")),
        4 => Some((is_question_for_a_mark, "struck at a mark")),
        _ => None,
    }
}

pub(super) fn is_copy(request: &Request) -> bool {
    matches!(
        request,
        Request::Unit(UnitRequest::Write {
            kind: WriteKind::Copy,
            ..
        })
    )
}

fn is_seal(request: &Request) -> bool {
    matches!(request, Request::Unit(UnitRequest::Seal))
}

fn is_announcement(request: &Request) -> bool {
    matches!(request, Request::Unit(UnitRequest::Announce { .. }))
}

fn is_question_for_a_mark(request: &Request) -> bool {
    matches!(request, Request::Unit(UnitRequest::Watermark { .. }))
}

fn is_proposal(request: &Request) -> bool {
    matches!(request, Request::Layout(LayoutRequest::Propose { .. }))
}

/// Heals the cluster with a new client, until every unit holds what it is listed for.
pub(super) async fn heal_cluster(
    world: &World,
    workload: &Workload,
    cluster: &Cluster,
    disks: bool,
) -> Log {
    check_liveness(workload, cluster).await;
    let node = world.add_client("healer", Role::Admin, 0);
    let log = log(
        world,
        node,
        Role::Admin,
        &cluster.layout,
        Options::default(),
    );
    let until = world.now_us() + HEALING_MAX.as_micros() as u64;
    loop {
        let reconfigured = log
            .control()
            .reconfigure("all is quiet", None)
            .await
            .map(|_| ());
        let damage = if disks {
            damage::repair(world, &log).await
        } else {
            None
        };
        let healed = match reconfigured {
            Ok(()) => caretaking::heal(&log, "all is quiet").await.map(|_| ()),
            failed => failed,
        };
        if let Err(error) = &healed {
            note(workload, "at last", error);
        }
        let lacking = match log.newest_layout().await {
            Ok(newest) => missing_replicas(world, &log, &newest.layout).await,
            Err(error) => Some(error.to_string()),
        };
        let Some(why) = lacking.or(damage) else {
            return log;
        };
        if world.now_us() > until {
            let last = healed
                .err()
                .map_or_else(|| "nothing".to_owned(), |error| error.to_string());
            world.violation(format!(
                "not at full strength after {HEALING_MAX:?} of calm: {why}; the last that failed: {last}"
            ));
            return log;
        }
        world.clock().sleep(Duration::from_millis(500)).await;
    }
}
