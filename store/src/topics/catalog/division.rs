//! The division of partitions, groups and background work among the front ends. Pure.
//!
//! Every front end computes it from the catalogue, so they agree without talking to each other.
//!
//! - LISTEN-2 A front end gets no work while another serves all its clients, and more. So if one
//!   has all listeners that are in use, every client reaches every leader and coordinator.
//! - KAFKA-92 The front ends with work lead equally many partitions of a topic, give or take one.

use std::cmp::Reverse;
use std::sync::Arc;

use super::Catalog;
use super::brokers::{BrokerDescription, BrokerEntry};
use crate::topics::records::partitioner::murmur2;

/// Stopped front ends that keep their places. Each look-up of a leader sorts all places.
const STOPPED_PLACES_MAX: usize = 8;

/// The front ends that take work, at one position of the log.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct WorkDivision {
    /// In ascending order.
    workers: Vec<i32>,
    /// The ids among which partitions are dealt out. Those that are no workers keep their places,
    /// so that a failure moves only the partitions of the failed.
    places: Vec<i32>,
}

impl WorkDivision {
    pub(super) fn of(brokers: &[BrokerEntry]) -> Self {
        let (live, mut stopped): (Vec<_>, Vec<_>) =
            (0..).zip(brokers).partition(|(_, it)| it.renewed.is_some());
        // Replay compares the workers with those in the updates of groups. So all front ends count
        // while one has a heartbeat of feature level 1, as they did when those were written.
        let described: Option<Vec<&BrokerDescription>> = live
            .iter()
            .map(|(_, broker)| broker.description.as_ref())
            .collect();
        let described = described.unwrap_or_default();
        let is_outdone = |own: &BrokerDescription| {
            let mut others = described.iter();
            others.any(|other| other.serves_clients_of(own) && !own.serves_clients_of(other))
        };
        let workers = live
            .iter()
            .filter(|(_, broker)| !broker.description.as_ref().is_some_and(is_outdone));

        stopped.sort_by_key(|(_, it)| Reverse(it.ended));
        stopped.truncate(STOPPED_PLACES_MAX);
        Self {
            workers: workers.map(|(id, _)| *id).collect(),
            places: live.iter().chain(&stopped).map(|(id, _)| *id).collect(),
        }
    }

    /// The ids of the front ends that take work. They alone determine [`Self::owner_of`].
    pub fn workers(&self) -> &[i32] {
        &self.workers
    }

    /// The front end that owns a part of the work, by rendezvous hashing; `None` if none is live.
    pub fn owner_of(&self, part: &str) -> Option<i32> {
        let weight = |id: &i32| murmur2(format!("{id}/{part}").as_bytes());
        self.workers.iter().copied().max_by_key(weight)
    }

    /// The leaders of the partitions of `topic`.
    pub fn leaders_of(&self, topic: &str) -> TopicLeaders<'_> {
        let hash = murmur2(topic.as_bytes()).to_le_bytes();
        let mut order = self.places.clone();
        order.sort_by_cached_key(|id| (murmur2([hash, id.to_le_bytes()].as_flattened()), *id));

        TopicLeaders {
            division: self,
            order,
        }
    }
}

/// The leaders of one topic.
pub struct TopicLeaders<'a> {
    division: &'a WorkDivision,
    /// The places, in an order that differs from topic to topic.
    order: Vec<i32>,
}

impl TopicLeaders<'_> {
    /// The leader of a partition; `None` if no front end is live.
    ///
    /// Partitions go round the places. Those that meet a vacant place go round the workers, from
    /// the other end: a worker thus gets an odd one of each kind only if all get one (KAFKA-92).
    pub fn leader(&self, partition: i32) -> Option<i32> {
        let workers = &self.division.workers;
        if workers.is_empty() {
            return None;
        }

        let is_worker = |id: &&i32| workers.binary_search(id).is_ok();
        let (number, places) = (partition.unsigned_abs() as usize, self.order.len());
        let (earlier, rest) = self.order.split_at(number % places);
        if let Some(leader) = rest.first().filter(is_worker) {
            return Some(*leader);
        }

        let in_earlier_rounds = number / places * (places - workers.len());
        let in_this_round = earlier.iter().filter(|it| !is_worker(it)).count();
        let turn = (in_earlier_rounds + in_this_round) % workers.len();
        self.order.iter().rev().filter(is_worker).nth(turn).copied()
    }
}

impl Catalog {
    /// The division of the work among the live front ends.
    pub fn division(&self) -> &Arc<WorkDivision> {
        &self.division
    }

    /// Call it after each change of the front ends.
    pub(super) fn divide_work(&mut self) {
        self.division = Arc::new(WorkDivision::of(&self.brokers));
    }
}

#[cfg(test)]
mod tests {
    use milonga_objects::Object;
    use milonga_wire::{Listener, Position};

    use crate::topics::catalog::{BrokerAddress, BrokerDescription, Catalog, CatalogUpdate};

    /// Front ends with listeners of these names. The id of each is its index.
    fn catalog_of(front_ends: &[&[&str]]) -> Catalog {
        let mut catalog = Catalog::default();
        for (port, names) in (0..).zip(front_ends) {
            let host = "here".to_owned();
            let address = BrokerAddress { host, port };
            let listener = |name: &&str| Listener {
                name: (*name).to_owned(),
                ..Listener::open(address.clone())
            };
            let description = BrokerDescription {
                listeners: names.iter().map(listener).collect(),
                rack: None,
            };
            let join = CatalogUpdate::JoinDescribed {
                address,
                incarnation: 1,
                is_start: true,
                description,
            };
            catalog.apply(Position(port.into()), join).unwrap();
        }
        catalog
    }

    fn stop(catalog: &mut Catalog, broker: u8) {
        let leave = CatalogUpdate::Leave {
            broker: broker.into(),
            renewed: Position(broker.into()),
        };
        catalog.apply(Position(100), leave).unwrap();
    }

    fn leaders(catalog: &Catalog, topic: &str, partitions: i32) -> Vec<i32> {
        let leaders = catalog.division().leaders_of(topic);
        (0..partitions)
            .map(|it| leaders.leader(it).unwrap())
            .collect()
    }

    /// KAFKA-92. Regression: twelve partitions had 6, 4 and 2 leaders.
    #[test]
    fn any_number_of_partitions_is_spread_evenly_whichever_front_ends_have_stopped() {
        for stopped in 0..63_u8 {
            let mut catalog = catalog_of(&[&["default"][..]; 6]);
            (0..6)
                .filter(|id| stopped & (1 << id) != 0)
                .for_each(|id| stop(&mut catalog, id));

            for partitions in 1..40 {
                let leaders = leaders(&catalog, &format!("t{partitions}"), partitions);
                let counts = catalog.broker_ids().into_iter();
                let counts = counts.map(|id| leaders.iter().filter(|it| **it == id).count());

                assert_eq!(counts.clone().sum::<usize>(), leaders.len());
                let difference = counts.clone().max().unwrap() - counts.min().unwrap();
                assert!(difference <= 1, "{stopped:b}: {leaders:?}");
            }
        }
    }

    /// A new leader loads the partition, and its share groups lose their locks.
    #[test]
    fn a_failure_moves_only_the_partitions_of_the_failed() {
        let mut catalog = catalog_of(&[&["default"][..]; 3]);
        let before = leaders(&catalog, "t", 30);

        stop(&mut catalog, 1);

        let after = leaders(&catalog, "t", 30);
        assert!(
            before
                .iter()
                .zip(after)
                .all(|(old, new)| (*old == new) == (*old != 1))
        );
    }

    /// Updates of groups in logs of feature level 1 name the workers, and must apply as they did.
    #[test]
    fn all_front_ends_work_while_one_has_a_heartbeat_of_the_first_level() {
        let mut catalog = catalog_of(&[&["default", "outside"], &["default"]]);
        let join = CatalogUpdate::Join {
            address: "there:1".parse().unwrap(),
            incarnation: 1,
            is_start: true,
        };

        catalog.apply(Position(2), join).unwrap();

        assert_eq!(catalog.broker_ids(), [0, 1, 2]);
        let mut leaders = leaders(&catalog, "t", 3);
        leaders.sort_unstable();
        assert_eq!(leaders, [0, 1, 2]);
    }

    /// LISTEN-2.
    #[test]
    fn a_front_end_that_lacks_a_listener_works_only_when_the_others_have_stopped() {
        let both = &["default", "outside"][..];
        let mut catalog = catalog_of(&[both, &["default"], both]);
        assert_eq!(catalog.broker_ids(), [0, 2]);
        assert!(!leaders(&catalog, "t", 12).contains(&1));

        stop(&mut catalog, 0);
        stop(&mut catalog, 2);

        assert_eq!(leaders(&catalog, "t", 2), [1, 1]);
    }
}
