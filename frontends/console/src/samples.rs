//! The measurements of the last hour, for plots. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use serde::Serialize;

const SPAN_MAX: Duration = Duration::from_secs(3_600);
const SAMPLES_MAX: usize = 3_600;
/// Intervals into which a plot divides its span.
const INTERVALS: u64 = 150;

/// The measurements of one observation. A value is `None` if there was nothing to measure.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
pub(crate) struct ClusterSample {
    pub(crate) at_ms: u64,
    /// Positions issued per second.
    pub(crate) appends: Option<u64>,
    /// Reads that the log units answered per second.
    pub(crate) reads: Option<u64>,
    /// Mean time of a commit, at the log unit where that is longest.
    pub(crate) commit_us: Option<u64>,
    /// Mean time in which the layout servers confirm the end to the sequencer.
    pub(crate) confirm_us: Option<u64>,
    /// The data of all log units that answer, with all copies.
    pub(crate) stored_bytes: Option<u64>,
    /// Free space of the log unit that has least.
    pub(crate) free_bytes: Option<u64>,
}

/// Samples in the order of their times.
#[derive(Default)]
pub(crate) struct SampleHistory(VecDeque<ClusterSample>);

impl SampleHistory {
    pub(crate) fn push(&mut self, sample: ClusterSample) {
        // The wall clock may have been set back.
        self.0
            .truncate(self.0.partition_point(|it| it.at_ms < sample.at_ms));
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// The means of equal intervals in the last `span`, oldest first.
    pub(crate) fn summarise(&self, span: Duration) -> Vec<ClusterSample> {
        let span_ms = span.min(SPAN_MAX).as_secs() * 1_000;
        let start_ms = self
            .0
            .back()
            .map_or(0, |it| it.at_ms.saturating_sub(span_ms));
        let interval_ms = (span_ms / INTERVALS).max(1);
        let recent: Vec<_> = self
            .0
            .iter()
            .filter(|it| it.at_ms >= start_ms)
            .copied()
            .collect();
        recent
            .chunk_by(|a, b| a.at_ms / interval_ms == b.at_ms / interval_ms)
            .map(average)
            .collect()
    }
}

fn average(samples: &[ClusterSample]) -> ClusterSample {
    let mean = |value: fn(&ClusterSample) -> Option<u64>| {
        let values = samples.iter().filter_map(value);
        let sum = values.clone().fold(0, u64::saturating_add);
        let count = values.count() as u64;
        sum.saturating_add(count / 2).checked_div(count)
    };
    ClusterSample {
        at_ms: samples.last().map_or(0, |it| it.at_ms),
        appends: mean(|it| it.appends),
        reads: mean(|it| it.reads),
        commit_us: mean(|it| it.commit_us),
        confirm_us: mean(|it| it.confirm_us),
        stored_bytes: mean(|it| it.stored_bytes),
        free_bytes: mean(|it| it.free_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A second without a commit has no latency, which is not a latency of zero.
    #[test]
    fn the_history_is_bounded_and_its_means_skip_missing_values() {
        let mut history = SampleHistory::default();
        for second in 0..7_200 {
            history.push(ClusterSample {
                at_ms: second * 1_000,
                commit_us: (second % 2 == 0).then_some(500),
                ..ClusterSample::default()
            });
        }

        let points = history.summarise(Duration::MAX);

        assert_eq!(history.0.len(), SAMPLES_MAX);
        assert_eq!(points.len() as u64, INTERVALS);
        assert!(
            points
                .iter()
                .all(|it| it.commit_us == Some(500) && it.reads.is_none())
        );
    }
}
