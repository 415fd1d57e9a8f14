//! The settings with which a topic keeps its old records only in the archive. Pure.
//!
//! They only choose what the log units keep. A partition has one index, and one retention, for all
//! its batches, wherever those are.
//!
//! Source: Kafka's documentation, "Tiered Storage". The refusals are those of a broker of 4.4.

use milonga_objects::retention::Retention;

use crate::topics::config::settings::{
    TIERED, TopicSettings, has_policy, is_set, is_tiered, number, refuse,
};
use crate::topics::error::AdminError;

const COPY_DISABLED: &str = "remote.log.copy.disable";
const DELETE_ON_DISABLE: &str = "remote.log.delete.on.disable";

/// The names of a local limit, of the total one, and of the lag of uploads.
const AGES: [&str; 3] = ["local.retention.ms", "retention.ms", "remote.copy.lag.ms"];
const SIZES: [&str; 3] = [
    "local.retention.bytes",
    "retention.bytes",
    "remote.copy.lag.bytes",
];
/// The value with which a local limit is the total one.
const AS_TOTAL: i64 = -2;

/// The amount of each partition that the units keep; `None` if they keep all that is not deleted.
pub fn local_retention(settings: &TopicSettings) -> Option<Retention> {
    if !is_tiered(settings) || is_set(settings, COPY_DISABLED) {
        return None;
    }

    let limit = |[local, total, _]: [&str; 3]| {
        let (local, total) = limits(settings, local, total);
        // Records that are deleted at the same limit need not leave the units first.
        let is_deleted = local == total && has_policy(settings, "delete");
        u64::try_from(local).ok().filter(|_| !is_deleted)
    };
    let retention = Retention {
        age_ms: limit(AGES),
        bytes: limit(SIZES),
    };
    retention.has_limit().then_some(retention)
}

/// True if tiering is off, and the records that only the archive has are to be deleted.
pub fn deletes_offloaded(settings: &TopicSettings) -> bool {
    !is_tiered(settings) && is_set(settings, DELETE_ON_DISABLE)
}

/// Checks the new `settings` of a topic, which `was_tiered` or not.
pub(crate) fn check(settings: &TopicSettings, was_tiered: bool) -> Result<(), AdminError> {
    if !is_tiered(settings) {
        if was_tiered && !is_set(settings, DELETE_ON_DISABLE) {
            return Err(refuse(
                TIERED,
                "can be turned off only with `remote.log.delete.on.disable=true`, which deletes the records that only the archive has; `remote.log.copy.disable=true` keeps them",
            ));
        }
        return Ok(());
    }

    if has_policy(settings, "compact") {
        return Err(refuse(TIERED, "needs a `cleanup.policy` without `compact`"));
    }
    for [local_name, total_name, lag_name] in [AGES, SIZES] {
        let (local, total) = limits(settings, local_name, total_name);
        if total >= 0 && !(0..=total).contains(&local) {
            return Err(refuse(
                local_name,
                &format!("must not exceed `{total_name}`"),
            ));
        }
        if local >= 0 && number::<i64>(settings, lag_name) > local {
            return Err(refuse(lag_name, &format!("must not exceed `{local_name}`")));
        }
        if is_set(settings, COPY_DISABLED) && local != total {
            let why = format!("must be -2 or equal to `{total_name}` with `{COPY_DISABLED}=true`");
            return Err(refuse(local_name, &why));
        }
    }
    Ok(())
}

/// The local limit that applies, and the total one. A negative one is none.
fn limits(settings: &TopicSettings, local: &str, total: &str) -> (i64, i64) {
    let (local, total) = (number(settings, local), number(settings, total));
    (if local == AS_TOTAL { total } else { local }, total)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::config::setting_changes::apply_changes;
    use crate::topics::config::settings::SettingChange;

    /// Applies `NAME=VALUE` or `NAME`, which resets it, to a tiered topic.
    fn changed(changes: &str) -> Result<TopicSettings, String> {
        let change = |text: &str| match text.split_once('=') {
            Some((name, value)) => (name.to_owned(), SettingChange::Set(value.to_owned())),
            None => (text.to_owned(), SettingChange::Reset),
        };
        let tiered = [(TIERED.to_owned(), "true".to_owned())].into();
        let changes = changes.split_whitespace().map(change);
        apply_changes(tiered, changes).map_err(|it| it.message.unwrap())
    }

    #[test]
    fn what_kafka_refuses_is_refused_by_the_name_of_a_setting() {
        for (changes, name) in [
            ("cleanup.policy=compact", TIERED),
            ("cleanup.policy=compact,delete", TIERED),
            ("remote.storage.enable=false", TIERED),
            ("remote.storage.enable", TIERED),
            ("retention.ms=5 local.retention.ms=6", AGES[0]),
            ("local.retention.ms=-1", AGES[0]),
            ("local.retention.ms=-3", AGES[0]),
            ("retention.bytes=5 local.retention.bytes=-1", SIZES[0]),
            ("local.retention.ms=5 remote.copy.lag.ms=6", AGES[2]),
            ("retention.bytes=5 remote.copy.lag.bytes=6", SIZES[2]),
            ("remote.log.copy.disable=true local.retention.ms=5", AGES[0]),
        ] {
            let why = changed(changes).unwrap_err();
            assert!(why.starts_with(&format!("`{name}`")), "{changes}: {why}");
        }
    }

    #[test]
    fn the_settings_decide_what_the_units_keep() {
        const WEEK_MS: u64 = 7 * 24 * 3_600_000;
        let off = "remote.storage.enable=false remote.log.delete.on.disable=true";
        for (changes, age_ms, bytes) in [
            ("", None, None),
            (
                "local.retention.ms=5 local.retention.bytes=0",
                Some(5),
                Some(0),
            ),
            ("retention.ms=-1 local.retention.ms=-1", None, None),
            ("cleanup.policy=", Some(WEEK_MS), None),
            ("cleanup.policy= remote.log.copy.disable=true", None, None),
            (
                &format!("{off} retention.ms=5 local.retention.ms=6"),
                None,
                None,
            ),
        ] {
            let settings = changed(changes).unwrap();

            let found = local_retention(&settings).unwrap_or_default();

            assert_eq!(found, Retention { age_ms, bytes }, "{changes}");
            assert_eq!(deletes_offloaded(&settings), changes.starts_with(off));
        }
    }
}
