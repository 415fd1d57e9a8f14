//! Programs that observe a cluster: a browser with the console, Prometheus with metrics and
//! alerts, a service manager. If a program is not installed, its test prints `skipped` and passes.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::iter;
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::browser::Browser;
use crate::support::load::Wait;
use crate::support::{Cluster, SMALL, milonga, run};
use crate::verify::flip;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::tools::skip;

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Console {
    _process: Process,
    url: String,
}

impl Console {
    fn start(dev: &Cluster, listen: &str) -> Self {
        let mut child = milonga()
            .args(["--cluster", &dev.file("milonga.toml"), "-o", "json"])
            .args(["console", "--listen", listen])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = child.stdout.take().unwrap();
        let process = Process(child);
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let page: Value = serde_json::from_str(&line).unwrap();
        Self {
            _process: process,
            url: page["url"].as_str().unwrap().to_owned(),
        }
    }
}

/// The page loads its data, fits a phone, has a dark and a light theme, updates itself, and
/// reconnects when the console is back.
#[test]
fn the_console_lives_in_a_browser() {
    let Some(mut browser) = Browser::start() else {
        skip("there is no Chromium here");
        return;
    };
    let dev = Cluster::separate(&SMALL);
    let served = Console::start(&dev, "127.0.0.1:0");
    let url = served.url.clone();
    browser.call("Page.navigate", &json!({"url": format!("{url}#/cluster")}));
    for words in ["unit-1", "healthy"] {
        browser.reads(words);
    }
    assert_eq!(
        browser.run("performance.getEntriesByType('resource').filter(it => !it.name.startsWith(location.origin)).length"),
        0,
        "it needs something from elsewhere"
    );

    let phone = json!({"width": 390, "height": 844, "deviceScaleFactor": 2, "mobile": true});
    browser.call("Emulation.setDeviceMetricsOverride", &phone);
    assert_eq!(browser.run("document.documentElement.scrollWidth"), 390);
    let mut colours = ["light", "dark"].map(|theme| {
        let theme = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        browser.call("Emulation.setEmulatedMedia", &theme);
        browser.run("getComputedStyle(document.body).backgroundColor")
    });
    colours.sort_by_key(Value::to_string);
    assert_ne!(colours[0], colours[1]);

    dev.tell("stop", "unit-2", &["--kill"]).done();
    browser.reads("milonga cluster");

    drop(served);
    browser.reads("disconnected");
    let listen = url.trim_start_matches("http://").trim_end_matches('/');
    let _served = Console::start(&dev, listen);
    dev.run(&["cursor", "set", "set-later", "0"]).done();
    browser.reads("set-later");
}

/// Runs `promtool` with `input`, and checks that it finds no fault.
fn promtool(args: &[&str], input: &[u8]) {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/prometheus");
    let mut child = Command::new("promtool")
        .current_dir(files)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
}

/// The files of `deploy/prometheus` load, alerts fire when they should, and the metrics of each
/// kind of server are well-formed.
#[test]
fn prometheus_takes_what_it_is_given() {
    if Command::new("promtool").arg("--version").output().is_err() {
        skip("there is no promtool here");
        return;
    }
    promtool(&["check", "config", "prometheus.yml"], b"");
    promtool(&["test", "rules", "alerts-test.yml"], b"");
    let dev = Cluster::separate(&SMALL);
    dev.run(&["log", "append", "x", "--stream", "s"]).done();
    for server in ["layout-1", "sequencer-1", "unit-1"] {
        promtool(&["check", "metrics"], scrape(&dev, server).as_bytes());
    }
}

pub(crate) fn scrape(dev: &Cluster, server: &str) -> String {
    let mut admin = TcpStream::connect(dev.address(server)).unwrap();
    write!(admin, "GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    admin.read_to_string(&mut answer).unwrap();
    let (head, metrics) = answer.split_once("\r\n\r\n").unwrap();
    assert!(
        head.contains("200 OK") && metrics.contains("milonga_"),
        "{answer}"
    );
    metrics.to_owned()
}

/// Regression: no metric showed that appends waited for a unit, and only a scrub updated that of
/// damage.
#[tokio::test]
async fn metrics_follow_the_status_of_the_cluster() {
    let dev = Cluster::separate(&SMALL);
    let shows = async |server: &str, lines: &[&str]| {
        Wait::until(&lines.join(", "), || {
            let metrics = scrape(&dev, server);
            lines
                .iter()
                .all(|line| metrics.lines().any(|it| it == *line))
        })
        .await;
    };
    dev.run(&["log", "append", "a record"]).done();
    // A unit keeps the last bytes that it read; after a scrub, they are of this record.
    dev.run(&["log", "append", &"x".repeat(100_000)]).done();
    dev.run(&["cluster", "set", "min-replicas=2"]).done();
    dev.run(&[
        "cluster",
        "remove",
        "unit",
        "unit-2",
        "--now",
        "--force-lose-data",
    ])
    .done();
    let short = r#"milonga_cluster_issues{code="short-chain"}"#;

    shows(
        "layout-1",
        &["milonga_cluster_available 0", &format!("{short} 1")],
    )
    .await;
    dev.run(&["cluster", "set", "min-replicas=1"]).done();
    dev.run(&["cluster", "set", "replicas=1"]).done();
    shows(
        "layout-1",
        &["milonga_cluster_available 1", &format!("{short} 0")],
    )
    .await;

    flip(&dev, "unit-1", "a record");
    assert_eq!(dev.run(&["cluster", "verify"]).code, 10);
    shows(
        "unit-1",
        &[r#"milonga_logunit_damaged_positions{server="unit-1"} 1"#],
    )
    .await;
}

/// The test plays a service manager with `Type=notify` and `WatchdogSec`. A full disk for logs ends
/// no server.
#[test]
fn a_service_manager_hears_that_a_server_is_ready_lives_and_ends() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let certs = path("certs");
    run(&["certs", "init", "--dir", &certs]).done();
    let issue = ["certs", "issue", "--dir", &certs, "--role", "layout"];
    run(&[&issue[..], &["--name", "l"]].concat()).done();

    let manager = UnixDatagram::bind(path("manager")).unwrap();
    manager
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let full = || File::options().write(true).open("/dev/full").unwrap();
    let hears = || {
        let mut message = [0; 256];
        let length = manager.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length])
            .trim()
            .to_owned()
    };
    let server = milonga()
        .args(["layout", "--name", "l", "--listen", "127.0.0.1:0"])
        .args(["--dir", &path("store"), "--certs", &certs])
        .env("NOTIFY_SOCKET", path("manager"))
        .env("WATCHDOG_USEC", "300000")
        .stdout(full())
        .stderr(full())
        .spawn()
        .unwrap();
    let mut server = Process(server);
    assert_eq!(hears(), "READY=1");
    assert_eq!(hears(), "WATCHDOG=1");
    kill_process(Pid::from_child(&server.0), Signal::TERM).unwrap();
    let last = iter::repeat_with(hears).find(|message| message != "WATCHDOG=1");
    assert_eq!(last.as_deref(), Some("STOPPING=1"));
    assert!(server.0.wait().unwrap().success());
}
