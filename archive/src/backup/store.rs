//! The place of a backup, as a trait, and the test that it must pass before it is written.

use std::collections::BTreeMap;
use std::ops::Range;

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

/// The outcome of [`BackupStore::create`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Creation {
    /// The object is durable.
    Created,
    /// The name is taken, perhaps by an earlier attempt of the same call.
    Exists,
}

/// The start of a page of a listing.
#[derive(Clone, Debug)]
pub enum PageStart {
    /// Behind this full name, which need not exist; at the first name if it is empty.
    After(String),
    /// Where [`ListingPage::next`] says.
    Token(String),
}

/// A part of a listing. Pages follow each other in the order of the names.
#[derive(Clone, Debug, Default)]
pub struct ListingPage {
    /// Full names and sizes. A page may be empty, although others follow.
    pub objects: BTreeMap<String, u64>,
    /// The token of the next page, unless this is the last.
    pub next: Option<String>,
}

/// Immutable objects with names like `folder/name`. Each call sees all that finished before it.
pub trait BackupStore: Send + Sync {
    /// Stores all of `bytes` atomically, unless the object exists.
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation>;

    /// Reads an object, if it exists.
    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>>;

    /// Reads the bytes `range` of an object; `None` if it is missing, or ends before them.
    fn read_range<'a>(&'a self, name: &'a str, range: Range<u64>)
    -> StoreFuture<'a, Option<Bytes>>;

    /// Some of the objects and folders right in `folder`, or in `""`.
    fn list_page<'a>(&'a self, folder: &'a str, start: PageStart) -> StoreFuture<'a, ListingPage>;

    /// The full names and the sizes of all of them.
    fn list<'a>(&'a self, folder: &'a str) -> StoreFuture<'a, BTreeMap<String, u64>> {
        Box::pin(async move {
            let mut all = BTreeMap::new();
            let mut next = Some(PageStart::After(String::new()));
            while let Some(start) = next {
                let page = self.list_page(folder, start).await?;
                all.extend(page.objects);
                next = page.next.map(PageStart::Token);
            }
            Ok(all)
        })
    }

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
        // A request whose reply was lost is repeated.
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

/// Checks only that the store takes and deletes an object. Concurrent writes of one name take
/// seconds in some servers, and each leaves warnings in their logs.
pub(super) async fn probe_briefly(
    store: &dyn BackupStore,
    random: &Random,
) -> Result<(), StoreError> {
    let name = format!("{PROBES}/{:016x}", random.next());
    store.create(&name, vec![0].into()).await?;
    store.delete(&name).await
}

async fn probe_with(store: &dyn BackupStore, name: &str) -> Result<(), StoreError> {
    let create = |rival| store.create(name, vec![0, rival, 0].into());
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
    if store.read_range(name, 1..2).await?
        != first.and_then(|it| Some(it.get(1..2)?.to_vec().into()))
    {
        return Err(StoreError::Unfit("it does not return a part of an object"));
    }
    if !store.list(PROBES).await?.contains_key(name) {
        return Err(StoreError::Unfit("it does not list a new object"));
    }
    Ok(())
}
