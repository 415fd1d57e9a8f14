//! Roles that fail (NODE-2).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{
    BoxFuture, Clock, Credentials, Disk, DiskThreads, MemoryDisk, Moment, Service, Tasks,
};
use milonga_logunit::{UnitConfig, UnitSettings};
use milonga_node::{
    ArchiverFactory, CaretakerFactory, Ending, Frontend, FrontendFailure, FrontendFault,
    FrontendRun, Node, Platform, PlatformError, ProcessLimits, Roles, RunningArchiver,
    RunningCaretaker, SupervisedFrontend,
};
use milonga_wire::FrontendDescription;
use milonga_wire::{Role, ServerName};

struct OneDisk(MemoryDisk);

impl Platform for OneDisk {
    fn limits(&self) -> ProcessLimits {
        ProcessLimits::UNLIMITED
    }

    fn path_of(&self, server: &ServerName) -> String {
        server.to_string()
    }

    fn open_disk(&self, _: &ServerName) -> Result<Arc<dyn Disk>, PlatformError> {
        Ok(self.0.attach())
    }

    fn start_disk_threads(&self) -> Result<Option<DiskThreads>, PlatformError> {
        Ok(None)
    }

    fn observe(
        &self,
        _: &ServerName,
        service: Arc<dyn Service>,
    ) -> Result<Arc<dyn Service>, PlatformError> {
        Ok(service)
    }

    fn credentials(&self) -> Option<Credentials> {
        None
    }

    fn start_caretaker(&self, _: CaretakerFactory) -> Result<RunningCaretaker, PlatformError> {
        Err("a log unit has no caretaker".into())
    }

    fn start_archiver(&self, _: ArchiverFactory) -> Result<RunningArchiver, PlatformError> {
        Err("a log unit has no archiver".into())
    }
}

/// A new unit prepares its first file in the background.
#[tokio::test(start_paused = true)]
async fn a_panic_in_the_work_of_a_log_unit_ends_its_node() {
    let (host, caller) = miniature::Cluster::new(1, 1, 1, 1).connect(Role::LogUnit);
    let disk = MemoryDisk::new(64 << 20);
    let config = UnitConfig::new(caller.name.clone(), vec![], &UnitSettings::default());
    let platform = Arc::new(OneDisk(disk.clone()));
    let node = Node::start(host.clone(), caller, platform, Roles::LogUnit(config)).unwrap();

    disk.set_faults(Some(Box::new(|_| panic!("planted"))));

    let ended = host
        .clock
        .within(Duration::from_secs(60), node.run(&|| ()))
        .await;
    assert!(matches!(ended, Ok(Ok(Ending::Panic(_)))), "{ended:?}");
}

/// Fails to start with each of its faults in turn, and then serves.
struct ScriptedFrontend {
    faults: Vec<FrontendFault>,
    clock: Clock,
    starts: Mutex<Vec<Moment>>,
}

impl Frontend for ScriptedFrontend {
    fn name(&self) -> &'static str {
        "scripts"
    }

    fn describe(&self) -> FrontendDescription {
        FrontendDescription {
            protocol: self.name().to_owned(),
            serves: None,
            listeners: vec![],
        }
    }

    fn run(self: Arc<Self>, run: FrontendRun) -> BoxFuture<'static, Result<(), FrontendFailure>> {
        let mut starts = self.starts.lock();
        let fault = self.faults.get(starts.len()).copied();
        starts.push(self.clock.now());

        Box::pin(async move {
            if let Some(fault) = fault {
                let error = Arc::new(io::Error::other("planted"));
                return Err(FrontendFailure { fault, error });
            }
            run.report_serving(Arc::new(|| Ok(())));
            run.stopped().await;
            Ok(())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_first_start_that_waiting_cannot_cure_is_final() {
    use FrontendFault::{Blocked, Other, Panic, Unavailable};
    let (clock, tasks) = (Clock::simulated(0, 0), Tasks::new());

    for (faults, pauses_seconds, serves) in [
        (vec![Unavailable, Blocked], vec![0, 5], true),
        (vec![Unavailable, Other], vec![0], false),
        (vec![Panic, Other, Other], vec![1, 2, 4], true),
        (vec![Panic; 7], vec![1, 2, 4, 8, 16, 30, 30], true),
    ] {
        let front_end = Arc::new(ScriptedFrontend {
            faults,
            clock: clock.clone(),
            starts: Mutex::default(),
        });
        let budget = ProcessLimits::UNLIMITED.budget_alone();
        let supervised = SupervisedFrontend::start(front_end.clone(), budget, &clock, &tasks);
        supervised.until_started().await.unwrap_err();
        assert!(supervised.check_ready().unwrap_err().contains("planted"));

        clock.sleep(Duration::from_secs(600)).await;

        let starts = front_end.starts.lock().clone();
        let pauses = starts
            .windows(2)
            .map(|pair| pair[1].since(pair[0]).as_secs());
        assert_eq!(pauses.collect::<Vec<_>>(), pauses_seconds);
        assert_eq!(supervised.check_alive().is_ok(), serves);
        assert_eq!(supervised.check_ready().is_ok(), serves);
        supervised.stop().await;
    }
}
