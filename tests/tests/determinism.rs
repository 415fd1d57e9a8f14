//! Determinism of the simulator: a seed gives the same trace in every process.

use std::process::Command;

/// Runs the simulator in another process and returns its output.
fn simulate(scenario: &str, from: u64, seeds: u64, level: &[&str], trace: bool) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    command.args(["--scenario", scenario, "--hashes", "--from"]);
    command.args([from.to_string(), "--seeds".to_owned(), seeds.to_string()]);
    command.args(level);
    command.env("SIM_TRACE", if trace { "1" } else { "0" });
    let output = command.output().expect("the simulator was built and runs");
    String::from_utf8(output.stdout).expect("it prints text")
}

/// SIM-1: without it, a seed would not reproduce the failure that it found.
#[test]
#[ignore = "minutes without optimisation: `cargo test --profile sim -p tests -- --include-ignored`"]
fn the_same_seed_gives_the_same_trace_in_two_processes() {
    for scenario in tests::scenarios::names() {
        repeats(scenario, 2, 1, &[]);
    }
    for scenario in ["echo", "transactions", "restarted_sequencer"] {
        repeats(scenario, 2, 1, &["--packets"]);
    }
}

fn repeats(scenario: &str, from: u64, seeds: u64, level: &[&str]) {
    let once = |trace| simulate(scenario, from, seeds, level, trace);
    let first = once(false);
    let second = once(false);
    if first == second {
        assert!(first.contains("hash"), "{first}");
        return;
    }
    let first = once(true);
    let second = once(true);
    let differing = first
        .lines()
        .zip(second.lines())
        .enumerate()
        .find(|(_, (one, other))| one != other);
    panic!("{scenario} {level:?}: the traces part at {differing:?}");
}

/// SIM-1: a hash that is the same for every seed would prove nothing.
#[test]
fn different_seeds_give_different_traces() {
    let printed = simulate("echo", 1, 8, &[], false);
    let hashes: std::collections::BTreeSet<&str> = printed
        .lines()
        .filter_map(|line| line.split("hash ").nth(1))
        .collect();

    assert_eq!(hashes.len(), 8, "{printed}");
}
