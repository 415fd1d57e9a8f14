//! The promise of docs/releases.md: this build carries on with the directories, backups and
//! archives of every release, and shares a cluster with the last one.

mod samples;

use std::path::Path;
use std::process::Command;

use milonga_certs::Validity;
use milonga_host::Clock;
use milonga_wire::FeatureLevel;
use rustix::process::Signal;
use serde_json::{Value, json};

use self::samples::{Answers, ETCD_PORT, KAFKA_PORT, SampleClient};
use crate::archive::await_note_of_offload;
use crate::support::fleet::Fleet;
use crate::support::load::{Load, connect};
use crate::support::{Ran, THIS_BUILD, command_of, golden, other_build};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// With `MILONGA_WRITE_GOLDEN=NAME`, this first adds the folder `NAME`. This build writes it, or
/// the program in `MILONGA_OTHER_BUILD`.
#[tokio::test]
async fn the_files_of_each_release_give_the_same_answers() {
    if let Some(name) = std::env::var_os("MILONGA_WRITE_GOLDEN") {
        write_golden(&golden::folder().join(name)).await;
    }
    let own = golden::folder().join(VERSION);
    assert!(own.exists(), "see tests/README.md for a new version");

    for entry in std::fs::read_dir(golden::folder()).unwrap() {
        let release = entry.unwrap().path();
        if release.is_dir() && !release.ends_with("refused") {
            println!("checking {}", release.display());
            check_golden(&release);
        }
    }
}

/// W3, LEVEL-1. After each step, every machine reads what the restarted one has written.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn machines_are_upgraded_and_taken_back_while_their_clients_go_on() {
    let mut fleet = Fleet::new();
    fleet.program = other_build();
    let answers = start(&mut fleet, 1, &["--new-cluster"]).write();
    for machine in [2, 3] {
        let token = fleet.token(1);
        start(&mut fleet, machine, &["--join", &token]);
    }
    let file = fleet.dir(1).join("milonga.toml");
    let load = Load::start(&file, 2);
    let first_level = connect(&file).layout().await.unwrap().layout.level;

    let programs = [THIS_BUILD.to_owned(), other_build(), THIS_BUILD.to_owned()];
    let steps = programs.iter().flat_map(|it| [(it, 1), (it, 2), (it, 3)]);
    for (step, (program, machine)) in (1..).zip(steps) {
        fleet.run(machine, &["cluster", "status", "--wait"]).done();
        if step == 3 && first_level < FeatureLevel::NEWEST {
            fleet
                .run(1, &["cluster", "upgrade"])
                .refused(4, &["upgrade node-3", "kafka front end"]);
        }
        assert_eq!(fleet.stop(machine, Signal::TERM), Some(0));
        fleet.program.clone_from(program);
        let restarted = start(&mut fleet, machine, &[]);
        restarted.kafka().produce_at(step);
        restarted.etcd("kv/put", &json!({"key": "c3RlcA=="}));
        restarted.run("kv snapshot", "");
        load.goes_on(20).await;
        for machine in 1..=3 {
            let fleet = &fleet;
            let client = SampleClient { fleet, machine };
            client.check(&answers);
            client.kafka().check_batch_at(step);
            let found = client.etcd("kv/range", &json!({"key": "c3RlcA=="}));
            assert_eq!(found["kvs"][0]["version"], step.to_string());
        }
    }

    fleet.run(1, &["cluster", "upgrade"]).done();
    load.goes_on(20).await;
    if first_level < FeatureLevel::NEWEST {
        check_older_program_is_refused(&mut fleet);
    }

    let outcomes = load.stop();
    outcomes.all_acknowledged();
    outcomes.is_in(&connect(&file)).await;
    fleet.check(1);
}

/// LEVEL-2, for a command and for a machine.
fn check_older_program_is_refused(fleet: &mut Fleet) {
    let file = fleet.path("1/milonga.toml");
    let read = command_of(other_build())
        .args(["--cluster", &file, "log", "end"])
        .output();
    fleet.stop(3, Signal::TERM);
    fleet.program = other_build();
    let started = fleet.try_start(3, &[]);

    for (ran, words) in [
        (Ran::from(read.unwrap()), "different versions"),
        (started, "nothing was changed"),
    ] {
        ran.refused(1, &[words]);
        assert_eq!(ran.err.lines().count(), 1, "{ran:?}");
    }
    THIS_BUILD.clone_into(&mut fleet.program);
    start(fleet, 3, &[]);
}

/// Starts a machine with both front ends.
fn start<'a>(fleet: &'a mut Fleet, machine: usize, flags: &[&str]) -> SampleClient<'a> {
    let etcd = fleet.port(machine, ETCD_PORT);
    let kafka = fleet.port(machine, KAFKA_PORT);
    fleet.start(
        machine,
        &[&["--etcd", &etcd, "--kafka", &kafka], flags].concat(),
    );
    SampleClient { fleet, machine }
}

async fn write_golden(release: &Path) {
    let files = tempfile::tempdir().unwrap();
    let [backup, archive] = ["backup", "archive"].map(|name| files.path().join(name));
    let [backup, archive] = [&backup, &archive].map(|path| path.to_str().unwrap());
    let mut fleet = Fleet::new();
    fleet.program = other_build();

    let client = start(&mut fleet, 1, &["--new-cluster"]);
    let mut answers = client.write_snapshot();
    answers.extend(client.write());
    answers.extend(client.write_newest());
    fleet.run(1, &["cluster", "backup", backup]).done();
    fleet.stop(1, Signal::TERM);

    // The directory is taken before its layout names the archive's temporary place.
    let machine = files.path().join("machine");
    let copied = Command::new("cp")
        .arg("-R")
        .args([&fleet.dir(1), &machine])
        .status();
    assert!(copied.unwrap().success());
    // Certificates expire, and private keys do not belong in a repository.
    std::fs::remove_dir_all(machine.join("certs")).unwrap();

    let client = start(&mut fleet, 1, &[]);
    client.run(&format!("archive enable {archive} --interval 500ms"), "");
    client.run(
        "topic set sales remote.storage.enable=true local.retention.ms=1",
        "",
    );
    await_note_of_offload(&fleet, archive).await;
    fleet.stop(1, Signal::TERM);

    golden::pack(files.path(), release);
    let text = serde_json::to_string_pretty(&answers).unwrap();
    std::fs::write(release.join("answers.json"), text + "\n").unwrap();
}

/// Starts one machine on the directory of a release, and others with its backup and its archive.
fn check_golden(release: &Path) {
    let text = std::fs::read_to_string(release.join("answers.json")).unwrap();
    let answers: Answers = serde_json::from_str(&text).unwrap();
    let mut fleet = Fleet::new();
    unpack_machine(&fleet, release);
    let [backup, archive] = ["golden/backup", "golden/archive"].map(|name| fleet.path(name));
    let mut starts = vec![vec![], vec!["--restore", &backup, "--keep-revisions"]];
    if release.join("archive").exists() {
        starts.push(vec!["--restore", &archive, "--keep-revisions"]);
    }

    for (machine, flags) in (1..).zip(starts) {
        let client = start(&mut fleet, machine, &flags);
        client.check(&answers);
        client.kafka().produce_at(1);
        fleet.check(machine);
        fleet.stop(machine, Signal::KILL);
    }
}

/// Unpacks the files of a release, whose directory becomes that of machine 1.
pub(crate) fn unpack_machine(fleet: &Fleet, release: &Path) {
    golden::unpack(release, fleet.path("golden").as_ref());
    std::fs::rename(fleet.path("golden/machine"), fleet.dir(1)).unwrap();
    add_authority(&fleet.dir(1));
}

/// Gives the directory of a machine a new authority for its cluster.
fn add_authority(dir: &Path) {
    let text = std::fs::read_to_string(dir.join("machine.json")).unwrap();
    let mut record: Value = serde_json::from_str(&text).unwrap();
    let cluster = serde_json::from_value(record["member"][0].take()).unwrap();
    let valid = Validity {
        from_ms: Clock::real().wall_ms(),
        days: 3_650,
    };
    let authority = milonga_certs::new_authority(cluster, valid).unwrap();
    milonga_certs::store_authority(&dir.join("certs"), &authority).unwrap();
}
