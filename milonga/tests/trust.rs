//! Trust that is taken back, on real processes: from a removed machine, an authority, a
//! certificate and a token.

mod holder;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use milonga_certs::{
    ClusterMember, Validity, issuing_authority, load_authority, new_leaf, propose_authority,
};
use milonga_client::ClusterConfig;
use milonga_client::control::trust::{change_trust, is_caller_revoked};
use milonga_host::Clock;
use milonga_wire::limits::KEPT_MAX;
use milonga_wire::{Layout, Role, TrustRecord};
use rustix::process::Signal;

use self::holder::{ETCD_PORT, Holder, RETIRED, REVOKED, request};
use crate::old_directories::replace;
use crate::releases::unpack_machine;
use crate::support::fleet::Fleet;
use crate::support::load::{Load, Wait, connect};
use crate::support::{Cluster, SMALL, golden, run};

/// Starts a machine that serves etcd with TLS.
fn start(fleet: &mut Fleet, number: usize, flags: &[&str]) {
    let etcd = fleet.port(number, ETCD_PORT);
    fleet.start(
        number,
        &[&["--etcd", &etcd, "--etcd-option", "tls"], flags].concat(),
    );
}

fn join(fleet: &mut Fleet, number: usize) {
    let token = fleet.token(1);
    start(fleet, number, &["--join", &token]);
}

fn three_machines() -> Fleet {
    let mut fleet = Fleet::new();
    start(&mut fleet, 1, &["--new-cluster"]);
    fleet.run(1, &["log", "append", "first"]).done();
    join(&mut fleet, 2);
    join(&mut fleet, 3);
    fleet.run(1, &["cluster", "status", "--wait"]).done();
    fleet
}

fn certs(fleet: &Fleet, number: usize) -> PathBuf {
    fleet.dir(number).join("certs")
}

fn addresses(fleet: &Fleet, machines: &[usize]) -> Vec<String> {
    machines.iter().map(|it| fleet.address(*it)).collect()
}

/// Checks that nothing in the directory of `node-3` gives access at the machines 1 and 2.
fn check_locked_out(fleet: &Fleet, token: &str) {
    let (stolen, servers) = (certs(fleet, 3), addresses(fleet, &[1, 2]));
    Holder::of(&stolen, "node-3", &servers).is_refused(fleet, &[1, 2], REVOKED);
    Holder::of(&stolen, "admin", &servers).is_refused(fleet, &[1, 2], RETIRED);
    for (role, name) in [("admin", "root"), ("machine", "node-1"), ("writer", "app")] {
        Holder::issue(&stolen, role, name, &servers).is_refused(fleet, &[1, 2], RETIRED);
    }

    let joined = fleet.try_start(9, &["--join", token]);
    joined.refused(1, &["token is not accepted", RETIRED.text]);
}

/// TRUST-3, TRUST-6. The command runs with the admin's certificate that it ends.
#[tokio::test]
async fn the_directory_of_a_removed_machine_gives_no_access() {
    let mut fleet = three_machines();
    let servers = addresses(&fleet, &[1, 2]);
    let app = Holder::issue(&certs(&fleet, 2), "writer", "app", &servers);
    let thief = Holder::of(&certs(&fleet, 3), "admin", &servers);
    let billing = Holder::issue(&certs(&fleet, 3), "writer", "billing", &servers);
    let token = fleet.token(3);
    let load = Load::start(&app.cluster_file(), 2);
    let [mut kept, mut closed] = [&app, &thief].map(|it| it.connect(&fleet, 1));
    request(&mut kept).unwrap();
    request(&mut closed).unwrap();
    fleet.run(1, &["cluster", "set", "replicas=2"]).done();

    let plan = fleet.run(3, &["node", "remove", "node-3", "--plan"]).done();
    let removed = fleet.run(3, &["node", "remove", "node-3"]).done();

    for told in [&plan.out, &removed.err] {
        assert!(told.contains("issued for billing stay valid"), "{told}");
    }
    billing.has_access(&fleet, &[1, 2]);
    fleet
        .run(1, &["certs", "revoke", "--issued-on", "node-3"])
        .done();
    billing.is_refused(&fleet, &[1, 2], REVOKED);
    check_locked_out(&fleet, &token);
    request(&mut closed).unwrap_err();
    request(&mut kept).unwrap();
    app.has_access(&fleet, &[1, 2]);
    assert_eq!(fleet.await_end(3), Some(0));
    load.goes_on(20).await;
    load.stop().all_acknowledged();
    fleet.check(2);
}

/// TRUST-3, TRUST-11. Its removal cannot finish before a successor has joined, and that must serve
/// clients that know only the first authority.
#[tokio::test]
async fn a_dead_machine_of_three_loses_its_access_at_once() {
    let mut fleet = three_machines();
    let app = Holder::issue(
        &certs(&fleet, 3),
        "writer",
        "app",
        &addresses(&fleet, &[1, 2]),
    );
    let is_listed = || fleet.run(1, &["certs", "list"]).out.contains("writer app");
    Wait::until("the certificate is listed", is_listed).await;
    let token = fleet.token(1);
    let load = Load::start(&app.cluster_file(), 2);
    fleet.stop(3, Signal::KILL);

    let removed = fleet.run(1, &["node", "remove", "node-3"]).done();

    assert!(removed.err.contains("for app stay valid"), "{removed:?}");
    fleet.try_start(3, &[]).refused(1, &["node-3 was removed"]);
    check_locked_out(&fleet, &token);
    join(&mut fleet, 4);
    fleet.run(1, &["certs", "replace"]).done();
    app.has_access(&fleet, &[1, 2, 4]);
    load.goes_on(20).await;
    load.stop().all_acknowledged();
    fleet.check(4);
}

/// TRUST-4, TRUST-6, TRUST-9. The machine misses two authorities.
#[tokio::test]
async fn the_authority_is_replaced_under_load_while_a_machine_is_down() {
    let mut fleet = three_machines();
    let servers = addresses(&fleet, &[1, 2]);
    fleet.stop(3, Signal::KILL);
    // The machine 3 cannot list its certificate.
    let [app, late] = [1, 3].map(|at| Holder::issue(&certs(&fleet, at), "writer", "app", &servers));
    let load = Load::start(&app.cluster_file(), 2);
    let leaked = PathBuf::from(fleet.path("leaked"));
    fs::create_dir(&leaked).unwrap();
    for file in ["ca.pem", "ca.key"] {
        fs::copy(certs(&fleet, 1).join(file), leaked.join(file)).unwrap();
    }
    let forged = Holder::issue(&leaked, "machine", "node-3", &servers);

    let waited = run(&[
        "--cluster",
        &fleet.path("1/milonga.toml"),
        "certs",
        "replace",
    ]);
    let status = fleet.run(1, &["cluster", "status", "-o", "json"]);
    late.has_access(&fleet, &[1, 2]);
    fleet.run(2, &["certs", "replace", "--now"]).done();
    let listed = fleet.run(2, &["certs", "list"]);

    waited.refused(3, &["waits for node-3", "--now"]);
    assert!(status.out.contains("old-authority"), "{status:?}");
    // A further authority does not depend on the maker of the last one.
    assert_eq!(listed.out.matches("retired").count(), 2, "{listed:?}");
    forged.is_refused(&fleet, &[1, 2], RETIRED);
    late.is_refused(&fleet, &[1, 2], RETIRED);
    fleet
        .run(1, &["certs", "drop-former"])
        .refused(4, &["node-3"]);

    start(&mut fleet, 3, &[]);
    let is_accepted = |machine| request(&mut late.connect(&fleet, machine)).is_ok();
    Wait::until("it has reported", || (1..=3).all(is_accepted)).await;
    forged.is_refused(&fleet, &[3], RETIRED);
    app.has_access(&fleet, &[1, 2, 3]);
    load.goes_on(20).await;
    load.stop().all_acknowledged();

    let renewed = Holder::issue(&certs(&fleet, 3), "writer", "app", &servers);
    let load = Load::start(&renewed.cluster_file(), 2);
    fleet.run(3, &["certs", "drop-former"]).done();

    let is_shown = |machine| request(&mut renewed.connect(&fleet, machine)).is_ok();
    Wait::until("the new authority is shown", || (1..=3).all(is_shown)).await;
    app.trust_also(&certs(&fleet, 1).join("ca.pem"));
    app.run(&["log", "end"]).refused(1, &[RETIRED.text]);
    load.goes_on(20).await;
    load.stop().all_acknowledged();
    fleet.check(3);
}

/// TRUST-4. The record names an authority whose key no running machine has, as after the death of
/// its maker.
#[tokio::test]
async fn a_replacement_whose_new_key_is_lost_can_be_ended_at_once() {
    let mut fleet = three_machines();
    fleet.stop(3, Signal::KILL);
    let thief = Holder::issue(&certs(&fleet, 3), "admin", "x", &addresses(&fleet, &[1, 2]));
    let own = issuing_authority(&certs(&fleet, 3)).unwrap();
    let new = propose_authority(&certs(&fleet, 3), &Clock::real(), 9).unwrap();
    let edit = |record: &mut TrustRecord, _: &Layout| {
        record.request_replacement()?;
        record.add_authority(&"node-3".parse().unwrap(), &own, &new);
        Ok(())
    };
    let log = connect(&fleet.dir(1).join("milonga.toml"));
    change_trust(&log, "a new authority", &edit).await.unwrap();

    fleet.run(1, &["certs", "replace", "--now"]).done();

    thief.is_refused(&fleet, &[1, 2], RETIRED);
    start(&mut fleet, 3, &[]);
}

/// TRUST-10. The copy knows neither the first authority nor the current one as trusted.
#[test]
fn an_older_copy_of_a_directory_returns_after_replacements() {
    let mut fleet = three_machines();
    fleet.run(1, &["certs", "replace"]).done();
    fleet.stop(3, Signal::TERM);
    let copy = PathBuf::from(fleet.path("copy"));
    replace(&fleet.dir(3), &copy);
    start(&mut fleet, 3, &[]);
    for _ in 0..2 {
        fleet.run(1, &["certs", "replace"]).done();
    }
    fleet.stop(3, Signal::KILL);
    replace(&copy, &fleet.dir(3));

    start(&mut fleet, 3, &[]);

    fleet.run(1, &["certs", "replace"]).done();
    fleet.check(3);
}

/// TRUST-4
#[test]
fn a_removal_that_cannot_keep_all_certificates_says_so_and_can_be_finished() {
    let fleet = three_machines();
    let servers = addresses(&fleet, &[1, 2]);
    let folder = certs(&fleet, 2);
    let app = Holder::issue(&folder, "writer", "app", &servers);
    let authority = load_authority(&folder).unwrap();
    let member = ClusterMember::new(Role::Writer, "job".parse().unwrap());
    let from_ms = Clock::real().wall_ms();
    for number in 0..KEPT_MAX {
        let pair = new_leaf(&authority, &member, Validity { from_ms, days: 9 }).unwrap();
        fs::write(
            folder.join(format!("issued/{number}.pem")),
            pair.certificate,
        )
        .unwrap();
    }
    let token = fleet.token(3);
    fleet.run(1, &["cluster", "set", "replicas=2"]).done();

    let removals = [(); 2].map(|()| fleet.run(1, &["node", "remove", "node-3"]));
    let status = fleet.run(1, &["cluster", "status"]);
    fleet.run(2, &["certs", "replace", "--now"]).done();

    for removal in removals {
        removal.refused(4, &["may still give access", "at most 2048", "--now"]);
    }
    assert!(status.out.contains("at most 2048"), "{status:?}");
    check_locked_out(&fleet, &token);
    app.has_access(&fleet, &[1, 2]);
}

/// TRUST-5, TLS-5
#[tokio::test]
async fn a_revoked_certificate_and_token_are_refused_also_after_a_restart() {
    let mut fleet = three_machines();
    let servers = addresses(&fleet, &[1]);
    let [app, other] =
        ["app", "other"].map(|it| Holder::issue(&certs(&fleet, 2), "writer", it, &servers));
    let log = connect(&app.cluster_file());
    log.end().await.unwrap();
    let mut open = app.connect(&fleet, 2);
    request(&mut open).unwrap();
    let token = fleet.token(1);

    fleet
        .run(1, &["certs", "revoke", &app.certificate()])
        .done();
    fleet.run(1, &["node", "token", "--revoke", &token]).done();

    app.is_refused(&fleet, &[1, 2, 3], REVOKED);
    Wait::until("the connection ends", || request(&mut open).is_err()).await;
    log.with_deadline(Duration::from_secs(1))
        .end()
        .await
        .unwrap_err();
    fleet
        .try_start(9, &["--join", &token])
        .refused(1, &[REVOKED.text]);
    other.has_access(&fleet, &[1, 2, 3]);
    let mut listed = fleet
        .run(3, &["certs", "list", "-o", "json"])
        .done()
        .lines();
    listed.retain(|row| row["state"] == "revoked");
    assert_eq!(
        (listed.len(), &listed[0]["holder"]),
        (2, &"writer app".into())
    );
    let own = certs(&fleet, 2).join("node-2.pem");
    let member = fleet.run(1, &["certs", "revoke", own.to_str().unwrap()]);
    member.refused(4, &["milonga node remove node-2"]);
    let authority = fleet.run(1, &["certs", "revoke", &fleet.path("1/certs/ca.pem")]);
    authority.refused(2, &["milonga certs replace"]);

    // Alone, the machine can read no layout.
    for number in 1..=3 {
        fleet.stop(number, Signal::KILL);
    }
    fleet.spawn(1, 1, &[]);
    Wait::until("it is refused", || {
        let answer = app.run(&["log", "end", "--deadline", "1s"]);
        answer.code == 1 && answer.err.contains(REVOKED.text)
    })
    .await;
}

/// BACKUP-12
#[tokio::test]
async fn a_restored_cluster_has_the_protections_of_its_original_or_names_them() {
    let mut fleet = Fleet::new();
    fleet.start(1, &["--new-cluster"]);
    let app = Holder::issue(&certs(&fleet, 1), "writer", "app", &[]);
    let (archive, backup) = (fleet.path("archive"), fleet.path("backup"));
    for command in [
        &["log", "append", "first"][..],
        &["certs", "revoke", &app.certificate()],
        &["cluster", "set", "trust-restarted=never"],
        &["archive", "enable", &archive],
        &["cluster", "backup", &backup],
    ] {
        fleet.run(1, command).done();
    }
    fleet.stop(1, Signal::KILL);

    fleet.start(2, &["--restore", &backup, "--to", "1"]);

    let lines = |command: &[&str]| {
        let ran = fleet.run(2, &[command, &["-o", "json"]].concat());
        ran.done().lines()
    };
    let revoked = &lines(&["certs", "list"])[0];
    assert_eq!(
        [&revoked["state"], &revoked["holder"]],
        ["revoked", "writer app"]
    );
    let settings = lines(&["cluster", "settings"]);
    let trust = settings.iter().find(|row| row["name"] == "trust-restarted");
    assert_eq!(trust.unwrap()["value"], "never");

    let issues = || lines(&["cluster", "status"])[0]["issues"].to_string();
    assert!(issues().contains("keeps no archive"), "{}", issues());
    fleet.run(2, &["cluster", "status", "--wait"]).done();
    fleet.run(2, &["cluster", "accept-restore"]).done();
    assert!(!issues().contains("unrestored"), "{}", issues());
}

/// TRUST-5
#[tokio::test]
async fn separate_servers_refuse_a_revoked_certificate() {
    let mut dev = Cluster::separate(&SMALL);
    let config = ClusterConfig::load(&dev.dir().join("milonga.toml")).unwrap();
    let layout: Vec<String> = config.layout.iter().map(ToString::to_string).collect();
    let folder = dev.dir().join("certs");
    let app = Holder::issue(&folder, "writer", "app", &layout);
    let log = connect(&app.cluster_file());
    log.append("x").await.unwrap();

    dev.run(&["certs", "revoke", &app.certificate()]).done();

    dev.run(&["certs", "replace"]).refused(4, &["certs rotate"]);
    for server in dev.processes() {
        let address = server["address"].as_str().unwrap().parse().unwrap();
        let wait = Wait::new();
        while !is_caller_revoked(&log, std::slice::from_ref(&address)).await {
            wait.again("the server refuses it").await;
        }
    }
    let stored = ["unit-1/trust.json", "certs/sequencer-1.trust.json"];
    Wait::until("it is stored", || {
        stored.iter().all(|it| dev.dir().join(it).exists())
    })
    .await;
    dev.interrupt();
    dev.start_again();
    dev.run(&["log", "append", "y"]).done();
}

/// TRUST-3
#[test]
fn a_removed_machine_with_a_certificate_from_outside_is_refused() {
    let mut fleet = Fleet::new();
    let folder = fleet.path("certs");
    let peers = addresses(&fleet, &[1, 2]);
    run(&["certs", "init", "--dir", &folder]).done();
    let admin = Holder::issue(folder.as_ref(), "admin", "admin", &peers);
    let joined = peers.join(",");
    let flags = |name| ["--certs", &folder, "--name", name, "--peers", &joined];
    for (number, name) in [(1, "m1"), (2, "m2")] {
        run(&[
            "certs", "issue", "--dir", &folder, "--role", "machine", "--name", name,
        ])
        .done();
        fleet.spawn(number, number, &flags(name));
    }
    admin.run(&["node", "init", "--deadline", "60s"]).done();
    (1..=2).for_each(|number| fleet.await_ready(number));
    admin
        .run(&["cluster", "set", "replicas=1", "--deadline", "60s"])
        .done();

    admin
        .run(&["node", "remove", "m2", "--deadline", "60s"])
        .done();

    Holder::of(folder.as_ref(), "m2", &peers[..1]).is_refused(&fleet, &[], REVOKED);
    assert_eq!(fleet.await_end(2), Some(0));
    fs::remove_dir_all(fleet.dir(2)).unwrap();
    fleet
        .try_start(2, &flags("m2"))
        .refused(1, &["m2 was removed"]);
    admin.has_access(&fleet, &[]);
}

/// LEVEL-1
#[tokio::test]
async fn a_cluster_of_the_first_release_takes_trust_back_without_an_upgrade() {
    let mut fleet = Fleet::new();
    unpack_machine(&fleet, &golden::folder().join("0.3.0"));
    start(&mut fleet, 1, &[]);
    let servers = addresses(&fleet, &[1]);
    let app = Holder::issue(&certs(&fleet, 1), "writer", "app", &servers);
    fleet.run(1, &["cluster", "set", "replicas=1"]).done();
    fleet.join(2, 1);
    let thief = Holder::of(&certs(&fleet, 2), "admin", &servers);

    fleet.run(1, &["node", "remove", "node-2"]).done();
    fleet.run(1, &["certs", "replace"]).done();

    thief.is_refused(&fleet, &[1], RETIRED);
    app.has_access(&fleet, &[1]);
}
