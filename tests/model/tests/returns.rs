//! A return in one term: with all its rules, and without each.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::{AGREEMENT, ONE_ENTRY, ONE_VALUE, TRIM_IS_FINAL};
use model::returns::ReturnScope;
use model::witness::Event;

const ONE_POSITION: ReturnScope = ReturnScope {
    positions: 1,
    terms: 5,
    trims: false,
};
const TRIMS: ReturnScope = ReturnScope {
    positions: 2,
    terms: 3,
    trims: true,
};
const EVENTS: [Event; 2] = [Event::RewindKept, Event::SetAsideRecovered];

#[test]
fn any_two_units_can_go_on_whatever_came_before() {
    for scope in [ONE_POSITION, TRIMS] {
        clean(Guards::ALL, scope, &EVENTS);
    }
}

#[test]
#[ignore = "wide"]
fn any_two_units_can_go_on_for_more_terms() {
    for scope in [ONE_POSITION, TRIMS] {
        let terms = scope.terms + 1;
        clean(Guards::ALL, ReturnScope { terms, ..scope }, &EVENTS);
    }
}

/// The others have agreed on junk where the unit has a record.
#[test]
fn a_tail_that_is_kept_differs_from_the_log() {
    caught(Guard::TailIsSetAside, &ONE_POSITION, AGREEMENT, 11);
}

/// The other unit that had the acknowledged record has failed before it was copied.
#[test]
fn a_tail_that_is_deleted_was_the_last_copy() {
    caught(Guard::SetAsideStays, &ONE_POSITION, ONE_VALUE, 10);
}

#[test]
fn a_watermark_of_its_own_covers_what_the_others_never_had() {
    caught(Guard::WatermarkIsOfChain, &ONE_POSITION, AGREEMENT, 11);
}

#[test]
fn a_record_at_a_position_that_was_issued_again_appears_twice() {
    caught(Guard::ReissuedIsDropped, &ONE_POSITION, ONE_ENTRY, 9);
}

#[test]
fn an_entry_that_was_set_aside_replaces_one_that_was_read() {
    caught(Guard::KeptOutranksSetAside, &ONE_POSITION, AGREEMENT, 14);
}

/// An old record that was recovered and read loses to newer junk that reached only one unit.
#[test]
#[ignore = "wide"]
fn the_term_of_an_entry_does_not_tell_which_one_was_read() {
    let scope = ReturnScope {
        terms: 6,
        ..ONE_POSITION
    };
    caught(Guard::LatestMemberWins, &scope, ONE_VALUE, 21);
}

/// A unit resolves a position alone, and then the two others go on without it.
#[test]
fn what_a_chain_of_one_has_decided_is_forgotten() {
    caught(Guard::EveryChainHasTwo, &ONE_POSITION, ONE_VALUE, 8);
}

#[test]
fn a_unit_that_has_missed_a_trim_revives_its_records() {
    caught(Guard::ReturnTakesTrims, &TRIMS, TRIM_IS_FINAL, 10);
}
