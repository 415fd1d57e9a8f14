//! `milonga start` and `milonga node`, as real processes.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};

use rustix::process::Signal;

use crate::etcd::send;
use crate::support::fleet::Fleet;
use crate::support::load::{TIMEOUT, Wait};
use crate::support::{Ran, run};
use crate::verify::flip_before;

#[test]
fn one_machine_keeps_its_records_through_a_crash_and_a_new_address() {
    let mut fleet = Fleet::of(1);

    fleet.stop(1, Signal::KILL);
    fleet.start(1, &[]);
    assert_eq!(fleet.stop(1, Signal::TERM), Some(0));
    fleet.spawn(1, 2, &[]);
    fleet.await_ready(1);

    fleet.check(1);
    assert_eq!(fleet.list(1, "address"), [fleet.address(2)]);
}

#[test]
fn the_first_machine_is_lost_and_replaced_through_the_others() {
    let mut fleet = Fleet::of(3);
    fleet.wipe(1);
    fleet.run(2, &["log", "append", "second"]).done();
    let status = fleet
        .run(2, &["cluster", "status", "-o", "json"])
        .done()
        .json();

    fleet.join(4, 3);
    fleet.run(2, &["node", "remove", "node-1"]).done();

    let issues = status["issues"].as_array().unwrap();
    assert_eq!(
        (issues.len(), &issues[0]["code"]),
        (1, &"machine-down".into()),
        "{status}"
    );
    assert_eq!(fleet.list(4, "name"), ["node-2", "node-3", "node-4"]);
    assert_eq!(fleet.list(4, "share_percent"), [100; 3]);
    fleet.check(4);
}

/// JOIN-2
#[test]
fn a_wiped_machine_begins_no_cluster_and_takes_its_place_with_a_token() {
    let mut fleet = Fleet::of(3);
    fleet.wipe(1);

    let alone = fleet.try_start(1, &[]);
    fleet.join(1, 2);

    alone.refused(4, &["seems to belong to a cluster", "--join"]);
    assert_eq!(fleet.list(1, "name"), ["node-2", "node-3", "node-1"]);
    fleet.check(1);
}

/// JOIN-1
#[test]
fn a_token_admits_one_machine_to_its_own_cluster() {
    let mut fleet = Fleet::of(1);
    fleet.start(5, &["--new-cluster"]);
    let token = fleet.token(1);
    let foreign = fleet.token(5);
    fleet.start(2, &["--join", &token]);
    fleet.stop(2, Signal::TERM);
    fleet.wipe(5);
    fleet.start(5, &["--new-cluster"]);

    let refused = |number, token: &str| fleet.try_start(number, &["--join", token]);

    refused(3, &token).refused(4, &["used already, by node-2"]);
    refused(3, &token[..900]).refused(2, &["not a whole token"]);
    refused(3, &foreign).refused(1, &["not accepted", "another cluster"]);
    refused(2, &foreign).refused(4, &["belongs to cluster"]);
    fleet.try_start(3, &[]).refused(4, &["has begun to join"]);
    fleet.start(2, &["--join", &token]);
    fleet.join(3, 2);
    fleet.check(3);
}

/// A socket that answers nothing is what a firewall looks like.
#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn blocked_udp_is_named_in_both_directions() {
    let mut fleet = Fleet::of(1);
    let blocked = UdpSocket::bind(fleet.address(7)).unwrap();
    let advertised = blocked.local_addr().unwrap().to_string();
    let tokens = [fleet.token(1), fleet.token(1)];

    let unreached = fleet.try_start(2, &["--join", &tokens[0], "--advertise", &advertised]);
    fleet.start(2, &[]);
    fleet.stop(2, Signal::KILL);
    fleet.stop(1, Signal::KILL);
    let unanswered = fleet.try_start(3, &["--join", &tokens[1]]);

    unreached.refused(3, &["has not reached this machine", "UDP"]);
    unanswered.refused(3, &["no machine of the cluster answers", "UDP"]);
}

/// STOP-1; no client notices a failure, and no unit is emptied.
#[test]
fn a_rolling_restart_is_a_hand_over_and_a_return_for_each_machine() {
    let mut fleet = Fleet::of(3);
    let before = fleet
        .run(1, &["cluster", "layouts", "-o", "json"])
        .done()
        .lines()
        .len();

    for number in [1, 2, 3, 1] {
        assert_eq!(fleet.stop(number, Signal::TERM), Some(0));
        fleet.run(number, &["log", "append", "meanwhile"]).done();
        fleet.start(number, &[]);
    }

    let terms = fleet
        .run(1, &["cluster", "layouts", "-o", "json"])
        .done()
        .out;
    let terms: Vec<&str> = terms.lines().skip(before).collect();
    let count = |words| terms.iter().filter(|term| term.contains(words)).count();
    assert_eq!(
        (count(" stops\""), count("keeps its records")),
        (4, 4),
        "{terms:#?}"
    );
    fleet.check(1);
}

/// Regression: its unit had not restarted, so the chain lacked a copy for a minute.
#[test]
fn a_machine_that_was_frozen_gets_its_place_back_without_waiting() {
    let mut fleet = Fleet::of(3);
    fleet.signal(3, Signal::STOP);
    fleet.run(1, &["log", "append", "meanwhile"]).done();

    fleet.signal(3, Signal::CONT);

    fleet.check(1);
    let terms = fleet.run(1, &["cluster", "layouts", "-o", "json"]).done();
    assert!(terms.out.contains("keeps its records"), "{terms:?}");
    assert_eq!(fleet.stop(3, Signal::TERM), Some(0));
}

#[tokio::test]
async fn a_fourth_machine_takes_a_share_and_gives_it_back() {
    let mut fleet = Fleet::of(3);
    let needed = fleet.run(1, &["node", "drain", "node-1"]);
    fleet.join(4, 1);
    // It is ready without a share if another machine was too slow to answer meanwhile.
    Wait::until("equal shares", || fleet.list(1, "share_percent") == [75; 4]).await;

    let plan = fleet
        .run(2, &["node", "remove", "node-1", "--plan", "-o", "json"])
        .done()
        .json();
    let planned = fleet.list(2, "state");
    fleet.run(2, &["node", "drain", "node-1"]).done();
    let drained = fleet.list(2, "state");
    fleet.run(2, &["node", "remove", "node-1"]).done();

    needed.refused(4, &["cannot leave", "3 other machines"]);
    assert_eq!(plan["copies"].as_array().unwrap().len(), 3);
    assert_eq!(planned, ["up"; 4]);
    assert_eq!(drained, ["drained", "up", "up", "up"]);
    assert_eq!(fleet.await_end(1), Some(0));
    fleet.try_start(1, &[]).refused(1, &["node-1 was removed"]);
    fleet.check(2);
}

/// JOIN-2
#[test]
fn machines_with_certificates_from_outside_wait_for_node_init() {
    let mut fleet = Fleet::certified_outside();

    fleet.run(0, &["node", "init"]).done();
    (1..=3).for_each(|number| fleet.await_ready(number));
    fleet.run(0, &["log", "append", "first"]).done();
    fleet.wipe(1);
    fleet.spawn_certified(1);
    let again = fleet.run(0, &["node", "init"]).done();
    fleet.await_ready(1);

    assert!(again.out.contains("has a cluster already"), "{again:?}");
    let late = fleet.run(0, &["node", "init", "--restore", "backup"]);
    late.refused(4, &["began without a backup"]);
    fleet
        .run(0, &["node", "token"])
        .refused(4, &["certificate from outside"]);
    fleet.check(0);
}

#[test]
fn a_backup_begins_a_new_cluster_that_other_machines_join() {
    let mut fleet = Fleet::of(1);
    let backup = fleet.path("backup");
    fleet.run(1, &["cluster", "backup", &backup]).done();
    fleet.wipe(1);

    fleet.start(2, &["--restore", &backup]);
    fleet.join(3, 2);
    fleet.join(4, 3);
    fleet.check(4);
    fleet.wipe(2);
    fleet.stop(3, Signal::KILL);
    let again = fleet.try_start(3, &["--restore", &backup]);
    fleet.start(3, &[]);

    again.refused(4, &["belongs to a cluster already"]);
    let read = fleet.run(3, &["log", "read", "0.."]).done();
    assert!(read.out.contains("first"), "{read:?}");
}

/// JOIN-3
#[test]
fn a_start_from_a_file_from_variables_or_as_a_service_begins_a_cluster_only_on_request() {
    let mut fleet = Fleet::new();
    let (dir, listen, file) = (
        fleet.path("1"),
        fleet.address(1),
        fleet.path("machine.toml"),
    );
    std::fs::write(&file, format!("dir = '{dir}'\nlisten = '{listen}'")).unwrap();
    let program = env!("CARGO_BIN_EXE_milonga");
    let check_refusals = || {
        for script in [
            format!("exec {program} start --config {file}"),
            format!("MILONGA_DIR={dir} MILONGA_LISTEN={listen} exec {program} start"),
            format!(
                "SYSTEMD_EXEC_PID=$$ exec {program} start --dir {dir} --listen {listen} --new-cluster"
            ),
        ] {
            let mut command = std::process::Command::new("timeout");
            let output = command.args(["60", "sh", "-c", &script]).output();
            Ran::from(output.unwrap()).refused(4, &["milonga node init --dir"]);
        }
    };
    check_refusals();

    run(&["node", "init", "--dir", &dir]).done();
    fleet.start(1, &["--config", &file]);

    run(&["node", "init", "--dir", &dir]).refused(4, &["already"]);
    assert!(!fleet.dir(1).join("new-cluster").exists());
    fleet.wipe(1);
    check_refusals();
}

#[test]
fn flags_that_cannot_work_are_refused_before_anything_is_made() {
    let fleet = Fleet::new();
    let dir = fleet.path("1");
    let start = |listen: &str, flags: &[&str]| {
        run(&[&["start", "--dir", &dir, "--listen", listen], flags].concat())
    };
    let own = fleet.address(1);

    start("0.0.0.0:7000", &[]).refused(2, &["--advertise"]);
    start("127.0.0.1:0", &[]).refused(2, &["fixed port"]);
    start(&own, &["--name", "db.example"]).refused(2, &["machine name"]);
    start(&own, &["--etcd", &own, "--etcd-option", "colour=red"]).refused(2, &["--colour"]);
    start(&own, &["--restore", "backup", "--join", "token"]).refused(2, &["leave out"]);
    start(&own, &["--peers", "db-2:7000"]).refused(2, &["--join"]);
    start(&own, &["--join", ""]).refused(2, &["token is empty"]);

    assert_eq!(std::fs::read_dir(fleet.dir(1)).unwrap().count(), 0);
}

/// Regression: the machine went on with a closed port.
#[test]
fn a_front_end_that_has_ended_is_started_again() {
    let mut fleet = Fleet::new();
    let [kafka, etcd] = [":9092", ":2379"].map(|port| fleet.address(1).replace(":7000", port));
    fleet.start(1, &["--new-cluster", "--kafka", &kafka, "--etcd", &etcd]);

    for (name, address) in [("kafka", kafka), ("etcd", etcd)] {
        fleet.run(1, &["object", "remove", name, "--force"]).done();

        // A front end opens its port, and then creates its object.
        assert!((0..2_000).any(|_| fleet.run(1, &["stream", "show", name]).code == 0));
        std::net::TcpStream::connect(address).unwrap();
    }
    assert_eq!(fleet.stop(1, Signal::TERM), Some(0));
}

/// Regression: the machine ended, and with it the servers that a repair needs.
#[tokio::test]
async fn a_front_end_that_cannot_read_its_state_waits_while_the_servers_run() {
    let mut fleet = Fleet::new();
    let kafka = format!("--kafka={}", fleet.port(1, 9092));
    fleet.start(1, &["--new-cluster"]);
    fleet
        .run(1, &["kv", "put", "--map=damaged-name", "a", "1"])
        .done();
    fleet.stop(1, Signal::TERM);
    flip_before(&fleet.dir(1).join("unit-1"), "damaged-name", 0);

    fleet.spawn(1, 1, &[&kafka]);

    let log = || std::fs::read_to_string(fleet.path("1.log")).unwrap();
    Wait::until("a failed start", || {
        log().contains("cannot start yet") || log().contains("has ended")
    })
    .await;
    assert!(!log().contains("has ended"), "{}", log());
    assert_eq!(fleet.stop(1, Signal::TERM), Some(0));
}

/// Regression: the machine ended, and with it the servers that the removal needs.
#[tokio::test]
async fn a_front_end_whose_name_is_taken_says_so_and_starts_once_it_is_free() {
    let mut fleet = Fleet::new();
    let [kafka, admin] = [9092, 9700].map(|port| fleet.port(1, port));
    fleet.start(1, &["--new-cluster"]);
    fleet.run(1, &["kv", "put", "--map=kafka", "a", "1"]).done();
    fleet.stop(1, Signal::TERM);

    fleet.spawn(1, 1, &["--kafka", &kafka, "--admin", &admin]);
    Wait::until("the probe names the cause", || {
        fleet.run(1, &["ready", &admin]).err.contains("is a map")
    })
    .await;

    fleet.run(1, &["object", "remove", "kafka"]).done();
    fleet.await_ready(1);
}

/// NODE-1. Regression: each port took all open files as its own, and appends failed.
#[test]
fn idle_connections_at_two_ports_stop_neither_appends_nor_a_third_port() {
    let mut fleet = Fleet::new();
    fleet.open_files_max = Some(256);
    let [etcd, kafka, http] = [2379, 9092, 8080].map(|port| fleet.port(1, port));
    fleet.start(
        1,
        &[
            "--new-cluster",
            "--etcd",
            &etcd,
            "--kafka",
            &kafka,
            "--http",
            &http,
        ],
    );

    let _idle = [etcd, kafka].map(|port| {
        let mut idle: Vec<_> = (0..128)
            .map(|_| TcpStream::connect(&port).unwrap())
            .collect();
        // The port closes the last one after it has accepted or closed all others.
        let mut last = idle.pop().unwrap();
        last.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert_eq!(last.read(&mut [0]).unwrap(), 0);
        idle
    });

    // More than the unit's first files hold.
    for _ in 0..24 {
        let answer = send(&http, "POST /v1/log HTTP/1.0", &"x".repeat(1_000_000));
        let answer = std::io::read_to_string(answer).unwrap();
        assert!(answer.starts_with("HTTP/1.0 200"), "{answer}");
    }
}

/// AUTH-9.
#[test]
fn only_connections_with_an_admitted_request_stay_open() {
    let mut fleet = Fleet::new();
    let [etcd, http, console] = [2379, 8080, 9750].map(|port| fleet.port(1, port));
    fleet.start(
        1,
        &[
            "--new-cluster",
            "--etcd",
            &etcd,
            "--http",
            &http,
            "--console",
            &console,
        ],
    );
    let connect = |port: &str, sent: &str| {
        let mut stream = TcpStream::connect(port).unwrap();
        stream.set_read_timeout(Some(2 * TIMEOUT)).unwrap();
        stream.write_all(sent.as_bytes()).unwrap();
        stream
    };
    let request = |line: &str, connection: &str| {
        format!("{line} HTTP/1.1\r\nConnection: {connection}\r\nContent-Length: 2\r\n\r\n{{}}")
    };

    let admitted = [
        (&etcd, "POST /v3/lease/leases"),
        (&http, "GET /v1/log/end"),
        (&console, "GET /api/streams"),
    ];
    let admitted = admitted.map(|(port, line)| (connect(port, &request(line, "keep-alive")), line));
    let others = [
        connect(&etcd, ""),
        connect(&etcd, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
        connect(&http, "GET /v1/log/end HTTP/1.1\r\n"),
        connect(&console, &request("GET /livez", "keep-alive")),
    ];

    for mut stream in others {
        stream.read_to_end(&mut vec![]).unwrap();
    }
    for (mut stream, line) in admitted {
        stream.write_all(request(line, "close").as_bytes()).unwrap();
        let answers = std::io::read_to_string(stream).unwrap();
        assert_eq!(answers.matches("HTTP/1.1 200").count(), 2, "{answers}");
    }
}
