//! A store whose calls end, also in a network folder that never answers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use milonga_host::Clock;

use crate::backup::{BackupStore, Creation, SharedStore, StoreError, StoreFuture};

/// Longer than the attempts of an S3 client together.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A listing of a million chunks takes a thousand requests.
const LISTING_TIMEOUT: Duration = Duration::from_secs(600);

/// Without these, an archiver that waits forever would keep its role. After one timeout, all
/// calls fail at once, so that no cleanup waits as long again.
pub(super) fn with_timeouts(store: SharedStore, clock: Clock) -> SharedStore {
    let keys = store.keys().cloned();
    let timed = TimedStore {
        store,
        clock,
        has_timed_out: AtomicBool::new(false),
    };
    SharedStore::new(timed).with_keys(keys)
}

struct TimedStore {
    store: SharedStore,
    clock: Clock,
    has_timed_out: AtomicBool,
}

impl TimedStore {
    fn limit<'a, T: Send + 'a>(
        &'a self,
        time: Duration,
        call: StoreFuture<'a, T>,
    ) -> StoreFuture<'a, T> {
        Box::pin(async move {
            if !self.has_timed_out.load(Ordering::Relaxed)
                && let Ok(answer) = self.clock.within(time, call).await
            {
                return answer;
            }

            self.has_timed_out.store(true, Ordering::Relaxed);
            let why = "a request to the store has had no answer for a minute or more";
            Err(StoreError::Unavailable(why.to_owned()))
        })
    }
}

impl BackupStore for TimedStore {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation> {
        self.limit(CALL_TIMEOUT, self.store.create(name, bytes))
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        self.limit(CALL_TIMEOUT, self.store.get(name))
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.limit(CALL_TIMEOUT, self.store.read_range(name, range))
    }

    fn list<'a>(&'a self, folder: &'a str) -> StoreFuture<'a, BTreeMap<String, u64>> {
        let is_long = folder == crate::backup::CHUNKS;
        let time = if is_long {
            LISTING_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        self.limit(time, self.store.list(folder))
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.limit(CALL_TIMEOUT, self.store.delete(name))
    }
}
