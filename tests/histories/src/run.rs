//! One run: a cluster, clients and faults, and finally a replay by a new client.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use milonga_client::ClusterConfig;
use milonga_host::{Clock, Random};
use milonga_objects::Keys;
use milonga_wire::Position;

use crate::client::MAPS;
use crate::cluster::Cluster;
use crate::disks::Disks;
use crate::faults::Faults;
use crate::file::{Recording, read_changes, write_changes};
use crate::plant::Plant;
use crate::processes::{Plan, Processes};
use crate::report::Report;
use ::tests::invariants::objects::{Truth, contents};
use ::tests::object_history::{Change, Contents};
use ::tests::scenarios::maps::{Replica, change_of, contents_now};

/// Polling interval.
const LOOK: Duration = Duration::from_millis(100);
/// Interval between progress messages.
const SAY: Duration = Duration::from_secs(10);
/// Maximum time without any result: longer than every fault with its consequences.
const ANSWER_WITHIN: Duration = Duration::from_secs(120);
/// With `--harm`, one fault in so many stops all servers.
const OUTAGE_ONE_IN: u64 = 20;
/// Deadline of operations during the replay.
const REPLAY_DEADLINE: Duration = Duration::from_secs(120);
/// File of the changes found by the replay.
const CHANGES: &str = "changes";
/// File with a line for each server started with a wrong clock.
const CLOCKS_OFF: &str = "clocks";
/// File with the number of faults.
const FAULTS: &str = "faults.json";

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Minimum number of operations.
    pub operations: u64,
    /// Number of clients.
    pub clients: u64,
    /// Number of client processes.
    pub processes: u64,
    /// Number of keys in all maps.
    pub keys: u64,
    /// Seed of all random choices.
    pub seed: u64,
    /// Minimum duration.
    pub time: Duration,
    /// Average pause of a client between two operations, in milliseconds.
    pub pause: u64,
    /// Separate servers instead of machines. Harm and outages need them.
    pub separate: bool,
    /// No faults.
    pub calm: bool,
    /// Network, disk, power and clock faults, too (`harm.rs`).
    pub harms: bool,
    /// Minimum number of outages. Servers have no other faults then.
    pub outages: u64,
    /// The `milonga` under test.
    pub milonga: PathBuf,
}

impl RunOptions {
    /// One fault in so many is an outage.
    pub(crate) fn outages_one_in(&self) -> Option<u64> {
        match self.outages {
            0 => self.harms.then_some(OUTAGE_ONE_IN),
            _ => Some(1),
        }
    }
}

/// Starts a cluster in `dir`, with a disk for each server if these are to fail.
pub(crate) fn start_cluster(wanted: &RunOptions, dir: &Path) -> Result<(Cluster, Option<Disks>)> {
    let home = dir.join("cluster");
    if !wanted.separate {
        return Ok((Cluster::of_machines(&wanted.milonga, &home)?, None));
    }

    let cluster = Cluster::of_separate_servers(&wanted.milonga, &home, None)?;
    if !wanted.harms {
        return Ok((cluster, None));
    }
    let mut servers = cluster.servers()?;
    servers.retain(|server| server.role != "sequencer");
    let servers: Vec<_> = servers.into_iter().map(|server| server.name).collect();
    cluster.stop()?;
    let disks = Disks::make(&home, &servers)?;
    let clocks = home.join(CLOCKS_OFF);
    let cluster = Cluster::of_separate_servers(&wanted.milonga, &home, Some(&clocks))?;
    Ok((cluster, Some(disks)))
}

/// Runs it in `dir`, which then has the histories and all changes.
///
/// # Errors
/// If the cluster does not recover, or a client fails.
pub async fn record(
    wanted: &RunOptions,
    dir: &Path,
    say: impl Fn(std::fmt::Arguments<'_>),
) -> Result<()> {
    let random = Random::seeded(wanted.seed);
    let (cluster, disks) = start_cluster(wanted, dir)?;
    keep_in_log(&cluster).await?;
    let histories = dir.join("histories");
    std::fs::create_dir_all(&histories)?;
    let of = |slot: u64| (wanted.clients + wanted.processes - 1 - slot) / wanted.processes;
    let plan = Plan {
        program: std::env::current_exe()?,
        clusters: ["control.toml", "writer.toml"]
            .map(|name| cluster.file(name))
            .to_vec(),
        histories,
        clients: (0..wanted.processes).map(of).collect(),
        keys: wanted.keys / MAPS,
        pause: wanted.pause,
    };
    let clients = Processes::start_all(plan, Random::seeded(random.next()))?;
    let faults = Faults::new(disks);
    if wanted.calm {
        faults.stop();
    }
    let servers = Random::seeded(random.next());
    let others = Random::seeded(random.next());
    let answered = || {
        clients.all_run()?;
        Ok(clients.answered())
    };
    let watch = async {
        let result = enough(wanted, answered, &faults, &say).await;
        // Also after a client has failed, so that the others can finish.
        faults.stop();
        result
    };
    let (watched, of_servers, of_clients) = tokio::join!(
        watch,
        stopping(
            &faults,
            faults.of_servers(&cluster, servers, wanted.outages_one_in())
        ),
        stopping(&faults, faults.of_fleet(&clients, others)),
    );
    of_servers.and(of_clients).and(watched)?;
    say(format_args!("the last reads"));
    clients.finish().await?;
    say(format_args!("waiting for the cluster to recover"));
    cluster.wait_until_healthy().await?;
    cluster.verify().await?;
    say(format_args!("replaying the log"));
    let (changes, found) = replay(&cluster).await?;
    write_changes(&dir.join(CHANGES), &changes)?;
    let off = std::fs::read_to_string(cluster.file(CLOCKS_OFF)).unwrap_or_default();
    if !off.is_empty() {
        let what = "server started with a clock that is off".to_owned();
        faults.made().insert(what, off.lines().count() as u64);
    }
    let made = serde_json::to_string(&(&*faults.made(), clients.started()))?;
    std::fs::write(dir.join(FAULTS), made)?;
    cluster.stop()?;
    let truth = Truth::new(changes);
    let end = Position(u64::MAX);
    let mut wrong = found
        .iter()
        .filter_map(|(number, found)| contents(&truth, *number, end, found));
    wrong.next().map_or(Ok(()), |wrong| bail!("{wrong}"))
}

/// Ends all faults when `work` ends, with or without an error.
pub(crate) async fn stopping(
    faults: &Faults,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let result = work.await;
    faults.stop();
    result
}

/// Waits until the run is long enough. `answered` returns the number of operations so far.
pub(crate) async fn enough(
    wanted: &RunOptions,
    answered: impl Fn() -> Result<u64>,
    faults: &Faults,
    say: &impl Fn(std::fmt::Arguments<'_>),
) -> Result<()> {
    let clock = Clock::real();
    let began = clock.now();
    let mut said = began;
    let mut last = (0, began);
    loop {
        clock.sleep(LOOK).await;
        let answered = answered()?;
        let now = clock.now();
        if answered != last.0 || faults.is_out() {
            last = (answered, now);
        }
        if now.since(last.1) > ANSWER_WITHIN {
            bail!("no operation returned for {} s", ANSWER_WITHIN.as_secs());
        }
        let is_long = now.since(began) >= wanted.time;
        if is_long
            && answered >= wanted.operations
            && (wanted.calm || faults.are_enough(wanted.outages))
        {
            return Ok(());
        }
        if !wanted.calm && faults.is_over() {
            bail!("a fault could not be made");
        }
        if now.since(said) >= SAY {
            said = now;
            let made: u64 = faults.made().values().sum();
            let seconds = now.since(began).as_secs();
            say(format_args!(
                "{answered} operations after {seconds} s, {made} faults; last: {}",
                faults.news()
            ));
        }
    }
}

/// Keeps the values of one map in the log, so that reads fetch them during all faults.
async fn keep_in_log(cluster: &Cluster) -> Result<()> {
    let config = ClusterConfig::load(&cluster.file("writer.toml"))?;
    let (log, transport) = config.connect_with_transport()?;
    Replica::new(&log, [0], [])
        .map(0)
        .keep_in_log(Some(0))
        .await?;
    transport.close().await;
    Ok(())
}

/// Replays the log from its start with a new client. Returns all changes, and the maps as loaded
/// from their newest snapshots.
async fn replay(cluster: &Cluster) -> Result<(Vec<Change>, Vec<(u64, Contents)>)> {
    let config = ClusterConfig::load(&cluster.file("control.toml"))?;
    let (log, transport) = config.connect_with_transport()?;
    let options = log.options().clone().with_deadline(REPLAY_DEADLINE);
    let log = log.with_options(options);
    let newcomer = Replica::new(&log, 0..MAPS, []);
    let mut found = vec![];
    let mut changes = vec![];
    for (number, map) in &newcomer.maps {
        found.push((*number, contents_now(map).await?));
        let mut watch = map.watch(Keys::all(), Position::FIRST);
        while let Some(change) = watch.next_ready().await? {
            let at = change.position;
            let value = change.value.as_ref();
            changes.push(change_of(*number, at, &change.key, value));
        }
    }
    transport.close().await;
    Ok((changes, found))
}

/// Checks the histories in `dir`.
///
/// # Errors
/// If they cannot be read, or have no place for the planted error.
pub fn check(dir: &Path, plant: Option<Plant>, seed: u64) -> Result<Report> {
    let histories = dir.join("histories");
    let listed = std::fs::read_dir(&histories).with_context(|| histories.display().to_string())?;
    let mut files = vec![];
    for entry in listed {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|name| name == "history"));
    files.sort();
    let mut recording = Recording::default();
    for file in &files {
        recording.read(file)?;
    }
    let changes = read_changes(&dir.join(CHANGES))?;
    let mut report = Report::of(recording, changes, plant, seed)?;
    let made = std::fs::read_to_string(dir.join(FAULTS))?;
    (report.faults, report.client_processes) = serde_json::from_str(&made)?;
    Ok(report)
}
