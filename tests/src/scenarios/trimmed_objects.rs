//! Objects share transactions while retention trims each of them to its newest snapshot, without a
//! grace, and everything fails. Some transactions write more objects than a record has streams, and
//! some read an object that is being removed. Clients crash at any step, and trims overtake their
//! replicas (I22).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Host, Random, Service};
use milonga_objects::directory::Folder;
use milonga_objects::retention::RetentionTask;
use milonga_objects::{
    ImageError, ImageReader, ImageWriter, Object, Objects, OpenError, PlayError, TransactError,
    UpdateError, View,
};
use milonga_wire::limits::{ENTRY_BYTES_MAX, STREAMS_PER_ENTRY_MAX};
use milonga_wire::{Caller, Position, Request, Role, ServerName, StreamId, UnitRequest};

use super::backed_up_streams::{BackupOperator, RestoredCluster};
use super::cluster::{Cluster, Shape, log};
use super::liveness::check_liveness;
use super::transactions::kill;
use super::workload::{NoService, Workload};
use crate::invariants::ledgers::{self, Booking, LedgerEntries, LedgerHistory};
use crate::sim::faults::pick;
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Level, Machine, NodeId, Profile, World};

const LEDGERS: usize = STREAMS_PER_ENTRY_MAX + 2;
/// The ledgers of all but the wide transactions. They lie in both groups of those.
const BUSY: [usize; 4] = [0, 1, LEDGERS - 2, LEDGERS - 1];
/// An object that transactions read, and that is removed again and again.
const SHORT_LIVED: &str = "short-lived";
/// Makes a few updates worth a trim.
const PADDING: &[u8] = &[0; 1_500];
/// Operations after which more of the same takes long and shows little.
const BOOKINGS_MAX: usize = 300;
/// Longer than any client operation and any message delay.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    play_on(world, profile, LedgerVariant::Plain)
}

/// Runs it with the backups of `backed_up_streams`. The restored objects must load, and have every
/// transaction that was acknowledged before their backup began (GC-12, GC-13).
pub fn play_with_backups(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    // With packets, all certificates are of one cluster.
    let variant = match world.level() {
        Level::Calls => LedgerVariant::Backups,
        Level::Packets => LedgerVariant::Plain,
    };
    play_on(world, profile, variant)
}

/// Runs it with some transactions of several parts, whose writers crash or pause (WIDE-1, WIDE-2).
pub fn play_with_large_updates(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    let profile = Profile {
        file_bytes: Some(16 << 20),
        entry_bytes_max: Some(ENTRY_BYTES_MAX as u32),
        ..profile
    };
    play_on(world, profile, LedgerVariant::LargeUpdates)
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum LedgerVariant {
    Plain,
    Backups,
    LargeUpdates,
}

impl LedgerVariant {
    /// The parts of transaction `number`, if it has several. Five of them take two appends.
    fn parts_of(self, number: usize) -> Option<usize> {
        let parts = match number {
            3 | 24 | 60 => 2,
            10 | 40 => 5,
            _ => return None,
        };
        (self == Self::LargeUpdates).then_some(parts)
    }
}

fn play_on(world: World, profile: Profile, variant: LedgerVariant) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let profile = Profile {
            lying: false,
            ..profile
        };
        let shape = Shape::draw(&world.random("scenario"));
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &cluster.layout, false);
        let history = Arc::<Mutex<LedgerHistory>>::default();
        let folder = match load_all(&admin(&workload, "founder")).await {
            Ok((folder, _)) => folder,
            Err(why) => return world.violation(format!("the ledgers cannot be made: {why}")),
        };
        let mut backups = (variant == LedgerVariant::Backups).then(|| {
            let history = Arc::clone(&history);
            BackupOperator::new(&workload, move || history.lock().clone())
        });
        if let Some(backups) = &mut backups {
            backups.begin().await;
        }
        world.start_faults(profile.network.clone());
        let clients = add_clients(&workload, &history, folder, variant).await;
        let targets = Targets {
            servers: cluster.servers.clone(),
            clients: clients.clone(),
            clients_crash: true,
            spared: cluster.needed(),
        };
        let nemesis = Nemesis::start(&world, &profile, &targets);
        let every = profile.crash_every.unwrap_or(Duration::from_secs(4));
        let killer = tokio::spawn(kill(
            world.clone(),
            Arc::clone(&workload.stop),
            clients,
            every,
        ));
        match &mut backups {
            Some(backups) => {
                backups
                    .repeat_for(profile.busy, &[Role::Trusted, Role::Control])
                    .await;
            }
            None => world.clock().sleep(profile.busy).await,
        }
        workload.stop.store(true, Ordering::Relaxed);
        // A failed task has been reported as a panic.
        let _ = killer.await;
        nemesis.stop().await;
        world.clock().sleep(QUIET).await;
        check_liveness(&Workload::new(&world, &cluster.layout, false), &cluster).await;
        audit(&workload, &history, variant).await;
        if let Some(backups) = backups {
            match backups.restore(&profile).await {
                Ok(restored) => audit_restored(&world, restored, &history).await,
                Err(why) => world.violation(why),
            }
        }
    })
}

pub(super) fn admin(workload: &Workload, name: &str) -> Log {
    let node = workload.world.add_client(name, Role::Control, 0);
    let options = Options::default().with_deadline(QUIET);
    log(
        &workload.world,
        node,
        Role::Control,
        &workload.layout,
        options,
    )
}

async fn add_clients(
    workload: &Workload,
    history: &Arc<Mutex<LedgerHistory>>,
    folder: StreamId,
    variant: LedgerVariant,
) -> Vec<NodeId> {
    let mut clients = vec![];
    for (number, role) in (1..).zip([Role::Control, Role::Control, Role::Trusted, Role::Trusted]) {
        let name = format!("c-{number}");
        let machine = LedgerMachine {
            workload: workload.clone(),
            history: Arc::clone(history),
            name: name.parse().expect("a server name"),
            role,
            folder,
            variant,
            node: Arc::default(),
        };
        let node = Arc::clone(&machine.node);
        let client = workload.world.add_server(&name, role, 0, Arc::new(machine));
        node.get_or_init(|| client);
        if let Err(why) = workload.world.start(client).await {
            workload.world.violation(why);
        }
        clients.push(client);
    }
    clients
}

async fn audit(workload: &Workload, history: &Mutex<LedgerHistory>, variant: LedgerVariant) {
    let world = &workload.world;
    let log = admin(workload, "auditor");
    if let Err(error) = log.control().reconfigure("audit", None).await {
        world.note(&format!("the auditor cannot recover the cluster: {error}"));
    }
    // An operation may have waited for that.
    world.clock().sleep(QUIET).await;
    for _ in log.stream_trims().await.unwrap_or_default() {
        world.count("stream trimmed by retention");
    }
    let violations = match load_all(&log).await {
        Ok((_, all)) => {
            let history = history.lock();
            for (number, booking) in history.bookings.iter().enumerate() {
                let took_place = all[booking.ledgers[0]].iter().any(|(it, _)| *it == number);
                world.count(match booking.is_committed {
                    _ if variant.parts_of(number).is_none() => continue,
                    Some(true) => "large update committed",
                    Some(false) => "large update failed",
                    None if took_place => "large update unknown, and in effect",
                    None => "large update unknown, and without effect",
                });
            }
            ledgers::check(&history, &all)
        }
        Err(why) => vec![format!("I22: the ledgers cannot be loaded: {why}")],
    };
    for violation in violations {
        world.violation(violation);
    }
}

async fn audit_restored(
    world: &World,
    restored: RestoredCluster<LedgerHistory>,
    history: &Mutex<LedgerHistory>,
) {
    let mut known = restored.known.unwrap_or_default();
    // Later transactions may be missing, but only as a whole.
    for later in &history.lock().bookings[known.bookings.len()..] {
        known.bookings.push(Booking {
            is_committed: None,
            ..later.clone()
        });
    }
    let violations = match load_all(&restored.log).await {
        Ok((_, all)) => ledgers::check(&known, &all),
        Err(why) => vec![format!("I22: the ledgers cannot be loaded: {why}")],
    };
    for violation in violations {
        world.violation(format!("after the restore: {violation}"));
    }
}

/// Loads one ledger after the other, so that none can help to decide the transactions of another.
async fn load_all(log: &Log) -> Result<(StreamId, Vec<LedgerEntries>), OpenError> {
    let objects = Objects::new(log);
    let folder = objects.open::<Folder>("ledgers").await?.stream();
    let mut all = vec![];
    for number in 0..LEDGERS {
        let ledger: View<Ledger> = objects.open_under(folder, &number.to_string()).await?;
        all.push(ledger.read(|it| it.0.clone()).await?);
    }
    Ok((folder, all))
}

/// Padding that differs between transactions, and between their parts.
fn large_padding(number: usize, len: usize) -> Bytes {
    let mut padding = vec![0; len];
    for (index, chunk) in padding.chunks_mut(64 << 10).enumerate() {
        chunk.fill((number + index) as u8);
    }
    padding.into()
}

#[derive(Default)]
struct Ledger(LedgerEntries);

impl Object for Ledger {
    const KIND: &'static str = "ledger";
    /// The entry, and padding.
    type Update = ((usize, usize), Bytes);
    type Outcome = ();

    fn apply(&mut self, _: Position, (entry, padding): Self::Update) {
        assert!(
            padding.len() <= PADDING.len() || padding == large_padding(entry.0, padding.len()),
            "WIDE-2: parts are mixed up"
        );
        self.0.push(entry);
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.0);
        // Some snapshots have parts, which later ones may reuse.
        if self.0.len() % 4 > 1 {
            (0..25).for_each(|_| to.write(&Bytes::from_static(PADDING)));
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let entries = from.read_required()?;
        while from.read::<Bytes>()?.is_some() {}
        Ok(Self(entries))
    }
}

#[derive(Clone)]
struct LedgerMachine {
    workload: Workload,
    history: Arc<Mutex<LedgerHistory>>,
    name: ServerName,
    role: Role,
    folder: StreamId,
    variant: LedgerVariant,
    node: Arc<OnceLock<NodeId>>,
}

impl LedgerMachine {
    fn goes_on(&self) -> bool {
        !self.workload.stop.load(Ordering::Relaxed)
            && self.history.lock().bookings.len() < BOOKINGS_MAX
    }

    async fn trim(self, log: Log) {
        let mut task = RetentionTask::new(&Objects::new(&log)).grace(Duration::ZERO);
        while self.goes_on() {
            if let Err(why) = task.work().await {
                self.workload.world.note(&format!("retention: {why}"));
            }
            log.host().clock.sleep(Duration::from_millis(300)).await;
        }
    }
}

impl Machine for LedgerMachine {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let caller = Caller::new(self.workload.world.cluster(), self.role, self.name.clone());
        let options = Options::default()
            .with_deadline(Duration::from_secs(*pick(&host.random, &[2, 5, 20])))
            .with_call(Duration::from_millis(*pick(&host.random, &[200, 1_000])));
        let log = Log::new(host.clone(), caller, self.workload.layout.clone(), options);
        let objects = Objects::new(&log);
        for _ in 0..=host.random.below(2) {
            let client = LedgerClient {
                machine: self.clone(),
                objects: objects.clone(),
                random: host.random.clone(),
                loaded: BTreeMap::new(),
            };
            host.tasks.spawn(client.run());
        }
        if self.role == Role::Control {
            host.tasks.spawn(self.clone().trim(log));
        }
        Box::pin(std::future::ready(Ok(
            Arc::new(NoService) as Arc<dyn Service>
        )))
    }

    fn crashed(&self, _: &Random) {}
}

/// One loop of a client process.
struct LedgerClient {
    machine: LedgerMachine,
    objects: Objects,
    random: Random,
    loaded: BTreeMap<usize, View<Ledger>>,
}

impl LedgerClient {
    async fn run(mut self) {
        let world = self.machine.workload.world.clone();
        while self.machine.goes_on() {
            match Box::pin(self.operate()).await {
                Err(OpenError::Play(
                    why @ (PlayError::Trimmed(_)
                    | PlayError::Operation { .. }
                    | PlayError::Snapshot { .. }),
                )) => world.violation(format!("I22: {}: {why}", self.machine.name)),
                Err(why) => world.note(&format!("{}: {why}", self.machine.name)),
                Ok(()) => {}
            }
            let pause =
                Duration::from_millis(*pick(&self.random, &[1, 1, 20, 20, 100, 100, 1_000]));
            self.objects.log().host().clock.sleep(pause).await;
        }
    }

    async fn operate(&mut self) -> Result<(), OpenError> {
        let [one, other] = [(); 2].map(|()| *pick(&self.random, &BUSY));
        let view = self.open(one).await?;
        match self.random.below(30) {
            0 => self.book((0..LEDGERS).collect(), None).await?,
            1..6 if one != other => {
                self.book(vec![one.min(other), one.max(other)], None)
                    .await?;
            }
            1..10 => self.book(vec![other], Some(view)).await?,
            10..13 => {
                let checked = self.objects.open(SHORT_LIVED).await?;
                self.book(vec![one], Some(checked)).await?;
            }
            13 => drop(self.objects.remove(SHORT_LIVED).await?),
            14..17 => self.loaded.clear(),
            17..23 => drop(view.snapshot().await),
            _ => self.read(one, &view).await?,
        }
        Ok(())
    }

    async fn open(&mut self, ledger: usize) -> Result<View<Ledger>, OpenError> {
        if let Some(view) = self.loaded.get(&ledger) {
            return Ok(view.clone());
        }
        let view: View<Ledger> = self
            .objects
            .open_under(self.machine.folder, &ledger.to_string())
            .await?;
        self.loaded.insert(ledger, view.clone());
        Ok(view)
    }

    async fn read(&self, ledger: usize, view: &View<Ledger>) -> Result<(), PlayError> {
        let mut missing = self.machine.history.lock().acknowledged(ledger);
        let entries = view.read(|it| it.0.clone()).await?;
        missing.retain(|wanted| entries.iter().all(|(number, _)| number != wanted));
        if !missing.is_empty() {
            self.machine
                .workload
                .world
                .violation(format!("I22: a read of ledger {ledger} lacks {missing:?}"));
        }
        self.machine.history.lock().reads.push((ledger, entries));
        Ok(())
    }

    /// Sometimes crashes or pauses this process once a part has reached a unit.
    fn interrupt_parts(&self) {
        let world = self.machine.workload.world.clone();
        let node = *self.machine.node.get().expect("it is set before the start");
        let fault = self.random.below(3);
        let others = self.random.below(4);
        self.machine.workload.world.watch(async move {
            world.request(is_part, others).await;
            match fault {
                0 if world.has_faults() && world.is_up(node) => world.crash(node),
                1 if world.has_faults() => world.freeze(node, Duration::from_secs(4)),
                _ => {}
            }
        });
    }

    /// Adds an entry to each of `ledgers`, in a transaction that also reads `checked`.
    async fn book(
        &mut self,
        ledgers: Vec<usize>,
        checked: Option<View<Ledger>>,
    ) -> Result<(), OpenError> {
        let mut views = vec![];
        for ledger in &ledgers {
            views.push(self.open(*ledger).await?);
        }
        let is_wide = ledgers.len() == LEDGERS;
        let mut padding = Bytes::from_static(if is_wide { &[] } else { PADDING });
        let number = {
            let bookings = &mut self.machine.history.lock().bookings;
            bookings.push(Booking {
                ledgers,
                is_committed: None,
            });
            bookings.len() - 1
        };
        let mut transaction = self.objects.transaction();
        if let Some(parts) = self.machine.variant.parts_of(number) {
            padding = large_padding(number, (parts - 1) * ENTRY_BYTES_MAX / views.len() + 1);
            // More might fill the disks.
            transaction = transaction.attempts(2);
            self.interrupt_parts();
        }
        let result = transaction.run(|txn| {
            if let Some(checked) = &checked {
                txn.read(checked, |_| ())?;
            }
            for view in &views {
                let length = txn.read(view, |it| it.0.len())?;
                txn.update(view, &((number, length), padding.clone()));
            }
            Ok::<_, PlayError>(())
        });
        let (event, is_committed) = match result.await {
            Ok(_) if is_wide => ("wide transaction committed", Some(true)),
            Ok(_) => ("transaction committed", Some(true)),
            Err(
                TransactError::Undecided { .. }
                | TransactError::Update(UpdateError::Unknown { .. } | UpdateError::Unresolved(_)),
            ) => ("transaction unknown", None),
            Err(why)
                if padding.len() > ENTRY_BYTES_MAX
                    && why.to_string().contains("was interrupted") =>
            {
                ("parts abandoned by a replica", Some(false))
            }
            Err(_) => ("transaction failed", Some(false)),
        };
        self.machine.workload.world.count(event);
        self.machine.history.lock().bookings[number].is_committed = is_committed;
        Ok(())
    }
}

fn is_part(request: &Request) -> bool {
    matches!(request, Request::Unit(UnitRequest::Write { slices, .. }) if slices.iter().any(|it| it.payload_bytes() > ENTRY_BYTES_MAX as u64 / 2))
}
