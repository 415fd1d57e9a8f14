//! Readiness of log units and standbys: a rolling restart may go on to the next server.
//!
//! These servers cannot tell alone, since they know no layouts. The checks change nothing, and work
//! with a server's certificate.

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Address, Layout, ServerDescription, ServerEntry, ServerName, ServerState, Span,
};

use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::plan::closed_chains;
use crate::control::copy::heal::{gaps, needs_healing};
use crate::log::Log;

/// The reason why the next server should not be stopped yet.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NotReady {
    /// The layout or the unit could not be read.
    #[error("{0}; check `layout` in this server's configuration, and `milonga cluster status`")]
    Unavailable(#[from] Unavailable),
    /// The server is new, or was removed.
    #[error("the newest layout does not list this server; see `milonga cluster status`")]
    NotListed,
    /// The server is listed, but its process does not serve in the newest term.
    #[error("this server is {0}; if that lasts, see `milonga cluster status`")]
    NotServing(String),
    /// The unit is still to get these positions from other units.
    #[error("this unit lacks records of positions {0}; wait until they are copied")]
    LacksRecords(Span),
    /// The unit is a spare, perhaps after a restart that cost its chain a copy.
    #[error(
        "the cluster is restoring missing copies; `milonga cluster heal --wait` waits for that"
    )]
    Healing,
    /// The machine is listed, but no caretaker has had an answer from it.
    #[error(
        "the cluster has not reached this machine at {0} yet; let its UDP port through all firewalls, and check `--advertise`"
    )]
    Unreached(Address),
    /// Units of the machine were removed while it was away.
    #[error("the log units of this machine are not back in their chains yet")]
    Returning,
}

/// Checks that the described unit holds all that the cluster wants on it, or is an idle spare.
///
/// # Errors
/// [`NotReady`].
pub fn check_unit_ready<'a>(
    log: &'a Log,
    unit: &'a ServerDescription,
) -> BoxFuture<'a, Result<(), NotReady>> {
    Box::pin(async move {
        let decided = log.newest_layout().await?;
        let listed = check_listing(&decided.layout, unit)?;
        check_recovered(log, &decided.layout, listed).await
    })
}

/// Checks that a sequencer which issues no positions is a standby.
///
/// # Errors
/// [`NotReady`].
pub fn check_standby_ready<'a>(
    log: &'a Log,
    name: &'a ServerName,
) -> BoxFuture<'a, Result<(), NotReady>> {
    Box::pin(async move {
        let decided = log.newest_layout().await?;
        let layout = &decided.layout;
        if layout.sequencer.name == *name {
            return Err(NotReady::NotServing("waiting for a term".to_owned()));
        }
        let is_standby = layout.standbys.iter().any(|it| it.name == *name);
        is_standby.then_some(()).ok_or(NotReady::NotListed)
    })
}

/// Decides as much as the layout tells, and returns the unit's entry. Pure.
fn check_listing<'a>(
    layout: &'a Layout,
    unit: &ServerDescription,
) -> Result<&'a ServerEntry, NotReady> {
    let is_this = |server: &ServerEntry| server.identity == unit.identity;
    if let Some(gap) = gaps(layout).iter().find(|gap| is_this(&gap.unit)) {
        return Err(NotReady::LacksRecords(gap.stripes.span));
    }
    if let Some(spare) = layout.spares.iter().find(|spare| is_this(spare)) {
        if needs_healing(layout) {
            return Err(NotReady::Healing);
        }
        return Ok(spare);
    }

    let listed = layout.unit(unit.identity).ok_or(NotReady::NotListed)?;
    if unit.state != ServerState::Serving || unit.term != layout.term {
        return Err(NotReady::NotServing(format!(
            "{} in term {}",
            unit.state, unit.term
        )));
    }
    Ok(listed)
}

/// Checks that no peer is ahead of `unit` in a closed range: a restarted unit is listed before it
/// is recovered (3.6). A position that all of them lack does not count, since no copy will come.
async fn check_recovered(log: &Log, layout: &Layout, unit: &ServerEntry) -> Result<(), NotReady> {
    for (_, chain, stripes) in closed_chains(layout) {
        if !chain.units.contains(&unit.identity) {
            continue;
        }
        let chain = log.chain(layout, chain);
        let own = chain
            .watermark_of(unit, stripes)
            .await
            .map_err(Interruption::give_up)?;
        if stripes.run_from(own).is_none() {
            continue;
        }
        let all = join_all(chain.units().map(|peer| chain.watermark_of(peer, stripes))).await;
        if let Some(ahead) = all.into_iter().flatten().find(|theirs| *theirs > own) {
            return Err(NotReady::LacksRecords(Span::new(own, ahead)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Role, ServerKind};

    use super::*;
    use crate::cluster::options::Options;
    use crate::testing::Cluster;

    /// The layout alone would count it as a full copy.
    #[tokio::test(start_paused = true)]
    async fn a_listed_unit_is_not_ready_while_it_lacks_what_a_peer_holds() {
        let cluster = Cluster::parallel(2);
        let log = cluster.client(Role::Trusted);
        log.append("x").await.unwrap();
        cluster.next_term().await;
        let layout = cluster.layout();
        let (chain, _) = layout.chains().next().unwrap();
        let listed = layout.units_of(chain).next().unwrap();
        let unit = log
            .calls
            .describe(listed, ServerKind::LogUnit)
            .await
            .unwrap();
        check_unit_ready(&log, &unit).await.unwrap();

        cluster.damage(unit.name.as_str(), 0);

        let ready = check_unit_ready(&log, &unit).await;
        assert!(matches!(ready, Err(NotReady::LacksRecords(_))), "{ready:?}");
    }

    /// `layout` is optional in the configuration of a log unit.
    #[tokio::test(start_paused = true)]
    async fn a_server_without_layout_servers_names_the_missing_key() {
        let (host, caller) = Cluster::parallel(1).connect(Role::Server);
        let log = Log::new(host, caller, vec![], Options::default());

        let error = check_standby_ready(&log, &log.caller().name)
            .await
            .unwrap_err();

        assert!(error.to_string().contains("check `layout`"), "{error}");
    }
}
