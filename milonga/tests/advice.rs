//! The commands that `cluster status` advises after a permanent loss of units work as printed.

use crate::support::Cluster;

/// Stops the servers that make terms, then `dead` and `restarted`, and starts all but `dead` again.
/// Before that, both chains get records, and `commands` run.
fn after_a_full_stop(commands: &[&str], dead: &[&str], restarted: &[&str]) -> Cluster {
    let small = [
        "--layout-servers",
        "1",
        "--standbys",
        "0",
        "--replicas",
        "2",
    ];
    let dev = Cluster::separate(&[&small[..], &["--spares", "2"]].concat());
    dev.run(&["cluster", "set", "trust-restarted=never"]).done();
    let lines = "a line\n".repeat(600);
    dev.feed(&["log", "append", "--lines", "-"], lines.as_bytes())
        .done();
    for command in commands {
        dev.run(&command.split(' ').collect::<Vec<_>>()).done();
    }
    for server in ["layout-1"].iter().chain(dead).chain(restarted) {
        dev.tell("stop", server, &["--kill"]).done();
    }
    for server in restarted.iter().chain(&["layout-1"]) {
        dev.tell("restart", server, &[]).done();
    }
    dev
}

/// The arguments of the command in the fix of the first issue with `code`, without `--plan`.
fn advised(dev: &Cluster, code: &str) -> Vec<String> {
    let status = dev.run(&["cluster", "status", "-o", "json"]).json();
    let issue = status["issues"]
        .as_array()
        .unwrap()
        .iter()
        .find(|issue| issue["code"] == code);
    let fix = issue.unwrap_or_else(|| panic!("{status}"))["fix"].as_str();
    let words = fix
        .unwrap()
        .split('`')
        .nth(1)
        .unwrap()
        .split(' ')
        .skip(1)
        .filter(|word| *word != "--plan");
    let new = [dev.address("unit-5"), dev.address("unit-6")].join(",");
    words
        .map(|it| it.replace("ADDRESS,ADDRESS", &new))
        .collect()
}

fn follow_advice(dev: &Cluster, code: &str) {
    let command = advised(dev, code);
    dev.run(&command.iter().map(String::as_str).collect::<Vec<_>>())
        .done();
    dev.run(&["log", "append", "it goes on"]).done();
    dev.run(&["log", "read", "0.."]).done();
}

/// Regression: each issue named the units of its own chain, and each command blamed the other one.
#[test]
fn one_command_ends_the_wait_of_two_chains() {
    let dead = ["unit-2", "unit-4"];
    let restarted = ["unit-1", "unit-3"];
    let dev = after_a_full_stop(&[], &dead, &restarted);

    follow_advice(&dev, "waits");
}

#[test]
fn one_command_gives_up_a_chain_while_another_waits() {
    let dead = ["unit-2", "unit-3", "unit-4"];
    let dev = after_a_full_stop(&[], &dead, &["unit-1"]);

    follow_advice(&dev, "chain-down");
}

/// The spares are taken out of the layout, to serve as new units.
#[test]
fn without_spares_new_units_replace_a_chain_that_waits_and_one_that_is_down() {
    let remove = ["cluster remove spare unit-5", "cluster remove spare unit-6"];
    let dev = after_a_full_stop(&remove, &["unit-2", "unit-3", "unit-4"], &["unit-1"]);

    follow_advice(&dev, "waits");
}

/// Regression: its units were only `silent`, with advice that was refused.
#[test]
fn a_closed_chain_that_is_down_is_unreachable() {
    let remove = "cluster remove chain 1";
    let dead = ["unit-3", "unit-4"];
    let dev = after_a_full_stop(&[remove], &dead, &[]);

    follow_advice(&dev, "unreachable");
}
