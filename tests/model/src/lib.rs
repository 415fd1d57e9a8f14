//! The protocol of the log for a model checker, which explores every order of steps within bounds.
//!
//! It covers tokens, writes down a chain, completions, fills, seals, restarted units, layout
//! changes by competing proposers, the bootstrap of the sequencer, stale tokens, restores, spares
//! that join, receive copies and are listed, and units that return with their entries.
//!
//! It also covers the other kind of writes: appends that reach all units of their chain at
//! once (`parallel.rs`), and the change from one kind to the other.
//!
//! Coarser models cover what takes too many terms or servers for this one: [`membership`] has
//! liveness, [`rollback`] has layout servers that forget, [`collection`] has trims of single
//! streams, [`replay`] has objects and mirrors under such trims, [`vouchers`] has untrusted
//! writers, [`histories`] has machines that go on from old directories, [`trust`] has
//! replacements of the authority, [`archive`] has records whose only copy is in a store, and
//! [`returns`] has units that come back in one term.
//!
//! The model shares no code with the services, so its results are only as good as the likeness. It
//! leaves out Paxos (a layout is decided in one step), more than one chain, leases, and
//! the encoding of messages.
//!
//! - With every guard in force, every property of [`property`] holds in every scope, except in
//!   those that show the limits of the protocol.
//! - Without any one of the tested guards, some property fails within a few steps.
//!
//! Source: CORFU (NSDI '12); van Renesse and Schneider, *Chain Replication* (OSDI '04).

pub mod action;
mod append;
pub mod archive;
mod change;
pub mod client;
pub mod collection;
mod copying;
pub mod entry;
mod fault;
mod fencing;
pub mod guard;
pub mod histories;
pub mod layout;
pub mod membership;
mod parallel;
pub mod property;
mod reading;
pub mod replay;
mod replicas;
mod resolvable;
mod resolving;
mod resuming;
pub mod returns;
mod rewinding;
pub mod rollback;
pub mod rules;
pub mod scope;
pub mod sequencer;
pub mod snapshots;
pub mod state;
pub mod traffic;
pub mod trust;
pub mod unit;
pub mod vouchers;
pub mod wide;
pub mod witness;

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Model, Property};

use action::Action;
use guard::Guards;
use rules::Rules;
use scope::Scope;
use state::State;
use witness::Witness;

/// The bounds of one of the models.
pub trait Explorable: Clone {
    /// The model that they bound.
    type Model: Model<
            State: Clone + Debug + Hash + PartialEq + Send + Sync,
            Action: Clone + Debug + PartialEq,
        > + Send
        + Sync
        + 'static;

    /// The protocol with `guards` within these bounds, which reports its events to `witness`.
    fn model(self, guards: Guards, witness: Witness) -> Self::Model;
}

impl Explorable for Scope {
    type Model = Milonga;

    fn model(self, guards: Guards, witness: Witness) -> Milonga {
        Milonga {
            scope: self,
            guards,
            witness,
        }
    }
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct Milonga {
    /// The bounds.
    pub scope: Scope,
    /// The rules in force.
    pub guards: Guards,
    /// Events of the exploration.
    pub witness: Witness,
}

impl Milonga {
    /// The protocol with `guards`, within `scope`.
    pub fn new(scope: Scope, guards: Guards) -> Milonga {
        Milonga {
            scope,
            guards,
            witness: Witness::default(),
        }
    }

    /// The context of a step.
    pub(crate) fn rules(&self) -> Rules<'_> {
        Rules {
            scope: &self.scope,
            guards: self.guards,
            witness: &self.witness,
        }
    }
}

impl Model for Milonga {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::first(&self.scope)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        state.actions(&self.rules(), actions);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        next.step(&self.rules(), action)?;
        next.observe(&self.rules());
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Milonga>> {
        property::all()
    }
}
