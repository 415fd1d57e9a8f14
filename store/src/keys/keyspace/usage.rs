//! The size of a keyspace, as a whole and for some of its keys, and the limits of that size.

use bytes::Bytes;
use milonga_host::PoolShare;
use milonga_objects::ObjectCache;

use super::versions::VersionId;
use super::{KeyRange, KeyVersion, Keyspace};
use crate::keys::error::EtcdError;
use crate::keys::messages::{Operation, TxnRequest};
use crate::settings::StoreSetting;

/// The free space that each byte of a keyspace needs beside its cache and its records: for its
/// next snapshot, twice, and for the updates until then.
const FREE_BYTES_PER_BYTE: u64 = 5;
/// The space that each further byte takes at once, in the log and in the cache.
const USED_BYTES_PER_BYTE: u64 = 3;
/// The largest quota that a disk gives. The manifest of a snapshot must fit a record.
const DISK_QUOTA_MAX: u64 = 64 << 30;

impl Keyspace {
    /// Bytes of all versions.
    pub fn bytes(&self) -> u64 {
        self.versions.volume().bytes
    }

    /// Bytes that count for the quota. The keyspace holds compacted history until the next
    /// compaction, which needs a new revision: if that counted, a full keyspace would stay full.
    pub fn bytes_in_use(&self) -> u64 {
        self.versions.volume_from(self.unneeded()).bytes
    }

    /// The quota of this copy: the one that was `chosen`, or else as much as its disk allows, and
    /// at least etcd's default.
    pub fn quota(&self, chosen: Option<u64>) -> u64 {
        chosen.unwrap_or_else(|| {
            let free = self.versions.cache().map_or(0, ObjectCache::free_bytes);
            let room = free.saturating_add(USED_BYTES_PER_BYTE * self.bytes());
            let allowed = room / (FREE_BYTES_PER_BYTE + USED_BYTES_PER_BYTE);
            allowed.clamp(StoreSetting::QuotaBytes.default_value(), DISK_QUOTA_MAX)
        })
    }

    /// True if this copy exceeds its [quota](Self::quota), or if the keys that its disk could not
    /// take have used up the memory for that.
    pub fn is_full(&self, chosen: Option<u64>) -> bool {
        let disk = self.versions.cache().map(ObjectCache::disk);
        let least = chosen.unwrap_or(StoreSetting::QuotaBytes.default_value());
        disk.is_some_and(|disk| disk.changes().used() > disk.reads().bytes_max())
            || self.bytes() > least && self.bytes_in_use() > self.quota(chosen)
    }

    /// The most bytes that one answer may read from the disk; `None` if all keys are in memory.
    pub(super) fn read_bytes_max(&self) -> Option<u64> {
        let cache = self.versions.disk().and(self.versions.cache())?;
        Some(cache.disk().reads().bytes_max())
    }

    /// Makes `share` count the `bytes` that one request has read from the disk (ETCD-21).
    pub(super) fn reserve_read(
        &self,
        share: &mut Option<PoolShare>,
        bytes: u64,
    ) -> Result<(), EtcdError> {
        let Some(cache) = self.versions.disk().and(self.versions.cache()) else {
            return Ok(());
        };
        let memory = cache.disk().reads();
        let share = share.get_or_insert_with(|| memory.take(0));

        let bytes_max = memory.bytes_max();
        if bytes > bytes_max {
            return Err(EtcdError::AnswerTooLarge { bytes_max });
        }
        if bytes > share.bytes() + memory.free() {
            return Err(EtcdError::TooManyRequests);
        }
        share.resize(bytes);
        Ok(())
    }

    /// The bytes that the puts of a transaction add, in the branch that adds more. A put that keeps
    /// the value of its key stores that once more.
    pub fn bytes_added_by(&self, request: &TxnRequest) -> u64 {
        let branches = [&request.success, &request.failure].map(|branch| {
            let added = branch.iter().map(|operation| match &operation.request {
                Some(Operation::Put(put)) => {
                    let kept = put.ignore_value.then(|| self.newest(&put.key)).flatten();
                    let value_bytes = kept.map_or(put.value.len(), |kept| kept.head.value_len());
                    (size_of::<KeyVersion>() + put.key.len() + value_bytes) as u64
                }
                Some(Operation::Txn(nested)) => self.bytes_added_by(nested),
                Some(Operation::Range(_) | Operation::DeleteRange(_)) | None => 0,
            });
            added.sum::<u64>()
        });
        branches[0].max(branches[1])
    }

    /// Looks at `count` keys from `start` on, and sums the bytes of the chosen ones without their
    /// compacted history. Also returns the next key, if there is one.
    pub(crate) fn count_bytes(
        &self,
        start: &Bytes,
        count: usize,
        is_chosen: impl Fn(&[u8]) -> bool,
    ) -> (u64, Option<Bytes>) {
        let compacted = self.unneeded();
        let mut keys = (self.versions).scan(&KeyRange::ALL.starting_at(start), i64::MAX);
        let mut bytes = 0;
        for (key, mut next) in keys.by_ref().take(count).filter(|(key, _)| is_chosen(key)) {
            while let Some(version) = next {
                let (head, is_compacted) = (version.head, version.revision() <= compacted);
                if !is_compacted || head.content.is_some() {
                    bytes += head.bytes(&key);
                }
                let before = (!is_compacted).then_some(VersionId::before(head.id));
                next = before.and_then(|id| self.versions.version_upto(&key, id));
            }
        }

        (bytes, keys.next().map(|(key, _)| key.into_owned()))
    }
}
