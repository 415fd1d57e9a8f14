//! A return in one term: with all its rules, and without each.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::{AGREEMENT, ONE_VALUE};
use model::returns::ReturnScope;
use model::witness::Event;

const PARALLEL: ReturnScope = ReturnScope {
    positions: 1,
    terms: 4,
    is_parallel: true,
};
const HEAD_TO_TAIL: ReturnScope = ReturnScope {
    is_parallel: false,
    ..PARALLEL
};
const EVENTS: [Event; 2] = [Event::RewindKept, Event::CopyListed];

#[test]
fn any_two_units_can_go_on_whatever_came_before() {
    for scope in [PARALLEL, HEAD_TO_TAIL] {
        clean(Guards::ALL, scope, &EVENTS);
        clean(
            Guards::ALL,
            ReturnScope {
                positions: 2,
                terms: 3,
                ..scope
            },
            &EVENTS,
        );
    }
}

#[test]
#[ignore = "wide"]
fn any_two_units_can_go_on_for_more_terms() {
    for scope in [PARALLEL, HEAD_TO_TAIL] {
        clean(Guards::ALL, ReturnScope { terms: 6, ..scope }, &EVENTS);
        clean(
            Guards::ALL,
            ReturnScope {
                positions: 2,
                ..scope
            },
            &EVENTS,
        );
    }
}

/// Its source fails before recovery has copied the record.
#[test]
fn a_learner_that_lacks_a_record_loses_it() {
    caught(Guard::LearnerIsEqual, &PARALLEL, ONE_VALUE, 8);
}

/// A reader finds a record at the new tail, which the unit before it lacks.
#[test]
fn a_copy_of_the_head_shows_a_record_too_early() {
    caught(Guard::SourceIsLast, &HEAD_TO_TAIL, ONE_VALUE, 10);
}

/// The next term has dropped its source, and has given the position to another record.
#[test]
fn a_learner_that_is_compared_once_keeps_a_dropped_record() {
    caught(Guard::ComparedInEachTerm, &PARALLEL, AGREEMENT, 9);
}

#[test]
fn outlines_do_not_show_that_a_position_was_issued_again() {
    caught(Guard::ReissuedIsDropped, &PARALLEL, AGREEMENT, 7);
    caught(Guard::LastRecordBoundsCopies, &PARALLEL, AGREEMENT, 10);
}
