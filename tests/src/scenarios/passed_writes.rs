//! Processes write batches to lists as front ends do to partitions, so their replay passes those
//! writes (10.7). Beside that they read, transact, take snapshots and cancel calls, while
//! everything fails (I29).

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Host, Moment, Random, Service};
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object, Objects, PlayError, View};
use milonga_wire::{Caller, Position, Role, ServerName, SpaceClass, StreamId};

use super::cluster::{Cluster, Shape};
use super::liveness::check_liveness;
use super::transactions::kill;
use super::trimmed_objects::admin;
use super::workload::{NoService, Workload};
use crate::invariants::lists::{self, ListAnswer, ListItem, ListPrefix};
use crate::sim::faults::pick;
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Machine, Profile, World};

/// Longer than any client operation and any message delay.
const QUIET: Duration = Duration::from_secs(130);
const LISTS: usize = 4;
const BURST_INTERVAL_MS: u64 = 400;
/// Answers after which more of the same takes long and shows little.
const ANSWERS_MAX: usize = 1_500;
/// More streams than one record can have.
const WIDE_STREAMS: u8 = 70;

type Lists = [View<LaggingList>; LISTS];

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let profile = Profile {
            lying: false,
            ..profile
        };
        if let Err(why) = Box::pin(run(&world, &profile)).await {
            world.violation(why);
        }
    })
}

async fn run(world: &World, profile: &Profile) -> Result<(), String> {
    world.upgrade_programs();
    let cluster = Cluster::start(world, profile, &Shape::draw(&world.random("scenario"))).await?;
    let workload = Workload::new(world, &cluster.layout, false);
    let answers = Arc::default();

    world.start_faults(profile.network.clone());
    let mut clients = vec![];
    for (name, role) in [("c-1", Role::Control), ("c-2", Role::Trusted)] {
        let writer = ListWriter {
            workload: workload.clone(),
            answers: Arc::clone(&answers),
            name: name.parse().expect("a server name"),
            role,
            began: world.clock().now(),
        };
        let client = world.add_server(name, role, 0, Arc::new(writer));
        world.start(client).await?;
        clients.push(client);
    }

    let targets = Targets {
        servers: cluster.servers.clone(),
        clients: clients.clone(),
        clients_crash: true,
        spared: cluster.needed(),
    };
    let nemesis = Nemesis::start(world, profile, &targets);
    let killer = tokio::spawn(kill(
        world.clone(),
        Arc::clone(&workload.stop),
        clients,
        profile.busy / 4,
    ));
    world.clock().sleep(profile.busy).await;

    workload.stop.store(true, Ordering::Relaxed);
    // A failed task has been reported as a panic.
    let _ = killer.await;
    nemesis.stop().await;
    world.clock().sleep(QUIET).await;
    check_liveness(&Workload::new(world, &cluster.layout, false), &cluster).await;
    audit(&workload, &answers).await
}

async fn audit(workload: &Workload, answers: &Mutex<Vec<ListAnswer>>) -> Result<(), String> {
    let world = &workload.world;
    let log = admin(workload, "auditor");
    if let Err(error) = log.control().reconfigure("audit", None).await {
        world.note(&format!("the auditor cannot recover the cluster: {error}"));
    }

    let mut found = vec![];
    for list in open_lists(&log) {
        let items = list.read(|it| it.0.clone()).await;
        found.push(items.map_err(|why| format!("I29: a list cannot be replayed: {why}"))?);
    }
    for violation in lists::check(&found, &answers.lock()) {
        world.violation(violation);
    }
    Ok(())
}

fn open_lists(log: &Log) -> Lists {
    let objects = Objects::new(log);
    std::array::from_fn(|number| objects.host(StreamId::of_name(&format!("list-{number}"))))
}

#[derive(Default)]
struct LaggingList(Vec<(Position, ListItem)>);

impl Object for LaggingList {
    const KIND: &'static str = "lagging list";
    const MAY_LAG: bool = true;
    type Update = ListItem;
    type Outcome = ListPrefix;

    fn apply(&mut self, position: Position, item: ListItem) -> ListPrefix {
        self.0.push((position, item));
        ListPrefix::of(&self.0)
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.0);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        Ok(Self(from.read_required()?))
    }
}

#[derive(Clone)]
struct ListWriter {
    workload: Workload,
    answers: Arc<Mutex<Vec<ListAnswer>>>,
    name: ServerName,
    role: Role,
    began: Moment,
}

impl Machine for ListWriter {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let caller = Caller::new(self.workload.world.cluster(), self.role, self.name.clone());
        let options = Options::default()
            .with_deadline(Duration::from_secs(*pick(&host.random, &[2, 5, 20])))
            .with_call(Duration::from_millis(*pick(&host.random, &[200, 1_000])));
        let lists = open_lists(&Log::new(
            host.clone(),
            caller,
            self.workload.layout.clone(),
            options,
        ));

        for _ in 0..LISTS {
            host.tasks.spawn(self.clone().work(lists.clone()));
        }
        Box::pin(std::future::ready(Ok(
            Arc::new(NoService) as Arc<dyn Service>
        )))
    }

    fn crashed(&self, _: &Random) {}
}

impl ListWriter {
    async fn work(self, lists: Lists) {
        let world = &self.workload.world;
        let Host { clock, random, .. } = lists[0].log().host();
        let any_of = |times_ms: &[u64]| Duration::from_millis(*pick(random, times_ms));

        while !self.workload.stop.load(Ordering::Relaxed) && self.answers.lock().len() < ANSWERS_MAX
        {
            for _ in 0..3 {
                let timeout = random.jittered(any_of(&[2, 20, 30_000, 30_000, 30_000, 30_000]));
                match clock
                    .within(timeout, Box::pin(self.call(&lists, random)))
                    .await
                {
                    Ok(Ok(())) => {}
                    Ok(Err(why)) => world.note(&format!("{}: {why}", self.name)),
                    Err(_) => world.count("call cancelled"),
                }
                if lists.iter().any(|it| it.played() != lists[0].played()) {
                    world.count("list lagged");
                }
            }

            // All tasks begin their bursts together, so that their calls overlap.
            let elapsed_ms = world.clock().now().since(self.began).as_millis() as u64;
            clock
                .sleep(Duration::from_millis(
                    BURST_INTERVAL_MS - elapsed_ms % BURST_INTERVAL_MS,
                ))
                .await;
        }
    }

    async fn call(
        &self,
        lists: &Lists,
        random: &Random,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let list = random.below(LISTS as u64) as usize;
        let view = &lists[list];
        let new_item = |read| ListItem {
            id: random.next(),
            read,
        };
        let length_before = self.longest_answer(list);
        let note = |prefix| {
            self.answers.lock().push(ListAnswer {
                list,
                prefix,
                length_before,
            });
        };

        match random.below(40) {
            0 => drop(view.snapshot().await?),
            way @ 1..6 => {
                let (others, event) = if way == 1 {
                    (WIDE_STREAMS, "wide copy")
                } else {
                    (0, "narrow copy")
                };
                let copied = view.objects().transact(|txn| {
                    let prefix = txn.read(view, |it| ListPrefix::of(&it.0))?;
                    let item = new_item(Some((list, prefix)));
                    txn.update(&lists[(list + 1) % LISTS], &item);
                    (1..others)
                        .for_each(|it| txn.update_stream::<LaggingList>(StreamId([it; 16]), &item));
                    Ok::<_, PlayError>(prefix)
                });
                note(Box::pin(copied).await?.value);
                self.workload.world.count(event);
            }
            6..10 => note(view.update(&new_item(None)).await?.1),
            10..22 => note(view.read(|it| ListPrefix::of(&it.0)).await?),
            _ => {
                let records = [view.record(&new_item(None))?, view.record(&new_item(None))?];
                for result in view.update_batch(&records, SpaceClass::Bulk).await {
                    note(result?.1);
                }
            }
        }
        Ok(())
    }

    fn longest_answer(&self, list: usize) -> usize {
        let answers = self.answers.lock();
        let own = answers.iter().filter(|it| it.list == list);
        own.map(|it| it.prefix.length).max().unwrap_or(0)
    }
}
