//! Every command that changes the layout, on real processes: preview, change, and appends in
//! between; and the refusals.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use crate::support::{Cluster, milonga, run};
use serde_json::Value;
use tempfile::TempDir;

/// One chain of two units, one layout server, a standby.
const SHAPE: [&str; 10] = [
    "--chains",
    "1",
    "--replicas",
    "2",
    "--layout-servers",
    "1",
    "--standbys",
    "1",
    "--spares",
    "0",
];

/// Servers that the dev cluster did not start.
struct Extras {
    home: TempDir,
    children: Vec<Child>,
}

impl Drop for Extras {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Extras {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let children = vec![];
        Self { home, children }
    }

    /// Starts a server with a certificate issued in `certs`, and returns its address.
    fn start(&mut self, role: &str, name: &str, certs: &str, layout: &str) -> String {
        let issue = [
            "certs", "issue", "--dir", certs, "--role", "server", "--name", name,
        ];
        run(&issue).done();
        let mut command = milonga();
        command.args([role, "--name", name, "--certs", certs, "--layout", layout]);
        command.args(["--listen", "127.0.0.1:0"]);
        if role != "sequencer" {
            command.arg("--dir").arg(self.home.path().join(name));
        }
        if role == "logunit" {
            command.args(["--file-bytes", "33554432"]);
        }
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let stdout = child.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        self.children.push(child);
        let address = line.trim().rsplit(' ').next().unwrap();
        assert!(address.starts_with("127.0.0.1:"), "{name}: {line:?}");
        address.to_owned()
    }
}

/// A dev cluster, servers to add to it, and the number of records appended.
struct Bench {
    dev: Cluster,
    extras: Extras,
    records: usize,
}

impl Bench {
    fn new(shape: &[&str]) -> Self {
        Self {
            dev: Cluster::separate(shape),
            extras: Extras::new(),
            records: 0,
        }
    }

    fn server(&mut self, role: &str, name: &str) -> String {
        let layout = self.dev.address("layout-1");
        self.extras
            .start(role, name, &self.dev.file("certs"), &layout)
    }

    fn append(&mut self, count: usize) {
        let lines: String = (0..count)
            .map(|line| format!("{}\n", self.records + line))
            .collect();
        let appended = self
            .dev
            .feed(&["log", "append", "--lines", "-"], lines.as_bytes());
        appended.done();
        self.records += count;
    }

    fn status(&self) -> Value {
        let status = self.dev.run(&["cluster", "status", "-o", "json"]);
        let is_unavailable = status.json()["health"] == "unavailable";
        assert_eq!(
            status.code,
            if is_unavailable { 3 } else { 0 },
            "{status:?}"
        );
        status.json()
    }

    /// Number of layouts made by admins. Caretakers make others.
    fn admin_layouts(&self) -> usize {
        let history = self.dev.run(&["cluster", "layouts", "-o", "json"]).done();
        let history = history.lines();
        history.iter().filter(|past| past["by"] == "admin").count()
    }

    fn term(&self) -> u64 {
        self.status()["term"].as_u64().unwrap()
    }

    /// Previews the change, which changes nothing, then makes it and appends.
    fn change(&mut self, args: &[&str]) -> Value {
        let before = self.admin_layouts();
        let command = [&["cluster"], args, &["-o", "json"]].concat();
        let shown = self.dev.run(&[&command[..], &["--plan"]].concat()).done();
        let shown = shown.json();
        assert_eq!(shown["plan"]["lost"], serde_json::json!([]), "{args:?}");
        for key in ["terms", "redundancy", "copies", "copy_bytes", "reach"] {
            assert!(shown["plan"].get(key).is_some(), "{key} in {shown}");
        }
        assert_eq!(
            self.admin_layouts(),
            before,
            "a plan changes nothing: {args:?}"
        );
        let mut made = self.dev.run(&command);
        if made.code == 3 {
            // A sync of a busy disk held up the layout server for seconds. The message says: try
            // again.
            made = self.dev.run(&command);
        }
        let made = made.done().json();
        assert_eq!(made["term"], made["layout"]["term"]);
        self.append(3);
        made
    }

    #[track_caller]
    fn refuse(&self, code: i32, args: &[&str], words: &[&str]) {
        let refused = self.dev.run(&[&["cluster"], args].concat());
        refused.refused(code, words);
    }

    /// Checks that every record is in the log once, in order.
    fn check(&self) {
        let read = self.dev.run(&["log", "read", "0..", "--raw"]).done();
        let expected: String = (0..self.records).map(|line| format!("{line}\n")).collect();
        assert_eq!(read.out, expected);
    }
}

/// Names of the units in the open segment, by chain.
fn open(made: &Value) -> Vec<Vec<String>> {
    let layout = &made["layout"];
    let name = |identity: &Value| {
        let unit = layout["units"]
            .as_array()
            .unwrap()
            .iter()
            .find(|unit| unit["identity"] == *identity)
            .unwrap();
        unit["name"].as_str().unwrap().to_owned()
    };
    let segments = layout["segments"].as_array().unwrap();
    segments.last().unwrap()["chains"]
        .as_array()
        .unwrap()
        .iter()
        .map(|chain| {
            chain["units"]
                .as_array()
                .unwrap()
                .iter()
                .map(name)
                .collect()
        })
        .collect()
}

/// P10: a caretaker drops the segments of a removed chain after a trim, so a cluster can shrink.
#[test]
fn a_removed_chain_can_be_switched_off_once_it_is_trimmed() {
    let mut shape = SHAPE;
    (shape[1], shape[3]) = ("2", "1");
    let mut bench = Bench::new(&shape);
    bench.append(600);
    bench.change(&["remove", "chain", "1"]);
    let plan = bench
        .dev
        .run(&["cluster", "remove", "unit", "unit-2", "--plan"])
        .out;
    assert!(plan.contains("COPY TO"), "{plan}");

    bench.dev.run(&["log", "trim", "600"]).done();
    let is_removed = || {
        bench
            .dev
            .run(&["cluster", "status"])
            .out
            .contains("removed: unit-2")
    };
    assert!((0..1_000).any(|_| is_removed()), "{}", bench.status());

    bench.dev.tell("stop", "unit-2", &["--kill"]).done();
    let made = bench.change(&["remove", "unit", "unit-2"]);
    assert!(made.to_string().contains("unit-2 stays out"), "{made}");
    bench.dev.run(&["log", "trim", "603"]).done();
    assert_eq!(bench.status()["health"], "ok");
}

/// 6.7: every change request, one after another on the same cluster.
#[test]
fn every_change_request_is_previewed_then_applied_without_loss() {
    let mut bench = Bench::new(&SHAPE);
    bench.append(40);
    let units: Vec<String> = (0..7)
        .map(|number| bench.server("logunit", &format!("e-{number}")))
        .collect();

    let made = bench.change(&["add", "spare", &units[0], "--why", "one in reserve"]);
    assert_eq!(made["layout"]["spares"][0]["name"], "e-0");
    let made = bench.change(&["remove", "unit", "unit-2", "--now"]);
    assert_eq!(open(&made), [["unit-1", "e-0"]]);
    bench.dev.run(&["cluster", "heal", "--wait"]).done();
    let made = bench.change(&["replace", "unit-1", &units[1]]);
    assert_eq!(open(&made), [["e-1", "e-0"]]);
    let made = bench.change(&["heal"]);
    let closed = made["layout"]["segments"][0]["chains"][0]["units"].as_array();
    assert_eq!(closed.unwrap().len(), 2, "{made}");
    let made = bench.change(&["add", "unit", &units[2], "--chain", "0"]);
    assert_eq!(open(&made), [["e-1", "e-0", "e-2"]]);
    let made = bench.change(&["remove", "unit", "e-2", "--now", "--no-spare"]);
    assert_eq!(open(&made), [["e-1", "e-0"]]);
    let chain = format!("{},{}", units[3], units[4]);
    let made = bench.change(&["add", "chain", &chain]);
    assert_eq!(open(&made), [["e-1", "e-0"], ["e-3", "e-4"]]);
    bench.change(&["set", "stripe-width=2"]);
    bench.append(20);
    let made = bench.change(&["remove", "chain", "0"]);
    assert_eq!(open(&made), [["e-3", "e-4"]]);
    bench.change(&["set", "trust-restarted=never"]);
    bench.change(&["set", "trust-restarted=always"]);
    bench.change(&["set", "replicas=1"]);
    bench.change(&["set", "replicas=2"]);
    bench.change(&["add", "spare", &units[5]]);
    let made = bench.change(&["remove", "unit", "e-4"]);
    assert_eq!(open(&made), [["e-3", "e-5"]]);
    bench.check();

    let made = bench.change(&["set", "sequencer=sequencer-2"]);
    assert_eq!(made["layout"]["sequencer"]["name"], "sequencer-2");
    bench.change(&["rebuild-sequencer"]);
    bench.change(&["remove", "standby", "sequencer-1"]);
    let sequencer = bench.server("sequencer", "q-9");
    bench.change(&["add", "standby", &sequencer]);
    let made = bench.change(&["set", "sequencer=q-9"]);
    assert_eq!(made["layout"]["standbys"][0]["name"], "sequencer-2");

    let next = bench.records.to_string();
    let append = ["log", "append", &next, "--stream", "orders"];
    bench.dev.run(&append).done();
    bench.records += 1;
    let two = bench.server("layout", "l-2");
    let three = bench.server("layout", "l-3");
    let set = format!("layout-servers=layout-1,{two},{three}");
    let made = bench.change(&["set", &set]);
    assert_eq!(
        made["layout"]["layout_servers"].as_array().unwrap().len(),
        3
    );
    // The new servers have all that the first one knew.
    bench.change(&["set", "layout-servers=l-2"]);
    let streams = bench.dev.run(&["log", "streams"]).done().out;
    assert!(streams.contains("orders"), "{streams}");
    // The cluster file still names only the first layout server.
    bench.change(&["rebuild-sequencer"]);

    let history = bench.dev.run(&["cluster", "layouts", "-o", "json"]).done();
    let history = history.lines();
    assert!(
        history
            .iter()
            .any(|past| past["why"] == "one in reserve" && past["by"] == "admin")
    );
    assert!(
        history
            .iter()
            .any(|past| past["change"].as_str().unwrap().contains("stripes of 2"))
    );
    let text = bench
        .dev
        .run(&["cluster", "remove", "unit", "e-5", "--now", "--plan"])
        .done()
        .out;
    for words in [
        "nothing was changed",
        "COPIES NOW",
        "servers to contact: l-2",
    ] {
        assert!(text.contains(words), "{text}");
    }
    bench.check();
}

/// Each refusal is one sentence, with an exit code for scripts.
#[test]
fn refused_changes_say_why_and_what_to_do() {
    let mut bench = Bench::new(&SHAPE);
    bench.append(5);
    let new = bench.server("logunit", "e-0");
    let used = bench.server("logunit", "e-1");
    bench.change(&["add", "unit", &used, "--chain", "0"]);
    bench.change(&["remove", "unit", "e-1", "--now", "--no-spare"]);
    let foreign = bench.dev.file("elsewhere");
    run(&["certs", "init", "--dir", &foreign]).done();
    let layout = bench.dev.address("layout-1");
    let stranger = bench.extras.start("logunit", "e-2", &foreign, &layout);
    let term = bench.term();

    bench.refuse(
        5,
        &["remove", "unit", "unit-9", "--now"],
        &["unit-9", "unit-1, unit-2"],
    );
    bench.refuse(5, &["add", "unit", &new, "--chain", "4"], &["no chain 4"]);
    bench.refuse(5, &["set", "sequencer=sequencer-9"], &["sequencer-2"]);
    bench.refuse(4, &["set", "sequencer=sequencer-1"], &["rebuild-sequencer"]);
    bench.refuse(
        4,
        &["add", "unit", &used, "--chain", "0"],
        &["e-1", "not blank", "reset-unit"],
    );
    bench.refuse(
        3,
        &["add", "unit", &layout, "--chain", "0"],
        &["may not serve as a log unit"],
    );
    bench.refuse(
        3,
        &["add", "unit", &stranger, "--chain", "0"],
        &["of this cluster", "certificate"],
    );
    bench.refuse(4, &["remove", "chain", "0"], &["the last one", "add chain"]);
    bench.refuse(
        4,
        &["add", "chain", "unit-1"],
        &["unit-1 serves in chain 0"],
    );
    bench.refuse(
        4,
        &["remove", "unit", "unit-1"],
        &["no spare answers", "add spare"],
    );
    bench.refuse(2, &["replace", "unit-1", "unit-1"], &["by itself"]);
    bench.refuse(2, &["set", "stripe-width=0"], &["expected 1 to"]);
    bench.refuse(2, &["set", "colour=red"], &["stripe-width=N"]);
    bench.refuse(2, &["declare-lost", "0..3"], &["--yes-lose-data"]);
    bench.refuse(
        2,
        &["set", "layout-servers=layout-1,layout-1"],
        &["1, 3 or 5"],
    );
    bench.change(&["remove", "unit", "unit-2", "--now", "--no-spare"]);
    bench.refuse(
        4,
        &["remove", "unit", "unit-1", "--now"],
        &["only unit of chain 0", "--chain 0"],
    );
    bench.refuse(
        4,
        &["remove", "unit", "unit-1", "--now", "--no-spare"],
        &["only unit of chain 0"],
    );
    let term = bench.term().max(term);

    let as_writer = bench.dev.run_as("writer.toml", &["cluster", "heal"]);
    as_writer.refused(1, &["a writer certificate", "role control"]);
    let forced = [
        "cluster",
        "remove",
        "unit",
        "unit-1",
        "--now",
        "--force-lose-data",
    ];
    let as_control = bench.dev.run_as("control.toml", &forced);
    as_control.refused(1, &["a control certificate", "role admin"]);
    assert_eq!(bench.term(), term);
    bench.check();
}

/// Regression: the command that `cluster status` advises for `waits` was a usage error.
#[test]
fn an_admin_gives_up_two_units_at_once() {
    let shape = ["--chains", "1", "--layout-servers", "1", "--spares", "0"];
    let mut bench = Bench::new(&shape);
    bench.append(10);
    let remove = ["cluster", "remove", "unit", "unit-2,unit-3", "--now"];
    bench.dev.run(&remove).refused(2, &["expected one name"]);

    let forced = [&remove[..], &["--force-lose-data"]].concat();
    bench.dev.run(&forced).done();

    bench.check();
}

/// P7: the data that may be lost is listed before the change, and recorded in the layout.
#[test]
fn an_admin_gives_up_what_only_a_dead_unit_held() {
    let shape = [
        "--chains",
        "1",
        "--replicas",
        "1",
        "--layout-servers",
        "1",
        "--standbys",
        "0",
        "--spares",
        "1",
    ];
    let mut bench = Bench::new(&shape);
    bench.append(10);
    // Declaring a range lost loses nothing that a unit still holds.
    let declared = ["cluster", "declare-lost", "2..4", "--yes-lose-data"];
    bench.dev.run(&declared).done();
    bench.check();
    bench.dev.tell("stop", "unit-1", &["--kill"]).done();
    // Regression: this was `degraded`, with the advice to remove the unit, which is refused.
    let status = bench.status();
    assert_eq!(status["health"], "unavailable", "{status}");
    let advice = status["issues"].to_string();
    assert!(!advice.contains("remove unit"), "{advice}");
    let plan = "cluster remove chain 0 --force-lose-data --instead ADDRESS --plan";
    assert!(advice.contains(plan), "{advice}");
    let plan = plan.replace("ADDRESS", status["spares"][0]["address"].as_str().unwrap());
    bench.dev.run(&plan.split(' ').collect::<Vec<_>>()).done();
    let remove = [
        "cluster",
        "remove",
        "unit",
        "unit-1",
        "--now",
        "--force-lose-data",
        "-o",
        "json",
    ];
    let shown = bench.dev.run(&[&remove[..], &["--plan"]].concat()).done();
    assert_eq!(shown.json()["plan"]["lost"], serde_json::json!(["0..10"]));
    bench
        .dev
        .run(&remove[..5])
        .refused(4, &["unit-1 cannot leave"]);

    let made = bench.dev.run(&remove).done();

    assert!(made.err.contains("permanently lost"), "{made:?}");
    let made = made.json();
    assert_eq!(open(&made), [["unit-2"]]);
    assert_eq!(made["layout"]["lost"][0]["end"], 10);
    bench.dev.run(&["log", "append", "after"]).done();
    let read = bench.dev.run(&["log", "read", "0..", "-o", "json"]).done();
    let kinds: Vec<Value> = read
        .lines()
        .iter()
        .map(|line| line["kind"].clone())
        .collect();
    assert_eq!(kinds.len(), 11);
    assert!(kinds[..10].iter().all(|kind| kind == "junk"), "{kinds:?}");
    let status = bench.status();
    assert_eq!(status["health"], "ok", "{status}");
}
