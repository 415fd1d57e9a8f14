//! A server as a child process, which ends with its parent.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use milonga_host::Clock;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use super::folder::{config_file, last_line, log_file};
use super::plan::PlannedServer;
use crate::failure::{Failure, Outcome};
use crate::program::own_program;

/// Time for a server to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to drain before the server is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct ServerProcess {
    child: Child,
    pub(super) pid: u32,
}

impl ServerProcess {
    /// Starts `server` with this program or another build, and waits until it listens.
    pub(super) async fn start(
        dir: &Path,
        server: &PlannedServer,
        program: Option<&Path>,
        clock: &Clock,
    ) -> Outcome<Self> {
        let mut child = spawn(dir, server, program)?;
        let pid = child.id().unwrap_or(0);
        let stdout = child.stdout.take();
        let listens = clock.within(START_TIMEOUT, first_line(stdout)).await;
        if matches!(listens, Ok(Some(_))) {
            return Ok(Self { child, pid });
        }

        let name = &server.name;
        let last = last_line(&log_file(dir, &server.name));
        Err(Failure::failed(format!("{name} did not start: {last}")))
    }

    /// Waits until the process ends, and returns its status. May be called again.
    pub(super) async fn ended(&mut self) -> String {
        match self.child.wait().await {
            Ok(status) => status.to_string(),
            Err(why) => why.to_string(),
        }
    }

    /// Drains or kills the server, and waits for its end.
    pub(super) async fn stop(mut self, kill: bool, clock: &Clock) {
        let signal = if kill { Signal::KILL } else { Signal::TERM };
        self.signal(signal);
        if clock.within(STOP_TIMEOUT, self.child.wait()).await.is_err() {
            self.signal(Signal::KILL);
            let _ = self.child.wait().await;
        }
    }

    /// The child has not been waited for, so its id is not reused.
    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.child.id() {
            let _ = send_signal(pid, signal);
        }
    }
}

fn spawn(dir: &Path, server: &PlannedServer, program: Option<&Path>) -> Outcome<Child> {
    let failed = |why| Failure::failed(format!("{} cannot be started: {why}", server.name));
    let program = match program {
        Some(program) => program.to_owned(),
        None => own_program().map_err(failed)?,
    };

    let log = log_file(dir, &server.name);
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log)
        .map_err(|why| Failure::file(&log, why))?;

    Command::new(program)
        .arg(server.role.as_str())
        .arg("--config")
        .arg(config_file(dir, &server.name))
        .args(["--parent", &std::process::id().to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        // Ctrl-C must reach the parent only, which drains its children.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)
}

/// The line that a server prints once it listens; `None` if it ends before.
async fn first_line(stdout: Option<ChildStdout>) -> Option<String> {
    let mut lines = BufReader::new(stdout?).lines();
    lines.next_line().await.ok().flatten()
}

pub(super) fn send_signal(pid: u32, signal: Signal) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    Ok(kill_process(pid.ok_or(Errno::SRCH)?, signal)?)
}

/// Start time of a process in clock ticks since boot, which tells apart processes with the same id.
pub(super) fn started(pid: u32) -> Option<u64> {
    let process = procfs::process::Process::new(pid.try_into().ok()?);
    let stat = process.and_then(|process| process.stat()).ok()?;
    (!matches!(stat.state, 'Z' | 'X')).then_some(stat.starttime)
}

/// Kills a process that an earlier parent left behind, unless its id has been reused.
pub(super) async fn kill_leftover(pid: u32, since: u64, clock: &Clock) {
    if started(pid) == Some(since) {
        let _ = send_signal(pid, Signal::KILL);
    }
    while started(pid) == Some(since) {
        clock.sleep(Duration::from_millis(2)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_was_started_once_and_the_first_one_is_another() {
        let me = std::process::id();
        assert!(started(me).is_some());
        assert_eq!(started(me), started(me));
        assert_ne!(started(me), started(1));
        assert_eq!(started(u32::MAX), None);
    }
}
