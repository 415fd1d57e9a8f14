//! Progress of each log unit, as the unit reported it. A unit's own directory cannot prove it: it
//! may be an older copy.
//!
//! - A6 The reported batch number of a unit never falls, and only the unit itself reports it.

use std::collections::BTreeMap;

use milonga_wire::limits::SERVERS_MAX;
use milonga_wire::{Identity, ServerName, UnitProgress};
use serde::{Deserialize, Serialize};

/// Remembered units: all that a cluster may have, and some removed ones.
const UNITS_MAX: usize = 4 * SERVERS_MAX;

/// Reported progress, by identity.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ProgressTable(BTreeMap<Identity, (ServerName, UnitProgress)>);

impl ProgressTable {
    /// The progress of `unit`, if reported.
    pub fn of(&self, unit: Identity) -> Option<UnitProgress> {
        self.0.get(&unit).map(|(_, progress)| *progress)
    }

    /// Records what the unit `by` reports of itself; true if that is new. Other units' entries are
    /// not changed (A6).
    pub fn note(&mut self, by: &ServerName, report: UnitProgress) -> bool {
        if self.0.len() >= UNITS_MAX && !self.0.contains_key(&report.unit) {
            // Identities are free to invent, so a name's next identity replaces its last.
            let own = self.0.iter().find(|(_, (name, _))| name == by);
            let Some(own) = own.map(|(unit, _)| *unit) else {
                return false;
            };
            self.0.remove(&own);
        }

        let (name, known) = self.0.entry(report.unit).or_insert_with(|| {
            let nothing = UnitProgress { batch: 0, ..report };
            (by.clone(), nothing)
        });
        if name != by || report.batch < known.batch || report == *known {
            return false;
        }
        *known = report;
        true
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::Position;

    use super::*;

    fn report(unit: u8, batch: u64, end: u64) -> UnitProgress {
        UnitProgress {
            unit: Identity([unit; 16]),
            batch,
            end: Position(end),
        }
    }

    /// A6.
    #[test]
    fn progress_never_falls_and_is_reported_by_the_unit_itself() {
        let owner = "u-1".parse().unwrap();
        let other = "u-2".parse().unwrap();
        let mut table = ProgressTable::default();
        assert!(table.note(&owner, report(1, 7, 20)));
        assert!(!table.note(&owner, report(1, 5, 30)), "a late report");
        assert!(!table.note(&other, report(1, 9, 90)), "of another unit");
        assert!(table.note(&other, report(2, 1, 1)));
        assert!(table.note(&owner, report(1, 7, 19)), "more exactly");
        assert_eq!(table.of(Identity([1; 16])), Some(report(1, 7, 19)));
        assert_eq!(table.of(Identity([3; 16])), None);
    }

    /// Identities are free to invent; certificates bound the number of reporters.
    #[test]
    fn the_table_is_bounded() {
        let by = "u-1".parse().unwrap();
        let mut table = ProgressTable::default();
        for number in 0..=UNITS_MAX as u64 {
            let mut unit = [0; 16];
            unit[..8].copy_from_slice(&number.to_le_bytes());
            let report = UnitProgress {
                unit: Identity(unit),
                ..report(0, 1, 1)
            };
            assert!(table.note(&by, report));
        }
        assert!(table.0.len() <= UNITS_MAX);
    }
}
