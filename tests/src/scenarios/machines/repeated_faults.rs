//! Machines are paused, killed and cut off again and again, under load, and never more at once than
//! a majority can spare. Then one machine dies, all other faults end, and appends must go on.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Moment, join_all};
use tokio::sync::Notify;

use super::Operator;
use crate::scenarios::simulated_machine::SimulatedMachine;
use crate::scenarios::workload::{Client, Workload};
use crate::sim::faults::pick;
use crate::sim::{NodeId, Profile, World};

/// No fault begins after this time.
const FAULTS_FOR: Duration = Duration::from_secs(40);
/// The longest fault, and the longest rest before one, in milliseconds.
const FAULT_MS_MAX: u64 = 5_000;
/// Time in which appends must go on after the last fault. A call to the dead machine takes one
/// second of it, since simulated calls notice no silence before their timeout.
const SERVES_WITHIN: Duration = Duration::from_secs(5);
const APPEND_PAUSE: Duration = Duration::from_millis(100);
/// Longer than the deadline of an append. One whose process has ended may never return.
const APPEND_TIME_MAX: Duration = Duration::from_secs(5);

/// The cluster of a run.
#[derive(Clone, Copy, Debug)]
struct Conditions {
    machines: usize,
    /// The processor time that each of them takes for a small message.
    message_cost: Duration,
}

/// Runs the scenario on three machines.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    play_on(world, 3)
}

/// Runs the scenario on five machines, of which two may have a fault at the same time.
pub fn play_on_five(world: World, _: Profile) -> BoxFuture<'static, ()> {
    play_on(world, 5)
}

/// The seed chooses the speed of the processors. There are no other faults.
fn play_on(world: World, machines: usize) -> BoxFuture<'static, ()> {
    let random = world.random("conditions");
    let conditions = Conditions {
        machines,
        message_cost: Duration::from_micros(*pick(&random, &[50, 500, 2_000])),
    };
    Box::pin(async move {
        let random = world.random("scenario");
        let profile = Profile {
            file_bytes: Some(64 << 10),
            ..Profile::calm()
        };
        let names: Vec<_> = (1..=conditions.machines)
            .map(|number| format!("m{number}"))
            .collect();
        let (mut operator, cluster, workload) = Operator::new(&world, &profile, &random, &names);
        operator.started = names.len();

        let run = RepeatedFaultsRun {
            operator: &operator,
            workload: &workload,
            away: Mutex::default(),
            acknowledged: Mutex::default(),
            appended: Notify::new(),
        };
        match run.play(conditions).await {
            Ok(()) => operator.finish(cluster, &workload).await,
            Err(why) => world.violation(format!("{why}, under {conditions:?}")),
        }
    })
}

struct RepeatedFaultsRun<'a> {
    operator: &'a Operator,
    workload: &'a Workload,
    /// The machines that have a fault now.
    away: Mutex<BTreeSet<NodeId>>,
    /// The times of all acknowledgements.
    acknowledged: Mutex<Vec<Moment>>,
    appended: Notify,
}

impl RepeatedFaultsRun<'_> {
    async fn play(&self, conditions: Conditions) -> Result<(), String> {
        let Operator {
            world,
            random,
            machines,
            ..
        } = self.operator;
        self.operator.form_cluster().await?;
        for machine in machines {
            world.limit_processor(machine.node, conditions.message_cost);
        }

        let victim = pick(random, machines);
        let faults = async {
            let began = world.clock().now();
            let at_once = (machines.len() - 1) / 2;
            join_all((0..at_once).map(|_| self.strike_until(began.plus(FAULTS_FOR)))).await;
            self.count_outages(began);

            victim.cut_power();
            // The first append of each machine may have been written before that.
            let appends = async {
                for _ in 0..=machines.len() {
                    self.appended.notified().await;
                }
            };
            world.clock().within(SERVES_WITHIN, appends).await
        };
        let writers = join_all(machines.iter().map(|machine| self.keep_appending(machine)));
        let served = tokio::select! {
            biased;
            served = faults => served,
            _ = writers => unreachable!("writers never end"),
        };
        if served.is_err() {
            return Err(format!("I26: no appends without {}", victim.name));
        }

        victim.start().await;
        Ok(())
    }

    /// Gives one machine after another a fault. Returns when the last one has ended.
    async fn strike_until(&self, end: Moment) {
        let Operator {
            world,
            random,
            machines,
            ..
        } = self.operator;
        while world.clock().now() < end {
            self.operator.pause(FAULT_MS_MAX).await;
            let victim = pick(random, machines);
            if !self.away.lock().insert(victim.node) {
                continue;
            }

            let time = Duration::from_millis(random.below(FAULT_MS_MAX));
            match random.below(3) {
                0 => {
                    world.freeze(victim.node, time);
                    world.clock().sleep(time).await;
                }
                1 => {
                    victim.cut_power();
                    world.clock().sleep(time).await;
                    victim.start().await;
                }
                _ => {
                    self.set_links(victim.node, World::block);
                    world.clock().sleep(time).await;
                    self.set_links(victim.node, World::unblock);
                }
            }
            self.away.lock().remove(&victim.node);
        }
    }

    /// Calls `set` for both directions of each link of `node`.
    fn set_links(&self, node: NodeId, set: fn(&World, NodeId, NodeId)) {
        let others = self.operator.machines.iter().map(|machine| machine.node);
        for other in others.filter(|other| *other != node) {
            set(&self.operator.world, node, other);
            set(&self.operator.world, other, node);
        }
    }

    /// Appends in each process of `machine`, as its front ends would. Never ends.
    async fn keep_appending(&self, machine: &SimulatedMachine) {
        let Operator { world, random, .. } = self.operator;
        loop {
            while !world.is_up(machine.node) {
                world.clock().sleep(APPEND_PAUSE).await;
            }

            let crashes = world.crashes(machine.node);
            let process = self.workload.processes.fetch_add(1, Ordering::Relaxed);
            let client = Client::new(self.workload.clone(), process, machine.client(true));
            while world.crashes(machine.node) == crashes {
                let append = world.clock().within(APPEND_TIME_MAX, client.try_append(4));
                if append.await == Ok(true) {
                    self.acknowledged.lock().push(world.clock().now());
                    self.appended.notify_waiters();
                }
                world.clock().sleep(random.jittered(APPEND_PAUSE)).await;
            }
        }
    }

    /// Counts the seconds since `began` with an append and without, for the summary of the runs.
    fn count_outages(&self, began: Moment) {
        let world = &self.operator.world;
        let served: BTreeSet<u64> = (self.acknowledged.lock().iter())
            .map(|at| at.since(began).as_secs())
            .collect();
        let times = self.acknowledged.lock().clone();
        for gap in times.windows(2).map(|pair| pair[1].since(pair[0])) {
            match gap.as_secs() {
                0 => {}
                1 => world.count("gap of 1 to 2 s"),
                2 => world.count("gap of 2 to 3 s"),
                _ => world.count("gap of more than 3 s"),
            }
        }
        for second in 0..world.clock().now().since(began).as_secs() {
            world.count(if served.contains(&second) {
                "second with an append"
            } else {
                "second without an append"
            });
        }
    }
}
