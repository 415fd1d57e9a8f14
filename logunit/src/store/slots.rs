//! Offset of each position's record in one data file. Pure.
//!
//! A growing file keeps ranges that are cheap to extend. A frozen one takes 4 bytes a record, and
//! 12 for every range of consecutive positions: 16 bytes a record at most.

use std::collections::BTreeMap;

use milonga_wire::{Position, Span};

use super::format::{u32_at, u64_at};

/// Records of the file being written.
#[derive(Debug, Default)]
pub(super) struct OpenSlots {
    runs: BTreeMap<Position, Vec<u32>>,
    count: usize,
}

impl OpenSlots {
    /// Sets the slot of `position`, replacing an earlier one.
    pub(super) fn put(&mut self, position: Position, slot: u32) {
        if let Some((start, slots)) = self.runs.range_mut(..=position).next_back() {
            let index = position.since(*start) as usize;
            if index < slots.len() {
                slots[index] = slot;
                return;
            }
            if index == slots.len() && !self.runs.contains_key(&position) {
                let (_, slots) = self
                    .runs
                    .range_mut(..=position)
                    .next_back()
                    .expect("as above");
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

    fn find(&self, position: Position) -> Option<u32> {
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
        (8 + self.runs.len() * 12 + self.count * 4) as u64
    }
}

/// Records of a closed file: `starts[i]` is the first position of range `i`, `slots[firsts[i]..]`
/// are its slots.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct ClosedSlots {
    starts: Vec<u64>,
    firsts: Vec<u32>,
    slots: Vec<u32>,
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

    fn find(&self, position: Position) -> Option<u32> {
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
        let numbers = self.firsts.iter().chain(&self.slots);
        numbers.for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    }

    /// Decodes the output of [`ClosedSlots::encode`] and returns its length; `None` if it is
    /// inconsistent.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, usize)> {
        let head = bytes.get(..8)?;
        let runs = u32_at(head, 0) as usize;
        let records = u32_at(head, 4) as usize;
        let starts_end = 8 + runs.checked_mul(8)?;
        let firsts_end = starts_end + runs.checked_mul(4)?;
        let end = firsts_end + records.checked_mul(4)?;
        let numbers = |range: std::ops::Range<usize>| {
            let bytes = bytes.get(range)?;
            Some(
                bytes
                    .chunks_exact(4)
                    .map(|number| u32_at(number, 0))
                    .collect::<Vec<u32>>(),
            )
        };
        let frozen = Self {
            starts: bytes
                .get(8..starts_end)?
                .chunks_exact(8)
                .map(|start| u64_at(start, 0))
                .collect(),
            firsts: numbers(starts_end..firsts_end)?,
            slots: numbers(firsts_end..end)?,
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
    pub(super) fn find(&self, position: Position) -> Option<u32> {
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
                if put {
                    growing.put(span.start, slot as u32);
                    plain.insert(span.start, slot as u32);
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
