//! Appends have stopped for lack of units, and the caretaker that has the first turn cannot reach
//! those that come back. Appends must go on soon (I32), as the next caretaker steps in (6.8b).

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::ChangeRequest;
use milonga_host::BoxFuture;
use milonga_wire::{Layout, Request, TermCause, UnitRequest};

use super::Operator;
use crate::scenarios::simulated_machine::SimulatedMachine;
use crate::scenarios::workload::{Client, Workload};
use crate::sim::{Profile, World};

/// The longest time from the broken link to an acknowledged append: the first caretaker's turn
/// of four seconds, and the five of any fault.
const GAP_MAX: Duration = Duration::from_secs(9);
/// The time before each power cut, which is enough to get a failed machine removed.
const FAULT_PAUSE: Duration = Duration::from_secs(5);
/// Long enough that neither failed machine counts as lost during a run.
const REBUILD_AFTER_SECONDS: u32 = 3_600;
/// Records of an append, which are enough to reach each chain soon.
const RECORDS: u64 = 24;
const APPEND_PAUSE: Duration = Duration::from_millis(250);

/// Runs the scenario on five machines, with no other faults. The seed chooses the victims, and the
/// write mode.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let names = ["m1", "m2", "m3", "m4", "m5"].map(String::from);
        let (mut operator, cluster, workload) =
            Operator::new(&world, &Profile::calm(), &random, &names);
        operator.started = names.len();

        match force_takeover(&operator, &workload).await {
            Ok(()) => operator.finish(cluster, &workload).await,
            Err(why) => world.violation(why),
        }
    })
}

async fn force_takeover(operator: &Operator, workload: &Workload) -> Result<(), String> {
    let Operator { world, log, .. } = operator;
    let clock = world.clock();
    operator.form_cluster().await?;
    let request = ChangeRequest::RebuildAfter(REBUILD_AFTER_SECONDS);
    let applied = log.control().apply(&request, "a long grace").await;
    applied.map_err(|error| error.to_string())?;

    let machines = sort_first_chain_first(operator, &read_layout(operator).await?);
    let (first, second, survivors) = (machines[0], machines[1], &machines[2..]);
    let writer = client_at(survivors[0], workload);
    tokio::select! {
        biased;
        () = keep_appending(world, &writer) => {}
        () = fail_in_turn(world, first, second) => {}
    }

    // No caretaker may finish the return while the scenario looks for the author.
    survivors.iter().for_each(|it| break_link(world, first, it));
    let stopped = read_layout(operator).await?;
    // In a few runs the return has begun before the second machine's removal, and needs no help.
    let is_stopped = stopped.replica_shortfall() > 0;
    let is_author = |it: &&SimulatedMachine| is_stopped && it.name.as_str() == stopped.origin.by;
    let (authors, others): (Vec<_>, Vec<_>) = survivors.iter().copied().partition(is_author);
    others.iter().for_each(|it| repair_link(world, first, it));

    let writer = client_at(others[0], workload);
    let resumed = clock.within(GAP_MAX, append_until_acknowledged(world, &writer));
    resumed
        .await
        .map_err(|_| format!("I32: appends stood still for {GAP_MAX:?}"))?;

    // Other terms can end the outage, too: the author may give the chain a new unit.
    let next = read_layout(operator).await?;
    let is_return = matches!(next.origin.cause, TermCause::UnitReturned(_));
    let is_by_another = !authors.is_empty() && next.origin.by != stopped.origin.by;
    if next.term.0 == stopped.term.0 + 1 && is_return && is_by_another {
        world.count("caretaker stepped in");
    }

    authors.iter().for_each(|it| repair_link(world, first, it));
    second.start().await;
    operator.recover().await
}

/// Cuts the power of both machines in turn, and starts the `first` again. Ends when a caretaker
/// rewinds one of its units.
async fn fail_in_turn(world: &World, first: &SimulatedMachine, second: &SimulatedMachine) {
    for machine in [first, second] {
        world.clock().sleep(FAULT_PAUSE).await;
        machine.cut_power();
    }
    first.start().await;

    let is_rewind = |it: &Request| matches!(it, Request::Unit(UnitRequest::Rewind { .. }));
    world.request(is_rewind, 0).await;
}

fn break_link(world: &World, one: &SimulatedMachine, other: &SimulatedMachine) {
    world.block(one.node, other.node);
    world.block(other.node, one.node);
}

fn repair_link(world: &World, one: &SimulatedMachine, other: &SimulatedMachine) {
    world.unblock(one.node, other.node);
    world.unblock(other.node, one.node);
}

/// All machines in a random order, but those of the first open chain before the others.
fn sort_first_chain_first<'a>(
    operator: &'a Operator,
    layout: &Layout,
) -> Vec<&'a SimulatedMachine> {
    let chain = &layout.open_segment().chains[0];
    let mut machines: Vec<_> = operator.machines.iter().collect();
    machines.sort_by_cached_key(|machine| {
        let is_member = layout
            .units_of(chain)
            .any(|it| it.name.is_on(&machine.name));
        (!is_member, operator.random.next())
    });
    machines
}

/// Never ends.
async fn keep_appending(world: &World, writer: &Client) {
    loop {
        writer.try_append(RECORDS).await;
        world.clock().sleep(APPEND_PAUSE).await;
    }
}

async fn append_until_acknowledged(world: &World, writer: &Client) {
    while !writer.try_append(RECORDS).await {
        world.clock().sleep(APPEND_PAUSE).await;
    }
}

async fn read_layout(operator: &Operator) -> Result<Layout, String> {
    let newest = operator.log.newest_layout().await;
    Ok(newest.map_err(|error| error.to_string())?.layout.clone())
}

fn client_at(machine: &SimulatedMachine, workload: &Workload) -> Client {
    let process = workload.processes.fetch_add(1, Ordering::Relaxed);
    Client::new(workload.clone(), process, machine.client(true))
}
