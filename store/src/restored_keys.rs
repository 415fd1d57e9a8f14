//! The keyspaces of a log that lacks the last records of its original (ETCD-16).

use milonga_objects::{Object, Objects, OpenError, PlayError, View};
use milonga_wire::Position;

use crate::keys::keyspace::{Keyspace, KeyspaceUpdate};
use crate::keys::revision_jump::revision_after_restore;
use crate::topics::namespace_admin;

/// The names of all keyspaces.
///
/// # Errors
/// [`PlayError`]: the directory could not be read.
pub async fn keyspaces(objects: &Objects) -> Result<Vec<String>, PlayError> {
    let all = objects.all().await?.into_iter();
    let found = all.filter(|(_, it)| it.kind == Keyspace::KIND);
    Ok(found.map(|(name, _)| name).collect())
}

/// Jumps over the revisions that clients may have seen, compacts them, and returns the new one.
/// Changes nothing during an import, or if the keyspace was served from `unless_served_since` on.
///
/// # Errors
/// [`OpenError`]. The jump may have taken place, and may be repeated.
pub async fn skip_lost_revisions(
    objects: &Objects,
    name: &str,
    unless_served_since: Option<Position>,
) -> Result<Option<i64>, OpenError> {
    // The copy may end between a transaction and its outcome.
    namespace_admin::register(objects);
    let view: View<Keyspace> = objects.open(name).await?;
    let read = |keyspace: &Keyspace| {
        // Each front end renews a lease of its own.
        let is_served = |since| keyspace.leases().any(|(_, it)| it.renewed >= since);
        (!unless_served_since.is_some_and(is_served)).then(|| keyspace.revision())
    };
    let Some(restored) = view.read(read).await? else {
        return Ok(None);
    };

    let revision = revision_after_restore(restored, objects.log().host().clock.wall_ms());
    let (_, outcome) = view
        .update(&KeyspaceUpdate::RaiseRevision { revision })
        .await?;
    Ok(outcome.result.is_ok().then_some(revision))
}
