//! Consumers restart with any protocol, while responses are lost and coordinators change.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_util::future::join_all;
use milonga_host::Random;

use super::*;
use crate::protocol::messages::consumer_groups::PartitionsById;

const SLOTS: usize = 3;

struct Simulation {
    front: RefCell<Rc<Frontend>>,
    random: Random,
    has_faults: Cell<bool>,
    /// The partitions that each client consumes, in its own view.
    owned: RefCell<[Vec<i32>; SLOTS]>,
    is_classic: RefCell<[bool; SLOTS]>,
}

impl Simulation {
    /// Waits for up to two seconds, and returns the coordinator.
    async fn pause(&self) -> Rc<Frontend> {
        let clock = self.front.borrow().log().host().clock.clone();
        clock
            .sleep(Duration::from_millis(self.random.below(2_000)))
            .await;
        self.front.borrow().clone()
    }

    fn is_fault(&self, one_in: u64) -> bool {
        self.has_faults.get() && self.random.below(one_in) == 0
    }

    fn owned_by(&self, slot: usize) -> Vec<i32> {
        self.owned.borrow()[slot].clone()
    }

    /// KAFKA-35.
    fn own(&self, slot: usize, partitions: Vec<i32>) {
        let mut owned = self.owned.borrow_mut();
        owned[slot] = partitions;
        let mut all = owned.concat();
        all.sort_unstable();
        assert!(all.is_sorted_by(|a, b| a < b), "two holders: {owned:?}");
    }

    /// Runs one client after the other. Those of slot 0 are static.
    async fn run_slot(&self, slot: usize) {
        let instance = (slot == 0).then(|| "i".to_owned());
        loop {
            let kind = self.random.below(4);
            self.is_classic.borrow_mut()[slot] = kind > 0;
            if kind > 0 {
                self.run_classic(slot, instance.clone(), kind == 1).await;
            } else {
                self.run_consumer(slot, instance.clone()).await;
            }
        }
    }

    async fn run_classic(&self, slot: usize, instance: Option<String>, is_eager: bool) {
        let mut client = ClassicClient {
            instance,
            ..Default::default()
        };
        let mut must_join = true;
        while !self.is_fault(8) {
            let front = self.pause().await;
            let code = if must_join {
                if is_eager {
                    self.own(slot, vec![]);
                }
                self.rebalance(slot, &mut client).await.err().unwrap_or(0)
            } else {
                client.heartbeat(&front).await
            };
            match code {
                0 | 15 | 16 | 27 => {}
                22 | 25 => self.own(slot, vec![]),
                _ => panic!("a classic client fails with {code}"),
            }
            if code == 25 {
                client.id.clear();
            }
            if !matches!(code, 15 | 16) {
                must_join = code != 0;
            }
        }
        self.own(slot, vec![]);
        if client.instance.is_none() && !self.is_fault(10) {
            let _ = self
                .pause()
                .await
                .groups()
                .leave("g", &[(client.id, None)])
                .await;
        }
    }

    /// Joins and syncs. Fails like a heartbeat in a rebalance if the client must join again.
    async fn rebalance(&self, slot: usize, client: &mut ClassicClient) -> Result<(), i16> {
        let before = self.owned_by(slot);
        let joined = client.join(&*self.pause().await, &before).await?;
        let told = client.sync(&*self.pause().await, assign(&joined)).await?;
        self.pause().await;
        if self.is_fault(10) {
            return Err(16);
        }
        let keeps_all = before.iter().all(|it| told.contains(it));
        self.own(slot, told);
        keeps_all.then_some(()).ok_or(27)
    }

    async fn run_consumer(&self, slot: usize, instance: Option<String>) {
        let (id, mut epoch) = (self.random.next().to_string(), 0);
        let request_in = |epoch| {
            let mut request = beat(&id, epoch);
            request.instance_id.clone_from(&instance);
            request
        };
        while !self.is_fault(8) {
            let front = self.pause().await;
            let topic_id = front.namespace().topic("t", |it| it.id("t")).unwrap();
            let mut request = request_in(epoch);
            let owned = PartitionsById {
                topic_id,
                partitions: self.owned_by(slot),
            };
            request.topic_partitions.get_or_insert(vec![owned]);
            let response = exchange(&front, 1, request).await;
            self.pause().await;
            assert!(
                matches!(response.error_code, 0 | 15 | 16 | 111),
                "{response:?}"
            );
            if response.error_code == 0 && !self.is_fault(10) {
                epoch = response.member_epoch;
                if let Some(told) = response.assignment {
                    self.own(
                        slot,
                        told.topic_partitions
                            .into_iter()
                            .flat_map(|it| it.partitions)
                            .collect(),
                    );
                }
            }
        }
        self.own(slot, vec![]);
        if !self.is_fault(10) {
            let epoch = if instance.is_some() { -2 } else { -1 };
            exchange(&*self.pause().await, 1, request_in(epoch)).await;
        }
    }

    /// Replaces the coordinator a few times, ends the faults, and checks the group at rest.
    async fn supervise(&self, cluster: &Cluster) {
        for port in 2..6 {
            let front = self.pause().await;
            front.log().host().clock.sleep(SECOND * 40).await;
            let next = Rc::new(front_end(cluster, port).await);
            self.front.replace(next).hand_over().await;
        }
        self.has_faults.set(false);
        let front = self.pause().await;
        front.log().host().clock.sleep(SECOND * 100).await;

        assert_eq!(self.owned.borrow().each_ref().map(Vec::len), [2; SLOTS]);
        let is_classic = *self.is_classic.borrow() == [true; SLOTS];
        let expected = if is_classic {
            "classic Stable"
        } else {
            "consumer Stable"
        };
        assert_eq!(list_groups(&front, &[], &[]).await, [expected]);
    }
}

/// A cooperative leader: deals the partitions out, but withholds those that another member owns.
fn assign(joined: &JoinGroupResponse) -> Vec<MemberAssignment> {
    let members = joined.members.iter();
    let owned: Vec<_> = members
        .clone()
        .map(|it| numbers(ConsumerMetadata::parse(it.metadata.clone()).unwrap().owned))
        .collect();
    let shares = members.enumerate().map(|(index, member)| {
        let mut share: Vec<_> = ALL.into_iter().skip(index).step_by(owned.len()).collect();
        share.retain(|it| owned[index].contains(it) || !owned.concat().contains(it));
        assignment(&member.member_id, &share, "")
    });
    shares.collect()
}

/// KAFKA-35, KAFKA-39, KAFKA-61, KAFKA-62.
#[test]
fn no_partition_has_two_holders_and_the_group_converges() {
    for seed in 0..20 {
        println!("seed {seed}");
        run(seed);
    }
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(seed: u64) {
    let cluster = Cluster::new(1, 1, 8, 1);
    let run = Simulation {
        front: RefCell::new(Rc::new(with_topic(&cluster).await)),
        random: Random::seeded(seed),
        has_faults: Cell::new(true),
        owned: RefCell::default(),
        is_classic: RefCell::default(),
    };
    tokio::select! {
        biased;
        () = run.supervise(&cluster) => {}
        _ = join_all((0..SLOTS).map(|slot| run.run_slot(slot))) => {}
    }
}
