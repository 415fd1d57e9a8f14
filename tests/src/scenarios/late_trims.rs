//! Trims reach records that new units got as copies, in the same files as later appends. Those
//! units relocate the later ones, and may crash meanwhile (FILE-9). Clients, failures and checks
//! are those of `lost_unit`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::Options;
use milonga_host::BoxFuture;
use milonga_wire::{Position, Role};

use super::cluster::{Cluster, log};
use super::lost_unit::{Variant, is_copy, play_on};
use super::workload::{Client, Workload};
use crate::sim::{Profile, World};

/// Room for two steps of a copy, and for the appends between them.
const FILE_BYTES: u64 = 5 << 20;
/// Batches from before the first failure, and records in each: five files.
const OLD_BATCHES: u64 = 25;
const BATCH_RECORDS: u64 = 56;
/// Trims, of equal parts of the old records.
const TRIM_STEPS: u64 = 8;

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    let profile = Profile {
        file_bytes: Some(FILE_BYTES),
        ..profile
    };
    play_on(world, profile, Variant::LateTrims)
}

/// Records that fill several files of each unit before any unit fails.
pub(super) struct OldRecords {
    world: World,
    client: Client,
    end: Position,
}

impl OldRecords {
    /// Appends them, and from then on a record whenever a unit gets copies.
    pub(super) async fn append(workload: &Workload, cluster: &Cluster) -> Self {
        let world = workload.world.clone();
        let new_client = |name, role| {
            let node = world.add_client(name, role, 0);
            let log = log(&world, node, role, &cluster.layout, Options::default());
            let process = workload.processes.fetch_add(1, Ordering::Relaxed);
            Client::new(workload.clone(), process, log)
        };
        let client = new_client("trimmer", Role::Control);
        for _ in 0..OLD_BATCHES {
            client.append_large(BATCH_RECORDS).await;
        }
        let end = client.end().await.unwrap_or(Position::FIRST);
        let writer = new_client("mixer", Role::Trusted);
        let workload = workload.clone();
        world.watch(async move {
            loop {
                workload.world.request(is_copy, 0).await;
                if workload.stop.load(Ordering::Relaxed) {
                    return;
                }
                writer.append(8, &[]).await;
            }
        });
        Self { world, client, end }
    }

    /// Trims them, in steps.
    pub(super) async fn trim(&self) {
        let random = self.world.random("trims");
        for step in 1..=TRIM_STEPS {
            let pause = Duration::from_millis(random.below(4_000));
            self.world.clock().sleep(pause).await;
            let to = Position(self.end.0 * step / TRIM_STEPS);
            self.client.trim(to).await;
            // Appends compete with collection.
            for _ in 0..2 {
                self.client.append_large(BATCH_RECORDS).await;
            }
        }
    }
}
