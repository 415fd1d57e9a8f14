//! Promises to writers whose appends were interrupted, with both kinds of writes.
//!
//! Numbers are those of the rules in docs/protocol.md.

#![expect(
    clippy::print_stdout,
    reason = "state counts and shortest runs, for --nocapture"
)]

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::ENOUGH_COPIES;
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
    let (guard, scope) = (Guard::ResolvedWaitsForCopies, Scope::two_copies());
    caught(guard, &scope, ENOUGH_COPIES, 7);
    caught(guard, &scope.in_parallel(), ENOUGH_COPIES, 5);
}

/// 4.4: a chain of one unit takes a new append.
#[test]
fn without_4_4_refusals_a_new_append_has_one_copy() {
    let (guard, scope) = (Guard::ShortChainIssuesNothing, Scope::two_copies());
    caught(guard, &scope, ENOUGH_COPIES, 7);
    caught(guard, &scope.in_parallel(), ENOUGH_COPIES, 7);
}
