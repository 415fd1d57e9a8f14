//! Trims a prefix of the log, fills single holes, and computes the log's watermark.
//!
//! A trim goes no further than the watermark. Every hole below it is resolved first, so no unit has
//! to remember that a trimmed position was undecided.

pub(crate) mod streams;
pub(crate) mod table;

use milonga_host::BoxFuture;
use milonga_wire::{
    ConfirmedEnd, Layout, Position, Refusal, Role, ServerEntry, ServerKind, Span, UnitReply,
    UnitRequest, WriteKind,
};

use crate::chain::closed_end;
use crate::chain::holes::resolve_holes;
use crate::chain::key::by_chain;
use crate::chain::recovery::recovery_step;
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};

/// The error of a trim or a fill, which may have been carried out in part.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TrimError {
    /// Definite: the position lies beyond the end of the log, and nothing changed.
    #[error("position {asked} lies beyond the end {end}; expected a position up to {end}")]
    BeyondEnd {
        /// The requested position.
        asked: Position,
        /// The end of the log.
        end: Position,
    },
    /// The cluster is a mirror, which is trimmed only with its source.
    #[error("this cluster is a mirror, and is trimmed with its source; trim that one")]
    Mirror,
    /// Some units may have trimmed, others not. Repeat the call to finish.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

impl Log {
    /// The highest trim point of all units that answer.
    ///
    /// # Errors
    /// [`Unavailable`] if there is no layout, or if no unit answers.
    pub fn trimmed(&self) -> BoxFuture<'_, Result<Position, Unavailable>> {
        Box::pin(async move {
            let clock = &self.host().clock;
            let began = self.host().clock.now();
            let decided = self.layout().await?;
            let trims = decided.layout.units.iter().map(|unit| async move {
                let described = self.calls.describe_listed(unit, ServerKind::LogUnit);
                Some(described.await?.trimmed)
            });
            let trims = milonga_host::join_all(trims).await;
            trims.into_iter().flatten().max().ok_or_else(|| {
                let why = "no log unit answers; see `milonga cluster status`".to_owned();
                Unavailable::Deadline(clock.now().since(began), why)
            })
        })
    }

    /// Deletes all records below `to` on every unit, and returns the trim point reached.
    ///
    /// # Errors
    /// [`TrimError`].
    pub fn trim(&self, to: Position) -> BoxFuture<'_, Result<Position, TrimError>> {
        trim_with_source(self, to, false)
    }

    /// Checks that [`Log::trim`] to `to` would succeed now, and deletes nothing. Call it before
    /// work that only makes sense if the trim follows. Like a trim, it fills holes below `to`.
    ///
    /// # Errors
    /// The [`TrimError`] that the trim would return.
    pub fn check_trim(&self, to: Position) -> BoxFuture<'_, Result<(), TrimError>> {
        Box::pin(async move {
            let end = self.end().await?.counter;
            if to > end {
                return Err(TrimError::BeyondEnd { asked: to, end });
            }
            self.trim(Position::FIRST).await?;
            let resolved = self
                .retry(move |newest| async move { resolve_below(self, &newest.layout, to).await });
            Ok(resolved.await.map(drop)?)
        })
    }

    /// The log's watermark. Every position below it is decided on its whole chain, and stays
    /// readable until it is trimmed.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn watermark(&self) -> BoxFuture<'_, Result<Position, Unavailable>> {
        Box::pin(self.retry(move |newest| async move { watermark_in(self, &newest.layout).await }))
    }

    /// Fills the hole at `position` now, without waiting for its writer, and returns what the
    /// position holds.
    ///
    /// # Errors
    /// [`TrimError::BeyondEnd`]: nothing there was issued, so nothing is filled.
    pub fn fill(&self, position: Position) -> BoxFuture<'_, Result<Entry, TrimError>> {
        Box::pin(async move {
            let end = self.end().await?;
            if position >= end.counter {
                return Err(TrimError::BeyondEnd {
                    asked: position,
                    end: end.counter,
                });
            }

            let mut backoff = self.backoff();
            loop {
                let decided = self.layout().await?;
                let layout = &decided.layout;
                let based_on = self
                    .shared
                    .ends
                    .confirmed_in(layout.term)
                    .filter(|known| position < known.end);
                let trouble = match based_on {
                    Some(end) => resolve_holes(self, layout, &[Span::one(position)], end)
                        .await
                        .err(),
                    None => self.end().await.err().map(Interruption::GaveUp),
                };

                match (trouble, based_on) {
                    (Some(trouble), _) => self.on_error(&mut backoff, layout.term, trouble).await?,
                    (None, Some(ConfirmedEnd { .. })) => break,
                    (None, None) => {
                        backoff
                            .pause(|| "the end is not confirmed yet".to_owned())
                            .await?;
                    }
                }
            }
            Ok(self.read(position).await?)
        })
    }
}

/// [`Log::trim`], or the trim of a mirror whose source is trimmed that far.
/// [`TrimError::Mirror`] if `is_mirror` does not match the cluster.
pub(crate) fn trim_with_source(
    log: &Log,
    to: Position,
    is_mirror: bool,
) -> BoxFuture<'_, Result<Position, TrimError>> {
    Box::pin(async move {
        let end = log.end().await?;
        if to > end.counter {
            return Err(TrimError::BeyondEnd {
                asked: to,
                end: end.counter,
            });
        }

        let trimmed = log.retry(move |newest| async move {
            if newest.layout.settings.is_mirror() != is_mirror {
                return Ok(None);
            }
            try_trim(log, &newest.layout, to).await.map(Some)
        });
        trimmed.await?.ok_or(TrimError::Mirror)
    })
}

async fn try_trim(log: &Log, layout: &Layout, to: Position) -> Result<Position, Interruption> {
    let watermark = resolve_below(log, layout, to).await?;
    let mut achieved = to.max(watermark);
    for unit in &layout.units {
        achieved = achieved.min(trim_unit(log, layout, unit, to, watermark).await?);
    }
    Ok(achieved)
}

/// Trims `unit`. If its chain holds nothing up to `to`, it refuses positions that it does not
/// know of. Its limit is then all that there is to trim.
async fn trim_unit(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
    to: Position,
    watermark: Position,
) -> Result<Position, Interruption> {
    let trim = |to| {
        let request = UnitRequest::Trim { to, watermark };
        log.calls.unit(unit, layout.term, request)
    };

    let (answer, whole) = match trim(to).await {
        Err(ServerFailure::Refused(_, Refusal::AboveWatermark { limit, .. })) if limit < to => {
            (trim(limit).await?, true)
        }
        answer => (answer?, false),
    };
    match answer {
        UnitReply::Trimmed(_) if whole => Ok(to),
        UnitReply::Trimmed(point) => Ok(point),
        _ => Err(unexpected(&unit.name).into()),
    }
}

/// Resolves every hole below `to`, and returns a watermark of the log that is at least `to`.
async fn resolve_below(log: &Log, layout: &Layout, to: Position) -> Result<Position, Interruption> {
    let mut backoff = log.backoff();
    loop {
        let watermark = watermark_in(log, layout).await?;
        if watermark >= to {
            return Ok(watermark);
        }

        let span = Span::new(watermark, to);
        let entries = log.with_archive_reads(false).read_some(span).await?;
        // Positions that are declared lost read as junk before any is written.
        if let Some(lost) = layout.lost_around(watermark)
            && log.caller().may(Role::Control)
        {
            let step = recovery_step(layout, watermark, 0).intersect(span);
            for (chain, spans) in by_chain(layout, &[step.intersect(lost)]).values() {
                let chain = log.chain(layout, chain);
                chain
                    .recover(spans, WriteKind::Copy, closed_end(layout))
                    .await?;
            }
        }

        if watermark_in(log, layout).await? <= watermark {
            let why = || match entries.iter().find(|it| it.kind == EntryKind::Unknown) {
                Some(Entry { position, .. }) => format!(
                    "no log unit can read position {position}; try `milonga cluster repair`, or `milonga cluster declare-lost`"
                ),
                // A restarted unit lacks some entries until it is recovered.
                None => format!("positions from {watermark} on could not be resolved"),
            };
            backoff.pause(why).await?;
        }
    }
}

async fn watermark_in(log: &Log, layout: &Layout) -> Result<Position, Interruption> {
    let all = layout.chains().map(|(chain, stripes)| async move {
        let first = log.chain(layout, chain).watermark(stripes).await?;
        // A complete chain of a closed segment does not limit the segments after it.
        let complete = stripes.run_from(first).is_none();
        Ok::<_, Interruption>(if complete { Position(u64::MAX) } else { first })
    });
    let all = futures_util::future::join_all(all)
        .await
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    Ok(all.into_iter().min().unwrap_or(Position::FIRST))
}

#[cfg(test)]
mod tests;
