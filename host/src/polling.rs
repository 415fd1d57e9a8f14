//! Pauses of background work that grow while there is nothing to do, so that an idle cluster costs
//! little.
//!
//! Use [`pause_while_quiet`] if this process learns of new work, and [`PollInterval`] if only a
//! round can find it.

use std::time::Duration;

use crate::Clock;
use crate::sync::watch;

/// The pause between rounds of polling. It doubles after each round that found nothing to do.
///
/// ```
/// # use std::time::Duration;
/// # use milonga_host::PollInterval;
/// let mut interval = PollInterval::new(Duration::from_secs(1));
/// let pauses = [false, false, false, true].map(|was_busy| {
///     interval.note_round(was_busy, Duration::from_secs(3));
///     interval.pause().as_secs()
/// });
/// assert_eq!(pauses, [2, 3, 3, 1]);
/// ```
#[derive(Clone, Debug)]
pub struct PollInterval {
    shortest: Duration,
    pause: Duration,
}

impl PollInterval {
    /// Begins with the pause `shortest`.
    pub fn new(shortest: Duration) -> Self {
        Self {
            shortest,
            pause: shortest,
        }
    }

    /// The pause before the next round.
    pub fn pause(&self) -> Duration {
        self.pause
    }

    /// Returns to the shortest pause after a busy round, and else doubles it up to `longest`.
    pub fn note_round(&mut self, was_busy: bool, longest: Duration) {
        let doubled = (self.pause * 2).min(longest).max(self.shortest);
        self.pause = if was_busy { self.shortest } else { doubled };
    }
}

/// Sleeps for `shortest`, and then until `activity` has changed since the last call, but for no
/// more than `longest` in all.
pub async fn pause_while_quiet(
    clock: &Clock,
    activity: &mut watch::Receiver<()>,
    shortest: Duration,
    longest: Duration,
) {
    clock.sleep(shortest).await;
    if longest > shortest {
        let rest = longest.saturating_sub(shortest);
        let _ = clock.within(rest, activity.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Activity during a round must not be lost, and constant activity must not cause a busy loop.
    #[tokio::test(start_paused = true)]
    async fn activity_ends_a_pause_but_not_before_the_shortest_time() {
        let clock = Clock::real();
        let seconds = Duration::from_secs;
        let (sender, mut activity) = watch::channel(());
        for (active_after, expected) in [(None, 9), (Some(0), 2), (Some(5), 5), (None, 9)] {
            let began = clock.now();
            let act = async {
                if let Some(after) = active_after {
                    clock.sleep(seconds(after)).await;
                    sender.send_replace(());
                }
            };
            let pause = pause_while_quiet(&clock, &mut activity, seconds(2), seconds(9));

            tokio::join!(biased; act, pause);

            assert_eq!(clock.now().since(began).as_secs(), expected);
        }
    }
}
