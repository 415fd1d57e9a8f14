//! A coarser model of the trust record: machines replace their authority and their own keys, while
//! an admin gives up waiting, drops former authorities, and removes a machine.
//!
//! Each step changes either the record or one directory. All of a machine's state is durable, so a
//! crash is the same as taking no further step, and a report may be decided long after it was sent.
//! Authorities are numbered in their order, and a machine's key has the number of the authority
//! for which it was made.

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::Bits;
use crate::guard::{Guard, Guards};
use crate::property::{MEMBER_ACCEPTED, MEMBERS_ACCEPT_EACH_OTHER, REMOVED_HAS_NO_AUTHORITY};
use crate::witness::{Event, Witness};

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct TrustScope {
    /// Machines at the start. The last one may be removed.
    pub machines: u8,
    /// Authorities after the first.
    pub replacements: u8,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct TrustModel {
    scope: TrustScope,
    guards: Guards,
    witness: Witness,
}

/// The newest record, and all machines, removed or not.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct TrustState {
    record: Record,
    machines: Vec<Machine>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Record {
    /// The oldest authority that it lists.
    first: u8,
    /// The oldest authority that is not retired.
    first_trusted: u8,
    current: u8,
    is_due: bool,
    /// None for a machine that was removed.
    pins: Vec<Option<Pin>>,
    former_keys: Vec<Bits>,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Pin {
    key: u8,
    authority: u8,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Machine {
    /// The record that it applies.
    view: Record,
    /// The newest authority whose key it holds.
    held: u8,
    /// Its key, and the authority that it issues with. All that it lists up to that certify it.
    shown: Pin,
    next_key: Option<u8>,
    /// A report on its way.
    report: Option<Pin>,
    /// A request for keys, with the machine that has allowed it and the authority of that time.
    granted: Option<(u8, u8)>,
}

/// One step. Numbers are those of machines.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TrustAction {
    /// `certs replace`.
    Request,
    /// `certs replace --now`.
    GiveUpWaiting,
    /// `certs drop-former`.
    DropFormer,
    /// `node remove`. The machine goes on as a thief would.
    Remove(u8),
    /// It makes the authority that is due.
    AddAuthority(u8),
    /// It applies the newest record to its directory.
    Learn(u8),
    /// The first asks the second for the authority's key, which checks its pin.
    AskForKey(u8, u8),
    /// The answer to that arrives.
    ReceiveKey(u8),
    /// It sends the pin that it wants.
    SendReport(u8),
    /// That report becomes a term.
    DecideReport(u8),
}

impl Explorable for TrustScope {
    type Model = TrustModel;

    fn model(self, guards: Guards, witness: Witness) -> TrustModel {
        TrustModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for TrustModel {
    type State = TrustState;
    type Action = TrustAction;

    fn init_states(&self) -> Vec<TrustState> {
        let count = self.scope.machines.into();
        let shown = Pin {
            key: 0,
            authority: 0,
        };
        let record = Record {
            first: 0,
            first_trusted: 0,
            current: 0,
            is_due: false,
            pins: vec![Some(shown); count],
            former_keys: vec![Bits::EMPTY; count],
        };
        let machine = Machine {
            view: record.clone(),
            held: 0,
            shown,
            next_key: None,
            report: None,
            granted: None,
        };
        let machines = vec![machine; count];
        vec![TrustState { record, machines }]
    }

    fn actions(&self, _: &TrustState, actions: &mut Vec<TrustAction>) {
        use TrustAction as Step;
        let count = self.scope.machines;
        actions.extend([Step::Request, Step::GiveUpWaiting, Step::DropFormer]);
        actions.push(Step::Remove(count - 1));
        for own in 0..count {
            actions.extend([Step::AddAuthority(own), Step::Learn(own)]);
            actions.extend([Step::SendReport(own), Step::DecideReport(own)]);
            let others = (0..count).filter(|other| *other != own);
            actions.extend(others.map(|other| Step::AskForKey(own, other)));
            actions.push(Step::ReceiveKey(own));
        }
    }

    fn next_state(&self, last: &TrustState, action: TrustAction) -> Option<TrustState> {
        let mut next = last.clone();
        let has_room = last.record.current < self.scope.replacements;
        match action {
            TrustAction::Request => next.record.is_due |= has_room,
            TrustAction::GiveUpWaiting => next.record.retire_former(),
            TrustAction::DropFormer => self.drop_former(&mut next)?,
            TrustAction::Remove(own) => {
                next.record.pins[usize::from(own)].take()?;
                next.record.former_keys[usize::from(own)] = Bits::EMPTY;
                next.record.is_due |= self.guards.hold(Guard::RemovalNeedsAuthority);
            }
            TrustAction::AddAuthority(own) if has_room => {
                self.add_authority(&mut next, own.into())?;
            }
            TrustAction::AddAuthority(_) => return None,
            TrustAction::Learn(own) => self.learn(&mut next, own.into()),
            TrustAction::AskForKey(own, giver) => self.ask_for_key(&mut next, own.into(), giver)?,
            TrustAction::ReceiveKey(own) => self.receive_key(&mut next, own.into())?,
            TrustAction::SendReport(own) => {
                let machine = &mut next.machines[usize::from(own)];
                let wanted = machine.wanted_pin();
                let is_due = machine.view.pins[usize::from(own)]? != wanted;
                machine.report = Some(is_due.then_some(wanted)?);
            }
            TrustAction::DecideReport(own) => {
                let pin = next.machines[usize::from(own)].report.take()?;
                self.decide_report(&mut next.record, own.into(), pin);
            }
        }
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<TrustModel>> {
        vec![
            Property::always(MEMBER_ACCEPTED, |_, state: &TrustState| {
                state.members().all(|it| state.record.accepts(it))
            }),
            Property::always(MEMBERS_ACCEPT_EACH_OTHER, |_, state: &TrustState| {
                let mut views = state.members().map(|(_, machine)| &machine.view);
                views.all(|view| state.members().all(|it| view.accepts(it)))
            }),
            Property::always(REMOVED_HAS_NO_AUTHORITY, |_, state: &TrustState| {
                let record = &state.record;
                let mut all = record.pins.iter().zip(&state.machines);
                record.is_replacing()
                    || all.all(|(pin, machine)| pin.is_some() || machine.held < record.current)
            }),
        ]
    }
}

impl TrustModel {
    fn add_authority(&self, state: &mut TrustState, own: usize) -> Option<()> {
        let (record, machine) = (&mut state.record, &mut state.machines[own]);
        let has_reported = machine.view.pins[own] == Some(machine.wanted_pin());
        let is_member = record.pins[own].is_some() || !self.guards.hold(Guard::MakerIsMember);
        if !(record.is_due && machine.view.is_due && has_reported && is_member) {
            return None;
        }

        record.is_due = false;
        record.current += 1;
        machine.held = record.current;
        Some(())
    }

    fn learn(&self, state: &mut TrustState, own: usize) {
        let machine = &mut state.machines[own];
        // A thief applies what suits it.
        if state.record.pins[own].is_none() {
            return;
        }
        machine.view = state.record.clone();

        let pinned = machine.view.pins[own].map(|pin| pin.key);
        if let Some(key) = machine.next_key.take_if(|key| Some(*key) == pinned) {
            machine.shown.key = key;
        }

        let current = machine.view.current;
        if machine.held == current && machine.shown.authority != current {
            machine.shown.authority = current;
            if self.guards.hold(Guard::KeyPinnedBeforeUse) {
                machine.next_key = Some(current);
            } else {
                machine.shown.key = current;
            }
        }
    }

    fn ask_for_key(&self, state: &mut TrustState, own: usize, giver: u8) -> Option<()> {
        state.record.pins[usize::from(giver)]?;
        let checked = if self.guards.hold(Guard::GiverReadsNewestRecord) {
            &state.record
        } else {
            &state.machines[usize::from(giver)].view
        };
        let is_pinned = checked.pins[own]?.key == state.machines[own].shown.key;

        let current = state.record.current;
        let machine = &mut state.machines[own];
        machine.granted = Some((is_pinned && machine.held < current).then_some((giver, current))?);
        Some(())
    }

    fn receive_key(&self, state: &mut TrustState, own: usize) -> Option<()> {
        let (giver, checked) = state.machines[own].granted.take()?;
        let key = state.machines[usize::from(giver)].held;
        if key == checked || !self.guards.hold(Guard::GivenKeyWasChecked) {
            let held = &mut state.machines[own].held;
            *held = key.max(*held);
        }
        Some(())
    }

    fn decide_report(&self, record: &mut Record, own: usize, pin: Pin) {
        let Some(earlier) = record.pins[own] else {
            return;
        };
        if pin.authority < record.first_trusted && !record.is_key_of(own, pin.key) {
            self.witness.saw(Event::ReportOvertaken);
            if self.guards.hold(Guard::NewKeyNeedsTrustedAuthority) {
                return;
            }
        }

        record.pins[own] = Some(pin);
        if earlier.key != pin.key && self.guards.hold(Guard::FormerKeyStays) {
            let former = &mut record.former_keys[own];
            *former = former.with(earlier.key).without(pin.key);
        }
        if !record.has_lagging() {
            record.retire_former();
        }
    }

    fn drop_former(&self, state: &mut TrustState) -> Option<()> {
        let is_confirmed = |(own, machine): (usize, &Machine)| {
            state.record.former_keys[own].is_empty()
                || machine.view.pins[own] == state.record.pins[own]
        };
        let are_confirmed = state.members().all(is_confirmed);
        if state.record.has_lagging()
            || !are_confirmed && self.guards.hold(Guard::DropNeedsConfirmedKeys)
        {
            return None;
        }

        let record = &mut state.record;
        (record.first, record.first_trusted) = (record.current, record.current);
        record.former_keys.fill(Bits::EMPTY);
        Some(())
    }
}

impl TrustState {
    fn members(&self) -> impl Iterator<Item = (usize, &Machine)> {
        let all = self.machines.iter().enumerate();
        all.filter(|(own, _)| self.record.pins[*own].is_some())
    }
}

impl Record {
    fn is_replacing(&self) -> bool {
        self.is_due || self.first_trusted < self.current
    }

    fn has_lagging(&self) -> bool {
        let mut pins = self.pins.iter().flatten();
        pins.any(|pin| pin.authority != self.current)
    }

    fn retire_former(&mut self) {
        if !self.is_due {
            self.first_trusted = self.current;
        }
    }

    fn is_key_of(&self, own: usize, key: u8) -> bool {
        self.pins[own].is_some_and(|pin| pin.key == key) || self.former_keys[own].contains(key)
    }

    /// The decision in a handshake.
    fn accepts(&self, (own, machine): (usize, &Machine)) -> bool {
        let mut certifiers = machine.view.first..=machine.shown.authority;
        certifiers.any(|it| (self.first_trusted..=self.current).contains(&it))
            || self.is_key_of(own, machine.shown.key)
    }
}

impl Machine {
    fn wanted_pin(&self) -> Pin {
        let may_change = self.shown.authority >= self.view.first_trusted;
        let key = self.next_key.filter(|_| may_change);
        Pin {
            key: key.unwrap_or(self.shown.key),
            ..self.shown
        }
    }
}
