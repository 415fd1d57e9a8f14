//! Disks fail beyond the limits of the protocol. While a unit is removed, the others die, restart
//! on older directories or are damaged. An operator trims, changes the layout, and may give data
//! up. Then the removed unit answers again, and a caretaker and the operator try to empty it.
//!
//! Records get lost here, but only by these faults (I17). The disks are searched for the bytes of
//! the records, so the check relies on no server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::control::caretaking;
use milonga_client::control::{ChangeError, ChangeRequest, ChangeRequestError, PlanError};
use milonga_client::verify::{VerifyOptions, verify};
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, MemoryDisk, Random};
use milonga_wire::{
    Address, Position, Request, Role, ServerDescription, ServerEntry, Span, UnitRequest, WriteMode,
};

use super::caretaker::take_care;
use super::cluster::{Cluster, Shape, distrust_restarts, log};
use super::{damage, records};
use crate::sim::faults::{flip, pick};
use crate::sim::{NodeId, Profile, World};

/// The beginning of each record; its number follows.
const RECORD_MARK: &[u8] = b"record no. ";
const NUMBER_DIGITS: usize = 6;
/// Empty units that the operator can add.
const UNITS_IN_RESERVE: usize = 20;
/// Rounds of the operator's commands after the last fault.
const ROUNDS: u32 = 4;

/// Runs the scenario.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut run = match FaultyCluster::start(&world).await {
            Ok(run) => run,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let random = run.random.clone();
        run.append().await;
        run.copy_directories();
        run.append().await;
        run.operate().await;
        let removed = run.pick_listed().await.expect("a new cluster has units");
        world.crash(removed);
        for _ in 0..=random.below(3) {
            match random.below(6) {
                0 if run.damaged.is_none() => run.copy_directories(),
                1 => run.follow_advice().await,
                2 | 3 => run.append().await,
                _ => {}
            }
            run.operate().await;
            run.pause(8_000).await;
            if random.below(4) == 0 {
                run.strike_at_read(removed).await;
            } else {
                run.strike(&run.pick_victims(removed).await, true).await;
            }
            run.operate().await;
            run.pause(8_000).await;
        }
        if flip(&random) {
            run.follow_advice().await;
            run.append().await;
        }
        run.cluster.drive(removed).start(&world, removed).await;
        if flip(&random) {
            run.strike_at_read(removed).await;
        }
        run.operate().await;
        run.pause(30_000).await;
        for _ in 0..ROUNDS {
            run.empty_unlisted_units().await;
            run.follow_advice().await;
            run.ask(ChangeRequest::MinReplicas(1)).await;
        }
        run.check_disks();
        run.check_log().await;
        run.check_replicas().await;
    })
}

struct FaultyCluster {
    world: World,
    cluster: Cluster,
    random: Random,
    /// The operator's client.
    log: Log,
    reserve: Vec<Address>,
    older: BTreeMap<NodeId, MemoryDisk>,
    /// Numbers of the acknowledged records that the faults have left on some disk.
    surviving: BTreeSet<u64>,
    /// The acknowledged position of each record.
    positions: BTreeMap<u64, Position>,
    appended: u64,
    damaged: Option<NodeId>,
    /// True once a unit has been read.
    has_read: Arc<AtomicBool>,
    /// Records that were damaged after that. Their unit may serve them from memory, so the damage
    /// may take effect at any later time.
    cached: BTreeSet<u64>,
}

impl FaultyCluster {
    async fn start(world: &World) -> Result<Self, String> {
        let random = world.random("scenario");
        let shape = Shape {
            layout_servers: 1,
            standbys: 0,
            chains: *pick(&random, &[1, 1, 2]),
            replicas: *pick(&random, &[3, 3, 2, 2, 1]),
            spares: UNITS_IN_RESERVE as u64 + random.below(2),
            stripe_width: *pick(&random, &[1, 4, 64]),
            parallel: flip(&random),
        };
        world.note(&format!("{shape:?}"));
        let (cluster, mut genesis) = Cluster::blank(world, &Profile::calm(), &shape).await?;
        let reserve = genesis.spares.drain(..UNITS_IN_RESERVE).collect();
        let client = |name, role, maintain| {
            let options = Options::default()
                .with_deadline(Duration::from_secs(5))
                .with_return_after(Duration::from_secs(2))
                .with_maintain(maintain);
            let node = world.add_client(name, role, 0);
            log(world, node, role, &cluster.layout, options)
        };
        let log = client("operator", Role::Admin, false);
        let initialised = log.control().init(&genesis).await;
        initialised.map_err(|error| error.to_string())?;
        distrust_restarts(&log).await?;
        let caretaker = client("caretaker", Role::Control, true);
        world.watch({
            let world = world.clone();
            let server = cluster.layout_process(0).map(|server| (server, true));
            async move { take_care(&world, &caretaker, server, &|| true).await }
        });
        let has_read = Arc::new(AtomicBool::new(false));
        let watched = world.clone();
        let flag = Arc::clone(&has_read);
        world.watch(async move {
            watched.request(is_read, 0).await;
            flag.store(true, Ordering::Relaxed);
        });
        Ok(Self {
            world: world.clone(),
            cluster,
            random,
            log,
            reserve,
            older: BTreeMap::new(),
            surviving: BTreeSet::new(),
            positions: BTreeMap::new(),
            appended: 0,
            damaged: None,
            has_read,
            cached: BTreeSet::new(),
        })
    }

    async fn pause(&self, most_ms: u64) {
        let most_ms = *pick(&self.random, &[0, most_ms, most_ms]);
        let pause = Duration::from_millis(self.random.below(most_ms + 1));
        self.world.clock().sleep(pause).await;
    }

    async fn append(&mut self) {
        for _ in 0..=self.random.below(3) {
            let count = *pick(&self.random, &[1, 1, 10, 10, 100, 700]);
            let numbers = self.appended..self.appended + count;
            self.appended = numbers.end;
            let records: Vec<Bytes> = numbers.clone().map(record).collect();
            if let Ok(appended) = self.log.append_batch(&records, &[]).await {
                self.world.note(&format!("appended {numbers:?}"));
                self.positions
                    .extend(numbers.clone().zip(appended.positions));
                self.surviving.extend(numbers);
            }
        }
    }

    /// Sometimes trims, restarts the sequencer, or asks for a change that may not lose data.
    async fn operate(&mut self) {
        let (Some(unit), true) = (self.pick_listed().await, flip(&self.random)) else {
            return;
        };
        let unit = self.world.name(unit).to_string();
        let force = false;
        let chain = self.random.below(2) as usize;
        let request = match self.random.below(12) {
            0 => return self.trim().await,
            1 => {
                let sequencer = self.cluster.servers[1][0];
                self.world.note("the sequencer restarts");
                self.world.crash(sequencer);
                return self.world.start(sequencer).await.expect("it has no disk");
            }
            2 => ChangeRequest::Evict { unit, force },
            3 => ChangeRequest::Replace {
                old: unit,
                new: self.take_from_reserve(1).concat(),
                force,
            },
            4 => ChangeRequest::AddUnit {
                chain,
                unit: self.take_from_reserve(1).concat(),
            },
            5 => ChangeRequest::RemoveUnit { unit },
            6 => ChangeRequest::AddChain {
                units: self.take_from_reserve(1),
            },
            7 => ChangeRequest::RemoveChains {
                chains: vec![chain],
            },
            8 => ChangeRequest::Drain { unit },
            9 => ChangeRequest::StripeWidth(*pick(&self.random, &[1, 4, 64])),
            10 if flip(&self.random) => ChangeRequest::Writes(WriteMode::Parallel),
            10 => ChangeRequest::Writes(WriteMode::Chain),
            _ => ChangeRequest::Replicas(*pick(&self.random, &[1, 2, 3])),
        };
        let log = self.log.clone();
        let world = self.world.clone();
        let change = async move {
            let done = log.control().apply(&request, "maintenance").await;
            world.count(done.as_ref().map_or("change refused", |_| "change made"));
            world.note(&format!("{request:?}: {:?}", done.map(drop)));
        };
        if flip(&self.random) {
            return change.await;
        }
        // The next fault may strike in the middle of it.
        self.world.watch(change);
        let pause = Duration::from_millis(self.random.below(40));
        self.world.clock().sleep(pause).await;
    }

    async fn trim(&mut self) {
        let number = self.random.below(self.appended);
        let Some(to) = self.positions.get(&number).copied() else {
            return;
        };
        // A trim that fails may have reached some units.
        self.surviving.retain(|it| self.positions[it] >= to);
        let trimmed = self.log.trim(to).await;
        self.world.note(&format!("trim to {to}: {trimmed:?}"));
    }

    fn units(&self) -> &[NodeId] {
        &self.cluster.servers[2]
    }

    fn copy_directories(&mut self) {
        let copies = self
            .units()
            .iter()
            .map(|unit| (*unit, self.cluster.drive(*unit).copy()));
        self.older = copies.collect();
    }

    async fn pick_listed(&self) -> Option<NodeId> {
        let listed = self.listed().await;
        (!listed.is_empty()).then(|| *pick(&self.random, &listed))
    }

    /// The running units that the newest layout lists.
    async fn listed(&self) -> Vec<NodeId> {
        let newest = self.log.newest_layout().await;
        let names: Vec<_> = newest
            .iter()
            .flat_map(|newest| &newest.layout.units)
            .map(|unit| unit.name.clone())
            .collect();
        let is_listed = |unit: &NodeId| names.contains(&self.world.name(*unit));
        let units = self.units().iter().copied().filter(is_listed);
        units.filter(|unit| self.world.is_up(*unit)).collect()
    }

    /// Draws one listed unit, or all.
    async fn pick_victims(&self, spared: NodeId) -> Vec<NodeId> {
        let mut victims = self.listed().await;
        victims.retain(|unit| *unit != spared);
        if victims.len() > 1 && self.random.below(3) > 0 {
            victims = vec![*pick(&self.random, &victims)];
        }
        victims
    }

    /// Applies the same fault to all `victims`.
    async fn strike(&mut self, victims: &[NodeId], may_damage: bool) {
        // No comparison finds unnoticed damage of one record on two disks.
        let may_damage = may_damage && victims.len() == 1 && self.damaged.is_none();
        let fault = self.random.below(if may_damage { 5 } else { 3 });
        self.check_disks();
        for unit in victims {
            let drive = self.cluster.drive(*unit);
            let what = match fault {
                0 => {
                    self.world.bury(*unit);
                    "unit died"
                }
                // At a start, damage in the last commit costs its intact records, too. An older
                // directory would bring back records that junk has replaced.
                1 | 2 if self.damaged == Some(*unit) => continue,
                1 => {
                    self.world.crash(*unit);
                    "unit restarted"
                }
                2 => {
                    self.world.crash(*unit);
                    drive.replace(self.older[unit].snapshot());
                    "older copy put back"
                }
                _ => {
                    let first = self.random.below(self.appended);
                    let count = *pick(&self.random, &[1, 1, 20]);
                    (first..first + count).for_each(|number| drive.damage(&record(number)));
                    if self.has_read.load(Ordering::Relaxed) {
                        self.cached.extend(first..first + count);
                    }
                    self.damaged = Some(*unit);
                    "records damaged"
                }
            };
            self.world.count(what);
            let name = self.world.name(*unit);
            self.world.note(&format!("{name}: {what}"));
        }
        self.surviving = &self.surviving & &self.stored();
        for unit in victims {
            if !self.world.is_up(*unit) && !self.world.is_buried(*unit) {
                self.cluster.drive(*unit).start(&self.world, *unit).await;
            }
        }
    }

    /// Strikes at a read: of a comparison with the removed unit, or of a copy.
    async fn strike_at_read(&mut self, removed: NodeId) {
        let victims = self.pick_victims(removed).await;
        let read = self.world.request(is_read, self.random.below(4));
        let clock = self.world.clock();
        if clock.within(Duration::from_secs(20), read).await.is_ok() {
            self.world.count("struck at a read");
            self.strike(&victims, false).await;
        }
    }

    /// The numbers of the records that are intact on the disk of a unit that has not died.
    fn stored(&self) -> BTreeSet<u64> {
        let units = self
            .units()
            .iter()
            .filter(|unit| !self.world.is_buried(**unit));
        let files = units.flat_map(|unit| self.cluster.drive(*unit).data());
        files.flat_map(|bytes| numbers_in(&bytes)).collect()
    }

    fn check_disks(&mut self) {
        let stored = self.stored();
        if let Some(number) = (&self.surviving - &stored).difference(&self.cached).next() {
            self.world
                .violation(format!("I17: the last copy of record {number} was deleted"));
        }
        self.surviving = &self.surviving & &stored;
    }

    async fn check_log(&self) {
        let all = Span::new(Position::FIRST, Position(u64::MAX));
        let entries = match self.log.read_range(all).await {
            Ok(entries) => entries,
            Err(error) => return self.world.violation(format!("no read at last: {error}")),
        };
        let mut read = BTreeSet::new();
        let payloads = entries.iter().filter_map(|entry| entry.payload());
        if let Some(number) = payloads
            .flat_map(|payload| numbers_in(payload))
            .filter(|number| !read.insert(*number))
            .min()
        {
            self.world
                .violation(format!("I3: record {number} is in the log twice"));
        }
        if let Some(number) = self.surviving.difference(&read).next() {
            self.world.violation(format!(
                "I17: record {number} survived the faults, and is not in the log"
            ));
        }
    }

    /// Checks that copies can be finished, and that the units of each chain agree (I8).
    async fn check_replicas(&self) {
        let mut healed = caretaking::heal(&self.log, "all is quiet").await;
        // A term of the caretaker may interrupt a copy.
        for _ in 0..ROUNDS {
            if healed.is_err() {
                healed = caretaking::heal(&self.log, "all is quiet").await;
            }
        }
        if let Err(error @ (ChangeError::Copy(_) | ChangeError::Stuck(..))) = healed {
            self.world.violation(format!("no healing at last: {error}"));
        }
        let verified = verify(&self.log, &VerifyOptions::default(), &|_, _| {}).await;
        if let Some(first) = verified.iter().flat_map(|it| &it.violations).next() {
            self.world.violation(format!("I8: {first:?}"));
        }
    }

    async fn describe(&self, unit: NodeId) -> Option<ServerDescription> {
        let name = self.world.name(unit);
        let found = records::describe(self.log.host(), &self.world, &name);
        self.world.is_up(unit).then_some(found)?.await.ok()
    }

    /// Gives up the units that do not answer, and the records that no unit can read.
    async fn follow_advice(&mut self) {
        let is_blocked = self
            .log
            .control()
            .reconfigure("units have failed", None)
            .await
            .is_err();
        let mut answering = BTreeMap::new();
        for unit in self.units() {
            let description = self.describe(*unit).await;
            answering.extend(description.map(|it| (it.identity, it.incarnation)));
        }
        let Ok(newest) = self.log.newest_layout().await else {
            return;
        };
        let layout = &newest.layout;
        let is_silent = |unit: &&ServerEntry| !answering.contains_key(&unit.identity);
        let silent: Vec<String> = layout
            .units
            .iter()
            .filter(is_silent)
            .map(|unit| unit.name.to_string())
            .collect();
        if is_blocked {
            let runs =
                |unit: &ServerEntry| answering.get(&unit.identity) == Some(&unit.incarnation);
            let down = layout
                .open_segment()
                .chains
                .iter()
                .enumerate()
                .filter(|(_, chain)| !layout.units_of(chain).any(runs));
            let chains: Vec<usize> = down.map(|(number, _)| number).collect();
            // Each chain of a closed segment needs a unit of its own.
            let most_chains = layout.segments.iter().map(|it| it.chains.len()).max();
            let are_all = chains.len() == layout.open_segment().chains.len();
            let count = most_chains.filter(|_| are_all).unwrap_or(chains.len());
            let instead = self.take_from_reserve(count);
            self.ask(ChangeRequest::LoseChains { chains, instead })
                .await;
        } else if !silent.is_empty() {
            // A spare that has an unfinished copy takes over nothing else.
            for unit in self.take_from_reserve(1) {
                self.ask(ChangeRequest::AddSpare { unit }).await;
            }
            let unit = silent.join(",");
            let force = true;
            self.ask(ChangeRequest::Evict { unit, force }).await;
        }
        damage::repair(&self.world, &self.log).await;
    }

    fn take_from_reserve(&mut self, count: usize) -> Vec<String> {
        let taken = self.reserve.drain(..count.min(self.reserve.len()));
        taken.map(|address| address.to_string()).collect()
    }

    /// Asks for a change, and again with an end of the log if that is needed: maybe too low a one.
    async fn ask(&self, mut request: ChangeRequest) {
        loop {
            let done = self
                .log
                .control()
                .apply(&request, "the status says so")
                .await;
            let said = done.as_ref().map(drop).map_err(ToString::to_string);
            self.world.note(&format!("{request:?}: {said:?}"));
            let Err(ChangeRequestError::Change(ChangeError::Plan(PlanError::EndUnknown(known)))) =
                done
            else {
                return;
            };
            self.world.count("end guessed");
            let end = Position(known.0 + pick(&self.random, &[1, 3_000]));
            let asked = Box::new(request);
            request = ChangeRequest::Beyond {
                end,
                request: asked,
            };
        }
    }

    /// Runs `cluster reset-unit` for each unit, and with `--append` if that is refused.
    async fn empty_unlisted_units(&self) {
        for unit in self.units() {
            let description = self.describe(*unit).await;
            if description.is_none_or(|it| caretaking::is_empty(&it)) {
                continue;
            }
            let address = World::address_of(self.world.name(*unit).as_str());
            let reset = caretaking::reset_removed_unit(&self.log, &address, false).await;
            self.world.note(&format!("reset of {address}: {reset:?}"));
            if let Err(caretaking::ResetError::HasSoleCopies(..)) = reset {
                self.world.count("unit kept for its records");
                let appended = caretaking::reappend_records(&self.log, &address, |_, _| true).await;
                self.world.note(&format!("appended again: {appended:?}"));
            }
        }
    }
}

fn is_read(request: &Request) -> bool {
    matches!(request, Request::Unit(UnitRequest::Read { .. }))
}

fn record(number: u64) -> Bytes {
    let number = format!("{number:0NUMBER_DIGITS$}");
    [RECORD_MARK, number.as_bytes()].concat().into()
}

fn numbers_in(bytes: &[u8]) -> Vec<u64> {
    let marks = memchr::memmem::find_iter(bytes, RECORD_MARK);
    let digits = marks.filter_map(|at| bytes[at + RECORD_MARK.len()..].get(..NUMBER_DIGITS));
    digits
        .filter_map(|digits| str::from_utf8(digits).ok()?.parse().ok())
        .collect()
}
