//! Network namespaces, each with a link to one router. Needs root and iproute2.
//!
//! ```text
//! node 1  10.201.1.2 ── 10.201.1.1 ┐
//! node 2  10.201.2.2 ── 10.201.2.1 ┼ router (node 0)
//!   …                              ┘
//! ```
//!
//! The router sends no ICMP error for a packet that it drops, so peers get only silence.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

use crate::process::{command_of, output_of, retry};

const NAMESPACES: &str = "/run/netns";
const PREFIX: &str = "milonga-test-";

/// The network of this name: `PID-NUMBER`, with the process that owns it. A drop leaves it in
/// place, until another one is created after the end of that process.
pub struct Network(pub String);

#[expect(clippy::missing_errors_doc, reason = "all are those of `ip`")]
impl Network {
    /// The router's number among the nodes.
    pub const ROUTER: usize = 0;

    /// Creates the router, and tries the features that a user or a kernel may lack.
    pub fn create(&self) -> Result<()> {
        delete_abandoned_namespaces();

        let router = self.name(Self::ROUTER);
        let forward = "echo 1 > /proc/sys/net/ipv4/ip_forward";
        ip(&format!("netns add {router}"))?;
        output_of(command_of("ip").args(["netns", "exec", &router, "sh", "-c", forward]))?;
        self.configure(Self::ROUTER, "route add blackhole default")?;

        self.configure(Self::ROUTER, "link add near type veth peer name far")?;
        self.set_blocked(&format!("to {}", Self::host(Self::ROUTER)), true)
    }

    /// The address of a node.
    pub fn host(node: usize) -> String {
        format!("10.201.{node}.2")
    }

    /// The file by which a thread enters a node.
    pub fn namespace(&self, node: usize) -> PathBuf {
        Path::new(NAMESPACES).join(self.name(node))
    }

    /// Gives a node a new namespace: the sockets of an earlier one would still send their FIN.
    pub fn power_on(&self, node: usize) -> Result<()> {
        let (name, host) = (self.name(node), Self::host(node));
        if self.namespace(node).exists() {
            self.configure(Self::ROUTER, &format!("link del n{node}"))?;
            delete_namespace(&name)?;
        }

        let at_router = format!(
            "link add n{node} type veth peer name eth0 netns {name}
             addr add 10.201.{node}.1/24 dev n{node}
             link set n{node} up"
        );
        let at_node = format!(
            "addr add {host}/24 dev eth0
             link set eth0 up
             link set lo up
             route add default via 10.201.{node}.1"
        );
        ip(&format!("netns add {name}"))?;
        self.configure(Self::ROUTER, &at_router)?;
        self.configure(node, &at_node)
    }

    /// Kills the processes of a node. Its link goes down first, so no FIN or RST reaches a peer.
    pub fn cut_power(&self, node: usize) -> Result<()> {
        self.set_link(node, false)?;
        kill_processes(&self.name(node))
    }

    /// Sets the link of a node up or down, at the router's end.
    pub fn set_link(&self, node: usize, is_up: bool) -> Result<()> {
        let state = if is_up { "up" } else { "down" };
        self.configure(Self::ROUTER, &format!("link set n{node} {state}"))
    }

    /// Begins or ends the loss of all packets that match a `selector` of `ip rule`.
    pub fn set_blocked(&self, selector: &str, is_blocked: bool) -> Result<()> {
        let verb = if is_blocked { "add" } else { "del" };
        let rule = format!("rule {verb} {selector} blackhole pref 100");
        self.configure(Self::ROUTER, &rule)
    }

    /// Runs each line as a command of `ip` on a node.
    pub fn configure(&self, node: usize, lines: &str) -> Result<()> {
        for line in lines.lines() {
            ip(&format!("-n {} {line}", self.name(node)))?;
        }
        Ok(())
    }

    /// Deletes all nodes, and kills their processes.
    pub fn delete(&self) -> Result<()> {
        namespaces(&format!("{PREFIX}{}-", self.0)).try_for_each(|name| delete_namespace(&name))
    }

    fn name(&self, node: usize) -> String {
        format!("{PREFIX}{}-{node}", self.0)
    }
}

fn ip(line: &str) -> Result<String> {
    output_of(command_of("ip").args(line.split_whitespace()))
}

fn namespaces(prefix: &str) -> impl Iterator<Item = String> {
    let entries = std::fs::read_dir(NAMESPACES).into_iter().flatten();
    entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(move |name| name.starts_with(prefix))
}

fn delete_namespace(name: &str) -> Result<()> {
    kill_processes(name)?;
    ip(&format!("netns del {name}")).map(drop)
}

fn delete_abandoned_namespaces() {
    for name in namespaces(PREFIX) {
        let owner = name[PREFIX.len()..].split('-').next().unwrap_or_default();
        if !Path::new("/proc").join(owner).exists() {
            // Another test may be doing the same.
            let _ = ip(&format!("netns del {name}"));
        }
    }
}

/// Spares this process and the script that has called it.
fn kill_processes(namespace: &str) -> Result<()> {
    retry(|| {
        let killed = ip(&format!("netns pids {namespace}"))?
            .lines()
            .filter_map(|line| Pid::from_raw(line.parse().ok()?))
            .filter(|&pid| pid != getpid() && Some(pid) != getppid())
            .filter(|&pid| kill_process(pid, Signal::KILL).is_ok())
            .count();
        ensure!(killed == 0, "the processes in {namespace} do not end");
        Ok(())
    })
}
