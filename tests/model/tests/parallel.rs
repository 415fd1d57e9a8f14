//! Parallel writes: clean with every rule in force, and
//! broken without any one of them. `PAR` numbers are those of the rules in docs/design/protocol.md.
//!
//! Source: Howard and others, *Flexible Paxos* (OPODIS '16).

mod exploring;

use std::time::Duration;

use exploring::{caught, clean, expect_no_failure, explore};
use model::Milonga;
use model::guard::{Guard, Guards};
use model::property::{
    ABSENCE, ACKNOWLEDGED_STAYS, AGREEMENT, END_ABOVE, EXPECTED, HELD, ONE_ENTRY, ONE_VALUE,
};
use model::scope::Scope;
use model::witness::Event;
use stateright::{Checker, HasDiscoveries, Model, UniformChooser};

// With every rule in force.

/// PAR-1 to PAR-8: a writer, its resolvers and a term change.
#[test]
fn an_append_reaches_all_units_at_once() {
    let events = [
        Event::WriterFenced,
        Event::RecordCompleted,
        Event::JunkAgreed,
        Event::StaleTokenNotAppended,
    ];
    clean(Guards::ALL, Scope::parallel(), &events);
    clean(Guards::ALL, Scope::parallel_of_three(), &events);
}

/// PAR-2, PAR-7: a term may end between the records of a slice.
#[test]
fn a_slice_can_be_appended_in_parts() {
    let events = [Event::WriterFenced, Event::SlicePartlyAppended];
    clean(Guards::ALL, Scope::parallel_slice(), &events);
}

/// PAR-3, PAR-6, PAR-10: fences end with the process, and the term goes on without it.
#[test]
fn a_restarted_unit_needs_no_fences() {
    let events = [
        Event::AcknowledgedLost,
        Event::RestartedListed,
        Event::RecordCompleted,
    ];
    clean(Guards::ALL, Scope::parallel_restart(), &events);
    clean(Guards::ALL, Scope::parallel_index(), &events);
}

/// PAR-11: the append is proven absent if all units refused it, and resolved otherwise.
#[test]
fn a_full_unit_refuses_and_others_may_have_the_record() {
    let events = [Event::NoRoomAnywhere, Event::RecordCompleted];
    clean(Guards::ALL, Scope::parallel_full(), &events);
}

/// PAR-10: trims and copies follow the same rules in both modes.
#[test]
fn trims_and_copies_follow_what_all_units_hold() {
    clean(Guards::ALL, Scope::parallel_trims(), &[]);
    let events = [Event::SpareListed, Event::Copied, Event::CopyAlone];
    clean(Guards::ALL, Scope::parallel_healing(), &events);
}

/// PAR-5: its fill is refused, its completions do no harm.
#[test]
fn a_head_to_tail_client_cannot_fill_what_it_did_not_fence() {
    clean(Guards::ALL, Scope::parallel_with_head_to_tail_client(), &[]);
}

/// PAR-12, PAR-13: resolvers of both kinds, then a term that switches, on or off.
#[test]
fn old_and_new_clients_can_mix_until_a_term_switches() {
    let events = [Event::WriterFenced, Event::JunkAgreed, Event::HoleFilled];
    clean(Guards::ALL, Scope::mixed(), &events);
    clean(Guards::ALL, Scope::mixed_of_three(), &[Event::WriterFenced]);
    clean(Guards::ALL, Scope::switched_on(), &[Event::WriterFenced]);
    clean(Guards::ALL, Scope::switched_off(), &[Event::WriterFenced]);
}

// Wide explorations, each in its own test, since one takes minutes and gigabytes.

/// Steps of each wide exploration, which bounds its memory.
const WIDE_STEPS_MAX: usize = 24_000_000;

fn wide(scope: Scope) {
    explore(Guards::ALL, scope, &[], WIDE_STEPS_MAX);
}

/// Random walks prove nothing, but go deeper than any complete exploration.
#[test]
#[ignore = "wide"]
fn wide_walks_through_everything() {
    let slices = Scope {
        slice: 2,
        ..Scope::everything()
    };
    for scope in [Scope::everything(), slices, Scope::everything_switched()] {
        let checker = Milonga::new(scope, Guards::ALL)
            .checker()
            .threads(2)
            .timeout(Duration::from_secs(30))
            .finish_when(HasDiscoveries::AnyFailures)
            .spawn_simulation(1, UniformChooser)
            .join();
        expect_no_failure(&checker);
        println!(
            "{} steps, at most {} deep",
            checker.state_count(),
            checker.max_depth()
        );
    }
}

#[test]
#[ignore = "wide"]
fn wide_restart() {
    wide(Scope::wide_restart());
}

#[test]
#[ignore = "wide"]
fn wide_older_directory() {
    wide(Scope::wide_older_directory());
}

#[test]
#[ignore = "wide"]
fn wide_race() {
    wide(Scope::wide_race());
}

#[test]
#[ignore = "wide"]
fn wide_head_to_tail_client() {
    wide(Scope::wide_head_to_tail_client());
}

#[test]
#[ignore = "wide"]
fn wide_mixed() {
    wide(Scope::wide_mixed());
}

#[test]
#[ignore = "wide"]
fn wide_switched_on() {
    wide(Scope::wide_switched_on());
}

#[test]
#[ignore = "wide"]
fn wide_switched_twice() {
    wide(Scope::wide_switched_twice());
}

#[test]
#[ignore = "wide"]
fn wide_healing() {
    wide(Scope::wide_healing());
}

#[test]
#[ignore = "wide"]
fn wide_survivor() {
    wide(Scope::wide_survivor());
}

#[test]
#[ignore = "wide"]
fn wide_slices() {
    wide(Scope::wide_slices());
}

#[test]
#[ignore = "wide"]
fn wide_three_units() {
    wide(Scope::wide_three_units());
}

// Without one rule.

/// PAR-1: the append was acknowledged by two of three units, and the third makes the next term.
#[test]
fn without_par_1_waiting_the_next_term_does_not_know_the_append() {
    let scope = &Scope::parallel_of_three();
    caught(Guard::AcknowledgedByAll, scope, END_ABOVE, 6);
}

/// PAR-2: one record is stored, and the junk in place of the other one seems to prove both absent.
#[test]
fn without_par_2_slices_half_an_append_is_done_twice() {
    caught(Guard::SliceIsWhole, &Scope::parallel_slice(), ONE_ENTRY, 13);
}

/// PAR-3: the record arrives after the unit has answered that it holds nothing.
#[test]
fn without_par_3_fences_a_record_arrives_behind_the_answer() {
    caught(Guard::FenceBindsWriter, &Scope::parallel(), AGREEMENT, 5);
}

/// PAR-3; H18: the unit had admitted the record, which waited for its sync.
#[test]
fn without_par_3_order_a_fence_overtakes_a_record() {
    caught(Guard::FenceBehindWrites, &Scope::parallel(), AGREEMENT, 5);
}

/// PAR-4: the head decides, while only the other unit has the record.
#[test]
fn without_par_4_questions_the_head_fills_what_another_unit_holds() {
    caught(Guard::FillAsksBelowHead, &Scope::parallel(), AGREEMENT, 4);
}

/// PAR-4: two of three units hold nothing.
#[test]
fn without_par_4_waiting_the_last_unit_has_the_record() {
    let scope = &Scope::parallel_of_three();
    caught(Guard::FillWaitsForLast, scope, AGREEMENT, 5);
}

/// PAR-5: a client that ignores the write mode fills a position at the head.
#[test]
fn without_par_5_fences_a_head_to_tail_client_fills_at_the_head_alone() {
    let scope = &Scope::parallel_with_head_to_tail_client();
    caught(Guard::FillNeedsFence, scope, AGREEMENT, 4);
}

/// PAR-5: the same, after a resolver has fenced the head and before it has asked the other unit.
#[test]
fn without_par_5_kinds_a_head_to_tail_client_uses_the_fence_of_another() {
    let scope = &Scope::parallel_with_head_to_tail_client();
    caught(Guard::FillDecidesNothing, scope, AGREEMENT, 5);
}

/// PAR-7: a resolver copied one record of the slice, and the next term begins between the two.
#[test]
fn without_par_7_a_slice_is_judged_by_one_of_its_records() {
    caught(
        Guard::RecordsJudgedAlone,
        &Scope::parallel_slice(),
        ONE_ENTRY,
        10,
    );
}

/// PAR-8: a read of the tail alone. The tail was removed unsealed, and its position was issued
/// again.
#[test]
fn without_par_8_a_removed_tail_answers_alone() {
    caught(Guard::ReadAsksEveryUnit, &Scope::parallel(), ONE_VALUE, 10);
}

/// PAR-8: two of three units hold the record, and the third makes the next term.
#[test]
fn without_par_8_waiting_a_record_is_read_and_lost() {
    caught(
        Guard::ReadWaitsForLast,
        &Scope::parallel_of_three(),
        ONE_VALUE,
        11,
    );
}

/// PAR-9: the tail's watermark, as with head-to-tail writes.
#[test]
fn without_par_9_a_watermark_speaks_for_units_that_were_not_asked() {
    let scope = &Scope::parallel();
    caught(Guard::WatermarkOverAllUnits, scope, ONE_VALUE, 10);
}

/// PAR-9: an old reader takes a new watermark to a removed unit, which holds what was lost.
#[test]
fn without_par_9_terms_a_watermark_vouches_for_a_removed_unit() {
    caught(Guard::WatermarkOfTerm, &Scope::parallel(), ONE_VALUE, 10);
}

/// PAR-10, 6.4: only the unit below the head holds the record.
#[test]
fn without_par_10_the_log_starts_again_below_what_followers_hold() {
    caught(Guard::StartAboveFollowers, &Scope::parallel(), END_ABOVE, 8);
}

/// PAR-11: both units refused the record, and one of them receives it again.
#[test]
fn without_par_11_a_refused_write_arrives_after_all() {
    caught(Guard::RefusalIsFinal, &Scope::parallel_full(), ONE_ENTRY, 9);
}

/// PAR-12: the tail got a completion before the middle did, and an old reader believes it.
#[test]
fn without_par_12_an_old_reader_sees_what_the_next_chain_lacks() {
    let guard = Guard::ResolveInOrder;
    caught(guard, &Scope::mixed_of_three(), ONE_VALUE, 9);
    caught(guard, &Scope::switched_on(), ONE_VALUE, 11);
}

/// PAR-13: in a closed segment the head lacks what the other unit holds, and fills it.
#[test]
fn without_par_13_head_to_tail_rules_come_back_for_parallel_segments() {
    let scope = &Scope::switched_off();
    caught(Guard::SegmentKeepsMode, scope, AGREEMENT, 8);
}

/// 3.6: fences are kept in memory, so a restarted unit must not go on in its term.
#[test]
fn without_3_6_a_restarted_unit_forgets_its_fences() {
    caught(
        Guard::RestartedWaitsForListing,
        &Scope::parallel_restart(),
        AGREEMENT,
        6,
    );
}

/// 4.4; H41: any later term is taken for a proof that the append is absent.
#[test]
fn without_4_4_a_parallel_append_is_done_twice() {
    caught(Guard::StartOfNextTerm, &Scope::parallel(), ONE_ENTRY, 13);
}

/// PAR-10: the other rules on terms, units and copies are needed in both modes.
#[test]
fn the_other_rules_stay_in_force() {
    let restart = Scope::parallel_restart();
    let restart_for_two_terms = Scope::parallel_restart_for_two_terms();
    let sequencer = Scope {
        sequencer_restarts: 1,
        ..Scope::parallel_race()
    };
    let leaver = Scope {
        spares: 0,
        terms: 4,
        ..Scope::parallel_healing()
    };
    let rows = [
        (Guard::WriteNeedsTerm, Scope::parallel(), END_ABOVE, 6),
        (Guard::ReadChecksEntryTerm, Scope::parallel(), ONE_VALUE, 10),
        (
            Guard::RequestNamesIncarnation,
            restart.clone(),
            AGREEMENT,
            7,
        ),
        (
            Guard::UnwrittenNeedsTerm,
            restart_for_two_terms.clone(),
            ABSENCE,
            8,
        ),
        (Guard::UnknownIsNotUnwritten, restart.clone(), ABSENCE, 8),
        (
            Guard::UnknownWaitsForLaterTerm,
            restart.clone(),
            ACKNOWLEDGED_STAYS,
            10,
        ),
        (Guard::RestoreAsksEveryUnit, Scope::parallel(), AGREEMENT, 7),
        (Guard::AbsenceConfirmed, Scope::parallel(), ABSENCE, 5),
        (Guard::ListedIsSealed, Scope::parallel(), AGREEMENT, 10),
        (Guard::SurvivorIsComplete, restart, END_ABOVE, 7),
        (
            Guard::ClosedKeepsIncomplete,
            restart_for_two_terms.clone(),
            HELD,
            9,
        ),
        (Guard::StartAboveHeld, Scope::parallel(), END_ABOVE, 6),
        (Guard::StartAboveTrim, Scope::parallel_trims(), END_ABOVE, 7),
        (
            Guard::StartAbovePrevious,
            restart_for_two_terms,
            END_ABOVE,
            10,
        ),
        (
            Guard::CopyFollowsResolving,
            Scope::parallel_healing(),
            AGREEMENT,
            13,
        ),
        (Guard::ListedIsWhole, Scope::parallel_healing(), ABSENCE, 9),
        (
            Guard::BootstrapAsksEveryUnit,
            Scope::parallel_race(),
            EXPECTED,
            13,
        ),
        (Guard::EndConfirmed, Scope::parallel(), END_ABOVE, 7),
        (
            Guard::RestoreFollowsDecision,
            Scope::wide_race(),
            END_ABOVE,
            8,
        ),
        (
            Guard::KnownLossIsDistrusted,
            Scope::wide_older_directory(),
            HELD,
            7,
        ),
        (Guard::LeaverComesBackEmpty, leaver, ONE_VALUE, 11),
        (Guard::SequencerWaitsForTerm, sequencer, END_ABOVE, 5),
    ];
    for (guard, scope, property, steps) in rows {
        caught(guard, &scope, property, steps);
    }
}

/// 3.4: resolvers ask all units anyway, so nothing depends on a refusal at unknown positions.
#[test]
fn unknown_positions_need_no_refusal() {
    let guards = Guards::without(Guard::UnknownRefusesFills);
    clean(guards, Scope::parallel_restart(), &[]);
}
