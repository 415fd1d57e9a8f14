//! A stream to a bare server, which sends all pending requests in one write.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::{Bytes, BytesMut};
use milonga_host::quic::{ByteReceiver, ByteSender, Transport};
use milonga_host::sync::Mutex;
use milonga_host::{Peer, Tasks};
use tokio::sync::Notify;

use super::frames::{FrameSplitter, ID, put_head, u64_at};

/// Minimum size of payloads passed by reference, as in the real transport.
const LARGE: usize = 512;

/// Requests to a bare server, and the tasks that wait for its answers.
pub(super) struct BareLink {
    out: Mutex<PendingBytes>,
    ready: Notify,
    /// One for each task.
    slots: Mutex<Vec<AnswerSlot>>,
    answered: u32,
    record: Bytes,
}

#[derive(Default)]
struct PendingBytes {
    parts: Vec<Bytes>,
    open: BytesMut,
    ended: bool,
}

#[derive(Clone, Default)]
struct AnswerSlot {
    answer: Option<u64>,
    waker: Option<Waker>,
}

impl BareLink {
    /// Connects to `peer` for `concurrency` tasks. Each request carries `record`, and its answer
    /// has `answered` bytes.
    pub(super) async fn open(
        (transport, tasks): (&Transport, &Tasks),
        peer: &Peer,
        record: Bytes,
        answered: u32,
        concurrency: u32,
    ) -> Result<Arc<Self>, String> {
        let opened = transport.open_bytes(peer).await;
        let (send, receive) = opened.map_err(|error| error.to_string())?;
        let link = Arc::new(Self {
            out: Mutex::default(),
            ready: Notify::new(),
            slots: Mutex::new(vec![AnswerSlot::default(); concurrency as usize]),
            answered,
            record,
        });
        tasks.spawn(link.clone().write(send));
        let reader = link.clone();
        tasks.spawn(async move {
            if let Err(why) = reader.read(receive).await {
                tracing::debug!(%why, "a bare stream ended");
            }
        });
        Ok(link)
    }

    /// Sends a request of task `id`, and returns the number in its answer, or 0.
    pub(super) async fn ask(&self, id: u32, number: Option<u64>) -> u64 {
        self.send(u64::from(id), number);
        poll_fn(|context| {
            let slot = &mut self.slots.lock()[id as usize];
            if let Some(answer) = slot.answer.take() {
                return Poll::Ready(answer);
            }
            slot.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn send(&self, id: u64, number: Option<u64>) {
        let mut out = self.out.lock();
        let was_empty = out.parts.is_empty() && out.open.is_empty();
        let behind = self.record.len() + number.map_or(0, |_| 8);
        put_head(&mut out.open, id, behind, self.answered);
        if let Some(number) = number {
            out.open.extend_from_slice(&number.to_le_bytes());
        }
        if self.record.len() < LARGE {
            out.open.extend_from_slice(&self.record);
        } else {
            let head = out.open.split().freeze();
            out.parts.push(head);
            out.parts.push(self.record.clone());
        }
        drop(out);
        if was_empty {
            self.ready.notify_one();
        }
    }

    async fn write(self: Arc<Self>, mut send: ByteSender) {
        let mut parts = vec![];
        loop {
            let ended = {
                let mut out = self.out.lock();
                parts.append(&mut out.parts);
                if !out.open.is_empty() {
                    parts.push(out.open.split().freeze());
                }
                out.ended
            };
            if !parts.is_empty() {
                if send.write(&mut parts).await.is_err() {
                    return;
                }
            } else if ended {
                return;
            } else {
                self.ready.notified().await;
            }
        }
    }

    pub(super) fn end(&self) {
        self.out.lock().ended = true;
        self.ready.notify_one();
    }

    async fn read(&self, mut receive: ByteReceiver) -> Result<(), String> {
        let answered = self.answered as usize;
        let mut cutter = FrameSplitter::default();
        let mut answers = vec![];
        let mut wakers = vec![];
        loop {
            let mut broken = None;
            let goes_on = receive
                .read(|chunk| {
                    let length = |rest: &[u8]| (rest.len() >= answered).then_some(answered);
                    let fed = cutter.feed(&chunk, length, |frame| {
                        let number = if frame.len() >= 2 * ID {
                            u64_at(frame, ID)
                        } else {
                            0
                        };
                        answers.push((u64_at(frame, 0), number));
                    });
                    broken = fed.err().or(broken.take());
                })
                .await?;
            if let Some(why) = broken {
                return Err(why);
            }
            {
                let mut slots = self.slots.lock();
                for (id, number) in answers.drain(..) {
                    let slot = &mut slots[id as usize];
                    slot.answer = Some(number);
                    wakers.extend(slot.waker.take());
                }
            }
            wakers.drain(..).for_each(Waker::wake);
            if !goes_on {
                return Ok(());
            }
        }
    }
}
