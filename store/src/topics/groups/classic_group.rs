//! The coordinator's copy of a consumer group: its members, and the rebalance in progress. Pure.
//!
//! ```text
//! stable ──1──▶ preparing ──2──▶ completing ──3──▶ stable
//!   1 a member joins, leaves or times out
//!   2 all members have joined
//!   3 the leader has sent the assignments, and they are saved
//! ```
//! Source: Kafka's documentation, "Group membership"; KIP-345 for static members.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::Moment;
use milonga_wire::Position;

use crate::topics::catalog::{SavedGeneration, SavedMember};
use crate::topics::error::KafkaError;
use crate::topics::groups::group_state::GroupState;

/// Initial rebalance delay: time for more members to join an empty group.
pub const INITIAL_DELAY: Duration = Duration::from_millis(300);
/// Bounds of the session timeout, after which a member without a heartbeat is removed.
pub const SESSION_TIMEOUTS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_mins(30));

/// The outcome of a join that was not refused.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Admission {
    /// The client is a member, and waits for the generation.
    Member(String),
    /// The client must join again, with this id.
    Pending(String),
}

/// A new generation, as its members learn of it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct JoinAnswer {
    /// The generation id.
    pub generation: i32,
    /// The assignment protocol that was elected.
    pub protocol: String,
    /// The id of the member that computes the assignments; empty if none does.
    pub leader: String,
    /// The generation has its assignments already: a static member has restarted.
    pub is_assigned: bool,
    /// For the leader, all members with their metadata.
    pub members: Vec<(String, Option<String>, Bytes)>,
}

#[derive(Clone, Debug)]
struct Member {
    saved: SavedMember,
    /// The client waits for an answer, and cannot send heartbeats.
    is_waiting: bool,
    heartbeat_at: Moment,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Phase {
    Stable,
    Preparing {
        until: Moment,
        /// True if the group was empty. It then waits the whole time, for more members.
        is_first: bool,
    },
    Completing {
        /// A leader that has not sent the assignments by then is removed.
        until: Moment,
    },
}

/// A group of the classic protocol at its coordinator.
#[derive(Clone, Debug)]
pub struct ClassicGroup {
    generation: i32,
    protocol_type: String,
    protocol: String,
    leader: Option<String>,
    members: BTreeMap<String, Member>,
    /// Pending members: ids that were assigned and not used yet.
    pending: BTreeMap<String, Moment>,
    phase: Phase,
    /// Old and new id of the last static member that restarted, not saved yet.
    renamed: Option<(String, String)>,
    /// The group became empty, which is not saved yet.
    is_unsaved: bool,
    /// The [`SavedGeneration::origin`] of all its generations.
    origin: Option<Position>,
    /// The members of the saved generation that have left.
    departed: Vec<String>,
}

impl ClassicGroup {
    /// The group as its last coordinator saved it. Members get a full session timeout. They
    /// rebalance if their assignments were not saved, or not made by a leader.
    pub fn restored(saved: SavedGeneration, now: Moment) -> Self {
        let must_rebalance =
            saved.is_abridged || (saved.leader.is_none() && !saved.members.is_empty());
        let members = saved.members.into_iter().map(|saved| {
            let id = saved.id.clone();
            let is_waiting = false;
            let heartbeat_at = now;
            (
                id,
                Member {
                    saved,
                    is_waiting,
                    heartbeat_at,
                },
            )
        });

        let mut group = Self {
            generation: saved.number,
            protocol_type: saved.protocol_type,
            protocol: saved.protocol,
            leader: saved.leader,
            members: members.collect(),
            pending: BTreeMap::new(),
            phase: Phase::Stable,
            renamed: None,
            is_unsaved: false,
            origin: saved.origin,
            departed: vec![],
        };

        if must_rebalance {
            group.begin_rebalance(now, None, false);
        }
        group
    }

    /// The generation to save, with the assignments in `assigned`. Other members get none.
    fn saved(&self, mut assigned: BTreeMap<String, Bytes>) -> SavedGeneration {
        let members = self.members.iter().map(|(id, member)| SavedMember {
            assignment: assigned.remove(id).unwrap_or_default(),
            ..member.saved.clone()
        });
        SavedGeneration {
            number: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            members: members.collect(),
            is_abridged: false,
            origin: self.origin,
        }
    }

    /// The state that tools show.
    pub fn state(&self) -> GroupState {
        match self.phase {
            Phase::Stable if self.members.is_empty() => GroupState::Empty,
            Phase::Stable => GroupState::Stable,
            Phase::Preparing { .. } => GroupState::PreparingRebalance,
            Phase::Completing { .. } => GroupState::CompletingRebalance,
        }
    }

    /// The protocol type, and the protocol of the newest generation.
    pub fn protocol(&self) -> (String, String) {
        (self.protocol_type.clone(), self.protocol.clone())
    }

    /// Changes whenever clients may get an answer that they wait for.
    pub fn progress(&self) -> (i32, GroupState) {
        (self.generation, self.state())
    }

    /// Adds a member, or updates its metadata and the protocol type. `id` is for a client that has
    /// none; with `requires_id`, it must join again with it.
    ///
    /// # Errors
    /// [`KafkaError::InvalidSessionTimeout`], [`KafkaError::InconsistentProtocol`],
    /// [`KafkaError::FencedInstance`] or [`KafkaError::UnknownMember`].
    pub fn join(
        &mut self,
        now: Moment,
        (mut joins, protocol_type): (SavedMember, String),
        id: String,
        requires_id: bool,
    ) -> Result<Admission, KafkaError> {
        check_session(&joins)?;

        let named = self.static_member(joins.instance.as_deref());
        let mut replaced = None;
        match (joins.id.is_empty(), named) {
            (true, None) if requires_id && joins.instance.is_none() => {
                self.check_protocols(&joins, &protocol_type, &id)?;
                self.pending.insert(id.clone(), now.plus(joins.session()));
                return Ok(Admission::Pending(id));
            }
            (true, named) => (joins.id, replaced) = (id, named),
            (false, Some(known)) if known != joins.id => {
                return Err(KafkaError::FencedInstance);
            }
            (false, _) => {
                let is_known = self.members.contains_key(&joins.id)
                    || self.pending.remove(&joins.id).is_some();
                if !is_known {
                    return Err(KafkaError::UnknownMember);
                }
            }
        }

        let id = joins.id.clone();
        let place = replaced.as_ref().unwrap_or(&id);
        self.check_protocols(&joins, &protocol_type, place)?;

        let before = self.members.remove(place);
        let has_restarted = replaced.is_some();
        // A leader that rejoins triggers a rebalance, unless it merely restarted.
        let is_leader = self.is_leader(&id) && !has_restarted;
        if let Some(old) = replaced {
            if self.is_leader(&old) {
                self.leader = Some(id.clone());
            }
            self.renamed = Some((old, id.clone()));
        }

        let before = before.map(|before| before.saved);
        let is_changed = before.as_ref().is_none_or(|before| {
            // The rest of the metadata has the partitions that it owns, which a restart forgets.
            let is_same = has_restarted && before.subscriptions() == joins.subscriptions();
            !is_same && before.protocols != joins.protocols
        });
        let is_first = self.members.is_empty() && before.is_none();

        self.protocol_type = protocol_type;
        // The oldest version of the request has no such timeout.
        if joins.rebalance_ms == 0 {
            joins.rebalance_ms = joins.session_ms;
        }
        joins.assignment = before.map_or_default(|before| before.assignment);
        let member = Member {
            saved: joins,
            is_waiting: true,
            heartbeat_at: now,
        };
        self.members.insert(id.clone(), member);

        let begins = match self.phase {
            Phase::Preparing { .. } => false,
            // The leader assigns partitions to the members that it knows.
            Phase::Completing { .. } => is_changed || has_restarted,
            Phase::Stable => is_changed || is_leader,
        };
        if begins {
            self.begin_rebalance(now, Some(&id), is_first);
        }
        self.tick(now);
        Ok(Admission::Member(id))
    }

    fn is_leader(&self, id: &str) -> bool {
        self.leader.as_deref() == Some(id)
    }

    /// The id of the member with this `group.instance.id`.
    fn static_member(&self, instance: Option<&str>) -> Option<String> {
        let instance = instance?;
        let found = self
            .members
            .iter()
            .find(|(_, member)| member.saved.instance.as_deref() == Some(instance));
        found.map(|(id, _)| id.clone())
    }

    /// All members need one protocol in common.
    fn check_protocols(
        &self,
        joins: &SavedMember,
        protocol_type: &str,
        place: &str,
    ) -> Result<(), KafkaError> {
        let others = || {
            let members = self.members.iter().filter(|(id, _)| *id != place);
            members.map(|(_, member)| &member.saved)
        };
        let has_common = joins
            .protocols
            .iter()
            .any(|(name, _)| others().all(|other| other.knows(name)));
        let is_same_type = others().next().is_none() || self.protocol_type == protocol_type;
        (has_common && is_same_type && !protocol_type.is_empty())
            .then_some(())
            .ok_or(KafkaError::InconsistentProtocol)
    }

    /// Begins a rebalance, for which all members but `joined` must rejoin.
    fn begin_rebalance(&mut self, now: Moment, joined: Option<&String>, is_first: bool) {
        for (id, member) in &mut self.members {
            if member.is_waiting {
                member.heartbeat_at = now;
            }
            member.is_waiting = Some(id) == joined;
        }

        let time = if is_first {
            INITIAL_DELAY
        } else {
            self.rebalance_timeout()
        };
        self.phase = Phase::Preparing {
            until: now.plus(time),
            is_first,
        };
    }

    /// The time for each phase of a rebalance: the longest that a member has asked for.
    fn rebalance_timeout(&self) -> Duration {
        let longest_ms = self
            .members
            .values()
            .map(|member| member.saved.rebalance_ms)
            .max();
        Duration::from_millis(longest_ms.unwrap_or_default().into())
    }

    /// Handles timeouts: removes expired members, and completes the join phase.
    pub fn tick(&mut self, now: Moment) {
        self.pending.retain(|_, until| *until > now);
        let is_expired = |member: &Member| !member.is_waiting && now >= member.expires();
        if self.members.values().any(is_expired) {
            self.members.retain(|_, member| !is_expired(member));
            self.continue_without(now);
        }

        if matches!(self.phase, Phase::Completing { until } if now >= until) {
            if let Some(leader) = &self.leader {
                self.members.remove(leader);
            }
            self.continue_without(now);
        }

        let Phase::Preparing { until, is_first } = self.phase else {
            return;
        };
        let is_over = now >= until;
        let is_complete = self.members.values().all(|member| member.is_waiting);
        if is_over || (is_complete && !is_first) {
            self.end_join_phase(now);
        }
    }

    /// Removes the members that have not joined. Static ones stay until their sessions end.
    fn end_join_phase(&mut self, now: Moment) {
        self.members
            .retain(|_, member| member.is_waiting || member.saved.instance.is_some());
        if self.members.is_empty() || self.members.values().any(|member| member.is_waiting) {
            self.complete_join(now);
        } else {
            // No member could lead.
            self.begin_rebalance(now, None, false);
        }
    }

    /// Rebalances after a member was removed.
    fn continue_without(&mut self, now: Moment) {
        if self.members.is_empty() {
            self.complete_join(now);
        } else if !matches!(self.phase, Phase::Preparing { .. }) {
            self.begin_rebalance(now, None, false);
        }
    }

    /// Makes a generation of the present members.
    fn complete_join(&mut self, now: Moment) {
        self.generation += 1;
        self.protocol = self.elect_protocol();
        let mut joined = self.members.iter().filter(|(_, member)| member.is_waiting);
        if !joined.clone().any(|(id, _)| self.is_leader(id)) {
            self.leader = joined.next().map(|(id, _)| id.clone());
        }

        self.is_unsaved = self.members.is_empty();
        self.phase = if self.is_unsaved {
            Phase::Stable
        } else {
            Phase::Completing {
                until: now.plus(self.rebalance_timeout()),
            }
        };

        for member in self.members.values_mut().filter(|it| it.is_waiting) {
            (member.is_waiting, member.heartbeat_at) = (false, now);
        }
    }

    /// The protocol that all members know and most prefer.
    fn elect_protocol(&self) -> String {
        let members = || self.members.values().map(|member| &member.saved);
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for member in members() {
            let mut names = member.protocols.iter().map(|(name, _)| name.as_str());
            if let Some(preferred) = names.find(|name| members().all(|other| other.knows(name))) {
                *votes.entry(preferred).or_default() += 1;
            }
        }
        let elected = votes.into_iter().max_by_key(|(_, votes)| *votes);
        elected.map_or_else(String::new, |(name, _)| name.to_owned())
    }

    /// The answer to a client that has joined; `None` while the generation is being formed.
    pub fn generation_of(&mut self, id: &str) -> Option<Result<JoinAnswer, KafkaError>> {
        let Some(member) = self.members.get_mut(id) else {
            return Some(Err(KafkaError::UnknownMember));
        };
        if matches!(self.phase, Phase::Preparing { .. }) {
            // Another generation may have begun before this client got its answer.
            member.is_waiting = true;
            return None;
        }

        member.is_waiting = false;
        let members =
            self.members
                .values()
                .filter(|_| self.is_leader(id))
                .map(|Member { saved, .. }| {
                    let metadata = saved.metadata(&self.protocol);
                    (saved.id.clone(), saved.instance.clone(), metadata)
                });
        Some(Ok(JoinAnswer {
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone().unwrap_or_default(),
            is_assigned: self.phase == Phase::Stable,
            members: members.collect(),
        }))
    }

    /// Takes the assignments of the leader, or another member's request for its own. Returns the
    /// generation with the assignments, which count once it is saved.
    ///
    /// # Errors
    /// Those of [`Self::heartbeat`].
    pub fn sync(
        &mut self,
        now: Moment,
        (id, generation): (&str, i32),
        assignments: Vec<(String, Bytes)>,
    ) -> Result<Option<SavedGeneration>, KafkaError> {
        self.heartbeat(now, (id, generation))?;
        if self.phase == Phase::Stable {
            return Ok(None);
        }

        if self.is_leader(id) {
            return Ok(Some(self.saved(assignments.into_iter().collect())));
        }
        if let Some(member) = self.members.get_mut(id) {
            member.is_waiting = true;
        }
        Ok(None)
    }

    /// Activates the assignments of a saved generation, if it is still the newest.
    pub fn stabilize(&mut self, now: Moment, saved: SavedGeneration) {
        if self.generation == saved.number && matches!(self.phase, Phase::Completing { .. }) {
            let before = std::mem::replace(self, Self::restored(saved, now));
            self.pending = before.pending;
            // Rebalances must not keep an absent static member alive.
            for (id, member) in &mut self.members {
                if let Some(old) = before.members.get(id)
                    && !old.is_waiting
                    && before.leader.as_ref() != Some(id)
                {
                    member.heartbeat_at = old.heartbeat_at;
                }
            }
        }
    }

    /// The assignment of a member; `None` until the leader has sent it.
    pub fn assignment(&self, id: &str, generation: i32) -> Option<Result<Bytes, KafkaError>> {
        let member = self.members.get(id);
        match self.phase {
            _ if generation != self.generation => Some(Err(KafkaError::RebalanceInProgress)),
            Phase::Preparing { .. } => Some(Err(KafkaError::RebalanceInProgress)),
            Phase::Completing { .. } if member.is_some() => None,
            Phase::Stable | Phase::Completing { .. } => {
                let assignment = member.map(|member| member.saved.assignment.clone());
                Some(assignment.ok_or(KafkaError::UnknownMember))
            }
        }
    }

    /// Records a member's heartbeat. Fails during a rebalance, so that the member rejoins.
    ///
    /// # Errors
    /// [`KafkaError::RebalanceInProgress`], and those of [`Self::check_member`].
    pub fn heartbeat(
        &mut self,
        now: Moment,
        (id, generation): (&str, i32),
    ) -> Result<(), KafkaError> {
        self.check_member((id, generation), None)?;
        if let Some(member) = self.members.get_mut(id) {
            member.heartbeat_at = now;
        }
        match self.phase {
            Phase::Preparing { .. } => Err(KafkaError::RebalanceInProgress),
            Phase::Stable | Phase::Completing { .. } => Ok(()),
        }
    }

    /// Checks that a request comes from a member of the newest generation. `instance` is its
    /// `group.instance.id`: another member may have fenced it.
    ///
    /// # Errors
    /// [`KafkaError::FencedInstance`], [`KafkaError::UnknownMember`] or
    /// [`KafkaError::IllegalGeneration`].
    pub fn check_member(
        &self,
        (id, generation): (&str, i32),
        instance: Option<&str>,
    ) -> Result<(), KafkaError> {
        if self
            .static_member(instance)
            .is_some_and(|other| other != id)
        {
            return Err(KafkaError::FencedInstance);
        }
        if !self.members.contains_key(id) {
            return Err(KafkaError::UnknownMember);
        }
        if generation != self.generation {
            return Err(KafkaError::IllegalGeneration);
        }
        Ok(())
    }

    /// Removes a member. Admin tools name a static one by its `instance` alone.
    ///
    /// # Errors
    /// [`KafkaError::FencedInstance`] or [`KafkaError::UnknownMember`].
    pub fn leave(
        &mut self,
        now: Moment,
        id: &str,
        instance: Option<&str>,
    ) -> Result<(), KafkaError> {
        let named = self.static_member(instance);
        let id = match &named {
            Some(named) if !id.is_empty() && named != id => return Err(KafkaError::FencedInstance),
            Some(named) => named,
            None => id,
        };

        if self.pending.remove(id).is_none() {
            let member = self.members.remove(id).ok_or(KafkaError::UnknownMember)?;
            if !member.saved.assignment.is_empty() {
                self.departed.push(member.saved.id);
            }
            self.continue_without(now);
            self.tick(now);
        }
        Ok(())
    }

    /// The generation without members that has yet to be saved.
    pub fn take_unsaved(&mut self) -> Option<SavedGeneration> {
        std::mem::take(&mut self.is_unsaved).then(|| self.saved(BTreeMap::new()))
    }

    /// The members that have left, and that the log may still have.
    pub fn take_departed(&mut self) -> Vec<String> {
        std::mem::take(&mut self.departed)
    }

    /// The old and the new id of a static member that has restarted.
    pub fn take_renamed(&mut self) -> Option<(String, String)> {
        self.renamed.take()
    }

    /// Puts back a generation that could not be saved.
    pub fn keep_unsaved(&mut self, generation: i32) {
        self.is_unsaved |= self.generation == generation;
    }

    /// True if its coordinator need not remember it.
    pub fn is_idle(&self) -> bool {
        self.members.is_empty() && self.pending.is_empty() && !self.is_unsaved
    }

    /// The next time at which [`ClassicGroup::tick`] may have something to do.
    pub fn deadline(&self) -> Option<Moment> {
        let members = self.members.values().filter(|member| !member.is_waiting);
        let expires = members.map(Member::expires).min();
        match self.phase {
            Phase::Preparing { until, .. } | Phase::Completing { until } => {
                Some(expires.map_or(until, |at| at.min(until)))
            }
            Phase::Stable => expires,
        }
    }

    /// The present members, for tools.
    pub fn describe(&self) -> SavedGeneration {
        let assigned = self
            .members
            .iter()
            .map(|(id, member)| (id.clone(), member.saved.assignment.clone()));
        self.saved(assigned.collect())
    }
}

/// Checks the session timeout that a member asks for.
pub(crate) fn check_session(joins: &SavedMember) -> Result<(), KafkaError> {
    let is_valid = (SESSION_TIMEOUTS.0..=SESSION_TIMEOUTS.1).contains(&joins.session());
    is_valid
        .then_some(())
        .ok_or(KafkaError::InvalidSessionTimeout)
}

impl Member {
    fn expires(&self) -> Moment {
        self.heartbeat_at.plus(self.saved.session())
    }
}

#[cfg(test)]
mod tests;
