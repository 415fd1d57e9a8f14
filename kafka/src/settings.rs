//! Settings of topics. Pure.

use std::collections::BTreeMap;

use milonga_objects::directory::INTERNAL_PREFIX;

use crate::error::KafkaError;
use crate::partition::RetentionLimits;

/// The setting that makes a topic a change feed: `map:NAME`, or `etcd:PREFIX`.
pub(crate) const CHANGES: &str = "milonga.changes";
/// Default of `retention.ms`, as in Kafka: seven days.
const RETENTION_MS: i64 = 7 * 24 * 60 * 60 * 1_000;

/// Default of `delete.retention.ms`, as in Kafka: a day.
const DELETE_RETENTION_MS: i64 = 24 * 60 * 60 * 1_000;

/// Settings of topics that have an effect, with their defaults.
pub(crate) const SETTINGS: [(&str, &str); 4] = [
    ("cleanup.policy", "delete"),
    ("delete.retention.ms", "86400000"),
    ("retention.bytes", "-1"),
    ("retention.ms", "604800000"),
];
/// Settings that clients may give, and that change nothing here.
const IGNORED_SETTINGS: [&str; 16] = [
    "compression.type",
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "index.interval.bytes",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "min.insync.replicas",
    "preallocate",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
    "unclean.leader.election.enable",
];

pub(crate) fn check_setting(name: &str, value: Option<&str>) -> Result<(), KafkaError> {
    explain_invalid(name, value).map_or(Ok(()), |_| Err(KafkaError::InvalidConfig))
}

/// The reason why a setting is refused, if it is. No value resets a setting.
pub(crate) fn explain_invalid(name: &str, value: Option<&str>) -> Option<String> {
    let value = value?;
    let (is_valid, expected) = match name {
        "cleanup.policy" => {
            let is_known = |policy: &str| matches!(policy.trim(), "compact" | "delete");
            (
                value.split(',').all(is_known),
                "`delete`, `compact`, or both",
            )
        }
        "retention.bytes" | "retention.ms" => (value.parse::<i64>().is_ok(), "a whole number"),
        // Here -1 would not stand for no limit, but for no time at all.
        "delete.retention.ms" => (value.parse::<i64>().is_ok_and(|ms| ms >= 0), "0 or more"),
        CHANGES
            if value
                .strip_prefix("map:")
                .is_some_and(|it| it.starts_with(INTERNAL_PREFIX)) =>
        {
            (
                false,
                "a user's map: names that begin with `milonga/` are reserved",
            )
        }
        CHANGES => {
            let is_known = matches!(value.split_once(':'), Some(("map" | "etcd", _)));
            (is_known, "`map:NAME` or `etcd:PREFIX`")
        }
        "message.timestamp.type" => (
            value == "CreateTime",
            "`CreateTime`: records keep the times of their producers",
        ),
        _ if IGNORED_SETTINGS.contains(&name) => return None,
        _ => return Some(format!("`{name:.100}` is not supported; omit it")),
    };
    (!is_valid).then(|| format!("`{name}` must be {expected}"))
}

fn number(settings: &BTreeMap<String, String>, name: &str) -> Option<i64> {
    let value = settings.get(name);
    value.and_then(|value| value.parse().ok())
}

/// Milliseconds for which a compacted topic keeps tombstones; `None` for other topics.
pub(crate) fn delete_retention_ms(settings: &BTreeMap<String, String>) -> Option<i64> {
    let policy = settings.get("cleanup.policy")?;
    let kept = number(settings, "delete.retention.ms").unwrap_or(DELETE_RETENTION_MS);
    policy.contains("compact").then_some(kept)
}

/// True if records of a topic are removed by compaction alone.
pub(crate) fn is_only_compacted(settings: &BTreeMap<String, String>) -> bool {
    let policy = settings.get("cleanup.policy");
    policy.is_some_and(|policy| !policy.contains("delete"))
}

/// Limits of a topic with these settings. A topic that is only compacted keeps the last record of
/// each key, however old.
pub(crate) fn limits(settings: &BTreeMap<String, String>) -> RetentionLimits {
    if is_only_compacted(settings) {
        return RetentionLimits::default();
    }
    let age_ms =
        Some(number(settings, "retention.ms").unwrap_or(RETENTION_MS)).filter(|ms| *ms >= 0);
    let bytes = number(settings, "retention.bytes").and_then(|bytes| u64::try_from(bytes).ok());
    RetentionLimits { age_ms, bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_decide_how_much_a_topic_keeps() {
        let kept = |settings: &[(&str, &str)]| {
            let settings = settings.iter();
            let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            let found = limits(&settings.map(owned).collect());
            (found.age_ms, found.bytes)
        };
        assert_eq!(kept(&[]), (Some(RETENTION_MS), None));
        assert_eq!(kept(&[("retention.ms", "-1")]), (None, None));
        assert_eq!(
            kept(&[("retention.bytes", "5")]),
            (Some(RETENTION_MS), Some(5))
        );
        assert_eq!(kept(&[("cleanup.policy", "compact")]), (None, None));
        let both = BTreeMap::from([("cleanup.policy".to_owned(), "compact,delete".to_owned())]);
        assert_eq!(delete_retention_ms(&both), Some(DELETE_RETENTION_MS));
        assert_eq!(delete_retention_ms(&BTreeMap::new()), None);
        for (name, value) in SETTINGS {
            assert_eq!(check_setting(name, Some(value)), Ok(()));
        }
        assert!(check_setting("cleanup.policy", Some("compact, delete")).is_ok());
        assert!(check_setting("retention.ms", Some("soon")).is_err());
        assert!(check_setting("delete.retention.ms", Some("-1")).is_err());
        assert!(check_setting("rétention", Some("1")).is_err());
        assert!(check_setting("message.timestamp.type", Some("LogAppendTime")).is_err());
    }
}
