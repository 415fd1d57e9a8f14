//! The list of members: the front ends of a keyspace, each for as long as it renews a lease.
//!
//! The keyspace has the URL of each one's listener `default`. The others are in the cluster's list
//! of front ends.

use std::sync::Arc;

use milonga_frontend_server::registry::{FrontEndList, FrontEndRow};
use milonga_objects::Objects;
use milonga_store::feeds::keys::keep_times_for_later_feeds;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{Keyspace, KeyspaceUpdate, MemberInfo};
use milonga_wire::{DEFAULT_LISTENER, Listener};

use super::access::Access;
use super::config::FrontendInfo;
use super::replica::{Answer, Replica};
use crate::protocol::{Member, MemberListRequest, MemberListResponse};

/// Seconds after which a front end that has died is no longer in the list of members.
pub(super) const MEMBER_TTL: i64 = 30;

/// Serves `MemberList`, and enters this front end there.
pub(super) struct Members {
    replica: Arc<Replica>,
    /// The copy of the port's keyspace. Others are open only at the front ends that have clients.
    listing: Arc<Replica>,
    own: MemberInfo,
    listeners: Vec<Listener>,
    front_ends: tokio::sync::Mutex<FrontEndList>,
}

impl Members {
    pub(super) fn new(
        replica: &Arc<Replica>,
        listing: &Arc<Replica>,
        info: &FrontendInfo,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            listing: Arc::clone(listing),
            own: MemberInfo {
                id: replica.member_id(),
                cluster_id: replica.cluster_id(),
                name: info.name.clone(),
                client_urls: info.client_urls(),
            },
            listeners: info.listeners.clone(),
            front_ends: FrontEndList::new(&Objects::new(replica.view().log())).into(),
        })
    }

    /// Renews this front end's place in the list. Returns false if that could not be written.
    pub(super) async fn join(&self) -> bool {
        let update = KeyspaceUpdate::Join {
            lease: self.own.id.cast_signed(),
            ttl: MEMBER_TTL,
            member: self.own.clone(),
        };
        let joined = self.replica.update(&update).await;
        if joined.is_ok() {
            keep_times_for_later_feeds(self.replica.view()).await;
        }

        // A client may have chosen the same number for a lease.
        matches!(joined, Ok(_) | Err(EtcdError::LeaseExists))
    }

    pub(super) async fn list_members(
        self: Arc<Self>,
        access: Access,
        _: MemberListRequest,
    ) -> Answer<MemberListResponse> {
        let read = |keyspace: &Keyspace| keyspace.members().cloned().collect();
        let mut members: Vec<MemberInfo> = self.listing.read(read).await?;
        let revision = self.replica.view().read_stale(Keyspace::revision);

        let mut this = self.own.clone();
        // Clients that follow the list would go on to write at the source of a copied log.
        members.retain(|it| it.client_urls != this.client_urls && it.cluster_id == this.cluster_id);

        let name = access.peer().listener_name();
        if let Some(used) = self.listeners.iter().find(|it| it.name == name) {
            this.client_urls = vec![used.address.clone()];
            if !members.is_empty() {
                let rows = self.front_ends.lock().await.read().await;
                members.retain_mut(|member| choose_url(member, &rows, used));
            }
        }

        // Some clients take the first one.
        members.insert(0, this);

        Ok(MemberListResponse {
            header: Some(self.replica.header(revision)),
            members: members.into_iter().map(to_message).collect(),
        })
    }
}

/// Gives a member its URL for the clients of the listener `used`. False if it has none (LISTEN-1).
fn choose_url(member: &mut MemberInfo, rows: &[FrontEndRow], used: &Listener) -> bool {
    let row = rows.iter().find(|row| {
        row.protocol == "etcd"
            && member.client_urls.contains(&row.address)
            && !row.listeners.is_empty()
    });
    let Some(row) = row else {
        // It has just started.
        return used.name == DEFAULT_LISTENER;
    };

    let usable = row.listeners.iter().filter(|it| it.serves_clients_of(used));
    member.client_urls = usable.map(|it| it.address.clone()).collect();
    !member.client_urls.is_empty()
}

fn to_message(member: MemberInfo) -> Member {
    Member {
        id: member.id,
        name: member.name,
        peer_urls: member.client_urls.clone(),
        client_urls: member.client_urls,
    }
}

#[cfg(test)]
mod tests {
    use milonga_client::control::transfer::{MirrorCopier, promote};
    use milonga_client::{Log, Options};
    use milonga_wire::Role;
    use miniature::Cluster;

    use super::*;
    use crate::Frontend;
    use crate::service::access::Access::Full;

    /// Regression: clients that follow the list left a promoted mirror for its source.
    #[tokio::test(start_paused = true)]
    async fn a_copy_of_the_log_lists_no_members_of_the_original() {
        let original = Cluster::with_writes(1, 1, 1, 1, true);
        let copy = Cluster::another(1);
        let connect = |cluster: &Cluster| {
            let (host, caller) = cluster.connect(Role::Control);
            Log::new(host, caller, vec![cluster.address()], Options::default())
        };
        let join = async |log: &Log, name: &str| {
            let info = FrontendInfo {
                name: name.to_owned(),
                listeners: vec![Listener::open(name.to_owned())],
                stale_max: None,
                history_max: None,
                settings: [].into(),
            };
            let front = Frontend::open(log, "etcd", info).await.unwrap();
            assert!(front.leases.renew_membership().await);
            front
        };
        let source = connect(&original);
        let mirror = connect(&copy);
        join(&source, "theirs").await;
        MirrorCopier::begin(&source, &mirror, false).await.unwrap();
        promote(&mirror, Some(&source)).await.unwrap();
        let _other = join(&mirror, "other").await;
        let own = join(&mirror, "own").await;

        let listed = own
            .members
            .clone()
            .list_members(Full, MemberListRequest::default())
            .await;

        let names = listed.unwrap().members.into_iter().map(|it| it.name);
        assert_eq!(names.collect::<Vec<_>>(), ["own", "other"]);
    }
}
