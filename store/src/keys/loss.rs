//! The alarm of a keyspace after the log has lost positions.
//!
//! No record says which streams the lost positions had. So any keyspace may lack changes, and one
//! that looks new may have lost all of them.
//!
//! - ETCD-17 No key is read or changed while the log has lost positions that an admin has not
//!   accepted for that keyspace, also in a restored log or a mirror. Leases go on, so that none
//!   expires meanwhile. The keyspace then jumps over the revisions that clients may have seen.

use milonga_objects::{PlayError, View};
use milonga_wire::{FeatureLevel, Span};

use super::error::EtcdError;
use super::keyspace::Keyspace;

/// True if the log has lost positions that were not accepted for the keyspace. Sends a request only
/// if the local copy says so.
///
/// # Errors
/// [`PlayError`].
pub async fn has_loss_alarm(view: &View<Keyspace>) -> Result<bool, PlayError> {
    let decided = view.log().layout().await?;
    let lost = decided.layout.losses();
    // Below this level, nothing could end the alarm.
    if lost.is_empty() || decided.layout.level < FeatureLevel::LOSS_ALARM {
        return Ok(false);
    }

    let is_accepted = |keyspace: &Keyspace| covers(&keyspace.accepted_losses, &lost);
    Ok(!view.read_stale(is_accepted) && !Box::pin(view.read(is_accepted)).await?)
}

/// Refuses the use of keys during the alarm (ETCD-17). Call it before a change, and after a read,
/// which may be the first to learn of the loss.
///
/// # Errors
/// [`EtcdError::Corrupt`], or [`PlayError`].
pub(crate) async fn check_whole<E>(view: &View<Keyspace>) -> Result<(), E>
where
    E: From<EtcdError> + From<PlayError>,
{
    if has_loss_alarm(view).await? {
        return Err(EtcdError::Corrupt.into());
    }
    Ok(())
}

/// Lost spans only grow, and are merged. So each lies within an accepted one, or has new positions.
fn covers(accepted: &[Span], lost: &[Span]) -> bool {
    lost.iter().all(|lost| {
        let after = accepted.partition_point(|span| span.start <= lost.start);
        accepted[..after]
            .last()
            .is_some_and(|span| lost.end <= span.end)
    })
}
