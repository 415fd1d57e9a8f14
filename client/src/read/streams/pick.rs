//! Selects the entries that the reader of one stream must see. Pure.

use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Span, StreamId};

use crate::read::entry::{Entry, EntryKind};

/// Goes along the log from one position to the next, and selects the entries of one stream.
pub(super) struct Picker {
    stream: StreamId,
    /// From the first to the last trimmed position since the last record of the stream.
    trimmed: Option<Span>,
}

impl Picker {
    pub(super) fn new(stream: StreamId) -> Self {
        Self {
            stream,
            trimmed: None,
        }
    }

    /// Selects from `entries`, which continue the log: records of the stream, lost positions, and
    /// places where records of the stream may have been trimmed.
    pub(super) fn pick(&mut self, entries: Vec<Entry>) -> Vec<Entry> {
        let mut picked = vec![];
        for entry in entries {
            match &entry.kind {
                EntryKind::Trimmed | EntryKind::Collected => {
                    let next = Span::one(entry.position);
                    let start = self.trimmed.map_or(next.start, |trimmed| trimmed.start);
                    self.trimmed = Some(Span::new(start, next.end));
                }
                EntryKind::Unknown | EntryKind::Unwritten => {
                    picked.extend(self.gap(&Backpointers::Unknown));
                    picked.push(entry);
                }
                EntryKind::Junk { .. } => {}
                EntryKind::Data { .. } | EntryKind::Withheld { .. } => {
                    if let Some(link) = entry.link_to(self.stream) {
                        picked.extend(self.gap(&link.backpointers));
                        picked.push(entry);
                    }
                }
            }
        }
        picked
    }

    /// The marker of records missing at the end of the stream, whose last positions are `last`.
    pub(super) fn end(&mut self, last: &Backpointers) -> Option<Entry> {
        self.gap(last)
    }

    /// A marker for the trimmed positions since the last record, unless the next record or the end
    /// of the stream proves that none of them belonged to it (C9). A position that was issued for
    /// the stream but never written counts as a record.
    fn gap(&mut self, before: &Backpointers) -> Option<Entry> {
        let doubted = self.trimmed.take()?;
        let proved = match before {
            Backpointers::Known(before) => {
                let reaches = before.iter().any(|position| *position < doubted.start);
                (reaches || before.len() < BACKPOINTERS)
                    && !before.iter().any(|position| doubted.contains(*position))
            }
            Backpointers::Unknown => false,
        };
        (!proved).then_some(Entry {
            position: doubted.start,
            kind: EntryKind::Trimmed,
        })
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Position, Session, Stamp, StreamLink, Term};

    use super::*;

    const OWN: StreamId = StreamId([1; 16]);
    const OTHER: StreamId = StreamId([2; 16]);

    fn entry(position: u64, of: Option<(StreamId, Backpointers)>) -> Entry {
        let kind = match of {
            None => EntryKind::Trimmed,
            Some((stream, before)) => EntryKind::Data {
                term: Term::GENESIS,
                stamp: Stamp {
                    session: Session([0; 16]),
                    request: 0,
                    record: 0,
                },
                time_ms: 0,
                streams: vec![StreamLink {
                    stream,
                    backpointers: before,
                }],
                payload: bytes::Bytes::new(),
            },
        };
        let position = Position(position);
        Entry { position, kind }
    }

    /// C9: chains are trimmed one after the other, so trimmed positions may lie between others.
    /// Each gap is reported once, at its start, and the order is kept.
    #[test]
    fn trimmed_positions_between_records_are_reported_in_order() {
        let own = || Some((OWN, Backpointers::Unknown));
        let other = || Some((OTHER, Backpointers::Unknown));
        let mut picker = Picker::new(OWN);
        let found = picker.pick(vec![
            entry(0, None),
            entry(1, None),
            entry(2, own()),
            entry(3, other()),
            entry(4, None),
            entry(5, own()),
            entry(6, own()),
        ]);
        let reported: Vec<_> = found.iter().map(|found| found.position.0).collect();
        assert_eq!(reported, [0, 2, 4, 5, 6]);
        assert_eq!(picker.end(&Backpointers::Unknown), None);
    }

    /// C9, H26: a record names the positions before it in its stream. If none of them is trimmed,
    /// nothing is missing.
    #[test]
    fn trimmed_positions_outside_the_stream_are_not_reported() {
        for (before, is_reported) in [
            (&[][..], false),
            (&[3], false),
            (&[5, 3], true),
            (&[9, 8, 7, 6], true),
        ] {
            let known = before.iter().map(|position| Position(*position));
            let own = Some((OWN, Backpointers::Known(known.collect())));
            let mut picker = Picker::new(OWN);
            let found = picker.pick(vec![entry(4, None), entry(5, None), entry(10, own)]);
            assert_eq!(found.len() == 2, is_reported, "{before:?}");
        }
    }
}
