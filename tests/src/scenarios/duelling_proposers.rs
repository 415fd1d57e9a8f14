//! H19, H20, H21: twenty control clients see the same failure at the same time, and each may crash
//! at any step. Some begin after a decision that only one layout server has learnt; sometimes one
//! layout server was wiped and has no vote.
//!
//! They must agree on one layout within ten seconds, and one failure may cost five terms at most.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{DecidedLayout, LayoutRequest, Request, Role, Term};

use super::audit::audit;
use super::caretaker::note;
use super::cluster::{Cluster, Shape, log};
use super::workload::{Client, Workload};
use crate::sim::faults::{chance, flip, pick};
use crate::sim::{NetworkFaults, NodeId, Profile, World};

/// Control clients that see the failure.
const PROPOSERS: u64 = 20;
/// Those of them that do not crash.
const SURVIVORS: u64 = 3;
/// Maximum time until all survivors find the cluster healthy.
const CONVERGED_MAX: Duration = Duration::from_secs(10);
/// Maximum number of terms for one failure.
const TERMS_MAX: u64 = 5;

/// Runs the scenario. Messages may be lost, late and duplicated, but not late by minutes: there are
/// ten seconds.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let shape = Shape {
            layout_servers: *pick(&random, &[3, 3, 5]),
            standbys: 1,
            chains: *pick(&random, &[1, 2]),
            replicas: 3,
            spares: random.below(2),
            stripe_width: 4,
            parallel: flip(&random),
        };
        // A disk that forgets, beside a unit that failed permanently, would lose data. And power
        // failures would take down more servers than intended.
        let mut profile = Profile {
            lying: false,
            torn: false,
            ..profile
        };
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &cluster.layout, false);
        let writer = world.add_client("writer", Role::Trusted, 0);
        let options = Options::default();
        let writer = log(&world, writer, Role::Trusted, &cluster.layout, options);
        let process = workload.processes.fetch_add(1, Ordering::Relaxed);
        let appending = Client::new(workload.clone(), process, writer.clone());
        for _ in 0..5 + random.below(10) {
            appending.append(1 + random.below(3), &[]).await;
        }
        let wipes = random.below(3) == 0;
        if wipes {
            // Without this vote all other layout servers are needed, so one lost message costs the
            // majority.
            profile.network.lose_ppm = 0;
            profile.network.straggle_ppm = 0;
        }
        world.start_faults(mild(&profile.network));
        if wipes {
            let wiped = cluster.servers[0][random.below(3) as usize];
            world.crash(wiped);
            cluster.drive(wiped).wipe();
            world.take_vote(wiped);
            world.count("layout server wiped");
            if let Err(why) = world.start(wiped).await {
                return world.violation(why);
            }
        }
        let Ok(before) = writer.newest_layout().await else {
            return world.violation("no layout before the failure".to_owned());
        };
        fail(&world, &cluster, &before, &random).await;
        if flip(&random) {
            die_after_a_decision(&world, &workload, &cluster, &random).await;
        }
        let term = before.layout.term;
        duel(&world, &workload, &cluster, &random, term).await;
        appending.append(1, &[]).await;
        world.stop_faults();
        world.clock().sleep(Duration::from_secs(60)).await;
        audit(&world, &workload, &cluster).await;
    })
}

/// Limits faults to what ten seconds leave time for. A message lost here costs a whole call
/// timeout, like a broken connection, since QUIC retransmits lost packets.
fn mild(network: &NetworkFaults) -> NetworkFaults {
    NetworkFaults {
        latency_us_max: network.latency_us_max.min(10_000),
        latency_us_min: network.latency_us_min.min(5_000),
        straggle_us_max: network.straggle_us_max.min(200_000),
        lose_ppm: network.lose_ppm.min(2_000),
        ..network.clone()
    }
}

/// Crashes a unit, the sequencer, or both. Some restart, the others stay down.
async fn fail(world: &World, cluster: &Cluster, before: &DecidedLayout, random: &Random) {
    let sequencers = &cluster.servers[1];
    let units = &cluster.servers[2];
    let what = random.below(3);
    let mut victims: Vec<NodeId> = vec![];
    if what != 0 {
        let name = &before.layout.sequencer.name;
        victims.extend(sequencers.iter().filter(|id| world.name(**id) == *name));
    }
    if what != 1 {
        let open = &before.layout.open_segment().chains[0];
        let names: Vec<_> = before
            .layout
            .units_of(open)
            .map(|unit| &unit.name)
            .collect();
        let name = *pick(random, &names);
        victims.extend(units.iter().filter(|id| world.name(**id) == *name));
    }
    for victim in victims {
        if random.below(4) > 0 {
            world.bury(victim);
            continue;
        }
        world.crash(victim);
        if let Err(why) = world.start(victim).await {
            world.violation(why);
        }
    }
}

/// Runs a control client that crashes while it proposes, or after one layout server has learnt its
/// decision.
async fn die_after_a_decision(
    world: &World,
    workload: &Workload,
    cluster: &Cluster,
    random: &Random,
) {
    let node = world.add_client("first", Role::Control, 0);
    let log = log(
        world,
        node,
        Role::Control,
        &cluster.layout,
        Options::default(),
    );
    let workload = workload.clone();
    let control_log = log.clone();
    world.host(node).tasks.spawn(async move {
        if let Err(error) = control_log.control().reconfigure("first", None).await {
            note(&workload, "first", &error);
        }
    });
    // Either during a proposal, or as soon as one server has learnt the decision.
    let learns = flip(random);
    let step: fn(&Request) -> bool = if learns { is_learnt } else { is_proposed };
    let waiting = world.request(step, if learns { 0 } else { random.below(3) });
    if world
        .clock()
        .within(Duration::from_secs(8), waiting)
        .await
        .is_ok()
    {
        world.count(if learns {
            "crashed while it announced its decision"
        } else {
            "crashed while it proposed"
        });
    }
    // Requests on their way still arrive; further ones are never sent.
    world.crash(node);
}

fn is_learnt(request: &Request) -> bool {
    matches!(request, Request::Layout(LayoutRequest::Learn { .. }))
}

fn is_proposed(request: &Request) -> bool {
    matches!(request, Request::Layout(LayoutRequest::Propose { .. }))
}

/// Runs all proposers at once.
async fn duel(
    world: &World,
    workload: &Workload,
    cluster: &Cluster,
    random: &Random,
    before: Term,
) {
    let began = world.now_us();
    let converged = Arc::new(AtomicU64::new(0));
    let spread = *pick(random, &[1, 50, 500]);
    let mut survivors = vec![];
    for number in 1..=PROPOSERS {
        let node = world.add_client(&format!("p-{number}"), Role::Control, 0);
        let options =
            Options::default().with_call(Duration::from_millis(*pick(random, &[200, 1_000])));
        let log = log(world, node, Role::Control, &cluster.layout, options);
        if number > SURVIVORS && flip(random) {
            // Half of them crash early, the others at any step.
            world.crash_after(node, 1 + random.below(*pick(random, &[10, 60])));
        }
        if number <= SURVIVORS {
            survivors.push(log.clone());
        }
        let mortal = number > SURVIVORS;
        let wait = Duration::from_millis(random.below(spread));
        let workload = workload.clone();
        let converged = Arc::clone(&converged);
        world.host(node).tasks.spawn(async move {
            log.host().clock.sleep(wait).await;
            make_well(&workload, &log).await;
            if !mortal {
                converged.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let clock = world.clock();
    while converged.load(Ordering::Relaxed) < SURVIVORS
        && world.now_us() - began < CONVERGED_MAX.as_micros() as u64
    {
        clock.sleep(Duration::from_millis(10)).await;
    }
    let found = converged.load(Ordering::Relaxed);
    if found < SURVIVORS {
        let passed = world.now_us() - began;
        world.violation(format!(
            "H19: {passed} us after {PROPOSERS} proposers began, {found} of {SURVIVORS} survivors find the cluster healthy"
        ));
    }
    world.note(&format!("converged after {} us", world.now_us() - began));
    // Proposers that are still running find nothing left to do.
    clock.sleep(Duration::from_secs(5)).await;
    if let Ok(newest) = survivors[0].newest_layout().await {
        let terms = newest.layout.term.0 - before.0;
        if terms > 1 {
            world.count("more than one term");
        }
        if terms > TERMS_MAX {
            world.violation(format!("H19: one failure made {terms} terms"));
        }
    }
}

/// Recovers the cluster until it is healthy, as a failing operation would.
async fn make_well(workload: &Workload, log: &Log) {
    loop {
        match log.control().reconfigure("a server failed", None).await {
            Ok(_) => {
                // The term may be another client's, and its sequencer may have failed since.
                if log.end().await.is_ok() {
                    return;
                }
            }
            Err(error) => note(workload, "recover", &error),
        }
        let random = &log.host().random;
        let pause = if chance(random, 500_000) { 20 } else { 100 };
        let pause = random.jittered(Duration::from_millis(pause));
        log.host().clock.sleep(pause).await;
    }
}
