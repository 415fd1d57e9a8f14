//! The folders of a keyspace: the beginnings of its keys up to their next slash.

use super::keyspace::{OpenKeyspace, SCANNED_KEYS_MAX};
use super::store::KeyStore;
use crate::api::error::Answer;
use crate::api::keys::KeysQuery;
use crate::api::page::{Blob, Page};
use crate::paging::{KEY_BYTES_MAX, decode_cursor, encode_cursor, limit_of};

const SEPARATOR: u8 = b'/';

impl OpenKeyspace<'_> {
    pub(crate) async fn folders(&self, query: &KeysQuery) -> Answer<Page<Blob>> {
        let prefix = query.prefix.as_bytes();
        let first: Vec<u8> = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let first = first.max(prefix.to_vec());
        self.read(|store| self.scan_folders(store, prefix, first, limit_of(query.limit)))
            .await
    }

    /// A folder is listed for its first key that exists and is visible. Its others are skipped.
    fn scan_folders(
        &self,
        store: &dyn KeyStore,
        prefix: &[u8],
        mut first: Vec<u8>,
        limit: usize,
    ) -> Page<Blob> {
        let boundaries = self.viewer.key_boundaries();
        let mut items = vec![];
        let mut scanned = 0;

        while let Some(found) = self.first_visible(store, prefix, first, &boundaries) {
            let folder = folder_of(&found.key, prefix).filter(|_| found.value.is_some());
            if scanned == SCANNED_KEYS_MAX || items.len() == limit && folder.is_some() {
                let next = Some(encode_cursor(&found.key));
                return Page { items, next };
            }

            scanned += 1;
            items.extend(folder.map(|it| Blob::new(it, KEY_BYTES_MAX)));
            first = match folder {
                Some(folder) => [&folder[..folder.len() - 1], &[SEPARATOR + 1]].concat(),
                None => [&found.key, &[0][..]].concat(),
            };
        }
        Page { items, next: None }
    }
}

/// A slash right after the prefix ends no folder, so the first folders of `/a/b` and `a/b` are
/// `/a/` and `a/`.
fn folder_of<'a>(key: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let start = prefix.len() + 1;
    let length = key.get(start..)?.iter().position(|it| *it == SEPARATOR)?;
    Some(&key[..=start + length])
}
