//! One loaded object: its state, its position, and the reason why it stopped.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use milonga_client::Log;
use milonga_wire::{FeatureLevel, Position, StreamId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Object;
use crate::cache::{CheckpointHold, ObjectCache};
use crate::codec::{IdempotencyKey, ObjectId, OperationError, bytes_of, decode};
use crate::error::PlayError;
use crate::idempotency::{KeyTable, KeyedUpdate, UpdateChecksums};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::replay::pending_outcomes::PendingOutcomes;
use crate::state_machine::{EncodedUpdate, SnapshotProgress, SnapshotSteps};
use crate::transaction::part::{ObjectPart, PartVersion};

/// Outcome of an update, or of an earlier one with the same idempotency key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum UpdateOutcome<T> {
    /// The update took place.
    First(T),
    /// The update did not take place, since one with its key had.
    Repeated {
        /// Position of the earlier update.
        first: Position,
        /// Outcome of the earlier update; `None` if it was too long to be remembered.
        outcome: Option<T>,
    },
}

/// A loaded object of any type.
pub(crate) trait AnyObject: Any + Send {
    fn kind(&self) -> &'static str;
    /// Updates below this position were in the snapshot that the object started from, if there are
    /// any.
    fn start(&self) -> Position;
    /// Position of the last update.
    fn changed(&self) -> Option<Position>;
    /// Reason why the object cannot go on, if it has stopped.
    fn stopped(&self) -> Option<&PlayError>;
    fn stop(&mut self, why: PlayError);
    /// Applies an update, unless one with its idempotency key took place before. Keeps the outcome
    /// for waiting callers if the update is `mine`.
    fn update(&mut self, at: Position, mine: bool, once: Option<&IdempotencyKey>, update: &[u8]);
    fn note_time(&mut self, time_ms: u64);

    /// Notes a record of its stream, whether that is an update or not.
    fn pass(&mut self, position: Position);
    /// Resets the state to a snapshot.
    fn reset(&mut self, at: Position, image: ImageReader);
    fn version_of(&self, part: &ObjectPart) -> PartVersion;
    /// True if the update changes something of `part`, or may.
    fn may_change(&self, update: &[u8], part: &ObjectPart) -> bool;
    fn find_key(&self, at: Position, key: &[u8]) -> Option<Position>;
    fn remember_key(&mut self, at: Position, once: &IdempotencyKey, checksums: UpdateChecksums);
    /// Updates applied since the newest snapshot that this process knows of.
    fn unsaved(&self) -> UpdateVolume;
    /// Counts a record of its stream that changes nothing, since only a snapshot frees it.
    fn count_unsaved(&mut self, bytes: usize);
    /// Notes that a snapshot now covers this many updates.
    fn mark_saved(&mut self, unsaved: UpdateVolume);
    /// A snapshot for any feature level.
    fn snapshot(&self) -> ImageWriter {
        self.begin_snapshot(FeatureLevel::OLDEST, false).0
    }
    /// The first items of a snapshot for `level`, and the steps for the others, if there are any.
    fn begin_snapshot(
        &self,
        level: FeatureLevel,
        in_steps: bool,
    ) -> (ImageWriter, Option<SnapshotSteps<dyn AnyObject>>);
    fn snapshot_bytes(&self) -> Option<u64>;
    fn refers_to(&self) -> Option<Position>;
    fn use_cache(&mut self, cache: ObjectCache);
    fn cache(&self) -> Option<&ObjectCache>;
    /// The items of a checkpoint, unless it needs none, or allows none now.
    fn checkpoint(&mut self) -> Option<(ImageWriter, CheckpointHold)>;
}

/// Number and size of applied updates.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct UpdateVolume {
    /// Their number.
    pub updates: u64,
    /// Their size, as encoded.
    pub bytes: u64,
}

/// Constructors of an object type.
#[derive(Clone, Copy)]
pub(crate) struct ObjectKind {
    pub(crate) name: &'static str,
    /// See [`Object::USES_CACHE`].
    pub(crate) uses_cache: bool,
    /// An empty object without updates below a position.
    pub(crate) fresh: fn(Position) -> Box<dyn AnyObject>,
    pub(crate) restored: fn(Position, ImageReader) -> Result<Box<dyn AnyObject>, ImageError>,
}

impl ObjectKind {
    pub(crate) fn of<O: Object>() -> Self {
        Self {
            name: O::KIND,
            uses_cache: O::USES_CACHE,
            fresh: |from| {
                Box::new(TypedObject::<O> {
                    from,
                    ..TypedObject::default()
                })
            },
            restored: |as_of, image| Ok(Box::new(TypedObject::<O>::restored(as_of, image)?)),
        }
    }

    /// A cache for a copy of this kind that ends with it.
    pub(crate) fn temporary_cache(&self, log: &Log) -> Option<ObjectCache> {
        self.uses_cache.then(|| ObjectCache::of(log))?
    }

    /// An empty object without updates below `from`, which uses `cache`.
    pub(crate) fn empty(&self, from: Position, cache: Option<ObjectCache>) -> Box<dyn AnyObject> {
        let mut object = (self.fresh)(from);
        if let Some(cache) = cache {
            object.use_cache(cache);
        }
        object
    }

    /// The object of this kind that `stream` feeds.
    pub(crate) fn named(&self, stream: StreamId) -> ObjectId {
        let kind = self.name.to_owned();
        ObjectId { stream, kind }
    }
}

/// A loaded object of a known type.
pub(crate) struct TypedObject<O: Object> {
    pub(crate) state: O,
    from: Position,
    /// Position of the last update.
    pub(crate) changed: Option<Position>,
    /// Position of the last record of its stream that was replayed here.
    pub(crate) passed: Option<Position>,
    stopped: Option<PlayError>,
    unsaved: UpdateVolume,
    pub(crate) once: KeyTable,
    pub(crate) outcomes: PendingOutcomes<UpdateOutcome<O::Outcome>>,
}

impl<O: Object> Default for TypedObject<O> {
    fn default() -> Self {
        Self::new(O::default())
    }
}

impl<O: Object> TypedObject<O> {
    fn new(state: O) -> Self {
        Self {
            state,
            from: Position::FIRST,
            changed: None,
            passed: None,
            stopped: None,
            unsaved: UpdateVolume::default(),
            once: KeyTable::default(),
            outcomes: PendingOutcomes::default(),
        }
    }

    /// Makes an object with `state`, derived from a copy of this one, to be replayed from `from`
    /// on.
    pub(crate) fn copy_with<P: Object>(&self, state: P, from: Position) -> TypedObject<P> {
        TypedObject {
            from,
            changed: self.changed,
            once: self.once.clone(),
            ..TypedObject::new(state)
        }
    }

    /// Begins a snapshot with the runtime's own part.
    fn write_header(&self, level: FeatureLevel) -> ImageWriter {
        let mut image = ImageWriter::default();
        let (changed, keys) = (self.changed, self.once.len() as u64);
        let has_checksums = keys > 0 && level >= FeatureLevel::KEYED_CHECKSUMS;
        image.write(&if has_checksums {
            RuntimeHead::V2 { changed, keys }
        } else {
            RuntimeHead::V1 { changed, keys }
        });

        for (key, entry) in self.once.all() {
            image.write(&(key, entry));
            if has_checksums {
                image.write(&entry.checksums);
            }
        }
        image
    }

    fn restored(from: Position, mut image: ImageReader) -> Result<Self, ImageError> {
        let (changed, once) = read_header(&mut image)?;
        let state = catch_panic(|| Ok(O::restore(&mut image))).map_err(|why| ImageError {
            why: why.to_string(),
        })??;
        Ok(Self {
            from,
            changed,
            once,
            ..Self::new(state)
        })
    }

    /// Decodes and applies an update. If the object's code panics, the object stops there, on all
    /// replicas alike.
    fn apply(&mut self, at: Position, update: &[u8]) -> Option<O::Outcome> {
        self.unsaved.updates += 1;
        self.unsaved.bytes += update.len() as u64;
        let applied = catch_panic(
            || match self.state.apply_encoded(at, EncodedUpdate(update)) {
                Some(outcome) => Ok(outcome),
                None => Ok(self.state.apply(at, decode(update)?)),
            },
        );
        match applied {
            Ok(outcome) => {
                self.changed = Some(at);
                Some(outcome)
            }
            Err(why) => {
                self.stop(PlayError::Operation { position: at, why });
                None
            }
        }
    }
}

/// Runs code of an object's type, and turns its panic into an error.
fn catch_panic<T>(code: impl FnOnce() -> Result<T, OperationError>) -> Result<T, OperationError> {
    let result = catch_unwind(AssertUnwindSafe(code));
    result.map_err(|panic| OperationError::Panicked(panic_message(panic.as_ref())))?
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_default()
}

/// Reads the runtime's own part, which precedes the object's items.
fn read_header(image: &mut ImageReader) -> Result<(Option<Position>, KeyTable), ImageError> {
    let head = image.read_required()?;
    let (RuntimeHead::V1 { changed, keys } | RuntimeHead::V2 { changed, keys }) = head;
    let mut once = KeyTable::default();
    for _ in 0..keys {
        let (key, mut entry): (Bytes, KeyedUpdate) = image.read_required()?;
        if matches!(head, RuntimeHead::V2 { .. }) {
            entry.checksums = image.read_required()?;
        }
        once.insert(key, entry);
    }
    Ok((changed, once))
}

/// First item of every snapshot, before those of the object's own type.
#[derive(Serialize, Deserialize)]
enum RuntimeHead {
    /// The position of the last change. This number of idempotency `keys` follows.
    V1 {
        changed: Option<Position>,
        keys: u64,
    },
    /// The same, with [`UpdateChecksums`] after each key.
    V2 {
        changed: Option<Position>,
        keys: u64,
    },
}

impl<O: Object> AnyObject for TypedObject<O> {
    fn kind(&self) -> &'static str {
        O::KIND
    }

    fn start(&self) -> Position {
        self.from
    }

    fn changed(&self) -> Option<Position> {
        self.changed
    }

    fn stopped(&self) -> Option<&PlayError> {
        static DAMAGED: PlayError = PlayError::DamagedCache;
        let is_damaged = self.state.cache().is_some_and(ObjectCache::is_damaged);
        let damage = is_damaged.then_some(&DAMAGED);
        match &self.stopped {
            Some(PlayError::Removed) => self.stopped.as_ref(),
            // CACHE-1: an update that met the damage has stopped the copy for another reason.
            stopped => damage.or(stopped.as_ref()),
        }
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        self.state.snapshot_bytes()
    }

    fn stop(&mut self, why: PlayError) {
        // A removal explains all other reasons, and is final.
        if matches!(why, PlayError::Removed) {
            self.stopped = None;
        }
        self.stopped.get_or_insert(why);
    }

    fn update(&mut self, at: Position, mine: bool, once: Option<&IdempotencyKey>, update: &[u8]) {
        let outcome = if let Some(entry) = once.and_then(|once| self.once.find(at, &once.key)) {
            let outcome = entry.outcome.as_ref();
            UpdateOutcome::Repeated {
                first: entry.position,
                outcome: outcome.and_then(|bytes| decode_outcome(bytes)),
            }
        } else if let Some(outcome) = self.apply(at, update) {
            if let Some(once) = once {
                let encoded = catch_panic(|| Ok(bytes_of(&outcome)));
                let checksums = UpdateChecksums::of([update]);
                self.once.remember(at, once, encoded.ok(), checksums);
            }
            UpdateOutcome::First(outcome)
        } else {
            return;
        };

        if mine {
            self.outcomes.add(at, outcome);
        }
    }

    fn note_time(&mut self, time_ms: u64) {
        self.state.note_time(time_ms);
    }

    fn pass(&mut self, position: Position) {
        self.passed = Some(position);
    }

    fn reset(&mut self, at: Position, mut image: ImageReader) {
        let reset = catch_panic(|| {
            let restored = read_header(&mut image).and_then(|_| O::restore(&mut image));
            // Idempotency keys survive a roll-back: a retry must not take place again.
            self.state
                .reset(at, restored.map_err(OperationError::malformed)?);
            Ok(())
        });
        match reset {
            Ok(()) => self.changed = Some(at),
            Err(why) => self.stop(PlayError::Operation { position: at, why }),
        }
    }

    fn version_of(&self, part: &ObjectPart) -> PartVersion {
        let whole = PartVersion {
            count: 0,
            newest: self.changed,
        };
        match part {
            ObjectPart::Whole => whole,
            ObjectPart::Key(_)
            | ObjectPart::Keys(_)
            | ObjectPart::Lease(_)
            | ObjectPart::Condition(_) => self.state.seen(part).unwrap_or(whole),
        }
    }

    fn may_change(&self, update: &[u8], part: &ObjectPart) -> bool {
        let Ok(update) = decode(update) else {
            return false;
        };
        match (part, O::part(&update)) {
            (ObjectPart::Key(one), ObjectPart::Key(other)) => *one == other,
            (ObjectPart::Keys(keys), ObjectPart::Key(key)) => keys.contains(&key),
            (ObjectPart::Whole | ObjectPart::Condition(_), _)
            | (_, ObjectPart::Whole | ObjectPart::Condition(_)) => true,
            (_, ObjectPart::Keys(keys)) => keys.bounds().is_some(),
            // The keys removed with a lease are no longer known.
            (ObjectPart::Lease(_), _) | (_, ObjectPart::Lease(_)) => false,
        }
    }

    fn find_key(&self, at: Position, key: &[u8]) -> Option<Position> {
        self.once.find(at, key).map(|entry| entry.position)
    }

    fn remember_key(&mut self, at: Position, once: &IdempotencyKey, checksums: UpdateChecksums) {
        self.once.remember(at, once, None, checksums);
    }

    fn unsaved(&self) -> UpdateVolume {
        self.unsaved
    }

    fn count_unsaved(&mut self, bytes: usize) {
        self.unsaved.updates += 1;
        self.unsaved.bytes += bytes as u64;
    }

    fn mark_saved(&mut self, unsaved: UpdateVolume) {
        self.unsaved.updates = self.unsaved.updates.saturating_sub(unsaved.updates);
        self.unsaved.bytes = self.unsaved.bytes.saturating_sub(unsaved.bytes);
    }

    fn begin_snapshot(
        &self,
        level: FeatureLevel,
        in_steps: bool,
    ) -> (ImageWriter, Option<SnapshotSteps<dyn AnyObject>>) {
        let mut image = self.write_header(level);
        if !in_steps {
            self.state.snapshot(&mut image);
            return (image, None);
        }
        let Some(mut step) = self.state.begin_snapshot(&mut image) else {
            return (image, None);
        };
        let steps: SnapshotSteps<dyn AnyObject> = Box::new(move |object, to| {
            let typed = (object as &dyn Any).downcast_ref::<Self>();
            typed.map_or(SnapshotProgress::Outdated, |typed| step(&typed.state, to))
        });
        (image, Some(steps))
    }

    fn refers_to(&self) -> Option<Position> {
        self.state.refers_to()
    }

    fn use_cache(&mut self, cache: ObjectCache) {
        self.state.use_cache(cache);
    }

    fn cache(&self) -> Option<&ObjectCache> {
        self.state.cache()
    }

    fn checkpoint(&mut self) -> Option<(ImageWriter, CheckpointHold)> {
        let mut image = self.write_header(FeatureLevel::NEWEST);
        let hold = catch_panic(|| Ok(self.state.checkpoint(&mut image)));
        Some((image, hold.ok()??))
    }
}

fn decode_outcome<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::counter::{CounterState, CounterUpdate};

    /// LEVEL-1: programs of the second level could not read them.
    #[test]
    fn a_snapshot_has_the_checksums_of_keyed_writes_only_from_their_level_on() {
        let mut counter = TypedObject::<CounterState>::default();
        let (key, lifetime) = (Bytes::from("key"), 100);
        let update = bytes_of(&CounterUpdate::Add(1));
        let once = IdempotencyKey { key, lifetime };
        counter.update(Position(1), false, Some(&once), &update);

        let levels = [FeatureLevel::OLDEST, FeatureLevel::KEYED_CHECKSUMS];
        let is_known = levels.map(|level| {
            let image = ImageReader::new(counter.begin_snapshot(level, false).0.finish().0);
            let restored = TypedObject::<CounterState>::restored(Position(2), image).unwrap();
            let used = restored.once.find(Position(2), &once.key).unwrap();
            used.checksums.begins_with(UpdateChecksums::of([&update]))
        });

        assert_eq!(is_known, [None, Some(true)]);
    }
}
