//! Three machines with a front end each, for the histories of etcd's and Kafka's clients.
//!
//! The test supplies the front end, so the simulator builds none. Each machine's node starts and
//! supervises it, as in `milonga start`. Clients call it in memory.

use std::sync::Arc;
use std::time::Duration;

use milonga_archive::backup::SharedStore;
use milonga_client::control::membership;
use milonga_client::{Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Host, Tasks};
use milonga_node::{Frontend, FrontendFailure, FrontendFault, FrontendRun, PlatformError};
use milonga_wire::{Address, Caller, FrontendDescription, Role, WriteMode};

use super::platform::SimulatedThread;
use super::simulated_machine::SimulatedMachine;
use crate::sim::faults::{flip, pick};
use crate::sim::{NetworkFaults, Profile, World};

const NAMES: [&str; 3] = ["m1", "m2", "m3"];
/// Time for all machines to become ready without faults. A unit that has failed often must wait.
const READY_WITHIN: Duration = Duration::from_secs(600);

/// A front end whose clones share everything.
pub trait SimulatedFrontend: Clone + Send + Sync + 'static {
    /// Opens that of machine `number`, from 0. Its background work belongs in the tasks of `log`.
    fn open(log: &Log, number: usize) -> BoxFuture<'_, Result<Self, PlatformError>>;

    /// Sends its clients elsewhere, at a graceful stop.
    fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The front end of a machine while it serves, with the tasks that end when it does.
type FrontendSlot<F> = Arc<Mutex<Option<(F, Tasks)>>>;

/// A running cluster.
pub struct ThreeMachines<F> {
    world: World,
    machines: Vec<SimulatedMachine>,
    front_ends: [FrontendSlot<F>; 3],
}

impl<F: SimulatedFrontend> ThreeMachines<F> {
    /// Forms the cluster, and waits until it is ready. With an odd seed, clients write from head to
    /// tail.
    ///
    /// # Panics
    /// If it does not become ready.
    pub async fn start(world: &World) -> Self {
        let profile = Profile {
            entry_bytes_max: Some(1 << 20),
            file_bytes: Some(1 << 20),
            ..Profile::calm()
        };
        let peers = NAMES.map(World::address_of);
        let front_ends: [FrontendSlot<F>; 3] = Default::default();
        let add = |(number, name): (usize, &str)| {
            let caller = Caller::new(
                world.cluster(),
                Role::Machine,
                name.parse().expect("a name"),
            );
            let (address, slot) = (peers[number].clone(), Arc::clone(&front_ends[number]));
            let make = move |host: &Host| -> Vec<Arc<dyn Frontend>> {
                vec![Arc::new(FrontendOfMachine {
                    number,
                    host: host.clone(),
                    caller: caller.clone(),
                    address: address.clone(),
                    slot: Arc::clone(&slot),
                })]
            };
            SimulatedMachine::add(
                world,
                &profile,
                name,
                &peers,
                &Arc::default(),
                Box::new(make),
            )
        };
        let machines: Vec<_> = NAMES.into_iter().enumerate().map(add).collect();

        let writes = [WriteMode::Parallel, WriteMode::Chain][(world.seed() % 2) as usize];
        machines[0].start().await;
        let founded =
            membership::found_cluster(&machines[0].client(false), &peers[0], writes).await;
        founded.expect("there are no faults yet");
        for machine in &machines[1..] {
            machine.start().await;
        }

        let cluster = Self {
            world: world.clone(),
            machines,
            front_ends,
        };
        cluster.await_ready().await;
        cluster
    }

    /// The front end of machine `number`, if it serves. Work for a client belongs in the returned
    /// tasks, so that it dies with the machine.
    pub fn front_end(&self, number: usize) -> Option<(F, Tasks)> {
        self.front_ends[number].lock().clone()
    }

    /// Lets the archivers of all machines reach `store`.
    pub(super) fn mount(&self, store: &SharedStore) {
        for machine in &self.machines {
            machine.mount(store.clone());
        }
    }

    /// Loses and delays messages, and takes one machine after the other away. The last fault begins
    /// within `time`. Returns when all machines are ready again.
    pub async fn harm(&self, time: Duration) {
        let world = &self.world;
        let until = world.clock().now().plus(time);
        let random = world.random("harm");
        let idle = |seconds| {
            world
                .clock()
                .sleep(random.jittered(Duration::from_secs(seconds)))
        };
        world.start_faults(NetworkFaults {
            lose_ppm: 3_300,
            straggle_ppm: 3_000,
            straggle_us_max: 100_000,
            lanes: 2,
            reports_closed_ports: flip(&random),
            ..NetworkFaults::none()
        });

        idle(2).await;
        while world.clock().now() < until {
            // A front end is replaced in a long absence, and keeps its work in a short one.
            let absence = random.jittered(Duration::from_secs(*pick(&random, &[2, 2, 14])));
            let machine = pick(&random, &self.machines);
            let others = self
                .machines
                .iter()
                .filter(|other| other.node != machine.node);
            let links =
                others.flat_map(|other| [(machine.node, other.node), (other.node, machine.node)]);

            match random.below(5) {
                0 | 1 => machine.cut_power(),
                2 => drop(machine.stop().await),
                3 => world.freeze(machine.node, absence),
                _ => links.clone().for_each(|(from, to)| world.block(from, to)),
            }
            world.clock().sleep(absence).await;

            links.for_each(|(from, to)| world.unblock(from, to));
            machine.start().await;
            idle(2).await;
        }

        world.stop_faults();
        self.await_ready().await;
    }

    /// Kills machine `number`. Its host then says that the port is closed, unless it `is_silent`.
    pub fn kill(&self, number: usize, is_silent: bool) {
        self.world.start_faults(NetworkFaults {
            reports_closed_ports: !is_silent,
            fails_calls_at_once: !is_silent,
            ..NetworkFaults::none()
        });
        self.machines[number].cut_power();
    }

    /// Drops all messages between two machines, or ends that.
    pub fn set_link(&self, ends: [usize; 2], is_broken: bool) {
        let [one, other] = ends.map(|number| self.machines[number].node);
        let change = if is_broken {
            World::block
        } else {
            World::unblock
        };
        change(&self.world, one, other);
        change(&self.world, other, one);
    }

    /// Kills machine `number`, and waits until its new front end has read all from the log.
    pub async fn restart(&self, number: usize) {
        self.machines[number].cut_power();
        self.machines[number].start().await;
        self.await_ready().await;
    }

    /// Waits until all machines serve.
    ///
    /// # Panics
    /// If they do not.
    pub async fn await_ready(&self) {
        let clock = self.world.clock();
        let began = clock.now();
        for machine in &self.machines {
            while let Err(why) = machine.check_ready().await {
                assert!(
                    clock.now().since(began) < READY_WITHIN,
                    "I24: {}: {why}",
                    machine.name
                );
                clock.sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

struct FrontendOfMachine<F> {
    number: usize,
    host: Host,
    caller: Caller,
    address: Address,
    slot: FrontendSlot<F>,
}

impl<F: SimulatedFrontend> Frontend for FrontendOfMachine<F> {
    fn name(&self) -> &'static str {
        "the test"
    }

    fn describe(&self) -> FrontendDescription {
        FrontendDescription {
            protocol: self.name().to_owned(),
            serves: None,
            listeners: vec![],
        }
    }

    fn run(self: Arc<Self>, run: FrontendRun) -> BoxFuture<'static, Result<(), FrontendFailure>> {
        Box::pin(async move {
            let thread = SimulatedThread::new(&self.host);
            let options = Options::default().with_maintain(false);
            let log = Log::new(
                thread.0.clone(),
                self.caller.clone(),
                vec![self.address.clone()],
                options,
            );
            let opened = F::open(&log, self.number).await;
            let front_end = opened.map_err(|error| FrontendFailure {
                fault: FrontendFault::Unavailable,
                error: error.into(),
            })?;

            let port = OpenPort(&self.slot);
            *self.slot.lock() = Some((front_end.clone(), thread.0.tasks.clone()));
            run.report_serving(Arc::new(|| Ok(())));
            run.stopped().await;

            drop(port);
            front_end.hand_over().await;
            Ok(())
        })
    }
}

/// Empties the slot at a stop or a crash.
struct OpenPort<'a, F>(&'a FrontendSlot<F>);

impl<F> Drop for OpenPort<'_, F> {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}
