//! Share sessions: the partitions that each member fetches from at this front end. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_objects::limits::{LimitValue, Room};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::consumer_group::{PartitionId, PartitionSet};

/// The epochs of the requests that open and close a session.
pub(crate) const OPENING: i32 = 0;
pub(crate) const CLOSING: i32 = -1;
/// Sessions of a front end, as in Kafka, and the partitions in all of them.
pub(super) const SESSIONS_MAX: usize = 2_000;
const PARTITIONS_MAX: usize = 1_000_000;
/// One connection gets this fraction of both, and one user its fair share (LIMIT-1).
const CONNECTION_DIVISOR: usize = 16;

/// A member of a share group.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct ShareClient {
    pub(crate) group: String,
    pub(crate) member: Arc<str>,
}

/// The part of a request that concerns its session.
#[derive(Debug, Default)]
pub(crate) struct SessionStep {
    pub(crate) connection: u64,
    /// The name of the client, if it is a user with limits.
    pub(crate) user: Option<Arc<str>>,
    pub(crate) epoch: i32,
    /// False for a request that only acknowledges.
    pub(crate) is_fetch: bool,
    pub(crate) added: PartitionSet,
    pub(crate) forgotten: Vec<PartitionId>,
}

#[derive(Debug, Default)]
struct ShareSession {
    /// The connection of the last request. The session ends with it.
    connection: u64,
    user: Option<Arc<str>>,
    next_epoch: i32,
    fetches: usize,
    partitions: PartitionSet,
}

#[derive(Debug, Default)]
pub(crate) struct ShareSessions {
    all: BTreeMap<ShareClient, ShareSession>,
}

impl ShareSessions {
    /// Opens, continues or closes a session. Returns the partitions to fetch from; each request
    /// begins with another, so that a busy one starves none.
    pub(crate) fn advance(
        &mut self,
        client: &ShareClient,
        step: SessionStep,
    ) -> Result<Vec<PartitionId>, KafkaError> {
        let known = self.all.get(client).filter(|_| step.epoch != OPENING);
        match known {
            None if step.epoch != OPENING => return Err(KafkaError::UnknownShareSession),
            None if step.is_fetch => {}
            Some(_) if step.epoch == CLOSING => {
                self.all.remove(client);
                return Ok(vec![]);
            }
            Some(known) if step.epoch == known.next_epoch => {}
            None | Some(_) => return Err(KafkaError::InvalidShareSessionEpoch),
        }

        let mut partitions = step.added;
        partitions.extend(known.iter().flat_map(|it| &it.partitions));
        for partition in &step.forgotten {
            partitions.remove(partition);
        }
        let count = partitions.len();
        if known.is_none_or(|it| it.connection != step.connection || it.partitions.len() < count) {
            self.check_room(client, (step.connection, step.user.as_ref()), count)?;
        }

        let session = self.all.entry(client.clone()).or_default();
        session.connection = step.connection;
        session.user = step.user;
        session.next_epoch = step.epoch.checked_add(1).unwrap_or(1);
        session.partitions = partitions;
        let mut fetched: Vec<_> = session.partitions.iter().copied().collect();
        fetched.rotate_left(session.fetches % count.max(1));
        session.fetches += usize::from(step.is_fetch);
        Ok(fetched)
    }

    /// Ends the sessions of a connection, and returns their members.
    pub(crate) fn disconnect(&mut self, connection: u64) -> Vec<ShareClient> {
        let ended = self
            .all
            .iter()
            .filter(|(_, it)| it.connection == connection);
        let clients: Vec<_> = ended.map(|(client, _)| client.clone()).collect();
        for client in &clients {
            self.all.remove(client);
        }
        clients
    }

    /// True if a member has a session at this connection.
    pub(crate) fn is_at(&self, client: &ShareClient, connection: u64) -> bool {
        self.all
            .get(client)
            .is_some_and(|session| session.connection == connection)
    }

    /// True if a member has a session at another connection.
    pub(crate) fn is_elsewhere(&self, client: &ShareClient, connection: u64) -> bool {
        self.all
            .get(client)
            .is_some_and(|it| it.connection != connection)
    }

    fn check_room(
        &self,
        client: &ShareClient,
        (connection, user): (u64, Option<&Arc<str>>),
        partitions: usize,
    ) -> Result<(), KafkaError> {
        let others = self
            .all
            .iter()
            .filter(|(it, _)| *it != client)
            .map(|(_, it)| it);
        let own = others.clone().filter(|it| it.connection == connection);
        let fits = |sessions: Vec<&ShareSession>, divisor| {
            let taken: usize = sessions.iter().map(|it| it.partitions.len()).sum();
            sessions.len() < SESSIONS_MAX / divisor
                && taken + partitions <= PARTITIONS_MAX / divisor
        };

        let is_fair = |size: fn(&ShareSession) -> usize, added: usize, capacity: usize| {
            let of_user = others.clone().filter(|it| it.user.as_ref() == user);
            let own = of_user.map(size).sum::<usize>() as u64;
            let room = Room::within(
                capacity as u64,
                others.clone().map(size).sum::<usize>() as u64,
            );
            LimitValue::FairShare.allowed(own, room) >= Some(own + added as u64)
        };
        let has_share = user.is_none()
            || is_fair(|_| 1, 1, SESSIONS_MAX)
                && is_fair(|it| it.partitions.len(), partitions, PARTITIONS_MAX);

        (has_share && fits(own.collect(), CONNECTION_DIVISOR) && fits(others.collect(), 1))
            .then_some(())
            .ok_or(KafkaError::TooManyShareSessions)
    }
}
