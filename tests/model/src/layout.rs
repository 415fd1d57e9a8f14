//! The layout of a term, and the pure function from an old layout and its seals to the next one.
//!
//! Paxos is not modelled: one layout is decided for a term.
//!
//! - Segments follow each other without gaps; only the last is open.
//! - Starts never fall from term to term.
//! - Every segment lists a complete unit, or all units that were listed when the last complete one
//!   was lost.
//!
//! Source: CORFU (NSDI '12), "Changing the mapping"; vCorfu (NSDI '17) leaves restarts open.

use crate::entry::{Bits, Incarnation, Position, Term, UNITS_MAX, UnitId};
use crate::guard::{Guard, Guards};
use crate::unit::Sealed;

/// A range of positions, up to the start of the next segment, with its chain.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Segment {
    /// Its first position.
    pub start: Position,
    /// Its units, head first.
    pub chain: Bits,
}

/// The entry of one unit in a layout.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Member {
    /// The incarnation that was sealed.
    pub incarnation: Incarnation,
    /// From here on the incarnation has every entry that it should hold.
    pub since: Position,
}

/// The layout of one term.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Layout {
    /// Its number.
    pub term: Term,
    /// Closed segments, from the lowest.
    pub closed: Vec<Segment>,
    /// The segment that takes appends.
    pub open: Segment,
    /// Every unit that some segment lists.
    pub members: [Option<Member>; UNITS_MAX],
    /// Units listed for closed segments that were not sealed at this term.
    pub unreachable: Bits,
    /// Units that this layout or an earlier one listed. They do not return as spares.
    pub known: Bits,
}

/// The answers to a proposer's seals.
pub type Seals = [Option<Sealed>; UNITS_MAX];

impl Layout {
    /// The layout of term 0 over one chain.
    pub fn genesis(chain: Bits) -> Layout {
        Layout {
            term: 0,
            closed: Vec::new(),
            open: Segment { start: 0, chain },
            members: members(chain, |_| Member {
                incarnation: 0,
                since: 0,
            }),
            unreachable: Bits::EMPTY,
            known: chain,
        }
    }

    /// The chain that holds `position`.
    pub fn chain(&self, position: Position) -> Bits {
        if position >= self.open.start {
            return self.open.chain;
        }
        self.closed
            .iter()
            .rfind(|segment| segment.start <= position)
            .map_or(Bits::EMPTY, |segment| segment.chain)
    }

    /// The entry of `unit`.
    pub fn member(&self, unit: UnitId) -> Option<Member> {
        self.members[usize::from(unit)]
    }

    /// All units that some segment lists.
    pub fn listed(&self) -> Bits {
        self.closed
            .iter()
            .fold(self.open.chain, |units, segment| units.or(segment.chain))
    }

    /// Computes the next layout from the seals. Returns `None` if the change must be refused.
    pub fn next(&self, seals: &Seals, counter: Option<Position>, policy: Policy) -> Option<Layout> {
        Planning {
            base: self,
            seals,
            policy,
        }
        .layout(counter)
    }
}

/// The rules and settings of a proposer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Policy {
    /// The rules in force.
    pub guards: Guards,
    /// A restarted unit that knows of no loss counts like one that kept running.
    pub trust_restarted: bool,
    /// Units that hold a closed range are listed for it.
    pub lists: bool,
}

struct Planning<'a> {
    base: &'a Layout,
    seals: &'a Seals,
    policy: Policy,
}

impl Planning<'_> {
    fn layout(&self, counter: Option<Position>) -> Option<Layout> {
        let base = self.base;
        let sealed: Bits = (0..UNITS_MAX as u8)
            .filter(|&unit| self.seal(unit).is_some())
            .collect();
        let survivors = base.open.chain.and(sealed);
        let all = survivors == base.open.chain;
        let complete = survivors.iter().any(|unit| self.is_intact(unit));
        if survivors.is_empty() || !(complete || all || !self.hold(Guard::SurvivorIsComplete)) {
            return None;
        }

        let start = self.start(sealed, counter);
        let absent = if self.hold(Guard::LeaverComesBackEmpty) {
            base.known
        } else {
            base.listed()
        };
        let spares = sealed.minus(absent);
        let joining = if self.hold(Guard::LeaverComesBackEmpty) {
            survivors
        } else {
            survivors.or(spares)
        };
        let closed = self.closed(sealed, start, joining);
        let unsealed = if self.hold(Guard::ListedIsSealed) {
            survivors
        } else {
            base.open.chain
        };
        let mut next = Layout {
            term: base.term + 1,
            closed,
            open: Segment {
                start,
                chain: unsealed.or(spares),
            },
            members: [None; UNITS_MAX],
            unreachable: Bits::EMPTY,
            known: base.known.or(spares),
        };
        let listed = next.listed();
        next.members = members(listed, |unit| self.member(unit, start));
        if self.hold(Guard::ListedIsSealed) {
            next.unreachable = listed.minus(sealed);
        }
        Some(next)
    }

    /// The start of the new open segment. An old one without entries is replaced.
    fn start(&self, sealed: Bits, counter: Option<Position>) -> Position {
        let seals = || sealed.iter().filter_map(|unit| self.seal(unit));
        let above = |guard, position| if self.hold(guard) { position } else { 0 };
        let held = if self.hold(Guard::StartAboveFollowers) {
            seals().filter_map(|seal| seal.held.last()).max()
        } else {
            let head = self.base.open.chain.and(sealed).first();
            head.and_then(|head| self.seal(head)?.held.last())
        };
        let held = above(Guard::StartAboveHeld, held.map_or(0, |highest| highest + 1));
        let trim = above(
            Guard::StartAboveTrim,
            seals().map(|seal| seal.trim).max().unwrap_or(0),
        );
        let previous = above(Guard::StartAbovePrevious, self.base.open.start);
        if held.max(trim) <= previous {
            return previous;
        }
        let counter = above(Guard::StartAboveCounter, counter.unwrap_or(0));
        held.max(trim).max(previous).max(counter)
    }

    /// The segments below `start`, without empty ones.
    fn closed(&self, sealed: Bits, start: Position, joining: Bits) -> Vec<Segment> {
        let mut closed = Vec::new();
        let mut end = start;
        for segment in self.base.closed.iter().chain([&self.base.open]).rev() {
            if segment.start < end {
                let range = segment.start..end;
                let whole = self.whole(joining, &range).minus(segment.chain);
                let chain = self.closed_chain(segment.chain, sealed, whole, &range);
                closed.insert(0, Segment { chain, ..*segment });
                end = segment.start;
            }
        }
        closed
    }

    /// Units that stay listed for a closed range.
    fn closed_chain(
        &self,
        chain: Bits,
        sealed: Bits,
        whole: Bits,
        range: &std::ops::Range<Position>,
    ) -> Bits {
        let answered = chain.and(sealed).or(whole);
        let complete = answered.iter().any(|unit| self.complete(unit, range));
        let keeps = self.hold(Guard::ClosedKeepsIncomplete) || answered.is_empty();
        if (!complete && keeps) || !self.hold(Guard::ListedIsSealed) {
            chain.or(whole)
        } else {
            answered
        }
    }

    /// Units of `joining`, the open chain, that can be listed for an older closed range.
    fn whole(&self, joining: Bits, range: &std::ops::Range<Position>) -> Bits {
        if !self.policy.lists || range.start >= self.base.open.start {
            return Bits::EMPTY;
        }
        let sealed = joining.iter().filter(|&unit| self.seal(unit).is_some());
        sealed
            .filter(|&unit| !self.hold(Guard::ListedIsWhole) || self.holds(unit, range))
            .collect()
    }

    /// True if `unit` holds every entry of `range` that was ever acknowledged.
    fn complete(&self, unit: UnitId, range: &std::ops::Range<Position>) -> bool {
        let since = self.base.member(unit).map(|member| member.since);
        let forgets = !self.hold(Guard::LayoutRemembersLoss);
        let member =
            self.is_intact(unit) && since.is_some_and(|since| since <= range.start || forgets);
        member || self.holds(unit, range) || !self.hold(Guard::ListedIsWhole)
    }

    fn holds(&self, unit: UnitId, range: &std::ops::Range<Position>) -> bool {
        self.seal(unit).is_some_and(|seal| {
            let kept = seal.held.or(Bits::range(0, seal.trim));
            kept.covers(Bits::range(range.start, range.end))
        })
    }

    /// True if `unit` has lost nothing since the old layout listed it.
    fn is_intact(&self, unit: UnitId) -> bool {
        match (self.base.member(unit), self.seal(unit)) {
            (Some(member), Some(seal)) => {
                let is_behind = seal.knows_loss && self.hold(Guard::KnownLossIsDistrusted);
                member.incarnation == seal.incarnation || self.policy.trust_restarted && !is_behind
            }
            (None, _) | (_, None) => false,
        }
    }

    fn member(&self, unit: UnitId, start: Position) -> Member {
        let before = self.base.member(unit);
        match (self.seal(unit), before) {
            (Some(seal), _) => {
                let stays = before.filter(|_| self.is_intact(unit));
                let mut since = stays.map_or(start, |member| member.since);
                // The naive planner treats joining and listed units as members from the beginning.
                let fresh = before.is_none() && !self.hold(Guard::JoinerKnowsSince);
                if fresh || !self.hold(Guard::ListedIsWhole) {
                    since = 0;
                }
                while since > 0 && (seal.held.contains(since - 1) || since <= seal.trim) {
                    since -= 1;
                }
                Member {
                    incarnation: seal.incarnation,
                    since,
                }
            }
            (None, Some(member)) => member,
            (None, None) => unreachable!("only sealed units and members are listed"),
        }
    }

    fn seal(&self, unit: UnitId) -> Option<Sealed> {
        self.seals[usize::from(unit)]
    }

    fn hold(&self, guard: Guard) -> bool {
        self.policy.guards.hold(guard)
    }
}

fn members(units: Bits, member: impl Fn(UnitId) -> Member) -> [Option<Member>; UNITS_MAX] {
    std::array::from_fn(|unit| {
        let unit = unit as u8;
        units.contains(unit).then(|| member(unit))
    })
}
