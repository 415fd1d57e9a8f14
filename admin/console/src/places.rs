//! The limits on requests in progress, and on their unsent answers. Pure.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

const PLACES_MAX: usize = 512;
/// One address must not keep all others out.
pub(crate) const ADDRESS_PLACES_MAX: usize = 64;
/// The bytes of an answer that its place covers, and the further bytes of all answers together.
const PLACE_BYTES: usize = 128 << 10;
const EXTRA_BYTES_MAX: usize = 128 << 20;

/// The place of one request. Clones share it.
#[derive(Clone)]
pub(crate) struct RequestPlace {
    _entry: Arc<dyn Send + Sync>,
}

/// Counts the requests of each address: each holds a reference to its entry.
#[derive(Default)]
pub(crate) struct RequestPlaces(BTreeMap<IpAddr, Weak<()>>);

impl RequestPlaces {
    /// Returns a place to keep until the answer is sent, if there is room.
    pub(crate) fn enter(&mut self, address: IpAddr) -> Option<RequestPlace> {
        self.0.retain(|_, it| it.strong_count() > 0);
        let taken: usize = self.0.values().map(Weak::strong_count).sum();
        let own = self.0.entry(address).or_default();
        if taken >= PLACES_MAX || own.strong_count() >= ADDRESS_PLACES_MAX {
            return None;
        }
        let place = own.upgrade().unwrap_or_default();
        *own = Arc::downgrade(&place);
        Some(RequestPlace {
            _entry: Arc::new(place),
        })
    }
}

/// Counts the bytes of large answers. Small ones always fit, so unread ones stop no ordinary page.
#[derive(Default)]
pub(crate) struct AnswerMemory(Vec<Weak<usize>>);

impl AnswerMemory {
    /// Returns a share to keep until the answer is sent, if there is room.
    pub(crate) fn reserve(&mut self, bytes: usize) -> Option<Arc<usize>> {
        self.0.retain(|it| it.strong_count() > 0);
        let taken: usize = self.0.iter().filter_map(Weak::upgrade).map(|it| *it).sum();
        let share = Arc::new(bytes.saturating_sub(PLACE_BYTES));
        self.0.push(Arc::downgrade(&share));
        (taken + *share <= EXTRA_BYTES_MAX).then_some(share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client may ask for whole values, and never read them.
    #[test]
    fn unsent_answers_keep_only_large_ones_out() {
        let mut memory = AnswerMemory::default();
        let unsent = memory.reserve(PLACE_BYTES + EXTRA_BYTES_MAX).unwrap();

        assert!(memory.reserve(PLACE_BYTES + 1).is_none());
        assert!(memory.reserve(PLACE_BYTES).is_some());
        drop(unsent);
        assert!(memory.reserve(PLACE_BYTES + 1).is_some());
    }
}
