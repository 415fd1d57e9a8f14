//! A cluster is copied to another one while servers of both crash, and copiers are cut off again
//! and again. At any moment the mirror takes over. If its source can be reached, the mirror has
//! everything that any client was told (I1 to I15), and the source follows it. If not, it has a
//! prefix (I16).

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::transfer::{self, MirrorComparison, MirrorCopier, MirrorError};
use milonga_client::{Entry, Log, Options, Position, Span};
use milonga_host::{BoxFuture, Random};
use milonga_wire::Role;

use super::audit::audit;
use super::churn::add_churn;
use super::cluster::{Cluster, Shape, log};
use super::lost_unit::clients;
use super::workload::Workload;
use crate::invariants;
use crate::sim::faults::flip;
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Level, MIRROR, Profile, World};

/// Maximum time for any step once all processes run.
const RECOVERY_MAX: Duration = Duration::from_secs(120);
/// Longer than any client operation.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if world.level() == Level::Packets {
            // There, all certificates are of one cluster.
            return;
        }
        let random = world.random("scenario");
        let profile = Profile {
            lying: false,
            ..profile
        };
        let shape = || Shape {
            parallel: true,
            ..Shape::draw(&random)
        };
        let started = async {
            let source = Cluster::start(&world, &profile, &shape()).await?;
            let mirror = Cluster::start_as(MIRROR, &world, &profile, &shape()).await?;
            Ok::<_, String>((source, mirror))
        };
        let (source, mirror) = match started.await {
            Ok(clusters) => clusters,
            Err(why) => return world.violation(format!("a cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &source.layout, random.below(4) == 0);
        if flip(&random) {
            add_churn(&workload, &source);
        }
        world.start_faults(profile.network.clone());
        let clients = clients(&world, &workload, &source, &profile, &random).await;
        let servers = source.servers.iter().zip(&mirror.servers);
        let targets = Targets {
            servers: servers
                .map(|(one, other)| [one.clone(), other.clone()].concat())
                .collect(),
            clients,
            clients_crash: true,
            spared: vec![],
        };
        let nemesis = Nemesis::start(&world, &profile, &targets);
        let mut operator = Operator::new(&world, random, source, mirror);
        let began = world.clock().now();
        while world.clock().now().since(began) < profile.busy {
            let timeout = Duration::from_millis(operator.random.below(8_000));
            if operator.copy(timeout).await.is_err() {
                // Only new servers can follow then. The source goes on.
                world.count("overtaken by a trim");
                break;
            }
        }
        let is_planned = flip(&operator.random);
        let mut nemesis = Some(nemesis);
        let unaware = operator.copy_on_unaware();
        let mut promoted = operator.promote(is_planned, Duration::from_secs(5)).await;
        // An empty cluster is a new one, which any copier may take.
        let takes_appends = promoted.is_some_and(|end| !is_planned && end > Position::FIRST);
        let own = if takes_appends {
            operator.append_own().await
        } else {
            vec![]
        };
        unaware.abort();
        workload.stop.store(true, Ordering::Relaxed);
        nemesis.take().expect("it runs").stop().await;
        world.clock().sleep(QUIET).await;
        if promoted.is_none() {
            promoted = operator.promote(is_planned, RECOVERY_MAX).await;
        }
        let Some(end) = promoted else {
            return audit(&world, &workload, &operator.source).await;
        };
        operator.read_own(&own).await;
        if is_planned {
            audit(&world, &workload, &operator.mirror).await;
            operator.follow_back().await;
        } else {
            operator.compare_prefix(end).await;
            audit(&world, &workload, &operator.source).await;
        }
    })
}

/// Runs `milonga cluster mirror` and `promote`, each time on another machine.
pub(super) struct Operator {
    world: World,
    random: Random,
    source: Cluster,
    mirror: Cluster,
    clients: u32,
}

impl Operator {
    pub(super) fn new(world: &World, random: Random, source: Cluster, mirror: Cluster) -> Self {
        Self {
            world: world.clone(),
            random,
            source,
            mirror,
            clients: 0,
        }
    }

    /// Clients of both clusters.
    pub(super) fn connect(&mut self, deadline: Duration) -> (Log, Log) {
        self.clients += 1;
        let client = |cluster: &Cluster| {
            let name = format!("{}operator-{}", cluster.prefix, self.clients);
            let node = self.world.add_client(&name, Role::Control, 0);
            let options = Options::default().with_deadline(deadline);
            log(&self.world, node, Role::Control, &cluster.layout, options)
        };
        (client(&self.source), client(&self.mirror))
    }

    /// Copies for a while, sometimes with two copiers. Fails if the source has trimmed what the
    /// mirror would have to be compared with.
    pub(super) async fn copy(&mut self, timeout: Duration) -> Result<(), ()> {
        let (source, mirror) = self.connect(Options::default().deadline);
        let one = copy_on(&source, &mirror);
        let both = async {
            if flip(&self.random) {
                tokio::join!(biased; one, copy_on(&source, &mirror)).0
            } else {
                one.await
            }
        };
        match self.world.clock().within(timeout, both).await {
            Err(_) => self.world.count("copier cut off"),
            Ok(MirrorError::Incomparable) => return Err(()),
            Ok(error) if error.is_retryable() => {
                self.world.note(&format!("copier: {error}"));
                self.world.count("copier failed");
            }
            Ok(error) => self.world.violation(format!("copier: {error}")),
        }
        Ok(())
    }

    /// Promotes the mirror, and returns the position at which it takes appends.
    pub(super) async fn promote(
        &mut self,
        is_planned: bool,
        timeout: Duration,
    ) -> Option<Position> {
        let (source, mirror) = self.connect(timeout);
        let promoted = transfer::promote(&mirror, is_planned.then_some(&source));
        match self.world.clock().within(timeout, promoted).await {
            Ok(Ok(decided)) => {
                self.world.count("promoted");
                return Some(decided.layout.open_segment().start);
            }
            Ok(Err(MirrorError::Incomparable)) => {}
            // GC-13: no cursor protects this mirror from the trims of its source.
            Ok(Err(MirrorError::Inconsistent { .. })) if !is_planned => {
                self.world.count("inconsistent mirror refused");
            }
            Ok(Err(MirrorError::Promoted)) => self.world.count("no copier ever began"),
            Err(_) if timeout < RECOVERY_MAX => self.world.count("promotion cut off"),
            Err(_) => self
                .world
                .violation(format!("not promoted within {timeout:?}")),
            Ok(Err(error)) if timeout < RECOVERY_MAX && error.is_retryable() => {
                self.world.note(&format!("promotion: {error}"));
            }
            Ok(Err(error)) => self.world.violation(format!("not promoted: {error}")),
        }
        None
    }

    /// Copies until an operator would be needed, whatever others do with the mirror.
    fn copy_on_unaware(&mut self) -> tokio::task::JoinHandle<()> {
        let (source, mirror) = self.connect(Options::default().deadline);
        let clock = self.world.clock().clone();
        tokio::spawn(async move {
            while copy_on(&source, &mirror).await.is_retryable() {
                clock.sleep(Duration::from_secs(1)).await;
            }
        })
    }

    /// Appends to the promoted mirror, while the source is used and trimmed.
    async fn append_own(&mut self) -> Vec<Position> {
        let (_, mirror) = self.connect(Options::default().deadline);
        let mut own = vec![];
        for _ in 0..10 {
            own.extend(mirror.append("its own").await);
            self.world.clock().sleep(Duration::from_millis(500)).await;
        }
        own
    }

    async fn read_own(&mut self, own: &[Position]) {
        let (_, mirror) = self.connect(RECOVERY_MAX);
        for position in own {
            let read = mirror.read(*position).await;
            if !read
                .as_ref()
                .is_ok_and(|entry| entry.payload().is_some_and(|it| it == "its own"))
            {
                self.world
                    .violation(format!("the promoted mirror lost {position}: {read:?}"));
            }
        }
    }

    /// The former source follows the promoted mirror, until both are equal.
    async fn follow_back(&mut self) {
        let (source, mirror) = self.connect(RECOVERY_MAX);
        let followed = async {
            let error = |error: &dyn std::fmt::Display| error.to_string();
            let end = mirror.end().await.map_err(|why| error(&why))?.counter;
            let mut copier = MirrorCopier::begin(&mirror, &source, false)
                .await
                .map_err(|why| error(&why))?;
            while copier.position() < end {
                copier.copy().await.map_err(|why| error(&why))?;
            }
            let trimmed = source.trimmed().await.map_err(|why| error(&why))?;
            let mut compared = MirrorComparison::new(&mirror, &source, trimmed);
            while compared.position() < end {
                compared.next().await.map_err(|why| error(&why))?;
            }
            Ok::<_, String>(())
        };
        match followed.await {
            Ok(()) => self.world.count("the source follows"),
            Err(why) => self
                .world
                .violation(format!("the source does not follow: {why}")),
        }
    }

    /// I16.
    async fn compare_prefix(&mut self, end: Position) {
        let (source, mirror) = self.connect(RECOVERY_MAX);
        let all = Span::new(Position::FIRST, end);
        let read = async |log: &Log| -> Vec<Entry> {
            let entries = log.read_range(all).await;
            entries.unwrap_or_else(|error| {
                self.world.violation(format!("cannot be compared: {error}"));
                vec![]
            })
        };
        for violation in invariants::prefix::check(&read(&source).await, &read(&mirror).await) {
            self.world.violation(violation);
        }
    }
}

/// Copies until something fails.
async fn copy_on(source: &Log, mirror: &Log) -> MirrorError {
    let copied = async {
        let mut copier = MirrorCopier::begin(source, mirror, false).await?;
        let mut trimmer = transfer::MirrorTrimmer::default();
        loop {
            copier.copy().await?;
            trimmer.trim(source, mirror).await?;
        }
    };
    let copied: Result<(), MirrorError> = copied.await;
    copied.expect_err("the loop ends with an error only")
}
