//! The things that have a limit, the values that an admin can set, and the fair share. Pure.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Every user may take this fraction of a whole, however little the others have left.
const GUARANTEED_DIVISOR: u64 = 64;

/// A thing that users share. It is stored, so new ones go at the end.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum Limit {
    /// One copy of the topics, streams and objects that the user may write.
    StoredBytes,
    /// The keys that the user may write, with their history since the last compaction.
    KeyBytes,
    /// The groups and transactional ids that the user may use, with their members and offsets.
    GroupBytes,
    /// Recent changes of keys, groups and cursors, which take space until the next snapshot. Each
    /// front end counts its own, and halves the sum every minute.
    UpdateBytes,
    /// The topics that the user may create with their partitions, and the partitions of its share
    /// groups.
    Partitions,
    /// The leases that the user was granted by one front end.
    Leases,
    /// The cursors that the user may move.
    Cursors,
    /// The registered names of the streams that the user may write.
    Streams,
    /// Connections to one listener.
    Connections,
    /// Calls in progress, open streams and watchers at one front end for etcd or HTTP.
    Requests,
    /// Large requests that one front end has not answered yet.
    RequestMemory,
    /// Large answers that one front end has not sent yet.
    AnswerMemory,
}

impl Limit {
    /// All limits, in the order in which lists show them.
    pub const ALL: [Self; 12] = [
        Self::StoredBytes,
        Self::KeyBytes,
        Self::GroupBytes,
        Self::UpdateBytes,
        Self::Partitions,
        Self::Leases,
        Self::Cursors,
        Self::Streams,
        Self::Connections,
        Self::Requests,
        Self::RequestMemory,
        Self::AnswerMemory,
    ];

    /// The name in commands and errors.
    pub fn name(self) -> &'static str {
        match self {
            Self::StoredBytes => "stored-bytes",
            Self::KeyBytes => "key-bytes",
            Self::GroupBytes => "group-bytes",
            Self::UpdateBytes => "update-bytes",
            Self::Partitions => "partitions",
            Self::Leases => "leases",
            Self::Cursors => "cursors",
            Self::Streams => "streams",
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::RequestMemory => "request-memory",
            Self::AnswerMemory => "answer-memory",
        }
    }

    /// True if its unit is the byte.
    pub fn is_in_bytes(self) -> bool {
        self.name().ends_with("-bytes") || self.is_memory()
    }

    /// True if each front end counts by itself, so that no other process can tell the use.
    pub fn is_per_front_end(self) -> bool {
        match self {
            Self::StoredBytes
            | Self::KeyBytes
            | Self::GroupBytes
            | Self::Partitions
            | Self::Cursors
            | Self::Streams => false,
            Self::UpdateBytes
            | Self::Leases
            | Self::Connections
            | Self::Requests
            | Self::RequestMemory
            | Self::AnswerMemory => true,
        }
    }

    pub(super) fn is_memory(self) -> bool {
        matches!(self, Self::RequestMemory | Self::AnswerMemory)
    }

    /// The way in which a user gets below the limit again.
    pub(super) fn advice(self) -> &'static str {
        match self {
            Self::StoredBytes => "delete records or shorten their retention",
            Self::KeyBytes => "delete keys and have the history compacted",
            Self::GroupBytes => "delete groups or offsets",
            Self::UpdateBytes => "wait a minute",
            Self::Partitions => "delete topics or share groups",
            Self::Leases => "revoke leases",
            Self::Cursors => "delete cursors",
            Self::Streams => "append to existing streams",
            Self::Connections => "close connections",
            Self::Requests => "end calls or watches",
            Self::RequestMemory => "send fewer large requests at a time",
            Self::AnswerMemory => "read the earlier answers",
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The value of a limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum LimitValue {
    /// Three quarters of what the others leave (LIMIT-1).
    FairShare,
    /// This amount, whatever the others take.
    Amount(u64),
    /// All that there is.
    Unlimited,
}

impl LimitValue {
    /// The most that a user may have in all, if it has `own` now. `None` is no limit.
    pub fn allowed(self, own: u64, room: Room) -> Option<u64> {
        match self {
            Self::FairShare => {
                // A measurement may count a record once for each of its streams.
                let excess = own.saturating_sub(room.used);
                let left_by_others = (own - excess).saturating_add(room.free);
                let whole = room.used.saturating_add(room.free);
                let share = (left_by_others / 4 * 3).max(whole / GUARANTEED_DIVISOR);
                Some(share.saturating_add(excess))
            }
            Self::Amount(amount) => Some(amount),
            Self::Unlimited => None,
        }
    }
}

/// The state of a shared thing as a whole.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Room {
    /// The amount that all clients have together.
    pub used: u64,
    /// The amount that they can still get.
    pub free: u64,
}

impl Room {
    /// A room in which a fair share has no end.
    pub const ENDLESS: Self = Self {
        used: 0,
        free: u64::MAX,
    };

    /// The room in a whole of `capacity`.
    pub fn within(capacity: u64, used: u64) -> Self {
        Self {
            used,
            free: capacity.saturating_sub(used),
        }
    }
}

/// The values that an admin has set: by the name of a user, or `None` for the default.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct LimitTable(BTreeMap<Option<String>, BTreeMap<Limit, LimitValue>>);

impl LimitTable {
    /// The values of one user itself, or the defaults.
    pub fn of(&self, user: Option<&str>) -> Option<&BTreeMap<Limit, LimitValue>> {
        if self.is_empty() {
            return None;
        }
        self.0.get(&user.map(str::to_owned))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets values; `None` removes one.
    pub(crate) fn set(&mut self, user: Option<String>, new: BTreeMap<Limit, Option<LimitValue>>) {
        let mut values = self.0.remove(&user).unwrap_or_default();
        for (limit, value) in new {
            match value {
                Some(value) => values.insert(limit, value),
                None => values.remove(&limit),
            };
        }

        if !values.is_empty() {
            self.0.insert(user, values);
        }
    }

    pub(crate) fn remove_user(&mut self, user: String) {
        self.0.remove(&Some(user));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LIMIT-1.
    #[test]
    fn each_greedy_user_leaves_a_quarter_of_what_it_has_found() {
        let mut used = 0;
        let mut take_all = || {
            let mut own = 0;
            while LimitValue::FairShare.allowed(own, Room::within(6_400, used)) > Some(own) {
                own += 1;
                used += 1;
            }
            own
        };

        // The last one gets the guaranteed part.
        assert_eq!([(); 4].map(|()| take_all()), [4_800, 1_200, 300, 100]);
    }

    /// A topic whose transactions span many partitions is listed with a multiple of its bytes.
    #[test]
    fn no_user_is_taken_to_have_more_than_all_users_together() {
        let allowed = LimitValue::FairShare.allowed(6_400, Room::within(1_000, 100));

        assert_eq!(allowed, Some(6_400 + 650));
    }
}
