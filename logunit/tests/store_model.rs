//! The store compared with a plain map, through crashes, torn writes, full disks, flipped bits and
//! lying disks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::common::*;
use milonga_host::memory_disk::{DiskOperation, OperationOutcome};
use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{
    CommitError, ReadError, SlotContent, Storage, StorageChange, StreamChange,
};
use milonga_logunit::store::inspect::inspect;
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{
    Backpointers, EntryHead, Payload, Position, PositionHolder, Span, StreamId, StreamLink,
    Stripes, Term,
};
use proptest::prelude::*;

/// Content of a position in the plain map.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Item {
    Data(EntryHead, Payload),
    Junk(Term),
}

/// The expected content of the store.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Model {
    /// Everything ever committed, trimmed or not.
    items: BTreeMap<u64, Item>,
    trimmed: u64,
    end: u64,
    term: u64,
    watermark: u64,
    listed: bool,
    trims: BTreeMap<StreamId, u64>,
    /// Dead records, and junk that the store has collected.
    dead: BTreeSet<u64>,
    /// Copied tombstones, with the trim points that they came with.
    copied: BTreeMap<u64, BTreeMap<StreamId, u64>>,
}

impl Model {
    fn apply(&mut self, batch: &[StorageChange]) {
        for change in batch {
            match change {
                StorageChange::Entry { head, payload } => {
                    let item = Item::Data(head.clone(), payload.clone());
                    self.items.insert(head.position.0, item);
                    self.end = self.end.max(head.position.0 + 1);
                }
                StorageChange::Junk { span, term } => {
                    let positions = span.positions();
                    self.items
                        .extend(positions.map(|position| (position.0, Item::Junk(*term))));
                    self.end = self.end.max(span.end.0);
                }
                StorageChange::Term(term) => self.term = self.term.max(term.0),
                StorageChange::Trim(to) => {
                    self.trimmed = self.trimmed.max(to.0);
                    self.end = self.end.max(to.0);
                }
                StorageChange::Watermark(to) => self.watermark = self.watermark.max(to.0),
                StorageChange::Listed => self.listed = true,
                StorageChange::Probe => {}
                StorageChange::Streams(StreamChange::Trim(trim, _)) => {
                    self.trims
                        .insert(trim.stream, self.trim_of(trim.stream).max(trim.to.0));
                }
                StorageChange::Streams(StreamChange::Tombstones(span)) => self
                    .copied
                    .extend(span.positions().map(|it| (it.0, self.trims.clone()))),
                StorageChange::Streams(StreamChange::Forget(_)) => unreachable!("never generated"),
            }
        }
        for (position, item) in self.items.range(..self.highest_trim()) {
            if let Item::Data(head, _) = item
                && streams_of(head).all(|stream| self.trim_of(stream) > *position)
            {
                self.dead.insert(*position);
            }
        }
    }

    fn trim_of(&self, stream: StreamId) -> u64 {
        self.trims.get(&stream).copied().unwrap_or(0)
    }

    fn highest_trim(&self) -> u64 {
        self.trims.values().copied().max().unwrap_or(0)
    }

    /// The model after the store's choice of junk to collect, as far as GC-3 allows it.
    fn with_junk_of(&self, store: &UnitStore) -> Self {
        let mut model = self.clone();
        for (position, item) in self.items.range(..self.highest_trim()) {
            if matches!(item, Item::Junk(_))
                && store.slot(Position(*position)) == SlotContent::Collected
            {
                model.dead.insert(*position);
            }
        }
        model
    }

    fn slot(&self, position: u64) -> SlotContent {
        if position < self.trimmed {
            return SlotContent::Trimmed;
        }
        if self.dead.contains(&position) || self.copied.contains_key(&position) {
            return SlotContent::Collected;
        }
        match self.items.get(&position) {
            Some(Item::Data(..)) => SlotContent::Data,
            Some(Item::Junk(term)) => SlotContent::Junk(*term),
            None => SlotContent::Absent,
        }
    }

    fn is_held(&self, position: u64) -> bool {
        matches!(
            self.slot(position),
            SlotContent::Data | SlotContent::Junk(_) | SlotContent::Collected
        )
    }

    /// All positions ever stored in a stream.
    fn stream(&self, stream: u8) -> Vec<Position> {
        let mut own = Vec::new();
        for item in self.items.values() {
            let Item::Data(head, _) = item else { continue };
            let mut links = head.streams.iter();
            if links.any(|link| link.stream == stream_id(stream)) {
                own.push(head.position);
            }
        }
        own
    }
}

fn streams_of(head: &EntryHead) -> impl Iterator<Item = StreamId> {
    let none = head.streams.is_empty().then_some(StreamId::NONE);
    head.streams.iter().map(|link| link.stream).chain(none)
}

/// A change to be generated, relative to the content of the store.
#[derive(Clone, Debug)]
enum Slice {
    Run {
        skip: u8,
        count: u8,
        len: u16,
        stream: u8,
    },
    Old {
        pick: u16,
        stream: u8,
    },
    /// Fills the lowest holes, as a copy from another unit does.
    Copy {
        count: u8,
        stream: u8,
    },
    Junk {
        skip: u8,
        count: u8,
    },
    TrimBy(u8),
    TrimStream {
        stream: u8,
        keep: u8,
    },
    /// Copies tombstones into the lowest holes.
    Tombstones(u8),
    Trim {
        keep: u8,
    },
    Term,
    Watermark,
    Listed,
    Probe,
}

#[derive(Clone, Debug)]
enum Action {
    Commit(Vec<Slice>),
    Tidy(u8),
    Reopen,
    Kill,
    /// The power fails after this many operations, the last of which is incomplete.
    Crash {
        operations: u8,
        stop: u16,
        survivors: u64,
        names: u8,
        during: Vec<Slice>,
    },
}

fn slice() -> impl Strategy<Value = Slice> {
    prop_oneof![
        8 => (0_u8..3, 1_u8..7, 0_u16..900, 0_u8..4)
            .prop_map(|(skip, count, len, stream)| Slice::Run { skip, count, len, stream }),
        3 => (any::<u16>(), 0_u8..4).prop_map(|(pick, stream)| Slice::Old { pick, stream }),
        2 => (0_u8..3, 1_u8..30).prop_map(|(skip, count)| Slice::Junk { skip, count }),
        1 => (0_u8..60).prop_map(|keep| Slice::Trim { keep }),
        1 => Just(Slice::Term),
        1 => Just(Slice::Watermark),
        1 => Just(Slice::Listed),
        1 => Just(Slice::Probe),
    ]
}

fn batch() -> impl Strategy<Value = Vec<Slice>> {
    prop::collection::vec(slice(), 1..6)
}

fn action() -> impl Strategy<Value = Action> {
    let crash = (0_u8..14, 0_u16..9_000, any::<u64>(), 0_u8..6, batch());
    prop_oneof![
        12 => batch().prop_map(Action::Commit),
        4 => (1_u8..20).prop_map(Action::Tidy),
        1 => Just(Action::Reopen),
        1 => Just(Action::Kill),
        3 => crash.prop_map(|(operations, stop, survivors, names, during)| {
            Action::Crash { operations, stop, survivors, names, during }
        }),
    ]
}

/// Actions of a unit that joins a chain at position 200, and copies the lower ones meanwhile.
fn healing() -> impl Strategy<Value = Vec<Action>> {
    let run = |skip, stream| Slice::Run {
        skip,
        count: 1,
        len: 300,
        stream,
    };
    let step = (0_u8..4, 0_u8..4, 0_u8..2).prop_map(move |(old, new, junk)| {
        let mut slices = vec![
            Slice::Copy {
                count: 5,
                stream: old,
            },
            run(0, new),
        ];
        slices.extend((junk > 0).then_some(Slice::Junk { skip: 0, count: 2 }));
        [Action::Commit(slices), Action::Tidy(3)]
    });
    let first = Action::Commit(vec![run(200, 0)]);
    prop::collection::vec(step, 40)
        .prop_map(move |steps| [vec![first.clone()], steps.concat()].concat())
}

/// Trims in steps, with crashes while files are relocated.
fn trimming() -> impl Strategy<Value = Action> {
    let trim = || (1_u8..60).prop_map(|count| vec![Slice::TrimBy(count)]);
    let crash = (0_u8..60, 0_u16..9_000, any::<u64>(), 0_u8..6, trim());
    let len = 900;
    prop_oneof![
        3 => trim().prop_map(Action::Commit),
        3 => (1_u8..12).prop_map(move |count| Action::Commit(vec![Slice::Run { skip: 0, count, len, stream: count % 4 }])),
        5 => (1_u8..20).prop_map(Action::Tidy),
        1 => Just(Action::Kill),
        2 => crash.prop_map(|(operations, stop, survivors, names, during)| {
            Action::Crash { operations, stop, survivors, names, during }
        }),
    ]
}

/// Interleaved streams that are trimmed one by one, with crashes at any step of collection. Streams
/// from 4 on stand for two: see [`Machine::entry`].
fn collecting() -> impl Strategy<Value = Action> {
    let batch = || {
        let stream = prop_oneof![3 => Just(1), 2 => 0_u8..6];
        let slice = prop_oneof![
            10 => (1_u8..5, 200_u16..1_200, stream.clone()).prop_map(|(count, len, stream)| Slice::Run { skip: 0, count, len, stream }),
            3 => (stream, 0_u8..20).prop_map(|(stream, keep)| Slice::TrimStream { stream: stream % 4, keep }),
            1 => (any::<u16>(), 0_u8..6).prop_map(|(pick, stream)| Slice::Old { pick, stream }),
            1 => (1_u8..3).prop_map(Slice::Tombstones),
            3 => slice(),
        ];
        prop::collection::vec(slice, 1..6)
    };
    let crash = (0_u8..50, 0_u16..9_000, any::<u64>(), 0_u8..6, batch());
    prop_oneof![
        12 => batch().prop_map(Action::Commit),
        5 => (1_u8..12).prop_map(Action::Tidy),
        1 => Just(Action::Kill),
        2 => crash.prop_map(|(operations, stop, survivors, names, during)| {
            Action::Crash { operations, stop, survivors, names, during }
        }),
    ]
}

/// A machine with a store, and the map for comparison.
struct Machine {
    disk: MemoryDisk,
    random: Random,
    store: Option<UnitStore>,
    model: Model,
    /// Makes the records of each attempt different.
    attempt: u64,
    crashed: bool,
}

impl Machine {
    fn new(files: u64) -> Self {
        let disk = MemoryDisk::new(files * options_small().file_bytes + 16_384);
        let mut machine = Self {
            disk,
            random: Random::seeded(11),
            store: None,
            model: Model::default(),
            attempt: 0,
            crashed: false,
        };
        machine.open();
        machine
    }

    /// A machine whose disk, after `actions`, has only pretended to sync `lies` and housekeeping.
    fn after_lies(actions: &[Action], lies: &[Vec<Slice>], tidy: u8) -> Self {
        let mut machine = Self::new(40);
        for action in actions {
            machine.run(action);
        }

        machine
            .disk
            .set_faults(Some(Box::new(|operation| match operation {
                DiskOperation::Sync { .. } | DiskOperation::SyncNames => OperationOutcome::Lie,
                _ => OperationOutcome::Done,
            })));
        for slices in lies {
            machine.run(&Action::Commit(slices.clone()));
        }
        machine.run(&Action::Tidy(tidy));
        machine
    }

    fn open(&mut self) {
        let store = UnitStore::open(self.disk.attach(), options_small(), &self.random);
        self.store = Some(store.unwrap());
    }

    fn store(&mut self) -> &mut UnitStore {
        self.store.as_mut().unwrap()
    }

    /// Generates valid changes, as admission would pass them on.
    fn make(&mut self, slices: &[Slice]) -> Vec<StorageChange> {
        self.attempt += 1;
        let mut model = self.model.clone();
        let mut batch = Vec::new();
        for slice in slices {
            let changes = self.changes(&model, slice);
            model.apply(&changes);
            batch.extend(changes);
        }
        batch
    }

    fn changes(&self, model: &Model, slice: &Slice) -> Vec<StorageChange> {
        match slice {
            Slice::Run {
                skip,
                count,
                len,
                stream,
            } => {
                let first = model.end + u64::from(*skip);
                let positions = first..first + u64::from(*count);
                let len = usize::from(*len);
                positions
                    .map(|position| self.entry(model, position, len, *stream))
                    .collect()
            }
            Slice::Old { pick, stream } => {
                let holes: Vec<u64> = (model.trimmed..model.end)
                    .filter(|p| !model.is_held(*p))
                    .collect();
                let hole = holes.get(usize::from(*pick).checked_rem(holes.len()).unwrap_or(0));
                hole.map(|position| self.entry(model, *position, 60, *stream))
                    .into_iter()
                    .collect()
            }
            Slice::Copy { count, stream } => {
                let holes = (model.trimmed..model.end)
                    .filter(|p| !model.is_held(*p))
                    .take(usize::from(*count));
                holes.map(|p| self.entry(model, p, 700, *stream)).collect()
            }
            Slice::TrimStream { stream, keep } => vec![trim_stream(
                *stream,
                model.end.saturating_sub((*keep).into()),
            )],
            Slice::Tombstones(count) => (model.trimmed..model.highest_trim())
                .filter(|p| !model.is_held(*p))
                .take(usize::from(*count))
                .map(|p| tombstones(p, p + 1))
                .collect(),
            Slice::TrimBy(count) => {
                let to = model.end.min(model.trimmed + u64::from(*count));
                vec![StorageChange::Trim(Position(to))]
            }
            Slice::Junk { skip, count } => {
                let start = model.end + u64::from(*skip);
                vec![StorageChange::Junk {
                    span: span(start, start + u64::from(*count)),
                    term: Term(self.attempt % 3),
                }]
            }
            Slice::Trim { keep } => {
                vec![StorageChange::Trim(Position(
                    model.end.saturating_sub(u64::from(*keep)),
                ))]
            }
            Slice::Term => vec![StorageChange::Term(Term(model.term + 1))],
            Slice::Watermark => vec![StorageChange::Watermark(Position(model.end / 2))],
            Slice::Listed => vec![StorageChange::Listed],
            Slice::Probe => vec![StorageChange::Probe],
        }
    }

    fn entry(&self, model: &Model, position: u64, len: usize, stream: u8) -> StorageChange {
        let mark = self.attempt as u8;
        let mut head = head(position, mark, len);
        head.term = Term(self.attempt);
        let streams = match stream {
            0 => vec![],
            1..4 => vec![stream],
            _ => vec![1, stream - 2],
        };
        for stream in streams {
            let own = model.stream(stream);
            let before = own
                .iter()
                .rev()
                .filter(|p| p.0 < position)
                .take(BACKPOINTERS);
            head.streams.push(StreamLink {
                stream: stream_id(stream),
                backpointers: match self.attempt % 5 {
                    0 => Backpointers::Unknown,
                    _ => Backpointers::Known(before.copied().collect()),
                },
            });
        }
        StorageChange::Entry {
            head,
            payload: payload(position, mark, len),
        }
    }

    fn run(&mut self, action: &Action) {
        match action {
            Action::Commit(slices) => {
                let batch = self.make(slices);
                match self.store().commit(&batch) {
                    Ok(()) => self.model.apply(&batch),
                    Err(CommitError::Full) => {}
                    Err(error @ CommitError::Failed(_)) => panic!("{error}"),
                }
            }
            Action::Tidy(times) => {
                for _ in 0..*times {
                    self.store().housekeep();
                }
            }
            Action::Reopen => {
                self.store = None;
                self.open();
            }
            Action::Kill => {
                self.disk.kill();
                self.open();
            }
            Action::Crash {
                operations,
                stop,
                survivors,
                names,
                during,
            } => {
                let batch = self.make(during);
                self.fail_after(*operations, *stop);
                let mut committed = self.store().commit(&batch);
                for _ in 0..operations / 2 {
                    self.store().housekeep();
                }
                // Results after the power failure do not count.
                if committed == Err(CommitError::Full) {
                    committed = Ok(());
                } else if committed.is_ok() {
                    self.model.apply(&batch);
                }
                self.lose_power(*survivors, *names);
                if committed.is_err() {
                    self.resolve(&batch);
                }
            }
        }
    }

    /// Lets all operations fail from some operation on.
    fn fail_after(&self, operations: u8, stop: u16) {
        let mut left = operations;
        self.disk.set_faults(Some(Box::new(move |operation| {
            if matches!(operation, DiskOperation::Read { .. }) {
                return OperationOutcome::Done;
            }
            let outcome = match (left, operation) {
                (0, _) => OperationOutcome::Fail(io::ErrorKind::BrokenPipe),
                (1, DiskOperation::Write { .. }) => OperationOutcome::Stop(u64::from(stop)),
                (_, _) => OperationOutcome::Done,
            };
            left = left.saturating_sub(1);
            outcome
        })));
    }

    fn lose_power(&mut self, survivors: u64, names: u8) {
        self.crashed = true;
        self.disk.set_faults(None);
        self.disk.crash(usize::from(names), &mut |name, sector| {
            survives(survivors, name, sector)
        });
        self.open();
    }

    /// Determines the outcome of an unacknowledged batch: stored completely, or not at all.
    fn resolve(&mut self, batch: &[StorageChange]) {
        let mut after = self.model.clone();
        after.apply(batch);
        let durable = self.store().durable();
        let before = self.model.trimmed.min(after.trimmed);
        let end = after.end;
        let store = self.store.as_ref().unwrap();
        let seen = after.with_junk_of(store);
        let has_trims = after
            .trims
            .iter()
            .all(|(stream, to)| store.stream_trim(*stream).0 == *to);
        let is_after = has_trims
            && (before..end).all(|position| {
                let slot = store.slot(Position(position));
                slot == seen.slot(position)
            });
        let same_state = (durable.term.0, durable.watermark.0) == (after.term, after.watermark);
        if is_after && same_state && durable.trimmed.0 == after.trimmed {
            after.listed |= self.model.listed;
            if durable.blank {
                after.listed = self.model.listed;
            }
            self.model = after;
        }
    }

    /// Compares the store with the model.
    fn check(&mut self) {
        let model = self.model.with_junk_of(self.store.as_ref().unwrap());
        let crashed = self.crashed;
        let store = self.store();
        let durable = store.durable();
        assert_eq!(
            (
                durable.term.0,
                durable.trimmed.0,
                durable.watermark.0,
                durable.end.0
            ),
            (model.term, model.trimmed, model.watermark, model.end)
        );
        assert!(durable.synced || crashed, "nothing was ever lost here");
        for position in 0..model.end + 3 {
            let slot = store.slot(Position(position));
            assert_eq!(slot, model.slot(position), "{position}");
            match model.items.get(&position) {
                Some(Item::Data(head, payload)) if slot == SlotContent::Data => {
                    let read = store.read(Position(position));
                    assert_eq!(read, Ok((head.clone(), payload.clone())));
                    let holder = store.holder(Position(position)).unwrap();
                    assert_eq!(holder, Some(PositionHolder::Data(head.stamp)));
                }
                _ => assert_eq!(store.read(Position(position)), Err(ReadError::NotData)),
            }
        }
        check_runs(store, &model);
        check_streams(store, &model);
        check_trims(store, &model);
    }
}

fn options_small() -> StoreOptions {
    StoreOptions {
        file_bytes: 16 << 10,
        ..options()
    }
}

/// Sectors that survive a power failure: none, all, or some, chosen by the seed.
fn survives(seed: u64, name: &str, sector: u64) -> bool {
    let mixed = name.bytes().fold(
        seed ^ sector.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3),
    );
    match seed % 4 {
        0 => false,
        1 => true,
        _ => (mixed >> 33) & 1 == 1,
    }
}

fn check_runs(store: &UnitStore, model: &Model) {
    let mut at = 0;
    while at < model.end + 3 {
        let (slot, run) = store.run(span(at, model.end + 3));
        let end = (at..model.end + 3).find(|p| model.slot(*p) != slot);
        assert_eq!(
            (slot, run),
            (model.slot(at), span(at, end.unwrap_or(model.end + 3)))
        );
        at = run.end.0;
    }
    let held = store.held(Position(0), usize::MAX);
    assert!(
        held.windows(2).all(|pair| pair[0].end < pair[1].start),
        "neighbours are merged"
    );
    let positions: Vec<u64> = held
        .iter()
        .flat_map(|span| span.positions())
        .map(|p| p.0)
        .collect();
    let expected: Vec<u64> = (0..model.end).filter(|p| model.is_held(*p)).collect();
    assert_eq!(positions, expected);
    for (width, chains, index, from) in [(1, 1, 0, 0), (4, 2, 1, 5), (3, 3, 0, model.end / 2)] {
        let stripes = Stripes {
            span: span(2, model.end + 50),
            width,
            chains,
            index,
        };
        let lacking = store.first_lacking(&stripes, Position(from));
        let expected = (from.max(model.trimmed)..model.end + 50)
            .find(|p| stripes.contains(Position(*p)) && !model.is_held(*p));
        assert_eq!(lacking, Position(expected.unwrap_or(model.end + 50)));
    }
}

fn check_streams(store: &UnitStore, model: &Model) {
    let (tails, more) = store.stream_tails(None, 100);
    assert!(!more);
    let tails: BTreeMap<_, _> = tails.into_iter().collect();
    for stream in 1..4 {
        let own = model.stream(stream);
        let kept: Vec<Position> = own
            .iter()
            .copied()
            .filter(|p| model.slot(p.0) == SlotContent::Data)
            .collect();
        let everything = span(0, u64::MAX);
        let mut found = Vec::new();
        let mut from = Some(Position(0));
        while let Some(start) = from {
            let rest = Span::new(start, everything.end);
            let (page, next) = store.stream_positions(stream_id(stream), rest, 3);
            assert!(
                page.len() <= 3
                    && next.is_none_or(|next| page.last().is_none_or(|last| *last < next))
            );
            found.extend(page);
            from = next;
        }
        assert_eq!(found, kept);
        match tails.get(&stream_id(stream)) {
            None => assert!(own.is_empty(), "TAIL-1: a stream that ever was has a tail"),
            Some(Backpointers::Unknown) => panic!("TAIL-1: nothing is ever forgotten here"),
            Some(Backpointers::Known(tail)) => {
                let newest: Vec<Position> = own.iter().rev().take(BACKPOINTERS).copied().collect();
                assert_eq!(*tail, newest, "TAIL-1");
            }
        }
    }
}

fn check_trims(store: &UnitStore, model: &Model) {
    for stream in (0..4).map(stream_id) {
        assert_eq!(store.stream_trim(stream).0, model.trim_of(stream));
    }
}

/// Compares the counts of each stream. A record counts once, also if a crash has left it in two
/// files.
fn check_counts(store: &UnitStore, model: &Model, within: Span) {
    for stream in (0..4).map(stream_id) {
        let items = model
            .items
            .range(model.trimmed.max(model.trim_of(stream))..);
        let heads: Vec<_> = items
            .filter_map(|(_, item)| match item {
                Item::Data(head, _) => Some(head),
                Item::Junk(_) => None,
            })
            .filter(|head| {
                within.contains(head.position) && streams_of(head).any(|it| it == stream)
            })
            .collect();
        let Some(usage) = store
            .stream_usage(stream, within)
            .filter(|it| it.stream == stream)
        else {
            assert!(heads.is_empty());
            continue;
        };
        assert_eq!(usage.records, heads.len() as u64);
        assert_eq!(
            usage.bytes,
            heads.iter().map(|head| u64::from(head.len)).sum::<u64>()
        );
        assert_eq!(usage.first, heads.first().map(|head| head.position));
        assert_eq!(usage.last, heads.last().map(|head| head.position));
    }
}

/// GC-4 after a loss: no live record has a tombstone, the trim points explain every tombstone, and
/// the store knows if anything is missing.
fn check_loss(store: &mut UnitStore, model: &Model) {
    let mut is_whole = model
        .trims
        .iter()
        .all(|(stream, to)| store.stream_trim(*stream).0 == *to);
    for position in model.trimmed..model.end {
        let at = Position(position);
        match (store.slot(at), model.items.get(&position)) {
            (SlotContent::Collected, Some(Item::Data(head, _))) => {
                assert!(model.dead.contains(&position));
                assert!(streams_of(head).all(|stream| store.stream_trim(stream) > at));
            }
            (SlotContent::Collected, None) => {
                for (stream, to) in &model.copied[&position] {
                    assert!(store.stream_trim(*stream).0 >= *to);
                }
            }
            (SlotContent::Data, item) => {
                if let Ok((head, payload)) = store.read(at) {
                    assert_eq!(Some(&Item::Data(head, payload)), item);
                }
            }
            (SlotContent::Absent, _) => is_whole &= !model.is_held(position),
            (slot, _) => assert_ne!(slot, SlotContent::Trimmed),
        }
    }
    assert!(is_whole || store.durable().lacks, "the loss is not noticed");
}

/// Few cases, to be fast; `PROPTEST_CASES` asks for more.
fn config() -> ProptestConfig {
    let asked = std::env::var("PROPTEST_CASES").is_ok();
    let config = ProptestConfig::default();
    let cases = if asked { config.cases } else { 120 };
    ProptestConfig { cases, ..config }
}

proptest! {
    #![proptest_config(config())]

    /// S1, S2, S3, RECOVERY-1, H22, H30: on an honest disk every acknowledged change survives, and
    /// every other one is there completely or not at all.
    #[test]
    fn the_store_is_a_plain_map_that_survives_crashes(
        files in 5_u64..30,
        actions in prop::collection::vec(action(), 1..60),
    ) {
        let mut machine = Machine::new(files);
        for action in &actions {
            machine.run(action);
            if !matches!(action, Action::Commit(_) | Action::Tidy(_)) {
                machine.check();
            }
        }
        machine.check();
    }

    /// FILE-9, FILE-5: relocation loses no entry and no stream, and no restart reports a loss.
    #[test]
    fn a_healed_store_is_a_plain_map_while_it_is_trimmed(
        healing in healing(),
        actions in prop::collection::vec(trimming(), 1..25),
    ) {
        let mut machine = Machine::new(60);
        for action in healing.iter().chain(&actions).chain([&Action::Kill]) {
            machine.run(action);
            if !matches!(action, Action::Commit(_) | Action::Tidy(_)) {
                machine.check();
                prop_assert!(!machine.store().durable().lacks);
                let model = machine.model.clone();
                check_counts(machine.store(), &model, span(0, u64::MAX));
            }
        }
    }

    /// GC-2, GC-3, FILE-5, FILE-9: just the dead records are collected, whenever the power fails,
    /// and also on a full disk.
    #[test]
    fn a_store_is_a_plain_map_while_it_collects(
        files in 6_u64..30,
        actions in prop::collection::vec(collecting(), 20..70),
    ) {
        let mut machine = Machine::new(files);
        for action in &actions {
            machine.run(action);
            if !matches!(action, Action::Commit(_) | Action::Tidy(_)) {
                machine.check();
                prop_assert!(!machine.store().durable().lacks);
            }
        }
        tidy(machine.store());
        machine.check();
        let model = machine.model.clone();
        for within in [span(0, u64::MAX), span(model.end / 2, model.end * 7 / 8)] {
            check_counts(machine.store(), &model, within);
        }
        machine.store = None;
        let mut violations = inspect(&*machine.disk.attach(), false).unwrap().violations;
        violations.retain(|it| it.what != "the footer is damaged" || !machine.crashed);
        prop_assert_eq!(violations, []);
    }

    /// GC-4, FILE-7, FILE-10: any one file is removed, cut, damaged, or replaced by an older copy.
    #[test]
    fn a_lost_file_never_reads_as_collected(
        actions in prop::collection::vec(collecting(), 20..60),
        fault in 0..3,
        offset in any::<usize>(),
    ) {
        let mut machine = Machine::new(60);
        let mut older = None;
        for (index, action) in actions.iter().enumerate() {
            machine.run(action);
            if index == actions.len() * 2 / 3 {
                older = machine.disk.bytes("streams");
            }
        }
        machine.store = None;
        for name in data_files(&machine.disk).iter().map(String::as_str).chain(["streams"]) {
            let Some(bytes) = machine.disk.bytes(name) else { continue };
            let at = offset % (1 + bytes.iter().rposition(|byte| *byte != 0).unwrap());
            let disk = machine.disk.snapshot();
            match (fault, &older) {
                (0, _) => disk.attach().remove(name).unwrap(),
                (1, Some(older)) if name == "streams" => put_file(&disk, name, older),
                (1, _) => put_file(&disk, name, &bytes[..at]),
                _ => disk.flip(name, at as u64, 1),
            }
            let open = || UnitStore::open(disk.attach(), options_small(), &machine.random);
            let mut store = open().unwrap();
            check_loss(&mut store, &machine.model);
            tidy(&mut store);
            check_loss(&mut store, &machine.model);
        }
    }

    /// S3, F1, SCAN-2: flipped bits lose entries, and the store notices; they never turn one into
    /// another.
    #[test]
    fn flipped_bits_never_turn_an_entry_into_another(
        actions in prop::collection::vec(action(), 1..40),
        flips in prop::collection::vec((any::<u16>(), any::<u32>(), 0_u8..8), 1..8),
        again in prop::collection::vec(batch(), 0..6),
    ) {
        let mut machine = Machine::new(40);
        for action in &actions {
            machine.run(action);
        }
        machine.store = None;
        machine.disk.kill();
        let names = data_files(&machine.disk);
        for (file, offset, bit) in &flips {
            if let Some(name) = names.get(usize::from(*file).checked_rem(names.len()).unwrap_or(0)) {
                machine.disk.flip(name, u64::from(*offset) % (16 << 10), 1 << bit);
            }
        }
        machine.open();
        let model = machine.model.clone();
        let known = observe(&mut machine, &model);
        let lost = (model.trimmed..model.end).any(|position| {
            model.is_held(position) && machine.store().slot(Position(position)) == SlotContent::Absent
        });
        prop_assert!(!(lost && machine.store().durable().synced), "what is lost is noticed");
        stays(&mut machine, &known, &again);
    }

    /// S3, INDEX-1, H16: entries damaged by flipped bits, in open and closed files, are found by
    /// reading everything once, or missing after the next start. Once repaired, the store equals
    /// the plain map after any start.
    #[test]
    fn what_is_repaired_is_the_plain_map_again_and_stays_it(
        actions in prop::collection::vec(action(), 1..40),
        flips in prop::collection::vec((any::<u16>(), any::<u32>(), 0_u8..8), 1..8),
        while_it_runs in any::<bool>(),
        tidy in 0_u8..20,
        again in prop::collection::vec(batch(), 0..4),
    ) {
        let mut machine = Machine::new(60);
        for action in &actions {
            machine.run(action);
        }
        let model = machine.model.clone();
        let names = data_files(&machine.disk);
        for (file, offset, bit) in &flips {
            if let Some(name) = names.get(usize::from(*file).checked_rem(names.len()).unwrap_or(0)) {
                machine.disk.flip(name, u64::from(*offset) % (16 << 10), 1 << bit);
            }
        }
        if while_it_runs {
            repair(&mut machine, &model);
            machine.run(&Action::Tidy(tidy));
        }
        machine.run(&Action::Kill);
        // Terms and watermarks are only in the last batch, which a flip may have destroyed. Other
        // units tell a unit its term.
        prop_assume!(machine.store().durable().trimmed.0 == model.trimmed);
        repair(&mut machine, &model);
        machine.run(&Action::Tidy(tidy));
        let kept = model.items.range(model.trimmed..);
        let kept = kept.map(|(at, item)| (*at, item.clone())).collect();
        stays(&mut machine, &kept, &again);
        prop_assert_eq!(machine.store().damaged(), 0);
    }

    /// S3, RECOVERY-3: a disk that lies about syncs loses entries. They never reappear later in
    /// place of newer ones.
    #[test]
    fn a_lying_disk_loses_entries_and_brings_none_back(
        actions in prop::collection::vec(action(), 0..20),
        lies in prop::collection::vec(batch(), 1..12),
        tidy in 0_u8..20,
        survivors in any::<u64>(),
        names in 0_u8..16,
        again in prop::collection::vec(batch(), 0..6),
    ) {
        let machine = Machine::after_lies(&actions, &lies, tidy);
        check_power_cut(machine, survivors, names, &again);
    }
}

/// FILE-11. Regression: in the middle of a swap, a start missed the copy of a torn checkpoint. The
/// next start found it, and its trim point deleted what had been written in between.
#[test]
fn every_start_finds_the_same_checkpoint_after_an_interrupted_swap() {
    let run = |skip, count, len, stream| Slice::Run {
        skip,
        count,
        len,
        stream,
    };
    let actions = [
        Action::Commit(vec![run(0, 4, 672, 1)]),
        Action::Commit(vec![run(0, 5, 265, 0)]),
        Action::Tidy(4),
    ];
    let lies = [vec![
        Slice::Junk { skip: 0, count: 2 },
        Slice::Trim { keep: 0 },
        run(1, 6, 776, 1),
        run(0, 1, 56, 1),
    ]];

    for names in 0..16 {
        for survivors in (0..32).chain([3_035_343_609_188_841_634]) {
            check_power_cut(
                Machine::after_lies(&actions, &lies, 8),
                survivors,
                names,
                &[],
            );
        }
    }
}

/// Cuts the power, and checks that later starts find the same as the first.
fn check_power_cut(mut machine: Machine, survivors: u64, names: u8, again: &[Vec<Slice>]) {
    machine.lose_power(survivors, names);
    let model = machine.model.clone();
    let known = observe(&mut machine, &model);
    stays(&mut machine, &known, again);
}

/// Reads everything once, and restores from the model what the store lost.
fn repair(machine: &mut Machine, model: &Model) {
    let store = machine.store();
    let mut found = store.damaged();
    loop {
        let scrubbed = store.scrub(4_096);
        found += scrubbed.damaged;
        if scrubbed.done {
            break;
        }
    }
    assert_eq!(store.damaged(), found);
    for (position, item) in model.items.range(model.trimmed..) {
        let at = Position(*position);
        if matches!(store.slot(at), SlotContent::Data | SlotContent::Junk(_)) {
            continue;
        }
        let change = match item.clone() {
            Item::Data(head, payload) => StorageChange::Entry { head, payload },
            Item::Junk(term) => StorageChange::Junk {
                span: Span::one(at),
                term,
            },
        };
        store.commit(&[change]).unwrap();
    }
    assert_eq!(store.damaged(), 0);
}

/// All readable entries; each must be in the model.
fn observe(machine: &mut Machine, model: &Model) -> BTreeMap<u64, Item> {
    let mut known = BTreeMap::new();
    let store = machine.store();
    assert!(store.durable().term.0 <= model.term && store.durable().end.0 <= model.end);
    for position in 0..model.end + 100 {
        let item = match store.slot(Position(position)) {
            SlotContent::Data => match store.read(Position(position)) {
                Ok((head, payload)) => Item::Data(head, payload),
                Err(ReadError::Damaged(_)) => continue,
                Err(ReadError::NotData) => panic!("it has a slot"),
            },
            SlotContent::Junk(term) => Item::Junk(term),
            SlotContent::Absent | SlotContent::Trimmed | SlotContent::Damaged => continue,
            SlotContent::Collected => panic!("no stream was trimmed"),
        };
        let expected = model.items.get(&position);
        assert!(
            Some(&item) == expected,
            "{position}: found {}, expected {}",
            brief(Some(&item)),
            brief(expected)
        );
        known.insert(position, item);
    }
    known
}

/// From now on the disk is honest: entries seen and written stay, and the other positions are free.
fn stays(machine: &mut Machine, known: &BTreeMap<u64, Item>, again: &[Vec<Slice>]) {
    let durable = machine.store().durable();
    machine.model = Model {
        items: known.clone(),
        trimmed: durable.trimmed.0,
        end: durable.end.0,
        term: durable.term.0,
        watermark: durable.watermark.0,
        ..Model::default()
    };
    for slices in again {
        machine.run(&Action::Commit(slices.clone()));
        machine.run(&Action::Tidy(3));
    }
    for action in [Action::Kill, Action::Tidy(20), Action::Reopen] {
        machine.run(&action);
        let model = machine.model.clone();
        let found = observe(machine, &model);
        for position in model.trimmed..model.end {
            let found = found.get(&position);
            let expected = model.items.get(&position);
            assert!(
                found == expected,
                "{position}: found {}, expected {}",
                brief(found),
                brief(expected)
            );
        }
    }
}

fn brief(item: Option<&Item>) -> String {
    match item {
        Some(Item::Data(head, _)) => format!("record of attempt {}", head.term),
        Some(Item::Junk(term)) => format!("junk of {term}"),
        None => "nothing".to_owned(),
    }
}
