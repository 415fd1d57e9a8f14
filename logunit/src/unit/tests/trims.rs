//! Rules about several streams and about space, which the reference leaves out.

use milonga_host::{MemoryDisk, Random};
use milonga_wire::ClusterId;

use super::*;
use crate::store::{StoreOptions, UnitStore};

const A: StreamId = StreamId([1; 16]);
const B: StreamId = StreamId([2; 16]);

fn write_in(streams: &[StreamId], position: u64) -> PreparedCommand {
    let mut slice = slice(0, position, 1);
    slice
        .streams
        .extend(streams.iter().map(|&stream| StreamLink {
            stream,
            backpointers: Backpointers::Unknown,
        }));
    writes(0, Decide, vec![slice])
}

fn trims_from(rig: &mut Rig, from: u64) -> (Vec<(StreamTrim, Backpointers)>, u64) {
    match rig.query(0, UnitRequest::StreamTrims { from, count_max: 9 }) {
        Ok((UnitReply::StreamTrims { trims, next, .. }, _)) => (trims, next),
        other => panic!("{other:?}"),
    }
}

/// GC-3, GC-6: a copier fetches each change once, and the tails travel with it.
#[test]
fn trim_points_are_listed_by_change_and_learnt_with_their_tails() {
    let mut rig = Rig::member();
    rig.all(vec![write_in(&[A], 0), write_in(&[B], 1)]);
    rig.one(0, trim_stream(B, 2, 2)).unwrap();
    let (_, next) = trims_from(&mut rig, 0);
    rig.one(0, trim_stream(A, 2, 2)).unwrap();
    rig.one(0, trim_stream(B, 1, 2)).unwrap();

    let (trims, _) = trims_from(&mut rig, next);
    let mut joiner = Rig::blank();
    joiner.one(0, UnitRequest::LearnTrims { trims }).unwrap();

    let trim = StreamTrim {
        stream: A,
        to: Position(2),
    };
    assert_eq!(
        trims_from(&mut joiner, 0).0,
        [(trim, Backpointers::Known(vec![Position(0)]))]
    );
    assert_eq!(joiner.unit.end(), Position::FIRST);
}

/// GC-10.
#[test]
fn a_stream_is_forgotten_only_without_records_and_at_the_named_trim_point() {
    let forget = |to, check_only| {
        let trims = vec![StreamTrim {
            stream: A,
            to: Position(to),
        }];
        plain(0, UnitRequest::ForgetStreams { trims, check_only })
    };
    let stays = Ok(UnitReply::StreamsForgotten(vec![]));
    let mut rig = Rig::member();
    rig.ask(write_in(&[A, B], 0)).unwrap();
    rig.one(0, trim_stream(A, 1, 9)).unwrap();
    assert_eq!(rig.ask(forget(1, false)), stays);
    rig.one(0, trim_stream(B, 1, 9)).unwrap();
    assert_eq!(rig.all(vec![write_in(&[A], 1), forget(1, false)])[1], stays);
    assert_eq!(rig.ask(forget(1, false)), stays);
    rig.one(0, trim_stream(A, 2, 9)).unwrap();
    assert_eq!(rig.ask(forget(1, false)), stays);

    for (check_only, left) in [(true, 2), (false, 0), (false, 0)] {
        assert_eq!(
            rig.ask(forget(2, check_only)),
            Ok(UnitReply::StreamsForgotten(vec![A]))
        );
        assert_eq!(rig.store.stream_trim(A), Position(left));
    }
}

/// U11: one commit may be larger than all the space that is set aside on a small disk.
#[test]
fn a_large_batch_of_bulk_leaves_the_space_of_the_other_classes() {
    let options = StoreOptions {
        file_bytes: 32 << 10,
        ..StoreOptions::new(ClusterId([1; 16]), "unit".parse().unwrap())
    };
    let mut store = UnitStore::open(
        MemoryDisk::new(1 << 20).attach(),
        options,
        &Random::seeded(1),
    )
    .unwrap();
    let mut unit = Unit::new(&store, Incarnation(1), ENTRY_BYTES_MAX);
    let mut batch = unit.batch(&mut store);
    unit.admit(&mut batch, plain(0, announce(0)));
    for first in (0..8_000).step_by(100) {
        unit.admit(&mut batch, writes(0, Decide, vec![slice(0, first, 100)]));
    }

    let replies = unit.commit(batch);

    assert_eq!(replies[1], written(&[STORED]));
    assert_eq!(replies.last(), Some(&Err(Refusal::DiskFull)));
    assert!(store.room() >= FreeSpace::Essential);
}
