//! The keyspace in a snapshot of the log: a head, the leases, and two lists of versions.
//!
//! The first list has the versions from before the history, by key. The second has those of the
//! history, in the order of their changes. So between two compactions a snapshot only grows at its
//! end, and reuses the parts of the previous one. Each item of a list is `Some`, and `None` ends
//! it. A checkpoint has the totals of the table in place of both.
//!
//! Other items need a new variant of the head: see `docs/design/formats.md`.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use milonga_objects::limits::Room;
use milonga_objects::{ImageError, ImageReader, ImageWriter, SnapshotProgress, SnapshotSteps};
use milonga_wire::{Position, Span};
use serde::{Deserialize, Serialize};

use super::versions::walk::{StepBudget, VersionWalk};
use super::versions::{TableCheckpoint, Version, VersionId, VersionTable};
use super::{KeyRange, KeyVersion, Keyspace, Lease, MemberInfo};
use crate::settings::SettingTable;

/// Usual bytes of a lease or a version in a snapshot, without key and value.
const ITEM_BYTES: usize = 24;
/// Usual bytes of a receipt, and of the mark of a time.
const RECEIPT_BYTES: usize = 48;
const MARK_BYTES: usize = 12;

const END_OF_LIST: Option<(Bytes, KeyVersion)> = None;

#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    V1(HeadV1),
    /// Written only if an update of feature level 2 has left a trace. The receipts come before the
    /// leases, and the marks of times after the versions.
    V2(HeadV1, HeadAdditions),
    /// The same with the accepted losses. Written only if there are some.
    V3(HeadV1, HeadAdditions, Vec<Span>),
}

#[derive(PartialEq, Serialize, Deserialize)]
struct HeadAdditions {
    settings: SettingTable,
    time_readers: BTreeMap<String, i64>,
    receipt_count: usize,
    mark_count: usize,
}

impl HeadAdditions {
    const NONE: Self = Self {
        settings: SettingTable::EMPTY,
        time_readers: BTreeMap::new(),
        receipt_count: 0,
        mark_count: 0,
    };
}

/// The plain fields of a [`Keyspace`].
#[derive(Serialize, Deserialize)]
struct HeadV1 {
    revision: i64,
    compacted: Option<i64>,
    dropped: i64,
    retained: BTreeMap<String, i64>,
    import: Option<u64>,
    /// Each is a [`LeaseItem`].
    lease_count: usize,
}

/// A lease without its keys, which name it themselves.
#[derive(Serialize, Deserialize)]
struct LeaseItem {
    id: i64,
    ttl: i64,
    renewed: Position,
    member: Option<MemberInfo>,
}

/// The items that a snapshot has yet to write after the leases.
struct PendingItems {
    /// `None` after the end of the second list.
    walk: Option<VersionWalk>,
    marks: VecDeque<(i64, u64)>,
    step_items: usize,
}

impl PendingItems {
    fn write_step(&mut self, keyspace: &Keyspace, to: &mut ImageWriter) -> SnapshotProgress {
        let (table, mut budget) = (&keyspace.versions, StepBudget(self.step_items));
        if let Some(walk) = &mut self.walk {
            if !walk.is_of(table) {
                return SnapshotProgress::Outdated;
            }

            if walk.has_old() {
                walk.visit_old(table, &mut budget, |key, old| {
                    write_version(to, table, key, old);
                });
                if walk.has_old() {
                    return SnapshotProgress::Partial;
                }
                to.write(&END_OF_LIST);
            }

            walk.visit_changes(table, &mut budget, |key, new| {
                write_version(to, table, key, new);
            });
            if walk.has_changes() {
                return SnapshotProgress::Partial;
            }
            to.write(&END_OF_LIST);
            self.walk = None;
        }

        let count = self.step_items.min(self.marks.len());
        self.marks.drain(..count).for_each(|mark| to.write(&mark));
        if self.marks.is_empty() {
            SnapshotProgress::Complete
        } else {
            SnapshotProgress::Partial
        }
    }
}

fn write_version(to: &mut ImageWriter, table: &VersionTable, key: &Bytes, version: &Version<'_>) {
    let version = table.load(version);
    let largest = version
        .content
        .as_ref()
        .map_or(key, |content| &content.value);
    to.write_sharing(&Some((key, &version)), largest);
}

impl Keyspace {
    /// Estimated size of a snapshot.
    pub(super) fn image_bytes(&self) -> u64 {
        let volume = self.versions.volume();
        let contents = volume.bytes - volume.versions * size_of::<KeyVersion>() as u64;
        let others = self.receipts.all.len() * RECEIPT_BYTES + self.times.marks.len() * MARK_BYTES;
        contents + (others + (volume.versions as usize + self.leases.len()) * ITEM_BYTES) as u64
    }

    /// Estimated size of the leases in a snapshot.
    pub fn lease_table_bytes(&self) -> u64 {
        (self.leases.len() * ITEM_BYTES) as u64
    }

    /// The numbers of leases that exist, and that still fit into a table of `table_bytes`.
    pub(crate) fn lease_room(&self, table_bytes: u64) -> Room {
        Room::within(table_bytes / ITEM_BYTES as u64, self.leases.len() as u64)
    }

    /// Writes the head and the leases. Returns the steps for the versions.
    pub(super) fn begin_image(
        &self,
        to: &mut ImageWriter,
        step_items: usize,
    ) -> SnapshotSteps<Self> {
        self.write_head(to);
        let mut pending = PendingItems {
            walk: Some(self.begin_walk()),
            marks: self.times.marks.clone(),
            step_items,
        };
        Box::new(move |keyspace, to| pending.write_step(keyspace, to))
    }

    /// Begins a pass over all versions.
    pub(super) fn begin_walk(&self) -> VersionWalk {
        let oldest = self
            .versions
            .changes_from(VersionId::first_of(i64::MIN))
            .next();
        let oldest = oldest.map_or(self.revision + 1, |change| change.id.revision);
        // An import may add any revision, and all its versions are changes.
        VersionWalk::begin(&self.versions, self.import.map_or(oldest, |_| i64::MIN))
    }

    /// Writes all but the versions, which the cache has.
    pub(super) fn write_checkpoint(&self, table: &TableCheckpoint, to: &mut ImageWriter) {
        self.write_head(to);
        to.write(table);
        self.times.marks.iter().for_each(|mark| to.write(mark));
    }

    /// Writes the head, the receipts and the leases.
    fn write_head(&self, to: &mut ImageWriter) {
        let head = HeadV1 {
            revision: self.revision,
            compacted: self.compacted,
            dropped: self.dropped,
            retained: self.retained.clone(),
            import: self.import,
            lease_count: self.leases.len(),
        };
        let additions = HeadAdditions {
            settings: self.settings.clone(),
            time_readers: self.times.readers.clone(),
            receipt_count: self.receipts.all.len(),
            mark_count: self.times.marks.len(),
        };
        to.write(&if !self.accepted_losses.is_empty() {
            SnapshotHead::V3(head, additions, self.accepted_losses.clone())
        } else if additions == HeadAdditions::NONE {
            SnapshotHead::V1(head)
        } else {
            SnapshotHead::V2(head, additions)
        });

        self.receipts
            .all
            .values()
            .for_each(|receipt| to.write(receipt));
        for (id, lease) in self.leases() {
            to.write(&LeaseItem {
                id,
                ttl: lease.ttl,
                renewed: lease.renewed,
                member: lease.member.clone(),
            });
        }
    }

    pub(super) fn read_image(from: &mut ImageReader) -> Result<Self, ImageError> {
        let (head, additions, accepted_losses) = match from.read_required()? {
            SnapshotHead::V1(head) => (head, HeadAdditions::NONE, vec![]),
            SnapshotHead::V2(head, additions) => (head, additions, vec![]),
            SnapshotHead::V3(head, additions, accepted) => (head, additions, accepted),
        };
        let mut keyspace = Self {
            revision: head.revision,
            dropped: head.dropped,
            retained: head.retained,
            import: head.import,
            settings: additions.settings,
            accepted_losses,
            versions: VersionTable::new(from.cache().cloned()),
            ..Self::default()
        };

        for _ in 0..additions.receipt_count {
            keyspace.receipts.add(from.read_required()?);
        }
        for _ in 0..head.lease_count {
            let item: LeaseItem = from.read_required()?;
            let lease = Lease {
                member: item.member,
                ..Lease::new(item.ttl, item.renewed)
            };
            keyspace.leases.insert(item.id, lease);
        }

        if let Some(cache) = from.cache().filter(|_| from.is_checkpoint()).cloned() {
            keyspace.versions = VersionTable::resume(&cache, from.read_required()?);
            keyspace.bind_leased_keys();
        } else {
            for is_change in [false, true] {
                while let Some((key, version)) = from.read_required()? {
                    keyspace.add(&key, is_change, |_| version);
                }
            }
        }
        keyspace.set_compacted(head.compacted);

        keyspace.times.readers = additions.time_readers;
        for _ in 0..additions.mark_count {
            keyspace.times.marks.push_back(from.read_required()?);
        }
        Ok(keyspace)
    }

    fn bind_leased_keys(&mut self) {
        if !self.has_client_leases() {
            return;
        }
        let keys = self.versions.existing_in(&KeyRange::ALL, i64::MAX);
        let leased =
            keys.filter_map(|(key, newest)| Some((newest.content().lease?, key.into_owned())));
        for (lease, key) in leased.collect::<Vec<_>>() {
            self.bind(&key, None, Some(lease));
        }
    }
}
