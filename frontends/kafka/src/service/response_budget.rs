//! The memory for batches in responses that are being read or sent.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One response takes this fraction of the free budget, or the minimum. It never waits for the
/// budget, since a client that has stopped reading holds its share for a minute.
const RESPONSE_SHARE_DIVISOR: usize = 8;
const RESPONSE_BYTES_MIN: usize = 256 << 10;

/// The bytes that are free.
pub(crate) struct ResponseBudget(Arc<Semaphore>);

impl ResponseBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    /// The bytes that the next response should have at most.
    pub(crate) fn share(&self) -> usize {
        (self.0.available_permits() / RESPONSE_SHARE_DIVISOR).max(RESPONSE_BYTES_MIN)
    }

    /// Takes so many bytes, or all that are free, until the permit is dropped.
    pub(crate) fn take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let taken = bytes.min(self.0.available_permits()) as u32;
        self.0.clone().try_acquire_many_owned(taken).ok()
    }
}
