//! A backup is continued again and again while streams are trimmed and everything fails. Trims
//! overtake it, and its client is paused and killed. A new cluster then restores it, up to its end
//! or an earlier position (I23). If that has all records, it passes the audit in place of the
//! original (I1 to I21).
//!
//! The backup is the real one, in a store in memory that is slow, and loses requests and replies.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_archive::Observer;
use milonga_archive::backup::{
    self, BackupError, BackupOptions, BackupSummary, MemoryStore, OpenBackupError, RestoreTarget,
    SharedStore, StoreError, StoreFault, VerifyDepth,
};
use milonga_archive::restore::{PendingRestore, RestoreOptions};
use milonga_client::{
    Backpointers, Entry, EntryKind, Log, Options, Position, Span, StreamTrim, Unavailable,
};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Random};
use milonga_wire::Role;

use super::archivers;
use super::audit::audit;
use super::churn::add_churn;
use super::cluster::{Cluster, Shape, log};
use super::from_backup::restore_under_faults;
use super::liveness::check_liveness;
use super::lost_unit::clients;
use super::workload::Workload;
use crate::invariants::restored::{self, LogContents};
use crate::sim::faults::{flip, pick};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Level, MIRROR, NodeId, Profile, World};

/// Longer than any client operation and any message delay.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    play_either(world, profile, false)
}

/// Runs it with two archivers in place of the commands.
pub fn play_with_archivers(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    play_either(world, profile, true)
}

fn play_either(world: World, profile: Profile, is_archived: bool) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let profile = Profile {
            lying: false,
            ..profile
        };
        // With packets, all certificates are of one cluster.
        if world.level() == Level::Calls
            && let Err(why) = run(&world, &profile, is_archived).await
        {
            world.violation(why);
        }
    })
}

async fn run(world: &World, profile: &Profile, is_archived: bool) -> Result<(), String> {
    let random = world.random("scenario");
    let source = Cluster::start(world, profile, &Shape::draw(&random)).await?;
    let mut workload = Workload::new(world, &source.layout, random.below(4) == 0);
    workload.trims_streams = true;
    add_churn(&workload, &source);
    let mut backups = BackupOperator::new(&workload, || ());
    if is_archived {
        let (_, admin) = backups.connect(Role::Admin, QUIET);
        archivers::enable(&admin, &backups.random).await?;
    }

    world.start_faults(profile.network.clone());
    let targets = Targets {
        servers: source.servers.clone(),
        clients: clients(world, &workload, &source, profile, &random).await,
        clients_crash: true,
        spared: vec![],
    };
    let nemesis = Nemesis::start(world, profile, &targets);
    if is_archived {
        backups.archive_for(profile.busy).await;
    } else {
        // The checkers would not know the records of a pin.
        backups.repeat_for(profile.busy, &[Role::Trusted]).await;
    }
    workload.stop.store(true, Ordering::Relaxed);
    nemesis.stop().await;
    world.clock().sleep(QUIET).await;
    check_liveness(&workload, &source).await;
    let restored = backups.restore(profile).await?;
    let audited = if restored.has_all {
        &restored.cluster
    } else {
        &source
    };
    audit(world, &workload, audited).await;
    Ok(())
}

/// Runs `milonga cluster backup`, each time on another machine, and restores the result.
pub(super) struct BackupOperator<K> {
    workload: Workload,
    random: Random,
    store: MemoryStore,
    /// Returns all that clients have been told by now.
    knowledge: Box<dyn Fn() -> K + Send + Sync>,
    /// The finished runs, each with the knowledge from before its start.
    runs: Vec<(BackupSummary, K)>,
}

/// A cluster that began with a backup.
pub(super) struct RestoredCluster<K> {
    cluster: Cluster,
    pub(super) log: Log,
    /// The knowledge from before the last run that was restored as a whole.
    pub(super) known: Option<K>,
    /// True if that run began after the last operation.
    has_all: bool,
}

impl<K: Sync> BackupOperator<K> {
    pub(super) fn new(
        workload: &Workload,
        knowledge: impl Fn() -> K + Send + Sync + 'static,
    ) -> Self {
        Self {
            workload: workload.clone(),
            random: workload.world.random("backups"),
            store: MemoryStore::default(),
            knowledge: Box::new(knowledge),
            runs: vec![],
        }
    }

    /// Usually takes a first backup, before the faults. Clients with little work may otherwise have
    /// made their last trim by the time that one has finished, and so overtake no later one.
    pub(super) async fn begin(&mut self) {
        if self.random.below(4) == 0 {
            return;
        }
        let (node, log) = self.connect(Role::Trusted, QUIET);
        let taken = self.take(&log, &self.store.client(), false).await;
        let world = &self.workload.world;
        world.count(if taken.is_ok() {
            "backup before the faults"
        } else {
            "backup failed"
        });
        world.crash(node);
    }

    /// Continues the backup until `time` has passed, in one of `roles`. A reader cannot pin, so
    /// trims overtake it again and again.
    pub(super) async fn repeat_for(&mut self, time: Duration, roles: &[Role]) {
        let world = self.workload.world.clone();
        let clock = world.clock();
        let began = clock.now();
        let role = *pick(&self.random, roles);
        let drops_often = flip(&self.random);
        while clock.now().since(began) < time {
            clock.sleep(self.draw_time(&[100, 2_000])).await;
            let (node, log) = self.connect(role, Options::default().deadline);
            world.place(node, 2, *pick(&self.random, &[0, 2_000, 20_000]));
            let pause_after = self.draw_time(&[30, 500, 20_000]);
            let pause = self.draw_time(&[900]);
            let pausing = world.clone();
            world.watch(async move {
                pausing.clock().sleep(pause_after).await;
                pausing.freeze(node, pause);
            });
            let timeout = self.draw_time(&[500, 5_000, 15_000]);
            let drop_trimmed = drops_often && flip(&self.random);
            let store = self.faulty_store();
            match clock
                .within(timeout, self.take(&log, &store, drop_trimmed))
                .await
            {
                Ok(Ok(())) => world.count("backup finished under faults"),
                Err(_) => world.count("backup killed"),
                Ok(Err(BackupError::TrimmedBeyond(..))) => {
                    world.count("log trimmed beyond the backup");
                }
                Ok(Err(
                    BackupError::Unavailable(_)
                    | BackupError::Store(StoreError::Unavailable(_))
                    | BackupError::TrimmedStreams(_)
                    | BackupError::Unreadable(_),
                )) => world.count("backup failed"),
                Ok(Err(why)) => world.violation(format!("I23: a backup is refused: {why}")),
            }
            world.crash(node);
            if !self.runs.is_empty()
                && let Err(why) = PendingRestore::open(
                    &self.store.client(),
                    RestoreTarget::End,
                    RestoreOptions::default(),
                    &|_, _| (),
                )
                .await
            {
                world.violation(format!("BACKUP-1: {why}"));
            }
        }
    }

    /// Has two archivers keep the backup until `time` has passed. Each death must leave it whole.
    async fn archive_for(&mut self, time: Duration) {
        let world = &self.workload.world;
        let until = world.clock().now().plus(time);
        let deadline = Options::default().deadline;

        let finished = Mutex::new(None);
        let repeat = async || {
            while world.clock().now() < until {
                let client = self.connect(Role::Control, deadline);
                archivers::run_and_kill(world, client, self.faulty_store(), &self.random).await;

                let store = self.store.client();
                let before = finished.lock().as_ref().map(|it: &BackupSummary| it.end);
                match backup::verify(&store, VerifyDepth::Contents, &|_, _| ()).await {
                    Ok(found) if found.damaged.is_empty() && Some(found.summary.end) >= before => {
                        world.count("archive verified");
                        if found.restorable.len() > 1 {
                            world.count("archive with a gap");
                        }
                        *finished.lock() = Some(found.summary);
                    }
                    Err(OpenBackupError::Unfinished) if before.is_none() => {}
                    other => world.violation(format!("BACKUP-1: after {before:?}: {other:?}")),
                }
            }
        };
        tokio::join!(biased; repeat(), repeat());

        // Nothing is known of the start of the last round. This scenario needs no knowledge.
        let last = finished.lock().take();
        self.runs.extend(last.map(|it| (it, (self.knowledge)())));
    }

    fn faulty_store(&self) -> SharedStore {
        let (world, random) = (self.workload.world.clone(), self.random.clone());
        let faults = [
            StoreFault::LostRequest,
            StoreFault::LostReply,
            StoreFault::Repeated,
        ];
        self.store.faulty_client(move || {
            let delay = Duration::from_millis(random.below(4));
            let fault = (random.below(300) == 0).then(|| *pick(&random, &faults));
            let world = world.clone();
            Box::pin(async move {
                world.clock().sleep(delay).await;
                fault
            })
        })
    }

    fn draw_time(&self, limits_ms: &[u64]) -> Duration {
        Duration::from_millis(self.random.below(*pick(&self.random, limits_ms)))
    }

    fn connect(&self, role: Role, deadline: Duration) -> (NodeId, Log) {
        let Workload {
            world,
            layout,
            processes,
            ..
        } = &self.workload;
        let name = format!("backup-{}", processes.fetch_add(1, Ordering::Relaxed));
        let node = world.add_client(&name, role, 0);
        let options = Options::default().with_deadline(deadline);
        (node, log(world, node, role, layout, options))
    }

    async fn take(
        &mut self,
        log: &Log,
        store: &SharedStore,
        drop_trimmed: bool,
    ) -> Result<(), BackupError> {
        let known = (self.knowledge)();
        let options = BackupOptions {
            drop_trimmed,
            verify: false,
            keep: Some(Duration::from_secs(*pick(&self.random, &[5, 3_600]))),
            chunk_bytes: *pick(&self.random, &[2 << 10, 64 << 10, 4 << 20]),
            read_only: !log.caller().may(Role::Control),
            archive: None,
        };
        let summary = Box::pin(backup::take(log, store, options, &Observer::silent())).await?;
        let world = &self.workload.world;
        world.note(&format!("backup: {summary:?}"));
        if !self.runs.is_empty()
            && let Err(OpenBackupError::Inconsistent(_)) =
                self.open(summary.end.saturating_sub(1)).await
        {
            world.count("continued backup overtaken by a trim");
        }
        self.runs.push((summary, known));
        Ok(())
    }

    async fn open(&self, end: u64) -> Result<PendingRestore, OpenBackupError> {
        PendingRestore::open(
            &self.store.client(),
            RestoreTarget::Position(Position(end)),
            RestoreOptions::default(),
            &|_, _| (),
        )
        .await
    }

    /// The end of the backup. A run that was killed after its commit has raised it unnoticed.
    async fn stored_end(&self) -> Result<u64, String> {
        let reported = self.runs.last().map_or(0, |(it, _)| it.end);
        match backup::verify(&self.store.client(), VerifyDepth::Contents, &|_, _| ()).await {
            Ok(found) if found.summary.end >= reported && found.damaged.is_empty() => {
                Ok(found.summary.end)
            }
            other => Err(format!("BACKUP-1: a run ended at {reported}: {other:?}")),
        }
    }

    /// Draws the end of the backup, that of an earlier run, or any position that it allows.
    async fn draw_end(&self, last: u64) -> u64 {
        let wanted = match self.random.below(4) {
            0 => pick(&self.random, &self.runs).0.end,
            1 => self.random.below(last + 1),
            _ => last,
        };
        match self.open(wanted).await {
            Err(OpenBackupError::Inconsistent(gap)) if self.open(gap.start.0).await.is_ok() => {
                gap.start.0
            }
            Err(OpenBackupError::Inconsistent(_) | OpenBackupError::OutOfRange { .. }) => last,
            Ok(_) | Err(_) => wanted,
        }
    }

    /// Restores the backup of a cluster that is quiet by now, and compares both.
    pub(super) async fn restore(mut self, profile: &Profile) -> Result<RestoredCluster<K>, String> {
        let world = &self.workload.world.clone();
        let (_, source) = self.connect(Role::Control, QUIET);
        let is_current = self.runs.last().is_none_or(|(it, _)| it.end == 0) || flip(&self.random);
        if is_current {
            let is_trimmed = source.trimmed().await.is_ok_and(|to| to > Position::FIRST);
            self.take(&source, &self.store.client(), is_trimmed)
                .await
                .map_err(|why| format!("I23: no backup of a quiet cluster: {why}"))?;
        }
        let last = self.stored_end().await?;
        let end = Some(self.draw_end(last).await)
            .filter(|end| *end > 0)
            .unwrap_or(last);
        world.note(&format!("backup: restoring up to {end}"));
        world.count(if end < last {
            "restore to an earlier position"
        } else {
            "restore to the end"
        });
        let pending = self
            .open(end)
            .await
            .map_err(|why| format!("BACKUP-1: {why}"))?;
        let (cluster, genesis) =
            Cluster::blank_as(MIRROR, world, profile, &Shape::draw(&self.random)).await?;
        let log = restore_under_faults(
            world,
            profile,
            &cluster,
            &mut (pending, genesis),
            |(pending, genesis), admin| {
                Box::pin(async move {
                    pending
                        .run(admin, genesis, &Observer::silent())
                        .await
                        .map(drop)
                })
            },
        )
        .await?;
        world.clock().sleep(QUIET).await;
        let span = Span::new(Position::FIRST, Position(end));
        compare(&self.workload, &source, &log, span)
            .await
            .map_err(|why| format!("I23: the logs cannot be compared: {why}"))?;
        let whole_run = self.runs.into_iter().rfind(|(it, _)| it.end <= end);
        Ok(RestoredCluster {
            cluster,
            log,
            known: whole_run.map(|(_, known)| known),
            has_all: is_current && end == last,
        })
    }
}

/// I23.
async fn compare(
    workload: &Workload,
    source: &Log,
    copy: &Log,
    span: Span,
) -> Result<(), Unavailable> {
    let world = &workload.world;
    let theirs = read_contents(source, span).await?;
    let ours = read_contents(copy, span).await?;
    if ours
        .entries
        .iter()
        .any(|it| it.kind == EntryKind::Collected)
    {
        world.count("tombstones restored");
    }
    for violation in restored::check(&workload.history.operations(), &theirs, &ours) {
        world.violation(violation);
    }
    for StreamTrim { stream, to } in ours.trims.points() {
        let live = |entries: &[Entry]| -> Vec<Position> {
            let is_in_stream = |it: &&Entry| matches!(&it.kind, EntryKind::Data { streams, .. } if streams.iter().any(|link| link.stream == stream));
            entries
                .iter()
                .filter(is_in_stream)
                .map(|it| it.position)
                .filter(|it| *it >= to)
                .collect()
        };
        let wanted = live(&ours.entries);
        if wanted.is_empty() {
            continue;
        }
        let end = copy.end_of(&[stream]).await?;
        let last = end.streams.first().map(|link| &link.backpointers);
        let found = live(&copy.read_stream(stream, span, last).await?);
        if found != wanted {
            world.violation(format!("I23: stream {stream} has {found:?}, of {wanted:?}"));
        }
    }
    Ok(())
}

async fn read_contents(log: &Log, span: Span) -> Result<LogContents, Unavailable> {
    let entries = log.read_range(span).await?;
    let trims = log.stream_trims().await?.into_iter();
    let trims = trims
        .map(|(stream, to)| (StreamTrim { stream, to }, Backpointers::Unknown))
        .collect();
    Ok(LogContents { entries, trims })
}
