//! Real processes for tests: the binary itself, and a dev cluster that ends with the test. Nothing
//! here sleeps: a cluster is up when it prints `ready`, and a process has ended when it was waited
//! for.

pub(crate) mod browser;
pub(crate) mod field;
pub(crate) mod fleet;
pub(crate) mod golden;
pub(crate) mod link;
pub(crate) mod load;
pub(crate) mod machines;
pub(crate) mod net;
pub(crate) mod page;
pub(crate) mod tls;
pub(crate) mod tools;
pub(crate) mod volume;

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// The smallest cluster with replication.
pub(crate) const SMALL: [&str; 10] = [
    "--chains",
    "1",
    "--replicas",
    "2",
    "--layout-servers",
    "1",
    "--standbys",
    "0",
    "--spares",
    "0",
];

/// The path of the binary under test.
pub(crate) const THIS_BUILD: &str = env!("CARGO_BIN_EXE_milonga");

/// The binary under test.
pub(crate) fn milonga() -> Command {
    command_of(THIS_BUILD)
}

/// The path of an earlier build, from `deploy/upgrade.sh`; otherwise that of this one.
pub(crate) fn other_build() -> String {
    std::env::var("MILONGA_OTHER_BUILD").unwrap_or_else(|_| THIS_BUILD.to_owned())
}

/// A build of the binary, without the settings of this environment.
pub(crate) fn command_of(program: &str) -> Command {
    let mut command = Command::new(program);
    command
        .env_remove("MILONGA_CLUSTER")
        .env_remove("MILONGA_LOG")
        .stdin(Stdio::null());
    command
}

/// Result of a command.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Ran {
    /// Parses the output as one line of JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|why| panic!("{why}: {self:?}"))
    }

    /// Parses every line of the output as JSON.
    pub(crate) fn lines(&self) -> Vec<Value> {
        self.out
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Checks that the command failed with this exit code, and with one sentence that contains
    /// `words`.
    #[track_caller]
    pub(crate) fn refused(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        let last = self.err.lines().next_back().unwrap_or_default();
        if code != 2 {
            assert!(last.starts_with("error: "), "{self:?}");
        }
        for word in words {
            assert!(self.err.contains(word), "no `{word}` in {self:?}");
        }
    }

    /// Checks that the command succeeded.
    #[track_caller]
    pub(crate) fn done(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }
}

impl From<Output> for Ran {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            // Records may be any bytes.
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

/// Runs the binary to completion.
pub(crate) fn run(args: &[&str]) -> Ran {
    milonga().args(args).output().unwrap().into()
}

/// A running `milonga dev`, and its directory.
pub(crate) struct Dev {
    home: TempDir,
    child: Child,
}

impl Dev {
    /// Starts a cluster in a new directory.
    pub(crate) fn start(shape: &[&str]) -> Self {
        Self::start_on(shape, &[])
    }

    /// The same, with the directories of some servers elsewhere.
    pub(crate) fn start_on(shape: &[&str], elsewhere: &[(&str, PathBuf)]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("d");
        for (name, path) in elsewhere {
            std::fs::create_dir_all(&dir).unwrap();
            std::os::unix::fs::symlink(path, dir.join(name)).unwrap();
        }
        let child = spawn(THIS_BUILD, &dir, shape);
        Self { home, child }
    }

    /// Starts a cluster with another build.
    pub(crate) fn start_with(program: &str, shape: &[&str]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let child = spawn(program, &home.path().join("d"), shape);
        Self { home, child }
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.home.path().join("d")
    }

    /// Path of a file in the directory, as text for a flag.
    pub(crate) fn file(&self, name: &str) -> String {
        self.dir().join(name).to_str().unwrap().to_owned()
    }

    /// Runs a command on this cluster.
    pub(crate) fn run(&self, args: &[&str]) -> Ran {
        self.run_as("milonga.toml", args)
    }

    /// The same, with the certificate of another cluster file.
    pub(crate) fn run_as(&self, file: &str, args: &[&str]) -> Ran {
        let output = milonga()
            .arg("--cluster")
            .arg(self.dir().join(file))
            .args(args)
            .output();
        output.unwrap().into()
    }

    /// Runs a command with `input` on its standard input.
    pub(crate) fn feed(&self, args: &[&str], input: &[u8]) -> Ran {
        let mut command = milonga();
        command
            .arg("--cluster")
            .arg(self.dir().join("milonga.toml"))
            .args(args);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input).unwrap();
        drop(stdin);
        child.wait_with_output().unwrap().into()
    }

    /// Runs `dev restart` or `dev stop`.
    pub(crate) fn tell(&self, verb: &str, name: &str, flags: &[&str]) -> Ran {
        let dir = self.file("");
        run(&[&["dev", "--dir", &dir, verb, name], flags].concat())
    }

    /// Contents of `processes.json`.
    pub(crate) fn processes(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(self.dir().join("processes.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }

    /// Address of a server.
    pub(crate) fn address(&self, name: &str) -> String {
        let listed = self.processes();
        let entry = listed.iter().find(|entry| entry["name"] == name).unwrap();
        entry["address"].as_str().unwrap().to_owned()
    }

    /// Sends a signal to one server.
    pub(crate) fn signal(&self, name: &str, signal: Signal) {
        let listed = self.processes();
        let entry = listed.iter().find(|entry| entry["name"] == name).unwrap();
        let pid = i32::try_from(entry["pid"].as_i64().unwrap()).unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    }

    /// Kills all processes, the parent first or last.
    pub(crate) fn kill_all(&mut self, parent_first: bool) {
        let pids: Vec<i64> = self
            .processes()
            .iter()
            .filter_map(|entry| entry["pid"].as_i64())
            .collect();
        if parent_first {
            self.child.kill().unwrap();
        }
        for pid in pids {
            let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
            let _ = kill_process(pid, Signal::KILL);
        }
        let _ = self.child.kill();
        self.child.wait().unwrap();
    }

    /// Starts the cluster again, on the same directory.
    pub(crate) fn start_again(&mut self) {
        self.start_again_with(&[]);
    }

    /// The same, with flags for `milonga dev`.
    pub(crate) fn start_again_with(&mut self, flags: &[&str]) {
        self.child = spawn(THIS_BUILD, &self.dir(), flags);
    }

    /// Sends Ctrl-C, and returns the exit code.
    pub(crate) fn interrupt(&mut self) -> i32 {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, Signal::INT).unwrap();
        self.child.wait().unwrap().code().unwrap()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts `milonga dev` and waits until it is ready.
fn spawn(program: &str, dir: &Path, shape: &[&str]) -> Child {
    let mut child = command_of(program)
        .arg("dev")
        .arg("--dir")
        .arg(dir)
        // However the test ends, its cluster ends with it.
        .args(["--parent", &std::process::id().to_string()])
        .args(shape)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    if line != "ready\n" {
        let mut said = String::new();
        child
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut said)
            .unwrap();
        panic!("not ready: {line}{said}");
    }
    // Drains the pipe, which would otherwise fill up and block the process.
    let mut stderr = child.stderr.take().unwrap();
    std::thread::spawn(move || std::io::copy(&mut stderr, &mut std::io::sink()));
    child
}
