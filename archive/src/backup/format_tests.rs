//! Frozen samples of the objects of a backup (docs/design/formats.md).

use bytes::Bytes;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Backpointers, Position, Span, StreamTrim, Term};
use milonga_wire::{ClusterId, EntryHead, Identity, Session, Stamp, StreamId, StreamLink};

use super::chunk::ChunkBuilder;
use super::index::BackupIndex;
use super::keys::BackupKeys;
use super::manifest::{Manifest, RowSet};
use super::object::{self, INDEX, ObjectEncoder, ObjectRef, manifest_name, object_name};
use super::packed_tests::keys;
use super::tests::{KEPT, SHORT};

/// A chunk with each kind of part, and its index with each kind of row. Its record is in `streams`.
fn samples(encoder: ObjectEncoder<'_>, streams: &[StreamId]) -> (Bytes, BackupIndex) {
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
    let link = |stream| StreamLink {
        stream,
        backpointers: Backpointers::Unknown,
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
        streams: streams.iter().copied().map(link).collect(),
        len: 2,
    };
    let mut builder = ChunkBuilder::default();
    builder.push_record(head, "ab".into());
    builder.push(SavedEntries::Junk(Span::one(Position(11))));
    builder.push(SavedEntries::Tombstones(Span::one(Position(12))));
    let (mut chunk, bytes) = builder.encode(encoder, 30, 31).unwrap();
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

/// That chunk, a layer with that index, and a manifest, each in a line of hexadecimal digits.
fn encode_samples(streams: &[StreamId], keys: Option<&BackupKeys>) -> String {
    let encoder = || ObjectEncoder {
        keys,
        salt: [[1; 16], [2; 16]],
    };
    let (chunk, index) = samples(encoder(), streams);
    let layer = encoder().encode(&object_name(INDEX, 30, 32), &RowSet::of(&index));
    let manifest = Manifest {
        nonce: 33,
        head: index.head,
        layers: vec![ObjectRef::to(&layer, 30, 32)],
        changes: RowSet::default(),
    };
    let manifest = encoder().encode(&manifest_name(30), &manifest);
    format!("{chunk:x}\n{layer:x}\n{manifest:x}\n")
}

/// The index and the entries in such lines, apart from the sizes and checksums of the objects.
fn decode_samples(lines: &str, keys: Option<&BackupKeys>) -> String {
    let parse = |line: &str| -> Bytes {
        let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).unwrap();
        (0..line.len()).step_by(2).map(byte).collect()
    };
    let objects: Vec<_> = lines.lines().map(parse).collect();

    let manifest = object::decode(&manifest_name(30), &objects[2], keys);
    let manifest: Manifest = manifest.unwrap().unwrap();
    let layer = object::decode(&manifest.layers[0].name(INDEX), &objects[1], keys);
    let rows: RowSet = layer.unwrap().unwrap();
    let mut index = rows.to_index(manifest.head).unwrap();
    assert_eq!(RowSet::of(&index), rows);

    let chunk = *std::mem::take(&mut index.chunks).first().unwrap();
    let entries = chunk.decode(&objects[0], keys).unwrap().unwrap();
    format!("{index:?} {:?} {entries:?}", (chunk.span, chunk.times_ms))
}

/// Release 0.3.0 has written these samples, of the same content.
#[test]
fn objects_of_the_first_format_keep_their_meaning() {
    let stored = decode_samples(include_str!("stored.hex"), None);

    assert!(stored.contains(r#"b"ab""#));
    assert_eq!(stored, decode_samples(&encode_samples(&[KEPT], None), None));
}

/// Another version of Zstandard may compress them otherwise, so only their meaning is compared.
#[test]
fn compressed_and_encrypted_objects_keep_their_meaning() {
    let stored = [
        (None, include_str!("packed.hex")),
        (Some(keys(&[1])), include_str!("encrypted.hex")),
    ];
    for (keys, stored) in stored {
        let found = encode_samples(&[KEPT, SHORT], keys.as_ref());

        println!("a backup now has:\n{found}");
        assert_eq!(
            decode_samples(stored, keys.as_ref()),
            decode_samples(&found, keys.as_ref())
        );
    }
}
