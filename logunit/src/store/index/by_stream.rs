//! The index by stream: listings, usage, and the sweeps that turn dead records into tombstones.
//! Pure.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use milonga_wire::{
    Backpointers, Position, Span, StreamId, StreamLink, StreamTrim, StreamUsage, Stripes,
};

use super::{FileIndex, Index};
use crate::storage::{SlotContent, StreamChange, TrimPage};

/// Dead records that one page of a listing passes.
const SKIPPED_MAX: usize = 16 << 10;
/// Most records of a stream in one file that are tested against stripes one by one.
const FILTERED_RECORDS_MAX: u64 = 1_024;

/// True if `file` has a record in the span of `stripes` that belongs to another chain.
fn has_record_between(file: &FileIndex, stripes: Stripes) -> bool {
    let mut from = stripes.span.start;
    while stripes.chains > 1
        && let Some(next) = file
            .slots
            .first_from(from)
            .filter(|it| *it < stripes.span.end)
    {
        match stripes.run_from(next) {
            Some(stripe) if stripe.start == next => from = stripe.end,
            Some(_) | None => return true,
        }
    }
    false
}

/// The records of `stream` in `span` that no newer file than `file` holds.
fn usage_without_replaced(file: &FileIndex, stream: StreamId, span: Span) -> StreamUsage {
    if file.replaced.is_empty() {
        return file.streams.usage(stream, span, &file.slots);
    }

    let mut usage = StreamUsage::empty(stream);
    let mut from = span.start;
    while let Some(next) = file
        .streams
        .positions(stream, from)
        .next()
        .filter(|it| *it < span.end)
    {
        if let Some((replaced, ())) = file.replaced.at(next) {
            from = replaced.end;
        } else {
            from = file
                .replaced
                .first_from(next)
                .map_or(span.end, |it| it.min(span.end));
            usage.add(
                &file
                    .streams
                    .usage(stream, Span::new(next, from), &file.slots),
            );
        }
    }
    usage
}

impl Index {
    /// Applies a change that is durable (GC-2). Sweeps follow by [`Index::sweep`].
    pub(crate) fn apply(&mut self, change: &StreamChange) {
        match change {
            StreamChange::Trim(trim, tail) => {
                self.trims.raise(*trim);
                if self.tails.learn(trim.stream, tail, trim.to) {
                    self.trims.note_change(trim.stream);
                }
            }
            StreamChange::Tombstones(span) => self.put_tombstones(*span),
            StreamChange::Forget(trim) => {
                // Only a start finds its sweep unfinished: the unit checks that before it commits.
                let point = self.trims.of(trim.stream);
                if point.to == trim.to && point.held_from() < point.to {
                    self.sweep(usize::MAX);
                }
                if self.trims.forget(*trim) {
                    self.tails.forget(*trim);
                }
            }
        }
    }

    /// Passes about `budget` records below the trim points, and puts tombstones in place of the
    /// dead ones. Returns true if there was anything to do.
    pub(crate) fn sweep(&mut self, budget: usize) -> bool {
        let mut left = budget;
        while left > 0
            && let Some((stream, span)) = self.trims.next_sweep()
        {
            let count_max = left.min(1 << 16);
            let found: Vec<_> = self.links(stream, span).take(count_max).collect();
            left = left.saturating_sub(1 + found.len() + self.files.len() / 16);
            let last = found.last().filter(|_| found.len() == count_max);
            self.trims
                .note_swept(last.map_or(span.end, |(position, _)| position.next()));

            let mut dead = vec![];
            for (position, links) in found {
                if links.is_some_and(|links| self.trims.pass(stream, position, links)) {
                    Span::one(position).add_to(&mut dead);
                }
            }
            for span in dead {
                self.put_tombstones(span);
            }
        }
        left < budget
    }

    /// Sweeps a record that arrives behind the sweeps of its streams, as a copy may.
    pub(super) fn sweep_late(&mut self, position: Position, links: &[StreamLink]) {
        self.trims.release(Span::one(position));
        let none = links.is_empty().then_some(StreamId::NONE);
        for stream in links.iter().map(|link| link.stream).chain(none) {
            let point = self.trims.of(stream);
            if position < point.to {
                self.trims.note_change(stream);
            }
            if position < point.swept && self.trims.pass(stream, position, links.len()) {
                self.put_tombstones(Span::one(position));
            }
        }
    }

    /// The positions that any file lists for `stream` within `span`, ascending. Each has the number
    /// of its record's streams, unless the record was collected or replaced.
    fn links(
        &self,
        stream: StreamId,
        span: Span,
    ) -> impl Iterator<Item = (Position, Option<usize>)> {
        let from = span.start.max(self.trimmed);
        let mut sources: Vec<_> = self
            .files_within(Span::new(from, span.end.max(from)))
            .map(|(number, file)| (*number, file.streams.positions(stream, from)))
            .collect();
        let mut next: BinaryHeap<_> = sources
            .iter_mut()
            .enumerate()
            .filter_map(|(index, (_, source))| Some(Reverse((source.next()?, index))))
            .collect();

        std::iter::from_fn(move || {
            let position = next.peek().map(|it| it.0.0).filter(|it| *it < span.end)?;
            let is_hidden = self.tombstones.contains(position) || self.junk.at(position).is_some();
            let place = if is_hidden { None } else { self.find(position) };
            let mut links = None;
            while let Some(&Reverse((at, index))) = next.peek()
                && at == position
            {
                next.pop();
                let (number, source) = &mut sources[index];
                let own = place.filter(|place| place.file == *number);
                links = links.or(own.map(|place| place.slot.links()));
                next.extend(source.next().map(|later| Reverse((later, index))));
            }
            Some((position, links))
        })
    }

    fn files_within(&self, span: Span) -> impl Iterator<Item = (&u64, &FileIndex)> {
        self.files
            .iter()
            .filter(move |(_, file)| file.start.max(span.start) < file.end.min(span.end))
    }

    pub(crate) fn stream_tails(
        &self,
        after: Option<StreamId>,
        count_max: usize,
    ) -> (Vec<(StreamId, Backpointers)>, bool) {
        self.tails.page(after, count_max)
    }

    pub(crate) fn stream_positions(
        &self,
        stream: StreamId,
        span: Span,
        count_max: usize,
    ) -> (Vec<Position>, Option<Position>) {
        let from = span.start.max(self.trims.of(stream).held_from());
        let mut held = vec![];
        let mut skipped = 0;
        for (position, links) in self.links(stream, Span::new(from, span.end.max(from))) {
            let is_held = links.is_some() && self.damaged.at(position).is_none();
            if is_held && held.len() == count_max || skipped == SKIPPED_MAX {
                return (held, Some(position));
            }
            held.extend(is_held.then_some(position));
            skipped += usize::from(!is_held);
        }
        (held, None)
    }

    /// True unless every record of `stream` is known to be collected.
    pub(crate) fn holds_stream(&self, stream: StreamId) -> bool {
        let point = self.trims.of(stream);
        let is_held = |position| {
            matches!(
                self.slot(position),
                SlotContent::Data | SlotContent::Damaged
            )
        };
        point.held_from() < point.to
            || self
                .links(stream, Span::new(point.to, Position(u64::MAX)))
                .any(|(position, _)| is_held(position))
    }

    pub(crate) fn stream_trims(&self, from: u64, count_max: usize) -> TrimPage {
        let mut changed = self.trims.changed_from(from);
        let mut next = from;
        let with_tail = |(change, trim): (u64, StreamTrim)| {
            next = change + 1;
            (trim, self.tails.of(trim.stream))
        };
        let trims = changed.by_ref().take(count_max).map(with_tail).collect();
        let more = changed.next().is_some();
        TrimPage { trims, next, more }
    }

    /// The usage within `span` of the first stream at or after `from`.
    pub(crate) fn stream_usage(&self, from: StreamId, span: Span) -> Option<StreamUsage> {
        let known = self
            .tails
            .first_from(from)
            .into_iter()
            .chain(self.trims.first_from(from))
            .min();
        let is_none_next = from <= StreamId::NONE
            && known.is_none_or(|known| known > StreamId::NONE)
            && self.files.values().any(|file| {
                file.streams
                    .positions(StreamId::NONE, Position::FIRST)
                    .next()
                    .is_some()
            });
        let stream = if is_none_next { StreamId::NONE } else { known? };

        let mut usage = StreamUsage::empty(stream);
        usage.trimmed = self.trims.of(stream).to;
        for (_, in_file) in self.usage_by_file(stream, span) {
            usage.add(&in_file);
        }
        Some(usage)
    }

    /// The records that `stream` keeps within `span`, for each file that has any.
    pub(super) fn usage_by_file(
        &self,
        stream: StreamId,
        span: Span,
    ) -> impl Iterator<Item = (&FileIndex, StreamUsage)> {
        let start = span.start.max(self.trims.of(stream).to).max(self.trimmed);
        let span = Span::new(start, span.end.max(start));
        let files = self.files_within(span);
        files
            .map(move |(_, file)| (file, self.usage_in(file, stream, span)))
            .filter(|(_, usage)| usage.records > 0)
    }

    pub(crate) fn stream_bytes(&self, stream: StreamId, stripes: Stripes) -> u64 {
        let start = self.trims.of(stream).to.max(self.trimmed);
        let span = stripes.span.intersect(Span::new(start, Position(u64::MAX)));
        let mut bytes = 0;
        for (_, file) in self.files_within(span) {
            let usage = self.usage_in(file, stream, span);
            let Some((first, last)) = usage.first.zip(usage.last) else {
                continue;
            };

            let span = Span::new(first, last.next());
            if stripes.chains > 1 && usage.records <= FILTERED_RECORDS_MAX {
                let positions = file
                    .streams
                    .positions(stream, first)
                    .take_while(|it| *it <= last);
                let own =
                    positions.filter(|it| stripes.contains(*it) && file.replaced.at(*it).is_none());
                let slots = own.filter_map(|it| file.slots.find(it));
                bytes += slots.map(|it| u64::from(it.payload())).sum::<u64>();
            } else if !has_record_between(file, Stripes { span, ..stripes }) {
                bytes += usage.bytes;
            }
        }
        bytes
    }

    fn usage_in(&self, file: &FileIndex, stream: StreamId, span: Span) -> StreamUsage {
        let usage = usage_without_replaced(file, stream, span);
        if !usage
            .first
            .is_some_and(|first| self.tombstones.contains(first))
        {
            return usage;
        }
        // The stream was forgotten, and its name is used again.
        let first = file
            .streams
            .positions(stream, span.start)
            .find(|it| !self.tombstones.contains(*it));
        let start = first.unwrap_or(span.end).min(span.end);
        usage_without_replaced(file, stream, Span::new(start, span.end))
    }

    /// Records and payload bytes in `file` of the streams whose trim point is passing through it.
    pub(crate) fn expiring(&self, file: &FileIndex) -> (u64, u64) {
        let mut expiring = (0, 0);
        for stream in file.streams.ids() {
            let to = self.trims.of(stream).to.max(self.trimmed);
            if to <= file.start || to >= file.end {
                continue;
            }
            let usage = self.usage_in(file, stream, Span::new(to, file.end));
            // The file of a healed unit has old copies, and new records far above them.
            if usage
                .first
                .is_some_and(|first| first.since(to) <= file.end.since(first))
            {
                expiring.0 += usage.records;
                expiring.1 += usage.bytes;
            }
        }
        expiring
    }
}
