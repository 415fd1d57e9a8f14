//! Backups from directories that differ, or lack records (BACKUP-3).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use milonga_client::StreamTrim;
use milonga_host::FsDisk;
use milonga_logunit::storage::{Storage, StorageChange, StreamChange};
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_wire::{ClusterId, Session, Stamp, StreamLink};

use super::*;
use crate::backup::fault_tests::letters;
use crate::backup::stored::StoredBackup;
use crate::backup::tests::{SHORT, restored};
use crate::backup::{MemoryStore, RestoreTarget};

fn record(position: u64, term: u64, text: &'static str) -> StorageChange {
    let session = Session([text.as_bytes()[0]; 16]);
    let head = EntryHead {
        position: Position(position),
        term: Term(term),
        stamp: Stamp {
            session,
            request: position,
            record: 0,
        },
        time_ms: position * 3_000,
        streams: vec![],
        len: text.len() as u32,
    };
    let payload = bytes::Bytes::from(text).into();
    StorageChange::Entry { head, payload }
}

/// Opens a directory for each list of changes. A layout of term 1 has the first `listed` in its
/// chain.
fn stopped(home: &Path, units: &[&[StorageChange]], listed: usize) -> StoppedCluster {
    let dirs = units.iter().enumerate().map(|(number, changes)| {
        let dir = home.join(number.to_string());
        let options = StoreOptions {
            file_bytes: 16 << 20,
            reserve_files: 1,
            ..StoreOptions::new(ClusterId([9; 16]), "unit".parse().unwrap())
        };
        let mut store = UnitStore::open(
            Arc::new(FsDisk::at(&dir).unwrap()),
            options,
            &Random::real(),
        )
        .unwrap();
        store.commit(changes).unwrap();
        store.housekeep();
        dir
    });
    let mut stopped = StoppedCluster::open(&dirs.collect::<Vec<PathBuf>>()).unwrap();
    if listed > 0 {
        let layout = miniature::sample_layout(&[], &["s"], &["a", "b"][..listed], &[]);
        for (unit, listed) in stopped.units.iter_mut().zip(&layout.units) {
            unit.identity = listed.identity;
        }
        stopped.layout = Some(layout);
    }
    stopped
}

/// The records of the backup, with `-` for junk; or its error.
async fn taken(
    units: &[&[StorageChange]],
    listed: usize,
    loses_data: bool,
) -> Result<String, String> {
    let home = tempfile::tempdir().unwrap();
    let stopped = stopped(home.path(), units, listed);
    let store = MemoryStore::default().client();
    take(stopped, &store, loses_data, &Observer::silent())
        .await
        .map_err(|error| error.to_string())?;
    Ok(letters(
        &StoredBackup::open(&store, RestoreTarget::End, &|_, _| ())
            .await
            .unwrap(),
    )
    .await
    .unwrap())
}

#[tokio::test]
async fn a_removed_unit_overrules_no_later_term() {
    let span = Span::one(Position(1));
    let term = Term(1);
    let junk = StorageChange::Junk { span, term };
    let member = [record(0, 0, "a"), junk, record(2, 1, "c")];
    let removed = [
        record(0, 0, "a"),
        record(1, 0, "x"),
        record(2, 0, "y"),
        record(3, 0, "z"),
    ];

    assert_eq!(taken(&[&member, &removed], 0, false).await.unwrap(), "a-cz");
    assert_eq!(taken(&[&removed, &member], 0, false).await.unwrap(), "a-cz");
    assert_eq!(taken(&[&member, &removed], 1, false).await.unwrap(), "a-c");
    let other = taken(&[&member, &[record(0, 0, "b")]], 0, false)
        .await
        .unwrap_err();
    assert!(other.contains("different records at position 0"), "{other}");
}

/// Found by review: the record that was never acknowledged took the place of the damaged one.
#[tokio::test]
async fn a_removed_unit_does_not_stand_in_for_a_damaged_record() {
    let home = tempfile::tempdir().unwrap();
    let member = [record(0, 1, "a"), StorageChange::Term(Term(1))];
    let mut stopped = stopped(home.path(), &[&member, &[record(1, 0, "x")]], 0);
    assert!(stopped.entry_at(Position(1)).unwrap().is_some());

    stopped.units[0].lacks = true;

    assert_eq!(stopped.entry_at(Position(1)).unwrap(), None);
    let refused = take(
        stopped,
        &MemoryStore::default().client(),
        false,
        &Observer::silent(),
    )
    .await;
    assert!(refused.unwrap_err().to_string().contains("is incomplete"));
}

/// Found by review: all later records of an older copy's chain counted as holes.
#[test]
fn a_unit_far_behind_the_others_proves_no_hole_above_its_end() {
    for (last, is_hole) in [(3, true), (5, false)] {
        let home = tempfile::tempdir().unwrap();
        let mut stopped = stopped(
            home.path(),
            &[&[record(0, 1, "a")], &[record(last, 1, "b")]],
            1,
        );

        let recent = stopped.report_times(&Observer::silent());

        assert_eq!(stopped.is_hole(Position(1), &recent), is_hole);
    }
}

/// BACKUP-3.
#[tokio::test]
async fn a_gap_is_a_hole_only_if_a_unit_of_its_chain_proves_that() {
    let around = [record(0, 1, "a"), record(2, 1, "c")];
    assert_eq!(taken(&[&around], 2, false).await.unwrap(), "a-c");
    assert_eq!(
        taken(&[&around, &[record(1, 1, "b")]], 2, false)
            .await
            .unwrap(),
        "abc"
    );

    let with = |change| [&around[..], &[change]].concat();
    for (changes, listed) in [
        (around.to_vec(), 0),
        (with(StorageChange::Term(Term(2))), 2),
        (with(StorageChange::Watermark(Position(2))), 2),
    ] {
        let error = taken(&[&changes], listed, false).await.unwrap_err();
        assert!(error.contains("first 1..2"), "{error}");
        assert_eq!(taken(&[&changes], listed, true).await.unwrap(), "a-c");
    }
}

/// Records of the stream [`SHORT`] for each `s`, and perhaps its trim point.
fn stream(records: &'static str, trimmed: Option<u64>) -> Vec<StorageChange> {
    let records = (0..records.len()).map(|at| {
        let mut change = record(at as u64, 0, &records[at..=at]);
        if let (StorageChange::Entry { head, .. }, "s") = (&mut change, &records[at..=at]) {
            head.streams.push(StreamLink {
                stream: SHORT,
                backpointers: Backpointers::Unknown,
            });
        }
        change
    });
    let trim = trimmed.map(|to| {
        StreamChange::Trim(
            StreamTrim {
                stream: SHORT,
                to: Position(to),
            },
            Backpointers::Known(vec![Position(to - 1)]),
        )
    });
    records.chain(trim.map(StorageChange::Streams)).collect()
}

/// The trim has reached one of two replicas.
#[tokio::test(start_paused = true)]
async fn directories_with_a_dead_record_and_its_tombstone_are_verified_and_saved() {
    let watermark = vec![StorageChange::Watermark(Position(5))];
    let [trimmed, older] =
        [Some(4), None].map(|to| [stream("sskss", to), watermark.clone()].concat());
    for units in [&[&trimmed[..], &older][..], &[&trimmed]] {
        let [one, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let found = stopped(one.path(), units, 0).verify();
        assert!(!found.is_bad() && found.checked == 5, "{found:?}");
        let store = MemoryStore::default();

        take(
            stopped(other.path(), units, 0),
            &store.client(),
            false,
            &Observer::silent(),
        )
        .await
        .unwrap();

        assert_eq!(restored(&store, 5).await.unwrap(), "xxkxs 4");
    }
}

/// GC-13: the unit is of an inconsistent mirror, whose source is lost. BACKUP-1: a refused backup
/// can be repeated, and a finished one is not replaced.
#[tokio::test(start_paused = true)]
async fn directories_with_a_trim_point_above_their_end_are_saved_only_on_request() {
    let store = MemoryStore::default();
    for (loses_data, is_taken) in [(false, false), (true, true), (true, false)] {
        let home = tempfile::tempdir().unwrap();
        let stopped = stopped(home.path(), &[&stream("sk", Some(9))], 0);
        let taken = take(stopped, &store.client(), loses_data, &Observer::silent()).await;
        assert_eq!(taken.is_ok(), is_taken, "{taken:?}");
    }

    assert_eq!(restored(&store, 2).await.unwrap(), "xk 2");
}
