//! Promises to writers whose appends were interrupted, with both kinds of writes.
//!
//! Numbers are those of the rules in docs/design/protocol.md.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::{ENOUGH_COPIES, NOTHING_SKIPPED, ONE_ENTRY};
use model::scope::Scope;
use model::witness::Event;

/// 4.4: the writer finds its record on one unit, and waits until a spare is listed beside it.
#[test]
fn every_acknowledgement_has_enough_copies() {
    let events = [Event::FoundOnShortChain, Event::FoundAfterHealing];
    clean(Guards::ALL, Scope::two_copies(), &events);
    clean(Guards::ALL, Scope::two_copies().in_parallel(), &events);
}

/// 4.4: the only unit that has the record is the only one that stays listed.
#[test]
fn without_4_4_waiting_a_resolved_append_has_one_copy() {
    let guard = Guard::ResolvedWaitsForCopies;
    let scope = Scope::two_copies();
    caught(guard, &scope, ENOUGH_COPIES, 7);
    caught(guard, &scope.in_parallel(), ENOUGH_COPIES, 5);
}

/// 4.4: a chain of one unit takes a new append.
#[test]
fn without_4_4_refusals_a_new_append_has_one_copy() {
    let guard = Guard::ShortChainIssuesNothing;
    let scope = Scope::two_copies();
    caught(guard, &scope, ENOUGH_COPIES, 7);
    caught(guard, &scope.in_parallel(), ENOUGH_COPIES, 7);
}

/// 4.6: the second record of a slice survives without the first, of the input or of a resume.
#[test]
fn a_resume_appends_exactly_the_absent_records() {
    for (scope, event) in [
        (Scope::resumed_once(), Event::InputSurvivedWithGap),
        (Scope::resumed_twice(), Event::ResumeSurvivedWithGap),
    ] {
        clean(Guards::ALL, scope.clone(), &[event]);
        clean(Guards::ALL, scope.in_parallel(), &[event]);
    }
}

/// 4.6: a reader completes the second record, and the only holder of the first one is removed.
#[test]
fn without_4_6_judging_each_record_a_resume_repeats_one() {
    let guard = Guard::ResumeJudgesEachRecord;
    let scope = Scope::resumed_once();
    caught(guard, &scope, ONE_ENTRY, 13);
    caught(guard, &scope.in_parallel(), ONE_ENTRY, 10);
}

/// 4.6: the same happens to the slice of a resume, and the next one takes the rest for a prefix.
#[test]
fn without_4_6_numbers_a_second_resume_repeats_one_record_and_skips_another() {
    let guard = Guard::ResumedCarryNumbers;
    let scope = Scope::resumed_twice();
    caught(guard, &scope, ONE_ENTRY, 20);
    caught(guard, &scope, NOTHING_SKIPPED, 19);
    let scope = scope.in_parallel();
    caught(guard, &scope, ONE_ENTRY, 17);
    caught(guard, &scope, NOTHING_SKIPPED, 16);
}
