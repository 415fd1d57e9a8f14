//! The first layout: `cluster init` describes blank servers, writes term 0, announces and
//! bootstraps it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_host::{BoxFuture, Peer, join_all};
use milonga_wire::{
    Address, Chain, ClusterSettings, DecidedLayout, FeatureLevel, Identity, InvalidLayout, Layout,
    LayoutOrigin, LayoutReply, LayoutRequest, MachineEntry, MachineState, MachineTable, Position,
    Protections, RestartTrust, Segment, ServerEntry, ServerKind, ServerName, Spread, Term,
    TermCause, WriteMode,
};

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::control::change::error::ChangeError;
use crate::control::change::finish::activate;
use crate::control::health::describe::described_server;
use crate::log::Log;

/// Attempts to bring the first layout into effect: over long links that lose packets, an answer may
/// take longer than a call.
const ATTEMPTS: u32 = 4;
/// Timeout for the description of a server: longer than a connection attempt, whose error says
/// more.
const DESCRIBE_WITHIN: Duration = Duration::from_secs(4);

/// The servers of the first layout, by address.
#[derive(Clone, Debug)]
pub struct Genesis {
    /// Layout servers: 1, 3 or 5.
    pub layout_servers: Vec<Address>,
    /// The sequencer.
    pub sequencer: Address,
    /// Standby sequencers.
    pub standbys: Vec<Address>,
    /// Log units, head first, per chain.
    pub chains: Vec<Vec<Address>>,
    /// Spare log units.
    pub spares: Vec<Address>,
    /// Positions per stripe.
    pub stripe_width: u32,
    /// The write mode.
    pub writes: WriteMode,
    /// Places that the units of each chain must cover.
    pub spread: Spread,
}

/// The error of [`Control::init`](crate::control::Control::init).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InitError {
    /// A server did not answer, or refused.
    #[error(transparent)]
    Server(#[from] ServerFailure),
    /// A server is of another kind than expected.
    #[error("{address} is a {found:?} server, not a {expected:?} server")]
    WrongKind {
        /// Its address.
        address: Address,
        /// Its kind.
        found: ServerKind,
        /// The expected kind.
        expected: ServerKind,
    },
    /// A server belongs to a cluster already, or holds data.
    #[error("{0} ({1}) is not blank; {2}")]
    NotBlank(ServerName, Address, &'static str),
    /// The layout is not valid.
    #[error(transparent)]
    Invalid(#[from] InvalidLayout),
    /// These units of a chain share places.
    #[error(
        "{0} do not cover `{1}`; choose others, or name the place in their certificates, as in `--name unit-1@eu-west.a`"
    )]
    BadSpread(String, Spread),
    /// The layout is written but not in effect: any control client finishes it.
    #[error("the cluster is initialised, but not serving yet: {0}")]
    Unfinished(#[from] ChangeError),
}

/// The work of `Control::init`. A cluster that begins with an empty backup gets its `protections`.
pub(crate) fn init<'a>(
    log: &'a Log,
    genesis: &'a Genesis,
    protections: Option<&'a Protections>,
) -> BoxFuture<'a, Result<DecidedLayout, InitError>> {
    Box::pin(async move {
        for _ in 1..ATTEMPTS {
            match init_once(log, genesis, protections).await {
                Err(InitError::Unfinished(error)) => tracing::debug!(%error, "not serving yet"),
                done => return done,
            }
        }
        init_once(log, genesis, protections).await
    })
}

async fn init_once(
    log: &Log,
    genesis: &Genesis,
    protections: Option<&Protections>,
) -> Result<DecidedLayout, InitError> {
    if let Some(decided) = resume_init(log, genesis).await? {
        return Ok(decided);
    }
    let mut layout = plan_first_layout(log, genesis, protections).await?;
    // An empty log lacks nothing.
    layout.restore.lost.clear();
    decide_first_layout(log, layout).await
}

/// Brings the first layout of an interrupted attempt into effect, if there is one.
pub(crate) async fn resume_init(
    log: &Log,
    genesis: &Genesis,
) -> Result<Option<DecidedLayout>, InitError> {
    let found = find_interrupted(log, genesis).await;
    if let Some(decided) = &found {
        activate(log, decided, &BTreeSet::new()).await?;
    }
    Ok(found)
}

/// Checks that the servers of `genesis` are blank, and returns their layout. It changes nothing.
pub(crate) async fn plan_first_layout(
    log: &Log,
    genesis: &Genesis,
    protections: Option<&Protections>,
) -> Result<Layout, InitError> {
    let mut servers: BTreeMap<Address, ServerEntry> = BTreeMap::new();
    let layout_servers = genesis.layout_servers.iter();
    let sequencers = std::iter::once(&genesis.sequencer).chain(&genesis.standbys);
    let units = genesis.chains.iter().flatten().chain(&genesis.spares);
    let all = (layout_servers.map(|address| (address, ServerKind::Layout)))
        .chain(sequencers.map(|address| (address, ServerKind::Sequencer)))
        .chain(units.map(|address| (address, ServerKind::LogUnit)));
    let calls = &log
        .calls
        .with_timeout(log.calls.within.max(DESCRIBE_WITHIN));
    let found = join_all(all.map(|(address, kind)| async move {
        let described = calls.describe_at(address, kind.into());
        (address, kind, described.await)
    }));

    let mut level = FeatureLevel::NEWEST;
    for (address, kind, description) in found.await {
        let description = description?;
        level = level.min(calls.level_of(&Peer::at(address.clone(), Some(kind)))?);
        if description.kind != kind {
            return Err(InitError::WrongKind {
                address: address.clone(),
                found: description.kind,
                expected: kind,
            });
        }
        if !description.blank {
            let remedy = match kind {
                ServerKind::Sequencer => "it has served a cluster; restart it",
                ServerKind::Layout | ServerKind::LogUnit => {
                    "it may hold the only copy of a log, so keep its directory; to reach that log, start its layout \
                     servers with their old directories; for a new cluster, start a server with an empty directory"
                }
            };
            let name = description.name;
            return Err(InitError::NotBlank(name, address.clone(), remedy));
        }
        let server = described_server(&description, address);
        servers.insert(address.clone(), server);
    }

    let mut layout = first_layout(log, genesis, &servers, level);
    if let Some(protections) = protections {
        protections.restore_in(&mut layout);
    }
    layout.validate()?;
    check_spread(&layout)?;
    Ok(layout)
}

/// Writes `layout` as that of term 0, and brings it into effect.
pub(crate) async fn decide_first_layout(
    log: &Log,
    layout: Layout,
) -> Result<DecidedLayout, InitError> {
    layout.validate()?;
    let decided = DecidedLayout {
        layout,
        acceptances: vec![],
    };
    write_genesis(log, &decided).await?;
    activate(log, &decided, &BTreeSet::new()).await?;
    Ok(decided)
}

/// Writes the first layout to its layout servers, which may have it already.
async fn write_genesis(log: &Log, decided: &DecidedLayout) -> Result<(), ServerFailure> {
    for server in &decided.layout.layout_servers {
        let layout = Box::new(decided.layout.clone());
        let request = LayoutRequest::Genesis { layout };
        match log.calls.layout(server, Term::GENESIS, request).await? {
            LayoutReply::Initialised => {}
            _ => return Err(unexpected(&server.name)),
        }
    }
    log.shared.layouts.adopt(decided.clone());
    Ok(())
}

/// The layout that an interrupted attempt with the same servers wrote to some layout server; it is
/// written to the others, too.
async fn find_interrupted(log: &Log, genesis: &Genesis) -> Option<DecidedLayout> {
    for address in &genesis.layout_servers {
        let answer = log
            .calls
            .layout_at(address, Term::GENESIS, LayoutRequest::Newest)
            .await;
        let Ok(LayoutReply::Newest {
            decided: Some(decided),
            ..
        }) = answer
        else {
            continue;
        };
        if decided.layout.term != Term::GENESIS || !lists_same_servers(&decided.layout, genesis) {
            return None;
        }
        write_genesis(log, &decided).await.ok()?;
        return Some(*decided);
    }
    None
}

fn lists_same_servers(layout: &Layout, genesis: &Genesis) -> bool {
    let addresses = |servers: &[ServerEntry]| {
        servers
            .iter()
            .map(|server| server.address.clone())
            .collect::<Vec<_>>()
    };
    let chains: Vec<Vec<Address>> = layout
        .open_segment()
        .chains
        .iter()
        .map(|chain| {
            layout
                .units_of(chain)
                .map(|unit| unit.address.clone())
                .collect()
        })
        .collect();
    addresses(&layout.layout_servers) == genesis.layout_servers
        && layout.sequencer.address == genesis.sequencer
        && addresses(&layout.standbys) == genesis.standbys
        && addresses(&layout.spares) == genesis.spares
        && chains == genesis.chains
        && layout.open_segment().stripe_width == genesis.stripe_width
}

fn check_spread(layout: &Layout) -> Result<(), InitError> {
    let Some(number) = layout.badly_spread_chains().first().copied() else {
        return Ok(());
    };
    let units: Vec<&str> = layout
        .units_of(&layout.open_segment().chains[number])
        .map(|unit| unit.name.as_str())
        .collect();
    Err(InitError::BadSpread(
        units.join(", "),
        layout.settings.spread,
    ))
}

/// The machines that run any of `servers`. With one, the cluster is a cluster of machines.
fn list_machines(servers: &BTreeMap<Address, ServerEntry>) -> MachineTable {
    let mut table = MachineTable::default();
    for server in servers.values().filter(|it| it.address.server().is_some()) {
        if let Some((name, _)) = server.name.on_machine()
            && table.get(&name).is_none()
        {
            table.entries.push(MachineEntry {
                name,
                address: server.address.without_path(),
                state: MachineState::Active,
            });
        }
    }
    table
}

fn first_layout(
    log: &Log,
    genesis: &Genesis,
    servers: &BTreeMap<Address, ServerEntry>,
    level: FeatureLevel,
) -> Layout {
    let listed = |addresses: &[Address]| {
        addresses
            .iter()
            .map(|address| servers[address].clone())
            .collect::<Vec<_>>()
    };
    let identities = |addresses: &Vec<Address>| -> Vec<Identity> {
        addresses
            .iter()
            .map(|address| servers[address].identity)
            .collect()
    };
    let longest = genesis.chains.iter().map(Vec::len).max().unwrap_or(0);
    let all_units: Vec<Address> = genesis.chains.iter().flatten().cloned().collect();
    Layout {
        cluster: log.caller().cluster,
        term: Term::GENESIS,
        layout_servers: listed(&genesis.layout_servers),
        sequencer: servers[&genesis.sequencer].clone(),
        standbys: listed(&genesis.standbys),
        units: listed(&all_units),
        segments: vec![Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: genesis.stripe_width,
            chains: genesis
                .chains
                .iter()
                .map(|chain| Chain {
                    writes: genesis.writes,
                    ..Chain::new(identities(chain))
                })
                .collect(),
        }],
        spares: listed(&genesis.spares),
        placeholders: vec![],
        lost: vec![],
        found_lost: vec![],
        level,
        previous: None,
        incomplete_below: vec![],
        ejections: vec![],
        trust: std::sync::Arc::default(),
        archive: None,
        restore: milonga_wire::RestoreState::default(),
        machines: list_machines(servers),
        removed: vec![],
        settings: ClusterSettings {
            spread: genesis.spread,
            trust_restarted: RestartTrust::default_at(level),
            ..ClusterSettings::new(longest as u16)
        },
        origin: LayoutOrigin {
            by: log.caller().name.to_string(),
            cause: TermCause::Other,
            why: "cluster init".to_owned(),
            change: "the first layout".to_owned(),
            at_ms: log.host().clock.wall_ms(),
        },
    }
}
