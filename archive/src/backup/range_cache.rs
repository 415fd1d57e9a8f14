//! Fetches parts of a backup's objects in the background, and keeps them for a while.
//!
//! A fetch outlasts the read that has asked for it. So a store that is too slow for one attempt
//! of a reader still serves its next, and readers can ask for what they will need later.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::Shared;
use milonga_host::cache::ByteCache;
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Clock, Host, WeakTasks};
use tokio::sync::Semaphore;

use super::outcome::StoreError;
use super::retry::StoreRetries;
use super::shared_store::SharedStore;

/// The memory for fetched bytes.
const CACHED_BYTES: u64 = 96 << 20;
/// The bytes that are fetched at once, and the least that a request counts for.
const FETCHED_BYTES_MAX: u32 = 32 << 20;
const REQUEST_BYTES_MIN: u32 = 256 << 10;
/// The number of unfinished fetches from which none is begun ahead of its reader.
const PENDING_MAX: usize = 2_048;
/// The time for which a call is repeated after errors. It is short, since a reader can ask another
/// archiver, and repeats its read itself.
const OUTAGE_MAX: Duration = Duration::from_millis(300);

/// The result of work in the background, for any number of waiters.
pub(super) type Pending<T> = Shared<BoxFuture<'static, Result<T, StoreError>>>;

/// The name of an object, and the start and end of a part of it.
type RangeKey = (Arc<str>, u64, u64);

pub(super) struct RangeCache {
    pub(super) store: SharedStore,
    pub(super) clock: Clock,
    tasks: WeakTasks,
    bandwidth: Semaphore,
    state: Mutex<CacheState>,
}

struct CacheState {
    fetched: ByteCache<RangeKey>,
    pending: BTreeMap<RangeKey, Pending<Option<Bytes>>>,
    /// The error of the last call that has ended. Its readers may have stopped waiting by then.
    failure: Option<StoreError>,
}

impl RangeCache {
    pub(super) fn new(store: &SharedStore, host: &Host) -> Arc<Self> {
        Arc::new(Self {
            store: (store.clone()).with_retries(StoreRetries::on(host, OUTAGE_MAX)),
            clock: host.clock.clone(),
            tasks: host.tasks.downgrade(),
            bandwidth: Semaphore::new(FETCHED_BYTES_MAX as usize),
            state: Mutex::new(CacheState {
                fetched: ByteCache::new(CACHED_BYTES),
                pending: BTreeMap::new(),
                failure: None,
            }),
        })
    }

    /// The bytes at `range` of the object `name`; `None` if that is missing or shorter.
    pub(super) fn fetch(self: &Arc<Self>, name: &str, range: Range<u64>) -> Pending<Option<Bytes>> {
        let key = (Arc::from(name), range.start, range.end);
        let mut state = self.state.lock();
        if let Some(bytes) = state.fetched.get(&key) {
            return std::future::ready(Ok(Some(bytes))).boxed().shared();
        }
        if let Some(pending) = state.pending.get(&key) {
            return pending.clone();
        }

        let (cache, own_key) = (Arc::clone(self), key.clone());
        let pending = self.in_background(async move {
            let fetched = cache.fetch_uncached(&own_key.0, range).await;
            let fetched = fetched.map(|found| found.map(in_own_buffer));

            let mut state = cache.state.lock();
            state.pending.remove(&own_key);
            if let Ok(Some(bytes)) = &fetched {
                state.fetched.put(own_key, bytes.clone());
            }
            fetched
        });
        state.pending.insert(key, pending.clone());
        pending
    }

    /// Like [`RangeCache::fetch`], but always asks the store, and keeps nothing.
    pub(super) async fn fetch_uncached(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, StoreError> {
        let bytes = range.end - range.start;
        let share = bytes.clamp(REQUEST_BYTES_MIN.into(), FETCHED_BYTES_MAX.into());
        let _share = self.bandwidth.acquire_many(share as u32).await;

        let fetched = self.call(self.store.read_range(name, range)).await?;
        Ok(fetched.filter(|it| it.len() as u64 == bytes))
    }

    /// Runs calls of the store, and notes their error.
    pub(super) async fn call<T>(
        &self,
        calls: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let answer = calls.await;
        self.state.lock().failure = answer.as_ref().err().cloned();
        answer
    }

    /// Fails if the last call has failed, or calls wait for a store that has fallen silent.
    pub(super) fn check_answers(&self) -> Result<(), StoreError> {
        self.store.check_silence()?;
        self.state.lock().failure.clone().map_or(Ok(()), Err)
    }

    /// Runs `work` to its end, whether or not anything waits for it.
    pub(super) fn in_background<T: Clone + Send + Sync + 'static>(
        &self,
        work: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> Pending<T> {
        let pending = work.boxed().shared();
        self.tasks.spawn(pending.clone().map(drop));
        pending
    }

    /// False while so much is being fetched that nothing should be read ahead.
    pub(super) fn has_room(&self) -> bool {
        self.state.lock().pending.len() < PENDING_MAX
    }

    /// Drops what it has of a damaged object, which an admin may bring back.
    pub(super) fn forget(&self, name: &str) {
        self.state.lock().fetched.retain(|key| &*key.0 != name);
    }
}

/// A short answer is a slice of its connection's buffer, all of which would stay in memory with it.
/// Bytes that fill a buffer of their own are not copied.
fn in_own_buffer(bytes: Bytes) -> Bytes {
    Vec::from(bytes).into_boxed_slice().into()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use miniature::Cluster;

    use super::*;
    use crate::backup::tests::client;
    use crate::backup::{MemoryStore, StoreFault};

    /// A call is given up when the read that has asked for it no longer waits. A dead store then
    /// seemed to be only slow.
    #[tokio::test(start_paused = true)]
    async fn a_failure_is_reported_to_later_reads_until_the_store_answers() {
        let is_down = Arc::new(AtomicBool::new(true));
        let shared = Arc::clone(&is_down);
        let store = MemoryStore::default().faulty_client(move || {
            let fails = shared.load(Ordering::Relaxed);
            Box::pin(async move { fails.then_some(StoreFault::LostRequest) })
        });
        let log = client(&Cluster::with_writes(1, 1, 1, 3, true));
        let cache = RangeCache::new(&store, log.host());

        cache.fetch("chunks/a", 0..1).await.unwrap_err();
        assert!(cache.check_answers().is_err());

        is_down.store(false, Ordering::Relaxed);
        cache.fetch("chunks/a", 0..1).await.unwrap();
        assert!(cache.check_answers().is_ok());
    }

    /// The limit counts only the fetched bytes.
    #[tokio::test(start_paused = true)]
    async fn a_cached_range_does_not_keep_the_buffer_in_which_it_came() {
        let store = SharedStore::new(MemoryStore::default());
        let buffer = Bytes::from(vec![7; 1_000]);
        store.create("chunks/a", buffer.clone()).await.unwrap();
        let log = client(&Cluster::with_writes(1, 1, 1, 3, true));
        let cache = RangeCache::new(&store, log.host());

        let fetched = cache.fetch("chunks/a", 0..2).await.unwrap();
        store.delete("chunks/a").await.unwrap();

        assert_eq!(fetched.unwrap()[..], [7, 7]);
        assert!(buffer.is_unique());
    }
}
