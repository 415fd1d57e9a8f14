//! Members of the classic protocol in a group of the `consumer` protocol. Pure.
//!
//! ```text
//! Heartbeat   fails with REBALANCE_IN_PROGRESS if the member can move towards its target
//! JoinGroup   reports the partitions that it still has, and moves it; no leader is named
//! SyncGroup   returns its partitions
//! ```
//! A member's epoch is its generation. No request waits for other members.
//!
//! Source: KIP-848, "Supporting Online Consumer Group Upgrade".

use std::collections::BTreeSet;

use bytes::Bytes;

use super::heartbeat::{Heartbeat, KnownTopics};
use super::{ClassicDetails, ConsumerGroup, ConsumerMember, GroupChange, JOINING, PartitionSet};
use crate::topics::catalog::SavedMember;
use crate::topics::error::KafkaError;
use crate::topics::groups::classic_group::{JoinAnswer, check_session};
use crate::topics::groups::consumer_protocol::{ConsumerAssignment, ConsumerMetadata};
use crate::topics::names::TopicPartitions;

impl ConsumerGroup {
    /// Gives a client without an id one that begins with `fresh`, and checks that it may join.
    ///
    /// # Errors
    /// With `requires_id`, [`KafkaError::MemberIdRequired`] asks it to join again with that id.
    pub fn admit_classic(
        &self,
        (joins, protocol_type): (&mut SavedMember, &str),
        fresh: &str,
        requires_id: bool,
    ) -> Result<(), KafkaError> {
        check_session(joins)?;
        let (_, metadata) = preferred(&joins.protocols)?;
        if protocol_type != "consumer" || self.common_protocol(joins).is_none() {
            return Err(KafkaError::InconsistentProtocol);
        }

        // Tells a new id from that of a removed member, since each removal begins an epoch.
        let suffix = format!("-{}", self.epoch);
        if joins.id.is_empty() {
            joins.id = format!("{fresh}{suffix}");
            let is_admitted = !requires_id || joins.instance.is_some();
            return is_admitted
                .then_some(())
                .ok_or(KafkaError::MemberIdRequired);
        }

        if joins.instance.is_some() || self.members.contains_key(&joins.id) {
            return self
                .find_classic(&joins.id, joins.instance.as_deref(), None)
                .map(drop);
        }

        // A removed member must learn that it has lost its partitions, or it would commit for them.
        let is_new = metadata.owned.is_empty() || joins.id.ends_with(&suffix);
        is_new.then_some(()).ok_or(KafkaError::UnknownMember)
    }

    /// Decides about the join of an admitted member. The answer may be sent once the change is
    /// saved (KAFKA-36).
    ///
    /// # Errors
    /// [`KafkaError::InconsistentProtocol`] for malformed metadata, and those of
    /// [`Self::heartbeat`].
    pub fn join_classic(
        &self,
        joins: &SavedMember,
        known: &KnownTopics<'_>,
    ) -> Result<(JoinAnswer, Option<GroupChange>), KafkaError> {
        let (protocol, metadata) = preferred(&joins.protocols)?;
        let beat = Heartbeat {
            member: joins.id.clone(),
            epoch: JOINING,
            instance: joins.instance.clone(),
            rack: metadata.rack.filter(|it| !it.is_empty()),
            client: joins.client.clone(),
            host: joins.host.clone(),
            rebalance_ms: Some(joins.rebalance_ms.max(joins.session_ms)),
            names: Some(metadata.topics.into_iter().collect()),
            owned: Some(known.identify(&metadata.owned)),
            classic: Some(ClassicDetails {
                session_ms: joins.session_ms,
                protocols: joins.protocols.clone(),
                is_inherited: false,
            }),
            ..Heartbeat::default()
        };

        let (answer, change) = self.heartbeat(&beat, known)?;
        let answer = JoinAnswer {
            generation: answer.epoch,
            protocol: protocol.to_owned(),
            ..JoinAnswer::default()
        };
        Ok((answer, change))
    }

    /// Checks that a request comes from a classic member, in its `generation` if it names one.
    ///
    /// # Errors
    /// [`KafkaError::UnknownMember`], [`KafkaError::FencedInstance`] or
    /// [`KafkaError::IllegalGeneration`].
    pub fn find_classic(
        &self,
        id: &str,
        instance: Option<&str>,
        generation: Option<i32>,
    ) -> Result<&ConsumerMember, KafkaError> {
        let may_be_unsaved =
            |it: &ConsumerMember| it.is_inherited() && generation.is_none_or(|own| own > it.epoch);
        if let Err(error) = self.identify(id, instance) {
            // The sender may be the later of the two, which must not be fenced.
            let rival = instance.and_then(|it| self.members.get(self.static_member(it)?));
            return Err(if rival.is_some_and(may_be_unsaved) {
                KafkaError::UnknownMember
            } else {
                error
            });
        }

        let member = self.members.get(id).filter(|it| it.classic.is_some());
        let member = member.ok_or(KafkaError::UnknownMember)?;
        let is_valid = generation.is_none_or(|it| it == member.epoch) || may_be_unsaved(member);
        is_valid
            .then_some(member)
            .ok_or(KafkaError::IllegalGeneration)
    }

    /// The protocol that a member was told when it joined, and its assignment.
    ///
    /// # Errors
    /// [`KafkaError::RebalanceInProgress`] if it must join again; [`KafkaError::UnknownMember`] or
    /// [`KafkaError::InconsistentProtocol`] if it is no classic consumer.
    pub fn sync_classic(&self, member: &ConsumerMember) -> Result<(String, Bytes), KafkaError> {
        if member.is_inherited() || (member.epoch < self.epoch && member.revoking.is_empty()) {
            return Err(KafkaError::RebalanceInProgress);
        }
        let classic = member.classic.as_ref().ok_or(KafkaError::UnknownMember)?;
        let (protocol, _) = preferred(&classic.protocols)?;
        Ok((protocol.to_owned(), self.encode_assignment(member)))
    }

    /// Answers a heartbeat. There is no leader that would notice changes of topics.
    ///
    /// # Errors
    /// [`KafkaError::RebalanceInProgress`] if the member must join again.
    pub fn heartbeat_classic(
        &self,
        id: &str,
        member: &ConsumerMember,
        known: &KnownTopics<'_>,
    ) -> Result<(), KafkaError> {
        if self.must_rejoin(id, member) || !self.topics.is_current_for(&member.subscription, known)
        {
            return Err(KafkaError::RebalanceInProgress);
        }
        Ok(())
    }

    /// True if a member is behind the group's epoch, or all partitions that it lacks are free. It
    /// waits for all, since each join stops an eager consumer.
    pub(super) fn must_rejoin(&self, id: &str, member: &ConsumerMember) -> bool {
        let target = self.target_of(id).iter();
        let mut lacking = target
            .filter(|it| !member.assigned.contains_key(it))
            .peekable();
        let is_free = |partition| {
            self.members
                .values()
                .all(|it| it.holds_since(partition).is_none())
        };
        member.epoch < self.epoch || (lacking.peek().is_some() && lacking.all(is_free))
    }

    /// The first protocol of `member` that all other classic members know.
    pub(super) fn common_protocol<'a>(&self, member: &'a SavedMember) -> Option<&'a String> {
        let place = member
            .instance
            .as_ref()
            .and_then(|it| self.static_member(it))
            .unwrap_or(&member.id);
        let others = self.members.iter().filter(|(id, _)| *id != place);

        let mut own = member.protocols.iter().map(|(name, _)| name);
        let mut common: BTreeSet<_> = own.clone().collect();
        for other in others.filter_map(|(_, it)| it.classic.as_ref()) {
            common = other
                .protocols
                .iter()
                .map(|(name, _)| name)
                .filter(|it| common.contains(it))
                .collect();
        }
        own.find(|it| common.contains(it))
    }

    /// The partitions of a member, in the version that every consumer reads.
    pub(super) fn encode_assignment(&self, member: &ConsumerMember) -> Bytes {
        let topics = self.topics.by_name.iter().filter_map(|(name, (id, _))| {
            let assigned = member.assigned.range((*id, 0)..=(*id, i32::MAX));
            let partitions: Vec<_> = assigned.map(|((_, number), _)| *number).collect();
            (!partitions.is_empty()).then(|| TopicPartitions {
                name: name.clone(),
                partitions,
            })
        });
        ConsumerAssignment {
            partitions: topics.collect(),
            ..ConsumerAssignment::default()
        }
        .encode()
    }
}

impl KnownTopics<'_> {
    /// The ids of the named partitions that exist.
    pub(super) fn identify(&self, topics: &[TopicPartitions<i32>]) -> PartitionSet {
        let mut found = PartitionSet::new();
        for topic in topics {
            if let Some((id, count)) = (self.find)(&topic.name) {
                let numbers = topic
                    .partitions
                    .iter()
                    .filter(|it| (0..count).contains(*it));
                found.extend(numbers.map(|number| (id, *number)));
            }
        }
        found
    }
}

/// The protocol that a member prefers, with its metadata.
fn preferred(protocols: &[(String, Bytes)]) -> Result<(&str, ConsumerMetadata), KafkaError> {
    let (name, metadata) = protocols.first().ok_or(KafkaError::InconsistentProtocol)?;
    let metadata = ConsumerMetadata::parse(metadata.clone());
    Ok((
        name,
        metadata.map_err(|_| KafkaError::InconsistentProtocol)?,
    ))
}
