//! Settings of groups: those of Kafka 4.4, their valid values, and their meaning here. Pure.
//!
//! Each works or is harmless (KAFKA-11). The ranges are those of a broker with default settings.
//!
//! Source: Kafka's documentation, "Group Configs".

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::LazyLock;
use std::time::Duration;

use regex_lite::Regex;

use crate::topics::config::setting_values::Support::{Harmless, Works};
use crate::topics::config::setting_values::ValueKind::{self, Boolean, Names, Number, OneOf, Text};
use crate::topics::config::setting_values::{
    INT, LONG, SettingChange, SettingRow, check_row, find_row, refuse,
};
use crate::topics::error::AdminError;

/// Bytes of a text value: those of the longest name of a topic in Kafka.
const TEXT_BYTES_MAX: usize = 249;

const ASSIGNMENT_INTERVALS: ValueKind = Number(0, 15_000);
const HEARTBEAT_INTERVALS: ValueKind = Number(5_000, 15_000);
const SESSION_TIMEOUTS: ValueKind = Number(45_000, 60_000);
const DEAD_LETTER_TOPICS: ValueKind = Text(
    |name| name.len() <= TEXT_BYTES_MAX && !name.starts_with("__"),
    "empty, or the name of a topic that does not begin with `__`",
);
const OFFSET_RESETS: ValueKind = Text(
    |text| text.len() <= TEXT_BYTES_MAX && text.parse::<OffsetReset>().is_ok(),
    "`earliest`, `latest`, or a time before now such as `by_duration:P1DT2H30M`",
);

/// `docs/kafka.md` says why the harmless ones are so.
#[rustfmt::skip] // One row for each.
pub(crate) const SETTINGS: [SettingRow; 27] = [
    ("consumer.assignment.interval.ms", "1000", ASSIGNMENT_INTERVALS, Harmless),
    ("consumer.assignor.offload.enable", "true", Boolean, Harmless),
    ("consumer.heartbeat.interval.ms", "5000", HEARTBEAT_INTERVALS, Works),
    ("consumer.session.timeout.ms", "45000", SESSION_TIMEOUTS, Works),
    ("errors.deadletterqueue.copy.record.enable", "false", Boolean, Works),
    ("errors.deadletterqueue.topic.name", "", DEAD_LETTER_TOPICS, Works),
    ("share.assignment.interval.ms", "1000", ASSIGNMENT_INTERVALS, Harmless),
    ("share.assignor.offload.enable", "true", Boolean, Harmless),
    ("share.auto.offset.reset", "latest", OFFSET_RESETS, Works),
    ("share.delivery.count.limit", "5", Number(2, 10), Works),
    ("share.heartbeat.interval.ms", "5000", HEARTBEAT_INTERVALS, Works),
    ("share.isolation.level", "read_uncommitted",
        OneOf(&["read_committed", "read_uncommitted"]), Works),
    ("share.partition.max.record.locks", "2000", Number(100, 4_000), Works),
    ("share.record.lock.duration.ms", "30000", Number(15_000, 60_000), Works),
    ("share.renew.acknowledge.enable", "true", Boolean, Works),
    ("share.session.timeout.ms", "45000", SESSION_TIMEOUTS, Works),
    ("streams.acceptable.recovery.lag", "10000", Number(0, LONG), Harmless),
    ("streams.assignment.interval.ms", "1000", ASSIGNMENT_INTERVALS, Harmless),
    ("streams.assignor.name", "sticky", OneOf(&["sticky"]), Harmless),
    ("streams.assignor.offload.enable", "true", Boolean, Harmless),
    ("streams.heartbeat.interval.ms", "5000", HEARTBEAT_INTERVALS, Harmless),
    ("streams.initial.rebalance.delay.ms", "3000", Number(0, INT), Harmless),
    ("streams.num.standby.replicas", "0", Number(0, 2), Harmless),
    ("streams.num.warmup.replicas", "2", Number(0, 20), Harmless),
    ("streams.rack.aware.assignment.tags", "", Names, Harmless),
    ("streams.session.timeout.ms", "45000", SESSION_TIMEOUTS, Harmless),
    ("streams.task.offset.interval.ms", "60000", Number(15_000, INT), Harmless),
];

/// The settings that Kafka calls internal. They are shown only if they were given.
pub(crate) const INTERNAL: [&str; 6] = [
    "consumer.assignor.offload.enable",
    "share.assignor.offload.enable",
    "streams.acceptable.recovery.lag",
    "streams.assignor.offload.enable",
    "streams.num.warmup.replicas",
    "streams.task.offset.interval.ms",
];

/// The settings that were given to a group, by name.
pub type GivenSettings = BTreeMap<String, String>;

/// The settings that apply to a group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupSettings {
    /// Time without a heartbeat after which a member of the `consumer` protocol is removed.
    pub session_timeout: Duration,
    /// Time between the heartbeats of such a member.
    pub heartbeat_interval: Duration,
    /// The settings that apply if it is a share group.
    pub share: ShareSettings,
}

/// The settings that apply to a share group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ShareSettings {
    /// Time without a heartbeat after which a member is removed.
    pub session_timeout: Duration,
    /// Time between the heartbeats of a member.
    pub heartbeat_interval: Duration,
    /// Time that a member has for acknowledging a record.
    pub lock_duration: Duration,
    /// The most deliveries that one record gets.
    pub delivery_limit: i16,
    /// Records of one partition that may be in flight.
    pub locks_max: usize,
    /// True if members may renew their locks.
    pub may_renew: bool,
    /// True if records of open transactions wait, and aborted ones are skipped.
    pub is_read_committed: bool,
    /// The place at which the group begins in a partition without an offset.
    pub offset_reset: OffsetReset,
    /// The topic for records that are given up, which need not exist.
    pub dead_letter_topic: Option<String>,
    /// True if a dead letter has the content of its record.
    pub copies_dead_records: bool,
}

/// The place at which a share group begins to read a partition.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OffsetReset {
    /// The oldest record that is kept.
    Earliest,
    /// The next record that is appended.
    Latest,
    /// The first record that is at most this old.
    ByDuration(Duration),
}

impl GroupSettings {
    /// Parses the `given` settings, and takes the defaults for all others.
    pub fn of(given: &GivenSettings) -> Self {
        let time = |name| Duration::from_millis(value(given, name));
        let text = |name| value::<String>(given, name);
        let dead_letter_topic = text("errors.deadletterqueue.topic.name");
        Self {
            session_timeout: time("consumer.session.timeout.ms"),
            heartbeat_interval: time("consumer.heartbeat.interval.ms"),
            share: ShareSettings {
                session_timeout: time("share.session.timeout.ms"),
                heartbeat_interval: time("share.heartbeat.interval.ms"),
                lock_duration: time("share.record.lock.duration.ms"),
                delivery_limit: value(given, "share.delivery.count.limit"),
                locks_max: value(given, "share.partition.max.record.locks"),
                may_renew: value(given, "share.renew.acknowledge.enable"),
                is_read_committed: text("share.isolation.level") == "read_committed",
                offset_reset: value(given, "share.auto.offset.reset"),
                dead_letter_topic: Some(dead_letter_topic).filter(|it| !it.is_empty()),
                copies_dead_records: value(given, "errors.deadletterqueue.copy.record.enable"),
            },
        }
    }
}

impl Default for GroupSettings {
    fn default() -> Self {
        Self::of(&GivenSettings::new())
    }
}

impl FromStr for OffsetReset {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "earliest" => Ok(Self::Earliest),
            "latest" => Ok(Self::Latest),
            _ => {
                let age = text.strip_prefix("by_duration:").and_then(parse_duration);
                age.map(Self::ByDuration).ok_or(())
            }
        }
    }
}

/// Checks changes of settings, and returns the values that differ afterwards. `None` stands for
/// the default. No range depends on another setting, so concurrent changes are valid together.
///
/// # Errors
/// [`AdminError`] names a setting that is unknown, or whose value is refused.
pub fn check_changes(
    given: &GivenSettings,
    changes: impl IntoIterator<Item = (String, SettingChange)>,
) -> Result<BTreeMap<String, Option<String>>, AdminError> {
    let mut changed = BTreeMap::new();
    for (name, change) in changes {
        let unknown = || refuse(&name, "is not a setting of groups in Kafka 4.4; omit it");
        let check = |it: String| check_row(find_row(&SETTINGS, &name).ok_or_else(unknown)?, &it);
        let before = given.get(&name).map(String::as_str);
        let after = change
            .applied_to(&SETTINGS, &name, before)?
            .map(check)
            .transpose()?;
        if after.as_deref() != before {
            changed.insert(name, after);
        }
    }
    Ok(changed)
}

fn value<T: FromStr>(given: &GivenSettings, name: &str) -> T {
    let own = given.get(name).and_then(|value| value.parse().ok());
    let value = own.or_else(|| find_row(&SETTINGS, name)?.1.parse().ok());
    value.expect("the table has a valid default for it")
}

/// Parses a duration of ISO 8601 in days, hours, minutes and seconds.
fn parse_duration(text: &str) -> Option<Duration> {
    static FORM: LazyLock<Regex> = LazyLock::new(|| {
        let form = r"(?i)^P(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)(?:[.,](\d{0,9}))?S)?)?$";
        Regex::new(form).expect("the expression is valid")
    });
    let parts = FORM
        .captures(text)
        .filter(|_| !text.ends_with(['P', 'p', 'T', 't']))?;

    let digits = |number| parts.get(number).map_or("0", |it| it.as_str());
    let mut total = Duration::from_nanos(format!("{:0<9}", digits(5)).parse().ok()?);
    for (number, unit_seconds) in (1..).zip([86_400, 3_600, 60, 1]) {
        let count = Duration::from_secs(digits(number).parse().ok()?);
        total = total.checked_add(count.checked_mul(unit_seconds)?)?;
    }
    i64::try_from(total.as_millis()).is_ok().then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, value: &str) -> Option<String> {
        let change = (name.to_owned(), SettingChange::Set(value.to_owned()));
        check_changes(&GivenSettings::new(), [change])
            .ok()?
            .remove(name)?
    }

    #[test]
    fn every_default_is_accepted_and_in_the_guide() {
        let guide = include_str!("../../../../docs/kafka.md");
        for (name, default, ..) in SETTINGS {
            assert_eq!(set(name, default).as_deref(), Some(default));
            assert!(
                name.starts_with("streams.") || guide.contains(name),
                "{name}"
            );
        }
        assert_eq!(GroupSettings::default().share.dead_letter_topic, None);
    }

    #[test]
    fn values_that_kafka_refuses_are_refused() {
        for (name, value) in [
            ("consumer.session.timeout.ms", "44999"),
            ("share.delivery.count.limit", "11"),
            ("share.auto.offset.reset", "none"),
            ("errors.deadletterqueue.topic.name", "__t"),
            ("retention.ms", "1"),
        ] {
            assert_eq!(set(name, value), None, "{name}");
        }
    }

    #[test]
    fn durations_are_those_of_iso_8601() {
        for (text, ms) in [("P1DT1H1M1.5S", 90_061_500), ("pt2m", 120_000), ("P0D", 0)] {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(ms)));
        }
        for text in [
            "",
            "P",
            "P1DT",
            "P1M",
            "PT-1S",
            "PT1S1H",
            "P99999999999999D",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
