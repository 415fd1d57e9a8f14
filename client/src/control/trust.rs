//! Changes of the trust record, and questions to machines about it. The record's own methods decide
//! (`milonga-wire`, `trust/changes.rs`).
//!
//! Each change is one term, made from the record of the term before, so concurrent ones have one
//! order, and none is lost. For `milonga-node` and the command line; it may change in any release.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::net::run_until;
use milonga_host::{BoxFuture, CallError, Distrust};
use milonga_wire::{
    Address, DecidedLayout, Layout, MachineEntry, MachineReply, MachineRequest, SecretText,
    ServerName, TrustChangeError, TrustRecord,
};

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Unavailable;
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::LayoutEdit;
use crate::log::Log;

/// Pause before a change that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The error of [`change_trust`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum TrustError {
    /// The record refuses the change. Nothing changed.
    #[error(transparent)]
    Refused(#[from] TrustChangeError),
    /// The layout could not be read. An earlier attempt may have had its effect; repeat it.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The term was not made in time. It may still be; repeat the request.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

/// Changes a record, which comes from the given layout.
pub type TrustEdit<'a> =
    &'a (dyn Fn(&mut TrustRecord, &Layout) -> Result<(), TrustChangeError> + Sync);

/// Makes a term whose trust record has `edit`, unless that changes nothing, and returns a layout
/// with its effect. `edit` may be applied more than once.
///
/// # Errors
/// [`TrustError`].
pub fn change_trust<'a>(
    log: &'a Log,
    why: &'a str,
    edit: TrustEdit<'a>,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, TrustError>> {
    Box::pin(async move {
        let backoff = log.backoff();
        loop {
            let newest = log.newest_layout().await?;
            let layout = &newest.layout;

            // One clock that runs far ahead must not end a revocation.
            let now_ms = log.host().clock.wall_ms().min(layout.origin.at_ms);
            let mut present = TrustRecord::clone(&layout.trust);
            present.drop_expired((now_ms / 1_000).cast_signed());
            let mut next = present.clone();
            edit(&mut next, layout)?;
            if next == present {
                return Ok(newest);
            }
            next.validate()?;
            next.version += 1;

            let change = LayoutEdit {
                trust: Some(Arc::new(next.clone())),
                ..LayoutEdit::default()
            };
            let error = match make_layout(log, layout.term, &change, why).await {
                Ok(decided) if *decided.layout.trust == next => return Ok(decided),
                Ok(_) => ChangeError::Outranked,
                Err(error) => error,
            };
            if backoff.is_over() {
                return Err(error.into());
            }
            log.pause(RETRY_PAUSE).await;
        }
    })
}

/// Asks `machine` for the trust record that it applies.
///
/// # Errors
/// [`ServerFailure`].
pub fn fetch_trust<'a>(
    log: &'a Log,
    machine: &'a MachineEntry,
) -> BoxFuture<'a, Result<TrustRecord, ServerFailure>> {
    Box::pin(async move {
        match ask(log, machine, MachineRequest::DescribeTrust).await? {
            MachineReply::Trust(record) => Ok(*record),
            _ => Err(unexpected(&machine.name)),
        }
    })
}

/// Asks `machine` for the keys of the authorities. The caller must be a member with its pinned key.
///
/// # Errors
/// [`ServerFailure`].
pub fn fetch_authority_keys<'a>(
    log: &'a Log,
    machine: &'a MachineEntry,
) -> BoxFuture<'a, Result<SecretText, ServerFailure>> {
    Box::pin(async move {
        match ask(log, machine, MachineRequest::FetchAuthorityKeys).await? {
            MachineReply::AuthorityKeys(keys) => Ok(keys),
            _ => Err(unexpected(&machine.name)),
        }
    })
}

/// Asks `machine` for the clients whose certificates it has issued. The caller must be an admin.
///
/// # Errors
/// [`ServerFailure`].
pub fn fetch_certified_clients<'a>(
    log: &'a Log,
    machine: &'a MachineEntry,
) -> BoxFuture<'a, Result<Vec<ServerName>, ServerFailure>> {
    Box::pin(async move {
        match ask(log, machine, MachineRequest::ListCertifiedClients).await? {
            MachineReply::CertifiedClients(names) => Ok(names),
            _ => Err(unexpected(&machine.name)),
        }
    })
}

async fn ask(
    log: &Log,
    machine: &MachineEntry,
    request: MachineRequest,
) -> Result<MachineReply, ServerFailure> {
    let name = Some(&machine.name);
    log.calls.machine(name, &machine.address, request).await
}

/// The reason why a server's trust record has refused the caller, if that is the `failure`.
pub fn distrust_in(failure: &ServerFailure) -> Option<Distrust> {
    match failure {
        ServerFailure::Call(CallError::Untrusted { distrust, .. }) => *distrust,
        ServerFailure::Call(_) | ServerFailure::Refused(..) => None,
    }
}

/// True if any machine or server at `peers` refuses the caller's certificate as revoked.
pub fn is_caller_revoked<'a>(log: &'a Log, peers: &'a [Address]) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        let asked = peers.iter().map(|peer| -> BoxFuture<'_, _> {
            Box::pin(log.calls.machine(None, peer, MachineRequest::Describe))
        });

        let mut is_revoked = false;
        run_until(asked.collect(), |answer| {
            is_revoked = answer.is_err_and(|it| distrust_in(&it) == Some(Distrust::Revoked));
            is_revoked
        })
        .await;
        is_revoked
    })
}
