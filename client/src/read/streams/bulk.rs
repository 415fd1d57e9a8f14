//! Reads long parts of a stream. The indexes of near units say where its records lie, and
//! backpointers prove that none is missing.
//!
//! ```text
//!  at ──── r₁ ─────────── r₂ ── ✗ ── r₃ ──── top        r: a record, ✗: junk instead of one
//!          ◀── before ────┘          │        │
//!                         ◀── before ┘ ◀─────┘ named by the next record, or by the sequencer
//! ```
//! From the top down, each record names its predecessors. A named position that no index listed is
//! read. If backpointers do not help (they are unknown, or all point to junk), every position in
//! between is read.
//!
//! Source: vCorfu (NSDI '17), "materialized streams", for the indexes; Tango (SOSP '13) for the
//! backpointers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use milonga_host::join_all;
use milonga_wire::limits::{BACKPOINTERS, READ_ANSWERS_MAX};
use milonga_wire::{
    Backpointers, Layout, Position, ServerEntry, Span, StreamId, UnitReply, UnitRequest,
};

use super::scan::StreamScan;
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::tombstones::KnownTrim;
use crate::read::{ReadMode, read_first};

/// Positions requested from one unit at a time.
const INDEX_POSITIONS: u32 = if cfg!(test) { 3 } else { 4_096 };
const _: () = assert!(INDEX_POSITIONS as usize <= READ_ANSWERS_MAX);

/// Payload bytes after which a batch ends.
const BATCH_BYTES: usize = if cfg!(test) { 4 } else { 16 << 20 };

/// The start of a proof: a position at or above all entries read, and the stream's last positions
/// before it.
pub(super) struct ProofStart {
    pub(super) position: Position,
    pub(super) before: Backpointers,
}

/// Checks whether `named`, the last positions of a stream, are all that it has from `start` on.
pub(super) fn names_all_from(named: &[Position], start: Position) -> bool {
    named.len() < BACKPOINTERS || named.iter().any(|position| *position < start)
}

/// Reads one batch of a stream from `at` on, in order, and returns the position at which the next
/// one starts. Memory use does not depend on the length of the stream. No entry lies above `top`.
pub(super) async fn batch(
    log: &Log,
    trim: &mut KnownTrim,
    at: Position,
    top: &ProofStart,
) -> Result<(Vec<Entry>, Position), Unavailable> {
    let stream = trim.stream;
    let (entries, upto) = match &top.before {
        // All new positions are named, so the indexes are not needed.
        Backpointers::Known(named) if names_all_from(named, at) => (vec![], top.position),
        Backpointers::Known(_) | Backpointers::Unknown => {
            read_indexed(log, trim, Span::new(at, top.position)).await?
        }
    };

    let newest = entries.last().filter(|_| upto < top.position);
    let above = newest.is_none().then_some(&top.before);
    if is_gapless(stream, at, &entries, above) {
        let end = newest.map_or(top.position, |newest| newest.position.next());
        return Ok((entries, end));
    }

    let mut proof = StreamProof::new(stream, at);
    for entry in entries {
        proof.add(entry);
    }

    // The next batch proves the part between the last record and the place where the indexes were
    // cut off.
    let (end, mut above, mut before) = match proof.newest() {
        Some((newest, before)) if upto < top.position => (newest.next(), newest, before),
        _ => (top.position, top.position, top.before.clone()),
    };
    while let Some(step) = proof.next_step(above, &before) {
        match step {
            ProofStep::Down(to, next) => (above, before) = (to, next),
            ProofStep::Read(positions) => {
                let mut entries = log.read_each(&positions).await?;
                trim.apply(log, &mut entries).await?;
                for entry in entries {
                    proof.add(entry);
                }
            }
            ProofStep::Scan(span) => {
                let mut scan = StreamScan::new(log, *trim, span, Some(before.clone()));
                while let Some(entries) = scan.next().await? {
                    let entries = entries.into_iter();
                    proof
                        .found
                        .extend(entries.map(|entry| (entry.position, entry)));
                }
                proof.proved.insert(above);
            }
        }
    }
    Ok((proof.entries(), end))
}

/// Reads the first entries in `rest` that the indexes list, and that are not trimmed. Also returns
/// the position up to which they list no others.
async fn read_indexed(
    log: &Log,
    trim: &mut KnownTrim,
    mut rest: Span,
) -> Result<(Vec<Entry>, Position), Unavailable> {
    loop {
        let (positions, mut upto) = read_indexes(log, trim, rest).await?;
        let mut entries = read_first(log, &positions, BATCH_BYTES, ReadMode::Spread).await?;
        if entries.len() < positions.len() {
            upto = entries.last().map_or(upto, |last| last.position.next());
        }
        trim.apply(log, &mut entries).await?;
        // The backpointers of the next record lead the proof to these.
        entries.retain(|entry| entry.position >= trim.to);
        if !entries.is_empty() || upto >= rest.end {
            return Ok((entries, upto));
        }
        rest.start = upto;
    }
}

/// The usual proof: `above` and all entries name exactly those before them, from `at` on. Without
/// `above`, the last entry is not in question.
fn is_gapless(
    stream: StreamId,
    at: Position,
    entries: &[Entry],
    above: Option<&Backpointers>,
) -> bool {
    let names_all = |before: &Backpointers, entries: &[Entry]| {
        let Backpointers::Known(named) = before else {
            return false;
        };
        let mut named = named.iter().take_while(|position| **position >= at);
        let mut found = entries.iter().rev().map(|entry| &entry.position);
        named.next() == found.next() && named.all(|position| found.next() == Some(position))
    };
    let mut numbered = entries.iter().enumerate();
    numbered.all(|(number, entry)| {
        let link = entry.link_to(stream);
        link.is_some_and(|link| names_all(&link.backpointers, &entries[..number]))
    }) && above.is_none_or(|above| names_all(above, entries))
}

/// The next record of `stream` at or above `from`, with its backpointers, else the stream's end
/// according to the sequencer.
pub(super) async fn top_of(
    log: &Log,
    stream: StreamId,
    from: Position,
) -> Result<ProofStart, Unavailable> {
    let end = log.end_of(&[stream]).await?;
    let mut rest = Span::new(from, end.counter);
    let mut trim = KnownTrim::new(stream);
    while !rest.is_empty() {
        let (positions, upto) = read_indexes(log, &mut trim, rest).await?;
        if let Some(first) = positions.first() {
            let entry = log.read(*first).await?;
            if let Some(link) = entry.link_to(stream) {
                let position = *first;
                let before = link.backpointers.clone();
                return Ok(ProofStart { position, before });
            }
            break;
        }
        rest.start = upto;
    }

    let before = end.streams.into_iter().next();
    Ok(ProofStart {
        position: end.counter.max(from),
        before: before.map_or(Backpointers::Unknown, |link| link.backpointers),
    })
}

/// The positions of a stream in `span` according to the index of one unit of each chain, in order,
/// and the position up to which they answered. An index may lack some. Trimmed ones are left out.
async fn read_indexes(
    log: &Log,
    trim: &mut KnownTrim,
    span: Span,
) -> Result<(Vec<Position>, Position), Unavailable> {
    let stream = trim.stream;
    let read = log.retry(move |newest| async move {
        let layout = &newest.layout;
        let round_trips = &log.shared.round_trips;
        let clock = &log.shared.host.clock;
        let turn = log.shared.reads_begun.fetch_add(1, Ordering::Relaxed) as usize;
        let times = round_trips.uneven(turn, clock, &log.calls, layout);

        let mut asked: BTreeMap<_, (&ServerEntry, Span)> = BTreeMap::new();
        for (chain, stripes) in layout.chains() {
            let part = stripes.span.intersect(span);
            if part.is_empty() {
                continue;
            }
            let unit = log.chain(layout, chain).nearest(times.as_deref(), turn);
            let (_, all) = asked.entry(unit.identity).or_insert((unit, part));
            *all = Span::new(all.start.min(part.start), all.end.max(part.end));
        }

        let answers = asked.into_values().map(|(unit, part)| async move {
            let answer = read_index(log, layout, unit, stream, part).await;
            if answer.is_err() {
                round_trips.avoid(unit, clock.now());
            }
            answer
        });
        let answers: Result<Vec<_>, ServerFailure> = join_all(answers).await.into_iter().collect();
        Ok(answers?)
    });

    let pages = read.await?;
    for page in &pages {
        trim.raise(page.trimmed);
    }

    let upto = pages
        .iter()
        .filter_map(|page| page.next)
        .min()
        .unwrap_or(span.end);
    let all: BTreeSet<Position> = pages.into_iter().flat_map(|page| page.positions).collect();
    let kept = all
        .into_iter()
        .filter(|position| (trim.to..upto).contains(position));
    Ok((kept.collect(), upto.max(trim.to.min(span.end))))
}

/// The answer of one unit's index.
struct IndexPage {
    positions: Vec<Position>,
    next: Option<Position>,
    trimmed: Position,
}

async fn read_index(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
    stream: StreamId,
    span: Span,
) -> Result<IndexPage, ServerFailure> {
    let request = UnitRequest::StreamPositions {
        stream,
        span,
        count_max: INDEX_POSITIONS,
    };
    match log.calls.unit(unit, layout.term, request).await? {
        UnitReply::StreamPositions {
            positions,
            next,
            trimmed,
        } if next.is_none_or(|next| next > span.start) => Ok(IndexPage {
            positions,
            next,
            trimmed,
        }),
        _ => Err(unexpected(&unit.name)),
    }
}

/// The next step to prove that no record is missing below a given one.
#[derive(Debug, Eq, PartialEq)]
enum ProofStep {
    /// Nothing is missing down to this record. Continue with its backpointers.
    Down(Position, Backpointers),
    /// Read these positions: they may hold records.
    Read(Vec<Position>),
    /// Read every position of this span.
    Scan(Span),
}

/// The entries found of a stream, and the parts proved complete. Pure.
struct StreamProof {
    stream: StreamId,
    at: Position,
    /// Records of the stream, and markers of trimmed or lost ones.
    found: BTreeMap<Position, Entry>,
    junk: BTreeSet<Position>,
    /// Positions that hold neither a record of the stream nor junk. An entry that names one names a
    /// record that was never written.
    foreign: BTreeSet<Position>,
    /// Everything below it is trimmed.
    trimmed: Option<Position>,
    /// Nothing is missing between each of these positions and the next record below it.
    proved: BTreeSet<Position>,
}

impl StreamProof {
    fn new(stream: StreamId, at: Position) -> Self {
        Self {
            stream,
            at,
            found: BTreeMap::new(),
            junk: BTreeSet::new(),
            foreign: BTreeSet::new(),
            trimmed: None,
            proved: BTreeSet::new(),
        }
    }

    /// Adds an entry that an index or a record attributes to the stream.
    fn add(&mut self, entry: Entry) {
        let position = entry.position;
        match &entry.kind {
            EntryKind::Data { .. } | EntryKind::Withheld { .. }
                if entry.link_to(self.stream).is_some() =>
            {
                self.found.insert(position, entry);
            }
            EntryKind::Junk { .. } => {
                self.junk.insert(position);
            }
            EntryKind::Trimmed | EntryKind::Collected => {
                self.trimmed = self.trimmed.max(Some(position.next()));
            }
            EntryKind::Data { .. }
            | EntryKind::Withheld { .. }
            | EntryKind::Unwritten
            | EntryKind::Unknown => {
                self.foreign.insert(position);
            }
        }
    }

    fn newest(&self) -> Option<(Position, Backpointers)> {
        let (position, entry) = self.found.last_key_value()?;
        Some((*position, entry.link_to(self.stream)?.backpointers.clone()))
    }

    /// The next step of the proof below `above`, whose backpointers are `before`. `None` if the
    /// proof is complete.
    fn next_step(&mut self, above: Position, before: &Backpointers) -> Option<ProofStep> {
        let mut below = self.found.range(..above);
        let next = below.next_back().map(|(position, _)| *position);
        if self.trimmed.is_some_and(|trimmed| trimmed >= above) {
            return None;
        }
        if self.proved.contains(&above) {
            return self.down(next);
        }

        let doubt = |end: Position| {
            let start = next.map_or(self.at, Position::next).max(self.at);
            Some(ProofStep::Scan(Span::new(start, end)))
        };
        let Backpointers::Known(named) = before else {
            return doubt(above);
        };

        let mut unseen: Vec<Position> = named
            .iter()
            .copied()
            .filter(|position| *position >= self.at && self.is_unseen(*position))
            .collect();
        if !unseen.is_empty() {
            unseen.sort_unstable();
            return Some(ProofStep::Read(unseen));
        }

        if named.iter().any(|position| self.foreign.contains(position)) {
            return doubt(above);
        }
        let first = named.iter().find(|position| !self.junk.contains(position));
        match first {
            Some(position) if Some(*position) == next => self.down(next),
            // The named position lies below `at` or is trimmed, so nothing is left in the requested
            // part, unless an entry was found there after all.
            Some(position) if *position < self.at || Some(*position) < self.trimmed => {
                next.and_then(|_| doubt(above))
            }
            Some(_) => doubt(above),
            None if named.len() < BACKPOINTERS => next.and_then(|_| doubt(above)),
            None => doubt(named.iter().copied().min().unwrap_or(above)),
        }
    }

    fn is_unseen(&self, position: Position) -> bool {
        !(self.found.contains_key(&position)
            || self.junk.contains(&position)
            || self.foreign.contains(&position)
            || Some(position) < self.trimmed)
    }

    /// Continues at the record at `to`. Markers of lost records have no backpointers; their
    /// surroundings were scanned.
    fn down(&self, to: Option<Position>) -> Option<ProofStep> {
        self.found
            .range(..=to?)
            .rev()
            .find_map(|(position, entry)| {
                let link = entry.link_to(self.stream)?;
                Some(ProofStep::Down(*position, link.backpointers.clone()))
            })
    }

    /// The entries in order, with a marker in front if records of the stream may be trimmed. Chains
    /// are trimmed one after the other. Entries that other chains still hold below the trim point
    /// are left out, or the gap between them would not show.
    fn entries(self) -> Vec<Entry> {
        let mut found = self.found;
        if let Some(trimmed) = self.trimmed {
            found = found.split_off(&trimmed);
            found.entry(self.at).or_insert(Entry {
                position: self.at,
                kind: EntryKind::Trimmed,
            });
        }
        found.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use milonga_wire::{Session, Stamp, StreamLink, Term};

    use super::*;

    const STREAM: StreamId = StreamId([1; 16]);

    fn known(positions: &[u64]) -> Backpointers {
        Backpointers::Known(positions.iter().copied().map(Position).collect())
    }

    fn record(position: u64, before: &[u64]) -> Entry {
        Entry {
            position: Position(position),
            kind: EntryKind::Data {
                term: Term(1),
                stamp: Stamp {
                    session: Session([1; 16]),
                    request: position,
                    record: 0,
                },
                time_ms: 0,
                streams: vec![StreamLink {
                    stream: STREAM,
                    backpointers: known(before),
                }],
                payload: Bytes::new(),
            },
        }
    }

    /// A unit was silent when the term of record 8 began, so that one does not know record 5.
    #[test]
    fn a_record_that_only_a_later_one_names_is_a_gap() {
        let all = [record(3, &[1]), record(5, &[3, 1]), record(8, &[5, 3, 1])];
        let top = known(&[8, 5, 3, 1]);
        let is_gapless =
            |at, entries: &[Entry], top| is_gapless(STREAM, Position(at), entries, top);
        assert!(is_gapless(2, &all, Some(&top)));
        assert!(is_gapless(4, &all[1..], Some(&top)));
        assert!(is_gapless(2, &all[..2], None));
        assert!(is_gapless(9, &[], Some(&top)));
        assert!(!is_gapless(0, &all, Some(&top)));
        assert!(!is_gapless(2, &all[..2], Some(&top)));

        let lacking = [record(3, &[1]), record(8, &[3, 1])];
        assert!(is_gapless(2, &lacking, None));
        assert!(!is_gapless(2, &lacking, Some(&top)));
    }
}
