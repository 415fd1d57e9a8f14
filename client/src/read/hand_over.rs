//! Reads of a cluster that has handed over to its mirror (MIRROR-5).
//!
//! Every claim that something is current rests on a confirmed end, so the end is refused there. A
//! hand-over begins a term, and no end of an earlier term is confirmed after that (7.3): clients
//! that were connected before learn of it with their next read.

use milonga_wire::{ClusterMode, Layout};

use crate::cluster::retry::Unavailable;
use crate::log::Log;

impl Log {
    /// The same client, but it also reads a cluster that has handed over, up to that cluster's own
    /// end. For work on the cluster itself, such as copying or verifying it.
    pub fn with_outdated_reads(&self) -> Self {
        let mut log = self.clone();
        log.reads_outdated = true;
        log
    }

    /// Checks, without a request, that the cluster is not known to have handed over. For programs
    /// that answer from a copy which they keep up to date.
    ///
    /// # Errors
    /// [`Unavailable::HandedOver`]; [`Unavailable::Inconsistent`] for a mirror that trims overtook.
    pub fn check_current(&self) -> Result<(), Unavailable> {
        let known = self.shared.layouts.known();
        known.map_or(Ok(()), |known| check_current_in(self, &known.layout))
    }

    /// Waits until [`Log::check_current`] fails, and returns its error. Sends no request, so the
    /// log must be read beside it.
    pub async fn handed_over(&self) -> Unavailable {
        loop {
            let adopted = self.shared.layouts.adopted.notified();
            if let Err(error) = self.check_current() {
                return error;
            }
            adopted.await;
        }
    }
}

/// Checks that an end of the term of `layout` may be taken for the end of the log.
pub(super) fn check_current_in(log: &Log, layout: &Layout) -> Result<(), Unavailable> {
    match layout.settings.mode {
        ClusterMode::HandedOver { to, .. } if !log.reads_outdated => {
            Err(Unavailable::HandedOver(to))
        }
        ClusterMode::Inconsistent { below } if !log.reads_outdated => {
            Err(Unavailable::Inconsistent(below))
        }
        ClusterMode::Inconsistent { .. }
        | ClusterMode::HandedOver { .. }
        | ClusterMode::Primary
        | ClusterMode::Mirror => Ok(()),
    }
}
