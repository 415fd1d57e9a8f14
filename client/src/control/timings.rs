//! The durations of the policy that decides when to change the layout. Safety needs none of them.

use std::time::Duration;

/// The durations that `docs/design/control.md` explains.
pub(crate) struct Timings {
    /// Timeout of a description. The layout servers are then asked about a server that is needed.
    pub(crate) answer: Duration,
    /// Least timeout of a layout server's verdict. It may have to wait for two probes, and one of
    /// them for a unit that is restarting.
    pub(crate) verdict: Duration,
    /// Time that another client gets to decide a term that it has sealed, or to put it into effect.
    pub(crate) term: Duration,
    /// Time that a caretaker has to restore appends, before the next one steps in.
    pub(crate) turn: Duration,
    /// The same for a step that no append waits for.
    pub(crate) upkeep_turn: Duration,
    /// Time that silent servers get after another has come back. Appends wait meanwhile.
    pub(crate) restart_grace: Duration,
    /// Pause between two rounds after any trouble. It doubles while there is none.
    pub(crate) round: Duration,
    /// The longest pause between two rounds.
    pub(crate) round_max: Duration,
    /// Pause before a step is repeated. It doubles while nothing changes.
    pub(crate) retry: Duration,
    /// The longest such pause, for most steps.
    pub(crate) retry_max: Duration,
    /// Pause between two surveys of the machines, while all servers are in place. A machine that
    /// has failed to open a unit is passed over for as long.
    pub(crate) machine_survey: Duration,
    /// Time for which placement waits for the comparison of a unit with the log.
    pub(crate) comparison: Duration,
    /// Time for which a machine that flaps must serve before its units return. It doubles with each
    /// further flap, so it soon exceeds the time for which the machine stays.
    pub(crate) flap_wait: Duration,
    /// Time without a new term after which a client that is no caretaker ends its upkeep.
    pub(crate) upkeep: Duration,
}

pub(crate) const TIMINGS: Timings = Timings {
    answer: Duration::from_millis(250),
    verdict: Duration::from_millis(6_500),
    term: Duration::from_millis(250),
    turn: Duration::from_secs(2),
    upkeep_turn: Duration::from_secs(5),
    restart_grace: Duration::from_millis(1_500),
    round: Duration::from_millis(500),
    round_max: Duration::from_secs(3),
    retry: Duration::from_millis(100),
    retry_max: Duration::from_secs(15),
    machine_survey: Duration::from_secs(10),
    comparison: Duration::from_secs(60),
    flap_wait: Duration::from_secs(5),
    upkeep: Duration::from_secs(120),
};

/// The pause after `attempts` in vain, up to `longest`.
pub(crate) fn retry_pause(attempts: u32, longest: Duration) -> Duration {
    let factor = 2_u32.saturating_pow(attempts);
    TIMINGS.retry.saturating_mul(factor).min(longest)
}
