//! The caretaker that has the first turn cannot reach a machine that comes back, so the next one
//! steps in (6.9). Then a second machine fails, and appends must go on soon (I32).

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::ChangeRequest;
use milonga_host::BoxFuture;
use milonga_wire::{Layout, Term, TermCause};

use super::Operator;
use crate::scenarios::simulated_machine::SimulatedMachine;
use crate::scenarios::workload::{Client, Workload};
use crate::sim::{Profile, World};

/// The longest time from the second fault to an acknowledged append: the turns of two caretakers,
/// and the five seconds of any fault.
const GAP_MAX: Duration = Duration::from_secs(9);
/// Time that is enough to get a failed machine removed.
const FAULT_PAUSE: Duration = Duration::from_secs(5);
/// The same for the return of one that has started, which waits for the second caretaker's turn.
const RETURN_PAUSE: Duration = Duration::from_secs(8);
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

    let before = read_layout(operator).await?;
    let machines = sort_first_caretaker_first(operator, &before);
    let [caretaker, first, second, other, ..] = machines[..] else {
        unreachable!("there are five machines");
    };
    let writer = client_at(other, workload);
    let fail_and_return = async {
        first.cut_power();
        clock.sleep(FAULT_PAUSE).await;
        break_link(world, caretaker, first);
        first.start().await;
        clock.sleep(RETURN_PAUSE).await;
    };
    tokio::select! {
        biased;
        () = keep_appending(world, &writer) => {}
        () = fail_and_return => {}
    }

    for term in before.term.0..=read_layout(operator).await?.term.0 {
        let then = log.layout_of(Term(term)).await;
        let origin = &then.ok_or("a layout cannot be read")?.layout.origin;
        let is_return = matches!(origin.cause, TermCause::UnitReturned(_));
        if is_return && origin.by != caretaker.name.as_str() {
            world.count("caretaker stepped in");
        }
    }

    second.cut_power();
    let resumed = clock.within(GAP_MAX, append_until_acknowledged(world, &writer));
    resumed
        .await
        .map_err(|_| format!("I32: appends stood still for {GAP_MAX:?}"))?;

    repair_link(world, caretaker, first);
    second.start().await;
    operator.recover().await
}

fn break_link(world: &World, one: &SimulatedMachine, other: &SimulatedMachine) {
    world.block(one.node, other.node);
    world.block(other.node, one.node);
}

fn repair_link(world: &World, one: &SimulatedMachine, other: &SimulatedMachine) {
    world.unblock(one.node, other.node);
    world.unblock(other.node, one.node);
}

/// All machines in a random order, but that of the first layout server before the others.
fn sort_first_caretaker_first<'a>(
    operator: &'a Operator,
    layout: &Layout,
) -> Vec<&'a SimulatedMachine> {
    let mut machines: Vec<_> = operator.machines.iter().collect();
    machines.sort_by_cached_key(|machine| {
        let is_first = layout.layout_servers[0].name.is_on(&machine.name);
        (!is_first, operator.random.next())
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
