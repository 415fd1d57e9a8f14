//! The limit on requests in progress. Pure.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

const PLACES_MAX: usize = 512;
/// One address must not keep all others out.
pub(crate) const ADDRESS_PLACES_MAX: usize = 64;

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
