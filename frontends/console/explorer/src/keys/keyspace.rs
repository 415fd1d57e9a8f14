//! The lists of keys and leases.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_objects::inspect::read_value;
use milonga_objects::map::{MapState, MapValue};
use milonga_objects::users::Operation::Read;
use milonga_objects::users::ResourceKind;

use super::store::{KeyStore, StoredVersion};
use crate::api::error::{Answer, ExploreError};
use crate::api::keys::{KeyRow, KeysQuery, LeaseQuery, LeaseRow, LeasesQuery};
use crate::api::page::{Blob, Page};
use crate::inquiry::{Inquiry, read_together};
use crate::names::{ETCD, MAP, NamedObject};
use crate::paging::{
    KEY_BYTES_MAX, NESTED_MAX, VALUE_BYTES_MAX, decode_cursor, encode_cursor, limit_of, take_page,
};
use crate::viewer::Viewer;

/// Keys that one page examines. Deleted ones stay until a compaction.
pub(super) const SCANNED_KEYS_MAX: usize = 100_000;

/// A keyspace or a map, for one query.
pub(crate) struct OpenKeyspace<'a> {
    pub(super) inquiry: &'a Inquiry,
    pub(super) object: &'a NamedObject,
    pub(super) viewer: Viewer,
}

impl Inquiry {
    pub(crate) fn keyspace(&self, name: Option<&str>) -> Answer<OpenKeyspace<'_>> {
        let name = name.unwrap_or(ETCD);
        let Some(object) = self.find(name, &[ETCD, MAP]) else {
            let may_know = name == ETCD || self.viewer.may(Read, ResourceKind::Object, name);
            return Err(if may_know {
                ExploreError::NotFound("keyspace")
            } else {
                ExploreError::Forbidden
            });
        };
        let viewer = self.viewer.within(object).ok_or(ExploreError::Forbidden)?;
        Ok(OpenKeyspace {
            inquiry: self,
            object,
            viewer,
        })
    }
}

impl OpenKeyspace<'_> {
    pub(crate) async fn keys(&self, query: &KeysQuery) -> Answer<Page<KeyRow>> {
        let prefix = query.prefix.as_bytes();
        let first: Vec<u8> = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let first = first.max(prefix.to_vec());
        let page = self.read(|store| self.scan(store, prefix, first, limit_of(query.limit)));
        self.rows(page.await?, VALUE_BYTES_MAX).await
    }

    pub(crate) async fn leases(&self, query: &LeasesQuery) -> Answer<Page<LeaseRow>> {
        let first = decode_cursor(query.cursor.as_deref())?.unwrap_or(i64::MIN);
        let page = self.read(|store| {
            let visible = store
                .stored_leases(first)
                .filter(|it| self.viewer.sees_lease(it.keys));
            take_page(visible, limit_of(query.limit), |it| it.id).map(|it| LeaseRow {
                id: self.format_lease(it.id),
                ttl_ms: it.ttl_ms,
                renewed: it.renewed.0,
                keys: it
                    .keys
                    .iter()
                    .take(NESTED_MAX)
                    .map(|key| Blob::new(key, KEY_BYTES_MAX))
                    .collect(),
                key_count: it.keys.len(),
            })
        });
        page.await
    }

    pub(crate) async fn lease(&self, query: &LeaseQuery) -> Answer<Page<KeyRow>> {
        let id = u64::from_str_radix(&query.lease, if self.is_map() { 10 } else { 16 });
        let id = id
            .map_err(|_| ExploreError::bad("expected the id of a lease"))?
            .cast_signed();

        let first: Bytes = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let page = self.read(|store| {
            let lease = store.stored_leases(id).next();
            let lease = lease.filter(|it| it.id == id && self.viewer.sees_lease(it.keys))?;
            let keys = lease
                .keys
                .range(first..)
                .filter_map(|key| store.existing(key));
            Some(take_page(keys, limit_of(query.limit), |it| it.key))
        });
        self.rows(
            page.await?.ok_or(ExploreError::NotFound("lease"))?,
            VALUE_BYTES_MAX,
        )
        .await
    }

    fn scan(
        &self,
        store: &dyn KeyStore,
        prefix: &[u8],
        mut first: Vec<u8>,
        limit: usize,
    ) -> Page<StoredVersion> {
        let boundaries = self.viewer.key_boundaries();
        let mut items = vec![];
        let mut scanned = 0;

        while let Some(found) = self.first_visible(store, prefix, first, &boundaries) {
            if scanned == SCANNED_KEYS_MAX || items.len() == limit && found.value.is_some() {
                return Page {
                    items,
                    next: Some(encode_cursor(&found.key)),
                };
            }

            first = [&found.key, &[0][..]].concat();
            scanned += 1;
            items.extend(found.value.is_some().then_some(found));
        }
        Page { items, next: None }
    }

    /// The first key from `first` on that has `prefix`, and that the viewer may see. It may be
    /// deleted. `boundaries` are those of the viewer's grants.
    pub(super) fn first_visible(
        &self,
        store: &dyn KeyStore,
        prefix: &[u8],
        mut first: Vec<u8>,
        boundaries: &BTreeSet<Vec<u8>>,
    ) -> Option<StoredVersion> {
        loop {
            let found = store
                .first_key(&first)
                .filter(|it| it.key.starts_with(prefix))?;
            if self.viewer.sees_key(&found.key) {
                return Some(found);
            }
            let after = [&found.key, &[0][..]].concat();
            first.clone_from(boundaries.range(after..).next()?);
        }
    }

    pub(super) fn is_map(&self) -> bool {
        self.object.entry.kind == MAP
    }

    pub(super) fn format_lease(&self, id: i64) -> String {
        if self.is_map() {
            id.to_string()
        } else {
            format!("{id:016x}")
        }
    }

    pub(super) async fn read<T>(&self, read: impl FnOnce(&dyn KeyStore) -> T) -> Answer<T> {
        if !self.is_map() {
            return self.read_etcd(|it| read(&it)).await;
        }
        Ok(self
            .inquiry
            .open(self.object)
            .await?
            .read(|it: &MapState| read(it)))
    }

    pub(super) async fn rows(
        &self,
        page: Page<StoredVersion>,
        bytes_max: usize,
    ) -> Answer<Page<KeyRow>> {
        let rows = page.map(|it| self.row(it, bytes_max));
        Ok(Page {
            items: read_together(rows.items).await?,
            next: rows.next,
        })
    }

    async fn row(&self, found: StoredVersion, bytes_max: usize) -> Answer<KeyRow> {
        let value = match found.value {
            Some(MapValue::InLog(stored)) => {
                let read = read_value(
                    self.inquiry.log(),
                    self.object.entry.stream,
                    found.key.clone(),
                    *stored,
                );
                Some(self.inquiry.check(self.object, read.await).await?)
            }
            Some(MapValue::Here(value)) => Some(value),
            None => None,
        };

        Ok(KeyRow {
            key: Blob::new(&found.key, bytes_max.max(KEY_BYTES_MAX)),
            value: value.map(|it| Blob::new(&it, bytes_max)),
            revision: found.revision.to_string(),
            position: self.is_map().then_some(found.revision),
            created: found.created.map(|it| it.to_string()),
            version: found.version,
            lease: found.lease.map(|it| self.format_lease(it)),
        })
    }
}
