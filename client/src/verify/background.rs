//! Compares the replicas in the background, a small window at a time.
//!
//! A sweep goes from the start of the log to its watermark, and then follows that. It may never
//! catch up with a busy log, so each step also compares a window at a random place ahead of it:
//! the more records differ, the sooner one is met.

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{Divergence, Incarnation, Layout, Position, ServerEntry, Span};

use super::compare::UnitAnswer;
use crate::chain::key::by_chain;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;

/// Bytes that one window reads of each copy of the log, counting [`HEAD_BYTES`] for each record.
const WINDOW_BYTES: u64 = 128 << 10;
const HEAD_BYTES: u64 = 64;
/// Positions that the first request of a window asks for.
const READ_POSITIONS: u64 = 1 << 10;
/// Positions that a request asks for after one that met few records.
const SPARSE_READ_POSITIONS: u64 = 1 << 16;
/// Rounds of requests in one window.
const ROUNDS_MAX: u32 = 16;

/// The entries that one unit has returned, in order.
type UnitEntries<'a> = (&'a ServerEntry, Vec<(Span, UnitAnswer)>);

/// The progress of one caretaker's comparison.
#[derive(Debug, Default)]
pub struct BackgroundComparison {
    /// The next position of the sweep.
    next: Position,
    /// The units that were listed when the sweep began. If they change, a new sweep follows.
    swept: Vec<Incarnation>,
    found: Option<Divergence>,
}

impl BackgroundComparison {
    /// Compares the next windows, or looks again at the difference that an earlier step has found.
    ///
    /// # Errors
    /// [`Unavailable`] if a unit does not answer. The next step tries again.
    pub fn step<'a>(
        &'a mut self,
        log: &'a Log,
    ) -> BoxFuture<'a, Result<Option<Divergence>, Unavailable>> {
        Box::pin(async move {
            self.found = self
                .compare_next(log)
                .await
                .map_err(Interruption::give_up)?;
            Ok(self.found.clone())
        })
    }

    async fn compare_next(&mut self, log: &Log) -> Result<Option<Divergence>, Interruption> {
        let end = log.watermark().await?;
        let layout = &log.layout().await?.layout;
        if let Some(found) = &self.found {
            let mut rest = Span::new(found.position, end.max(found.position.next()));
            return compare_window(log, layout, &mut rest).await;
        }

        if self.next < end {
            let mut rest = Span::new(self.next.max(log.trimmed().await?), end);
            let found = compare_window(log, layout, &mut rest).await?;
            self.next = rest.start;
            if found.is_some() {
                return Ok(found);
            }
        }
        if self.next < end {
            let ahead = log.host().random.below(end.since(self.next));
            return compare_window(log, layout, &mut Span::new(self.next.plus(ahead), end)).await;
        }

        let listed = layout.units.iter().map(|unit| unit.incarnation).collect();
        if self.swept != listed {
            self.swept = listed;
            self.next = Position::FIRST;
        }
        Ok(None)
    }
}

/// Compares the front of `rest`, and removes from `rest` what is equal.
async fn compare_window(
    log: &Log,
    layout: &Layout,
    rest: &mut Span,
) -> Result<Option<Divergence>, Interruption> {
    let mut bytes = 0;
    let mut positions = READ_POSITIONS;

    for _ in 0..ROUNDS_MAX {
        if rest.is_empty() || bytes >= WINDOW_BYTES / 2 {
            break;
        }
        let mut end = rest.end.min(rest.start.plus(positions));
        let chains = by_chain(layout, &[Span::new(rest.start, end)]);
        let bytes_max = (WINDOW_BYTES / chains.len() as u64) as u32;

        for (chain, spans) in chains.values() {
            let chain = &log.chain(layout, chain);
            let asked = &spans[..spans.len().min(SPANS_MAX)];
            let reads = chain.units().map(|unit| async move {
                let found = chain.read(unit, asked.to_vec(), bytes_max).await?;
                Ok((
                    unit,
                    found
                        .iter()
                        .map(|it| (it.span(), UnitAnswer::of(it)))
                        .collect(),
                ))
            });
            let all: Vec<UnitEntries<'_>> = join_all(reads)
                .await
                .into_iter()
                .collect::<Result<_, Interruption>>()?;
            if let Some(divergence) = find_divergence(&all) {
                return Ok(Some(divergence));
            }

            // An answer that was cut short ends the round.
            let reached = all
                .iter()
                .filter_map(|(_, entries)| Some(entries.last()?.0.end))
                .min();
            if reached != spans.last().map(|last| last.end) {
                end = end.min(reached.unwrap_or(end));
            }
            bytes += all[0]
                .1
                .iter()
                .map(|(_, answer)| match answer {
                    UnitAnswer::Data(record) => HEAD_BYTES + u64::from(record.bytes.0),
                    _ => 0,
                })
                .sum::<u64>();
        }

        rest.start = end;
        positions = SPARSE_READ_POSITIONS;
    }
    Ok(None)
}

/// A position at which one unit has a record, and another has junk or another record.
fn find_divergence(all: &[UnitEntries<'_>]) -> Option<Divergence> {
    let entries = all.iter().flat_map(|(_, entries)| entries);
    let mut records = entries.filter(|(_, answer)| matches!(answer, UnitAnswer::Data(_)));

    records.find_map(|(span, record)| {
        let position = span.start;
        let held = all.iter().filter_map(|(unit, entries)| {
            let (span, answer) = entries.get(entries.partition_point(|it| it.0.end <= position))?;
            let is_entry = matches!(answer, UnitAnswer::Data(_) | UnitAnswer::Junk(_));
            (is_entry && span.contains(position)).then_some((&unit.name, answer))
        });
        if held.clone().all(|(_, answer)| answer == record) {
            return None;
        }

        let copies = |answer| held.clone().filter(|it| it.1 == answer).count();
        let outvoted = held
            .clone()
            .filter(|(_, answer)| copies(*answer) * 2 <= all.len());
        Some(Divergence {
            position,
            units: outvoted.map(|(name, _)| name.clone()).collect(),
        })
    })
}
