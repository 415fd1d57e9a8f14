//! Reads and writes of a transaction, and the record made from them. Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_client::Unavailable;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use milonga_wire::{Caller, Position, SpaceClass, StreamId};

use crate::codec::{
    self, CommitRecord, EncodedChange, IdempotencyKey, ObjectId, ObjectWrite, VersionCheck,
    bytes_of,
};
use crate::error::{PlayError, UpdateError};
use crate::replay::state::ReplayState;
use crate::transaction::extension::TransactionExtensions;
use crate::{Object, ObjectPart, PartVersion, View};

/// The most objects that one transaction may write. It may read any number.
pub const WRITTEN_OBJECTS_MAX: usize = 16_384;

/// Isolation level of a transaction.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Isolation {
    /// The transaction takes place as if alone: everything that it read is unchanged at its
    /// position.
    #[default]
    Serializable,
    /// It reads one state, and no other client changed what it writes since. Two transactions may
    /// both commit if each reads what the other writes.
    Snapshot,
    /// It reads this process's copies, however old, without a request. Parts that it both read and
    /// wrote were not changed by others since.
    WriteWrite,
}

/// Writes to several objects that take place together, or not at all.
#[derive(Clone, Debug, Default)]
pub struct Writes {
    objects: Vec<ObjectId>,
    numbers: BTreeMap<ObjectId, u32>,
    all: Vec<ObjectWrite>,
    /// The objects with an update that [`Object::is_named_by_position`].
    named_by_position: BTreeSet<u32>,
    /// The lowest class of the updates.
    space: Option<SpaceClass>,
    pub(crate) refused: Option<UpdateError>,
}

impl Writes {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Updates `object`.
    pub fn update<O: Object>(&mut self, object: &View<O>, update: &O::Update) {
        if let Err(removed) = object.check_exists() {
            self.refused.get_or_insert(removed);
        }
        self.update_object::<O>(object.named(), update);
    }

    /// Updates the object of type `O` that `stream` feeds, which need not be open in this process.
    pub fn update_stream<O: Object>(&mut self, stream: StreamId, update: &O::Update) {
        let kind = O::KIND.to_owned();
        self.update_object::<O>(&ObjectId { stream, kind }, update);
    }

    /// Lets the updates so far use [`SpaceClass::Reserve`]. They must lead to free space.
    pub fn use_reserve(&mut self) {
        self.space = Some(SpaceClass::Reserve);
    }

    fn update_object<O: Object>(&mut self, object: &ObjectId, update: &O::Update) {
        let number = self.number(object);
        self.space = self.space.into_iter().chain([O::space(update)]).min();
        let encoded = bytes_of(update);
        if let Err(why) = UpdateError::check_size("an update", encoded.len(), O::UPDATE_BYTES_MAX) {
            self.refused.get_or_insert(why);
        }
        if let Err(why) = codec::decode::<O::Update>(&encoded) {
            self.refused.get_or_insert(UpdateError::undecodable(why));
        }
        if O::is_named_by_position(update) && !self.named_by_position.insert(number) {
            self.refused
                .get_or_insert(UpdateError::shared_position(object));
        }

        let change = EncodedChange::Update(encoded.into());
        self.all.push(ObjectWrite {
            object: number,
            change,
        });
    }

    /// Resets `object` to the snapshot whose manifest is at `manifest`.
    pub(crate) fn reset(&mut self, object: &ObjectId, manifest: Position) {
        let number = self.number(object);
        self.all.push(ObjectWrite {
            object: number,
            change: EncodedChange::Reset(manifest),
        });
    }

    fn object(&self, number: u32) -> ObjectId {
        self.objects[number as usize].clone()
    }

    pub(crate) fn number(&mut self, object: &ObjectId) -> u32 {
        if let Some(number) = self.numbers.get(object) {
            return *number;
        }
        let number = self.objects.len() as u32;
        self.objects.push(object.clone());
        self.numbers.insert(object.clone(), number);
        number
    }

    /// Updates an object without a view.
    #[cfg(test)]
    pub(crate) fn push_for_test<U: serde::Serialize>(
        &mut self,
        stream: StreamId,
        kind: &str,
        update: &U,
    ) {
        let kind = kind.to_owned();
        let object = self.number(&ObjectId { stream, kind });
        let change = EncodedChange::Update(Bytes::from(bytes_of(update)));
        self.all.push(ObjectWrite { object, change });
    }

    /// True if there are no writes.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Encodes the record, and collects its streams.
    pub(crate) fn encode(
        self,
        checks: Vec<VersionCheck>,
        once: Option<IdempotencyKey>,
    ) -> Result<TransactionRecord, UpdateError> {
        if let Some(refused) = self.refused {
            return Err(refused);
        }

        let commit = CommitRecord {
            objects: self.objects,
            checks,
            writes: self.all,
            once,
        };
        let written = commit.written_streams();
        let asked = written.len();
        let limit = WRITTEN_OBJECTS_MAX;
        if asked > limit {
            return Err(UpdateError::TooMany { asked, limit });
        }

        // GC-11: the objects that were read must know of it before their history goes.
        let read = commit.decided_by().into_iter().map(|object| object.stream);
        let streams: BTreeSet<StreamId> = written.iter().copied().chain(read).collect();
        let needs_decision = !commit.needs_no_decision();
        Ok(TransactionRecord {
            record: codec::commit(commit)?,
            streams: streams.into_iter().collect(),
            written,
            space: self.space.unwrap_or(SpaceClass::Bulk),
            needs_decision,
        })
    }
}

/// A transaction that is ready to be appended.
pub(crate) struct TransactionRecord {
    pub(crate) record: Bytes,
    /// The streams of all objects that it checks or writes.
    pub(crate) streams: Vec<StreamId>,
    written: Vec<StreamId>,
    pub(crate) space: SpaceClass,
    /// True if some replicas of the written objects may be unable to decide it.
    pub(crate) needs_decision: bool,
}

impl TransactionRecord {
    /// True if `caller` cannot append it to all of its streams at once, but to the written ones.
    pub(crate) fn is_wide(&self, caller: &Caller) -> bool {
        let may_write = |streams: &[StreamId]| streams.iter().all(|it| caller.may_write_to(*it));
        // Only the servers know whether a user may write to the objects that it has read.
        self.streams.len() > STREAMS_PER_ENTRY_MAX
            || !may_write(&self.streams) && may_write(&self.written)
            || caller.role == milonga_wire::Role::User && self.streams.len() > self.written.len()
    }
}

/// Access to objects for the body of a transaction. All reads are as of one position.
pub struct Transaction<'a> {
    pub(crate) replay_state: &'a ReplayState,
    isolation: Isolation,
    /// Versions of the keys that were read, by object.
    keys: BTreeMap<(u32, Bytes), PartVersion>,
    others: Vec<VersionCheck>,
    conditions: Vec<VersionCheck>,
    /// Checks on parts that were not read.
    expected: Vec<VersionCheck>,
    /// Written parts, which some isolation levels check.
    touched: Vec<(u32, ObjectPart, PartVersion)>,
    writes: Writes,
    pub(crate) extensions: TransactionExtensions,
    /// False once something was read that no check protects.
    pub(crate) is_checked: bool,
    /// True once an object was read that lags behind the others (LAG-3).
    pub(crate) has_met_lag: bool,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(replay_state: &'a ReplayState, isolation: Isolation) -> Self {
        Self {
            replay_state,
            isolation,
            keys: BTreeMap::new(),
            others: vec![],
            conditions: vec![],
            expected: vec![],
            touched: vec![],
            writes: Writes::default(),
            extensions: TransactionExtensions::default(),
            is_checked: true,
            has_met_lag: false,
        }
    }

    /// The transaction sees all updates below this position.
    pub fn as_of(&self) -> Position {
        self.replay_state
            .applied
            .map_or(Position::FIRST, Position::next)
    }

    /// Reads a whole object as it was before this transaction, without its own writes.
    ///
    /// # Errors
    /// [`PlayError`] if the object cannot be replayed.
    pub fn read<O: Object, T>(
        &mut self,
        object: &View<O>,
        read: impl FnOnce(&O) -> T,
    ) -> Result<T, PlayError> {
        self.read_part(object, ObjectPart::Whole, read)
    }

    /// Reads a part of an object as it was before this transaction. `read` must access nothing
    /// else.
    ///
    /// # Errors
    /// [`PlayError`] if the object cannot be replayed.
    pub fn read_part<O: Object, T>(
        &mut self,
        object: &View<O>,
        part: ObjectPart,
        read: impl FnOnce(&O) -> T,
    ) -> Result<T, PlayError> {
        let state = self.current_state(object)?;
        let seen = self.version_of(object.named(), &part);
        let number = self.writes.number(object.named());

        match part {
            ObjectPart::Key(key) => drop(self.keys.insert((number, key), seen)),
            part @ (ObjectPart::Whole
            | ObjectPart::Keys(_)
            | ObjectPart::Lease(_)
            | ObjectPart::Condition(_)) => {
                self.others.push(VersionCheck {
                    object: number,
                    part,
                    seen,
                });
            }
        }
        Ok(read(state))
    }

    /// The state of an object as of [`Transaction::as_of`]. If it lags, the body runs again.
    fn current_state<O: Object>(&mut self, object: &View<O>) -> Result<&'a O, PlayError> {
        if self.replay_state.passed.of(object.stream()).is_some() {
            self.has_met_lag = true;
            let why = "an object waits for a write of this process".to_owned();
            return Err(Unavailable::Protocol(why).into());
        }
        self.state_of(object)
    }

    /// Borrows the state of an object as it was before this transaction. The state may be old, so
    /// every fact that the writes depend on must be stated with [`Transaction::require`].
    ///
    /// # Errors
    /// [`PlayError`] if the object cannot be replayed.
    pub fn state_of<O: Object>(&self, object: &View<O>) -> Result<&'a O, PlayError> {
        Ok(&self.replay_state.playable::<O>(object.named())?.state)
    }

    /// Commits the transaction only if `condition` holds at its position. Otherwise the body runs
    /// again. Unlike a read, this does not conflict with changes that leave the condition true.
    ///
    /// The object evaluates it in [`Object::seen`], with [`ObjectPart::condition_version`].
    pub fn require<O: Object>(&mut self, object: &View<O>, condition: &impl serde::Serialize) {
        self.conditions.push(VersionCheck {
            object: self.writes.number(object.named()),
            part: ObjectPart::Condition(bytes_of(condition).into()),
            seen: PartVersion::of_condition(true),
        });
    }

    /// Commits the transaction only if a part of an object has the version `seen`, whatever it is
    /// now, and at every isolation level.
    pub(crate) fn expect<O: Object>(
        &mut self,
        object: &View<O>,
        part: ObjectPart,
        seen: PartVersion,
    ) {
        let object = self.writes.number(object.named());
        self.expected.push(VersionCheck { object, part, seen });
    }

    /// Reads an object without recording that: the transaction commits even if it changes
    /// meanwhile.
    ///
    /// # Errors
    /// [`PlayError`] if the object cannot be replayed.
    pub fn peek<O: Object, T>(
        &mut self,
        object: &View<O>,
        read: impl FnOnce(&O) -> T,
    ) -> Result<T, PlayError> {
        self.is_checked = false;
        Ok(read(self.current_state(object)?))
    }

    fn version_of(&self, object: &ObjectId, part: &ObjectPart) -> PartVersion {
        let found = self.replay_state.object(object);
        found.map_or_default(|it| it.version_of(part))
    }

    /// Updates an object if the transaction commits.
    pub fn update<O: Object>(&mut self, object: &View<O>, update: &O::Update) {
        let part = O::part(update);
        let seen = self.version_of(object.named(), &part);
        let number = self.writes.number(object.named());
        self.touched.push((number, part, seen));
        self.writes.update(object, update);
    }

    /// Updates the object of type `O` that `stream` feeds, which need not be open in this process.
    /// No isolation level checks this write for conflicts.
    pub fn update_stream<O: Object>(&mut self, stream: StreamId, update: &O::Update) {
        self.writes.update_stream::<O>(stream, update);
    }

    /// Makes the transaction fail with an invalid write.
    pub(crate) fn refuse(&mut self, why: UpdateError) {
        self.writes.refused.get_or_insert(why);
    }

    /// Expected parts. A conflict there is final: another attempt would not change it.
    pub(crate) fn expected(&self) -> Vec<(ObjectId, ObjectPart)> {
        self.expected
            .iter()
            .map(|check| (self.writes.object(check.object), check.part.clone()))
            .collect()
    }

    /// Returns the checks and writes to append; `None` without writes.
    pub(crate) fn finish(mut self) -> Option<(Vec<VersionCheck>, Writes)> {
        if self.writes.is_empty() && self.writes.refused.is_none() {
            return None;
        }

        let mut keys = self.keys;
        let is_read = |number: u32, part: &ObjectPart| match part {
            ObjectPart::Key(key) => {
                let covers = |other: &VersionCheck| {
                    other.object == number
                        && match &other.part {
                            ObjectPart::Whole => true,
                            ObjectPart::Key(read) => read == key,
                            ObjectPart::Keys(read) => read.contains(key),
                            ObjectPart::Lease(_) | ObjectPart::Condition(_) => false,
                        }
                };
                keys.contains_key(&(number, key.clone())) || self.others.iter().any(covers)
            }
            ObjectPart::Lease(_) | ObjectPart::Condition(_) => false,
            ObjectPart::Whole | ObjectPart::Keys(_) => {
                keys.keys().any(|(read, _)| *read == number)
                    || self.others.iter().any(|other| other.object == number)
            }
        };

        let protected: Vec<(u32, ObjectPart, PartVersion)> = match self.isolation {
            Isolation::Serializable => vec![],
            Isolation::Snapshot => self.touched,
            Isolation::WriteWrite => self
                .touched
                .into_iter()
                .filter(|(number, part, _)| is_read(*number, part))
                .collect(),
        };

        let mut checks = match self.isolation {
            Isolation::Serializable => self.others,
            Isolation::Snapshot | Isolation::WriteWrite => {
                keys.clear();
                vec![]
            }
        };
        for (object, part, seen) in protected {
            match part {
                ObjectPart::Key(key) => drop(keys.insert((object, key), seen)),
                part @ (ObjectPart::Whole
                | ObjectPart::Keys(_)
                | ObjectPart::Lease(_)
                | ObjectPart::Condition(_)) => {
                    let check = VersionCheck { object, part, seen };
                    if !checks.contains(&check) {
                        checks.push(check);
                    }
                }
            }
        }

        let keys = keys.into_iter().map(|((object, key), seen)| VersionCheck {
            object,
            part: ObjectPart::Key(key),
            seen,
        });
        checks.extend(keys);
        checks.extend(self.conditions);
        // Expected parts come first, since the first conflict is the one reported.
        self.expected.extend(checks);
        Some((self.expected, self.writes))
    }
}
