//! Feeds Kafka's topics with the changes of etcd's keys. The two crates do not know each other.

use futures_util::stream::{StreamExt, try_unfold};
use milonga_host::BoxFuture;
use milonga_objects::Objects;
use milonga_store::TopicRecord;
use milonga_store::feeds::keys::{EtcdChange, KeyChanges};
use milonga_store::feeds::maps::ChangeStream;

use super::etcd::KEYSPACE;

/// Opens the changes of keys that etcd's clients write.
pub(super) fn open_keys(
    objects: Objects,
    prefix: String,
    object: String,
    known: Option<u64>,
) -> BoxFuture<'static, Result<ChangeStream, String>> {
    Box::pin(async move {
        let from = known.map(u64::cast_signed);
        let changes = KeyChanges::open(&objects, KEYSPACE, object, prefix.into(), from)
            .await
            .map_err(|error| error.to_string())?;
        let records = try_unfold(changes, async |mut changes| {
            let found = changes.wait().await.map_err(|error| error.to_string())?;
            let records = found.into_iter().map(record).collect();
            Ok(Some((records, changes)))
        });
        Ok(records.boxed())
    })
}

/// Converts a change to a record.
fn record(change: EtcdChange) -> (u64, TopicRecord) {
    let revision = change.revision.cast_unsigned();
    let record = TopicRecord {
        key: Some(change.key),
        value: change.value,
        headers: vec![("revision".to_owned(), revision.to_string().into())],
        ..TopicRecord::default()
    };
    (revision, record)
}
