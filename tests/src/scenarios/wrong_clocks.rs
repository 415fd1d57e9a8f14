//! H55: retention by age works while the wall clocks of a minority of machines are off by up to a
//! hundred years, in either direction. No fresh record is deleted, and old ones are.

use std::time::Duration;

use milonga_client::Options;
use milonga_host::{BoxFuture, Moment, Random};
use milonga_objects::Objects;
use milonga_objects::retention::{Retention, RetentionPolicy, RetentionTask, RetentionUpdate};
use milonga_wire::{Position, Role};

use super::cluster::{Cluster, Shape, log};
use super::liveness::check_liveness;
use super::workload::Workload;
use crate::sim::faults::{flip, pick};
use crate::sim::{Level, Profile, World};

/// Retention time.
const AGE: Duration = Duration::from_secs(600);
/// Duration of the appends.
const PLAYED: Duration = Duration::from_mins(30);
/// Tolerance for early deletion: correct clocks may differ, both when a time is recorded and when
/// it is compared.
const EARLY: Duration = Duration::from_secs(120);
/// Tolerance for late deletion: times are recorded at intervals.
const LATE: Duration = Duration::from_secs(240);
const YEAR_MS: u64 = 365 * 86_400_000;

/// Runs the scenario, without other faults.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let shape = Shape {
            spares: random.below(2),
            ..Shape::draw(&random)
        };
        let cluster = match Cluster::start(&world, &Profile::calm(), &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let client = world.add_client("caretaker", Role::Control, 0);
        let options = Options::default();
        let log = log(&world, client, Role::Control, &cluster.layout, options);
        let objects = Objects::new(&log);
        let retention = RetentionUpdate::Retain(Retention {
            age_ms: Some(AGE.as_millis() as u64),
            bytes: None,
        });
        if let Err(error) = RetentionPolicy::of(&objects).update(&retention).await {
            return world.violation(format!("the retention was not set: {error}"));
        }
        let mut task = RetentionTask::new(&objects);
        let mut appended: Vec<(Moment, Position)> = vec![];
        let clock = world.clock();
        let began = world.clock().now();
        while clock.now().since(began) < PLAYED {
            put_clocks_off(&world, &cluster, &random);
            if flip(&random) {
                world.set_wall(client, off(&world, &random));
            }
            for _ in 0..=random.below(8) {
                match log.append("a record").await {
                    Ok(position) => appended.push((clock.now(), position)),
                    Err(error) => return world.violation(format!("no append: {error}")),
                }
            }
            clock.sleep(random.jittered(Duration::from_secs(60))).await;
            let trimmed = match task.work().await {
                Ok(kept) => kept.map(|kept| kept.trimmed),
                Err(error) => return world.violation(format!("retention failed: {error}")),
            };
            let Some(trimmed) = trimmed else { continue };
            world.count("trimmed by age");
            let now = clock.now();
            for (at, position) in &appended {
                let age = now.since(*at);
                if *position < trimmed && age + EARLY < AGE {
                    world.violation(format!("{position} was deleted after {age:?}"));
                }
                if *position >= trimmed && age > AGE + LATE {
                    world.violation(format!("{position} still exists after {age:?}"));
                }
            }
            appended.retain(|(_, position)| *position >= trimmed);
        }
        if appended
            .iter()
            .any(|(at, _)| clock.now().since(*at) > AGE + LATE)
        {
            world.violation("no record was deleted by age".to_owned());
        }
        check_liveness(&Workload::new(&world, &cluster.layout, false), &cluster).await;
    })
}

/// Sets wrong clocks on fewer than half of the machines that are asked for the time, on others each
/// time.
fn put_clocks_off(world: &World, cluster: &Cluster, random: &Random) {
    let servers: Vec<_> = cluster.servers.iter().flatten().copied().collect();
    for server in &servers {
        world.set_wall(*server, 0);
    }
    // Standbys and spares are not asked for the time. There is at most one of each.
    let asked = servers.len() - 2;
    for _ in 0..random.below(asked.div_ceil(2) as u64) {
        world.set_wall(*pick(random, &servers), off(world, random));
    }
}

/// Draws the offset of a clock.
fn off(world: &World, random: &Random) -> i64 {
    // Certificates are valid for about a year before and after.
    let most_ms = match world.level() {
        Level::Calls => 100 * YEAR_MS,
        Level::Packets => YEAR_MS,
    };
    let furthest_ms = *pick(random, &[600_000, 86_400_000, YEAR_MS, most_ms]);
    let ahead_ms = random.below(furthest_ms).cast_signed();
    // No clock is before 1970.
    if flip(random) {
        ahead_ms
    } else {
        -ahead_ms.min(50 * YEAR_MS.cast_signed())
    }
}
