//! The changes of a map, as records for a topic.

use std::time::Duration;

use futures_util::stream::{StreamExt, try_unfold};
use milonga_client::Position;
use milonga_host::{BoxFuture, Moment};
use milonga_objects::cursors::{Cursor, CursorCondition, CursorOutcome};
use milonga_objects::map::{KeyChange, Watch};
use milonga_objects::{Cursors, Keys, Map, Objects, RetentionPolicy};

use super::ChangeStream;
use crate::topics::records::batch::TopicRecord;

/// Changes that are read at a time.
const RECORDS_MAX: usize = 1_000;
/// Polling interval for the lowest position that a map needs.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Converts a change into its position and record.
fn record(change: KeyChange, time_ms: Option<u64>) -> (u64, TopicRecord) {
    let at = change.position.0;
    let record = TopicRecord {
        key: Some(change.key),
        value: change.value,
        headers: vec![("position".to_owned(), at.to_string().into())],
        time_ms: time_ms.unwrap_or(0).cast_signed(),
    };
    (at, record)
}

/// Changes of a map for a topic, and the cursor that keeps them in its stream.
///
/// ```text
///  … snapshot … changes that the topic has … those that it will get …
///    ^ cursor
/// ```
/// A watch of later changes starts from a snapshot below them. So the cursor moves to the lowest
/// position that the map itself needs, once the topic has all changes made before that position was
/// polled.
struct MapChanges {
    name: String,
    map: Map,
    watch: Watch,
    cursors: Cursors,
    cursor_name: String,
    cursor: Cursor,
    /// Time of the last poll of the lowest position that the map needs.
    polled: Moment,
    /// The lowest position that the map needed at the last poll, and the end of the log then.
    needed: Option<(Position, Position)>,
    /// The next position of the cursor, set once the watch has passed the end in `needed`.
    passed: Option<Position>,
}

impl MapChanges {
    /// Waits for changes, once the topic has all earlier ones.
    async fn next(&mut self) -> Result<Vec<(u64, TopicRecord)>, String> {
        let clock = self.map.log().host().clock.clone();
        loop {
            if let Some(to) = self.passed.take() {
                self.move_cursor(to).await?;
            }
            if clock.now().since(self.polled) >= POLL_INTERVAL {
                self.polled = clock.now();
                self.needed = self.find_need().await?;
            }

            let mut changes = vec![];
            let mut has_all = false;
            while changes.len() < RECORDS_MAX && !has_all {
                let next = self.watch.next_ready().await.map_err(text)?;
                has_all = next.is_none();
                changes.extend(next.map(|change| record(change, self.watch.last_time_ms())));
            }

            let last = changes.last().map(|(at, _)| Position(*at));
            let is_passed = |(_, end): &mut _| has_all || last >= Some(*end);
            self.passed = self.needed.take_if(is_passed).map(|(needed, _)| needed);

            if !changes.is_empty() {
                return Ok(changes);
            }
            if self.passed.is_none() {
                let left = POLL_INTERVAL.saturating_sub(clock.now().since(self.polled));
                let waited = clock.within(left, self.watch.wait()).await;
                waited.unwrap_or(Ok(())).map_err(text)?;
            }
        }
    }

    /// Looks up the lowest position that the map needs. The end is read after it: all that is in
    /// the snapshot lies below.
    async fn find_need(&self) -> Result<Option<(Position, Position)>, String> {
        let objects = self.map.objects();
        let end = objects.log().end().await.map_err(text)?.counter;
        let listed = objects.look_up(&self.name).await.map_err(text)?;
        let Some(listed) = listed else {
            // It was removed. If it is recreated, that is above this end.
            return Ok(Some((end, end)));
        };
        if listed.stream != self.map.stream() {
            return Err("the map was removed and recreated".to_owned());
        }

        let retention = RetentionPolicy::of(objects);
        let needed = retention.need_of(&self.name, &listed).await.map_err(text)?;
        let end = objects.log().end().await.map_err(text)?.counter;
        Ok(needed.map(|needed| (needed, end)))
    }

    async fn move_cursor(&mut self, to: Position) -> Result<(), String> {
        if to > self.cursor.position {
            let expect = CursorCondition::Version(self.cursor.version);
            self.cursor =
                set_cursor(&self.cursors, &self.map, &self.cursor_name, to, expect).await?;
        }
        Ok(())
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Moves the cursor, unless another front end did.
async fn set_cursor(
    cursors: &Cursors,
    map: &Map,
    name: &str,
    position: Position,
    expect: CursorCondition,
) -> Result<Cursor, String> {
    match cursors
        .move_in(name, Some(map.stream()), position, expect)
        .await
    {
        Ok((version, CursorOutcome::Done)) => Ok(Cursor { position, version }),
        // The front end that created the topic was first.
        Ok((_, CursorOutcome::Conflict(Some(cursor)))) if expect == CursorCondition::Absent => {
            Ok(cursor)
        }
        Ok((_, CursorOutcome::Conflict(_))) => Err("another front end moved its cursor".to_owned()),
        Err(error) => Err(text(error)),
    }
}

/// Opens the changes of a map: all of them, or its oldest snapshot and the later ones. From
/// then on, a cursor with the name of the object that gets them keeps the history of the map.
pub fn open_map(
    objects: Objects,
    name: String,
    object: String,
    known: Option<u64>,
) -> BoxFuture<'static, Result<ChangeStream, String>> {
    Box::pin(async move {
        let log = objects.log();
        let cursors = Cursors::of(&objects);
        let map = Map::open(&objects, &name).await.map_err(text)?;
        let listed = objects.look_up(&name).await.map_err(text)?;
        let created = listed.ok_or("the map was removed")?.since;

        let before = cursors.get(&object).await.map_err(text)?;
        // An older cursor belongs to an earlier map of that name.
        let found = before.filter(|cursor| cursor.version > created);
        let cursor = if let Some(found) = found {
            found
        } else {
            let all = log.stream_trimmed(map.stream()).await.map_err(text)?;
            let expect = before.map_or(CursorCondition::Absent, |it| {
                CursorCondition::Version(it.version)
            });
            set_cursor(&cursors, &map, &object, all, expect).await?
        };

        map.sync().await.map_err(text)?;
        let from = Position(known.unwrap_or_default());
        let mut watch = map.watch(Keys::all(), from);
        let retention = RetentionPolicy::of(&objects);
        let trimmed = retention.trim_point(map.stream()).await.map_err(text)?;
        let is_whole = created >= trimmed;
        let earliest = watch.earliest().await.map_err(text)?;
        if let Some(earliest) = earliest.filter(|earliest| !is_whole && *earliest > from) {
            // The cursor has passed changes only if the topic has them.
            let is_kept = found.is_some_and(|cursor| cursor.position >= trimmed);
            if !is_kept && map.applied() > Some(from) {
                tracing::warn!(name, %from, %earliest, "changes of a map were trimmed before a topic had them");
            }
            watch = watch.compacted_below(earliest);
        }

        let changes = MapChanges {
            polled: log.host().clock.now(),
            name,
            map,
            watch,
            cursors,
            cursor_name: object,
            cursor,
            needed: None,
            passed: None,
        };
        let changes = try_unfold(changes, async |mut changes| {
            let next = changes.next().await?;
            Ok(Some((next, changes)))
        });
        Ok(changes.boxed())
    })
}
