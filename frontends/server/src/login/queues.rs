//! The queues of login attempts: one for each address, and one for each name at an address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::Moment;
use ring::digest::{SHA256, digest};

/// Most queues that are in use or paused. An attempt that needs one more is refused.
const QUEUES_MAX: usize = 200_000;
/// Time between two searches for idle queues.
const SWEEP_PAUSE: Duration = Duration::from_millis(200);

/// A queue, with the time before which its next attempt must not begin.
pub(super) type AttemptQueue = Arc<tokio::sync::Mutex<Moment>>;

#[derive(Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct QueueKey {
    network: IpAddr,
    /// A digest, since clients choose the length of the name.
    name: Option<Vec<u8>>,
}

impl QueueKey {
    pub(super) fn new(address: IpAddr, name: Option<&str>) -> Self {
        // One machine may have all addresses of an IPv6 network.
        let network = match address.to_canonical() {
            IpAddr::V4(address) => address.into(),
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << 64)).into()),
        };
        let name = name.map(|it| digest(&SHA256, it.as_bytes()).as_ref().to_vec());
        Self { network, name }
    }
}

#[derive(Default)]
pub(super) struct AttemptQueues {
    queues: BTreeMap<QueueKey, AttemptQueue>,
    swept: Option<Moment>,
}

impl AttemptQueues {
    /// Finds or adds a queue. It is kept while an attempt has it, and until its pause is over.
    /// Returns `None` if there is no room for it.
    pub(super) fn open(&mut self, key: QueueKey, now: Moment) -> Option<AttemptQueue> {
        if self.swept.is_none_or(|it| now.since(it) >= SWEEP_PAUSE) {
            self.swept = Some(now);
            self.queues
                .retain(|_, it| Arc::strong_count(it) > 1 || !is_free(it, now));
        }

        if self.queues.len() >= QUEUES_MAX && !self.queues.contains_key(&key) {
            return None;
        }
        Some(
            self.queues
                .entry(key)
                .or_insert_with(|| Arc::new(now.into()))
                .clone(),
        )
    }
}

/// True if an attempt would get its turn at once.
pub(super) fn is_free(queue: &AttemptQueue, now: Moment) -> bool {
    queue.try_lock().is_ok_and(|next_at| *next_at <= now)
}
