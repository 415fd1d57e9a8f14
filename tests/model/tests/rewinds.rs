//! A removed unit returns with the entries that it can prove, with both kinds of writes.
//!
//! Numbers are those of the rules in docs/design/protocol.md.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::AGREEMENT;
use model::scope::Scope;
use model::witness::Event;

/// 6.8b: the unit keeps some entries and drops others, and is listed for those that it kept.
#[test]
fn a_rewound_unit_agrees_with_its_chain() {
    for (scope, event) in [
        (Scope::rewind(), Event::SegmentReplaced),
        (Scope::rewind_and_listing(), Event::CopyListed),
    ] {
        let events = [Event::RewindKept, Event::RewindDropped, event];
        clean(Guards::ALL, scope.clone(), &events);
        clean(Guards::ALL, scope.in_parallel(), &events);
    }
}

/// 6.8b: the chain loses an entry that the comparison has seen.
#[test]
#[ignore = "20 million states: minutes"]
fn a_rewound_unit_agrees_with_a_chain_that_loses_entries() {
    let events = [Event::RewindKept, Event::AcknowledgedLost];
    let scope = Scope::rewind_beside_loss();
    clean(Guards::ALL, scope.clone(), &events);
    clean(Guards::ALL, scope.in_parallel(), &events);
}

/// 6.8b: the position of an unacknowledged record was issued again, to another record.
#[test]
fn without_6_8b_the_start_of_the_next_term_a_unit_keeps_a_record_that_was_replaced() {
    let guard = Guard::RewindDropsLaterTerms;
    let scope = Scope::rewind();
    caught(guard, &scope, AGREEMENT, 11);
    caught(guard, &scope.in_parallel(), AGREEMENT, 11);
}

/// 6.8b: only the removed unit had a record, and the others have filled its position.
#[test]
fn without_6_8b_comparing_a_unit_keeps_a_record_that_became_junk() {
    let guard = Guard::ProofComparesKinds;
    let scope = Scope::rewind();
    caught(guard, &scope, AGREEMENT, 12);
    caught(guard, &scope.in_parallel(), AGREEMENT, 10);
}

/// 6.8b: a writer of the old term reaches the unit after the comparison.
#[test]
fn without_6_8b_the_seal_a_late_write_escapes_the_comparison() {
    let guard = Guard::ProofFollowsSeal;
    let scope = Scope::rewind();
    caught(guard, &scope, AGREEMENT, 12);
    caught(guard, &scope.in_parallel(), AGREEMENT, 10);
}

/// 6.8c.
#[test]
fn a_learner_agrees_with_its_chain() {
    let events = [Event::LearntOpen, Event::SpareListed];
    clean(Guards::ALL, Scope::learner(), &events);
    clean(Guards::ALL, Scope::learner().in_parallel(), &events);
}

/// 6.8c: the only listed unit with the record is removed, too.
#[test]
fn without_6_8c_the_watermark_a_learner_keeps_a_record_that_the_log_drops() {
    let guard = Guard::LearnerGetsDecided;
    caught(guard, &Scope::learner(), AGREEMENT, 13);
    caught(guard, &Scope::learner().in_parallel(), AGREEMENT, 12);
}
