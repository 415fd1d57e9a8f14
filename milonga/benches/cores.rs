//! Benchmarks of the hot cores alone: without network, other threads, or a real disk.
//!
//! Run with `cargo bench -p milonga`. Compare results on the same machine only.

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use divan::Bencher;
use divan::counter::ItemsCount;
use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{ReadSource, Storage};
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_logunit::unit::{PreparedCommand, Unit};
use milonga_objects::Object;
use milonga_objects::map::{MapState, MapUpdate};
use milonga_sequencer::PositionCounter;
use milonga_wire::{
    BatchSlice, BootstrapPage, Chain, ClusterId, ClusterSettings, DecidedLayout, Identity,
    Incarnation, Layout, LayoutOrigin, Payload, Position, Request, RequestHead, RequestTarget,
    Segment, ServerEntry, Session, Span, Stamp, StreamId, Term, UnitRequest, WriteKind, WriteMode,
};

const CLUSTER: ClusterId = ClusterId([9; 16]);
/// Records per request, as in one append of a busy client.
const RUN: u64 = 64;
/// Size of a record in bytes.
const SIZE: usize = 128;

fn main() {
    // `cargo test` would spend half a minute on their inputs.
    if std::env::args().any(|argument| argument == "--bench") {
        divan::main();
    }
}

fn server(number: u8) -> ServerEntry {
    let name = format!("s-{number}").parse().expect("a name");
    ServerEntry {
        identity: Identity::of_name(CLUSTER, &name),
        name,
        address: format!("127.0.0.1:{}", 7_000 + u16::from(number))
            .parse()
            .expect("an address"),
        incarnation: Incarnation(u64::from(number)),
    }
}

/// A sequencer that issues positions from 0 on.
fn serving() -> PositionCounter {
    let unit = server(2);
    let sequencer = server(1);
    let identity = sequencer.identity;
    let incarnation = sequencer.incarnation;
    let layout = Layout {
        cluster: CLUSTER,
        term: Term::GENESIS,
        layout_servers: vec![server(3)],
        sequencer,
        standbys: vec![],
        segments: vec![Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: 16,
            chains: vec![Chain::new(vec![unit.identity])],
        }],
        units: vec![unit],
        spares: vec![],
        placeholders: vec![],
        lost: vec![],
        found_lost: vec![],
        level: milonga_wire::FeatureLevel::FIRST,
        previous: None,
        incomplete_below: vec![],
        ejections: vec![],
        trust: std::sync::Arc::default(),
        archive: None,
        restore: milonga_wire::RestoreState::default(),
        machines: milonga_wire::MachineTable::default(),
        removed: vec![],
        settings: ClusterSettings::new(1),
        origin: LayoutOrigin::default(),
    };
    let page = BootstrapPage {
        decided: DecidedLayout {
            layout,
            acceptances: vec![],
        },
        complete: true,
        latest_record_ms: 0,
        driver: [1; 16],
        page: 0,
        last: true,
        tails: vec![],
    };
    let mut counter = PositionCounter::new(CLUSTER, identity, incarnation, 1_000_000);
    let serves = counter.bootstrap(Term::GENESIS, &page);
    assert_eq!(serves, Ok(true));
    counter
}

/// A log unit on a disk in memory that accepts writes from position 0 on.
fn writing() -> (Unit, UnitStore) {
    let disk = MemoryDisk::new(8 << 30);
    let options = StoreOptions::new(CLUSTER, "unit".parse().expect("a name"));
    let mut store = UnitStore::open(disk.attach(), options, &Random::seeded(1))
        .expect("an empty directory is formatted");
    let mut unit = Unit::new(&store, Incarnation(1), u32::MAX);
    let mut batch = unit.batch(&mut store);
    let start = Position::FIRST;
    let announce = PreparedCommand {
        term: Term::GENESIS,
        command: UnitRequest::Announce {
            start,
            writes: WriteMode::Chain,
        },
        payload: Payload::new(),
        confirmed: false,
    };
    unit.admit(&mut batch, announce);
    let announced = unit.commit(batch);
    assert!(announced.iter().all(Result::is_ok), "{announced:?}");
    (unit, store)
}

/// A request to write a batch from `first` on.
fn write(first: u64) -> PreparedCommand {
    let first = Position(first);
    let slice = BatchSlice {
        first,
        term: Term::GENESIS,
        stamp: Stamp {
            session: Session([3; 16]),
            request: first.0,
            record: 0,
        },
        time_ms: 0,
        run: first,
        streams: vec![],
        lengths: vec![SIZE as u32; RUN as usize],
    };
    PreparedCommand {
        term: Term::GENESIS,
        command: UnitRequest::Write {
            kind: WriteKind::Decide,
            slices: vec![slice],
        },
        payload: Payload::from(vec![7; SIZE * RUN as usize]),
        confirmed: false,
    }
}

/// One token for `per_token` of the streams in use. With more streams than fit into the cache, the
/// look-up costs most.
#[divan::bench(args = [(0, 0), (1, 1), (8, 8), (1_000, 1), (100_000, 1), (1_000_000, 1), (4_000_000, 1)])]
fn sequencer_token(bencher: Bencher<'_, '_>, (in_use, per_token): (u64, usize)) {
    let mut counter = serving();
    let random = Random::seeded(1);
    let stream = |number: u64| {
        let scattered = u128::from(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        StreamId(scattered.rotate_left(64).to_be_bytes())
    };
    let mut take = |streams: &[StreamId]| counter.issue(Term::GENESIS, 1, streams, 0);
    for number in 0..in_use {
        take(&[stream(number)]).expect("one stream may be asked for");
    }
    let any = || {
        let first = random.below(in_use.max(1));
        let mut streams: Vec<StreamId> = (0..per_token as u64)
            .map(|next| stream((first + next) % in_use))
            .collect();
        streams.sort_unstable();
        streams
    };
    bencher
        .with_inputs(any)
        .bench_local_refs(|streams| take(black_box(streams)));
}

/// A commit of `requests` writes: checks, encoding, index and replies.
#[divan::bench(args = [1, 8, 64], sample_count = 200, sample_size = 4)]
fn unit_commit(bencher: Bencher<'_, '_>, requests: u64) {
    let (mut unit, mut store) = writing();
    let mut next = 0;
    bencher
        .counter(ItemsCount::new(requests * RUN))
        .bench_local(|| {
            let mut batch = unit.batch(&mut store);
            for _ in 0..requests {
                unit.admit(&mut batch, write(next));
                next += RUN;
            }
            unit.commit(batch)
        });
}

/// A read of one record, and of a thousand consecutive ones.
#[divan::bench(args = [1, 1_000])]
fn unit_read(bencher: Bencher<'_, '_>, count: u64) {
    const HELD: u64 = 64_000;
    let (mut unit, mut store) = writing();
    for first in (0..HELD).step_by(RUN as usize) {
        let mut batch = unit.batch(&mut store);
        unit.admit(&mut batch, write(first));
        unit.commit(batch);
    }
    let random = Random::seeded(1);
    bencher.counter(ItemsCount::new(count)).bench_local(|| {
        let first = Position(random.below(HELD - count));
        let spans = [Span::new(first, first.plus(count))];
        let plan = unit
            .plan_read(&store, Term::GENESIS, &spans, u32::MAX)
            .expect("the term is right");
        let loaded = store
            .reader(plan.records())
            .load(plan.records(), ReadSource::Disk, &|| false);
        plan.reply(loaded.expect("nothing is damaged"))
    });
}

/// The head of a write, encoded and decoded.
#[divan::bench]
fn wire_write(bencher: Bencher<'_, '_>) {
    let UnitRequest::Write { kind, slices } = write(0).command else {
        unreachable!("it is a write")
    };
    let head = RequestHead {
        id: 7,
        cluster: CLUSTER,
        to: Some(RequestTarget {
            identity: Identity([4; 16]),
            incarnation: Incarnation(4),
        }),
        term: Term::GENESIS,
        request: Request::Unit(UnitRequest::Write { kind, slices }),
    };
    let mut out = BytesMut::new();
    bencher.bench_local(|| {
        out.clear();
        milonga_wire::encode_frame(&mut out, &head, SIZE * RUN as usize).expect("it fits");
        milonga_wire::decode_head::<RequestHead>(&out[8..]).expect("it was just encoded")
    });
}

/// A put, applied to a map of a million keys.
#[divan::bench]
fn map_put(bencher: Bencher<'_, '_>) {
    const KEYS: u64 = 1_000_000;
    let put = |number: u64| MapUpdate::Put {
        key: Bytes::from(format!("key {:010}", number.wrapping_mul(7_919) % KEYS)),
        value: Bytes::from_static(&[7; 100]),
    };
    let mut map = MapState::default();
    let mut next = 0;
    while next < KEYS {
        map.apply(Position(next), put(next));
        next += 1;
    }
    bencher
        .with_inputs(|| {
            next += 1;
            (Position(next), put(next))
        })
        .bench_local_values(|(position, update)| map.apply(position, update));
}
