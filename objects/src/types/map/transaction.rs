//! Maps in transactions: conflicts are per key, and reads see the transaction's own writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId};

use super::value::{ValueId, ValueRef};
use super::{
    KEY_BYTES_MAX, Map, MapState, MapUpdate, MapValue, Page, StoredEntry, VersionedValue, checked,
    in_log,
};
use crate::transaction::extension::TransactionExtension;
use crate::{Keys, ObjectPart, Objects, PartVersion, PlayError, Transaction, Writes};

impl Transaction<'_> {
    /// Returns the value of `key`, including this transaction's own writes.
    ///
    /// # Errors
    /// [`PlayError`] if the map cannot be replayed.
    pub fn get(&mut self, map: &Map, key: &[u8]) -> Result<Option<Bytes>, PlayError> {
        match self.written(map, key) {
            Some(written) => Ok(written.cloned()),
            None => Ok(self.get_versioned(map, key)?.map(|found| found.value)),
        }
    }

    /// Returns this transaction's own write to `key`: `Some(None)` for a removal, `None` without a
    /// write. Does not count as a read.
    pub fn written(&self, map: &Map, key: &[u8]) -> Option<Option<&Bytes>> {
        let own = self
            .extensions
            .find::<MapExtension>()?
            .own
            .get(&map.stream())?;
        own.get(key).map(Option::as_ref)
    }

    /// Returns the value and version of `key` from before this transaction.
    ///
    /// # Errors
    /// [`PlayError`] if the map cannot be replayed.
    pub fn get_versioned(
        &mut self,
        map: &Map,
        key: &[u8],
    ) -> Result<Option<VersionedValue>, PlayError> {
        let held = self.get_entry(map, key)?;
        held.map(|held| self.fetched(map, key, held)).transpose()
    }

    /// Returns the content of `key` from before this transaction, without fetching a value that is
    /// stored in the log. [`MapValue::is`] compares it with an expected one.
    ///
    /// # Errors
    /// [`PlayError`] if the map cannot be replayed.
    pub fn get_entry(&mut self, map: &Map, key: &[u8]) -> Result<Option<StoredEntry>, PlayError> {
        let part = ObjectPart::Key(Bytes::copy_from_slice(key));
        self.read_part(map, part, |state| state.get(key))
    }

    /// Resolves a reference. Requests the value if it is not fetched yet.
    fn fetched(
        &mut self,
        map: &Map,
        key: &[u8],
        held: StoredEntry,
    ) -> Result<VersionedValue, PlayError> {
        let version = held.version;
        let value = match held.value {
            MapValue::Here(value) => value,
            MapValue::InLog(stored) => {
                let maps = self.extensions.find_or_add::<MapExtension>();
                let Some(value) = maps.fetched.get(&(map.stream(), stored.digest)) else {
                    maps.wanted
                        .push((map.stream(), (Bytes::copy_from_slice(key), *stored)));
                    return Err(PlayError::InLog(stored.at));
                };
                value.clone()
            }
        };
        Ok(VersionedValue { value, version })
    }

    /// Returns the first `limit` of `keys` from before this transaction. A key that is added to the
    /// range meanwhile is a conflict. If [`Page::more`] is true, the keys after the page are not
    /// checked, and may all have been deleted by the time of the commit.
    ///
    /// # Errors
    /// [`PlayError`] if the map cannot be replayed.
    pub fn scan(&mut self, map: &Map, keys: &Keys, limit: usize) -> Result<Page, PlayError> {
        let range_read = |page: &Page<StoredEntry>| match page.entries.last() {
            // Keys behind the last one were not read.
            Some((last, _)) if page.more => keys.clone().up_to(last.clone()),
            Some(_) | None => keys.clone(),
        };
        let state = &self.replay_state.playable::<MapState>(map.named())?.state;
        let page = state.scan(keys, limit);
        let part = ObjectPart::Keys(range_read(&page));
        let page = self.read_part(map, part, |_| page)?;

        // Requests all missing values before it returns the first error.
        let entries: Vec<_> = page
            .entries
            .into_iter()
            .map(|(key, held)| (self.fetched(map, &key, held), key))
            .collect();
        let entries = entries.into_iter().map(|(found, key)| Ok((key, found?)));
        Ok(Page {
            entries: entries.collect::<Result<_, PlayError>>()?,
            more: page.more,
        })
    }

    /// Sets `key` to `value` if the transaction commits.
    pub fn put(&mut self, map: &Map, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        let value = value.into();
        if let Some(key) = self.note_write(map, key, Some(value.clone())) {
            self.update(map, &MapUpdate::Put { key, value });
        }
    }

    /// Sets `key` to `value` and binds it to `lease`. The transaction commits only if the lease is
    /// alive at its position. Otherwise it fails with a conflict on [`ObjectPart::Lease`], without
    /// further attempts.
    pub fn put_leased(
        &mut self,
        map: &Map,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: Position,
    ) {
        let key = key.into();
        let value = value.into();
        if let Some(key) = self.note_write(map, key, Some(value.clone())) {
            self.expect(map, ObjectPart::Lease(lease), PartVersion::one(Some(lease)));
            let update = MapUpdate::PutLeased {
                key,
                value,
                lease,
                expect: None,
            };
            self.update(map, &update);
        }
    }

    /// Removes `key` if the transaction commits.
    pub fn delete(&mut self, map: &Map, key: impl Into<Bytes>) {
        if let Some(key) = self.note_write(map, key.into(), None) {
            self.update(map, &MapUpdate::Delete(key));
        }
    }

    /// Attaches a remark to the transaction, for [`crate::View::updates_at`]. If it precedes all
    /// writes, `map` also remembers the idempotency key ([`crate::TransactionBuilder::once`]). So a
    /// transaction that writes different objects on each run still takes place once.
    pub fn remark(&mut self, map: &Map, what: impl Into<Bytes>) {
        let what = what.into();
        self.update(map, &MapUpdate::Remark(what));
    }

    fn note_write(&mut self, map: &Map, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        match checked(key) {
            Ok(key) => {
                let maps = self.extensions.find_or_add::<MapExtension>();
                let own = maps.own.entry(map.stream()).or_default();
                own.insert(key.clone(), value);
                Some(key)
            }
            Err(why) => {
                self.refuse(why);
                None
            }
        }
    }
}

/// State of all maps in one attempt of a transaction.
#[derive(Default)]
struct MapExtension {
    /// Keys that this run of the body has written, for its later reads.
    own: BTreeMap<StreamId, BTreeMap<Bytes, Option<Bytes>>>,
    /// Values that were fetched from the log for earlier runs.
    fetched: BTreeMap<ValueId, Bytes>,
    /// Values in the log that this run lacks.
    wanted: Vec<(StreamId, ValueRef)>,
    /// The last position at which a value was found trimmed. A second miss there is final.
    trimmed: Option<Position>,
}

impl TransactionExtension for MapExtension {
    fn end_run(&mut self) -> bool {
        self.own.clear();
        !self.wanted.is_empty()
    }

    fn fetch<'a>(&'a mut self, objects: &'a Objects) -> BoxFuture<'a, Result<(), PlayError>> {
        Box::pin(async move {
            let wanted = std::mem::take(&mut self.wanted);
            let fetched = self.fetched.values().map(|value| value.len() as u64);
            let more: BTreeMap<ValueId, u64> = wanted
                .iter()
                .map(|(stream, (_, stored))| ((*stream, stored.digest), u64::from(stored.bytes)))
                .collect();
            let asked = fetched.chain(more.into_values()).sum();
            let limit = objects.cache().bytes_max();
            if asked > limit {
                return Err(PlayError::ValuesTooLarge { asked, limit });
            }

            for of_map in wanted.chunk_by(|one, other| one.0 == other.0) {
                let values: Vec<ValueRef> = of_map.iter().map(|(_, value)| value.clone()).collect();
                let stream = of_map[0].0;
                let with_id = |(digest, value)| ((stream, digest), value);
                match in_log::fetch(objects, stream, &values).await {
                    Ok(values) => self.fetched.extend(values.into_iter().map(with_id)),
                    // The value was copied forward. Replay brings its new position.
                    Err(PlayError::ValueTrimmed(position)) if self.trimmed != Some(position) => {
                        self.trimmed = Some(position);
                        return objects.sync().await.map(drop);
                    }
                    Err(why) => return Err(why),
                }
            }
            Ok(())
        })
    }
}

impl Writes {
    /// Sets `key` to `value`. A key longer than [`KEY_BYTES_MAX`] is refused when the writes are
    /// appended.
    pub fn put(&mut self, map: &Map, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        match checked(key) {
            Ok(key) => {
                let value = value.into();
                self.update(map, &MapUpdate::Put { key, value });
            }
            Err(why) => drop(self.refused.get_or_insert(why)),
        }
    }

    /// Removes `key`.
    pub fn delete(&mut self, map: &Map, key: impl Into<Bytes>) {
        match checked(key) {
            Ok(key) => self.update(map, &MapUpdate::Delete(key)),
            Err(why) => drop(self.refused.get_or_insert(why)),
        }
    }
}

/// A key and its expectation must fit a record together.
const _: () = assert!(KEY_BYTES_MAX * 2 < milonga_wire::limits::ENTRY_BYTES_MAX);
