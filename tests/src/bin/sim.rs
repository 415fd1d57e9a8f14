//! Runs a scenario for many seeds, and prints a command that replays the first failure.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use milonga_host::{Clock, Random};
use tests::scenarios::{self, busy::MUST_MEET};
use tests::sim::{Level, Outcome, Profile, run};

/// Runs after which a scenario must have met every event that it is made for.
const MANY: u64 = 500;

/// Runs scenarios on a simulated network. The same seed gives the same run.
///
/// `SIM_TRACE=1` in the environment prints every message of every run.
#[derive(Debug, Parser)]
#[command(after_help = "Example: sim --scenario echo --seeds 100 --from 1")]
struct Arguments {
    /// Number of seeds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// The first seed; random by default.
    #[arg(long)]
    from: Option<u64>,
    /// Fault profile: swarm, calm, network or crash.
    #[arg(long, default_value = "swarm", value_parser = Profile::NAMES)]
    profile: String,
    /// Simulates datagrams that carry the real QUIC and TLS, instead of calls: a tenth as fast.
    #[arg(long)]
    packets: bool,
    /// The scenario; by default all that every seed must pass.
    #[arg(long, value_parser = scenarios::names())]
    scenario: Option<String>,
    /// Starts no new seed after so many seconds of real time.
    #[arg(long)]
    seconds: Option<u64>,
    /// Prints the hash of every run.
    #[arg(long)]
    hashes: bool,
    /// Prints the logs of servers and clients from this level on, such as `info`.
    #[arg(long, value_name = "LEVEL")]
    log: Option<tracing::Level>,
}

fn main() -> io::Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Some(level) = arguments.log {
        tracing_subscriber::fmt()
            .with_max_level(level)
            .with_ansi(false)
            .without_time()
            .init();
    }

    let mut out = io::stdout();
    let print = std::env::var_os("SIM_TRACE").is_some_and(|value| value == "1");
    let first = arguments
        .from
        .unwrap_or_else(|| Random::real().below(1 << 48));
    let clock = Clock::real();
    let until_ms = arguments
        .seconds
        .map(|seconds| clock.wall_ms() + seconds * 1_000);
    writeln!(
        out,
        "simulating from seed {first}, profile {}",
        arguments.profile
    )?;
    let level = if arguments.packets {
        Level::Packets
    } else {
        Level::Calls
    };
    let mut chosen = scenarios::ALL.to_vec();
    if let Some(only) = &arguments.scenario {
        chosen.extend(scenarios::UNMET);
        chosen.retain(|(name, _)| name == only);
    }
    let mut total = Total::default();
    'seeds: for seed in first..first.saturating_add(arguments.seeds) {
        for &(name, scenario) in &chosen {
            if until_ms.is_some_and(|until_ms| clock.wall_ms() >= until_ms) {
                break 'seeds;
            }
            let once = || run(seed, &arguments.profile, level, scenario, print);
            let Some(mut outcome) = once() else {
                return Ok(ExitCode::from(2));
            };
            if !repeats(&outcome, once) {
                let text = "SIM-1: the repeated run differs".to_owned();
                outcome.violations.push(text);
            }
            if arguments.hashes {
                writeln!(
                    out,
                    "{name} seed {seed}: hash {:016x}, {} lines, {} virtual ms",
                    outcome.hash, outcome.lines, outcome.virtual_ms
                )?;
            }
            report(&mut out, name, &arguments, &outcome)?;
            total.add(name, &outcome);
        }
    }
    total.print(&mut out)?;
    let is_complete = total.met_all(&mut out)?;
    Ok(ExitCode::from(u8::from(total.failed > 0 || !is_complete)))
}

/// Prints the violations of a run and a command that replays it.
fn report(
    out: &mut impl Write,
    name: &str,
    arguments: &Arguments,
    outcome: &Outcome,
) -> io::Result<()> {
    const SHOWN: usize = 5;
    if outcome.violations.is_empty() {
        return Ok(());
    }
    let seed = outcome.seed;
    let profile = &arguments.profile;
    let level = if arguments.packets { " --packets" } else { "" };
    writeln!(out, "FAILED: {name}, seed {seed}")?;
    for violation in outcome.violations.iter().take(SHOWN) {
        writeln!(out, "  {violation}")?;
    }
    if outcome.violations.len() > SHOWN {
        writeln!(out, "  and {} more", outcome.violations.len() - SHOWN)?;
    }
    writeln!(
        out,
        "replay: SIM_TRACE=1 cargo run --profile sim -p tests --bin sim -- --scenario {name} --profile {profile}{level} --seeds 1 --from {seed}"
    )
}

/// SIM-1: repeats one run in a hundred and compares the hashes.
fn repeats(outcome: &Outcome, again: impl FnOnce() -> Option<Outcome>) -> bool {
    const ONE_IN: u64 = 100;
    !outcome.seed.is_multiple_of(ONE_IN) || again().is_some_and(|again| again.hash == outcome.hash)
}

/// Events of all runs.
#[derive(Default)]
struct Total {
    runs: BTreeMap<&'static str, u64>,
    failed: u64,
    virtual_ms: u64,
    /// Per scenario and counter: the number of runs that met the event, and of its occurrences.
    counters: BTreeMap<(&'static str, &'static str), (u64, u64)>,
}

impl Total {
    fn add(&mut self, name: &'static str, outcome: &Outcome) {
        *self.runs.entry(name).or_default() += 1;
        self.failed += u64::from(!outcome.violations.is_empty());
        self.virtual_ms += outcome.virtual_ms;
        for (what, times) in &outcome.counters {
            let (runs, sum) = self.counters.entry((name, what)).or_default();
            *runs += 1;
            *sum += times;
        }
    }

    /// Returns false if the runs together have missed an event: what did not happen was not tested.
    fn met_all(&self, out: &mut impl Write) -> io::Result<bool> {
        let runs = self.runs.get("busy").copied().unwrap_or_default();
        let is_met = |what: &&&str| self.counters.contains_key(&("busy", **what));
        let missing: Vec<_> = MUST_MEET.iter().filter(|what| !is_met(what)).collect();
        if runs < MANY || missing.is_empty() {
            return Ok(true);
        }
        writeln!(out, "FAILED: {runs} runs of busy, and none met {missing:?}")?;
        Ok(false)
    }

    fn print(&self, out: &mut impl Write) -> io::Result<()> {
        for (name, runs) in &self.runs {
            writeln!(out, "{name}: {runs} runs, with these events:")?;
            let met = self.counters.iter().filter(|((of, _), _)| of == name);
            for ((_, what), (in_runs, times)) in met {
                writeln!(out, "  {what}: {in_runs} runs, {times} times")?;
            }
        }
        let runs: u64 = self.runs.values().sum();
        let failed = self.failed;
        let seconds = self.virtual_ms / 1_000;
        writeln!(
            out,
            "simulation: {runs} runs, {failed} failed, {seconds} virtual seconds"
        )
    }
}
