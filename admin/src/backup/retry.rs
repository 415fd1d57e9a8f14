//! A store whose reads wait through an outage, for a restore that takes hours.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::Clock;

use super::outcome::StoreError;
use super::store::{BackupStore, Creation, SharedStore, StoreFuture};

const OUTAGE_MAX: Duration = Duration::from_secs(300);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Repeats each read of an object for five minutes while `store` is unavailable. Listings are not
/// repeated: one comes first, so a wrong address still fails soon.
pub fn with_read_retries(store: SharedStore, clock: Clock) -> SharedStore {
    let keys = store.keys().cloned();
    SharedStore::new(RetryingStore { store, clock }).with_keys(keys)
}

struct RetryingStore {
    store: SharedStore,
    clock: Clock,
}

impl RetryingStore {
    fn repeat<'a>(
        &'a self,
        read: impl Fn() -> StoreFuture<'a, Option<Bytes>> + Send + 'a,
    ) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let deadline = self.clock.now().plus(OUTAGE_MAX);
            loop {
                match read().await {
                    Err(StoreError::Unavailable(why)) if self.clock.now() < deadline => {
                        tracing::warn!(%why, "the backup cannot be read; trying again");
                    }
                    outcome => return outcome,
                }
                self.clock.sleep(RETRY_PAUSE).await;
            }
        })
    }
}

impl BackupStore for RetryingStore {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation> {
        self.store.create(name, bytes)
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        self.repeat(move || self.store.get(name))
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.repeat(move || self.store.read_range(name, range.clone()))
    }

    fn list<'a>(&'a self, folder: &'a str) -> StoreFuture<'a, BTreeMap<String, u64>> {
        self.store.list(folder)
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.store.delete(name)
    }
}
