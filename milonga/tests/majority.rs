//! A majority of the machines serves without an operator (6.3). The simulator's scenario `majority`
//! has these faults in many orders, and checks how long they stop the cluster.

use std::path::Path;
use std::process::Command;

use rustix::process::Signal;

use crate::old_directories::replace;
use crate::support::fleet::Fleet;
use crate::support::load::{Load, Wait, connect};
use crate::support::tools::skip;

/// The second time, only machine 2 has the newest records.
#[tokio::test]
async fn any_two_machines_serve_after_all_were_killed() {
    for writes in ["writes=parallel", "writes=chain"] {
        let mut fleet = Fleet::of(3);
        fleet.run(1, &["cluster", "set", writes]).done();
        fleet.check(1);
        let file = fleet.dir(2).join("milonga.toml");
        let load = Load::start(&file, 2);
        load.goes_on(20).await;

        for returning in [[1, 2], [2, 3]] {
            restart(&mut fleet, &returning);
            load.goes_on(20).await;
        }

        load.stop().is_in(&connect(&file)).await;
    }
}

/// H64: nothing shows that machine 1 is older, and machine 2 has missed the same terms.
#[tokio::test]
async fn machines_that_have_rebooted_wait_for_the_one_with_the_newest_records() {
    let probe = Command::new("unshare").args(["--mount", "true"]).output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        return skip("no mount namespaces; run as root");
    }
    let mut fleet = Fleet::of(3);
    fleet.check(1);
    let (first, copy) = (fleet.dir(1), fleet.path("copy"));
    fleet.processes().clear();
    replace(&first, Path::new(&copy));
    restart(&mut fleet, &[1, 3]);
    fleet.run(1, &["log", "append", "second"]).done();

    fleet.processes().clear();
    replace(Path::new(&copy), &first);
    let boot_id = fleet.path("boot_id");
    std::fs::write(&boot_id, "00000000-0000-4000-8000-000000000000\n").unwrap();
    fleet.boot_id = Some(boot_id.into());
    restart(&mut fleet, &[1, 2]);

    await_issue(&fleet, "heal --trust-restarted").await;
    fleet.start(3, &[]);
    fleet.check(2);
    let records = fleet.run(2, &["log", "read", "0.."]).done().out;
    assert!(records.contains("second"), "{records}");
}

/// H54: the copy is older than the term that its layout server knows.
#[tokio::test]
async fn a_unit_that_is_known_to_be_behind_does_not_continue_alone() {
    let mut fleet = Fleet::of(3);
    fleet.check(1);
    let (unit, copy) = (fleet.dir(2).join("unit-1"), fleet.path("copy"));
    fleet.stop(3, Signal::TERM);
    fleet.stop(2, Signal::KILL);
    replace(&unit, Path::new(&copy));
    fleet.start(2, &[]);
    fleet.run(1, &["log", "append", "second"]).done();

    fleet.processes().clear();
    replace(Path::new(&copy), &unit);
    restart(&mut fleet, &[2, 3]);

    await_issue(&fleet, "waits: node-2.unit-1").await;
    fleet
        .run(2, &["cluster", "heal", "--trust-restarted"])
        .refused(3, &["node-1.unit-1"]);
    fleet.start(1, &[]);
    fleet.check(2);
    assert!(
        fleet
            .run(2, &["log", "read", "0.."])
            .done()
            .out
            .contains("second")
    );
}

/// H59: the others cannot prove that they never had the record.
#[tokio::test]
async fn a_late_machine_keeps_the_records_that_the_majority_lacks() {
    let mut fleet = Fleet::of(3);
    fleet.check(1);
    let file = fleet.dir(1).join("milonga.toml");
    let log = connect(&file);
    log.append("second").await.unwrap();
    fleet.signal(2, Signal::STOP);
    fleet.signal(3, Signal::STOP);
    log.with_deadline(std::time::Duration::from_secs(3))
        .append("lonely")
        .await
        .unwrap_err();
    drop(log);

    restart(&mut fleet, &[2, 3]);
    fleet.run(2, &["log", "append", "third"]).done();
    fleet.start(1, &[]);

    await_issue(&fleet, "set-aside: node-1.unit-1").await;

    // Its new unit makes it ready, also while the chain is short.
    fleet.stop(3, Signal::TERM);
    fleet.start(1, &[]);
    fleet.start(3, &[]);

    let unit = format!("{}/unit-1", fleet.address(1));
    fleet
        .run(2, &["cluster", "reset-unit", &unit, "--append"])
        .done();
    fleet.check(2);
    assert!(
        fleet
            .run(2, &["log", "read", "0.."])
            .done()
            .out
            .contains("lonely")
    );
}

#[tokio::test]
async fn a_damaged_layout_server_is_replaced_and_votes_again() {
    let mut fleet = Fleet::of(3);
    fleet.check(1);
    // It notes its peers once a second, and keeps its layout server unless it knows of two.
    Wait::until("the first machine knows the third", || {
        let file = std::fs::read_to_string(fleet.dir(1).join("milonga.toml"));
        file.unwrap().contains(&fleet.address(3))
    })
    .await;

    fleet.stop(1, Signal::KILL);
    for file in std::fs::read_dir(fleet.dir(1).join("layout")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 1;
        }
        std::fs::write(path, bytes).unwrap();
    }

    fleet.start(1, &[]);
    fleet.check(1);
    fleet.stop(2, Signal::KILL);

    fleet.run(1, &["log", "append", "second"]).done();
    assert!(fleet.dir(1).join("damaged/1/layout").exists());
}

#[test]
fn machines_find_each_other_at_new_addresses() {
    let mut fleet = Fleet::of(3);
    fleet.check(1);
    fleet.processes().clear();
    let peers = [11, 12, 13].map(|at| fleet.address(at));

    for together in [&[2, 3][..], &[1]] {
        for &machine in together {
            fleet.spawn(machine, 10 + machine, &["--peers", &peers.join(",")]);
        }
        for &machine in together {
            fleet.await_ready(machine);
        }
    }

    fleet.check(1);
    assert_eq!(fleet.list(2, "address"), peers);
}

/// Kills all machines, and starts these without waiting.
fn restart(fleet: &mut Fleet, machines: &[usize]) {
    fleet.processes().clear();
    for &machine in machines {
        fleet.spawn(machine, machine, &[]);
    }
}

async fn await_issue(fleet: &Fleet, text: &str) {
    Wait::until(text, || {
        fleet.run(2, &["cluster", "status"]).out.contains(text)
    })
    .await;
}
