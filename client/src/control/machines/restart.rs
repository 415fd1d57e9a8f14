//! Restarts of a machine: it hands its work over before it stops, and tells when it is back.
//!
//! A hand-over is one term, in which its units are removed like failed ones, and another machine's
//! sequencer takes over. No client has to notice a failure. After the start the units return with
//! their records (6.8b).
//!
//! - STOP-1 A hand-over leaves every position `min-replicas` copies on other machines.

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::{
    Identity, Layout, MachineServer, MachineState, ServerEntry, ServerKind, ServerName,
    ServerState, TermCause,
};

use crate::cluster::retry::Interruption;
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::{LayoutEdit, is_closed_only};
use crate::control::copy::heal::gaps;
use crate::control::copy::returns::return_removed_now;
use crate::control::health::describe::describe_soon;
use crate::control::health::readiness::{NotReady, check_unit_ready};
use crate::control::machines::survey::describe_server;
use crate::log::Log;

/// Pause before another attempt at a hand-over.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Time for which silent servers are asked again. The first call to a machine that has restarted
/// fails, if it uses a connection from before.
const SILENCE_WAIT: Duration = Duration::from_secs(3);

/// The reason why a machine stops without a hand-over. Appends may wait until it is back.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HandOverError {
    /// The other machines have too few copies, layout servers or sequencers.
    #[error("the other machines cannot go on without this one")]
    Needed,
    /// The term was not made.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

/// Hands the work of the caller's machine over to the others. While they only wait for a copy to
/// end, it waits too, until the deadline of `log`.
///
/// # Errors
/// [`HandOverError`].
pub fn hand_over(log: &Log) -> BoxFuture<'_, Result<(), HandOverError>> {
    Box::pin(async move {
        let machine = &log.caller().name;
        let backoff = log.backoff();
        let clock = &log.host().clock;
        let began = clock.now();
        loop {
            let newest = log.shared.layouts.read().await.map_err(ChangeError::from)?;
            let layout = &newest.decided.layout;
            let silent = silent_servers(log, layout, machine).await;
            let error = match plan_hand_over(layout, machine, &silent) {
                Some(edit) if edit.leave.is_empty() && edit.sequencer.is_none() => return Ok(()),
                Some(edit) => {
                    let why = format!("{machine} stops");
                    match make_layout(log, layout.term, &edit, &why).await {
                        Ok(_) if !backoff.is_over() => continue,
                        Ok(_) => ChangeError::Outranked.into(),
                        Err(error) => error.into(),
                    }
                }
                // A slow machine is better than none (EJECT-3).
                None if silent.is_empty()
                    && layout.active_ejections().next().is_some()
                    && return_removed_now(log).await =>
                {
                    HandOverError::Needed
                }
                None if silent.is_empty() && is_worth_waiting(layout) => HandOverError::Needed,
                None if !silent.is_empty() && clock.now().since(began) < SILENCE_WAIT => {
                    HandOverError::Needed
                }
                None => return Err(HandOverError::Needed),
            };

            if backoff.is_over() {
                return Err(error);
            }
            log.pause(RETRY_PAUSE).await;
        }
    })
}

/// True if a copy is under way that the caretaker of another machine can finish.
fn is_worth_waiting(layout: &Layout) -> bool {
    layout.layout_servers.len() > 1 && !gaps(layout).is_empty()
}

/// The servers of other sites that do not answer.
pub(crate) async fn silent_servers(
    log: &Log,
    layout: &Layout,
    site: &ServerName,
) -> BTreeSet<Identity> {
    let voters = layout
        .layout_servers
        .iter()
        .map(|it| (it, ServerKind::Layout));
    let standbys = layout.standbys.iter().map(|it| (it, ServerKind::Sequencer));
    let units = layout.units.iter().map(|it| (it, ServerKind::LogUnit));
    let others = voters
        .chain(standbys)
        .chain(units)
        .filter(|(it, _)| it.name.site() != *site);

    let silent = others.map(|(server, kind)| async move {
        let description = describe_soon(log, server, kind).await;
        description.is_none().then_some(server.identity)
    });
    milonga_host::join_all(silent)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// The edit that frees `site` of all that appends wait for; `None` if the cluster cannot do without
/// it (STOP-1). Pure.
pub(super) fn plan_hand_over(
    layout: &Layout,
    site: &ServerName,
    silent: &BTreeSet<Identity>,
) -> Option<LayoutEdit> {
    plan_hand_over_keeping(layout.settings.needed(), layout, site, silent)
}

/// [`plan_hand_over`], where each position must keep `copies_min` copies.
pub(crate) fn plan_hand_over_keeping(
    copies_min: u16,
    layout: &Layout,
    site: &ServerName,
    silent: &BTreeSet<Identity>,
) -> Option<LayoutEdit> {
    let is_there = |server: &ServerEntry| server.name.site() == *site;
    let goes_on = |it: &&ServerEntry| !is_there(it) && !silent.contains(&it.identity);
    if layout.layout_servers.iter().filter(goes_on).count() < layout.majority() {
        return None;
    }

    let is_own = |unit: &&ServerEntry| is_there(unit) && !is_closed_only(layout, unit);
    let leave: BTreeSet<Identity> = layout
        .units
        .iter()
        .filter(is_own)
        .map(|it| it.identity)
        .collect();
    for (chain, _) in layout.chains() {
        let others = layout.units_of(chain).filter(goes_on).count();
        let is_here = layout.units_of(chain).any(is_there);
        if is_here && others < copies_min.into() {
            return None;
        }
    }

    let mut sequencer = None;
    if is_there(&layout.sequencer) {
        sequencer = Some(layout.standbys.iter().find(goes_on)?.name.clone());
    }
    Some(LayoutEdit {
        leave,
        may_return: true,
        sequencer,
        cause: TermCause::MachineStopped,
        ..LayoutEdit::default()
    })
}

/// Checks that the caller's machine has its servers and their records, so that the next one may be
/// stopped.
///
/// # Errors
/// [`NotReady`].
pub fn check_machine_ready(log: &Log) -> BoxFuture<'_, Result<(), NotReady>> {
    Box::pin(async move {
        let name = &log.caller().name;
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        let machine = layout.machines.get(name).ok_or(NotReady::NotListed)?;
        let is_own = |server: &&ServerEntry| server.name.is_on(name);
        let lacks_own_unit = layout.open_segment().chains.iter().any(|chain| {
            chain.units.len() < layout.settings.replicas.into()
                && !layout.units_of(chain).any(|it| is_own(&it))
        });
        let is_returning = lacks_own_unit && layout.removed.iter().any(|it| is_own(&it));
        match machine.state {
            MachineState::Joining => return Err(NotReady::Unreached(machine.address.clone())),
            MachineState::Active if is_returning => return Err(NotReady::Returning),
            MachineState::Removed => return Err(NotReady::NotListed),
            MachineState::Active | MachineState::Draining | MachineState::Removing => {}
        }

        let listed = layout.layout_servers.iter().chain([&layout.sequencer]);
        for server in listed.chain(&layout.units).filter(is_own) {
            let Some((_, which)) = server.name.on_machine() else {
                continue;
            };
            let described = describe_server(log, machine, which).await;
            let (now, mut found) = described.map_err(|it| Interruption::from(it).give_up())?;
            let is_listed = match which {
                MachineServer::Layout => {
                    now.identity == server.identity && found.term >= layout.term
                }
                MachineServer::Sequencer | MachineServer::Unit(_) => now == *server,
            };
            if !is_listed {
                return Err(NotReady::NotServing("waiting for a term".to_owned()));
            }
            if let MachineServer::Unit(_) = which {
                // Space is freed through the front ends, so a full machine must get requests.
                if found.state == ServerState::Full {
                    found.state = ServerState::Serving;
                }
                check_unit_ready(log, &found).await?;
            }
        }
        Ok(())
    })
}
