//! The failover benchmark: how long appends stall when one process is killed, or all of them.
//!
//! ```text
//!   kill          failure detected          term sealed    decided    sequencer serves      next acknowledgement
//! ───┼──── detect ──────────┼────── seal ────────┼── decide ──┼─── bootstrap ──┼──────────────────┼──▶
//!    └───────────────────────────── total: the longest of all clients ─────────────────────────────┘
//! ```
//! Each round has its own cluster in a temporary folder: `milonga dev` of the usual size. At the
//! end it reads the log and checks that every acknowledged record is at its position, and that no
//! record is there twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::control::caretaking::{self, ChangeTimings};
use milonga_client::{AppendError, Log, Position, Span};
use milonga_host::{Clock, Moment, Random, join_all};
use milonga_wire::WriteMode;
use serde::Serialize;

use crate::dev::ClusterChild;
use crate::dev::write_mode::{DEFAULT_WRITES, write_mode};
use crate::failure::{Failure, Outcome};
use crate::output::notice;

/// Minimum time that clients continue after the kill.
const AFTER: Duration = Duration::from_secs(2);

#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KilledProcess {
    /// The active sequencer.
    Sequencer,
    /// The head of a chain.
    Head,
    /// A unit between head and tail of a chain.
    Middle,
    /// The tail of a chain.
    Tail,
    /// A layout server.
    Layout,
    /// All processes at once; they are restarted. The stall includes the restart.
    Everything,
}

/// Options of the failover benchmark.
#[derive(Clone, Debug, clap::Parser)]
pub(crate) struct FailoverArgs {
    /// Processes to kill.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [KilledProcess::Sequencer, KilledProcess::Head, KilledProcess::Middle, KilledProcess::Tail, KilledProcess::Layout])]
    pub(crate) victims: Vec<KilledProcess>,
    /// Rounds per victim, each with a new cluster and a kill at a random time.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,
    /// Clients that append one record at a time.
    #[arg(long, value_name = "C", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) clients: u32,
    /// Record size in bytes, at least 16.
    #[arg(long, value_name = "B", default_value_t = 128, value_parser = clap::value_parser!(u32).range(16..=65_536))]
    pub(crate) size: u32,
    /// Order in which clients write to the units of a chain.
    #[arg(long, value_name = "MODE", value_parser = write_mode(), default_value_t = DEFAULT_WRITES)]
    pub(crate) writes: WriteMode,
}

/// Phases of a stall in milliseconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct StallPhases {
    /// From the kill until a client starts a new term.
    pub(crate) detect: f64,
    pub(crate) seal: f64,
    pub(crate) decide: f64,
    /// Start of the sequencer in the new term.
    pub(crate) bootstrap: f64,
    /// Longest time between two acknowledgements to one client.
    pub(crate) total: f64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct KillRound {
    victim: KilledProcess,
    name: String,
    stall_ms: StallPhases,
    ops: u64,
    errors: u64,
    unknown: u64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct FailoverReport {
    bench: &'static str,
    ops: u64,
    seconds: f64,
    errors: u64,
    unknown: u64,
    stall_ms: StallPhases,
    total_p50_ms: f64,
    total_p99_ms: f64,
    clients: u32,
    size: u32,
    writes: WriteMode,
    kills: Vec<KillRound>,
}

impl FailoverReport {
    pub(crate) fn text(&self) -> String {
        let mut lines = vec![format!(
            "{:10} {:14} {:>8} {:>8} {:>8} {:>9} {:>8}   ms",
            "VICTIM", "NAME", "DETECT", "SEAL", "DECIDE", "BOOTSTRAP", "TOTAL"
        )];
        let row = |what: &str, name: &str, stall: &StallPhases| {
            format!(
                "{what:10} {name:14} {:>8.1} {:>8.1} {:>8.1} {:>9.1} {:>8.1}",
                stall.detect, stall.seal, stall.decide, stall.bootstrap, stall.total
            )
        };
        for kill in &self.kills {
            let victim = format!("{:?}", kill.victim).to_lowercase();
            lines.push(row(&victim, &kill.name, &kill.stall_ms));
        }
        lines.push(row("longest", "", &self.stall_ms));
        lines.push(format!(
            "appends stalled for {:.0} ms at p50, {:.0} ms at p99; {} acknowledged, each found once; {} failed, {} unknown",
            self.total_p50_ms, self.total_p99_ms, self.ops, self.errors, self.unknown
        ));
        lines.join("\n")
    }
}

/// Kills processes under load and measures how long appends stall. Fails if an acknowledged record
/// is missing or duplicated.
pub(crate) async fn failover(args: &FailoverArgs) -> Outcome<FailoverReport> {
    let clock = Clock::real();
    let random = Random::real();
    let began = clock.now();
    let mut kills = vec![];
    for victim in &args.victims {
        for _ in 0..args.rounds {
            let kill = round(args, *victim, &clock, &random).await?;
            notice(format_args!(
                "{} killed: {:.0} ms",
                kill.name, kill.stall_ms.total
            ));
            kills.push(kill);
        }
    }

    let mut totals: Vec<f64> = kills.iter().map(|kill| kill.stall_ms.total).collect();
    totals.sort_by(f64::total_cmp);
    let at = |percent: usize| totals[((totals.len() - 1) * percent).div_ceil(100)];
    let longest = kills
        .iter()
        .max_by(|a, b| a.stall_ms.total.total_cmp(&b.stall_ms.total));

    Ok(FailoverReport {
        bench: "failover",
        ops: kills.iter().map(|kill| kill.ops).sum(),
        seconds: clock.now().since(began).as_secs_f64(),
        errors: kills.iter().map(|kill| kill.errors).sum(),
        unknown: kills.iter().map(|kill| kill.unknown).sum(),
        stall_ms: longest.map_or_default(|kill| kill.stall_ms),
        total_p50_ms: at(50),
        total_p99_ms: at(99),
        clients: args.clients,
        size: args.size,
        writes: args.writes,
        kills,
    })
}

#[derive(Default)]
struct ClientResult {
    /// Positions and content of acknowledged records.
    acknowledged: Vec<(Position, Bytes)>,
    errors: u64,
    unknown: u64,
    /// Longest time between two acknowledgements that ended after the kill.
    longest: Duration,
}

async fn round(
    args: &FailoverArgs,
    victim: KilledProcess,
    clock: &Clock,
    random: &Random,
) -> Outcome<KillRound> {
    let own = tempfile::tempdir()
        .map_err(|why| Failure::failed(format!("no temporary directory: {why}")))?;
    let cluster = ClusterChild::start(&own.path().join("cluster"), args.writes)?;
    let logs: Vec<Log> = (0..args.clients)
        .map(|_| cluster.connect())
        .collect::<Outcome<_>>()?;
    let name = name_of(&logs[0], victim, random).await?;

    let killed = Arc::new(std::sync::OnceLock::new());
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = logs
        .iter()
        .enumerate()
        .map(|(number, log)| {
            let log = log.clone();
            let killed = Arc::clone(&killed);
            let stop = Arc::clone(&stop);
            tokio::spawn(append(log, number as u32, args.size, killed, stop))
        })
        .collect();

    let pause = Duration::from_millis(500 + random.below(1_000));
    clock.sleep(pause).await;
    let moment = clock.now();
    let _ = killed.set(moment);
    let cluster = if victim == KilledProcess::Everything {
        // The restart blocks until the cluster is ready, while the clients continue.
        let again = tokio::task::spawn_blocking(move || cluster.restart_all()).await;
        again.map_err(|error| Failure::failed(format!("the restart failed: {error}")))??
    } else {
        cluster.kill(&name)?;
        cluster
    };
    clock.sleep(AFTER).await;
    stop.store(true, Ordering::Relaxed);

    let mut done = vec![];
    for client in join_all(clients).await {
        done.push(client.map_err(|error| Failure::failed(format!("a client ended: {error}")))?);
    }
    verify(&logs[0], &done).await?;
    drop(cluster);

    let total = done.iter().map(|done| done.longest).max();
    let phases = logs.iter().flat_map(caretaking::changes);
    let first = phases
        .filter(|phases| phases.began.since(moment) > Duration::ZERO)
        .min_by_key(|phases| phases.began.since(moment));
    Ok(KillRound {
        victim,
        name,
        stall_ms: stall(moment, first, total.unwrap_or_default()),
        ops: done.iter().map(|done| done.acknowledged.len() as u64).sum(),
        errors: done.iter().map(|done| done.errors).sum(),
        unknown: done.iter().map(|done| done.unknown).sum(),
    })
}

fn stall(killed: Moment, first: Option<ChangeTimings>, total: Duration) -> StallPhases {
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    first.map_or(
        StallPhases {
            total: ms(total),
            ..StallPhases::default()
        },
        |phases| StallPhases {
            detect: ms(phases.began.since(killed)),
            seal: ms(phases.seal),
            decide: ms(phases.decide),
            bootstrap: ms(phases.bootstrap),
            total: ms(total),
        },
    )
}

async fn name_of(log: &Log, victim: KilledProcess, random: &Random) -> Outcome<String> {
    let decided = log.layout().await?;
    let layout = &decided.layout;
    let chains = &layout.open_segment().chains;
    let chain = &chains[random.below(chains.len() as u64) as usize];
    let units: Vec<_> = layout.units_of(chain).collect();
    let server = match victim {
        KilledProcess::Sequencer => &layout.sequencer,
        KilledProcess::Head => units[0],
        KilledProcess::Middle => units[units.len() / 2],
        KilledProcess::Tail => units[units.len() - 1],
        KilledProcess::Everything => return Ok("everything".to_owned()),
        KilledProcess::Layout => {
            &layout.layout_servers[random.below(layout.layout_servers.len() as u64) as usize]
        }
    };
    Ok(server.name.to_string())
}

/// Appends one record after another, each with different content.
async fn append(
    log: Log,
    client: u32,
    size: u32,
    killed: Arc<std::sync::OnceLock<Moment>>,
    stop: Arc<AtomicBool>,
) -> ClientResult {
    let clock = log.host().clock.clone();
    let mut done = ClientResult::default();
    let mut last = clock.now();
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        let mut record = vec![0; size as usize];
        record[..4].copy_from_slice(&client.to_le_bytes());
        record[4..12].copy_from_slice(&number.to_le_bytes());
        number += 1;
        let record = Bytes::from(record);

        match log.append(record.clone()).await {
            Ok(position) => {
                let now = clock.now();
                if killed.get().is_some() {
                    done.longest = done.longest.max(now.since(last));
                }
                last = now;
                done.acknowledged.push((position, record));
            }
            Err(AppendError::Unknown { .. }) => done.unknown += 1,
            Err(error) => {
                tracing::info!(%error, "an append failed");
                done.errors += 1;
            }
        }
    }
    done
}

/// Checks that every acknowledged record is at its position, and that no record is there twice.
async fn verify(log: &Log, done: &[ClientResult]) -> Outcome {
    let damage = |what: String| Err(Failure::damage(what));
    let end = log.end().await?.position;
    let entries = log.read_range(Span::new(Position::FIRST, end)).await?;
    let mut seen: BTreeMap<Bytes, Position> = BTreeMap::new();
    for entry in &entries {
        if let Some(payload) = entry.payload()
            && let Some(before) = seen.insert(payload.clone(), entry.position)
        {
            return damage(format!(
                "the record at {before} is also at {}",
                entry.position
            ));
        }
    }

    for (position, record) in done.iter().flat_map(|done| &done.acknowledged) {
        if seen.get(record) != Some(position) {
            return damage(format!("the record acknowledged at {position} is missing"));
        }
    }
    Ok(())
}
