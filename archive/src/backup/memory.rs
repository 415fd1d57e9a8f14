//! A store in memory whose calls fail as a test or a simulation decides.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use milonga_host::BoxFuture;

use super::outcome::StoreError;
use super::shared_store::SharedStore;
use super::store::{BackupStore, Creation, ListingPage, PageStart, StoreFuture};

/// A fault that is injected into one call.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StoreFault {
    /// It fails without effect.
    LostRequest,
    /// It takes effect, and fails.
    LostReply,
    /// It is executed twice, and returns the second answer.
    Repeated,
    /// It ignores that the object exists.
    Overwrite,
    /// It lists only the first two objects, and claims to be complete.
    ShortListing,
    /// It refuses to create an object.
    ReadOnly,
}

type StoredObjects = BTreeMap<String, Bytes>;
type FaultRule = dyn Fn() -> BoxFuture<'static, Option<StoreFault>> + Send + Sync;

/// Objects in memory. Clones share them.
#[derive(Clone, Default)]
pub struct MemoryStore {
    objects: Arc<Mutex<StoredObjects>>,
    fetched_bytes: Arc<AtomicU64>,
    /// The names of the objects that cannot be read, since they are in cold storage.
    cold: Arc<Mutex<BTreeSet<String>>>,
    page_size: Option<usize>,
    rule: Option<Arc<FaultRule>>,
}

impl MemoryStore {
    /// The same store, whose listings have pages of so many names.
    pub fn with_page_size(self, names: usize) -> Self {
        let page_size = Some(names);
        Self { page_size, ..self }
    }

    /// Moves the objects with these `names` to cold storage, and all others out of it.
    pub fn set_cold(&self, names: BTreeSet<String>) {
        *self.cold.lock().expect("no call panics") = names;
    }

    fn check_warm(&self, name: &str) -> Result<(), StoreError> {
        if self.cold.lock().expect("no call panics").contains(name) {
            return Err(StoreError::Cold(name.to_owned()));
        }
        Ok(())
    }

    /// A client without faults.
    pub fn client(&self) -> SharedStore {
        SharedStore::new(self.clone())
    }

    /// A client that awaits `rule` before each call.
    pub fn faulty_client(
        &self,
        rule: impl Fn() -> BoxFuture<'static, Option<StoreFault>> + Send + Sync + 'static,
    ) -> SharedStore {
        SharedStore::new(Self {
            rule: Some(Arc::new(rule)),
            ..self.clone()
        })
    }

    /// The objects by name, to count or damage them.
    pub fn objects(&self) -> MutexGuard<'_, StoredObjects> {
        self.objects.lock().expect("no call panics")
    }

    /// The bytes that all reads have returned.
    pub fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes.load(Ordering::Relaxed)
    }

    fn count(&self, fetched: Bytes) -> Bytes {
        self.fetched_bytes
            .fetch_add(fetched.len() as u64, Ordering::Relaxed);
        fetched
    }

    fn call<'a, T>(
        &'a self,
        effect: impl Fn(&mut StoredObjects, Option<StoreFault>) -> T + Send + 'a,
    ) -> StoreFuture<'a, T> {
        Box::pin(async move {
            let fault = match &self.rule {
                Some(rule) => rule().await,
                None => None,
            };
            if matches!(fault, Some(StoreFault::LostReply | StoreFault::Repeated)) {
                effect(&mut self.objects(), fault);
            }
            if matches!(fault, Some(StoreFault::LostReply | StoreFault::LostRequest)) {
                return Err(StoreError::Unavailable(
                    "the store does not answer".to_owned(),
                ));
            }
            Ok(effect(&mut self.objects(), fault))
        })
    }
}

impl BackupStore for MemoryStore {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation> {
        let call = self.call(move |objects, fault| {
            if fault == Some(StoreFault::ReadOnly) {
                return Err(StoreError::Refused("access is denied".to_owned()));
            }
            if objects.contains_key(name) && fault != Some(StoreFault::Overwrite) {
                return Ok(Creation::Exists);
            }
            objects.insert(name.to_owned(), bytes.clone());
            Ok(Creation::Created)
        });
        Box::pin(async move { call.await? })
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        let call = self.call(move |objects, _| Some(self.count(objects.get(name)?.clone())));
        Box::pin(async move {
            call.await
                .and_then(|found| self.check_warm(name).and(Ok(found)))
        })
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        let call = self.call(move |objects, _| {
            let object = objects.get(name)?;
            let part = object.get(range.start as usize..range.end as usize)?;
            Some(self.count(object.slice_ref(part)))
        });
        Box::pin(async move {
            call.await
                .and_then(|found| self.check_warm(name).and(Ok(found)))
        })
    }

    fn list_page<'a>(&'a self, folder: &'a str, start: PageStart) -> StoreFuture<'a, ListingPage> {
        let (PageStart::After(after) | PageStart::Token(after)) = start;
        self.call(move |objects, fault| {
            let mut listed: BTreeMap<_, _> = objects
                .iter()
                .filter_map(|(name, bytes)| match name.split('/').next()? {
                    top if folder.is_empty() => Some((top.to_owned(), 0)),
                    top => (top == folder).then(|| (name.clone(), bytes.len() as u64)),
                })
                .collect();
            listed.retain(|name, _| *name > after);

            let is_short = fault == Some(StoreFault::ShortListing);
            let size = if is_short { Some(2) } else { self.page_size };
            let size = size.unwrap_or(usize::MAX);
            let has_more = !is_short && listed.len() > size;
            let objects: BTreeMap<_, _> = listed.into_iter().take(size).collect();
            let next = objects.keys().next_back().filter(|_| has_more).cloned();
            ListingPage { objects, next }
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.call(move |objects, _| drop(objects.remove(name)))
    }
}
