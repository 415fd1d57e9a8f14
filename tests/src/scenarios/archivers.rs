//! Two archivers that know nothing of each other, so that both copy all the time. Each is paused
//! and killed at any step, and their store is slow, and loses requests and replies.
//!
//! They are the binary's. Their status reaches no layout server, as in a partition between them.

use std::sync::Arc;
use std::time::Duration;

use milonga_archive::archive::Archiver;
use milonga_archive::backup::{BackupOptions, SharedStore};
use milonga_client::Log;
use milonga_client::control::archive::change_archive;
use milonga_host::Random;
use milonga_host::clock::millis;
use milonga_layout::{LayoutConfig, ReportList};
use milonga_wire::{ArchiveSettings, Layout};

use crate::sim::faults::pick;
use crate::sim::{NodeId, World};

/// Names an archive in the layout.
pub(super) async fn enable(log: &Log, random: &Random) -> Result<(), String> {
    let keep_ms = Some(*pick(random, &[5_000, 3_600_000]));
    let interval_ms = *pick(random, &[100, 2_000]);
    let edit = |layout: &Layout| {
        Ok(layout.archive.clone().or(Some(ArchiveSettings {
            url: "/archive".to_owned(),
            is_encrypted: false,
            keep_ms,
            interval_ms,
            enabled_after: layout.term,
            identity: None,
            is_tiered: false,
        })))
    };
    match change_archive(log, "the archive is set", &edit).await {
        Ok(_) => Ok(()),
        Err(why) => Err(format!("no archive before the faults: {why}")),
    }
}

/// Runs an archiver on `node` for a while, and kills it.
pub(super) async fn run_and_kill(
    world: &World,
    (node, log): (NodeId, Log),
    store: SharedStore,
    random: &Random,
) {
    let clock = world.clock();
    let draw_time =
        |limits: &[Duration]| Duration::from_millis(random.below(millis(*pick(random, limits))));
    let second = Duration::from_secs(1);
    let options = BackupOptions {
        chunk_bytes: *pick(random, &[2 << 10, 64 << 10]),
        // The checkers would not know the records of a pin.
        read_only: true,
        ..BackupOptions::default()
    };

    let work = async {
        let Ok(decided) = log.layout().await else {
            return;
        };
        let server = pick(random, &decided.layout.layout_servers).name.clone();
        let reports = Arc::new(ReportList::new(LayoutConfig::REPORTS_MAX));
        let archiver = Archiver::new(&log, server, reports, Arc::new(move |_| Ok(store.clone())));
        log.host().tasks.spawn(archiver.with_options(options).run());

        clock.sleep(draw_time(&[second / 10, 3 * second])).await;
        world.freeze(node, draw_time(&[second]));
        std::future::pending::<()>().await;
    };
    let _ = clock
        .within(second / 10 + draw_time(&[second, 8 * second]), work)
        .await;

    world.crash(node);
    world.count("archiver killed");
}
