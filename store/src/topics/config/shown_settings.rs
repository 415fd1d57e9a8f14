//! Settings as admin tools see them: with their types, sources and descriptions. Pure.

use crate::topics::config::group_settings::{self, GivenSettings};
use crate::topics::config::setting_codes::{
    SOURCE_DEFAULT, SOURCE_GROUP, SOURCE_TOPIC, TYPE_STRING,
};
use crate::topics::config::setting_values::{SettingRow, explain_row};
use crate::topics::config::settings::{self, CHANGES, TopicSettings};

/// The settings of topics that have an effect, each with Kafka's name for its default at a broker.
#[rustfmt::skip] // One row for each.
const BROKER_NAMES: [(&str, &str); 12] = [
    ("cleanup.policy", "log.cleanup.policy"),
    ("delete.retention.ms", "log.cleaner.delete.retention.ms"),
    ("max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms"),
    ("max.message.bytes", "message.max.bytes"),
    ("message.timestamp.after.max.ms", "log.message.timestamp.after.max.ms"),
    ("message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms"),
    ("message.timestamp.type", "log.message.timestamp.type"),
    ("min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio"),
    ("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms"),
    ("min.insync.replicas", "min.insync.replicas"),
    ("retention.bytes", "log.retention.bytes"),
    ("retention.ms", "log.retention.ms"),
];

/// Settings of groups, each with Kafka's name for its default at a broker.
#[rustfmt::skip] // One row for each.
const BROKER_NAMES_OF_GROUPS: [(&str, &str); 7] = [
    ("consumer.heartbeat.interval.ms", "group.consumer.heartbeat.interval.ms"),
    ("consumer.session.timeout.ms", "group.consumer.session.timeout.ms"),
    ("share.delivery.count.limit", "group.share.delivery.count.limit"),
    ("share.heartbeat.interval.ms", "group.share.heartbeat.interval.ms"),
    ("share.partition.max.record.locks", "group.share.partition.max.record.locks"),
    ("share.record.lock.duration.ms", "group.share.record.lock.duration.ms"),
    ("share.session.timeout.ms", "group.share.session.timeout.ms"),
];

/// A setting with the value that applies.
pub struct ShownSetting {
    /// The name of the setting.
    pub name: &'static str,
    /// The value that was given, or else the default.
    pub value: String,
    /// One of the protocol's `SOURCE_` constants.
    pub source: i8,
    /// One of the protocol's `TYPE_` constants.
    pub value_type: i8,
    /// True if no request can change the setting.
    pub is_read_only: bool,
    /// Name, value and source of each setting that could apply. The first one does.
    pub synonyms: Vec<(&'static str, String, i8)>,
    /// A description for people.
    pub documentation: String,
}

impl ShownSetting {
    /// A setting that no request can change.
    pub fn fixed(
        name: &'static str,
        value: String,
        source: i8,
        value_type: i8,
        documentation: &str,
    ) -> Self {
        Self {
            name,
            synonyms: vec![(name, value.clone(), source)],
            value,
            source,
            value_type,
            is_read_only: true,
            documentation: documentation.to_owned(),
        }
    }
}

/// All settings of a topic that was given `own`, in the order of their names.
pub fn show_topic(own: &TopicSettings) -> Vec<ShownSetting> {
    let show = |row| show_own(row, own, SOURCE_TOPIC);
    let mut all = Vec::from(settings::SETTINGS.map(|(name, _, kind, support)| {
        show((name, settings::default_of(own, name), kind, support))
    }));
    if let Some(source) = own.get(CHANGES).cloned() {
        let meaning = "The source whose changes this topic receives.";
        let shown = ShownSetting::fixed(CHANGES, source, SOURCE_TOPIC, TYPE_STRING, meaning);
        all.push(shown);
        all.push(show(settings::WRITABLE_ROW));
        all.sort_by_key(|it| it.name);
    }
    all
}

/// All settings of a group that was given `own`, in the order of their names.
pub fn show_group(own: &GivenSettings) -> Vec<ShownSetting> {
    let is_shown = |name| own.contains_key(name) || !group_settings::INTERNAL.contains(&name);
    let rows = group_settings::SETTINGS
        .into_iter()
        .filter(|row| is_shown(row.0));
    rows.map(|row| show_own(row, own, SOURCE_GROUP)).collect()
}

/// The defaults of topics and groups, as settings of a broker.
pub fn show_defaults() -> impl Iterator<Item = ShownSetting> {
    let of_topics = settings::SETTINGS.iter().map(|row| (*row, "topics"));
    let of_groups = group_settings::SETTINGS.iter().map(|row| (*row, "groups"));
    of_topics.chain(of_groups).filter_map(|(row, subjects)| {
        let (name, default, ..) = row;
        let meaning = format!("The default of `{name}` for {subjects}.");
        let (value_type, _) = explain_row(row);
        let value = default.to_owned();
        broker_name(name)
            .map(|name| ShownSetting::fixed(name, value, SOURCE_DEFAULT, value_type, &meaning))
    })
}

/// A setting of a topic or a group. `source` is that of the values in `own`.
fn show_own(row: SettingRow, own: &GivenSettings, source: i8) -> ShownSetting {
    let (name, default, ..) = row;
    let given = own.get(name).map(|it| (name, it.clone(), source));
    let inherited = broker_name(name).map(|it| (it, default.to_owned(), SOURCE_DEFAULT));
    let (value_type, documentation) = explain_row(row);
    ShownSetting {
        name,
        value: own.get(name).map_or(default, String::as_str).to_owned(),
        source: given.as_ref().map_or(SOURCE_DEFAULT, |_| source),
        value_type,
        is_read_only: false,
        synonyms: given.into_iter().chain(inherited).collect(),
        documentation,
    }
}

fn broker_name(name: &str) -> Option<&'static str> {
    let mut all = BROKER_NAMES.iter().chain(&BROKER_NAMES_OF_GROUPS);
    let found = all.find(|(known, _)| *known == name);
    found.map(|(_, broker_name)| *broker_name)
}
