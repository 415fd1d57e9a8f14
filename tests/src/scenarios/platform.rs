//! The platform on which the simulator runs the real node: drives with faults, and no threads.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use milonga_archive::backup::SharedStore;
use milonga_host::sync::Mutex;
use milonga_host::{Credentials, Disk, DiskThreads, Host, Random, Service, Tasks};
use milonga_node::{
    ArchiverFactory, CaretakerFactory, Node, Platform, PlatformError, ProcessLimits, Roles,
    RunningArchiver, RunningCaretaker,
};
use milonga_wire::{Caller, ServerName};
use tokio::sync::oneshot;

use super::drive::Drive;
use super::observed_unit::ObservedUnit;
use crate::sim::World;

/// All of a node that outlasts its processes.
pub(super) struct Hardware {
    pub(super) world: World,
    pub(super) caller: Caller,
    /// One drive for each server that it may ever run.
    pub(super) drives: BTreeMap<ServerName, Arc<Drive>>,
    /// The servers that have a directory.
    pub(super) directories: Mutex<BTreeSet<ServerName>>,
    /// Once this is set, caretakers finish their check and then rest.
    pub(super) is_quiet: Arc<AtomicBool>,
    /// The store that its archiver reaches, if any.
    pub(super) store: Mutex<Option<SharedStore>>,
}

impl Hardware {
    /// Starts a process. A power failure meanwhile is one more crash, and the start is repeated.
    pub(super) fn start(self: &Arc<Self>, host: &Host, roles: &Roles) -> Result<Node, String> {
        let platform = Arc::new(SimulatedPlatform {
            hardware: Arc::clone(self),
            host: host.clone(),
        });
        loop {
            match Node::start(
                host.clone(),
                self.caller.clone(),
                platform.clone(),
                roles.clone(),
            ) {
                Err(_) if self.is_powerless() => self.crashed(&host.random),
                started => return started.map_err(|error| error.to_string()),
            }
        }
    }

    /// True between a power failure and the crash that follows it.
    pub(super) fn is_powerless(&self) -> bool {
        self.drives.values().any(|drive| drive.is_powerless())
    }

    pub(super) fn crashed(&self, random: &Random) {
        self.drives.values().for_each(|drive| drive.crashed(random));
    }
}

/// Stands for a thread of a process: a host whose tasks end when this is dropped.
pub(super) struct SimulatedThread(pub(super) Host);

impl SimulatedThread {
    pub(super) fn new(process: &Host) -> Self {
        Self(Host {
            tasks: Tasks::new(),
            random: Random::seeded(process.random.next()),
            ..process.clone()
        })
    }
}

impl Drop for SimulatedThread {
    fn drop(&mut self) {
        self.0.tasks.abort_all();
    }
}

struct SimulatedPlatform {
    hardware: Arc<Hardware>,
    host: Host,
}

impl Platform for SimulatedPlatform {
    fn limits(&self) -> ProcessLimits {
        ProcessLimits::UNLIMITED
    }

    fn path_of(&self, server: &ServerName) -> String {
        server.to_string()
    }

    fn open_disk(&self, server: &ServerName) -> Result<Arc<dyn Disk>, PlatformError> {
        let drive = self.hardware.drives.get(server);
        let drive = drive.ok_or("the machine has used all its drives")?;

        self.hardware.directories.lock().insert(server.clone());
        Ok(drive.attach())
    }

    fn start_disk_threads(&self) -> Result<Option<DiskThreads>, PlatformError> {
        Ok(None)
    }

    fn observe(
        &self,
        name: &ServerName,
        service: Arc<dyn Service>,
    ) -> Result<Arc<dyn Service>, PlatformError> {
        let Some(drive) = self.hardware.drives.get(name) else {
            return Ok(service);
        };

        // It passes the requests of a layout server on unchanged.
        Ok(Arc::new(ObservedUnit {
            unit: service,
            drive: Arc::clone(drive),
            copies: Arc::clone(self.hardware.world.copies()),
            clock: self.host.clock.clone(),
            tasks: self.host.tasks.downgrade(),
        }))
    }

    fn credentials(&self) -> Option<Credentials> {
        None
    }

    /// Other scenarios run their archivers as clients, which they can kill apart from the servers.
    fn start_archiver(&self, factory: ArchiverFactory) -> Result<RunningArchiver, PlatformError> {
        let store = self.hardware.store.lock().clone();
        let store = store.ok_or("this simulated server reaches no store")?;

        let thread = SimulatedThread::new(&self.host);
        let open = Arc::new(move |_: &str| Ok(store.clone()));
        let archiver = factory(thread.0.clone(), self.hardware.caller.clone(), open);
        Ok(Box::new(self.spawn_thread(thread, archiver.run())))
    }

    fn start_caretaker(
        &self,
        factory: CaretakerFactory,
    ) -> Result<RunningCaretaker, PlatformError> {
        let thread = SimulatedThread::new(&self.host);
        let caretaker = factory(thread.0.clone(), self.hardware.caller.clone(), None)?;
        let is_quiet = Arc::clone(&self.hardware.is_quiet);
        let work = async move {
            caretaker
                .run_while(&|| !is_quiet.load(Ordering::Relaxed))
                .await;
            pending::<()>().await;
        };

        let stop = self.spawn_thread(thread, work);
        Ok(Box::pin(async move { drop(stop) }))
    }
}

impl SimulatedPlatform {
    /// Runs `work` until the result is dropped: as a task of the process, so that a crash ends it.
    fn spawn_thread(
        &self,
        thread: SimulatedThread,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> oneshot::Sender<()> {
        let (stop, stopped) = oneshot::channel();
        self.host.tasks.spawn(async move {
            let _thread = thread;
            tokio::select! {
                biased;
                _ = stopped => {}
                () = work => {}
            }
        });
        stop
    }
}
