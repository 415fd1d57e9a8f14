//! Expiry of locks, map leases and queue claims that are not renewed.
//!
//! Every acquisition, grant and renewal is also a record of one shared stream. A watch reads that
//! stream and loads the objects named there while they have leases; other objects cost nothing.
//! Several watches may run: a second expiry changes nothing. Certificates that are limited to some
//! streams cannot write to the shared one; their leases expire only while a process has the object
//! open.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_client::EntryKind;
use milonga_wire::{Backpointers, Position, Span, StreamId};

use crate::directory::DirectoryEntry;
use crate::lease_renewal::leases_stream;
use crate::lock::LockState;
use crate::map::MapState;
use crate::observed_leases::ObservedLeases;
use crate::queue::QueueState;
use crate::{Lock, Map, Object, Objects, PlayError, Queue, View, snapshot};

use super::MEMORY;

/// Interval between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// Rounds after which the sizes of the maps are checked again.
const SIZE_CHECK_ROUNDS: u32 = 64;
/// Positions that a new watch looks back for leases. Earlier ones were handled by other watches.
const LOOK_BACK: u64 = 1 << 20;

/// Expires unrenewed leases of a whole log.
pub struct LeaseWatch {
    objects: Objects,
    /// The shared stream was read up to here; `None` at first.
    from: Option<Position>,
    locks: BTreeMap<StreamId, (Lock, ObservedLeases)>,
    /// An open map expires its leases itself.
    maps: BTreeMap<StreamId, Map>,
    queues: BTreeMap<StreamId, (Queue, ObservedLeases)>,
    /// Objects that were too large when sizes were last checked.
    too_large: BTreeSet<StreamId>,
    rounds: u32,
}

impl LeaseWatch {
    /// Creates a watch that loads objects beside those of this process.
    pub fn new(objects: &Objects) -> Self {
        Self {
            objects: objects.clone(),
            from: None,
            locks: BTreeMap::new(),
            maps: BTreeMap::new(),
            queues: BTreeMap::new(),
            too_large: BTreeSet::new(),
            rounds: 0,
        }
    }

    /// Runs until it is dropped.
    pub async fn run(mut self) {
        let host = self.objects.log().host().clone();
        loop {
            host.clock.sleep(host.random.jittered(PAUSE)).await;
            if self.objects.log().is_mirror() {
                continue;
            }
            if let Err(error) = Box::pin(self.observe_leases()).await {
                tracing::debug!(%error, "could not check leases");
            }
        }
    }

    /// Runs one round. An object that cannot be replayed does not keep others from being checked.
    ///
    /// # Errors
    /// [`PlayError`] if the shared stream could not be read. The next round continues from the same
    /// position.
    pub async fn observe_leases(&mut self) -> Result<(), PlayError> {
        let (leased, end) = self.read_new_leases().await?;
        if !leased.is_empty() {
            for (name, listed) in self.objects.all().await? {
                if leased.contains(&listed.stream) {
                    self.open(&name, &listed).await?;
                }
            }
        }
        self.from = Some(end);
        let mut free = BTreeSet::new();
        let mut round = SharedSync::default();
        for (stream, (lock, observed)) in &mut self.locks {
            match round.read(lock, |state| state.holder().cloned()).await {
                Ok(Some(holder)) => {
                    if let Err(error) = lock.expire_unrenewed(&holder, observed).await {
                        tracing::debug!(%error, "could not expire a lock");
                    }
                }
                Ok(None) => {
                    free.insert(*stream);
                }
                Err(error) => tracing::debug!(%error, "could not check a lock"),
            }
        }
        for (stream, (queue, observed)) in &mut self.queues {
            match round.read(queue, |state| state.claims().count()).await {
                Ok(0) => {
                    free.insert(*stream);
                }
                Ok(_) => {
                    if let Err(error) = queue.expire_unrenewed(observed).await {
                        tracing::debug!(%error, "could not expire a claim");
                    }
                }
                Err(error) => tracing::debug!(%error, "could not check a queue"),
            }
        }
        self.rounds += 1;
        let checks_sizes = self.rounds.is_multiple_of(SIZE_CHECK_ROUNDS);
        if checks_sizes {
            self.too_large.clear();
        }
        let mut all = 0;
        for (stream, map) in &self.maps {
            match round.read(map, MapState::has_leases).await {
                Ok(false) => {
                    free.insert(*stream);
                }
                Ok(true) if checks_sizes => {
                    all += bytes_of(map).await.unwrap_or_default();
                    if all > MEMORY {
                        tracing::info!(
                            "maps with leases are too large for this process; their leases expire only while a client has them open"
                        );
                        free.insert(*stream);
                        self.too_large.insert(*stream);
                    }
                }
                Ok(true) => {}
                Err(error) => tracing::debug!(%error, "could not check a map"),
            }
        }
        self.locks.retain(|stream, _| !free.contains(stream));
        self.maps.retain(|stream, _| !free.contains(stream));
        self.queues.retain(|stream, _| !free.contains(stream));
        Ok(())
    }

    /// Returns the streams of objects with new leases, and the end up to which the shared stream
    /// was read.
    async fn read_new_leases(&self) -> Result<(BTreeSet<StreamId>, Position), PlayError> {
        let (log, shared) = (self.objects.log(), leases_stream());
        let end = log.end_of(&[shared]).await?;
        let from = self
            .from
            .unwrap_or(Position(end.counter.0.saturating_sub(LOOK_BACK)));
        let last = end.streams.first().map(|link| &link.backpointers);
        let mut leased = BTreeSet::new();
        let is_new = match last {
            Some(Backpointers::Known(last)) => last.iter().any(|position| *position >= from),
            Some(Backpointers::Unknown) | None => true,
        };
        if is_new {
            let mut reader = log.stream_reader(shared, Span::new(from, end.counter), last);
            while let Some(entries) = reader.next().await? {
                for entry in entries {
                    if let EntryKind::Data { streams, .. } = entry.kind {
                        leased.extend(streams.iter().map(|link| link.stream));
                    }
                }
            }
        }
        leased.remove(&shared);
        Ok((leased, end.counter))
    }

    async fn open(&mut self, name: &str, listed: &DirectoryEntry) -> Result<(), PlayError> {
        let stream = listed.stream;
        if self.too_large.contains(&stream) {
            return Ok(());
        }
        if listed.kind == LockState::KIND {
            let lock = || (self.objects.host(stream), ObservedLeases::default());
            self.locks.entry(stream).or_insert_with(lock);
        } else if listed.kind == MapState::KIND && !self.maps.contains_key(&stream) {
            let map: Map = self.objects.host(stream);
            if fits(name, &map).await? {
                self.maps.insert(stream, map);
            } else {
                self.too_large.insert(stream);
            }
        } else if listed.kind == QueueState::KIND && !self.queues.contains_key(&stream) {
            let queue: Queue = self.objects.host(stream);
            if fits(name, &queue).await? {
                self.queues
                    .insert(stream, (queue, ObservedLeases::default()));
            } else {
                self.too_large.insert(stream);
            }
        }
        Ok(())
    }
}

/// Reads of one round. The first sync serves all objects that are loaded and have not stopped.
#[derive(Default)]
struct SharedSync {
    is_done: bool,
}

impl SharedSync {
    async fn read<O: Object, T>(
        &mut self,
        view: &View<O>,
        read: impl FnOnce(&O) -> T,
    ) -> Result<T, PlayError> {
        if !self.is_done || view.read_local(|_| ()).is_err() {
            view.sync().await?;
            self.is_done = true;
        }
        view.read_local(read)
    }
}

/// True if the object is small enough to be loaded here.
async fn fits<O: Object>(name: &str, view: &View<O>) -> Result<bool, PlayError> {
    let fits = bytes_of(view).await? <= MEMORY;
    if !fits {
        tracing::info!(
            name,
            "object is too large for this process; its leases expire only while a client has it open"
        );
    }
    Ok(fits)
}

/// Size of the object's newest snapshot.
async fn bytes_of<O: Object>(view: &View<O>) -> Result<u64, PlayError> {
    let written = snapshot::manifests(view.log(), view.named()).await?;
    let newest = written.last_key_value();
    Ok(newest.map_or(0, |(_, newest)| newest.bytes))
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::testing::Cluster;

    /// With a sync for each object, a round over thousands would take longer than their leases.
    #[tokio::test(start_paused = true)]
    async fn one_sync_serves_all_objects_with_leases() {
        let cluster = Cluster::new(1, 1, 1);
        let objects = Objects::new(&cluster.client(Role::Writer));
        let lease = Duration::from_secs(60);
        for number in 0..5 {
            let name = |kind| format!("{kind} {number}");
            let lock = Lock::open(&objects, &name("lock")).await.unwrap();
            lock.try_acquire("a", lease).await.unwrap().unwrap();
            let map = Map::open(&objects, &name("map")).await.unwrap();
            map.grant(lease).await.unwrap();
            let queue = Queue::open(&objects, &name("queue")).await.unwrap();
            queue.push("job").await.unwrap();
            queue.claim("a", lease).await.unwrap().unwrap();
        }
        let mut watch = LeaseWatch::new(&Objects::new(&cluster.client(Role::Control)));
        watch.observe_leases().await.unwrap();
        cluster.forget();

        watch.observe_leases().await.unwrap();

        let watched = (watch.locks.len(), watch.maps.len(), watch.queues.len());
        assert_eq!(watched, (5, 5, 5));
        assert_eq!(cluster.seen("q", "end"), 2, "new leases, and the sync");
    }
}
