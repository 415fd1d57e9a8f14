//! The log units of the miniature: write-once maps that keep to the wire's rules.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::limits::{BACKPOINTERS, SPANS_MAX, WINDOW_POSITIONS};
use milonga_wire::{
    Backpointers, BatchSlice, EntryHead, FillOutcome, FillRequest, Identity, Incarnation, Payload,
    Position, PositionHolder, ReadAnswer, Refusal, SealReply, ServerEntry, ServerState, Span,
    StreamId, Stripes, Term, UnitReply, UnitRequest, WriteKind, WriteMode, WriteOutcome,
};

/// Space left on the disk of a unit.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) enum Room {
    None,
    Reserve,
    Plenty,
}

/// Content of a position on a unit.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Slot {
    /// A record.
    Data(EntryHead, Payload),
    /// A fill, and the term that decided it.
    Junk(Term),
}

pub(crate) struct Unit {
    pub(crate) server: ServerEntry,
    pub(crate) synced: bool,
    pub(crate) term: Term,
    announced: Option<(Term, Position)>,
    member_from: Option<Position>,
    trimmed: Position,
    watermark: Position,
    /// The highest watermark that it was told since its start.
    told: Position,
    entries: BTreeMap<Position, Slot>,
    /// Everything of these stripes was there below this position.
    whole: Option<(Stripes, Position)>,
    damaged: BTreeSet<Position>,
    /// The damage that only reads show.
    pub(crate) unnoticed: BTreeSet<Position>,
    /// It has no room for records.
    pub(crate) room: Room,
    pub(crate) failed: bool,
    streams: BTreeMap<StreamId, BTreeSet<Position>>,
    /// True if clients write to all units at once.
    parallel: bool,
    /// Fenced positions of the term.
    fences: BTreeSet<Position>,
}

type Replied = Result<(UnitReply, Payload), Refusal>;

impl Unit {
    /// A unit that was announced in the first term.
    pub(crate) fn member(server: ServerEntry, parallel: bool) -> Self {
        Self {
            server,
            synced: true,
            term: Term::GENESIS,
            announced: Some((Term::GENESIS, Position::FIRST)),
            member_from: Some(Position::FIRST),
            trimmed: Position::FIRST,
            watermark: Position::FIRST,
            told: Position::FIRST,
            entries: BTreeMap::new(),
            whole: None,
            damaged: BTreeSet::new(),
            unnoticed: BTreeSet::new(),
            room: Room::Plenty,
            failed: false,
            streams: BTreeMap::new(),
            parallel,
            fences: BTreeSet::new(),
        }
    }

    /// A unit that no layout has named yet.
    pub(crate) fn blank(server: ServerEntry) -> Self {
        Self {
            announced: None,
            member_from: None,
            ..Self::member(server, false)
        }
    }

    pub(crate) fn restart(&mut self, incarnation: Incarnation) {
        self.server.incarnation = incarnation;
        self.announced = None;
        self.member_from = None;
        self.fences.clear();
        self.told = Position::FIRST;
    }

    pub(crate) fn slot(&self, position: Position) -> Option<Slot> {
        self.entries.get(&position).cloned()
    }

    pub(crate) fn put(&mut self, position: Position, slot: Option<Slot>) {
        if let Some(slot) = slot {
            self.entries.insert(position, slot);
        } else {
            self.whole = None;
            self.entries.remove(&position);
        }
    }

    pub(crate) fn damage(&mut self, position: Position) {
        self.whole = None;
        self.entries.remove(&position);
        self.damaged.insert(position);
    }

    pub(crate) fn serve(&mut self, term: Term, request: UnitRequest, payload: Payload) -> Replied {
        if self.failed && !matches!(request, UnitRequest::Read { .. }) {
            let why = "the cable is out".to_owned();
            return Err(Refusal::DiskFailed { why });
        }
        let reply = match request {
            UnitRequest::Write { kind, slices } => self.write(term, kind, &slices, payload)?,
            UnitRequest::Fill(fill) => self.fill(term, &fill)?,
            UnitRequest::Read { spans, bytes_max } => return self.read(term, &spans, bytes_max),
            UnitRequest::Seal => self.seal(term)?,
            UnitRequest::Announce { start, writes } => {
                self.check_term(term)?;
                self.parallel = writes == WriteMode::Parallel;
                self.announced = Some((term, start));
                self.member_from.get_or_insert(start);
                self.synced = true;
                UnitReply::Announced
            }
            UnitRequest::Watermark { stripes } => {
                self.check_term(term)?;
                UnitReply::Watermark(self.first_lacking(&stripes))
            }
            UnitRequest::Trim { to, watermark } => {
                self.check_term(term)?;
                let end = self.entries.keys().last().map(|last| last.next());
                let start = self.announced.map(|(_, start)| start);
                let limit = watermark.min(end.max(start).unwrap_or_default());
                if to > limit.max(self.trimmed) {
                    return Err(Refusal::AboveWatermark { asked: to, limit });
                }
                self.trim(to);
                self.watermark = self.watermark.max(watermark);
                self.told = self.told.max(watermark);
                self.entries = self.entries.split_off(&self.trimmed);
                UnitReply::Trimmed(self.trimmed)
            }
            UnitRequest::StreamTails { .. } => {
                self.check_term(term)?;
                let last = |positions: &BTreeSet<Position>| {
                    Backpointers::Known(
                        positions.iter().rev().take(BACKPOINTERS).copied().collect(),
                    )
                };
                UnitReply::StreamTails {
                    tails: self
                        .streams
                        .iter()
                        .map(|(stream, positions)| (*stream, last(positions)))
                        .collect(),
                    more: false,
                }
            }
            UnitRequest::StreamPositions {
                stream,
                span,
                count_max,
            } => {
                self.check_term(term)?;
                let from = span.start.max(self.trimmed);
                let held = self.streams.get(&stream).into_iter();
                let mut held = held
                    .flat_map(|held| held.range(from..span.end.max(from)))
                    .copied();
                UnitReply::StreamPositions {
                    positions: held.by_ref().take(count_max as usize).collect(),
                    next: held.next(),
                }
            }
            UnitRequest::Probe => UnitReply::Probed,
            UnitRequest::Post { .. } | UnitRequest::Place { .. } => {
                return Err(Refusal::malformed("as from an earlier version"));
            }
            UnitRequest::Fence { spans, .. } => self.fence(term, &spans)?,
            UnitRequest::Missing { spans } => {
                self.check_term(term)?;
                UnitReply::Missing {
                    spans: self.missing(&spans),
                    watermark: self.told,
                }
            }
            UnitRequest::Lacking { stripes, from, .. } => self.lacking(term, stripes, from)?,
            UnitRequest::Reset { of } => self.reset(term, of)?,
            UnitRequest::LearnStreams { tails, .. } => {
                self.check_term(term)?;
                for (stream, before) in tails {
                    if let Backpointers::Known(last) = before {
                        let last = last.into_iter().filter(|one| *one < self.trimmed);
                        self.streams.entry(stream).or_default().extend(last);
                    }
                }
                UnitReply::StreamsLearnt
            }
        };
        Ok((reply, Payload::new()))
    }

    pub(crate) fn is_blank(&self) -> bool {
        self.term == Term::GENESIS && self.announced.is_none() && self.entries.is_empty()
    }

    pub(crate) fn forget_index(&mut self, position: Position) {
        for held in self.streams.values_mut() {
            held.remove(&position);
        }
    }

    /// As the real one says it.
    pub(crate) fn condition(&self) -> ServerState {
        let announced = self.announced.map(|(term, _)| term);
        if self.failed {
            ServerState::Failed
        } else if self.is_blank() {
            ServerState::Blank
        } else if announced != Some(self.term) {
            ServerState::Sealed
        } else if self.room < Room::Plenty {
            ServerState::Full
        } else {
            ServerState::Serving
        }
    }

    pub(crate) fn forget_trim(&mut self) {
        self.trimmed = Position::FIRST;
    }

    pub(crate) fn trim(&mut self, to: Position) {
        self.trimmed = self.trimmed.max(to);
        self.entries = self.entries.split_off(&self.trimmed);
    }

    pub(crate) fn trimmed(&self) -> Position {
        self.trimmed
    }

    pub(crate) fn damaged(&self) -> u64 {
        self.damaged.difference(&self.unnoticed).count() as u64
    }

    pub(crate) fn end(&self) -> Position {
        let last = self.entries.last_key_value();
        last.map_or(Position::FIRST, |(position, _)| position.next())
    }

    fn check_term(&self, asked: Term) -> Result<(), Refusal> {
        let current = self.term;
        if asked < current {
            return Err(Refusal::StaleTerm {
                asked,
                current,
                newest: None,
            });
        }
        if asked > current {
            return Err(Refusal::FutureTerm { asked, current });
        }
        Ok(())
    }

    fn fence(&mut self, term: Term, spans: &[Span]) -> Result<UnitReply, Refusal> {
        self.announced_in(term)?;
        let missing = self.missing(spans);
        if let Some(span) = missing.iter().find(|span| self.is_unknown(span.start)) {
            return Err(Refusal::Unknown { span: *span });
        }
        self.fences.extend(missing.iter().map(|span| span.start));
        Ok(UnitReply::Missing {
            spans: missing,
            watermark: self.told,
        })
    }

    /// The positions that it lacks, one by one.
    fn missing(&self, spans: &[Span]) -> Vec<Span> {
        let all = spans.iter().flat_map(|span| span.positions());
        let lacks = |at: &Position| {
            *at >= self.trimmed && !self.entries.contains_key(at) && !self.damaged.contains(at)
        };
        all.filter(lacks).map(Span::one).collect()
    }

    fn announced_in(&self, asked: Term) -> Result<Position, Refusal> {
        self.check_term(asked)?;
        match self.announced {
            Some((term, start)) if term == asked => Ok(start),
            Some(_) | None => Err(Refusal::NotAnnounced { term: self.term }),
        }
    }

    /// Positions of `stripes` whose content is unknown.
    fn lacking(&self, term: Term, stripes: Stripes, from: Position) -> Result<UnitReply, Refusal> {
        self.check_term(term)?;
        let known = self.announced.map_or(Position::FIRST, |(_, start)| start);
        let end = stripes.span.end.min(self.end().max(known));
        let mut lacks = Span::new(from.max(self.trimmed), end)
            .positions()
            .filter(|position| {
                stripes.contains(*position)
                    && !self.entries.contains_key(position)
                    && self.is_unknown(*position)
            });
        let answer = |position: Position| {
            if self.damaged.contains(&position) {
                ReadAnswer::Damaged(Span::one(position))
            } else {
                ReadAnswer::Unknown(Span::one(position))
            }
        };
        let spans = lacks.by_ref().take(SPANS_MAX).map(answer).collect();
        let next = lacks.next();
        Ok(UnitReply::Lacking { spans, next })
    }

    /// It is another unit from now on.
    fn reset(&mut self, term: Term, of: Identity) -> Result<UnitReply, Refusal> {
        assert_eq!(of, self.server.identity, "admission compares it");
        if term < self.term {
            return Err(self.check_term(term).expect_err("it is lower"));
        }
        if self
            .announced
            .is_some_and(|(announced, _)| announced == term)
        {
            return Err(Refusal::InUse { term });
        }
        let (Identity(mut identity), Incarnation(incarnation)) =
            (self.server.identity, self.server.incarnation);
        identity[15] = identity[15].wrapping_add(64);
        let server = ServerEntry {
            identity: Identity(identity),
            incarnation: Incarnation(incarnation + 1_000),
            ..self.server.clone()
        };
        let (identity, incarnation) = (server.identity, server.incarnation);
        *self = Self::blank(server);
        Ok(UnitReply::Reset {
            identity,
            incarnation,
        })
    }

    fn seal(&mut self, term: Term) -> Result<UnitReply, Refusal> {
        if term < self.term {
            return Err(self.check_term(term).expect_err("it is lower"));
        }
        if term > self.term {
            self.fences.clear();
        }
        self.term = term;
        Ok(UnitReply::Sealed(Box::new(SealReply {
            identity: self.server.identity,
            incarnation: self.server.incarnation,
            end: self.end(),
            trimmed: self.trimmed,
            member_from: self.member_from,
            synced: self.synced,
            watermark: self.watermark,
            held: vec![],
            announced: self.announced,
        })))
    }

    fn is_unknown(&self, position: Position) -> bool {
        self.damaged.contains(&position) || self.member_from.is_none_or(|from| position < from)
    }

    fn check_decided(
        kind: WriteKind,
        is_junk: bool,
        decided: Term,
        term: Term,
    ) -> Result<(), Refusal> {
        let fits = match kind {
            WriteKind::Decide | WriteKind::DecideInReserve => decided == term,
            WriteKind::Follow => decided <= term,
            WriteKind::Copy => decided < term || (is_junk && decided == term),
        };
        if fits {
            Ok(())
        } else {
            Err(Refusal::malformed("decided in another term"))
        }
    }

    fn write(
        &mut self,
        term: Term,
        kind: WriteKind,
        slices: &[BatchSlice],
        mut payload: Payload,
    ) -> Result<UnitReply, Refusal> {
        let is_scarce = self.room == Room::Reserve;
        if self.room == Room::None || is_scarce && kind == WriteKind::Decide {
            return Err(Refusal::DiskFull);
        }
        let start = self.announced_in(term)?;
        for slice in slices {
            slice.check(1 << 20)?;
            Self::check_decided(kind, false, slice.term, term)?;
            if kind == WriteKind::Copy && slice.span().end > start {
                return Err(Refusal::OutOfWindow {
                    position: slice.first,
                    limit: start,
                });
            }
            let limit = self.end().max(start).plus(WINDOW_POSITIONS);
            if kind != WriteKind::Copy && slice.span().end > limit {
                let position = slice.first.max(limit);
                return Err(Refusal::OutOfWindow { position, limit });
            }
            if slice.first < self.trimmed {
                return Err(Refusal::Trimmed { to: self.trimmed });
            }
        }
        let mut heads = slices.iter().flat_map(BatchSlice::heads);
        let is_refused = |at: &Position| {
            kind.is_deciding() && self.fences.contains(at) && !self.entries.contains_key(at)
        };
        if let Some(position) = heads.find_map(|head| Some(head.position).filter(is_refused)) {
            return Err(Refusal::Fenced { position });
        }
        let mut outcomes = vec![];
        for slice in slices {
            let mut bytes = payload.split_to(slice.payload_bytes() as usize);
            let taken = slice.heads().find_map(|head| {
                let holder = match self.entries.get(&head.position)? {
                    Slot::Data(held, _) if held.stamp == head.stamp => return None,
                    Slot::Data(held, _) => PositionHolder::Data(held.stamp),
                    Slot::Junk(_) => PositionHolder::Junk,
                };
                Some(WriteOutcome::Taken {
                    position: head.position,
                    holder,
                })
            });
            if let Some(taken) = taken {
                outcomes.push(taken);
                continue;
            }
            for head in slice.heads() {
                let own = bytes.split_to(head.len as usize);
                if self.entries.contains_key(&head.position) {
                    continue;
                }
                if kind != WriteKind::Copy && self.is_unknown(head.position) {
                    let span = Span::one(head.position);
                    return Err(Refusal::Unknown { span });
                }
                self.damaged.remove(&head.position);
                for link in &head.streams {
                    let stream = self.streams.entry(link.stream).or_default();
                    stream.insert(head.position);
                }
                self.entries.insert(head.position, Slot::Data(head, own));
            }
            outcomes.push(if is_scarce {
                WriteOutcome::InReserve
            } else {
                WriteOutcome::Stored
            });
        }
        Ok(UnitReply::Written(outcomes))
    }

    fn fill(&mut self, term: Term, fill: &FillRequest) -> Result<UnitReply, Refusal> {
        let start = self.announced_in(term)?;
        Self::check_decided(fill.kind, true, fill.decided, term)?;
        let end = match fill.kind {
            WriteKind::Copy => start,
            _ if fill.end.term == term => fill.end.end,
            _ => Position::FIRST,
        };
        let mut taken = vec![];
        for position in fill.spans.iter().flat_map(|span| span.positions()) {
            if position >= end {
                return Err(Refusal::BeyondEnd { position, end });
            }
            let limit = self.end().max(start).plus(WINDOW_POSITIONS);
            if fill.kind != WriteKind::Copy && position >= limit {
                return Err(Refusal::OutOfWindow { position, limit });
            }
            match self.entries.get(&position) {
                Some(Slot::Data(head, _)) => taken.push((position, head.stamp)),
                Some(Slot::Junk(_)) => {}
                None if position < self.trimmed => {}
                None if fill.kind != WriteKind::Copy && self.is_unknown(position) => {
                    let span = Span::one(position);
                    return Err(Refusal::Unknown { span });
                }
                None if self.parallel && position >= start && !self.fences.contains(&position) => {
                    return Err(Refusal::malformed("a fill without a fence"));
                }
                None => {
                    self.damaged.remove(&position);
                    self.entries.insert(position, Slot::Junk(fill.decided));
                }
            }
        }
        Ok(UnitReply::Filled(FillOutcome { taken }))
    }

    fn read(&self, term: Term, spans: &[Span], bytes_max: u32) -> Replied {
        if term > self.term {
            self.check_term(term)?;
        }
        let is_old = term < self.term;
        let (mut answers, mut payload): (Vec<ReadAnswer>, _) = (vec![], Payload::new());
        'spans: for span in spans {
            let mut position = span.start;
            while position < span.end {
                let answer = self.answer(position, span.end);
                let is_said = match &answer {
                    ReadAnswer::Data(head) => head.term <= term,
                    ReadAnswer::Junk { term: decided, .. } => *decided <= term,
                    ReadAnswer::Trimmed(_) => true,
                    ReadAnswer::Unwritten(_) | ReadAnswer::Unknown(_) | ReadAnswer::Damaged(_) => {
                        !is_old
                    }
                };
                let full = !answers.is_empty() && payload.len() >= bytes_max as usize;
                if !is_said || full {
                    break 'spans;
                }
                position = answer.span().end;
                if let Some(Slot::Data(_, bytes)) = self.entries.get(&answer.span().start) {
                    payload.append(bytes.clone());
                }
                answers.push(answer);
            }
        }
        if is_old && answers.is_empty() {
            self.check_term(term)?;
        }
        Ok((UnitReply::Read(answers), payload))
    }

    fn answer(&self, position: Position, limit: Position) -> ReadAnswer {
        if position < self.trimmed {
            return ReadAnswer::Trimmed(Span::new(position, limit.min(self.trimmed)));
        }
        match self.entries.get(&position) {
            Some(Slot::Data(head, _)) => ReadAnswer::Data(head.clone()),
            Some(Slot::Junk(term)) => ReadAnswer::Junk {
                span: Span::one(position),
                term: *term,
            },
            None if self.damaged.contains(&position) => {
                let mut rest = Span::new(position, limit).positions();
                let end = rest.find(|it| !self.damaged.contains(it));
                ReadAnswer::Damaged(Span::new(position, end.unwrap_or(limit)))
            }
            None if self.is_unknown(position) => ReadAnswer::Unknown(Span::one(position)),
            None => {
                let next = self.entries.range(position..).next();
                let end = next.map_or(limit, |(held, _)| limit.min(*held));
                let damaged = self.damaged.range(position..end).next().copied();
                ReadAnswer::Unwritten(Span::new(position, damaged.unwrap_or(end)))
            }
        }
    }

    fn first_lacking(&mut self, stripes: &Stripes) -> Position {
        let limit = self.end().max(self.trimmed).next();
        let known = self.whole.filter(|(known, _)| known == stripes);
        let known = known.map_or(Position::FIRST, |(_, upto)| upto);
        let first = stripes
            .runs_from(self.trimmed.max(known))
            .take_while(|run| run.start <= limit)
            .flat_map(Span::positions)
            .find(|position| !self.entries.contains_key(position))
            .unwrap_or_else(|| {
                stripes
                    .run_from(limit)
                    .map_or(stripes.span.end, |run| run.start)
            });
        self.whole = Some((*stripes, first.min(limit)));
        first
    }
}
