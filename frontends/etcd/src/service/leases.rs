//! Leases: their requests, and the clocks by which a front end expires those that are not renewed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{StreamExt, iter};
use milonga_host::Moment;
use milonga_wire::Position;

use crate::protocol::error::EtcdError;
use crate::protocol::{
    EmptyRequest, HeaderResponse, LeaseGrantRequest, LeaseLeasesResponse, LeaseRequest,
    LeaseResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::service::frontend::{Answer, Frontend, LOST_AFTER, Messages};
use crate::state::keyspace::{Keyspace, KeyspaceUpdate, Lease, UpdateEffect};

/// Shortest lifetime that is granted, and longest, in seconds; as in etcd.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;
/// Seconds after which a front end that has died is no longer in the list of members.
pub(crate) const MEMBER_TTL: i64 = 30;
/// Time for renewals that come late, and for a record that shows whether any can be written.
const GRACE: Duration = Duration::from_secs(1);
/// The same in multiples of a sync's duration, if that is more: an update takes a few round trips.
const GRACE_SYNCS: u32 = 8;
/// Time between two checks of the leases that does not count for any of them.
const STANDSTILL: Duration = Duration::from_secs(10);
/// Renewals of one client, and ends of leases, that are on their way at a time.
const UPDATES_MAX: usize = 64;

/// The last renewal of each lease, and when this front end first saw it. Pure.
#[derive(Debug, Default)]
pub(crate) struct LeaseClocks {
    renewals: BTreeMap<i64, (Position, Moment)>,
    checked: Option<Moment>,
    /// When renewals could last be written.
    writable: Option<Moment>,
}

impl LeaseClocks {
    /// Returns the leases that were not renewed for their whole lifetime, with their last renewals.
    fn due(&mut self, keyspace: &Keyspace, now: Moment) -> Vec<(i64, Position)> {
        // A front end that stood still cannot know whether they could be renewed meanwhile.
        if let Some(checked) = self.checked.replace(now)
            && now.since(checked) > STANDSTILL
        {
            self.suspend(checked, now);
        }
        if !keyspace.is_ready() {
            // Clients cannot renew any lease.
            self.renewals.clear();
            return vec![];
        }
        // Both are sorted by id. All requests wait for this pass, so it looks up only new leases.
        let (mut leases, mut new, mut due) = (keyspace.leases().peekable(), vec![], vec![]);
        self.renewals.retain(|id, (renewed, since)| {
            new.extend(std::iter::from_fn(|| leases.next_if(|(it, _)| it < id)));
            let Some((_, lease)) = leases.next_if(|(it, _)| it == id) else {
                return false;
            };
            if *renewed != lease.renewed {
                (*renewed, *since) = (lease.renewed, now);
            } else if now.since(*since) >= seconds(lease.ttl) {
                due.push((*id, *renewed));
            }
            true
        });
        for (id, lease) in new.into_iter().chain(leases) {
            self.renewals.insert(id, (lease.renewed, now));
        }
        due
    }

    /// Notes whether a renewal could be written now. If not, the time since the last one that could
    /// counts for no lease.
    fn note_write(&mut self, is_written: bool, now: Moment) {
        if let Some(writable) = self.writable.replace(now)
            && !is_written
        {
            self.suspend(writable, now);
        }
    }

    /// Adds the time since `from` to the lifetimes of all leases.
    fn suspend(&mut self, from: Moment, now: Moment) {
        for (_, since) in self.renewals.values_mut() {
            *since = since.plus(now.since(from.max(*since)));
        }
    }

    fn remaining(&self, id: i64, lease: &Lease, now: Moment) -> i64 {
        let seen = self.renewals.get(&id);
        let seen = seen.filter(|(renewed, _)| *renewed >= lease.renewed);
        let since = seen.map_or(now, |(_, since)| *since);
        let left = seconds(lease.ttl).saturating_sub(now.since(since));
        i64::try_from(left.as_secs()).unwrap_or(i64::MAX)
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or_default())
}

impl Frontend {
    /// Ends the leases that are due.
    pub(crate) async fn expire_leases(&self) {
        if self.due_leases().is_empty() || !self.join().await {
            return;
        }
        // A renewal that waited for the log comes first.
        let clock = self.host().clock.clone();
        clock.sleep(GRACE).await;
        // Leases that become due later wait for the next check.
        let waited: BTreeSet<_> = self.due_leases().into_iter().collect();
        clock.sleep(self.grace().saturating_sub(GRACE)).await;
        if self.shared.view.sync().await.is_err() || !self.join().await {
            return;
        }
        let mut due = self.due_leases();
        due.retain(|it| waited.contains(it));
        let ended = iter(due).for_each_concurrent(UPDATES_MAX, |(lease, renewed)| {
            let front = self.clone();
            async move {
                let expiry = KeyspaceUpdate::Expire { lease, renewed };
                match front.update(&expiry).await {
                    // Another front end was first, or the lease was renewed meanwhile.
                    Ok(_) | Err(EtcdError::LeaseNotFound) => {}
                    Err(error) => tracing::debug!(%error, lease, "a lease could not be ended"),
                }
            }
        });
        ended.await;
    }

    fn grace(&self) -> Duration {
        (*self.shared.sync_time.lock() * GRACE_SYNCS).clamp(GRACE, LOST_AFTER)
    }

    fn due_leases(&self) -> Vec<(i64, Position)> {
        let now = self.host().clock.now();
        let mut clocks = self.shared.leases.lock();
        self.shared
            .view
            .read_stale(|keyspace| clocks.due(keyspace, now))
    }

    /// Renews this front end's place in the list of members. If that fails, no lease could be
    /// renewed either.
    pub(crate) async fn join(&self) -> bool {
        let shared = &self.shared;
        let update = KeyspaceUpdate::Join {
            lease: shared.member_id.cast_signed(),
            ttl: MEMBER_TTL,
            member: self.member(),
        };
        let clock = self.host().clock.clone();
        let joined = clock.within(self.grace(), self.update(&update)).await;
        // A client may have chosen the same number for a lease.
        let has_joined = matches!(joined, Ok(Ok(_) | Err(EtcdError::LeaseExists)));
        shared.leases.lock().note_write(has_joined, clock.now());
        has_joined
    }

    pub(crate) async fn grant_lease(self, request: LeaseGrantRequest) -> Answer<LeaseResponse> {
        if request.ttl > TTL_MAX {
            return Err(EtcdError::TtlTooLarge);
        }
        self.check_quota().await?;
        let random = &self.host().random;
        let lease = match request.id {
            0 => (random.next() >> 1).max(1).cast_signed(),
            chosen => chosen,
        };
        let ttl = request.ttl.max(TTL_MIN);
        let (revision, _) = self.update(&KeyspaceUpdate::Grant { lease, ttl }).await?;
        Ok(LeaseResponse {
            header: Some(self.header(revision)),
            id: lease,
            ttl,
        })
    }

    pub(crate) async fn revoke_lease(self, request: LeaseRequest) -> Answer<HeaderResponse> {
        let lease = request.id;
        let (revision, _) = self.update(&KeyspaceUpdate::Revoke { lease }).await?;
        Ok(self.done(revision))
    }

    pub(crate) fn keep_leases(self, requests: Messages<LeaseRequest>) -> Messages<LeaseResponse> {
        // Clients renew all their leases here, and each renewal is an append.
        let renewed = requests.map(move |request| {
            let front = self.clone();
            async move { Ok(front.keep_lease(request?).await?) }
        });
        renewed.buffered(UPDATES_MAX).boxed()
    }

    async fn keep_lease(&self, request: LeaseRequest) -> Answer<LeaseResponse> {
        let lease = request.id;
        let (revision, ttl) = match self.update(&KeyspaceUpdate::Renew { lease }).await {
            Ok((revision, UpdateEffect::Lease { ttl })) => (revision, ttl),
            Ok((revision, _)) => (revision, 0),
            // Clients learn from a lifetime of 0 that the lease has ended.
            Err(EtcdError::LeaseNotFound) => (self.read(Keyspace::revision).await?, 0),
            Err(error) => return Err(error),
        };
        Ok(LeaseResponse {
            header: Some(self.header(revision)),
            id: lease,
            ttl,
        })
    }

    pub(crate) async fn show_lease(
        self,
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
        let (revision, lease) = self.read(read).await?;
        let now = self.host().clock.now();
        let clocks = self.shared.leases.lock();
        let ttl = |lease: &Lease| clocks.remaining(id, lease, now);
        Ok(LeaseTimeToLiveResponse {
            header: Some(self.header(revision)),
            id,
            ttl: lease.as_ref().map_or(-1, ttl),
            granted_ttl: lease.as_ref().map_or(0, |lease| lease.ttl),
            keys: lease.map_or(vec![], |lease| lease.keys.into_iter().collect()),
        })
    }

    pub(crate) async fn list_leases(self, _: EmptyRequest) -> Answer<LeaseLeasesResponse> {
        let read = |keyspace: &Keyspace| {
            let leases = keyspace.leases();
            let leases = leases.filter(|(_, lease)| lease.member.is_none());
            let leases = leases.map(|(id, _)| LeaseStatus { id });
            (keyspace.revision(), leases.collect())
        };
        let (revision, leases) = self.read(read).await?;
        Ok(LeaseLeasesResponse {
            header: Some(self.header(revision)),
            leases,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use futures_util::stream::pending;
    use milonga_client::{Log, Options};
    use milonga_host::Clock;
    use milonga_wire::{Request, Role, UnitRequest};
    use miniature::{Cluster, Fault, Gate};

    use super::*;
    use crate::{FrontendInfo, FrontendLimits};

    pub(crate) async fn frontend(cluster: &Cluster) -> Frontend {
        let (host, caller) = cluster.connect(Role::Writer);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        let info = FrontendInfo {
            name: "test".to_owned(),
            client_urls: vec![],
            stale_max: None,
            history_max: None,
            limits: FrontendLimits::default(),
        };
        Frontend::open(&log, "etcd", info).await.unwrap()
    }

    async fn lives(front: &Frontend) -> bool {
        let found = front.read(|keyspace| keyspace.lease(7).is_some());
        found.await.unwrap()
    }

    /// A long lease ends although some writes fail: only the time without one does not count.
    #[tokio::test(start_paused = true)]
    async fn a_failed_write_adds_only_the_time_since_the_last_one() {
        let clock = Clock::simulated(0, 0);
        let began = clock.now();
        let after = |seconds| began.plus(Duration::from_secs(seconds));
        let mut clocks = LeaseClocks::default();
        clocks.renewals.insert(7, (Position(1), began));
        clocks.renewals.insert(8, (Position(2), after(95)));
        clocks.note_write(true, after(90));
        clocks.note_write(false, after(100));
        clocks.note_write(false, after(101));
        clocks.note_write(true, after(110));
        let counted = |id: i64| after(110).since(clocks.renewals[&id].1);
        assert_eq!(counted(7), Duration::from_secs(99));
        assert_eq!(counted(8), Duration::from_secs(9));
    }

    /// Regression: a renewal counted only from the next check of the leases on.
    #[tokio::test(start_paused = true)]
    async fn a_renewed_lease_has_its_whole_lifetime_at_once() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let grant = LeaseGrantRequest { ttl: 10, id: 7 };
        front.clone().grant_lease(grant).await.unwrap();
        front.host().clock.sleep(Duration::from_secs(7)).await;

        front.keep_lease(LeaseRequest { id: 7 }).await.unwrap();

        let asked = LeaseTimeToLiveRequest { id: 7, keys: false };
        assert!(front.show_lease(asked).await.unwrap().ttl >= 9);
    }

    /// A client that renews its leases here has to know that it must go elsewhere.
    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_if_its_client_wants_that_when_the_log_is_lost() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let renewals = || front.clone().keep_leases(pending().boxed());
        let mut guarded = front.clone().while_synced(renewals());
        let clock = front.shared.view.log().host().clock.clone();
        let minute = Duration::from_secs(60);
        assert!(clock.within(minute, guarded.next()).await.is_err());

        cluster.rule(|_, _| Some(Fault::Down));
        let ended = clock.within(minute, guarded.next()).await.unwrap();
        let status = ended.unwrap().unwrap_err();
        assert_eq!(status.message(), "etcdserver: no leader");
        assert!(guarded.next().await.is_none());
        assert!(clock.within(minute, renewals().next()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn leases_are_timed_wherever_their_ids_lie_among_the_known_ones() {
        use milonga_objects::Object;
        let (mut keyspace, mut clocks) = (Keyspace::default(), LeaseClocks::default());
        let began = Clock::real().now();
        let mut due_after = |second, updates: Vec<KeyspaceUpdate>| {
            for update in updates {
                keyspace.apply(Position(second), update).result.unwrap();
            }
            let due = clocks.due(&keyspace, began.plus(Duration::from_secs(second)));
            due.iter().map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let grant = |ids: &[i64]| {
            ids.iter()
                .map(|&lease| KeyspaceUpdate::Grant { lease, ttl: 3 })
                .collect()
        };
        let changes = vec![
            KeyspaceUpdate::Revoke { lease: 2 },
            KeyspaceUpdate::Renew { lease: 4 },
        ];

        assert!(due_after(0, grant(&[2, 4, 6])).is_empty());
        assert!(due_after(1, grant(&[-1, 1, 5, 7])).is_empty());
        assert_eq!(due_after(3, changes), [6]);
        assert_eq!(due_after(4, vec![]), [-1, 1, 5, 6, 7]);
        assert_eq!(due_after(6, vec![]), [-1, 1, 4, 5, 6, 7]);
    }

    /// Regression: the renewals of a stopped client blocked all reads.
    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_no_renewals_blocks_no_other() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let clock = front.host().clock.clone();
        for polls in 1..20 {
            let ended = iter([Ok(LeaseRequest { id: 7 })]).chain(pending());
            let mut renewals = front.clone().keep_leases(ended.boxed());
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
        let clock = front.host().clock.clone();
        let grant = LeaseGrantRequest { ttl: 5, id: 7 };
        front.clone().grant_lease(grant).await.unwrap();

        let slow = clock.clone();
        cluster.rule(move |_, _| {
            let (gate, clock) = (Gate::new(), slow.clone());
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
        let clock = front.shared.view.log().host().clock.clone();
        let grant = LeaseGrantRequest { ttl: 5, id: 7 };
        front.clone().grant_lease(grant).await.unwrap();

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
        assert_eq!(front.read(members).await.unwrap(), 1);
    }
}
