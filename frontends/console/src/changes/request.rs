//! The changes that a page can ask for, with their grants and their words for the audit log. Pure.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use milonga_frontend_server::login::Rights;
use milonga_objects::users::Operation::{AlterConfigs, Create, Read, Write};
use milonga_objects::users::ResourceKind::{Group, Topic};
use milonga_objects::users::{Operation, Resource, ResourceKind};
use milonga_store::feeds::may_read_source;
use milonga_store::namespace::OffsetChoice;
use milonga_store::topics::config::settings::CHANGES;
use milonga_store::{StoreTransaction, TopicRecord};
use serde::Deserialize;

use super::error::ChangeError;

/// Characters of a description. A viewer who is refused chooses the names in it.
const DESCRIPTION_CHARS_MAX: usize = 4_096;

/// The body of a request.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum ChangeRequest {
    Topic {
        namespace: String,
        name: String,
        change: TopicChange,
    },
    Key(KeyChange),
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum TopicChange {
    SendRecord(NewRecord),
    CreateTopic {
        partitions: i32,
        settings: BTreeMap<String, String>,
    },
    /// Without a value, the setting gets its default.
    SetSetting {
        name: String,
        value: Option<String>,
    },
    /// Without a partition, it moves the offsets in all.
    ResetGroup {
        group: String,
        partition: Option<i32>,
        to: ResetTarget,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewRecord {
    pub(super) partition: Option<i32>,
    key: Option<String>,
    value: Option<String>,
    headers: Vec<(String, String)>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ResetTarget {
    Start,
    End,
    Offset(u64),
    TimeMs(i64),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyChange {
    pub(super) keyspace: String,
    #[serde(rename = "key_base64", deserialize_with = "from_base64")]
    key: Vec<u8>,
    /// A null deletes the key. Leaving it out is an error.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    /// The revision that the viewer has seen; 0 for a new key. It is text in all answers.
    #[serde(deserialize_with = "from_text")]
    revision: i64,
}

impl ChangeRequest {
    pub(super) fn describe(&self) -> String {
        let whole = match self {
            Self::Topic {
                namespace,
                name,
                change,
            } => change.describe(&format!("{namespace:.300}/{name:.300}")),
            Self::Key(KeyChange {
                keyspace,
                key,
                value,
                ..
            }) => {
                let verb = if value.is_some() { "put" } else { "delete" };
                format!(
                    "{verb} key {:.2000} in keyspace {keyspace}",
                    key.escape_ascii().to_string()
                )
            }
        };
        whole.chars().take(DESCRIPTION_CHARS_MAX).collect()
    }
}

impl TopicChange {
    /// Checks the grants as Kafka's front ends do. For new settings, also call [`check_source`].
    pub(super) fn check_rights(&self, topic: &str, rights: &Rights) -> Result<(), ChangeError> {
        let require = |operation: Operation, kind: ResourceKind, name: &str, words: &str| {
            let is_allowed = rights.allows(operation, Resource::named(kind, name));
            is_allowed
                .then_some(())
                .ok_or_else(|| ChangeError::denied(format_args!("{words} `{name:.300}`")))
        };

        match self {
            Self::SendRecord(_) => require(Write, Topic, topic, "write to the topic"),
            Self::CreateTopic { settings, .. } => {
                if !rights.allows(Create, Resource::CLUSTER) {
                    require(Create, Topic, topic, "create the topic")?;
                }
                check_source(settings, rights)
            }
            Self::SetSetting { .. } => {
                require(AlterConfigs, Topic, topic, "change the settings of")
            }
            Self::ResetGroup { group, .. } => {
                require(Read, Group, group, "consume in the group")?;
                require(Read, Topic, topic, "read the topic")
            }
        }
    }

    fn describe(&self, topic: &str) -> String {
        match self {
            Self::SendRecord(_) => format!("send a record to topic {topic}"),
            Self::CreateTopic {
                partitions,
                settings,
            } => format!("create topic {topic} with partitions={partitions} and {settings:?}"),
            Self::SetSetting { name, value } => {
                let value = value.as_deref().unwrap_or("its default");
                format!("set {name} of topic {topic} to {value}")
            }
            Self::ResetGroup {
                group,
                partition,
                to,
            } => {
                let part = partition.map_or_default(|it| format!("partition {it} of "));
                format!(
                    "reset group {group} in {part}topic {topic} to {}",
                    to.describe()
                )
            }
        }
    }
}

/// A change feed with these `settings` needs the right to its source (AUTH-14).
pub(super) fn check_source(
    settings: &BTreeMap<String, String>,
    rights: &Rights,
) -> Result<(), ChangeError> {
    let allows = |operation, resource: Resource<'_>| rights.allows(operation, resource);
    match settings.get(CHANGES) {
        Some(source) if !may_read_source(source, allows) => {
            Err(ChangeError::denied("read the source of this change feed"))
        }
        Some(_) | None => Ok(()),
    }
}

impl NewRecord {
    pub(super) fn into_record(self) -> TopicRecord {
        let headers = self.headers.into_iter();
        TopicRecord {
            key: self.key.map(Into::into),
            value: self.value.map(Into::into),
            headers: headers.map(|(name, value)| (name, value.into())).collect(),
            time_ms: 0,
        }
    }
}

impl ResetTarget {
    pub(super) fn choice(self) -> OffsetChoice {
        match self {
            Self::Start => OffsetChoice::At(0),
            Self::End => OffsetChoice::BeforeEnd(0),
            Self::Offset(offset) => OffsetChoice::At(offset),
            Self::TimeMs(time_ms) => OffsetChoice::Since(time_ms),
        }
    }

    fn describe(self) -> String {
        match self {
            Self::Start => "the start".to_owned(),
            Self::End => "the end".to_owned(),
            Self::Offset(offset) => format!("offset {offset}"),
            Self::TimeMs(time_ms) => format!("the time {time_ms} ms"),
        }
    }
}

impl KeyChange {
    /// The condition keeps a viewer from overwriting a change that it has not seen.
    pub(super) fn into_transaction(self) -> StoreTransaction {
        let unchanged = StoreTransaction::new().if_revision(self.key.clone(), self.revision);
        match self.value {
            Some(value) => unchanged.put(self.key, value),
            None => unchanged.delete(self.key),
        }
    }
}

fn from_base64<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
    let text = String::deserialize(input)?;
    BASE64_STANDARD
        .decode(text)
        .map_err(serde::de::Error::custom)
}

fn from_text<'de, D: serde::Deserializer<'de>>(input: D) -> Result<i64, D::Error> {
    let text = String::deserialize(input)?;
    text.parse().map_err(serde::de::Error::custom)
}
