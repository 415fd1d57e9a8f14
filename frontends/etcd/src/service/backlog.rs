//! Refuses calls early that a backlog would delay beyond their deadlines.
//!
//! Under overload, a queue makes every call wait until its client has given up, so none is in time.
//!
//! The longer part of that queue may be at the client, where only its cancellations show it. It
//! drains only while the front end spends its time on reading, so those make it refuse far more.
//!
//! - ETCD-19 A call is refused for overload only if it has a deadline, and the calls of its method
//!   that wait already will take two thirds of that time; or an eighth, while clients give up.
//!   The rate is measured during that backlog, without the time in which the log has stopped.

use std::time::Duration;

use axum::http::HeaderMap;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use milonga_store::keys::error::EtcdError;

/// Waiting calls from which on there is a backlog.
const WAITING_MIN: u32 = 32;
/// Time without a backlog after which the last one is forgotten.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);
/// The longest time between two answers that counts as work.
const GAP_MAX: Duration = Duration::from_millis(100);
/// The time of work that gives a rate, and that after which older work counts half.
const MEASURED_MIN: Duration = Duration::from_millis(300);
const MEASURED_MAX: Duration = Duration::from_secs(2);

/// The calls of one method that wait for their answers.
pub(super) struct Backlog {
    forecast: Mutex<WaitForecast>,
    clock: Clock,
}

/// A call that counts in a [`Backlog`] until it is dropped.
pub(super) struct WaitingCall<'a> {
    backlog: &'a Backlog,
    /// Set this unless its client has given it up.
    pub(super) is_answered: bool,
}

impl Backlog {
    pub(super) fn new(clock: &Clock) -> Self {
        Self {
            forecast: Mutex::default(),
            clock: clock.clone(),
        }
    }

    /// Counts a call that has arrived `now`, and whose client waits for `timeout`.
    ///
    /// # Errors
    /// [`EtcdError::TooManyRequests`] (ETCD-19).
    pub(super) fn enter(
        &self,
        now: Moment,
        timeout: Option<Duration>,
    ) -> Result<WaitingCall<'_>, EtcdError> {
        if !self.forecast.lock().admit(now, timeout) {
            return Err(EtcdError::TooManyRequests);
        }
        Ok(WaitingCall {
            backlog: self,
            is_answered: false,
        })
    }
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        let Backlog { forecast, clock } = self.backlog;
        forecast.lock().leave(clock.now(), self.is_answered);
    }
}

/// The number of waiting calls, and the rate at which they are answered. Pure.
#[derive(Debug, Default)]
struct WaitForecast {
    waiting: u32,
    /// The last time at which a call was answered during a backlog.
    answered_at: Option<Moment>,
    /// The answers during that backlog, and the time that they took.
    answers: u32,
    worked: Duration,
    /// The last time at which a client gave up a call, although others were answered.
    missed_at: Option<Moment>,
}

impl WaitForecast {
    fn admit(&mut self, now: Moment, timeout: Option<Duration>) -> bool {
        let is_over = |at: Moment| now.since(at) >= REMEMBERED_FOR;
        if self.answered_at.is_some_and(is_over) {
            *self = Self {
                waiting: self.waiting,
                ..Self::default()
            };
        }

        let is_late = |timeout: Duration| {
            // The calls that were sent before that one have ended within their own time.
            let allowed = if self.missed_at.is_some_and(|at| now.since(at) < timeout) {
                timeout / 8
            } else {
                timeout / 3 * 2
            };
            self.worked * self.waiting > allowed.saturating_mul(self.answers)
        };
        let is_refused = self.waiting >= WAITING_MIN
            && self.worked >= MEASURED_MIN
            && timeout.is_some_and(is_late);
        self.waiting += u32::from(!is_refused);
        !is_refused
    }

    fn leave(&mut self, now: Moment, is_answered: bool) {
        let has_backlog = self.waiting >= WAITING_MIN;
        self.waiting -= 1;
        if !has_backlog {
            return;
        }
        if !is_answered {
            let is_working = self.answered_at.is_some_and(|at| now.since(at) < GAP_MAX);
            if is_working && self.worked >= MEASURED_MIN {
                self.missed_at = Some(now);
            }
            return;
        }

        if let Some(last) = self.answered_at.replace(now) {
            self.answers += 1;
            self.worked += now.since(last).min(GAP_MAX);
        }
        if self.worked >= MEASURED_MAX {
            (self.answers, self.worked) = (self.answers / 2, self.worked / 2);
        }
    }
}

/// The time for which a client of gRPC waits: up to eight digits, and a letter for their unit.
pub(super) fn timeout_in(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * count.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Option<Duration> = Some(Duration::from_secs(1));
    const MS: Duration = Duration::from_millis(1);

    /// Answers `count` calls, one after each `gap`.
    fn answer(forecast: &mut WaitForecast, now: &mut Moment, count: u32, gap: Duration) {
        for _ in 0..count {
            *now = now.plus(gap);
            forecast.leave(*now, true);
        }
    }

    /// A forecast after a burst of 2,000 calls, of which 1,000 were answered in a second.
    fn with_backlog() -> (WaitForecast, Moment) {
        let (mut forecast, mut now) = (WaitForecast::default(), Clock::real().now());
        assert!((0..2_000).all(|_| forecast.admit(now, SECOND)));
        answer(&mut forecast, &mut now, 1_000, MS);
        (forecast, now)
    }

    #[test]
    fn only_calls_that_would_be_late_are_refused() {
        let (mut forecast, mut now) = with_backlog();

        assert!(!forecast.admit(now, SECOND));
        assert!(forecast.admit(now, Some(Duration::from_secs(2))));
        assert!(forecast.admit(now, None));
        answer(&mut forecast, &mut now, 400, MS);
        assert!(forecast.admit(now, SECOND));
    }

    #[test]
    fn a_call_that_is_given_up_shortens_the_backlog() {
        let (mut forecast, mut now) = with_backlog();
        answer(&mut forecast, &mut now, 500, MS);

        forecast.leave(now, false);

        assert!(!forecast.admit(now, SECOND));
        answer(&mut forecast, &mut now, 400, MS);
        assert!(forecast.admit(now, SECOND));
    }

    /// Regression: one such call kept a busy port at its strict limit.
    #[test]
    fn a_call_that_was_given_up_counts_only_for_the_time_of_a_deadline() {
        let (mut forecast, mut now) = with_backlog();
        answer(&mut forecast, &mut now, 500, MS);
        forecast.leave(now, false);

        for _ in 0..1_000 {
            forecast.admit(now, None);
            answer(&mut forecast, &mut now, 1, MS);
        }

        assert!(forecast.admit(now, SECOND));
    }

    #[test]
    fn a_stop_of_the_log_causes_no_refusals() {
        let (mut forecast, mut now) = with_backlog();
        answer(&mut forecast, &mut now, 500, MS);

        now = now.plus(900 * MS);
        forecast.leave(now, false);
        answer(&mut forecast, &mut now, 1, MS);

        assert!(forecast.admit(now, SECOND));
    }

    /// The next burst may meet a cluster that is much faster.
    #[test]
    fn the_rate_is_forgotten_after_its_backlog() {
        let (mut forecast, mut now) = with_backlog();
        answer(&mut forecast, &mut now, 1_000, MS);

        now = now.plus(REMEMBERED_FOR);

        assert!((0..5_000).all(|_| forecast.admit(now, SECOND)));
    }

    #[test]
    fn timeouts_are_read_as_grpc_writes_them() {
        for (text, expected) in [
            ("1999871u", Some(Duration::from_micros(1_999_871))),
            ("99999999H", Some(Duration::from_hours(99_999_999))),
            ("5S", Some(Duration::from_secs(5))),
            ("5", None),
            ("-5S", None),
            ("", None),
        ] {
            let header = ("grpc-timeout".parse().unwrap(), text.parse().unwrap());
            assert_eq!(timeout_in(&HeaderMap::from_iter([header])), expected);
        }
    }
}
