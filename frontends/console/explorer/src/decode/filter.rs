//! The keys, the topic and the group to which a timeline is narrowed. Pure.

use milonga_objects::inspect::{Effect, Subject};

use crate::api::timeline::TimelineQuery;
use crate::names::{NamedObject, ObjectScope};

/// Matches the changes of any of its subjects.
#[derive(Clone, Copy)]
pub(crate) struct SubjectFilter<'a> {
    prefix: Option<&'a [u8]>,
    topic: Option<&'a str>,
    group: Option<&'a str>,
}

impl<'a> SubjectFilter<'a> {
    /// `None` for a query without a filter.
    pub(crate) fn of(query: &'a TimelineQuery) -> Option<Self> {
        let filter = Self {
            prefix: query.prefix.as_deref().map(str::as_bytes),
            topic: query.topic.as_deref(),
            group: query.group.as_deref(),
        };
        (filter.has_keys() || filter.topic.is_some() || filter.group.is_some()).then_some(filter)
    }

    pub(super) fn has_keys(self) -> bool {
        self.prefix.is_some()
    }

    pub(super) fn matches(self, object: &NamedObject, effect: &Effect) -> bool {
        let is_topic = |name: &str| self.topic == Some(name);
        let is_group = |name: &str| self.group == Some(name);
        let has_prefix = |key: &[u8]| self.prefix.is_some_and(|it| key.starts_with(it));

        match (&effect.subject, &object.scope) {
            (_, ObjectScope::Topic { topic, .. }) => is_topic(topic),
            (Subject::Topic(name) | Subject::TopicSettings(name), _) => is_topic(name),
            (Subject::Group(name), _) => is_group(name),
            (Subject::GroupOffset(group, topic), _) => is_group(group) || is_topic(topic),
            (Subject::Key(key), _) => has_prefix(key),
            (Subject::Keys(start, end), _) => {
                let is_within =
                    |it: &[u8]| **start <= *it && end.as_deref().is_none_or(|end| it < end);
                has_prefix(start) || self.prefix.is_some_and(is_within)
            }
            (
                Subject::Whole
                | Subject::Lease(_)
                | Subject::TransactionalId(_)
                | Subject::Object(_),
                _,
            ) => false,
        }
    }
}
