//! The limits on requests in progress, and on their unsent answers. Pure.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

const PERMITS_MAX: usize = 512;
/// One address must not keep all others out.
pub(crate) const ADDRESS_PERMITS_MAX: usize = 64;
/// The bytes of an answer that its permit covers.
const PERMIT_BYTES: usize = 128 << 10;

/// The permit of one request. Clones share it.
#[derive(Clone)]
pub(crate) struct RequestPermit {
    _entry: Arc<dyn Send + Sync>,
}

/// Counts the requests of each address: each holds a reference to its entry.
#[derive(Default)]
pub(crate) struct RequestPermits(BTreeMap<IpAddr, Weak<()>>);

impl RequestPermits {
    /// Returns a permit to keep until the answer is sent, if there is room.
    pub(crate) fn enter(&mut self, address: IpAddr) -> Option<RequestPermit> {
        self.0.retain(|_, it| it.strong_count() > 0);
        let taken: usize = self.0.values().map(Weak::strong_count).sum();
        let own = self.0.entry(address).or_default();
        if taken >= PERMITS_MAX || own.strong_count() >= ADDRESS_PERMITS_MAX {
            return None;
        }

        let permit = own.upgrade().unwrap_or_default();
        *own = Arc::downgrade(&permit);
        Some(RequestPermit {
            _entry: Arc::new(permit),
        })
    }
}

/// Counts the bytes of large answers. Small ones always fit, so unread ones stop no ordinary page.
pub(crate) struct AnswerMemory {
    /// The limit on the bytes that no permit covers.
    bytes_max: usize,
    shares: Vec<Weak<usize>>,
}

impl AnswerMemory {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            shares: vec![],
        }
    }

    /// Returns a share to keep until the answer is sent, if there is room.
    pub(crate) fn reserve(&mut self, bytes: usize) -> Option<Arc<usize>> {
        self.shares.retain(|share| share.strong_count() > 0);
        let taken: usize = self
            .shares
            .iter()
            .filter_map(Weak::upgrade)
            .map(|share| *share)
            .sum();

        let share = Arc::new(bytes.saturating_sub(PERMIT_BYTES));
        self.shares.push(Arc::downgrade(&share));
        // Otherwise an answer above the limit could never be sent.
        let is_alone = taken == 0;
        (is_alone || *share == 0 || taken + *share <= self.bytes_max).then_some(share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client may ask for whole values, and never read them.
    #[test]
    fn unsent_answers_keep_only_large_ones_out() {
        let mut memory = AnswerMemory::new(1_000);
        let unsent = memory.reserve(PERMIT_BYTES + 2_000).unwrap();

        assert!(memory.reserve(PERMIT_BYTES + 1).is_none());
        assert!(memory.reserve(PERMIT_BYTES).is_some());
        drop(unsent);
        assert!(memory.reserve(PERMIT_BYTES + 1).is_some());
    }
}
