//! Changes of the settings of a topic, and the rules that tie several settings together. Pure.

use crate::topics::config::settings::{
    SETTINGS, SettingChange, TopicSettings, WRITABLE, check_value, is_tiered, is_writable, number,
    refuse, writable_prefix,
};
use crate::topics::config::tiering;
use crate::topics::error::AdminError;

/// Checks changes of settings, and returns all settings after them.
///
/// # Errors
/// [`AdminError`] names a setting that is unknown, or whose value is refused.
pub fn apply_changes(
    mut settings: TopicSettings,
    changes: impl IntoIterator<Item = (String, SettingChange)>,
) -> Result<TopicSettings, AdminError> {
    let was_tiered = is_tiered(&settings);
    for (name, change) in changes {
        let own = settings.remove(&name);
        let Some(value) = change.applied_to(&SETTINGS, &name, own.as_deref())? else {
            continue;
        };
        let value = check_value(&name, &value)?;
        settings.insert(name, value);
    }

    if is_writable(&settings) && writable_prefix(&settings).is_none() {
        return Err(refuse(WRITABLE, "needs `milonga.changes=etcd:PREFIX`"));
    }
    let lag_min_ms: i64 = number(&settings, "min.compaction.lag.ms");
    if lag_min_ms > number(&settings, "max.compaction.lag.ms") {
        let why = "must not exceed `max.compaction.lag.ms`";
        return Err(refuse("min.compaction.lag.ms", why));
    }
    tiering::check(&settings, was_tiered)?;
    Ok(settings)
}
