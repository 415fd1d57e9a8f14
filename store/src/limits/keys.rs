//! Measures the keys and the leases of users.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Moment};
use milonga_objects::limits::{Account, DiskRoom, Meter, Room};
use milonga_objects::users::{Operation, Resource, ResourceKind};
use milonga_objects::{Objects, OpenError, View};

use crate::keys::keyspace::Keyspace;
use crate::settings::{Configurable, StoreSetting};

/// Keys that are counted between two requests, in about a millisecond.
const STEP_KEYS: usize = 2 << 10;
/// Time within which a requested lease exists, or never will.
const GRANT_MAX: Duration = Duration::from_secs(60);

/// A keyspace that is opened at its first use.
#[derive(Clone)]
pub(super) struct KeyspaceView {
    objects: Objects,
    name: Arc<str>,
    opened: Arc<Mutex<Option<View<Keyspace>>>>,
}

impl KeyspaceView {
    pub(super) fn new(objects: &Objects, name: &str) -> Self {
        Self {
            objects: objects.clone(),
            name: name.into(),
            opened: Arc::default(),
        }
    }

    /// Reads the keyspace, or an empty one if there is none.
    async fn read<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Result<T, OpenError> {
        match self.open().await? {
            Some(view) => Ok(view.read(read).await?),
            None => Ok(read(&Keyspace::default())),
        }
    }

    async fn open(&self) -> Result<Option<View<Keyspace>>, OpenError> {
        let known = self.opened.lock().clone();
        if let Some(view) = known.filter(|it| !it.is_removed()) {
            return Ok(Some(view));
        }

        let found = self.objects.find(&self.name).await?;
        self.opened.lock().clone_from(&found);
        Ok(found)
    }
}

pub(super) struct KeyBytesMeter {
    pub(super) keyspace: KeyspaceView,
}

impl Meter for KeyBytesMeter {
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async {
            let disks = DiskRoom::measure(self.keyspace.objects.log()).await?;
            let within_quota = |keyspace: &Keyspace| {
                let quota = keyspace.quota(keyspace.settings().chosen(StoreSetting::QuotaBytes));
                Room::within(quota, keyspace.bytes_in_use())
            };
            let room = self.keyspace.read(within_quota).await?;

            Ok(Room {
                free: room.free.min(disks.essential.free),
                ..room
            })
        })
    }

    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        Box::pin(async move {
            let Some(view) = self.keyspace.open().await? else {
                return Ok(0);
            };
            view.sync().await?;

            let is_own = |key: &[u8]| {
                let key = Resource::Named(ResourceKind::Key, key);
                account.allows_in(&self.keyspace.name, Operation::Write, key)
            };
            let (mut bytes, mut next) = (0, Some(bytes::Bytes::new()));
            while let Some(start) = next {
                let step = view.read_local(|it| it.count_bytes(&start, STEP_KEYS, is_own))?;
                bytes += step.0;
                next = step.1;
                tokio::task::yield_now().await;
            }
            Ok(bytes)
        })
    }
}

/// The leases of each user, with the times of their requests. They have no names that a grant could
/// cover, so a front end remembers the users of those that it has granted, until it stops.
pub(super) type LeaseHolders = Arc<Mutex<BTreeMap<Arc<str>, BTreeMap<i64, Moment>>>>;

pub(super) struct LeaseMeter {
    pub(super) keyspace: KeyspaceView,
    pub(super) holders: LeaseHolders,
}

impl Meter for LeaseMeter {
    /// It also forgets the leases that have ended.
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>> {
        Box::pin(async {
            let disks = DiskRoom::measure(self.keyspace.objects.log()).await?;
            let now = self.keyspace.objects.log().host().clock.now();
            let count = |keyspace: &Keyspace| {
                self.holders.lock().retain(|_, leases| {
                    leases.retain(|id, at| {
                        keyspace.lease(*id).is_some() || now.since(*at) < GRANT_MAX
                    });
                    !leases.is_empty()
                });
                keyspace.lease_room(disks.table_bytes())
            };
            self.keyspace.read(count).await
        })
    }

    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>> {
        Box::pin(self.keyspace.read(|keyspace| {
            let holders = self.holders.lock();
            let own = holders.get(account.name()).into_iter().flatten();
            own.filter(|(id, _)| keyspace.lease(**id).is_some()).count() as u64
        }))
    }
}
