//! A survey of all servers of a layout: their health, confirmed by the layout servers.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::future::{Either, join, select};
use milonga_host::join_all;
use milonga_wire::{
    DecidedLayout, Identity, Incarnation, Layout, LayoutOrigin, Position, Refusal,
    SequencerRequest, ServerDescription, ServerEntry, ServerKind, ServerName, ServerState, Span,
    Term, UnitReply, UnitRequest,
};

use crate::cluster::calls::ServerFailure;
use crate::cluster::retry::Interruption;
use crate::control::change::error::ChangeError;
use crate::control::change::expected_seals::{DirectoryChecks, ServerDescriptions, expected_seals};
use crate::control::change::layout_servers::LayoutDoubt;
use crate::control::change::plan::{LayoutEdit, PlanError, is_closed_only, next};
use crate::control::change::seal::{SealResult, can_be_sealed};
use crate::control::health::decide_if_dead::{DeathVerdict, decide_if_dead};
use crate::control::health::describe::{
    describe_soon, describe_writable, described_server, is_empty, is_rewound, listed_servers,
    within_short_timeout,
};
use crate::control::health::other_histories::is_on_other_history;
use crate::control::health::unit_history::{ReadableUnit, is_foreign};
use crate::log::Log;

/// Health of the servers of a layout.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthSurvey {
    /// A layout of the next term was accepted, or a unit or the sequencer is sealed for it: another
    /// client is making that term, or died while it did.
    pub unfinished_term: bool,
    /// A unit or the sequencer restarted since it was listed, or a unit of a closed segment that
    /// could not be sealed in this term can be sealed now.
    pub servers_returned: bool,
    /// Servers whose failure a majority of the layout servers confirmed, and standbys and spares
    /// that do not answer soon: once service has stopped, nothing waits for them.
    pub down: BTreeSet<Identity>,
    /// Those of them that report a failed disk.
    failed_disks: BTreeSet<Identity>,
    /// The number of the failed servers that the open segment or the sequencer role needs.
    needed_down: usize,
    /// Needed servers that do not answer this client, and whose failure the layout servers do not
    /// confirm. None is removed for that, and no term begins for it (H29).
    unconfirmed: Vec<ServerName>,
    /// Descriptions of the units, spares and sequencer that a seal is expected to reach.
    pub descriptions: ServerDescriptions,
    /// Restarted units that have proved their history, each with its end at that time.
    proved: BTreeSet<(Incarnation, Position)>,
    /// Restarted units that count as down, since they have another history.
    pub foreign: BTreeSet<Identity>,
    /// The results of the restarted units that have checked their directories.
    pub directories: DirectoryChecks,
}

/// The servers that appends wait for: the units of the open segment, and the sequencer.
pub(crate) fn needed_servers(layout: &Layout) -> impl Iterator<Item = &ServerEntry> {
    let servers = layout.units.iter().chain([&layout.sequencer]);
    servers.filter(|server| is_needed(layout, server))
}

fn is_needed(layout: &Layout, server: &ServerEntry) -> bool {
    server.identity == layout.sequencer.identity || !is_closed_only(layout, server)
}

/// True if `unit`, listed for closed segments only, took no part in the term of `layout` and might
/// in the next.
fn has_returned(layout: &Layout, unit: &ServerEntry, description: &ServerDescription) -> bool {
    let mut chains = layout.chains().map(|(chain, _)| chain);
    description.incarnation != unit.incarnation
        || description.term < layout.term
        || chains.any(|chain| chain.unreachable && chain.units.contains(&unit.identity))
}

/// Health of one server.
enum ServerHealth {
    Reachable(Box<ServerDescription>),
    /// A majority of the layout servers confirmed its failure.
    Failed,
    /// The same, for one that says that its disk has failed.
    FailedDisk,
    /// It does not answer this client, and the layout servers do not confirm that it failed.
    Unconfirmed,
}

impl HealthSurvey {
    /// Asks every server of the newest layout, probes those on the sites of `suspects`, and has the
    /// layout servers check those that fail. The servers that `change` leaves unsealed are not
    /// asked, and count as failed.
    pub(crate) async fn collect(
        log: &Log,
        known: &DecidedLayout,
        suspects: &BTreeSet<ServerName>,
        change: &LayoutEdit,
    ) -> Self {
        let (layout, unsealed) = (&known.layout, &change.unsealed);
        let units = layout.units.iter().map(|unit| (unit, ServerKind::LogUnit));
        let servers = units.chain([(&layout.sequencer, ServerKind::Sequencer)]);
        let found = join_all(servers.map(|(server, kind)| async move {
            if unsealed.contains(&server.identity) {
                return (server, kind, ServerHealth::Failed);
            }
            // The layout servers would probe the address that it has left.
            if change.relocate.contains_key(&server.identity)
                && let Some(now) = log.calls.describe_listed(server, kind).await
                && now.state != ServerState::Failed
            {
                return (server, kind, ServerHealth::Reachable(Box::new(now)));
            }
            let is_suspect = suspects.contains(&server.name.site());
            (
                server,
                kind,
                check_server(log, layout, server, kind, is_suspect).await,
            )
        }));
        let standbys = layout
            .standbys
            .iter()
            .map(|one| (one, ServerKind::Sequencer));
        let spares = layout.spares.iter().map(|one| (one, ServerKind::LogUnit));
        let ready = join_all(standbys.chain(spares).map(|(server, kind)| async move {
            if unsealed.contains(&server.identity) {
                return (server, None);
            }
            (server, describe_reserve(log, layout, server, kind).await)
        }));
        let (mut found, ready) = join(found, ready).await;

        let mut survey = Self::default();
        survey.check_histories(log, layout, &mut found).await;

        let mut back = vec![];
        for (server, kind, found) in found {
            let is_needed = is_needed(layout, server);
            let description = match found {
                ServerHealth::Reachable(description) => description,
                ServerHealth::Failed | ServerHealth::FailedDisk => {
                    if matches!(found, ServerHealth::FailedDisk) {
                        survey.failed_disks.insert(server.identity);
                    }
                    survey.down.insert(server.identity);
                    survey.needed_down += usize::from(is_needed);
                    continue;
                }
                ServerHealth::Unconfirmed => {
                    survey
                        .unconfirmed
                        .extend(is_needed.then(|| server.name.clone()));
                    continue;
                }
            };

            survey.unfinished_term |= description.term > layout.term;
            survey.servers_returned |= is_needed && description.incarnation != server.incarnation;
            if !is_needed && has_returned(layout, server, &description) {
                back.push((server, kind));
            }
            survey.descriptions.insert(server.identity, *description);
        }

        survey.directories = check_directories(log, layout, &survey.descriptions).await;

        // Only units that a later term can seal: others would seem to return in every term.
        let back = join_all(back.into_iter().map(|(server, kind)| async move {
            let verdict = decide_if_dead(log, layout, server, kind).await;
            verdict == DeathVerdict::Alive && can_be_sealed(log, server, layout.term).await
        }));
        survey.servers_returned |= back.await.contains(&true);

        for (server, description) in ready {
            match description {
                Some(now)
                    if now.identity == server.identity && now.state != ServerState::Failed =>
                {
                    survey.descriptions.insert(server.identity, now);
                }
                Some(_) | None => {
                    survey.down.insert(server.identity);
                }
            }
        }
        survey
    }

    /// Counts restarted servers of another history as failed (HISTORY-2).
    async fn check_histories(
        &mut self,
        log: &Log,
        layout: &Layout,
        found: &mut [(&ServerEntry, ServerKind, ServerHealth)],
    ) {
        for (server, _, health) in found.iter_mut() {
            if let ServerHealth::Reachable(now) = health
                && is_foreign_sequencer(log, layout, server, now).await
            {
                *health = ServerHealth::Failed;
            }
        }

        let (units, healths): (Vec<_>, Vec<_>) = found
            .iter_mut()
            .filter_map(|(server, kind, health)| match &*health {
                ServerHealth::Reachable(now) if *kind == ServerKind::LogUnit => {
                    Some((ReadableUnit::described(server, now), health))
                }
                _ => None,
            })
            .unzip();

        let verdicts = self.find_foreign(log, layout, &units).await;
        for ((unit, health), verdict) in units.iter().zip(healths).zip(verdicts) {
            match verdict {
                Ok(true) => {
                    tracing::warn!(unit = %unit.entry.name, "a restarted unit has another history");
                    self.foreign.insert(unit.entry.identity);
                    *health = ServerHealth::Failed;
                }
                Ok(false) => {
                    self.proved
                        .insert((unit.entry.incarnation, unit.stored.end));
                }
                // The proof is repeated after the seal.
                Err(_) => {}
            }
        }
    }

    /// Voids the seals of restarted units that cannot prove their history (HISTORY-2). They may
    /// have restarted or taken records since the survey.
    pub(crate) async fn check_sealed_histories(
        &self,
        log: &Log,
        layout: &Layout,
        seals: &mut [(&ServerEntry, SealResult)],
    ) {
        let (units, seals): (Vec<_>, Vec<_>) = seals
            .iter_mut()
            .filter_map(|(unit, seal)| {
                let (sealed, _) = seal.as_ref().ok()?;
                let unit = ReadableUnit {
                    entry: ServerEntry {
                        incarnation: sealed.incarnation,
                        ..(*unit).clone()
                    },
                    term: layout.term.next(),
                    stored: Span::new(sealed.trimmed, sealed.end),
                };
                Some((unit, seal))
            })
            .unzip();

        let verdicts = self.find_foreign(log, layout, &units).await;
        for ((unit, seal), verdict) in units.iter().zip(seals).zip(verdicts) {
            let refused = |why: &str| {
                ServerFailure::Refused(unit.entry.name.to_string(), Refusal::declined(why))
            };
            *seal = Err(match verdict {
                Ok(false) => continue,
                Ok(true) => refused("it has another history"),
                Err(Interruption::Server(failure)) => failure,
                Err(trouble) => refused(&trouble.to_string()),
            });
        }
    }

    /// For each of `units`, whether it has restarted since `layout` listed it, with another
    /// history.
    async fn find_foreign(
        &self,
        log: &Log,
        layout: &Layout,
        units: &[ReadableUnit],
    ) -> Vec<Result<bool, Interruption>> {
        join_all(units.iter().map(|unit| async move {
            let ServerEntry {
                identity,
                incarnation,
                ..
            } = unit.entry;
            let has_restarted = layout
                .all_servers()
                .any(|it| it.identity == identity && it.incarnation != incarnation);
            let is_proved = self.proved.contains(&(incarnation, unit.stored.end));
            Ok(has_restarted && !is_proved && is_foreign(log, layout, unit, units).await?)
        }))
        .await
    }

    /// The reason to doubt that `layout` is the newest, though a majority says so (6.2b).
    pub(crate) fn doubt(&self, layout: &Layout, change: &LayoutEdit) -> Option<LayoutDoubt> {
        let described = |server: &ServerEntry| self.descriptions.get(&server.identity);
        let running = |server: &ServerEntry| {
            described(server).filter(|now| now.incarnation == server.incarnation)
        };
        let mut open = layout.units.iter().filter(|it| !is_closed_only(layout, it));
        let has_witness = open.any(|unit| running(unit).is_some())
            || running(&layout.sequencer).is_some_and(|now| now.term == layout.term);
        let answering = (self.descriptions.values()).map(|now| (now.identity, now.incarnation));
        let is_trusted = change.restart_trust(layout).holds(layout, answering);
        let mut serving = layout
            .units
            .iter()
            .chain([&layout.sequencer])
            .filter_map(described);

        if change.trusts_once || change.gives_data_up() {
            Some(LayoutDoubt::RiskAccepted)
        } else if !has_witness && !is_trusted {
            Some(LayoutDoubt::FullRestart)
        } else {
            serving
                .any(|now| now.term > layout.term)
                .then_some(LayoutDoubt::ServerAhead)
        }
    }

    /// Adds the new units of `change` that answer.
    pub(crate) async fn adapt_to(&mut self, log: &Log, change: &LayoutEdit) {
        let describe = |unit| log.calls.describe_listed(unit, ServerKind::LogUnit);
        let arrivals: Vec<_> = change.arrivals().map(describe).collect();
        for description in join_all(arrivals).await.into_iter().flatten() {
            self.descriptions.insert(description.identity, description);
        }
    }

    /// The reason why too few units answer for `change`, if that is so (P3, P11).
    pub(crate) fn missing_units(&self, layout: &Layout, change: &LayoutEdit) -> Option<PlanError> {
        let seals = expected_seals(layout, &self.descriptions, &self.directories, change);

        let planned = next(
            layout,
            change,
            &seals,
            &layout.sequencer,
            LayoutOrigin::default(),
        );
        planned.err().filter(|error| {
            matches!(
                error,
                PlanError::NoCompleteUnit { .. } | PlanError::TooFewReplicas { .. }
            )
        })
    }

    /// Counts the units outside the open chains that answer, and can join them only after a reset
    /// (P8): removed ones, those of closed segments, used spares, and those with a new, empty disk.
    /// The `awaited` ones may yet return with their records.
    pub(crate) async fn count_returning(
        &self,
        log: &Log,
        layout: &Layout,
        awaited: &[&ServerEntry],
    ) -> usize {
        // No unit is emptied while it may hold what the log has lost.
        let trimmed = self.descriptions.values().map(|now| now.trimmed).max();
        if layout.has_losses_from(trimmed.unwrap_or_default()) {
            return 0;
        }

        let all = layout
            .units
            .iter()
            .chain(&layout.spares)
            .chain(&layout.removed);
        let returning = all.map(|unit| async move {
            let now = describe_soon(log, unit, ServerKind::LogUnit).await?;
            let needs_reset = if now.identity != unit.identity {
                is_empty(&now) || is_rewound(&now, unit)
            } else if layout.spares.contains(unit) {
                !is_empty(&now)
            } else {
                is_closed_only(layout, unit)
            };
            if !needs_reset || awaited.contains(&unit) {
                return None;
            }
            describe_writable(log, unit, layout.term).await
        });
        join_all(returning).await.into_iter().flatten().count()
    }

    /// True if a server that the layout needs is silent, but its failure is not confirmed.
    pub(crate) fn has_unconfirmed_failure(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    /// True if `layout` has a unit or a sequencer on `machine`, and none of them answers.
    pub(crate) fn is_away(&self, layout: &Layout, machine: &ServerName) -> bool {
        let asked = listed_servers(layout).filter(|(_, kind)| *kind != ServerKind::Layout);
        let mut asked = asked.map(|(server, _)| server);
        asked.any(|server| server.name.is_on(machine))
            && !(self.descriptions.values()).any(|now| now.name.is_on(machine))
    }

    /// True if `server` answers, and has not restarted since it was listed.
    pub(crate) fn has_kept_running(&self, server: &ServerEntry) -> bool {
        let now = self.descriptions.get(&server.identity);
        now.is_some_and(|now| now.incarnation == server.incarnation)
    }

    /// True if the sequencer or a unit of `layout` has yet to learn that its term has begun.
    pub(crate) fn awaits_activation(&self, layout: &Layout) -> bool {
        let mut servers = layout.units.iter().chain([&layout.sequencer]);
        servers.any(|server| {
            let Some(now) = self.descriptions.get(&server.identity) else {
                return false;
            };
            let waits = matches!(now.state, ServerState::Blank | ServerState::Sealed);
            if is_needed(layout, server) {
                waits || now.term < layout.term
            } else {
                waits && now.term == layout.term
            }
        })
    }

    /// The reasons for a term after `layout`, for display.
    pub(crate) fn explain(&self, layout: &Layout) -> String {
        let servers = layout.units.iter().chain([&layout.sequencer]);
        let reasons = servers.filter_map(|server| {
            let ServerEntry { name, identity, .. } = server;
            Some(match self.descriptions.get(identity) {
                None if !is_needed(layout, server) => return None,
                None if self.failed_disks.contains(identity) => {
                    format!("the disk of {name} failed")
                }
                None if self.foreign.contains(identity) => format!("{name} has another history"),
                None => format!("{name} does not answer"),
                Some(now) if now.incarnation != server.incarnation => format!("{name} restarted"),
                Some(now) if now.term > layout.term => {
                    format!("{name} waits for term {} to begin", now.term)
                }
                Some(_) => return None,
            })
        });

        let reasons: Vec<String> = reasons.collect();
        match reasons[..] {
            [] if self.unfinished_term => "a term was unfinished".to_owned(),
            [] if self.servers_returned => "a unit of closed segments answers again".to_owned(),
            [] => "a chain has too few units".to_owned(),
            _ => reasons.join("; "),
        }
    }

    /// True if something is wrong that only a new term resolves.
    pub(crate) fn needs_new_term(&self) -> bool {
        self.unfinished_term || self.servers_returned || self.lacks_needed_servers()
    }

    /// True if a server that the layout needs does not answer.
    pub(crate) fn lacks_needed_servers(&self) -> bool {
        self.needed_down > 0 || self.has_unconfirmed_failure()
    }

    /// Checks that `change` can succeed at all, before anything is sealed for it.
    ///
    /// # Errors
    /// [`ChangeError`]: nothing may be sealed.
    pub(crate) fn check_change(
        &self,
        layout: &Layout,
        change: &LayoutEdit,
    ) -> Result<(), ChangeError> {
        let leaves = |name: &&ServerName| {
            let unit = layout.units.iter().find(|unit| unit.name == **name);
            unit.is_some_and(|unit| change.leaves(&unit.identity))
        };
        if let Some(name) = self.unconfirmed.iter().find(|name| !leaves(name)) {
            return Err(ChangeError::Unconfirmed(name.to_string()));
        }

        for chain in &layout.open_segment().chains {
            // Units that are removed or given up need not come back.
            let is_leaving = |unit: &Identity| change.leaves(unit) || change.force.contains(unit);
            let is_down = |unit: &Identity| self.down.contains(unit) && !is_leaving(unit);
            if chain.units.iter().all(is_down) {
                let chain: Vec<String> = layout
                    .units_of(chain)
                    .map(|unit| unit.name.to_string())
                    .collect();
                let missing = chain.clone();
                return Err(PlanError::NoCompleteUnit { chain, missing }.into());
            }
        }

        let mut sequencers = change.sequencers_after(layout);
        if sequencers
            .clone()
            .all(|server| self.down.contains(&server.identity))
        {
            let names = sequencers
                .by_ref()
                .map(|server| format!("{} is down", server.name));
            return Err(ChangeError::NoSequencer(names.collect()));
        }

        self.missing_units(layout, change)
            .map_or(Ok(()), |error| Err(error.into()))
    }
}

/// Has the restarted units look for signs of a loss, before any seal (6.3).
pub(crate) async fn check_directories(
    log: &Log,
    layout: &Layout,
    descriptions: &ServerDescriptions,
) -> DirectoryChecks {
    let checked = join_all(layout.units.iter().map(|listed| async move {
        let now = descriptions
            .get(&listed.identity)
            .filter(|now| now.incarnation != listed.incarnation)?;
        let unit = described_server(now, &listed.address);

        // P2.
        let sealed_in = if is_closed_only(layout, listed) {
            Term::GENESIS
        } else {
            layout.term
        };
        match log
            .calls
            .unit(
                &unit,
                layout.term,
                UnitRequest::CheckDirectory { sealed_in },
            )
            .await
        {
            Ok(UnitReply::DirectoryChecked { is_intact }) => Some((unit.incarnation, is_intact)),
            Ok(_) | Err(_) => None,
        }
    }));
    DirectoryChecks {
        is_intact: checked.await.into_iter().flatten().collect(),
    }
}

/// Describes a standby or spare that can take part in the term after `layout`. One that has served
/// another history may be so far ahead that it refuses the seal, or seems to be bootstrapped.
async fn describe_reserve(
    log: &Log,
    layout: &Layout,
    server: &ServerEntry,
    kind: ServerKind,
) -> Option<ServerDescription> {
    let now = describe_soon(log, server, kind).await?;
    let serves_later = now.state == ServerState::Serving && now.term > layout.term;
    let is_ahead = serves_later || now.term > layout.term.next();
    (!is_ahead && !is_foreign_sequencer(log, layout, server, &now).await).then_some(now)
}

/// True if `server` is a sequencer on a machine with another history (HISTORY-1). That is checked
/// if it has taken part in a term since a restart, or is in another term than `layout`: a seal
/// would take it out of the history that it serves (H78).
async fn is_foreign_sequencer(
    log: &Log,
    layout: &Layout,
    server: &ServerEntry,
    now: &ServerDescription,
) -> bool {
    now.kind == ServerKind::Sequencer
        && (now.incarnation != server.incarnation || now.term != layout.term)
        && now.state != ServerState::Blank
        && matches!(is_on_other_history(log, layout, server).await, Ok(true))
}

/// Finds out the health of one server. The layout servers are asked about it only if it does not
/// answer soon, reports a failed disk, or is a suspect that fails this client's own probe. A server
/// that they confirm as failed is not waited for.
async fn check_server(
    log: &Log,
    layout: &Layout,
    server: &ServerEntry,
    kind: ServerKind,
    is_suspect: bool,
) -> ServerHealth {
    let mut description = pin!(log.calls.describe(server, kind));
    let mut asked = pin!(decide_if_dead(log, layout, server, kind));
    let answers = |description: Result<ServerDescription, ServerFailure>| {
        let description = description
            .ok()
            .filter(|description| description.identity == server.identity);
        description.map(Box::new)
    };

    let soon = within_short_timeout(log, server, kind, &mut description).await;
    let (found, verdict) = match soon.map(answers) {
        Some(Some(now)) if now.state != ServerState::Failed => {
            if !is_suspect || passes_probe(log, layout, server, &now).await {
                return ServerHealth::Reachable(now);
            }
            (Some(now), asked.await)
        }
        Some(found) => (found, asked.await),
        None => match select(&mut description, &mut asked).await {
            Either::Left((description, asked)) => (answers(description), asked.await),
            Either::Right((DeathVerdict::Dead, _)) => return ServerHealth::Failed,
            // Another layout is known, so this survey is of no use.
            Either::Right((DeathVerdict::Undecided, _)) if log.is_newer_than(layout.term) => {
                return ServerHealth::Unconfirmed;
            }
            Either::Right((asked, description)) => (answers(description.await), asked),
        },
    };

    match (found, verdict) {
        (Some(now), DeathVerdict::Dead) if now.state == ServerState::Failed => {
            ServerHealth::FailedDisk
        }
        (_, DeathVerdict::Dead) => ServerHealth::Failed,
        (Some(description), _) => ServerHealth::Reachable(description),
        // A single broken connection must not cost the whole survey.
        (None, DeathVerdict::Alive) => describe_soon(log, server, kind)
            .await
            .and_then(|now| answers(Ok(now)))
            .map_or(ServerHealth::Unconfirmed, ServerHealth::Reachable),
        (None, DeathVerdict::Undecided) => ServerHealth::Unconfirmed,
    }
}

/// True if `server`, which has described itself as `now`, soon passes the last step of a probe. A
/// false alarm then costs one request, and not a probe by each layout server.
async fn passes_probe(
    log: &Log,
    layout: &Layout,
    server: &ServerEntry,
    now: &ServerDescription,
) -> bool {
    let running = described_server(now, &server.address);
    let probe = Box::pin(async {
        if now.kind == ServerKind::LogUnit {
            let probed = log.calls.unit(&running, layout.term, UnitRequest::Probe);
            probed.await.is_ok()
        } else {
            let probed = (log.calls).sequencer(&running, layout.term, SequencerRequest::Probe);
            probed.await.is_ok()
        }
    });
    within_short_timeout(log, server, now.kind, probe).await == Some(true)
}
