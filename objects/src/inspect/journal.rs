//! An object that remembers what its last updates did. Pure.

use std::collections::VecDeque;

use milonga_wire::Position;

use super::effect::{Effect, Inspect, Observation};
use crate::{ImageError, ImageReader, ImageWriter, Object, ObjectCache, ObjectPart, PartVersion};

/// Usual bytes of the journal of a small object, and of any other.
const SMALL_BYTES: usize = 16 << 10;
const LARGE_BYTES: usize = 4 << 20;
/// The factor by which a journal may exceed that for observations that a reader has asked for.
const WANTED_FACTOR: usize = 8;

#[derive(Default)]
pub(super) struct Journal {
    /// All updates from this position on are in `entries`.
    pub(super) from: Position,
    pub(super) wanted_from: Position,
    pub(super) entries: VecDeque<(Position, Observation)>,
    bytes: usize,
}

impl Journal {
    fn push(&mut self, position: Position, observation: Observation, is_small: bool) {
        let usual = if is_small { SMALL_BYTES } else { LARGE_BYTES };
        self.bytes += bytes_of(&observation);
        self.entries.push_back((position, observation));
        while let Some((oldest, observation)) = self.entries.front() {
            let factor = if *oldest < self.wanted_from {
                1
            } else {
                WANTED_FACTOR
            };
            // The updates of one position stay or go together.
            if *oldest >= self.from && (self.bytes <= usual * factor || *oldest == position) {
                break;
            }
            self.bytes -= bytes_of(observation);
            self.from = oldest.next();
            self.entries.pop_front();
        }
    }
}

fn bytes_of(observation: &Observation) -> usize {
    let effects = observation.effects.iter().flatten();
    size_of::<Observation>() + effects.map(Effect::bytes).sum::<usize>()
}

/// Stands for the object itself, in transactions too.
#[derive(Default)]
pub(super) struct JournaledObject<O> {
    pub(super) state: O,
    pub(super) journal: Journal,
}

impl<O: Inspect> Object for JournaledObject<O> {
    const KIND: &'static str = O::KIND;
    const USES_CACHE: bool = O::USES_CACHE;
    type Update = O::Update;
    type Outcome = ();

    fn apply(&mut self, position: Position, update: O::Update) {
        let observation = self.state.observe(position, update);
        self.journal.push(position, observation, O::IS_SMALL);
    }

    fn note_time(&mut self, time_ms: u64) {
        self.state.note_time(time_ms);
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        self.state.snapshot(to);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        Ok(Self {
            state: O::restore(from)?,
            journal: Journal::default(),
        })
    }

    fn use_cache(&mut self, cache: ObjectCache) {
        self.state.use_cache(cache);
    }

    fn cache(&self) -> Option<&ObjectCache> {
        self.state.cache()
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        self.state.seen(part)
    }

    fn reset(&mut self, position: Position, to: Self) {
        self.state.reset(position, to.state);
        self.journal
            .push(position, Observation::default(), O::IS_SMALL);
    }
}
