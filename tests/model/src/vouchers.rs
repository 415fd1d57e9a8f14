//! A coarser model for an untrusted writer beside honest writers, readers and resolvers (4b).
//!
//! The untrusted writer sends any write to any unit at any time, and shows the best voucher that it
//! ever got. It cannot forge one. A slice has one record, and the change of term is one step.

use stateright::{Model, Property};

use crate::Explorable;
use crate::guard::{Guard, Guards};
use crate::property::{AGREEMENT, NO_FUTURE_TIME, ONE_VALUE, POSITION_IS_OWNED};
use crate::witness::{Event, Witness};

const TERMS: usize = 2;
const POSITIONS: usize = 2;
/// A unit of another chain. Those of the first term's chain have lower numbers, head first.
const OUTSIDER: usize = 3;
/// The sequencer's clock shows the number of the term, so it never reaches this time.
const FUTURE: u8 = TERMS as u8;

/// The bounds.
#[derive(Clone, Copy, Debug)]
pub struct VoucherScope {
    /// The length of the chain: two or three.
    pub units: usize,
    /// One or two.
    pub positions: usize,
    /// The write mode of each term.
    pub is_parallel: [bool; TERMS],
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct VoucherModel {
    scope: VoucherScope,
    guards: Guards,
    witness: Witness,
}

/// The state of the world.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct VouchedLog {
    term: usize,
    /// The start of the open segment.
    start: usize,
    counter: usize,
    /// The time of the next token.
    time: u8,
    /// This unit was not sealed, and still serves the first term.
    removed: Option<usize>,
    /// The outsider is listed for the closed segment.
    is_healed: bool,
    tokens: [[Option<VouchedToken>; POSITIONS]; TERMS],
    slots: [[UnitSlot; OUTSIDER + 1]; POSITIONS],
    first_reads: [Option<Content>; POSITIONS],
    has_read_changed: bool,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct VouchedToken {
    is_honest: bool,
    time: u8,
    /// The untrusted writer also has a voucher for its second record.
    is_repeated: bool,
    /// The number of units of a head-to-tail chain that have returned the next voucher.
    hops: u8,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct UnitSlot {
    content: Option<Content>,
    /// The term in which the content was stored.
    term: u8,
    is_fenced: bool,
}

/// The content of a position. Records have a time.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Content {
    /// A fill.
    Junk,
    /// The record of an honest writer.
    Honest(u8),
    /// The record whose digest the untrusted writer sent with its request for a token.
    First(u8),
    /// Another record of that writer, with the same stamp.
    Second(u8),
}

/// Where a request goes. It always names the unit's term, since any other is refused (3.3).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SlotAddress {
    unit: usize,
    position: usize,
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum VoucherAction {
    /// An honest writer takes a token.
    HonestToken,
    /// The untrusted writer takes one.
    UntrustedToken,
    /// It asks again with the stamp that got this position (PAR-14), and another digest.
    RepeatToken(usize),
    /// It sends a deciding write.
    UntrustedDecide(SlotAddress, Content),
    /// It sends a following write.
    UntrustedFollow(SlotAddress, Content),
    /// An honest writer sends its deciding write.
    Decide(SlotAddress),
    /// A resolver fences.
    Fence(SlotAddress),
    /// A trusted client passes an entry on, or fills.
    Resolve(SlotAddress),
    /// The second term begins, without this unit, and with a new sequencer.
    NextTerm(Option<usize>),
    /// The outsider gets a copy of the closed segment, and is listed for it.
    Heal,
}

impl Content {
    fn time(self) -> u8 {
        match self {
            Content::Junk => 0,
            Content::Honest(time) | Content::First(time) | Content::Second(time) => time,
        }
    }
}

impl VouchedLog {
    fn term_of(&self, unit: usize) -> usize {
        if self.removed == Some(unit) {
            0
        } else {
            self.term
        }
    }

    /// The term that opened the segment of `position`, in the layout of `term`.
    fn segment(&self, term: usize, position: usize) -> usize {
        if position < self.start { 0 } else { term }
    }

    /// The answer of `unit` to a client of `term` (3.3).
    fn read(&self, term: usize, unit: usize, position: usize) -> Option<Content> {
        let slot = self.slots[position][unit];
        slot.content.filter(|_| usize::from(slot.term) <= term)
    }

    /// True if the unit holds `content` afterwards.
    fn store(&mut self, at: SlotAddress, content: Content, decides: bool) -> bool {
        let term = self.term_of(at.unit) as u8;
        let slot = &mut self.slots[at.position][at.unit];
        if slot.content.is_none() && !(decides && slot.is_fenced) {
            slot.content = Some(content);
            slot.term = term;
        }
        slot.content == Some(content)
    }

    fn issue(&mut self, is_honest: bool) {
        self.tokens[self.term][self.counter] = Some(VouchedToken {
            is_honest,
            time: self.time,
            is_repeated: false,
            hops: 0,
        });
        self.counter += 1;
    }
}

impl Explorable for VoucherScope {
    type Model = VoucherModel;

    fn model(self, guards: Guards, witness: Witness) -> VoucherModel {
        VoucherModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for VoucherModel {
    type State = VouchedLog;
    type Action = VoucherAction;

    fn init_states(&self) -> Vec<VouchedLog> {
        vec![VouchedLog::default()]
    }

    fn actions(&self, state: &VouchedLog, actions: &mut Vec<VoucherAction>) {
        use VoucherAction::{
            Decide, Fence, Heal, HonestToken, NextTerm, RepeatToken, Resolve, UntrustedDecide,
            UntrustedFollow, UntrustedToken,
        };
        if state.counter < self.scope.positions {
            actions.extend([HonestToken, UntrustedToken]);
        }
        if state.term == 0 {
            actions.extend((0..self.scope.units).map(Some).chain([None]).map(NextTerm));
        } else if state.start > 0 {
            actions.push(Heal);
        }
        for position in 0..self.scope.positions {
            actions.push(RepeatToken(position));
            for unit in (0..self.scope.units).chain([OUTSIDER]) {
                let at = SlotAddress { unit, position };
                if unit != OUTSIDER {
                    actions.extend([Decide(at), Fence(at), Resolve(at)]);
                }
                let records =
                    (0..=FUTURE).flat_map(|time| [Content::First(time), Content::Second(time)]);
                for content in records.chain([Content::Junk]) {
                    actions.extend([UntrustedDecide(at, content), UntrustedFollow(at, content)]);
                }
            }
        }
    }

    fn next_state(&self, last: &VouchedLog, action: VoucherAction) -> Option<VouchedLog> {
        let mut next = last.clone();
        match action {
            VoucherAction::HonestToken => next.issue(true),
            VoucherAction::UntrustedToken => next.issue(false),
            VoucherAction::RepeatToken(position) => {
                let token = next.tokens[last.term][position].as_mut()?;
                let guard = if token.is_honest {
                    Guard::StampBelongsToCaller
                } else {
                    Guard::OneVoucherPerSlice
                };
                token.is_repeated = !self.guards.hold(guard);
            }
            VoucherAction::UntrustedDecide(at, content) => {
                self.write_untrusted(&mut next, at, content, true)?;
            }
            VoucherAction::UntrustedFollow(at, content) => {
                self.write_untrusted(&mut next, at, content, false)?;
            }
            VoucherAction::Decide(at) => {
                let term = last.term_of(at.unit);
                let token = last.tokens[term][at.position].filter(|token| token.is_honest)?;
                if self.scope.is_parallel[term] || self.chain(last, term).next()? == at.unit {
                    next.store(at, Content::Honest(token.time), true);
                }
            }
            VoucherAction::Fence(at) => {
                let term = last.term_of(at.unit);
                last.tokens[term][at.position]?;
                let slot = &mut next.slots[at.position][at.unit];
                slot.is_fenced |= self.scope.is_parallel[term] && slot.content.is_none();
            }
            VoucherAction::Resolve(at) => {
                next.store(at, self.resolution(last, at)?, false);
            }
            VoucherAction::NextTerm(removed) => self.begin_term(&mut next, removed),
            VoucherAction::Heal => self.heal(&mut next)?,
        }
        self.observe(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<VoucherModel>> {
        vec![
            Property::always(ONE_VALUE, |_, state: &VouchedLog| !state.has_read_changed),
            Property::always(AGREEMENT, Self::replicas_agree),
            Property::always(POSITION_IS_OWNED, Self::positions_are_owned),
            Property::always(NO_FUTURE_TIME, |_, state: &VouchedLog| {
                let mut stored = state.slots.iter().flatten().filter_map(|slot| slot.content);
                stored.all(|content| usize::from(content.time()) <= state.term)
            }),
        ]
    }
}

impl VoucherModel {
    fn chain(&self, state: &VouchedLog, term: usize) -> impl Iterator<Item = usize> + use<> {
        let removed = state.removed.filter(|_| term > 0);
        (0..self.scope.units).filter(move |&unit| Some(unit) != removed)
    }

    fn listed(
        &self,
        state: &VouchedLog,
        term: usize,
        position: usize,
    ) -> impl Iterator<Item = usize> {
        let is_healed = term > 0 && state.is_healed && position < state.start;
        self.chain(state, term).chain(is_healed.then_some(OUTSIDER))
    }

    /// True if `condition` is met, or `guard` is off.
    fn passes(&self, guard: Guard, condition: bool) -> bool {
        condition || !self.guards.hold(guard)
    }

    fn write_untrusted(
        &self,
        state: &mut VouchedLog,
        at: SlotAddress,
        content: Content,
        decides: bool,
    ) -> Option<()> {
        let guard = if content == Content::Junk {
            Guard::OnlyTrustedResolve
        } else {
            Guard::WriteNeedsVoucher
        };
        if !self.guards.hold(guard) {
            // A client that may resolve may also fence first, and so get past PAR-5.
            state.store(at, content, decides);
            return Some(());
        }
        let term = (0..TERMS).find(|&term| {
            state.tokens[term][at.position].is_some_and(|token| {
                self.covers(token, content) && self.admits(state, term, token, at.unit, decides)
            })
        })?;
        let is_stored = state.store(at, content, decides);
        if !is_stored {
            self.witness.saw(Event::VouchedWriteLost);
        }
        if !self.scope.is_parallel[term]
            && self.passes(Guard::NextVoucherNeedsStore, is_stored)
            && let Some(rank) = self.chain(state, term).position(|unit| unit == at.unit)
        {
            let token = state.tokens[term][at.position].as_mut()?;
            token.hops = token.hops.max(rank as u8 + 1);
        }
        Some(())
    }

    /// True if `token` gave the untrusted writer a voucher for `content`.
    fn covers(&self, token: VouchedToken, content: Content) -> bool {
        let has_digest = match content {
            Content::Second(_) if token.is_repeated => true,
            Content::Second(_) => {
                !token.is_honest && !self.guards.hold(Guard::VoucherCoversDigests)
            }
            Content::First(_) => !token.is_honest,
            Content::Junk | Content::Honest(_) => false,
        };
        has_digest && self.passes(Guard::VoucherCoversTime, content.time() == token.time)
    }

    /// True if `unit` accepts a voucher that stems from `token` of `term` for this kind of write.
    fn admits(
        &self,
        state: &VouchedLog,
        term: usize,
        token: VouchedToken,
        unit: usize,
        decides: bool,
    ) -> bool {
        let is_its_turn = match self.chain(state, term).position(|named| named == unit) {
            None => decides && !self.guards.hold(Guard::VoucherNamesUnits),
            Some(_) if self.scope.is_parallel[term] => {
                self.passes(Guard::ParallelVoucherDecides, decides)
            }
            Some(rank) => self.passes(Guard::VoucherStartsAtHead, rank <= usize::from(token.hops)),
        };
        is_its_turn && self.passes(Guard::VoucherInOwnTerm, state.term_of(unit) == term)
    }

    /// The writes that a trusted client may make (5.2, PAR-4, PAR-6).
    fn resolution(&self, state: &VouchedLog, at: SlotAddress) -> Option<Content> {
        let term = state.term_of(at.unit);
        let segment = state.segment(term, at.position);
        state.tokens[segment][at.position]?;
        let read = |unit| state.read(term, unit, at.position);
        let chain = || self.chain(state, term);
        if !self.scope.is_parallel[segment] {
            let before = chain().take_while(|&unit| unit != at.unit).last();
            return before.map_or(Some(Content::Junk), read);
        }
        // A resolver acts on the answers to its fences, whatever the units have stored since.
        if chain().all(|unit| state.slots[at.position][unit].is_fenced) {
            return Some(Content::Junk);
        }
        chain()
            .find_map(read)
            .or((segment < term).then_some(Content::Junk))
    }

    fn begin_term(&self, state: &mut VouchedLog, removed: Option<usize>) {
        state.term = 1;
        state.time = 1;
        state.removed = removed;
        for position in 0..POSITIONS {
            for unit in self.chain(state, 1).chain([OUTSIDER]) {
                let slot = &mut state.slots[position][unit];
                slot.is_fenced = false;
                if let Some(content) = slot.content {
                    state.start = position + 1;
                    state.time = state.time.max(content.time());
                }
            }
        }
        if state.start < state.counter {
            self.witness.saw(Event::VoucherOutlivedPosition);
        }
        state.counter = state.start;
    }

    fn heal(&self, state: &mut VouchedLog) -> Option<()> {
        for position in 0..state.start {
            let content = self.readable(state, state.term, position)?;
            state.store(
                SlotAddress {
                    unit: OUTSIDER,
                    position,
                },
                content,
                false,
            );
            if matches!(content, Content::First(_)) {
                self.witness.saw(Event::VouchedRecordHealed);
            }
        }
        state.is_healed = true;
        Some(())
    }

    /// The entry that a reader of `term` gets from the last unit (5.1, PAR-8).
    fn readable(&self, state: &VouchedLog, term: usize, position: usize) -> Option<Content> {
        let answers = || {
            self.listed(state, term, position)
                .map(|unit| state.read(term, unit, position))
        };
        let asks_all = self.scope.is_parallel[state.segment(term, position)];
        answers()
            .last()?
            .filter(|_| !asks_all || answers().all(|answer| answer.is_some()))
    }

    fn observe(&self, state: &mut VouchedLog) {
        for position in 0..POSITIONS {
            for term in 0..=state.term {
                if let Some(content) = self.readable(state, term, position) {
                    state.has_read_changed |=
                        *state.first_reads[position].get_or_insert(content) != content;
                }
            }
        }
    }

    /// The entries that the units of the newest layout hold at `position`.
    fn held(&self, state: &VouchedLog, position: usize) -> impl Iterator<Item = Content> {
        self.listed(state, state.term, position)
            .filter_map(move |unit| state.slots[position][unit].content)
    }

    fn replicas_agree(&self, state: &VouchedLog) -> bool {
        (0..POSITIONS).all(|position| {
            let mut held = self.held(state, position);
            held.next()
                .is_none_or(|first| held.all(|other| other == first))
        })
    }

    fn positions_are_owned(&self, state: &VouchedLog) -> bool {
        (0..POSITIONS).all(|position| {
            let token = state.tokens[state.segment(state.term, position)][position];
            token.filter(|token| token.is_honest).is_none_or(|token| {
                let allowed = [Content::Junk, Content::Honest(token.time)];
                self.held(state, position)
                    .all(|content| allowed.contains(&content))
            })
        })
    }
}
