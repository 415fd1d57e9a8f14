//! Fetch sessions: the partitions that each consumer reads at one front end. Within a session,
//! requests and responses list only the partitions that have changed. Pure.
//!
//! Sessions are a cache. A client whose session is unknown begins another with a full request.
//!
//! - KAFKA-30 A response leaves a partition out only if it has no records and no error, and the
//!   session's last answer for it had the same offsets and no error.
//! - KAFKA-33 Sessions and their partitions are limited. Beyond the limits, clients are served
//!   without a session.
//! - AUTH-16 To other users a session does not exist: they can neither use nor close it.
//!
//! Source: KIP-227.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::TopicKey;

use crate::protocol::messages::records::{
    EpochEnd, FetchPartition, FetchRequest, FetchTopics, FetchedPartition,
};
use crate::protocol::topic_id::KeyedPartitions;

/// Sessions of a front end, as in Kafka, and their partitions together.
const SESSIONS_MAX: usize = 1_000;
const PARTITIONS_MAX: usize = 200_000;
/// A session that was not used for this long gives way to new ones.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// The epochs of full requests: one begins a session, the other wants none.
const OPENING_EPOCH: i32 = 0;
const CLOSING_EPOCH: i32 = -1;

/// The sessions of a front end.
#[derive(Debug, Default)]
pub(crate) struct FetchSessions {
    sessions: BTreeMap<i32, FetchSession>,
    /// Partitions of all sessions.
    partition_count: usize,
}

/// The place of a request in its session.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct SessionTurn {
    pub(crate) id: i32,
    next_epoch: i32,
}

#[derive(Debug)]
struct FetchSession {
    /// The name of the client that began it.
    owner: Option<String>,
    next_epoch: i32,
    has_topic_ids: bool,
    used: Moment,
    partitions: BTreeMap<(TopicKey, i32), SessionPartition>,
    /// The highest rank that was given out.
    last_rank: u64,
}

#[derive(Debug, Default)]
struct SessionPartition {
    wanted: FetchPartition,
    /// Partitions are read in this order. One that had records goes last, so that none starves.
    rank: u64,
    /// High watermark, last stable offset and log start offset, if the client knows them.
    reported: Option<[i64; 3]>,
}

impl FetchSessions {
    /// Applies a request to its session, and makes it list all partitions to read. Returns `None`
    /// if it is served without a session. The id of a new one comes from `random`, so that clients
    /// of an earlier process at this address do not hit it.
    ///
    /// # Errors
    /// [`KafkaError::UnknownFetchSession`], [`KafkaError::InvalidFetchSessionEpoch`] or
    /// [`KafkaError::FetchSessionTopicId`]. The client begins again with a full request.
    pub(crate) fn begin(
        &mut self,
        request: &mut FetchRequest,
        owner: Option<&str>,
        now: Moment,
        random: u64,
    ) -> Result<Option<SessionTurn>, KafkaError> {
        let id = request.session_id;
        let known = self
            .sessions
            .get(&id)
            .filter(|it| it.owner.as_deref() == owner);
        if matches!(request.session_epoch, OPENING_EPOCH | CLOSING_EPOCH) {
            if known.is_some() {
                self.remove(id);
            }
            let opens = request.session_epoch == OPENING_EPOCH;
            return Ok(opens
                .then(|| self.open(request, owner, now, random))
                .flatten());
        }

        known
            .ok_or(KafkaError::UnknownFetchSession)?
            .check(request)?;
        let mut session = self.remove(id).ok_or(KafkaError::UnknownFetchSession)?;
        session.apply(request, now);
        request.topics = session.list_partitions();

        if session.partitions.is_empty() {
            return Ok(None);
        }
        if !self.make_room(session.partitions.len(), now) {
            return Err(KafkaError::UnknownFetchSession);
        }
        Ok(Some(self.insert(id, session)))
    }

    /// Removes the answers that tell the client nothing new (KAFKA-30). Nothing is known in a new
    /// session, so its first response is full.
    ///
    /// # Errors
    /// Those of [`FetchSessions::begin`], if the session has ended or gone on meanwhile.
    pub(crate) fn finish(
        &mut self,
        turn: SessionTurn,
        answers: &mut FetchTopics<FetchedPartition>,
    ) -> Result<(), KafkaError> {
        let session = self.sessions.get_mut(&turn.id);
        let session = session.ok_or(KafkaError::UnknownFetchSession)?;
        if session.next_epoch != turn.next_epoch {
            return Err(KafkaError::InvalidFetchSessionEpoch);
        }

        answers.retain_mut(|KeyedPartitions { topic, partitions }| {
            let mut key = (topic.clone(), 0);
            partitions.retain(|answer| {
                key.1 = answer.partition;
                session.note_answer(&key, answer)
            });
            !partitions.is_empty()
        });
        Ok(())
    }

    fn open(
        &mut self,
        request: &FetchRequest,
        owner: Option<&str>,
        now: Moment,
        random: u64,
    ) -> Option<SessionTurn> {
        let id = i32::try_from(random >> 33).ok()?;
        let count = request.topics.iter().map(|it| it.partitions.len()).sum();
        if id == 0 || count == 0 || self.sessions.contains_key(&id) || !self.make_room(count, now) {
            return None;
        }

        let mut session = FetchSession {
            owner: owner.map(str::to_owned),
            next_epoch: OPENING_EPOCH,
            has_topic_ids: request.has_topic_ids.holds(),
            used: now,
            partitions: BTreeMap::new(),
            last_rank: 0,
        };
        session.apply(request, now);
        Some(self.insert(id, session))
    }

    /// True if another session with so many partitions fits, if need be without the idle ones.
    fn make_room(&mut self, partitions: usize, now: Moment) -> bool {
        let fits = |all: &Self| {
            all.sessions.len() < SESSIONS_MAX && all.partition_count + partitions <= PARTITIONS_MAX
        };
        if !fits(self) {
            self.sessions.retain(|_, it| now.since(it.used) < IDLE_MAX);
            self.partition_count = self.sessions.values().map(|it| it.partitions.len()).sum();
        }
        fits(self)
    }

    fn insert(&mut self, id: i32, session: FetchSession) -> SessionTurn {
        let next_epoch = session.next_epoch;
        self.partition_count += session.partitions.len();
        self.sessions.insert(id, session);
        SessionTurn { id, next_epoch }
    }

    fn remove(&mut self, id: i32) -> Option<FetchSession> {
        let session = self.sessions.remove(&id)?;
        self.partition_count -= session.partitions.len();
        Some(session)
    }
}

impl FetchSession {
    fn check(&self, request: &FetchRequest) -> Result<(), KafkaError> {
        if request.session_epoch != self.next_epoch {
            return Err(KafkaError::InvalidFetchSessionEpoch);
        }
        if request.has_topic_ids.holds() != self.has_topic_ids {
            return Err(KafkaError::FetchSessionTopicId);
        }
        Ok(())
    }

    fn apply(&mut self, request: &FetchRequest, now: Moment) {
        self.next_epoch = self.next_epoch.checked_add(1).unwrap_or(1);
        self.used = now;
        for KeyedPartitions { topic, partitions } in &request.topics {
            for wanted in partitions {
                self.last_rank += 1;
                let entry = self.partitions.entry((topic.clone(), wanted.partition));
                let known = entry.or_insert_with(|| SessionPartition {
                    rank: self.last_rank,
                    ..SessionPartition::default()
                });
                known.wanted = wanted.clone();
            }
        }
        for KeyedPartitions { topic, partitions } in &request.forgotten_topics {
            for number in partitions {
                self.partitions.remove(&(topic.clone(), *number));
            }
        }
    }

    fn list_partitions(&self) -> FetchTopics<FetchPartition> {
        let mut all: Vec<_> = self.partitions.iter().collect();
        all.sort_unstable_by_key(|(_, it)| it.rank);
        all.chunk_by(|((one, _), _), ((next, _), _)| one == next)
            .map(|of_topic| {
                let ((topic, _), _) = of_topic[0];
                KeyedPartitions {
                    topic: topic.clone(),
                    partitions: of_topic.iter().map(|(_, it)| it.wanted.clone()).collect(),
                }
            })
            .collect()
    }

    /// Returns true if the client needs this answer.
    fn note_answer(&mut self, key: &(TopicKey, i32), answer: &FetchedPartition) -> bool {
        let Some(known) = self.partitions.get_mut(key) else {
            return true;
        };
        let has_records = !answer.records.0.is_empty();
        if has_records {
            self.last_rank += 1;
            known.rank = self.last_rank;
        }

        let is_served = answer.error_code == 0 && answer.diverging_epoch == EpochEnd::default();
        let offsets = is_served.then_some([
            answer.high_watermark,
            answer.last_stable_offset,
            answer.log_start_offset,
        ]);
        let before = std::mem::replace(&mut known.reported, offsets);
        has_records || !is_served || before != offsets
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::Clock;

    use super::*;

    /// Sends a request with these partitions. Returns the id of its session.
    fn send(
        sessions: &mut FetchSessions,
        (id, session_epoch): (usize, i32),
        numbers: std::ops::Range<usize>,
        now: Moment,
    ) -> Result<Option<i32>, KafkaError> {
        let wanted = |number: usize| FetchPartition {
            partition: number.try_into().unwrap(),
            ..FetchPartition::default()
        };
        let mut request = FetchRequest {
            session_id: id.try_into().unwrap(),
            session_epoch,
            topics: vec![KeyedPartitions {
                topic: TopicKey::Name("t".to_owned()),
                partitions: numbers.map(wanted).collect(),
            }],
            ..FetchRequest::default()
        };
        let turn = sessions.begin(&mut request, None, now, u64::try_from(id).unwrap() << 33)?;
        Ok(turn.map(|it| it.id))
    }

    /// KAFKA-33.
    #[tokio::test(start_paused = true)]
    async fn a_full_cache_gives_up_only_idle_sessions() {
        let mut sessions = FetchSessions::default();
        let start = Clock::simulated(0, 0).now();
        for id in 1..=SESSIONS_MAX {
            assert!(send(&mut sessions, (id, 0), 0..1, start).unwrap().is_some());
        }
        let later = start.plus(IDLE_MAX / 2);
        assert_eq!(send(&mut sessions, (5_000, 0), 0..1, later), Ok(None));
        assert_eq!(send(&mut sessions, (1, 1), 0..0, later), Ok(Some(1)));

        let last = start.plus(IDLE_MAX);
        assert_eq!(send(&mut sessions, (5_000, 0), 0..1, last), Ok(Some(5_000)));
        assert_eq!(send(&mut sessions, (1, 2), 0..0, last), Ok(Some(1)));
        let evicted = send(&mut sessions, (2, 1), 0..0, last);
        assert_eq!(evicted, Err(KafkaError::UnknownFetchSession));
    }

    /// KAFKA-33.
    #[tokio::test(start_paused = true)]
    async fn a_session_that_outgrows_the_cache_ends() {
        let mut sessions = FetchSessions::default();
        let now = Clock::simulated(0, 0).now();
        let too_many = 0..PARTITIONS_MAX + 1;
        assert_eq!(send(&mut sessions, (1, 0), too_many.clone(), now), Ok(None));
        assert_eq!(send(&mut sessions, (1, 0), 0..1, now), Ok(Some(1)));

        let grown = send(&mut sessions, (1, 1), too_many, now);

        assert_eq!(grown, Err(KafkaError::UnknownFetchSession));
        assert_eq!((sessions.sessions.len(), sessions.partition_count), (0, 0));
    }
}
