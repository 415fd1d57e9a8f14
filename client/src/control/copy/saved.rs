//! The entries of a saved log, and their division into writes to the chains of a new one. Pure.
//!
//! Records stay in the slices in which they were appended, so a restore does little for each.

use bytes::Bytes;
use milonga_wire::limits::{BATCH_RECORDS_MAX, SLICE_BYTES_MAX, SLICES_MAX};
use milonga_wire::{BatchSlice, Payload, Position, Segment, Span, StreamId, Term};

use crate::chain::tombstones::STEP_TOMBSTONES_MAX;
use crate::chain::{PUSH_HEADS_MAX, UnitContent};
use crate::trim::table::TrimTable;

/// Consecutive positions of a saved log, with entries of one kind.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SavedEntries {
    /// Records of one append, as of term 0, and their bytes.
    Records(BatchSlice, Bytes),
    /// Filled holes.
    Junk(Span),
    /// Positions whose entries were collected.
    Tombstones(Span),
}

impl SavedEntries {
    /// The positions.
    pub fn span(&self) -> Span {
        match self {
            Self::Records(slice, _) => slice.span(),
            Self::Junk(span) | Self::Tombstones(span) => *span,
        }
    }

    /// The entries that lie in `wanted`, if any.
    pub fn within(self, wanted: Span) -> Option<Self> {
        if self.span().intersect(wanted) == self.span() {
            return Some(self);
        }
        self.part(wanted)
    }

    fn part(&self, wanted: Span) -> Option<Self> {
        let span = self.span().intersect(wanted);
        (!span.is_empty()).then(|| match self {
            Self::Junk(_) => Self::Junk(span),
            Self::Tombstones(_) => Self::Tombstones(span),
            Self::Records(slice, bytes) => {
                let (before, rest) = slice
                    .lengths
                    .split_at(span.start.since(slice.first) as usize);
                let part = BatchSlice {
                    first: span.start,
                    stamp: slice.stamp.plus(before.len() as u32),
                    streams: slice.streams.clone(),
                    lengths: rest[..span.len() as usize].to_vec(),
                    ..*slice
                };
                let start: usize = before.iter().map(|len| *len as usize).sum();
                let bytes = bytes.slice(start..start + part.payload_bytes() as usize);
                Self::Records(part, bytes)
            }
        })
    }

    /// The same positions, with tombstones for the records that are dead by `trims`.
    pub fn without_dead(self, trims: &TrimTable) -> impl Iterator<Item = Self> + use<> {
        let Span { start, end } = self.span();
        let live = match &self {
            Self::Records(slice, _) => {
                let points = slice.streams.iter().map(|it| trims.point_of(it.stream));
                let point = points
                    .min()
                    .unwrap_or_else(|| trims.point_of(StreamId::NONE));
                point.clamp(start, end)
            }
            Self::Junk(_) | Self::Tombstones(_) => start,
        };
        let dead = (live > start).then(|| Self::Tombstones(Span::new(start, live)));
        dead.into_iter().chain(self.within(Span::new(live, end)))
    }
}

/// The share of one chain in a step of a restore.
#[derive(Default)]
pub(super) struct ChainWrites {
    /// Records, within the limits of one request.
    pub(super) slices: Vec<BatchSlice>,
    pub(super) payload: Payload,
    /// Junk and tombstones.
    pub(super) others: Vec<UnitContent>,
    head_bytes: usize,
    records: u64,
}

impl ChainWrites {
    fn has_room_for(&self, bytes: usize) -> bool {
        self.payload.len() + bytes <= SLICE_BYTES_MAX
            && self.slices.len() < SLICES_MAX
            && self.head_bytes <= PUSH_HEADS_MAX
            && self.records < u64::from(BATCH_RECORDS_MAX)
    }

    fn add(&mut self, slice: BatchSlice, bytes: Bytes) {
        self.head_bytes += 64 + slice.streams.len() * 64 + slice.lengths.len() * 3;
        self.records += slice.span().len();
        self.slices.push(slice);
        self.payload.push(bytes);
    }
}

/// The writes that take all chains up to `end`.
pub(super) struct RestoreStep {
    pub(super) chains: Vec<ChainWrites>,
    pub(super) end: Position,
}

impl RestoreStep {
    /// Divides `entries` into steps for the chains of `segment`.
    pub(super) fn divide<'a>(
        segment: &'a Segment,
        trims: &'a TrimTable,
        entries: Vec<SavedEntries>,
    ) -> impl Iterator<Item = Self> + Send + 'a {
        // A unit skips a whole slice if it has collected one of its records, so none may be dead.
        let entries = entries.into_iter().flat_map(|it| it.without_dead(trims));
        let mut entries = entries.peekable();
        let mut at = Position::FIRST;
        std::iter::from_fn(move || {
            let mut step = Self {
                chains: segment
                    .chains
                    .iter()
                    .map(|_| ChainWrites::default())
                    .collect(),
                end: at.max(entries.peek()?.span().start),
            };
            let limit = step.end.plus(STEP_TOMBSTONES_MAX);
            while entries.next_if(|it| step.add(segment, it, limit)).is_some() {}
            at = step.end;

            for chain in &mut step.chains {
                // The transport searches the buffers of a stream for each packet, so one copy for
                // all replicas is much cheaper than a buffer for each record.
                if chain.payload.chunks().len() > chain.payload.len() >> 15 {
                    chain.payload = std::mem::take(&mut chain.payload).into_bytes().into();
                }
            }
            Some(step)
        })
    }

    /// Adds `entries` from the end of the step on. Returns false if some did not fit.
    fn add(&mut self, segment: &Segment, entries: &SavedEntries, limit: Position) -> bool {
        let end = entries.span().end.min(limit);
        while self.end < end {
            let number = segment.chain_index(self.end);
            let rest = Span::new(self.end, end);
            let stripe = segment.stripes(number).run_from(self.end);
            let span = stripe.map_or(rest, |stripe| stripe.intersect(rest));
            let chain = &mut self.chains[number];
            match entries.part(span).expect("the entries have no gap") {
                SavedEntries::Records(_, bytes) if !chain.has_room_for(bytes.len()) => {
                    return false;
                }
                SavedEntries::Records(slice, bytes) => chain.add(slice, bytes),
                SavedEntries::Junk(span) => {
                    chain.others.push(UnitContent::Junk(span, Term::GENESIS));
                }
                SavedEntries::Tombstones(span) => chain.others.push(UnitContent::Collected(span)),
            }
            self.end = span.end;
        }
        self.end == entries.span().end
    }
}
