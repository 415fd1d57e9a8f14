//! Requests in progress on one connection, and the replies that wait to be written.
//!
//! - FLOW-2 Bytes of requests in progress and of unwritten replies stay near the connection's
//!   limit: above it, nothing more is read. One frame may exceed it. Replies may be far larger
//!   than their requests, so services refuse reads while the replies behind those being written
//!   exceed it.
//! - FLOW-3 A request that is never answered frees its bytes when the service drops it.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use milonga_wire::{Payload, Refusal, ReplyHead};

use crate::Responder;
use crate::net::ReplySender;
use crate::quic::lanes::{ByLane, Lane};
use crate::quic::queue::FrameQueue;
use crate::sync::atomic::{AtomicUsize, Ordering};
use crate::sync::{Mutex, Notify};

/// Replies of one connection.
#[derive(Debug)]
pub(crate) struct ReplyStream {
    state: Mutex<ReplyState>,
    /// Bytes held (FLOW-2).
    bytes: AtomicUsize,
    limit: usize,
    /// Notified when there is room again, or no bytes are held.
    released: Notify,
    /// Notified when there is something to write, or nothing more will come.
    ready: ByLane<Notify>,
    /// Notified when the client has received everything.
    delivered: ByLane<Notify>,
}

/// State shared by the services that answer and the task that writes.
#[derive(Debug, Default)]
struct ReplyState {
    queues: ByLane<FrameQueue>,
    is_bulk_open: bool,
    /// Requests in progress.
    open: usize,
    /// Set when no more requests come: the stream ends after the last reply.
    is_closing: bool,
    /// Set when the client reads no more replies.
    is_abandoned: bool,
}

impl ReplyStream {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            state: Mutex::default(),
            bytes: AtomicUsize::new(0),
            limit,
            released: Notify::new(),
            ready: ByLane::default(),
            delivered: ByLane::default(),
        }
    }

    /// Waits until another request may be read.
    pub(crate) async fn wait_for_room(&self) {
        self.wait_until(|bytes| bytes <= self.limit).await;
    }

    /// Waits until every request is answered and every reply written.
    pub(crate) async fn wait_until_empty(&self) {
        self.wait_until(|bytes| bytes == 0).await;
    }

    /// True if [`ReplyStream::wait_for_room`] would not wait.
    pub(crate) fn has_room(&self) -> bool {
        self.bytes.load(Ordering::Acquire) <= self.limit
    }

    async fn wait_until(&self, fits: impl Fn(usize) -> bool) {
        loop {
            let mut released = pin!(self.released.notified());
            released.as_mut().enable();
            if fits(self.bytes.load(Ordering::Acquire)) {
                return;
            }
            released.await;
        }
    }

    fn hold(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    fn release(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        debug_assert!(before >= bytes, "FLOW-2: more released than was taken in");
        let after = before - bytes;
        if after == 0 || (before > self.limit && after <= self.limit) {
            self.released.notify_waiters();
        }
    }

    /// Registers a request of `bytes`, and returns the responder for it.
    pub(crate) fn responder(self: &Arc<Self>, id: u64, bytes: usize) -> Responder {
        self.hold(bytes);
        self.state.lock().open += 1;
        Responder::of(self.clone(), id, bytes)
    }

    fn push(&self, head: &ReplyHead, payload: &Payload) {
        let mut state = self.state.lock();
        if state.is_abandoned {
            return;
        }
        let lane = if state.is_bulk_open {
            Lane::of(payload)
        } else {
            Lane::Main
        };
        let queue = &mut state.queues[lane];
        let was_empty = queue.is_empty();
        let pushed = queue.push(head, payload).unwrap_or_else(|error| {
            let reply = Err(Refusal::malformed(format!(
                "the reply does not fit: {error}"
            )));
            let small = ReplyHead { id: head.id, reply };
            queue
                .push(&small, &Payload::new())
                .expect("a refusal of bounded text fits a frame")
        });
        self.hold(pushed);
        if was_empty {
            self.ready[lane].notify_one();
        }
    }

    /// Lets large replies take [`Lane::Bulk`] from now on.
    pub(crate) fn open_bulk_lane(&self) {
        self.state.lock().is_bulk_open = true;
    }

    fn wake_writers(&self) {
        for lane in Lane::ALL {
            self.ready[lane].notify_one();
        }
    }

    /// Waits for replies and moves them to `parts`; none when no more will come. Call
    /// [`ReplyStream::written`] next.
    pub(crate) async fn take(&self, lane: Lane, parts: &mut Vec<Bytes>) -> Option<u64> {
        loop {
            {
                let mut state = self.state.lock();
                if state.is_abandoned {
                    return None;
                }
                if !state.queues[lane].is_empty() {
                    return Some(state.queues[lane].take(parts));
                }
                // A reply is queued before its request counts as finished.
                if state.is_closing && state.open == 0 {
                    return None;
                }
            }
            self.ready[lane].notified().await;
        }
    }

    /// Records that `bytes` have been written, or dropped.
    pub(crate) fn written(&self, bytes: u64) {
        self.release(bytes as usize);
    }

    /// Ends the stream after the last reply.
    pub(crate) fn close(&self) {
        self.state.lock().is_closing = true;
        self.wake_writers();
    }

    /// Records that the client has received everything, or has disconnected.
    pub(crate) fn set_delivered(&self, lane: Lane) {
        self.delivered[lane].notify_one();
    }

    /// Waits for [`ReplyStream::set_delivered`] of all open lanes.
    pub(crate) async fn delivered(&self) {
        self.delivered[Lane::Main].notified().await;
        if self.state.lock().is_bulk_open {
            self.delivered[Lane::Bulk].notified().await;
        }
    }

    /// Drops all replies: the client reads no more.
    pub(crate) fn kill(&self) {
        let dropped = {
            let mut state = self.state.lock();
            state.is_abandoned = true;
            Lane::ALL.map(|lane| state.queues[lane].take(&mut vec![]))
        };
        self.release(dropped.iter().sum::<u64>() as usize);
        self.wake_writers();
    }
}

impl ReplySender for ReplyStream {
    fn answer(&self, head: ReplyHead, payload: Payload) {
        self.push(&head, &payload);
    }

    /// FLOW-3.
    fn over(&self, bytes: usize) {
        let is_last = {
            let mut state = self.state.lock();
            state.open -= 1;
            state.is_closing && state.open == 0
        };
        if is_last {
            self.wake_writers();
        }
        self.release(bytes);
    }

    fn is_congested(&self) -> bool {
        let queues = &self.state.lock().queues;
        let waiting = Lane::ALL.map(|lane| queues[lane].queued() - queues[lane].taken());
        waiting.iter().sum::<u64>() > self.limit as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn no() -> Result<milonga_wire::Reply, Refusal> {
        Err(Refusal::DiskFull)
    }

    /// FLOW-2.
    #[test]
    fn only_unwritten_replies_congest_a_stream() {
        let replies = Arc::new(ReplyStream::new(100));
        let large = replies.responder(1, 200);
        let next = replies.responder(2, 1);
        let traced = next.within(tracing::Span::none());
        assert!(!traced.is_congested());

        large.send_with(no(), Bytes::from(vec![0; 200]).into());

        assert!(traced.is_congested());
    }

    /// FLOW-2, FLOW-3: every way to end a request frees its bytes, and lets a drain finish.
    #[tokio::test]
    async fn room_comes_back_however_a_request_ends() {
        let replies = Arc::new(ReplyStream::new(100));
        let answered = replies.responder(1, 60);
        let dropped = replies.responder(2, 60);
        assert!(
            tokio::task::unconstrained(poll_once(replies.wait_for_room()))
                .await
                .is_none()
        );
        drop(dropped);
        replies.wait_for_room().await;
        answered.send(no());
        assert!(poll_once(replies.wait_until_empty()).await.is_none());
        let bytes = replies.take(Lane::Main, &mut vec![]).await.unwrap();
        replies.written(bytes);
        replies.wait_until_empty().await;

        let unread = replies.responder(3, 60);
        let unwritten = replies.responder(4, 60);
        unwritten.send(no());
        replies.kill();
        unread.send(no());
        replies.wait_until_empty().await;
        assert_eq!(replies.take(Lane::Main, &mut vec![]).await, None);
    }

    /// A client that has finished its requests still gets every reply.
    #[tokio::test]
    async fn a_closed_stream_ends_after_its_last_answer() {
        let replies = Arc::new(ReplyStream::new(100));
        let late = replies.responder(1, 10);
        replies.close();
        assert!(
            poll_once(replies.take(Lane::Main, &mut vec![]))
                .await
                .is_none()
        );
        late.send(no());
        assert!(replies.take(Lane::Main, &mut vec![]).await.is_some());
        assert_eq!(replies.take(Lane::Main, &mut vec![]).await, None);
    }

    /// FLOW-2, FLOW-3: every waiting task is woken, in any interleaving of the services that
    /// answer, the writer and the reader.
    #[cfg(shuttle)]
    #[test]
    fn in_any_order_all_replies_are_written_and_their_bytes_freed() {
        crate::sync::in_any_order(|| async {
            let replies = Arc::new(ReplyStream::new(100));
            for id in 0..3 {
                let responder = replies.responder(id, 60);
                crate::sync::spawn(async move {
                    if id < 2 {
                        responder.send(no());
                    }
                });
            }
            let reader = crate::sync::spawn({
                let replies = replies.clone();
                async move {
                    replies.wait_for_room().await;
                    replies.responder(3, 60).send(no());
                    replies.close();
                }
            });
            let mut parts = vec![];
            let mut written = Payload::new();
            while let Some(bytes) = replies.take(Lane::Main, &mut parts).await {
                replies.written(bytes);
                parts.drain(..).for_each(|part| written.push(part));
            }
            let mut answers = 0;
            while milonga_wire::Frame::take_from(&mut written)
                .unwrap()
                .is_some()
            {
                answers += 1;
            }
            assert_eq!(answers, 3);
            replies.wait_until_empty().await;
            reader.await.unwrap();
        });
    }

    async fn poll_once<F: Future>(future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        std::future::poll_fn(|context| {
            std::task::Poll::Ready(match future.as_mut().poll(context) {
                std::task::Poll::Ready(output) => Some(output),
                std::task::Poll::Pending => None,
            })
        })
        .await
    }
}
