//! The guarantees of the store, one test each.

use std::io;

use crate::common::*;
use milonga_host::memory_disk::{DiskOperation, OperationOutcome};
use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{
    CommitError, FreeSpace, ReadError, SlotContent, Storage, StorageChange,
};
use milonga_logunit::store::inspect::{inspect, walk};
use milonga_logunit::store::view::StoreView;
use milonga_logunit::store::{FIRST_FILE_BYTES, OpenError, StoreOptions, UnitStore};
use milonga_wire::{Backpointers, Position, PositionHolder, Stripes, Term, UnreadableFormat};

fn fail_syncs(disk: &MemoryDisk) {
    disk.set_faults(Some(Box::new(|operation| match operation {
        DiskOperation::Sync { .. } => OperationOutcome::Fail(io::ErrorKind::Other),
        _ => OperationOutcome::Done,
    })));
}

/// Offset of the first occurrence of `needle` in the file `name`.
fn find(disk: &MemoryDisk, name: &str, needle: &[u8]) -> u64 {
    let bytes = disk.bytes(name).unwrap();
    let at = bytes
        .windows(needle.len())
        .position(|window| window == needle);
    at.unwrap() as u64
}

/// S3; found by `decoders`: a truncated file, as after an interrupted copy, costs the records
/// behind its end.
#[test]
fn a_truncated_file_does_not_prevent_a_start() {
    let whole = disk(8);
    let mut store = open(&whole);
    for position in 0..60 {
        store.commit(&[entry(position, 1, 1_000)]).unwrap();
        while store.housekeep() {}
    }
    drop(store);
    let mut opened = 0;
    let mut left = 0;
    for name in whole.names() {
        for length in [0, 1, 4_095, 4_096, 5_000, 20_000] {
            let cut = disk(8);
            let attached = cut.attach();
            for other in whole.names() {
                let mut bytes = whole.bytes(&other).unwrap();
                bytes.truncate(if other == name { length } else { bytes.len() });
                let file = attached.create(&other, bytes.len() as u64).unwrap();
                file.write_at(0, &[io::IoSlice::new(&bytes)]).unwrap();
            }
            cut.kill();
            let Ok(mut store) = try_open(&cut) else {
                continue;
            };
            opened += 1;
            for position in 0..60 {
                if let Ok((found, _)) = store.read(Position(position)) {
                    assert_eq!(found, head(position, 1, 1_000));
                    left += 1;
                }
            }
        }
    }
    assert!(opened > 6 && left > 60, "{opened} opened, {left} records");
}

/// S1.
#[test]
fn a_committed_batch_is_durable_and_visible() {
    let disk = disk(8);
    let mut store = open(&disk);
    let batch = [
        entry(5, 1, 100),
        StorageChange::Junk {
            span: span(6, 9),
            term: Term(2),
        },
        StorageChange::Term(Term(3)),
        StorageChange::Watermark(Position(4)),
        StorageChange::Listed,
    ];
    store.commit(&batch).unwrap();
    drop(store);
    disk.crash(0, &mut |_, _| false);

    let mut store = open(&disk);
    let durable = store.durable();
    assert_eq!((durable.term, durable.watermark), (Term(3), Position(4)));
    assert_eq!((durable.end, durable.trimmed), (Position(9), Position(0)));
    assert!(durable.synced && !durable.blank);
    assert_eq!(
        store.read(Position(5)).unwrap(),
        (head(5, 1, 100), payload(5, 1, 100))
    );
    assert_eq!(store.slot(Position(4)), SlotContent::Absent);
    assert_eq!(
        store.run(span(6, 20)),
        (SlotContent::Junk(Term(2)), span(6, 9))
    );
    assert_eq!(store.holder(Position(7)), Ok(Some(PositionHolder::Junk)));
    assert_eq!(
        store.holder(Position(5)),
        Ok(Some(PositionHolder::Data(head(5, 1, 0).stamp)))
    );
    assert_eq!(store.read(Position(7)).unwrap_err(), ReadError::NotData);
}

/// A log takes the space that it needs: small files first, large ones later.
#[test]
fn files_grow_with_the_log() {
    let sizes = |disk: &MemoryDisk| -> Vec<u64> {
        let files = disk
            .names()
            .into_iter()
            .filter(|name| name.starts_with('0'));
        files
            .map(|name| disk.bytes(&name).unwrap().len() as u64)
            .collect()
    };
    let disk = MemoryDisk::new(1 << 30);
    let large = || StoreOptions {
        file_bytes: 32 << 20,
        ..options()
    };
    let mut store = UnitStore::open(disk.attach(), large(), &Random::seeded(1)).unwrap();
    store.commit(&[entry(0, 1, 10)]).unwrap();
    while store.housekeep() {}
    assert!(sizes(&disk).iter().all(|size| *size == FIRST_FILE_BYTES));
    assert!(sizes(&disk).iter().sum::<u64>() <= 4 * FIRST_FILE_BYTES);
    // Larger than the prepared file.
    let batch: Vec<StorageChange> = (1..7).map(|at| entry(at, 1, 1 << 20)).collect();
    store.commit(&batch).unwrap();
    for position in 7..70 {
        store.commit(&[entry(position, 1, 1 << 20)]).unwrap();
        while store.housekeep() {}
    }
    assert_eq!(sizes(&disk).into_iter().max(), Some(8 << 20));
    drop(store);
    disk.crash(0, &mut |_, _| false);
    let mut store = UnitStore::open(disk.attach(), large(), &Random::seeded(2)).unwrap();
    for position in 0..70 {
        store.read(Position(position)).unwrap();
    }
}

/// Regression: under load, all steps prepared the next file. A disk that filled up so had a reserve
/// of small files, which counted as none once the unit was idle.
#[test]
fn the_reserve_grows_while_housekeeping_is_behind() {
    let disk = MemoryDisk::new(1 << 30);
    let large = StoreOptions {
        file_bytes: 4 << 20,
        ..options()
    };
    let mut store = UnitStore::open(disk.attach(), large, &Random::seeded(1)).unwrap();

    for position in 0..60 {
        store.commit(&[entry(position, 1, 1 << 20)]).unwrap();
        if position % 4 == 0 {
            store.housekeep();
        }
    }

    let mut spares = disk
        .names()
        .into_iter()
        .filter(|name| name.contains("spare"));
    assert!(spares.any(|name| disk.bytes(&name).unwrap().len() == 4 << 20));
}

/// A new sequencer must not issue an earlier time.
#[test]
fn a_store_knows_the_latest_time_whatever_stands_above_it() {
    let disk = disk(8);
    let mut store = open(&disk);
    assert_eq!(store.durable().latest_ms, 0);
    let timed = |position: u64, time_ms| {
        let mut change = entry(position, 1, 10);
        if let StorageChange::Entry { head, .. } = &mut change {
            head.time_ms = time_ms;
        }
        change
    };
    let junk = StorageChange::Junk {
        span: span(31, 9_000),
        term: Term(1),
    };
    let batch = [timed(3, 70), timed(20, 90), junk];
    store.commit(&batch[..1]).unwrap();
    assert_eq!(store.durable().latest_ms, 70);
    store.commit(&batch[1..]).unwrap();
    drop(store);
    disk.crash(0, &mut |_, _| false);
    let mut store = open(&disk);
    assert_eq!(store.durable().latest_ms, 90);
    assert_eq!(store.read(Position(20)).unwrap().0.time_ms, 90);
    store.commit(&[StorageChange::Trim(Position(21))]).unwrap();
    tidy(&mut store);
    drop(store);
    assert_eq!(open(&disk).durable().latest_ms, 90);
}

/// S1, H22: unsynced records are not readable; after a crash in between the batch is there
/// completely or not at all.
#[test]
fn nothing_of_a_batch_is_visible_before_it_is_durable() {
    for survivors in 0..16_u64 {
        let disk = disk(8);
        let mut store = open(&disk);
        store.commit(&[entry(1, 1, 100)]).unwrap();
        // The machine stops between write and sync.
        disk.set_faults(Some(Box::new(|operation| match operation {
            DiskOperation::Sync { .. } => OperationOutcome::Fail(io::ErrorKind::Interrupted),
            _ => OperationOutcome::Done,
        })));
        assert!(store.commit(&[entry(2, 1, 700), entry(3, 1, 700)]).is_err());
        assert_eq!(store.slot(Position(2)), SlotContent::Absent);
        disk.set_faults(None);
        disk.crash(0, &mut |_, sector| survivors >> (sector % 4) & 1 == 1);

        let mut store = open(&disk);
        assert_eq!(bytes_of(&mut store, 1)[8], 1);
        let slots = [store.slot(Position(2)), store.slot(Position(3))];
        assert!(
            slots == [SlotContent::Absent; 2],
            "a crash loses the sectors of a failed sync"
        );
    }
}

/// S1, S3: an unsynced batch, torn between any of its sectors, is found completely or not at all,
/// and acknowledged records stay. If it was torn, the store does not vouch for all batches.
#[test]
fn a_batch_torn_anywhere_is_not_believed() {
    let mut outcomes = std::collections::BTreeSet::new();
    for survivors in 0..32_u64 {
        let disk = disk(8);
        let mut store = open(&disk);
        store.commit(&[entry(1, 1, 300)]).unwrap();
        // The disk lies about the last sync, so its sectors may be lost with the power.
        disk.set_faults(Some(Box::new(|operation| match operation {
            DiskOperation::Sync { .. } => OperationOutcome::Lie,
            _ => OperationOutcome::Done,
        })));
        store
            .commit(&[entry(2, 2, 4_500), entry(3, 3, 700)])
            .unwrap();
        disk.set_faults(None);
        let first = disk.unsynced_sectors()[0].1;
        disk.crash(0, &mut |_, sector| {
            survivors >> (sector - first).min(4) & 1 == 1
        });

        let mut store = open(&disk);
        assert_eq!(bytes_of(&mut store, 1), payload(1, 1, 300).into_bytes());
        let found = [store.slot(Position(2)), store.slot(Position(3))];
        let whole = found == [SlotContent::Data; 2];
        assert!(whole || found == [SlotContent::Absent; 2], "{survivors:b}");
        outcomes.insert((whole, store.durable().synced));
        // Remains of the torn batch are never taken for the next one.
        store.commit(&[entry(4, 4, 10)]).unwrap();
        drop(store);
        let mut store = open(&disk);
        assert!(
            store.durable().synced,
            "RECOVERY-3: what was torn once is not torn again"
        );
        assert_eq!(bytes_of(&mut store, 4), payload(4, 4, 10).into_bytes());
        assert_eq!([store.slot(Position(2)), store.slot(Position(3))], found);
    }
    assert!(outcomes.contains(&(true, true)), "whole");
    assert!(outcomes.contains(&(false, true)), "nothing left of it");
    assert!(outcomes.contains(&(false, false)), "torn");
    assert!(!outcomes.contains(&(true, false)));
}

/// S2, H30: after a failed sync every later commit fails, the sync is not repeated, and reads
/// continue.
#[test]
fn after_a_failed_sync_nothing_is_written_again() {
    let disk = disk(8);
    let mut store = open(&disk);
    store.commit(&[entry(1, 1, 10)]).unwrap();
    fail_syncs(&disk);
    assert!(matches!(
        store.commit(&[entry(2, 1, 10)]),
        Err(CommitError::Failed(_))
    ));
    disk.set_faults(Some(Box::new(|operation| match operation {
        DiskOperation::Write { .. } | DiskOperation::Sync { .. } | DiskOperation::Create { .. } => {
            panic!("a failed disk was used: {operation:?}")
        }
        _ => OperationOutcome::Done,
    })));

    assert!(matches!(
        store.commit(&[entry(3, 1, 10)]),
        Err(CommitError::Failed(_))
    ));
    assert!(!store.housekeep());
    assert_eq!(store.slot(Position(2)), SlotContent::Absent);
    assert_eq!(bytes_of(&mut store, 1), payload(1, 1, 10).into_bytes());
}

/// H30: after a failed sync the machine returns bytes that are not on the disk. Records found by
/// the next process must survive a power failure.
#[test]
fn what_a_restarted_process_finds_after_a_failed_sync_it_makes_durable() {
    let disk = disk(8);
    let mut store = open(&disk);
    store.commit(&[entry(1, 1, 10)]).unwrap();
    fail_syncs(&disk);
    store.commit(&[entry(2, 2, 900)]).unwrap_err();
    disk.set_faults(None);
    disk.kill();
    drop(store);

    let store = open(&disk);
    let shown = store.slot(Position(2));
    disk.crash(0, &mut |_, _| false);
    let mut store = open(&disk);

    assert_eq!(shown, SlotContent::Data, "the machine still shows it");
    assert_eq!(bytes_of(&mut store, 2), payload(2, 2, 900).into_bytes());
}

/// S3, H16: a damaged record is reported as damaged, not absent, and its neighbours stay intact.
#[test]
fn a_flipped_bit_makes_one_record_damaged() {
    let disk = disk(8);
    let mut store = open(&disk);
    store
        .commit(&[entry(1, 1, 10), entry(2, 0xa7, 64), entry(3, 3, 10)])
        .unwrap();
    let name = data_files(&disk)[0].clone();
    disk.flip(&name, find(&disk, &name, &[0xa7; 64]) + 9, 4);

    assert_eq!(store.slot(Position(2)), SlotContent::Data, "not read yet");
    assert!(matches!(
        store.read(Position(2)),
        Err(ReadError::Damaged(_))
    ));
    assert_eq!(store.slot(Position(2)), SlotContent::Damaged);
    assert!(store.holder(Position(2)).is_err());
    assert_eq!(store.first_lacking(&all(), Position(1)), Position(2));
    assert_eq!(bytes_of(&mut store, 3), payload(3, 3, 10).into_bytes());

    store.commit(&[entry(2, 9, 64)]).unwrap();
    drop(store);
    let mut store = open(&disk);
    assert_eq!(
        bytes_of(&mut store, 2),
        payload(2, 9, 64).into_bytes(),
        "INDEX-1: the newer one"
    );
}

fn all() -> Stripes {
    Stripes {
        span: span(0, u64::MAX),
        width: 1,
        chains: 1,
        index: 0,
    }
}

/// RECOVERY-1, SCAN-2: damage in the middle of a file does not end it. Acknowledged batches behind
/// it are found.
#[test]
fn batches_behind_a_damaged_one_are_found() {
    let disk = disk(8);
    let mut store = open(&disk);
    for position in 0..6 {
        store
            .commit(&[
                entry(position, position as u8 + 1, 40),
                entry(position + 10, 0xb0 + position as u8, 40),
            ])
            .unwrap();
    }
    store.commit(&[StorageChange::Term(Term(9))]).unwrap();
    drop(store);
    let name = data_files(&disk)[0].clone();
    disk.flip(&name, find(&disk, &name, &[0xb2; 40]), 1);

    let mut store = open(&disk);
    assert!(!store.durable().synced);
    assert_eq!(store.durable().term, Term(9));
    for position in [0, 1, 2, 3, 4, 5, 10, 11, 13, 14, 15] {
        assert!(store.read(Position(position)).is_ok(), "{position}");
    }
    assert_eq!(store.slot(Position(12)), SlotContent::Damaged);
    assert_eq!(store.durable().end, Position(16));
}

/// Restarts the store of `disk`, and checks that it reports a loss until that is accepted (FILE-7).
fn reports_loss_once(disk: &MemoryDisk) {
    tidy(&mut open(disk));
    let mut store = open(disk);
    assert!(store.durable().lacks, "no loss is reported");
    store.commit(&[StorageChange::Probe]).unwrap();
    store.accept_lacking().unwrap();
    drop(store);
    assert!(!open(disk).durable().lacks, "it is reported again");
}

/// RECOVERY-4. Regression: the position counted as never written, and became junk.
#[test]
fn a_record_with_a_damaged_head_is_reported_as_a_loss() {
    let disk = disk(8);
    for (position, mark) in [(0, 0xb1), (2, 0xb2)] {
        let mut store = open(&disk);
        store.commit(&[entry(position, mark, 40)]).unwrap();
        store.commit(&[entry(position + 1, 1, 40)]).unwrap();
        drop(store);
        let is_written = |name: &String| disk.bytes(name).unwrap()[4_096] != 0;
        let name = data_files(&disk).into_iter().rfind(is_written).unwrap();
        disk.flip(&name, find(&disk, &name, &[mark; 40]) - 32, 1);

        reports_loss_once(&disk);
    }
}

/// FILE-8. Regression: after a restart the position was absent, and no longer known to be damaged.
#[test]
fn a_damaged_head_that_was_met_is_known_after_a_restart() {
    let disk = disk(8);
    let mut store = open(&disk);
    store.commit(&[entry(0, 0xb1, 40)]).unwrap();
    store.commit(&[entry(1, 1, 40)]).unwrap();
    tidy(&mut store);
    let name = data_files(&disk)[0].clone();
    disk.flip(&name, find(&disk, &name, &[0xb1; 40]) - 32, 1);
    assert_eq!(store.scrub(u64::MAX).damaged, 1);
    tidy(&mut store);
    disk.kill();
    drop(store);

    let mut store = open(&disk);

    assert!(!store.durable().lacks);
    assert!(store.read(Position(0)).is_err());
    assert_eq!(store.slot(Position(0)), SlotContent::Damaged);
    store.commit(&[entry(0, 1, 40)]).unwrap();
    drop(store);
    assert_eq!(open(&disk).slot(Position(0)), SlotContent::Data);
}

/// RECOVERY-4: any flipped bit is harmless, or costs a record that is named, or is reported.
#[test]
fn no_flipped_bit_makes_a_record_vanish() {
    let whole = disk(8);
    let mut store = open(&whole);
    store.commit(&[entry(0, 1, 3)]).unwrap();
    store.commit(&[entry(1, 2, 5), entry(2, 3, 8)]).unwrap();
    store.commit(&[entry(3, 4, 8)]).unwrap();
    store.commit(&[StorageChange::Probe]).unwrap();
    let end = store.bytes();
    drop(store);
    let name = data_files(&whole)[0].clone();
    for at in 4_096..end - 104 {
        let disk = whole.snapshot();
        disk.flip(&name, at, 1);
        let store = open(&disk);
        let has_vanished = (0..4).any(|at| store.slot(Position(at)) == SlotContent::Absent);
        assert_eq!(store.durable().lacks, has_vanished, "at byte {at}");
    }
}

/// Zeroes the second half of a file, like a copy that was interrupted.
fn cut(disk: &MemoryDisk, name: &str) {
    let bytes = disk.bytes(name).unwrap();
    for (at, byte) in bytes.iter().enumerate().skip(bytes.len() / 2) {
        disk.flip(name, at as u64, *byte);
    }
}

/// RECOVERY-4, FILE-7: an accepted loss hides none in another file. Some records lie below the end
/// of their file, as copies do.
#[test]
fn batches_missing_at_the_end_of_an_older_file_are_reported_as_a_loss() {
    let disk = disk(12);
    let mut store = open(&disk);
    for position in (0..40).chain((40..150).rev()) {
        store.commit(&[entry(position, 1, 1_000)]).unwrap();
        tidy(&mut store);
    }
    drop(store);
    disk.flip(&data_files(&disk)[3], 0, 1);
    reports_loss_once(&disk);
    for number in [1, 0] {
        cut(&disk, &data_files(&disk)[number]);

        reports_loss_once(&disk);
    }
}

/// RECOVERY-4: the file after the truncated one held no record, and was freed.
#[test]
fn a_truncated_file_is_noticed_without_its_successor() {
    let disk = disk(12);
    let mut store = open(&disk);
    for position in 0..20 {
        store.commit(&[entry(position, 1, 1_000)]).unwrap();
    }
    for _ in 0..700 {
        store.commit(&[StorageChange::Probe]).unwrap();
    }
    tidy(&mut store);
    drop(store);
    assert!(!data_files(&disk)[1].ends_with("02.data"));

    cut(&disk, &data_files(&disk)[0]);

    reports_loss_once(&disk);
}

/// RECOVERY-4: without space for another file or for the progress, the unit still takes a trim.
#[test]
fn a_damaged_head_does_not_stop_a_full_store() {
    let disk = disk(3);
    let mut store = open(&disk);
    let mut position = 0;
    while store.room() >= FreeSpace::Reserve {
        store.commit(&[entry(position, 1, 1_000)]).unwrap();
        position += 1;
    }
    store.commit(&[entry(position, 0xb1, 40)]).unwrap();
    store.commit(&[StorageChange::Probe]).unwrap();
    drop(store);
    let name = data_files(&disk).pop().unwrap();
    disk.flip(&name, find(&disk, &name, &[0xb1; 40]) - 32, 1);
    disk.set_capacity(0);

    let mut store = open(&disk);

    assert!(store.durable().lacks);
    store.commit(&[StorageChange::Trim(Position(50))]).unwrap();
}

/// TAIL-1. Regression: the sequencer began with the record before, and readers skipped this one.
#[test]
fn a_damaged_record_stays_in_the_tail_of_its_stream() {
    let disk = disk(8);
    let mut store = open(&disk);
    let StorageChange::Entry { mut head, .. } = in_stream(1, 1, &[0]) else {
        unreachable!()
    };
    head.len = 40;
    let payload = bytes::Bytes::from_static(&[0xb2; 40]).into();
    for change in [
        in_stream(0, 1, &[]),
        StorageChange::Entry { head, payload },
        entry(2, 1, 8),
    ] {
        store.commit(&[change]).unwrap();
    }
    let before = store.stream_tails(None, 10);
    drop(store);
    let name = data_files(&disk)[0].clone();
    disk.flip(&name, find(&disk, &name, &[0xb2; 40]), 1);

    let store = open(&disk);

    assert_eq!(store.slot(Position(1)), SlotContent::Damaged);
    assert_eq!(store.stream_tails(None, 10), before);
}

/// FILE-2, FILE-3: many files, opened through their footers, before and after a trim.
#[test]
fn files_come_and_go_and_the_state_stays() {
    let disk = disk(12);
    let mut store = open(&disk);
    let mut expected = 0;
    for round in 0..40_u64 {
        let batch: Vec<StorageChange> = (0..10)
            .map(|n| entry(round * 10 + n, round as u8, 200))
            .collect();
        store.commit(&batch).unwrap();
        tidy(&mut store);
        if round == 5 {
            store
                .commit(&[
                    StorageChange::Term(Term(7)),
                    StorageChange::Watermark(Position(33)),
                    StorageChange::Listed,
                ])
                .unwrap();
        }
        if round >= 20 && round % 5 == 0 {
            expected = (round - 12) * 10;
            store
                .commit(&[StorageChange::Trim(Position(expected))])
                .unwrap();
        }
    }
    tidy(&mut store);
    drop(store);
    disk.crash(0, &mut |_, _| false);

    let mut store = open(&disk);
    let durable = store.durable();
    assert_eq!(
        (durable.term, durable.watermark, durable.trimmed),
        (Term(7), Position(33), Position(expected))
    );
    assert!(durable.synced && !durable.blank);
    assert_eq!(
        store.run(span(0, 500)),
        (SlotContent::Trimmed, span(0, expected))
    );
    assert_eq!(
        store.run(span(expected, 500)),
        (SlotContent::Data, span(expected, 400))
    );
    for position in expected..400 {
        assert_eq!(
            bytes_of(&mut store, position),
            payload(position, (position / 10) as u8, 200).into_bytes()
        );
    }
    assert!(store.bytes() <= 12 * FILE_BYTES);
}

/// FILE-2: a recycled file is full of old batches that once verified; none is accepted.
#[test]
fn what_a_recycled_file_held_is_not_believed() {
    let disk = disk(3);
    let mut store = open(&disk);
    for round in 0..60_u64 {
        let batch: Vec<StorageChange> = (0..10)
            .map(|n| entry(round * 10 + n, round as u8, 200))
            .collect();
        store.commit(&batch).unwrap();
        store
            .commit(&[StorageChange::Trim(Position(round * 10))])
            .unwrap();
        tidy(&mut store);
        disk.kill();
        store = open(&disk);
        assert!(store.durable().synced, "{round}");
        assert_eq!(store.held(Position(0), 9).len(), 1);
        assert_eq!(
            store.held(Position(0), 9)[0],
            span(round * 10, round * 10 + 10)
        );
    }
}

/// H33, FILE-4: deciding writes stop before the reserve is used; trims continue and free space.
#[test]
fn a_full_disk_keeps_a_reserve_and_recovers() {
    let disk = disk(4);
    let mut store = open(&disk);
    tidy(&mut store);
    let mut position = 0;
    let mut write = |store: &mut UnitStore| {
        position += 1;
        store.commit(&[entry(position, 1, 1_000)])
    };
    while store.room() == FreeSpace::Plenty {
        write(&mut store).unwrap();
        tidy(&mut store);
    }
    assert_eq!(store.room(), FreeSpace::Essential);
    let mut reserve = 0_u64;
    while store.room() >= FreeSpace::Reserve {
        write(&mut store).unwrap();
        reserve += 1_000;
    }
    assert!(reserve > FILE_BYTES / 2, "{reserve}");
    assert_eq!(store.room(), FreeSpace::Little);
    let mut little = 0_u64;
    while store.room() == FreeSpace::Little {
        write(&mut store).unwrap();
        little += 1_000;
    }
    assert!(little > FILE_BYTES / 4, "{little}");
    while write(&mut store).is_ok() {}
    assert_eq!(write(&mut store), Err(CommitError::Full));
    assert_eq!(store.room(), FreeSpace::None);

    let middle = store.durable().end.0 / 2;
    disk.set_capacity(0);
    store
        .commit(&[StorageChange::Trim(Position(middle))])
        .unwrap();
    tidy(&mut store);
    assert!(store.room() > FreeSpace::None, "a trim gave space back");
    write(&mut store).unwrap();
    disk.set_capacity(1 << 20);
    tidy(&mut store);
    assert_eq!(store.room(), FreeSpace::Plenty);
}

/// A batch of any size is one write: a slice is stored completely or not at all.
#[test]
fn a_batch_larger_than_a_file_gets_a_file_of_its_own() {
    let disk = MemoryDisk::new(1 << 20);
    let mut store = open(&disk);
    tidy(&mut store);
    let batch: Vec<StorageChange> = (0..100).map(|n| entry(n, 1, 1_000)).collect();
    store.commit(&batch).unwrap();
    store.commit(&[entry(100, 2, 10)]).unwrap();
    tidy(&mut store);
    disk.kill();

    let mut store = open(&disk);
    assert_eq!(store.run(span(0, 200)), (SlotContent::Data, span(0, 101)));
    assert_eq!(bytes_of(&mut store, 99), payload(99, 1, 1_000).into_bytes());
    store.commit(&[StorageChange::Trim(Position(101))]).unwrap();
    store.commit(&[entry(101, 2, 20_000)]).unwrap();
    tidy(&mut store);
    assert!(store.durable().synced);
}

/// 3.7: a directory of another server is refused; each message says what to do.
#[test]
fn a_directory_that_is_not_this_servers_is_refused() {
    let disk = disk(6);
    let mut store = open(&disk);
    store.commit(&[entry(1, 1, 1)]).unwrap();
    assert!(matches!(try_open(&disk), Err(OpenError::InUse)));
    drop(store);
    let with = |change: &dyn Fn(&mut milonga_logunit::store::StoreOptions)| {
        let mut options = options();
        change(&mut options);
        UnitStore::open(disk.attach(), options, &milonga_host::Random::seeded(1))
            .map(|_| ())
            .unwrap_err()
    };
    let other_cluster = with(&|options| options.cluster = milonga_wire::ClusterId([9; 16]));
    let other_server = with(&|options| options.name = "u2".parse().unwrap());
    let odd_size = with(&|options| options.file_bytes = 12_345);
    assert!(matches!(other_cluster, OpenError::OtherCluster { .. }));
    assert!(matches!(other_server, OpenError::OtherServer { .. }));
    let no_reserve = with(&|options| options.reserve_files = 0);
    assert!(matches!(odd_size, OpenError::Option { .. }));
    assert!(matches!(no_reserve, OpenError::Option { .. }));
    let empty = crate::common::disk(1);
    let looked = StoreView::open(&*empty.attach()).err();
    assert!(matches!(looked, Some(OpenError::Empty)), "{looked:?}");
    let inspected = inspect(&*empty.attach(), false).err();
    assert!(matches!(inspected, Some(OpenError::Empty)), "{inspected:?}");

    let foreign = crate::common::disk(1);
    drop(foreign.attach().create("holiday.jpg", 10).unwrap());
    assert!(matches!(
        try_open(&foreign),
        Err(OpenError::NotAStore { .. })
    ));
    let other = crate::common::disk(2);
    let process = other.attach();
    let file = process.create("identity", 61).unwrap();
    file.write_at(0, &[io::IoSlice::new(b"milongaL and so on")])
        .unwrap();
    file.sync().unwrap();
    drop((file, process));
    assert!(matches!(try_open(&other), Err(OpenError::OtherKind)));
    disk.flip("identity", 40, 1);
    assert!(matches!(try_open(&disk), Err(OpenError::DamagedIdentity)));
    disk.flip("identity", 40, 1);
    let mut page = disk.bytes("identity").unwrap();
    page[16] = 6;
    let sum = crc32fast::hash(&page[..4_092]).to_le_bytes();
    page[4_092..].copy_from_slice(&sum);
    let copy = disk.snapshot();
    let process = copy.attach();
    let identity = process.open("identity").unwrap();
    identity.write_at(0, &[io::IoSlice::new(&page)]).unwrap();
    drop(process);
    assert!(matches!(
        try_open(&copy),
        Err(OpenError::Format(UnreadableFormat { found: 6, known: 5 }))
    ));
    assert_eq!(bytes_of(&mut open(&disk), 1)[8..], [1]);
}

/// 3.7: files of a later version are not changed, and those of another unit are ignored.
#[test]
fn a_file_of_a_later_version_is_refused_and_one_of_another_unit_ignored() {
    let disk = disk(8);
    let mut store = open(&disk);
    store.commit(&[in_stream(0, 1, &[])]).unwrap();
    for position in 1..200 {
        store.commit(&[entry(position, 1, 200)]).unwrap();
    }
    store.commit(&[StorageChange::Trim(Position(190))]).unwrap();
    tidy(&mut store);
    drop(store);
    // The checksum follows the bytes that it covers.
    let data = data_files(&disk).remove(0);
    for (name, sum_at) in [(data.as_str(), 72), ("streams", 76)] {
        let changed = |at: usize| {
            let copy = disk.snapshot();
            let mut bytes = copy.bytes(name).unwrap();
            bytes[at] ^= 0x40;
            let sum = crc32fast::hash(&bytes[..sum_at]).to_le_bytes();
            bytes[sum_at..sum_at + 4].copy_from_slice(&sum);
            let process = copy.attach();
            let file = process.open(name).unwrap();
            file.write_at(0, &[io::IoSlice::new(&bytes[..4_096.min(bytes.len())])])
                .unwrap();
            drop((file, process));
            copy
        };
        let later = changed(8);
        let foreign = changed(20);
        let refused = try_open(&later).err();
        assert!(
            matches!(refused, Some(OpenError::Format(_))),
            "{name}: {refused:?}"
        );
        let looked = StoreView::open(&*later.attach()).err();
        assert!(
            matches!(looked, Some(OpenError::Format(_))),
            "{name}: {looked:?}"
        );
        assert!(!open(&foreign).durable().synced, "{name}: it is missed");
    }
}

/// 3.7: a newly formatted directory is another server, and a crash while formatting leaves one that
/// can be formatted.
#[test]
fn an_identity_is_made_once_and_stays() {
    let disk = disk(4);
    disk.set_faults(Some(Box::new(|operation| match operation {
        DiskOperation::Rename { .. } => OperationOutcome::Fail(io::ErrorKind::Other),
        _ => OperationOutcome::Done,
    })));
    assert!(matches!(try_open(&disk), Err(OpenError::Io { .. })));
    disk.set_faults(None);
    disk.crash(9, &mut |_, _| true);

    let identity = open(&disk).identity();
    assert_eq!(open(&disk).identity(), identity);
    assert!(open(&disk).durable().blank);
}

/// 3.7: a file from another directory, or under another name, is ignored and reported missing.
#[test]
fn a_swapped_file_is_not_believed() {
    let disk = disk(6);
    let mut store = open(&disk);
    let batch: Vec<StorageChange> = (0..100).map(|n| entry(n, 1, 200)).collect();
    store.commit(&batch).unwrap();
    store
        .commit(
            &batch
                .iter()
                .map(|_| StorageChange::Probe)
                .collect::<Vec<_>>(),
        )
        .unwrap();
    for position in 100..140 {
        store.commit(&[entry(position, 1, 500)]).unwrap();
    }
    drop(store);
    let copy = disk.snapshot();
    let names = data_files(&disk);
    let process = disk.attach();
    process.rename(&names[0], "x").unwrap();
    process.rename(&names[1], &names[0]).unwrap();
    process.rename("x", &names[1]).unwrap();
    process.sync_names().unwrap();

    let mut store = open(&disk);
    assert!(!store.durable().synced);
    for position in (0..140).map(Position) {
        assert!(
            matches!(store.slot(position), SlotContent::Absent) || store.read(position).is_ok()
        );
    }
    drop(store);
    copy.attach().remove(&names[0]).unwrap();
    assert!(!open(&copy).durable().synced, "a file is missing");
}

/// TAIL-1: tails are the last positions stored, through trims, files and restarts, independently of
/// the entries' backpointers.
#[test]
fn stream_tails_survive_trims() {
    let known =
        |positions: &[u64]| Backpointers::Known(positions.iter().map(|p| Position(*p)).collect());
    let disk = disk(8);
    let mut store = open(&disk);
    store
        .commit(&[
            in_stream(1, 1, &[]),
            in_stream(2, 2, &[]),
            in_stream(3, 3, &[]),
        ])
        .unwrap();
    for position in 4..300 {
        store.commit(&[entry(position, 1, 200)]).unwrap();
    }
    store
        .commit(&[
            in_stream(300, 1, &[1]),
            linked(301, 2, Backpointers::Unknown),
            in_stream(302, 4, &[]),
        ])
        .unwrap();
    let before = store.stream_tails(None, 9).0;
    store.commit(&[StorageChange::Trim(Position(250))]).unwrap();
    let kept = store.stream_tails(None, 9).0;
    tidy(&mut store);
    disk.kill();
    let store = open(&disk);
    let after = store.stream_tails(None, 9).0;

    assert_eq!(
        before,
        [
            (stream_id(1), known(&[300, 1])),
            (stream_id(2), known(&[301, 2])),
            (stream_id(3), known(&[3])),
            (stream_id(4), known(&[302])),
        ]
    );
    assert_eq!(
        kept,
        [
            (stream_id(1), known(&[300, 1])),
            (stream_id(2), known(&[301, 2])),
            (stream_id(3), known(&[3])),
            (stream_id(4), known(&[302])),
        ]
    );
    assert_eq!(
        after,
        [
            (stream_id(1), known(&[300, 1])),
            (stream_id(2), known(&[301, 2])),
            (stream_id(3), known(&[3])),
            (stream_id(4), known(&[302])),
        ]
    );
    assert!(store.stream_tails(Some(stream_id(1)), 1).1);
    assert_eq!(
        store.stream_positions(stream_id(1), span(0, 999), 9),
        (vec![Position(300)], None)
    );
}

/// TAIL-1, FILE-5: a fully trimmed stream keeps its last positions when its files are freed, again
/// and again. Otherwise its next entry would have no backpointers and pass for its first.
#[test]
fn a_stream_all_of_which_was_trimmed_is_not_taken_for_a_new_one() {
    let disk = disk(8);
    let mut store = open(&disk);
    let mut expected = vec![];
    for round in 0..6_u64 {
        let stream = round as u8 + 1;
        let first = 300 * round;
        let before: Vec<u64> = (0..round % 2).map(|back| first - 300 - back).collect();
        let number = if round % 2 == 0 { stream } else { stream - 1 };
        store.commit(&[in_stream(first, number, &before)]).unwrap();
        for position in first + 1..first + 300 {
            store.commit(&[entry(position, 1, 200)]).unwrap();
        }
        if round % 2 == 0 {
            expected.push((
                stream_id(number),
                Backpointers::Known(vec![Position(first)]),
            ));
        } else {
            let last = vec![Position(first), Position(first - 300)];
            expected.last_mut().unwrap().1 = Backpointers::Known(last);
        }
        store
            .commit(&[StorageChange::Trim(Position(first + 200))])
            .unwrap();
        tidy(&mut store);
        assert_eq!(store.stream_tails(None, 9).0, expected);
        drop(store);
        disk.kill();
        store = open(&disk);
        assert_eq!(store.stream_tails(None, 9).0, expected, "round {round}");
    }
}

/// FILE-5: the memory of trimmed streams is bounded, and the stream trimmed first is dropped first.
/// While a stream is missing, more are reported than a sequencer holds, so none takes them for
/// complete.
#[test]
fn of_too_many_trimmed_streams_the_oldest_are_dropped() {
    let disk = disk(10);
    let options = StoreOptions {
        streams_kept: 3,
        ..options()
    };
    let open = || UnitStore::open(disk.attach(), options.clone(), &Random::seeded(7)).unwrap();
    let mut store = open();
    for position in 0..5 {
        store
            .commit(&[in_stream(position, 9 - position as u8, &[])])
            .unwrap();
    }
    for position in 5..600 {
        store.commit(&[entry(position, 1, 200)]).unwrap();
    }
    store.commit(&[StorageChange::Trim(Position(500))]).unwrap();
    tidy(&mut store);
    let known = |position| Backpointers::Known(vec![Position(position)]);
    let kept = [
        (stream_id(5), known(4)),
        (stream_id(6), known(3)),
        (stream_id(7), known(2)),
    ];
    assert_eq!(store.stream_tails(None, 9).0, kept);
    drop(store);

    // A dropped stream that continues has the backpointers of its new entry, or unknown ones.
    let mut store = open();
    assert_eq!(store.stream_tails(None, 9).0, kept);
    store
        .commit(&[
            in_stream(600, 9, &[0]),
            linked(601, 8, Backpointers::Unknown),
        ])
        .unwrap();
    let again = [
        (stream_id(8), Backpointers::Unknown),
        (
            stream_id(9),
            Backpointers::Known(vec![Position(600), Position(0)]),
        ),
    ];
    for _ in 0..2 {
        assert_eq!(store.stream_tails(None, 9).0[3..], again);
        drop(store);
        store = open();
    }
}

/// TAIL-1: a unit whose file of trimmed streams is damaged reports that, uses the backpointers of
/// its entries, and guesses nothing.
#[test]
fn a_damaged_file_of_trimmed_streams_is_noticed_and_not_believed() {
    let disk = disk(10);
    let mut store = open(&disk);
    let first = [
        in_stream(0, 1, &[]),
        in_stream(1, 2, &[]),
        in_stream(2, 3, &[]),
    ];
    store.commit(&first).unwrap();
    for position in 3..600 {
        store.commit(&[entry(position, 1, 200)]).unwrap();
    }
    let last = [
        in_stream(600, 2, &[1]),
        linked(601, 3, Backpointers::Unknown),
    ];
    store.commit(&last).unwrap();
    store.commit(&[StorageChange::Trim(Position(500))]).unwrap();
    tidy(&mut store);
    drop(store);
    assert_eq!(inspect(&*disk.attach(), false).unwrap().violations, []);
    disk.flip("streams", 90, 4);
    disk.flip("streams.new", 90, 4);

    let report = inspect(&*disk.attach(), false).unwrap();
    assert_eq!(report.violations.len(), 1);
    assert_eq!(report.violations[0].file, "streams");
    let store = open(&disk);
    assert!(!store.durable().synced);
    let known = Backpointers::Known(vec![Position(600), Position(1)]);
    assert_eq!(
        store.stream_tails(None, 9).0,
        [(stream_id(2), known), (stream_id(3), Backpointers::Unknown)]
    );
}

/// FILE-5: freeing a file takes space for the tails of its streams; a full disk makes some.
#[test]
fn a_full_disk_is_trimmed_and_keeps_the_tails_of_streams() {
    for slack in 0..6_u64 {
        let disk = MemoryDisk::new(3 * FILE_BYTES + 8_192 + slack * 2_048);
        let mut store = open(&disk);
        store.commit(&[in_stream(0, 1, &[])]).unwrap();
        let mut position = 1;
        while store.room() > FreeSpace::None {
            store.commit(&[entry(position, 1, 400)]).unwrap();
            position += 1;
            store.housekeep();
        }
        store
            .commit(&[StorageChange::Trim(Position(position))])
            .unwrap();
        tidy(&mut store);
        assert!(store.room() > FreeSpace::None, "{slack}");
        for next in position..position + 20 {
            store.commit(&[entry(next, 1, 400)]).unwrap();
        }
        drop(store);
        let tails = open(&disk).stream_tails(None, 9).0;
        assert_eq!(
            tails,
            [(stream_id(1), Backpointers::Known(vec![Position(0)]))],
            "{slack}"
        );
    }
}

/// A bad sector costs the record that lies on it, not those before it that are read at once with
/// it.
#[test]
fn a_part_that_cannot_be_read_damages_no_other_record() {
    let disk = disk(8);
    let mut store = open(&disk);
    for position in 0..20 {
        store.commit(&[entry(position, 1, 100)]).unwrap();
    }
    let name = data_files(&disk)[0].clone();
    let bad = find(&disk, &name, &payload(9, 1, 100).into_bytes());
    disk.set_faults(Some(Box::new(move |operation| match operation {
        DiskOperation::Read { offset, len, .. } if (*offset..offset + len).contains(&bad) => {
            OperationOutcome::Fail(io::ErrorKind::Other)
        }
        _ => OperationOutcome::Done,
    })));
    for position in 0..20 {
        let read = store.read(Position(position));
        assert_eq!(read.is_ok(), position != 9, "{position}: {read:?}");
    }
}

/// The inspector accepts a good directory without changing it, and finds damage.
#[test]
fn the_inspector_finds_what_is_damaged_and_nothing_else() {
    let disk = disk(8);
    let mut store = open(&disk);
    for position in 0..100 {
        store
            .commit(&[
                in_stream(position, 1, &[]),
                entry(1_000 + position, 0xd7, 500),
            ])
            .unwrap();
        tidy(&mut store);
    }
    let junk = StorageChange::Junk {
        span: span(100, 200),
        term: Term(1),
    };
    store.commit(&[junk, StorageChange::Term(Term(6))]).unwrap();
    assert!(matches!(
        inspect(&*disk.attach(), false),
        Err(OpenError::InUse)
    ));
    drop(store);
    let names = data_files(&disk);
    let before: Vec<_> = names.iter().map(|name| disk.bytes(name)).collect();

    let mut shown = 0;
    let report = walk(&*disk.attach(), &mut |_| shown += 1).unwrap();
    assert_eq!((report.violations.len(), report.notes.len()), (0, 0));
    assert_eq!((report.checked, shown), (201, 201));
    assert_eq!((report.term, report.end), (Term(6), Position(1_100)));
    assert!(report.files.len() > 2 && report.files[0].footer == "written");
    assert_eq!(
        names
            .iter()
            .map(|name| disk.bytes(name))
            .collect::<Vec<_>>(),
        before
    );

    let at = find(&disk, &names[0], &[0xd7; 500]);
    disk.flip(&names[0], at, 1);
    let report = inspect(&*disk.attach(), false).unwrap();
    assert!(report.violations.iter().all(|found| found.file == names[0]));
    assert!(
        report
            .violations
            .iter()
            .any(|found| found.what.contains("position 1000 ")),
        "{report:?}"
    );
    disk.flip(&names[0], at, 1);
    disk.attach().remove(&names[1]).unwrap();
    let report = inspect(&*disk.attach(), false).unwrap();
    assert!(report.violations.iter().any(|found| found.file == names[1]));
}

/// A lost footer costs a scan, and the inspector can restore it.
#[test]
fn a_damaged_footer_costs_a_scan_and_is_repaired() {
    let disk = disk(8);
    let mut store = open(&disk);
    for position in 0..100 {
        store
            .commit(&[in_stream(position, 1, &[]), entry(1_000 + position, 2, 500)])
            .unwrap();
        tidy(&mut store);
    }
    drop(store);
    let names = data_files(&disk);
    // The trailer has 40 bytes; this is the end of the footer.
    disk.flip(&names[0], FILE_BYTES - 45, 1);

    let store = open(&disk);
    assert_eq!(store.run(span(0, 500)), (SlotContent::Data, span(0, 100)));
    assert_eq!(
        store
            .stream_positions(stream_id(1), span(0, 500), 999)
            .0
            .len(),
        100
    );
    assert!(store.durable().synced);
    disk.kill();
    drop(store);
    let found = inspect(&*disk.attach(), false).unwrap();
    assert_eq!(
        (found.violations.len(), found.files[0].footer),
        (1, "damaged")
    );
    inspect(&*disk.attach(), true).unwrap();
    let repaired = inspect(&*disk.attach(), false).unwrap();
    assert_eq!(
        (repaired.violations.len(), repaired.files[0].footer),
        (0, "written")
    );
}

/// Regression: the repair replaced the footer by one without the whole batch.
#[test]
fn a_repair_keeps_the_intact_records_of_a_damaged_last_batch() {
    for is_footer_damaged in [false, true] {
        let disk = disk(8);
        let mut store = open(&disk);
        for position in 0..100 {
            let batch = [entry(position, 1, 40), entry(1_000 + position, 2, 500)];
            store.commit(&batch).unwrap();
            tidy(&mut store);
        }
        drop(store);
        let name = &data_files(&disk)[0];
        let last = inspect(&*disk.attach(), false).unwrap().files[0].span;
        let last = last.unwrap().end.0 - 1;
        let record = payload(last, 2, 500).into_bytes();
        disk.flip(name, find(&disk, name, &record), 1);
        if is_footer_damaged {
            disk.flip(name, FILE_BYTES - 45, 1);
        }
        let before = disk.bytes(name);

        let report = inspect(&*disk.attach(), true).unwrap();

        assert_ne!(report.violations, []);
        assert!(disk.bytes(name) == before, "{is_footer_damaged}");
    }
}

/// FILE-7. Regression: only a start noticed it.
#[test]
fn the_inspector_misses_the_newest_file_of_a_stopped_store() {
    let disk = disk(8);
    let mut store = open(&disk);
    for position in 0..100 {
        store.commit(&[entry(position, 1, 500)]).unwrap();
        tidy(&mut store);
    }
    drop(store);
    let newest = inspect(&*disk.attach(), false).unwrap().files.pop();
    let name = data_files(&disk)[newest.unwrap().number as usize - 1].clone();
    disk.attach().remove(&name).unwrap();

    let report = inspect(&*disk.attach(), false).unwrap();

    assert_eq!(report.violations.len(), 1, "{report:?}");
    assert_eq!(report.violations[0].file, "progress");
}

/// D1: the disk alone decides what survives; a directory on a real file system opens as it was
/// left.
#[test]
fn a_real_directory_is_opened_again_as_it_was_left() {
    let temporary = tempfile::tempdir().unwrap();
    let random = milonga_host::Random::seeded(5);
    let start = || {
        let disk = milonga_host::FsDisk::at(&temporary.path().join("u1")).unwrap();
        UnitStore::open(std::sync::Arc::new(disk), options(), &random).unwrap()
    };
    let mut store = start();
    for position in 0..150 {
        store.commit(&[entry(position, 1, 700)]).unwrap();
        store.housekeep();
    }
    tidy(&mut store);
    store.commit(&[StorageChange::Trim(Position(60))]).unwrap();
    tidy(&mut store);
    drop(store);

    let mut store = start();
    assert!(store.durable().synced);
    assert_eq!(store.run(span(60, 500)), (SlotContent::Data, span(60, 150)));
    for position in 60..150 {
        assert_eq!(
            bytes_of(&mut store, position),
            payload(position, 1, 700).into_bytes()
        );
    }
    // Bytes returned by a read never change, even if their file is freed.
    let held = store.read(Position(60)).unwrap().1;
    store.commit(&[StorageChange::Trim(Position(150))]).unwrap();
    for position in 150..500 {
        store.commit(&[entry(position, 2, 700)]).unwrap();
        tidy(&mut store);
    }
    assert_eq!(held, payload(60, 1, 700));
}

/// FILE-2: a crash while files are prepared, closed or freed leaves nothing that looks like damage.
#[test]
fn a_crash_between_any_two_steps_of_tidying_up_leaves_no_damage() {
    for steps in 0..40_u32 {
        let disk = disk(8);
        let mut store = open(&disk);
        store.commit(&[in_stream(0, 1, &[])]).unwrap();
        for position in 1..120 {
            store.commit(&[entry(position, 1, 500)]).unwrap();
        }
        store.commit(&[StorageChange::Trim(Position(70))]).unwrap();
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
        disk.set_faults(None);
        disk.crash(usize::MAX, &mut |_, _| false);
        drop(store);

        let report = inspect(&*disk.attach(), false).unwrap();
        assert!(
            report.violations.is_empty(),
            "{steps}: {:?}",
            report.violations
        );
        let store = open(&disk);
        assert!(store.durable().synced, "{steps}");
        assert_eq!(store.run(span(70, 500)), (SlotContent::Data, span(70, 120)));
        let tails = store.stream_tails(None, 9).0;
        assert_eq!(
            tails,
            [(stream_id(1), Backpointers::Known(vec![Position(0)]))],
            "{steps}"
        );
    }
}

/// FILE-5, H39: a unit that joins after a trim learns the trimmed streams from others; its own
/// entries tell the rest.
#[test]
fn what_others_know_of_trimmed_streams_is_kept() {
    let disk = disk(8);
    let mut store = open(&disk);
    store.commit(&[StorageChange::Trim(Position(50))]).unwrap();
    let known = |positions: &[u64]| {
        let positions = positions.iter().map(|position| Position(*position));
        Backpointers::Known(positions.collect())
    };
    let told = [
        (stream_id(1), known(&[40, 30])),
        (stream_id(2), known(&[60, 20])),
        (stream_id(3), known(&[70])),
        (stream_id(4), Backpointers::Unknown),
    ];
    store.learn_streams(&told, true).unwrap();

    let expected = [
        (stream_id(1), known(&[40, 30])),
        (stream_id(2), known(&[20])),
        (stream_id(4), Backpointers::Unknown),
    ];
    assert_eq!(store.stream_tails(None, 9).0, expected);
    drop(store);
    disk.kill();
    let mut store = open(&disk);
    assert_eq!(store.stream_tails(None, 9).0, expected);

    // Known tails are not written again, new ones are.
    fail_syncs(&disk);
    store.learn_streams(&told, true).unwrap();
    let failed = store.learn_streams(&[(stream_id(5), known(&[10]))], true);
    assert!(matches!(failed, Err(CommitError::Failed(_))), "{failed:?}");
}

/// A store that has copied the positions below 600 while it took those from 600 to 660.
fn healed(disk: &MemoryDisk) -> UnitStore {
    let mut store = open(disk);
    for step in 0..60 {
        let positions = (10 * step..10 * step + 10).chain([600 + step]);
        let change = |position| match position {
            205 => in_stream(position, 1, &[]),
            _ => entry(position, 1, 900),
        };
        let batch: Vec<_> = positions.map(change).collect();
        store.commit(&batch).unwrap();
        tidy(&mut store);
    }
    store
}

fn trim_and_tidy(store: &mut UnitStore, to: u64) {
    store.commit(&[StorageChange::Trim(Position(to))]).unwrap();
    tidy(store);
}

/// FILE-9. Regression: a healed unit freed nothing for a whole retention period, and filled its
/// disk.
#[test]
fn files_with_copies_and_new_appends_are_freed_once_the_copies_are_trimmed() {
    let disk = disk(60);
    let mut store = healed(&disk);
    let before = data_files(&disk).len();

    trim_and_tidy(&mut store, 600);

    let after = data_files(&disk).len();
    assert!(3 * after < before, "{after} of {before}");
    drop(store);
    let mut store = open(&disk);
    assert!(store.durable().synced && !store.durable().lacks);
    let tail = (stream_id(1), Backpointers::Known(vec![Position(205)]));
    assert_eq!(store.stream_tails(None, 9).0, [tail], "FILE-5");
    for position in 600..660 {
        assert_eq!(
            store.read(Position(position)).unwrap().0,
            head(position, 1, 900)
        );
    }
    drop(store);
    assert_eq!(inspect(&*disk.attach(), false).unwrap().violations, []);
}

/// FILE-9, FILE-7.
#[test]
fn the_loss_of_any_file_with_relocated_records_is_noticed_after_a_crash() {
    let whole = disk(60);
    let mut store = healed(&whole);
    trim_and_tidy(&mut store, 600);
    whole.kill();

    for name in data_files(&whole) {
        let copy = whole.snapshot();
        copy.attach().remove(&name).unwrap();
        let store = open(&copy);
        let is_whole = store.run(span(600, 660)) == (SlotContent::Data, span(600, 660));
        assert!(is_whole || store.durable().lacks, "{name}");
    }
}

/// FILE-9: the file may be the only one from which the record can still be read.
#[test]
fn a_file_with_a_damaged_record_is_not_relocated() {
    let disk = disk(60);
    let mut store = healed(&disk);
    let name = &data_files(&disk)[10];
    let holds = |position: &u64| {
        let needle = payload(*position, 1, 8).into_bytes();
        disk.bytes(name).unwrap().windows(16).any(|it| it == needle)
    };
    let position = (600..660).find(holds).unwrap();
    disk.flip(
        name,
        find(&disk, name, &payload(position, 1, 8).into_bytes()) + 20,
        1,
    );

    trim_and_tidy(&mut store, 600);
    tidy(&mut store);

    assert_eq!(store.slot(Position(position)), SlotContent::Damaged);
    assert!(data_files(&disk).contains(name));
    store.commit(&[entry(position, 1, 900)]).unwrap();
    tidy(&mut store);
    assert!(!data_files(&disk).contains(name));
}

/// FILE-9. Found by review: on a full disk no trim helped.
#[test]
fn a_full_unit_relocates_within_its_reserve() {
    let disk = disk(40);
    let reserve_files = 2;
    drop(healed(&disk));
    let options = StoreOptions {
        reserve_files,
        ..options()
    };
    let mut store = UnitStore::open(disk.attach(), options, &Random::seeded(7)).unwrap();
    let mut end = 660;
    while store.room() == FreeSpace::Plenty {
        store.commit(&[entry(end, 1, 900)]).unwrap();
        tidy(&mut store);
        end += 1;
    }
    let before = store.bytes();

    trim_and_tidy(&mut store, 600);

    assert!(2 * store.bytes() < before, "{} of {before}", store.bytes());
    assert_eq!(store.room(), FreeSpace::Plenty);
    assert_eq!(
        store.run(span(600, end)),
        (SlotContent::Data, span(600, end))
    );
}

/// FILE-4, FILE-9. Found by review: each trim spent one file of the reserve to free one.
#[test]
fn a_full_unit_recovers_from_trims_that_each_pass_one_file() {
    let disk = disk(20);
    let reserve_files = 2;
    let options = StoreOptions {
        reserve_files,
        ..options()
    };
    let mut store = UnitStore::open(disk.attach(), options, &Random::seeded(7)).unwrap();
    let mut step = 0;
    while store.room() == FreeSpace::Plenty {
        store
            .commit(&[entry(step, 1, 900), entry(1_000 + step, 1, 500)])
            .unwrap();
        tidy(&mut store);
        step += 1;
    }
    let steps_per_file = step / 17;

    for file in 1..=8 {
        trim_and_tidy(&mut store, file * steps_per_file);
    }

    assert_eq!(store.room(), FreeSpace::Plenty);
}

/// Found by review: it went by the number of records.
#[test]
fn files_are_relocated_if_most_of_their_bytes_are_trimmed() {
    for (old, new, is_relocated) in [((1, 6_000), (10, 8), true), ((10, 8), (1, 6_000), false)] {
        let disk = disk(60);
        let mut store = open(&disk);
        for step in 0..60 {
            let entries = |from, (count, len): (u64, usize)| {
                (from + step * count..from + (step + 1) * count).map(move |it| entry(it, 1, len))
            };
            let batch: Vec<_> = entries(0, old).chain(entries(600, new)).collect();
            store.commit(&batch).unwrap();
        }

        trim_and_tidy(&mut store, 600);

        assert_eq!(store.collection().moved_bytes > 0, is_relocated, "{old:?}");
    }
}

/// FILE-7. Found by review: only the next file, which relocation had freed, would have shown it.
#[test]
fn a_truncated_file_without_a_successor_is_a_loss() {
    let whole = disk(60);
    let mut store = healed(&whole);
    trim_and_tidy(&mut store, 600);
    drop(store);
    let cut = whole.snapshot();
    let name = &data_files(&whole)[1];
    let bytes = &whole.bytes(name).unwrap()[..FILE_BYTES as usize - 1];
    let attached = cut.attach();
    attached.remove(name).unwrap();
    let file = attached.create(name, bytes.len() as u64).unwrap();
    file.write_at(0, &[io::IoSlice::new(bytes)]).unwrap();
    cut.kill();

    assert_ne!(inspect(&*cut.attach(), false).unwrap().violations, []);
    cut.kill();
    assert!(open(&cut).durable().lacks);
}

/// Found by review: a backup from an interrupted copy of the last unit lacked its end unnoticed.
#[test]
fn a_view_lacks_records_if_its_newest_file_is_truncated() {
    let cut = disk(8);
    let mut store = open(&cut);
    for position in 0..10 {
        store.commit(&[entry(position, 1, 1_000)]).unwrap();
    }
    drop(store);
    cut.kill();
    assert!(!StoreView::open(&*cut.attach()).unwrap().lacks);
    cut.kill();
    let attached = cut.attach();
    let name = &data_files(&cut)[0];
    let bytes = &cut.bytes(name).unwrap()[..8_192];
    // After a crash it names none of the last batches.
    attached.remove("progress").unwrap();
    attached.remove(name).unwrap();
    let file = attached.create(name, bytes.len() as u64).unwrap();
    file.write_at(0, &[io::IoSlice::new(bytes)]).unwrap();
    cut.kill();

    assert!(StoreView::open(&*cut.attach()).unwrap().lacks);
}

/// Regression: under load it always prepared the next file instead, so a restart scanned all files.
#[test]
fn a_closed_file_gets_its_footer_before_the_next_one_is_prepared() {
    let disk = disk(8);
    let mut store = open(&disk);
    for position in 0..40 {
        store.commit(&[entry(position, 1, 900)]).unwrap();
    }

    // The first step restores the reserve.
    store.housekeep();
    store.housekeep();

    drop(store);
    let files = inspect(&*disk.attach(), false).unwrap().files;
    assert_eq!(
        files.iter().filter(|file| file.footer == "written").count(),
        1
    );
}

/// Moving survivors that the next trims reach would write half of all records twice.
#[test]
fn a_log_in_order_is_hardly_moved() {
    let disk = disk(60);
    let mut store = open(&disk);
    for position in 0..400 {
        let trim = StorageChange::Trim(Position(position.max(150) - 150));
        store.commit(&[entry(position, 1, 900), trim]).unwrap();
        tidy(&mut store);
    }
    assert_eq!(store.durable().batch, 400);
    let status = store.collection();
    assert!(
        16 * status.moved_bytes < status.collected_bytes,
        "{status:?}"
    );
}

/// Regression: without inodes, appends failed while the unit reported plenty of room.
#[test]
fn a_disk_that_refuses_new_files_is_full_whatever_space_it_reports() {
    let disk = disk(100);
    let mut store = open(&disk);
    disk.set_faults(Some(Box::new(|operation| match operation {
        DiskOperation::Create { .. } => OperationOutcome::Fail(std::io::ErrorKind::StorageFull),
        _ => OperationOutcome::Done,
    })));

    let mut position = 0;
    while store.room() == FreeSpace::Plenty {
        store.commit(&[entry(position, 1, 1_000)]).unwrap();
        tidy(&mut store);
        position += 1;
    }
    assert_eq!(store.room(), FreeSpace::Reserve);

    disk.set_faults(None);
    tidy(&mut store);
    assert_eq!(store.room(), FreeSpace::Plenty);
}
