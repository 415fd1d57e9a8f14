//! Native locks.

use milonga_objects::Object;
use milonga_objects::lock::{LockOwner, LockState};

use crate::api::error::{Answer, ExploreError};
use crate::api::keys::{LockClaim, LockRow, LocksQuery};
use crate::api::page::{Blob, Page};
use crate::inquiry::{Inquiry, read_together};
use crate::names::NamedObject;
use crate::paging::{
    KEY_BYTES_MAX, NESTED_MAX, VALUE_BYTES_MAX, decode_cursor, limit_of, take_page,
};

impl Inquiry {
    pub(crate) async fn locks(&self, query: &LocksQuery) -> Answer<Page<LockRow>> {
        if let Some(name) = &query.keyspace {
            return match self.keyspace(Some(name))? {
                keyspace if !keyspace.is_map() => keyspace.etcd_locks(query).await,
                _ => Err(ExploreError::bad(
                    "a map has no locks; expected a keyspace of etcd",
                )),
            };
        }

        let first = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let is_visible =
            |it: &&NamedObject| self.has(it, &[LockState::KIND]) && self.viewer.sees_whole(it);
        let page = take_page(
            self.names.starting_at(first).filter(is_visible),
            limit_of(query.limit),
            |it| &it.name,
        );
        let rows = page.map(|it| self.lock(it));
        Ok(Page {
            items: read_together(rows.items).await?,
            next: rows.next,
        })
    }

    async fn lock(&self, object: &NamedObject) -> Answer<LockRow> {
        let claim = |it: &LockOwner, holds: bool| LockClaim {
            owner: Blob::new(&it.owner, VALUE_BYTES_MAX),
            token: holds.then(|| it.fence.to_string()),
            lease: None,
            ttl_ms: it.lease_ms,
        };
        Ok(self.open(object).await?.read(|lock: &LockState| LockRow {
            name: Blob::new(object.name.as_bytes(), KEY_BYTES_MAX),
            holder: lock.holder().map(|it| claim(it, true)),
            waiters: lock
                .waiting()
                .take(NESTED_MAX)
                .map(|it| claim(it, false))
                .collect(),
            waiter_count: lock.waiting().count(),
        }))
    }
}
