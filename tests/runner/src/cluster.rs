//! The cluster of `runner serve`, and the requests that scripts send it.
//!
//! A member is a machine, named by its number, or a separate server, such as `unit-1`. Any other
//! name is that of a front end in a process of its own.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use runner::{Machines, Network, Process, SeparateServers, command_of, output_of};
use rustix::process::Signal;

#[derive(Args)]
pub(crate) struct ClusterFlags {
    /// The `milonga` under test.
    program: String,
    /// Runs separate servers, under `milonga dev`.
    #[arg(long, conflicts_with = "machines")]
    separate: bool,
    /// A flag for `milonga dev`, or for the first start of the first machine; may be repeated.
    #[arg(long, value_name = "FLAG")]
    founding: Vec<String>,
    /// The first three numbers of the machines' addresses [default: a loopback network].
    #[arg(long, conflicts_with = "separate")]
    network: Option<String>,
    /// Puts the machines on the nodes of this `runner network`.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["separate", "network"])]
    namespaces: Option<String>,
    /// One argument for each machine, with its flags. Without any, the script forms the cluster.
    #[arg(last = true)]
    machines: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum Request {
    /// Starts a member, and waits until it is ready. Of those that run, only a server restarts.
    Start(MemberFlags),
    /// Like `start`, without waiting for a machine to catch up.
    Launch(MemberFlags),
    /// Starts `milonga dev` again, which ends when all separate servers are killed.
    Resume,
    /// Kills a member.
    Kill { name: String },
    /// Stops a machine or a front end with SIGTERM. Fails unless it exits with 0.
    Terminate { name: String },
    /// Waits for the end of a machine or a front end. Prints its exit code, or -1 after a signal.
    Wait { name: String },
    /// Prints the name, process id, role and address of each member that runs.
    List,
    /// Ends all processes, and `serve`.
    Stop,
}

#[derive(Args)]
pub(crate) struct MemberFlags {
    name: String,
    /// Another `milonga` than that of `serve`.
    #[arg(long)]
    program: Option<String>,
    /// More flags for this start. Those of a front end begin with its protocol.
    #[arg(last = true)]
    flags: Vec<String>,
}

pub(crate) struct Cluster {
    program: String,
    dir: PathBuf,
    founding: Vec<String>,
    front_ends: BTreeMap<String, Process>,
    machines: Machines,
    separate: Option<SeparateServers>,
}

impl Cluster {
    pub(crate) fn form(dir: &Path, asked: ClusterFlags) -> Result<Self> {
        let mut machines = Machines::new(&asked.program, dir)?;
        machines.namespaces = asked.namespaces.map(Network);
        if let Some(network) = asked.network {
            machines.network = network;
        }

        if !asked.machines.is_empty() {
            let words = |flags: &String| flags.split_whitespace().map(str::to_owned).collect();
            machines.founding_flags.clone_from(&asked.founding);
            machines.form(asked.machines.iter().map(words).collect())?;
            symlink("1", dir.join("cluster"))?;
        }

        let mut cluster = Self {
            program: asked.program,
            dir: dir.to_owned(),
            founding: asked.founding,
            front_ends: BTreeMap::new(),
            machines,
            separate: None,
        };
        if asked.separate {
            cluster.start_separate_servers()?;
        }
        Ok(cluster)
    }

    /// Returns the output of a request. All but `wait` fail if a machine or a front end has ended
    /// by itself.
    pub(crate) fn handle(&mut self, request: &Request) -> Result<String> {
        if !matches!(request, Request::Wait { .. }) {
            let machines = self.machines.processes().values_mut();
            let mut processes = machines.chain(self.front_ends.values_mut());
            processes.try_for_each(Process::check_alive)?;
        }

        match request {
            Request::Start(member) => self.start(member)?,
            Request::Launch(member) => self.launch(member)?,
            Request::Resume => self.start_separate_servers()?,
            Request::Kill { name } => self.kill(name)?,
            Request::Terminate { name } => self.terminate(name)?,
            Request::Wait { name } => return self.wait(name),
            Request::List => return self.list(),
            Request::Stop => self.stop()?,
        }
        Ok(String::new())
    }

    fn start_separate_servers(&mut self) -> Result<()> {
        self.stop()?;

        let (program, dir) = (command_of(&self.program), self.dir.join("cluster"));
        let flags: Vec<&str> = self.founding.iter().map(String::as_str).collect();
        self.separate = Some(SeparateServers::start(program, &dir, &flags)?);
        Ok(())
    }

    fn start(&mut self, member: &MemberFlags) -> Result<()> {
        self.launch(member)?;

        let number = member.name.parse::<usize>().ok();
        let machine = number.and_then(|number| self.machines.processes().get_mut(&number));
        machine.map_or(Ok(()), Process::await_ready)
    }

    fn launch(&mut self, member: &MemberFlags) -> Result<()> {
        let name = &member.name;
        let program = member.program.as_ref().unwrap_or(&self.program);
        let flags: Vec<&str> = member.flags.iter().map(String::as_str).collect();

        if let Ok(number) = name.parse() {
            if !self.machines.processes().contains_key(&number) {
                self.machines.program.clone_from(program);
                self.machines.launch(number, number, &flags)?;
            }
        } else if self.supervisor_of(name)?.is_some() {
            let mut restart = command_of(program);
            restart.args(["dev", "restart", name, "--dir"]);
            output_of(restart.arg(self.dir.join("cluster")))?;
        } else if !self.front_ends.contains_key(name) {
            // Front ends have no `--parent`.
            let mut command = command_of("setpriv");
            command.args(["--pdeathsig", "KILL", program, "--cluster"]);
            command.arg(self.dir.join("cluster/milonga.toml"));

            let log = self.dir.join(format!("{name}.log"));
            let mut process = Process::spawn(command.args(flags), &log)?;
            process.await_line()?;
            self.front_ends.insert(name.clone(), process);
        }
        Ok(())
    }

    fn kill(&mut self, name: &str) -> Result<()> {
        if let Some(servers) = self.supervisor_of(name)? {
            return servers.signal(name, Signal::KILL);
        }
        drop(self.take_process(name));
        Ok(())
    }

    fn terminate(&mut self, name: &str) -> Result<()> {
        let mut process = self.take_process(name).context("it does not run")?;
        process.signal(Signal::TERM)?;

        let status = process.wait()?;
        ensure!(status.success(), "it has ended with {status}");
        Ok(())
    }

    fn wait(&mut self, name: &str) -> Result<String> {
        let status = self.take_process(name).context("it does not run")?.wait()?;
        Ok(format!("{}\n", status.code().unwrap_or(-1)))
    }

    fn list(&mut self) -> Result<String> {
        let mut lines = String::new();
        let numbers: Vec<usize> = self.machines.processes().keys().copied().collect();
        for number in numbers {
            let pid = self.machines.processes()[&number].pid();
            lines += &format!("{number} {pid} machine {}\n", self.machines.address(number));
        }

        if let Some(separate) = &self.separate {
            for server in separate.servers()?.iter().filter(|it| it["pid"].is_u64()) {
                let fields = ["name", "pid", "role", "address"].map(|key| server[key].to_string());
                lines += &format!("{}\n", fields.join(" ").replace('"', ""));
            }
        }

        for (name, process) in &self.front_ends {
            lines += &format!("{name} {} front-end -\n", process.pid());
        }
        Ok(lines)
    }

    fn stop(&mut self) -> Result<()> {
        self.front_ends.clear();
        self.machines.processes().clear();

        // After a kill, its servers could still write while the script removes their folder.
        if let Some(separate) = &mut self.separate {
            separate.supervisor.signal(Signal::TERM)?;
            separate.supervisor.wait()?;
        }
        Ok(())
    }

    fn take_process(&mut self, name: &str) -> Option<Process> {
        match name.parse::<usize>() {
            Ok(number) => self.machines.processes().remove(&number),
            Err(_) => self.front_ends.remove(name),
        }
    }

    /// The separate servers, if `name` is one of them.
    fn supervisor_of(&self, name: &str) -> Result<Option<&SeparateServers>> {
        let Some(separate) = &self.separate else {
            return Ok(None);
        };
        let is_server = separate.servers()?.iter().any(|it| it["name"] == name);
        Ok(is_server.then_some(separate))
    }
}
