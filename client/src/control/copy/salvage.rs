//! The search for copies before positions are given up (6.7).
//!
//! A unit that was removed, or is about to be, may hold records that no listed unit has any more.
//! They are copied to a unit that stays or joins. The term that gives the positions up lists that
//! unit for its unfinished copy (P6), so only positions that no unit held become junk.
//!
//! - SALVAGE-1 An entry is taken only from a unit of this history, at a position that was not
//!   issued again, and only if no unit that stays knows that position. A record is left out if its
//!   writer is found to have appended it again.
//! - SALVAGE-2 No request gives up a record that a unit which answers has, before it is copied. Nor
//!   does a term that finds a loss by itself (P14).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Chain, DecidedLayout, Identity, Layout, Position, ServerEntry, ServerKind, ServerState, Span,
    Stamp, Stripes, Term, WriteKind,
};

use crate::chain::{UnitContent, closed_end, spans};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::{LayoutEdit, PlanError, is_closed_only, lists};
use crate::control::copy::heal::{admit_spare, successor_of};
use crate::control::copy::sole_copies::{REAPPENDED_WITHIN, read_front};
use crate::control::health::describe::{describe_writable, is_empty};
use crate::control::health::unit_history::{ReadableUnit, is_foreign_to_log};
use crate::log::Log;

/// Payload bytes of each unit that are searched for records which their writers appended again.
const RETRY_SEARCH_BYTES_MAX: usize = 64 << 20;

/// Copies the entries in `lost` that only units outside the next layout hold. Returns the new units
/// of `change` that have taken some. After an error, nothing may be given up (SALVAGE-2).
pub(crate) fn salvage<'a>(
    log: &'a Log,
    layout: &'a Layout,
    change: &'a LayoutEdit,
    lost: &'a [Span],
) -> BoxFuture<'a, Result<BTreeSet<Identity>, ChangeError>> {
    Box::pin(async move {
        let closed = Span::new(Position::FIRST, layout.open_segment().start);
        let lost = spans::intersect(lost, &[closed]);
        if lost.is_empty() {
            return Ok(BTreeSet::new());
        }

        let listed = layout.units.iter().chain(&layout.spares);
        let (leaving, staying): (Vec<_>, Vec<_>) =
            listed.partition(|unit| change.leaves(&unit.identity));
        // The layout lists these for some closed chains, but they may have served others, too.
        let retired = staying
            .iter()
            .copied()
            .filter(|unit| is_closed_only(layout, unit) && !layout.spares.contains(unit));
        let sources = layout.removed.iter().chain(leaving).chain(retired);

        let arrivals: Vec<&ServerEntry> = change.successors().collect();
        let mut salvage = Salvage {
            log,
            layout,
            staying: describe_all(log, staying.iter().chain(&arrivals).copied()).await,
            arrivals: arrivals.iter().map(|unit| unit.identity).collect(),
            term_ends: BTreeMap::new(),
            targets: BTreeMap::new(),
        };
        for source in describe_all(log, sources).await {
            let held = spans::intersect(&lost, &[source.stored]);
            if held.is_empty() || is_foreign_to_log(log, layout, &source).await? {
                continue;
            }

            let records = salvage.take_from(&source, held).await?;
            if records > 0 {
                tracing::warn!(unit = %source.entry.name, records, "a unit had the last copy of records, which are kept");
            }
        }

        let targets = salvage.targets.into_values().map(|unit| unit.identity);
        Ok(targets
            .filter(|unit| salvage.arrivals.contains(unit))
            .collect())
    })
}

/// Copies what other units hold of the sought positions, and makes the term that gives up the rest
/// (P14). `None` if nothing is sought, or if a listed unit, which may have more, does not answer.
pub(crate) fn search_sought(
    log: &Log,
) -> BoxFuture<'_, Result<Option<Arc<DecidedLayout>>, ChangeError>> {
    Box::pin(async move {
        let Some(known) = log.shared.layouts.known() else {
            return Ok(None);
        };
        let (layout, sought) = (&known.layout, known.layout.sought());
        let holders = (layout.chains())
            .filter(|(_, stripes)| !spans::intersect(&sought, &[stripes.span]).is_empty())
            .flat_map(|(chain, _)| layout.units_of(chain));
        let answers: Vec<_> = holders
            .map(|unit| async move {
                let now = describe_writable(log, unit, layout.term).await;
                now.is_some_and(|now| now.identity == unit.identity)
            })
            .collect();
        if sought.is_empty() || join_all(answers).await.contains(&false) {
            return Ok(None);
        }

        let change = LayoutEdit {
            searched: sought,
            ..LayoutEdit::default()
        };
        salvage(log, layout, &change, &change.searched).await?;
        let why = "all units were searched for missing records";
        Ok(Some(make_layout(log, layout.term, &change, why).await?))
    })
}

/// Refuses a change that gives up records of the open segment with a unit that answers. No unit
/// takes copies there (SALVAGE-2).
pub(crate) async fn check_open_records(
    log: &Log,
    layout: &Layout,
    change: &LayoutEdit,
    lost: &[Span],
) -> Result<(), ChangeError> {
    let open = layout.open_segment();
    let lost = spans::intersect(lost, &[Span::new(open.start, Position(u64::MAX))]);
    let is_given_up = |unit: &&ServerEntry| {
        !lost.is_empty() && change.leaves(&unit.identity) && lists(open, &unit.identity)
    };

    for unit in describe_all(log, layout.units.iter().filter(is_given_up)).await {
        let last = unit.last_record(log).await?;
        if last.is_some_and(|last| lost.iter().any(|span| span.contains(last.position))) {
            let name = &unit.entry.name;
            return Err(PlanError::Refused(format!(
                "{name} answers, and has records that would be lost; run `milonga cluster heal --wait` first, \
                 which copies them to its chain; or stop {name}, to give them up"
            ))
            .into());
        }
    }
    Ok(())
}

/// Those of `units` that answer at their addresses, and whose disks work.
async fn describe_all<'a>(
    log: &Log,
    units: impl Iterator<Item = &'a ServerEntry>,
) -> Vec<ReadableUnit> {
    let described = join_all(units.map(|unit| async move {
        let kind = ServerKind::LogUnit;
        let found = log
            .calls
            .describe_at(&unit.address, Some(kind))
            .await
            .ok()?;
        let mut readable = ReadableUnit::described(unit, &found);
        if is_empty(&found) {
            readable.stored = Span::new(Position::FIRST, Position::FIRST);
        }
        (found.kind == kind && found.state != ServerState::Failed).then_some(readable)
    }));
    described.await.into_iter().flatten().collect()
}

struct Salvage<'a> {
    log: &'a Log,
    layout: &'a Layout,
    /// The units and spares that answer, and are in the next layout.
    staying: Vec<ReadableUnit>,
    /// Those of these that are new there.
    arrivals: BTreeSet<Identity>,
    /// For each term, the position from which on the next one has issued positions.
    term_ends: BTreeMap<Term, Position>,
    /// The unit that takes the entries of each closed chain, by the start of its segment and its
    /// number.
    targets: BTreeMap<(Position, usize), ServerEntry>,
}

impl Salvage<'_> {
    /// Copies the entries of `source` in `held` (SALVAGE-1). Returns the number of records.
    async fn take_from(
        &mut self,
        source: &ReadableUnit,
        held: Vec<Span>,
    ) -> Result<u64, ChangeError> {
        let retried = self.find_retries(source).await?;

        let mut records = 0;
        for mut rest in held {
            while !rest.is_empty() {
                let mut by_chain = BTreeMap::new();
                for entry in self.read(source, &mut rest).await? {
                    let is_retried = matches!(&entry, UnitContent::Data(head, _) if retried.contains(&head.stamp));
                    let valid = self.valid_part(&entry).await?;
                    for (_, stripes, slice) in self.layout.slices(valid).filter(|_| !is_retried) {
                        let name = (stripes.span.start, stripes.index);
                        let (_, entries) = by_chain.entry(name).or_insert((stripes, vec![]));
                        entries.push(part_of(&entry, slice));
                    }
                }

                for (stripes, entries) in by_chain.into_values() {
                    records += self.store_unknown(stripes, entries).await?;
                }
            }
        }
        Ok(records)
    }

    /// The stamps of the first records after `source` had left. A write that reached only that
    /// unit became junk in the log, and its writer appended it again under the same stamp.
    async fn find_retries(
        &mut self,
        source: &ReadableUnit,
    ) -> Result<BTreeSet<Stamp>, ChangeError> {
        let mut stamps = BTreeSet::new();
        let Some(last) = source.last_record(self.log).await? else {
            return Ok(stamps);
        };
        let left_at = self.end_of_term(last.term).await?;
        let window = Span::new(left_at, left_at.plus(REAPPENDED_WITHIN));

        for unit in &self.staying {
            let (mut rest, mut bytes) = (window.intersect(unit.stored), 0);
            while !rest.is_empty() && bytes < RETRY_SEARCH_BYTES_MAX {
                for entry in self.read(unit, &mut rest).await? {
                    if let UnitContent::Data(head, payload) = entry {
                        bytes += payload.len();
                        stamps.insert(head.stamp);
                    }
                }
            }
        }
        Ok(stamps)
    }

    /// The positions of `entry` that were not issued again after it was written; none if it is no
    /// record, junk or tombstone.
    async fn valid_part(&mut self, entry: &UnitContent) -> Result<Span, ChangeError> {
        let end = match entry {
            UnitContent::Data(head, _) => self.end_of_term(head.term).await?,
            UnitContent::Junk(_, term) => self.end_of_term(*term).await?,
            UnitContent::Collected(span) => span.end,
            UnitContent::Withheld(_)
            | UnitContent::Trimmed(_)
            | UnitContent::Unwritten(_)
            | UnitContent::Unknown(_)
            | UnitContent::Damaged(_) => Position::FIRST,
        };
        Ok(entry.span().intersect(Span::new(Position::FIRST, end)))
    }

    async fn end_of_term(&mut self, term: Term) -> Result<Position, ChangeError> {
        if let Some(end) = self.term_ends.get(&term) {
            return Ok(*end);
        }

        let next = self.log.shared.layouts.decided_at(term.next()).await?;
        // A mirror issues no positions, and its records have term 0 wherever they lie.
        let next = next.filter(|next| !next.layout.settings.is_mirror());
        let issuing = next.as_ref().map_or(self.layout, |next| &next.layout);
        let end = issuing.open_segment().start;
        self.term_ends.insert(term, end);
        Ok(end)
    }

    /// Writes those of `entries`, all of one closed chain, that no unit which stays knows. Returns
    /// the number of records among them.
    async fn store_unknown(
        &mut self,
        stripes: Stripes,
        entries: Vec<UnitContent>,
    ) -> Result<u64, ChangeError> {
        let layout = self.layout;
        let segment = layout.segment_of(stripes.span.start);
        let chain = &segment.chains[usize::from(stripes.index)];

        let mut unknown = spans::union([&entries.iter().map(UnitContent::span).collect()]);
        for unit in &self.staying {
            let is_listed = chain.units.contains(&unit.entry.identity);
            if !is_listed && (!self.may_take(unit, stripes) || unit.stored.is_empty()) {
                continue;
            }

            let in_own_term = layout_of(layout, unit);
            let answers = self.log.chain(&in_own_term, chain);
            let answers = answers.read_all(&unit.entry, &unknown).await?;
            // A member that was never sent a position proves that it was not acknowledged.
            let is_known = |answer: &&UnitContent| {
                answer.is_final() || is_listed && matches!(answer, UnitContent::Unwritten(_))
            };
            let known = answers.iter().filter(is_known).map(UnitContent::span);
            unknown = spans::subtract(&unknown, &spans::union([&known.collect()]));
        }

        let entries: Vec<UnitContent> = entries
            .iter()
            .flat_map(|entry| {
                let parts = spans::intersect(&[entry.span()], &unknown).into_iter();
                parts.map(move |part| part_of(entry, part))
            })
            .collect();
        if entries.is_empty() {
            return Ok(0);
        }

        let target = self.choose_target(stripes).await?;
        // Tombstones need the log's trim points, which the source may have missed.
        let serving = self
            .staying
            .iter()
            .filter(|unit| lists(layout.open_segment(), &unit.entry.identity));
        let with_trims: Vec<&ServerEntry> = serving.map(|unit| &unit.entry).take(1).collect();
        self.log
            .chain(layout, chain)
            .copy(
                &with_trims,
                &target,
                WriteKind::Copy,
                &entries,
                closed_end(layout),
            )
            .await?;

        let records = entries
            .iter()
            .filter(|entry| matches!(entry, UnitContent::Data(..)));
        Ok(records.count() as u64)
    }

    /// True if the next term would list `unit` for a copy of `stripes`, which it does not serve.
    fn may_take(&self, unit: &ReadableUnit, stripes: Stripes) -> bool {
        let (layout, identity) = (self.layout, &unit.entry.identity);
        let is_spare = layout
            .spares
            .iter()
            .any(|spare| spare.identity == *identity);
        (is_spare || self.arrivals.contains(identity) || lists(layout.open_segment(), identity))
            && !lists(layout.segment_of(stripes.span.start), identity)
    }

    /// The unit for the entries of a closed chain: one of its own, of the open chain that goes on
    /// with it, or any other that serves no chain of its segment.
    async fn choose_target(&mut self, stripes: Stripes) -> Result<ServerEntry, ChangeError> {
        let layout = self.layout;
        let (start, number) = (stripes.span.start, usize::from(stripes.index));
        if let Some(target) = self.targets.get(&(start, number)) {
            return Ok(target.clone());
        }

        let chain = &layout.segment_of(start).chains[number];
        let successor = successor_of(&layout.open_segment().chains, chain, number);
        let is_taken = |unit: &ServerEntry| {
            let mut of_segment = self.targets.range((start, 0)..=(start, usize::MAX));
            of_segment.any(|(_, target)| target.identity == unit.identity)
        };
        let candidates = self.staying.iter().filter(|unit| {
            chain.units.contains(&unit.entry.identity)
                || self.may_take(unit, stripes) && !is_taken(&unit.entry)
        });
        let best = candidates.map(|unit| &unit.entry).min_by_key(|unit| {
            let is_in = |chain: &Chain| chain.units.contains(&unit.identity);
            (!is_in(chain), !is_in(successor))
        });
        let Some(mut target) = best.cloned() else {
            let span = stripes.span;
            return Err(PlanError::Refused(format!(
                "a removed unit has records of {span}, and no unit that could take them answers; try `milonga cluster add spare ADDRESS`"
            ))
            .into());
        };

        if layout.unit(target.identity).is_none() {
            target = admit_spare(self.log, layout, &target).await?;
        }
        // Later sources must see what this one has given it.
        for unit in &mut self.staying {
            if unit.entry.identity == target.identity {
                unit.term = layout.term;
                unit.stored.end = unit.stored.end.max(stripes.span.end);
            }
        }
        self.targets.insert((start, number), target.clone());
        Ok(target)
    }

    async fn read(
        &self,
        unit: &ReadableUnit,
        rest: &mut Span,
    ) -> Result<Vec<UnitContent>, ChangeError> {
        Ok(read_front(self.log, &layout_of(self.layout, unit), &unit.entry, rest).await?)
    }
}

/// A layout in which `unit` can be read, in whatever term it is.
fn layout_of(newest: &Layout, unit: &ReadableUnit) -> Layout {
    Layout {
        term: unit.term,
        units: vec![unit.entry.clone()],
        ..newest.clone()
    }
}

/// The part of a record, of junk or of tombstones that lies in `span`.
fn part_of(entry: &UnitContent, span: Span) -> UnitContent {
    match entry {
        UnitContent::Junk(_, term) => UnitContent::Junk(span, *term),
        UnitContent::Collected(_) => UnitContent::Collected(span),
        record => record.clone(),
    }
}
