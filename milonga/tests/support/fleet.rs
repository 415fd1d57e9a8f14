//! Machines that a test starts and stops one by one.

use std::io::{BufRead, BufReader};
use std::ops::{Deref, DerefMut};
use std::process::Stdio;

use runner::{Machines, Process};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::{Ran, THIS_BUILD, run, time_limit};

/// The runner's machines in a temporary folder. Any failure fails the test.
pub(crate) struct Fleet {
    machines: Machines,
    home: TempDir,
}

impl Fleet {
    pub(crate) fn new() -> Self {
        time_limit::start();
        let home = tempfile::tempdir().unwrap();
        let machines = Machines::new(THIS_BUILD, home.path()).unwrap();
        Self { machines, home }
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

    /// Machines 1 to 3 with certificates from outside, which wait for `node init`. The directory 0
    /// has the cluster file of their admin.
    pub(crate) fn certified_outside() -> Self {
        let mut fleet = Self::new();
        let certs = fleet.path("certs");
        run(&["certs", "init", "--dir", &certs]).done();
        for name in ["admin", "m1", "m2", "m3"] {
            let role = if name == "admin" { name } else { "machine" };
            run(&[
                "certs", "issue", "--dir", &certs, "--role", role, "--name", name,
            ])
            .done();
        }

        let peers = [1, 2, 3].map(|number| fleet.address(number));
        let file = format!(
            "layout = {peers:?}\nca = \"../certs/ca.pem\"\ncert = \"../certs/admin.pem\"\nkey = \"../certs/admin.key\"\n"
        );
        std::fs::create_dir(fleet.dir(0)).unwrap();
        std::fs::write(fleet.dir(0).join("milonga.toml"), file).unwrap();

        (1..=3).for_each(|number| fleet.spawn_certified(number));
        fleet
    }

    pub(crate) fn spawn_certified(&mut self, number: usize) {
        let (certs, name) = (self.path("certs"), format!("m{number}"));
        let peers = [1, 2, 3].map(|number| self.address(number)).join(",");
        self.spawn(
            number,
            number,
            &["--certs", &certs, "--name", &name, "--peers", &peers],
        );
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.home.path().join(name).to_str().unwrap().to_owned()
    }

    /// Starts the directory `number` at the address `at`, without waiting.
    pub(crate) fn spawn(&mut self, number: usize, at: usize, flags: &[&str]) {
        self.launch(number, at, flags).unwrap();
    }

    #[track_caller]
    pub(crate) fn await_ready(&mut self, number: usize) {
        self.process(number).await_ready().unwrap();
    }

    fn process(&mut self, number: usize) -> &mut Process {
        self.processes().get_mut(&number).unwrap()
    }

    #[track_caller]
    pub(crate) fn start(&mut self, number: usize, flags: &[&str]) {
        self.spawn(number, number, flags);
        self.await_ready(number);
    }

    /// Runs a start that must fail.
    pub(crate) fn try_start(&self, number: usize, flags: &[&str]) -> Ran {
        let mut command = self.command(number, number);
        command
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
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

    pub(crate) fn signal(&mut self, number: usize, signal: Signal) {
        self.process(number).signal(signal).unwrap();
    }

    /// Sends `signal`, and returns the exit code.
    pub(crate) fn stop(&mut self, number: usize, signal: Signal) -> Option<i32> {
        self.signal(number, signal);
        self.await_end(number)
    }

    pub(crate) fn await_end(&mut self, number: usize) -> Option<i32> {
        self.process(number).wait().unwrap().code()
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

impl Deref for Fleet {
    type Target = Machines;

    fn deref(&self) -> &Machines {
        &self.machines
    }
}

impl DerefMut for Fleet {
    fn deref_mut(&mut self) -> &mut Machines {
        &mut self.machines
    }
}
