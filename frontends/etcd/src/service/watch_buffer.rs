//! The buffer for the unsent events of a port's watches.
//!
//! - ETCD-22 The watches of a port share one buffer. A stream reads further events only while its
//!   unsent bytes are within an allowance that shrinks as the buffer fills. Later it gets the rest
//!   from the history.
//!
//! The HTTP library alone would take 400 KB from each stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::stream::{Stream, StreamExt, poll_fn};
use futures_util::task::AtomicWaker;
use http_body::Frame;
use milonga_host::sync::Mutex;
use milonga_host::{MemoryPool, PoolShare};

use crate::state::events::EventCache;
use crate::state::watchers::RESPONSE_BYTES;

/// The allowance of a stream is this share of the free buffer, and at least so many bytes.
const ALLOWANCE_DIVISOR: usize = 16;
pub(super) const ALLOWANCE_MIN: usize = 16 << 10;

/// The unsent bytes of all watches of a port (ETCD-22). Clones share it.
#[derive(Clone)]
pub(super) struct WatchBuffer {
    unsent: Arc<MemoryPool>,
    /// Locked within the lock of the objects.
    pub(super) events: Arc<Mutex<EventCache>>,
}

impl Default for WatchBuffer {
    fn default() -> Self {
        let bytes_max = RESPONSE_BYTES * ALLOWANCE_DIVISOR;
        Self {
            unsent: Arc::new(MemoryPool::new(bytes_max as u64)),
            events: Arc::default(),
        }
    }
}

impl WatchBuffer {
    /// Counts `bytes` of events that wait for their frames, unless any stream may have so many.
    pub(super) fn count(&self, bytes: usize) -> Option<PoolShare> {
        (bytes > 2 * ALLOWANCE_MIN).then(|| self.unsent.take(bytes as u64))
    }

    /// The bytes that one stream may have unsent now, and that it reads at a time.
    pub(super) fn allowance(&self) -> usize {
        (self.unsent.free() as usize / ALLOWANCE_DIVISOR).max(ALLOWANCE_MIN)
    }

    /// Takes the next of `frames` only while the earlier ones that still exist are few enough.
    pub(super) fn pace(
        self,
        mut frames: impl Stream<Item = Frame<Bytes>> + Unpin,
    ) -> impl Stream<Item = Frame<Bytes>> {
        let stream = Arc::<UnsentBytes>::default();
        poll_fn(move |cx| {
            let is_full = || stream.count.load(Ordering::Acquire) >= self.allowance();
            if is_full() {
                stream.sender.register(cx.waker());
                if is_full() {
                    return Poll::Pending;
                }
            }

            let count = |bytes: Bytes| {
                stream.count.fetch_add(bytes.len(), Ordering::Relaxed);
                Bytes::from_owner(UnsentFrame {
                    _share: self.unsent.take(bytes.len() as u64),
                    bytes,
                    stream: Arc::clone(&stream),
                })
            };
            let frame = ready!(frames.poll_next_unpin(cx));
            Poll::Ready(frame.map(|frame| frame.map_data(count)))
        })
    }
}

#[derive(Default)]
struct UnsentBytes {
    count: AtomicUsize,
    sender: AtomicWaker,
}

/// The HTTP library drops this once it has written the bytes.
struct UnsentFrame {
    bytes: Bytes,
    stream: Arc<UnsentBytes>,
    _share: PoolShare,
}

impl AsRef<[u8]> for UnsentFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentFrame {
    fn drop(&mut self) {
        (self.stream.count).fetch_sub(self.bytes.len(), Ordering::Release);
        self.stream.sender.wake();
    }
}
