//! Changes of keys, for programs that pass them on to another object.
//!
//! - ETCD-10 Compactions spare the changes that such an object has not got, for as long as it
//!   exists.

use bytes::Bytes;
use futures_util::stream::{StreamExt, try_unfold};
use milonga_host::BoxFuture;
use milonga_objects::{DecideError, Objects, OpenError, PlayError, View};

use super::ChangeStream;
use crate::keys::DEFAULT_KEYSPACE;
use crate::keys::keyspace::{Keyspace, KeyspaceUpdate, LATER_FEEDS};
use crate::keys::loss::has_loss_alarm;
use crate::keys::messages::EventType;
use crate::topics::records::batch::TopicRecord;

/// Bytes of events that are read at a time.
const READ_BYTES: usize = 256 << 10;

/// A change of one key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EtcdChange {
    /// The revision that it made.
    pub revision: i64,
    /// The key.
    pub key: Bytes,
    /// Its new value; `None` if it was deleted.
    pub value: Option<Bytes>,
    /// Its time, in milliseconds since 1970; `None` if the keyspace has not kept it.
    pub time_ms: Option<u64>,
}

/// Reason why changes cannot be followed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KeyChangesError {
    /// The keyspace could not be opened. Try again.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The keyspace could not be replayed. Nothing is missed by trying again.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// The keyspace was removed. The revisions of another one would begin again.
    #[error(
        "the keyspace was removed, and a new one would repeat its revisions; delete the topic and create it again"
    )]
    Removed,
    /// The keyspace may lack changes (ETCD-17). Try again once an admin has accepted that.
    #[error(
        "the log has lost records, so the keys may lack changes; the feed goes on after `etcdctl alarm disarm`"
    )]
    Corrupt,
}

/// Follows the changes of all keys with a prefix, in order.
pub struct KeyChanges {
    view: View<Keyspace>,
    object: String,
    prefix: Bytes,
    next: i64,
}

impl KeyChanges {
    /// Opens the keyspace `name` for the changes that go to `object`. They begin at revision
    /// `from`, which is `None` if the object has none yet. Of the revisions that are compacted,
    /// only the last put of each remaining key comes.
    ///
    /// # Errors
    /// [`KeyChangesError`].
    pub fn open<'a>(
        objects: &'a Objects,
        name: &'a str,
        object: String,
        prefix: Bytes,
        from: Option<i64>,
    ) -> BoxFuture<'a, Result<Self, KeyChangesError>> {
        Box::pin(async move {
            let view: View<Keyspace> = if from.is_none() {
                objects.open(name).await?
            } else {
                objects.find(name).await?.ok_or(KeyChangesError::Removed)?
            };
            if from.is_none() {
                // First, since loading the keys may take seconds.
                let object = object.clone();
                let retained = view
                    .append(&KeyspaceUpdate::Retain { object, from: 0 })
                    .await;
                retained.map_err(|error| OpenError::Decide(error.into()))?;
            }

            view.sync().await?;
            // The object has all changes below what is retained for it.
            let retained = view.read_stale(|keyspace| keyspace.retained.get(&object).copied());
            // Without an entry, `from` is a revision of an earlier keyspace.
            let retained = retained.ok_or(KeyChangesError::Removed)?;

            let opened = Self {
                view,
                object,
                prefix,
                next: from.map_or(retained, |from| retained.max(from)),
            };
            opened.retain().await.map_err(OpenError::from)?;
            keep_times(&opened.view, &opened.object).await;
            Ok(opened)
        })
    }

    /// Makes compactions keep the history from the next unread revision on.
    async fn retain(&self) -> Result<(), DecideError> {
        let retain = KeyspaceUpdate::Retain {
            object: self.object.clone(),
            from: self.next,
        };
        self.view.update(&retain).await.map(drop)
    }

    /// Waits for changes, once those returned before are in the object. Returns those of whole
    /// revisions.
    ///
    /// # Errors
    /// [`KeyChangesError`].
    pub fn wait(&mut self) -> BoxFuture<'_, Result<Vec<EtcdChange>, KeyChangesError>> {
        Box::pin(async move {
            let mut changes = self.view.changes();
            loop {
                let synced = self.view.sync().await;
                if self.view.is_removed() {
                    return Err(KeyChangesError::Removed);
                }
                synced?;

                let is_compacted = self.view.read_stale(|keyspace| {
                    let retained = keyspace.retained.get(&self.object);
                    retained.is_some_and(|from| *from < self.next.min(keyspace.readable_from()))
                });
                if is_compacted && let Err(error) = self.retain().await {
                    tracing::debug!(%error, "history is kept for longer");
                }

                keep_times(&self.view, &self.object).await;

                let from = self.next;
                let (events, revision) = self.view.read_stale(|keyspace| {
                    let events = keyspace.events_for_feed(&self.prefix, from, READ_BYTES);
                    (events, keyspace.revision())
                });
                if has_loss_alarm(&self.view).await? {
                    return Err(KeyChangesError::Corrupt);
                }

                let last = events
                    .last()
                    .and_then(|event| event.kv.as_ref())
                    .map_or(revision, |kv| kv.mod_revision);
                self.next = self.next.max(last + 1);

                let wanted: Vec<EtcdChange> = events
                    .into_iter()
                    .filter_map(|event| {
                        let is_put = event.r#type() == EventType::Put;
                        let kv = event.kv.filter(|kv| kv.key.starts_with(&self.prefix))?;
                        Some(EtcdChange {
                            revision: kv.mod_revision,
                            key: kv.key,
                            value: is_put.then_some(kv.value),
                            time_ms: self
                                .view
                                .read_stale(|it| it.time_of(&self.object, kv.mod_revision)),
                        })
                    })
                    .collect();

                if !wanted.is_empty() {
                    return Ok(wanted);
                }
                if last >= revision {
                    changes.wait().await?;
                }
            }
        })
    }
}

/// Has a keyspace note the second of each change, for feeds that are created later. It writes at
/// most one record, and after a failure the next call tries again.
pub async fn keep_times_for_later_feeds(view: &View<Keyspace>) {
    keep_times(view, LATER_FEEDS).await;
}

/// Has a keyspace note the times of changes for `object`.
async fn keep_times(view: &View<Keyspace>, object: &str) {
    if view.read_stale(|keyspace| keyspace.keeps_times_for(object)) {
        return;
    }

    let object = object.to_owned();
    let _ = view.update(&KeyspaceUpdate::KeepTimes { object }).await;
}

/// Releases the history that is kept for objects that exist no more.
pub async fn release_history(view: &View<Keyspace>) {
    let retained = view.read_stale(|keyspace| keyspace.retained.clone());
    for object in retained.into_keys() {
        if let Ok(None) = view.objects().look_up(&object).await {
            // The next compaction tries again.
            let _ = view.update(&KeyspaceUpdate::Release { object }).await;
        }
    }
}

/// Opens the changes of keys that etcd's clients write.
pub fn open_keys(
    objects: Objects,
    prefix: String,
    object: String,
    known: Option<u64>,
) -> BoxFuture<'static, Result<ChangeStream, String>> {
    Box::pin(async move {
        let from = known.map(u64::cast_signed);
        let changes = KeyChanges::open(&objects, DEFAULT_KEYSPACE, object, prefix.into(), from)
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
        time_ms: change.time_ms.unwrap_or(0).cast_signed(),
    };
    (revision, record)
}
