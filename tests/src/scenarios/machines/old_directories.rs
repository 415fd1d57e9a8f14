//! Any of three machines starts from any earlier state of its directory, under load (6.11), and
//! reboots overlap (PLACE-6).
//!
//! A machine that starts from a copy is cut off for a while, and a client there appends, trims and
//! makes terms as far as it can. No other client may ever see an effect of that.

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_client::control::ChangeRequest;
use milonga_client::control::caretaking::{self, LayoutEdit};
use milonga_host::BoxFuture;
use milonga_wire::{Identity, RestartTrust};

use super::Operator;

use crate::scenarios::lost_unit::writers;
use crate::scenarios::simulated_machine::{DirectoryCopy, SimulatedMachine};
use crate::sim::faults::{flip, pick};
use crate::sim::{NodeId, Profile, World};

/// Time for the cluster to get all its copies back. A unit that keeps failing has to wait.
const RECOVERY: Duration = Duration::from_secs(600);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let profile = Profile {
            lying: false,
            torn: false,
            file_bytes: Some(64 << 10),
            ..profile.without_suspicions()
        };
        let names = ["m1", "m2", "m3"].map(str::to_owned);
        let (mut operator, cluster, workload) = Operator::new(&world, &profile, &random, &names);
        if let Err(why) = operator.found().await {
            return world.violation(format!("the cluster does not start: {why}"));
        }
        // A server refuses the layouts of another history as malformed.
        world.allow_invalid_requests();
        world.start_faults(profile.network.clone());
        let clients = writers(&world, &workload, &profile, &random).await;

        let played = operator.play_old_directories(&clients);
        match played.await {
            Ok(()) => operator.finish(cluster, &workload).await,
            Err(why) => world.violation(why),
        }
    })
}

/// H78: the first machine starts from the time of two machines, and goes on without the second. It
/// then reaches that again, and finds the unit that it has removed.
pub fn play_fork_of_two(world: World, _: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let names = ["m1", "m2", "m3"].map(str::to_owned);
        let profile = Profile {
            file_bytes: Some(64 << 10),
            ..Profile::calm()
        };
        let (mut operator, _, _) = Operator::new(&world, &profile, &random, &names);
        world.allow_invalid_requests();
        if let Err(why) = operator.fork_from_two_machines().await {
            world.violation(why);
        }
    })
}

impl Operator {
    async fn fork_from_two_machines(&mut self) -> Result<(), String> {
        self.found().await?;
        // By default a machine that has rebooted would wait for the second one.
        let trust = ChangeRequest::TrustRestarted(RestartTrust::Always);
        let set = self.log.control().apply(&trust, "the disks are good").await;
        set.map_err(|error| error.to_string())?;
        self.log
            .append("first")
            .await
            .map_err(|error| error.to_string())?;
        self.machines[1].start().await;
        self.started = 2;
        self.recover().await?;
        let copy = self.machines[0].copy();
        self.machines[2].start().await;
        self.started = 3;
        self.recover().await?;
        let units = self.units_of_others().await?;

        let first = &self.machines[0];
        let set_links = |change: fn(&World, NodeId, NodeId)| {
            for other in &self.machines[1..] {
                change(&self.world, first.node, other.node);
                change(&self.world, other.node, first.node);
            }
        };
        first.cut_power();
        first.put_back(copy);
        set_links(World::block);
        first.start().await;
        self.world.clock().sleep(Duration::from_secs(5)).await;

        // Its terms get ahead of the cluster's.
        let log = first.client(true);
        for _ in 0..20 {
            let _ = caretaking::change(&log, &LayoutEdit::default(), "alone").await;
        }
        self.pause(2_000).await;
        let own = log
            .newest_layout()
            .await
            .map_err(|error| error.to_string())?;
        if own.layout.removed.is_empty() {
            return Err("the first machine has removed no unit".to_owned());
        }

        // Its caretaker would mostly be set aside before it tries to take the unit back.
        set_links(World::unblock);
        let _ = log.control().heal("its unit answers").await;
        self.recover().await?;

        // The cluster recovers from the loss of a unit, too, so that alone shows nothing.
        let remaining = self.units_of_others().await?;
        if remaining != units {
            return Err(format!("H78: {units:?} have become {remaining:?}"));
        }
        Ok(())
    }

    /// The identities of the listed units that are not on the first machine.
    async fn units_of_others(&self) -> Result<BTreeSet<Identity>, String> {
        let newest = self.log.newest_layout().await;
        let newest = newest.map_err(|error| error.to_string())?;
        let units = newest.layout.units.iter();
        let others = units.filter(|it| !it.name.is_on(&self.machines[0].name));
        Ok(others.map(|it| it.identity).collect())
    }

    async fn play_old_directories(&mut self, clients: &[NodeId]) -> Result<(), String> {
        let mut copies = vec![self.copy_any().await];
        while self.started < self.machines.len() {
            self.machines[self.started].start().await;
            self.started += 1;
            copies.push(self.copy_any().await);
        }
        self.recover().await?;

        for _ in 0..3 {
            if self.random.below(3) == 0 {
                self.overlap_reboots().await?;
            } else {
                let (number, copy) = copies.remove(self.random.below(copies.len() as u64) as usize);
                self.start_from(&self.machines[number], copy, clients).await;
                self.recover().await?;
            }
            copies.push(self.copy_any().await);
        }
        Ok(())
    }

    async fn copy_any(&self) -> (usize, DirectoryCopy) {
        self.pause(1_500).await;
        let number = *pick(&self.random, &self.members());
        (number, self.machines[number].copy())
    }

    async fn start_from(
        &self,
        machine: &SimulatedMachine,
        copy: DirectoryCopy,
        clients: &[NodeId],
    ) {
        self.world.count("machine started from an old directory");
        machine.cut_power();
        machine.put_back(copy);
        self.pause(*pick(&self.random, &[1, 3_000])).await;

        let others = self
            .machines
            .iter()
            .map(|it| it.node)
            .chain(clients.iter().copied());
        let links = others
            .filter(|other| *other != machine.node)
            .flat_map(|other| [(machine.node, other), (other, machine.node)]);
        let is_cut_off = self.random.below(4) > 0;
        let links: Vec<_> = links.filter(|_| is_cut_off).collect();

        links
            .iter()
            .for_each(|(from, to)| self.world.block(*from, *to));
        machine.start().await;
        if is_cut_off {
            self.use_alone(machine).await;
        } else {
            self.pause(2_000).await;
        }
        links
            .iter()
            .for_each(|(from, to)| self.world.unblock(*from, *to));
    }

    async fn use_alone(&self, machine: &SimulatedMachine) {
        self.world.clock().sleep(Duration::from_secs(3)).await;
        let log = machine.client(true);
        // With few terms its history looks like an earlier state of the cluster's.
        let makes_terms = flip(&self.random);
        for _ in 0..=self.random.below(*pick(&self.random, &[4, 60])) {
            let Ok(position) = log.append("of another history").await else {
                return;
            };
            self.world.count("record of another history");

            if makes_terms && flip(&self.random) {
                let _ = caretaking::change(&log, &LayoutEdit::default(), "alone").await;
            }
            if self.random.below(20) == 0 {
                let _ = log.trim(position).await;
            }
        }
    }

    /// One machine is back only after the next has gone (I25).
    async fn overlap_reboots(&self) -> Result<(), String> {
        self.world.count("reboots overlapped");
        let count_units = || {
            self.machines
                .iter()
                .map(SimulatedMachine::count_units)
                .sum::<usize>()
        };
        let before = count_units();
        let first = self.random.below(3) as usize;
        let second = (first + 1 + self.random.below(2) as usize) % 3;

        for number in [first, second] {
            self.machines[number].cut_power();
            self.pause(4_000).await;
        }
        for number in [first, second] {
            self.machines[number].start().await;
            self.pause(6_000).await;
        }
        self.recover().await?;

        if count_units() > before {
            return Err("I25: a machine has a new unit beside its own copy".to_owned());
        }
        Ok(())
    }

    /// Waits until all machines have their copies.
    pub(super) async fn recover(&self) -> Result<(), String> {
        let clock = self.world.clock();
        let began = clock.now();
        while let Some(why) = self.imbalance().await {
            if clock.now().since(began) > RECOVERY {
                return Err(format!("I24: {why}"));
            }
            self.pause(1_000).await;
        }
        Ok(())
    }
}
