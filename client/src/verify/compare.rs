//! Compares the answers of several units for the same positions. Pure.

use std::collections::BTreeMap;

use milonga_wire::{Backpointers, Chain, EntryHead, Position, Span, Stamp, StreamLink, Term};
use serde::Serialize;

use crate::chain::UnitContent;
use crate::trim::table::TrimTable;

/// Violations listed one by one; more are only counted.
const VIOLATIONS_MAX: usize = 1_000;
/// Spans listed one by one, per kind.
const SPANS_MAX: usize = 10_000;

/// The properties of an entry that must be equal on all units.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct ComparedRecord {
    /// The session, append and record number.
    pub stamp: Stamp,
    /// The term of the write that decided it.
    pub term: Term,
    /// Its time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The length of the payload, and its checksum.
    pub bytes: (u32, u32),
    /// The checksum of its streams and backpointers.
    pub links: u32,
}

impl ComparedRecord {
    /// The record with this `head`, and a payload with this checksum.
    pub fn of(head: &EntryHead, bytes_crc: u32) -> Self {
        Self {
            stamp: head.stamp,
            term: head.term,
            time_ms: head.time_ms,
            bytes: (head.len, bytes_crc),
            links: links_crc(&head.streams),
        }
    }
}

/// A checksum of streams and backpointers.
fn links_crc(links: &[StreamLink]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for link in links {
        hasher.update(&link.stream.0);
        match &link.backpointers {
            Backpointers::Unknown => hasher.update(&[1]),
            Backpointers::Known(before) => {
                hasher.update(&[2, before.len() as u8]);
                for position in before {
                    hasher.update(&position.0.to_le_bytes());
                }
            }
        }
    }
    hasher.finalize()
}

/// The answer of one unit for one position.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum UnitAnswer {
    /// A record.
    Data(ComparedRecord),
    /// Junk, with the term of the fill.
    Junk(Term),
    /// Trimmed.
    Trimmed,
    /// A tombstone.
    Collected,
    /// Never written on this unit.
    Unwritten,
    /// Missing: the unit does not know whether it held an entry.
    Unknown,
    /// Damaged: the unit held an entry that it cannot read any more.
    Damaged,
    /// No answer.
    Silent,
}

impl UnitAnswer {
    /// The kind and the checksums of `content`.
    pub(crate) fn of(content: &UnitContent) -> Self {
        match content {
            UnitContent::Data(head, payload) => {
                let mut crc = crc32fast::Hasher::new();
                payload.chunks().iter().for_each(|chunk| crc.update(chunk));
                Self::Data(ComparedRecord::of(head, crc.finalize()))
            }
            UnitContent::Withheld(head) => Self::Data(ComparedRecord::of(head, 0)),
            UnitContent::Junk(_, term) => Self::Junk(*term),
            UnitContent::Trimmed(_) => Self::Trimmed,
            UnitContent::Collected(_) => Self::Collected,
            UnitContent::Unwritten(_) => Self::Unwritten,
            UnitContent::Unknown(_) => Self::Unknown,
            UnitContent::Damaged(_) => Self::Damaged,
        }
    }
}

/// The combined answers of a chain for one position.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum ChainAnswer {
    /// The same entry on all units that know.
    Whole,
    /// Trimmed on at least one unit.
    Trimmed,
    /// Only on some units of the chain: in flight, or left so by a writer that died.
    Incomplete,
    /// On no unit: issued, but not written yet, or never.
    Hole,
    /// On no unit that answered, and at least one does not know.
    Unknown,
    /// C2 is violated: these two units, by their index in the chain, hold different entries.
    Differs(usize, usize),
    /// C2 is violated: the first unit lacks an entry that the second, further down the chain,
    /// holds.
    Lacks(usize, usize),
    /// The first unit holds a record, and the second a tombstone. That is a violation unless the
    /// record is dead (GC-6).
    PartlyCollected(usize, usize),
}

impl ChainAnswer {
    /// Checks whether a repeated read may give another result.
    pub fn may_change(self) -> bool {
        match self {
            Self::Whole | Self::Trimmed | Self::Unknown => false,
            Self::Incomplete
            | Self::Hole
            | Self::Differs(..)
            | Self::Lacks(..)
            | Self::PartlyCollected(..) => true,
        }
    }

    /// Accepts a tombstone beside the record with `links` at `position`, if `trims` make it dead.
    #[must_use]
    pub fn under(self, trims: &TrimTable, position: Position, links: &[StreamLink]) -> Self {
        match self {
            Self::PartlyCollected(..) if trims.is_dead(position, links) => Self::Trimmed,
            other => other,
        }
    }
}

/// Combines the answers of the units of `chain`, head first. Without a chain, they are any units,
/// and each may lack what another holds.
pub fn judge(answers: &[UnitAnswer], chain: Option<&Chain>) -> ChainAnswer {
    let mut held = answers
        .iter()
        .enumerate()
        .filter(|(_, answer)| matches!(answer, UnitAnswer::Data(_) | UnitAnswer::Junk(_)));
    let first = held.next();
    if let Some((at, one)) = first
        && let Some((other, _)) = held.clone().find(|(_, other)| *other != one)
    {
        return ChainAnswer::Differs(at, other);
    }

    if answers.contains(&UnitAnswer::Trimmed) {
        return ChainAnswer::Trimmed;
    }
    let tombstone = answers.iter().rposition(|it| *it == UnitAnswer::Collected);
    if let (Some((record, UnitAnswer::Data(_))), Some(tombstone)) = (first, tombstone) {
        return ChainAnswer::PartlyCollected(record, tombstone);
    }

    let last = held.next_back().or(first).map(|(at, _)| at).max(tombstone);
    let unwritten = answers.iter().position(|it| *it == UnitAnswer::Unwritten);
    let is_ordered = chain.is_some_and(|chain| !chain.is_parallel());
    match (last, unwritten) {
        (Some(_), None) => ChainAnswer::Whole,
        (Some(_), Some(_)) if chain.is_none() => ChainAnswer::Whole,
        (Some(last), Some(lacks)) if is_ordered && lacks < last => ChainAnswer::Lacks(lacks, last),
        (Some(_), Some(_)) => ChainAnswer::Incomplete,
        (None, _) if answers.iter().any(|answer| is_unknown(*answer)) => ChainAnswer::Unknown,
        (None, _) => ChainAnswer::Hole,
    }
}

fn is_unknown(answer: UnitAnswer) -> bool {
    matches!(
        answer,
        UnitAnswer::Unknown | UnitAnswer::Damaged | UnitAnswer::Silent
    )
}

/// A violation of an invariant.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct InvariantViolation {
    /// One of `diverged`, `lacks`, `trim`, `stream` and `index`.
    pub code: &'static str,
    /// The position.
    pub position: Position,
    /// The names of the units concerned, separated by commas.
    pub units: String,
    /// A description.
    pub text: String,
}

/// Positions that a unit does not know, or cannot read.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
pub struct DamagedPositions {
    /// The unit.
    pub unit: String,
    /// The number of positions.
    pub positions: u64,
    /// The ranges.
    pub spans: Vec<Span>,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
pub struct VerificationResult {
    /// Positions compared.
    pub checked: u64,
    /// Streams whose backpointers and indexes were compared with the records read.
    pub streams: u64,
    /// Violations, up to a limit.
    pub violations: Vec<InvariantViolation>,
    /// The number of all violations, listed or not.
    pub violations_total: u64,
    /// Positions that were issued and hold nothing.
    pub holes: Vec<Span>,
    /// Partial writes: positions that are not on their whole chain yet.
    pub incomplete: Vec<Span>,
    /// Unknown and damaged positions, by unit.
    pub damaged: Vec<DamagedPositions>,
    /// Positions that no unit can return.
    pub lost: Vec<Span>,
    /// Units with an unfinished trim. The next trim finishes it.
    pub trims_behind: Vec<String>,
    /// Units whose stores lack something, after damage or a crash. If it was acknowledged, another
    /// unit holds it.
    pub torn: Vec<String>,
    /// Units that did not answer, with the reason.
    pub unreachable: BTreeMap<String, String>,
}

impl VerificationResult {
    /// Checks for problems that are not transient: violations and damage.
    pub fn is_bad(&self) -> bool {
        self.violations_total > 0 || !self.damaged.is_empty()
    }

    /// Adds the result for one position. `units` and `answers` begin with the head.
    pub fn note(
        &mut self,
        position: Position,
        units: &[&str],
        answers: &[UnitAnswer],
        held: ChainAnswer,
    ) {
        self.checked += 1;
        for (unit, answer) in units.iter().zip(answers) {
            if matches!(answer, UnitAnswer::Unknown | UnitAnswer::Damaged) {
                self.damage(unit, Span::one(position));
            }
        }

        match held {
            ChainAnswer::Whole | ChainAnswer::Trimmed => {}
            ChainAnswer::Incomplete => add(&mut self.incomplete, Span::one(position)),
            ChainAnswer::Hole => add(&mut self.holes, Span::one(position)),
            ChainAnswer::Unknown => {
                if !answers.contains(&UnitAnswer::Silent) {
                    add(&mut self.lost, Span::one(position));
                }
            }
            ChainAnswer::Differs(one, other) | ChainAnswer::PartlyCollected(one, other) => {
                let what = difference(answers[one], answers[other]);
                let one = units[one];
                let other = units[other];
                self.violate(
                    "diverged",
                    position,
                    format!("{one},{other}"),
                    format!("{one} and {other} hold different entries at {position}: {what}"),
                );
            }
            ChainAnswer::Lacks(lacks, holds) => {
                let lacks = units[lacks];
                let holds = units[holds];
                self.violate(
                    "lacks",
                    position,
                    format!("{lacks},{holds}"),
                    format!(
                        "{lacks} lacks the entry at {position} that {holds}, further down the chain, holds"
                    ),
                );
            }
        }
    }

    /// Adds a span that `unit` does not know, or cannot read.
    pub fn damage(&mut self, unit: &str, span: Span) {
        let at = self
            .damaged
            .iter()
            .position(|damage| damage.unit == unit)
            .unwrap_or_else(|| {
                self.damaged.push(DamagedPositions {
                    unit: unit.to_owned(),
                    ..DamagedPositions::default()
                });
                self.damaged.len() - 1
            });
        let damage = &mut self.damaged[at];
        damage.positions += span.len();
        add(&mut damage.spans, span);
    }

    /// Checks whether `position` is listed as damaged on `unit`.
    pub fn is_damaged(&self, unit: &str, position: Position) -> bool {
        let mut of_unit = self.damaged.iter().filter(|damage| damage.unit == unit);
        of_unit.any(|damage| damage.spans.iter().any(|span| span.contains(position)))
    }

    /// Adds a violation.
    pub fn violate(&mut self, code: &'static str, position: Position, units: String, text: String) {
        self.violations_total += 1;
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(InvariantViolation {
                code,
                position,
                units,
                text,
            });
        }
    }

    /// Compares the units' trim points with the end and with each other. Units that lag behind are
    /// listed.
    pub fn trims(&mut self, trims: &[(&str, Position)], end: Position) {
        let highest = trims.iter().map(|(_, trimmed)| *trimmed).max();
        for (unit, trimmed) in trims {
            if *trimmed > end {
                let text = format!("{unit} is trimmed to {trimmed}, above the end {end}");
                self.violate("trim", *trimmed, (*unit).to_owned(), text);
            }
            if Some(*trimmed) < highest {
                self.trims_behind.push((*unit).to_owned());
            }
        }
    }
}

fn difference(one: UnitAnswer, other: UnitAnswer) -> String {
    match (one, other) {
        (UnitAnswer::Data(one), UnitAnswer::Data(other)) if one.stamp != other.stamp => {
            format!("stamps {} and {}", one.stamp, other.stamp)
        }
        (UnitAnswer::Data(one), UnitAnswer::Data(other)) if one.bytes != other.bytes => {
            "the same stamp, different bytes".to_owned()
        }
        (UnitAnswer::Data(one), UnitAnswer::Data(other)) if one.term != other.term => {
            format!("the same stamp, terms {} and {}", one.term, other.term)
        }
        (UnitAnswer::Data(one), UnitAnswer::Data(other)) if one.time_ms != other.time_ms => {
            "the same stamp, different times".to_owned()
        }
        (UnitAnswer::Data(_), UnitAnswer::Data(_)) => {
            "the same stamp, different streams".to_owned()
        }
        (UnitAnswer::Junk(one), UnitAnswer::Junk(other)) => {
            format!("junk of terms {one} and {other}")
        }
        (_, UnitAnswer::Collected) => "a record that is not trimmed, and a tombstone".to_owned(),
        _ => "a record and junk".to_owned(),
    }
}

/// Adds `span` at the end of the list, merged with the last one if they touch.
fn add(spans: &mut Vec<Span>, span: Span) {
    span.add_to(spans);
    spans.truncate(SPANS_MAX);
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Session, WriteMode};

    use super::*;

    fn data(mark: u8) -> UnitAnswer {
        UnitAnswer::Data(ComparedRecord {
            stamp: Stamp {
                session: Session([mark; 16]),
                request: 1,
                record: 0,
            },
            term: Term(1),
            time_ms: 0,
            bytes: (3, 7),
            links: 0,
        })
    }

    /// K1, C2: below the head a position holds what the head holds, or nothing.
    #[test]
    fn violations_are_distinguished_from_transient_differences() {
        use UnitAnswer::{Damaged, Silent, Trimmed, Unknown, Unwritten};
        let a = data(1);
        let b = data(2);
        let junk = UnitAnswer::Junk(Term(3));
        let cases = [
            (vec![a, a, a], ChainAnswer::Whole),
            (vec![junk, junk], ChainAnswer::Whole),
            (vec![a, a, b], ChainAnswer::Differs(0, 2)),
            (vec![Damaged, a, b], ChainAnswer::Differs(1, 2)),
            (vec![a, junk], ChainAnswer::Differs(0, 1)),
            (
                vec![junk, UnitAnswer::Junk(Term(4))],
                ChainAnswer::Differs(0, 1),
            ),
            (vec![a, Unwritten, Unwritten], ChainAnswer::Incomplete),
            (vec![Unwritten, a], ChainAnswer::Lacks(0, 1)),
            (vec![a, Unwritten, a], ChainAnswer::Lacks(1, 2)),
            (vec![a, Unknown, a], ChainAnswer::Whole),
            (vec![Unwritten, Unwritten], ChainAnswer::Hole),
            (vec![Unwritten, Damaged], ChainAnswer::Unknown),
            (vec![Unknown, Damaged], ChainAnswer::Unknown),
            (vec![Silent, a], ChainAnswer::Whole),
            (vec![Trimmed, a], ChainAnswer::Trimmed),
            (vec![Trimmed, a, b], ChainAnswer::Differs(1, 2)),
            (vec![Trimmed, Unwritten], ChainAnswer::Trimmed),
        ];
        for (answers, held) in cases {
            assert_eq!(
                judge(&answers, Some(&Chain::new(vec![]))),
                held,
                "{answers:?}"
            );
        }
        let parallel = Chain {
            writes: WriteMode::Parallel,
            ..Chain::new(vec![])
        };
        let in_flight = judge(&[Unwritten, a], Some(&parallel));
        assert_eq!(in_flight, ChainAnswer::Incomplete);
        assert_eq!(judge(&[Unwritten, a], None), ChainAnswer::Whole);
        assert_eq!(judge(&[Unwritten, a, b], None), ChainAnswer::Differs(1, 2));
    }

    /// Findings name the unit, and adjacent positions form one span.
    #[test]
    fn findings_name_units_and_join_neighbours() {
        let mut findings = VerificationResult::default();
        let units = ["u-1", "u-2"];
        for position in [3, 4, 5, 9] {
            let answers = [data(1), UnitAnswer::Damaged];
            let held = judge(&answers, Some(&Chain::new(vec![])));
            findings.note(Position(position), &units, &answers, held);
        }
        let answers = [data(1), data(2)];
        findings.note(
            Position(10),
            &units,
            &answers,
            judge(&answers, Some(&Chain::new(vec![]))),
        );
        findings.trims(&[("u-1", Position(2)), ("u-2", Position(0))], Position(20));

        let span = |start, end| Span::new(Position(start), Position(end));
        assert_eq!(findings.damaged.len(), 1);
        assert_eq!(findings.damaged[0].spans, [span(3, 6), span(9, 10)]);
        assert_eq!(findings.violations[0].code, "diverged");
        assert_eq!(findings.trims_behind, ["u-2"]);
        assert!(findings.is_bad() && findings.checked == 5);
        findings.trims(&[("u-1", Position(30))], Position(20));
        assert_eq!(findings.violations_total, 2);
    }
}
