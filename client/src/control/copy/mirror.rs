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

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{
    Backpointers, ClusterMode, ConfirmedEnd, DecidedLayout, Layout, Position, Refusal,
    SequencerReply, SequencerRequest, Span, StreamId, StreamTail, Term, WriteKind,
};

use crate::append::room::full_unit_of;
use crate::chain::{UnitContent, spans};
use crate::cluster::calls::unexpected;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::finish::trim_unit;
use crate::control::change::plan::LayoutEdit;
use crate::control::change::stream_names::{name_streams, stream_names};
use crate::control::change::stream_tails::{send_streams, streams, tail_below};
use crate::control::copy::backup::{copied_head, copied_record};
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::follow::Follower;
use crate::trim::TrimError;
use crate::trim::trim_with_source;

/// Terms that a change may take, if other clients make some in between.
const TERMS: u32 = 8;
/// Most positions of both clusters that are read at a time to find a record that both have.
const COMPARED_MAX: u64 = 1_024;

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
                // Disk space may be freed, and a unit may learn of its term.
                let is_transient = matches!(
                    error,
                    Unavailable::Refused(_, Refusal::DiskFull | Refusal::AboveWatermark { .. })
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
            | Self::Diverged(_) => false,
        }
    }
}

/// Copies the records of one cluster to another.
pub struct MirrorCopier {
    source: Log,
    mirror: Log,
    follower: Follower,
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
            let source = &source.with_outdated_reads();
            let mirror = &mirror.with_outdated_reads();
            // In this order: another copier may begin the mirror in between.
            let mut end = mirror.end().await.map_err(MirrorError::Mirror)?.counter;
            let decided = mirror.newest_layout().await.map_err(MirrorError::Mirror)?;
            if !decided.layout.is_parallel() {
                return Err(MirrorError::SerialWrites);
            }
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
                follower: source.follow(end),
                shared: shared.unwrap_or(end),
                backlog,
            };
            copier.continue_at(end).await?;
            copier.end_hand_over().await?;
            Ok(copier)
        })
    }

    /// The first position that was not copied yet.
    pub fn position(&self) -> Position {
        self.follower.position()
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
            self.end_hand_over().await?;
            let next = self.follower.next_some().await;
            let mut entries = next.map_err(MirrorError::Source)?;
            let is_there = |entry: &Entry| {
                matches!(entry.kind, EntryKind::Data { .. } | EntryKind::Junk { .. })
            };
            let there = entries.iter().take_while(|entry| is_there(entry)).count();
            let from = entries[0].position;
            if there == 0 {
                self.follower = self.source.follow(from);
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
            entries.truncate(there);
            let end = match self.write(&entries).await {
                Ok(end) => end,
                Err(error) => {
                    self.follower = self.source.follow(from);
                    return Err(error);
                }
            };
            let records = entries.iter().filter(|entry| entry.payload().is_some());
            let last = records.map(|entry| entry.position).rfind(|at| *at < end);
            self.shared = last.unwrap_or(self.shared);
            if end != self.follower.position() {
                self.continue_at(end).await?;
            }
            self.end_hand_over().await?;
            Ok(entries)
        })
    }

    /// Makes a former source an ordinary mirror, if it has caught up (MIRROR-5).
    async fn end_hand_over(&mut self) -> Result<(), MirrorError> {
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
        self.follower = self.source.follow(end);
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
        self.follower = self.source.follow(to);
        self.shared = to;
        Ok(())
    }
}

/// Repeats the trims of a source in its mirror, when it has caught up with them (MIRROR-3).
#[derive(Debug, Default)]
pub struct MirrorTrimmer {
    /// The source's trim point and end at an earlier call. A mirror under load is never at the
    /// present end.
    earlier: Option<Span>,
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
            let names: Vec<String> = stream_names(source).await.into_values().collect();
            name_streams(mirror, &names).await;
            // Keep this order: the records below the end replace what was trimmed before.
            let start = source.trimmed().await.map_err(MirrorError::Source)?;
            let end = source.end().await.map_err(MirrorError::Source)?.counter;
            let now = Span { start, end };
            let copied = mirror.end().await.map_err(MirrorError::Mirror)?.counter;
            let earlier = *self.earlier.get_or_insert(now);
            let Some(reached) = [now, earlier].into_iter().find(|kept| kept.end <= copied) else {
                return Ok(());
            };
            // Also if some unit is trimmed that far: an earlier call may have reached only that
            // one.
            match trim_with_source(mirror, reached.start, true).await {
                Ok(_) | Err(TrimError::BeyondEnd { .. }) => self.earlier = Some(now),
                Err(TrimError::Mirror) => return Err(MirrorError::Promoted),
                Err(TrimError::Unavailable(error)) => return Err(MirrorError::Mirror(error)),
            }
            Ok(())
        })
    }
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
        let before = mirror.newest_layout().await.map_err(MirrorError::Mirror)?;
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
    if end > source_end {
        // The mirror is longer, but the logs may diverge earlier.
        let low = trimmed.min(source_end);
        let start = first_difference(source, mirror, low, source_end).await?;
        return Err(MirrorError::Diverged(Span::new(start, end)));
    }
    let mut span = Span::new(end, end);
    let mut count = 1;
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
            match compare_entries(theirs, ours) {
                Comparison::SameRecord => return Ok(Some(ours.position)),
                Comparison::NoRecord => {}
                Comparison::Incomparable => return Err(MirrorError::Incomparable),
                Comparison::Different => {
                    let start = first_difference(source, mirror, trimmed, ours.position).await?;
                    return Err(MirrorError::Diverged(Span::new(start, end)));
                }
            }
        }
    }
    Ok(None)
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
    /// The source does not have it any more.
    Incomparable,
    Different,
}

/// Terms differ: each cluster has its own.
fn compare_entries(theirs: &Entry, ours: &Entry) -> Comparison {
    use EntryKind::{Data, Junk, Trimmed, Unknown, Unwritten};
    match (&theirs.kind, &ours.kind) {
        (EntryKind::Collected, _) | (_, EntryKind::Collected) => Comparison::Incomparable, // SEAM(copies)
        (Data { .. }, Data { .. })
            if copied_head(theirs) == copied_head(ours) && theirs.payload() == ours.payload() =>
        {
            Comparison::SameRecord
        }
        (_, Trimmed | Unknown) | (Junk { .. } | Trimmed | Unknown | Unwritten, Junk { .. }) => {
            Comparison::NoRecord
        }
        (Trimmed | Unknown | Unwritten, _) => Comparison::Incomparable,
        (Data { .. }, Data { .. } | Junk { .. } | Unwritten)
        | (Junk { .. }, Data { .. } | Unwritten) => Comparison::Different,
    }
}

/// Compares a mirror with its source, record by record.
pub struct MirrorComparison {
    log: Log,
    source: Follower,
    mirror: Follower,
}

impl MirrorComparison {
    /// Begins at `from`.
    pub fn new(source: &Log, mirror: &Log, from: Position) -> Self {
        Self {
            log: source.clone(),
            source: source.with_outdated_reads().follow(from),
            mirror: mirror.with_outdated_reads().follow(from),
        }
    }

    /// The first position that was not compared yet.
    pub fn position(&self) -> Position {
        self.mirror.position()
    }

    /// Compares the next entry, once the mirror has it, and returns its bytes.
    ///
    /// # Errors
    /// [`MirrorError::Diverged`], or one that is retryable.
    pub async fn next(&mut self) -> Result<u64, MirrorError> {
        let ours = self.mirror.next().await.map_err(MirrorError::Mirror)?;
        let theirs = self.source.next().await.map_err(MirrorError::Source)?;
        debug_assert_eq!(theirs.position, ours.position, "both read every position");
        if let Comparison::Different = compare_entries(&theirs, &ours) {
            let newest = self
                .log
                .newest_layout()
                .await
                .map_err(MirrorError::Source)?;
            // The mirror may still have what the source was declared to have lost.
            if newest.layout.lost_around(ours.position).is_none() {
                return Err(MirrorError::Diverged(Span::one(ours.position)));
            }
        }
        Ok(ours.payload().map_or(0, |payload| payload.len() as u64))
    }
}
