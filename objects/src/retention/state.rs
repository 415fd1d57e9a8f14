//! State of retention: the policy, marks of time, pins, trim points and offload points. Pure (O1).
//!
//! - R11 Marks thin out with their distance from the newest one, in time and in bytes. So any limit
//!   of age or size is met within a few percent, however long the log has been written to.

use std::collections::BTreeMap;

use milonga_client::CLOCKS_APART_MAX;
use milonga_wire::{Identity, Position, SpaceClass, StreamId, StreamTrim};
use serde::{Deserialize, Serialize};

use super::pauses::Pauses;
use super::tiers::{ArchiveUse, Offload, OffloadedRecords, Tiers};
use crate::image::{ImageError, ImageReader, ImageWriter};
use crate::{Object, UpdateVolume};

/// Marks kept. Beyond the first number, they are thinned out to the second.
const MARKS_MAX: usize = 4_096;
const MARKS_THINNED: usize = 3_584;

/// Amount of the log, or of a stream, that is kept even if nothing needs it. By default, all of it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Retention {
    /// Records older than this may be trimmed.
    pub age_ms: Option<u64>,
    /// Records further from the end than this may be trimmed. Counts one copy of each record.
    pub bytes: Option<u64>,
}

impl Retention {
    /// True if any record may be trimmed.
    pub fn has_limit(self) -> bool {
        self != Self::default()
    }
}

/// Number and size of updates after which an object gets another snapshot. If its snapshots are
/// larger than half of `bytes`, it takes as many times more updates.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct SnapshotInterval {
    /// Number of updates.
    pub updates: u64,
    /// Bytes of updates.
    pub bytes: u64,
}

impl Default for SnapshotInterval {
    /// 100,000 updates or 64 MiB, which are replayed within a second.
    fn default() -> Self {
        Self {
            updates: 100_000,
            bytes: 64 << 20,
        }
    }
}

impl SnapshotInterval {
    pub(super) fn is_reached_by(self, unsaved: UpdateVolume) -> bool {
        unsaved.updates >= self.updates || unsaved.bytes >= self.bytes
    }

    /// The interval for an object whose newest snapshot has this many bytes. A larger one is
    /// written less often, or most of the log would be snapshots.
    pub(super) fn for_size(self, bytes: u64) -> Self {
        let times = (bytes.saturating_mul(2) / self.bytes.max(1)).max(1);
        Self {
            updates: self.updates.saturating_mul(times),
            bytes: self.bytes.saturating_mul(times),
        }
    }
}

/// End of the log at a certain time.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct TimedEnd {
    /// Time that most servers agreed on, in milliseconds since 1970.
    pub wall_ms: u64,
    /// End of the log at that time.
    pub end: Position,
    /// Bytes of all records ever appended below it, counting one copy of each.
    pub bytes: u64,
}

/// A reader's request to keep the log from a position on.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Pin {
    /// The stream that it keeps, with the snapshots of its object; `None` for all streams.
    pub stream: Option<StreamId>,
    /// Lowest position needed.
    pub from: Position,
    /// Lifetime without renewal, in milliseconds.
    pub lease_ms: u64,
}

/// Update of the retention state, as encoded in the log.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum RetentionUpdate {
    /// Sets the retention of the log: of records without a stream, and of native streams that have
    /// none of their own.
    Retain(Retention),
    /// Notes the log's end at a certain time.
    Mark(TimedEnd),
    /// Adds a pin. The position of this record is its name.
    Pin(Pin),
    /// Removes the pin of that name.
    Unpin(Position),
    /// Sets after how many updates objects get snapshots.
    Snapshots(SnapshotInterval),
    /// Sets the retention of one stream.
    RetainStream {
        /// The stream.
        stream: StreamId,
        /// Its retention; `None` for the default.
        retention: Option<Retention>,
    },
    /// Raises trim points, without any check. [`crate::RetentionPolicy::trim_stream`] is safe.
    Trim(Vec<StreamTrim>),
    /// Like `Trim`, for a stream that loses its retention, and is forgotten once it is empty.
    Delete(StreamTrim),
    /// Drops trim points that the units have forgotten, unless they have risen since.
    Forget(Vec<StreamTrim>),
    /// Lifts all limits, and drops all trim points, so that a restored log keeps its records.
    KeepAll,
    /// Sets the amount of a stream that the units keep.
    RetainLocally {
        /// A native stream, or that of a folder.
        stream: StreamId,
        /// Its limits; with `None`, no further record is offloaded.
        retention: Option<Retention>,
    },
    /// Raises offload points, without any check that the archive has the records.
    Offload {
        /// The archive from which they were read.
        archive: ArchiveUse,
        /// At most one for each stream.
        offloads: Vec<Offload>,
    },
    /// Ends all offloads to an archive, unless it has offloaded records (TIER-4).
    CloseArchive(ArchiveUse),
    /// Makes the records that are offloaded to a base archive count as offloaded to the cluster's
    /// own, too, without any check that this has them (TIER-9).
    TakeOver {
        /// The base archive.
        base: Identity,
        /// The archive from which they were read back.
        archive: ArchiveUse,
    },
    /// Like `Mark`, and notes that the time since the last mark was a pause (R17). It needs
    /// [`FeatureLevel::PAUSES`](milonga_wire::FeatureLevel::PAUSES).
    MarkAfterPause(TimedEnd),
}

/// State of retention.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RetentionState {
    retention: Retention,
    every: SnapshotInterval,
    /// In the order of the log. Times fall where the clocks were set back.
    marks: Vec<TimedEnd>,
    pauses: Pauses,
    pins: BTreeMap<Position, Pin>,
    streams: StreamPolicies,
    tiers: Tiers,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
struct StreamPolicies {
    retention: BTreeMap<StreamId, Retention>,
    trims: BTreeMap<StreamId, Position>,
    /// Positions of the deletions of native streams that were not trimmed again since.
    deleted: BTreeMap<StreamId, Position>,
}

impl StreamPolicies {
    /// GC-1: a trim point lies below its decision.
    fn raise(&mut self, decided_at: Position, StreamTrim { stream, to }: StreamTrim) {
        if to <= decided_at && to > self.trims.get(&stream).copied().unwrap_or_default() {
            self.trims.insert(stream, to);
            self.deleted.remove(&stream);
        }
    }

    fn delete(&mut self, decided_at: Position, stream: StreamId) {
        self.retention.remove(&stream);
        if self.trims.contains_key(&stream) {
            self.deleted.insert(stream, decided_at);
        }
    }

    fn forget(&mut self, StreamTrim { stream, to }: StreamTrim) {
        if self.trims.get(&stream) == Some(&to) {
            self.trims.remove(&stream);
            self.deleted.remove(&stream);
        }
    }
}

impl RetentionState {
    /// The retention policy.
    pub fn retention(&self) -> Retention {
        self.retention
    }

    /// Updates after which objects get snapshots.
    pub fn every(&self) -> SnapshotInterval {
        self.every
    }

    /// True if marks of time are written: retention by age or size needs them.
    pub fn wants_marks(&self) -> bool {
        let mut own = (self.streams.retention.values()).chain(self.tiers.local.values());
        self.retention.has_limit() || own.any(|it| it.age_ms.is_some())
    }

    /// The retention that was set for a stream.
    pub fn retention_of(&self, stream: StreamId) -> Option<Retention> {
        self.streams.retention.get(&stream).copied()
    }

    /// The streams with a retention of their own.
    pub(super) fn retained_streams(&self) -> impl Iterator<Item = StreamId> {
        self.streams.retention.keys().copied()
    }

    /// The local retention of each stream or folder that has one.
    pub fn local_retention(&self) -> &BTreeMap<StreamId, Retention> {
        &self.tiers.local
    }

    /// The streams with records that only `archive` has, or will once the units know.
    pub fn offloaded(&self, archive: Identity) -> &BTreeMap<StreamId, OffloadedRecords> {
        self.tiers.offloaded(archive)
    }

    /// True if no record is offloaded to `archive`, and none will be (TIER-4).
    pub fn is_closed(&self, archive: ArchiveUse) -> bool {
        self.tiers.is_closed(archive)
    }

    fn raise(&mut self, decided_at: Position, trim: StreamTrim) {
        self.streams.raise(decided_at, trim);
        self.tiers.trim(trim.stream, self.trim_point(trim.stream));
    }

    fn offload(&mut self, decided_at: Position, archive: ArchiveUse, offload: &Offload) {
        let (stream, span) = (offload.stream, offload.span);
        if span.is_empty() || span.end > decided_at || !self.tiers.admits(archive, offload) {
            return;
        }

        if !self.offloaded(archive.identity()).contains_key(&stream) {
            let to = offload.trimmed;
            self.raise(decided_at, StreamTrim { stream, to });
        }
        self.tiers.add(archive, offload, self.trim_point(stream));
        self.streams.deleted.remove(&stream);
    }

    pub(super) fn has_same_limits(&self, other: &Self) -> bool {
        self.retention == other.retention && self.streams.retention == other.streams.retention
    }

    /// The trim point that was decided for a stream. The units may not know it yet.
    pub fn trim_point(&self, stream: StreamId) -> Position {
        self.streams.trims.get(&stream).copied().unwrap_or_default()
    }

    pub(super) fn trim_points(&self) -> &BTreeMap<StreamId, Position> {
        &self.streams.trims
    }

    /// The deleted native streams, with the positions of their deletions.
    pub(super) fn deleted(&self) -> impl Iterator<Item = (StreamId, Position)> {
        self.streams
            .deleted
            .iter()
            .map(|(&stream, &at)| (stream, at))
    }

    /// The newest mark.
    pub fn newest_mark(&self) -> Option<TimedEnd> {
        self.marks.last().copied()
    }

    /// The start of the pause that lasts at `now_ms`, if there is one.
    pub(super) fn paused_since(&self, now_ms: u64) -> Option<u64> {
        let mark_ms = self.newest_mark()?.wall_ms;
        Pauses::is_pause(mark_ms, now_ms).then_some(mark_ms)
    }

    /// Adds the pause that lasts at `now_ms` to this copy, ahead of the mark that ends it.
    pub(super) fn add_open_pause(&mut self, now_ms: u64) {
        if let Some(start_ms) = self.paused_since(now_ms) {
            self.pauses.add(start_ms, now_ms);
        }
    }

    /// All pins, by name.
    pub fn pins(&self) -> impl Iterator<Item = (Position, Pin)> {
        self.pins.iter().map(|(name, pin)| (*name, *pin))
    }

    /// Position below which all records are at least `age_ms` old at the time `now_ms`, not
    /// counting pauses. At most one mark too low, unless the clocks were set back.
    ///
    /// Marks from the future are skipped: their clocks were ahead. So are marks with an earlier
    /// time than one before them: their clocks were behind (H55).
    pub fn older_than(&self, age_ms: u64, now_ms: u64) -> Position {
        let age_ms = self.pauses.wall_age_ms(age_ms, now_ms);
        let past = self.marks.iter().filter(|mark| !is_ahead(mark, now_ms));
        let old = past.take_while(|mark| mark.wall_ms <= now_ms.saturating_sub(age_ms));
        let latest = old.max_by_key(|mark| mark.wall_ms);
        latest.map_or(Position::FIRST, |mark| mark.end)
    }

    /// The highest mark with at least `bytes` appended since.
    fn position_before(&self, bytes: u64) -> Position {
        let newest = self.marks.last().map_or(0, |mark| mark.bytes);
        let after = self
            .marks
            .partition_point(|mark| newest.saturating_sub(mark.bytes) >= bytes);
        let before = after.checked_sub(1).map(|index| self.marks[index].end);
        before.unwrap_or(Position::FIRST)
    }

    /// First position that the policy keeps at the time `now_ms`. If the time is unknown
    /// ([`agreed_time`]), nothing is trimmed by age.
    ///
    /// [`agreed_time`]: milonga_client::agreed_time
    pub fn retained_from(&self, now_ms: Option<u64>) -> Position {
        let Retention { age_ms, bytes } = self.retention;
        let by_age = age_ms
            .zip(now_ms)
            .map(|(age, now)| self.older_than(age, now));
        let by_size = bytes.map(|bytes| self.position_before(bytes));
        by_age.max(by_size).unwrap_or(Position::FIRST)
    }

    fn add_mark(&mut self, mark: TimedEnd, ends_pause: bool) {
        // Clocks differ, and a task may write its mark late: a small step back is ignored.
        let is_newer = self.marks.last().is_none_or(|last| {
            let is_later = last.wall_ms < mark.wall_ms || is_ahead(last, mark.wall_ms);
            is_later && last.end <= mark.end && last.bytes <= mark.bytes
        });
        if !is_newer {
            return;
        }

        self.pauses.cut_at(mark.wall_ms);
        if let Some(last) = self.marks.last().filter(|_| ends_pause) {
            self.pauses.add(last.wall_ms, mark.wall_ms);
        }

        // The time reaches marks from the future without a step, so those were wrong.
        let last = self
            .marks
            .last()
            .filter(|last| !is_ahead(&mark, last.wall_ms));
        if let Some(last_ms) = last
            .map(|last| last.wall_ms)
            .filter(|it| *it < mark.wall_ms)
        {
            (self.marks).retain(|it| !is_ahead(it, last_ms) || is_ahead(it, mark.wall_ms));
        }

        self.marks.push(mark);
        if self.marks.len() > MARKS_MAX {
            for precision in [512, 256, 128, 64, 32] {
                if self.marks.len() > MARKS_THINNED {
                    self.marks = thin_out(&self.marks, mark, precision);
                }
            }
            // Only after thousands of steps of the clocks.
            let excess = self.marks.len().saturating_sub(MARKS_THINNED);
            self.marks.drain(..excess);
        }
    }
}

/// True if `mark` is later than `now_ms` by more than clocks differ: it or `now_ms` is wrong.
fn is_ahead(mark: &TimedEnd, now_ms: u64) -> bool {
    mark.wall_ms > now_ms.saturating_add(CLOCKS_APART_MAX.as_millis() as u64)
}

/// Removes marks whose neighbours are close, in time and in bytes: within a `precision`th of their
/// distance from `newest` (R11). Marks beside a step back of the clocks stay.
fn thin_out(marks: &[TimedEnd], newest: TimedEnd, precision: u64) -> Vec<TimedEnd> {
    let is_close =
        |from: u64, to: u64, last: u64| to.abs_diff(from) <= last.abs_diff(to) / precision;
    let mut kept: Vec<TimedEnd> = vec![];
    for next in marks {
        if let [.., before, middle] = kept[..]
            && (before.wall_ms..next.wall_ms).contains(&middle.wall_ms)
            && is_close(before.wall_ms, next.wall_ms, newest.wall_ms)
            && is_close(before.bytes, next.bytes, newest.bytes)
        {
            kept.pop();
        }
        kept.push(*next);
    }
    kept
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// This number of `marks` follows, then the policies of streams, then the pins.
    V1 {
        retention: Retention,
        every: SnapshotInterval,
        marks: u64,
    },
    /// The same, after the state of tiering. Written only once that is in use.
    V2 {
        retention: Retention,
        every: SnapshotInterval,
        marks: u64,
        tiers: Tiers,
    },
    /// The same, after the pauses. Written only once there was one.
    V3 {
        retention: Retention,
        every: SnapshotInterval,
        marks: u64,
        tiers: Tiers,
        pauses: Pauses,
    },
}

impl Object for RetentionState {
    const KIND: &'static str = "keeping";
    type Update = RetentionUpdate;
    type Outcome = ();

    fn apply(&mut self, position: Position, update: RetentionUpdate) {
        match update {
            RetentionUpdate::Retain(retention) => self.retention = retention,
            RetentionUpdate::Mark(mark) => self.add_mark(mark, false),
            RetentionUpdate::MarkAfterPause(mark) => self.add_mark(mark, true),
            RetentionUpdate::Pin(pin) => drop(self.pins.insert(position, pin)),
            RetentionUpdate::Unpin(name) => drop(self.pins.remove(&name)),
            RetentionUpdate::Snapshots(every) => self.every = every,
            RetentionUpdate::RetainStream { stream, retention } => {
                self.streams.retention.remove(&stream);
                self.streams
                    .retention
                    .extend(retention.map(|it| (stream, it)));
            }
            RetentionUpdate::Trim(trims) => {
                for trim in trims {
                    self.raise(position, trim);
                }
            }
            RetentionUpdate::Delete(trim) => {
                self.raise(position, trim);
                self.streams.delete(position, trim.stream);
                self.tiers.local.remove(&trim.stream);
            }
            RetentionUpdate::Forget(trims) => {
                for trim in trims {
                    self.streams.forget(trim);
                }
            }
            RetentionUpdate::KeepAll => {
                self.retention = Retention::default();
                let streams = std::mem::take(&mut self.streams).retention.into_keys();
                self.streams.retention = streams.map(|it| (it, self.retention)).collect();
            }
            RetentionUpdate::RetainLocally { stream, retention } => {
                self.tiers.local.remove(&stream);
                self.tiers.local.extend(retention.map(|it| (stream, it)));
            }
            RetentionUpdate::Offload { archive, offloads } => {
                for offload in &offloads {
                    self.offload(position, archive, offload);
                }
            }
            RetentionUpdate::CloseArchive(archive) => self.tiers.close(archive),
            RetentionUpdate::TakeOver { base, archive } => self.tiers.take_over(base, archive),
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        let (retention, every, marks) = (self.retention, self.every, self.marks.len() as u64);
        to.write(&if !self.pauses.is_empty() {
            SnapshotHead::V3 {
                retention,
                every,
                marks,
                tiers: self.tiers.clone(),
                pauses: self.pauses.clone(),
            }
        } else if self.tiers == Tiers::default() {
            SnapshotHead::V1 {
                retention,
                every,
                marks,
            }
        } else {
            SnapshotHead::V2 {
                retention,
                every,
                marks,
                tiers: self.tiers.clone(),
            }
        });
        self.marks.iter().for_each(|mark| to.write(mark));
        to.write(&self.streams);
        self.pins.iter().for_each(|pin| to.write(&pin));
    }

    fn is_named_by_position(update: &RetentionUpdate) -> bool {
        matches!(update, RetentionUpdate::Pin(_))
    }

    fn space(update: &RetentionUpdate) -> SpaceClass {
        if matches!(update, RetentionUpdate::Pin(_)) {
            SpaceClass::Essential
        } else {
            SpaceClass::Reserve
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let (retention, every, marks, tiers, pauses) = match from.read_required()? {
            SnapshotHead::V1 {
                retention,
                every,
                marks,
            } => (retention, every, marks, Tiers::default(), Pauses::default()),
            SnapshotHead::V2 {
                retention,
                every,
                marks,
                tiers,
            } => (retention, every, marks, tiers, Pauses::default()),
            SnapshotHead::V3 {
                retention,
                every,
                marks,
                tiers,
                pauses,
            } => (retention, every, marks, tiers, pauses),
        };
        Ok(Self {
            tiers,
            pauses,
            retention,
            every,
            marks: (0..marks)
                .map(|_| from.read_required())
                .collect::<Result<_, _>>()?,
            streams: from.read_required()?,
            pins: from.read_rest()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mark(wall_ms: u64, end: u64, bytes: u64) -> TimedEnd {
        let end = Position(end);
        TimedEnd {
            wall_ms,
            end,
            bytes,
        }
    }

    fn noted(marks: &[TimedEnd]) -> RetentionState {
        let mut state = RetentionState::default();
        for (position, mark) in (0..).map(Position).zip(marks) {
            state.apply(position, RetentionUpdate::Mark(*mark));
        }
        state
    }

    #[test]
    fn a_time_is_a_position_at_most_one_mark_too_low() {
        let state = noted(&[
            mark(100, 10, 0),
            mark(200, 20, 1_000),
            mark(150, 99, 0),
            mark(300, 30, 5_000),
        ]);
        let at = |wall_ms| state.older_than(0, wall_ms).0;
        assert_eq!(
            [at(99), at(100), at(199), at(200), at(9_999)],
            [0, 10, 10, 20, 30]
        );
    }

    #[test]
    fn records_beyond_any_limit_may_be_trimmed() {
        let mut state = noted(&[mark(100, 10, 0), mark(200, 20, 1_000), mark(300, 30, 5_000)]);
        assert_eq!(state.retained_from(Some(10_000)), Position::FIRST);
        for (age_ms, bytes, expected) in [
            (Some(150), None, 10),
            (Some(0), None, 30),
            (None, Some(4_000), 20),
            (None, Some(4_001), 10),
            (None, Some(9_000), 0),
            (Some(150), Some(4_000), 20),
        ] {
            state.apply(
                Position(9),
                RetentionUpdate::Retain(Retention { age_ms, bytes }),
            );
            assert_eq!(
                state.retained_from(Some(310)).0,
                expected,
                "{age_ms:?} {bytes:?}"
            );
        }
    }

    const DAY_MS: u64 = 24 * 3_600_000;

    /// R11. Regression: the oldest mark was at most three days old, so `--age 7d` trimmed nothing.
    #[test]
    fn limits_are_met_after_many_days_of_a_mark_every_ten_seconds() {
        const BURST: u64 = 10_000;
        let count = 12 * DAY_MS / 10_000;
        // The log grows by one position per mark, and by 1,000 bytes; for an hour, by far more.
        let bytes = |end: u64| 1_000 * end + 1_000_000_000 * end.saturating_sub(BURST).min(360);
        let marks = (1..=count).map(|end| mark(end * 10_000, end, bytes(end)));
        let state = noted(&marks.collect::<Vec<_>>());

        for age_ms in [DAY_MS / 24, DAY_MS, 7 * DAY_MS, 11 * DAY_MS] {
            let kept_ms = (count - state.older_than(age_ms, 12 * DAY_MS).0) * 10_000;
            assert!(
                (age_ms..age_ms + age_ms / 50).contains(&kept_ms),
                "{age_ms}: {kept_ms}"
            );
        }
        for limit in [1 << 20, 50 << 20, 100 << 30] {
            let kept = bytes(count) - bytes(state.position_before(limit).0);
            assert!(
                (limit..limit + limit / 50).contains(&kept),
                "{limit}: {kept}"
            );
        }
    }

    /// H55. Regression: machines that started with an old date made all records look old.
    #[test]
    fn marks_of_clocks_that_were_behind_make_nothing_older() {
        let on_day = |day, end| mark(day * DAY_MS, end, end);
        let state = noted(&[
            on_day(90, 10),
            on_day(99, 20),
            on_day(50, 30),
            on_day(51, 40),
        ]);
        let week_old_on = |day| state.older_than(7 * DAY_MS, day * DAY_MS).0;

        assert_eq!(week_old_on(51), 0);
        assert_eq!(week_old_on(57), 30, "the clocks stay as they are");
        assert_eq!(week_old_on(100), 10, "the clocks were corrected");
        assert_eq!(week_old_on(106), 20, "also after a week without a mark");
    }

    /// R11. Found by review: when its time had come, nothing was trimmed for a whole age.
    #[test]
    fn a_mark_of_clocks_that_were_ahead_holds_nothing_up_later() {
        let mut marks = vec![mark(0, 1, 0), mark(600_000, 2, 0)];
        marks.extend((1..90).map(|step| mark(step * 10_000, 2 + step, 0)));

        assert_eq!(noted(&marks).older_than(400_000, 900_000), Position(52));
    }

    #[test]
    fn marks_of_clocks_that_keep_stepping_are_bounded() {
        let marks = (0..10_000).map(|end| mark(end % 2 * DAY_MS, end, end));
        assert!(noted(&marks.collect::<Vec<_>>()).marks.len() <= MARKS_MAX);
    }

    /// A forged snapshot may hold such marks.
    #[test]
    fn marks_with_falling_bytes_do_not_overflow() {
        let marks = [mark(1, 1, 9), mark(2, 2, 5), mark(3, 3, 1)];
        assert_eq!(thin_out(&marks, mark(DAY_MS, 4, 1), 32), marks);
    }

    proptest! {
        /// With any number of marks, the state stays small and ordered, and survives a snapshot.
        #[test]
        fn marks_thin_out_and_stay_in_order(steps in prop::collection::vec((0_u64..3, 0_u64..3), 0..9_000)) {
            let mut state = RetentionState::default();
            let (mut wall_ms, mut end) = (0, 0);
            for (time, growth) in steps {
                wall_ms += time;
                end += growth;
                state.apply(Position(0), RetentionUpdate::Mark(mark(wall_ms, end, end)));
            }
            prop_assert!(state.marks.len() <= MARKS_MAX);
            prop_assert!(state.marks.windows(2).all(|pair| pair[0].wall_ms < pair[1].wall_ms && pair[0].end <= pair[1].end));
            let mut image = ImageWriter::default();
            state.snapshot(&mut image);
            let mut image = ImageReader::new(image.finish().0);
            prop_assert_eq!(RetentionState::restore(&mut image).unwrap(), state);
        }
    }
}
