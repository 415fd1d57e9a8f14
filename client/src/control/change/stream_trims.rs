//! Gives new and restarted units the trim points of streams, before a layout lists them (GC-7).
//!
//! This happens between the seals and the proposal, when no trim can return. Requests name the
//! listed incarnation, so every unit that a client can reach has all trims that have returned.

use std::collections::BTreeMap;

use milonga_host::join_all;
use milonga_wire::{Identity, Layout, Position, SealReply, ServerEntry};

use crate::chain::tombstones::{fetch_trims, send_trims};
use crate::cluster::calls::ServerFailure;
use crate::log::Log;
use crate::trim::table::TrimTable;

/// Sends the highest trim points of the `sealed` units to the incarnations that `new` lists and
/// `old` does not, and returns the highest of all. Without such a unit, no request is made.
pub(crate) async fn share_trims(
    log: &Log,
    old: &Layout,
    new: &Layout,
    sealed: &BTreeMap<Identity, SealReply>,
) -> Result<Position, ServerFailure> {
    let joins = |unit: &&ServerEntry| {
        old.unit(unit.identity).map(|it| it.incarnation) != Some(unit.incarnation)
    };
    let joining: Vec<&ServerEntry> = new.units.iter().filter(joins).collect();
    if joining.is_empty() {
        return Ok(Position::FIRST);
    }

    let mut fetches = vec![];
    for listed in &old.units {
        let Some(sealed) = sealed.get(&listed.identity) else {
            continue;
        };
        let unit = ServerEntry {
            incarnation: sealed.incarnation,
            ..new.unit(listed.identity).unwrap_or(listed).clone()
        };
        fetches.push(async move {
            let (trims, _) = fetch_trims(&log.calls, &unit, new.term, 0).await?;
            Ok((unit.identity, TrimTable::from_iter(trims)))
        });
    }
    let tables: BTreeMap<Identity, TrimTable> = join_all(fetches)
        .await
        .into_iter()
        .collect::<Result<_, ServerFailure>>()?;
    let highest: TrimTable = tables.values().flat_map(TrimTable::with_tails).collect();

    let mut sends = vec![];
    for unit in joining {
        // A restarted unit seldom lacks any, and then writes nothing.
        let own = tables.get(&unit.identity);
        let lacking: Vec<_> = highest
            .with_tails()
            .filter(|(trim, _)| own.is_none_or(|own| own.is_raised_by(*trim)))
            .collect();
        sends.push(async move { send_trims(&log.calls, unit, new.term, &lacking).await });
    }
    join_all(sends)
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;

    Ok(highest
        .points()
        .map(|trim| trim.to)
        .max()
        .unwrap_or_default())
}
