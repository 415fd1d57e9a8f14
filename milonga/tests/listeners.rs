//! Named listeners, the settings that front ends share, and the ways to start a machine.
//! `tests/clients/two_networks.py` has real clients at several listeners.

use std::process::Stdio;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use runner::Process;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::etcd::ask;
use crate::kafka::Connection;
use crate::support::fleet::Fleet;
use crate::support::{milonga, run};

const ETCD: u16 = 2379;
const KAFKA: u16 = 9092;
/// The port of etcd's listener `outside`.
const OUTSIDE: u16 = 12379;

/// The flags for both front ends of a machine, and `more`.
fn flags(fleet: &Fleet, number: usize, more: &str) -> Vec<String> {
    let [etcd, kafka] = [ETCD, KAFKA].map(|port| fleet.port(number, port));
    let line = format!("--etcd {etcd} --kafka {kafka} {more}");
    line.split_whitespace().map(str::to_owned).collect()
}

fn start(fleet: &mut Fleet, number: usize, more: &str) {
    let flags = flags(fleet, number, more);
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    fleet.start(number, &flags);
}

#[track_caller]
fn check_refused(fleet: &Fleet, number: usize, more: &str, words: &[&str]) {
    let flags = flags(fleet, number, more);
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    fleet.try_start(number, &flags).refused(4, words);
}

/// The codes and subjects of the status's `issues` or `advice`.
fn findings(fleet: &Fleet, list: &str) -> Vec<String> {
    let status = fleet.run(1, &["cluster", "status", "-o", "json"]).json();
    let found = status[list].as_array().unwrap().iter();
    found
        .map(|it| format!("{} {}", it["code"], it["subject"]).replace('"', ""))
        .collect()
}

/// LISTEN-3. Regression: the machine joined, and clients with passwords could not use it.
#[test]
fn a_machine_with_other_listeners_starts_only_to_begin_a_change() {
    let mut fleet = Fleet::new();
    let passwords = "--plaintext --plaintext-passwords";
    start(&mut fleet, 1, &format!("--new-cluster {passwords}"));
    let join = format!("--join {}", fleet.token(1));

    // An attempt that reaches no machine must not count as a start.
    fleet.signal(1, Signal::STOP);
    let mut early = fleet.command(2, 2);
    let mut early = early.args(flags(&fleet, 2, &join)).spawn().unwrap();
    while !fleet.dir(2).join("machine.json").exists() {
        assert!(early.try_wait().unwrap().is_none());
    }
    early.kill().unwrap();
    early.wait().unwrap();
    fleet.signal(1, Signal::CONT);

    let words = [
        "default (plaintext, plaintext-passwords)",
        "--change-listeners",
    ];
    check_refused(&fleet, 2, &join, &words);
    assert_eq!(fleet.list(1, "name"), ["node-1"]);

    // The token is still unused.
    start(&mut fleet, 2, &format!("{join} {passwords}"));
    fleet.stop(2, Signal::TERM);
    check_refused(&fleet, 2, "", &words);

    start(&mut fleet, 2, "--change-listeners");
    assert!(findings(&fleet, "issues").contains(&"listeners-differ node-2".to_owned()));

    // A machine that has started with its listeners before always may again.
    fleet.stop(2, Signal::TERM);
    start(&mut fleet, 2, "");
}

/// LISTEN-1.
#[test]
fn each_listener_of_etcd_has_its_own_list_of_members() {
    let mut fleet = Fleet::new();
    let listener = |fleet: &Fleet, number| {
        let address = fleet.port(number, OUTSIDE);
        format!("--etcd-listener outside={address},advertise=db-{number}:1")
    };
    let first = listener(&fleet, 1) + " --new-cluster";
    start(&mut fleet, 1, &first);
    let second = format!("{} --join {}", listener(&fleet, 2), fleet.token(1));
    start(&mut fleet, 2, &second);
    let list = |port| ask(&fleet.port(1, port), "/v3/cluster/member/list", &json!({}));

    // A front end enters the list just after it is ready.
    let outside = std::iter::repeat_with(|| list(OUTSIDE)["members"].clone())
        .take(10_000)
        .find(|members| members[1].is_object())
        .unwrap();

    let urls = [0, 1].map(|index| outside[index]["clientURLs"].clone());
    assert_eq!(urls, [json!(["http://db-1:1"]), json!(["http://db-2:1"])]);
    let inside = list(ETCD)["members"].to_string();
    assert!(
        inside.contains(&fleet.port(2, ETCD)) && !inside.contains("db-"),
        "{inside}"
    );
}

/// SETTING-1.
#[test]
fn a_setting_of_an_admin_holds_at_once_and_outlasts_the_flags_of_a_restart() {
    let mut fleet = Fleet::new();
    let limit = "--etcd-option max-request-bytes=1MiB";
    start(&mut fleet, 1, &format!("--new-cluster {limit}"));
    let setting = |fleet: &Fleet| {
        let rows = fleet
            .run(1, &["cluster", "settings", "-o", "json"])
            .done()
            .lines();
        let row = rows
            .into_iter()
            .find(|it| it["name"] == "max-request-bytes");
        row.map(|it| (it["value"].clone(), it["source"].clone()))
            .unwrap()
    };
    let put = |fleet: &Fleet, bytes| {
        let address = fleet.port(1, ETCD);
        // A read brings the front end's copy up to date.
        ask(&address, "/v3/kv/range", &json!({"key": "YQ=="}));
        let request = json!({"key": "YQ==", "value": BASE64.encode(vec![7; bytes])});
        ask(&address, "/v3/kv/put", &request)["message"].clone()
    };
    assert_eq!(setting(&fleet), (json!(1 << 20), json!("flag")));
    assert_eq!(put(&fleet, 1_100_000), "etcdserver: request is too large");

    let set = |value| fleet.run(1, &["cluster", "set", value]);
    set("max-request-bytes=11MiB").refused(2, &["10.00 MiB"]);
    set("max-request-bytes=10MiB").done();
    assert_eq!(put(&fleet, 10_000_000), Value::Null);

    fleet.stop(1, Signal::KILL);
    start(&mut fleet, 1, limit);
    assert_eq!(setting(&fleet), (json!(10 << 20), json!("admin")));
    assert_eq!(put(&fleet, 1_700_000), Value::Null);
}

/// KAFKA-91.
#[test]
fn a_topic_that_demands_two_copies_takes_records_on_one_machine_and_on_two() {
    let mut fleet = Fleet::new();
    start(&mut fleet, 1, "--new-cluster");
    let mut client = Connection::open(&fleet.port(1, KAFKA));
    client.create_topic_with("t", 1, ("min.insync.replicas", "2"));
    client.produce_at(0);

    // A front end reports its topics at its start, and then every ten seconds.
    fleet.stop(1, Signal::TERM);
    start(&mut fleet, 1, "");
    let is_named = || findings(&fleet, "advice") == ["topic-copies the topic t"];
    assert!((0..1_000).any(|_| is_named()));

    let join = format!("--join {}", fleet.token(1));
    start(&mut fleet, 2, &join);
    fleet.run(1, &["cluster", "status", "--wait"]).done();
    Connection::open(&fleet.port(2, KAFKA)).produce_at(1);
    assert!(findings(&fleet, "advice").is_empty());
}

#[test]
fn a_machine_starts_from_a_file_and_a_wrong_key_names_it() {
    let fleet = Fleet::new();
    let (file, address, etcd) = (
        fleet.path("machine.toml"),
        fleet.address(1),
        fleet.port(1, ETCD),
    );
    let keys = format!("dir = '1'\nlisten = '{address}'\n[etcd]\nlisten = '{etcd}'\n");
    std::fs::write(&file, format!("{keys}qouta = '1GiB'")).unwrap();
    run(&["start", "--config", &file]).refused(2, &["machine.toml", "[etcd]", "`qouta`"]);
    std::fs::write(&file, format!("{keys}quota = '1GiB'")).unwrap();
    run(&["node", "init", "--dir", &fleet.path("1")]).done();

    let mut command = milonga();
    command.args([
        "start",
        "--config",
        &file,
        "--parent",
        &std::process::id().to_string(),
    ]);
    let mut machine = Process::spawn(&mut command, fleet.path("log").as_ref()).unwrap();
    machine.await_ready().unwrap();

    let status = ask(&etcd, "/v3/maintenance/status", &json!({}));
    assert_eq!(status["dbSizeQuota"], (1 << 30).to_string());
    fleet
        .run(1, &["log", "append", "the directory lies beside the file"])
        .done();
}

#[test]
fn a_temporary_machine_prints_its_ports_and_leaves_nothing_behind() {
    let home = tempfile::tempdir().unwrap();
    let mut command = milonga();
    command.args(["start", "--temporary", "-o", "json"]);
    command.args(["--kafka", "127.0.0.1:0", "--etcd", "127.0.0.1:0"]);
    command.args(["--parent", &std::process::id().to_string()]);
    let command = command.env("TMPDIR", home.path()).stdout(Stdio::piped());
    let mut machine = command.spawn().unwrap();
    let mut lines =
        std::io::BufRead::lines(std::io::BufReader::new(machine.stdout.take().unwrap()));

    let printed: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "ready");
    let text = |key| printed[key].as_str().unwrap();
    let mut client = Connection::open(text("kafka"));
    client.create_topic();
    client.produce_at(0);
    assert!(ask(text("etcd"), "/v3/kv/put", &json!({"key": "YQ=="}))["header"].is_object());
    assert_eq!(
        run(&["--cluster", text("cluster"), "topic", "consume", "t"])
            .done()
            .out,
        "hello\n"
    );

    let pid = rustix::process::Pid::from_child(&machine);
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    assert!(machine.wait().unwrap().success());
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 0);
}
