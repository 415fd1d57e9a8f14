//! A client that makes garbage for the units to collect.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::Options;
use milonga_wire::{Role, StreamId};

use super::cluster::{Cluster, log};
use super::workload::{Client, STREAMS, Workload};

/// Rounds after which more of the same takes long and shows little.
const ROUNDS_MAX: u32 = 60;

/// Adds a client that fills files with short-lived records and a few others, and trims the streams.
pub(super) fn add_churn(workload: &Workload, cluster: &Cluster) {
    let world = &workload.world;
    let node = world.add_client("churn", Role::Control, 0);
    let options = Options::default()
        .with_reconfigure(false)
        .with_maintain(false);
    let log = log(world, node, Role::Control, &cluster.layout, options);
    let process = workload.processes.fetch_add(1, Ordering::Relaxed);
    let client = Client::new(workload.clone(), process, log);
    let workload = workload.clone();
    world.watch(async move {
        let streams = STREAMS.map(StreamId::of_name);
        for _ in 0..ROUNDS_MAX {
            if workload.stop.load(Ordering::Relaxed) {
                return;
            }
            client.append(20, &streams[..1]).await;
            client.append(1, &streams).await;
            client.trim_some_stream().await;
            workload
                .world
                .clock()
                .sleep(Duration::from_millis(300))
                .await;
        }
    });
}
