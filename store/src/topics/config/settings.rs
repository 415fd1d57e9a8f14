//! Settings of topics: those of Kafka 4.4, their valid values, and their meaning here. Pure.
//!
//! - KAFKA-11 A setting that is accepted has its effect, or its value makes no difference to the
//!   records that clients write and read. All others are refused by name.
//!
//! Source: Kafka's documentation, "Topic Configs". `tests/clients/mirror_maker.py` compares names,
//! defaults and valid values with those of a real broker.

use std::collections::BTreeMap;
use std::str::FromStr;

use milonga_objects::directory::INTERNAL_PREFIX;

use crate::topics::config::cleanup_rules::{CompactionRules, RetentionLimits};
use crate::topics::config::setting_values::Support::{Harmless, Limited, Works};
use crate::topics::config::setting_values::ValueKind::{
    Boolean, GzipLevel, ListOf, Number, OneOf, Ratio, Replicas,
};
use crate::topics::config::setting_values::{INT, LONG, SettingRow, check_row, find_row, items};
pub use crate::topics::config::setting_values::{SettingChange, refuse};
use crate::topics::error::AdminError;
use crate::topics::records::batch::BatchLimits;

/// The setting that makes a topic a change feed: `map:NAME`, or `etcd:PREFIX`.
pub const CHANGES: &str = "milonga.changes";

/// The setting with which a change feed of etcd's keys takes records, each of which writes a key.
pub const WRITABLE: &str = "milonga.writable";
/// The setting that turns tiering on.
pub const TIERED: &str = "remote.storage.enable";
pub(crate) const WRITABLE_ROW: SettingRow = (WRITABLE, "false", Boolean, Works);

const UNLIMITED: &str = "9223372036854775807";
const WEEK_MS: &str = "604800000";
/// The highest `max.decompressed.message.bytes`, which stands for no limit.
const RECORD_BYTES_MAX: i64 = INT - 8;
const CODECS: &[&str] = &["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];

/// Name, default, valid values and support of each setting. `docs/kafka.md` says why the harmless
/// ones are so.
#[rustfmt::skip] // One row for each.
pub(crate) const SETTINGS: [SettingRow; 37] = [
    ("cleanup.policy", "delete", ListOf(&["compact", "delete"]), Works),
    ("compression.gzip.level", "-1", GzipLevel, Harmless),
    ("compression.lz4.level", "9", Number(1, 17), Harmless),
    ("compression.type", "producer", OneOf(CODECS), Harmless),
    ("compression.zstd.level", "3", Number(-131_072, 22), Harmless),
    ("delete.retention.ms", "86400000", Number(0, LONG), Works),
    ("errors.deadletterqueue.group.enable", "false", Boolean, Works),
    ("file.delete.delay.ms", "60000", Number(0, LONG), Harmless),
    ("flush.messages", UNLIMITED, Number(1, LONG), Harmless),
    ("flush.ms", UNLIMITED, Number(0, LONG), Harmless),
    ("follower.replication.throttled.replicas", "", Replicas, Harmless),
    ("index.interval.bytes", "4096", Number(0, INT), Harmless),
    ("leader.replication.throttled.replicas", "", Replicas, Harmless),
    ("local.retention.bytes", "-2", Number(-2, LONG), Works),
    ("local.retention.ms", "-2", Number(-2, LONG), Works),
    ("max.compaction.lag.ms", UNLIMITED, Number(1, LONG), Works),
    ("max.decompressed.message.bytes", "2147483639", Number(1, RECORD_BYTES_MAX), Works),
    ("max.message.bytes", "1048588", Number(0, INT),
        Limited(Number(0, 16 << 20), "a batch has at most 16 MiB")),
    ("message.timestamp.after.max.ms", "3600000", Number(0, LONG), Works),
    ("message.timestamp.before.max.ms", UNLIMITED, Number(0, LONG), Works),
    ("message.timestamp.type", "CreateTime", OneOf(&["CreateTime", "LogAppendTime"]), Works),
    ("min.cleanable.dirty.ratio", "0.5", Ratio, Works),
    ("min.compaction.lag.ms", "0", Number(0, LONG), Works),
    ("min.insync.replicas", "1", Number(1, INT), Works),
    ("preallocate", "false", Boolean, Harmless),
    ("remote.copy.lag.bytes", "-1", Number(-1, LONG), Harmless),
    ("remote.copy.lag.ms", "0", Number(-1, LONG), Harmless),
    ("remote.log.copy.disable", "false", Boolean, Works),
    ("remote.log.delete.on.disable", "false", Boolean, Works),
    ("remote.storage.enable", "false", Boolean, Works),
    ("retention.bytes", "-1", Number(i64::MIN, LONG), Works),
    ("retention.ms", WEEK_MS, Number(-1, LONG), Works),
    ("segment.bytes", "1073741824", Number(1 << 20, INT), Harmless),
    ("segment.index.bytes", "10485760", Number(4, INT), Harmless),
    ("segment.jitter.ms", "0", Number(0, LONG), Harmless),
    ("segment.ms", "604800000", Number(1, LONG), Harmless),
    ("unclean.leader.election.enable", "false", Boolean, Harmless),
];

/// The settings that were given to a topic, by name, as `apply_changes` returns them.
pub type TopicSettings = BTreeMap<String, String>;

/// True if a topic has tiering turned on.
pub fn is_tiered(settings: &TopicSettings) -> bool {
    is_set(settings, TIERED)
}

pub(crate) fn is_set(settings: &TopicSettings, name: &str) -> bool {
    settings.get(name).is_some_and(|value| value == "true")
}

/// The prefix of the keys that producers may write; `None` unless this is a writable change feed.
pub fn writable_prefix(settings: &TopicSettings) -> Option<&str> {
    let prefix = settings.get(CHANGES)?.strip_prefix("etcd:");
    prefix.filter(|_| is_writable(settings))
}

pub(crate) fn is_writable(settings: &TopicSettings) -> bool {
    settings.get(WRITABLE).is_some_and(|it| it == "true")
}

/// Names and defaults of all settings of Kafka.
pub(crate) fn defaults() -> impl Iterator<Item = (&'static str, &'static str)> {
    SETTINGS.iter().map(|(name, default, ..)| (*name, *default))
}

/// Retention of a topic. Without the policy `delete`, records stay however old they are.
pub fn retention_limits(settings: &TopicSettings) -> RetentionLimits {
    if !has_policy(settings, "delete") {
        return RetentionLimits::default();
    }
    RetentionLimits {
        age_ms: Some(number(settings, "retention.ms")).filter(|ms| *ms >= 0),
        bytes: number::<i64>(settings, "retention.bytes").try_into().ok(),
    }
}

/// True for the settings that [`retention_limits`] reads.
pub(crate) fn is_retention(name: &str) -> bool {
    ["cleanup.policy", "retention.ms", "retention.bytes"].contains(&name)
}

/// The rules of a compacted topic; `None` for other topics.
pub fn compaction_rules(settings: &TopicSettings) -> Option<CompactionRules> {
    has_policy(settings, "compact").then(|| CompactionRules {
        lag_min_ms: number(settings, "min.compaction.lag.ms"),
        lag_max_ms: number(settings, "max.compaction.lag.ms"),
        dirty_ratio_min: number(settings, "min.cleanable.dirty.ratio"),
        tombstones_kept_ms: number(settings, "delete.retention.ms"),
    })
}

/// True if records of a topic are removed by compaction alone.
pub fn is_only_compacted(settings: &TopicSettings) -> bool {
    has_policy(settings, "compact") && !has_policy(settings, "delete")
}

/// The demands of a topic on the batches of producers.
pub fn batch_limits(settings: &TopicSettings) -> BatchLimits {
    let limit = |name, unlimited| Some(number::<i64>(settings, name)).filter(|it| *it != unlimited);
    let record_bytes_max = limit("max.decompressed.message.bytes", RECORD_BYTES_MAX);
    let time_type = settings.get("message.timestamp.type");
    let sets_append_time = time_type.is_some_and(|it| it == "LogAppendTime");
    let time_limit = |name| limit(name, LONG).filter(|_| !sets_append_time);
    BatchLimits {
        needs_keys: has_policy(settings, "compact"),
        bytes_max: Some(number(settings, "max.message.bytes")),
        record_bytes_max: record_bytes_max.and_then(|bytes| bytes.try_into().ok()),
        before_max_ms: time_limit("message.timestamp.before.max.ms"),
        after_max_ms: time_limit("message.timestamp.after.max.ms"),
        sets_append_time,
    }
}

/// The copies that a batch needs before it is acknowledged with `acks=all`.
pub fn replicas_min(settings: &TopicSettings) -> u32 {
    number(settings, "min.insync.replicas")
}

/// Checks that share groups may write dead letters to a topic, and that it would keep them all.
pub(crate) fn check_takes_dead_letters(settings: &TopicSettings) -> Result<(), &'static str> {
    let enabled = settings.get("errors.deadletterqueue.group.enable");
    if enabled.is_none_or(|it| it != "true") {
        Err("needs errors.deadletterqueue.group.enable=true")
    } else if has_policy(settings, "compact") || settings.contains_key(CHANGES) {
        Err("is compacted or a change feed; name another")
    } else {
        Ok(())
    }
}

pub(crate) fn has_policy(settings: &TopicSettings, policy: &str) -> bool {
    let own = settings.get("cleanup.policy").map(String::as_str);
    items(own.unwrap_or_else(|| default_of(settings, "cleanup.policy"))).any(|it| it == policy)
}

pub(crate) fn number<T: FromStr>(settings: &TopicSettings, name: &str) -> T {
    let own = settings.get(name).and_then(|value| value.parse().ok());
    let value = own.or_else(|| default_of(settings, name).parse().ok());
    value.expect("the table has a number for it")
}

/// The value of a setting that a topic with these `settings` was not given.
///
/// A change feed keeps every change for Kafka's usual week, and then the last one of each key,
/// unless its own settings say how long records stay. It takes a value of any size that its source
/// does.
pub(crate) fn default_of(settings: &TopicSettings, name: &str) -> &'static str {
    let is_compacted_feed = || {
        settings.contains_key(CHANGES)
            && !settings.keys().any(|own| is_retention(own))
            && !is_tiered(settings)
    };
    match name {
        "cleanup.policy" if is_compacted_feed() => "compact",
        "min.compaction.lag.ms"
            if is_compacted_feed() && !settings.contains_key("max.compaction.lag.ms") =>
        {
            WEEK_MS
        }
        "max.message.bytes" if settings.contains_key(CHANGES) => "16777216",
        _ => {
            let found = defaults().find(|(known, _)| *known == name);
            found.expect("the table has the settings that are read").1
        }
    }
}

/// Checks one value, and returns it in the form in which Kafka shows it.
pub(crate) fn check_value(name: &str, value: &str) -> Result<String, AdminError> {
    if name == CHANGES {
        return check_source(value).map(|()| value.to_owned());
    }
    if name == WRITABLE {
        return check_row(WRITABLE_ROW, value);
    }

    let unknown = || refuse(name, "is not a setting of topics in Kafka 4.4; omit it");
    check_row(find_row(&SETTINGS, name).ok_or_else(unknown)?, value)
}

fn check_source(source: &str) -> Result<(), AdminError> {
    match source.split_once(':') {
        Some(("map", name)) if name.starts_with(INTERNAL_PREFIX) => {
            let why = "must be a user's map: names that begin with `milonga/` are reserved";
            Err(refuse(CHANGES, why))
        }
        Some(("etcd", prefix)) if prefix.ends_with('*') => {
            let why = format!(
                "takes a prefix, not a pattern; write `{}`",
                source.trim_end_matches('*')
            );
            Err(refuse(CHANGES, &why))
        }
        Some(("map" | "etcd", _)) => Ok(()),
        Some(_) | None => Err(refuse(CHANGES, "must be `map:NAME` or `etcd:PREFIX`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_decide_how_much_a_topic_keeps() {
        const WEEK_MS: i64 = 7 * 24 * 3_600_000;
        for (name, value, age_ms, bytes) in [
            ("retention.ms", "-1", None, None),
            ("retention.bytes", "5", Some(WEEK_MS), Some(5)),
            ("cleanup.policy", "compact", None, None),
            ("cleanup.policy", "compact, delete", Some(WEEK_MS), None),
        ] {
            let settings = [(name.to_owned(), check_value(name, value).unwrap())].into();
            assert_eq!(
                retention_limits(&settings),
                RetentionLimits { age_ms, bytes }
            );
            assert_eq!(
                compaction_rules(&settings).is_some(),
                name == "cleanup.policy"
            );
        }
    }

    /// Tools send back all that they were shown.
    #[test]
    fn every_default_is_accepted_as_it_is_shown() {
        for (name, default) in defaults() {
            assert_eq!(check_value(name, default).unwrap(), default);
        }
    }

    #[test]
    fn the_guide_lists_every_setting_under_its_support() {
        let guide = include_str!("../../../../docs/kafka.md");
        for (name, _, _, support) in SETTINGS {
            let title = match support {
                Works => "Settings that work",
                Limited(..) => "Settings with values that are refused",
                Harmless => "Settings that are harmless",
            };
            let section = guide.split("## ").find(|it| it.starts_with(title));
            assert!(section.unwrap().contains(&format!("`{name}`")), "{name}");
        }
    }
}
