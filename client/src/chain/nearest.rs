//! The replicas of a chain that are nearest to this client: below the watermark each of them can
//! answer a read alone.
//!
//! Within a region they share the reads. A client that has a replica in its own region does not
//! read from other regions, and one that has a replica in its own process reads only that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use milonga_wire::{Identity, Layout, ServerEntry, ServerKind};

use crate::cluster::calls::Calls;

/// Least time between two measurements, and reads between two clock checks: a check costs as much
/// as the choice itself.
const MEASURED_EVERY: Duration = Duration::from_secs(1);
const READS: usize = 16;
/// A replica counts as near if its round trip is at most twice that of the nearest one, and this
/// much more.
const SAME_REGION: Duration = Duration::from_millis(2);

/// Time for which a replica is not asked after it failed, or could not answer, if others can.
const AVOIDED: Duration = Duration::from_secs(10);
/// The round trip time that is recorded for a replica while it is avoided.
const FAILED: Duration = Duration::MAX;

/// Round trip times, by unit.
pub(crate) type UnitRoundTrips = BTreeMap<Identity, Duration>;

/// The round trip times that this client knows.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips {
    /// True if some units are farther away than others, or have failed.
    are_uneven: AtomicBool,
    known: Mutex<KnownRoundTrips>,
}

#[derive(Debug, Default)]
struct KnownRoundTrips {
    measured: Option<Moment>,
    times: Arc<UnitRoundTrips>,
    failed: BTreeMap<Identity, Moment>,
}

impl RoundTrips {
    /// The present times of the units of `layout`, for read number `turn`. `None` if all are near.
    pub(crate) fn uneven(
        &self,
        turn: usize,
        clock: &Clock,
        calls: &Calls,
        layout: &Layout,
    ) -> Option<Arc<UnitRoundTrips>> {
        if turn.is_multiple_of(READS) {
            self.measure(clock.now(), calls, layout);
        }
        let are_uneven = self.are_uneven.load(Ordering::Relaxed);
        are_uneven.then(|| Arc::clone(&self.known.lock().times))
    }

    fn measure(&self, now: Moment, calls: &Calls, layout: &Layout) {
        let mut known = self.known.lock();
        if known
            .measured
            .is_some_and(|at| now.since(at) < MEASURED_EVERY)
        {
            return;
        }

        known.failed.retain(|_, at| now.since(*at) < AVOIDED);
        let units = layout.units.iter();
        let time = |unit| calls.round_trip(unit, ServerKind::LogUnit);
        let times = units.filter_map(|unit| Some((unit.identity, time(unit)?)));
        let failed = known.failed.keys().map(|unit| (*unit, FAILED));
        let times: UnitRoundTrips = times.chain(failed).collect();

        let farthest = times.values().max().copied().unwrap_or_default();
        let are_uneven = farthest > limit(times.values().copied());
        self.are_uneven.store(are_uneven, Ordering::Relaxed);
        known.times = Arc::new(times);
        known.measured = Some(now);
    }

    /// Notes that `unit` did not answer a read, or could not.
    pub(crate) fn avoid(&self, unit: &ServerEntry, now: Moment) {
        let mut known = self.known.lock();
        known.failed.insert(unit.identity, now);
        Arc::make_mut(&mut known.times).insert(unit.identity, FAILED);
        self.are_uneven.store(true, Ordering::Relaxed);
    }

    /// True if [`RoundTrips::avoid`] was lately called for `server`.
    pub(crate) fn is_avoided(&self, server: &ServerEntry, now: Moment) -> bool {
        let known = self.known.lock();
        (known.failed.get(&server.identity)).is_some_and(|at| now.since(*at) < AVOIDED)
    }
}

/// The longest round trip time of a near unit.
fn limit(times: impl Iterator<Item = Duration>) -> Duration {
    let nearest = times.filter(|time| *time < FAILED).min();
    if nearest.is_some_and(|time| time.is_zero()) {
        return Duration::ZERO;
    }
    nearest.unwrap_or_default() * 2 + SAME_REGION
}

/// True if `unit` runs in this process, and has not failed lately.
pub(crate) fn is_local(unit: &ServerEntry, times: Option<&UnitRoundTrips>) -> bool {
    times
        .and_then(|it| it.get(&unit.identity))
        .is_some_and(Duration::is_zero)
}

/// Selects the replica that answers read number `turn`: the near ones take turns. One without a
/// known time may be near. If all have failed, all take turns.
pub(crate) fn nearest<'a>(
    units: impl Iterator<Item = &'a ServerEntry> + Clone,
    times: &UnitRoundTrips,
    turn: usize,
) -> Option<&'a ServerEntry> {
    let time = |unit: &ServerEntry| times.get(&unit.identity).copied();
    let limit = limit(units.clone().filter_map(time));
    let is_near = |unit: &&ServerEntry| time(unit).is_none_or(|time| time <= limit);
    let near = units.clone().filter(is_near);
    match near.clone().count() {
        0 => units.clone().nth(turn % units.count().max(1)),
        count => near.clone().nth(turn % count),
    }
}
