//! Access to map values that are stored in the log: reads fetch them. Once most of the map's
//! stream is garbage, they are copied to its end, so that the rest can be trimmed (Z2, Z3).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_client::Log;
use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId};

use super::value::{MovedValue, StoredValue, ValueDigest, ValueRef};
use super::{Map, MapState, MapUpdate, MapValue, Page, StoredEntry, VersionedValue};
use crate::codec::{self, EncodedChange, ObjectRecord, decode};
use crate::error::{DecideError, PlayError, SnapshotError, UpdateError};
use crate::objects::Objects;
use crate::replay::player::Player;
use crate::replay::record_feed::read_stream;
use crate::wide::read_back::whole_record;

/// Bytes of values read or copied per request.
const BATCH_BYTES: u64 = 4 << 20;
/// Values read or copied per request.
const BATCH_VALUES: usize = 1_000;

/// Bytes of keys whose values are copied forward together, since one update names them all.
const KEYS_BYTES: usize = 64 << 10;
/// Approximate size of two positions beside a key.
const POSITIONS_BYTES: usize = 24;

/// Fetches values by their positions, and caches them as far as there is room.
///
/// # Errors
/// [`PlayError::ValueTrimmed`] if a value is missing: the map refers to another position by now, or
/// the record was trimmed by force.
pub(super) async fn fetch(
    objects: &Objects,
    stream: StreamId,
    wanted: &[ValueRef],
) -> Result<BTreeMap<ValueDigest, Bytes>, PlayError> {
    let mut found = BTreeMap::new();
    let mut missing = vec![];
    {
        let mut cache = objects.cache();
        for (key, stored) in wanted {
            match cache.get(&(stream, stored.digest)) {
                Some(value) => drop(found.insert(stored.digest, value)),
                None => missing.push((key.clone(), *stored)),
            }
        }
    }

    for batch in batches(missing) {
        let values = read_values(objects.log(), stream, &batch).await?;
        let mut cache = objects.cache();
        for ((_, stored), value) in batch.iter().zip(values) {
            cache.put((stream, stored.digest), value.clone());
            found.insert(stored.digest, value);
        }
    }
    Ok(found)
}

impl Page<StoredEntry> {
    /// Replaces references by the values themselves.
    fn with(self, found: &BTreeMap<ValueDigest, Bytes>) -> Page {
        let entries = self.entries.into_iter().map(|(key, held)| {
            let value = match held.value {
                MapValue::Here(value) => value,
                MapValue::InLog(stored) => found[&stored.digest].clone(),
            };
            let version = held.version;
            (key, VersionedValue { value, version })
        });
        Page {
            entries: entries.collect(),
            more: self.more,
        }
    }
}

fn refs_of(held: &Page<StoredEntry>) -> Vec<ValueRef> {
    held.entries
        .iter()
        .filter_map(|(key, held)| Some((key.clone(), *held.value.stored()?)))
        .collect()
}

/// Splits references into batches of bounded size, in order.
fn batches(all: Vec<ValueRef>) -> Vec<Vec<ValueRef>> {
    let mut batches: Vec<Vec<ValueRef>> = vec![];
    let mut bytes = 0;
    for wanted in all {
        let size = u64::from(wanted.1.bytes);
        match batches.last_mut() {
            Some(last) if bytes + size <= BATCH_BYTES && last.len() < BATCH_VALUES => {
                bytes += size;
                last.push(wanted);
            }
            Some(_) | None => {
                bytes = size;
                batches.push(vec![wanted]);
            }
        }
    }
    batches
}

impl StoredValue {
    /// Extracts this value of `key` in `stream` from the record at its position, if that holds it.
    pub(crate) fn find_in(&self, record: &[u8], stream: StreamId, key: &Bytes) -> Option<Bytes> {
        let put = |update: &[u8]| {
            let update: MapUpdate = decode(update).ok()?;
            let (written, value) = update.written()?;
            value.filter(|_| written == key).cloned()
        };
        let is_match = |value: &Bytes| self.is(value);
        match ObjectRecord::parse(record).ok()? {
            ObjectRecord::Value(value) => Some(Bytes::copy_from_slice(value)).filter(is_match),
            ObjectRecord::Update(update) | ObjectRecord::Once(_, update) => {
                put(update).filter(is_match)
            }
            ObjectRecord::Commit(commit) => {
                let mut own = commit
                    .writes
                    .iter()
                    .filter(|it| commit.object(it.object).stream == stream);
                own.find_map(|write| match &write.change {
                    EncodedChange::Update(update) => put(update).filter(is_match),
                    EncodedChange::Reset(_) => None,
                })
            }
            ObjectRecord::Decision(_)
            | ObjectRecord::Committed(_)
            | ObjectRecord::Chunk(..)
            | ObjectRecord::Manifest(_)
            | ObjectRecord::End
            | ObjectRecord::Wide(..) => None,
        }
    }
}

pub(crate) async fn read_values(
    log: &Log,
    stream: StreamId,
    wanted: &[ValueRef],
) -> Result<Vec<Bytes>, PlayError> {
    let positions: BTreeSet<Position> = wanted.iter().map(|(_, stored)| stored.at).collect();
    let positions: Vec<Position> = positions.into_iter().collect();
    let mut values = vec![None; wanted.len()];

    for entry in log.read_each(&positions).await? {
        let Some(record) = whole_record(log, stream, &entry).await? else {
            continue;
        };
        for ((key, stored), value) in wanted.iter().zip(&mut values) {
            if stored.at == entry.position {
                *value = stored.find_in(&record, stream, key);
            }
        }
    }

    let all = wanted.iter().zip(values);
    all.map(|((_, stored), value)| value.ok_or(PlayError::ValueTrimmed(stored.at)))
        .collect()
}

impl Map {
    /// Leaves values of at least this size in the log, for all clients of the map; reads fetch
    /// them. `None` keeps all values in memory. Existing values stay where they are.
    ///
    /// A map needs about 200 bytes of memory per such value, beside its key. Each process caches
    /// recently used values, up to [`Objects::hold`].
    ///
    /// # Errors
    /// [`DecideError`].
    pub fn keep_in_log(
        &self,
        from_bytes: Option<u64>,
    ) -> BoxFuture<'_, Result<Position, DecideError>> {
        Box::pin(async move {
            let update = MapUpdate::KeepInLog { from_bytes };
            let (position, _) = self.update(&update).await?;
            Ok(position)
        })
    }

    /// Replaces references by values, which are fetched from the log. For the state of an earlier
    /// position ([`Map::at`]), values that were overwritten since may be trimmed.
    ///
    /// # Errors
    /// [`PlayError::ValueTrimmed`] if a value is trimmed, or the error that kept the log from being
    /// read.
    pub fn fetch(&self, held: Page<StoredEntry>) -> BoxFuture<'_, Result<Page, PlayError>> {
        Box::pin(async move {
            let found = match self.values_of(&held).await {
                Err(PlayError::ValueTrimmed(_)) => {
                    let wanted = refs_of(&held);
                    let first = wanted.iter().map(|(_, stored)| stored.at).min();
                    let objects = self.objects();
                    let stream = self.stream();
                    let copies = ValueCopies::since(objects, stream, first.unwrap_or_default());
                    let copies = Box::pin(copies).await?;
                    Box::pin(fetch(objects, self.stream(), &copies.follow(&wanted))).await?
                }
                found => found?,
            };
            Ok(held.with(&found))
        })
    }

    /// Fetches the values of keys that this map holds now, or held a moment ago.
    async fn values_of(
        &self,
        held: &Page<StoredEntry>,
    ) -> Result<BTreeMap<ValueDigest, Bytes>, PlayError> {
        let wanted = refs_of(held);
        if wanted.is_empty() {
            return Ok(BTreeMap::new());
        }
        let objects = self.objects();
        match Box::pin(fetch(objects, self.stream(), &wanted)).await {
            Err(PlayError::ValueTrimmed(_)) => {
                // The values were copied forward meanwhile.
                let now = self.read(|state| state.current_refs(&wanted)).await?;
                Box::pin(fetch(objects, self.stream(), &now)).await
            }
            found => found,
        }
    }

    /// Fetches the value of one key.
    pub(super) async fn fetch_one(
        &self,
        key: &[u8],
        held: Option<StoredEntry>,
    ) -> Result<Option<VersionedValue>, PlayError> {
        match held {
            Some(held) if held.value.stored().is_some() => {
                Ok(self.fetch(Page::one(key, Some(held))).await?.into_one())
            }
            held => Ok(held.and_then(StoredEntry::here)),
        }
    }

    /// Runs `read` with everything acknowledged before this call applied, and fetches the values
    /// that it returns.
    pub(super) async fn read_fetched(
        &self,
        read: impl Fn(&MapState) -> Page<StoredEntry>,
    ) -> Result<Page, PlayError> {
        let mut last = None;
        loop {
            let held = self.read(&read).await?;
            match self.values_of(&held).await {
                // The key was overwritten meanwhile.
                Err(PlayError::ValueTrimmed(position)) if last != Some(position) => {
                    last = Some(position);
                }
                found => return Ok(held.with(&found?)),
            }
        }
    }
}

/// Copies the values that the map stores below `to` to the end of its stream, in batches.
/// Afterwards only the map's past refers to the old records.
pub(crate) async fn move_values(map: &Map, log: &Log, to: Position) -> Result<(), SnapshotError> {
    let stream = map.stream();
    map.sync().await?;
    let mut after: Option<Bytes> = None;
    loop {
        let batch = map.read_stale(|state| values_below(state, to, after.as_ref()));
        let Some((last, _)) = batch.last() else {
            return Ok(());
        };
        after = Some(last.clone());

        let to = match copy(log, stream, &batch).await {
            Err(SnapshotError::Play(PlayError::ValueTrimmed(_))) => {
                copy_each(log, stream, &batch).await?
            }
            copied => copied?.into_iter().map(Some).collect(),
        };

        let values = moved(batch, to);
        let record = map.record(&MapUpdate::Moved(values))?;
        let appended = log.append_to(record, &[stream]).await;
        appended.map_err(UpdateError::from)?;
    }
}

/// Bytes of all values of a map that are stored in the log.
pub(crate) fn value_bytes(state: &MapState) -> u64 {
    let all = state.stored_below(Position(u64::MAX), None);
    all.map(|(_, stored)| u64::from(stored.bytes)).sum()
}

fn values_below(state: &MapState, to: Position, after: Option<&Bytes>) -> Vec<ValueRef> {
    let all = state.stored_below(to, after).take(BATCH_VALUES);
    let mut values = 0;
    let mut keys = 0;
    all.take_while(|(key, stored)| {
        let is_first = keys == 0;
        values += u64::from(stored.bytes);
        keys += key.len() + POSITIONS_BYTES;
        is_first || values <= BATCH_BYTES && keys <= KEYS_BYTES
    })
    .collect()
}

/// Appends copies of values to their map's stream. Returns their positions.
async fn copy(
    log: &Log,
    stream: StreamId,
    wanted: &[ValueRef],
) -> Result<Vec<Position>, SnapshotError> {
    let values = read_values(log, stream, wanted).await?;
    let records: Vec<Bytes> = values
        .iter()
        .map(|value| codec::value(value))
        .collect::<Result<_, _>>()
        .map_err(UpdateError::from)?;
    let appended = log.append_batch(&records, &[stream]).await;
    Ok(appended.map_err(UpdateError::from)?.positions)
}

/// Copies values one by one. Returns `None` for missing ones: trimmed by force, or moved since, in
/// which case the update does not apply to them.
async fn copy_each(
    log: &Log,
    stream: StreamId,
    wanted: &[ValueRef],
) -> Result<Vec<Option<Position>>, SnapshotError> {
    let mut all = vec![];
    for one in wanted.chunks(1) {
        match copy(log, stream, one).await {
            Err(SnapshotError::Play(PlayError::ValueTrimmed(position))) => {
                tracing::info!(%position, "a stored value is lost");
                all.push(None);
            }
            copied => all.extend(copied?.into_iter().map(Some)),
        }
    }
    Ok(all)
}

fn moved(wanted: Vec<ValueRef>, to: impl IntoIterator<Item = Option<Position>>) -> Vec<MovedValue> {
    let all = wanted.into_iter().zip(to);
    all.map(|((key, StoredValue { at: from, .. }), to)| MovedValue { key, from, to })
        .collect()
}

/// New positions of values that were copied forward, by key and old position.
struct ValueCopies(BTreeMap<(Bytes, Position), Position>);

impl ValueCopies {
    /// Reads them from the map's history, from `from` on.
    async fn since(objects: &Objects, stream: StreamId, from: Position) -> Result<Self, PlayError> {
        let mut reader = read_stream(objects.log(), stream, from).await?;
        let mut copies = BTreeMap::new();
        while let Some(entries) = reader.next().await? {
            for entry in entries {
                let record = entry.payload().map(|bytes| ObjectRecord::parse(bytes));
                let Some(Ok(ObjectRecord::Update(update))) = record else {
                    continue;
                };
                if let Ok(MapUpdate::Moved(values)) = decode(update) {
                    let copied = |moved: MovedValue| Some(((moved.key, moved.from), moved.to?));
                    copies.extend(values.into_iter().filter_map(copied));
                }
            }
        }
        Ok(Self(copies))
    }

    /// Replaces each position by that of the value's last copy.
    fn follow(&self, wanted: &[ValueRef]) -> Vec<ValueRef> {
        let last = |(key, stored): &ValueRef| {
            let mut place = (key.clone(), stored.at);
            // Copies lie above their originals. Other moves could form a circle.
            while let Some(to) = self.0.get(&place).filter(|to| **to > place.1) {
                place.1 = *to;
            }
            let (key, at) = place;
            (key, StoredValue { at, ..*stored })
        };
        wanted.iter().map(last).collect()
    }
}

/// Copies the values of a map as of `position`, and makes it refer to the copies. The originals may
/// be trimmed soon, or were trimmed after they were copied forward.
///
/// # Errors
/// [`PlayError::ValueTrimmed`] if a value is lost and the present map has a different one under its
/// key.
pub(crate) async fn copy_for_roll_back(
    objects: &Objects,
    player: &Player,
    stream: StreamId,
    position: Position,
) -> Result<(), SnapshotError> {
    let mut copies = None;
    let mut after: Option<Bytes> = None;
    loop {
        let batch = {
            let state = player.replay_state.lock();
            let typed = state.typed::<MapState>(stream);
            typed.map_or(vec![], |typed| {
                values_below(&typed.state, Position(u64::MAX), after.as_ref())
            })
        };
        let Some((last, _)) = batch.last() else {
            break;
        };
        after = Some(last.clone());

        let to = match copy(objects.log(), stream, &batch).await {
            Err(SnapshotError::Play(PlayError::ValueTrimmed(_))) => {
                let copies = match &copies {
                    Some(copies) => copies,
                    None => {
                        copies.insert(ValueCopies::since(objects, stream, position.next()).await?)
                    }
                };
                copy_each(objects.log(), stream, &copies.follow(&batch)).await?
            }
            copied => copied?.into_iter().map(Some).collect(),
        };

        if let Some(typed) = player.replay_state.lock().typed_mut::<MapState>(stream) {
            typed.state.apply_moves(moved(batch, to));
        }
    }

    let missing: Vec<ValueRef> = {
        let state = player.replay_state.lock();
        let typed = state.typed::<MapState>(stream);
        typed.map_or(vec![], |typed| typed.state.lost_values().collect())
    };

    // A lost value does not prevent the roll-back, unless the present map has another value that it
    // would replace.
    let present: Map = objects.host(stream);
    let lost = |state: &MapState| {
        let mut lost = missing.iter().filter(|(key, value)| !state.has(key, value));
        lost.next().map(|(_, value)| value.at)
    };
    match present.read(lost).await? {
        Some(at) => Err(PlayError::ValueTrimmed(at).into()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
