//! Compares the records of each stream, as a scan finds them, with their backpointers and with the
//! units' indexes. Pure.
//!
//! For each stream the scan keeps the last K records, and per unit their number and a checksum of
//! their positions. Memory use thus depends on the number of streams, not on the length of the log.
//! If a unit's index has another checksum, a second scan keeps the positions of that stream one by
//! one.
//!
//! Source: Tango (SOSP '13), "Streaming CORFU".

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::limits::{BACKPOINTERS, STREAMS_MAX};
use milonga_wire::{Backpointers, Position, StreamId, StreamLink};

use super::compare::VerificationResult;
use crate::trim::table::TrimTable;

/// The number and a checksum of some positions, in any order.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct PositionSum {
    count: u64,
    mixed: u64,
}

impl PositionSum {
    /// Adds one position.
    pub fn add(&mut self, position: Position) {
        // The finalizer of splitmix64: neighbouring positions do not cancel each other out.
        let mut mixed = position.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.count += 1;
        self.mixed = self.mixed.wrapping_add(mixed ^ (mixed >> 31));
    }
}

/// The scan's state for one stream.
#[derive(Clone, Debug, Default)]
struct StreamTrail {
    /// The last records, oldest first.
    last: Vec<Position>,
    /// The positions on each unit, by unit number.
    units: BTreeMap<u16, PositionSum>,
}

/// The scan's state for all streams. Positions are added in order.
#[derive(Clone, Debug, Default)]
pub struct StreamTrails {
    met: BTreeMap<StreamId, StreamTrail>,
    /// Set if streams beyond the limit were left out.
    is_partial: bool,
    /// The positions of doubted streams on each unit, one by one.
    exact: BTreeMap<(StreamId, u16), BTreeSet<Position>>,
    doubted: BTreeSet<StreamId>,
    trims: TrimTable,
}

impl StreamTrails {
    /// Leaves out each stream's records below its trim point in `trims`, which an index need not
    /// list. Keeps the positions of `doubted` streams one by one.
    pub fn new(trims: TrimTable, doubted: BTreeSet<StreamId>) -> Self {
        Self {
            doubted,
            trims,
            ..Self::default()
        }
    }

    /// The trim points from which on streams are compared.
    pub fn trims(&self) -> &TrimTable {
        &self.trims
    }

    /// Adds a record with `links` that `units` hold, and reports a missing backpointer.
    pub fn note(
        &mut self,
        position: Position,
        links: &[StreamLink],
        units: impl Iterator<Item = u16> + Clone,
        findings: &mut VerificationResult,
    ) {
        for link in links {
            if position < self.trims.point_of(link.stream) {
                continue;
            }
            let is_new = !self.met.contains_key(&link.stream);
            if is_new && self.met.len() >= STREAMS_MAX as usize {
                self.is_partial = true;
                continue;
            }

            let trail = self.met.entry(link.stream).or_default();
            if let Some(missing) = missing(&link.backpointers, &trail.last) {
                let text = format!(
                    "the record at {position} of stream {} does not name the one at {missing} before it",
                    link.stream
                );
                findings.violate("stream", position, String::new(), text);
            }

            if trail.last.len() == BACKPOINTERS {
                trail.last.remove(0);
            }
            trail.last.push(position);
            for unit in units.clone() {
                trail.units.entry(unit).or_default().add(position);
                if self.doubted.contains(&link.stream) {
                    let exact = self.exact.entry((link.stream, unit)).or_default();
                    exact.insert(position);
                }
            }
        }
    }

    /// All streams found.
    pub fn streams(&self) -> impl Iterator<Item = StreamId> + '_ {
        self.met.keys().copied()
    }

    /// The number of streams found.
    pub fn len(&self) -> usize {
        self.met.len()
    }

    /// Checks whether no stream was found.
    pub fn is_empty(&self) -> bool {
        self.met.is_empty()
    }

    /// Checks whether some streams were left out.
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// The positions of `stream` found on `unit`.
    pub fn sum(&self, stream: StreamId, unit: u16) -> PositionSum {
        let trail = self.met.get(&stream);
        let sum = trail.and_then(|trail| trail.units.get(&unit));
        sum.copied().unwrap_or_default()
    }

    /// The positions of a doubted `stream` found on `unit`, one by one.
    pub fn exact(&self, stream: StreamId, unit: u16) -> BTreeSet<Position> {
        let exact = self.exact.get(&(stream, unit));
        exact.cloned().unwrap_or_default()
    }
}

/// The newest position of `last` that `before` should name, but does not.
fn missing(before: &Backpointers, last: &[Position]) -> Option<Position> {
    let Backpointers::Known(before) = before else {
        return None;
    };
    let reaches = match before.iter().min() {
        Some(oldest) if before.len() >= BACKPOINTERS => *oldest,
        Some(_) | None => Position::FIRST,
    };
    let mut expected = last.iter().rev().take_while(|at| **at >= reaches);
    expected.find(|at| !before.contains(at)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(before: Backpointers) -> Vec<StreamLink> {
        vec![StreamLink {
            stream: StreamId([1; 16]),
            backpointers: before,
        }]
    }

    fn known(positions: &[u64]) -> Backpointers {
        Backpointers::Known(positions.iter().map(|at| Position(*at)).collect())
    }

    fn violations(records: &[(u64, Backpointers)]) -> u64 {
        let mut trails = StreamTrails::default();
        let mut findings = VerificationResult::default();
        for (position, before) in records {
            let links = link(before.clone());
            trails.note(Position(*position), &links, [0].into_iter(), &mut findings);
        }
        findings.violations_total
    }

    /// 8.1, 8.2, H39: a scan and a walk along the backpointers find the same records. An unknown
    /// past, junk in between and trimmed records are no violations.
    #[test]
    fn a_record_that_no_backpointer_leads_to_is_found() {
        let whole = [
            (3, known(&[])),
            (5, known(&[3])),
            (6, known(&[5, 3])),
            (9, known(&[7, 6, 5, 3])),
            (11, known(&[9, 8, 7, 6])),
        ];
        assert_eq!(violations(&whole), 0);
        assert_eq!(violations(&whole[2..]), 0, "trimmed before");
        let mut unknown = whole.clone();
        unknown[3].1 = Backpointers::Unknown;
        assert_eq!(violations(&unknown), 0);
        let mut forgot = whole.clone();
        forgot[2].1 = known(&[3]);
        assert_eq!(violations(&forgot), 1);
        forgot = whole.clone();
        forgot[4].1 = known(&[]);
        assert_eq!(violations(&forgot), 1);
        forgot[4].1 = known(&[8, 7, 6, 5]);
        assert_eq!(violations(&forgot), 1);
    }

    #[test]
    fn sums_tell_sets_of_positions_apart() {
        let sum = |positions: &[u64]| {
            let mut sum = PositionSum::default();
            positions.iter().for_each(|at| sum.add(Position(*at)));
            sum
        };
        assert_eq!(sum(&[1, 2, 9]), sum(&[9, 1, 2]));
        assert_ne!(sum(&[1, 2, 9]), sum(&[1, 3, 8]));
        assert_ne!(sum(&[0]), sum(&[]));
    }
}
