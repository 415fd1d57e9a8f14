//! Groups of the `consumer` protocol at their coordinator. Each decision reads the group from the
//! catalogue, and saves its change before the member is answered (KAFKA-36).

mod classic_members;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{Catalog, CatalogUpdate, SavedGeneration};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::consumer_group::deadlines::MemberDeadlines;
use milonga_store::topics::groups::consumer_group::heartbeat::{
    Heartbeat, HeartbeatAnswer, KnownTopics,
};
use milonga_store::topics::groups::consumer_group::patterns::{PatternMatches, compile_pattern};
use milonga_store::topics::groups::consumer_group::{
    AWAY, ConsumerGroup, GroupChange, JOINING, LEAVING,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::service::access::Access;
use crate::service::membership::Membership;

/// Time after which patterns are matched against all topics again.
const MATCHES_KEPT: Duration = Duration::from_secs(5);
/// Names that are matched against a pattern before other requests get the thread.
pub(crate) const NAMES_PER_STEP: usize = 16;

/// The part of a group that only its coordinator has.
struct CoordinatedGroup {
    /// One decision at a time: of two on the same state, the log would refuse the second.
    turn: Arc<Semaphore>,
    deadlines: Mutex<MemberDeadlines>,
    /// The matches of the members' patterns, and the time of the oldest.
    matches: Mutex<(Arc<PatternMatches>, Moment)>,
}

/// The right to make one decision about a group, and the state to make it on.
struct Turn {
    _permit: OwnedSemaphorePermit,
    local: Arc<CoordinatedGroup>,
    /// The period between outages in which the request arrived.
    period: u64,
    group: Arc<ConsumerGroup>,
    /// The members of a group that is classic. `group` then has none.
    generation: Option<SavedGeneration>,
    brokers: Vec<i32>,
}

/// Coordinates the `consumer` groups that are assigned to this front end.
pub(crate) struct ConsumerGroups {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    coordinated: Mutex<BTreeMap<String, Arc<CoordinatedGroup>>>,
}

impl ConsumerGroups {
    pub(crate) fn new(namespace: Arc<Namespace>, membership: Arc<Membership>) -> Self {
        Self {
            namespace,
            membership,
            coordinated: Mutex::default(),
        }
    }

    pub(crate) async fn heartbeat(
        &self,
        access: &Access,
        name: &str,
        beat: &Heartbeat,
    ) -> Result<HeartbeatAnswer, KafkaError> {
        let turn = self.take_turn(name).await?;
        let matches = if matches!(beat.epoch, LEAVING | AWAY) {
            Arc::default()
        } else {
            if beat.epoch != JOINING {
                turn.group
                    .identify(&beat.member, beat.instance.as_deref())?;
            }
            self.match_patterns(&turn, beat.pattern.as_ref(), |it| access.may_describe(it))
                .await?
        };

        let (answer, change) = self.with_topics(&matches, |known| match &turn.generation {
            Some(generation) if beat.epoch == JOINING => {
                turn.group.upgrade(generation, beat, known)
            }
            Some(_) | None => turn.group.heartbeat(beat, known),
        })?;
        self.note_heartbeat(&turn, &beat.member);
        self.save(name, turn, change).await.map(|()| answer)
    }

    fn with_topics<T>(
        &self,
        matches: &PatternMatches,
        decide: impl FnOnce(&KnownTopics<'_>) -> T,
    ) -> T {
        let find = &|name: &str| {
            self.namespace
                .topic(name, |it| (it.id(name), it.partitions))
        };
        decide(&KnownTopics { find, matches })
    }

    fn note_heartbeat(&self, turn: &Turn, member: &str) {
        let now = self.namespace.clock().now();
        let mut deadlines = turn.local.deadlines.lock();
        deadlines.in_period(turn.period).note_heartbeat(member, now);
    }

    /// Removes members, each given by its id and its `group.instance.id`. Returns the result for
    /// each, or `None` if that is up to the classic group.
    pub(crate) async fn remove(
        &self,
        name: &str,
        members: &[(String, Option<String>)],
    ) -> Result<Option<Vec<Result<(), KafkaError>>>, KafkaError> {
        let Some(turn) = self.take_turn_if_used(name).await? else {
            return Ok(None);
        };
        let found = members
            .iter()
            .map(|(id, instance)| turn.group.identify(id, instance.as_deref()));
        let found: Vec<_> = found.collect();
        let ids: Vec<_> = found.iter().flatten().map(|id| (*id).clone()).collect();
        let results = found.into_iter().map(|it| it.map(drop)).collect();
        let change = turn.group.remove(&ids);
        self.save(name, turn, change).await.map(|()| Some(results))
    }

    /// A group with every change that was acknowledged before this call.
    pub(crate) async fn describe(&self, name: &str) -> Result<Arc<ConsumerGroup>, KafkaError> {
        self.check_coordinator(name)?;
        let found = self.namespace.read(|it| it.consumer_group(name).cloned());
        found.await?.ok_or(KafkaError::GroupNotFound)
    }

    /// Removes the members whose time is over, and forgets the groups of other coordinators.
    pub(crate) async fn maintain(&self) {
        let mut used = self.namespace.read_stale(Catalog::used_consumer_groups);
        used.retain(|name, _| self.check_coordinator(name).is_ok());
        self.coordinated.lock().retain(|name, local| {
            let is_used = used.contains_key(name);
            if !is_used {
                // A request in progress keeps the entry, perhaps until the group is back here.
                *local.deadlines.lock() = MemberDeadlines::default();
            }
            is_used || Arc::strong_count(local) > 1
        });

        let find_expired = |name: &str, group: &ConsumerGroup, period| {
            let settings = self.namespace.read_stale(|it| it.group_settings(name));
            let now = self.namespace.clock().now();
            self.local(name)
                .deadlines
                .lock()
                .in_period(period)
                .find_expired(group, settings.session_timeout, now)
        };
        used.retain(|name, group| {
            let period = self.check_coordinator(name);
            period.is_ok_and(|it| !find_expired(name, group, it).is_empty())
        });

        for name in used.into_keys().collect::<Vec<_>>() {
            let expire = async {
                let turn = self.take_turn(&name).await?;
                let expired = find_expired(&name, &turn.group, turn.period);
                let change = turn.group.remove(&expired);
                self.save(&name, turn, change).await
            };
            if let Err(error) = expire.await {
                tracing::debug!(?error, name, "expired members could not be removed");
            }
        }
    }

    /// Waits for the earlier decisions about a group, and reads the group.
    async fn take_turn(&self, name: &str) -> Result<Turn, KafkaError> {
        let period = self.check_coordinator(name)?;
        let local = self.local(name);
        let permit = local.turn.clone().acquire_owned().await;
        let permit = permit.map_err(|_| KafkaError::NotCoordinator)?;

        let read = |catalog: &Catalog| {
            (
                catalog.consumer_base(name),
                catalog.used_generation(name).cloned(),
                catalog.broker_ids(),
            )
        };
        let (group, generation, brokers) = self.namespace.read(read).await?;
        // Checked again, since the read may have changed the list of front ends.
        self.check_period(name, period)?;
        Ok(Turn {
            _permit: permit,
            local,
            period,
            group,
            generation,
            brokers,
        })
    }

    /// Takes a turn for a request of the classic protocol. `None` if the group is classic or empty.
    async fn take_turn_if_used(&self, name: &str) -> Result<Option<Turn>, KafkaError> {
        if !self
            .namespace
            .read_stale(|it| it.has_consumer_members(name))
        {
            return Ok(None);
        }
        let turn = self.take_turn(name).await?;
        Ok(Some(turn).filter(|it| !it.group.members.is_empty()))
    }

    /// Saves the change that was decided in a turn, and ends the turn.
    async fn save(
        &self,
        name: &str,
        turn: Turn,
        change: Option<GroupChange>,
    ) -> Result<(), KafkaError> {
        let Some(change) = change else {
            return Ok(());
        };

        self.check_period(name, turn.period)?;
        let update = CatalogUpdate::ChangeConsumers {
            group: name.to_owned(),
            brokers: turn.brokers,
            change,
        };
        match self.namespace.change(&update).await {
            Ok(_) => Ok(()),
            Err(KafkaError::BatchTooLarge) => Err(KafkaError::GroupTooLarge),
            Err(error) => Err(error),
        }
    }

    /// The matches of a group's patterns, and of that in a heartbeat. As in Kafka, the member
    /// whose request renews them decides which topics are visible.
    async fn match_patterns(
        &self,
        turn: &Turn,
        added: Option<&String>,
        is_visible: impl Fn(&str) -> bool,
    ) -> Result<Arc<PatternMatches>, KafkaError> {
        let clock = self.namespace.clock();
        let (cached, matched_at) = turn.local.matches.lock().clone();
        let is_fresh = !cached.is_empty() && clock.now().since(matched_at) < MATCHES_KEPT;
        let cached = if is_fresh { cached } else { Arc::default() };
        let mut patterns: BTreeSet<_> = turn.group.topics.matches.keys().collect();
        patterns.extend(added.filter(|it| !it.is_empty()));
        if patterns.iter().all(|it| cached.contains_key(*it)) {
            return Ok(cached);
        }

        let mut names: Vec<String> = self
            .namespace
            .read_stale(|it| it.topics.keys().cloned().collect());
        names.retain(|it| is_visible(it));
        let mut matches = PatternMatches::new();
        for pattern in patterns {
            let found = match cached.get(pattern) {
                Some(known) => known.clone(),
                None => find_matches(pattern, &names).await?,
            };
            matches.insert(pattern.clone(), found);
        }

        let matches = Arc::new(matches);
        // The time after matching, or slow matches would be too old for the next heartbeat.
        let oldest = if is_fresh { matched_at } else { clock.now() };
        *turn.local.matches.lock() = (matches.clone(), oldest);
        Ok(matches)
    }

    fn local(&self, name: &str) -> Arc<CoordinatedGroup> {
        let mut coordinated = self.coordinated.lock();
        let local = coordinated.entry(name.to_owned()).or_insert_with(|| {
            Arc::new(CoordinatedGroup {
                turn: Arc::new(Semaphore::new(1)),
                deadlines: Mutex::default(),
                matches: Mutex::new((Arc::default(), self.namespace.clock().now())),
            })
        });
        local.clone()
    }

    /// Returns the present period between outages, if this front end coordinates the group.
    fn check_coordinator(&self, name: &str) -> Result<u64, KafkaError> {
        self.membership
            .period_as_owner(&coordinator_key(name))
            .ok_or(KafkaError::NotCoordinator)
    }

    /// Refuses a request from before an outage, too: its member may have gone on elsewhere, and
    /// own other partitions than it has reported (KAFKA-35).
    fn check_period(&self, name: &str, period: u64) -> Result<(), KafkaError> {
        let is_same = self.check_coordinator(name)? == period;
        is_same.then_some(()).ok_or(KafkaError::NotCoordinator)
    }
}

/// The names that a pattern matches. Other requests are served meanwhile.
async fn find_matches(pattern: &str, names: &[String]) -> Result<BTreeSet<String>, KafkaError> {
    let whole = compile_pattern(pattern)?;
    let mut found = BTreeSet::new();
    for step in names.chunks(NAMES_PER_STEP) {
        tokio::task::yield_now().await;
        found.extend(step.iter().filter(|it| whole.is_match(it)).cloned());
    }
    Ok(found)
}

/// The key that is hashed to choose the coordinator of a group, whatever its protocol.
pub(crate) fn coordinator_key(group: &str) -> String {
    format!("group/{group}")
}
