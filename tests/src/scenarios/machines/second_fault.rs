//! A second machine is cut off before the units of the first are back, so a chain is left with one.
//! Appends must go on soon after that (I32), also if all messages and disks are slow.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_host::{BoxFuture, Moment, join_all};
use milonga_wire::{Request, UnitRequest};

use super::Operator;
use crate::scenarios::simulated_machine::SimulatedMachine;
use crate::scenarios::workload::{Client, Workload};
use crate::sim::faults::pick;
use crate::sim::{NetworkFaults, Profile, World};

/// The longest pause of appends after the second fault, and the delays of messages and the syncs
/// that come on top.
const GAP_MAX: Duration = Duration::from_secs(5);
const MESSAGE_DELAYS: u32 = 150;
const SYNCS: u32 = 20;
/// Time for which appends are watched after the second fault.
const WATCHED_FOR: Duration = Duration::from_secs(20);
/// The duration of each fault, which is enough to get a machine removed.
const FAULT_TIME: Duration = Duration::from_secs(2);
/// Pairs of faults in a run. After a third flap a machine would have to wait (6.8b).
const ROUNDS: usize = 2;
/// Records of an append. All writers together reach each chain within about a second.
const RECORDS: u64 = 24;
const APPEND_PAUSE: Duration = Duration::from_millis(250);

/// The cluster of a run.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    /// The number of machines.
    pub machines: usize,
    /// The longest delay of a message.
    pub delay_max: Duration,
    /// The time of each sync.
    pub sync_time: Duration,
    /// True if no two caretakers may rewind the same unit. They do if a return outlasts a turn.
    pub forbids_races: bool,
}

/// Runs the scenario under conditions that the seed chooses, and with no other faults.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    let random = world.random("conditions");
    let conditions = Conditions {
        machines: *pick(&random, &[3, 4, 5, 5, 5]),
        delay_max: Duration::from_millis(*pick(&random, &[1, 5, 20])),
        sync_time: Duration::from_millis(*pick(&random, &[0, 100, 200])),
        forbids_races: false,
    };
    play_under(world, conditions)
}

/// Runs the scenario under `conditions`. The seed chooses the victims, and the write mode.
pub fn play_under(world: World, conditions: Conditions) -> BoxFuture<'static, ()> {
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

        let run = SecondFaultRun {
            operator: &operator,
            workload: &workload,
            conditions,
        };
        match run.play().await {
            Ok(()) => operator.finish(cluster, &workload).await,
            Err(why) => world.violation(format!("{why}, under {conditions:?}")),
        }
    })
}

struct SecondFaultRun<'a> {
    operator: &'a Operator,
    workload: &'a Workload,
    conditions: Conditions,
}

impl SecondFaultRun<'_> {
    async fn play(&self) -> Result<(), String> {
        let Operator { world, random, .. } = self.operator;
        self.operator.form_cluster().await?;

        world.start_faults(NetworkFaults {
            latency_us_max: self.conditions.delay_max.as_micros() as u64,
            ..NetworkFaults::none()
        });
        let mut machines: Vec<_> = self.operator.machines.iter().collect();
        for machine in &machines {
            machine.set_sync_time(self.conditions.sync_time);
        }

        for _ in 0..ROUNDS {
            machines.sort_by_cached_key(|_| random.next());
            let units = machines[0].count_units() + machines[1].count_units();
            let is_rewind = |it: &Request| matches!(it, Request::Unit(UnitRequest::Rewind { .. }));
            tokio::select! {
                biased;
                played = self.play_round(&machines) => played?,
                () = world.request(is_rewind, units as u64), if self.conditions.forbids_races => {
                    return Err(format!("I32: {units} units got more rewinds than that"));
                }
            }
            self.operator.recover().await?;
        }
        Ok(())
    }

    /// Appends at all `machines`, while the first two have their faults and for a while after that.
    async fn play_round(&self, machines: &[&SimulatedMachine]) -> Result<(), String> {
        let calm_from = self.operator.world.clock().now().plus(FAULT_TIME * 3);
        let writers: Vec<_> = machines
            .iter()
            .map(|machine| self.find_longest_gap(machine, calm_from))
            .collect();
        let harm = self.harm(machines[0], machines[1]);
        let ((), gaps) = tokio::join!(biased; harm, join_all(writers));

        let gap = gaps.into_iter().max().unwrap_or_default();
        let slowness =
            self.conditions.delay_max * MESSAGE_DELAYS + self.conditions.sync_time * SYNCS;
        if gap > GAP_MAX + slowness {
            return Err(format!("I32: appends stood still for {gap:?}"));
        }
        Ok(())
    }

    /// Lets appends run, pauses the `first` machine, and then isolates the `second`.
    async fn harm(&self, first: &SimulatedMachine, second: &SimulatedMachine) {
        let world = &self.operator.world;
        world.clock().sleep(FAULT_TIME).await;
        world.freeze(first.node, FAULT_TIME);
        world.clock().sleep(FAULT_TIME).await;

        let others = self.operator.machines.iter().map(|it| it.node);
        let links = others
            .filter(|other| *other != second.node)
            .flat_map(|other| [(second.node, other), (other, second.node)]);
        links.clone().for_each(|(from, to)| world.block(from, to));
        world.clock().sleep(FAULT_TIME).await;
        links.for_each(|(from, to)| world.unblock(from, to));
    }

    /// Appends at `machine`. Returns the longest time without an acknowledgement after `calm_from`.
    async fn find_longest_gap(&self, machine: &SimulatedMachine, calm_from: Moment) -> Duration {
        let clock = self.operator.world.clock();
        let process = self.workload.processes.fetch_add(1, Ordering::Relaxed);
        let client = Client::new(self.workload.clone(), process, machine.client(true));

        let (mut last, mut longest) = (calm_from, Duration::ZERO);
        while clock.now() < calm_from.plus(WATCHED_FOR) {
            let is_acknowledged = client.try_append(RECORDS).await;
            longest = longest.max(clock.now().since(last));
            if is_acknowledged {
                last = last.max(clock.now());
            }
            clock
                .sleep(self.operator.random.jittered(APPEND_PAUSE))
                .await;
        }
        longest
    }
}
