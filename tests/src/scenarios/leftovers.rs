//! A writer dies, and leaves a hole, a lease and expired records. Only a reader remains, which may
//! change nothing. All three stay until a caretaker starts, and that must clear each of them.

use std::error::Error;
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::BoxFuture;
use milonga_objects::retention::{Retention, RetentionPolicy, RetentionUpdate};
use milonga_objects::{Map, Objects};
use milonga_wire::{Position, Role};

use super::caretaker::take_care;
use super::cluster::{Cluster, Shape, log};
use crate::sim::{NodeId, Profile, World};

/// Deadline of all clients, and lifetime of the lease and of records.
const SHORT: Duration = Duration::from_secs(2);
/// Time for several rounds of retention: to note the time, to write snapshots, and to trim.
const CLEARED_WITHIN: Duration = Duration::from_secs(120);

type Checked<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Runs the scenario, without other faults.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if let Err(why) = check_leftovers(&world).await {
            world.violation(why.to_string());
        }
    })
}

async fn check_leftovers(world: &World) -> Checked {
    let shape = Shape::draw(&world.random("scenario"));
    let cluster = Cluster::start(world, &Profile::calm(), &shape).await?;
    let hole = write_and_die(world, &cluster).await?;
    let (_, reader) = connect(world, &cluster, "reader", Role::Reader);
    let is_filled = async || reader.read(hole).await.is_ok();
    if is_filled().await || !has_leased_key(&reader).await? {
        return Err("the writer has not left a hole and a lease".into());
    }

    let (_, caretaker) = connect(world, &cluster, "caretaker", Role::Control);
    world.watch({
        let world = world.clone();
        let server = cluster.layout_process(0).map(|server| (server, true));
        async move { take_care(&world, &caretaker, server, &|| true).await }
    });

    // Before the first round of retention, which would come across the hole without a report.
    if !is_filled().await {
        return Err("the reported hole was not filled".into());
    }
    world.clock().sleep(5 * SHORT).await;
    if has_leased_key(&reader).await? {
        return Err("the lease has not ended".into());
    }
    let began = world.clock().now();
    while reader.stream_trimmed(milonga_wire::StreamId::NONE).await? <= hole {
        if world.clock().now().since(began) > CLEARED_WITHIN {
            return Err("the expired records were not trimmed".into());
        }
        world.clock().sleep(SHORT).await;
    }
    Ok(())
}

/// Returns the position of the writer's last append, which reaches no unit.
async fn write_and_die(world: &World, cluster: &Cluster) -> Checked<Position> {
    let (_, operator) = connect(world, cluster, "operator", Role::Control);
    let retention = RetentionUpdate::Retain(Retention {
        age_ms: Some(SHORT.as_millis() as u64),
        bytes: None,
    });
    RetentionPolicy::of(&Objects::new(&operator))
        .update(&retention)
        .await?;
    let (node, writer) = connect(world, cluster, "writer", Role::Writer);
    let map = Map::open(&Objects::new(&writer), "map").await?;
    let lease = map.grant(SHORT).await?;
    map.put_leased("key", "value", lease.id()).await?;
    let hole = writer.end().await?.counter;
    for unit in &cluster.servers[2] {
        world.block(node, *unit);
    }
    // The writer dies before it renews the lease, which would leave a hole in the map's stream.
    let _ = world
        .clock()
        .within(SHORT / 20, writer.append("lost"))
        .await;
    world.crash(node);
    operator.append("after the hole").await?;
    Ok(hole)
}

async fn has_leased_key(reader: &Log) -> Checked<bool> {
    let map: Option<Map> = Objects::new(reader).find("map").await?;
    Ok(map.ok_or("the map is lost")?.get(b"key").await?.is_some())
}

fn connect(world: &World, cluster: &Cluster, name: &str, role: Role) -> (NodeId, Log) {
    let node = world.add_client(name, role, 0);
    let options = Options::default().with_deadline(SHORT);
    (node, log(world, node, role, &cluster.layout, options))
}
