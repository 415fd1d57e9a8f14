//! State that all maps of a process share.

use milonga_host::cache::ByteCache;
use milonga_host::sync::{Mutex, MutexGuard, watch};

use super::value::ValueId;
use crate::Objects;

/// The default limit of the cache.
const CACHE_BYTES: u64 = 64 << 20;

pub(crate) struct SharedMapState {
    /// Cached values that are stored in the log. Never locked together with others.
    cache: Mutex<ByteCache<ValueId>>,
    /// Changes with any map that has leases.
    leased_maps: watch::Sender<()>,
}

impl Default for SharedMapState {
    fn default() -> Self {
        Self {
            cache: Mutex::new(ByteCache::new(CACHE_BYTES)),
            leased_maps: watch::Sender::new(()),
        }
    }
}

impl Objects {
    /// Limits the memory for cached values that are stored in the log, for all maps together
    /// ([`crate::Map::keep_in_log`]). The default is 64 MiB. A transaction cannot read more of them
    /// than that.
    pub fn hold(&self, bytes: u64) {
        self.cache().limit(bytes);
    }

    pub(super) fn cache(&self) -> MutexGuard<'_, ByteCache<ValueId>> {
        self.map_state().cache.lock()
    }

    /// Wakes the tasks that expire the leases of maps.
    pub(super) fn leased_maps(&self) -> &watch::Sender<()> {
        &self.map_state().leased_maps
    }

    fn map_state(&self) -> &SharedMapState {
        self.type_state()
            .downcast_ref()
            .expect("`Objects::new` has passed this type")
    }
}
