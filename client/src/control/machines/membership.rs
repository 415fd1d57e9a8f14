//! Members of a cluster of machines: the first one, those that join, and those that leave.
//!
//! Each change is one term that edits the table of machines, so concurrent ones have one order.
//! Servers follow in later terms (`placer.rs`).
//!
//! - JOIN-1 A token admits one machine. It is noted in the term that lists the machine.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::limits::{MACHINES_MAX, TOKEN_SECONDS_MAX};
use milonga_wire::{
    Address, DecidedLayout, InvalidName, JoinRequest, Layout, MachineEntry, MachineReply,
    MachineRequest, MachineServer, MachineState, MachineTable, ServerName, Spread, UsedToken,
    WriteMode,
};

use crate::cluster::calls::ServerFailure;
use crate::cluster::retry::{Backoff, Unavailable};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::genesis::{Genesis, InitError, init};
use crate::control::change::plan::LayoutEdit;
use crate::control::machines::assign::LOAD_MAX;
use crate::control::machines::moved::relocate_machines;
use crate::control::machines::placement::{MachineFacts, Presence, next_step};
use crate::control::machines::survey::{describe_machine, survey};
use crate::control::request::kinds::ChangeRequestError;
use crate::log::Log;

/// Positions per stripe. Chains take turns so often that a few writers keep all machines busy.
const STRIPE_WIDTH: u32 = 64;
/// Removed machines that the table remembers, and used tokens that it keeps at any age.
const REMEMBERED: usize = 64;
/// Age from which other used tokens are forgotten: they have expired even by a slow clock.
const TOKEN_FORGOTTEN_MS: u64 = 2 * 1_000 * TOKEN_SECONDS_MAX as u64;
/// Pause before a change that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The error of a change of the members.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MembershipError {
    /// The cluster was made by `cluster init`. Nothing changed.
    #[error(
        "this cluster consists of separate servers, not of machines; see `milonga cluster status`"
    )]
    NoMachines,
    /// The cluster has no such machine. Nothing changed.
    #[error("the cluster has no machine {0}; expected one of: {all}", all = .1.join(", "))]
    NotFound(String, Vec<String>),
    /// Another machine has used this token. Nothing changed.
    #[error("this token was used already, by {0}; get a new one with `milonga node token`")]
    TokenUsed(ServerName),
    /// A running machine has this name or address. Nothing changed.
    #[error(
        "{0} runs at {1}; give each machine its own name and address, and never a copy of another one's directory; \
         if a machine was started from an old copy, keep this directory, which may have the newest records"
    )]
    InUse(ServerName, Address),
    /// The machine was removed, and its directory is outdated. Nothing changed.
    #[error(
        "{0} was removed from its cluster; to use this machine again, empty its directory and join with a new token or a new certificate"
    )]
    Removed(ServerName),
    /// The layout has no trace of a machine that was a member. Nothing changed.
    #[error(
        "the cluster does not know {0}; if it was removed, empty its directory and join with a new token; otherwise keep \
         the directory, which may have the newest records: the layout server runs on an old copy of its own"
    )]
    Forgotten(ServerName),
    /// The name or the zone is not valid. Nothing changed.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The cluster has as many machines as it may have. Nothing changed.
    #[error("the cluster has {MACHINES_MAX} machines, the limit; remove one first")]
    Full,
    /// The other machines could not hold all copies. Nothing changed.
    #[error(
        "{0} cannot leave: the copies need {1} other machines; add one with `milonga node token`, or accept fewer copies with `milonga cluster set replicas=N`"
    )]
    TooFewMachines(ServerName, usize),
    /// The restore with which the cluster has begun has not finished. Nothing changed.
    #[error(
        "the cluster is being restored from a backup; if that command has ended early, repeat it"
    )]
    Restoring,
    /// The layout could not be read. Nothing changed.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The term was not made in time. It may still be; repeat the request.
    #[error(transparent)]
    Change(#[from] ChangeRequestError),
}

impl MembershipError {
    /// Checks whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Restoring | Self::Unavailable(_) | Self::Change(_)
        )
    }
}

/// Sends `request` to the machine at `address`, whatever its name.
///
/// # Errors
/// [`ServerFailure`].
pub fn ask_machine<'a>(
    log: &'a Log,
    address: &'a Address,
    request: MachineRequest,
) -> BoxFuture<'a, Result<MachineReply, ServerFailure>> {
    Box::pin(log.calls.machine(None, address, request))
}

/// Begins a cluster on the blank machine at `address`, with one copy of each record. An attempt
/// that was interrupted can be repeated.
///
/// # Errors
/// [`InitError`].
pub fn found_cluster<'a>(
    log: &'a Log,
    address: &'a Address,
    writes: WriteMode,
) -> BoxFuture<'a, Result<DecidedLayout, InitError>> {
    Box::pin(async move {
        init(
            log,
            &prepare_first_machine(log, address, writes).await?,
            None,
        )
        .await
    })
}

/// Opens a log unit on the blank machine at `address`, and returns the servers with which
/// [`found_cluster`] begins. A restore can begin with them, too.
///
/// # Errors
/// [`ServerFailure`].
pub fn prepare_first_machine<'a>(
    log: &'a Log,
    address: &'a Address,
    writes: WriteMode,
) -> BoxFuture<'a, Result<Genesis, ServerFailure>> {
    Box::pin(async move {
        ask_machine(log, address, MachineRequest::OpenUnit { number: 1 }).await?;
        Ok(Genesis {
            layout_servers: vec![MachineServer::Layout.address_on(address)],
            sequencer: MachineServer::Sequencer.address_on(address),
            standbys: vec![],
            chains: vec![vec![MachineServer::Unit(1).address_on(address)]],
            spares: vec![],
            stripe_width: STRIPE_WIDTH,
            writes,
            spread: Spread::default(),
        })
    })
}

/// Lists the holder of `token` as a joining machine, and returns its name (JOIN-1). `claim` is the
/// digest of the request's secret: a repeated request gets the same name.
///
/// # Errors
/// [`MembershipError`].
pub fn admit_machine<'a>(
    log: &'a Log,
    token: &'a ServerName,
    claim: [u8; 32],
    request: &'a JoinRequest,
) -> BoxFuture<'a, Result<ServerName, MembershipError>> {
    Box::pin(async move {
        let mut change = TableChange::begin(log, "a machine joins".to_owned());
        loop {
            let newest = change.read().await?;
            let mut table = newest.layout.machines.clone();
            match table.used_tokens.iter().find(|used| used.token == *token) {
                Some(used) if used.claim == claim => return Ok(used.machine.clone()),
                Some(used) => return Err(MembershipError::TokenUsed(used.machine.clone())),
                None => {}
            }

            let name = choose_name(&table, request)?;
            check_vacant(log, &table, &name, &request.address).await?;
            list_as_joining(&mut table, &name, &request.address)?;

            let at_ms = log.host().clock.wall_ms();
            forget_old_tokens(&mut table.used_tokens, at_ms);
            table.used_tokens.push(UsedToken {
                token: token.clone(),
                claim,
                machine: name,
                at_ms,
            });
            change.propose(&newest.layout, table).await?;
        }
    })
}

/// The name of a new machine: the one that it asks for; that of the machine whose address it has
/// taken over; or `node-N` with a new number.
fn choose_name(table: &MachineTable, request: &JoinRequest) -> Result<ServerName, InvalidName> {
    let with_zone = |name: &str| match &request.zone {
        Some(zone) => format!("{name}@{zone}").parse::<ServerName>(),
        None => name.parse(),
    };
    let predecessor = table.members().find(|machine| {
        let is_in_zone = with_zone(machine.name.bare()).is_ok_and(|it| it == machine.name);
        machine.address == request.address && is_in_zone && machine.state != MachineState::Removing
    });

    let number = |it: &MachineEntry| it.name.bare().strip_prefix("node-")?.parse::<u32>().ok();
    let highest = table.entries.iter().filter_map(number).max().unwrap_or(0);
    let name = match (&request.name, predecessor) {
        (Some(name), _) => with_zone(name)?,
        (None, Some(predecessor)) => predecessor.name.clone(),
        (None, None) => with_zone(&format!("node-{}", u64::from(highest) + 1))?,
    };
    name.check_machine().map(|()| name)
}

/// Checks that no machine with this name or address runs.
async fn check_vacant(
    log: &Log,
    table: &MachineTable,
    name: &ServerName,
    address: &Address,
) -> Result<(), MembershipError> {
    let is_rival = |it: &&MachineEntry| it.name.bare() == name.bare() || it.address == *address;
    for machine in table.members().filter(is_rival) {
        if describe_machine(log, machine).await.is_ok() {
            let address = machine.address.clone();
            return Err(MembershipError::InUse(machine.name.clone(), address));
        }
    }
    Ok(())
}

/// Lists a machine with an empty directory, in place of an earlier one of its name.
fn list_as_joining(
    table: &mut MachineTable,
    name: &ServerName,
    address: &Address,
) -> Result<(), MembershipError> {
    table.entries.retain(|machine| machine.name != *name);
    let members = table.members().count();
    if members >= MACHINES_MAX {
        return Err(MembershipError::Full);
    }

    let is_removed = |machine: &MachineEntry| machine.state == MachineState::Removed;
    if table.entries.len() - members > REMEMBERED
        && let Some(oldest) = table.entries.iter().position(is_removed)
    {
        table.entries.remove(oldest);
    }

    table.entries.push(MachineEntry {
        name: name.clone(),
        address: address.clone(),
        state: MachineState::Joining,
    });
    Ok(())
}

fn forget_old_tokens(tokens: &mut Vec<UsedToken>, now_ms: u64) {
    let is_old = |used: &&UsedToken| now_ms.saturating_sub(used.at_ms) > TOKEN_FORGOTTEN_MS;
    let old = tokens.iter().take_while(is_old).count();
    tokens.drain(..old.min(tokens.len().saturating_sub(REMEMBERED)));
}

/// Lists the caller, a machine that listens at `address`, unless the newest layout does. `is_new`
/// says that its directory has never been part of a cluster. Others may have moved to `peers`.
///
/// # Errors
/// [`MembershipError`].
pub fn enrol_machine<'a>(
    log: &'a Log,
    address: &'a Address,
    peers: &'a [Address],
    is_new: bool,
) -> BoxFuture<'a, Result<(), MembershipError>> {
    Box::pin(async move {
        let name = &log.caller().name;
        let mut change = TableChange::begin(log, format!("{name} starts at {address}"));
        loop {
            let newest = change.read().await?;
            let layout = &newest.layout;
            let mut table = layout.machines.clone();
            match layout.machines.members().find(|it| it.name == *name) {
                // Also with a new disk: its former servers are then replaced like failed ones.
                Some(listed) if listed.address == *address => return Ok(()),
                // The caller itself does not serve yet, under whichever address it answers.
                Some(listed)
                    if describe_machine(log, listed)
                        .await
                        .is_ok_and(|it| it.is_serving) =>
                {
                    return Err(MembershipError::InUse(name.clone(), listed.address.clone()));
                }
                Some(_) if !is_new && relocate_machines(log, layout, address, peers).await? => {
                    continue;
                }
                Some(_) => {
                    let own = table.entries.iter_mut().filter(|it| it.name == *name);
                    own.for_each(|machine| machine.address = address.clone());
                }
                None if is_new => list_as_joining(&mut table, name, address)?,
                None if table.get(name).is_none() => {
                    return Err(MembershipError::Forgotten(name.clone()));
                }
                None => return Err(MembershipError::Removed(name.clone())),
            }
            change.propose(layout, table).await?;
        }
    })
}

/// Finds the member that `wanted` names: by its name, with or without its place, or by address.
///
/// # Errors
/// [`MembershipError::NoMachines`] or [`MembershipError::NotFound`].
pub fn find_machine<'a>(
    layout: &'a Layout,
    wanted: &str,
) -> Result<&'a MachineEntry, MembershipError> {
    if !layout.has_machines() {
        return Err(MembershipError::NoMachines);
    }
    let members = layout.machines.members();
    let by = |key: fn(&MachineEntry) -> &str| members.clone().find(|it| key(it) == wanted);
    by(|it| it.name.as_str())
        .or_else(|| by(|it| it.name.bare()))
        .or_else(|| by(|it| it.address.as_str()))
        .ok_or_else(|| {
            let names = members.clone().map(|machine| machine.name.to_string());
            MembershipError::NotFound(wanted.to_owned(), names.collect())
        })
}

/// The first step after a machine has changed its state.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct MembershipPreview {
    /// The chains, by number, that get a copy on another machine.
    pub copies: Vec<(usize, ServerName)>,
    /// The machines whose layout servers begin to vote.
    pub layout_servers: Vec<ServerName>,
    /// The next sequencer, if the present one leaves.
    pub sequencer: Option<ServerName>,
    /// True if the change cannot end before another machine has joined, or has started again.
    pub needs_machine: bool,
}

/// Checks that the machine `name` can get `state`, and previews what follows. Nothing changes.
///
/// # Errors
/// [`MembershipError`].
pub fn plan_machine_state<'a>(
    log: &'a Log,
    name: &'a ServerName,
    state: MachineState,
) -> BoxFuture<'a, Result<MembershipPreview, MembershipError>> {
    Box::pin(async move {
        let mut layout = log.newest_layout().await?.layout.clone();
        let serving = survey(log, &layout, |_| true).await;
        check_state(&layout, name, state, serving.contains_key(name))?;
        layout.machines.set_state(name, state);

        let is_up =
            |it: &&MachineEntry| it.state == MachineState::Active && serving.contains_key(&it.name);
        let up = layout.machines.members().filter(is_up).count();
        let facts = MachineFacts {
            presence: serving.into_keys().map(|it| (it, Presence::Up)).collect(),
            ..MachineFacts::default()
        };

        let step = next_step(&layout, &facts).unwrap_or_default();
        Ok(MembershipPreview {
            copies: step.joins,
            layout_servers: step.new_voters,
            sequencer: step.sequencer,
            needs_machine: state != MachineState::Active && up < machines_needed(&layout),
        })
    })
}

/// The fewest machines that can hold all copies.
fn machines_needed(layout: &Layout) -> usize {
    let replicas = usize::from(layout.settings.replicas);
    replicas.max((replicas * layout.open_segment().chains.len()).div_ceil(LOAD_MAX))
}

/// Refuses to take a machine that `serves` out of a cluster that needs it. A dead one may be
/// marked before its successor has joined.
fn check_state(
    layout: &Layout,
    name: &ServerName,
    state: MachineState,
    serves: bool,
) -> Result<(), MembershipError> {
    find_machine(layout, name.as_str())?;
    if state != MachineState::Removing && layout.trust.locked_out.contains(name) {
        return Err(MembershipError::Removed(name.clone()));
    }

    let stays = |it: &&MachineEntry| it.state == MachineState::Active && it.name != *name;
    let others = layout.machines.members().filter(stays).count();
    let needed = machines_needed(layout);
    if state != MachineState::Active && serves && others < needed {
        return Err(MembershipError::TooFewMachines(name.clone(), needed));
    }
    Ok(())
}

/// Sets the state of the machine `name` to draining, removing, or active again. Returns once the
/// layout has it; the caretakers then move its servers.
///
/// # Errors
/// [`MembershipError`].
pub fn set_machine_state<'a>(
    log: &'a Log,
    name: &'a ServerName,
    state: MachineState,
) -> BoxFuture<'a, Result<(), MembershipError>> {
    Box::pin(async move {
        let mut change = TableChange::begin(log, format!("{name} is {state}"));
        loop {
            let newest = change.read().await?;
            let layout = &newest.layout;
            let present = layout.machines.get(name).map(|machine| machine.state);
            let is_gone = present == Some(MachineState::Removed);
            if present == Some(state) || is_gone && state == MachineState::Removing {
                return Ok(());
            }

            let serves = describe_machine(log, find_machine(layout, name.as_str())?).await;
            check_state(layout, name, state, serves.is_ok())?;

            let mut table = layout.machines.clone();
            table.set_state(name, state);
            change.propose(layout, table).await?;
        }
    })
}

/// Attempts to change the table, until the caller finds its change in the newest layout.
struct TableChange<'a> {
    log: &'a Log,
    why: String,
    backoff: Backoff,
}

impl<'a> TableChange<'a> {
    fn begin(log: &'a Log, why: String) -> Self {
        let backoff = log.backoff();
        Self { log, why, backoff }
    }

    async fn read(&self) -> Result<Arc<DecidedLayout>, MembershipError> {
        let newest = self.log.newest_layout().await?;
        if !newest.layout.has_machines() {
            return Err(MembershipError::NoMachines);
        }
        Ok(newest)
    }

    /// Tries to make `table` part of the term after `layout`. Fails only after the deadline.
    async fn propose(
        &mut self,
        layout: &Layout,
        table: MachineTable,
    ) -> Result<(), MembershipError> {
        let edit = LayoutEdit {
            machines: Some(table.clone()),
            ..LayoutEdit::default()
        };
        let error = match make_layout(self.log, layout.term, &edit, &self.why).await {
            Ok(decided) if decided.layout.machines.entries == table.entries => return Ok(()),
            Ok(_) => ChangeError::Outranked,
            Err(error) => error,
        };

        if self.backoff.is_over() {
            return Err(ChangeRequestError::from(error).into());
        }
        self.log.pause(RETRY_PAUSE).await;
        Ok(())
    }
}
