//! A store that deletes its newest entries, and continues under another identity (FILE-12).

use std::io;

use crate::common::*;
use milonga_host::MemoryDisk;
use milonga_host::memory_disk::{DiskOperation, OperationOutcome};
use milonga_logunit::storage::{CommitError, RewindError, SlotContent, Storage, StorageChange};
use milonga_logunit::store::UnitStore;
use milonga_logunit::store::inspect::inspect;
use milonga_logunit::store::view::StoreView;
use milonga_wire::{Backpointers, Identity, Position, Term};

const NEW: Identity = Identity([0xee; 16]);
const CUT: Position = Position(100);

/// Records at 0..98 and 102..160 in four files, junk between them, and a stream at 160.
fn used(disk: &MemoryDisk) -> UnitStore {
    let mut store = open(disk);
    for position in (0..98).chain(102..160) {
        store.commit(&[entry(position, 1, 500)]).unwrap();
        store.housekeep();
    }
    let junk = StorageChange::Junk {
        span: span(98, 102),
        term: Term(1),
    };
    let term = StorageChange::Term(Term(4));
    store.commit(&[junk, in_stream(160, 1, &[]), term]).unwrap();
    store
}

fn has_all_below_the_cut(store: &mut UnitStore) {
    assert_eq!(store.run(span(0, 500)), (SlotContent::Data, span(0, 98)));
    let junk = (SlotContent::Junk(Term(1)), span(98, 100));
    assert_eq!(store.run(span(98, 100)), junk);
    for position in 0..98 {
        let written = payload(position, 1, 500).into_bytes();
        assert_eq!(bytes_of(store, position), written);
    }
    assert_eq!(store.durable().term, Term(4));
    assert!(!store.durable().lacks);
}

fn is_rewound(store: &mut UnitStore) {
    assert_eq!(store.identity(), NEW);
    has_all_below_the_cut(store);
    let rest = span(100, 500);
    assert_eq!(store.run(rest), (SlotContent::Absent, rest));
    let (tails, _) = store.stream_tails(None, 9);
    assert!(!tails.contains(&(stream_id(1), Backpointers::Known(vec![Position(160)]))));
}

#[test]
fn a_rewound_store_keeps_what_lies_below_the_cut_and_takes_other_entries_above() {
    let disk = disk(16);
    let mut store = used(&disk);
    let old = store.identity();

    store.rewind(CUT, NEW).unwrap();

    is_rewound(&mut store);
    store
        .commit(&[entry(101, 2, 40), entry(150, 2, 40)])
        .unwrap();
    tidy(&mut store);
    drop(store);
    let mut store = open(&disk);
    assert_eq!(store.durable().former_identity, Some(old));
    has_all_below_the_cut(&mut store);
    assert_eq!(bytes_of(&mut store, 150), payload(150, 2, 40).into_bytes());
    assert_eq!(store.slot(Position(149)), SlotContent::Absent);
    drop(store);
    let report = inspect(&*disk.attach(), false).unwrap();
    assert_eq!((report.identity, report.violations), (NEW, vec![]));
    assert_eq!(StoreView::open(&*disk.attach()).unwrap().identity, NEW);
}

#[test]
fn a_rewind_that_deletes_nothing_leaves_the_data_files_alone() {
    let disk = disk(16);
    let mut store = used(&disk);
    let before = data_files(&disk);

    store.rewind(Position(161), NEW).unwrap();

    assert_eq!(data_files(&disk), before);
    store.commit(&[entry(161, 2, 40)]).unwrap();
    drop(store);
    let store = open(&disk);
    assert_eq!(store.identity(), NEW);
    assert_eq!(
        store.run(span(102, 500)),
        (SlotContent::Data, span(102, 162))
    );
}

/// Never the new identity with an entry that was to be deleted, nor any without one that stays.
#[test]
fn a_crash_at_any_step_of_a_rewind_loses_nothing_below_the_cut() {
    let mut is_done = false;
    let mut steps = 0;
    while !is_done {
        for names in [0, usize::MAX] {
            let disk = disk(16);
            let mut store = used(&disk);
            let mut left = steps;
            disk.set_faults(Some(Box::new(move |operation| match operation {
                DiskOperation::Read { .. } => OperationOutcome::Done,
                _ if left == 0 => OperationOutcome::Fail(io::ErrorKind::BrokenPipe),
                _ => {
                    left -= 1;
                    OperationOutcome::Done
                }
            })));
            is_done = store.rewind(CUT, NEW).is_ok();
            disk.set_faults(None);
            disk.crash(names, &mut |_, _| false);
            drop(store);

            let mut store = open(&disk);
            tidy(&mut store);
            if store.identity() != NEW {
                assert!(!is_done, "it was told that it is done");
                has_all_below_the_cut(&mut store);
                store.rewind(CUT, NEW).unwrap();
            }
            is_rewound(&mut store);
        }
        steps += 1;
    }
    assert!(steps > 20, "{steps}");
}

#[test]
fn files_from_before_a_rewind_bring_no_deleted_entry_back() {
    let disk = disk(24);
    let mut store = used(&disk);
    let mut before = data_files(&disk);
    let copy = disk.snapshot();
    store.rewind(CUT, NEW).unwrap();
    drop(store);

    before.retain(|name| !data_files(&disk).contains(name));
    assert!(!before.is_empty());
    for name in before {
        put_file(&disk, &name, &copy.bytes(&name).unwrap());
    }

    is_rewound(&mut open(&disk));
}

/// A damaged record may lie anywhere, and a file with one is not freed.
#[test]
fn a_store_with_a_damaged_record_is_not_rewound() {
    let disk = disk(16);
    let mut store = used(&disk);
    let old = store.identity();
    disk.flip(&data_files(&disk)[0], 4_096 + 400, 1);
    while !store.scrub(1 << 20).done {}

    assert_eq!(store.rewind(CUT, NEW), Err(RewindError::Damaged));
    assert_eq!(store.identity(), old);
}

#[test]
fn a_rewind_without_room_is_refused_and_can_be_repeated() {
    let disk = disk(16);
    let mut store = used(&disk);
    disk.set_capacity(0);

    assert_eq!(store.rewind(CUT, NEW), Err(CommitError::Full.into()));

    has_all_below_the_cut(&mut store);
    disk.set_capacity(1 << 20);
    tidy(&mut store);
    store.rewind(CUT, NEW).unwrap();
    is_rewound(&mut store);
}

/// Regression: the second attempt found no file to free, and kept the junk of the first in memory.
#[test]
fn a_rewind_can_be_repeated_wherever_the_disk_was_full() {
    for skipped in 0.. {
        let disk = disk(16);
        let mut store = used(&disk);
        let mut left = skipped;
        disk.set_faults(Some(Box::new(move |operation| match operation {
            DiskOperation::Create { .. } if left == 0 => {
                OperationOutcome::Fail(io::ErrorKind::StorageFull)
            }
            DiskOperation::Create { .. } => {
                left -= 1;
                OperationOutcome::Done
            }
            _ => OperationOutcome::Done,
        })));
        let first = store.rewind(CUT, NEW);
        disk.set_faults(None);
        if first.is_ok() {
            assert!(skipped > 2);
            break;
        }
        assert_eq!(first, Err(CommitError::Full.into()));
        tidy(&mut store);

        store.rewind(CUT, NEW).unwrap();

        is_rewound(&mut store);
    }
}
