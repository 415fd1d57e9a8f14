//! Trims of single streams and the collection of garbage: all rules together, and each left out.
//!
//! The GC rules are those of docs/design/protocol.md.

mod exploring;

use exploring::{caught, clean, fails};
use model::collection::CollectionScope;
use model::collection::UnitFault::{Crash, LoseFile, LoseTrimPoints, Replace, ReturnOlder};
use model::guard::{Guard, Guards};
use model::property::{
    COPY_IS_USABLE, LIVE_STAYS, NO_FALSE_TRIM, NO_SILENT_GAP, OBJECTS_LOAD, ONE_OUTCOME, ONE_VALUE,
    OUTCOME_IS_TRUE, TRIM_IS_FINAL,
};
use model::replay::ReplayScope;
use model::snapshots::SnapshotScope;
use model::wide::WideScope;
use model::witness::Event;

/// Two streams have a record each.
const ONE_CHAIN: CollectionScope = CollectionScope {
    records: &[&[0], &[1]],
    chains: &[2],
    append_in_flight: false,
    trims: 2,
    faults: 2,
    fault_kinds: &[
        Crash,
        LoseFile(0),
        LoseFile(1),
        LoseFile(2),
        LoseTrimPoints,
        ReturnOlder,
        Replace,
    ],
    forgetting: false,
};
/// The stream lies on both chains, and shares a record with the other stream.
const TWO_CHAINS: CollectionScope = CollectionScope {
    records: &[&[0], &[0, 1]],
    chains: &[2, 1],
    faults: 1,
    ..ONE_CHAIN
};
/// A third unit lets the source of a copy fail, too.
const THREE_UNITS: CollectionScope = CollectionScope {
    records: &[&[0]],
    chains: &[3],
    ..ONE_CHAIN
};
const APPEND: CollectionScope = CollectionScope {
    append_in_flight: true,
    faults: 1,
    ..ONE_CHAIN
};
/// No unit returns older here: that is the limit of GC-10.
const FORGETTING: CollectionScope = CollectionScope {
    forgetting: true,
    fault_kinds: &[Crash, LoseFile(0), LoseTrimPoints, Replace],
    ..TWO_CHAINS
};
const THREE_FORGETTING: CollectionScope = CollectionScope {
    forgetting: true,
    fault_kinds: FORGETTING.fault_kinds,
    ..THREE_UNITS
};
const OBJECTS: ReplayScope = ReplayScope {
    objects: 2,
    records: 6,
    mirror: false,
};
const MIRROR: ReplayScope = ReplayScope {
    objects: 2,
    records: 4,
    mirror: true,
};
const SNAPSHOTS: SnapshotScope = SnapshotScope { records: 6 };

// With every rule in force.

#[test]
fn a_stream_reads_whole_or_as_trimmed_through_all_faults() {
    let events = [
        Event::TombstoneCopied,
        Event::TombstoneSkipped,
        Event::ReaderOvertaken,
    ];
    clean(Guards::ALL, ONE_CHAIN, &events);
    clean(Guards::ALL, TWO_CHAINS, &[Event::ReaderOvertaken]);
    clean(Guards::ALL, THREE_UNITS, &[Event::TombstoneCopied]);
}

#[test]
#[ignore = "wide"]
fn wide_scopes_have_a_third_record_or_another_fault() {
    for scope in [
        CollectionScope {
            records: &[&[0], &[1], &[0]],
            ..ONE_CHAIN
        },
        CollectionScope {
            records: &[&[0], &[0, 1], &[1]],
            ..TWO_CHAINS
        },
        CollectionScope {
            faults: 2,
            ..APPEND
        },
        CollectionScope {
            faults: 2,
            ..FORGETTING
        },
        CollectionScope {
            faults: 3,
            ..THREE_FORGETTING
        },
    ] {
        clean(Guards::ALL, scope, &[Event::TombstoneCopied]);
    }
}

#[test]
fn a_late_write_finds_its_position_collected() {
    clean(Guards::ALL, APPEND, &[Event::TombstoneRefusedWrite]);
    let of_read_stream = CollectionScope {
        records: &[&[1], &[0]],
        ..APPEND
    };
    clean(Guards::ALL, of_read_stream, &[Event::TombstoneRefusedWrite]);
}

#[test]
fn a_deleted_stream_is_forgotten() {
    clean(Guards::ALL, FORGETTING, &[Event::StreamForgotten]);
    clean(Guards::ALL, THREE_FORGETTING, &[Event::StreamForgotten]);
}

/// The limit of GC-10: no unit knows of the deletion any more.
#[test]
fn an_older_directory_brings_records_of_a_forgotten_stream_back() {
    let scope = CollectionScope {
        fault_kinds: &[ReturnOlder],
        ..FORGETTING
    };
    fails(Guards::ALL, &scope, TRIM_IS_FINAL, 20);
}

/// GC-11: no object waits for the snapshot of another.
#[test]
fn objects_that_share_transactions_are_trimmed_one_by_one() {
    clean(Guards::ALL, OBJECTS, &[Event::TrimmedWithoutPartner]);
}

#[test]
fn a_mirror_that_trims_overtake_becomes_consistent() {
    clean(Guards::ALL, MIRROR, &[Event::OvertakenCopyCaughtUp]);
}

#[test]
fn snapshots_that_share_parts_survive_slow_writers_and_trims() {
    clean(Guards::ALL, SNAPSHOTS, &[Event::ManifestWasVoid]);
}

#[test]
fn a_wide_transaction_has_one_outcome_while_its_home_is_trimmed() {
    clean(Guards::ALL, WideScope, &[Event::LateHoldAborted]);
}

// Without one guard of a rule.

#[test]
fn without_gc_1_a_position_is_trimmed_at_one_unit_and_unwritten_at_another() {
    caught(Guard::StreamTrimBelowWatermark, &APPEND, ONE_VALUE, 4);
}

#[test]
fn without_gc_2_a_crash_leaves_tombstones_unexplained() {
    caught(Guard::TrimPointIsDurable, &ONE_CHAIN, NO_SILENT_GAP, 10);
}

#[test]
fn without_gc_2_a_copy_takes_a_trim_back() {
    caught(Guard::TrimPointsOnlyRise, &ONE_CHAIN, NO_SILENT_GAP, 13);
}

#[test]
fn without_gc_2_another_unit_serves_trimmed_records() {
    caught(Guard::TrimWaitsForAllUnits, &ONE_CHAIN, TRIM_IS_FINAL, 5);
}

#[test]
fn without_gc_2_a_trim_counts_a_confirmation_that_was_lost() {
    caught(Guard::TrimInOneTerm, &ONE_CHAIN, TRIM_IS_FINAL, 8);
}

#[test]
fn without_gc_3_one_stream_deletes_the_record_of_another() {
    caught(Guard::DeadInAllStreams, &TWO_CHAINS, LIVE_STAYS, 3);
}

#[test]
fn without_gc_4_a_lost_file_reads_as_trimmed() {
    caught(Guard::TombstoneIsStored, &ONE_CHAIN, LIVE_STAYS, 3);
}

#[test]
fn without_gc_4_a_lost_trim_point_leaves_a_gap() {
    caught(
        Guard::TombstonesNeedTrimPoints,
        &ONE_CHAIN,
        NO_SILENT_GAP,
        10,
    );
}

#[test]
fn without_gc_5_a_late_write_takes_the_place_of_junk() {
    caught(Guard::TombstoneRefusesWrites, &APPEND, ONE_VALUE, 5);
}

#[test]
fn without_gc_6_a_collected_record_becomes_junk() {
    caught(Guard::TombstonesAreCopied, &ONE_CHAIN, ONE_VALUE, 5);
}

#[test]
fn without_gc_6_the_source_collects_after_it_gave_its_trim_points() {
    caught(Guard::TrimPointsFetchedLast, &ONE_CHAIN, NO_SILENT_GAP, 15);
}

#[test]
fn without_gc_6_a_tombstone_arrives_unexplained() {
    caught(Guard::TrimPointsSentFirst, &ONE_CHAIN, NO_SILENT_GAP, 13);
}

#[test]
fn without_gc_6_the_source_loses_its_trim_points_during_a_copy() {
    caught(Guard::CopyInOneTerm, &THREE_UNITS, NO_SILENT_GAP, 15);
}

#[test]
fn without_gc_7_a_restart_undoes_a_trim() {
    caught(Guard::JoinerLearnsTrimPoints, &ONE_CHAIN, TRIM_IS_FINAL, 7);
}

#[test]
fn without_gc_8_a_new_unit_explains_a_tombstone_that_it_lacks() {
    caught(
        Guard::LackingUnitExplainsNothing,
        &ONE_CHAIN,
        NO_SILENT_GAP,
        9,
    );
}

#[test]
fn without_gc_8_a_unit_collects_after_the_reader_has_asked() {
    caught(Guard::ReaderAsksAfterReading, &ONE_CHAIN, NO_SILENT_GAP, 8);
}

#[test]
fn without_gc_8_the_reader_asks_a_unit_that_the_trim_has_not_reached() {
    caught(Guard::ReaderAsksSameUnit, &ONE_CHAIN, NO_SILENT_GAP, 7);
}

#[test]
fn without_gc_8_a_unit_loses_its_trim_points_between_two_requests() {
    caught(Guard::ReaderAsksInOneTerm, &ONE_CHAIN, NO_SILENT_GAP, 9);
}

#[test]
fn without_gc_8_a_record_that_one_unit_has_collected_is_skipped() {
    caught(Guard::OwnRecordProvesTrim, &ONE_CHAIN, NO_SILENT_GAP, 6);
}

#[test]
fn without_gc_8_one_trim_stops_the_readers_of_all_streams() {
    caught(
        Guard::ForeignTombstoneIsSkipped,
        &ONE_CHAIN,
        NO_FALSE_TRIM,
        4,
    );
}

#[test]
fn without_gc_9_an_appended_record_is_sent_again() {
    caught(Guard::CollectedStaysUnknown, &APPEND, OUTCOME_IS_TRUE, 6);
}

#[test]
fn without_gc_10_a_deleted_record_is_read_again() {
    caught(Guard::ForgetAfterLastRecord, &FORGETTING, TRIM_IS_FINAL, 11);
}

#[test]
fn without_gc_10_a_stream_is_forgotten_on_one_chain_only() {
    caught(Guard::ForgetAsksAllUnits, &FORGETTING, NO_SILENT_GAP, 12);
}

#[test]
fn without_gc_10_a_copy_brings_a_deleted_record_back() {
    caught(Guard::ForgetOnlyIfComplete, &FORGETTING, TRIM_IS_FINAL, 24);
}

#[test]
fn without_gc_10_a_unit_recovers_a_record_after_its_report() {
    caught(Guard::ReportsOfOneTerm, &FORGETTING, TRIM_IS_FINAL, 25);
}

#[test]
fn without_gc_11_a_snapshot_misses_a_transaction_that_read_its_object() {
    caught(
        Guard::TransactionJoinsReadStreams,
        &OBJECTS,
        OBJECTS_LOAD,
        4,
    );
}

#[test]
fn without_gc_11_a_transaction_can_no_longer_be_decided() {
    caught(Guard::OutcomesPrecedeSnapshot, &OBJECTS, OBJECTS_LOAD, 4);
}

#[test]
fn without_gc_12_a_mirror_trims_before_it_has_the_snapshot() {
    caught(Guard::CopyTrimsAfterSnapshots, &MIRROR, COPY_IS_USABLE, 7);
}

#[test]
fn without_gc_12_a_mirror_waits_for_too_low_an_end() {
    caught(Guard::EndFetchedLast, &MIRROR, COPY_IS_USABLE, 7);
}

#[test]
fn without_gc_13_an_overtaken_mirror_is_promoted() {
    caught(Guard::OvertakenCopyIsMarked, &MIRROR, COPY_IS_USABLE, 8);
}

#[test]
fn without_gc_13_a_mirror_has_a_tombstone_unexplained() {
    caught(Guard::TrimPointsSentFirst, &MIRROR, COPY_IS_USABLE, 6);
}

#[test]
fn without_snap_1_a_slow_writer_needs_trimmed_updates() {
    caught(Guard::SnapshotPositionRises, &SNAPSHOTS, OBJECTS_LOAD, 7);
}

#[test]
fn without_snap_1_a_snapshot_has_a_trimmed_part() {
    caught(Guard::SnapshotPartsRise, &SNAPSHOTS, OBJECTS_LOAD, 6);
}

#[test]
fn without_snap_1_a_void_manifest_becomes_the_first() {
    caught(Guard::ManifestsTrimmedToValid, &SNAPSHOTS, OBJECTS_LOAD, 7);
}

#[test]
fn without_10_2_a_group_never_learns_of_a_commit() {
    caught(Guard::HoldsPrecedeCommit, &WideScope, ONE_OUTCOME, 2);
}

#[test]
fn without_10_3_a_trim_tears_a_transaction() {
    caught(Guard::SharesPrecedeTrim, &WideScope, ONE_OUTCOME, 9);
}

#[test]
fn without_10_3_a_late_vote_passes_for_the_first() {
    caught(Guard::VotesNeedBegin, &WideScope, ONE_OUTCOME, 9);
}

#[test]
fn without_10_3_a_slow_replica_aborts_a_finished_transaction() {
    caught(Guard::ShareIsSoughtAgain, &WideScope, ONE_OUTCOME, 9);
}
