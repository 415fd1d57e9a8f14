//! A `milonga dev` under test: real processes with a supervisor.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use milonga_host::Clock;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::clocks::CLOCKS;

/// Maximum time until the cluster is healthy after a fault, and the polling interval.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(200);

/// A server, as `milonga dev` lists it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) role: String,
    pub(super) pid: Option<u32>,
    address: String,
}

impl Server {
    /// The port of its address.
    pub(super) fn port(&self) -> Result<u16> {
        let port = self.address.rsplit_once(':').map(|(_, port)| port.parse());
        Ok(port.context("an address has a port")??)
    }
}

/// A running cluster, which ends when this is dropped.
pub(super) struct Cluster {
    program: PathBuf,
    dir: PathBuf,
    child: Child,
}

impl Cluster {
    /// Starts two chains of three, three layout servers with caretakers, and standbys. With
    /// `clocks`, some servers have wrong clocks and record them in that file.
    pub(super) async fn start(program: &Path, dir: &Path, clocks: Option<&Path>) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let said = dir.join("dev.log");
        let mut child = Command::new(program)
            .arg("dev")
            .arg("--dir")
            .arg(dir)
            .args(["--chains", "2", "--replicas", "3", "--layout-servers", "3"])
            .args([
                "--standbys",
                "1",
                "--spares",
                "1",
                "--return-after-ms",
                "2000",
            ])
            // The cluster ends with this process, even after a kill.
            .args(["--parent", &std::process::id().to_string()])
            .env_remove("MILONGA_CLUSTER")
            .envs(clocks.map(|clocks| (CLOCKS, clocks)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(&said)?)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| program.display().to_string())?;
        let mut line = String::new();
        if let Some(stdout) = child.stdout.take() {
            BufReader::new(stdout).read_line(&mut line).await?;
        }
        if line.trim() != "ready" {
            let said = std::fs::read_to_string(&said).unwrap_or_default();
            bail!("no cluster: {}", said.lines().next_back().unwrap_or("?"));
        }
        Ok(Self {
            program: program.to_owned(),
            dir: dir.to_owned(),
            child,
        })
    }

    /// The cluster file `name`, which decides the role of a client.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The servers.
    pub(super) fn servers(&self) -> Result<Vec<Server>> {
        let text = std::fs::read_to_string(self.dir.join("processes.json"))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Sends a signal to a server, if it runs.
    pub(super) fn signal(&self, name: &str, signal: Signal) -> Result<()> {
        let servers = self.servers()?;
        let server = servers.iter().find(|server| server.name == name);
        signal_to(server.and_then(|server| server.pid), signal)
    }

    /// Stops a server, or kills it.
    pub(super) async fn stop_one(&self, name: &str, kill: bool) -> Result<()> {
        let how: &[&str] = if kill { &["--kill"] } else { &[] };
        let args = [&["dev", "stop", name], how, &["--dir"]].concat();
        let args = args.iter().map(std::ffi::OsStr::new);
        self.run(args.chain([self.dir.as_os_str()]).collect())
            .await
            .map(drop)
    }

    /// Restarts a server.
    pub(super) async fn restart(&self, name: &str) -> Result<()> {
        let dir = self.dir.as_os_str();
        let args = ["dev", "restart", name, "--kill", "--dir"];
        let args = args.iter().map(std::ffi::OsStr::new).chain([dir]);
        self.run(args.collect()).await.map(drop)
    }

    /// Waits until the cluster reports no issue except wrong clocks. Resets removed
    /// units that hold records which the log lacks. If one was acknowledged, the check of the
    /// history reports its loss.
    pub(super) async fn wait_until_healthy(&self) -> Result<()> {
        let clock = Clock::real();
        let until = clock.now().plus(WHOLE_WITHIN);
        loop {
            let said = self.ask(&["cluster", "status", "-o", "json"]).await;
            // During an outage, the command prints the issue and fails.
            let status = said.and_then(|said| Ok(serde_json::from_slice::<Status>(&said)?));
            let wrong = match status {
                Ok(mut status) => {
                    status.issues.retain(|issue| issue.code != "clock");
                    if status.issues.is_empty() {
                        return Ok(());
                    }
                    let aside = |issue: &&Issue| issue.code == "set-aside";
                    if let Some(unit) = status.issues.iter().find(aside) {
                        let address = unit.fix.split(' ').nth(3).context("it names one")?;
                        self.ask(&["cluster", "reset-unit", address, "--force-lose-data"])
                            .await?;
                    }
                    format!("{:?}", status.issues)
                }
                Err(why) => why.to_string(),
            };
            if clock.now() > until {
                bail!("the cluster is not whole: {wrong}");
            }
            clock.sleep(LOOK).await;
        }
    }

    /// Shuts down gracefully.
    pub(super) async fn stop(mut self) -> Result<()> {
        signal_to(self.child.id(), Signal::TERM)?;
        self.child.wait().await?;
        Ok(())
    }

    /// Verifies all units, entries and streams.
    pub(super) async fn verify(&self) -> Result<()> {
        self.ask(&["cluster", "verify"]).await.map(drop)
    }

    /// Runs a command against this cluster.
    async fn ask(&self, args: &[&str]) -> Result<Vec<u8>> {
        let file = self.file("milonga.toml");
        let args = args
            .iter()
            .map(std::ffi::OsStr::new)
            .chain(["--cluster".as_ref(), file.as_os_str()]);
        self.run(args.collect()).await
    }

    async fn run(&self, args: Vec<&std::ffi::OsStr>) -> Result<Vec<u8>> {
        let mut command = Command::new(&self.program);
        let command = command.args(&args).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await?;
        if !output.status.success() {
            let said = [output.stdout, output.stderr].concat();
            bail!("{args:?}: {}", String::from_utf8_lossy(&said));
        }
        Ok(output.stdout)
    }
}

/// The output of `cluster status`, as far as it is needed here.
#[derive(Deserialize)]
struct Status {
    issues: Vec<Issue>,
}

#[derive(Debug, Deserialize)]
struct Issue {
    code: String,
    #[expect(dead_code, reason = "shown if the issue persists")]
    subject: String,
    fix: String,
}

/// Sends a signal to a child of this process or of the cluster.
pub(super) fn signal_to(pid: Option<u32>, signal: Signal) -> Result<()> {
    let pid = pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    Ok(kill_process(pid.context("it does not run")?, signal)?)
}
