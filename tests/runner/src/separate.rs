//! A cluster with one process for each server, under `milonga dev`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::process::Process;

/// A running cluster. The messages of its supervisor are in `DIR.log`, beside its directory.
pub struct SeparateServers {
    /// The process of `milonga dev`. The servers end with it.
    pub supervisor: Process,
    dir: PathBuf,
}

impl SeparateServers {
    /// Starts or resumes the cluster in `dir`, and waits until it is ready. `program` has no
    /// arguments yet, and `flags` are those of `dev`.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start(mut program: Command, dir: &Path, flags: &[&str]) -> Result<Self> {
        program.args(["dev", "--parent", &std::process::id().to_string(), "--dir"]);
        let mut supervisor =
            Process::spawn(program.arg(dir).args(flags), &dir.with_extension("log"))?;
        supervisor.await_ready()?;
        Ok(Self {
            supervisor,
            dir: dir.to_owned(),
        })
    }

    /// Its servers, as objects with `name`, `role`, `address` and `pid`.
    ///
    /// # Errors
    /// If `processes.json` cannot be read.
    pub fn servers(&self) -> Result<Vec<Value>> {
        let text = std::fs::read_to_string(self.dir.join("processes.json"))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Sends `signal` to the server `name`.
    ///
    /// # Errors
    /// If that does not run.
    pub fn signal(&self, name: &str, signal: Signal) -> Result<()> {
        let servers = self.servers()?;
        let server = servers.iter().find(|server| server["name"] == name);
        let pid = server.and_then(|server| Pid::from_raw(server["pid"].as_i64()?.try_into().ok()?));
        Ok(kill_process(
            pid.with_context(|| format!("{name} does not run"))?,
            signal,
        )?)
    }
}
