//! Damage to the disk of a log unit, and its repair.

use std::sync::Arc;
use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::ChangeRequest;
use milonga_client::verify::{VerifyOptions, verify};
use milonga_host::Random;
use milonga_wire::ServerName;

use super::cluster::Cluster;
use crate::sim::faults::flip;
use crate::sim::{NodeId, World};

/// Damages the disk of `node` in a random way. With `trims`, no older copy of the directory is
/// restored: it would forget them, too, and trimmed entries would be read until the unit learns of
/// them again.
pub(super) async fn damage_disk(
    world: World,
    cluster: Arc<Cluster>,
    node: NodeId,
    random: Random,
    trims: bool,
) {
    let drive = cluster.drive(node);
    let clock = world.clock().clone();
    let a_while = || clock.sleep(Duration::from_millis(random.below(8_000)));
    let mut restarts = flip(&random);
    match random.below(if trims { 4 } else { 5 }) {
        0 => {
            world.count("bits rotted");
            drive.rot(&random);
        }
        1 => {
            drive.misdirect_write(true);
            a_while().await;
            drive.misdirect_write(false);
        }
        2 => {
            world.count("disk full");
            drive.set_full(true);
            a_while().await;
            drive.set_full(false);
            restarts = false;
        }
        3 => {
            world.count("disk failed for a while");
            drive.set_failing(true);
            a_while().await;
            drive.set_failing(false);
            // The unit refuses all writes until it restarts.
            restarts = true;
        }
        _ => {
            let older = drive.copy();
            a_while().await;
            if world.is_up(node) {
                world.count("directory put back");
                world.crash(node);
                drive.replace(older);
                drive.start(&world, node).await;
            }
            return;
        }
    }
    a_while().await;
    if restarts && world.is_up(node) {
        world.crash(node);
        drive.start(&world, node).await;
    }
}

/// True if a position is damaged on a unit, and no other holds it. It may never have been
/// acknowledged, but only an operator may give it up (3.4), and no copy passes it before.
pub(super) async fn has_lost_position(log: &Log) -> bool {
    let Ok(found) = verify(log, &VerifyOptions::default(), &|_, _| {}).await else {
        return false;
    };

    for damage in &found.damaged {
        let unit: ServerName = damage.unit.parse().expect("a server name");
        let repaired = log.control().repair(&unit).await;
        if repaired.is_ok_and(|it| !it.lost.is_empty()) {
            return true;
        }
    }
    false
}

/// Follows the advice of `cluster verify`, as an operator would: repairs units, and declares lost
/// what no unit can produce. The audit fails if any of that was acknowledged. Returns the last
/// damage found.
pub(super) async fn repair(world: &World, log: &Log) -> Option<String> {
    let found = match verify(log, &VerifyOptions::default(), &|_, _| {}).await {
        Ok(found) => found,
        Err(error) => return Some(format!("verify failed: {error}")),
    };
    let mut last = None;
    for damage in &found.damaged {
        world.count("damage found");
        let unit: ServerName = damage.unit.parse().expect("a server name");
        last = Some(match log.control().repair(&unit).await {
            Ok(repaired) => {
                for span in &repaired.lost {
                    world.count("declared lost");
                    let lost = ChangeRequest::DeclareLost(*span);
                    if let Err(error) = log.control().apply(&lost, "no unit can tell").await {
                        world.note(&format!("{span} is not declared lost: {error}"));
                    }
                }
                format!("{unit} lost {:?}", repaired.lost)
            }
            Err(error) => {
                // The repair waits for units that failed permanently, until an operator evicts
                // them.
                for (gone, why) in &found.unreachable {
                    world.count("given up");
                    let evict = ChangeRequest::Evict {
                        unit: gone.clone(),
                        force: true,
                    };
                    if let Err(error) = log.control().apply(&evict, why).await {
                        world.note(&format!("{gone} is not evicted: {error}"));
                    }
                }
                format!("{unit}: {error}")
            }
        });
    }
    last
}
