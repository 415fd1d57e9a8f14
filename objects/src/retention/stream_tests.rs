//! Tests of the trims of single streams, on a cluster in memory.

use milonga_client::Log;
use milonga_wire::{Request, Role, SequencerRequest, StreamTrim, UnitRequest};

use super::trim_points::TrimProposal;
use super::trimmer::GRACE;
use super::*;
use crate::codec::TransactionOutcome;
use crate::cursors::CursorCondition::Always;
use crate::directory::Folder;
use crate::map::MapState;
use crate::testing::{Cluster, Fault, Gate};
use crate::transaction::commit::tests::{append_untold, encode_transaction, value};
use crate::{Cursors, Keys, Lock, Map, OpenError, PlayError, UpdateError, snapshot};

const ORDERS: StreamId = StreamId([1; 16]);
const AUDIT: StreamId = StreamId([2; 16]);
const MINUTE: Duration = Duration::from_secs(60);
const ONE_MINUTE: Retention = Retention {
    age_ms: Some(60_000),
    bytes: None,
};
const LARGE: usize = 100 << 10;

/// A cluster with an admin and a caretaker.
struct Site {
    cluster: Cluster,
    log: Log,
    policy: RetentionPolicy,
    cursors: Cursors,
    task: RetentionTask,
}

impl Site {
    fn new() -> Self {
        let cluster = Cluster::new(1, 2, 4);
        let log = cluster.client(Role::Control);
        let policy = RetentionPolicy::of(&Objects::new(&log));
        let cursors = Cursors::of(&Objects::new(&cluster.client(Role::Trusted)));
        let task = RetentionTask::new(&Objects::new(&cluster.client(Role::Control)));
        Self {
            cluster,
            log,
            policy,
            cursors,
            task,
        }
    }

    /// Opens a map in a new process.
    async fn map(&self, name: &str) -> Map {
        let objects = Objects::new(&self.cluster.client(Role::Trusted));
        Map::open(&objects, name).await.unwrap()
    }

    async fn rounds(&mut self, count: u32, pause: Duration) {
        for _ in 0..count {
            self.task.work().await.unwrap();
            self.log.host().clock.sleep(pause).await;
        }
    }

    /// Appends records of 100 bytes, and returns the position after them.
    async fn append(&self, streams: &[StreamId], count: usize) -> Position {
        let records = vec![vec![b'x'; 100].into(); count];
        let appended = self.log.append_batch(&records, streams).await.unwrap();
        appended.positions[count - 1].next()
    }

    async fn bytes(&self, stream: StreamId) -> usize {
        let mut all = self.policy.streams().await.unwrap().into_iter();
        all.find(|it| it.stream == stream)
            .map_or(0, |it| it.bytes as usize)
    }

    async fn end(&self) -> Position {
        self.log.end().await.unwrap().counter
    }
}

/// Gives a map a history of more than a MiB, and returns its first position. `k` ends as `last`.
async fn churn(map: &Map, last: &str) -> Position {
    let first = map.put("k", "0").await.unwrap();
    for _ in 0..12 {
        map.put("k", vec![b'x'; LARGE]).await.unwrap();
    }
    map.put("k", last.to_owned()).await.unwrap();
    first
}

/// R7, and a stalled cursor holds only its own stream.
#[tokio::test(start_paused = true)]
async fn by_default_only_long_histories_are_freed_and_only_after_the_grace() {
    let mut site = Site::new();
    site.append(&[ORDERS], 10).await;
    site.cursors
        .move_in("c", Some(ORDERS), Position::FIRST, Always)
        .await
        .unwrap();
    site.append(&[AUDIT], 10).await;
    let small = site.map("small").await;
    let past = small.put("k", "1").await.unwrap();
    small.put("k", "2").await.unwrap();
    small.snapshot().await.unwrap();
    let busy = site.map("busy").await;
    churn(&busy, "7").await;

    site.rounds(2, GRACE / 2).await;
    assert!(site.bytes(busy.stream()).await > 12 * LARGE);
    site.rounds(1, GRACE).await;

    assert!(site.bytes(busy.stream()).await < 1_000);
    assert_eq!(site.bytes(AUDIT).await, 1_000);
    assert_eq!(value(&site.map("busy").await, "k").await, 7);
    assert_eq!(small.at(past).await.unwrap().len(), 1);
    let idle = site.end().await;
    site.rounds(4, MINUTE).await;
    assert_eq!(site.end().await, idle);
}

#[tokio::test(start_paused = true)]
async fn a_replica_below_the_trim_point_is_loaded_again_without_a_read() {
    let mut site = Site::new();
    let slow = site.map("m").await;
    slow.sync().await.unwrap();
    churn(&site.map("m").await, "7").await;
    site.rounds(2, GRACE).await;

    slow.objects().sync().await.unwrap();

    let loaded = slow.wait_local(|map| map.len() == 1);
    site.log.host().clock.within(GRACE, loaded).await.unwrap();
}

/// H26: the outcome of a transaction is a record of the stream, but no change of the map.
#[tokio::test(start_paused = true)]
async fn a_watch_that_has_all_changes_outlasts_a_trim() {
    let mut site = Site::new();
    let map = site.map("m").await;
    let other = Map::open(map.objects(), "other").await.unwrap();
    let from = churn(&map, "1").await;
    let mut watch = site.map("m").await.watch(Keys::all(), from);
    while watch.next_ready().await.unwrap().is_some() {}
    let copy = |txn: &mut crate::Transaction<'_>| {
        txn.put(&other, "k", "1");
        txn.get(&map, b"k")
    };
    map.objects().transact(copy).await.unwrap();
    assert_eq!(watch.next_ready().await.unwrap(), None);

    site.rounds(2, GRACE).await;

    assert!(site.bytes(map.stream()).await < 1_000);
    let next = churn(&map, "2").await;
    assert_eq!(watch.next().await.unwrap().position, next);
}

#[tokio::test(start_paused = true)]
async fn an_emptied_object_gives_up_its_large_snapshot() {
    let mut site = Site::new();
    let map = site.map("m").await;
    for key in 0..12_u8 {
        map.put(vec![key], vec![key; LARGE]).await.unwrap();
    }
    map.snapshot().await.unwrap();
    site.rounds(3, GRACE).await;
    assert_eq!(site.bytes(map.stream()).await / LARGE, 12);

    for key in 0..12_u8 {
        map.delete(vec![key]).await.unwrap();
    }
    site.rounds(4, GRACE).await;

    assert!(site.bytes(map.stream()).await < 1_000);
}

/// R1.
#[tokio::test(start_paused = true)]
async fn a_cursor_or_a_retention_keeps_the_history_of_an_object() {
    let mut site = Site::new();
    let kept = site.map("kept").await;
    site.policy
        .retain_stream(kept.stream(), Some(Retention::default()))
        .await
        .unwrap();
    let oldest = churn(&kept, "1").await;
    let watched = site.map("watched").await;
    churn(&watched, "1").await;
    watched.snapshot().await.unwrap();
    let from = churn(&watched, "2").await.next();
    watched.snapshot().await.unwrap();
    site.cursors
        .move_in("c", Some(watched.stream()), from, Always)
        .await
        .unwrap();

    site.rounds(3, GRACE).await;

    kept.at(oldest).await.unwrap();
    assert_eq!(site.bytes(watched.stream()).await / LARGE, 12);
    let blocking = site.policy.blocking_cursors().await.unwrap();
    assert_eq!(
        (blocking[0].stream, blocking[0].keeps_all),
        (watched.stream(), false)
    );
    site.policy
        .retain_stream(kept.stream(), None)
        .await
        .unwrap();
    site.task.trim(site.end().await).await.unwrap();
    let mut watch = site.map("watched").await.watch(Keys::all(), from);
    assert_eq!(watch.next().await.unwrap().position, from);
}

/// R1: a mirror copies the snapshots that it has not passed, too.
#[tokio::test(start_paused = true)]
async fn a_cursor_without_a_stream_keeps_all_streams() {
    let mut site = Site::new();
    let map = site.map("m").await;
    churn(&map, "1").await;
    let first = map.snapshot().await.unwrap().manifest;
    map.snapshot().await.unwrap();
    site.cursors.move_to("mirror", first, Always).await.unwrap();
    site.append(&[ORDERS], 1).await;
    site.policy
        .retain_stream(ORDERS, Some(ONE_MINUTE))
        .await
        .unwrap();

    site.rounds(3, MINUTE).await;

    assert!(
        site.log
            .stream_trims()
            .await
            .unwrap()
            .values()
            .all(|to| *to <= first)
    );
    site.cursors.remove("mirror", Always).await.unwrap();
    site.rounds(1, MINUTE).await;
    assert_eq!(site.bytes(ORDERS).await, 0);
    assert!(site.bytes(map.stream()).await < 1_000);
}

/// R7: nothing is written again so that the start of the log can advance.
#[tokio::test(start_paused = true)]
async fn the_retention_of_the_log_passes_idle_objects_and_streams_with_their_own() {
    let mut site = Site::new();
    site.append(&[AUDIT], 5).await;
    let idle = site.map("idle").await;
    idle.put("k", "1").await.unwrap();
    site.policy
        .retain_stream(AUDIT, Some(Retention::default()))
        .await
        .unwrap();
    site.policy
        .update(&RetentionUpdate::Retain(ONE_MINUTE))
        .await
        .unwrap();
    site.append(&[], 5).await;
    site.rounds(1, GRACE).await;
    site.append(&[ORDERS], 1).await;

    site.rounds(2, MINUTE / 2).await;
    assert_eq!(site.bytes(ORDERS).await, 100);
    site.rounds(3, MINUTE).await;

    for (stream, bytes) in [(StreamId::NONE, 0), (ORDERS, 0), (AUDIT, 500)] {
        assert_eq!(site.bytes(stream).await, bytes);
    }
    assert!(
        snapshot::manifests(&site.log, idle.named())
            .await
            .unwrap()
            .is_empty()
    );
    assert_eq!(value(&site.map("idle").await, "k").await, 1);
    let end = site.end().await;
    site.rounds(3, MINUTE).await;
    assert_eq!(site.end().await, end);
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_size_counts_only_its_own_stream() {
    let mut site = Site::new();
    for _ in 0..10 {
        site.append(&[ORDERS], 7).await;
        site.append(&[AUDIT], 30).await;
    }
    let limit = Retention {
        age_ms: None,
        bytes: Some(1_950),
    };
    site.policy
        .retain_stream(ORDERS, Some(limit))
        .await
        .unwrap();

    site.rounds(2, GRACE).await;

    assert_eq!(site.bytes(ORDERS).await, 2_000);
}

/// R12: each comes after the decision was computed, and before it is in the log.
#[tokio::test(start_paused = true)]
async fn a_cursor_pin_or_retention_that_precedes_a_decision_wins() {
    for rival in ["new", "back", "pin", "retention", "forward"] {
        let site = Site::new();
        let to = site.append(&[ORDERS], 5).await;
        site.cursors.move_to("back", to, Always).await.unwrap();
        let survey = site.policy.survey().await.unwrap();
        let update = RetentionUpdate::Trim(vec![StreamTrim { stream: ORDERS, to }]);
        let proposals = [TrimProposal {
            lineage: vec![ORDERS],
            limit: to,
            update,
        }];
        let gate = Gate::new();
        let mut hold = Some(Fault::Hold(gate.clone()));
        site.cluster.rule(move |_, request| match request {
            Request::Sequencer(SequencerRequest::Tokens { .. }) => hold.take(),
            _ => None,
        });
        let other = RetentionPolicy::of(site.cursors.objects());
        let overtake = async {
            gate.arrived().await;
            match rival {
                "pin" => other.pin(Position(2), MINUTE).await.map(drop),
                "retention" => other.retain_stream(ORDERS, Some(ONE_MINUTE)).await,
                "forward" => site
                    .cursors
                    .move_to("back", to.next(), Always)
                    .await
                    .map(drop),
                name => site
                    .cursors
                    .move_to(name, Position(2), Always)
                    .await
                    .map(drop),
            }
            .unwrap();
            gate.open();
        };

        let (decided, ()) = tokio::join!(biased; site.policy.decide(&survey, &proposals), overtake);

        assert_eq!(decided.unwrap(), rival == "forward", "{rival}");
        assert_eq!(
            other.trim_point(ORDERS).await.unwrap() == to,
            rival == "forward"
        );
    }
}

/// GC-2.
#[tokio::test(start_paused = true)]
async fn a_caretaker_tells_the_units_what_a_dead_process_has_decided() {
    let mut site = Site::new();
    let to = site.append(&[ORDERS], 5).await;
    site.cluster.rule(|_, request| {
        matches!(request, Request::Unit(UnitRequest::TrimStreams { .. }))
            .then_some(Fault::Refuse(milonga_wire::Refusal::malformed("not now")))
    });
    site.policy.trim_stream(ORDERS, to).await.unwrap_err();
    site.cluster.heal();

    site.rounds(1, GRACE).await;

    assert_eq!(site.log.stream_trimmed(ORDERS).await.unwrap(), to);
}

/// R1.
#[tokio::test(start_paused = true)]
async fn an_admin_cannot_trim_or_delete_what_is_needed() {
    let site = Site::new();
    let policy = &site.policy;
    let end = site.append(&[ORDERS], 5).await;
    site.cursors
        .move_in("c", Some(ORDERS), Position(3), Always)
        .await
        .unwrap();
    let map = site.map("m").await;
    map.put("k", "1").await.unwrap();
    let saved = map.snapshot().await.unwrap().as_of;
    let last = map.put("k", "2").await.unwrap().next();

    for (refused, by) in [
        (policy.trim_stream(ORDERS, end).await, "cursor c"),
        (policy.delete_stream(ORDERS).await, "cursor c"),
        (policy.trim_stream(map.stream(), last).await, "object m"),
        (policy.delete_stream(map.stream()).await, "object m"),
        (
            policy.delete_stream(snapshot::stream_of(map.named())).await,
            "object m",
        ),
        (
            policy.delete_stream(site.cursors.stream()).await,
            "object cursors",
        ),
    ] {
        assert!(refused.unwrap_err().to_string().starts_with(by));
    }

    policy.trim_stream(ORDERS, Position(3)).await.unwrap();
    policy.trim_stream(map.stream(), saved).await.unwrap();
    assert_eq!(site.bytes(ORDERS).await, 200);
    assert_eq!(value(&site.map("m").await, "k").await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_is_freed_at_once() {
    let mut site = Site::new();
    site.append(&[ORDERS], 5).await;
    let busy = site.map("busy").await;
    churn(&busy, "7").await;
    let unwanted = site.map("unwanted").await;
    unwanted.put("k", "1").await.unwrap();
    for unit in ["u-00", "u-01"] {
        site.cluster.in_reserve(unit);
    }
    busy.put("k", "8").await.unwrap_err();

    site.policy.delete_stream(ORDERS).await.unwrap();
    site.policy.objects().remove("unwanted").await.unwrap();
    site.rounds(2, Duration::ZERO).await;

    assert_eq!(
        site.bytes(ORDERS).await + site.bytes(unwanted.stream()).await,
        0
    );
    assert!(site.bytes(busy.stream()).await < 1_000);
    assert_eq!(value(&site.map("busy").await, "k").await, 7);
}

/// Regression: a snapshot of the wrong replica's records outlived the repair of that replica.
#[tokio::test(start_paused = true)]
async fn no_snapshot_is_written_while_the_log_is_marked_as_diverged() {
    let mut site = Site::new();
    let map = site.map("m").await;
    churn(&map, "7").await;
    site.cursors
        .move_in(DIVERGED_CURSOR, None, Position::FIRST, Always)
        .await
        .unwrap();

    for is_repaired in [false, true] {
        site.rounds(3, MINUTE).await;
        let listed = snapshot::list(&site.log, map.named()).await.unwrap();
        assert_eq!(listed.newest().is_some(), is_repaired);
        site.cursors.remove(DIVERGED_CURSOR, Always).await.unwrap();
    }
}

/// R16. Regression: only the background rounds looked for the cursor.
#[tokio::test(start_paused = true)]
async fn a_requested_trim_writes_no_snapshot_of_a_diverged_log() {
    let mut site = Site::new();
    let map = site.map("m").await;
    map.put("k", "7").await.unwrap();
    site.cursors
        .move_in(DIVERGED_CURSOR, None, Position::FIRST, Always)
        .await
        .unwrap();
    let end = site.end().await;

    let result = site.task.trim(end).await.unwrap();

    assert_eq!(result.trimmed, Position::FIRST);
    let listed = snapshot::list(&site.log, map.named()).await.unwrap();
    assert!(listed.newest().is_none());
}

/// R7. Regression: the lock was refused, so each task wrote a snapshot into the same room.
#[tokio::test(start_paused = true)]
async fn a_full_disk_gets_one_snapshot_once_that_fits() {
    let mut site = Site::new();
    let mut other = RetentionTask::new(&Objects::new(&site.cluster.client(Role::Control)));
    let map = site.map("m").await;
    map.put("kept", vec![1; LARGE]).await.unwrap();
    churn(&map, "7").await;
    let end = site.end().await;

    for (free_bytes, fits) in [(LARGE, false), (LARGE * 4 / 3, true)] {
        site.cluster.refuse_bulk_with("u-00", free_bytes as u64);
        site.cluster.in_reserve("u-00");
        tokio::try_join!(site.task.work(), other.work()).unwrap();
        site.rounds(1, MINUTE).await;
        assert_eq!(site.end().await > end, fits);
    }

    assert_eq!(site.bytes(map.stream()).await / LARGE, 1);
}

/// Regression: its own parts had taken the room that the whole snapshot was checked against.
#[tokio::test(start_paused = true)]
async fn a_full_disk_gets_the_rest_of_an_interrupted_snapshot() {
    let mut site = Site::new();
    let map = site.map("m").await;
    for number in 0..200_u8 {
        map.put(vec![number], vec![number; 1_000]).await.unwrap();
    }
    churn(&map, "7").await;
    map.sync().await.unwrap();
    let items = map
        .objects()
        .replay_state()
        .object(map.named())
        .unwrap()
        .snapshot();
    let image = snapshot::ObjectImage {
        spool: crate::cache::ImageSpool::default(),
        object: map.named().clone(),
        as_of: site.end().await,
        is_past: false,
        items,
        refers_to: None,
    };
    let earlier = snapshot::ManifestList::default();
    snapshot::prepare(map.log(), image, &earlier, Position::FIRST)
        .await
        .unwrap();

    site.cluster.refuse_bulk_with("u-00", 150_000);
    site.cluster.in_reserve("u-00");
    site.rounds(3, MINUTE).await;

    assert!(site.bytes(map.stream()).await < 400_000);
}

/// GC-10, REMOVED-1.
#[tokio::test(start_paused = true)]
async fn a_removed_object_is_freed_with_its_parts_and_never_reads_as_empty() {
    let mut site = Site::new();
    let objects = Objects::new(&site.cluster.client(Role::Trusted));
    let topic = objects.open::<Folder>("topic").await.unwrap().stream();
    let part = objects.open_under::<MapState>(topic, "part").await.unwrap();
    let written = part.put("k", vec![0; LARGE]).await.unwrap();
    part.snapshot().await.unwrap();
    let paused = site.map("part").await;
    let mut watch = site.map("part").await.watch(Keys::all(), written);
    assert_eq!(site.bytes(topic).await / LARGE, 2);

    site.policy.objects().remove("topic").await.unwrap();
    site.rounds(4, GRACE).await;
    assert_eq!(site.bytes(topic).await, 0);
    let late = part.put("late", "1").await;
    assert!(matches!(late, Err(UpdateError::Removed)));
    assert!(site.bytes(topic).await > 0);
    site.rounds(4, GRACE).await;
    assert_eq!(site.bytes(topic).await, 0);
    site.task.trimmer.forget_after = MINUTE;
    site.rounds(3, MINUTE).await;

    assert_eq!(site.log.stream_trims().await.unwrap().len(), 0);
    let survey = site.policy.survey().await.unwrap();
    assert!(survey.policy.trim_points().is_empty() && !survey.objects.contains_key(&part.stream()));
    assert!(matches!(watch.next_ready().await, Err(PlayError::Removed)));
    for view in [paused, part] {
        assert!(matches!(view.get(b"k").await, Err(PlayError::Removed)));
        assert!(matches!(
            view.put("k", "1").await,
            Err(UpdateError::Removed)
        ));
    }
    let orphan = objects.open_under::<MapState>(topic, "part").await;
    assert!(matches!(orphan, Err(OpenError::NoParent(_))));
    assert_eq!(site.map("part").await.get(b"k").await.unwrap(), None);
}

/// GC-10.
#[tokio::test(start_paused = true)]
async fn a_deleted_stream_is_forgotten_unless_its_name_is_used_again() {
    let mut site = Site::new();
    site.append(&[ORDERS, AUDIT], 5).await;
    for stream in [ORDERS, AUDIT] {
        site.policy.delete_stream(stream).await.unwrap();
    }
    site.append(&[AUDIT], 1).await;

    site.task.trimmer.forget_after = MINUTE;
    site.rounds(3, MINUTE).await;

    assert!(site.log.stream_trims().await.unwrap().keys().eq([&AUDIT]));
    assert_eq!(site.bytes(AUDIT).await, 100);
}

/// GC-11.
#[tokio::test(start_paused = true)]
async fn a_transaction_keeps_its_outcome_when_an_object_that_it_read_is_freed() {
    for is_removed in [true, false] {
        let mut site = Site::new();
        let read = site.map("read").await;
        let written = Map::open(read.objects(), "written").await.unwrap();
        churn(&read, "1").await;
        append_untold(read.objects(), |txn| {
            txn.get(&read, b"k").unwrap();
            txn.put(&written, "k", "2");
        })
        .await;
        let stream = read.stream();
        drop((read, written));
        if is_removed {
            site.policy.objects().remove("read").await.unwrap();
        }

        site.rounds(2, GRACE).await;

        assert!(site.bytes(stream).await < 1_000);
        assert_eq!(value(&site.map("written").await, "k").await, 2);
    }
}

/// R9.
#[tokio::test(start_paused = true)]
async fn a_stream_is_not_trimmed_to_a_snapshot_that_cannot_be_read() {
    let mut site = Site::new();
    let map = site.map("m").await;
    churn(&map, "7").await;
    map.put("large", vec![1; LARGE]).await.unwrap();
    let part = map.snapshot().await.unwrap().manifest.0 - 1;
    for unit in ["u-00", "u-01"] {
        site.cluster.put(
            unit,
            part,
            Some(miniature::Slot::Junk(milonga_wire::Term::GENESIS)),
        );
    }

    site.rounds(2, GRACE).await;

    assert_eq!(value(&site.map("m").await, "k").await, 7);
}

/// Z2.
#[tokio::test(start_paused = true)]
async fn values_in_the_log_are_copied_only_as_the_garbage_of_their_map_grows() {
    let mut site = Site::new();
    let map = site.map("m").await;
    map.keep_in_log(Some(100)).await.unwrap();
    let first = map.put("old", vec![1; LARGE]).await.unwrap();
    churn(&site.map("other").await, "1").await;
    site.rounds(3, MINUTE).await;
    assert_eq!(map.read(Object::refers_to).await.unwrap(), Some(first));

    churn(&map, "1").await;
    site.rounds(3, MINUTE).await;

    assert_eq!(site.bytes(map.stream()).await / LARGE, 1);
    let found = site.map("m").await.get(b"old").await.unwrap().unwrap();
    assert_eq!((found.version, found.value.len()), (first, LARGE));
}

/// A renewal is in the stream of its object and in the shared one, and takes space until both are
/// trimmed.
#[tokio::test(start_paused = true)]
async fn the_shared_stream_of_leases_is_trimmed() {
    let mut site = Site::new();
    let lock = Lock::open(site.cursors.objects(), "l").await.unwrap();
    for _ in 0..100 {
        let guard = lock.acquire("x".repeat(200), MINUTE).await.unwrap();
        guard.release().await.unwrap();
    }

    site.rounds(2, GRACE).await;

    assert_eq!(
        site.bytes(crate::types::lease_renewal::leases_stream())
            .await,
        0
    );
}

#[tokio::test(start_paused = true)]
async fn a_round_sends_no_request_for_an_unchanged_object() {
    let mut requests = vec![];
    for count in [1, 20] {
        let mut site = Site::new();
        let objects = site.cursors.objects().clone();
        let topic = objects.open::<Folder>("topic").await.unwrap().stream();
        for number in 0..count {
            let part: Map = objects
                .open_under(topic, &number.to_string())
                .await
                .unwrap();
            part.put("k", vec![0; 5_000]).await.unwrap();
            part.snapshot().await.unwrap();
            part.put("later", "1").await.unwrap();
        }
        site.rounds(6, GRACE).await;
        site.cluster.forget();

        site.task.work().await.unwrap();

        requests.push(site.cluster.seen("q", "end") + site.cluster.seen("u", "read"));
    }
    assert_eq!(requests[0], requests[1]);
}

/// 10.4: a copy that went on would commit transactions that all other replicas abort.
#[tokio::test(start_paused = true)]
async fn the_copies_of_a_removed_object_stop_even_if_only_its_snapshot_was_left() {
    let mut site = Site::new();
    let map = site.map("m").await;
    churn(&map, "1").await;
    site.rounds(2, GRACE).await;
    let copy: Map = Objects::new(&site.log).host(map.stream());
    copy.sync().await.unwrap();

    site.policy.objects().remove("m").await.unwrap();
    site.rounds(5, GRACE).await;

    assert_eq!(site.bytes(map.stream()).await, 0);
    copy.sync().await.unwrap_err();
}

/// GC-11.
#[tokio::test(start_paused = true)]
async fn the_retention_of_the_log_keeps_the_outcomes_that_depend_on_a_removed_object() {
    let mut site = Site::new();
    let read = site.map("read").await;
    read.put("k", "1").await.unwrap();
    let written = Map::open(read.objects(), "written").await.unwrap();
    append_untold(read.objects(), |txn| {
        txn.get(&read, b"k").unwrap();
        txn.put(&written, "k", "2");
    })
    .await;
    drop((read, written));
    let retain = RetentionUpdate::Retain(ONE_MINUTE);
    site.policy.update(&retain).await.unwrap();
    site.policy.objects().directory().snapshot().await.unwrap();
    site.rounds(1, 2 * MINUTE).await;

    site.policy.objects().remove("read").await.unwrap();
    site.rounds(2, GRACE).await;

    assert_eq!(value(&site.map("written").await, "k").await, 2);
}

/// O11: the folder's stream may seem to have trimmed records.
#[tokio::test(start_paused = true)]
async fn a_forced_trim_removes_no_folder_with_its_intact_parts() {
    let site = Site::new();
    let objects = site.policy.objects();
    let folder = objects.open::<Folder>("topic").await.unwrap().stream();
    site.cluster.burn(1, &[folder]);
    let part: Map = objects.open_under(folder, "part").await.unwrap();
    part.put("k", "1").await.unwrap();
    let to = part.snapshot().await.unwrap().needs;

    site.policy.trim_by_force(to).await.unwrap();

    assert_eq!(value(&site.map("part").await, "k").await, 1);
}

/// GC-1: no trim passes a hole, and readers of other streams never meet it.
#[tokio::test(start_paused = true)]
async fn a_hole_in_a_stream_without_readers_does_not_stop_the_trims_of_others() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Control);
    let mut task = RetentionTask::new(&Objects::new(&log));
    cluster.burn(1, &[AUDIT]);
    let busy = Map::open(&Objects::new(&log), "busy").await.unwrap();
    let first = churn(&busy, "7").await;

    for _ in 0..12 {
        task.work().await.unwrap();
        log.host().clock.sleep(GRACE / 2).await;
    }

    assert!(log.stream_trimmed(busy.stream()).await.unwrap() > first);
}

/// REMOVED-2: neither an end record nor a trim point is left to stop the writer's copy.
#[tokio::test(start_paused = true)]
async fn a_paused_writer_does_not_commit_after_a_checked_object_is_forgotten() {
    for trims_directory in [false, true] {
        let mut site = Site::new();
        let read = site.map("read").await;
        let written = Map::open(read.objects(), "written").await.unwrap();
        read.put("k", "1").await.unwrap();
        let encoded = encode_transaction(read.objects(), |txn| {
            txn.get(&read, b"k").unwrap();
            txn.put(&written, "k", "2");
        })
        .await;
        site.map("read").await.put("k", "3").await.unwrap();
        site.policy.objects().remove("read").await.unwrap();
        site.task.trimmer.forget_after = MINUTE;
        site.rounds(8, MINUTE).await;
        assert_eq!(site.log.stream_trims().await.unwrap().len(), 0);
        if trims_directory {
            let directory = site.policy.objects().directory();
            let saved = directory.snapshot().await.unwrap().as_of;
            site.policy
                .trim_stream(directory.stream(), saved)
                .await
                .unwrap();
        }

        let (_, outcome) = read.objects().commit(&encoded).await.unwrap();

        assert_ne!(outcome, TransactionOutcome::Committed, "{trims_directory}");
        assert_eq!(value(&written, "k").await, 0);
        assert_eq!(value(&site.map("written").await, "k").await, 0);
    }
}

/// GC-11.
#[tokio::test(start_paused = true)]
async fn a_manual_trim_keeps_the_outcomes_that_depend_on_a_removed_object() {
    let site = Site::new();
    let read = site.map("read").await;
    let to = read.put("k", "1").await.unwrap().next();
    let written = Map::open(read.objects(), "written").await.unwrap();
    append_untold(read.objects(), |txn| {
        txn.get(&read, b"k").unwrap();
        txn.put(&written, "k", "2");
    })
    .await;
    drop((read, written));
    site.policy.objects().remove("read").await.unwrap();
    site.policy.objects().directory().snapshot().await.unwrap();

    assert_eq!(site.policy.trim(to).await.unwrap().trimmed, to);

    assert_eq!(value(&site.map("written").await, "k").await, 2);
}

/// 3.8: a trim needs no room. Regression: it failed as a whole for lack of the end record.
#[tokio::test(start_paused = true)]
async fn a_trim_goes_up_to_a_removed_object_that_cannot_be_ended() {
    let site = Site::new();
    site.append(&[], 3).await;
    let first = site.map("removed").await.put("k", "1").await.unwrap();
    site.policy.objects().remove("removed").await.unwrap();
    site.policy.objects().directory().snapshot().await.unwrap();
    site.cluster.rule(|_, request| {
        let is_write = matches!(request, Request::Unit(UnitRequest::Write { .. }));
        is_write.then_some(Fault::Refuse(milonga_wire::Refusal::DiskFull))
    });

    let result = site.policy.trim(first.next()).await.unwrap();

    assert_eq!(result.trimmed, first);
    let owner = result.held_by.map(|it| it.what);
    assert_eq!(owner, Some(RangeOwner::Object("removed".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_never_reads_learns_of_a_removal() {
    let site = Site::new();
    let map = site.map("m").await;
    let played = map.played();
    for _ in 0..2 {
        site.log.host().clock.sleep(GRACE).await;
        map.put("k", "1").await.unwrap();
    }
    assert_eq!(map.played(), played);

    site.policy.objects().remove("m").await.unwrap();
    site.log.host().clock.sleep(GRACE).await;

    assert!(matches!(map.put("k", "2").await, Err(UpdateError::Removed)));
}

/// 4.6: a record takes space until all its streams are trimmed.
#[tokio::test(start_paused = true)]
async fn a_resume_stream_is_trimmed_with_the_streams_of_its_input() {
    let mut site = Site::new();
    let [shared, alone] = [1, 2].map(|request| {
        let saved = milonga_client::SavedAppend {
            session: site.log.session(),
            request,
            first: 0,
            placed: vec![],
            before: 0,
        };
        saved.resume_stream()
    });
    site.append(&[alone], 1).await;
    let middle = site.append(&[ORDERS, AUDIT, shared], 3).await;
    site.append(&[ORDERS, AUDIT, shared], 2).await;

    site.policy.delete_stream(ORDERS).await.unwrap();
    site.policy.trim_stream(AUDIT, middle).await.unwrap();
    site.rounds(2, GRACE).await;

    // Half of the two records that the other stream still keeps.
    assert_eq!(site.bytes(shared).await, 100);
    assert_eq!(site.bytes(alone).await, 100);
}
