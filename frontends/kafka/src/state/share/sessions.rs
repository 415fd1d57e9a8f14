//! Share sessions: the partitions that each member fetches from at this front end. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::protocol::error::KafkaError;
use crate::state::consumer_group::{PartitionId, PartitionSet};

/// The epochs of the requests that open and close a session.
pub(crate) const OPENING: i32 = 0;
pub(crate) const CLOSING: i32 = -1;
/// Sessions of a front end, as in Kafka, and the partitions in all of them.
pub(super) const SESSIONS_MAX: usize = 2_000;
const PARTITIONS_MAX: usize = 1_000_000;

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
    next_epoch: i32,
    fetches: usize,
    partitions: PartitionSet,
}

#[derive(Debug, Default)]
pub(crate) struct ShareSessions {
    all: BTreeMap<ShareClient, ShareSession>,
    partitions: usize,
}

impl ShareSessions {
    /// Opens, continues or closes a session. Returns the partitions to fetch from; each request
    /// begins with another, so that a busy one starves none.
    pub(crate) fn advance(
        &mut self,
        client: &ShareClient,
        step: SessionStep,
    ) -> Result<Vec<PartitionId>, KafkaError> {
        if step.epoch == OPENING {
            if !step.is_fetch {
                return Err(KafkaError::InvalidShareSessionEpoch);
            }
            self.remove(client);
        } else {
            let known = self
                .all
                .get(client)
                .ok_or(KafkaError::UnknownShareSession)?;
            if step.epoch != CLOSING && step.epoch != known.next_epoch {
                return Err(KafkaError::InvalidShareSessionEpoch);
            }
        }
        let mut session = self.remove(client).unwrap_or_default();
        if step.epoch == CLOSING {
            return Ok(vec![]);
        }
        session.connection = step.connection;
        session.next_epoch = step.epoch.checked_add(1).unwrap_or(1);
        session.partitions.extend(step.added);
        for partition in &step.forgotten {
            session.partitions.remove(partition);
        }
        let count = session.partitions.len();
        if self.all.len() >= SESSIONS_MAX || self.partitions + count > PARTITIONS_MAX {
            return Err(KafkaError::TooManyShareSessions);
        }
        let mut fetched: Vec<_> = session.partitions.iter().copied().collect();
        fetched.rotate_left(session.fetches % count.max(1));
        session.fetches += usize::from(step.is_fetch);
        self.partitions += count;
        self.all.insert(client.clone(), session);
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
            self.remove(client);
        }
        clients
    }

    fn remove(&mut self, client: &ShareClient) -> Option<ShareSession> {
        self.all
            .remove(client)
            .inspect(|it| self.partitions -= it.partitions.len())
    }
}
