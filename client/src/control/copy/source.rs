//! Reads a log for a mirror or a backup: its entries, and the trim points of its streams.
//!
//! Trim points always come with an end of the source that was fetched after them. The snapshots
//! that replace the dead records lie below it (GC-12). A tombstone at some position is explained
//! only by trim points above it, so a copy whose cursor holds the trims behind it needs those once
//! (GC-13). A copy gets offloaded records like all others, and no offload point (TIER-3).

use std::collections::BTreeMap;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::READ_BYTES_MAX;
use milonga_wire::{
    Backpointers, ClusterMode, Identity, Incarnation, Layout, Position, Span, StreamId, StreamTrim,
    Term,
};

use crate::chain::tombstones::{STEP_TOMBSTONES_MAX, fetch_trims};
use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::plan::lists;
use crate::log::Log;
use crate::read::archive::offloaded_streams;
use crate::read::entry::{Entry, EntryKind};
use crate::read::follow::Follower;
use crate::read::{ReadMode, read_first};
use crate::trim::streams::highest_points;
use crate::trim::table::TrimTable;

/// Trim points of a log that is being copied.
#[derive(Clone, Debug)]
pub struct SourceTrims {
    /// The trim points.
    pub table: TrimTable,
    /// A copy that has these trim points is consistent once it has all positions below this one.
    pub end: Position,
    /// The archive that has the log's offloaded records, and the offload points that the units
    /// know. They were decided below `end`. Only [`SourceTrims::fetch`] sets it.
    pub offloads: Option<(Identity, TrimTable)>,
}

impl SourceTrims {
    /// Fetches all trim points of `source`, then its end.
    ///
    /// `copied` has the last records of streams in the copy, in ascending order. If the source has
    /// deleted and forgotten one of those streams (GC-10), the result trims it past that record.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn fetch<'a>(
        source: &'a Log,
        copied: &'a [(Position, StreamId)],
    ) -> BoxFuture<'a, Result<Self, Unavailable>> {
        Box::pin(async move {
            let source = &source.with_archive_reads(true);
            let mut table = highest_points(source).await?;
            let mut untrimmed = copied.to_vec();
            untrimmed.retain(|(_, stream)| table.point_of(*stream) == Position::FIRST);

            let tier = source.tier();
            let offloaded = offloaded_streams(source).await?;
            let tier = tier.filter(|_| source.tier() == tier);
            let offloads = tier.map(|it| (it, table.offload_points(&offloaded)));

            table.exclude_offloads(&offloaded);
            table.extend(find_forgotten(source, &untrimmed).await?);
            let end = consistent_end(source).await?;
            Ok(Self {
                table,
                end,
                offloads,
            })
        })
    }
}

/// Trims past those of `records` that `source` has collected: all their streams were trimmed there.
async fn find_forgotten(
    source: &Log,
    records: &[(Position, StreamId)],
) -> Result<Vec<(StreamTrim, Backpointers)>, Unavailable> {
    let mut positions: Vec<Position> = records.iter().map(|(position, _)| *position).collect();
    positions.dedup();
    let mut collected = vec![];
    let mut rest = &positions[..];
    while !rest.is_empty() {
        let entries = read_first(source, rest, READ_BYTES_MAX as usize, ReadMode::Spread).await?;
        rest = &rest[entries.len().clamp(1, rest.len())..];
        collected.extend(
            entries
                .iter()
                .filter(|it| is_tombstone(it))
                .map(|it| it.position),
        );
    }

    if !collected.is_empty() {
        // A record that was declared lost became junk, which is collected, too.
        let newest = source.newest_layout().await?;
        collected.retain(|position| newest.layout.lost_around(*position).is_none());
    }

    let dead = records
        .iter()
        .filter(|(last, _)| collected.binary_search(last).is_ok());
    let trims = dead.map(|&(last, stream)| {
        let to = last.next();
        (StreamTrim { stream, to }, Backpointers::Unknown)
    });
    Ok(trims.collect())
}

/// The end of `source`, unless that is an inconsistent mirror itself.
pub(super) async fn consistent_end(source: &Log) -> Result<Position, Unavailable> {
    loop {
        let end = source.end().await?;
        let layout = &source.layout().await?.layout;
        if let ClusterMode::Inconsistent { below } = layout.settings.mode {
            return Err(Unavailable::Inconsistent(below));
        }
        if layout.term <= end.term {
            return Ok(end.counter);
        }
    }
}

/// An end of `source` below which no later term begins (7.4), so that a copy can always reach it.
async fn lasting_end(source: &Log) -> Result<Position, Unavailable> {
    let mut backoff = source.backoff();
    loop {
        let end = consistent_end(source).await?;
        let last = Position(end.0.saturating_sub(1));
        if source.read(last).await?.kind != EntryKind::Unwritten {
            return Ok(end);
        }
        backoff
            .pause(|| format!("position {last} is a hole"))
            .await?;
    }
}

fn is_tombstone(entry: &Entry) -> bool {
    entry.kind == EntryKind::Collected
}

/// Consecutive positions of a log that is being copied.
#[derive(Clone, Debug)]
pub struct SourceBatch {
    /// Records, junk and tombstones, at least one; or a single entry that is trimmed or unknown.
    pub entries: Vec<Entry>,
    /// Further tombstones right behind the entries, often none. The batch ends with this span.
    pub tombstones: Span,
    /// Set if the batch has a tombstone: the trim points that the copy needs first, without those
    /// of earlier batches. The batch lies below their end.
    pub trims: Option<SourceTrims>,
}

/// Follows a log for a copy. Long ranges of tombstones take few requests.
///
/// Each trim point is handed out once. After a batch was not stored, continue with a new reader.
pub struct SourceReader {
    source: Log,
    follower: Follower,
    /// The client's term when the follower was made. It reads in no earlier one.
    term: Option<Term>,
    /// For each unit, the cursor up to which its trim points were handed out.
    cursors: BTreeMap<Incarnation, u64>,
    /// Of the streams with offloaded records, the units' points and the trim points that were
    /// handed out. Such a trim point rises without a change at the units.
    tiered: (TrimTable, TrimTable),
    /// The end that came with the last trim points.
    end: Position,
}

impl SourceReader {
    /// Begins at `from`.
    pub fn new(source: &Log, from: Position) -> Self {
        let source = source.with_archive_reads(true);
        Self {
            term: source.shared.layouts.known().map(|it| it.layout.term),
            follower: source.follow(from),
            source,
            cursors: BTreeMap::new(),
            tiered: Default::default(),
            end: Position::FIRST,
        }
    }

    /// Checks that the units withhold no record from `source`.
    ///
    /// # Errors
    /// [`Unavailable::Protocol`], with the role that is needed.
    pub fn check_role(source: &Log) -> Result<(), Unavailable> {
        if source.caller().is_trusted() {
            return Ok(());
        }
        let role = source.caller().role;
        Err(Unavailable::Protocol(format!(
            "a {role} certificate may not read the users, so its copy would be incomplete; use one of role trusted"
        )))
    }

    /// The first position of the next batch.
    pub fn position(&self) -> Position {
        self.follower.position()
    }

    /// Continues at `position`. No trim point is missed if that lies ahead.
    pub(super) fn seek(&mut self, position: Position) {
        self.term = self.source.shared.layouts.known().map(|it| it.layout.term);
        self.follower = self.source.follow(position);
    }

    /// Reads the next batch, and waits for one at the end of the log. A reader whose call was
    /// cancelled has to be replaced.
    ///
    /// # Errors
    /// [`Unavailable`]. The reader keeps its position: call again.
    pub fn next_batch(&mut self) -> BoxFuture<'_, Result<SourceBatch, Unavailable>> {
        Box::pin(async move {
            Self::check_role(&self.source)?;
            let from = self.position();
            let mut backoff = None;
            loop {
                let trouble = match self.try_next().await {
                    Ok(Some(batch)) => {
                        if self.position() != batch.tombstones.end {
                            self.seek(batch.tombstones.end);
                        }
                        return Ok(batch);
                    }
                    other => other.err(),
                };
                let term = self.term.unwrap_or_default();
                self.seek(from);
                if let Some(trouble) = trouble {
                    let backoff = backoff.get_or_insert_with(|| self.source.backoff());
                    self.source.on_error(backoff, term, trouble).await?;
                }
            }
        })
    }

    /// `None` if tombstones may have been read in an earlier term. Their unit may have left since,
    /// with the only copy of a trim point.
    async fn try_next(&mut self) -> Result<Option<SourceBatch>, Interruption> {
        let mut entries = self.follower.next_some().await?;
        let is_held = |it: &&Entry| {
            !matches!(
                it.kind,
                EntryKind::Trimmed | EntryKind::Unknown | EntryKind::Unwritten
            )
        };
        entries.truncate(entries.iter().take_while(is_held).count().max(1));
        let after = entries[entries.len() - 1].position.next();
        let mut batch = SourceBatch {
            entries,
            tombstones: Span::new(after, after),
            trims: None,
        };

        let Some(first) = batch.entries.iter().find(|it| is_tombstone(it)) else {
            return Ok(Some(batch));
        };
        if batch.entries.iter().all(is_tombstone) {
            batch.tombstones.end = self.tombstones_end(after).await?;
        }

        let decided = self.source.layout().await?;
        if Some(decided.layout.term) != self.term {
            return Ok(None);
        }
        let span = Span::new(first.position, batch.tombstones.end);
        let trims = self.explain(&decided.layout, span).await?;
        batch.entries.retain(|entry| entry.position < trims.end);
        batch.tombstones = Span::new(after.min(trims.end), span.end.min(trims.end));
        batch.trims = Some(trims);
        Ok(Some(batch))
    }

    /// The end of the tombstones from `from` on, as far as one step goes.
    async fn tombstones_end(&self, from: Position) -> Result<Position, Unavailable> {
        let step = Span::new(from, from.plus(STEP_TOMBSTONES_MAX));
        let end = self.source.skip_trimmed(step).await?;
        // That also passes a trim of the whole log, which no stream's trim point explains.
        let is_overtaken = self.source.trimmed().await? > from;
        Ok(if is_overtaken { from } else { end })
    }

    /// The new trim points of all units from which tombstones in `span` may have been read.
    async fn explain(&mut self, layout: &Layout, span: Span) -> Result<SourceTrims, Interruption> {
        let mut fetches = vec![];
        for unit in &layout.units {
            let mut segments = layout.segments.iter();
            if segments.any(|it| !it.span().intersect(span).is_empty() && lists(it, &unit.identity))
            {
                let from = self.cursors.get(&unit.incarnation).copied().unwrap_or(0);
                let fetch = fetch_trims(&self.source.calls, unit, layout.term, from);
                fetches.push(async move { (unit.incarnation, fetch.await) });
            }
        }

        let mut table = TrimTable::default();
        let mut cursors = BTreeMap::new();
        for (unit, fetched) in join_all(fetches).await {
            let (trims, next) = fetched?;
            table.extend(trims);
            cursors.insert(unit, next);
        }

        let offloaded = offloaded_streams(&self.source).await?;
        let (points, handed_out) = &self.tiered;
        table.extend(points.with_tails());
        let is_tiered = |(trim, _): &(StreamTrim, _)| offloaded.contains_key(&trim.stream);
        let points = table.with_tails().filter(is_tiered).collect();
        table.exclude_offloads(&offloaded);
        let tiered = (points, table.with_tails().filter(is_tiered).collect());

        let is_new =
            |(trim, _): &(StreamTrim, _)| trim.to > span.start && handed_out.is_raised_by(*trim);
        let table: TrimTable = table.with_tails().filter(is_new).collect();

        if table != TrimTable::default() || self.end <= span.start {
            self.end = lasting_end(&self.source).await?;
        }
        if self.end <= span.start {
            let why = format!(
                "position {} is collected, and lies above the end",
                span.start
            );
            return Err(Unavailable::Protocol(why).into());
        }

        (self.cursors, self.tiered) = (cursors, tiered);
        Ok(SourceTrims {
            table,
            end: self.end,
            offloads: None,
        })
    }
}
