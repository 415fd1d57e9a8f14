//! The place of a backup, as a trait, and the test that it must pass before it is written.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::{BoxFuture, Random, join_all};

use super::object::{CHUNKS, INDEX, MANIFESTS};
use super::outcome::StoreError;

/// The folder of the objects with which a store is tested.
const PROBES: &str = "probes";
/// Concurrent writes of one name with which a store is tested.
const RIVALS: u8 = 4;

/// The answer of a store.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;
/// A store with several users.
pub type SharedStore = Arc<dyn BackupStore>;

/// The outcome of [`BackupStore::create`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Creation {
    /// The object is durable.
    Created,
    /// The name is taken, perhaps by an earlier attempt of the same call.
    Exists,
}

/// Immutable objects with names like `folder/name`. Each call sees all that finished before it.
pub trait BackupStore: Send + Sync {
    /// Stores all of `bytes` atomically, unless the object exists.
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation>;

    /// Reads an object, if it exists.
    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>>;

    /// The full names and the sizes of the objects and folders right in `folder`, or in `""`.
    fn list<'a>(&'a self, folder: &'a str) -> StoreFuture<'a, BTreeMap<String, u64>>;

    /// Deletes an object, if it exists.
    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()>;
}

/// Creates an object. Returns false if one with other bytes has its name.
pub(super) async fn create_own(
    store: &dyn BackupStore,
    name: &str,
    bytes: Bytes,
) -> Result<bool, StoreError> {
    Ok(match store.create(name, bytes.clone()).await? {
        Creation::Created => true,
        // The store's client repeats a request whose reply was lost.
        Creation::Exists => store.get(name).await? == Some(bytes),
    })
}

/// Refuses a place with other content, and a store on which two writers could both commit.
pub(super) async fn probe(store: &dyn BackupStore, random: &Random) -> Result<(), StoreError> {
    let mut found = store.list("").await?;
    if !found.contains_key(MANIFESTS) {
        found.retain(|name, _| ![CHUNKS, INDEX, PROBES, "lost+found"].contains(&name.as_str()));
        if let Some((name, _)) = found.pop_first() {
            return Err(StoreError::ForeignObject(name));
        }
    }
    let name = format!("{PROBES}/{:016x}", random.next());
    let probed = probe_with(store, &name).await;
    probed.and(store.delete(&name).await)
}

async fn probe_with(store: &dyn BackupStore, name: &str) -> Result<(), StoreError> {
    let create = |rival| store.create(name, vec![rival].into());
    let mut outcomes = join_all((0..RIVALS).map(create)).await;
    let first = store.get(name).await;
    outcomes.push(create(RIVALS).await);

    if outcomes
        .iter()
        .filter(|it| matches!(it, Ok(Creation::Created)))
        .count()
        > 1
    {
        return Err(StoreError::Unfit(
            "it overwrites an object in spite of `If-None-Match: *`",
        ));
    }

    outcomes.into_iter().try_for_each(|it| it.map(drop))?;
    let first = first?;
    if first.is_none() || store.get(name).await? != first {
        return Err(StoreError::Unfit("it does not return what was written"));
    }
    if !store.list(PROBES).await?.contains_key(name) {
        return Err(StoreError::Unfit("it does not list a new object"));
    }
    Ok(())
}
