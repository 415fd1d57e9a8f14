//! Parts of an object and their versions, which transactions check.

use bytes::Bytes;
use milonga_wire::Position;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::types::keys::Keys;

/// The part of an object that a transaction reads or writes.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ObjectPart {
    /// The whole object.
    Whole,
    /// One key.
    Key(Bytes),
    /// A range of keys, including missing ones.
    Keys(Keys),
    /// The existence of a lease.
    Lease(Position),
    /// The truth of a condition, which the object's type defines and encodes: see
    /// [`Transaction::require`](crate::Transaction::require). Reports of conflicts omit the bytes.
    Condition(Bytes),
}

impl ObjectPart {
    /// The version of this part, if it consists of keys. `of` computes the version of a range.
    pub fn keys_version(&self, of: impl FnOnce(&Keys) -> PartVersion) -> Option<PartVersion> {
        match self {
            Self::Whole | Self::Lease(_) | Self::Condition(_) => None,
            Self::Key(key) => Some(of(&Keys::one(key.clone()))),
            Self::Keys(keys) => Some(of(keys)),
        }
    }

    /// The version of this part, if it is a condition of type `C`. `holds` evaluates that, and must
    /// be a pure function of the object's state. A malformed condition does not hold.
    pub fn condition_version<C: DeserializeOwned>(
        &self,
        holds: impl FnOnce(C) -> bool,
    ) -> Option<PartVersion> {
        let Self::Condition(encoded) = self else {
            return None;
        };
        Some(PartVersion::of_condition(
            postcard::from_bytes(encoded).is_ok_and(holds),
        ))
    }

    /// This part as the outcome of a transaction names it. That must fit one record of the log.
    pub(crate) fn for_report(&self) -> Self {
        match self {
            Self::Condition(_) => Self::Condition(Bytes::new()),
            Self::Whole | Self::Key(_) | Self::Keys(_) | Self::Lease(_) => self.clone(),
        }
    }
}

/// Version of a part of an object: equal versions imply equal content.
///
/// A write is newer than everything that was there before. A removal lowers the count until the
/// next write. So the pair never returns to an earlier value with different content.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct PartVersion {
    /// Number of keys.
    pub count: u64,
    /// Position of the newest write among the present keys.
    pub newest: Option<Position>,
}

impl PartVersion {
    pub(crate) fn of_condition(holds: bool) -> Self {
        Self {
            count: holds.into(),
            newest: None,
        }
    }

    /// Version of a single key that was written at `version`, or is missing.
    pub fn one(version: Option<Position>) -> Self {
        Self {
            count: u64::from(version.is_some()),
            newest: version,
        }
    }

    /// Version of a range whose keys were written at these positions.
    pub fn all(versions: impl Iterator<Item = Position>) -> Self {
        versions.fold(Self::default(), |all, version| Self {
            count: all.count + 1,
            newest: all.newest.max(Some(version)),
        })
    }
}
