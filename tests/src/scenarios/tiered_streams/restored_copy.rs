//! The last act: a new cluster is restored under faults, without the offloaded records, while the
//! original goes on. That then deletes them all, and the copy begins an archive of its own (I31).

use std::convert::Infallible;
use std::sync::Arc;

use milonga_archive::Observer;
use milonga_archive::archive::Archiver;
use milonga_archive::backup::{HOLDS, MemoryStore, RestoreTarget, SharedStore};
use milonga_archive::restore::{PendingRestore, RestoreOptions};
use milonga_client::{Log, Options, StreamId};
use milonga_wire::Role;

use super::{Clients, OFFLOADED_WITHIN, SECOND, STREAMS, faulty_client};
use crate::scenarios::archivers;
use crate::scenarios::cluster::{Cluster, Shape, log};
use crate::scenarios::from_backup::{RECOVERY_MAX, restore_under_faults};
use crate::sim::{MIRROR, NodeId, Profile};

const BASE_URL: &str = "/base";
/// Its records make the original merge and prune chunks.
const NOISE: StreamId = StreamId([4; 16]);

impl Clients {
    pub(super) async fn check_restored_copy(
        &self,
        store: &MemoryStore,
        profile: &Profile,
    ) -> Result<(), String> {
        tokio::select! {
            biased;
            checked = Box::pin(self.restore_and_check(store, profile)) => checked,
            never = self.make_noise() => match never {},
        }
    }

    async fn make_noise(&self) -> Infallible {
        loop {
            self.pause(2 * SECOND).await;
            let _ = self.log.append_to("noise", &[NOISE]).await;
        }
    }

    async fn restore_and_check(
        &self,
        store: &MemoryStore,
        profile: &Profile,
    ) -> Result<(), String> {
        let world = &self.world;
        let (cluster, copy) = self.restore(store, profile).await?;
        let newest = copy
            .newest_layout()
            .await
            .map_err(|why| format!("I31: {why}"))?;
        if newest.layout.restore.base.is_none() {
            // The restore has left no records in the archive.
            return self.check_streams(&copy).await;
        }
        world.count("restored without offloaded records");

        // Late messages of the restore's faults hold up the connections of the original, too.
        let original = self.log.with_deadline(RECOVERY_MAX);
        let end = original.end().await.map_err(|why| format!("I31: {why}"))?;
        for stream in STREAMS {
            let _ = self.policy.trim_stream(stream, end.counter).await;
        }
        world.clock().sleep(60 * SECOND).await;

        let own = MemoryStore::default();
        let stores = [store, &own].map(|it| faulty_client(world, it, &Arc::default()));
        let mut archiver = self.start_archiver(&cluster, &stores, 0)?;
        self.check_streams(&copy).await?;

        archivers::enable(&copy, &self.random).await?;
        let began = world.clock().now();
        for number in 1.. {
            self.pause(if number < 8 { SECOND } else { 30 * SECOND })
                .await;
            world.crash(archiver);
            archiver = self.start_archiver(&cluster, &stores, number)?;

            let newest = copy.newest_layout().await;
            if newest.is_ok_and(|it| it.layout.restore.base.is_none()) {
                break;
            }
            if world.clock().now().since(began) > OFFLOADED_WITHIN {
                return Err("I31: the copy's archive does not take over".to_owned());
            }
        }

        store.objects().retain(|name, _| !name.starts_with(HOLDS));
        world.count("base archive taken over");
        self.check_streams(&copy).await
    }

    async fn restore(
        &self,
        store: &MemoryStore,
        profile: &Profile,
    ) -> Result<(Cluster, Log), String> {
        let options = RestoreOptions {
            keeps_all: false,
            base_url: Some(BASE_URL.to_owned()),
        };
        let client = store.client();
        let pending = PendingRestore::open(&client, RestoreTarget::End, options, &|_, _| ()).await;
        let pending = pending.map_err(|why| format!("I31: {why}"))?;

        // A new unit whose first sync has lied counts as one that has lost records.
        let profile = &Profile {
            lying: false,
            ..profile.clone()
        };
        let (world, shape) = (&self.world, Shape::draw(&self.random));
        let (cluster, genesis) = Cluster::blank_as(MIRROR, world, profile, &shape).await?;
        let mut state = (pending, genesis);
        let copy = restore_under_faults(world, profile, &cluster, &mut state, |state, admin| {
            let (pending, genesis) = state;
            Box::pin(async move {
                pending
                    .run(admin, genesis, &Observer::silent())
                    .await
                    .map(drop)
            })
        });
        let copy = copy.await?;
        Ok((cluster, copy))
    }

    /// Runs an archiver for the first layout server of `cluster`, with its base and its own store.
    fn start_archiver(
        &self,
        cluster: &Cluster,
        stores: &[SharedStore; 2],
        number: u32,
    ) -> Result<NodeId, String> {
        let process = cluster
            .layout_process(0)
            .and_then(|it| it.borrow().upgrade());
        let reports = process
            .ok_or("a layout server of the copy is down")?
            .reports();
        let server = format!("{MIRROR}l-1").parse().expect("it is a name");

        let world = &self.world;
        let node = world.add_client(&format!("{MIRROR}archiver-{number}"), Role::Control, 0);
        let log = log(
            world,
            node,
            Role::Control,
            &cluster.layout,
            Options::default(),
        );
        let stores = stores.clone();
        let open = Arc::new(move |url: &str| Ok(stores[usize::from(url != BASE_URL)].clone()));
        log.host()
            .tasks
            .spawn(Archiver::new(&log, server, reports, open).run());
        Ok(node)
    }
}
