//! The part of the retention state that says which records only the archive has. Pure (O1).
//!
//! An offload point belongs to one archive. So a mirror or a restored log, which copies this state
//! together with all records, drops none of them for it, unless that is its base archive.
//!
//! - TIER-4 An archive is closed only while it has no offloaded record, and takes none after that.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::{ArchiveSettings, Identity, Position, Span, StreamId, Term};
use serde::{Deserialize, Serialize};

use super::Retention;

/// Neighbouring steps are joined while they have at most this fraction of a stream's offloaded
/// bytes. A stream thus has at most twice as many, and exceeds a limit of size by that fraction.
const STEPS: u64 = 16;

/// An archive, from one `archive enable` to the next `archive disable`.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct ArchiveUse {
    identity: Identity,
    enabled_after: Term,
}

impl ArchiveUse {
    /// That of `settings`, if records may be offloaded to it.
    pub fn of(settings: &ArchiveSettings) -> Option<Self> {
        Some(Self {
            identity: settings.tier()?,
            enabled_after: settings.enabled_after,
        })
    }

    /// The identity of the archive, which stays if its place is enabled again.
    pub fn identity(self) -> Identity {
        self.identity
    }
}

/// Records of one stream that an archiver has just read from the archive.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Offload {
    /// The stream.
    pub stream: StreamId,
    /// The stream whose local retention releases them: this one, or that of its folder.
    pub owner: StreamId,
    /// From its last offload point or its trim point, to its new offload point.
    pub span: Span,
    /// A trim point that only the units or the archive know. It counts for its first offload.
    pub trimmed: Position,
    /// The number of its records there.
    pub records: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// The records of one stream that the units may drop, and that are not trimmed.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct OffloadedRecords {
    start: Position,
    /// Ascending. A trim within a step leaves its counts as they are.
    steps: Vec<OffloadStep>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
struct OffloadStep {
    end: Position,
    records: u64,
    bytes: u64,
}

impl OffloadedRecords {
    /// From the stream's trim point to its offload point.
    pub fn span(&self) -> Span {
        Span::new(
            self.start,
            self.steps.last().map_or(self.start, |it| it.end),
        )
    }

    /// Their number. After a trim, it may count a few trimmed ones.
    pub fn records(&self) -> u64 {
        let all = self.steps.iter().map(|it| it.records);
        all.fold(0, u64::saturating_add)
    }

    /// Their bytes, counted in the same way.
    pub fn bytes(&self) -> u64 {
        let all = self.steps.iter().map(|it| it.bytes);
        all.fold(0, u64::saturating_add)
    }

    /// The bytes of which it is certain that none is trimmed.
    pub fn bytes_min(&self) -> u64 {
        let is_whole = self.start == Position::FIRST;
        let whole = self.steps.iter().skip(usize::from(!is_whole));
        whole.map(|it| it.bytes).fold(0, u64::saturating_add)
    }

    /// A position from which they have at least `bytes`, and little more; or else their start.
    pub(super) fn start_of_last(&self, bytes: u64) -> Position {
        let mut later = 0_u64;
        for step in self.steps.iter().rev() {
            if later >= bytes {
                return step.end;
            }
            later = later.saturating_add(step.bytes);
        }
        self.start
    }

    fn push(&mut self, step: OffloadStep) {
        self.steps.push(step);

        let bytes_max = self.bytes() / STEPS;
        self.steps.dedup_by(|later, earlier| {
            let bytes = earlier.bytes.saturating_add(later.bytes);
            if bytes <= bytes_max {
                *earlier = OffloadStep {
                    end: later.end,
                    records: earlier.records.saturating_add(later.records),
                    bytes,
                };
            }
            bytes <= bytes_max
        });
    }

    fn trim(&mut self, to: Position) {
        self.start = self.start.max(to);
        self.steps.retain(|it| it.end > to);
    }
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct Tiers {
    /// The amount of each stream that the units keep.
    pub(super) local: BTreeMap<StreamId, Retention>,
    offloaded: BTreeMap<Identity, BTreeMap<StreamId, OffloadedRecords>>,
    closed: BTreeSet<ArchiveUse>,
}

impl Tiers {
    pub(super) fn offloaded(&self, archive: Identity) -> &BTreeMap<StreamId, OffloadedRecords> {
        static NONE: BTreeMap<StreamId, OffloadedRecords> = BTreeMap::new();
        self.offloaded.get(&archive).unwrap_or(&NONE)
    }

    /// True if `offload` may take place in `archive`, and no other has come before it.
    pub(super) fn admits(&self, archive: ArchiveUse, offload: &Offload) -> bool {
        let before = self.offloaded(archive.identity).get(&offload.stream);
        !self.closed.contains(&archive)
            && self.local.contains_key(&offload.owner)
            // AUTH-42: no writer can make the units drop the users.
            && !offload.stream.is_secret()
            && before.is_none_or(|it| it.span().end <= offload.span.start)
    }

    /// Adds an admitted `offload` of a stream that is `trimmed` this far.
    pub(super) fn add(&mut self, archive: ArchiveUse, offload: &Offload, trimmed: Position) {
        if offload.span.end <= trimmed {
            return;
        }

        let streams = self.offloaded.entry(archive.identity).or_default();
        let records = streams.entry(offload.stream).or_default();
        records.start = records.start.max(trimmed);
        records.push(OffloadStep {
            end: offload.span.end,
            records: offload.records,
            bytes: offload.bytes,
        });
    }

    pub(super) fn trim(&mut self, stream: StreamId, to: Position) {
        self.offloaded.retain(|_, streams| {
            if let Some(records) = streams.get_mut(&stream) {
                records.trim(to);
                if records.steps.is_empty() {
                    streams.remove(&stream);
                }
            }
            !streams.is_empty()
        });
    }

    /// A repeated update changes nothing, also after further offloads to `archive`.
    pub(super) fn take_over(&mut self, base: Identity, archive: ArchiveUse) {
        if self.closed.contains(&archive) {
            return;
        }
        for (stream, records) in self.offloaded(base).clone() {
            let own = self.offloaded.entry(archive.identity).or_default();
            own.entry(stream).or_insert(records);
        }
    }

    /// TIER-4.
    pub(super) fn close(&mut self, archive: ArchiveUse) {
        if self.offloaded(archive.identity).is_empty() {
            self.closed.insert(archive);
        }
    }

    pub(super) fn is_closed(&self, archive: ArchiveUse) -> bool {
        self.closed.contains(&archive)
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::StreamTrim;

    use super::*;
    use crate::Object;
    use crate::image::{ImageReader, ImageWriter};
    use crate::retention::{RetentionState, RetentionUpdate};

    const STREAM: StreamId = StreamId([1; 16]);
    const ARCHIVE: ArchiveUse = ArchiveUse {
        identity: Identity([1; 16]),
        enabled_after: Term(1),
    };
    const NOW: Position = Position(1 << 40);

    fn tiered() -> RetentionState {
        let mut state = RetentionState::default();
        retain_locally(&mut state, Some(Retention::default()));
        state
    }

    fn retain_locally(state: &mut RetentionState, retention: Option<Retention>) {
        let stream = STREAM;
        state.apply(NOW, RetentionUpdate::RetainLocally { stream, retention });
    }

    /// Offloads a record of ten bytes for each position.
    fn offload(state: &mut RetentionState, archive: ArchiveUse, start: u64, end: u64) {
        let offloads = vec![Offload {
            stream: STREAM,
            owner: STREAM,
            span: Span::new(Position(start), Position(end)),
            trimmed: Position::FIRST,
            records: end - start,
            bytes: 10 * (end - start),
        }];
        state.apply(NOW, RetentionUpdate::Offload { archive, offloads });
    }

    fn trim(state: &mut RetentionState, to: u64) {
        let (stream, to) = (STREAM, Position(to));
        state.apply(NOW, RetentionUpdate::Trim(vec![StreamTrim { stream, to }]));
    }

    /// The trim point, the offload point, and the records between them.
    fn points(state: &RetentionState) -> Option<[u64; 3]> {
        let found = state.offloaded(ARCHIVE.identity).get(&STREAM)?;
        Some([found.span().start.0, found.span().end.0, found.records()])
    }

    #[test]
    fn the_offloads_of_two_archivers_count_each_record_once() {
        let mut state = tiered();

        for (start, end) in [(0, 10), (0, 12), (10, 20), (0, 5)] {
            offload(&mut state, ARCHIVE, start, end);
        }

        assert_eq!(points(&state), Some([0, 20, 20]));
        assert!(state.offloaded(Identity([2; 16])).is_empty());
    }

    #[test]
    fn trims_take_offloaded_records_and_no_late_offload_brings_them_back() {
        let mut state = tiered();
        offload(&mut state, ARCHIVE, 0, 10);
        offload(&mut state, ARCHIVE, 10, 20);

        trim(&mut state, 10);
        assert_eq!(points(&state), Some([10, 20, 10]));

        trim(&mut state, 25);
        offload(&mut state, ARCHIVE, 20, 25);
        assert_eq!(points(&state), None);

        offload(&mut state, ARCHIVE, 20, 30);
        assert_eq!(points(&state).unwrap()[..2], [25, 30]);
    }

    /// TIER-3. Found by review: the gap counted as a trim, of all that lay below it.
    #[test]
    fn an_offload_whose_record_was_declared_lost_deletes_nothing() {
        let mut state = tiered();
        offload(&mut state, ARCHIVE, 5, 10);

        offload(&mut state, ARCHIVE, 15, 20);

        assert_eq!(points(&state), Some([0, 20, 10]));
    }

    #[test]
    fn nothing_is_offloaded_after_the_local_retention_was_removed() {
        let mut state = tiered();
        retain_locally(&mut state, None);

        offload(&mut state, ARCHIVE, 0, 10);

        assert_eq!(points(&state), None);
    }

    /// TIER-4.
    #[test]
    fn an_archive_is_closed_only_without_offloaded_records_and_then_takes_none() {
        let mut state = tiered();
        offload(&mut state, ARCHIVE, 0, 10);
        state.apply(NOW, RetentionUpdate::CloseArchive(ARCHIVE));
        assert!(!state.is_closed(ARCHIVE));

        trim(&mut state, 10);
        state.apply(NOW, RetentionUpdate::CloseArchive(ARCHIVE));
        offload(&mut state, ARCHIVE, 10, 20);
        assert_eq!((state.is_closed(ARCHIVE), points(&state)), (true, None));

        let enabled_again = ArchiveUse {
            enabled_after: Term(2),
            ..ARCHIVE
        };
        offload(&mut state, enabled_again, 10, 20);
        assert_eq!(points(&state), Some([10, 20, 10]));
    }

    /// TIER-9, TIER-4.
    #[test]
    fn an_open_archive_takes_over_from_a_base_and_a_late_repetition_changes_nothing() {
        let base = ArchiveUse {
            identity: Identity([2; 16]),
            ..ARCHIVE
        };
        let take_over = RetentionUpdate::TakeOver {
            base: base.identity,
            archive: ARCHIVE,
        };
        let mut state = tiered();
        offload(&mut state, base, 0, 10);

        let mut closed = state.clone();
        closed.apply(NOW, RetentionUpdate::CloseArchive(ARCHIVE));
        closed.apply(NOW, take_over.clone());
        state.apply(NOW, take_over.clone());
        offload(&mut state, ARCHIVE, 10, 20);
        state.apply(NOW, take_over);

        assert_eq!(points(&closed), None);
        assert_eq!(points(&state), Some([0, 20, 20]));
    }

    #[test]
    fn a_limit_of_size_is_met_by_a_few_steps_that_survive_a_snapshot() {
        let mut state = tiered();
        (0..10_000).for_each(|at| offload(&mut state, ARCHIVE, at, at + 1));

        let mut image = ImageWriter::default();
        state.snapshot(&mut image);
        let restored = RetentionState::restore(&mut ImageReader::new(image.finish().0)).unwrap();

        assert_eq!(restored, state);
        let offloaded = &state.offloaded(ARCHIVE.identity)[&STREAM];
        assert!(offloaded.steps.len() as u64 <= 2 * STEPS);
        for limit in [0, 1, 30_000, 90_000] {
            let kept = 10 * (10_000 - offloaded.start_of_last(limit).0);
            assert!((limit..=limit + 100_000 / STEPS).contains(&kept), "{kept}");
        }
        assert_eq!(offloaded.start_of_last(100_001), Position(0));
    }
}
