//! Members of `consumer` groups that read the topic `t`. They come, go and outlive their sessions.

use milonga_store::topics::groups::consumer_group::{JOINING, LEAVING};
use milonga_store::topics::names::TopicId;

use super::super::client::only;
use super::super::*;
use super::consumer_check::{ConsumerEvent, ConsumerHistory};
use super::producers::Producer;
use super::reading::{Place, Records, fetch_committed};
use super::world::{PARTITIONS, Route, World};
use crate::protocol::messages::consumer_groups::{ConsumerGroupHeartbeatRequest, PartitionsById};
use crate::protocol::messages::offsets::{
    OffsetCommitPartition, OffsetCommitRequest, OffsetFetchRequest,
};
use crate::protocol::messages::transactions::{TxnOffsetCommitPartition, TxnOffsetCommitRequest};

pub(super) struct Group<'a> {
    pub(super) world: &'a World,
    pub(super) name: &'a str,
    pub(super) topic: TopicId,
    /// The topic to which its members copy the records, in transactions with their offsets.
    pub(super) output: Option<&'a str>,
    pub(super) history: Mutex<ConsumerHistory>,
}

impl Group<'_> {
    /// Runs three consumers until the faults end. The first stops in the middle of its work, and
    /// goes on when another has its partition.
    pub(super) async fn consume(&self) {
        let run = |number| async move {
            let id = format!("{}-{number}", self.name);
            let mut consumer = Consumer::new(self, number, &id).await;
            while !self.world.is_over() || (number > 0 && self.waits_for_stalled()) {
                consumer.poll().await;
                if self.world.one_in(15) {
                    consumer.leave().await;
                }
            }
            consumer.leave().await;
        };
        futures_util::future::join_all((0..3).map(run)).await;
    }

    /// Reads the rest with one consumer, once the producers have ended.
    pub(super) async fn drain(&self) {
        let mut consumer = Consumer::new(self, 3, self.name).await;
        for _ in 0..200 {
            if consumer.poll().await == PARTITIONS {
                return;
            }
        }
        panic!("KAFKA-86: the group does not get to the end");
    }

    /// True while the first consumer has a partition that no other has taken since.
    fn waits_for_stalled(&self) -> bool {
        let mut holders = BTreeMap::new();
        for &(consumer, event) in self.history.lock().iter() {
            match event {
                ConsumerEvent::Took { partition, .. } => holders.insert(partition, consumer),
                ConsumerEvent::GaveUp(partition) => holders.remove(&partition),
                _ => None,
            };
        }
        holders.values().any(|it| *it == 0)
    }
}

struct Consumer<'a> {
    world: &'a World,
    group: &'a Group<'a>,
    number: u8,
    producer: Producer<'a>,
    /// A new one for each membership, since a late request to leave would end the next.
    member: u64,
    epoch: i32,
    /// The next offset of each of its partitions, once that is known.
    owned: BTreeMap<i32, Option<i64>>,
    will_stall: bool,
}

impl<'a> Consumer<'a> {
    async fn new(group: &'a Group<'a>, number: u8, transactional_id: &'a str) -> Self {
        let world = group.world;
        Self {
            world,
            group,
            number,
            producer: Producer::start(world, transactional_id).await,
            member: world.random.next(),
            epoch: JOINING,
            owned: BTreeMap::new(),
            will_stall: number == 0,
        }
    }

    /// Returns the number of partitions that had nothing new.
    async fn poll(&mut self) -> i32 {
        self.world.idle(700).await;
        self.heartbeat().await;
        let mut finished = 0;
        for (partition, offset) in self.owned.clone() {
            let next = match offset {
                Some(offset) => self.process((partition, offset)).await,
                None => self.find_offset(partition).await,
            };
            finished += i32::from(next.is_some() && next == offset);
            self.owned.insert(partition, next);
            if offset.is_some() && next.is_none() {
                break;
            }
        }
        finished
    }

    async fn leave(&mut self) {
        self.own(&[]);
        self.epoch = LEAVING;
        self.heartbeat().await;
        (self.member, self.epoch) = (self.world.random.next(), JOINING);
    }

    async fn heartbeat(&mut self) {
        let owned = self.owned.keys().map(|it| PartitionsById {
            topic_id: self.group.topic,
            partitions: vec![*it],
        });
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.name.to_owned(),
            member_id: self.member.to_string(),
            member_epoch: self.epoch,
            rebalance_timeout_ms: 300_000,
            subscribed_topic_names: Some(vec!["t".to_owned()]),
            topic_partitions: Some(owned.collect()),
            ..Default::default()
        };
        let sent_ms = self.world.clock.wall_ms();
        match self
            .world
            .retry(self.route(), 1, &request, |it| it.error_code)
            .await
        {
            Ok(response) => {
                self.note(ConsumerEvent::Renewed { sent_ms });
                self.epoch = response.member_epoch;
                if let Some(assigned) = response.assignment {
                    self.own(
                        assigned
                            .topic_partitions
                            .first()
                            .map_or(&[], |it| &it.partitions),
                    );
                }
            }
            Err(25 | 110) => {
                self.own(&[]);
                self.epoch = JOINING;
            }
            Err(code) => panic!("a heartbeat failed with {code}"),
        }
    }

    fn own(&mut self, partitions: &[i32]) {
        let now_ms = self.world.clock.wall_ms();
        for partition in 0..PARTITIONS {
            match (
                self.owned.contains_key(&partition),
                partitions.contains(&partition),
            ) {
                (false, true) => {
                    self.owned.insert(partition, None);
                    self.note(ConsumerEvent::Took { partition, now_ms });
                }
                (true, false) => {
                    self.owned.remove(&partition);
                    self.note(ConsumerEvent::GaveUp(partition));
                }
                (true, true) | (false, false) => {}
            }
        }
    }

    async fn find_offset(&self, partition: i32) -> Option<i64> {
        let request = OffsetFetchRequest {
            group_id: self.group.name.to_owned(),
            topics: Some(only("t", partition)),
            require_stable: true,
            ..Default::default()
        };
        let response = self.world.send(self.route(), 7, &request).await?;
        let found = &response.topics[0].partitions[0];
        let offset = (found.error_code == 0).then_some(found.offset.max(0))?;
        self.note(ConsumerEvent::Resumed((partition, offset)));
        Some(offset)
    }

    /// Returns the next offset, unless the commit has failed.
    async fn process(&mut self, from: Place) -> Option<i64> {
        let (records, next) = fetch_committed(self.world, Route::Any, "t", from).await;
        if records.is_empty() {
            return Some(next);
        }
        if std::mem::take(&mut self.will_stall) && !self.world.is_over() {
            while self.group.waits_for_stalled() {
                self.world.idle(1_000).await;
            }
        }
        let place = (from.0, next);
        self.note(ConsumerEvent::Processed(place));
        let committed = match self.group.output {
            Some(output) => self.copy(output, &records, place).await,
            None => self.commit(place).await,
        };
        match committed {
            Ok(()) => self.note(ConsumerEvent::Committed(place)),
            Err(22 | 25 | 47 | 90 | 113) => {
                self.producer = Producer::start(self.world, self.producer.id).await;
            }
            Err(code) => panic!("a commit failed with {code}"),
        }
        committed.is_ok().then_some(next)
    }

    async fn commit(&self, (partition, offset): Place) -> Result<(), i16> {
        let entry = OffsetCommitPartition {
            partition,
            offset,
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: self.group.name.to_owned(),
            member_id: self.member.to_string(),
            generation_id: self.epoch,
            topics: only("t", entry),
            ..Default::default()
        };
        let done = self.world.retry(self.route(), 9, &request, |it| {
            it.topics[0].partitions[0].error_code
        });
        done.await.map(drop)
    }

    async fn copy(&mut self, output: &str, records: &Records, next: Place) -> Result<(), i16> {
        let values: Vec<_> = records.values().map(String::as_str).collect();
        self.producer.write((output, next.0), &values).await?;
        let entry = TxnOffsetCommitPartition {
            partition: next.0,
            offset: next.1,
            ..Default::default()
        };
        let request = TxnOffsetCommitRequest {
            transactional_id: self.producer.id.to_owned(),
            producer_id: self.producer.name.id,
            producer_epoch: self.producer.name.epoch,
            group_id: self.group.name.to_owned(),
            member_id: self.member.to_string(),
            generation_id: self.epoch,
            topics: only("t", entry),
            ..Default::default()
        };
        self.world.send_late(5, request.clone());
        let added = self.world.retry(self.route(), 5, &request, |it| {
            it.topics[0].partitions[0].error_code
        });
        added.await?;
        self.producer.end(true).await
    }

    fn route(&self) -> Route<'a> {
        Route::Coordinator(self.group.name)
    }

    fn note(&self, event: ConsumerEvent) {
        self.group.history.lock().push((self.number, event));
    }
}
