//! Mirrors: clusters that take the records of another one, at the same positions.
//!
//! ```text
//! source ── follow ──▶ copier ── write ────▶ all units of the chain, in the mirror
//!                             ── advance ──▶ its sequencer: readers there see the records
//! ```
//! All state is in the mirror itself: a restarted copier, or a second one, writes the same records
//! to the same positions.
//!
//! - MIRROR-1 Records are on all their replicas before any later ones are written. So a mirror that
//!   is promoted holds the records of its source up to some position, and none behind it.
//! - MIRROR-2 The end of a mirror passes a position only if its replicas hold the record, or if it
//!   is junk in the source. So readers may fill holes, as in any log.
//! - MIRROR-3 A mirror repeats a trim of records that it holds only once it has everything that the
//!   source had at that time: snapshots that replace them lie further up. Exception: a mirror that
//!   the trim has overtaken starts over at the trim point.
//! - MIRROR-4 A source hands over to one mirror, once. The term that ends its appends names that
//!   cluster, and the term since which that has been a mirror. A promotion fails if its cluster was
//!   promoted meanwhile and is a mirror again. It fails, or is undone, if its source was promoted.
//! - MIRROR-5 A cluster that has handed over gives readers no end, and so nothing as current. It
//!   becomes an ordinary mirror once it follows a cluster that takes appends, and has all that this
//!   had when the copier began.
//! - MIRROR-6 A mirror stores trim points that are ahead of it, and tombstones, only in a term
//!   whose layout calls it inconsistent below an end that was fetched after them (GC-13). Below
//!   that end MIRROR-1 is suspended. Only a term that opens at or above it makes the mirror
//!   consistent, and no inconsistent one is promoted, copied, or read as current.
//! - MIRROR-7 A mirror's layout names the losses of its source before it has any record that was
//!   read after them. So it serves no keyspace with a hole as whole, either (ETCD-17).

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{
    Backpointers, ClusterMode, ConfirmedEnd, DecidedLayout, FeatureLevel, Layout, Position,
    Refusal, SequencerReply, SequencerRequest, SpaceClass, Span, StreamId, StreamTail, StreamTrim,
    Term, WriteKind,
};

use crate::append::room::full_unit_of;
use crate::chain::holes::resolve_holes;
use crate::chain::tombstones::send_trims;
use crate::chain::{UnitContent, spans};
use crate::cluster::calls::unexpected;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::finish::trim_unit;
use crate::control::change::plan::LayoutEdit;
use crate::control::change::stream_tails::{send_streams, streams, tail_below};
use crate::control::copy::backup::{copied_head, copied_record, group_by_chain};
use crate::control::copy::source::{SourceBatch, SourceReader, SourceTrims, consistent_end};
use crate::control::forget::forget_with_source;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::follow::Follower;
use crate::trim::TrimError;
use crate::trim::streams::{highest_trims, trim_streams_with_source};
use crate::trim::table::TrimTable;
use crate::trim::trim_with_source;

/// Terms that a change may take, if other clients make some in between.
const TERMS: u32 = 8;
/// Most positions of both clusters that are read at a time to find a record that both have.
const COMPARED_MAX: u64 = 1_024;
/// Tombstones in a row after which a comparison looks for their end.
const SKIPPED_AFTER: u64 = 8_192;

/// The error of a mirror operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MirrorError {
    /// The source could not be read. Try again.
    #[error("the source: {0}")]
    Source(Unavailable),
    /// The mirror could not be written to. Try again.
    #[error("the mirror: {0}")]
    Mirror(Unavailable),
    /// The change of one of the clusters to a mirror, or back, was not completed. Try again.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The cluster that should become a mirror takes appends.
    #[error(
        "the cluster has records and takes appends; expected a mirror, or a new cluster; \
         once the source was promoted, `--demote` makes its former source a mirror"
    )]
    TakesAppends,
    /// The source has trimmed all records that could be compared with the mirror.
    #[error(
        "the source has trimmed the last records of the mirror, so they cannot be compared; begin the mirror with new servers"
    )]
    Incomparable,
    /// Both clients have certificates of one cluster.
    #[error("a cluster cannot be its own mirror; name the cluster file of another one")]
    SameCluster,
    /// The mirror writes to its units one after the other.
    #[error("a mirror needs parallel writes; try `milonga cluster set writes=parallel` there")]
    SerialWrites,
    /// The cluster was promoted, or never was a mirror.
    #[error("the cluster is no longer a mirror, and takes its own appends")]
    Promoted,
    /// The source is a mirror, and did not become one for this promotion (MIRROR-4).
    #[error(
        "the source is a mirror itself, so another cluster may take appends; mirror that cluster, and pass it as `--source`; \
         if none takes appends, repeat an interrupted promotion, or promote the mirror with the highest end with `--force-lose-data`"
    )]
    SourceIsMirror,
    /// Another client promoted one of the clusters during this call (MIRROR-4).
    #[error(
        "another promotion came in between, and this cluster is a mirror; see with `milonga cluster status` which cluster takes appends; \
         if none does, promote the longest with `--force-lose-data`"
    )]
    Superseded,
    /// The mirror cannot be promoted before it has copied up to this position (MIRROR-6).
    #[error(
        "the mirror is inconsistent until it reaches position {0}: it lacks trimmed records, and the snapshots that replace them; \
         let it catch up with its source; if that is lost, restore a backup, \
         or stop the mirror and take one from its directories with `--force-lose-data`"
    )]
    Inconsistent(Position),
    /// The clusters hold different records.
    #[error(
        "the clusters hold different records from position {start} on; save those that only one of them has, \
         as with `milonga log read {start}..`, then begin the mirror with new servers", start = .0.start
    )]
    Diverged(Span),
    /// No log unit of one cluster can read a position.
    #[error(
        "no log unit of the {cluster} can read position {position}; try `milonga cluster repair` there, or `milonga cluster declare-lost`"
    )]
    Unreadable {
        /// `source` or `mirror`.
        cluster: &'static str,
        /// The position.
        position: Position,
    },
}

impl MirrorError {
    /// True if a later attempt may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Source(error) | Self::Mirror(error) => {
                // Disk space may be freed, a unit may learn of its term, and a mirror may catch up.
                let is_transient = matches!(
                    error,
                    Unavailable::Refused(_, Refusal::DiskFull | Refusal::AboveWatermark { .. })
                        | Unavailable::Inconsistent(_)
                );
                error.is_retryable() || is_transient
            }
            // Units may be about to come back.
            Self::Change(_) | Self::Unreadable { .. } => true,
            Self::TakesAppends
            | Self::Incomparable
            | Self::SameCluster
            | Self::SerialWrites
            | Self::Promoted
            | Self::SourceIsMirror
            | Self::Superseded
            | Self::Inconsistent(_)
            | Self::Diverged(_) => false,
        }
    }
}

/// Copies the records of one cluster to another.
pub struct MirrorCopier {
    source: Log,
    mirror: Log,
    reader: SourceReader,
    /// The last record known to be in both, or the start without one.
    shared: Position,
    /// Set while the mirror is a former source that has not caught up (MIRROR-5).
    backlog: Option<HandOverBacklog>,
}

/// The records that a former source must copy before it is read again.
#[derive(Clone, Copy)]
struct HandOverBacklog {
    /// The hand-over that ends then. A later one needs other records.
    mode: ClusterMode,
    end: Position,
}

impl MirrorCopier {
    /// Makes `mirror`, a cluster without records, a mirror of `source`, or continues one. With
    /// `demote`, it may also have records that the source has, too, and takes no more appends: that
    /// is for the former source of a promoted mirror. Needs the control role there, and any role at
    /// the source.
    ///
    /// # Errors
    /// [`MirrorError`].
    pub fn begin<'a>(
        source: &'a Log,
        mirror: &'a Log,
        demote: bool,
    ) -> BoxFuture<'a, Result<Self, MirrorError>> {
        Box::pin(async move {
            if source.caller().cluster == mirror.caller().cluster {
                return Err(MirrorError::SameCluster);
            }
            SourceReader::check_role(source).map_err(MirrorError::Source)?;

            let source = &source.with_outdated_reads();
            // The records that let both clusters free space come behind those that filled them.
            let mirror = &mirror.with_outdated_reads().with_space(SpaceClass::Reserve);
            // In this order: another copier may begin the mirror in between.
            let mut end = mirror.end().await.map_err(MirrorError::Mirror)?.counter;
            let decided = mirror.newest_layout().await.map_err(MirrorError::Mirror)?;
            if !decided.layout.is_parallel() {
                return Err(MirrorError::SerialWrites);
            }
            consistent_end(source).await.map_err(MirrorError::Source)?;

            let was_mirror = decided.layout.settings.is_mirror();
            let theirs = source.newest_layout().await.map_err(MirrorError::Source)?;
            let follows_primary = !theirs.layout.settings.is_mirror();
            let mut mode = decided.layout.settings.mode;
            if !was_mirror && end > Position::FIRST {
                if !demote || !follows_primary {
                    return Err(MirrorError::TakesAppends);
                }
                mode = handed_over_to(&theirs.layout);
            } else if !was_mirror {
                mode = ClusterMode::Mirror;
            }

            let mut shared = find_shared(source, mirror, end).await?;
            if !was_mirror {
                let why = "it follows another cluster";
                let decided = change_mode(mirror, ClusterMode::Primary, mode, why).await?;
                mode = decided.layout.settings.mode;
                end = mirror.end().await.map_err(MirrorError::Mirror)?.counter;
                // A writer may have appended in between.
                shared = match find_shared(source, mirror, end).await {
                    Err(error @ MirrorError::Diverged(_)) => {
                        change_mode(
                            mirror,
                            mode,
                            ClusterMode::Primary,
                            "it has records of its own",
                        )
                        .await?;
                        return Err(error);
                    }
                    shared => shared?,
                };
            }

            let mut backlog = None;
            if follows_primary && matches!(mode, ClusterMode::HandedOver { .. }) {
                let end = source.end().await.map_err(MirrorError::Source)?.counter;
                backlog = Some(HandOverBacklog { mode, end });
            }

            let mut copier = Self {
                source: source.clone(),
                mirror: mirror.clone(),
                reader: SourceReader::new(source, end),
                shared: shared.unwrap_or(end),
                backlog,
            };
            copier.continue_at(end).await?;
            copier.end_backlog().await?;
            Ok(copier)
        })
    }

    /// The first position that was not copied yet.
    pub fn position(&self) -> Position {
        self.reader.position()
    }

    /// The first position that the source must keep: only a record that both clusters hold proves
    /// that the mirror belongs to this source.
    pub fn needs_from(&self) -> Position {
        self.shared
    }

    /// Copies the next records, and waits for some at the end of the source. Returns them.
    ///
    /// # Errors
    /// [`MirrorError`]. Call again after one that is retryable. A copier whose copy was cancelled
    /// has to be replaced by a new one.
    pub fn copy(&mut self) -> BoxFuture<'_, Result<Vec<Entry>, MirrorError>> {
        Box::pin(async move {
            // The last call may have failed at this step, and no further record may come.
            self.end_backlog().await?;

            let next = self.reader.next_batch().await;
            let batch = next.map_err(MirrorError::Source)?;
            let entries = &batch.entries;
            let from = entries[0].position;
            if let EntryKind::Trimmed | EntryKind::Unknown | EntryKind::Unwritten = entries[0].kind
            {
                self.reader.seek(from);
                if entries[0].kind != EntryKind::Trimmed {
                    return Err(MirrorError::Unreadable {
                        cluster: "source",
                        position: from,
                    });
                }
                if from > Position::FIRST {
                    tracing::warn!(%from, "the source has trimmed uncopied records; the mirror starts over at its trim point");
                }
                self.skip_trimmed().await?;
                return Ok(vec![]);
            }

            let written = match (self.copy_losses().await, &batch.trims) {
                (Err(error), _) => Err(error),
                (Ok(()), None) => self.write(entries).await,
                (Ok(()), Some(trims)) => self.write_overtaken(&batch, trims).await,
            };
            let end = match written {
                Ok(end) => end,
                Err(error) => {
                    self.reader = SourceReader::new(&self.source, from);
                    return Err(error);
                }
            };

            let records = entries.iter().filter(|entry| entry.payload().is_some());
            let last = records.map(|entry| entry.position).rfind(|at| *at < end);
            self.shared = last.unwrap_or(self.shared);
            if end != self.reader.position() {
                // Trim points of the batch may not have been stored, even if the next step fails.
                self.reader = SourceReader::new(&self.source, from);
                self.continue_at(end).await?;
            }
            self.end_backlog().await?;
            Ok(batch.entries)
        })
    }

    /// Begins a term of the mirror that names the losses of the source, if it lacks any (MIRROR-7).
    async fn copy_losses(&self) -> Result<(), MirrorError> {
        let source = self.source.layout().await.map_err(MirrorError::Source)?;
        let theirs = source.layout.losses();
        for _ in 0..TERMS {
            let decided = self.mirror.layout().await.map_err(MirrorError::Mirror)?;
            let layout = &decided.layout;
            let mut restore = layout.restore.clone();
            restore.lost = spans::union([&restore.lost, &theirs]);
            if restore == layout.restore || layout.level < FeatureLevel::PROTECTIONS {
                return Ok(());
            }
            if !decided.layout.settings.is_mirror() {
                return Err(MirrorError::Promoted);
            }

            let change = LayoutEdit {
                restore: Some(restore),
                ..LayoutEdit::default()
            };
            let why = "its source has lost records";
            make_layout(&self.mirror, layout.term, &change, why).await?;
        }
        Err(ChangeError::Outranked.into())
    }

    /// Makes a former source or an inconsistent mirror an ordinary one, if it has caught up
    /// (MIRROR-5, MIRROR-6).
    async fn end_backlog(&mut self) -> Result<(), MirrorError> {
        loop {
            let decided = self.mirror.layout().await.map_err(MirrorError::Mirror)?;
            let mode = decided.layout.settings.mode;
            if !matches!(mode, ClusterMode::Inconsistent { below } if below <= self.position()) {
                break;
            }
            // The end may have stepped back.
            let end = end_inconsistency(&self.mirror, &decided.layout).await?;
            self.reader = SourceReader::new(&self.source, end.min(self.position()));
        }
        if let Some(backlog) = self.backlog
            && self.position() >= backlog.end
        {
            let why = "it has caught up with the cluster that takes appends";
            change_mode(&self.mirror, backlog.mode, ClusterMode::Mirror, why).await?;
            self.backlog = None;
        }
        Ok(())
    }

    /// Copies up to the present end of the source. Returns the number of positions between.
    pub(crate) async fn catch_up(&mut self) -> Result<u64, MirrorError> {
        let end = self.source.end().await.map_err(MirrorError::Source)?;
        let behind = end.counter.0.saturating_sub(self.position().0);
        while self.position() < end.counter {
            self.copy().await?;
        }
        Ok(behind)
    }

    /// Writes `entries`, and returns the end of the mirror. It differs from the end of `entries` if
    /// a new term or another copier moved it.
    async fn write(&self, entries: &[Entry]) -> Result<Position, MirrorError> {
        let mut backoff = self.mirror.backoff();
        let mut rest = entries;
        loop {
            let decided = self.mirror.layout().await.map_err(MirrorError::Mirror)?;
            if !decided.layout.settings.is_mirror() {
                return Err(MirrorError::Promoted);
            }
            match self.write_stripe(&decided.layout, rest).await {
                Ok(end) => {
                    let first = rest[0].position;
                    match rest.get(end.0.wrapping_sub(first.0) as usize..) {
                        Some(left) if !left.is_empty() && end > first => rest = left,
                        Some(_) | None => return Ok(end),
                    }
                    backoff = self.mirror.backoff();
                }
                Err(trouble) => {
                    let term = decided.layout.term;
                    let handled = self.mirror.on_error(&mut backoff, term, trouble).await;
                    handled.map_err(MirrorError::Mirror)?;
                }
            }
        }
    }

    /// Writes those of `entries` that lie in the first stripe, moves the end behind them, and
    /// returns it.
    async fn write_stripe(
        &self,
        layout: &Layout,
        entries: &[Entry],
    ) -> Result<Position, Interruption> {
        let log = &self.mirror;
        let all = Span::new(
            entries[0].position,
            entries[entries.len() - 1].position.next(),
        );
        let (chain, _, stripe) = layout.slices(all).next().expect("a span is never empty");
        let chain = log.chain(layout, chain);

        // Below the open segment, an earlier copier wrote all of it before the term began.
        if stripe.start < layout.open_segment().start {
            return self
                .advance(layout, Span::new(stripe.start, stripe.start), vec![])
                .await;
        }
        if log.shared.full.any(log.space())
            && let Some(why) = full_unit_of(log, &chain).await
        {
            return Err(why.into());
        }

        let entries = &entries[..stripe.len() as usize];
        let records: Vec<UnitContent> = entries.iter().filter_map(copied_record).collect();
        let junk: Vec<Position> = entries
            .iter()
            .filter(|entry| entry.payload().is_none())
            .map(|entry| entry.position)
            .collect();
        let junk = spans::of_positions(&junk);

        let fence = ConfirmedEnd {
            end: stripe.end,
            term: layout.term,
        };
        let pushed = chain
            .units()
            .map(|unit| chain.push(unit, WriteKind::Follow, &records, fence));
        let pushed: Result<(), Interruption> = join_all(pushed).await.into_iter().collect();
        pushed?;

        let end = self
            .advance(layout, stripe, last_positions(entries))
            .await?;
        if !junk.is_empty()
            && let Err(error) = chain.resolve(&junk, fence).await
        {
            tracing::debug!(%error, "holes were not filled; a reader will");
        }
        Ok(end)
    }

    /// Like [`MirrorCopier::write`], for a batch with tombstones (MIRROR-6).
    async fn write_overtaken(
        &self,
        batch: &SourceBatch,
        trims: &SourceTrims,
    ) -> Result<Position, MirrorError> {
        let log = &self.mirror;
        let mut backoff = log.backoff();
        loop {
            // A late copier must not mark a mirror that another one has taken further.
            let end = log.end().await.map_err(MirrorError::Mirror)?;
            let decided = log.layout().await.map_err(MirrorError::Mirror)?;
            let layout = &decided.layout;
            match layout.settings.mode {
                ClusterMode::Primary => return Err(MirrorError::Promoted),
                _ if end.counter != batch.entries[0].position => return Ok(end.counter),
                _ if end.term != layout.term => continue,
                // It would end as an ordinary mirror, without having caught up (MIRROR-5).
                ClusterMode::HandedOver { .. } if self.backlog.is_none() => {
                    return Err(MirrorError::SourceIsMirror);
                }
                ClusterMode::Inconsistent { below } if below >= trims.end => {}
                ClusterMode::Mirror
                | ClusterMode::HandedOver { .. }
                | ClusterMode::Inconsistent { .. } => {
                    let change = LayoutEdit {
                        mode: Some(ClusterMode::Inconsistent { below: trims.end }),
                        ..LayoutEdit::default()
                    };
                    let why = "the source has trimmed streams further than the mirror had copied";
                    make_layout(log, layout.term, &change, why).await?;
                    continue;
                }
            }

            match self.write_unordered(layout, batch, &trims.table).await {
                Ok(end) => return Ok(end),
                Err(trouble) => {
                    let handled = log.on_error(&mut backoff, layout.term, trouble).await;
                    handled.map_err(MirrorError::Mirror)?;
                }
            }
        }
    }

    /// Writes `trims`, then `batch` to all chains at once. Moves the end behind it, and returns it.
    async fn write_unordered(
        &self,
        layout: &Layout,
        batch: &SourceBatch,
        trims: &TrimTable,
    ) -> Result<Position, Interruption> {
        let log = &self.mirror;
        let trims: Vec<_> = trims.with_tails().collect();
        for unit in &layout.units {
            send_trims(&log.calls, unit, layout.term, &trims).await?;
        }

        let all = Span::new(batch.entries[0].position, batch.tombstones.end);
        let fence = ConfirmedEnd {
            end: all.end,
            term: layout.term,
        };

        let open = layout.open_segment();
        let mut groups = group_by_chain(open, &batch.entries);
        let mut junk = vec![];
        let mut writes = vec![];
        for (number, group) in groups.iter_mut().enumerate() {
            let holes = group.extract_if(.., |it| matches!(it, UnitContent::Junk(..)));
            junk.extend(holes.map(|it| it.span()));
            let group = &*group;
            let chain = log.chain(layout, &open.chains[number]);
            if log.shared.full.any(log.space())
                && let Some(why) = full_unit_of(log, &chain).await
            {
                return Err(why.into());
            }
            for unit in chain.units() {
                writes.push(async move {
                    chain.push(unit, WriteKind::Follow, group, fence).await?;
                    let tombstones = spans::of_stripes(open.stripes(number), batch.tombstones);
                    Ok(chain.store_tombstones(unit, &tombstones).await?)
                });
            }
        }
        join_all(writes)
            .await
            .into_iter()
            .collect::<Result<(), Interruption>>()?;

        let end = self
            .advance(layout, all, last_positions(&batch.entries))
            .await?;
        if let Err(error) = resolve_holes(log, layout, &junk, fence).await {
            tracing::debug!(%error, "holes were not filled; a reader will");
        }
        Ok(end)
    }

    /// Moves the end of the mirror, if it is within `written`, and returns it.
    async fn advance(
        &self,
        layout: &Layout,
        written: Span,
        streams: Vec<StreamTail>,
    ) -> Result<Position, Interruption> {
        let request = SequencerRequest::Advance {
            from: written.start,
            to: written.end,
            streams,
        };
        match self.mirror.ask_sequencer(layout, request).await? {
            SequencerReply::Advanced { end } => Ok(end),
            _ => Err(unexpected(&layout.sequencer.name).into()),
        }
    }

    /// Continues at `end`, the end of the mirror. Another copier may have moved it to the trim
    /// point of the source, and have stopped before it was done with that.
    async fn continue_at(&mut self, end: Position) -> Result<(), MirrorError> {
        let trimmed = self.source.trimmed().await.map_err(MirrorError::Source)?;
        if trimmed > Position::FIRST && trimmed >= end {
            return self.skip_trimmed().await;
        }
        self.reader = SourceReader::new(&self.source, end);
        Ok(())
    }

    /// Continues at the trim point of the source. The mirror begins a term there, since units trim
    /// only what lies below the open segment, and another one after that, since its sequencer has
    /// to learn which streams have trimmed records (H39).
    async fn skip_trimmed(&mut self) -> Result<(), MirrorError> {
        let log = &self.mirror;
        let to = self.source.trimmed().await.map_err(MirrorError::Source)?;
        let streams: Vec<(StreamId, Backpointers)> = streams(&self.source)
            .await
            .map_err(MirrorError::Source)?
            .into_iter()
            .map(|(stream, last)| (stream, tail_below(last, to)))
            .filter(|(_, last)| *last != Backpointers::Known(vec![]))
            .collect();

        let why = "the source was trimmed further than the mirror had copied";
        let mut change = LayoutEdit {
            open_at: Some(to),
            ..LayoutEdit::default()
        };

        let mut backoff = log.backoff();
        loop {
            let decided = log.layout().await.map_err(MirrorError::Mirror)?;
            let layout = &decided.layout;
            // A promotion begins another term, which refuses the requests below.
            if !layout.settings.is_mirror() {
                return Err(MirrorError::Promoted);
            }
            if layout.open_segment().start < to {
                make_layout(log, layout.term, &change, why).await?;
                continue;
            }

            let adopted = async {
                for unit in &layout.units {
                    trim_unit(log, layout, unit, to, to).await?;
                }
                Ok::<_, Interruption>(
                    send_streams(log, layout, layout.units.iter(), &streams).await?,
                )
            };
            match adopted.await {
                Ok(()) => {
                    change.open_at = None;
                    make_layout(log, layout.term, &change, why).await?;
                    break;
                }
                Err(trouble) => {
                    let handled = log.on_error(&mut backoff, layout.term, trouble).await;
                    handled.map_err(MirrorError::Mirror)?;
                }
            }
        }

        self.reader = SourceReader::new(&self.source, to);
        self.shared = to;
        Ok(())
    }
}

/// Begins the term after `layout`, which is consistent if the mirror has come far enough, and
/// returns the mirror's end. Its sequencer learns the streams whose records are all collected.
async fn end_inconsistency(mirror: &Log, layout: &Layout) -> Result<Position, MirrorError> {
    let why = "it has caught up with the trims of its source";
    make_layout(mirror, layout.term, &LayoutEdit::default(), why).await?;
    Ok(mirror.end().await.map_err(MirrorError::Mirror)?.counter)
}

/// Repeats the trims of a source in its mirror, when it has caught up with them (MIRROR-3).
#[derive(Debug, Default)]
pub struct MirrorTrimmer {
    /// The source's trim points and end at an earlier call. A mirror under load is never at the
    /// present end.
    earlier: Option<(Position, SourceTrims)>,
    /// The trim points of streams that all units of the mirror have confirmed.
    applied: TrimTable,
}

impl MirrorTrimmer {
    /// Trims `mirror` as far as it may, and copies the names of streams. Call it repeatedly.
    ///
    /// # Errors
    /// [`MirrorError`]; [`MirrorError::Promoted`] if it is no longer a mirror.
    pub fn trim<'a>(
        &'a mut self,
        source: &'a Log,
        mirror: &'a Log,
    ) -> BoxFuture<'a, Result<(), MirrorError>> {
        Box::pin(async move {
            let decided = mirror.newest_layout().await.map_err(MirrorError::Mirror)?;
            if !decided.layout.settings.is_mirror() {
                return Err(MirrorError::Promoted);
            }

            let source = &source.with_outdated_reads();
            let mirror = &mirror.with_outdated_reads();
            let names: Vec<String> = source.stream_names().await.into_values().collect();
            mirror.name_streams(&names).await;

            let own = highest_trims(mirror).await.map_err(MirrorError::Mirror)?;
            let orphans = find_orphans(source, mirror).await?;
            // Keep this order: the records below the end replace what was trimmed before.
            let start = source.trimmed().await.map_err(MirrorError::Source)?;
            let trims = SourceTrims::fetch(source, &orphans)
                .await
                .map_err(MirrorError::Source)?;
            let forgotten: Vec<StreamTrim> = own
                .points()
                .filter(|it| trims.table.point_of(it.stream) == Position::FIRST)
                .collect();

            let now = (start, trims);
            let copied = mirror.end().await.map_err(MirrorError::Mirror)?.counter;
            let earlier = &*self.earlier.get_or_insert_with(|| now.clone());
            let Some((start, reached)) = [&now, earlier]
                .into_iter()
                .find(|(_, kept)| kept.end <= copied)
            else {
                return Ok(());
            };

            // Also if some unit is trimmed that far: an earlier call may have reached only that
            // one.
            let is_new = |it: &StreamTrim| self.applied.is_raised_by(*it) || own.is_raised_by(*it);
            let raised: Vec<StreamTrim> = reached.table.points().filter(is_new).collect();
            let trimmed = async {
                trim_with_source(mirror, *start, true).await?;
                trim_streams_with_source(mirror, &raised, true).await?;
                forget_with_source(mirror, &forgotten, true).await
            };
            match trimmed.await {
                Ok(_) => self.applied = reached.table.clone(),
                Err(TrimError::BeyondEnd { .. }) => {}
                Err(TrimError::Mirror) => return Err(MirrorError::Promoted),
                Err(TrimError::Unavailable(error)) => return Err(MirrorError::Mirror(error)),
            }
            self.earlier = Some(now);
            Ok(())
        })
    }
}

/// The last records of the streams that `mirror` has and `source` does not know any more.
async fn find_orphans(
    source: &Log,
    mirror: &Log,
) -> Result<Vec<(Position, StreamId)>, MirrorError> {
    let ours = streams(mirror).await.map_err(MirrorError::Mirror)?;
    let theirs = streams(source).await.map_err(MirrorError::Source)?;
    let mut orphans = vec![];
    for (stream, last) in ours {
        if let Backpointers::Known(last) = last
            && let Some(last) = last.first()
            && !theirs.contains_key(&stream)
        {
            // A tail may name a record that was never acknowledged.
            let entry = mirror.read(*last).await.map_err(MirrorError::Mirror)?;
            orphans.extend(entry.link_to(stream).map(|_| (*last, stream)));
        }
    }
    orphans.sort_unstable();
    Ok(orphans)
}

/// The last positions among `entries` of each stream.
fn last_positions(entries: &[Entry]) -> Vec<StreamTail> {
    let mut last: BTreeMap<StreamId, Vec<Position>> = BTreeMap::new();
    for entry in entries.iter().rev() {
        let EntryKind::Data { streams, .. } = &entry.kind else {
            continue;
        };
        for link in streams {
            let known = last.entry(link.stream).or_default();
            if known.len() < BACKPOINTERS {
                known.push(entry.position);
            }
        }
    }
    last.into_iter()
        .map(|(stream, last)| StreamTail {
            stream,
            last: Backpointers::Known(last),
        })
        .collect()
}

/// The mode of a cluster that hands over to the one with the layout `successor`.
fn handed_over_to(successor: &Layout) -> ClusterMode {
    ClusterMode::HandedOver {
        to: successor.cluster,
        term: successor.term,
    }
}

/// Begins a term in the mode `to`, if the cluster is in the mode `from`. Returns the newest layout,
/// whose mode another client may have chosen.
pub(crate) async fn change_mode(
    log: &Log,
    from: ClusterMode,
    to: ClusterMode,
    why: &str,
) -> Result<Arc<DecidedLayout>, ChangeError> {
    for _ in 0..TERMS {
        let newest = log.shared.layouts.read().await?.decided;
        if newest.layout.settings.mode != from {
            return Ok(Arc::new(newest));
        }
        let change = LayoutEdit {
            mode: Some(to),
            ..LayoutEdit::default()
        };
        make_layout(log, newest.layout.term, &change, why).await?;
    }
    Err(ChangeError::Outranked)
}

/// Makes a mirror an ordinary cluster, and returns its first layout as one. With `source`,
/// everything in that is copied, and it takes no more appends: nothing is lost, and it can follow
/// the promoted cluster from then on. Without, records that were not copied yet are missing.
///
/// A cluster that is no mirror stays as it is, except that an unfinished change is decided first.
///
/// If the call fails after the source stopped taking appends, neither cluster takes any: repeat it,
/// or promote the source without naming a source.
///
/// # Errors
/// [`MirrorError`].
pub fn promote<'a>(
    mirror: &'a Log,
    source: Option<&'a Log>,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, MirrorError>> {
    Box::pin(async move {
        let mut before = mirror.newest_layout().await.map_err(MirrorError::Mirror)?;
        if !before.layout.settings.is_mirror() {
            before = finish_pending_change(mirror).await?;
        }

        if let Some(source) = source {
            match take_over(source, mirror).await {
                // An earlier call may have come this far, and another client completed its last
                // step.
                Err(MirrorError::Promoted | MirrorError::TakesAppends) => {
                    let theirs = source.newest_layout().await.map_err(MirrorError::Source)?;
                    if !theirs.layout.settings.is_mirror() {
                        return Err(MirrorError::Promoted);
                    }
                    let source = &source.with_outdated_reads();
                    let end = source.end().await.map_err(MirrorError::Source)?.counter;
                    find_shared(mirror, source, end).await?;
                }
                taken => taken?,
            }
        }

        let promoted = end_mirror(mirror, before.layout.term).await?;
        // The source may have been promoted while this call stalled. It need not answer any more.
        if let Some(source) = source
            && let Err(error @ MirrorError::Superseded) = check_handed_over(source).await
        {
            let why = "its source was promoted, too";
            change_mode(mirror, ClusterMode::Primary, ClusterMode::Mirror, why).await?;
            return Err(error);
        }
        Ok(promoted)
    })
}

/// Returns the newest layout, after deciding the next term if a proposer has begun that. A copier
/// may have stopped in its first change, and the next client would finish it after the promotion.
async fn finish_pending_change(log: &Log) -> Result<Arc<DecidedLayout>, ChangeError> {
    // A majority has promised before any server accepts, so one of the answers shows it.
    let known = log.shared.layouts.read().await?;
    if known.progress.iter().all(|next| next.promised.is_none()) {
        return Ok(Arc::new(known.decided));
    }

    let term = known.decided.layout.term;
    make_layout(log, term, &LayoutEdit::default(), "a change was unfinished").await
}

/// Fails if a source that has handed over takes appends again.
async fn check_handed_over(source: &Log) -> Result<(), MirrorError> {
    let newest = source.newest_layout().await.map_err(MirrorError::Source)?;
    let is_mirror = newest.layout.settings.is_mirror();
    is_mirror.then_some(()).ok_or(MirrorError::Superseded)
}

/// Begins a term in which `log` is no mirror, if it has been one in all terms from `since` on.
async fn end_mirror(log: &Log, since: Term) -> Result<Arc<DecidedLayout>, MirrorError> {
    let change = LayoutEdit {
        mode: Some(ClusterMode::Primary),
        ..LayoutEdit::default()
    };
    for _ in 0..TERMS {
        let newest = log.shared.layouts.read().await;
        let newest = newest.map_err(ChangeError::from)?.decided;
        if !newest.layout.settings.is_mirror() {
            return Ok(Arc::new(newest));
        }

        let first = first_as_mirror(log, &newest, since).await;
        if first.map_err(MirrorError::Mirror)?.term > since {
            return Err(MirrorError::Superseded);
        }
        if let ClusterMode::Inconsistent { below } = newest.layout.settings.mode {
            // Its copier may have stopped just before the last step.
            let log = &log.with_outdated_reads();
            if log.end().await.map_err(MirrorError::Mirror)?.counter < below {
                return Err(MirrorError::Inconsistent(below));
            }
            end_inconsistency(log, &newest.layout).await?;
            continue;
        }

        make_layout(log, newest.layout.term, &change, "it was promoted").await?;
    }
    Err(ChangeError::Outranked.into())
}

/// Copies as much as it can while `source` takes appends, then ends those, and copies the rest.
pub(crate) async fn take_over(source: &Log, mirror: &Log) -> Result<(), MirrorError> {
    let decided = mirror.newest_layout().await.map_err(MirrorError::Mirror)?;
    if !decided.layout.settings.is_mirror() {
        return Err(MirrorError::Promoted);
    }

    let began = first_as_mirror(mirror, &decided, Term::GENESIS)
        .await
        .map_err(MirrorError::Mirror)?;
    let handed_over = handed_over_to(&began);
    let check_successor = |theirs: &DecidedLayout| {
        let is_ours = theirs.layout.settings.mode == handed_over;
        is_ours.then_some(()).ok_or(MirrorError::SourceIsMirror)
    };
    let theirs = source.newest_layout().await.map_err(MirrorError::Source)?;
    if theirs.layout.settings.is_mirror() && source.caller().cluster != began.cluster {
        check_successor(&theirs)?;
    }

    let mut copier = MirrorCopier::begin(source, mirror, false).await?;
    let mut behind = u64::MAX;
    loop {
        let copied = copier.catch_up().await?;
        if copied >= behind {
            break;
        }
        behind = copied;
    }

    let why = "its mirror takes over";
    let theirs = change_mode(source, ClusterMode::Primary, handed_over, why).await?;
    check_successor(&theirs)?;
    copier.catch_up().await?;
    MirrorTrimmer::default().trim(source, mirror).await?;
    check_handed_over(source).await
}

/// The layout with which `log` last became the mirror that it is in `decided`, or that of term
/// `lowest` if that is later.
async fn first_as_mirror(
    log: &Log,
    decided: &DecidedLayout,
    lowest: Term,
) -> Result<Layout, Unavailable> {
    let clock = &log.host().clock;
    let mut first = decided.layout.clone();
    let began = clock.now();
    for term in (lowest.0..first.term.0).rev() {
        let Some(DecidedLayout { layout, .. }) = log.layout_of(Term(term)).await else {
            let why = format!("the layout of term {term} cannot be read");
            return Err(Unavailable::Deadline(clock.now().since(began), why));
        };
        if !layout.settings.is_mirror() {
            break;
        }
        first = layout;
    }
    Ok(first)
}

/// Finds the last record below `end` in `mirror`, which must be in its source, too.
async fn find_shared(
    source: &Log,
    mirror: &Log,
    end: Position,
) -> Result<Option<Position>, MirrorError> {
    let source_end = source.end().await.map_err(MirrorError::Source)?.counter;
    let trimmed = mirror.trimmed().await.map_err(MirrorError::Mirror)?;

    // The archivers of an inconsistent mirror cannot tell what is offloaded until it is copied.
    let decided = mirror.layout().await.map_err(MirrorError::Mirror)?;
    let is_inconsistent = matches!(
        decided.layout.settings.mode,
        ClusterMode::Inconsistent { .. }
    );
    let mirror = &mirror.with_archive_reads(!is_inconsistent);

    if end > source_end {
        // The mirror is longer, but the logs may diverge earlier.
        let low = trimmed.min(source_end);
        let start = first_difference(source, mirror, low, source_end).await?;
        return Err(MirrorError::Diverged(Span::new(start, end)));
    }

    let mut span = Span::new(end, end);
    let mut count = 1;
    let mut trims = TrimTable::default();
    let mut has_records = false;
    while span.start > trimmed {
        let start = trimmed.max(Position(span.start.0.saturating_sub(count)));
        (span, count) = (Span::new(start, span.start), COMPARED_MAX.min(2 * count));
        let theirs = source.read_range(span).await.map_err(MirrorError::Source)?;
        let ours = mirror.read_range(span).await.map_err(MirrorError::Mirror)?;
        for (theirs, ours) in theirs.iter().zip(&ours).rev() {
            // It may come back, and differ.
            for (cluster, Entry { position, kind }) in [("source", theirs), ("mirror", ours)] {
                if *kind == EntryKind::Unknown {
                    let position = *position;
                    return Err(MirrorError::Unreadable { cluster, position });
                }
            }
            has_records |= ours.payload().is_some();
            match compare_with_trims(source, &mut trims, theirs, ours).await? {
                Comparison::SameRecord => return Ok(Some(ours.position)),
                Comparison::NoRecord | Comparison::Collected => {}
                Comparison::Incomparable => return Err(MirrorError::Incomparable),
                Comparison::Different => {
                    let start = first_difference(source, mirror, trimmed, ours.position).await?;
                    return Err(MirrorError::Diverged(Span::new(start, end)));
                }
            }
        }

        if count == COMPARED_MAX && ours.iter().all(|it| it.kind == EntryKind::Collected) {
            span.start = deleted_start(source, mirror, Span::new(trimmed, span.start)).await?;
        }
    }

    // Dead records do not contradict the source, but neither do they prove that it is the same log.
    if has_records {
        return Err(MirrorError::Incomparable);
    }
    Ok(None)
}

/// The end of the positions at the start of `span` that both logs have deleted.
async fn deleted_end(source: &Log, mirror: &Log, mut span: Span) -> Result<Position, MirrorError> {
    span.end = mirror
        .skip_trimmed(span)
        .await
        .map_err(MirrorError::Mirror)?;
    source.skip_trimmed(span).await.map_err(MirrorError::Source)
}

/// Passes at least about half of the positions at the end of `span` that both logs have deleted.
async fn deleted_start(
    source: &Log,
    mirror: &Log,
    mut span: Span,
) -> Result<Position, MirrorError> {
    let mut count = COMPARED_MAX;
    while count < span.len() {
        let last = Span::new(Position(span.end.0 - count), span.end);
        if deleted_end(source, mirror, last).await? < last.end {
            break;
        }
        (span.end, count) = (last.start, count.saturating_mul(2));
    }
    Ok(span.end)
}

/// Finds where two logs that differ at `high` diverge: at or above the result, never below it.
async fn first_difference(
    source: &Log,
    mirror: &Log,
    mut low: Position,
    mut high: Position,
) -> Result<Position, MirrorError> {
    while low < high {
        let middle = low.plus(high.since(low) / 2);
        let theirs = source.read(middle).await.map_err(MirrorError::Source)?;
        let ours = mirror.read(middle).await.map_err(MirrorError::Mirror)?;
        if let Comparison::SameRecord = compare_entries(&theirs, &ours) {
            low = middle.next();
        } else {
            high = middle;
        }
    }
    Ok(low)
}

/// Contents of one position in two logs.
enum Comparison {
    SameRecord,
    /// The mirror has none, and neither has the source.
    NoRecord,
    /// One has a record, and the other a tombstone.
    Collected,
    /// The source does not have it any more.
    Incomparable,
    Different,
}

/// [`compare_entries`], in which a tombstone differs from a record that the source keeps (GC-13).
/// `trims` are those of the source, and are fetched again if they do not make the record dead.
async fn compare_with_trims(
    source: &Log,
    trims: &mut TrimTable,
    theirs: &Entry,
    ours: &Entry,
) -> Result<Comparison, MirrorError> {
    let position = ours.position;
    let ((EntryKind::Data { streams, .. }, EntryKind::Collected)
    | (EntryKind::Collected, EntryKind::Data { streams, .. })) = (&theirs.kind, &ours.kind)
    else {
        return Ok(compare_entries(theirs, ours));
    };

    if !trims.is_dead(position, streams) {
        *trims = highest_trims(source).await.map_err(MirrorError::Source)?;
    }
    if trims.is_dead(position, streams) {
        return Ok(Comparison::Collected);
    }

    // The source may have forgotten the streams (GC-10), even since it was read.
    let now = source.read(position).await.map_err(MirrorError::Source)?;
    if now.payload().is_some() || trims.keeps(position, streams) {
        return Ok(Comparison::Different);
    }
    Ok(Comparison::Incomparable)
}

/// Terms differ: each cluster has its own.
fn compare_entries(theirs: &Entry, ours: &Entry) -> Comparison {
    use EntryKind::{Collected, Data, Junk, Trimmed, Unknown, Unwritten, Withheld};
    match (&theirs.kind, &ours.kind) {
        (Data { .. }, Collected) | (Collected, Data { .. }) => Comparison::Collected,
        (Data { .. }, Data { .. })
            if copied_head(theirs) == copied_head(ours) && theirs.payload() == ours.payload() =>
        {
            Comparison::SameRecord
        }
        (_, Trimmed | Unknown | Collected)
        | (Junk { .. } | Collected | Trimmed | Unknown | Unwritten, Junk { .. }) => {
            Comparison::NoRecord
        }
        (Trimmed | Unknown | Unwritten | Withheld { .. }, _) | (_, Withheld { .. }) => {
            Comparison::Incomparable
        }
        (Data { .. }, Data { .. } | Junk { .. } | Unwritten)
        | (Junk { .. }, Data { .. } | Unwritten)
        | (Collected, Unwritten) => Comparison::Different,
    }
}

/// Compares a mirror with its source, record by record.
pub struct MirrorComparison {
    source: Log,
    mirror: Log,
    theirs: Follower,
    ours: Follower,
    /// The trim points of the source, and those of the mirror, as last fetched.
    their_trims: TrimTable,
    our_trims: TrimTable,
    /// Tombstones in a row that the mirror has had.
    tombstones: u64,
}

impl MirrorComparison {
    /// Begins at `from`.
    pub fn new(source: &Log, mirror: &Log, from: Position) -> Self {
        let source = source.with_outdated_reads();
        let mirror = mirror.with_outdated_reads();
        Self {
            theirs: source.follow(from),
            ours: mirror.follow(from),
            source,
            mirror,
            their_trims: TrimTable::default(),
            our_trims: TrimTable::default(),
            tombstones: 0,
        }
    }

    /// The first position that was not compared yet.
    pub fn position(&self) -> Position {
        self.ours.position()
    }

    /// Compares the next entry, once the mirror has it, and returns its bytes. May pass a long
    /// range of tombstones at once.
    ///
    /// # Errors
    /// [`MirrorError::Diverged`], or one that is retryable.
    pub async fn next(&mut self) -> Result<u64, MirrorError> {
        let ours = self.ours.next().await.map_err(MirrorError::Mirror)?;
        let theirs = self.theirs.next().await.map_err(MirrorError::Source)?;
        debug_assert_eq!(theirs.position, ours.position, "both read every position");
        if self.differs(&theirs, &ours).await? {
            let newest = self
                .source
                .newest_layout()
                .await
                .map_err(MirrorError::Source)?;
            // The mirror may still have what the source was declared to have lost.
            if newest.layout.lost_around(ours.position).is_none() {
                return Err(MirrorError::Diverged(Span::one(ours.position)));
            }
        }

        self.tombstones = if ours.kind == EntryKind::Collected {
            self.tombstones + 1
        } else {
            0
        };
        if self.tombstones > SKIPPED_AFTER {
            let rest = Span::new(self.position(), Position(u64::MAX));
            let next = deleted_end(&self.source, &self.mirror, rest).await?;
            self.theirs = self.source.follow(next);
            self.ours = self.mirror.follow(next);
            self.tombstones = 0;
        }
        Ok(ours.payload().map_or(0, |payload| payload.len() as u64))
    }

    async fn differs(&mut self, theirs: &Entry, ours: &Entry) -> Result<bool, MirrorError> {
        // A former source may be ahead with a trim, until its successor repeats that.
        if let (EntryKind::Data { streams, .. }, EntryKind::Collected) = (&theirs.kind, &ours.kind)
        {
            if !self.our_trims.is_dead(ours.position, streams) {
                self.our_trims = highest_trims(&self.mirror)
                    .await
                    .map_err(MirrorError::Mirror)?;
            }
            if self.our_trims.is_dead(ours.position, streams) {
                return Ok(false);
            }
        }
        let compared = compare_with_trims(&self.source, &mut self.their_trims, theirs, ours);
        Ok(matches!(compared.await?, Comparison::Different))
    }
}
