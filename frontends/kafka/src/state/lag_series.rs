//! The series in which the lags of groups are exported. Pure.
//!
//! Clients choose the names and the number of groups. Beyond a limit, lags are summed up under the
//! label `(other)`: first the partitions of wide topics, then the groups that lag least. So the sum
//! of all series is always the whole lag.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_store::topics::traffic::OTHER_LABEL;

/// Characters of a group's name in a label. Groups with the same beginning share their series.
const GROUP_CHARS_MAX: usize = 255;

/// The number and the lag of each partition, by group and topic.
pub(crate) type GroupLags = BTreeMap<(Arc<str>, String), Vec<(i32, u64)>>;

/// The labels for group, topic and partition, and the lag.
pub(crate) type LagSeries = ([String; 3], u64);

/// The lag of one group in one topic.
pub(crate) fn total_lag(partitions: &[(i32, u64)]) -> u64 {
    partitions
        .iter()
        .fold(0, |sum, (_, lag)| sum.saturating_add(*lag))
}

/// Divides lags into at most `series_max` series, and one for the remaining groups.
pub(crate) fn series_of(lags: GroupLags, series_max: usize) -> Vec<LagSeries> {
    let mut series = vec![];
    let mut lags = Vec::from_iter(lags);
    if lags.len() > series_max {
        lags.sort_by_cached_key(|(_, partitions)| Reverse(total_lag(partitions)));
        let rest: Vec<_> = lags.drain(series_max..).flat_map(|it| it.1).collect();
        series.push(([OTHER_LABEL; 3].map(str::to_owned), total_lag(&rest)));
    }

    lags.sort_by_key(|(_, partitions)| partitions.len());
    let mut spare = series_max - lags.len();
    for ((group, topic), partitions) in lags {
        let labels = |partition| [label_of(&group), topic.clone(), partition];
        if let Some(left) = (spare + 1).checked_sub(partitions.len()) {
            spare = left;
            let each = partitions.iter();
            series.extend(each.map(|(number, lag)| (labels(number.to_string()), *lag)));
        } else {
            series.push((labels(OTHER_LABEL.to_owned()), total_lag(&partitions)));
        }
    }
    series
}

/// The exporter takes a backslash before a quote or a backslash for an escape, and would give two
/// groups the same label. It leaves doubled ones as they are.
fn label_of(group: &str) -> String {
    let shortened: String = group.chars().take(GROUP_CHARS_MAX).collect();
    shortened.replace('\\', r"\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Alerts sum up by group, and must stay right in a topic of 100,000 partitions.
    #[test]
    fn wide_topics_and_then_small_lags_are_summed_up() {
        let lags = GroupLags::from([
            (("a".into(), "wide".into()), vec![(0, 1), (1, 2), (2, 4)]),
            (("b".into(), "t".into()), vec![(0, 10), (1, 20)]),
            (("c".into(), "t".into()), vec![(0, 3)]),
        ]);
        let shown = |series_max| {
            let series = series_of(lags.clone(), series_max).into_iter();
            let lines = series.map(|(labels, lag)| format!("{} {lag}", labels.join(" ")));
            lines.collect::<Vec<_>>()
        };

        assert_eq!(shown(6).len(), 6);
        assert_eq!(
            shown(5),
            ["c t 0 3", "b t 0 10", "b t 1 20", "a wide (other) 7"]
        );
        assert_eq!(shown(1), ["(other) (other) (other) 10", "b t (other) 30"]);
    }
}
