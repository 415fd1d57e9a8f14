//! Frozen samples of the objects of a backup (docs/formats.md).

use bytes::Bytes;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Backpointers, Position, Span, StreamTrim, Term};
use milonga_wire::{ClusterId, EntryHead, Identity, Session, Stamp, StreamLink};

use super::chunk::ChunkBuilder;
use super::index::BackupIndex;
use super::manifest::{Manifest, RowSet};
use super::object::{self, INDEX, ObjectRef, manifest_name};
use super::tests::{KEPT, SHORT};

/// A chunk with each kind of part, and its index with each kind of row.
fn samples() -> (Bytes, BackupIndex) {
    let tail = || Backpointers::Known(vec![Position(3)]);
    let trim = |to| {
        std::iter::once((
            StreamTrim {
                stream: SHORT,
                to: Position(to),
            },
            tail(),
        ))
    };
    let head = EntryHead {
        position: Position(10),
        term: Term::GENESIS,
        stamp: Stamp {
            session: Session([5; 16]),
            request: 6,
            record: 7,
        },
        time_ms: 20,
        streams: vec![StreamLink {
            stream: KEPT,
            backpointers: Backpointers::Unknown,
        }],
        len: 2,
    };
    let mut builder = ChunkBuilder::default();
    builder.push_record(head, "ab".into());
    builder.push(SavedEntries::Junk(Span::one(Position(11))));
    builder.push(SavedEntries::Tombstones(Span::one(Position(12))));
    let (mut chunk, bytes) = builder.encode(30, 31).unwrap();
    chunk.needs_pruning = true;
    let mut index = BackupIndex::new(ClusterId([3; 16]), Identity([4; 16]));
    index.start_at(Position(10), vec![(SHORT, tail())]);
    index.insert(chunk, &builder.parts);
    index.forgotten.insert(SHORT, Position(9));
    index.names.insert("name".to_owned());
    index.trims.expired.extend(trim(4));
    index.trims.note(trim(13), Some(Position(12)));
    index.note_log_trim(Position(11));
    index.head.clock.advance(21, Some(22), 0);
    index.head.clock.age_ms = 23;
    index.finish(24);
    index.trims.note(trim(15), Some(Position(14)));
    index.note_log_trim(Position(12));
    (bytes, index)
}

#[test]
fn the_objects_of_a_backup_keep_their_bytes() {
    let (chunk, index) = samples();
    let rows = RowSet::of(&index);
    let (reference, layer) = ObjectRef::encode(INDEX, 30, 32, &rows, &[]);
    let manifest = Manifest {
        nonce: 33,
        head: index.head,
        layers: vec![reference],
        changes: RowSet::default(),
    };
    let name = manifest_name(30);
    let manifest = object::encode(&name, &manifest, &[]);

    let found = format!("{chunk:x}\n{layer:x}\n{manifest:x}\n");
    assert!(
        found.lines().eq(include_str!("stored.hex").lines()),
        "a backup now has:\n{found}"
    );
    let (manifest, _): (Manifest, _) = object::decode(&name, &manifest).unwrap().unwrap();
    let (read, _): (RowSet, _) = object::decode(&reference.name(INDEX), &layer)
        .unwrap()
        .unwrap();
    assert_eq!(RowSet::of(&read.to_index(manifest.head).unwrap()), rows);
}
