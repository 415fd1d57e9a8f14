//! Repairs on request: damaged records of log units are replaced from their replicas.

use milonga_client::Log;
use milonga_client::control::RepairError;
use milonga_wire::{Layout, ServerName, Span, Term};
use serde::Serialize;

/// The sum of the repairs of several units.
#[derive(Debug, Serialize)]
pub struct RepairSummary {
    /// The term of the last repair.
    pub term: Term,
    /// The number of positions that were copied from a replica.
    pub restored: u64,
    /// The number of positions that no unit held, and that are junk now.
    pub filled: u64,
    /// The positions that every replica has lost.
    pub lost: Vec<Span>,
    /// The units that needed a repair.
    pub units: Vec<ServerName>,
    /// The first error of a unit that did not answer or refused. The others were still repaired.
    #[serde(skip)]
    pub failed: Option<RepairError>,
}

/// Repairs all units of `layout`, or `only` one.
///
/// # Errors
/// Any [`RepairError`] but that of a single unit, which is in [`RepairSummary::failed`].
pub async fn repair_units(
    log: &Log,
    layout: &Layout,
    only: Option<ServerName>,
) -> Result<RepairSummary, RepairError> {
    let units = match only {
        Some(unit) => vec![unit],
        None => layout.units.iter().map(|unit| unit.name.clone()).collect(),
    };
    let mut all = RepairSummary {
        term: layout.term,
        restored: 0,
        filled: 0,
        lost: vec![],
        units: vec![],
        failed: None,
    };
    for unit in units {
        // A unit that is down holds up only the units of its own chains.
        let mut done = match log.control().repair(&unit).await {
            Ok(done) => done,
            Err(error @ RepairError::Unit(_)) => {
                all.failed.get_or_insert(error);
                continue;
            }
            Err(error) => return Err(error),
        };
        all.filled += done.filled;
        all.term = done.term;
        all.restored += done.restored;
        if done.restored + done.filled > 0 || !done.lost.is_empty() {
            all.units.push(unit);
        }
        done.lost.retain(|span| !all.lost.contains(span));
        all.lost.extend(done.lost);
    }
    Ok(all)
}
