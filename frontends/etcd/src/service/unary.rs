//! gRPC's framing of one message: a byte for compression, the length, and the message.
//!
//! tonic would take a buffer of 8 KiB in each direction.

use std::convert::Infallible;
use std::io::Read;
use std::iter::once;

use axum::Extension;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures_util::stream::iter;
use http_body::Frame;
use http_body_util::StreamBody;
use milonga_frontend_server::answers::AnswerBytes;
use milonga_frontend_server::request_memory::{BodyError, MemoryShare, RequestMemory, SMALL_BYTES};
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::limits::DecodeLimits;
use prost::Message;
use tonic::Status;

use crate::protocol::error::GrpcError;
use crate::protocol::large_range::LargeRange;
use crate::protocol::protobuf;

pub(super) const PREFIX_BYTES: usize = 5;
pub(super) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Reads the only message of a request.
pub(crate) async fn read_message<M: Message + Default + 'static>(
    memory: &RequestMemory,
    body: Body,
    limits: DecodeLimits,
) -> Result<(M, MemoryShare), Status> {
    let body = memory
        .read(body, PREFIX_BYTES + limits.message_bytes_max)
        .await;
    let (mut body, mut share) = body.map_err(status_of)?;

    let Some((&[compressed, ref length @ ..], _)) = body.split_first_chunk::<PREFIX_BYTES>() else {
        return Err(Status::internal("the request has no message"));
    };
    let length = u32::from_be_bytes(*length) as usize;
    let message = body.split_off(PREFIX_BYTES);
    if message.len() != length {
        return Err(Status::internal(
            "expected one message, of the length before it",
        ));
    }

    let message = decode_message(memory, &mut share, message, compressed != 0, limits)?;
    Ok((message, share))
}

/// Decodes a message without its prefix. `share` grows to its unpacked size.
pub(super) fn decode_message<M: Message + Default + 'static>(
    memory: &RequestMemory,
    share: &mut MemoryShare,
    mut message: Bytes,
    is_compressed: bool,
    limits: DecodeLimits,
) -> Result<M, Status> {
    if is_compressed {
        let bytes_max = limits.message_bytes_max;
        let mut plain = vec![];
        let mut bounded = GzDecoder::new(&message[..]).take(bytes_max as u64 + 1);
        let unknown = |_| Status::unimplemented("send messages with gzip, or without compression");
        if bounded.read_to_end(&mut plain).map_err(unknown)? > bytes_max {
            return Err(status_of(BodyError::TooLarge(bytes_max)));
        }
        memory.grow(share, plain.len()).map_err(status_of)?;
        message = plain.into();
    }
    protobuf::decode(message, limits.items_max)
}

/// The status for a message that was not read.
pub(super) fn status_of(why: BodyError) -> Status {
    match why {
        BodyError::TooLarge(_) => {
            Status::resource_exhausted("grpc: received message larger than max")
        }
        BodyError::Busy => EtcdError::TooManyRequests.into_status(),
        BodyError::Limit(refusal) => EtcdError::from(refusal).into_status(),
        BodyError::Incomplete => Status::cancelled(why.to_string()),
    }
}

/// An answer with a message, or with the reason why there is none.
pub(crate) fn response<M: Message + 'static>(answer: Result<M, Status>) -> Response {
    let mut message = match answer {
        Ok(message) => message,
        Err(status) => return status.into_http::<Body>(),
    };
    let Ok(length) = u32::try_from(message.encoded_len()) else {
        let why = "the answer is too large; ask for less";
        return Status::resource_exhausted(why).into_http::<Body>();
    };

    let large = LargeRange::take_from(&mut message);
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len());
    framed.put_u8(0);
    framed.put_u32(length);
    message.encode(&mut framed).expect("the buffer grows");

    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let parts = large.into_iter().flat_map(LargeRange::into_protobuf);
    let frames = once(framed.freeze())
        .chain(parts)
        .map(Frame::data)
        .chain([Frame::trailers(trailers)])
        .map(Ok::<_, Infallible>);
    let whole = (length as usize > SMALL_BYTES).then_some(Extension(AnswerBytes(length as usize)));
    (
        [(header::CONTENT_TYPE, GRPC)],
        whole,
        Body::new(StreamBody::new(iter(frames))),
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::bufread::GzEncoder;
    use tonic::Code;

    use super::*;
    use crate::protocol::RangeRequest;

    const BYTES_MAX: usize = 64;

    async fn read(request: impl Into<Body>) -> Result<RangeRequest, Status> {
        let memory = RequestMemory::new(256 << 20, &milonga_host::Clock::simulated(0, 0));
        let limits = DecodeLimits {
            message_bytes_max: BYTES_MAX,
            items_max: 1,
        };
        Ok(read_message(&memory, request.into(), limits).await?.0)
    }

    /// A message behind the five bytes that say how it is sent, and how long it is.
    fn framed(compressed: u8, length: u32, message: &[u8]) -> Vec<u8> {
        [&[compressed], &length.to_be_bytes()[..], message].concat()
    }

    #[tokio::test]
    async fn the_largest_message_is_read_and_answered_with_the_status_behind_it() {
        let asked = RangeRequest {
            key: vec![b'k'; BYTES_MAX - 2].into(),
            ..Default::default()
        };
        let message = asked.encode_to_vec();
        assert_eq!(message.len(), BYTES_MAX);
        let request = framed(0, BYTES_MAX as u32, &message);
        assert_eq!(read(request.clone()).await.expect("valid"), asked);

        let answer = http_body_util::BodyExt::collect(response(Ok(asked)).into_body())
            .await
            .expect("infallible");
        assert_eq!(answer.trailers().expect("a status")["grpc-status"], "0");
        assert_eq!(answer.to_bytes(), request);
    }

    /// The limit holds for the message, however small it is compressed.
    #[tokio::test]
    async fn a_compressed_message_is_read_up_to_the_limit() {
        for (key_bytes, expected) in [(BYTES_MAX - 2, None), (999, Some(Code::ResourceExhausted))] {
            let asked = RangeRequest {
                key: vec![b'k'; key_bytes].into(),
                ..Default::default()
            };
            let message = asked.encode_to_vec();
            let mut packed = vec![];
            let mut gzip = GzEncoder::new(&message[..], Compression::best());
            let length = gzip.read_to_end(&mut packed).expect("in memory");
            let read = read(framed(1, length as u32, &packed)).await;
            assert_eq!(
                read.map_err(|it| it.code()),
                expected.map_or(Ok(asked), Err)
            );
        }
    }

    /// Each answer has the code that gRPC's own libraries give, so that clients know whether to ask
    /// again.
    #[tokio::test]
    async fn a_frame_that_is_not_one_plain_message_is_refused() {
        let key = b"\x0a\x01k";
        for (request, code) in [
            (vec![], Code::Internal),
            (vec![0, 0, 0], Code::Internal),
            (framed(0, 4, key), Code::Internal),
            (framed(0, 2, key), Code::Internal),
            (framed(0, u32::MAX, key), Code::Internal),
            (framed(0, 3, b"\x0a\x09k"), Code::Internal),
            (framed(1, 3, key), Code::Unimplemented),
            (framed(0, 65, &[0; BYTES_MAX + 1]), Code::ResourceExhausted),
        ] {
            let refused = read(request.clone()).await.expect_err("not a message");
            assert_eq!(refused.code(), code, "{request:?}: {refused}");
        }
    }
}
