//! The pools of the things that need no front end's objects: bytes on the disks, cursors, and the
//! names of streams.

use std::collections::BTreeMap;

use futures_util::future::ready;
use milonga_client::Log;
use milonga_host::BoxFuture;
use milonga_wire::limits::STREAM_NAMES_MAX;
use milonga_wire::{StreamAccess, StreamFamily, StreamId};

use super::account::Account;
use super::disk::DiskRoom;
use super::kinds::{Limit, Room};
use super::metered::{Meter, MeteredPool};
use crate::cursors::CursorsState;
use crate::directory::DirectoryState;
use crate::shares::stream_shares;
use crate::users::{Operation, Resource, ResourceKind, StreamOwners};
use crate::{Cursors, Objects, OpenError, TABLE_ENTRY_BYTES};

/// The bytes that count for a record besides its payload: its head, and its place in the index.
pub const RECORD_OVERHEAD_BYTES: u64 = 64;

/// The kind of the objects that hold the partitions of topics.
const PARTITION_KIND: &str = "kafka-partition";
const ALL_STREAMS: Resource<'static> = Resource::Range(ResourceKind::Stream, &[], None);

impl MeteredPool {
    /// The pool of [`Limit::StoredBytes`].
    pub fn of_stored_bytes(objects: &Objects) -> Self {
        let meter = StoredBytesMeter(objects.clone());
        Self::new(Limit::StoredBytes, objects.log(), meter)
    }

    /// The pool of [`Limit::UpdateBytes`].
    pub fn of_update_bytes(log: &Log) -> Self {
        Self::new(Limit::UpdateBytes, log, UpdateBytesMeter(log.clone()))
    }

    /// The pool of [`Limit::Cursors`].
    pub fn of_cursors(cursors: &Cursors) -> Self {
        Self::new(Limit::Cursors, cursors.log(), CursorMeter(cursors.clone()))
    }

    /// The pool of [`Limit::Streams`].
    pub fn of_streams(log: &Log) -> Self {
        Self::new(Limit::Streams, log, StreamNameMeter(log.clone()))
    }
}

struct StoredBytesMeter(Objects);

impl Meter for StoredBytesMeter {
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async { Ok(DiskRoom::measure(self.0.log()).await?.bulk) })
    }

    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        Box::pin(async move {
            let Some(policy) = account.policy() else {
                return Ok(0);
            };
            let (log, user) = (self.0.log(), account.name());

            let mut owners = StreamOwners::default();
            let directory = self.0.directory();
            let partitions = directory.read(|listed| {
                owners.set_objects(listed);
                writable_partitions(listed, account)
            });
            let partitions = partitions.await?;
            if owners.add_granted_names(policy, user) {
                owners.add_names(log.stream_names().await);
            }

            let has_all_streams = account.allows(Operation::Write, ALL_STREAMS);
            let is_own = |stream: StreamId| match partitions.get(&stream.family()) {
                Some(is_writable) => *is_writable,
                None if owners.lacks_name(stream) => has_all_streams,
                None => owners.allows(policy, user, StreamAccess::Write, stream),
            };
            let usage = stream_shares(&self.0).await?;
            let own = usage.iter().filter(|it| is_own(it.stream));
            Ok(own
                .map(|it| it.bytes + it.records * RECORD_OVERHEAD_BYTES)
                .sum())
        })
    }
}

/// True for each partition of a topic that the user may write. Their objects have names like
/// `NAMESPACE/TOPIC/PARTITION@POSITION`. Deleted ones count until their records are freed.
fn writable_partitions(
    directory: &DirectoryState,
    account: &Account,
) -> BTreeMap<StreamFamily, bool> {
    let objects = directory.former().chain(directory.all());
    let partitions = objects.filter(|(_, entry)| entry.kind == PARTITION_KIND);
    let judged = partitions.filter_map(|(name, entry)| {
        let topic = Resource::named(ResourceKind::Topic, name.rsplit('/').nth(1)?);
        Some((
            entry.stream.family(),
            account.allows(Operation::Write, topic),
        ))
    });
    judged.collect()
}

struct UpdateBytesMeter(Log);

impl Meter for UpdateBytesMeter {
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async { Ok(DiskRoom::measure(&self.0).await?.essential) })
    }

    /// The log does not tell the writer of an update, so the ledger alone counts them.
    fn used_by<'a>(&'a self, _: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        Box::pin(ready(Ok(0)))
    }
}

struct CursorMeter(Cursors);

impl Meter for CursorMeter {
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async {
            let disks = DiskRoom::measure(self.0.log()).await?;
            let used = self.0.read(|it| it.all().count() as u64).await?;
            Ok(Room::within(disks.table_bytes() / TABLE_ENTRY_BYTES, used))
        })
    }

    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        let is_own = |name: &str| {
            account.allows(Operation::Read, Resource::named(ResourceKind::Group, name))
        };
        let count = move |it: &CursorsState| it.all().filter(|(name, _)| is_own(name)).count();
        Box::pin(async move { Ok(self.0.read(count).await? as u64) })
    }
}

struct StreamNameMeter(Log);

impl Meter for StreamNameMeter {
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async {
            let used = self.0.stream_names().await.len();
            Ok(Room::within(STREAM_NAMES_MAX as u64, used as u64))
        })
    }

    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        Box::pin(async move {
            let names = self.0.stream_names().await;
            let streams = names.values();
            let streams = streams.map(|name| Resource::named(ResourceKind::Stream, name));
            Ok(streams
                .filter(|it| account.allows(Operation::Write, *it))
                .count() as u64)
        })
    }
}
