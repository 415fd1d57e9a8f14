//! The streams and maps that a benchmark writes to, and their removal (BENCH-5).

use std::collections::BTreeSet;
use std::fmt::Display;

use milonga_client::{Log, SpaceClass, StreamId};
use milonga_host::sync::Mutex;
use milonga_objects::map::MapState;
use milonga_objects::retention::Retention;
use milonga_objects::{Map, Object, Objects, RetentionPolicy, streams_of_object};

use crate::error::Outcome;

const NO_RECORDS: Retention = Retention {
    age_ms: Some(1),
    bytes: None,
};

/// The names of all that one run of a benchmark writes.
pub struct ScratchSpace {
    log: Log,
    /// Sets its names apart from those of users and of other runs. `None` if the data is kept.
    run: Option<u64>,
    streams: Mutex<BTreeSet<StreamId>>,
    maps: Mutex<BTreeSet<String>>,
}

impl ScratchSpace {
    /// Writes nothing yet. If the data `is_kept`, all runs have the same names, and find what
    /// earlier ones have prepared.
    pub fn new(log: &Log, is_kept: bool) -> Self {
        Self {
            log: log.clone(),
            run: (!is_kept).then(|| log.host().random.next()),
            streams: Mutex::default(),
            maps: Mutex::default(),
        }
    }

    /// One of the streams to append to.
    pub fn stream(&self, name: impl Display) -> StreamId {
        let stream = StreamId::of_name(&self.full_name(name));
        self.streams.lock().insert(stream);
        stream
    }

    /// The stream of a map that the directory does not list, so that no caretaker snapshots it.
    pub(crate) fn unlisted_map(&self, name: &str) -> StreamId {
        let stream = self.stream(name);
        self.streams
            .lock()
            .extend(streams_of_object(MapState::KIND, stream));
        stream
    }

    /// Opens one of the maps, as the client `log`.
    pub(crate) async fn open_map(&self, log: &Log, name: &str) -> Outcome<Map> {
        let name = self.full_name(name);
        self.maps.lock().insert(name.clone());
        Ok(Map::open(&Objects::new(log), &name).await?)
    }

    /// Deletes the streams and the maps, unless they are kept.
    ///
    /// # Errors
    /// [`BenchError`](crate::BenchError), if some may stay.
    pub async fn clean_up(self) -> Outcome {
        if self.run.is_none() {
            return Ok(());
        }

        let objects = Objects::new(&self.log.with_space(SpaceClass::Reserve));
        let maps = std::mem::take(&mut *self.maps.lock());
        for name in maps {
            objects.remove(&name).await?;
        }

        let policy = RetentionPolicy::of(&objects);
        let streams = std::mem::take(&mut *self.streams.lock());
        for stream in streams {
            // A writer may not trim, and a cursor or a backup may still need the records. The
            // caretakers then delete them as soon as they can.
            if policy.delete_stream(stream).await.is_err() {
                policy.retain_stream(stream, Some(NO_RECORDS)).await?;
            }
        }
        Ok(())
    }

    fn full_name(&self, name: impl Display) -> String {
        match self.run {
            Some(run) => format!("bench-{run:016x}-{name}"),
            None => format!("bench-{name}"),
        }
    }
}
