//! A store in memory whose calls fail as a test or a simulation decides.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use milonga_host::BoxFuture;

use super::outcome::StoreError;
use super::store::{BackupStore, Creation, SharedStore, StoreFuture};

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
    rule: Option<Arc<FaultRule>>,
}

impl MemoryStore {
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
        self.call(move |objects, _| Some(self.count(objects.get(name)?.clone())))
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.call(move |objects, _| {
            let object = objects.get(name)?;
            let part = object.get(range.start as usize..range.end as usize)?;
            Some(self.count(object.slice_ref(part)))
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> StoreFuture<'a, BTreeMap<String, u64>> {
        self.call(move |objects, fault| {
            let listed =
                objects
                    .iter()
                    .filter_map(|(name, bytes)| match name.split('/').next()? {
                        top if folder.is_empty() => Some((top.to_owned(), 0)),
                        top => (top == folder).then(|| (name.clone(), bytes.len() as u64)),
                    });
            let is_short = fault == Some(StoreFault::ShortListing);
            listed.take(if is_short { 2 } else { usize::MAX }).collect()
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.call(move |objects, _| drop(objects.remove(name)))
    }
}
