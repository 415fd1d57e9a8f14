//! The memory for large responses that are being read or sent.

use milonga_frontend_server::request_memory::SMALL_BYTES;
use milonga_objects::limits::{Account, Hold, Limit, LivePool, PoolError};

/// One response takes this fraction of the free budget, or the minimum. Only a user that is at its
/// own limit waits for the budget, since a client that has stopped reading holds its share for a
/// minute.
const RESPONSE_SHARE_DIVISOR: u64 = 8;
const RESPONSE_BYTES_MIN: usize = 256 << 10;

/// The bytes that are held.
pub(crate) struct ResponseBudget(LivePool);

impl ResponseBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(LivePool::new(Limit::AnswerMemory, bytes as u64))
    }

    /// The bytes that the next response to a client should have at most.
    pub(crate) fn share(&self, account: Option<&Account>) -> usize {
        ((self.0.headroom(account) / RESPONSE_SHARE_DIVISOR) as usize).max(RESPONSE_BYTES_MIN)
    }

    /// Counts the bytes of a large response, until the result is dropped.
    ///
    /// # Errors
    /// [`PoolError::Limit`] if the earlier responses to this user hold too much.
    pub(crate) fn take(&self, account: Option<&Account>, bytes: usize) -> Result<Hold, PoolError> {
        let counted = if bytes > SMALL_BYTES { bytes } else { 0 };
        self.0.take(account, counted as u64)
    }

    /// Counts bytes that have to be sent in any case.
    pub(crate) fn force(&self, account: Option<&Account>, bytes: usize) -> Hold {
        self.0.force(account, bytes as u64)
    }
}
