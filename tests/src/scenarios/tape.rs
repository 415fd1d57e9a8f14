//! A replicated list of all changes of a map. An update applied twice or left out stays visible for
//! ever, while the next write hides it in a map.

use bytes::Bytes;
use milonga_objects::map::{MapOutcome, MapState, MapUpdate};
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object};
use milonga_wire::Position;

use super::maps::change_of;
use crate::object_history::Change;

/// The state of a tape.
#[derive(Default)]
pub struct Tape {
    map: MapState,
    /// Position, key and new value of each change; `None` for a removal.
    changes: Vec<(Position, Bytes, Option<Bytes>)>,
}

impl Tape {
    /// Returns all changes, as those of map number `map`.
    pub fn told(&self, map: u64) -> Vec<Change> {
        self.changes
            .iter()
            .map(|(position, key, value)| change_of(map, *position, key, value.as_ref()))
            .collect()
    }
}

impl Object for Tape {
    const KIND: &'static str = "tape";
    type Update = MapUpdate;
    type Outcome = ();

    fn apply(&mut self, position: Position, update: MapUpdate) {
        let written = update.written();
        let (key, value) = written
            .map(|(key, value)| (key.clone(), value.cloned()))
            .unzip();
        let value = match self.map.apply(position, update) {
            MapOutcome::Put => value.flatten(),
            MapOutcome::Deleted { existed: true } => None,
            MapOutcome::Deleted { existed: false } | MapOutcome::Conflict(_) | MapOutcome::Kept => {
                return;
            }
            MapOutcome::LeaseAlive { .. } | MapOutcome::Ended { .. } | MapOutcome::NoLease(_) => {
                unreachable!("clients of tapes use no leases")
            }
        };
        let key = key.expect("it was put or deleted");
        self.changes.push((position, key, value));
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.changes);
        self.map.snapshot(to);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let changes = from.read()?.unwrap_or_default();
        let map = MapState::restore(from)?;
        Ok(Self { map, changes })
    }
}
