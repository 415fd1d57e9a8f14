//! The layer of versions on the local disk: four tables in the cache of a copy.
//!
//! Values and changes are appended in order. Only the small rows of the two indexes are written at
//! random places, and a scan of the keys reads no value.

use std::fmt;
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::sync::Mutex;
use milonga_objects::ObjectCache;
use redb::{OwnedRange, ReadOnlyTable, ReadableTable, Table, TableDefinition, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::layer::MemoryLayer;
use super::rows::{Change, VersionHead, VersionId};
use crate::keys::keyspace::KeyRange;

type Row = &'static [u8];
type OlderKey = (Row, i64, u64);
type ChangeKey = (i64, u64);
type Written = Result<(), redb::Error>;

/// The head of the newest version of each key.
const NEWEST: TableDefinition<'_, Row, Row> = TableDefinition::new("newest");
/// The heads of the other versions, by key and id.
const OLDER: TableDefinition<'_, OlderKey, Row> = TableDefinition::new("older");
/// The earlier garbage, the content and then the key of each change, by id.
const CHANGES: TableDefinition<'_, ChangeKey, Row> = TableDefinition::new("changes");
/// The values that are not empty, by serial number.
const VALUES: TableDefinition<'_, u64, Row> = TableDefinition::new("values");

pub(crate) struct DiskLayer {
    /// The tables after the last write; `None` before the first.
    tables: Mutex<Option<Arc<ReadTables>>>,
    /// The last change whose earlier versions are collected.
    collected: Mutex<VersionId>,
    cache: ObjectCache,
}

struct ReadTables {
    newest: ReadOnlyTable<Row, Row>,
    older: ReadOnlyTable<OlderKey, Row>,
    changes: ReadOnlyTable<ChangeKey, Row>,
    values: ReadOnlyTable<u64, Row>,
}

struct WriteTables<'a> {
    newest: Table<'a, Row, Row>,
    older: Table<'a, OlderKey, Row>,
    changes: Table<'a, ChangeKey, Row>,
    values: Table<'a, u64, Row>,
}

/// The keys of a range on the disk, each with its newest version.
pub(super) struct DiskKeys<'a> {
    rows: Option<OwnedRange<Row, Row>>,
    cache: &'a ObjectCache,
}

impl DiskLayer {
    pub(super) fn new(cache: &ObjectCache) -> Self {
        Self {
            tables: Mutex::default(),
            collected: Mutex::default(),
            cache: cache.clone(),
        }
    }

    /// The layer in the file of `cache`, as it was after the change `last`.
    pub(super) fn resume(cache: &ObjectCache, last: VersionId) -> Self {
        let layer = Self::new(cache);
        layer.change(|tables| tables.remove_after(last));
        layer
    }

    /// Adds the versions of `layer`. Then collects the garbage of up to `count` changes, in the
    /// history below `revision`.
    pub(super) fn write(&self, layer: &MemoryLayer, revision: i64, count: usize) {
        self.change(|tables| {
            tables.add(layer)?;
            tables.collect(&mut self.collected.lock(), revision, count)
        });
    }

    fn change(&self, change: impl FnOnce(&mut WriteTables<'_>) -> Written) {
        (self.cache).write(|transaction| change(&mut WriteTables::open(transaction)?));

        let (cache, transaction) = (&self.cache, self.cache.read());
        let tables = ReadTables {
            newest: cache.check(transaction.open_table(NEWEST)),
            older: cache.check(transaction.open_table(OLDER)),
            changes: cache.check(transaction.open_table(CHANGES)),
            values: cache.check(transaction.open_table(VALUES)),
        };
        *self.tables.lock() = Some(Arc::new(tables));
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&ReadTables) -> Result<Option<T>, redb::Error>,
    ) -> Option<T> {
        let tables = self.tables.lock().clone()?;
        self.cache.check(read(&tables))
    }

    /// The last version of `key` up to `id`.
    pub(super) fn head_upto(&self, key: &[u8], id: VersionId) -> Option<VersionHead> {
        self.read(|tables| match newest_in(&tables.newest, key)? {
            Some(newest) if newest.id > id => {
                let mut older = tables.older.range(versions_of(key, FIRST, id))?;
                let last = older.next_back().transpose()?;
                last.map(|(_, row)| decode(row.value())).transpose()
            }
            newest => Ok(newest),
        })
    }

    /// The first version of `key` above `id`.
    pub(super) fn head_above(&self, key: &[u8], id: VersionId) -> Option<VersionHead> {
        self.read(|tables| {
            let mut older = (tables.older).range(versions_of(key, id.after(), VersionId::LAST))?;
            match older.next().transpose()? {
                Some((_, row)) => decode(row.value()).map(Some),
                None => Ok(newest_in(&tables.newest, key)?.filter(|newest| newest.id > id)),
            }
        })
    }

    /// The value of a version that was written here, and that is not collected.
    pub(crate) fn value(&self, head: VersionHead) -> Bytes {
        if head.value_len() == 0 {
            return Bytes::new();
        }
        let value = self.read(|tables| {
            let row = tables.values.get(head.id.serial)?;
            Ok(row.map(|row| Bytes::copy_from_slice(row.value())))
        });
        self.cache.check(value.ok_or("a value is missing"))
    }

    pub(super) fn keys(&self, range: &KeyRange) -> DiskKeys<'_> {
        DiskKeys {
            rows: self.read(|tables| Ok(Some(tables.newest.range_owned(range.bounds())?))),
            cache: &self.cache,
        }
    }

    pub(super) fn changes(&self, ids: Range<VersionId>) -> impl Iterator<Item = Change> {
        let range = change_key(ids.start)..change_key(ids.end);
        let rows = self.read(|tables| Ok(Some(tables.changes.range_owned(range)?)));
        rows.into_iter().flatten().map(|row| {
            let (id, row) = self.cache.check(row);
            self.cache.check(decode_change(id.value(), row.value()))
        })
    }
}

impl fmt::Debug for DiskLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cache.fmt(f)
    }
}

impl Iterator for DiskKeys<'_> {
    type Item = (Bytes, VersionHead);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, row) = self.cache.check(self.rows.as_mut()?.next()?);
        let head = self.cache.check(decode(row.value()));
        Some((Bytes::copy_from_slice(key.value()), head))
    }
}

impl<'a> WriteTables<'a> {
    fn open(transaction: &'a WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self {
            newest: transaction.open_table(NEWEST)?,
            older: transaction.open_table(OLDER)?,
            changes: transaction.open_table(CHANGES)?,
            values: transaction.open_table(VALUES)?,
        })
    }

    fn add(&mut self, layer: &MemoryLayer) -> Written {
        let (mut row, mut values) = (vec![], vec![]);
        for (key, versions) in layer.keys() {
            let mut heads = versions.iter().map(|(head, _)| *head);
            let Some(newest) = heads.next_back() else {
                continue;
            };
            let replaced = self.newest.insert(&key[..], encode(&newest, &mut row))?;
            let replaced = replaced.map(|row| decode(row.value())).transpose()?;
            for head in replaced.into_iter().chain(heads) {
                (self.older).insert(older_key(key, head.id), encode(&head, &mut row))?;
            }

            let filled = versions.iter().filter(|(_, value)| !value.is_empty());
            values.extend(filled.map(|(head, value)| (head.id.serial, value)));
        }

        values.sort_unstable_by_key(|(serial, _)| *serial);
        let mut end = self.values.upper_bound_mut(Bound::<u64>::Unbounded)?;
        for (serial, value) in values {
            end.insert_before(serial, &value[..])?;
        }
        end.close()?;

        let mut end = (self.changes).upper_bound_mut(Bound::<ChangeKey>::Unbounded)?;
        for change in layer.changes_from(FIRST) {
            encode(&(change.garbage, change.content), &mut row);
            row.extend_from_slice(&change.key);
            end.insert_before(change_key(change.id), &row[..])?;
        }
        Ok(end.close()?)
    }

    /// Like [`MemoryLayer::collect`]. Changes up to `collected` have no earlier versions.
    fn collect(&mut self, collected: &mut VersionId, revision: i64, count: usize) -> Written {
        let upto = VersionId::last_of(revision);
        let mut replacing = self.changes_in(collected.after(), upto, count)?;
        *collected = replacing.last().map_or(*collected, |change| change.id);
        // Neighbours share their pages, and the last change of a key covers the others.
        replacing.sort_unstable_by(|a, b| a.key.cmp(&b.key).then(b.id.cmp(&a.id)));
        replacing.dedup_by(|a, b| a.key == b.key);
        for change in replacing {
            self.remove_older(&change.key, change.id.before())?;
        }

        let upto = VersionId::first_of(revision).min(*collected);
        let mut dropped = self.changes_in(FIRST, upto, count)?;
        if let Some(last) = dropped.last() {
            (self.changes).retain_in(..=change_key(last.id), |_, _| false)?;
        }
        dropped.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        dropped
            .iter()
            .try_for_each(|change| self.remove_deletion(change))
    }

    /// Up to `count` changes from `first` to `last`.
    fn changes_in(
        &self,
        first: VersionId,
        last: VersionId,
        count: usize,
    ) -> Result<Vec<Change>, redb::Error> {
        let rows = self.changes.range(change_key(first)..=change_key(last))?;
        let changes = rows.take(count).map(|row| {
            let (id, row) = row?;
            decode_change(id.value(), row.value())
        });
        changes.collect()
    }

    /// Removes the versions of `key` up to `last`, which must not be its newest.
    fn remove_older(&mut self, key: &[u8], last: VersionId) -> Written {
        for row in (self.older).extract_if(versions_of(key, FIRST, last), |_, _| true)? {
            let (_, _, serial) = row?.0.value();
            self.values.remove(serial)?;
        }
        Ok(())
    }

    /// Removes the version of `change` if that is a deletion.
    fn remove_deletion(&mut self, change: &Change) -> Written {
        let (key, is_deletion) = (&change.key[..], |head: VersionHead| head.content.is_none());
        let Some(newest) = newest_in(&self.newest, key)? else {
            return Ok(());
        };

        if newest.id != change.id {
            let own = self.older.get(older_key(key, change.id))?;
            if (own.map(|row| decode(row.value())).transpose()?).is_some_and(is_deletion) {
                self.older.remove(older_key(key, change.id))?;
            }
        } else if is_deletion(newest) {
            self.newest.remove(key)?;
        }
        Ok(())
    }

    /// Takes back the changes after `last`, the newest first.
    fn remove_after(&mut self, last: VersionId) -> Written {
        let mut row = vec![];
        for change in (self.changes)
            .extract_if(change_key(last.after()).., |_, _| true)?
            .rev()
        {
            let (id, stored) = change?;
            let Change { id, key, .. } = decode_change(id.value(), stored.value())?;
            self.values.remove(id.serial)?;

            let before =
                (self.older.range(versions_of(&key, FIRST, id))?.next_back()).transpose()?;
            match before
                .map(|(_, row)| decode::<VersionHead>(row.value()))
                .transpose()?
            {
                Some(before) => {
                    self.older.remove(older_key(&key, before.id))?;
                    self.newest.insert(&key[..], encode(&before, &mut row))?
                }
                None => self.newest.remove(&key[..])?,
            };
        }
        Ok(())
    }
}

const FIRST: VersionId = VersionId::first_of(i64::MIN);

fn newest_in(
    table: &impl ReadableTable<Row, Row>,
    key: &[u8],
) -> Result<Option<VersionHead>, redb::Error> {
    table.get(key)?.map(|row| decode(row.value())).transpose()
}

fn older_key(key: &[u8], id: VersionId) -> (&[u8], i64, u64) {
    (key, id.revision, id.serial)
}

fn versions_of(
    key: &[u8],
    first: VersionId,
    last: VersionId,
) -> std::ops::RangeInclusive<(&[u8], i64, u64)> {
    older_key(key, first)..=older_key(key, last)
}

fn change_key(id: VersionId) -> ChangeKey {
    (id.revision, id.serial)
}

/// Makes `item` the content of `row`.
fn encode<'a>(item: &impl Serialize, row: &'a mut Vec<u8>) -> &'a [u8] {
    row.clear();
    postcard::to_extend(item, row).expect("it is plain data");
    row
}

fn decode<T: DeserializeOwned>(row: &[u8]) -> Result<T, redb::Error> {
    postcard::from_bytes(row).map_err(|why| redb::Error::Corrupted(why.to_string()))
}

fn decode_change((revision, serial): ChangeKey, row: &[u8]) -> Result<Change, redb::Error> {
    let parts = postcard::take_from_bytes(row);
    let ((garbage, content), key) = parts.map_err(|why| redb::Error::Corrupted(why.to_string()))?;
    Ok(Change {
        id: VersionId { revision, serial },
        key: Bytes::copy_from_slice(key),
        content,
        garbage,
    })
}
