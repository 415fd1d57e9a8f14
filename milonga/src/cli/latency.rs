//! `milonga cluster latency`: round trips from this machine, and the latency of operations.

use std::time::Duration;

use milonga_client::control::caretaking;
use milonga_client::{Log, Unavailable};
use milonga_host::join_all;
use milonga_wire::{ServerEntry, ServerKind};
use serde::Serialize;

use super::context::CommandContext;
use crate::failure::Outcome;
use crate::output::table;

/// Requests per server. The shortest time counts: the others include the server's work.
const ROUNDS: usize = 8;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Times in milliseconds, without those of servers that do not answer.
#[derive(Serialize)]
struct PrintedLatency {
    servers: Vec<ServerDistance>,
    /// A token, then the replicas of the slowest chain. From far away, both overlap.
    append_ms: Option<f64>,
    /// A confirmed end, as measured: the sequencer asks the layout servers.
    end_ms: f64,
    /// The nearest replica of the slowest chain.
    replica_read_ms: Option<f64>,
}

#[derive(Serialize)]
struct ServerDistance {
    name: String,
    kind: &'static str,
    round_trip_ms: Option<f64>,
}

pub(super) async fn run(context: &CommandContext) -> Outcome {
    let log = context.cluster.connect()?;
    let decided = log.newest_layout().await?;
    let layout = &decided.layout;
    let sequencers = std::iter::once(&layout.sequencer).chain(&layout.standbys);
    let units = layout
        .open_segment()
        .chains
        .iter()
        .flat_map(|chain| layout.units_of(chain));
    let all = (sequencers.map(|it| (it, ServerKind::Sequencer)))
        .chain(
            layout
                .layout_servers
                .iter()
                .map(|it| (it, ServerKind::Layout)),
        )
        .chain(units.map(|it| (it, ServerKind::LogUnit)));
    let servers = join_all(all.map(|(server, kind)| measure(&log, server, kind))).await;
    let end_ms = measure_end(&log).await?;

    let time_to = |server: &ServerEntry| {
        servers
            .iter()
            .find(|it| it.name == server.name.as_str())?
            .round_trip_ms
    };
    let chains: Vec<ChainTimes> = layout
        .open_segment()
        .chains
        .iter()
        .map(|chain| ChainTimes {
            units: layout.units_of(chain).map(time_to).collect(),
            parallel: chain.is_parallel(),
        })
        .collect();

    let write = slowest(chains.iter().map(ChainTimes::append));
    let printed = PrintedLatency {
        append_ms: time_to(&layout.sequencer)
            .zip(write)
            .map(|(token, write)| token + write),
        end_ms,
        replica_read_ms: slowest(chains.iter().map(ChainTimes::replica_read)),
        servers,
    };
    context.output.one(&printed, || printed.text())
}

async fn measure(log: &Log, server: &ServerEntry, kind: ServerKind) -> ServerDistance {
    let clock = &log.host().clock;
    let mut shortest = None;
    for _ in 0..ROUNDS {
        let start = clock.now();
        let description = caretaking::describe(log, server, kind, ANSWER_TIMEOUT).await;
        if description.is_err() {
            break;
        }
        let taken = clock.now().since(start);
        shortest = Some(shortest.map_or(taken, |known: Duration| known.min(taken)));
    }

    ServerDistance {
        name: server.name.to_string(),
        kind: match kind {
            ServerKind::Layout => "layout server",
            ServerKind::Sequencer => "sequencer",
            ServerKind::LogUnit => "log unit",
        },
        round_trip_ms: shortest.map(milliseconds),
    }
}

async fn measure_end(log: &Log) -> Result<f64, Unavailable> {
    let clock = &log.host().clock;
    let mut shortest = Duration::MAX;
    for _ in 0..ROUNDS {
        let start = clock.now();
        log.with_outdated_reads().end().await?;
        shortest = shortest.min(clock.now().since(start));
    }
    Ok(milliseconds(shortest))
}

/// Round trips to the units of a chain, in milliseconds; `None` for one that does not answer.
struct ChainTimes {
    units: Vec<Option<f64>>,
    /// True if clients write to all of them at once.
    parallel: bool,
}

impl ChainTimes {
    fn append(&self) -> Option<f64> {
        let add: fn(f64, f64) -> f64 = if self.parallel {
            f64::max
        } else {
            |a, b| a + b
        };
        self.units
            .iter()
            .try_fold(0.0, |sum, unit| Some(add(sum, (*unit)?)))
    }

    fn replica_read(&self) -> Option<f64> {
        self.units.iter().copied().flatten().reduce(f64::min)
    }
}

fn slowest(times: impl Iterator<Item = Option<f64>>) -> Option<f64> {
    times.reduce(|a, b| Some(a?.max(b?)))?
}

impl PrintedLatency {
    fn text(&self) -> String {
        let shown =
            |time: Option<f64>| time.map_or("no answer".to_owned(), |it| format!("{it:.2} ms"));
        let servers = self.servers.iter();
        let rows =
            servers.map(|it| vec![it.name.clone(), it.kind.to_owned(), shown(it.round_trip_ms)]);
        let servers = table(&["server", "kind", "round trip"], rows);
        let operations = [
            ("append, without the disks, at most", self.append_ms),
            ("linearizable read, without its data", Some(self.end_ms)),
            ("read below the watermark", self.replica_read_ms),
        ];
        let rows = operations.map(|(what, time)| vec![what.to_owned(), shown(time)]);
        let operations = table(&["operation from here", "takes"], rows.into_iter());
        format!("{servers}\n\n{operations}")
    }
}

fn milliseconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e5).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The farthest replica decides an append, the nearest one a read, and the slowest chain both.
    #[test]
    fn operations_take_what_the_slowest_chain_takes() {
        let chain = |units: &[Option<f64>], parallel| ChainTimes {
            units: units.to_vec(),
            parallel,
        };
        let times = |chains: &[ChainTimes]| {
            let append = slowest(chains.iter().map(ChainTimes::append));
            (append, slowest(chains.iter().map(ChainTimes::replica_read)))
        };
        let near = || chain(&[Some(1.0), Some(10.0)], true);
        let far = || chain(&[Some(3.0), Some(80.0), Some(5.0)], true);
        assert_eq!(times(&[near(), far()]), (Some(80.0), Some(3.0)));
        assert_eq!(
            times(&[chain(&[Some(1.0), Some(10.0)], false)]),
            (Some(11.0), Some(1.0))
        );
        assert_eq!(
            times(&[near(), chain(&[None, Some(2.0)], true)]),
            (None, Some(2.0))
        );
    }
}
