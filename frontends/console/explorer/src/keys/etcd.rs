//! The parts that only etcd's keyspaces have: stored versions, revisions, and locks made of keys.

use std::collections::{BTreeMap, BTreeSet};

use milonga_objects::map::MapValue;
use milonga_store::keys::keyspace::browse::{self, KeyspaceReader, LeaseInfo, VersionInfo};
use milonga_wire::{Position, Span};

use super::keyspace::OpenKeyspace;
use super::store::{KeyStore, StoredLease, StoredVersion};
use crate::api::error::{Answer, ExploreError};
use crate::api::keys::{LockClaim, LockRow, LocksQuery};
use crate::api::page::{Blob, Page};
use crate::paging::{
    KEY_BYTES_MAX, NESTED_MAX, VALUE_BYTES_MAX, decode_cursor, limit_of, take_page,
};

impl KeyStore for KeyspaceReader<'_> {
    fn first_key(&self, first: &[u8]) -> Option<StoredVersion> {
        self.keys_from(first).next().map(stored)
    }

    fn stored_leases(&self, first: i64) -> Box<dyn Iterator<Item = StoredLease<'_>> + '_> {
        Box::new(self.leases_from(first).map(|it| StoredLease {
            id: it.id,
            ttl_ms: it.ttl_ms,
            renewed: it.renewed,
            keys: it.keys,
        }))
    }
}

fn stored(it: VersionInfo) -> StoredVersion {
    StoredVersion {
        key: it.key,
        value: it.value.map(MapValue::Here),
        revision: it.revision.cast_unsigned(),
        created: it.created,
        version: it.version,
        lease: it.lease,
    }
}

impl OpenKeyspace<'_> {
    pub(super) async fn read_etcd<T>(
        &self,
        read: impl FnOnce(KeyspaceReader<'_>) -> T,
    ) -> Answer<T> {
        // The state of a past moment has values that were compacted since.
        let mut oldest = 0;
        if self.inquiry.at.is_some() && !self.viewer.sees_all() {
            oldest = self.inquiry.readable_from(self.object).await?;
        }

        let copy = self.inquiry.open(self.object).await?;
        let found = browse::read(&copy, |keys| keys.compacted_to(oldest).map(read));
        let unfinished =
            || ExploreError::Unavailable("an import of the keys is unfinished".to_owned());
        found.ok_or_else(unfinished)?.ok_or(ExploreError::Forbidden)
    }

    pub(super) async fn etcd_history(
        &self,
        key: &[u8],
        newest: u64,
        limit: usize,
    ) -> Answer<(Page<StoredVersion>, Option<u64>)> {
        let history = self.read_etcd(|keys| {
            let versions = keys
                .history(key, newest.try_into().unwrap_or(i64::MAX))
                .map(stored);
            (
                take_page(versions, limit, |it| it.revision),
                keys.compacted().map(i64::cast_unsigned),
            )
        });
        history.await
    }

    /// A lock is known only by the form of its keys, so this passes all keys that have a lease.
    pub(super) async fn etcd_locks(&self, query: &LocksQuery) -> Answer<Page<LockRow>> {
        let first: Vec<u8> = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let limit = limit_of(query.limit);
        let page = self.read_etcd(|keys| {
            let mut names = BTreeSet::new();
            for name in keys.leases_from(i64::MIN).flat_map(LeaseInfo::queues) {
                let (start, end) = ([name, b"/"].concat(), [name, b"0"].concat());
                if *name >= *first && self.viewer.sees_keys(&start, Some(&end)) {
                    names.insert(name);
                }
                if names.len() > limit + 1 {
                    names.pop_last();
                }
            }
            take_page(names.into_iter(), limit, |name| name).map(|name| self.queue(keys, name))
        });
        page.await
    }

    fn queue(&self, keys: KeyspaceReader<'_>, name: &[u8]) -> LockRow {
        let prefix = [name, b"/"].concat();
        let all = keys
            .keys_from(&prefix)
            .take_while(|it| it.key.starts_with(&prefix));
        let mut oldest = BTreeMap::new();
        let mut count = 0_usize;
        for key in all.filter(|it| it.value.is_some()) {
            count += 1;
            oldest.insert((key.created, key.key.clone()), key);
            if oldest.len() > NESTED_MAX + 1 {
                oldest.pop_last();
            }
        }

        let mut claims = oldest.into_values().map(|it| LockClaim {
            owner: Blob::new(it.value.as_deref().unwrap_or_default(), VALUE_BYTES_MAX),
            token: it.created.map(|it| it.to_string()),
            lease: it.lease.map(|id| self.format_lease(id)),
            ttl_ms: it
                .lease
                .and_then(|id| keys.lease(id))
                .map_or(0, |it| it.ttl_ms),
        });
        LockRow {
            name: Blob::new(name, KEY_BYTES_MAX),
            holder: claims.next(),
            waiters: claims.collect(),
            waiter_count: count.saturating_sub(1),
        }
    }

    /// Finds the position that made a revision: among the last updates, or else by bisection. A
    /// search that has timed out goes on when it is repeated.
    pub(crate) async fn position_of(&self, revision: u64) -> Answer<Position> {
        if self.is_map() {
            return Ok(Position(revision));
        }

        let (inquiry, entry) = (self.inquiry, &self.object.entry);
        let search = (entry.stream, revision);
        let resumed = inquiry.state.search.lock().filter(|(of, left)| {
            *of == search && !left.is_empty() && left.end <= inquiry.horizon()
        });
        let mut left = resumed.map_or(Span::new(entry.since, inquiry.horizon()), |(_, left)| left);
        let middle = |left: Span| Position(left.start.0.midpoint(left.end.0));
        let mut probe = resumed.map_or(Position(left.end.0 - 1), |_| middle(left));
        let mut missing = ExploreError::NotFound("revision");

        while left.start < left.end {
            match inquiry.open_span(self.object, Span::one(probe), true).await {
                Ok(copy) => {
                    let mut found = None;
                    copy.visit_observations(|at, it| {
                        found = found.or((it.number == Some(revision)).then_some(at));
                    });
                    if let Some(position) = found {
                        return Ok(position);
                    }
                    if browse::read(&copy, |it| it.revision().cast_unsigned()) < Some(revision) {
                        left.start = probe.next();
                    } else {
                        left.end = copy.observed_from().clamp(left.start, probe);
                    }
                }
                Err(error @ ExploreError::Trimmed { oldest }) => {
                    left.start = probe.max(Position(oldest)).next().min(left.end);
                    missing = error;
                }
                Err(error) => return Err(error),
            }

            *inquiry.state.search.lock() = Some((search, left));
            probe = middle(left);
        }
        Err(missing)
    }
}
