//! The history of a client process: a file of events that is readable after a kill at any moment.
//!
//! An event is appended with its length by one write, before the client continues, so a call is in
//! the file before any server receives it. An event that is cut off at the end of a file did not
//! happen.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use milonga_wire::Position;
use rustix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use ::tests::object_history::{Change, Completion, Invocation, Operation, WatchReport};

/// Maximum size of an event.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// Nanoseconds of the monotonic clock, which all processes of this machine share.
pub fn now_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// The kind of an operation, for statistics.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Sets a value unconditionally.
    Put,
    /// Removes a key unconditionally.
    Delete,
    /// Sets a value or removes a key, if a condition holds.
    Cas,
    /// Sets a value with an idempotency key.
    PutOnce,
    /// Repeats a `PutOnce` whose outcome a killed process did not learn.
    Retry,
    /// Sets or removes several keys unconditionally.
    Together,
    /// A serializable transaction.
    Serializable,
    /// A transaction with snapshot isolation.
    Snapshot,
    /// A transaction that conflicts only with writes to keys that it reads and writes.
    WriteWrite,
    /// Reads a key.
    Get,
    /// Reads all keys of a map.
    Scan,
    /// Reads all keys from the local copy.
    ScanStale,
    /// Reads a map as of a position.
    At,
}

/// An event of a client.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// An operation was called.
    Asked {
        /// Its number in this file, from 0 on.
        number: u64,
        /// The client.
        client: u64,
        /// The time.
        at: u64,
        /// Its kind.
        kind: Kind,
        /// The call.
        what: Invocation,
    },
    /// An operation returned.
    Told {
        /// The number of the operation.
        number: u64,
        /// The time.
        at: u64,
        /// The result.
        told: Completion,
    },
    /// A watch began.
    Watch {
        /// Its number in this file.
        watch: u64,
        /// The map.
        map: u64,
        /// The first position watched.
        from: Position,
    },
    /// A watch reported a change.
    Changed {
        /// The number of the watch.
        watch: u64,
        /// The time.
        at: u64,
        /// The change.
        change: Change,
    },
    /// A watch had caught up.
    CaughtUp {
        /// The number of the watch.
        watch: u64,
        /// The time of the call.
        asked: u64,
    },
}

/// Writes events to a file.
pub struct Recorder {
    file: File,
    operations: AtomicU64,
    watches: AtomicU64,
    answered: AtomicU64,
}

impl Recorder {
    /// Creates the file.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn create(path: &Path) -> Result<Self> {
        let file = File::create_new(path).with_context(|| path.display().to_string())?;
        Ok(Self {
            file,
            operations: AtomicU64::new(0),
            watches: AtomicU64::new(0),
            answered: AtomicU64::new(0),
        })
    }

    /// Records a call. Returns its number.
    pub fn ask(&self, client: u64, kind: Kind, what: Invocation) -> u64 {
        let number = self.operations.fetch_add(1, Ordering::Relaxed);
        let at = now_ns();
        self.write(&Event::Asked {
            number,
            client,
            at,
            kind,
            what,
        });
        number
    }

    /// Records the result of a call.
    pub fn tell(&self, number: u64, told: Completion) {
        let at = now_ns();
        self.write(&Event::Told { number, at, told });
        self.answered.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the start of a watch. Returns its number.
    pub fn watch(&self, map: u64, from: Position) -> u64 {
        let watch = self.watches.fetch_add(1, Ordering::Relaxed);
        self.write(&Event::Watch { watch, map, from });
        watch
    }

    /// Records a change that a watch reported.
    pub fn changed(&self, watch: u64, change: Change) {
        let at = now_ns();
        self.write(&Event::Changed { watch, at, change });
    }

    /// Records that a watch, called at `asked`, had caught up.
    pub fn caught_up(&self, watch: u64, asked: u64) {
        self.write(&Event::CaughtUp { watch, asked });
    }

    /// Number of operations that returned.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    /// Ends the process if the event cannot be written: no operation may go unrecorded.
    fn write(&self, event: &Event) {
        // One write, so that events of several tasks do not mix.
        let written = frame(event).and_then(|frame| Ok((&self.file).write_all(&frame)?));
        written.expect("a history can be written");
    }
}

/// Encodes a value with its length in front.
fn frame(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut frame = postcard::serialize_with_flavor(value, vec![0; 4])?;
    let length = frame.len() - 4;
    if length > EVENT_BYTES_MAX {
        bail!("an event of {length} bytes");
    }
    frame[..4].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(frame)
}

/// Decodes the values of a file. The last one may be cut off.
struct Frames<T> {
    path: PathBuf,
    file: BufReader<File>,
    frame: Vec<u8>,
    kind: std::marker::PhantomData<T>,
}

impl<T: DeserializeOwned> Frames<T> {
    fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).with_context(|| path.display().to_string())?;
        Ok(Self {
            path: path.to_owned(),
            file: BufReader::with_capacity(1 << 18, file),
            frame: vec![],
            kind: std::marker::PhantomData,
        })
    }

    /// Returns the next value, or `None` at the end or before a value that is cut off.
    fn next(&mut self) -> Result<Option<T>> {
        let mut length = [0; 4];
        if !fill(&mut self.file, &mut length)? {
            return Ok(None);
        }
        let length = u32::from_le_bytes(length) as usize;
        if length > EVENT_BYTES_MAX {
            bail!("{} is damaged", self.path.display());
        }
        self.frame.resize(length, 0);
        if !fill(&mut self.file, &mut self.frame)? {
            return Ok(None);
        }
        let value = postcard::from_bytes(&self.frame);
        value
            .map(Some)
            .with_context(|| format!("{} is damaged", self.path.display()))
    }
}

/// Returns false if the file ends before `bytes` is full.
fn fill(file: &mut impl Read, bytes: &mut [u8]) -> Result<bool> {
    match file.read_exact(bytes) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The combined history of several client processes.
#[derive(Debug, Default)]
pub struct Recording {
    /// Operations with their results.
    pub operations: Vec<Operation>,
    /// The kind of each operation.
    pub kinds: Vec<Kind>,
    /// Reports of watches.
    pub watches: Vec<WatchReport>,
}

impl Recording {
    /// Adds the file of one process.
    ///
    /// # Errors
    /// If it cannot be read or has another format.
    pub fn read(&mut self, path: &Path) -> Result<()> {
        let first = self.operations.len();
        let first_watch = self.watches.len();
        let mut frames = Frames::open(path)?;
        // Several clients write to it, so two concurrent calls may be out of order.
        let mut places = BTreeMap::new();
        let mut watches = BTreeMap::new();
        let strange = || format!("{} names what it does not have", path.display());
        while let Some(event) = frames.next()? {
            match event {
                Event::Asked {
                    number,
                    client,
                    at,
                    kind,
                    what,
                } => {
                    places.insert(number, first + places.len());
                    self.kinds.push(kind);
                    self.operations.push(Operation {
                        client,
                        asked: at,
                        what,
                        told: None,
                    });
                }
                Event::Told { number, at, told } => {
                    let place = places.get(&number).with_context(strange)?;
                    self.operations[*place].told = Some((at, told));
                }
                Event::Watch { watch, map, from } => {
                    watches.insert(watch, first_watch + watches.len());
                    self.watches.push(WatchReport {
                        map,
                        from,
                        changes: vec![],
                        caught_up: vec![],
                    });
                }
                Event::Changed { watch, at, change } => {
                    let place = watches.get(&watch).with_context(strange)?;
                    self.watches[*place].changes.push((at, change));
                }
                Event::CaughtUp { watch, asked } => {
                    let place = watches.get(&watch).with_context(strange)?;
                    let watch = &mut self.watches[*place];
                    watch.caught_up.push((asked, watch.changes.len()));
                }
            }
        }
        Ok(())
    }
}

/// Writes the changes found by a replay.
///
/// # Errors
/// If they cannot be written.
pub fn write_changes(path: &Path, changes: &[Change]) -> Result<()> {
    let file = File::create_new(path).with_context(|| path.display().to_string())?;
    let mut file = std::io::BufWriter::new(file);
    for change in changes {
        file.write_all(&frame(change)?)?;
    }
    Ok(file.flush()?)
}

/// Reads the changes found by a replay.
///
/// # Errors
/// If they cannot be read.
pub fn read_changes(path: &Path) -> Result<Vec<Change>> {
    let mut frames = Frames::open(path)?;
    let mut changes = vec![];
    while let Some(change) = frames.next()? {
        changes.push(change);
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::tests::object_history::Mode;

    fn write() -> Invocation {
        Invocation::Write {
            writes: vec![((1, 2), Some(3))],
            mode: Mode::Serializable,
            once: Some(4),
        }
    }

    fn recorded(path: &Path) {
        let recorder = Recorder::create(path).unwrap();
        let first = recorder.ask(7, Kind::PutOnce, write());
        let watch = recorder.watch(1, Position(5));
        recorder.tell(first, Completion::Done(Position(6), vec![]));
        recorder.ask(8, Kind::Get, Invocation::Read);
        let change = Change {
            position: Position(6),
            key: (1, 2),
            value: Some(3),
        };
        recorder.changed(watch, change);
        recorder.caught_up(watch, now_ns());
    }

    #[test]
    fn what_was_recorded_is_read_again_and_what_was_not_told_is_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        recorded(&path);
        let mut recording = Recording::default();
        recording.read(&path).unwrap();

        let [first, second] = &recording.operations[..] else {
            panic!("{recording:?}")
        };
        assert_eq!((first.client, &first.what), (7, &write()));
        let (told, what) = first.told.clone().unwrap();
        assert!(told > first.asked && second.asked >= told);
        assert_eq!(what, Completion::Done(Position(6), vec![]));
        assert_eq!(second.told, None);
        assert_eq!(recording.kinds, [Kind::PutOnce, Kind::Get]);
        assert_eq!(recording.watches[0].changes.len(), 1);
        assert_eq!(recording.watches[0].caught_up[0].1, 1);
    }

    /// A process may be killed during a write.
    #[test]
    fn a_file_is_readable_up_to_wherever_it_is_cut_off() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        recorded(&path);
        let whole = std::fs::read(&path).unwrap();
        let mut seen = 0;
        for length in 0..=whole.len() {
            let cut = dir.path().join(format!("cut {length}"));
            std::fs::write(&cut, &whole[..length]).unwrap();
            let mut recording = Recording::default();
            recording.read(&cut).unwrap();
            let now = recording.operations.len() + recording.watches.len();
            assert!(now >= seen);
            seen = now;
        }
        assert_eq!(seen, 3);
    }

    #[test]
    fn a_file_of_something_else_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        std::fs::write(&path, [255; 64]).unwrap();
        assert!(Recording::default().read(&path).is_err());
    }
}
