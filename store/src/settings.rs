//! Settings that must be the same at all front ends, and are therefore kept in the log.
//!
//! Those of Kafka lie in the catalogue of a namespace, and those of etcd in the keyspace. So every
//! process that has the data has its settings, too, and backups include them.
//!
//! A value has one of two sources. A front end that starts with a flag stores that value, so that
//! front ends without the flag follow it. An admin stores one with `milonga cluster set`.
//!
//! - SETTING-1 A flag never replaces the value of an admin. A machine that restarts with its old
//!   flags would otherwise undo a change.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};

use milonga_objects::inspect::Effect;
use milonga_objects::{Object, View};
use milonga_wire::FeatureLevel;
use serde::{Deserialize, Serialize};

use crate::keys::limits::{OPERATIONS_MAX, REQUEST_BYTES_MAX};

/// A setting of the cluster. Its value is a number; a switch is 0 or 1.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum StoreSetting {
    /// Kafka: a missing topic is created when a client asks for it.
    AutoCreateTopics,
    /// Kafka: partitions of a topic whose creator names no number.
    Partitions,
    /// etcd: bytes of the keys and their history above which puts and new leases are refused.
    QuotaBytes,
    /// etcd: bytes of the largest request.
    RequestBytesMax,
    /// etcd: most conditions, and most operations of a branch, in a transaction.
    TxnOperationsMax,
    /// Kafka: minutes after which a group without members is deleted with its offsets.
    OffsetsRetentionMinutes,
}

impl StoreSetting {
    /// All settings.
    pub const ALL: [Self; 6] = [
        Self::AutoCreateTopics,
        Self::Partitions,
        Self::QuotaBytes,
        Self::RequestBytesMax,
        Self::TxnOperationsMax,
        Self::OffsetsRetentionMinutes,
    ];

    /// Its name in `milonga cluster set`, which is also that of its flag, if it has one.
    pub fn name(self) -> &'static str {
        match self {
            Self::AutoCreateTopics => "auto-create-topics",
            Self::Partitions => "partitions",
            Self::QuotaBytes => "quota",
            Self::RequestBytesMax => "max-request-bytes",
            Self::TxnOperationsMax => "max-txn-ops",
            Self::OffsetsRetentionMinutes => "offsets.retention.minutes",
        }
    }

    /// Its value until one is stored: that of Kafka, or of etcd. A large disk raises the quota.
    pub fn default_value(self) -> u64 {
        match self {
            Self::AutoCreateTopics | Self::Partitions => 1,
            Self::QuotaBytes => 2 << 30,
            Self::RequestBytesMax => REQUEST_BYTES_MAX as u64,
            Self::TxnOperationsMax => OPERATIONS_MAX as u64,
            Self::OffsetsRetentionMinutes => 7 * 24 * 60,
        }
    }

    /// The values that it takes.
    pub fn range(self) -> RangeInclusive<u64> {
        match self {
            Self::AutoCreateTopics => 0..=1,
            Self::Partitions | Self::TxnOperationsMax => 1..=10_000,
            Self::QuotaBytes => 1..=u64::MAX,
            // etcd advises no more.
            Self::RequestBytesMax => 1 << 10..=10 << 20,
            Self::OffsetsRetentionMinutes => 1..=i32::MAX as u64,
        }
    }

    /// True if a namespace of topics has it, and false if a keyspace does.
    pub fn is_of_topics(self) -> bool {
        matches!(
            self,
            Self::AutoCreateTopics | Self::Partitions | Self::OffsetsRetentionMinutes
        )
    }

    /// The feature level from which it can be stored.
    pub fn level(self) -> FeatureLevel {
        if self == Self::OffsetsRetentionMinutes {
            FeatureLevel::OFFSET_RETENTION
        } else {
            FeatureLevel::OLDEST
        }
    }
}

/// The origin of a stored value. An admin outranks a flag (SETTING-1).
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum SettingSource {
    /// The flag of the last front end that has started with one.
    Flag,
    /// `milonga cluster set`.
    Admin,
}

/// A new value for a setting. Needs [`StoreSetting::level`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SettingUpdate {
    /// The setting to change.
    pub setting: StoreSetting,
    /// Its value. One outside [`StoreSetting::range`] counts as the nearest within.
    pub value: u64,
    /// The origin of the value.
    pub source: SettingSource,
}

impl SettingUpdate {
    pub(crate) fn describe(self) -> Effect {
        let effect = Effect::whole("change setting").with_detail(format!(
            "{}={}",
            self.setting.name(),
            self.value
        ));
        match self.source {
            SettingSource::Flag => effect.housekeeping(),
            SettingSource::Admin => effect,
        }
    }
}

/// The settings that were stored in one object.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct SettingTable(BTreeMap<StoreSetting, (u64, SettingSource)>);

impl SettingTable {
    /// No setting was stored.
    pub const EMPTY: Self = Self(BTreeMap::new());

    /// The stored value of a setting, and its origin.
    pub fn find(&self, setting: StoreSetting) -> Option<(u64, SettingSource)> {
        self.0.get(&setting).copied()
    }

    /// The stored value of a setting.
    pub fn chosen(&self, setting: StoreSetting) -> Option<u64> {
        self.find(setting).map(|(value, _)| value)
    }

    /// The stored value of a setting, or else its default.
    pub fn value(&self, setting: StoreSetting) -> u64 {
        self.chosen(setting).unwrap_or(setting.default_value())
    }

    pub(crate) fn apply(&mut self, update: SettingUpdate) {
        let SettingUpdate {
            setting,
            value,
            source,
        } = update;

        if self.find(setting).is_none_or(|(_, old)| old <= source) {
            let range = setting.range();
            let value = value.clamp(*range.start(), *range.end());
            self.0.insert(setting, (value, source));
        }
    }
}

/// An object that has settings.
pub trait Configurable: Object {
    /// Its stored settings.
    fn settings(&self) -> &SettingTable;

    /// The update of the object that stores a setting.
    fn update_for(update: SettingUpdate) -> Self::Update;
}

/// The values that the flags of a front end name.
pub type GivenFlags = BTreeMap<StoreSetting, u64>;

/// The flags of a running front end, which it stores once for all others.
pub struct SettingFlags {
    given: GivenFlags,
    is_stored: AtomicBool,
}

impl SettingFlags {
    /// Takes the flags of a front end that starts.
    pub fn new(given: GivenFlags) -> Self {
        let is_stored = given.is_empty().into();
        Self { given, is_stored }
    }

    /// The value that applies at this front end.
    pub fn value(&self, stored: &SettingTable, setting: StoreSetting) -> u64 {
        (self.chosen(stored, setting)).unwrap_or(setting.default_value())
    }

    /// Like [`Self::value`], without the default. The front end's own flag stands in until it has
    /// stored that.
    pub fn chosen(&self, stored: &SettingTable, setting: StoreSetting) -> Option<u64> {
        let is_overruled = matches!(stored.find(setting), Some((_, SettingSource::Admin)));
        match self.given.get(&setting) {
            Some(own) if !is_overruled && !self.is_stored.load(Ordering::Relaxed) => Some(*own),
            Some(_) | None => stored.chosen(setting),
        }
    }

    /// Stores the flags in the object of `view`, unless that was done. Call it again from time to
    /// time: it fails silently during an outage, on a full disk, and in a mirror.
    pub async fn store<O: Configurable>(&self, view: &View<O>) {
        if self.is_stored.load(Ordering::Relaxed) || view.log().is_mirror() {
            return;
        }

        for (&setting, &value) in &self.given {
            match view.read_stale(|it| it.settings().find(setting)) {
                Some((stored, _)) if stored == value => {}
                Some((stored, SettingSource::Admin)) => tracing::warn!(
                    stored,
                    "the flag `{0}` has no effect, since an admin has set the value; remove the flag, or run `milonga cluster set {0}=VALUE`",
                    setting.name()
                ),
                Some((_, SettingSource::Flag)) | None => {
                    let update = O::update_for(SettingUpdate {
                        setting,
                        value,
                        source: SettingSource::Flag,
                    });
                    if view.update(&update).await.is_err() {
                        return;
                    }
                }
            }
        }
        self.is_stored.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::SettingSource::{Admin, Flag};
    use super::*;

    /// SETTING-1.
    #[test]
    fn the_last_flag_counts_until_an_admin_sets_the_value() {
        let setting = StoreSetting::Partitions;
        let mut table = SettingTable::EMPTY;
        let mut set = |value, source| {
            table.apply(SettingUpdate {
                setting,
                value,
                source,
            });
            table.value(setting)
        };

        let values = [(2, Flag), (3, Flag), (4, Admin), (5, Flag), (0, Admin)]
            .map(|(value, source)| set(value, source));

        assert_eq!(values, [2, 3, 4, 4, 1]);
    }
}
