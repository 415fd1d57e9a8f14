//! Backups whose chunks fill many pages of a listing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::Position;
use tokio::runtime::Runtime;

use super::fault_tests::{HOUR, small};
use super::manifest::RowSet;
use super::object::object_name;
use super::tests::SavedCluster;
use super::version::{BackupVersion, KnownVersion};
use super::*;
use crate::Observer;

impl SavedCluster {
    /// A backup of about so many chunks, whose listing has four names on a page.
    async fn with_chunks(chunks: usize) -> Self {
        let mut saved = Self::new(&"k".repeat(4 * chunks)).await;
        saved.store = saved.store.with_page_size(4);
        saved.take(small(false)).await.unwrap();
        saved
    }

    fn counting_client(&self) -> (SharedStore, Arc<AtomicU64>) {
        let calls = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&calls);
        let store = self.store.faulty_client(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { None })
        });
        (store, calls)
    }
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_a_new_writer_do_not_grow_with_the_backup() {
    // Without any time to tidy up, and with all the time that it wants.
    for tidy_time in [Duration::ZERO, Duration::MAX] {
        let mut all = vec![];
        for chunks in [150, 600] {
            let saved = SavedCluster::with_chunks(chunks).await;
            saved.append("k").await;
            let (store, calls) = saved.counting_client();

            let writer = BackupWriter::open(&saved.log, &store, small(false)).await;
            let (mut writer, observer) = (writer.unwrap(), Observer::silent());
            let summary = writer.run_round(tidy_time, &observer).await.unwrap();

            assert_eq!(summary.end, 4 * chunks as u64 + 1);
            all.push(calls.load(Ordering::Relaxed));
        }
        // The index has a few more layers.
        assert!(all[1] < all[0] + 20, "{all:?}");
    }
}

/// An archiver reads the newest index before each offload.
#[tokio::test(start_paused = true)]
async fn a_reader_downloads_a_layer_of_the_index_once_and_notices_its_loss() {
    let saved = SavedCluster::with_chunks(150).await;
    let identity = saved.take(small(false)).await.unwrap().identity;
    let reader = RecordReader::new(&saved.store.client(), identity, saved.log.host());
    let mut fetched = vec![saved.store.fetched_bytes()];

    for _ in 0..2 {
        reader.verify(&[]).await.unwrap();
        fetched.push(saved.store.fetched_bytes());
    }

    assert!(
        5 * (fetched[2] - fetched[1]) < fetched[1] - fetched[0],
        "{fetched:?}"
    );
    (saved.store.objects()).retain(|name, _| !name.starts_with(INDEX));
    reader.verify(&[]).await.unwrap_err();
}

/// BACKUP-6.
#[tokio::test(start_paused = true)]
async fn rounds_find_a_missing_chunk_and_garbage_on_any_page() {
    let saved = SavedCluster::with_chunks(200).await;
    let intact = saved.store.objects().clone();
    let mut chunks = intact.keys().filter(|name| name.starts_with(CHUNKS));
    let missing = chunks.nth(190).unwrap();
    let garbage = [1, 7].map(|number| object_name(CHUNKS, number, u64::MAX));
    saved.store.objects().remove(missing);
    for name in &garbage {
        saved.store.objects().insert(name.clone(), "x".into());
    }

    let store = saved.store.client();
    let writer = BackupWriter::open(&saved.log, &store, small(false)).await;
    let mut writer = writer.unwrap();
    for _ in 0..25 {
        writer.run_round(HOUR, &Observer::silent()).await.unwrap();
    }

    assert_eq!(saved.content().await, "k".repeat(800));
    let objects = saved.store.objects();
    assert!(garbage.iter().all(|name| !objects.contains_key(name)));
}

/// BACKUP-6: it may be the upload of another writer, which is about to commit.
#[tokio::test(start_paused = true)]
async fn a_sweep_spares_the_objects_for_the_next_manifest() {
    let saved = SavedCluster::new("k").await;
    saved.take(small(false)).await.unwrap();
    let newest = version::newest_number(&saved.store.client()).await;
    let upload = object_name(CHUNKS, newest.unwrap().unwrap() + 2, 0);
    let mut writer = BackupWriter::new(&saved.log, &saved.store.client(), small(false));
    let observer = Observer::silent();
    writer.run_round(Duration::ZERO, &observer).await.unwrap();

    saved.store.objects().insert(upload.clone(), "x".into());
    writer.run_round(HOUR, &observer).await.unwrap();

    assert!(saved.store.objects().contains_key(&upload));
}

/// BACKUP-7: the evidence lies on the last page.
#[tokio::test(start_paused = true)]
async fn an_older_manifest_does_not_pass_for_the_newest_in_a_large_backup() {
    let saved = SavedCluster::with_chunks(50).await;
    let older = saved.store.objects().clone();
    for _ in 0..2 {
        saved.append("kkkk").await;
        saved.take(small(false)).await.unwrap();
    }

    (saved.store.objects()).retain(|name, _| !name.starts_with(MANIFESTS));
    saved.store.objects().extend(older);

    let opened = saved.open(RestoreTarget::End).await;
    assert!(matches!(
        opened,
        Err(OpenBackupError::Store(StoreError::DamagedIndex(_)))
    ));
}

/// The bytes that `work` allocates.
fn allocated_by(runtime: &Runtime, work: impl Future<Output = ()>) -> u64 {
    allocation_counter::measure(|| runtime.block_on(work)).bytes_total
}

#[test]
fn the_memory_that_a_round_or_an_offload_allocates_does_not_grow_with_the_backup() {
    let [(few_rounds, few_reads), (many_rounds, many_reads)] = [100, 1_600].map(|chunks| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        let _entered = runtime.enter();
        let saved = runtime.block_on(SavedCluster::with_chunks(chunks));
        let (store, observer) = (saved.store.client(), Observer::silent());
        // With the usual size, the changes of these rounds fit their manifests.
        let mut writer = BackupWriter::new(&saved.log, &store, BackupOptions::default());
        let first = runtime.block_on(writer.run_round(Duration::ZERO, &observer));
        let reader = RecordReader::new(&store, first.unwrap().identity, saved.log.host());
        runtime.block_on(reader.verify(&[])).unwrap();

        let (mut rounds, mut reads) = (0, 0);
        for _ in 0..5 {
            runtime.block_on(saved.append("k"));
            rounds += allocated_by(&runtime, async {
                writer.run_round(Duration::ZERO, &observer).await.unwrap();
            });
            reads += allocated_by(&runtime, async {
                reader.verify(&[]).await.unwrap();
            });
        }
        (rounds, reads)
    });

    assert!(many_rounds < 2 * few_rounds, "{few_rounds} {many_rounds}");
    assert!(many_reads < 2 * few_reads, "{few_reads} {many_reads}");
}

/// Its rounds merge chunks and layers, prune records, and drop the start of the log.
#[tokio::test(start_paused = true)]
async fn an_index_that_follows_the_changes_equals_one_that_is_read_whole() {
    let saved = SavedCluster::new("k").await;
    let (store, observer) = (saved.store.client(), Observer::silent());
    let mut writer = BackupWriter::new(&saved.log, &store, small(true));
    let mut followed: Option<BackupVersion> = None;

    for round in 1..=60 {
        saved.append(&"skskks"[..=round % 6]).await;
        let summary = writer.run_round(HOUR, &observer).await.unwrap();
        if round % 7 == 0 {
            saved.trim(summary.end - 3).await;
        }
        if round % 25 == 0 {
            saved.log.trim(Position(summary.end / 2)).await.unwrap();
        }

        let known = followed.as_ref().map(|version| KnownVersion {
            version,
            rereads: &|_| false,
        });
        let next = BackupVersion::read(&store, None, known).await.unwrap();
        let index = next.as_ref().unwrap().index(&store).unwrap();
        let whole = BackupVersion::read_index(&store).await.unwrap().unwrap();
        assert_eq!(RowSet::of(&index), RowSet::of(&whole));
        followed = next;

        let objects = saved.store.objects();
        let stored = objects.iter().filter(|(name, _)| name.starts_with(CHUNKS));
        let sizes: Vec<u64> = stored.map(|(_, bytes)| bytes.len() as u64).collect();
        for summary in [summary, index.summary()] {
            assert_eq!(summary.chunks, sizes.len());
            assert_eq!(summary.bytes, sizes.iter().sum::<u64>());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_replaces_a_damaged_copy_of_a_layer_after_an_hour() {
    let saved = SavedCluster::with_chunks(20).await;
    let (store, observer) = (saved.store.client(), Observer::silent());
    let mut writer = BackupWriter::new(&saved.log, &store, small(false));
    writer.run_round(HOUR, &observer).await.unwrap();
    let bad_copies = async || {
        let report = verify(&store, VerifyDepth::Sizes, &|_, _| ()).await;
        report.unwrap().bad_copies.len()
    };

    let layers = saved.store.objects().clone();
    let mut layers = layers.into_iter();
    let (name, intact) = layers.find(|(name, _)| name.starts_with(INDEX)).unwrap();
    let mut damaged = intact.to_vec();
    damaged[intact.len() / 2] ^= 1;
    saved.store.objects().insert(name, damaged.into());
    assert_eq!(bad_copies().await, 1);

    tokio::time::advance(HOUR).await;
    writer.run_round(HOUR, &observer).await.unwrap();
    assert_eq!(bad_copies().await, 0);
}
