//! Waiting for changes of some keys, for streams of watches, locks and elections.
//!
//! One task compares the changed keys with what each waiter wants. Waking thousands of waiters at
//! each revision would take longer than the write.
//!
//! - ETCD-12 None of a waiter's keys has changed up to [`KeyWaiter::unchanged_upto`].

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};

use milonga_host::sync::Mutex;
use milonga_objects::View;
use milonga_store::keys::keyspace::{HistoryCursor, Keyspace, SortedKeys};
use tokio::sync::Notify;

/// Changes from which on all waiters are woken, to examine them in steps.
const COMPARED_MAX: usize = 64 << 10;

/// One wait for a change.
pub(super) struct KeyWaiter {
    is_wanted: Box<dyn Fn(&SortedKeys) -> bool + Send + Sync>,
    unchanged: AtomicI64,
    woken: Notify,
}

impl KeyWaiter {
    /// Waits until a wanted key may have changed.
    pub(super) async fn changed(&self) {
        self.woken.notified().await;
    }

    /// The revision up to which no wanted key has changed (ETCD-12).
    pub(super) fn unchanged_upto(&self) -> i64 {
        self.unchanged.load(Ordering::Relaxed)
    }
}

/// All waiters of a front end.
#[derive(Default)]
pub(super) struct KeyWaiters(Vec<Weak<KeyWaiter>>);

impl KeyWaiters {
    /// Adds a waiter for wanted changes after `revision`. It is woken at once if the keyspace is
    /// newer.
    pub(super) fn add(
        &mut self,
        keyspace: &Keyspace,
        revision: i64,
        is_wanted: impl Fn(&SortedKeys) -> bool + Send + Sync + 'static,
    ) -> Arc<KeyWaiter> {
        let waiter = Arc::new(KeyWaiter {
            is_wanted: Box::new(is_wanted),
            unchanged: AtomicI64::new(revision),
            woken: Notify::new(),
        });
        if keyspace.revision() > revision {
            waiter.woken.notify_one();
            return waiter;
        }

        // Without writes, nothing else removes those that have stopped waiting.
        if self.0.len() == self.0.capacity() {
            self.0.retain(|waiter| waiter.strong_count() > 0);
            self.0.reserve(self.0.len());
        }
        self.0.push(Arc::downgrade(&waiter));
        waiter
    }

    /// Wakes and removes the waiters whose keys have changed. The others move on to the newest
    /// revision.
    fn wake(&mut self, keyspace: &Keyspace) {
        let waiters = self.0.iter().filter_map(Weak::upgrade);
        let Some(unchanged) = waiters.map(|waiter| waiter.unchanged_upto()).min() else {
            return;
        };

        let changed = keyspace.keys_changed(HistoryCursor::at(unchanged + 1), COMPARED_MAX);
        let is_known = unchanged + 1 >= keyspace.watchable_from() && changed.len() < COMPARED_MAX;
        self.0.retain(|waiter| {
            let Some(waiter) = waiter.upgrade() else {
                return false;
            };
            let is_woken = !is_known || (waiter.is_wanted)(&changed);
            if is_woken {
                waiter.woken.notify_one();
            } else {
                waiter
                    .unchanged
                    .store(keyspace.revision(), Ordering::Relaxed);
            }
            !is_woken
        });
    }
}

/// Wakes waiters whenever the local copy of the keyspace has a new revision.
pub(super) async fn wake_waiters(view: View<Keyspace>, waiters: Arc<Mutex<KeyWaiters>>) {
    loop {
        let seen = {
            let mut waiters = waiters.lock();
            view.read_stale(|keyspace| {
                waiters.wake(keyspace);
                keyspace.revision()
            })
        };
        view.wait_local(|keyspace| keyspace.revision() != seen)
            .await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use milonga_store::keys::keyspace::KeyRange;
    use miniature::Cluster;

    use super::*;
    use crate::Frontend;
    use crate::protocol::PutRequest;
    use crate::service::access::Access::Full;
    use crate::service::kv::revision_of;
    use crate::service::testing::frontend;

    async fn put(front: &Frontend, key: &'static str) -> i64 {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        revision_of(front.keys.clone().put(Full, put).await.unwrap().header)
    }

    fn waiter(front: &Frontend, revision: i64) -> Arc<KeyWaiter> {
        let range = KeyRange::new(&"b".into(), &"d".into());
        let is_wanted = move |keys: &SortedKeys| keys.overlaps(&range);
        front.replica.subscribe().wait_after(revision, is_wanted)
    }

    async fn is_woken(front: &Frontend, waiter: &KeyWaiter) -> bool {
        let clock = &front.replica.host().clock;
        clock
            .within(Duration::from_secs(1), waiter.changed())
            .await
            .is_ok()
    }

    /// ETCD-12. Regression: 3,000 quiet streams made each put four times slower.
    #[tokio::test(start_paused = true)]
    async fn a_waiter_sleeps_through_changes_of_other_keys() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let waiter = waiter(&front, 1);

        let (_, last) = (put(&front, "a").await, put(&front, "d").await);
        assert!(!is_woken(&front, &waiter).await);
        assert_eq!(waiter.unchanged_upto(), last);

        tokio::join!(put(&front, "e"), put(&front, "a"), put(&front, "c"));
        assert!(is_woken(&front, &waiter).await);
        put(&front, "a").await;
        assert!(!is_woken(&front, &waiter).await);
        assert!(waiter.unchanged_upto() < last + 3);
    }

    /// ETCD-12.
    #[tokio::test(start_paused = true)]
    async fn a_waiter_that_starts_behind_is_woken_at_once() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        put(&front, "b").await;
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(1))
            .await;

        let waiter = waiter(&front, 1);

        assert!(is_woken(&front, &waiter).await);
        assert_eq!(waiter.unchanged_upto(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_that_have_ended_are_forgotten_without_a_write() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        for _ in 0..1_000 {
            waiter(&front, 1);
        }
        assert!(front.replica.waiters.lock().0.len() < 10);
    }
}
