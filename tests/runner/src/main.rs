//! The runner as a program, for scripts.
//!
//! `runner serve` owns the processes, so they outlive the script that asks for a start. The other
//! commands send it one line through a socket in its folder, and wait for the answer.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};
use runner::{Machines, Process, SeparateServers, command_of, output_of};

const SOCKET: &str = "runner.sock";
const DONE: &str = "done";

/// Runs a cluster for a test. `DIR/cluster` has its cluster files and certificates.
#[derive(Parser)]
#[command(after_help = "Example:
  export RUNNER_DIR=$(mktemp -d)
  runner serve milonga -- '--etcd 127.0.0.1:2371' '--etcd 127.0.0.1:2372' '' &
  runner kill 1      # once `serve` has printed `ready`
  runner start 1
  runner stop")]
struct Cli {
    /// Folder for all directories and messages.
    #[arg(long, env = "RUNNER_DIR")]
    dir: PathBuf,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Forms a cluster, prints `ready`, and serves the other commands.
    Serve(ClusterFlags),
    /// Starts a member unless it runs, and waits until it is ready.
    Start { number: usize },
    /// Like `start`, without waiting for a machine to catch up.
    Launch { number: usize },
    /// Kills a member if it runs, and waits for its end.
    Kill { number: usize },
    /// Kills all processes, and ends `serve`. Like the others, it fails if a member has ended by
    /// itself.
    Stop,
}

#[derive(Args)]
struct ClusterFlags {
    /// The `milonga` under test.
    program: String,
    /// Runs separate servers. The members are then front ends, such as `etcd --listen ADDR`. With
    /// one of an odd number a sequencer is killed and restarted, and with the others a log unit.
    #[arg(long)]
    separate: bool,
    /// The first three numbers of the machines' addresses [default: a loopback network].
    #[arg(long, conflicts_with = "separate")]
    network: Option<String>,
    /// One argument for each machine, with its flags.
    #[arg(required = true, last = true)]
    members: Vec<String>,
}

fn main() -> Result<()> {
    let Cli { dir, verb } = Cli::parse();
    let request = match verb {
        Verb::Serve(flags) => return serve(&dir, flags),
        Verb::Start { number } => format!("start {number}"),
        Verb::Launch { number } => format!("launch {number}"),
        Verb::Kill { number } => format!("kill {number}"),
        Verb::Stop => "stop".to_owned(),
    };

    let mut server =
        UnixStream::connect(dir.join(SOCKET)).context("`runner serve` does not run")?;
    writeln!(server, "{request}")?;
    let answer = io::read_to_string(server)?;
    ensure!(answer == DONE, "{request}: {answer}");
    Ok(())
}

fn serve(dir: &Path, flags: ClusterFlags) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let listener = UnixListener::bind(dir.join(SOCKET)).context("the folder was used before")?;
    let mut cluster = Cluster::form(dir, flags)?;
    writeln!(io::stdout(), "ready")?;

    loop {
        let (client, _) = listener.accept()?;
        let mut request = String::new();
        BufReader::new(&client).read_line(&mut request)?;

        let are_alive = cluster
            .members()
            .values_mut()
            .try_for_each(Process::check_alive);
        if request.trim() == "stop" {
            drop(cluster);
            answer(&client, are_alive);
            return Ok(());
        }
        answer(
            &client,
            are_alive.and_then(|()| cluster.handle(request.trim())),
        );
    }
}

fn answer(mut client: &UnixStream, outcome: Result<()>) {
    let text = outcome.map_or_else(|error| format!("{error:#}"), |()| DONE.to_owned());
    // A script that took too long has been killed.
    let _ = client.write_all(text.as_bytes());
}

struct Cluster {
    program: String,
    dir: PathBuf,
    /// The words of each member.
    flags: Vec<Vec<String>>,
    processes: ClusterProcesses,
}

enum ClusterProcesses {
    Machines(Machines),
    Separate {
        front_ends: BTreeMap<usize, Process>,
        _servers: SeparateServers,
    },
}

impl Cluster {
    fn form(dir: &Path, asked: ClusterFlags) -> Result<Self> {
        let words = |member: &String| member.split_whitespace().map(str::to_owned).collect();
        let flags: Vec<Vec<String>> = asked.members.iter().map(words).collect();

        let processes = if asked.separate {
            ClusterProcesses::Separate {
                front_ends: BTreeMap::new(),
                _servers: SeparateServers::start(
                    command_of(&asked.program),
                    &dir.join("cluster"),
                    &[],
                )?,
            }
        } else {
            let mut machines = Machines::new(&asked.program, dir)?;
            if let Some(network) = asked.network {
                machines.network = network;
            }
            machines.form(flags.clone())?;
            symlink("1", dir.join("cluster"))?;
            ClusterProcesses::Machines(machines)
        };

        let mut cluster = Self {
            program: asked.program,
            dir: dir.to_owned(),
            flags,
            processes,
        };
        (1..=cluster.flags.len()).try_for_each(|number| cluster.start(number))?;
        Ok(cluster)
    }

    fn members(&mut self) -> &mut BTreeMap<usize, Process> {
        match &mut self.processes {
            ClusterProcesses::Machines(machines) => machines.processes(),
            ClusterProcesses::Separate { front_ends, .. } => front_ends,
        }
    }

    fn handle(&mut self, request: &str) -> Result<()> {
        let (verb, number) = request.split_once(' ').context("no number")?;
        let number = number.parse()?;
        ensure!(
            (1..=self.flags.len()).contains(&number),
            "there is no such member"
        );

        match verb {
            "start" => self.start(number),
            "launch" => self.launch(number),
            "kill" => self.kill(number),
            _ => bail!("unknown request"),
        }
    }

    fn start(&mut self, number: usize) -> Result<()> {
        self.launch(number)?;
        let process = self.members().get_mut(&number).context("it was launched")?;
        process.await_line().map(drop)
    }

    fn launch(&mut self, number: usize) -> Result<()> {
        if self.members().contains_key(&number) {
            return Ok(());
        }
        if let ClusterProcesses::Machines(machines) = &mut self.processes {
            return machines.launch(number, number, &[]).map(drop);
        }

        // Front ends have no `--parent`.
        let mut command = command_of("setpriv");
        command.args(["--pdeathsig", "KILL", &self.program, "--cluster"]);
        command
            .arg(self.dir.join("cluster/milonga.toml"))
            .args(&self.flags[number - 1]);
        let mut process = Process::spawn(&mut command, &self.dir.join(format!("{number}.log")))?;
        process.await_line()?;
        self.members().insert(number, process);
        Ok(())
    }

    fn kill(&mut self, number: usize) -> Result<()> {
        let was_running = self.members().remove(&number).is_some();
        if was_running && matches!(self.processes, ClusterProcesses::Separate { .. }) {
            let server = ["unit-1", "sequencer-1"][number % 2];
            let mut restart = command_of(&self.program);
            restart.args(["dev", "restart", server, "--kill", "--dir"]);
            output_of(restart.arg(self.dir.join("cluster")))?;
        }
        Ok(())
    }
}
