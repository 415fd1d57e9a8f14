//! Separate servers in network namespaces, for tests that cut off a single server or choose the
//! first layout. `milonga start` allows neither.

use std::path::PathBuf;
use std::process::Command;

use milonga_client::Log;
use milonga_host::sync::MutexGuard;
use runner::Process;
use serde_json::Value;
use tempfile::TempDir;

use super::field::ALONE;
use super::load::{Load, connect};
use super::net::Net;
use super::{Ran, milonga, run};

/// A server, and where it runs.
#[derive(Clone, Debug)]
pub(crate) struct Placed {
    /// `layout`, `sequencer` or `logunit`.
    pub(crate) role: &'static str,
    pub(crate) name: String,
    pub(crate) node: &'static str,
    pub(crate) port: u16,
    /// More arguments.
    pub(crate) options: &'static [&'static str],
}

/// Servers on the nodes of a network.
pub(crate) struct Machines {
    /// Dropped first, so that processes end before their namespaces.
    children: Vec<Process>,
    pub(crate) net: Net,
    home: TempDir,
    servers: Vec<Placed>,
    _alone: MutexGuard<'static, ()>,
}

impl Machines {
    /// Starts blank servers on their nodes. None, with the reason printed, without namespaces.
    pub(crate) fn start(servers: Vec<Placed>, clients: &[&'static str]) -> Option<Self> {
        let alone = ALONE.lock();
        let mut nodes: Vec<&str> = servers.iter().map(|server| server.node).collect();
        nodes.dedup();
        nodes.extend(clients);
        let mut machines = Self {
            net: Net::new(&nodes)?,
            children: vec![],
            home: tempfile::tempdir().unwrap(),
            servers,
            _alone: alone,
        };
        machines.certify();
        for server in machines.servers.clone() {
            machines.serve(&server);
        }
        Some(machines)
    }

    /// Issues all certificates, and writes the clients' cluster files.
    fn certify(&self) {
        let certs = self.text("certs");
        run(&["certs", "init", "--dir", &certs]).done();
        let servers = self.servers.iter().map(|it| ("server", it.name.as_str()));
        let clients = [
            ("control", "caretaker"),
            ("control", "control"),
            ("admin", "admin"),
            ("reader", "reader"),
        ];
        for (role, name) in servers.chain(clients) {
            let issue = ["certs", "issue", "--dir", &certs, "--role", role];
            run(&[&issue[..], &["--name", name]].concat()).done();
        }
        let layout = self.addresses("layout").replace(',', "\", \"");
        for name in ["control", "admin", "reader"] {
            let text = format!(
                "layout = [\"{layout}\"]\nca = \"certs/ca.pem\"\ncert = \"certs/{name}.pem\"\nkey = \"certs/{name}.key\"\n"
            );
            std::fs::write(self.file(&format!("{name}.toml")), text).unwrap();
        }
    }

    fn serve(&mut self, server: &Placed) {
        let role = server.role;
        let name = server.name.as_str();
        let address = self.address(server);
        let mut command = milonga();
        command.args([role, "--name", name, "--certs", &self.text("certs")]);
        command.args(["--listen", &address]);
        command.args(["--layout", &self.addresses("layout")]);
        // However the test ends, its servers end with it.
        command.args(["--parent", &std::process::id().to_string()]);
        command.args(server.options);
        if role != "sequencer" {
            command.args(["--dir", &self.text(name)]);
        }
        if role == "logunit" {
            command.args(["--file-bytes", "33554432"]);
        }
        if role == "layout" {
            command.args(["--caretaker-cert", &self.text("certs/caretaker.pem")]);
            command.args(["--caretaker-key", &self.text("certs/caretaker.key")]);
        }
        self.spawn(server.node, command, &address);
    }

    /// Starts a process on `node`, and waits until it listens on `address`.
    fn spawn(&mut self, node: &str, mut command: Command, address: &str) {
        let log = self.file(&format!("{}.log", self.children.len()));
        let spawn = || Process::spawn(&mut command, &log).unwrap();
        let mut child = self.net.inside(node, spawn);

        let line = child.await_line().unwrap();
        assert!(line.contains(address), "{node}: {line:?}");
        self.children.push(child);
    }

    /// Starts a front end for etcd's clients on each of `nodes`. It listens there on `address`.
    pub(crate) fn serve_etcd(&mut self, nodes: &[&str], address: &str) {
        for node in nodes {
            let mut command = milonga();
            command.arg("--cluster").arg(self.file("control.toml"));
            command.args(["etcd", "--listen", address]);
            self.spawn(node, command, address);
        }
    }

    fn address(&self, server: &Placed) -> String {
        format!("{}:{}", self.net.host(server.node), server.port)
    }

    /// Addresses of the servers with this role, separated by commas.
    pub(crate) fn addresses(&self, role: &str) -> String {
        let servers = self.servers.iter().filter(|server| server.role == role);
        let addresses: Vec<String> = servers.map(|server| self.address(server)).collect();
        addresses.join(",")
    }

    fn file(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.file(name).to_str().unwrap().to_owned()
    }

    /// Runs a command with the admin certificate, on `node`.
    pub(crate) fn run_on(&self, node: &str, args: &[&str]) -> Ran {
        let mut command = milonga();
        let cluster = self.file("admin.toml");
        let command = command.arg("--cluster").arg(cluster).args(args);
        self.net.inside(node, || command.output()).unwrap().into()
    }

    /// Runs a command with the admin certificate, on the node `office`.
    pub(crate) fn run(&self, args: &[&str]) -> Ran {
        self.run_on("office", args)
    }

    /// Connects a client on `node`, with the certificate of the cluster file `name`.
    pub(crate) fn client(&self, node: &str, name: &str) -> Log {
        let file = self.file(&format!("{name}.toml"));
        self.net.inside(node, || connect(&file))
    }

    /// Starts control clients that append, on `node`.
    pub(crate) fn load(&self, node: &str, clients: usize) -> Load {
        Load::start_in(&self.file("control.toml"), clients, self.net.door(node))
    }

    pub(crate) fn layouts(&self) -> Vec<Value> {
        let layouts = self.run(&["cluster", "layouts", "-o", "json"]);
        layouts.done().lines()
    }

    /// Waits until nothing remains to be repaired, and checks that all replicas are equal.
    pub(crate) fn is_well(&self) {
        let wait = ["cluster", "status", "--wait", "--deadline", "120s"];
        self.run(&wait).done();
        self.run(&["cluster", "verify"]).done();
    }
}
