//! Probes of all servers in a layout: reachability, incarnation, state and term.

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{
    Identity, Layout, Position, ServerDescription, ServerEntry, ServerKind, ServerState, Term,
};

use crate::control::health::describe::{describe, metrics};
use crate::log::Log;

/// One server of a layout, with its answer to a probe.
#[derive(Clone, Debug)]
pub struct ProbedServer {
    /// The server, as the layout lists it.
    pub listed: ServerEntry,
    /// Its kind.
    pub kind: ServerKind,
    /// Description by the server, or the reason for its absence.
    pub description: Result<ServerDescription, String>,
    /// True for a restarted log unit that knows that its directory has lost data.
    pub knows_loss: bool,
}

impl ProbedServer {
    /// The description, if the server answered.
    pub fn answer(&self) -> Option<&ServerDescription> {
        self.description.as_ref().ok()
    }

    /// Tells whether the server runs in the incarnation that the layout lists.
    pub fn runs_as_listed(&self) -> bool {
        self.description.as_ref().is_ok_and(|description| {
            (description.identity, description.incarnation)
                == (self.listed.identity, self.listed.incarnation)
        })
    }

    /// Tells whether the server runs on another directory than the layout lists.
    pub fn is_replaced(&self) -> bool {
        let answer = self.answer();
        answer.is_some_and(|answer| answer.identity != self.listed.identity)
    }

    /// Tells whether the server missed the layout of `term`.
    pub fn lags(&self, term: Term) -> bool {
        !self.is_replaced() && self.answer().is_some_and(|answer| answer.term < term)
    }
}

/// The answers of all servers of one layout. A silent server is not a confirmed failure.
#[derive(Clone, Debug)]
pub struct ClusterProbe {
    /// Term of the layout.
    pub term: Term,
    /// The layout servers.
    pub layout_servers: Vec<ProbedServer>,
    /// The sequencer that issues positions.
    pub sequencer: ProbedServer,
    /// The standby sequencers.
    pub standbys: Vec<ProbedServer>,
    /// The log units that any segment lists.
    pub units: Vec<ProbedServer>,
    /// The spare log units.
    pub spares: Vec<ProbedServer>,
    /// Log units of the open segment.
    open: BTreeSet<Identity>,
}

impl ClusterProbe {
    /// Asks all servers concurrently, each with the timeout `within`.
    pub async fn of(log: &Log, layout: &Layout, within: Duration) -> Self {
        let all = |servers, kind| probe_all(log, servers, kind, within);
        let exists = |unit: &&ServerEntry| !layout.is_placeholder(unit);
        let existing: Vec<ServerEntry> = layout.units.iter().filter(exists).cloned().collect();
        let (layout_servers, sequencer, standbys, units, spares) = tokio::join!(
            biased;
            all(&layout.layout_servers, ServerKind::Layout),
            probe(log, &layout.sequencer, ServerKind::Sequencer, within),
            all(&layout.standbys, ServerKind::Sequencer),
            all(&existing, ServerKind::LogUnit),
            all(&layout.spares, ServerKind::LogUnit),
        );

        Self {
            term: layout.term,
            layout_servers,
            sequencer,
            standbys,
            units,
            spares,
            open: layout
                .open_segment()
                .chains
                .iter()
                .flat_map(|chain| chain.units.iter().copied())
                .collect(),
        }
    }

    /// Tells whether a control client must start a term: after a restart, a failed disk or an
    /// unfinished term, or if the sequencer or a unit of the open segment does not answer.
    pub fn needs_new_term(&self) -> bool {
        let mut servers = self.units.iter().chain([&self.sequencer]);
        servers.any(|server| {
            let is_needed =
                server.kind == ServerKind::Sequencer || self.open.contains(&server.listed.identity);
            let Some(answer) = server.answer() else {
                return is_needed;
            };
            match answer.state {
                _ if !server.runs_as_listed() => true,
                ServerState::Failed => is_needed,
                // A new term would not help.
                ServerState::Full => false,
                ServerState::Serving => answer.term != self.term,
                ServerState::Blank | ServerState::Restarted | ServerState::Sealed => true,
            }
        })
    }

    /// Tells whether neither the sequencer nor a standby answers.
    pub fn lacks_sequencer(&self) -> bool {
        let mut sequencers = self.standbys.iter().chain([&self.sequencer]);
        sequencers.all(|it| it.description.is_err())
    }

    /// The descriptions of all servers that answered.
    pub fn answers(&self) -> impl Iterator<Item = &ServerDescription> {
        self.servers().filter_map(ProbedServer::answer)
    }

    fn servers(&self) -> impl Iterator<Item = &ProbedServer> {
        self.layout_servers
            .iter()
            .chain([&self.sequencer])
            .chain(&self.standbys)
            .chain(&self.units)
            .chain(&self.spares)
    }

    /// The log unit that the layout lists as `unit`.
    pub fn unit(&self, unit: &ServerEntry) -> Option<&ProbedServer> {
        self.units
            .iter()
            .find(|it| it.listed.identity == unit.identity)
    }

    /// The highest trim point of the log units.
    pub fn trimmed(&self) -> Option<Position> {
        let answers = self.units.iter().filter_map(ProbedServer::answer);
        answers.map(|answer| answer.trimmed).max()
    }
}

/// Asks servers of one kind concurrently, each with the timeout `within`.
pub async fn probe_all(
    log: &Log,
    servers: &[ServerEntry],
    kind: ServerKind,
    within: Duration,
) -> Vec<ProbedServer> {
    join_all(
        servers
            .iter()
            .map(|server| probe(log, server, kind, within)),
    )
    .await
}

async fn probe(
    log: &Log,
    listed: &ServerEntry,
    kind: ServerKind,
    within: Duration,
) -> ProbedServer {
    let description = describe(log, listed, kind, within).await;

    let has_restarted = description
        .as_ref()
        .is_ok_and(|now| now.incarnation != listed.incarnation);
    let knows_loss = kind == ServerKind::LogUnit
        && has_restarted
        && metrics(log, listed, kind, within)
            .await
            .is_ok_and(|all| all.get("lacks-records") == Some(&1));

    ProbedServer {
        listed: listed.clone(),
        kind,
        knows_loss,
        description: description.map_err(|error| error.to_string()),
    }
}
