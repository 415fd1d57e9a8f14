//! H29: one control client cannot reach a healthy server, and no server is removed for it: there is
//! no new term at all. The client may be cut off alone or with one layout server of three, in one
//! direction or both, permanently or with interruptions. A server that no client reaches now and
//! then costs at most one change a minute.
//!
//! If another server fails meanwhile, a control client that reaches the others removes it, and the
//! one that is cut off makes no term that would lack the healthy server (6.2a).

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{DecidedLayout, Role, ServerName, StreamId};
use tokio::task::JoinHandle;

use super::audit::audit;
use super::caretaker::add_caretaker;
use super::cluster::{Cluster, Shape, log};
use super::records;
use super::workload::{Client, STREAMS, Workload};
use crate::history::{AppendOutcome, Completion};
use crate::sim::faults::{flip, pick};
use crate::sim::{NetworkFaults, NodeId, Profile, World};

/// The blocked direction.
#[derive(Copy, Clone, Debug)]
enum Way {
    To,
    From,
    Both,
}

/// Runs the scenario. Other messages are only late by milliseconds, or duplicated.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let shape = Shape {
            layout_servers: *pick(&random, &[3, 3, 1]),
            standbys: random.below(2),
            chains: *pick(&random, &[1, 2]),
            replicas: 3,
            spares: 1,
            stripe_width: 4,
            parallel: flip(&random),
        };
        // No process crashes: no machine loses power.
        let profile = Profile {
            torn: false,
            lying: false,
            ..profile
        };
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &cluster.layout, false);
        world.start_faults(NetworkFaults {
            latency_us_max: profile.network.latency_us_max.min(10_000),
            latency_us_min: profile.network.latency_us_min.min(5_000),
            duplicate_ppm: profile.network.duplicate_ppm,
            duplicate_us_max: profile.network.duplicate_us_max,
            lanes: profile.network.lanes,
            ..NetworkFaults::none()
        });
        let appending = appender(&world, &workload, "writer", Role::Trusted);
        let cut = world.add_client("cut", Role::Control, 0);
        let dies = world.random("dies").below(3) == 0;
        let options = options(&random);
        let cut_log = log(&world, cut, Role::Control, &cluster.layout, options);
        let Ok(before) = cut_log.newest_layout().await else {
            return world.violation("no layout before the cut".to_owned());
        };
        let term = before.layout.term.0;
        let process = workload.processes.fetch_add(1, Ordering::Relaxed);
        let client = Client::new(workload.clone(), process, cut_log.clone());
        let trying = tokio::spawn(try_everything(workload.clone(), client, cut_log.clone()));
        let from_all = random.below(3) == 0;
        let dies = dies && !from_all;
        let others = if from_all {
            let mut all: Vec<NodeId> = cluster.servers.iter().flatten().copied().collect();
            all.extend([cut, appending.0]);
            all
        } else {
            // Caretakers reach all servers.
            if flip(&random) || dies {
                start_caretaker(&world, &workload, &cluster).await;
            }
            // One layout server may be cut off with the client: it is no majority.
            let alone = cluster.servers[0].len() == 1 || flip(&random);
            let with = cluster.servers[0].iter().copied().filter(|_| !alone);
            with.take(1).chain([cut]).collect()
        };
        let server = server(&cluster, &world, &before.layout, flip(&random), &random);
        // 90 seconds if all are cut off, 25 for one client, which must cause no change.
        let (seconds, most) = if from_all { (90, 2) } else { (25, 0) };
        let steady = !from_all && flip(&random) || dies;
        let way = *pick(&random, &[Way::To, Way::From, Way::Both]);
        world.note(&format!("{way:?} {}, steady: {steady}", world.name(server)));
        let flapping = flap(&world, &others, server, way, steady, seconds);
        let victim = if dies {
            let killing = kill(&world, &workload, &cluster, &before.layout, server);
            let (victim, ()) = tokio::join!(biased; killing, flapping);
            Some(victim)
        } else {
            flapping.await;
            None
        };
        let newest = cut_log
            .newest_layout()
            .await
            .map_or(before.layout.term, |newest| newest.layout.term);
        let made = if from_all {
            // The server's place is filled and healed, and it may return. Only its removals count.
            let host = cut_log.host();
            let history = records::history(host, &world, &cluster.layout, newest).await;
            times_left_out(&history, &world.name(server))
        } else {
            newest.0 - term
        };
        if made > 0 {
            world.count("terms made");
        }
        if let Some(victim) = &victim {
            let host = cut_log.host();
            let history = records::history(host, &world, &cluster.layout, newest).await;
            only_victim_left(&world, &history, victim, &world.name(server));
        } else if made > most {
            world.violation(format!(
                "H29: {made} changes were made because of {}, cut off for {seconds} s; at most {most} may be",
                world.name(server)
            ));
        }
        workload.stop.store(true, Ordering::Relaxed);
        world.stop_faults();
        world.clock().sleep(Duration::from_secs(130)).await;
        // Failed tasks have been reported as panics.
        let _ = (trying.await, appending.1.await);
        audit(&world, &workload, &cluster).await;
    })
}

/// Timeouts of the client that is cut off.
fn options(random: &Random) -> Options {
    let call = Duration::from_millis(*pick(random, &[100, 1_000]));
    let deadline = Duration::from_millis(*pick(random, &[1_000, 10_000]));
    Options::default().with_call(call).with_deadline(deadline)
}

/// A client that appends until the run ends.
fn appender(
    world: &World,
    workload: &Workload,
    name: &str,
    role: Role,
) -> (NodeId, JoinHandle<()>) {
    let node = world.add_client(name, role, 0);
    let log = log(world, node, role, &workload.layout, Options::default());
    let process = workload.processes.fetch_add(1, Ordering::Relaxed);
    let client = Client::new(workload.clone(), process, log.clone());
    let workload = workload.clone();
    let appending = async move {
        while !workload.stop.load(Ordering::Relaxed) {
            client.append(1, &STREAMS.map(StreamId::of_name)).await;
            log.host().clock.sleep(Duration::from_millis(200)).await;
        }
    };
    (node, tokio::spawn(appending))
}

/// Appends, reads and asks for the end: every operation that could make a client suspect a server.
async fn try_everything(workload: Workload, client: Client, log: Log) {
    while !workload.stop.load(Ordering::Relaxed) {
        client.append(1 + log.host().random.below(5), &[]).await;
        if let Some(end) = client.end().await {
            let back = log.host().random.below(20);
            let from = milonga_wire::Position(end.0.saturating_sub(back));
            client.read_from(from, 20).await;
        }
        log.host().clock.sleep(Duration::from_millis(150)).await;
    }
}

/// Adds a healthy control client that looks for failures.
async fn start_caretaker(world: &World, workload: &Workload, cluster: &Cluster) {
    let node = add_caretaker(workload, cluster, 0);
    if let Err(why) = world.start(node).await {
        world.violation(why);
    }
}

/// Draws the sequencer, or a unit of the layout.
fn server(
    cluster: &Cluster,
    world: &World,
    layout: &milonga_wire::Layout,
    unit: bool,
    random: &Random,
) -> NodeId {
    let (of, names) = if unit {
        let names = layout.units.iter().map(|unit| unit.name.clone());
        (2, names.collect())
    } else {
        (1, vec![layout.sequencer.name.clone()])
    };
    let name = pick(random, &names);
    let mut servers = cluster.servers[of].iter();
    let found = servers.find(|id| world.name(**id) == *name);
    *found.expect("a layout lists servers of the cluster")
}

/// Ends a sequencer or unit other than `spared` permanently, and checks that a client without the
/// control role can still append.
async fn kill(
    world: &World,
    workload: &Workload,
    cluster: &Cluster,
    layout: &milonga_wire::Layout,
    spared: NodeId,
) -> ServerName {
    let random = world.random("victim");
    let wait = Duration::from_millis(1_000 + random.below(3_000));
    world.clock().sleep(wait).await;
    let units = layout.units.iter().map(|unit| &unit.name);
    let sequencer = (!layout.standbys.is_empty()).then_some(&layout.sequencer.name);
    let names: Vec<ServerName> = units
        .chain(sequencer)
        .filter(|name| **name != world.name(spared))
        .cloned()
        .collect();
    let victim = pick(&random, &names).clone();
    let mut servers = cluster.servers.iter().flatten();
    let node = servers.find(|id| world.name(**id) == victim);
    world.bury(*node.expect("a layout lists servers of the cluster"));
    // The control client may have learnt of it only a moment ago.
    world.clock().sleep(Duration::from_secs(1)).await;
    let witness = world.add_client("witness", Role::Trusted, 0);
    let options = Options::default().with_deadline(Duration::from_secs(18));
    let process = workload.processes.fetch_add(1, Ordering::Relaxed);
    let witness = log(world, witness, Role::Trusted, &cluster.layout, options);
    let witness = Client::new(workload.clone(), process, witness);
    // On every chain.
    witness.append(20, &[]).await;
    let history = workload.history.operations();
    let mut told = history
        .iter()
        .filter(|operation| operation.client == process)
        .filter_map(|operation| operation.told.as_ref());
    let is_at = |fate: &AppendOutcome| matches!(fate, AppendOutcome::At(_));
    let goes_on = told.any(|(_, told)| match told {
        Completion::Outcomes(fates) => fates.iter().all(is_at),
        Completion::Entries(_)
        | Completion::End { .. }
        | Completion::Trimmed(_)
        | Completion::StreamTrimmed
        | Completion::Failed(_) => false,
    });
    if !goes_on {
        world.violation(format!(
            "6.2: {victim} failed and appends do not go on: it was not removed, except perhaps by a client that cannot reach {}",
            world.name(spared)
        ));
    }
    victim
}

/// H29: `victim` is removed once, and `far`, which only one client cannot reach, never.
fn only_victim_left(
    world: &World,
    history: &[DecidedLayout],
    victim: &ServerName,
    far: &ServerName,
) {
    let left = times_left_out(history, victim);
    let kept = times_left_out(history, far);
    if left != 1 || kept != 0 {
        world.violation(format!(
            "H29: {victim}, which failed, was removed {left} times, and {far}, which is healthy, {kept} times"
        ));
    }
    if left == 1 {
        world.count("removed a failed server while a client was cut off");
    }
}

/// Counts the removals of `name`: terms in which it served, followed by one in which it does not.
fn times_left_out(history: &[DecidedLayout], name: &ServerName) -> u64 {
    let serves = |decided: &DecidedLayout| {
        let layout = &decided.layout;
        let open = &layout.open_segment().chains;
        let mut units = open.iter().flat_map(|chain| layout.units_of(chain));
        layout.sequencer.name == *name || units.any(|unit| unit.name == *name)
    };
    let left = |pair: &&[DecidedLayout]| serves(&pair[0]) && !serves(&pair[1]);
    history.windows(2).filter(left).count() as u64
}

/// Blocks messages between `others` and `server`, permanently or with interruptions.
async fn flap(
    world: &World,
    others: &[NodeId],
    server: NodeId,
    way: Way,
    steady: bool,
    seconds: u64,
) {
    let random = world.random("flaps");
    let until = world.now_us() + seconds * 1_000_000;
    let down = *pick(&random, &[300, 1_500, 4_000]);
    let up = *pick(&random, &[300, 1_500, 20_000]);
    let mut pairs = vec![];
    for other in others.iter().filter(|other| **other != server) {
        if matches!(way, Way::To | Way::Both) {
            pairs.push((*other, server));
        }
        if matches!(way, Way::From | Way::Both) {
            pairs.push((server, *other));
        }
    }
    while world.now_us() < until {
        for (from, to) in &pairs {
            world.block(*from, *to);
        }
        let left = until.saturating_sub(world.now_us()) / 1_000 + 1;
        let wait = if steady {
            left
        } else {
            left.min(1 + random.below(2 * down))
        };
        world.clock().sleep(Duration::from_millis(wait)).await;
        for (from, to) in &pairs {
            world.unblock(*from, *to);
        }
        let wait = Duration::from_millis(1 + random.below(2 * up));
        world.clock().sleep(wait).await;
    }
}
