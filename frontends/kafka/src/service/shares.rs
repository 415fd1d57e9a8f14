//! The share partitions that a front end leads, and the sessions of their consumers.

mod acquisition;
pub(crate) mod handle;
mod outcomes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use milonga_host::sync::Mutex;
use milonga_objects::directory::{DirectoryEntry, Folder};
use milonga_objects::{Object, View};
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{ShareName, topic_id};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::consumer_group::PartitionId;
use milonga_store::topics::groups::share::partition::SharePartition;
use milonga_store::topics::names::TopicKey;
use milonga_store::topics::open::{CONCURRENT_PARTITIONS_MAX, open_in_topic};
use milonga_store::topics::partitions::partition::Partition;
use milonga_wire::Position;

use self::handle::ShareHandle;
use crate::service::membership::Membership;
use crate::service::partitions::Partitions;
use crate::state::share::sessions::{OPENING, SessionStep, ShareClient, ShareSessions};

/// The lowest offset that a group has not finished, and the number of such offsets.
pub(crate) type ShareProgress = (u64, u64);
/// The name of a group, and a partition that it reads.
type GroupPartition = (Arc<str>, PartitionId);

pub(crate) struct Shares {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    partitions: Arc<Partitions>,
    sessions: Mutex<ShareSessions>,
    handles: Mutex<BTreeMap<GroupPartition, Arc<ShareHandle>>>,
    /// The led partitions that were reset, and had not been read at the last cleanup. They have no
    /// objects yet.
    unread: Mutex<Vec<ShareName>>,
}

/// Ends the sessions of a connection when it is dropped.
pub(crate) struct ShareConnection<'a> {
    shares: &'a Shares,
    pub(crate) id: u64,
}

impl Drop for ShareConnection<'_> {
    fn drop(&mut self) {
        let clients = self.shares.sessions.lock().disconnect(self.id);
        for client in &clients {
            self.shares.expire_locks(client);
        }
    }
}

impl Shares {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        membership: Arc<Membership>,
        partitions: Arc<Partitions>,
    ) -> Self {
        Self {
            namespace,
            membership,
            partitions,
            sessions: Mutex::default(),
            handles: Mutex::default(),
            unread: Mutex::default(),
        }
    }

    pub(crate) fn connect(&self) -> ShareConnection<'_> {
        let id = self.namespace.log().host().random.next();
        ShareConnection { shares: self, id }
    }

    /// Opens a partition of a group, if this front end's copy of the catalogue makes it the leader.
    pub(crate) async fn open(
        &self,
        group: &str,
        id: PartitionId,
    ) -> Result<Arc<ShareHandle>, KafkaError> {
        let namespace = &self.namespace;
        let name = namespace.read_stale(|it| it.find_share(group, &TopicKey::Id(id.0), id.1))?;
        let period = self.check_leader(&name)?;

        let key = (name.group.clone(), id);
        let known = self.handles.lock().get(&key).cloned();
        if let Some(known) = known.filter(|it| self.is_current(it)) {
            return Ok(known);
        }

        let source = self.partitions.open(&name.topic, name.number).await?;
        let object = name.object(&namespace.name);
        let view = open_in_topic(
            &namespace.catalog,
            &namespace.name,
            (&name.topic, name.created),
            &object,
        );
        let view: View<SharePartition> = view.await.map_err(|_| KafkaError::NotReadable)?;
        view.sync().await?;
        let opened = Arc::new(ShareHandle::new(
            namespace.clone(),
            name,
            period,
            view,
            source,
        ));
        if !self.is_current(&opened) {
            return Err(KafkaError::NotReadable);
        }

        let mut handles = self.handles.lock();
        let known = handles.entry(key).or_insert_with(|| opened.clone());
        if !self.is_current(known) {
            *known = opened;
        }
        Ok(known.clone())
    }

    /// False once the locks of a handle are invalid: other front ends may have served its records.
    fn is_current(&self, handle: &ShareHandle) -> bool {
        self.check_leader(&handle.name) == Ok(handle.period)
            && self.namespace.read_stale(|it| it.has_share(&handle.name))
            && !handle.view.is_removed()
            && !handle.source.view.is_removed()
    }

    /// Like [`ShareSessions::advance`]. A member that begins again at another connection has given
    /// up the old one, whose end may be noticed much later.
    pub(crate) fn advance_session(
        &self,
        client: &ShareClient,
        step: SessionStep,
    ) -> Result<Vec<PartitionId>, KafkaError> {
        let mut sessions = self.sessions.lock();
        if step.epoch == OPENING && step.is_fetch && sessions.is_elsewhere(client, step.connection)
        {
            self.expire_locks(client);
        }
        sessions.advance(client, step)
    }

    /// False once a member's session has ended, or has moved to another connection.
    pub(crate) fn has_session(&self, client: &ShareClient, connection: u64) -> bool {
        self.sessions.lock().is_at(client, connection)
    }

    /// Releases the records of a member whose session has ended.
    pub(crate) async fn release(&self, client: &ShareClient) {
        self.end_expired(self.expire_locks(client)).await;
    }

    /// Closes partitions that have another leader now, and ends deliveries with expired locks.
    pub(crate) async fn maintain(&self) {
        self.handles.lock().retain(|_, it| self.is_current(it));
        self.end_expired(self.list()).await;
    }

    pub(crate) fn list(&self) -> Vec<Arc<ShareHandle>> {
        self.handles.lock().values().cloned().collect()
    }

    /// The progress in a partition, whichever front end leads it; `None` if it has no start yet.
    pub(crate) async fn progress(
        &self,
        name: &ShareName,
    ) -> Result<Option<ShareProgress>, KafkaError> {
        let object = name.object(&self.namespace.name);
        let view = self
            .namespace
            .objects()
            .find::<SharePartition>(&object)
            .await;
        let view = view.map_err(|_| KafkaError::NotReadable)?;
        let source = self.partitions.open(&name.topic, name.number).await?;
        let (start, end) = source.view.read(Partition::bounds).await?;

        let saved = match view {
            Some(view) => {
                view.read(|it| Some((it.start()?, it.lag(start..end))))
                    .await?
            }
            None => None,
        };
        Ok(saved.or(name.origin.offset.zip(name.origin.lag(start..end))))
    }

    /// The lags in the partitions that this front end leads. `bounds` has their first and next
    /// offsets, by the position that created their topic, and number.
    pub(crate) fn lags(
        &self,
        bounds: &BTreeMap<(Position, i32), (u64, u64)>,
    ) -> Vec<(ShareName, u64)> {
        let mut handles = self.handles.lock().clone();
        handles.retain(|_, it| self.is_current(it));
        let mut unread = self.unread.lock().clone();
        unread.retain(|it| {
            !handles.contains_key(&key_of(it)) && self.namespace.read_stale(|all| all.has_share(it))
        });

        let unread = unread.into_iter().filter_map(|name| {
            let (start, end) = *bounds.get(&(name.created, name.number))?;
            let lag = name.origin.lag(start..end)?;
            Some((name, lag))
        });
        let open = handles.values();
        open.filter_map(|it| Some((it.name.clone(), it.lag()?)))
            .chain(unread)
            .collect()
    }

    /// Removes the objects that deleted groups and reset offsets have left behind. Opens the others
    /// that this front end leads, so that a group without members shows its lag, too.
    pub(crate) async fn clean_up(
        &self,
        listed: &BTreeMap<String, DirectoryEntry>,
    ) -> Result<(), KafkaError> {
        let namespace = &self.namespace;
        let folders: BTreeSet<_> = listed
            .values()
            .filter(|it| it.kind == Folder::KIND && it.parent == Some(namespace.catalog.stream()))
            .map(|it| Some(it.stream))
            .collect();
        let mut unused: BTreeSet<_> = listed
            .iter()
            .filter(|(_, it)| it.kind == SharePartition::KIND && folders.contains(&it.parent))
            .map(|(object, _)| object)
            .collect();

        // Read after the listing: a share partition enters the catalogue before its object exists.
        let all: Vec<_> = namespace
            .read(|it| it.shares.partitions().collect())
            .await?;
        let (used, mut unread): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|it| unused.remove(&it.object(&namespace.name)));
        unread.retain(|it| it.origin.offset.is_some() && self.check_leader(it).is_ok());
        *self.unread.lock() = unread;

        for object in unused {
            if self.membership.owns(object) {
                let _ = namespace.objects().remove(object).await;
            }
        }

        let open = |name: ShareName| async move {
            let (group, id) = key_of(&name);
            let _ = self.open(&group, id).await;
        };
        stream::iter(used)
            .for_each_concurrent(CONCURRENT_PARTITIONS_MAX, open)
            .await;
        Ok(())
    }

    /// Lets the locks of a member expire, and returns the partitions of its group.
    fn expire_locks(&self, client: &ShareClient) -> Vec<Arc<ShareHandle>> {
        let mut handles = self.list();
        handles.retain(|it| *it.name.group == client.group);
        for handle in &handles {
            handle.expire_locks(&client.member);
        }
        handles
    }

    async fn end_expired(&self, mut handles: Vec<Arc<ShareHandle>>) {
        handles.retain(|it| it.has_expired_locks() && self.is_current(it));
        let end = |it: Arc<ShareHandle>| async move { it.end_expired().await };
        stream::iter(handles)
            .for_each_concurrent(CONCURRENT_PARTITIONS_MAX, end)
            .await;
    }

    /// Returns the present period between outages, if this front end leads the partition.
    fn check_leader(&self, name: &ShareName) -> Result<u64, KafkaError> {
        self.membership
            .online_period()
            .filter(|_| self.membership.leads(&name.topic, name.number))
            .ok_or(KafkaError::NotReadable)
    }
}

fn key_of(name: &ShareName) -> GroupPartition {
    let id = (topic_id(&name.topic, name.created), name.number);
    (name.group.clone(), id)
}
