//! One run: a seed, a profile, a scenario and the outcome.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use milonga_host::{BoxFuture, Random};

use super::faults::Profile;
use super::world::{Level, World};

/// Virtual time after which a run counts as hanging.
const RUN_MAX: Duration = Duration::from_secs(3_600);

/// A scenario builds a cluster in the world, injects faults and checks the result. It reports
/// errors through [`World::violation`].
pub type Scenario = fn(World, Profile) -> BoxFuture<'static, ()>;

/// The outcome of a run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// Hash of the trace.
    pub hash: u64,
    /// Lines of the trace.
    pub lines: u64,
    /// Duration in virtual milliseconds.
    pub virtual_ms: u64,
    /// Counted events.
    pub counters: BTreeMap<&'static str, u64>,
    /// Violated invariants, panics and hangs.
    pub violations: Vec<String>,
    /// Heads of messages and other samples that the scenario kept, by kind.
    pub samples: BTreeMap<String, Vec<u8>>,
}

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(vec![]) };
}

/// Runs `scenario` with the profile `profile` of `seed`. Returns `None` for an unknown profile.
///
/// # Panics
/// If the runtime cannot be made.
pub fn run(
    seed: u64,
    profile: &str,
    level: Level,
    scenario: Scenario,
    print: bool,
) -> Option<Outcome> {
    let profile = Profile::named(profile, &Random::seeded(seed))?;
    Some(run_with(seed, level, print, |world| {
        world.note(&format!("{profile:?}"));
        // In a task of its own: a failed assertion is a violation, not the end of the program.
        tokio::spawn(scenario(world, profile))
    }))
}

/// Runs `play` in the world of `seed`, for a test. Returns its result, and the hash of the trace,
/// which is printed if `SIM_TRACE` is 1.
///
/// # Panics
/// If the run has a violation or a panic, or hangs.
pub fn run_test<T>(seed: u64, play: impl AsyncFnOnce(World) -> T) -> (T, u64) {
    let print = std::env::var("SIM_TRACE").is_ok_and(|value| value == "1");
    let mut result = None;
    let outcome = run_with(seed, Level::Calls, print, |world| {
        Box::pin(async { result = Some(play(world).await) })
    });

    assert_eq!(outcome.violations, [""; 0], "seed {seed}");
    (result.expect("a hang is a violation"), outcome.hash)
}

fn run_with<F: Future>(
    seed: u64,
    level: Level,
    print: bool,
    play: impl FnOnce(World) -> F,
) -> Outcome {
    keep_panics();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime of one thread can be made");

    runtime.block_on(async move {
        let world = World::new(seed, level, print);
        let in_time = world.clock().within(RUN_MAX, play(world.clone())).await;

        let virtual_ms = world.now_us() / 1_000;
        let (mut violations, trace) = world.end();
        if in_time.is_err() {
            violations.push(format!(
                "the run hangs: no end after {RUN_MAX:?} of virtual time"
            ));
        }
        // Panics in tasks of servers, which the runtime swallows.
        violations.extend(PANICS.with(RefCell::take));
        Outcome {
            seed,
            hash: trace.hash(),
            lines: trace.lines(),
            virtual_ms,
            counters: trace.counters().clone(),
            violations,
            samples: trace.samples(),
        }
    })
}

/// Records the panics of each thread from now on.
fn keep_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICS.with_borrow_mut(|panics| panics.push(format!("panic: {panic}")));
            before(panic);
        }));
    });
    PANICS.with(RefCell::take);
}
