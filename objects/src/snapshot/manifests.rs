//! The manifests of an object: which are valid, and the trims that they allow. Pure.
//!
//! Writers of snapshots do not exclude each other. One may be slow, or reuse parts that the
//! snapshot of another has released meanwhile. The order of the manifests decides.
//!
//! - SNAP-1 A manifest is valid if neither its `as_of` nor its lowest part lies below that of any
//!   earlier one. So no trim that an earlier one allows deletes anything of it.
//! - SNAP-2 Only valid manifests allow trims, and the stream of manifests is trimmed only to a
//!   valid one. So a trim never changes the validity of the others.

use std::collections::BTreeMap;

use milonga_wire::{Position, StreamTrim};

use super::{parts_stream_of, stream_of};
use crate::codec::{ROLL_BACK_WINDOW, SnapshotManifest};
use crate::error::PlayError;

/// The manifests of an object from some position on.
#[derive(Clone, Debug, Default)]
pub(crate) struct ManifestList {
    /// Manifests below this position were not read.
    pub(crate) from: Position,
    /// All readable ones by position, also void ones and those of roll-backs.
    pub(crate) all: BTreeMap<Position, SnapshotManifest>,
    /// The first position that may hold another one, but that is withheld, or no unit can read.
    pub(crate) unreadable: Option<Position>,
    /// True if that position is withheld.
    pub(crate) is_withheld: bool,
}

/// The trims of an object's three streams that one of its snapshots allows.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct SnapshotTrims {
    /// Position of that snapshot's manifest.
    pub(crate) manifest: Position,
    pub(crate) updates: StreamTrim,
    /// The trim of the manifests. It must not be lowered to an arbitrary position (SNAP-2).
    pub(crate) manifests: StreamTrim,
    pub(crate) parts: StreamTrim,
}

/// The lowest `as_of` and the lowest part that a valid manifest may have (SNAP-1).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ManifestFloor {
    pub(crate) as_of: Position,
    pub(crate) parts: Position,
}

impl ManifestFloor {
    fn of((position, manifest): (Position, &SnapshotManifest)) -> Self {
        Self {
            as_of: manifest.as_of,
            parts: manifest.lowest_part().unwrap_or(position),
        }
    }

    fn raised_to(self, other: Self) -> Self {
        Self {
            as_of: self.as_of.max(other.as_of),
            parts: self.parts.max(other.parts),
        }
    }

    fn admits(self, manifest: &SnapshotManifest) -> bool {
        let has_its_parts = manifest.chunks.iter().all(|part| *part >= self.parts);
        has_its_parts && manifest.as_of >= self.as_of
    }
}

impl ManifestList {
    /// The reason why the list may lack a manifest.
    pub(crate) fn gap(&self) -> Option<PlayError> {
        let position = self.unreadable?;
        Some(if self.is_withheld {
            PlayError::Withheld(position)
        } else {
            PlayError::Lost(position)
        })
    }

    /// The manifests from which the object can start, as long as their records exist.
    pub(super) fn starts(&self) -> impl Iterator<Item = (Position, &SnapshotManifest)> {
        let all = self.all.iter().map(|(position, it)| (*position, it));
        all.filter(|(_, it)| !it.is_past)
    }

    /// The valid manifests, oldest first, unless an unreadable one makes them void.
    pub(crate) fn valid(&self) -> impl Iterator<Item = (Position, &SnapshotManifest)> {
        let mut floor = ManifestFloor::default();
        self.starts().filter(move |(position, manifest)| {
            let is_valid = floor.admits(manifest) && self.can_judge(manifest);
            floor = floor.raised_to(ManifestFloor::of((*position, manifest)));
            is_valid
        })
    }

    /// True if the writer of `manifest` has checked it against all manifests before this list.
    fn can_judge(&self, manifest: &SnapshotManifest) -> bool {
        manifest.checked_below >= self.from
    }

    /// The newest valid manifest.
    pub(crate) fn newest(&self) -> Option<(Position, &SnapshotManifest)> {
        self.valid().last()
    }

    /// The floor for the next manifest.
    pub(crate) fn floor(&self) -> ManifestFloor {
        let floors = self.starts().map(ManifestFloor::of);
        floors.fold(ManifestFloor::default(), ManifestFloor::raised_to)
    }

    /// The position below which no manifest makes `next` void.
    pub(super) fn checked_below(&self, next: &SnapshotManifest) -> Position {
        let is_known = self.unreadable.is_none() && self.floor().admits(next);
        let last = self.all.keys().next_back().filter(|_| is_known);
        last.map_or(Position::FIRST, |last| last.next())
    }

    /// The trims after which the object can still be replayed to every position from `keep_from`
    /// on; `None` if no snapshot allows any. The list must be a complete one.
    pub(crate) fn trims(&self, keep_from: Position) -> Option<SnapshotTrims> {
        assert_eq!(self.from, Position::FIRST, "R3: a roll-back may be missing");
        // R9: the unreadable one may make later ones void, or belong to a roll-back.
        let is_certain = |position| self.unreadable.is_none_or(|gap| position < gap);
        let is_usable = |(position, it): &(Position, &SnapshotManifest)| {
            is_certain(*position) && it.as_of <= keep_from
        };
        let (position, start) = self.valid().filter(is_usable).last()?;

        let mut updates = start.lowest_update();
        let mut parts = ManifestFloor::of((position, start)).parts;
        let mut first_needed = position;
        // R3.
        for (at, past) in &self.all {
            if past.is_past && start.as_of <= at.plus(ROLL_BACK_WINDOW) {
                updates = updates.min(past.refers_to.unwrap_or(updates));
                parts = parts.min(past.lowest_part().unwrap_or(parts));
                first_needed = first_needed.min(*at);
            }
        }

        let valid = self.valid().map(|(position, _)| position);
        let manifests = valid.take_while(|it| *it <= first_needed).last();
        let object = &start.object;
        let trim = |stream, to| StreamTrim { stream, to };
        Some(SnapshotTrims {
            manifest: position,
            updates: trim(object.stream, updates),
            manifests: trim(stream_of(object), manifests.unwrap_or(Position::FIRST)),
            parts: trim(parts_stream_of(object), parts),
        })
    }

    /// True if no trim deletes anything of the roll-back's snapshot at `position`. A trimmer that
    /// knows a later manifest knows this one, too, so only the earlier ones count.
    pub(crate) fn keeps_past(&self, position: Position) -> bool {
        let Some(past) = self.all.get(&position) else {
            return false;
        };
        let mut earlier = self.valid().take_while(|(at, _)| *at < position);
        earlier.all(|(at, start)| {
            let parts = ManifestFloor::of((at, start)).parts;
            past.lowest_part().is_none_or(|lowest| lowest >= parts)
                && past.refers_to.is_none_or(|it| it >= start.lowest_update())
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use milonga_wire::StreamId;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::codec::ObjectId;

    const NOTHING: Position = Position(u64::MAX);

    fn manifest(as_of: u64, parts: &[u64]) -> SnapshotManifest {
        SnapshotManifest {
            object: ObjectId {
                stream: StreamId([1; 16]),
                kind: "k".to_owned(),
            },
            as_of: Position(as_of),
            checked_below: Position::FIRST,
            chunks: parts.iter().copied().map(Position).collect(),
            inline: Bytes::new(),
            bytes: 0,
            crc: 0,
            is_past: false,
            refers_to: None,
        }
    }

    fn past(part: u64, refers_to: u64) -> SnapshotManifest {
        SnapshotManifest {
            is_past: true,
            refers_to: Some(Position(refers_to)),
            ..manifest(0, &[part])
        }
    }

    fn list<const N: usize>(all: [(u64, SnapshotManifest); N]) -> ManifestList {
        ManifestList {
            all: all.map(|(at, it)| (Position(at), it)).into(),
            ..ManifestList::default()
        }
    }

    /// The trim points of updates, parts and manifests.
    fn points(list: &ManifestList, keep_from: Position) -> Option<[u64; 3]> {
        let trims = list.trims(keep_from)?;
        Some([trims.updates, trims.parts, trims.manifests].map(|it| it.to.0))
    }

    /// SNAP-1: the third writer was slow, and the fourth reused a part that the second released.
    #[test]
    fn a_manifest_below_an_earlier_one_allows_no_trim() {
        let list = list([
            (12, manifest(10, &[11])),
            (22, manifest(20, &[21])),
            (32, manifest(15, &[31])),
            (42, manifest(40, &[41, 11])),
        ]);

        assert_eq!(points(&list, NOTHING), Some([20, 21, 22]));
        assert_eq!(points(&list, Position(19)), Some([10, 11, 12]));
        assert_eq!(points(&list, Position(9)), None);
    }

    /// R9.
    #[test]
    fn manifests_behind_an_unreadable_one_allow_no_trim() {
        let mut list = list([(12, manifest(10, &[])), (32, manifest(30, &[]))]);
        list.unreadable = Some(Position(22));

        assert_eq!(points(&list, NOTHING), Some([10, 12, 12]));
        assert_eq!(list.checked_below(&manifest(40, &[])), Position::FIRST);
    }

    /// R3.
    #[test]
    fn a_roll_back_keeps_its_records_until_no_reset_can_name_it() {
        let late = 23 + ROLL_BACK_WINDOW;
        let list = list([
            (12, manifest(10, &[11])),
            (22, past(21, 20)),
            (32, manifest(30, &[31])),
            (late + 1, manifest(late, &[])),
        ]);

        assert!(list.keeps_past(Position(22)));
        assert_eq!(points(&list, Position(30)), Some([20, 21, 12]));
        assert_eq!(points(&list, NOTHING), Some([late, late + 1, late + 1]));
    }

    #[test]
    fn a_roll_back_that_a_snapshot_has_overtaken_is_not_kept() {
        for past in [past(10, 10), past(13, 9)] {
            let list = list([(12, manifest(10, &[11])), (22, past)]);
            assert!(!list.keeps_past(Position(22)));
        }
    }

    proptest! {
        /// SNAP-1, SNAP-2, for writers that have seen any prefix of the manifests.
        #[test]
        fn no_trim_hurts_a_valid_manifest_and_all_readers_agree(
            writers in vec((0_u64..6, vec(0_u64..6, 0..3), 0_u64..3), 1..8),
        ) {
            let mut whole = ManifestList::default();
            let mut trimmed = [0; 3];
            for (position, (as_of, parts, missed)) in (10..).zip(writers) {
                let mut seen = whole.clone();
                seen.all.retain(|at, _| at.0 < position - missed);
                let mut next = manifest(as_of, &parts);
                next.checked_below = seen.checked_below(&next);
                whole.all.insert(Position(position), next);

                let now = points(&whole, NOTHING).unwrap();
                prop_assert!(now.iter().zip(trimmed).all(|(now, before)| *now >= before));
                let mut rest = whole.clone();
                rest.all.retain(|at, _| at.0 >= trimmed[2]);
                prop_assert_eq!(points(&rest, NOTHING), Some(now));
                trimmed = now;
                for from in (10..=position).map(Position) {
                    let all = whole.all.clone().split_off(&from);
                    let recent = ManifestList { from, all, ..ManifestList::default() };
                    prop_assert!(recent.valid().all(|it| whole.valid().any(|valid| valid == it)));
                }
            }
        }
    }
}
