//! A majority of three to five machines serves *while* the others are away (I26): after power cuts,
//! losses, damage and changes of all addresses, under load and without an operator.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::ChangeRequest;
use milonga_host::{BoxFuture, join_all};
use milonga_wire::{Address, Position};

use super::Operator;

use crate::scenarios::lost_unit::writers;
use crate::scenarios::simulated_machine::SimulatedMachine;
use crate::scenarios::workload::{Client, Workload};
use crate::sim::faults::{flip, pick};
use crate::sim::{Level, Profile, World};

/// Time in which each machine of a majority must serve, and the delays of messages that come on
/// top.
const SERVES_WITHIN: Duration = Duration::from_secs(12);
const MESSAGE_DELAYS: u32 = 300;
/// Share of the requests that break their connection, from which five machines get twice that time.
/// The three that are left need each other's answers to hundreds of calls for a term, so most
/// attempts then fail.
const FREQUENT_BREAKS_PPM: u64 = 5_000;
/// Share of late packets from which a reader only has to advance. QUIC takes them for lost, and
/// then sends a few packets in each round trip, so the whole log may take minutes.
const FREQUENT_STRAGGLERS_PPM: u64 = 50_000;
/// Pause between two attempts to append or read.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        // Tearing disks also fail by themselves, which would leave no healthy majority.
        let profile = Profile {
            lying: false,
            torn: false,
            file_bytes: Some(64 << 10),
            ..profile.without_suspicions()
        };
        let names: Vec<_> = (1..=*pick(&random, &[3, 3, 3, 4, 5, 5]))
            .map(|number| format!("m{number}"))
            .collect();
        let (mut operator, cluster, workload) = Operator::new(&world, &profile, &random, &names);
        if let Err(why) = operator.found().await {
            return world.violation(format!("the cluster does not start: {why}"));
        }

        world.upgrade_programs();
        if let Err(why) = operator
            .log
            .control()
            .apply(&ChangeRequest::Upgrade, "new programs")
            .await
        {
            return world.violation(format!("the feature level stays: {why}"));
        }

        for machine in &operator.machines[1..] {
            machine.start().await;
        }
        operator.started = names.len();
        if names.len() == 5
            && random.below(3) == 0
            && let Err(why) = keep_five_copies(&operator).await
        {
            return world.violation(why);
        }

        world.start_faults(profile.network.clone());
        writers(&world, &workload, &profile, &random).await;

        let delay = Duration::from_micros(profile.network.latency_us_max);
        let run = MajorityRun {
            operator: &operator,
            workload: &workload,
            limit: SERVES_WITHIN + delay * MESSAGE_DELAYS,
            has_frequent_breaks: profile.network.break_ppm >= FREQUENT_BREAKS_PPM,
            has_narrow_links: world.level() == Level::Packets
                && profile.network.straggle_ppm >= FREQUENT_STRAGGLERS_PPM,
        };
        for _ in 0..2 {
            if let Err(why) = run.play_fault().await {
                return world.violation(why);
            }
        }
        operator.finish(cluster, &workload).await;
    })
}

async fn keep_five_copies(operator: &Operator) -> Result<(), String> {
    operator.recover().await?;
    let control = operator.log.control();
    let set = control
        .apply(&ChangeRequest::Replicas(5), "more copies")
        .await;
    set.map(drop).map_err(|error| error.to_string())
}

struct MajorityRun<'a> {
    operator: &'a Operator,
    workload: &'a Workload,
    limit: Duration,
    has_frequent_breaks: bool,
    has_narrow_links: bool,
}

impl MajorityRun<'_> {
    /// Strikes a healthy cluster, checks the majority, and starts the others again.
    async fn play_fault(&self) -> Result<(), String> {
        let Operator {
            world,
            random,
            machines,
            ..
        } = self.operator;
        self.operator.recover().await?;
        self.operator.pause(2_000).await;

        let mut all: Vec<_> = machines.iter().collect();
        all.sort_by_cached_key(|_| random.next());
        let (away, majority) = all.split_at((all.len() - 1) / 2);
        let fault = *pick(
            random,
            &[
                Fault::Loss,
                Fault::PowerCut,
                Fault::PowerCut,
                Fault::CleanStop,
                Fault::Alternation,
                Fault::Absence,
                Fault::Damage,
                Fault::Move,
            ],
        );
        world.note(&format!("{fault:?}, without {}", away[0].name));

        let mut is_slow = self.has_frequent_breaks && machines.len() == 5;
        if matches!(fault, Fault::Absence) || matches!(fault, Fault::Move) && flip(random) {
            self.outdate(majority[0], away[0]).await?;
            // Several chains then wait for the units of that machine, which may take several terms.
            is_slow |= machines.len() > 3;
        }

        let limit = self.limit * if is_slow { 2 } else { 1 };
        let run = Self { limit, ..*self };
        run.strike(fault, away, majority).await?;
        run.start_and_check(majority).await?;
        for machine in away {
            machine.start().await;
        }
        Ok(())
    }

    /// Takes `absent` away for long. The units of `rebooted` get new identities meanwhile.
    async fn outdate(
        &self,
        absent: &SimulatedMachine,
        rebooted: &SimulatedMachine,
    ) -> Result<(), String> {
        rebooted.stop().await;
        absent.cut_power();
        self.start_and_check(&[rebooted]).await?;

        self.operator.world.count("a machine missed new identities");
        self.operator.world.clock().sleep(self.limit * 4).await;
        Ok(())
    }

    async fn strike(
        &self,
        fault: Fault,
        away: &[&SimulatedMachine],
        majority: &[&SimulatedMachine],
    ) -> Result<(), String> {
        let Operator {
            world,
            random,
            machines,
            ..
        } = self.operator;
        let cut_all = || machines.iter().for_each(SimulatedMachine::cut_power);
        match fault {
            Fault::Loss => {
                for machine in away {
                    machine.cut_power();
                }
            }
            Fault::PowerCut => {
                world.count("all machines lost power");
                // Of five, the two that stay away might get the only copies meanwhile.
                if away.len() == 1 {
                    pick(random, machines).cut_power();
                    self.operator.pause(*pick(random, &[1, 200, 1_200])).await;
                }
                cut_all();
            }
            Fault::CleanStop => {
                for machine in away.iter().chain(majority) {
                    machine.stop().await;
                }
            }
            Fault::Alternation => {
                if away.len() == 1 {
                    world.count("an outdated machine made the majority");
                    majority[0].cut_power();
                    self.start_and_check(away).await?;
                }
                cut_all();
            }
            Fault::Absence => cut_all(),
            Fault::Damage => {
                away[0].cut_power();
                away[0].damage_layout(random);
            }
            Fault::Move => {
                world.count("all addresses changed");
                let own: Vec<_> = machines.iter().map(SimulatedMachine::address).collect();
                let mut new = own.clone();
                if flip(random) {
                    new.rotate_left(1);
                } else {
                    new = machines
                        .iter()
                        .map(|it| World::address_of(&format!("new-{}", it.name)))
                        .collect();
                }

                // They return, since the other clients know only the usual addresses.
                self.move_all(&new);
                self.start_and_check(majority).await?;
                self.start_and_check(away).await?;
                self.await_ready().await?;
                self.move_all(&own);
                self.start_and_check(&[away, majority].concat()).await?;
            }
        }
        Ok(())
    }

    fn move_all(&self, addresses: &[Address]) {
        for (machine, address) in self.operator.machines.iter().zip(addresses) {
            machine.cut_power();
            machine.relocate(address, addresses);
        }
    }

    async fn await_ready(&self) -> Result<(), String> {
        let clock = self.operator.world.clock();
        let until = clock.now().plus(self.limit * 20);
        for machine in &self.operator.machines {
            while let Err(why) = machine.check_ready().await {
                if clock.now() > until {
                    return Err(format!("I24: {} is not ready: {why}", machine.name));
                }
                self.operator.pause(1_000).await;
            }
        }
        Ok(())
    }

    async fn start_and_check(&self, machines: &[&SimulatedMachine]) -> Result<(), String> {
        for machine in machines {
            self.operator.pause(300).await;
            machine.start().await;
        }

        let checks: Vec<_> = machines
            .iter()
            .map(|machine| self.check_serves(machine))
            .collect();
        join_all(checks).await.into_iter().collect()
    }

    /// I26: a client on `machine` appends to all chains in time, and then reads all that is older.
    async fn check_serves(&self, machine: &SimulatedMachine) -> Result<(), String> {
        let clock = self.operator.world.clock();
        let log = machine.client(true);
        let process = self.workload.processes.fetch_add(1, Ordering::Relaxed);
        let client = Client::new(self.workload.clone(), process, log.clone());
        let machines = self.operator.machines.len() as u64;
        let count = if machines > 3 { 64 * machines } else { 1 };

        let append = async {
            while !client.try_append(count).await {
                clock.sleep(RETRY_PAUSE).await;
            }
        };
        let appended = clock.within(self.limit, append).await;
        appended
            .map_err(|_| format!("I26: no append at {} within {:?}", machine.name, self.limit))?;

        self.check_reads(&client, &log)
            .await
            .map_err(|next| format!("I26: {} reads the log only up to {next}", machine.name))
    }

    /// Reads the whole log in time, or on narrow links each part of it. The error is the first
    /// position that was not read.
    async fn check_reads(&self, client: &Client, log: &Log) -> Result<(), Position> {
        let clock = self.operator.world.clock();
        let limit = self.limit * 3;
        let mut since = clock.now();
        let (mut next, mut end) = (Position::FIRST, None);

        while end.is_none_or(|end| next < end) {
            let step = async {
                if end.is_none() {
                    end = Some(log.end().await.ok()?.counter);
                }
                client.read_from(next, end?.0 - next.0).await
            };
            let left = limit.checked_sub(clock.now().since(since)).ok_or(next)?;
            match clock.within(left, step).await.map_err(|_| next)? {
                Some(after) if self.has_narrow_links => (next, since) = (after, clock.now()),
                Some(after) => next = after,
                None => clock.sleep(RETRY_PAUSE).await,
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A minority dies.
    Loss,
    /// All die, perhaps within the term that removes the first.
    PowerCut,
    /// All stop gracefully, one after the other.
    CleanStop,
    /// All die, and one that had been removed before is needed for the majority.
    Alternation,
    /// The same after that one has missed a reboot of another, and its grace period has ended.
    Absence,
    /// The directory of a layout server is damaged.
    Damage,
    /// All start at new addresses, or at each other's.
    Move,
}
