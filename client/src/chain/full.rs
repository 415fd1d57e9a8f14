//! Units with a full disk.
//!
//! A full head refuses a record before any unit has it. A full unit below it gets the record when
//! the head has it already. It uses its reserve and says so, or refuses once that is used up, which
//! leaves the outcome unknown.
//!
//! After either answer the client asks the unit for room before each write, until it has some: a
//! record refused then is proved to be on no unit. While every chain has a full unit, the client
//! takes no tokens, because repeated attempts would leave millions of holes. All this holds
//! for each class of space by itself: writers of a class that is not refused ask nothing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use milonga_host::sync::Mutex;
use milonga_wire::{Identity, ServerEntry, SpaceClass};

/// The full units that one client knows of, each with the highest class that it refuses.
#[derive(Debug, Default)]
pub(crate) struct FullUnits {
    any: AtomicBool,
    units: Mutex<BTreeMap<Identity, SpaceClass>>,
}

impl FullUnits {
    /// Records that `unit` refuses at least this class.
    pub(crate) fn raise(&self, unit: &ServerEntry, refused: SpaceClass) {
        if !self.has(unit, refused) {
            self.set(unit, Some(refused));
        }
    }

    /// Records the highest class that `unit` refuses.
    pub(crate) fn set(&self, unit: &ServerEntry, refused: Option<SpaceClass>) {
        let mut units = self.units.lock();
        match refused {
            Some(refused) => units.insert(unit.identity, refused),
            None => units.remove(&unit.identity),
        };
        self.any.store(!units.is_empty(), Ordering::Relaxed);
    }

    /// Checks whether any unit refuses `space`.
    pub(crate) fn any(&self, space: SpaceClass) -> bool {
        self.any.load(Ordering::Relaxed) && self.units.lock().values().any(|it| *it >= space)
    }

    /// Checks whether `unit` refused `space` when it last answered.
    pub(crate) fn has(&self, unit: &ServerEntry, space: SpaceClass) -> bool {
        self.units.lock().get(&unit.identity) >= Some(&space)
    }
}
