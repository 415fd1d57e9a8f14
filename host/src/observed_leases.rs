//! Leases of other clients: each observer measures by its own clock for how long it has seen no
//! renewal.

use std::time::Duration;

use milonga_wire::Position;

use crate::clock::Moment;

/// The id of a lease, and the position of its last renewal.
pub type LastRenewal<Id = Position> = (Id, Position);

/// Takes the time between two observations and the lifetime of a lease, and returns the part of
/// that time which counts. An observer that stood still cannot know whether renewals were possible.
pub type CountedTime = fn(Duration, Duration) -> Duration;

/// Leases with their lifetimes, and the time counted since their last renewal.
#[derive(Debug)]
pub struct ObservedLeases<Id = Position> {
    /// Sorted by renewal.
    timers: Vec<LeaseTimer<Id>>,
    observed: Option<Moment>,
    counted_time: CountedTime,
}

#[derive(Debug)]
struct LeaseTimer<Id> {
    renewal: LastRenewal<Id>,
    lifetime: Duration,
    /// The first sight of the renewal, plus all time that does not count.
    since: Moment,
}

impl<Id> LeaseTimer<Id> {
    fn remaining(&self, now: Moment) -> Duration {
        self.lifetime.saturating_sub(now.since(self.since))
    }
}

/// At most half a lifetime counts between two observations.
impl Default for ObservedLeases {
    fn default() -> Self {
        Self::new(|passed, lifetime| passed.min(lifetime / 2))
    }
}

impl<Id: Copy + Ord> ObservedLeases<Id> {
    /// Creates an observer that has seen no lease yet.
    pub fn new(counted_time: CountedTime) -> Self {
        Self {
            timers: vec![],
            observed: None,
            counted_time,
        }
    }

    /// Records all leases that exist at `now`, with their lifetimes. Takes linear time if they
    /// come in the order of their ids.
    pub fn observe(
        &mut self,
        now: Moment,
        leases: impl IntoIterator<Item = (LastRenewal<Id>, Duration)>,
    ) {
        let start = |(renewal, lifetime)| LeaseTimer {
            renewal,
            lifetime,
            since: now,
        };
        self.replace_timers(now, leases.into_iter().map(start).collect());
    }

    fn replace_timers(&mut self, now: Moment, mut timers: Vec<LeaseTimer<Id>>) {
        let passed = now.since(self.observed.replace(now).unwrap_or(now));
        timers.sort_unstable_by_key(|timer| timer.renewal);

        let mut known = self.timers.iter().peekable();
        for timer in &mut timers {
            while known.next_if(|old| old.renewal < timer.renewal).is_some() {}
            if let Some(old) = known.next_if(|old| old.renewal == timer.renewal) {
                let ignored = passed.saturating_sub((self.counted_time)(passed, timer.lifetime));
                timer.since = old.since.plus(ignored).min(now);
            }
        }
        self.timers = timers;
    }

    /// Lets the time between `from` and `now` count for no lease.
    pub fn suspend(&mut self, from: Moment, now: Moment) {
        for timer in &mut self.timers {
            timer.since = timer.since.plus(now.since(from.max(timer.since)));
        }
    }

    /// Leases that were not renewed for their whole lifetime, as of the last observation.
    pub fn unrenewed(&self) -> impl Iterator<Item = LastRenewal<Id>> {
        self.timers.iter().filter_map(|timer| {
            let is_over = timer.remaining(self.observed?).is_zero();
            is_over.then_some(timer.renewal)
        })
    }

    /// The time that a lease has left; `None` if this renewal was not observed.
    pub fn remaining(&self, renewal: LastRenewal<Id>, now: Moment) -> Option<Duration> {
        let index = self
            .timers
            .binary_search_by_key(&renewal, |timer| timer.renewal)
            .ok()?;
        Some(self.timers[index].remaining(now))
    }

    /// Time until the next observation is due; `None` without leases.
    pub fn next_check(&self) -> Option<Duration> {
        let observed = self.observed?;
        let due = |timer: &LeaseTimer<Id>| {
            // An expiry that has failed is not repeated at once.
            timer
                .remaining(observed)
                .clamp(timer.lifetime / 20, timer.lifetime / 4)
        };
        self.timers.iter().map(due).min()
    }

    /// The shortest lifetime; `None` without leases.
    pub fn shortest_lifetime(&self) -> Option<Duration> {
        self.timers.iter().map(|timer| timer.lifetime).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Clock;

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
