//! Server directories with one damaged file.

use std::io::IoSlice;
use std::sync::{Arc, OnceLock};

use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{SlotContent, Storage, StorageChange};
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_wire::{
    Backpointers, ClusterId, DecidedLayout, EntryHead, FeatureLevel, Identity, Incarnation,
    Payload, Position, RestartTrust, Session, Span, Stamp, StreamId, StreamLink, Term,
};

use super::samples;

/// File names and contents, in the order of names.
type Files = Vec<(String, Vec<u8>)>;

const ENTRIES: u64 = 60;
const DISK_BYTES: u64 = 1 << 20;

fn files_of(disk: &MemoryDisk) -> Files {
    disk.names()
        .into_iter()
        .filter_map(|name| Some((name.clone(), disk.bytes(&name)?)))
        .collect()
}

/// The directory, with the rest of `bytes` in place of the file that the first byte selects.
fn replaced(files: &Files, bytes: &[u8]) -> Option<MemoryDisk> {
    let (which, content) = bytes.split_first()?;
    let which = usize::from(*which) % files.len();
    let disk = MemoryDisk::new(DISK_BYTES);
    let attached = disk.attach();
    for (number, (name, own)) in files.iter().enumerate() {
        let bytes = if number == which { content } else { own };
        let file = attached.create(name, bytes.len() as u64).ok()?;
        file.write_at(0, &[IoSlice::new(bytes)]).ok()?;
        file.sync().ok()?;
    }
    attached.sync_names().ok()?;
    disk.kill();
    Some(disk)
}

fn with_its_number(files: &Files) -> Vec<Vec<u8>> {
    let numbered = (0_u8..).zip(files);
    numbered
        .map(|(number, (_, bytes))| [&[number][..], bytes].concat())
        .collect()
}

fn options() -> StoreOptions {
    let name = "u-1".parse().expect("a server name");
    StoreOptions {
        file_bytes: 16 << 10,
        reserve_files: 1,
        ..StoreOptions::new(ClusterId([1; 16]), name)
    }
}

fn entry(position: u64) -> (EntryHead, Payload) {
    let payload = Payload::from(vec![position as u8; 300 + position as usize]);
    let head = EntryHead {
        position: Position(position),
        term: Term(3),
        stamp: Stamp {
            session: Session([7; 16]),
            request: position,
            record: 0,
        },
        time_ms: 0,
        streams: vec![StreamLink {
            stream: StreamId([position as u8 % 3; 16]),
            backpointers: Backpointers::Known(vec![]),
        }],
        len: payload.len() as u32,
    };
    (head, payload)
}

fn unit_files() -> &'static Files {
    static FILES: OnceLock<Files> = OnceLock::new();
    FILES.get_or_init(|| {
        let disk = MemoryDisk::new(DISK_BYTES);
        let opened = UnitStore::open(disk.attach(), options(), &Random::seeded(1));
        let mut store = opened.expect("an empty directory is formatted");
        for position in 0..ENTRIES {
            let (head, payload) = entry(position);
            let fill = StorageChange::Junk {
                span: Span::one(Position(ENTRIES + position)),
                term: Term(3),
            };
            let batch = [StorageChange::Entry { head, payload }, fill];
            store.commit(&batch).expect("there is room");
            while store.housekeep() {}
        }
        drop(store);
        // The corpus selects files by their order, and the spare's number depends on housekeeping.
        let mut files = files_of(&disk);
        for (name, _) in files.iter_mut().filter(|(name, _)| name.contains("spare")) {
            *name = format!("{:020}.spare", 3);
        }
        files.sort();
        files
    })
}

pub(super) fn unit_samples() -> Vec<Vec<u8>> {
    with_its_number(unit_files())
}

/// S3: with any file damaged, a position has its record or nothing that could be mistaken for one.
pub(super) fn unit(bytes: &[u8]) -> bool {
    let Some(disk) = replaced(unit_files(), bytes) else {
        return false;
    };
    let Ok(mut store) = UnitStore::open(disk.attach(), options(), &Random::seeded(2)) else {
        return false;
    };
    let mut found = 0;
    for position in 0..2 * ENTRIES {
        let slot = store.slot(Position(position));
        if position >= ENTRIES {
            assert!(!matches!(slot, SlotContent::Data), "{position} was junk");
            continue;
        }
        assert!(
            !matches!(slot, SlotContent::Junk(_)),
            "{position} was a record"
        );
        if let Ok(read) = store.read(Position(position)) {
            let (head, payload) = entry(position);
            assert_eq!(read.0, head);
            assert_eq!(read.1.into_bytes(), payload.into_bytes());
            found += 1;
        }
    }
    found == ENTRIES
}

/// The incarnations of the units and spares in [`stored_layout`].
const STORED_INCARNATIONS: [u64; 5] = [
    10_525_118_941_036_263_710,
    9_111_653_579_569_687_304,
    9_833_628_274_925_636_634,
    4_513_401_561_600_467_390,
    1_187_021_248_682_531_504,
];

/// The layout in the corpus, which the first release has written.
fn stored_layout() -> DecidedLayout {
    let mut decided = samples::decided();
    decided.layout.level = FeatureLevel::FIRST;
    decided.layout.settings.trust_restarted = RestartTrust::Never;
    // That release drew random bits where a unit's incarnation now has its boot.
    let layout = &mut decided.layout;
    let units = layout.units.iter_mut().chain(&mut layout.spares);
    for (unit, stored) in units.zip(STORED_INCARNATIONS) {
        unit.incarnation = Incarnation(stored);
    }
    decided
}

fn layout_files() -> &'static Files {
    static FILES: OnceLock<Files> = OnceLock::new();
    FILES.get_or_init(|| {
        let disk = MemoryDisk::new(DISK_BYTES);
        let decided = stored_layout();
        let name = "l-1".parse().expect("a server name");
        let cluster = decided.layout.cluster;
        let identity = Identity([5; 16]);
        let opened = milonga_layout::LayoutStore::open(disk.attach(), cluster, &name, identity);
        let (mut store, _) = opened.expect("an empty directory is formatted");
        let change = milonga_layout::DurableChange::Decided(Arc::new(decided));
        store.commit(&change).expect("there is room");
        drop(store);
        files_of(&disk)
    })
}

pub(super) fn layout_samples() -> Vec<Vec<u8>> {
    with_its_number(layout_files())
}

/// VOTE-3: a damaged directory is refused, or read as it was.
pub(super) fn layout(bytes: &[u8]) -> bool {
    let disk = replaced(layout_files(), bytes);
    let found = disk.map(|disk| milonga_layout::LayoutStore::read(disk.attach().as_ref()));
    let Some(Ok(Some(found))) = found else {
        return false;
    };
    for decided in &found.decided {
        assert_eq!(*decided, stored_layout());
    }
    !found.decided.is_empty()
}
