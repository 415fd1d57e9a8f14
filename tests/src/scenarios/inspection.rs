//! Reads every unit of a quiet cluster directly, and compares the units of each chain.

use std::collections::VecDeque;
use std::time::Duration;

use milonga_client::Log;
use milonga_host::net::NetworkRequest;
use milonga_host::{Host, Peer};
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{
    Layout, Payload, Position, Reply, RequestHead, RequestTarget, ServerEntry, ServerKind, Span,
    Stripes, UnitReply, UnitRequest,
};

use crate::invariants::replicas::{self, Replicas};
use crate::sim::World;

/// Positions above the end that are inspected.
const ABOVE: u64 = 256;

/// Maximum time from the first seal of a term to its layout, in a quiet cluster.
const DECISION_MAX: Duration = Duration::from_secs(5);

/// Maximum number of terms that may begin during one inspection: the auditing clients heal the
/// cluster meanwhile.
const TERMS_MAX: usize = 16;

/// Reports positions below `end` that two units hold differently (I8), and positions held above it
/// (I10).
pub async fn inspect(world: &World, log: &Log, end: Position) {
    in_one_term(world, log, Some(end)).await;
}

/// Reports closed positions that a listed unit lacks (I14).
pub async fn inspect_whole(world: &World, log: &Log) {
    in_one_term(world, log, None).await;
}

/// Inspects the positions around `end`, or the closed ones without it. Repeats the inspection if
/// the term ended meanwhile, unless two units differ.
async fn in_one_term(world: &World, log: &Log, end: Option<Position>) {
    for _ in 0..TERMS_MAX {
        let layout = match log.newest_layout().await {
            Ok(newest) => newest.layout.clone(),
            Err(error) => return world.violation(format!("no layout to inspect: {error}")),
        };
        let violations = match end {
            // A term that began meanwhile may have used a position up.
            Some(end) => held(log.host(), &layout, end.max(layout.open_segment().start)).await,
            None => lacking(log.host(), &layout).await,
        };
        if !violations.is_empty() {
            // A client that sealed the term is about to decide the next one.
            world.clock().sleep(DECISION_MAX).await;
        }
        let newest = log.newest_layout().await;
        let differ = violations.iter().any(|one| one.starts_with("I8"));
        if violations.is_empty()
            || differ
            || newest.is_ok_and(|newest| newest.layout.term == layout.term)
        {
            for violation in violations {
                world.violation(violation);
            }
            return;
        }
    }
    world.violation(format!(
        "{TERMS_MAX} terms began during the inspection of a quiet cluster"
    ));
}

/// Compares what the units hold below and above `end`.
async fn held(host: &Host, layout: &Layout, end: Position) -> Vec<String> {
    let mut violations = vec![];
    let mut all = Replicas::new();
    for (chain, stripes) in layout.chains() {
        for unit in layout.units_of(chain) {
            let below = Span::new(Position::FIRST, end);
            let runs = stripes
                .runs_from(Position::FIRST)
                .map(|run| run.intersect(below))
                .take_while(|run| !run.is_empty())
                .collect();
            if let Err(why) = hold(host, layout, unit, runs, &mut all).await {
                violations.push(format!("{} in the audit: {why}", unit.name));
            }
        }
    }
    let mut above = Replicas::new();
    for unit in &layout.units {
        let spans = VecDeque::from([Span::new(end, end.plus(ABOVE))]);
        if let Err(why) = hold(host, layout, unit, spans, &mut above).await {
            violations.push(format!("{} above the end: {why}", unit.name));
        }
    }
    violations.extend(above.into_iter().map(|(position, held)| {
        format!("I10: position {position} lies above the end, {end}, and is held: {held:?}")
    }));
    violations.extend(replicas::check(&all));
    violations
}

/// Finds closed positions that a listed unit lacks.
async fn lacking(host: &Host, layout: &Layout) -> Vec<String> {
    let mut violations = vec![];
    let closed = layout
        .segments
        .iter()
        .filter(|segment| segment.end.is_some());
    for segment in closed {
        for (number, chain) in segment.chains.iter().enumerate() {
            let stripes = segment.stripes(number);
            for unit in layout.units_of(chain) {
                let lacking = watermark(host, layout, unit, stripes).await;
                match lacking.map(|lacking| stripes.run_from(lacking)) {
                    Ok(None) => {}
                    Ok(Some(run)) => violations.push(format!(
                        "I14: {} is listed for {} and lacks {}",
                        unit.name, stripes.span, run.start
                    )),
                    Err(why) => violations.push(format!("{} after healing: {why}", unit.name)),
                }
            }
        }
    }
    violations
}

/// The watermark of `unit`: the first position of `stripes` that it lacks.
async fn watermark(
    host: &Host,
    layout: &Layout,
    unit: &ServerEntry,
    stripes: Stripes,
) -> Result<Position, String> {
    match ask(host, layout, unit, UnitRequest::Watermark { stripes }).await? {
        (UnitReply::Watermark(mark), _) => Ok(mark),
        _ => Err("the reply is no watermark".to_owned()),
    }
}

async fn ask(
    host: &Host,
    layout: &Layout,
    unit: &ServerEntry,
    request: UnitRequest,
) -> Result<(UnitReply, Payload), String> {
    const WITHIN: Duration = Duration::from_secs(10);
    let request = NetworkRequest {
        head: RequestHead {
            id: 0,
            cluster: layout.cluster,
            to: Some(RequestTarget {
                identity: unit.identity,
                incarnation: unit.incarnation,
            }),
            term: layout.term,
            request: milonga_wire::Request::Unit(request),
        },
        payload: Payload::new(),
    };
    let peer = Peer {
        name: Some(unit.name.clone()),
        address: unit.address.clone(),
        kind: Some(ServerKind::LogUnit),
    };
    let response = host
        .net
        .call(&peer, request, WITHIN)
        .await
        .map_err(|error| error.to_string())?;
    match response.reply {
        Ok(Reply::Unit(reply)) => Ok((reply, response.payload)),
        Ok(_) => Err("the reply is not from a log unit".to_owned()),
        Err(refusal) => Err(refusal.to_string()),
    }
}

/// Adds all entries of `unit` in `spans`, which ascend.
async fn hold(
    host: &Host,
    layout: &Layout,
    unit: &ServerEntry,
    mut rest: VecDeque<Span>,
    all: &mut Replicas,
) -> Result<(), String> {
    const BYTES_MAX: u32 = 1 << 20;
    while let Some(first) = rest.front().copied() {
        let request = UnitRequest::Read {
            spans: rest.iter().take(SPANS_MAX).copied().collect(),
            bytes_max: BYTES_MAX,
            waits: false,
        };
        let (UnitReply::Read(answers), payload) = ask(host, layout, unit, request).await? else {
            return Err("the reply is not for a read".to_owned());
        };
        let next = answers
            .last()
            .map(|answer| answer.span().end)
            .filter(|next| *next > first.start)
            .ok_or("no progress")?;
        while rest.front().is_some_and(|front| front.end <= next) {
            rest.pop_front();
        }
        if let Some(front) = rest.front_mut() {
            front.start = front.start.max(next);
        }
        replicas::add(all, &unit.name, &answers, payload);
    }
    Ok(())
}
