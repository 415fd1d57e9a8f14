//! Real processes for tests: the binary itself, and clusters of `tests/runner` that end with the
//! test. A cluster is up when it prints `ready`, and a process has ended when it was waited for.

pub(crate) mod browser;
pub(crate) mod field;
pub(crate) mod fleet;
pub(crate) mod golden;
pub(crate) mod link;
pub(crate) mod load;
pub(crate) mod machines;
pub(crate) mod net;
pub(crate) mod page;
mod time_limit;
pub(crate) mod tls;
pub(crate) mod tools;
pub(crate) mod volume;

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

pub(crate) use runner::command_of;
use runner::{Machines, SeparateServers};
use rustix::process::Signal;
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
    time_limit::start();
    command_of(THIS_BUILD)
}

/// The path of an earlier build, from `deploy/upgrade.sh`; otherwise that of this one.
pub(crate) fn other_build() -> String {
    std::env::var("MILONGA_OTHER_BUILD").unwrap_or_else(|_| THIS_BUILD.to_owned())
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

/// A running cluster, and its folder.
pub(crate) struct Cluster {
    servers: Servers,
    home: TempDir,
}

enum Servers {
    Machines(Machines),
    Separate(SeparateServers),
}

impl Cluster {
    /// Starts three machines, as users do.
    pub(crate) fn machines() -> Self {
        time_limit::start();
        let home = tempfile::tempdir().unwrap();
        let mut machines = Machines::new(THIS_BUILD, home.path()).unwrap();
        machines.form(vec![vec![]; 3]).unwrap();
        Self {
            servers: Servers::Machines(machines),
            home,
        }
    }

    /// Starts `milonga dev` with these flags, for a test that needs single servers.
    pub(crate) fn separate(shape: &[&str]) -> Self {
        Self::separate_with(THIS_BUILD, shape, &[])
    }

    /// The same with any build, and with the directories of some servers elsewhere.
    pub(crate) fn separate_with(
        program: &str,
        shape: &[&str],
        elsewhere: &[(&str, PathBuf)],
    ) -> Self {
        time_limit::start();
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("d");
        for (name, path) in elsewhere {
            std::fs::create_dir_all(&dir).unwrap();
            std::os::unix::fs::symlink(path, dir.join(name)).unwrap();
        }

        let servers = SeparateServers::start(command_of(program), &dir, shape).unwrap();
        Self {
            servers: Servers::Separate(servers),
            home,
        }
    }

    /// The directory with the cluster files and the certificates.
    pub(crate) fn dir(&self) -> PathBuf {
        match &self.servers {
            Servers::Machines(machines) => machines.dir(1),
            Servers::Separate(_) => self.home.path().join("d"),
        }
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

    fn separate_servers(&self) -> &SeparateServers {
        let Servers::Separate(servers) = &self.servers else {
            panic!("the test needs separate servers");
        };
        servers
    }

    /// Contents of `processes.json`.
    pub(crate) fn processes(&self) -> Vec<Value> {
        self.separate_servers().servers().unwrap()
    }

    /// Address of a server.
    pub(crate) fn address(&self, name: &str) -> String {
        let listed = self.processes();
        let entry = listed.iter().find(|entry| entry["name"] == name).unwrap();
        entry["address"].as_str().unwrap().to_owned()
    }

    /// Sends a signal to one server.
    pub(crate) fn signal(&self, name: &str, signal: Signal) {
        self.separate_servers().signal(name, signal).unwrap();
    }

    /// Kills all processes, the parent first or last.
    pub(crate) fn kill_all(&mut self, parent_first: bool) {
        if parent_first {
            self.end_supervisor(Signal::KILL);
        }
        for server in self.processes() {
            let _ = self
                .separate_servers()
                .signal(server["name"].as_str().unwrap(), Signal::KILL);
        }
        self.end_supervisor(Signal::KILL);
    }

    /// Starts the cluster again, on the same directory.
    pub(crate) fn start_again(&mut self) {
        self.start_again_with(&[]);
    }

    /// The same, with flags for `milonga dev`.
    pub(crate) fn start_again_with(&mut self, flags: &[&str]) {
        self.servers =
            Servers::Separate(SeparateServers::start(milonga(), &self.dir(), flags).unwrap());
    }

    /// Sends Ctrl-C, and returns the exit code.
    pub(crate) fn interrupt(&mut self) -> i32 {
        self.end_supervisor(Signal::INT).unwrap()
    }

    fn end_supervisor(&mut self, signal: Signal) -> Option<i32> {
        let Servers::Separate(servers) = &mut self.servers else {
            panic!("the test needs separate servers");
        };
        servers.supervisor.signal(signal).unwrap();
        servers.supervisor.wait().unwrap().code()
    }
}

/// Two machines would hide that the third has crashed.
impl Drop for Cluster {
    fn drop(&mut self) {
        if let Servers::Machines(machines) = &mut self.servers
            && !std::thread::panicking()
        {
            for process in machines.processes().values_mut() {
                process.check_alive().unwrap();
            }
        }
    }
}
