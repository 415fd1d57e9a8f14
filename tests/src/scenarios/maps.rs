//! Replicated maps with numbers as keys and values, for clients of simulations and histories.

use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_client::Log;
use milonga_host::Random;
use milonga_objects::map::{Page, StoredEntry, VersionedValue};
use milonga_objects::{AtError, Keys, Map, Objects, PlayError, Transaction, View};
use milonga_wire::{Position, StreamId};

use super::tape::Tape;
use crate::object_history::{Change, Contents, Found, Key, Reads, Value};
use crate::sim::faults::pick;

/// Number of maps.
pub const MAPS: u64 = 3;
/// Maps that are loaded together.
#[derive(Clone)]
pub struct Replica {
    /// The runtime that plays them.
    pub objects: Objects,
    /// The maps by number.
    pub maps: BTreeMap<u64, Map>,
    /// The tapes by number of their map.
    pub tapes: BTreeMap<u64, View<Tape>>,
}

impl Replica {
    /// Loads `maps`, and tapes of `tapes`.
    pub fn new(
        log: &Log,
        maps: impl IntoIterator<Item = u64>,
        tapes: impl IntoIterator<Item = u64>,
    ) -> Self {
        let mut replica = Self {
            objects: Objects::new(log),
            maps: BTreeMap::new(),
            tapes: BTreeMap::new(),
        };
        let maps = maps.into_iter();
        replica.maps = maps.map(|map| (map, replica.map(map))).collect();
        let tapes = tapes.into_iter();
        replica.tapes = tapes.map(|map| (map, replica.tape(map))).collect();
        replica
    }

    /// Loads all maps or some, at random.
    pub(crate) fn draw(log: &Log, random: &Random) -> Self {
        let first = random.below(MAPS);
        let some = |count: u64| (0..count).map(move |more| (first + more) % MAPS);
        let maps = *pick(random, &[1, 2, MAPS, MAPS]);
        let tapes = random.below(MAPS + 1);
        Self::new(log, some(maps), some(tapes))
    }

    /// Returns a map, which stays loaded while it is in use.
    pub fn map(&self, number: u64) -> Map {
        self.objects.host(stream_of(number))
    }

    pub(crate) fn tape(&self, number: u64) -> View<Tape> {
        self.objects.host(stream_of(number))
    }
}

fn stream_of(map: u64) -> StreamId {
    StreamId::of_name(&format!("map {map}"))
}

/// Encodes a number as a key or a value.
pub fn bytes_of(number: u64) -> Bytes {
    Bytes::from(number.to_string())
}

pub(crate) fn number_of(bytes: &[u8]) -> u64 {
    let text = std::str::from_utf8(bytes).ok();
    // No client writes this value, so damaged bytes are found.
    text.and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
}

/// Converts the result of a read.
pub fn found_of(found: Option<&VersionedValue>) -> Found {
    found.map(|found| (number_of(&found.value), found.version))
}

/// Fetches the contents of `key`, with a value that stays in the log.
///
/// # Errors
/// If the map cannot be played.
pub async fn fetched(map: &Map, key: u64, held: Option<StoredEntry>) -> Result<Found, PlayError> {
    let entry = held.map(|held| (bytes_of(key), held));
    let page = Page {
        entries: entry.into_iter().collect(),
        more: false,
    };
    let fetched = map.fetch(page).await?.entries.pop();
    Ok(found_of(fetched.as_ref().map(|(_, found)| found)))
}

/// Reads a whole map with everything acknowledged before.
///
/// # Errors
/// As [`Map::scan`].
pub async fn contents_now(map: &Map) -> Result<Contents, PlayError> {
    Ok(contents_of(&map.scan(&Keys::all(), usize::MAX).await?))
}

/// Reads a whole map as of `position`. Returns `None` if the log ends below it, as it may after a
/// change of term.
///
/// # Errors
/// As [`Map::at`].
pub async fn contents_at(map: &Map, position: Position) -> Result<Option<Contents>, PlayError> {
    let state = match map.at(position).await {
        Ok(state) => state,
        Err(AtError::BeyondEnd { .. }) => return Ok(None),
        Err(AtError::Play(why)) => return Err(why),
        Err(other) => panic!("{other}"),
    };
    let held = state.scan(&Keys::all(), usize::MAX);
    Ok(Some(contents_of(&map.fetch(held).await?)))
}

/// Converts the result of a scan.
pub fn contents_of(page: &Page) -> Contents {
    page.entries
        .iter()
        .map(|(key, found)| (number_of(key), (number_of(&found.value), found.version)))
        .collect()
}

/// The contents of keys `0..keys` in a scan.
pub fn reads_of(map: u64, keys: u64, contents: &Contents) -> Reads {
    (0..keys)
        .map(|key| ((map, key), contents.get(&key).copied()))
        .collect()
}

/// Converts a change from a watch or a tape.
pub fn change_of(map: u64, position: Position, key: &[u8], value: Option<&Bytes>) -> Change {
    Change {
        position,
        key: (map, number_of(key)),
        value: value.map(|value| number_of(value)),
    }
}

/// Reads `reads` and all of the map `scanned`, then writes.
///
/// # Errors
/// If the map cannot be played.
pub fn body(
    maps: &BTreeMap<u64, Map>,
    txn: &mut Transaction<'_>,
    reads: &[Key],
    scanned: Option<u64>,
    keys: u64,
    writes: &[(Key, Value)],
) -> Result<Reads, PlayError> {
    let mut all = vec![];
    for (number, key) in reads {
        let found = txn.get_versioned(&maps[number], &bytes_of(*key))?;
        all.push(((*number, *key), found_of(found.as_ref())));
    }
    if let Some(number) = scanned {
        let page = txn.scan(&maps[&number], &Keys::all(), usize::MAX)?;
        let contents = page
            .entries
            .iter()
            .map(|(key, found)| (number_of(key), (number_of(&found.value), found.version)))
            .collect();
        all.extend(reads_of(number, keys, &contents));
    }
    for ((number, key), value) in writes {
        match value {
            Some(value) => txn.put(&maps[number], bytes_of(*key), bytes_of(*value)),
            None => txn.delete(&maps[number], bytes_of(*key)),
        }
    }
    Ok(all)
}
