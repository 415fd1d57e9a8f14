//! The change of a group's protocol while it has members. Pure.
//!
//! - KAFKA-61 An upgrade is one update with the join that causes it, and counts only on the saved
//!   generation that it was decided on. Members hold what that generation gave them, and what they
//!   had not yet given up when they joined it.
//! - KAFKA-62 A group is downgraded once all its members are classic and have the newest epoch that
//!   was told. That epoch becomes the generation, so no member is fenced.
//!
//! Source: KIP-848, "Supporting Online Consumer Group Upgrade".

use std::borrow::Cow;

use super::heartbeat::{Heartbeat, HeartbeatAnswer, KnownTopics};
use super::{
    ClassicDetails, ConsumerGroup, ConsumerMember, GroupChange, PartitionSet, Subscription,
};
use crate::topics::catalog::{SavedGeneration, SavedMember};
use crate::topics::error::KafkaError;
use crate::topics::groups::consumer_protocol::{ConsumerAssignment, ConsumerMetadata};

impl ConsumerGroup {
    /// Decides about the join with which this empty group takes over the members of a generation.
    ///
    /// # Errors
    /// [`KafkaError::GroupNotFound`] if their assignments are more than a division of partitions.
    pub fn upgrade(
        &self,
        generation: &SavedGeneration,
        beat: &Heartbeat,
        known: &KnownTopics<'_>,
    ) -> Result<(HeartbeatAnswer, Option<GroupChange>), KafkaError> {
        if generation.protocol_type != "consumer" || generation.is_abridged {
            return Err(KafkaError::GroupNotFound);
        }

        let mut next = Self {
            epoch: generation.number,
            ..self.clone()
        };
        let mut assigned = PartitionSet::new();
        for saved in &generation.members {
            let member = inherit(saved, generation, known).ok_or(KafkaError::GroupNotFound)?;
            if !member.assigned.keys().all(|it| assigned.insert(*it)) {
                return Err(KafkaError::GroupNotFound);
            }
            next.targets
                .insert(saved.id.clone(), member.assigned.keys().copied().collect());
            next.members.insert(saved.id.clone(), member);
        }

        for member in next.members.values_mut() {
            member.revoking.retain(|it, _| !assigned.contains(it));
        }

        self.advance(Cow::Owned(next), beat, known)
    }

    /// The generation that succeeds this group, if KAFKA-62 allows one of at least `number_min`.
    pub(crate) fn downgraded(&self, number_min: i32) -> Option<SavedGeneration> {
        let number = self.members.values().next()?.epoch;
        let is_ready = |it: &ConsumerMember| {
            it.classic.is_some() && it.epoch == number && it.revoking.is_empty()
        };
        if number < number_min || !self.members.values().all(is_ready) {
            return None;
        }

        let save = |(id, member): (&String, &ConsumerMember)| {
            let classic = member.classic.clone()?;
            Some(SavedMember {
                id: id.clone(),
                instance: member.instance.clone(),
                client: member.client.clone(),
                host: member.host.clone(),
                session_ms: classic.session_ms,
                rebalance_ms: member.rebalance_ms,
                protocols: classic.protocols,
                assignment: self.encode_assignment(member),
            })
        };
        let members: Vec<_> = self.members.iter().filter_map(save).collect();

        Some(SavedGeneration {
            number,
            protocol_type: "consumer".to_owned(),
            protocol: self.common_protocol(members.first()?)?.clone(),
            leader: None,
            members,
            is_abridged: false,
            origin: self.revision,
        })
    }
}

/// A member of a generation, with all that it owned at its join as `revoking`. `None` if its
/// assignor gives it more than partitions.
fn inherit(
    saved: &SavedMember,
    generation: &SavedGeneration,
    known: &KnownTopics<'_>,
) -> Option<ConsumerMember> {
    let metadata = ConsumerMetadata::parse(saved.metadata(&generation.protocol)).ok()?;
    let assignment = ConsumerAssignment::parse(saved.assignment.clone()).ok()?;
    // A leader of librdkafka returns each member's own data to it, which tells it nothing.
    let is_echo =
        generation.protocol == "cooperative-sticky" && assignment.user_data == metadata.user_data;

    let held = |topics| {
        known
            .identify(topics)
            .into_iter()
            .map(|it| (it, generation.number))
            .collect()
    };
    (assignment.user_data.is_empty() || is_echo).then(|| ConsumerMember {
        instance: saved.instance.clone(),
        rack: metadata.rack.filter(|it| !it.is_empty()),
        client: saved.client.clone(),
        host: saved.host.clone(),
        rebalance_ms: saved.rebalance_ms,
        subscription: Subscription {
            names: metadata.topics.into_iter().collect(),
            ..Subscription::default()
        },
        epoch: generation.number,
        previous_epoch: generation.number,
        assigned: held(&assignment.partitions),
        revoking: held(&metadata.owned),
        classic: Some(ClassicDetails {
            session_ms: saved.session_ms,
            protocols: saved.protocols.clone(),
            is_inherited: true,
        }),
    })
}
