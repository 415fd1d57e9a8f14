//! Recently issued positions and their clients, to find the cause of a hole.
//!
//! Lost at a restart, and bounded. Pure.

use std::collections::VecDeque;

use milonga_wire::{Position, ServerName, Term, TokenHolder};

/// Remembered ranges. Consecutive ranges of one client count as one.
const RANGES_MAX: usize = 65_536;
/// Remembered points in time.
const MARKS_MAX: usize = 3_600;

/// Issued ranges, and their approximate times.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    ranges: VecDeque<IssuedRange>,
    marks: VecDeque<TimeMark>,
}

/// From `since` to `until` (milliseconds since 1970), `next` was the next position.
#[derive(Debug)]
struct TimeMark {
    next: Position,
    since: u64,
    until: u64,
}

#[derive(Debug)]
struct IssuedRange {
    term: Term,
    first: Position,
    end: Position,
    to: ServerName,
}

impl Journal {
    /// Records that the positions `first..end` were issued to `to`.
    pub(crate) fn issued(&mut self, term: Term, first: Position, end: Position, to: &ServerName) {
        if let Some(last) = self.ranges.back_mut()
            && (last.term, last.end) == (term, first)
            && last.to == *to
        {
            last.end = end;
            return;
        }

        if self.ranges.len() == RANGES_MAX {
            self.ranges.pop_front();
        }
        let to = to.clone();
        self.ranges.push_back(IssuedRange {
            term,
            first,
            end,
            to,
        });
    }

    /// Records that `next` is the next position at the time `now`.
    pub(crate) fn mark(&mut self, next: Position, now: u64) {
        match self.marks.back_mut() {
            Some(last) if last.next == next => {
                last.until = now;
                return;
            }
            // A new term began below positions that were issued and never used.
            Some(last) if last.next > next => self.marks.clear(),
            Some(_) | None => {}
        }

        if self.marks.len() == MARKS_MAX {
            self.marks.pop_front();
        }
        self.marks.push_back(TimeMark {
            next,
            since: now,
            until: now,
        });
    }

    /// The last client that was issued `position`.
    pub(crate) fn look_up(&self, position: Position) -> Option<TokenHolder> {
        let holds = |range: &&IssuedRange| (range.first..range.end).contains(&position);
        let range = self.ranges.iter().rev().find(holds)?;
        let later = self.marks.partition_point(|mark| mark.next <= position);
        let before = later.checked_sub(1).and_then(|last| self.marks.get(last));
        Some(TokenHolder {
            term: range.term,
            to: range.to.clone(),
            after_ms: before.map(|mark| mark.until),
            before_ms: self.marks.get(later).map(|mark| mark.since),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_holder_of_a_position_is_found_with_its_time_range() {
        let one = "one".parse().unwrap();
        let other = "other".parse().unwrap();
        let mut journal = Journal::default();
        let at = Position;
        journal.mark(at(0), 1_000);
        journal.issued(Term(1), at(0), at(4), &one);
        journal.issued(Term(1), at(4), at(8), &one);
        journal.mark(at(8), 2_000);
        journal.mark(at(8), 2_500);
        journal.issued(Term(1), at(8), at(9), &other);
        assert_eq!(
            journal.ranges.len(),
            2,
            "ranges of one client that follow each other are one"
        );

        let found = journal.look_up(at(5)).unwrap();
        assert_eq!(
            (found.to, found.after_ms, found.before_ms),
            (one.clone(), Some(1_000), Some(2_000))
        );
        let found = journal.look_up(at(8)).unwrap();
        assert_eq!(
            (found.to, found.after_ms, found.before_ms),
            (other, Some(2_500), None),
            "nothing was issued for half a second"
        );
        assert_eq!(journal.look_up(at(9)), None);

        journal.issued(Term(2), at(6), at(7), &one);
        journal.mark(at(7), 3_000);
        let found = journal.look_up(at(6)).unwrap();
        assert_eq!(
            (found.term, found.before_ms),
            (Term(2), Some(3_000)),
            "a later term issued it again"
        );
    }

    #[test]
    fn the_oldest_ranges_are_forgotten() {
        let names: Vec<ServerName> = vec!["a".parse().unwrap(), "b".parse().unwrap()];
        let mut journal = Journal::default();
        for number in 0..=RANGES_MAX as u64 {
            let first = Position(number);
            let end = Position(number + 1);
            journal.issued(Term(1), first, end, &names[number as usize % 2]);
            journal.mark(end, number);
        }
        assert_eq!(
            (journal.ranges.len(), journal.marks.len()),
            (RANGES_MAX, MARKS_MAX)
        );
        assert_eq!(journal.look_up(Position(0)), None);
        assert!(journal.look_up(Position(1)).is_some());
    }
}
