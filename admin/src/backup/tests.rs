//! Backups and restores of a log in memory whose streams are trimmed one by one (BACKUP-4).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_client::control::Genesis;
use milonga_client::{Options, Role, StreamTrim, WriteMode};
use milonga_objects::retention::RetentionTask;
use milonga_objects::{Map, Objects};
use milonga_wire::{Request, Spread, UnitRequest};
use miniature::{Cluster, Fault, Gate, once};
use tempfile::TempDir;

use super::stored::StoredBackup;
use super::*;
use crate::restore::PendingRestore;
use crate::stopped_cluster::StoppedCluster;

const SHORT: StreamId = StreamId([1; 16]);
const KEPT: StreamId = StreamId([2; 16]);

fn client(cluster: &Cluster) -> Log {
    let (host, caller) = cluster.connect(Role::Admin);
    Log::new(host, caller, vec![cluster.address()], Options::default())
}

/// A log, and the directory of its backup.
struct SavedCluster {
    cluster: Cluster,
    log: Log,
    dir: TempDir,
}

impl SavedCluster {
    async fn new(records: &str) -> Self {
        let cluster = Cluster::new(1, 1, 1, 1);
        let saved = Self {
            log: client(&cluster),
            cluster,
            dir: tempfile::tempdir().unwrap(),
        };
        saved.append(records).await;
        saved
    }

    /// Appends a record of [`SHORT`] for each `s`, and one of [`KEPT`] for each `k`.
    async fn append(&self, records: &str) {
        for record in records.chars() {
            let stream = if record == 's' { SHORT } else { KEPT };
            self.log
                .append_to(record.to_string(), &[stream])
                .await
                .unwrap();
        }
    }

    async fn trim(&self, to: u64) -> StreamTrim {
        let trim = StreamTrim {
            stream: SHORT,
            to: Position(to),
        };
        self.log.trim_streams(&[trim]).await.unwrap();
        trim
    }

    async fn back_up(&self, drop_trimmed: bool) -> BackupSummary {
        let options = BackupOptions {
            drop_trimmed,
            verify: false,
            read_only: false,
        };
        take(&self.log, self.dir.path(), options, &Observer::silent())
            .await
            .unwrap()
    }

    async fn restored(&self, to: u64) -> Result<String, OpenBackupError> {
        restored(self.dir.path(), to).await
    }
}

fn blank_servers(cluster: &Cluster) -> Genesis {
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
async fn restore_onto(cluster: &Cluster, dir: &Path, to: u64) -> Result<Log, OpenBackupError> {
    let mut backup = StoredBackup::open(dir)?;
    let end = backup.end(Some(to))?;
    let genesis = blank_servers(cluster);
    let log = client(cluster);
    control::init_from_backup(&log, &genesis, &mut backup, end, &|_, _| ())
        .await
        .unwrap();
    Ok(log)
}

/// The records of a restored log, with `x` for a tombstone, and the trim point.
async fn restored(dir: &Path, to: u64) -> Result<String, OpenBackupError> {
    let cluster = Cluster::third();
    let log = restore_onto(&cluster, dir, to).await?;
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
    let store = open_store(
        saved.dir.path(),
        saved.log.caller().cluster,
        &saved.log.host().random,
    )
    .unwrap();
    assert!(store.bytes() < FILE_BYTES, "{}", store.bytes());
}

#[test]
fn dead_records_expire_after_a_number_of_runs() {
    let mut history = TrimHistory::new(Identity([1; 16]));
    for to in (1..=5).map(Position) {
        let trims = [(StreamTrim { stream: SHORT, to }, Backpointers::Unknown)];
        history.note(trims.into_iter().collect(), None, to.next());
        history.finish(to.next());
    }

    let (trims, end) = history.take_oldest(3);

    assert_eq!((trims.point_of(SHORT), end), (Position(2), Position(3)));
    assert_eq!(history.take_oldest(3).0, TrimTable::default());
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

#[tokio::test(start_paused = true)]
async fn tombstones_are_not_restored_without_their_trim_points() {
    let saved = SavedCluster::new("sk").await;
    saved.trim(1).await;
    saved.back_up(false).await;
    fs::remove_file(saved.dir.path().join(TRIMS)).unwrap();

    let refused = saved.restored(2).await;

    assert!(
        matches!(refused, Err(OpenBackupError::NoTrims(_))),
        "{refused:?}"
    );
    saved.back_up(false).await;
    assert_eq!(saved.restored(2).await.unwrap(), "xk 1");
    assert!(saved.restored(1).await.is_err());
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
        saved.dir.path(),
        BackupOptions::default(),
        &Observer::silent(),
    )
    .await;

    assert!(
        matches!(refused, Err(BackupError::OtherEntry(..))),
        "{refused:?}"
    );
}

/// The stores of two backups stand for replicas, of which the trim has reached one.
#[tokio::test(start_paused = true)]
async fn directories_with_a_dead_record_and_its_tombstone_are_verified_and_saved() {
    let mut saved = SavedCluster::new("sskss").await;
    saved.back_up(false).await;
    let older = std::mem::replace(&mut saved.dir, tempfile::tempdir().unwrap());
    saved.trim(4).await;
    saved.back_up(true).await;
    let both = [saved.dir.path().join(STORE), older.path().join(STORE)];

    for dirs in [&both[..], &both[..1]] {
        let found = StoppedCluster::open(dirs).unwrap().verify();
        assert!(!found.is_bad() && found.checked == 5, "{found:?}");
        let dir = tempfile::tempdir().unwrap();
        offline::take(
            StoppedCluster::open(dirs).unwrap(),
            dir.path(),
            false,
            &Observer::silent(),
        )
        .unwrap();
        assert_eq!(restored(dir.path(), 5).await.unwrap(), "xxkxs 4");
    }
}

/// BACKUP-2: the log was restored to position 1, went on otherwise, and has trimmed since. The
/// backup would lack a record of it, or take a live stream for a deleted one.
#[tokio::test(start_paused = true)]
async fn another_history_is_recognised_among_tombstones() {
    for (first, second) in [("kss", "ks"), ("kk", "s")] {
        let mut saved = SavedCluster::new(first).await;
        saved.back_up(false).await;
        saved.cluster = Cluster::new(1, 1, 1, 1);
        saved.log = restore_onto(&saved.cluster, saved.dir.path(), 1)
            .await
            .unwrap();
        saved.append(second).await;
        saved.trim(first.len() as u64).await;

        let options = BackupOptions::default();
        let refused = take(&saved.log, saved.dir.path(), options, &Observer::silent()).await;

        assert!(
            matches!(refused, Err(BackupError::OtherEntry(_, Position(1)))),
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

/// GC-13: the store stands for an inconsistent mirror, whose source is lost.
#[tokio::test(start_paused = true)]
async fn directories_with_a_trim_point_above_their_end_are_saved_only_on_request() {
    let saved = SavedCluster::new("sk").await;
    saved.back_up(false).await;
    let path = saved.dir.path();
    let mut store = open_store(path, saved.log.caller().cluster, &saved.log.host().random).unwrap();
    let ahead = StreamTrim {
        stream: SHORT,
        to: Position(9),
    };
    let ahead = StreamChange::Trim(ahead, Backpointers::Known(vec![Position(8)]));
    commit(&mut store, &[StorageChange::Streams(ahead)]).unwrap();
    drop(store);
    let dir = tempfile::tempdir().unwrap();

    for loses_data in [false, true] {
        let stopped = StoppedCluster::open(&[path.join(STORE)]).unwrap();
        let taken = offline::take(stopped, dir.path(), loses_data, &Observer::silent());
        assert_eq!(taken.is_ok(), loses_data, "{taken:?}");
    }

    assert_eq!(restored(dir.path(), 2).await.unwrap(), "xk 2");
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
        let mut restore = PendingRestore::open(saved.dir.path(), None, keeps_all).unwrap();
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
