//! Contract between an object type and the runtime that replays it.

use milonga_wire::{Position, SpaceClass};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cache::{CheckpointHold, ObjectCache};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::transaction::part::{ObjectPart, PartVersion};

/// A deterministic state machine. Its default is the state before the first update.
///
/// Updates, outcomes and the items of snapshots are encoded with postcard, which stores no names of
/// fields. So do not add or reorder fields, and avoid `serde_json::Value` and serde's attributes
/// `skip_serializing_if`, `flatten`, `untagged` and `tag`. Updates and small snapshots that cannot
/// be decoded are refused.
///
/// A panic in `apply`, `restore` or `reset` stops this object alone. The other methods must not
/// panic.
///
/// ```
/// use milonga_client::Position;
/// use milonga_objects::{ImageError, ImageReader, ImageWriter, Object, Objects};
///
/// /// Adds up.
/// #[derive(Default)]
/// struct Sum(u64);
///
/// impl Object for Sum {
///     const KIND: &'static str = "sum";
///     type Update = u32;
///     type Outcome = u64;
///
///     fn apply(&mut self, _: Position, update: u32) -> u64 {
///         self.0 += u64::from(update);
///         self.0
///     }
///
///     fn snapshot(&self, to: &mut ImageWriter) {
///         to.write(&self.0);
///     }
///
///     fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
///         Ok(Self(from.read_required()?))
///     }
/// }
///
/// # async fn use_it(log: milonga_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// let objects = Objects::new(&log);
/// let sum = objects.open::<Sum>("visitors").await?;
/// let (position, total) = sum.update(&3).await?;
/// println!("{total} as of position {position}, {} now", sum.read(|sum| sum.0).await?);
/// # Ok(())
/// # }
/// ```
pub trait Object: Default + Send + 'static {
    /// Name of the type, in the directory and in transactions. Must be unique among all types used
    /// on a log.
    const KIND: &'static str;

    /// Bytes of the largest update, as encoded. A type may only lower it.
    const UPDATE_BYTES_MAX: usize = crate::codec::UPDATE_BYTES_MAX;

    /// Set this for a type that gets bulk data through
    /// [`View::update_batch`](crate::View::update_batch).
    ///
    /// A process replays all its objects in one order, so each read and update waits for the
    /// writes that the process has begun before it. With this set, the other objects go on while
    /// such a batch is being written, and only its own object lags behind. Reads, transactions and
    /// snapshots of that object still wait for it. But after a sync of another object,
    /// [`View::read_local`](crate::View::read_local) may lack a batch whose call has not returned.
    const MAY_LAG: bool = false;

    /// Set this for a type whose state may exceed the memory. Each copy then gets an
    /// [`ObjectCache`] if its host has a disk for that: by [`Object::use_cache`], or from
    /// [`ImageReader::cache`]. Its large snapshots pass through that disk, too.
    const USES_CACHE: bool = false;

    /// An update, as encoded in the log; usually an enum. It may only grow at its end, and the
    /// meaning of a variant must never change once a log contains it.
    type Update: Serialize + DeserializeOwned;

    /// Result of an update, for its caller. Remembered together with an idempotency key.
    type Outcome: Serialize + DeserializeOwned + Send + 'static;

    /// Applies the update at `position`. Must be a pure function (O1): no clock, no randomness,
    /// nothing but the arguments.
    fn apply(&mut self, position: Position, update: Self::Update) -> Self::Outcome;

    /// Applies an update that is still encoded, or returns `None` without a change to leave it to
    /// [`Object::apply`]. It lets a type borrow large contents that it does not keep. Both ways
    /// must have the same effect.
    fn apply_encoded(
        &mut self,
        _position: Position,
        _update: EncodedUpdate<'_>,
    ) -> Option<Self::Outcome> {
        None
    }

    /// Notes the time of a record of this object's stream, before its updates are applied. It is in
    /// milliseconds since 1970, by the sequencer's clock, and the same on all replicas.
    fn note_time(&mut self, _time_ms: u64) {}

    /// Writes the state as items, in an order that depends only on the state. If the type may
    /// change, begin with an enum that has one variant for each version of the items.
    ///
    /// A snapshot reuses long unchanged sequences of items from the previous one. Write large
    /// values with [`ImageWriter::write_sharing`].
    fn snapshot(&self, to: &mut ImageWriter);

    /// Like [`Object::snapshot`], but may leave items to later steps, between which the object is
    /// read and updated. It is for large objects that keep old versions: together, the steps must
    /// write the state as it is now.
    fn begin_snapshot(&self, to: &mut ImageWriter) -> Option<SnapshotSteps<Self>> {
        self.snapshot(to);
        None
    }

    /// Reads the state that [`Object::snapshot`] wrote. Replaying from there must give the same
    /// result as replaying from the start.
    ///
    /// # Errors
    /// [`ImageError`] if the items are not as expected.
    fn restore(from: &mut ImageReader) -> Result<Self, ImageError>;

    /// Takes the cache of a copy that has had no update yet.
    fn use_cache(&mut self, _cache: ObjectCache) {}

    /// The cache that this copy was given.
    fn cache(&self) -> Option<&ObjectCache> {
        None
    }

    /// Hands all rows of the present state to [`ObjectCache::run`], and writes the items that
    /// [`Object::restore`] needs beside them: see [`ImageReader::is_checkpoint`]. Later rows may be
    /// in the tables by then. Returns `None` if this copy needs no checkpoint, or allows none now.
    fn checkpoint(&mut self, _to: &mut ImageWriter) -> Option<CheckpointHold> {
        None
    }

    /// The space that an update may use when the disks fill. [`SpaceClass::Bulk`] is refused first.
    /// Use [`SpaceClass::Essential`] for small updates that must go on, such as renewals, and
    /// [`SpaceClass::Reserve`] only for those that free space. If the client has a higher class,
    /// that counts.
    fn space(_update: &Self::Update) -> SpaceClass {
        SpaceClass::Bulk
    }

    /// Estimates the bytes of this state that an update of [`SpaceClass::Reserve`] would delete.
    ///
    /// Implement it for the updates that clients can send without limit, such as the deletion of a
    /// key that may not exist. Once half of the reserve is used, a [`View`](crate::View) appends
    /// those only if they free many times their size. `None` exempts an update from that.
    fn freed_bytes(&self, _update: &Self::Update) -> Option<u64> {
        None
    }

    /// Estimates the size of a snapshot of this state. With it, retention notices that a state has
    /// shrunk, and replaces its large snapshot.
    fn snapshot_bytes(&self) -> Option<u64> {
        None
    }

    /// Lowest position of the object's own stream that the state refers to, if any. The stream is
    /// kept from there on while snapshots of this state are in use. Later updates must not refer to
    /// anything below their own position.
    fn refers_to(&self) -> Option<Position> {
        None
    }

    /// The part that an update changes or depends on. For objects made of keys: transactions then
    /// conflict per key.
    fn part(_update: &Self::Update) -> ObjectPart {
        ObjectPart::Whole
    }

    /// True if the position of an update names what it creates, such as a claim. The updates of a
    /// transaction share one position, so it is refused if it has two of these for one object.
    fn is_named_by_position(_update: &Self::Update) -> bool {
        false
    }

    /// Version of a part; `None` if the object is not made of keys.
    fn seen(&self, _part: &ObjectPart) -> Option<PartVersion> {
        None
    }

    /// Resets the object to an earlier state, by the record at `position`. If the object keeps
    /// versions of its keys, changed keys get this position, since versions must never come back
    /// ([`PartVersion`]).
    fn reset(&mut self, _position: Position, to: Self) {
        *self = to;
    }
}

/// An update as the log has it: see [`Object::apply_encoded`].
#[derive(Clone, Copy)]
pub struct EncodedUpdate<'a>(pub(crate) &'a [u8]);

impl<'a> EncodedUpdate<'a> {
    /// Decodes it as a type that has the encoding of [`Object::Update`], but may borrow: `&[u8]` in
    /// place of `Bytes`, say. `None` if it is malformed.
    pub fn decode<U: Deserialize<'a>>(self) -> Option<U> {
        crate::codec::decode(self.0).ok()
    }
}

/// Writes the next items of a snapshot at each call: see [`Object::begin_snapshot`].
pub type SnapshotSteps<O> = Box<dyn FnMut(&O, &mut ImageWriter) -> SnapshotProgress + Send>;

/// The result of one of the [`SnapshotSteps`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SnapshotProgress {
    /// More steps follow.
    Partial,
    /// All items are written.
    Complete,
    /// The object no longer has the state with which the snapshot began. The steps must also notice
    /// if it was reset or loaded again. The snapshot starts over.
    Outdated,
}

/// Estimates the size of a snapshot whose items have contents of these sizes.
pub(crate) fn estimate_image(items: impl Iterator<Item = usize>) -> u64 {
    /// Lengths and the version of an item.
    const OVERHEAD_BYTES: u64 = 12;
    items.map(|bytes| bytes as u64 + OVERHEAD_BYTES).sum()
}
