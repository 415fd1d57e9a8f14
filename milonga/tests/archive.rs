//! The archive in a folder, on real processes.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::Stdio;

use milonga_archive::Observer;
use milonga_archive::backup::RestoreTarget;
use milonga_archive::restore::{PendingRestore, RestoreOptions};
use milonga_buckets::BackupLocation;
use milonga_client::ClusterConfig;
use milonga_client::control::membership::prepare_first_machine;
use milonga_wire::{Address, MachineServer, WriteMode};
use runner::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::releases::unpack_machine;
use crate::support::fleet::Fleet;
use crate::support::load::Wait;
use crate::support::tools::skip;
use crate::support::{Cluster, Ran, SMALL, golden, milonga, run};

const KEY_FILE: &str = "MILONGA_BACKUP_KEY_FILE";

/// The number of the machine that copies, once the archive has all records.
fn catch_up(fleet: &Fleet, from: usize) -> usize {
    let status = fleet.run(from, &["archive", "status", "--wait", "-o", "json"]);
    let status = status.done().json();
    let mut archivers = status["archivers"].as_array().unwrap().iter();
    let active = archivers.find(|it| it["state"] == "active").unwrap();
    let number = active["name"].as_str().unwrap().strip_prefix("node-");
    number.unwrap().parse().unwrap()
}

fn start_with_key(fleet: &mut Fleet, number: usize, key_file: &str, flags: &[&str]) {
    let mut command = fleet.command(number, number);
    command.args(flags).env(KEY_FILE, key_file);
    let log = fleet.dir(number).with_extension("log");
    let process = Process::spawn(&mut command, &log).unwrap();
    fleet.processes().insert(number, process);
    fleet.await_ready(number);
}

fn has_text(folder: &Path, text: &str) -> bool {
    fs::read_dir(folder).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        match fs::read(&path) {
            Ok(bytes) => bytes.windows(text.len()).any(|it| it == text.as_bytes()),
            Err(_) => has_text(&path, text),
        }
    })
}

#[test]
fn the_archive_outlasts_the_machine_that_copies_and_then_the_cluster() {
    let mut fleet = Fleet::of(3);
    fleet.check(1);
    let place = fleet.path("archive");
    fleet
        .run(1, &["archive", "status"])
        .refused(5, &["archive enable"]);

    let own = fleet.run(1, &["archive", "enable", &fleet.path("2/archive")]);
    own.refused(1, &["at node-2", "own directory"]);
    fleet.run(1, &["archive", "enable", &place]).done();
    let first = catch_up(&fleet, 1);
    fleet.stop(first, Signal::KILL);
    let other = first % 3 + 1;
    fleet.run(other, &["kv", "put", "colour", "red"]).done();

    assert_ne!(catch_up(&fleet, other), first);
    let status = fleet.run(other, &["cluster", "status"]).done();
    assert!(
        status.out.contains(&format!("archive {place}")),
        "{status:?}"
    );
    fleet.processes().clear();
    fleet.start(4, &["--restore", &place]);
    assert_eq!(fleet.run(4, &["kv", "get", "colour"]).done().out, "red\n");

    // The copy must never write to the archive of its original.
    fleet.run(4, &["archive", "status"]).refused(5, &[]);
    let taken = fleet.run(4, &["archive", "enable", &place]);
    taken.refused(1, &["at node-1", "of another cluster"]);
    fleet.run(4, &["archive", "status"]).refused(5, &[]);
}

#[tokio::test]
async fn a_tiered_stream_is_read_from_the_archive_after_the_death_of_its_archiver() {
    let mut fleet = Fleet::of(3);
    let (place, away) = (fleet.path("archive"), fleet.path("away"));
    let limit = ["stream", "retention", "audit", "--local-age", "1ms"];
    for record in ["first", "second"] {
        fleet
            .run(1, &["log", "append", "--stream", "audit", record])
            .done();
    }
    fleet.run(1, &limit).refused(4, &["milonga archive enable"]);

    fleet
        .run(1, &["archive", "enable", &place, "--interval", "500ms"])
        .done();
    fleet.run(1, &limit).done();
    let show = || {
        fleet
            .run(1, &["stream", "show", "audit", "-o", "json"])
            .done()
    };
    Wait::until("the offload", || show().json()["offloaded_records"] == 2).await;
    let first = catch_up(&fleet, 1);
    fleet.stop(first, Signal::KILL);
    let other = first % 3 + 1;
    let read = || fleet.run(other, &["log", "read", "0..", "--stream", "audit", "--raw"]);

    fs::rename(&place, &away).unwrap();
    read().refused(3, &["milonga archive status"]);
    fs::remove_dir_all(&place).ok();
    fs::rename(&away, &place).unwrap();
    assert_eq!(read().done().out, "first\nsecond\n");
    let disabled = fleet.run(other, &["archive", "disable"]);
    disabled.refused(4, &["only the archive has 11 bytes"]);
}

/// A machine with the key `colour`, and a stream `audit` whose one record only its archive has. The
/// archive knows that, too.
async fn tiered_original() -> (Fleet, String) {
    let fleet = Fleet::of(1);
    let place = fleet.path("archive");
    let run = |args: &[&str]| fleet.run(1, args).done();
    run(&["kv", "put", "colour", "red"]);
    run(&["log", "append", "--stream", "audit", "old"]);
    run(&["archive", "enable", &place, "--interval", "500ms"]);
    run(&["stream", "retention", "audit", "--local-age", "1ms"]);

    let is_dropped = || {
        let shown = run(&["stream", "show", "audit", "-o", "json"]).json();
        shown["offloaded_records"] == 1
    };
    Wait::until("the offload", is_dropped).await;
    await_note_of_offload(&fleet, &place).await;
    (fleet, place)
}

/// Waits until a restore of the archive of machine 1 leaves offloaded records where they are. The
/// units learn of an offload a moment after the log, and the archive from them.
pub(crate) async fn await_note_of_offload(fleet: &Fleet, place: &str) {
    let run = |args: &[&str]| fleet.run(1, args).done();
    Wait::until("the archive's note of the offload", || {
        catch_up(fleet, 1);
        let mut trial = Fleet::new();
        trial.start(1, &["--restore", place]);
        let status = trial.run(1, &["cluster", "status", "-o", "json"]).json();
        let hold = status["base_archive"]["hold"].as_str();
        hold.inspect(|it| _ = run(&["archive", "release", place, it, "--yes"]))
            .is_some()
    })
    .await;
}

fn holds_in(place: &str) -> Vec<Value> {
    let report = run(&["inspect", place, "--quick", "-o", "json"])
        .done()
        .json();
    report["holds"].as_array().unwrap().clone()
}

#[tokio::test]
async fn a_restored_cluster_reads_old_records_in_its_base_until_its_own_archive_has_them() {
    let (mut fleet, place) = tiered_original().await;
    fleet.wipe(1);
    let read = ["log", "read", "0..", "--stream", "audit", "--raw"];

    fleet.start(2, &["--restore", &place]);
    fleet.start(3, &["--restore", &place, "--copy-all"]);

    let status = |number| {
        fleet
            .run(number, &["cluster", "status", "--wait"])
            .done()
            .out
    };
    assert!(status(2).contains("base archive") && !status(3).contains("base archive"));
    for number in [2, 3] {
        assert_eq!(fleet.run(number, &read).done().out, "old\n");
    }
    assert_eq!(holds_in(&place).len(), 1);

    fleet
        .run(2, &["archive", "enable", &fleet.path("own")])
        .done();
    Wait::until("the end of the hold", || holds_in(&place).is_empty()).await;
    let unknown = run(&["archive", "release", &place, &"0".repeat(32), "--yes"]);
    unknown.refused(5, &["has no hold", "milonga inspect"]);

    fs::remove_dir_all(&place).unwrap();
    assert_eq!(fleet.run(2, &read).done().out, "old\n");
}

#[tokio::test]
async fn machines_with_certificates_from_outside_begin_with_a_restore() {
    let (original, place) = tiered_original().await;
    let mut fleet = Fleet::certified_outside();
    let restore = ["node", "init", "--restore", &place];

    let restored = fleet.run(0, &restore).done();
    (1..=3).for_each(|number| fleet.await_ready(number));

    assert!(restored.err.contains("old records stay in"), "{restored:?}");
    assert_eq!(fleet.run(0, &["kv", "get", "colour"]).done().out, "red\n");
    let read = fleet.run(0, &["log", "read", "0..", "--stream", "audit", "--raw"]);
    assert_eq!(read.done().out, "old\n");
    let again = fleet.run(0, &restore).done();
    assert!(again.out.contains("has a cluster already"), "{again:?}");
    assert_eq!(holds_in(&place).len(), 1);

    let other = original.path("other");
    original.run(1, &["cluster", "backup", &other]).done();
    let refused = fleet.run(0, &["node", "init", "--restore", &other]);
    refused.refused(4, &["began with another backup"]);
}

#[tokio::test]
async fn a_temporary_machine_deletes_its_hold() {
    let (_original, place) = tiered_original().await;
    let mut command = milonga();
    command.args(["start", "--temporary", "--restore", &place]);
    command.args(["--etcd", "127.0.0.1:0"]);
    command.args(["--parent", &std::process::id().to_string()]);
    let mut machine = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(machine.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "ready"));
    assert_eq!(holds_in(&place).len(), 1);

    kill_process(Pid::from_child(&machine), Signal::TERM).unwrap();

    assert!(machine.wait().unwrap().success());
    assert_eq!(holds_in(&place).len(), 0);
}

/// The service that keeps the archive could not even list a folder of root.
#[tokio::test]
async fn a_restore_by_root_gives_its_hold_to_the_owner_of_the_archive() {
    const OWNER: u32 = 65534;
    if !rustix::process::geteuid().is_root() {
        return skip("it needs root");
    }
    let (mut fleet, place) = tiered_original().await;
    fleet.wipe(1);
    let holds = Path::new(&place).join("holds");
    fs::remove_dir(&holds).unwrap();
    chown(&place, Some(OWNER), None).unwrap();

    fleet.start(2, &["--restore", &place]);

    let files = fs::read_dir(&holds).unwrap().map(|it| it.unwrap().path());
    let owners = files.chain([holds]).map(|it| it.metadata().unwrap().uid());
    assert_eq!(owners.collect::<Vec<_>>(), [OWNER; 3]);
}

/// Their front ends would serve old revisions, and delete records that `--keep-all` is to keep.
#[tokio::test]
async fn machines_wait_for_the_last_step_of_a_restore_that_is_repeated() {
    let original = Fleet::of(1);
    let (place, mut fleet) = (original.path("backup"), Fleet::certified_outside());
    let back_up = || original.run(1, &["cluster", "backup", &place]).done();
    back_up();

    let first: Address = fleet.address(1).parse().unwrap();
    let mut config = ClusterConfig::load(&fleet.dir(0).join("milonga.toml")).unwrap();
    config.layout = vec![MachineServer::Layout.address_on(&first)];
    let log = config.connect().unwrap();
    Wait::until("the machines", || {
        (1..=3).all(|it| has_logged(&fleet, it, "node init"))
    })
    .await;
    let genesis = prepare_first_machine(&log, &first, WriteMode::Parallel)
        .await
        .unwrap();
    let store = BackupLocation::Folder(place.clone().into()).open().unwrap();
    let pending = PendingRestore::open(
        &store,
        RestoreTarget::End,
        RestoreOptions::default(),
        &|_, _| (),
    );
    let mut pending = pending.await.unwrap();
    pending
        .run(&log, &genesis, &Observer::silent())
        .await
        .unwrap();

    let is_waiting = |number| has_logged(&fleet, number, "is being restored");
    Wait::until("their notice", || (1..=3).all(is_waiting)).await;
    let plain = fleet.run(0, &["node", "init"]);
    plain.refused(4, &["pass `--restore` again"]);

    original.run(1, &["log", "append", "later"]).done();
    back_up();
    let repeated = fleet.run(0, &["node", "init", "--restore", &place]).done();
    (1..=3).for_each(|number| fleet.await_ready(number));

    assert!(
        repeated
            .err
            .contains("later records of the backup are left out"),
        "{repeated:?}"
    );
    fleet.check(0);
}

fn has_logged(fleet: &Fleet, number: usize, text: &str) -> bool {
    let log = fs::read_to_string(fleet.dir(number).with_extension("log"));
    log.is_ok_and(|it| it.contains(text))
}

#[test]
fn an_encrypted_archive_is_read_only_with_its_key() {
    let mut fleet = Fleet::new();
    let (place, key_file) = (fleet.path("archive"), fleet.path("key"));
    fs::write(&key_file, format!("{}=\n", "A".repeat(43))).unwrap();
    milonga_host::fs::make_private(fs::File::open(&key_file).unwrap()).unwrap();
    start_with_key(&mut fleet, 1, &key_file, &["--new-cluster"]);
    fleet.run(1, &["kv", "put", "pin", "top-secret"]).done();
    let inspect = |key_file: &str| -> Ran {
        let mut command = milonga();
        command.args(["inspect", &place]).env(KEY_FILE, key_file);
        command.output().unwrap().into()
    };

    let enable = ["archive", "enable", &place, "--encrypt"];
    fleet.run(1, &enable[..3]).refused(1, &["--encrypt"]);
    fleet.run(1, &enable).done();
    fleet.run(1, &["archive", "disable"]).done();

    assert!(!has_text(place.as_ref(), "top-secret"));
    run(&["inspect", &place]).refused(1, &["encrypted with the key 66687aadf862bd77", KEY_FILE]);
    inspect("").refused(1, &[KEY_FILE, "unusable"]);
    inspect(&fleet.path("1/milonga.toml")).refused(1, &["openssl rand"]);
    inspect(&key_file).done();
    start_with_key(&mut fleet, 2, &key_file, &["--restore", &place]);
    assert_eq!(
        fleet.run(2, &["kv", "get", "pin"]).done().out,
        "top-secret\n"
    );
}

#[test]
fn separate_servers_keep_an_archive_and_repair_it() {
    let cluster = Cluster::separate(&SMALL);
    let place = cluster.file("archive");
    cluster.run(&["log", "append", "first"]).done();
    cluster.run(&["archive", "enable", &place]).done();
    cluster.run(&["archive", "status", "--wait"]).done();
    let verify = || -> Value {
        let verified = cluster.run(&["archive", "verify", "-o", "json"]);
        verified.done().json()["damaged_chunks"].clone()
    };

    assert_eq!(verify(), 0);
    fs::remove_dir_all(Path::new(&place).join("chunks")).unwrap();
    run(&["inspect", &place]).refused(10, &["damaged chunk"]);
    assert_ne!(verify(), 0);

    run(&["inspect", &place]).done();
}

/// Its manifests take the format of the level, and its chunks of format 1 stay.
#[tokio::test]
async fn the_backup_of_the_first_release_becomes_the_archive() {
    let mut fleet = Fleet::new();
    unpack_machine(&fleet, &golden::folder().join("0.3.0"));
    fleet.start(1, &[]);
    let place = fleet.path("golden/backup");
    let formats = || -> BTreeSet<u8> {
        let files = fs::read_dir(Path::new(&place).join("manifests")).unwrap();
        files
            .map(|it| fs::read(it.unwrap().path()).unwrap()[8])
            .collect()
    };

    fleet.run(1, &["log", "append", "before"]).done();
    fleet.run(1, &["cluster", "backup", &place]).done();
    assert_eq!(formats(), [2].into());

    let upgrade = || fleet.run(1, &["cluster", "upgrade"]).code == 0;
    Wait::until("the release's front ends are forgotten", upgrade).await;
    fleet.run(1, &["archive", "enable", &place]).done();
    fleet.run(1, &["log", "append", "after"]).done();
    fleet.run(1, &["archive", "disable"]).done();

    assert_eq!(formats(), [3].into());
    fleet.start(2, &["--restore", &place]);
    let read = fleet.run(2, &["log", "read", "0.."]).done().out;
    assert!(read.contains("before") && read.contains("after"), "{read}");
}

/// No round is due, so only the commands can have made the archive copy the records.
#[test]
fn records_that_a_command_deletes_reach_the_archive_first() {
    let fleet = Fleet::of(1);
    let place = fleet.path("archive");
    fleet
        .run(1, &["archive", "enable", &place, "--interval", "1h"])
        .done();
    catch_up(&fleet, 1);
    let append = || {
        fleet
            .run(1, &["log", "append", "--stream", "s", "doomed"])
            .done()
    };
    let end = || fleet.run(1, &["log", "end"]).done().out.trim().to_owned();

    append();
    fleet.run(1, &["stream", "trim", "s", &end()]).done();
    append();
    fleet.run(1, &["stream", "delete", "s"]).done();
    append();
    fleet.run(1, &["log", "trim", &end(), "--snapshots"]).done();

    let status = fleet.run(1, &["archive", "status", "--wait", "-o", "json"]);
    assert_eq!(status.done().json()["gaps"], 0);
}
