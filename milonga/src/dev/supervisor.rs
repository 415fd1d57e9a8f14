//! Starts, watches and stops the servers of a dev cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::pending;
use futures_util::stream::{FuturesUnordered, StreamExt};
use milonga_client::control::ChangeRequest;
use milonga_client::control::caretaking::ClusterProbe;
use milonga_client::control::transfer::pending_restore;
use milonga_client::{ClusterConfig, Log};
use milonga_host::fs::FsDisk;
use milonga_host::{Clock, Disk, Random, Transport, join_all};
use milonga_wire::{Layout, ServerState, Term, WriteMode};
use serde::{Deserialize, Serialize};

use super::files::{self, CaretakerOptions};
use super::folder::{CLUSTER_FILE, processes_file, write_file};
use super::plan::{ClusterShape, DevPlan, PlannedServer, check_format};
use super::process::{self, ServerProcess};
use super::thread::ServerThread;
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{json, or_dash};
use crate::serve::ServerRole;
use crate::serve::front_ends::restore::{RestorePlan, restore_with_topics};

/// Time until the cluster accepts appends.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of one request for the end of the log.
const END_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);

/// A line of `processes.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ListedServer {
    pub(super) name: String,
    role: ServerRole,
    /// `None` while the server is stopped.
    pub(super) pid: Option<u32>,
    address: String,
    dir: Option<PathBuf>,
    /// Start time of the process, which tells it apart from a later one with the same id.
    started: Option<u64>,
}

impl ListedServer {
    /// Reads `processes.json` in `dir`.
    pub(super) fn read(dir: &Path) -> Outcome<Vec<Self>> {
        let file = processes_file(dir);
        let text =
            milonga_host::fs::read_regular(&file).map_err(|why| Failure::file(&file, why))?;
        serde_json::from_str(&text).map_err(|why| Failure::file(&file, why))
    }
}

impl std::fmt::Display for ListedServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, address, .. } = self;
        write!(f, "{name:<12} {address:<16} process {}", or_dash(self.pid))
    }
}

enum RunningServer {
    Process(ServerProcess),
    Thread(ServerThread),
}

impl RunningServer {
    async fn ended(&mut self) -> String {
        match self {
            Self::Process(process) => process.ended().await,
            Self::Thread(thread) => thread.ended().await,
        }
    }

    async fn stop(self, kill: bool, clock: &Clock) {
        match self {
            Self::Process(process) => process.stop(kill, clock).await,
            Self::Thread(thread) => thread.stop(kill).await,
        }
    }

    fn pid(&self) -> u32 {
        match self {
            Self::Process(process) => process.pid,
            Self::Thread(_) => std::process::id(),
        }
    }
}

/// The servers of one directory.
pub(super) struct DevSupervisor {
    dir: PathBuf,
    /// Servers are threads of this process, not processes.
    in_process: bool,
    plan: DevPlan,
    /// Running servers, by name.
    live: BTreeMap<String, RunningServer>,
    clock: Clock,
    /// Backup that a new cluster starts from.
    backup: Option<RestorePlan>,
    /// Write mode that was asked for. Without one, an existing cluster keeps its own.
    writes: Option<WriteMode>,
    /// The start has changed the write mode of an existing cluster to this one.
    pub(super) switched_to: Option<WriteMode>,
    /// A log unit had no space left at the start.
    pub(super) is_full: bool,
    /// Locks the directory against a second supervisor.
    _lock: Arc<dyn Disk>,
}

impl DevSupervisor {
    /// Prepares the directory without starting a server.
    pub(super) async fn open(
        dir: &Path,
        in_process: bool,
        shape: Option<ClusterShape>,
        port_base: Option<u16>,
        care: CaretakerOptions,
        writes: Option<WriteMode>,
    ) -> Outcome<Self> {
        let clock = Clock::real();
        let random = Random::real();
        let disk = FsDisk::at(dir).map_err(|why| Failure::file(dir, why))?;
        disk.lock().map_err(|why| match why.kind() {
            std::io::ErrorKind::ResourceBusy => Failure::failed(format!(
                "another `milonga dev` runs in {}; stop it, or use another --dir",
                dir.display()
            )),
            _ => Failure::file(dir, why),
        })?;

        let dir = dir.canonicalize().map_err(|why| Failure::file(dir, why))?;
        check_format(&dir)?;
        kill_leftovers(&dir, &clock).await;

        let free = disk.free_bytes().map_err(|why| Failure::file(&dir, why))?;
        let mut plan = DevPlan::open(&dir, shape, port_base, free, &random)?;
        if let Some(writes) = writes
            && !plan.initialised
        {
            plan.first_writes = writes;
            plan.save(&dir)?;
        }
        files::prepare(&dir, &plan, care, &clock, &random)?;

        Ok(Self {
            live: BTreeMap::new(),
            dir,
            in_process,
            plan,
            clock,
            backup: None,
            writes,
            switched_to: None,
            is_full: false,
            _lock: Arc::new(disk),
        })
    }

    /// Lets a new cluster start with the log of `backup`.
    pub(super) fn restore(&mut self, backup: RestorePlan) -> Outcome {
        if self.plan.initialised {
            let text = format!(
                "{} holds a cluster with a log already; expected a new directory; try another --dir",
                self.dir.display()
            );
            return Err(Failure::conflict(text));
        }
        self.backup = Some(backup);
        Ok(())
    }

    /// Starts all servers, initialises a new cluster, and waits until appends work.
    pub(super) async fn start(&mut self) -> Outcome<(Log, Transport)> {
        let servers = self.plan.servers.iter();
        let started = join_all(servers.map(|planned| self.launch(planned, None))).await;
        for (planned, live) in self.plan.servers.iter().zip(started) {
            self.live.insert(planned.name.clone(), live?);
        }
        self.list()?;

        let config = ClusterConfig::load(&self.cluster_file())?;
        let (log, transport) = config.connect_with_transport()?;
        let began = self.clock.now();
        while let Err(failure) = self.make_ready(&log).await {
            // No retry finishes a restore without its backup.
            if !self.plan.initialised
                && self.backup.is_none()
                && let Some(first) = log.layout_of(Term::GENESIS).await
            {
                self.check_no_restore(&first.layout)?;
            }

            // An invalid backup stays invalid.
            let is_final = self.backup.is_some() && failure.code != FailureKind::Unavailable;
            if is_final || self.clock.now().since(began) > READY_TIMEOUT {
                return Err(failure.about("the cluster did not become ready"));
            }
            tracing::debug!(%failure, "not ready yet");
            self.clock.sleep(PAUSE).await;
        }

        self.switch_writes(&log).await?;
        self.is_full = self.looks_full(&log).await?;
        Ok((log, transport))
    }

    async fn switch_writes(&mut self, log: &Log) -> Outcome {
        if let Some(writes) = self.writes
            && log.newest_layout().await?.layout.writes() != writes
        {
            let why = "the dev cluster was started with another write mode";
            log.control()
                .apply(&ChangeRequest::Writes(writes), why)
                .await?;
            self.switched_to = Some(writes);
        }
        Ok(())
    }

    async fn looks_full(&self, log: &Log) -> Outcome<bool> {
        let layout = log.layout().await?;
        let probe = ClusterProbe::of(log, &layout.layout, END_TIMEOUT).await;
        let mut description = probe.units.iter().flat_map(|unit| &unit.description);
        Ok(description.any(|description| description.state == ServerState::Full))
    }

    /// Initialises a new cluster, then starts a term that lists the current incarnation of every
    /// server.
    async fn make_ready(&mut self, log: &Log) -> Outcome {
        if !self.plan.initialised {
            let genesis = self.plan.genesis();
            if let Some(restore) = &mut self.backup {
                restore_with_topics(restore, log, &genesis, &|_, _| {}).await?;
            } else {
                let first = log.control().init(&genesis).await?;
                self.check_no_restore(&first.layout)?;
            }
            self.backup = None;
            self.plan.initialised = true;
            self.plan.save(&self.dir)?;
        }

        log.control()
            .reconfigure("the dev cluster was started", None)
            .await?;
        log.with_deadline(END_TIMEOUT)
            .with_outdated_reads()
            .end()
            .await?;
        Ok(())
    }

    /// Refuses the `first` layout of a new cluster if an interrupted restore has written it.
    fn check_no_restore(&self, first: &Layout) -> Outcome {
        if pending_restore(first).is_none() {
            return Ok(());
        }
        Err(Failure::conflict(format!(
            "{} has begun to restore a backup; pass `--restore` again, or try another --dir",
            self.dir.display()
        )))
    }

    async fn launch(
        &self,
        planned: &PlannedServer,
        program: Option<&Path>,
    ) -> Outcome<RunningServer> {
        if !self.in_process {
            let process = ServerProcess::start(&self.dir, planned, program, &self.clock).await;
            return process.map(RunningServer::Process);
        }
        if program.is_some() {
            return Err(Failure::failed(
                "the servers are threads of one program; start `milonga dev` without --in-process to run another",
            ));
        }
        let thread = ServerThread::start(&self.dir, planned).await;
        thread.map(RunningServer::Thread)
    }

    /// Waits for the next server that ends by itself; forever if none is running.
    pub(super) async fn next_end(&mut self) -> (String, String) {
        let mut running: FuturesUnordered<_> = self
            .live
            .iter_mut()
            .map(|(name, live)| async { (name.clone(), live.ended().await) })
            .collect();
        match running.next().await {
            Some(end) => end,
            None => pending().await,
        }
    }

    pub(super) fn note_end(&mut self, name: &str) -> Outcome {
        self.live.remove(name);
        self.list()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.live.is_empty()
    }

    pub(super) async fn stop_one(&mut self, name: &str, kill: bool) -> Outcome {
        self.planned(name)?;
        if let Some(live) = self.live.remove(name) {
            live.stop(kill, &self.clock).await;
        }
        self.list()
    }

    /// Restarts a server, or starts a stopped one, with another build if given. Returns its process
    /// id.
    pub(super) async fn restart_one(
        &mut self,
        name: &str,
        kill: bool,
        program: Option<&Path>,
    ) -> Outcome<u32> {
        self.stop_one(name, kill).await?;
        let live = self.launch(self.planned(name)?, program).await?;
        let pid = live.pid();
        self.live.insert(name.to_owned(), live);
        self.list()?;
        Ok(pid)
    }

    pub(super) async fn stop_all(&mut self) -> Outcome {
        // Layout servers stop last: log units report their final progress to them.
        let live = std::mem::take(&mut self.live).into_iter();
        let is_layout = |name: &str| {
            self.planned(name)
                .is_ok_and(|it| it.role == ServerRole::Layout)
        };
        let (last, first): (Vec<_>, Vec<_>) = live.partition(|(name, _)| is_layout(name));

        for servers in [first, last] {
            let servers = servers.into_iter();
            join_all(servers.map(|(_, live)| live.stop(false, &self.clock))).await;
        }
        self.list()
    }

    fn planned(&self, name: &str) -> Outcome<&PlannedServer> {
        let servers = &self.plan.servers;
        let planned = servers.iter().find(|server| server.name == name);
        planned.ok_or_else(|| {
            let names: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
            let names = names.join(", ");
            Failure::not_found(format!(
                "there is no server `{name}`; expected one of {names}"
            ))
        })
    }

    pub(super) fn cluster_file(&self) -> PathBuf {
        self.dir.join(CLUSTER_FILE)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn listed(&self) -> Vec<ListedServer> {
        self.plan
            .servers
            .iter()
            .map(|planned| self.entry(planned))
            .collect()
    }

    fn entry(&self, planned: &PlannedServer) -> ListedServer {
        let PlannedServer { name, role, .. } = planned;
        let pid = self.live.get(name).map(RunningServer::pid);
        ListedServer {
            name: name.clone(),
            role: *role,
            pid,
            address: planned.address(),
            dir: (*role != ServerRole::Sequencer).then(|| self.dir.join(name)),
            started: pid.and_then(process::started),
        }
    }

    fn list(&self) -> Outcome {
        write_file(&processes_file(&self.dir), &(json(&self.listed()) + "\n"))
    }
}

/// Two processes of one server must not use its directory; an orphan survives its parent only
/// briefly.
async fn kill_leftovers(dir: &Path, clock: &Clock) {
    let listed = ListedServer::read(dir).unwrap_or_default();

    // A copied folder lists the processes of the original, which may still run.
    let mut folders = listed.iter().filter_map(|server| server.dir.as_deref());
    if folders.any(|folder| folder.parent() != Some(dir)) {
        return;
    }

    for entry in listed {
        if let (Some(pid), Some(since)) = (entry.pid, entry.started)
            && pid != std::process::id()
        {
            process::kill_leftover(pid, since, clock).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// The copy of a running cluster's folder lists the processes of that cluster.
    #[tokio::test]
    async fn only_the_leftovers_of_the_same_folder_are_killed() {
        let dir = tempfile::tempdir().unwrap();
        for (folder, survives) in [(dir.path(), false), (Path::new("original"), true)] {
            let mut server = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            let listed = [ListedServer {
                name: "unit-1".to_owned(),
                role: ServerRole::LogUnit,
                pid: Some(server.id()),
                address: String::new(),
                dir: Some(folder.join("unit-1")),
                started: process::started(server.id()),
            }];
            std::fs::write(processes_file(dir.path()), json(&listed)).unwrap();

            kill_leftovers(dir.path(), &Clock::real()).await;

            // The wait closes its input, which ends it.
            let status = server.wait().unwrap();
            assert_eq!(status.success(), survives);
        }
    }
}
