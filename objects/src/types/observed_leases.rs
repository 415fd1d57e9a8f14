//! Leases of other clients: each observer measures by its own clock for how long it has seen no
//! renewal.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::Position;

/// Positions that name a lease and its last renewal.
pub(crate) type LastRenewal = (Position, Position);

/// Leases with their lifetimes, and the time counted since their last renewal.
#[derive(Default)]
pub(crate) struct ObservedLeases {
    leases: BTreeMap<LastRenewal, (Duration, Duration)>,
    observed: Option<Moment>,
}

impl ObservedLeases {
    /// Records all leases that exist at `now`. At most half a lifetime counts per call: if
    /// the log could not be read for longer, no lease could be renewed either.
    pub(crate) fn observe(
        &mut self,
        now: Moment,
        leases: impl IntoIterator<Item = (LastRenewal, Duration)>,
    ) {
        let before = self.observed.replace(now).unwrap_or(now);
        let known = std::mem::take(&mut self.leases);
        let leases = leases.into_iter().map(|(lease, lifetime)| {
            let counted = known.get(&lease).map_or(Duration::ZERO, |(_, counted)| {
                *counted + now.since(before).min(lifetime / 2)
            });
            (lease, (lifetime, counted))
        });
        self.leases = leases.collect();
    }

    /// Leases that were not renewed for their whole lifetime.
    pub(crate) fn unrenewed(&self) -> impl Iterator<Item = LastRenewal> {
        self.leases
            .iter()
            .filter(|(_, (lifetime, counted))| counted >= lifetime)
            .map(|(lease, _)| *lease)
    }

    /// Time until the next observation is due; `None` without leases.
    pub(crate) fn next_check(&self) -> Option<Duration> {
        let due = |(lifetime, counted): &(Duration, Duration)| {
            // An expiry that has failed is not repeated at once.
            let left = lifetime.saturating_sub(*counted);
            left.clamp(*lifetime / 20, *lifetime / 4)
        };
        self.leases.values().map(due).min()
    }

    pub(crate) fn shortest_lifetime(&self) -> Option<Duration> {
        self.leases.values().map(|(lifetime, _)| *lifetime).min()
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::Clock;

    use super::*;

    /// Otherwise the holder of a lock would lose it whenever the log stood still for longer than
    /// its lease.
    #[test]
    fn a_lease_outlives_a_time_in_which_it_could_not_be_renewed() {
        let start = Clock::real().now();
        let second = Duration::from_secs(1);
        let lease = ((Position(1), Position(2)), second * 10);
        let mut observed = ObservedLeases::default();
        for (at, is_over) in [(0, false), (4, false), (300, false), (301, true)] {
            observed.observe(start.plus(second * at), [lease]);
            assert_eq!(observed.unrenewed().count() > 0, is_over, "after {at} s");
        }
        let renewed = ((Position(1), Position(3)), second * 10);
        observed.observe(start.plus(second * 302), [renewed]);
        assert_eq!(observed.unrenewed().count(), 0);
    }
}
