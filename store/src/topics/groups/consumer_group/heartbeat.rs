//! The decisions of a coordinator: the effect of a heartbeat, and of removing members. Pure.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::assignors::{Assignor, Subscriber};
use super::patterns::PatternMatches;
use super::{
    AWAY, ClassicDetails, ConsumerGroup, ConsumerMember, GroupChange, JOINING, LEAVING,
    PartitionSet, SubscribedTopics, Subscription,
};
use crate::topics::error::KafkaError;
use crate::topics::names::TopicId;

/// Members of a group.
const MEMBERS_MAX: usize = 5_000;
/// Limit of [`ConsumerGroup::bytes`]. Every front end keeps the group in memory.
const GROUP_BYTES_MAX: usize = 32 << 20;
/// Different patterns in a group. Each is matched against all topics again and again.
const PATTERNS_MAX: usize = 64;

/// The heartbeat of a member. `None` stands for a value that has not changed.
#[derive(Clone, Debug, Default)]
pub struct Heartbeat {
    /// The id of the member.
    pub member: String,
    /// The last epoch that the member was told, or [`JOINING`], [`LEAVING`] or [`AWAY`].
    pub epoch: i32,
    /// The `group.instance.id` of a static member.
    pub instance: Option<String>,
    /// The member's `client.rack`.
    pub rack: Option<String>,
    /// The client id of the member.
    pub client: String,
    /// The address from which the member has connected.
    pub host: String,
    /// The member's time for giving up partitions.
    pub rebalance_ms: Option<u32>,
    /// The topics that the member subscribes to by name.
    pub names: Option<BTreeSet<String>>,
    /// The empty pattern ends a subscription by pattern.
    pub pattern: Option<String>,
    /// The assignor that the member asks for.
    pub assignor: Option<Assignor>,
    /// The partitions that the member consumes.
    pub owned: Option<PartitionSet>,
    /// Present if this stands for the join of a classic member.
    pub classic: Option<ClassicDetails>,
}

/// The coordinator's answer to a heartbeat.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HeartbeatAnswer {
    /// The member's epoch from now on.
    pub epoch: i32,
    /// `None` if the member knows it.
    pub assignment: Option<PartitionSet>,
}

/// The topics that exist.
pub struct KnownTopics<'a> {
    /// Returns the id and the number of partitions for a name.
    pub find: &'a dyn Fn(&str) -> Option<(TopicId, i32)>,
    /// Has the patterns of all members, and that of the heartbeat.
    pub matches: &'a PatternMatches,
}

impl ConsumerGroup {
    /// Decides about a heartbeat. The answer may be sent once the change is saved (KAFKA-36).
    ///
    /// # Errors
    /// [`KafkaError`] if the member is unknown or fenced, its instance id is taken or has changed,
    /// or the group would be too large.
    pub fn heartbeat(
        &self,
        beat: &Heartbeat,
        known: &KnownTopics<'_>,
    ) -> Result<(HeartbeatAnswer, Option<GroupChange>), KafkaError> {
        if matches!(beat.epoch, LEAVING | AWAY) {
            let answer = HeartbeatAnswer {
                epoch: beat.epoch,
                assignment: None,
            };
            return Ok((answer, self.leave(beat)?));
        }
        // Most heartbeats change nothing, and copy only their member.
        self.advance(Cow::Borrowed(self), beat, known)
    }

    /// Applies the heartbeat of a member that stays to `next`. The change leads from this group to
    /// the result.
    pub(super) fn advance(
        &self,
        mut next: Cow<'_, Self>,
        beat: &Heartbeat,
        known: &KnownTopics<'_>,
    ) -> Result<(HeartbeatAnswer, Option<GroupChange>), KafkaError> {
        if beat.epoch == JOINING {
            next.to_mut().admit(beat)?;
        }
        let before = next.find_member(beat)?;
        check_epoch(before, beat)?;

        let member = updated(before, beat);
        let needs_targets = self.members.is_empty()
            || !next.targets.contains_key(&beat.member)
            || member.subscription != before.subscription
            || !next.topics.is_current_for(&member.subscription, known);
        if member != *before || beat.epoch == JOINING {
            next.to_mut()
                .members
                .insert(beat.member.clone(), member.clone());
            next.check_counts()?;
        }

        if needs_targets {
            let next = next.to_mut();
            next.topics = next.find_topics(known);
            next.compute_targets();
        }

        let mut moved = next.reconciled(member.clone(), beat);
        let is_moved = moved != member;
        // A client sends all fields after an error, since it may have missed a response.
        let is_unsure = beat.owned.as_ref().is_some_and(|owned| {
            beat.rebalance_ms.is_some() || !owned.iter().eq(moved.assigned.keys())
        });
        let is_told = is_moved || is_unsure || beat.epoch != moved.epoch;
        let answer = HeartbeatAnswer {
            epoch: moved.epoch,
            assignment: is_told.then(|| moved.assigned.keys().copied().collect()),
        };

        if is_moved {
            moved.previous_epoch = beat.epoch;
            next.to_mut().members.insert(beat.member.clone(), moved);
        }

        let change = match next {
            Cow::Borrowed(_) => None,
            Cow::Owned(next) if next.bytes() > GROUP_BYTES_MAX => {
                return Err(KafkaError::GroupTooLarge);
            }
            Cow::Owned(next) => self.change_to(&next),
        };
        Ok((answer, change))
    }

    /// Removes members, and gives their partitions to the others.
    pub fn remove(&self, ids: &[String]) -> Option<GroupChange> {
        if !ids.iter().any(|id| self.members.contains_key(id)) {
            return None;
        }
        let mut next = self.clone();
        for id in ids {
            next.members.remove(id);
        }
        next.topics = next.find_topics(&KnownTopics {
            find: &|name| self.topics.by_name.get(name).copied(),
            matches: &self.topics.matches,
        });
        next.compute_targets();
        self.change_to(&next)
    }

    /// The id of the member that a request names. Admin tools give only the `instance`.
    ///
    /// # Errors
    /// [`KafkaError::UnknownMember`]; [`KafkaError::FencedInstance`] if another member has
    /// `instance`.
    pub fn identify(&self, id: &str, instance: Option<&str>) -> Result<&String, KafkaError> {
        let found = match (self.members.get_key_value(id), instance) {
            (Some((id, member)), _)
                if instance.is_none() || member.instance.as_deref() == instance =>
            {
                Some(id)
            }
            (_, instance) => instance.and_then(|it| self.static_member(it)),
        };
        match found {
            Some(found) if found == id || id.is_empty() => Ok(found),
            Some(_) => Err(KafkaError::FencedInstance),
            None => Err(KafkaError::UnknownMember),
        }
    }

    fn find_member(&self, beat: &Heartbeat) -> Result<&ConsumerMember, KafkaError> {
        self.identify(&beat.member, beat.instance.as_deref())?;
        self.members
            .get(&beat.member)
            .filter(|it| it.classic.is_some() == beat.classic.is_some())
            .ok_or(KafkaError::UnknownMember)
    }

    fn leave(&self, beat: &Heartbeat) -> Result<Option<GroupChange>, KafkaError> {
        let member = self.find_member(beat)?;
        if beat.epoch == LEAVING || member.instance.is_none() {
            return Ok(self.remove(std::slice::from_ref(&beat.member)));
        }

        let away = ConsumerMember {
            epoch: AWAY,
            revoking: BTreeMap::new(),
            ..member.clone()
        };
        let mut next = self.clone();
        next.members.insert(beat.member.clone(), away);
        Ok(self.change_to(&next))
    }

    /// Enters a member that joins. A static one takes the place that it had before its restart.
    fn admit(&mut self, beat: &Heartbeat) -> Result<(), KafkaError> {
        let known = self.members.get(&beat.member);
        if known.is_some_and(|it| it.instance != beat.instance) {
            return Err(KafkaError::InvalidRequest);
        }

        let named = beat.instance.as_ref().and_then(|it| self.static_member(it));
        let place = named.unwrap_or(&beat.member).clone();
        let mut member = self.members.remove(&place).unwrap_or_default();
        // A classic member does not announce its restart, and expects to fence its predecessor.
        let is_free = member.epoch == AWAY || member.classic.is_some() || beat.classic.is_some();
        if place != beat.member && !is_free {
            return Err(KafkaError::UnreleasedInstance);
        }

        member.epoch = member.epoch.max(JOINING);
        member.instance.clone_from(&beat.instance);
        member.classic.clone_from(&beat.classic);
        self.members.insert(beat.member.clone(), member);
        if let Some(target) = self.targets.remove(&place) {
            self.targets.insert(beat.member.clone(), target);
        }
        Ok(())
    }

    fn check_counts(&self) -> Result<(), KafkaError> {
        let fits = self.members.len() <= MEMBERS_MAX && self.patterns().len() <= PATTERNS_MAX;
        fits.then_some(()).ok_or(KafkaError::GroupTooLarge)
    }

    fn patterns(&self) -> BTreeSet<&String> {
        self.members
            .values()
            .filter_map(|it| it.subscription.pattern.as_ref())
            .collect()
    }

    /// The topics that the members subscribe to.
    fn find_topics(&self, known: &KnownTopics<'_>) -> SubscribedTopics {
        let matched = |it: &String| {
            (
                it.clone(),
                known.matches.get(it).cloned().unwrap_or_default(),
            )
        };
        let matches: PatternMatches = self.patterns().into_iter().map(matched).collect();

        let named = self.members.values().flat_map(|it| &it.subscription.names);
        let names: BTreeSet<&String> = named.chain(matches.values().flatten()).collect();
        let found = names
            .into_iter()
            .filter_map(|it| Some((it.clone(), (known.find)(it)?)));
        SubscribedTopics {
            by_name: found.collect(),
            matches,
        }
    }

    /// Begins the next epoch, with a target for each member.
    fn compute_targets(&mut self) {
        // Ranges follow this order, which the restart of a static member must not change.
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by_key(|(id, member)| member.instance.as_ref().unwrap_or(id));
        let subscriber = |(id, member): &(&String, &ConsumerMember)| {
            let names = self.topics.names_in(&member.subscription);
            Subscriber {
                topics: names
                    .filter_map(|it| Some(self.topics.by_name.get(it)?.0))
                    .collect(),
                before: self.target_of(id),
            }
        };
        let subscribers: Vec<_> = members.iter().map(subscriber).collect();

        let counts = self.topics.by_name.values().copied().collect();
        let targets = self.assignor().assign(&counts, &subscribers);
        self.targets = members
            .into_iter()
            .map(|(id, _)| id.clone())
            .zip(targets)
            .collect();

        if self.members.values().any(|it| it.classic.is_some()) {
            // The epoch may become the number of a generation (KAFKA-4).
            self.epoch = self.epoch.max(self.last_generation);
        }
        // Kafka counts the empty group as epoch 1.
        self.epoch = self.epoch.max(1).saturating_add(1);
    }

    /// Moves a member towards its target, as far as KAFKA-35 allows.
    fn reconciled(&self, mut member: ConsumerMember, beat: &Heartbeat) -> ConsumerMember {
        let may_own_revoked = |member: &ConsumerMember| {
            let may_own = |it| beat.owned.as_ref().is_none_or(|owned| owned.contains(it));
            member.revoking.keys().any(may_own)
        };
        if may_own_revoked(&member) {
            // Topics that it has dropped meanwhile need not wait for a second round.
            let names = self.topics.names_in(&member.subscription);
            let wanted: BTreeSet<_> = names
                .filter_map(|it| Some(self.topics.by_name.get(it)?.0))
                .collect();
            let (kept, mut dropped) = std::mem::take(&mut member.assigned)
                .into_iter()
                .partition(|((topic, _), _)| wanted.contains(topic));
            member.assigned = kept;
            member.revoking.append(&mut dropped);
            return member;
        }

        let target = self.target_of(&beat.member);
        let assigned = std::mem::take(&mut member.assigned).into_iter();
        (member.assigned, member.revoking) = assigned.partition(|(it, _)| target.contains(it));
        if may_own_revoked(&member) {
            return member;
        }

        member.revoking.clear();
        member.epoch = self.epoch;
        let others = || self.members.iter().filter(|(id, _)| **id != beat.member);
        for partition in target {
            if !member.assigned.contains_key(partition)
                && others().all(|(_, other)| other.holds_since(partition).is_none())
            {
                member.assigned.insert(*partition, self.epoch);
            }
        }
        member
    }
}

impl SubscribedTopics {
    /// False if a topic of the subscription was created, has grown or was deleted.
    pub(super) fn is_current_for(
        &self,
        subscription: &Subscription,
        known: &KnownTopics<'_>,
    ) -> bool {
        let mut patterns = subscription.pattern.iter();
        let mut names = self.names_in(subscription);
        patterns.all(|it| self.matches.get(it) == known.matches.get(it))
            && names.all(|it| self.by_name.get(it).copied() == (known.find)(it))
    }
}

/// Accepts the member's epoch, and the one before it from a member that has missed a response.
fn check_epoch(member: &ConsumerMember, beat: &Heartbeat) -> Result<(), KafkaError> {
    let holds_all = |owned: &PartitionSet| owned.iter().all(|it| member.holds_since(it).is_some());
    let has_missed_response = member.epoch != AWAY
        && beat.epoch == member.previous_epoch
        && beat.owned.as_ref().is_some_and(holds_all);
    let is_valid = beat.epoch == JOINING || beat.epoch == member.epoch || has_missed_response;
    is_valid.then_some(()).ok_or(KafkaError::FencedMemberEpoch)
}

/// The member with the values that a heartbeat has for it.
fn updated(member: &ConsumerMember, beat: &Heartbeat) -> ConsumerMember {
    let mut member = member.clone();
    if beat.epoch == JOINING {
        member.subscription = Subscription::default();
        member.rack = None;
        member.client.clone_from(&beat.client);
        member.host.clone_from(&beat.host);
    }

    if beat.rack.is_some() {
        member.rack.clone_from(&beat.rack);
    }
    member.rebalance_ms = beat.rebalance_ms.unwrap_or(member.rebalance_ms);

    let subscription = &mut member.subscription;
    subscription.assignor = beat.assignor.or(subscription.assignor);
    if let Some(names) = &beat.names {
        subscription.names.clone_from(names);
    }
    if let Some(pattern) = &beat.pattern {
        subscription.pattern = Some(pattern.clone()).filter(|it| !it.is_empty());
    }
    member
}
