//! A `milonga dev` that runs as a child process of another command.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use milonga_client::{ClusterConfig, Log};
use milonga_wire::WriteMode;
use rustix::process::Signal;

use super::folder::{CLUSTER_FILE, last_line};
use super::process::send_signal;
use super::supervisor::ListedServer;
use crate::failure::{Failure, Outcome};
use crate::program::own_program;

/// The child process and its cluster; dropping it stops both.
pub(crate) struct ClusterChild {
    child: std::process::Child,
    dir: PathBuf,
    writes: WriteMode,
}

impl ClusterChild {
    /// Starts a cluster in `dir`, and waits until it is ready.
    pub(crate) fn start(dir: &Path, writes: WriteMode) -> Outcome<Self> {
        let failed = |why| Failure::failed(format!("the cluster did not start: {why}"));
        let program = own_program().map_err(failed)?;
        std::fs::create_dir_all(dir).map_err(|why| Failure::file(dir, why))?;
        let log = dir.join("dev.log");
        let stderr = std::fs::File::create(&log).map_err(|why| Failure::file(&log, why))?;

        let mut child = Command::new(program)
            .arg("dev")
            .arg("--dir")
            .arg(dir)
            .args(["--writes", &writes.to_string()])
            .args(["--parent", &std::process::id().to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .map_err(failed)?;
        let stdout = child.stdout.take();
        let cluster = Self {
            child,
            dir: dir.to_owned(),
            writes,
        };

        let mut line = String::new();
        let read = stdout.map(|stdout| BufReader::new(stdout).read_line(&mut line));
        if matches!(read, Some(Ok(_))) && line.trim() == "ready" {
            return Ok(cluster);
        }
        let last = last_line(&log);
        Err(Failure::failed(format!(
            "the cluster did not start: {last}"
        )))
    }

    /// Connects a client of its own to the cluster.
    pub(crate) fn connect(&self) -> Outcome<Log> {
        Ok(ClusterConfig::load(&self.dir.join(CLUSTER_FILE))?.connect()?)
    }

    /// Kills all processes, the supervisor first, and starts them again on the same data.
    pub(crate) fn restart_all(mut self) -> Outcome<Self> {
        let all = ListedServer::read(&self.dir)?;
        let _ = self.child.kill();
        for pid in all.iter().filter_map(|listed| listed.pid) {
            let _ = send_signal(pid, Signal::KILL);
        }
        let _ = self.child.wait();
        Self::start(&self.dir, self.writes)
    }

    pub(crate) fn kill(&self, name: &str) -> Outcome {
        let all = ListedServer::read(&self.dir)?;
        let listed = all.iter().find(|listed| listed.name == name);
        let pid = listed
            .and_then(|listed| listed.pid)
            .ok_or_else(|| Failure::failed(format!("{name} is not running")))?;
        send_signal(pid, Signal::KILL)
            .map_err(|why| Failure::failed(format!("{name} cannot be killed: {why}")))
    }
}

impl Drop for ClusterChild {
    fn drop(&mut self) {
        // The id of an ended process may belong to another one now.
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }
        let _ = send_signal(self.child.id(), Signal::TERM);
        let _ = self.child.wait();
    }
}
