//! The rows of the table of versions, as all its layers have them. Pure.

use std::num::NonZeroI64;
use std::ops::{AddAssign, Sub};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::keys::keyspace::{KeyContent, KeyVersion};

/// The place of a version among those of its key, and of a change among all. It means nothing to
/// another copy.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(crate) struct VersionId {
    pub(crate) revision: i64,
    /// Counts the versions that were added, from 1.
    pub(crate) serial: u64,
}

impl VersionId {
    pub(crate) const LAST: Self = Self::last_of(i64::MAX);

    /// A bound below all versions of `revision`.
    pub(crate) const fn first_of(revision: i64) -> Self {
        let serial = 0;
        Self { revision, serial }
    }

    /// A bound above all versions of `revision`.
    pub(crate) const fn last_of(revision: i64) -> Self {
        let serial = u64::MAX;
        Self { revision, serial }
    }

    pub(crate) fn before(self) -> Self {
        let serial = self.serial.saturating_sub(1);
        Self { serial, ..self }
    }

    pub(crate) fn after(self) -> Self {
        self.plus(1)
    }

    pub(crate) fn plus(self, count: usize) -> Self {
        let serial = self.serial.saturating_add(count as u64);
        Self { serial, ..self }
    }
}

/// A [`KeyVersion`] without its value.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct VersionHead {
    pub(crate) id: VersionId,
    /// `None` for a deletion.
    pub(crate) content: Option<ContentHead>,
}

/// A [`KeyContent`] without its value.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ContentHead {
    pub(crate) created: i64,
    pub(crate) version: i64,
    pub(crate) lease: Option<NonZeroI64>,
    pub(crate) value_len: usize,
}

impl VersionHead {
    pub(crate) fn of(id: VersionId, version: &KeyVersion) -> Self {
        let content = version.content.as_ref().map(|content| ContentHead {
            created: content.created,
            version: content.version,
            lease: content.lease,
            value_len: content.value.len(),
        });
        Self { id, content }
    }

    pub(crate) fn with_value(self, value: Bytes) -> KeyVersion {
        KeyVersion {
            revision: self.id.revision,
            content: self.content.map(|content| KeyContent {
                created: content.created,
                version: content.version,
                lease: content.lease,
                value,
            }),
        }
    }

    pub(crate) fn value_len(self) -> usize {
        self.content.map_or(0, |content| content.value_len)
    }

    /// Bytes that count for the quota.
    pub(crate) fn bytes(self, key: &[u8]) -> u64 {
        (size_of::<KeyVersion>() + key.len() + self.value_len()) as u64
    }
}

/// A version as a lookup finds it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Version<'a> {
    pub(crate) head: VersionHead,
    /// `None` if it is only on the disk.
    pub(crate) value: Option<&'a Bytes>,
}

impl Version<'_> {
    pub(crate) fn on_disk(head: VersionHead) -> Self {
        Self { head, value: None }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.head.id.revision
    }

    /// Its content; zeros for a deletion.
    pub(crate) fn content(&self) -> ContentHead {
        self.head.content.unwrap_or_default()
    }
}

/// An entry of the history.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) id: VersionId,
    pub(crate) key: Bytes,
    /// That of its version, so that a pass over the history looks up no key.
    pub(crate) content: Option<ContentHead>,
    /// The garbage that all earlier changes have made. So no size takes a pass over the history.
    pub(crate) garbage: Garbage,
}

/// The versions that only the history needs.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Garbage {
    /// The puts that later versions have replaced.
    pub(crate) replaced: Volume,
    pub(crate) deletions: Volume,
}

/// The size of some versions.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct Volume {
    pub(crate) bytes: u64,
    pub(crate) versions: u64,
    /// A key counts from its creation until its deletion is dropped.
    pub(crate) keys: u64,
}

impl Volume {
    pub(crate) fn of(key: &[u8], head: VersionHead, counts_key: bool) -> Self {
        Self {
            bytes: head.bytes(key),
            versions: 1,
            keys: counts_key.into(),
        }
    }
}

impl AddAssign for Volume {
    fn add_assign(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.versions += other.versions;
        self.keys += other.keys;
    }
}

impl Sub for Volume {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            bytes: self.bytes - other.bytes,
            versions: self.versions - other.versions,
            keys: self.keys - other.keys,
        }
    }
}
