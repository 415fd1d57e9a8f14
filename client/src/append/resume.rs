//! Resolves appends with an unknown outcome, in a later term or from another process.
//!
//! C3 depends on this: a new token is taken only for records that are proved not to be in the log.

use milonga_host::BoxFuture;
use milonga_wire::{Position, Span, Stamp};

use crate::append::saved::{RecordOutcome, RecordRange, SavedAppend};
use crate::append::search::{locate, term_end};
use crate::cluster::retry::{Backoff, Unavailable};
use crate::log::Log;
use crate::read::entry::EntryKind;
use crate::read::read_round;

impl Log {
    /// Finds the outcome of each record of a saved append, in the order in which they were saved.
    /// Each comes with its index in the records of the failed call.
    /// Partial writes are completed on the way, so the answer is final. A record counts as
    /// appended only once `min-replicas` units hold it.
    ///
    /// # Errors
    /// [`Unavailable`]: the outcome is still unknown.
    pub fn resume<'a>(
        &'a self,
        saved: &'a SavedAppend,
    ) -> BoxFuture<'a, Result<Vec<(u64, RecordOutcome)>, Unavailable>> {
        Box::pin(async move {
            let mut outcomes = vec![];
            for placed in &saved.placed {
                let stamp = Stamp {
                    session: saved.session,
                    request: saved.request,
                    record: saved.first + placed.record,
                };
                let resolved = resolve(self, *placed, stamp).await?;
                let first = saved.before + u64::from(placed.record);
                outcomes.extend((first..).zip(resolved));
            }
            Ok(outcomes)
        })
    }

    /// Waits until the layout lists at least `min-replicas` units for `position`, which this client
    /// has read. All of them hold it then. Call it before reporting a record that was found in the
    /// log as stored: after failures, one unit may have the only copy until healing makes another.
    ///
    /// # Errors
    /// [`Unavailable`]: the record is in the log, but may still be lost with one disk.
    pub fn await_replicas(&self, position: Position) -> BoxFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move {
            let mut backoff = self.backoff();
            let mut decided = self.layout().await?;
            loop {
                let (chain, _) = decided.layout.chain_of(position);
                let has = chain.units.len();
                let needed = usize::from(decided.layout.settings.needed());
                if has >= needed {
                    return Ok(());
                }
                let why = || {
                    format!(
                        "position {position} has {has} of the {needed} copies that min-replicas asks for, until healing makes more"
                    )
                };
                backoff.pause(why).await?;
                decided = self.newest_layout().await?;
            }
        })
    }
}

/// The outcome of `placed`, whose first record carries `stamp`. Resolves its positions under
/// the newest layout.
pub(crate) async fn resolve(
    log: &Log,
    placed: RecordRange,
    stamp: Stamp,
) -> Result<Vec<RecordOutcome>, Unavailable> {
    let mut retries = log.backoff();
    let outcomes = resolve_within(log, placed, stamp, &mut retries).await?;
    for outcome in &outcomes {
        if let RecordOutcome::Appended(position) = outcome {
            log.await_replicas(*position).await?;
        }
    }
    Ok(outcomes)
}

async fn resolve_within(
    log: &Log,
    mut placed: RecordRange,
    stamp: Stamp,
    retries: &mut Backoff,
) -> Result<Vec<RecordOutcome>, Unavailable> {
    if placed.is_unlocated {
        let Some(first) = Box::pin(locate(log, placed, stamp)).await? else {
            return Ok(vec![RecordOutcome::NotAppended; placed.count as usize]);
        };
        (placed.first, placed.is_unlocated) = (first, false);
    }

    let newest = log.newest_layout().await?;
    let mut held_below = placed.span().end;
    if newest.layout.term > placed.term {
        let Some(end) = term_end(log, placed.term).await? else {
            return Ok(vec![RecordOutcome::Unknown; placed.count as usize]);
        };
        held_below = end;
    }

    let mut outcomes = vec![];
    let mut position = placed.first;
    while position < placed.span().end {
        if position >= held_below {
            outcomes.push(RecordOutcome::NotAppended);
            position = position.next();
            continue;
        }

        let span = Span::new(position, placed.span().end.min(held_below));
        let mut backoff = log.backoff();
        match read_round(&log.with_archive_reads(false), span, &mut backoff).await? {
            crate::read::ReadRound::Entries(entries) => {
                if entries
                    .first()
                    .is_none_or(|entry| entry.position != position)
                {
                    let why = format!("a read of position {position} returned another position");
                    return Err(Unavailable::Protocol(why));
                }
                for entry in entries {
                    let mine = stamp.plus(entry.position.since(placed.first) as u32);
                    outcomes.push(match entry.kind {
                        EntryKind::Data { stamp, .. } | EntryKind::Withheld { stamp, .. } if stamp == mine => RecordOutcome::Appended(entry.position),
                        EntryKind::Data { .. } | EntryKind::Withheld { .. } | EntryKind::Junk { .. } => RecordOutcome::NotAppended,
                        EntryKind::Trimmed | EntryKind::Collected | EntryKind::Unknown => RecordOutcome::Unknown,
                        EntryKind::Unwritten => {
                            return Err(Unavailable::Protocol("this client does not resolve holes, so it cannot resolve an append either".to_owned()));
                        }
                    });
                    position = entry.position.next();
                }
            }
            // In its own term, an issued position lies below the end, so no sequencer issued
            // this one.
            crate::read::ReadRound::Ended(end) if end.term == placed.term => {
                outcomes.push(RecordOutcome::Unknown);
                position = position.next();
            }
            // The term changed between the two requests, and with it the positions that count.
            crate::read::ReadRound::Ended(_) => {
                retries
                    .pause(|| "the layout is changing".to_owned())
                    .await?;
                return Box::pin(resolve_within(log, placed, stamp, retries)).await;
            }
        }
    }
    Ok(outcomes)
}
