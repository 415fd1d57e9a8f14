//! Reads positions, and resolves holes and partial writes on the way.
//!
//! Below a chain's watermark any of its units may answer, so reads spread over the replicas. Above
//! it only the tail does, or all units together in a chain of parallel writes (C4).

pub(crate) mod archive;
mod content;
pub(crate) mod end;
pub(crate) mod entry;
pub(crate) mod follow;
mod hand_over;
pub(crate) mod lost;
pub(crate) mod streams;
pub(crate) mod subscription;
pub(crate) mod time;
mod tombstones;
mod wait;

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_host::{BoxFuture, Moment, join_all};
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{Chain, ConfirmedEnd, Layout, Position, ServerEntry, Span};

use crate::chain::holes::resolve_holes;
use crate::chain::key::{ChainKey, by_chain};
use crate::chain::nearest::{UnitRoundTrips, is_local};
use crate::chain::spans;
use crate::chain::{ChainClient, UnitContent};
use crate::cluster::metrics::observe;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::{ClusterTrouble, Log};
use crate::read::archive::replace_tombstones;
use crate::read::content::{add_entries, entries_of};
use crate::read::entry::{Entry, EntryKind};
use crate::read::hand_over::check_current_in;
use crate::read::lost::read_lost;

/// Maximum number of positions in one round of reads.
const ROUND_POSITIONS: u64 = 8_192;
/// A hole is first checked again after this fraction of the wait. The interval then doubles.
const HOLE_CHECKS: u32 = 32;
/// Maximum number of separate holes that one read waits for at a time.
const RESOLVED_SPANS_MAX: usize = 16;
/// Maximum number of rounds for one attempt to advance a watermark.
const ADVANCE_ROUNDS_MAX: u64 = 64;

/// The units that answer a read.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum ReadMode {
    /// Those whose answer is final: the tail, or all units of a chain.
    Final,
    /// Below the watermark, a near one. Its "unwritten" and "unknown" do not count.
    Spread,
    /// Like `Spread`, for positions that were just issued: units wait for their writes (5.6).
    Recent,
}

/// The result of one round of reads.
#[derive(Debug)]
pub(crate) enum ReadRound {
    /// Consecutive entries from the first position on, at least one.
    Entries(Vec<Entry>),
    /// The first position lies at or above the confirmed end.
    Ended(ConfirmedEnd),
}

impl Log {
    /// Reads `position`. At or above the end the result is [`EntryKind::Unwritten`], and nothing is
    /// filled (H12).
    ///
    /// # Errors
    /// [`Unavailable`].
    pub async fn read(&self, position: Position) -> Result<Entry, Unavailable> {
        let mut backoff = self.backoff();
        match read_round(self, Span::one(position), &mut backoff).await? {
            ReadRound::Entries(entries) => Ok(entries.into_iter().next().unwrap_or(Entry {
                position,
                kind: EntryKind::Unknown,
            })),
            ReadRound::Ended(_) => Ok(Entry {
                position,
                kind: EntryKind::Unwritten,
            }),
        }
    }

    /// Reads the entries of `span` in order, up to the end of the log. All of them are held in
    /// memory: for long spans use [`Log::read_some`] or [`Log::follow`].
    ///
    /// # Errors
    /// [`Unavailable`].
    pub async fn read_range(&self, span: Span) -> Result<Vec<Entry>, Unavailable> {
        let mut entries = vec![];
        let mut rest = span;
        while !rest.is_empty() {
            let some = self.read_some(rest).await?;
            let Some(last) = some.last() else { break };
            rest.start = last.position.next();
            entries.extend(some);
        }
        Ok(entries)
    }

    /// Reads the first entries of `span`, as many as one round returns: at least one, or none if
    /// `span` starts at or above the end.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub async fn read_some(&self, span: Span) -> Result<Vec<Entry>, Unavailable> {
        if span.is_empty() {
            return Ok(vec![]);
        }
        let mut backoff = self.backoff();
        let round = read_round(self, span, &mut backoff).await?;
        observe(&self.shared.metrics.read, backoff.waited());
        match round {
            ReadRound::Entries(entries) => Ok(entries),
            ReadRound::Ended(_) => Ok(vec![]),
        }
    }

    /// Reads scattered positions, such as those from an index, and returns one entry for each.
    ///
    /// `positions` must ascend, and lie below an end that [`Log::end`] has returned. All chains are
    /// asked at once, in as few calls as possible. Holes and partial writes are resolved as by
    /// [`Log::read`]. All entries are held in memory, so ask for large ones in portions.
    ///
    /// # Errors
    /// [`Unavailable`]. The call can be repeated.
    pub async fn read_each(&self, positions: &[Position]) -> Result<Vec<Entry>, Unavailable> {
        read_first(self, positions, usize::MAX, ReadMode::Spread).await
    }

    /// Like [`Log::read_each`], but returns only the entries of the first positions, at least one.
    /// It sends no further request once it has `bytes_enough` of payload.
    ///
    /// # Errors
    /// [`Unavailable`]. The call can be repeated.
    pub async fn read_first_of(
        &self,
        positions: &[Position],
        bytes_enough: usize,
    ) -> Result<Vec<Entry>, Unavailable> {
        read_first(self, positions, bytes_enough, ReadMode::Spread).await
    }
}

/// Reads the first of `positions`, at least one. Stops after the call that reaches
/// `bytes_enough` of payload.
pub(crate) fn read_first<'a>(
    log: &'a Log,
    positions: &'a [Position],
    bytes_enough: usize,
    mode: ReadMode,
) -> BoxFuture<'a, Result<Vec<Entry>, Unavailable>> {
    Box::pin(async move {
        let mut backoff = log.backoff();
        let mut entries: Vec<Entry> = Vec::with_capacity(positions.len().min(SPANS_MAX));
        let mut rest: Vec<Position> = positions.to_vec();
        let mut bytes = 0;
        while !rest.is_empty() {
            let decided = log.layout().await?;
            let layout = &decided.layout;
            let asked = &rest[..rest.len().min(SPANS_MAX)];
            let mut some = vec![];
            match read_units(log, layout, &spans::of_positions(asked), mode).await {
                Ok((found, _)) => {
                    some.reserve(found.len());
                    let whole = found.into_iter().filter(UnitContent::is_final);
                    whole.for_each(|found| add_entries(&mut some, found));
                    // Each chain answers in order.
                    some.sort_by_key(|entry| entry.position);
                }
                Err(trouble) => log.on_error(&mut backoff, layout.term, trouble).await?,
            }

            replace_tombstones(log, None, &mut some).await?;
            let before = rest.len();
            remove_found(&mut rest, &some);
            if rest.len() == before {
                some = resolve_front(log, &rest).await?;
                remove_found(&mut rest, &some);
            }

            let payloads = some.iter().filter_map(Entry::payload);
            bytes += payloads.map(bytes::Bytes::len).sum::<usize>();
            entries.extend(some);
            if bytes >= bytes_enough && rest.first() != positions.first() {
                break;
            }
        }

        if !positions.is_empty() {
            observe(&log.shared.metrics.read, backoff.waited());
        }
        entries.sort_by_key(|entry| entry.position);
        Ok(front_of(positions, entries))
    })
}

/// Resolves the first of `positions`, and others that the same rounds return. An unreadable range
/// thus takes one deadline, and the holes of a dead writer one wait, not one per position.
async fn resolve_front(log: &Log, positions: &[Position]) -> Result<Vec<Entry>, Unavailable> {
    let mut front = spans::of_positions(&positions[..positions.len().min(SPANS_MAX)]);
    front.truncate(RESOLVED_SPANS_MAX);
    let rounds = join_all(front.iter().map(|span| log.read_some(*span))).await;
    let mut entries = vec![];
    for (span, round) in front.into_iter().zip(rounds) {
        match round {
            Ok(some) if some.is_empty() => entries.extend(entries_of(span, &EntryKind::Unwritten)),
            Ok(some) => entries.extend(some),
            Err(error) => return Err(error),
        }
    }
    Ok(entries)
}

/// Reads the front of `span`, and retries until there is a result.
pub(crate) fn read_round<'a>(
    log: &'a Log,
    span: Span,
    backoff: &'a mut crate::cluster::retry::Backoff,
) -> BoxFuture<'a, Result<ReadRound, Unavailable>> {
    Box::pin(async move {
        let mut waiting = PendingHoles::default();
        loop {
            let decided = log.layout().await?;
            let layout = &decided.layout;
            match try_read_round(log, layout, span, &mut waiting).await {
                Ok(Some(ReadRound::Entries(mut entries))) => {
                    replace_tombstones(log, None, &mut entries).await?;
                    return Ok(ReadRound::Entries(entries));
                }
                Ok(Some(ended)) => return Ok(ended),
                Ok(None) if std::mem::take(&mut waiting.slept) && !backoff.is_over() => {}
                Ok(None) => {
                    backoff
                    .pause(|| {
                        let start = span.start;
                        if log.caller().is_trusted() {
                            format!("positions from {start} on are being resolved")
                        } else {
                            format!(
                                "positions from {start} on are holes that no caretaker has filled yet"
                            )
                        }
                    })
                    .await?;
                }
                Err(Interruption::Unknown {
                    unit,
                    span: unknown,
                }) if layout.lost_around(span.start).is_some() => {
                    let asked = unknown.intersect(window_of(span));
                    if let Some(mut entries) = read_lost(log, layout, asked).await {
                        replace_tombstones(log, None, &mut entries).await?;
                        return Ok(ReadRound::Entries(entries));
                    }
                    let unknown = Interruption::Unknown {
                        unit,
                        span: unknown,
                    };
                    log.on_error(backoff, layout.term, unknown).await?;
                }
                // H32: a read of possibly lost data ends by its deadline. Only the first
                // position may be answered so, since a gap is never skipped.
                Err(Interruption::Unknown { span: unknown, .. })
                    if backoff.is_over() && unknown.contains(span.start) =>
                {
                    let unknown = window_of(unknown.intersect(span));
                    let entries = entries_of(unknown, &EntryKind::Unknown);
                    return Ok(ReadRound::Entries(entries.collect()));
                }
                Err(unknown @ Interruption::Unknown { .. }) if !backoff.is_over() => {
                    // This pause may end at the deadline, and the answer above is better than
                    // an error.
                    let _ = log.on_error(backoff, layout.term, unknown).await;
                }
                Err(trouble) => log.on_error(backoff, layout.term, trouble).await?,
            }
        }
    })
}

/// Makes one attempt. `None` asks for another: holes were resolved, or left to their writers
/// for a moment. Only holes that stayed empty during the wait are resolved.
async fn try_read_round(
    log: &Log,
    layout: &Layout,
    span: Span,
    waiting: &mut PendingHoles,
) -> Result<Option<ReadRound>, Interruption> {
    let window = window_of(span);
    let is_found =
        |found: &[UnitContent]| front(found, span.start).is_some_and(UnitContent::is_final);
    let (mut found, is_final) = read_units(log, layout, &[window], ReadMode::Spread).await?;
    if !is_found(&found) && !is_final {
        (found, _) = read_units(log, layout, &[window], ReadMode::Final).await?;
    }
    if is_found(&found) {
        return Ok(Some(ReadRound::Entries(leading_entries(span.start, found))));
    }

    if let Some(UnitContent::Unknown(unknown) | UnitContent::Damaged(unknown)) =
        front(&found, span.start)
    {
        let (chain, _) = layout.chain_of(span.start);
        let unit = log.chain(layout, chain).reader().name.to_string();
        return Err(Interruption::Unknown {
            unit,
            span: *unknown,
        });
    }

    // Unwritten at the tail: beyond the end, in flight, or a hole.
    let end = match log.shared.ends.confirmed_in(layout.term) {
        Some(known) if span.start < known.end => known,
        Some(_) | None => {
            // Holes are resolved after a hand-over, too.
            let end = log.with_outdated_reads().end().await?;
            ConfirmedEnd {
                end: end.counter,
                term: end.term,
            }
        }
    };

    if end.term != layout.term {
        return Ok(None);
    }
    if span.start >= end.end {
        check_current_in(log, layout)?;
        return Ok(Some(ReadRound::Ended(end)));
    }

    let holes: Vec<Span> = found
        .iter()
        .filter_map(|found| match found {
            UnitContent::Unwritten(hole) => Some(below(*hole, end.end)),
            _ => None,
        })
        .filter(|hole| !hole.is_empty())
        .collect();
    let Some(first) = holes.first().filter(|hole| hole.start == span.start) else {
        return Ok(None);
    };
    if !log.options.resolve_holes {
        // The known end may be old, and a newer layout may have dropped this tail since (H40).
        if log.end().await?.term != layout.term {
            return Ok(None);
        }
        let entries = entries_of(*first, &EntryKind::Unwritten);
        return Ok(Some(ReadRound::Entries(entries.collect())));
    }

    let clock = &log.shared.host.clock;
    let waited_for = spans::intersect(&waiting.holes, &holes);
    if waited_for.is_empty() {
        // One wait for all holes, with repeated checks: most are written within a moment.
        let wait = log.shared.latency.hole_wait(&log.options);
        *waiting = PendingHoles {
            holes,
            until: Some(clock.now().plus(wait)),
            pause: wait / HOLE_CHECKS,
            slept: false,
            waited: Duration::ZERO,
        };
    } else {
        waiting.holes = waited_for;
    }

    let now = clock.now();
    match waiting.until.filter(|until| now < *until) {
        Some(until) => {
            let pause = waiting.pause.min(until.since(now));
            clock.sleep(pause).await;
            waiting.waited += pause;
            waiting.pause *= 2;
            waiting.slept = true;
        }
        None => Box::pin(resolve_holes(log, layout, &waiting.holes, end)).await?,
    }
    Ok(None)
}

/// Reads `wanted` from the units, in order, and tells whether all answers are final: from
/// tails, or from all units of a chain.
fn read_units<'a>(
    log: &'a Log,
    layout: &'a Layout,
    wanted: &'a [Span],
    mode: ReadMode,
) -> BoxFuture<'a, Result<(Vec<UnitContent>, bool), Interruption>> {
    Box::pin(async move {
        let groups = by_chain(layout, wanted);
        let turn = log.shared.reads_begun.fetch_add(1, Ordering::Relaxed) as usize;
        let round_trips = &log.shared.round_trips;
        let clock = &log.shared.host.clock;
        let times = round_trips.uneven(turn, clock, &log.calls, layout);
        let times = times.as_deref();

        let reads = groups.iter().map(|(key, (chain, spans))| async move {
            let chain_of = ChainClient {
                awaits_writes: mode == ReadMode::Recent,
                ..log.chain(layout, chain)
            };
            let bound = log.shared.watermarks.position_of(layout, chain, *key);
            let is_below =
                mode != ReadMode::Final && spans.first().is_some_and(|span| span.start < bound);
            let unit = if is_below {
                chain_of.nearest(times, turn)
            } else {
                chain_of.reader()
            };
            let is_final = if chain.is_parallel() {
                !is_below
            } else {
                unit.identity == chain_of.tail().identity
            };

            // Another unit may hold entries that the chain lacks, so it is read below the
            // watermark only.
            let limit = if is_final { Position(u64::MAX) } else { bound };
            let asked: Vec<Span> = spans
                .iter()
                .map(|span| below(*span, limit))
                .filter(|span| !span.is_empty())
                .take(SPANS_MAX)
                .collect();

            let found = if chain.is_parallel() && is_final {
                read_undamaged(log, &chain_of, &asked, times).await?
            } else {
                let began = is_local(unit, times).then(|| clock.now());
                let found = chain_of.read(unit, asked, log.options.read_bytes).await;

                // A local unit would otherwise keep all reads, however slow its disk is.
                let is_slow = began.is_some_and(|it| clock.now().since(it) > log.options.call / 4);
                if is_slow || !found.as_ref().is_ok_and(|found| found.iter().all(is_known)) {
                    round_trips.avoid(unit, clock.now());
                }
                let found = found?;
                note_damage(log, unit, &found);
                found
            };

            if is_final
                && mode != ReadMode::Recent
                && spans.last().is_some_and(|span| span.end > bound)
            {
                refresh_watermark(log, layout, chain, *key, spans[0].start).await;
            }
            Ok::<_, Interruption>((found, is_final))
        });

        let mut all = vec![];
        let mut only_final = true;
        for result in join_all(reads).await {
            let (mut found, is_final) = result?;
            only_final &= is_final;
            if all.is_empty() {
                all = found;
            } else {
                all.append(&mut found);
            }
        }
        if groups.len() > 1 {
            all.sort_by_key(|found| found.span().start);
        }
        Ok((all, only_final))
    })
}

/// Reads what all units hold, from the first one that is not damaged there. A unit in this process
/// comes first.
async fn read_undamaged(
    log: &Log,
    chain: &ChainClient<'_>,
    asked: &[Span],
    times: Option<&UnitRoundTrips>,
) -> Result<Vec<UnitContent>, Interruption> {
    let mut units: Vec<_> = chain.units().collect();
    units.sort_by_key(|unit| !is_local(unit, times));

    let mut found = vec![];
    for unit in units {
        let bytes_max = log.options.read_bytes;
        found = chain.read_whole(unit, asked, bytes_max).await?;
        note_damage(log, unit, &found);
        let is_damaged = |found: &UnitContent| matches!(found, UnitContent::Damaged(_));
        if !found.iter().any(is_damaged) {
            break;
        }
    }
    Ok(found)
}

/// Reports or repairs damaged records in `found`, an answer of `unit`, at most once per call
/// timeout. The reader gets them from another unit, so the damage would go unnoticed.
fn note_damage(log: &Log, unit: &ServerEntry, found: &[UnitContent]) {
    let is_damaged = |found: &&UnitContent| matches!(found, UnitContent::Damaged(_));
    let damaged = found.iter().filter(is_damaged).map(UnitContent::span);
    let spans: Vec<Span> = damaged.take(SPANS_MAX).collect();
    if spans.is_empty()
        || !log
            .shared
            .supervision
            .damage_reports
            .admit(log.host().clock.now(), log.options.call)
    {
        return;
    }
    tracing::warn!(unit = %unit.name, first = %spans[0], "records are damaged");
    let unit = unit.name.clone();
    log.supervise(ClusterTrouble::DamagedUnit { unit, spans });
}

/// Refreshes the watermark of the chain that holds `position`, if the known one is old.
async fn refresh_watermark(
    log: &Log,
    layout: &Layout,
    chain: &Chain,
    key: ChainKey,
    position: Position,
) {
    let watermarks = &log.shared.watermarks;
    let clock = &log.shared.host.clock;
    if chain.units.len() < 2 || !watermarks.is_old(key, clock) {
        return;
    }

    let (_, stripes) = layout.chain_of(position);
    let Ok(first) = log.chain(layout, chain).watermark(stripes).await else {
        return;
    };
    if !watermarks.record(layout, chain, key, first, clock, log.options.hole_wait_max) {
        return;
    }

    let is_hole = |end: ConfirmedEnd| first < end.end;
    if log.options.resolve_holes
        && log
            .shared
            .ends
            .confirmed_in(layout.term)
            .is_some_and(is_hole)
    {
        log.background(|log| advance_watermark(log, key, first));
    } else {
        watermarks.end_resolving(key);
    }
}

/// Reads from the hole that holds back the watermark of `key`, which resolves it. Otherwise all
/// later reads would go to the tail.
fn advance_watermark(log: Log, key: ChainKey, hole: Position) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        for number in 0..ADVANCE_ROUNDS_MAX {
            let start = hole.plus(number * ROUND_POSITIONS);
            let round = Span::new(start, start.plus(ROUND_POSITIONS));
            match log.read_some(round).await {
                Ok(entries) if entries.len() as u64 == ROUND_POSITIONS => {}
                Ok(_) | Err(_) => break,
            }
        }
        log.shared.watermarks.end_resolving(key);
    })
}

/// Holes that are left to their writers for a moment.
#[derive(Default)]
struct PendingHoles {
    /// Empty at every check so far.
    holes: Vec<Span>,
    until: Option<Moment>,
    /// Time until the next check.
    pause: Duration,
    /// Set if the last attempt ended with a pause.
    slept: bool,
    waited: Duration,
}

impl Drop for PendingHoles {
    fn drop(&mut self) {
        if !self.waited.is_zero() {
            let waited = metrics::histogram!("milonga_client_hole_wait_seconds");
            waited.record(self.waited.as_secs_f64());
        }
    }
}

/// The part of `span` that one round reads.
fn window_of(span: Span) -> Span {
    Span::new(span.start, span.start.plus(span.len().min(ROUND_POSITIONS)))
}

/// False if only other units can tell what was there.
fn is_known(found: &UnitContent) -> bool {
    !matches!(found, UnitContent::Unknown(_) | UnitContent::Damaged(_))
}

/// The part of `span` below `end`.
fn below(span: Span, end: Position) -> Span {
    span.intersect(Span::new(Position::FIRST, end))
}

/// The first answer, if it begins at `start`.
fn front(found: &[UnitContent], start: Position) -> Option<&UnitContent> {
    found.first().filter(|first| first.span().start == start)
}

/// The entries from `start` up to the first gap.
fn leading_entries(start: Position, found: Vec<UnitContent>) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::with_capacity(found.len());
    let mut next = start;
    for found in found {
        if found.span().start != next || !found.is_final() {
            break;
        }
        next = found.span().end;
        add_entries(&mut entries, found);
    }
    entries
}

/// Removes the positions of `found` from `rest`. Both ascend.
fn remove_found(rest: &mut Vec<Position>, found: &[Entry]) {
    let mut found = found.iter().map(|entry| entry.position).peekable();
    rest.retain(|position| {
        while found.next_if(|found| found < position).is_some() {}
        found.peek() != Some(position)
    });
}

/// The entries at `positions`, up to the first one that is missing. Both ascend.
fn front_of(positions: &[Position], entries: Vec<Entry>) -> Vec<Entry> {
    if entries.iter().map(|it| &it.position).eq(positions) {
        return entries;
    }

    let mut entries = entries.into_iter().peekable();
    positions
        .iter()
        .map_while(|position| {
            while entries
                .next_if(|entry| entry.position < *position)
                .is_some()
            {}
            entries.next_if(|entry| entry.position == *position)
        })
        .collect()
}

#[cfg(test)]
mod tests;
