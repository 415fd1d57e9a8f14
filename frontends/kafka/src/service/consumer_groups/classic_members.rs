//! Requests of classic members in a group of the `consumer` protocol. Each returns `None` if the
//! group is classic or empty.

use bytes::Bytes;
use milonga_store::topics::catalog::SavedMember;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::classic_group::JoinAnswer;

use super::ConsumerGroups;
use crate::service::groups::MemberName;

impl ConsumerGroups {
    /// Lets a client join. One without an id gets one that begins with `fresh`.
    pub(crate) async fn join_classic(
        &self,
        name: &str,
        (joins, protocol_type): (&mut SavedMember, &str),
        fresh: &str,
        requires_id: bool,
    ) -> Result<Option<JoinAnswer>, KafkaError> {
        let Some(turn) = self.take_turn_if_used(name).await? else {
            return Ok(None);
        };
        turn.group
            .admit_classic((joins, protocol_type), fresh, requires_id)?;
        let is_known = |name: &str| turn.group.topics.by_name.contains_key(name);
        let matches = self.match_patterns(&turn, None, is_known).await?;
        let (answer, change) =
            self.with_topics(&matches, |known| turn.group.join_classic(joins, known))?;
        self.note_heartbeat(&turn, &joins.id);
        self.save(name, turn, change).await.map(|()| Some(answer))
    }

    /// The protocol and the assignment of a member.
    pub(crate) async fn sync_classic(
        &self,
        name: &MemberName,
    ) -> Result<Option<(String, Bytes)>, KafkaError> {
        let Some(turn) = self.take_turn_if_used(&name.group).await? else {
            return Ok(None);
        };
        let member = name.find_in(&turn.group)?;
        self.note_heartbeat(&turn, &name.member);
        turn.group.sync_classic(member).map(Some)
    }

    pub(crate) async fn heartbeat_classic(
        &self,
        name: &MemberName,
    ) -> Result<Option<()>, KafkaError> {
        let Some(turn) = self.take_turn_if_used(&name.group).await? else {
            return Ok(None);
        };
        let group = &turn.group;
        let member = name.find_in(group)?;
        self.note_heartbeat(&turn, &name.member);
        self.with_topics(&group.topics.matches, |known| {
            group
                .heartbeat_classic(&name.member, member, known)
                .map(Some)
        })
    }
}
