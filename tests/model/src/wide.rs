//! A coarser model for one transaction over two groups of objects, whose home stream is trimmed
//! meanwhile (10.2, 10.3).
//!
//! The writer and one replica of each group take one step for each append or read, and may stop
//! after any. The model asks only whether they all come to the same outcome.

use stateright::{Model, Property};

use crate::Explorable;
use crate::guard::{Guard, Guards};
use crate::property::ONE_OUTCOME;
use crate::witness::{Event, Witness};

const GROUPS: usize = 2;
/// Clients are the replicas of the groups, by their numbers, and then the writer.
const WRITER: usize = GROUPS;

/// The only scope.
#[derive(Clone, Copy, Debug)]
pub struct WideScope;

/// The model: the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct WideModel {
    guards: Guards,
    witness: Witness,
}

/// The state of the world. An outcome is true for a commit.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct WideTransaction {
    /// The first vote in the home that is not trimmed.
    first_vote: Option<bool>,
    is_home_trimmed: bool,
    groups: [GroupStream; GROUPS],
    clients: [VoterStage; GROUPS + 1],
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct GroupStream {
    has_hold: bool,
    has_share: bool,
    /// The first share behind the hold. Replicas skip those before it.
    outcome: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
enum VoterStage {
    #[default]
    Waiting,
    Voted,
    FoundHomeTrimmed,
    Decided(bool),
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WideAction {
    /// The writer's hold reaches this group.
    Hold(usize),
    /// This client votes: the writer to commit, a replica to abort.
    Vote(usize),
    /// It reads the home, from the beginning of the transaction on.
    ReadVotes(usize),
    /// The replica of this group reads ahead from its hold.
    ReadShare(usize),
    /// A client writes the share of a group.
    Share(usize, usize),
    /// The home gets a snapshot, and is trimmed to its end.
    TrimHome,
}

impl Explorable for WideScope {
    type Model = WideModel;

    fn model(self, guards: Guards, witness: Witness) -> WideModel {
        WideModel { guards, witness }
    }
}

impl Model for WideModel {
    type State = WideTransaction;
    type Action = WideAction;

    fn init_states(&self) -> Vec<WideTransaction> {
        vec![WideTransaction::default()]
    }

    fn actions(&self, state: &WideTransaction, actions: &mut Vec<WideAction>) {
        use WideAction::{Hold, ReadShare, ReadVotes, Share, TrimHome, Vote};
        actions.extend((0..GROUPS).map(Hold));
        for (client, stage) in state.clients.into_iter().enumerate() {
            let is_at_hold = client != WRITER && state.groups[client].has_hold;
            let may_commit = state.groups.iter().all(|group| group.has_hold)
                || !self.guards.hold(Guard::HoldsPrecedeCommit);
            match stage {
                VoterStage::Waiting if is_at_hold => {
                    actions.extend([ReadShare(client), Vote(client)]);
                }
                // The writer of a snapshot of the home votes without a hold, too.
                VoterStage::Waiting if client != WRITER || may_commit => actions.push(Vote(client)),
                VoterStage::Voted => actions.push(ReadVotes(client)),
                VoterStage::FoundHomeTrimmed if is_at_hold => actions.push(ReadShare(client)),
                VoterStage::Decided(_) => {
                    actions.extend((0..GROUPS).map(|group| Share(client, group)));
                }
                VoterStage::Waiting | VoterStage::FoundHomeTrimmed => {}
            }
        }
        let needed = if self.guards.hold(Guard::SharesPrecedeTrim) {
            GROUPS
        } else {
            1
        };
        if state.groups[..needed].iter().all(|group| group.has_share) {
            actions.push(TrimHome);
        }
    }

    fn next_state(&self, last: &WideTransaction, action: WideAction) -> Option<WideTransaction> {
        let mut next = last.clone();
        match action {
            WideAction::Hold(group) => next.groups[group].has_hold = true,
            WideAction::Vote(client) => {
                next.first_vote.get_or_insert(client == WRITER);
                next.clients[client] = VoterStage::Voted;
            }
            WideAction::ReadVotes(client) => {
                next.clients[client] = self.read_votes(last, client)?;
            }
            WideAction::ReadShare(group) => {
                let outcome = match last.groups[group].outcome {
                    None if last.clients[group] == VoterStage::FoundHomeTrimmed => {
                        self.witness.saw(Event::LateHoldAborted);
                        false
                    }
                    outcome => outcome?,
                };
                next.clients[group] = VoterStage::Decided(outcome);
            }
            WideAction::Share(client, group) => {
                let group = &mut next.groups[group];
                group.has_share = true;
                if group.has_hold {
                    group
                        .outcome
                        .get_or_insert(last.clients[client] == VoterStage::Decided(true));
                }
            }
            WideAction::TrimHome => {
                next.is_home_trimmed = true;
                next.first_vote = None;
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<WideModel>> {
        vec![Property::always(
            ONE_OUTCOME,
            |_, state: &WideTransaction| {
                let has = |outcome| state.clients.contains(&VoterStage::Decided(outcome));
                !has(true) || !has(false) && state.groups.iter().all(|group| group.has_hold)
            },
        )]
    }
}

impl WideModel {
    fn read_votes(&self, state: &WideTransaction, client: usize) -> Option<VoterStage> {
        if !state.is_home_trimmed || !self.guards.hold(Guard::VotesNeedBegin) {
            state.first_vote.map(VoterStage::Decided)
        } else if client == WRITER || self.guards.hold(Guard::ShareIsSoughtAgain) {
            Some(VoterStage::FoundHomeTrimmed)
        } else {
            Some(VoterStage::Decided(false))
        }
    }
}
