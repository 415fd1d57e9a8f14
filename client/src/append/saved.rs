//! Appends with an unknown outcome, in a form that programs can store.

use std::fmt;
use std::str::FromStr;

use milonga_wire::{Position, Session, Span, StreamId, Term};

/// Consecutive records of one append, at the positions of their last token.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RecordRange {
    /// The token's term.
    pub term: Term,
    /// The position of the first record.
    pub first: Position,
    /// The number of the first record in its append.
    pub record: u32,
    /// The number of records.
    pub count: u32,
    /// True if the client never received their positions: they are in the term, above `first`.
    pub is_unlocated: bool,
}

impl RecordRange {
    pub(crate) fn span(&self) -> Span {
        Span::new(self.first, self.first.plus(u64::from(self.count)))
    }

    /// The records with the numbers `from..to`.
    pub(crate) fn within(&self, from: u32, to: u32) -> Option<Self> {
        let first = self.record.max(from);
        let count = (self.record + self.count).min(to).checked_sub(first)?;
        let skipped = u64::from(first - self.record);
        (count > 0).then(|| Self {
            term: self.term,
            first: if self.is_unlocated {
                self.first
            } else {
                self.first.plus(skipped)
            },
            record: first,
            count,
            is_unlocated: self.is_unlocated,
        })
    }
}

/// An append with an unknown outcome. Any process can resume it. Its text form is
/// `session-request[.first]@term:first+count/record`; the last part repeats for records at other
/// positions, and has `>` for `+` if those are not known. `,before` follows unless it is 0.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SavedAppend {
    /// The client session that appended.
    pub session: Session,
    /// The number of the append in its session.
    pub request: u64,
    /// The number of its first record in the stamps. Not 0 if it shared a batch with earlier
    /// appends.
    pub first: u32,
    /// The possible positions of its records.
    pub placed: Vec<RecordRange>,
    /// Records of the same input that earlier batches have appended.
    /// [`Log::resume`](crate::Log::resume) adds this to the numbers in `placed`.
    pub before: u64,
}

impl SavedAppend {
    /// The stream that records join if [`Log::resume_input`](crate::Log::resume_input) appends
    /// them. A certificate that is limited to other streams cannot append them.
    pub fn resume_stream(&self) -> StreamId {
        let name = format!("resumed/{}-{}.{}", self.session, self.request, self.first);
        StreamId::for_resume(&name)
    }

    /// True if `stream` is the [`SavedAppend::resume_stream`] of some append.
    pub fn is_resume_stream(stream: StreamId) -> bool {
        stream.is_for_resume()
    }
}

/// The outcome of one record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RecordOutcome {
    /// The record is at this position.
    Appended(Position),
    /// The record is not in the log, and never will be.
    NotAppended,
    /// The outcome cannot be determined: the position was trimmed meanwhile, or lost on every unit.
    Unknown,
}

impl fmt::Display for SavedAppend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.session, self.request)?;
        if self.first > 0 {
            write!(f, ".{}", self.first)?;
        }
        for placed in &self.placed {
            let RecordRange {
                term,
                first,
                record,
                count,
                is_unlocated,
            } = placed;
            let sign = if *is_unlocated { '>' } else { '+' };
            write!(f, "@{term}:{first}{sign}{count}/{record}")?;
        }
        if self.before > 0 {
            write!(f, ",{}", self.before)?;
        }
        Ok(())
    }
}

impl FromStr for SavedAppend {
    type Err = milonga_wire::InvalidName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (text, before) = text.split_once(',').unwrap_or((text, "0"));
            let mut parts = text.split('@');
            let (session, request) = parts.next()?.split_once('-')?;
            let (request, first) = request.split_once('.').unwrap_or((request, "0"));
            let placed = parts.map(parse_placed).collect::<Option<Vec<_>>>()?;
            let saved = Self {
                session: session.parse().ok()?,
                request: request.parse().ok()?,
                first: first.parse().ok()?,
                placed,
                before: before.parse().ok().filter(|it| *it < 1 << 53)?,
            };
            let fits = saved.placed.iter().all(|placed| {
                let last = placed.record + placed.count;
                saved.first.checked_add(last).is_some()
            });
            (fits && !saved.placed.is_empty()).then_some(saved)
        };

        parse().ok_or_else(|| milonga_wire::InvalidName {
            text: text.chars().take(80).collect(),
            what: "saved append",
            expected: "session-request[.first]@term:first+count/record[,before]",
        })
    }
}

fn parse_placed(text: &str) -> Option<RecordRange> {
    let (term, rest) = text.split_once(':')?;
    let (first, rest) = rest.split_once(['+', '>'])?;
    let (count, record) = rest.split_once('/')?;
    let placed = RecordRange {
        term: Term(term.parse().ok()?),
        first: Position(first.parse().ok()?),
        record: record.parse().ok()?,
        count: count.parse().ok()?,
        is_unlocated: text.contains('>'),
    };

    let fits = placed
        .first
        .0
        .checked_add(u64::from(placed.count))
        .is_some()
        && placed.record.checked_add(placed.count).is_some();
    (fits && placed.count > 0 && placed.count <= milonga_wire::limits::BATCH_RECORDS_MAX)
        .then_some(placed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_append_reads_back_what_it_prints() {
        let placed = |first| RecordRange {
            term: Term(3),
            first: Position(first),
            record: 2,
            count: 5,
            is_unlocated: first == 90,
        };
        let saved = SavedAppend {
            session: Session([1; 16]),
            request: 9,
            first: 0,
            before: 0,
            placed: vec![placed(7), placed(90)],
        };
        let shared = SavedAppend {
            first: 4,
            before: 17,
            ..saved.clone()
        };

        assert_eq!(saved.to_string().parse::<SavedAppend>(), Ok(saved));
        assert_eq!(shared.to_string().parse::<SavedAppend>(), Ok(shared));
        for bad in [
            "",
            "x",
            "01010101010101010101010101010101-1@1:2+3/4,x",
            "01010101010101010101010101010101-1@1:2+3/4,18446744073709551615",
            "00-1@1:2+3/4",
            "01010101010101010101010101010101-1@1:2+0/4",
            "01010101010101010101010101010101-1.4294967295@1:2+1/4",
        ] {
            assert!(bad.parse::<SavedAppend>().is_err(), "{bad}");
        }
    }
}
