//! An input of several records, whose append ends with an unknown outcome and is resumed (4.6).
//!
//! Each process sends one slice and never learns its outcome; its writes may arrive at any later
//! time. Readers resolve the positions one by one, so any subset of a slice may survive. The next
//! process knows the token of the first one, and finds the records of earlier resumes in the log.

use crate::action::Action;
use crate::entry::{Bits, Entry, Position, Value};
use crate::guard::Guard;
use crate::parallel::Fate;
use crate::rules::Rules;
use crate::sequencer::Phase;
use crate::state::{InputSlice, State};
use crate::unit::{Kind, Putting};
use crate::witness::Event;

impl State {
    /// Lists steps of the processes that append the input.
    pub(super) fn input_actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        if self.input.is_empty() {
            actions.extend((rules.scope.input > 0).then_some(Action::SendInput));
        } else if self.input.len() <= usize::from(rules.scope.resumes) {
            actions.push(Action::Resume);
        }
        actions.extend((0..self.input.len()).map(Action::WriteSlice));
    }

    pub(super) fn send_input(&mut self, rules: &Rules<'_>) -> Option<()> {
        self.send_slice(rules, Bits::range(0, rules.scope.input))
    }

    /// Acknowledges the records that are in the log, and sends the others again.
    pub(super) fn resume(&mut self, rules: &Rules<'_>) -> Option<()> {
        let mut absent = self.judge_first_slice(rules)?;
        if !rules.guards.hold(Guard::ResumeJudgesEachRecord) {
            absent = Bits::range(absent.first()?, rules.scope.input);
        }
        let resumed = self.find_resumed(rules)?;
        let prefix: Bits = absent.iter().take(resumed.len() as usize).collect();
        if resumed != prefix {
            rules.witness.saw(Event::ResumeSurvivedWithGap);
        }
        let is_numbered = rules.guards.hold(Guard::ResumedCarryNumbers);
        let missing = absent.minus(if is_numbered { resumed } else { prefix });
        self.send_slice(rules, missing)
    }

    /// The records of the first slice that are proved absent; `None` while an outcome is open.
    fn judge_first_slice(&mut self, rules: &Rules<'_>) -> Option<Bits> {
        let slice = self.input[0];
        let mut absent = Bits::EMPTY;
        for ((position, entry), record) in slice.entries().zip(slice.records.iter()) {
            // A resume may have put the same record at the same position, under another stamp.
            let is_original = self.read[usize::from(position)] == Some(entry);
            match self.fate(rules, slice.term, position, entry.value) {
                Fate::Appended if is_original => {
                    self.acknowledge_found(rules, position, record)?;
                    if !absent.is_empty() {
                        rules.witness.saw(Event::InputSurvivedWithGap);
                    }
                }
                Fate::Appended | Fate::Absent => absent = absent.with(record),
                Fate::Open => return None,
            }
        }
        Some(absent)
    }

    /// The records that earlier resumes appended; `None` until the log was read to its end.
    fn find_resumed(&mut self, rules: &Rules<'_>) -> Option<Bits> {
        let original = self.input[0];
        let mut resumed = Bits::EMPTY;
        for position in 0..self.confirmed_end()? {
            let entry = self.read[usize::from(position)]?;
            let is_original = original.entries().any(|sent| sent == (position, entry));
            if let Value::Record(record) = entry.value
                && !is_original
            {
                self.acknowledge_found(rules, position, record)?;
                resumed = resumed.with(record);
            }
        }
        Some(resumed)
    }

    fn confirmed_end(&self) -> Option<Position> {
        let sequencer = self.sequencers.last()?;
        (sequencer.phase == Phase::Serving).then_some(sequencer.counter)
    }

    /// Takes a token of the newest term for `records`, and sends them. A resume that misses
    /// nothing sends an empty slice.
    fn send_slice(&mut self, rules: &Rules<'_>, records: Bits) -> Option<()> {
        let term = self.newest().term;
        let first = self.confirmed_end()?;
        let end = first + records.len() as Position;
        if end > rules.scope.positions || !self.may_issue(rules, term) {
            return None;
        }
        self.sequencers[usize::from(term)].counter = end;
        let mut slice = InputSlice {
            term,
            first,
            records,
            next_unit: None,
        };
        if rules.scope.writes.are_parallel(term) {
            for (position, entry) in slice.entries() {
                let traffic = &mut self.traffic[usize::from(term)][usize::from(position)];
                traffic.slice = Bits::range(first, end);
                traffic.sent = Some(entry);
            }
        } else if !records.is_empty() {
            slice.next_unit = self.newest().open.chain.first();
        }
        self.input.push(slice);
        Some(())
    }

    /// 3.1, 4.2: the next unit of the chain stores all of a slice. Otherwise there is no step.
    pub(super) fn write_slice(&mut self, rules: &Rules<'_>, index: usize) -> Option<()> {
        let slice = self.input[index];
        let unit = slice.next_unit?;
        let chain = self.layout(slice.term).open.chain;
        let is_head = chain.first() == Some(unit);
        let kind = if is_head { Kind::Decide } else { Kind::Follow };
        let mut world = self.world(rules, slice.term);
        for (position, entry) in slice.entries() {
            let putting = world.put(unit, position, entry, kind);
            if !matches!(putting, Putting::Stored | Putting::Same) {
                return None;
            }
        }
        self.input[index].next_unit = chain.after(unit);
        Some(())
    }
}

impl InputSlice {
    /// Its entries, with their positions.
    fn entries(self) -> impl Iterator<Item = (Position, Entry)> {
        let entry = move |record| Entry {
            value: Value::Record(record),
            term: self.term,
            expect: Some(Bits::EMPTY),
        };
        (self.first..).zip(self.records.iter().map(entry))
    }
}
