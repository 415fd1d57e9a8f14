//! The round trip that the timeouts of a connection follow (QUIC-9). Pure.
//!
//! QUIC's average includes each stall of either end, and forgets it only with further packets. On a
//! rarely used connection it would delay the verdict on the next failure by seconds.

use std::time::Duration;

use crate::Moment;

/// Time for which an average counts after it has grown. That of a busy path keeps rising and
/// falling, while after a stall it only falls.
const DELAY_COUNTS_FOR: Duration = Duration::from_millis(500);

/// The measurements of one connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrip {
    average: Duration,
    shortest: Duration,
    grown_at: Moment,
}

impl RoundTrip {
    pub(super) fn new(now: Moment, path: &quinn::PathStats) -> Self {
        Self {
            average: path.rtt,
            shortest: path.min_rtt,
            grown_at: now,
        }
    }

    /// Notes QUIC's measurements at `now`.
    pub(super) fn observe(&mut self, now: Moment, path: &quinn::PathStats) {
        let has_grown = path.rtt > self.average;
        *self = Self::new(if has_grown { now } else { self.grown_at }, path);
    }

    /// The average while the path is busy, and otherwise its distance.
    pub(super) fn at(&self, now: Moment) -> Duration {
        if now.since(self.grown_at) < DELAY_COUNTS_FOR {
            self.average
        } else {
            self.shortest
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Clock;

    #[test]
    fn a_delay_counts_only_while_it_keeps_growing() {
        let ms = Duration::from_millis;
        let start = Clock::real().now();
        let path = |average| {
            let mut path = quinn::PathStats::default();
            (path.rtt, path.min_rtt) = (ms(average), ms(40));
            path
        };
        let mut round_trip = RoundTrip::new(start, &path(40));

        for (now, average, expected) in [
            (1_000, 900, 900),
            (1_400, 800, 800),
            (1_500, 700, 40),
            (1_600, 700, 40),
            (1_700, 710, 710),
            (2_100, 690, 690),
        ] {
            let now = start.plus(ms(now));
            round_trip.observe(now, &path(average));
            assert_eq!(round_trip.at(now), ms(expected), "at {average}");
        }
    }
}
