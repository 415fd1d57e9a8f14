//! Processes of `milonga start`. Each machine has a loopback address of its own, so all can use the
//! same ports.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::{Ran, THIS_BUILD, command_of, run};

/// The machines of a test, by number. They end with it.
pub(crate) struct Fleet {
    children: Vec<Option<Child>>,
    home: TempDir,
    network: String,
    /// The program of the machines that start from now on.
    pub(crate) program: String,
    /// Their limit of open files, if it is lower than that of the test.
    pub(crate) open_files_max: Option<u32>,
}

impl Fleet {
    pub(crate) fn new() -> Self {
        static FLEETS: AtomicU32 = AtomicU32::new(0);
        let number = FLEETS.fetch_add(1, Ordering::Relaxed);
        Self {
            children: (0..8).map(|_| None).collect(),
            home: tempfile::tempdir().unwrap(),
            network: format!("127.{}.{number}", 1 + std::process::id() % 254),
            program: THIS_BUILD.to_owned(),
            open_files_max: None,
        }
    }

    /// A cluster of the machines 1 to `count`, with one record.
    pub(crate) fn of(count: usize) -> Self {
        let mut fleet = Self::new();
        fleet.start(1, &["--new-cluster"]);
        fleet.run(1, &["log", "append", "first"]).done();
        for number in 2..=count {
            fleet.join(number, 1);
        }
        fleet
    }

    pub(crate) fn address(&self, number: usize) -> String {
        self.port(number, 7000)
    }

    /// The address of a port of a machine.
    pub(crate) fn port(&self, number: usize, port: u16) -> String {
        format!("{}.{number}:{port}", self.network)
    }

    pub(crate) fn dir(&self, number: usize) -> PathBuf {
        self.home.path().join(number.to_string())
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.home.path().join(name).to_str().unwrap().to_owned()
    }

    /// The command of the directory `number`, at the address `at`.
    pub(crate) fn command(&self, number: usize, at: usize, flags: &[&str]) -> Command {
        let mut command = command_of(&self.program);
        if let Some(limit) = self.open_files_max {
            command = command_of("sh");
            command.args([
                "-c",
                &format!(r#"ulimit -n {limit} && exec "$0" "$@""#),
                &self.program,
            ]);
        }

        command.args(["start", "--listen", &self.address(at), "--dir"]);
        command.arg(self.dir(number)).args(flags);
        command.args(["--parent", &std::process::id().to_string()]);
        command
    }

    pub(crate) fn spawn(&mut self, number: usize, at: usize, flags: &[&str]) {
        let log = std::fs::File::create(self.path(&format!("{number}.log"))).unwrap();
        let mut command = self.command(number, at, flags);
        self.children[number] = Some(command.stdout(Stdio::piped()).stderr(log).spawn().unwrap());
    }

    #[track_caller]
    pub(crate) fn await_ready(&mut self, number: usize) {
        let stdout = self.children[number]
            .as_mut()
            .unwrap()
            .stdout
            .take()
            .unwrap();
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let log = std::fs::read_to_string(self.path(&format!("{number}.log"))).unwrap();
        assert_eq!(line, "ready\n", "{log}");
    }

    #[track_caller]
    pub(crate) fn start(&mut self, number: usize, flags: &[&str]) {
        self.spawn(number, number, flags);
        self.await_ready(number);
    }

    /// Runs a start that must fail.
    pub(crate) fn try_start(&self, number: usize, flags: &[&str]) -> Ran {
        let mut command = self.command(number, number, flags);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        if stdout.lines().any(|line| line.unwrap() == "ready") {
            child.kill().unwrap();
        }
        child.wait_with_output().unwrap().into()
    }

    pub(crate) fn token(&self, from: usize) -> String {
        self.run(from, &["node", "token"])
            .done()
            .out
            .trim()
            .to_owned()
    }

    #[track_caller]
    pub(crate) fn join(&mut self, number: usize, from: usize) {
        self.start(number, &["--join", &self.token(from)]);
    }

    pub(crate) fn signal(&self, number: usize, signal: Signal) {
        let child = self.children[number].as_ref().unwrap();
        kill_process(Pid::from_child(child), signal).unwrap();
    }

    /// Sends `signal`, and returns the exit code.
    pub(crate) fn stop(&mut self, number: usize, signal: Signal) -> Option<i32> {
        self.signal(number, signal);
        self.await_end(number)
    }

    pub(crate) fn await_end(&mut self, number: usize) -> Option<i32> {
        self.children[number].take().unwrap().wait().unwrap().code()
    }

    pub(crate) fn wipe(&mut self, number: usize) {
        self.stop(number, Signal::KILL);
        std::fs::remove_dir_all(self.dir(number)).unwrap();
    }

    /// Runs a command with the cluster file of a machine.
    pub(crate) fn run(&self, number: usize, args: &[&str]) -> Ran {
        let file = self.path(&format!("{number}/milonga.toml"));
        run(&[&["--cluster", &file, "--deadline", "60s"], args].concat())
    }

    /// The values of `key` in `node list`.
    pub(crate) fn list(&self, from: usize, key: &str) -> Vec<Value> {
        let rows = self
            .run(from, &["node", "list", "-o", "json"])
            .done()
            .lines();
        rows.iter().map(|row| row[key].clone()).collect()
    }

    /// Checks that the cluster becomes healthy, and still has its first record.
    #[track_caller]
    pub(crate) fn check(&self, from: usize) {
        self.run(from, &["cluster", "status", "--wait"]).done();
        self.run(from, &["cluster", "verify"]).done();
        let read = self.run(from, &["log", "read", "0.."]).done();
        assert!(read.out.contains("first"), "{read:?}");
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
