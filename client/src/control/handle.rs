//! The verbs with which programs administer a cluster.

use std::sync::Arc;

use milonga_host::BoxFuture;
use milonga_wire::{DecidedLayout, ServerName};

use super::change::error::ChangeError;
use super::change::genesis::{Genesis, InitError, init};
use super::copy::repair::{RepairError, RepairResult, repair};
use super::reconcile::appends::reconfigure;
use super::request::apply::{apply_request, heal_all, plan, positions_to_copy, restore};
use super::request::kinds::{ChangeRequest, ChangeRequestError};
use super::request::preview::ChangePreview;
use crate::log::Log;

/// Changes and maintains the cluster of a [`Log`]. Its certificate needs the role `control`, and
/// for most requests `admin`. Each `why` is stored with the new layout, for operators.
///
/// ```no_run
/// # use milonga_client::control::{ChangeRequest, ChangeRequestError};
/// # async fn run(log: milonga_client::Log, request: ChangeRequest)
/// #     -> Result<(), ChangeRequestError> {
/// println!("{:?}", log.control().preview(&request).await?);
/// log.control().apply(&request, "the disk is to be replaced").await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy)]
pub struct Control<'a> {
    log: &'a Log,
}

impl Log {
    /// Returns the handle that changes the layout of this cluster.
    pub fn control(&self) -> Control<'_> {
        Control { log: self }
    }
}

impl<'a> Control<'a> {
    /// Decides the first layout. The servers must be blank, or have this very layout from an
    /// earlier attempt that was interrupted.
    ///
    /// # Errors
    /// [`InitError`].
    pub fn init(self, genesis: &'a Genesis) -> BoxFuture<'a, Result<DecidedLayout, InitError>> {
        init(self.log, genesis, None)
    }

    /// Previews the effect of `request`. Nothing is sealed, and nothing changes.
    ///
    /// # Errors
    /// [`ChangeRequestError`]: the request would be refused.
    pub fn preview(
        self,
        request: &'a ChangeRequest,
    ) -> BoxFuture<'a, Result<ChangePreview, ChangeRequestError>> {
        plan(self.log, request)
    }

    /// Carries out `request`, and returns the layout that has it. A drain is done when the unit is
    /// removed, a heal when everything that could be copied is listed, any other request when its
    /// term serves.
    ///
    /// # Errors
    /// [`ChangeRequestError`].
    pub fn apply(
        self,
        request: &'a ChangeRequest,
        why: &'a str,
    ) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeRequestError>> {
        apply_request(self.log, request, why)
    }

    /// Counts the positions that are still to be copied for `request`, as the units that get the
    /// copies report.
    ///
    /// # Errors
    /// [`ChangeRequestError`] if the layout cannot be read.
    pub fn positions_to_copy(
        self,
        request: &'a ChangeRequest,
    ) -> BoxFuture<'a, Result<u64, ChangeRequestError>> {
        positions_to_copy(self.log, request)
    }

    /// Heals until nothing is left to do: takes spares (or removed units that answer, if spares are
    /// too few), copies ranges, and lists the copies.
    ///
    /// # Errors
    /// [`ChangeRequestError`]. Finished copies stay.
    pub fn heal(self, why: &'a str) -> BoxFuture<'a, Result<(), ChangeRequestError>> {
        heal_all(self.log, why)
    }

    /// Recovers, on every unit, what it lacks of the closed segments and another unit holds. A new
    /// term starts this in the background; a client that is about to exit waits for it here.
    ///
    /// # Errors
    /// [`ChangeRequestError`] if the layout cannot be read.
    pub fn recover(self) -> BoxFuture<'a, Result<(), ChangeRequestError>> {
        restore(self.log)
    }

    /// Repairs everything that the unit lost, in every range for which the newest layout lists it.
    ///
    /// Does nothing, and makes no term, if the unit is undamaged. Any number of control clients may
    /// call this at once.
    ///
    /// # Errors
    /// [`RepairError`].
    pub fn repair(self, unit: &'a ServerName) -> BoxFuture<'a, Result<RepairResult, RepairError>> {
        repair(self.log, unit)
    }

    /// Checks a cluster after a failure and does what is missing: finishes an unfinished term,
    /// makes the next one if a server restarted or failed, brings layout servers up to date.
    /// Changes nothing in a healthy cluster. `suspect` is the server that caused the failure, if it
    /// was one.
    ///
    /// A log unit or a sequencer is removed only if a majority of the layout servers confirms its
    /// failure (H29). If other servers restarted as well, it gets time to come back.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub fn reconfigure(
        self,
        why: &'a str,
        suspect: Option<&'a ServerName>,
    ) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeError>> {
        reconfigure(self.log, why, suspect)
    }
}
