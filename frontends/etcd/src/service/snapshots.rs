//! Sends snapshots to etcd's tools, and imports theirs.
//!
//! - AUTH-23 Only a client that may alter the cluster gets the hashes of passwords.
//! - AUTH-24 If a snapshot requires logins, all front ends do before its first key is in the log.
//! - AUTH-25 An import adds all of its users and roles or none, and changes none that exists.

use std::sync::Arc;
use std::time::Duration;

use milonga_frontend_server::login::Rights;
use milonga_objects::users::{Users, UsersUpdate};
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{ImportStep, Keyspace, KeyspaceCopy, KeyspaceUpdate};
use tokio::sync::Semaphore;

use super::access::Access;
use super::replica::{Answer, Replica, unavailable};
use super::streams::{Messages, answer_from};
use crate::protocol::error::GrpcError;
use crate::protocol::{EmptyRequest, SnapshotResponse};
use crate::state::rules::Requirement;
use crate::state::snapshot_file::{EtcdSnapshot, ImportError, ImportedKeys, blobs};
use crate::state::stored_users::{StoredUsers, UsersConflict};

/// Snapshots that are sent at a time. Each holds a list of all versions.
const SNAPSHOTS_MAX: usize = 4;
/// Messages that wait for the client.
const BLOBS_AHEAD: usize = 4;
/// Keys or changes that are copied before other tasks run.
const COPIED_AT_ONCE: usize = 1_024;
/// Time after which a client that has stopped reading loses its snapshot to make room for others.
const SEND_TIMEOUT: Duration = Duration::from_secs(300);
/// Time after which every front end admits requests by the new users (AUTH-5).
const USERS_SPREAD: Duration = Duration::from_secs(5);

/// Serves `Snapshot`, and imports.
pub(super) struct Snapshots {
    replica: Arc<Replica>,
    users: Users,
    permits: Semaphore,
}

impl Snapshots {
    pub(super) fn new(replica: &Arc<Replica>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            users: Users::of(replica.view().objects()),
            permits: Semaphore::new(SNAPSHOTS_MAX),
        })
    }

    pub(super) fn snapshot(
        self: Arc<Self>,
        access: Access,
        _: Messages<EmptyRequest>,
    ) -> Messages<SnapshotResponse> {
        let host = self.replica.host().clone();
        answer_from(&host, BLOBS_AHEAD, |to| async move {
            let permit = self.permits.try_acquire();
            let _permit = permit
                .or(Err(EtcdError::TooManyRequests))
                .map_err(GrpcError::into_status)?;

            let begin = |keyspace: &Keyspace| {
                keyspace.check_revision(0)?;
                Ok::<_, EtcdError>(KeyspaceCopy::begin(keyspace, COPIED_AT_ONCE))
            };
            let mut copy = self
                .replica
                .read(begin)
                .await
                .map_err(GrpcError::into_status)?
                .map_err(GrpcError::into_status)?;
            let step = |keyspace: &Keyspace| Ok(copy.advance(keyspace)?.then_some(()));
            let copied = self.replica.read_in_steps(step).await;
            copied.map_err(GrpcError::into_status)?;

            let users = self
                .export_users(&access)
                .await
                .map_err(GrpcError::into_status)?;
            let header = self.replica.header(copy.head().revision);
            let clock = &self.replica.host().clock;
            let prepared = milonga_host::run_blocking(clock, move || {
                copy.finish();
                blobs(copy, users)
            });

            for blob in prepared.await {
                let header = Some(header);
                let sent = to.send(Ok(SnapshotResponse { header, ..blob }));
                if !matches!(clock.within(SEND_TIMEOUT, sent).await, Ok(Ok(()))) {
                    return Err(EtcdError::TimedOut.into_status());
                }
            }
            Ok(())
        })
    }

    async fn export_users(&self, access: &Access) -> Answer<StoredUsers> {
        let policy = self
            .users
            .read(|it| it.policy().clone())
            .await
            .map_err(|it| unavailable(&it))?;
        let admission = access.admit(&Requirement::Login).await?;
        let requires_login = admission
            .rights()
            .map_or(policy.requires_login(), Rights::requires_login);

        let mut users = StoredUsers::of(&policy, self.replica.name(), requires_login);
        let is_admin = admission
            .rights()
            .is_none_or(|it| Requirement::Admin.is_met(it));
        if !is_admin || !access.peer().may_send_secrets {
            users.remove_hashes();
        }
        // Other users than admins are here for their keyspace alone.
        let sees_users =
            |rights: &Rights| rights.may_see_users() && (is_admin || rights.user().is_none());
        if !admission.rights().is_none_or(sees_users) {
            users.remove_names();
        }
        Ok(users)
    }

    /// Adds the users in one transaction, and waits until they hold everywhere.
    async fn import_users(&self, stored: &StoredUsers) -> Result<(), ImportError> {
        let imported = self.users.objects().transact(|transaction| {
            let planned = transaction.read(&self.users, |it| stored.plan_import(it.policy()));
            for change in planned
                .map_err(|it| it.to_string())?
                .map_err(|it| explain(&it))?
            {
                transaction.update(&self.users, &UsersUpdate::Change(change));
            }
            Ok::<_, String>(())
        });
        imported
            .await
            .map_err(|it| ImportError::Refused(it.to_string()))?;

        if stored.is_enabled {
            self.replica.host().clock.sleep(USERS_SPREAD).await;
        }
        Ok(())
    }

    /// Appends the steps of an import.
    pub(super) async fn import(&self, snapshot: EtcdSnapshot) -> Result<ImportedKeys, ImportError> {
        // A conflict is found before the keyspace is blocked, and keys before users are added.
        let planned = self
            .users
            .read(|it| snapshot.users.plan_import(it.policy()))
            .await;
        planned
            .map_err(|it| ImportError::Refused(it.to_string()))?
            .map_err(|it| ImportError::Refused(explain(&it)))?;

        let id = self.replica.host().random.next();
        let unreadable = |why| ImportError::Refused(ImportError::Snapshot(why).to_string());
        for step in snapshot.stored.steps().map_err(unreadable)? {
            let step = step.map_err(unreadable)?;
            let is_first = matches!(step, ImportStep::Begin);
            let is_last = matches!(step, ImportStep::End { .. });
            match self
                .replica
                .update(&KeyspaceUpdate::Import { id, step })
                .await
            {
                Ok(_) if is_first => Box::pin(self.import_users(&snapshot.users)).await?,
                Ok(_) => {}
                // The answer was lost, and the state tells whether the import has ended.
                Err(EtcdError::TimedOut)
                    if is_last && self.replica.read(Keyspace::is_ready).await == Ok(true) => {}
                Err(EtcdError::NotEmpty) => {
                    let has = self.replica.view().read_stale(Keyspace::revision);
                    return Err(not_empty(has, snapshot.keys.revision));
                }
                Err(error) => return Err(ImportError::Refused(error.to_string())),
            }
        }

        if let Some(revision) = snapshot.jumps_to
            && let Err(error) = self
                .replica
                .update(&KeyspaceUpdate::Compact { revision })
                .await
        {
            tracing::warn!(%error, "the imported history stays until the next compaction");
        }
        Ok(snapshot.keys)
    }
}

fn explain(conflict: &UsersConflict) -> String {
    format!(
        "{conflict}; remove it first, or pass --without-users, and protect the keys with the cluster's own users"
    )
}

/// The error for a keyspace at the revision `has`, and a snapshot that ends at `wanted`.
fn not_empty(has: i64, wanted: i64) -> ImportError {
    let advice = if has < wanted {
        "they are not those of this snapshot; import into another keyspace"
    } else {
        "if it was imported before, start without --import; otherwise import into another keyspace"
    };
    ImportError::Refused(format!(
        "there are keys already, up to revision {has}, and the snapshot ends at {wanted}; {advice}"
    ))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::stream::{StreamExt, empty, iter};
    use milonga_store::keys::keyspace::{KeyVersion, StoredKeyspace};
    use miniature::Cluster;
    use tonic::Code;

    use super::*;
    use crate::protocol::{PutRequest, WatchCommand, WatchCreateRequest, WatchRequest};
    use crate::service::access::Access::Full;
    use crate::service::testing::frontend;
    use crate::service::testing::serve_watches;
    use crate::state::snapshot_file::PAIR_BYTES_MAX;
    use crate::state::snapshot_file::tests::{content, copied, filled};

    /// Regression: the watch began at revision 1, and got the whole history. The message for keys
    /// that another client had written first advised to go on without the import.
    #[tokio::test(start_paused = true)]
    async fn clients_that_come_before_the_end_of_an_import_do_no_silent_harm() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let id = 1;
        let step = ImportStep::Begin;
        front
            .replica
            .update(&KeyspaceUpdate::Import { id, step })
            .await
            .unwrap();
        let request = Some(WatchCommand::Create(WatchCreateRequest::default()));
        let requests = iter([Ok(WatchRequest { request })]).boxed();

        let answer = serve_watches(front.replica.clone(), Full, requests)
            .next()
            .await
            .unwrap();

        assert_eq!(answer.unwrap_err().code(), Code::Unavailable);
        let step = ImportStep::End {
            revision: 2,
            compacted: None,
        };
        front
            .replica
            .update(&KeyspaceUpdate::Import { id, step })
            .await
            .unwrap();
        let file: Bytes = blobs(copied(&filled()), StoredUsers::default())
            .flat_map(|it| it.blob)
            .collect();
        let refused = front.import(EtcdSnapshot::read(&file).unwrap()).await;
        let why = refused.unwrap_err().to_string();
        assert!(why.contains("not those of this snapshot"), "{why}");
    }

    #[tokio::test(start_paused = true)]
    async fn few_snapshots_run_at_once_and_none_waits_long_for_its_client() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let put = PutRequest {
            key: "k".into(),
            value: vec![1; 500_000].into(),
            ..PutRequest::default()
        };
        for _ in 0..2 * BLOBS_AHEAD {
            front.keys.clone().put(Full, put.clone()).await.unwrap();
        }
        let save = || front.snapshots.clone().snapshot(Full, empty().boxed());
        let mut stalled = [(); SNAPSHOTS_MAX].map(|()| save());
        stalled[SNAPSHOTS_MAX - 1].next().await.unwrap().unwrap();

        let refused = save().next().await.unwrap().unwrap_err();
        front.replica.host().clock.sleep(2 * SEND_TIMEOUT).await;
        let saved: Vec<_> = save().collect().await;

        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert_eq!(saved.last().unwrap().as_ref().unwrap().remaining_bytes, 0);
        let [stalled, ..] = stalled;
        assert!(stalled.collect::<Vec<_>>().await.last().unwrap().is_err());
    }

    /// Kubernetes stores secrets of 1 MiB, and larger objects.
    #[tokio::test(start_paused = true)]
    async fn the_largest_key_is_imported() {
        let version = KeyVersion {
            revision: 2,
            content: Some(content(vec![1; PAIR_BYTES_MAX - 1].into(), 0)),
        };
        let stored = StoredKeyspace {
            revision: 2,
            compacted: None,
            versions: vec![("k".into(), version)],
            leases: vec![],
        };
        let file = blobs(stored.clone(), StoredUsers::default()).flat_map(|blob| blob.blob);
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;

        let snapshot = EtcdSnapshot::read(&file.collect());
        front.import(snapshot.unwrap()).await.unwrap();

        assert!(front.replica.read(copied).await.unwrap() == stored);
    }
}
