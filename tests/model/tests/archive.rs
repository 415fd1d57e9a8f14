//! A record whose local copies are freed stays readable, whatever archivers and admins do.

mod exploring;

use exploring::{caught, clean};
use model::archive::{ArchiveScope, StoreFault, Visitor};
use model::guard::{Guard, Guards};
use model::property::{ARCHIVE_ANSWERS_TRULY, RESTORED_COPY_KEEPS_CHUNKS, TIERED_RECORD_HAS_COPY};
use model::witness::Event;

const RIVALS: ArchiveScope = ArchiveScope {
    records: 2,
    archivers: 2,
    uploads: 2,
    fault: StoreFault::BadUpload,
    moves: true,
    visitor: None,
};
const READ: ArchiveScope = ArchiveScope {
    fault: StoreFault::Decay,
    moves: false,
    visitor: Some(Visitor::Reader),
    ..RIVALS
};
const RESTORED: ArchiveScope = ArchiveScope {
    fault: StoreFault::None,
    visitor: Some(Visitor::RestoredCopy),
    ..READ
};

#[test]
fn two_archivers_that_crash_lose_no_tiered_record() {
    let events = [Event::ArchiverLostCommit, Event::OnlyCopyRewritten];
    let longer = ArchiveScope {
        records: 1,
        uploads: 3,
        ..RIVALS
    };
    clean(Guards::ALL, RIVALS, &events);
    clean(Guards::ALL, longer, &events);
}

#[test]
fn a_reader_gets_the_record_or_the_true_reason_for_its_absence() {
    clean(Guards::ALL, READ, &[Event::LossNamed]);
}

#[test]
fn a_restored_copy_keeps_the_chunks_that_it_reads() {
    clean(Guards::ALL, RESTORED, &[]);
}

/// TIER-1
#[test]
fn an_offload_needs_a_committed_chunk_that_can_be_read() {
    let property = TIERED_RECORD_HAS_COPY;
    caught(Guard::OffloadFollowsCommit, &RIVALS, property, 7);
    caught(Guard::OffloadNeedsReadableChunks, &RIVALS, property, 9);
}

/// TIER-2
#[test]
fn a_rewrite_that_is_not_read_back_replaces_the_only_copy() {
    caught(
        Guard::RewriteIsReadBack,
        &RIVALS,
        TIERED_RECORD_HAS_COPY,
        13,
    );
}

/// TIER-3
#[test]
fn an_offload_that_is_taken_for_a_trim_is_pruned() {
    let property = TIERED_RECORD_HAS_COPY;
    caught(Guard::OffloadIsNoTrim, &RIVALS, property, 14);
    caught(Guard::PointsReadAfterUnits, &RIVALS, property, 15);
}

/// TIER-4. Kafka 4.4 frees local copies by its note of objects that it has deleted since.
#[test]
fn a_change_of_the_place_takes_the_only_copy_with_it() {
    let property = TIERED_RECORD_HAS_COPY;
    caught(Guard::DisableKeepsTieredRecords, &RIVALS, property, 10);
    caught(Guard::OffloadNamesPlace, &RIVALS, property, 10);
}

/// TIER-5
#[test]
fn a_reader_with_an_old_index_is_misled() {
    let property = ARCHIVE_ANSWERS_TRULY;
    caught(Guard::ShortIndexIsRenewed, &READ, property, 11);
    caught(Guard::FailedChunkIsSoughtAgain, &READ, property, 17);
}

/// TIER-6
#[test]
fn pruning_takes_the_chunks_of_a_copy_whose_hold_it_has_not_seen() {
    let property = RESTORED_COPY_KEEPS_CHUNKS;
    caught(Guard::HeldChunksStay, &RESTORED, property, 15);
    caught(Guard::HoldIsConfirmed, &RESTORED, property, 15);
}
