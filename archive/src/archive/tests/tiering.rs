//! Native streams whose old records only the archive has.

use milonga_client::control::transfer::{MirrorCopier, MirrorTrimmer, promote};
use milonga_client::{Entry, Unavailable};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::retention::{
    LocalRetentionError, Retention, RetentionTask, RetentionUpdate, StreamSummary,
};
use milonga_objects::{Cursors, Objects, RetentionPolicy};
use milonga_wire::{LayoutRequest, Request};
use miniature::Fault;

use super::*;

mod cold;
mod restores;

const NOTHING: Retention = Retention {
    age_ms: None,
    bytes: Some(0),
};
const ALL: Span = Span {
    start: Position::FIRST,
    end: Position(u64::MAX),
};

fn letters(entries: &[Entry]) -> String {
    let letter = |entry: &Entry| match &entry.kind {
        EntryKind::Data { payload, .. } => char::from(payload[0]),
        EntryKind::Withheld { .. } => '*',
        EntryKind::Trimmed | EntryKind::Collected => 'x',
        _ => '?',
    };
    entries.iter().map(letter).collect()
}

/// The first letter of each record of `stream`, with `x` for trimmed ones and `?` for lost ones.
async fn read(log: &Log, stream: StreamId) -> Result<String, Unavailable> {
    let end = log.end().await?.counter;
    let entries = log.read_stream(stream, Span::new(ALL.start, end), None);
    Ok(letters(&entries.await?))
}

impl ArchivedCluster {
    /// [`KEPT`] has the records `a` to `d` at the positions 0, 2, 4 and 6, all of them offloaded.
    /// Those of [`SHORT`] lie between them. Trimmed records leave the archive within seconds.
    async fn tiered() -> Self {
        let archived = Self::new();
        let options = ArchiveOptions {
            keep: Some(Duration::from_secs(1)),
            ..options("/a")
        };
        enable(&archived.log, &options).await.unwrap();
        for record in ["a", "b", "c", "d"] {
            archived.add(record).await;
            archived.append("s").await;
        }

        archived.retain_locally(Some(NOTHING)).await;
        archived.wait(MINUTE).await;
        assert_eq!(archived.on_units().await, "x");
        archived
    }

    async fn add(&self, record: &str) -> Position {
        let appended = self.log.append_to(record.to_owned(), &[KEPT]);
        appended.await.unwrap()
    }

    fn policy(&self) -> RetentionPolicy {
        RetentionPolicy::of(&Objects::new(&self.log))
    }

    async fn retain_locally(&self, limits: Option<Retention>) {
        self.policy().retain_locally(KEPT, limits).await.unwrap();
    }

    async fn on_units(&self) -> String {
        read(&self.log.with_archive_reads(false), KEPT)
            .await
            .unwrap()
    }

    async fn kept(&self) -> String {
        read(&self.log, KEPT).await.unwrap()
    }

    async fn summary(&self) -> StreamSummary {
        let all = self.policy().streams().await.unwrap();
        all.into_iter().find(|it| it.stream == KEPT).unwrap()
    }

    /// Runs the retention of a caretaker for `time`.
    async fn run_retention(&self, time: Duration) {
        let task = RetentionTask::new(&Objects::new(&self.log)).run();
        let _ = self.log.host().clock.within(time, task).await;
    }

    /// Starts all archivers again, so that none has anything in its cache.
    fn restart_all(&mut self) {
        for number in 0..3 {
            self.kill(number);
            self.start(number);
        }
    }

    /// The records of [`KEPT`] in a log that is restored from all of `store`.
    async fn restored_from(store: &MemoryStore) -> String {
        let report = backup::verify(&store.client(), VerifyDepth::Contents, &|_, _| ()).await;
        let cluster = Cluster::third();
        let log = restore_onto(&cluster, store, report.unwrap().summary.end);
        let log = log.await.unwrap();

        // Its retention state has the offload points of the original.
        RetentionTask::new(&Objects::new(&log))
            .work()
            .await
            .unwrap();
        read(&log, KEPT).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn every_way_to_read_finds_offloaded_records() {
    let archived = ArchivedCluster::tiered().await;
    archived.retain_locally(None).await;
    let (log, last) = (&archived.log, archived.add("e").await);

    assert_eq!(archived.on_units().await, "xe");
    assert_eq!(archived.kept().await, "abcde");
    let middle = log.read_stream(KEPT, Span::new(Position(1), Position(5)), None);
    assert_eq!(letters(&middle.await.unwrap()), "bc");
    assert_eq!(log.stream_trimmed(KEPT).await.unwrap(), Position::FIRST);

    let first = Span::new(Position::FIRST, Position(8));
    assert_eq!(letters(&log.read_range(first).await.unwrap()), "asbscsds");
    let scattered = [Position(2), Position(3), Position(6), last];
    assert_eq!(letters(&log.read_each(&scattered).await.unwrap()), "bsde");
    assert_eq!(log.skip_trimmed(first).await.unwrap(), Position::FIRST);

    let mut follower = log.follow_stream(KEPT, Position(1));
    let mut followed = vec![];
    while followed.len() < 4 {
        followed.push(follower.next().await.unwrap());
    }
    assert_eq!(letters(&followed), "bcde");

    let summary = archived.summary().await;
    let counts = (summary.records, summary.bytes, summary.offloaded_bytes);
    assert_eq!((counts, summary.trimmed), ((5, 5, 4), Position::FIRST));
}

#[tokio::test(start_paused = true)]
async fn records_leave_the_units_at_their_age_and_are_found_by_their_time() {
    let archived = ArchivedCluster::enabled("").await;
    let limits = Retention {
        age_ms: Some(300_000),
        bytes: None,
    };
    archived.retain_locally(Some(limits)).await;
    // No cursor holds them on the units.
    let cursors = Cursors::of(&Objects::new(&archived.log));
    let moved = cursors.move_to("slow", Position::FIRST, CursorCondition::Always);
    moved.await.unwrap();

    let mut positions = vec![];
    for record in ["a", "b", "c", "d", "e"] {
        positions.push(archived.add(record).await);
        archived.run_retention(2 * MINUTE).await;
    }

    assert_eq!(archived.on_units().await, "xde");
    for position in positions {
        let time_ms = archived.log.read(position).await.unwrap().time_ms();
        let found = archived.log.position_at(time_ms.unwrap()).await.unwrap();
        let from = archived
            .log
            .read_stream(KEPT, Span::new(found, position.next()), None);
        assert_eq!(from.await.unwrap().len(), 1, "{found} for {position}");
    }
    let end = archived.log.end().await.unwrap().counter;
    archived.run_retention(10 * MINUTE).await;
    let idle = archived.log.end().await.unwrap().counter;
    archived.run_retention(10 * MINUTE).await;
    assert!(idle > end);
    assert_eq!(archived.log.end().await.unwrap().counter, idle, "R7");
}

/// TIER-3: the units call these records trimmed, and the archive prunes what is trimmed.
#[tokio::test(start_paused = true)]
async fn the_archive_prunes_trimmed_records_and_no_offloaded_one() {
    let mut archived = ArchivedCluster::tiered().await;

    archived
        .policy()
        .trim_stream(KEPT, Position(3))
        .await
        .unwrap();
    for _ in 0..20 {
        archived.append("s").await;
        archived.run_retention(MINUTE / 4).await;
    }

    archived.restart_all();
    assert_eq!(archived.kept().await, "xcd");
    let first = archived.log.read_range(Span::new(Position(0), Position(5)));
    assert_eq!(letters(&first.await.unwrap()), "xsxsc");
    assert_eq!(
        archived.log.stream_trimmed(KEPT).await.unwrap(),
        Position(3)
    );
    let behind = archived
        .log
        .read_stream(KEPT, Span::new(Position(3), Position(8)), None);
    assert_eq!(letters(&behind.await.unwrap()), "cd");
    assert_eq!(ArchivedCluster::restored_from(&archived.store).await, "xcd");
    assert!(archived.restored(7).await.is_err(), "they were pruned");
}

/// It keeps them for a restore. Here they lie between the offloaded records of another stream.
#[tokio::test(start_paused = true)]
async fn an_archiver_serves_no_trimmed_record_that_it_still_has() {
    let archived = ArchivedCluster::tiered().await;

    let trimmed = archived.policy().trim_stream(SHORT, Position(4)).await;

    let first = archived
        .log
        .read_range(Span::new(Position(0), trimmed.unwrap().plus(2)));
    assert_eq!(letters(&first.await.unwrap()), "axbxcs");
}

/// TIER-3. So it is if the record of an offload is declared lost. Found by review: that point was
/// taken for a trim, of the stream's whole history.
#[tokio::test(start_paused = true)]
async fn a_point_of_the_units_above_the_offload_point_deletes_nothing() {
    let mut archived = ArchivedCluster::tiered().await;
    archived.retain_locally(None).await;
    let (stream, to) = (KEPT, archived.add("e").await.next());
    archived.catch_up().await;

    archived
        .log
        .trim_streams(&[StreamTrim { stream, to }])
        .await
        .unwrap();
    archived.wait(5 * MINUTE).await;
    assert_eq!(archived.kept().await, "abcdx");
    assert_eq!(
        archived.log.stream_trimmed(KEPT).await.unwrap(),
        Position::FIRST
    );

    archived.retain_locally(Some(NOTHING)).await;
    archived.wait(MINUTE).await;
    archived.restart_all();
    assert_eq!(archived.kept().await, "abcde");
}

/// GC-10. Found by review: the archive keeps deleted records for longer than the log keeps their
/// trim point.
#[tokio::test(start_paused = true)]
async fn a_stream_that_was_deleted_and_forgotten_begins_with_its_new_records() {
    let archived = ArchivedCluster::enabled("kk").await;
    let policy = archived.policy();
    let (stream, to) = (KEPT, policy.delete_stream(KEPT).await.unwrap());
    archived.catch_up().await;
    let trims = vec![StreamTrim { stream, to }];
    assert_eq!(archived.log.forget_streams(&trims).await.unwrap(), [KEPT]);
    policy
        .update(&RetentionUpdate::Forget(trims))
        .await
        .unwrap();

    archived.add("a").await;
    archived.retain_locally(Some(NOTHING)).await;
    archived.wait(MINUTE).await;

    assert_eq!(archived.kept().await.trim_start_matches('x'), "a");
    assert_eq!(archived.on_units().await, "x");
}

/// Found by review: its repair asked the archive about a tombstone, and so met the same damage.
#[tokio::test(start_paused = true)]
async fn a_damaged_chunk_without_offloaded_records_is_repaired_in_a_tiered_archive() {
    let archived = ArchivedCluster::enabled("ss").await;
    let first = archived.store.objects().clone();
    archived
        .policy()
        .trim_stream(SHORT, Position(1))
        .await
        .unwrap();
    archived.add("a").await;
    archived.retain_locally(Some(NOTHING)).await;
    archived.wait(MINUTE).await;

    let is_kept = |name: &String| !name.starts_with(CHUNKS) || !first.contains_key(name);
    archived.store.objects().retain(|name, _| is_kept(name));

    let read = archived.log.read_range(Span::new(Position(0), Position(2)));
    assert_eq!(letters(&read.await.unwrap()), "xs");
    let verified = verify(&archived.log, &|_, _| ()).await.unwrap();
    assert!(verified.damaged_chunks > 0);
    assert_eq!(archived.report().await.irreparable_chunks, 0);
}

#[tokio::test(start_paused = true)]
async fn an_archive_that_has_come_back_older_serves_what_it_has() {
    let mut archived = ArchivedCluster::tiered().await;
    let older = archived.store.objects().clone();
    archived.add("e").await;
    archived.wait(MINUTE).await;

    *archived.store.objects() = older;
    archived.restart_all();

    let end = archived.log.end().await.unwrap().counter;
    let mut reader = (archived.log).stream_reader(KEPT, Span::new(ALL.start, end), None);
    assert_eq!(letters(&reader.next().await.unwrap().unwrap()), "abcd");
    let error = reader.next().await.unwrap_err().to_string();
    assert!(error.contains("bring its newest objects back"), "{error}");
}

/// TIER-3.
#[tokio::test(start_paused = true)]
async fn a_mirror_gets_offloaded_records_and_keeps_them_when_it_is_promoted() {
    let archived = ArchivedCluster::new();
    let copy = Cluster::another(1);
    let (source, mirror) = (&archived.log, &client(&copy));
    enable(source, &options("/a")).await.unwrap();
    archived.append("kskk").await;
    archived.retain_locally(Some(NOTHING)).await;
    archived.wait(MINUTE).await;
    archived
        .policy()
        .trim_stream(KEPT, Position(1))
        .await
        .unwrap();

    let mut copier = MirrorCopier::begin(source, mirror, false).await.unwrap();
    let copying = async { while copier.copy().await.is_ok() {} };
    source
        .host()
        .clock
        .within(MINUTE, copying)
        .await
        .unwrap_err();
    MirrorTrimmer::default().trim(source, mirror).await.unwrap();
    promote(mirror, Some(source)).await.unwrap();
    RetentionTask::new(&Objects::new(mirror))
        .work()
        .await
        .unwrap();

    assert_eq!(read(mirror, KEPT).await.unwrap(), "xkk");
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_size_counts_the_records_in_both_places() {
    let archived = ArchivedCluster::enabled("").await;
    let bytes = |bytes| Retention {
        age_ms: None,
        bytes: Some(bytes),
    };
    archived.retain_locally(Some(bytes(2))).await;
    let policy = archived.policy();
    policy.retain_stream(KEPT, Some(bytes(5))).await.unwrap();

    for record in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        archived.add(record).await;
        archived.run_retention(MINUTE).await;
    }

    assert_eq!(archived.on_units().await, "xgh");
    assert_eq!(archived.kept().await, "xdefgh");
}

#[tokio::test(start_paused = true)]
async fn a_trim_of_the_log_spares_an_offloaded_stream_that_is_kept_and_takes_any_other() {
    let archived = ArchivedCluster::tiered().await;
    let policy = archived.policy();
    policy
        .retain_stream(KEPT, Some(Retention::default()))
        .await
        .unwrap();
    assert_eq!(
        policy.trim(Position(5)).await.unwrap().trimmed,
        Position::FIRST
    );

    policy.retain_stream(KEPT, None).await.unwrap();
    assert_eq!(policy.trim(Position(5)).await.unwrap().trimmed, Position(5));

    assert_eq!(archived.kept().await, "xd");
    archived.run_retention(MINUTE).await;
    assert_eq!(archived.summary().await.trimmed, Position(5));
}

/// TIER-3.
#[tokio::test(start_paused = true)]
async fn another_backup_is_a_second_copy_of_offloaded_records() {
    let archived = ArchivedCluster::tiered().await;
    let second = MemoryStore::default();
    let options = BackupOptions {
        drop_trimmed: true,
        ..BackupOptions::default()
    };
    let back_up = async || {
        let store = second.client();
        backup::take(&archived.log, &store, options, &Observer::silent())
            .await
            .unwrap();
        ArchivedCluster::restored_from(&second).await
    };

    archived
        .policy()
        .trim_stream(KEPT, Position(1))
        .await
        .unwrap();
    assert_eq!(back_up().await, "xbcd");

    archived.add("e").await;
    archived
        .policy()
        .trim_stream(KEPT, Position(3))
        .await
        .unwrap();
    archived.wait(MINUTE).await;
    assert_eq!(back_up().await, "xcde");
}

#[tokio::test(start_paused = true)]
async fn a_failing_store_costs_only_reads_of_offloaded_records() {
    for health in [StoreHealth::Refusing, StoreHealth::Hanging] {
        let mut archived = ArchivedCluster::tiered().await;
        archived.set_health(&[0, 1, 2], health);
        archived.restart_all();
        let log = &archived.log.with_deadline(MINUTE);

        let recent = archived.add("e").await;
        let short = StreamTrim {
            stream: SHORT,
            to: recent,
        };
        log.trim_streams(&[short]).await.unwrap();
        archived.wait(MINUTE).await;

        let error = read(log, KEPT).await.unwrap_err();
        assert!(
            matches!(error, Unavailable::Archive(_)) && error.is_retryable(),
            "{error}"
        );
        let rest = log.read_stream(KEPT, Span::new(Position(7), recent.next()), None);
        assert_eq!(letters(&rest.await.unwrap()), "e");
        assert_eq!(read(log, SHORT).await.unwrap(), "x");
        assert_eq!(log.stream_trimmed(KEPT).await.unwrap(), Position::FIRST);
        assert_eq!(archived.on_units().await, "xe");

        archived.set_health(&[1], StoreHealth::Well);
        archived.wait(2 * MINUTE).await;
        assert_eq!(read(log, KEPT).await.unwrap(), "abcde");
        assert_eq!(archived.on_units().await, "x");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_through_five_seconds_of_refusals() {
    let mut archived = ArchivedCluster::tiered().await;
    archived.set_health(&[0, 1, 2], StoreHealth::Refusing);
    archived.restart_all();
    let recovery = async {
        archived.wait(Duration::from_secs(5)).await;
        archived.set_health(&[0, 1, 2], StoreHealth::Well);
    };

    let (kept, ()) = tokio::join!(biased; archived.kept(), recovery);

    assert_eq!(kept, "abcd");
}

#[tokio::test(start_paused = true)]
async fn a_read_goes_to_another_archiver_and_never_calls_records_trimmed_without_one() {
    let mut archived = ArchivedCluster::tiered().await;

    for number in 0..3 {
        assert_eq!(archived.kept().await, "abcd");
        archived.kill(number);
    }

    let error = read(&archived.log, KEPT).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

/// TIER-7.
#[tokio::test(start_paused = true)]
async fn no_read_asks_an_archiver_in_a_cluster_without_a_local_retention() {
    let archived = ArchivedCluster::enabled("sk").await;
    let (stream, to) = (KEPT, Position(2));
    archived
        .log
        .trim_streams(&[StreamTrim { stream, to }])
        .await
        .unwrap();
    archived.wait(MINUTE).await;

    archived.cluster.rule(|_, request| {
        let is_read = matches!(request, Request::Layout(LayoutRequest::ReadArchive { .. }));
        is_read.then_some(Fault::Down)
    });

    assert_eq!(archived.kept().await, "x");
    assert!(archived.log.read(Position(1)).await.unwrap().is_trimmed());
}

#[tokio::test(start_paused = true)]
async fn a_lost_chunk_is_a_named_loss_until_it_is_put_back() {
    let mut archived = ArchivedCluster::tiered().await;
    let intact = archived.store.objects().clone();
    archived.damage_chunks(1);
    archived.restart_all();

    assert_eq!(archived.kept().await, "?");
    assert_eq!(
        letters(&[archived.log.read(Position(2)).await.unwrap()]),
        "?"
    );
    archived.wait(MINUTE).await;
    let name = archived.report().await.unreadable.unwrap();
    assert!(name.starts_with("`chunks/"), "{name}");
    assert_eq!(archived.issues().await, ["archive-damaged"]);

    // A repair would store the tombstones of the units.
    assert_eq!(
        verify(&archived.log, &|_, _| ()).await.unwrap().lost_chunks,
        1
    );
    let chunks = intact
        .into_iter()
        .filter(|(name, _)| name.starts_with(CHUNKS));
    archived.store.objects().extend(chunks);
    archived.wait(MINUTE).await;
    assert_eq!(archived.kept().await, "abcd");
    verify(&archived.log, &|_, _| ()).await.unwrap();
    assert_eq!(archived.issues().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_emptied_place_is_an_error_and_no_loss() {
    let mut archived = ArchivedCluster::tiered().await;

    archived.store.objects().clear();
    archived.restart_all();

    let error = read(&archived.log, KEPT).await.unwrap_err();
    assert!(
        error.to_string().contains("check that it is mounted"),
        "{error}"
    );
}

/// TIER-1.
#[tokio::test(start_paused = true)]
async fn a_damaged_chunk_is_copied_again_before_the_units_drop_its_records() {
    let mut archived = ArchivedCluster::tiered().await;
    archived.retain_locally(None).await;
    archived.add("e").await;
    archived.catch_up().await;
    let before = archived.store.objects().clone();
    let newest = before.keys().rfind(|it| it.starts_with(CHUNKS)).unwrap();
    archived.store.objects().remove(newest);

    archived.retain_locally(Some(NOTHING)).await;
    archived.wait(MINUTE).await;

    assert_eq!(archived.on_units().await, "x");
    archived.restart_all();
    assert_eq!(archived.kept().await, "abcde");
}

/// TIER-1.
#[tokio::test(start_paused = true)]
async fn a_failure_of_any_call_delays_an_offload_and_loses_nothing() {
    let mut archived = ArchivedCluster::tiered().await;
    for call in 0..30 {
        archived.add("e").await;
        let at = archived.calls.load(Ordering::Relaxed) + call;

        archived.set_health(&[0, 1, 2], StoreHealth::RefusingOnly(at));
        archived.wait(MINUTE / 2).await;

        assert_eq!(archived.on_units().await, "x", "call {call}");
    }

    archived.set_health(&[0, 1, 2], StoreHealth::Well);
    archived.restart_all();
    assert_eq!(archived.kept().await, "abcd".to_owned() + &"e".repeat(30));
}

/// TIER-4.
#[tokio::test(start_paused = true)]
async fn the_archive_is_disabled_only_once_no_record_needs_it() {
    let archived = ArchivedCluster::tiered().await;

    let refused = disable(&archived.log).await.unwrap_err();
    assert!(matches!(
        refused,
        ArchiveError::HasOnlyCopy {
            streams: 1,
            bytes: 4,
            ..
        }
    ));
    assert!(refused.to_string().contains(&KEPT.to_string()), "{refused}");
    archived.retain_locally(None).await;
    assert_eq!(archived.kept().await, "abcd");

    archived
        .policy()
        .trim_stream(KEPT, Position(7))
        .await
        .unwrap();
    disable(&archived.log).await.unwrap();
    archived.add("e").await;
    archived.wait(MINUTE).await;

    assert!(!archived.has_archive().await);
    assert_eq!(archived.kept().await, "xe");
    let refused = archived.policy().retain_locally(SHORT, Some(NOTHING)).await;
    assert!(matches!(refused, Err(LocalRetentionError::NoArchive)));

    enable(&archived.log, &options("/a")).await.unwrap();
    archived.retain_locally(Some(NOTHING)).await;
    archived.wait(MINUTE).await;
    assert_eq!(
        (archived.on_units().await, archived.kept().await),
        ("x".into(), "xe".into())
    );
}

/// Without the archive, the stream would silently keep all its records on the disks.
#[tokio::test(start_paused = true)]
async fn the_archive_is_not_disabled_under_a_stream_that_has_offloaded_nothing_yet() {
    let archived = ArchivedCluster::enabled("").await;
    archived.retain_locally(Some(NOTHING)).await;

    let refused = disable(&archived.log).await.unwrap_err().to_string();

    assert!(refused.contains(&KEPT.to_string()), "{refused}");
    archived.retain_locally(None).await;
    disable(&archived.log).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_deleted_stream_takes_its_offloaded_records_with_it() {
    let archived = ArchivedCluster::tiered().await;

    archived.policy().delete_stream(KEPT).await.unwrap();
    archived.add("e").await;
    archived.wait(MINUTE).await;

    assert_eq!(
        (archived.on_units().await, archived.kept().await),
        ("xe".into(), "xe".into())
    );
    assert!(archived.log.offloaded_streams().await.unwrap().is_empty());
}

/// AUTH-40.
#[tokio::test(start_paused = true)]
async fn an_archiver_sends_a_record_only_to_those_who_may_read_all_its_streams() {
    let archived = ArchivedCluster::enabled("").await;
    let [own, other] = ["own", "other"].map(StreamId::of_name);
    for (record, streams) in [("a", &[own][..]), ("b", &[other]), ("c", &[other, own])] {
        archived.log.append_to(record, streams).await.unwrap();
    }
    for stream in [own, other] {
        archived
            .policy()
            .retain_locally(stream, Some(NOTHING))
            .await
            .unwrap();
    }
    archived.wait(MINUTE).await;
    let (host, caller) = (archived.cluster).connect_limited(Role::Reader, vec!["own".to_owned()]);
    let limited = Log::new(
        host,
        caller,
        vec![archived.cluster.address()],
        Options::default(),
    );

    let first = Span::new(Position::FIRST, Position(3));
    let on_units = limited.with_archive_reads(false).read_range(first).await;
    assert_eq!(letters(&on_units.unwrap()), "xxx");
    assert_eq!(letters(&limited.read_range(first).await.unwrap()), "a**");
    assert_eq!(read(&limited, own).await.unwrap(), "a*");
    let refused = limited.read_offloaded(other, &[Position(1)]).await;
    assert!(
        matches!(refused, Err(Unavailable::Refused(..))),
        "{refused:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_requests_for_an_offload_do_not_grow_with_the_streams() {
    let mut calls = vec![];
    for count in [2, 200] {
        let archived = ArchivedCluster::enabled("").await;
        let policy = archived.policy();
        let streams: Vec<_> = (0..count)
            .map(|it| StreamId::of_name(&it.to_string()))
            .collect();
        for stream in &streams {
            policy.retain_locally(*stream, Some(NOTHING)).await.unwrap();
        }
        archived.wait(MINUTE).await;
        let before = archived.calls.load(Ordering::Relaxed);

        for stream in streams.iter().cycle().take(200) {
            archived
                .log
                .append_to(vec![7; 10_000], &[*stream])
                .await
                .unwrap();
        }
        archived.wait(MINUTE).await;

        assert_eq!(archived.log.offloaded_streams().await.unwrap().len(), count);
        calls.push(archived.calls.load(Ordering::Relaxed) - before);
    }
    assert!(calls[1] <= calls[0] + 5, "{calls:?}");
}
