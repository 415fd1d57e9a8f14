//! One of three machines is ill, but runs (6.6a). The others must serve at their usual speed
//! meanwhile (I27), and the ill one must return once it is well. If all are ill, nothing changes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::caretaking::describe;
use milonga_host::{BoxFuture, join_all};
use milonga_wire::{Ejection, Layout, ServerKind, Symptom};

use super::Operator;
use crate::scenarios::simulated_machine::SimulatedMachine;
use crate::scenarios::workload::{Client, Workload};
use crate::sim::faults::{flip, pick};
use crate::sim::{Profile, World};

/// Time from the beginning of an illness until the other machines serve as usual.
const EJECTED_WITHIN: Duration = Duration::from_secs(8);
/// The same after an overload, when the caretakers rest longest between two examinations.
const EJECTED_AFTER_OVERLOAD_WITHIN: Duration = Duration::from_secs(20);
/// Time from its end until all records have three copies again.
const BACK_WITHIN: Duration = Duration::from_secs(25);
/// Time in which a chain that has lost a second unit takes an ejected one back.
const NEEDED_WITHIN: Duration = Duration::from_secs(12);
/// Time in which a record reaches an ejected unit.
const COPIED_WITHIN: Duration = Duration::from_secs(8);
/// The longest append on healthy machines. Each illness delays by twice as much or more.
const USUAL_APPEND_MAX: Duration = Duration::from_millis(25);
const APPEND_PAUSE: Duration = Duration::from_millis(250);
const MINUTE: Duration = Duration::from_secs(60);
/// Terms in a run in which a machine is ill every other minute. Each episode would take four.
const FLAPPING_TERMS_MAX: u64 = 28;

/// The illness of one machine.
#[derive(Clone, Copy, Debug)]
pub enum Illness {
    /// Each sync takes 50 ms.
    SlowDisk,
    /// It stands still for 100 ms in each 300.
    Stutter,
    /// Another program fills its disk.
    FullDisk,
    /// It cannot reach one of the others.
    BrokenLink,
}

/// The course of a run.
#[derive(Clone, Copy, Debug)]
pub enum Course {
    /// One machine is ill, and recovers.
    Recovery(Illness),
    /// Another machine dies while it is left out (EJECT-3).
    SecondFailure(Illness),
    /// Its disk is slow every other minute, for twenty minutes (EJECT-4).
    Flapping,
    /// It crashes several times in a row, and then stays.
    Crashes,
    /// For so many minutes, all machines have slow disks at times, and stall at random (EJECT-1).
    Overload(u32),
    /// After some minutes of that, each sync of one machine takes more than a second.
    SlowDiskAfterOverload,
}

/// Runs the scenario on a course that the seed chooses, and with no other faults.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    let random = world.random("course");
    let illness = *pick(
        &random,
        &[
            Illness::SlowDisk,
            Illness::Stutter,
            Illness::FullDisk,
            Illness::BrokenLink,
        ],
    );
    let course = match random.below(8) {
        0 => Course::Crashes,
        1 | 2 => Course::SecondFailure(*pick(&random, &[Illness::SlowDisk, Illness::BrokenLink])),
        _ => Course::Recovery(illness),
    };
    play_course(world, course)
}

/// Runs one course. The seed chooses the machine, and the write mode.
pub fn play_course(world: World, course: Course) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let profile = Profile {
            file_bytes: Some(64 << 10),
            ..Profile::calm()
        };
        let names = ["m1", "m2", "m3"].map(str::to_owned);
        let (mut operator, cluster, workload) = Operator::new(&world, &profile, &random, &names);
        operator.started = names.len();

        let mut machines: Vec<_> = operator.machines.iter().collect();
        machines.sort_by_cached_key(|_| random.next());
        world.note(&format!("{course:?} of {}", machines[0].name));
        let run = IllnessRun {
            operator: &operator,
            workload: &workload,
            machines,
        };

        match run.play(course).await {
            Ok(()) => operator.finish(cluster, &workload).await,
            Err(why) => world.violation(why),
        }
    })
}

struct IllnessRun<'a> {
    operator: &'a Operator,
    workload: &'a Workload,
    /// The first is the ill one. A broken link leads to the second.
    machines: Vec<&'a SimulatedMachine>,
}

impl IllnessRun<'_> {
    async fn play(&self, course: Course) -> Result<(), String> {
        self.operator.form_cluster().await?;
        self.append_for(&self.machines, Duration::from_secs(2))
            .await;

        match course {
            Course::Recovery(illness) => {
                self.while_ill(illness, self.check_left_out(illness))
                    .await?;
                self.check_returns().await
            }
            Course::SecondFailure(illness) => {
                self.while_ill(illness, self.kill_another(illness)).await
            }
            Course::Flapping => self.flap().await,
            Course::Crashes => self.crash_repeatedly().await,
            Course::Overload(minutes) => self.overload(MINUTE * minutes).await,
            Course::SlowDiskAfterOverload => {
                self.overload(MINUTE * 5).await?;
                self.slow_down_disk().await
            }
        }
    }

    async fn layout(&self) -> Result<Layout, String> {
        let newest = self.operator.log.newest_layout().await;
        Ok(newest.map_err(|error| error.to_string())?.layout.clone())
    }

    /// Runs `work` while the first machine has `illness`.
    async fn while_ill<T>(&self, illness: Illness, work: impl Future<Output = T>) -> T {
        let world = &self.operator.world;
        let (ill, other) = (self.machines[0], self.machines[1]);
        let set_ill = |is_ill: bool| match illness {
            Illness::SlowDisk => {
                ill.set_sync_time(Duration::from_millis(if is_ill { 50 } else { 0 }));
            }
            Illness::Stutter => {}
            Illness::FullDisk => ill.set_full(is_ill),
            Illness::BrokenLink => {
                let change = if is_ill { World::block } else { World::unblock };
                change(world, ill.node, other.node);
                change(world, other.node, ill.node);
            }
        };
        let stutter = async {
            loop {
                if matches!(illness, Illness::Stutter) {
                    world.freeze(ill.node, Duration::from_millis(100));
                }
                world.clock().sleep(Duration::from_millis(300)).await;
            }
        };

        set_ill(true);
        let result = tokio::select! {
            biased;
            result = work => result,
            never = stutter => never,
        };
        set_ill(false);
        result
    }

    /// Appends at each of `machines` for `time`. Returns the duration of each append, or `None` for
    /// a failed one.
    async fn append_for(
        &self,
        machines: &[&SimulatedMachine],
        time: Duration,
    ) -> Vec<Option<Duration>> {
        let clock = self.operator.world.clock();
        let until = clock.now().plus(time);
        let append = async |machine: &SimulatedMachine| {
            let process = self.workload.processes.fetch_add(1, Ordering::Relaxed);
            let log = machine.client(true);
            let _ = log.layout().await;
            let client = Client::new(self.workload.clone(), process, log);

            let mut times = vec![];
            while clock.now() < until {
                let began = clock.now();
                times.push(client.try_append(1).await.then(|| clock.now().since(began)));
                clock
                    .sleep(self.operator.random.jittered(APPEND_PAUSE))
                    .await;
            }
            times
        };

        let writers: Vec<_> = machines.iter().map(|machine| append(machine)).collect();
        join_all(writers).await.concat()
    }

    /// Appends until the first refusal: a unit notices a full disk only when it needs a new file.
    async fn use_up_open_file(&self) {
        let process = self.workload.processes.fetch_add(1, Ordering::Relaxed);
        let client = Client::new(
            self.workload.clone(),
            process,
            self.machines[1].client(true),
        );
        for _ in 0..200 {
            if !client.try_append(64).await {
                return;
            }
        }
    }

    /// Returns the ejection that `illness` must have caused, and the other machines.
    async fn await_ejection(
        &self,
        illness: Illness,
    ) -> Result<(Ejection, Vec<&SimulatedMachine>), String> {
        if matches!(illness, Illness::FullDisk) {
            self.use_up_open_file().await;
        }
        self.append_for(&self.machines, EJECTED_WITHIN).await;

        let layout = self.layout().await?;
        let all: Vec<&Ejection> = layout.active_ejections().collect();
        let [ejection] = all[..] else {
            return Err(format!("I27: {illness:?} led to {all:?}"));
        };

        let is_of = |number: usize| ejection.site == self.machines[number].name;
        let is_right = match (illness, ejection.symptom) {
            (Illness::SlowDisk, Symptom::SlowDisk { .. })
            | (Illness::Stutter, Symptom::Stalls { .. })
            | (Illness::FullDisk, Symptom::FullDisk) => is_of(0),
            (Illness::BrokenLink, Symptom::Unreachable) => is_of(0) || is_of(1),
            _ => false,
        };
        if !is_right {
            return Err(format!("I27: {illness:?} led to {ejection:?}"));
        }

        self.operator.world.count("machine ejected");
        let others = self.machines.iter().filter(|it| it.name != ejection.site);
        Ok((ejection.clone(), others.copied().collect()))
    }

    /// I27, for longer than the grace period of the cluster, and than the waits of maintenance.
    async fn check_left_out(&self, illness: Illness) -> Result<(), String> {
        let (ejection, healthy) = self.await_ejection(illness).await?;
        let term = self.layout().await?.term;
        let ejected: Vec<_> = self
            .machines
            .iter()
            .filter(|it| it.name == ejection.site)
            .copied()
            .collect();

        let (times, at_ejected) = tokio::join!(
            biased;
            self.append_for(&healthy, MINUTE / 2),
            self.append_for(&ejected, MINUTE / 2)
        );
        if let Some(bad) = times
            .iter()
            .find(|time| time.is_none_or(|time| time > USUAL_APPEND_MAX))
        {
            return Err(format!("I27: an append took {bad:?} beside {ejection:?}"));
        }
        // Behind a broken link, appends fail long before their deadline of three seconds.
        let served = at_ejected.iter().flatten().count();
        if at_ejected.len() < 30
            || served < at_ejected.len() && ejection.symptom != Symptom::Unreachable
        {
            return Err(format!("I27: the ejected machine answered {at_ejected:?}"));
        }

        if ejection.symptom != Symptom::FullDisk {
            self.check_learner().await?;
        }

        self.operator.world.clock().sleep(MINUTE * 4).await;
        let layout = self.layout().await?;
        if layout.ejection_of(&ejection.site).is_none() || layout.term != term {
            return Err(format!(
                "I27: term {term} did not last: {}",
                layout.origin.why
            ));
        }
        Ok(())
    }

    /// The ejected unit gets all records while it is still ill (6.8c).
    async fn check_learner(&self) -> Result<(), String> {
        let Operator { world, log, .. } = self.operator;
        let watermark = log.watermark().await.map_err(|error| error.to_string())?;
        world.clock().sleep(COPIED_WITHIN).await;

        let unit = &self.layout().await?.removed[0];
        let described = describe(log, unit, ServerKind::LogUnit, COPIED_WITHIN).await;
        let end = described.map_err(|error| error.to_string())?.end;
        if end < watermark {
            return Err(format!(
                "I27: {} has copied up to {end} of {watermark}",
                unit.name
            ));
        }
        Ok(())
    }

    async fn check_returns(&self) -> Result<(), String> {
        self.append_for(&self.machines, BACK_WITHIN).await;
        self.operator
            .imbalance()
            .await
            .map_or(Ok(()), |why| Err(format!("I27: {why}")))
    }

    /// EJECT-3.
    async fn kill_another(&self, illness: Illness) -> Result<(), String> {
        let (ejection, healthy) = self.await_ejection(illness).await?;
        if flip(&self.operator.random) {
            self.append_for(&healthy, MINUTE / 4).await;
        }

        // The remaining two must reach each other.
        let victim = healthy
            .iter()
            .find(|it| it.name == ejection.observer)
            .unwrap_or(&healthy[0]);
        let mut remaining = self.machines.clone();
        remaining.retain(|it| it.name != victim.name);
        victim.cut_power();
        self.operator.world.count("an ejected machine was needed");

        self.append_for(&remaining, NEEDED_WITHIN).await;
        let times = self.append_for(&remaining, MINUTE / 4).await;
        victim.start().await;
        if times.contains(&None) {
            return Err(format!("EJECT-3: appends fail without {}", victim.name));
        }
        Ok(())
    }

    /// EJECT-4.
    async fn flap(&self) -> Result<(), String> {
        let first = self.layout().await?.term;
        let writers = &self.machines[1..2];
        for _ in 0..10 {
            self.while_ill(Illness::SlowDisk, self.append_for(writers, MINUTE))
                .await;
            self.append_for(writers, MINUTE).await;
        }

        let terms = self.layout().await?.term.0 - first.0;
        if !(4..=FLAPPING_TERMS_MAX).contains(&terms) {
            return Err(format!("EJECT-4: {terms} terms"));
        }
        Ok(())
    }

    async fn crash_repeatedly(&self) -> Result<(), String> {
        let pause = Duration::from_secs(4);
        for _ in 0..8 {
            self.machines[0].cut_power();
            self.append_for(&self.machines[1..], pause).await;
            self.machines[0].start().await;
            self.append_for(&self.machines[1..], pause).await;
        }
        self.check_returns().await
    }

    /// I27, for a disk that is so slow that each probe of it takes long.
    async fn slow_down_disk(&self) -> Result<(), String> {
        let ill = self.machines[0];
        // More than five times the longest stall of the overload. Similar delays would still count.
        ill.set_sync_time(Duration::from_millis(1_200));
        self.append_for(&self.machines[1..], EJECTED_AFTER_OVERLOAD_WITHIN)
            .await;
        ill.set_sync_time(Duration::ZERO);

        if self.layout().await?.ejection_of(&ill.name).is_none() {
            return Err(format!("I27: {} still holds up appends", ill.name));
        }
        self.check_returns().await
    }

    /// EJECT-1.
    async fn overload(&self, time: Duration) -> Result<(), String> {
        let Operator { world, random, .. } = self.operator;
        let term = self.layout().await?.term;
        let disturb = async {
            loop {
                let sync_ms = *pick(random, &[0, 0, 30, 100]);
                for machine in &self.machines {
                    machine.set_sync_time(random.jittered(Duration::from_millis(sync_ms)));
                }
                for _ in 0..20 {
                    let stalled = pick(random, &self.machines);
                    world.freeze(stalled.node, Duration::from_millis(5 + random.below(195)));
                    self.operator.pause(2_000).await;
                }
            }
        };

        tokio::select! {
            biased;
            _ = self.append_for(&self.machines[..1], time) => {}
            never = disturb => never,
        }
        for machine in &self.machines {
            machine.set_sync_time(Duration::ZERO);
        }

        let layout = self.layout().await?;
        if layout.term != term {
            return Err(format!(
                "EJECT-1: {:?}; {}",
                layout.ejections, layout.origin.why
            ));
        }
        Ok(())
    }
}
