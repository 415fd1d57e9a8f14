//! The proof that a returning log unit holds records of this history, and not only records at the
//! same positions (6.11).
//!
//! A unit that has served another history holds its records above all those that both share, and
//! each record has a random stamp. So the highest position at which the unit and the log both have
//! a record speaks for all below it. The proof reads that record and the unit's last one, however
//! long the log is.
//!
//! ```text
//! position    5   6   7   8   9
//! the log     a   b   c   d
//! one unit    a   b   c           c proves a and b
//! another     a   b   x   y   z   y is not d; z must fit the layout of its term
//! ```
//!
//! - HISTORY-2 A unit that has restarted or was removed is listed with its records only after this
//!   proof. Before that, neither its end nor its trim points count.

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    EntryHead, HeldKind, Identity, Layout, Position, ReadAnswer, ServerDescription, ServerEntry,
    ServerKind, Span, Term, UnitReply,
};

use crate::chain::spans;
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Interruption;
use crate::control::change::plan::lists;
use crate::control::copy::outlines::read_page;
use crate::control::health::describe::{describe_soon, described_server};
use crate::control::health::other_histories::is_on_other_history;
use crate::log::Log;

/// Positions in the first and in the largest step of a search backwards.
const WINDOW_MIN: u64 = 1 << 10;
const WINDOW_MAX: u64 = 1 << 22;

/// A unit in its present incarnation and term, whether or not a layout lists those.
#[derive(Clone, Debug)]
pub(crate) struct ReadableUnit {
    pub entry: ServerEntry,
    pub term: Term,
    /// From its trim point to its end.
    pub stored: Span,
}

impl ReadableUnit {
    pub(crate) fn described(unit: &ServerEntry, now: &ServerDescription) -> Self {
        Self {
            entry: described_server(now, &unit.address),
            term: now.term,
            stored: Span::new(now.trimmed, now.end),
        }
    }

    /// True if `layout` lists this very incarnation, which therefore has its history.
    pub(crate) fn runs_as_listed(&self, layout: &Layout) -> bool {
        let listed = layout.unit(self.entry.identity);
        listed.is_some_and(|listed| listed.incarnation == self.entry.incarnation)
    }

    fn is_listed_at(&self, layout: &Layout, position: Position) -> bool {
        layout
            .chain_of(position)
            .0
            .units
            .contains(&self.entry.identity)
    }

    /// The parts of `rest` in which it has records.
    async fn records(&self, log: &Log, mut rest: Span) -> Result<Vec<Span>, ServerFailure> {
        let mut records = vec![];
        while !rest.is_empty() {
            let page = read_page(log, (&self.entry, self.term), &mut rest).await?;
            records.extend(
                page.iter()
                    .filter(|it| it.1 == HeldKind::Records)
                    .map(|it| it.0),
            );
        }
        Ok(records)
    }

    /// The head of the highest record that it can read.
    pub(crate) async fn last_record(&self, log: &Log) -> Result<Option<EntryHead>, ServerFailure> {
        for window in backwards(self.stored) {
            for position in last_positions(self.records(log, window).await?) {
                if let Some(head) = self.head(log, position).await? {
                    return Ok(Some(head));
                }
            }
        }
        Ok(None)
    }

    /// The head of its record at `position`, if it can read one.
    async fn head(
        &self,
        log: &Log,
        position: Position,
    ) -> Result<Option<EntryHead>, ServerFailure> {
        let read = log
            .calls
            .read(&self.entry, self.term, vec![Span::one(position)], 0, false);
        let (UnitReply::Read(mut answers), _) = read.await? else {
            return Err(unexpected(&self.entry.name));
        };
        Ok(match answers.pop() {
            Some(ReadAnswer::Data(head)) => Some(head),
            _ => None,
        })
    }
}

/// [`is_foreign`] for a removed unit, against the listed ones that answer.
pub(crate) async fn is_foreign_to_log(
    log: &Log,
    layout: &Layout,
    unit: &ReadableUnit,
) -> Result<bool, Interruption> {
    let listed = join_all(layout.units.iter().map(|listed| async move {
        let now = describe_soon(log, listed, ServerKind::LogUnit).await?;
        Some(ReadableUnit::described(listed, &now))
    }));
    let listed: Vec<_> = listed.await.into_iter().flatten().collect();
    is_foreign(log, layout, unit, &listed).await
}

/// True if `unit` or its machine has served another history than that of `layout`, whose units that
/// answer are `listed`.
pub(crate) fn is_foreign<'a>(
    log: &'a Log,
    layout: &'a Layout,
    unit: &'a ReadableUnit,
    listed: &'a [ReadableUnit],
) -> BoxFuture<'a, Result<bool, Interruption>> {
    Box::pin(async move {
        if is_on_other_history(log, layout, &unit.entry).await? {
            return Ok(true);
        }

        let mut peers: Vec<&ReadableUnit> = listed.iter().collect();
        peers.retain(|peer| peer.entry.identity != unit.entry.identity);
        if peers.is_empty() {
            return Ok(false);
        }
        RecordProof {
            log,
            layout,
            unit,
            peers,
        }
        .fails()
        .await
    })
}

struct RecordProof<'a> {
    log: &'a Log,
    layout: &'a Layout,
    unit: &'a ReadableUnit,
    peers: Vec<&'a ReadableUnit>,
}

impl RecordProof<'_> {
    async fn fails(&self) -> Result<bool, Interruption> {
        let Some(last) = self.unit.last_record(self.log).await? else {
            return Ok(false);
        };
        if self.is_confirmed(&last).await? == Some(true) {
            return Ok(false);
        }

        let layouts = &self.log.shared.layouts;
        let identity = self.unit.entry.identity;
        let end = match layouts.decided_at(last.term).await? {
            Some(then) => {
                let next = layouts
                    .decided_at(last.term.next())
                    .await?
                    .map(|it| it.layout);
                comparable_end(identity, last.position, &then.layout, next.as_ref())
            }
            // A listed unit may know a term that the layout servers have forgotten (6.2b).
            None => self.layout.unit(identity).map(|_| last.position.next()),
        };
        match end {
            Some(end) => Ok(self.differs_below(end).await?),
            None => Ok(true),
        }
    }

    /// Compares the highest record below `end` at whose position a peer has one, too.
    async fn differs_below(&self, end: Position) -> Result<bool, ServerFailure> {
        for window in backwards(Span::new(self.unit.stored.start, end)) {
            for position in last_positions(self.shared_records(window).await?) {
                if let Some(head) = self.unit.head(self.log, position).await?
                    && let Some(is_confirmed) = self.is_confirmed(&head).await?
                {
                    return Ok(!is_confirmed);
                }
            }
        }
        Ok(false)
    }

    /// The parts of `window` with records both on the unit and on a peer that is listed for them.
    async fn shared_records(&self, window: Span) -> Result<Vec<Span>, ServerFailure> {
        let own = self.unit.records(self.log, window).await?;
        let slices = own.iter().flat_map(|span| self.layout.slices(*span));
        let slices: Vec<Span> = slices.map(|(_, _, slice)| slice).collect();

        let mut shared = vec![];
        for peer in &self.peers {
            let mut listed = slices.clone();
            listed.retain(|slice| peer.is_listed_at(self.layout, slice.start));
            if !listed.is_empty() {
                shared.push(spans::intersect(
                    &listed,
                    &peer.records(self.log, window).await?,
                ));
            }
        }
        Ok(spans::union(&shared))
    }

    /// Tells whether a peer has `record`, too. `None` if none has any record at its position. Peers
    /// that have restarted count only where no other has one.
    async fn is_confirmed(&self, record: &EntryHead) -> Result<Option<bool>, ServerFailure> {
        let mut peers = self.peers.clone();
        peers.retain(|peer| peer.is_listed_at(self.layout, record.position));
        let heads = join_all(
            peers
                .iter()
                .map(|peer| peer.head(self.log, record.position)),
        )
        .await;

        let mut votes = vec![];
        for (peer, head) in peers.iter().zip(heads) {
            let is_same = head?.map(|head| head.stamp == record.stamp);
            votes.extend(is_same.map(|is_same| (peer.runs_as_listed(self.layout), is_same)));
        }
        Ok(votes.into_iter().max().map(|(_, is_same)| is_same))
    }
}

/// The end of the records of `unit` that cannot differ from the log's, if its last one is at
/// `position` and has the term of `then`. `None` if this history gave the unit no such record.
fn comparable_end(
    unit: Identity,
    position: Position,
    then: &Layout,
    next: Option<&Layout>,
) -> Option<Position> {
    let serves = |layout: &Layout| lists(layout.open_segment(), &unit);
    // Records from backups and from the source of a mirror have term 0, wherever they lie.
    let may_be_copied = then.term == Term::GENESIS;

    match next {
        // Only a unit that was removed without a seal holds positions that were issued again.
        Some(next) if position >= next.open_segment().start => {
            (may_be_copied || serves(then) && !serves(next)).then_some(next.open_segment().start)
        }
        Some(_) | None => {
            (may_be_copied || position >= then.open_segment().start).then_some(position.next())
        }
    }
}

/// Cuts `rest` into ever larger windows, from its end.
fn backwards(mut rest: Span) -> impl Iterator<Item = Span> {
    let mut length = WINDOW_MIN;
    std::iter::from_fn(move || {
        let start = Position(rest.end.0.saturating_sub(length)).max(rest.start);
        let window = Span::new(start, std::mem::replace(&mut rest.end, start));
        length = (length * 16).min(WINDOW_MAX);
        (!window.is_empty()).then_some(window)
    })
}

/// Positions of `spans` from the highest down, in steps that double within each span. Further ones
/// are needed only if a record turns out to be damaged, or was collected just now.
fn last_positions(spans: Vec<Span>) -> impl Iterator<Item = Position> {
    spans.into_iter().rev().flat_map(|span| {
        (0..=span.len().ilog2()).map(move |step| Position(span.end.0 - (1 << step)))
    })
}
