//! Expiry of locks, map leases and queue claims that are not renewed.
//!
//! Every acquisition, grant and renewal is also a record of one shared stream. A watch reads that
//! stream and loads the objects named there while they have leases; other objects cost nothing.
//! A watch that has missed a part of that stream, such as a new one, checks each lock, map and
//! queue once. Several watches may run: a second expiry changes nothing. Certificates that are
//! limited to some streams cannot write to the shared one; their leases expire only while a process
//! has the object open.
//!
//! - R8 A watch finds each lease that is recorded in the shared stream, however long before its
//!   start, and whatever was trimmed since, if the object fits its memory and can be replayed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_client::{End, EntryKind};
use milonga_host::PollInterval;
use milonga_host::observed_leases::ObservedLeases;
use milonga_wire::{Backpointers, Position, Span, StreamId, Term};

use crate::directory::DirectoryEntry;
use crate::lock::LockState;
use crate::map::MapState;
use crate::queue::QueueState;
use crate::types::lease_renewal::leases_stream;
use crate::{Lock, Map, Object, Objects, PlayError, Queue, View};

use super::MEMORY;
use super::lease_search::{LeaseSearch, bytes_of};
use super::shared_sync::SharedSync;

/// Interval between two rounds. The longer one applies while no lock or queue has a lease.
const PAUSE: Duration = Duration::from_secs(1);
const QUIET_PAUSE: Duration = Duration::from_secs(3);
/// Rounds after which the sizes of the maps are checked again.
const SIZE_CHECK_ROUNDS: u32 = 64;
/// Positions that a watch looks back at its start, to find recent leases before the search does,
/// and in a new term, which may issue unwritten positions again.
const LOOK_BACK: u64 = 1 << 20;

/// Expires unrenewed leases of a whole log.
pub struct LeaseWatch {
    objects: Objects,
    /// The shared stream was read up to this end; `None` at first.
    read_to: Option<(Term, Position)>,
    /// The last search for leases from a part of the shared stream that was not read.
    search: Option<LeaseSearch>,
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
            read_to: None,
            search: None,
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
        let mut interval = PollInterval::new(PAUSE);
        loop {
            let pause = host.random.jittered(interval.pause());
            host.clock.sleep(pause).await;
            if self.objects.log().is_mirror() {
                // Its promotion is like a start.
                self = Self::new(&self.objects);
                continue;
            }
            let observed = Box::pin(self.observe_leases()).await;
            if let Err(error) = &observed {
                tracing::debug!(%error, "could not check leases");
            }
            let is_busy = observed.is_err() || !self.locks.is_empty() || !self.queues.is_empty();
            interval.note_round(is_busy, QUIET_PAUSE);
        }
    }

    /// Runs one round. An object that cannot be replayed does not keep others from being checked.
    ///
    /// # Errors
    /// [`PlayError`] if the shared stream could not be read. The next round continues from the same
    /// position.
    pub async fn observe_leases(&mut self) -> Result<(), PlayError> {
        self.open_new().await?;

        // Objects without leases, removed ones, and those that a forced trim has lost.
        let mut free = BTreeSet::new();
        let mut round = SharedSync::default();
        for (stream, (lock, observed)) in &mut self.locks {
            match round.read(lock, |state| state.holder().cloned()).await {
                Ok(Some(holder)) => {
                    if let Err(error) = lock.expire_unrenewed(&holder, observed).await {
                        tracing::debug!(%error, "could not expire a lock");
                    }
                }
                Ok(None) | Err(PlayError::Trimmed(_) | PlayError::Removed) => {
                    free.insert(*stream);
                }
                Err(error) => tracing::debug!(%error, "could not check a lock"),
            }
        }

        for (stream, (queue, observed)) in &mut self.queues {
            match round.read(queue, |state| state.claims().count()).await {
                Ok(0) | Err(PlayError::Trimmed(_) | PlayError::Removed) => {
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
                Ok(false) | Err(PlayError::Trimmed(_) | PlayError::Removed) => {
                    free.insert(*stream);
                }
                Ok(true) if checks_sizes => {
                    let bytes = bytes_of(map).await.unwrap_or_default();
                    if bytes > MEMORY - all {
                        tracing::warn!(
                            %stream,
                            "a map with leases is too large for this process; they expire only while a client has it open"
                        );
                        free.insert(*stream);
                        self.too_large.insert(*stream);
                    } else {
                        all += bytes;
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

    /// Opens the objects with new leases, and those that the search has found.
    async fn open_new(&mut self) -> Result<(), PlayError> {
        let end = self.objects.log().end_of(&[leases_stream()]).await?;
        let (mut leased, has_missed) = self.read_new_leases(&end).await?;
        leased.retain(|stream| !self.is_watched(*stream));

        if has_missed || !leased.is_empty() {
            let all = self.objects.all().await?;
            for (name, listed) in all.iter().filter(|(_, it)| leased.contains(&it.stream)) {
                self.open(name, listed).await?;
            }
            if has_missed {
                self.search = Some(LeaseSearch::start(&self.objects, all));
            }
        }
        self.read_to = Some((end.term, end.counter));

        while let Some(Ok(listed)) = self.search.as_mut().map(|it| it.found.try_recv()) {
            self.watch(&listed);
        }
        Ok(())
    }

    /// Returns the streams of objects with new leases below `end`, and true if there may be others.
    async fn read_new_leases(&self, end: &End) -> Result<(BTreeSet<StreamId>, bool), PlayError> {
        let log = self.objects.log();
        let shared = leases_stream();
        let (term, read_to) = self.read_to.unzip();
        let is_same_term = term == Some(end.term);
        let back = if is_same_term { 0 } else { LOOK_BACK };
        let from = read_to.map_or(end.counter, |to| to.min(end.counter));
        let from = Position(from.0.saturating_sub(back));

        let last = end.streams.first().map(|link| &link.backpointers);
        let mut leased = BTreeSet::new();
        let mut is_any_trimmed = false;
        let mut is_any_lost = false;
        let is_new = match last {
            Some(Backpointers::Known(last)) => last.iter().any(|position| *position >= from),
            Some(Backpointers::Unknown) | None => true,
        };

        if is_new {
            let mut reader = log.stream_reader(shared, Span::new(from, end.counter), last);
            while let Some(entries) = reader.next().await? {
                for entry in entries {
                    match entry.kind {
                        EntryKind::Data { streams, .. } | EntryKind::Withheld { streams, .. } => {
                            leased.extend(streams.iter().map(|link| link.stream));
                        }
                        EntryKind::Trimmed | EntryKind::Collected => is_any_trimmed = true,
                        EntryKind::Unknown => is_any_lost = true,
                        EntryKind::Junk { .. } | EntryKind::Unwritten => {}
                    }
                }
            }
        }
        leased.remove(&shared);

        let has_missed = match read_to {
            None => true,
            // Looking back, it meets trimmed records that it has read.
            Some(to) if is_any_trimmed && !is_same_term => {
                is_any_lost || log.stream_trimmed(shared).await? > to
            }
            Some(_) => is_any_trimmed || is_any_lost,
        };
        Ok((leased, has_missed))
    }

    /// Watches an object, unless it is too large.
    async fn open(&mut self, name: &str, listed: &DirectoryEntry) -> Result<(), PlayError> {
        let stream = listed.stream;
        let fits = match listed.kind.as_str() {
            _ if self.too_large.contains(&stream) => false,
            MapState::KIND if !self.maps.contains_key(&stream) => {
                fits::<MapState>(name, &self.objects.host(stream)).await?
            }
            QueueState::KIND if !self.queues.contains_key(&stream) => {
                fits::<QueueState>(name, &self.objects.host(stream)).await?
            }
            _ => true,
        };

        if fits {
            self.watch(listed);
        } else {
            self.too_large.insert(stream);
        }
        Ok(())
    }

    fn is_watched(&self, stream: StreamId) -> bool {
        self.locks.contains_key(&stream)
            || self.maps.contains_key(&stream)
            || self.queues.contains_key(&stream)
    }

    fn watch(&mut self, listed: &DirectoryEntry) {
        let objects = &self.objects;
        let stream = listed.stream;
        if listed.kind == LockState::KIND {
            let lock = || (objects.host(stream), ObservedLeases::default());
            self.locks.entry(stream).or_insert_with(lock);
        } else if listed.kind == MapState::KIND {
            self.maps
                .entry(stream)
                .or_insert_with(|| objects.host(stream));
        } else if listed.kind == QueueState::KIND {
            let queue = || (objects.host(stream), ObservedLeases::default());
            self.queues.entry(stream).or_insert_with(queue);
        }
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

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::retention::{RetentionPolicy, RetentionTask};
    use crate::testing::{Cluster, Fault};

    const LEASE: Duration = Duration::from_secs(60);

    /// Opens a lock, a map and a queue, and leaves a lease in each.
    async fn abandon_leases(cluster: &Cluster, number: u8) {
        let objects = Objects::new(&cluster.client(Role::Trusted));
        let name = |kind| format!("{kind} {number}");
        let lock = Lock::open(&objects, &name("lock")).await.unwrap();
        lock.try_acquire("a", LEASE).await.unwrap().unwrap();
        let map = Map::open(&objects, &name("map")).await.unwrap();
        map.grant(LEASE).await.unwrap();
        let queue = Queue::open(&objects, &name("queue")).await.unwrap();
        queue.push("job").await.unwrap();
        queue.claim("a", LEASE).await.unwrap().unwrap();
    }

    fn new_watch(cluster: &Cluster) -> LeaseWatch {
        LeaseWatch::new(&Objects::new(&cluster.client(Role::Control)))
    }

    /// Runs a round, and another after a pause. Returns the numbers of watched locks, maps and
    /// queues.
    async fn watched(watch: &mut LeaseWatch) -> [usize; 3] {
        watch.observe_leases().await.unwrap();
        watch.objects.log().host().clock.sleep(PAUSE).await;
        watch.observe_leases().await.unwrap();
        [watch.locks.len(), watch.maps.len(), watch.queues.len()]
    }

    /// R8. Regression: after a trim and a restart of all caretakers, leases never expired.
    #[tokio::test(start_paused = true)]
    async fn leases_are_found_though_their_records_were_trimmed() {
        let cluster = Cluster::new(1, 1, 1);
        let objects = Objects::new(&cluster.client(Role::Control));
        Map::open(&objects, "without leases").await.unwrap();
        let mut late = new_watch(&cluster);
        assert_eq!(watched(&mut late).await, [0; 3]);
        abandon_leases(&cluster, 0).await;
        let end = objects.log().end().await.unwrap().counter;
        let trim = RetentionTask::new(&objects).trim(end).await.unwrap();
        assert_eq!(trim.trimmed, end);

        assert_eq!(watched(&mut late).await, [1; 3]);
        assert_eq!(watched(&mut new_watch(&cluster)).await, [1; 3]);
    }

    /// R8: after a restart of all servers, the first reads may fail.
    #[tokio::test(start_paused = true)]
    async fn the_search_for_leases_outlasts_an_outage() {
        let cluster = Cluster::new(1, 1, 1);
        abandon_leases(&cluster, 0).await;
        let objects = Objects::new(&cluster.client(Role::Trusted));
        let clock = objects.log().host().clock.clone();
        let mut search = LeaseSearch::start(&objects, objects.all().await.unwrap());
        cluster.rule(|_, _| Some(Fault::Down));
        clock.sleep(10 * LEASE).await;
        assert!(search.found.is_empty());

        cluster.heal();

        for _ in 0..3 {
            assert!(search.found.recv().await.is_some());
        }
    }

    /// R8.
    #[tokio::test(start_paused = true)]
    async fn leases_are_found_at_positions_that_a_new_term_issues_again() {
        let cluster = Cluster::new(1, 1, 1);
        let mut watch = new_watch(&cluster);
        watched(&mut watch).await;
        cluster.burn(100, &[]);
        watched(&mut watch).await;
        cluster.restart_sequencer("q-0");
        cluster.next_term().await;
        abandon_leases(&cluster, 0).await;
        cluster.burn(100, &[]);

        assert_eq!(watched(&mut watch).await, [1; 3]);
    }

    /// Regression: each round tried to load each of them again, which kept an idle cluster busy.
    #[tokio::test(start_paused = true)]
    async fn objects_that_a_forced_trim_has_lost_are_not_watched() {
        let cluster = Cluster::new(1, 1, 1);
        let mut watch = new_watch(&cluster);
        abandon_leases(&cluster, 0).await;
        assert_eq!(watched(&mut watch).await, [1; 3]);
        abandon_leases(&cluster, 1).await;
        let objects = Objects::new(&cluster.client(Role::Control));
        for (name, listed) in objects.all().await.unwrap() {
            watch.open(&name, &listed).await.unwrap();
        }
        let end = objects.log().end().await.unwrap().counter;

        let forced = RetentionPolicy::of(&objects).trim_by_force(end).await;

        assert_eq!(forced.unwrap().lost.len(), 6);
        assert_eq!(
            watched(&mut watch).await,
            [1; 3],
            "those that it has loaded"
        );
    }

    /// Regression: they stayed in memory, and each cost a sync in every round.
    #[tokio::test(start_paused = true)]
    async fn objects_that_were_removed_with_live_leases_are_not_watched() {
        let cluster = Cluster::new(1, 1, 1);
        let mut watch = new_watch(&cluster);
        abandon_leases(&cluster, 0).await;
        assert_eq!(watched(&mut watch).await, [1; 3]);

        let objects = Objects::new(&cluster.client(Role::Control));
        for (name, listed) in objects.all().await.unwrap() {
            objects.remove(&name).await.unwrap();
            objects
                .end_stream(listed.stream, listed.since)
                .await
                .unwrap();
        }

        assert_eq!(watched(&mut watch).await, [0; 3]);
    }

    /// With a sync for each object, a round over thousands would take longer than their leases.
    #[tokio::test(start_paused = true)]
    async fn one_sync_serves_all_objects_with_leases() {
        let cluster = Cluster::new(1, 1, 1);
        for number in 0..5 {
            abandon_leases(&cluster, number).await;
        }
        let mut watch = new_watch(&cluster);
        assert_eq!(watched(&mut watch).await, [5; 3]);
        cluster.forget();

        watch.observe_leases().await.unwrap();

        assert_eq!(cluster.seen("q", "end"), 2, "new leases, and the sync");
        assert_eq!(cluster.seen("q", "tail"), 0);
    }
}
