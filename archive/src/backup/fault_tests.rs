//! Backups whose store fails or is damaged, whose writers race, and that run for a long time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use milonga_client::control::transfer::{RestoreError, SavedEntries, SavedLog};
use milonga_client::{Backpointers, Position, Span, StreamTrim};
use miniature::{Cluster, Fault, Gate, once};
use tokio::sync::Barrier;

use super::stored::StoredBackup;
use super::tests::{KEPT, SHORT, SavedCluster, blank_servers, client, restore_onto};
use super::trims::{AgeClock, TrimHistory};
use super::*;
use crate::Observer;
use crate::restore::PendingRestore;

pub(super) const HOUR: Duration = Duration::from_secs(3_600);

/// Chunks of four records, and a new layer for each commit.
pub(super) fn small(drop_trimmed: bool) -> BackupOptions {
    BackupOptions {
        chunk_bytes: 400,
        drop_trimmed,
        ..BackupOptions::default()
    }
}

/// The entries of `backup`: the first byte of a record, `-` for junk and `x` for a tombstone.
pub(super) async fn letters(backup: &StoredBackup) -> Result<String, RestoreError> {
    let entries = backup
        .read(Span::new(backup.trimmed(), backup.end))
        .try_concat()
        .await?;
    let letters = entries.iter().map(|entries| match entries {
        SavedEntries::Records(_, bytes) => char::from(bytes[0]).to_string(),
        SavedEntries::Junk(span) => "-".repeat(span.len() as usize),
        SavedEntries::Tombstones(span) => "x".repeat(span.len() as usize),
    });
    Ok(letters.collect())
}

impl SavedCluster {
    /// A backup whose next round copies, prunes and merges.
    async fn with_work() -> Self {
        let saved = Self::new("sksskss").await;
        saved.take(small(false)).await.unwrap();
        saved.append("kkskk").await;
        saved.trim(7).await;
        saved
    }

    pub(super) async fn open(
        &self,
        target: RestoreTarget,
    ) -> Result<StoredBackup, OpenBackupError> {
        StoredBackup::open(&self.store.client(), target, &|_, _| ()).await
    }

    pub(super) async fn content(&self) -> String {
        letters(&self.open(RestoreTarget::End).await.unwrap())
            .await
            .unwrap()
    }

    async fn report(&self) -> BackupReport {
        verify(&self.store.client(), VerifyDepth::Contents, &|_, _| ())
            .await
            .unwrap()
    }

    fn names(&self, folder: &str) -> Vec<String> {
        self.store
            .objects()
            .keys()
            .filter(|it| it.starts_with(folder))
            .cloned()
            .collect()
    }

    /// A client that fails once the store has more than `objects_max`.
    fn limited_client(&self, objects_max: usize) -> SharedStore {
        let store = self.store.clone();
        self.store.faulty_client(move || {
            let is_dead = store.objects().len() > objects_max;
            Box::pin(async move { is_dead.then_some(StoreFault::LostRequest) })
        })
    }

    /// A client whose call number `step` waits twice at the barrier.
    fn pausing_client(&self, step: usize) -> (SharedStore, Arc<Barrier>) {
        let (calls, barrier) = (AtomicUsize::new(0), Arc::new(Barrier::new(2)));
        let shared = Arc::clone(&barrier);
        let store = self.store.faulty_client(move || {
            let barrier =
                (calls.fetch_add(1, Ordering::Relaxed) == step).then(|| Arc::clone(&shared));
            Box::pin(async move {
                barrier.as_ref()?.wait().await;
                barrier?.wait().await;
                None
            })
        });
        (store, barrier)
    }
}

/// Runs `meanwhile` while `work` waits at `barrier`. `None` if it never gets there.
async fn interleave<T>(
    work: impl Future<Output = T>,
    barrier: &Barrier,
    meanwhile: impl Future<Output = ()>,
) -> Option<T> {
    let mut work = Box::pin(work);
    tokio::select! {
        biased;
        _ = &mut work => return None,
        _ = barrier.wait() => meanwhile.await,
    }
    Some(tokio::join!(work, barrier.wait()).0)
}

/// BACKUP-1, BACKUP-6.
#[tokio::test(start_paused = true)]
async fn a_failure_at_any_step_leaves_a_whole_backup_and_no_lasting_garbage() {
    for (fault, calls_hit) in [(StoreFault::LostRequest, 1_000), (StoreFault::LostReply, 1)] {
        for step in 0.. {
            let saved = SavedCluster::with_work().await;
            let calls = AtomicUsize::new(0);
            let store = saved.store.faulty_client(move || {
                let is_hit =
                    (step..step + calls_hit).contains(&calls.fetch_add(1, Ordering::Relaxed));
                Box::pin(async move { is_hit.then_some(fault) })
            });

            let taken = take(&saved.log, &store, small(true), &Observer::silent()).await;

            let content = saved.content().await;
            assert!(
                ["sksskss", "skssksskkskk", "xkxxkxxkkskk"].contains(&&*content),
                "{step}: {content}"
            );
            let summary = saved.take(small(true)).await.unwrap();
            assert_eq!(saved.content().await, "xkxxkxxkkskk");
            assert_eq!(
                (saved.names(CHUNKS).len(), saved.names(MANIFESTS).len()),
                (summary.chunks, 2)
            );
            if taken.is_ok() {
                assert!(step > 30, "{step}");
                break;
            }
        }
    }
}

/// BACKUP-1: the replacement is long enough for a commit in its middle.
#[tokio::test(start_paused = true)]
async fn an_interrupted_replacement_leaves_the_earlier_backup_restorable() {
    let saved = SavedCluster::with_work().await;
    saved.append(&"k".repeat(200)).await;
    saved.log.trim(Position(10)).await.unwrap();

    take(
        &saved.log,
        &saved.limited_client(44),
        small(true),
        &Observer::silent(),
    )
    .await
    .unwrap_err();

    assert_eq!(saved.content().await, "sksskss");
}

/// After a lost reply, the store's client repeats a write, which then finds its own object.
#[tokio::test(start_paused = true)]
async fn a_store_may_repeat_requests_but_not_overwrite() {
    let saved = SavedCluster::new("sk").await;
    let take_with = async |fault| {
        let store = saved
            .store
            .faulty_client(move || Box::pin(async move { Some(fault) }));
        take(&saved.log, &store, small(false), &Observer::silent()).await
    };

    let refused = take_with(StoreFault::Overwrite).await;

    assert!(matches!(
        refused,
        Err(BackupError::Store(StoreError::Unfit(_)))
    ));
    assert!(saved.store.objects().is_empty());
    assert_eq!(take_with(StoreFault::Repeated).await.unwrap().end, 2);
}

/// A server ends its listings early once a versioned bucket has a thousand deleted objects.
#[tokio::test(start_paused = true)]
async fn a_store_whose_listings_hide_a_commit_is_refused_and_can_still_be_read() {
    let saved = SavedCluster::new("sk").await;
    saved.back_up(false).await;
    let store = saved
        .store
        .faulty_client(|| Box::pin(async { Some(StoreFault::ShortListing) }));

    for end in [3, 4] {
        saved.append("k").await;
        let refused = take(&saved.log, &store, small(false), &Observer::silent()).await;

        assert!(
            matches!(refused, Err(BackupError::Store(StoreError::Unfit(_)))),
            "{refused:?}"
        );
        let found = verify(&store, VerifyDepth::Contents, &|_, _| ())
            .await
            .unwrap();
        assert_eq!((found.summary.end, found.damaged.len()), (end, 0));
    }
}

/// BACKUP-5: after several rounds of the other writer, the number of the paused one is free again.
#[tokio::test(start_paused = true)]
async fn a_writer_that_pauses_at_any_step_destroys_nothing_of_another() {
    for rounds in [1, 3] {
        for step in 0.. {
            let saved = SavedCluster::with_work().await;
            let (store, barrier) = saved.pausing_client(step);
            let observer = Observer::silent();
            let other = async {
                for _ in 0..rounds {
                    saved.append("k").await;
                    saved.take(small(false)).await.unwrap();
                }
            };

            let paused = take(&saved.log, &store, small(true), &observer);
            let Some(taken) = interleave(paused, &barrier, other).await else {
                break;
            };

            taken.unwrap();
            assert_eq!(
                saved.content().await,
                format!("xkxxkxxkkskk{}", "k".repeat(rounds)),
                "{step}"
            );
        }
    }
}

/// BACKUP-7.
#[tokio::test(start_paused = true)]
async fn a_verification_takes_no_work_of_a_writer_for_damage() {
    for step in 0.. {
        let saved = SavedCluster::with_work().await;
        let (store, barrier) = saved.pausing_client(step);
        let writer = async { _ = saved.take(small(true)).await.unwrap() };

        let paused = verify(&store, VerifyDepth::Contents, &|_, _| ());
        let Some(report) = interleave(paused, &barrier, writer).await else {
            break;
        };

        assert!(report.unwrap().damaged.is_empty(), "{step}");
    }
}

/// BACKUP-4, BACKUP-7: the restore has no trim points for the tombstones of the pruned chunks.
#[tokio::test(start_paused = true)]
async fn a_restore_goes_on_after_a_merge_and_stops_once_its_moment_is_pruned() {
    let saved = SavedCluster::new("s").await;
    saved.take(small(false)).await.unwrap();
    let restore = saved.open(RestoreTarget::End).await.unwrap();
    saved.append("k").await;

    assert_eq!(saved.take(small(false)).await.unwrap().chunks, 1);
    assert_eq!(letters(&restore).await.unwrap(), "s");

    saved.trim(1).await;
    saved.take(small(true)).await.unwrap();
    assert!(matches!(
        letters(&restore).await,
        Err(RestoreError::BackupUnavailable(_))
    ));
}

/// BACKUP-7: each object is deleted, cut short, changed in one bit, or replaced by its neighbour.
#[tokio::test(start_paused = true)]
async fn damage_to_any_object_is_found_and_repaired() {
    let saved = SavedCluster::new("skskkssk").await;
    saved.take(small(false)).await.unwrap();
    let intact = saved.store.objects().clone();
    for (name, bytes) in &intact {
        let mut flipped = bytes.to_vec();
        flipped[bytes.len() - 5] ^= 1;
        let other = intact.values().find(|it| *it != bytes).cloned();
        for damaged in [
            None,
            Some(bytes.slice(..bytes.len() / 2)),
            Some(flipped.into()),
            other,
        ] {
            saved.store.objects().clone_from(&intact);
            saved.store.objects().remove(name);
            saved
                .store
                .objects()
                .extend(damaged.map(|it| (name.clone(), it)));

            let mut found = saved.report().await;

            found
                .bad_copies
                .extend(found.damaged.into_iter().map(|it| it.name));
            assert_eq!(found.bad_copies, [name.as_str()]);
            assert_eq!(
                saved.open(RestoreTarget::End).await.is_err(),
                name.starts_with(CHUNKS)
            );
            saved
                .take(BackupOptions {
                    verify: true,
                    ..small(false)
                })
                .await
                .unwrap();
            assert_eq!(saved.content().await, "skskkssk");
            assert!(saved.report().await.bad_copies.is_empty());
        }
    }
}

/// BACKUP-4, BACKUP-7: a new backup in its place would delete the only copy of trimmed records.
#[tokio::test(start_paused = true)]
async fn a_backup_without_its_manifest_or_index_is_neither_restored_nor_replaced() {
    for folder in [MANIFESTS, INDEX] {
        let saved = SavedCluster::with_work().await;
        saved
            .store
            .objects()
            .retain(|name, _| !name.starts_with(folder));
        let before = saved.store.objects().clone();

        let opened = saved.open(RestoreTarget::End).await;
        let taken = saved.take(small(true)).await;

        assert!(matches!(
            opened,
            Err(OpenBackupError::Store(StoreError::DamagedIndex(_)))
        ));
        assert!(taken.is_err() && *saved.store.objects() == before);
    }
}

/// BACKUP-4: the log has only tombstones for some records of the damaged chunk.
#[tokio::test(start_paused = true)]
async fn a_repair_after_a_trim_gives_up_the_moments_that_needed_the_dead_records() {
    let saved = SavedCluster::with_work().await;
    saved
        .store
        .objects()
        .retain(|name, _| !name.starts_with(CHUNKS));

    saved.take(small(false)).await.unwrap();

    assert_eq!(saved.restored(12).await.unwrap(), "xkxxkxxkkskk 7");
    assert!(matches!(
        saved.restored(7).await,
        Err(OpenBackupError::Inconsistent(_))
    ));
    let ranges = saved.report().await.restorable;
    assert_eq!(
        ranges
            .iter()
            .map(|it| (it.lowest.0, it.highest.0))
            .collect::<Vec<_>>(),
        [(0, 0), (12, 12)]
    );
}

/// A rule that covers the whole prefix takes the old layers, too.
#[tokio::test(start_paused = true)]
async fn a_running_writer_replaces_an_index_that_has_gone_to_cold_storage() {
    let saved = SavedCluster::new("kkkkkkkk").await;
    let (store, observer) = (saved.store.client(), Observer::silent());
    let mut writer = BackupWriter::new(&saved.log, &store, small(false));
    writer.run_round(HOUR, &observer).await.unwrap();

    saved
        .store
        .set_cold(saved.names(INDEX).into_iter().collect());
    assert!(saved.open(RestoreTarget::End).await.is_err());
    saved.log.host().clock.sleep(HOUR).await;
    writer.run_round(HOUR, &observer).await.unwrap();

    assert_eq!(saved.content().await, "kkkkkkkk");
}

#[tokio::test(start_paused = true)]
async fn a_long_first_backup_is_continued_where_it_was_interrupted() {
    let saved = SavedCluster::new(&"k".repeat(200)).await;
    let store = saved.limited_client(44);
    take(&saved.log, &store, small(false), &Observer::silent())
        .await
        .unwrap_err();
    assert!(matches!(
        saved.open(RestoreTarget::End).await,
        Err(OpenBackupError::Unfinished)
    ));
    let before = saved.names(CHUNKS);

    saved.take(small(false)).await.unwrap();

    assert_eq!(saved.names(CHUNKS)[..32], before[..32]);
    assert_eq!(saved.content().await, "k".repeat(200));
}

#[tokio::test(start_paused = true)]
async fn many_rounds_leave_few_objects_and_an_idle_one_writes_nothing() {
    let saved = SavedCluster::new("").await;
    let options = BackupOptions {
        chunk_bytes: 20_000,
        ..small(false)
    };
    let mut writer = BackupWriter::open(&saved.log, &saved.store.client(), options)
        .await
        .unwrap();
    for _ in 0..400 {
        saved.append("k").await;
        writer.run_round(HOUR, &Observer::silent()).await.unwrap();
        let objects = saved.store.objects();
        assert!(objects.len() < 32, "{:?}", objects.keys());
        assert!(
            objects.last_key_value().unwrap().1.len() < 400,
            "the manifest stays small"
        );
    }
    let before = saved.names("");

    writer.run_round(HOUR, &Observer::silent()).await.unwrap();

    assert_eq!(saved.names(""), before);
    assert_eq!(saved.content().await, "k".repeat(400));
}

/// The later rounds do not name the time to keep. H39: the first stream does not look new.
#[tokio::test(start_paused = true)]
async fn trimmed_records_expire_by_age_and_live_ones_stay() {
    let saved = SavedCluster::new("ksss").await;
    saved
        .take(BackupOptions {
            keep: Some(8 * HOUR),
            ..small(false)
        })
        .await
        .unwrap();
    saved.trim(3).await;
    saved.log.trim(Position(1)).await.unwrap();

    for hours in 0..12 {
        saved.take(small(false)).await.unwrap();
        assert_eq!(
            saved.content().await,
            if hours < 9 { "sss" } else { "xxs" },
            "{hours}"
        );
        saved.log.host().clock.sleep(HOUR).await;
    }

    let cluster = Cluster::third();
    let log = restore_onto(&cluster, &saved.store, 4).await.unwrap();
    let tail = &log.end_of(&[KEPT]).await.unwrap().streams[0].backpointers;
    assert_eq!(*tail, Backpointers::Known(vec![Position(0)]));
}

/// BACKUP-8.
#[test]
fn a_wrong_clock_ages_a_backup_by_little() {
    let mut clock = AgeClock::default();
    for round in 1..=10 {
        clock.advance(round % 2 * 1_000_000, Some(round), 800);
    }
    assert_eq!(clock.age_ms, 4, "one of two writers has a wrong clock");

    clock.advance(1_000_000, Some(1_000_000), 800);
    assert_eq!(clock.age_ms, 104, "all clocks jump");
}

/// BACKUP-4: rounds are joined, and each tombstone is still explained wherever a log may end.
#[test]
fn the_history_of_trims_is_bounded() {
    let mut history = TrimHistory::default();
    for round in 1..=4_300 {
        let trim = StreamTrim {
            stream: SHORT,
            to: Position(round),
        };
        history.note(
            [(trim, Backpointers::Unknown)].into_iter(),
            Some(Position(round - 1)),
        );
        history.finish(trim.to, round, round);
    }

    assert_eq!((history.rounds.len(), history.gaps.len()), (4_096, 4_096));
    for end in (1..500).map(Position) {
        let is_explained = history.trims_at(end, None).point_of(SHORT) == end;
        assert!(is_explained || history.gap_around(end, None).is_some());
    }
}

/// The last trim is followed by no record, so only a time can name the moment before it.
#[tokio::test(start_paused = true)]
async fn a_time_names_the_records_and_trims_up_to_it() {
    let saved = SavedCluster::new("").await;
    let clock = &saved.log.host().clock;
    let mut times = vec![];
    for records in ["sk", "ks"] {
        saved.append(records).await;
        times.push(clock.wall_ms() + 1_000);
        clock.sleep(Duration::from_secs(2)).await;
    }
    saved.back_up(false).await;
    saved.trim(4).await;
    saved.back_up(false).await;

    for (time, expected) in times.into_iter().zip(["sk", "skks"]) {
        let backup = saved.open(RestoreTarget::Time(time)).await.unwrap();
        assert_eq!(letters(&backup).await.unwrap(), expected);
        assert_eq!(backup.stream_trims(backup.end).points().count(), 0);
    }
    for time in [0, clock.wall_ms() + 1_000] {
        let refused = saved.open(RestoreTarget::Time(time)).await;
        assert!(matches!(refused, Err(OpenBackupError::TimeOutOfRange(_))));
    }
}

/// A batch is stored as one slice, and cut at stripes, at a trim point and at the restored end.
#[tokio::test(start_paused = true)]
async fn the_records_of_a_batch_keep_their_heads() {
    let saved = SavedCluster::new("s").await;
    let records: Vec<bytes::Bytes> = (0..30).map(|len| vec![len; len.into()].into()).collect();
    saved.log.append_batch(&records, &[SHORT]).await.unwrap();
    saved.back_up(false).await;
    saved.trim(3).await;
    saved.back_up(false).await;
    saved
        .log
        .append_batch(&records, &[SHORT, KEPT])
        .await
        .unwrap();
    saved.back_up(false).await;

    let cluster = Cluster::third();
    let log = restore_onto(&cluster, &saved.store, 55).await.unwrap();

    let span = Span::new(Position::FIRST, Position(55));
    assert_eq!(
        log.read_range(span).await.unwrap(),
        saved.log.read_range(span).await.unwrap()
    );
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_restore_is_continued_although_its_backup_has_grown() {
    let saved = SavedCluster::new("sk").await;
    let cluster = Cluster::third();
    let genesis = blank_servers(&cluster);
    let restore = async || {
        saved.append("k").await;
        saved.back_up(false).await;
        let mut pending = PendingRestore::open(
            &saved.store.client(),
            RestoreTarget::End,
            crate::restore::RestoreOptions::default(),
            &|_, _| (),
        )
        .await
        .unwrap();
        pending
            .run(&client(&cluster), &genesis, &Observer::silent())
            .await
            .unwrap();
        pending.end()
    };
    let gate = Gate::new();
    cluster.rule(once("n-0", "watermark", Fault::Hold(gate.clone())));
    tokio::select! {
        biased;
        _ = restore() => panic!("the restore has passed the gate"),
        () = gate.arrived() => gate.open(),
    }

    assert_eq!(restore().await, Position(3));
}
