//! Sends the messages of a gRPC stream. tonic would copy every value for each of its watchers.

use std::any::Any;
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
use tonic::Status;

use super::streams::Messages;
use super::unary::GRPC;
use super::watch_buffer::WatchBuffer;
use crate::protocol::{Event, KeyValue, WatchResponse};

/// Bytes up to which messages that are ready share a frame.
const BATCH_BYTES: usize = 32 << 10;
/// A value of this size is sent from the memory that all its watchers share.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// The first byte of a field with a length, for the fields that lead to a value.
const EVENTS_FIELD: u8 = 11 << 3 | 2;
const KV_FIELD: u8 = 2 << 3 | 2;
const PREV_KV_FIELD: u8 = 3 << 3 | 2;
const VALUE_FIELD: u8 = 5 << 3 | 2;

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
pub(super) fn response<P: Message + 'static>(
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

impl<P: Message + 'static> AnswerEncoder<P> {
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
    fn add_message<P: Message + 'static>(&mut self, mut message: P) {
        let Ok(length) = u32::try_from(message.encoded_len()) else {
            return self.end(&Status::resource_exhausted("the answer is too large"));
        };
        self.open.put_u8(0);
        self.open.put_u32(length);

        let watched = (&mut message as &mut dyn Any).downcast_mut::<WatchResponse>();
        let events = watched.map_or_default(|response| std::mem::take(&mut response.events));
        self.add_fields(&message);
        for mut event in events {
            self.begin_field(EVENTS_FIELD, event.encoded_len());
            let kvs = [
                (KV_FIELD, event.kv.take()),
                (PREV_KV_FIELD, event.prev_kv.take()),
            ];
            self.add_fields::<Event>(&event);
            for (field, kv) in kvs {
                kv.into_iter().for_each(|kv| self.add_kv(field, kv));
            }
        }
    }

    /// Protobuf allows any order of fields, so a large value can come last, in a frame of its own.
    fn add_kv(&mut self, field: u8, mut kv: KeyValue) {
        self.begin_field(field, kv.encoded_len());
        let shared = (kv.value.len() >= SHARED_BYTES_MIN).then(|| std::mem::take(&mut kv.value));
        self.add_fields(&kv);
        if let Some(value) = shared {
            self.begin_field(VALUE_FIELD, value.len());
            self.close();
            self.frames.push_back(Frame::data(value));
        }
    }

    fn begin_field(&mut self, field: u8, length: usize) {
        self.open.push(field);
        prost::encode_length_delimiter(length, &mut self.open).expect("the buffer grows");
    }

    fn add_fields<M: Message>(&mut self, message: &M) {
        message.encode(&mut self.open).expect("the buffer grows");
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
    use futures_util::stream::{iter, repeat};
    use http_body_util::BodyExt;

    use super::*;
    use crate::service::unary::PREFIX_BYTES;
    use crate::service::watch_buffer::ALLOWANCE_MIN;
    use crate::state::watchers::RESPONSE_BYTES;

    fn with_value(value: &Bytes) -> WatchResponse {
        let kv = |value: &Bytes| KeyValue {
            key: "k".into(),
            value: value.clone(),
            lease: 7,
            ..KeyValue::default()
        };
        let event = Event {
            r#type: 1,
            kv: Some(kv(value)),
            prev_kv: Some(kv(&"small".into())),
        };
        WatchResponse {
            watch_id: 3,
            events: vec![event; 2],
            ..WatchResponse::default()
        }
    }

    /// The frames that a client which reads nothing leaves in the HTTP library.
    fn unsent(body: &mut Body) -> Vec<Frame<Bytes>> {
        std::iter::from_fn(|| body.frame().now_or_never()??.ok()).collect()
    }

    #[test]
    fn a_large_value_is_not_copied_for_its_watchers() {
        let value = Bytes::from(vec![9; SHARED_BYTES_MIN]);
        let answers = [Ok(with_value(&value)), Err(Status::unavailable("why"))];

        let mut frames = unsent(&mut response(iter(answers).boxed(), None).into_body());

        let trailers = frames.pop().unwrap().into_trailers().unwrap();
        assert_eq!(Status::from_header_map(&trailers).unwrap().message(), "why");
        let parts: Vec<_> = frames.into_iter().flat_map(Frame::into_data).collect();
        let shared = parts.iter().filter(|part| part.as_ptr() == value.as_ptr());
        assert_eq!(shared.count(), 2);
        let decoded = WatchResponse::decode(&parts.concat()[PREFIX_BYTES..]);
        assert!(decoded.unwrap() == with_value(&value));
    }

    /// ETCD-22.
    #[test]
    fn streams_that_read_nothing_share_one_buffer_and_hold_up_no_other() {
        let buffer = WatchBuffer::default();
        let open = || {
            let answers = repeat(with_value(&vec![9; 1_000].into())).map(Ok);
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
