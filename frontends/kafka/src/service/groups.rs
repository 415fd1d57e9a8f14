//! Groups at their coordinator. Its copy of a group may be lost at any time: only the saved state
//! counts (KAFKA-4).

mod offsets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::sync::Mutex;
use milonga_objects::users::Operation;
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{
    Catalog, CatalogUpdate, SavedGeneration, SavedGroup, SavedMember,
};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::classic_group::{Admission, ClassicGroup, JoinAnswer};
use milonga_store::topics::groups::consumer_group::heartbeat::{Heartbeat, HeartbeatAnswer};
use milonga_store::topics::groups::consumer_group::{ConsumerGroup, ConsumerMember};
use milonga_store::topics::groups::group_state::GroupState;

use crate::service::access::Access;
use crate::service::consumer_groups::{ConsumerGroups, coordinator_key};
use crate::service::group_handle::GroupHandle;
use crate::service::membership::Membership;
use crate::service::share_groups::ShareGroups;

/// Longest polling interval for a group that clients wait for.
const POLL: Duration = Duration::from_secs(10);
/// Characters of a client or instance id that begin a member id, which must fit into responses.
const ID_PREFIX_CHARS_MAX: usize = 255;

/// A member and its generation, as requests name it.
#[derive(Clone, Debug)]
pub(crate) struct MemberName {
    pub(crate) group: String,
    pub(crate) member: String,
    pub(crate) generation: i32,
    /// The `group.instance.id` of a static member.
    pub(crate) instance: Option<String>,
}

impl MemberName {
    /// The classic member of this name in a group of the `consumer` protocol.
    pub(crate) fn find_in<'a>(
        &self,
        group: &'a ConsumerGroup,
    ) -> Result<&'a ConsumerMember, KafkaError> {
        group.find_classic(
            &self.member,
            self.instance.as_deref(),
            Some(self.generation),
        )
    }

    fn check(&self, group: &ClassicGroup) -> Result<(), KafkaError> {
        group.check_member((&self.member, self.generation), self.instance.as_deref())
    }
}

/// A group in a list.
pub(crate) struct GroupSummary {
    pub(crate) name: String,
    /// Kafka's name for the protocol between members and coordinator.
    pub(crate) kind: &'static str,
    pub(crate) protocol_type: String,
    pub(crate) state: GroupState,
}

/// The coordinator of this front end's share of the consumer groups.
pub(crate) struct Groups {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    pub(crate) consumers: ConsumerGroups,
    pub(crate) shares: ShareGroups,
    /// The classic groups that are loaded here, by name.
    handles: Mutex<BTreeMap<String, Arc<GroupHandle>>>,
}

impl Groups {
    pub(crate) fn new(namespace: Arc<Namespace>, membership: Arc<Membership>) -> Self {
        Self {
            shares: ShareGroups::new(namespace.clone(), membership.clone()),
            consumers: ConsumerGroups::new(namespace.clone(), membership.clone()),
            namespace,
            membership,
            handles: Mutex::default(),
        }
    }

    /// The front end that coordinates a group.
    pub(crate) fn coordinator(&self, group: &str) -> i32 {
        self.membership.owner_of(&coordinator_key(group))
    }

    /// Adds a client to a group and waits for the generation. Returns the member's id, too.
    pub(crate) async fn join(
        &self,
        name: &str,
        mut joins: SavedMember,
        protocol_type: String,
        requires_id: bool,
    ) -> (String, Result<JoinAnswer, KafkaError>) {
        if self
            .namespace
            .read_stale(|it| it.shares.check_absent(name))
            .is_err()
        {
            return (joins.id, Err(KafkaError::InconsistentProtocol));
        }

        let member = joins.id.clone();
        let random = self.namespace.log().host().random.next();
        let prefix = joins.instance.as_ref().unwrap_or(&joins.client);
        let prefix: String = prefix.chars().take(ID_PREFIX_CHARS_MAX).collect();
        let fresh = format!("{prefix}-{random:016x}");
        let joined =
            self.consumers
                .join_classic(name, (&mut joins, &protocol_type), &fresh, requires_id);
        match joined.await.transpose() {
            Some(answer @ (Ok(_) | Err(KafkaError::MemberIdRequired))) => {
                return (joins.id, answer);
            }
            Some(Err(error)) => return (member, Err(error)),
            None => {}
        }

        let group = match self.group(name).await {
            Ok(group) => group,
            Err(error) => return (member, Err(error)),
        };
        match group.change(|group, now| group.join(now, (joins, protocol_type), fresh, requires_id))
        {
            Ok(Admission::Member(id)) => {
                if let Some((from, to)) = group.change(|group, _| group.take_renamed()) {
                    let rename = CatalogUpdate::RenameMember {
                        group: name.to_owned(),
                        origin: group.origin,
                        from,
                        to,
                    };
                    if let Err(error) = self.namespace.change(&rename).await {
                        // The next attempt must begin with the id that the log has.
                        self.close_group(name);
                        return (id, Err(error));
                    }
                }
                let answer = self.wait(&group, |group| group.generation_of(&id)).await;
                (id, answer)
            }
            Ok(Admission::Pending(id)) => (id, Err(KafkaError::MemberIdRequired)),
            Err(error) => (member, Err(error)),
        }
    }

    /// The protocol type and the protocol of a member's generation.
    pub(crate) async fn protocol(&self, name: &MemberName) -> Result<(String, String), KafkaError> {
        let group = self.group(&name.group).await?;
        group.change(|group, _| {
            name.check(group)?;
            // Before a downgrade, each member was told its own protocol.
            if group.state() == GroupState::PreparingRebalance {
                return Err(KafkaError::RebalanceInProgress);
            }
            Ok(group.protocol())
        })
    }

    /// Takes the assignments of a group's leader, and waits for the member's assignment.
    pub(crate) async fn sync(
        &self,
        name: MemberName,
        assignments: Vec<(String, Bytes)>,
    ) -> Result<Bytes, KafkaError> {
        let group = self.group(&name.group).await?;
        let assigned = group.change(|group, now| {
            name.check(group)?;
            group.sync(now, (&name.member, name.generation), assignments)
        });

        if let Some(saved) = assigned? {
            match self.save_group(&name.group, saved.clone()).await {
                Err(KafkaError::BatchTooLarge) => {
                    self.save_group(&name.group, saved.clone().abridged())
                        .await?;
                }
                other => other?,
            }
            group.change(|group, now| group.stabilize(now, saved));
        }

        let assignment = |group: &mut ClassicGroup| group.assignment(&name.member, name.generation);
        self.wait(&group, assignment).await
    }

    pub(crate) async fn heartbeat(&self, name: MemberName) -> Result<(), KafkaError> {
        if self.consumers.heartbeat_classic(&name).await?.is_some() {
            return Ok(());
        }
        let group = self.group(&name.group).await?;
        group.change(|group, now| {
            name.check(group)?;
            group.heartbeat(now, (&name.member, name.generation))
        })
    }

    /// Handles a heartbeat of the `consumer` protocol.
    pub(crate) async fn consumer_heartbeat(
        &self,
        access: &Access,
        name: &str,
        beat: &Heartbeat,
    ) -> Result<HeartbeatAnswer, KafkaError> {
        let classic = self.handles.lock().get(name).cloned();
        if let Some(classic) = classic.filter(|_| self.coordinates(name)) {
            // The catalogue may not know yet that the last member has left.
            self.maintain_group(name, &classic).await;
            // Nor does it know members whose first generation is being formed.
            let (protocol_type, _) = classic.change(|group, _| group.protocol());
            if protocol_type != "consumer" && self.has_classic_members(name) {
                return Err(KafkaError::GroupNotFound);
            }
        }

        let answer = self.consumers.heartbeat(access, name, beat).await;
        let classic = self.handles.lock().get(name).cloned();
        if let Some(classic) = classic {
            self.close_if_upgraded(name, &classic).await;
        }
        answer
    }

    /// Closes a classic group that is no longer valid. Members that left it after its last saved
    /// generation are removed from its successor, which would wait for their sessions to end.
    async fn close_if_upgraded(&self, name: &str, group: &GroupHandle) {
        if self.is_valid(name, group) {
            return;
        }
        self.close_handle(name, group);
        let departed = group.change(|group, _| group.take_departed());
        let departed: Vec<_> = departed.into_iter().map(|id| (id, None)).collect();
        if let Err(error) = self.consumers.remove(name, &departed).await {
            tracing::debug!(?error, name, "members that have left could not be removed");
        }
    }

    /// False if the group has changed its protocol since the handle was loaded (KAFKA-63).
    fn is_valid(&self, name: &str, group: &GroupHandle) -> bool {
        self.namespace
            .read_stale(|it| it.is_classic_since(name, group.origin))
    }

    fn has_consumer_members(&self, name: &str) -> bool {
        self.namespace
            .read_stale(|it| it.has_consumer_members(name))
    }

    fn has_classic_members(&self, name: &str) -> bool {
        self.classic_state(name).is_some()
    }

    /// The state of a classic group that has members here. They may not be saved yet.
    fn classic_state(&self, name: &str) -> Option<GroupState> {
        let handle = self.handles.lock().get(name).cloned()?;
        Some(handle.change(|group, _| group.state())).filter(|it| *it != GroupState::Empty)
    }

    /// The members of a classic group that is loaded here, including those not saved yet.
    fn present_members(&self, name: &str) -> Option<SavedGeneration> {
        let handle = self.handles.lock().get(name).cloned()?;
        Some(handle.change(|group, _| group.describe())).filter(|it| !it.members.is_empty())
    }

    /// Saves that the last classic member of a group has timed out, and forgets an idle group.
    async fn flush(&self, name: &str) {
        let handle = self.handles.lock().get(name).cloned();
        if let Some(handle) = handle.filter(|_| self.coordinates(name)) {
            self.maintain_group(name, &handle).await;
        }
    }

    /// True if the group has the `consumer` protocol, and is not about to become classic. The copy
    /// of a coordinator has all that earlier ones have saved (KAFKA-36).
    pub(crate) fn is_consumer_group(&self, name: &str) -> bool {
        self.coordinates(name)
            && self
                .namespace
                .read_stale(|it| it.consumer_group(name).is_some())
            && (self.has_consumer_members(name) || !self.has_classic_members(name))
    }

    /// Removes members, each given by its id and its `group.instance.id`. Returns the result for
    /// each.
    pub(crate) async fn leave(
        &self,
        name: &str,
        members: &[(String, Option<String>)],
    ) -> Result<Vec<Result<(), KafkaError>>, KafkaError> {
        if let Some(left) = self.consumers.remove(name, members).await? {
            return Ok(left);
        }
        let group = self.group(name).await?;
        let left = members
            .iter()
            .map(|(id, instance)| {
                group.change(|group, now| group.leave(now, id, instance.as_deref()))
            })
            .collect();
        self.maintain_group(name, &group).await;
        Ok(left)
    }

    /// Members of a group, and its state.
    pub(crate) async fn describe(
        &self,
        name: &str,
    ) -> Result<(SavedGeneration, GroupState), KafkaError> {
        if !self.coordinates(name) {
            return Err(KafkaError::NotCoordinator);
        }
        if self.is_consumer_group(name) {
            return Ok((SavedGeneration::default(), GroupState::Dead));
        }

        self.flush(name).await;
        let is_here = self.handles.lock().contains_key(name);
        if !is_here {
            match self.saved_generation(name).await? {
                None => return Ok((SavedGeneration::default(), GroupState::Dead)),
                Some(saved) if saved.members.is_empty() => return Ok((saved, GroupState::Empty)),
                Some(_) => {}
            }
        }

        let group = self.group(name).await?;
        Ok(group.change(|group, _| (group.describe(), group.state())))
    }

    /// The groups that this front end coordinates.
    pub(crate) async fn list(&self) -> Result<Vec<GroupSummary>, KafkaError> {
        let summarize = |(name, group): (&String, &SavedGroup)| GroupSummary {
            name: name.clone(),
            kind: if group.consumers.is_some() {
                "consumer"
            } else {
                "classic"
            },
            protocol_type: group.generation.protocol_type.clone(),
            state: match &group.consumers {
                Some(consumers) => consumers.state(),
                None if group.generation.members.is_empty() => GroupState::Empty,
                None => GroupState::Stable,
            },
        };
        let list = |catalog: &Catalog| {
            let shares = catalog
                .shares
                .all()
                .iter()
                .map(|(name, group)| GroupSummary {
                    name: name.to_string(),
                    kind: "share",
                    protocol_type: "share".to_owned(),
                    state: group.state(),
                });
            catalog.groups.iter().map(summarize).chain(shares).collect()
        };

        let mut groups: Vec<_> = self.namespace.read(list).await?;
        groups.retain(|it| self.coordinator(&it.name) == self.membership.broker_id());
        let mut groups: BTreeMap<_, _> =
            groups.into_iter().map(|it| (it.name.clone(), it)).collect();

        let handles = self.handles.lock().clone();
        // Rebalances are not saved, nor is a group during its first one.
        for (name, handle) in handles {
            let in_use =
                handle.change(|it, _| (!it.is_idle()).then(|| (it.protocol().0, it.state())));
            if let Some((protocol_type, state)) = in_use
                && self.coordinates(&name)
                && groups.get(&name).is_none_or(|it| it.kind != "share")
                && !self.is_consumer_group(&name)
            {
                let kind = "classic";
                groups.insert(
                    name.clone(),
                    GroupSummary {
                        name,
                        kind,
                        protocol_type,
                        state,
                    },
                );
            }
        }
        Ok(groups.into_values().collect())
    }

    /// Deletes a group without members, and its offsets.
    pub(crate) async fn delete(&self, access: &Access, name: &str) -> Result<(), KafkaError> {
        access.check_group(Operation::Delete, name)?;
        self.flush(name).await;
        if self.has_classic_members(name) {
            return Err(KafkaError::NonEmptyGroup);
        }
        self.namespace.delete_group(name).await
    }

    /// Expires members of this coordinator's groups, and saves and closes empty groups.
    pub(crate) async fn maintain(&self) {
        self.consumers.maintain().await;
        self.shares.maintain().await;

        // Members may have died with their coordinator, and never contact the next one.
        for name in self.namespace.read_stale(Catalog::used_groups) {
            if self.coordinates(&name) {
                let _ = self.group(&name).await;
            }
        }

        let groups = self.handles.lock().clone();
        for (name, group) in groups {
            if self.coordinates(&name) {
                self.maintain_group(&name, &group).await;
            } else {
                self.close_group(&name);
            }
        }
    }

    async fn maintain_group(&self, name: &str, group: &GroupHandle) {
        let unsaved = group.change(|group, _| group.take_unsaved());
        if let Some(saved) = unsaved {
            let number = saved.number;
            if let Err(error) = self.save_group(name, saved).await {
                tracing::debug!(?error, name, "an empty group could not be saved");
                group.change(|group, _| group.keep_unsaved(number));
            }
        }
        self.close_if_upgraded(name, group).await;
        if group.change(|group, _| group.is_idle()) {
            self.close_handle(name, group);
        }
    }

    fn coordinates(&self, group: &str) -> bool {
        !self.membership.is_offline() && self.coordinator(group) == self.membership.broker_id()
    }

    /// The group, if this front end coordinates it.
    async fn group(&self, name: &str) -> Result<Arc<GroupHandle>, KafkaError> {
        if name.is_empty() {
            return Err(KafkaError::InvalidGroup);
        }
        if !self.coordinates(name) {
            self.close_group(name);
            return Err(KafkaError::NotCoordinator);
        }

        let known = self.handles.lock().get(name).cloned();
        match known {
            Some(known) if self.is_valid(name, &known) => return Ok(known),
            Some(known) => self.close_handle(name, &known),
            None => {}
        }

        let saved = self.saved_generation(name).await?.unwrap_or_default();
        let loaded = GroupHandle::new(saved, self.namespace.clock());
        if !self.is_valid(name, &loaded) {
            // It was upgraded just now. The client repeats its request.
            return Err(KafkaError::NotCoordinator);
        }
        let mut groups = self.handles.lock();
        let group = groups.entry(name.to_owned());
        Ok(group.or_insert_with(|| Arc::new(loaded)).clone())
    }

    async fn saved_generation(&self, name: &str) -> Result<Option<SavedGeneration>, KafkaError> {
        let find = |catalog: &Catalog| {
            let found = catalog.groups.get(name);
            found.map(|group| group.generation.clone())
        };
        self.namespace.read(find).await
    }

    async fn save_group(&self, name: &str, generation: SavedGeneration) -> Result<(), KafkaError> {
        let save = CatalogUpdate::SaveGeneration {
            group: name.to_owned(),
            generation,
        };
        let saved = self.namespace.change(&save).await;
        if matches!(
            saved,
            Err(KafkaError::NotCoordinator | KafkaError::InconsistentProtocol)
        ) {
            // Another front end has taken over the group, or the other protocol has.
            self.close_group(name);
        }
        saved.map(drop)
    }

    /// Forgets a group, and sends its members to the next coordinator.
    fn close_group(&self, name: &str) {
        let closed = self.handles.lock().remove(name);
        if let Some(closed) = closed {
            closed.close();
        }
    }

    /// Like [`Groups::close_group`], but spares a later copy of the group.
    fn close_handle(&self, name: &str, group: &GroupHandle) {
        group.close();
        let mut handles = self.handles.lock();
        if handles
            .get(name)
            .is_some_and(|it| it.is_closed.load(Ordering::Relaxed))
        {
            handles.remove(name);
        }
    }

    /// Calls `answer` after each change of the group, until it returns a result.
    async fn wait<T>(
        &self,
        group: &GroupHandle,
        mut answer: impl FnMut(&mut ClassicGroup) -> Option<Result<T, KafkaError>>,
    ) -> Result<T, KafkaError> {
        loop {
            let mut changed = group.changed.subscribe();
            if group.is_closed.load(Ordering::Relaxed) {
                return Err(KafkaError::NotCoordinator);
            }
            let (answer, time) = group.change(|group, now| {
                let answer = answer(group);
                let next = group.deadline().map(|next| next.since(now));
                (answer, next.map_or(POLL, |next| next.min(POLL)))
            });
            if let Some(answer) = answer {
                return answer;
            }
            let clock = self.namespace.clock();
            let _ = clock.within(time, changed.changed()).await;
        }
    }
}
