//! Ranges of keys at a revision.

use std::ops::Bound;

use bytes::Bytes;
use prost::Message;

use super::{KeyContent, KeyVersion, Keyspace};
use crate::keys::error::EtcdError;
use crate::keys::messages::{
    KeyValue, RangeRequest, RangeResponse, ResponseHeader, SortOrder, SortTarget,
};

/// A key with its version at some revision, and the content of that version.
type ExistingKey<'a> = (&'a Bytes, &'a KeyVersion, &'a KeyContent);

/// The keys that a request means.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeyRange {
    start: Bytes,
    /// The first key behind the range; `None` if it has no end.
    end: Option<Bytes>,
}

impl KeyRange {
    /// `end` as in etcd's API: empty for one key, a zero byte for all keys from `key` on.
    pub fn new(key: &Bytes, end: &Bytes) -> Self {
        let end = match &end[..] {
            [] => Some([key, &[0][..]].concat().into()),
            [0] => None,
            _ => Some(end.clone()),
        };
        let start = key.clone();
        Self { start, end }
    }

    /// The inclusive lower bound.
    pub fn start(&self) -> &Bytes {
        &self.start
    }

    /// A prefix of all its keys: the whole of a single key, or of a prefix as clients send it.
    pub fn prefix(&self) -> Bytes {
        let end = self.end.as_deref().unwrap_or_default();
        let shared = shared_prefix_len(&self.start, end);
        match (&self.start[shared..], &end[shared..]) {
            ([first, ..], [last]) if first.checked_add(1) == Some(*last) => {
                self.start.slice(..=shared)
            }
            _ => self.start.slice(..shared),
        }
    }

    /// True if no key can lie in the range.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// True if `key` lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Removes the keys below `key`.
    pub(super) fn skip_to(&mut self, key: &Bytes) {
        self.start = key.clone();
    }

    pub(super) fn bounds(&self) -> (Bound<&Bytes>, Bound<&Bytes>) {
        let end = match &self.end {
            // An empty range, which a map would not accept.
            Some(end) if *end <= self.start => Bound::Excluded(&self.start),
            Some(end) => Bound::Excluded(end),
            None => Bound::Unbounded,
        };
        (Bound::Included(&self.start), end)
    }
}

/// The length of the longest common prefix.
pub fn shared_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Keyspace {
    /// The existing keys of `range` at `revision`, in order.
    pub(super) fn at(
        &self,
        range: &KeyRange,
        revision: i64,
    ) -> impl Iterator<Item = ExistingKey<'_>> {
        let keys = self.keys.range::<Bytes, _>(range.bounds());
        keys.filter_map(move |(key, versions)| {
            let (version, content) = version_at(versions, revision)?;
            Some((key, version, content))
        })
    }

    /// Checks that `ranges` do not cover all keys again and again. A transaction runs without a
    /// pause, and one that writes does so at every front end.
    ///
    /// # Errors
    /// [`EtcdError::RequestTooLarge`] if they do.
    pub fn check_overlap(&self, ranges: &[KeyRange]) -> Result<(), EtcdError> {
        const TIMES_MAX: usize = 4;
        const VISITS_ALLOWED: usize = 100_000;
        let visits_max = VISITS_ALLOWED.max(TIMES_MAX * self.keys.len());
        // Deleted keys count until a compaction: a scan passes them.
        let keys = |range: &KeyRange| self.keys.range::<Bytes, _>(range.bounds());
        let may_exceed = ranges.len() * self.keys.len() > visits_max;
        if may_exceed && ranges.iter().flat_map(keys).nth(visits_max).is_some() {
            return Err(EtcdError::RequestTooLarge);
        }
        Ok(())
    }

    /// Checks that `revision` can be read; 0 is the newest.
    ///
    /// # Errors
    /// [`EtcdError::Importing`], [`EtcdError::FutureRevision`] or [`EtcdError::Compacted`].
    pub fn check_revision(&self, revision: i64) -> Result<(), EtcdError> {
        if self.import.is_some() {
            return Err(EtcdError::Importing);
        }
        if revision > self.revision {
            return Err(EtcdError::FutureRevision);
        }
        if revision > 0 && revision < self.readable_from() {
            return Err(EtcdError::Compacted);
        }
        Ok(())
    }

    /// A checksum of all keys at `revision`; 0 is the newest. All front ends have the same.
    ///
    /// # Errors
    /// Those of [`Self::check_revision`].
    pub fn checksum(&self, revision: i64) -> Result<u32, EtcdError> {
        self.check_revision(revision)?;
        let revision = if revision > 0 {
            revision
        } else {
            self.revision
        };

        let everything = KeyRange {
            start: Bytes::new(),
            end: None,
        };
        let mut sum = crc32fast::Hasher::new();
        for (key, version, _) in self.at(&everything, revision) {
            sum.update(&version.to_kv(key).encode_length_delimited_to_vec());
        }
        Ok(sum.finalize())
    }

    /// Answers a range request. Within a transaction, earlier changes of it are visible.
    ///
    /// # Errors
    /// Those of [`Self::check_revision`].
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, EtcdError> {
        self.check_revision(request.revision)?;
        let current = self.revision + i64::from(self.has_changes());
        let revision = if request.revision > 0 {
            request.revision
        } else {
            current
        };

        let range = KeyRange::new(&request.key, &request.range_end);
        let mut response = RangeResponse {
            header: Some(ResponseHeader {
                revision: current,
                ..ResponseHeader::default()
            }),
            ..RangeResponse::default()
        };
        if request.count_only {
            response.count = counted(self.at(&range, revision).count());
            return Ok(response);
        }

        let limit = usize::try_from(request.limit).unwrap_or(0);
        let limit = if limit == 0 { usize::MAX } else { limit };
        let order = request.sort_order();
        let target = request.sort_target();
        let within = |value: i64, (min, max): (i64, i64)| {
            (min == 0 || value >= min) && (max == 0 || value <= max)
        };
        let changed = (request.min_mod_revision, request.max_mod_revision);
        let created = (request.min_create_revision, request.max_create_revision);
        // Without an order, etcd sorts only the first keys, one more than the limit.
        let is_cut = order == SortOrder::None && (changed, created) == ((0, 0), (0, 0));

        let mut found = vec![];
        let mut keys = self.at(&range, revision);
        for (key, version, content) in &mut keys {
            response.count += 1;
            if within(version.revision, changed) && within(content.created, created) {
                found.push((key, version, content));
            }
            if is_cut && found.len() > limit {
                break;
            }
        }
        // A page of a long list spends most of its time on this.
        response.count += counted(keys.count());

        sort(&mut found, target, order);
        response.more = found.len() > limit;
        found.truncate(limit);

        let shown = |(key, version, _): ExistingKey<'_>| {
            let kv = version.to_kv(key);
            if request.keys_only {
                return KeyValue {
                    value: Bytes::new(),
                    ..kv
                };
            }
            kv
        };
        response.kvs = found.into_iter().map(shown).collect();
        Ok(response)
    }
}

/// The version of a key at `revision` with its content, if the key existed then.
pub(super) fn version_at(
    versions: &[KeyVersion],
    revision: i64,
) -> Option<(&KeyVersion, &KeyContent)> {
    // Most reads want the newest one, and a search would miss the processor's cache at each step.
    let mut version = versions.last()?;
    if version.revision > revision {
        let above = versions.partition_point(|version| version.revision <= revision);
        version = versions[..above].last()?;
    }
    Some((version, version.content.as_ref()?))
}

/// A number of keys, as in answers.
pub(super) fn counted(keys: usize) -> i64 {
    i64::try_from(keys).unwrap_or(i64::MAX)
}

/// Keys that are equal in `target` stay in their order, whatever `order` is.
fn sort(found: &mut [ExistingKey<'_>], target: SortTarget, order: SortOrder) {
    found.sort_by(
        |(one_key, one_version, one), (other_key, other_version, other)| {
            let ordering = match target {
                SortTarget::Key => one_key.cmp(other_key),
                SortTarget::Version => one.version.cmp(&other.version),
                SortTarget::Create => one.created.cmp(&other.created),
                SortTarget::Mod => one_version.revision.cmp(&other_version.revision),
                SortTarget::Value => one.value.cmp(&other.value),
            };
            if order == SortOrder::Descend {
                ordering.reverse()
            } else {
                ordering
            }
        },
    );
}
