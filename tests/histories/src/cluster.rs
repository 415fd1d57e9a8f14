//! The cluster under test: three machines, or separate servers.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use milonga_host::Clock;
use milonga_host::sync::Mutex;
use runner::{Machines, SeparateServers, command_of};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::process::Command;

use crate::clocks::CLOCKS;

/// Maximum time until the cluster is healthy after a fault, and the polling interval.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(200);

/// With the default, a unit that is killed again and again would stay out for many minutes.
const QUICK_RETURNS: &str = "--return-after-ms=2000";
const MACHINES: usize = 3;
const ETCD_PORT: u16 = 2379;

/// A server, as `milonga dev` lists it; or a machine, whose name is its number.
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
    processes: Mutex<ClusterProcesses>,
}

enum ClusterProcesses {
    Machines(Machines),
    Separate(SeparateServers),
}

impl Cluster {
    /// Starts three machines, each with a front end for etcd's clients.
    pub(super) fn of_machines(program: &Path, home: &Path) -> Result<Self> {
        let mut machines = Machines::new(&program.to_string_lossy(), home)?;
        let flags = (1..=MACHINES).map(|number| {
            vec![
                format!("--etcd={}", machines.port(number, ETCD_PORT)),
                QUICK_RETURNS.to_owned(),
            ]
        });
        machines.form(flags.collect())?;

        Ok(Self {
            program: program.to_owned(),
            dir: machines.dir(1),
            processes: Mutex::new(ClusterProcesses::Machines(machines)),
        })
    }

    /// Starts two chains of three, three layout servers with caretakers, and standbys. With
    /// `clocks`, some servers have wrong clocks and record them in that file.
    pub(super) fn of_separate_servers(
        program: &Path,
        dir: &Path,
        clocks: Option<&Path>,
    ) -> Result<Self> {
        let mut command = command_of(program);
        command.envs(clocks.map(|clocks| (CLOCKS, clocks)));
        let flags = [
            "--chains=2",
            "--replicas=3",
            "--layout-servers=3",
            "--standbys=1",
            "--spares=1",
            QUICK_RETURNS,
        ];
        let servers = SeparateServers::start(command, dir, &flags)?;

        Ok(Self {
            program: program.to_owned(),
            dir: dir.to_owned(),
            processes: Mutex::new(ClusterProcesses::Separate(servers)),
        })
    }

    /// The addresses at which its machines serve etcd's clients; `None` for separate servers.
    pub(super) fn etcd_addresses(&self) -> Option<Vec<String>> {
        let ClusterProcesses::Machines(machines) = &*self.processes.lock() else {
            return None;
        };
        Some(
            (1..=MACHINES)
                .map(|number| machines.port(number, ETCD_PORT))
                .collect(),
        )
    }

    /// The roles to draw a victim from. Log units come twice, since there are more of them.
    pub(super) fn roles(&self) -> &'static [&'static str] {
        match *self.processes.lock() {
            ClusterProcesses::Machines(_) => &["machine"],
            ClusterProcesses::Separate(_) => &["sequencer", "logunit", "logunit", "layout"],
        }
    }

    /// The cluster file `name`, which decides the role of a client.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The servers.
    pub(super) fn servers(&self) -> Result<Vec<Server>> {
        match &*self.processes.lock() {
            ClusterProcesses::Separate(servers) => {
                Ok(serde_json::from_value(servers.servers()?.into())?)
            }
            ClusterProcesses::Machines(machines) => {
                let machine = |number: usize| Server {
                    name: number.to_string(),
                    role: "machine".to_owned(),
                    pid: None,
                    address: machines.address(number),
                };
                Ok((1..=MACHINES).map(machine).collect())
            }
        }
    }

    /// Sends a signal to a server, which must run.
    pub(super) fn signal(&self, name: &str, signal: Signal) -> Result<()> {
        match &mut *self.processes.lock() {
            ClusterProcesses::Separate(servers) => servers.signal(name, signal),
            ClusterProcesses::Machines(machines) => {
                let process = machines
                    .processes()
                    .get_mut(&name.parse()?)
                    .context("there is no such machine")?;
                process.check_alive()?;
                process.signal(signal)
            }
        }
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
        if let ClusterProcesses::Machines(machines) = &mut *self.processes.lock() {
            return machines.launch(name.parse()?, name.parse()?, &[]).map(drop);
        }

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
                    if status.issues.is_empty() && self.have_all_started()? {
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

    /// False while a machine has not printed `ready`.
    fn have_all_started(&self) -> Result<bool> {
        let ClusterProcesses::Machines(machines) = &mut *self.processes.lock() else {
            return Ok(true);
        };
        let mut processes = machines.processes().values_mut();
        processes.try_fold(true, |all, process| {
            Ok(all && process.first_line()?.is_some())
        })
    }

    /// Ends the cluster. Separate servers stop gracefully, since their directories may be moved.
    pub(super) fn stop(self) -> Result<()> {
        if let ClusterProcesses::Separate(servers) = &mut *self.processes.lock() {
            servers.supervisor.signal(Signal::TERM)?;
            servers.supervisor.wait()?;
        }
        Ok(())
    }

    /// Verifies all units, entries and streams.
    pub(super) async fn verify(&self) -> Result<()> {
        self.ask(&["cluster", "verify"]).await.map(drop)
    }

    /// Runs a command against this cluster.
    pub(super) async fn ask(&self, args: &[&str]) -> Result<Vec<u8>> {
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
