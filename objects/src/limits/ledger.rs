//! Estimates of what users have of one thing in the log: the last measurement, and all that this
//! process has admitted since. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::Moment;

use super::kinds::{Limit, LimitValue, Room};

/// A process measures again once it has spent this fraction of the room (LIMIT-2).
const SPENT_DIVISOR: u64 = 8;
/// Time after which recent updates count half. Snapshots and trims take about a minute.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// The answer to a request, as far as the estimates tell.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Judgement {
    /// A measurement that is needed has never been made.
    Unknown,
    /// The request fits, by measurements that began at or after `measured`. If `is_spent`, so much
    /// was admitted since then that other processes may have taken the rest.
    Fits { measured: Moment, is_spent: bool },
    /// The request does not fit.
    Exceeds { used: u64, allowed: u64 },
}

/// The beginning of a measurement. It finds all writes that had ended by then.
#[derive(Clone, Copy, Debug)]
pub(super) struct MeasurementStart {
    at: Moment,
    ended: u64,
}

/// Sums of all amounts so far, and the last measurement.
struct Tally<T> {
    admitted: u64,
    ended: u64,
    measured: Option<(T, MeasurementStart)>,
}

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self {
            admitted: 0,
            ended: 0,
            measured: None,
        }
    }
}

#[derive(Default)]
struct UserTally {
    tally: Tally<u64>,
    /// The recent amounts, as they counted at a moment.
    recent: Option<(u64, Moment)>,
}

impl UserTally {
    fn recent_at(&self, now: Moment) -> (u64, Moment) {
        let (amount, at) = self.recent.unwrap_or((0, now));
        let periods = (now.since(at).as_secs() / HALF_LIFE.as_secs()) as u32;
        let left = amount.checked_shr(periods).unwrap_or(0);
        (left, at.plus(HALF_LIFE * periods))
    }
}

pub(super) struct Ledger {
    limit: Limit,
    all: Tally<Room>,
    users: BTreeMap<Arc<str>, UserTally>,
}

impl Ledger {
    pub(super) fn new(limit: Limit) -> Self {
        Self {
            limit,
            all: Tally::default(),
            users: BTreeMap::new(),
        }
    }

    /// Judges a request of `user` for `amount` more.
    pub(super) fn judge(
        &self,
        (user, value): (&str, LimitValue),
        amount: u64,
        now: Moment,
    ) -> Judgement {
        let Some(((measured_room, start), room)) = self.all.measured.zip(self.room()) else {
            return Judgement::Unknown;
        };
        let is_spent = self.all.ended - start.ended > measured_room.free / SPENT_DIVISOR;
        if self.fits_any_user(value, amount) {
            return Judgement::Fits {
                measured: start.at,
                is_spent,
            };
        }

        let own = self.users.get(user);
        let Some((own, (measured, own_start))) = own.and_then(|it| Some((it, it.tally.measured?)))
        else {
            return Judgement::Unknown;
        };
        let used = self.used_by(user, now);
        let allowed = value.allowed(used, room).unwrap_or(u64::MAX);
        if used.saturating_add(amount) > allowed {
            return Judgement::Exceeds { used, allowed };
        }

        let spent = own.tally.ended - own_start.ended;
        Judgement::Fits {
            measured: start.at.min(own_start.at),
            is_spent: is_spent || spent > allowed.saturating_sub(measured) / SPENT_DIVISOR,
        }
    }

    /// True if the request would fit even for a user that had all that is in use. Then its own use
    /// need not be measured, which is the costly part.
    pub(super) fn fits_any_user(&self, value: LimitValue, amount: u64) -> bool {
        let fits =
            |room: Room| value.allowed(room.used, room) >= Some(room.used.saturating_add(amount));
        value == LimitValue::FairShare && self.room().is_some_and(fits)
    }

    pub(super) fn room(&self) -> Option<Room> {
        let (room, start) = self.all.measured?;
        let unmeasured = self.all.admitted - start.ended;
        Some(Room {
            used: room.used.saturating_add(unmeasured),
            free: room.free.saturating_sub(unmeasured),
        })
    }

    pub(super) fn used_by(&self, user: &str, now: Moment) -> u64 {
        let Some(own) = self.users.get(user) else {
            return 0;
        };
        if self.limit == Limit::UpdateBytes {
            return own.recent_at(now).0;
        }

        let measured = own.tally.measured;
        let (amount, ended) = measured.map_or((0, 0), |(amount, start)| (amount, start.ended));
        amount.saturating_add(own.tally.admitted - ended)
    }

    /// The part of [`Ledger::used_by`] that the last measurement may have found as well.
    pub(super) fn unmeasured_of(&self, user: &str) -> u64 {
        let own = self
            .users
            .get(user)
            .filter(|_| self.limit != Limit::UpdateBytes);
        let unmeasured = own.and_then(|it| Some(it.tally.admitted - it.tally.measured?.1.ended));
        unmeasured.unwrap_or(0)
    }

    pub(super) fn admit(&mut self, user: &Arc<str>, amount: u64, now: Moment) {
        self.all.admitted += amount;
        let own = self.users.entry(Arc::clone(user)).or_default();
        own.tally.admitted += amount;
        let (recent, at) = own.recent_at(now);
        own.recent = Some((recent + amount, at));
    }

    /// Notes that an admitted write is in the log, or has failed.
    pub(super) fn end(&mut self, user: &str, amount: u64) {
        self.all.ended += amount;
        if let Some(own) = self.users.get_mut(user) {
            own.tally.ended += amount;
        }
    }

    /// The start of a measurement of one user, or for `None` of the room. Returns `None` if the
    /// last one began after `arrived`.
    pub(super) fn begin_measurement(
        &self,
        user: Option<&str>,
        arrived: Moment,
        now: Moment,
    ) -> Option<MeasurementStart> {
        let (ended, last) = match user.map(|name| self.users.get(name)) {
            None => (self.all.ended, self.all.measured.map(|it| it.1)),
            Some(Some(UserTally { tally, .. })) => (tally.ended, tally.measured.map(|it| it.1)),
            Some(None) => (0, None),
        };
        let is_current = last.is_some_and(|it| it.at > arrived);
        (!is_current).then_some(MeasurementStart { at: now, ended })
    }

    pub(super) fn note_room(&mut self, room: Room, start: MeasurementStart) {
        self.all.measured = Some((room, start));
    }

    pub(super) fn note_use(&mut self, user: &Arc<str>, used: u64, start: MeasurementStart) {
        let own = self.users.entry(Arc::clone(user)).or_default();
        own.tally.measured = Some((used, start));
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::Clock;

    use super::*;

    const FAIR: (&str, LimitValue) = ("ann", LimitValue::FairShare);

    fn measure(ledger: &mut Ledger, room: Room, own: Option<u64>, now: Moment) {
        let start = ledger.begin_measurement(None, now, now).unwrap();
        ledger.note_room(room, start);
        if let Some(own) = own {
            let start = ledger.begin_measurement(Some("ann"), now, now).unwrap();
            ledger.note_use(&"ann".into(), own, start);
        }
    }

    fn fits(measured: Moment, is_spent: bool) -> Judgement {
        Judgement::Fits { measured, is_spent }
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_is_measured_only_once_the_whole_is_three_quarters_full() {
        let now = Clock::simulated(0, 0).now();
        let mut ledger = Ledger::new(Limit::StoredBytes);
        assert_eq!(ledger.judge(FAIR, 1, now), Judgement::Unknown);

        measure(&mut ledger, Room::within(1_000, 700), None, now);

        assert_eq!(ledger.judge(FAIR, 50, now), fits(now, false));
        assert_eq!(ledger.judge(FAIR, 51, now), Judgement::Unknown);
        let with_amount = ("ann", LimitValue::Amount(900));
        assert_eq!(ledger.judge(with_amount, 1, now), Judgement::Unknown);
    }

    /// LIMIT-2.
    #[tokio::test(start_paused = true)]
    async fn a_write_counts_until_a_measurement_begins_after_its_end() {
        let now = Clock::simulated(0, 0).now();
        let mut ledger = Ledger::new(Limit::StoredBytes);
        let room = Room::within(1_000, 0);
        ledger.admit(&"ann".into(), 700, now);

        measure(&mut ledger, room, Some(0), now);
        let in_flight = ledger.judge(FAIR, 100, now);
        ledger.end("ann", 700);
        let ended = ledger.judge(FAIR, 10, now);
        measure(&mut ledger, room, Some(0), now);

        let (used, allowed) = (700, 750);
        assert_eq!(in_flight, Judgement::Exceeds { used, allowed });
        assert_eq!(ended, fits(now, true));
        assert_eq!(ledger.judge(FAIR, 750, now), fits(now, false));
    }

    #[tokio::test(start_paused = true)]
    async fn updates_fade_however_often_a_user_sends_more() {
        let began = Clock::simulated(0, 0).now();
        let mut ledger = Ledger::new(Limit::UpdateBytes);
        ledger.admit(&"ann".into(), 1_000, began);

        for seconds in 1..130 {
            ledger.admit(&"ann".into(), 0, began.plus(Duration::from_secs(seconds)));
        }

        assert_eq!(ledger.used_by("ann", began.plus(HALF_LIFE * 2)), 250);
        assert_eq!(ledger.used_by("ann", began.plus(HALF_LIFE * 99)), 0);
    }
}
