//! The keyspace in a snapshot of the log: a head, the leases, and two lists of versions. Pure.
//!
//! The first list has the versions from before the history, by key. The second has those of the
//! history, in the order of their changes. So between two compactions a snapshot only grows at its
//! end, and reuses the parts of the previous one. Each item of a list is `Some`, and `None` ends
//! it.
//!
//! Other items need a new variant of the head: see `docs/design/formats.md`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use milonga_objects::limits::Room;
use milonga_objects::{ImageError, ImageReader, ImageWriter, SnapshotProgress, SnapshotSteps};
use milonga_wire::{Position, Span};
use serde::{Deserialize, Serialize};

use super::{KeyVersion, Keyspace, Lease, MemberInfo};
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

/// The versions that a snapshot has yet to write. Updates only add later ones.
struct PendingVersions {
    generation: Arc<()>,
    /// The revision at which the history begins.
    history_from: i64,
    /// The next key of the first list; `None` after its end.
    next_key: Option<Bytes>,
    /// Indexes of the changes for the second list; `None` after its end.
    changes: Option<Range<usize>>,
    /// Indexes of the marks of times.
    marks: Range<usize>,
    step_items: usize,
}

impl PendingVersions {
    fn write_step(&mut self, keyspace: &Keyspace, to: &mut ImageWriter) -> SnapshotProgress {
        if !Arc::ptr_eq(&self.generation, &keyspace.generation) {
            return SnapshotProgress::Outdated;
        }

        if let Some(from) = self.next_key.take() {
            let mut keys = keyspace.keys.range(from..);
            for (key, versions) in keys.by_ref().take(self.step_items) {
                let old = versions
                    .iter()
                    .take_while(|it| it.revision < self.history_from);
                old.for_each(|version| write_version(to, key, version));
            }
            self.next_key = keys.next().map(|(key, _)| key.clone());
            if self.next_key.is_some() {
                return SnapshotProgress::Partial;
            }
            to.write(&END_OF_LIST);
        }

        if let Some(left) = &mut self.changes {
            let changes = left.by_ref().take(self.step_items);
            for (key, version) in changes.filter_map(|index| keyspace.version_of_change(index)) {
                write_version(to, key, version);
            }
            if left.start < left.end {
                return SnapshotProgress::Partial;
            }
            to.write(&END_OF_LIST);
            self.changes = None;
        }

        for index in self.marks.by_ref().take(self.step_items) {
            to.write(&keyspace.times.marks[index]);
        }
        if self.marks.is_empty() {
            SnapshotProgress::Complete
        } else {
            SnapshotProgress::Partial
        }
    }
}

fn write_version(to: &mut ImageWriter, key: &Bytes, version: &KeyVersion) {
    let largest = version.content.as_ref().map_or(key, |it| &it.value);
    to.write_sharing(&Some((key, version)), largest);
}

impl Keyspace {
    /// Estimated size of a snapshot.
    pub(super) fn image_bytes(&self) -> u64 {
        let versions_min = self.keys.len().max(self.changes.len());
        let contents = (self.bytes).saturating_sub(versions_min * size_of::<KeyVersion>());
        let others = self.receipts.all.len() * RECEIPT_BYTES + self.times.marks.len() * MARK_BYTES;
        (contents + others + (versions_min + self.leases.len()) * ITEM_BYTES) as u64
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

        let mut pending = PendingVersions {
            generation: Arc::clone(&self.generation),
            // An import may add any revision, and all its versions are changes.
            history_from: self.import.map_or(self.oldest_change(), |_| i64::MIN),
            next_key: Some(Bytes::new()),
            changes: Some(0..self.changes.len()),
            marks: 0..self.times.marks.len(),
            step_items,
        };
        Box::new(move |keyspace, to| pending.write_step(keyspace, to))
    }

    /// The key of the change with that index, and the version that it made.
    fn version_of_change(&self, index: usize) -> Option<(&Bytes, &KeyVersion)> {
        let (revision, key) = &self.changes[index];
        let versions = self.keys.get(key)?;
        let mut at = versions.partition_point(|it| it.revision < *revision);
        // An imported revision may change a key more than once.
        if versions
            .get(at + 1)
            .is_some_and(|it| it.revision == *revision)
        {
            let earlier = self.changes.range(..index).rev();
            let together = earlier.take_while(|(other, _)| other == revision);
            at += together.filter(|(_, other)| other == key).count();
        }
        Some((key, versions.get(at)?))
    }

    pub(super) fn read_image(from: &mut ImageReader) -> Result<Self, ImageError> {
        let (head, additions, accepted_losses) = match from.read_required()? {
            SnapshotHead::V1(head) => (head, HeadAdditions::NONE, vec![]),
            SnapshotHead::V2(head, additions) => (head, additions, vec![]),
            SnapshotHead::V3(head, additions, accepted) => (head, additions, accepted),
        };
        let mut keyspace = Self {
            revision: head.revision,
            compacted: head.compacted,
            dropped: head.dropped,
            retained: head.retained,
            import: head.import,
            settings: additions.settings,
            accepted_losses,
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

        while let Some((key, version)) = from.read_required()? {
            keyspace.add(&key, |_| version);
            keyspace.changes.clear();
        }
        while let Some((key, version)) = from.read_required()? {
            keyspace.add(&key, |_| version);
        }

        keyspace.times.readers = additions.time_readers;
        for _ in 0..additions.mark_count {
            keyspace.times.marks.push_back(from.read_required()?);
        }
        Ok(keyspace)
    }
}
