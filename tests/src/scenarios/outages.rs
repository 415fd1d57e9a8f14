//! Outages that take several faults in a certain order, which random faults almost never produce.
//!
//! Three machines have a layout server, a caretaker and a unit of the only chain each. A writer
//! appends all the time. Liveness (I19) is checked from the moment at which an outage ends, with
//! the caretakers that lived through it.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::ChangeRequest;
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{Layout, Position, Request, Role, SequencerRequest, Term};

use super::audit::audit;
use super::caretaker::add_caretaker;
use super::cluster::{Cluster, Shape, log};
use super::liveness::{check_appends, check_replication, connect};
use super::workload::{Client, Workload};
use crate::sim::faults::{flip, pick};
use crate::sim::{NodeId, Profile, World};

/// Longer than any operation of the clients.
const QUIET: Duration = Duration::from_secs(30);
/// Time for two removed units to return, one after the other.
const REPLICATION_WITHIN: Duration = Duration::from_secs(200);

/// The kinds of outages.
#[derive(Clone, Copy, Debug)]
pub enum Outage {
    /// A batch reaches only the head, a reader completes one record of it, and the head dies.
    PartialBatch,
    /// Two units die while appends are on their way.
    TwoUnitsDie,
    /// All machines stop. One that was down before starts with one that has older disks.
    OlderMachine,
    /// The two units with all records die while a third copies them.
    SourcesDie,
    /// All units pause, and continue one after the other.
    Pause,
    /// A unit dies just after another, which was removed, has come back.
    OneAfterAnother,
    /// The disk of one unit takes 700 ms for each sync.
    SlowDisk,
    /// A unit or the sequencer stands still for 100 ms in each 300, and there is no spare.
    Stutter,
}

/// Runs the scenario with an outage and a write mode that the seed chooses, and no other faults.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    let all = [
        Outage::PartialBatch,
        Outage::TwoUnitsDie,
        Outage::OlderMachine,
        Outage::SourcesDie,
        Outage::Pause,
        Outage::OneAfterAnother,
        Outage::SlowDisk,
        Outage::Stutter,
    ];
    let outage = *pick(&world.random("outage"), &all);
    play_outage(world, outage)
}

/// Runs one kind of outage. Even seeds write in parallel, odd ones from head to tail.
pub fn play_outage(world: World, outage: Outage) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let run = match OutageRun::start(&world, outage).await {
            Ok(run) => run,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        if !matches!(outage, Outage::PartialBatch) {
            run.start_writer();
        }
        run.wait_ms(500..3_000).await;
        match outage {
            Outage::PartialBatch => run.partial_batch().await,
            Outage::TwoUnitsDie => run.two_units_die().await,
            Outage::OlderMachine => run.older_machine().await,
            Outage::SourcesDie => run.sources_die().await,
            Outage::Pause => run.pause().await,
            Outage::OneAfterAnother => run.one_after_another().await,
            Outage::SlowDisk => run.slow_disk().await,
            Outage::Stutter => run.stutter().await,
        }
        check_appends(&run.workload, &run.cluster).await;
        check_replication(&run.workload, &run.cluster, REPLICATION_WITHIN).await;
        if matches!(
            outage,
            Outage::TwoUnitsDie | Outage::Pause | Outage::SlowDisk | Outage::Stutter
        ) {
            run.check_no_term_stopped_appends().await;
        }
        if world.has_violations() {
            // The audit would wait for the same cluster again.
            return;
        }
        run.workload.stop.store(true, Ordering::Relaxed);
        world.clock().sleep(QUIET).await;
        audit(&world, &run.workload, &run.cluster).await;
    })
}

struct OutageRun {
    world: World,
    workload: Workload,
    cluster: Cluster,
    random: Random,
    caretakers: Vec<NodeId>,
    operator: Log,
}

impl OutageRun {
    async fn start(world: &World, outage: Outage) -> Result<Self, String> {
        let random = world.random("scenario");
        let shape = Shape {
            layout_servers: 3,
            standbys: 2,
            chains: 1,
            replicas: 3,
            spares: match outage {
                Outage::OneAfterAnother | Outage::Stutter => 0,
                Outage::PartialBatch | Outage::SourcesDie | Outage::SlowDisk => 1 + random.below(2),
                Outage::TwoUnitsDie | Outage::OlderMachine | Outage::Pause => random.below(2),
            },
            stripe_width: 64,
            parallel: world.seed().is_multiple_of(2),
        };
        world.note(&format!("{outage:?} {shape:?}"));
        let profile = Profile {
            forgets_silently: matches!(outage, Outage::OlderMachine),
            ..Profile::calm()
        };
        let cluster = Cluster::start(world, &profile, &shape).await?;
        let workload = Workload::new(world, &cluster.layout, false);
        let mut caretakers = vec![];
        for index in 0..3 {
            let caretaker = add_caretaker(&workload, &cluster, index);
            world.start(caretaker).await?;
            caretakers.push(caretaker);
        }
        let (_, operator) = connect(&workload, &cluster, Role::Control);
        Ok(Self {
            world: world.clone(),
            workload,
            cluster,
            random,
            caretakers,
            operator,
        })
    }

    fn start_writer(&self) {
        let (process, log) = connect(&self.workload, &self.cluster, Role::Trusted);
        let workload = self.workload.clone();
        self.world.watch(async move {
            let writer = Client::new(workload.clone(), process, log);
            while !workload.stop.load(Ordering::Relaxed) {
                writer.try_append(1).await;
                workload
                    .world
                    .clock()
                    .sleep(Duration::from_millis(300))
                    .await;
            }
        });
    }

    /// The first resume is interrupted in the same way, with the next head.
    async fn partial_batch(&self) {
        const RECORDS: u64 = 6;
        let node = self.world.add_client("appender", Role::Trusted, 0);
        let options = Options::default().with_deadline(Duration::from_millis(700));
        let log = log(
            &self.world,
            node,
            Role::Trusted,
            &self.cluster.layout,
            options,
        );
        let process = self.workload.processes.fetch_add(1, Ordering::Relaxed);
        let appender = Client::new(self.workload.clone(), process, log);
        self.cut_off_at_next_token(node).await;
        let interruption = |number| async move {
            let Ok(end) = self.operator.end().await else {
                return self.world.violation("no end after a batch".to_owned());
            };
            let (process, log) = connect(&self.workload, &self.cluster, Role::Trusted);
            let reader = Client::new(self.workload.clone(), process, log);
            reader
                .read(Position(end.counter.0 - 1 - self.random.below(4)))
                .await;
            self.world.crash(self.chain().await[0]);
            for unit in &self.cluster.servers[2] {
                self.world.unblock(node, *unit);
            }
            check_appends(&self.workload, &self.cluster).await;
            check_replication(&self.workload, &self.cluster, REPLICATION_WITHIN).await;
            if number == 1 {
                self.cut_off_at_next_token(node).await;
            }
        };
        appender.append_input(RECORDS, &[], interruption).await;
    }

    /// From the next request for positions on, `client` reaches only the head.
    async fn cut_off_at_next_token(&self, client: NodeId) {
        let chain = self.chain().await;
        let world = self.world.clone();
        self.world.watch(async move {
            world.request(is_token_request, 0).await;
            chain[1..]
                .iter()
                .for_each(|unit| world.block(client, *unit));
        });
    }

    async fn two_units_die(&self) {
        let mut victims = self.chain().await;
        victims.remove(*pick(&self.random, &[0, 0, 1, 2]));
        self.crash(&victims);
        self.wait_ms(1_000..15_000).await;
        if flip(&self.random) {
            self.restart(&victims[..1]).await;
            check_appends(&self.workload, &self.cluster).await;
        }
        self.restart(&victims).await;
    }

    async fn older_machine(&self) {
        let machine = |number: usize| -> Vec<NodeId> {
            let kinds = self.cluster.servers.iter().chain([&self.caretakers]);
            kinds.map(|servers| servers[number]).collect()
        };
        let with_disks = [self.cluster.servers[0][0], self.cluster.servers[2][0]];
        let older = with_disks.map(|server| self.cluster.drive(server).copy());
        self.crash(&machine(2));
        check_appends(&self.workload, &self.cluster).await;
        self.wait_ms(0..8_000).await;
        self.crash(&[machine(0), machine(1)].concat());
        for (server, disk) in with_disks.into_iter().zip(older) {
            self.cluster.drive(server).replace(disk);
        }
        self.restart(&[machine(0), machine(2)].concat()).await;
        self.wait_ms(8_000..15_000).await;
        // The unit of the last machine may answer before its layout server does.
        self.restart(&[self.cluster.servers[2][1]]).await;
        self.wait_ms(0..5_000).await;
        self.restart(&machine(1)).await;
    }

    async fn sources_die(&self) {
        let replace = ChangeRequest::Replace {
            old: "u-2".to_owned(),
            new: "u-4".to_owned(),
            force: false,
        };
        if let Err(error) = self.operator.control().apply(&replace, "an old disk").await {
            return self
                .world
                .violation(format!("no unit was replaced: {error}"));
        }
        self.wait_ms(0..1_500).await;
        let units = &self.cluster.servers[2];
        let sources = [units[0], units[2]];
        self.crash(&sources);
        self.wait_ms(5_000..12_000).await;
        // A second spare has kept the chain going. Without it, the sources are needed there again.
        self.crash(&units[4..]);
        self.restart(&sources).await;
    }

    async fn pause(&self) {
        let mut units = self.cluster.servers[2].clone();
        let turn = self.random.below(units.len() as u64);
        units.rotate_left(turn as usize);
        let apart = Duration::from_millis(*pick(&self.random, &[500, 3_000]));
        let mut time = Duration::from_millis(5_000 + self.random.below(5_000));
        for unit in units {
            time += apart;
            self.world.freeze(unit, time);
        }
        self.world.clock().sleep(time).await;
    }

    async fn one_after_another(&self) {
        let mut units = self.chain().await;
        units.rotate_left(self.random.below(3) as usize);
        self.crash(&units[..1]);
        check_appends(&self.workload, &self.cluster).await;
        self.wait_ms(0..100_000).await;
        if flip(&self.random) {
            self.cluster.drive(units[0]).wipe();
        }
        self.restart(&units[..1]).await;
        self.wait_ms(0..5_000).await;
        self.crash(&units[1..2]);
    }

    async fn slow_disk(&self) {
        let before = self.chain().await;
        let slow = *pick(&self.random, &before);
        self.cluster
            .drive(slow)
            .set_sync_time(Duration::from_millis(700));
        // The slow unit becomes a spare meanwhile, and must stay one.
        for seconds in [15, 90] {
            self.world.clock().sleep(Duration::from_secs(seconds)).await;
            let chain = self.chain().await;
            if before
                .iter()
                .any(|unit| chain.contains(unit) == (*unit == slow))
            {
                self.world
                    .violation(format!("{slow:?} is slow, and {before:?} became {chain:?}"));
            }
        }
    }

    async fn stutter(&self) {
        self.world.upgrade_programs();
        let (_, admin) = connect(&self.workload, &self.cluster, Role::Admin);
        if let Err(error) = admin
            .control()
            .apply(&ChangeRequest::Upgrade, "new programs")
            .await
        {
            return self
                .world
                .violation(format!("the feature level stays: {error}"));
        }

        let mut needed = self.chain().await;
        needed.push(self.cluster.servers[1][0]);
        let ill = *pick(&self.random, &needed);
        for _ in 0..300 {
            self.world.freeze(ill, Duration::from_millis(100));
            self.wait_ms(280..320).await;
        }

        let name = self.world.name(ill);
        if self.chain().await.contains(&ill) || self.layout().await.sequencer.name == name {
            self.world
                .violation(format!("{name} stutters, and appends still wait for it"));
        }
    }

    /// P11.
    async fn check_no_term_stopped_appends(&self) {
        for term in (0..=self.layout().await.term.0).map(Term) {
            let decided = self.operator.layout_of(term).await;
            if decided.is_some_and(|it| it.layout.replica_shortfall() > 0) {
                self.world
                    .violation(format!("P11: term {term} has too few units for appends"));
            }
        }
    }

    async fn layout(&self) -> Layout {
        let newest = self.operator.newest_layout().await;
        newest.expect("the layout servers run").layout.clone()
    }

    /// The units of the open chain, head first.
    async fn chain(&self) -> Vec<NodeId> {
        let layout = self.layout().await;
        let nodes = &self.cluster.servers[2];
        layout
            .units_of(&layout.open_segment().chains[0])
            .filter_map(|unit| nodes.iter().find(|it| self.world.name(**it) == unit.name))
            .copied()
            .collect()
    }

    fn crash(&self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.world.crash(*node));
    }

    async fn restart(&self, nodes: &[NodeId]) {
        for node in nodes {
            if let Err(why) = self.world.start(*node).await {
                self.world.violation(why);
            }
        }
    }

    async fn wait_ms(&self, range: Range<u64>) {
        let time = range.start + self.random.below(range.end - range.start);
        self.world.clock().sleep(Duration::from_millis(time)).await;
    }
}

fn is_token_request(request: &Request) -> bool {
    matches!(request, Request::Sequencer(SequencerRequest::Tokens { .. }))
}
