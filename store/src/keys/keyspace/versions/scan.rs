//! The keys of a range in order, from all layers of the table.

use std::borrow::Cow;
use std::collections::btree_map;
use std::iter::Peekable;

use bytes::Bytes;

use super::VersionTable;
use super::disk::{DiskKeys, DiskLayer};
use super::layer::{KeyVersions, last_upto};
use super::rows::{Version, VersionId};
use crate::keys::keyspace::KeyRange;

/// A key that a scan passes, with its version at the scan's revision if it had one.
pub(crate) type ScannedKey<'a> = (Cow<'a, Bytes>, Option<Version<'a>>);

struct MergedKeys<'a> {
    /// The active layer, and then the flushed one.
    layers: [Peekable<btree_map::Range<'a, Bytes, KeyVersions>>; 2],
    disk: Option<(&'a DiskLayer, Peekable<DiskKeys<'a>>)>,
    upto: VersionId,
}

impl VersionTable {
    /// Scans `range` at `revision`. It also passes deleted keys and later ones, so that callers can
    /// bound their work.
    pub(crate) fn scan<'a>(
        &'a self,
        range: &KeyRange,
        revision: i64,
    ) -> impl Iterator<Item = ScannedKey<'a>> + use<'a> {
        let upto = VersionId::last_of(revision);
        let key = range.only_key();
        let only = key.and_then(|key| {
            let version = self.version_upto(key, upto)?;
            Some((Cow::Owned(key.clone()), Some(version)))
        });

        let merged = key.is_none().then(|| MergedKeys {
            layers: [&self.active, &self.flushed].map(|layer| layer.range(range).peekable()),
            disk: (self.disk.as_deref()).map(|disk| (disk, disk.keys(range).peekable())),
            upto,
        });
        only.into_iter().chain(merged.into_iter().flatten())
    }

    /// The existing keys of `range` at `revision`, in order.
    pub(crate) fn existing_in<'a>(
        &'a self,
        range: &KeyRange,
        revision: i64,
    ) -> impl Iterator<Item = (Cow<'a, Bytes>, Version<'a>)> + use<'a> {
        let all = self.scan(range, revision);
        all.filter_map(|(key, found)| {
            Some((key, found.filter(|last| last.head.content.is_some())?))
        })
    }
}

impl<'a> Iterator for MergedKeys<'a> {
    type Item = ScannedKey<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let [active, flushed] = &mut self.layers;
        let Some((disk, stored)) = &mut self.disk else {
            let (key, versions) = active.next()?;
            return Some((Cow::Borrowed(key), last_upto(versions, self.upto)));
        };

        let next_keys = [active.peek(), flushed.peek()].into_iter().flatten();
        let in_memory = next_keys.map(|(key, _)| *key).min();
        let on_disk = stored.next_if(|(key, _)| in_memory.is_none_or(|other| key <= other));
        let (key, head) = match on_disk {
            Some((key, head)) => (Cow::Owned(key), Some(head)),
            None => (Cow::Borrowed(in_memory?), None),
        };

        let layers = [active, flushed].map(|layer| layer.next_if(|(other, _)| **other == *key));
        let mut layers = layers.into_iter().flatten();
        let found = layers.find_map(|(_, versions)| last_upto(versions, self.upto));
        let found = found.or_else(|| {
            let visible = head?.id <= self.upto;
            let head = if visible {
                head
            } else {
                disk.head_upto(&key, self.upto)
            };
            head.map(Version::on_disk)
        });
        Some((key, found))
    }
}
