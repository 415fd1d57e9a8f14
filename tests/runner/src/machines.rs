//! Processes of `milonga start`, by their numbers from 1.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

use crate::network::Network;
use crate::process::{Process, command_of, output_of};

/// The default of [`Machines::quic_port`].
const QUIC_PORT: u16 = 7000;
/// Roles that get a cluster file, such as `writer.toml`, as in `milonga dev`.
const CLIENT_ROLES: [&str; 4] = ["control", "trusted", "writer", "reader"];

/// Machines with a loopback address each, so that all can use the same ports. Machine `N` has the
/// directory `N` and the messages `N.log` in their folder.
pub struct Machines {
    /// The program of the machines that start from now on.
    pub program: String,
    /// Their limit of open files, if it is lower than that of the test.
    pub open_files_max: Option<u32>,
    /// A file that they read as the id of their host's boot. Needs root.
    pub boot_id: Option<PathBuf>,
    /// The first three numbers of their addresses.
    pub network: String,
    /// Puts each on the node of its number instead.
    pub namespaces: Option<Network>,
    /// Their port for other machines and native clients.
    pub quic_port: u16,
    /// More flags for the start that begins the cluster, such as `--restore`.
    pub founding_flags: Vec<String>,
    home: PathBuf,
    processes: BTreeMap<usize, Process>,
    /// The flags that [`Machines::form`] has given each, for later starts.
    flags: Vec<Vec<String>>,
    /// Keeps other tests out of the network, also while no machine runs.
    _reservation: UdpSocket,
}

impl Machines {
    /// Prepares machines in the folder `home`, on a network that no other test uses. Starts none.
    ///
    /// # Errors
    /// If there is no loopback network.
    pub fn new(program: &str, home: &Path) -> Result<Self> {
        // Never the same twice: a test may have left a client that still calls its cluster.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let reserve = |_| {
            let number = std::process::id() % 254 * 256 + NEXT.fetch_add(1, Ordering::Relaxed);
            let (second, third) = ((1 + number / 256 % 254) as u8, number as u8);
            let socket =
                UdpSocket::bind((Ipv4Addr::new(127, second, third, 254), QUIC_PORT)).ok()?;
            Some((format!("127.{second}.{third}"), socket))
        };
        let (network, reservation) = (0..1_000)
            .find_map(reserve)
            .context("UDP port 7000 is not free at any loopback address")?;

        fs::create_dir_all(home)?;
        Ok(Self {
            program: program.to_owned(),
            open_files_max: None,
            boot_id: None,
            network,
            namespaces: None,
            quic_port: QUIC_PORT,
            founding_flags: vec![],
            home: home.to_owned(),
            processes: BTreeMap::new(),
            flags: vec![],
            _reservation: reservation,
        })
    }

    /// The address of a machine for its peers and for native clients.
    pub fn address(&self, number: usize) -> String {
        self.port(number, self.quic_port)
    }

    /// The address of any port of a machine.
    pub fn port(&self, number: usize, port: u16) -> String {
        match self.namespaces {
            Some(_) => format!("{}:{port}", Network::host(number)),
            None => format!("{}.{number}:{port}", self.network),
        }
    }

    /// The directory of a machine.
    pub fn dir(&self, number: usize) -> PathBuf {
        self.home.join(number.to_string())
    }

    /// The command that starts the directory `number` at the address of the machine `at`.
    pub fn command(&self, number: usize, at: usize) -> Command {
        let mut words = vec![];
        if let Some(network) = &self.namespaces {
            let namespace = format!("--net={}", network.namespace(at).display());
            words.extend(["nsenter".to_owned(), namespace]);
        }
        if let Some(limit) = self.open_files_max {
            words.extend(["prlimit".to_owned(), format!("--nofile={limit}")]);
        }
        if let Some(file) = &self.boot_id {
            let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
            words.extend(["unshare", "--mount", "sh", "-c", script].map(str::to_owned));
            words.push(file.display().to_string());
        }
        words.push(self.program.clone());

        let mut command = command_of(&words[0]);
        command.args(&words[1..]);
        command
            .args(["start", "--listen", &self.address(at), "--dir"])
            .arg(self.dir(number));
        command.args(["--parent", &std::process::id().to_string()]);
        command.args(self.flags.get(number - 1).into_iter().flatten());
        command
    }

    /// Starts that command with more `flags`, without waiting. Kills an earlier process first.
    ///
    /// # Errors
    /// As [`Process::spawn`].
    pub fn launch(&mut self, number: usize, at: usize, flags: &[&str]) -> Result<&mut Process> {
        self.processes.remove(&number);
        let log = self.dir(number).with_extension("log");
        let process = Process::spawn(self.command(number, at).args(flags), &log)?;
        Ok(self.processes.entry(number).or_insert(process))
    }

    /// The processes that were started. Removing one kills it.
    pub fn processes(&mut self) -> &mut BTreeMap<usize, Process> {
        &mut self.processes
    }

    /// Forms a new cluster with one machine for each list of `flags`, and waits until it is
    /// healthy. The first machine's directory also gets the cluster files that `milonga dev` has.
    ///
    /// # Errors
    /// If a machine or a command fails.
    pub fn form(&mut self, flags: Vec<Vec<String>>) -> Result<()> {
        self.flags = flags;
        let founding = self.founding_flags.clone();
        let mut first = vec!["--new-cluster"];
        first.extend(founding.iter().map(String::as_str));
        self.launch(1, 1, &first)?.await_ready()?;
        // Before the joins: the term that lists these certificates must not void the positions of
        // a test's first append.
        for role in CLIENT_ROLES {
            self.add_client(role)?;
        }

        for number in 2..=self.flags.len() {
            let token = self.operate(&["node", "token"])?;
            self.launch(number, number, &["--join", token.trim()])?;
        }

        self.processes
            .values_mut()
            .try_for_each(Process::await_ready)?;
        self.operate(&["cluster", "status", "--wait"]).map(drop)
    }

    /// Runs an admin's command, and returns its output.
    fn operate(&self, words: &[&str]) -> Result<String> {
        let mut command = command_of(&self.program);
        command
            .arg("--cluster")
            .arg(self.dir(1).join("milonga.toml"));
        output_of(command.args(["--deadline", "120s"]).args(words))
    }

    fn add_client(&self, role: &str) -> Result<()> {
        let mut issue = command_of(&self.program);
        issue.args(["certs", "issue", "--role", role, "--name", role, "--dir"]);
        output_of(issue.arg(self.dir(1).join("certs")))?;

        let layout: Vec<_> = (1..=self.flags.len())
            .map(|number| self.address(number))
            .collect();
        let text = format!(
            "layout = {layout:?}\nca = \"certs/ca.pem\"\ncert = \"certs/{role}.pem\"\nkey = \"certs/{role}.key\"\n"
        );
        Ok(fs::write(self.dir(1).join(format!("{role}.toml")), text)?)
    }
}
