//! Copies that make a learner equal to a listed unit, so that one term can list it for all
//! positions of its chain (6.8c).
//!
//! ```text
//! copy below the watermark ─▶ seal the listed units ─▶ copy the rest ─▶ seal it ─▶ compare the rest
//! ```
//! - CATCH-1 A learner is listed for a range only if it has entries at just those positions at
//!   which the last unit that stays there has them, both sealed. That unit must vouch for the
//!   range (P3). So all that is true of it is true of the learner.
//! - CATCH-2 Elsewhere, a learner that joins has only entries that all staying units hold.

use std::collections::BTreeSet;

use futures_util::future::{try_join, try_join_all};
use milonga_wire::{
    Chain, ConfirmedEnd, HeldKind, Layout, Position, Refusal, SealReply, ServerDescription,
    ServerEntry, ServerKind, Span, Stripes, Term, WriteKind,
};

use crate::chain::tombstones::{fetch_trims, send_trims};
use crate::chain::{ChainClient, UnitContent, spans};
use crate::cluster::calls::ServerFailure;
use crate::cluster::retry::{Interruption, RetryAction};
use crate::control::change::finish::trim_unit;
use crate::control::change::plan::{LayoutEdit, SealAnswers, vouches_from};
use crate::control::change::seal::{describe_listed, seal_unit};
use crate::control::change::stream_tails::{reaches_below, read_stream_tails, send_streams};
use crate::control::copy::outlines::read_page;
use crate::control::copy::step::{STEP_BYTES, step_spans};
use crate::log::Log;

/// Steps of up to 2 MiB that a term waits for. A learner that lacks more is healed afterwards.
pub(crate) const CATCH_UP_STEPS_MAX: u32 = 128;

/// The start of a chain's segment, and its number there.
pub(crate) type ChainName = (Position, usize);

/// One unit as a chain of its own, in the term that it is in.
pub(crate) struct SingleUnit {
    layout: Layout,
    chain: Chain,
}

impl SingleUnit {
    pub(crate) fn new(layout: &Layout, unit: &ServerEntry, term: Term) -> Self {
        Self {
            layout: Layout {
                term,
                units: vec![unit.clone()],
                ..layout.clone()
            },
            chain: Chain::new(vec![unit.identity]),
        }
    }

    fn entry(&self) -> &ServerEntry {
        &self.layout.units[0]
    }

    fn client<'a>(&'a self, log: &'a Log) -> ChainClient<'a> {
        log.chain(&self.layout, &self.chain)
    }

    /// The first position of `stripes` that it lacks.
    async fn first_missing(&self, log: &Log, stripes: Stripes) -> Result<Position, Interruption> {
        self.client(log).watermark_of(self.entry(), stripes).await
    }

    async fn describe(&self, log: &Log) -> Result<ServerDescription, Interruption> {
        let described = log.calls.describe(self.entry(), ServerKind::LogUnit);
        Ok(described.await?)
    }

    /// Its entries of `stripes` in `rest`.
    async fn outline(
        &self,
        log: &Log,
        stripes: Stripes,
        rest: Span,
    ) -> Result<Vec<(Span, HeldKind)>, Interruption> {
        let mut rest = rest.intersect(stripes.span);
        let mut outline = vec![];
        while !rest.is_empty() {
            outline.extend(read_page(log, (self.entry(), self.layout.term), &mut rest).await?);
        }
        let is_own = |span: &Span| {
            let first = stripes.run_from(span.start);
            first.is_some_and(|run| run.start < span.end)
        };
        outline.retain(|(span, _)| is_own(span));
        Ok(outline)
    }
}

/// A copy from a listed unit to a learner, to which the term was announced.
pub(crate) struct LearnerCopy<'a> {
    log: &'a Log,
    source: SingleUnit,
    learner: &'a SingleUnit,
    /// The cursor up to which the learner has the source's trim points of streams.
    relayed: u64,
}

impl<'a> LearnerCopy<'a> {
    pub(crate) fn new(log: &'a Log, source: SingleUnit, learner: &'a SingleUnit) -> Self {
        Self {
            log,
            source,
            learner,
            relayed: 0,
        }
    }

    /// Gives the learner the trim points that the source has for streams.
    pub(crate) async fn relay_trims(&mut self) -> Result<(), Interruption> {
        let (calls, source, learner) = (&self.log.calls, &self.source, self.learner);
        let fetched = fetch_trims(calls, source.entry(), source.layout.term, self.relayed);
        let (trims, next) = fetched.await?;
        send_trims(calls, learner.entry(), learner.layout.term, &trims).await?;
        self.relayed = next;
        Ok(())
    }

    /// Trims the learner like the source, as far as U8 allows. Returns the first position of
    /// `stripes` that it lacks, and that is not trimmed.
    pub(crate) async fn find_start(&self, stripes: Stripes) -> Result<Position, Interruption> {
        let (log, source, learner) = (self.log, &self.source, self.learner);
        let descriptions = try_join(source.describe(log), learner.describe(log));
        let ((ServerDescription { trimmed, .. }, own), lacking) =
            try_join(descriptions, learner.first_missing(log, stripes)).await?;

        if lacking < trimmed && stripes.run_from(lacking).is_some() {
            // No entry will tell it of these streams (H39).
            let mut kept = read_stream_tails(log, source.entry(), source.layout.term).await?;
            kept.retain(|(_, last)| reaches_below(last, trimmed));
            send_streams(log, &learner.layout, [learner.entry()].into_iter(), &kept).await?;
        }
        let to = trimmed.min(own.end.max(learner.layout.open_segment().start));
        if to > own.trimmed {
            trim_unit(log, &learner.layout, learner.entry(), to, to).await?;
        }
        Ok(lacking.max(trimmed))
    }

    /// Copies one step of what the source holds of `stripes`, from `from` on. Returns the position
    /// after it.
    pub(crate) async fn step(
        &mut self,
        stripes: Stripes,
        from: Position,
    ) -> Result<Position, Interruption> {
        let (log, learner) = (self.log, self.learner);
        let source = self.source.client(log);
        let step = step_spans(stripes, from);
        let mut found = source.read(source.tail(), step, STEP_BYTES).await?;
        let next = found.last().map_or(from, |last| last.span().end);

        // A hole stays one, but damage fails the copy.
        found.retain(|entry| entry.is_final() || matches!(entry, UnitContent::Damaged(_)));
        if found.iter().any(UnitContent::is_tombstone) {
            self.relay_trims().await?;
        }

        // Copies end at the open segment (U7).
        let kind = if stripes.span.start < learner.layout.open_segment().start {
            WriteKind::Copy
        } else {
            WriteKind::Follow
        };
        let end = ConfirmedEnd {
            end: next,
            term: learner.layout.term,
        };
        let target = learner.client(log);
        target.push(learner.entry(), kind, &found, end).await?;

        let positions = found.iter().map(|entry| entry.span().len()).sum();
        metrics::counter!("milonga_client_copied_positions_total").increment(positions);
        Ok(next)
    }
}

/// The end of one learner's copies, in the term after that of `old`.
pub(crate) struct LastCopies<'a> {
    pub(crate) log: &'a Log,
    pub(crate) old: &'a Layout,
    pub(crate) change: &'a LayoutEdit,
    /// The answers of the listed units.
    pub(crate) seals: &'a SealAnswers,
}

impl LastCopies<'_> {
    /// Copies the rest of the `wanted` chains to `unit`, and seals it. Returns its answer, and the
    /// chains for which it can be listed.
    ///
    /// # Errors
    /// [`Interruption`]: it must not join.
    pub(crate) async fn seal(
        &self,
        unit: &ServerEntry,
        wanted: &BTreeSet<ChainName>,
    ) -> Result<(SealReply, BTreeSet<ChainName>), Interruption> {
        let Self { log, old, .. } = *self;
        let name_of = |stripes: &Stripes| (stripes.span.start, usize::from(stripes.index));

        let (present, now) = describe_listed(log, unit, ServerKind::LogUnit).await?;
        let learner = &SingleUnit::new(old, &present, now.term);
        let wanted = (old.chains()).filter(|(_, stripes)| wanted.contains(&name_of(stripes)));
        let mut copied = BTreeSet::new();
        for (chain, stripes) in wanted.collect::<Vec<_>>() {
            let is_copied = unless_passing(self.copy_rest(learner, chain, stripes).await)?;
            copied.extend(is_copied.then(|| name_of(&stripes)));
        }

        let (sealed, is_damaged) = seal_unit(log, unit, old.term.next()).await?;
        if is_damaged || !sealed.synced || sealed.incarnation != unit.incarnation {
            return Err(refused(unit, "it has restarted, or lost entries"));
        }

        // As `raise_trim_points` has done for the listed units (H46).
        let trims = self.seals.units.values().map(|listed| listed.trimmed);
        let to = trims.max().unwrap_or_default().min(sealed.end);
        let (learner, copied) = (&SingleUnit::new(old, unit, old.term.next()), &copied);
        if to > sealed.trimmed {
            trim_unit(log, &learner.layout, unit, to, to).await?;
        }

        let checks = old.chains().map(|(chain, stripes)| async move {
            let name = name_of(&stripes);
            if copied.contains(&name) && self.is_equal(learner, chain, stripes).await? {
                return Ok(Some(name));
            }
            let checked = self.check_held_by_all(learner, chain, stripes).await;
            checked.map(|()| None)
        });
        let listed = try_join_all(checks).await?;
        Ok((sealed, listed.into_iter().flatten().collect()))
    }

    /// The units that stay in `chain`, in its order, each with its answer.
    fn staying(&self, chain: &Chain) -> Vec<(SingleUnit, &SealReply)> {
        let listed = chain.units.iter().filter(|unit| !self.change.leaves(unit));
        let staying = listed.filter_map(|unit| {
            let sealed = self.seals.units.get(unit)?;
            let entry = ServerEntry {
                incarnation: sealed.incarnation,
                ..self.old.unit(*unit)?.clone()
            };
            let term = self.old.term.next();
            Some((SingleUnit::new(self.old, &entry, term), sealed))
        });
        staying.collect()
    }

    /// Gives `learner` what the last staying unit of `chain` holds. False unless that vouches for
    /// `stripes`, and the steps suffice.
    async fn copy_rest(
        &self,
        learner: &SingleUnit,
        chain: &Chain,
        mut stripes: Stripes,
    ) -> Result<bool, Interruption> {
        let Some((source, sealed)) = self.staying(chain).pop() else {
            return Ok(false);
        };
        let gap = source.first_missing(self.log, stripes).await?;
        let vouches =
            gap >= vouches_from(self.old, self.change, sealed) || stripes.run_from(gap).is_none();
        if !vouches || self.seals.damaged.contains(&sealed.identity) {
            return Ok(false);
        }

        // An earlier proposer may have sealed it. Then it takes no copy, and may need none.
        stripes.span.end = sealed.end.clamp(stripes.span.start, stripes.span.end);
        if learner.layout.term > self.old.term || stripes.span.is_empty() {
            return Ok(true);
        }
        let mut copy = LearnerCopy::new(self.log, source, learner);
        let mut from = copy.find_start(stripes).await?;
        for _ in 0..CATCH_UP_STEPS_MAX {
            if stripes.run_from(from).is_none() {
                return Ok(true);
            }
            from = copy.step(stripes, from).await?;
        }
        Ok(false)
    }

    /// CATCH-1. Below the first position that either lacks, the learner was compared before.
    async fn is_equal(
        &self,
        learner: &SingleUnit,
        chain: &Chain,
        stripes: Stripes,
    ) -> Result<bool, Interruption> {
        let log = self.log;
        let Some((source, sealed)) = self.staying(chain).pop() else {
            return Ok(false);
        };
        let gaps = [learner, &source].map(|unit| unit.first_missing(log, stripes));
        let gaps = try_join_all(gaps).await?;

        let from = gaps[0].min(gaps[1]).max(sealed.trimmed);
        let rest = Span::new(from, Position(u64::MAX));
        let outlines = [learner, &source].map(|unit| async move {
            let outline = unit.outline(log, stripes, rest).await?;
            let held = outline.into_iter().map(|(span, _)| span).collect();
            Ok::<_, Interruption>(spans::union([&held]))
        });
        let held = try_join_all(outlines).await?;
        Ok(held[0] == held[1])
    }

    /// CATCH-2.
    async fn check_held_by_all(
        &self,
        learner: &SingleUnit,
        chain: &Chain,
        stripes: Stripes,
    ) -> Result<(), Interruption> {
        let staying = self.staying(chain);
        let gaps = (staying.iter()).map(|(unit, _)| unit.first_missing(self.log, stripes));
        let watermark = try_join_all(gaps).await?.into_iter().min();

        let rest = Span::new(watermark.unwrap_or_default(), Position(u64::MAX));
        let above = learner.outline(self.log, stripes, rest).await?;
        let is_dead = |kind: &HeldKind| matches!(kind, HeldKind::Trimmed | HeldKind::Collected);
        if !above.iter().all(|(_, kind)| is_dead(kind)) {
            return Err(refused(learner.entry(), "it has undecided entries"));
        }
        Ok(())
    }
}

/// Takes a failed copy for `false`, unless a silent server or a new term has caused that. Another
/// attempt would fail too, and the unit can join without the copy.
pub(crate) fn unless_passing(copied: Result<bool, Interruption>) -> Result<bool, Interruption> {
    match copied {
        Err(Interruption::Server(failure))
            if matches!(
                RetryAction::for_failure(&failure),
                RetryAction::Supervise | RetryAction::Refresh
            ) =>
        {
            Err(failure.into())
        }
        copied => Ok(copied.unwrap_or(false)),
    }
}

fn refused(unit: &ServerEntry, why: &str) -> Interruption {
    ServerFailure::Refused(unit.name.to_string(), Refusal::declined(why)).into()
}
