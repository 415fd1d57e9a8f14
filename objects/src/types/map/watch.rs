//! Watches: the changes of a map from a position on, each once and in order.

use std::collections::VecDeque;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::Position;

use super::{Map, MapOutcome, MapState, MapUpdate, MapValue, StoredEntry};
use crate::follow::ChangeSignal;
use crate::replay::any_object::AnyObject;
use crate::replay::player::Player;
use crate::snapshot::manifests_and_gap;
use crate::{
    ImageError, ImageReader, ImageWriter, Keys, Object, ObjectPart, PartVersion, PlayError,
};

/// A change of one key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeyChange {
    /// Position of the write.
    pub position: Position,
    /// The key.
    pub key: Bytes,
    /// The new value; `None` if the key was removed.
    pub value: Option<Bytes>,
}

/// Follows the changes of some keys. Writes without effect are left out. Keys that are removed with
/// a lease are returned one by one, in order, with the position at which it ended.
pub struct Watch {
    map: Map,
    keys: Keys,
    from: Position,
    /// Values that the map has at the start come first, if they were written at or above this.
    values_from: Position,
    player: Option<Player>,
    changes: ChangeSignal,
    last_returned: Option<Position>,
    last_time_ms: Option<u64>,
}

/// A map that records its changes. It is replayed beside the map itself, from the same stream.
#[derive(Default)]
struct RecordedMap {
    state: MapState,
    /// The position, time, key and value of each change.
    changes: VecDeque<(Position, Option<u64>, Bytes, Option<MapValue>)>,
    time_ms: Option<u64>,
    /// Keys to record, and the position to start at; `None` records nothing.
    wanted: Option<(Keys, Position)>,
}

impl Object for RecordedMap {
    // Stands for the map itself, in transactions too.
    const KIND: &'static str = MapState::KIND;
    type Update = MapUpdate;
    type Outcome = ();

    fn apply(&mut self, position: Position, update: MapUpdate) {
        let written = update
            .written()
            .map(|(key, value)| (key.clone(), value.cloned()));
        let mut removed = vec![];
        let outcome = self.state.change(position, update, &mut removed);

        let has_changed = matches!(
            outcome,
            MapOutcome::Put | MapOutcome::Deleted { existed: true }
        );
        if let Some((key, value)) = written.filter(|_| has_changed) {
            self.record(position, key, value.map(MapValue::Here));
        }
        for key in removed {
            self.record(position, key, None);
        }
    }

    fn note_time(&mut self, time_ms: u64) {
        self.time_ms = Some(time_ms);
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        self.state.snapshot(to);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let state = MapState::restore(from)?;
        Ok(Self {
            state,
            ..Self::default()
        })
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        self.state.seen(part)
    }

    fn reset(&mut self, position: Position, to: Self) {
        let before = self.state.clone();
        self.state.reset(position, to.state);
        for (key, value) in before.changed_in(&self.state) {
            self.record(position, key, value);
        }
    }
}

impl RecordedMap {
    /// Records the present values that were written at or above `from`, oldest first.
    fn record_values(&mut self, keys: &Keys, from: Position) {
        let mut values: Vec<_> = self
            .state
            .written_from(from)
            .filter(|(key, _)| keys.contains(key))
            .map(|(key, held)| (held.version, None, key.clone(), Some(held.value.clone())))
            .collect();
        values.sort_by_key(|(position, ..)| *position);
        self.changes.extend(values);
    }

    fn record(&mut self, position: Position, key: Bytes, value: Option<MapValue>) {
        let Some((keys, from)) = &self.wanted else {
            return;
        };
        if position >= *from && keys.contains(&key) {
            self.changes.push_back((position, self.time_ms, key, value));
        }
    }
}

impl Map {
    /// Watches the changes of `keys` at and above `from`: each once, in the order of the log,
    /// without a gap.
    ///
    /// Conditional writes need the state before them. If this process's copy is below `from`, the
    /// watch starts with a copy of it, which takes a moment. Otherwise it replays the map from a
    /// snapshot or its start. Each watch keeps its own copy of the whole map. Sends no request yet.
    pub fn watch(&self, keys: Keys, from: Position) -> Watch {
        Watch {
            map: self.clone(),
            keys,
            from,
            values_from: from,
            player: None,
            changes: self.changes(),
            last_returned: None,
            last_time_ms: None,
        }
    }
}

impl Watch {
    /// Makes a new watch pass over trimmed changes, up to the result of [`Watch::earliest`]. Of the
    /// writes that it passes, it returns those whose values the map still had there.
    #[must_use]
    pub fn compacted_below(mut self, earliest: Position) -> Self {
        self.from = self.from.max(earliest);
        self
    }

    /// Position for a new watch that continues here. It misses nothing, and repeats at most the
    /// changes of one position.
    pub fn position(&self) -> Position {
        let next = self.player.as_ref().and_then(|player| {
            let state = player.replay_state.lock();
            let typed = state.typed::<RecordedMap>(self.map.stream())?;
            typed.state.changes.front().map(|(position, ..)| *position)
        });
        let behind = self.last_returned.map_or(self.values_from, Position::next);
        next.unwrap_or(behind)
    }

    /// The time of the change that was returned last, in milliseconds since 1970. `None` for a
    /// value that only a snapshot has.
    pub fn last_time_ms(&self) -> Option<u64> {
        self.last_time_ms
    }

    /// The lowest position from which a watch can start: the end of the oldest snapshot that is not
    /// trimmed. `None` without a snapshot.
    ///
    /// # Errors
    /// [`PlayError::Unavailable`]; [`PlayError::Lost`] if there may be an older one that no unit
    /// can read; [`PlayError::Withheld`] if this client may not read it.
    pub fn earliest(&self) -> BoxFuture<'_, Result<Option<Position>, PlayError>> {
        Box::pin(async move {
            let log = self.map.log();
            let trimmed = log.trimmed().await?;
            let updates_from = log.stream_trimmed(self.map.stream()).await?;
            let (snapshots, unreadable) = manifests_and_gap(log, self.map.named()).await?;
            if let Some(why) = unreadable {
                return Err(why);
            }
            let readable = snapshots
                .values()
                .filter(|it| !it.is_past)
                .filter(|it| it.needs() >= trimmed && it.lowest_update() >= updates_from);
            Ok(readable.map(|it| it.as_of).min())
        })
    }

    /// Waits for the next change. Dropping the call loses no change, but cancels its request:
    /// beside a busy branch of `select!`, keep the future, or use a task.
    ///
    /// # Errors
    /// [`PlayError`]. The watch keeps its position: after [`PlayError::Unavailable`], call again;
    /// nothing is missed. After [`PlayError::ValueTrimmed`], the next call continues behind a
    /// change whose value, restored by a roll-back, is lost.
    pub async fn next(&mut self) -> Result<KeyChange, PlayError> {
        loop {
            if let Some(change) = self.next_ready().await? {
                return Ok(change);
            }
            self.wait().await?;
        }
    }

    /// Waits, after [`Watch::next_ready`] has returned `None`, until there may be another change.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn wait(&mut self) -> Result<(), PlayError> {
        self.changes.wait().await
    }

    /// Returns the next change; `None` after every change that was acknowledged before this call.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub fn next_ready(&mut self) -> BoxFuture<'_, Result<Option<KeyChange>, PlayError>> {
        Box::pin(async move {
            let mut has_synced = false;
            loop {
                let map = &self.map;
                let keys = &self.keys;
                let from = self.from;
                let player = match &mut self.player {
                    Some(player) => player,
                    None => self
                        .player
                        .insert(start_player(map, keys, from, self.values_from).await?),
                };

                let stream = map.stream();
                let (next, stopped, own) = {
                    let state = player.replay_state.lock();
                    let typed = state.typed::<RecordedMap>(stream);
                    let next = typed.and_then(|typed| typed.state.changes.front().cloned());
                    let stopped = typed.and_then(|typed| typed.stopped().cloned());
                    let own =
                        typed.map(|typed| (typed.changed, state.next_position(stream, typed)));
                    (next, stopped, own)
                };

                if let Some((position, time_ms, key, value)) = next {
                    let value = match value {
                        Some(MapValue::Here(value)) => Ok(Some(value)),
                        None => Ok(None),
                        // The value is from a snapshot or a roll-back, which only refer to it.
                        Some(value @ MapValue::InLog(_)) => {
                            let version = position;
                            let held = StoredEntry { value, version };
                            let found = map.fetch_one(&key, Some(held)).await;
                            found.map(|found| found.map(|found| found.value))
                        }
                    };

                    if matches!(value, Ok(_) | Err(PlayError::ValueTrimmed(_)))
                        && let Some(typed) =
                            player.replay_state.lock().typed_mut::<RecordedMap>(stream)
                    {
                        typed.state.changes.pop_front();
                    }
                    self.last_returned = Some(position);
                    self.last_time_ms = time_ms;
                    let value = value?;
                    return Ok(Some(KeyChange {
                        position,
                        key,
                        value,
                    }));
                }

                if let Some(stopped) = stopped {
                    let is_removed = map.check_removed().await.unwrap_or(false);
                    return Err(if is_removed {
                        PlayError::Removed
                    } else {
                        stopped
                    });
                }

                if !player.playback.has_begun() {
                    if has_synced {
                        return Ok(None);
                    }
                    // All watches of a process share its rounds. They send no request of their own
                    // if a round brought nothing new.
                    has_synced = true;
                    let end = map.objects().sync_for(map.named()).await?;

                    // A stopped map does not reflect later updates.
                    let newest = {
                        let state = map.objects().replay_state();
                        let loaded = state.playable::<MapState>(map.named());
                        if let Err(removed @ PlayError::Removed) = loaded {
                            return Err(removed);
                        }
                        loaded.ok().map(|loaded| (loaded.changed, loaded.passed))
                    };

                    // Records that change nothing are read, too: once trimmed, they look like a
                    // gap.
                    if let Some(((own, next), (newest, passed))) = own.zip(newest)
                        && own.is_some()
                        && own == newest
                        && passed < Some(next)
                    {
                        return Ok(None);
                    }
                    player
                        .playback
                        .begin_with(map.objects().subscription(), &end);
                }
                player.play_batch().await?;
            }
        })
    }
}

/// The map as of `from`: a copy of the loaded one if that is below `from`; otherwise from a
/// snapshot or its start.
async fn start_player(
    map: &Map,
    keys: &Keys,
    from: Position,
    values_from: Position,
) -> Result<Player, PlayError> {
    let objects = map.objects();
    let stream = map.stream();
    let wanted = Some((keys.clone(), values_from));
    let recorded = |state: MapState| RecordedMap {
        state,
        ..RecordedMap::default()
    };

    let mut player = match objects.copy_below(stream, from, recorded) {
        Some(player) => player,
        None => objects.restore_below::<RecordedMap>(stream, from).await?,
    };

    if let Some(typed) = player.replay_state.lock().typed_mut::<RecordedMap>(stream) {
        typed.state.wanted = wanted;
        if values_from < from {
            typed.state.record_values(keys, values_from);
        }
    }
    player.refresh_streams();
    Ok(player)
}
