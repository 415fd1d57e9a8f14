//! Decoders of bytes from peers, disks and people. Each must take any input without a panic, and
//! without memory beyond the size of the input.
//!
//! A mutator of this crate (the binary `decoders`, for any compiler) and libFuzzer (`tests/fuzz`)
//! feed the same functions.

mod directories;
mod samples;

use std::fmt::Debug;
use std::path::Path;

use bytes::Bytes;
use milonga_certs::details;
use milonga_client::{ClusterConfig, Position, SavedAppend, Span, Stamp};
use milonga_host::{Random, SettingPath, SettingsReader};
use milonga_objects::lock::LockState;
use milonga_objects::map::{MapState, MapUpdate};
use milonga_objects::{ImageReader, ImageWriter, Object, kind_of_record};
use milonga_wire::{
    Address, DecidedLayout, Frame, Incarnation, Payload, ReplyHead, RequestHead, Role, ServerName,
    StreamId, decode_head, next_frame,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::sim::faults::pick;

/// A decoder under test.
pub struct Decoder {
    /// Its name, also of its folder in the corpus.
    pub name: &'static str,
    /// Decodes any bytes. Returns true if they were valid.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub read: fn(&[u8]) -> bool,
    /// Valid inputs.
    pub samples: fn() -> Vec<Vec<u8>>,
}

/// All decoders.
pub const ALL: [Decoder; 12] = [
    Decoder {
        name: "frames",
        read: frames,
        samples: samples::frames,
    },
    Decoder {
        name: "requests",
        read: heads::<RequestHead>,
        samples: samples::requests,
    },
    Decoder {
        name: "replies",
        read: heads::<ReplyHead>,
        samples: samples::replies,
    },
    Decoder {
        name: "layouts",
        read: layouts,
        samples: samples::layouts,
    },
    Decoder {
        name: "certificates",
        read: certificates,
        samples: samples::certificates,
    },
    Decoder {
        name: "unit-directories",
        read: directories::unit,
        samples: directories::unit_samples,
    },
    Decoder {
        name: "layout-directories",
        read: directories::layout,
        samples: directories::layout_samples,
    },
    Decoder {
        name: "records",
        read: records,
        samples: samples::records,
    },
    Decoder {
        name: "map-snapshots",
        read: snapshots::<MapState>,
        samples: samples::map_snapshots,
    },
    Decoder {
        name: "lock-snapshots",
        read: snapshots::<LockState>,
        samples: samples::lock_snapshots,
    },
    Decoder {
        name: "configurations",
        read: configurations,
        samples: samples::configurations,
    },
    Decoder {
        name: "names",
        read: names,
        samples: samples::names,
    },
];

/// Returns the decoder `name`.
pub fn named(name: &str) -> Option<&'static Decoder> {
    ALL.iter().find(|decoder| decoder.name == name)
}

/// Bytes as they arrive on a stream.
fn frames(bytes: &[u8]) -> bool {
    let mut arrived = Payload::from(bytes.to_vec());
    let mut is_any = false;
    loop {
        let before = arrived.len();
        match next_frame(&mut arrived, decode_head::<RequestHead>) {
            Ok(Some((head, _))) => {
                assert!(arrived.len() < before, "a frame of no bytes");
                is_any |= head.is_ok();
            }
            Ok(None) | Err(_) => return is_any,
        }
    }
}

/// W1: decoded, encoded and decoded again, a head is the same.
fn heads<T: DeserializeOwned + Serialize + Debug>(bytes: &[u8]) -> bool {
    let Ok(head) = decode_head::<T>(bytes) else {
        return false;
    };
    // A list may be longer in memory than any frame.
    if let Ok(frame) = Frame::new(&head, Payload::new()) {
        let again: T = frame.decode().expect("what was encoded is decoded");
        assert_eq!(format!("{head:?}"), format!("{again:?}"));
    }
    true
}

/// W2: a valid layout maps every position to one chain.
fn layouts(bytes: &[u8]) -> bool {
    let Ok(decided) = postcard::from_bytes::<DecidedLayout>(bytes) else {
        return false;
    };
    let layout = &decided.layout;
    if layout.validate().is_err() {
        return false;
    }
    let _ = decided.check(layout);
    let starts = layout.segments.iter().map(|segment| segment.start);
    for position in starts.chain([Position(7), Position(u64::MAX - 1)]) {
        let (chain, _) = layout.chain_of(position);
        assert!(layout.units_of(chain).next().is_some(), "an empty chain");
        let span = Span::new(position, position.plus(1_000));
        let slices = layout.slices(span).take(10_000);
        let covered: u64 = slices.map(|(.., slice)| slice.len()).sum();
        assert_eq!(covered, span.len(), "a slice is missing");
    }
    true
}

fn certificates(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| details(text).is_ok())
}

fn records(bytes: &[u8]) -> bool {
    let _ = postcard::from_bytes::<MapUpdate>(bytes);
    kind_of_record(bytes).is_ok()
}

/// A restored snapshot, written and restored again, is the same.
fn snapshots<O: Object + PartialEq + Debug>(bytes: &[u8]) -> bool {
    let restored = |parts| O::restore(&mut ImageReader::new(parts));
    let Ok(object) = restored(vec![Bytes::copy_from_slice(bytes)]) else {
        return false;
    };
    let mut image = ImageWriter::default();
    object.snapshot(&mut image);
    let again = restored(image.finish().0).expect("what was written is read");
    assert_eq!(object, again);
    true
}

fn configurations(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let client =
        ClusterConfig::parse(text.to_owned(), Path::new("a.toml")).map(|config| config.options());
    let servers = [
        is_server(text, |keys| {
            keys.section::<milonga_logunit::UnitSettings>();
        }),
        is_server(text, |keys| {
            keys.section::<milonga_layout::LayoutSettings>();
        }),
        is_server(text, |keys| {
            keys.section::<milonga_sequencer::SequencerSettings>();
        }),
    ];
    client.is_ok() || servers.contains(&true)
}

/// Keys of the same types as those that the binary adds to the settings of a service.
#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
struct ProcessSettings {
    name: Option<milonga_wire::ServerName>,
    listen: Option<milonga_wire::Address>,
    admin: Option<toml::Value>,
    layout: Vec<milonga_wire::Address>,
    dir: SettingPath,
    ca: SettingPath,
    cert: SettingPath,
    key: SettingPath,
    caretaker: bool,
}

/// True if `text` has valid keys for every server, and for `read`.
fn is_server(text: &str, read: fn(&mut SettingsReader)) -> bool {
    let reader = SettingsReader::new(Path::new("a.toml"), text.to_owned(), toml::Table::new());
    let read = reader.and_then(|reader| {
        reader.read(|keys| {
            read(keys);
            keys.section::<ProcessSettings>();
        })
    });
    read.is_ok()
}

/// Names, addresses and other short texts that people type: parsed, printed and parsed again, they
/// are the same.
fn names(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let read = [
        same::<Address>(text),
        same::<ServerName>(text),
        same::<StreamId>(text),
        same::<Incarnation>(text),
        same::<Role>(text),
        same::<Stamp>(text),
        same::<SavedAppend>(text),
    ];
    read.contains(&true)
}

fn same<T: std::str::FromStr + ToString + PartialEq>(text: &str) -> bool {
    let Ok(read) = text.parse::<T>() else {
        return false;
    };
    let again = read.to_string().parse::<T>();
    assert!(again.is_ok_and(|again| again == read), "{text}");
    true
}

/// Returns one of `samples` with a few changes.
pub fn mutated(random: &Random, samples: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = pick(random, samples).clone();
    for _ in 0..=random.below(6) {
        let at = random.below(bytes.len() as u64 + 1) as usize;
        let length = random.below(1 << random.below(8)) as usize;
        let to = (at + length).min(bytes.len());
        match random.below(9) {
            0 | 1 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << random.below(8);
                }
            }
            2 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = *pick(random, &[0, 1, 0x7f, 0x80, 0xff]);
                }
            }
            3 => bytes.truncate(at),
            4 => drop(bytes.drain(at..to)),
            5 => {
                let again = bytes[at..to].to_vec();
                bytes.splice(at..at, again);
            }
            6 => {
                let other = pick(random, samples);
                let from = random.below(other.len() as u64 + 1) as usize;
                let part = &other[from..(from + length).min(other.len())];
                bytes.splice(at..to, part.iter().copied());
            }
            7 => {
                // Numbers that lengths and counts in heads and files may have.
                let number = *pick(random, &[0, 1, u32::MAX, i32::MAX as u32, 1 << 20]);
                for (byte, new) in bytes.iter_mut().skip(at).zip(number.to_le_bytes()) {
                    *byte = new;
                }
            }
            _ => {
                let more: Vec<u8> = (0..length).map(|_| random.next() as u8).collect();
                bytes.splice(at..at, more);
            }
        }
    }
    bytes
}
