//! The protocol model: correct with every rule in force, and broken without any one of them.
//!
//! Each broken variant runs in the smallest scope that shows the failure, and every such scope is
//! explored completely with all rules in force. Numbers are those of the rules in
//! docs/design/protocol.md.
//!
//! Source: CORFU (NSDI '12); Tango (SOSP '13); van Renesse and Schneider (OSDI '04).

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::{
    ABSENCE, ACKNOWLEDGED_STAYS, AGREEMENT, END_ABOVE, EXPECTED, ONE_ENTRY, ONE_VALUE,
};
use model::scope::Scope;
use model::witness::Event;

// With every rule in force.

/// 4.4, 6.2 to 6.4, 7.2, 7.3: a term change under an append.
#[test]
fn a_term_change_under_an_append_is_clean() {
    let events = [
        Event::AcknowledgedInLaterTerm,
        Event::StaleWriteRefused,
        Event::StaleTokenNotAppended,
        Event::StaleTokenAppended,
        Event::StaleTokenLost,
        Event::HoleFilled,
        Event::EntryCompleted,
        Event::SegmentReplaced,
        Event::DuplicateArrived,
    ];
    clean(Guards::ALL, Scope::term_change(), &events);
}

/// 6.2: each proposer computes its layout from its own seals; one is decided.
#[test]
fn proposers_of_one_term_can_race() {
    let events = [Event::ProposerOutrun, Event::StaleTokenAppended];
    clean(Guards::ALL, Scope::race(), &events);
}

/// 6.4, 6.8: the chain of the open segment changes until none of its first units is left.
#[test]
fn an_evicted_chain_takes_its_entries_along() {
    clean(Guards::ALL, Scope::eviction(), &[Event::SpareListed]);
}

/// 6.8: the copy may be all that remains, and removed units do not count.
#[test]
fn a_spare_that_was_copied_to_can_stand_alone() {
    let events = [
        Event::SpareListed,
        Event::Copied,
        Event::CopyListed,
        Event::CopyAlone,
        Event::OneLeft,
    ];
    clean(Guards::ALL, Scope::healing(), &events);
    clean(Guards::ALL, Scope::leaver(), &[]);
}

/// 3.4, 3.6, 6.3: a disk that lied.
#[test]
fn what_a_unit_forgot_is_restored_or_filled() {
    let events = [
        Event::AcknowledgedLost,
        Event::RestartedListed,
        Event::EntryRestored,
        Event::UnknownFilled,
        Event::ChangeRefused,
    ];
    clean(Guards::ALL, Scope::forgetful_unit(), &events);
}

/// 6.3, 8.1: a range without a complete unit keeps all its units, and backpointers say unknown.
#[test]
fn a_silent_unit_stays_listed_until_another_is_complete() {
    let events = [
        Event::SilentKept,
        Event::BackpointersUnknown,
        Event::RestartedWhole,
    ];
    clean(Guards::ALL, Scope::forgetful_for_two_terms(), &events);
    clean(Guards::ALL, Scope::forgetful_with_two_writers(), &events);
}

/// 3.6: head first, down the whole chain.
#[test]
#[ignore = "wide"]
fn a_restore_goes_down_a_chain_of_three() {
    let events = [Event::EntryRestored, Event::UnknownFilled];
    clean(Guards::ALL, Scope::restart_of_three(), &events);
}

/// 6.3, H54: all units restart, and one of three has an older directory.
#[test]
#[ignore = "wide"]
fn a_restarted_unit_without_a_known_loss_continues_its_chain() {
    let events = [Event::AcknowledgedLost, Event::RestartedListed];
    clean(Guards::ALL, Scope::older_directory(), &events);
}

/// 7.1: the restarted sequencer issues nothing.
#[test]
fn a_restarted_sequencer_waits_for_a_term() {
    let scope = Scope::restarted_sequencer();
    clean(Guards::ALL, scope, &[Event::SequencerRestarted]);
}

/// 7.2: the stream's positions survive a unit that forgot them.
#[test]
fn a_bootstrap_finds_what_one_unit_forgot() {
    let scope = Scope::forgetful_index();
    clean(Guards::ALL, scope, &[Event::AcknowledgedLost]);
}

/// 3.9, 6.4: the new start is above the trim point.
#[test]
fn trimmed_positions_are_not_issued_again() {
    clean(Guards::ALL, Scope::trims(), &[Event::StaleWriteRefused]);
}

/// Wider than the smallest: restarts, a spare and competing proposers together.
#[test]
#[ignore = "takes minutes and gigabytes; run it with --release"]
fn wider_scopes_are_clean() {
    for scope in Scope::wider() {
        clean(Guards::ALL, scope, &[]);
    }
}

// Without one rule.

/// 3.3; H31: a write of an older term lands above the counter of the new one.
#[test]
fn without_3_3_terms_an_old_write_is_acknowledged_above_the_end() {
    caught(Guard::WriteNeedsTerm, &Scope::term_change(), END_ABOVE, 6);
}

/// 3.3: the old tail is the new head, and its entries are not on the whole chain.
#[test]
fn without_3_3_entry_terms_an_old_reader_sees_what_the_new_chain_loses() {
    caught(
        Guard::ReadChecksEntryTerm,
        &Scope::eviction(),
        ONE_VALUE,
        15,
    );
}

/// 3.3: an announcement meant for the old incarnation makes a member of one that forgot.
#[test]
fn without_3_3_incarnations_a_restarted_unit_is_taken_for_the_old_one() {
    let scope = &Scope::forgetful_unit();
    caught(Guard::RequestNamesIncarnation, scope, ABSENCE, 5);
}

/// 3.3: sealed for a term that is not announced, the tail does not know what it may have lost.
#[test]
fn without_3_3_own_terms_a_sealed_tail_denies_what_it_forgot() {
    let guard = Guard::UnwrittenNeedsTerm;
    let scope = &Scope::forgetful_for_two_terms();
    caught(guard, scope, ABSENCE, 8);
}

/// 3.4; H16: the restarted head calls a lost entry unwritten, and accepts junk for it.
#[test]
fn without_3_4_unknown_is_reported_as_unwritten_and_filled() {
    let scope = &Scope::forgetful_unit();
    caught(Guard::UnknownIsNotUnwritten, scope, ACKNOWLEDGED_STAYS, 10);
}

/// 3.4: the unit answers "unknown", but accepts a fill.
#[test]
fn without_3_4_refusals_a_fill_overwrites_what_is_unknown() {
    let scope = &Scope::forgetful_unit();
    caught(Guard::UnknownRefusesFills, scope, ACKNOWLEDGED_STAYS, 10);
}

/// 3.4: the writer of the lost entry is still writing down the chain.
#[test]
fn without_3_4_waiting_unknown_is_filled_under_a_writer() {
    let guard = Guard::UnknownWaitsForLaterTerm;
    let scope = &Scope::forgetful_unit();
    caught(guard, scope, ACKNOWLEDGED_STAYS, 9);
}

/// 3.6; H22: a process that lost entries continues as if it had not restarted.
#[test]
fn without_3_6_a_restarted_unit_takes_junk_for_what_it_forgot() {
    let guard = Guard::RestartedWaitsForListing;
    let scope = &Scope::forgetful_unit();
    caught(guard, scope, ACKNOWLEDGED_STAYS, 6);
}

/// 3.6; H37: the restore arrives in a term that another proposer decided without it.
#[test]
#[ignore = "wide"]
fn without_3_6_decisions_a_restore_brings_back_what_was_appended_again() {
    caught(Guard::RestoreFollowsDecision, &Scope::race(), ONE_ENTRY, 13);
}

/// 3.6; H38: read at the tail, then lost with the unit that it was restored from.
#[test]
fn without_3_6_order_a_restored_entry_is_read_and_replaced() {
    let guard = Guard::RestoreHeadFirst;
    let scope = &Scope::restart_of_three();
    caught(guard, scope, ACKNOWLEDGED_STAYS, 16);
}

/// 3.6; H35: another unit still holds what the head forgot.
#[test]
fn without_3_6_questions_junk_replaces_what_another_unit_holds() {
    let guard = Guard::RestoreAsksEveryUnit;
    let scope = &Scope::forgetful_unit();
    caught(guard, scope, ACKNOWLEDGED_STAYS, 11);
}

/// 4.4; H8: an old token is used under the new layout.
#[test]
fn without_4_4_a_kept_token_is_acknowledged_above_the_end() {
    caught(Guard::TokenInOwnTerm, &Scope::term_change(), END_ABOVE, 7);
}

/// 4.4; H41: the segment start of the token's own term proves nothing.
#[test]
fn without_4_4_starts_an_append_is_done_twice() {
    caught(Guard::StartOfNextTerm, &Scope::term_change(), ONE_ENTRY, 9);
}

/// 5.4; H40: the tail that was removed without a seal.
#[test]
fn without_5_4_an_old_tail_denies_an_acknowledged_entry() {
    caught(Guard::AbsenceConfirmed, &Scope::term_change(), ABSENCE, 7);
}

/// 6.3; H4: an old write lands on a listed unit after the start was computed without it.
#[test]
fn without_6_3_seals_an_append_is_done_twice() {
    caught(Guard::ListedIsSealed, &Scope::race(), ONE_ENTRY, 16);
}

/// 6.3; H36: the unit that lost entries is the only one asked.
#[test]
fn without_6_3_completeness_a_restarted_unit_survives_alone() {
    let guard = Guard::SurvivorIsComplete;
    let scope = &Scope::forgetful_unit();
    caught(guard, scope, END_ABOVE, 7);
}

/// 6.3; H54: the unit with the older directory starts first.
#[test]
fn without_6_3_distrust_an_older_directory_takes_the_log_back() {
    let guard = Guard::KnownLossIsDistrusted;
    let scope = &Scope::older_directory();
    caught(guard, scope, END_ABOVE, 8);
}

/// 6.3; H76: the other units fail before the one with a loss has recovered.
#[test]
fn without_6_3_memory_a_unit_vouches_for_what_it_lost_earlier() {
    let scope = Scope {
        trust_restarted: true,
        ..Scope::forgetful_for_two_terms()
    };

    clean(Guards::ALL, scope.clone(), &[Event::AcknowledgedLost]);
    caught(Guard::LayoutRemembersLoss, &scope, ACKNOWLEDGED_STAYS, 14);
}

/// 6.3; H35: the last holder of a closed range is dropped in favour of a unit that does not know.
#[test]
fn without_6_3_waiting_the_last_holder_is_dropped() {
    let guard = Guard::ClosedKeepsIncomplete;
    let scope = &Scope::forgetful_for_two_terms();
    caught(guard, scope, ACKNOWLEDGED_STAYS, 14);
}

/// 6.4: the highest position held.
#[test]
fn without_6_4_entries_the_log_starts_again_below_them() {
    caught(Guard::StartAboveHeld, &Scope::term_change(), END_ABOVE, 6);
}

/// 6.4: the trim point.
#[test]
fn without_6_4_trims_the_log_starts_again_below_them() {
    caught(Guard::StartAboveTrim, &Scope::trims(), END_ABOVE, 7);
}

/// 6.4: the start of the term before; the spare of an empty segment holds nothing.
#[test]
fn without_6_4_starts_an_unwritten_segment_takes_the_log_back() {
    caught(Guard::StartAbovePrevious, &Scope::eviction(), END_ABOVE, 9);
}

/// 6.8; H15: copied before its resolution, a partial write is taken for a hole.
#[test]
fn without_6_8_resolving_a_copy_holds_junk_for_an_entry() {
    caught(
        Guard::CopyFollowsResolving,
        &Scope::healing(),
        AGREEMENT,
        13,
    );
}

/// 6.8; H15: listed before it holds the range, the unit denies acknowledged entries.
#[test]
fn without_6_8_wholeness_a_spare_denies_an_acknowledged_entry() {
    caught(Guard::ListedIsWhole, &Scope::healing(), ABSENCE, 9);
}

/// 6.8; H7, H14: an unacknowledged entry returns with its unit, at a position that was issued
/// again.
#[test]
fn without_6_8_emptiness_a_unit_that_left_brings_back_what_was_issued_again() {
    let scope = &Scope::leaver();
    caught(Guard::LeaverComesBackEmpty, scope, AGREEMENT, 13);
}

/// 3.3; H31: the evicted unit still accepts the old write; its successors do not.
#[test]
fn without_3_3_terms_an_evicted_units_late_write_goes_on_down_the_new_chain() {
    caught(Guard::WriteNeedsTerm, &Scope::healing(), END_ABOVE, 6);
}

/// 7.1; H6: after a second bootstrap in its term, the sequencer misses a token in flight.
#[test]
fn without_7_1_backpointers_miss_a_token_in_flight() {
    let guard = Guard::SequencerWaitsForTerm;
    let scope = &Scope::restarted_sequencer();
    caught(guard, scope, EXPECTED, 11);
}

/// 7.2; H4: the tails come from the one unit that did not have the entry yet.
#[test]
fn without_7_2_backpointers_miss_what_only_the_head_held() {
    let guard = Guard::BootstrapAsksEveryUnit;
    let scope = &Scope::forgetful_index();
    caught(guard, scope, EXPECTED, 14);
}

/// 7.3; H2: the old sequencer was not sealed.
#[test]
fn without_7_3_an_old_sequencer_answers_an_old_end() {
    caught(Guard::EndConfirmed, &Scope::term_change(), END_ABOVE, 7);
}

/// 8.1; H39: the unit that holds the stream's entry was silent during the bootstrap.
#[test]
fn without_8_1_silence_is_taken_for_the_start_of_a_stream() {
    let scope = &Scope::forgetful_with_two_writers();
    caught(Guard::BackpointersSayUnknown, scope, EXPECTED, 14);
}

// Rules that other rules cover: no property fails without them.

/// 4.4, 6.4: kept for their cost and clarity, not for safety.
#[test]
#[ignore = "wide"]
fn rules_that_others_cover_are_not_needed_for_safety() {
    for guard in [Guard::NextNotNewest, Guard::StartAboveCounter] {
        clean(Guards::without(guard), Scope::race(), &[]);
        clean(Guards::without(guard), Scope::eviction(), &[]);
        clean(
            Guards::without(guard),
            Scope::forgetful_for_two_terms(),
            &[],
        );
    }
    clean(
        Guards::without(Guard::JoinerKnowsSince),
        Scope::healing(),
        &[],
    );
}
