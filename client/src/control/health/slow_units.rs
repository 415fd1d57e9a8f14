//! Replaces a log unit whose disk still works, but holds up every append of its chain (6.6a).
//!
//! Failure confirmation gives a durable write more than a second, so that a busy unit is not taken
//! for a dead one. A slow disk is found by comparison instead: the units of a chain get the same
//! records, so load slows all of them alike.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{Chain, Identity, Layout, Position, ServerEntry, ServerKind, UnitRequest};

use crate::control::change::drive::make_layout;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::is_fully_replicated;
use crate::control::health::describe::{describe_soon, is_empty};
use crate::log::Log;

/// Pause between two comparisons.
const INTERVAL: Duration = Duration::from_secs(1);
/// A durable write is slow if it takes this long, and [`SLOW_FACTOR`] times as long as elsewhere.
const SLOW_WRITE: Duration = Duration::from_millis(200);
const SLOW_FACTOR: u32 = 10;
/// Comparisons in a row in which a unit must be slow. A replacement copies all its records, which a
/// short stall is not worth.
const SLOW_ROUNDS: u32 = 5;
/// Timeout of a durable write. Failure confirmation removes units that take longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);

/// Compares the disks of each chain while it takes appends, and replaces a unit that stays slow
/// with a spare that is not. `log` needs the control role. Never ends; failures are logged.
pub fn replace_slow_units(log: &Log) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let mut chains: Vec<ChainSpeed> = vec![];
        loop {
            log.pause(INTERVAL).await;
            // A unit that gets copies is busier than its chain; and one copy is given up at a time.
            let Some(known) = log.shared.layouts.known().filter(|known| {
                !known.layout.spares.is_empty() && is_fully_replicated(&known.layout)
            }) else {
                chains.clear();
                continue;
            };

            let layout = &known.layout;
            let open = &layout.open_segment().chains;
            chains.resize_with(open.len(), ChainSpeed::default);
            for (number, (chain, speed)) in open.iter().zip(&mut chains).enumerate() {
                if let Some((unit, took)) = speed.measure(log, layout, chain).await {
                    replace(log, layout, number, unit, took).await;
                    break;
                }
            }
        }
    })
}

/// The recent comparisons of one chain.
#[derive(Default)]
struct ChainSpeed {
    /// The end of its head at the last comparison.
    end: Position,
    /// For each slow unit, the number of comparisons in a row in which it was.
    slow_rounds: BTreeMap<Identity, u32>,
}

impl ChainSpeed {
    /// Makes one comparison, unless the chain is idle. Returns a unit to replace, and its time.
    async fn measure<'a>(
        &mut self,
        log: &Log,
        layout: &'a Layout,
        chain: &Chain,
    ) -> Option<(&'a ServerEntry, Duration)> {
        let head = layout.units_of(chain).next()?;
        let end = describe_soon(log, head, ServerKind::LogUnit).await?.end;
        if std::mem::replace(&mut self.end, end) == end && self.slow_rounds.is_empty() {
            return None;
        }

        let times = join_all(layout.units_of(chain).map(|unit| async move {
            Some((unit.identity, time_write(log, layout, unit).await?))
        }))
        .await
        .into_iter()
        .flatten()
        .collect();
        let unit = self.note(&times)?;
        Some((layout.unit(unit)?, times[&unit]))
    }

    /// Notes the time that a write took at each unit. Returns one that has been slow for too long.
    fn note(&mut self, times: &BTreeMap<Identity, Duration>) -> Option<Identity> {
        let before = std::mem::take(&mut self.slow_rounds);
        let fastest = *times.values().min()?;
        for (unit, took) in times {
            if is_slow(*took, fastest) {
                self.slow_rounds
                    .insert(*unit, before.get(unit).unwrap_or(&0) + 1);
            }
        }

        let (&unit, _) = self
            .slow_rounds
            .iter()
            .find(|(_, rounds)| **rounds >= SLOW_ROUNDS)?;
        self.slow_rounds.clear();
        Some(unit)
    }
}

fn is_slow(took: Duration, elsewhere: Duration) -> bool {
    took >= SLOW_WRITE && took >= elsewhere * SLOW_FACTOR
}

/// The time of a durable write at `unit`, without the way there and back.
async fn time_write(log: &Log, layout: &Layout, unit: &ServerEntry) -> Option<Duration> {
    let clock = &log.host().clock;
    let began = clock.now();
    log.calls.describe_listed(unit, ServerKind::LogUnit).await?;
    let described = clock.now();
    let calls = log.calls.with_timeout(WRITE_TIMEOUT);
    calls
        .unit(unit, layout.term, UnitRequest::Probe)
        .await
        .ok()?;
    Some(
        clock
            .now()
            .since(described)
            .saturating_sub(described.since(began)),
    )
}

/// Replaces `slow` in the open chain `number`, if a spare is fast and covers the same places. Like
/// a failed unit, it keeps its records until it returns as a spare.
async fn replace(log: &Log, layout: &Layout, number: usize, slow: &ServerEntry, took: Duration) {
    let fast = join_all(layout.spares.iter().map(|spare| async move {
        describe_soon(log, spare, ServerKind::LogUnit)
            .await
            .filter(is_empty)?;
        is_slow(took, time_write(log, layout, spare).await?).then_some(spare)
    }));
    let chain = &layout.open_segment().chains[number];
    let others: Vec<&ServerEntry> = layout.units_of(chain).filter(|it| *it != slow).collect();
    let spread = layout.settings.spread;
    let keeps_places = |spare: &&ServerEntry| {
        let names = others.iter().chain([spare]).map(|unit| &unit.name);
        spread.uncovered(names) <= layout.uncovered(chain)
    };

    let why = format!(
        "{} takes {} ms for a durable write",
        slow.name,
        took.as_millis()
    );
    let Some(spare) = fast.await.into_iter().flatten().find(keeps_places) else {
        return tracing::warn!(why, "no spare can replace a slow unit");
    };

    let change = LayoutEdit {
        // Its seal would take so long that another caretaker would finish the term, and keep it.
        unsealed: [slow.identity].into(),
        join: vec![(number, spare.clone())],
        ..LayoutEdit::default()
    };
    if let Err(error) = make_layout(log, layout.term, &change, &why).await {
        tracing::info!(%error, why, "a slow unit was not replaced");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first unit that is to be replaced, after rounds with these times in milliseconds.
    fn verdict(rounds: &[[u64; 3]]) -> Option<Identity> {
        let mut speed = ChainSpeed::default();
        rounds.iter().find_map(|times| {
            let units = (0..3).map(|number| Identity([number; 16]));
            speed.note(&units.zip(times.map(Duration::from_millis)).collect())
        })
    }

    /// 6.6a: neither load, nor a short stall, nor a merely slower disk costs a unit its place.
    #[test]
    fn only_a_unit_that_stays_far_slower_than_its_chain_is_replaced() {
        let stalls = [&[[2, 700, 3]; 4][..], &[[2, 2, 3]], &[[2, 700, 3]; 4]].concat();

        assert_eq!(verdict(&[[2, 700, 3]; 5]), Some(Identity([1; 16])));
        assert_eq!(verdict(&stalls), None);
        assert_eq!(verdict(&[[300, 700, 400]; 9]), None);
        assert_eq!(verdict(&[[1, 50, 1]; 9]), None);
    }
}
