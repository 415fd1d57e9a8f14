//! Reads of many records without the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use milonga_host::memory_disk::OperationOutcome;
use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{
    LoadError, LoadedRecords, ReadSource, RecordLocation, Storage, StorageChange,
};
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_wire::Position;
use proptest::prelude::*;

use crate::common::{data_files, disk, entry, head, open, options, payload, tidy};

fn locate(store: &UnitStore, positions: impl IntoIterator<Item = u64>) -> Vec<RecordLocation> {
    positions
        .into_iter()
        .map(|it| store.locate(Position(it)).unwrap())
        .collect()
}

fn load(
    store: &UnitStore,
    positions: impl IntoIterator<Item = u64>,
    is_late: bool,
) -> Result<LoadedRecords, LoadError> {
    let records = locate(store, positions);
    store
        .reader(&records)
        .load(&records, ReadSource::Disk, &|| is_late)
}

fn large_store() -> (MemoryDisk, UnitStore) {
    let disk = MemoryDisk::new(1 << 30);
    let options = StoreOptions {
        file_bytes: 2 << 20,
        ..options()
    };
    let store = UnitStore::open(disk.attach(), options, &Random::seeded(7)).unwrap();
    (disk, store)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn records_of_any_size_and_order_on_the_disk_come_in_the_order_asked(
        lengths in prop::collection::vec(prop_oneof![3 => 0..600_usize, 1 => 0..60_000_usize], 50),
        written in Just((0..50).collect::<Vec<u64>>()).prop_shuffle(),
        asked in prop::collection::vec(0..50_u64, 0..80),
    ) {
        let (_, mut store) = large_store();
        for position in written {
            store.commit(&[entry(position, 1, lengths[position as usize])]).unwrap();
        }

        let mut loaded = load(&store, asked.clone(), false).unwrap();

        prop_assert_eq!(loaded.heads.len(), asked.len());
        for (position, found) in asked.into_iter().zip(loaded.heads) {
            let len = lengths[position as usize];
            prop_assert_eq!(found, Some(head(position, 1, len)));
            prop_assert_eq!(loaded.payload.split_to(len + 8), payload(position, 1, len));
        }
        prop_assert!(loaded.payload.is_empty());
    }
}

#[test]
fn near_records_share_a_read_and_a_late_reader_stops_after_one() {
    let (disk, mut store) = large_store();
    store
        .commit(&(0..1_000).map(|it| entry(it, 1, 100)).collect::<Vec<_>>())
        .unwrap();
    let reads = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&reads);
    disk.set_faults(Some(Box::new(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        OperationOutcome::Done
    })));

    for (is_late, expected) in [(false, (5, 2)), (true, (3, 1))] {
        let loaded = load(&store, [10, 0, 20, 500, 510], is_late).unwrap();

        assert_eq!(
            (loaded.heads.len(), reads.swap(0, Ordering::Relaxed)),
            expected
        );
    }
}

#[test]
fn a_flipped_bit_in_a_small_or_a_large_payload_is_noticed() {
    for len in [2_000, 40_000] {
        let (disk, mut store) = large_store();
        store.commit(&[entry(0, 1, len)]).unwrap();

        disk.flip(&data_files(&disk)[0], 4_096 + 1_000, 1);

        assert_eq!(load(&store, [0], false).unwrap_err(), LoadError::Unverified);
    }
}

/// FILE-14. The file is recycled, and later records overwrite the one that was located.
#[test]
fn a_reader_gets_no_record_that_has_replaced_its_own() {
    let mut store = open(&disk(40));
    for position in 0..4 {
        store.commit(&[entry(position, 1, 20_000)]).unwrap();
    }
    let records = locate(&store, [1]);
    let reader = store.reader(&records);

    store.commit(&[StorageChange::Trim(Position(3))]).unwrap();
    tidy(&mut store);
    let mut outcomes = vec![];
    for position in 4..30 {
        let loaded = reader.load(&records, ReadSource::Disk, &|| false);
        outcomes.push(loaded.map(|it| it.payload == payload(1, 1, 20_000)));
        store.commit(&[entry(position, 2, 20_000)]).unwrap();
    }

    outcomes.dedup();
    assert_eq!(outcomes, [Ok(true), Err(LoadError::Unverified)]);
}
