//! Leases: their requests, and the expiry of those that are not renewed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{StreamExt, iter};
use milonga_host::sync::Mutex;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{Keyspace, KeyspaceUpdate, Lease, LeaseUpdate, UpdateEffect};
use milonga_store::limits::{Demand, StoreLimits};
use milonga_wire::Position;

use super::access::Access;
use super::members::Members;
use super::quota::Quota;
use super::replica::{Answer, LOST_AFTER, Replica, outcome};
use super::streams::Messages;
use crate::protocol::error::GrpcError;
use crate::protocol::{
    EmptyRequest, HeaderResponse, LeaseGrantRequest, LeaseLeasesResponse, LeaseRequest,
    LeaseResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::state::lease_clocks::LeaseClocks;
use crate::state::rules::{Requirement, may_read};

/// Shortest lifetime that is granted, and longest, in seconds; as in etcd.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;
/// Time for renewals that come late, and for a record that shows whether any can be written.
const GRACE: Duration = Duration::from_secs(1);
/// The grace period in multiples of a sync's duration, if that exceeds [`GRACE`]: an update takes a
/// few round trips.
const GRACE_SYNCS: u32 = 8;
/// Renewals of one client, and ends of leases, that are on their way at a time.
const UPDATES_MAX: usize = 64;

/// Serves etcd's `Lease`, and ends leases that are due.
pub(super) struct Leases {
    replica: Arc<Replica>,
    quota: Arc<Quota>,
    members: Arc<Members>,
    limits: StoreLimits,
    clocks: Mutex<LeaseClocks>,
}

impl Leases {
    pub(super) fn new(
        replica: &Arc<Replica>,
        quota: &Arc<Quota>,
        members: &Arc<Members>,
        limits: &StoreLimits,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            quota: Arc::clone(quota),
            members: Arc::clone(members),
            limits: limits.clone(),
            clocks: Mutex::default(),
        })
    }

    /// Ends the leases that are due.
    pub(super) async fn expire_leases(&self) {
        if self.due_leases().is_empty() || !self.renew_membership().await {
            return;
        }

        // A renewal that waited for the log comes first.
        let clock = self.replica.host().clock.clone();
        clock.sleep(GRACE).await;
        // Leases that become due later wait for the next check.
        let waited: BTreeSet<_> = self.due_leases().into_iter().collect();
        clock.sleep(self.grace().saturating_sub(GRACE)).await;

        if self.replica.view().sync().await.is_err() || !self.renew_membership().await {
            return;
        }

        let mut due = self.due_leases();
        due.retain(|it| waited.contains(it));
        let ended = iter(due).for_each_concurrent(UPDATES_MAX, |(lease, renewed)| {
            async move {
                let expiry = KeyspaceUpdate::Expire { lease, renewed };
                match self.replica.update(&expiry).await {
                    // Another front end was first, or the lease was renewed meanwhile.
                    Ok(_) | Err(EtcdError::LeaseNotFound) => {}
                    Err(error) => tracing::debug!(%error, lease, "a lease could not be ended"),
                }
            }
        });
        ended.await;
    }

    fn grace(&self) -> Duration {
        (self.replica.sync_time() * GRACE_SYNCS).clamp(GRACE, LOST_AFTER)
    }

    fn due_leases(&self) -> Vec<(i64, Position)> {
        let now = self.replica.host().clock.now();
        let mut clocks = self.clocks.lock();
        self.replica
            .view()
            .read_stale(|keyspace| clocks.due(keyspace, now))
    }

    /// Renews this front end's place in the list of members. If that fails, no lease could be
    /// renewed either.
    pub(super) async fn renew_membership(&self) -> bool {
        let clock = &self.replica.host().clock;
        let joined = clock.within(self.grace(), self.members.join()).await;
        let has_joined = joined.unwrap_or(false);
        self.clocks.lock().note_write(has_joined, clock.now());
        has_joined
    }

    pub(super) async fn grant_lease(
        self: Arc<Self>,
        access: Access,
        request: LeaseGrantRequest,
    ) -> Answer<LeaseResponse> {
        if request.ttl > TTL_MAX {
            return Err(EtcdError::TtlTooLarge);
        }
        self.quota.check().await?;
        let view = self.replica.view();
        let checked = view
            .check_table("leases", Keyspace::lease_table_bytes)
            .await;
        checked.map_err(|error| outcome(error.into()))?;
        let demand = || Demand {
            leases: 1,
            ..Demand::of_update(0)
        };
        let _admitted = self.limits.admit(access.account(), demand).await?;

        let random = &self.replica.host().random;
        let lease = match request.id {
            0 => (random.next() >> 1).max(1).cast_signed(),
            chosen => chosen,
        };
        let ttl = request.ttl.max(TTL_MIN);
        self.limits.note_lease(access.account(), lease);
        let (revision, _) = self
            .replica
            .update(&KeyspaceUpdate::Grant { lease, ttl })
            .await?;

        Ok(LeaseResponse {
            header: Some(self.replica.header(revision)),
            id: lease,
            ttl,
        })
    }

    pub(super) async fn revoke_lease(
        self: Arc<Self>,
        access: Access,
        request: LeaseRequest,
    ) -> Answer<HeaderResponse> {
        let lease = request.id;
        let (revision, _) = access
            .update_leases(&self.replica, LeaseUpdate::Revoke { lease })
            .await?;
        Ok(self.replica.done(revision))
    }

    pub(super) fn keep_leases(
        self: Arc<Self>,
        access: Access,
        requests: Messages<LeaseRequest>,
    ) -> Messages<LeaseResponse> {
        // Clients renew all their leases here, and each renewal is an append.
        access.guard_stream(Requirement::Login, move |access| {
            let renewed = requests.map(move |request| {
                let access = access.clone();
                let leases = Arc::clone(&self);
                async move {
                    leases
                        .keep_lease(access, request?)
                        .await
                        .map_err(GrpcError::into_status)
                }
            });
            renewed.buffered(UPDATES_MAX).boxed()
        })
    }

    async fn keep_lease(&self, access: Access, request: LeaseRequest) -> Answer<LeaseResponse> {
        access.admit(&Requirement::LeaseHolder).await?;
        let lease = request.id;
        let (revision, ttl) = match access
            .update_leases(&self.replica, LeaseUpdate::Renew { lease })
            .await
        {
            Ok((revision, UpdateEffect::Lease { ttl })) => (revision, ttl),
            Ok((revision, _)) => (revision, 0),
            // Clients learn from a lifetime of 0 that the lease has ended.
            Err(EtcdError::LeaseNotFound) => (self.replica.read(Keyspace::revision).await?, 0),
            Err(error) => return Err(error),
        };
        Ok(LeaseResponse {
            header: Some(self.replica.header(revision)),
            id: lease,
            ttl,
        })
    }

    pub(super) async fn show_lease(
        self: Arc<Self>,
        access: Access,
        request: LeaseTimeToLiveRequest,
    ) -> Answer<LeaseTimeToLiveResponse> {
        let id = request.id;
        let copy = |lease: &Lease| Lease {
            keys: lease
                .keys
                .iter()
                .take_while(|_| request.keys)
                .cloned()
                .collect(),
            member: None,
            ..*lease
        };
        let read = |keyspace: &Keyspace| (keyspace.revision(), keyspace.lease(id).map(copy));
        let (revision, lease) = self.replica.read(read).await?;

        access
            .admit_if(|rights| lease.as_ref().is_none_or(|it| may_read(rights, &it.keys)))
            .await?;

        let now = self.replica.host().clock.now();
        let clocks = self.clocks.lock();
        let ttl = |lease: &Lease| clocks.remaining(id, lease, now);
        Ok(LeaseTimeToLiveResponse {
            header: Some(self.replica.header(revision)),
            id,
            ttl: lease.as_ref().map_or(-1, ttl),
            granted_ttl: lease.as_ref().map_or(0, |lease| lease.ttl),
            keys: lease.map_or(vec![], |lease| lease.keys.into_iter().collect()),
        })
    }

    pub(super) async fn list_leases(
        self: Arc<Self>,
        access: Access,
        _: EmptyRequest,
    ) -> Answer<LeaseLeasesResponse> {
        let read = |keyspace: &Keyspace| {
            let leases = keyspace
                .leases()
                .filter(|(_, lease)| lease.member.is_none())
                .map(|(id, _)| LeaseStatus { id });
            (keyspace.revision(), leases.collect())
        };
        let (revision, leases) = self.replica.read(read).await?;

        let view = self.replica.view();
        access
            .admit_if(|rights| {
                view.read_stale(|keyspace| {
                    may_read(rights, keyspace.leases().flat_map(|(_, it)| &it.keys))
                })
            })
            .await?;
        Ok(LeaseLeasesResponse {
            header: Some(self.replica.header(revision)),
            leases,
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::pending;
    use milonga_wire::{Request, UnitRequest};
    use miniature::{Cluster, Fault, Gate};

    use super::*;
    use crate::Frontend;
    use crate::service::access::Access::Full;
    use crate::service::streams::while_synced;
    use crate::service::testing::frontend;

    async fn lives(front: &Frontend) -> bool {
        front
            .replica
            .read(|keyspace| keyspace.lease(7).is_some())
            .await
            .unwrap()
    }

    /// Regression: a renewal counted only from the next check of the leases on.
    #[tokio::test(start_paused = true)]
    async fn a_renewed_lease_has_its_whole_lifetime_at_once() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let grant = LeaseGrantRequest { ttl: 10, id: 7 };
        front.leases.clone().grant_lease(Full, grant).await.unwrap();
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(7))
            .await;

        front
            .leases
            .keep_lease(Full, LeaseRequest { id: 7 })
            .await
            .unwrap();

        let asked = LeaseTimeToLiveRequest { id: 7, keys: false };
        assert!(
            front
                .leases
                .clone()
                .show_lease(Full, asked)
                .await
                .unwrap()
                .ttl
                >= 9
        );
    }

    /// A client that renews its leases here has to know that it must go elsewhere.
    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_if_its_client_wants_that_when_the_log_is_lost() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let renewals = || front.leases.clone().keep_leases(Full, pending().boxed());
        let mut guarded = while_synced(front.replica.clone(), renewals());
        let clock = front.replica.view().log().host().clock.clone();
        let minute = Duration::from_secs(60);
        assert!(clock.within(minute, guarded.next()).await.is_err());

        cluster.rule(|_, _| Some(Fault::Down));
        let ended = clock.within(minute, guarded.next()).await.unwrap();
        let status = ended.unwrap().unwrap_err();
        assert_eq!(status.message(), "etcdserver: no leader");
        assert!(guarded.next().await.is_none());
        assert!(clock.within(minute, renewals().next()).await.is_err());
    }

    /// Regression: the renewals of a stopped client blocked all reads.
    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_no_renewals_blocks_no_other() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let clock = front.replica.host().clock.clone();
        for polls in 1..20 {
            let ended = iter([Ok(LeaseRequest { id: 7 })]).chain(pending());
            let mut renewals = front.leases.clone().keep_leases(Full, ended.boxed());
            for _ in 0..polls {
                clock.sleep(Duration::from_millis(1)).await;
                let _ = futures_util::poll!(renewals.next());
            }

            let read = clock.within(Duration::from_secs(60), lives(&front));
            assert!(read.await.is_ok(), "after {polls} polls");
        }
    }

    /// Regression: while updates took more than a second, no lease ended.
    #[tokio::test(start_paused = true)]
    async fn leases_end_although_the_log_is_slow() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let clock = front.replica.host().clock.clone();
        let grant = LeaseGrantRequest { ttl: 5, id: 7 };
        front.leases.clone().grant_lease(Full, grant).await.unwrap();

        let slow = clock.clone();
        cluster.rule(move |_, _| {
            let gate = Gate::new();
            let clock = slow.clone();
            let held = gate.clone();
            tokio::spawn(async move {
                clock.sleep(Duration::from_millis(400)).await;
                gate.open();
            });
            Some(Fault::Hold(held))
        });
        clock.sleep(Duration::from_secs(60)).await;

        assert!(!lives(&front).await);
    }

    /// ETCD-4: a lease ends if its owner could have renewed it, and did not.
    #[tokio::test(start_paused = true)]
    async fn no_lease_ends_while_none_can_be_renewed() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let clock = front.replica.view().log().host().clock.clone();
        let grant = LeaseGrantRequest { ttl: 5, id: 7 };
        front.leases.clone().grant_lease(Full, grant).await.unwrap();

        cluster.rule(|_, request| {
            let is_write = matches!(request, Request::Unit(UnitRequest::Write { .. }));
            is_write.then_some(Fault::Down)
        });
        clock.sleep(Duration::from_secs(60)).await;
        cluster.heal();
        assert!(lives(&front).await);
        clock.sleep(Duration::from_secs(2)).await;
        assert!(lives(&front).await);
        clock.sleep(Duration::from_secs(20)).await;
        assert!(!lives(&front).await);
        // The front end is still in the list of members, and the only one.
        let members = |keyspace: &Keyspace| keyspace.members().count();
        assert_eq!(front.replica.read(members).await.unwrap(), 1);
    }
}
