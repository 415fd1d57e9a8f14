//! Locks and elections: each waits until no older key with its prefix is left.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{KeyRange, Keyspace};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::access::{Access, Admission};
use super::kv::{Keys, revision_of};
use super::leases::Leases;
use super::replica::{Answer, Replica};
use super::streams::{Messages, answer_from};
use crate::protocol::error::GrpcError;
use crate::protocol::{
    CampaignRequest, CampaignResponse, Compare, CompareTarget, DeleteRangeRequest, HeaderResponse,
    KeyValue, LeaderKey, LeaderRequest, LeaderResponse, LeaseGrantRequest, LockRequest,
    LockResponse, Operand, Operation, OperationResult, ProclaimRequest, PutRequest, RangeRequest,
    RequestOp, ResignRequest, TxnRequest, UnlockRequest,
};
use crate::state::rules::{Requirement, queue_entry, queued_key};

/// Lifetime, in seconds, of the lease of a caller who names none. Nothing renews it.
const TTL: i64 = 60;

/// Tries to take a key out of its queue while the keys before it come and go.
const LEAVING_TRIES: usize = 8;

/// A key's place in a queue: the revision that created it, and the key.
type QueuePlace = (i64, Bytes);

/// A key in the queue of a lock. It is deleted if the call is cancelled before its turn.
struct QueuedKey {
    locks: Arc<Locks>,
    admission: Admission,
    needed: Requirement,
    queue: KeyRange,
    place: QueuePlace,
    lease: i64,
    /// The revision at which this caller wrote the key. Another call with the same lease writes it
    /// again, and then has it.
    written: i64,
    is_kept: bool,
}

impl QueuedKey {
    /// The error for a caller whose key was removed while it waited. A call that timed out at
    /// another front end may write the key after this one, and then take it out of the queue.
    fn explain_removal(&self, keyspace: &Keyspace) -> EtcdError {
        let own = KeyValue {
            key: self.place.1.clone(),
            create_revision: self.place.0,
            mod_revision: self.written,
            ..KeyValue::default()
        };
        if keyspace.lease(self.lease).is_some() && keyspace.next_value(&own).is_some() {
            let why = "etcdserver: another call with this lease left the queue; repeat the request";
            return EtcdError::Unavailable(why.to_owned());
        }
        EtcdError::SessionExpired
    }
}

impl Drop for QueuedKey {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let locks = Arc::clone(&self.locks);
        let queue = self.queue.clone();
        let place = self.place.clone();
        let written = self.written;
        self.locks.replica.host().tasks.spawn(async move {
            if let Err(error) = locks.leave(&queue, place, written).await {
                tracing::debug!(%error, "a key stays queued until its lease ends");
            }
        });
    }
}

/// Serves etcd's `Lock` and `Election`.
pub(super) struct Locks {
    replica: Arc<Replica>,
    keys: Arc<Keys>,
    leases: Arc<Leases>,
    /// Ends all waits before a shutdown.
    stopping: CancellationToken,
}

impl Locks {
    pub(super) fn new(
        replica: &Arc<Replica>,
        keys: &Arc<Keys>,
        leases: &Arc<Leases>,
        stopping: &CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            keys: Arc::clone(keys),
            leases: Arc::clone(leases),
            stopping: stopping.clone(),
        })
    }

    pub(super) async fn lock(
        self: Arc<Self>,
        access: Access,
        request: LockRequest,
    ) -> Answer<LockResponse> {
        let queued = self
            .enter(access, &request.name, request.lease, None)
            .await?;
        let (key, revision) = self.await_turn(queued).await?;
        Ok(LockResponse {
            header: Some(self.replica.header(revision)),
            key,
        })
    }

    pub(super) async fn unlock(
        self: Arc<Self>,
        access: Access,
        request: UnlockRequest,
    ) -> Answer<HeaderResponse> {
        let header = self
            .keys
            .clone()
            .delete_range(access, delete(&request.key))
            .await?
            .header;
        Ok(HeaderResponse { header })
    }

    pub(super) async fn campaign(
        self: Arc<Self>,
        access: Access,
        request: CampaignRequest,
    ) -> Answer<CampaignResponse> {
        let queued = self
            .enter(access, &request.name, request.lease, Some(request.value))
            .await?;
        let rev = queued.place.0;
        let lease = queued.lease;
        let (key, revision) = self.await_turn(queued).await?;
        let leader = LeaderKey {
            name: request.name,
            key,
            rev,
            lease,
        };
        Ok(CampaignResponse {
            header: Some(self.replica.header(revision)),
            leader: Some(leader),
        })
    }

    pub(super) async fn proclaim(
        self: Arc<Self>,
        access: Access,
        request: ProclaimRequest,
    ) -> Answer<HeaderResponse> {
        let leader = request.leader.ok_or(EtcdError::MissingLeaderKey)?;
        let put = Operation::Put(PutRequest {
            key: leader.key.clone(),
            value: request.value,
            ignore_lease: true,
            ..PutRequest::default()
        });

        let put = self
            .keys
            .change_if(access, vec![leader.holds()], put)
            .await?;
        if !put.succeeded {
            return Err(EtcdError::NotLeader);
        }
        Ok(self.replica.done(revision_of(put.header)))
    }

    pub(super) async fn resign(
        self: Arc<Self>,
        access: Access,
        request: ResignRequest,
    ) -> Answer<HeaderResponse> {
        let leader = request.leader.ok_or(EtcdError::MissingLeaderKey)?;
        let delete = Operation::DeleteRange(delete(&leader.key));
        let deleted = self
            .keys
            .change_if(access, vec![leader.holds()], delete)
            .await?;
        Ok(self.replica.done(revision_of(deleted.header)))
    }

    pub(super) async fn leader(
        self: Arc<Self>,
        _: Access,
        request: LeaderRequest,
    ) -> Answer<LeaderResponse> {
        let prefix = queue_of(&request.name);
        let read = |keyspace: &Keyspace| (keyspace.revision(), oldest(keyspace, &prefix));
        let (revision, kv) = self.replica.read(read).await?;
        Ok(LeaderResponse {
            header: Some(self.replica.header(revision)),
            kv: Some(kv.ok_or(EtcdError::NoLeader)?),
        })
    }

    /// The leader, and each value that it proclaims; then the same for the leader after that.
    pub(super) fn observe(
        self: Arc<Self>,
        _: Access,
        mut requests: Messages<LeaderRequest>,
    ) -> Messages<LeaderResponse> {
        let replica = Arc::clone(&self.replica);
        answer_from(self.replica.host(), 1, |out| async move {
            let Some(request) = requests.next().await else {
                return Ok(());
            };
            let prefix = queue_of(&request?.name);
            // This copy may be old, and show a leader that has resigned.
            replica.read(|_| ()).await.map_err(GrpcError::into_status)?;

            let subscription = replica.subscribe();
            let mut shown = None::<KeyValue>;
            while !out.is_closed() {
                let read = |keyspace: &Keyspace| {
                    let proclaimed = shown.as_ref().and_then(|kv| keyspace.next_value(kv));
                    let leads =
                        |kv: &&KeyValue| keyspace.created(&kv.key) == Some(kv.create_revision);
                    let known = proclaimed.or_else(|| shown.as_ref().filter(leads).cloned());
                    let leader = known.or_else(|| oldest(keyspace, &prefix));
                    (keyspace.revision(), leader)
                };
                replica
                    .check_whole()
                    .await
                    .map_err(GrpcError::into_status)?;
                let (revision, leader) = replica.view().read_stale(read);

                if leader.is_some() && leader != shown {
                    shown.clone_from(&leader);
                    let header = Some(replica.header(revision));
                    let _ = out.send(Ok(LeaderResponse { header, kv: leader })).await;
                    continue;
                }

                let queue = keys_with(&prefix);
                let waiter = subscription.wait_after(revision, move |keys| keys.overlaps(&queue));
                tokio::select! {
                    biased;
                    () = out.closed() => {}
                    () = waiter.changed() => {}
                }
            }
            Ok(())
        })
    }

    /// Writes the caller's key in the queue `name`. One that was there keeps its place, and without
    /// `value` its value.
    async fn enter(
        self: &Arc<Self>,
        access: Access,
        name: &Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Answer<QueuedKey> {
        if name.is_empty() {
            return Err(EtcdError::EmptyKey);
        }

        let locks = Arc::clone(self);
        let name = name.clone();
        let (reply, queued) = oneshot::channel();
        // A task finishes the write even if the call is cancelled, and then deletes the key.
        self.replica.host().tasks.spawn(async move {
            // After a pause of this process, cancellations are read together with their requests.
            if !reply.is_closed() {
                let _ = reply.send(locks.write_queued(access, &name, lease, value).await);
            }
        });
        queued.await.unwrap_or(Err(EtcdError::TimedOut))
    }

    async fn write_queued(
        self: &Arc<Self>,
        access: Access,
        name: &Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Answer<QueuedKey> {
        let needed = queue_entry(name, lease);
        let admission = access.admit(&needed).await?;

        let lease = if lease == 0 {
            let request = LeaseGrantRequest { ttl: TTL, id: 0 };
            self.leases
                .clone()
                .grant_lease(access.clone(), request)
                .await?
                .id
        } else {
            lease
        };

        let key = queued_key(name, lease);
        let put = |ignore_value| {
            let request = Some(Operation::Put(PutRequest {
                key: key.clone(),
                value: value.clone().unwrap_or_default(),
                lease,
                prev_kv: true,
                ignore_value,
                ..PutRequest::default()
            }));
            vec![RequestOp { request }]
        };
        let mut request = TxnRequest {
            success: put(false),
            ..TxnRequest::default()
        };
        if value.is_none() {
            (request.compare, request.failure) = (vec![created_at(key.clone(), 0)], put(true));
        }

        let mut done = self.keys.clone().txn(access, request).await?;
        let written = revision_of(done.header);
        let before = match done.responses.pop().and_then(|it| it.response) {
            Some(OperationResult::Put(put)) => put.prev_kv,
            Some(_) | None => None,
        };

        Ok(QueuedKey {
            locks: Arc::clone(self),
            admission,
            needed,
            queue: keys_with(&queue_of(name)),
            place: (before.map_or(written, |before| before.create_revision), key),
            lease,
            written,
            is_kept: false,
        })
    }

    /// Deletes a key that was last written at `written`. If an earlier call created it, that one
    /// may have been granted the lock: then it is deleted only while another key is before it.
    async fn leave(&self, queue: &KeyRange, own: QueuePlace, written: i64) -> Answer<()> {
        for _ in 0..LEAVING_TRIES {
            let mut conditions = vec![Compare {
                target: CompareTarget::Mod as i32,
                key: own.1.clone(),
                operand: Some(Operand::ModRevision(written)),
                ..Compare::default()
            }];
            let is_repeated = own.0 < written;
            if is_repeated {
                let before = self
                    .replica
                    .read(|keyspace| place_before(keyspace, queue, &own));
                let Some((created, key)) = before.await? else {
                    break;
                };
                conditions.push(created_at(key, created));
            }

            let delete = Operation::DeleteRange(delete(&own.1));
            if self
                .keys
                .change_if(Access::Full, conditions, delete)
                .await?
                .succeeded
                || !is_repeated
            {
                break;
            }
        }
        Ok(())
    }

    /// Waits until `queued` is the oldest key of its queue.
    async fn await_turn(&self, mut queued: QueuedKey) -> Result<(Bytes, i64), EtcdError> {
        let queue = queued.queue.clone();
        let subscription = self.replica.subscribe();
        let own = queued.place.clone();
        let read = |keyspace: &Keyspace| {
            let before = place_before(keyspace, &queue, &own);
            (keyspace.revision(), exists(keyspace, &own), before)
        };

        let view = self.replica.view();
        let mut revoked = pin!(
            queued
                .admission
                .clone()
                .until_revoked(queued.needed.clone())
        );

        loop {
            let (revision, is_queued, before) = self.replica.read(read).await?;
            queued.admission.confirm(&queued.needed).await?;
            if !is_queued {
                return Err(view.read_stale(|keyspace| queued.explain_removal(keyspace)));
            }
            let Some(before) = before else {
                queued.is_kept = true;
                return Ok((own.1, revision));
            };

            // If each waiter searched the queue at each of its changes, a long one would slow all
            // writes.
            let waits = |keyspace: &Keyspace| {
                (exists(keyspace, &own) && exists(keyspace, &before)).then(|| keyspace.revision())
            };
            while let Some(revision) = view.read_stale(waits) {
                let both = [&own.1, &before.1].map(|key| KeyRange::new(key, &Bytes::new()));
                let waiter = subscription.wait_after(revision, move |keys| {
                    both.iter().any(|it| keys.overlaps(it))
                });
                let changed = self.stopping.run_until_cancelled(waiter.changed());
                tokio::select! {
                    biased;
                    error = self.replica.handed_over() => return Err(error),
                    error = &mut revoked => return Err(error),
                    changed = changed => changed.ok_or(EtcdError::Stopping)?,
                }
            }
        }
    }
}

impl LeaderKey {
    /// The condition that this is still the leader's key.
    fn holds(&self) -> Compare {
        created_at(self.key.clone(), self.rev)
    }
}

fn created_at(key: Bytes, create_revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Create as i32,
        key,
        operand: Some(Operand::CreateRevision(create_revision)),
        ..Compare::default()
    }
}

fn exists(keyspace: &Keyspace, (created, key): &QueuePlace) -> bool {
    keyspace.created(key) == Some(*created)
}

fn place_before(keyspace: &Keyspace, queue: &KeyRange, own: &QueuePlace) -> Option<QueuePlace> {
    let all = keyspace.by_creation(queue);
    all.filter(|other| other < own).max()
}

fn delete(key: &Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    }
}

fn queue_of(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// The keys with `prefix`, which ends with a slash.
fn keys_with(prefix: &Bytes) -> KeyRange {
    // The byte after a slash.
    let end = [&prefix[..prefix.len() - 1], b"0"].concat();
    KeyRange::new(prefix, &end.into())
}

/// The key with `prefix` that was created first.
fn oldest(keyspace: &Keyspace, prefix: &Bytes) -> Option<KeyValue> {
    let (_, key) = keyspace.by_creation(&keys_with(prefix)).min()?;
    let request = RangeRequest {
        key,
        ..RangeRequest::default()
    };
    keyspace.range(&request).ok()?.kvs.pop()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use milonga_wire::{Request, UnitRequest};
    use miniature::{Cluster, Fault, Gate};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::protocol::LeaseRequest;
    use crate::service::access::Access::Full;
    use crate::service::testing::frontend;

    /// Regression: a front end that resumed took locks again that their callers had released
    /// elsewhere.
    #[tokio::test(start_paused = true)]
    async fn a_call_that_is_cancelled_as_it_arrives_writes_nothing() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let request = LockRequest {
            name: "mutex".into(),
            lease: 0,
        };

        assert!(
            front
                .locks
                .clone()
                .lock(Full, request)
                .now_or_never()
                .is_none()
        );

        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(5))
            .await;
        assert_eq!(front.replica.read(Keyspace::revision).await.unwrap(), 1);
    }

    /// Its lease may live on, and the key would hold up all waiters behind it.
    #[tokio::test(start_paused = true)]
    async fn a_caller_who_goes_while_its_key_is_written_leaves_none() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let clock = front.replica.view().log().host().clock.clone();
        let lease = LeaseGrantRequest { ttl: 60, id: 7 };
        front.leases.clone().grant_lease(Full, lease).await.unwrap();
        let held = Gate::new();
        let hold = held.clone();
        cluster.rule(move |_, request| {
            let is_write = matches!(request, Request::Unit(UnitRequest::Write { .. }));
            is_write.then(|| Fault::Hold(hold.clone()))
        });
        let name = Bytes::from_static(b"mutex");
        let request = LockRequest {
            name: name.clone(),
            lease: 7,
        };
        let lock = tokio::spawn(front.locks.clone().lock(Full, request));
        held.arrived().await;
        lock.abort();
        held.open();
        clock.sleep(Duration::from_secs(5)).await;
        let read = |keyspace: &Keyspace| (keyspace.revision(), oldest(keyspace, &queue_of(&name)));
        assert_eq!(front.replica.read(read).await.unwrap(), (3, None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_is_sent_away_before_a_shutdown() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let name = Bytes::from("mutex");
        let lease = 0;
        let request = LockRequest { name, lease };
        front
            .locks
            .clone()
            .lock(Full, request.clone())
            .await
            .unwrap();
        let waiter = tokio::spawn(front.locks.clone().lock(Full, request));
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(1))
            .await;

        front.end_waiting_calls();

        assert_eq!(waiter.await.unwrap().unwrap_err(), EtcdError::Stopping);
    }

    /// Regression: it erased the value, unlike etcd.
    #[tokio::test(start_paused = true)]
    async fn a_repeated_lock_keeps_the_value_of_its_key() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let name = Bytes::from("mutex");
        let lease = 7;
        let grant = LeaseGrantRequest { ttl: 60, id: lease };
        front.leases.clone().grant_lease(Full, grant).await.unwrap();
        let lock = || {
            front.locks.clone().lock(
                Full,
                LockRequest {
                    name: name.clone(),
                    lease,
                },
            )
        };
        let put = PutRequest {
            key: lock().await.unwrap().key,
            value: "owner".into(),
            lease,
            ..PutRequest::default()
        };
        front.keys.clone().put(Full, put).await.unwrap();

        lock().await.unwrap();

        let holder = front
            .replica
            .read(|keyspace| oldest(keyspace, &queue_of(&name)));
        assert_eq!(holder.await.unwrap().unwrap().value, "owner");
    }

    #[tokio::test(start_paused = true)]
    async fn observers_see_each_value_of_the_leader() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let name = Bytes::from_static(b"election");
        let asked = LeaderRequest { name: name.clone() };
        let asked = futures_util::stream::iter([Ok(asked)]).boxed();
        let mut observed = front.locks.clone().observe(Full, asked);
        let request = CampaignRequest {
            name,
            lease: 0,
            value: "a".into(),
        };
        let won = front.locks.clone().campaign(Full, request).await.unwrap();
        let mut seen = async || observed.next().await.unwrap().unwrap().kv.unwrap().value;
        assert_eq!(seen().await, "a");
        // The observer is slower than the leader.
        let values = ["b", "c", "d", "e", "f"];
        for value in values {
            let leader = won.leader.clone();
            let value = value.into();
            let proclaimed = front
                .locks
                .clone()
                .proclaim(Full, ProclaimRequest { leader, value });
            proclaimed.await.unwrap();
        }
        for value in values {
            assert_eq!(seen().await, value);
        }
    }

    /// Regression: the holder lost the lock, and did not know.
    #[tokio::test(start_paused = true)]
    async fn a_repeated_call_that_is_given_up_takes_out_a_waiter_but_no_holder() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let name = Bytes::from_static(b"mutex");
        for lease in [1, 2] {
            let grant = LeaseGrantRequest { ttl: 60, id: lease };
            front.leases.clone().grant_lease(Full, grant).await.unwrap();
            let mut first = front.locks.enter(Full, &name, lease, None).await.unwrap();
            first.is_kept = true;
        }

        for lease in [1, 2] {
            drop(front.locks.enter(Full, &name, lease, None).await.unwrap());
            front
                .replica
                .host()
                .clock
                .sleep(Duration::from_secs(1))
                .await;
        }

        let left = |keyspace: &Keyspace| [b"mutex/1", b"mutex/2"].map(|key| keyspace.created(key));
        assert_eq!(front.replica.read(left).await.unwrap(), [Some(2), None]);
    }

    /// Regression: a client that repeated its call was told that its session had expired.
    #[tokio::test(start_paused = true)]
    async fn a_waiter_that_a_late_call_takes_out_may_try_again() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let name = Bytes::from_static(b"mutex");
        let _holder = front.locks.enter(Full, &name, 0, None).await.unwrap();
        let grant = LeaseGrantRequest { ttl: 60, id: 7 };
        front.leases.clone().grant_lease(Full, grant).await.unwrap();

        let waiter = front.locks.enter(Full, &name, 7, None).await.unwrap();
        drop(front.locks.enter(Full, &name, 7, None).await.unwrap());
        let overtaken = front.locks.await_turn(waiter).await.unwrap_err();
        let waiter = front.locks.enter(Full, &name, 7, None).await.unwrap();
        front
            .keys
            .clone()
            .delete_range(Full, delete(&waiter.place.1))
            .await
            .unwrap();
        let deleted = front.locks.await_turn(waiter).await.unwrap_err();

        assert_eq!(overtaken.code(), tonic::Code::Unavailable);
        assert_eq!(deleted, EtcdError::SessionExpired, "as in etcd");
    }

    /// A waiter whose predecessor gives up waits for the one before.
    #[tokio::test(start_paused = true)]
    async fn a_lock_goes_to_the_oldest_waiter_that_is_left() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let pause = || front.replica.host().clock.sleep(Duration::from_secs(1));
        let mut calls = vec![];
        for lease in [4, 3, 2, 1] {
            let grant = LeaseGrantRequest { ttl: 60, id: lease };
            front.leases.clone().grant_lease(Full, grant).await.unwrap();
            let name = "mutex".into();
            calls.push(tokio::spawn(
                front.locks.clone().lock(Full, LockRequest { name, lease }),
            ));
            pause().await;
        }

        for (id, expected) in [
            (3, [true, true, false, false]),
            (4, [true, true, true, false]),
        ] {
            front
                .leases
                .clone()
                .revoke_lease(Full, LeaseRequest { id })
                .await
                .unwrap();
            pause().await;
            let ended: Vec<_> = calls.iter().map(JoinHandle::is_finished).collect();
            assert_eq!(ended, expected);
        }

        assert_eq!(calls.remove(2).await.unwrap().unwrap().key, "mutex/2");
        let expired = calls.remove(1).await.unwrap();
        assert_eq!(expired.unwrap_err(), EtcdError::SessionExpired);
    }
}
