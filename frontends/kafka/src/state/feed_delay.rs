//! The time by which a change feed is behind its source. Pure.
//!
//! Times are milliseconds since 1970, since the changes have theirs from the log.

/// Time for which a feed that waits for its source still shows its last delay. Otherwise a scrape
/// between two copies of a backlog, or between two failures, would find it up to date.
const HOLD_MS: u64 = 10_000;

/// The progress of one feed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedDelay {
    /// The topic may lack changes from this time on.
    behind_since_ms: u64,
    /// While the feed waits for its source: the start of that wait, and the delay at that time.
    waiting: Option<(u64, u64)>,
}

impl FeedDelay {
    /// A feed that begins to open its source.
    pub(crate) fn new(now_ms: u64) -> Self {
        Self {
            behind_since_ms: now_ms,
            waiting: None,
        }
    }

    /// The age of the oldest change that is being copied, or the duration of an outage.
    pub(crate) fn delay_ms(self, now_ms: u64) -> u64 {
        match self.waiting {
            None => now_ms.saturating_sub(self.behind_since_ms),
            Some(_) if self.is_up_to_date(now_ms) => 0,
            Some((_, delay_ms)) => delay_ms,
        }
    }

    /// Notes that the source is open. It may still fail at its first read.
    pub(crate) fn note_open(&mut self, now_ms: u64) {
        self.waiting = Some((now_ms, self.delay_ms(now_ms)));
    }

    /// Notes that the feed has changes to copy, or has failed. `oldest_ms` is the time of the first
    /// change, if that is known.
    pub(crate) fn note_behind(&mut self, now_ms: u64, oldest_ms: Option<u64>) {
        let fallen_behind = self.is_up_to_date(now_ms).then_some(now_ms);
        self.behind_since_ms = oldest_ms.or(fallen_behind).unwrap_or(self.behind_since_ms);
        self.waiting = None;
    }

    /// Notes that the topic has all changes that were read.
    pub(crate) fn note_copied(&mut self, now_ms: u64) {
        self.note_open(now_ms);
        self.behind_since_ms = now_ms;
    }

    fn is_up_to_date(self, now_ms: u64) -> bool {
        self.waiting
            .is_some_and(|(since_ms, _)| now_ms.saturating_sub(since_ms) >= HOLD_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An alert must neither miss a backlog nor fire for a source without changes.
    #[test]
    fn the_delay_grows_with_the_age_of_a_change_and_ends_after_its_copy() {
        let mut feed = FeedDelay::new(0);
        feed.note_open(1_000);
        assert_eq!(feed.delay_ms(100_000), 0);

        feed.note_behind(100_000, Some(99_000));
        assert_eq!(feed.delay_ms(160_000), 61_000);

        feed.note_copied(170_000);
        assert_eq!(feed.delay_ms(171_000), 71_000);
        assert_eq!(feed.delay_ms(170_000 + HOLD_MS), 0);
    }

    /// A feed that fails at each first read opens its source every few seconds.
    #[test]
    fn repeated_failures_count_from_the_first() {
        let mut feed = FeedDelay::new(0);
        feed.note_open(0);

        for now_ms in (100_000..200_000).step_by(2_000) {
            feed.note_behind(now_ms, None);
            feed.note_open(now_ms + 1_000);
        }

        assert_eq!(feed.delay_ms(200_000), 99_000);
    }
}
