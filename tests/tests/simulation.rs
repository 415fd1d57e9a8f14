//! A fixed set of simulated runs for every change. `.ci/run` runs new seeds.

use std::time::Duration;

use tests::scenarios;
use tests::scenarios::machines::illness::{Course, Illness, play_course};
use tests::scenarios::machines::old_directories::play_fork_of_two;
use tests::scenarios::machines::second_fault::{Conditions, play_under};
use tests::scenarios::outages::{Outage, play_outage};
use tests::sim::{Level, Profile, Scenario, run};

/// Runs seeds `from..to` of a scenario.
fn hold(scenario: &str, profile: &str, from: u64, to: u64) {
    hold_on(Level::Calls, scenario, profile, from, to);
}

/// Runs `seeds` calm and as many mixed seeds, which together must meet all of `events`.
fn hold_and_meet(scenario: &str, seeds: u64, events: &[&str]) {
    let met = ["calm", "swarm"]
        .map(|profile| hold_on(Level::Calls, scenario, profile, 1, 1 + seeds))
        .concat();
    for event in events {
        assert!(met.contains(event), "no run of {scenario} met: {event}");
    }
}

/// Returns the events that the runs have met.
fn hold_on(level: Level, scenario: &str, profile: &str, from: u64, to: u64) -> Vec<&'static str> {
    let mut met = vec![];
    let play = scenarios::named(scenario).expect("a scenario of that name");
    let packets = match level {
        Level::Calls => "",
        Level::Packets => " --packets",
    };
    for seed in from..to {
        let outcome = run(seed, profile, level, play, false).expect("a profile of that name");
        assert!(
            outcome.violations.is_empty(),
            "{:#?}\nreplay: SIM_TRACE=1 cargo run --profile sim -p tests --bin sim -- \
             --scenario {scenario} --profile {profile}{packets} --seeds 1 --from {seed}",
            outcome.violations
        );
        met.extend(outcome.counters.into_keys());
    }
    met
}

/// N1, N2, N3: the simulated network keeps the promises of the real one.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn the_simulated_network_keeps_the_promises_of_the_real_one() {
    for profile in Profile::NAMES {
        hold("echo", profile, 1, 9);
    }
}

/// I1 to I10.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn the_log_keeps_its_invariants_while_everything_fails() {
    hold("append_read_seal_crash", "swarm", 1, 31);
}

/// I1 to I14, in one run: a build without optimisation simulates a hundred times as slowly.
#[test]
fn a_busy_cluster_keeps_its_invariants() {
    hold("busy", "swarm", 2, 3);
}

/// I1 to I14, in runs with hundreds of appends, two terms and five faults each.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn busy_clusters_keep_their_invariants_through_terms_and_faults() {
    hold("busy", "swarm", 1, 11);
}

/// N1 to N3, and everything that needs them, over real QUIC and TLS with lost, late and duplicated
/// packets.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn the_real_transport_carries_the_same_runs() {
    hold_on(Level::Packets, "echo", "network", 1, 4);
    for scenario in ["busy", "lost_unit", "transactions"] {
        hold_on(Level::Packets, scenario, "swarm", 1, 2);
    }
}

/// H2, H43; I5: the end of a replaced sequencer that some clients still reach.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_replaced_sequencer_tells_no_old_end() {
    hold("replaced_sequencer", "calm", 1, 31);
}

/// H5, H6; I5, I9: the counter is lost during appends, some of which arrive before a seal.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_term_that_begins_without_a_counter_loses_and_repeats_nothing() {
    hold("restarted_sequencer", "swarm", 1, 21);
}

/// I1 to I10, with one kind of fault at a time: with all at once, some failures hide others.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn the_log_keeps_its_invariants_under_each_kind_of_trouble() {
    for profile in ["calm", "network", "crash"] {
        hold("append_read_seal_crash", profile, 1, 9);
    }
}

/// I1 to I14; H4, H7, H14, H15, H27: units that fail permanently, their replacements, and units
/// that return.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn units_that_are_lost_are_replaced_and_nothing_is_lost_with_them() {
    for profile in Profile::NAMES {
        hold("lost_unit", profile, 1, 8);
    }
}

/// REWIND-1, FILE-12; I1 to I14, I21.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn rebooted_units_keep_their_records_and_agree_with_their_chains() {
    let events = ["unit returned with its records", "struck at a rewind"];
    hold_and_meet("rebooted_units", 6, &events);
}

/// PLACE-4, PLACE-5, STOP-1; I1 to I14, I24.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn machines_join_fail_and_leave_and_the_cluster_places_its_servers() {
    let events = ["machine joined", "machine left", "machine handed over"];
    hold_and_meet("machines", 6, &events);
}

/// I24. In this run the new units of one machine answer their seals too late, many times in a row.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn failed_placements_do_not_use_up_the_units_of_a_machine() {
    let seed = 72_219_999_242_746;
    hold("machines", "swarm", seed, seed + 1);
}

/// HISTORY-1 to HISTORY-3, PLACE-6; I1 to I14, I24, I25.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn machines_start_from_old_directories_and_spread_nothing() {
    let events = [
        "record of another history",
        "history set aside",
        "reboots overlapped",
    ];
    hold_and_meet("old_directories", 8, &events);
}

/// P3; I1 to I14, I24, I26.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_majority_of_the_machines_serves_while_the_others_are_away() {
    let events = [
        "all machines lost power",
        "an outdated machine made the majority",
        "all addresses changed",
        "layout server replaced",
    ];
    hold_and_meet("majority", 10, &events);
}

/// FILE-9; I1 to I14: units that were filled by copies relocate records, and are the source of
/// later copies.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn trims_of_copied_records_take_no_later_ones_along() {
    hold("late_trims", "calm", 1, 7);
    hold("late_trims", "swarm", 1, 4);
}

/// GC-11, SNAP-1, WIDE-3 to WIDE-5; I22.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn objects_and_their_transactions_stay_whole_while_their_streams_are_trimmed() {
    hold("trimmed_objects", "calm", 1, 5);
    hold("trimmed_objects", "swarm", 1, 11);
}

/// TXN-1, TXN-3, GC-11; I28.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn keys_records_and_offsets_agree_after_crashes_trims_restores_and_promotions() {
    hold_and_meet(
        "bank",
        6,
        &[
            "transfer from Rust",
            "transfer by steps",
            "transfer in JSON",
            "transfer through a feed",
            "transfer repeated",
            "consumer fenced",
            "producer fenced",
            "past state read",
            "stream trimmed by retention",
            "restored bank audited",
            "mirrored bank audited",
        ],
    );
}

/// LAG-1 to LAG-3; I29.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn replay_that_passes_own_writes_changes_no_state_and_no_outcome() {
    hold_and_meet(
        "passed_writes",
        6,
        &["list lagged", "call cancelled", "narrow copy", "wide copy"],
    );
}

/// WIDE-1, WIDE-2; I22.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn an_update_of_several_parts_takes_place_as_a_whole_or_not_at_all() {
    hold_and_meet(
        "large_updates",
        5,
        &[
            "large update committed",
            "large update unknown, and without effect",
        ],
    );
}

/// GC-12, GC-13, BACKUP-1, BACKUP-4; I21 to I23.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_backup_that_trims_overtake_restores_all_live_records_and_objects() {
    for scenario in ["backed_up_streams", "backed_up_objects"] {
        hold_and_meet(
            scenario,
            5,
            &[
                "backup killed",
                "continued backup overtaken by a trim",
                "tombstones restored",
            ],
        );
    }
}

/// BACKUP-1, BACKUP-5, ARCHIVE-2; I21 to I23.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn two_archivers_that_die_at_any_step_leave_an_archive_that_restores() {
    let events = ["archiver killed", "archive verified", "archive with a gap"];
    hold_and_meet("archived_streams", 5, &events);
}

/// TIER-1 to TIER-7, TIER-9; I30, I31.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn offloaded_records_survive_failing_machines_and_a_failing_store() {
    let events = [
        "offloaded records read",
        "archive not readable",
        "base archive taken over",
    ];
    hold_and_meet("tiered_streams", 4, &events);
}

/// P12; I1 to I14, I21.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn moved_segments_need_none_of_their_former_units() {
    hold_and_meet("moved_segments", 5, &["segments moved", "struck at a copy"]);
}

/// GC-1 to GC-9; I1 to I14, I21.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn units_collect_dead_records_and_no_others_through_crashes_and_heals() {
    hold("collection", "calm", 1, 9);
    hold("collection", "swarm", 1, 13);
}

/// I1 to I14, over wide links, while any region is lost and comes back.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_lost_region_takes_nothing_along() {
    for profile in ["calm", "swarm"] {
        hold("lost_region", profile, 1, 8);
    }
}

/// I1 to I16: a mirror takes over at any moment, with its source or without, and the source
/// follows.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_promoted_mirror_continues_the_log_of_its_source() {
    for profile in ["calm", "swarm"] {
        hold("mirrored", profile, 1, 12);
    }
}

/// H59, H61; I17: disks fail beyond the limits of the protocol.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn only_a_fault_destroys_the_last_copy_of_a_record() {
    hold("last_copies", "calm", 1, 101);
}

/// H54; I1 to I14: the whole cluster stops, one unit's disk is damaged, and the servers start in
/// any order.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_cluster_that_starts_again_loses_nothing_to_one_disk() {
    for profile in ["calm", "swarm"] {
        hold("stopped_cluster", profile, 1, 9);
    }
}

/// The caretaker acts on reports, ends leases and trims.
#[test]
fn a_caretaker_clears_what_a_dead_writer_has_left() {
    hold("leftovers", "calm", 1, 3);
}

/// H55: wall clocks are off by up to a hundred years, and no fresh data is deleted.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn wrong_clocks_delete_nothing_that_is_fresh() {
    hold("wrong_clocks", "calm", 1, 21);
}

/// H57; I1 to I14: a writer invents positions and ends, and the appends of the others get through.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_hostile_writer_blocks_no_other_client() {
    hold("hostile_writer", "calm", 1, 5);
}

/// H19, H20, H21; A3: one failure, twenty proposers, ten seconds, five terms.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn twenty_proposers_that_die_at_any_step_come_to_one_layout() {
    for profile in ["calm", "swarm"] {
        hold("duelling_proposers", profile, 1, 31);
    }
}

/// I4, O2 to O9, X1 to X4: reads and outcomes of transactions agree with a replay of the log.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn transactions_over_maps_are_what_a_replay_makes_of_them() {
    // Without faults a run does ten times as much, and meets less.
    hold("transactions", "calm", 2, 4);
    for profile in ["network", "crash", "swarm"] {
        hold("transactions", profile, 1, 5);
    }
}

/// H29: the report of one client alone removes no server.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_client_that_is_cut_off_alone_has_no_server_removed() {
    hold("cut_client", "calm", 1, 13);
}

/// An interrupted restore can be resumed, and nothing is taken for a hole meanwhile.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_cluster_that_begins_with_a_backup_has_all_of_it() {
    for profile in ["calm", "swarm", "crash"] {
        hold("from_backup", profile, 1, 13);
    }
}

/// I9, I12: an operator's changes move no position.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn changes_by_an_admin_move_no_position() {
    for profile in ["calm", "swarm", "crash"] {
        hold("admin_changes", profile, 1, 8);
    }
}

/// Runs one kind of outage in one write mode, which the parity of its seeds selects.
fn outlives(play: Scenario, first_seed: u64) {
    outlives_in_runs(play, first_seed, 6);
}

/// Only a few of these runs leave a gap in the records of the resume, too, so it takes more.
fn outlives_partial_batches(first_seed: u64) {
    outlives_in_runs(
        |world, _| play_outage(world, Outage::PartialBatch),
        first_seed,
        30,
    );
}

fn outlives_in_runs(play: Scenario, first_seed: u64, runs: usize) {
    for seed in (first_seed..).step_by(2).take(runs) {
        let outcome = run(seed, "calm", Level::Calls, play, false).expect("a profile of that name");
        assert!(
            outcome.violations.is_empty(),
            "seed {seed}: {:#?}",
            outcome.violations
        );
    }
}

const HEAD_TO_TAIL: u64 = 1;
const PARALLEL: u64 = 2;

/// H62; I3.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn no_record_is_resumed_twice_head_to_tail() {
    outlives_partial_batches(HEAD_TO_TAIL);
}

/// H62; I3.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn no_record_is_resumed_twice_in_parallel() {
    outlives_partial_batches(PARALLEL);
}

/// H63; I18.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn no_single_copy_is_acknowledged_head_to_tail() {
    outlives(
        |world, _| play_outage(world, Outage::TwoUnitsDie),
        HEAD_TO_TAIL,
    );
}

/// H63; I18.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn no_single_copy_is_acknowledged_in_parallel() {
    outlives(|world, _| play_outage(world, Outage::TwoUnitsDie), PARALLEL);
}

/// H64; I2, I20.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn an_older_machine_loses_nothing_head_to_tail() {
    outlives(
        |world, _| play_outage(world, Outage::OlderMachine),
        HEAD_TO_TAIL,
    );
}

/// H64; I2, I20.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn an_older_machine_loses_nothing_in_parallel() {
    outlives(
        |world, _| play_outage(world, Outage::OlderMachine),
        PARALLEL,
    );
}

/// H65; I19.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn the_sources_of_a_copy_serve_again_head_to_tail() {
    outlives(
        |world, _| play_outage(world, Outage::SourcesDie),
        HEAD_TO_TAIL,
    );
}

/// H65; I19.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn the_sources_of_a_copy_serve_again_in_parallel() {
    outlives(|world, _| play_outage(world, Outage::SourcesDie), PARALLEL);
}

/// H66; I19, P11.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_pause_is_no_outage_head_to_tail() {
    outlives(|world, _| play_outage(world, Outage::Pause), HEAD_TO_TAIL);
}

/// H66; I19, P11.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_pause_is_no_outage_in_parallel() {
    outlives(|world, _| play_outage(world, Outage::Pause), PARALLEL);
}

/// H66; I19.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_removed_unit_returns_when_needed_head_to_tail() {
    outlives(
        |world, _| play_outage(world, Outage::OneAfterAnother),
        HEAD_TO_TAIL,
    );
}

/// H66; I19.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_removed_unit_returns_when_needed_in_parallel() {
    outlives(
        |world, _| play_outage(world, Outage::OneAfterAnother),
        PARALLEL,
    );
}

/// H67.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_slow_unit_is_replaced_head_to_tail() {
    outlives(
        |world, _| play_outage(world, Outage::SlowDisk),
        HEAD_TO_TAIL,
    );
}

/// H67.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_slow_unit_is_replaced_in_parallel() {
    outlives(|world, _| play_outage(world, Outage::SlowDisk), PARALLEL);
}

/// H77; I27.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_slow_disk_holds_up_no_other_machine() {
    outlives_in_runs(
        |world, _| play_course(world, Course::Recovery(Illness::SlowDisk)),
        1,
        3,
    );
}

/// H77; I27.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_machine_that_stutters_holds_up_no_other_machine() {
    outlives_in_runs(
        |world, _| play_course(world, Course::Recovery(Illness::Stutter)),
        1,
        3,
    );
}

/// H77; I27.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_full_disk_holds_up_no_other_machine() {
    outlives_in_runs(
        |world, _| play_course(world, Course::Recovery(Illness::FullDisk)),
        1,
        3,
    );
}

/// H77; I27.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_broken_link_holds_up_no_other_machine() {
    outlives_in_runs(
        |world, _| play_course(world, Course::Recovery(Illness::BrokenLink)),
        1,
        3,
    );
}

/// EJECT-3.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn an_ejected_machine_returns_when_it_is_needed() {
    for play in [
        |world, _| play_course(world, Course::SecondFailure(Illness::SlowDisk)),
        |world, _| play_course(world, Course::SecondFailure(Illness::BrokenLink)),
    ] {
        outlives(play, 1);
    }
}

/// EJECT-4.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_machine_that_is_ill_every_other_minute_stays_out() {
    outlives_in_runs(|world, _| play_course(world, Course::Flapping), 1, 1);
}

/// EJECT-1. The hour has two halves, since no run may last that long.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn an_hour_of_jitter_and_overload_ejects_no_machine() {
    outlives_in_runs(|world, _| play_course(world, Course::Overload(30)), 1, 2);
}

/// H77; I27.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn an_overload_does_not_hide_a_very_slow_disk_after_it() {
    outlives_in_runs(
        |world, _| play_course(world, Course::SlowDiskAfterOverload),
        1,
        2,
    );
}

/// 6.8b.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_machine_that_has_crashed_often_soon_has_its_copies_again() {
    outlives_in_runs(|world, _| play_course(world, Course::Crashes), 1, 3);
}

/// I32. Regression: all five caretakers compared each unit, and the units returned one by one.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn one_caretaker_returns_the_units_of_two_machines() {
    const CONDITIONS: Conditions = Conditions {
        machines: 5,
        delay_max: Duration::from_millis(5),
        sync_time: Duration::from_millis(100),
        forbids_races: true,
    };
    outlives_in_runs(|world, _| play_under(world, CONDITIONS), 1, 2);
}

/// I32.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_caretaker_steps_in_for_one_that_cannot_reach_a_unit() {
    hold_and_meet("takeover", 3, &["caretaker stepped in"]);
}

/// H66; I1 to I10, I26.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn two_of_three_slow_machines_serve_whatever_faults_came_before() {
    let met = hold_on(Level::Calls, "repeated_faults", "calm", 1, 7);
    assert!(met.contains(&"second with an append"));
}

/// H77: separate servers, without a spare.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_unit_or_sequencer_that_stutters_is_left_out() {
    for first_seed in [HEAD_TO_TAIL, PARALLEL] {
        outlives(|world, _| play_outage(world, Outage::Stutter), first_seed);
    }
}

/// H78; I24.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn a_machine_with_another_history_takes_no_unit_of_the_cluster() {
    outlives_in_runs(play_fork_of_two, 1, 10);
}
