//! Fault profiles, derived from seeds, so that a thousand seeds are a thousand mixtures.
//!
//! A run with all faults at once hides what only shows when most things work, so each fault is off
//! in half of the seeds.

use std::time::Duration;

use milonga_host::Random;

/// Network faults. Rates are per million.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NetworkFaults {
    /// Minimum latency of a message, in microseconds.
    pub latency_us_min: u64,
    /// Maximum latency, except for stragglers.
    pub latency_us_max: u64,
    /// Rate of stragglers.
    pub straggle_ppm: u64,
    /// Maximum extra latency of a straggler.
    pub straggle_us_max: u64,
    /// Rate of lost messages.
    pub lose_ppm: u64,
    /// Rate of requests that arrive again after they were carried out, perhaps much later.
    pub duplicate_ppm: u64,
    /// Maximum delay of a duplicate.
    pub duplicate_us_max: u64,
    /// Rate of calls that break all calls in flight between their two nodes.
    pub break_ppm: u64,
    /// Independent lanes over which a caller spreads its calls. With one, requests never overtake
    /// each other (N3).
    pub lanes: u64,
    /// Machines say that the port of a crashed process is closed (QUIC-5); else they are silent.
    pub reports_closed_ports: bool,
    /// True if a call that cannot be sent never waits for a connection attempt to time out.
    pub fails_calls_at_once: bool,
}

impl NetworkFaults {
    /// Latencies up to a millisecond, and no faults.
    pub fn none() -> Self {
        Self {
            latency_us_min: 100,
            latency_us_max: 1_000,
            straggle_ppm: 0,
            straggle_us_max: 0,
            lose_ppm: 0,
            duplicate_ppm: 0,
            duplicate_us_max: 0,
            break_ppm: 0,
            lanes: 1,
            reports_closed_ports: false,
            fails_calls_at_once: false,
        }
    }
}

/// Faults and load of a run. A scenario takes what it can use.
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct Profile {
    /// Network faults.
    pub network: NetworkFaults,
    /// Mean time between two crashes of a process; `None` for no crashes.
    pub crash_every: Option<Duration>,
    /// Maximum downtime of a crashed process.
    pub down_max: Duration,
    /// Mean time between two partitions.
    pub partition_every: Option<Duration>,
    /// Maximum duration of a partition.
    pub partition_max: Duration,
    /// Partitions may block one direction only.
    pub one_way: bool,
    /// Mean time between two freezes of a process.
    pub freeze_every: Option<Duration>,
    /// Maximum duration of a freeze.
    pub freeze_max: Duration,
    /// Maximum clock skew, in parts per million.
    pub skew_ppm_max: i32,
    /// Mean time between two changes of a machine's wall clock, each to anything within a month.
    pub set_wall_every: Option<Duration>,
    /// Part of the unsynced bytes may survive a crash; otherwise all vanish.
    pub torn: bool,
    /// One disk of each group of replicas lies: it reports bytes as synced and forgets them in a
    /// crash.
    pub lying: bool,
    /// The scenario takes synced data away, perhaps without a trace. Its cluster trusts no
    /// restarted unit.
    pub forgets_silently: bool,
    /// Size of the log units' data files; `None` for small ones.
    pub file_bytes: Option<u64>,
    /// Size of the largest record that log units take; `None` for a small one.
    pub entry_bytes_max: Option<u32>,
    /// Number of clients.
    pub clients: u64,
    /// Time for which clients send requests.
    pub busy: Duration,
}

/// Latency below every timeout that makes a client suspect a server.
const LATE_UNNOTICED: Duration = Duration::from_millis(150);

impl Profile {
    /// True if no healthy server can be suspected: no partitions, no freezes, and no message lost
    /// or very late.
    pub fn is_steady(&self) -> bool {
        self.partition_every.is_none()
            && self.freeze_every.is_none()
            && self.network.lose_ppm == 0
            && (self.network.straggle_ppm == 0
                || Duration::from_micros(self.network.straggle_us_max) <= LATE_UNNOTICED)
    }

    /// The same profile without the faults that get a healthy server removed.
    #[must_use]
    pub fn without_suspicions(self) -> Self {
        let late = self
            .network
            .straggle_us_max
            .min(LATE_UNNOTICED.as_micros() as u64);
        Self {
            partition_every: None,
            freeze_every: None,
            network: NetworkFaults {
                lose_ppm: 0,
                straggle_us_max: late,
                ..self.network
            },
            ..self
        }
    }

    /// Names that [`Profile::named`] takes.
    pub const NAMES: [&'static str; 4] = ["swarm", "calm", "network", "crash"];

    /// No faults.
    pub fn calm() -> Self {
        Self {
            network: NetworkFaults::none(),
            crash_every: None,
            down_max: Duration::from_secs(1),
            partition_every: None,
            partition_max: Duration::from_secs(2),
            one_way: false,
            freeze_every: None,
            freeze_max: Duration::from_secs(2),
            skew_ppm_max: 0,
            set_wall_every: None,
            torn: false,
            lying: false,
            forgets_silently: false,
            file_bytes: None,
            entry_bytes_max: None,
            clients: 3,
            busy: Duration::from_secs(10),
        }
    }

    /// Draws the profile `name`: `swarm` has all faults, `network` those of messages and clocks,
    /// `crash` those of processes and disks, `calm` none.
    pub fn named(name: &str, random: &Random) -> Option<Self> {
        let swarm = Self::swarm(random);
        let calm = Self {
            clients: swarm.clients,
            busy: swarm.busy,
            ..Self::calm()
        };
        match name {
            "swarm" => Some(swarm),
            "calm" => Some(calm),
            "network" => Some(Self {
                crash_every: None,
                freeze_every: None,
                torn: false,
                lying: false,
                ..swarm
            }),
            "crash" => Some(Self {
                network: NetworkFaults::none(),
                partition_every: None,
                skew_ppm_max: 0,
                set_wall_every: None,
                crash_every: Some(swarm.crash_every.unwrap_or(Duration::from_secs(3))),
                ..swarm
            }),
            _ => None,
        }
    }

    fn swarm(random: &Random) -> Self {
        Self {
            network: swarm_network(random),
            crash_every: maybe(random, || seconds(random, 1, 15)),
            down_max: *pick(
                random,
                &[
                    Duration::from_millis(50),
                    Duration::from_secs(1),
                    Duration::from_secs(10),
                ],
            ),
            partition_every: maybe(random, || seconds(random, 1, 6)),
            partition_max: Duration::from_secs(*pick(random, &[2, 10, 40])),
            one_way: flip(random),
            freeze_every: maybe(random, || seconds(random, 3, 20)),
            freeze_max: seconds(random, 1, 15),
            skew_ppm_max: *pick(random, &[0, 0, 500, 200_000]),
            torn: flip(random),
            lying: chance(random, 300_000),
            forgets_silently: false,
            file_bytes: None,
            entry_bytes_max: None,
            clients: 1 + random.below(5),
            busy: seconds(random, 3, 20),
            set_wall_every: maybe(random, || seconds(random, 1, 10)),
        }
    }
}

fn swarm_network(random: &Random) -> NetworkFaults {
    let latency_us_max = *pick(random, &[500, 2_000, 10_000, 50_000]);
    NetworkFaults {
        latency_us_min: *pick(random, &[0, 100, latency_us_max / 2]),
        latency_us_max,
        straggle_ppm: *pick(random, &[0, 0, 1_000, 50_000]),
        straggle_us_max: *pick(random, &[100_000, 2_000_000, 60_000_000]),
        lose_ppm: *pick(random, &[0, 0, 100, 10_000, 50_000]),
        duplicate_ppm: *pick(random, &[0, 0, 1_000, 50_000]),
        duplicate_us_max: *pick(random, &[10_000, 5_000_000, 60_000_000]),
        break_ppm: *pick(random, &[0, 0, 100, 5_000]),
        lanes: *pick(random, &[1, 1, 2, 4]),
        // Without a draw of its own, which would change the faults of the seeds that tests name.
        reports_closed_ports: matches!(latency_us_max, 500 | 10_000),
        fails_calls_at_once: false,
    }
}

/// Draws one of `choices`.
///
/// # Panics
/// If `choices` is empty.
pub fn pick<'a, T>(random: &Random, choices: &'a [T]) -> &'a T {
    &choices[random.below(choices.len() as u64) as usize]
}

/// Returns true in half of all draws.
pub fn flip(random: &Random) -> bool {
    random.below(2) == 1
}

/// Returns true with a probability of `ppm` in a million.
pub fn chance(random: &Random, ppm: u64) -> bool {
    ppm > 0 && random.below(1_000_000) < ppm
}

/// Returns what `draw` gives in half of all draws. It draws in the other half too, so that one
/// choice does not shift the rest.
fn maybe<T>(random: &Random, draw: impl FnOnce() -> T) -> Option<T> {
    flip(random).then_some(draw())
}

fn seconds(random: &Random, least: u64, most: u64) -> Duration {
    Duration::from_secs(least + random.below(most - least + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profile_comes_from_the_seed_alone() {
        for seed in 0..50 {
            for name in Profile::NAMES {
                let again = || Profile::named(name, &Random::seeded(seed));
                assert!(again().is_some());
                assert_eq!(again(), again());
            }
        }
        assert_eq!(Profile::named("none such", &Random::seeded(1)), None);
    }

    /// A fault that is always on hides what happens without it.
    #[test]
    fn every_fault_is_on_in_some_seeds_and_off_in_others() {
        let profiles: Vec<Profile> = (0..200)
            .filter_map(|seed| Profile::named("swarm", &Random::seeded(seed)))
            .collect();
        let faults: [fn(&Profile) -> bool; 11] = [
            |p| p.network.straggle_ppm > 0,
            |p| p.network.lose_ppm > 0,
            |p| p.network.duplicate_ppm > 0,
            |p| p.network.break_ppm > 0,
            |p| p.network.lanes > 1,
            |p| p.crash_every.is_some(),
            |p| p.partition_every.is_some(),
            |p| p.freeze_every.is_some(),
            |p| p.set_wall_every.is_some(),
            |p| p.torn,
            |p| p.lying,
        ];
        for (index, fault) in faults.iter().enumerate() {
            let on = profiles.iter().filter(|profile| fault(profile)).count();
            assert!(
                (20..=180).contains(&on),
                "fault {index} is on in {on} of 200"
            );
        }
    }
}
