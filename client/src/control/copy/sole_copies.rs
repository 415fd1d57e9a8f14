//! Records that only a removed unit holds. Such a unit is not emptied automatically, and its
//! records can be appended again.
//!
//! There are four causes. The unit has served another history. The units that stayed are dead or
//! damaged, perhaps unnoticed. Positions were given up while the unit was down, maybe with too low
//! an end. Or all other units of a chain have restarted: if they had older directories, which may
//! go undetected, the removed unit has the only copy. An older directory lacks the newest records,
//! so the unit's last records of that chain are looked for in the log. In all other cases a unit
//! that kept running proves that what it lacks was never acknowledged.
//!
//! A dead record is not missing. A tombstone alone does not account for a record, since it may have
//! replaced junk or another record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use milonga_host::{BoxFuture, CallError, join_all};
use milonga_wire::{
    Address, Chain, DecidedLayout, EntryHead, Identity, Layout, Position, Refusal, Role,
    ServerDescription, ServerEntry, ServerKind, ServerState, Span, Stamp, StreamId, Term,
};

use crate::append::append_as;
use crate::append::outcome::AppendError;
use crate::chain::{UnitContent, spans};
use crate::cluster::calls::ServerFailure;
use crate::cluster::layouts::LayoutsError;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::plan::{closed_chains, is_closed_only};
use crate::control::copy::heal::gaps;
use crate::control::health::describe::{described_server, is_empty, is_rewound};
use crate::control::health::unit_history::{ReadableUnit, is_foreign_to_log};
use crate::log::Log;
use crate::read::entry::EntryKind;
use crate::read::{ReadMode, read_first};
use crate::trim::streams::reachable_trims;
use crate::trim::table::TrimTable;

/// Positions that are compared at a time.
const WINDOW: u64 = 1_024;
/// Positions that are compared at a time after windows without a record, as among tombstones.
const SPARSE_WINDOW: u64 = 1 << 16;
/// The first window of a comparison for the status, which must reach the newest records soon.
const STATUS_WINDOW: u64 = 8;
/// Layouts that are fetched at a time.
const TERMS: u64 = 32;
/// A client whose append failed with its chain has repeated it within so many positions.
pub(super) const REAPPENDED_WITHIN: u64 = 1 << 16;
/// Missing records after which a quick comparison stops.
const MISSING_MAX: usize = 1 << 14;
/// Payload bytes after which a comparison for the status stops: caretakers repeat it all the time.
const STATUS_BYTES_MAX: usize = 32 << 20;
/// Spans that a message lists.
const PLACES_MAX: usize = 8;
const MAY_HOLD: &str = "may hold records that the log lacks (a quick comparison did not finish)";
/// Payload bytes per call.
const READ_BYTES: u32 = 1 << 20;

/// The error of [`reappend_records`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReappendError {
    /// The unit or the log could not be read.
    #[error(
        "{0}; records that were appended again stay; repeat the command once the log can be read: `milonga cluster status` says how to start or give up units"
    )]
    Unread(String),
    /// A record could not be appended.
    #[error("{0}; records that were appended again stay; repeat the command")]
    Append(#[from] AppendError),
}

impl From<Interruption> for ReappendError {
    fn from(trouble: Interruption) -> Self {
        Self::Unread(trouble.to_string())
    }
}

/// Appends the records that only the unit at `address` holds, in their order and with their
/// original stamps: each is in the log once, however often this is repeated. They get new positions
/// at the end of the log. Returns their number. Some may never have been acknowledged, and their
/// writers may have appended the same data again. Leaves out those whose streams and payload
/// `wanted` refuses.
///
/// # Errors
/// [`ReappendError`].
pub fn reappend_records<'a>(
    log: &'a Log,
    address: &'a Address,
    mut wanted: impl FnMut(&[StreamId], &[u8]) -> bool + Send + 'a,
) -> BoxFuture<'a, Result<u64, ReappendError>> {
    Box::pin(async move {
        let held = SoleCopies::find(log, address, SearchDepth::Whole).await?;
        if let Some(position) = held.unreadable.filter(|_| !held.missing.is_empty()) {
            return Err(ReappendError::Unread(format!(
                "position {position} may hold one of the records, and no log unit can read it; try `milonga cluster repair`, or `milonga cluster declare-lost`"
            )));
        }

        let mut count = 0;
        for mut rest in held.spans() {
            while !rest.is_empty() {
                for found in held.read(log, &mut rest).await? {
                    if let UnitContent::Data(head, payload) = found {
                        let streams: Vec<_> = head.streams.iter().map(|link| link.stream).collect();
                        let payload = payload.into_bytes();
                        if wanted(&streams, &payload) {
                            append_as(log, head.stamp, &[payload], &streams).await?;
                            count += 1;
                        }
                    }
                }
            }
        }
        Ok(count)
    })
}

/// The effort of a search for sole copies.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum SearchDepth {
    /// Searches until a missing record is certain, or a limit of bytes is reached. Does not look
    /// for damage.
    Status,
    /// Searches until a missing record is certain. Used before a unit returns automatically.
    Return,
    /// Like `Return`, for a unit that keeps its records below this position. The last listed copies
    /// of those need not be read.
    Rewind(Position),
    /// Finds all missing records.
    Whole,
}

/// The records that a comparison looks for.
#[derive(Clone, Copy, Eq, PartialEq)]
enum ComparisonScope {
    /// All that the log lacks.
    All,
    /// Those above the last window that the log has completely.
    Newest,
    /// Those at positions that no listed unit can read.
    Unreadable,
}

/// The records of a unit that the log lacks.
pub(crate) struct SoleCopies {
    unit: ServerEntry,
    /// A layout with this unit alone, in the term that the unit is in.
    layout: Layout,
    /// The end of the log.
    end: Position,
    /// The log may have continued without the unit from here on, even below the missing records.
    diverged: Position,
    /// The missing records, by stamp.
    pub(crate) missing: BTreeMap<Stamp, Position>,
    /// A position at which the log may have one of them, but cannot be read.
    unreadable: Option<Position>,
    /// The proof that some of its last records were never acknowledged.
    removal: Option<WitnessedRemoval>,
    /// The trim points of the log, fetched once a record seems to be missing.
    trims: TrimTable,
    depth: SearchDepth,
    /// Payload bytes that were read from the unit, and in the search for its records.
    read_bytes: usize,
    /// True if the comparison stopped at its limit of bytes.
    is_cut: bool,
}

impl SoleCopies {
    /// Compares the unit at `address` with the log.
    pub(crate) async fn find(
        log: &Log,
        address: &Address,
        depth: SearchDepth,
    ) -> Result<Self, Interruption> {
        let (mut held, newest, description) = Self::begin(log, address, depth).await?;
        held.search(log, &newest.layout, &description).await?;
        Ok(held)
    }

    /// An empty result, the newest layout and the unit's description.
    async fn begin(
        log: &Log,
        address: &Address,
        depth: SearchDepth,
    ) -> Result<(Self, Arc<DecidedLayout>, ServerDescription), Interruption> {
        let newest = log.newest_layout().await?;
        let description = log
            .calls
            .describe_at(address, Some(ServerKind::LogUnit))
            .await?;
        let unit = described_server(&description, address);
        let held = Self {
            layout: Layout {
                term: description.term,
                units: vec![unit.clone()],
                ..newest.layout.clone()
            },
            unit,
            end: Position::FIRST,
            diverged: description.end,
            missing: BTreeMap::new(),
            unreadable: None,
            removal: None,
            trims: TrimTable::default(),
            depth,
            read_bytes: 0,
            is_cut: false,
        };
        Ok((held, newest, description))
    }

    async fn search(
        &mut self,
        log: &Log,
        newest: &Layout,
        description: &ServerDescription,
    ) -> Result<(), Interruption> {
        let all = self.depth == SearchDepth::Whole;
        if is_empty(description) {
            return Ok(());
        }

        self.end = log.with_outdated_reads().end().await?.counter;
        let stored = Span::new(description.trimmed, description.end);
        let limit = if all { usize::MAX } else { MISSING_MAX };
        for lost in spans::intersect(&spans::union([&newest.lost, &newest.found_lost]), &[stored]) {
            self.compare(log, lost, limit, ComparisonScope::All).await?;
        }

        let unit = ReadableUnit::described(&self.unit, description);
        let ends =
            if log.caller().may(Role::Control) && is_foreign_to_log(log, newest, &unit).await? {
                // No witness knows what another history has acknowledged.
                BTreeSet::from([stored.end])
            } else {
                let history = layouts_since(log, newest, description.identity).await?;
                self.removal = WitnessedRemoval::find(&history, description.identity);

                // Layouts know a learner by its former identity.
                let former = newest.removed.iter().find(|it| is_rewound(description, it));
                let known_as = former.map_or(description.identity, |it| it.identity);
                ends_without_witness(&history, &sound_units(log, newest).await, known_as)
            };

        let mut rest = stored;
        for end in ends.into_iter().rev().map(|end| end.min(stored.end)) {
            if end > rest.end {
                continue;
            }
            rest.end = end;
            rest.end = self
                .compare(log, rest, limit, ComparisonScope::Newest)
                .await?;
            if end == stored.end {
                self.diverged = rest.end;
            }
        }
        // The log may even have continued below the unit's trim point.
        if all && self.diverged == stored.start {
            self.diverged = log.trimmed().await?;
        }

        let deleted = match self.depth {
            SearchDepth::Rewind(to) => Span::new(to.max(stored.start), stored.end),
            SearchDepth::Status | SearchDepth::Return | SearchDepth::Whole => stored,
        };
        let yields = self.depth == SearchDepth::Return;
        if self.depth != SearchDepth::Status
            && may_be_unreadable(log, newest, deleted, yields).await?
        {
            // This may read all of the unit.
            self.compare(log, deleted, limit, ComparisonScope::Unreadable)
                .await?;
        }

        if self.has_read_enough() {
            // A writer's retry lies close to its first attempt.
            (self.is_cut, self.read_bytes, self.diverged) = (true, 0, description.end);
        }
        if self.unreadable.is_none() {
            let within = if all { u64::MAX } else { REAPPENDED_WITHIN };
            self.drop_reappended(log, within).await?;
        }
        self.is_cut |= self.has_read_enough();
        Ok(())
    }

    fn has_read_enough(&self) -> bool {
        self.depth == SearchDepth::Status && self.read_bytes > STATUS_BYTES_MAX
    }

    /// Compares `span` backwards until `limit` records are missing. Returns the lowest position
    /// compared.
    fn compare<'a>(
        &'a mut self,
        log: &'a Log,
        span: Span,
        limit: usize,
        scope: ComparisonScope,
    ) -> BoxFuture<'a, Result<Position, Interruption>> {
        Box::pin(async move {
            let log = &log.with_archive_reads(false);
            let mut above = span.end;
            let mut window = match self.depth {
                SearchDepth::Status => STATUS_WINDOW,
                SearchDepth::Return | SearchDepth::Rewind(_) | SearchDepth::Whole => WINDOW,
            };
            while above > span.start && self.missing.len() < limit && !self.has_read_enough() {
                let start = Position(above.0.saturating_sub(window)).max(span.start);
                let mut records = self.records(log, Span::new(start, above)).await?;
                let is_newest = scope == ComparisonScope::Newest;
                let removal = self.removal.clone().filter(|_| is_newest);
                let removal = removal.as_ref();
                records.retain(|at, own| !removal.is_some_and(|it| it.lies_beyond(*at, own.term)));
                let count = records.len();
                let mut below_end: Vec<Position> = records.keys().copied().collect();
                below_end.retain(|position| *position < self.end);
                if scope == ComparisonScope::Unreadable {
                    records.retain(|position, _| *position < self.end);
                }

                let mut rest = &below_end[..];
                while !rest.is_empty() {
                    let entries =
                        read_first(log, rest, READ_BYTES as usize, ReadMode::Spread).await?;
                    rest = &rest[entries.len().clamp(1, rest.len())..];
                    for entry in &entries {
                        let is_accounted_for = match &entry.kind {
                            kind if scope == ComparisonScope::Unreadable => {
                                *kind != EntryKind::Unknown
                            }
                            EntryKind::Data { stamp, .. } => records
                                .get(&entry.position)
                                .is_some_and(|own| own.stamp == *stamp),
                            EntryKind::Trimmed => true,
                            EntryKind::Junk { term } => removal
                                .zip(records.get(&entry.position))
                                .is_some_and(|(removal, own)| removal.saw_fill(own.term, *term)),
                            EntryKind::Collected
                            | EntryKind::Unwritten
                            | EntryKind::Unknown
                            | EntryKind::Withheld { .. } => false,
                        };
                        if is_accounted_for {
                            records.remove(&entry.position);
                        }
                    }
                }

                above = start;
                // Dead records do not show that the log has those below them.
                let has_records = records.len() < count;
                self.drop_dead(log, &mut records).await?;
                let is_complete = has_records && records.is_empty() && window >= WINDOW;
                if scope == ComparisonScope::Newest && is_complete {
                    break;
                }

                if scope == ComparisonScope::Unreadable {
                    self.unreadable = records.keys().next().copied();
                }
                let missing = records.into_iter();
                self.missing
                    .extend(missing.map(|(position, own)| (own.stamp, position)));

                // Each unreadable stripe takes a deadline, and one is enough to keep the unit.
                if self.unreadable.is_some() {
                    break;
                }
                let is_sparse = count == 0 && self.depth != SearchDepth::Status;
                window = (window * 2).min(if is_sparse { SPARSE_WINDOW } else { WINDOW });
            }
            Ok(above)
        })
    }

    /// Drops those of `records` that are dead.
    async fn drop_dead(
        &mut self,
        log: &Log,
        records: &mut BTreeMap<Position, EntryHead>,
    ) -> Result<(), Unavailable> {
        if records
            .values()
            .any(|own| !self.trims.is_dead(own.position, &own.streams))
        {
            let newest = log.layout().await?;
            let trims = reachable_trims(log, &newest.layout).await;
            self.trims.extend(trims.with_tails());
        }
        records.retain(|position, own| !self.trims.is_dead(*position, &own.streams));
        Ok(())
    }

    /// Drops the records that their writers appended again, under the same stamp.
    async fn drop_reappended(&mut self, log: &Log, within: u64) -> Result<(), Interruption> {
        let Some(first) = self.missing.values().min().copied() else {
            return Ok(());
        };
        let mut rest = Span::new(first.min(self.diverged), first.plus(within).min(self.end));
        let log = log.with_archive_reads(false);
        while !self.missing.is_empty() && !self.has_read_enough() {
            let entries = log.read_some(rest).await?;
            let Some(last) = entries.last() else { break };
            rest.start = last.position.next();
            for entry in &entries {
                self.read_bytes += entry.payload().map_or(0, bytes::Bytes::len);
                if let EntryKind::Data { stamp, .. } = &entry.kind {
                    self.missing.remove(stamp);
                } else if entry.kind == EntryKind::Unknown {
                    self.unreadable = Some(entry.position);
                }
            }
        }
        Ok(())
    }

    /// The records that the unit holds in `span`.
    async fn records(
        &mut self,
        log: &Log,
        span: Span,
    ) -> Result<BTreeMap<Position, EntryHead>, Interruption> {
        let mut records = BTreeMap::new();
        let mut rest = span;
        while !rest.is_empty() && !self.has_read_enough() {
            for found in self.read(log, &mut rest).await? {
                if let UnitContent::Data(head, payload) = found {
                    self.read_bytes += payload.len();
                    records.insert(head.position, head);
                }
            }
        }
        Ok(records)
    }

    async fn read(&self, log: &Log, rest: &mut Span) -> Result<Vec<UnitContent>, Interruption> {
        read_front(log, &self.layout, &self.unit, rest).await
    }

    /// Lists the positions of the missing records for a message.
    pub(crate) fn describe_positions(&self) -> String {
        let spans = self.spans();
        let first = spans.iter().take(PLACES_MAX).map(ToString::to_string);
        let more = spans.len().saturating_sub(PLACES_MAX);
        let more = (more > 0).then(|| format!("{more} more spans"));
        first.chain(more).collect::<Vec<_>>().join(", ")
    }

    /// The positions of the missing records on the unit.
    fn spans(&self) -> Vec<Span> {
        let mut positions: Vec<Position> = self.missing.values().copied().collect();
        positions.sort_unstable();
        spans::of_positions(&positions)
    }
}

/// Reads as much of the front of `rest` from `unit` as one answer brings, and removes it from
/// `rest`. A slow unit is asked again, and gets more time: a failure would start the whole
/// comparison over, and add to its load.
pub(super) async fn read_front(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
    rest: &mut Span,
) -> Result<Vec<UnitContent>, Interruption> {
    let chain = Chain::new(vec![unit.identity]);
    let mut backoff = log.backoff();
    let mut timeout = log.options.call;
    let found = loop {
        let calls = log.calls.with_timeout(timeout);
        let mut chain = log.chain(layout, &chain);
        chain.calls = &calls;
        match chain.read(unit, vec![*rest], READ_BYTES).await {
            Err(trouble) if is_overload(&trouble) => backoff.pause(|| trouble.to_string()).await?,
            found => break found?,
        }
        timeout = (timeout * 2).min(backoff.remaining()).max(log.options.call);
    };

    let last = found.last().map(|found| found.span().end);
    rest.start = last.unwrap_or(rest.end);
    Ok(found)
}

fn is_overload(trouble: &Interruption) -> bool {
    matches!(
        trouble,
        Interruption::Server(
            ServerFailure::Call(CallError::Deadline { .. } | CallError::Lost { .. })
                | ServerFailure::Refused(_, Refusal::Busy { .. })
        )
    )
}

/// True if a chain has no sound unit, or its only one has damage in `stored`. That unit is read,
/// since a scrub may take days to notice. Appends that need the returning unit wait for this.
///
/// With `yields`, fails while these positions can get a second copy without the returning unit.
async fn may_be_unreadable(
    log: &Log,
    layout: &Layout,
    stored: Span,
    yields: bool,
) -> Result<bool, Interruption> {
    // Two scans would halve each other's speed, and the first to finish ends the term of the other.
    let _turn = log.shared.supervision.scan_turn.lock().await;
    let sound = sound_units(log, layout).await;
    let is_sound = |unit: &&ServerEntry| sound.contains(&unit.identity);
    let count_sound = |chain| layout.units_of(chain).filter(is_sound).count();
    if layout
        .chains()
        .any(|(chain, _)| chain.unreachable || count_sound(chain) == 0)
    {
        return Ok(true);
    }

    let mut unfit = BTreeSet::new();
    if yields {
        check_no_copy_waits(log, stored, &mut unfit).await?;
    }

    for (_, chain, stripes) in closed_chains(layout) {
        if count_sound(chain) > 1 {
            continue;
        }
        for unit in layout.units_of(chain).filter(is_sound) {
            let mut rest = stripes.span.intersect(stored);
            tracing::info!(unit = %unit.name, span = %rest, "reading the last listed copy before a removed unit is emptied");
            while !rest.is_empty() {
                let found = read_front(log, layout, unit, &mut rest).await?;
                if found.iter().any(|it| matches!(it, UnitContent::Damaged(_))) {
                    return Ok(true);
                }
                if yields {
                    check_no_copy_waits(log, stored, &mut unfit).await?;
                }
            }
        }
    }
    Ok(false)
}

/// Fails if appends need no further unit, and a unit is ready to get a second copy of a range in
/// `stored` that has only one. Units that are not ready are added to `unfit`, and not asked again.
async fn check_no_copy_waits(
    log: &Log,
    stored: Span,
    unfit: &mut BTreeSet<Identity>,
) -> Result<(), Unavailable> {
    let Some(known) = log.shared.layouts.known() else {
        return Ok(());
    };
    let layout = &known.layout;
    let mut open = layout.open_segment().chains.iter();
    if open.any(|chain| chain.units.len() < layout.settings.needed().into()) {
        return Ok(());
    }

    for gap in gaps(layout) {
        let is_last = layout.segment_of(gap.segment).chains[gap.chain].units.len() == 1;
        let is_stored = !gap.stripes.span.intersect(stored).is_empty();
        if is_last && is_stored && unfit.insert(gap.unit.identity) {
            let description = log
                .calls
                .describe_listed(&gap.unit, ServerKind::LogUnit)
                .await;
            if description
                .is_some_and(|now| ![ServerState::Full, ServerState::Failed].contains(&now.state))
            {
                let why = format!("{} gets a second copy first", gap.unit.name);
                return Err(Unavailable::Protocol(why));
            }
        }
    }
    Ok(())
}

/// The description of a listed unit, if it answers and knows of no damage. One that has restarted
/// may have an older directory, which only the next term finds out.
pub(crate) async fn describe_sound(log: &Log, unit: &ServerEntry) -> Option<ServerDescription> {
    let description = log
        .calls
        .describe_listed(unit, ServerKind::LogUnit)
        .await
        .filter(|now| now.incarnation == unit.incarnation);
    description.filter(|now| now.damaged == 0 && now.state != ServerState::Failed)
}

/// The listed units for which [`describe_sound`] has an answer.
pub(crate) async fn sound_units(log: &Log, layout: &Layout) -> Vec<Identity> {
    let all = join_all(layout.units.iter().map(|unit| describe_sound(log, unit))).await;
    all.iter().flatten().map(|it| it.identity).collect()
}

/// `newest` and the layouts before it, newest first.
pub(crate) async fn recent_layouts(
    log: &Log,
    newest: &Layout,
) -> Result<Vec<Layout>, LayoutsError> {
    let terms = newest.term.0.saturating_sub(TERMS)..newest.term.0;
    let past = terms.map(|term| log.shared.layouts.decided_at(Term(term)));
    let mut history = vec![newest.clone()];
    for then in join_all(past).await.into_iter().rev() {
        let Some(then) = then? else { break };
        history.push(then.layout);
    }
    Ok(history)
}

/// [`recent_layouts`], and earlier ones for as long as they have `unit` as a removed one.
pub(super) async fn layouts_since(
    log: &Log,
    newest: &Layout,
    unit: Identity,
) -> Result<Vec<Layout>, LayoutsError> {
    let mut history = recent_layouts(log, newest).await?;
    while let Some(oldest) = history.last()
        && (oldest.removed.iter()).any(|removed| removed.identity == unit)
        && let [_, earlier @ ..] = &recent_layouts(log, oldest).await?[..]
        && !earlier.is_empty()
    {
        history.extend_from_slice(earlier);
    }
    Ok(history)
}

/// The removal of a unit while another unit of its chain kept running. The records of that term
/// which this witness lacked were never acknowledged, and that stays true when it restarts later.
#[derive(Clone)]
pub(super) struct WitnessedRemoval {
    /// The last term in which the removed unit took new records.
    term: Term,
    /// The start of the next term, above everything that the witness held.
    end: Position,
    /// For that term and earlier ones, the last term that listed the same incarnation of a witness
    /// for their positions. A unit may be removed before an earlier term has been recovered.
    witnessed_until: BTreeMap<Term, Term>,
}

impl WitnessedRemoval {
    /// Looks for the removal of `unit` in `history`, which begins with the newest layout.
    pub(super) fn find(history: &[Layout], unit: Identity) -> Option<Self> {
        let served = history.iter().enumerate().filter_map(|(age, layout)| {
            let chains = &layout.open_segment().chains;
            Some((age, chains.iter().position(|it| it.units.contains(&unit))?))
        });
        let (last, _) = served.clone().next()?;
        let witnessed = served.filter_map(|(age, number)| {
            let then = &history[age];
            let until = last_witnessed_term(then, number, unit, &history[..age])?;
            // A mirror's next term may start below what its units hold (P1).
            (!then.settings.is_mirror()).then_some((then.term, until))
        });
        let witnessed_until: BTreeMap<Term, Term> = witnessed.collect();
        let term = history[last].term;
        witnessed_until.contains_key(&term).then_some(Self {
            term,
            end: history[..last].last()?.open_segment().start,
            witnessed_until,
        })
    }

    /// True if a record of `term` at `position` lies above everything that the witness held.
    pub(super) fn lies_beyond(&self, position: Position, term: Term) -> bool {
        term == self.term && position >= self.end
    }

    /// True if a witness was asked before junk of `filled` took the place of a record of `term`.
    pub(super) fn saw_fill(&self, term: Term, filled: Term) -> bool {
        Some(&filled) <= self.witnessed_until.get(&term)
    }
}

/// The last of the `later` terms, newest first, up to which another unit than `unit` of the open
/// chain `number` of `then` stayed listed for its positions, without a restart.
fn last_witnessed_term(
    then: &Layout,
    number: usize,
    unit: Identity,
    later: &[Layout],
) -> Option<Term> {
    let open = then.open_segment();
    let last_term_with = |witness: &ServerEntry| {
        let has_it = |layout: &&Layout| {
            let chain = layout.segment_of(open.start).chains.get(number);
            chain.is_some_and(|chain| layout.units_of(chain).any(|it| it == witness))
        };
        let listing = later.iter().rev().take_while(has_it);
        listing.map(|it| it.term).last()
    };
    then.units_of(&open.chains[number])
        .filter(|it| it.identity != unit)
        .filter_map(last_term_with)
        .max()
}

/// The ends of the last chains of `unit` that have no witness: a sound unit that has run since
/// then. A witness has all that its chain acknowledged, so records that only `unit` holds there
/// were not acknowledged. One that joined later knows nothing of earlier segments.
pub(super) fn ends_without_witness(
    history: &[Layout],
    sound: &[Identity],
    unit: Identity,
) -> BTreeSet<Position> {
    let newest = &history[0];
    let is_witness = |then: &ServerEntry| {
        let now = newest
            .unit(then.identity)
            .filter(|now| now.identity != unit);
        now.is_some_and(|now| now.incarnation == then.incarnation && sound.contains(&now.identity))
    };

    let mut ends = BTreeSet::new();
    for then in &history[1..] {
        for (chain, stripes) in then.chains() {
            if chain.units.contains(&unit) && !then.units_of(chain).any(is_witness) {
                ends.insert(stripes.span.end);
            }
        }
        if then.unit(unit).is_some_and(|it| !is_closed_only(then, it)) {
            return ends;
        }
    }

    // It was removed in an earlier term, or has another log: one that was initialised with the same
    // certificates.
    ends.insert(Position(u64::MAX));
    ends
}

/// The removed units that hold records which the log lacks, each with a phrase that says where.
/// A unit whose comparison does not end `within` this time is listed if that has found missing
/// records so far, or if it may hold lost positions.
pub fn find_sole_copies(log: &Log, within: Duration) -> BoxFuture<'_, Vec<(ServerEntry, String)>> {
    Box::pin(async move {
        let Some(newest) = log.shared.layouts.known() else {
            return vec![];
        };
        let clock = &log.host().clock;
        let all = newest.layout.removed.iter().map(|unit| async move {
            let begun = SoleCopies::begin(log, &unit.address, SearchDepth::Status);
            let (mut held, newest, description) = clock.within(within, begun).await.ok()?.ok()?;
            let searched = held.search(log, &newest.layout, &description);
            let has_ended = matches!(clock.within(within, searched).await, Ok(Ok(())));
            let phrase = if has_ended && !held.is_cut {
                let at = held.describe_positions();
                (!at.is_empty()).then(|| format!("holds records that the log lacks, at {at}"))
            } else {
                let stored = Span::new(description.trimmed, description.end);
                let has_lost = newest
                    .layout
                    .lost
                    .iter()
                    .any(|lost| !lost.intersect(stored).is_empty());
                (has_lost || !held.missing.is_empty()).then(|| MAY_HOLD.to_owned())
            };
            Some((unit.clone(), phrase?))
        });
        join_all(all).await.into_iter().flatten().collect()
    })
}
