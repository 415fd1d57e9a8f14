//! The choice of the groups that expire together, as the log stores it.

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

/// The groups without members that one update deletes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GroupExpiry {
    /// The position from which on a change keeps a group.
    pub(crate) unchanged_since: Position,
    /// Includes share groups, whose last use is not recorded.
    pub(crate) with_shares: bool,
    /// Includes groups with an offset that a transaction has committed.
    pub(crate) with_transactional: bool,
}

impl GroupExpiry {
    /// The expiry that spares no offset of a transaction.
    pub(crate) fn of_all(unchanged_since: Position, with_shares: bool) -> Self {
        Self {
            unchanged_since,
            with_shares,
            with_transactional: true,
        }
    }
}
