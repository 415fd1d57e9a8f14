//! Idempotent and transactional producers, and the check of their records.
//!
//! - KAFKA-85 An acknowledged record is there once, at its offset. A transaction is there whole or
//!   not at all, as its producer was told, however late copies of the requests of version 2 arrive.

use std::collections::BTreeSet;

use milonga_store::topics::names::TopicPartitions;
use milonga_store::topics::transaction_table::ProducerName;

use super::super::client::write_request;
use super::super::*;
use super::reading::{Place, Records};
use super::world::{PARTITIONS, Route, World};
use super::{Verdict, require};
use crate::protocol::messages::records::ProduceRequest;
use crate::protocol::messages::transactions::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
};

/// The knowledge of the producers of the topic `t`.
#[derive(Default)]
pub(super) struct ProducerHistory {
    pub(super) acknowledged: Vec<(Place, String)>,
    /// The values of each transaction that was to commit, and true if that was confirmed.
    pub(super) commits: Vec<(Vec<String>, bool)>,
}

impl ProducerHistory {
    pub(super) fn check(&self, stored: &Records) -> Verdict {
        let mut rest = BTreeSet::new();
        for value in stored.values() {
            require(rest.insert(value), "written twice", value)?;
        }
        for (place, value) in &self.acknowledged {
            require(stored.get(place) == Some(value), "not at its offset", value)?;
            rest.remove(value);
        }
        for (values, is_confirmed) in &self.commits {
            let found = values.iter().filter(|it| rest.remove(it)).count();
            require(found == 0 || found == values.len(), "torn", values)?;
            require(found > 0 || !is_confirmed, "lost", values)?;
        }
        require(rest.is_empty(), "aborted, but there", &rest)
    }
}

/// Sends each batch until it is acknowledged.
pub(super) async fn produce_plainly(world: &World, history: &Mutex<ProducerHistory>, id: i32) {
    let partition = id % PARTITIONS;
    for sequence in (0..).step_by(2).take_while(|_| !world.is_over()) {
        let values = [0, 1].map(|it| format!("{id}/{}", sequence + it));
        let sent = batch((id.into(), 0, sequence), 0, &[&values[0], &values[1]]);
        let offset = store(world, 12, &write_request(None, "t", partition, sent)).await;
        let places = (offset.unwrap()..).map(|it| (partition, it));
        history.lock().acknowledged.extend(places.zip(values));
        world.idle(100).await;
    }
}

/// Writes transactions of version 1. Their end is not repeated: a late one could end the next.
pub(super) async fn transact_v1(world: &World, history: &Mutex<ProducerHistory>, id: &str) {
    let mut producer = Producer::start(world, id).await;
    let mut sequence = 0;
    while !world.is_over() {
        let (values, commits) = (producer.values(sequence), !world.one_in(3));
        let is_ended = producer.run_v1(sequence, &values, commits).await.is_some();
        history
            .lock()
            .commits
            .extend(commits.then_some((values, is_ended)));
        sequence += 1;
        if !is_ended {
            (producer, sequence) = (Producer::start(world, id).await, 0);
        }
        world.idle(100).await;
    }
}

/// Writes transactions of version 2, with pauses between the records in which late requests arrive.
pub(super) async fn transact_v2(world: &World, history: &Mutex<ProducerHistory>, id: &str) {
    let mut producer = Producer::start(world, id).await;
    while !world.is_over() {
        let (values, commits) = (producer.values(0), !world.one_in(3));
        let late = producer.write_request(("t", 0), 1, &["late"]);
        let ended = async {
            for (number, value) in (0..).zip(&values) {
                producer.write(("t", number), &[value]).await?;
                world.idle(100).await;
            }
            producer.end(commits).await
        };
        let ended = ended.await;
        history
            .lock()
            .commits
            .extend(commits.then_some((values, ended.is_ok())));
        match ended {
            Ok(()) => world.send_late(12, late),
            // A late copy of its own start has fenced it.
            Err(47 | 90) => producer = Producer::start(world, id).await,
            Err(code) => panic!("a transaction failed with {code}"),
        }
    }
}

/// A transactional producer.
pub(super) struct Producer<'a> {
    world: &'a World,
    pub(super) id: &'a str,
    pub(super) name: ProducerName,
}

impl<'a> Producer<'a> {
    /// Ends what the last producer of this id has left open.
    pub(super) async fn start(world: &'a World, id: &'a str) -> Self {
        let request = InitProducerIdRequest {
            transactional_id: Some(id.to_owned()),
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        let begun = world.retry(Route::Any, 5, &request, |it| it.error_code);
        let begun = begun.await.unwrap();
        let name = ProducerName {
            id: begun.producer_id,
            epoch: begun.producer_epoch,
        };
        Self { world, id, name }
    }

    /// Writes the only batch of a transaction of version 2 to a partition.
    pub(super) async fn write(&self, to: (&str, i32), values: &[&str]) -> Result<i64, i16> {
        let request = self.write_request(to, 0, values);
        if self.world.one_in(3) {
            self.world.send_late(12, request.clone());
        }
        store(self.world, 12, &request).await
    }

    /// Ends a transaction of version 2.
    pub(super) async fn end(&mut self, commits: bool) -> Result<(), i16> {
        let request = self.end_request(commits);
        self.world.send_late(5, request.clone());
        let ended = self
            .world
            .retry(Route::Any, 5, &request, |it| it.error_code);
        self.name.epoch += 1;
        assert_eq!(ended.await?.producer_epoch, self.name.epoch, "KAFKA-40");
        Ok(())
    }

    /// Returns `None` if the outcome is unknown.
    async fn run_v1(&self, sequence: i32, values: &[String], commits: bool) -> Option<()> {
        let add = AddPartitionsToTxnRequest {
            transactional_id: self.id.to_owned(),
            producer_id: self.name.id,
            producer_epoch: self.name.epoch,
            topics: vec![TopicPartitions {
                name: "t".to_owned(),
                partitions: (0..PARTITIONS).collect(),
            }],
            ..Default::default()
        };
        let added = self.world.retry(Route::Any, 3, &add, |it| {
            it.topics[0].partitions[0].error_code
        });
        added.await.ok()?;
        for (number, value) in (0..).zip(values) {
            let request = self.write_request(("t", number), sequence, &[value]);
            store(self.world, 11, &request).await.ok()?;
        }
        let ended = self
            .world
            .send(Route::Any, 4, &self.end_request(commits))
            .await?;
        (ended.error_code == 0).then_some(())
    }

    /// A new value for each partition.
    fn values(&self, sequence: i32) -> Vec<String> {
        let value = |number| format!("{}/{}/{sequence}/{number}", self.id, self.name.epoch);
        (0..PARTITIONS).map(value).collect()
    }

    fn write_request(&self, to: (&str, i32), sequence: i32, values: &[&str]) -> ProduceRequest {
        let sent = transactional((self.name.id, self.name.epoch, sequence), values);
        write_request(Some(self.id), to.0, to.1, sent)
    }

    fn end_request(&self, committed: bool) -> EndTxnRequest {
        EndTxnRequest {
            transactional_id: self.id.to_owned(),
            producer_id: self.name.id,
            producer_epoch: self.name.epoch,
            committed,
            ..Default::default()
        }
    }
}

/// Returns the offset of the batch.
async fn store(world: &World, version: i16, request: &ProduceRequest) -> Result<i64, i16> {
    let stored = world.retry(Route::Any, version, request, |it| {
        it.topics[0].partitions[0].error_code
    });
    Ok(stored.await?.topics[0].partitions[0].base_offset)
}

#[test]
fn wrong_records_are_found() {
    let values = |text: &str| text.chars().map(String::from).collect::<Vec<_>>();
    let history = ProducerHistory {
        acknowledged: vec![((0, 0), "a".to_owned())],
        commits: vec![(values("bc"), true), (values("de"), false)],
    };
    for (stored, expected) in [
        ("abc", Ok(())),
        ("abcde", Ok(())),
        ("abca", Err("written twice")),
        ("bca", Err("not at its offset")),
        ("abcd", Err("torn")),
        ("ade", Err("lost")),
        ("abcf", Err("aborted, but there")),
    ] {
        let stored = (0..).map(|it| (0, it)).zip(values(stored)).collect();
        assert_eq!(history.check(&stored).map_err(|it| it.0), expected);
    }
}
