//! Offset and size of each position's record in one data file. Pure.
//!
//! A growing file keeps ranges that are cheap to extend. A frozen one takes 8 bytes a record, and
//! 12 for every range of consecutive positions: 20 bytes a record at most.

use std::collections::BTreeMap;

use milonga_wire::{Position, Span};

use super::format::{ALIGN, LINK_BYTES_MAX, RECORD_HEAD, u32_at, u64_at};

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct RecordSlot {
    /// Offset divided by the alignment.
    at: u32,
    /// Payload bytes, little-endian. The largest record needs 21 bits.
    len: [u8; 3],
    links: u8,
}

impl RecordSlot {
    pub(super) fn new(offset: u64, len: u32, links: usize) -> Self {
        let [len @ .., _] = len.min((1 << 24) - 1).to_le_bytes();
        Self {
            at: (offset / ALIGN) as u32,
            len,
            links: links as u8,
        }
    }

    pub(super) fn offset(self) -> u64 {
        u64::from(self.at) * ALIGN
    }

    pub(super) fn payload(self) -> u32 {
        u32::from_le_bytes([self.len[0], self.len[1], self.len[2], 0])
    }

    /// Number of the record's streams.
    pub(super) fn links(self) -> usize {
        self.links.into()
    }
}

/// Sums over some records.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct RecordTally {
    pub(super) records: u64,
    pub(super) links: u64,
    pub(super) payload: u64,
}

impl RecordTally {
    pub(super) fn add(&mut self, slot: RecordSlot) {
        self.records += 1;
        self.links += u64::from(slot.links);
        self.payload += u64::from(slot.payload());
    }

    pub(super) fn without(self, part: Self) -> Self {
        Self {
            records: self.records.saturating_sub(part.records),
            links: self.links.saturating_sub(part.links),
            payload: self.payload.saturating_sub(part.payload),
        }
    }

    /// Upper bound for the size of the records in a file.
    pub(super) fn bytes_max(self) -> u64 {
        self.payload
            + self.records * (RECORD_HEAD as u64 + ALIGN - 1)
            + self.links * LINK_BYTES_MAX as u64
    }
}

/// Records of the file being written.
#[derive(Debug, Default)]
pub(super) struct OpenSlots {
    runs: BTreeMap<Position, Vec<RecordSlot>>,
    count: usize,
}

impl OpenSlots {
    /// Sets the slot of `position`, replacing an earlier one.
    pub(super) fn put(&mut self, position: Position, slot: RecordSlot) {
        if let Some((start, slots)) = self.runs.range_mut(..=position).next_back() {
            let index = position.since(*start) as usize;
            if index < slots.len() {
                slots[index] = slot;
                return;
            }
            if index == slots.len() {
                slots.push(slot);
                self.count += 1;
                return;
            }
        }
        self.runs.insert(position, vec![slot]);
        self.count += 1;
    }

    /// Removes the positions of `span`.
    pub(super) fn remove(&mut self, span: Span) {
        while let Some(first) = self
            .first_from(span.start)
            .filter(|first| span.contains(*first))
        {
            let (start, mut slots) = self
                .runs
                .range(..=first)
                .next_back()
                .map(|(start, slots)| (*start, slots.clone()))
                .expect("first_from found it");
            self.runs.remove(&start);

            let mut cut = slots.split_off(first.since(start) as usize);
            let removed = cut.len().min(span.end.since(first) as usize);
            let rest = cut.split_off(removed);
            self.count -= removed;
            if !slots.is_empty() {
                self.runs.insert(start, slots);
            }
            if !rest.is_empty() {
                self.runs.insert(first.plus(removed as u64), rest);
            }
        }
    }

    fn find(&self, position: Position) -> Option<RecordSlot> {
        let (start, slots) = self.runs.range(..=position).next_back()?;
        slots.get(position.since(*start) as usize).copied()
    }

    fn run_end(&self, position: Position) -> Option<Position> {
        let (start, slots) = self.runs.range(..=position).next_back()?;
        let end = start.plus(slots.len() as u64);
        (position < end).then_some(end)
    }

    fn first_from(&self, from: Position) -> Option<Position> {
        if self.find(from).is_some() {
            return Some(from);
        }
        self.runs.range(from..).next().map(|(start, _)| *start)
    }

    pub(super) fn freeze(&self) -> ClosedSlots {
        let mut frozen = ClosedSlots {
            starts: Vec::with_capacity(self.runs.len()),
            firsts: Vec::with_capacity(self.runs.len()),
            slots: Vec::with_capacity(self.count),
        };

        let mut end = None;
        for (start, slots) in &self.runs {
            if end != Some(*start) {
                frozen.starts.push(start.0);
                frozen.firsts.push(frozen.slots.len() as u32);
            }
            frozen.slots.extend_from_slice(slots);
            end = Some(start.plus(slots.len() as u64));
        }

        frozen.starts.shrink_to_fit();
        frozen.firsts.shrink_to_fit();
        frozen
    }

    /// Upper bound for the size of the frozen form.
    pub(super) fn bytes_max(&self) -> u64 {
        (8 + self.runs.len() * 12 + self.count * 8) as u64
    }
}

/// Records of a closed file: `starts[i]` is the first position of range `i`, `slots[firsts[i]..]`
/// are its slots.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct ClosedSlots {
    starts: Vec<u64>,
    firsts: Vec<u32>,
    slots: Vec<RecordSlot>,
}

impl ClosedSlots {
    /// The range that may contain `position`: its index, and the offset in it.
    fn place(&self, position: Position) -> Option<(usize, u64)> {
        let run = self
            .starts
            .partition_point(|start| *start <= position.0)
            .checked_sub(1)?;
        Some((run, position.0 - self.starts[run]))
    }

    fn run_len(&self, run: usize) -> u64 {
        let end = self
            .firsts
            .get(run + 1)
            .map_or(self.slots.len(), |next| *next as usize);
        (end - self.firsts[run] as usize) as u64
    }

    fn find(&self, position: Position) -> Option<RecordSlot> {
        let (run, within) = self.place(position)?;
        (within < self.run_len(run))
            .then(|| self.slots[self.firsts[run] as usize + within as usize])
    }

    fn run_end(&self, position: Position) -> Option<Position> {
        let (run, within) = self.place(position)?;
        let len = self.run_len(run);
        (within < len).then(|| Position(self.starts[run] + len))
    }

    fn first_from(&self, from: Position) -> Option<Position> {
        if self.run_end(from).is_some() {
            return Some(from);
        }
        let next = self.starts.partition_point(|start| *start < from.0);
        self.starts.get(next).map(|start| Position(*start))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.starts.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.slots.len() as u32).to_le_bytes());
        self.starts
            .iter()
            .for_each(|start| out.extend_from_slice(&start.to_le_bytes()));

        for first in &self.firsts {
            out.extend_from_slice(&first.to_le_bytes());
        }
        for slot in &self.slots {
            out.extend_from_slice(&slot.at.to_le_bytes());
            out.extend_from_slice(&slot.len);
            out.push(slot.links);
        }
    }

    /// Decodes the output of [`ClosedSlots::encode`] and returns its length; `None` if it is
    /// inconsistent.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, usize)> {
        let head = bytes.get(..8)?;
        let runs = u32_at(head, 0) as usize;
        let records = u32_at(head, 4) as usize;
        let starts_end = 8 + runs.checked_mul(8)?;
        let firsts_end = starts_end + runs.checked_mul(4)?;
        let end = firsts_end + records.checked_mul(8)?;

        let slot = |bytes: &[u8; 8]| RecordSlot {
            at: u32_at(bytes, 0),
            len: [bytes[4], bytes[5], bytes[6]],
            links: bytes[7],
        };
        let frozen = Self {
            starts: bytes
                .get(8..starts_end)?
                .as_chunks::<8>()
                .0
                .iter()
                .map(|start| u64_at(start, 0))
                .collect(),
            firsts: bytes
                .get(starts_end..firsts_end)?
                .as_chunks::<4>()
                .0
                .iter()
                .map(|first| u32_at(first, 0))
                .collect(),
            slots: bytes
                .get(firsts_end..end)?
                .as_chunks::<8>()
                .0
                .iter()
                .map(slot)
                .collect(),
        };
        frozen.is_sound().then_some((frozen, end))
    }

    fn is_sound(&self) -> bool {
        let rising = self.firsts.windows(2).all(|pair| pair[0] < pair[1]);
        let firsts = match (self.firsts.first(), self.firsts.last()) {
            (Some(first), Some(last)) => *first == 0 && (*last as usize) < self.slots.len(),
            _ => self.slots.is_empty(),
        };
        firsts
            && rising
            && (0..self.starts.len()).all(|run| {
                let end = self.starts[run].checked_add(self.run_len(run));
                let next = self.starts.get(run + 1).copied().unwrap_or(u64::MAX);
                end.is_some_and(|end| end <= next)
            })
    }
}

/// Records of a file.
#[derive(Debug)]
pub(super) enum Slots {
    Growing(OpenSlots),
    Frozen(ClosedSlots),
}

impl Slots {
    /// Slot of the record of `position`.
    pub(super) fn find(&self, position: Position) -> Option<RecordSlot> {
        match self {
            Self::Growing(growing) => growing.find(position),
            Self::Frozen(frozen) => frozen.find(position),
        }
    }

    /// End of the range of records that contains `position`; `None` if it has no record.
    pub(super) fn run_end(&self, position: Position) -> Option<Position> {
        match self {
            Self::Growing(growing) => growing.run_end(position),
            Self::Frozen(frozen) => frozen.run_end(position),
        }
    }

    /// The first position at or after `from` with a record.
    pub(super) fn first_from(&self, from: Position) -> Option<Position> {
        match self {
            Self::Growing(growing) => growing.first_from(from),
            Self::Frozen(frozen) => frozen.first_from(from),
        }
    }

    /// The slots of `span`, which lies within one range of records.
    pub(super) fn within(&self, span: Span) -> &[RecordSlot] {
        let rest = match self {
            Self::Growing(growing) => growing
                .runs
                .range(..=span.start)
                .next_back()
                .map(|(start, slots)| &slots[span.start.since(*start) as usize..]),
            Self::Frozen(frozen) => frozen.place(span.start).map(|(run, within)| {
                &frozen.slots[frozen.firsts[run] as usize + within as usize..]
            }),
        };
        &rest.unwrap_or_default()[..span.len() as usize]
    }

    /// The ranges of records within `rest`, ascending.
    pub(super) fn runs_within(&self, mut rest: Span) -> impl Iterator<Item = Span> {
        std::iter::from_fn(move || {
            let start = self.first_from(rest.start).filter(|it| *it < rest.end)?;
            rest.start = self.run_end(start)?.min(rest.end);
            Some(Span::new(start, rest.start))
        })
    }

    /// Ranges of consecutive positions, ascending.
    pub(super) fn runs(&self) -> Box<dyn Iterator<Item = Span> + '_> {
        let span = |start: Position, len: u64| Span::new(start, start.plus(len));
        match self {
            Self::Growing(growing) => {
                let runs = growing.runs.iter();
                Box::new(runs.map(move |(start, slots)| span(*start, slots.len() as u64)))
            }
            Self::Frozen(frozen) => {
                let starts = frozen.starts.iter().enumerate();
                Box::new(
                    starts.map(move |(run, start)| span(Position(*start), frozen.run_len(run))),
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The growing, frozen and decoded forms agree, in any order of insertion.
        #[test]
        fn slots_agree_with_a_plain_map(
            steps in prop::collection::vec((0_u64..60, 1_u64..5, any::<bool>()), 0..60),
        ) {
            let mut plain = BTreeMap::new();
            let mut growing = OpenSlots::default();
            for (slot, (start, len, put)) in steps.into_iter().enumerate() {
                let span = Span::new(Position(start), Position(start + len));
                let slot = RecordSlot::new(slot as u64 * ALIGN, 70_000, slot);
                if put {
                    growing.put(span.start, slot);
                    plain.insert(span.start, slot);
                } else {
                    growing.remove(span);
                    span.positions().for_each(|position| { plain.remove(&position); });
                }
            }
            let frozen = growing.freeze();
            let mut bytes = vec![];
            frozen.encode(&mut bytes);
            prop_assert!(bytes.len() as u64 <= growing.bytes_max());
            let (decoded, len) = ClosedSlots::decode(&bytes).unwrap();
            prop_assert_eq!((&decoded, len), (&frozen, bytes.len()));
            prop_assert_eq!(growing.count, plain.len());
            prop_assert_eq!(decoded.slots.len(), plain.len());
            for slots in [Slots::Growing(growing), Slots::Frozen(decoded)] {
                for position in (0..70).map(Position) {
                    prop_assert_eq!(slots.find(position), plain.get(&position).copied());
                    let next = plain.range(position..).next().map(|(position, _)| *position);
                    prop_assert_eq!(slots.first_from(position), next);
                }
                let runs: Vec<Position> = slots.runs().flat_map(Span::positions).collect();
                prop_assert_eq!(runs, plain.keys().copied().collect::<Vec<_>>());
            }
        }

        /// A footer comes from a disk: any bytes decode to a consistent value or to none.
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            if let Some((frozen, _)) = ClosedSlots::decode(&bytes) {
                let _ = Slots::Frozen(frozen).runs().count();
            }
        }
    }
}
