//! Archivers beside the layout servers of a log in memory, whose stores fail as a test says.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::control::archive::ArchiveChangeError;
use milonga_client::{EntryKind, Log, Options, Position, Role, Span, StreamId, StreamTrim};
use milonga_host::Clock;
use milonga_host::sync::Mutex;
use milonga_node::status::ClusterStatus;
use milonga_wire::ArchiverState::{self, Active, Failed, Standby};
use miniature::Cluster;
use tokio::task::JoinHandle;

use super::*;
use crate::Observer;
use crate::backup::packed_tests::keys;
use crate::backup::tests::{KEPT, SHORT, client, restore_onto};
use crate::backup::{
    self, BackupKeys, BackupOptions, CHUNKS, MemoryStore, OpenBackupError, StoreFault, VerifyDepth,
};

mod idle;
mod tiering;

const MINUTE: Duration = Duration::from_secs(60);

/// The store as one machine sees it.
#[derive(Clone)]
struct Mount {
    store: MemoryStore,
    keys: Option<BackupKeys>,
    health: StoreHealth,
}

#[derive(Clone, Copy)]
enum StoreHealth {
    Well,
    Refusing,
    Hanging,
    /// It loses all objects before the call with this number.
    EmptiedAt(u64),
    /// It refuses the call with this number.
    RefusingOnly(u64),
    /// It takes this time for each call.
    Slow(Duration),
}

/// A log with three layout servers, and an archiver beside each.
struct ArchivedCluster {
    cluster: Cluster,
    log: Log,
    store: MemoryStore,
    mounts: [Arc<Mutex<Mount>>; 3],
    calls: Arc<AtomicU64>,
    running: [Option<JoinHandle<()>>; 3],
}

fn options(url: &str) -> ArchiveOptions {
    ArchiveOptions {
        url: url.to_owned(),
        is_encrypted: false,
        keep: None,
        interval: None,
    }
}

impl ArchivedCluster {
    fn new() -> Self {
        let (cluster, store) = (
            Cluster::with_writes(1, 1, 1, 3, true),
            MemoryStore::default(),
        );
        let mount = Mount {
            store: store.clone(),
            keys: None,
            health: StoreHealth::Well,
        };
        let mut archived = Self {
            log: client(&cluster),
            cluster,
            store,
            mounts: [(); 3].map(|()| Arc::new(Mutex::new(mount.clone()))),
            calls: Arc::default(),
            running: [None, None, None],
        };
        (0..3).for_each(|number| archived.start(number));
        archived
    }

    async fn enabled(records: &str) -> Self {
        let archived = Self::new();
        archived.append(records).await;
        enable(&archived.log, &options("/a")).await.unwrap();
        archived.catch_up().await;
        archived
    }

    fn start(&mut self, number: usize) {
        let (host, caller) = self.cluster.connect(Role::Control);
        let log = Log::new(
            host,
            caller,
            vec![self.cluster.address()],
            Options::default(),
        );
        let (mount, calls) = (Arc::clone(&self.mounts[number]), Arc::clone(&self.calls));
        let open = Arc::new(move |_: &str| {
            let Mount { store, keys, .. } = mount.lock().clone();
            let (mount, calls) = (Arc::clone(&mount), Arc::clone(&calls));
            let store = store.clone().faulty_client(move || {
                let call = calls.fetch_add(1, Ordering::Relaxed);
                match mount.lock().health {
                    StoreHealth::EmptiedAt(at) if at == call => {
                        store.objects().clear();
                        Box::pin(async { None })
                    }
                    StoreHealth::RefusingOnly(at) if at == call => {
                        Box::pin(async { Some(StoreFault::LostRequest) })
                    }
                    StoreHealth::Well
                    | StoreHealth::EmptiedAt(_)
                    | StoreHealth::RefusingOnly(_) => Box::pin(async { None }),
                    StoreHealth::Refusing => Box::pin(async { Some(StoreFault::LostRequest) }),
                    StoreHealth::Slow(time) => Box::pin(async move {
                        Clock::real().sleep(time).await;
                        None
                    }),
                    StoreHealth::Hanging => Box::pin(std::future::pending()),
                }
            });
            Ok(store.with_keys(keys))
        });

        let server = format!("l-{number}").parse().unwrap();
        let reports = self.cluster.report_lists().swap_remove(number);
        let archiver = Archiver::new(&log, server, reports, open);
        self.running[number] = Some(tokio::spawn(archiver.run()));
    }

    fn kill(&mut self, number: usize) {
        self.running[number].take().unwrap().abort();
    }

    fn set_health(&self, numbers: &[usize], health: StoreHealth) {
        for number in numbers {
            self.mounts[*number].lock().health = health;
        }
    }

    /// Appends a record of [`SHORT`] for each `s`, and one of [`KEPT`] for each `k`.
    async fn append(&self, records: &str) {
        for record in records.chars() {
            let stream = if record == 's' { SHORT } else { KEPT };
            let appended = self.log.append_to(record.to_string(), &[stream]).await;
            appended.unwrap();
        }
    }

    async fn wait(&self, time: Duration) {
        self.log.host().clock.sleep(time).await;
    }

    async fn catch_up(&self) -> ArchiveReport {
        catch_up(&self.log, &|_, _| ()).await.unwrap()
    }

    async fn report(&self) -> ArchiveReport {
        let newest = self.log.newest_layout().await.unwrap();
        ArchiveReport::of(&self.log, &newest.layout).await.unwrap()
    }

    async fn states(&self) -> Vec<Option<ArchiverState>> {
        let archivers = self.report().await.archivers;
        archivers.iter().map(|it| it.state).collect()
    }

    async fn active(&self) -> usize {
        let states = self.states().await;
        let active: Vec<_> = (0..3).filter(|it| states[*it] == Some(Active)).collect();
        assert_eq!(active.len(), 1, "{states:?}");
        active[0]
    }

    async fn issues(&self) -> Vec<&'static str> {
        let issues = ClusterStatus::of(&self.log).await.unwrap().issues;
        let codes = issues.iter().map(|it| it.code);
        codes.filter(|it| it.starts_with("archive")).collect()
    }

    /// The records of a log that is restored up to `end`, with `x` for those that are trimmed.
    async fn restored(&self, end: u64) -> Result<String, OpenBackupError> {
        let cluster = Cluster::third();
        let log = restore_onto(&cluster, &self.store, end).await?;
        let entries = log.read_range(Span::new(Position::FIRST, Position(end)));
        let letter = |entry: &milonga_client::Entry| match &entry.kind {
            EntryKind::Data { payload, .. } => char::from(payload[0]),
            EntryKind::Trimmed => 'x',
            _ => '?',
        };
        Ok(entries.await.unwrap().iter().map(letter).collect())
    }

    /// Changes all bytes of the `count` oldest chunks.
    fn damage_chunks(&self, count: usize) {
        let mut objects = self.store.objects();
        let chunks = objects
            .iter_mut()
            .filter(|(name, _)| name.starts_with(CHUNKS));
        for (_, bytes) in chunks.take(count) {
            *bytes = bytes.iter().map(|it| !it).collect();
        }
    }

    async fn has_archive(&self) -> bool {
        let newest = self.log.newest_layout().await.unwrap();
        newest.layout.archive.is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn one_archiver_copies_by_itself_and_an_idle_log_stays_idle() {
    let archived = ArchivedCluster::enabled("sk").await;
    archived.append("ks").await;

    archived.wait(MINUTE / 4).await;

    assert_eq!(archived.restored(4).await.unwrap(), "skks");
    let (term, objects) = (
        archived.cluster.layout().term,
        archived.store.objects().clone(),
    );
    let (active, calls) = (
        archived.active().await,
        archived.calls.load(Ordering::Relaxed),
    );
    archived.wait(10 * MINUTE).await;
    assert_eq!(archived.active().await, active);
    assert_eq!(archived.log.end().await.unwrap().counter, Position(4));
    assert_eq!(archived.cluster.layout().term, term);
    assert_eq!(*archived.store.objects(), objects);
    assert!(archived.calls.load(Ordering::Relaxed) - calls < 20);
    assert!(archived.report().await.lag_ms < Some(11_000));
}

#[tokio::test(start_paused = true)]
async fn the_role_moves_when_its_archiver_dies_and_stays_when_that_returns() {
    let mut archived = ArchivedCluster::enabled("sk").await;
    let first = archived.active().await;

    archived.kill(first);
    archived.append("k").await;
    archived.wait(Duration::from_secs(5)).await;

    assert_eq!(archived.restored(3).await.unwrap(), "skk");
    let second = archived.active().await;
    archived.start(first);
    archived.wait(MINUTE).await;
    assert_eq!(archived.active().await, second);
    assert_eq!(archived.states().await[first], Some(Standby));
}

#[tokio::test(start_paused = true)]
async fn the_role_leaves_a_machine_whose_store_fails_or_hangs() {
    for health in [StoreHealth::Refusing, StoreHealth::Hanging] {
        let archived = ArchivedCluster::enabled("sk").await;
        let first = archived.active().await;

        archived.set_health(&[first], health);
        archived.append("k").await;
        archived.wait(MINUTE + MINUTE / 2).await;

        assert_eq!(archived.restored(3).await.unwrap(), "skk");
        assert_eq!(archived.states().await[first], Some(Failed));
        assert_eq!(archived.issues().await, ["archive-failing"]);
        archived.set_health(&[first], StoreHealth::Well);
        archived.wait(2 * MINUTE).await;
        assert_eq!(archived.issues().await, [""; 0]);
    }
}

/// The lag outlasts the archiver that has measured it, and exchanges of it lose no time.
#[tokio::test(start_paused = true)]
async fn the_lag_grows_through_an_outage_of_the_store_and_ends_with_it() {
    let mut archived = ArchivedCluster::enabled("sk").await;
    archived.wait(MINUTE).await;
    let first = archived.active().await;

    archived.set_health(&[0, 1, 2], StoreHealth::Refusing);
    archived.kill(first);
    archived.append("k").await;
    archived.wait(10 * MINUTE).await;

    let report = archived.report().await;
    assert_eq!(report.end, Some(2));
    assert!(
        (600_000..615_000).contains(&report.lag_ms.unwrap()),
        "{report:?}"
    );
    assert_eq!(
        archived.issues().await,
        ["archive-failing", "archive-behind"]
    );
    let stalled = catch_up(&archived.log, &|_, _| ()).await.unwrap_err();
    assert!(stalled.to_string().contains("does not answer"), "{stalled}");

    archived.set_health(&[0, 1, 2], StoreHealth::Well);
    assert_eq!(archived.catch_up().await.end, Some(3));
}

/// ARCHIVE-1: each machine has a folder of its own at that path.
#[tokio::test(start_paused = true)]
async fn a_place_that_the_machines_do_not_share_is_refused() {
    let archived = ArchivedCluster::new();
    archived.mounts[2].lock().store = MemoryStore::default();

    let refused = enable(&archived.log, &options("/a")).await.unwrap_err();

    assert!(
        refused.to_string().contains("mounted on all machines"),
        "{refused}"
    );
    assert!(!archived.has_archive().await);
}

/// ARCHIVE-1: the folder is unmounted before each request of a round in turn.
#[tokio::test(start_paused = true)]
async fn a_place_that_is_emptied_at_any_step_gets_no_new_archive() {
    for step in 0..12 {
        let archived = ArchivedCluster::enabled("sk").await;
        archived.wait(Duration::from_secs(1)).await;
        let emptied = StoreHealth::EmptiedAt(archived.calls.load(Ordering::Relaxed) + step);

        archived.set_health(&[0, 1, 2], emptied);
        archived.append("k").await;
        archived.wait(MINUTE).await;

        // A copy into the empty folder is noticed at once, and a later loss at the next change.
        if archived.store.objects().is_empty() {
            archived.append("k").await;
            archived.wait(MINUTE).await;
        }
        assert_eq!(archived.states().await, [Some(Failed); 3], "{step}");
        archived.store.objects().clear();
        disable(&archived.log).await.unwrap();
        enable(&archived.log, &options("/a")).await.unwrap();
        archived.catch_up().await;
        assert_eq!(archived.restored(3).await.unwrap(), "skk");
    }
}

#[tokio::test(start_paused = true)]
async fn an_archive_is_encrypted_by_all_machines_or_by_none() {
    let archived = ArchivedCluster::new();
    let encrypted = ArchiveOptions {
        is_encrypted: true,
        ..options("/a")
    };
    let refusal = async |options| {
        enable(&archived.log, options)
            .await
            .unwrap_err()
            .to_string()
    };
    let plain = options("/a");

    assert!(refusal(&encrypted).await.contains("start this server with"));
    for mount in &archived.mounts {
        mount.lock().keys = Some(keys(&[1]));
    }
    assert!(refusal(&plain).await.contains("with --encrypt"));
    assert!(archived.store.objects().is_empty());

    archived.mounts[2].lock().keys = Some(keys(&[2]));
    assert!(
        refusal(&encrypted)
            .await
            .contains("is encrypted with the key")
    );
}

#[tokio::test(start_paused = true)]
async fn enabling_again_changes_the_options_but_not_the_place() {
    let archived = ArchivedCluster::enabled("sk").await;
    let shorter = ArchiveOptions {
        keep: Some(MINUTE),
        ..options("/a")
    };

    let other = enable(&archived.log, &options("/b")).await;
    enable(&archived.log, &shorter).await.unwrap();
    archived.catch_up().await;

    assert!(matches!(
        other,
        Err(ArchiveError::Change(ArchiveChangeError::Occupied(_)))
    ));
    let store = archived.store.client();
    let found = backup::verify(&store, VerifyDepth::Sizes, &|_, _| ()).await;
    assert_eq!(found.unwrap().summary.keep_ms, 60_000);

    // A failure must not disable an archive that was there before.
    archived.set_health(&[0, 1, 2], StoreHealth::Refusing);
    archived.wait(MINUTE).await;
    let report = enable(&archived.log, &shorter).await.unwrap();
    assert_eq!(report.failures().len(), 1);
    assert!(archived.has_archive().await);
}

/// BACKUP-2: after a trim by mistake, or of another log, that backup is the only copy.
#[tokio::test(start_paused = true)]
async fn an_earlier_backup_becomes_the_archive_only_if_it_can_be_continued() {
    for is_trimmed in [false, true] {
        let archived = ArchivedCluster::new();
        archived.append("sk").await;
        let (store, observer) = (archived.store.client(), Observer::silent());
        let taken = backup::take(&archived.log, &store, BackupOptions::default(), &observer);
        let identity = taken.await.unwrap().identity;
        archived.append("kk").await;
        if is_trimmed {
            archived.log.trim(Position(3)).await.unwrap();
        }

        let enabled = enable(&archived.log, &options("/a")).await;

        assert_eq!(enabled.is_err(), is_trimmed, "{enabled:?}");
        let noted = archived.cluster.layout().archive.map(|it| it.identity);
        assert_eq!(noted, (!is_trimmed).then_some(Some(identity)));
        assert_eq!(archived.restored(2).await.unwrap(), "sk");
    }
}

/// ARCHIVE-2, H39: the stream `gone` has its only record in the gap, and must not look new.
#[tokio::test(start_paused = true)]
async fn a_trim_of_the_whole_log_during_an_outage_leaves_a_gap_and_no_more() {
    let archived = ArchivedCluster::enabled("sk").await;
    let gone = StreamId::of_name("gone");
    archived.set_health(&[0, 1, 2], StoreHealth::Refusing);
    archived.log.append_to("g", &[gone]).await.unwrap();
    archived.append("kkss").await;
    archived.wait(MINUTE).await;

    archived.log.trim(Position(5)).await.unwrap();
    archived.set_health(&[0, 1, 2], StoreHealth::Well);
    archived.catch_up().await;

    assert_eq!(archived.restored(2).await.unwrap(), "sk");
    assert_eq!(archived.restored(7).await.unwrap(), "xxxxxss");
    for end in 3..7 {
        let refused = archived.restored(end).await;
        assert!(
            matches!(refused, Err(OpenBackupError::Inconsistent(_))),
            "{end}: {refused:?}"
        );
    }
    let cluster = Cluster::third();
    let restored = restore_onto(&cluster, &archived.store, 7).await.unwrap();
    assert_eq!(
        restored.end_of(&[gone, KEPT]).await.unwrap().streams,
        archived.log.end_of(&[gone, KEPT]).await.unwrap().streams
    );
}

/// A writer finds such damage by itself only in the newest chunk.
#[tokio::test(start_paused = true)]
async fn a_verification_repairs_changed_bytes_in_an_older_chunk() {
    let archived = ArchivedCluster::enabled("sk").await;
    archived.append("k").await;
    archived.catch_up().await;
    archived.damage_chunks(1);

    let verified = verify(&archived.log, &|_, _| ()).await.unwrap();

    assert_eq!((verified.damaged_chunks, verified.lost_chunks), (1, 0));
    assert_eq!(archived.restored(3).await.unwrap(), "skk");
}

#[tokio::test(start_paused = true)]
async fn a_verification_repairs_what_the_log_still_has_and_names_the_rest() {
    let archived = ArchivedCluster::enabled("sk").await;
    let verify_damaged = async || {
        archived.damage_chunks(usize::MAX);
        let verified = verify(&archived.log, &|_, _| ()).await.unwrap();
        (verified.damaged_chunks, verified.lost_chunks)
    };
    let intact = verify(&archived.log, &|_, _| ()).await.unwrap();
    assert_eq!(intact.damaged_chunks, 0);

    assert_eq!(verify_damaged().await, (1, 0));
    assert_eq!(archived.restored(2).await.unwrap(), "sk");

    let trim = StreamTrim {
        stream: SHORT,
        to: Position(1),
    };
    archived.log.trim_streams(&[trim]).await.unwrap();
    assert_eq!(verify_damaged().await, (1, 1));
    assert_eq!(archived.report().await.gaps, 1);

    archived.log.trim(Position(2)).await.unwrap();
    assert_eq!(verify_damaged().await, (1, 1));
    assert_eq!(archived.issues().await, ["archive-damaged"]);
}

/// Regression: the request went from one archiver to the next, and made each of them fail.
#[tokio::test(start_paused = true)]
async fn a_verification_that_fails_leaves_the_copies_going() {
    let archived = ArchivedCluster::enabled("sk").await;
    archived.wait(MINUTE / 4).await;
    let active = archived.active().await;
    let oldest = archived
        .store
        .objects()
        .keys()
        .find(|name| name.starts_with(CHUNKS))
        .cloned();
    archived.store.set_cold(oldest.into_iter().collect());

    let failed = verify(&archived.log, &|_, _| ()).await;

    assert!(
        matches!(failed, Err(ArchiveError::Unverified(_))),
        "{failed:?}"
    );
    assert_eq!(archived.active().await, active);
    assert!(archived.report().await.failures().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_can_be_enabled() {
    let archived = ArchivedCluster::new();
    archived.set_health(&[0, 1, 2], StoreHealth::Slow(Duration::from_secs(9)));

    enable(&archived.log, &options("/a")).await.unwrap();

    assert!(archived.has_archive().await);
}

/// The positions of a copy stand still for as long as its uploads take.
#[tokio::test(start_paused = true)]
async fn a_command_waits_for_a_slow_copy() {
    let archived = ArchivedCluster::enabled("sk").await;
    archived.set_health(&[0, 1, 2], StoreHealth::Slow(Duration::from_secs(9)));
    archived.append("k").await;

    assert_eq!(archived.catch_up().await.end, Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_disabled_archive_is_left_alone() {
    let archived = ArchivedCluster::enabled("sk").await;

    let last = disable(&archived.log).await.unwrap();
    archived.append("k").await;
    archived.wait(Duration::from_secs(3)).await;
    let calls = archived.calls.load(Ordering::Relaxed);
    archived.wait(10 * MINUTE).await;

    assert_eq!(last.unwrap().end, Some(2));
    assert_eq!(archived.calls.load(Ordering::Relaxed), calls);
    assert!(disable(&archived.log).await.unwrap().is_none());
    let refused = verify(&archived.log, &|_, _| ()).await;
    assert!(matches!(refused, Err(ArchiveError::Disabled)));
}
