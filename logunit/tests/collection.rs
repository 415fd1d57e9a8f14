//! Trims of single streams: the space that collection returns, its cost, and its crashes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::*;
use milonga_host::memory_disk::{DiskOperation, OperationOutcome};
use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{FreeSpace, SlotContent, Storage, StorageChange, StreamChange};
use milonga_logunit::store::inspect::inspect;
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_wire::{Backpointers, Position, Span, StreamId, StreamLink, StreamTrim, Stripes, Term};

const BUSY: u8 = 1;
const KEPT: u8 = 2;

fn record(position: u64, streams: &[u8], len: usize) -> StorageChange {
    let mut head = head(position, 1, len);
    head.streams.extend(streams.iter().map(|stream| StreamLink {
        stream: stream_id(*stream),
        backpointers: Backpointers::Unknown,
    }));
    let payload = vec![position as u8; len + 8].into();
    StorageChange::Entry { head, payload }
}

/// Appends a record. Of every `period`, the first belongs to [`KEPT`].
fn append(store: &mut UnitStore, period: u64, len: usize) -> u64 {
    let position = store.durable().end.0;
    let stream = if position.is_multiple_of(period) {
        KEPT
    } else {
        BUSY
    };
    store.commit(&[record(position, &[stream], len)]).unwrap();
    position + 1
}

/// Checks the records of [`append`], after [`BUSY`] was trimmed to `end`.
fn check_survivors(store: &mut UnitStore, period: u64, end: u64) {
    assert!(!store.durable().lacks);
    for position in 0..end {
        if position % period == 0 {
            assert_eq!(bytes_of(store, position)[0], position as u8);
        } else {
            assert_eq!(store.slot(Position(position)), SlotContent::Collected);
        }
    }
}

/// A store with the usual reserve, whose files grow from an eighth of `file_bytes`.
fn open_sized(disk: &MemoryDisk, file_bytes: u64) -> UnitStore {
    let options = StoreOptions {
        file_bytes,
        reserve_files: 2,
        ..options()
    };
    UnitStore::open(disk.attach(), options, &Random::seeded(7)).unwrap()
}

/// A store of 100 records, of which every tenth survives. Nothing is collected yet.
fn trimmed(disk: &MemoryDisk) -> UnitStore {
    let mut store = open(disk);
    while append(&mut store, 10, 900) < 100 {}
    store.commit(&[trim_stream(BUSY, 100)]).unwrap();
    store
}

/// GC-3, also for a copy that arrives after the trims.
#[test]
fn a_record_is_dead_once_all_its_streams_are_trimmed() {
    let mut store = open(&disk(8));
    store
        .commit(&[
            record(0, &[1, 2], 9),
            record(1, &[1], 9),
            record(2, &[], 9),
            trim_stream(1, 9),
        ])
        .unwrap();
    store
        .commit(&[record(3, &[1, 2], 9), record(4, &[1], 9), trim_stream(1, 2)])
        .unwrap();
    let dead = |store: &UnitStore| {
        (0..6)
            .filter(|at| store.slot(Position(*at)) == SlotContent::Collected)
            .collect::<Vec<_>>()
    };
    assert_eq!(dead(&store), [1, 4]);
    assert_eq!(store.stream_trim(stream_id(1)), Position(9));

    store
        .commit(&[trim_stream(2, 4), trim_stream(0, 3)])
        .unwrap();

    assert_eq!(dead(&store), [0, 1, 2, 3, 4]);
}

/// Regression: a transaction over 24 partitions counted 24 times.
#[test]
fn a_record_is_divided_among_the_streams_that_keep_it() {
    // The first is short enough for exact numbers. The second fills several files.
    for count in [40, 4_000] {
        let mut store = open(&disk(128));
        for position in 0..count {
            let streams: &[u8] = if position < count / 4 {
                &[1]
            } else {
                &[1, 2, 3]
            };
            // With its position, the payload has 300 bytes.
            store.commit(&[record(position, streams, 292)]).unwrap();
        }
        let check = |store: &UnitStore, yielding: &[StreamId], expected: [u64; 3]| {
            for (stream, per_record) in (1..).zip(expected) {
                let all = Span::new(Position::FIRST, Position(count));
                let share = store.stream_share(stream_id(stream), all, yielding);
                let error = share.abs_diff(per_record * count);
                assert!(error <= share / 20, "{count}, {stream}: {share}");
                assert!(error == 0 || count > 40, "{stream}: {share}");
            }
        };
        check(&store, &[], [150, 75, 75]);
        check(&store, &[stream_id(2), stream_id(3)], [300, 0, 0]);

        store
            .commit(&[trim_stream(2, count), trim_stream(3, count)])
            .unwrap();

        check(&store, &[], [300, 0, 0]);
    }
}

/// The current file and the unused ones shrink too, without another append.
#[test]
fn an_idle_log_returns_the_space_of_a_deleted_stream() {
    let disk = MemoryDisk::new(1 << 30);
    let used = || (1 << 30) - disk.attach().free_bytes().unwrap();
    let mut store = open_sized(&disk, 1 << 20);
    while append(&mut store, 100, 10_000) < 2_000 {}
    tidy(&mut store);

    store.commit(&[trim_stream(BUSY, 2_000)]).unwrap();
    assert!(store.collection().dead_bytes > 19_800_000);
    tidy(&mut store);

    assert!(used() < 1_400_000, "{} of 20 MB", used());
    assert!(store.collection().collected_bytes > 19_700_000);
    drop(store);
    check_survivors(&mut open(&disk), 100, 2_000);
}

/// Survivors are moved once, and the number of files follows the live data.
#[test]
fn a_kept_stream_beside_an_expiring_one_costs_few_writes() {
    for period in [2, 3, 10, 60] {
        let disk = MemoryDisk::new(1 << 30);
        let written = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&written);
        disk.set_faults(Some(Box::new(move |operation| {
            if let DiskOperation::Write { len, .. } = operation {
                counter.fetch_add(*len, Ordering::Relaxed);
            }
            OperationOutcome::Done
        })));
        let mut store = open_sized(&disk, 4 << 20);
        for end in 1..=800 {
            append(&mut store, period, 40_000);
            if end > 100 && end % 5 == 0 {
                store.commit(&[trim_stream(BUSY, end - 100)]).unwrap();
            }
            tidy(&mut store);
        }

        let percent = 100 * written.load(Ordering::Relaxed) / (800 * 40_000);
        assert!(percent <= 150, "{percent} % with one of {period} kept");
        let live = (700 / period + 100) * 40_000;
        assert!(store.bytes() < 2 * live, "{} for {live}", store.bytes());
        check_survivors(&mut store, period, 700);
    }
}

/// FILE-4: every file has survivors, and every class has used all its space.
#[test]
fn a_full_disk_has_room_for_each_class_and_then_for_collection() {
    const DISK_BYTES: u64 = 3 << 20;
    for deleted in [BUSY, KEPT] {
        let disk = MemoryDisk::new(DISK_BYTES);
        let mut store = open_sized(&disk, 1 << 20);
        for (room, percent) in [
            (FreeSpace::Plenty, 51),
            (FreeSpace::Essential, 8),
            (FreeSpace::Reserve, 18),
        ] {
            let before = store.bytes();
            while store.room() == room {
                append(&mut store, 3, 2_000);
                tidy(&mut store);
            }
            let taken = store.bytes() - before;
            assert!(100 * taken >= percent * DISK_BYTES, "{room:?}: {taken}");
        }

        store
            .commit(&[trim_stream(deleted, store.durable().end.0)])
            .unwrap();
        tidy(&mut store);

        assert_eq!(store.room(), FreeSpace::Plenty);
    }
}

/// The prefix never advances, and the unit has every third stripe, with junk in it.
#[test]
fn files_and_tombstones_do_not_grow_with_history() {
    let disk = MemoryDisk::new(1 << 30);
    let mut store = open_sized(&disk, 256 << 10);
    for stripe in 0..3_000 {
        let start = 6 * stripe;
        let stream = if stripe % 100 == 0 { KEPT } else { BUSY };
        let junk = StorageChange::Junk {
            span: span(start + 1, start + 2),
            term: Term(1),
        };
        store
            .commit(&[
                record(start, &[stream], 100),
                junk,
                trim_stream(BUSY, start),
            ])
            .unwrap();
        store.housekeep();
    }
    tidy(&mut store);
    drop(store);

    assert!(data_files(&disk).len() < 20, "{:?}", disk.names());
    let checkpoint = disk.bytes("streams").unwrap();
    assert!(checkpoint.iter().rposition(|byte| *byte != 0) < Some(1_000));
    let store = open(&disk);
    let stripes = Stripes {
        span: span(0, u64::MAX),
        width: 2,
        chains: 3,
        index: 0,
    };
    assert_eq!(
        store.first_lacking(&stripes, Position::FIRST),
        Position(18_000)
    );
    assert_eq!(store.run(span(8, 99)), (SlotContent::Absent, span(8, 12)));
}

/// Found by the simulator: a removed unit held the record of a failed append, and stayed out for
/// good once a tombstone had replaced the junk that proved the failure.
#[test]
fn recent_junk_outlives_its_file() {
    let disk = MemoryDisk::new(1 << 30);
    let mut store = open_sized(&disk, 256 << 10);
    let junk = StorageChange::Junk {
        span: span(0, 1),
        term: Term(1),
    };
    store.commit(&[junk]).unwrap();
    let first = data_files(&disk).remove(0);
    for position in 1..200 {
        store
            .commit(&[
                record(position, &[BUSY], 4_000),
                trim_stream(BUSY, position),
            ])
            .unwrap();
        tidy(&mut store);
    }
    drop(store);

    assert!(!data_files(&disk).contains(&first));
    assert_eq!(open(&disk).slot(Position(0)), SlotContent::Junk(Term(1)));
}

/// FILE-5, FILE-9.
#[test]
fn a_crash_at_any_step_of_collection_loses_nothing() {
    let whole = disk(12);
    let tails = trimmed(&whole).stream_tails(None, 9);
    for steps in 0.. {
        for keeps_names in [false, true] {
            let disk = whole.snapshot();
            let mut store = open(&disk);
            let mut left = steps;
            disk.set_faults(Some(Box::new(move |operation| match operation {
                DiskOperation::Read { .. } => OperationOutcome::Done,
                _ if left == 0 => OperationOutcome::Fail(io::ErrorKind::BrokenPipe),
                _ => {
                    left -= 1;
                    OperationOutcome::Done
                }
            })));
            tidy(&mut store);
            let is_finished = store.commit(&[StorageChange::Probe]).is_ok();
            disk.set_faults(None);
            disk.crash(if keeps_names { usize::MAX } else { 0 }, &mut |_, _| false);

            assert_eq!(inspect(&*disk.attach(), false).unwrap().violations, []);
            let mut store = open(&disk);
            tidy(&mut store);
            check_survivors(&mut store, 10, 100);
            assert_eq!(store.stream_tails(None, 9), tails);
            assert!(store.bytes() < 2 * FILE_BYTES, "{steps}");
            if is_finished {
                return assert!(steps > 20);
            }
        }
    }
}

/// GC-4, FILE-10: a tombstone without its trim point would make readers skip records silently.
#[test]
fn tombstones_are_lost_with_their_trim_points_and_can_be_copied_again() {
    let disk = disk(12);
    let mut store = trimmed(&disk);
    tidy(&mut store);
    store.commit(&[tombstones(100, 110)]).unwrap();
    drop(store);
    disk.attach().remove("streams").unwrap();

    let mut store = open(&disk);
    assert!(store.durable().lacks);
    assert_eq!(
        [1, 100].map(|at| store.slot(Position(at))),
        [SlotContent::Absent; 2]
    );
    store.accept_lacking().unwrap();
    store
        .commit(&[trim_stream(BUSY, 100), tombstones(1, 10)])
        .unwrap();
    disk.kill();

    let store = open(&disk);
    assert!(!store.durable().lacks);
    assert_eq!(store.slot(Position(1)), SlotContent::Collected);
    assert_eq!(store.slot(Position(100)), SlotContent::Absent);
}

/// Damage that only a start finds would show on all units at once, after a power failure.
#[test]
fn a_scrub_repairs_the_checkpoint() {
    let disk = disk(12);
    let mut store = trimmed(&disk);
    tidy(&mut store);
    disk.flip("streams", 90, 1);
    disk.flip("streams.new", 90, 1);

    assert!(store.scrub(u64::MAX).done);
    tidy(&mut store);

    disk.kill();
    check_survivors(&mut open(&disk), 10, 100);
}

/// FILE-11: a unit without replicas would otherwise lack all that it has ever collected.
#[test]
fn a_damaged_checkpoint_is_replaced_by_its_copy() {
    let disk = disk(12);
    tidy(&mut trimmed(&disk));

    for offset in [3, 90, 91] {
        disk.flip("streams", offset, 1);
        let report = inspect(&*disk.attach(), false).unwrap();

        let mut store = open(&disk);
        check_survivors(&mut store, 10, 100);
        assert_eq!(report.violations.len(), 1);
        tidy(&mut store);
        disk.crash(0, &mut |_, _| false);
    }
}

/// FILE-11: a crash may come before the copy is written.
#[test]
fn an_outdated_copy_of_the_checkpoint_hides_no_loss() {
    let disk = disk(12);
    let mut store = trimmed(&disk);
    tidy(&mut store);
    let older = disk.bytes("streams").unwrap();
    while append(&mut store, 10, 900) < 200 {}
    store.commit(&[trim_stream(BUSY, 200)]).unwrap();
    tidy(&mut store);
    drop(store);

    put_file(&disk, "streams.new", &older);
    disk.flip("streams", 90, 1);

    assert!(open(&disk).durable().lacks);
}

/// Regression: only the first checkpoint had its space in advance, so collection stopped forever.
#[test]
fn a_full_disk_is_collected_with_a_checkpoint_larger_than_the_reserve() {
    let disk = MemoryDisk::new(3 << 20);
    let mut store = open_sized(&disk, FILE_BYTES);
    store.commit(&[record(0, &[KEPT], 500_000)]).unwrap();
    // Both files exist, and are small, before the streams come.
    append(&mut store, 1, 20_000);
    tidy(&mut store);

    let mut batch = vec![];
    for number in 1..3_000_u128 {
        let trim = StreamTrim {
            stream: StreamId(number.to_be_bytes()),
            to: Position(1),
        };
        let change = StreamChange::Trim(trim, Backpointers::Known(vec![Position(0)]));
        batch.push(StorageChange::Streams(change));
    }
    store.commit(&batch).unwrap();
    tidy(&mut store);
    for name in ["streams", "streams.new"] {
        assert!(
            disk.bytes(name).unwrap().len() as u64 > 2 * FILE_BYTES,
            "{name}"
        );
    }

    while store.room() >= FreeSpace::Reserve {
        append(&mut store, 2, 2_000);
        tidy(&mut store);
    }

    store
        .commit(&[trim_stream(BUSY, store.durable().end.0)])
        .unwrap();
    tidy(&mut store);

    assert!(store.room() >= FreeSpace::Essential);
}

/// A store with 40,000 records of [`BUSY`], of which the first and the last are also [`KEPT`].
fn with_long_stream() -> UnitStore {
    let mut store = open_sized(&MemoryDisk::new(1 << 30), 4 << 20);
    let mut batch = vec![record(0, &[BUSY, KEPT], 0)];
    batch.extend((1..39_999).map(|it| record(it, &[BUSY], 0)));
    batch.push(record(39_999, &[BUSY, KEPT], 0));
    store.commit(&batch).unwrap();
    store
}

/// Regression: a repeated request made one commit finish the sweeps of all streams.
#[test]
fn forgetting_an_unknown_stream_waits_for_no_sweep() {
    let mut store = with_long_stream();

    store
        .commit(&[trim_stream(BUSY, 40_000), forget(3, 9)])
        .unwrap();

    assert_eq!(store.slot(Position(39_998)), SlotContent::Data);
}

/// Commits wait for a listing, and files may hold any number of dead records.
#[test]
fn a_listing_passes_dead_records_in_steps() {
    let mut store = with_long_stream();
    for _ in 0..3 {
        store.commit(&[trim_stream(BUSY, 40_000)]).unwrap();
    }

    let mut pages = vec![];
    let mut from = Some(Position::FIRST);
    while let Some(start) = from {
        let (page, next) = store.stream_positions(stream_id(BUSY), span(start.0, 50_000), 9);
        pages.push(page);
        from = next;
    }

    assert_eq!(pages.concat(), [Position(0), Position(39_999)]);
    assert!(pages.len() > 1);
}

/// GC-10: neither its records nor its tail come back from files that are not collected.
#[test]
fn a_forgotten_stream_stays_forgotten_at_any_step_of_collection() {
    for steps in 0..16 {
        let disk = disk(12);
        let mut store = open(&disk);
        store
            .commit(&[
                record(200, &[3], 9),
                record(201, &[3, 4], 9),
                record(202, &[5], 25_000),
            ])
            .unwrap();
        while append(&mut store, 10, 900) < 300 {}
        store
            .commit(&[trim_stream(BUSY, 300), trim_stream(3, 300), forget(3, 300)])
            .unwrap();
        assert!(store.holds_stream(stream_id(3)));
        store
            .commit(&[trim_stream(4, 300), forget(3, 299)])
            .unwrap();
        assert_eq!(store.stream_trim(stream_id(3)), Position(300));
        for _ in 0..steps {
            store.housekeep();
        }

        store.commit(&[forget(3, 300)]).unwrap();
        tidy(&mut store);
        disk.kill();

        let mut store = open(&disk);
        assert_eq!(
            store.run(span(200, 300)),
            (SlotContent::Collected, span(200, 202))
        );
        let usage = |store: &UnitStore| store.stream_usage(stream_id(3), span(0, 999)).unwrap();
        assert_eq!(usage(&store).stream, stream_id(4));
        store.commit(&[record(300, &[3], 9)]).unwrap();
        assert_eq!(usage(&store).records, 1);
    }
}

/// INDEX-1: the file of survivors has a higher number than the current file.
#[test]
fn a_survivor_hides_no_repair() {
    let disk = disk(12);
    let mut store = open(&disk);
    while append(&mut store, 10, 900) < 60 {}
    store.commit(&[trim_stream(BUSY, 60)]).unwrap();
    tidy(&mut store);
    assert!(store.collection().moved_bytes > 0);

    store.commit(&[record(10, &[KEPT], 5)]).unwrap();

    assert_eq!(bytes_of(&mut store, 10).len(), 13);
    disk.kill();
    let mut store = open(&disk);
    assert_eq!(bytes_of(&mut store, 10).len(), 13);
    let usage = store.stream_usage(stream_id(KEPT), span(0, 60)).unwrap();
    assert_eq!(usage.records, 6);
}

/// A commit must not wait for all records of a large stream, nor a checkpoint for all tombstones.
#[test]
fn a_large_trim_is_swept_and_saved_in_steps() {
    let disk = MemoryDisk::new(1 << 30);
    let mut store = open_sized(&disk, 4 << 20);
    // Uneven distances, so that few tombstones share a series.
    let batch: Vec<_> = (0..40_000).map(|it| record(it * it, &[BUSY], 0)).collect();
    store.commit(&batch).unwrap();
    let end = store.durable().end.0;
    let usage = store.stream_usage(stream_id(BUSY), span(100, 1_000_000));
    store.commit(&[record(end, &[KEPT], 4 << 20)]).unwrap();
    tidy(&mut store);
    assert_eq!(
        store.stream_usage(stream_id(BUSY), span(100, 1_000_000)),
        usage
    );

    store.commit(&[trim_stream(BUSY, end)]).unwrap();
    assert!(store.holds_stream(stream_id(BUSY)));
    tidy(&mut store);
    disk.kill();

    let store = open(&disk);
    assert!(store.bytes() < 5 << 20 && !store.holds_stream(stream_id(BUSY)));
    assert_eq!(store.held(Position::FIRST, usize::MAX).len(), 39_999);
}

/// Regression: a file with distant positions hid those of other files between them.
#[test]
fn records_between_those_of_a_sparse_file_are_found() {
    let mut store = open(&disk(8));
    store
        .commit(&[entry(0, 1, 20_000), entry(900_000, 1, 9)])
        .unwrap();
    store.commit(&[entry(100_000, 1, 20_000)]).unwrap();

    assert_eq!(
        store.run(span(1, 999_999)),
        (SlotContent::Absent, span(1, 100_000))
    );
}

/// FILE-4: another program has taken all free space.
#[test]
fn the_last_spare_file_is_enough_to_collect() {
    let disk = MemoryDisk::new(1 << 20);
    let mut store = open_sized(&disk, FILE_BYTES);
    while append(&mut store, 10, 900) < 100 {}
    tidy(&mut store);
    disk.set_capacity((1 << 20) - disk.attach().free_bytes().unwrap());
    tidy(&mut store);
    while store.room() >= FreeSpace::Reserve {
        append(&mut store, 10, 900);
        tidy(&mut store);
    }
    let end = store.durable().end.0;

    store.commit(&[trim_stream(BUSY, end)]).unwrap();
    tidy(&mut store);

    assert!(store.room() >= FreeSpace::Reserve);
    disk.kill();
    check_survivors(&mut open(&disk), 10, end);
}

/// FILE-11, FILE-13. With every other record kept, no two files fit into one.
#[test]
fn collection_ends_although_another_program_takes_all_that_it_frees() {
    for period in [2, 10] {
        let disk = MemoryDisk::new(1 << 20);
        let take_free_space = || {
            let sizes = disk
                .names()
                .into_iter()
                .map(|name| disk.bytes(&name).unwrap().len() as u64);
            disk.set_capacity(sizes.sum::<u64>() + 100);
        };
        let mut store = open_sized(&disk, FILE_BYTES);
        while append(&mut store, period, 900) < 200 {}
        tidy(&mut store);
        take_free_space();
        tidy(&mut store);
        while store.room() >= FreeSpace::Reserve {
            append(&mut store, period, 900);
            tidy(&mut store);
        }
        let end = store.durable().end.0;

        store.commit(&[trim_stream(BUSY, end)]).unwrap();
        while store.housekeep() {
            take_free_space();
        }

        let dead = store.collection().dead_bytes;
        assert!(dead < FILE_BYTES, "{dead} with one of {period} kept");
        disk.kill();
        check_survivors(&mut open(&disk), period, end);
    }
}

/// A full disk has no room for a second move.
#[test]
fn junk_is_not_moved_again_after_a_crash() {
    let disk = disk(16);
    let mut store = open(&disk);
    let junk = StorageChange::Junk {
        span: span(0, 1),
        term: Term(1),
    };
    store.commit(&[junk]).unwrap();
    while append(&mut store, 10, 900) < 100 {}
    store.commit(&[trim_stream(BUSY, 100)]).unwrap();
    while store.collection().moved_bytes == 0 {
        assert!(store.housekeep());
    }
    disk.kill();

    let mut store = open(&disk);
    while store.collection().collected_bytes == 0 {
        assert!(store.housekeep());
    }

    assert_eq!(store.collection().moved_bytes, 0);
    tidy(&mut store);
    disk.kill();
    assert_eq!(open(&disk).slot(Position(0)), SlotContent::Junk(Term(1)));
}
