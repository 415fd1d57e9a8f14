//! The rights that are needed where a front end copies data for a user. Pure.
//!
//! - AUTH-14 A change feed is created, configured and read only with the right to read all of its
//!   source.
//! - AUTH-15 A dead letter has the content of its record only while the users who named its topic
//!   and asked for copies may read that record, and write to that topic. No letter is written
//!   while the user who named its topic may not write to it.

use core::net::IpAddr;
use std::collections::BTreeMap;

use milonga_frontend_server::login::Rights;
use milonga_objects::users::Operation::{Read, Write};
use milonga_objects::users::{AccessPolicy, Resource, ResourceKind};
use milonga_store::feeds::may_read_source;
use milonga_store::topics::config::group_settings::{GivenSettings, check_changes};
use milonga_store::topics::config::setting_values::SettingChange;
use milonga_store::topics::error::{AdminError, KafkaError};

const LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
const TOPIC_AUTHOR: &str = "author.of.topic";
/// Settings of a group, each with the hidden one that tells its author: the position that added
/// the user, its address and its name. Clients that may read everything leave none.
const AUTHORS: [(&str, &str); 2] = [
    (LETTER_TOPIC, TOPIC_AUTHOR),
    (
        "errors.deadletterqueue.copy.record.enable",
        "author.of.copies",
    ),
];

/// Like [`check_changes`], and notes `user` as the author of settings for dead letters.
pub(crate) fn check_changes_by(
    user: Option<(&str, &Rights)>,
    mut given: GivenSettings,
    changes: BTreeMap<String, SettingChange>,
) -> Result<BTreeMap<String, Option<String>>, AdminError> {
    // No client can change the authors directly.
    let before = AUTHORS.map(|(name, hidden)| (changes.contains_key(name), given.remove(hidden)));
    let mut changed = check_changes(&given, changes)?;
    for ((name, hidden), (is_named, last_author)) in AUTHORS.into_iter().zip(before) {
        if !is_named {
            continue;
        }
        let value = changed
            .get(name)
            .cloned()
            .unwrap_or_else(|| given.get(name).cloned());

        let mut author = None;
        if let Some(((user, rights), value)) = user.zip(value.as_ref().filter(|it| !it.is_empty()))
        {
            if name == LETTER_TOPIC
                && !rights.allows(Write, Resource::named(ResourceKind::Topic, value))
            {
                let why = "naming a dead-letter topic needs the right to write to it";
                return Err(KafkaError::TopicForbidden.because(why.to_owned()));
            }
            author = Some(format!(
                "{} {} {user}",
                added_at(rights.policy(), user),
                rights.client().address
            ));
        }

        // Both or neither, so that a concurrent change cannot give a value another author.
        if author != last_author || changed.contains_key(name) {
            changed.extend([(name.to_owned(), value), (hidden.to_owned(), author)]);
        }
    }
    Ok(changed)
}

/// Decides whether letters to `letter_topic` may have the records of `topic`, which may be the
/// change feed of a `source` (AUTH-15).
pub(crate) fn may_copy(
    policy: &AccessPolicy,
    given: &GivenSettings,
    (topic, source): (&str, Option<&str>),
    letter_topic: Option<&String>,
) -> bool {
    let permits = |author: &str| {
        let author = find_author(policy, author)?;
        let allows = |operation, resource: Resource<'_>| policy.allows(author, operation, resource);
        Some(
            allows(Read, Resource::named(ResourceKind::Topic, topic))
                && allows(Write, Resource::named(ResourceKind::Topic, letter_topic?))
                && source.is_none_or(|it| may_read_source(it, allows)),
        )
    };
    let mut authors = AUTHORS.iter().filter_map(|(_, hidden)| given.get(*hidden));
    given.get(LETTER_TOPIC) == letter_topic && authors.all(|it| permits(it) == Some(true))
}

/// Checks that the user who named the dead-letter `topic` may still write to it (AUTH-15).
pub(crate) fn check_letter_author(
    policy: &AccessPolicy,
    given: &GivenSettings,
    topic: &str,
) -> Result<(), AdminError> {
    if given.get(LETTER_TOPIC).is_none_or(|it| it != topic) {
        // The setting has just changed, and its author with it.
        return Err(KafkaError::NotWritten.into());
    }

    let may_write =
        |author| policy.allows(author, Write, Resource::named(ResourceKind::Topic, topic));
    if given
        .get(TOPIC_AUTHOR)
        .is_none_or(|it| find_author(policy, it).is_some_and(may_write))
    {
        return Ok(());
    }
    Err(KafkaError::InvalidTopic.because(format!(
        "the user who named the dead-letter topic {topic} may no longer write to it; name it again"
    )))
}

/// The name and the address in a hidden setting, unless that user was removed.
fn find_author<'a>(policy: &AccessPolicy, author: &'a str) -> Option<(&'a str, Option<IpAddr>)> {
    let (added, rest) = author.split_once(' ')?;
    let (address, user) = rest.split_once(' ')?;
    (added == added_at(policy, user)).then(|| (user, address.parse().ok()))
}

/// Tells a user from a later one of the same name (AUTH-2).
fn added_at(policy: &AccessPolicy, user: &str) -> String {
    policy
        .users()
        .get(user)
        .map_or_default(|it| it.created.0.to_string())
}
