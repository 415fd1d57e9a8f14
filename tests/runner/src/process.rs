//! One process, with its output in files.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// A start fails after so many polls of its output: five minutes.
const POLLS_MAX: u32 = 30_000;
const POLL_PAUSE: Duration = Duration::from_millis(10);

/// A command for `program`, without the settings of this environment.
pub fn command_of(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command
        .env_remove("MILONGA_CLUSTER")
        .env_remove("MILONGA_LOG")
        .stdin(Stdio::null());
    command
}

/// Runs `command` to its end, and returns its output.
///
/// # Errors
/// If it fails; with all that it printed.
pub fn output_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "{command:?}: {out}{err}");
    Ok(out.into_owned())
}

/// Repeats `attempt` until it succeeds, for at least half a minute.
pub(crate) fn retry<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 0..POLLS_MAX / 10 {
        if let Ok(value) = attempt() {
            return Ok(value);
        }
        std::thread::sleep(POLL_PAUSE);
    }
    attempt()
}

/// A child process. A drop kills it.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command`. Its messages are added to the file `log`. Its output replaces the file of
    /// the same name that ends in `.out`.
    ///
    /// # Errors
    /// If the program or the files cannot be used.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Self> {
        command
            .stdout(File::create(log.with_extension("out"))?)
            .stderr(File::options().create(true).append(true).open(log)?);
        let child = command.spawn().with_context(|| format!("{command:?}"))?;
        Ok(Self {
            child,
            log: log.to_owned(),
        })
    }

    /// Its id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its first line of output, once that is complete. Each command that serves prints one when it
    /// is ready.
    ///
    /// # Errors
    /// If it has ended without one.
    pub fn first_line(&mut self) -> Result<Option<String>> {
        let is_alive = self.check_alive();
        match fs::read_to_string(self.log.with_extension("out"))?.split_once('\n') {
            Some((line, _)) => Ok(Some(line.to_owned())),
            None => is_alive.map(|()| None),
        }
    }

    /// Waits for [`Process::first_line`].
    ///
    /// # Errors
    /// If it ends before, or takes five minutes.
    pub fn await_line(&mut self) -> Result<String> {
        for _ in 0..POLLS_MAX {
            if let Some(line) = self.first_line()? {
                return Ok(line);
            }
            std::thread::sleep(POLL_PAUSE);
        }
        bail!("it does not become ready: {}", self.last_messages())
    }

    /// Waits until it has printed `ready`.
    ///
    /// # Errors
    /// As [`Process::await_line`], and if it prints anything else.
    pub fn await_ready(&mut self) -> Result<()> {
        let line = self.await_line()?;
        ensure!(line == "ready", "{line}: {}", self.last_messages());
        Ok(())
    }

    /// Succeeds if it has not ended.
    ///
    /// # Errors
    /// With its last messages.
    pub fn check_alive(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("it has ended ({status}): {}", self.last_messages()),
            None => Ok(()),
        }
    }

    /// Sends `signal`, unless it has ended: its id might be another process's by now.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if self.child.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.child), signal)?;
        }
        Ok(())
    }

    /// Waits for its end.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        Ok(self.child.wait()?)
    }

    fn last_messages(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        format!(
            "{}\n{}",
            self.log.display(),
            lines[lines.len().saturating_sub(50)..].join("\n")
        )
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
