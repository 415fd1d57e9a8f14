//! Opens the objects of a topic, which are created at their first use.

use milonga_objects::directory::Folder;
use milonga_objects::{Object, OpenError, View};
use milonga_wire::Position;

use crate::topics::catalog::{Catalog, folder_of, object_of};
use crate::topics::partitions::partition::Partition;

/// Partitions that are opened, or cleaned up, at the same time.
pub const CONCURRENT_PARTITIONS_MAX: usize = 100;

/// Opens a partition of the topic that was `created` at a position.
///
/// # Errors
/// [`OpenError`].
pub async fn open_partition(
    catalog: &View<Catalog>,
    namespace: &str,
    topic: &str,
    number: i32,
    created: Position,
) -> Result<View<Partition>, OpenError> {
    let name = object_of(namespace, topic, number, created);
    open_in_topic(catalog, namespace, (topic, created), &name).await
}

/// Opens an object as a part of a topic's folder. That is a part of the catalogue, so one removal
/// takes all that lies below.
///
/// # Errors
/// [`OpenError`].
pub async fn open_in_topic<O: Object>(
    catalog: &View<Catalog>,
    namespace: &str,
    (topic, created): (&str, Position),
    name: &str,
) -> Result<View<O>, OpenError> {
    let objects = catalog.objects();
    let folder = folder_of(namespace, topic, created);
    let parent = objects
        .open_under::<Folder>(catalog.stream(), &folder)
        .await?
        .stream();
    objects.open_under(parent, name).await
}
