//! The feature level of a cluster: the newest formats that its members may write.
//!
//! A program reads every level up to [`FeatureLevel::NEWEST`], and writes only what the level in
//! the layout allows. So an upgrade of the programs changes no bytes, and can be taken back until
//! an admin raises the level.
//!
//! - LEVEL-1 The level never falls, and rises only when all servers support the new one.
//!   Every term that this program proposes has at least [`FeatureLevel::OLDEST`].
//! - LEVEL-2 A node that knows the level makes no connection with a program that lacks it.
//!
//! Source: Kafka's `metadata.version` (KIP-778), and etcd's cluster version.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of formats. Each level includes the lower ones; `docs/design/formats.md` lists them.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// The formats of release 0.3.0, which knew no levels. They are only read: a cluster needs a
    /// new term after its start, and that has [`Self::OLDEST`].
    pub const FIRST: Self = Self(1);
    /// The lowest level at which this program runs, and which it demands of its peers.
    pub const OLDEST: Self = Self(2);

    /// A port that requires logins stores that with the users, for all ports.
    pub const STORED_LOGIN_REQUIREMENT: Self = Self(3);
    /// A keyspace stores the losses of the log that an admin has accepted.
    pub const LOSS_ALARM: Self = Self(3);
    /// The retention state and Kafka's catalogues store the pauses in which no data ages.
    pub const PAUSES: Self = Self(3);
    /// Kafka's catalogues store the retention of offsets, and keep those of transactions when all
    /// unused groups are deleted at once.
    pub const OFFSET_RETENTION: Self = Self(3);
    /// Backups have the protections of the layout, and a layout names those that were not restored.
    pub const PROTECTIONS: Self = Self(3);
    /// The trust record lists the certificates that the machines have issued.
    pub const ISSUED_CERTIFICATES: Self = Self(3);
    /// All log units can divide a record among its streams.
    pub const STREAM_SHARES: Self = Self(3);
    /// The incarnations of log units name their boot, and the layout can trust only within one.
    pub const BOOTS: Self = Self(3);
    /// Users have keyspaces of their own, and grants name keyspaces.
    pub const OWN_KEYSPACES: Self = Self(3);
    /// A layout names missing positions that are not given up yet, and no client fills them.
    pub const SOUGHT_POSITIONS: Self = Self(3);
    /// The snapshot of an object has the checksums of the writes that used its idempotency keys.
    pub const KEYED_CHECKSUMS: Self = Self(3);

    /// The highest level that this program supports.
    pub const NEWEST: Self = Self(3);

    /// This level and the higher ones that this program supports, in ascending order.
    pub fn and_higher(self) -> impl DoubleEndedIterator<Item = Self> {
        (self.0..=Self::NEWEST.0).map(Self)
    }
}

/// The level of data that names none.
impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
