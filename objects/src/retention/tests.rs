//! Tests of retention, on a cluster in memory.

use milonga_client::control::ChangeRequest;
use milonga_client::control::transfer::{self, MirrorCopier};
use milonga_client::{Log, Options};
use milonga_wire::{Request, Role, Span, Term, UnitRequest};
use miniature::Slot;

use super::*;
use crate::counter::CounterState;
use crate::cursors::CursorCondition;
use crate::cursors::CursorsState;
use crate::directory::DirectoryState;
use crate::map::MapState;
use crate::queue::QueueState;
use crate::replay::any_object::ObjectKind;
use crate::testing::{Cluster, Fault, Gate};
use crate::transaction::commit::tests::{append_untold, value};
use crate::{
    Counter, Cursors, ImageError, ImageReader, ImageWriter, Lock, Map, PlayError, Queue, codec,
    snapshot,
};

/// H55, found by this test: records a minute old were trimmed, and then none until real time had
/// caught up.
#[tokio::test(start_paused = true)]
async fn one_clock_that_is_ahead_deletes_nothing_and_holds_nothing_up() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let cluster = Cluster::new(1, 3, 1);
    let objects = Objects::new(&cluster.client(Role::Control));
    let clock = objects.log().host().clock.clone();
    let policy = RetentionPolicy::of(&objects);
    let age_ms = Some(2 * HOUR.as_millis() as u64);
    policy
        .update(&RetentionUpdate::Retain(Retention {
            age_ms,
            bytes: None,
        }))
        .await
        .unwrap();
    let mut task = RetentionTask::new(&objects);
    let mut append = async |count: u8| {
        for number in 0..count {
            objects.log().append(vec![number]).await.unwrap();
        }
        clock.sleep(HOUR / 60).await;
        task.work().await.unwrap().map_or(0, |kept| kept.trimmed.0)
    };
    assert_eq!(append(20).await, 0);
    cluster.set_clock_ahead("l-0", 24 * HOUR);
    assert_eq!(append(20).await, 0);
    // A mark that a clock ahead wrote before this was fixed.
    let wall_ms = clock.wall_ms() + 24 * HOUR.as_millis() as u64;
    let end = objects.log().end().await.unwrap().counter;
    let ahead = TimedEnd {
        wall_ms,
        end,
        bytes: 1 << 20,
    };
    policy.update(&RetentionUpdate::Mark(ahead)).await.unwrap();
    assert_eq!(append(20).await, 0);
    let trimmed = work_for(&mut task, 3 * HOUR).await;
    assert!(trimmed.is_some(), "it is old by now");
}

/// Runs rounds so often that no time counts as a pause. Returns the last trim.
async fn work_for(task: &mut RetentionTask, time: Duration) -> Option<TrimResult> {
    const STEP: Duration = Duration::from_mins(5);
    let mut last = None;
    for _ in 0..time.as_secs() / STEP.as_secs() {
        milonga_host::Clock::real().sleep(STEP).await;
        last = task.work().await.unwrap().or(last);
    }
    last
}

/// R7, R17. To a log, ten days in a backup look the same.
#[tokio::test(start_paused = true)]
async fn records_age_in_an_idle_log_but_not_during_an_outage() {
    const HOUR: Duration = Duration::from_hours(1);
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    let policy = RetentionPolicy::of(&Objects::new(&log));
    let retention = Retention {
        age_ms: Some(millis(HOUR)),
        bytes: None,
    };
    let limit = RetentionUpdate::Retain(retention);
    policy.update(&limit).await.unwrap();
    let position = log.append("ageing").await.unwrap();
    let is_kept = async || log.read(position).await.unwrap().payload().is_some();
    let new_task = || RetentionTask::new(&Objects::new(&log));
    work_for(&mut new_task(), HOUR / 2).await;

    cluster.set_all_clocks_ahead(HOUR * 240);
    work_for(&mut new_task(), HOUR / 6).await;
    policy.sync().await.unwrap();
    policy.snapshot().await.unwrap();
    let mut task = new_task();
    work_for(&mut task, HOUR / 6).await;
    assert!(is_kept().await);

    work_for(&mut task, HOUR / 2).await;
    assert!(!is_kept().await);

    work_for(&mut task, HOUR * 2).await;
    let end = log.end().await.unwrap().counter;
    work_for(&mut task, HOUR).await;
    assert_eq!(log.end().await.unwrap().counter, end);
}

/// R1: named objects, cursors and pins keep what they need, and the result names the lowest need.
#[tokio::test(start_paused = true)]
async fn needed_records_are_not_trimmed() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let log = objects.log().clone();
    let policy = RetentionPolicy::of(&objects);
    for _ in 0..5 {
        log.append("unrelated").await.unwrap();
    }
    // The directory is created here, and has the first need.
    let map = Map::open(&objects, "m").await.unwrap();
    for number in 0..10 {
        map.put("k", number.to_string()).await.unwrap();
    }
    let end = log.end().await.unwrap().counter;
    let trimmed = |kept: &TrimResult| {
        let held_by = kept.held_by.as_ref().map(|need| need.what.to_string());
        (kept.trimmed.0, held_by.unwrap_or_default())
    };
    let kept = policy.trim(end).await.unwrap();
    assert_eq!(trimmed(&kept), (5, "object directory".to_owned()));

    let stream = StreamId::of_name(DirectoryState::KIND);
    let directory = objects.host::<DirectoryState>(stream);
    map.sync().await.unwrap();
    directory.snapshot().await.unwrap();
    let kept = policy.trim(end).await.unwrap();
    assert_eq!(trimmed(&kept), (5, "object m".to_owned()));

    let snapshot = map.snapshot().await.unwrap();
    let cursors = Cursors::of(&objects);
    cursors
        .move_to("c", Position(9), CursorCondition::Always)
        .await
        .unwrap();
    let lease = Duration::from_secs(5);
    let pin = policy.pin(Position(8), lease).await.unwrap();
    let kept = policy.trim(end).await.unwrap();
    assert_eq!(trimmed(&kept), (8, format!("pin {pin}")));
    policy.unpin(pin).await.unwrap();
    let kept = policy.trim(end).await.unwrap();
    assert_eq!(trimmed(&kept), (9, "cursor c".to_owned()));
    cursors.remove("c", CursorCondition::Always).await.unwrap();
    let kept = policy.trim(end).await.unwrap();
    assert_eq!(trimmed(&kept), (end.0, String::new()));
    assert!(end <= snapshot.needs);

    let late = Objects::new(&cluster.client(Role::Trusted));
    let again = Map::open(&late, "m").await.unwrap();
    assert_eq!(again.get(b"k").await.unwrap().unwrap().value, "9");

    // The remaining records of the directory begin behind its snapshot, which is needed all the
    // same.
    Map::open(&late, "n").await.unwrap();
    cursors.snapshot().await.unwrap();
    crate::users::Users::of(policy.objects())
        .snapshot()
        .await
        .unwrap();
    policy.snapshot().await.unwrap();
    let end = log.end().await.unwrap().counter;
    let kept = policy.trim(end).await.unwrap();
    assert_eq!(trimmed(&kept).1, "object directory");
    let late = Objects::new(&cluster.client(Role::Reader));
    assert!(late.find::<MapState>("m").await.unwrap().is_some());
}

/// R5: an outcome published before a snapshot need not be decided again by replicas that replay
/// what lies below.
#[tokio::test(start_paused = true)]
async fn a_deciding_replica_finds_outcomes_below_a_snapshot() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let maps = ["a", "x", "y"].map(|name| Map::open(&objects, name));
    let [a, x, y] = futures_util::future::join_all(maps)
        .await
        .try_into()
        .ok()
        .unwrap();
    let [a, x, y]: [Map; 3] = [a.unwrap(), x.unwrap(), y.unwrap()];
    for map in [&a, &x, &y] {
        map.put("k", "1").await.unwrap();
    }
    let stream = StreamId::of_name(DirectoryState::KIND);
    let directory = objects.host::<DirectoryState>(stream);
    for map in [&y, &x] {
        y.put("other", "0").await.unwrap();
        objects.sync().await.unwrap();
        map.snapshot().await.unwrap();
    }
    let copy = async |from: &Map, to: &Map| {
        append_untold(&objects, |txn| {
            let value = txn.get(from, b"k").unwrap().unwrap();
            txn.put(to, "k", value);
        })
        .await
    };
    y.put("k", "2").await.unwrap();
    copy(&y, &x).await;
    y.put("k", "3").await.unwrap();
    for _ in 0..2 {
        y.snapshot().await.unwrap();
        directory.snapshot().await.unwrap();
        a.snapshot().await.unwrap();
        y.put("other", "1").await.unwrap();
    }
    let last = copy(&x, &a).await;
    x.put("k", "4").await.unwrap();
    x.snapshot().await.unwrap();
    let end = objects.log().end().await.unwrap().counter;
    let kept = RetentionPolicy::of(&objects).trim(end).await.unwrap();
    assert!(kept.trimmed < last, "{kept:?}");
    let late = Objects::new(&cluster.client(Role::Reader));
    let again = Map::open(&late, "a").await.unwrap();
    assert_eq!(value(&again, "k").await, 2);
}

/// R5: a replica that decided in a dead writer's place, but could not publish, does so before it
/// writes a snapshot.
#[tokio::test(start_paused = true)]
async fn unpublished_outcomes_are_published_before_a_snapshot() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let checked = Map::open(&objects, "checked").await.unwrap();
    let written = Map::open(&objects, "written").await.unwrap();
    checked.put("k", "1").await.unwrap();
    let orphan = append_untold(&objects, |txn| {
        txn.get(&checked, b"k").unwrap();
        txn.put(&written, "k", "2");
    })
    .await;
    let half = Objects::new(&cluster.client(Role::Control));
    let half = Map::open(&half, "written").await.unwrap();
    cluster.rule(|_, request| match request {
        Request::Unit(UnitRequest::Write { .. }) => Some(Fault::LoseRequest),
        _ => None,
    });
    assert_eq!(value(&half, "k").await, 2);
    cluster.heal();
    let log = half.log().clone();
    let decisions = async || {
        let end = log.end().await.unwrap().counter;
        let all = log.read_range(Span::new(orphan, end)).await.unwrap();
        let records = all.iter().filter_map(|it| it.payload());
        let is_decision = |record: &[u8]| match codec::ObjectRecord::parse(record) {
            Ok(codec::ObjectRecord::Decision(found)) => found.of == orphan,
            _ => false,
        };
        records.filter(|it| is_decision(it)).count()
    };
    assert_eq!(decisions().await, 0);
    half.snapshot().await.unwrap();
    assert_eq!(decisions().await, 1);
}

/// A process with a kind or an object of its own does not load the maps of others.
#[tokio::test(start_paused = true)]
async fn a_task_for_one_kind_or_name_leaves_the_others_alone() {
    let cluster = Cluster::new(1, 2, 1);
    let objects = Objects::new(&cluster.client(Role::Control));
    let policy = RetentionPolicy::of(&objects);
    let every = SnapshotInterval {
        updates: 10,
        bytes: u64::MAX,
    };
    policy
        .update(&RetentionUpdate::Snapshots(every))
        .await
        .unwrap();
    let map = Map::open(&objects, "m").await.unwrap();
    for number in 0..20 {
        map.put("k", number.to_string()).await.unwrap();
    }
    let has_snapshot = async || {
        policy
            .histories()
            .await
            .unwrap()
            .into_iter()
            .any(|history| history.name == "m" && history.newest.is_some())
    };
    let task = RetentionTask::new(&objects);
    task.only::<RetentionState>().work().await.unwrap();
    let task = RetentionTask::new(&objects);
    task.named("other").work().await.unwrap();
    assert!(!has_snapshot().await);
    RetentionTask::new(&objects)
        .named("m")
        .work()
        .await
        .unwrap();
    assert!(has_snapshot().await);
}

/// Retention by age: objects hold nothing up, abandoned pins expire, cursors stay.
#[tokio::test(start_paused = true)]
async fn old_records_are_trimmed_automatically() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let log = objects.log().clone();
    let policy = RetentionPolicy::of(&objects);
    let mut task = RetentionTask::new(&objects);
    let clock = log.host().clock.clone();
    let hour = Duration::from_secs(3_600);
    let map = Map::open(&objects, "m").await.unwrap();
    for number in 0..20 {
        map.put("k", number.to_string()).await.unwrap();
    }
    let before = log.end().await.unwrap().counter;
    assert_eq!(task.work().await.unwrap(), None);
    let after = log.end().await.unwrap().counter;
    assert_eq!(before, after, "no retention is set");

    policy.pin(Position(7), hour / 2).await.unwrap();
    let retention = Retention {
        age_ms: Some(hour.as_millis() as u64),
        bytes: None,
    };
    policy
        .update(&RetentionUpdate::Retain(retention))
        .await
        .unwrap();
    let asked = log.end().await.unwrap().counter;
    assert_eq!(task.work().await.unwrap(), None);
    assert_eq!(work_for(&mut task, hour / 4).await, None);
    // The pin's lease expired long ago, and this process has watched it.
    let kept = work_for(&mut task, hour).await.unwrap();
    assert_eq!(kept.held_by, None, "{kept:?}");
    assert!(kept.trimmed >= asked && kept.trimmed > Position(20));

    let cursors = Cursors::of(&objects);
    let end = log.end().await.unwrap().counter;
    cursors
        .move_to("c", end, CursorCondition::Always)
        .await
        .unwrap();
    for number in 20..40 {
        map.put("k", number.to_string()).await.unwrap();
        clock.sleep(hour / 8).await;
        task.work().await.unwrap();
    }
    let kept = task.work().await.unwrap().unwrap();
    assert_eq!(kept.trimmed, end);
    assert_eq!(kept.held_by.unwrap().what.to_string(), "cursor c");
    let late = Objects::new(&cluster.client(Role::Trusted));
    let again = Map::open(&late, "m").await.unwrap();
    assert_eq!(again.get(b"k").await.unwrap().unwrap().value, "39");
}

/// Otherwise most of the log would be snapshots.
#[tokio::test(start_paused = true)]
async fn a_large_object_gets_a_snapshot_after_more_updates() {
    let cluster = Cluster::new(1, 2, 1);
    let objects = Objects::new(&cluster.client(Role::Control));
    let every = SnapshotInterval {
        updates: 10,
        bytes: 1_000,
    };
    let policy = RetentionPolicy::of(&objects);
    policy
        .update(&RetentionUpdate::Snapshots(every))
        .await
        .unwrap();
    let map = Map::open(&objects, "m").await.unwrap();
    let mut task = RetentionTask::new(&objects);
    let mut written = vec![];
    for (key, size, updates) in [("large", 5_000, 1), ("small", 1, 20), ("small", 1, 90)] {
        for _ in 0..updates {
            map.put(key, "x".repeat(size)).await.unwrap();
        }
        task.work().await.unwrap();
        let manifests = snapshot::manifests(objects.log(), map.named()).await;
        written.push(manifests.unwrap().len());
    }
    assert_eq!(written, [1, 1, 2]);
}

/// Regression: each snapshot filled the log beyond its limit, and so made the next one due.
#[tokio::test(start_paused = true)]
async fn objects_larger_than_the_size_limit_get_no_snapshots_while_idle() {
    idle_beyond_the_size_limit(None).await;
}

/// Regression: the copies of its values did the same.
#[tokio::test(start_paused = true)]
async fn values_beyond_the_size_limit_are_not_copied_while_idle() {
    idle_beyond_the_size_limit(Some(100)).await;
}

async fn idle_beyond_the_size_limit(in_log_from: Option<u64>) {
    let cluster = Cluster::new(1, 2, 1);
    let objects = Objects::new(&cluster.client(Role::Control));
    let log = objects.log();
    let mut task = RetentionTask::new(&objects);
    let retention = RetentionUpdate::Retain(Retention {
        age_ms: None,
        bytes: Some(20_000),
    });
    RetentionPolicy::of(&objects)
        .update(&retention)
        .await
        .unwrap();
    let mut rounds = async || {
        for _ in 0..10 {
            task.work().await.unwrap();
            log.host().clock.sleep(Duration::from_secs(11)).await;
        }
        log.end().await.unwrap().counter
    };
    rounds().await;
    let mut maps = vec![];
    for name in ["m", "n"] {
        let map = Map::open(&objects, name).await.unwrap();
        map.keep_in_log(in_log_from).await.unwrap();
        maps.push(map);
    }
    let put_all = async || {
        for (map, key) in maps.iter().cycle().zip(0..400) {
            map.put(key.to_string(), "x".repeat(1_000)).await.unwrap();
        }
    };

    put_all().await;
    let idle = rounds().await;
    assert_eq!(rounds().await, idle);

    for _ in 0..4 {
        put_all().await;
        rounds().await;
    }
    for _ in 0..2 {
        put_all().await;
        rounds().await;
    }
    assert!(log.stream_trimmed(maps[0].stream()).await.unwrap() > idle);
}

/// Counters with one update each.
async fn many_counters(cluster: &Cluster, count: usize) -> (Log, Vec<Counter>) {
    let objects = Objects::new(&cluster.client(Role::Control));
    let every = SnapshotInterval {
        updates: 640,
        bytes: u64::MAX,
    };
    let policy = RetentionPolicy::of(&objects);
    let update = RetentionUpdate::Snapshots(every);
    policy.update(&update).await.unwrap();
    let mut counters = vec![];
    for number in 0..count {
        let counter = Counter::open(&objects, &number.to_string()).await.unwrap();
        counter.add_and_get(1).await.unwrap();
        counters.push(counter);
    }
    (objects.log().clone(), counters)
}

/// Regression: a caretaker's snapshot of an earlier state took the place of the trim's own, so
/// `log trim --snapshots --force` failed after it had deleted the records of Kafka.
#[tokio::test(start_paused = true)]
async fn a_trim_does_not_rely_on_the_snapshots_of_another_task() {
    for overtaken in 0..2 {
        let cluster = Cluster::new(1, 1, 1);
        let (log, counters) = many_counters(&cluster, 2).await;
        let objects = Objects::new(&cluster.client(Role::Control));
        let lock = Lock::open(&objects, "milonga/keeper").await.unwrap();
        let guard = lock.acquire("other", Duration::from_secs(60)).await;
        let counter = &counters[overtaken];
        let as_of = counter.set(0).await.unwrap().next();
        let to = counter.add(1).await.unwrap().next();
        let mut task = RetentionTask::new(counter.objects());
        let other_task = async {
            while lock.read(|it| it.waiting().count()).await.unwrap() == 0 {
                log.host().clock.sleep(Duration::from_millis(1)).await;
            }
            let image = (ObjectKind::of::<CounterState>().fresh)(Position::FIRST).snapshot();
            snapshot::write(&log, counter.named().clone(), as_of, false, image, None)
                .await
                .unwrap();
            guard.unwrap().release().await.unwrap();
        };

        let (result, ()) = tokio::join!(task.trim(to), other_task);

        assert_eq!(result.unwrap().held_by, None, "{overtaken}");
    }
}

/// R7. Regression: from about 3,000 objects on, the records of the lock made the next round due. An
/// idle log grew without end.
#[tokio::test(start_paused = true)]
async fn a_round_takes_the_lock_once_and_loads_only_objects_with_new_updates() {
    let cluster = Cluster::new(1, 1, 1);
    let (log, counters) = many_counters(&cluster, 50).await;
    let mut caretaker = RetentionTask::new(&Objects::new(&cluster.client(Role::Control)));
    let mut owner = RetentionTask::new(counters[0].objects());
    let appended_by = async |task: &mut RetentionTask| {
        let unrelated = vec!["unrelated".into(); 640];
        log.append_batch(&unrelated, &[]).await.unwrap();
        let before = log.end().await.unwrap().counter;
        task.work().await.unwrap();
        log.end().await.unwrap().counter.since(before)
    };
    assert_eq!(appended_by(&mut owner).await, 0, "all are loaded");
    assert_eq!(appended_by(&mut caretaker).await, 0, "all are small");
    for counter in &counters {
        counter.add(1).await.unwrap();
    }
    assert_eq!(appended_by(&mut caretaker).await, 0);

    let every = RetentionUpdate::Snapshots(SnapshotInterval {
        updates: 2,
        bytes: u64::MAX,
    });
    let policy = RetentionPolicy::of(counters[0].objects());
    policy.update(&every).await.unwrap();
    // The counters, the directory and the policy get snapshots; the lock is created, too.
    assert_eq!(appended_by(&mut caretaker).await, 52 + 3);
    let manifests = snapshot::manifests(&log, counters[0].named()).await;
    assert_eq!(manifests.unwrap().len(), 1, "due by a shorter interval");
}

/// An object that refers to its first update forever.
#[derive(Default)]
struct FirstUpdate(Option<Position>);

impl Object for FirstUpdate {
    const KIND: &'static str = "first-update";
    type Update = ();
    type Outcome = ();

    fn apply(&mut self, position: Position, (): ()) {
        self.0.get_or_insert(position);
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.0);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        Ok(Self(from.read()?.flatten()))
    }

    fn refers_to(&self) -> Option<Position> {
        self.0
    }
}

/// R7. Regression: a Kafka partition without a front end got a snapshot in each round, and so did
/// all other objects.
#[tokio::test(start_paused = true)]
async fn an_idle_log_stops_growing_though_objects_block_its_trim() {
    let cluster = Cluster::new(1, 1, 1);
    let (log, counters) = many_counters(&cluster, 40).await;
    let objects = counters[0].objects();
    let held = log.end().await.unwrap().counter.next();
    // Retention takes them in another order than that of their references.
    for number in 0..200 {
        let name = format!("held {}", number * 37 % 200);
        let stuck = objects.open::<FirstUpdate>(&name).await.unwrap();
        stuck.update(&()).await.unwrap();
        stuck.snapshot().await.unwrap();
    }
    let retention = RetentionUpdate::Retain(Retention {
        age_ms: None,
        bytes: Some(100_000),
    });
    RetentionPolicy::of(objects)
        .update(&retention)
        .await
        .unwrap();
    let mut task = RetentionTask::new(objects);
    for _ in 0..2 {
        for _ in 0..20 {
            log.append(vec![0; 10_000]).await.unwrap();
        }
        task.work().await.unwrap();
        log.host().clock.sleep(Duration::from_secs(11)).await;
    }
    let mut rounds = async || {
        for _ in 0..5 {
            task.work().await.unwrap();
            log.host().clock.sleep(Duration::from_secs(11)).await;
        }
        log.end().await.unwrap().counter
    };

    let idle = rounds().await;

    assert_eq!(rounds().await, idle);
    assert!(log.trimmed().await.unwrap() <= held);
    assert!(log.stream_trimmed(StreamId::NONE).await.unwrap() > held);
}

/// Regression: a sample ended at the first large record, so those counted for a sixteenth.
#[tokio::test(start_paused = true)]
async fn the_size_of_mixed_records_is_estimated_without_bias() {
    let log = Cluster::new(1, 1, 1).client(Role::Trusted);
    let mut bytes = 0;
    for number in 0..320 {
        let size = if number % 10 == 9 { 50_000 } else { 10 };
        log.append(vec![0; size]).await.unwrap();
        bytes += size as u64;
    }
    let estimate = async |end| {
        let span = Span::new(Position::FIRST, Position(end));
        size::estimate_bytes(&log, span).await.unwrap()
    };
    assert_eq!((estimate(0).await, estimate(10).await), (0, 50_090));
    let mut sum = 0;
    for _ in 0..100 {
        let estimated = estimate(320).await;
        assert!((bytes / 4..bytes * 2).contains(&estimated), "{estimated}");
        sum += estimated;
    }
    assert!((90..110).contains(&(sum / bytes)), "{sum} of {bytes}");
}

/// Of several retention tasks, one writes a due snapshot, and none writes it early.
#[tokio::test(start_paused = true)]
async fn snapshots_are_written_once_when_they_are_due() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Trusted));
    let map = Map::open(&objects, "m").await.unwrap();
    let every = SnapshotInterval {
        updates: 50,
        bytes: 1 << 20,
    };
    RetentionPolicy::of(&objects)
        .update(&RetentionUpdate::Snapshots(every))
        .await
        .unwrap();
    let mut tasks: Vec<_> = (0..3)
        .map(|_| RetentionTask::new(&Objects::new(&cluster.client(Role::Control))))
        .collect();
    let mut written = vec![];
    for round in 0..4 {
        for number in 0..30 {
            map.put("k", (round * 30 + number).to_string())
                .await
                .unwrap();
        }
        let works = tasks.iter_mut().map(|task| Box::pin(task.work()));
        for done in futures_util::future::join_all(works).await {
            done.unwrap();
        }
        let manifests = snapshot::manifests(objects.log(), map.named()).await;
        written.push(manifests.unwrap().len());
    }
    assert_eq!(written, [0, 1, 1, 2]);
    // Snapshots are due by size, too.
    map.put("large", vec![0; 900 << 10]).await.unwrap();
    map.put("large", vec![0; 900 << 10]).await.unwrap();
    tasks[1].work().await.unwrap();
    let manifests = snapshot::manifests(objects.log(), map.named()).await;
    assert_eq!(manifests.unwrap().len(), 3);
}

/// 3.8: on a full disk, the client that is about to trim can write what the trim requires.
#[tokio::test(start_paused = true)]
async fn a_full_disk_is_trimmed_though_objects_need_what_lies_there() {
    let cluster = Cluster::new(1, 2, 3);
    let log = cluster.client(Role::Control);
    let map = Map::open(&Objects::new(&log), "m").await.unwrap();
    map.put("k", "1").await.unwrap();
    for unit in ["u-00", "u-01"] {
        cluster.in_reserve(unit);
    }
    let full = map.put("k", "2").await.unwrap_err().to_string();
    assert!(full.contains("is full"), "{full}");

    let end = log.end().await.unwrap().counter;
    let objects = Objects::new(&log.with_space(milonga_client::SpaceClass::Reserve));
    let kept = RetentionTask::new(&objects).trim(end).await.unwrap();
    assert_eq!((kept.trimmed, kept.held_by), (end, None));
    assert_eq!(value(&map, "k").await, 1);
}

/// Limits the log to the age `age`, and notes its end. Returns the task that did so.
async fn retain_for(objects: &Objects, age: Duration) -> RetentionTask {
    let age_ms = Some(age.as_millis() as u64);
    let bytes = None;
    let retain = RetentionUpdate::Retain(Retention { age_ms, bytes });
    RetentionPolicy::of(objects).update(&retain).await.unwrap();
    let mut task = RetentionTask::new(objects);
    assert_eq!(task.work().await.unwrap(), None);
    task
}

/// Regression: each round ended at its refused mark, so a burst filled the disks permanently.
#[tokio::test(start_paused = true)]
async fn a_full_disk_is_trimmed_by_age() {
    const MINUTE: Duration = Duration::from_secs(60);
    let cluster = Cluster::new(2, 1, 1_000);
    let objects = Objects::new(&cluster.client(Role::Control));
    let log = objects.log();
    let mut task = retain_for(&objects, MINUTE).await;
    let map = Map::open(&objects, "m").await.unwrap();
    map.put("k", vec![0; 900 << 10]).await.unwrap();
    let last = log.append("old").await.unwrap();
    cluster.in_reserve("u-00");

    let mut ends = vec![];
    for _ in 0..5 {
        log.host().clock.sleep(2 * MINUTE).await;
        task.work().await.unwrap();
        // As `milonga retain --once` does.
        RetentionTask::new(&objects).work().await.unwrap();
        ends.push(log.end().await.unwrap().counter);
    }

    assert!(log.read(last).await.unwrap().is_trimmed());
    assert_eq!(ends[3], ends[4], "the reserve is not used up");
}

async fn snapshot_each_update(objects: &Objects) {
    let every = SnapshotInterval {
        updates: 1,
        bytes: u64::MAX,
    };
    let update = RetentionUpdate::Snapshots(every);
    RetentionPolicy::of(objects).update(&update).await.unwrap();
}

/// The memory of a task is bounded by that of one large object, or of a few small ones. It runs for
/// months, while topics and locks come and go.
#[tokio::test(start_paused = true)]
async fn few_objects_are_loaded_at_a_time_and_removed_ones_are_forgotten() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    let cluster = Cluster::new(1, 1, 1);
    let (_, counters) = many_counters(&cluster, 3 * snapshots::CONCURRENCY).await;
    let objects = Objects::new(&cluster.client(Role::Control));
    let policy = RetentionPolicy::of(&objects);
    snapshot_each_update(&objects).await;
    let mut writer = snapshots::SnapshotWriter::new(&objects);
    let loaded_max = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&loaded_max);
    cluster.rule(move |_, _| {
        seen.fetch_max(objects.replay_state().streams().len(), Ordering::Relaxed);
        None
    });

    for is_listed in [true, false] {
        let survey = policy.survey().await.unwrap();
        writer.write_due(&survey, None).await.unwrap();
        assert_eq!(
            writer.examined.contains_key(&counters[0].stream()),
            is_listed
        );
        policy.objects().remove("0").await.unwrap();
    }

    // The directory, the policy and the lock stay loaded.
    assert_eq!(
        loaded_max.load(Ordering::Relaxed),
        snapshots::CONCURRENCY + 3
    );
}

/// Regression: a large object was loaded sixteen times for each of its snapshots.
#[tokio::test(start_paused = true)]
async fn a_steadily_updated_object_is_loaded_once_or_twice_for_a_snapshot() {
    let cluster = Cluster::new(1, 1, 1);
    let (log, counters) = many_counters(&cluster, 1).await;
    let policy = RetentionPolicy::of(&Objects::new(&cluster.client(Role::Control)));
    let mut writer = snapshots::SnapshotWriter::new(policy.objects());
    let mut loads = 0;

    for _ in 0..32 {
        futures_util::future::join_all((0..40).map(|_| counters[0].add(1))).await;
        log.append_batch(&vec!["other".into(); 40], &[])
            .await
            .unwrap();
        let survey = policy.survey().await.unwrap();
        loads += u32::from(writer.write_due(&survey, None).await.unwrap());
    }

    let manifests = snapshot::manifests(&log, counters[0].named()).await;
    assert_eq!((manifests.unwrap().len(), loads), (2, 3));
}

/// Regression: the task of an etcd front end never learnt of the promotion, and the disks filled.
#[tokio::test(start_paused = true)]
async fn a_task_that_ran_on_a_mirror_works_after_the_promotion() {
    let source = miniature::Cluster::another(1);
    let cluster = Cluster::parallel(1);
    let log = cluster.client(Role::Control);
    let minute = Duration::from_secs(60);
    let (host, caller) = source.connect(Role::Control);
    let source = Log::new(host, caller, vec![source.address()], Options::default());
    MirrorCopier::begin(&source, &log, false).await.unwrap();
    let idle = Objects::new(&cluster.client(Role::Trusted));
    let running = tokio::spawn(RetentionTask::new(&idle).run());
    log.host().clock.sleep(minute).await;

    transfer::promote(&log, None).await.unwrap();
    let counter = open_counter(&cluster).await;
    counter.add(1).await.unwrap();
    snapshot_each_update(counter.objects()).await;
    log.host().clock.sleep(5 * minute).await;

    let snapshots = snapshot::manifests(&log, counter.named()).await;
    assert!(!snapshots.unwrap().is_empty());
    running.abort();
}

/// Regression: it trimmed by the policy that it had read before it waited for the lock.
#[tokio::test(start_paused = true)]
async fn a_limit_that_is_removed_during_a_round_trims_nothing() {
    let cluster = Cluster::new(1, 1, 1);
    let objects = Objects::new(&cluster.client(Role::Control));
    let log = objects.log();
    let minute = Duration::from_secs(60);
    log.append("kept").await.unwrap();
    let mut task = retain_for(&objects, minute).await;
    snapshot_each_update(&objects).await;
    let lock = Lock::open(&objects, "milonga/keeper").await.unwrap();
    let held = lock.acquire("another", 10 * minute).await.unwrap();
    log.host().clock.sleep(2 * minute).await;

    let corrects = async {
        log.host().clock.sleep(minute).await;
        let keep_all = RetentionUpdate::Retain(Retention::default());
        RetentionPolicy::of(&objects)
            .update(&keep_all)
            .await
            .unwrap();
        held.release().await.unwrap();
    };
    let (trimmed, ()) = tokio::join!(biased; task.work(), corrects);

    assert_eq!(trimmed.unwrap(), None);
    assert!(!log.read(Position::FIRST).await.unwrap().is_trimmed());
}

async fn open_counter(cluster: &Cluster) -> Counter {
    let objects = Objects::new(&cluster.client(Role::Control));
    Counter::open(&objects, "c").await.unwrap()
}

/// Adds 7 to the counter, and writes all snapshots for a trim. Returns its position, and their
/// parts.
async fn counter_with_snapshots(cluster: &Cluster) -> (Position, Vec<Position>) {
    let counter = open_counter(cluster).await;
    crate::testing::pad_snapshots(&counter, &crate::counter::CounterUpdate::Add(0)).await;
    let to = counter.add(7).await.unwrap().next();
    let policy = RetentionPolicy::of(counter.objects());
    let pin = policy.pin(Position::FIRST, Duration::MAX).await.unwrap();
    RetentionTask::new(policy.objects()).trim(to).await.unwrap();
    policy.unpin(pin).await.unwrap();
    let manifests = snapshot::manifests(counter.log(), counter.named()).await;
    (
        to,
        manifests.unwrap().values().map(|it| it.chunks[0]).collect(),
    )
}

/// R9. Regression: the trim deleted the updates from which the object had been loaded instead.
#[tokio::test(start_paused = true)]
async fn updates_are_kept_until_a_readable_snapshot_replaces_them() {
    let cluster = Cluster::new(1, 1, 1);
    let (to, parts) = counter_with_snapshots(&cluster).await;
    parts.iter().for_each(|part| cluster.damage("u-00", part.0));
    let admin = cluster.client(Role::Admin);
    let mut task = RetentionTask::new(&Objects::new(&admin));

    let refused = task.trim(to).await.unwrap_err();
    assert!(
        matches!(refused, RetentionError::Play(PlayError::Lost(_))),
        "{refused:?}"
    );
    for part in parts {
        let lost = ChangeRequest::DeclareLost(Span::one(part));
        admin.control().apply(&lost, "test").await.unwrap();
    }

    assert_eq!(task.trim(to).await.unwrap().trimmed, to);
    assert_eq!(open_counter(&cluster).await.get().await.unwrap(), 7);
}

/// R9. Found by review: a restored log has junk in place of a lost part, and no declared loss.
#[tokio::test(start_paused = true)]
async fn a_snapshot_with_junk_for_a_part_is_replaced_before_a_trim() {
    let cluster = Cluster::new(1, 1, 1);
    let (to, parts) = counter_with_snapshots(&cluster).await;
    for part in parts {
        cluster.put("u-00", part.0, Some(Slot::Junk(Term::GENESIS)));
    }

    let mut task = RetentionTask::new(&Objects::new(&cluster.client(Role::Control)));

    assert_eq!(task.trim(to).await.unwrap().trimmed, to);
    assert_eq!(open_counter(&cluster).await.get().await.unwrap(), 7);
}

/// A reader of a large snapshot pins it, and removes the pin afterwards.
#[tokio::test(start_paused = true)]
async fn a_large_snapshot_is_pinned_while_it_is_read() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Trusted));
    let map = Map::open(&objects, "m").await.unwrap();
    for number in 0..18 {
        map.put(number.to_string(), vec![0; 1_000 << 10])
            .await
            .unwrap();
    }
    let snapshot = map.snapshot().await.unwrap();
    let policy = RetentionPolicy::of(&objects);
    let mut follower = objects.log().follow(snapshot.manifest.next());
    let late = Objects::new(&cluster.client(Role::Trusted));
    let again = Map::open(&late, "m").await.unwrap();
    assert_eq!(again.read(MapState::len).await.unwrap(), 18);
    let updates = [
        follower.next().await.unwrap(),
        follower.next().await.unwrap(),
    ];
    let updates =
        updates.map(
            |entry| match codec::ObjectRecord::parse(entry.payload().unwrap()).unwrap() {
                codec::ObjectRecord::Update(update) => {
                    codec::decode::<RetentionUpdate>(update).unwrap()
                }
                other => panic!("{other:?}"),
            },
        );
    let RetentionUpdate::Pin(pin) = updates[0] else {
        panic!("{updates:?}");
    };
    assert_eq!(pin.from, snapshot.needs);
    assert_eq!(updates[1], RetentionUpdate::Unpin(snapshot.manifest.next()));
    let pins = policy.read(|state| state.pins().count());
    assert_eq!(pins.await.unwrap(), 0);
}

/// R1: another client writes the next snapshot and trims, between reading an object's manifests and
/// checking their parts.
#[tokio::test(start_paused = true)]
async fn an_object_whose_next_snapshot_comes_while_it_is_looked_at_is_not_lost() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let map = Map::open(&objects, "m").await.unwrap();
    map.put("k", vec![0; 40_000]).await.unwrap();
    let old = map.snapshot().await.unwrap();
    // The snapshot's only part precedes its manifest.
    let part = Span::one(Position(old.manifest.0 - 1));
    let looking = RetentionPolicy::of(&Objects::new(&cluster.client(Role::Control)));
    let gate = Gate::new();
    let mut held = Some(gate.clone());
    cluster.rule(move |_, request| match request {
        Request::Unit(UnitRequest::Read { spans, .. }) if spans.as_slice() == [part] => {
            held.take().map(Fault::Hold)
        }
        _ => None,
    });
    let next = async {
        gate.arrived().await;
        map.put("k", "2").await.unwrap();
        let new = map.snapshot().await.unwrap();
        let control = cluster.client(Role::Control);
        control.trim(new.needs).await.unwrap();
        gate.open();
        new.needs
    };
    let (needs, from) = futures_util::future::join(looking.needs(), next).await;
    let own = needs
        .unwrap()
        .into_iter()
        .filter(|need| need.what.to_string() == "object m");
    assert_eq!(own.map(|need| need.from).collect::<Vec<_>>(), [from]);
}

/// Found by a user: with only short-lived clients, a dead holder kept its lock forever, and keys
/// outlived their lease.
#[tokio::test(start_paused = true)]
async fn unrenewed_leases_expire_though_no_client_has_the_object_open() {
    let cluster = Cluster::new(1, 2, 1);
    let lease = Duration::from_secs(3);
    let second = Duration::from_secs(1);
    let caretaker = Objects::new(&cluster.client(Role::Control));
    let clock = caretaker.log().host().clock.clone();
    let mut watch = LeaseWatch::new(&caretaker);
    let mut watch_for = async |seconds: u32| {
        for _ in 0..seconds {
            clock.sleep(second).await;
            watch.observe_leases().await.unwrap();
        }
    };
    let one = Objects::new(&cluster.client(Role::Trusted));
    let lock = Lock::open(&one, "job").await.unwrap();
    let map = Map::open(&one, "workers").await.unwrap();
    let held = lock.try_acquire("a", lease).await.unwrap().unwrap();
    let granted = map.grant(lease).await.unwrap();
    map.put_leased("a", "1", granted.id()).await.unwrap();
    let jobs = Queue::open(&one, "jobs").await.unwrap();
    jobs.push("a").await.unwrap();
    let claimed = jobs.claim("a", lease).await.unwrap().unwrap();
    watch_for(9).await;
    assert!(held.is_held() && claimed.is_held());
    drop((held, granted, claimed, lock, map, jobs, one));

    watch_for(6).await;
    let another = Objects::new(&cluster.client(Role::Trusted));
    let lock = Lock::open(&another, "job").await.unwrap();
    assert_eq!(lock.holder().await.unwrap(), None);
    let map = Map::open(&another, "workers").await.unwrap();
    assert_eq!(map.get(b"a").await.unwrap(), None);
    let jobs = Queue::open(&another, "jobs").await.unwrap();
    assert_eq!(jobs.read(QueueState::len).await.unwrap(), 1);

    // An owner that stopped waiting gets no turn.
    let held = lock.try_acquire("a", lease).await.unwrap().unwrap();
    let waiting = clock.within(second, lock.acquire("b", lease)).await;
    assert!(waiting.is_err());
    lock.forget(b"b").await.unwrap();
    held.release().await.unwrap();
    assert_eq!(lock.holder().await.unwrap(), None);
}

/// R6. A full disk refuses an update after its position was issued. Once that is trimmed, a reader
/// cannot tell that it held nothing.
#[tokio::test(start_paused = true)]
async fn refused_updates_of_the_runtimes_objects_do_not_make_a_trim_destroy_them() {
    for (is_forced, is_written_later) in
        [(false, false), (false, true), (true, false), (true, true)]
    {
        let cluster = Cluster::new(1, 2, 3);
        let objects = Objects::new(&cluster.client(Role::Control));
        Map::open(&objects, "m").await.unwrap();
        for kind in [
            DirectoryState::KIND,
            CursorsState::KIND,
            RetentionState::KIND,
        ] {
            cluster.burn(1, &[StreamId::of_name(kind)]);
        }
        let to = objects.log().append("unrelated").await.unwrap();
        if is_written_later {
            let cursors = Cursors::of(&objects);
            let moved = cursors.move_to("c", to, CursorCondition::Always).await;
            moved.unwrap();
        }

        let admin = Objects::new(&cluster.client(Role::Control));
        let trimmed = if is_forced {
            let forced = RetentionPolicy::of(&admin).trim_by_force(to).await;
            forced.unwrap().trimmed
        } else {
            RetentionTask::new(&admin).trim(to).await.unwrap().trimmed
        };

        assert_eq!(trimmed, to);
        let late = Objects::new(&cluster.client(Role::Trusted));
        let needs = RetentionPolicy::of(&late).needs().await;
        assert!(needs.is_ok(), "{is_forced} {is_written_later}: {needs:?}");
    }
}

/// The reserve of a full disk may hold it only once.
#[tokio::test(start_paused = true)]
async fn a_trim_writes_one_snapshot_of_the_only_object_of_a_user() {
    let cluster = Cluster::new(1, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let map = Map::open(&objects, "m").await.unwrap();
    let to = map.put("k", "v").await.unwrap().next();

    let trim = RetentionTask::new(&objects).trim(to).await.unwrap();

    assert_eq!(trim.trimmed, to);
    let manifests = crate::snapshot::manifests(objects.log(), map.named()).await;
    assert_eq!(manifests.unwrap().len(), 1);
}

/// Found by review: it was as of the counter, and a new term issues unwritten positions again.
#[tokio::test(start_paused = true)]
async fn the_snapshot_of_an_unused_object_covers_no_unwritten_position() {
    let cluster = Cluster::new(1, 1, 1);
    let objects = Objects::new(&cluster.client(Role::Control));
    let to = objects.log().append("unrelated").await.unwrap().next();
    Map::open(&objects, "m").await.unwrap();
    let unwritten = cluster.burn(10, &[]).first;

    RetentionPolicy::of(&objects).trim(to).await.unwrap();

    let manifests = snapshot::manifests(objects.log(), Cursors::of(&objects).named()).await;
    let (_, manifest) = manifests.unwrap().pop_last().unwrap();
    assert!(manifest.as_of <= unwritten);
}
