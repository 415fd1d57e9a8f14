//! The baseline: bare servers in separate processes, over the same transport.
//!
//! ```text
//! this process (client) ─▶ echo        round trips: `ping` is one at a time
//!                       ─▶ write ×n    each: crc, one write, one fdatasync for all that came, then all answers
//! path: echo (as the sequencer), then every write node in turn
//! ```
//! They have no index, terms, write-once checks, entry heads or chains; the difference to a cluster
//! is their cost. Each operation has a task, as in client libraries.

mod disk;
mod frames;
mod link;
mod node;

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use milonga_client::Log;
use milonga_host::quic::{Transport, TransportOptions};
use milonga_host::{Clock, CredentialFiles, Credentials, Host, Peer, Random, Tasks};
use milonga_wire::{Role, ServerName};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

pub use node::{BareServerArgs, serve_bare};

use super::args::{BaselineArgs, LoadArguments};
use super::meter::{RoundPlan, RoundSample, repeat};
use super::records::record;
use super::report::{BaselineLine, BenchReport, LatencyPercentiles};
use crate::error::{BenchError, Outcome};
use frames::{HEAD, ID};
use link::BareLink;
use node::NodeKind;

const DAYS: u32 = 2;
/// Bytes of a bare token's answer.
const TOKEN: u32 = 16;

/// A measurement of the machine.
#[derive(Copy, Clone, Debug)]
pub(super) enum MachineProbe {
    /// Round trips to one server, with requests and answers of these sizes in bytes.
    Echo { asked: u32, answered: u32 },
    /// The bare append path, with payloads of this size in bytes.
    Path { bytes: u32 },
}

impl MachineProbe {
    /// The smallest round trip.
    pub(super) const ECHO: Self = Self::Echo {
        asked: 16,
        answered: 8,
    };
}

/// A bare client or server on the network, with the transport options of real ones (BENCH-3).
struct BareEndpoint {
    host: Host,
    transport: Transport,
}

impl BareEndpoint {
    fn open(files: &CredentialFiles) -> Outcome<Self> {
        let clock = Clock::real();
        let random = Random::real();
        let tasks = Tasks::new();
        let credentials = Credentials::load(files, &clock).map_err(failed)?;
        let options = TransportOptions {
            connections_per_client_max: usize::MAX,
            ..TransportOptions::default()
        };
        let transport =
            Transport::bind(options, credentials, clock.clone(), random.clone(), &tasks)
                .map_err(failed)?;
        let host = Host {
            net: Arc::new(transport.clone()),
            clock,
            random,
            tasks,
            cache: None,
        };
        Ok(Self { host, transport })
    }
}

/// Running bare servers and their clients; dropping it stops them.
pub(super) struct BareServers {
    clients: Vec<BareEndpoint>,
    echo: Peer,
    units: Vec<Peer>,
    _children: Vec<Child>,
    _folder: tempfile::TempDir,
}

impl BareServers {
    /// Starts the servers that `probe` visits: as many units as the cluster has replicas.
    pub(super) async fn start_for(
        log: &Log,
        load: &LoadArguments,
        probe: MachineProbe,
    ) -> Outcome<Self> {
        let units = match probe {
            MachineProbe::Echo { .. } => 0,
            MachineProbe::Path { .. } => {
                let decided = log.layout().await?;
                decided.layout.open_segment().chains[0].units.len()
            }
        };
        Self::start(&load.dir, units, load.clients).await
    }

    /// Starts an echo server, and `units` servers that write to a folder in `dir`.
    async fn start(dir: &Path, units: usize, clients: u32) -> Outcome<Self> {
        let folder = tempfile::Builder::new()
            .prefix(".milonga-bench-")
            .tempdir_in(dir)
            .map_err(failed)?;
        let certs = folder.path();
        milonga_certs::create_authority(certs, &Clock::real(), &Random::real(), DAYS, false)
            .map_err(failed)?;
        let mut children = vec![];
        let mut peers = vec![];
        let kinds = std::iter::once(NodeKind::Echo).chain((0..units).map(|_| NodeKind::Write));
        for (number, kind) in kinds.enumerate() {
            let name = format!("bare-{number}");
            issue(certs, Role::Server, &name)?;
            let (child, address) = spawn(kind, certs, &name).await?;
            children.push(child);
            peers.push(Peer {
                name: Some(server_name(&name)),
                address: address.parse().map_err(failed)?,
                kind: None,
            });
        }
        issue(certs, Role::Writer, "client")?;
        let files = credential_files(certs, "client");
        let units = peers.split_off(1);
        Ok(Self {
            clients: (0..clients)
                .map(|_| BareEndpoint::open(&files))
                .collect::<Outcome<_>>()?,
            echo: peers.remove(0),
            units,
            _children: children,
            _folder: folder,
        })
    }

    fn host(&self) -> &Host {
        &self.clients[0].host
    }

    /// Runs a round, whose tasks take turns with the clients.
    pub(super) async fn measure(
        &self,
        probe: MachineProbe,
        concurrency: u32,
        plan: RoundPlan,
    ) -> Outcome<RoundSample> {
        let routes = self
            .clients
            .iter()
            .map(|client| self.connect(client, probe, concurrency));
        let routes: Arc<[_]> = try_join_all(routes).await.map_err(failed)?.into();
        let takes_number = matches!(probe, MachineProbe::Path { .. });
        let all = routes.clone();
        let operation = move |id: u32| {
            let routes = all.clone();
            async move {
                let mut number = None;
                for link in &routes[id as usize % routes.len()] {
                    let answer = link.ask(id, number).await;
                    number = takes_number.then_some(number.unwrap_or(answer));
                }
                true
            }
        };
        let sample = repeat(self.host(), concurrency, plan, operation).await;
        routes.iter().flatten().for_each(|link| link.end());
        Ok(sample)
    }

    /// Connects a client to the servers that an operation visits, in order. The units get the
    /// number in the first answer, as a position.
    async fn connect(
        &self,
        client: &BareEndpoint,
        probe: MachineProbe,
        concurrency: u32,
    ) -> Result<Vec<Arc<BareLink>>, String> {
        let open = |peer, record, answered| {
            let by = (&client.transport, &client.host.tasks);
            BareLink::open(by, peer, record, answered, concurrency)
        };
        match probe {
            MachineProbe::Echo { asked, answered } => {
                let record = record(asked.saturating_sub(HEAD as u32));
                Ok(vec![
                    open(&self.echo, record, answered.max(ID as u32)).await?,
                ])
            }
            MachineProbe::Path { bytes } => {
                let mut links = vec![open(&self.echo, Bytes::new(), TOKEN).await?];
                for unit in &self.units {
                    links.push(open(unit, record(bytes), ID as u32).await?);
                }
                Ok(links)
            }
        }
    }
}

fn failed(why: impl std::fmt::Display) -> BenchError {
    BenchError::Baseline(why.to_string())
}

/// Measures this machine without a cluster: round trips, syncs, and the bare path of an append.
///
/// # Errors
/// [`BenchError`], if nothing could be measured.
pub async fn baseline(args: &BaselineArgs) -> Outcome<BenchReport> {
    let bare = BareServers::start(&args.dir, args.replicas as usize, 1).await?;
    let plan = RoundPlan {
        warm_up: args.warm_up,
        lasts: args.seconds,
        operations: None,
        rate: None,
    };
    let ping = bare.measure(MachineProbe::ECHO, 1, plan).await?;
    let mut lines = vec![line("ping", 16, 1, &ping)];
    for (asked, answered) in [(16, 8), (128, 128)] {
        let probe = MachineProbe::Echo { asked, answered };
        for concurrency in args.concurrency.iter().copied() {
            let sample = bare.measure(probe, concurrency, plan).await?;
            lines.push(line("echo", asked, concurrency, &sample));
        }
    }
    for size in args.size.iter().copied() {
        for group in [1, 16, 64, 256, 1024] {
            let sample = disk::measure(&bare.host().clock, &args.dir, size, group, plan);
            lines.push(line("sync", size, group, &sample.map_err(failed)?));
        }
    }
    let mut whole = None;
    for bytes in args.size.iter().copied() {
        let probe = MachineProbe::Path { bytes };
        for concurrency in args.concurrency.iter().copied() {
            let sample = bare.measure(probe, concurrency, plan).await?;
            lines.push(line("path", bytes, concurrency, &sample));
            whole = Some((sample, bytes, concurrency));
        }
    }
    let (sample, bytes, concurrency) =
        whole.ok_or_else(|| failed("give at least one --size and one --concurrency"))?;
    Ok(BenchReport {
        bench: "baseline",
        replicas: Some(args.replicas as usize),
        concurrency,
        lines,
        ..BenchReport::of(&sample).sized(bytes, 1)
    })
}

fn line(what: &'static str, size: u32, concurrency: u32, sample: &RoundSample) -> BaselineLine {
    BaselineLine {
        what,
        size,
        concurrency,
        ops_per_s: sample.per_second(),
        client_cpu_us: sample.cpu_us(),
        latency_us: LatencyPercentiles::of(sample),
    }
}

fn server_name(name: &str) -> ServerName {
    name.parse()
        .expect("letters, digits and a hyphen are a name")
}

fn issue(certs: &Path, role: Role, name: &str) -> Outcome {
    let member = milonga_certs::ClusterMember::new(role, server_name(name));
    milonga_certs::issue(certs, &member, &Clock::real(), DAYS, false).map_err(failed)?;
    Ok(())
}

fn credential_files(certs: &Path, name: &str) -> CredentialFiles {
    CredentialFiles {
        certificate: certs.join(format!("{name}.pem")),
        key: certs.join(format!("{name}.key")),
        authorities: certs.join("ca.pem"),
    }
}

/// Starts this program as a bare server. It exits when its stdin closes, that is, with this
/// process.
async fn spawn(kind: NodeKind, dir: &Path, name: &str) -> Outcome<(Child, String)> {
    let mut child = Command::new(std::env::current_exe().map_err(failed)?)
        .args(["bench", "bare-server", "--kind", kind.as_str(), name])
        .arg(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|why| failed(format!("a bare server did not start: {why}")))?;
    let stdout = child.stdout.take().expect("it was asked for");
    match BufReader::new(stdout).lines().next_line().await {
        Ok(Some(address)) => Ok((child, address)),
        Ok(None) => Err(failed("a bare server ended at once: its message is above")),
        Err(why) => Err(failed(format!("a bare server printed no address: {why}"))),
    }
}
