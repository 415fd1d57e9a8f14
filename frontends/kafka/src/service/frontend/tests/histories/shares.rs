//! Members of a share group that read the topic `t`. They fetch at any front end, as with old
//! metadata, and some outlive their locks.

use milonga_store::topics::names::TopicId;

use super::super::*;
use super::reading::split_batches;
use super::share_check::{DELIVERY_LIMIT, Decision, SeenDelivery, ShareHistory};
use super::world::{PARTITIONS, Route, World};
use crate::protocol::messages::share_groups::{
    AcknowledgedPartition, AcknowledgedTopic, AcknowledgementBatch, AskedShareOffsets,
    DescribeShareOffsetsRequest, ShareAcknowledgeRequest, ShareFetchRequest, ShareFetchedPartition,
    ShareGroupHeartbeatRequest,
};

pub(super) const LETTERS: &str = "dlq.t";
const GROUP: &str = "g";
const LOCK_MS: u64 = 15_000;

pub(super) struct Queue<'a> {
    world: &'a World,
    topic: TopicId,
    pub(super) history: Mutex<ShareHistory>,
}

/// The requests of a member over one connection.
struct Session<'a> {
    connection: DuplexStream,
    member: &'a str,
    epoch: i32,
}

/// A record that a member has locked: its offset, its value and its delivery count.
type LockedRecord = (i64, String, i16);

impl<'a> Queue<'a> {
    pub(super) async fn create(world: &'a World) -> Self {
        world
            .create(LETTERS, &[("errors.deadletterqueue.group.enable", "true")])
            .await;
        let settings = [
            ("errors.deadletterqueue.copy.record.enable", "true"),
            ("errors.deadletterqueue.topic.name", LETTERS),
            ("share.auto.offset.reset", "earliest"),
            ("share.delivery.count.limit", &DELIVERY_LIMIT.to_string()),
            ("share.isolation.level", "read_committed"),
            ("share.record.lock.duration.ms", &LOCK_MS.to_string()),
        ];
        let configure = CatalogUpdate::ConfigureGroup {
            group: GROUP.to_owned(),
            settings: settings.map(|it| (it.0.into(), Some(it.1.into()))).into(),
        };
        let front = world.front_end(0).unwrap();
        front.namespace().change(&configure).await.unwrap();
        Self {
            world,
            topic: world.create("t", &[]).await,
            history: Mutex::default(),
        }
    }

    /// Runs four members until the faults end.
    pub(super) async fn work(&self) {
        let run = |member| async move {
            self.join(member).await;
            while !self.world.is_over() {
                self.run_session(member).await;
            }
        };
        futures_util::future::join_all(["a", "b", "c", "d"].map(run)).await;
    }

    /// Works until the group has no lag, once the producers have ended.
    pub(super) async fn drain(&self) {
        let request = DescribeShareOffsetsRequest {
            groups: vec![AskedShareOffsets {
                group_id: GROUP.to_owned(),
                topics: None,
            }],
        };
        for _ in 0..100 {
            self.run_session("a").await;
            let route = Route::Coordinator(GROUP);
            let found = self
                .world
                .retry(route, 1, &request, |it| it.groups[0].error_code);
            let found = found.await.unwrap();
            if found.groups[0].topics[0]
                .partitions
                .iter()
                .all(|it| it.lag == 0)
            {
                return;
            }
        }
        panic!("KAFKA-87: the group does not get to the end");
    }

    async fn join(&self, member: &str) {
        let request = ShareGroupHeartbeatRequest {
            group_id: GROUP.to_owned(),
            member_id: member.to_owned(),
            subscribed_topic_names: Some(vec!["t".to_owned()]),
            ..Default::default()
        };
        let joined = self
            .world
            .retry(Route::Coordinator(GROUP), 1, &request, |it| it.error_code);
        joined.await.unwrap();
    }

    /// Ends at the first request without a response, or when there are no records.
    async fn run_session(&self, member: &str) -> Option<()> {
        let world = self.world;
        world.idle(300).await;
        let mut session = Session {
            connection: world.connect(world.any_port())?,
            member,
            epoch: 0,
        };
        for _ in 0..20 {
            let asked_ms = world.clock.wall_ms();
            let fetched = self.fetch(&mut session).await.filter(|it| !it.is_empty())?;
            let received_ms = world.clock.wall_ms();
            let is_slow = !world.is_over() && world.one_in(40);
            world.idle(if is_slow { LOCK_MS } else { 200 }).await;
            for partition in &fetched {
                self.process(&mut session, partition, (asked_ms, received_ms))
                    .await;
            }
            world.idle(10).await;
        }
        Some(())
    }

    /// Returns the partitions with records.
    async fn fetch(&self, session: &mut Session<'_>) -> Option<Vec<ShareFetchedPartition>> {
        let all = (0..PARTITIONS).map(|partition| AcknowledgedPartition {
            partition,
            batches: vec![],
        });
        let request = ShareFetchRequest {
            group_id: Some(GROUP.to_owned()),
            member_id: Some(session.member.to_owned()),
            share_session_epoch: session.next_epoch(),
            max_bytes: 1 << 20,
            max_records: 15,
            share_acquire_mode: self.world.one_in(2).into(),
            topics: self.in_topic(all.collect()),
            ..Default::default()
        };
        let response = self
            .world
            .send_over(&mut session.connection, 2, &request)
            .await?;
        let partitions = response.topics.into_iter().flat_map(|it| it.partitions);
        Some(
            partitions
                .filter(|it| !it.acquired_records.is_empty())
                .collect(),
        )
    }

    /// Decides about each record, and notes its delivery.
    async fn process(
        &self,
        session: &mut Session<'_>,
        fetched: &ShareFetchedPartition,
        (asked_ms, received_ms): (u64, u64),
    ) {
        let decide = |it| match self.world.random.below(4) {
            0 => (it, Decision::Release),
            1 => (it, Decision::Reject),
            _ => (it, Decision::Accept),
        };
        let decided: Vec<_> = locked_in(fetched).into_iter().map(decide).collect();
        let is_confirmed = self.acknowledge(session, fetched.partition, &decided).await;
        let confirmed_ms = is_confirmed.then(|| self.world.clock.wall_ms());
        for ((_, value, count), decision) in decided {
            let seen = SeenDelivery {
                count,
                decision,
                asked_ms,
                received_ms,
                confirmed_ms,
            };
            self.history.lock().entry(value).or_default().push(seen);
        }
    }

    async fn acknowledge(
        &self,
        session: &mut Session<'_>,
        partition: i32,
        decided: &[(LockedRecord, Decision)],
    ) -> bool {
        let batches = decided
            .iter()
            .map(|((offset, ..), decision)| AcknowledgementBatch {
                first_offset: *offset,
                last_offset: *offset,
                types: vec![*decision as i8],
            });
        let batches = batches.collect();
        let request = ShareAcknowledgeRequest {
            group_id: Some(GROUP.to_owned()),
            member_id: Some(session.member.to_owned()),
            share_session_epoch: session.next_epoch(),
            topics: self.in_topic(vec![AcknowledgedPartition { partition, batches }]),
            ..Default::default()
        };
        let response = self
            .world
            .send_over(&mut session.connection, 2, &request)
            .await;
        response.is_some_and(|it| it.error_code == 0 && it.topics[0].partitions[0].error_code == 0)
    }

    fn in_topic(&self, partitions: Vec<AcknowledgedPartition>) -> Vec<AcknowledgedTopic> {
        vec![AcknowledgedTopic {
            topic_id: self.topic,
            partitions,
        }]
    }
}

impl Session<'_> {
    fn next_epoch(&mut self) -> i32 {
        self.epoch += 1;
        self.epoch - 1
    }
}

fn locked_in(fetched: &ShareFetchedPartition) -> Vec<LockedRecord> {
    let mut records = BTreeMap::new();
    for (first, batch) in split_batches(fetched.records.0.concat().into()) {
        records.extend((first..).zip(values(&batch)));
    }
    let mut locked = vec![];
    for range in &fetched.acquired_records {
        let offsets = range.first_offset..=range.last_offset;
        locked.extend(offsets.map(|it| (it, records.remove(&it).unwrap(), range.delivery_count)));
    }
    locked
}
