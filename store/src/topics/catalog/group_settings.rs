//! The settings that were given to groups. Pure.
//!
//! - KAFKA-60 The settings of a group belong to its name: they may be given before it exists, and
//!   stay when it is deleted. Their total size is bounded.

use std::collections::BTreeMap;

use super::Catalog;
use crate::topics::config::group_settings::{GivenSettings, GroupSettings};
use crate::topics::error::KafkaError;

/// Limit of [`bytes_of`] for all groups together.
const ALL_SETTINGS_BYTES_MAX: usize = 16 << 20;
/// Bytes that count for a group, besides its texts.
const GROUP_BYTES: usize = 512;

impl Catalog {
    /// The settings that apply to a group, which need not exist.
    pub fn group_settings(&self, group: &str) -> GroupSettings {
        self.configured_groups
            .get(group)
            .map_or_default(GroupSettings::of)
    }

    /// The settings that were given to a group, without the defaults.
    pub fn given_settings(&self, group: &str) -> GivenSettings {
        self.configured_groups
            .get(group)
            .cloned()
            .unwrap_or_default()
    }

    /// The settings of a group after `changes`, unless there is no room for them.
    ///
    /// # Errors
    /// [`KafkaError::PolicyViolation`] if the settings of all groups would exceed their limit.
    pub fn changed_settings(
        &self,
        group: &str,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<GivenSettings, KafkaError> {
        let mut given = self.given_settings(group);
        for (name, value) in changes {
            match value {
                Some(value) => given.insert(name, value),
                None => given.remove(&name),
            };
        }

        let others = self
            .configured_groups
            .iter()
            .filter(|(name, _)| *name != group);
        let used: usize = others.map(|(name, it)| bytes_of(name, it)).sum();
        let fits = given.is_empty() || used + bytes_of(group, &given) <= ALL_SETTINGS_BYTES_MAX;
        fits.then_some(given).ok_or(KafkaError::PolicyViolation)
    }

    pub(super) fn configure_group(
        &mut self,
        group: String,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<(), KafkaError> {
        let given = self.changed_settings(&group, changes)?;
        if given.is_empty() {
            self.configured_groups.remove(&group);
        } else {
            self.configured_groups.insert(group, given);
        }
        Ok(())
    }
}

fn bytes_of(group: &str, given: &GivenSettings) -> usize {
    let texts = given.iter().map(|(name, value)| name.len() + value.len());
    GROUP_BYTES + group.len() + texts.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// KAFKA-60.
    #[test]
    fn settings_are_refused_until_others_make_room() {
        let mut catalog = Catalog::default();
        let half = Some("x".repeat(ALL_SETTINGS_BYTES_MAX / 2));
        let mut set = |group: &str, value| {
            catalog.configure_group(group.into(), [("k".into(), value)].into())
        };

        assert_eq!(set("a", half.clone()), Ok(()));
        assert_eq!(set("b", half.clone()), Err(KafkaError::PolicyViolation));
        assert_eq!(set("a", None), Ok(()));
        assert_eq!(set("b", half), Ok(()));

        assert!(catalog.configured_groups.keys().eq(["b"]));
    }
}
