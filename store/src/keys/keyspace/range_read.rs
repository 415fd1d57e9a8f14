//! The answer to `Range`, at once or in steps between which the keyspace changes.
//!
//! - ETCD-21 The answers that a process has read from its disk, and not yet sent, stay within the
//!   memory for that. A further one is refused, unless it is small.

use std::collections::VecDeque;

use bytes::Bytes;
use milonga_host::PoolShare;

use super::range::counted;
use super::versions::walk::StepBudget;
use super::versions::{HistoryPin, Version, VersionHead};
use super::{KeyRange, Keyspace};
use crate::keys::error::EtcdError;
use crate::keys::messages::{
    KeyValue, RangeRequest, RangeResponse, ResponseHeader, SortOrder, SortTarget,
};

/// The work of one step: a few milliseconds.
const STEP: StepBudget = StepBudget(8 << 10);
/// Bytes from the disk that an answer may have whatever the others take.
const SMALL_BYTES: u64 = 2 << 20;
/// Lists whose counts are remembered, and the fewest keys that make one worth it.
const LISTS_MAX: usize = 64;
const LISTED_KEYS_MIN: i64 = 256;

/// A range request in progress. A compaction does not disturb it.
#[derive(Debug)]
pub struct RangeRead {
    request: RangeRequest,
    /// The keys that were not examined yet.
    rest: Option<KeyRange>,
    /// The revision that is read, and the newest one when the read began.
    revision: i64,
    current: i64,
    count: i64,
    found: Vec<FoundKey>,
    /// The number of `found` keys whose values are read.
    loaded: usize,
    more: bool,
    /// The bytes of the `found` keys that come from the disk.
    disk_bytes: u64,
    /// Set from the first pause on.
    pin: Option<HistoryPin>,
    memory: Option<PoolShare>,
}

#[derive(Debug)]
struct FoundKey {
    kv: KeyValue,
    /// Set if its value is needed, and only on the disk.
    on_disk: Option<VersionHead>,
}

/// The numbers of keys that are left after the last pages of some lists. Each answer has the count
/// of its whole range, so without them a list at an earlier revision would take quadratic time.
#[derive(Debug, Default)]
pub(super) struct ListCounts(VecDeque<(i64, KeyRange, i64)>);

impl ListCounts {
    fn find(&self, revision: i64, range: &KeyRange) -> Option<i64> {
        let mut lists = self.0.iter().rev();
        let found = lists.find(|(at, rest, _)| *at == revision && rest == range);
        found.map(|(.., count)| *count)
    }

    fn add(&mut self, revision: i64, rest: KeyRange, count: i64) {
        if self.0.len() == LISTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((revision, rest, count));
    }
}

impl Keyspace {
    /// Answers a range request at once, whatever that takes. Within a transaction, earlier changes
    /// of it are visible.
    ///
    /// # Errors
    /// Those of [`Self::check_revision`].
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, EtcdError> {
        let (mut read, mut budget) = (RangeRead::begin(self, request)?, StepBudget::UNLIMITED);
        read.scan(self, &mut budget);
        read.load(self, &mut budget);
        Ok(read.finish())
    }
}

impl RangeRead {
    /// Fixes the revision of a request.
    ///
    /// # Errors
    /// Those of [`Keyspace::check_revision`].
    pub fn begin(keyspace: &Keyspace, request: &RangeRequest) -> Result<Self, EtcdError> {
        keyspace.check_revision(request.revision)?;
        let current = keyspace.current();
        Ok(Self {
            request: request.clone(),
            rest: Some(KeyRange::new(&request.key, &request.range_end)),
            revision: Some(request.revision)
                .filter(|at| *at > 0)
                .unwrap_or(current),
            current,
            count: 0,
            found: vec![],
            loaded: 0,
            more: false,
            disk_bytes: 0,
            pin: None,
            memory: None,
        })
    }

    /// Does the next step, and returns the answer after the last one.
    ///
    /// # Errors
    /// [`EtcdError::AnswerTooLarge`] or [`EtcdError::TooManyRequests`] (ETCD-21);
    /// [`EtcdError::Unavailable`] if the keyspace was loaded again.
    pub fn advance(&mut self, keyspace: &Keyspace) -> Result<Option<RangeResponse>, EtcdError> {
        keyspace.check_pin(self.pin.as_ref())?;

        let mut budget = STEP;
        self.scan(keyspace, &mut budget);
        if self.disk_bytes > SMALL_BYTES {
            keyspace.reserve_read(&mut self.memory, self.disk_bytes)?;
        }
        if self.rest.is_none() && self.load(keyspace, &mut budget) {
            return Ok(Some(self.finish()));
        }

        self.pin.get_or_insert_with(|| keyspace.versions.pin());
        Ok(None)
    }

    fn limit(&self) -> usize {
        let limit = usize::try_from(self.request.limit).ok();
        limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    /// True if only the first keys are sorted, one more than the limit, as etcd does without an
    /// order and a filter.
    fn is_cut(&self) -> bool {
        let request = &self.request;
        let changed = [request.min_mod_revision, request.max_mod_revision];
        let created = [request.min_create_revision, request.max_create_revision];
        request.sort_order() == SortOrder::None && [changed, created] == [[0; 2]; 2]
    }

    fn is_by_value(&self) -> bool {
        self.request.sort_target() == SortTarget::Value
    }

    /// Examines keys until the range or the budget ends. Reads no value.
    fn scan(&mut self, keyspace: &Keyspace, budget: &mut StepBudget) {
        let Some(mut rest) = self.rest.take() else {
            return;
        };
        let (limit, is_cut) = (self.limit(), self.is_cut());
        let is_current = self.revision == keyspace.current();
        if self.request.count_only && is_current {
            self.count += counted(keyspace.versions.count(&rest));
            return;
        }

        for (key, found) in keyspace.versions.scan(&rest, self.revision) {
            if budget.is_spent() {
                rest.skip_to(&key);
                self.rest = Some(rest);
                return;
            }
            budget.pass_key();
            let Some(version) = found.filter(|last| last.head.content.is_some()) else {
                continue;
            };

            self.count += 1;
            if self.request.count_only || is_cut && self.found.len() > limit {
                continue;
            }
            self.add(&key, &version);
            if is_cut && self.found.len() > limit {
                let page = rest.starting_at(&self.found[0].kv.key);
                let known = keyspace.lists.lock().find(self.revision, &page);
                let present = || is_current.then(|| counted(keyspace.versions.count(&page)));
                if let Some(count) = known.or_else(present) {
                    self.count = count;
                    break;
                }
            } else if self.found.len() / 2 > limit && !self.is_by_value() {
                self.sort();
            }
        }

        // A revision in progress may still change.
        let left = self.count - counted(limit);
        if is_cut
            && left >= LISTED_KEYS_MIN
            && self.revision <= keyspace.revision
            && let Some(next) = self.found.get(limit)
        {
            // A part of a request would keep all of it in memory.
            let rest = rest.starting_at(&next.kv.key).copied();
            keyspace.lists.lock().add(self.revision, rest, left);
        }
        if !self.is_by_value() {
            self.sort();
        }
    }

    /// Adds a key, unless the request filters it out.
    fn add(&mut self, key: &Bytes, version: &Version<'_>) {
        let request = &self.request;
        let within = |value: i64, min: i64, max: i64| {
            (min == 0 || value >= min) && (max == 0 || value <= max)
        };
        let (changed, created) = (version.revision(), version.content().created);
        if !within(changed, request.min_mod_revision, request.max_mod_revision)
            || !within(
                created,
                request.min_create_revision,
                request.max_create_revision,
            )
        {
            return;
        }

        let needs_value = !request.keys_only || self.is_by_value();
        let value = version.value.filter(|_| needs_value).cloned();
        let found = FoundKey {
            kv: version
                .head
                .with_value(value.unwrap_or_default())
                .into_kv(key),
            on_disk: (needs_value && version.value.is_none()).then_some(version.head),
        };
        self.disk_bytes += found.disk_bytes();
        self.found.push(found);
    }

    /// Sorts the keys that were found, and keeps those within the limit. Keys that are equal in the
    /// target stay in their order, whatever the direction is.
    fn sort(&mut self) {
        let (target, order) = (self.request.sort_target(), self.request.sort_order());
        self.found
            .sort_by(|FoundKey { kv: a, .. }, FoundKey { kv: b, .. }| {
                let ordering = match target {
                    SortTarget::Key => a.key.cmp(&b.key),
                    SortTarget::Version => a.version.cmp(&b.version),
                    SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                    SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                    SortTarget::Value => a.value.cmp(&b.value),
                };
                if order == SortOrder::Descend {
                    ordering.reverse()
                } else {
                    ordering
                }
            });

        for surplus in self.found.drain(self.limit().min(self.found.len())..) {
            self.disk_bytes -= surplus.disk_bytes();
            self.more = true;
        }
    }

    /// Reads values from the disk. Returns false if the budget ends first.
    fn load(&mut self, keyspace: &Keyspace, budget: &mut StepBudget) -> bool {
        for found in &mut self.found[self.loaded..] {
            if let Some(version) = found.on_disk.map(Version::on_disk) {
                if budget.is_spent() {
                    return false;
                }
                budget.read(&version);
                found.kv.value = keyspace.versions.value(&version);
            }
            self.loaded += 1;
        }
        true
    }

    fn finish(&mut self) -> RangeResponse {
        if self.is_by_value() {
            self.sort();
        }
        let found = std::mem::take(&mut self.found).into_iter();
        let mut kvs: Vec<_> = found.map(|found| found.kv).collect();
        if self.request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }

        // The last key is sent last, so the answer counts until it has left.
        if let Some((last, memory)) = kvs.last_mut().zip(self.memory.take()) {
            last.key = Bytes::from_owner(CountedBytes(last.key.clone(), memory));
        }
        RangeResponse {
            header: Some(ResponseHeader {
                revision: self.current,
                ..ResponseHeader::default()
            }),
            kvs,
            more: self.more,
            count: self.count,
        }
    }
}

impl FoundKey {
    fn disk_bytes(&self) -> u64 {
        let value_bytes = self.on_disk.map_or(0, VersionHead::value_len);
        (size_of::<Self>() + self.kv.key.len() + value_bytes) as u64
    }
}

/// Bytes that keep a share of memory for as long as they are in use.
struct CountedBytes(
    Bytes,
    #[expect(dead_code, reason = "it is only held")] PoolShare,
);

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
