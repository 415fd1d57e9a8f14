//! Backups and restores of a log in memory whose streams are trimmed one by one (BACKUP-4).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_client::control::Genesis;
use milonga_client::control::transfer;
use milonga_client::{
    EntryKind, Log, Options, Position, Role, Span, StreamId, StreamTrim, WriteMode,
};
use milonga_objects::retention::{RetentionPolicy, RetentionTask};
use milonga_objects::{Map, Objects};
use milonga_wire::{Request, Spread, UnitRequest};
use miniature::{Cluster, Fault, Gate, once};

use super::stored::StoredBackup;
use super::*;
use crate::Observer;
use crate::restore::PendingRestore;

pub(crate) const SHORT: StreamId = StreamId([1; 16]);
pub(crate) const KEPT: StreamId = StreamId([2; 16]);

pub(crate) fn client(cluster: &Cluster) -> Log {
    let (host, caller) = cluster.connect(Role::Admin);
    Log::new(host, caller, vec![cluster.address()], Options::default())
}

/// A log, and the store of its backup.
pub(super) struct SavedCluster {
    pub(super) cluster: Cluster,
    pub(super) log: Log,
    pub(super) store: MemoryStore,
}

impl SavedCluster {
    pub(super) async fn new(records: &str) -> Self {
        let cluster = Cluster::new(1, 1, 1, 1);
        let saved = Self {
            log: client(&cluster),
            cluster,
            store: MemoryStore::default(),
        };
        saved.append(records).await;
        saved
    }

    /// Appends a record of [`SHORT`] for each `s`, and one of [`KEPT`] for each `k`.
    pub(super) async fn append(&self, records: &str) {
        for record in records.chars() {
            let stream = if record == 's' { SHORT } else { KEPT };
            self.log
                .append_to(record.to_string(), &[stream])
                .await
                .unwrap();
        }
    }

    pub(super) async fn trim(&self, to: u64) -> StreamTrim {
        let trim = StreamTrim {
            stream: SHORT,
            to: Position(to),
        };
        self.log.trim_streams(&[trim]).await.unwrap();
        trim
    }

    pub(super) async fn back_up(&self, drop_trimmed: bool) -> BackupSummary {
        self.take(BackupOptions {
            drop_trimmed,
            ..BackupOptions::default()
        })
        .await
        .unwrap()
    }

    pub(super) async fn take(&self, options: BackupOptions) -> Result<BackupSummary, BackupError> {
        take(
            &self.log,
            &self.store.client(),
            options,
            &Observer::silent(),
        )
        .await
    }

    pub(super) async fn restored(&self, to: u64) -> Result<String, OpenBackupError> {
        restored(&self.store, to).await
    }
}

pub(crate) fn blank_servers(cluster: &Cluster) -> Genesis {
    cluster.wipe_layout_server("l-0");
    Genesis {
        layout_servers: vec![cluster.address()],
        sequencer: cluster.add_sequencer("q-2").address,
        standbys: vec![],
        chains: ["n-0", "n-1"]
            .map(|it| vec![cluster.add_unit(it).address])
            .into(),
        spares: vec![],
        stripe_width: 2,
        writes: WriteMode::Parallel,
        spread: Spread::default(),
    }
}

/// Restores onto two new chains.
pub(crate) async fn restore_onto(
    cluster: &Cluster,
    store: &MemoryStore,
    to: u64,
) -> Result<Log, OpenBackupError> {
    let end = Position(to);
    let backup =
        StoredBackup::open(&store.client(), RestoreTarget::Position(end), &|_, _| ()).await?;
    let genesis = blank_servers(cluster);
    let log = client(cluster);
    transfer::init_from_backup(&log, &genesis, &backup, end, &|_, _| ())
        .await
        .unwrap();
    Ok(log)
}

/// The records of a restored log, with `x` for a tombstone, and the trim point.
pub(super) async fn restored(store: &MemoryStore, to: u64) -> Result<String, OpenBackupError> {
    let cluster = Cluster::third();
    let log = restore_onto(&cluster, store, to).await?;
    let entries = log
        .read_range(Span::new(Position::FIRST, Position(to)))
        .await
        .unwrap();
    let letters = entries.iter().map(|entry| match &entry.kind {
        EntryKind::Data { payload, .. } => char::from(payload[0]),
        EntryKind::Collected => 'x',
        _ => '?',
    });
    let trimmed = log.stream_trimmed(SHORT).await.unwrap();
    Ok(format!("{} {trimmed}", letters.collect::<String>()))
}

#[tokio::test(start_paused = true)]
async fn a_continued_backup_is_restored_only_where_it_is_consistent() {
    let saved = SavedCluster::new("sks").await;
    saved.trim(1).await;
    saved.back_up(false).await;
    saved.append("kssk").await;
    saved.trim(6).await;

    saved.back_up(false).await;

    assert_eq!(saved.restored(7).await.unwrap(), "xkxkxxk 6");
    assert_eq!(saved.restored(4).await.unwrap(), "xksk 1");
    for end in [2, 5, 6] {
        let refused = saved.restored(end).await;
        assert!(
            matches!(refused, Err(OpenBackupError::Inconsistent(_))),
            "{refused:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_that_drops_dead_records_frees_their_space_and_goes_back_no_further() {
    let saved = SavedCluster::new("k").await;
    for _ in 0..40 {
        saved
            .log
            .append_to(vec![b's'; 1 << 20], &[SHORT])
            .await
            .unwrap();
    }
    saved.back_up(false).await;
    saved.append("k").await;
    saved.trim(41).await;

    assert_eq!(saved.back_up(true).await.restorable_from, 42);

    assert_eq!(
        saved.restored(42).await.unwrap(),
        format!("k{}k 41", "x".repeat(40))
    );
    let bytes: usize = saved.store.objects().values().map(bytes::Bytes::len).sum();
    assert!(bytes < 2_000, "{bytes}");
}

/// GC-13: the last record stands for the snapshot, and lies above the end that the run began with.
#[tokio::test(start_paused = true)]
async fn a_backup_that_a_trim_overtakes_goes_on_to_the_snapshots() {
    let saved = SavedCluster::new("sks").await;
    let gate = Gate::new();
    saved
        .cluster
        .rule(once("u-00", "read", Fault::Hold(gate.clone())));

    let (summary, ()) = tokio::join!(saved.back_up(false), async {
        gate.arrived().await;
        saved.append("k").await;
        saved.trim(3).await;
        gate.open();
    });

    // The record of its pin follows.
    let restored = saved.restored(summary.end).await.unwrap();
    assert!(
        restored.starts_with("xkxk") && restored.ends_with(" 3"),
        "{restored}"
    );
    assert!(
        saved.log.end().await.unwrap().counter > Position(4),
        "it has pinned"
    );
    let policy = RetentionPolicy::of(&Objects::new(&saved.log));
    assert_eq!(policy.read(|it| it.pins().count()).await.unwrap(), 0);
}

/// GC-10: otherwise the first half of the stream would come back, and pass for all of it.
#[tokio::test(start_paused = true)]
async fn a_stream_that_was_forgotten_between_two_runs_stays_deleted() {
    let saved = SavedCluster::new("ks").await;
    saved.back_up(false).await;
    saved.append("sk").await;
    let trim = saved.trim(4).await;
    saved.log.host().clock.sleep(Duration::from_secs(100)).await;
    assert_eq!(saved.log.forget_streams(&[trim]).await.unwrap(), [SHORT]);

    saved.back_up(true).await;
    assert_eq!(saved.restored(4).await.unwrap(), "kxxk 2");

    saved.back_up(true).await;
    assert_eq!(saved.restored(4).await.unwrap(), "kxxk 0");
}

/// BACKUP-2.
#[tokio::test(start_paused = true)]
async fn another_log_is_recognised_below_a_dead_last_record() {
    let saved = SavedCluster::new("ks").await;
    saved.back_up(false).await;
    let mut other = SavedCluster::new("").await;
    other.log = client(&other.cluster);
    other.append("ksk").await;
    other.trim(2).await;

    let refused = take(
        &other.log,
        &saved.store.client(),
        BackupOptions::default(),
        &Observer::silent(),
    )
    .await;

    assert!(
        matches!(refused, Err(BackupError::OtherEntry(..))),
        "{refused:?}"
    );
}

/// BACKUP-2: the log was restored to position 1, went on otherwise, and has trimmed since. The
/// backup would lack a record of it, or take a live stream for a deleted one.
#[tokio::test(start_paused = true)]
async fn another_history_is_recognised_among_tombstones() {
    for (first, second) in [("kss", "ks"), ("kk", "s")] {
        let mut saved = SavedCluster::new(first).await;
        saved.back_up(false).await;
        saved.cluster = Cluster::new(1, 1, 1, 1);
        saved.log = restore_onto(&saved.cluster, &saved.store, 1).await.unwrap();
        saved.append(second).await;
        saved.trim(first.len() as u64).await;

        let options = BackupOptions::default();
        let refused = take(
            &saved.log,
            &saved.store.client(),
            options,
            &Observer::silent(),
        )
        .await;

        assert!(
            matches!(refused, Err(BackupError::OtherEntry(Position(1)))),
            "{refused:?}"
        );
    }
}

/// GC-10: no trim point tells of the deletion, for which the last record stands.
#[tokio::test(start_paused = true)]
async fn a_stream_that_is_forgotten_during_a_run_is_not_saved_in_part() {
    let saved = SavedCluster::new("ks").await;
    saved.back_up(false).await;
    saved.append("s").await;
    let gate = Gate::new();
    let held = gate.clone();
    let is_first = AtomicBool::new(true);
    saved.cluster.rule(move |_, request| {
        let is_new = matches!(request, Request::Unit(UnitRequest::Read { spans, .. }) if spans[0].start == Position(2));
        (is_new && is_first.swap(false, Ordering::Relaxed)).then(|| Fault::Hold(held.clone()))
    });

    let (summary, ()) = tokio::join!(saved.back_up(false), async {
        gate.arrived().await;
        saved.append("k").await;
        let trim = saved.trim(3).await;
        assert_eq!(saved.log.forget_streams(&[trim]).await.unwrap(), [SHORT]);
        gate.open();
    });

    assert_eq!(saved.restored(summary.end).await.unwrap(), "kxxk 2");
}

/// Regression: the caretakers deleted the history that the log was restored for.
#[tokio::test(start_paused = true)]
async fn a_restore_keeps_the_histories_of_objects_on_request() {
    keeps_histories_on_request(SavedCluster::new("").await).await;
}

/// Regression: the cursor of the restore was the first of its log, so the cursors seemed to have
/// lost their beginning, and started empty.
#[tokio::test(start_paused = true)]
async fn a_restore_keeps_histories_in_a_log_that_was_trimmed_before_its_first_object() {
    let saved = SavedCluster::new("").await;
    let trimmed = saved.log.append("old").await.unwrap().next();
    saved.log.trim(trimmed).await.unwrap();
    keeps_histories_on_request(saved).await;
}

async fn keeps_histories_on_request(saved: SavedCluster) {
    let map = Map::open(&Objects::new(&saved.log), "m").await.unwrap();
    let first = map.put("k", "1").await.unwrap();
    for _ in 0..12 {
        map.put("k", vec![0; 100 << 10]).await.unwrap();
    }
    map.put("k", "2").await.unwrap();
    saved.back_up(false).await;

    for keeps_all in [false, true] {
        let cluster = Cluster::third();
        let genesis = blank_servers(&cluster);
        let log = client(&cluster);
        let mut restore = PendingRestore::open(
            &saved.store.client(),
            RestoreTarget::End,
            crate::restore::RestoreOptions {
                keeps_all,
                base_url: None,
            },
            &|_, _| (),
        )
        .await
        .unwrap();
        Box::pin(restore.run(&log, &genesis, &Observer::silent()))
            .await
            .unwrap();
        let mut task = RetentionTask::new(&Objects::new(&log)).grace(Duration::ZERO);
        for _ in 0..2 {
            task.work().await.unwrap();
        }

        let map = Map::open(&Objects::new(&log), "m").await.unwrap();
        assert_eq!(map.at(first).await.is_ok(), keeps_all);
    }
}
