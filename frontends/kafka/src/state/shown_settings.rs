//! Settings as admin tools see them: with their types, sources and descriptions. Pure.

use crate::protocol::messages::settings::{SOURCE_DEFAULT, SOURCE_TOPIC, TYPE_STRING};
use crate::state::settings::{CHANGES, TopicSettings, defaults, explain};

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

/// A setting with the value that applies.
pub(crate) struct ShownSetting {
    pub(crate) name: &'static str,
    pub(crate) value: String,
    /// One of the protocol's `SOURCE_` constants.
    pub(crate) source: i8,
    /// One of the protocol's `TYPE_` constants.
    pub(crate) value_type: i8,
    pub(crate) is_read_only: bool,
    /// Name, value and source of each setting that could apply. The first one does.
    pub(crate) synonyms: Vec<(&'static str, String, i8)>,
    pub(crate) documentation: String,
}

impl ShownSetting {
    /// A setting that no request can change.
    pub(crate) fn fixed(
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
pub(crate) fn show_topic(own: &TopicSettings) -> Vec<ShownSetting> {
    let show = |(name, default): (&'static str, &str)| {
        let given = own.get(name).map(|it| (name, it.clone(), SOURCE_TOPIC));
        let inherited = broker_name(name).map(|it| (it, default.to_owned(), SOURCE_DEFAULT));
        let (value_type, documentation) = explain(name);
        ShownSetting {
            name,
            value: own.get(name).map_or(default, String::as_str).to_owned(),
            source: given.as_ref().map_or(SOURCE_DEFAULT, |_| SOURCE_TOPIC),
            value_type,
            is_read_only: false,
            synonyms: given.into_iter().chain(inherited).collect(),
            documentation,
        }
    };
    let mut all: Vec<_> = defaults().map(show).collect();
    if let Some(source) = own.get(CHANGES).cloned() {
        let meaning = "The source whose changes this topic receives.";
        let shown = ShownSetting::fixed(CHANGES, source, SOURCE_TOPIC, TYPE_STRING, meaning);
        all.push(shown);
        all.sort_by_key(|it| it.name);
    }
    all
}

/// The defaults of topics, as settings of a broker.
pub(crate) fn show_topic_defaults() -> impl Iterator<Item = ShownSetting> {
    defaults().filter_map(|(name, default)| {
        let meaning = format!("The default of `{name}` for topics.");
        let (value_type, _) = explain(name);
        let value = default.to_owned();
        broker_name(name)
            .map(|name| ShownSetting::fixed(name, value, SOURCE_DEFAULT, value_type, &meaning))
    })
}

fn broker_name(name: &str) -> Option<&'static str> {
    let found = BROKER_NAMES.iter().find(|(known, _)| *known == name);
    found.map(|(_, broker_name)| *broker_name)
}
