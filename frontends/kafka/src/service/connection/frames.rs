//! Splits the requests of a connection off behind their lengths, within the memory for requests.
//!
//! - KAFKA-93 The large requests of all connections share the memory of their front end, and each
//!   user has a limit in it. A connection whose request does not fit is not read until it does.
//!
//! A request gets all its memory at once, since requests that each had a part could wait for each
//! other forever. So its sender has to finish it in time.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{FutureExt, Stream, StreamExt};
use milonga_frontend_server::request_memory::SMALL_BYTES;
use milonga_host::{BoxFuture, Clock};
use milonga_objects::limits::{Account, Hold, LivePool};
use tokio::io::AsyncRead;
use tokio_util::codec::{Decoder, FramedRead};

/// Bytes of the largest request.
pub(super) const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Bytes of the largest `Produce` request, as in Kafka: some clients fill that by default.
const WRITE_BYTES_MAX: usize = 100 << 20;
/// Bytes of the largest request during a login. Bearer tokens have a few kilobytes.
const LOGIN_BYTES_MAX: usize = 64 << 10;
/// Bytes of the largest request whose buffer a connection keeps for the next one.
const KEPT_BYTES_MAX: usize = 64 << 10;
/// Room that is reserved for the rest of a request, for each byte of it that has arrived.
const BUFFER_GROWTH: usize = 16;
/// Time for the rest of a request that holds memory. Clients give up after 30 seconds.
const RECEIVE_MAX: Duration = Duration::from_secs(60);

/// A request, and its share of the memory. Keep that until it is answered.
pub(super) type ReceivedFrame = (Bytes, Option<Hold>);

/// The clients that have different limits on the size of a request.
#[derive(Clone, Copy)]
pub(super) enum SenderKind {
    /// It has not logged in yet.
    Stranger,
    /// It may write no records.
    Reader,
    Producer,
}

/// The requests of one connection.
pub(super) struct RequestFrames<'a> {
    frames: FramedRead<Box<dyn AsyncRead + Send + Unpin + 'a>, FrameDecoder>,
    memory: &'a LivePool,
    clock: &'a Clock,
    account: Option<Account>,
    next: NextFrame<'a>,
}

/// The state of the request that is being read.
enum NextFrame<'a> {
    Small,
    Waiting(BoxFuture<'a, Hold>),
    /// It has its memory. The future ends at its deadline.
    Counted(Hold, BoxFuture<'a, ()>),
}

impl<'a> RequestFrames<'a> {
    pub(super) fn new(
        reader: Box<dyn AsyncRead + Send + Unpin + 'a>,
        memory: &'a LivePool,
        clock: &'a Clock,
    ) -> Self {
        Self {
            frames: FramedRead::new(reader, FrameDecoder::default()),
            memory,
            clock,
            account: None,
            next: NextFrame::Small,
        }
    }

    /// Sets the sender of further requests, and the user that they count for.
    pub(super) fn set_sender(&mut self, kind: SenderKind, account: Option<Account>) {
        let decoder = self.frames.decoder_mut();
        (decoder.bytes_max, decoder.uncounted_bytes_max) = match kind {
            // It has no limit in the shared memory, so it must get none of that.
            SenderKind::Stranger => (LOGIN_BYTES_MAX, LOGIN_BYTES_MAX),
            SenderKind::Reader => (REQUEST_BYTES_MAX, SMALL_BYTES),
            SenderKind::Producer => (WRITE_BYTES_MAX, SMALL_BYTES),
        };
        self.account = account;
    }

    fn wait_for_memory(&self, bytes: usize) -> NextFrame<'a> {
        let (memory, account) = (self.memory, self.account.clone());
        // The largest request may exceed the memory of a small machine.
        let amount = (bytes as u64).min(memory.capacity() / 4 * 3);
        NextFrame::Waiting(Box::pin(async move {
            memory.wait(account.as_ref(), amount).await
        }))
    }
}

impl Stream for RequestFrames<'_> {
    type Item = io::Result<ReceivedFrame>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let NextFrame::Waiting(waiting) = &mut this.next {
                let hold = ready!(waiting.poll_unpin(context));
                this.next = NextFrame::Counted(hold, Box::pin(this.clock.sleep(RECEIVE_MAX)));
            }

            let Poll::Ready(decoded) = this.frames.poll_next_unpin(context) else {
                let NextFrame::Counted(_, deadline) = &mut this.next else {
                    return Poll::Pending;
                };
                ready!(deadline.poll_unpin(context));
                this.next = NextFrame::Small;
                let why = "a large request has not arrived within a minute";
                return Poll::Ready(Some(Err(io::Error::new(io::ErrorKind::TimedOut, why))));
            };

            match decoded.transpose()? {
                None => return Poll::Ready(None),
                Some(DecodedPart::LargeStart(bytes)) => this.next = this.wait_for_memory(bytes),
                Some(DecodedPart::Frame(frame)) => {
                    let hold = match std::mem::replace(&mut this.next, NextFrame::Small) {
                        NextFrame::Counted(hold, _) => Some(hold),
                        NextFrame::Small | NextFrame::Waiting(_) => None,
                    };
                    return Poll::Ready(Some(Ok((frame, hold))));
                }
            }
        }
    }
}

/// Tokio's own decoder would reserve all that a length announces (KAFKA-1).
#[derive(Default)]
struct FrameDecoder {
    bytes_max: usize,
    uncounted_bytes_max: usize,
    /// True once the start of the present request was reported.
    is_reported: bool,
}

enum DecodedPart {
    /// So much of a request with this length has come that it needs memory.
    LargeStart(usize),
    Frame(Bytes),
}

impl Decoder for FrameDecoder {
    type Item = DecodedPart;
    type Error = io::Error;

    fn decode(&mut self, received: &mut BytesMut) -> io::Result<Option<DecodedPart>> {
        let Some((length, rest)) = received.split_first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > self.bytes_max {
            let why = format!(
                "a request has {length} bytes; the limit is {}",
                self.bytes_max
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }

        if length.min(rest.len()) > self.uncounted_bytes_max && !self.is_reported {
            self.is_reported = true;
            return Ok(Some(DecodedPart::LargeStart(length)));
        }

        let missing = length.saturating_sub(rest.len());
        if missing == 0 {
            self.is_reported = false;
            received.advance(size_of::<u32>());
            let frame = received.split_to(length).freeze();
            if length > KEPT_BYTES_MAX {
                // The rest of the buffer would keep all of it allocated while the client is idle.
                *received = BytesMut::from(&received[..]);
                received.reserve(SMALL_BYTES);
            }
            return Ok(Some(DecodedPart::Frame(frame)));
        }
        if received.len() == received.capacity() {
            let uncounted_max = if self.is_reported {
                usize::MAX
            } else {
                SMALL_BYTES
            };
            received.reserve(
                missing
                    .min(BUFFER_GROWTH * received.len())
                    .min(uncounted_max),
            );
        }
        Ok(None)
    }
}
