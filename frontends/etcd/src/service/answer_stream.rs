//! Sends the messages of a gRPC stream. tonic would encode every event for each of its watchers.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes};
use futures_util::stream::{Stream, StreamExt, poll_fn};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use serde::Serialize;
use tonic::Status;

use super::streams::Messages;
use super::unary::GRPC;
use super::watch_buffer::WatchBuffer;
use crate::state::events::WatchAnswer;

/// Bytes up to which messages that are ready share a frame.
const BATCH_BYTES: usize = 32 << 10;
/// An event of this size is sent from the memory that all its watchers share.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// The first byte of an event in a `WatchResponse`: field 11, with a length.
const EVENTS_FIELD: u8 = 11 << 3 | 2;

/// A message of a stream.
pub(super) trait StreamAnswer: Send + 'static {
    /// The message as a whole, for JSON.
    fn into_message(self) -> impl Serialize;

    /// The message without its encoded events, and those.
    fn split(self) -> (impl Message, Vec<Bytes>);
}

impl<M: Message + Serialize + 'static> StreamAnswer for M {
    fn into_message(self) -> impl Serialize {
        self
    }

    fn split(self) -> (impl Message, Vec<Bytes>) {
        (self, vec![])
    }
}

impl StreamAnswer for WatchAnswer {
    fn into_message(self) -> impl Serialize {
        self.decode()
    }

    fn split(self) -> (impl Message, Vec<Bytes>) {
        (self.head, self.events)
    }
}

/// The body with these `frames`, paced by `buffer` if there is one.
pub(super) fn body_of(
    frames: impl Stream<Item = Frame<Bytes>> + Unpin + Send + 'static,
    buffer: Option<WatchBuffer>,
) -> Body {
    let frames = match buffer {
        Some(buffer) => buffer.pace(frames).boxed(),
        None => frames.boxed(),
    };
    Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))
}

/// The response of gRPC with these `answers`, up to the first error.
pub(super) fn response<P: StreamAnswer>(
    answers: Messages<P>,
    buffer: Option<WatchBuffer>,
) -> Response {
    let mut encoder = AnswerEncoder {
        answers: Some(answers),
        output: FrameQueue::default(),
    };
    let own = buffer.clone();
    let frames = poll_fn(move |cx| {
        let allowance = own.as_ref().map_or(BATCH_BYTES, WatchBuffer::allowance);
        encoder.poll_frame(cx, allowance.min(BATCH_BYTES))
    });
    ([(header::CONTENT_TYPE, GRPC)], body_of(frames, buffer)).into_response()
}

struct AnswerEncoder<P> {
    /// `None` after the last one.
    answers: Option<Messages<P>>,
    output: FrameQueue,
}

impl<P: StreamAnswer> AnswerEncoder<P> {
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        batch_bytes: usize,
    ) -> Poll<Option<Frame<Bytes>>> {
        let output = &mut self.output;
        if output.frames.is_empty() {
            while let Some(answers) = &mut self.answers
                && output.frames.is_empty()
                && output.open.len() < batch_bytes
                && let Poll::Ready(answer) = answers.poll_next_unpin(cx)
            {
                match answer.unwrap_or_else(|| Err(Status::ok(""))) {
                    Ok(answer) => output.add_message(answer),
                    Err(status) => {
                        output.end(&status);
                        self.answers = None;
                    }
                }
            }
            output.close();
        }

        match output.frames.pop_front() {
            None if self.answers.is_some() => Poll::Pending,
            frame => Poll::Ready(frame),
        }
    }
}

/// Frames, and the bytes that follow on them.
#[derive(Default)]
struct FrameQueue {
    frames: VecDeque<Frame<Bytes>>,
    open: Vec<u8>,
}

impl FrameQueue {
    fn add_message(&mut self, answer: impl StreamAnswer) {
        let (head, events) = answer.split();
        let field_bytes =
            |event: &Bytes| 1 + prost::length_delimiter_len(event.len()) + event.len();
        let length = head.encoded_len() + events.iter().map(field_bytes).sum::<usize>();
        let Ok(prefix) = u32::try_from(length) else {
            return self.end(&Status::resource_exhausted("the answer is too large"));
        };

        self.open.reserve(length.min(BATCH_BYTES));
        self.open.put_u8(0);
        self.open.put_u32(prefix);
        head.encode(&mut self.open).expect("the buffer grows");
        for event in events {
            self.open.push(EVENTS_FIELD);
            prost::encode_length_delimiter(event.len(), &mut self.open).expect("the buffer grows");
            if event.len() < SHARED_BYTES_MIN {
                self.open.extend_from_slice(&event);
            } else {
                self.close();
                self.frames.push_back(Frame::data(event));
            }
        }
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            let bytes = std::mem::take(&mut self.open);
            self.frames.push_back(Frame::data(bytes.into()));
        }
    }

    fn end(&mut self, status: &Status) {
        self.close();
        let mut trailers = HeaderMap::new();
        // Only details could be invalid in a header, and no status here has any.
        let _ = status.add_header(&mut trailers);
        self.frames.push_back(Frame::trailers(trailers));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::stream::{iter, repeat_with};
    use http_body_util::BodyExt;

    use super::*;
    use crate::protocol::{Event, KeyValue, WatchResponse};
    use crate::service::unary::PREFIX_BYTES;
    use crate::service::watch_buffer::ALLOWANCE_MIN;
    use crate::state::watchers::RESPONSE_BYTES;

    /// An answer with the same event twice.
    fn with_value(value_bytes: usize) -> WatchAnswer {
        let kv = KeyValue {
            value: vec![9; value_bytes].into(),
            ..KeyValue::default()
        };
        let event = Event {
            kv: Some(kv),
            ..Event::default()
        };
        let head = WatchResponse {
            watch_id: 3,
            ..WatchResponse::default()
        };
        let events = vec![event.encode_to_vec().into(); 2];
        WatchAnswer { head, events }
    }

    /// The frames that a client which reads nothing leaves in the HTTP library.
    fn unsent(body: &mut Body) -> Vec<Frame<Bytes>> {
        std::iter::from_fn(|| body.frame().now_or_never()??.ok()).collect()
    }

    #[test]
    fn a_large_value_is_not_copied_for_its_watchers() {
        let answer = with_value(SHARED_BYTES_MIN);
        let value = answer.events[0].clone();
        let answers = [Ok(answer), Err(Status::unavailable("why"))];

        let mut frames = unsent(&mut response(iter(answers).boxed(), None).into_body());

        let trailers = frames.pop().unwrap().into_trailers().unwrap();
        assert_eq!(Status::from_header_map(&trailers).unwrap().message(), "why");
        let parts: Vec<_> = frames.into_iter().flat_map(Frame::into_data).collect();
        let shared = parts.iter().filter(|part| part.as_ptr() == value.as_ptr());
        assert_eq!(shared.count(), 2);
        let decoded = WatchResponse::decode(&parts.concat()[PREFIX_BYTES..]);
        assert!(decoded.unwrap() == with_value(SHARED_BYTES_MIN).decode());
    }

    /// ETCD-22.
    #[test]
    fn streams_that_read_nothing_share_one_buffer_and_hold_up_no_other() {
        let buffer = WatchBuffer::default();
        let open = || {
            let answers = repeat_with(|| Ok(with_value(1_000)));
            response(answers.boxed(), Some(buffer.clone())).into_body()
        };

        let stalled: Vec<_> = (0..300).map(|_| unsent(&mut open())).collect();

        let frames = stalled.iter().flatten().filter_map(Frame::data_ref);
        let bytes: usize = frames.map(Bytes::len).sum();
        assert!(
            (16 << 20..(16 << 20) + 300 * 2 * ALLOWANCE_MIN).contains(&bytes),
            "{bytes}"
        );
        let mut reading = open();
        assert!((0..10).all(|_| !unsent(&mut reading).is_empty()));
        drop(stalled);
        assert_eq!(buffer.allowance(), RESPONSE_BYTES);
    }
}
