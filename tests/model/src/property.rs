//! Properties that must hold in every state.
//!
//! - M1 An acknowledged entry stays at its position: readers of all terms get it, and units that
//!   the newest layout lists for the position hold nothing else.
//! - M2 No two different values are ever read at one position.
//! - M3 An append writes at most one entry, however often and in however many terms it is retried.
//! - M4 A confirmed `end()` is above every append acknowledged before it.
//! - M5 No reader learns that an acknowledged position is unwritten.
//! - M6 Of two entries of a stream, the later one names the earlier one, or says unknown.
//! - M7 No client ever finds a chain that disagrees with its head.
//! - M8 The units listed for a position, and rewound ones, never hold two different entries there.
//! - M9 At least one unit listed for an acknowledged position holds it.
//! - M10 The newest term can resolve every issued position whose units all answer. Checked for
//!   parallel writes.
//! - M11 When a record is acknowledged, at least `min-replicas` listed units hold it.
//! - M12 A resume sends every record of its input that is not in the log.
//! - M13 If all units answer, the caretaker reaches a layout that takes appends and has `min-
//!   replicas` units in every chain, without the timer or an operator.
//! - M14 With the timer, it reaches full replication.
//! - M15 After a change, the units that answered during it suffice to take appends again.
//! - M16 No two different layouts are decided for one term.
//! - M17 A record that one of its streams keeps is on some unit, and no unit calls it trimmed.
//! - M18 A resume says "appended" or "not appended" only if that is so.
//! - M19 A read of a stream returns all its records in the range, or says "trimmed". A deleted
//!   stream may seem to end early.
//! - M20 It says "trimmed" only if that stream was trimmed within the range.
//! - M21 A read gets no record that was dead by the trims that had returned when it began.
//! - M22 A new process can load every object, whichever of them were trimmed to a snapshot.
//! - M23 The same holds on a mirror or backup that calls itself consistent. Its trim points explain
//!   all its tombstones, and none lies above its end.
//! - M24 A wide transaction has one outcome, for its writer and in all its groups.
//! - M25 No listed unit holds another's record at a position that an honest writer was issued.
//! - M26 No stored time exceeds the sequencer's clock.
//! - M27 The cluster follows no layout of another history, and no layout server joins two.
//! - M28 No machine gets a new unit beside its own copy.
//! - M29 The newest trust record accepts the key that each member shows.
//! - M30 So does the record of each other member, however old that is.
//! - M31 Once a replacement has ended, no removed machine has the key of the current authority.
//!
//! M4 and M5 are about answers that were confirmed after a unit or a sequencer gave them. Terms
//! only rise, so an answer confirmed in its term was given while that term was the newest. The
//! properties check the newest term and need no step for the confirmation.
//!
//! Source: CORFU (NSDI '12), "Interface and guarantees"; Tango (SOSP '13), "Streams".

use stateright::Property;

use crate::Milonga;
use crate::entry::{Bits, Entry, Position, Term, Value};
use crate::guard::Guard;
use crate::sequencer::Phase;
use crate::state::{State, in_stream};
use crate::unit::Reading;

/// M1.
pub const ACKNOWLEDGED_STAYS: &str = "M1 acknowledged stays";
/// M2.
pub const ONE_VALUE: &str = "M2 one value per position";
/// M3.
pub const ONE_ENTRY: &str = "M3 one entry per append";
/// M4.
pub const END_ABOVE: &str = "M4 end above acknowledged";
/// M5.
pub const ABSENCE: &str = "M5 no absence of acknowledged";
/// M6.
pub const EXPECTED: &str = "M6 backpointers miss nothing";
/// M7.
pub const NO_DIVERGENCE: &str = "M7 chains follow their head";
/// M8.
pub const AGREEMENT: &str = "M8 listed units agree";
/// M9.
pub const HELD: &str = "M9 acknowledged is held";
/// M10.
pub const RESOLVABLE: &str = "M10 positions can be resolved";
/// M11.
pub const ENOUGH_COPIES: &str = "M11 acknowledged with enough copies";
/// M12.
pub const NOTHING_SKIPPED: &str = "M12 a resume skips nothing";
/// M13.
pub const APPENDS_CONTINUE: &str = "M13 appends continue";
/// M14.
pub const FULLY_REPLICATED: &str = "M14 full replication returns";
/// M15.
pub const NO_OUTAGE: &str = "M15 no change causes an outage";
/// M16.
pub const ONE_LAYOUT: &str = "M16 one layout per term";
/// M17.
pub const LIVE_STAYS: &str = "M17 live records stay";
/// M18.
pub const OUTCOME_IS_TRUE: &str = "M18 outcomes are true";
/// M19.
pub const NO_SILENT_GAP: &str = "M19 no silent gap";
/// M20.
pub const NO_FALSE_TRIM: &str = "M20 no false trim";
/// M21.
pub const TRIM_IS_FINAL: &str = "M21 a trim is final";
/// M22.
pub const OBJECTS_LOAD: &str = "M22 objects can be loaded";
/// M23.
pub const COPY_IS_USABLE: &str = "M23 a consistent copy is usable";
/// M24.
pub const ONE_OUTCOME: &str = "M24 one outcome";
/// M25.
pub const POSITION_IS_OWNED: &str = "M25 a position belongs to its writer";
/// M26.
pub const NO_FUTURE_TIME: &str = "M26 no time from the future";
/// M27.
pub const ONE_HISTORY: &str = "M27 one history";
/// M28.
pub const ONE_COPY: &str = "M28 one copy on a machine";
/// M29.
pub const MEMBER_ACCEPTED: &str = "M29 the record accepts each member";
/// M30.
pub const MEMBERS_ACCEPT_EACH_OTHER: &str = "M30 members accept each other";
/// M31.
pub const REMOVED_HAS_NO_AUTHORITY: &str = "M31 no authority for a removed machine";
/// M32.
pub const TIERED_RECORD_HAS_COPY: &str = "M32 a tiered record has a copy";
/// M33.
pub const ARCHIVE_ANSWERS_TRULY: &str = "M33 the archive answers truly";
/// M34.
pub const RESTORED_COPY_KEEPS_CHUNKS: &str = "M34 a restored copy keeps its chunks";

/// The properties of the main model. The coarser models check the others.
pub fn all() -> Vec<Property<Milonga>> {
    vec![
        Property::always(ACKNOWLEDGED_STAYS, acknowledged_stays),
        Property::always(ONE_VALUE, |_, state: &State| !state.two_values),
        Property::always(ONE_ENTRY, |_, state: &State| one_entry(state)),
        Property::always(END_ABOVE, end_above),
        Property::always(ABSENCE, no_absence),
        Property::always(EXPECTED, expected),
        Property::always(NO_DIVERGENCE, |_, state: &State| !state.diverged),
        Property::always(AGREEMENT, |_, state: &State| agreement(state)),
        Property::always(HELD, |_, state: &State| held(state)),
        Property::always(RESOLVABLE, |model: &Milonga, state: &State| {
            state.traffic.is_empty() || state.can_resolve_all(&model.rules())
        }),
        Property::always(ENOUGH_COPIES, |_, state: &State| !state.too_few_copies),
        Property::always(NOTHING_SKIPPED, nothing_skipped),
    ]
}

/// Every acknowledged append, with the value that its position must hold.
fn acknowledged(state: &State) -> impl Iterator<Item = (Position, Value)> {
    state
        .acknowledged
        .iter()
        .enumerate()
        .filter_map(|(id, position)| position.map(|at| (at, Value::Record(id as u8))))
}

fn terms(state: &State) -> impl Iterator<Item = Term> {
    0..state.layouts.len() as Term
}

fn acknowledged_stays(model: &Milonga, state: &State) -> bool {
    let rules = model.rules();
    acknowledged(state).all(|(position, value)| {
        let is_other = |entry: Entry| entry.value != value;
        let asked = terms(state).filter(|&term| state.believes_tail(&rules, term, position));
        let tails = asked.filter_map(|term| {
            let answer = state.tail_answer(term, position, model.guards);
            answer.entry()
        });
        let first = state.read[usize::from(position)];
        let held = state
            .newest()
            .chain(position)
            .iter()
            .filter_map(|unit| state.unit(unit).cell(position));
        !tails.chain(first).chain(held).any(is_other)
    })
}

fn one_entry(state: &State) -> bool {
    let read = || state.read.iter().flatten().map(|entry| entry.value);
    let records = read().filter(|&value| value != Value::Junk);
    records
        .clone()
        .all(|value| records.clone().filter(|&other| other == value).count() == 1)
}

fn end_above(model: &Milonga, state: &State) -> bool {
    let confirmed = model.guards.hold(Guard::EndConfirmed);
    terms(state).all(|term| {
        let sequencer = state.sequencers[usize::from(term)];
        let answers = sequencer.phase == Phase::Serving;
        let current = term == state.newest().term || !confirmed;
        !(answers && current)
            || acknowledged(state).all(|(position, _)| position < sequencer.counter)
    })
}

fn no_absence(model: &Milonga, state: &State) -> bool {
    let rules = model.rules();
    let confirmed = model.guards.hold(Guard::AbsenceConfirmed);
    terms(state).all(|term| {
        let current = term == state.newest().term || !confirmed;
        !current
            || acknowledged(state)
                .all(|(position, _)| state.answer(&rules, term, position) != Reading::Unwritten)
    })
}

fn expected(model: &Milonga, state: &State) -> bool {
    let read = state.read.iter().zip(0..);
    let stream = read
        .filter_map(|(entry, position)| entry.map(|entry| (position, entry)))
        .filter(|&(_, entry)| in_stream(&model.scope, entry));
    let mut before = Bits::EMPTY;
    for (position, entry) in stream {
        if !entry.expect.is_none_or(|expect| expect.covers(before)) {
            return false;
        }
        before = before.with(position);
    }
    true
}

fn agreement(state: &State) -> bool {
    (0..state.read.len() as Position).all(|position| {
        // Any term may list a rewound unit for what it holds, until it is removed in turn.
        let layout = state.newest();
        let removed = layout.known.minus(layout.open.chain);
        let units = layout.chain(position).or(state.rewound.minus(removed));
        let mut held = units
            .iter()
            .filter_map(|unit| state.unit(unit).cell(position));
        let first = held.next();
        held.all(|entry| Some(entry) == first)
    })
}

fn held(state: &State) -> bool {
    acknowledged(state).all(|(position, value)| {
        state.newest().chain(position).iter().any(|unit| {
            let unit = state.unit(unit);
            let trimmed = position < unit.trim;
            trimmed
                || unit
                    .cell(position)
                    .is_some_and(|entry| entry.value == value)
        })
    })
}

fn nothing_skipped(model: &Milonga, state: &State) -> bool {
    let Some(latest) = state.input.last() else {
        return true;
    };
    let skipped = Bits::range(0, model.scope.input).minus(latest.records);
    skipped.iter().all(|record| {
        state
            .read
            .iter()
            .flatten()
            .any(|entry| entry.value == Value::Record(record))
    })
}
