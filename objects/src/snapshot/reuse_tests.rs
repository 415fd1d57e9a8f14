//! Tests of snapshots that share parts, and of their races, on a cluster in memory.

use std::ops::Range;

use milonga_wire::{Refusal, Request, Role, Term, UnitRequest};
use miniature::Slot;

use super::*;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::transaction::commit::tests::process;
use crate::{Map, Objects, RetentionPolicy};

const KEYS: u64 = 40;

/// Puts values of 32 KiB that depend on their keys and on `round`, and look random.
async fn fill(map: &Map, keys: Range<u64>, round: u64) {
    for key in keys {
        let word = |index| crc32fast::hash(&[round, key, index].map(u64::to_le_bytes).concat());
        let value: Vec<u8> = (0..8 << 10).map(word).flat_map(u32::to_le_bytes).collect();
        map.put(format!("{key:02}"), value).await.unwrap();
    }
}

async fn filled_map() -> (Cluster, Map) {
    let cluster = Cluster::new(1, 1, 1);
    let (objects, []) = process(&cluster, []);
    let map = Map::open(&objects, "a").await.unwrap();
    fill(&map, 0..KEYS, 0).await;
    (cluster, map)
}

async fn save(map: &Map) -> SnapshotManifest {
    let written = map.snapshot().await.unwrap();
    list(map.log(), map.named()).await.unwrap().all[&written.manifest].clone()
}

/// Bytes of all parts from a position on.
async fn stored_bytes(map: &Map, from: Position) -> u64 {
    let reader = read_stream(map.log(), parts_stream_of(map.named()), from);
    let mut reader = reader.await.unwrap();
    let mut bytes = 0;
    while let Some(entries) = reader.next().await.unwrap() {
        let parts = entries.iter().filter_map(part_in);
        bytes += parts.map(|part| part.len() as u64).sum::<u64>();
    }
    bytes
}

/// Trims all that the snapshots allow.
async fn trim(cluster: &Cluster, map: &Map) {
    let log = cluster.client(Role::Control);
    let listed = list(&log, map.named()).await.unwrap();
    let trims = listed.trims(Position(u64::MAX)).unwrap();
    assert!(is_intact(&log, &listed.all[&trims.manifest]).await.unwrap());
    log.trim_streams(&[trims.updates, trims.parts, trims.manifests])
        .await
        .unwrap();
}

async fn assert_loads(cluster: &Cluster, map: &Map) {
    let late: Map = process(cluster, []).0.host(map.stream());
    let loaded = late.read(Clone::clone).await.unwrap();
    assert!(map.read(|state| *state == loaded).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_small_snapshot_is_one_record_and_only_the_last_one_is_read() {
    let cluster = Cluster::new(1, 1, 1);
    let (_, [map]) = process(&cluster, ["a"]);
    for _ in 0..10 {
        let put = map.put("k", "v").await.unwrap();
        assert_eq!(map.snapshot().await.unwrap().manifest, put.next());
    }

    let recent = list_recent(map.log(), map.named()).await.unwrap();

    assert_eq!(recent.all.len(), 1);
}

/// The new key shifts all later bytes.
#[tokio::test(start_paused = true)]
async fn a_snapshot_appends_only_the_parts_around_a_change() {
    let (cluster, map) = filled_map().await;
    save(&map).await;
    let changed = map.put("10a", "new").await.unwrap();

    let second = save(&map).await;

    assert!(stored_bytes(&map, changed).await < second.bytes / 4);
    trim(&cluster, &map).await;
    assert_loads(&cluster, &map).await;
}

#[tokio::test(start_paused = true)]
async fn old_parts_are_written_again_before_they_keep_too_much_garbage() {
    let (cluster, map) = filled_map().await;
    for round in 1..6 {
        fill(&map, 0..KEYS / 2, round).await;
        let saved = save(&map).await;
        let kept = stored_bytes(&map, saved.lowest_part().unwrap()).await;
        assert!(kept <= 2 * saved.bytes, "{round}: {kept}");
        trim(&cluster, &map).await;
    }
    assert_loads(&cluster, &map).await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_part_is_not_reused() {
    let (cluster, map) = filled_map().await;
    let first = save(&map).await;
    cluster.put("u-00", first.chunks[3].0, Some(Slot::Junk(Term::GENESIS)));

    let second = save(&map).await;

    assert!(!is_intact(map.log(), &first).await.unwrap());
    assert!(is_intact(map.log(), &second).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_continues_with_the_parts_of_a_failed_one() {
    let (cluster, map) = filled_map().await;
    let mut writes = 0;
    cluster.rule(move |_, request| {
        let is_write = matches!(request, Request::Unit(UnitRequest::Write { .. }));
        writes += u32::from(is_write);
        (is_write && writes == 2).then_some(Fault::Refuse(Refusal::DiskFull))
    });
    map.snapshot().await.unwrap_err();

    let saved = save(&map).await;

    assert_eq!(stored_bytes(&map, Position::FIRST).await, saved.bytes);
}

/// SNAP-1: the slow writer has the later state, and has chosen parts that are trimmed meanwhile.
#[tokio::test(start_paused = true)]
async fn a_writer_whose_reused_parts_are_released_writes_again() {
    let (cluster, map) = filled_map().await;
    let as_of = save(&map).await.as_of;
    let object = map.named().clone();
    let image = (map.objects().replay_state().object(&object).unwrap()).snapshot();
    let changed = map.put("10a", "new").await.unwrap();
    let other = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-00", "write", Fault::Hold(gate.clone())));

    let (slow, ()) = tokio::join!(biased; save(&map), async {
        gate.arrived().await;
        write(&other, object, as_of, false, image, None).await.unwrap();
        gate.open();
    });

    assert!(slow.as_of > changed && slow.lowest_part() > Some(changed));
    trim(&cluster, &map).await;
    assert_loads(&cluster, &map).await;
}

/// SNAP-1: otherwise it could write no valid snapshot until the next update.
#[tokio::test(start_paused = true)]
async fn a_process_with_fewer_objects_writes_a_valid_snapshot() {
    let cluster = Cluster::new(1, 1, 1);
    let (_, [alone]) = process(&cluster, ["a"]);
    let (_, [map, other]) = process(&cluster, ["a", "b"]);
    alone.sync().await.unwrap();
    other.put("k", "v").await.unwrap();
    other.sync().await.unwrap();
    let first = map.snapshot().await.unwrap();

    assert!(alone.snapshot().await.unwrap().manifest > first.manifest);
}

/// R2, at each read of the load.
#[tokio::test(start_paused = true)]
async fn a_load_that_a_trim_overtakes_starts_from_the_next_snapshot() {
    for held in 1..=2 {
        let (cluster, map) = filled_map().await;
        save(&map).await;
        let gate = Gate::new();
        let hold = gate.clone();
        let mut reads = 0;
        cluster.rule(move |_, request| {
            let is_read = matches!(request, Request::Unit(UnitRequest::Read { .. }));
            reads += u32::from(is_read);
            (is_read && reads == held).then(|| Fault::Hold(hold.clone()))
        });
        let log = cluster.client(Role::Reader);
        let kind = ObjectKind::of::<crate::map::MapState>();
        let load = newest(
            &log,
            map.stream(),
            kind,
            Position::FIRST,
            Position(u64::MAX),
            None,
        );

        let (loaded, next) = tokio::join!(biased; load, async {
            gate.arrived().await;
            fill(&map, 0..KEYS, 1).await;
            let next = save(&map).await;
            trim(&cluster, &map).await;
            gate.open();
            next
        });

        assert_eq!(loaded.unwrap().unwrap().start(), next.as_of);
    }
}

/// The retention of the log deletes old parts of such an object, however new their manifest is.
#[tokio::test(start_paused = true)]
async fn an_object_without_a_name_reuses_no_parts() {
    let cluster = Cluster::new(1, 1, 1);
    let (_, [map]) = process(&cluster, ["a"]);
    fill(&map, 0..KEYS, 0).await;
    save(&map).await;
    let changed = map.put("10a", "new").await.unwrap();
    save(&map).await;

    let policy = RetentionPolicy::of(&Objects::new(&cluster.client(Role::Control)));
    assert_eq!(policy.trim(changed).await.unwrap().trimmed, changed);

    assert_loads(&cluster, &map).await;
}

/// R10.
#[tokio::test(start_paused = true)]
async fn a_forced_trim_of_reused_parts_removes_the_name() {
    let (cluster, map) = filled_map().await;
    save(&map).await;
    let changed = map.put("10a", "new").await.unwrap();
    save(&map).await;
    let policy = RetentionPolicy::of(&Objects::new(&cluster.client(Role::Control)));

    let forced = policy.trim_by_force(changed).await.unwrap();

    assert_eq!(forced.lost, ["a"]);
}
