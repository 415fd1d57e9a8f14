//! A second, simple implementation of the unit's rules, for one position and one command at a time:
//! the reference for `unit.rs`.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::limits::{FILL_POSITIONS_MAX, WINDOW_POSITIONS};
use milonga_wire::{
    BatchSlice, ConfirmedEnd, FillOutcome, FillRequest, Identity, Incarnation, Payload, Position,
    PositionHolder, ReadAnswer, Refusal, SealReply, Span, Stamp, StreamId, Stripes, Term,
    UnitReply, UnitRequest, WriteKind, WriteMode, WriteOutcome,
};

use crate::storage::FreeSpace;
use crate::unit::{HELD_MAX, PreparedCommand};

#[derive(Clone, Debug, Eq, PartialEq)]
enum Thing {
    Data(Stamp, Term, Vec<u8>),
    Junk(Term),
    Damaged,
    Collected,
}

/// A unit that keeps everything in one map.
#[derive(Clone, Debug)]
pub(super) struct Reference {
    pub(super) identity: Identity,
    pub(super) incarnation: Incarnation,
    pub(super) entry_bytes_max: u32,
    pub(super) term: Term,
    pub(super) blank: bool,
    pub(super) sealed: bool,
    pub(super) announced: Option<(Term, Position)>,
    pub(super) member_from: Option<Position>,
    pub(super) trimmed: Position,
    pub(super) end: Position,
    pub(super) watermark: Position,
    pub(super) room: FreeSpace,
    pub(super) failed: bool,
    client_watermark: Position,
    /// The announced term, if it has parallel writes.
    parallel: Option<Term>,
    fences: BTreeSet<Position>,
    things: BTreeMap<Position, Thing>,
    /// The trim point of the records without a stream, which all records here are.
    stream_trim: Position,
    /// Damaged records whose stream is known.
    indexed: BTreeSet<Position>,
}

impl Reference {
    pub(super) fn new(identity: Identity, entry_bytes_max: u32) -> Self {
        Self {
            identity,
            incarnation: Incarnation(0),
            entry_bytes_max,
            term: Term(0),
            blank: true,
            sealed: false,
            announced: None,
            member_from: None,
            trimmed: Position(0),
            end: Position(0),
            watermark: Position(0),
            room: FreeSpace::Plenty,
            failed: false,
            client_watermark: Position(0),
            parallel: None,
            fences: BTreeSet::new(),
            things: BTreeMap::new(),
            stream_trim: Position(0),
            indexed: BTreeSet::new(),
        }
    }

    pub(super) fn restart(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        (self.announced, self.member_from, self.sealed) = (None, None, false);
        self.failed = false;
        self.fences.clear();
        self.client_watermark = Position(0);
        // The store counts trimmed positions.
        self.end = self.end.max(self.trimmed);
    }

    pub(super) fn damage(&mut self, position: Position) {
        if let Some(thing) = self.things.get_mut(&position)
            && *thing != Thing::Collected
        {
            if matches!(thing, Thing::Data(..)) {
                self.indexed.insert(position);
            }
            *thing = Thing::Damaged;
        }
    }

    /// Replaces the dead records by tombstones, after a whole batch.
    pub(super) fn collect(&mut self) {
        for (position, thing) in self.things.range_mut(..self.stream_trim) {
            if matches!(thing, Thing::Data(..)) || self.indexed.contains(position) {
                *thing = Thing::Collected;
            }
        }
    }

    fn trim_streams(
        &mut self,
        term: Term,
        to: Position,
        limit: Position,
    ) -> Result<UnitReply, Refusal> {
        self.exact(term)?;
        if to > limit {
            return Err(Refusal::AboveWatermark { asked: to, limit });
        }
        self.blank = false;
        self.stream_trim = self.stream_trim.max(to);
        Ok(UnitReply::StreamsTrimmed)
    }

    fn copy_tombstones(&mut self, term: Term, spans: &[Span]) -> Result<UnitReply, Refusal> {
        self.start(term)?;
        if self.room == FreeSpace::None {
            return Err(Refusal::DiskFull);
        }
        for position in spans.iter().flat_map(|span| span.positions()) {
            if position >= self.trimmed && self.is_free(position, WriteKind::Copy)? {
                self.put(position, Thing::Collected);
            }
        }
        Ok(UnitReply::TombstonesCopied)
    }

    pub(super) fn lose(&mut self, span: Span) {
        self.indexed.clear();
        self.things.retain(|position, _| !span.contains(*position));
    }

    /// Executes a command. Seals are answered by [`Reference::sealed`] after the whole batch.
    pub(super) fn command(
        &mut self,
        asked: &PreparedCommand,
    ) -> Result<Option<UnitReply>, Refusal> {
        let before = self.clone();
        let reply = self.try_command(asked);
        if reply.is_err() {
            *self = before;
        }
        reply
    }

    fn try_command(&mut self, asked: &PreparedCommand) -> Result<Option<UnitReply>, Refusal> {
        if self.failed {
            return Err(Refusal::DiskFailed { why: String::new() });
        }
        let term = asked.term;
        match &asked.command {
            UnitRequest::Write { kind, slices } => {
                self.write(term, *kind, slices, &asked.payload).map(Some)
            }
            UnitRequest::Fill(fill) => self.fill(term, fill).map(Some),
            UnitRequest::Seal => {
                if term < self.term {
                    return Err(self.stale(term));
                }
                if term.0 > self.term.0 + 1 && !asked.confirmed {
                    let current = self.term;
                    return Err(Refusal::TermJump {
                        asked: term,
                        current,
                    });
                }
                self.blank &= term == self.term;
                self.sealed = true;
                if term > self.term {
                    self.fences.clear();
                }
                self.term = term;
                Ok(None)
            }
            UnitRequest::Announce { start, writes } => {
                let parallel = *writes == WriteMode::Parallel;
                self.exact(term)?;
                if self
                    .announced
                    .is_some_and(|(announced, _)| announced == term)
                    && self.parallel.is_some() != parallel
                {
                    return Err(Refusal::malformed(""));
                }
                if let Some((announced, earlier)) = self.announced
                    && announced == term
                    && earlier != *start
                {
                    return Err(Refusal::malformed(""));
                }
                if !(self.blank || self.sealed || self.announced.is_some()) {
                    return Err(Refusal::malformed(""));
                }
                self.blank = false;
                self.parallel = parallel.then_some(term);
                self.announced = Some((term, *start));
                self.member_from = self.member_from.or(Some(*start));
                Ok(Some(UnitReply::Announced))
            }
            UnitRequest::Trim { to, watermark } => {
                self.exact(term)?;
                let start = self.announced.map_or(Position(0), |(_, start)| start);
                let limit = (*watermark).min(self.end.max(start));
                if *to > self.trimmed && *to > limit {
                    return Err(Refusal::AboveWatermark { asked: *to, limit });
                }
                self.blank &= *to <= self.trimmed && limit <= self.watermark;
                self.trimmed = self.trimmed.max(*to);
                self.watermark = self.watermark.max(limit);
                self.client_watermark = self.client_watermark.max(limit);
                self.things = self.things.split_off(&self.trimmed);
                Ok(Some(UnitReply::Trimmed(self.trimmed)))
            }
            UnitRequest::Probe => Ok(Some(UnitReply::Probed)),
            UnitRequest::Fence { spans, end } => self.fence(term, spans, *end).map(Some),
            UnitRequest::TrimStreams { trims, watermark } if trims[0].stream == StreamId::NONE => {
                self.trim_streams(term, trims[0].to, *watermark).map(Some)
            }
            UnitRequest::CopyTombstones { spans } => self.copy_tombstones(term, spans).map(Some),
            other => panic!("{other:?} is no command"),
        }
    }

    fn fence(
        &mut self,
        term: Term,
        spans: &[Span],
        end: ConfirmedEnd,
    ) -> Result<UnitReply, Refusal> {
        let start = self.start(term)?;
        let positions: Vec<Position> = spans.iter().flat_map(|span| span.positions()).collect();
        let beyond = |position: &&Position| **position >= end.end || end.term != term;
        if let Some(position) = positions.iter().find(beyond) {
            let position = *position;
            let end = end.end;
            return Err(Refusal::BeyondEnd { position, end });
        }
        let limit = self.limit(WriteKind::Follow, start);
        let mut missing: Vec<Span> = vec![];
        for position in positions.into_iter().filter(|at| *at >= self.trimmed) {
            if position >= limit {
                return Err(Refusal::OutOfWindow { position, limit });
            }
            let is_damaged = matches!(self.things.get(&position), Some(Thing::Damaged));
            if is_damaged || !self.is_free(position, WriteKind::Follow)? {
                continue;
            }
            match missing.last_mut() {
                Some(last) if last.end == position => last.end = position.next(),
                _ => missing.push(Span::one(position)),
            }
        }
        self.fences
            .extend(missing.iter().flat_map(|span| span.positions()));
        let spans = missing;
        let watermark = self.client_watermark;
        Ok(UnitReply::Missing { spans, watermark })
    }

    fn stale(&self, asked: Term) -> Refusal {
        Refusal::StaleTerm {
            asked,
            current: self.term,
            newest: None,
        }
    }

    fn exact(&self, asked: Term) -> Result<(), Refusal> {
        let current = self.term;
        if asked < current {
            return Err(self.stale(asked));
        }
        if asked > current {
            return Err(Refusal::FutureTerm { asked, current });
        }
        Ok(())
    }

    fn start(&self, asked: Term) -> Result<Position, Refusal> {
        self.exact(asked)?;
        match self.announced {
            Some((term, start)) if term == self.term => Ok(start),
            _ => Err(Refusal::NotAnnounced { term: self.term }),
        }
    }

    fn is_member(&self, position: Position) -> bool {
        self.member_from.is_some_and(|from| from <= position)
    }

    fn is_free(&self, position: Position, kind: WriteKind) -> Result<bool, Refusal> {
        match self.things.get(&position) {
            Some(Thing::Data(..) | Thing::Junk(_) | Thing::Collected) => Ok(false),
            None if self.is_member(position) => Ok(true),
            Some(Thing::Damaged) | None if kind == WriteKind::Copy => Ok(true),
            Some(Thing::Damaged) | None => Err(Refusal::Unknown {
                span: Span::one(position),
            }),
        }
    }

    fn check_decided(
        kind: WriteKind,
        junk: bool,
        decided: Term,
        term: Term,
    ) -> Result<(), Refusal> {
        match kind {
            WriteKind::Copy if junk && decided == term => Ok(()),
            WriteKind::Decide | WriteKind::DecideEssential | WriteKind::DecideInReserve
                if decided == term =>
            {
                Ok(())
            }
            WriteKind::Follow if decided <= term => Ok(()),
            WriteKind::Copy if decided < term => Ok(()),
            _ => Err(Refusal::malformed("")),
        }
    }

    fn limit(&self, kind: WriteKind, start: Position) -> Position {
        match kind {
            WriteKind::Copy => start,
            WriteKind::Decide
            | WriteKind::DecideEssential
            | WriteKind::DecideInReserve
            | WriteKind::Follow => Position(self.end.0.max(start.0) + WINDOW_POSITIONS),
        }
    }

    fn write(
        &mut self,
        term: Term,
        kind: WriteKind,
        slices: &[BatchSlice],
        payload: &Payload,
    ) -> Result<UnitReply, Refusal> {
        let start = self.start(term)?;
        for slice in slices {
            slice.check(match kind {
                WriteKind::Decide | WriteKind::DecideEssential | WriteKind::DecideInReserve => {
                    self.entry_bytes_max
                }
                WriteKind::Follow | WriteKind::Copy => milonga_wire::limits::ENTRY_BYTES_MAX as u32,
            })?;
            Self::check_decided(kind, false, slice.term, term)?;
        }
        let mut bytes: Vec<u8> = payload.clone().into_bytes().to_vec();
        if bytes.len() as u64 != slices.iter().map(BatchSlice::payload_bytes).sum::<u64>() {
            return Err(Refusal::malformed(""));
        }
        let limit = self.limit(kind, start);
        for slice in slices {
            for position in slice.span().positions() {
                if position >= limit {
                    return Err(Refusal::OutOfWindow { position, limit });
                }
            }
            if slice.first < self.trimmed {
                return Err(Refusal::Trimmed { to: self.trimmed });
            }
        }
        let mut outcomes = Vec::new();
        for slice in slices {
            let rest = bytes.split_off(slice.payload_bytes() as usize);
            let own = std::mem::replace(&mut bytes, rest);
            outcomes.push(self.place(kind, slice, own)?);
        }
        Ok(UnitReply::Written(outcomes))
    }

    fn place(
        &mut self,
        kind: WriteKind,
        slice: &BatchSlice,
        mut bytes: Vec<u8>,
    ) -> Result<WriteOutcome, Refusal> {
        let mut puts = Vec::new();
        for head in slice.heads() {
            let rest = bytes.split_off(head.len as usize);
            let own = std::mem::replace(&mut bytes, rest);
            let position = head.position;
            match self.things.get(&position) {
                Some(Thing::Data(stamp, ..)) if *stamp == head.stamp => {}
                Some(Thing::Data(stamp, ..)) => {
                    let holder = PositionHolder::Data(*stamp);
                    return Ok(WriteOutcome::Taken { position, holder });
                }
                Some(Thing::Collected) => {
                    let holder = PositionHolder::Collected;
                    return Ok(WriteOutcome::Taken { position, holder });
                }
                Some(Thing::Junk(_)) => {
                    let holder = PositionHolder::Junk;
                    return Ok(WriteOutcome::Taken { position, holder });
                }
                Some(Thing::Damaged) | None => {
                    assert!(self.is_free(position, kind)?);
                    if kind.is_deciding() && self.fences.contains(&position) {
                        return Err(Refusal::Fenced { position });
                    }
                    puts.push((position, Thing::Data(head.stamp, head.term, own)));
                }
            }
        }
        let refuses = self.room < FreeSpace::Reserve
            || self.room < FreeSpace::Essential && kind == WriteKind::DecideEssential
            || self.room < FreeSpace::Plenty && kind == WriteKind::Decide;
        if !puts.is_empty() && refuses {
            return Err(Refusal::DiskFull);
        }
        let refused = self.room.refused().filter(|_| !puts.is_empty());
        for (position, thing) in puts {
            self.put(position, thing);
        }
        Ok(refused.map_or(WriteOutcome::Stored, WriteOutcome::InReserve))
    }

    fn put(&mut self, position: Position, thing: Thing) {
        self.indexed.remove(&position);
        self.things.insert(position, thing);
        self.end = self.end.max(position.next());
    }

    fn fill(&mut self, term: Term, fill: &FillRequest) -> Result<UnitReply, Refusal> {
        let start = self.start(term)?;
        let count: u64 = fill.spans.iter().map(|span| span.len()).sum();
        if count > FILL_POSITIONS_MAX {
            return Err(Refusal::too_large("", 0, 0));
        }
        Self::check_decided(fill.kind, true, fill.decided, term)?;
        let positions = || fill.spans.iter().flat_map(|span| span.positions());
        if fill.kind != WriteKind::Copy {
            let end = fill.end.end;
            let beyond = |position: &Position| *position >= end || fill.end.term != term;
            if let Some(position) = positions().find(beyond) {
                return Err(Refusal::BeyondEnd { position, end });
            }
        }
        if self.parallel.is_some() && fill.kind.is_deciding() {
            return Err(Refusal::malformed(""));
        }
        let limit = self.limit(fill.kind, start);
        if let Some(position) = positions().find(|position| *position >= limit) {
            return Err(Refusal::OutOfWindow { position, limit });
        }
        let mut taken = Vec::new();
        for position in positions().collect::<Vec<_>>() {
            if position < self.trimmed {
                continue;
            }
            if let Some(Thing::Data(stamp, ..)) = self.things.get(&position) {
                taken.push((position, *stamp));
            } else if self.is_free(position, fill.kind)? {
                let is_open = position >= start && fill.kind != WriteKind::Copy;
                if self.parallel.is_some() && is_open && !self.fences.contains(&position) {
                    return Err(Refusal::malformed(""));
                }
                if self.room == FreeSpace::None {
                    return Err(Refusal::DiskFull);
                }
                self.put(position, Thing::Junk(fill.decided));
            }
        }
        Ok(UnitReply::Filled(FillOutcome { taken }))
    }

    /// One answer per position, with its payload; ends where U10 forbids an answer.
    pub(super) fn read(
        &self,
        asked: Term,
        span: Span,
    ) -> Result<Vec<(ReadAnswer, Vec<u8>)>, Refusal> {
        let current = self.term;
        if asked > current {
            return Err(Refusal::FutureTerm { asked, current });
        }
        let mut answers = Vec::new();
        for position in span.positions() {
            let one = Span::one(position);
            let (answer, decided, bytes) = match self.things.get(&position) {
                _ if position < self.trimmed => (ReadAnswer::Trimmed(one), Term(0), vec![]),
                Some(Thing::Data(stamp, term, bytes)) => {
                    let head = milonga_wire::EntryHead {
                        position,
                        term: *term,
                        stamp: *stamp,
                        time_ms: 0,
                        streams: vec![],
                        len: bytes.len() as u32,
                    };
                    (ReadAnswer::Data(head), *term, bytes.clone())
                }
                Some(Thing::Junk(term)) => {
                    let span = one;
                    let term = *term;
                    (ReadAnswer::Junk { span, term }, term, vec![])
                }
                None if self.is_member(position) => (ReadAnswer::Unwritten(one), current, vec![]),
                Some(Thing::Collected) => (ReadAnswer::Collected(one), Term(0), vec![]),
                Some(Thing::Damaged) => (ReadAnswer::Damaged(one), current, vec![]),
                None => (ReadAnswer::Unknown(one), current, vec![]),
            };
            if decided > asked {
                break;
            }
            answers.push((answer, bytes));
        }
        if answers.is_empty() && asked < current && !span.is_empty() {
            return Err(self.stale(asked));
        }
        Ok(answers)
    }

    pub(super) fn first_lacking(&self, stripes: &Stripes) -> Position {
        let holds = |position: Position| {
            let thing = self.things.get(&position);
            position < self.trimmed || !matches!(thing, None | Some(Thing::Damaged))
        };
        stripes
            .span
            .positions()
            .find(|position| stripes.contains(*position) && !holds(*position))
            .unwrap_or(stripes.span.end.max(self.trimmed))
    }

    pub(super) fn sealed(&self) -> SealReply {
        let mut held: Vec<Span> = Vec::new();
        for (position, thing) in self.things.range(self.watermark..) {
            if *thing == Thing::Damaged {
                continue;
            }
            match held.iter_mut().find(|held| held.end == *position) {
                Some(held) => held.end = position.next(),
                None => held.push(Span::one(*position)),
            }
        }
        held.truncate(HELD_MAX);
        SealReply {
            identity: self.identity,
            incarnation: self.incarnation,
            end: self.end,
            trimmed: self.trimmed,
            member_from: self.member_from,
            synced: true,
            watermark: self.watermark,
            held,
            announced: self.announced,
        }
    }
}
