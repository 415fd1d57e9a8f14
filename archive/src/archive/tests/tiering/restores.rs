//! Restored clusters that read their old records in the archive of their original.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use milonga_client::control::Genesis;
use milonga_wire::BaseArchive;

use super::*;
use crate::backup::tests::blank_servers;
use crate::backup::{HOLDS, RestoreTarget, SharedStore, release_hold};
use crate::restore::{PendingRestore, RestoreBackupError, RestoreOptions};

/// New servers, whose archiver finds the original's archive at `/a`, and an empty place at `/b`.
struct RestoredCluster {
    cluster: Cluster,
    genesis: Genesis,
    log: Log,
    base: MemoryStore,
    own: MemoryStore,
    /// If set, all chunks of the own archive decay after its first copy.
    is_damage_due: Arc<AtomicBool>,
    archiver: Option<JoinHandle<()>>,
}

impl RestoredCluster {
    fn blank(base: &MemoryStore) -> Self {
        Self::on(Cluster::third(), base)
    }

    fn on(cluster: Cluster, base: &MemoryStore) -> Self {
        Self {
            genesis: blank_servers(&cluster),
            log: client(&cluster),
            cluster,
            base: base.clone(),
            own: MemoryStore::default(),
            is_damage_due: Arc::default(),
            archiver: None,
        }
    }

    async fn of(original: &ArchivedCluster) -> Self {
        let mut restored = Self::blank(&original.store);
        let store = original.store.client();
        restored.restore(&store, RestoreTarget::End).await.unwrap();
        restored
    }

    /// Returns the end of the restore.
    async fn restore(
        &mut self,
        store: &SharedStore,
        to: RestoreTarget,
    ) -> Result<Position, String> {
        let options = RestoreOptions {
            keeps_all: false,
            base_url: Some("/a".to_owned()),
        };
        let opened = PendingRestore::open(store, to, options, &|_, _| ()).await;
        let mut pending = opened.map_err(|why| why.to_string())?;
        let restored = Box::pin(pending.run(&self.log, &self.genesis, &Observer::silent())).await;
        restored.map_err(|why| why.to_string())?;

        self.restart_archiver();
        Ok(pending.end())
    }

    /// The new one has nothing in its cache.
    fn restart_archiver(&mut self) {
        let (own, is_due) = (self.own.clone(), Arc::clone(&self.is_damage_due));
        let cluster = self.cluster.clone();
        let own = self.own.faulty_client(move || {
            let is_tiered = cluster.layout().archive.is_some_and(|it| it.is_tiered);
            if is_tiered && is_due.swap(false, Ordering::Relaxed) {
                let mut objects = own.objects();
                let chunks = objects
                    .iter_mut()
                    .filter(|(name, _)| name.starts_with(CHUNKS));
                chunks.for_each(|(_, bytes)| *bytes = vec![0; bytes.len()].into());
            }
            Box::pin(async { None })
        });
        let base = self.base.client();
        let open = Arc::new(move |url: &str| Ok(if url == "/a" { &base } else { &own }.clone()));

        let (host, caller) = self.cluster.connect(Role::Control);
        let log = Log::new(
            host,
            caller,
            vec![self.cluster.address()],
            Options::default(),
        );
        let reports = self.cluster.report_lists().remove(0);
        let archiver = Archiver::new(&log, "l-0".parse().unwrap(), reports, open);
        let options = BackupOptions {
            chunk_bytes: 200,
            ..BackupOptions::default()
        };
        let running = tokio::spawn(archiver.with_options(options).run());
        let before = self.archiver.replace(running);
        before.inspect(JoinHandle::abort);
    }

    async fn kept(&self) -> String {
        read(&self.log, KEPT).await.unwrap()
    }

    async fn on_units(&self) -> String {
        let units = self.log.with_archive_reads(false);
        read(&units, KEPT).await.unwrap()
    }

    async fn base_archive(&self) -> Option<BaseArchive> {
        let newest = self.log.newest_layout().await.unwrap();
        newest.layout.restore.base.clone()
    }

    async fn issues(&self) -> Vec<String> {
        let issues = ClusterStatus::of(&self.log).await.unwrap().issues;
        let own = issues.iter().filter(|it| it.code.starts_with("archive"));
        own.map(|it| format!("{it:?}")).collect()
    }
}

impl Drop for RestoredCluster {
    fn drop(&mut self) {
        self.archiver.iter().for_each(JoinHandle::abort);
    }
}

impl ArchivedCluster {
    /// Deletes all records of [`KEPT`], and goes on until the archive has pruned them.
    async fn delete_and_prune(&self) {
        let end = self.log.end().await.unwrap().counter;
        self.policy().trim_stream(KEPT, end).await.unwrap();
        for _ in 0..20 {
            self.append("s").await;
            self.run_retention(MINUTE / 4).await;
        }
    }

    fn count_objects(&self, folder: &str) -> usize {
        let objects = self.store.objects();
        objects.keys().filter(|it| it.starts_with(folder)).count()
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_fetches_no_offloaded_record_and_adds_only_its_hold() {
    let mut original = ArchivedCluster::tiered().await;
    for _ in 0..10 {
        let random = &original.log.host().random;
        let noise = (0..20_000).flat_map(|_| random.id());
        let record: Bytes = std::iter::once(b'o').chain(noise).collect();
        original.log.append_to(record, &[KEPT]).await.unwrap();
        original.append("s").await;
    }
    original.wait(MINUTE).await;
    original.retain_locally(None).await;
    original.add("e").await;
    original.catch_up().await;
    (0..3).for_each(|number| original.kill(number));
    let (objects, fetched) = (
        original.store.objects().clone(),
        original.store.fetched_bytes(),
    );

    let restored = RestoredCluster::of(&original).await;

    let fetched = original.store.fetched_bytes() - fetched;
    assert!(fetched < 100_000, "{fetched} of 3,200,000 bytes");
    assert_eq!(restored.on_units().await, "xe");
    assert_eq!(restored.kept().await, "abcdooooooooooe");
    assert_eq!(read(&restored.log, SHORT).await.unwrap(), "s".repeat(14));

    let mut after = original.store.objects().clone();
    after.retain(|name, _| !name.starts_with(HOLDS));
    assert_eq!((after, original.count_objects(HOLDS)), (objects, 2));
}

/// The offload points of a later moment would drop records that the restored log knows nothing of.
#[tokio::test(start_paused = true)]
async fn each_moment_is_restored_with_all_its_records() {
    let original = ArchivedCluster::enabled("").await;
    original.retain_locally(Some(NOTHING)).await;
    for streams in [
        &[KEPT][..],
        &[KEPT, SHORT],
        &[],
        &[SHORT, KEPT],
        &[SHORT],
        &[KEPT],
    ] {
        original.log.append_to("r", streams).await.unwrap();
        original.wait(MINUTE / 2).await;
    }
    let end = original.log.end().await.unwrap().counter;

    let mut bases = 0;
    for to in Span::new(Position(1), end.next()).positions() {
        let mut restored = RestoredCluster::blank(&original.store);
        let store = original.store.client();
        restored
            .restore(&store, RestoreTarget::Position(to))
            .await
            .unwrap();

        let span = Span::new(Position::FIRST, to);
        let all = async |log: &Log| {
            let by_position = log.read_range(span).await.unwrap();
            let kept = log.read_stream(KEPT, span, None).await.unwrap();
            let short = log.read_stream(SHORT, span, None).await.unwrap();
            [by_position, kept, short].map(|it| letters(&it))
        };
        assert_eq!(all(&restored.log).await, all(&original.log).await, "{to}");
        bases += usize::from(restored.base_archive().await.is_some());
    }
    assert!(bases > 5, "{bases}");
}

/// TIER-6.
#[tokio::test(start_paused = true)]
async fn the_original_prunes_no_chunk_of_a_hold_until_that_is_released() {
    let mut original = ArchivedCluster::tiered().await;
    let mut restored = RestoredCluster::of(&original).await;

    original.delete_and_prune().await;
    // A new writer finds those chunks unused, too.
    original.restart_all();
    original.append("s").await;
    let held = original.catch_up().await.held_chunks;

    restored.restart_archiver();
    assert_eq!(restored.kept().await, "abcd");
    assert!(held > 0);

    let (store, base) = (original.store.client(), restored.base_archive().await);
    assert!(release_hold(&store, base.unwrap().hold).await.unwrap());
    original.append("s").await;
    original.catch_up().await;
    let report = backup::verify(&store, VerifyDepth::Sizes, &|_, _| ()).await;
    assert_eq!(
        original.count_objects(CHUNKS),
        report.unwrap().summary.chunks
    );

    restored.restart_archiver();
    original.wait(MINUTE / 4).await;
    let failed = read(&restored.log, KEPT).await;
    assert!(matches!(failed, Err(Unavailable::Archive(_))), "{failed:?}");
    assert!(restored.issues().await[0].contains("lacks `holds/"));
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_cannot_be_read_keeps_all_chunks() {
    let original = ArchivedCluster::tiered().await;
    let mut restored = RestoredCluster::of(&original).await;
    let mut hold = original.store.objects().clone();
    hold.retain(|name, _| name.starts_with(HOLDS));

    let damaged = hold.keys().map(|name| (name.clone(), "damaged".into()));
    original.store.objects().extend(damaged);
    original.delete_and_prune().await;
    assert_eq!(original.issues().await, ["archive-failing"]);
    original.store.objects().extend(hold);

    restored.restart_archiver();
    assert_eq!(restored.kept().await, "abcd");
    original.append("s").await;
    assert_eq!(original.catch_up().await.hold_failure, None);
}

/// The restore has a new key first, which the original lacks.
#[tokio::test(start_paused = true)]
async fn a_hold_is_encrypted_with_the_key_of_the_original() {
    let original = ArchivedCluster::new();
    for mount in &original.mounts {
        mount.lock().keys = Some(keys(&[1]));
    }
    let options = ArchiveOptions {
        is_encrypted: true,
        ..options("/a")
    };
    enable(&original.log, &options).await.unwrap();
    original.add("a").await;
    original.retain_locally(Some(NOTHING)).await;
    original.add("b").await;
    original.wait(MINUTE).await;
    let with_keys = |numbers| original.store.client().with_keys(Some(keys(numbers)));
    let mut restored = RestoredCluster::blank(&original.store);

    let store = with_keys(&[2, 1]);
    restored.restore(&store, RestoreTarget::End).await.unwrap();

    let store = with_keys(&[1]);
    let report = backup::verify(&store, VerifyDepth::Sizes, &|_, _| ()).await;
    assert!(report.unwrap().holds[0].cluster.is_some());
    // Its archiver has no key at all.
    let tested = BaseArchiveReport::after_tests(&restored.log).await.unwrap();
    assert_eq!(tested.unwrap().failures.len(), 1);
}

/// TIER-6. The original prunes before each request of the restore in turn.
#[tokio::test(start_paused = true)]
async fn a_restore_that_pruning_overtakes_fails_or_has_all_records() {
    let mut outcomes = BTreeSet::new();
    for overtaken_at in 0.. {
        let original = Arc::new(ArchivedCluster::tiered().await);
        let (calls, pruner) = (Arc::new(AtomicU64::new(0)), Arc::clone(&original));
        let counted = Arc::clone(&calls);
        let store = original.store.faulty_client(move || {
            let is_due = counted.fetch_add(1, Ordering::Relaxed) == overtaken_at;
            let pruner = Arc::clone(&pruner);
            Box::pin(async move {
                if is_due {
                    pruner.delete_and_prune().await;
                }
                None
            })
        });

        let mut restored = RestoredCluster::blank(&original.store);
        let to = RestoreTarget::Position(original.log.end().await.unwrap().counter);
        let is_restored = restored.restore(&store, to).await.is_ok();

        if is_restored {
            assert_eq!(restored.kept().await, "abcd", "{overtaken_at}");
        }
        assert_eq!(original.count_objects(HOLDS) > 0, is_restored);
        outcomes.insert(is_restored);
        original
            .running
            .iter()
            .flatten()
            .for_each(JoinHandle::abort);
        if calls.load(Ordering::Relaxed) <= overtaken_at {
            break;
        }
    }
    assert_eq!(outcomes.len(), 2);
}

/// The store fails from each request on in turn, and the original goes on before the next attempt.
#[tokio::test(start_paused = true)]
async fn an_interrupted_restore_continues_with_its_hold() {
    let mut continued = 0;
    for fails_from in 0.. {
        let original = ArchivedCluster::tiered().await;
        let first_end = original.log.end().await.unwrap().counter;
        let calls = AtomicU64::new(0);
        let failing = original.store.faulty_client(move || {
            let fails = calls.fetch_add(1, Ordering::Relaxed) >= fails_from;
            Box::pin(async move { fails.then_some(StoreFault::LostRequest) })
        });
        let mut restored = RestoredCluster::blank(&original.store);
        if restored.restore(&failing, RestoreTarget::End).await.is_ok() {
            break;
        }

        original.add("e").await;
        original.wait(MINUTE).await;
        let store = original.store.client();
        let end = restored.restore(&store, RestoreTarget::End).await.unwrap();

        let expected = if end == first_end { "abcd" } else { "abcde" };
        assert_eq!(restored.kept().await, expected, "{fails_from}");
        continued += usize::from(end == first_end);
        original
            .running
            .iter()
            .flatten()
            .for_each(JoinHandle::abort);
    }
    assert!(continued > 0);
}

/// Its units have tombstones in the place of those records.
#[tokio::test(start_paused = true)]
async fn a_restore_that_has_begun_with_a_hold_cannot_copy_all_records() {
    let original = ArchivedCluster::tiered().await;
    let (restored, observer) = (RestoredCluster::blank(&original.store), Observer::silent());
    let run = async |store: &SharedStore, base_url: Option<&str>| {
        let options = RestoreOptions {
            keeps_all: false,
            base_url: base_url.map(str::to_owned),
        };
        let pending = PendingRestore::open(store, RestoreTarget::End, options, &|_, _| ()).await;
        let mut pending = pending.unwrap();
        Box::pin(pending.run(&restored.log, &restored.genesis, &observer)).await
    };
    let log = client(&restored.cluster);
    let fails_after_term_0 = original.store.faulty_client(move || {
        let log = log.clone();
        Box::pin(async move { log.layout().await.ok().map(|_| StoreFault::LostRequest) })
    });
    run(&fails_after_term_0, Some("/a")).await.unwrap_err();

    let refused = run(&original.store.client(), None).await;

    assert!(matches!(refused, Err(RestoreBackupError::BegunWithBase)));
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_may_not_write_copies_all_records() {
    let original = ArchivedCluster::tiered().await;
    let store = (original.store).faulty_client(|| Box::pin(async { Some(StoreFault::ReadOnly) }));
    let mut restored = RestoredCluster::blank(&original.store);

    restored.restore(&store, RestoreTarget::End).await.unwrap();

    assert_eq!(restored.on_units().await, "abcd");
    assert_eq!(restored.base_archive().await, None);
}

/// The offload points name another archive, so this one has no record of them.
#[tokio::test(start_paused = true)]
async fn a_restore_of_a_second_backup_copies_all_records() {
    let (original, second) = (ArchivedCluster::tiered().await, MemoryStore::default());
    let (store, observer) = (second.client(), Observer::silent());
    let taken = backup::take(&original.log, &store, BackupOptions::default(), &observer);
    taken.await.unwrap();
    let mut restored = RestoredCluster::blank(&second);

    restored.restore(&store, RestoreTarget::End).await.unwrap();

    assert_eq!(restored.on_units().await, "abcd");
}

/// TIER-9.
#[tokio::test(start_paused = true)]
async fn an_own_archive_takes_over_only_records_that_it_returns_and_ends_the_hold() {
    let original = ArchivedCluster::tiered().await;
    let mut restored = RestoredCluster::of(&original).await;

    restored.is_damage_due.store(true, Ordering::Relaxed);
    enable(&restored.log, &options("/b")).await.unwrap();
    original.wait(5 * MINUTE).await;

    assert!(!restored.is_damage_due.load(Ordering::Relaxed));
    assert_eq!(restored.base_archive().await, None);
    assert_eq!(original.count_objects(HOLDS), 0);

    original.store.objects().clear();
    restored.restart_archiver();
    assert_eq!(restored.kept().await, "abcd");
    let refused = disable(&restored.log).await;
    assert!(matches!(refused, Err(ArchiveError::HasOnlyCopy { .. })));
}

/// Its first copy has read the old records through the base, so it needs no other archive.
#[tokio::test(start_paused = true)]
async fn the_archive_of_a_restored_cluster_takes_offloads_and_is_a_base_in_turn() {
    let original = ArchivedCluster::tiered().await;
    let first = RestoredCluster::of(&original).await;
    first.log.append_to("e", &[KEPT]).await.unwrap();
    enable(&first.log, &options("/b")).await.unwrap();
    original.wait(2 * MINUTE).await;
    original.store.objects().clear();

    let mut second = RestoredCluster::on(Cluster::another(1), &first.own);
    let store = first.own.client();
    second.restore(&store, RestoreTarget::End).await.unwrap();

    for restored in [first, second] {
        assert_eq!(restored.on_units().await, "x");
        assert_eq!(restored.kept().await, "abcde");
    }
}

/// TIER-9.
#[tokio::test(start_paused = true)]
async fn the_hold_ends_with_the_last_record_that_only_the_base_has() {
    let original = ArchivedCluster::tiered().await;
    let restored = RestoredCluster::of(&original).await;
    let policy = RetentionPolicy::of(&Objects::new(&restored.log));

    policy.trim_stream(KEPT, Position(5)).await.unwrap();
    original.wait(3 * MINUTE).await;
    assert_eq!(restored.kept().await, "xd");
    assert_eq!(restored.issues().await, [""; 0]);

    policy.trim_stream(KEPT, Position(7)).await.unwrap();
    original.wait(3 * MINUTE).await;
    assert_eq!(restored.base_archive().await, None);
    assert_eq!(original.count_objects(HOLDS), 0);
    assert_eq!(original.kept().await, "abcd");
}
