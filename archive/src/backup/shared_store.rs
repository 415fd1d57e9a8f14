//! The place of a backup as its users hold it: a store, with its keys and its rules for retries.

use std::ops::Deref;
use std::sync::Arc;

use super::keys::BackupKeys;
use super::outcome::StoreError;
use super::retry::{RetryingStore, StoreRetries};
use super::store::{BackupStore, ListingPage, PageStart};

/// The place of a backup, and its keys if it is encrypted. Clones share the store.
#[derive(Clone)]
pub struct SharedStore {
    objects: Arc<dyn BackupStore>,
    /// The same objects, if calls are repeated.
    retrying: Option<Arc<RetryingStore>>,
    keys: Option<BackupKeys>,
}

impl SharedStore {
    /// The place of a backup that is not encrypted. No call is repeated, and none has a time limit.
    pub fn new(objects: impl BackupStore + 'static) -> Self {
        Self {
            objects: Arc::new(objects),
            retrying: None,
            keys: None,
        }
    }

    /// The same place, whose calls are repeated by these rules in place of any earlier ones.
    pub fn with_retries(self, retries: StoreRetries) -> Self {
        let retrying = RetryingStore::new(Arc::clone(&self.objects), retries);
        Self {
            retrying: Some(Arc::new(retrying)),
            ..self
        }
    }

    /// Fails while calls wait for a store that has fallen silent.
    pub(super) fn check_silence(&self) -> Result<(), StoreError> {
        self.retrying
            .as_deref()
            .map_or(Ok(()), RetryingStore::check_silence)
    }

    /// The first page of `folder` with names above `after`. It is empty only if there are none.
    pub(super) async fn list_from(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<ListingPage, StoreError> {
        let mut start = PageStart::After(after.to_owned());
        loop {
            let mut page = self.list_page(folder, start).await?;
            page.objects.retain(|name, _| name.as_str() > after);
            match page.next {
                Some(token) if page.objects.is_empty() => start = PageStart::Token(token),
                Some(_) | None => return Ok(page),
            }
        }
    }

    /// The same place. With keys, new objects are encrypted, and unencrypted ones are refused.
    pub fn with_keys(self, keys: Option<BackupKeys>) -> Self {
        Self { keys, ..self }
    }

    /// The keys, if the backup is encrypted.
    pub fn keys(&self) -> Option<&BackupKeys> {
        self.keys.as_ref()
    }
}

impl Deref for SharedStore {
    type Target = dyn BackupStore;

    fn deref(&self) -> &Self::Target {
        match &self.retrying {
            Some(retrying) => &**retrying,
            None => &*self.objects,
        }
    }
}
