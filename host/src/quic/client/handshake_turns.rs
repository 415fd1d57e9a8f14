//! Chooses the one attempt that repeats its handshake with a silent socket (QUIC-9).
//!
//! A machine has many servers at one socket. If each attempt repeated its own, a machine that wakes
//! would first have to answer hundreds of handshakes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::sync::Mutex;

/// The queue of the attempts at each silent socket.
#[derive(Default)]
pub(crate) struct HandshakeTurns(Mutex<BTreeMap<SocketAddr, Weak<Semaphore>>>);

impl HandshakeTurns {
    /// Waits for the turn at `socket`; `None` if another attempt has been answered there first.
    pub(super) async fn take(&self, socket: SocketAddr) -> Option<OwnedSemaphorePermit> {
        self.queue_at(socket).acquire_owned().await.ok()
    }

    /// Ends all waits at `socket`, which has answered.
    pub(super) fn release_all(&self, socket: SocketAddr) {
        let queue = self.0.lock().remove(&socket);
        if let Some(queue) = queue.as_ref().and_then(Weak::upgrade) {
            queue.close();
        }
    }

    fn queue_at(&self, socket: SocketAddr) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(&socket).and_then(Weak::upgrade) {
            return queue;
        }

        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(1));
        queues.insert(socket, Arc::downgrade(&queue));
        queue
    }
}
