//! Backups: the data that they need from a log, and new clusters that begin with one.
//!
//! ```text
//! term 0: 0..end is unreachable, end.. is open ─▶ copy to all units ─▶ list the units
//! ```
//! New positions can be appended from the first moment. The old ones are *unreachable* until all of
//! them are copied: the first layout lists placeholder servers for them, which do not exist. So no
//! client takes what is not copied yet for holes, whatever terms begin meanwhile. An interrupted
//! restore continues when it is started again with the same backup.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Backpointers, BaseArchive, Chain, ClusterId, DecidedLayout, EntryHead, Identity, Incarnation,
    Layout, Position, Protections, Segment, ServerEntry, Span, StreamId, Term, WriteKind,
};

use crate::chain::tombstones::send_trims;
use crate::chain::{UnitContent, closed_end};
use crate::cluster::layouts::LayoutsError;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::finish::trim_unit;
use crate::control::change::genesis::{
    Genesis, InitError, decide_first_layout, init, plan_first_layout, resume_init,
};
use crate::control::change::plan::LayoutEdit;
use crate::control::change::stream_tails::{reaches_below, send_streams, tail_below};
use crate::control::copy::saved::{RestoreStep, SavedEntries};
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::trim::table::TrimTable;

/// First part of the names of placeholder servers.
const PLACEHOLDER: &str = "from-backup-";
/// An address without a listener (RFC 863 had a server there that answers nothing).
const NO_ADDRESS: &str = "127.0.0.1:9";
/// Terms that listing may take: one lists the units beside the placeholders, the next removes
/// these, and other clients' terms may come between.
const TERMS: u32 = 8;
/// Steps that are sent at once, so that the network and the disks work at the same time.
const STEPS_IN_FLIGHT: usize = 3;

/// A saved log.
pub trait SavedLog: Send + Sync {
    /// The identity of the backup. Only the same one can continue an interrupted restore.
    fn identity(&self) -> Identity;

    /// The first position that it holds. Lower ones were trimmed.
    fn trimmed(&self) -> Position;

    /// Reads all of `span` in order and without a gap, a few megabytes at a time. Slices keep to
    /// the limits of [`milonga_wire::BatchSlice::check`].
    fn read(&self, span: Span) -> BoxStream<'_, Result<Vec<SavedEntries>, RestoreError>>;

    /// The trim points of a log that is restored up to `end`, and the offload points of the records
    /// that stay in the backup. They explain all tombstones below it, and do not pass it.
    fn stream_trims(&self, end: Position) -> TrimTable;

    /// The last positions of every stream.
    fn streams(&self) -> Vec<(StreamId, Backpointers)>;

    /// The known names of streams.
    fn stream_names(&self) -> Vec<String>;

    /// The protections of the original at its last backup, if they were saved.
    fn protections(&self) -> Option<&Protections> {
        None
    }
}

/// The error of a restore, which may be partly done. The next attempt continues where this one
/// stopped.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RestoreError {
    /// The first layout was not decided.
    #[error(transparent)]
    Init(#[from] InitError),
    /// The cluster has a log already.
    #[error(
        "these servers belong to a cluster with a log; expected blank ones, or those of an interrupted restore of this backup to this position; repeat that restore as it was begun, or use empty directories"
    )]
    Taken,
    /// The backup is damaged.
    #[error("{0}")]
    Backup(String),
    /// The backup cannot be read now.
    #[error("the restore was interrupted, repeat the command to continue it: {0}")]
    BackupUnavailable(String),
    /// The units could not be written to.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// Everything is copied, and no layout lists it yet.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

/// The part of a log that comes from a backup.
#[derive(Copy, Clone, Debug)]
pub(crate) struct BackupSegment {
    backup: Identity,
    end: Position,
}

impl BackupSegment {
    /// The placeholder for the units of chain `number`.
    fn placeholder(self, number: usize) -> ServerEntry {
        let name = format!("{PLACEHOLDER}{}-{}", self.end, number + 1);
        let name = name.parse().expect("letters, digits and hyphens");
        ServerEntry {
            identity: Identity::of_name(ClusterId(self.backup.0), &name),
            name,
            address: NO_ADDRESS.parse().expect("an address and a port"),
            incarnation: Incarnation(0),
        }
    }

    /// Inserts the restored segment before the open segment of a first layout.
    pub(crate) fn insert(self, layout: &mut Layout) {
        let open = layout.open_segment().clone();
        let placeholders: Vec<ServerEntry> = (0..open.chains.len())
            .map(|number| self.placeholder(number))
            .collect();
        let chains = placeholders.iter().map(|server| Chain {
            units: vec![server.identity],
            unreachable: true,
            writes: open.writes(),
        });
        let restored = Segment {
            end: Some(self.end),
            chains: chains.collect(),
            ..open.clone()
        };
        let open = Segment {
            start: self.end,
            ..open
        };
        layout.segments = vec![restored, open];
        layout.restore.lost.retain_mut(|span| {
            span.end = span.end.min(self.end);
            !span.is_empty()
        });
        layout.placeholders = placeholders.iter().map(|unit| unit.identity).collect();
        layout.units.extend(placeholders);
    }

    async fn begin_cluster(
        self,
        log: &Log,
        genesis: &Genesis,
        protections: Option<&Protections>,
        hold: BoxFuture<'_, Result<Option<BaseArchive>, RestoreError>>,
    ) -> Result<DecidedLayout, RestoreError> {
        let mut layout = plan_first_layout(log, genesis, protections).await?;
        self.insert(&mut layout);
        layout.restore.is_unfinished = layout.has_machines();
        layout.restore.base = hold.await?;
        Ok(decide_first_layout(log, layout).await?)
    }

    /// True if `layout` still has a placeholder of this backup.
    fn is_awaited(self, layout: &Layout) -> bool {
        let chains = layout.segments[0].chains.len();
        (0..chains).any(|number| layout.unit(self.placeholder(number).identity).is_some())
    }
}

/// The positions that `layout` still expects from a backup.
pub fn pending_restore(layout: &Layout) -> Option<Span> {
    let mut segments = layout.segments.iter();
    let waits = |chain: &Chain| {
        layout
            .units_of(chain)
            .any(|unit| layout.is_placeholder(unit))
    };
    let segment = segments.find(|segment| segment.chains.iter().any(waits))?;
    Some(segment.span())
}

/// The first step of [`init_from_backup`], for callers that append before the restored entries can
/// be read, or that leave records in the backup. `end` is above the first position. Idempotent.
///
/// `hold` is run only once the servers are known to be blank. The result is the base archive of
/// the cluster, which an earlier attempt may have chosen. A cluster of machines waits until
/// [`milonga_wire::RestoreState::is_unfinished`] is cleared.
///
/// # Errors
/// [`RestoreError`].
pub fn begin_restore<'a>(
    log: &'a Log,
    genesis: &'a Genesis,
    backup: &'a dyn SavedLog,
    end: Position,
    hold: BoxFuture<'a, Result<Option<BaseArchive>, RestoreError>>,
) -> BoxFuture<'a, Result<Option<BaseArchive>, RestoreError>> {
    Box::pin(async move {
        let restored = BackupSegment {
            backup: backup.identity(),
            end,
        };
        let known = match log.shared.layouts.read().await {
            Ok(known) => known.decided,
            // An interrupted attempt may have initialised some of the servers.
            Err(LayoutsError::Blank | LayoutsError::NoMajority { .. }) => {
                match resume_init(log, genesis).await? {
                    Some(decided) => decided,
                    None => {
                        restored
                            .begin_cluster(log, genesis, backup.protections(), hold)
                            .await?
                    }
                }
            }
            Err(error) => return Err(ChangeError::from(error).into()),
        };

        if !restored.is_awaited(&known.layout) {
            return Err(RestoreError::Taken);
        }
        // This finishes a term that an interrupted attempt left unfinished.
        log.end().await?;
        Ok(known.layout.restore.base)
    })
}

/// True if the cluster began with the positions below `end` of this backup, and has all of them.
/// False, too, if its layouts cannot be read.
pub fn is_restored(log: &Log, backup: Identity, end: Position) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        let restored = BackupSegment { backup, end };
        let newest = log.shared.layouts.read().await;
        if !newest.is_ok_and(|known| !restored.is_awaited(&known.decided.layout)) {
            return false;
        }
        let first = log.layout_of(Term::GENESIS).await;
        first.is_some_and(|first| restored.is_awaited(&first.layout))
    })
}

/// Starts a cluster of blank servers with the entries of `backup` below `end`, and returns the
/// layout that has all of them. `progress` gets the number of copied positions, and the total.
///
/// # Errors
/// [`RestoreError`].
pub fn init_from_backup<'a>(
    log: &'a Log,
    genesis: &'a Genesis,
    backup: &'a dyn SavedLog,
    end: Position,
    progress: &'a (dyn Fn(u64, u64) + Send + Sync),
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, RestoreError>> {
    Box::pin(async move {
        if end == Position::FIRST {
            return Ok(Arc::new(init(log, genesis, backup.protections()).await?));
        }

        let no_hold = Box::pin(async { Ok(None) });
        begin_restore(log, genesis, backup, end, no_hold).await?;
        copy_backup(log, backup, end, progress).await
    })
}

/// The second step of [`init_from_backup`], after [`begin_restore`]. Idempotent.
///
/// # Errors
/// [`RestoreError`].
pub fn copy_backup<'a>(
    log: &'a Log,
    backup: &'a dyn SavedLog,
    end: Position,
    progress: &'a (dyn Fn(u64, u64) + Send + Sync),
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, RestoreError>> {
    Box::pin(async move {
        let restored = BackupSegment {
            backup: backup.identity(),
            end,
        };

        if log.layout().await?.layout.term == Term::GENESIS {
            // Only entries of earlier terms can be copied, and restored ones count as entries of
            // term 0.
            make_layout(
                log,
                Term::GENESIS,
                &LayoutEdit::default(),
                "a backup is restored",
            )
            .await?;
        }

        let mut copy = BackupCopy {
            log,
            backup,
            end,
            progress,
            steps: 0,
            steps_in_flight: STEPS_IN_FLIGHT,
        };
        copy.run().await?;
        log.name_streams(&copy.backup.stream_names()).await;

        for _ in 0..TERMS {
            let newest = log.newest_layout().await?;
            let layout = &newest.layout;
            if !restored.is_awaited(layout) {
                return Ok(newest);
            }

            let start = layout.segments[0].start;
            let list = copy_targets(layout).into_iter();
            let placeholders = layout
                .units
                .iter()
                .filter(|unit| layout.is_placeholder(unit));
            let change = LayoutEdit {
                list: list
                    .map(|target| (start, target.number, target.unit.identity))
                    .collect(),
                leave: placeholders.map(|unit| unit.identity).collect(),
                ..LayoutEdit::default()
            };
            make_layout(log, layout.term, &change, "a backup was restored").await?;
        }
        Err(ChangeError::Outranked.into())
    })
}

/// A unit that gets the restored entries of chain `number`: it serves in the matching open chain.
struct CopyTarget<'a> {
    number: usize,
    chain: &'a Chain,
    unit: &'a ServerEntry,
}

fn copy_targets(layout: &Layout) -> Vec<CopyTarget<'_>> {
    let open = &layout.open_segment().chains;
    let restored = 0..layout.segments[0].chains.len();
    restored
        .flat_map(|number| {
            let chain = &open[number % open.len()];
            let units = layout.units_of(chain);
            units.map(move |unit| CopyTarget {
                number,
                chain,
                unit,
            })
        })
        .collect()
}

/// A copy from a backup to the units.
struct BackupCopy<'a> {
    log: &'a Log,
    backup: &'a dyn SavedLog,
    end: Position,
    progress: &'a (dyn Fn(u64, u64) + Send + Sync),
    /// Steps made so far.
    steps: u64,
    steps_in_flight: usize,
}

/// The error of one pass.
enum PassError {
    Backup(RestoreError),
    Cluster(Interruption),
}

impl<E: Into<Interruption>> From<E> for PassError {
    fn from(error: E) -> Self {
        Self::Cluster(error.into())
    }
}

impl BackupCopy<'_> {
    /// Copies until every target has everything. Units may restart or be replaced meanwhile.
    async fn run(&mut self) -> Result<(), RestoreError> {
        let mut backoff = self.log.backoff();
        loop {
            let decided = self.log.layout().await?;
            let before = self.steps;
            match self.run_once(&decided.layout).await {
                Ok(()) => return Ok(()),
                Err(PassError::Backup(why)) => return Err(why),
                Err(PassError::Cluster(trouble)) => {
                    if self.steps > before {
                        backoff = self.log.backoff();
                    }
                    // On a slow link, steps that wait behind others miss their timeouts.
                    self.steps_in_flight = (self.steps_in_flight - 1).max(1);
                    let term = decided.layout.term;
                    self.log.on_error(&mut backoff, term, trouble).await?;
                }
            }
        }
    }

    /// Copies what the targets of `layout` lack.
    async fn run_once(&mut self, layout: &Layout) -> Result<(), PassError> {
        let log = self.log;
        let restored = &layout.segments[0];
        let targets = copy_targets(layout);
        let trimmed = self.backup.trimmed().min(self.end);
        let table = &self.backup.stream_trims(self.end);
        let trims: &Vec<_> = &table.with_tails().collect();

        let gaps = join_all(targets.iter().map(|target| async move {
            send_trims(&log.calls, target.unit, layout.term, trims).await?;
            if trimmed > Position::FIRST {
                trim_unit(log, layout, target.unit, trimmed, trimmed).await?;
            }
            let chain = log.chain(layout, target.chain);
            let stripes = restored.stripes(target.number);
            chain.watermark_of(target.unit, stripes).await
        }))
        .await
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;

        let at = gaps.into_iter().min().unwrap_or(trimmed).max(trimmed);
        let targets = &targets;
        let mut pushed = self
            .backup
            .read(Span::new(at.min(self.end), self.end))
            .map_err(PassError::Backup)
            .map_ok(|entries| stream::iter(RestoreStep::divide(restored, table, entries).map(Ok)))
            .try_flatten()
            .map_ok(|step| push_step(log, layout, targets, step))
            .try_buffered(self.steps_in_flight)
            .boxed();
        while let Some(at) = pushed.try_next().await? {
            self.steps += 1;
            (self.progress)(at.since(trimmed), self.end.since(trimmed));
        }

        if trimmed > Position::FIRST {
            let known = self
                .backup
                .streams()
                .into_iter()
                .map(|(stream, last)| (stream, tail_below(last, self.end)));
            let kept = known.filter(|(_, last)| reaches_below(last, trimmed));
            let units = targets.iter().map(|target| target.unit);
            send_streams(log, layout, units, &kept.collect::<Vec<_>>()).await?;
        }
        Ok(())
    }
}

/// Writes `step` to all `targets`, and returns its end.
async fn push_step(
    log: &Log,
    layout: &Layout,
    targets: &[CopyTarget<'_>],
    step: RestoreStep,
) -> Result<Position, PassError> {
    let pushed = join_all(targets.iter().map(|target| async {
        let chain = log.chain(layout, target.chain);
        let writes = &step.chains[target.number];
        let (slices, payload) = (writes.slices.clone(), writes.payload.clone());
        chain
            .put_all(target.unit, WriteKind::Copy, slices, payload)
            .await?;
        chain
            .push(
                target.unit,
                WriteKind::Copy,
                &writes.others,
                closed_end(layout),
            )
            .await
    }));
    pushed.await.into_iter().collect::<Result<(), _>>()?;
    Ok(step.end)
}

/// The head of a record from another cluster, as one of term 0: the terms there mean nothing here.
pub(crate) fn copied_head(entry: &Entry) -> Option<EntryHead> {
    let EntryKind::Data {
        stamp,
        time_ms,
        streams,
        payload,
        ..
    } = &entry.kind
    else {
        return None;
    };
    Some(EntryHead {
        position: entry.position,
        term: Term::GENESIS,
        stamp: *stamp,
        time_ms: *time_ms,
        streams: streams.clone(),
        len: payload.len() as u32,
    })
}

/// The record with the head of [`copied_head`].
pub(crate) fn copied_record(entry: &Entry) -> Option<UnitContent> {
    let payload = entry.payload()?.clone();
    Some(UnitContent::Data(copied_head(entry)?, payload.into()))
}

/// Groups `entries` by the number of their chain.
pub(super) fn group_by_chain(restored: &Segment, entries: &[Entry]) -> Vec<Vec<UnitContent>> {
    let mut groups: Vec<Vec<UnitContent>> = vec![vec![]; restored.chains.len()];
    for entry in entries {
        let position = entry.position;
        let group = &mut groups[restored.chain_index(position)];
        match (copied_record(entry), group.last_mut()) {
            (Some(record), _) => group.push(record),
            (None, _) if entry.kind == EntryKind::Collected => {
                group.push(UnitContent::Collected(Span::one(position)));
            }
            (None, Some(UnitContent::Junk(span, _))) if span.end == position => {
                span.end = position.next();
            }
            (None, _) => group.push(UnitContent::Junk(Span::one(position), Term::GENESIS)),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// W2: entries are copied to the chain in which the layout looks for them, stripe by stripe,
    /// junk too.
    #[test]
    fn entries_go_to_the_chain_that_their_stripe_lies_in() {
        let chain = || Chain::new(vec![Identity([1; 16])]);
        let restored = Segment {
            start: Position::FIRST,
            end: Some(Position(9)),
            stripe_width: 2,
            chains: vec![chain(), chain()],
        };
        let junk = |position| Entry {
            position: Position(position),
            kind: EntryKind::Junk { term: Term(4) },
        };
        let groups = group_by_chain(&restored, &(1..9).map(junk).collect::<Vec<_>>());

        let spans = |group: &[UnitContent]| {
            let spans = group.iter().map(UnitContent::span);
            spans
                .map(|span| (span.start.0, span.end.0))
                .collect::<Vec<_>>()
        };
        assert_eq!(spans(&groups[0]), [(1, 2), (4, 6), (8, 9)]);
        assert_eq!(spans(&groups[1]), [(2, 4), (6, 8)]);
    }
}
