//! The keyspace in a snapshot of the log: a head, then the items that it announces. Pure.
//!
//! Other items need a new variant of the head: see `docs/formats.md`.

use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_objects::{ImageError, ImageReader, ImageWriter};
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::version::newest_content;
use super::{KeyVersion, Keyspace, Lease, MemberInfo};

#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    V1(HeadV1),
}

/// The plain fields of a [`Keyspace`], and the number of items of each kind, in their order.
#[derive(Serialize, Deserialize)]
struct HeadV1 {
    revision: i64,
    compacted: Option<i64>,
    dropped: i64,
    retained: BTreeMap<String, i64>,
    import: Option<u64>,
    /// Each is a [`LeaseItem`].
    lease_count: usize,
    /// Each is a key with its versions.
    key_count: usize,
    /// Each is a revision and a key. Within a revision, their order is that of the transaction.
    change_count: usize,
    /// Each is the id and the first half of a large update.
    half_count: usize,
}

/// A lease without its keys, which name it themselves.
#[derive(Serialize, Deserialize)]
struct LeaseItem {
    id: i64,
    ttl: i64,
    renewed: Position,
    member: Option<MemberInfo>,
}

impl Keyspace {
    pub(super) fn write_image(&self, to: &mut ImageWriter) {
        to.write(&SnapshotHead::V1(HeadV1 {
            revision: self.revision,
            compacted: self.compacted,
            dropped: self.dropped,
            retained: self.retained.clone(),
            import: self.import,
            lease_count: self.leases.len(),
            key_count: self.keys.len(),
            change_count: self.changes.len(),
            half_count: self.halves.len(),
        }));
        for (id, lease) in self.leases() {
            to.write(&LeaseItem {
                id,
                ttl: lease.ttl,
                renewed: lease.renewed,
                member: lease.member.clone(),
            });
        }
        self.keys.iter().for_each(|key| to.write(&key));
        self.changes.iter().for_each(|change| to.write(change));
        self.halves.iter().for_each(|half| to.write(half));
    }

    pub(super) fn read_image(from: &mut ImageReader) -> Result<Self, ImageError> {
        match from.read_required()? {
            SnapshotHead::V1(head) => Self::read_v1(head, from),
        }
    }

    fn read_v1(head: HeadV1, from: &mut ImageReader) -> Result<Self, ImageError> {
        let mut keyspace = Self {
            revision: head.revision,
            compacted: head.compacted,
            dropped: head.dropped,
            retained: head.retained,
            import: head.import,
            ..Self::default()
        };
        for _ in 0..head.lease_count {
            let item: LeaseItem = from.read_required()?;
            let lease = Lease {
                member: item.member,
                ..Lease::new(item.ttl, item.renewed)
            };
            keyspace.leases.insert(item.id, lease);
        }
        for _ in 0..head.key_count {
            let (key, versions): (Bytes, Vec<KeyVersion>) = from.read_required()?;
            let lease = newest_content(&versions).and_then(|it| it.lease);
            keyspace.bind(&key, None, lease);
            keyspace.bytes += versions.iter().map(|it| it.bytes(&key)).sum::<usize>();
            keyspace.keys.insert(key, versions);
        }
        for _ in 0..head.change_count {
            keyspace.changes.push_back(from.read_required()?);
        }
        for _ in 0..head.half_count {
            keyspace.halves.push_back(from.read_required()?);
        }
        Ok(keyspace)
    }
}
