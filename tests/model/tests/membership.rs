//! Liveness: the caretaker brings a cluster back to service, with both kinds of writes.
//!
//! Numbers are those of the rules in docs/design/protocol.md.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::membership::MembershipScope;
use model::property::{APPENDS_CONTINUE, FULLY_REPLICATED, NO_OUTAGE};
use model::witness::Event;

/// A chain of three units, of which appends need two, with each kind of writes.
fn scopes(spares: u8) -> [MembershipScope; 2] {
    [false, true].map(|parallel| MembershipScope {
        replicas: 3,
        min_replicas: 2,
        spares,
        // A fourth unit and a second segment together take minutes.
        segments: if spares == 0 { 2 } else { 1 },
        parallel,
    })
}

/// 6.3a, 6.8: after any silences and restarts, with a spare and without one.
#[test]
fn the_caretaker_heals_the_cluster_from_every_state() {
    for scope in scopes(0).into_iter().chain(scopes(1)) {
        clean(
            Guards::ALL,
            scope,
            &[
                Event::ChainLeftShort,
                Event::UnitFreed,
                Event::FreeingLeftOneCopy,
            ],
        );
    }
}

/// 6.3a: two of three units answer late, and are removed.
#[test]
fn without_6_3a_a_change_stops_all_appends() {
    for scope in scopes(0) {
        caught(Guard::ChangeKeepsMinimum, &scope, NO_OUTAGE, 1);
    }
}

/// 6.3a: the silent unit stays listed for a closed segment, so the removed one is not emptied.
#[test]
fn without_6_3a_resets_a_change_counts_on_a_unit_that_cannot_join() {
    for scope in scopes(0) {
        caught(Guard::JoinersCanBeEmptied, &scope, NO_OUTAGE, 4);
    }
}

/// 6.8: all units answer, and only one of them is listed.
#[test]
fn without_6_8_returns_appends_wait_for_the_timer() {
    for scope in scopes(0) {
        caught(Guard::RemovedReturnAtOnce, &scope, APPENDS_CONTINUE, 2);
    }
}

/// 6.8: three units cannot keep three copies while one of them is emptied.
#[test]
fn without_6_8_freeing_a_unit_never_rejoins_its_chain() {
    for scope in scopes(0) {
        caught(Guard::FreedForShortChain, &scope, FULLY_REPLICATED, 5);
    }
}

/// 6.8: the same, and the open chain has only one unit.
#[test]
fn without_6_8_freeing_appends_stay_refused() {
    for scope in scopes(0) {
        caught(Guard::FreedForShortChain, &scope, NO_OUTAGE, 6);
    }
}

/// 6.8: a chain of two takes appends, and still needs its third unit.
#[test]
fn without_6_8_freeing_above_the_minimum_a_chain_stays_short() {
    for scope in scopes(0) {
        caught(Guard::FreedUntilFull, &scope, FULLY_REPLICATED, 5);
    }
}
