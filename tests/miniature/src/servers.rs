//! The servers of the miniature: how they start and restart, and requests that bypass the network.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{Clock, Host, MemoryDisk, Random, Responder, Service, Tasks};
use milonga_layout::{LayoutConfig, LayoutService};
use milonga_logunit::storage::Storage;
use milonga_logunit::{UnitConfig, UnitService};
use milonga_sequencer::quota::Quotas;
use milonga_sequencer::{Sequencer, SequencerConfig};
use milonga_wire::limits::ENTRY_BYTES_MAX;
use milonga_wire::{
    Address, Caller, ClusterId, HealthReport, Identity, Layout, Payload, Reply, Request,
    RequestTarget, Role, SequencerReply, SequencerRequest, ServerDescription, ServerEntry,
    StreamId, Term, Token,
};
use tokio::sync::oneshot;

use crate::Cluster;
use crate::directory::{DISK_BYTES, SharedDirectory};

/// A running server.
pub(crate) struct Server {
    cluster: ClusterId,
    pub(crate) address: Address,
    /// Seed of its random numbers: a process with the same seed has the same incarnation.
    pub(crate) seed: u64,
    host: Host,
    process: Process,
    was_called: AtomicBool,
}

enum Process {
    Layout(Arc<LayoutService>),
    Sequencer(Arc<Sequencer>),
    Unit(Arc<UnitService>, SharedDirectory),
}

/// A reply to come. It fails if the server ends first.
type PendingReply = oneshot::Receiver<NetworkResponse>;

impl Cluster {
    /// The address that clients are configured with: that of layout server `l-0`.
    pub fn address(&self) -> Address {
        address_of(layout_server_number(0))
    }

    /// A blank unit comes up, which no layout names yet.
    pub fn add_unit(&self, name: &str) -> ServerEntry {
        self.start_blank_unit(name, self.number())
    }

    /// A blank layout server comes up, which no layout names yet.
    pub fn add_layout_server(&self, name: &str) -> ServerEntry {
        self.start_layout_server(name, self.number())
    }

    /// A sequencer comes up that no layout names yet.
    pub fn add_sequencer(&self, name: &str) -> ServerEntry {
        self.start_sequencer(name, self.number())
    }

    /// The unit of that name is killed, and a new process opens its directory.
    pub fn restart_unit(&self, name: &str) {
        let directory = self.directory(name);
        let identity = self.server(name).describe().identity;
        let layout = self.layout();
        if layout.term == Term::GENESIS && layout.units.iter().any(|it| it.identity == identity) {
            // The first announcement is still in the queue if the test has not waited yet.
            directory.lock().mark_listed();
        }
        directory.lock().remount();
        self.start_unit(name, self.number(), directory);
    }

    /// Like [`Cluster::restart_unit`], after a power cut of its host that has lost nothing.
    pub fn reboot_unit(&self, name: &str) {
        self.directory(name).lock().reboot();
        self.restart_unit(name);
    }

    /// The unit of that name restarts on a copy of its directory from before its first request.
    pub fn roll_back_to_blank(&self, name: &str) {
        let identity = self.server(name).describe().identity;
        self.start_blank_unit_as(name, self.number(), identity);
    }

    /// The sequencer of that name is a new process.
    pub fn restart_sequencer(&self, name: &str) {
        self.start_sequencer(name, self.number());
    }

    /// The directory of a layout server is wiped: it is another server, at the same address.
    pub fn wipe_layout_server(&self, name: &str) {
        self.start_layout_server(name, self.number());
    }

    /// The clock of `server` is ahead of the others.
    pub fn set_clock_ahead(&self, server: &str, by: Duration) {
        let by_ms = by.as_millis().try_into().unwrap();
        self.server(server).host.clock.set_wall(by_ms);
    }

    /// The clocks of all servers are ahead of those of the clients.
    pub fn set_all_clocks_ahead(&self, by: Duration) {
        for server in self.layout().all_servers() {
            self.set_clock_ahead(server.name.as_str(), by);
        }
    }

    /// The newest term that the layout server of that name knows.
    pub fn knows(&self, name: &str) -> Option<Term> {
        let newest = self.server(name).layout_service().unwrap().newest()?;
        Some(newest.layout.term)
    }

    /// The newest decided layout.
    pub fn layout(&self) -> Layout {
        let state = self.state();
        state
            .servers
            .values()
            .filter_map(|server| server.layout_service()?.newest())
            .max_by_key(|decided| decided.layout.term)
            .map_or_else(|| state.genesis.clone().unwrap(), |it| it.layout.clone())
    }

    /// The lists through which the layout servers reach their caretakers.
    pub fn report_lists(&self) -> Vec<std::sync::Arc<milonga_layout::ReportList>> {
        let state = self.state();
        state
            .servers
            .values()
            .filter_map(|server| Some(server.layout_service()?.reports()))
            .collect()
    }

    /// Reports that the layout servers have kept for caretakers, repeated ones included.
    pub fn reports(&self) -> Vec<HealthReport> {
        self.state().reports.clone()
    }

    /// Takes `count` positions in `streams` and writes none, like a writer that dies.
    pub fn burn(&self, count: u32, streams: &[StreamId]) -> Token {
        let sequencer = self.server(self.layout().sequencer.name.as_str());
        let request = SequencerRequest::Tokens {
            count,
            streams: streams.to_vec(),
            bytes: 0,
        };
        match sequencer.ask(Request::Sequencer(request)) {
            Reply::Sequencer(SequencerReply::Token(token)) => token,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn server(&self, name: &str) -> Arc<Server> {
        Arc::clone(&self.state().servers[name])
    }

    pub(crate) fn directory(&self, unit: &str) -> SharedDirectory {
        match &self.server(unit).process {
            Process::Unit(_, directory) => directory.clone(),
            Process::Layout(_) | Process::Sequencer(_) => panic!("{unit} is no log unit"),
        }
    }

    pub(crate) fn name_at(&self, address: &Address) -> Option<String> {
        self.state()
            .servers
            .iter()
            .find(|(_, server)| server.address == *address)
            .map(|(name, _)| name.clone())
    }

    /// Hands a request from the network to the server of that name.
    pub(crate) fn serve(&self, name: &str, by: &Caller, request: NetworkRequest) -> PendingReply {
        let server = self.server(name);
        server.was_called.store(true, Ordering::Relaxed);
        let reply = server.serve(by, request);
        // At once, before a repeated report replaces the first.
        if let Some(service) = server.layout_service() {
            for received in service.reports().take() {
                self.state().reports.push(received.report);
            }
        }
        reply
    }

    pub(crate) fn start_layout_server(&self, name: &str, seed: u64) -> ServerEntry {
        let config = LayoutConfig {
            name: name.parse().unwrap(),
            reports_max: LayoutConfig::REPORTS_MAX,
            probe_timeout: LayoutConfig::PROBE_TIMEOUT,
        };
        let disk = MemoryDisk::new(DISK_BYTES).attach();
        self.start(name, Role::Layout, seed, |host| {
            Process::Layout(LayoutService::start(host, disk, self.0.id, &config).unwrap())
        })
    }

    pub(crate) fn start_sequencer(&self, name: &str, seed: u64) -> ServerEntry {
        let config = SequencerConfig {
            name: name.parse().unwrap(),
            layout: self.configured_layout_servers(),
            streams_max: SequencerConfig::STREAMS_MAX,
            confirm: SequencerConfig::CONFIRM,
            ends_max: SequencerConfig::ENDS_MAX,
            end_lease: Duration::ZERO,
            quotas: Quotas::default(),
        };
        self.start(name, Role::Sequencer, seed, |host| {
            Process::Sequencer(Sequencer::start(host.clone(), self.0.id, &config))
        })
    }

    pub(crate) fn start_blank_unit(&self, name: &str, seed: u64) -> ServerEntry {
        // Layouts list units by identity, which is then the order of their first start.
        self.start_blank_unit_as(name, seed, Identity([seed as u8; 16]))
    }

    fn start_blank_unit_as(&self, name: &str, seed: u64, identity: Identity) -> ServerEntry {
        let options = self.unit_config(name).store(self.0.id);
        let mut directory = SharedDirectory::format(options, Random::seeded(!seed));
        directory.reset(identity).unwrap();
        self.start_unit(name, seed, directory)
    }

    pub(crate) fn start_unit(&self, name: &str, seed: u64, on: SharedDirectory) -> ServerEntry {
        let config = self.unit_config(name);
        self.start(name, Role::LogUnit, seed, |host| {
            let service = UnitService::start(host, None, Box::new(on.clone()), self.0.id, config);
            Process::Unit(service, on)
        })
    }

    fn unit_config(&self, name: &str) -> UnitConfig {
        UnitConfig {
            name: name.parse().unwrap(),
            file_bytes: 256 << 10,
            entry_bytes_max: ENTRY_BYTES_MAX as u32,
            queue_bytes_max: 64 << 20,
            layout_servers: self.configured_layout_servers(),
            possible_layout_servers: vec![],
            scrub: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    fn configured_layout_servers(&self) -> Vec<Address> {
        (0..self.state().layout_servers)
            .map(|index| address_of(layout_server_number(index)))
            .collect()
    }

    /// Starts a process. It takes the address and the clock of an earlier one of that name, which
    /// is killed.
    fn start(
        &self,
        name: &str,
        role: Role,
        seed: u64,
        run: impl FnOnce(&Host) -> Process,
    ) -> ServerEntry {
        let earlier = self.state().servers.remove(name);
        let (address, clock) = if let Some(earlier) = earlier {
            earlier.host.tasks.abort_all();
            (earlier.address.clone(), earlier.host.clock.clone())
        } else {
            (
                address_of(seed),
                Clock::simulated(0, self.0.clock.wall_ms()),
            )
        };
        let host = Host {
            net: self.network_of(Caller::new(self.0.id, role, name.parse().unwrap())),
            clock,
            random: Random::seeded(seed),
            tasks: Tasks::new(),
            cache: None,
        };
        let server = Server {
            cluster: self.0.id,
            address: address.clone(),
            seed,
            process: run(&host),
            host,
            was_called: AtomicBool::new(false),
        };
        let said = server.describe();
        self.state()
            .servers
            .insert(name.to_owned(), Arc::new(server));
        ServerEntry {
            name: said.name,
            address,
            identity: said.identity,
            incarnation: said.incarnation,
        }
    }
}

impl Server {
    /// True once a request may have changed the memory of this process.
    pub(crate) fn was_called(&self) -> bool {
        self.was_called.load(Ordering::Relaxed)
    }

    pub(crate) fn describe(&self) -> ServerDescription {
        let request = NetworkRequest::new(self.cluster, None, Term::GENESIS, Request::Describe);
        match self.serve(&self.admin(), request).try_recv().unwrap().reply {
            Ok(Reply::Described(said)) => *said,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request that the server answers at once.
    pub(crate) fn ask(&self, request: Request) -> Reply {
        let mut answer = self.send(request, Payload::new());
        answer.try_recv().unwrap().reply.unwrap()
    }

    /// Sends a request that the server carries out as soon as the test waits.
    pub(crate) fn tell(&self, request: Request) {
        drop(self.send(request, Payload::new()));
    }

    /// Sends the request of an admin, in the server's own term.
    pub(crate) fn send(&self, request: Request, payload: Payload) -> PendingReply {
        let said = self.describe();
        let to = RequestTarget {
            identity: said.identity,
            incarnation: said.incarnation,
        };
        let request = NetworkRequest {
            payload,
            ..NetworkRequest::new(self.cluster, Some(to), said.term, request)
        };
        self.was_called.store(true, Ordering::Relaxed);
        self.serve(&self.admin(), request)
    }

    fn admin(&self) -> Caller {
        Caller::new(self.cluster, Role::Admin, "test".parse().unwrap())
    }

    fn serve(&self, caller: &Caller, request: NetworkRequest) -> PendingReply {
        let (answer, answered) = oneshot::channel();
        let respond = Responder::new(request.head.id, move |head, payload| {
            let reply = head.reply;
            let _ = answer.send(NetworkResponse { reply, payload });
        });
        match &self.process {
            Process::Layout(service) => service.serve(caller, request, respond),
            Process::Sequencer(service) => service.serve(caller, request, respond),
            Process::Unit(service, _) => service.serve(caller, request, respond),
        }
        answered
    }

    fn layout_service(&self) -> Option<&LayoutService> {
        match &self.process {
            Process::Layout(service) => Some(service),
            Process::Sequencer(_) | Process::Unit(..) => None,
        }
    }
}

/// Layout server `l-0` is 1, and those after it are 4 and up: sequencers are 2 and 3.
pub(crate) fn layout_server_number(index: u8) -> u64 {
    if index == 0 { 1 } else { 3 + u64::from(index) }
}

fn address_of(number: u64) -> Address {
    format!("127.0.0.1:{}", 7000 + number).parse().unwrap()
}
